"""Requests and their retries in a sharded database, when another collection takes over the name."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import count, permutations
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.store import find_first_page
from raftdoc.database.updates import many_documents
from raftdoc.database.updates.rpcs import CHANGE_BY_FILTER
from raftdoc.database.writes.writes import CommandWriter
from raftdoc.errors import Conflict, DeadlineExceeded, DuplicateKey, KeyExpired, NotFound, PreconditionFailed
from raftdoc.limits import MIB
from raftdoc.routing import router
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.key_search import search_for_key
from raftdoc.routing.requests import Request
from raftdoc.statemachine.documents.update_steps import BulkMode, insert_step
from raftdoc.statemachine.outcome import Outcome
from tests.database.resharding.shop import ShopFixture
from tests.database.world import InProcessCluster
from tests.database.writing_outputs import shrink_out_steps, write

IDS = [f"{number}:a" for number in range(12)]
PLACE = "shop", "seats"
INCREMENT = {"$inc": {"n": 1}}


@pytest_asyncio.fixture
async def world(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    shrink_out_steps(monkeypatch, 4)
    async with InProcessCluster(1) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": 3})
        yield world


async def fill(world: InProcessCluster, name: str, options: dict[str, Any]) -> None:
    await world.database("n1").create_collection(world.request(), "shop", name, options)
    items = [(id, orjson.dumps({"_id": id, "n": 0})) for id in IDS]
    await world.database("n1").create_documents(world.request(), "shop", name, items, atomic=False)


async def read_counters(world: InProcessCluster) -> list[int]:
    found, _ = await find_first_page(world.database("n1"), world.request(), *PLACE, {})
    return [each["n"] for each in found]


async def replace_by_out(world: InProcessCluster) -> None:
    await write(world, {"$out": "seats"}, [{"_id": id, "n": 0} for id in IDS])


async def replace_by_rename(options: dict[str, Any], world: InProcessCluster) -> None:
    await fill(world, "next", options)
    await world.database("n1").rename_collection(world.request(), "shop", "next", "seats", drop_target=True)


async def replace_by_drop(options: dict[str, Any], world: InProcessCluster) -> None:
    await world.database("n1").drop_collection(world.request(), *PLACE)
    await fill(world, "seats", options)


Replacement = Callable[[InProcessCluster], Awaitable[None]]
SAME_DISTRIBUTION: dict[str, Replacement] = {
    "out": replace_by_out,
    "rename": partial(replace_by_rename, {}),
    "drop": partial(replace_by_drop, {}),
}
OTHER_DISTRIBUTION: dict[str, Replacement] = {
    "rename of a near one": partial(replace_by_rename, {"near": ":"}),
    "drop for a whole one": partial(replace_by_drop, {"whole": True}),
}


@pytest.mark.parametrize("how", SAME_DISTRIBUTION | OTHER_DISTRIBUTION)
async def test_retry_of_a_single_write_gets_its_first_result(world: InProcessCluster, how: str) -> None:
    database = world.database("n1")
    await fill(world, "seats", {})

    async def send_all() -> list[int]:
        revisions = []
        for id in IDS[:4]:
            with pytest.raises(DuplicateKey):
                await database.create_document(world.request(key=f"create {id}"), *PLACE, id, orjson.dumps({"_id": id}))
            with pytest.raises(PreconditionFailed):
                await database.delete_document(world.request(key=f"delete {id}"), *PLACE, id, if_match=1)
            for number, update in enumerate((INCREMENT, [{"$set": {"n": 5}}])):
                request, spec = world.request(key=f"{number} {id}"), UpdateSpec(filter={"_id": id}, update=update)
                revisions.append((await database.change_documents(request, *PLACE, spec)).revision)
        return revisions

    first = await send_all()
    await (SAME_DISTRIBUTION | OTHER_DISTRIBUTION)[how](world)
    assert await send_all() == first
    assert await read_counters(world) == [0] * len(IDS)


@pytest.mark.parametrize("how", SAME_DISTRIBUTION)
async def test_retry_of_a_write_to_several_shards_gets_its_first_result(world: InProcessCluster, how: str) -> None:
    database, items = world.database("n1"), [(id, orjson.dumps({"_id": id, "n": 7})) for id in [*IDS, "new"]]
    await fill(world, "seats", {})

    async def send_all() -> tuple[list[str], int]:
        inserted = await database.create_documents(world.request(key="insert"), *PLACE, items, atomic=False)
        spec = UpdateSpec(filter={}, update=INCREMENT, multi=True)
        changed = await database.change_documents(world.request(key="update"), *PLACE, spec)
        return [each.code for each in inserted], changed.modified

    first = await send_all()
    await SAME_DISTRIBUTION[how](world)
    assert await send_all() == first == (["duplicate_key"] * len(IDS) + ["ok"], len(items))
    assert await read_counters(world) == [0] * len(IDS)


def run_before_last_share(
    monkeypatch: pytest.MonkeyPatch, world: InProcessCluster, act: Callable[[], Awaitable[None]]
) -> None:
    """Make the next multi-document change call `act` when all shards but one have done their shares."""
    dispatch, done, started = RpcDispatcher.dispatch_to_group, list[Any](), list[Any]()

    async def dispatch_share(self: RpcDispatcher, group: Any, kind: Any, request: Request, *arguments: Any) -> Any:
        started.append(group)
        if len(started) == 3:
            await world.wait_until("the other shards are done", lambda: len(done) == 2)
            await act()
        result = await dispatch(self, group, kind, request, *arguments)
        done.append(group)
        return result

    def choose(self: RpcDispatcher, group: Any, kind: Any, *arguments: Any) -> Any:
        return (dispatch_share if kind is CHANGE_BY_FILTER else dispatch)(self, group, kind, *arguments)

    monkeypatch.setattr(RpcDispatcher, "dispatch_to_group", choose)


@pytest.mark.parametrize("key", [None, "k"])
@pytest.mark.parametrize("how", ["drop", "rename"])
async def test_multi_update_that_has_changed_documents_fails_and_spares_the_new_ones(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, how: str, key: str | None
) -> None:
    await fill(world, "seats", {})
    run_before_last_share(monkeypatch, world, partial(SAME_DISTRIBUTION[how], world))
    spec = UpdateSpec(filter={}, update=INCREMENT, multi=True)
    for _ in range(2 if key else 1):
        with pytest.raises(NotFound, match="collection") as failure:
            await world.database("n1").change_documents(world.request(key=key), *PLACE, spec)
        assert 0 < failure.value.changed_before < len(IDS)
        assert await read_counters(world) == [0] * len(IDS)


@pytest.mark.parametrize("key", [None, "k"])
async def test_multi_update_that_has_changed_nothing_changes_all_new_documents_or_none(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, key: str | None
) -> None:
    await world.database("n1").create_collection(world.request(), *PLACE, {})
    run_before_last_share(monkeypatch, world, partial(replace_by_drop, {}, world))
    spec = UpdateSpec(filter={}, update=INCREMENT, multi=True)
    changing = world.database("n1").change_documents(world.request(key=key), *PLACE, spec)
    if key is None:
        assert (await changing).modified == len(IDS)
    else:
        with pytest.raises(Conflict, match="replaced"):
            await changing
    assert await read_counters(world) == [int(key is None)] * len(IDS)


async def test_write_that_was_interrupted_before_a_near_collection_existed_is_applied_once(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def create(id: str) -> Outcome:
        body = orjson.dumps({"_id": id, "n": 7})
        return await world.database("n1").create_document(world.request(key=id), *PLACE, id, body)

    async def time_out(*_: object) -> None:
        raise DeadlineExceeded("after the key was recorded")

    with monkeypatch.context() as patch:
        patch.setattr(CommandWriter, "_send", time_out)
        for id in IDS:
            with pytest.raises(DeadlineExceeded):
                await create(id)
    await world.database("n1").create_collection(world.request(), *PLACE, {"near": ":"})
    assert [(await create(id)).replayed for id in IDS] == [False] * len(IDS)
    await replace_by_drop({}, world)
    assert [(await create(id)).replayed for id in IDS] == [True] * len(IDS)


def generated_key_request(world: InProcessCluster, key: str) -> Request:
    return world.request(key=key)._replace(is_key_fresh=True)


def insert_item(id: str) -> BulkItem:
    return BulkItem(id, insert_step(id, orjson.dumps({"_id": id, "n": 7})), None, 20)


def insert_pair(world: InProcessCluster, request: Request, id: str) -> Awaitable[Any]:
    """Insert two documents in a transaction. They are in one shard if the collection is `near`."""
    writes = [TransactionWrite("seats", insert_item(each)) for each in (f"{id}1", f"{id}2")]
    return world.database("n1").commit_transaction(request, "shop", [], writes, bytes_max=MIB)


GENERATED_KEY_WRITES: dict[str, Callable[[InProcessCluster, Request, str], Awaitable[Any]]] = {
    "create": lambda world, request, id: world.database("n1").create_document(
        request, *PLACE, f"{id}1", orjson.dumps({"_id": f"{id}1", "n": 7})
    ),
    "update": lambda world, request, id: world.database("n1").change_documents(
        request, *PLACE, UpdateSpec(filter={"_id": id}, update=INCREMENT)
    ),
    "bulk": lambda world, request, id: world.database("n1").write_bulk(
        request, *PLACE, [insert_item(f"{id}1")], mode=BulkMode.UNORDERED, bytes_max=MIB
    ),
    "transaction": insert_pair,
}
DISTRIBUTIONS: dict[str, dict[str, Any]] = {"spread": {}, "near": {"near": ":"}, "whole": {"whole": True}}


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("replace_by", [replace_by_drop, replace_by_rename])
@pytest.mark.parametrize(("old", "new"), [*permutations(DISTRIBUTIONS, 2)])
@pytest.mark.parametrize("kind", GENERATED_KEY_WRITES)
async def test_retry_under_a_generated_key_is_not_applied_in_a_successor_with_another_distribution(
    world: InProcessCluster, kind: str, old: str, new: str, replace_by: Any
) -> None:
    send = partial(GENERATED_KEY_WRITES[kind], world)
    await fill(world, "seats", DISTRIBUTIONS[old])
    for id in IDS[:6]:
        await send(generated_key_request(world, id), id)
    await replace_by(DISTRIBUTIONS[new], world)
    # Each read tells the node the new distribution.
    for id in IDS[:6]:
        for is_fresh in (True, False):
            assert await read_counters(world) == [0] * len(IDS)
            with suppress(KeyExpired):
                assert (await send(world.request(key=id)._replace(is_key_fresh=is_fresh), id)).replayed
    assert await read_counters(world) == [0] * len(IDS)
    for id in IDS[6:]:
        assert not (await send(generated_key_request(world, id), id)).replayed


async def test_new_writes_to_several_shards_succeed_in_a_successor_with_another_distribution(
    world: InProcessCluster,
) -> None:
    await fill(world, "seats", {"whole": True})
    await replace_by_drop({}, world)
    database, items = world.database("n1"), [insert_item(f"{id}1") for id in IDS]
    request = generated_key_request(world, "bulk")
    assert (await database.write_bulk(request, *PLACE, items, mode=BulkMode.UNORDERED, bytes_max=MIB)).is_ok
    request, spec = generated_key_request(world, "update"), UpdateSpec(filter={}, update=INCREMENT, multi=True)
    assert (await database.change_documents(request, *PLACE, spec)).modified == 2 * len(IDS)


@pytest.mark.parametrize("is_fresh", [True, False])
@pytest.mark.parametrize("new", ["near", "whole"])
async def test_write_that_was_rejected_for_a_missing_collection_is_not_applied_by_a_retry(
    world: InProcessCluster, new: str, is_fresh: bool
) -> None:
    async def delete_all() -> None:
        for id in IDS:
            request = world.request(key=id)._replace(is_key_fresh=is_fresh)
            with pytest.raises(NotFound, match="collection"):
                await world.database("n1").delete_document(request, *PLACE, id, if_match=None)

    await delete_all()
    await fill(world, "seats", DISTRIBUTIONS[new])
    await delete_all()
    assert await read_counters(world) == [0] * len(IDS)


@pytest.mark.parametrize("name", ["seats", "other"])
async def test_only_transactions_on_a_redistributed_collection_search_all_shards(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    await fill(world, "other", {})
    await fill(world, "seats", {"whole": True})
    await replace_by_drop({}, world)
    searches = list[Any]()

    def search(*arguments: Any) -> Awaitable[None]:
        searches.append(arguments)
        return search_for_key(*arguments)

    monkeypatch.setattr(router, "search_for_key", search)
    writes = [TransactionWrite(name, insert_item(f"{id}1")) for id in IDS]
    await world.database("n1").commit_transaction(world.request(key="k"), "shop", [], writes, bytes_max=MIB)
    assert len(searches) == (name == "seats")


@pytest.mark.parametrize("splits", [False, True])
@pytest.mark.parametrize("done_count", [1, 5])
async def test_retry_of_an_interrupted_multi_update_reports_what_it_changed_in_a_replaced_collection(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, done_count: int, splits: bool
) -> None:
    await fill(world, "seats", {})
    spec = UpdateSpec(filter={}, update=INCREMENT, multi=True)
    send, numbers = many_documents.MultiUpdate._send_chunk, count()

    async def send_some(*arguments: Any) -> Any:
        if next(numbers) >= done_count:
            raise DeadlineExceeded("between two chunks")
        return await send(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(many_documents.MultiUpdate, "_send_chunk", send_some)
        patch.setattr(many_documents, "CHUNK_LIMITS", many_documents.CHUNK_LIMITS._replace(documents=1))
        with pytest.raises(DeadlineExceeded):
            await world.database("n1").change_documents(world.request(key="k"), *PLACE, spec)
    changed = sum(await read_counters(world))
    await replace_by_drop({}, world)
    if splits:
        await ShopFixture(world).split(6)
    with pytest.raises(NotFound, match="collection") as failure:
        await world.database("n1").change_documents(world.request(key="k"), *PLACE, spec)
    assert failure.value.changed_before == changed > 0
    assert await read_counters(world) == [0] * len(IDS)


def insert_several(world: InProcessCluster, request: Request, id: str) -> Awaitable[Any]:
    items = [insert_item(f"{id}{number}") for number in range(4)]
    return world.database("n1").write_bulk(request, *PLACE, items, mode=BulkMode.UNORDERED, bytes_max=MIB)


@pytest.mark.extended
@pytest.mark.parametrize(("old", "new"), [("spread", "near"), ("whole", "spread"), ("near", "whole")])
@pytest.mark.parametrize("write", [*GENERATED_KEY_WRITES.values(), insert_several])
async def test_retry_is_not_applied_after_a_redistribution_and_a_split(
    world: InProcessCluster, write: Any, old: str, new: str
) -> None:
    send = partial(write, world)
    await fill(world, "seats", DISTRIBUTIONS[old])
    for id in IDS[:6]:
        await send(generated_key_request(world, id), id)
    await replace_by_drop(DISTRIBUTIONS[new], world)
    await ShopFixture(world).split(6)
    for id in IDS[:6]:
        with suppress(KeyExpired):
            assert (await send(generated_key_request(world, id), id)).replayed
    assert await read_counters(world) == [0] * len(IDS)
