"""Reads what the background work on indexes needs: builds, expired documents, and search indexes."""

from __future__ import annotations

from raftdoc.query.search_indexes.view import SearchIndexProgress
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.database_state import DatabaseState
from raftdoc.statemachine.indexes.expiry import find_next_expired
from raftdoc.statemachine.indexes.long_steps import LongStep, StepEntries
from raftdoc.statemachine.indexes.reads import (
    IndexBuild,
    IndexRef,
    list_running_builds,
    scale_step_documents,
)
from raftdoc.statemachine.resharding.state import SplitStage
from raftdoc.statemachine.staging import StagedWrites
from raftdoc.storage.keyspace import prefix_stop


class IndexWorkReads:
    def __init__(self, state: DatabaseState) -> None:
        self._state = state

    def index_builds(self) -> list[IndexBuild]:
        """Return the running builds. A closed database has none."""
        state = self._state
        return (
            []
            if state.is_closed
            else list_running_builds([state.collections[name] for name in sorted(state.summary.building)])
        )

    def has_unerased_failures(self) -> bool:
        collections = () if self._state.is_closed else self._state.collections.values()
        return any(index.has_unerased_failure for collection in collections for index in collection.indexes)

    def list_lacking_id_index(self) -> list[str]:
        """Return the collections that still need the index of their ids. In a shard, the primary shard adds it."""
        state = self._state
        is_shard = state.service is not None and state.service.span is not None
        return [] if state.is_closed or is_shard else sorted(state.summary.lacking_id_index)

    def index_build(self, ref: IndexRef) -> IndexBuild | None:
        """Return the progress of one build, or None if it is not among `index_builds`."""
        collection = self._state.collections.get(ref.collection)
        if collection is None or self._state.is_closed:
            return None
        return next((build for build in list_running_builds([collection]) if build.ref == ref), None)

    def build_progress(self, ref: IndexRef) -> tuple[int, int]:
        """Return (documents processed, documents in the collection) for a build, or (0, 0) if the index is gone."""
        collection = self._state.collections.get(ref.collection)
        if collection is not None and collection.id == ref.collection_id:
            for index in collection.indexes:
                if index.definition.id == ref.index_id:
                    return index.documents_done, collection.document_count
        return 0, 0

    def find_step_end(self, build: IndexBuild, *, documents_max: int, bytes_max: int) -> bytes | None:
        """Return the id key at which the build's next step ends, or None if the step reaches the last document.

        If the build has so far seen several entries per document, `documents_max` is scaled down accordingly.
        """
        state, ref = self._state, build.ref
        prefix, collection = state.keys.document_prefix(ref.collection_id), state.collections.get(ref.collection)
        documents_max, byte_count = scale_step_documents(collection, ref, documents_max), 0
        for position, (key, value) in enumerate(state.engine.scan(prefix + build.built_to, prefix_stop(prefix))):
            byte_count += len(value)
            if (position >= documents_max or byte_count > bytes_max) and position:
                return key[len(prefix) :]
        return None

    def begin_long_step(self, build: IndexBuild) -> LongStep:
        """Return the next step of a running index build. The leader will compute its entries for all replicas."""
        state = self._state
        collection = state.collections[build.ref.collection]
        index = collection.find_index_by_id(build.ref.index_id)
        assert index is not None, build.ref
        return LongStep(StagedWrites(state.engine, state.keys, state.progress), collection, index, build)

    def discard_if_stale(self, ref: IndexRef, entries: StepEntries | None) -> StepEntries | None:
        """Return a build step's precomputed entries, or None if the collection has changed since they were computed.

        Stale entries must stay out of the Raft log, because they may contain data that has been erased since.
        """
        collection = self._state.collections.get(ref.collection)
        return entries if entries and collection and entries.is_current(collection) else None

    def find_expired_indexes(self, time_ms: int) -> list[IndexRef]:
        """Return the TTL indexes that have an expired document at `time_ms`."""
        state = self._state
        return [] if state.is_closed else state.summary.expiry.find_expired_indexes(state.collections, time_ms)

    def find_next_expired(self, ref: IndexRef, time_ms: int, after: bytes) -> bytes:
        """Return the first entry of a TTL index, from `after` on, that has expired at `time_ms`, or b"".

        The entry is returned without the index's key prefix, so it is the same on every replica.
        """
        return find_next_expired(self._state.engine, self._state.collections.get(ref.collection), ref, time_ms, after)

    def find_earliest_expiry_ms(self) -> int | None:
        """Return when the first of the stored documents expires or has expired, or None if no document will."""
        state = self._state
        return None if state.is_closed else state.summary.expiry.find_earliest_ms(state.collections)

    @property
    def document_count(self) -> int:
        """The number of documents in all collections."""
        return self._state.summary.document_count

    def mean_document_bytes(self, collection: str) -> int:
        return self._state.collections[collection].mean_document_bytes

    @property
    def has_search_indexes(self) -> bool:
        """Whether any collection has a search index, and the group still serves reads."""
        state = self._state
        return bool(state.summary.deriving) and state.closed is None and state.participation.stage != SplitStage.RETIRED

    def search_indexed_collections(self) -> list[Collection]:
        """Return the collections that have a search index, or [] if the database is closed. Do not modify them."""
        state = self._state
        return [] if state.is_closed else [state.collections[name] for name in sorted(state.summary.deriving)]

    def search_indexed_collection(self, name: str) -> Collection | None:
        """Return a collection if it has a search index and the group still serves reads. Do not modify it."""
        return (
            self._state.collections[name] if name in self._state.summary.deriving and self.has_search_indexes else None
        )

    def search_index_infos(self, collection: str) -> dict[int, SearchIndexProgress]:
        """Return this node's progress on each search index of a collection, by index id. May raise NotFound."""
        found = self._state.collection(collection)
        return {} if found.derived is None else found.derived.index_infos(found.document_count)
