"""Runs a transaction's update or delete by filter on a node of release 0.6.0, which lacks the `/dry-run` endpoint.

Only a rolling upgrade needs this module.
"""

from __future__ import annotations

from typing import Any, Final

import orjson

from raftdoc.client.call import build_path
from raftdoc.client.errors import InvalidUse, missing_is_answer
from raftdoc.client.operations import is_operator_condition
from raftdoc.client.transaction_reads import SIMPLE_COLLATION, TransactionRead, find_documents, find_exact_ids
from raftdoc.client.transaction_run import JsonObject, TransactionRun

UPDATE_STAGES: Final = frozenset({"$set", "$addFields", "$unset", "$project", "$replaceRoot", "$replaceWith"})


async def emulate_dry_run(run: TransactionRun, collection: str, request: JsonObject) -> JsonObject:
    """Find the matching documents, and buffer one write for each. Then read them again to count the modified ones."""
    selection: JsonObject = {
        name: request[name] for name in ("filter", "exact_filter", "sort", "collation") if name in request
    }
    before: list[JsonObject] = []
    with missing_is_answer(*(["collection_not_found"] if request.get("upsert") else [])):
        before = await find_documents(run, collection, selection, takes_all=bool(request.get("multi")))
    ids = [each["_id"] for each in before]
    shown = await _project(run, collection, ids, request) if request.get("return") == "before" else None
    is_upsert = bool(request.get("upsert")) and not ids
    if is_upsert:
        ids = [_find_upsert_id(request, run.keys.next_key())]
    lines = await _build_lines(run, collection, request, ids, is_upsert=is_upsert)
    run.buffer_lines([{"collection": collection, **line} for line in lines])
    after = await find_exact_ids(run, collection, ids) if "update" in request else []
    return {
        "matched": len(before),
        # Compare the JSON, because Python considers 1, 1.0 and True equal.
        "modified": len(set(map(orjson.dumps, before)) - set(map(orjson.dumps, after))),
        "upserted_id": ids[0] if is_upsert else None,
        "document": await _project(run, collection, ids, request) if request.get("return") == "after" else shown,
    }


async def _build_lines(
    run: TransactionRun, collection: str, request: JsonObject, ids: list[Any], *, is_upsert: bool
) -> list[JsonObject]:
    if (update := request.get("update")) is None:
        return [{"delete": {"_id": id}} for id in ids]
    if isinstance(update, list):
        default = run.collations.get(build_path("dbs", run.database, "collections", collection, "query"))
        if is_upsert or default or "collation" in request or not all(stage.keys() <= UPDATE_STAGES for stage in update):
            raise InvalidUse("this pipeline update needs nodes of raftdoc 0.7.0 in a transaction or a migration")
        # A stage may remove the id, so each result is paired with its id by their order.
        select = [{"$match": {"_id": {"$in": ids}}}, {"$sort": {"_id": 1}}]
        bodies = [
            {"pipeline": [*select, *rest], "collation": SIMPLE_COLLATION}
            for rest in ([{"$project": {"_id": 1}}], update)
        ]
        old, new = [(await TransactionRead(run).post(collection, "aggregate", each))["documents"] for each in bodies]
        return [{"replace": named | {"document": document}} for named, document in zip(old, new, strict=True)]
    if not is_operator_condition(update):
        if is_upsert:
            return [{"insert": {"_id": ids[0], **update}}]
        return [{"replace": {"_id": id, "document": update}} for id in ids]
    fields: JsonObject = {name: request[name] for name in ("update", "array_filters") if name in request}
    # A commit rejects some conditions, so the filter is repeated only if the update takes something from it.
    if is_upsert or any("$" in path.split(".") for each in update.values() if isinstance(each, dict) for path in each):
        fields |= {"filter": {path: each for path, each in request["filter"].items() if path != "_id"}}
    return [{"update": {"_id": id, **fields, "upsert": is_upsert}} for id in ids]


def _find_upsert_id(request: JsonObject, generated: str) -> Any:
    match request["filter"]:
        case {"_id": {"$eq": id} | {"$in": [id]}}:
            return id
        case {"_id": id} if not is_operator_condition(id):
            return id
    match request["update"]:
        case {"_id": id} | {"$setOnInsert": {"_id": id}} | {"$set": {"_id": id}}:
            return id
    return request.get("new_id", generated)


async def _project(run: TransactionRun, collection: str, ids: list[Any], request: JsonObject) -> JsonObject | None:
    body = {"ids": ids, "projection": request.get("projection")}
    return (
        next(iter((await TransactionRead(run).post(collection, "get-many", body))["documents"]), None) if ids else None
    )
