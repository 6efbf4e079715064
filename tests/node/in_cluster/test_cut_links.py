"""One cut link stops no node, and the health report names it. The tests run in virtual time."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from itertools import combinations, permutations
from typing import Any

import orjson
import pytest

from raftdoc.cluster.diagnostics.findings import Finding
from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.changes.token import encode_token
from raftdoc.errors import TRANSIENT_ERRORS, OutcomeUnknown
from raftdoc.ids import NodeId
from raftdoc.limits import KIB, MIB
from raftdoc.node.relays import NEVER_WRAPPED
from raftdoc.placement import parse_policy
from raftdoc.query.reads.prepared import READ_KINDS, PreparedRead
from raftdoc.routing.fast_path import maybe_await
from raftdoc.simulation.nodes.clients import build_increment
from raftdoc.transport.memory import MemoryHub, MemoryTransport
from raftdoc.wire.codec import decode_messages
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster

N1, N2, N3, N4, N5 = NODES = [NodeId(f"n{number}") for number in range(1, 6)]
SCOPE = FeedScope(FeedScopeParameters("orders"))
KEYS = [f"k{number}" for number in range(6)]
RECOVERY_S = 3
Link = tuple[NodeId, NodeId]


class FaultyCluster(InProcessCluster):
    """A cluster whose links can also drop frames silently, or delay them."""

    def __init__(self, count: int = 3, **options: Any) -> None:
        super().__init__(count, **options)
        self.hub = MemoryHub(self._schedule)
        self.silent: set[Link] = set()
        self.delays_s: dict[Link, float] = {}
        self.observe: Callable[[Any], None] | None = None

    def _schedule(self, callback: Callable[..., object], *arguments: Any) -> None:
        link = tuple(each.node for each in arguments[:2] if isinstance(each, MemoryTransport))
        if link and self.observe is not None:
            for _, message in decode_messages(*arguments[2:]):
                self.observe(message)
        if link in self.delays_s:
            asyncio.get_running_loop().call_later(self.delays_s[link], callback, *arguments)
        elif link not in self.silent:
            asyncio.get_running_loop().call_soon(callback, *arguments)

    def cut(self, links: list[Link], *, is_silent: bool) -> None:
        for link in links:
            if is_silent:
                self.silent.add(link)
            else:
                self.hub.cut_one_way(*link)

    def heal(self) -> None:
        self.silent.clear()
        self.delays_s.clear()
        self.hub.heal()

    async def put(self, on: NodeId, id: str, value: object = 0, *, timeout_ms: int = 5000) -> bytes:
        body, request = orjson.dumps({"_id": id, "v": value}), self.request(timeout_ms=timeout_ms)
        await self.database(on).put_document(request, "shop", "orders", id, body, if_match=None, if_none_match=False)
        return body

    async def get(self, on: NodeId, id: str) -> Any:
        found = await maybe_await(self.database(on).get_document(self.request(), "shop", "orders", id))
        return None if found is None else orjson.loads(found.body)["v"]

    async def list_findings(self, on: NodeId) -> list[Finding]:
        info = await self.database(on).diagnostics.health.evaluate(self.request())
        return [each for each in info.findings if each.code in ("link_broken", "link_slow", "node_gone")]

    async def wait_for_routes(self, count: int) -> None:
        await self.wait_until(
            "the routes", lambda: sum(len(self.node(id).relays.routes) for id in self.processes) == count
        )


def both_ways(one: NodeId, other: NodeId) -> list[Link]:
    return [(one, other), (other, one)]


async def use_every_feature(world: FaultyCluster, node: NodeId) -> None:
    """Run a transaction over all shards, a snapshot read, and a write that a new feed and a read must return."""
    database, value = world.database(node), asyncio.get_running_loop().time()
    writes = [build_increment("orders", f"{node}-{key}", 1, upsert=True) for key in KEYS]
    await database.commit_transaction(world.request(), "shop", [], writes, bytes_max=MIB)
    parse, make = READ_KINDS["count"]
    request = world.request()._replace(consistency="snapshot")
    await database.run_query(request, "shop", "orders", PreparedRead.from_request(parse({}), make), max_time_ms=None)
    feed = await database.follow_feed(world.request(), "shop", SCOPE, "now", wait_ms=0)
    body = await world.put(node, node, value)
    while all(event.document != body for event in feed.batch.events):
        token = encode_token(feed.epoch, SCOPE.name, feed.batch.reached)
        feed = await database.follow_feed(world.request(), "shop", SCOPE, token, wait_ms=500)
    assert await world.get(node, node) == value


async def retry_every_feature(world: FaultyCluster, node: NodeId) -> None:
    while True:
        with suppress(*TRANSIENT_ERRORS, OutcomeUnknown):
            return await use_every_feature(world, node)
        await let_pass(0.05)


SINGLE_CUTS = [*(both_ways(*pair) for pair in combinations(NODES, 2)), *([link] for link in permutations(NODES, 2))]


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("is_silent", [True, False], ids=["silent", "noticed"])
@pytest.mark.parametrize("links", SINGLE_CUTS, ids=lambda links: "+".join(f"{a}-{b}" for a, b in links))
@pytest.mark.extended_cases(4)
async def test_every_node_serves_again_within_seconds_of_any_single_cut(links: list[Link], is_silent: bool) -> None:
    async with FaultyCluster(5) as world:
        await world.database(N1).create_database(world.request(), "shop", {"parts": 4})
        await retry_every_feature(world, N1)
        world.cut(links, is_silent=is_silent)
        async with asyncio.timeout(RECOVERY_S):
            await asyncio.gather(*(retry_every_feature(world, node) for node in NODES))
        await world.wait_for_routes(2)
        await asyncio.gather(*(use_every_feature(world, node) for node in links[0]))


async def test_increments_are_applied_once_while_links_and_relays_change() -> None:
    async with FaultyCluster(4) as world:
        await world.database(N1).create_database(world.request(), "shop", {})
        await world.put(N1, "counter")
        acknowledged, is_over = Counter[NodeId](), False

        async def increment(node: NodeId) -> None:
            writes = [build_increment("orders", "counter", 1, upsert=False)]
            while not is_over or pending[node]:
                pending[node] = True
                with suppress(*TRANSIENT_ERRORS, OutcomeUnknown):
                    request = world.request(key=f"{node}-{acknowledged[node]}")
                    await world.database(node).commit_transaction(request, "shop", [], writes, bytes_max=MIB)
                    acknowledged[node], pending[node] = acknowledged[node] + 1, False
                await let_pass(0.05)

        pending = dict.fromkeys(world.ids, False)
        clients = asyncio.gather(*map(increment, world.ids))
        for number, pair in enumerate(combinations(world.ids, 2)):
            world.heal()
            world.cut(both_ways(*pair), is_silent=number % 2 == 0)
            await let_pass(1.5)
        is_over = True
        await clients
        assert await world.get(N1, "counter") == acknowledged.total()


async def test_replica_that_is_cut_from_its_leader_catches_up_by_snapshot() -> None:
    async with FaultyCluster(flush_bytes=64 * KIB, log_bytes_max=2 * MIB) as world:
        await world.create("shop")
        leader = await world.wait_for_leader()
        behind = next(node for node in world.ids if node != leader)
        await world.stop(behind)
        for number in range(60):
            await world.put(leader, "large", f"{number}" * 50 * KIB)
        await let_pass(1)
        world.cut(both_ways(leader, behind), is_silent=False)
        process = await world.start(behind)
        await world.put(leader, "last", 1)
        await world.wait_until("it follows", lambda: world.agreed_leader("shop") == leader)
        assert await world.get(behind, "last") == 1
        assert process.directory.database_replica("shop").incarnation > 0


async def test_read_replica_that_is_cut_from_its_leader_keeps_following() -> None:
    async with FaultyCluster(4, localities=["eu", "eu", "eu", "us"]) as world:
        policy = parse_policy({"regions": ["eu"], "read_replicas": {"us": 1}})
        await world.database(N1).create_database(world.request(), "shop", {}, policy)
        leader = await world.wait_for_leader()
        world.cut(both_ways(leader, N4), is_silent=True)
        await world.put(leader, "a")
        own, led = (world.processes[node].directory.database_replica("shop").machine for node in (N4, leader))
        await world.wait_until("it catches up", lambda: own.applied_index == led.applied_index, RECOVERY_S)


@pytest.mark.parametrize("is_silent", [True, False], ids=["silent", "noticed"])
async def test_failed_relay_is_replaced_and_a_healed_link_is_used_again(is_silent: bool) -> None:
    async with FaultyCluster(5) as world:
        await world.database(N1).create_database(world.request(), "shop", {"parts": 4})
        world.cut(both_ways(N1, N2), is_silent=True)
        await world.wait_for_routes(2)
        relay = world.node(N1).relays.routes[N2]
        world.cut(both_ways(relay, N2), is_silent=is_silent)
        async with asyncio.timeout(RECOVERY_S):
            await asyncio.gather(*(retry_every_feature(world, node) for node in (N1, N2)))
        await world.wait_until("another relay", lambda: world.node(N1).relays.routes.get(N2, relay) != relay)
        world.heal()
        await world.wait_until("no probes", lambda: not any(world.node(id).relays.list_suspect_links() for id in NODES))
        assert await world.list_findings(N1) == []


async def test_healthy_cluster_sends_no_probes() -> None:
    async with FaultyCluster() as world:
        await world.create("shop")
        await let_pass(1)
        kinds: set[type] = set()
        world.observe = lambda message: kinds.add(type(message))
        await use_every_feature(world, N2)
        await let_pass(1)
        assert kinds.isdisjoint(NEVER_WRAPPED)


@pytest.mark.parametrize("is_silent", [True, False], ids=["silent", "noticed"])
@pytest.mark.parametrize(
    ("links", "text"),
    [
        (both_ways(N2, N3), "The link between n2 and n3 is cut, but both are running."),
        ([(N2, N3)], "The link from n2 to n3 is cut. The opposite direction works."),
        ([(N3, N2)], "The link from n3 to n2 is cut. The opposite direction works."),
    ],
)
async def test_every_node_reports_a_cut_link_with_its_direction(links: list[Link], text: str, is_silent: bool) -> None:
    async with FaultyCluster() as world:
        world.cut(links, is_silent=is_silent)
        await let_pass(RECOVERY_S)
        for node in world.ids:
            (finding,) = await world.list_findings(node)
            assert (finding.code, finding.text) == ("link_broken", f"{text} Their messages go through n1.")


@pytest.mark.parametrize(("round_trip_s", "is_relayed"), [(0.3, False), (1.2, True), (4, True)])
async def test_slow_link_is_reported_as_slow_and_bypassed_if_very_slow(round_trip_s: float, is_relayed: bool) -> None:
    async with FaultyCluster() as world:
        world.delays_s = dict.fromkeys(both_ways(N2, N3), round_trip_s / 2)
        await let_pass(4 + round_trip_s)
        for node in world.ids:
            (finding,) = await world.list_findings(node)
            assert finding.code == "link_slow"
            assert finding.text.startswith("The link between n2 and n3 is slow")
            assert finding.text.endswith("through n1.") == is_relayed


@pytest.mark.parametrize("is_silent", [True, False], ids=["silent", "noticed"])
async def test_unreachable_node_is_reported_as_gone_and_not_as_a_cut_link(is_silent: bool) -> None:
    async with FaultyCluster() as world:
        world.cut(both_ways(N1, N3) + both_ways(N2, N3), is_silent=is_silent)
        await let_pass(4)
        assert [(each.code, each.node) for each in await world.list_findings(N1)] == [("node_gone", N3)]
