"""A node erases deleted data from its files in bounded time, and a replica that has left its region immediately."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from random import Random
from string import ascii_lowercase

import orjson
import pytest

from raftdoc.database import erasure
from raftdoc.database.statements.plan import ReturnDocument, UpdateSpec
from raftdoc.errors import DiskFull
from raftdoc.ids import NodeId
from raftdoc.placement import PlacementPolicy
from raftdoc.query import spill
from raftdoc.query.context import QueryBudget
from raftdoc.query.reads.paging import RemainingRows
from raftdoc.query.spool import Spool
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.statemachine.indexes.records import ERASED_FAILURE_MESSAGE
from raftdoc.storage.data_directory import ErasureRecord
from raftdoc.storage.log.log import LogRecord, PendingWrite, SharedLog
from raftdoc.storage.rocksdb import RocksEngine
from tests.database.virtual_time import let_pass
from tests.database.world import DayOffsetClock, InProcessCluster
from tests.storage.log.damage import read_files

SECRET = b"passport number"
N1 = NodeId("n1")


async def list_leaving(world: InProcessCluster) -> list[tuple[str | None, str | None]]:
    findings = (await world.database("n2").diagnostics.health.evaluate(world.request())).findings
    return [(each.node, each.database) for each in findings if each.code == "data_leaving"]


async def create_and_put(world: InProcessCluster, name: str, value: bytes, **options: object) -> None:
    database = world.database("n1")
    await database.create_database(world.request(), name, options, PlacementPolicy(replicas=1, regions=("eu",)))
    body = b'{"_id":"a","v":"%s"}' % value
    await database.put_document(world.request(), name, "orders", "a", body, if_match=None, if_none_match=False)


@pytest.mark.parametrize(("options", "is_restarted"), [({}, False), ({"parts": 2}, True)])
async def test_data_is_reported_as_leaving_until_no_file_has_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: dict[str, object], is_restarted: bool
) -> None:
    monkeypatch.setattr(erasure, "ROUND_PAUSE_S", 0)
    async with InProcessCluster(3, localities=("eu", "us", "us"), segments=tmp_path) as world:
        member = world.members[N1]
        await create_and_put(world, "shop", SECRET, **options)
        await create_and_put(world, "other", b"stays")
        records = world.processes[N1].directory.catalog.databases
        leaving, staying = (tmp_path / N1 / f"{records[name].group}-1-1" for name in ("shop", "other"))
        groups = records["shop"].groups
        for folder in (leaving, staying):
            folder.mkdir(parents=True)
        assert await list_leaving(world) == []
        await world.database("n1").change_placement(world.request(), "shop", {"regions": ("us",)})
        assert await list_leaving(world) == [(N1, "shop")]
        if is_restarted:
            await world.wait_until("it has moved", lambda: world.node(N1).replicas.keys().isdisjoint(groups), 60)
            await world.stop(N1)
            assert leaving.exists() or member.erasure.groups
            await world.start(N1)
            await world.wait_until("it is back", lambda: world.node("n2").is_peer_responsive(N1))
        async with asyncio.timeout(60):
            while await list_leaving(world):  # noqa: ASYNC110  # virtual time
                await asyncio.sleep(0.01)
        assert not any(SECRET in content for content in read_files(member.files))
        assert not any(SECRET in value for _, value in member.engine.scan(b"", b"\xff" * 9))
        assert (leaving.exists(), staying.exists(), member.erasure.groups) == (False, True, set())
        assert any(b"stays" in content for content in read_files(member.files))


@pytest.mark.parametrize(("region", "kept_count"), [("us", 0), ("eu", 1)])
async def test_temporary_files_of_cursors_are_closed_only_if_the_data_must_leave_the_region(
    monkeypatch: pytest.MonkeyPatch, region: str, kept_count: int
) -> None:
    monkeypatch.setattr(spill._MemoryFile, "is_on_disk", True)
    async with InProcessCluster(3, localities=("eu", "us", "us")) as world:
        await create_and_put(world, "shop", SECRET)
        await world.join("n4", locality="eu")
        database = world.database(N1)
        group = world.processes[N1].directory.catalog.databases["shop"].group
        budget = QueryBudget()
        with database.open_spill("") as budget.spill:
            rows = RemainingRows(Spool(budget))
        database.results.add_rows(Request(0, RequestReport(group=group)), rows)
        await database.change_placement(world.request(), "shop", {"regions": (region,)})
        await database.drain_member(world.request(), N1, undo=False)
        await world.wait_until("it has moved", lambda: group not in world.node(N1).replicas, 60)
        await world.wait_until("it is erased", lambda: not database.diagnostics.health.list_unerased_groups())
        assert len(database.results) == kept_count


async def test_data_is_reported_as_leaving_while_its_compaction_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    attempts = []

    def fail(ranges: object) -> Iterator[None]:
        attempts.append(ranges)
        yield
        raise DiskFull("no space for a compaction")

    async with InProcessCluster(3, localities=("eu", "us", "us")) as world:
        await create_and_put(world, "shop", SECRET)
        with monkeypatch.context() as patch:
            patch.setattr(world.members[N1].engine, "erase", fail)
            await world.database(N1).change_placement(world.request(), "shop", {"regions": ("us",)})
            await world.wait_until("it has tried again", lambda: len(attempts) > 1, 60)
            assert await list_leaving(world) == [(N1, "shop")]
        await world.wait_until("it is erased", lambda: not world.members[N1].erasure.groups, 60)
        assert await list_leaving(world) == []


async def test_cluster_without_regions_erases_nothing() -> None:
    async with InProcessCluster(1) as world:
        await world.create("shop")
        await world.database("n1").drop_database(world.request(), "shop")
        assert world.database("n1").diagnostics.health.list_unerased_groups() == []


async def test_data_is_reported_as_leaving_a_node_whose_catalog_lacks_the_new_placement() -> None:
    async with InProcessCluster(4, localities=("eu", "us", "us", "us")) as world:
        database = world.database("n2")
        await database.create_database(world.request(), "shop", {}, PlacementPolicy(replicas=4))
        catalog = world.processes[N1].directory.catalog
        await world.wait_until("it has a replica", lambda: len(world.node(N1).replicas) == 2)
        world.processes[N1].persister.is_stuck = True
        await world.wait_until("it has handed over", lambda: database.catalog_leader()[0] not in (None, N1))
        await database.change_placement(world.request(), "shop", {"regions": ("us",), "replicas": 3})
        assert await list_leaving(world) == [(N1, "shop")]
        assert not catalog.databases["shop"].policy.regions


async def test_erasure_is_recorded_before_the_tombstone_is_written(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a crash in between would leave the data in the log, and no trace of the replica."""
    append, recorded = SharedLog.append, []

    def check_and_append(log: SharedLog, records: Sequence[LogRecord]) -> PendingWrite:
        recorded.extend([each.group in world.members[N1].erasure.groups for each in records if each.tombstone])
        return append(log, records)

    async with InProcessCluster(3, localities=("eu", "us", "us")) as world:
        await create_and_put(world, "shop", SECRET)
        monkeypatch.setattr(SharedLog, "append", check_and_append)
        await world.database(N1).change_placement(world.request(), "shop", {"regions": ("us",)})
        await world.wait_until("it has left", lambda: recorded, 60)
        assert recorded == [True]


def find_places(world: InProcessCluster, root: Path, marker: bytes) -> set[str]:
    """Return the kinds of file that contain `marker` on any node."""
    found = {"log" for member in world.members.values() if any(marker in each for each in read_files(member.files))}
    for path in root.rglob("*"):
        with suppress(FileNotFoundError, IsADirectoryError):
            if marker in path.read_bytes():
                found.add("search" if "derived" in path.parts else path.suffix or path.name.partition("-")[0])
    return found


@pytest.mark.extended
@pytest.mark.parametrize("options", [{}, {"parts": 2}], ids=["unsharded", "sharded"])
async def test_deleted_customer_leaves_every_file_of_an_idle_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: dict[str, object]
) -> None:
    pytest.importorskip("tantivy")
    monkeypatch.setattr(erasure, "ROUND_PAUSE_S", 0)
    for name in ("LAG_MS_MAX", "CLOCK_CHECK_INTERVAL_MS"):
        monkeypatch.setattr(erasure, name, 200)
    # Random letters do not compress. The customer that stays proves that the search still sees such text in the end.
    gone, stays, gone_id = ("".join(Random(seed).choices(ascii_lowercase, k=16)) for seed in range(3))
    clock = DayOffsetClock()
    world = InProcessCluster(3, clock=clock, segments=tmp_path / "derived")
    with ExitStack() as engines:
        for id, member in world.members.items():
            member.engine = engines.enter_context(closing(RocksEngine(tmp_path / id)))  # type: ignore[assignment]
        async with world:
            database = world.database(N1)

            async def pass_days(count: int) -> None:
                clock.days += count
                now_ms = clock.wall_ms()
                if count >= 7:
                    records = world.members.values()
                    await world.wait_until("a round", lambda: all(each.erasure.erased_ms >= now_ms for each in records))
                await let_pass(2)

            await database.create_database(world.request(), "shop", options)
            await database.enable_change_log(world.request(), "shop", old=True, keep_ms=None)
            for index in ({"fields": {"name": 1}, "unique": True}, {"fields": {"name": "text"}}):
                await database.create_index(world.request(), "shop", "people", index)
            await let_pass(1)
            names = {gone_id: gone, "b": stays} | {f"c{number}": f"other{number}" for number in range(20)}
            documents = [(id, orjson.dumps({"_id": id, "name": name})) for id, name in names.items()]
            await database.create_documents(world.request(), "shop", "people", documents, atomic=False)
            await let_pass(1)
            for member in world.members.values():
                member.engine.compact([erasure.ALL_KEYS])
            assert find_places(world, tmp_path, gone.encode()) >= {"log", ".sst", "search"}
            # The idempotency record of this request stores the document.
            delete = UpdateSpec(filter={"name": gone}, is_delete=True, answer=ReturnDocument.BEFORE)
            await database.change_documents(world.request(key="erase"), "shop", "people", delete)
            await pass_days(2)
            await pass_days(7)
            assert find_places(world, tmp_path, gone.encode()) == set()
            await pass_days(7)
            assert find_places(world, tmp_path, gone_id.encode()) == set()
            assert find_places(world, tmp_path, stays.encode()) >= {".sst", "search"}


async def test_log_is_erased_while_a_member_is_down_and_restarts_do_not_postpone_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(erasure, "LAG_MS_MAX", 100)
    clock = DayOffsetClock()
    async with InProcessCluster(3, clock=clock) as world:
        await world.create("shop")
        await world.stop(NodeId("n3"))
        database, body = world.database(N1), b'{"_id":"a","v":"%s"}' % SECRET
        for each in (body, b'{"_id":"a"}'):
            await database.put_document(world.request(), "shop", "c", "a", each, if_match=None, if_none_match=False)
        member, before = world.members[N1], world.members[N1].erasure
        await world.stop(N1)
        assert any(SECRET in content for content in read_files(member.files))
        clock.days += 8
        await world.start(N1)
        await world.wait_until("it is erased", lambda: member.erasure != before)
        assert not any(SECRET in content for content in read_files(member.files))
        await world.start(NodeId("n3"))
        group = world.processes[N1].directory.catalog.databases["shop"].group
        machines = lambda: {world.node(id).replicas[group].machine.applied_index for id in world.ids}  # noqa: E731
        await world.wait_until("it has caught up", lambda: len(machines()) == 1)


async def test_round_waits_for_a_member_that_is_down_briefly(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (("LAG_MS_MAX", 100), ("CLOCK_CHECK_INTERVAL_MS", 100), ("ROUND_PAUSE_S", 0)):
        monkeypatch.setattr(erasure, name, value)
    clock = DayOffsetClock()
    async with InProcessCluster(3, clock=clock) as world:
        await world.create("shop")
        await world.stop(NodeId("n3"))
        body = b'{"_id":"a"}'
        await world.database(N1).put_document(
            world.request(), "shop", "c", "a", body, if_match=None, if_none_match=False
        )
        group = world.processes[N1].directory.catalog.databases["shop"].group
        (leader,) = (id for id in ("n1", "n2") if world.node(id).replicas[group].is_leader)
        member, flushes = world.members[NodeId(leader)], world.node(leader).metrics.flushes
        before, flush_count = member.erasure, flushes.value
        clock.days += 7
        await world.wait_until("two attempts", lambda: flushes.value > flush_count + 2 or member.erasure != before)
        assert member.erasure == before
        await world.start(NodeId("n3"))
        await world.wait_until("it is erased", lambda: member.erasure.erased_ms != before.erased_ms)


async def test_round_resumes_in_the_tables_after_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(erasure, "LAG_MS_MAX", 1)
    clock, starts = DayOffsetClock(), list[bytes]()

    def erase(ranges: Sequence[tuple[bytes, bytes]]) -> Iterator[bytes | None]:
        starts.append(ranges[0][0])
        if len(starts) == 1:
            yield b"half"
            raise DiskFull("no space")

    async with InProcessCluster(1, clock=clock) as world:
        member = world.members[N1]
        monkeypatch.setattr(member.engine, "erase", erase)
        for count in (1, 2):
            await world.stop(N1)
            before = member.erasure
            clock.days += 7 if count == 1 else 1
            await world.start(N1)
            await world.wait_until("progress", lambda: member.erasure != before)  # noqa: B023
        assert starts == [b"", b"half"]
        # What was deleted during the round may still be in the first half.
        assert member.erasure == ErasureRecord(set(), before.resume[0])


async def test_node_that_could_not_save_its_progress_reports_and_erases_its_removed_replicas() -> None:
    async with InProcessCluster(3, localities=("eu", "us", "us")) as world:
        await create_and_put(world, "shop", SECRET)
        member, group = world.members[N1], world.processes[N1].directory.catalog.databases["shop"].group
        await world.database(N1).change_placement(world.request(), "shop", {"regions": ("us",)})
        await world.wait_until("it has moved", lambda: group not in world.node(N1).replicas, 60)
        await world.stop(N1)
        member.erasure = ErasureRecord(None, 0)
        await world.start(N1)
        assert world.database(N1).diagnostics.health.list_unerased_groups() == [group]
        await world.wait_until("it is erased", lambda: member.erasure.groups == set(), 60)
        assert not any(SECRET in content for content in read_files(member.files))


@pytest.mark.parametrize("options", [{}, {"parts": 2}])
async def test_failure_of_an_index_stops_quoting_deleted_documents(
    monkeypatch: pytest.MonkeyPatch, options: dict[str, object]
) -> None:
    for name in ("LAG_MS_MAX", "CLOCK_CHECK_INTERVAL_MS"):
        monkeypatch.setattr(erasure, name, 100)
    clock = DayOffsetClock()
    async with InProcessCluster(1, clock=clock) as world:
        database, member = world.database(N1), world.members[N1]
        await database.create_database(world.request(), "shop", options)
        documents = [(id, orjson.dumps({"_id": id, "v": SECRET.decode()})) for id in ("ada@example.org", "b", "c")]
        await database.create_documents(world.request(), "shop", "people", documents, atomic=False)
        await database.create_index(world.request(), "shop", "people", {"fields": {"v": 1}, "unique": True})
        await let_pass(3)
        (index,) = await database.list_indexes(world.request(), "shop", "people")
        assert SECRET.decode() in index.info.failure
        for id, _ in documents:
            await database.delete_document(world.request(), "shop", "people", id, if_match=None)
        before = member.erasure
        clock.days += 8
        await world.wait_until("a round", lambda: member.erasure.erased_ms != before.erased_ms)
        (index,) = await database.list_indexes(world.request(), "shop", "people")
        assert (index.info.definition.state, index.info.failure) == ("failed", ERASED_FAILURE_MESSAGE)
        assert not any(SECRET in value for _, value in member.engine.scan(*erasure.ALL_KEYS))
        assert not any(SECRET in content for content in read_files(member.files))
