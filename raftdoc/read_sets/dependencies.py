"""Derives the read set of a request from its body alone. A transaction checks at commit that it has not changed.

The Python client and the gateway use it, because both keep transactions open.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

JOINS: Final = {"$lookup": "from", "$graphLookup": "from", "$unionWith": "coll"}
"""Stages that read another collection, and the member that names it."""


def read_by(collection: str, body: Mapping[str, Any]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the collections that a read may depend on, each with a filter for the documents."""
    if "ids" in body:
        yield collection, {"_id": {"$in": body["ids"]}}
        return
    pipeline = body.get("pipeline") or []
    first = pipeline[0].get("$match") if pipeline else body.get("filter")
    if not pipeline or "$documents" not in pipeline[0]:
        yield collection, first or {}
    for name in joined_by(pipeline):
        yield name, {}


def joined_by(part: Any) -> Iterator[str]:
    """Yield the other collections that a part of a pipeline reads."""
    if isinstance(part, list):
        for element in part:
            yield from joined_by(element)
    elif isinstance(part, dict):
        for name, value in part.items():
            joined = value.get(JOINS[name]) if name in JOINS and isinstance(value, dict) else value
            if name in JOINS and isinstance(joined, str):
                yield joined
            yield from joined_by(value)
