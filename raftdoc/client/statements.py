"""Runs a write by filter within a transaction. A node computes the writes in a dry run, and the client buffers them.

Requests and results are the plain JSON of the HTTP API.
"""

from __future__ import annotations

from typing import Final

from raftdoc.client.errors import NotFound
from raftdoc.client.old_statements import emulate_dry_run
from raftdoc.client.transaction_reads import TransactionRead
from raftdoc.client.transaction_run import JsonObject, TransactionRun

IMPLIED_FIELDS: Final[dict[str, JsonObject]] = {
    "update": {},
    "delete": {"delete": True},
    "find-and-modify": {"return": "before"},
}
"""The request fields that each endpoint implies. A request to `/dry-run` must state them explicitly."""


async def run_statement(run: TransactionRun, collection: str, endpoint: str, body: JsonObject) -> JsonObject:
    """Run an `update`, `delete` or `find-and-modify` in a transaction.

    Whatever the endpoint, the result has `matched`, `modified`, `deleted`, `upserted_id` and `document`.
    """
    request = IMPLIED_FIELDS[endpoint] | body
    try:
        result = await _compute_and_buffer(run, collection, request)
    except NotFound as error:
        if error.code != "path_not_found":
            raise
        result = await emulate_dry_run(run, collection, request)
    return result | {"deleted": 0 if "update" in body else result["modified"]}


async def _compute_and_buffer(run: TransactionRun, collection: str, request: JsonObject) -> JsonObject:
    read, writes = TransactionRead(run), list[JsonObject]()
    result: JsonObject = {"matched": 0, "modified": 0}
    while True:
        page = await read.post(collection, "dry-run", request)
        writes += page["writes"]
        result = {name: result[name] + page[name] for name in ("matched", "modified")}
        if page["cursor"] is None:
            break
        request = request | {"cursor": page["cursor"]}
        if result["matched"]:
            request.pop("upsert", None)
    # Buffer nothing before the last page, so that a statement that fails has no effect.
    run.buffer_lines(writes)
    return result | {name: page[name] for name in ("upserted_id", "document")}
