"""Snapshots by the cluster clock: each shard as it was at one time. They hold back no write, and write to no log.

    await snapshots.run_with_snapshot(request, "shop", act)     a query
    request = request._replace(at=snapshots.begin("shop"))      a transaction, until `close`
    await snapshots.cover(request, "shop", groups)              before a read of these groups

A snapshot is a time on the cluster clock (`node.cluster_clock`). Its *cut* in a group is the last entry that was
committed by then. A cross-shard transaction belongs to the snapshot if the primary shard's cut contains its decision.
Every PREPARE precedes the decision, and every FINISH follows it. So at each shard's cut, a transaction that belongs to
the snapshot is finished or prepared, and no other transaction is finished. A read treats the prepared ones as finished
if they belong to the snapshot.

A cut is looked up only when a read needs its group, so a snapshot depends on no other group. The first read chooses the
time: the latest commit of its groups, or later. So it sees every write that those groups have acknowledged, which is
all that a query needs.

A transaction cannot know which groups it will read, and their leaders' clocks may be ahead. So it first catches up with
the clocks of all of them (`peer_clocks`). If a leader has not responded in time, its cut may lack a write that was
acknowledged before the transaction began. A read that needs such a cut raises Compacted.

A transaction that reads only one local shard needs no time. It pins the state after a read barrier, as without shards.
If it then reads a second shard, it looks up the latest time at which the pinned state was current.

`tests/database/snapshots/test_model.py` checks these rules in every order of events.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from itertools import chain, count
from math import inf
from typing import Any, Final, TypeVar

from raftdoc.cluster.services import NodeServices
from raftdoc.database import rpcs
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.reads.earlier_states import IDLE_TIMEOUT_S
from raftdoc.database.reads.pinned_snapshots import PinnedSnapshot, PinnedState, StatePinner
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.database.rpcs import Cut
from raftdoc.database.snapshots.peer_clocks import PeerClocks
from raftdoc.database.snapshots.retention import TRIM_INTERVAL_S, RecentPastRetention
from raftdoc.errors import Compacted, NotFound, NotHosted, RaftdocError, Resharded, Unavailable
from raftdoc.ids import GroupId, Index, NodeId
from raftdoc.levels import Feature
from raftdoc.limits import NS_PER_S
from raftdoc.node.replica import Replica
from raftdoc.routing.directory import database_machine
from raftdoc.routing.fan_out import fan_out, fan_out_best_effort
from raftdoc.routing.requests import RecentSnapshot, Request
from raftdoc.routing.retries import ROUTING_ERRORS
from raftdoc.routing.rpc.attempts import should_try_next_node
from raftdoc.statemachine.changes.undo import INLINE_RECORDS_MAX, find_open_transactions

T = TypeVar("T")

KEEP_INTERVAL_S: Final = IDLE_TIMEOUT_S / 3


class ClockSnapshots:
    def __init__(self, services: NodeServices, reads: DocumentReads, queries: QueryRunner) -> None:
        self._node = services.node
        self._clock = services.node.cluster_clock
        self._directory = services.directory
        self._router = services.router
        self._placements = services.placements
        self._dispatcher = services.dispatcher
        self._reads = reads
        self._queries = queries
        self._peer_clocks = PeerClocks(services)
        self._pinner = StatePinner(services.node)
        self.count_documents = services.node.tenants.count_documents
        self.retention = RecentPastRetention(services.node)

    @property
    def is_available(self) -> bool:
        """Whether the cluster version supports snapshots by the cluster clock, which only sharded databases need."""
        return self._node.level >= Feature.CLOCK_SNAPSHOTS

    # On the node that received the request --------------------------------------------------------

    async def run_with_snapshot(self, request: Request, database: str, act: Callable[[Request], Awaitable[T]]) -> T:
        """Run `act` with a new snapshot in its request. If the snapshot becomes unavailable, retry with a newer one.

        If `act` takes long, a background task makes the shards retain their states as of the snapshot. That is needed
        because `act` may read a shard late or repeatedly: a node scans its shards one by one, a merge can request more
        rows, and a join reads in rounds.
        """
        report, attempt = request.report, 0
        before = report.indexes, report.oldest
        keeping: list[asyncio.Handle | asyncio.Task[None]] = []

        def start_keeping() -> None:
            keeping.append(asyncio.create_task(self._keep_states(reading, database)))

        while True:
            reading = request._replace(at=RecentSnapshot())
            # Start the `_keep_states` task only after a delay. Most queries end before the timer fires, and so never
            # create the task.
            keeping.append(asyncio.get_running_loop().call_later(TRIM_INTERVAL_S, start_keeping))
            try:
                return await act(reading)
            except Compacted as lost:
                report.indexes, report.oldest = before
                await self._router.back_off(attempt, request.deadline_ns, Unavailable(lost.detail))
            finally:
                while keeping:
                    keeping.pop().cancel()
            attempt += 1

    async def _keep_states(self, request: Request, database: str) -> None:
        """Periodically make the replicas cache their states as of the snapshot.

        The snapshot then stays readable after the undo logs have dropped the changes that were made since.
        """
        assert isinstance(request.at, RecentSnapshot), database
        step, dispatcher = _build_step(request), self._dispatcher
        while True:
            cuts = [*request.at]
            # Ignore errors: if a state is lost, the query fails when it reads that state.
            with suppress(RaftdocError):
                await fan_out_best_effort(
                    dispatch(group, rpcs.KEEP_STATE, step, database, index)
                    for group, index in cuts
                    for dispatch in (dispatcher.dispatch_to_group, dispatcher.dispatch_to_leader)
                )
            await asyncio.sleep(KEEP_INTERVAL_S if cuts else TRIM_INTERVAL_S)

    async def begin(self, request: Request, database: str) -> PinnedSnapshot | None:
        """Begin a transaction's snapshot. With shards, the first read chooses the snapshot's time.

        Return None if the cluster version is too old for clock snapshots, or this node cannot pin an unsharded
        database.
        """
        snapshot, record = (
            PinnedSnapshot(pinner=self._pinner, is_lasting=True),
            self._directory.database_record(database),
        )
        if record is not None and record.parts:
            if not self.is_available:
                return None
            snapshot.begun_by = await self._peer_clocks.read(record, request.deadline_ns)
            return snapshot
        replica = self._directory.database_replica(database)
        if record is None or replica is None or self._directory.is_lagging_read_replica(replica):
            return None
        if not replica.can_serve_lease_read(self._reads.now_ns()):
            try:
                replica = await self._reads.read_barrier(request, database)
            except (Unavailable, *ROUTING_ERRORS):
                return None
        machine = database_machine(replica)
        # A replica can be ahead of the local catalog in a split.
        if replica.group != record.group or not machine.is_serving or machine.shard_role is not None:
            return None
        snapshot.layout, snapshot.indexes[replica.group] = (record.group, record.layout), machine.applied_index
        return snapshot if snapshot.get_state(replica, ()) else None

    async def cover(self, request: Request, database: str, groups: Iterable[GroupId]) -> None:
        """If the request has a snapshot by the cluster clock, prepare that snapshot for a read of these groups.

        This finds each group's log index at the snapshot's time, and which prepared transactions had committed by then.

        Raises:
            Compacted: the state at the snapshot's time is no longer available.
        """
        if isinstance(snapshot := request.at, RecentSnapshot):
            await self._add_cuts(request, database, snapshot, groups)
            await self._find_commits(request, database, snapshot)

    async def open_state(
        self, request: Request, database: str, group: GroupId, collection: str, keys: Sequence[bytes]
    ) -> PinnedState | None:
        """Return a group's pinned state, ready for a `get` of the documents with these `keys`.

        Return None if the caller has to run a query instead.

        If a prepared cross-shard transaction writes one of these documents, its outcome is fetched from the primary
        shard. The outcomes of other prepared transactions are not fetched.
        """
        if not isinstance(snapshot := request.at, PinnedSnapshot):
            return None
        try:
            if (state := snapshot.states.get(group)) is not None:
                replica = state.replica
            elif self._find_usable_replica(group) is None:
                return None
            else:
                await self._add_cuts(request, database, snapshot, [group])
                replica, _ = await self._reads.wait_for_snapshot(request.for_shard(group), database)
            if uncached := database_machine(replica).find_uncached_documents(collection, keys):
                await self._reads.prefetch(uncached)
            state = snapshot.get_state(replica, [collection])
            if state and state.is_slow_to_index:
                await self._queries.run_in_thread(state.index_undo_records)
                state = snapshot.get_state(replica, [collection])
            if (
                state
                and snapshot.undecided
                and any(state.find_writer(collection, key) in snapshot.undecided for key in keys)
            ):
                await self._find_commits(request, database, snapshot)
                state = snapshot.get_state(replica, [collection])
        except (NotHosted, *ROUTING_ERRORS):
            return None
        return state

    def _find_usable_replica(self, group: GroupId) -> Replica | None:
        replica = self._directory.group_replica(group)
        return None if replica is None or self._directory.is_lagging_read_replica(replica) else replica

    async def _add_cuts(
        self, request: Request, database: str, snapshot: RecentSnapshot, groups: Iterable[GroupId]
    ) -> None:
        if not (missing := [group for group in dict.fromkeys(groups) if group not in snapshot.indexes]):
            return
        async with snapshot.lock:
            if (record := self._directory.database_record(database)) is None:
                raise NotFound("database", database)
            if snapshot.indexes and snapshot.layout != (record.group, record.layout):
                raise Compacted(0, 0, f"{database} has been split or replaced since the snapshot")
            if not {record.group, *record.parts}.issuperset(missing):
                raise Resharded
            snapshot.layout = record.group, record.layout
            if snapshot.indexes:
                cuts = await self._extend(request, database, snapshot, missing)
            elif isinstance(snapshot, PinnedSnapshot) and len(missing) == 1:
                cuts = await self._take_in_shard(request, database, snapshot, missing[0])
            else:
                cuts = await self._take(request, database, snapshot, missing)
            for group, cut in cuts.items():
                _add_cut(snapshot, group, cut.last_index, cut.prepared)

    async def _take(
        self, request: Request, database: str, snapshot: RecentSnapshot, groups: Sequence[GroupId]
    ) -> dict[GroupId, Cut]:
        """Choose the snapshot's time, and return each group's log position at that time.

        The time is late enough to include every write that these groups have acknowledged.
        """
        for attempt in count():
            try:
                cuts = await self._find_cuts(request, database, groups, None)
                earliest = min(cut.until for cut in cuts.values())
                time = max(earliest, self._clock.jumped_to, *[cut.since for cut in cuts.values()])
                behind = [group for group, cut in cuts.items() if cut.until < time]
                cuts |= await self._find_cuts(request, database, behind, time)
                break
            except Compacted as lost:
                await self._router.back_off(attempt, request.deadline_ns, Unavailable(lost.detail))
        snapshot.time, snapshot.is_time_final = time, True
        return cuts

    async def _take_in_shard(
        self, request: Request, database: str, snapshot: PinnedSnapshot, group: GroupId
    ) -> dict[GroupId, Cut]:
        """Start a transaction's snapshot when its first read needs only the shard `group`.

        If the shard has a usable local replica, pin the replica's current state, add that state to the snapshot, and
        return {}. Otherwise return the shard's log position, which the caller must add to the snapshot.
        """
        if self._find_usable_replica(group) is None:
            return await self._take(request, database, snapshot, [group])
        replica = await self._reads.read_barrier(request.subrequest().for_shard(group), database, lambda _: ())
        snapshot.time = self._clock.now()
        # While this node has a valid leader lease, no other node can have committed a newer entry. The replica's state
        # is then the current one at `snapshot.time`.
        is_current = replica.can_serve_lease_read(self._reads.now_ns())
        snapshot.is_time_final = is_current and self._time_until_steady_ns() <= 0
        _add_cut(snapshot, group, replica.machine.applied_index, database_machine(replica).prepared)
        snapshot.get_state(replica, ())
        return {}

    async def _extend(
        self, request: Request, database: str, snapshot: RecentSnapshot, groups: Sequence[GroupId]
    ) -> dict[GroupId, Cut]:
        def find_cuts(missing: Sequence[GroupId]) -> Awaitable[dict[GroupId, Cut]]:
            return self._find_cuts(request, database, missing, snapshot.time)

        finding = [find_cuts([group for group in groups if group not in snapshot.indexes])]
        if not snapshot.is_time_final:
            ((first, index),) = snapshot
            finding.append(self._find_cuts(request, database, [first], snapshot.time, index))
        cuts, *settled = await fan_out(finding)
        if settled:
            snapshot.time, snapshot.is_time_final = settled[0][first].until, True
            # The previous line may have moved the snapshot's time back. If a group's position includes an entry that
            # was committed after the new time, look that position up again. Usually there is no such group.
            cuts |= await find_cuts([group for group, cut in cuts.items() if cut.since > snapshot.time])
        if snapshot.time < self._clock.jumped_to:
            raise Compacted(0, 0, "the node's clock was behind those of its peers when it took the snapshot")
        if isinstance(snapshot, PinnedSnapshot):
            for cut in cuts.values():
                if cut.changed_after is not None and cut.changed_after < snapshot.begun_by.get(cut.node, inf):
                    raise Compacted(0, 0, f"{cut.node}, which leads a shard, did not respond when the snapshot began")
        return cuts

    async def _find_commits(self, request: Request, database: str, snapshot: RecentSnapshot) -> None:
        """Ask the primary shard which of the snapshot's prepared transactions had committed by the snapshot's time."""
        if ids := sorted(snapshot.undecided):
            primary = snapshot.layout[0]
            await self._add_cuts(request, database, snapshot, [primary])
            step = _build_step(request)._replace(at=((primary, snapshot.indexes[primary]),))
            commits = await self._dispatcher.dispatch_to_group(primary, rpcs.FIND_COMMITS, step, database, ids)
            snapshot.commits.update(commits)
            snapshot.undecided.difference_update(ids)

    async def _find_cuts(
        self,
        request: Request,
        database: str,
        groups: Sequence[GroupId],
        time: int | None,
        index_max: Index | None = None,
    ) -> dict[GroupId, Cut]:
        """Ask the groups' leaders for their log positions at `time` (now if None), with one RPC for each node."""
        known, batches = (
            self._find_cuts_under_lease(database, groups, time, index_max),
            dict[int | NodeId, list[GroupId]](),
        )
        if len(known) == len(groups):
            return known
        step = _build_step(request)
        for group in groups:
            if group not in known:
                batches.setdefault(self._router.leader_and_applied_index(group)[0] or group, []).append(group)

        async def ask_leader(batch: list[GroupId]) -> list[tuple[GroupId, Cut]]:
            cuts = await self._dispatcher.dispatch_to_leader(
                batch[0], rpcs.FIND_CUTS, step, database, batch, time, index_max
            )
            return [
                (group, cut or await self._ask_replicas(step, database, group, time, index_max))
                for group, cut in zip(batch, cuts, strict=True)
            ]

        return known | dict(chain.from_iterable(await fan_out(map(ask_leader, batches.values()))))

    async def _ask_replicas(self, request: Request, database: str, group: GroupId, *terms: Any) -> Cut:
        """Ask each of the group's replicas in turn for the group's log position at a past time.

        Only the node that led the group at that time knows the position.
        """
        for node in self._placements.group_placement(group).hosts:
            try:
                (cut,) = await self._dispatcher.dispatch_to_replica(
                    node, group, rpcs.FIND_CUTS, request, database, [group], *terms
                )
            except RaftdocError as error:
                if not should_try_next_node(error):
                    raise
            else:
                if cut is not None:
                    return cut
        raise Compacted(0, 0, "the snapshot has expired, or a shard has lost the node that led it at that time")

    # On the nodes that host the groups ------------------------------------------------------------

    async def find_cuts_here(
        self, request: Request, database: str, groups: Sequence[GroupId], time: int | None, index_max: Index | None
    ) -> list[Cut | None]:
        """Return each group's log position at `time` (now if None), or None for a group if this node does not know it.

        With `index_max`, use an earlier time if necessary, so that the position is not after that index.
        """
        if (wait_ns := self._time_until_steady_ns()) > 0:
            await asyncio.sleep(wait_ns / NS_PER_S)
        cuts: dict[GroupId, Cut | None] = {**self._find_cuts_under_lease(database, groups, time, index_max)}
        if others := [group for group in groups if group not in cuts]:
            finding = (self._find_cut(request.for_shard(group), database, time, index_max) for group in others)
            cuts.update(zip(others, await fan_out(finding), strict=True))
        return [cuts[group] for group in groups]

    def _time_until_steady_ns(self) -> int:
        """Return how long this node must wait, after its clock has jumped, before it serves snapshots as a leader.

        Safety: once this node has reported a group's state at time T, no later leader may give a new write a time at or
        before T. The leader lease normally guarantees that. The guarantee fails if this node's cluster clock has jumped
        ahead since the followers last received a reading of that clock.
        """
        return self._clock.jumped_to + self._node.election_timeout_ns - self._clock.now()

    def _find_cuts_under_lease(
        self, database: str, groups: Sequence[GroupId], time: int | None, index_max: Index | None
    ) -> dict[GroupId, Cut]:
        """Fast path: return the log positions at `time` of the groups that this node leads under a valid lease."""
        cuts: dict[GroupId, Cut] = {}
        # Safety: choose the time before checking the lease, so that the lease is known to cover that time.
        at, now_ns = time or self._clock.now(), self._reads.now_ns()
        for group in groups if self._time_until_steady_ns() <= 0 else ():
            replica = self._node.replicas.get(group)
            if replica is None or not replica.can_serve_lease_read(now_ns):
                continue
            machine = database_machine(replica)
            if machine.is_serving and not (time is None and machine.prepared):
                self._directory.check_not_renamed(group, database)
                if cut := self._compute_cut(replica, at, index_max):
                    cuts[group] = cut
        return cuts

    async def _find_cut(self, request: Request, database: str, time: int | None, index_max: Index | None) -> Cut | None:
        assert request.shard is not None, database
        if self._directory.group_replica(request.shard) is None:
            return None
        if time is None:
            # This barrier also makes the shard apply the cross-shard transactions that were already acknowledged to
            # clients, so that the time chosen next includes them.
            await self._reads.read_barrier(request, database)
            time = self._clock.now()
        return self._compute_cut(await self._reads.read_barrier(request, database, lambda _: ()), time, index_max)

    def _compute_cut(self, replica: Replica, time: int, index_max: Index | None) -> Cut | None:
        """Return the replica's log position at `time`, or None if it is unknown.

        The replica must have passed a read barrier since `time`.
        """
        times, machine = replica.commit_times or self.retention.track(replica), database_machine(replica)
        if index_max is not None:
            time = times.find_time_before_next(index_max, time)
        found = times.find(time, replica.core.term if replica.is_leader else None)
        if found is None or machine.applied_index < found.last:
            return None
        try:
            records = machine.list_undo_records(found.first, 1)
        except Compacted:
            return None
        if records and records[0][0] <= found.last:
            return None
        is_primary = machine.shard_role is None or machine.shard_role.span is None
        prepared = () if is_primary else sorted(machine.undo_log.find_prepared(found.first, machine.prepared))
        changed_after = times.find_time_before_next(found.last, self._clock.now()) if records else None
        return Cut(found.first, found.since, time, prepared, self._node.node, changed_after)

    async def find_commits_here(self, request: Request, database: str, ids: Sequence[bytes]) -> list[bytes]:
        """Return the `ids` of the transactions that the primary shard had committed at `request.at`."""
        replica, index = await self._reads.wait_for_snapshot(request, database)
        machine = database_machine(replica)
        records, decided = machine.list_undo_records(index), [*filter(machine.transactions.decision, ids)]
        committed = await self._queries.run_in_thread_if_large(
            0, find_open_transactions, records, decided, is_brief=len(records) <= INLINE_RECORDS_MAX
        )
        return [id for id in ids if id in committed]

    async def keep_state_here(self, request: Request, database: str, index: Index) -> None:
        assert request.shard is not None, database
        replica, _ = await self._reads.wait_for_snapshot(request._replace(at=((request.shard, index),)), database)
        self._queries.earlier_states.keep(replica, index)


def _add_cut(snapshot: RecentSnapshot, group: GroupId, index: Index, prepared: Iterable[bytes]) -> None:
    snapshot.indexes[group] = index
    snapshot.undecided.update(id for id in prepared if id not in snapshot.commits)


def _build_step(request: Request) -> Request:
    return request.subrequest()._replace(at=(), barriers=None)
