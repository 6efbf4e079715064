"""Takes consistent snapshots. The leader of the primary shard runs the protocol, and other nodes call it by RPC."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from raftdoc.cluster.services import NodeServices
from raftdoc.database import rpcs
from raftdoc.database.snapshots.holds import WriteHolds
from raftdoc.database.snapshots.pins import SnapshotPins
from raftdoc.errors import DeadlineExceeded, NotLeader, RaftdocError, Resharded, Unavailable
from raftdoc.ids import GroupId
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.primitives.backoff import exponential_backoff
from raftdoc.routing.directory import database_machine
from raftdoc.routing.fan_out import fan_out, fan_out_best_effort
from raftdoc.routing.requests import ConsistentSnapshot, PinnedSnapshotHolder, Request, SnapshotPin
from raftdoc.routing.rpc.attempts import should_try_next_node
from raftdoc.routing.rpc.encoding import Result, RpcKind
from raftdoc.transport.tasks import ensure_task

log = logging.getLogger("raftdoc.database")

T = TypeVar("T")

HOLD_MS: Final = 250
"""How long writes may be held back for a snapshot."""
HOLD_MS_MAX: Final = 1000
"""The hold time doubles with each failed attempt, up to this limit."""
HOLD_ROUND_TRIPS: Final = 10
"""On overloaded nodes, a hold may last this many round trips to the groups. A snapshot needs about four."""
BUSY_HOLD_MS_MAX: Final = 4000
SNAPSHOT_DELAY_S: Final = 0.1
"""The delay between two snapshots of a database, which lets writes and transactions make progress. It doubles with each
failed attempt.
"""
SNAPSHOT_DELAY_S_MAX: Final = 1.0
REQUESTS_PER_SNAPSHOT_MAX: Final = 32
"""The maximum number of requests that share a snapshot. Each of them pins its own state in every group."""
RELEASE_TIMEOUT_MS: Final = 1000
ATTEMPT_MS_MAX: Final = round(SNAPSHOT_DELAY_S_MAX * 1000) + 3 * BUSY_HOLD_MS_MAX
"""The longest attempt: a backoff, a wait for locks, a check that all groups have leaders, and a hold."""


class _ShardCollectionsDiffer(Exception):
    """The snapshot was taken while the shards did not all have the same collections."""


@dataclass(slots=True, eq=False)
class _SnapshotWaiter:
    """A request that waits for a snapshot."""

    began_ns: int
    deadline_ns: int
    snapshot: ConsistentSnapshot | None = None


class _SnapshotQueue:
    """The requests that wait for a snapshot of one database, oldest first."""

    def __init__(self) -> None:
        self.trying: asyncio.Task[RaftdocError | None] | None = None
        """The most recent attempt. It is cancelled when no request is waiting."""
        self.waiting: list[_SnapshotWaiter] = []
        self.free_ns = 0
        """The earliest time at which the next attempt may start."""
        self.failed_count = 0
        """The number of failed attempts since the last successful snapshot. It determines the backoff."""
        self.reason = "others were waiting"
        """The reason why the last attempt failed."""
        self.round_ms = 0
        """The recent round-trip time to the leaders of all groups, including a read barrier in each."""

    @property
    def hold_ms(self) -> int:
        usual_ms = exponential_backoff(HOLD_MS, self.failed_count, bound=HOLD_MS_MAX)
        return max(usual_ms, min(HOLD_ROUND_TRIPS * self.round_ms, BUSY_HOLD_MS_MAX))

    def record_round_trip(self, took_ns: int) -> None:
        # Decay slowly, because one fast round trip means little on a busy machine.
        self.round_ms = max(took_ns // NS_PER_MS, self.round_ms // 2)


class SnapshotCoordinator:
    def __init__(self, services: NodeServices) -> None:
        self._node = services.node
        self._now_ns = services.node.clock.now_ns
        self._router = services.router
        self._placements = services.placements
        self._dispatcher = services.dispatcher
        self._begin = services.start_task
        self._lines: dict[GroupId, _SnapshotQueue] = {}
        self._count = 0
        self.taken_count = 0
        """The number of snapshots that this node has taken."""
        self.pins = SnapshotPins(services.node)
        self.holds = WriteHolds(services.node, self.pins)

    async def take(self, request: Request, database: str) -> ConsistentSnapshot:
        """Take a snapshot of a point in time between the start and the end of this call.

        Its states stay pinned until the request's deadline, but for at most a minute. `release_pins` releases them
        earlier.

        Raises:
            DeadlineExceeded: a group has no leader, or has locks of a transaction whose outcome cannot be determined.
            NotFound: there is no such database.
        """
        attempt = 0
        while True:
            record = await self._placements.fetch_record(
                database, deadline_ns=request.deadline_ns, is_doubted=attempt > 0
            )
            try:
                return await self._dispatcher.dispatch_to_leader(record.group, rpcs.TAKE_SNAPSHOT, request, database)
            except Unavailable as error:
                await self._router.back_off(attempt, request.deadline_ns, error)
            attempt += 1

    async def run_with_snapshot(self, request: Request, database: str, act: Callable[[Request], Awaitable[T]]) -> T:
        """Run `act` against a snapshot of all groups. If a pinned state is lost, retry with a new snapshot.

        `act` receives a copy of the request that carries the snapshot. It sends each read to the right node with
        `dispatch_to_replica(snapshot.node_of(group), group, ...)`, and on that node `pins.open_reader` provides the
        pinned state.

        Raises the errors of `take` and of `act`.
        """
        attempt = 0
        while True:
            snapshot = await self.take(request, database)
            subrequest = request.fork()._replace(snapshot=snapshot)
            try:
                found = await act(subrequest)
            except _ShardCollectionsDiffer:
                reason = Unavailable(f"the shards of {database} do not have the same collections yet")
                await self._router.back_off(attempt, request.deadline_ns, reason)
            except RaftdocError as error:
                if not should_try_next_node(error):
                    request.report.merge(subrequest.report)
                    raise
                # The results of this attempt are discarded, so do not merge its indexes into the request.
                await self._router.back_off(attempt, request.deadline_ns, error)
            else:
                request.report.merge(subrequest.report)
                return found
            finally:
                self.release_pins(request, database, snapshot)
            attempt += 1

    async def read_each_group(
        self, kind: RpcKind[Result], request: Request, database: str, *arguments: Any
    ) -> list[Result]:
        """Run a read in each group and return the results, primary shard first.

        With consistency `snapshot`, the results are from one point in time.

        At that point every shard has the same collections as the primary shard. Otherwise the results could include
        documents of a collection that the primary shard has already dropped, and a feed that resumed from there would
        report changes to them after the drop.
        """
        if request.consistency != "snapshot":
            record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
            return await self._dispatcher.dispatch_to_groups(
                (record.group, *record.parts), kind, request, database, *arguments
            )

        async def read_groups(subrequest: Request) -> list[Result]:
            assert subrequest.snapshot is not None, database
            await self.check_collections_agree(subrequest, database)
            pinned = subrequest.snapshot.pinned
            return await fan_out(
                self._dispatcher.dispatch_to_replica(each.node, each.group, kind, subrequest, database, *arguments)
                for each in pinned
            )

        return await self.run_with_snapshot(request, database, read_groups)

    async def check_collections_agree(self, request: Request, database: str) -> None:
        """Check that all shards have the primary shard's collections in the snapshot that `run_with_snapshot` gave the
        request.

        If they do not, raise an internal error that aborts `act` and makes `run_with_snapshot` retry with a new
        snapshot.
        """
        assert request.snapshot is not None, database
        primary = request.snapshot.pinned[0]
        # Use a copy of the request, because the response does not depend on the primary shard's documents.
        if not await self._dispatcher.dispatch_to_replica(
            primary.node, primary.group, rpcs.ARE_COLLECTIONS_IN_SYNC, request.fork(), database
        ):
            raise _ShardCollectionsDiffer

    def release_pins(self, request: Request, database: str, snapshot: ConsistentSnapshot) -> None:
        """Tell all nodes, in the background, to release the states that they have pinned for a request."""
        pinned = {each.node: each for each in snapshot.pinned}
        self._begin(
            self._send_release_pins(request, database, pinned.values(), snapshot.pin.snapshot, snapshot.pin.ticket)
        )

    # On the leader of the primary shard ----------------------------------------------------------

    async def take_here(self, request: Request, database: str) -> ConsistentSnapshot:
        primary = request.shard
        assert primary is not None, database
        if primary not in self._lines:
            self._lines = {group: line for group, line in self._lines.items() if group in self._node.replicas}
        line = self._lines.setdefault(primary, _SnapshotQueue())
        waiter = _SnapshotWaiter(self._now_ns(), request.deadline_ns)
        line.waiting.append(waiter)
        try:
            await ensure_task()
            async with asyncio.timeout(max(0, request.deadline_ns - self._now_ns()) / NS_PER_S):
                while waiter.snapshot is None:
                    if line.trying is not None and not line.trying.done():
                        await asyncio.wait([line.trying])
                        continue
                    own = line.trying = asyncio.create_task(self._run_shared_attempt(request, database, primary, line))
                    await asyncio.wait([own])
                    if (error := own.result()) is not None:
                        raise error
        except TimeoutError:
            detail = (
                f"the deadline passed before there was a consistent snapshot of all shards of {database}: {line.reason}"
            )
            raise DeadlineExceeded(detail) from None
        finally:
            if waiter in line.waiting:
                line.waiting.remove(waiter)
            if not line.waiting and line.trying is not None:
                line.trying.cancel()
        assert waiter.snapshot is not None
        return waiter.snapshot

    async def _run_shared_attempt(
        self, request: Request, database: str, primary: GroupId, line: _SnapshotQueue
    ) -> RaftdocError | None:
        """Run one attempt on behalf of a request, even past that request's deadline. Return the error, if any.

        After an outage, the first request in the queue is always about to expire. If each attempt ended with that
        request, a steady stream of readers would never get a snapshot again.
        """
        subrequest = request.fork()._replace(
            deadline_ns=request.deadline_ns + ATTEMPT_MS_MAX * NS_PER_MS, cancellation=None
        )
        try:
            await self._attempt_snapshot(subrequest, database, primary, line)
        except RaftdocError as error:
            return error
        return None

    async def _attempt_snapshot(self, request: Request, database: str, primary: GroupId, line: _SnapshotQueue) -> None:
        """Try once to take a snapshot for the requests that are currently waiting."""
        await asyncio.sleep(max(0, line.free_ns - self._now_ns()) / NS_PER_S)
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
        if record.group != primary:
            # Safety: the name now refers to another database. A snapshot must not mix the groups of two databases.
            raise Unavailable(f"another database is called {database} now", retry_after_ms=100)
        # Safety: fix the set of requests now. A request that arrives later may have seen a write that the snapshot
        # lacks.
        sharing = line.waiting[:REQUESTS_PER_SNAPSHOT_MAX]
        keep_ms = (max(waiter.deadline_ns for waiter in sharing) - self._now_ns()) // NS_PER_MS
        name = self._generate_name(primary)
        try:
            groups = primary, *record.parts
            if line.failed_count:
                # First check that every group has a leader, so that writes are not held back for an attempt that cannot
                # succeed. For the same reason, let the transactions finish that may have outlasted the last hold.
                await self._hold_writes(request, database, groups, BUSY_HOLD_MS_MAX, name, 0, 0)
                begun_ns = self._now_ns()
                await self._hold_writes(request, database, groups, BUSY_HOLD_MS_MAX, name, 0)
                line.record_round_trip(self._now_ns() - begun_ns)
            pinned = await self._pin_all(request, database, groups, name, len(sharing), keep_ms, line)
            if self._current_layout(primary) != record.layout:
                # Safety: a split has moved the documents to new shards that this node does not know of yet.
                raise Resharded
        except (Unavailable, DeadlineExceeded) as error:
            log.debug("no consistent snapshot database=%s reason=%s", database, error)
            line.failed_count += 1
            line.reason = error.detail
            if isinstance(error, NotLeader) and error.group == primary:
                raise
        else:
            line.failed_count = 0
            self.taken_count += 1
            for ticket, waiter in enumerate(sharing):
                waiter.snapshot = ConsistentSnapshot(SnapshotPin(name, ticket), pinned)
            # Do not remove by position: requests may have left the queue in the meantime.
            line.waiting = [waiter for waiter in line.waiting if waiter.snapshot is None]
        finally:
            pause_s = exponential_backoff(SNAPSHOT_DELAY_S, line.failed_count, bound=SNAPSHOT_DELAY_S_MAX)
            line.free_ns = self._now_ns() + int(pause_s * NS_PER_S)

    def _current_layout(self, primary: GroupId) -> int | None:
        replica = self._node.replicas.get(primary)
        return None if replica is None else database_machine(replica).split_participation.layout

    def _generate_name(self, primary: GroupId) -> str:
        """Return a unique name for a snapshot.

        Raises:
            NotLeader: another node leads the primary shard.
        """
        replica = self._node.replicas.get(primary)
        if replica is None or not replica.is_leader:
            raise NotLeader(primary, None if replica is None else replica.core.leader)
        self._count += 1
        return f"{primary}.{replica.core.term}.{self._count}"

    async def _pin_all(
        self,
        request: Request,
        database: str,
        groups: Sequence[GroupId],
        name: str,
        ticket_count: int,
        keep_ms: int,
        line: _SnapshotQueue,
    ) -> tuple[PinnedSnapshotHolder, ...]:
        """Hold and pin all groups. The package docstring explains the order of the steps."""
        ask, primary = self._dispatcher.dispatch_to_leader, groups[0]
        terms = name, ticket_count, keep_ms
        age_ms = (self._now_ns() - line.waiting[0].began_ns) // NS_PER_MS
        is_taken = False
        try:
            subrequest = await self._hold_writes(request, database, groups, line.hold_ms, name, line.hold_ms, age_ms)
            on_primary = await ask(primary, rpcs.PIN_STATE, subrequest, database, *terms)
            begun_ns = self._now_ns()
            in_shards = await fan_out(ask(group, rpcs.PIN_STATE, subrequest, database, *terms) for group in groups[1:])
            line.record_round_trip(self._now_ns() - begun_ns)
            is_taken = True
            return on_primary, *in_shards
        finally:
            if not is_taken:
                self._begin(self._release_holds(request, database, groups, name))

    async def _hold_writes(
        self, request: Request, database: str, groups: Sequence[GroupId], wait_ms: int, *terms: Any
    ) -> Request:
        """Make all groups hold back their writes. `terms` are the arguments of `WriteHolds.hold`.

        Return a copy of the request whose deadline is limited to `wait_ms`.
        """
        subrequest = request.fork()._replace(deadline_ns=min(request.deadline_ns, self._now_ns() + wait_ms * NS_PER_MS))
        ask = self._dispatcher.dispatch_to_leader
        await fan_out(ask(group, rpcs.HOLD_WRITES, subrequest, database, *terms) for group in groups)
        return subrequest

    async def _release_holds(self, request: Request, database: str, groups: Iterable[GroupId], name: str) -> None:
        """End the holds of an abandoned snapshot. Its pinned states expire on their own."""
        subrequest = request.fork()._replace(deadline_ns=self._now_ns() + RELEASE_TIMEOUT_MS * NS_PER_MS)
        sent = [
            self._dispatcher.dispatch_to_leader(group, rpcs.RELEASE_PINS, subrequest, database, name, None)
            for group in groups
        ]
        await fan_out_best_effort(sent)

    async def _send_release_pins(
        self, request: Request, database: str, pinned: Iterable[PinnedSnapshotHolder], name: str, ticket: int
    ) -> None:
        subrequest = request.fork()._replace(deadline_ns=self._now_ns() + RELEASE_TIMEOUT_MS * NS_PER_MS)
        sent = [
            self._dispatcher.dispatch_to_replica(
                each.node, each.group, rpcs.RELEASE_PINS, subrequest, database, name, ticket
            )
            for each in pinned
        ]
        await fan_out_best_effort(sent)
