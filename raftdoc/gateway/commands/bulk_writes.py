"""The bulkWrite command: a sequence of inserts, updates and deletes across several collections."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from itertools import groupby
from typing import Any, Final, NamedTuple

from raftdoc.access.grants import Verb
from raftdoc.database.database import Database
from raftdoc.database.statements.results import FilterUpdateResult
from raftdoc.document import id_to_json_value
from raftdoc.errors import OverBudget, RaftdocError
from raftdoc.errors.mongo_codes import BAD_VALUE, TYPE_MISMATCH
from raftdoc.gateway.codec.values import json_to_bson
from raftdoc.gateway.commands.writes import check_statement_fields, parse_delete_statement, parse_update_statement
from raftdoc.gateway.options.field_types import (
    BULK_OPERATION_OPTION_TYPES,
    check_known_fields,
    check_types,
    coerce_to_int64,
    parse_count_field,
    to_number,
    wrong_value_error,
)
from raftdoc.gateway.protocol.failures import MISSING_FIELD, UNAUTHORIZED, UNKNOWN_FIELD, CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.reads.cursors import CursorRegistry
from raftdoc.gateway.request.command import (
    CommandSpec,
    MongoCommand,
    parse_flag,
    parse_namespace,
)
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.gateway.transactions.open_transactions import TransactionRegistry
from raftdoc.gateway.writes.empty_timestamps import BYPASS_OPTION
from raftdoc.gateway.writes.inserts import InsertRunner
from raftdoc.gateway.writes.statements import (
    StatementResult,
    StatementRunner,
    build_write_error_entry,
    get_statement_error,
    repeat_error_for_each_write,
)
from raftdoc.limits import PARSED_AT_ONCE_BYTES_MAX
from raftdoc.node.parser import InputParser
from raftdoc.routing.pacing import iter_cooperatively

CURSOR_NAMESPACE: Final = "admin.$cmd.bulkWrite"
COUNT_FIELDS: Final = {"insert": "nInserted", "update": "nModified", "delete": "nDeleted"}
OPERATION_FIELDS: Final[Mapping[str, Mapping[str, str]]] = {
    "insert": {"document": "document"},
    "update": {"filter": "q", "updateMods": "u", "constants": "c"}
    | {name: name for name in ("multi", "upsert", "arrayFilters", "hint", "collation", "sort")},
    "delete": {"filter": "q", "multi": "limit", "hint": "hint", "collation": "collation"},
}
"""For each kind of operation, maps its fields to their names in an update or delete statement."""
REQUIRED_FIELDS: Final = {"insert": ("document",), "update": ("filter", "updateMods"), "delete": ("filter",)}


class BulkWriteOperation(NamedTuple):
    position: int
    kind: str
    """insert, update or delete."""
    database: str
    collection: str
    asked: Any
    """The document to insert, or the update or delete statement."""


class BulkWriteCommands:
    def __init__(
        self,
        database: Database,
        settings: GatewaySettings,
        cursors: CursorRegistry,
        parser: InputParser,
        transactions: TransactionRegistry,
    ) -> None:
        self._database = database
        self._cursors = cursors
        self._bytes_max = settings.document_bytes_max
        self._inserts = InsertRunner(database, settings, parser, transactions)
        self._statements = StatementRunner(database, settings, parser, transactions)

    def command_specs(self) -> Mapping[str, CommandSpec]:
        fields = frozenset({"ops", "nsInfo", "ordered", "errorsOnly", BYPASS_OPTION, "let", "cursor"})
        return {"bulkWrite": CommandSpec(self.write, fields, does=(Verb.WRITE,))}

    async def write(self, command: MongoCommand) -> Body:
        operations, is_ordered = await _parse_operations(command), command.is_ordered
        # Safety: an invalid option must be rejected before the first write.
        size, errors_only = parse_count_field(command.cursor_options(), "batchSize"), command.get_flag("errorsOnly")
        for database, collection in {(each.database, each.collection) for each in operations}:
            command.require_right(Verb.WRITE, collection, database=database)
            if command.get_flag("bypassDocumentValidation"):
                command.require_right(Verb.ALTER, collection, database=database)
            await self._database.check_not_restoring(command.request, database)
        made = {each.database for each in operations if each.kind == "insert" or each.asked.get("upsert")}
        now_ms = self._database.wall_ms()
        results: list[tuple[BulkWriteOperation, StatementResult]] = []
        for _, group in groupby(operations, lambda each: (each.kind, each.database, each.collection)):
            together = [*group]
            try:
                within = command.with_database(together[0].database)
                within.makes_database = within.database in made
                within.size = _estimate_size(command.size, len(together), len(operations))
                done = await self._run_operations(within, together, now_ms, is_ordered=is_ordered)
            except RaftdocError as error:
                done = repeat_error_for_each_write(command, error, len(together), has_others=bool(results))
            results += zip(together, done, strict=False)
            if is_ordered and get_statement_error(results[-1][1]) is not None:
                break
        return await self._build_response(command, results, size, errors_only=errors_only)

    async def _run_operations(
        self, command: MongoCommand, operations: list[BulkWriteOperation], now_ms: int, *, is_ordered: bool
    ) -> list[StatementResult]:
        """Run operations that have the same kind and the same collection."""
        first, given = operations[0], [each.asked for each in operations]
        if first.kind == "insert":
            errors = await self._inserts.run(
                command, first.collection, given, is_ordered=is_ordered, first=first.position
            )
            return [error or FilterUpdateResult(modified=1) for error in errors]
        variables = command.evaluate_variables(now_ms)
        want = partial(parse_delete_statement, command, variables, now_ms=now_ms)
        if first.kind == "update":
            want = partial(parse_update_statement, command, self._bytes_max, variables, now_ms=now_ms)
        return await self._statements.run(
            command, first.collection, given, want, is_ordered=is_ordered, first=first.position
        )

    async def _build_response(
        self,
        command: MongoCommand,
        results: list[tuple[BulkWriteOperation, StatementResult]],
        size: int | None,
        *,
        errors_only: bool,
    ) -> Body:
        counts = dict.fromkeys(("nErrors", "nInserted", "nMatched", "nModified", "nUpserted", "nDeleted"), 0)
        shown = []
        async for operation, result in iter_cooperatively(results):
            line = _format_result(operation, result)
            if isinstance(result, FilterUpdateResult):
                counts[COUNT_FIELDS[operation.kind]] += result.modified
                counts["nMatched"] += result.matched if operation.kind == "update" else 0
                counts["nUpserted"] += result.upserted_id is not None
            counts["nErrors"] += not line["ok"]
            command.has_denied_write |= line.get("code") == UNAUTHORIZED
            if not line["ok"] or not errors_only:
                shown.append(line)

        open_cursor = partial(self._cursors.open_list, command, CURSOR_NAMESPACE, shown)
        try:
            opened = await open_cursor(len(shown) + 1 if size is None else size)
        except OverBudget:
            # Safety: an error would hide that the writes were applied. Return all results in one batch, which needs no
            # cursor.
            opened = await open_cursor(len(shown))
        return {**opened, **counts}


def _estimate_size(size: int, count: int, total: int) -> int:
    """Estimate the size of `count` of a command's `total` operations, for scheduling in the parser.

    Any operation of a large command may be large. So for a large command, the estimate always exceeds the limit for
    parsing on the event loop.
    """
    return min(size, max(size * count // total, PARSED_AT_ONCE_BYTES_MAX + 1))


def _format_result(operation: BulkWriteOperation, result: StatementResult) -> Body:
    """Return the result of one operation as the client sees it."""
    entry = build_write_error_entry(result, operation.position, f"{operation.database}.{operation.collection}")
    if entry is not None:
        counts = (
            {"n": result.matched, "nModified": result.modified} if isinstance(result, FilterUpdateResult) else {"n": 0}
        )
        return {"ok": 0.0, "idx": entry.pop("index"), **counts, **entry}
    assert isinstance(result, FilterUpdateResult)
    line: Body = {"ok": 1.0, "idx": operation.position, "n": result.modified}
    if operation.kind == "update":
        line |= {"n": result.matched + (result.upserted_id is not None), "nModified": result.modified}
    if result.upserted_id is not None:
        line["upserted"] = {"_id": json_to_bson(id_to_json_value(result.upserted_id))}
    return line


async def _parse_operations(command: MongoCommand) -> list[BulkWriteOperation]:
    """Parse the operations of a bulkWrite command.

    Raises:
        CommandRefused: an operation is not valid, or names no collection.
    """
    namespaces = namespaces_of(command)
    return [
        _parse_operation(given, position, namespaces)
        async for position, given in iter_cooperatively(enumerate(command.get_writes("ops")))
    ]


def namespaces_of(command: MongoCommand) -> list[tuple[str, str]]:
    """Return the databases and collections that a command names."""
    return [_parse_namespace_info(info) for info in command.get_list("nsInfo")]


def _parse_namespace_info(info: Any) -> tuple[str, str]:
    name = info.get("ns") if isinstance(info, dict) else None
    if not isinstance(name, str):
        raise CommandRefused(
            "nsInfo must have objects with an ns",
            MISSING_FIELD if isinstance(info, dict) and name is None else TYPE_MISMATCH,
        )
    check_statement_fields("bulkWrite.nsInfo", info, known=("ns",), needed=())
    return parse_namespace(name)


def _parse_operation(given: Any, position: int, namespaces: list[tuple[str, str]]) -> BulkWriteOperation:
    kind = next(iter(given), "") if isinstance(given, dict) else ""
    if kind not in COUNT_FIELDS:
        raise CommandRefused(
            f"ops must have objects that begin with {', '.join(COUNT_FIELDS)}", UNKNOWN_FIELD if kind else BAD_VALUE
        )
    number = None if to_number(given[kind]) is None else coerce_to_int64(given[kind])
    if number is None or not 0 <= number < len(namespaces):
        code = MISSING_FIELD if given[kind] is None else TYPE_MISMATCH if number is None else BAD_VALUE
        raise wrong_value_error(kind, "a position in nsInfo", given[kind], code)
    members = {name: value for name, value in given.items() if name != kind}
    check_known_fields("bulkWrite.ops", members, OPERATION_FIELDS[kind])
    check_types(members, BULK_OPERATION_OPTION_TYPES)
    check_statement_fields("bulkWrite.ops", members, OPERATION_FIELDS[kind], REQUIRED_FIELDS[kind])
    if kind == "insert":
        return BulkWriteOperation(position, kind, *namespaces[number], members["document"])
    asked = {OPERATION_FIELDS[kind][name]: value for name, value in members.items()}
    if kind == "delete":
        asked["limit"] = 0 if parse_flag(members, "multi") else 1
    return BulkWriteOperation(position, kind, *namespaces[number], asked)
