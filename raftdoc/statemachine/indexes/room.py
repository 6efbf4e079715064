"""A budget for the index entries that one log entry creates from arrays.

The leader sizes log entries by the size of their documents. But each array element gets an index entry that repeats the
id and all other indexed fields, so a 6 KiB document can produce several MiB in each index. Every replica holds these in
memory until the whole log entry is applied, and does so again when it replays the entry after a restart.
"""

from __future__ import annotations

from typing import Final

from raftdoc.levels import Feature
from raftdoc.limits import ENTRY_INDEX_BYTES_MAX, INSERT_INDEX_BYTES_MAX
from raftdoc.statemachine.indexes.records import KEY_LENGTH, CollectionIndex, measure_entries
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.refusal import LOCKED, RetryableConflict
from raftdoc.statemachine.staging import StagedWrites

ENTRY_OVERHEAD_BYTES: Final = 200
"""The memory overhead of an index entry, in addition to its key and value."""


def charge_entries(staged: StagedWrites, id_key: bytes, entries: dict[bytes, bytes]) -> None:
    """Charge the entries that a document gains or loses in one index to the budget. A single entry is free."""
    if len(entries) > 1 and staged.progress.feature_level >= Feature.ENTRY_BUDGETS:
        staged.index_bytes += measure_entries(entries) + len(entries) * (len(id_key) + ENTRY_OVERHEAD_BYTES)


def batch_charge_bytes(staged: StagedWrites, index: CollectionIndex, several: dict[bytes, bytes]) -> int:
    """Return how many bytes `several` adds to the log entry's memory budget for index entries.

    `several` has the stored entries of documents with more than one entry each. A document with one entry is free.
    """
    if not several or staged.progress.feature_level < Feature.ENTRY_BUDGETS:
        return 0
    return measure_entries(several) + len(several) * (ENTRY_OVERHEAD_BYTES - len(index.prefix) - KEY_LENGTH.size)


def has_index_budget(staged: StagedWrites, more_bytes: int = 0) -> bool:
    """Return whether the current log entry has budget for `more_bytes` of work that could also be deferred."""
    return staged.index_bytes + more_bytes < ENTRY_INDEX_BYTES_MAX


def has_insert_budget(staged: StagedWrites) -> bool:
    """Return whether a CREATE_MANY may continue. A later command cannot resume it, so its budget is larger."""
    return staged.index_bytes < INSERT_INDEX_BYTES_MAX


def check_index_budget(staged: StagedWrites) -> None:
    """Check that the current log entry has index budget left for one more command.

    Raises:
        RetryableConflict: the budget is used up. The router sends the command again.
    """
    if staged.index_bytes >= ENTRY_INDEX_BYTES_MAX:
        raise RetryableConflict(Outcome(LOCKED, time_ms=staged.time_ms))
