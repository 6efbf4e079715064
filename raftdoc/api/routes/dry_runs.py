"""POST to a collection's `/dry-run`: runs an update or a deletion as a read, and returns the writes that it would make.

A transaction over HTTP keeps its state in the client, so that it survives the loss of a node. The client cannot
evaluate filters or updates, so it sends an update or a deletion here, together with its uncommitted writes, and buffers
the writes that it gets back. The commit later checks that the documents which the filter selects have not changed.
"""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.api.operation import COLLECTION_PATH, POST, READ_WRITE, AccessKind, BodyKind, ResponseSpec
from raftdoc.api.protocol.bodies import get_flag, parse_request_fields
from raftdoc.api.protocol.exchange import Call, Reply
from raftdoc.api.protocol.names import validate_namespace
from raftdoc.api.protocol.responses import json_response
from raftdoc.api.routes import queries, updates
from raftdoc.api.routes.bulk_lines import parse_write
from raftdoc.api.routes.dependencies import Resource, RouteDependencies
from raftdoc.api.routes.openapi_schemas import COUNT_SCHEMA, ID, Schema, array_of, optional_object_of, ref
from raftdoc.api.routes.transactions import require_document_id
from raftdoc.database.statements.plan import DocumentEffect, UpdatePlan, UpdateSpec
from raftdoc.database.statements.step import ComputedStatement, compute_statement
from raftdoc.database.store import check_document_writable
from raftdoc.document import check_id, id_to_json_value
from raftdoc.errors import InvalidRequest, suppress_missing
from raftdoc.levels import Feature
from raftdoc.limits import LIST_LIMIT_MAX
from raftdoc.query.context import QueryBudget
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES, can_run_inline
from raftdoc.query.reads import requests
from raftdoc.query.reads.answers import ReadSteps
from raftdoc.statemachine.transactions.transaction_limits import LARGE_LIMITS

JsonObject = dict[str, Any]

SEARCH_FIELDS: Final = ("exact_filter", "cursor", "pending", "at")
"""The fields of a query that a dry run passes on to its search."""
_QUERY: Final = queries.SCHEMAS["QueryRequest"]["properties"]
_PAGE: Final = queries.SCHEMAS["Page"]["properties"]

SCHEMAS: Final[dict[str, Schema]] = {
    "DryRunRequest": optional_object_of(
        updates.SCHEMAS["UpdateRequest"]["properties"]
        | updates.SCHEMAS["FindAndModifyRequest"]["properties"]
        | {"return": {"enum": ["before", "after"], "description": "The version of the document to return, if any."}}
        | {"new_id": ID | {"description": "The id of an upserted document, unless the statement gives it one."}}
        | {name: _QUERY[name] for name in SEARCH_FIELDS},
        required=("filter",),
    ),
    "DryRun": optional_object_of(
        {
            "matched": COUNT_SCHEMA,
            "modified": COUNT_SCHEMA | {"description": "For a deletion: the number of deleted documents."},
            "upserted_id": updates.SCHEMAS["Updated"]["properties"]["upserted_id"],
            "document": {"type": ["object", "null"]},
            "writes": array_of(ref("TransactionWrite")),
            **{name: _PAGE[name] for name in ("cursor", "read_set")},
        },
        required=("matched", "modified", "upserted_id", "document", "writes", "cursor"),
    ),
}


class _DryRun(NamedTuple):
    spec: UpdateSpec
    search: JsonObject
    """The fields of the request body that are listed in SEARCH_FIELDS."""


class DryRunRoutes(Resource):
    def __init__(self, dependencies: RouteDependencies) -> None:
        super().__init__(dependencies)
        self._queries = queries.QueryRoutes(dependencies)

    @POST(
        id=queries.DRY_RUN_ID,
        path=COLLECTION_PATH + "/dry-run",
        summary="Compute an update or a deletion without writing: its result, and its writes for a transaction.",
        access=AccessKind.READ,
        needs=READ_WRITE,
        body=BodyKind.READ,
        request="DryRunRequest",
        responses=(ResponseSpec(200, "The result for one page of the matching documents.", "DryRun"),),
        errors=(409, 410, 422),
    )
    async def compute_writes(self, call: Call) -> Reply:
        (name, collection), database = validate_namespace(call.parameters), self._database
        spec, search = await self._parser.parse(self._parse_body, call.body, call.request.deadline_ns)
        # The search and the update must see the same `$$NOW`.
        call.request = request = call.request._replace(now_ms=database.wall_ms())
        plan = await database.build_update_plan(request, name, collection, spec)
        parse_search = partial(
            self._queries.parse_with_pending, partial(requests.parse_find, is_last_page=not spec.multi)
        )
        body = _build_search_body(plan, search)
        read = await database.aside_if_large(len(call.body), parse_search, body, is_brief=can_run_inline(body))
        found, cursor = list[bytes](), None
        with suppress_missing("collection") if spec.upsert and "cursor" not in search else nullcontext():
            page, cursor = await self._queries.find_page(call, read)
            found = [*page.documents]
        if call.read_set and plan.spec.own_filter is not None and request.caller and request.caller.rights.bindings:
            # Safety: the response lists the filters that the search used (the read set). Remove the conditions that the
            # caller's grants added to them, because these can contain looked-up data that the caller may not read.
            granted = plan.spec.grant_conditions
            call.read_set = [(each, _drop_conditions(filter, granted)) for each, filter in call.read_set]
        if cursor is not None and not found:
            # Don't upsert yet, because a later page may have a match.
            plan = await database.build_update_plan(request, name, collection, spec._replace(upsert=False))
        is_small = plan.estimated_growth_bytes + max(map(len, found), default=0) <= LARGE_DOCUMENT_BYTES
        result, effects = await database.finish_steps(
            _compute_in_steps(plan, found),
            QueryBudget(on_loop=is_small and plan.is_entirely_cheap),
            request.deadline_ns,
        )
        id = spec.single_target_id if result.matched > result.modified else result.upserted_id
        if id is not None:
            await check_document_writable(database, request, name, collection, id)
        members = {
            "matched": result.matched,
            "modified": result.modified,
            "upserted_id": result.upserted_id,
            "document": result.document and orjson.Fragment(result.document),
            "cursor": cursor if spec.multi or not found else None,
            **queries.format_read_set(call),
        }

        def build_response() -> Reply:
            return json_response(members | {"writes": _format_writes(collection, plan, effects, database.level)})

        is_brief = len(effects) <= 1 and is_small
        return await database.aside_if_large(0, build_response, is_brief=is_brief)

    def _parse_body(self, body: bytes) -> _DryRun:
        members = parse_request_fields(body, SCHEMAS["DryRunRequest"]["properties"])
        new_id = check_id(members["new_id"]) if "new_id" in members else self._ids.next_id()
        spec = updates.parse_statement(members, new_id, self._bytes_max, is_delete=get_flag(members, "delete"))
        return _DryRun(spec, {name: members[name] for name in SEARCH_FIELDS if members.get(name) is not None})


def _build_search_body(plan: UpdatePlan, search: JsonObject) -> JsonObject:
    body = plan.to_find_body() | {"limit": LIST_LIMIT_MAX if plan.spec.multi else 1}
    if "exact_filter" in body and "exact_filter" in search:
        search = search | {"exact_filter": {"$and": [body["exact_filter"], search["exact_filter"]]}}
    if plan.spec.own_filter is not None:
        # Make the search return a log position for every shard: setting `pending`, even to an empty list, has that
        # effect. The caller's grants may narrow the search to one shard, but the commit checks the caller's original
        # filter on all shards, and needs a log position for each shard to do so.
        body["pending"] = []
    return body | search


def _drop_conditions(filter: Any, dropped: Any) -> JsonObject:
    """Return `filter` without the conditions that are listed in `dropped["$and"]`. Nested `$and`s are searched too."""
    if filter in dropped["$and"]:
        return {}
    if filter.keys() != {"$and"}:
        return dict(filter)
    kept = [rest for each in filter["$and"] if (rest := _drop_conditions(each, dropped))]
    return {"$and": kept} if kept else {}


def _compute_in_steps(plan: UpdatePlan, found: list[bytes]) -> ReadSteps[ComputedStatement]:
    yield (yield from compute_statement(plan, found, LARGE_LIMITS.work_bytes))


def _format_writes(collection: str, plan: UpdatePlan, effects: list[DocumentEffect], level: int) -> list[JsonObject]:
    """Convert each changed document in `effects` to a write that the client can send with its commit.

    The writes are correct only if nobody else changes these documents before the commit.
    """
    operators = _build_operator_fields(plan, effects[0], level) if effects else None
    writes = []
    for effect in effects:
        id, before, after = effect.id, effect.before, effect.after
        named = {"_id": id_to_json_value(id)}
        if after is None:
            line: JsonObject = {"delete": named}
        elif operators is not None:
            line = {"update": named | operators}
        elif before is None:
            line = {"insert": orjson.Fragment(after)}
        else:
            is_update = plan.spec.has_operators or isinstance(plan.spec.update, list)
            kind = {"as_update": True} if is_update and level >= Feature.COMPUTED_UPDATES else {}
            line = {"replace": named | {"document": orjson.Fragment(after)} | kind}
        writes.append({"collection": collection, **line})
    return writes


def _build_operator_fields(plan: UpdatePlan, first: DocumentEffect, level: int) -> JsonObject | None:
    """Return the fields of an `update` write that repeats the request's update operators, such as `$set`.

    Return None if the write must carry the whole new document instead. Operators are preferred because they are usually
    far smaller than the documents. Operators are also evaluated again at the commit, so `$currentDate` gets the
    commit's time, which a validator or a grant may require.
    """
    spec = plan.spec
    filter = spec.filter if spec.own_filter is None else spec.own_filter
    if not spec.has_operators:
        return None
    assert isinstance(filter, dict)
    assert isinstance(spec.update, dict)
    if first.before is None and "$currentDate" not in spec.update:
        return None
    needs_filter = first.before is None or plan.uses_position
    conditions = {path: each for path, each in filter.items() if needs_filter and path != "_id"}
    # A transaction's write cannot specify a collation, so fall back to whole documents if the collation matters.
    if spec.collation is not None and spec._replace(filter=conditions).compares_strings:
        return None
    fields = {"update": spec.update, "array_filters": spec.array_filters, "filter": conditions or None}
    fields = {name: value for name, value in fields.items() if value is not None}
    fields |= {"upsert": True} if first.before is None else {}
    line = {"_id": id_to_json_value(first.id), **fields}
    try:
        parse_write(
            "update", line, 0, identify=require_document_id, bytes_max=spec.bytes_max, level=level, byte_count=0
        )
    except InvalidRequest:
        # The state machine cannot evaluate this update, for example because it contains a regular expression.
        return None
    return fields
