"""Checks the fields of a command, and reads the options that all commands share.

A command is rejected if it has a field that the gateway does not read, because the field could change its meaning. The
fields that are known to be safe to ignore are listed in `gateway.options.ignored`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, TypeAlias

from bson.code import Code

from raftdoc.errors.mongo_codes import BAD_VALUE, FAILED_TO_PARSE, INVALID_NAMESPACE, INVALID_OPTIONS, TYPE_MISMATCH
from raftdoc.gateway.options.concerns import (
    COMMANDS_WITHOUT_CONCERNS,
    check_no_concerns,
    check_read_concern,
    parse_write_concern_nodes,
)
from raftdoc.gateway.options.field_types import (
    COMMON_OPTION_TYPES,
    OPTION_TYPES_BY_COMMAND,
    check_cursor_options,
    check_hint,
    check_types,
    wrong_value_error,
)
from raftdoc.gateway.options.unsupported import COMMAND_ALTERNATIVES, unsupported_reason
from raftdoc.gateway.protocol.failures import UNKNOWN_FIELD, CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import MongoCommand, is_snapshot_read
from raftdoc.query.values.collation import is_simple
from raftdoc.query.values.type_names import INT32_MAX

CommandStep: TypeAlias = Callable[[MongoCommand], None]

COMMANDS_WITH_COLLATION: Final = frozenset(
    {"find", "aggregate", "count", "distinct", "findAndModify", "findandmodify", "create"}
)
"""The commands that can have a top-level collation. Updates and deletes have one per statement."""
_UNREAD_FIELDS: Final = frozenset({("bulkWrite", "bulkWrite"), ("count", "fields")})
_COLLECTION_COMMANDS: Final = frozenset(
    {"aggregate", "count", "distinct", "find", "findAndModify", "insert", "update", "delete"}
)


def check_envelope(command: str, body: Body) -> None:
    """Reject a command that names no database, or that has JavaScript code in a field that the gateway reads.

    BSON's JavaScript type, `Code`, is a subclass of `str`, so a handler could mistake such a value for a name.
    """
    # The error for an unsupported command, such as mapReduce, is more helpful: it names the alternative.
    for name, value in body.items() if command not in COMMAND_ALTERNATIVES else ():
        if type(value) is Code and name != "comment" and (command, name) not in _UNREAD_FIELDS:
            kind = OPTION_TYPES_BY_COMMAND.get(command, COMMON_OPTION_TYPES).get(name)
            code = kind.code if kind else FAILED_TO_PARSE if name == "update" != command else TYPE_MISMATCH
            is_collection = name == command and command in _COLLECTION_COMMANDS
            detail = f"JavaScript code cannot be a field of a command, as {name} is"
            raise CommandRefused(detail, INVALID_NAMESPACE if is_collection else code)
    if not isinstance(body.get("$db"), str):
        raise CommandRefused("a command must have a $db", UNKNOWN_FIELD)


def check_fields(command: MongoCommand, known: frozenset[str]) -> None:
    """Reject unknown fields and unsupported options.

    Raises:
        CommandRefused: the message names the field.
    """
    for check in select_checks(command.name, command.body, known):
        check(command)


def select_checks(name: str, body: Body, known: frozenset[str]) -> Iterator[CommandStep]:
    """Yield the validation steps that a command needs. `known` has the field names that the command supports.

    The selection depends only on the field names and value types of `body`, so the caller may cache it.
    """
    if not body.keys() <= known:
        yield partial(_reject_unsupported_fields, known)
    kinds = OPTION_TYPES_BY_COMMAND.get(name, COMMON_OPTION_TYPES)
    try:
        check_types(body, kinds)
    except CommandRefused:
        # A value has the wrong type. Yield a step that repeats the type check, instead of a step that raises this
        # error. The steps are cached and reused for all commands with the same value types, and each command's error
        # message must quote that command's own value.
        yield lambda command: check_types(command.body, kinds)
    if "hint" in body:
        yield lambda command: check_hint(command.body["hint"])
    if body.get("cursor") is not None:
        yield _check_cursor
    if "autocommit" in body or "startTransaction" in body:
        yield _check_autocommit
    if body.get("readConcern") is not None:
        yield _parse_read_concern
    if body.get("writeConcern") is not None:
        yield _parse_write_concern
    if name in COMMANDS_WITHOUT_CONCERNS:
        yield lambda command: check_no_concerns(name, command.body)
    if "collation" in body and name not in COMMANDS_WITH_COLLATION:
        yield _check_simple_collation
    if "maxTimeMS" in body and name != "getMore":
        yield _parse_time_limit


def _reject_unsupported_fields(known: frozenset[str], command: MongoCommand) -> None:
    """Reject the first field that asks for an unsupported feature."""
    for name, value in command.body.items():
        if name in known:
            continue
        reason = unsupported_reason(command.name, name)
        if reason is None:
            raise CommandRefused(f"BSON field '{command.name}.{name}' is an unknown field", UNKNOWN_FIELD)
        if value:
            raise CommandRefused(f"{command.name} cannot have {name}: {reason.replace('`', '')}", INVALID_OPTIONS)


def _check_cursor(command: MongoCommand) -> None:
    if options := command.body["cursor"]:
        check_cursor_options(options)


def _check_autocommit(command: MongoCommand) -> None:
    body = command.body
    # Safety: the command would be applied immediately, while its caller assumes that it can still be aborted.
    if not command.is_in_transaction and (body.get("autocommit") is not None or body.get("startTransaction")):
        raise wrong_value_error("autocommit", "false in a transaction", body.get("autocommit"), INVALID_OPTIONS)


def _parse_read_concern(command: MongoCommand) -> None:
    if concern := command.body["readConcern"]:
        check_read_concern(concern)
        command.reads_snapshot = is_snapshot_read(command.name, command.body)


def _parse_write_concern(command: MongoCommand) -> None:
    if concern := command.body["writeConcern"]:
        command.nodes_wanted = parse_write_concern_nodes(concern)


def _check_simple_collation(command: MongoCommand) -> None:
    if not is_simple(command.collation()):
        raise CommandRefused(f"{command.name} can only have the collation simple", INVALID_OPTIONS)


def _parse_time_limit(command: MongoCommand) -> None:
    if limit_ms := command.get_integer("maxTimeMS", 0):
        if limit_ms > INT32_MAX:
            raise CommandRefused(f"maxTimeMS must be at most {INT32_MAX}, not {limit_ms}", BAD_VALUE)
        command.limit_ns = command.deadline_after(limit_ms)
        command.request = command.request._replace(deadline_ns=min(command.request.deadline_ns, command.limit_ns))
