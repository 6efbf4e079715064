"""The server side of RPCs: runs the operations that peers request, and sends the responses with flow control."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final, TypeAlias

from raftdoc.access.issuers import limit_for
from raftdoc.errors import DeadlineExceeded, Draining, Fatal, OutcomeKind, OverBudget, RaftdocError
from raftdoc.ids import GroupId, NodeId
from raftdoc.limits import ANSWER_PIECE_BYTES, ANSWERS_BYTES_MAX, CALLS_MAX, MIB, NS_PER_MS, NS_PER_S, PATIENT_CALLS_MAX
from raftdoc.node.node import Node
from raftdoc.primitives.shared_budget import SharedBudget
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.routing.rpc.encoding import RpcCall, RpcKind, decode_call, encode_failure, encode_response
from raftdoc.routing.rpc.pieces import ResponseSendQueue
from raftdoc.telemetry.tracing import GROUP_ATTRIBUTE, error_type_of
from raftdoc.wire.messages import CallCancelled, DatabaseCall, ResponsePiece, ResponsePieceAck

log = logging.getLogger("raftdoc.database")

CallHandler: TypeAlias = Callable[[GroupId, RpcCall], Awaitable[Any] | Any]
"""Runs an operation on this node's replica of a group, and returns the result or an awaitable of it."""
RpcId: TypeAlias = tuple[NodeId, int]
"""Identifies an RPC: the peer and its request id."""
BYTES_PER_YIELD: Final = 1 * MIB
"""After encoding this many bytes of feed responses, yield to the event loop."""


class RpcServer:
    """Serves the RPCs that peers send to this node."""

    def __init__(self, node: Node, kinds: Mapping[str, RpcKind[Any]], perform: CallHandler) -> None:
        self._node = node
        self._kinds = kinds
        self._perform = perform
        self._tasks: dict[RpcId, tuple[asyncio.Future[Any], RpcCall]] = {}
        self._task_count = SharedBudget()
        self._feeds = SharedBudget()
        """The number of each user's long polls."""
        self._ready: dict[RpcId, tuple[GroupId, RpcCall, Any]] = {}
        """Feed results that are waiting to be encoded. One write can wake thousands, and each response is a copy."""
        self._sending: asyncio.Handle | None = None
        self._outgoing: dict[NodeId, ResponseSendQueue] = {}
        node.register_handler(DatabaseCall, self._serve)
        node.register_handler(ResponsePieceAck, self._on_ack)
        node.register_handler(CallCancelled, self._on_cancel)
        node.add_peer_listener(self)
        node.call_on_close(self.close)

    @property
    def has_pending_responses(self) -> bool:
        return bool(self._tasks or self._ready) or any(outgoing.byte_count for outgoing in self._outgoing.values())

    def on_peer_unreachable(self, peer: NodeId) -> None:
        """Cancel the reads of a peer whose link broke, and drop its unsent responses. Begun writes continue."""
        self._outgoing.pop(peer, None)
        self._ready = {name: ready for name, ready in self._ready.items() if name[0] != peer}
        for name, (task, call) in list(self._tasks.items()):
            if name[0] == peer:
                _abandon(task, call)

    def on_peer_hung(self, peer: NodeId) -> None:
        """Do nothing, because the peer will still be waiting for its responses when it resumes."""

    def close(self) -> None:
        self._ready.clear()
        for task, _ in list(self._tasks.values()):
            task.cancel()

    def _serve(self, peer: NodeId, group: GroupId, message: DatabaseCall) -> None:
        """Run a peer's RPC, inline if possible, as for a read under a valid lease."""
        try:
            call = decode_call(
                message.operation, self._kinds, self._node.clock.now_ns() + message.timeout_ms * NS_PER_MS
            )
        except RaftdocError as error:
            # Safety: this runs in the node's cycle, where an exception stops the node.
            log.error("unreadable RPC peer=%s", peer, exc_info=error)
            answer = encode_failure(Request(0, RequestReport()), error)
            self._send(peer, group, [ResponsePiece(message.request_id, 0, len(answer), answer)])
            return
        if call.parent and self._node.tracer is not None and (parent := self._node.tracer.resume(call.parent)):
            span = parent.start_child(f"rpc {call.kind.name}", {GROUP_ATTRIBUTE: group}, "server")
            call = call._replace(request=call.request._replace(span=span))
        if call.is_queued:
            call.request.slot.departure = asyncio.get_running_loop().create_future()
        name = peer, message.request_id
        result: Any
        try:
            if self._node.is_draining:
                raise Draining("this node is stopping")
            is_admitted = self._task_count.admits(group, 1, CALLS_MAX)
            if is_admitted and call.kind.is_patient:
                limit = limit_for(call.user, PATIENT_CALLS_MAX)
                is_admitted = self._feeds.admits_user(call.user, 1 + len(self._ready), limit)
            if not is_admitted:
                raise OverBudget("this node already does as much work for other nodes as it may")
            result = self._perform(group, call)
        except Exception as error:  # noqa: BLE001  # Edge: whatever one request stumbles over ends that request.
            result = error
        if not hasattr(result, "__await__"):
            self._send_response(name, group, call, result)
            return
        task = asyncio.ensure_future(result)
        self._tasks[name] = task, call
        self._task_count.take(group, 1)
        if call.kind.is_patient:
            self._feeds.take(call.user, 1)
        task.add_done_callback(partial(self._on_task_done, name, group, call))

    def _on_task_done(self, name: RpcId, group: GroupId, call: RpcCall, task: asyncio.Future[Any]) -> None:
        del self._tasks[name]
        self._task_count.release(group, 1)
        if call.kind.is_patient:
            self._feeds.release(call.user, 1)
        if task.cancelled():
            if call.request.slot.queue is not None:
                self._node.admission.finish(call.request.slot)
            if call.request.span is not None:
                call.request.span.end("cancelled")
            return
        if call.kind.is_patient and task.exception() is None:
            self._ready[name] = group, call, task.result()
            self._schedule_feed_responses()
        else:
            self._send_response(name, group, call, task.exception() or task.result())

    def _schedule_feed_responses(self) -> None:
        if self._ready and self._sending is None:
            self._sending = asyncio.get_running_loop().call_soon(self._send_feed_responses)

    def _send_feed_responses(self) -> None:
        self._sending, byte_count = None, 0
        while self._ready and byte_count < BYTES_PER_YIELD:
            name = next(iter(self._ready))
            byte_count += self._send_response(name, *self._ready.pop(name))
        self._schedule_feed_responses()

    def _send_response(self, name: RpcId, group: GroupId, call: RpcCall, result: Any) -> int:
        """Start sending a response, and return its encoded size."""
        peer, request_id = name
        if call.request.slot.queue is not None:
            self._node.admission.finish(call.request.slot, has_timed_out=isinstance(result, DeadlineExceeded))
        if call.request.span is not None:
            call.request.span.end(error_type_of(result))
        if isinstance(result, BaseException):
            result = self._to_peer_error(call, result)
        answer = encode_response(call.kind, call.request, result)
        byte_count = len(answer)
        if byte_count <= ANSWER_PIECE_BYTES:
            # A short response is sent immediately, so it does not count against the budget.
            self._node.send(peer, group, ResponsePiece(request_id, 0, byte_count, answer))
            return byte_count
        outgoing = self._outgoing.get(peer)
        if outgoing is None:
            outgoing = self._outgoing[peer] = ResponseSendQueue()
        if not call.kind.is_write:
            held_bytes = sum(each.byte_count for each in self._outgoing.values())
            if held_bytes and held_bytes + len(answer) > ANSWERS_BYTES_MAX:
                limit_mib = ANSWERS_BYTES_MAX // MIB
                detail = f"more than {limit_mib} MiB of long answers would wait to be sent to other nodes"
                answer = encode_response(call.kind, call.request, OverBudget(detail))
        if len(answer) > ANSWER_PIECE_BYTES:
            # Drop the response at its deadline, because a caller that has vanished never acknowledges or cancels it.
            left_s = max(0, call.request.deadline_ns - self._node.clock.now_ns()) / NS_PER_S
            asyncio.get_running_loop().call_later(left_s, self._drop, peer, group, request_id)
        self._send(peer, group, outgoing.add(request_id, answer))
        return byte_count

    def _to_peer_error(self, call: RpcCall, error: BaseException) -> RaftdocError:
        """Return the error to send to the peer. A fatal error stops this node, but not the peer."""
        if isinstance(error, RaftdocError) and not isinstance(error, Fatal):
            return error
        log.error("RPC failed kind=%s database=%s", call.kind.name, call.database, exc_info=error)
        if isinstance(error, Fatal):
            self._node.fail(error)
        outcome: OutcomeKind = "unknown" if call.kind.is_write else "not_applied"
        return RaftdocError(f"an internal error; the log of {self._node.node} has more", outcome=outcome)

    def _on_ack(self, peer: NodeId, group: GroupId, message: ResponsePieceAck) -> None:
        if not message.is_over:
            outgoing = self._outgoing.get(peer)
            if outgoing is not None:
                self._send(peer, group, outgoing.on_ack(message.request_id, message.piece_count))
            return
        if running := self._tasks.get((peer, message.request_id)):
            _abandon(*running)
        self._drop(peer, group, message.request_id)

    def _on_cancel(self, peer: NodeId, _group: GroupId, message: CallCancelled) -> None:
        _, call = self._tasks.get((peer, message.request_id), (None, None))
        if call is not None and call.request.cancellation is not None:
            call.request.cancellation.cancel()

    def _drop(self, peer: NodeId, group: GroupId, request_id: int) -> None:
        """Drop a response that nobody waits for any more."""
        self._ready.pop((peer, request_id), None)
        outgoing = self._outgoing.get(peer)
        if outgoing is not None:
            self._send(peer, group, outgoing.drop(request_id))

    def _send(self, peer: NodeId, group: GroupId, pieces: list[ResponsePiece]) -> None:
        for piece in pieces:
            self._node.send(peer, group, piece)


def _abandon(task: asyncio.Future[Any], call: RpcCall) -> None:
    """Stop an RPC whose caller has left. A write continues if it has begun."""
    if call.request.slot.departure is not None:
        call.request.slot.departure.cancel()
    if not call.kind.is_write:
        task.cancel()
