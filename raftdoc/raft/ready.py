"""The core's output: the work that the host must do, collected since the last call to `Raft.take_ready`."""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

from raftdoc.ids import Index, NodeId, Term
from raftdoc.primitives.records import FrozenRecord, Record, factory
from raftdoc.raft.messages import Entry, HardState, Message
from raftdoc.raft.settings import Configuration
from raftdoc.raft.snapshots import LogReset, SnapshotMeta


class Role(Enum):
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre_candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class RejectReason(Enum):
    NOT_LEADER = "not_leader"
    TRANSFERRING = "transferring"
    OVER_BUDGET = "over_budget"
    DISK = "disk"
    """The disk is full."""
    DISK_STALLED = "disk_stalled"
    NO_TARGET = "no_target"
    """No voter, or not the requested one, can take over the leadership."""
    INVALID = "invalid"
    """A membership without a voter, or with a node named twice."""
    CHANGE_PENDING = "change_pending"
    """The previous membership change has not finished. Only one may run at a time."""
    NOT_READY = "not_ready"
    """The leader has not yet committed an entry of its own term."""
    NOT_CAUGHT_UP = "not_caught_up"
    """A new voter is not a learner that has caught up. The host also uses this for a transfer target that lags."""


class Rejection(NamedTuple):
    """Why a proposal was rejected. The proposal is not in any log."""

    reason: RejectReason
    leader: NodeId | None
    """The leader as far as this node knows. During a leadership transfer, that is still this node."""


class LogMark(FrozenRecord, frozen=True):
    """The term and the end of the log when a persist task was handed out. The task makes only that much durable."""

    term: Term
    last_index: Index


class RoleChange(NamedTuple):
    role: Role
    term: Term
    leader: NodeId | None


class MembershipEvent(NamedTuple):
    """Reports that the configuration in force has changed, or has been committed."""

    configuration: Configuration
    index: Index  # type: ignore[assignment]  # the field's word wins over tuple.index
    is_committed: bool


class PersistTask(Record):
    """One atomic record of the log. Tasks are durable in the order they were handed out."""

    hard_state: HardState | None
    truncate_from: Index | None
    """Entries from here on are discarded before `entries` are added."""
    entries: tuple[Entry, ...]
    messages_after: list[tuple[NodeId, Message]]
    """Messages that may be sent only after this task is durable (P1-P3)."""
    mark: LogMark
    reset: LogReset | None = None
    """Restarts the log after a snapshot. It applies after the truncation and before `entries`."""


class Ready(Record):
    messages: list[tuple[NodeId, Message]] = factory(list)
    """Messages that may be sent immediately (P4)."""
    persist: PersistTask | None = None
    entries: list[Entry] = factory(list)
    """The next entries to apply. They are committed, and durable on this node (P7)."""
    reads: list[tuple[int, Index]] = factory(list)
    """(context, read_index) of confirmed reads. Each may be served once applied >= read_index."""
    failed_reads: list[int] = factory(list)
    truncated_from: Index | None = None
    role: RoleChange | None = None
    membership: MembershipEvent | None = None
    snapshots: list[NodeId] = factory(list)
    """Peers that need a snapshot. The host must call `on_snapshot_status` once for each."""
    installed: SnapshotMeta | None = None
    """A snapshot that has been installed. Entries that were handed out earlier must no longer be applied."""
