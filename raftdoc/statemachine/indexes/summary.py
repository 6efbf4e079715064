"""Facts derived from a collection's index definitions, computed once instead of for each request."""

from __future__ import annotations

from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.hashed import HASHED_KIND
from raftdoc.query.indexes.ordered import ORDERED_KIND, has_array_position


class IndexSummary:
    def __init__(self, definitions: tuple[IndexDefinition, ...]) -> None:
        self.definitions = definitions
        self.positions = {index.id: position for position, index in enumerate(definitions)}
        """The position of each index in its collection's list, by id."""
        self.usable = tuple([index for index in definitions if index.is_usable])
        """The indexes that queries may read."""
        self.rejecting_names = frozenset([index.name for index in definitions if index.rejects_duplicates])
        """The names of the indexes that reject duplicates."""
        self.unique_fields = [frozenset(dict(index.fields)) for index in definitions if index.unique]
        """The paths of each unique index."""
        self.has_arrays = any(index.is_multikey for index in definitions)
        self.are_all_plain = all(map(_is_plain, definitions))
        """Whether all indexes are ready, ordered or hashed, and have no special options, as the fast path requires."""
        self.covered_fields: list[frozenset[str]] | None = None
        """For each index, the top-level fields that it reads.

        None if any index is partial, or is neither ordered nor hashed. Such an index may reject a document because of
        other fields.
        """
        if all(index.partial is None and index.kind in (ORDERED_KIND, HASHED_KIND) for index in definitions):
            self.covered_fields = [
                frozenset([path.partition(".")[0] for path, _ in index.fields]) for index in definitions
            ]
        self.all_covered_fields = frozenset[str]().union(*self.covered_fields or ())


def _is_plain(index: IndexDefinition) -> bool:
    """Return whether an index is complete, and its entries depend only on the values of its fields."""
    has_options = index.partial is not None or index.collation is not None or index.prepare_unique
    is_supported = index.kind is ORDERED_KIND or index.kind is HASHED_KIND
    return is_supported and index.state == "ready" and not has_options and not has_array_position(index)


NO_INDEXES = IndexSummary(())
