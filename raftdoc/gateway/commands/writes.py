"""insert, update, delete, findAndModify.

Safety: when a single-document write is rejected, the rejection is final (`UpdateSpec.is_refusal_final`). This is needed
because a driver reports the error of its retry to the application, although its first attempt may still be in flight.
"""

from __future__ import annotations

from collections.abc import Awaitable, Collection, Mapping, Sequence
from functools import partial
from typing import Final

from raftdoc.access.grants import Verb
from raftdoc.database.database import Database
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.statements.results import FilterUpdateResult
from raftdoc.document import encode_json, id_to_json_value
from raftdoc.errors.mongo_codes import FAILED_TO_PARSE, TYPE_MISMATCH
from raftdoc.gateway.codec.documents import INLINE_CONVERSION_BYTES_MAX, encode_changed_document
from raftdoc.gateway.codec.values import json_to_bson
from raftdoc.gateway.options.collations import parse_driver_collation
from raftdoc.gateway.options.field_types import check_known_fields, check_required_fields, to_number, wrong_value_error
from raftdoc.gateway.options.variables import LetVariables, has_expr_operator
from raftdoc.gateway.protocol.failures import CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import NO_VARIABLES, CommandSpec, MongoCommand, parse_flag
from raftdoc.gateway.request.hints import effective_sort
from raftdoc.gateway.request.new_ids import derive_object_id, generate_time_based_id
from raftdoc.gateway.request.retries import build_keyed_request_async
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.gateway.transactions.open_transactions import TransactionRegistry
from raftdoc.gateway.writes.empty_timestamps import BYPASS_OPTION, fill_empty_timestamps
from raftdoc.gateway.writes.inserts import InsertRunner
from raftdoc.gateway.writes.statements import (
    StatementParser,
    StatementResult,
    StatementRunner,
    build_write_error_entry,
    get_statement_error,
)
from raftdoc.limits import QUERY_PARSED_AT_ONCE_BYTES_MAX
from raftdoc.node.parser import InputParser
from raftdoc.query.updates.paths import FEATURE_NOT_ALLOWED_CODE
from raftdoc.routing.pacing import iter_cooperatively
from raftdoc.statemachine.documents.update_steps import ReturnDocument

CONSTANTS_WITHOUT_PIPELINE: Final = 51198
UPDATE_FIELDS: Final = frozenset({"q", "u", "c", "multi", "upsert", "arrayFilters", "hint", "collation", "sort"})
DELETE_FIELDS: Final = frozenset({"q", "limit", "hint", "collation"})
REQUIRED_UPDATE_FIELDS: Final = ("q", "u")
REQUIRED_DELETE_FIELDS: Final = ("q", "limit")
"""The required fields of a statement. Without them, a statement would match all documents."""
FIND_AND_MODIFY_FIELDS: Final = frozenset(
    {"query", "update", "remove", "new", "upsert", "sort", "fields", "arrayFilters", "hint", "let"}
)


class WriteCommands:
    def __init__(
        self, database: Database, settings: GatewaySettings, parser: InputParser, transactions: TransactionRegistry
    ) -> None:
        self._parser = parser
        self._inserts = InsertRunner(database, settings, parser, transactions)
        self._statements = StatementRunner(database, settings, parser, transactions)
        self._database = database
        self._bytes_max = settings.document_bytes_max

    def command_specs(self) -> Mapping[str, CommandSpec]:
        write = (Verb.WRITE,)
        modify = CommandSpec(self.find_and_modify, FIND_AND_MODIFY_FIELDS | {BYPASS_OPTION}, (Verb.READ, Verb.WRITE))
        return {
            "insert": CommandSpec(self.insert, frozenset({"documents", "ordered", BYPASS_OPTION}), write),
            "update": CommandSpec(self.update, frozenset({"updates", "ordered", "let", BYPASS_OPTION}), write),
            "delete": CommandSpec(self.delete, frozenset({"deletes", "ordered", "let"}), write),
            "findAndModify": modify,
            "findandmodify": modify,
        }

    # insert ---------------------------------------------------------------------------------------

    async def insert(self, command: MongoCommand) -> Body:
        results = await self._inserts.run(
            command, command.collection_name(), command.get_writes("documents"), is_ordered=command.is_ordered
        )
        return await _build_write_response(command, {"n": results.count(None)}, results)

    # update and delete ----------------------------------------------------------------------------

    async def update(self, command: MongoCommand) -> Body:
        now_ms = self._database.wall_ms()
        want = partial(
            parse_update_statement, command, self._bytes_max, command.evaluate_variables(now_ms), now_ms=now_ms
        )
        results = await self._run_statements(command, "updates", want)
        totals: Body = {"n": 0, "nModified": 0}
        for position, result in enumerate(results):
            if isinstance(result, FilterUpdateResult):
                totals["n"] += result.matched + (result.upserted_id is not None)
                totals["nModified"] += result.modified
                if result.upserted_id is not None:
                    id = json_to_bson(id_to_json_value(result.upserted_id))
                    totals.setdefault("upserted", []).append({"index": position, "_id": id})
        return await _build_write_response(command, totals, results)

    async def delete(self, command: MongoCommand) -> Body:
        now_ms = self._database.wall_ms()
        want = partial(parse_delete_statement, command, command.evaluate_variables(now_ms), now_ms=now_ms)
        results = await self._run_statements(command, "deletes", want)
        count = sum(result.modified for result in results if isinstance(result, FilterUpdateResult))
        return await _build_write_response(command, {"n": count}, results)

    def _run_statements(
        self, command: MongoCommand, name: str, want: StatementParser
    ) -> Awaitable[list[StatementResult]]:
        return self._statements.run(
            command, command.collection_name(), command.get_writes(name), want, is_ordered=command.is_ordered
        )

    # findAndModify --------------------------------------------------------------------------------

    async def find_and_modify(self, command: MongoCommand) -> Body:
        collection = command.collection_name()
        read = partial(self._parse_find_and_modify, command, self._database.wall_ms())
        at_once = QUERY_PARSED_AT_ONCE_BYTES_MAX
        asked, wanted = await self._parser.run(read, command.size, command.request.deadline_ns, at_once_bytes=at_once)
        request = await build_keyed_request_async(self._parser, command, asked)
        changed = await self._statements.run_update_or_delete(
            command, collection, wanted, request, command.body.get("hint")
        )
        state: Body = {"n": int(changed.matched or changed.upserted_id is not None)}
        if not wanted.is_delete:
            state["updatedExisting"] = bool(changed.matched)
        if changed.upserted_id is not None:
            state["upserted"] = json_to_bson(id_to_json_value(changed.upserted_id))
        text = changed.document or b"null"
        convert = partial(encode_changed_document, text, is_held=command.is_in_transaction)
        is_short = len(text) <= INLINE_CONVERSION_BYTES_MAX
        value = convert() if is_short else await self._parser.run_without_rejecting(convert, len(text))
        return {"lastErrorObject": state, "value": value, "ok": 1.0}

    def _parse_find_and_modify(self, command: MongoCommand, now_ms: int) -> tuple[Body, UpdateSpec]:
        """Parse a findAndModify. Return its fields as JSON, and its update spec."""
        is_delete = command.get_flag("remove")
        if is_delete == ("update" in command.body):
            raise CommandRefused("Either an update or remove=true must be specified", FAILED_TO_PARSE)
        if is_delete and (command.get_flag("new") or command.get_flag("upsert")):
            raise CommandRefused("Cannot specify both new=true or upsert=true and remove=true", FAILED_TO_PARSE)
        asked = extract_modify_fields(command)
        wanted = UpdateSpec(
            filter={} if asked.get("query") is None else asked["query"],
            update=fill_empty_timestamps(command, asked.get("update"), now_ms),
            array_filters=asked.get("arrayFilters"),
            is_delete=is_delete,
            upsert=command.get_flag("upsert"),
            sort=effective_sort(asked.get("sort"), asked.get("hint")) or None,
            projection=asked.get("fields") or None,
            answer=ReturnDocument.AFTER if command.get_flag("new") else ReturnDocument.BEFORE,
            new_id=generate_time_based_id() if command.get_flag("upsert") else "",
            is_new_id_random=True,
            is_refusal_final=True,
            bytes_max=self._bytes_max,
            collation=command.collation(),
            is_short=command.is_short,
        )
        _check_upsert(wanted)
        command.request = command.request._replace(now_ms=now_ms if isinstance(wanted.update, list) else None)
        return asked, _substitute_variables(wanted, command.evaluate_variables(now_ms), now_ms)


def extract_modify_fields(command: MongoCommand) -> Body:
    """Return the fields of a findAndModify as JSON, sorted so that a retry on another node is identical."""
    return {name: command.get_json(name) for name in sorted(FIND_AND_MODIFY_FIELDS & command.body.keys())}


def _check_upsert(wanted: UpdateSpec) -> None:
    """Reject `$expr` in the filter of an upsert, as MongoDB does."""
    if wanted.upsert and has_expr_operator(wanted.filter):
        raise CommandRefused("$expr is not allowed in the filter of an upsert", FEATURE_NOT_ALLOWED_CODE)


def _substitute_variables(wanted: UpdateSpec, variables: LetVariables, now_ms: int) -> UpdateSpec:
    """Return the update spec with the command's variables substituted, and with one `$$NOW` for all statements."""
    has_variables = variables is not NO_VARIABLES
    if not has_variables and not isinstance(wanted.update, list) and not has_expr_operator(wanted.filter):
        return wanted
    parts = wanted.filter, wanted.update, wanted.projection
    if not has_variables and wanted.is_short and b"$$NOW" not in encode_json(parts):
        return wanted
    variables = variables.with_now(now_ms)
    return wanted._replace(
        filter=variables.substitute_in_filter(wanted.filter),
        update=variables.substitute_in_pipeline(wanted.update),
        projection=variables.substitute_in_projection(wanted.projection),
        is_short=wanted.is_short and not has_variables,
    )


def parse_update_statement(
    command: MongoCommand, bytes_max: int, variables: LetVariables, asked: Body, position: int, *, now_ms: int
) -> UpdateSpec:
    """Parse one statement of an `update` command.

    Raises:
        CommandRefused: the statement is not valid.
    """
    check_statement_fields("update.updates", asked, UPDATE_FIELDS, REQUIRED_UPDATE_FIELDS)
    is_multi, is_upsert = parse_flag(asked, "multi"), parse_flag(asked, "upsert")
    if is_multi and asked.get("sort"):
        raise CommandRefused("Cannot specify sort with multi=true", FAILED_TO_PARSE)
    sort = effective_sort(asked.get("sort"), asked["hint"]) if "hint" in asked else asked.get("sort")
    wanted = UpdateSpec(
        filter=asked["q"],
        update=fill_empty_timestamps(command, asked["u"], now_ms, position),
        array_filters=asked.get("arrayFilters"),
        sort=None if is_multi else sort,
        upsert=is_upsert,
        multi=is_multi,
        new_id="" if not is_upsert else derive_object_id(command, position) if is_multi else generate_time_based_id(),
        is_new_id_random=True,
        is_refusal_final=not is_multi,
        stops_at_rejection=is_multi,
        bytes_max=bytes_max,
        collation=parse_driver_collation(asked["collation"]) if "collation" in asked else None,
        is_short=command.is_short,
    )
    _check_upsert(wanted)
    if isinstance(wanted.update, list):
        # A validator must see the `$$NOW` that is substituted here.
        command.request = command.request._replace(now_ms=now_ms)
    elif asked.get("c") is not None:
        raise CommandRefused("constants can only be used with an update that is a pipeline", CONSTANTS_WITHOUT_PIPELINE)
    return _substitute_variables(wanted, variables.with_constants(asked.get("c")), now_ms)


def parse_delete_statement(
    command: MongoCommand, variables: LetVariables, asked: Body, _: int, *, now_ms: int
) -> UpdateSpec:
    """Parse one statement of a `delete` command.

    Raises:
        CommandRefused: the statement is not valid.
    """
    check_statement_fields("delete.deletes", asked, DELETE_FIELDS, REQUIRED_DELETE_FIELDS)
    limit = to_number(asked["limit"])
    if limit is None:
        raise wrong_value_error("limit", "a whole number", asked["limit"], TYPE_MISMATCH)
    if limit not in (0, 1):
        raise CommandRefused(f"The limit field in delete objects must be 0 or 1. Got {limit}", FAILED_TO_PARSE)
    sort = effective_sort(None, asked.get("hint")) if limit else None
    collation = parse_driver_collation(asked["collation"]) if "collation" in asked else None
    wanted = UpdateSpec(
        filter=asked["q"],
        is_delete=True,
        multi=limit == 0,
        sort=sort,
        is_refusal_final=limit == 1,
        collation=collation,
        is_short=command.is_short,
    )
    return _substitute_variables(wanted, variables, now_ms)


def check_statement_fields(parent: str, asked: Body, known: Collection[str], needed: Sequence[str]) -> None:
    """Reject a statement that has an unknown field or lacks a required one.

    Raises:
        CommandRefused: the message names the field.
    """
    if not all(map(known.__contains__, asked)) or None in map(asked.get, needed):
        check_known_fields(parent, asked, known)
        check_required_fields(parent, asked, *needed)


async def _build_write_response(command: MongoCommand, totals: Body, results: Sequence[StatementResult | None]) -> Body:
    """Return the response to a write command: its totals, and an error for each statement that has failed."""
    failed = [
        (position, each)
        for position, each in enumerate(results)
        if each is not None and get_statement_error(each) is not None
    ]
    if not failed:
        return {**totals, "ok": 1.0}
    namespace = command.namespace(command.body[command.name])
    errors = [build_write_error_entry(each, position, namespace) async for position, each in iter_cooperatively(failed)]
    return {**totals, "writeErrors": errors, "ok": 1.0}
