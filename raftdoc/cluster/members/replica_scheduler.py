"""Drives Raft groups toward the node states and placements recorded in the catalog, one step at a time.

The scheduler runs on every node, but acts only on the leader of the catalog group. Each round reads the current state
from the catalog and from the leaders of the moving groups, and computes the next step (`placement.next_step`). So it
can stop at any point, and another node's scheduler continues the work.

    joining node   -> learner of the catalog group -> caught up -> member, which gets replicas
    leaving node   -> its replicas move away -> loses its catalog vote -> removed -> receives no more messages
    moving group   -> learner, caught up, voter; old replicas removed; the catalog marks the group as settled
    read replica   -> added or removed as a learner by a move that does not wait for it to catch up
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from typing import Final

from raftdoc.cluster.group_calls import OK, GroupCalls
from raftdoc.cluster.members.leader_regions import LeaderReturner
from raftdoc.cluster.members.rebalancing import LeaderBalancer, LeadershipPass, Planner
from raftdoc.cluster.services import NodeServices
from raftdoc.cluster.view import PlacementViewBuilder
from raftdoc.errors import NoLeader
from raftdoc.ids import CATALOG_GROUP, GroupId, Index, NodeId
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.placement import (
    AbortMoveStep,
    ChangeMembershipStep,
    DoneStep,
    GroupState,
    GroupView,
    NodeState,
    NodeView,
    PlacementMove,
    PlacementPolicy,
    PlacementView,
    TransferLeadershipStep,
    choose_catalog_voters,
    next_step,
    plan_all_moves,
    with_copy_progress,
)
from raftdoc.placement.steps import CAUGHT_UP
from raftdoc.raft import MembershipChange
from raftdoc.routing.pacing import STEP_TIMEOUT_MS
from raftdoc.statemachine import commands
from raftdoc.statemachine.catalog.machine import GroupRecord
from raftdoc.wire.messages import GroupResponse

log = logging.getLogger("raftdoc.database")

IDLE_INTERVAL_S: Final = 0.5
BUSY_INTERVAL_S: Final = 0.05
BUSY_INTERVAL_S_PER_GROUP: Final = 0.000_05
GROUPS_PER_SKIPPED_ROUND: Final = 500
"""A round examines every group, so one round is skipped per this many groups."""
IDLE_BACKOFF_FACTOR: Final = 6
"""While nothing changes (see `_cluster_fingerprint`), the interval between rounds grows by this factor."""
CONCURRENT_MOVES_MAX: Final = 4
"""Maximum number of groups that move at the same time."""
ALIVE_GRACE_NS: Final = 3 * NS_PER_S
"""How long a node still counts as alive after its connection broke or it went silent."""
SUSPECT_MINUTES: Final = 5
SUSPECT_NS: Final = SUSPECT_MINUTES * 60 * NS_PER_S
"""How long a removal waits for another node to restart before it drops a healthy replica without a replacement."""
DISK_GRACE_NS: Final = 60 * NS_PER_S
"""How long a move waits for a full or hung disk. The copy itself can stall a disk, and aborting would restart it."""
NO_LEADER_RETRY_NS: Final = 5 * NS_PER_S
"""How long to postpone the move of a group whose leader did not respond."""
RETRY_AFTER_NS: Final = 30 * NS_PER_S
RETRY_AFTER_NS_MAX: Final = 3600 * NS_PER_S
"""Upper bound of the exponential backoff before an aborted move is retried. Each attempt copies all the data."""
MOVE_BACK_COOLDOWN_NS: Final = 3600 * NS_PER_S
"""For this long, a group is not moved back to a node that it has left, unless there is no alternative."""
CHOSEN_LEADER_MS: Final = 3600 * 1000
"""How long a group keeps the leader that an operator has chosen."""
CHOSEN_LEADER_OUTSIDE_REGION_MS: Final = 15 * 1000
"""How long such a leader overrides a `leader_region`: enough to stop the old leader's node for maintenance."""


class ReplicaScheduler:
    def __init__(self, services: NodeServices, views: PlacementViewBuilder, calls: GroupCalls) -> None:
        self._node = services.node
        self._directory = services.directory
        self._router = services.router
        self._views = views
        self._calls = calls
        self._background_tasks = services.background_tasks
        self._seen_ns: dict[NodeId, int] = {}
        self._room_ns: dict[NodeId, int] = {}
        """When each node's disk was last seen to accept writes."""
        self._given_up_ns: dict[GroupId, int] = {}
        """For each group whose move was postponed, the time when it may be tried again."""
        self._failures: Counter[GroupId] = Counter()
        self._left_ns: dict[tuple[GroupId, NodeId], int] = {}
        """When a group's replica was moved off a node."""
        self._pass = LeadershipPass(services.directory, calls)
        self._leaderships = LeaderBalancer(services.directory, calls, services.node.executors)
        self._returner = LeaderReturner(calls, self._is_responsive)
        self._leader_regions: dict[GroupId, str] = {}
        """For each moving group whose leader had to step down, the region that it was in."""
        self._planner = Planner(plan_all_moves, services.node.executors)
        self._is_busy = False
        self._checked_count = 0
        self._skips_left = self._calm_skips_left = 0
        self._seen_situation: tuple[object, ...] = ()

    async def run(self) -> None:
        """Check the cluster periodically and take the next steps. Runs until cancelled."""
        while True:
            self._is_busy = False
            replica = self._node.replicas.get(CATALOG_GROUP)
            if replica is not None and replica.is_leader and self._directory.catalog.cluster_id:
                with self._background_tasks.suppress_failure("placing replicas and changing members", CATALOG_GROUP):
                    await self._run_or_skip_round()
            else:
                self._seen_ns.clear()
                self._room_ns.clear()
                self._returner.reset()
                self._leader_regions.clear()
            busy_s = max(BUSY_INTERVAL_S, self._directory.group_count() * BUSY_INTERVAL_S_PER_GROUP)
            await asyncio.sleep(busy_s if self._is_busy else IDLE_INTERVAL_S)

    async def _run_or_skip_round(self) -> None:
        if self._calm_skips_left and self._cluster_fingerprint() != self._seen_situation:
            self._calm_skips_left = 0
        if self._skips_left or self._calm_skips_left:
            self._skips_left, self._calm_skips_left = max(0, self._skips_left - 1), max(0, self._calm_skips_left - 1)
            self._record_live_nodes()
            return
        self._seen_situation = self._cluster_fingerprint()
        await self._run_round()
        if not self._is_busy:
            self._skips_left = self._directory.group_count() // GROUPS_PER_SKIPPED_ROUND
            has_work = self._leaderships.is_uneven or self._returner.has_pending_returns
            self._calm_skips_left = 0 if has_work else self._skips_left * IDLE_BACKOFF_FACTOR

    def _cluster_fingerprint(self) -> tuple[object, ...]:
        """Return a value that changes with the catalog, the health of any node, or the number of quiescent groups."""
        node = self._node
        fitness = [(self._is_alive(id), node.can_lead(id)) for id in self._directory.nodes()]
        return self._directory.catalog.applied_index, fitness, node.quiescent.quiescent_count

    async def _run_round(self) -> None:
        moving = [record for record in self._directory.catalog.groups.values() if record.wanted]
        states = dict(zip([record.group for record in moving], await self._fetch_group_states(moving), strict=True))
        known = {group: state.voters for group, state in states.items() if state is not None}
        # Check liveness only now: waiting for silent hosts can outlast a heartbeat, so an earlier check would have
        # expired for every node.
        self._record_live_nodes()
        view = self._views.build_view(
            settled=known,
            is_alive=self._is_alive,
            left=self._recently_left_nodes(),
            chosen=self._chosen_leaders(CHOSEN_LEADER_MS),
        )
        view = view._replace(nodes={id: self._with_health_history(node) for id, node in view.nodes.items()})
        view = with_copy_progress(view, self._applied_index)
        catalog_voters = await self._advance_catalog(view)
        if self._pass.reset_if_new_pass(self._directory.catalog.rebalancing):
            # An operator has requested rebalancing, so clear all postponements.
            self._given_up_ns.clear()
            self._failures.clear()
            self._left_ns.clear()
        await self._begin_moves(view, len(known))
        for record in moving:
            state, current = states[record.group], self._directory.group_record(record.group)
            # Safety: the move may just have been replaced, and its next step could remove voters that are to stay.
            if state is not None and current is not None and current.generation == record.generation:
                await self._advance_move(record, state, view)
        await self._verify_next_group(view)
        await self._return_leaders(view, catalog_voters)
        if self._directory.catalog.rebalancing.is_open:
            await self._rebalance(view, is_moving=bool(moving))
        elif not moving and self._node.staleness.silent_peers().isdisjoint(node.id for node in view.members()):
            # Not while a node is silent: repeated transfers to a hung node would each block the group's writes.
            await self._leaderships.check_balance(view, self._node.clock.now_ns())

    def _applied_index(self, node: NodeId, group: GroupId) -> Index | None:
        """Return how far a node is known to have applied a group."""
        replica = self._node.replicas.get(group) if node == self._node.node else None
        return self._node.staleness.applied_index(node, group) if replica is None else replica.machine.applied_index

    def _recently_left_nodes(self) -> dict[GroupId, tuple[NodeId, ...]]:
        """Return, for each group, the nodes that it has recently left."""
        since_ns = self._node.clock.now_ns() - MOVE_BACK_COOLDOWN_NS
        self._left_ns = {left: at_ns for left, at_ns in self._left_ns.items() if at_ns > since_ns}
        found: dict[GroupId, tuple[NodeId, ...]] = {}
        for group, node in self._left_ns:
            found[group] = (*found.get(group, ()), node)
        return found

    async def _return_leaders(self, view: PlacementView, catalog_voters: tuple[NodeId, ...]) -> None:
        """Move leaders to their `leader_region`. The catalog's leader follows the cluster's default."""
        chosen = self._chosen_leaders(CHOSEN_LEADER_OUTSIDE_REGION_MS)
        groups = [
            group._replace(is_chosen=group.group in chosen) if group.is_chosen else group
            for group in view.groups
            if group.policy.leader_region
        ]
        if region := self._directory.catalog.default_policy.leader_region:
            catalog = GroupView(CATALOG_GROUP, len(catalog_voters), catalog_voters, catalog_voters, self._node.node)
            groups.append(catalog._replace(policy=PlacementPolicy(leader_region=region)))
        if await self._returner.advance(view._replace(groups=tuple(groups)), self._node.clock.now_ns()):
            self._is_busy = True

    def _chosen_leaders(self, age_ms_max: int) -> dict[GroupId, NodeId | None]:
        """Return the leaders that an operator has chosen recently."""
        since_ms = self._node.clock.wall_ms() - age_ms_max
        return {
            each.group: each.node for each in self._directory.catalog.rebalancing.chosen if each.since_ms > since_ms
        }

    # Nodes ------------------------------------------------------------------------------------------

    async def _advance_catalog(self, view: PlacementView) -> tuple[NodeId, ...]:
        """Take the next step for the catalog group, and for joining and leaving nodes. Return the intended voters."""
        state = _to_group_state(await self._calls.fetch_state(CATALOG_GROUP, ()))
        founding = self._with_unrecorded_founders(view, state)
        voters = choose_catalog_voters(founding, state.voters, self._directory.catalog.default_policy.leader_region)
        step = next_step(
            state, voters, list(founding.nodes), living=self._live_nodes(founding), unfit=_nodes_unable_to_lead(view)
        )
        if isinstance(step, ChangeMembershipStep | TransferLeadershipStep):
            await self._execute_step(CATALOG_GROUP, step)
        for node in view.nodes.values():
            if node.state == "joining":
                self._is_busy = True
                if state.fitness.get(node.id) == CAUGHT_UP and node.is_alive:
                    await self._set_state(node.id, "joining", "member")
            elif node.state == "leaving":
                self._is_busy = True
                if node.id not in state.voters and not self._has_replicas(node.id):
                    await self._set_state(node.id, "leaving", "removed")
        return voters

    def _with_unrecorded_founders(self, view: PlacementView, catalog: GroupState) -> PlacementView:
        """Extend the view with initial members that are voters of the catalog group but have no catalog record yet.

        Safety: an initial member that starts slowly registers late. If it were removed from the group, it would never
        receive the catalog, and could never register.
        """
        late = catalog.voters - self._directory.catalog.nodes.keys()
        nodes = {
            node: NodeView(node, host="", state="member", is_alive=self._node.is_peer_responsive(node)) for node in late
        }
        return view._replace(nodes={**view.nodes, **nodes})

    def _has_replicas(self, node: NodeId) -> bool:
        return any(node in record.hosts for record in self._directory.catalog.groups.values())

    async def _set_state(self, node: NodeId, before: NodeState, state: NodeState) -> None:
        """Move a node from the state `before` to `state`, provided it is still in `before` and this node still leads.

        Safety: the command that admits a node also ends a drain. So it is never forwarded or retried, because another
        leader may already have admitted the node.
        """
        deadline_ns = self._node.clock.now_ns() + STEP_TIMEOUT_MS * NS_PER_MS
        replica = await self._router.read_barrier(CATALOG_GROUP, deadline_ns)
        if self._directory.catalog.nodes[node].state != before:
            return
        outcome = await self._node.propose_locally(replica, commands.set_node_state(node, state), deadline_ns)
        if outcome.is_ok:
            log.info("node changed node=%s state=%s", node, state)

    # Groups -----------------------------------------------------------------------------------------

    async def _begin_moves(self, view: PlacementView, moving_count: int) -> None:
        policies = {group.group: group.policy for group in view.groups}
        for record, move in await self._moves_to_start(view):
            if not record.wanted and moving_count >= CONCURRENT_MOVES_MAX:
                # Don't stop here: groups that are already moving may come later in the list, and may need a new target
                # because theirs has died.
                continue
            moving_count += await self._begin_move(record, move, policies[move.group]) and not record.wanted

    async def _moves_to_start(self, view: PlacementView) -> list[tuple[GroupRecord, PlacementMove]]:
        """Return the groups that need a new placement, except those whose move is postponed."""
        now_ns = self._node.clock.now_ns()
        found = [(self._directory.group_record(move.group), move) for move in await self._planner.plan_steps(view)]
        return [
            (record, move)
            for record, move in found
            if record is not None
            and self._is_database_open(move.group)
            and now_ns >= self._given_up_ns.get(move.group, 0)
        ]

    def _is_database_open(self, group: GroupId) -> bool:
        owner = self._directory.owning_database(group)
        return owner is not None and owner.state == "open"

    async def _rebalance(self, view: PlacementView, *, is_moving: bool) -> None:
        """Continue the open pass: leaderships are balanced when all replicas are in their place."""
        self._is_busy = True
        if is_moving or await self._moves_to_start(view):
            return
        end = await self._pass.advance(view, self._node.clock.now_ns())
        if end is not None:
            await self._write_to_catalog(end)
            log.info("rebalancing has ended pass=%d", self._directory.catalog.rebalancing.number)

    async def _begin_move(self, record: GroupRecord, move: PlacementMove, policy: PlacementPolicy) -> bool:
        """Record a group's new placement, which was planned for `policy`. Return whether it was recorded."""
        # Safety: a group gets a new placement only while it is working. A newly added replica starts without a
        # configuration, so other replicas must have one.
        state = await self._fetch_group_state(record)
        if state is None:
            # The group may have lost its quorum. The other groups should not wait for it, now or in later rounds.
            self._given_up_ns[record.group] = self._node.clock.now_ns() + NO_LEADER_RETRY_NS
            return False
        self._is_busy = True
        if not (state.is_settled or record.wanted):
            return False
        command = commands.place_group(
            record.group,
            record.generation,
            move.replicas,
            read_replicas=move.read_replicas,
            policy=policy,
        )
        if not await self._write_to_catalog(command):
            return False
        leaving = {*record.placement} - {*move.replicas}
        self._left_ns.update(dict.fromkeys([(record.group, node) for node in leaving], self._node.clock.now_ns()))
        if move.replicas != record.placement:
            log.info("group starts to move group=%d from=%s to=%s", record.group, record.placement, move.replicas)
        if move.read_replicas is not None:
            log.info(
                "read replicas change group=%d from=%s to=%s", record.group, record.read_replicas, move.read_replicas
            )
        return True

    async def _advance_move(self, record: GroupRecord, state: GroupState, view: PlacementView) -> None:
        self._is_busy = True
        living, unfit = self._live_nodes(view), _nodes_unable_to_lead(view)
        region = self._leader_regions.get(record.group) or view.region_of(state.leader)
        home = view.nodes_in(self._directory.catalog.policy_of(record).leader_region or region)
        step = next_step(state, record.wanted, record.read_replicas, living=living, unfit=unfit, preferred=home)
        if region and state.leader not in record.wanted:
            self._leader_regions[record.group] = region
        if isinstance(step, ChangeMembershipStep | TransferLeadershipStep):
            await self._execute_step(record.group, step)
        elif isinstance(step, DoneStep):
            await self._write_to_catalog(commands.settle_group(record.group, record.generation))
            if not record.note:
                # With a note, the move was aborted and the group is back where it was, so the count stays.
                del self._failures[record.group]
            log.info("group moved group=%d replicas=%s", record.group, record.wanted)
            # The leader may have had to hand over to another region before its replacement could vote.
            heirs = sorted(state.voters.intersection(home, living).difference(unfit))
            if self._leader_regions.pop(record.group, "") and heirs and state.leader not in home:
                await self._execute_step(record.group, TransferLeadershipStep(heirs[0]))
        elif isinstance(step, AbortMoveStep):
            await self._abort_move(record, state, step.node)
        else:
            log.debug("group waits group=%d reason=%s", record.group, step.reason)

    async def _verify_next_group(self, view: PlacementView) -> None:
        """Verify that one non-moving group has the intended members. Each round checks a different group.

        This is needed because a delayed step of an earlier move may arrive after that move has finished.
        """
        living = self._live_nodes(view)
        # Skip groups without a leader, because querying them would hold up the others.
        resting = [group.group for group in view.groups if not group.is_moving and group.leader in living]
        if not resting:
            return
        self._checked_count += 1
        record = self._directory.group_record(resting[self._checked_count % len(resting)])
        state = None if record is None else await self._fetch_group_state(record)
        if record is None or state is None or not self._is_database_open(record.group):
            return
        step = next_step(
            state, record.placement, record.read_replicas, living=living, unfit=_nodes_unable_to_lead(view)
        )
        if isinstance(step, ChangeMembershipStep | TransferLeadershipStep):
            # Safety: another node may lead the catalog by now, and have moved the group.
            deadline_ns = self._node.clock.now_ns() + STEP_TIMEOUT_MS * NS_PER_MS
            await self._router.read_barrier(CATALOG_GROUP, deadline_ns)
            if self._directory.group_record(record.group) == record:
                await self._execute_step(record.group, step)

    async def _abort_move(self, record: GroupRecord, state: GroupState, node: NodeId) -> None:
        """Abort a move and postpone it, because the group's log grows as fast as the new replica can copy it."""
        note = (
            f"node {node} could not catch up with group {record.group} in ten rounds: the group is written to faster "
            "than the node can copy it, or its link or disk is too slow"
        )
        wait_ns = min(RETRY_AFTER_NS << self._failures[record.group], RETRY_AFTER_NS_MAX)
        self._failures[record.group] += 1
        self._given_up_ns[record.group] = self._node.clock.now_ns() + wait_ns
        await self._write_to_catalog(
            commands.place_group(record.group, record.generation, sorted(state.voters), note=note)
        )
        log.warning("group not moved group=%d reason=%s", record.group, note)

    async def _execute_step(self, group: GroupId, step: ChangeMembershipStep | TransferLeadershipStep) -> None:
        self._is_busy = True
        record = self._directory.group_record(group)
        hosts = () if record is None else record.hosts
        if isinstance(step, TransferLeadershipStep):
            answer = await self._calls.transfer_leadership(group, hosts, step.target)
        else:
            answer = await self._calls.change_membership(group, hosts, MembershipChange(step.voters, step.learners))
        level = logging.INFO if answer.code == OK else logging.DEBUG
        log.log(level, "group step group=%d step=%s answer=%s", group, step, answer.code)

    async def _fetch_group_states(self, records: list[GroupRecord]) -> list[GroupState | None]:
        """Return each group's state as reported by its leader, or None for a group whose leader does not respond."""
        return list(await asyncio.gather(*(self._fetch_group_state(record) for record in records)))

    async def _fetch_group_state(self, record: GroupRecord) -> GroupState | None:
        # Skip dead hosts: waiting for each would hold up every step of all other groups.
        hosts = filter(self._node.is_peer_responsive, record.hosts)
        try:
            return _to_group_state(await self._calls.fetch_state(record.group, hosts))
        except NoLeader as error:
            log.debug("cannot reach the group now group=%d reason=%s", record.group, error)
            return None

    # Liveness ---------------------------------------------------------------------------------------

    def _record_live_nodes(self) -> None:
        """Record which nodes respond. A node that this scheduler has not checked before counts as alive."""
        now_ns = self._node.clock.now_ns()
        for node in self._directory.nodes():
            if self._is_responsive(node) or node not in self._seen_ns:
                self._seen_ns[node] = now_ns

    def _is_responsive(self, node: NodeId) -> bool:
        return node == self._node.node or self._node.is_peer_responsive(node)

    def _is_alive(self, node: NodeId) -> bool:
        return self._node.clock.now_ns() - self._seen_ns.get(node, 0) < ALIVE_GRACE_NS

    def _with_health_history(self, node: NodeView) -> NodeView:
        """Return the node's view with `had_room` and `is_suspect` filled in.

        A node that this scheduler has not checked before counts as having had free space.
        """
        now_ns = self._node.clock.now_ns()
        if not node.is_full or node.id not in self._room_ns:
            self._room_ns[node.id] = now_ns
        return node._replace(
            had_room=now_ns - self._room_ns[node.id] < DISK_GRACE_NS,
            is_suspect=not node.is_alive and now_ns - self._seen_ns[node.id] < SUSPECT_NS,
        )

    def _live_nodes(self, view: PlacementView) -> list[NodeId]:
        """Return the nodes that can help to commit a change."""
        roomy = [node.id for node in view.nodes.values() if not node.is_full]
        return [node for node in roomy if self._is_responsive(node)]

    async def _write_to_catalog(self, command: bytes) -> bool:
        """Return whether the catalog has accepted a command."""
        # Every command here is idempotent, so it can be repeated if its outcome is unknown.
        deadline_ns = self._node.clock.now_ns() + STEP_TIMEOUT_MS * NS_PER_MS
        outcome = await self._router.write(CATALOG_GROUP, command, deadline_ns, has_key=True)
        if not outcome.is_ok:
            log.debug("the catalog refused the change code=%s data=%s", outcome.code, outcome.data)
        return outcome.is_ok


def _nodes_unable_to_lead(view: PlacementView) -> list[NodeId]:
    return [node.id for node in view.nodes.values() if not node.can_lead]


def _to_group_state(answer: GroupResponse) -> GroupState:
    assert answer.leader is not None, answer
    return GroupState(
        leader=answer.leader,
        voters=frozenset(answer.voters),
        learners=frozenset(answer.learners),
        is_settled=answer.is_settled,
        matches={node: match_index for node, match_index, _ in answer.progress},
        fitness={node: fitness for node, _, fitness in answer.progress},
    )
