"""The calling side of RPCs between nodes. An RPC is sent once, and ends with a response, with its link, or at its
deadline."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from functools import partial
from typing import Final

from raftdoc.errors import Cancelled, DeadlineExceeded, Draining, NoLeader, OutcomeUnknown, OverBudget, RaftdocError
from raftdoc.ids import GroupId, NodeId
from raftdoc.limits import ANSWERS_BYTES_MAX, CALLS_BYTES_MAX, CALLS_MAX, MIB, NS_PER_MS, NS_PER_S, PATIENT_CALLS_MAX
from raftdoc.node.node import Node
from raftdoc.routing.cancellation import WHY, Cancellation
from raftdoc.routing.rpc.pieces import Incoming, Piece
from raftdoc.wire.messages import AnswerPiece, AnswerTaken, CallCancelled, DatabaseCall

WAY_MS_MAX: Final = 50
"""This part of the time is reserved for the way back, so that the peer reports what happened to an RPC before the
caller gives up."""
WAY_SHARE: Final = 10
"""At most this share of the time is reserved."""


class Waiting:
    """An RPC that waits for its response."""

    __slots__ = ("future", "group", "incoming", "is_patient", "is_write", "peer", "reserved_bytes")

    def __init__(
        self, peer: NodeId, group: GroupId, future: asyncio.Future[bytes], *, is_write: bool, is_patient: bool
    ) -> None:
        self.peer = peer
        self.group = group
        self.future = future
        self.is_write = is_write
        self.is_patient = is_patient
        self.incoming = Incoming()
        self.reserved_bytes = 0
        """The size of its response, if that comes in pieces."""

    def fail(self, error: RaftdocError) -> None:
        if not self.future.done():
            self.future.set_exception(error)


class RpcClient:
    """Sends the RPCs of a node."""

    def __init__(self, node: Node, first_request_id: int) -> None:
        self._node = node
        self._next_id = first_request_id
        """Random at each start, so that a response to an earlier process matches nothing."""
        self._waiting: dict[int, Waiting] = {}
        self._patient_count = 0
        self._sent_bytes = 0
        """The size of the RPCs that wait for a response."""
        self._byte_count = 0
        """The size of the long responses that are arriving."""
        node.serve(AnswerPiece, self._take)
        node.accompany(self)

    @property
    def is_owing(self) -> bool:
        """Clients of this node wait for these RPCs, and `api` waits for the clients."""
        return False

    async def ask(
        self,
        peer: NodeId,
        group: GroupId,
        operation: bytes,
        deadline_ns: int,
        *,
        is_write: bool,
        is_patient: bool = False,
        cancellation: Cancellation | None = None,
    ) -> bytes:
        """Return a peer's response to an operation.

        Cancelling a read ends it there as well. A write continues; `cancellation` ends it before its next step.

        Raises:
            Cancelled: `cancellation` has ended a read.
            NoLeader: the link broke with a read on it, or the peer hangs.
            OutcomeUnknown: the link broke with a write on it, or the peer hangs and another node leads.
            DeadlineExceeded: no response came in time.
            OverBudget: too many RPCs, or too long responses, are under way.
        """
        is_much = self._sent_bytes and self._sent_bytes + len(operation) > CALLS_BYTES_MAX
        if len(self._waiting) >= CALLS_MAX or is_much:
            raise OverBudget("too many requests wait for other nodes")
        if is_patient and self._patient_count >= PATIENT_CALLS_MAX:
            raise OverBudget("too many feeds wait for other nodes")
        left_ns = deadline_ns - self._node.clock.now_ns()
        if left_ns <= 0:
            raise DeadlineExceeded("the deadline passed before the request reached the node that has the data")
        self._next_id += 1
        request_id = self._next_id
        future = asyncio.get_running_loop().create_future()
        waiting = Waiting(peer, group, future, is_write=is_write, is_patient=is_patient)
        self._waiting[request_id] = waiting
        self._patient_count += is_patient
        self._sent_bytes += len(operation)
        left_ms = left_ns // NS_PER_MS
        timeout_ms = max(1, left_ms - min(WAY_MS_MAX, left_ms // WAY_SHARE))
        self._node.send(peer, group, DatabaseCall(request_id, operation, timeout_ms))
        notifying = nullcontext() if cancellation is None else cancellation.notifying(partial(self._cancel, request_id))
        try:
            with notifying:
                async with asyncio.timeout(left_ns / NS_PER_S):
                    return await waiting.future
        except TimeoutError:
            raise DeadlineExceeded(
                f"{peer} did not answer in time", outcome="unknown" if is_write else "not_applied"
            ) from None
        finally:
            self._sent_bytes -= len(operation)
            self._end(request_id, waiting)

    def unreachable(self, peer: NodeId) -> None:
        """Fail the RPCs to a peer whose link broke."""
        for waiting in self._waiting.values():
            if waiting.peer == peer:
                if waiting.is_write:
                    waiting.fail(OutcomeUnknown(f"the link to {peer} broke after the write was sent"))
                else:
                    waiting.fail(NoLeader(f"the link to {peer} broke before the read was answered"))

    def silent(self, peer: NodeId) -> None:
        """Fail the reads that wait for a peer that hangs, so that they go to another.

        A write may still be answered, so it waits for as long as no other node could do it.
        """
        for waiting in self._waiting.values():
            if waiting.peer != peer:
                continue
            if not waiting.is_write:
                waiting.fail(NoLeader(f"{peer} does not answer"))
            elif self._node.has_other_leader(waiting.group, peer):
                waiting.fail(OutcomeUnknown(f"{peer} stopped answering after the write was sent"))

    def close(self) -> None:
        for waiting in self._waiting.values():
            if waiting.is_write:
                waiting.fail(OutcomeUnknown("this node stopped before the answer came"))
            else:
                waiting.fail(Draining("this node is stopping"))

    def _cancel(self, request_id: int) -> None:
        """End what is done for a request elsewhere."""
        waiting = self._waiting[request_id]
        if waiting.is_write:
            self._node.send(waiting.peer, waiting.group, CallCancelled(request_id))
        else:
            waiting.fail(Cancelled(WHY))

    def _end(self, request_id: int, waiting: Waiting) -> None:
        del self._waiting[request_id]
        self._patient_count -= waiting.is_patient
        self._byte_count -= waiting.reserved_bytes
        future = waiting.future
        if not future.done() or future.cancelled() or future.exception() is not None:
            # Nothing that the peer still does or sends for this RPC is needed any more.
            self._node.send(waiting.peer, waiting.group, AnswerTaken(request_id, 0, True))

    def _take(self, peer: NodeId, group: GroupId, message: AnswerPiece) -> None:
        waiting = self._waiting.get(message.request_id)
        if waiting is None or waiting.peer != peer or waiting.future.done():
            return
        incoming = waiting.incoming
        if len(message.data) < message.total_bytes and not waiting.reserved_bytes:
            # Safety: the response to a write says whether it was done, so it is never refused.
            # A feed cannot ask for less than an entry, so its response may have any length if it is the only one.
            is_needed = waiting.is_write or (waiting.is_patient and not self._byte_count)
            if self._byte_count + message.total_bytes > ANSWERS_BYTES_MAX and not is_needed:
                detail = f"more than {ANSWERS_BYTES_MAX // MIB} MiB of long answers would be arriving from other nodes"
                waiting.fail(OverBudget(detail))
                return
            waiting.reserved_bytes = message.total_bytes
            self._byte_count += message.total_bytes
        answer = incoming.add(Piece(*message))
        if answer is not None:
            waiting.future.set_result(answer)
        else:
            self._node.send(peer, group, AnswerTaken(message.request_id, incoming.taken_count, False))
