"""The calling side of RPCs. An RPC is sent once, and ends with a response, a broken link, or its deadline."""

from __future__ import annotations

import asyncio
from functools import partial
from math import inf
from typing import Final

from raftdoc.access.issuers import limit_for
from raftdoc.errors import (
    Cancelled,
    DeadlineExceeded,
    Draining,
    NoLeader,
    OutcomeKind,
    OutcomeUnknown,
    OverBudget,
    RaftdocError,
)
from raftdoc.ids import GroupId, NodeId
from raftdoc.limits import ANSWERS_BYTES_MAX, CALLS_BYTES_MAX, CALLS_MAX, MIB, NS_PER_MS, NS_PER_S, PATIENT_CALLS_MAX
from raftdoc.node.node import Node
from raftdoc.primitives.records import Record
from raftdoc.primitives.shared_budget import SharedBudget
from raftdoc.routing.cancellation import CANCELLED_MESSAGE, Cancellation
from raftdoc.routing.rpc.pieces import ResponseAssembler
from raftdoc.wire.messages import CallCancelled, DatabaseCall, ResponsePiece, ResponsePieceAck

RETURN_TRIP_MS_MAX: Final = 50
"""Time reserved for the response's trip back, so that the peer reports the RPC's fate before the caller times out."""
RETURN_TRIP_DIVISOR: Final = 10
"""The reserved time is at most the remaining time divided by this."""
SWEEP_GAP_NS_PER_RPC: Final = 5_000
"""The minimum time between two sweeps for expired RPCs, per pending RPC.

A sweep visits every pending RPC. Without this gap, thousands of RPCs that expire one after another would monopolize the
event loop.
"""


class PendingRpc(Record):
    """An RPC that waits for its response."""

    peer: NodeId
    group: GroupId
    future: asyncio.Future[bytes]
    deadline_ns: int
    is_write: bool
    is_patient: bool
    incoming: ResponseAssembler | None = None
    """The pieces that have arrived, if the response has several."""
    reserved_bytes: int = 0
    """The size of the response, if it arrives in pieces."""

    def fail(self, error: RaftdocError) -> None:
        if not self.future.done():
            self.future.set_exception(error)

    def time_out(self) -> None:
        outcome: OutcomeKind = "unknown" if self.is_write else "not_applied"
        self.fail(DeadlineExceeded(f"{self.peer} did not answer in time", outcome=outcome))


class RpcClient:
    """Sends the RPCs of a node."""

    def __init__(self, node: Node, first_request_id: int) -> None:
        self._node = node
        self._loop = asyncio.get_running_loop()
        self._next_id = first_request_id
        """Starts at a random value on each boot, so that a response meant for an earlier process matches nothing."""
        self._waiting: dict[int, PendingRpc] = {}
        self._feeds = SharedBudget()
        """The number of each user's long polls."""
        self._sent_count, self._sent_bytes = SharedBudget(), SharedBudget()
        """The number and the total size of each group's RPCs that wait for a response."""
        self._byte_count = 0
        """The total size of the long responses that are arriving."""
        self._sweep: asyncio.TimerHandle | None = None
        """The single timer that times out all expired RPCs.

        RPCs have no timers of their own: nearly all RPCs finish in time, so such timers would only be cancelled.
        """
        self._sweep_ns = inf
        node.register_handler(ResponsePiece, self._on_response_piece)
        node.is_calling = self._is_calling
        node.add_peer_listener(self)
        node.call_on_close(self.close)

    @property
    def has_pending_responses(self) -> bool:
        """Always False: only this node's own clients wait for these RPCs, and `api` waits for those clients."""
        return False

    async def call(
        self,
        peer: NodeId,
        group: GroupId,
        operation: bytes,
        deadline_ns: int,
        *,
        is_write: bool,
        is_patient: bool = False,
        user: str = "",
        cancellation: Cancellation | None = None,
        departure: asyncio.Future[None] | None = None,
    ) -> bytes:
        """Send an operation to a peer, and return its response.

        Cancelling a read also cancels it on the peer. A write continues, unless `cancellation` stops it before its next
        step. Once `departure` is done, the peer drops a write that has not begun.

        Raises:
            Cancelled: `cancellation` has ended a read.
            NoLeader: during a read, the link broke or the peer hung.
            OutcomeUnknown: during a write, the link broke, or the peer hung and another node became leader.
            DeadlineExceeded: no response arrived in time.
            OverBudget: too many RPCs, or too many bytes of responses, are in flight.
        """
        has_count = self._sent_count.admits(group, 1, CALLS_MAX)
        if not (has_count and self._sent_bytes.admits(group, len(operation), CALLS_BYTES_MAX)):
            raise OverBudget("too many requests wait for other nodes")
        if is_patient and not self._feeds.admits_user(user, 1, limit_for(user, PATIENT_CALLS_MAX)):
            raise OverBudget("too many feeds wait for other nodes")
        left_ns = deadline_ns - self._node.clock.now_ns()
        if left_ns <= 0:
            raise DeadlineExceeded("the deadline passed before the request reached the node that has the data")
        self._next_id += 1
        request_id = self._next_id
        waiting = PendingRpc(peer, group, self._loop.create_future(), deadline_ns, is_write, is_patient)
        self._waiting[request_id] = waiting
        if is_patient:
            self._feeds.take(user, 1)
        self._sent_count.take(group, 1)
        self._sent_bytes.take(group, len(operation))
        left_ms = left_ns // NS_PER_MS
        timeout_ms = max(1, left_ms - min(RETURN_TRIP_MS_MAX, left_ms // RETURN_TRIP_DIVISOR))
        self._node.send(peer, group, DatabaseCall(request_id, operation, timeout_ms))
        if deadline_ns < self._sweep_ns:
            self._schedule_sweep(deadline_ns)
        if cancellation is not None:
            cancellation.callbacks.append(on_cancel := partial(self._cancel, request_id))
        if departure is not None:
            departure.add_done_callback(on_departure := partial(self._withdraw, request_id, waiting))
        try:
            return await waiting.future
        except BaseException:
            self._withdraw(request_id, waiting)
            raise
        finally:
            if cancellation is not None:
                cancellation.callbacks.remove(on_cancel)
            if departure is not None:
                departure.remove_done_callback(on_departure)
            if is_patient:
                self._feeds.release(user, 1)
            self._sent_count.release(group, 1)
            self._sent_bytes.release(group, len(operation))
            self._byte_count -= waiting.reserved_bytes
            del self._waiting[request_id]

    def _schedule_sweep(self, at_ns: int) -> None:
        if self._sweep is not None:
            self._sweep.cancel()
        self._sweep_ns = at_ns
        self._sweep = self._loop.call_later((at_ns - self._node.clock.now_ns()) / NS_PER_S, self._time_out_expired)

    def _time_out_expired(self) -> None:
        # Treat the sweep's scheduled time as reached. The event loop has its own clock, so the timer can fire slightly
        # early by the node's clock.
        now_ns = max(self._node.clock.now_ns(), int(self._sweep_ns))
        self._sweep, self._sweep_ns = None, inf
        later = []
        for waiting in self._waiting.values():
            if waiting.deadline_ns <= now_ns:
                waiting.time_out()
            else:
                later.append(waiting.deadline_ns)
        if later:
            self._schedule_sweep(max(min(later), now_ns + len(later) * SWEEP_GAP_NS_PER_RPC))

    def on_peer_unreachable(self, peer: NodeId) -> None:
        """Fail the RPCs to a peer whose link broke."""
        for waiting in self._waiting.values():
            if waiting.peer == peer:
                if waiting.is_write:
                    waiting.fail(OutcomeUnknown(f"the link to {peer} broke after the write was sent"))
                else:
                    waiting.fail(NoLeader(f"the link to {peer} broke before the read was answered"))

    def on_peer_hung(self, peer: NodeId) -> None:
        """Fail the reads that wait for a hung peer, so that they fail over to another node.

        A write may still get its response, so it keeps waiting as long as no other node could execute it. A peer in
        another region is reported before it counts as silent. That affects only writes, because some reads can be
        served by no other node.
        """
        is_silent = peer in self._node.staleness.silent_peers()
        for waiting in self._waiting.values():
            if waiting.peer != peer or not (waiting.is_write or is_silent):
                continue
            if not waiting.is_write:
                waiting.fail(NoLeader(f"{peer} does not answer"))
            elif self._node.has_other_leader(waiting.group, peer):
                waiting.fail(OutcomeUnknown(f"{peer} stopped answering after the write was sent"))

    def close(self) -> None:
        if self._sweep is not None:
            self._sweep.cancel()
        self._sweep, self._sweep_ns = None, inf
        for waiting in self._waiting.values():
            if waiting.is_write:
                waiting.fail(OutcomeUnknown("this node stopped before the answer came"))
            else:
                waiting.fail(Draining("this node is stopping"))

    def _is_calling(self, peer: NodeId) -> bool:
        return any(waiting.peer == peer and not waiting.is_patient for waiting in self._waiting.values())

    def _cancel(self, request_id: int) -> None:
        """Cancel the peer's work for a request."""
        waiting = self._waiting[request_id]
        if waiting.is_write:
            self._node.send(waiting.peer, waiting.group, CallCancelled(request_id))
        else:
            waiting.fail(Cancelled(CANCELLED_MESSAGE))

    def _withdraw(self, request_id: int, waiting: PendingRpc, _: object = None) -> None:
        """Tell the peer that its work and its response for an RPC are no longer needed."""
        self._node.send(waiting.peer, waiting.group, ResponsePieceAck(request_id, 0, True))

    def _on_response_piece(self, peer: NodeId, group: GroupId, message: ResponsePiece) -> None:
        waiting = self._waiting.get(message.request_id)
        if waiting is None or waiting.peer != peer or waiting.future.done():
            return
        if len(message.data) == message.total_bytes:
            waiting.future.set_result(message.data)
            return
        if (incoming := waiting.incoming) is None:
            # Safety: the response to a write says whether it was applied, so it is never rejected. A feed cannot
            # request less than one entry, so its response may have any size if no other long response is arriving.
            is_needed = waiting.is_write or (waiting.is_patient and not self._byte_count)
            if self._byte_count + message.total_bytes > ANSWERS_BYTES_MAX and not is_needed:
                detail = f"more than {ANSWERS_BYTES_MAX // MIB} MiB of long answers would be arriving from other nodes"
                waiting.fail(OverBudget(detail))
                return
            incoming = waiting.incoming = ResponseAssembler()
            waiting.reserved_bytes = message.total_bytes
            self._byte_count += message.total_bytes
        answer = incoming.add(message)
        if answer is not None:
            waiting.future.set_result(answer)
        else:
            self._node.send(peer, group, ResponsePieceAck(message.request_id, incoming.taken_count, False))
