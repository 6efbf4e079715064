"""explain: the plan of a query in MongoDB's format, together with raftdoc's own description."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from contextlib import aclosing
from hashlib import sha256
from typing import Any, Final, TypeAlias

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import grant_filter_of
from raftdoc.cluster.diagnostics.redaction import DisclosureLevel, redact
from raftdoc.cluster.diagnostics.scatter import describe_scatter
from raftdoc.cluster.diagnostics.sources import ReadSources
from raftdoc.database.database import Database
from raftdoc.errors import NotFound
from raftdoc.errors.mongo_codes import BAD_VALUE, FAILED_TO_PARSE, TYPE_MISMATCH
from raftdoc.gateway.options.field_types import wrong_value_error
from raftdoc.gateway.options.text_indexes import format_key_pattern
from raftdoc.gateway.protocol.failures import NOT_SUPPORTED, CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.protocol.versions import MONGODB_VERSION
from raftdoc.gateway.reads.cursors import BATCH_BYTES, FIRST_BATCH_DOCUMENTS
from raftdoc.gateway.request.command import (
    COMMON_FIELDS,
    INVALID_LENGTH,
    CommandSpec,
    MongoCommand,
    format_bson_for_message,
    parse_flag,
)
from raftdoc.gateway.request.field_checks import check_fields
from raftdoc.gateway.request.hints import HintResolver, effective_sort
from raftdoc.limits import LIST_LIMIT_MAX, NS_PER_MS
from raftdoc.query.reads import answers, requests
from raftdoc.query.reads.answers import ReadStats, ReadWork, ResultT
from raftdoc.query.reads.paging import NO_LIMIT, Paging
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import Query, ReadRequest

VERBOSITY_PLAN_ONLY: Final = "queryPlanner"
VERBOSITY_ALL_PLANS: Final = "allPlansExecution"
VERBOSITIES: Final = (VERBOSITY_PLAN_ONLY, "executionStats", VERBOSITY_ALL_PLANS)
READ_COMMANDS: Final = ("find", "aggregate", "count", "distinct")
STATEMENT_FIELDS: Final = {"update": "updates", "delete": "deletes"}
FIND_AND_MODIFY_NAMES: Final = ("findAndModify", "findandmodify")
MATCH_COUNT_FIELDS: Final = {"update": "nMatched", "delete": "nWouldDelete"}
"""For each kind of write, the field of its execution stats that holds the number of matching documents."""
QUERY_SHAPE_FIELDS: Final = {"query": "filter", **{name: name for name in ("filter", "pipeline", "sort", "projection")}}
"""The fields of a command that make up the shape of its query, and their names in an HTTP query."""
FIND_FIELDS: Final = ("filter", "sort", "projection", "skip")
IndexKeyPatterns: TypeAlias = Mapping[str, Body]
"""Maps each index name to its key pattern."""


class ExplainCommands:
    def __init__(self, database: Database, fields_of: Callable[[str], frozenset[str]]) -> None:
        """`fields_of` returns the fields that a command may have."""
        self._fields_of = fields_of
        self._database = database
        self._hints = HintResolver(database)

    def command_specs(self) -> Mapping[str, CommandSpec]:
        return {"explain": CommandSpec(self.explain, frozenset({"verbosity"}), does=(Verb.READ,))}

    async def explain(self, command: MongoCommand) -> Body:
        verbosity = command.body.get("verbosity", VERBOSITY_ALL_PLANS)
        if verbosity not in VERBOSITIES:
            code = BAD_VALUE if isinstance(verbosity, str) else TYPE_MISMATCH
            raise wrong_value_error("verbosity", f"one of {', '.join(VERBOSITIES)}", verbosity, code)
        asked = command.body[command.name]
        if not isinstance(asked, dict):
            raise CommandRefused(f"explain must have a command, not {format_bson_for_message(asked)}", TYPE_MISMATCH)
        inner = command.with_body(asked)
        if inner.name not in (*READ_COMMANDS, *STATEMENT_FIELDS, *FIND_AND_MODIFY_NAMES):
            raise CommandRefused(f"{format_bson_for_message(inner.name)} cannot be explained", NOT_SUPPORTED)
        check_fields(inner, self._fields_of(inner.name))
        name, query = (inner.name, inner) if inner.name in READ_COMMANDS else _write_to_find(inner)
        # If the client wants only the plan, do not run a possibly long query to completion.
        planner, stats = await self._explain(name, query, is_whole=verbosity != VERBOSITY_PLAN_ONLY)
        if verbosity == VERBOSITY_ALL_PLANS and "executionStages" in stats:
            # The planner estimates the cost of candidate plans without trial runs, so there is nothing to list.
            stats[VERBOSITY_ALL_PLANS] = []
        host, _, port = command.session.server.rpartition(":")
        return {
            "explainVersion": "1",
            "queryPlanner": planner,
            **({} if verbosity == VERBOSITY_PLAN_ONLY else {"executionStats": stats}),
            "queryShapeHash": await self._database.aside_if_large(command.size, _query_shape_hash, name, query.body),
            "command": {**asked, "$db": command.database},
            "serverInfo": {"host": host, "port": int(port or 0), "version": MONGODB_VERSION},
            "serverParameters": {},
            "ok": 1.0,
        }

    async def _explain(self, name: str, inner: MongoCommand, *, is_whole: bool) -> tuple[Body, Body]:
        """Return the `queryPlanner` and `executionStats` sections for the command called `name`.

        `inner` is that command or, for a write, the equivalent find.
        """
        collection = inner.collection_name()
        # The collection is in the nested command, so the dispatcher has not checked the privileges for it.
        grant_filter_of(inner.request, Verb.READ, inner.database, collection)
        query, hint = _translate_query(inner), await self._hints.resolve_name(inner, collection)
        body = inner.with_collation(query if hint is None else {**query, "hint": hint})
        if inner.name == "aggregate" and isinstance(body["pipeline"], list):
            body["pipeline"] = await self._hints.restrict_pipeline(inner, collection, body["pipeline"])
        elif inner.name != "aggregate" and (
            filter_ := await self._hints.restrict_filter(inner, collection, body.get("filter"))
        ):
            body["filter"] = filter_
        if inner.name == "find" and "sort" not in body and (order := await self._hints.resolve_sort(inner, collection)):
            body["sort"] = order
        planner: Body = {"namespace": inner.namespace(collection), "indexFilterSet": False}
        if inner.name != "aggregate":
            planner["parsedQuery"] = inner.body.get("filter") or inner.body.get("query") or {}
        try:
            found = await self._run_query(inner, requests.parse_explain, body, answers.make_explain_work)
            returned, costs = found.members["returned"], [found.stats]
            if is_whole and inner.name != "aggregate":
                # The explain query read only one page of documents, so run the full query for its stats.
                returned, costs = await self._run_to_completion(inner, body)
        except NotFound:
            end = {"stage": "EOF"}
            return {**planner, "winningPlan": end, "rejectedPlans": []}, _build_execution_stats(name, end, 0, [], 0)
        sources = ReadSources.from_request(inner.request, inner.database, collection)
        members = found.members | describe_scatter(inner.request.report.scatter, collection, body)
        explained = redact(members, sources.disclosure(inner.request.caller))
        if explained["plan"] is None:
            stats = {"executionSuccess": True, "nReturned": 0 if name in MATCH_COUNT_FIELDS else returned}
            return {**planner, "winningPlan": {}, "rejectedPlans": []}, stats
        took_ms = (self._database.now_ns() - inner.started_ns) // NS_PER_MS
        keys = await self._get_index_key_patterns(inner, collection)
        plans = explained["plan"], *explained["rejected"]
        winner, *rejected = (build_stage_tree(plan, keys, name, inner.body) for plan in plans)
        planner |= {"winningPlan": {"isCached": explained.get("prepared", False), **winner}, "rejectedPlans": rejected}
        planner |= {name: explained[name] for name in ("columns", "scatter") if name in explained}
        return planner, _build_execution_stats(name, winner, returned, costs, took_ms)

    async def _get_index_key_patterns(self, command: MongoCommand, collection: str) -> IndexKeyPatterns:
        try:
            found = await self._database.list_indexes(command.build_step_request(), command.database, collection)
        except NotFound:
            return {}
        return {status.info.definition.name: format_key_pattern(status.info.definition.fields) for status in found}

    async def _run_to_completion(self, command: MongoCommand, body: Body) -> tuple[int, list[ReadStats]]:
        """Run a find, count or distinct to completion. Return the result count and the stats of each query."""
        if command.name == "distinct":
            asked = {**body, "field": command.get_json("key")}
            different = await self._run_query(command, requests.parse_distinct, asked, answers.make_distinct_work)
            return len(different.members["values"]), [different.stats]
        if command.name == "count":
            skip, limit = command.skip_and_limit()
            counted = await self._run_query(command, requests.parse_count, body, answers.make_count_work)
            return min(limit or sys.maxsize, max(0, counted.members["count"] - skip)), [counted.stats]
        limit = command.get_integer("limit", 0) or sys.maxsize
        request = await self._database.aside_if_large(command.size, requests.parse_find, body)
        query, returned, costs = requests.with_page_bytes(request.query, BATCH_BYTES), 0, []
        while True:
            work = PreparedRead.from_request(request._replace(query=query), answers.make_find_work)
            if query.sort is not None:
                paging = Paging(query.limit, BATCH_BYTES, min(limit - returned, NO_LIMIT))
                work = work.with_paging(paging)
            names = command.database, command.collection_name()
            page = await self._database.run_query(command.request, *names, work, max_time_ms=None)
            costs.append(page.stats)
            async with aclosing(self._database.results.iter_pages(command.request, page)) as pages:
                async for documents in pages:
                    returned += len(documents)
                    if returned >= limit:
                        break
            if page.after is None or page.rest is not None or returned == limit:
                return returned, costs
            query = requests.resume_query_after(query, page.after, limit=min(limit - returned, LIST_LIMIT_MAX))

    async def _run_query(
        self,
        command: MongoCommand,
        parse: Callable[[Body], ReadRequest[Query]],
        body: Body,
        make_work: Callable[[Query], ReadWork[ResultT]],
    ) -> ResultT:
        work = PreparedRead.from_request(await self._database.aside_if_large(command.size, parse, body), make_work)
        names = command.database, command.collection_name()
        return await self._database.run_query(command.request, *names, work, max_time_ms=None)


def rewrite_as_explain(body: Body) -> Body:
    """Rewrite an `aggregate` with `explain: true` as an `explain` command."""
    if body.get("writeConcern") is not None:
        raise CommandRefused("aggregate cannot have a write concern with explain", FAILED_TO_PARSE)
    common = {name: value for name, value in body.items() if name in COMMON_FIELDS and name != "collation"}
    inner = {name: value for name, value in body.items() if name not in common and name != "explain"}
    return {"explain": inner, "verbosity": VERBOSITY_PLAN_ONLY, **common}


def _write_to_find(write: MongoCommand) -> tuple[str, MongoCommand]:
    """Return the kind of a write (`update` or `delete`), and a find that selects the same documents.

    Nothing is written.

    Raises:
        CommandRefused: the write does not have exactly one statement.
    """
    if write.name in FIND_AND_MODIFY_NAMES:
        name, statement, is_single = "delete" if write.get_flag("remove") else "update", write.body, True
        filter_ = statement.get("query")
    else:
        statements = write.get_list(STATEMENT_FIELDS[write.name])
        if len(statements) != 1 or not isinstance(statements[0], dict):
            raise CommandRefused("an explained write must have exactly one statement", INVALID_LENGTH)
        name, (statement,) = write.name, statements
        filter_ = statement.get("q")
        is_single = parse_flag(statement, "limit") if name == "delete" else not parse_flag(statement, "multi")
    # The hint is left out, because the planner chooses the index of a write.
    options: Body = {option: statement[option] for option in ("sort", "collation") if option in statement}
    return name, write.with_body(
        {"find": write.collection_name(), "filter": filter_, "limit": int(is_single), **options}
    )


def _build_execution_stats(name: str, plan: Body, found: int, costs: list[ReadStats], took_ms: int) -> Body:
    """Return `executionStats`. Costs are counted for the whole query, so only the top stage has them."""
    keys, documents = sum(cost.keys_examined for cost in costs), sum(cost.documents_examined for cost in costs)
    counts = {"nReturned": 0, MATCH_COUNT_FIELDS[name]: found} if name in MATCH_COUNT_FIELDS else {"nReturned": found}
    stages = {member: value for member, value in plan.items() if member != "raftdoc"}
    return {
        "executionSuccess": True,
        "nReturned": counts["nReturned"],
        "executionTimeMillis": took_ms,
        "totalKeysExamined": keys,
        "totalDocsExamined": documents,
        "executionStages": {**stages, **counts, "executionTimeMillisEstimate": took_ms},
    }


def _query_shape_hash(name: str, body: Body) -> str:
    """Return a digest that is the same for queries that differ only in their values."""
    query = {field: body[name] for name, field in QUERY_SHAPE_FIELDS.items() if name in body}
    shape = redact({"query": query}, DisclosureLevel.NAMES)["query"]
    return sha256(ascii((name, next(iter(body.values())), shape)).encode()).hexdigest().upper()


def _translate_query(command: MongoCommand) -> Body:
    """Translate a read command to raftdoc's query format."""
    if command.name == "aggregate":
        return {"pipeline": command.get_json("pipeline")}
    if command.name in ("count", "distinct"):
        return {"filter": command.get_json("query") or {}}
    found = {name: command.get_json(name) for name in FIND_FIELDS}
    found["sort"] = effective_sort(found["sort"], command.body.get("hint"))
    # The plan is chosen for the first batch.
    found["limit"] = min(command.get_integer("limit", 0) or FIRST_BATCH_DOCUMENTS, FIRST_BATCH_DOCUMENTS)
    return {name: value for name, value in found.items() if value}


def build_stage_tree(plan: dict[str, Any], keys: IndexKeyPatterns, name: str, asked: Body) -> Body:
    """Return the stage tree for a plan from `Plan.describe`.

    `name` is the explained command's name. `asked` is the command's body or, for a write, the body of the equivalent
    find.
    """
    stage = _build_access_stage(plan, keys)
    if stage["stage"] in ("IXSCAN", "OR") and plan["documents"] == "fetch":
        stage = _wrap_stage(stage, "FETCH")
    if plan["sort"] == "memory":
        stage = _wrap_stage(stage, "SORT", **({"sortPattern": asked["sort"]} if asked.get("sort") else {}))
    if name == "find":
        if asked.get("skip"):
            stage = _wrap_stage(stage, "SKIP", skipAmount=asked["skip"])
        if asked.get("limit") and stage["stage"] != "IDHACK":
            stage = _wrap_stage(stage, "LIMIT", limitAmount=asked["limit"])
        if asked.get("projection"):
            kind = "DEFAULT" if plan["documents"] == "fetch" else "COVERED"
            stage = _wrap_stage(stage, f"PROJECTION_{kind}", transformBy=asked["projection"])
    elif name in ("count", "update", "delete"):
        stage = _wrap_stage(stage, name.upper())
    return {**stage, "raftdoc": plan}


def _build_access_stage(plan: dict[str, Any], keys: IndexKeyPatterns) -> Body:
    if "branches" in plan:
        return {"stage": "OR", "inputStages": [_build_access_stage(branch, keys) for branch in plan["branches"]]}
    if plan["access"] == "ids":
        return {"stage": "IDHACK"}
    if plan["access"] == "scan":
        return {"stage": "COLLSCAN", "direction": plan["direction"]}
    # The index may have been dropped since the query.
    pattern = {"keyPattern": keys[plan["index"]]} if plan["index"] in keys else {}
    return {"stage": "IXSCAN", **pattern, "indexName": plan["index"], "direction": plan["direction"]}


def _wrap_stage(stage: Body, name: str, **members: object) -> Body:
    return {"stage": name, **members, "inputStage": stage}
