"""Makes the log durable, with one blocking call for each group commit.

Normally a thread does the writing. The event loop hands it frames and continues. While the disk is busy, more frames
queue up, and the next call writes them all. Completions return to the loop in order.

A handoff wakes two threads, which then compete for the GIL. That was measured at more than half of the CPU time of an
isolated write, and a third of its latency. So if no write is in flight, the frame is small and the disk is fast, the
loop writes inline and blocks for 0.2 to 0.5 ms. A disk counts as fast if its recent small writes averaged at most
LOG_LOOP_WRITE_MEAN_US_MAX.

After any write that takes longer than LOG_LOOP_WRITE_US_MAX, the thread does all writes for LOG_LOOP_WRITE_PAUSE times
that duration. So a disk that stays slow does not block the loop again, and a disk with latency spikes blocks it only
for a bounded share of the time. The pause is proportional, because about one write in a few hundred is slow on any
disk.

Sources: section 10.2.1 of the Raft dissertation, and the FIFO of persist tasks in docs/internals/consensus.md.
"""

from __future__ import annotations

import asyncio
import queue
import threading
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from raftdoc.ids import GroupId
from raftdoc.limits import (
    LOG_LOOP_WRITE_BYTES_MAX,
    LOG_LOOP_WRITE_MEAN_US_MAX,
    LOG_LOOP_WRITE_PAUSE,
    LOG_LOOP_WRITE_US_MAX,
    NS_PER_US,
)
from raftdoc.primitives.records import FrozenRecord
from raftdoc.raft import PersistTask
from raftdoc.storage.log.log import LogRecord, PendingWrite

MOVING_AVERAGE_WRITES = 8
"""The approximate window of the moving average, in small writes."""


class LogWriteTicket(FrozenRecord, frozen=True):
    """One cycle's frame on its way to the disk, and the messages and tasks that wait for it."""

    pending: PendingWrite
    notes: Sequence[Any]
    submitted_ns: int

    @property
    def byte_count(self) -> int:
        return self.pending.stop - self.pending.offset


class WritableLog(Protocol):
    """The part of SharedLog that makes frames durable."""

    @property
    def fsync_ns_total(self) -> int: ...

    def write(self, pending: Sequence[PendingWrite]) -> None: ...


class Persister(Protocol):
    """The log writer interface that the cycle needs. The simulator implements it without a thread."""

    def submit(self, ticket: LogWriteTicket) -> bool:
        """Submit a frame. Return True if it is already durable, in which case no completion callback follows."""

    def oldest_submitted_ns(self) -> int | None: ...

    def close(self) -> None: ...


def build_persist_record(group: GroupId, task: PersistTask) -> LogRecord:
    """Return the log record that makes a core's persist task durable atomically (P6)."""
    reset = task.reset
    return LogRecord(
        group,
        truncate_from=task.truncate_from,
        compacted=None if reset is None else (reset.index, reset.index_term),
        entries=task.entries,
        hard_state=task.hard_state,
        configuration=None if reset is None else reset.configuration,
        incarnation=None if reset is None else reset.incarnation,
    )


class LogWriter:
    """Writes tickets in the order of `submit`: inline if they are small and the disk is fast, else in a thread.

    `on_done` is called on the event loop with the tickets that became durable together, except those for which `submit`
    returned True. `on_failed` is called once with the disk error, and nothing is written after that (P9: a failed fsync
    is never retried).
    """

    def __init__(
        self,
        log: WritableLog,
        loop: asyncio.AbstractEventLoop,
        *,
        on_done: Callable[[list[LogWriteTicket]], None],
        on_failed: Callable[[OSError], None],
    ) -> None:
        self._log = log
        self._loop = loop
        self._on_done = on_done
        self._on_failed = on_failed
        self._queue: queue.SimpleQueue[LogWriteTicket | None] = queue.SimpleQueue()
        self._unfinished: deque[LogWriteTicket] = deque()
        self._fsync_ns = log.fsync_ns_total
        self._mean_ns = 0
        """The moving average duration of recent small writes, both inline and in the thread."""
        self._quick_from_ns = 0
        """After a slow write, all frames are written by the thread until this time."""
        self._thread = threading.Thread(target=self._run, name="log-writer", daemon=True)
        self._thread.start()

    def submit(self, ticket: LogWriteTicket) -> bool:
        """Write a frame, or queue it. Called on the loop."""
        is_first = not self._unfinished
        self._unfinished.append(ticket)
        if is_first and self._can_write_inline(ticket):
            return self._write_inline(ticket)
        self._queue.put(ticket)
        return False

    def oldest_submitted_ns(self) -> int | None:
        """Return the submit time of the oldest frame that is not yet durable, or None if all frames are durable."""
        return self._unfinished[0].submitted_ns if self._unfinished else None

    def close(self) -> None:
        """Write what is queued and end the thread. Blocks until then."""
        self._queue.put(None)
        self._thread.join()

    def _can_write_inline(self, ticket: LogWriteTicket) -> bool:
        """Return whether writing this frame inline, with nothing queued, would block the loop only briefly."""
        return (
            ticket.submitted_ns >= self._quick_from_ns
            and self._mean_ns <= LOG_LOOP_WRITE_MEAN_US_MAX * NS_PER_US
            and ticket.pending.roll is None
            and ticket.byte_count <= LOG_LOOP_WRITE_BYTES_MAX
        )

    def _write_inline(self, ticket: LogWriteTicket) -> bool:
        try:
            self._log.write([ticket.pending])
        except OSError as error:
            # Leave the ticket unfinished and stop the thread. Later tickets queue up after it, and are never written.
            self._queue.put(None)
            self._loop.call_soon(self._on_failed, error)
            return False
        self._mark_durable([ticket])
        return True

    def _run(self) -> None:
        while True:
            tickets, is_last = self._wait_for_tickets()
            if tickets:
                try:
                    self._log.write([ticket.pending for ticket in tickets])
                except OSError as error:
                    self._loop.call_soon_threadsafe(self._on_failed, error)
                    return
                self._loop.call_soon_threadsafe(self._on_written, tickets)
            if is_last:
                return

    def _wait_for_tickets(self) -> tuple[list[LogWriteTicket], bool]:
        """Wait for a ticket, and take all that are queued. Also return whether the writer has been closed."""
        tickets: list[LogWriteTicket] = []
        ticket = self._queue.get()
        while ticket is not None:
            tickets.append(ticket)
            try:
                ticket = self._queue.get_nowait()
            except queue.Empty:
                return tickets, False
        return tickets, True

    def _on_written(self, tickets: list[LogWriteTicket]) -> None:
        self._mark_durable(tickets)
        self._on_done(tickets)

    def _mark_durable(self, tickets: list[LogWriteTicket]) -> None:
        """Mark tickets as durable, and update the statistics of write latency."""
        byte_count = 0
        for ticket in tickets:
            assert self._unfinished[0] is ticket, "completions must come in the order of submission"
            byte_count += self._unfinished.popleft().byte_count
        took_ns = self._log.fsync_ns_total - self._fsync_ns
        self._fsync_ns += took_ns
        if byte_count <= LOG_LOOP_WRITE_BYTES_MAX:
            self._mean_ns += (took_ns - self._mean_ns) // MOVING_AVERAGE_WRITES
        if took_ns > LOG_LOOP_WRITE_US_MAX * NS_PER_US:
            pause_until_ns = tickets[-1].submitted_ns + took_ns * LOG_LOOP_WRITE_PAUSE
            self._quick_from_ns = max(self._quick_from_ns, pause_until_ns)
