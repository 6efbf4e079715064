"""The protocol between sender and receiver of a snapshot, and the interface between both and the turn.

    sender                                receiver
    SnapshotBegin  ------------------->   asks the core; a fresh incarnation
                   <-------------------   SnapshotStatus GOING, with the position to continue from
    SnapshotChunk, a window of them  -->  verified, written
                   <-------------------   SnapshotStatus GOING, one per chunk
    SnapshotEnd    ------------------->   digest compared, flushed, installed by one record of the log
                   <-------------------   SnapshotStatus DONE

Frames may be lost, repeated or come in another order: a chunk out of its order is dropped, and the sender goes back to
the position that a status names. A side that hears nothing for long gives up; the core then asks for another stream.

Silence does not show that chunks are lost: the link may be slow. So the sender first puts a marker behind them. That is
the end of a stream that does not exist, which every release answers with UNKNOWN and the same id.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import Protocol

from raftdoc.ids import GroupId, Index, NodeId
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.node.replica import Replica
from raftdoc.raft.snapshots import SnapshotMeta

LOAD_INTERVAL_NS = 250 * NS_PER_MS
LOAD_BYTES_MIN = 32 * 1024
"""A node that applies this much in one interval counts as busy with writes."""
LOAD_HOLD_NS = 2 * NS_PER_S
BURST_NS = 50 * NS_PER_MS
"""A sender may catch up on what it did not send within this time. A tick is half of it."""


class StreamState(IntEnum):
    GOING = 0
    GAP = 1
    """Like GOING, but something is missing or damaged: continue from the given position."""
    BUSY = 2
    """Not now: ask again."""
    UNKNOWN = 3
    """The receiver does not have this stream, or no longer has it: start again."""
    DONE = 4
    """The state is installed, or nothing of it is needed."""
    FAILED = 5
    """The stream has failed."""


class SnapshotHost(Protocol):
    """The interface for the turn."""

    def wanted(self, replica: Replica, peers: Sequence[NodeId]) -> None:
        """Send the state to peers, once there is room for a stream (Ready.snapshots)."""

    def installed(self, replica: Replica, meta: SnapshotMeta) -> None:
        """Put the state that the log has just switched to in force (Ready.installed)."""

    def turn(self, now_ns: int) -> bool:
        """Do a slice of work, shorter than LOOP_BLOCK_MS_MAX; return whether there is more to do at once."""

    def tick(self, now_ns: int) -> None:
        """Let time pass."""

    def floor(self, group: GroupId) -> Index | None:
        """Return the index above which peers that receive, or just received, a snapshot need the log; None if there
        are none."""

    def forget(self, group: GroupId) -> None:
        """Drop everything of a group that leaves this node."""

    def close(self) -> None: ...


class Pace:
    """How fast a node sends snapshots: fast when it has nothing else to do. All its streams share it."""

    def __init__(self, bytes_per_s: int, idle_bytes_per_s: int) -> None:
        self.is_loaded = False
        self._bytes_per_s = bytes_per_s
        self._idle_bytes_per_s = idle_bytes_per_s
        self._free_ns = 0
        """When what was sent so far is paid for."""
        self._measured_ns = 0
        self._applied_bytes = 0
        self._loaded_until_ns = 0

    def measure(self, applied_bytes: int, now_ns: int) -> None:
        """Note how much the node has applied since its start."""
        if now_ns - self._measured_ns < LOAD_INTERVAL_NS:
            return
        if applied_bytes - self._applied_bytes >= LOAD_BYTES_MIN:
            self._loaded_until_ns = now_ns + LOAD_HOLD_NS
        self._measured_ns, self._applied_bytes = now_ns, applied_bytes
        self.is_loaded = now_ns < self._loaded_until_ns

    def may_send(self, now_ns: int) -> bool:
        return now_ns >= self._free_ns

    def sent(self, byte_count: int, now_ns: int) -> None:
        """Note the bytes of keys and values that are sent."""
        rate = self._bytes_per_s if self.is_loaded else self._idle_bytes_per_s
        self._free_ns = max(self._free_ns, now_ns - BURST_NS) + byte_count * NS_PER_S // rate
