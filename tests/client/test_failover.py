"""The client waits for a slow node, but fails over from one that hangs.

These tests check the rules of `hedged`, in virtual time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftdoc.client import connection, errors
from raftdoc.client.checkout import GRACE_S
from raftdoc.client.client import AsyncClient
from raftdoc.client.health_probe import PROBE_TIMEOUT_S
from raftdoc.client.hedging import hedge_delay_s
from raftdoc.client.options import CallOptions, ClientOptions
from raftdoc.platform import resolver
from tests.client.scripted import unbatched_collection
from tests.client.virtual import Health, VirtualCluster, VirtualNode, VirtualTransport, wait_until
from tests.database.virtual_time import let_pass
from tests.support.long import scale_example_count

TIMEOUTS_S = st.floats(1.0, 60.0)


async def warm_up(client: AsyncClient) -> None:
    """Make one call so that the client knows its nodes. First contact is not what is tested here."""
    await client.database("d").collection("c").get("a")


async def check_connections_released(client: AsyncClient) -> None:
    """Check that no connection is in use once the health probes have finished too."""
    assert client._topology is not None
    pools = client._topology._pools.values()
    await wait_until(lambda: all(pool.node.in_flight == 0 for pool in pools), PROBE_TIMEOUT_S + GRACE_S)
    assert [(pool.node.in_flight, pool._open_count) for pool in pools] == [(0, len(pool._resting)) for pool in pools]


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("health", ["well", "busy"])
@settings(max_examples=scale_example_count(90))
@given(TIMEOUTS_S, st.floats(0.0, 0.95), st.sampled_from(["get", "put"]))
def test_slow_call_at_healthy_node_is_not_hedged(health: Health, timeout_s: float, share: float, kind: str) -> None:
    cluster = VirtualCluster()

    async def use(client: AsyncClient) -> None:
        await warm_up(client)
        for node in cluster.nodes:
            node.work_s, node.health = timeout_s * share, health
            node.asked.clear()
        docs = client.database("d").collection("c")
        await (docs.get("a") if kind == "get" else docs.put("a", {}))
        await check_connections_released(client)

    cluster.run(use, timeout_s=timeout_s)
    assert sum(len(node.asked) for node in cluster.nodes) == 1


@settings(max_examples=scale_example_count(90))
@given(TIMEOUTS_S, st.floats(0.0, 0.95))
def test_high_network_latency_delays_call_without_failing_it(timeout_s: float, share: float) -> None:
    cluster = VirtualCluster()

    async def use(client: AsyncClient) -> float:
        await warm_up(client)
        for node in cluster.nodes:
            node.line_s = timeout_s * share
        began_s = cluster.loop.time()
        await client.database("d").collection("c").put("a", {})
        took_s = cluster.loop.time() - began_s
        await check_connections_released(client)
        return took_s

    assert cluster.run(use, timeout_s=timeout_s) == pytest.approx(timeout_s * share, abs=1e-6)
    assert len(cluster.done) == 1


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("health", ["hangs", "cut off", "unheard"])
@settings(max_examples=scale_example_count(90))
@given(TIMEOUTS_S)
def test_unresponsive_node_is_skipped_after_two_short_waits(health: Health, timeout_s: float) -> None:
    cluster = VirtualCluster()

    async def use(client: AsyncClient) -> tuple[float, float]:
        await warm_up(client)
        cluster.nodes[0].health = health
        docs, loop = client.database("d").collection("c"), cluster.loop
        began_s = loop.time()
        await docs.put("a", {})
        first_s = loop.time() - began_s
        await docs.put("b", {})
        second_s = loop.time() - began_s - first_s
        await check_connections_released(client)
        return first_s, second_s

    first_s, second_s = cluster.run(use, timeout_s=timeout_s)
    assert first_s <= 2 * hedge_delay_s(timeout_s) + 1e-6
    assert second_s == 0.0, "the next call asks another node at once"
    assert len(cluster.done) == 2


@pytest.mark.parametrize("database", [None, "new"])
@pytest.mark.parametrize(("health", "asked_count"), [("cut off", 2), ("unheard", 2), ("busy", 1)])
def test_catalog_call_waits_only_at_node_that_knows_the_catalog_leader(
    health: Health, asked_count: int, database: str | None
) -> None:
    """A node needs the catalog for requests outside any database, and for databases that it does not know."""
    cluster = VirtualCluster()

    async def use(client: AsyncClient) -> None:
        await warm_up(client)
        for node in cluster.nodes:
            node.asked.clear()
        cluster.nodes[0].health, cluster.nodes[0].work_s = health, 5.0
        await client.call("DELETE", "/v1/any", CallOptions(), is_write=True, database=database, node="n1")
        await check_connections_released(client)

    cluster.run(use)
    assert sum(len(node.asked) for node in cluster.nodes) == asked_count


@pytest.mark.parametrize("ill", [0, 2])
@pytest.mark.parametrize("health", ["cut off", "unheard", "hangs"])
def test_non_retryable_write_goes_to_node_that_reaches_the_catalog(health: Health, ill: int) -> None:
    cluster = VirtualCluster()

    async def use(client: AsyncClient) -> None:
        await client.cluster()
        cluster.nodes[ill].health = health
        for _ in cluster.nodes:
            await client.drop_token("web")

    cluster.run(use, options=ClientOptions(idempotency=False))
    assert cluster.nodes[ill].asked == []
    assert sum(len(node.asked) for node in cluster.nodes) == 3


def test_non_retryable_write_waits_at_one_node_if_none_reaches_the_catalog() -> None:
    cluster = VirtualCluster()
    for node in cluster.nodes:
        node.health = "cut off"
    with pytest.raises(errors.DeadlineExceeded):
        cluster.run(lambda client: client.drop_token("web"), options=ClientOptions(idempotency=False))
    assert sum(len(node.asked) for node in cluster.nodes) == 1


HEALTHS = st.sampled_from(["well", "hangs", "cut off", "gone"])


@settings(max_examples=scale_example_count(90))
@given(st.tuples(HEALTHS, HEALTHS, HEALTHS), st.lists(st.sampled_from(["get", "put"]), min_size=1, max_size=5))
@example(("hangs", "hangs", "well"), ["put", "get"])
@example(("cut off", "hangs", "well"), ["put", "get"])
def test_call_succeeds_as_long_as_one_node_is_healthy(healths: tuple[Health, ...], kinds: list[str]) -> None:
    cluster = VirtualCluster()

    async def use(client: AsyncClient) -> None:
        await warm_up(client)
        for node, health in zip(cluster.nodes, healths, strict=True):
            if health == "gone":
                node.crash()
            node.health = health
        docs, loop = client.database("d").collection("c"), cluster.loop
        for kind in kinds:
            began_s = loop.time()
            call = docs.get("a") if kind == "get" else docs.put("a", {})
            if "well" in healths:
                assert await call
            else:
                with pytest.raises(errors.RaftdocError) as caught:
                    await call
                # A hanging node may still apply the request when it resumes. The others report that they did not.
                is_known = kind == "get" or "hangs" not in healths
                assert caught.value.outcome == "not_applied" or not is_known
            assert loop.time() - began_s <= 10.5
            await check_connections_released(client)

    cluster.run(use)
    if "well" in healths:
        assert len(cluster.done) == kinds.count("put")


def test_no_in_flight_call_is_lost_when_its_node_dies() -> None:
    cluster, workers = VirtualCluster(), 200

    async def use(client: AsyncClient) -> list[object]:
        await warm_up(client)
        docs = client.database("d").collection("c")
        cluster.nodes[0].work_s = 1.0
        cluster.loop.call_later(0.5, cluster.nodes[0].crash)
        return [(await call).id for call in [asyncio.ensure_future(docs.put(str(n), {})) for n in range(workers)]]

    assert len(set(cluster.run(use))) == workers


def test_calls_queued_for_connection_to_hanging_node_also_fail_over() -> None:
    cluster, workers = VirtualCluster(), 80  # more than the connection limit for one node

    async def use(client: AsyncClient) -> float:
        await warm_up(client)
        cluster.nodes[0].health = "hangs"
        docs, began_s = unbatched_collection(client), cluster.loop.time()
        await asyncio.gather(*[docs.get(str(n)) for n in range(64, workers)], docs.get("a"))
        return cluster.loop.time() - began_s

    assert cluster.run(use) <= 2 * hedge_delay_s(10.0) + 1e-6


def test_thousand_waiting_calls_cause_only_a_few_health_probes_per_second() -> None:
    cluster, duration_s = VirtualCluster(), 8.0

    async def use(client: AsyncClient) -> None:
        await warm_up(client)
        cluster.nodes[0].work_s = duration_s
        docs, calls = unbatched_collection(client), []
        for n in range(1000):
            calls.append(asyncio.ensure_future(docs.get(str(n))))
            await asyncio.sleep(0.001)
        await asyncio.gather(*calls)
        await check_connections_released(client)

    cluster.run(use, options=ClientOptions(connections_max=1000))
    assert 0 < cluster.nodes[0].question_count <= 5 * (duration_s + 1)
    assert [len(node.asked) for node in cluster.nodes] == [1001, 0, 0]


def test_cancelling_a_call_cancels_its_hedged_attempts() -> None:
    cluster = VirtualCluster()

    async def use(client: AsyncClient) -> None:
        await warm_up(client)
        for node in cluster.nodes:
            node.health = "hangs"
        call = asyncio.ensure_future(client.database("d").collection("c").put("a", {}))
        await wait_until(lambda: all("PUT" in node.asked for node in cluster.nodes), 9.0)
        call.cancel()
        await asyncio.wait([call])
        assert call.cancelled()
        await check_connections_released(client)

    cluster.run(use)


def test_stream_is_hedged_and_losing_attempt_releases_its_connection() -> None:
    cluster = VirtualCluster()

    async def use(client: AsyncClient) -> bytes:
        await warm_up(client)
        cluster.nodes[0].health = "hangs"
        call = client.stream("GET", "/v1/dbs/d/collections/c/docs", CallOptions(), database="d")
        body = b"".join([piece async for piece in call])
        await check_connections_released(client)
        return body

    assert cluster.run(use) == b'{"_id": "a"}'


def test_host_is_reached_even_if_dns_lookup_outlasts_one_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = VirtualCluster(1)

    async def look_up_slowly(host: str) -> list[str]:
        await let_pass(3)
        return ["10.0.0.1"]

    async def use(client: AsyncClient) -> object:
        return await client.database("d").collection("c").get("a")

    monkeypatch.setattr(VirtualNode, "url", property(lambda node: f"http://db.test:{node.port}"))
    monkeypatch.setattr(resolver, "look_up", look_up_slowly)
    assert cluster.run(use) == {"_id": "a"}


def test_host_is_reached_even_if_its_first_ip_address_is_unresponsive(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, tried = VirtualCluster(1), []
    connect = cluster.loop.create_connection

    async def look_up(host: str) -> list[str]:
        return ["10.0.0.2", "10.0.0.1"]

    async def dial(make: Callable[[], asyncio.Protocol], host: str, port: int, **_: object) -> object:
        tried.append(host)
        if host == "10.0.0.2":
            await cluster.loop.create_future()
        return await connect(make, host, port)

    async def use(client: AsyncClient) -> None:
        docs = client.database("d").collection("c")
        await docs.get("a")
        await asyncio.gather(*[docs.get("a") for _ in range(5)])

    monkeypatch.setattr(VirtualNode, "url", property(lambda node: f"http://db.test:{node.port}"))
    monkeypatch.setattr(resolver, "look_up", look_up)
    monkeypatch.setattr(cluster.loop, "create_connection", dial)
    cluster.run(use)
    assert tried == ["10.0.0.2", *["10.0.0.1"] * (len(tried) - 1)]


def test_unreachable_members_slow_down_only_the_first_calls() -> None:
    """The client reaches one node through a tunnel, and a firewall drops its packets to the others."""
    cluster = VirtualCluster(7)
    *others, tunnel = cluster.nodes
    for node in others:
        node.health = "hangs"

    async def use(_: AsyncClient) -> list[float]:
        took_s = []
        async with AsyncClient([tunnel.url]) as client:
            for _number in range(20):
                started_s = cluster.loop.time()
                await warm_up(client)
                took_s.append(cluster.loop.time() - started_s)
                await asyncio.sleep(5)
        return took_s

    took_s = cluster.run(use)
    assert max(took_s) < 3
    assert max(took_s[2:]) < 0.1


@pytest.mark.parametrize(("health", "request_count"), [("well", 1), ("hangs", 2)])
def test_call_is_not_hedged_while_node_is_still_receiving_the_request(health: Health, request_count: int) -> None:
    cluster = VirtualCluster()
    leader = cluster.nodes[0]

    def sent_count() -> int:
        return sum(node.asked.count("PUT") for node in cluster.nodes)

    async def use(client: AsyncClient) -> None:
        await warm_up(client)
        # The request saturates the link, so health probes queue up behind it.
        leader.line_s, leader.work_s, leader.health = 1.5, 19, health
        put = asyncio.create_task(client.database("d").collection("c").put("a", {}))
        for unsent_bytes in range(200, 0, -1):
            leader.unsent_bytes = unsent_bytes
            await asyncio.sleep(0.1)
        assert sent_count() == 1
        await put
        await check_connections_released(client)

    cluster.run(use, timeout_s=60)
    assert sent_count() == request_count


@pytest.mark.parametrize("count", [1, 3])
def test_silent_node_error_does_not_report_the_tiny_timeout_of_the_last_attempt(count: int) -> None:
    cluster = VirtualCluster(count)
    for node in cluster.nodes:
        node.health = "hangs"
    with pytest.raises(errors.Unreachable, match=r"answer within [1-9]"):
        cluster.run(warm_up)


@pytest.mark.parametrize(("kind", "expected"), [("get", errors.Unreachable), ("put", errors.OutcomeUnknown)])
def test_broken_connection_then_silence_raises_same_error_as_first_release(
    kind: str, expected: type[errors.RaftdocError]
) -> None:
    cluster = VirtualCluster(1)
    (node,) = cluster.nodes

    async def use(client: AsyncClient) -> None:
        await warm_up(client)
        node.health = "hangs"
        for wire in node.wires:
            cluster.loop.call_later(0.1, wire.abort)
        docs = client.database("d").collection("c")
        await (docs.get("a") if kind == "get" else docs.put("a", {}))

    with pytest.raises(expected):
        cluster.run(use)


def serve_under_one_name(cluster: VirtualCluster, monkeypatch: pytest.MonkeyPatch) -> str:
    """Return a URL whose name has the address of every node."""
    connect = cluster.loop.create_connection

    async def look_up(host: str) -> list[str]:
        return [f"10.0.0.{node.port}" for node in cluster.nodes]

    async def dial(make: Callable[[], asyncio.Protocol], host: str, port: int, **_: object) -> object:
        return await connect(make, host, int(host.rpartition(".")[2]))

    monkeypatch.setattr(resolver, "look_up", look_up)
    monkeypatch.setattr(cluster.loop, "create_connection", dial)
    return "http://db.test"


@pytest.mark.parametrize("health", ["hangs", "cut off"])
def test_calls_leave_a_failed_address_for_another_one_of_the_same_name(
    monkeypatch: pytest.MonkeyPatch, health: Health
) -> None:
    cluster = VirtualCluster()
    url = serve_under_one_name(cluster, monkeypatch)

    async def use(_: AsyncClient) -> float:
        async with AsyncClient([url], ClientOptions(discover=False, connections_max=4)) as client:
            docs = unbatched_collection(client)
            await asyncio.gather(*[docs.get("a") for _ in range(4)])
            cluster.nodes[0].health, started_s = health, cluster.loop.time()
            await asyncio.gather(*[docs.put("a", {}) for _ in range(4)])
            await docs.put("a", {})
            took_s = cluster.loop.time() - started_s
            await let_pass(PROBE_TIMEOUT_S)
            await check_connections_released(client)
            return took_s

    assert cluster.run(use) < 5
    assert [node.asked.count("PUT") for node in cluster.nodes] == [4, 5, 0]
    assert len(cluster.done) == 5


def test_connections_that_a_firewall_has_dropped_cost_each_call_one_quick_retry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """There are more calls than the retry budget allows, and the node passes every health probe."""
    cluster, count = VirtualCluster(1), 50
    dropped: list[VirtualTransport] = []
    monkeypatch.setattr(connection, "is_peer_silent", dropped.__contains__)

    async def use(client: AsyncClient) -> float:
        docs = unbatched_collection(client)
        await asyncio.gather(*[docs.get("a") for _ in range(count + 10)])
        dropped.extend(cluster.nodes[0].wires)
        for wire in dropped:
            monkeypatch.setattr(wire, "write", lambda data: None)
        started_s = cluster.loop.time()
        await asyncio.gather(*[docs.put("a", {}) for _ in range(count)])
        await docs.get("a")
        return cluster.loop.time() - started_s

    assert cluster.run(use) < 1.1
    assert cluster.nodes[0].asked.count("PUT") == count
