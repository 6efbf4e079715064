"""The messages between Raft nodes, and the entries that they replicate.

All are NamedTuples of msgpack's native types (int, bool, str, bytes, None, tuples of these), so the codec can send them
as arrays without inspecting them. `term` is always first. A request carries the sender's boot_id and the response
echoes it, so that a node can drop responses to its previous run.

Source: dissertation figure 3.1 (AppendEntries, RequestVote), 9.6 (pre-vote), 3.10 (TimeoutNow), 6.4 (ReadIndex).
"""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple, TypeAlias

from raftdoc.ids import BootId, Index, NodeId, Term


class EntryKind(IntEnum):
    NOOP = 0
    COMMANDS = 1
    CONFIGURATION = 2


class Entry(NamedTuple):
    """One log entry. The payload of COMMANDS is a msgpack array of commands, opaque to the core and the log."""

    index: Index  # type: ignore[assignment]  # the field's word wins over tuple.index
    term: Term
    kind: int
    time_ms: int
    """The log time: milliseconds since 1970 on the leader's clock, never less than the previous entry's."""
    payload: bytes


class HardState(NamedTuple):
    """The state that must be durable before a message depends on it. `commit` is a hint, clamped at recovery."""

    term: Term = Term(0)
    vote: NodeId | None = None
    commit: Index = Index(0)


class VoteRequest(NamedTuple):
    """Requests a vote. A pre-vote (`pre`) asks whether a campaign for `term` would succeed, and changes no term."""

    term: Term
    last_index: Index
    last_term: Term
    commit_index: Index
    commit_term: Term
    pre: bool
    forced: bool
    """True for the campaign of a leadership transfer: voters grant it even though the leader is alive."""
    boot_id: BootId


class VoteResponse(NamedTuple):
    term: Term
    granted: bool
    pre: bool
    commit_index: Index
    commit_term: Term
    boot_id: BootId


class AppendEntries(NamedTuple):
    """Replicates entries. Without entries, it is a heartbeat.

    `sent_ns` is the leader's clock, read before the frame was built. The response echoes it, and the lease counts from
    it. `read_round` is the latest ReadIndex round that this message may confirm.
    """

    term: Term
    prev_index: Index
    prev_term: Term
    commit_index: Index
    entries: tuple[Entry, ...]
    sent_ns: int
    read_round: int
    boot_id: BootId


class AppendResponse(NamedTuple):
    """On success, the follower's log is durable and equal to the leader's up to `match_index`.

    On rejection, `conflict_index` is the last index at which the logs may match, and `conflict_term` is the follower's
    term there, so both sides skip whole terms (dissertation 3.5, last part). In a response to a message of an older
    term, the echoed times and indexes are 0: the sender may lead the current term too, and must not mistake it for a
    response to a current append.
    """

    term: Term
    success: bool
    match_index: Index
    prev_index: Index
    conflict_term: Term
    conflict_index: Index
    last_index: Index
    sent_ns: int
    read_round: int
    boot_id: BootId


class HeartbeatResponse(NamedTuple):
    """Sent without waiting for entries to be durable: it acknowledges the leader, not its entries.

    It renews the lease and confirms read rounds, so a follower's slow disk does not cost the leader its lease.
    """

    term: Term
    sent_ns: int
    read_round: int
    boot_id: BootId


class TimeoutNow(NamedTuple):
    """Tells a follower to campaign immediately for term + 1."""

    term: Term
    boot_id: BootId


class ReadIndexRequest(NamedTuple):
    """Requests the index that a follower's linearizable read must wait for. `context` identifies the read."""

    term: Term
    context: int
    boot_id: BootId


class ReadIndexResponse(NamedTuple):
    """The leader's commit index, or 0 if the receiver of the request is not the leader and the read must be retried."""

    term: Term
    context: int
    read_index: Index
    boot_id: BootId


class Quiesce(NamedTuple):
    """A heartbeat that also announces quiescence: the log ends at `last_index`, and all of it is committed."""

    term: Term
    last_index: Index
    last_term: Term
    attempt: int
    sent_ns: int
    read_round: int
    boot_id: BootId


class QuiesceAck(NamedTuple):
    """Confirms that the follower expects no more heartbeats. It is sent in addition to the heartbeat response."""

    term: Term
    attempt: int
    boot_id: BootId


Message: TypeAlias = (
    VoteRequest
    | VoteResponse
    | AppendEntries
    | AppendResponse
    | HeartbeatResponse
    | TimeoutNow
    | ReadIndexRequest
    | ReadIndexResponse
    | Quiesce
    | QuiesceAck
)
