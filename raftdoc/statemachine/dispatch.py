"""The loop that applies the commands of one entry, shared by all state machines."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Protocol, TypeAlias, TypeVar

import msgpack

from raftdoc.errors import FormatTooNew, StateCorrupt
from raftdoc.levels import CLUSTER_VERSION_MAX
from raftdoc.raft.messages import Entry, EntryKind
from raftdoc.statemachine.commands.authors import UNATTRIBUTED
from raftdoc.statemachine.commands.ops import ATTRIBUTED_OPS, OPS, Command, Op, command_from_array, decode
from raftdoc.statemachine.idempotency.records import IdempotencyRecords
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.pieces import assemble_command
from raftdoc.statemachine.refusal import CommandRejected, RetryableConflict
from raftdoc.statemachine.staging import StagedWrites

_ASSEMBLE: Final = Op.ASSEMBLE.number
_AUTHORED: Final = Op.AUTHORED.number

_T = TypeVar("_T", bound="ApplyTarget")
Handler: TypeAlias = Callable[[_T, Command], Outcome]


class ApplyTarget(Protocol):
    """The state that a machine's handlers change during one call of apply."""

    @property
    def staged(self) -> StagedWrites: ...

    @property
    def handlers(self) -> Mapping[int, Callable[[Any, Command], Outcome]]:
        """The handlers by op. A command may replace the mapping."""
        ...

    def prefetch(self, commands: Sequence[Command]) -> None:
        """Receive all commands of an entry before any is handled, so that their reads can be batched."""
        ...


def has_commands(entry: Entry) -> bool:
    """Return whether an entry contains commands. Other entry kinds are internal to Raft and change no state.

    Raises:
        FormatTooNew: this version does not know the kind of the entry.
    """
    if entry.kind == EntryKind.COMMANDS:
        return True
    if entry.kind not in (EntryKind.NOOP, EntryKind.CONFIGURATION):
        raise FormatTooNew(
            f"entry {entry.index} is of kind {entry.kind}, which this version does not know; "
            "run the version that the other nodes run"
        )
    return False


def may_have_op(entry: Entry, op: int) -> bool:
    """Return whether an entry has a command with this op, or assembles a command whose op it does not show."""
    commands = _parse_commands(_decode_payload(entry), entry) if has_commands(entry) else ()
    return any(command.op in (op, _ASSEMBLE) for command in commands)


def apply_commands(target: ApplyTarget, requests: IdempotencyRecords, entry: Entry) -> list[Outcome]:  # noqa: PLR0912  # every write would pay for a call
    """Return the outcome of each command of an entry, in their order.

    Raises:
        FormatTooNew: this version does not support a command. Continuing would make this replica diverge.
        StateCorrupt: the payload is not an array of commands.
    """
    staged = target.staged
    outcomes = []
    commands = _parse_commands(_decode_payload(entry), entry)
    staged.is_alone = len(commands) == 1
    if staged.is_alone and commands[0].op == _ASSEMBLE and (array := assemble_command(staged, commands[0])):
        commands = _parse_commands([array], entry)
    authors = {}
    for number, command in enumerate(commands):
        if command.op == _AUTHORED:
            authors[number], commands[number] = command.author, decode(command.inner)._replace(level=command.level)
    target.prefetch(commands)
    for number, command in enumerate(commands):
        staged.command, staged.request = number, command.request
        if command.level != staged.progress.feature_level:
            _check_command_version(entry, command.level)
            staged.progress.feature_level = max(staged.progress.feature_level, command.level)
        request, handler = command.request, target.handlers.get(command.op)
        if handler is None:
            raise _build_unknown_op_error(entry, command.op)
        if number in authors:
            staged.author = authors[number]
        elif staged.needs_author and command.op in ATTRIBUTED_OPS:
            outcomes.append(Outcome(UNATTRIBUTED, time_ms=staged.time_ms))
            continue
        try:
            if request is None:
                outcomes.append(handler(target, command))
            else:
                outcomes.append(requests.run_once(staged, request, handler, target, command))
        except (CommandRejected, RetryableConflict) as refusal:
            outcomes.append(refusal.outcome)
        staged.author, staged.is_atomic = (), False
        if staged.violations is not None:
            if outcomes[-1].is_ok:
                outcomes[-1] = outcomes[-1]._replace(violations=staged.violations)
            staged.violations = None
    return outcomes


def _decode_payload(entry: Entry) -> Sequence[Sequence[Any]]:
    try:
        arrays = msgpack.unpackb(entry.payload, use_list=False)
    except ValueError as error:
        raise StateCorrupt(f"the payload of entry {entry.index} is not msgpack: {error}") from error
    if not isinstance(arrays, tuple) or {*map(type, arrays)} - {tuple} or (arrays and min(map(len, arrays)) <= 3):
        raise StateCorrupt(f"the payload of entry {entry.index} is not an array of commands")
    return arrays


def _parse_commands(arrays: Sequence[Sequence[Any]], entry: Entry) -> list[Command]:
    try:
        return [*map(command_from_array, arrays)]
    except (KeyError, TypeError) as error:
        for op, level, *_ in arrays:
            _check_command_version(entry, level)
            if op not in OPS:
                raise _build_unknown_op_error(entry, op) from error
        raise StateCorrupt(f"entry {entry.index} holds a command with the wrong number of fields: {error}") from error


def _check_command_version(entry: Entry, level: int) -> None:
    if level > CLUSTER_VERSION_MAX:
        raise FormatTooNew(
            f"entry {entry.index} holds a command of level {level}, "
            f"and this version knows levels up to {CLUSTER_VERSION_MAX}; "
            "run the version that the other nodes run"
        )


def _build_unknown_op_error(entry: Entry, op: int) -> FormatTooNew:
    return FormatTooNew(
        f"entry {entry.index} holds command {op}, which this version does not know; "
        "run the version that the other nodes run"
    )
