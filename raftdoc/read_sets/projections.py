"""The fields of its documents that a read depends on, as a projection of dotted paths.

    {"shop": 1, "tax.rate": 1}      only these fields
    {"balance": 0}                  all fields except this one

An update that leaves them unchanged does not conflict with the read. Apply uses this module, so changing a result needs
a new cluster version.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, TypeAlias

from raftdoc.document import encode_json
from raftdoc.document.path import is_object

ReadProjection: TypeAlias = Mapping[str, int]

PROJECTION_BYTES_MAX: Final = 2048
"""The total length of the paths. A read with a larger projection depends on its whole documents."""


def is_valid_projection(value: object) -> bool:
    if not isinstance(value, dict) or sum(map(len, value)) > PROJECTION_BYTES_MAX:
        return False
    return set(map(repr, value.values())) in ({"0"}, {"1"})


def encode_projected(document: dict[str, Any], projection: ReadProjection) -> bytes:
    """Return the part of a document that a read depends on, as JSON, so that a comparison tells 1 from true."""
    paths = [path.split(".") for path in projection]
    return encode_json(_project(document, paths, includes=any(projection.values())))


def _project(document: dict[str, Any], paths: Iterable[Sequence[str]], *, includes: bool) -> dict[str, Any]:
    """Apply a projection. An array or a scalar in the middle of a path is kept whole."""
    below: dict[str, list[Sequence[str]]] = {}
    for name, *rest in paths:
        below.setdefault(name, []).append(rest)
    kept = {}
    for name, value in document.items():
        if name in below and all(below[name]):
            kept[name] = _project(value, below[name], includes=includes) if is_object(value) else value
        elif (name in below) == includes:
            kept[name] = value
    return kept
