"""currentOp and killOp: list and cancel the nodes' in-flight requests, in MongoDB's format.

These are the requests of `GET /v1/diagnostics/requests`, whether they came over HTTP or from a driver. An `opid` is a
hash of the request id, because MongoDB's tools expect a 32-bit number. `killOp` accepts either.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from operator import itemgetter
from typing import Any, Final

from raftdoc.access.grants import Verb
from raftdoc.database.database import Database
from raftdoc.errors import Conflict, NoLeader, NotFound
from raftdoc.errors.mongo_codes import TYPE_MISMATCH
from raftdoc.gateway.codec.values import bson_to_json, decode_to_bson_values
from raftdoc.gateway.options.field_types import NUMBER, to_number, wrong_value_error
from raftdoc.gateway.options.ignored import ALWAYS_IGNORED_OPTIONS
from raftdoc.gateway.protocol.failures import ILLEGAL_OPERATION, CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.reads.without_input import run_on_documents
from raftdoc.gateway.request.command import (
    COMMON_FIELDS,
    CommandSpec,
    MongoCommand,
    parse_flag,
)
from raftdoc.query.values.type_names import INT32_MAX

CURRENT_OP_STAGE: Final = "$currentOp"
OWN_OPS_OPTION: Final = "$ownOps"
CURRENT_OP_OPTIONS: Final = (
    frozenset({OWN_OPS_OPTION, "$all", "currentOp", "$db"}) | COMMON_FIELDS | ALWAYS_IGNORED_OPTIONS
)
"""The options of currentOp. All other fields of the command form a filter."""
OP_NAMES_BY_COMMAND: Final[Mapping[str, str]] = {
    "find": "query",
    "insert": "insert",
    "update": "update",
    "delete": "remove",
    "getMore": "getmore",
}
"""MongoDB's `op` value for some commands. All other commands are reported as `command`."""


class CurrentOpCommands:
    def __init__(self, database: Database) -> None:
        self._database = database

    def command_specs(self) -> Mapping[str, CommandSpec]:
        return {
            "currentOp": CommandSpec(self.current_op, needs=(Verb.MONITOR,), has_filter=True),
            "killOp": CommandSpec(self.kill_op, frozenset({"op"}), needs=(Verb.ADMIN,)),
        }

    async def current_op(self, command: MongoCommand) -> Body:
        asked = {name: value for name, value in command.body.items() if name not in CURRENT_OP_OPTIONS}
        rows = await list_current_operations(self._database, command, is_own=command.get_flag(OWN_OPS_OPTION))
        found = await run_on_documents(self._database, command, rows, [{"$match": bson_to_json(asked)}])
        pages = self._database.results.iter_pages(command.request, found)
        return {"inprog": [decode_to_bson_values(each) async for page in pages for each in page], "ok": 1.0}

    async def kill_op(self, command: MongoCommand) -> Body:
        opid = command.body.get("op")
        if not isinstance(opid, str) and not NUMBER.accepts(opid):
            raise wrong_value_error("op", "an opid of currentOp", opid, TYPE_MISMATCH)
        try:
            request_id = opid if isinstance(opid, str) else await self._find_request_id(command, opid)
            await self._database.diagnostics.activity.cancel(command.build_step_request(), request_id)
        except NotFound:
            return {"info": f"{opid} has ended", "ok": 1.0}
        except Conflict as error:
            raise CommandRefused(error.detail, ILLEGAL_OPERATION) from None
        return {"info": f"{opid} is cancelled", "ok": 1.0}

    async def _find_request_id(self, command: MongoCommand, opid: object) -> str:
        """Return the id of the running request with this opid.

        Raises:
            NotFound: the request has ended.
            NoLeader: it may be running on a node that does not respond.
            Conflict: two requests have this opid.
        """
        reported = await self._database.diagnostics.activity.list_requests(command.build_step_request(), only=None)
        ids: list[str] = [each["id"] for answer in reported.answers.values() for each in answer]
        found = [each for each in ids if _opid_of(each) == to_number(opid)]
        if len(found) > 1:
            raise Conflict(f"several requests have this opid: pass one of {', '.join(found)} instead")
        if found:
            return found[0]
        if reported.unreachable:
            raise NoLeader(f"no node reports this opid, but {', '.join(reported.unreachable)} did not respond")
        raise NotFound("request", str(opid))


def _opid_of(request_id: str) -> int:
    return zlib.crc32(request_id.encode()) & INT32_MAX


def is_current_op_pipeline(body: Body) -> bool:
    """Return whether an aggregation lists in-flight requests (`$currentOp`) instead of reading documents."""
    pipeline = body.get("pipeline")
    first = pipeline[0] if isinstance(pipeline, list) and pipeline else None
    return body.get("aggregate") == 1 and isinstance(first, dict) and CURRENT_OP_STAGE in first


async def list_current_operations(database: Database, command: MongoCommand, *, is_own: bool) -> list[Body]:
    """Return the in-flight requests, oldest first. With `is_own`, only the caller's requests."""
    reported = await database.diagnostics.activity.list_requests(command.build_step_request(), only=None)
    requests = sorted((each for answer in reported.answers.values() for each in answer), key=itemgetter("started_ms"))
    caller = command.request.caller
    name = None if caller is None else caller.name
    return [_format_operation(each) for each in requests if not is_own or each["user"] == name]


def lists_only_own_operations(stage: dict[str, Any]) -> bool:
    """Return whether a `$currentOp` stage lists only the caller's own requests, which is the default.

    Raises:
        CommandRefused: the stage's options are not an object.
    """
    options = stage[CURRENT_OP_STAGE]
    if not isinstance(options, dict):
        raise wrong_value_error(f"the options of {CURRENT_OP_STAGE}", "an object", options, TYPE_MISMATCH)
    return not parse_flag(options, "allUsers")


def _format_operation(reported: dict[str, Any]) -> dict[str, Any]:
    database, collection, operation = reported["database"] or "", reported["collection"], reported["operation"]
    return {
        "type": "op",
        "host": reported["node"],
        "client": reported["address"],
        "active": True,
        "desc": reported["id"],
        "opid": _opid_of(reported["id"]),
        "effectiveUsers": [] if reported["user"] is None else [{"user": reported["user"], "db": "admin"}],
        "secs_running": reported["age_ms"] // 1000,
        "microsecs_running": reported["age_ms"] * 1000,
        "op": OP_NAMES_BY_COMMAND.get(operation, "command"),
        "ns": f"{database}.{collection}" if collection else database,
        "command": {operation: collection or 1, "$db": database},
        "docsExamined": reported["docs_examined"],
        "keysExamined": reported["keys_examined"],
    }
