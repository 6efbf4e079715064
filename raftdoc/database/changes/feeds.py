"""Serves feeds from this node's replicas: finds the start position, then reads or waits for the next batch."""

from __future__ import annotations

import asyncio
import logging
from contextlib import closing, suppress
from functools import partial
from typing import Final, Literal, TypeAlias

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import can_see, grant_filter_of
from raftdoc.cluster.services import NodeServices
from raftdoc.database.changes.batches import (
    INDEX_AFTER_ALL,
    INDEX_BEFORE_ALL,
    ChangeFeedEvent,
    EventBatch,
    FeedBatch,
    read_batch,
)
from raftdoc.database.changes.head_start import SplitHeadStart
from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.changes.tail import ChangeLogTail
from raftdoc.database.changes.token import (
    DATABASE_REPLACED_MESSAGE,
    FeedPosition,
    ShardedFeedPosition,
    choose_initial_watermark,
    decode_token,
    epoch_of,
    rank_collection,
)
from raftdoc.database.reads.documents import DocumentReads, check_layout, check_position_visible, find_hidden_name
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.document.shard_hash import HASH_COUNT, HashRange
from raftdoc.errors import (
    Compacted,
    DatabaseReplaced,
    DeadlineExceeded,
    InvalidRequest,
    IsView,
    NoLeader,
    NotHosted,
    Unavailable,
)
from raftdoc.ids import CATALOG_GROUP, REVISION_ORDINAL_BITS, GroupId, Index
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.node.replica import Replica
from raftdoc.query.context import QueryBudget
from raftdoc.routing.directory import ClusterDirectory, database_machine
from raftdoc.routing.outcomes import check_outcome
from raftdoc.routing.pacing import Throttle
from raftdoc.routing.requests import Request
from raftdoc.statemachine.changes.retention import ChangeLog, entry_end_position
from raftdoc.statemachine.commands import ChangesAction, set_changes
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.shards.service import distribution_in_layout
from raftdoc.statemachine.transactions.locks import list_departing

logger = logging.getLogger("raftdoc.database")

MARK_IN_USE_INTERVAL_MS: Final = 24 * 3600 * 1000
"""The interval at which a reader marks the change log as in use."""
MARK_INTERVAL_NS_MIN: Final = 3600 * NS_PER_S
"""The minimum time between two marks by this node, regardless of the wall clock and of whether the first succeeded."""
MARK_TIMEOUT_S: Final = 10

STALENESS_MS_MAX: Final = 10_000
"""How long a node may be out of contact with the leader, or lag behind it, and still report
that nothing has changed.
"""
LOSS_CHECK_TIMEOUTS: Final = 3
"""How many election timeouts a replica may spend on checking whether the entries that a token refers to were lost."""
SCOPE_WITH_OLD_DOCUMENTS: Final = FeedScope(FeedScopeParameters(with_old=True))

FeedStart: TypeAlias = "Literal['now', 'start', 'documents'] | bytes | FeedPosition | ShardedFeedPosition"
"""The start of a feed:

- "now": the changes from now on
- "start": the oldest retained change
- "documents": an initial snapshot of the current documents
- bytes: after a resume token (see `token`)
- `FeedPosition`: a position in this group, sent by the node that merges the feeds of several groups
- `ShardedFeedPosition`: a position in each group of a sharded database
"""


def has_ended(reached: FeedPosition, end: int) -> bool:
    return reached.watermark is None and reached.position >= end


def _is_replica_behind(replica: Replica, reached: FeedPosition) -> bool:
    return reached.position > entry_end_position(replica.machine.applied_index)


def _check_group_not_retired(request: Request, replica: Replica, *, drains: bool) -> None:
    """Prevent a feed from waiting or finishing its snapshot in a group that a split has emptied."""
    if not drains:
        check_layout(request, replica)


def _find_split_head_start(
    directory: ClusterDirectory, replica: Replica, scope: FeedScope, reached: FeedPosition
) -> SplitHeadStart | None:
    """Return what the snapshot had reported of this shard's documents before a split. None for the primary shard."""
    if not scope.subject.marks or reached.watermark is None:
        return None
    machine = database_machine(replica)
    span = None if machine.shard_role is None else machine.shard_role.span
    if span is None or (record := directory.owning_database(replica.group)) is None:
        return None
    # A shard in none of these layouts belongs to a split whose end this node has not seen yet.
    layouts = [*[each.parts for each in record.resharding.layouts], record.parts]
    layout = next((number for number, parts in enumerate(layouts) if replica.group in parts), len(layouts))
    options = {
        rank_collection(reached.watermark, *each): its for each, its in machine.splits.list_placement_options().items()
    }
    if any(each.get("placed_by_split") == layout for each in options.values()):
        # The split has placed a collection by its key, so this shard has documents from all old shards.
        span = HashRange(0, HASH_COUNT)
    earlier = {rank: distribution_in_layout(each, layout - 1) for rank, each in options.items()}
    return SplitHeadStart(scope.subject.marks, span, earlier)


def _is_restricted_by_rights(request: Request, database: str, scope: FeedScope) -> bool:
    """Return whether the reader's access rights hide some documents."""
    return (
        scope.filter is not None and grant_filter_of(request, Verb.READ, database, scope.collection or "") is not None
    )


def redact_batch(request: Request, database: str, feed_batch: FeedBatch) -> FeedBatch:
    """Return the batch with the names in rename events blanked out where the caller may not see the collection."""
    if request.caller is None or not any(event.to for event in feed_batch.batch.events):
        return feed_batch

    def redact_name(name: str) -> str:
        return name if can_see(request, database, name) else ""

    events = [
        event._replace(collection=redact_name(event.collection), to=redact_name(event.to))
        for event in feed_batch.batch.events
    ]
    return feed_batch._replace(batch=feed_batch.batch._replace(events=tuple(events)))


def _build_end_batch(scope: FeedScope, reached: FeedPosition | ShardedFeedPosition) -> EventBatch:
    """Return the batch with a feed's `end` event.

    For a sharded database it is empty: the merging node adds the event.
    """
    return EventBatch(() if scope.subject.shard_count else (ChangeFeedEvent("end", reached),), reached)


class FeedService:
    def __init__(self, services: NodeServices, reads: DocumentReads, queries: QueryRunner) -> None:
        self._node = services.node
        self._now_ns = services.node.clock.now_ns
        self._directory = services.directory
        self._reads = reads
        self._router = services.router
        self._queries = queries
        self._tails: dict[GroupId, ChangeLogTail] = {}
        self._marks: dict[GroupId, asyncio.Future[Outcome]] = {}
        self._marked_ns: dict[GroupId, int] = {}
        self._created_ms: dict[GroupId, int] = {}
        """Cached creation times of the databases whose feeds are read on this node."""
        self._throttle = Throttle(self._now_ns)
        self._is_ending = False

    async def follow(
        self, request: Request, database: str, scope: FeedScope, since: FeedStart, wait_ms: int, *, drains: bool = False
    ) -> FeedBatch:
        """Return the next batch of a feed, or an empty batch if nothing changes within `wait_ms`.

        Pass `drains` to read a group that a split has retired. The caller must know at which entry it retired.

        Raises:
            Compacted: the changes are no longer retained, or lack the old documents needed to check the reader's
                rights.
            DatabaseReplaced: the token is from another epoch of the database, or refers to changes that were lost.
            InvalidCursor: the token belongs to another feed.
            IsView: a new feed names a view.
            InvalidRequest: `until` refers to another database, or to a state older than the snapshot's documents.
            NoLeader: there are no events, and this node has lost the leader or is lagging. Another node may have
                events.
            Unavailable: there are no events, because this node's disk is full or a shard's leader cannot hear this
                node.
        """
        until_ns = min(self._now_ns() + wait_ms * NS_PER_MS, request.deadline_ns)
        if isinstance(since, bytes):
            replica = await self._reads.find_replica(request, database)
            epoch, reached = await self._resume_from_token(replica, since, scope, request.deadline_ns)
        elif isinstance(since, FeedPosition):
            replica = await self._reads.find_replica(request, database)
            epoch, reached = self._current_epoch(replica), since
        else:
            replica = await (self._reads.find_replica if drains else self._reads.read_barrier)(request, database)
            epoch = self._current_epoch(replica)
            reached = await self._find_start_position(replica, scope, since, request.deadline_ns)
            if since == "start" and _is_restricted_by_rights(request, database, scope):
                reached = FeedPosition(max(reached.position, self._old_documents_start(replica)))
            if reached.position < (first := find_hidden_name(request, database, replica).position):
                reached = FeedPosition(first)
        check_position_visible(request, database, replica, reached.position)
        _check_group_not_retired(request, replica, drains=drains)
        end = scope.end_position(replica.group)
        if end is None and scope.subject.until:
            raise InvalidRequest("until must be the Raftdoc-Index of an answer of this database", pointer="/until")
        if end is not None and has_ended(reached, end):
            return FeedBatch(
                epoch,
                _build_end_batch(
                    scope, await self._validate_final_position(replica, reached, end, request.deadline_ns)
                ),
                INDEX_AFTER_ALL,
            )
        # If this replica is stale, do not make a forwarding peer wait: it needs the time to try another replica.
        until_ns = self._now_ns() if request.is_forwarded and self.staleness_reason(replica) else until_ns
        batch = await self._read_or_wait_for_batch(replica, scope, reached, until_ns, request.deadline_ns)
        _check_group_not_retired(request, replica, drains=drains)
        if epoch != (epoch := self._current_epoch(replica)) and isinstance(since, bytes):
            # The replica was behind, and has learned during the wait that the tail of the log was lost.
            raise DatabaseReplaced(DATABASE_REPLACED_MESSAGE)
        if (
            batch.events
            and reached.position < self._old_documents_start(replica)
            and _is_restricted_by_rights(request, database, scope)
        ):
            # Safety: without the old version of a document, it is unknown whether the reader may see the change.
            first = Index(self._old_documents_start(replica) >> REVISION_ORDINAL_BITS)
            detail = "it is not known which of the changes that follow you may see: begin again, without a token"
            raise Compacted(Index(reached.position >> REVISION_ORDINAL_BITS), first, detail)
        if end is not None and reached.watermark is not None and batch.reached.position > end:
            # The snapshot reads the current documents. Their state as of `until` is no longer available.
            detail = (
                "the documents are of a later state than until: read them without it, "
                "and go on behind `ready` with the Raftdoc-Index of a later answer"
            )
            raise InvalidRequest(detail, pointer="/until")
        if end is not None and batch.reached.watermark is None and batch.reached.position >= end:
            batch = batch.slice_up_to(end)
            last = _build_end_batch(scope, self._add_change_time(replica, batch.reached))
            return FeedBatch(epoch, EventBatch(batch.events + last.events, last.reached), INDEX_AFTER_ALL)
        if not batch.events and not self._is_ending:
            self._check_disk_space(request, replica)
            self._check_leader_contact(request, replica)
        machine = database_machine(replica)
        log_end = entry_end_position(machine.applied_index)
        is_all = batch.reached.position >= log_end
        aligned = machine.shard_role.aligned if machine.shard_role is not None and is_all else INDEX_BEFORE_ALL
        return FeedBatch(epoch, batch, aligned, ends=(log_end,))

    def staleness_reason(self, replica: Replica) -> str:
        """Return why a replica is too stale to report that nothing has changed, or an empty string if it is not."""
        node, leader, now_ns = self._node, replica.core.leader, self._now_ns()
        # Staleness alone is not evidence: it grows without bound under a leader that does not use leases.
        if leader is None or (leader != node.node and node.is_peer_lost(leader)):
            age_ms = node.staleness.staleness_ms(replica, now_ns)
            if (leader is None) if age_ms is None else age_ms > STALENESS_MS_MAX:
                return f"this node has lost the leader of group {replica.group}, so it hears of no changes"
        if self._is_persistently_lagging(replica):
            return f"this node stays behind in group {replica.group}, so it lacks changes"
        return ""

    def shut_down(self) -> None:
        """Wake all waiting feeds with an empty batch and let no more feeds wait, because this node is stopping."""
        self._is_ending = True
        for tail in self._tails.values():
            tail.release_waiters()

    # Start position -------------------------------------------------------------------------------

    def _current_epoch(self, replica: Replica) -> bytes:
        """Return the current epoch of the database on this replica."""
        created_ms = self._created_ms.get(replica.group, 0)
        if not created_ms and (record := self._directory.owning_database(replica.group)) is not None:
            created_ms = self._created_ms[replica.group] = record.created_ms
        return epoch_of(replica.group, created_ms, database_machine(replica).revision_offset)

    async def _resume_from_token(
        self, replica: Replica, token: bytes, scope: FeedScope, deadline_ns: int
    ) -> tuple[bytes, FeedPosition]:
        """Return the current epoch of the database, and the position that a token encodes."""
        epoch = self._current_epoch(replica)
        try:
            return epoch, decode_token(token, epoch, scope.name)
        except DatabaseReplaced:
            # This node may be the one with the outdated epoch. Catch up and try again.
            await self._router.read_barrier(CATALOG_GROUP, deadline_ns)
        if not self._node.is_hosting(replica):
            raise NotHosted(replica.group, ())
        await self._router.read_barrier(replica.group, deadline_ns)
        epoch = self._current_epoch(replica)
        return epoch, decode_token(token, epoch, scope.name)

    async def _find_start_position(
        self, replica: Replica, scope: FeedScope, since: FeedStart, deadline_ns: int
    ) -> FeedPosition:
        if scope.collection is not None and database_machine(replica).is_view(scope.collection):
            # Changes are never logged under the name of a view.
            raise IsView.for_name(scope.collection)
        if scope.subject.is_held and since == "start":
            with database_machine(replica).changes.held_view() as view:
                return FeedPosition(view.first_position)
        requested = entry_end_position(replica.machine.applied_index)
        log = await self._ensure_change_log(replica, scope, deadline_ns)
        if since == "start":
            return FeedPosition(log.first)
        if since == "documents":
            watermark = choose_initial_watermark(scope.collection)
            return FeedPosition(entry_end_position(replica.machine.applied_index), watermark)
        # Include the writes that follow the entry that enabled the log. Some clients do not wait for the feed.
        return FeedPosition(max(requested, log.first, (log.first_old or 0) if scope.needs_old else 0))

    # Next batch -----------------------------------------------------------------------------------

    async def _read_or_wait_for_batch(
        self, replica: Replica, scope: FeedScope, reached: FeedPosition, until_ns: int, deadline_ns: int
    ) -> EventBatch:
        tail = self._get_or_create_tail(replica)
        while True:
            # Catch up first: a lagging replica may not know yet that the change log is enabled.
            if not await self._wait_for_position(replica, reached, until_ns, deadline_ns):
                return EventBatch((), reached)
            if scope.subject.is_held:
                # This feed reads the changes of migrations, which are retained for `migrate --undo`. The feed has a
                # fixed end, so it never waits for new changes.
                #
                # Leave the time of the last change out of the returned position. When the reader resumes, that time
                # would be verified against the ordinary change log, which may not have the change.
                batch = await self._read_from_log(replica, scope, reached, deadline_ns)
                return EventBatch(batch.events, FeedPosition(batch.reached.position))
            await self._ensure_change_log(replica, scope, deadline_ns)
            reached = self._add_change_time(replica, reached)
            left_ns = until_ns - self._now_ns()
            if (
                left_ns > 0
                and reached.watermark is None
                and tail.can_serve_from(reached.position)
                and not self._is_ending
            ):
                feed_batch = await tail.wait(scope, reached.position, left_ns / NS_PER_S)
                if feed_batch is not None:
                    return EventBatch(feed_batch.events, self._add_change_time(replica, feed_batch.reached))
            # Throttle: after a large write all feeds get here at the same time, and a sharded feed does so once per
            # shard.
            await self._throttle.wait()
            batch = await self._read_from_log(replica, scope, reached, deadline_ns)
            if batch.events or self._now_ns() >= until_ns or self._is_ending:
                return batch
            assert isinstance(batch.reached, FeedPosition)
            reached = batch.reached

    async def _validate_final_position(
        self, replica: Replica, reached: FeedPosition, end: int, deadline_ns: int
    ) -> FeedPosition:
        """Validate and return the position of a feed that starts at or after its end position.

        Raises:
            DatabaseReplaced: the feed has seen changes that were lost.
        """
        if reached.position > end and _is_replica_behind(replica, reached):
            await self._check_not_lost(replica, reached, deadline_ns)
        if (log := database_machine(replica).change_log) is not None:
            # Keep the change log enabled: the reader will need it once something changes.
            self._mark_log_in_use(replica, log)
        return self._add_change_time(replica, reached)

    def _add_change_time(self, replica: Replica, reached: FeedPosition | ShardedFeedPosition) -> FeedPosition:
        """Return a position with the time of the last change up to it: see invariant 8 in the package docstring.

        Raises:
            DatabaseReplaced: the position already has a different time, so the feed has seen a different change there.
        """
        assert isinstance(reached, FeedPosition)
        self._reads.check_still_hosted(replica)
        changed_ms = self._get_or_create_tail(replica).changed_ms(reached.position)
        if changed_ms is None or changed_ms == reached.changed_ms:
            return reached
        if reached.changed_ms is not None:
            raise DatabaseReplaced(DATABASE_REPLACED_MESSAGE)
        return FeedPosition(reached.position, reached.watermark, changed_ms)

    def _check_disk_space(self, request: Request, replica: Replica) -> None:
        """Raise if a full disk prevents this replica from receiving changes from its leader."""
        if error := self._node.staleness.disk_full_error(replica):
            # NoLeader makes a forwarding peer try another replica. For a local request, it would only retry this
            # replica.
            raise NoLeader(error.detail) if request.is_forwarded else error

    def _check_leader_contact(self, request: Request, replica: Replica) -> None:
        if lack := self.staleness_reason(replica):
            is_led = replica.core.leader is not None and self._is_persistently_lagging(replica)
            is_alone = not any(map(self._node.is_peer_responsive, replica.core.configuration.voters))
            # After NoLeader, a sharded feed would stay on this node, waiting for a shard that moves on without the
            # node.
            must_leave = is_led and is_alone and request.shard is not None and not request.is_forwarded
            raise (Unavailable if must_leave else NoLeader)(f"{lack}: ask another")

    def _is_persistently_lagging(self, replica: Replica) -> bool:
        return (self._node.staleness.lag_lower_bound_ms(replica, self._now_ns()) or 0) > STALENESS_MS_MAX

    async def _wait_for_position(
        self, replica: Replica, reached: FeedPosition, until_ns: int, deadline_ns: int
    ) -> bool:
        """Wait until the replica reaches the position that the feed reached elsewhere. Return False on timeout.

        Raises:
            DatabaseReplaced: no replica has reached that position.
        """
        if await self._wait_until_applied(replica, reached, until_ns):
            return True
        node, leader, now_ns = self._node, replica.core.leader, self._now_ns()
        is_led = leader is not None and (leader == node.node or node.is_peer_responsive(leader))
        # If the replica already knows that it is lagging, that explains the gap, so do not delay the reader with the
        # check.
        if is_led and node.staleness.lag_lower_bound_ms(replica, now_ns) is None:
            patience_ns = LOSS_CHECK_TIMEOUTS * node.election_timeout_ns
            with suppress(DeadlineExceeded):
                await self._check_not_lost(replica, reached, min(deadline_ns, now_ns + patience_ns))
        return not _is_replica_behind(replica, reached)

    async def _wait_until_applied(self, replica: Replica, reached: FeedPosition, until_ns: int) -> bool:
        """Wait until the replica has applied the last entry that the feed has seen. Return False on timeout."""
        if _is_replica_behind(replica, reached):
            with suppress(DeadlineExceeded):
                await self._node.wait_applied(replica, Index(reached.position >> REVISION_ORDINAL_BITS), until_ns)
        return not _is_replica_behind(replica, reached)

    async def _check_not_lost(self, replica: Replica, reached: FeedPosition, deadline_ns: int) -> None:
        """Wait until the replica has applied all committed entries, and check that the feed is not ahead of it.

        Raises:
            DatabaseReplaced: the feed is ahead, so it has seen entries that were lost.
        """
        replica = await self._router.read_barrier(replica.group, deadline_ns)
        # Safety: a leader that was suspended together with its clocks still trusts its old lease, but for less than an
        # election timeout. So wait, and check again.
        now_ns = self._now_ns()
        wait_ns = min(self._node.election_timeout_ns, (deadline_ns - now_ns) // 2)
        if await self._wait_until_applied(replica, reached, now_ns + wait_ns):
            return
        if _is_replica_behind(await self._router.read_barrier(replica.group, deadline_ns), reached):
            raise DatabaseReplaced(DATABASE_REPLACED_MESSAGE)

    async def _read_from_log(
        self, replica: Replica, scope: FeedScope, reached: FeedPosition, deadline_ns: int
    ) -> EventBatch:
        self._reads.check_still_hosted(replica)
        machine = database_machine(replica)
        view = machine.changes.held_view() if scope.subject.is_held else machine.changes.change_view()
        if view is None:
            # The change log has just been disabled.
            return EventBatch((), reached)
        # No entry has been applied since the view was created, so the view and the readers below see the same state.
        head_start = _find_split_head_start(self._directory, replica, scope, reached)
        documents = None if reached.watermark is None or scope.subject.is_put_off else machine.open_reader()
        budget, departing = (
            QueryBudget(on_loop=True),
            () if documents is None else list_departing(machine.transactions.locked),
        )
        try:
            with closing(read_batch(view, documents, scope, reached, budget, head_start, departing)) as steps:
                return await self._queries.run_steps(steps, budget, deadline_ns)
        finally:
            view.close()
            if documents is not None:
                documents.close()

    def _get_or_create_tail(self, replica: Replica) -> ChangeLogTail:
        tail = self._tails.get(replica.group)
        if tail is None or tail.replica is not replica:
            for group in [group for group, each in self._tails.items() if not self._node.is_hosting(each.replica)]:
                del self._tails[group]
                self._marked_ns.pop(group, None)
                self._created_ms.pop(group, None)
            tail = self._tails[replica.group] = ChangeLogTail(self._node, replica, self._queries)
        return tail

    # The change log -------------------------------------------------------------------------------

    async def get_replica_with_change_log(self, request: Request, database: str) -> Replica:
        """Return the replica after a read barrier, once its change log is enabled and stores old documents."""
        while True:
            replica = await self._reads.read_barrier(request, database)
            before = database_machine(replica).change_log
            await self._ensure_change_log(replica, SCOPE_WITH_OLD_DOCUMENTS, request.deadline_ns)
            if before is not None and before.first_old is not None:
                return replica

    async def _ensure_change_log(self, replica: Replica, scope: FeedScope, deadline_ns: int) -> ChangeLog:
        """Make sure that the change log records everything the feed needs, and return its state.

        Enable the log if it is disabled, or enabled only for a split or for transactions. For a feed with a filter,
        also enable old documents. Once a day, mark the log as in use.
        """
        while True:
            log = database_machine(replica).change_log
            if log is not None and log.has_readers and (not scope.needs_old or log.keeps_old_for_readers):
                self._mark_log_in_use(replica, log)
                return log
            command = set_changes(ChangesAction.FOLLOW, old=scope.needs_old)
            outcome = await self._router.write(replica.group, command, deadline_ns, has_key=True)
            # Raise if the write failed. Otherwise this loop would retry forever on a closed group.
            check_outcome(outcome, {"database": self._directory.database_name_of(replica.group) or ""})
            replica = await self._router.read_barrier(replica.group, deadline_ns)

    @staticmethod
    def _old_documents_start(replica: Replica) -> int:
        """Return the position after which every change includes the old document."""
        log = database_machine(replica).change_log
        return (
            entry_end_position(replica.machine.applied_index) if log is None or log.first_old is None else log.first_old
        )

    def _mark_log_in_use(self, replica: Replica, log: ChangeLog) -> None:
        """Mark the change log as in use if the last mark is a day old. An unused log is eventually disabled.

        Both the marking and the disabling use the wall clock, because log time does not advance in an idle group.
        """
        group, now_ns = replica.group, self._now_ns()
        if self._node.clock.wall_ms() - log.read_ms < MARK_IN_USE_INTERVAL_MS or group in self._marks:
            return
        if now_ns - self._marked_ns.get(group, now_ns - MARK_INTERVAL_NS_MIN) < MARK_INTERVAL_NS_MIN:
            return
        self._marked_ns[group] = now_ns
        deadline_ns = now_ns + MARK_TIMEOUT_S * NS_PER_S
        write = self._router.write(group, set_changes(ChangesAction.FOLLOW), deadline_ns, has_key=True)
        self._marks[group] = asyncio.ensure_future(write)
        self._marks[group].add_done_callback(partial(self._on_mark_done, group))

    def _on_mark_done(self, group: GroupId, mark: asyncio.Future[Outcome]) -> None:
        del self._marks[group]
        if not mark.cancelled() and (error := mark.exception()) is not None:
            logger.info("a reader of changes is not noted yet group=%s: %s", group, error)
