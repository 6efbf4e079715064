"""Snapshots that consist of each group's last log index at one instant when no transaction was half applied.

If no group advances between two checks, all groups stood still in between. Otherwise `coordinator` pauses their writes.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, TypeAlias

from raftdoc.cluster.services import NodeServices
from raftdoc.database import rpcs
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.reads.earlier_states import RecentStateCache
from raftdoc.database.snapshots.coordinator import SnapshotCoordinator
from raftdoc.errors import TRANSIENT_ERRORS
from raftdoc.ids import GroupId, Index
from raftdoc.limits import DATABASES_MAX, NS_PER_MS
from raftdoc.node.replica import Replica
from raftdoc.routing.directory import database_machine
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.requests import Request
from raftdoc.routing.retries import ROUTING_ERRORS

Snapshot: TypeAlias = tuple[tuple[GroupId, Index], ...]
"""The last included entry of each group, primary shard first."""

LOCAL_ATTEMPTS_MAX: Final = 5
"""How many times `try_take_locally` tries to find all local shards idle.

The first attempt lets the replicas catch up. The second waits for the unfinished cross-shard commits that the first
attempt found. Under steady cross-shard traffic, about half of the attempts find yet another unfinished commit. Several
attempts are worth their cost, because a read-only transaction that gets no snapshot may have to run twice.
"""
LOCAL_BACKOFF_NS: Final = 100 * NS_PER_MS
"""How long `try_take_locally` backs off after all of its attempts have found the shards busy.

Each attempt may wait for a log entry, so trying again for every request would only add latency.
"""


class HistorySnapshot(NamedTuple):
    indexes: Snapshot
    time: int
    """An operation time that is at or after the times of all these entries."""


class StandstillSnapshots:
    def __init__(
        self,
        services: NodeServices,
        reads: DocumentReads,
        coordinator: SnapshotCoordinator,
        earlier_states: RecentStateCache,
    ) -> None:
        self._directory = services.directory
        self._placements = services.placements
        self._dispatcher = services.dispatcher
        self._reads = reads
        self._coordinator = coordinator
        self._earlier_states = earlier_states
        self._backoff_until_ns: dict[str, int] = {}

    async def take(self, request: Request, database: str) -> HistorySnapshot:
        """Return a snapshot that any replica can serve by undoing later changes.

        For that purpose, this enables the change log and makes it record the old versions of documents.
        """
        record, step = (
            await self._placements.fetch_record(database, deadline_ns=request.deadline_ns),
            request.subrequest(),
        )
        groups = [record.group, *record.parts]
        if record.parts:
            step = step._replace(barriers=None)
        look = partial(self._dispatcher.dispatch_to_groups, groups, rpcs.GROUP_STATE, step, database)
        states = await look()
        indexes = [index for index, _, _ in states]
        if record.parts and (any(has_locks for _, _, has_locks in states) or await look() != states):
            held = await self._coordinator.take(step, database)
            self._coordinator.release_pins(step, database, held)
            groups, indexes = [each.group for each in held.pinned], [each.index for each in held.pinned]
            states = await look()
        return HistorySnapshot(tuple(zip(groups, indexes, strict=True)), max(time for _, time, _ in states))

    async def try_take_locally(self, request: Request, database: str) -> Snapshot:
        """Return the applied indexes of the local replicas as a snapshot, or () unless all shards are local and idle.

        Unlike `take`, this neither pauses writes nor enables the change log.
        """
        replicas = self.list_local_shards(database)
        if not replicas or None in replicas or self._reads.now_ns() < self._backoff_until_ns.get(database, 0):
            return ()
        (primary, *_) = shards = [*filter(None, replicas)]
        with suppress(*TRANSIENT_ERRORS, *ROUTING_ERRORS):
            for _ in range(LOCAL_ATTEMPTS_MAX):
                snapshot = _list_applied_indexes(shards)
                await self._await_read_barriers(request, database, shards)
                if self.list_local_shards(database) != shards:
                    break
                # Safety: a committed transaction that is still prepared in a shard would be visible only in part.
                decided = database_machine(primary).transactions.decision
                unfinished = [each for each in shards if any(map(decided, database_machine(each).prepared))]
                if not unfinished and _list_applied_indexes(shards) == snapshot:
                    for each in shards:
                        self._earlier_states.cache_current_state(each)
                    return snapshot
                await fan_out(self._reads.read_barrier(request.for_shard(each.group), database) for each in unfinished)
        if len(self._backoff_until_ns) >= DATABASES_MAX:
            self._backoff_until_ns.clear()
        self._backoff_until_ns[database] = self._reads.now_ns() + LOCAL_BACKOFF_NS
        return ()

    def list_local_shards(self, database: str) -> list[Replica | None]:
        """Return the local replica of each shard, starting with the primary shard. Return [] without shards."""
        record = self._directory.database_record(database)
        if record is None or not record.parts:
            return []
        return [*map(self._directory.group_replica, (record.group, *record.parts))]

    async def _await_read_barriers(self, request: Request, database: str, shards: Sequence[Replica]) -> None:
        async def await_barrier(replica: Replica) -> None:
            await self._reads.read_barrier(request.for_shard(replica.group), database, lambda _: ())

        # The leaders come last, because under a lease they need no task and no wait.
        leaders = [each for each in shards if each.is_leader]
        await fan_out(await_barrier(each) for each in shards if each not in leaders)
        for leader in leaders:
            await await_barrier(leader)


def _list_applied_indexes(replicas: Sequence[Replica]) -> Snapshot:
    return tuple([(each.group, each.machine.applied_index) for each in replicas])
