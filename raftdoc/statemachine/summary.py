"""A summary of a group's collections for the periodic tasks, updated whenever apply changes a collection.

A group can have 10,000 collections, and the tasks poll several times a second. With this summary, a poll costs nothing
for the collections that have no work. It is derived from the state, and is neither stored nor replicated.
"""

from __future__ import annotations

from collections.abc import Mapping

from raftdoc.document.bulky_fields import weigh_collection
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.indexes.expiry import ExpirySchedule
from raftdoc.statemachine.indexes.reads import list_running_builds
from raftdoc.storage.engine import Engine


class CollectionSummary:
    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.building: set[str] = set()
        """The collections with an index that is being built."""
        self.deriving: set[str] = set()
        """The collections with a search index."""
        self.claiming: set[str] = set()
        """The collections with claims."""
        self.failed_claiming: set[str] = set()
        """The collections with a failed index that has claims."""
        self.lacking_id_index: set[str] = set()
        """See `Collection.lacks_id_index`."""
        self.expiry = ExpirySchedule(engine)
        self.document_count = self.document_bytes = 0
        """The number and the size of the documents of all collections."""
        self._largest_weight: int | None = 0
        """The weight of the largest collection. None after that collection has shrunk."""
        self.has_index_news = True
        """Whether a build has started, or a search index may be gone. The reader of the flag clears it.

        It starts as true, because this state may come from a snapshot that replaces one with other indexes.
        """
        self._changed_derived: set[str] = set()

    def on_collection_changed(
        self, name: str, before: Collection | None, after: Collection | None, *, has_same_indexes: bool = False
    ) -> None:
        """Record a change of a collection. `before` is None if it is new, and `after` is None if it is gone.

        `has_same_indexes` is true if only the entries of its indexes have changed, and none is a search index.
        """
        if after is not None:
            self.document_count += after.document_count
            self.document_bytes += after.document_bytes
        if before is not None:
            self.document_count -= before.document_count
            self.document_bytes -= before.document_bytes
        if (largest := self._largest_weight) is not None:
            if (weight := _weigh(after)) >= largest:
                self._largest_weight = weight
            elif _weigh(before) == largest:
                self._largest_weight = None
        if (before is not None and before.indexes) or (after is not None and after.indexes):
            self.expiry.on_collection_changed(name, after)
            if not has_same_indexes:
                self._track_indexes(name, before, after)
        if (after is not None and after.has_collation) or name in self.lacking_id_index:
            _set_membership(self.lacking_id_index, name, after is not None and after.lacks_id_index)

    def clear(self) -> None:
        """Record that all collections are gone."""
        self._changed_derived |= self.deriving
        self.has_index_news = True
        for names in (self.building, self.deriving, self.claiming, self.failed_claiming, self.lacking_id_index):
            names.clear()
        self.expiry = ExpirySchedule(self._engine)
        self.document_count = self.document_bytes = self._largest_weight = 0

    def largest_collection_weight(self, collections: Mapping[str, Collection]) -> int:
        if self._largest_weight is None:
            self._largest_weight = max(map(_weigh, collections.values()), default=0)
        return self._largest_weight

    def take_changed_search_indexed(self) -> set[str]:
        """Return the collections that have changed since the last call, and have or had a search index."""
        changed, self._changed_derived = self._changed_derived, set()
        return changed

    def _track_indexes(self, name: str, before: Collection | None, after: Collection | None) -> None:
        indexes = () if after is None else after.indexes
        is_deriving = after is not None and after.derived is not None
        if is_deriving or name in self.deriving:
            self._changed_derived.add(name)
            self.has_index_news |= not is_deriving
        _set_membership(self.deriving, name, is_deriving)
        _set_membership(self.building, name, any(index.built_to is not None for index in indexes))
        claim_states = [index.definition.state for index in indexes if index.claims is not None]
        _set_membership(self.claiming, name, bool(claim_states))
        _set_membership(self.failed_claiming, name, "failed" in claim_states)
        if (
            before is not None
            and after is not None
            and after.next_index_id != before.next_index_id
            and list_running_builds([after])
        ):
            self.has_index_news = True


def _set_membership(names: set[str], name: str, is_included: bool) -> None:
    if is_included:
        names.add(name)
    else:
        names.discard(name)


def _weigh(collection: Collection | None) -> int:
    return 0 if collection is None else weigh_collection(collection.document_count, collection.document_bytes)
