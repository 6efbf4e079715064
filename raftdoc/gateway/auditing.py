"""Writes the audit log records for MongoDB commands."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from raftdoc.access.grants import SCHEMA_PARTS, Verb
from raftdoc.auth.audit import AuditLog
from raftdoc.errors import (
    RaftdocError,
)
from raftdoc.gateway.commands.bulk_writes import namespaces_of
from raftdoc.gateway.protocol.failures import (
    UNAUTHORIZED,
    CommandRefused,
    mongo_code_of,
)
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import (
    CommandResult,
    CommandSpec,
    MongoCommand,
    parse_namespace,
)
from raftdoc.limits import COLLECTION_NAME_BYTES_MAX
from raftdoc.query.pipeline_specs import has_write_stage
from raftdoc.routing.fast_path import maybe_await

ALWAYS_AUDITED_VERBS: Final = SCHEMA_PARTS | {Verb.SCHEMA, Verb.ADMIN}


async def run_audited(
    audit: AuditLog, command: MongoCommand, row: CommandSpec, run: Callable[[], CommandResult]
) -> Body:
    """Run a command and audit it, whatever its outcome."""
    audit.check_writable()
    status: int | None = None
    """None means that the outcome is unknown, because the node is stopping or has hit a bug."""
    try:
        answer = await maybe_await(run())
        status = UNAUTHORIZED if _has_denied_write(command, answer) else 0
        return answer
    except RaftdocError as error:
        status = mongo_code_of(error)
        raise
    finally:
        session = command.session
        for database, collection in audited_namespaces(command):
            audit.record(
                command.request.caller,
                session.address,
                session.certificate,
                operation=command.name,
                method="MONGO",
                database=database,
                collection=collection,
                status=status,
                **({"to": command.to} if command.to else {}),
                **({"account": _account_name_of(command)} if row.is_of_account else {}),
            )


def performed_verbs(row: CommandSpec, body: Body) -> tuple[Verb, ...]:
    """Return the verbs that a command performs. An aggregation with a writing stage also has `WRITE`."""
    done = () if row.only_looks else (*row.needs, *row.does)
    return (*done, Verb.WRITE) if has_write_stage(body.get("pipeline")) else done


def _has_denied_write(command: MongoCommand, answer: Body) -> bool:
    """Return whether any write of a command was denied by a grant, or because the login is no longer valid."""
    return command.has_denied_write or any(error["code"] == UNAUTHORIZED for error in answer.get("writeErrors", ()))


def _account_name_of(command: MongoCommand) -> str | None:
    """Return the user or role name in a command, truncated to just over the longest valid name."""
    named = command.body[command.name]
    return named[: COLLECTION_NAME_BYTES_MAX + 1] if isinstance(named, str) else None


def audited_namespaces(command: MongoCommand) -> list[tuple[str, str | None]]:
    """Return the namespaces of a command. The audit log has a line for each."""
    if command.is_of_account:
        return [(command.database, None)]
    if command.name == "bulkWrite":
        with suppress(CommandRefused):
            return [*dict.fromkeys(namespaces_of(command))]
    named = command.body[command.name]
    if command.name in ("renameCollection", "dataSize", "shardCollection", "shardcollection") and isinstance(
        named, str
    ):
        with suppress(CommandRefused):
            return [parse_namespace(named)]
    return [(command.database, named if isinstance(named, str) else None)]
