"""Tests that any node reports the health of the whole cluster, including unreachable nodes."""

from __future__ import annotations

from typing import Any

import pytest

from raftdoc.cluster.diagnostics.activity import InFlightRequest
from raftdoc.errors import NotFound
from raftdoc.ids import NodeId
from raftdoc.limits import IDEMPOTENCY_KEPT_BYTES_MAX
from raftdoc.query.context import QueryBudget
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.reads.answers import make_aggregate_work, make_find_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_aggregate, parse_find
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.routing.rpc.encoding import _encode_costs
from raftdoc.statemachine import commands
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.tools.recovery.rewrite import LOST_MAX
from tests.database.world import InProcessCluster


async def test_every_node_returns_health_reports_for_all_nodes() -> None:
    async with InProcessCluster(3) as world:
        await world.create("shop")
        for node in world.ids:
            info = await world.database(node).diagnostics.health.evaluate(world.request())
            assert sorted(info.reports) == world.ids
            assert info.findings == []
            # An alert compares the leaders of all nodes with this number.
            assert sum(len(report.leads) for report in info.reports.values()) == 2
            assert world.processes[node].directory.group_count() == 2


async def test_finding_identifies_a_shard_by_its_number() -> None:
    async with InProcessCluster(1) as world:
        await world.database("n1").create_database(world.request(), "big", {"parts": 2})
        info = await world.database("n1").diagnostics.health.evaluate(world.request())
        (found,) = [finding for finding in info.findings if finding.code == "few_replicas"]
        assert found.text.startswith("big, big (shard 1) and big (shard 2) have fewer than 3 replicas")


async def test_group_lost_is_reported_for_a_recreated_shard_but_not_for_a_lost_log_tail() -> None:
    async with InProcessCluster(1) as world:
        await world.database("n1").create_database(world.request(), "big", {"parts": 2})
        parts = world.processes[NodeId("n1")].directory.catalog.databases["big"].parts
        for shard, lost_max in zip(parts, (LOST_MAX, commands.EMPTY_RESTART_LOST_MAX), strict=True):
            command = commands.begin_epoch(lost_max)
            await world.router("n1").write(shard, command, world.request().deadline_ns, has_key=False)
        info = await world.database("n1").diagnostics.health.evaluate(world.request())
        (found,) = [finding for finding in info.findings if finding.code == "group_lost"]
        assert found.text.startswith("big (shard 2) was lost")


async def test_dead_node_is_reported_as_unreachable() -> None:
    async with InProcessCluster(3) as world:
        await world.kill(NodeId("n3"))
        await world.wait_until(
            "it is missed", lambda: not world.processes[NodeId("n1")].transport.connected(NodeId("n3"))
        )
        info = await world.database("n1").diagnostics.health.evaluate(world.request())
        assert info.unreachable == ("n3",)
        assert "node_gone" in [finding.code for finding in info.findings]


async def test_metric_history_is_returned_for_one_node_or_for_all_nodes() -> None:
    async with InProcessCluster(2) as world:
        for node in world.ids:
            history = world.database(node).diagnostics.history
            history.add_series(("n",), lambda elapsed_s: (1,))
            history.record_step(1000)
            history.record_step(2000)
        diagnostics = world.database("n1").diagnostics
        told = await diagnostics.fetch_history(world.request(), 0, only=None)
        assert told.answers == {node: {"times_ms": [2000], "series": {"n": [1.0]}} for node in world.ids}
        assert list((await diagnostics.fetch_history(world.request(), 0, only="n2")).answers) == ["n2"]
        with pytest.raises(NotFound):
            await diagnostics.fetch_history(world.request(), 0, only="n9")


async def test_index_list_reports_sizes_and_use_counts_summed_over_all_nodes() -> None:
    async with InProcessCluster(3) as world:
        await world.create("shop")
        database = world.database("n1")
        for number in range(200):
            body = b'{"_id":"%d","n":%d}' % (number, number)
            await database.create_document(world.request(), "shop", "orders", str(number), body)
        await database.create_index(world.request(), "shop", "orders", {"fields": {"n": 1}})
        await database.create_index(world.request(), "shop", "orders", {"fields": {"m": 1}, "expire_after_s": 0})

        async def list_indexes() -> list[dict[str, Any]]:
            return (await database.diagnostics.indexes.list(world.request(), None))[0]

        while any(index["state"] != "ready" for index in await list_indexes()):
            pass
        work = PreparedRead.from_request(parse_find({"filter": {"n": 7}}), make_find_work)
        for node in world.ids:
            await world.database(node).run_query(world.request(), "shop", "orders", work, max_time_ms=None)
        unused, used = await list_indexes()
        assert (unused["name"], unused["use_count"], unused["last_used_ms"]) == ("m_1", 0, None)
        assert (used["name"], used["use_count"], used["entry_count"]) == ("n_1", 3, 200)
        assert (unused["expire_after_s"], used["expire_after_s"]) == (0, None)
        assert used["bytes"] > 200 * 5
        assert used["last_used_ms"] >= used["since_ms"]
        await database.create_document(world.request(), "shop", "carts", "a", b'{"_id":"a","n":7}')
        join = {"$lookup": {"from": "orders", "localField": "n", "foreignField": "n", "as": "orders"}}
        work = PreparedRead.from_request(parse_aggregate({"pipeline": [join]}), make_aggregate_work)
        await database.run_query(world.request(), "shop", "carts", work, max_time_ms=None)
        await database.rename_collection(world.request(), "shop", "orders", "sales")
        assert [(index["collection"], index["use_count"]) for index in await list_indexes()] == [
            ("sales", 0),
            ("sales", 4),
        ]
        assert (await database.diagnostics.indexes.list(world.request(), "bank"))[0] == []


async def test_index_list_omits_the_index_behind_the_expiry_of_a_collection() -> None:
    async with InProcessCluster(1) as world:
        await world.create("shop")
        database = world.database("n1")
        options = {"time_series": {"time_field": "at"}, "expire_after_s": 60}
        await database.create_collection(world.request(), "shop", "visits", options)
        await database.create_index(world.request(), "shop", "visits", {"fields": {"page": 1}})
        assert [index["name"] for index in await indexes_of(world)] == ["page_1"]


async def test_index_use_is_counted_when_a_query_sorts_the_ids_of_an_index_range() -> None:
    async with InProcessCluster(1) as world:
        await world.create("shop")
        database = world.database("n1")
        await database.create_index(world.request(), "shop", "orders", {"fields": {"n": 1}})
        documents = [(n, b'{"_id":%d,"n":%d}' % (n, n)) for n in range(3000)]
        await database.create_documents(world.request(), "shop", "orders", documents, atomic=False)
        while [index["state"] for index in await indexes_of(world)] != ["ready"]:
            pass
        # The last filter matches many index entries, so a collection scan starts first but loses to the index.
        for count, condition in enumerate(({"$in": [1, 2]}, {"$gt": 2990}, {"$gt": 2700}), 1):
            request, work = (
                world.request(),
                PreparedRead.from_request(parse_find({"filter": {"n": condition}}), make_find_work),
            )
            stats = (await database.run_query(request, "shop", "orders", work, max_time_ms=None)).stats
            assert stats.index_name == "n_1"
            assert [index["use_count"] for index in await indexes_of(world)] == [count]
            # The slow log and the list of running requests show these costs.
            costs = request.report.work.costs
            assert (costs.plan.index_name, costs.keys_examined) == ("n_1", stats.keys_examined)


async def test_indexes_of_a_sharded_database_count_the_entries_of_all_its_groups() -> None:
    async with InProcessCluster(1) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", {"parts": 2})
        await database.create_collection(world.request(), "shop", "sizes", {"whole": True})
        for collection in ("orders", "sizes"):
            for number in range(20):
                body = b'{"_id":"%d","n":%d}' % (number, number)
                await database.create_document(world.request(), "shop", collection, str(number), body)
            await database.create_index(world.request(), "shop", collection, {"fields": {"n": 1}})
        while any(index["state"] != "ready" for index in await indexes_of(world)):
            pass
        assert [(index["collection"], index["entry_count"]) for index in await indexes_of(world)] == [
            ("orders", 20),
            ("sizes", 20),
        ]


async def test_index_entry_count_is_complete_while_some_shards_have_no_leader() -> None:
    async with InProcessCluster(5) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", {"parts": 4})
        await database.create_index(world.request(), "shop", "orders", {"fields": {"n": 1}})
        documents = [(str(n), b'{"_id":"%d","n":%d}' % (n, n)) for n in range(20)]
        await database.create_documents(world.request(), "shop", "orders", documents, atomic=False)
        while [(index["state"], index["entry_count"]) for index in await indexes_of(world)] != [("ready", 20)]:
            pass
        replicas = [replica for process in world.processes.values() for replica in process.node.replicas.values()]
        states = sorted((each.machine.applied_index, each.group) for each in replicas)
        newest = {group: index for index, group in states}
        await world.wait_until(
            "all have all", lambda: all(each.machine.applied_index >= newest[each.group] for each in replicas)
        )
        lost, _ = await world.break_shard_quorums("shop")
        left = [replica for process in world.processes.values() for replica in process.node.replicas.values()]
        await world.wait_until(
            "the others know",
            lambda: all(each.core.leader in ((None,) if each.group in lost else world.processes) for each in left),
        )
        assert [index["entry_count"] for index in await indexes_of(world)] == [20]


async def indexes_of(world: InProcessCluster) -> list[dict[str, Any]]:
    return (await world.database("n1").diagnostics.indexes.list(world.request(), None))[0]


def test_documents_read_for_joins_count_towards_the_costs_of_a_request() -> None:
    request = Request(
        0, RequestReport(work=QueryBudget(costs=QueryCounters(documents_examined=7), joined_count=420_000))
    )
    doing = InFlightRequest("aggregate_documents", "127.0.0.1", "shop", "orders", 1, request)
    assert doing.describe(NodeId("n1"), 0)["docs_examined"] == 420_007
    # They are also counted in the response to the node that forwarded the request.
    assert _encode_costs(request.report) == (420_007, 0, None)


async def test_hung_disk_is_reported_as_a_critical_finding() -> None:
    async with InProcessCluster(3) as world:
        await world.create("shop")
        leader = await world.wait_for_leader()
        hung = next(node for node in world.ids if node != leader)
        world.processes[hung].persister.is_stuck = True
        await world.database(leader).create_document(world.request(), "shop", "orders", "a", b'{"_id":"a"}')
        await world.wait_until("it notices", lambda: world.node(hung).health.is_disk_hung)
        info = await world.database(leader).diagnostics.health.evaluate(world.request())
        world.processes[hung].persister.resume_writes()
        assert ("critical", "disk_hangs", hung) in [(each.severity, each.code, each.node) for each in info.findings]


async def test_broken_link_to_a_leader_is_reported_by_a_third_node() -> None:
    async with InProcessCluster(3) as world:
        await world.create("shop")
        leader = await world.wait_for_leader()
        cut_off, third = (node for node in world.ids if node != leader)
        world.hub.cut(leader, cut_off)
        await world.wait_until("it notices", lambda: world.node(cut_off).is_peer_lost(leader))
        info = await world.database(third).diagnostics.health.evaluate(world.request())
        assert ("warning", "link_broken", cut_off) in [(each.severity, each.code, each.node) for each in info.findings]


@pytest.mark.parametrize(
    ("room_bytes", "expected"),
    [
        (IDEMPOTENCY_KEPT_BYTES_MAX // 4, []),
        (1, [("warning", "keys_nearly_full", "shop")]),
        (0, [("critical", "keys_full", "shop")]),
    ],
)
async def test_full_idempotency_key_store_is_reported_once_per_database(room_bytes: int, expected: Any) -> None:
    async with InProcessCluster(3) as world:
        await world.create("shop")
        await world.wait_for_leader()
        for node in world.ids:
            for replica in world.node(node).replicas.values():
                if isinstance(replica.machine, DatabaseMachine):
                    replica.machine._state.progress.kept_bytes = IDEMPOTENCY_KEPT_BYTES_MAX - room_bytes
        for node in world.ids:
            info = await world.database(node).diagnostics.health.evaluate(world.request())
            assert [(each.severity, each.code, each.database) for each in info.findings] == expected
