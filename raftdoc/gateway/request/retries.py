"""Retryable writes: a driver resends a command with the same session and transaction number, perhaps to another node.

Session and number are the idempotency key, so that no write is done twice. A command with several statements has a key
for each.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from raftdoc.document import JsonValue, encode_json
from raftdoc.document.number_forms import slices, with_plain_longs
from raftdoc.document.pieces import AT_ONCE_BYTES_MAX
from raftdoc.errors import Cancelled, RaftdocError
from raftdoc.errors.mongo_codes import TYPE_MISMATCH
from raftdoc.gateway.protocol.failures import CommandRefused, is_for_all
from raftdoc.gateway.request.command import Command
from raftdoc.node.parser import Parser
from raftdoc.query.plans.inline_cost import is_long
from raftdoc.routing.fingerprints import Fingerprint
from raftdoc.routing.requests import Request
from raftdoc.statemachine.idempotency.records import SESSION_PREFIX
from raftdoc.statemachine.outcome import Idempotency

RETENTION_MS: Final = 30 * 60 * 1000
"""Drivers forget a session that was idle for this long, and send a command again at once or never."""
UUID_BYTES: Final = 16
VALUES_AT_ONCE_MAX: Final = 10_000
"""The loop makes the fingerprint of a statement with this many values."""


def key_of(command: Command, position: int = 0) -> str | None:
    """Return the idempotency key of a statement; None: the driver would not send it again."""
    session, number = command.body.get("lsid"), command.body.get("txnNumber")
    id = session.get("id") if isinstance(session, dict) else None
    if not isinstance(number, int) or not isinstance(id, bytes) or len(id) != UUID_BYTES:
        return None
    return f"{SESSION_PREFIX}{id.hex()}:{number}" + (f":{position}" if position else "")


def next_key(command: Command) -> str | None:
    """Return the key for the next number of a command's session."""
    key = key_of(command)
    return None if key is None else f"{key.rpartition(':')[0]}:{command.body['txnNumber'] + 1}"


def check_key(command: Command) -> None:
    """Reject a retryable command whose retry could not be distinguished from a new command.

    Raises:
        CommandRefused: it has a number, but no key.
    """
    if "txnNumber" in command.body and key_of(command) is None:
        raise CommandRefused("a txnNumber must be a long, and needs an lsid whose id is a UUID", TYPE_MISMATCH)


def ends_command(command: Command, error: RaftdocError, count: int) -> bool:
    """Return whether an error that hit `count` writes together fails the whole command, without counts."""
    if isinstance(error, Cancelled):
        # Otherwise the driver would continue with the other commands of an unordered bulk.
        return True
    if key_of(command) is not None:
        # The driver sends all of it again, and what was done is not done again.
        return is_for_all(error)
    # Safety: the error of one write of an ordered command says that those behind it were not done.
    return command.is_ordered and count > 1 and error.outcome == "unknown"


def keyed_request(command: Command, content: object, position: int = 0) -> Request:
    """Return the request of a statement, with its key if it has one. `content` is JSON that distinguishes it from
    others."""
    request = command.step()
    key = key_of(command, position)
    if key is not None:
        fingerprint = Fingerprint([command.name.encode(), command.database.encode()], request.caller)
        # An earlier attempt may have come at a cluster version whose longs have no tags.
        text = content if isinstance(content, bytes) else encode_json(content)
        for piece in (text,) if len(text) <= AT_ONCE_BYTES_MAX else slices(text, AT_ONCE_BYTES_MAX):
            fingerprint.update(with_plain_longs(piece))
        request.idempotency = Idempotency(key, fingerprint.digest(), RETENTION_MS)
        request.is_key_fresh = True
    return request


async def keyed_in_thread_if_long(
    parser: Parser, command: Command, content: JsonValue | bytes, position: int = 0
) -> Request:
    """Return what `keyed_request` does, without holding up the loop for a large document."""
    if command.size > AT_ONCE_BYTES_MAX and key_of(command) is not None and _is_long(content):
        return await parser.run_in_turn(partial(keyed_request, command, content, position), command.size)
    return keyed_request(command, content, position)


def _is_long(content: JsonValue | bytes) -> bool:
    return len(content) > AT_ONCE_BYTES_MAX if isinstance(content, bytes) else is_long(content, VALUES_AT_ONCE_MAX)
