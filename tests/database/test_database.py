"""The cluster acts as one database: any node responds, no acknowledged write is lost, and errors are accurate."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from dataclasses import replace
from functools import partial

import pytest

from raftdoc.database.catalog.databases import DatabaseCatalog
from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.errors import (
    Conflict,
    DeadlineExceeded,
    DuplicateKey,
    KeyReused,
    NotFound,
    OutcomeUnknown,
    PreconditionFailed,
    StalenessNotMet,
    TooLarge,
    UnknownOption,
)
from raftdoc.ids import CATALOG_GROUP, NodeId
from raftdoc.limits import ATOMIC_BATCH_BYTES_MAX
from raftdoc.routing.requests import Request
from raftdoc.routing.router import Router
from raftdoc.statemachine import commands
from raftdoc.statemachine.commands import Op
from raftdoc.statemachine.documents.update_steps import BulkMode, ChangeKind, insert_step
from raftdoc.statemachine.outcome import Outcome, StoredDocument
from tests.database.world import InProcessCluster

DB, COLLECTION = "shop", "orders"
SET = {"$set": {"n": 1}}
TURNS = 50
"""Event loop iterations that are enough to finish any work that waits for nothing."""


async def put(world: InProcessCluster, on: str, id: str, value: int, **options: object) -> Outcome:
    request = world.request(**options)  # type: ignore[arg-type]
    body = b'{"_id":"%s","v":%d}' % (id.encode(), value)
    return await world.database(on).put_document(request, DB, COLLECTION, id, body, if_match=None, if_none_match=False)


async def get(world: InProcessCluster, on: str, id: str, consistency: str = "linearizable") -> StoredDocument | None:
    request = world.request()._replace(consistency=consistency)  # type: ignore[arg-type]
    return await read(world, on, id, request)


async def read(world: InProcessCluster, on: str, id: str, request: Request) -> StoredDocument | None:
    found = world.database(on).get_document(request, DB, COLLECTION, id)
    return found if found is None or isinstance(found, StoredDocument) else await found


async def test_a_write_on_any_node_is_immediately_readable_on_every_node() -> None:
    async with InProcessCluster() as world:
        await world.create()
        for number, writer in enumerate(world.ids):
            outcome = await put(world, writer, "x", number)
            for reader in world.ids:
                found = await get(world, reader, "x")
                assert found is not None
                assert (found.revision, found.body) == (outcome.revision, b'{"_id":"x","v":%d}' % number)


@pytest.mark.parametrize("leases", [True, False])
async def test_linearizable_reads_hold_with_and_without_leases(leases: bool) -> None:
    async with InProcessCluster(leases=leases) as world:
        await world.create()
        for value in range(20):
            writer, reader = world.ids[value % 3], world.ids[(value + 1) % 3]
            await put(world, writer, "x", value)
            found = await get(world, reader, "x")
            assert found is not None
            assert found.body == b'{"_id":"x","v":%d}' % value


async def test_a_single_node_cluster_serves_writes_and_reads() -> None:
    async with InProcessCluster(count=1) as world:
        await world.create()
        await put(world, "n1", "x", 1)
        assert await get(world, "n1", "x") is not None


async def test_missing_databases_collections_and_documents_are_distinguished() -> None:
    async with InProcessCluster() as world:
        with pytest.raises(NotFound) as missing:
            await get(world, "n2", "x")
        assert missing.value.code == "database_not_found"
        await world.create()
        with pytest.raises(NotFound) as missing:
            await get(world, "n2", "x")
        assert missing.value.code == "collection_not_found"
        await put(world, "n1", "y", 1)
        assert await get(world, "n2", "x") is None


async def test_a_retry_with_the_same_key_is_applied_once_on_any_node() -> None:
    async with InProcessCluster() as world:
        await world.create()
        outcomes = [await put(world, id, "x", 1, key="k", print_of=b"a") for id in world.ids]
        assert len({outcome.revision for outcome in outcomes}) == 1
        assert [outcome.replayed for outcome in outcomes] == [False, True, True]
        with pytest.raises(KeyReused):
            await put(world, "n1", "x", 2, key="k", print_of=b"b")
        record = await world.database("n3").get_request_status(world.request(), DB, "k")
        assert record.outcome.revision == outcomes[0].revision


async def test_a_retry_after_a_leader_failover_is_applied_once() -> None:
    async with InProcessCluster() as world:
        await world.create()
        first = await put(world, "n1", "x", 1, key="k", print_of=b"a")
        leader = await world.wait_for_leader(DB)
        await world.stop(leader)
        other = next(id for id in world.ids if id != leader)
        again = await put(world, other, "x", 1, key="k", print_of=b"a")
        assert (again.revision, again.replayed) == (first.revision, True)


async def test_preconditions_are_decided_in_the_log() -> None:
    async with InProcessCluster() as world:
        await world.create()
        first = await put(world, "n1", "x", 1)
        database = world.database("n2")
        body = b'{"_id":"x","v":2}'
        with pytest.raises(PreconditionFailed):
            await database.put_document(
                world.request(), DB, COLLECTION, "x", body, if_match=first.revision + 1, if_none_match=False
            )
        with pytest.raises(PreconditionFailed):
            await database.put_document(world.request(), DB, COLLECTION, "x", body, if_match=None, if_none_match=True)
        with pytest.raises(DuplicateKey):
            await database.create_document(world.request(), DB, COLLECTION, "x", body)
        second = await database.put_document(
            world.request(), DB, COLLECTION, "x", body, if_match=first.revision, if_none_match=False
        )
        assert second.revision > first.revision


async def test_exactly_one_of_many_concurrent_conditional_writes_wins() -> None:
    async with InProcessCluster() as world:
        await world.create()
        first = await put(world, "n1", "x", 0)

        async def swap(number: int) -> bool:
            body = b'{"_id":"x","v":%d}' % number
            try:
                await world.database(world.ids[number % 3]).put_document(
                    world.request(), DB, COLLECTION, "x", body, if_match=first.revision, if_none_match=False
                )
            except PreconditionFailed:
                return False
            return True

        assert sum(await asyncio.gather(*(swap(number) for number in range(30)))) == 1


async def test_without_a_quorum_a_write_is_unknown_and_a_read_fails() -> None:
    async with InProcessCluster() as world:
        await world.create()
        await put(world, "n1", "x", 1)
        leader = await world.wait_for_leader(DB)
        for other in world.ids:
            if other != leader:
                world.hub.cut(leader, other)
        with pytest.raises(DeadlineExceeded) as late:
            await put(world, leader, "x", 2, timeout_ms=100)
        assert late.value.outcome == "unknown"
        # Until the lease expires no other node can have written, so serving reads is still correct.
        core = world.processes[leader].directory.database_replica(DB).core  # type: ignore[union-attr]
        await world.wait_until("the lease ends", lambda: not core.is_lease_valid(world.node(leader).clock.now_ns()))
        with pytest.raises(DeadlineExceeded):
            await read(world, leader, "x", world.request(timeout_ms=300))


async def test_p1_a_write_persisted_on_only_one_disk_is_not_acknowledged() -> None:
    async with InProcessCluster() as world:
        await world.create()
        await put(world, "n1", "x", 1)
        leader = await world.wait_for_leader(DB)
        followers = [world.processes[id] for id in world.ids if id != leader]
        for follower in followers:
            follower.persister.is_stuck = True
        writing = asyncio.ensure_future(put(world, leader, "x", 2))
        cores = [follower.directory.database_replica(DB).core for follower in followers]  # type: ignore[union-attr]
        before = [core.last_index for core in cores]
        await world.wait_until(
            "followers have the entry in memory", lambda: [core.last_index for core in cores] > before
        )
        for _ in range(TURNS):
            await asyncio.sleep(0)
        assert not writing.done()
        for follower in followers:
            follower.persister.resume_writes()
        await writing


async def test_a_new_leader_serves_no_reads_until_it_has_applied_acknowledged_writes() -> None:
    async with InProcessCluster() as world:
        await world.create()
        await put(world, "n1", "x", 1)
        leader = await world.wait_for_leader(DB)
        heir = next(id for id in world.ids if id != leader)
        replica, engine = world.processes[heir].directory.database_replica(DB), world.members[heir].engine
        assert replica is not None
        await world.wait_until(
            "the heir is up to date", lambda: replica.machine.applied_index == replica.core.last_index
        )
        engine.busy_writes = 1_000_000
        await put(world, leader, "x", 2)
        await world.database(leader).transfer_leader(replica.group, heir)
        await world.wait_until(
            "the heir has a lease", lambda: replica.core.is_lease_valid(world.node(heir).clock.now_ns())
        )
        with pytest.raises(DeadlineExceeded):
            await read(world, heir, "x", world.request(timeout_ms=100))
        engine.busy_writes = 0
        found = await get(world, heir, "x")
        assert found is not None
        assert b'"v":2' in found.body


async def test_a_deposed_leader_does_not_serve_outdated_reads() -> None:
    async with InProcessCluster() as world:
        await world.create()
        await put(world, "n1", "x", 1)
        old = await world.wait_for_leader(DB)
        others = [id for id in world.ids if id != old]
        for other in others:
            world.hub.cut(old, other)
        await put(world, others[0], "x", 2)
        reading = asyncio.ensure_future(get(world, old, "x"))
        await asyncio.sleep(0)
        world.hub.heal()
        found = await reading
        assert found is not None
        assert found.body == b'{"_id":"x","v":2}'


async def test_a_stale_read_is_local_and_respects_max_staleness() -> None:
    async with InProcessCluster() as world:
        await world.create()
        await put(world, "n1", "x", 1)
        leader = await world.wait_for_leader(DB)
        follower = next(id for id in world.ids if id != leader)
        request = world.request()._replace(consistency="stale", max_staleness_ms=2000)
        await get(world, follower, "x")
        node, replica = world.node(follower), world.processes[follower].directory.database_replica(DB)
        assert replica is not None
        await world.wait_until(
            "the staleness is known",
            lambda: node.staleness.staleness_ms(replica, node.clock.now_ns()) is not None,
        )
        await world.database(follower).list_documents(request, DB, COLLECTION, after=None, limit=10)
        assert request.report.staleness_ms is not None
        for other in world.ids:
            if other != follower:
                world.hub.cut(follower, other)
        assert await get(world, follower, "x", "stale") is not None
        bounded = world.request()._replace(consistency="stale", max_staleness_ms=50)
        await world.wait_until(
            "the bound has passed",
            lambda: (node.staleness.staleness_ms(replica, node.clock.now_ns()) or 0) > 50,
        )
        with pytest.raises(StalenessNotMet):
            await world.database(follower).list_documents(bounded, DB, COLLECTION, after=None, limit=10)


async def test_min_index_gives_read_your_writes_on_a_stale_node() -> None:
    async with InProcessCluster() as world:
        await world.create()
        for value in range(10):
            write = world.request()
            body = b'{"_id":"x","v":%d}' % value
            await world.database("n1").put_document(
                write, DB, COLLECTION, "x", body, if_match=None, if_none_match=False
            )
            read = world.request()._replace(consistency="stale", min_index=write.report.indexes)
            page = await world.database(world.ids[value % 3]).list_documents(read, DB, COLLECTION, after=None, limit=1)
            assert page.documents[0].body == body


async def test_the_token_of_a_delete_or_drop_covers_that_write() -> None:
    async with InProcessCluster() as world:
        await world.create()
        await put(world, "n1", "x", 1)
        leader = await world.wait_for_leader(DB)
        follower = next(id for id in world.ids if id != leader)
        database = world.database(follower)
        deletion, drop = world.request(), world.request()
        await database.delete_document(deletion, DB, COLLECTION, "x", if_match=None)
        request = world.request()._replace(consistency="stale", min_index=deletion.report.indexes)
        assert await read(world, follower, "x", request) is None
        await database.drop_collection(drop, DB, COLLECTION)
        request = world.request()._replace(consistency="stale", min_index=drop.report.indexes)
        assert await database.list_collections(request, DB) == []


async def test_the_token_of_a_duplicate_key_error_makes_the_document_visible_to_stale_reads() -> None:
    async with InProcessCluster() as world:
        await world.create()
        await put(world, "n1", "x", 1)
        leader = await world.wait_for_leader(DB)
        follower = next(id for id in world.ids if id != leader)
        refused, items = world.request(), [("x", b'{"_id":"x"}')]
        with pytest.raises(DuplicateKey):
            await world.database("n1").create_documents(refused, DB, COLLECTION, items, atomic=True)
        assert refused.report.indexes
        request = world.request()._replace(consistency="stale", min_index=refused.report.indexes)
        assert await read(world, follower, "x", request) is not None


async def test_a_bulk_is_split_into_commands_and_has_a_result_per_document() -> None:
    async with InProcessCluster() as world:
        await world.create()
        await put(world, "n1", "d7", 0)
        items = [(f"d{n}", b'{"_id":"d%d"}' % n) for n in range(1000)]
        outcomes = await world.database("n2").create_documents(world.request(), DB, COLLECTION, items, atomic=False)
        assert [number for number, outcome in enumerate(outcomes) if not outcome.is_ok] == [7]
        assert outcomes[7].code == "duplicate_key"
        assert len({outcome.revision for outcome in outcomes}) == 1000
        info = await world.database("n3").collection_info(world.request(), DB, COLLECTION)
        assert info.document_count == 1000


async def test_a_keyed_bulk_applies_every_chunk_once() -> None:
    async with InProcessCluster() as world:
        await world.create()
        items = [(f"d{n}", b'{"_id":"d%d"}' % n) for n in range(500)]

        async def send(on: str) -> list[Outcome]:
            request = world.request(key="bulk", print_of=b"x")
            return await world.database(on).create_documents(request, DB, COLLECTION, items, atomic=False)

        first, second = await send("n1"), await send("n2")
        assert [outcome.revision for outcome in first] == [outcome.revision for outcome in second]
        assert all(outcome.replayed for outcome in second)
        record = await world.database("n3").get_request_status(world.request(), DB, "bulk")
        assert record.outcome.is_ok
        with pytest.raises(KeyReused):
            await put(world, "n1", "x", 1, key="bulk", print_of=b"y")


async def test_a_callers_key_never_collides_with_a_chunk_key() -> None:
    async with InProcessCluster() as world:
        await world.create()
        await put(world, "n1", "x", 1, key="bulk#1", print_of=b"x")
        items = [(f"d{n}", b'{"_id":"d%d"}' % n) for n in range(300)]
        request = world.request(key="bulk", print_of=b"y")
        outcomes = await world.database("n1").create_documents(request, DB, COLLECTION, items, atomic=False)
        assert {outcome.code for outcome in outcomes} == {"ok"}


async def test_atomic_bulk_is_all_or_nothing() -> None:
    async with InProcessCluster() as world:
        await world.create()
        database = world.database("n1")
        await put(world, "n1", "d3", 0)
        items = [(f"d{n}", b'{"_id":"d%d"}' % n) for n in range(5)]
        with pytest.raises(DuplicateKey, match="d3"):
            await database.create_documents(world.request(), DB, COLLECTION, items, atomic=True)
        assert await get(world, "n2", "d0") is None
        large = [("big", bytes(ATOMIC_BATCH_BYTES_MAX + 1))]
        with pytest.raises(TooLarge):
            await database.create_documents(world.request(), DB, COLLECTION, large, atomic=True)


async def test_a_dropped_database_is_gone_everywhere_and_its_name_can_be_used_again() -> None:
    async with InProcessCluster() as world:
        await world.create()
        await put(world, "n1", "x", 1)
        group = world.processes[world.ids[0]].directory.database_replica(DB).group  # type: ignore[union-attr]
        await world.database("n2").drop_database(world.request(), DB)
        with pytest.raises(NotFound):
            await get(world, "n3", "x")
        await world.wait_until(
            "no node hosts the group", lambda: all(group not in p.node.replicas for p in world.processes.values())
        )
        await world.create()
        assert await world.database("n1").list_collections(world.request(), DB) == []


@pytest.mark.parametrize("options", [{}, {"parts": 2}])
async def test_a_recreated_database_is_immediately_usable_on_every_node(options: dict[str, object]) -> None:
    """No node still routes requests to the groups of the dropped database."""
    async with InProcessCluster() as world:
        await world.database("n1").create_database(world.request(), DB, options)
        for _ in range(3):
            await world.database("n1").drop_database(world.request(), DB)
            assert [process.directory.database_record(DB) for process in world.processes.values()] == [None] * 3
            await world.database("n1").create_database(world.request(), DB, options)
            for node in world.ids:
                assert (await put(world, node, node, 1)).created


@pytest.mark.parametrize("options", [{}, {"parts": 2}])
async def test_a_node_that_missed_a_database_recreation_uses_the_new_database(
    options: dict[str, object],
) -> None:
    """A MongoDB client treats a missing database as empty."""
    async with InProcessCluster() as world:
        await recreate_without_n3(world, options, options)
        await world.database("n1").create_collection(world.request(key="new"), DB, "new", {})
        reading = asyncio.ensure_future(world.database("n3").list_collections(world.request(), DB))
        item = BulkItem("a", insert_step("a", b'{"_id":"a"}'), None, 11)
        writing = asyncio.gather(
            world.database("n3").write_bulk(world.request(), DB, "new", [item], mode=BulkMode.ORDERED, bytes_max=100),
            world.database("n3").create_document(world.request(), DB, "new", "b", b'{"_id":"b"}'),
        )
        await asyncio.sleep(0)
        world.hub.heal()
        assert [info.name for info in await reading] == ["new"]
        await writing
        assert (await world.database("n1").collection_info(world.request(), DB, "new")).document_count == 2


async def recreate_without_n3(world: InProcessCluster, before: dict[str, object], after: dict[str, object]) -> None:
    """Partition n3, and then drop and recreate the database on the other nodes."""
    await world.database("n1").create_database(world.request(), DB, before)
    await world.wait_until("n3 knows it", lambda: world.processes[NodeId("n3")].directory.database_record(DB))
    await world.database("n3").list_collections(world.request(), DB)
    for other in world.ids[:2]:
        world.hub.cut(NodeId("n3"), other)
    await world.database("n1").drop_database(world.request(key="drop"), DB)
    await world.database("n1").create_database(world.request(key="create"), DB, after)


@pytest.mark.parametrize("options", [{}, {"parts": 2}])
async def test_an_update_on_a_node_that_missed_a_recreation_searches_the_new_database(
    options: dict[str, object],
) -> None:
    """An upsert must not add a second document because the old database has none."""
    kinds = [{"upsert": True}, {}, {"multi": True}]
    if not options:
        kinds += [{"upsert": True, "multi": True}, {"upsert": True, "multi": True, "atomic": True}]
    async with InProcessCluster() as world:
        await recreate_without_n3(world, {}, options)
        for number in range(len(kinds)):
            await put(world, "n1", f"d{number}", number)
        change = world.database("n3").change_documents
        changing = asyncio.gather(
            *[
                change(world.request(key=f"k{v}"), DB, COLLECTION, UpdateSpec(filter={"v": v}, update=SET, **kind))
                for v, kind in enumerate(kinds)
            ]
        )
        await asyncio.sleep(0)
        world.hub.heal()
        assert [(changed.modified, changed.upserted_id) for changed in await changing] == [(1, None)] * len(kinds)


@pytest.mark.parametrize(("before", "after"), [({}, {"parts": 2}), ({"parts": 2}, {})])
async def test_every_kind_of_write_finds_a_database_recreated_during_a_partition(
    before: dict[str, object], after: dict[str, object]
) -> None:
    async with InProcessCluster() as world:
        await recreate_without_n3(world, before, after)
        await world.database("n1").create_collection(world.request(key="unwanted"), DB, "unwanted", {})
        await put(world, "n1", "old", 1)
        away = world.database("n3")
        write = TransactionWrite(COLLECTION, BulkItem("d", insert_step("d", b'{"_id":"d"}'), None, 11))
        patch = partial(away.patch_document, kind=ChangeKind.MERGE_PATCH, if_match=None, bytes_max=100)
        writing = asyncio.gather(
            put(world, "n3", "a", 1),
            put(world, "n3", "b", 1, key="b"),
            away.create_documents(world.request(), DB, COLLECTION, [("c", b'{"_id":"c"}')], atomic=False),
            away.commit_transaction(world.request(), DB, [], [write], bytes_max=100),
            patch(world.request(), DB, COLLECTION, "old", body={"v": 2}),
            away.drop_collection(world.request(), DB, "unwanted"),
            away.enable_change_log(world.request(), DB, old=None, keep_ms=None),
        )
        await asyncio.sleep(0)
        world.hub.heal()
        await writing
        collections = await away.list_collections(world.request(), DB)
        assert [(info.name, info.document_count) for info in collections] == [(COLLECTION, 5)]


async def test_a_node_without_a_replica_finds_a_database_recreated_during_a_partition() -> None:
    async with InProcessCluster(count=4) as world:
        hosts = await create_on_three_nodes(world)
        (away,) = set(world.ids) - set(hosts)
        await put(world, away, "old", 1)
        for other in hosts:
            world.hub.cut(away, other)
        await world.database(hosts[0]).drop_database(world.request(key="drop"), DB)
        await world.database(hosts[0]).create_database(world.request(key="create"), DB, {})
        item = BulkItem("a", insert_step("a", b'{"_id":"a"}'), None, 11)
        writing = asyncio.gather(
            world.database(away).write_bulk(
                world.request(), DB, COLLECTION, [item], mode=BulkMode.ORDERED, bytes_max=100
            ),
            put(world, away, "b", 1),
        )
        await asyncio.sleep(0)
        world.hub.heal()
        await writing
        assert (await world.database(away).collection_info(world.request(), DB, COLLECTION)).document_count == 2


@pytest.mark.parametrize("options", [{}, {"parts": 2}])
async def test_a_bulk_does_not_continue_in_a_recreated_database(
    options: dict[str, object], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression test: lines lost with the first database were reported as done, and the rest went to the second."""
    monkeypatch.setattr("raftdoc.database.writes.bulk.CHUNK_DOCUMENTS", 4)
    items = [BulkItem(id, insert_step(id, b'{"_id":%d}' % id), None, 9) for id in range(8)]
    write, start, sent = Router.write, Router.start_write, []

    async def recreate_database() -> None:
        await database.drop_database(world.request(), DB)
        await database.create_database(world.request(), DB, options)
        await database.create_collection(world.request(), DB, COLLECTION, {})

    async def recreate_before_responding(sending: Awaitable[Outcome], command: bytes) -> Outcome:
        outcome = await sending
        if command[1] in (Op.WRITE_MANY, Op.DECIDE) and not sent:
            sent.append(command)
            await recreate_database()
        return outcome

    async with InProcessCluster(1) as world:
        database = world.database("n1")
        await database.create_database(world.request(), DB, options)
        bulk = partial(database.write_bulk, mode=BulkMode.ORDERED, bytes_max=100)
        monkeypatch.setattr(
            Router, "write", lambda *given, **more: recreate_before_responding(write(*given, **more), given[2])
        )
        monkeypatch.setattr(
            Router, "start_write", lambda *given, **more: recreate_before_responding(start(*given, **more), given[2])
        )
        first = await bulk(world.request(key="k"), DB, COLLECTION, items)
        assert [result.code for result in first.results] == ["ok"] * 4 + ["database_not_found"] * 4
        assert (await database.collection_info(world.request(), DB, COLLECTION)).document_count == 0
        assert (await bulk(world.request(key="k"), DB, COLLECTION, items)).is_ok
        assert (await database.collection_info(world.request(), DB, COLLECTION)).document_count == len(items)


async def test_a_database_drop_that_times_out_reports_applied() -> None:
    async with InProcessCluster(count=5) as world:
        hosts = await create_on_three_nodes(world)
        alive = next(id for id in world.ids if id not in hosts)
        for id in hosts[:2]:
            await world.stop(id)
        with pytest.raises(DeadlineExceeded) as late:
            await world.database(alive).drop_database(world.request(timeout_ms=2000), DB)
        assert late.value.outcome == "applied"
        with pytest.raises(NotFound):
            await put(world, alive, "x", 1)


async def test_a_database_creation_that_times_out_reports_applied() -> None:
    async with InProcessCluster(count=5) as world:
        hosts = await create_on_three_nodes(world)
        # The next database is placed first on the nodes that have no replica yet.
        others = [world.processes[id].persister for id in world.ids if id not in hosts]
        for persister in others:
            persister.is_stuck = True
        alive = world.database(hosts[0])
        with pytest.raises(DeadlineExceeded) as late:
            await alive.create_database(world.request(timeout_ms=2000), "other", {})
        assert late.value.outcome == "applied"
        assert "other" in [info.name for info in await alive.list_databases(world.request())]
        for persister in others:
            persister.resume_writes()


@pytest.mark.parametrize("is_answer_lost", [False, True])
async def test_a_drop_succeeds_if_another_node_finishes_it_first(is_answer_lost: bool) -> None:
    async with InProcessCluster() as world:
        await world.create()
        process = world.processes[NodeId("n1")]
        record = process.directory.catalog.databases[DB]
        router, components = world.router("n1"), world.database("n1").components
        catalog = DatabaseCatalog(replace(components.services, router=router), components.views, len(world.ids), 100)
        await world.database("n2").drop_database(world.request(), DB)
        await world.wait_until("n1 has let it go", lambda: record.group not in process.node.replicas)
        if is_answer_lost:
            # Simulate that this node still had a replica when the drop began.
            record = record._replace(replicas=())
            attempt = router._attempt

            def raise_outcome_unknown(*_: object) -> None:
                router._attempt = attempt  # type: ignore[method-assign]
                raise OutcomeUnknown("the replica here was dropped")

            router._attempt = raise_outcome_unknown  # type: ignore[assignment]
        await catalog.finish_drop(record, world.request().deadline_ns)


async def test_a_name_held_by_an_unfinished_drop_is_reported_as_being_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    """The database is no longer listed, so its name looks free to a restore."""

    async def never_finish(*_: object) -> None:
        """Never finish the drop, as if the group had no leader."""

    monkeypatch.setattr(DatabaseCatalog, "finish_drop", never_finish)
    async with InProcessCluster(1) as world:
        database = world.database("n1")
        await world.create(DB)
        await world.create("new")
        await database.drop_database(world.request(), DB)
        with pytest.raises(Conflict, match=f"{DB} is still being deleted"):
            await database.create_database(world.request(), DB, {})
        with pytest.raises(Conflict, match=f"{DB} is still being deleted"):
            await database.rename_database(world.request(), "new", DB)


async def create_on_three_nodes(world: InProcessCluster) -> list[NodeId]:
    """Create the database on three of the nodes, and return those nodes."""
    await world.database("n1").create_database(world.request(), DB, {})
    return list(world.processes[NodeId("n1")].directory.catalog.databases[DB].replicas)


async def test_creating_a_database_twice_is_no_error_and_options_are_not_ignored() -> None:
    async with InProcessCluster() as world:
        created, info = await world.database("n1").create_database(world.request(), DB, {})
        again, same = await world.database("n2").create_database(world.request(), DB, {})
        assert (created.created, again.created) == (True, False)
        assert info == same
        with pytest.raises(UnknownOption):
            await world.database("n3").create_database(world.request(), "other", {"shards": 3})


async def test_no_data_is_lost_when_all_nodes_restart_together() -> None:
    async with InProcessCluster() as world:
        await world.create()
        outcomes = [await put(world, "n1", f"d{n}", n) for n in range(50)]
        for id in list(world.ids):
            await world.stop(id)
        for id in world.ids:
            await world.start(id)
        for number, outcome in enumerate(outcomes):
            found = await get(world, world.ids[number % 3], f"d{number}")
            assert found is not None
            assert found.revision == outcome.revision


async def test_replicas_with_equal_applied_index_have_equal_digests() -> None:
    async with InProcessCluster() as world:
        await world.create()
        await asyncio.gather(*(put(world, world.ids[n % 3], f"d{n % 20}", n, key=f"k{n % 50}") for n in range(60)))
        replicas = [process.directory.database_replica(DB) for process in world.processes.values()]
        await world.wait_until(
            "all have applied the same", lambda: len({r.machine.applied_index for r in replicas if r}) == 1
        )
        digests = [replica.machine.digest() for replica in replicas if replica]  # type: ignore[attr-defined]
        assert digests[0] == digests[1] == digests[2]


async def test_the_catalog_finishes_a_drop_that_its_node_left_half_done() -> None:
    async with InProcessCluster() as world:
        await world.create()
        router = world.router("n1")
        command = commands.drop_database(DB)
        await router.write(CATALOG_GROUP, command, world.request().deadline_ns, has_key=False)
        await world.wait_until(
            "the catalog forgets the database",
            lambda: all(DB not in p.directory.catalog.databases for p in world.processes.values()),
        )


async def test_a_flush_that_ends_while_the_node_stops_adds_nothing_to_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """The log writer has stopped by then. The frame would stay unwritten, and the log would get no closing frame."""
    async with InProcessCluster(1) as world:
        (process,) = world.processes.values()
        relocations: list[int] = []
        monkeypatch.setattr(process.log, "relocate", relocations.append)
        await process.maintenance._flush_and_truncate()
        assert len(relocations) == 1
        process.node.close()
        await process.maintenance._flush_and_truncate()
        assert len(relocations) == 1
