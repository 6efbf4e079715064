"""Helpers shared by the commands on users and roles: name, timeout and response."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from raftdoc.access.grants import Verb
from raftdoc.auth.accounts import AccessChange
from raftdoc.errors.mongo_codes import TYPE_MISMATCH
from raftdoc.gateway.options.field_types import wrong_value_error
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import CommandSpec, MongoCommand


def get_account_name(command: MongoCommand) -> str:
    """Return the name of the user or the role that a command is about.

    Raises:
        CommandRefused: the name is not a string.
    """
    name = command.body[command.name]
    if not isinstance(name, str):
        raise wrong_value_error(command.name, "a name", name, TYPE_MISMATCH)
    return name


def declare_account_command(
    timeout_ms: int,
    handle: Callable[[MongoCommand], Awaitable[AccessChange | Body]],
    *fields: str,
    needs: tuple[Verb, ...] = (Verb.ADMIN,),
    only_looks: bool = False,
) -> CommandSpec:
    """Return the spec of a command on users or roles. Its deadline is capped at `timeout_ms`, as for a single write."""

    async def run(command: MongoCommand) -> Body:
        command.request = command.request._replace(
            deadline_ns=min(command.request.deadline_ns, command.deadline_after(timeout_ms))
        )
        result = await handle(command)
        if not isinstance(result, AccessChange):
            return result
        # As in the HTTP API, `pending` lists the nodes that may not have applied the change yet.
        return {"pending": [*result.pending], "ok": 1.0} if result.pending else {"ok": 1.0}

    return CommandSpec(run, frozenset(fields), needs, does=(Verb.ADMIN,), is_of_account=True, only_looks=only_looks)
