"""Tests for a sharded database on four nodes with three replicas per shard. Any node can serve any request."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import combinations
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.access.passwords import PasswordKeys
from raftdoc.auth.accounts import UserChange
from raftdoc.database import rpcs
from raftdoc.database.bulks.sharded import ShardedBulks
from raftdoc.database.catalog import janitor
from raftdoc.database.database import Database
from raftdoc.database.shards.queries import ShardedQueries
from raftdoc.database.statements.commits import TransactionCheck, TransactionWrite
from raftdoc.database.statements.items import BulkItem, BulkResult
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.transactions.cross_shard import CrossShardTransactions
from raftdoc.database.updates.sharded import ShardedUpdates
from raftdoc.database.writes.owners import Redirects
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.document import JsonValue, id_key
from raftdoc.document.shard_hash import hash_of, shard_of
from raftdoc.errors import (
    TRANSIENT_ERRORS,
    DuplicateKey,
    InvalidRequest,
    KeyExpired,
    KeyReused,
    LoginRequired,
    Moved,
    NoLeader,
    NotFound,
    PreconditionFailed,
)
from raftdoc.ids import GroupId, NodeId, make_time_based_uuid
from raftdoc.limits import MIB
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.reads.answers import make_aggregate_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_aggregate
from raftdoc.routing.directory import database_machine
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.requests import Request
from raftdoc.routing.router import Router
from raftdoc.routing.rpc.encoding import RpcKind
from raftdoc.statemachine import commands
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import BulkMode, ChangeKind
from raftdoc.statemachine.outcome import Idempotency
from raftdoc.statemachine.transactions import checks
from tests.database.world import InProcessCluster

SHARD_COUNT = 4
IDS = [f"order-{number}" for number in range(24)]


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(4) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": SHARD_COUNT})
        yield world


async def put(world: InProcessCluster, node: str, id: str, request: Request | None = None, **conditions: Any) -> Any:
    conditions = {"if_match": None, "if_none_match": False} | conditions
    body = orjson.dumps({"_id": id, "n": 1})
    return await world.database(node).put_document(request or world.request(), "shop", "orders", id, body, **conditions)


async def get(world: InProcessCluster, node: str, id: str, request: Request | None = None) -> Any:
    found = world.database(node).get_document(request or world.request(), "shop", "orders", id)
    document = found if found is None or isinstance(found, tuple) else await found
    return None if document is None else orjson.loads(document.body)


def replica_sets(world: InProcessCluster) -> list[tuple[NodeId, ...]]:
    catalog = world.processes[NodeId("n1")].directory.catalog
    return [record.replicas for record in catalog.groups.values()]


async def test_groups_are_spread_evenly_over_the_nodes(world: InProcessCluster) -> None:
    info = await world.database("n2").database_info(world.request(), "shop")
    assert (len(info.parts), info.options) == (SHARD_COUNT, {"parts": SHARD_COUNT})
    counts = Counter(node for replicas in replica_sets(world) for node in replicas)
    assert sum(counts.values()) == 3 * (1 + SHARD_COUNT)
    assert max(counts.values()) - min(counts.values()) <= 1


async def test_every_node_reads_and_writes_every_document(world: InProcessCluster) -> None:
    nodes = [str(id) for id in world.ids]
    with pytest.raises(NotFound, match="collection"):
        await get(world, "n1", "none")
    for number, id in enumerate(IDS):
        request = world.request()
        assert (await put(world, nodes[number % 4], id, request)).created
        assert len(request.report.indexes) == 1
    for node in nodes:
        assert all([(await get(world, node, id)) == {"_id": id, "n": 1} for id in IDS])
        assert await get(world, node, "none") is None
    info = await world.database("n3").collection_info(world.request(), "shop", "orders")
    assert info.document_count == len(IDS)
    with pytest.raises(PreconditionFailed, match="it exists"):
        await put(world, "n1", IDS[0], if_none_match=True)
    await world.database("n4").delete_document(world.request(), "shop", "orders", IDS[0], if_match=None)
    assert await get(world, "n1", IDS[0]) is None


@pytest.mark.parametrize("change", ["create_collection", "create_database", "drop_database"])
async def test_writes_to_other_shards_are_cancelled_when_one_shard_fails(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    """Otherwise they would be orphaned tasks that not even a stopping node waits for."""
    directory, write = world.processes[NodeId("n1")].directory, Router.write
    request = world.request()
    waiting: list[asyncio.Task[Any] | None] = []

    async def fail_or_wait(router: Router, group: GroupId, command: bytes, deadline_ns: int, **terms: Any) -> Any:
        record = directory.catalog.owner_of(group)
        if record is None or group not in record.parts or deadline_ns != request.deadline_ns:
            return await write(router, group, command, deadline_ns, **terms)
        if group == record.parts[0]:
            raise NoLeader("none")
        waiting.append(asyncio.current_task())
        return await asyncio.Event().wait()

    monkeypatch.setattr(Router, "write", fail_or_wait)
    arguments = {"create_collection": ("shop", "new", {}), "create_database": ("new", {"parts": 2})}
    with pytest.raises(NoLeader):
        await getattr(world.database("n1"), change)(request, *arguments.get(change, ("shop",)))
    await asyncio.sleep(0)
    assert waiting
    assert all(task is not None and task.done() for task in waiting)


async def test_looking_up_one_collection_does_not_list_all_collections(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Backup and restore query each collection, so their time would be quadratic in the number of collections."""
    await put(world, "n1", "a")
    listed: list[DatabaseMachine] = []
    collections = DatabaseMachine.collections
    monkeypatch.setattr(DatabaseMachine, "collections", lambda self: listed.append(self) or collections(self))
    database = world.database("n2")
    await database.create_collection(world.request(), "shop", "other", {})
    assert (await database.collection_info(world.request(), "shop", "orders")).document_count == 1
    assert await database.list_indexes(world.request(), "shop", "orders") == []
    with pytest.raises(NotFound, match="collection"):
        await database.collection_info(world.request(), "shop", "none")
    assert not listed


async def test_updates_by_id_reach_the_documents_shard_from_any_node(world: InProcessCluster) -> None:
    for node in ("n1", "n2", "n3", "n4"):
        database = world.database(node)
        await put(world, node, node)
        patch = {"kind": ChangeKind.UPDATE, "body": {"$inc": {"n": 4}}, "if_match": None, "bytes_max": MIB}
        await database.patch_document(world.request(), "shop", "orders", node, **patch)
        wanted = UpdateSpec(filter={"_id": node, "n": 5}, update={"$inc": {"n": 1}})
        changed = await database.change_documents(world.request(), "shop", "orders", wanted)
        assert (changed.matched, changed.modified) == (1, 1)
        made = UpdateSpec(filter={"_id": f"{node}+"}, update={"$set": {"n": 1}}, upsert=True)
        assert (await database.change_documents(world.request(), "shop", "fresh", made)).upserted_id == f"{node}+"
        assert await get(world, "n1", node) == {"_id": node, "n": 6}


async def test_reusing_an_idempotency_key_is_rejected_across_shards(world: InProcessCluster) -> None:
    for number, id in enumerate(IDS):
        key, print_of = f"order {number // 2}", id.encode()
        if number % 2:
            with pytest.raises(KeyReused):
                await put(world, "n1", id, world.request(key=key, print_of=print_of))
            assert await get(world, "n1", id) is None
            continue
        first = await put(world, "n1", id, world.request(key=key, print_of=print_of))
        again = await put(world, "n2", id, world.request(key=key, print_of=print_of))
        assert (again.replayed, again.revision) == (True, first.revision)
        request_status = await world.database("n3").get_request_status(world.request(), "shop", key)
        assert request_status.outcome.revision == first.revision
    with pytest.raises(NotFound, match="request"):
        await world.database("n3").get_request_status(world.request(), "shop", "never used")


async def test_a_rejection_is_recorded_under_the_idempotency_key(world: InProcessCluster) -> None:
    with pytest.raises(NotFound, match="collection"):
        await world.database("n1").delete_document(world.request(key="k"), "shop", "none", "a", if_match=None)
    request_status = await world.database("n2").get_request_status(world.request(), "shop", "k")
    assert request_status.outcome.code == "collection_not_found"


async def test_a_write_is_replayed_after_its_collection_is_recreated_whole(world: InProcessCluster) -> None:
    database = world.database("n1")

    async def write(node: str) -> Any:
        return await put(world, node, "ada", world.request(key="k"))

    await write("n1")
    await database.drop_collection(world.request(), "shop", "orders")
    await database.create_collection(world.request(), "shop", "orders", {"whole": True})
    for node in ("n2", "n3"):
        assert (await write(node)).replayed
    await database.drop_collection(world.request(), "shop", "orders")
    await database.create_collection(world.request(), "shop", "orders", {"near": "-"})
    assert await get(world, "n4", "ada") is None


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("epochs", [({}, {"whole": True}), ({"whole": True}, {})], ids=["whole", "spread"])
async def test_an_atomic_insert_is_not_repeated_in_a_recreated_collection(
    world: InProcessCluster, epochs: tuple[dict[str, object], ...]
) -> None:
    """Regression test: the primary shard records the two cases differently, and a retry crashed its node."""
    database, items = world.database("n1"), [(id, orjson.dumps({"_id": id})) for id in "abcdef"]
    first, second = epochs
    await database.create_collection(world.request(), "shop", "orders", first)
    await database.create_documents(world.request(key="k"), "shop", "orders", items, atomic=True)
    await database.drop_collection(world.request(), "shop", "orders")
    await database.create_collection(world.request(), "shop", "orders", second)
    with pytest.raises(KeyExpired, match="an earlier collection"):
        await world.database("n2").create_documents(world.request(key="k"), "shop", "orders", items, atomic=True)


async def test_a_collection_creating_write_is_not_repeated_after_its_sharding_changes(
    world: InProcessCluster,
) -> None:
    database = world.database("n1")
    for id in ("ada-1", "ada-2", "ada-3"):
        await put(world, "n1", id, world.request(key=id))
        await database.drop_collection(world.request(), "shop", "orders")
        await database.create_collection(world.request(), "shop", "orders", {"near": "-"})
        assert (await put(world, "n2", id, world.request(key=id))).replayed
        assert await get(world, "n3", id) is None
        await database.drop_collection(world.request(), "shop", "orders")


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("is_whole", [True, False])
@pytest.mark.parametrize("kind", ["create", "upsert", "bulk", "atomic", "transaction"])
async def test_a_retry_is_not_reapplied_after_its_collection_is_dropped(
    world: InProcessCluster, kind: str, is_whole: bool
) -> None:
    """The key is fresh (made for this request alone), so only the group that applied the request knows it.

    That group is the primary shard if the collection was `whole`, and another shard otherwise.
    """
    items = [(id, orjson.dumps({"_id": id})) for id in IDS[: 4 if kind == "atomic" else 1]]
    bulk = [BulkItem(id, update_steps.insert_step(id, text), None, 20) for id, text in items]
    writes = [TransactionWrite("orders", item) for item in bulk]
    upsert = UpdateSpec(filter={"_id": IDS[0]}, update={"$inc": {"n": 1}}, upsert=True)
    acts: dict[str, Callable[[Database, Request], Awaitable[Any]]] = {
        "create": lambda database, request: database.create_document(request, "shop", "orders", *items[0]),
        "upsert": lambda database, request: database.change_documents(request, "shop", "orders", upsert),
        "bulk": lambda database, request: database.write_bulk(
            request, "shop", "orders", bulk, mode=BulkMode.UNORDERED, bytes_max=MIB
        ),
        "atomic": lambda database, request: database.create_documents(request, "shop", "orders", items, atomic=True),
        "transaction": lambda database, request: database.commit_transaction(
            request, "shop", [], writes, bytes_max=MIB, answer=None
        ),
    }

    async def write(node: str) -> bool:
        """Return whether the result was replayed from an earlier attempt."""
        request = world.request(key="k")._replace(is_key_fresh=True)
        done = await acts[kind](world.database(node), request)
        replayed: bool = (done[0] if kind == "atomic" else done).replayed
        return replayed

    await world.database("n1").create_collection(world.request(), "shop", "orders", {"whole": is_whole})
    assert not await write("n1")
    await world.database("n1").drop_collection(world.request(), "shop", "orders")
    assert [await write(node) for node in ("n1", "n2", "n3", "n4")] == [True] * 4
    assert (
        sum(info.document_count for info in await world.database("n1").list_collections(world.request(), "shop")) == 0
    )


def id_moved_by_near() -> str:
    """Return an id that is in a different, higher-numbered shard if its collection has the `near` option."""
    near = shard_of(hash_of(id_key(IDS[0]), "-"), SHARD_COUNT)
    return next(id for id in IDS if shard_of(hash_of(id_key(id), None), SHARD_COUNT) < near)


def request_with_fresh_key(world: InProcessCluster, key: str = "k") -> Request:
    """Return a request whose idempotency key was generated for this request alone."""
    return world.request(key=key)._replace(is_key_fresh=True)


@pytest.mark.parametrize("options", [{"whole": True}, {"near": "-"}], ids=["whole", "near"])
async def test_a_multi_upsert_recreates_a_collection_cached_with_other_options(
    world: InProcessCluster, options: dict[str, object]
) -> None:
    """The group that had the collection records "no match" under the key, but that is only part of the write."""
    database, id = world.database("n1"), id_moved_by_near()
    await database.create_collection(world.request(), "shop", "orders", options)
    await put(world, "n1", id)
    await database.drop_collection(world.request(), "shop", "orders")
    wanted = UpdateSpec(filter={"_id": id}, update={"$inc": {"n": 1}}, multi=True, upsert=True)
    assert (await database.change_documents(request_with_fresh_key(world), "shop", "orders", wanted)).upserted_id == id
    request_status = await database.get_request_status(world.request(), "shop", "k")
    assert (request_status.outcome.code, request_status.done) == ("ok", 1)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("options", [{"whole": True}, {"near": "-"}], ids=["whole", "near"])
async def test_a_retry_that_finds_no_collection_neither_denies_nor_repeats_its_write(
    world: InProcessCluster, options: dict[str, object]
) -> None:
    """The retry goes to the shard that would own the id in an ordinary collection, which does not know the key."""
    id, text, change = id_moved_by_near(), orjson.dumps({"_id": id_moved_by_near()}), {"$inc": {"n": 1}}
    where = "shop", "orders"
    patch: dict[str, Any] = {"kind": ChangeKind.UPDATE, "body": change, "if_match": None, "bytes_max": MIB}
    bulk: dict[str, Any] = {"mode": BulkMode.UNORDERED, "bytes_max": MIB}
    insert = BulkItem(id, update_steps.insert_step(id, text), None, 20)
    delete = BulkItem(id, update_steps.delete_step(id_key(id)), None, 20)
    upsert = BulkItem(id, update_steps.replace_step(id_key(id), text, upsert=True), None, 20)
    acts: dict[str, Callable[[Database, Request], Awaitable[Any]]] = {
        "patch": lambda db, request: db.patch_document(request, *where, id, **patch),
        "update": lambda db, request: db.change_documents(
            request, *where, UpdateSpec(filter={"_id": id}, update=change)
        ),
        "delete": lambda db, request: db.delete_document(request, *where, id, if_match=None),
        "insert in a bulk": lambda db, request: db.write_bulk(request, *where, [insert], **bulk),
        "delete in a bulk": lambda db, request: db.write_bulk(request, *where, [delete], **bulk),
        "create": lambda db, request: db.create_document(request, *where, id, text),
        "transaction": lambda db, request: db.commit_transaction(
            request, "shop", [], [TransactionWrite("orders", upsert)], bytes_max=MIB, answer=None
        ),
    }
    await world.database("n1").create_collection(world.request(), *where, options)
    await put(world, "n1", id)
    for key, act in acts.items():
        await act(world.database("n1"), request_with_fresh_key(world, key))
    await world.database("n1").drop_collection(world.request(), *where)
    for key, act in acts.items():
        for node in ("n2", "n3"):
            with suppress(KeyExpired):
                assert (await act(world.database(node), request_with_fresh_key(world, key))).replayed, key
        assert (await world.database("n4").get_request_status(world.request(), "shop", key)).outcome.is_ok, key
    assert (
        sum(info.document_count for info in await world.database("n1").list_collections(world.request(), "shop")) == 0
    )
    for node in ("n1", "n2"):
        with pytest.raises(NotFound, match="collection") as missing:
            await world.database(node).delete_document(
                request_with_fresh_key(world, node), "shop", "none", id, if_match=None
            )
        assert not missing.value.replayed


async def test_a_change_by_id_works_on_a_node_unaware_of_the_near_option(
    world: InProcessCluster,
) -> None:
    """These updates search first. A search in the wrong shard finds nothing, so no write is sent to be rejected."""
    id = id_moved_by_near()
    await world.database("n1").create_collection(world.request(), "shop", "orders", {"near": "-"})
    await put(world, "n1", id)
    changes = {
        "n2": UpdateSpec(filter={"_id": id}, update={"$inc": {"n": 1}}, multi=True),
        "n3": UpdateSpec(filter={"_id": id}, update={"$inc": {"n": 1}}, multi=True, atomic=True),
        "n4": UpdateSpec(filter={"_id": id}, update=[{"$set": {"n": {"$add": ["$n", 1]}}}]),
    }
    done = [await world.database(on).change_documents(world.request(), "shop", "orders", changes[on]) for on in changes]
    assert [changed.modified for changed in done] == [1, 1, 1]


@pytest.mark.parametrize("mode", [BulkMode.UNORDERED, BulkMode.ORDERED])
async def test_a_multi_shard_bulk_is_not_reapplied_after_its_collection_is_dropped(
    world: InProcessCluster, mode: BulkMode
) -> None:
    """Only the primary shard and the two shards used with `near` know the key.

    Without `near`, both ids belong to a third shard.
    """

    def shard_number(id: str, near: str | None) -> int:
        return shard_of(hash_of(id_key(id), near), SHARD_COUNT)

    ids = next(
        pair
        for pair in combinations([f"{number}-a" for number in range(24)], 2)
        if shard_number(pair[0], None) == shard_number(pair[1], None)
        and len({shard_number(pair[0], None), *(shard_number(id, "-") for id in pair)}) == 3
    )
    bulk = [BulkItem(id, update_steps.insert_step(id, orjson.dumps({"_id": id})), None, 20) for id in ids]
    write = partial(world.database("n1").write_bulk, mode=mode, bytes_max=MIB)
    await world.database("n1").create_collection(world.request(), "shop", "orders", {"near": "-"})
    await write(request_with_fresh_key(world), "shop", "orders", bulk)
    await world.database("n1").drop_collection(world.request(), "shop", "orders")
    for _ in range(2):
        with pytest.raises(KeyExpired, match="an earlier collection"):
            await write(request_with_fresh_key(world), "shop", "orders", bulk)
    assert await world.database("n1").list_collections(world.request(), "shop") == []


async def test_a_multi_update_is_replayed_by_a_node_with_a_stale_whole_option(world: InProcessCluster) -> None:
    """That node sends the retry to the primary shard, which has only registered the key on behalf of the shards."""
    await world.database("n1").create_collection(world.request(), "shop", "orders", {"whole": True})
    await put(world, "n1", IDS[0])
    await world.database("n2").drop_collection(world.request(), "shop", "orders")
    await put(world, "n2", IDS[0])
    wanted = UpdateSpec(filter={}, update={"$inc": {"n": 1}}, multi=True)
    await world.database("n2").change_documents(world.request(key="k"), "shop", "orders", wanted)
    again = await world.database("n1").change_documents(world.request(key="k"), "shop", "orders", wanted)
    assert (again.modified, again.replayed) == (1, True)
    assert await get(world, "n1", IDS[0]) == {"_id": IDS[0], "n": 2}


async def test_a_retry_after_collection_not_found_does_not_change_newer_documents(world: InProcessCluster) -> None:
    """The next statement of the same MongoDB command may create the document, and the driver resends both."""
    update: JsonValue = [{"$set": {"n": {"$add": ["$n", 1]}}}]
    by_id, by_filter = UpdateSpec(filter={"_id": IDS[0]}, update=update), UpdateSpec(filter={}, update=update)
    database = world.database("n1")

    async def expect_not_found(key: str, wanted: UpdateSpec) -> None:
        with pytest.raises(NotFound, match="collection"):
            await database.change_documents(request_with_fresh_key(world, key), "shop", "orders", wanted)

    # The node still thinks that the collection is `whole`, so it searches in the primary shard.
    await database.create_collection(world.request(), "shop", "orders", {"whole": True})
    await put(world, "n1", IDS[0])
    await world.database("n2").drop_collection(world.request(), "shop", "orders")
    await expect_not_found("by filter", by_filter)
    await expect_not_found("by id", by_id)
    await put(world, "n1", IDS[0])
    await expect_not_found("by filter", by_filter)
    await expect_not_found("by id", by_id)


@pytest.mark.parametrize("epochs", [({}, {"near": "-"}), ({"near": "-"}, {})], ids=["near", "spread"])
async def test_a_bulk_retry_is_not_replayed_from_a_shards_record_of_other_documents(
    world: InProcessCluster, epochs: tuple[dict[str, object], ...]
) -> None:
    """The retry is divided differently, so a shard gets more or fewer documents under the same key."""
    database, items = world.database("n1"), [(id, orjson.dumps({"_id": id})) for id in IDS]
    bulk = [BulkItem(id, update_steps.insert_step(id, text), None, 20) for id, text in items]

    async def create() -> list[str]:
        done = await database.create_documents(
            request_with_fresh_key(world, "c"), "shop", "orders", items, atomic=False
        )
        return [outcome.code for outcome in done]

    async def write() -> list[str]:
        request = request_with_fresh_key(world, "w")
        done = await database.write_bulk(request, "shop", "orders", bulk, mode=BulkMode.UNORDERED, bytes_max=MIB)
        return [result.code for result in done.results]

    first, second = epochs
    await database.create_collection(world.request(), "shop", "orders", first)
    await create()
    await write()
    await database.drop_collection(world.request(), "shop", "orders")
    await database.create_collection(world.request(), "shop", "orders", second)
    for retry in (write, create):
        with pytest.raises(KeyExpired, match="an earlier collection"):
            await retry()
    assert (await database.collection_info(world.request(), "shop", "orders")).document_count == 0


@pytest.mark.parametrize("is_insert", [True, False], ids=["inserts", "lines"])
async def test_a_key_that_outlives_the_primary_shards_is_not_replayed_for_other_documents(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, is_insert: bool
) -> None:
    """The primary shard stores a key first, so the key expires there first, and it can't reject the retry."""
    register = commands.register_idempotency_key
    monkeypatch.setattr(
        commands, "register_idempotency_key", lambda id, key, **more: register(id, key._replace(retention_ms=0), **more)
    )
    database, items = world.database("n1"), [(id, orjson.dumps({"_id": id})) for id in IDS]
    bulk = [BulkItem(id, update_steps.insert_step(id, text), None, 20) for id, text in items]

    async def send() -> None:
        place = world.request(key="k"), "shop", "orders"
        if is_insert:
            await database.create_documents(*place, items, atomic=False)
        else:
            await database.write_bulk(*place, bulk, mode=BulkMode.UNORDERED, bytes_max=MIB)

    await send()
    await database.drop_collection(world.request(), "shop", "orders")
    await database.create_collection(world.request(), "shop", "orders", {"near": "-"})
    with pytest.raises(KeyExpired, match="an earlier collection"):
        await send()


async def test_a_whole_collection_records_idempotency_keys_on_the_primary_shard(world: InProcessCluster) -> None:
    await world.database("n1").create_collection(world.request(), "shop", "orders", {"whole": True})
    first = await put(world, "n2", "ada", world.request(key="k"))
    again = await put(world, "n3", "ada", world.request(key="k"))
    assert (again.replayed, again.revision) == (True, first.revision)
    with pytest.raises(KeyReused):
        await put(world, "n4", "bob", world.request(key="k", print_of=b"other"))


async def test_a_bulk_is_divided_among_the_groups(world: InProcessCluster) -> None:
    database = world.database("n2")
    items = [(id, orjson.dumps({"_id": id, "n": 1})) for id in IDS]

    def request() -> Request:
        return world.request(key="bulk", print_of=b"1")

    made = await database.create_documents(request(), "shop", "orders", items, atomic=False)
    assert all(outcome.created for outcome in made)
    again = await world.database("n3").create_documents(request(), "shop", "orders", items, atomic=False)
    assert [(outcome.revision, outcome.replayed) for outcome in again] == [(one.revision, True) for one in made]
    request_status = await database.get_request_status(world.request(), "shop", "bulk")
    assert (request_status.is_finished, request_status.done, request_status.total) == (True, len(IDS), len(IDS))
    deletions = [BulkItem(id, update_steps.delete_step(id_key(id)), None, 10) for id in [*IDS, "none"]]
    bulk = await database.write_bulk(
        world.request(), "shop", "orders", deletions, mode=BulkMode.UNORDERED, bytes_max=MIB
    )
    assert [result.code for result in bulk.results] == ["ok"] * len(IDS) + ["document_not_found"]


async def test_an_atomic_bulk_across_shards_is_all_or_nothing(world: InProcessCluster) -> None:
    database = world.database("n2")
    items = [(id, orjson.dumps({"_id": id, "n": 1})) for id in IDS]
    made = await database.create_documents(world.request(key="k"), "shop", "orders", items, atomic=True)
    again = await world.database("n1").create_documents(world.request(key="k"), "shop", "orders", items, atomic=True)
    assert [(one.created, one.replayed) for one in (*made, *again)] == [(True, False)] * 24 + [(True, True)] * 24
    more = [(f"new-{id}", document) for id, document in items[:5]]
    with pytest.raises(DuplicateKey, match=f"the id {IDS[0]} exists"):
        await database.create_documents(world.request(), "shop", "orders", [*more, items[0]], atomic=True)
    assert (await database.collection_info(world.request(), "shop", "orders")).document_count == len(IDS)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(
    ("mode", "tried", "left"),
    [(BulkMode.ORDERED, 4, 21), (BulkMode.ORDERED_PAST_MISSING, 9, 17), (BulkMode.ATOMIC, None, 24)],
)
async def test_an_ordered_bulk_stops_at_the_first_rejected_line(
    world: InProcessCluster, mode: BulkMode, tried: int | None, left: int
) -> None:
    database = world.database("n2")
    items = [(id, orjson.dumps({"_id": id})) for id in IDS]
    await database.create_documents(world.request(), "shop", "orders", items, atomic=False)
    lines = [BulkItem(id, update_steps.delete_step(id_key(id)), None, 10) for id in [*IDS[:3], "none", *IDS[3:7]]]
    lines.append(BulkItem(IDS[9], update_steps.insert_step(IDS[9], items[9][1]), None, 10))
    lines += [BulkItem(id, update_steps.delete_step(id_key(id)), None, 10) for id in IDS[10:12]]

    async def write(node: str) -> BulkResult:
        request = world.request(key="k")
        return await world.database(node).write_bulk(request, "shop", "orders", lines, mode=mode, bytes_max=MIB)

    if tried is None:
        # The error comes from one of the groups, so it is not always the error of the first failing line.
        with pytest.raises((NotFound, DuplicateKey)):
            await write("n1")
    else:
        first, again = await write("n1"), await write("n3")
        codes = ["ok", "ok", "ok", "document_not_found", "ok", "ok", "ok", "ok", "duplicate_key"][:tried]
        assert [result.code for result in first.results] == codes
        assert (again.results, again.replayed, first.replayed) == (first.results, True, False)
    assert (await database.collection_info(world.request(), "shop", "orders")).document_count == left


@pytest.mark.parametrize("key", [None, "k"])
async def test_missing_documents_do_not_make_an_ordered_bulk_prepare_again(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, key: str | None
) -> None:
    for id in IDS[::2]:
        await put(world, "n1", id)
    lines = [BulkItem(id, update_steps.delete_step(id_key(id)), None, 10) for id in [*IDS, IDS[0]]]
    prepared: list[int] = []
    prepare = commands.prepare

    def record_prepare(id: bytes, part: commands.ParticipantShare, *, bytes_max: int) -> bytes:
        prepared.extend(part.numbers[1])
        return prepare(id, part, bytes_max=bytes_max)

    monkeypatch.setattr(commands, "prepare", record_prepare)
    database = world.database("n1")
    done = await database.write_bulk(
        world.request(key=key), "shop", "orders", lines, mode=BulkMode.ORDERED_PAST_MISSING, bytes_max=MIB
    )
    missing = update_steps.NOT_FOUND_CODE
    assert [result.code for result in done.results] == ["ok", missing] * (len(IDS) // 2) + [missing]
    assert sorted(prepared) == list(range(len(lines)))
    assert (await database.collection_info(world.request(), "shop", "orders")).document_count == 0


@pytest.mark.parametrize("key", [None, "k"])
@pytest.mark.parametrize("mode", [BulkMode.ORDERED, BulkMode.ORDERED_PAST_MISSING])
async def test_an_ordered_bulk_rejects_a_line_only_after_applying_the_earlier_ones(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, mode: BulkMode, key: str | None
) -> None:
    """The second line is rejected at first. Then a concurrent write changes the effect of the first line."""
    await put(world, "n1", "x")

    def line(step: update_steps.WriteStep, update: JsonValue = None, guard: JsonValue = None) -> BulkItem:
        return BulkItem("x", step, update_steps.encode_change(ChangeKind.UPDATE, update or {}, guard=guard), 10)

    if mode == BulkMode.ORDERED:
        step = update_steps.update_step(id_key("x"))
        lines = [line(step, {"$inc": {"n": 1}}), line(step, {"$set": {"n": 9}}, {"n": 3})]
    else:
        lines = [line(update_steps.delete_step(id_key("x"), change=0), guard={"n": 2})]
        lines.append(BulkItem("x", update_steps.insert_step("x", b'{"_id":"x","n":9}'), None, 10))
    lines += [BulkItem(id, update_steps.insert_step(id, orjson.dumps({"_id": id})), None, 10) for id in IDS]
    commit = CrossShardTransactions.commit

    async def commit_then_write_concurrently(*arguments: Any, **options: Any) -> Any:
        monkeypatch.setattr(CrossShardTransactions, "commit", commit)
        outcome = await commit(*arguments, **options)
        assert outcome.data["position"] == 1
        rival = UpdateSpec(filter={"_id": "x"}, update={"$set": {"n": 2}})
        await world.database("n2").change_documents(world.request(), "shop", "orders", rival)
        return outcome

    monkeypatch.setattr(CrossShardTransactions, "commit", commit_then_write_concurrently)
    database = world.database("n1")
    done = await database.write_bulk(world.request(key=key), "shop", "orders", lines, mode=mode, bytes_max=MIB)
    codes = [result.code for result in done.results]
    assert (await get(world, "n1", "x"), codes) == ({"_id": "x", "n": 9}, ["ok"] * len(lines))


async def test_an_ordered_bulk_whose_first_line_is_rejected_applies_nothing(world: InProcessCluster) -> None:
    database = world.database("n1")
    await put(world, "n1", IDS[0])
    lines = [BulkItem(id, update_steps.delete_step(id_key(id)), None, 10) for id in ["none", *IDS]]

    async def write(print_of: bytes) -> BulkResult:
        request = world.request(key="k", print_of=print_of)
        return await database.write_bulk(request, "shop", "orders", lines, mode=BulkMode.ORDERED, bytes_max=MIB)

    assert [result.code for result in (await write(b"1")).results] == ["document_not_found"]
    await put(world, "n1", "none")
    assert [result.code for result in (await write(b"1")).results] == ["document_not_found"]
    with pytest.raises(KeyReused):
        await write(b"2")


async def test_an_atomic_insert_works_for_documents_colocated_by_near(world: InProcessCluster) -> None:
    database = world.database("n2")
    await database.create_collection(world.request(), "shop", "orders", {"near": "-"})
    items = [(id, orjson.dumps({"_id": id})) for id in IDS]
    made = await database.create_documents(world.request(), "shop", "orders", items, atomic=True)
    assert all(outcome.created for outcome in made)


async def test_concurrent_first_writes_create_one_collection(world: InProcessCluster) -> None:
    nodes = [str(id) for id in world.ids]
    made = await asyncio.gather(*(put(world, nodes[number % 4], id) for number, id in enumerate(IDS)))
    assert all(outcome.created for outcome in made)
    (info,) = await world.database("n1").list_collections(world.request(), "shop")
    assert info.document_count == len(IDS)


async def test_collections_and_indexes_are_identical_in_every_shard(world: InProcessCluster) -> None:
    database, request = world.database("n2"), world.request
    outcome, info = await database.create_collection(request(), "shop", "orders", {"near": "-"})
    assert (outcome.created, info.options) == (True, {"near": "-"})
    for id in IDS:
        await put(world, "n1", id)
    outcome, made = await database.create_index(request(), "shop", "orders", {"fields": {"n": 1}})
    assert outcome.created

    machines = [
        replica.machine
        for process in world.processes.values()
        for group, replica in process.node.replicas.items()
        if group
    ]
    await world.wait_until(
        "the index is built", lambda: not any(machine.index_work.index_builds() for machine in machines)
    )
    (status,) = await database.list_indexes(request(), "shop", "orders")
    assert (status.info.entry_count, status.documents_total) == (len(IDS), len(IDS))
    assert (await database.get_operation(request(), made.operation)).state == "done"
    with pytest.raises(InvalidRequest, match="when the collection is created"):
        await database.set_collection_options(request(), "shop", "orders", {"insertion_order": True})
    await database.drop_index(request(), "shop", "orders", "n_1")
    assert await database.list_indexes(request(), "shop", "orders") == []
    await database.drop_collection(request(), "shop", "orders")
    with pytest.raises(NotFound, match="collection"):
        await get(world, "n3", IDS[0])
    assert (await put(world, "n3", IDS[0])).created


async def test_index_status_ignores_an_older_index_of_the_same_name_on_the_shards(world: InProcessCluster) -> None:
    database, router = world.database("n1"), world.router("n1")
    await database.create_index(world.request(), "shop", "orders", {"name": "x", "fields": {"a": 1}})
    primary = world.processes[NodeId("n1")].directory.catalog.databases["shop"].group
    later = parse_index_definition({"name": "x", "fields": {"b": 1, "c": 1}})
    for command in (commands.drop_index("orders", "x"), commands.create_index("orders", later)):
        await router.write(primary, command, world.request().deadline_ns, has_key=True)
    (told,) = await database.list_indexes(world.request(), "shop", "orders")
    assert told.info.definition.multikey_paths == (False, False)


async def test_a_whole_collection_supports_all_unsharded_operations(world: InProcessCluster) -> None:
    database, request = world.database("n2"), world.request
    await database.create_collection(request(), "shop", "orders", {"whole": True})
    await database.create_index(request(), "shop", "orders", {"fields": {"email": 1}, "unique": True, "sparse": True})
    for node in ("n1", "n2", "n3", "n4"):
        await put(world, node, node)
        assert await get(world, node, node) == {"_id": node, "n": 1}
    by_value = UpdateSpec(filter={"n": 1}, update={"$inc": {"n": 1}}, multi=True)
    changed = await world.database("n4").change_documents(request(key="k"), "shop", "orders", by_value)
    assert changed.modified == 4
    assert (await world.database("n1").get_operation(request(), changed.operation)).state == "done"


async def test_killing_a_node_loses_no_documents(world: InProcessCluster) -> None:
    for id in IDS:
        await put(world, "n1", id)
    await world.kill(NodeId("n2"))
    for id in IDS:
        assert await get(world, "n3", id) == {"_id": id, "n": 1}
        assert not (await put(world, "n4", id)).created


async def test_a_database_is_dropped_with_all_its_groups(world: InProcessCluster) -> None:
    await put(world, "n1", "a")
    await world.database("n3").drop_database(world.request(), "shop")
    with pytest.raises(NotFound, match="database"):
        await put(world, "n1", "a")
    await world.wait_until(
        "no group is left", lambda: all(list(p.node.replicas) == [0] for p in world.processes.values())
    )


async def test_a_joins_reads_can_be_checked_on_a_node_that_lacks_some_shards(world: InProcessCluster) -> None:
    """The join queries only the shards of the ids that it looks up, but the check covers all shards."""
    database = world.database("n1")
    for id in IDS:
        await put(world, "n1", id)
    await database.enable_change_log(world.request(), "shop", old=True, keep_ms=None)
    join = {"from": "orders", "localField": "_id", "foreignField": "_id", "as": "same"}
    body = {"pipeline": [{"$match": {"_id": IDS[0]}}, {"$lookup": join}]}
    replicas = [replica for process in world.processes.values() for replica in process.node.replicas.values()]
    indexes = {replica.group: replica.machine.applied_index for replica in replicas if replica.is_leader}
    for node in world.ids:
        reached = world.router(node).known_applied_index
        await world.wait_until(
            "it knows", lambda reached=reached: all(reached(group) >= indexes[group] for group in indexes)
        )
        seen = world.request()
        asked = PreparedRead.from_request(parse_aggregate(body), make_aggregate_work)
        await world.database(node).run_query(seen, "shop", "orders", asked, max_time_ms=None)
        check = TransactionCheck("orders", None, checks.unchanged_check({}, seen.report.indexes))
        write = TransactionWrite(
            "log", BulkItem(node, update_steps.insert_step(node, b'{"_id":"%b"}' % node.encode()), None, 12)
        )
        await world.database(node).commit_transaction(world.request(), "shop", [check], [write], bytes_max=MIB)


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("parts", [0, 65, True, "8", 2.0])
async def test_an_invalid_shard_count_is_rejected(world: InProcessCluster, parts: Any) -> None:
    with pytest.raises(InvalidRequest, match="from 1 to 64"):
        await world.database("n1").create_database(world.request(), "other", {"parts": parts})


async def create_on_first_shard_only(world: InProcessCluster, name: str) -> None:
    """Create a collection like a node that dies after only the first shard has received it."""
    router, record = world.router("n1"), world.processes[NodeId("n1")].directory.catalog.databases["shop"]
    created = await router.write(
        record.group, commands.create_collection(name), world.request().deadline_ns, has_key=True
    )
    described = created.data, created.time_ms, b"{}", (), False
    align = commands.align_collections(created.entry_index, [(name, described)])
    await router.write(record.parts[0], align, world.request().deadline_ns, has_key=True)


@pytest.mark.parametrize("was_whole", [False, True])
async def test_a_multi_update_is_applied_once_per_shard_if_some_lack_the_collection(
    world: InProcessCluster, was_whole: bool
) -> None:
    """The shards that have the collection have already applied their share when the others reject theirs."""
    if was_whole:
        await world.database("n1").create_collection(world.request(), "shop", "orders", {"whole": True})
        primary = world.processes[NodeId("n1")].directory.catalog.databases["shop"].group
        drop = commands.drop_collection("orders")
        await world.router("n1").write(primary, drop, world.request().deadline_ns, has_key=True)
    await create_on_first_shard_only(world, "orders")
    id = next(id for id in IDS if shard_of(hash_of(id_key(id)), SHARD_COUNT) == 0)
    await put(world, "n1", id)
    wanted = UpdateSpec(filter={}, update={"$inc": {"n": 1}}, multi=True)
    changed = await world.database("n1").change_documents(world.request(), "shop", "orders", wanted)
    assert (changed.modified, await get(world, "n2", id)) == (1, {"_id": id, "n": 2})


async def test_a_moved_error_with_an_unknown_outcome_is_not_retried(world: InProcessCluster) -> None:
    redirects = Redirects(world.database("n1").components.primary, world.request(), "shop", "orders")
    refusal = Moved()
    await redirects.follow(refusal)
    refusal.outcome = "unknown"
    with pytest.raises(Moved):
        await redirects.follow(refusal)


async def test_indexes_are_reported_though_some_shards_do_not_have_the_collection_yet(world: InProcessCluster) -> None:
    await create_on_first_shard_only(world, "new")
    assert await world.database("n1").list_indexes(world.request(), "shop", "new") == []


async def test_a_bulk_waits_for_shards_that_do_not_have_its_collection_yet(world: InProcessCluster) -> None:
    await create_on_first_shard_only(world, "new")
    items = [(id, orjson.dumps({"_id": id})) for id in IDS]
    made = await world.database("n1").create_documents(world.request(), "shop", "new", items, atomic=False)
    assert {outcome.code for outcome in made} == {"ok"}


async def test_a_drop_does_nothing_while_a_shard_has_no_leader() -> None:
    """Otherwise the cluster would complete the drop later, and also delete that shard's writes from in between."""
    async with InProcessCluster(5) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": SHARD_COUNT})
        for id in IDS:
            await put(world, "n1", id)
        _, lost = await world.break_shard_quorums("shop")
        with pytest.raises(TRANSIENT_ERRORS) as refused:
            await world.database("n1").drop_collection(world.request(timeout_ms=500), "shop", "orders")
        assert refused.value.outcome == "not_applied"
        for node in lost:
            await world.start(node)
        assert [await get(world, "n1", id) for id in IDS] == [{"_id": id, "n": 1} for id in IDS]
        await world.database("n1").drop_collection(world.request(), "shop", "orders")
        with pytest.raises(NotFound, match="collection"):
            await get(world, "n1", IDS[0])


async def test_outcome_lookup_does_not_trust_one_shard_while_the_primary_has_no_leader() -> None:
    """A shard knows only its share of a bulk, and may have rejected a retry of what the primary shard applied."""
    async with InProcessCluster(5) as world:
        first = world.database("n1")
        await first.create_database(world.request(), "shop", {"parts": SHARD_COUNT})
        catalog = world.processes[NodeId("n1")].directory.catalog
        record = catalog.databases["shop"]
        lost = [node for node in record.replicas if node != "n1"][:2]
        left = [not set(lost) <= set(catalog.groups[shard].replicas) for shard in record.parts]
        id = next(id for id in IDS if left[shard_of(hash_of(id_key(id), None), SHARD_COUNT)])
        await first.create_collection(world.request(), "shop", "orders", {"whole": True})
        await put(world, "n1", id)
        await first.delete_document(request_with_fresh_key(world, "deletion"), "shop", "orders", id, if_match=None)
        await first.drop_collection(world.request(), "shop", "orders")
        again = request_with_fresh_key(world, "deletion")
        assert (await world.database("n2").delete_document(again, "shop", "orders", id, if_match=None)).replayed
        items = [(id, orjson.dumps({"_id": id})) for id in IDS]
        await first.create_documents(world.request(key="bulk"), "shop", "orders", items, atomic=False)
        await put(world, "n1", id, request_with_fresh_key(world, "one"))
        for node in lost:
            await world.kill(node)
        homes = [each.node.replicas.get(record.group) for each in world.processes.values()]
        await world.wait_until(
            "home has no leader", lambda: not any(primary and primary.is_leader for primary in homes)
        )
        await get(world, "n1", id)
        asked = [
            first.get_request_status(world.request(timeout_ms=1000), "shop", key) for key in ("one", "bulk", "deletion")
        ]
        one, *others = await asyncio.gather(*asked, return_exceptions=True)
        assert all(isinstance(told, TRANSIENT_ERRORS) for told in others), others
        assert not isinstance(one, BaseException)
        assert one.outcome.is_ok


async def test_outcome_lookup_during_a_bulk_does_not_report_one_shards_partial_result(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    database, do_in = world.database("n1"), RpcDispatcher.dispatch_to_group
    await put(world, "n1", "ada")
    late = world.processes[NodeId("n1")].directory.catalog.databases["shop"].parts[0]
    others: list[asyncio.Task[Any] | None] = []

    async def delay_one_shard(dispatcher: RpcDispatcher, group: GroupId, kind: RpcKind[Any], *arguments: Any) -> Any:
        if kind is rpcs.REQUEST_STATUS and group != late:
            others.append(asyncio.current_task())
        elif kind is rpcs.REQUEST_STATUS:
            await world.wait_until(
                "the others have answered", lambda: sum(bool(t and t.done()) for t in others) == SHARD_COUNT
            )
            items = [(id, orjson.dumps({"_id": id})) for id in IDS]
            await database.create_documents(world.request(key="bulk"), "shop", "orders", items, atomic=False)
        return await do_in(dispatcher, group, kind, *arguments)

    monkeypatch.setattr(RpcDispatcher, "dispatch_to_group", delay_one_shard)
    request_status = await database.get_request_status(world.request(timeout_ms=60_000), "shop", "bulk")
    assert request_status.total == len(IDS)
    assert request_status.is_finished == (request_status.done == len(IDS))


@pytest.mark.parametrize("is_timed", [False, True], ids=["own", "UUIDv7"])
async def test_outcome_lookup_ignores_an_idle_shards_key_that_the_primary_has_evicted(
    world: InProcessCluster, is_timed: bool
) -> None:
    """A group evicts expired keys only when it applies its next entry."""
    database, request = world.database("n1"), world.request()
    await put(world, "n1", "ada")
    key = make_time_based_uuid(world.node("n1").time_ms(), 1) if is_timed else "bulk"
    request = request._replace(idempotency=Idempotency(key, bytes(16), retention_ms=0))
    items = [(id, orjson.dumps({"_id": id})) for id in IDS]
    await database.create_documents(request, "shop", "orders", items, atomic=False)
    await put(world, "n1", "ada", world.request(key="other"))
    with pytest.raises(KeyExpired if is_timed else NotFound):
        await database.get_request_status(world.request(), "shop", key)


async def test_outcome_lookup_ignores_an_idle_shards_record_of_an_expired_reused_key(world: InProcessCluster) -> None:
    database, first = world.database("n1"), world.request()
    first = first._replace(idempotency=Idempotency("k", bytes(16), retention_ms=0))
    places = {shard_of(hash_of(id_key(id), None), SHARD_COUNT): id for id in IDS}
    await put(world, "n1", places[0], first)
    with pytest.raises(NotFound, match="document"):
        await database.delete_document(world.request(key="k"), "shop", "orders", places[1], if_match=None)
    assert not (await database.get_request_status(world.request(), "shop", "k")).outcome.is_ok


def fail_alignment_when(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, is_due: Callable[[DatabaseMachine], object]
) -> None:
    """Make the alignment of shards with the primary shard fail while `is_due` holds for the primary's state."""
    settle = PrimaryShard.propagate_to_shards

    async def align_or_fail(home: PrimaryShard, record: Any, deadline_ns: int) -> None:
        if is_due(primary_machine(world)):
            raise NoLeader("the part has no leader now")
        await settle(home, record, deadline_ns)

    monkeypatch.setattr(PrimaryShard, "propagate_to_shards", align_or_fail)


def primary_machine(world: InProcessCluster) -> DatabaseMachine:
    """Return the newest state of the primary shard."""
    group = world.processes[NodeId("n1")].directory.catalog.databases["shop"].group
    replicas = [process.node.replicas.get(group) for process in world.processes.values()]
    machines = [database_machine(replica) for replica in replicas if replica is not None]
    return max(machines, key=lambda machine: machine.applied_index)


async def test_a_drop_applies_nothing_if_a_shard_becomes_unreachable_midway(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for id in IDS:
        await put(world, "n1", id)
    fail_alignment_when(world, monkeypatch, lambda machine: machine.alignment.closing_collections())
    with pytest.raises(NoLeader) as refused:
        await world.database("n1").drop_collection(world.request(), "shop", "orders")
    assert refused.value.outcome == "not_applied"
    assert not any([(await put(world, "n2", id, world.request(timeout_ms=60_000))).created for id in IDS])


async def test_no_document_is_lost_or_resurrected_if_a_drop_reaches_the_shards_late(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for id in IDS:
        await put(world, "n1", id)
    fail_alignment_when(world, monkeypatch, lambda home: not home.has_collection("orders"))
    with pytest.raises(NoLeader) as late:
        await world.database("n1").drop_collection(world.request(), "shop", "orders")
    assert late.value.outcome == "applied"
    acts: list[Callable[[Request], Awaitable[Any]]] = [
        lambda request: put(world, "n2", IDS[0], request),
        lambda request: world.database("n2").create_collection(request, "shop", "orders", {}),
    ]
    for act in acts:
        with pytest.raises(TRANSIENT_ERRORS):
            await act(world.request(timeout_ms=300))
    monkeypatch.undo()
    assert (await put(world, "n2", IDS[0], world.request(timeout_ms=60_000))).created
    assert (await world.database("n3").collection_info(world.request(), "shop", "orders")).document_count == 1


async def test_a_repeated_drop_returns_not_found_only_after_all_shards_have_dropped(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An earlier drop was applied on the primary shard, but has not reached the other shards yet."""
    await put(world, "n1", "ada")
    fail_alignment_when(world, monkeypatch, lambda home: not home.has_collection("orders"))
    for outcome in ("applied", "not_applied"):
        with pytest.raises(NoLeader) as late:
            await world.database("n1").drop_collection(world.request(), "shop", "orders")
        assert late.value.outcome == outcome
    monkeypatch.undo()
    with pytest.raises(NotFound, match="collection"):
        await world.database("n1").drop_collection(world.request(), "shop", "orders")
    with pytest.raises(NotFound, match="collection"):
        await get(world, "n2", "ada")


async def test_a_collection_is_reopened_if_the_node_dropping_it_dies(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(janitor, "COLLECTION_CLOSED_MS_MAX", 0)
    await put(world, "n1", "ada")
    primary = world.processes[NodeId("n1")].directory.catalog.databases["shop"].group
    drop = commands.drop_collection("orders")
    assert (await world.router("n1").write(primary, drop, world.request().deadline_ns, has_key=True)).code == "moved"
    await world.wait_until("it is open", lambda: not primary_machine(world).alignment.closing_collections())
    assert not (await put(world, "n2", "ada", world.request(timeout_ms=60_000))).created


async def test_a_retried_drop_is_replayed_even_while_a_shard_has_no_leader() -> None:
    async with InProcessCluster(5) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": SHARD_COUNT})
        await put(world, "n1", IDS[0])
        first = await world.database("n1").drop_collection(world.request(key="lost answer"), "shop", "orders")
        await world.break_shard_quorums("shop")
        request = world.request(key="lost answer", timeout_ms=60_000)
        again = await world.database("n1").drop_collection(request, "shop", "orders")
        assert (first.replayed, again.replayed) == (False, True)


async def test_a_shard_with_a_truncated_log_is_realigned_with_the_primary_shard(world: InProcessCluster) -> None:
    """`raftdoc cluster recover` informs only that shard, so no other group knows of the loss."""
    await put(world, "n1", "before")
    shard = world.processes[NodeId("n1")].directory.catalog.databases["shop"].parts[0]
    await world.router("n1").write(shard, commands.begin_epoch(1000), world.request().deadline_ns, has_key=True)

    def is_aligned_with_primary() -> bool:
        found = [world.node(id).replicas.get(shard) for id in world.ids]
        machines = [database_machine(replica) for replica in found if replica is not None]
        return not any(machine.alignment.unsettled_collections() for machine in machines)

    await world.wait_until("its leader has told home", is_aligned_with_primary)
    for id in IDS:
        await put(world, "n2", id)
    assert [await get(world, "n3", id) for id in ("before", *IDS)] == [{"_id": id, "n": 1} for id in ("before", *IDS)]


async def test_a_database_that_is_dropped_during_a_request_is_reported_as_missing(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It must be reported neither as a bug, which stops the node, nor as an empty database."""
    database, directory = world.database("n1"), world.processes[NodeId("n1")].directory

    def wrap_with_drop(method: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        async def drop_then_call(*arguments: Any, **options: Any) -> Any:
            if directory.database_record("shop") is not None:
                await database.drop_database(world.request(), "shop")
                await world.wait_until("the node knows", lambda: directory.database_record("shop") is None)
            return await method(*arguments, **options)

        return drop_then_call

    for owner, name in (
        (ShardedQueries, "_run"),
        (ShardedUpdates, "_change_many"),
        (ShardedBulks, "_write_to_groups"),
        (CrossShardTransactions, "_commit_two_phase"),
    ):
        monkeypatch.setattr(owner, name, wrap_with_drop(getattr(owner, name)))
    items = [(id, orjson.dumps({"_id": id})) for id in IDS]
    found = PreparedRead.from_request(parse_aggregate({"pipeline": []}), make_aggregate_work)
    wanted = UpdateSpec(filter={}, update={"$set": {"n": 1}}, multi=True)
    writes = [
        TransactionWrite("orders", BulkItem(id, update_steps.insert_step(id, text), None, 12)) for id, text in items
    ]
    acts: list[Callable[[Request], Awaitable[Any]]] = [
        lambda request: database.create_documents(request, "shop", "orders", items, atomic=False),
        lambda request: database.run_query(request, "shop", "orders", found, max_time_ms=None),
        lambda request: database.change_documents(request, "shop", "orders", wanted),
        lambda request: database.commit_transaction(request, "shop", [], writes, bytes_max=MIB, answer=None),
    ]
    for act in acts:
        with pytest.raises(NotFound, match="database"):
            await act(world.request())
        await database.create_database(world.request(), "shop", {"parts": SHARD_COUNT})


async def test_an_atomic_write_stays_atomic_if_its_collection_is_recreated_midway(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All documents belong to one group when the request arrives, and to several when they are written."""
    database, register, is_due = world.database("n1"), PrimaryShard.register_key_for_shares, True

    async def recreate_then_register(
        home: PrimaryShard, request: Request, name: str, collection: str, *rest: Any
    ) -> None:
        nonlocal is_due
        if is_due:
            is_due = False
            await database.drop_collection(world.request(), "shop", "orders")
            await put(world, "n2", IDS[5])
        await register(home, request, name, collection, *rest)

    monkeypatch.setattr(PrimaryShard, "register_key_for_shares", recreate_then_register)
    items = [(id, orjson.dumps({"_id": id})) for id in IDS]
    lines = [BulkItem(id, update_steps.insert_step(id, text), None, 12) for id, text in items]
    acts: list[Callable[[Request], Awaitable[Any]]] = [
        lambda request: database.create_documents(request, "shop", "orders", items, atomic=True),
        lambda request: database.write_bulk(request, "shop", "orders", lines, mode=BulkMode.ATOMIC, bytes_max=MIB),
    ]
    for act in acts:
        await database.create_collection(world.request(), "shop", "orders", {"whole": True})
        is_due = True
        with pytest.raises(DuplicateKey):
            await act(world.request(timeout_ms=60_000))
        assert (await database.collection_info(world.request(), "shop", "orders")).document_count == 1
        await database.drop_collection(world.request(), "shop", "orders")


async def test_a_write_succeeds_if_its_database_is_recreated_unsharded_midway(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    database, directory, register = (
        world.database("n1"),
        world.processes[NodeId("n1")].directory,
        PrimaryShard.register_key,
    )

    async def recreate_then_register(home: PrimaryShard, *arguments: Any) -> None:
        await database.drop_database(world.request(), "shop")
        await database.create_database(world.request(), "shop", {})
        await register(home, *arguments)

    monkeypatch.setattr(PrimaryShard, "register_key", recreate_then_register)
    assert (await put(world, "n1", "ada", world.request(timeout_ms=60_000, key="k"))).created
    record = directory.database_record("shop")
    assert record is not None
    assert not record.parts
    assert await get(world, "n2", "ada") == {"_id": "ada", "n": 1}


async def test_a_write_whose_sender_loses_access_midway_creates_no_collection(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    database, create = world.database("n1"), PrimaryShard.create_collection

    async def lock_cluster_then_create(home: PrimaryShard, *arguments: Any) -> None:
        root = UserChange(keys=PasswordKeys(b"s", 9, b"k", b"v"), roles=("root",))
        await database.accounts.set_user(world.request(), "ada", root, must_exist=False)
        await create(home, *arguments)

    monkeypatch.setattr(PrimaryShard, "create_collection", lock_cluster_then_create)
    with pytest.raises(LoginRequired):
        await put(world, "n1", "ada")
    assert not await database.list_collections(database.build_internal_request(world.request()), "shop")


async def test_a_query_waits_for_a_shard_that_lags_on_its_node() -> None:
    async with InProcessCluster(3) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": 2})
        asked = PreparedRead.from_request(parse_aggregate({"pipeline": [{"$match": {"n": 1}}]}), make_aggregate_work)

        async def count(node: str) -> int:
            page = await world.database(node).run_query(world.request(), "shop", "orders", asked, max_time_ms=None)
            return len(page.documents)

        written = world.request()
        await put(world, "n1", IDS[0], written)
        assert [await count(node) for node in world.ids] == [1, 1, 1]
        (shard,) = dict(written.report.indexes)
        leader = world.processes[world.ids[0]].directory.group_replica(shard).core.leader
        lagging = next(node for node in world.ids if node != leader)
        persister = world.processes[lagging].persister
        persister.is_stuck = True
        await world.database(leader).delete_document(world.request(), "shop", "orders", IDS[0], if_match=None)
        counting = asyncio.ensure_future(count(lagging))
        # If the lagging shard did not wait, it would respond before these queries have finished.
        assert [await count(leader) for _ in range(20)] == [0] * 20
        persister.resume_writes()
        assert await counting == 0


async def test_a_snapshot_read_of_a_missing_collection_returns_every_shards_index(world: InProcessCluster) -> None:
    """Otherwise a transaction that includes this read could never commit."""
    request = world.request()._replace(consistency="snapshot")
    asked = PreparedRead.from_request(parse_aggregate({"pipeline": []}), make_aggregate_work)
    with pytest.raises(NotFound):
        await world.database("n1").run_query(request, "shop", "orders", asked, max_time_ms=None)
    parts = (await world.database("n1").database_info(world.request(), "shop")).parts
    assert {shard.group for shard in parts} <= {group for group, _ in request.report.indexes}


async def test_a_bulk_retry_is_replayed_if_the_first_attempt_creates_the_collection_midway(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The retry finds no collection and no key in the primary shard.

    Afterwards the shards do know the key, although no collection was dropped.
    """
    items, remembered, first = [(id, orjson.dumps({"_id": id})) for id in IDS], PrimaryShard.get_key_status, []
    requests = [request_with_fresh_key(world, "k") for _ in range(2)]

    async def let_first_attempt_finish(home: PrimaryShard, *arguments: Any) -> Any:
        request_status = await remembered(home, *arguments)
        monkeypatch.undo()
        first.extend(await world.database("n1").create_documents(requests[0], "shop", "orders", items, atomic=False))
        return request_status

    monkeypatch.setattr(PrimaryShard, "get_key_status", let_first_attempt_finish)
    second = await world.database("n2").create_documents(requests[1], "shop", "orders", items, atomic=False)
    assert [(each.revision, each.replayed) for each in second] == [(each.revision, True) for each in first]


async def test_a_drop_does_not_list_all_collections(world: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    await put(world, "n1", "a")
    listed: list[DatabaseMachine] = []
    monkeypatch.setattr(DatabaseMachine, "collections", lambda machine: listed.append(machine) or [])
    assert (await world.database("n1").drop_collection(world.request(), "shop", "orders")).is_ok
    assert not listed
