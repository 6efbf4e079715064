"""One node's disk: the real log on in-memory files, an in-memory engine, and the durable part of both.

The invariants need to know what a node would find if it crashed now. `DurableLogState` tracks that for the log, without
reading the log. After a crash, the result of the log's own recovery is compared with it. Recovery must find everything
that was durable, plus a prefix of the records that were being written, in whole records.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from pathlib import Path
from random import Random
from typing import NamedTuple

from raftdoc.ids import GroupId, Incarnation, Index, NodeId, Term
from raftdoc.raft import Configuration
from raftdoc.raft.invariants import require
from raftdoc.raft.messages import HardState, Message
from raftdoc.raft.ready import LogMark
from raftdoc.storage.log.log import LogRecord, PendingWrite, RecoveredGroup, SharedLog
from raftdoc.storage.log.memory_files import MemoryFiles
from raftdoc.storage.memory import MemoryEngine

GROUP = GroupId(1)
FIRST_INCARNATION = Incarnation(1)
DIRECTORY = Path("/memory")
RESERVE_BYTES = 1
CAPACITY_BYTES = 1 << 30


class PendingRecord(NamedTuple):
    """A record that is being written to disk, and what must happen once it is durable."""

    record: LogRecord
    write: PendingWrite
    mark: LogMark | None
    """The mark of the core's persist task, or None if the host wrote the record itself."""
    messages_after: list[tuple[NodeId, Message]]
    submitted_ns: int


class DurableLogState:
    """The durable log of the group. Implements `raft.invariants.DurableLog`."""

    __slots__ = ("compacted_index", "compacted_term", "hard_state", "terms")

    def __init__(self) -> None:
        self.hard_state = HardState()
        self.compacted_index = Index(0)
        self.compacted_term = Term(0)
        self.terms: list[Term] = []
        """The terms of the entries from compacted_index + 1 on."""

    @property
    def last_index(self) -> Index:
        return Index(self.compacted_index + len(self.terms))

    @property
    def last_term(self) -> Term:
        return self.terms[-1] if self.terms else self.compacted_term

    def has_entry(self, index: Index, term: Term) -> bool:
        """Return whether the log has an entry with this term at `index`, or `index` has been compacted."""
        position = index - self.compacted_index - 1
        if position < 0:
            return True
        return position < len(self.terms) and self.terms[position] == term

    def apply_record(self, record: LogRecord) -> None:
        """Apply a record that has become durable."""
        if record.truncate_from is not None:
            del self.terms[record.truncate_from - self.compacted_index - 1 :]
        if record.compacted is not None and record.compacted[0] > self.compacted_index:
            del self.terms[: record.compacted[0] - self.compacted_index]
            self.compacted_index, self.compacted_term = record.compacted
        self.terms.extend(entry.term for entry in record.entries)
        if record.hard_state is not None:
            self.hard_state = record.hard_state

    def copy(self) -> DurableLogState:
        other = DurableLogState()
        other.hard_state = self.hard_state
        other.compacted_index, other.compacted_term = self.compacted_index, self.compacted_term
        other.terms = self.terms.copy()
        return other

    def matches_recovered(self, recovered: RecoveredGroup) -> bool:
        """Return whether recovery found exactly this state."""
        runs: list[tuple[Index, Term]] = []
        for position, term in enumerate(self.terms):
            if not runs or runs[-1][1] != term:
                runs.append((Index(self.compacted_index + 1 + position), term))
        mine = self.hard_state.term, self.hard_state.vote, self.compacted_index, self.compacted_term, self.last_index
        hard_state = recovered.hard_state
        found = hard_state.term, hard_state.vote, recovered.compacted_index, recovered.compacted_term
        return mine == (*found, recovered.last_index) and tuple(runs) == tuple(recovered.term_runs)


class MemoryDisk:
    """The disk of one simulated machine: its log files and its storage engine, both in memory.

    It implements the disk faults that all levels of the simulation inject.
    """

    def __init__(self, engine: MemoryEngine, segment_bytes: int, log_bytes_max: int) -> None:
        self.files = MemoryFiles(capacity_bytes=CAPACITY_BYTES, auto_settle=False)
        self.engine = engine
        self._open = partial(SharedLog.open, DIRECTORY, segment_bytes=segment_bytes, reserve_bytes=RESERVE_BYTES)
        self._log_bytes_max = log_bytes_max
        self._epoch = 0

    def open_log(self) -> SharedLog:
        """Open the log with its current content."""
        self._epoch += 1
        log = self._open(log_bytes_max=self._log_bytes_max, files=self.files, epoch=self._epoch)
        # Recovery's own changes (truncating a torn write, creating spare segments) are durable before anything depends
        # on them.
        self.files.make_durable()
        return log

    @property
    def has_full_disk_fault(self) -> bool:
        return self.files.capacity_bytes < CAPACITY_BYTES

    def set_full(self, is_filled: bool) -> None:
        """Make the disk full, or restore all of its space."""
        used = CAPACITY_BYTES - self.files.free_bytes() if not self.has_full_disk_fault else 0
        self.files.capacity_bytes = used if is_filled else CAPACITY_BYTES

    def heal(self) -> None:
        """End all disk faults. A process that has already hit an error stays affected by it."""
        self.set_full(False)
        self.engine.busy_writes = 0

    def _lose_unsynced_writes(self, random: Random, *, loses_power: bool) -> None:
        """Crash the process, or the whole machine if `loses_power`. Only a power loss discards the page cache."""
        if loses_power:
            self.files.crash(random)
        else:
            self.files.simulate_process_exit()
        self.engine.crash(random)


class Disk(MemoryDisk):
    """The disk of one node. It survives the node's crashes."""

    def __init__(self, segment_bytes: int, configuration: Configuration) -> None:
        super().__init__(MemoryEngine(), segment_bytes, 8 * segment_bytes)
        self.durable = DurableLogState()
        self.pending: deque[PendingRecord] = deque()
        self.log: SharedLog
        self._written_count = 0
        """The number of pending records that are written to the file but not synced. They may survive a crash."""
        self._incarnation = FIRST_INCARNATION
        self._lost: list[PendingRecord] = []
        self._create_group(configuration)

    def open(self) -> RecoveredGroup:
        """Open the log and recover its current contents."""
        self.log = self.open_log()
        recovered = self.log.groups[GROUP]
        self._check_recovered_state(recovered)
        return recovered

    def submit(self, record: LogRecord, now_ns: int, mark: LogMark | None, after: list[tuple[NodeId, Message]]) -> None:
        """Assign a position in the log to a record. Nothing is written yet."""
        self.pending.append(PendingRecord(record, self.log.append([record]), mark, after, now_ns))

    def write(self) -> int:
        """Write all waiting records to the file, and return their count. A crash may then keep any prefix of them.

        Raises:
            OSError: as on a real disk.
        """
        fresh = list(self.pending)[self._written_count :]
        self._written_count = len(self.pending)
        self.log.write([pending.write for pending in fresh])
        return len(fresh)

    def sync(self) -> None:
        """Sync everything that has been written."""
        self.files.make_durable()

    def complete_oldest(self) -> PendingRecord:
        """Mark the oldest pending record as durable, and return it."""
        pending = self.pending.popleft()
        self._written_count -= 1
        self.log.durable(pending.write)
        self.durable.apply_record(pending.record)
        return pending

    def fresh_incarnation(self) -> Incarnation:
        """Return an incarnation that was never used on this disk."""
        self._incarnation = Incarnation(self._incarnation + 1)
        return self._incarnation

    def is_full(self) -> bool:
        """Return whether the log reports a full disk. The log is consulted only while the fault is active."""
        return self.has_full_disk_fault and self.log.is_disk_full()

    def crash(self, random: Random, *, loses_power: bool) -> None:
        self._lost = list(self.pending)[: self._written_count]
        self.pending.clear()
        self._written_count = 0
        self._lose_unsynced_writes(random, loses_power=loses_power)

    def _create_group(self, configuration: Configuration) -> None:
        """Make the group durable before anything else happens, as bootstrap does."""
        log = self._open(files=self.files, epoch=0)
        record = LogRecord(GROUP, hard_state=HardState(), configuration=configuration, incarnation=FIRST_INCARNATION)
        log.write([log.append([record])])
        self.files.make_durable()

    def _check_recovered_state(self, recovered: RecoveredGroup) -> None:
        """Check that recovery found the durable state plus some prefix of the records that were being written."""
        state = self.durable.copy()
        lost, self._lost = self._lost, []
        for pending in lost:
            if state.matches_recovered(recovered):
                break
            state.apply_record(pending.record)
        require(
            state.matches_recovered(recovered),
            "P10: recovery found what was never there",
            recovered,
            self.durable.hard_state,
        )
        self.durable = state
