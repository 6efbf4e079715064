"""The messages between nodes other than Raft's, and the table that numbers every message.

All are NamedTuples of msgpack's own types; an array inside a message is a tuple. The codec reads their annotations, so
it encodes and checks new fields here and in `raftdoc.raft.messages` without any other change.

Two nodes use the highest wire version that both know, and nothing newer passes on their link. To add a message:

1. Add a class and its number below. The fields of a released message never change, so a new format needs a new message.
2. List the wire version that introduces it in MESSAGE_VERSIONS. On a link of a lower version it is dropped, as if it
   were lost.
3. Send it only from the cluster version that introduces it (`raftdoc.levels`). From then on, every link supports that
   wire version.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple, NewType, TypeAlias

from raftdoc.ids import BootId, ClusterId, GroupId, Index, NodeId, StoreId, Term
from raftdoc.raft import Configuration
from raftdoc.raft import messages as raft

ReadRound = NewType("ReadRound", int)
"""The number of a ReadIndex round, counted from 0 in each term."""

WIRE_VERSION_MIN: Final = 6
WIRE_VERSION_MAX: Final = 7
"""The wire versions that this code supports. Two nodes use the highest one that both support."""


# The handshake of a link: the dialling node sends, the dialled node receives ---------------------


class Hello(NamedTuple):
    """Message 1, from the dialling to the dialled node. It only states an identity; `HandshakeProof` proves it."""

    cluster: ClusterId
    node: NodeId
    store_id: StoreId
    boot_id: BootId
    peer: NodeId
    """The node that the caller expects at this address."""
    address: str
    """The address `host:port` at which others reach the caller. Empty if the address has not changed."""
    lane: int
    nonce: bytes


class Challenge(NamedTuple):
    """Message 2, from the dialled to the dialling node. It only states an identity; `Welcome` proves it."""

    cluster: ClusterId
    node: NodeId
    store_id: StoreId
    boot_id: BootId
    version: int
    """The wire version of this link."""
    nonce: bytes


class HandshakeProof(NamedTuple):
    """Message 3, from the dialling to the dialled node: an HMAC-SHA256 of both bodies above, keyed by the secret."""

    mac: bytes
    """During a rotation, this field and `Welcome.mac` can hold the concatenated HMACs of two secrets."""


class BootstrapProof(NamedTuple):
    """Message 3 from a node that is about to bootstrap a cluster."""

    mac: bytes
    """As in `HandshakeProof`, with `founders` appended to the two bodies."""
    founders: bytes
    """A digest of the ids of all initial nodes."""


class Welcome(NamedTuple):
    """Message 4, from the dialled to the dialling node: the dialled side's proof. Frames of messages may follow."""

    mac: bytes


class ConnectionRefusal(NamedTuple):
    """Sent instead of message 2 or 4, or later by either side. Its format is the same in every wire version."""

    code: str
    detail: str


# Between nodes ----------------------------------------------------------------------------------


class ForwardRequest(NamedTuple):
    """Commands for a group that the receiver leads, in the order of their arrival."""

    request_id: int
    group: GroupId
    commands: tuple[bytes, ...]
    timeout_ms: int


class TracedForwardRequest(NamedTuple):
    """A ForwardRequest in which some commands are traced."""

    request: ForwardRequest
    parents: tuple[bytes, ...]
    """For each command, its packed parent span (`raftdoc.telemetry.tracing`), or b"" if it is not traced."""


class HolderForwardRequest(NamedTuple):
    """Like TracedForwardRequest, for the command of a writer that has locked documents in the leader's wait table.

    `ticket` identifies the writer, so that the command does not wait for the writer's own locks.
    """

    request: ForwardRequest
    parents: tuple[bytes, ...]
    ticket: str


class ForwardResponse(NamedTuple):
    """One result per command of the Forward: (0, the fields of an Outcome) or (1, (code, detail, outcome, hint))."""

    request_id: int
    outcomes: tuple[tuple[int, tuple[Any, ...]], ...]


class Ping(NamedTuple):
    """A periodic probe. `applied` holds the sender's applied index for each group that it hosts.

    If the sender has many quiescent groups, each Ping lists only some of them: see `raftdoc.node.patrol`.
    """

    sent_ns: int
    """The send time on the sender's own clock. The Pong echoes it."""
    wall_ms: int
    applied: tuple[tuple[GroupId, Index], ...]


class Pong(NamedTuple):
    """The response to a Ping. `commits` holds the commit index of each group that the responder leads under a lease."""

    sent_ns: int
    wall_ms: int
    commits: tuple[tuple[GroupId, Index], ...]


class NodeHeartbeat(NamedTuple):
    """Replaces the heartbeats of the sender's quiescent groups, and the responses to them."""

    is_disk_stalled: bool
    """If True, the sender does not count as live, so that its followers are free to elect another leader (L8)."""


class QuiescentIndexes(NamedTuple):
    """A further response to a Ping: the last log index of each of the Ping's groups that is quiescent on the sender."""

    sent_ns: int
    last_indexes: tuple[tuple[GroupId, Index], ...]


class HeartbeatBatch(NamedTuple):
    """Empty appends for all groups that the sender leads and the receiver follows, stored as columns.

    Each row stands for one `AppendEntries` with these fields. The message belongs to no group: it is sent as group 0.
    """

    sent_ns: int
    boot_id: BootId
    groups: tuple[GroupId, ...]
    terms: tuple[Term, ...]
    prev_indexes: tuple[Index, ...]
    prev_terms: tuple[Term, ...]
    commit_indexes: tuple[Index, ...]
    read_rounds: tuple[ReadRound, ...]


class HeartbeatResponseBatch(NamedTuple):
    """The responses to Heartbeats, stored as columns. Each row stands for one `HeartbeatResponse` with these fields."""

    sent_ns: int
    boot_id: BootId
    groups: tuple[GroupId, ...]
    terms: tuple[Term, ...]
    read_rounds: tuple[ReadRound, ...]


class FullyReplicatedIndex(NamedTuple):
    """The leader reports the index up to which every member of the group holds the log durably."""

    index: Index  # type: ignore[assignment]  # the field's word wins over tuple.index


class CommitNotifyRequest(NamedTuple):
    """A request on the sender is waiting for the group's commits. For `for_ms`, the leader reports them immediately."""

    for_ms: int


class StateDigest(NamedTuple):
    """The digest of the sender's state after the entry at index, as (name, hex) pairs."""

    index: Index  # type: ignore[assignment]  # the field's word wins over tuple.index
    digest: tuple[tuple[str, str], ...]


class VotePromise(NamedTuple):
    """How long the sender refuses votes after hearing from a leader. The leases of other nodes depend on this."""

    for_ms: int


class ReplicaLoads(NamedTuple):
    """The sizes and the CPU load of the sender's replicas."""

    free_bytes: int
    """The free space on the sender's disk."""
    replicas: tuple[tuple[GroupId, int, int, int], ...]
    """Rows of (group, document bytes, CPU for applying entries, CPU for serving clients), in millionths of a core."""
    leads: tuple[GroupId, ...] = ()
    """The groups that the sender leads. A Pong lists only those with a lease, and a node may not use leases at all."""


class GroupCall(NamedTuple):
    """A request to a group's replica on the receiver, which should be the leader. `act` is one of `GroupAction`."""

    request_id: int
    act: int
    voters: tuple[NodeId, ...]
    learners: tuple[NodeId, ...]
    """For CHANGE: all members that the group should have."""
    target: NodeId | None
    """For TRANSFER: the node that should lead, or None to let the leader choose."""


class GroupResponse(NamedTuple):
    """The result of a GroupCall, and the state of the group after it, as its leader knows it."""

    request_id: int
    code: str
    """`ok`, `not_leader` (with `leader` set if it is known), or the reason for the rejection."""
    leader: NodeId | None
    term: Term
    commit_index: Index
    voters: tuple[NodeId, ...]
    voters_outgoing: tuple[NodeId, ...]
    learners: tuple[NodeId, ...]
    is_settled: bool
    """True if the configuration is committed and not joint, and an entry of the leader's own term is committed."""
    progress: tuple[tuple[NodeId, Index, str], ...]
    """For each other member: its match index, and for a learner whether it is ready to vote (`CatchUpStatus`)."""


class DatabaseCall(NamedTuple):
    """An RPC that requests a database operation from a node with a replica of the group.

    `raftdoc.routing.rpc` encodes the operation.
    """

    request_id: int
    operation: bytes
    timeout_ms: int


class ResponsePiece(NamedTuple):
    """One piece of the response to a DatabaseCall. `sequence` counts from 0."""

    request_id: int
    sequence: int
    total_bytes: int
    """The size of the whole response."""
    data: bytes


class ResponsePieceAck(NamedTuple):
    """Acknowledges the number of consecutive pieces that the caller has received.

    `is_over` means that the caller wants no more pieces, so the receiver can cancel a read.
    """

    request_id: int
    piece_count: int
    is_over: bool


class CallCancelled(NamedTuple):
    """Cancels a writing DatabaseCall before its next step. Its response is still sent, and says how far it got."""

    request_id: int


class Saturated(NamedTuple):
    """Sent with each Ping while the sender has no CPU time to spare: see `raftdoc.node.admission`."""


class SnapshotBegin(NamedTuple):
    """The leader of `term` offers a snapshot. When resent, it asks for the receiver's progress."""

    stream: int
    """A random id that identifies one pinned state and one peer."""
    term: Term
    index: Index  # type: ignore[assignment]  # the field's word wins over tuple.index
    index_term: Term
    configuration: Configuration
    """The configuration in force at index."""
    time_ms: int
    """The log time at index."""
    state_format: int
    """The format of the keys and values. A receiver that does not support it rejects the snapshot."""
    boot_id: BootId


class SnapshotChunk(NamedTuple):
    """`data` is one chunk of `raftdoc.storage.snapshot`. `sequence` counts from 0 in each stream."""

    stream: int
    sequence: int
    pair_count: int
    raw_bytes: int
    checksum: int
    data: bytes


class SnapshotEnd(NamedTuple):
    """All chunks have been sent. `digest` is the state digest of the sender's machine, as (name, text) pairs."""

    stream: int
    chunk_count: int
    digest: tuple[tuple[str, str], ...]


class SnapshotAbort(NamedTuple):
    """The sender ends its stream early."""

    stream: int


class SnapshotStatus(NamedTuple):
    """The receiver's response: the state of the stream, and its progress."""

    stream: int
    state: int
    """One of `StreamState`."""
    chunk_count: int
    """The number of consecutive chunks written."""
    after: bytes
    """The last key written, without its scope. The stream continues after it."""


class VersionCall(NamedTuple):
    """Ask a node which release it runs, and have it prepare for a cluster version: see `raftdoc.cluster.releases`."""

    request_id: int
    level: int
    """The receiver raises its data directory to this cluster version's format before it responds. 0 skips that."""


class VersionResponse(NamedTuple):
    request_id: int
    release: str
    level_max: int
    """The highest cluster version that the responding node supports."""
    disk_format: int
    """The durable format version of the responding node's data directory."""


class LinkProbe(NamedTuple):
    """Tests one path, direct or through a relay. The target echoes it along that path: see `raftdoc.node.relays`."""

    source: NodeId
    target: NodeId
    identity: tuple[StoreId, BootId, str, int]
    """What `source` would state in a handshake: store id, boot id, address and highest wire version."""
    boot_id: BootId
    """The run of the probing node. The echo repeats this field and the next two."""
    round: int
    sent_ns: int
    echoed_ns: int | None = None
    """None in a probe. In its echo, the time on the clock of the echoing node."""


class Envelope(NamedTuple):
    """A message that travels through a relay. `body` is encoded like the body of a frame from source to target."""

    source: NodeId
    target: NodeId
    source_boot_id: BootId
    target_boot_id: BootId
    sent_ns: int
    """The send time on the target's clock, as estimated from the echoes of probes."""
    is_bulk: bool
    """Whether both hops use the bulk lane."""
    body: bytes


class RelayFailed(NamedTuple):
    """The sender may have lost messages that it was relaying from the receiver to `target`."""

    target: NodeId


class LinkReset(NamedTuple):
    """The sender has abandoned a path to the receiver, and the requests in flight between them."""


class ClockReading(NamedTuple):
    """A reading of the sender's hybrid logical clock (`raftdoc.node.cluster_clock`). It comes first in its frame.

    This message is sent even before the cluster reaches version 7, so that the nodes' clocks already agree when the
    first snapshot read needs them.
    """

    time: int


class ClockRequest(NamedTuple):
    """Asks for a reading of the receiver's hybrid logical clock, so that a snapshot can include its latest writes."""

    round: int


class ClockResponse(NamedTuple):
    round: int
    time: int


HandshakeMessage: TypeAlias = Hello | Challenge | HandshakeProof | BootstrapProof | Welcome | ConnectionRefusal

MESSAGE_NUMBERS: Final[Mapping[int, type[tuple[Any, ...]]]] = MappingProxyType(
    {
        1: raft.VoteRequest,
        2: raft.VoteResponse,
        3: raft.AppendEntries,
        4: raft.AppendResponse,
        5: raft.HeartbeatResponse,
        6: raft.TimeoutNow,
        7: raft.ReadIndexRequest,
        8: raft.ReadIndexResponse,
        9: raft.Quiesce,
        10: raft.QuiesceAck,
        32: ForwardRequest,
        33: ForwardResponse,
        34: Ping,
        35: Pong,
        36: FullyReplicatedIndex,
        37: StateDigest,
        38: SnapshotBegin,
        39: SnapshotChunk,
        40: SnapshotEnd,
        41: SnapshotAbort,
        42: SnapshotStatus,
        43: HeartbeatBatch,
        44: HeartbeatResponseBatch,
        45: NodeHeartbeat,
        46: QuiescentIndexes,
        47: TracedForwardRequest,
        48: GroupCall,
        49: GroupResponse,
        50: VersionCall,
        51: VersionResponse,
        52: DatabaseCall,
        53: ResponsePiece,
        54: ResponsePieceAck,
        55: CommitNotifyRequest,
        56: ReplicaLoads,
        57: CallCancelled,
        58: VotePromise,
        59: LinkProbe,
        60: Envelope,
        61: RelayFailed,
        62: LinkReset,
        63: Saturated,
        64: HolderForwardRequest,
        65: ClockReading,
        66: ClockRequest,
        67: ClockResponse,
    }
)
"""The messages that a MESSAGES frame may contain. A number is never reused for another message."""

MESSAGE_VERSIONS: Final[Mapping[type[tuple[Any, ...]], int]] = MappingProxyType(
    {ClockReading: 7, ClockRequest: 7, ClockResponse: 7}
)
"""The wire version that introduced each message, for those that are newer than WIRE_VERSION_MIN."""

HANDSHAKE_NUMBERS: Final[Mapping[int, type[tuple[Any, ...]]]] = MappingProxyType(
    {1: Hello, 2: Challenge, 3: HandshakeProof, 4: Welcome, 5: ConnectionRefusal, 6: BootstrapProof}
)
"""The messages that a HANDSHAKE frame may contain."""
