"""Fast paths for equality on the fields of an index: one lookup finds the ids, without a query plan."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from raftdoc.document import JsonValue
from raftdoc.document.key import BYTE_INVERSION_TABLE, ascending_key
from raftdoc.document.tagged import tag_of
from raftdoc.primitives.type_tags import REGEX_TAG
from raftdoc.statemachine.claims.table import ClaimTable
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.indexes.records import CollectionIndex, parse_entry
from raftdoc.statemachine.reader import collection_epoch
from raftdoc.storage.engine import Engine


class UniqueLookupResult(NamedTuple):
    epoch: int
    """The collection's epoch. See `collection_epoch`."""
    index_name: str
    id_key: bytes | None
    """The id key of the matching document, or None if no document matches."""


def look_up_unique(
    engine: Engine, collection: Collection, filter: Mapping[str, JsonValue]
) -> UniqueLookupResult | None:
    """Evaluate a filter with one unique index lookup, or return None if it needs a query plan.

    The filter's tagged scalars must already have been validated.
    """
    for index in collection.indexes:
        definition = index.definition
        if definition.unique and len(filter) == len(definition.fields):
            key, field_count = _build_equality_prefix(index, filter)
            if field_count == len(filter):
                value = engine.get(key)
                id_key = None if value is None else parse_entry(index, key, value).id_key
                return UniqueLookupResult(
                    collection_epoch(collection.id, collection.created_ms), definition.name, id_key
                )
    return None


def find_claim_key(collection: Collection, filter: Mapping[str, JsonValue]) -> tuple[ClaimTable, bytes] | None:
    """Return a claim table, and the key of the claim that lists every match of a filter, or None."""
    for index in collection.indexes:
        if index.claims is not None and not collection.is_index_local(index):
            key, field_count = _build_equality_prefix(index, filter)
            if field_count == len(index.definition.fields):
                return index.claims, index.claims.claim_key_of(key.removeprefix(index.prefix))
    return None


def _build_equality_prefix(index: CollectionIndex, filter: Mapping[str, JsonValue]) -> tuple[bytes, int]:
    """Return the key prefix for a filter's equalities on the leading fields of an index, and the number of fields.

    A document has an entry with this prefix if and only if it satisfies these equalities.
    """
    definition, key, field_count = index.definition, index.prefix, 0
    if definition.fields[0][0] not in filter or definition.partial is not None or definition.collation is not None:
        return key, 0
    if not definition.is_usable or not definition.kind.keys_are_values:
        return key, 0
    for name, direction in definition.fields:
        value = filter.get(name)
        # Excluded cases: a sparse index has no null entries, an array can match as a whole or by element, and dotted
        # paths may pass through the same array.
        if (
            value is None
            or type(value) is list
            or (type(value) is dict and tag_of(value) in (None, REGEX_TAG))
            or "." in name
        ):
            break
        key += ascending_key(value) if direction == 1 else ascending_key(value).translate(BYTE_INVERSION_TABLE)
        field_count += 1
    return key, field_count
