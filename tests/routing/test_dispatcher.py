"""A node without a replica of a database serves all the requests that a node with a replica does."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.rpcs import COLLECTION
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.errors import (
    DuplicateKey,
    InvalidQuery,
    NotFound,
    NotHosted,
    OutcomeUnknown,
    PreconditionFailed,
    RaftdocError,
)
from raftdoc.ids import NodeId
from raftdoc.limits import MIB
from raftdoc.query.reads.answers import make_aggregate_work, make_count_work, make_find_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_aggregate, parse_count, parse_find
from raftdoc.raft import CatchUpStatus
from raftdoc.routing import leaders
from raftdoc.routing.requests import Request
from raftdoc.statemachine.documents.update_steps import ChangeKind, ReturnDocument
from tests.database.world import InProcessCluster


class NonReplicaNode:
    """The database `shop`, seen from a node that has no replica of it."""

    def __init__(self, world: InProcessCluster, node: NodeId) -> None:
        self.world = world
        self.node = node
        self.database = world.database(node)

    def request(self, **terms: Any) -> Request:
        return self.world.request(**terms)

    def leader(self) -> NodeId:
        """Return the leader of the database's group, according to one of its replicas."""
        replicas = (process.directory.database_replica("shop") for process in self.world.processes.values())
        leader = next(replica.core.leader for replica in replicas if replica is not None)
        assert leader is not None
        return leader

    async def put(self, id: str, value: int, request: Request | None = None, **conditions: Any) -> Any:
        body = orjson.dumps({"_id": id, "n": value})
        conditions = {"if_match": None, "if_none_match": False} | conditions
        return await self.database.put_document(request or self.request(), "shop", "c", id, body, **conditions)

    async def get(self, id: str, request: Request | None = None) -> dict[str, Any] | None:
        found = self.database.get_document(request or self.request(), "shop", "c", id)
        document = found if found is None or isinstance(found, tuple) else await found
        return None if document is None else orjson.loads(document.body)


@pytest_asyncio.fixture
async def elsewhere() -> AsyncIterator[NonReplicaNode]:
    async with InProcessCluster(4) as world:
        await world.database("n1").create_database(world.request(), "shop", {})
        hosts = world.processes[NodeId("n1")].directory.database_record("shop").replicas
        (node,) = set(world.ids) - set(hosts)
        yield NonReplicaNode(world, node)


async def test_documents_are_written_and_read_by_their_ids(elsewhere: NonReplicaNode) -> None:
    request = elsewhere.request()
    made = await elsewhere.put("a", 1, request)
    assert made.created
    ((group, index),) = request.report.indexes
    read = elsewhere.request()
    assert await elsewhere.get("a", read) == {"_id": "a", "n": 1}
    assert (read.report.group, read.report.indexes[0][0], read.report.indexes[0][1] >= index) == (group, group, True)
    assert read.report.leader in elsewhere.world.ids
    assert await elsewhere.get("none") is None
    with pytest.raises(PreconditionFailed):
        await elsewhere.put("a", 2, if_none_match=True)
    with pytest.raises(DuplicateKey, match="id a exists"):
        await elsewhere.database.create_document(elsewhere.request(), "shop", "c", "a", b'{"_id":"a"}')
    patch = {"kind": ChangeKind.UPDATE, "body": {"$inc": {"n": 4}}, "if_match": made.revision, "bytes_max": MIB}
    await elsewhere.database.patch_document(elsewhere.request(), "shop", "c", "a", **patch)
    assert await elsewhere.get("a") == {"_id": "a", "n": 5}
    await elsewhere.database.delete_document(elsewhere.request(), "shop", "c", "a", if_match=None)
    assert await elsewhere.get("a") is None


async def test_queries_and_updates_by_filter_are_forwarded_to_a_replica(elsewhere: NonReplicaNode) -> None:
    database, request = elsewhere.database, elsewhere.request
    items = [(n, orjson.dumps({"_id": n, "qty": n % 5, "text": "x" * 1000})) for n in range(1000)]
    outcomes = await database.create_documents(request(), "shop", "c", items, atomic=False)
    assert all(outcome.created for outcome in outcomes)

    async def run(parse: Any, work: Any, body: dict[str, Any]) -> Any:
        return await database.run_query(
            request(), "shop", "c", PreparedRead.from_request(parse(body), work), max_time_ms=None
        )

    assert (await run(parse_count, make_count_work, {"filter": {"qty": 3}})).members == {"count": 200}
    page = await run(parse_find, make_find_work, {"limit": 1000, "sort": {"_id": -1}})
    assert [orjson.loads(body)["_id"] for body in page.documents] == list(range(999, -1, -1))
    long = {"filter": {"_id": {"$in": list(range(3000))}}}
    assert (await run(parse_count, make_count_work, long)).members == {"count": 1000}
    grouped = await run(parse_aggregate, make_aggregate_work, {"pipeline": [{"$group": {"_id": "$qty"}}]})
    assert len(grouped.documents) == 5
    wanted = UpdateSpec(filter={"qty": {"$in": [1, 2]}}, update={"$set": {"seen": True}}, multi=True)
    changed = await database.change_documents(request(key="k"), "shop", "c", wanted)
    assert (changed.matched, changed.modified) == (400, 400)
    told = await database.get_operation(request(), changed.operation)
    assert (told.state, told.done) == ("done", 400)
    first = UpdateSpec(
        filter={"qty": 4}, update={"$set": {"qty": 9}}, answer=ReturnDocument.AFTER, projection={"qty": 1}
    )
    shown = await database.change_documents(request(), "shop", "c", first)
    assert orjson.loads(shown.document) == {"_id": 4, "qty": 9}
    refused = UpdateSpec(filter={"_id": {"$lt": 2}}, update={"$inc": {"text": 1}}, multi=True)
    with pytest.raises(RaftdocError) as caught:
        await database.change_documents(request(), "shop", "c", refused)
    assert caught.value.code == "update_refused"


async def test_collections_and_indexes_are_created_and_listed_through_a_non_replica_node(
    elsewhere: NonReplicaNode,
) -> None:
    database, request = elsewhere.database, elsewhere.request
    outcome, info = await database.create_collection(request(), "shop", "c", {})
    assert (outcome.created, info.name) == (True, "c")
    partial = {"name": "by_n", "fields": {"n": 1, "m": -1}, "partial": {"n": {"$in": [1, 2]}}, "unique": True}
    outcome, made = await database.create_index(request(), "shop", "c", partial)
    (listed,) = await database.list_indexes(request(), "shop", "c")
    assert (outcome.created, made.info.definition.to_specification()) == (
        True,
        listed.info.definition.to_specification(),
    )
    assert (await database.get_index(request(), "shop", "c", "by_n")).operation == made.operation
    assert (await database.get_operation(request(), made.operation)).kind == "build_index"
    with pytest.raises(NotFound, match="index 'none'"):
        await database.get_index(request(), "shop", "c", "none")
    with pytest.raises(InvalidQuery) as caught:
        await database.create_index(request(), "shop", "c", {"fields": {"a": 2}})
    assert (caught.value.pointer, caught.value.mongo_code > 0) == ("/fields/a", True)
    await database.drop_index(request(), "shop", "c", "by_n")
    assert [info.name for info in await database.list_collections(request(), "shop")] == ["c"]
    await database.drop_collection(request(), "shop", "c")
    with pytest.raises(NotFound, match="collection"):
        await database.collection_info(request(), "shop", "c")


async def test_idempotency_key_is_recognized_on_every_node(elsewhere: NonReplicaNode) -> None:
    request = elsewhere.request(key="k1", print_of=b"p")
    made = await elsewhere.put("a", 1, request)
    again = await elsewhere.put("a", 1, elsewhere.request(key="k1", print_of=b"p"))
    assert (again.revision, again.replayed) == (made.revision, True)
    host = next(id for id in elsewhere.world.ids if id != elsewhere.node)
    record = await elsewhere.world.database(host).get_request_status(elsewhere.request(), "shop", "k1")
    assert await elsewhere.database.get_request_status(elsewhere.request(), "shop", "k1") == record


async def test_a_database_that_does_not_exist_is_not_found(elsewhere: NonReplicaNode) -> None:
    for act in (elsewhere.database.list_collections, elsewhere.database.drop_database):
        with pytest.raises(NotFound, match="database 'none'"):
            await act(elsewhere.request(), "none")
    with pytest.raises(NotFound, match="database 'none'"):
        await elsewhere.database.create_document(elsewhere.request(), "none", "c", "a", b'{"_id":"a"}')


async def test_requests_are_routed_to_a_database_recreated_under_the_same_name(elsewhere: NonReplicaNode) -> None:
    world, database = elsewhere.world, elsewhere.database
    for round_ in range(3):
        await elsewhere.put("a", round_)
        assert await elsewhere.get("a") == {"_id": "a", "n": round_}
        host = next(id for id in world.ids if id != elsewhere.node)
        await world.database(host).drop_database(world.request(), "shop")
        await world.database(host).create_database(world.request(), "shop", {})
        with pytest.raises(NotFound, match="collection"):
            await database.collection_info(world.request(), "shop", "c")


async def test_forwarded_read_fails_over_when_the_leader_dies(elsewhere: NonReplicaNode) -> None:
    await elsewhere.put("a", 1)
    leader = elsewhere.leader()
    readers = [asyncio.ensure_future(elsewhere.get("a")) for _ in range(20)]
    await elsewhere.world.kill(leader)
    assert await asyncio.gather(*readers) == [{"_id": "a", "n": 1}] * 20
    assert await elsewhere.get("a") == {"_id": "a", "n": 1}


async def test_rpc_to_a_shard_is_retried_if_its_local_handler_fails_before_it_returns_an_awaitable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with InProcessCluster(1) as world:
        store = world.database("n1")
        await store.create_database(world.request(), "shop", {"parts": 2})
        await store.create_collection(world.request(), "shop", "c", {})
        dispatcher, group = store.components.dispatcher, store.record_of("shop").group
        handler = dispatcher._here[COLLECTION.name]

        def fail_once(*_: Any) -> None:
            monkeypatch.setitem(dispatcher._here, COLLECTION.name, handler)
            raise NotHosted(group, ())

        monkeypatch.setitem(dispatcher._here, COLLECTION.name, fail_once)
        assert (await dispatcher.dispatch_to_group(group, COLLECTION, world.request(), "shop", "c")).name == "c"


async def test_forwarded_rpc_is_not_forwarded_again(elsewhere: NonReplicaNode) -> None:
    request = elsewhere.request()._replace(is_forwarded=True)
    with pytest.raises(NotHosted):
        await elsewhere.database.list_collections(request, "shop")


async def test_write_with_a_lost_response_has_an_unknown_outcome_and_is_applied_once(elsewhere: NonReplicaNode) -> None:
    world, here = elsewhere.world, elsewhere.node
    await elsewhere.put("a", 1)
    hosts = [id for id in world.ids if id != here]
    for host in hosts:
        world.hub.cut_one_way(host, here)
    add = UpdateSpec(filter={"n": {"$gte": 1}}, update={"$inc": {"n": 1}})
    changing = asyncio.ensure_future(elsewhere.database.change_documents(elsewhere.request(), "shop", "c", add))

    async def read_stored_document() -> Any:
        found = world.database(hosts[0]).get_document(world.request(), "shop", "c", "a")
        document = found if isinstance(found, tuple) else await found
        return orjson.loads(document.body)["n"]

    async with asyncio.timeout(30):
        while await read_stored_document() == 1:  # noqa: ASYNC110  # no event signals this condition
            await asyncio.sleep(0)
    for host in hosts:
        world.hub.cut(here, host)
    with pytest.raises(OutcomeUnknown):
        await changing
    world.hub.heal()
    await elsewhere.put("b", 0)
    assert await read_stored_document() == 2


@pytest.mark.extended
async def test_requests_follow_a_group_whose_replicas_move(elsewhere: NonReplicaNode) -> None:
    """Each replica is moved once. The last one moves to the node that sends the requests."""
    world = elsewhere.world
    await elsewhere.put("a", 0)
    for number, host in enumerate([id for id in world.ids if id != elsewhere.node], 1):
        await world.database(elsewhere.node).drain_member(world.request(), host, undo=False)

        def has_moved(host: NodeId = host) -> bool:
            return world.processes[host].directory.database_replica("shop") is None

        while not has_moved():
            assert (await elsewhere.get("a")) == {"_id": "a", "n": number - 1}
        await elsewhere.put("a", number)
        for id in world.ids:
            found = world.database(id).get_document(world.request(), "shop", "c", "a")
            document = found if isinstance(found, tuple) else await found
            assert orjson.loads(document.body)["n"] == number
        await world.database(elsewhere.node).drain_member(world.request(), host, undo=True)


async def test_node_whose_replica_is_catching_up_forwards_requests() -> None:
    """Regression test: documents that the replica did not have yet were reported missing, or waited for."""
    async with InProcessCluster() as world:
        await world.create()
        new = NodeId("n4")
        old = NonReplicaNode(world, NodeId("n1"))
        await old.put("a", 1)
        await world.join(new)
        leaving = next(id for id in ("n2", "n3") if id != old.leader())
        await world.database("n1").drain_member(world.request(), NodeId(leaving), undo=False)
        process = world.processes[new]
        group = process.directory.catalog.databases["shop"].group
        await world.wait_until("the copy is begun", lambda: group in process.node.replicas)
        process.persister.is_stuck = True
        assert process.node.replicas[group].machine.applied_index == 0
        elsewhere = NonReplicaNode(world, new)
        for consistency in ("linearizable", "stale"):
            request = world.request()._replace(consistency=consistency)
            assert await elsewhere.get("a", request) == {"_id": "a", "n": 1}
        await elsewhere.put("b", 2)
        assert await elsewhere.get("b") == {"_id": "b", "n": 2}
        assert process.directory.database_replica("shop") is None
        process.persister.resume_writes()
        await world.wait_until("it is complete", lambda: process.directory.database_replica("shop") is not None)
        assert await elsewhere.get("b") == {"_id": "b", "n": 2}


async def test_new_replica_becomes_a_voter_only_after_applying_the_log(caplog: pytest.LogCaptureFixture) -> None:
    """A log that arrives in a second can take minutes to apply, and a voting replica serves requests locally."""
    caplog.set_level("DEBUG", "raftdoc.database")
    async with InProcessCluster() as world:
        await world.create()
        new = NodeId("n4")
        await NonReplicaNode(world, NodeId("n1")).put("a", 1)
        leader = await world.wait_for_leader()
        await world.join(new)
        leaving = next(id for id in ("n2", "n3") if id != leader)
        await world.database("n1").drain_member(world.request(), NodeId(leaving), undo=False)
        process = world.processes[new]
        group = process.directory.catalog.databases["shop"].group
        await world.wait_until("the copy is begun", lambda: group in process.node.replicas)
        copy, core = process.node.replicas[group], world.node(leader).replicas[group].core
        copy.is_working_out = True
        await world.wait_until("it has the log", lambda: core.catch_up_status(new) is CatchUpStatus.CAUGHT_UP)
        caplog.clear()
        await world.wait_until(
            "the conductor has looked again",
            lambda: caplog.text.count("n4 is catching up") >= 2 or process.directory.is_serving(copy),
        )
        assert copy.machine.applied_index == 0
        for consistency in ("stale", "linearizable"):
            request = world.request()._replace(consistency=consistency)
            assert await NonReplicaNode(world, new).get("a", request) == {"_id": "a", "n": 1}
        copy.is_working_out = False
        process.node.schedule_replica(copy)
        await world.wait_until("it has its vote", lambda: process.directory.is_serving(copy))


async def test_reads_move_away_from_a_former_leader_whose_disk_is_full(
    elsewhere: NonReplicaNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its errors carry no leader hint, and a node whose clients only read gets no other responses to learn from."""
    world, request = elsewhere.world, elsewhere.request()
    await elsewhere.put("a", 1)
    await elsewhere.get("a", request)
    ((group, _),), full = request.report.indexes, request.report.leader
    assert full is not None
    world.members[full].files.capacity_bytes = 0
    known = world.processes[elsewhere.node].leaders
    await world.wait_until("another node leads", lambda: known.leader_for_display(group) not in (None, full))
    await NonReplicaNode(world, min(set(world.ids) - {full, elsewhere.node})).put("a", 2)
    monkeypatch.setattr(leaders, "LEADER_HINT_TTL_NS", 0)
    assert await elsewhere.get("a") == {"_id": "a", "n": 2}
