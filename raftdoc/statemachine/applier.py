"""Applies log entries to the state of a database, one engine batch per call.

`DatabaseMachine` documents the contract of the three public methods.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from raftdoc.limits import APPLY_WORK_BYTES_MAX
from raftdoc.raft.messages import Entry
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.database_state import DatabaseState, should_evict_records
from raftdoc.statemachine.dispatch import apply_commands, has_commands
from raftdoc.statemachine.effort import READ_BYTES_PER_US, UNLIMITED_EFFORT, EffortExceeded
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.staging import PrecomputedEntry, StagedWrites
from raftdoc.statemachine.transactions.locks import evict_ended_transactions
from raftdoc.storage.engine import EngineBusy, select_large_values

SEALED_KEYS_MIN: Final = 2000
"""If an entry computed in a worker thread has this many changes or a large value, that thread also builds the engine
batch.
"""
SWEEP_PER_ENTRY_MAX: Final = 256
"""How many keys of dropped collections and indexes are deleted as a side effect of each command entry."""


class Applier:
    def __init__(self, state: DatabaseState, changes_max: int | None, effort_max: int) -> None:
        self._state = state
        self._changes_max = changes_max
        self._effort_max = effort_max
        self._slice = partial(state.create_slice, effort_max)
        self._ahead: PrecomputedEntry[DatabaseSlice] = PrecomputedEntry()

    def apply(self, entries: Sequence[Entry], effort_max: int) -> list[list[Outcome]]:
        effort_max = min(effort_max, self._effort_max)
        target, outcomes = self._ahead.take(entries[0], partial(self._state.create_slice, effort_max))
        staged = target.staged
        for entry in entries[len(outcomes) :]:
            if outcomes and (staged.work_bytes >= APPLY_WORK_BYTES_MAX or self._is_full(staged, effort_max)):
                break
            try:
                outcomes.append(self._apply_entry(target, entry))
            except EffortExceeded:
                if not outcomes:
                    raise
                # Discard the slice, which has partial changes from this entry, and reapply only the earlier entries.
                return self.apply(entries[: len(outcomes)], effort_max)
        if not staged.is_sealed:
            target.finish()
        try:
            self._state.engine.write(staged.changes)
        except EngineBusy:
            if len(outcomes) == 1:
                self._ahead.put_back(entries[0], target, outcomes[0])
            raise
        self._state.commit(target)
        return outcomes

    def _is_full(self, staged: StagedWrites, effort_max: int) -> bool:
        # An entry that was computed with a larger budget, as in a worker thread, is applied alone.
        if staged.is_sealed or staged.effort_max > effort_max or staged.effort >= effort_max // 4:
            return True
        return self._changes_max is not None and len(staged.changes) >= self._changes_max

    def prepare(self, entry: Entry) -> None:
        self._ahead.prepare(entry, self._slice, self._apply_entry)

    def compute_next_entry(self, entry: Entry) -> None:
        self._ahead.prepare(entry, partial(self._state.create_slice, UNLIMITED_EFFORT), self._apply_and_sort)

    def _apply_and_sort(self, target: DatabaseSlice, entry: Entry) -> list[Outcome]:
        outcomes = self._apply_entry(target, entry)
        staged = target.staged
        staged.sort_changes()
        if len(staged.changes) >= SEALED_KEYS_MIN or select_large_values(staged.changes):
            target.finish()
            staged.changes, staged.is_sealed = self._state.engine.seal(staged.changes), True
        return outcomes

    def _apply_entry(self, target: DatabaseSlice, entry: Entry) -> list[Outcome]:
        target.staged.begin_entry(entry)
        if not has_commands(entry):
            return []
        target.staged.check_effort_budget(len(entry.payload) // READ_BYTES_PER_US)
        if should_evict_records(target.participation, target.staged.progress):
            self._state.requests.evict(target.staged)
        if target.staged.progress.ended_count:
            evict_ended_transactions(target.staged)
        if target.log is not None or target.hold is not None:
            target.prepare_change_log()
        if target.dropped:
            target.sweep(SWEEP_PER_ENTRY_MAX)
        return apply_commands(target, self._state.requests, entry)
