"""Concurrent calls are batched into shared requests but stay independent. See `batches`."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable

from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftdoc.client import errors
from raftdoc.client.batches import BATCH_QUEUES_MAX
from raftdoc.client.client import AsyncClient
from raftdoc.client.options import ClientOptions
from raftdoc.statemachine.idempotency.records import shared_record_key
from tests.client.scripted import http_response
from tests.client.virtual import Health, VirtualCluster
from tests.support.long import scale_example_count

CALLS = 100


async def warm_up(client: AsyncClient) -> None:
    await client.database("d").collection("c").get("a")


def test_concurrent_calls_are_batched() -> None:
    cluster = VirtualCluster()

    async def use(client: AsyncClient) -> list[object]:
        await warm_up(client)
        docs = client.database("d").collection("c")
        return [result.id for result in await asyncio.gather(*[docs.put(str(n), {"n": n}) for n in range(CALLS)])]

    assert sorted(cluster.run(use), key=str) == sorted(range(1, CALLS + 1), key=str)
    assert cluster.nodes[0].asked.count("PUT") == 2
    assert cluster.nodes[0].asked.count("BATCH") <= 2


def test_batched_puts_to_a_collection_share_an_idempotency_key_prefix() -> None:
    cluster = VirtualCluster()

    async def use(client: AsyncClient) -> None:
        await warm_up(client)
        await asyncio.gather(*[client.database("d").collection("ce"[n % 2]).put(str(n), {}) for n in range(CALLS)])

    cluster.run(use)
    stems = Counter(map(shared_record_key, cluster.done))
    # Two calls are sent individually, and the rest in two batches.
    assert sum([count for stem, count in stems.most_common(4) if stem is not None]) == CALLS - 2


def test_continuously_calling_tasks_are_split_evenly_between_batches() -> None:
    cluster, sizes = VirtualCluster(), []

    def do_batch(body: bytes) -> bytes:
        sizes.append(len(body.splitlines()))
        return VirtualCluster.execute_batch(cluster, body)

    async def use(client: AsyncClient) -> None:
        async def keep_calling() -> None:
            for _ in range(10):
                await client.database("d").collection("c").put("a", {})

        await warm_up(client)
        await asyncio.gather(*[keep_calling() for _ in range(CALLS)])

    cluster.execute_batch = do_batch  # type: ignore[method-assign]
    cluster.run(use)
    assert set(sizes[2:10]) == {CALLS // 2}


def test_sequential_calls_are_not_batched() -> None:
    cluster = VirtualCluster()

    async def use(client: AsyncClient) -> None:
        docs = client.database("d").collection("c")
        for n in range(5):
            await docs.put(str(n), {})
            await docs.get(str(n))

    cluster.run(use)
    assert cluster.nodes[0].asked == ["PUT", "GET"] * 5


def test_writes_without_idempotency_keys_are_not_batched() -> None:
    cluster, options = VirtualCluster(), ClientOptions(idempotency=False)
    cluster.execute = lambda method, key: VirtualCluster.execute(cluster, method, key or str(len(cluster.done)))  # type: ignore[method-assign]

    async def use(client: AsyncClient) -> None:
        await warm_up(client)
        await asyncio.gather(*[client.database("d").collection("c").put(str(n), {}) for n in range(CALLS)])

    cluster.run(use, options=options)
    assert cluster.nodes[0].asked == ["GET", *["PUT"] * CALLS]


def test_failing_call_does_not_fail_others_in_its_batch() -> None:
    cluster = VirtualCluster()

    async def use(client: AsyncClient) -> tuple[list[object], list[object]]:
        await warm_up(client)
        docs = client.database("d").collection("c")
        ids = [f"no{n}" if n % 3 == 2 else str(n) for n in range(9)]
        read = await asyncio.gather(*[docs.get(id) for id in ids])
        written = await asyncio.gather(*[docs.put(id, {}) for id in ids], return_exceptions=True)
        return list(read), list(written)

    read, written = cluster.run(use)
    assert [document is None for document in read] == [n % 3 == 2 for n in range(9)]
    for n, result in enumerate(written):
        if n % 3 == 2:
            assert isinstance(result, errors.RaftdocError)
            assert (result.outcome, result.detail) == ("not_applied", f"no{n}")
            assert result.idempotency_key not in {None, *cluster.done}
        else:
            assert not isinstance(result, BaseException), result


def test_invalid_call_does_not_fail_others_in_its_batch() -> None:
    """The cluster rejects a whole batch if one of its lines is invalid."""
    cluster = VirtualCluster()

    async def use(client: AsyncClient) -> list[object]:
        await warm_up(client)
        docs = client.database("d").collection("c")
        ids = ["bad" if n in (17, 60) else str(n) for n in range(CALLS)]
        return list(await asyncio.gather(*[docs.put(id, {}) for id in ids], return_exceptions=True))

    failed = {n: result for n, result in enumerate(cluster.run(use)) if isinstance(result, BaseException)}
    # Each invalid call gets the error that it would get if it were sent individually.
    assert {n: getattr(error, "code", error) for n, error in failed.items()} == {17: "invalid_id", 60: "invalid_id"}
    assert len(cluster.done) == CALLS - 2


def test_call_with_retryable_error_is_not_resent_after_its_deadline() -> None:
    """Otherwise the call would finish late, with an unknown outcome."""
    cluster = VirtualCluster()

    async def use(client: AsyncClient) -> None:
        await warm_up(client)
        docs = client.database("d").collection("c")
        for _ in range(20):
            for _ in range(32):
                await docs.get("a")  # refills the retry budget
            began_s = cluster.loop.time()
            ids = ["1", "2", *["later"] * 4]
            results = await asyncio.gather(*[docs.put(id, {}) for id in ids], return_exceptions=True)
            assert cluster.loop.time() - began_s <= 0.5
            assert {getattr(error, "outcome", None) for error in results[2:]} == {"not_applied"}, results

    cluster.run(use, timeout_s=0.5, options=ClientOptions(retry_rate_max=1.0))


HEALTHS = st.sampled_from(["well", "hangs", "cut off", "gone"])


@settings(max_examples=scale_example_count(150))
@given(
    st.tuples(HEALTHS, HEALTHS),
    st.tuples(*[st.integers(0, 2)] * 3),
    st.lists(st.sampled_from(["get", "put"]), min_size=1, max_size=40),
    st.floats(0.0, 2.0),
)
@example(("well", "well"), (2, 1, 0), ["put"] * 20, 0.5)
@example(("gone", "well"), (0, 0, 1), ["put", "get"] * 10, 1.0)
def test_every_call_is_applied_exactly_once_if_one_node_stays_healthy(
    healths: tuple[Health, ...], breaks: tuple[int, ...], kinds: list[str], until_s: float
) -> None:
    """Nodes fail and responses are truncated while the calls are in flight."""
    cluster = VirtualCluster()

    def inject_faults() -> None:
        for node, health in zip(cluster.nodes, healths, strict=False):
            if health == "gone":
                node.crash()
            node.health = health

    async def use(client: AsyncClient) -> None:
        await warm_up(client)
        for node, count in zip(cluster.nodes, breaks, strict=True):
            node.work_s, node.breaks_off = 0.3, count
        cluster.loop.call_later(until_s, inject_faults)
        docs = client.database("d").collection("c")
        calls: dict[str, Callable[[str], object]] = {"get": docs.get, "put": lambda id: docs.put(id, {})}
        results = await asyncio.gather(*[calls[kind](str(n)) for n, kind in enumerate(kinds)])  # type: ignore[call-overload]
        assert all(results)

    cluster.run(use, timeout_s=60.0)
    assert len(cluster.done) == kinds.count("put")


def test_cancelled_call_does_not_affect_others() -> None:
    cluster = VirtualCluster()

    async def use(client: AsyncClient) -> None:
        await warm_up(client)
        cluster.nodes[0].work_s = 1.0
        docs = client.database("d").collection("c")
        calls = [asyncio.ensure_future(docs.put(str(n), {})) for n in range(20)]
        cluster.loop.call_later(0.01, calls[10].cancel)  # still queued
        cluster.loop.call_later(0.5, calls[11].cancel)  # in flight
        await asyncio.wait(calls)
        assert [n for n, call in enumerate(calls) if call.cancelled()] == [10, 11]
        assert all(call.cancelled() or call.result() for call in calls)

    cluster.run(use)
    assert len(cluster.done) == 19


def test_cancelled_call_is_not_resent() -> None:
    cluster = VirtualCluster()

    async def use(client: AsyncClient) -> None:
        await warm_up(client)
        cluster.nodes[0].work_s = 1.0
        docs = client.database("d").collection("c")
        calls = [asyncio.ensure_future(docs.put("bad" if n == 5 else str(n), {})) for n in range(20)]
        # By then all calls are in flight, in a batch that is rejected because of the invalid call.
        cluster.loop.call_later(0.5, calls[11].cancel)
        await asyncio.wait(calls)

    cluster.run(use)
    assert len(cluster.done) == 18


def test_cancelled_call_is_not_sent_to_another_node() -> None:
    """The caller may have written a newer value in the meantime, which the resent call would overwrite."""
    cluster = VirtualCluster()

    async def use(client: AsyncClient) -> None:
        await warm_up(client)
        cluster.nodes[0].health = "cut off"
        docs = client.database("d").collection("c")
        calls = [asyncio.ensure_future(docs.put(str(n), {})) for n in range(20)]
        # By then all calls are in flight, at a node that cannot execute them.
        cluster.loop.call_later(0.5, calls[11].cancel)
        await asyncio.wait(calls)
        assert [n for n, call in enumerate(calls) if call.cancelled()] == [11]
        assert all(call.cancelled() or call.result() for call in calls)

    cluster.run(use)
    assert len(cluster.done) == 19


def test_calls_are_still_batched_after_many_distinct_call_options() -> None:
    cluster = VirtualCluster()

    async def use(client: AsyncClient) -> None:
        docs = client.database("d").collection("c")
        for n in range(BATCH_QUEUES_MAX):
            await docs.with_options(timeout_s=1 + n / BATCH_QUEUES_MAX).get("a")
        await asyncio.gather(*[docs.put(str(n), {}) for n in range(CALLS)])

    cluster.run(use)
    assert cluster.nodes[0].asked.count("PUT") == 2


def test_each_batched_call_ends_by_its_own_deadline() -> None:
    cluster = VirtualCluster()

    async def use(client: AsyncClient) -> list[BaseException | object]:
        await warm_up(client)
        for node in cluster.nodes:
            node.health = "hangs"
        docs, began_s = client.database("d").collection("c"), cluster.loop.time()
        results = await asyncio.gather(*[docs.put(str(n), {}) for n in range(20)], return_exceptions=True)
        assert cluster.loop.time() - began_s <= 5.5
        return list(results)

    for result in cluster.run(use, timeout_s=5.0):
        assert isinstance(result, errors.OutcomeUnknown | errors.DeadlineExceeded), result


def test_rejected_call_has_unknown_outcome_if_also_in_flight_at_another_node() -> None:
    cluster = VirtualCluster(2)
    refusal = b'{"n":0,"status":401,"error":{"code":"login_required","outcome":"not_applied"}}\n'
    answers = [http_response(200, refusal)]
    cluster.execute_batch = lambda body: answers.pop() if answers else VirtualCluster.execute_batch(cluster, body)  # type: ignore[method-assign]

    async def use(client: AsyncClient) -> object:
        await warm_up(client)
        # The first node appears dead, but then responds before the second one.
        cluster.nodes[0].line_s = cluster.nodes[1].work_s = 4.0
        return (await asyncio.gather(*[client["d"]["c"].put(id, {}) for id in "abc"], return_exceptions=True))[-1]

    error = cluster.run(use)
    assert isinstance(error, errors.RaftdocError)
    assert error.idempotency_key in cluster.done
    assert error.outcome == "unknown"
