"""Tests for indexes in a cluster: builds survive concurrent writes and leader changes, and replicas agree."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import orjson
import pytest

from raftdoc.cluster.descriptions import OperationInfo
from raftdoc.database.indexes.driver import IndexDriver
from raftdoc.database.indexes.readiness import IndexReadiness
from raftdoc.document import id_key
from raftdoc.errors import Conflict, DeadlineExceeded, DuplicateKey, InvalidQuery, NoLeader, NotFound, NotIndexable
from raftdoc.ids import GroupId, Term
from raftdoc.limits import INDEX_STEPS_IN_FLIGHT_MAX_BUSY, NS_PER_S
from raftdoc.node.proposals import Proposal
from raftdoc.routing.directory import database_machine
from raftdoc.statemachine import commands
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.indexes.reads import IndexBuild, IndexRef
from raftdoc.statemachine.indexes.work import IndexWorkReads
from tests.database.world import InProcessCluster
from tests.query.unindexable import TOO_MANY_VALUES

DB, C = "shop", "orders"


def machines(world: InProcessCluster) -> list[DatabaseMachine]:
    replicas = [process.directory.database_replica(DB) for process in world.processes.values()]
    return [database_machine(replica) for replica in replicas if replica is not None]


async def put(world: InProcessCluster, id_: str, value: dict[str, Any], on: str = "n1") -> None:
    body = orjson.dumps({"_id": id_, **value})
    await world.database(on).put_document(world.request(), DB, C, id_, body, if_match=None, if_none_match=False)


async def put_many(world: InProcessCluster, count: int, on: str = "n1") -> None:
    items = [(f"d{number:05}", orjson.dumps({"_id": f"d{number:05}", "n": number % 50})) for number in range(count)]
    await world.database(on).create_documents(world.request(), DB, C, items, atomic=False)


async def make_index(world: InProcessCluster, on: str = "n1", **specification: Any) -> str:
    """Create an index, and return the id of its build operation."""
    _, status = await world.database(on).create_index(world.request(), DB, C, {"name": "i", **specification})
    return status.operation


async def get_operation(world: InProcessCluster, id_: str, on: str) -> OperationInfo:
    return await world.database(on).get_operation(world.request(), id_)


def index_states(world: InProcessCluster) -> list[str]:
    """Return the state of every index on every replica that already has the collection."""
    found: list[str] = []
    for machine in machines(world):
        with suppress(NotFound):
            found += [definition.state for definition in machine.indexes(C)]
    return found


async def assert_replicas_agree(world: InProcessCluster) -> None:
    await world.wait_until("all are at one index", lambda: len({m.applied_index for m in machines(world)}) == 1)
    digests = [machine.digest() for machine in machines(world)]
    assert digests == digests[:1] * len(digests)


async def test_index_is_built_on_every_node_and_its_operation_reports_progress() -> None:
    async with InProcessCluster() as world:
        await world.create()
        await put_many(world, 1000)
        id_ = await make_index(world, on="n2", fields={"n": 1})
        await world.wait_until("it is built", lambda: index_states(world) == ["ready"] * 3)
        for on in ("n1", "n2", "n3"):
            info = await get_operation(world, id_, on)
            assert (info.kind, info.state, info.done, info.total) == ("build_index", "done", 1000, 1000)
        assert [machine.index_infos(C)[0].entry_count for machine in machines(world)] == [1000] * 3
        await assert_replicas_agree(world)


async def test_index_build_survives_the_loss_of_the_leader_with_concurrent_writes() -> None:
    async with InProcessCluster() as world:
        await world.create()
        await put_many(world, 3000)
        leader = await world.wait_for_leader(DB)
        other = next(id_ for id_ in world.ids if id_ != leader)
        await make_index(world, on=other, fields={"n": 1})
        machine = database_machine(world.processes[other].directory.database_replica(DB))  # type: ignore[arg-type]
        await world.wait_until("it has begun", lambda: machine.index_infos(C)[0].documents_done > 0)
        await world.stop(leader)
        await put(world, "d00000", {"n": "changed"}, on=other)
        await put(world, "zzz", {"n": "new"}, on=other)
        await world.wait_until("it is built", lambda: index_states(world) == ["ready"] * 2)
        await assert_replicas_agree(world)
        assert [machine.index_infos(C)[0].entry_count for machine in machines(world)] == [3001] * 2
        await world.start(leader)
        await world.wait_until("it is ready here too", lambda: index_states(world) == ["ready"] * 3)
        await assert_replicas_agree(world)


async def test_index_build_resumes_after_a_delayed_step_from_the_former_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    late_stop, starts = id_key("d00007"), list[bytes]()
    build_index = commands.build_index

    def build_index_after_delayed_step(*arguments: Any) -> bytes:
        *ref, start, _, _ = arguments
        if not starts:
            leader = world.agreed_leader(DB)
            assert leader is not None
            replica = world.processes[leader].directory.database_replica(DB)
            assert replica is not None
            waiter = asyncio.get_running_loop().create_future()
            late = Proposal(build_index(*ref, start, late_stop), waiter, world.request().deadline_ns)
            world.node(leader).propose(replica, late)
        starts.append(start)
        return build_index(*arguments)

    monkeypatch.setattr(commands, "build_index", build_index_after_delayed_step)
    async with InProcessCluster() as world:
        await world.create()
        await put_many(world, 3000)
        await make_index(world, fields={"n": 1})
        await world.wait_until("it is built", lambda: index_states(world) == ["ready"] * 3)
        # Steps that start at other ids are no-ops. They must stop soon, rather than cover the whole collection.
        assert starts.index(late_stop) <= INDEX_STEPS_IN_FLIGHT_MAX_BUSY
        assert [machine.index_infos(C)[0].entry_count for machine in machines(world)] == [3000] * 3
        assert all(member.engine.precomputed_key_count for member in world.members.values())
        await assert_replicas_agree(world)


async def test_duplicate_fails_a_unique_index_build_and_the_error_names_both_documents() -> None:
    async with InProcessCluster() as world:
        await world.create()
        await put(world, "x", {"n": 1})
        await put(world, "y", {"n": 1})
        id_ = await make_index(world, fields={"n": 1}, unique=True)
        await world.wait_until("it failed", lambda: index_states(world) == ["failed"] * 3)
        info = await get_operation(world, id_, "n3")
        assert info.state == "failed"
        assert '"x"' in info.detail
        assert '"y"' in info.detail


async def test_write_rejected_by_an_index_raises_an_error_that_names_the_index() -> None:
    async with InProcessCluster() as world:
        await world.create()
        await make_index(world, fields={"a": 1, "b": 1}, unique=True)
        await put(world, "x", {"a": 1, "b": 2})
        with pytest.raises(DuplicateKey) as caught:
            await put(world, "y", {"a": 1, "b": 2}, on="n2")
        assert (caught.value.index, caught.value.mongo_code) == ("i", 11000)
        assert orjson.loads(caught.value.key or "") == {"a": 1, "b": 2}
        with pytest.raises(NotIndexable) as refused:
            await put(world, "y", {"a": [1], "b": [2]})
        assert (refused.value.index, refused.value.mongo_code) == ("i", 171)
        items = [("z", b'{"_id":"z","a":1,"b":2}'), ("w", b'{"_id":"w","a":2,"b":2}')]
        with pytest.raises(DuplicateKey):
            await world.database("n1").create_documents(world.request(), DB, C, items, atomic=True)
        outcomes = await world.database("n1").create_documents(world.request(), DB, C, items, atomic=False)
        assert [outcome.code for outcome in outcomes] == ["duplicate_key", "ok"]
        assert outcomes[0].data == {"index": "i"}


async def test_indexes_are_listed_and_dropped() -> None:
    async with InProcessCluster() as world:
        await world.create()
        database = world.database("n1")
        with pytest.raises(NotFound, match="orders"):
            await database.list_indexes(world.request(), DB, C)
        with pytest.raises(InvalidQuery):
            await make_index(world, fields={"a": 3})
        await make_index(world, fields={"a": 1})
        with pytest.raises(Conflict):
            await make_index(world, fields={"a": -1})
        outcome, status = await database.create_index(world.request(), DB, C, {"name": "i", "fields": {"a": 1}})
        assert not outcome.created
        assert [one.info for one in await database.list_indexes(world.request(), DB, C)] == [status.info]
        await database.drop_index(world.request(), DB, C, "i")
        with pytest.raises(NotFound, match="'i'"):
            await database.drop_index(world.request(), DB, C, "i")
        with pytest.raises(NotFound, match="'i'"):
            await database.get_index(world.request(), DB, C, "i")
        for id_ in (status.operation, "index-999-1-1", "index-x", "nothing", "nothing-1"):
            with pytest.raises(NotFound, match=id_):
                await get_operation(world, id_, "n1")


async def test_documents_expire_on_every_node() -> None:
    async with InProcessCluster() as world:
        await world.create()
        await make_index(world, fields={"t": 1}, expire_after_s=1)
        now_ms = world.node("n1").clock.wall_ms()
        for number in range(100):
            await put(world, f"old{number}", {"t": {"$date": {"$numberLong": str(now_ms - 2000 - number)}}})
        await put(world, "new", {"t": {"$date": {"$numberLong": str(now_ms + 3_600_000)}}})
        await world.wait_until(
            "only the new one is there",
            lambda: all([info.document_count for info in m.collections()] == [1] for m in machines(world)),
        )
        await assert_replicas_agree(world)


async def test_entries_of_a_dropped_index_are_removed_in_the_background() -> None:
    async with InProcessCluster() as world:
        await world.create()
        await make_index(world, fields={"n": 1})
        await put_many(world, 2000)
        await world.database("n1").drop_index(world.request(), DB, C, "i")
        await world.wait_until("nothing is left", lambda: not any(m.needs_sweep(0) for m in machines(world)))
        await assert_replicas_agree(world)


async def test_continuous_expiry_in_one_index_does_not_starve_other_indexes(monkeypatch: pytest.MonkeyPatch) -> None:
    async with InProcessCluster(1) as world:
        await world.create()
        database, (machine,) = world.database("n1"), machines(world)
        monkeypatch.setattr(IndexDriver, "_expiry_time_ms", lambda self: 0)
        for name, times in (("events", range(1, 1000)), ("sessions", [5])):
            await database.create_index(world.request(), DB, name, {"fields": {"t": 1}, "expire_after_s": 0})
            items = [(ms, orjson.dumps({"_id": ms, "t": {"$date": {"$numberLong": str(ms)}}})) for ms in times]
            await database.create_documents(world.request(), DB, name, items, atomic=False)
        await put_many(world, 1000)
        # Another event expires during each write.
        before = machine.applied_index
        monkeypatch.setattr(IndexDriver, "_expiry_time_ms", lambda self: 2 + machine.applied_index - before)
        await world.wait_until("events expire", lambda: machine.applied_index > before)
        await make_index(world, fields={"n": 1})
        await world.wait_until("it is built", lambda: index_states(world) == ["ready"])
        await world.wait_until("the session is gone", lambda: not machine.collection("sessions").document_count)
        assert machine.collection("events").document_count


async def test_ttl_index_that_failed_in_one_shard_deletes_nothing_in_other_shards() -> None:
    async with InProcessCluster(1) as world:
        database, expiring = world.database("n1"), {"name": "i", "fields": {"t": 1}, "expire_after_s": 0}
        await database.create_database(world.request(), DB, {"parts": 3})
        old = [(id, orjson.dumps({"_id": id, "t": {"$date": {"$numberLong": "1"}}})) for id in range(30)]

        def count(name: str) -> int:
            directory = world.processes["n1"].directory
            parts = directory.owning_database(database.primary_shard_of(DB)).parts
            return sum(
                database_machine(directory.group_replica(shard)).collection(name).document_count for shard in parts
            )

        await put(world, "long", {"t": TOO_MANY_VALUES})
        # Once the later collections are empty, every shard has completed a full round with the failed index.
        for name in (C, "second", "third"):
            await database.create_documents(world.request(), DB, name, old, atomic=False)
            await database.create_index(world.request(), DB, name, expiring)
            await world.wait_until("they expire", lambda name=name: name == C or not count(name))
        assert (await database.get_index(world.request(), DB, C, "i")).info.definition.state == "failed"
        assert count(C) == len(old) + 1
        await put(world, "long", {})
        await database.create_index(world.request(), DB, C, expiring)
        await world.wait_until("they expire by the mended index", lambda: count(C) == 1)


async def test_shard_polls_index_readiness_with_backoff_and_stops_once_it_is_ready() -> None:
    async with InProcessCluster(1) as world:
        database, directory = world.database("n1"), world.processes["n1"].directory
        await database.create_database(world.request(), DB, {"parts": 2})
        await make_index(world, fields={"t": 1}, expire_after_s=0)
        group = directory.owning_database(database.primary_shard_of(DB)).parts[0]
        machine = database_machine(directory.group_replica(group))
        ref = IndexRef(C, machine.collection(C).id, machine.indexes(C)[0].id)
        now_s, asked_s, ready_s = 0, [], []

        async def list_indexes(*arguments: Any) -> Any:
            asked_s.append(now_s)
            if now_s < 100:
                raise NoLeader("a part is down")
            return await database.list_indexes(*arguments)

        readiness = IndexReadiness(directory, lambda: now_s * NS_PER_S, lambda _: world.request(), list_indexes)
        for now_s in range(200):
            with suppress(NoLeader):
                if await readiness.is_ready_everywhere(group, Term(1), machine, ref):
                    ready_s.append(now_s)
        assert asked_s == [0, 1, 2, 3, 4, 6, 10, 17, 30, 56, 86, 116]
        assert ready_s == list(range(116, 200))


async def test_shards_on_a_node_share_readiness_checks_and_recheck_in_a_new_term() -> None:
    async with InProcessCluster(1) as world:
        database, directory = world.database("n1"), world.processes["n1"].directory
        await database.create_database(world.request(), DB, {"parts": 8})
        await make_index(world, fields={"t": 1}, expire_after_s=0)
        statuses, question_count = await database.list_indexes(world.request(), DB, C), 0

        async def list_indexes(*_: Any) -> Any:
            nonlocal question_count
            question_count += 1
            await asyncio.sleep(0)
            return statuses

        readiness = IndexReadiness(directory, lambda: 0, lambda _: world.request(), list_indexes)

        async def is_ready(group: GroupId, term: int) -> bool:
            machine = database_machine(directory.group_replica(group))
            ref = IndexRef(C, machine.collection(C).id, machine.indexes(C)[0].id)
            return await readiness.is_ready_everywhere(group, Term(term), machine, ref)

        parts = directory.owning_database(database.primary_shard_of(DB)).parts
        assert all(await asyncio.gather(*(is_ready(shard, 1) for shard in parts)))
        assert question_count == 2, "the first one began before the other parts wanted to know"
        # The primary shard has dropped the index while the shards had no leader.
        statuses = []
        assert not any(await asyncio.gather(*(is_ready(shard, 2) for shard in parts)))


async def test_drop_index_reports_not_found_only_after_every_shard_has_dropped_it() -> None:
    async with InProcessCluster(5) as world:
        database = world.database("n1")
        await database.create_database(world.request(), DB, {"parts": 4})
        await make_index(world, fields={"t": 1}, expire_after_s=0)
        _, lost = await world.break_shard_quorums(DB)
        # Simulate an earlier drop request that reached only the primary shard.
        drop = commands.drop_index(C, "i")
        await world.router("n1").write(database.primary_shard_of(DB), drop, world.request().deadline_ns, has_key=True)
        with pytest.raises((NoLeader, DeadlineExceeded)):
            await database.drop_index(world.request(timeout_ms=500), DB, C, "i")
        for id in lost:
            await world.start(id)
        with pytest.raises(NotFound):
            await database.drop_index(world.request(timeout_ms=60_000), DB, C, "i")


async def test_pending_builds_are_not_listed_again_for_every_index_build(monkeypatch: pytest.MonkeyPatch) -> None:
    """A restore creates the indexes of thousands of collections faster than they are built."""
    names, listed = [f"c{number}" for number in range(20)], list[IndexBuild]()
    index_builds = IndexWorkReads.index_builds

    def index_builds_counted(work: IndexWorkReads) -> list[IndexBuild]:
        listed.extend(found := index_builds(work))
        return found

    async with InProcessCluster() as world:
        await world.create()
        database = world.database("n1")
        monkeypatch.setattr(IndexWorkReads, "index_builds", lambda _: [])
        for name in names:
            await database.create_documents(world.request(), DB, name, [(1, b'{"_id":1}')], atomic=False)
            await database.create_index(world.request(), DB, name, {"fields": {"n": 1}})
        monkeypatch.setattr(IndexWorkReads, "index_builds", index_builds_counted)
        await world.wait_until(
            "all are built", lambda: not any(index_builds(each.index_work) for each in machines(world))
        )
    assert len(names) <= len(listed) <= 2 * len(names)
