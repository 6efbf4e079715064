"""The one snapshot that all reads of a transaction see under snapshot isolation.

The snapshot is pinned in this node's replicas (`database.reads.pinned_snapshots`). Where that is not enough, it is one
that the change log can reconstruct (`database.history`), which may have to hold back the writes of busy shards.

While a transaction has read only by id, its snapshot can move to the present if these reads have the same results
there. It is then as if the transaction had begun later. The snapshot moves only:

- If it cannot serve a read, because the shards were too busy to be pinned at one instant, or are on other nodes.
- To avoid a conflict: the next document has changed, and transactions have recently been rerun for its collection.

If it has to move and cannot, the transaction reruns, and an object mapper may then skip the writes of the lost run. So
the first command takes an exact snapshot, unless such transactions need none (`ExactnessForecasts`).

If such transactions have each read only one shard, the snapshot is *narrow*: it is taken by the first read, in that
read's shard alone. A read of another shard has to move it to a snapshot of all shards. The shard has
usually changed by then, if only for other tenants, so that move also repeats the queries and compares their results.

The reads are never checked at the commit. For the writes, see `write_conflicts`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from contextlib import suppress
from hashlib import blake2b
from typing import Any, Final, NamedTuple, TypeVar

from raftdoc.database.reads.pinned_snapshots import (
    IS_PINNED,
    REFRESH_NS_MAX,
    UNCERTAIN_MESSAGE,
    PinnedSnapshot,
    ShardNotCovered,
    UncertainRead,
)
from raftdoc.database.store import DocumentStore, get_document_or_none
from raftdoc.database.transaction_snapshots import Snapshot
from raftdoc.document import DocumentId, id_key
from raftdoc.errors import TRANSIENT_ERRORS, Compacted, Moved, RaftdocError, Resharded, suppress_missing
from raftdoc.ids import CATALOG_GROUP, GroupId
from raftdoc.limits import MIB, NS_PER_S
from raftdoc.query.filters.filter import Filter
from raftdoc.query.reads.answers import FindResult, ValuesResult, make_get_many_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_get_many
from raftdoc.query.spec_size import SHORT_QUERY_LIMITS, is_within_size_limits
from raftdoc.read_sets.forecasts import RefreshBudget
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.fast_path import maybe_await
from raftdoc.routing.requests import Request
from raftdoc.routing.retries import ROUTING_ERRORS
from raftdoc.statemachine.outcome import StoredDocument

T = TypeVar("T")

TRACKED_DOCUMENTS_MAX: Final = 256
"""A snapshot no longer moves after this many documents were read. A move reads them again, on the event loop."""
TRACKED_QUERIES_MAX: Final = 32
TRACKED_BYTES_MAX: Final = 1 * MIB
"""The same for the queries of a narrow snapshot, and for their results and pending writes together."""
NEEDS_EXACT_NS: Final = 600 * NS_PER_S
NEEDS_NO_EXACT_NS: Final = 2 * NS_PER_S
"""How long each forecast lasts. Only frequent transactions gain much from skipping the exact snapshot."""
NARROW_STREAK_MIN: Final = 8
"""Snapshots are narrow after this many transactions in a row have read one shard. Random ids rarely achieve that."""
STREAK_NS: Final = 60 * NS_PER_S
SHARD_ATTEMPTS_MAX: Final = 3
"""An attempt at a narrow snapshot fails if a cross-shard transaction has just committed there."""
NOT_TAKEN: Final[Snapshot] = (IS_PINNED,)
"""A narrow snapshot before its first read. No group serves it."""


class ExactnessForecasts:
    """Predicts from a transaction's database and first collection whether it needs an exact snapshot of all shards.

    In busy shards, such a snapshot holds back writes and can take 100 ms.
    """

    def __init__(self) -> None:
        self._forecasts: dict[tuple[str, str], tuple[bool, int]] = {}
        """Whether transactions need one, and until when that is assumed."""
        self._streaks: dict[tuple[str, str], tuple[int, int]] = {}
        """How many transactions in a row have read one shard, and until when that counts."""
        self._wide_until_ns: dict[tuple[str, str], int] = {}
        """Until when no snapshot is narrow, because one has cost a run, or could have after a write."""

    def expects_one_shard(self, kind: tuple[str, str]) -> bool:
        return self._streaks.get(kind, (0, 0))[0] >= NARROW_STREAK_MIN and kind not in self._wide_until_ns

    def record_end(self, snapshot: TransactionSnapshot, now_ns: int) -> None:
        """Record which shards a transaction in a sharded database has read, whether or not it has committed."""
        streak = self._streaks.get(snapshot.kind, (0, 0))[0] + 1
        self._streaks[snapshot.kind] = 0 if snapshot.has_read_several_shards else streak, now_ns + STREAK_NS
        # The first transactions of a kind do not count: they read several shards until the node knows the shard keys.
        is_late = snapshot.has_widened_after_write and (snapshot.was_narrow or snapshot.kind in self._wide_until_ns)
        if is_late or (snapshot.is_narrow and snapshot.has_read_several_shards):
            self._wide_until_ns[snapshot.kind] = now_ns + NEEDS_EXACT_NS

    def needs_exact(self, kind: tuple[str, str], now_ns: int) -> bool:
        is_needed, until_ns = self._forecasts.get(kind, (True, 0))
        return is_needed or until_ns <= now_ns

    def record_commit(self, snapshot: TransactionSnapshot, now_ns: int) -> None:
        was_needed, until_ns = self._forecasts.get(snapshot.kind, (False, 0))
        if snapshot.reads_at_risk:
            self._forecasts[snapshot.kind] = True, now_ns + NEEDS_EXACT_NS
        elif not was_needed or until_ns <= now_ns:
            self._forecasts[snapshot.kind] = False, now_ns + NEEDS_NO_EXACT_NS

    def evict_expired(self, now_ns: int) -> None:
        self._forecasts = {kind: each for kind, each in self._forecasts.items() if each[1] > now_ns}
        self._streaks = {kind: each for kind, each in self._streaks.items() if each[1] > now_ns}
        self._wide_until_ns = {kind: each for kind, each in self._wide_until_ns.items() if each > now_ns}


class _Read(NamedTuple):
    id: DocumentId
    digest: bytes
    revision: int
    """0 unless the document was read from the present, and existed."""


class _Query(NamedTuple):
    collection: str
    work: PreparedRead[Any]
    digest: bytes


class TransactionSnapshot:
    """The snapshot of one transaction. Its reads raise Compacted if it is lost, or cannot serve them."""

    def __init__(self, database: DocumentStore, name: str, first_collection: str, *, is_fixed: bool) -> None:
        """A snapshot that `is_fixed` does not move to avoid conflicts."""
        self._database = database
        self._name = name
        self.kind = name, first_collection
        self._is_fixed = is_fixed
        self.is_closed = False
        self.at: Snapshot = ()
        """Empty while the shards cannot be pinned. Every read then sees the present, and so moves the snapshot."""
        self._reads: dict[tuple[str, bytes], _Read] | None = {}
        """The documents that were read, by collection and id key. None if the snapshot can no longer move."""
        self._queries: list[_Query] = []
        """The queries of a narrow snapshot. Any other snapshot stays where it is after a query."""
        self._query_bytes = 0
        self._present: dict[tuple[str, bytes], StoredDocument | None] = {}
        """The document that the last move has read from the present. `at` may not know it."""
        self._budget = RefreshBudget()
        self._has_written = False
        self._unwritten: set[tuple[str, bytes]] = set()
        """The documents in `_reads` that the transaction has not written."""
        self.reads_at_risk: set[tuple[str, bytes]] = set()
        """The unwritten documents whose change could have blocked a move after a write."""
        self.is_sharded = self._has_shards()
        self.shards_read: set[GroupId | None] = set()
        """None stands for a read of several shards."""
        self.has_widened_after_write = False
        """Whether a second shard was first read after a write, when a rerun can make an object mapper skip it."""
        self.is_narrow = self.was_narrow = False
        self._shard: GroupId | None = None
        """The shard of a narrow snapshot, once it has been taken."""

    def narrow(self) -> None:
        """Leave it to the first read to take the snapshot, in its own shard. Call this instead of `take`."""
        self.at, self.is_narrow, self.was_narrow = NOT_TAKEN, True, True

    @property
    def has_read_several_shards(self) -> bool:
        return len(self.shards_read) > 1 or None in self.shards_read

    async def take(self, request: Request, *, may_pin: bool, wants_exact: bool) -> None:
        pinner = self._database.pinner
        self._replace(await pinner.pin(request, self._name) if may_pin else ())
        if not self.at and (not may_pin or pinner.is_full or not self._has_shards()):
            self._replace(await self._take_logged(request))
        elif wants_exact and not _is_exact(self.at):
            request = request._replace(deadline_ns=min(request.deadline_ns, self._database.now_ns() + REFRESH_NS_MAX))
            # The transaction may not need the shard that is unavailable.
            with suppress(*TRANSIENT_ERRORS):
                await self._try_move_to_exact(request)

    def record_writes(self, documents: set[tuple[str, bytes]]) -> None:
        self._has_written = True
        self._unwritten -= documents
        self.reads_at_risk -= documents

    def freeze_as_it_is(self) -> None:
        """Keep the snapshot where it is, for a query that it is known to serve."""
        if self._has_written:
            self.reads_at_risk |= self._unwritten
        self._reads = None

    def fix_at(self, at: Snapshot) -> None:
        self.at, self._reads = at, None

    def close(self) -> None:
        self.is_closed, self._reads, self._queries, self._present = True, None, [], {}
        self._database.pinner.release(self.at)

    async def get(
        self,
        request: Request,
        collection: str,
        id: DocumentId,
        key: bytes,
        filter: Filter | None,
        *,
        is_contended: bool,
    ) -> bytes | None:
        """Return a document or None, for a caller who may read the whole collection.

        Raises:
            UncertainRead: only a query with the `filter` that the document has to match can tell.
        """
        name = collection, key
        if self.is_sharded:
            # Without its shard key, a document is probably in the shard that has been read so far.
            shard = self._database.find_shard(self._name, collection, key, filter)
            await self._cover(request, shard or next(iter(self.shards_read), None))
        if self._has_written and name not in self._unwritten:
            self.reads_at_risk |= self._unwritten
        if is_contended and self._is_worth_moving(name):
            await self._try_move_to_present(request, collection, id)
        while True:
            if name in self._present:
                found = self._present[name]
                text, revision = (None, 0) if found is None else (found.body, found.revision)
                break
            with suppress(UncertainRead):
                text, revision = await self._read(request, self.at, name, id), 0
                break
            if not (await self._try_move_to_present(request, collection, id) or await self._try_move_to_exact(request)):
                raise Compacted(0, 0, UNCERTAIN_MESSAGE)
        if self.is_narrow and text is None:
            raise UncertainRead
        if self._reads is not None and name not in self._reads:
            self._reads[name] = _Read(id, _digest(text), revision)
            self._unwritten.add(name)
            self._reads = self._reads if len(self._reads) < TRACKED_DOCUMENTS_MAX else None
        return text

    async def query(self, request: Request, collection: str, work: PreparedRead[T]) -> T:
        """Run a query. From now on, the snapshot stays where it is, unless it is narrow."""
        if self._has_written:
            self.reads_at_risk |= self._unwritten
        # A pinned snapshot that cannot become exact still serves the collections that it knows.
        if not _is_exact(self.at) and not await self._try_move_to_exact(request) and not self.at:
            raise Compacted(0, 0, UNCERTAIN_MESSAGE)
        try:
            result = await self.run_covered(request, collection, work)
        except RaftdocError as error:
            # A transaction survives some errors, such as a missing collection, and so has read them.
            self._record_query(collection, work, error)
            raise
        self._record_query(collection, work, result)
        return result

    async def run_covered(
        self, request: Request, collection: str, work: PreparedRead[T], *, is_rough: bool = False
    ) -> T:
        """Run a query in the snapshot, or `roughly_at` it, after extending that to the shards that the query needs."""
        while True:
            shards: tuple[GroupId, ...] | None = None
            if self.is_narrow:
                shards = () if self._shard is None else (self._shard,)
            elif self.is_sharded and not self.has_read_several_shards:
                # The snapshot has all shards, but the forecast depends on which of them are read.
                shards = tuple([each for each in self.shards_read if each is not None])
            request = request._replace(at=self.roughly_at if is_rough else self.at, at_shards=shards)
            try:
                return await self._run_query(request, collection, work)
            except ShardNotCovered as uncovered:
                shard = uncovered.shard
            await self._cover(request._replace(at_shards=None), shard)

    def _run_query(self, request: Request, collection: str, work: PreparedRead[T]) -> Awaitable[T]:
        started = self._database.query_fast_path(request, self._name, collection, work, max_time_ms=None)
        if started is None:
            return self._database.run_without_views(request, self._name, collection, work, max_time_ms=None)
        return maybe_await(started)

    def _record_query(self, collection: str, work: PreparedRead[Any], result: object) -> None:
        """Track a query of a narrow snapshot, if it can be repeated and compared. Otherwise stop moving."""
        if self.is_narrow and self._reads is not None and (text := _serialize_result(result)) is not None:
            self._query_bytes += len(text) + len(work.value.pending or b"")
            has_capacity = len(self._queries) < TRACKED_QUERIES_MAX and self._query_bytes <= TRACKED_BYTES_MAX
            if has_capacity and (work.can_run_inline or is_within_size_limits(work.value.body, SHORT_QUERY_LIMITS)):
                self._queries.append(_Query(collection, work, _digest(text)))
                return
        self._reads = None

    async def _has_same_result(self, request: Request, at: Snapshot, query: _Query) -> bool:
        step = request.subrequest()._replace(at=at)
        try:
            result = await self._run_query(step, query.collection, query.work)
        except RaftdocError as error:
            result = error
        if isinstance(result, FindResult):
            self._database.results.close(result.rest)
        return (text := _serialize_result(result)) is not None and _digest(text) == query.digest

    async def _cover(self, request: Request, shard: GroupId | None) -> None:
        """Make the snapshot include a shard, or with None all shards."""
        may_widen = self._has_written and len(self.shards_read) == 1 and None not in self.shards_read
        self.has_widened_after_write |= may_widen and shard not in self.shards_read
        self.shards_read.add(shard)
        if not self.is_narrow or (shard is not None and shard == self._shard):
            return
        if shard is not None and self._shard is None and (at := await self._take_in_shard(request, shard)):
            self._shard = shard
            self._replace(at)
            return
        at = await self._take_exact(request)
        if self._shard is None or _has_same_state(at, self.at, self._shard):
            self._replace(at)
        elif self._reads is None or not await self._try_move(request, at, {}):
            self._database.pinner.release(at)
            raise Compacted(0, 0, "the snapshot covers one shard, and its reads may not hold in one of all shards")
        self.is_narrow, self._shard = False, None
        if self._queries:
            self._reads, self._queries = None, []

    async def _take_in_shard(self, request: Request, shard: GroupId) -> Snapshot:
        step, database = _build_present_request(request), self._database
        # A split may have replaced the shard.
        with suppress(*ROUTING_ERRORS):
            for _ in range(SHARD_ATTEMPTS_MAX):
                at: Snapshot = await database.pinner.pin_shard(step, self._name, shard)
                if at := at or await database.history.take_shard_snapshot(step, self._name, shard):
                    return at
        return ()

    @property
    def roughly_at(self) -> Snapshot:
        """The snapshot, or a state shortly after it. It decides only which error a write gets."""
        at = self.at
        return PinnedSnapshot.between(at.after, at.after) if isinstance(at, PinnedSnapshot) else at

    async def has_any(self, request: Request, collection: str, ids: Sequence[DocumentId]) -> bool:
        """Return whether one of these documents exists `roughly_at` the snapshot. This does not count as a read."""
        if self.at is NOT_TAKEN:
            return False
        if isinstance(at := self.at, PinnedSnapshot):
            return any(at.after[at.locate(collection, key)].get(collection, key)[1] for key in map(id_key, ids))
        return bool(at and await self._query(request, at, collection, {"ids": [*ids], "projection": {"_id": 1}}))

    async def peek(self, request: Request, collection: str, id: DocumentId) -> bytes | None:
        """Return a document as it is `roughly_at` the snapshot. This does not count as a read."""
        if self.is_sharded:
            await self._cover(request, None)
        return await self._query(request, self.roughly_at, collection, {"ids": [id]})

    async def confirm_reads(self, request: Request) -> bool:
        """Return whether the reads are known to agree with what has been seen `roughly_at` the snapshot."""
        return self._reads == {} or _is_exact(self.at) or await self._try_move_to_exact(request)

    def _is_worth_moving(self, name: tuple[str, bytes]) -> bool:
        is_movable = not self._is_fixed and self._reads is not None and name not in self._reads
        is_movable = is_movable and not self._queries
        return is_movable and isinstance(self.at, PinnedSnapshot) and self.at.is_outdated(*name)

    async def _try_move_to_present(self, request: Request, collection: str, id: DocumentId) -> bool:
        """Move to a snapshot that knows a document, however often that changes. It need not be exact."""
        if self._reads is None or not self._budget.try_spend(len(self._reads)):
            return False
        if self._shard is not None:
            at = await self._take_in_shard(request, self._shard)
            return bool(at) and await self._try_move(request, at, {})
        present: dict[tuple[str, bytes], StoredDocument | None] = {}

        async def read_present() -> None:
            present[collection, id_key(id)] = await self._get_present(request, collection, id)

        if not self.at:
            await read_present()
            return await self._try_move(request, (), present)
        at = await self._database.pinner.pin(request, self._name, read_present)
        return bool(at) and await self._try_move(request, at, present)

    async def _try_move_to_exact(self, request: Request) -> bool:
        return self._reads is not None and await self._try_move(request, await self._take_exact(request), {})

    async def _take_exact(self, request: Request) -> Snapshot:
        at: Snapshot = await self._database.pinner.pin(request, self._name)
        if not _is_exact(at):
            self._database.pinner.release(at)
            at = await self._take_logged(request)
        return at

    async def _try_move(
        self, request: Request, at: Snapshot, present: dict[tuple[str, bytes], StoredDocument | None]
    ) -> bool:
        """Move to a new snapshot if all reads have the same results in it. Otherwise release it."""

        async def holds(name: tuple[str, bytes], read: _Read) -> bool:
            if at:
                return _digest(await self._read(request, at, name, read.id)) == read.digest
            # Safety: only an unchanged revision shows that a document has not changed and changed back.
            found = await self._get_present(request, name[0], read.id)
            return found is not None and found.revision == read.revision

        is_moved, reads = False, [*(self._reads or {}).items()]
        try:
            with suppress(UncertainRead):
                is_local = isinstance(at, PinnedSnapshot)
                checks = (holds(*each) for each in reads)
                if all([await each for each in checks] if is_local else await fan_out(checks)):
                    is_moved = all([await self._has_same_result(request, at, each) for each in self._queries])
        finally:
            if not is_moved:
                self._database.pinner.release(at)
        if is_moved:
            self._replace(at)
            self._present = present
        return is_moved

    def _replace(self, at: Snapshot) -> None:
        if self.at:
            self._database.pinner.release(self.at)
        self.at = at
        if self.is_closed:
            self.close()

    def _has_shards(self) -> bool:
        record = self._database.record_of(self._name)
        return record is not None and bool(record.parts)

    async def _take_logged(self, request: Request) -> Snapshot:
        return (await self._database.history.take_snapshot(_build_present_request(request), self._name)).indexes

    async def _read(self, request: Request, at: Snapshot, name: tuple[str, bytes], id: DocumentId) -> bytes | None:
        if isinstance(at, PinnedSnapshot):
            return await self._database.pinner.get(request, at, *name)
        if not at:
            raise UncertainRead
        return await self._query(request, at, name[0], {"ids": [id]})

    async def _get_present(self, request: Request, collection: str, id: DocumentId) -> StoredDocument | None:
        return await get_document_or_none(self._database, _build_present_request(request), self._name, collection, id)

    async def _query(self, request: Request, at: Snapshot, collection: str, body: dict[str, Any]) -> bytes | None:
        """Return the first document of a `get-many`. A narrow snapshot finds only the documents of its shard."""
        step, work = request.subrequest(), PreparedRead.from_request(parse_get_many(body), make_get_many_work)
        step = step._replace(at=at, shard=self._shard if dict(at).keys() - {CATALOG_GROUP} == {self._shard} else None)
        try:
            with suppress_missing("collection"), suppress(Moved):
                found = await self._database.run_without_views(step, self._name, collection, work, max_time_ms=None)
                return next(iter(found.documents), None)
        except Resharded:
            raise Compacted(0, 0, "the database has been split since the snapshot") from None
        return None


def _build_present_request(request: Request) -> Request:
    return request.subrequest()._replace(at=(), barriers=None)


def _has_same_state(wide: Snapshot, narrow: Snapshot, shard: GroupId) -> bool:
    """Return whether a shard has the same documents in an exact snapshot of all shards as in an earlier narrow one."""
    states = wide.after if isinstance(wide, PinnedSnapshot) else ()
    has_new_commits = any(each.replica.group == shard and each.list_unfinished_commits() for each in states)
    return dict(wide).get(shard) == dict(narrow)[shard] and not has_new_commits


def _serialize_result(result: object) -> bytes | None:
    """Return what a client learns from the result or error of a query, or None if more of it is retained elsewhere."""
    if isinstance(result, FindResult) and result.rest is None:
        return b"".join([*result.documents, b"" if result.after is None else b"..."])
    if isinstance(result, ValuesResult):
        return repr(result.members).encode()
    return result.code.encode() if isinstance(result, RaftdocError) else None


def _is_exact(at: Snapshot) -> bool:
    return at.is_exact if isinstance(at, PinnedSnapshot) else bool(at)


def _digest(text: bytes | None) -> bytes:
    return blake2b(text or b"", digest_size=16).digest()
