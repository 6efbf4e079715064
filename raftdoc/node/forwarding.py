"""Forwards commands to the leader of their group, and serves the commands that peers forward to this node.

Forwarding takes one hop and is batched: a cycle's small writes for one group share one message. Responses are matched
by request id. The ids start at a random number on each boot, so a response meant for an earlier run matches nothing. If
the link breaks, or the leader hangs and has been replaced, the sent commands immediately fail with an unknown outcome
instead of waiting for their deadline.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from raftdoc.errors import (
    ERROR_CLASSES_BY_CODE,
    DeadlineExceeded,
    DiskFull,
    NotLeader,
    OutcomeUnknown,
    OverBudget,
    RaftdocError,
    Unavailable,
)
from raftdoc.ids import GroupId, NodeId
from raftdoc.limits import ENTRY_BYTES_MAX, KIB, NS_PER_MS, PROPOSALS_WAITING_MAX
from raftdoc.node.admission import check_admission
from raftdoc.node.proposals import Proposal, fail_proposals, split_into_batches
from raftdoc.node.replica import Replica
from raftdoc.node.waiters import ProposalWaiter, TracedWaiter
from raftdoc.primitives.records import FrozenRecord
from raftdoc.primitives.shared_budget import SharedBudget
from raftdoc.statemachine.commands import Op, bulk_size, is_supported, op_of, unwrap_guard
from raftdoc.statemachine.commands.inspection import unwrap_author
from raftdoc.statemachine.commands.ops import (
    BULK_OPS,
    CLAIMING_OPS,
    OP_OFFSET,
    TRANSACTION_ENDING_OPS,
    WRAPPING_OPS,
    decode,
)
from raftdoc.statemachine.outcome import Outcome
from raftdoc.telemetry.tracing import Span
from raftdoc.wire.messages import ForwardRequest, ForwardResponse, HolderForwardRequest, TracedForwardRequest

Responder = Callable[[NodeId, GroupId, ForwardResponse], None]
ForwardMessage = ForwardRequest | TracedForwardRequest | HolderForwardRequest

SMALL_WRITE_BYTES_MAX: Final = 16 * KIB
"""A bulk command with a single document shares a message with other writes if it is at most this large."""
TWO_PHASE_OPS: Final = TRANSACTION_ENDING_OPS | CLAIMING_OPS | {Op.PREPARE.number, Op.REGISTER_KEY.number}


class PendingForward(FrozenRecord, frozen=True):
    peer: NodeId
    group: GroupId
    proposals: list[Proposal]


class CommandForwarder:
    """The sending side: commands on their way to a leader on another node."""

    def __init__(self, first_request_id: int) -> None:
        self._next_id = first_request_id
        self.queued: dict[tuple[NodeId, GroupId, str, bool], list[Proposal]] = {}
        """By leader, group and ticket, and by whether the op is in TWO_PHASE_OPS.

        The responses to a message are sent together. So a write that a hold may delay must not share its message with
        a command that the holder needs: the holder's own, or a step of a transaction whose locks it waits for.
        """
        self._sent: dict[int, PendingForward] = {}
        self.waiting = SharedBudget()
        """The number of commands of each group that are queued or awaiting a response.

        A timed-out command still counts while other commands in its message are waiting.
        """

    def add(self, peer: NodeId, group: GroupId, proposal: Proposal) -> None:
        """Queue a command for the leader; it is sent with the next cycle.

        Raises:
            OverBudget: too many commands are waiting.
        """
        if not self.waiting.admits(group, 1, PROPOSALS_WAITING_MAX):
            raise OverBudget("too many writes wait for leaders on other nodes")
        self.waiting.take(group, 1)
        op = proposal.command[OP_OFFSET]
        is_step = (op_of(proposal.command) if op in WRAPPING_OPS or op == Op.GUARDED else op) in TWO_PHASE_OPS
        self.queued.setdefault((peer, group, proposal.ticket, is_step), []).append(proposal)

    def take_messages(self, now_ns: int) -> list[tuple[NodeId, GroupId, ForwardMessage]]:
        """Return this cycle's messages.

        There is one per leader and group, or more if the commands or their responses are large.
        """
        queued, self.queued = self.queued, {}
        return [
            (peer, group, self._build_message(peer, group, proposals, now_ns))
            for (peer, group, _, _), waiting in queued.items()
            for proposals in split_into_batches(waiting, command_weight)
        ]

    def _build_message(self, peer: NodeId, group: GroupId, proposals: list[Proposal], now_ns: int) -> ForwardMessage:
        self._next_id += 1
        self._sent[self._next_id] = PendingForward(peer, group, proposals)
        timeout_ms = max(1, (max(proposal.deadline_ns for proposal in proposals) - now_ns) // NS_PER_MS)
        commands = tuple(proposal.command for proposal in proposals)
        request = ForwardRequest(self._next_id, group, commands, timeout_ms)
        parents = [each.waiter.on_forwarded(peer) if type(each.waiter) is TracedWaiter else b"" for each in proposals]
        if proposals[0].ticket:
            return HolderForwardRequest(request, tuple(parents), proposals[0].ticket)
        return TracedForwardRequest(request, tuple(parents)) if any(parents) else request

    def on_response(self, message: ForwardResponse) -> None:
        """Pass each outcome to its waiter. A response that nobody waits for is dropped."""
        sent = self._sent.pop(message.request_id, None)
        if sent is None:
            return
        self.waiting.release(sent.group, len(sent.proposals))
        for proposal, answer in zip(sent.proposals, message.outcomes, strict=True):
            if proposal.waiter.done():
                continue
            if answer[0] == OUTCOME:
                proposal.waiter.set_result(Outcome(*answer[1]))
            else:
                proposal.waiter.set_exception(_decode_error(sent.group, *answer[1]))

    def on_peer_unreachable(self, peer: NodeId) -> None:
        """Fail the commands that were sent to the peer: the link broke, so their outcome is unknown."""
        error = OutcomeUnknown(f"the link to {peer} broke after the write was sent")
        for request_id in [key for key, sent in self._sent.items() if sent.peer == peer]:
            self._fail_request(request_id, error)

    def on_peer_hung(self, peer: NodeId, has_other_leader: Callable[[GroupId, NodeId], bool]) -> None:
        """Fail the commands sent to a hung peer, in those groups where another node now leads and can take a retry."""
        for request_id, sent in list(self._sent.items()):
            if sent.peer == peer and has_other_leader(sent.group, peer):
                self._fail_request(request_id, OutcomeUnknown(f"{peer} stopped answering after the write was sent"))

    def is_waiting_for(self, peer: NodeId) -> bool:
        return any(sent.peer == peer for sent in self._sent.values())

    def fail_expired(self, now_ns: int) -> None:
        """Fail the commands whose deadline has passed."""
        for request_id, sent in list(self._sent.items()):
            if expired := [each for each in sent.proposals if each.deadline_ns <= now_ns or each.waiter.done()]:
                error = DeadlineExceeded("the leader did not answer in time", outcome="unknown")
                fail_proposals(expired, error)
                if len(expired) == len(sent.proposals):
                    self._fail_request(request_id, error)

    def close(self, error: RaftdocError) -> None:
        for proposals in self.queued.values():
            fail_proposals(proposals, error)
        unknown = OutcomeUnknown("this node stopped before the leader answered")
        for sent in self._sent.values():
            fail_proposals(sent.proposals, unknown)
        self.queued, self._sent, self.waiting = {}, {}, SharedBudget()

    def _fail_request(self, request_id: int, error: RaftdocError) -> None:
        sent = self._sent.pop(request_id)
        self.waiting.release(sent.group, len(sent.proposals))
        fail_proposals(sent.proposals, error)


def command_weight(command: bytes) -> int:
    """Return the weight of a command in bytes, by which commands are split into messages.

    A command whose response contains a document gets its own message, because all responses to a message must fit into
    one frame. A chunk of a bulk also gets its own, because the leader may throttle it, and the responses to a message
    are sent together.
    """
    size = len(command)
    if size >= ENTRY_BYTES_MAX:
        return size
    if command[OP_OFFSET] == Op.AUTHORED:
        command = unwrap_author(command)
    if command[OP_OFFSET] == Op.FOLLOWING:
        return ENTRY_BYTES_MAX
    command = unwrap_guard(command)
    if command[OP_OFFSET] in BULK_OPS:
        return ENTRY_BYTES_MAX if size > SMALL_WRITE_BYTES_MAX or bulk_size(command)[1] > 1 else size
    return ENTRY_BYTES_MAX if command[OP_OFFSET] == Op.MODIFY and decode(command).answer else size


OUTCOME, ERROR = 0, 1


class IncomingForward:
    """The receiving side: the commands of one Forward. The response is sent once all of them have an outcome."""

    __slots__ = ("_answer", "_answers", "_left", "_peer", "_request", "_ticket")

    def __init__(self, peer: NodeId, request: ForwardRequest, answer: Responder, ticket: str = "") -> None:
        self._ticket = ticket
        self._peer = peer
        self._request = request
        self._answer = answer
        self._answers: list[tuple[int, tuple[object, ...]] | None] = [None] * len(request.commands)
        self._left = len(request.commands)

    def create_waiters(self) -> list[ProposalWaiter]:
        return [IncomingForwardWaiter(self, position) for position in range(self._left)]

    def reject_all(self, error: RaftdocError) -> None:
        for waiter in self.create_waiters():
            waiter.set_exception(error)

    def propose(
        self, replica: Replica | None, now_ns: int, *, is_draining: bool, parents: Sequence[Span | None] = ()
    ) -> bool:
        """Queue the commands on the leader's replica, and return whether that succeeded. If not, reject all of them.

        `parents` has the span of each command, or is empty if none is traced.
        """
        request = self._request
        try:
            if replica is None:
                raise NotLeader(request.group, None)
            check_admission(replica, is_draining=is_draining)
            if not all(map(is_supported, request.commands)):
                # Safety: applying an unknown command stops the node, so such a command must never enter the log.
                raise Unavailable(
                    "the leader runs an older release that does not know this command; finish the upgrade of the "
                    "cluster"
                )
        except (Unavailable, DiskFull) as error:
            self.reject_all(error)
            return False
        deadline_ns = now_ns + request.timeout_ms * NS_PER_MS
        waiters = self.create_waiters()
        if len(parents) == len(waiters):
            waiters = [
                waiter if parent is None else TracedWaiter(waiter, parent, request.group)
                for waiter, parent in zip(waiters, parents, strict=True)
            ]
        for command, waiter in zip(request.commands, waiters, strict=True):
            replica.proposals.add(Proposal(command, waiter, deadline_ns, self._ticket))
        return True

    def has_outcome(self, position: int) -> bool:
        return self._answers[position] is not None

    def set_outcome(self, position: int, answer: tuple[int, tuple[object, ...]]) -> None:
        assert self._answers[position] is None, (position, self._answers[position])
        self._answers[position] = answer
        self._left -= 1
        if self._left == 0:
            request = self._request
            self._answer(
                self._peer, request.group, ForwardResponse(request.request_id, tuple(filter(None, self._answers)))
            )


class IncomingForwardWaiter:
    """A Waiter that sends its result back to the forwarding node."""

    __slots__ = ("_position", "_served")

    def __init__(self, served: IncomingForward, position: int) -> None:
        self._served = served
        self._position = position

    def done(self) -> bool:
        return self._served.has_outcome(self._position)

    def set_result(self, result: Outcome, /) -> None:
        self._served.set_outcome(self._position, (OUTCOME, tuple(result)))

    def set_exception(self, exception: BaseException, /) -> None:
        assert isinstance(exception, RaftdocError), exception
        self._served.set_outcome(self._position, (ERROR, _encode_error(exception)))


def _encode_error(error: RaftdocError) -> tuple[object, ...]:
    """Return (code, detail, outcome, hint). The hint is the leader for NotLeader, and None for other errors."""
    hint = error.leader if isinstance(error, NotLeader) else None
    return (error.code, error.detail, error.outcome, hint)


def _decode_error(group: GroupId, code: str, detail: str, outcome: str, hint: str | None) -> RaftdocError:
    """Rebuild the error that the leader returned. An error code unknown to this release is preserved in the message."""
    if code == NotLeader.code:
        return NotLeader(group, NodeId(hint) if hint else None)
    if code == DeadlineExceeded.code:
        return DeadlineExceeded(detail, outcome="unknown" if outcome == "unknown" else "not_applied")
    if code == OutcomeUnknown.code:
        return OutcomeUnknown(detail)
    cls = ERROR_CLASSES_BY_CODE.get(code)
    if outcome == "not_applied" and cls is not None and issubclass(cls, Unavailable | DiskFull):
        return cls(detail)
    if outcome == "not_applied":
        return Unavailable(f"{code}: {detail}")
    return OutcomeUnknown(f"{code}: {detail}")
