"""Builds log entries of the cluster versions that apply still replays, but at which no node proposes commands."""

from __future__ import annotations

from collections.abc import Sequence

from raftdoc.document.types import KEY_OBJECT
from raftdoc.levels import SERVED_VERSION_MIN
from raftdoc.statemachine import commands
from raftdoc.statemachine.commands.inspection import list_writes
from raftdoc.statemachine.commands.ops import LEVEL_OFFSET, OP_OFFSET, Op, decode
from raftdoc.statemachine.documents.guards import SKIP_VALIDATION_GUARD
from raftdoc.statemachine.documents.update_steps import BulkMode, StepKind, WriteStep, creates_document

_FIRST_VERSION_OF_OP = {
    **dict.fromkeys([*range(1, 8), *range(32, 39), 48, *range(64, 75)], 1),
    **dict.fromkeys([*range(8, 12), *range(39, 48), *range(49, 56), *range(75, 86)], 2),
    **dict.fromkeys([12, 18, *range(56, 62), *range(86, 92), *range(96, 104), 106, 107, 108, 112, 113], 3),
    **dict.fromkeys([23, *range(92, 96), 104, 120, 121, 122, 126], 4),
    **dict.fromkeys([op.number for op in (Op.ROUTED, Op.BIND, Op.PLACE_KEYS, Op.QUEUE_SPLIT, Op.SET_BAN)], 6),
}
_FIRST_VERSION_OF_MODE = {BulkMode.ORDERED_PAST_MISSING: 2, BulkMode.PREFIX: 3, BulkMode.UNTIL_REJECTED: 5}
_PLAIN_WRITES = range(Op.PUT, Op.WRITE_MANY + 1)


def first_version_of(command: bytes) -> int:
    """Return the first cluster version that has a command's op, and the steps and the mode of a write.

    The caller must leave out whatever else its version lacks, such as newer options of indexes.
    """
    op, fields = command[OP_OFFSET], decode(command)
    if command[LEVEL_OFFSET] != SERVED_VERSION_MIN or op == Op.RAISE_LEVEL:
        return command[LEVEL_OFFSET]
    versions = [_FIRST_VERSION_OF_OP.get(op, 5)]
    if op in _PLAIN_WRITES:
        versions += [_first_version_of_step(write.step) for write in list_writes(command)]
    if op == Op.WRITE_MANY:
        versions.append(_FIRST_VERSION_OF_MODE.get(fields.mode, 1))
    if op == Op.GUARDED:
        versions.append(first_version_of(commands.unwrap_guard(command)))
        versions += [3 for name, _ in fields.guards if name == SKIP_VALIDATION_GUARD]
    return max(versions)


def _first_version_of_step(step: WriteStep) -> int:
    return 2 if step[0] == StepKind.UPDATED or (step[1][0] == KEY_OBJECT and creates_document(step)) else 1


def stamp(command: bytes, level: int) -> bytes:
    """Return a command that needs cluster version `level`."""
    return b"%b%c%b" % (command[:LEVEL_OFFSET], level, command[LEVEL_OFFSET + 1 :])


def encode_batch_at(batch: Sequence[bytes], level: int) -> bytes:
    """Return the payload of an entry of any cluster version. A command that needs a higher version keeps it."""
    if level < SERVED_VERSION_MIN:
        batch = [stamp(command, first_version_of(command)) for command in batch]
    return commands.encode_batch(batch, level)
