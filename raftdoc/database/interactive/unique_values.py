"""Tracks the unique index values that the writes of a transaction take or release."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence, Set
from typing import Any, Final, NamedTuple, TypeAlias

from raftdoc.document.pieces import decode_json
from raftdoc.errors import DuplicateKey, NotIndexable
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.entries import KeyMaker
from raftdoc.query.indexes.work import IndexingBudget
from raftdoc.statemachine.indexes.maintenance import format_key

Decoded: TypeAlias = dict[bytes, dict[str, Any]]
"""A cache of the documents that the caller has already decoded, keyed by their JSON."""


class UniqueValueDelta(NamedTuple):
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
        self._makers = [(index.name.encode(), maker or index.create_key_maker()) for index, maker in kept]
        self.indexes = {index.name: index for index, _ in kept}

    def build_duplicate_error(self, value: bytes, text: bytes) -> DuplicateKey:
        """Return the error for a document that duplicates a value of another document."""
        name, value_key = split_unique_value(value)
        index, document = self.indexes[name], decode_json(text)
        maker = index.create_key_maker()
        key = format_key(index, maker, value_key, maker.build_entries(document).entries[value_key], document)
        return DuplicateKey(f"another document has this key of the unique index {name}", index=name, key=key)

    def compute_delta(
        self, before: bytes | None, after: bytes | None, changed: Set[str] | None = None, decoded: Decoded | None = None
    ) -> UniqueValueDelta:
        """`changed` includes the indexed top-level fields that differ, if these are known."""
        makers = self._makers
        if changed is not None:
            makers = [each for each in makers if not changed.isdisjoint(each[1].source_fields or changed)]
        if not makers:
            return EMPTY_UNIQUE_DELTA
        try:
            old, new = _extract_values(before, makers, decoded), _extract_values(after, makers, decoded)
        except NotIndexable:
            # The write's trial run reports this error.
            return EMPTY_UNIQUE_DELTA
        return EMPTY_UNIQUE_DELTA if old == new else UniqueValueDelta(sorted(new - old), old - new)


def _extract_values(
    text: bytes | None, makers: Sequence[tuple[bytes, KeyMaker]], decoded: Decoded | None
) -> set[bytes]:
    if text is None:
        return set()
    document, work = (decoded and decoded.get(text)) or decode_json(text), IndexingBudget(len(text))
    # The leading zero byte distinguishes these values from id keys, which never begin with one.
    return {b"\0%b\0%b" % (name, key) for name, maker in makers for key in maker.build_entries(document, work).entries}
