"""The one snapshot that all reads of a transaction see under snapshot isolation.

The snapshot is normally taken by the cluster clock, and pinned in this node's replicas (`database.snapshots.by_clock`).
If that is not available, it is reconstructed from the change log (`database.history`).

The reads are never checked at the commit. For the writes, see `write_conflicts`.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, TypeVar

from raftdoc.database.reads.pinned_snapshots import PinnedSnapshot, PinnedState
from raftdoc.database.snapshots.standstill import Snapshot
from raftdoc.database.store import DocumentStore
from raftdoc.document import DocumentId, id_key
from raftdoc.errors import Compacted, Moved, Resharded, suppress_missing
from raftdoc.ids import GroupId
from raftdoc.query.filters.filter import Filter
from raftdoc.query.reads.answers import make_get_many_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_get_many
from raftdoc.routing.fast_path import maybe_await
from raftdoc.routing.requests import Request

T = TypeVar("T")


class TransactionSnapshot:
    """The snapshot of one transaction. Reads raise Compacted once the snapshot's state is no longer available."""

    def __init__(self, database: DocumentStore, name: str) -> None:
        self._database = database
        self._name = name
        self._is_closed = False
        self.at: Snapshot | PinnedSnapshot = ()
        """Identifies the snapshot's state, as a value for `Request.at`.

        After `take`, it is empty only if the caller may not see the database.
        """
        record = database.record_of(name)
        self.is_sharded = record is not None and bool(record.parts)

    async def take(self, request: Request, *, may_pin: bool) -> None:
        database = self._database
        pinned = await database.clock_snapshots.begin(request, self._name) if may_pin else None
        self.at = pinned or (await database.history.take_snapshot(request._replace(barriers=None), self._name)).indexes
        if self._is_closed:
            self.close()

    def close(self) -> None:
        self._is_closed = True
        if isinstance(self.at, PinnedSnapshot):
            self.at.close()

    async def get(
        self, request: Request, collection: str, id: DocumentId, key: bytes, filter: Filter | None
    ) -> list[bytes] | None:
        """Read a document by id. Return a list with the document, or [] if it does not exist.

        Return None if the read cannot be served directly, so that the caller has to run a query. `filter` is the filter
        that the document must match, and helps to choose a shard. The user must have the right to read the whole
        collection.
        """
        if not isinstance(at := self.at, PinnedSnapshot):
            return None
        # `find_shard` only guesses the document's shard. That is safe because ids are unique across shards: if the
        # guessed shard has a document with this id, it is the right document.
        shard = self._database.find_shard(self._name, collection, key, filter) if self.is_sharded else None
        if shard is None and self.is_sharded:
            shard = self._database.route_to_local_shard(request, self._name, collection, id).shard
        if (state := await self._open_state(request, shard, collection, [key])) is None:
            return None
        if (text := state.get(collection, key, at.commits)) is None:
            return [] if state.is_only_place(collection, key) else None
        self._database.clock_snapshots.count_documents(state.replica.group, request.caller, 1)
        return [text]

    async def query(self, request: Request, collection: str, work: PreparedRead[T]) -> T:
        if not self.at:
            raise Compacted(0, 0, "the transaction has no snapshot of the database")
        request, database = request._replace(at=self.at), self._database
        started = database.query_fast_path(request, self._name, collection, work, max_time_ms=None)
        if started is None:
            return await database.run_without_views(request, self._name, collection, work, max_time_ms=None)
        return await maybe_await(started)

    async def has_any(
        self, request: Request, collection: str, shard: GroupId | None, ids: Sequence[DocumentId]
    ) -> bool:
        """Return whether any of these documents exists in `shard`, which is None for an unsharded database."""
        keys, at = [*map(id_key, ids)], self.at
        if isinstance(at, PinnedSnapshot) and (state := await self._open_state(request, shard, collection, keys)):
            return any(state.get(collection, key, at.commits) for key in keys)
        return bool(at and await self._get_first(request, collection, {"ids": [*ids], "projection": {"_id": 1}}, shard))

    async def peek(self, request: Request, collection: str, id: DocumentId) -> bytes | None:
        """Return a document from the snapshot, whichever shard has it."""
        return await self._get_first(request, collection, {"ids": [id]}, None)

    async def _open_state(
        self, request: Request, shard: GroupId | None, collection: str, keys: Sequence[bytes]
    ) -> PinnedState | None:
        """Return the pinned state of `shard`, or by default of the first group that the transaction has read."""
        if (group := shard or next(iter(self.at), (None,))[0]) is None:
            return None
        step = request._replace(at=self.at)
        return await self._database.clock_snapshots.open_state(step, self._name, group, collection, keys)

    async def _get_first(
        self, request: Request, collection: str, body: dict[str, Any], shard: GroupId | None
    ) -> bytes | None:
        """Read the documents that `body` lists by id, as of the snapshot. Return the first one, or None."""
        step = request.subrequest()._replace(at=self.at, shard=shard)
        work, database = PreparedRead.from_request(parse_get_many(body), make_get_many_work), self._database
        try:
            await database.clock_snapshots.cover(step, self._name, [] if shard is None else [shard])
            with suppress_missing("collection"), suppress(Moved):
                found = await database.run_without_views(step, self._name, collection, work, max_time_ms=None)
                return next(iter(found.documents), None)
        except Resharded:
            raise Compacted(0, 0, "the database has been split since the snapshot") from None
        return None
