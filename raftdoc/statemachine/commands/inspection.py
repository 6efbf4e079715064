"""Reads properties of an encoded command without decoding its documents."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgpack

from raftdoc.errors import TooLarge, UpgradeUnfinished
from raftdoc.levels import CLUSTER_VERSION_MAX
from raftdoc.limits import COMMAND_BYTES_MAX, KIB, PIECE_BYTES
from raftdoc.statemachine.commands.ops import (
    BULK_OPS,
    LEVEL_OFFSET,
    OP_OFFSET,
    OPS,
    SCHEMA_CHANGE_OPS,
    TRANSACTION_OPS,
    WRAPPING_OPS,
    WRITING_OPS,
    Command,
    Op,
    decode,
)
from raftdoc.statemachine.documents.update_steps import (
    BulkMode,
    StepKind,
    WriteStep,
    change_position_of,
    delete_step,
    replace_step,
)
from raftdoc.statemachine.idempotency.records import DERIVED_KEY_SEPARATOR
from raftdoc.statemachine.transactions.transaction_limits import LARGE_LIMITS

DECODED_BYTES_MAX: Final = 2 * KIB
"""A command up to this size is decoded in full to read one field."""


def is_supported(command: bytes) -> bool:
    """Return whether this release can apply a command, judging by its first three bytes.

    A leader checks this before it proposes a command from another node, because an unsupported command stops every
    replica.
    """
    is_array = len(command) > LEVEL_OFFSET and command[0] & 0xF0 == 0x90
    return is_array and command[OP_OFFSET] in OPS and command[LEVEL_OFFSET] <= CLUSTER_VERSION_MAX


def check_proposable(command: bytes, level: int) -> None:
    """Reject a command that must not enter the log, because some node could not forward or apply it.

    Raises:
        UpgradeUnfinished: the command needs a higher version than the cluster has.
        TooLarge: the command exceeds the size limit.
    """
    if len(command) > COMMAND_BYTES_MAX:
        bytes_max = LARGE_LIMITS.command_bytes if _is_transaction_command(command) else COMMAND_BYTES_MAX
        if len(command) > bytes_max:
            raise TooLarge("what is to be written at once", limit=bytes_max, came=len(command))
    if command[LEVEL_OFFSET] > level and command[OP_OFFSET] != Op.RAISE_LEVEL:
        raise UpgradeUnfinished(command[LEVEL_OFFSET], level)


def _is_transaction_command(command: bytes) -> bool:
    command = unwrap_author(command)
    if command[OP_OFFSET] in (Op.PERMITTED, Op.ROUTED, Op.MOVE):
        command = unwrap_fence(command)
    return unwrap_guard(command)[OP_OFFSET] in TRANSACTION_OPS


def op_of(command: bytes) -> int:
    """Return the op of a command. For a guarded, fenced or permitted command, return the op of the inner command."""
    command = unwrap_fence(command)
    if command[OP_OFFSET] != Op.GUARDED:
        return command[OP_OFFSET]
    return int(command[_FieldReader(command).seek("inner").tell() + OP_OFFSET])


def unwrap_guard(command: bytes) -> bytes:
    """Return the command inside a guarded one, without its idempotency key, or else the command itself."""
    return command[_FieldReader(command).seek("inner").tell() :] if command[OP_OFFSET] == Op.GUARDED else command


def unwrap_author(command: bytes) -> bytes:
    """Return a command without the AUTHORED wrapper that names its author, if it has one."""
    inner: bytes = decode(command).inner if command[OP_OFFSET] == Op.AUTHORED else command
    return inner


def unwrap_fence(command: bytes) -> bytes:
    """Return the command inside a fenced, permitted or following one, or else the command itself."""
    while command[OP_OFFSET] in WRAPPING_OPS:
        command = decode(command).inner
    return command


def request_of(command: bytes) -> Any:
    """Return a command's `request` field: the idempotency key and its metadata, or None."""
    # Decode a short command in full. That is faster than creating an `Unpacker`, which zeroes 40 KB.
    return decode(command).request if len(command) <= DECODED_BYTES_MAX else _FieldReader(command).read("request")


def writes_documents(command: bytes) -> bool:
    return command[OP_OFFSET] in WRITING_OPS


def only_records_answer(command: Command) -> bool:
    """Return whether a command is an empty transaction or a rejection with a key. It may still name collections."""
    # A DECIDE applies its own share as a TRANSACTION, but keeps its fields.
    is_transaction = command.op == Op.TRANSACTION and "groups" not in command._fields
    is_rejection = command.op == Op.DECIDE and not any(command.transaction)
    return (is_transaction or is_rejection) and command.request is not None and not (command.checks or command.writes)


def is_schema_change(command: bytes) -> bool:
    """Return whether a command creates, changes or drops a collection or an index."""
    return command[OP_OFFSET] in SCHEMA_CHANGE_OPS


def collections_to_close(command: bytes) -> Sequence[str]:
    """Return the collections that shards have to close before a command drops or renames them."""
    op = OPS[command[OP_OFFSET]]
    if op not in (Op.DROP_COLLECTION, Op.RENAME_COLLECTION):
        return ()
    assert op.row.collections is not None, op
    return op.row.collections(decode(command))


def bulk_size(command: bytes) -> tuple[Sequence[str], int]:
    """Return the collections and the document count of a bulk write or transaction, without decoding it."""
    op, fields = command[OP_OFFSET], _FieldReader(command)
    if op in TRANSACTION_OPS:
        return fields.read("collections"), fields.read_array_length("writes")
    return (fields.read("collection"),), fields.read_array_length(
        "items"
    ) // 2 if op == Op.CREATE_MANY else fields.read_array_length("steps")


class DocumentWrite(NamedTuple):
    collection: str
    step: WriteStep
    update: bytes | None = None
    """The JSON of the step's update or patch."""


def list_writes(command: bytes) -> list[DocumentWrite]:
    """Return the writes of an unwrapped command that writes documents, each as a step. Conditions may be omitted."""
    fields = decode(command)
    return [
        DocumentWrite(name, step, None if (at := change_position_of(step)) is None else fields.changes[at][1])
        for name, step in list_named_steps(fields)
    ]


def list_named_steps(fields: Command) -> list[tuple[str, WriteStep]]:
    """Like `list_writes`, for a decoded command. Return the collection and the step of each write."""
    if fields.op in TRANSACTION_OPS:
        return [(fields.collections[position], step) for position, step in fields.writes]
    return [(fields.collection, step) for step in list_steps(fields)]


def list_steps(fields: Command) -> Sequence[WriteStep]:
    """Return the writes of a decoded command that is not a transaction."""
    op = fields.op
    if op in (Op.PUT, Op.PUT_IF, Op.CREATE):
        return [replace_step(fields.id_key, fields.document, upsert=True)]
    if op in (Op.MODIFY, Op.WRITE_MANY):
        return [fields.step] if op == Op.MODIFY else fields.steps
    if op == Op.DELETE:
        return [delete_step(fields.id_key)]
    if op == Op.CREATE_MANY:
        return [(StepKind.INSERT, *item) for item in zip(fields.items[::2], fields.items[1::2], strict=True)]
    return [replace_step(*put[2:], upsert=True) for put in fields.puts]


def unordered_bulk_key(command: bytes) -> tuple[str, str | None] | None:
    """Return (collection, idempotency key or None), which all chunks of one unordered bulk write share.

    A chunk that was sent ahead counts too, even if its bulk is ordered, because it must not overtake earlier chunks.
    Return None if the command is not such a chunk. No documents are decoded.
    """
    if command[OP_OFFSET] == Op.AUTHORED:
        command = unwrap_author(command)
    inner = unwrap_guard(unwrap_fence(command))
    if inner[OP_OFFSET] not in BULK_OPS:
        return None
    fields = _FieldReader(inner)
    collection = fields.read("collection")
    if inner[OP_OFFSET] == Op.CREATE_MANY:
        is_chunk = not fields.read("is_atomic")
    else:
        is_chunk = fields.read("mode") == BulkMode.UNORDERED and fields.read("resume") is None
    if not is_chunk and command[OP_OFFSET] != Op.FOLLOWING:
        return None
    request = request_of(command)
    return collection, None if request is None else request[0].partition(DERIVED_KEY_SEPARATOR)[0]


def change_count(command: bytes) -> int:
    """Return the number of updates and filters in a WRITE_MANY; 0 for any other command."""
    return _FieldReader(command).read_array_length("changes") if command[OP_OFFSET] == Op.WRITE_MANY else 0


class _CommandStream:
    """A file-like view of a large command, so that only the part that is read gets copied."""

    def __init__(self, command: bytes) -> None:
        self._rest = memoryview(command)

    def read(self, size: int) -> bytes:
        head, self._rest = self._rest[:size], self._rest[size:]
        return bytes(head)


class _FieldReader:
    """Reads fields of an encoded command by name, in the order of their encoding, and skips the others.

    It cannot read past `skips_missing` of a transaction, which may be omitted.
    """

    def __init__(self, command: bytes) -> None:
        if len(command) > PIECE_BYTES:
            self._unpacker = msgpack.Unpacker(_CommandStream(command), max_buffer_size=len(command))
        else:
            self._unpacker = msgpack.Unpacker(max_buffer_size=len(command))
            self._unpacker.feed(command)
        self._unpacker.read_array_header()
        self._names = iter(OPS[command[OP_OFFSET]].fields)

    def seek(self, name: str) -> msgpack.Unpacker:
        while next(self._names) != name:
            self._unpacker.skip()
        return self._unpacker

    def read(self, name: str) -> Any:
        return self.seek(name).unpack()

    def read_array_length(self, name: str) -> int:
        """Return the number of elements in an array. No further field can be read afterwards."""
        return int(self.seek(name).read_array_header())
