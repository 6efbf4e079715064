"""List-append with projected reads and read-only transactions, by the protocol of the Python client."""

from __future__ import annotations

from typing import Any, ClassVar

from jepsen_lite.clients import Client
from jepsen_lite.exchange import DATABASE_PATH, Reply, Request
from jepsen_lite.workloads.transactions import (
    LISTS_COLLECTION,
    STEPS_MAX,
    ListAppendWorkload,
    build_append,
    fill_read_results,
)
from jepsen_lite.workloads.workload import accept_errors, command_path, document_path, idempotency_headers

READ_ONLY_PROBABILITY = 0.5
SNAPSHOT_HEADER = "Raftdoc-Snapshot"


class _Reads:
    """The reads of one transaction. Each goes to any node, and all agree with the snapshot `at`, if there is one."""

    def __init__(self, client: Client, collection: str) -> None:
        self._client = client
        self._collection = collection
        self.lists: dict[str, list[int]] = {}
        self.checks: list[dict[str, Any]] = []
        self.at: str | None = None
        self._is_frozen = False

    async def read(self, key: str) -> Reply:
        if self._is_frozen:
            answer = await self._query(key, {}, at=self.at)
            # A split ends a snapshot, and the client would run the transaction again.
            return answer._replace(error="transaction_conflict") if answer.error == "compacted" else answer
        read = self._client.random.choice((self._get, self._query))
        answer = await read(key, {"Prefer": f'read-set, snapshot="{self.at}"' if self.at else "read-set, snapshot"})
        verdict = answer.headers.get(SNAPSHOT_HEADER)
        if answer.outcome != "ok" or verdict == self.at or (self.at is None and len(self.checks) > 1):
            return answer
        if self.at is None and verdict not in ("shards", "none"):
            self.at = verdict
            return answer
        is_sharded = self.at is None
        taken = await self._client.send(Request("POST", f"{DATABASE_PATH}/snapshots", {"checks": self.checks}))
        if taken.outcome == "ok":
            self.at, self._is_frozen = taken.body["at"], is_sharded
        elif not is_sharded:
            self._is_frozen = True
            return await self.read(key)
        return answer

    async def _get(self, key: str, headers: dict[str, str]) -> Reply:
        request = Request("GET", document_path(self._collection, key), None, headers)
        answer = accept_errors(await self._client.send(request), "document_not_found")
        if answer.outcome == "ok":
            self.lists[key] = answer.body.get("values", []) if answer.body else []
            found = {"etag": answer.headers["ETag"]} if answer.body else {"absent": True}
            self.checks.append({"collection": self._collection, "id": key, **found})
        return answer

    async def _query(self, key: str, headers: dict[str, str], **members: Any) -> Reply:
        filter = {"_id": {"$gte": key, "$lte": key}}
        body = {"filter": filter, "projection": {"values": 1}, **members}
        answer = await self._client.send(Request("POST", command_path(self._collection, "query"), body, headers))
        if answer.outcome == "ok":
            self.lists[key] = [value for each in answer.body["documents"] for value in each.get("values", ())]
            check = {"collection": self._collection, "filter": filter, "since": answer.token}
            projection = answer.body.get("read_projection")
            self.checks.append(check | ({"projection": projection} if projection else {}))
        return answer


class ReadOnlyWorkload(ListAppendWorkload):
    """Read lists in one snapshot, with or without a commit. Commits also change a field that no query reads."""

    collection: ClassVar[str] = f"projected-{LISTS_COLLECTION}"

    async def step(self, client: Client) -> None:
        steps = [self._generate_step(client) for _ in range(client.random.randint(2, STEPS_MAX))]
        if client.random.random() < READ_ONLY_PROBABILITY:
            steps = [["r", key, None] for _, key, _ in steps]
        writes = [build_append(self.collection, key, value) for f, key, value in steps if f == "append"]
        headers = idempotency_headers(client) if writes else {}
        touch = {"_id": self._generate_step(client)[1], "update": {"$inc": {"touched": 1}}, "upsert": True}

        async def act() -> Reply:
            reads = _Reads(client, self.collection)
            for key in dict.fromkeys(key for f, key, _ in steps if f == "r"):
                if (answer := await reads.read(key)).outcome != "ok":
                    return answer
            if writes or reads.at is None:
                touched = [{"collection": self.collection, "update": touch}] if writes else []
                body = {"checks": reads.checks, "writes": writes + touched}
                answer = await client.send(Request("POST", f"{DATABASE_PATH}/txn", body, headers))
            return answer._replace(body=fill_read_results(steps, reads.lists)) if answer.outcome == "ok" else answer

        await client.perform_as_one_operation("txn", None, steps, act, id=headers.get("Idempotency-Key"))
