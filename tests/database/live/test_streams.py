"""Which writes make a live query run again, who shares its runs, and how streams fail and end."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

import pytest
import pytest_asyncio

from raftdoc.access.grants import Grant, Verb
from raftdoc.database.changes.scope import FeedScope
from raftdoc.database.live import evaluation, hub, memory, runs
from raftdoc.errors import (
    TRANSIENT_ERRORS,
    AccessDenied,
    Compacted,
    Draining,
    InvalidQuery,
    InvalidRequest,
    LoginRequired,
    NotFound,
    OverBudget,
    PreconditionFailed,
    QueryOverBudget,
    TooLarge,
    UnknownOption,
)
from raftdoc.ids import NodeId
from raftdoc.statemachine.changes import rewind
from tests.database.live.readers import open_live, request_of
from tests.database.resharding.shop import ShopFixture
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster
from tests.gateway.users import add_user, admin_request

ALL = {"all": {"collection": "orders"}}


class Shop(ShopFixture):
    def request(self, key: str | None = None, *, is_fresh: bool = False) -> Any:
        return admin_request(self.world)

    def metric(self, name: str) -> int:
        lines = self.world.processes[NodeId("n2")].registry.format_exposition().splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith(f"raftdoc_live_{name} "))

    async def grant(self, user: str, filter: Any, collection: str = "*") -> None:
        if self.database.access.is_open:
            await add_user(self.world, "ada", "root")
        grants = (Grant("shop", collection, {Verb.READ: filter}),)
        is_new = user not in self.world.processes[NodeId("n1")].directory.catalog.access.users
        await add_user(self.world, user, grants=grants, password="correct horse" if is_new else None)

    async def create_view(self, name: str, source: str, stages: list[Any]) -> None:
        await self.database.create_collection(self.request(), "shop", name, {"view_on": source, "pipeline": stages})


@pytest_asyncio.fixture(params=[1, 2], ids=["unsharded", "sharded"])
async def shop(request: pytest.FixtureRequest) -> AsyncIterator[Shop]:
    async with InProcessCluster() as world:
        shop = Shop(world)
        await shop.create(request.param)
        yield shop
        assert (shop.metric("streams"), shop.metric("bytes")) == (0, 0)


# Runs -----------------------------------------------------------------------------------------------


async def test_only_a_write_within_the_read_set_makes_a_query_run_again(shop: Shop) -> None:
    for n in range(5):
        await shop.put(f"o{n}", team="red", n=n, buyer="bob")
    join = {"$lookup": {"from": "people", "localField": "buyer", "foreignField": "_id", "as": "people"}}
    queries = {
        "top": {"collection": "orders", "filter": {"team": "red"}, "sort": {"n": -1}, "limit": 2},
        "joined": {"collection": "orders", "pipeline": [{"$match": {"_id": "o4"}}, join]},
    }
    async with open_live(shop.world, queries) as reader:
        before = shop.metric("runs_total")
        await shop.put("o9", team="blue", n=9)
        await shop.put("o0", team="red", n=1)
        await shop.put("cy", "people")
        await shop.put("o1", "carts", team="red", n=9)
        await let_pass(2)
        # Only the creation of `people` counts.
        while (await reader.read_state()).edits:
            continue
        assert shop.metric("runs_total") == before + 1
        await shop.put("di", "people")
        await shop.put("bob", "people")
        assert (await reader.read_change())["joined"][0]["people"] == [{"_id": "bob"}]
        assert shop.metric("runs_total") == before + 2


async def test_a_heartbeat_shows_that_the_stream_has_a_write_that_affects_no_query(shop: Shop) -> None:
    async with open_live(shop.world, ALL) as reader:
        write = shop.request()
        await shop.put("c1", "carts", write)
        assert not reader.has_write(write)
        assert (await reader.read_state()).edits == {}
        assert reader.has_write(write)


async def test_a_log_entry_without_changes_does_not_delay_a_new_stream(shop: Shop) -> None:
    await shop.put("o1")
    async with open_live(shop.world, ALL):
        for _ in range(3):
            with pytest.raises(PreconditionFailed):
                await shop.database.put_document(
                    shop.request(), "shop", "orders", "o1", b'{"_id":"o1"}', if_match=1, if_none_match=False
                )
            # The time is virtual.
            async with asyncio.timeout(hub.ROUND_INTERVAL_MS / 2000), open_live(shop.world, ALL) as reader:
                assert reader.ids("all") == ["o1"]


async def test_a_reader_that_pauses_causes_no_runs_and_gets_one_state(shop: Shop) -> None:
    async with open_live(shop.world, ALL) as reader:
        for n in range(30):
            await shop.put("o1", n=n)
        assert await reader.read_change() == {"all": [{"_id": "o1", "n": 29}]}
        assert shop.metric("runs_total") == 2


async def test_equal_queries_share_a_run_only_under_equal_row_filters(shop: Shop) -> None:
    await shop.put("o1", team="red")
    await shop.put("o2", team="blue")
    for user, team in (("bob", "red"), ("cy", "red"), ("di", "blue")):
        await shop.grant(user, {"team": team})
    async with AsyncExitStack() as stack:
        users = ("bob", "cy", "di", "ada")
        readers = [await stack.enter_async_context(open_live(shop.world, ALL, user=user)) for user in users]
        assert [reader.ids("all") for reader in readers] == [["o1"], ["o1"], ["o2"], ["o1", "o2"]]
        assert shop.metric("runs_total") == 3


async def test_row_filters_on_joined_collections_and_behind_views_keep_results_apart(shop: Shop) -> None:
    await shop.put("o1", "orders")
    for person in ("bob", "cy"):
        await shop.put(person, "people")
    await shop.create_view("everyone", "people", [])
    await add_user(shop.world, "ada", "root")
    for user in ("bob", "cy"):
        grants = [Grant("shop", name, {Verb.READ: None}) for name in ("orders", "everyone")]
        await add_user(shop.world, user, grants=(*grants, Grant("shop", "people", {Verb.READ: {"_id": "$user.name"}})))
    queries = {
        "union": {"collection": "orders", "pipeline": [{"$unionWith": "people"}]},
        "view": {"collection": "everyone"},
    }
    async with open_live(shop.world, queries, user="bob") as bob, open_live(shop.world, queries, user="cy") as cy:
        assert [bob.ids("union"), bob.ids("view")] == [["o1", "bob"], ["bob"]]
        assert [cy.ids("union"), cy.ids("view")] == [["o1", "cy"], ["cy"]]


async def test_a_result_that_depends_on_the_clock_changes_without_a_write(shop: Shop) -> None:
    await shop.put("o1")
    async with open_live(shop.world, {"now": {"collection": "orders", "projection": {"now": "$$NOW"}}}) as reader:
        first = dict(reader.results)
        assert await reader.read_change() != first


async def test_a_new_stream_does_not_get_the_expired_result_of_a_paused_one(shop: Shop) -> None:
    await shop.put("o1")
    queries = {"now": {"collection": "orders", "projection": {"now": "$$NOW"}}}
    async with open_live(shop.world, queries) as paused:
        await let_pass(2)
        async with open_live(shop.world, queries) as reader:
            assert reader.results != paused.results


async def test_a_bulk_is_not_matched_with_every_unindexed_filter(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    await shop.put("first")
    ranges = {f"q{n}": {"collection": "orders", "filter": {"n": {"$gt": n}}} for n in range(100)}
    async with open_live(shop.world, ranges), open_live(shop.world, {"all": {"collection": "carts"}}) as reader:
        matches_filter, match_count = FeedScope.matches_filter, itertools.count()
        monkeypatch.setattr(FeedScope, "matches_filter", lambda *given: (next(match_count), matches_filter(*given))[1])
        await shop.insert_orders(1000)
        await shop.put("c1", "carts")
        await reader.read_change()
        assert next(match_count) < 100 * 1000 // 2


# Collections and databases --------------------------------------------------------------------------


async def test_a_query_follows_its_collection_name_through_creation_rename_and_drop(shop: Shop) -> None:
    async with open_live(shop.world, ALL) as reader:

        async def wait_for(ids: list[str]) -> None:
            while reader.ids("all") != ids:
                await reader.read_change()

        assert reader.results == {"all": []}
        await shop.put("o1")
        await wait_for(["o1"])
        await shop.put("d1", "drafts")
        await shop.database.rename_collection(shop.request(), "shop", "drafts", "orders", drop_target=True)
        await wait_for(["d1"])
        await shop.database.drop_collection(shop.request(), "shop", "orders")
        await wait_for([])


async def test_a_union_has_the_other_collections_while_its_own_is_missing(shop: Shop) -> None:
    await shop.put("c1", "carts")
    union = [{"$match": {"paid": True}}, {"$unionWith": "drafts"}, {"$unionWith": "carts"}]
    async with open_live(shop.world, {"union": {"collection": "orders", "pipeline": union}}) as reader:
        assert reader.ids("union") == ["c1"]
        for id, collection, ids in (("d1", "drafts", ["d1", "c1"]), ("o1", "orders", ["o1", "d1", "c1"])):
            await shop.put(id, collection, paid=True)
            await reader.read_change()
            assert reader.ids("union") == ids


async def test_a_query_of_a_view_follows_its_source_and_its_definition(shop: Shop) -> None:
    await shop.put("o1", paid=True)
    await shop.put("c1", "carts")
    async with open_live(shop.world, {"view": {"collection": "paid"}}) as reader:
        await shop.create_view("paid", "orders", [{"$match": {"paid": True}}])
        await reader.read_change()
        assert reader.ids("view") == ["o1"]
        await shop.put("o2", paid=True)
        await reader.read_change()
        assert reader.ids("view") == ["o1", "o2"]
        await shop.database.set_collection_options(shop.request(), "shop", "paid", {"view_on": "carts", "pipeline": []})
        await reader.read_change()
        assert reader.ids("view") == ["c1"]


async def test_a_pipeline_that_needs_no_input_has_its_result_while_its_collection_is_missing(shop: Shop) -> None:
    queries = {
        "facet": {"collection": "orders", "pipeline": [{"$match": {"a": 1}}, {"$facet": {"all": [{"$count": "n"}]}}]},
        "given": {"collection": "orders", "pipeline": [{"$documents": [{"_id": 1}]}, {"$unionWith": "carts"}]},
    }
    async with open_live(shop.world, queries) as reader:
        assert reader.results == {"facet": [{"all": []}], "given": [{"_id": 1}]}
        await shop.put("c1", "carts")
        await reader.read_change()
        assert reader.ids("given") == [1, "c1"]


@pytest.mark.parametrize(
    ("pipeline", "result"),
    [
        ([{"$densify": {"field": "n", "range": {"step": 1, "bounds": [0, 2]}}}], [{"n": 0}, {"n": 1}]),
        ([{"$unionWith": "all"}], [{"_id": "c1"}]),
        ([{"$unionWith": "totals"}], [{"all": []}]),
        ([{"$match": {"$text": {"$search": "ink"}}}, {"$facet": {"all": []}}], [{"all": []}]),
        ([{"$geoNear": {"near": [0, 0], "distanceField": "d"}}, {"$facet": {"all": []}}], [{"all": []}]),
    ],
    ids=["densify", "view of a missing source", "view with a facet", "text", "near"],
)
async def test_stages_produce_documents_while_the_collection_is_missing(shop: Shop, pipeline: Any, result: Any) -> None:
    await shop.put("c1", "carts")
    await shop.create_view("all", "drafts", [{"$unionWith": "carts"}])
    await shop.create_view("totals", "drafts", [{"$facet": {"all": []}}])
    async with open_live(shop.world, {"made": {"collection": "orders", "pipeline": pipeline}}) as reader:
        assert reader.results == {"made": result}


async def test_a_view_produces_documents_while_its_source_is_missing(shop: Shop) -> None:
    for id in ("c1", "c2", "c3"):
        await shop.put(id, "carts")
    await shop.create_view("all", "drafts", [{"$unionWith": "carts"}])
    queries = {
        "find": {"collection": "all", "sort": {"_id": -1}, "skip": 1, "limit": 1},
        "pipeline": {"collection": "all", "pipeline": [{"$count": "n"}]},
    }
    async with open_live(shop.world, queries) as reader:
        assert reader.results == {"find": [{"_id": "c2"}], "pipeline": [{"n": 3}]}
        await shop.put("c4", "carts")
        assert await reader.read_change() == {"find": [{"_id": "c3"}], "pipeline": [{"n": 4}]}
        await shop.put("d1", "drafts")
        assert await reader.read_change() == {"find": [{"_id": "c4"}], "pipeline": [{"n": 5}]}


async def test_a_default_collation_applies_to_the_result_and_to_the_read_set(shop: Shop) -> None:
    await shop.database.create_collection(
        shop.request(), "shop", "orders", {"collation": {"locale": "en", "strength": 1}}
    )
    async with open_live(shop.world, {"red": {"collection": "orders", "filter": {"team": "red"}}}) as reader:
        await shop.put("o1", team="RED")
        await reader.read_change()
        assert reader.ids("red") == ["o1"]


async def test_a_stream_survives_the_deletion_of_the_change_log(shop: Shop) -> None:
    async with open_live(shop.world, ALL) as reader:
        await shop.database.disable_change_log(shop.request(), "shop")
        await shop.put("o1")
        assert await reader.read_change() == {"all": [{"_id": "o1"}]}


async def test_a_stream_ends_with_its_database_or_its_node(shop: Shop) -> None:
    async with open_live(shop.world, ALL) as reader, open_live(shop.world, ALL, on="n3") as other:
        shop.world.database("n3").live.shut_down()
        with pytest.raises(Draining):
            await other.read_change()
        await shop.database.drop_database(shop.request(), "shop")
        with pytest.raises(NotFound):
            await reader.read_change()


async def test_a_node_that_is_cut_off_ends_its_streams(shop: Shop) -> None:
    async with open_live(shop.world, ALL) as reader:
        for other in ("n1", "n3"):
            shop.world.hub.cut(NodeId("n2"), NodeId(other))
        with pytest.raises(TRANSIENT_ERRORS):
            await reader.read_change()


# Rights ---------------------------------------------------------------------------------------------


async def test_changed_rights_apply_to_a_running_stream(shop: Shop) -> None:
    await shop.put("o1", team="red")
    await shop.put("o2", team="blue")
    await shop.grant("bob", {"team": "red"})
    async with open_live(shop.world, ALL, user="bob") as reader:
        await shop.grant("bob", {"team": "blue"})
        await reader.read_change()
        assert reader.ids("all") == ["o2"]
        await shop.grant("bob", None, "carts")
        assert isinstance((await reader.read_change())["all"], AccessDenied)
        await shop.grant("bob", None)
        await reader.read_change()
        assert reader.ids("all") == ["o1", "o2"]
        await shop.database.accounts.drop_user(shop.request(), "bob")
        await shop.put("o3")
        with pytest.raises(LoginRequired):
            await reader.read_change()


async def test_a_write_to_a_hidden_document_causes_no_run(shop: Shop) -> None:
    await shop.put("o1", team="red")
    await shop.grant("bob", {"team": "red"})
    async with open_live(shop.world, ALL, user="bob") as reader:
        await shop.put("o2", team="blue")
        await reader.read_state()
        assert shop.metric("runs_total") == 1


async def test_a_result_is_not_shared_if_another_node_has_run_it_with_newer_rights(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.put("o1", team="red")
    await shop.put("o2", team="blue")
    for user in ("bob", "cy"):
        await shop.grant(user, {"team": "red"})
    run_as_given, database = shop.world.database("n2").run_as_given, shop.world.database("n2")

    async def promote_and_run_elsewhere(request: Any, *rest: Any, **options: Any) -> Any:
        monkeypatch.undo()
        await shop.grant(request.user, None)
        elsewhere = request_of(shop.world, request.user)._replace(at=request.at)
        return await run_as_given(elsewhere, *rest, **options)

    async def read_first(user: str) -> list[str]:
        async with open_live(shop.world, ALL, user=user) as reader:
            return reader.ids("all")

    monkeypatch.setattr(database, "run_as_given", promote_and_run_elsewhere)
    assert await asyncio.gather(read_first("bob"), read_first("cy")) == [["o1", "o2"], ["o1"]]


async def test_a_node_without_a_replica_does_not_share_a_result_of_newer_rights(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with InProcessCluster(4) as world:
        shop = Shop(world)
        await shop.create(1)
        await shop.put("o1", team="red")
        await shop.put("o2", team="blue")
        for user in ("bob", "cy"):
            await shop.grant(user, {"team": "red"})
        (node,) = [id for id in world.ids if shop.record.group not in world.node(id).replicas]
        evaluate = runs.evaluate

        async def promote_and_evaluate(store: Any, request: Any, *rest: Any) -> Any:
            monkeypatch.undo()
            await shop.grant(request.user, None)
            await let_pass(0.1)
            return await evaluate(store, request, *rest)

        async def read_first(user: str) -> list[str]:
            async with open_live(world, ALL, on=node, user=user) as reader:
                return reader.ids("all")

        monkeypatch.setattr(runs, "evaluate", promote_and_evaluate)
        assert await asyncio.gather(read_first("bob"), read_first("cy")) == [["o1", "o2"], ["o1"]]


# Bad queries ----------------------------------------------------------------------------------------


async def test_a_bad_query_is_rejected_by_its_name_and_the_others_go_on(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(evaluation, "LIVE_DOCUMENTS_MAX", 2)
    for n in range(3):
        await shop.put(f"o{n}", n=n)
    bad = {
        "operator": ({"collection": "orders", "filter": {"n": {"$bogus": 1}}}, InvalidQuery),
        "field": ({"collection": "orders", "cursor": "x"}, UnknownOption),
        "writes": ({"collection": "orders", "pipeline": [{"$out": "copy"}]}, InvalidRequest),
        "nameless": ({"filter": {}}, InvalidRequest),
        "large": ({"collection": "orders"}, TooLarge),
        "data": (
            {"collection": "orders", "pipeline": [{"$limit": 1}, {"$set": {"x": {"$divide": [1, "$n"]}}}]},
            InvalidQuery,
        ),
    }
    queries = {name: query for name, (query, _) in bad.items()} | {"good": {"collection": "orders", "limit": 1}}
    async with open_live(shop.world, queries) as reader:
        assert all(isinstance(reader.results[name], error) for name, (_, error) in bad.items()), reader.results
        assert reader.ids("good") == ["o0"]
        await shop.database.delete_document(shop.request(), "shop", "orders", "o0", if_match=None)
        await reader.read_change()
        assert [reader.ids(name) for name in ("good", "large", "data")] == [["o1"], ["o1", "o2"], ["o1"]]
        assert reader.state.errors == {}


async def test_a_query_that_takes_too_long_is_rejected_and_not_repeated_for_each_write(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.insert_orders(300)
    monkeypatch.setattr(evaluation, "LIVE_RUN_MS_MAX", 10)
    square = {
        "$lookup": {
            "from": "orders",
            "let": {"n": "$n"},
            "pipeline": [{"$match": {"$expr": {"$gte": [{"$abs": "$n"}, "$$n"]}}}],
            "as": "x",
        }
    }
    queries = {
        "slow": {"collection": "orders", "pipeline": [square, {"$unwind": "$x"}, {"$count": "n"}]},
        "one": {"collection": "orders", "filter": {"_id": "new"}},
    }
    async with open_live(shop.world, queries) as reader:
        assert isinstance(reader.results["slow"], QueryOverBudget)
        await shop.put("new", n=1)
        await reader.read_change()
        assert (reader.ids("one"), shop.metric("runs_total")) == (["new"], 3)


@pytest.mark.parametrize("is_lost", [False, True])
async def test_a_busy_capped_collection_is_read_in_its_snapshot_or_fails_by_its_name(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, is_lost: bool
) -> None:
    monkeypatch.setattr(rewind, "SCANNED_CHANGES_MAX", 0 if is_lost else 100)
    await shop.database.create_collection(shop.request(), "shop", "log", {"cap_bytes": 4096, "cap_documents": 1})
    await shop.put("first", "log")
    evaluate, numbers = runs.evaluate, itertools.count()

    async def evict_and_evaluate(store: Any, request: Any, database: str, query: Any, cover: Any) -> Any:
        if query.collection == "log":
            await shop.put(f"l{next(numbers)}", "log")
            await let_pass(0.1)
            for process in shop.world.processes.values():
                process.database.components.queries.earlier_states.close()
        return await evaluate(store, request, database, query, cover)

    monkeypatch.setattr(runs, "evaluate", evict_and_evaluate)
    async with open_live(shop.world, ALL | {"log": {"collection": "log"}}) as reader:
        assert isinstance(reader.results["log"], Compacted) if is_lost else reader.ids("log") == ["first"]
        await shop.put("o1")
        while not reader.ids("all"):
            await reader.read_change()
        monkeypatch.undo()
        await reader.read_change()
        assert len(reader.ids("log")) == 1


async def test_the_values_that_a_join_has_looked_up_count_as_memory(shop: Shop) -> None:
    await shop.put("o1", buyers=[*range(1000)])
    await shop.put("bob", "people")
    join = {"$lookup": {"from": "people", "localField": "buyers", "foreignField": "_id", "as": "people"}}
    async with open_live(shop.world, {"n": {"collection": "orders", "pipeline": [join, {"$project": {"people": 1}}]}}):
        assert shop.metric("bytes") > 1000 * 200


async def test_a_slow_query_does_not_delay_other_streams(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    evaluate, may_finish = runs.evaluate, asyncio.Event()

    async def hold_carts(store: Any, request: Any, database: str, query: Any, cover: Any) -> Any:
        if query.collection == "carts":
            await may_finish.wait()
        return await evaluate(store, request, database, query, cover)

    async def read_both() -> dict[str, Any]:
        async with open_live(shop.world, ALL | {"carts": {"collection": "carts"}}) as reader:
            return reader.results

    monkeypatch.setattr(runs, "evaluate", hold_carts)
    slow = asyncio.ensure_future(read_both())
    await shop.world.wait_until("both queries run", lambda: shop.metric("runs_total") == 2)
    async with open_live(shop.world, ALL) as reader:
        await shop.put("o1")
        assert await reader.read_change() == {"all": [{"_id": "o1"}]}
        may_finish.set()
        # The slow stream still gets both results from its own, earlier snapshot.
        assert await slow == {"all": [], "carts": []}


@pytest.mark.parametrize(
    ("users", "run_count"),
    [("a", memory.STREAM_RUNS_MAX), ("aaa", memory.USER_RUNS_MAX), ("abc", memory.NODE_RUNS_MAX)],
    ids=["stream", "user", "node"],
)
async def test_only_a_few_runs_execute_at_a_time_and_all_finish(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, users: str, run_count: int
) -> None:
    evaluate, may_finish = runs.evaluate, asyncio.Event()

    async def hold(*arguments: Any) -> Any:
        await may_finish.wait()
        return await evaluate(*arguments)

    async def count_results(number: int, user: str) -> int:
        queries = {f"q{n}": {"collection": "orders", "filter": {"n": [number, n]}} for n in range(20)}
        async with open_live(shop.world, queries, user=user) as reader:
            return sum(result == [] for result in reader.results.values())

    for user in sorted(set(users)):
        await shop.grant(user, None)
    monkeypatch.setattr(runs, "evaluate", hold)
    streams = asyncio.gather(*(count_results(*each) for each in enumerate(users)))
    await let_pass(1)
    assert shop.metric("runs_total") == run_count
    may_finish.set()
    assert await streams == [20] * len(users)


async def test_a_full_node_rejects_results_by_name_and_then_new_streams(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.put("o1", text="x" * 20_000)
    monkeypatch.setattr(memory, "LIVE_NODE_BYTES_MAX", 10_000)
    async with open_live(shop.world, ALL | {"none": {"collection": "carts"}}) as reader:
        assert isinstance(reader.results["all"], OverBudget)
        assert reader.results["none"] == []
        with pytest.raises(OverBudget):
            async with open_live(shop.world, ALL):
                pass
