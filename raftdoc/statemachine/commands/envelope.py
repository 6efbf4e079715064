"""The header common to all commands (op, cluster version, request), and the payload of an entry."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import msgpack

from raftdoc.document.json_writer import encode_json
from raftdoc.levels import CLUSTER_VERSION_MAX, SERVED_VERSION_MIN
from raftdoc.statemachine.commands.ops import LEVEL_OFFSET, Op
from raftdoc.statemachine.outcome import Idempotency

_LEVEL_BYTES: Final = tuple(bytes((level,)) for level in range(CLUSTER_VERSION_MAX + 1))


def encode(op: Op, idempotency: Idempotency | None, *fields: Any, needs: int = SERVED_VERSION_MIN) -> bytes:
    """Encode a command. `needs` is the lowest cluster version that supports its op and its fields."""
    request: tuple[Any, ...] | None = idempotency
    if idempotency is not None and not idempotency.begun_ms:
        request = idempotency[: 5 if idempotency.owner else 3 if idempotency.whole is None else 4]
    encoded: bytes = msgpack.packb((op.number, needs, request, *fields))
    return encoded


def optional_field(value: Any) -> tuple[Any, ...]:
    """Return the last field of a command, or nothing if it is None, which is the default in the row of its op."""
    return () if value is None else (value,)


def encode_batch(commands: Sequence[bytes], level: int = CLUSTER_VERSION_MAX) -> bytes:
    """Return the payload of an entry: an array of encoded commands, to be applied at the cluster's version.

    This is the only place that stamps commands with the cluster's version. A command that needs a higher version keeps
    it.
    """
    count = len(commands)
    if count < 16:
        head = bytes((0x90 | count,))
    elif count < 1 << 16:
        head = b"\xdc" + count.to_bytes(2, "big")
    else:
        head = b"\xdd" + count.to_bytes(4, "big")
    pieces = [head]
    for command in commands:
        if command[LEVEL_OFFSET] >= level:
            pieces.append(command)
        else:
            pieces += command[:LEVEL_OFFSET], _LEVEL_BYTES[level], command[LEVEL_OFFSET + 1 :]
    return b"".join(pieces)


def encode_options(options: dict[str, Any] | None) -> bytes:
    """Encode options canonically, for comparison and storage."""
    return encode_json(sort_keys_deeply(options or {}))


def sort_keys_deeply(value: Any) -> Any:
    """Return a copy of a JSON value with the keys of all objects sorted."""
    if isinstance(value, list):
        return [sort_keys_deeply(element) for element in value]
    return {name: sort_keys_deeply(value[name]) for name in sorted(value)} if isinstance(value, dict) else value
