"""Requests by id and by value to a collection with a shard key. See `raftdoc.simulation.checkers.shard_keys`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

from jepsen_lite.clients import Client
from jepsen_lite.exchange import DATABASE_PATH, Reply, Request
from jepsen_lite.workloads.workload import (
    UPDATE_PATCH,
    RunEvidence,
    accept_errors,
    command_path,
    document_path,
    idempotency_headers,
    read_all,
    send_with_retries,
)
from raftdoc.client.call import new_key
from raftdoc.simulation.checkers.shard_keys import (
    APPEND,
    DELETE,
    INSERT,
    KEYED_OPTIONS,
    MOVE,
    READ,
    KeyedOperation,
    check_shard_keys,
    draw_keyed_operation,
)
from raftdoc.simulation.checkers.verdict import CheckReport, build_report
from raftdoc.statemachine.documents.shard_keys import RESERVED_ID_DETAIL

COLLECTION = "keyed"
OPERATIONS_PER_ID = 12


class ShardKeysWorkload:
    """Insert, change, move, delete and read by id and by value: each id must be one linearizable document."""

    ok_min: ClassVar[Mapping[str, int]] = {INSERT: 3, APPEND: 3, READ: 3}
    is_resolved: ClassVar[bool] = False

    def __init__(self) -> None:
        self._count = 0
        self._ids: set[str] = set()

    async def prepare(self, client: Client) -> None:
        path = command_path(COLLECTION, "").rstrip("/")
        if client.shared.has_splits and client.random.random() < 0.5:
            # The first split then places the documents.
            await send_with_retries(client, Request("PUT", path, {}))
            await send_with_retries(client, Request("PATCH", path, KEYED_OPTIONS))
        else:
            await send_with_retries(client, Request("PUT", path, KEYED_OPTIONS))

    async def step(self, client: Client) -> None:
        self._count += 1
        await self._perform(client, draw_keyed_operation(client.random, self._count // OPERATIONS_PER_ID, self._count))

    async def finish(self, client: Client) -> Any:
        """Read every id again, because the clients have left most of them before the later splits."""
        for id in sorted(self._ids):
            await self._perform(client, KeyedOperation(READ, id, None, 0))
        return [document["_id"] for document in await read_all(client, COLLECTION)]

    async def _perform(self, client: Client, wanted: KeyedOperation) -> None:
        self._ids.add(wanted.id)
        await client.perform(
            wanted.f,
            wanted.id,
            [wanted.tenant, wanted.mark],
            _build_request(client, wanted),
            read=_extract_documents if wanted.f == READ else _has_written,
            revise=_accept_rejections,
        )

    @staticmethod
    def check(evidence: RunEvidence) -> list[CheckReport]:
        if evidence.final is None:
            return [build_report("ids", [], ["the collection was not read at the end"])]
        repeated = [f"{id} has several documents" for id in set(evidence.final) if evidence.final.count(id) > 1]
        return [check_shard_keys(evidence.operations), build_report("ids", repeated)]


def _build_request(client: Client, wanted: KeyedOperation) -> Request:
    way, path = client.random.choice(("id", "filter", "transaction")), document_path(COLLECTION, wanted.id)
    is_filtered = way == "filter" or wanted.tenant is not None
    if wanted.f == READ:
        query = Request("POST", command_path(COLLECTION, "query"), {"filter": wanted.filter})
        return query if is_filtered else Request("GET", path)
    generated = {"Idempotency-Key": new_key(), "Idempotency-Scope": "request"}
    headers = client.random.choice((idempotency_headers(client), generated))
    update = {} if wanted.update is None else {"update": wanted.update}
    verb = {INSERT: "insert", APPEND: "update", MOVE: "update", DELETE: "delete"}[wanted.f]
    if is_filtered and wanted.f != INSERT:
        return Request("POST", command_path(COLLECTION, verb), {"filter": wanted.filter, **update}, headers)
    if way == "transaction":
        write = {"collection": COLLECTION, verb: wanted.document if wanted.f == INSERT else wanted.filter | update}
        return Request("POST", f"{DATABASE_PATH}/txn", {"writes": [write]}, headers)
    if wanted.f == INSERT:
        return Request("POST", document_path(COLLECTION), wanted.document, headers)
    if update:
        return Request("PATCH", path, update["update"], headers | {"Content-Type": UPDATE_PATCH})
    return Request("DELETE", path, None, headers)


def _accept_rejections(reply: Reply) -> Reply:
    """At cluster version 6, an id may be reserved. That says nothing about its document."""
    is_reserved = isinstance(reply.body, dict) and RESERVED_ID_DETAIL in reply.body.get("detail", "")
    return reply if is_reserved else accept_errors(reply, "document_not_found", "duplicate_key")


def _extract_documents(reply: Reply) -> list[list[Any]]:
    documents = [] if reply.body is None else reply.body.get("documents", [reply.body])
    return [[each["tenant"], each["marks"]] for each in documents]


def _has_written(reply: Reply) -> bool:
    counts = reply.body if isinstance(reply.body, dict) else {}
    return reply.status < 400 and bool(counts.get("matched", counts.get("deleted", True)))
