"""A node that runs low on memory aborts the queries that buffer documents, and no others."""

from __future__ import annotations

from collections.abc import AsyncIterator
from itertools import count
from traceback import walk_tb
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.reads.memory_breaker import (
    GROWTH_BYTES_MIN,
    GROWTH_OBJECTS_MIN,
    SAMPLE_INTERVAL_NS,
    MemoryCircuitBreaker,
)
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.errors import QueryOverBudget
from raftdoc.limits import MIB
from raftdoc.query.context import QueryBudget
from raftdoc.query.reads.prepared import READ_KINDS, PreparedRead
from tests.database.world import MEMORY_BYTES_MAX, InProcessCluster


def find_aborting_sample(limit_mib: int, samples_mib: list[int]) -> int | None:
    """Return the memory sample at which the query is aborted, or None if it is not aborted."""
    breaker = MemoryCircuitBreaker((each * MIB for each in samples_mib).__next__, lambda: 0, limit_mib * MIB)
    budget = QueryBudget(can_hold_much=True)
    for number, sample in enumerate(samples_mib):
        try:
            breaker.check(budget, number * SAMPLE_INTERVAL_NS)
        except QueryOverBudget:
            return sample
    return None


@pytest.mark.parametrize(
    ("limit", "samples", "last"),
    [(100, [10, 100, 101], 101), (100, [200, 215, 216], 216), (100, [500, 50, 101], 101), (0, [10, 9000], None)],
    ids=["passes the limit", "begins above it", "takes what others have freed", "no limit"],
)
def test_a_query_is_aborted_if_the_process_has_grown_and_is_above_the_limit(
    limit: int, samples: list[int], last: int | None
) -> None:
    assert find_aborting_sample(limit, samples) == last


def test_slices_in_quick_succession_share_one_measurement() -> None:
    samples = count()
    breaker = MemoryCircuitBreaker(samples.__next__, lambda: 0, MIB)
    for now_ns in (0, 1, SAMPLE_INTERVAL_NS - 1, SAMPLE_INTERVAL_NS):
        breaker.check(QueryBudget(can_hold_much=True), now_ns)
    assert next(samples) == 2


class SimulatedHeap:
    """Models a process with a limit of 300 MiB whose allocator never returns memory to the system."""

    def __init__(self, idle_mib: int) -> None:
        self._idle_mib = self._used_mib = self.resident_mib = idle_mib
        self._times_ns = count(0, SAMPLE_INTERVAL_NS)
        per_mib = GROWTH_OBJECTS_MIN * MIB // GROWTH_BYTES_MIN
        self._breaker = MemoryCircuitBreaker(
            lambda: self.resident_mib * MIB, lambda: self._used_mib * per_mib, 300 * MIB
        )

    def can_complete_query(self, needed_mib: int) -> bool:
        budget = QueryBudget(can_hold_much=True)
        for held_mib in range(needed_mib):
            self._used_mib = self._idle_mib + held_mib
            self.resident_mib = max(self.resident_mib, self._used_mib)
            try:
                self._breaker.check(budget, next(self._times_ns))
            except QueryOverBudget:
                return False
            budget.spent_ns += SAMPLE_INTERVAL_NS
        return True


@pytest.mark.parametrize(("idle_mib", "fitting_mib"), [(100, 150), (400, 10)])
def test_repeated_aborts_do_not_grow_memory_and_smaller_queries_succeed(idle_mib: int, fitting_mib: int) -> None:
    heap = SimulatedHeap(idle_mib)
    assert not any(heap.can_complete_query(1000) for _ in range(30))
    assert heap.resident_mib <= max(300, idle_mib) + 20
    assert heap.can_complete_query(fitting_mib)


@pytest_asyncio.fixture(params=[{}, {"parts": 2}], ids=["whole", "parts"])
async def growing(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    """Nodes that are above their memory limit, and whose memory grows between any two steps of a query."""
    for name in ("memory_breaker.SAMPLE_INTERVAL_NS", "queries.SLICE_NS", "queries.THREAD_SLICE_NS"):
        monkeypatch.setattr(f"raftdoc.database.reads.{name}", 0)
    async with InProcessCluster(3) as world:
        await world.database("n1").create_database(world.request(), "shop", request.param)
        items = [(n, orjson.dumps({"_id": n, "n": n})) for n in range(1000)]
        await world.database("n1").create_documents(world.request(), "shop", "c", items, atomic=False)
        for member in world.members.values():
            member.memory_samples = count(MEMORY_BYTES_MAX, GROWTH_BYTES_MIN)
        yield world


async def run_query(world: InProcessCluster, kind: str, body: dict[str, Any]) -> Any:
    parse, work = READ_KINDS[kind]
    asked = PreparedRead.from_request(parse(body), work)
    return await world.database("n1").run_query(world.request(), "shop", "c", asked, max_time_ms=None)


async def test_pipelines_sorts_and_distinct_are_aborted_when_memory_is_low(growing: InProcessCluster) -> None:
    sort, pipeline = {"sort": {"n": -1}}, {"pipeline": [{"$group": {"_id": "$n"}}]}
    for kind, body in {"find": sort, "aggregate": pipeline, "explain": pipeline, "distinct": {"field": "n"}}.items():
        with pytest.raises(QueryOverBudget, match="its memory_bytes_max is 1024 MiB"):
            await run_query(growing, kind, body)


async def test_plain_scans_continue_when_memory_is_low(growing: InProcessCluster) -> None:
    assert (await run_query(growing, "count", {"filter": {"n": {"$gt": 0}}})).members == {"count": 999}
    assert len((await run_query(growing, "find", {"filter": {"n": 999}})).documents) == 1


async def test_a_write_with_a_sort_continues_when_memory_is_low(growing: InProcessCluster) -> None:
    """A rejection would be stored under the idempotency key, so no retry could succeed."""
    wanted = UpdateSpec(filter={}, sort={"n": -1}, update={"$set": {"is_taken": True}})
    await growing.database("n1").change_documents(growing.request(key="take"), "shop", "c", wanted)
    assert (await run_query(growing, "count", {"filter": {"n": 999, "is_taken": True}})).members == {"count": 1}


@pytest.mark.parametrize("direction", [1, -1])
async def test_a_scan_in_id_order_continues_when_memory_is_low(growing: InProcessCluster, direction: int) -> None:
    """Exports and restores read in this way."""
    assert len((await run_query(growing, "find", {"sort": {"_id": direction}, "skip": 990})).documents) == 10


async def test_a_sort_with_a_large_skip_is_aborted_when_memory_is_low(growing: InProcessCluster) -> None:
    with pytest.raises(QueryOverBudget):
        await run_query(growing, "find", {"sort": {"n": 1}, "skip": 990, "limit": 1})


async def test_the_error_of_an_aborted_query_does_not_retain_its_buffers(growing: InProcessCluster) -> None:
    """An error from a thread forms a reference cycle with its future, and a busy node rarely collects old cycles."""
    with pytest.raises(QueryOverBudget) as ended:
        await run_query(growing, "aggregate", {"pipeline": [{"$sort": {"n": 1}}]})
    assert not any("answers" in frame.f_locals for frame, _ in walk_tb(ended.tb))
