"""Derives the read set of a request from its body alone. A transaction checks at commit that it has not changed.

The Python client and the gateway use this, because both keep transactions open. Once a query has run, the node knows a
narrower read set: see `database.read_set`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final, TypeAlias

from raftdoc.read_sets.collations import drop_string_conditions, is_collated

ReadSetEntry: TypeAlias = tuple[str, dict[str, Any]]
"""A collection, and a filter for the documents that were read."""


JOIN_COLLECTION_FIELDS: Final = {"$lookup": "from", "$graphLookup": "from", "$unionWith": "coll"}
"""The stages that read another collection, each with the field that names that collection."""
NARROW_READ_SET_BYTES_MAX: Final = 1 << 20
"""A transaction whose checks would be larger than this does not use the narrower read sets."""


def derive_read_set(collection: str, body: Mapping[str, Any]) -> Iterator[ReadSetEntry]:
    """Yield the collections that a read may depend on, each with a filter for the documents."""
    if (filter := own_collection_filter(body)) is not None:
        yield collection, filter
    for name in joined_collections(body.get("pipeline")):
        yield name, {}


def own_collection_filter(body: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return a filter for the documents that a read uses from its own collection, or None if it uses none."""
    if "ids" in body:
        return {"_id": {"$in": body["ids"]}}
    pipeline = body.get("pipeline") or []
    if pipeline and "$documents" in pipeline[0]:
        return None
    filter = pipeline[0].get("$match") if pipeline else body.get("filter")
    own = (drop_string_conditions(filter) if is_collated(body) else filter) or {}
    if exact := body.get("exact_filter"):
        return {"$and": [exact, own]} if own else exact
    return own


def joined_collections(part: Any) -> Iterator[str]:
    """Yield the other collections that a part of a pipeline reads."""
    if isinstance(part, list):
        for element in part:
            yield from joined_collections(element)
    elif isinstance(part, dict):
        for name, value in part.items():
            joined = (
                value.get(JOIN_COLLECTION_FIELDS[name])
                if name in JOIN_COLLECTION_FIELDS and isinstance(value, dict)
                else value
            )
            if name in JOIN_COLLECTION_FIELDS and isinstance(joined, str):
                yield joined
            yield from joined_collections(value)


def uses_synonyms(part: Any) -> bool:
    """Return whether a part of a pipeline may search with synonyms.

    Such a search also reads a collection that only its index names, so `derive_read_set` is incomplete for it.
    """
    if isinstance(part, dict):
        return ("synonyms" in part and "query" in part) or any(map(uses_synonyms, part.values()))
    return isinstance(part, list) and any(map(uses_synonyms, part))
