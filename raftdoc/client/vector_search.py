"""A search for near vectors, as a pipeline."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from typing import Any, Final

from raftdoc.tags import BINARY_TAG

FLOATS_HEAD: Final = b"\x27\0"
"""How a binary vector of BSON in single precision begins."""


def _as_sent(vector: Any) -> object:
    """Return a numpy vector in single precision as a binary one, which is a quarter as long. Others stay."""
    if type(vector).__module__ != "numpy" or getattr(vector, "ndim", 0) != 1 or vector.dtype.str != "<f4":
        return vector
    return {BINARY_TAG: {"base64": base64.b64encode(FLOATS_HEAD + vector.tobytes()).decode(), "subType": "09"}}


def nearest_stages(
    path: str,
    vector: object,
    filter: Mapping[str, Any] | None,
    *,
    limit: int = 10,
    exact: bool = False,
    candidates: int | None = None,
    index: str | None = None,
    projection: Mapping[str, Any] | None = None,
    score: str | None = None,
) -> list[dict[str, Any]]:
    """Return the stages for the arguments of `AsyncCollection.nearest`."""
    optional = {"index": index, "filter": filter, "exact": exact or None, "numCandidates": candidates}
    given = {name: value for name, value in optional.items() if value is not None}
    search = {"path": path, "queryVector": _as_sent(vector), "limit": limit, **given}
    stages: list[dict[str, Any]] = [{"$vectorSearch": search}]
    if projection:
        stages.append({"$project": projection})
    if score is not None:
        stages.append({"$set": {score: {"$meta": "vectorSearchScore"}}})
    return stages
