"""One machine's disk: the real log on in-memory files, an in-memory engine, and the node's log writer.

Written bytes are visible immediately, and durable once the disk reports completion. After a power cut, the log keeps
any prefix of the writes in flight, plus any sectors of the next write. The engine keeps any prefix of its writes since
the last flush.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from random import Random
from typing import Final

from raftdoc.node.log_writer import LogWriteTicket
from raftdoc.simulation.consensus.disk import MemoryDisk
from raftdoc.simulation.nodes.event_loop import VirtualLoop
from raftdoc.simulation.nodes.plan import MS, NodeRunPlan
from raftdoc.storage.log.log import SharedLog
from raftdoc.storage.memory import MemoryEngine

HUNG_POLL_NS: Final = 100 * MS


class SimulatedEngine(MemoryEngine):
    """An engine that reports each flush."""

    def __init__(self) -> None:
        super().__init__()
        self.on_flushed: Callable[[], None] = lambda: None

    def flush(self) -> None:
        super().flush()
        self.on_flushed()


class Disk(MemoryDisk):
    """The disk of one machine. It survives the restarts of its node."""

    engine: SimulatedEngine

    def __init__(self, loop: VirtualLoop, plan: NodeRunPlan, random: Random) -> None:
        super().__init__(SimulatedEngine(), plan.segment_bytes, plan.log_bytes_max)
        self.slow_until_ns = 0
        self.is_hung = False
        """Whether log writes never finish."""
        self.crashes_on: set[str] = set()
        """The events that make the machine lose power the next time they occur: a write, a flush or an install."""
        self.is_failing = False
        """Whether the next write fails. A process that uses the disk must then stop."""
        self._loop = loop
        self._plan = plan
        self._random = random

    def next_write_latency_ns(self) -> int:
        """Return the duration of the next write."""
        stalled_ns = max(0, self.slow_until_ns - self._loop.now_ns)
        return stalled_ns + int(self._plan.persist_ns * (0.2 + self._random.random()))

    @property
    def has_inline_writes(self) -> bool:
        """Whether a write completes within the node's cycle, as a very fast real write does."""
        return self._plan.has_inline_writes and not self.is_hung and self._loop.now_ns >= self.slow_until_ns

    def fail(self) -> None:
        """Make every write fail with EIO until the process ends. Data already written can still be read."""
        self.is_failing = True
        self.files.fail_writes()

    def heal(self) -> None:
        super().heal()
        self.is_hung = False
        self.slow_until_ns = 0
        self.crashes_on.clear()

    def crash(self, *, loses_power: bool = True) -> None:
        self._lose_unsynced_writes(self._random, loses_power=loses_power)
        self.engine.busy_writes = 0
        self.crashes_on.clear()
        self.is_failing = False


class SimulatedWriter:
    """A node's Persister. It group-commits writes in submission order, with the disk's simulated latency."""

    def __init__(
        self,
        disk: Disk,
        log: SharedLog,
        loop: VirtualLoop,
        *,
        on_done: Callable[[list[LogWriteTicket]], None],
        on_failed: Callable[[OSError], None],
        on_written: Callable[[], None],
    ) -> None:
        """Create a writer. `on_written` is called when bytes are in the file but not yet durable."""
        self._disk = disk
        self._log = log
        self._loop = loop
        self._on_done = on_done
        self._on_failed = on_failed
        self._on_written = on_written
        self._waiting: list[LogWriteTicket] = []
        self._unfinished: deque[LogWriteTicket] = deque()
        self._is_writing = False
        self._has_failed = False

    @property
    def is_idle(self) -> bool:
        return not self._unfinished

    def submit(self, ticket: LogWriteTicket) -> bool:
        self._unfinished.append(ticket)
        self._waiting.append(ticket)
        if self._disk.has_inline_writes and not self._disk.is_failing and ticket is self._unfinished[0]:
            tickets, self._waiting = self._waiting, []
            self._log.write([ticket.pending])
            self._sync_batch(tickets)
            return True
        if not self._is_writing:
            self._is_writing = True
            self._loop.call_soon(self._start_batch)
        return False

    def oldest_submitted_ns(self) -> int | None:
        return self._unfinished[0].submitted_ns if self._unfinished else None

    def close(self) -> None:
        """Write all waiting frames synchronously, because a real node waits for its writer thread here."""
        if self._waiting and not self._has_failed:
            self._log.write([ticket.pending for ticket in self._waiting])
            self._disk.files.make_durable()
            self._waiting = []

    def _start_batch(self) -> None:
        tickets, self._waiting = self._waiting, []
        if self._has_failed or not tickets:
            self._is_writing = False
            return
        try:
            self._log.write([ticket.pending for ticket in tickets])
        except OSError as error:
            self._has_failed = True
            self._loop.call_later_ns(self._disk.next_write_latency_ns(), self._on_failed, error)
            return
        self._loop.call_later_ns(self._disk.next_write_latency_ns(), self._finish_batch, tickets)
        self._on_written()

    def _finish_batch(self, tickets: list[LogWriteTicket]) -> None:
        if self._disk.is_hung:
            self._loop.call_later_ns(HUNG_POLL_NS, self._finish_batch, tickets)
            return
        self._sync_batch(tickets)
        self._on_done(tickets)
        self._is_writing = bool(self._waiting)
        if self._waiting:
            self._loop.call_soon(self._start_batch)

    def _sync_batch(self, tickets: list[LogWriteTicket]) -> None:
        self._disk.files.make_durable()
        for ticket in tickets:
            assert self._unfinished[0] is ticket, "completions come in the order of submission"
            self._unfinished.popleft()
