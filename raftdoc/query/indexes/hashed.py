"""The hashed kind of index: one field is stored as a hash, so its entries are short whatever the size of the values.

    {"fields": {"tenant": 1, "url": "hashed"}}

The index serves equality conditions on the hashed field. No field may have an array on its path. A key that is no
longer than a hash is stored unhashed, so dates keep their order and can be used for expiry. The index provides no sort
order, so all fields are stored ascending.

The entries are an on-disk format: it can be extended, but nothing in it ever changes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from xxhash import xxh3_128_digest

from raftdoc.document import JsonValue
from raftdoc.document.path import MISSING, parse_path
from raftdoc.errors import NotIndexable, escape_pointer_token
from raftdoc.query.indexes.definition import IndexDefinition, IndexFields, build_invalid_index_error, parse_direction
from raftdoc.query.indexes.entries import IndexEntries
from raftdoc.query.indexes.keys import ascending_field_key
from raftdoc.query.indexes.membership import ArrayNotAllowedRule, PartialIndexFilter, extract_non_array_values
from raftdoc.query.indexes.searches import (
    AllowedValues,
    IndexSearch,
    Restrictions,
    allow_exact_keys,
    combine_field_ranges,
    pick_narrowest,
)
from raftdoc.query.indexes.work import IndexingBudget

HASHED_KEYWORD: Final = "hashed"
SEVERAL_HASHED_FIELDS: Final = 31303
"""MongoDB's error code."""
HASHED_ARRAY_ERROR: Final = ArrayNotAllowedRule("no field of a hashed index can have", 16766)

_HASH_TAG: Final = b"\x68"
_HASH_BYTES: Final = 12
"""A hash is encoded like the key of an object id, so that existing key decoders can parse it."""


class HashedIndexKind:
    """See `IndexKind`."""

    option_names = frozenset({"sparse", "partial", "expire_after_s"})
    keys_are_values = False
    library = None

    def matches_fields(self, fields: Mapping[str, JsonValue]) -> bool:
        return HASHED_KEYWORD in fields.values()

    def parse(self, specification: Mapping[str, Any], pointer: str) -> tuple[IndexFields, dict[str, JsonValue]]:
        fields: list[tuple[str, int | str]] = []
        for path, direction in specification["fields"].items():
            at = f"{pointer}/fields/{escape_pointer_token(path)}"
            parse_path(path, at)
            fields.append((path, direction if direction == HASHED_KEYWORD else parse_direction(direction, at)))
        if [direction for _, direction in fields].count(HASHED_KEYWORD) > 1:
            raise build_invalid_index_error(
                "an index can have only one hashed field", f"{pointer}/fields", SEVERAL_HASHED_FIELDS
            )
        return tuple(fields), {}

    def create_key_maker(self, index: IndexDefinition) -> HashedKeyMaker:
        return HashedKeyMaker(index)

    def plan_searches(self, index: IndexDefinition, restrictions: Restrictions) -> list[IndexSearch]:
        paths = [tuple(path.split(".")) for path, _ in index.fields]
        parts = [pick_narrowest(restrictions.allowed_at(path)) for path in paths]
        position = [direction for _, direction in index.fields].index(HASHED_KEYWORD)
        parts[position] = _hash_allowed_values(parts[position])
        ranges, count = combine_field_ranges(parts)
        return [IndexSearch(ranges, tuple(paths[:count]))] if count or restrictions.is_hinted else []


HASHED_KIND: Final = HashedIndexKind()


class HashedKeyMaker:
    """See `KeyMaker`."""

    __slots__ = ("_membership", "_name", "_paths", "_plain", "_position", "_sparse", "source_fields")

    def __init__(self, definition: IndexDefinition) -> None:
        self._name = definition.name
        self._paths = [tuple(path.split(".")) for path, _ in definition.fields]
        self._position = [direction for _, direction in definition.fields].index(HASHED_KEYWORD)
        self._sparse = definition.sparse
        self._membership = PartialIndexFilter.for_index(definition)
        self._plain = (False,) * len(self._paths)
        self.source_fields = frozenset([path[0] for path in self._paths]) if self._membership is None else None

    def build_entries(self, document: dict[str, JsonValue], work: IndexingBudget | None = None) -> IndexEntries:
        work = work or IndexingBudget(None)
        if self._membership is not None and not self._membership.includes(document, work):
            return IndexEntries({}, self._plain)
        key = self._build_key(document)
        if not key:
            return IndexEntries({}, self._plain)
        work.charge_key(len(key), self._name)
        return IndexEntries({key: b""}, self._plain)

    def build_scalar_entry(self, document: dict[str, JsonValue]) -> tuple[bytes, bytes] | None:
        """See `OrderedKeyMaker.build_scalar_entry`."""
        try:
            return self._build_key(document), b""
        except NotIndexable:
            return None

    def _build_key(self, document: dict[str, JsonValue]) -> bytes:
        """Return the key of a document's entry, which is empty if a sparse index omits the document."""
        values = extract_non_array_values(document, self._paths, self._name, HASHED_ARRAY_ERROR)
        if self._sparse and all(value is MISSING for value in values):
            return b""
        keys = [*map(ascending_field_key, values)]
        keys[self._position] = _hash_key(keys[self._position])
        return b"".join(keys)


def _hash_key(key: bytes) -> bytes:
    return key if len(key) <= len(_HASH_TAG) + _HASH_BYTES else _HASH_TAG + xxh3_128_digest(key)[:_HASH_BYTES]


def _hash_allowed_values(allowed: AllowedValues | None) -> AllowedValues | None:
    """Return the hashes of the values that a condition allows, or None unless it allows only individual values."""
    if allowed is None or not allowed.are_points:
        return None
    return allow_exact_keys([_hash_key(key) for key, _ in allowed.ranges])
