"""Concurrent upserts without a unique index, and dequeues of the first document in a changing order."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

from jepsen_lite.clients import Client
from jepsen_lite.exchange import Request
from jepsen_lite.workloads.workload import RunEvidence, command_path, idempotency_headers, read_all, send_with_retries
from raftdoc.simulation.checkers.filtered_writes import INDEXES, check_filtered_writes, draw_write
from raftdoc.simulation.checkers.verdict import CheckReport, build_report

COLLECTION = "filtered"


class FilteredWritesWorkload:
    """Upsert by a field and dequeue by a sort: each write must be linearizable, including its search."""

    ok_min: ClassVar[Mapping[str, int]] = {"upsert": 5, "dequeue": 3}
    is_resolved: ClassVar[bool] = True

    async def prepare(self, client: Client) -> None:
        # Only one of the two filters gets an index, so that the other one scans.
        index = client.random.choice(INDEXES)
        await send_with_retries(client, Request("POST", command_path(COLLECTION, "indexes"), index))

    async def step(self, client: Client) -> None:
        write = draw_write(client.random)
        request = Request("POST", command_path(COLLECTION, "find-and-modify"), write.body, idempotency_headers(client))
        await client.perform(
            write.f, write.key, write.value, request, read=lambda reply: write.result_of(reply.body.get("document"))
        )

    async def finish(self, client: Client) -> Any:
        return [document["user"] for document in await read_all(client, COLLECTION) if "user" in document]

    @staticmethod
    def check(evidence: RunEvidence) -> list[CheckReport]:
        if evidence.final is None:
            return [build_report("duplicates", [], ["the collection was not read at the end"])]
        repeated = [f"{user} has several documents" for user in set(evidence.final) if evidence.final.count(user) > 1]
        return [check_filtered_writes(evidence.operations), build_report("duplicates", repeated)]
