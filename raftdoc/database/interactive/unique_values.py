"""Tracks the unique index values that the writes of a transaction take or release."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence, Set
from typing import Final

from raftdoc.database.statements.plan import DecodedVersions
from raftdoc.document.pieces import decode_json
from raftdoc.errors import DuplicateKey, NotIndexable
from raftdoc.primitives.records import FrozenRecord
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.entries import KeyMaker
from raftdoc.query.indexes.work import IndexingBudget
from raftdoc.statemachine.indexes.maintenance import format_key


class UniqueValueDelta(FrozenRecord, frozen=True):
    """The unique values that a write takes and releases. Each value is prefixed with its index's name."""

    taken: Sequence[bytes] = ()
    given_up: Collection[bytes] = ()


EMPTY_UNIQUE_DELTA: Final = UniqueValueDelta()


def split_unique_value(value: bytes) -> tuple[str, bytes]:
    """Split a unique value into the name of its index and its key in that index."""
    _, name, value_key = value.split(b"\0", 2)
    return name.decode(), value_key


class UniqueIndexSet:
    """The unique indexes of a collection."""

    def __init__(self, indexes: Iterable[tuple[IndexDefinition, KeyMaker | None]]) -> None:
        """Select the unique indexes that are ready or being built.

        Each index may come with a `KeyMaker`, which computes its keys and must be thread-safe. If not, one is created.
        """
        kept = [(index, maker) for index, maker in indexes if index.rejects_duplicates and index.state != "failed"]
        # The leading zero byte distinguishes the values from id keys, which never begin with one.
        self._makers = [(b"\0%b\0" % index.name.encode(), maker or index.create_key_maker()) for index, maker in kept]
        self.indexes = {index.name: index for index, _ in kept}

    def build_duplicate_error(self, value: bytes, text: bytes) -> DuplicateKey:
        """Return the error for a document that duplicates a value of another document."""
        name, value_key = split_unique_value(value)
        index, document = self.indexes[name], decode_json(text)
        maker = index.create_key_maker()
        key = format_key(index, maker, value_key, maker.build_entries(document).entries[value_key], document)
        return DuplicateKey(f"another document has this key of the unique index {name}", index=name, key=key)

    def compute_delta(self, before: bytes | None, after: bytes | None) -> UniqueValueDelta:
        """Return the unique values that a write adds and removes, given the document's JSON before and after it."""
        if not self._makers:
            return EMPTY_UNIQUE_DELTA
        decoded = decode_json(before or b"{}"), decode_json(after or b"{}")
        budgets = IndexingBudget(len(before or b"")), IndexingBudget(len(after or b""))
        return self.compute_decoded_delta(decoded, None, budgets)

    def compute_decoded_delta(
        self,
        decoded: DecodedVersions,
        changed: Set[str] | None,
        budgets: tuple[IndexingBudget, IndexingBudget] | tuple[None, None] = (None, None),
    ) -> UniqueValueDelta:
        """Like `compute_delta`, for decoded documents. An empty dict means that the document does not exist.

        `changed` must contain every indexed top-level field that differs, or be None if these fields are unknown.
        """
        before, after = decoded
        old: set[bytes] = set()
        new: set[bytes] = set()
        for prefix, maker in self._makers:
            if changed is not None and changed.isdisjoint(maker.source_fields or changed):
                continue
            try:
                if before:
                    old.update(map(prefix.__add__, maker.build_entries(before, budgets[0]).entries))
                if after:
                    new.update(map(prefix.__add__, maker.build_entries(after, budgets[1]).entries))
            except NotIndexable:
                # If the new version cannot be indexed, the write's trial run reports the error. If the old version
                # cannot, that is not an error: an index build may not have reached the document yet.
                return EMPTY_UNIQUE_DELTA
        return EMPTY_UNIQUE_DELTA if old == new else UniqueValueDelta(sorted(new - old), old - new)
