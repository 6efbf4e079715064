"""Helpers shared by the commands that change a user or a role: name, timeout and response."""

from __future__ import annotations

from raftdoc.auth.accounts import AccessChange
from raftdoc.errors.mongo_codes import TYPE_MISMATCH
from raftdoc.gateway.options.field_types import wrong_value_error
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import MongoCommand
from raftdoc.routing.requests import Request


def get_account_name(command: MongoCommand) -> str:
    """Return the name of the user or the role that a command is about.

    Raises:
        CommandRefused: the name is not a string.
    """
    name = command.body[command.name]
    if not isinstance(name, str):
        raise wrong_value_error(command.name, "a name", name, TYPE_MISMATCH)
    return name


def build_account_request(command: MongoCommand, timeout_ms: int) -> Request:
    """Return the command's request, with its deadline capped at the timeout of a single write."""
    command.request.deadline_ns = min(command.request.deadline_ns, command.deadline_after(timeout_ms))
    return command.request


def build_change_response(change: AccessChange) -> Body:
    """Return the response to an account change.

    As in the HTTP API, `pending` lists the nodes that may not have applied the change yet.
    """
    return {"pending": [*change.pending], "ok": 1.0} if change.pending else {"ok": 1.0}
