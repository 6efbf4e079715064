"""A single-document write by filter takes effect at one instant together with its search, and always finishes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.statements import first_match
from raftdoc.database.statements.plan import UpdatePlan, UpdateSpec
from raftdoc.database.store import find_first_page
from raftdoc.database.transactions.cross_shard import CrossShardTransactions
from raftdoc.database.updates import shard_search
from raftdoc.database.updates.one_document import FirstMatchUpdate
from raftdoc.database.updates.shard_search import ShardedSearch
from raftdoc.database.waits.reservation import DocumentReservation
from raftdoc.database.writes.writes import CommandWriter
from raftdoc.errors import InvalidRequest
from raftdoc.limits import FILTER_DEPTH_MAX
from raftdoc.node.proposals import ProposalQueue
from raftdoc.routing.directory import database_machine
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.statemachine.documents.update_steps import ReturnDocument
from tests.database.updates.test_concurrent_searches import ADD, RaceHarness
from tests.database.world import InProcessCluster

CASELESS = {"locale": "en", "strength": 2}


@pytest_asyncio.fixture
async def shop(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RaceHarness]:
    async with InProcessCluster(3) as world:
        yield RaceHarness(world, monkeypatch)
        for process in world.processes.values():
            groups = process.directory.database_record("shop").groups
            assert [database_machine(process.node.replicas[group]).change_log for group in groups] == [None] * len(
                groups
            )


async def list_documents(shop: RaceHarness, filter: Any) -> list[dict[str, Any]]:
    return (await find_first_page(shop.world.database("n1"), shop.world.request(), "shop", "jobs", {"filter": filter}))[
        0
    ]


@pytest.mark.parametrize("parts", [1, 3])
@pytest.mark.parametrize(
    "case",
    [
        "no collection",
        "scan",
        "long scan",
        "index",
        "unique",
        "collation",
        "expression",
        "pipeline",
        "multi",
        "atomic",
        "batch",
    ],
)
async def test_concurrent_upserts_of_one_key_create_one_document(
    shop: RaceHarness, monkeypatch: pytest.MonkeyPatch, parts: int, case: str
) -> None:
    index = {"fields": {"user": 1}, "sparse": True, "unique": case == "unique"} if case in ("index", "unique") else None
    await shop.create(*[{"_id": number, "n": 0} for number in range(30)], parts=parts, index=index)
    if case == "no collection":
        await shop.world.database("n1").drop_collection(shop.world.request(), "shop", "jobs")
    elif case == "long scan":
        monkeypatch.setattr(first_match, "VALIDATED_KEYS_MAX", 0)
    ids, users, nodes = count(100), ["ada", "bob", "cy"], shop.world.ids * 2

    async def upsert(node: str, user: str) -> None:
        wanted = {"filter": {"user": user}, "update": ADD, "upsert": True, "new_id": next(ids)}
        wanted |= {
            "collation": {"filter": {"user": user.upper() if node == "n1" else user}, "collation": CASELESS},
            "expression": {"filter": {"$expr": {"$eq": ["$user", user]}}},
            "pipeline": {"update": [{"$set": {"n": {"$add": [{"$ifNull": ["$n", 0]}, 1]}}}]},
            "multi": {"multi": True},
            "atomic": {"multi": True, "atomic": parts == 1},
            "batch": {"following": (UpdateSpec(filter={"n": 0}, update={"$set": {"seen": True}}),)},
        }.get(case, {})
        await shop.change(node, **wanted)

    await asyncio.gather(*[upsert(node, user) for user in users for node in nodes])
    found = await list_documents(shop, {"user": {"$exists": True}})
    assert sorted((each["user"].lower(), each["n"]) for each in found) == [(user, len(nodes)) for user in users]


@pytest.mark.parametrize(("update", "is_checked"), [(ADD, False), ({"$set": {"user": "bob"}}, True)])
async def test_an_upsert_locks_no_other_shard_if_a_unique_index_would_reject_a_second_match(
    shop: RaceHarness, monkeypatch: pytest.MonkeyPatch, update: Any, is_checked: bool
) -> None:
    documents = [{"_id": number, "user": number} for number in range(30)]
    await shop.create(*documents, parts=3, index={"fields": {"user": 1}})
    commit, checked = CrossShardTransactions.commit, []

    def record_checks(self: Any, request: Any, database: str, checks: Any, *arguments: Any, **options: Any) -> Any:
        checked.append(bool(checks))
        return commit(self, request, database, checks, *arguments, **options)

    monkeypatch.setattr(CrossShardTransactions, "commit", record_checks)
    await shop.change(filter={"user": "ada"}, update=update, upsert=True, new_id="new")
    assert checked == [is_checked]


@pytest.mark.parametrize("parts", [1, 3])
async def test_a_document_that_moves_to_the_front_after_the_search_is_taken(shop: RaceHarness, parts: int) -> None:
    await shop.create(*[{"_id": id, "n": n} for n, id in enumerate("abcdef", 1)], parts=parts)
    for id in "bcdef":
        owner, name = (FirstMatchUpdate, "_modify") if parts == 1 else (CrossShardTransactions, "commit")
        shop.run_before_calls(owner, name, partial(shop.put, {"_id": id, "n": 0}))
        taken = await shop.change(filter={}, sort={"n": 1}, is_delete=True, answer=ReturnDocument.BEFORE)
        assert orjson.loads(taken.document) == {"_id": id, "n": 0}


async def test_a_batch_does_not_upsert_what_appears_after_a_later_statements_search(shop: RaceHarness) -> None:
    await shop.create(*[{"_id": n, "row": n, "seat": n, "n": 0} for n in range(100)])
    await shop.world.database("n1").create_index(shop.world.request(), "shop", "jobs", {"fields": {"row": 1}})
    rival = partial(shop.put, {"_id": "rival", "row": 200, "seat": 2, "n": 0})
    shop.run_before_calls(CommandWriter, "write", rival)
    later = UpdateSpec(filter={"row": 200, "seat": 2}, update=ADD, upsert=True, new_id="new")
    changed = await shop.change(filter={"row": 1, "seat": 1}, update=ADD, following=(later,))
    assert [each.matched for each in changed.following] == [1]


async def test_an_older_document_that_starts_to_match_after_the_search_is_taken(shop: RaceHarness) -> None:
    await shop.world.create()
    await shop.world.database("n1").create_collection(shop.world.request(), "shop", "jobs", {"insertion_order": True})
    await shop.put({"_id": "old", "n": 5}, {"_id": "new", "n": 0})
    shop.run_before_calls(FirstMatchUpdate, "_modify", partial(shop.put, {"_id": "old", "n": 0}))
    await shop.change(filter={"n": 0}, update=ADD)
    assert await shop.numbers() == {"old": 1, "new": 0}


@pytest.mark.parametrize("is_upsert", [False, True])
async def test_a_match_that_moves_between_shards_during_every_search_is_found(
    shop: RaceHarness, monkeypatch: pytest.MonkeyPatch, is_upsert: bool
) -> None:
    """Each shard is searched just after a transaction has moved the token out of it."""
    await shop.create(*[{"_id": id, "n": 0, "token": id == 0} for id in range(8)], parts=2)
    locate = shop.world.database("n1").components.placements.build_locator("shop", "jobs")
    search, holder, searched = ShardedSearch.search_here, [0], []

    async def move_then_search(self: ShardedSearch, request: Any, *arguments: Any) -> Any:
        searched.append(request.shard)
        if len(searched) <= 2 and locate(holder[0]) == request.shard:
            other = next(id for id in range(8) if locate(id) != request.shard)
            await shop.put({"_id": holder[0], "n": 0}, {"_id": other, "n": 0, "token": True})
            holder[0] = other
        return await search(self, request, *arguments)

    async def one_by_one(self: RpcDispatcher, groups: Any, *arguments: Any) -> list[Any]:
        return [await self.dispatch_to_group(group, *arguments) for group in groups]

    monkeypatch.setattr(RpcDispatcher, "dispatch_to_groups", one_by_one)
    components = shop.world.database("n1").components
    monkeypatch.setitem(
        components.dispatcher._here, "search_shard", partial(move_then_search, components.sharded_search)
    )
    changed = await shop.change(filter={"token": True}, update=ADD, upsert=is_upsert, new_id="new")
    assert (changed.matched, len(searched) > 2) == (1, True)
    assert [each["n"] for each in await list_documents(shop, {"token": True})] == [1]


@pytest.mark.parametrize("parts", [1, 3])
@pytest.mark.parametrize("is_long", [False, True])
@pytest.mark.parametrize(
    "wanted",
    [
        {"filter": {"user": {"$regex": "^ada"}}, "update": ADD, "upsert": True, "new_id": "new"},
        {"filter": {"user": {"$regex": "^ada"}}, "update": ADD},
        {"filter": {}, "update": ADD, "sort": {"at": -1}},
    ],
    ids=["upsert", "no match", "newest"],
)
async def test_a_search_that_every_other_write_invalidates_does_not_starve(
    shop: RaceHarness, monkeypatch: pytest.MonkeyPatch, wanted: Any, is_long: bool, parts: int
) -> None:
    await shop.create({"_id": "first", "at": 0}, parts=parts)
    if is_long:
        monkeypatch.setattr(first_match, "VALIDATED_KEYS_MAX", 0)
    numbers, done = count(1), []

    async def keep_inserting(node: str, *, in_transactions: bool) -> int:
        written = 0
        while not done and (written := written + 1) < 100:
            documents = [{"_id": (number := next(numbers)), "at": number} for _ in range(1 + in_transactions)]
            if in_transactions:
                await shop.put(*documents)
            else:
                items = [(each["_id"], orjson.dumps(each)) for each in documents]
                await shop.world.database(node).create_documents(
                    shop.world.request(), "shop", "jobs", items, atomic=False
                )
        return written

    others = asyncio.gather(*[keep_inserting(node, in_transactions=each) for node in shop.world.ids for each in (0, 1)])
    done.append(await shop.change("n2", **wanted))
    assert max(await others) < 40
    assert len(await list_documents(shop, {"n": 1})) == len(wanted) - 2 - ("upsert" in wanted)


@pytest.mark.parametrize("update", [ADD, [{"$set": {"n": {"$add": ["$n", 1]}}}]], ids=["operator", "pipeline"])
@pytest.mark.parametrize("rejected", [0, 2, 127, 128, 200])
async def test_an_update_that_stops_at_a_rejection_changes_only_the_documents_before_it(
    shop: RaceHarness, update: Any, rejected: int
) -> None:
    await shop.create(*[{"_id": id, "n": "text" if id in (rejected, 250) else 0} for id in range(300)])
    spec = UpdateSpec(filter={}, update=update, multi=True, stops_at_rejection=True)
    for node in ("n1", "n2"):
        request = shop.world.request(key="k")
        attempt = shop.world.database(node).change_documents(request, "shop", "jobs", spec)
        (result,) = await asyncio.gather(attempt, return_exceptions=True)
        assert (result.modified, result.refused) == (rejected, 1) if rejected else isinstance(result, InvalidRequest)
    assert (await shop.world.database("n1").get_request_status(shop.world.request(), "shop", "k")).is_finished
    for id, changed in ((rejected - 1, rejected > 0), (rejected + 1, False), (299, False)):
        assert bool(await list_documents(shop, {"_id": id, "n": 1})) == changed


@pytest.mark.parametrize("parts", [1, 3])
async def test_a_sorted_write_accepts_a_filter_of_the_greatest_depth(shop: RaceHarness, parts: int) -> None:
    """The condition of its check nests the filter one level deeper."""
    await shop.create(*[{"_id": id, "n": id} for id in range(1, 7)], parts=parts)
    condition: Any = {"$gte": 0}
    for _ in range(FILTER_DEPTH_MAX):
        condition = {"$not": condition}
    owner, name = (FirstMatchUpdate, "_modify") if parts == 1 else (CrossShardTransactions, "commit")
    shop.run_before_calls(owner, name, partial(shop.put, {"_id": 6, "n": 0}))
    taken = await shop.change(filter={"n": condition}, sort={"n": 1}, is_delete=True, answer=ReturnDocument.BEFORE)
    assert taken.document == b'{"_id":6,"n":0}'


@pytest.mark.parametrize("parts", [1, 3])
async def test_a_condition_that_apply_cannot_parse_counts_as_matching_everything(
    shop: RaceHarness, monkeypatch: pytest.MonkeyPatch, parts: int
) -> None:
    await shop.create({"_id": "first", "n": 0}, parts=parts)
    monkeypatch.setattr(UpdatePlan, "build_search_condition", lambda *_: b'{"$unknown":1}')
    upserts = [partial(shop.change, node, filter={"user": "ada"}, update=ADD, upsert=True) for node in shop.world.ids]
    await asyncio.gather(*[upsert(new_id=id) for id, upsert in enumerate(upserts * 2)])
    assert [each["n"] for each in await list_documents(shop, {"user": "ada"})] == [6]


async def test_a_hold_on_all_shards_admits_its_holder_wherever_the_match_appears(
    shop: RaceHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.create(*[{"_id": id, "n": 0} for id in range(12)], parts=3)
    monkeypatch.setattr(first_match, "VALIDATED_KEYS_MAX", 0)
    block, blocked = ProposalQueue._block, []
    monkeypatch.setattr(ProposalQueue, "_block", lambda *args: blocked.append(args) or block(*args))
    for id in range(6):
        shop.run_before_calls(CrossShardTransactions, "commit", partial(shop.put, {"_id": id, "n": 1}))
        shop.run_before_calls(DocumentReservation, "reserve_collection", partial(shop.put, {"_id": id, "user": id}))
        assert (await shop.change(filter={"user": id}, update=[{"$set": {"n": 2}}], upsert=True, new_id="new")).matched
    assert not blocked


async def test_short_searches_do_not_keep_a_long_one_from_catching_up(
    shop: RaceHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.create(*[{"_id": id, "n": 0} for id in range(12)], parts=2)
    monkeypatch.setattr(first_match, "VALIDATED_KEYS_MAX", 0)
    monkeypatch.setattr(shard_search, "RETAINED_SEARCHES_MAX", 2)
    for id in "abcd":
        await shop.change(filter={"user": id}, update=ADD, upsert=True, new_id=id)
    full_searches, search_fully = [], first_match.ordered_rows
    monkeypatch.setattr(first_match, "ordered_rows", lambda *args: full_searches.append(1) or search_fully(*args))
    shop.run_before_calls(CrossShardTransactions, "commit", partial(shop.put, {"_id": 0, "n": 1}))
    await shop.change(filter={"user": "ada"}, update=ADD, upsert=True, new_id="new")
    assert len(full_searches) == 2


@pytest.mark.parametrize("plain", [{"user.name": "ada"}, {"user": {"name": "ada"}}], ids=str)
async def test_an_upsert_may_repeat_a_plain_condition_in_an_expression(shop: RaceHarness, plain: Any) -> None:
    await shop.create()
    filter = {"$expr": {"$eq": ["$user.name", "ada"]}, **plain}
    await shop.change(filter=filter, update=ADD, upsert=True, new_id="new")
    assert await list_documents(shop, {}) == [{"_id": "new", "user": {"name": "ada"}, "n": 1}]


@pytest.mark.parametrize(
    "wanted",
    [
        {"filter": {"at": {"$near": {"$geometry": {"type": "Point", "coordinates": [0, 0]}}}}},
        {"filter": {"$text": {"$search": "red"}}, "sort": {"score": {"$meta": "textScore"}}},
    ],
    ids=["distance", "score"],
)
async def test_shards_rank_their_matches_by_metadata(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, wanted: Any
) -> None:
    async with InProcessCluster(1, segments=tmp_path) as world:
        shop = RaceHarness(world, monkeypatch)
        documents = [
            {"_id": -n, "at": {"type": "Point", "coordinates": [n, 0]}, "tags": "red " * (9 - n) + "blue " * n}
            for n in range(9)
        ]
        await shop.create(*documents, parts=3)
        for fields in ({"at": "2dsphere"}, {"tags": "text"}):
            await world.database("n1").create_index(world.request(), "shop", "jobs", {"fields": fields})
        for document in documents:
            taken = await shop.change(**wanted, is_delete=True, answer=ReturnDocument.BEFORE)
            assert orjson.loads(taken.document) == document


@pytest.mark.extended
async def test_consecutive_holds_starve_neither_transactions_nor_other_searches(
    shop: RaceHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.create(*[{"_id": id, "n": 0} for id in range(20)], parts=4)
    monkeypatch.setattr(first_match, "VALIDATED_KEYS_MAX", 0)
    ids, done = count(100), []

    async def keep_upserting(node: str) -> int:
        upserted = 0
        while not done and upserted < 10:
            id, upserted = next(ids), upserted + 1
            await shop.change(node, filter={"user": id}, update=ADD, upsert=True, new_id=id)
        return upserted

    upserts = asyncio.gather(*map(keep_upserting, shop.world.ids * 4))
    for n in range(1, 16):
        await shop.put(*[{"_id": id, "n": n} for id in range(6)])
    done.append(True)
    assert max(await upserts) < 10
