"""Small RPCs to a group's leader on any node: get the group's status, change its members, transfer leadership.

Nothing is retried here. If a request or its response is lost, the request may still have been carried out. The caller
must fetch the status again and continue from what it finds.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from enum import IntEnum
from typing import Final

from raftdoc.cluster.services import NodeServices
from raftdoc.errors import NoLeader
from raftdoc.ids import GroupId, Index, NodeId, Term
from raftdoc.limits import NS_PER_S
from raftdoc.node.node import Node
from raftdoc.node.replica import Replica
from raftdoc.raft import MembershipChange, Rejection, RejectReason
from raftdoc.wire.messages import GroupCall, GroupResponse

CALL_TIMEOUT_S: Final = 1.0
HOPS_MAX: Final = 8

OK: Final = "ok"
NOT_LEADER: Final = "not_leader"
NOT_CAUGHT_UP: Final = RejectReason.NOT_CAUGHT_UP.value
CATCH_UP_WAIT_NS: Final = 3 * NS_PER_S
"""How long an operator's leadership transfer waits for a lagging target. Every node lags briefly after it starts."""


class GroupAction(IntEnum):
    LOOK = 0
    CHANGE = 1
    """Change the group's members to those given in the call."""
    TRANSFER = 2
    """Transfer leadership."""


class GroupCalls:
    """Client and server for group calls: sends this node's requests, and serves requests about its replicas."""

    def __init__(self, services: NodeServices) -> None:
        self._node = services.node
        self._leaders = services.leaders
        self._next_id = services.random.getrandbits(62)
        self._waiting: dict[int, asyncio.Future[GroupResponse]] = {}
        services.node.register_handler(GroupCall, self._on_request)
        services.node.register_handler(GroupResponse, self._on_response)

    async def fetch_state(self, group: GroupId, hosts: Iterable[NodeId]) -> GroupResponse:
        """Return the state of a group as reported by its leader.

        Raises:
            NoLeader: none of the hosts leads the group, or those that might do not respond.
        """
        return await self._call_leader(group, hosts, GroupAction.LOOK)

    async def change_membership(
        self, group: GroupId, hosts: Iterable[NodeId], change: MembershipChange
    ) -> GroupResponse:
        """Start a membership change.

        The response's `code` says whether the leader accepted it. Raises like `fetch_state`.
        """
        return await self._call_leader(group, hosts, GroupAction.CHANGE, change=change)

    async def transfer_leadership(
        self, group: GroupId, hosts: Iterable[NodeId], target: NodeId | None
    ) -> GroupResponse:
        """Start a leadership transfer.

        The response's `code` says whether the leader accepted it. Raises like `fetch_state`.
        """
        return await self._call_leader(group, hosts, GroupAction.TRANSFER, target=target)

    async def _call_leader(
        self,
        group: GroupId,
        hosts: Iterable[NodeId],
        act: GroupAction,
        *,
        change: MembershipChange | None = None,
        target: NodeId | None = None,
    ) -> GroupResponse:
        voters, learners = change or ((), ())
        untried = [*self._leaders.candidates(group, hosts)]
        tried: set[NodeId] = set()
        while untried and len(tried) < HOPS_MAX:
            peer = untried.pop(0)
            if peer in tried:
                continue
            tried.add(peer)
            self._next_id += 1
            answer = await self._call_peer(peer, group, GroupCall(self._next_id, act, voters, learners, target))
            if answer is None:
                continue
            if answer.code != NOT_LEADER:
                self._leaders.record_hint(group, peer)
                return answer
            if answer.leader is not None:
                untried.insert(0, answer.leader)
        self._leaders.clear_hint(group)
        raise NoLeader(f"group {group} has no leader that answers", retry_after_ms=500)

    async def _call_peer(self, peer: NodeId, group: GroupId, call: GroupCall) -> GroupResponse | None:
        """Return the peer's response, or None on timeout."""
        if peer == self._node.node:
            return self._execute_call(group, call)
        future: asyncio.Future[GroupResponse] = asyncio.get_running_loop().create_future()
        self._waiting[call.request_id] = future
        self._node.send(peer, group, call)
        try:
            async with asyncio.timeout(CALL_TIMEOUT_S):
                return await future
        except TimeoutError:
            return None
        finally:
            del self._waiting[call.request_id]

    def _on_response(self, peer: NodeId, group: GroupId, answer: GroupResponse) -> None:
        future = self._waiting.get(answer.request_id)
        if future is not None and not future.done():
            future.set_result(answer)

    def _on_request(self, peer: NodeId, group: GroupId, call: GroupCall) -> None:
        self._node.send(peer, group, self._execute_call(group, call))

    def _execute_call(self, group: GroupId, call: GroupCall) -> GroupResponse:
        replica = self._node.replicas.get(group)
        if replica is None or not replica.is_leader:
            leader = None if replica is None else replica.core.leader
            return GroupResponse(call.request_id, NOT_LEADER, leader, Term(0), Index(0), (), (), (), False, ())
        now_ns = self._node.clock.now_ns()
        rejection: object = None
        if call.act == GroupAction.CHANGE:
            rejection = replica.core.change_membership(MembershipChange(call.voters, call.learners), now_ns)
        elif call.act == GroupAction.TRANSFER:
            rejection = self._transfer(replica, call.target, now_ns)
        self._node.schedule_replica(replica)
        code = rejection.reason.value if isinstance(rejection, Rejection) else OK
        return _build_group_response(self._node, replica, call.request_id, code)

    def _transfer(self, replica: Replica, target: NodeId | None, now_ns: int) -> Rejection | None:
        lagging = self._node.applying.find_lagging_voters(replica)
        if target in lagging:
            return Rejection(RejectReason.NOT_CAUGHT_UP, self._node.node)
        unfit = {node for node in replica.core.configuration.voters if not self._node.can_lead(node)}
        return replica.core.transfer_leadership(target, now_ns, unfit | lagging)


def _build_group_response(node: Node, replica: Replica, request_id: int, code: str) -> GroupResponse:
    core = replica.core
    configuration, now_ns = core.configuration, node.clock.now_ns()
    progress = tuple(
        (peer, match_index, node.applying.catch_up_status(peer, replica, now_ns).value)
        for peer, match_index in sorted(core.match_indexes())
    )
    return GroupResponse(
        request_id=request_id,
        code=code,
        leader=core.leader,
        term=core.term,
        commit_index=core.commit_index,
        voters=tuple(sorted(configuration.voters)),
        voters_outgoing=tuple(sorted(configuration.voters_outgoing)),
        learners=tuple(sorted(configuration.learners)),
        is_settled=is_leadership_settled(replica),
        progress=progress,
    )


def is_leadership_settled(replica: Replica) -> bool:
    """Return whether a leader has committed both a non-joint configuration and an entry of its own term."""
    core = replica.core
    is_final = not core.configuration.is_joint() and core.is_configuration_committed
    return is_final and core.term_start_index <= core.commit_index
