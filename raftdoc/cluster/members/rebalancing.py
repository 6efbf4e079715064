"""Rebalancing passes: planning, starting and reporting them, and the replica scheduler's part in them.

Replicas, and then leaders, are balanced automatically, a few at a time. A pass immediately starts all moves that were
postponed or are waiting. Like every cluster change, a pass is recorded in the catalog, so it continues if the node that
accepted it dies.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Callable
from typing import Final, Generic, TypeVar

from raftdoc.cluster.descriptions import OperationInfo, RebalancingInfo, RebalancingStep
from raftdoc.cluster.group_calls import CATCH_UP_WAIT_NS, NOT_CAUGHT_UP, OK, GroupCalls
from raftdoc.cluster.services import NodeServices
from raftdoc.cluster.view import PlacementViewBuilder
from raftdoc.errors import NoLeader, NotFound
from raftdoc.ids import GroupId, NodeId
from raftdoc.limits import MIB, NS_PER_S
from raftdoc.node.executors import Executors
from raftdoc.placement import PlacementView, Relocation, iter_relocations, plan_leader_transfers
from raftdoc.routing.directory import ClusterDirectory
from raftdoc.routing.outcomes import check_outcome
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.catalog.machine import GroupRecord, RebalancingRecord

log = logging.getLogger("raftdoc.database")

OPERATION_KIND: Final = "rebalance"
TRANSFERS_PER_ROUND: Final = 8
TRANSFER_TIMEOUT_NS: Final = 3 * NS_PER_S
"""A leadership transfer that has not completed within this time is abandoned."""
BALANCE_CHECK_INTERVAL_NS: Final = 5 * NS_PER_S
UNEVEN_CHECKS_MIN: Final = 4
"""Leaders are balanced only after this many consecutive checks find them uneven.

This avoids moving leadership back to a node that is shutting down.
"""
TRANSFERS_PER_CHECK: Final = 2
GROUPS_PER_EXTRA_TRANSFER: Final = 100
"""Each check may start one additional leadership transfer per this many groups.

Otherwise a large cluster would need hours to rebalance after a restart.
"""
STEPS_LEFT_MARKER: Final = "; steps left: "
"""Precedes the count at the end of a note. The catalog has no field for the count."""
T = TypeVar("T")

GROUPS_ON_LOOP_MAX: Final = 256
FREE_BYTES_STEP: Final = 64 * MIB
"""Free disk space changes constantly, so it is rounded to this step to avoid needless replanning."""


class Rebalancing:
    """The rebalancing operations that an operator calls."""

    def __init__(self, services: NodeServices, views: PlacementViewBuilder, calls: GroupCalls) -> None:
        self._directory = services.directory
        self._router = services.router
        self._views = views
        self._calls = calls

    async def begin(self, request: Request, *, dry_run: bool) -> RebalancingInfo:
        """Start a pass if there is work to do, or with `dry_run` only return the steps. An open pass just continues."""
        outcome = await self._router.replay_catalog_change(request)
        steps = tuple(map(self._describe_step, await self._remaining_steps()))
        if outcome is None:
            if dry_run or not steps:
                return RebalancingInfo(steps, None)
            command = commands.begin_rebalancing(len(steps), idempotency=self._router.catalog_key(request))
            outcome = await self._router.change_catalog(request, command)
        return RebalancingInfo(steps, f"{OPERATION_KIND}-{check_outcome(outcome, {}).data}")

    async def get_operation(self, request: Request, id: str) -> OperationInfo:
        """Return the progress of a pass such as `rebalance-3`. Earlier passes are only known to have ended.

        Raises:
            NotFound: there was no such pass.
        """
        await self._router.catalog_barrier(request)
        record = self._directory.catalog.rebalancing
        if id not in {f"{OPERATION_KIND}-{number}" for number in range(1, record.number + 1)}:
            raise NotFound("operation", id)
        if id != f"{OPERATION_KIND}-{record.number}":
            return OperationInfo(id, OPERATION_KIND, "done", "another rebalancing pass has begun since", 0, 0)
        if not record.is_open:
            return _finished_pass_info(id, record)
        left = await self._remaining_steps()
        total = max(record.total, len(left))
        count = "1 step is" if len(left) == 1 else f"{len(left)} steps are"
        detail = f"{count} left" + (f", the next because {left[0].why}" if left else "")
        return OperationInfo(id, OPERATION_KIND, "running", detail, total - len(left), total)

    async def _remaining_steps(self) -> list[Relocation]:
        moving = [record for record in self._directory.catalog.groups.values() if record.wanted]
        settled = dict(await asyncio.gather(*map(self._fetch_voters, moving)))
        return await _plan_remaining_steps(self._views.build_view(settled=settled))

    async def _fetch_voters(self, record: GroupRecord) -> tuple[GroupId, tuple[NodeId, ...]]:
        try:
            return record.group, (await self._calls.fetch_state(record.group, record.replicas)).voters
        except NoLeader as error:
            log.debug("cannot reach the group now group=%d reason=%s", record.group, error)
            return record.group, record.replicas

    def _describe_step(self, step: Relocation) -> RebalancingStep:
        database = self._directory.database_name_of(step.group)
        return RebalancingStep(step.group, database, step.kind, step.source, step.target, step.why)


async def _plan_remaining_steps(view: PlacementView) -> list[Relocation]:
    left = []
    for step in iter_relocations(view):
        left.append(step)
        # Yield to the event loop: with many groups and nodes, planning would otherwise block requests too long.
        await asyncio.sleep(0)
    return left


def _finished_pass_info(id: str, record: RebalancingRecord) -> OperationInfo:
    """Return the result of a finished pass. More steps can remain than the pass started with."""
    note, _, count = record.note.partition(STEPS_LEFT_MARKER)
    # Notes written by the first release have no count, but name one group per remaining step.
    left_count = int(count) if count else len(re.findall(r"\d+", note))
    total = max(record.total, left_count)
    detail = note or "every replica and every leadership is in its place"
    return OperationInfo(id, OPERATION_KIND, "done", detail, total - left_count, total)


class LeadershipPass:
    """The phase of a pass that balances leaders, once all replicas are in place.

    Its progress is not stored, so a new replica scheduler restarts this phase.
    """

    def __init__(self, directory: ClusterDirectory, calls: GroupCalls) -> None:
        self._directory = directory
        self._calls = calls
        self._number = 0
        self._left: list[Relocation] | None = None
        self._begun: list[Relocation] = []
        self._until_ns = 0
        self._retry_until_ns = 0

    def reset_if_new_pass(self, record: RebalancingRecord) -> bool:
        """Return whether the record describes a newly opened pass. If so, reset the state for that pass."""
        is_new = record.is_open and record.number != self._number
        if is_new:
            self._number, self._left, self._begun = record.number, None, []
        return is_new

    async def advance(self, view: PlacementView, now_ns: int) -> bytes | None:
        """Start some leadership transfers. Return the command that ends the pass once all are done, else None."""
        if self._left is None:
            self._left, self._retry_until_ns = plan_leader_transfers(view), now_ns + CATCH_UP_WAIT_NS
        next_ones, self._left = self._left[:TRANSFERS_PER_ROUND], self._left[TRANSFERS_PER_ROUND:]
        for step in next_ones:
            if (
                await request_leader_transfer(self._directory, self._calls, step) == NOT_CAUGHT_UP
                and now_ns < self._retry_until_ns
            ):
                self._left.append(step)
            else:
                self._begun.append(step)
                self._until_ns = now_ns + TRANSFER_TIMEOUT_NS
        if self._left:
            return None
        self._begun = [step for step in self._begun if not await self._is_transfer_done(step)]
        if self._begun and now_ns < self._until_ns:
            return None
        notes = []
        # The pass does not wait for moves that the replica scheduler has postponed again.
        unmoved = [step.group for step in await _plan_remaining_steps(view) if step.kind == "replica"]
        if groups := ", ".join(map(str, sorted(set(unmoved)))):
            notes.append(f"the replicas of these groups could not be moved yet: {groups}")
        if groups := ", ".join(str(step.group) for step in self._begun):
            notes.append(f"the leadership of these groups could not be moved to the wanted node: {groups}")
        note = f"{'; '.join(notes)}{STEPS_LEFT_MARKER}{len(unmoved) + len(self._begun)}" if notes else ""
        return commands.end_rebalancing(self._number, note=note)

    async def _is_transfer_done(self, step: Relocation) -> bool:
        """Return whether the group has the wanted leader or no longer exists.

        This queries the group, because cached leader information may be stale.
        """
        record = self._directory.group_record(step.group)
        if record is None:
            return True
        try:
            return (await self._calls.fetch_state(step.group, record.replicas)).leader == step.target
        except NoLeader:
            return False


class LeaderBalancer:
    """Balances leaders automatically. This is needed because a new or restarted node initially leads no groups."""

    def __init__(self, directory: ClusterDirectory, calls: GroupCalls, executors: Executors) -> None:
        self._directory = directory
        self._calls = calls
        self._planner = Planner(plan_leader_transfers, executors)
        self._next_look_ns = 0
        self._looks = 0
        """The number of consecutive checks that found the leaders unevenly distributed."""

    @property
    def is_uneven(self) -> bool:
        """Whether the last check found leaders to move."""
        return self._looks > 0

    async def check_balance(self, view: PlacementView, now_ns: int) -> None:
        """Start some leadership transfers if the leaders have been unevenly distributed for a while."""
        if now_ns < self._next_look_ns:
            return
        self._next_look_ns = now_ns + BALANCE_CHECK_INTERVAL_NS
        # Disks tend to fill up together, and the view reflects that late. A transfer to a full node causes a new term,
        # which may be unable to serve reads until a quorum has free space.
        is_whole = all(node.is_alive and not node.is_full for node in view.members())
        steps = await self._planner.plan_steps(view) if is_whole else []
        self._looks = self._looks + 1 if steps else 0
        count, count_max = 0, TRANSFERS_PER_CHECK + len(view.groups) // GROUPS_PER_EXTRA_TRANSFER
        while self._looks >= UNEVEN_CHECKS_MIN and steps and count < count_max:
            step, *steps = steps
            if await request_leader_transfer(self._directory, self._calls, step) == NOT_CAUGHT_UP:
                # The next check starts with the same step. Skip this target so that it does not hold up the other
                # nodes.
                steps = [each for each in steps if each.target != step.target]
            else:
                count += 1


async def request_leader_transfer(directory: ClusterDirectory, calls: GroupCalls, step: Relocation) -> str | None:
    """Request a leadership transfer from a group's leader. Return the response code, or None if there is none."""
    record = directory.group_record(step.group)
    if record is None:
        return None
    try:
        answer = await calls.transfer_leadership(step.group, record.replicas, step.target)
    except NoLeader as error:
        log.debug("leadership not handed over group=%d reason=%s", step.group, error)
        return None
    level = logging.INFO if answer.code == OK else logging.DEBUG
    log.log(level, "leadership handed over group=%d to=%s answer=%s", step.group, step.target, answer.code)
    return answer.code


class Planner(Generic[T]):
    """Computes a `placement` plan without blocking requests. With 5,000 groups, a plan takes about 100 ms."""

    def __init__(self, decide: Callable[[PlacementView], list[T]], executors: Executors) -> None:
        self._decide = decide
        self._executors = executors
        self._settled: PlacementView | None = None
        """The last large view that needed no steps. Planning is skipped while the view stays the same."""

    async def plan_steps(self, view: PlacementView) -> list[T]:
        """Return the steps planned for a view."""
        if len(view.groups) <= GROUPS_ON_LOOP_MAX:
            return self._decide(view)
        rounded = _round_free_space(view)
        if rounded == self._settled:
            return []
        steps = await self._executors.run_query(self._decide, view)
        self._settled = None if steps else rounded
        return steps


def _round_free_space(view: PlacementView) -> PlacementView:
    """Return the view with free space in units of FREE_BYTES_STEP, rounded up so that only a full disk has 0."""
    nodes = {
        id: node if node.free_bytes is None else node._replace(free_bytes=-(-node.free_bytes // FREE_BYTES_STEP))
        for id, node in view.nodes.items()
    }
    return view._replace(nodes=nodes)
