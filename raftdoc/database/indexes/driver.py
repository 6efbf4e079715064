"""Drives the pending index work that the replicated state describes: builds, and deletion of expired documents.

The driver runs on every node, and acts for the groups that the node leads. Build progress and expiry times are part of
the replicated state, so after a leader change the new leader's driver continues from there.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from typing import Final

from raftdoc.cluster.services import NodeServices
from raftdoc.database.indexes.build_pace import IndexBuildPacer, compute_step_factor
from raftdoc.database.indexes.changes import IndexChanges
from raftdoc.database.indexes.claims import ClaimMaintainer
from raftdoc.database.indexes.expiry_pace import ExpiryPacer
from raftdoc.database.indexes.readiness import IndexReadiness
from raftdoc.ids import GroupId
from raftdoc.limits import INDEX_STEP_BYTES_MAX, NS_PER_MS, NS_PER_S
from raftdoc.node.patrol import TIME_DRIVEN_VISITS_PER_ROUND
from raftdoc.node.replica import Replica
from raftdoc.routing.pacing import STEP_TIMEOUT_MS, wait_for_event
from raftdoc.statemachine import commands
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.indexes.reads import IndexBuild, IndexRef
from raftdoc.statemachine.outcome import Outcome

log = logging.getLogger("raftdoc.database")

TASK_DESCRIPTION: Final = "building indexes and deleting expired documents"
ROUND_INTERVAL_S: Final = 0.2


class IndexDriver:
    def __init__(
        self, services: NodeServices, readiness: IndexReadiness, keeper: ClaimMaintainer, changes: IndexChanges
    ) -> None:
        self._node = services.node
        self._directory = services.directory
        self._background_tasks = services.background_tasks
        self._readiness = readiness
        self._keeper = keeper
        self._changes = changes
        self._dispatcher = services.dispatcher
        self._busy: set[GroupId] = set()
        self._has_news = asyncio.Event()
        self._patrol = services.node.quiescent.create_sweep(TIME_DRIVEN_VISITS_PER_ROUND)

    def wake(self) -> None:
        """Start the next round now, because a client is waiting for a new build."""
        self._has_news.set()

    async def run(self) -> None:
        """Poll the groups that this node leads for work five times a second, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                for replica in self._patrol.next_round():
                    machine = replica.machine
                    if isinstance(machine, DatabaseMachine) and replica.is_leader and replica.group not in self._busy:
                        self._start_group_task(tasks, replica, machine)
                self._has_news.clear()
                await wait_for_event(self._has_news, int(ROUND_INTERVAL_S * NS_PER_S))

    def _start_group_task(self, tasks: asyncio.TaskGroup, replica: Replica, machine: DatabaseMachine) -> None:
        """Start a task for a group's work, if it has any."""
        with self._background_tasks.suppress_failure(TASK_DESCRIPTION, replica.group):
            if (
                machine.index_work.index_builds()
                or self._find_due_ttl_indexes(replica, machine)
                or self._keeper.has_work(machine)
                or self._list_lacking_id_index(replica, machine)
            ):
                self._busy.add(replica.group)
                self._patrol.include_in_next_round(replica)
                tasks.create_task(self._run_group_work(replica, machine))

    def _expiry_time_ms(self) -> int:
        """Return the current time for TTL expiry.

        If the two clocks disagree, use the earlier time: expiring late is safer.
        """
        return min(self._node.time_lower_bound_ms(), self._node.clock.wall_ms())

    def _find_due_ttl_indexes(self, replica: Replica, machine: DatabaseMachine) -> list[IndexRef]:
        """Return the TTL indexes that have expired documents."""
        found = machine.index_work.find_expired_indexes(self._expiry_time_ms())
        # A restore or a copy has to match its source until it is complete and has its final name.
        return found if found and self._directory.is_complete(self._directory.database_name_of(replica.group)) else []

    def _list_lacking_id_index(self, replica: Replica, machine: DatabaseMachine) -> list[str]:
        found = machine.index_work.list_lacking_id_index()
        return found if found and self._directory.is_complete(self._directory.database_name_of(replica.group)) else []

    async def _run_group_work(self, replica: Replica, machine: DatabaseMachine) -> None:
        with self._background_tasks.suppress_failure(TASK_DESCRIPTION, replica.group):
            for name in self._list_lacking_id_index(replica, machine):
                request = self._dispatcher.internal_request(self._node.clock.now_ns() + STEP_TIMEOUT_MS * NS_PER_MS)
                if (owner := self._directory.owning_database(replica.group)) is not None:
                    await self._changes.add_id_index(request, owner.name, name)
        with self._background_tasks.suppress_failure(TASK_DESCRIPTION, replica.group):
            await self._build_and_expire(replica, machine)
        with self._background_tasks.suppress_failure(TASK_DESCRIPTION, replica.group):
            await self._keeper.run_maintenance(replica, machine)
        self._busy.discard(replica.group)

    async def _build_and_expire(self, replica: Replica, machine: DatabaseMachine) -> None:
        # Thousands of builds may be pending after a restore, so list them only once. The next round finds any new ones.
        for listed in machine.index_work.index_builds():
            done: IndexBuild | None = None
            while (
                replica.is_leader
                and (build := machine.index_work.index_build(listed.ref)) is not None
                and build != done
            ):
                done = build
                has_claims = machine.claims is not None and build.ref.collection in machine.claims.names
                await (self._keeper.run_build_step if has_claims else self._drive_build)(replica, machine, build)
        for ref in self._find_due_ttl_indexes(replica, machine):
            if await self._readiness.is_ready_everywhere(replica.group, replica.core.term, machine, ref):
                await self._delete_expired(replica, machine, ref)

    async def _drive_build(self, replica: Replica, machine: DatabaseMachine, build: IndexBuild) -> None:
        """Propose the steps of a build, several at a time, until the index is built or dropped, or a step fails."""
        start: bytes | None = build.built_to
        node, work, pace = self._node, machine.index_work, IndexBuildPacer(self._node, replica)
        built_before, count_before = work.build_progress(build.ref)
        steps: deque[asyncio.Future[Outcome]] = deque()
        stops: deque[bytes | None] = deque()
        try:
            while steps or start is not None:
                documents_max = pace.next_step_size(len(steps))
                if start is not None and documents_max:
                    built, count = work.build_progress(build.ref)
                    rest, entries = IndexBuild(build.ref, start), None
                    # A long step needs an applied step before it, to show how many entries a document has.
                    if built and not pace.is_busy:
                        compute, tenant = work.begin_long_step(rest).compute, node.tenants.by_group.get(replica.group)
                        stop, entries = await node.executors.run_apply(tenant, compute, node.level)
                    else:
                        factor = compute_step_factor(built=built - built_before, added=count - count_before)
                        documents_max *= factor if pace.is_busy else 1
                        # Safety: do not scale the byte limit. It is the only bound on the memory of the entries that a
                        # step creates for arrays.
                        stop = work.find_step_end(rest, documents_max=documents_max, bytes_max=INDEX_STEP_BYTES_MAX)
                    command = commands.build_index(*build.ref, start, stop, work.discard_if_stale(build.ref, entries))
                    steps.append(self._propose(replica, command, is_patient=pace.is_busy))
                    stops.append(stop)
                    start = stop
                    if pause_s := pace.record_step_and_get_delay_s():
                        await asyncio.sleep(pause_s)
                    continue
                outcome = await steps.popleft()
                if outcome.data != "building" or not replica.is_leader:
                    return
                # A step from the previous leader may have been applied first. Our steps then start at the wrong ids,
                # and are all no-ops.
                if (now := work.index_build(build.ref)) is None or now.built_to not in stops:
                    return
                stops.popleft()
        finally:
            for step in steps:
                step.cancel()

    async def _delete_expired(self, replica: Replica, machine: DatabaseMachine, ref: IndexRef) -> None:
        """Delete the documents that have expired by now, unless a transaction has locked them.

        Documents that expire later wait for the next round. Otherwise this loop might never end, and would starve the
        group's other indexes.
        """
        work, first, now_ms = machine.index_work, b"", self._expiry_time_ms()
        pacer = ExpiryPacer(work.document_count)
        while replica.is_leader and (first := work.find_next_expired(ref, now_ms, first)):
            sizes = pacer.plan_step(
                mean_bytes=work.mean_document_bytes(ref.collection), round_trip_ns=replica.proposals.round_trip_ns
            )
            proposed = [self._propose(replica, commands.expire(*ref, size, (first, now_ms))) for size in sizes]
            deleted_count = sum([outcome.data for outcome in await asyncio.gather(*proposed) if outcome.is_ok])
            if not deleted_count:
                return
            pacer.record_step(deleted_count, work.document_count)
            # The clock may have been ahead, and been corrected since.
            now_ms = min(now_ms, self._expiry_time_ms())

    def _propose(self, replica: Replica, command: bytes, *, is_patient: bool = False) -> asyncio.Future[Outcome]:
        # No retry is needed: the state still shows a failed step as pending, so the next round repeats it on the
        # current leader.
        deadline_ns = self._node.clock.now_ns() + STEP_TIMEOUT_MS * NS_PER_MS
        return self._node.propose_locally(replica, command, deadline_ns, is_patient=is_patient)
