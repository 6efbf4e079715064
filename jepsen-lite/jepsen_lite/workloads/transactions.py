"""Transaction workloads: list-append and bank transfers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

from jepsen_lite.clients import Client
from jepsen_lite.exchange import DATABASE_PATH, Reply, Request
from jepsen_lite.workloads.workload import (
    ClusterNotRecovered,
    RunEvidence,
    accept_errors,
    command_path,
    document_path,
    idempotency_headers,
    is_ever_sharded,
    send_with_retries,
)
from raftdoc.simulation.checkers.list_append import check_list_append
from raftdoc.simulation.checkers.verdict import CheckReport, build_report

LISTS_COLLECTION = "lists"
ACTIVE_LIST_COUNT = 4
APPENDS_PER_LIST = 100
STEPS_MAX = 4
STALE_HEADERS = {"Raftdoc-Consistency": "stale"}
SNAPSHOT_HEADERS = {"Raftdoc-Consistency": "snapshot"}
ACCOUNT_COUNT = 6
INITIAL_BALANCE = 100
"""The initial balance of each account."""
FORCE_COLUMNAR_SETTINGS = {"column-documents-min": "0"}


class ListAppendWorkload:
    """Read and append to lists in optimistic transactions, which must be serializable."""

    ok_min: ClassVar[Mapping[str, int]] = {"txn": 8}
    is_resolved: ClassVar[bool] = True
    collection: ClassVar[str] = LISTS_COLLECTION

    def __init__(self) -> None:
        self._count = 0
        self._keys: set[str] = set()
        self._turns: list[str] = []

    async def prepare(self, client: Client) -> None:
        await send_with_retries(client, Request("PUT", command_path(self.collection, "").rstrip("/"), {}))

    async def step(self, client: Client) -> None:
        steps = [self._generate_step(client) for _ in range(client.random.randint(1, STEPS_MAX))]
        headers = idempotency_headers(client)

        async def act() -> Reply:
            lists: dict[str, list[int]] = {}
            checks = []
            for key in dict.fromkeys(key for f, key, _ in steps if f == "r"):
                # The read may be stale: if it returns an old state, the transaction's check fails with a conflict.
                asked = Request(
                    "GET", document_path(LISTS_COLLECTION, key), None, client.random.choice((STALE_HEADERS, {}))
                )
                answer = accept_errors(await client.send(asked), "document_not_found", "collection_not_found")
                if answer.outcome != "ok":
                    return answer
                lists[key] = answer.body["values"] if answer.body else []
                found = {"etag": answer.headers["ETag"]} if answer.body else {"absent": True}
                checks.append({"collection": LISTS_COLLECTION, "id": key, **found})
            writes = [build_append(self.collection, key, value) for f, key, value in steps if f == "append"]
            body = {"checks": checks, "writes": writes}
            # After a conflict, the next transaction of any client takes over the turn.
            prefer = {"Prefer": f"turn={self._turns.pop()}" if self._turns else "turn"}
            answer = await client.send(Request("POST", f"{DATABASE_PATH}/txn", body, headers | prefer))
            if isinstance(answer.body, dict) and "turn" in answer.body:
                self._turns.append(answer.body["turn"])
            return answer._replace(body=fill_read_results(steps, lists)) if answer.outcome == "ok" else answer

        await client.perform_as_one_operation("txn", None, steps, act, id=headers["Idempotency-Key"])

    async def finish(self, client: Client) -> Any:
        """Read every list. Clients move on to new lists, so they would not notice data loss in an old one."""
        for key in sorted(self._keys):
            await _record_final_read(client, self.collection, key)

    @staticmethod
    def check(evidence: RunEvidence) -> list[CheckReport]:
        return [check_list_append([one._replace(f="txn") for one in evidence.operations])]

    def _generate_step(self, client: Client) -> list[Any]:
        key = f"l{self._count // APPENDS_PER_LIST * ACTIVE_LIST_COUNT + client.random.randrange(ACTIVE_LIST_COUNT)}"
        self._keys.add(key)
        if client.random.random() < 0.5:
            return ["r", key, None]
        self._count += 1
        return ["append", key, self._count]


class BankWorkload:
    """Transfer money between accounts: every read must see the same total and no negative balance."""

    ok_min: ClassVar[Mapping[str, int]] = {"transfer": 5, "read": 8}
    is_resolved: ClassVar[bool] = True
    collection: ClassVar[str] = "accounts"

    def __init__(self) -> None:
        self._levels: tuple[dict[str, str], ...] = ({}, STALE_HEADERS, SNAPSHOT_HEADERS)
        """The headers with which a read returns a consistent snapshot of the accounts."""

    async def prepare(self, client: Client) -> None:
        documents = [{"_id": f"a{number}", "money": INITIAL_BALANCE} for number in range(ACCOUNT_COUNT)]
        body = {"writes": [{"collection": self.collection, "insert": document} for document in documents]}
        headers = {"Idempotency-Key": f"open-{self.collection}"}
        await send_with_retries(client, Request("POST", f"{DATABASE_PATH}/txn", body, headers))
        if await is_ever_sharded(client):
            # Until an upgrade is finished, a default query takes each shard as it is.
            self._levels = (SNAPSHOT_HEADERS,) if client.shared.has_upgrade else ({}, SNAPSHOT_HEADERS)

    async def step(self, client: Client) -> None:
        if client.random.random() < 0.5:
            headers = client.random.choice(self._levels)
            request = self._build_read_request(client, headers)
            level = headers.get("Raftdoc-Consistency", "linearizable")
            await client.perform(
                "read",
                None,
                level,
                request,
                read=_extract_balances,
                revise=lambda one: accept_errors(one, "collection_not_found"),
            )
            return
        source, target = client.random.sample(range(ACCOUNT_COUNT), 2)
        amount = client.random.randint(1, INITIAL_BALANCE)
        body = {
            "checks": [{"collection": self.collection, "id": f"a{source}", "filter": {"money": {"$gte": amount}}}],
            "writes": [
                _build_balance_update(self.collection, source, -amount),
                _build_balance_update(self.collection, target, amount),
            ],
        }
        request = Request("POST", f"{DATABASE_PATH}/txn", body, idempotency_headers(client))
        await client.perform("transfer", None, [source, target, amount], request)

    async def finish(self, client: Client) -> Any:
        return _extract_balances(await send_with_retries(client, self._build_read_request(client, {})))

    def _build_read_request(self, client: Client, headers: dict[str, str]) -> Request:
        return Request("POST", command_path(self.collection, "query"), {"filter": {}}, headers)

    @staticmethod
    def check(evidence: RunEvidence) -> list[CheckReport]:
        answered = [one for one in evidence.operations if one.f == "read" and one.type == "ok"]
        # Skip empty stale reads: they may come from a follower that has not yet applied the creation of the accounts.
        reads = [(str(one), one.result) for one in answered if one.result or one.value in {"linearizable", "snapshot"}]
        if evidence.final is None:
            return [build_report("bank", [], ["the accounts were not read at the end"])]
        expected = dict.fromkeys(evidence.final, INITIAL_BALANCE)
        for one in evidence.operations:
            if one.f == "transfer" and (one.type == "ok" or evidence.effects.get(one.id or "")):
                source, target, amount = one.value
                expected[f"a{source}"] -= amount
                expected[f"a{target}"] += amount
        illegal = [
            f"money was made, lost or lent: {name}"
            for name, accounts in [*reads, (f"at the end {evidence.final}", evidence.final)]
            if sum(accounts.values()) != ACCOUNT_COUNT * INITIAL_BALANCE or min(accounts.values()) < 0
        ]
        if expected != evidence.final:
            illegal.append(f"the accounts are {evidence.final}, and the transfers make {expected}")
        return [build_report("bank", illegal)]


class BankSumsWorkload(BankWorkload):
    """Run the bank workload, reading the total or each balance with columnar aggregations."""

    collection: ClassVar[str] = "summed-accounts"

    def _build_read_request(self, client: Client, headers: dict[str, str]) -> Request:
        key = "all" if headers and client.random.random() < 0.5 else "$_id"
        pipeline = [{"$group": {"_id": key, "money": {"$sum": "$money"}}}]
        return Request("POST", command_path(self.collection, "aggregate"), {"pipeline": pipeline}, headers)


async def _record_final_read(client: Client, collection: str, key: str) -> None:
    """Record a transaction that reads one list. It is named `last-read`, so that it does not count as load."""

    async def act() -> Reply:
        asked = Request("GET", document_path(collection, key))
        answer = accept_errors(await send_with_retries(client, asked), "document_not_found", "collection_not_found")
        if answer.outcome != "ok":
            raise ClusterNotRecovered(f"the list {key} cannot be read: {answer}")
        return answer._replace(body=[["r", key, answer.body.get("values", []) if answer.body else []]])

    await client.perform_as_one_operation("last-read", None, [["r", key, None]], act)


def build_append(collection: str, key: str, value: int) -> dict[str, Any]:
    update = {"_id": key, "update": {"$push": {"values": value}}, "upsert": True}
    return {"collection": collection, "update": update}


def fill_read_results(steps: list[list[Any]], lists: dict[str, list[int]]) -> list[list[Any]]:
    """Return the steps with each read's result: the initial list plus the transaction's earlier appends."""
    answered = []
    for f, key, value in steps:
        if f == "append":
            lists[key] = [*lists.get(key, []), value]
        answered.append([f, key, value if f == "append" else lists[key]])
    return answered


def _build_balance_update(collection: str, account: int, amount: int) -> dict[str, Any]:
    return {"collection": collection, "update": {"_id": f"a{account}", "update": {"$inc": {"money": amount}}}}


def _extract_balances(answer: Reply) -> dict[str, int]:
    return {one["_id"]: one["money"] for one in answer.body["documents"]} if answer.body else {}
