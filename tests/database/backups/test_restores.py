"""A restored database replaces an earlier one, whose ETags and idempotency keys must not match it by accident."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing
from inspect import isawaitable

import pytest

from raftdoc.cluster.members import status
from raftdoc.database.catalog.janitor import Janitor
from raftdoc.database.database import Database
from raftdoc.database.files.layout import CHUNKS, UPKEEP
from raftdoc.database.indexes import driver
from raftdoc.document import parse_document
from raftdoc.errors import Conflict, DeadlineExceeded, KeyExpired, NoLeader, NotFound, Unfinished
from raftdoc.ids import CATALOG_GROUP, GroupId, Index, NodeId
from raftdoc.limits import SCAN_SLICE_BYTES
from raftdoc.routing.directory import database_machine
from raftdoc.routing.requests import Request
from raftdoc.statemachine.checksum import Checksum, combine_checksums
from tests.database.world import InProcessCluster
from tests.node.lost_messages import has_catalog_entries, lose_messages

ABOVE = Index(1 << 32)


async def _note_restore(world: InProcessCluster, node: str = "n1", above: Index | None = ABOVE) -> None:
    await world.database(node).record_restore(world.request(), "new", {"of": "shop"}, above)


async def test_revisions_in_a_restored_database_exceed_those_of_the_original() -> None:
    async with InProcessCluster(3) as world:
        await world.create("new")
        database, request = world.database("n2"), world.request()
        await database.record_restore(request, "new", {}, ABOVE)
        request = world.request()
        outcome = await database.put_document(
            request, "new", "orders", "1", b'{"_id":"1"}', if_match=None, if_none_match=False
        )
        assert outcome.revision >> 20 > ABOVE
        (token,) = request.report.indexes
        assert token[1] < ABOVE, "a session token is an index of the log"
        reading = world.request()._replace(min_index=request.report.indexes)
        found = world.database("n3").get_document(reading, "new", "orders", "1")
        stored = await found if isawaitable(found) else found
        assert stored is not None
        assert stored.revision == outcome.revision
        many = world.request()
        await database.create_documents(many, "new", "orders", [("2", b'{"_id":"2"}')], atomic=False)
        assert many.report.indexes[0][1] < ABOVE
        with pytest.raises(Conflict):
            await _note_restore(world)


async def test_revisions_are_not_reused_when_a_database_is_dropped_and_recreated() -> None:
    async with InProcessCluster(1) as world:
        database, revisions = world.database("n1"), []
        for parts in (1, 1, 2, 2):
            await database.create_database(world.request(), "shop", {"parts": parts})
            asked = world.request(key="key")
            written = await database.put_document(
                asked, "shop", "orders", "1", b'{"_id":"1"}', if_match=None, if_none_match=False
            )
            revisions.append(written.revision)
            request_status = await database.get_request_status(world.request(), "shop", "key")
            assert (written.revision >> 20) > (request_status.entry or 0) > 0
            await database.drop_database(world.request(), "shop")
        assert sorted(set(revisions)) == revisions


async def test_idempotency_key_older_than_the_restore_is_rejected_as_expired() -> None:
    async with InProcessCluster(1) as world:
        await world.create("new")
        database = world.database("n1")
        await _note_restore(world)
        before = world.request(key="01890000-0000-7000-8000-000000000000")
        with pytest.raises(KeyExpired):
            await database.put_document(before, "new", "c", "1", b'{"_id":"1"}', if_match=None, if_none_match=False)


async def _fill_with_expired_data(world: InProcessCluster, name: str) -> None:
    database = world.database("n1")
    old = b'{"$date":"2020-01-01T00:00:00Z"}'
    for collection, id, body in (
        (UPKEEP, {"$oid": "1" * 24}, b'{"_id":{"$oid":"%b"},"files_id":1,"delete_after":%b}' % (b"1" * 24, old)),
        (CHUNKS, "1", b'{"_id":"1","files_id":1,"n":0}'),
        ("sessions", "1", b'{"_id":"1","at":%b}' % old),
    ):
        await database.create_documents(world.request(), name, collection, [(id, body)], atomic=False)
    await database.create_index(world.request(), name, "sessions", {"fields": {"at": 1}, "expire_after_s": 1})


def _document_counts(world: InProcessCluster, name: str) -> dict[str, int]:
    replica = world.processes[NodeId("n1")].directory.database_replica(name)
    assert replica is not None
    return {info.name: info.document_count for info in database_machine(replica).collections()}


async def test_expiry_and_garbage_collection_are_paused_during_a_restore() -> None:
    """A backup may contain expired data, and the restore compares its contents with the restored database."""

    async with InProcessCluster(1) as world:
        database, keeper = world.database("n1"), world.processes[NodeId("n1")].file_keeper
        for name in ("new", "other"):
            await world.create(name)
        await _note_restore(world)
        for name in ("new", "other"):
            await _fill_with_expired_data(world, name)
            await keeper.collect_garbage(name)
        await world.wait_until("the old session is gone", lambda: not _document_counts(world, "other")["sessions"])
        assert _document_counts(world, "other") == {CHUNKS: 0, UPKEEP: 0, "sessions": 0}
        assert _document_counts(world, "new") == {CHUNKS: 1, UPKEEP: 1, "sessions": 1}
        await database.rename_database(world.request(), "new", "shop")
        await keeper.collect_garbage("shop")
        await world.wait_until("the old session is gone", lambda: not _document_counts(world, "shop")["sessions"])
        assert _document_counts(world, "shop") == {CHUNKS: 0, UPKEEP: 0, "sessions": 0}


async def test_expiry_and_garbage_collection_are_paused_while_the_catalog_may_be_stale(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """After a power cut, a database may have a leader before the catalog shows again that it is being restored."""

    async def skip_catch_up(_: Janitor) -> None:
        pass

    monkeypatch.setattr(driver, "ROUND_INTERVAL_S", 0.001)
    async with InProcessCluster(1) as world:
        process = world.processes[NodeId("n1")]
        await world.create("new")
        replica = process.directory.database_replica("new")
        assert replica is not None
        machine = database_machine(replica)
        monkeypatch.setattr(Janitor, "_catch_up", skip_catch_up)
        process.directory.is_current = False
        await _fill_with_expired_data(world, "new")
        await process.file_keeper.collect_garbage("new")
        # The driver checks for expired documents after each index build.
        for field in ("a", "b"):
            await world.database("n1").create_index(world.request(), "new", "sessions", {"fields": {field: 1}})
            await world.wait_until("it is built", lambda: not machine.index_work.index_builds())
        assert _document_counts(world, "new") == {CHUNKS: 1, UPKEEP: 1, "sessions": 1}
        process.directory.is_current = True
        await world.wait_until("the old session is gone", lambda: not _document_counts(world, "new")["sessions"])


async def test_renamed_database_is_readable_under_its_new_name_on_every_node() -> None:
    async with InProcessCluster(3) as world:
        await world.create("new")
        await world.create("other")
        database = world.database("n1")
        await database.create_document(world.request(), "new", "c", "1", b'{"_id":"1"}')
        with pytest.raises(Conflict, match="there is already a database other"):
            await database.rename_database(world.request(), "new", "other")
        await database.rename_database(world.request(), "new", "shop")
        for node in ("n1", "n2", "n3"):
            found = world.database(node).get_document(world.request(), "shop", "c", "1")
            found = await found if isawaitable(found) else found
            assert found is not None
        with pytest.raises(NotFound):
            await world.database("n3").database_info(world.request(), "new")


async def test_every_node_rejects_writes_under_the_old_name_of_a_database() -> None:
    """The name may belong to another database by then, so the write would go to the wrong database."""
    async with InProcessCluster(3) as world:
        await world.create("shop")
        await world.database("n1").rename_database(world.request(), "shop", "shop-2025")
        for node in ("n2", "n3"):
            with pytest.raises(NotFound):
                await world.database(node).create_document(
                    world.request(), "shop", "c", node, b'{"_id":"%b"}' % node.encode()
                )


async def _block_catalog_entries_on_one_node(
    monkeypatch: pytest.MonkeyPatch, world: InProcessCluster, *, leads: bool, is_quiet: bool = False
) -> tuple[NodeId, NodeId, GroupId]:
    """Make one node drop catalog entries. Return that node, the catalog leader, and the group of `shop`."""
    monkeypatch.setattr(status, "PROPAGATION_WAIT_MS_MAX", 300)
    await world.create("shop")
    await world.database("n1").create_document(world.request(), "shop", "c", "1", b'{"_id":"1"}')
    informed = world.node("n1").replicas[CATALOG_GROUP].core.leader
    deaf = min(set(world.ids) - {informed})
    group, leader = world.database(informed).primary_shard_of("shop"), deaf if leads else informed
    if await world.wait_for_leader("shop") != leader:
        await world.database(informed).transfer_leader(group, leader)
    await world.wait_until(
        "all follow", lambda: {world.node(id).replicas[group].core.leader for id in world.ids} == {leader}
    )
    catalogs = [process.directory.catalog for process in world.processes.values()]
    await world.wait_until("all know the same", lambda: len({catalog.applied_index for catalog in catalogs}) == 1)
    lose_messages(monkeypatch, world.node(deaf), has_catalog_entries)
    if not is_quiet:
        await world.database(informed).create_database(world.request(), "missed", {})
    return deaf, informed, group


async def test_node_that_missed_a_rename_cannot_write_read_or_lead_under_the_old_name(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with InProcessCluster(3) as world:
        deaf, informed, group = await _block_catalog_entries_on_one_node(monkeypatch, world, leads=False)
        await world.database(informed).rename_database(world.request(), "shop", "old")
        with pytest.raises(DeadlineExceeded, match="renamed") as caught:
            await world.database(deaf).create_document(world.request(timeout_ms=300), "shop", "c", "2", b'{"_id":"2"}')
        assert caught.value.outcome == "not_applied"
        with pytest.raises(DeadlineExceeded):
            await world.database(deaf).get_document(world.request(timeout_ms=200), "shop", "c", "1")
        core = world.node(informed).replicas[group].core
        term = core.term
        await world.database(informed).transfer_leader(group, deaf)
        await world.wait_until("it has a new leader", lambda: core.term > term and core.leader is not None)
        assert core.leader != deaf
        monkeypatch.undo()
        await world.wait_until("it knows", lambda: world.database(deaf).primary_shard_of("old") == group)
        await world.database(deaf).create_document(world.request(), "old", "c", "2", b'{"_id":"2"}')


@pytest.mark.parametrize("is_quiet", [False, True])
async def test_rename_is_rejected_if_the_leader_of_the_database_would_miss_it(
    monkeypatch: pytest.MonkeyPatch, is_quiet: bool
) -> None:
    async with InProcessCluster(3) as world:
        deaf, informed, group = await _block_catalog_entries_on_one_node(
            monkeypatch, world, leads=True, is_quiet=is_quiet
        )
        with pytest.raises(NoLeader, match=f"{deaf} may lead shop"):
            await world.database(informed).rename_database(world.request(), "shop", "old")
        assert world.database(informed).primary_shard_of("shop") == group


async def test_database_can_be_renamed_while_a_follower_is_down() -> None:
    async with InProcessCluster(3) as world:
        await world.create("shop")
        leaders = {await world.wait_for_leader("shop"), world.node("n1").replicas[CATALOG_GROUP].core.leader}
        await world.kill(min(set(world.ids) - leaders))
        _, info = await world.database(min(leaders)).rename_database(world.request(), "shop", "old")
        assert info.name == "old"


async def test_database_being_restored_is_unfinished_on_every_node_until_renamed() -> None:
    async with InProcessCluster(3) as world:
        await world.create("new")
        await _note_restore(world, "n2")
        await world.database("n1").create_document(world.request(), "new", "c", "1", b'{"_id":"1"}')
        await _note_restore(world, "n3", above=None)
        for node in ("n1", "n2", "n3"):
            info = await world.database(node).database_info(world.request(), "new")
            assert info.options == {"restoring": {"of": "shop"}}
            with pytest.raises(Unfinished, match="new does not have all its documents yet"):
                await world.database(node).check_not_restoring(world.request(), "new")
        _, info = await world.database("n1").rename_database(world.request(), "new", "shop")
        assert info.options == {}
        await world.database("n1").check_not_restoring(world.request(), "shop")


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("parts", [1, 3])
async def test_every_node_rejects_writes_of_a_superseded_restore_attempt(parts: int) -> None:
    """With five nodes, some have no replica and forward the writes."""
    items = [(id, b'{"_id":%d}' % id) for id in range(20)]
    writes: list[Callable[[Database, Request], Awaitable[object]]] = [
        lambda node, request: node.create_collection(request, "new", "c", {}),
        lambda node, request: node.set_collection_options(request, "new", "c", {"schema": {"type": "object"}}),
        lambda node, request: node.create_index(request, "new", "c", {"fields": {"n": 1}}),
        lambda node, request: node.create_documents(request, "new", "c", items[:10], atomic=False),
        lambda node, request: node.create_documents(request, "new", "c", items[10:], atomic=True),
        lambda node, request: node.drop_index(request, "new", "c", "n_1"),
        lambda node, request: node.drop_collection(request, "new", "c"),
        lambda node, request: node.enable_change_log(request, "new", old=None, keep_ms=None),
    ]
    async with InProcessCluster(5) as world:
        await world.database("n1").create_database(world.request(), "new", {"parts": parts})
        for attempt in ("first", "second"):
            await world.database("n1").record_restore(world.request(), "new", {"attempt": attempt}, None)
        for node in map(world.database, world.ids):
            for write in writes:
                with pytest.raises(NotFound) as refusal:
                    await write(node, world.request()._replace(attempt="first"))
                assert refusal.value.what == "database"
                await write(node, world.request()._replace(attempt="second"))


async def test_later_of_two_restore_claims_in_one_log_entry_owns_the_database() -> None:
    """The first restore attempt sends its claim twice."""
    async with InProcessCluster(1) as world:
        node = world.database("n1")

        def claim(holder: str, attempt: str) -> Awaitable[None]:
            return node.record_restore(world.request()._replace(attempt=holder), "new", {"attempt": attempt}, None)

        await node.create_database(world.request(), "new", {})
        await claim("none", "b")
        await asyncio.gather(claim("none", "b"), claim("b", "a"))
        with pytest.raises(NotFound):
            await node.create_collection(world.request()._replace(attempt="b"), "new", "c", {})
        await node.create_collection(world.request()._replace(attempt="a"), "new", "c", {})


async def test_checksums_depend_only_on_the_documents_and_not_on_insertion_order() -> None:
    async with InProcessCluster(3) as world:
        for name, numbers in (("one", (1, 2, 3)), ("other", (3, 2, 1)), ("less", (1, 2))):
            await world.create(name)
            for number in numbers:
                document = b'{"_id":%d}' % number
                await world.database("n1").create_document(world.request(), name, "c", number, document)
        one, other, less = [
            await world.database("n2").compute_checksums(world.request(), name) for name in ("one", "other", "less")
        ]
        assert one == other != less
        assert combine_checksums([less["c"], str(_checksum(b'{"_id":3}'))]) == one["c"]
        assert one["c"].endswith("/3/27")


def test_checksum_ignores_the_number_formatting_of_an_older_json_library() -> None:
    stored = b'{"_id":"5e10","a":[1e16,-1.5e300]}'
    assert str(_checksum(stored)) == str(_checksum(parse_document(stored).normal))
    assert parse_document(stored).normal != stored


def _checksum(document: bytes) -> Checksum:
    checksum = Checksum()
    checksum.add(document)
    return checksum


@pytest.mark.parametrize(("collections", "byte_count"), [("abcdefgh", 1), ("aaaaaaaa", SCAN_SLICE_BYTES)])
async def test_checksum_scan_yields_between_small_collections_and_large_documents(
    collections: str, byte_count: int
) -> None:
    """Only when the scan yields does the node check the deadline and give the thread to another query."""
    async with InProcessCluster(1) as world:
        await world.create("shop")
        for number, collection in enumerate(collections):
            document = b'{"_id":%d,"pad":"%b"}' % (number, b"x" * byte_count)
            await world.database("n1").create_document(world.request(), "shop", collection, number, document)
        replica = world.processes[NodeId("n1")].directory.database_replica("shop")
        assert replica is not None
        with closing(database_machine(replica).open_reader()) as reader:
            assert list(reader.compute_checksums()).count(None) >= len(collections)
