"""Workload in which clients concurrently replace a collection with `$out`. See `checkers.outputs`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, ClassVar

from jepsen_lite.clients import Client
from jepsen_lite.exchange import Reply, Request
from jepsen_lite.workloads.transactions import SNAPSHOT_HEADERS
from jepsen_lite.workloads.workload import (
    RunEvidence,
    accept_errors,
    command_path,
    document_path,
    idempotency_headers,
    send_with_retries,
)
from raftdoc.simulation.checkers.outputs import (
    ATOMIC_WRITES_MAX,
    OUT,
    SUMMARY_READ,
    SUMMARY_STAGE,
    OutGeneration,
    check_outputs,
    to_generation_summaries,
)
from raftdoc.simulation.checkers.verdict import CheckReport, build_report

SOURCE_COLLECTION = "report-source"
SMALL_COLLECTION = "report"
LARGE_COLLECTION = "large-report"
SMALL_ID_COUNT = 20
CONCURRENT_SMALL_OUTS_MAX = 3
CONCURRENT_LARGE_OUTS = 2
LARGE_ID_OFFSET_MAX = 1500
ROUND_INTERVAL_S = 3.0
TIMEOUT_S = 12.0
"""The timeout of a small `$out`. It is longer than the lease that a crashed request leaves behind."""
LARGE_TIMEOUT_S = 40.0
"""The timeout of a large `$out`. A retry starts from the beginning, so one attempt needs time for all steps."""
RETRY_S = 1.0
ATTEMPTS_MAX = 8
KEYED_SHARE = 0.8
LARGE_SURVEY_SHARE = 0.2
"""The share of the surveys during a round that read the large collection, which takes longer."""


class OutWorkload:
    """Replace collections with concurrent `$out` stages, and check what readers see.

    Every survey (a read that summarizes the collection) must see exactly one complete result. A small result is one
    transaction. Large ones are staged in several steps, in rounds, and the other clients survey them meanwhile.
    """

    ok_min: ClassVar[Mapping[str, int]] = {OUT: 1, SUMMARY_READ: 4}
    is_resolved: ClassVar[bool] = False

    def __init__(self) -> None:
        self._generation = 0
        self._small_count = 0
        self._begun_count = 0
        self._ended_count = 0
        self._rest_until_s = 0.0

    async def prepare(self, client: Client) -> None:
        await send_with_retries(client, Request("PUT", document_path(SOURCE_COLLECTION, "one"), {}))

    async def step(self, client: Client) -> None:
        if self._begun_count < CONCURRENT_LARGE_OUTS and time.monotonic() >= self._rest_until_s:
            await self._run_large_out(client)
        elif self._small_count < CONCURRENT_SMALL_OUTS_MAX and client.random.random() < 0.5:
            self._small_count += 1
            await self._run_out(client, SMALL_COLLECTION, *sorted(client.random.sample(range(SMALL_ID_COUNT), 2)))
            self._small_count -= 1
        else:
            is_large = self._begun_count > 0 and client.random.random() < LARGE_SURVEY_SHARE
            await _record_collection_summary(client, LARGE_COLLECTION if is_large else SMALL_COLLECTION, client.send)

    async def finish(self, client: Client) -> Any:
        """Survey every collection. Return whether that succeeded."""
        answers = [
            await _record_collection_summary(client, name, partial(send_with_retries, client))
            for name in (SMALL_COLLECTION, LARGE_COLLECTION)
        ]
        return all(one.outcome == "ok" for one in answers)

    @staticmethod
    def check(evidence: RunEvidence) -> list[CheckReport]:
        unknown = [] if evidence.final else ["the last surveys were not done"]
        return [check_outputs(evidence.operations), build_report("last surveys", [], unknown)]

    async def _run_large_out(self, client: Client) -> None:
        self._begun_count += 1
        first = client.random.randrange(LARGE_ID_OFFSET_MAX)
        await self._run_out(client, LARGE_COLLECTION, first, first + ATOMIC_WRITES_MAX)
        self._ended_count += 1
        if self._ended_count < CONCURRENT_LARGE_OUTS:
            return
        for _ in range(ATTEMPTS_MAX):
            if (await _record_collection_summary(client, LARGE_COLLECTION, client.send)).outcome == "ok":
                break
            await asyncio.sleep(RETRY_S)
        self._begun_count, self._ended_count, self._rest_until_s = 0, 0, time.monotonic() + ROUND_INTERVAL_S

    async def _run_out(self, client: Client, collection: str, first: int, last: int) -> Reply:
        self._generation += 1
        pipeline = [
            {"$project": {"number": {"$range": [first, last + 1]}}},
            {"$unwind": "$number"},
            {"$project": {"_id": "$number", "generation": {"$literal": self._generation}}},
            {"$out": collection},
        ]
        headers = idempotency_headers(client) if client.random.random() < KEYED_SHARE else {}
        timeout_s = TIMEOUT_S if collection == SMALL_COLLECTION else LARGE_TIMEOUT_S
        request = Request(
            "POST", command_path(SOURCE_COLLECTION, "aggregate"), {"pipeline": pipeline}, headers, timeout_s
        )
        result = list(OutGeneration(self._generation, first, last))
        return await client.perform_as_one_operation(
            OUT, collection, result, partial(_send_with_retries, client, request), id=request.idempotency_key
        )


async def _send_with_retries(client: Client, request: Request) -> Reply:
    """Send a request. If it has an idempotency key, retry it after a transient error."""
    unknown_count = 0
    for _ in range(ATTEMPTS_MAX if request.idempotency_key else 1):
        answer = await client.send(request)
        if answer.outcome == "ok":
            return answer._replace(body=None)
        unknown_count += answer.outcome == "info"
        if answer.error == "conflict" and "stalled" in answer.body["detail"]:
            answer = answer._replace(error="out-stalled")
        elif answer.status not in {0, 503, 504}:
            break
        await asyncio.sleep(RETRY_S)
    return answer._replace(outcome="info" if unknown_count else "fail")


async def _record_collection_summary(
    client: Client, collection: str, send: Callable[[Request], Awaitable[Reply]]
) -> Reply:
    request = Request("POST", command_path(collection, "aggregate"), {"pipeline": [SUMMARY_STAGE]}, SNAPSHOT_HEADERS)

    async def act() -> Reply:
        answer = accept_errors(await send(request), "collection_not_found")
        if answer.outcome != "ok":
            # The pipeline is read-only, so an unknown outcome can be recorded as a failure.
            return answer._replace(outcome="fail")
        return answer._replace(body=to_generation_summaries(answer.body["documents"] if answer.body else []))

    return await client.perform_as_one_operation(SUMMARY_READ, collection, None, act)
