"""Health checks that run on every tick: diverging clocks, a stalled disk, and a full disk.

Source: breakers L4 and L8 and the disk-full rules of docs/internals/consensus.md.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import NamedTuple

from raftdoc.ids import NodeId
from raftdoc.limits import NS_PER_MS, PEER_SILENCE_MS_MAX, WALL_CLOCK_SKEW_MS_MAX
from raftdoc.node.clock import Clock, ClockWatchdog
from raftdoc.storage.log.log import SharedLog
from raftdoc.telemetry.log import RepeatSuppressor

DISK_CHECK_INTERVAL_NS = 250 * NS_PER_MS
DISK_HUNG_NS = PEER_SILENCE_MS_MAX * NS_PER_MS
STATE_HUNG_NS = 10_000 * NS_PER_MS
"""Longer than the limit for the log, because a healthy engine also stalls writes while it flushes or compacts."""

log = logging.getLogger("raftdoc.node")


class HealthVerdict(NamedTuple):
    is_clock_suspect: bool
    is_wall_clock_skewed: bool
    """True if the wall clock is too far from the peers' clocks to stamp log time. The node then avoids leading."""
    stall_changed: bool | None
    """True if the disk has just started to stall, False if it has just recovered, None if nothing changed."""
    full_changed: bool | None
    is_stopping: bool = False
    """True if the node is draining. It should not take on leadership that it would have to hand over again."""
    unfit: frozenset[NodeId] = frozenset()
    """If the node is stopping or its wall clock is skewed: the peers that would refuse leadership, or hand it back."""
    is_state_hung: bool = False
    """True if the engine has rejected all writes for a long time, so a leader on this node cannot acknowledge any."""

    @property
    def affects_all_replicas(self) -> bool:
        """Whether every awake replica must receive this verdict, even if it has nothing else to do."""
        return self.has_events or self.is_wall_clock_skewed or self.is_stopping

    @property
    def has_events(self) -> bool:
        """Whether this verdict reports an event. Each event is reported only once."""
        return self.is_clock_suspect or self.stall_changed is not None or self.full_changed is not None


class HealthMonitor:
    def __init__(self, clock: Clock, disk: SharedLog, election_timeout_ms: int) -> None:
        self.watchdog = ClockWatchdog(clock)
        self._disk = disk
        self._gate = RepeatSuppressor()
        self._stall_after_ns = election_timeout_ms * NS_PER_MS // 2
        self.is_wall_clock_skewed = False
        self.is_disk_stalled = False
        self.is_disk_hung = False
        """True if a write has been pending so long that the other nodes should not rely on this node."""
        self.is_disk_full = False
        self.has_reserve = False
        """True if the disk is full but can still take deletes: see `disk_reserve`."""
        self.is_state_full: Callable[[], bool] = lambda: False
        """Returns whether the state engine rejects writes for lack of space, however much the disk appears to have.

        A leader in that condition would accept writes and never apply them.
        """
        self.state_refuses_since_ns: int | None = None
        """When the engine started to reject entries, if it has accepted none from any group since."""
        self._is_state_hung = False
        self._next_disk_check_ns = 0
        # Safety: check now. A restarted node receives everything that it missed before its first tick, which would use
        # up the spare disk space.
        self._poll_disk_full()

    def check(self, now_ns: int, oldest_write_ns: int | None, wall_skew_ms: int) -> HealthVerdict:
        """Return what has changed since the last tick.

        `oldest_write_ns` is the start of the oldest unfinished write.
        """
        is_skewed = abs(wall_skew_ms) > WALL_CLOCK_SKEW_MS_MAX
        if is_skewed != self.is_wall_clock_skewed:
            self.is_wall_clock_skewed = is_skewed
            log.warning("wall clock against the others skew_ms=%d avoids_leading=%s", wall_skew_ms, is_skewed)
        is_stalled = oldest_write_ns is not None and now_ns - oldest_write_ns > self._stall_after_ns
        stall_changed = is_stalled if is_stalled != self.is_disk_stalled else None
        self.is_disk_stalled = is_stalled
        if stall_changed and self._gate.should_log("log", "stalled", now_ns):
            # A write counts as finished only when the event loop learns of it, so a lack of CPU looks like a slow disk.
            log.warning(
                "a write to the log takes too long: the disk is slow, or this node is overloaded limit_ms=%d",
                self._stall_after_ns // NS_PER_MS,
            )
        full_changed = self._poll_disk_full_if_due(now_ns)
        is_state_hung = self._is_state_engine_hung(now_ns)
        self.is_disk_hung = is_state_hung or (oldest_write_ns is not None and now_ns - oldest_write_ns > DISK_HUNG_NS)
        return HealthVerdict(
            self.watchdog.detect_divergence(), is_skewed, stall_changed, full_changed, is_state_hung=is_state_hung
        )

    def _is_state_engine_hung(self, now_ns: int) -> bool:
        """Return whether the state engine is hung. A full disk is handled separately."""
        if self.is_disk_full and self.state_refuses_since_ns is not None:
            # Otherwise the engine would count as hung as soon as space is freed, before a write has been retried.
            self.state_refuses_since_ns = now_ns
        since_ns = self.state_refuses_since_ns
        is_hung = since_ns is not None and now_ns - since_ns > STATE_HUNG_NS
        if is_hung and not self._is_state_hung:
            log.warning("the state has taken no write for seconds: this node avoids leading")
        self._is_state_hung = is_hung
        return is_hung

    def _poll_disk_full_if_due(self, now_ns: int) -> bool | None:
        if now_ns < self._next_disk_check_ns:
            return None
        self._next_disk_check_ns = now_ns + DISK_CHECK_INTERVAL_NS
        return self._poll_disk_full()

    def _poll_disk_full(self) -> bool | None:
        """Check the disk. Return whether it is full, or None if that has not changed."""
        is_state_full = self.is_state_full()
        is_full = self._disk.is_disk_full() or is_state_full
        self.has_reserve = is_full and not is_state_full and self._disk.has_reserve()
        if is_full == self.is_disk_full:
            return None
        self.is_disk_full = is_full
        if is_full:
            log.warning("the disk is full: this node refuses writes")
        else:
            log.info("the disk has room again")
        return is_full
