"""Encoders for the commands on a whole database group: its change log, restores, epochs and closing."""

from __future__ import annotations

from enum import IntEnum
from typing import Final

from raftdoc.ids import Index
from raftdoc.levels import SERVED_VERSION_MIN, Feature
from raftdoc.statemachine.commands.envelope import encode, optional_field
from raftdoc.statemachine.commands.ops import Op
from raftdoc.statemachine.outcome import Idempotency

EMPTY_RESTART_LOST_MAX: Final = 1 << 42
"""The `lost_max` for a group that restarts empty after a recovery, whose number of earlier epochs is unknown. Other
groups derive their starting revisions from the time (see `DatabaseSlice`), and do not exceed this until 2060.
"""


class ChangesAction(IntEnum):
    """The actions of SET_CHANGES."""

    FOLLOW = 0
    KEEP = 1
    STOP = 2
    BORROW = 3
    FOLLOW_NEW = 4
    HOLD = 5
    END_NAME = 6


def store_request_value(value: str, idempotency: Idempotency) -> bytes:
    """Store a value under an idempotency key, so that all attempts of a request use the same value.

    Outcomes: ok, with the `value` of the first command under this key.
    """
    return encode(Op.REMEMBER, idempotency, value)


def set_changes(
    action: ChangesAction,
    *,
    old: bool | None = None,
    keep_ms: int | None = None,
    history: bool | None = None,
    idempotency: Idempotency | None = None,
) -> bytes:
    """Enable or disable the change log, or register a reader.

    - FOLLOW registers a reader and enables the log, with old documents if the reader needs them. Readers repeat it
      daily.
    - KEEP keeps the log enabled with these settings, with or without readers. None leaves a setting unchanged.
      `history` implies `old`.
    - STOP disables and deletes the log.
    - BORROW registers a split as a reader. If the log was disabled, it is disabled again when the
      split ends, unless another reader has registered.
    - FOLLOW_NEW is FOLLOW for a database that is not open yet, so its Raft entry cannot also contain a write.
    - HOLD begins or extends the retention of migrations' changes, so they can be undone. Its outcome has no data.

    Outcome: ok, created if the log was off; conflict if history is on and `old` is False. The data is nil if the log is
    off. Otherwise "first" is the position after which the log is complete, and "first_old" the position after which it
    has old documents.
    """
    needs = SERVED_VERSION_MIN if history is None and action != ChangesAction.HOLD else Feature.HISTORY
    return encode(Op.SET_CHANGES, idempotency, int(action), old, keep_ms, *optional_field(history), needs=needs)


def end_name(database: str, renamed_ms: int) -> bytes:
    """Record in the change log that all changes so far were written while the database had the name `database`.

    See `changes.former_names`. Outcome: ok.
    """
    action = int(ChangesAction.END_NAME)
    return encode(Op.SET_CHANGES, None, action, None, None, None, database, renamed_ms, needs=Feature.HISTORY)


def begin_restore(above: Index, *, idempotency: Idempotency | None = None) -> bytes:
    """Prepare an empty database to receive the documents of a restored database.

    New revisions will be above all revisions of the original database up to log index `above`, so that an old ETag
    never matches a different version of a document. Idempotency keys from before the restore are rejected, because
    their outcomes are lost.

    Outcome: ok; conflict: the database has collections.
    """
    return encode(Op.BEGIN_RESTORE, idempotency, above)


def begin_epoch(lost_max: int) -> bytes:
    """Start a new epoch after up to `lost_max` entries were lost from the end of the log.

    See `tools.recovery.rewrite`.

    Clients must not mistake new entries for lost entries that they have already seen. So new revisions are above all
    lost revisions, and feeds reject earlier tokens. In a sharded database, all shards are also realigned. With
    `lost_max` 0, the primary shard only triggers that realignment, which is used when another shard has lost entries.
    Outcome: ok.
    """
    return encode(Op.BEGIN_EPOCH, None, lost_max)


def close_database(name: str, *, idempotency: Idempotency | None = None) -> bytes:
    """Close this group's database. All later commands return database_not_found. Outcome: ok."""
    return encode(Op.CLOSE_DATABASE, idempotency, name)
