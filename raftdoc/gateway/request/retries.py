"""Retryable writes: a driver resends a command with the same session and transaction number, perhaps to another node.

The session id and the transaction number form the idempotency key, so that no write is applied twice. In a command with
several statements, each statement has its own key.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from bson.binary import UUID_SUBTYPE

from raftdoc.document import JsonValue, encode_json
from raftdoc.document.number_forms import split_between_longs, with_plain_longs
from raftdoc.document.pieces import SINGLE_DECODE_BYTES_MAX
from raftdoc.document.tagged import binary_value, long_value
from raftdoc.errors import Cancelled, RaftdocError
from raftdoc.errors.mongo_codes import TYPE_MISMATCH
from raftdoc.gateway.protocol.failures import CommandRefused, is_command_level_error
from raftdoc.gateway.request.command import UUID_BYTES, MongoCommand
from raftdoc.node.parser import InputParser
from raftdoc.query.plans.inline_cost import has_too_many_parts
from raftdoc.routing.fingerprints import Fingerprint
from raftdoc.routing.requests import Request
from raftdoc.statemachine.idempotency.sessions import SESSION_PREFIX
from raftdoc.statemachine.outcome import Idempotency

RETENTION_MS: Final = 30 * 60 * 1000
"""How long an outcome is retained.

Drivers discard a session that has been idle for this long, and they retry a command either immediately or never.
"""
INLINE_FINGERPRINT_VALUES_MAX: Final = 10_000
"""A statement with up to this many values is fingerprinted on the event loop."""


def statement_key(command: MongoCommand, position: int) -> str | None:
    """Return the idempotency key of a statement, or None if the driver would not retry it."""
    key = command.idempotency_key
    return f"{key}:{position}" if key is not None and position else key


def encode_session(key: str) -> bytes:
    """Return the `LoggedChange.session` for the idempotency key of a transaction."""
    id, number = key.removeprefix(SESSION_PREFIX).split(":")
    return bytes.fromhex(id) + int(number).to_bytes(8, "big", signed=True)


def format_session(session: bytes) -> dict[str, JsonValue]:
    """Return the fields of a change event for the result of `encode_session`."""
    number = int.from_bytes(session[UUID_BYTES:], "big", signed=True)
    return {"txnNumber": long_value(number), "lsid": {"id": binary_value(session[:UUID_BYTES], UUID_SUBTYPE)}}


def next_idempotency_key(command: MongoCommand) -> str | None:
    """Return the idempotency key for the next transaction number of a command's session."""
    return None if command.idempotency_key is None else f"{command.logical_session}:{command.body['txnNumber'] + 1}"


def check_retry_key(command: MongoCommand) -> None:
    """Reject a retryable command whose retry could not be distinguished from a new command.

    Raises:
        CommandRefused: the command has a `txnNumber`, but it or the session id is invalid.
    """
    if "txnNumber" in command.body and command.idempotency_key is None:
        raise CommandRefused("a txnNumber must be a long, and needs an lsid whose id is a UUID", TYPE_MISMATCH)


def should_fail_command(command: MongoCommand, error: RaftdocError, count: int) -> bool:
    """Return whether an error that affected `count` writes must fail the whole command.

    Otherwise it is reported as write errors, together with the counts of applied writes.
    """
    if isinstance(error, Cancelled):
        # Otherwise the driver would continue with the other commands of an unordered bulk.
        return True
    if command.idempotency_key is not None:
        # The driver retries the whole command, and the writes that were applied are not repeated.
        return is_command_level_error(error)
    # Safety: in an ordered command, a write error implies that the later writes were not applied, which is not known
    # here.
    return command.is_ordered and count > 1 and error.outcome == "unknown"


def build_keyed_request(command: MongoCommand, content: object, position: int = 0) -> Request:
    """Return the request for a statement, with its idempotency key if it has one.

    `content` is the JSON that distinguishes the statement from others. It goes into the key's fingerprint.
    """
    request, key, idempotency = command.build_step_request(), statement_key(command, position), None
    if key is not None:
        fingerprint = Fingerprint([command.name.encode(), command.database.encode()], request.caller)
        # Strip the tags of longs, because an earlier attempt may have run at a cluster version that had no such tags.
        text = content if isinstance(content, bytes) else encode_json(content)
        for piece in (
            (text,) if len(text) <= SINGLE_DECODE_BYTES_MAX else split_between_longs(text, SINGLE_DECODE_BYTES_MAX)
        ):
            fingerprint.update(with_plain_longs(piece))
        idempotency = Idempotency(key, fingerprint.digest(), RETENTION_MS, owner=request.key_owner)
    # Safety: only the first statement may be dropped if the client leaves, because a later one follows applied writes.
    return request._replace(
        idempotency=idempotency,
        is_key_fresh=key is not None,
        is_later_step=position > 0,
        command_report=command.request.report,
    )


async def build_keyed_request_async(
    parser: InputParser, command: MongoCommand, content: JsonValue | bytes, position: int = 0
) -> Request:
    """Call `build_keyed_request`, in a thread if a large document would block the event loop."""
    if command.is_in_transaction:
        # The statement is only buffered, and the key belongs to the commit.
        return command.request
    if command.size > SINGLE_DECODE_BYTES_MAX and command.idempotency_key is not None and _is_large(content):
        return await parser.run_without_rejecting(
            partial(build_keyed_request, command, content, position), command.size
        )
    return build_keyed_request(command, content, position)


def _is_large(content: JsonValue | bytes) -> bool:
    return (
        len(content) > SINGLE_DECODE_BYTES_MAX
        if isinstance(content, bytes)
        else has_too_many_parts(content, INLINE_FINGERPRINT_VALUES_MAX)
    )
