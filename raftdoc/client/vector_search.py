"""A search for near vectors, as a pipeline."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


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
    stages: list[dict[str, Any]] = [{"$vectorSearch": {"path": path, "queryVector": vector, "limit": limit, **given}}]
    if projection:
        stages.append({"$project": projection})
    if score is not None:
        stages.append({"$set": {score: {"$meta": "vectorSearchScore"}}})
    return stages
