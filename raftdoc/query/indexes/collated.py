"""Indexes with a collation. For every kind, they index the document with its strings replaced by collation keys.

Collation keys depend on the ICU tables, so a definition records the version of the tables. An index without a recorded
version is *suspended*: it has no entries, so nodes with different ICU versions can still apply writes identically.
"""

from __future__ import annotations

from typing import Any, Final

from raftdoc.document import JsonValue
from raftdoc.query.indexes.entries import IndexEntries, KeyMaker
from raftdoc.query.indexes.membership import PartialIndexFilter
from raftdoc.query.indexes.work import IndexingBudget, not_indexable_error
from raftdoc.query.values.collation import Collation, PathTree, map_strings

COLLATED_CHARACTERS_MAX: Final = 1 << 20
"""The maximum total length of one document's strings in one index. Computing their keys takes up to 0.2 s at apply
time.
"""


class CollatedKeyMaker:
    """The `KeyMaker` of an index with a collation."""

    def __init__(
        self, name: str, inner: KeyMaker, collation: Collation, reach: PathTree, partial: PartialIndexFilter | None
    ) -> None:
        """`inner` builds the entries, ignoring the collation and the `partial` filter. `reach` selects the indexed
        fields.
        """
        self._name = name
        self._inner = inner
        self._collation = collation
        self._reach = reach
        self._partial = partial
        self.source_fields = inner.source_fields if partial is None else None

    def build_entries(self, document: dict[str, JsonValue], work: IndexingBudget | None = None) -> IndexEntries:
        if self._partial is not None and not self._partial.includes(document, work or IndexingBudget(None)):
            return self._inner.build_entries({})._replace(entries={})
        left, key = COLLATED_CHARACTERS_MAX, self._collation.key

        def collation_key_with_charge(text: str) -> str:
            nonlocal left
            left -= len(text)
            if left < 0:
                detail = f"the document has more than {COLLATED_CHARACTERS_MAX} characters under its collation"
                raise not_indexable_error(self._name, detail)
            return key(text)

        return self._inner.build_entries(map_strings(document, self._reach, collation_key_with_charge), work)

    def restore_original_strings(self, values: list[Any], document: dict[str, JsonValue]) -> list[Any]:
        """Map the collation keys in an entry's values back to the document's original strings."""
        texts: dict[str, str] = {}
        map_strings(document, self._reach, lambda text: texts.setdefault(self._collation.key(text), text))
        unfolded: list[Any] = map_strings(values, None, lambda key: texts.get(key, key))
        return unfolded


def original_entry_values(maker: KeyMaker, values: list[Any], document: dict[str, JsonValue]) -> list[Any]:
    """Return the values of an index entry as they appear in the document, for error messages."""
    return maker.restore_original_strings(values, document) if isinstance(maker, CollatedKeyMaker) else values


class SuspendedKeyMaker:
    """The `KeyMaker` of a suspended index."""

    def __init__(self, maker: KeyMaker, field_count: int) -> None:
        self.source_fields = maker.source_fields
        self._none = IndexEntries({}, (False,) * field_count)

    def build_entries(self, document: dict[str, JsonValue], work: IndexingBudget | None = None) -> IndexEntries:
        return self._none
