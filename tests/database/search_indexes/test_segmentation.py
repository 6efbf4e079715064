"""Which indexes are segmented, and how an upgraded cluster switches its search indexes."""

from __future__ import annotations

import orjson
import pytest

from raftdoc.database.search_indexes.upgrader import ROUND_INTERVAL_S
from raftdoc.errors import Conflict, InvalidQuery, UpgradeUnfinished
from raftdoc.gateway.options.index_specifications import format_index, translate_index_specification
from raftdoc.ids import NodeId
from raftdoc.levels import CLUSTER_VERSION_MAX, Feature
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.storage.segments import SegmentStore
from tests.database.search_indexes.test_text_search import run_query, search_ids
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster

TEXT_INDEX = {"fields": {"t": "text"}}
SEARCH_INDEX = {"name": "default", "fields": {"t": "search"}}


def old_cluster(folder, count=3, lacking=Feature.SEGMENTED_TEXT):
    return InProcessCluster(count, segments=folder, old=["n1"], old_level=lacking - 1)


async def create_shop(world, options=None):
    await world.database("n1").create_database(world.request(), "shop", options or {})
    documents = [(n, orjson.dumps({"_id": n, "t": "仓库已经发货了" if n % 2 else "cafe_bar"})) for n in range(8)]
    await world.database("n1").create_documents(world.request(), "shop", "places", documents, atomic=False)


async def create_index(world, specification, *, by_http=False):
    """Create an index, and return whether it is new, and whether it is segmented."""
    database, request = world.database("n1"), world.request()
    if by_http:
        specification = await database.segment_text_by_default(request, "shop", "places", specification)
    outcome, status = await database.create_index(request, "shop", "places", specification)
    # The build of a text index checks the existing documents in one step.
    await let_pass(1)
    return outcome.created, status.info.definition.segmented


async def finish_upgrade(world):
    await world.stop(NodeId("n1"))
    world.members[NodeId("n1")].is_old = False
    await world.start(NodeId("n1"))
    database = world.database("n1")
    await world.wait_until("all are ready", lambda: database.cluster_status().upgrade == (CLUSTER_VERSION_MAX, ()))
    await database.finish_upgrade(world.request())
    await world.wait_until("n1 has the version", lambda: database.level == CLUSTER_VERSION_MAX)


async def ranked_ids_by_node(world, query="发货"):
    pipeline = [{"$search": {"text": {"query": query, "path": "t"}}}, {"$sort": {"_id": 1}}]
    return [
        [each["_id"] for each in await run_query(world, node, "aggregate", {"pipeline": pipeline})]
        for node in world.ids
    ]


def list_trackers(world):
    machines = [replica.machine for node in world.ids for replica in world.node(node).replicas.values()]
    databases = [each for each in machines if isinstance(each, DatabaseMachine)]
    return [each.derived for machine in databases for each in machine.index_work.search_indexed_collections()]


@pytest.mark.parametrize("options", [{}, {"parts": 2}])
@pytest.mark.parametrize(
    ("feature", "suffix", "query", "ids"),
    [
        (Feature.SEGMENTED_TEXT, "-segmented", "发货", [1, 3, 5, 7]),
        (Feature.NORMALIZED_SEARCH, "-normalized", "bar", [0, 2, 4, 6]),
    ],
    ids=["segmented", "normalized"],
)
async def test_search_index_serves_its_old_analysis_until_every_node_has_built_the_new_one(
    tmp_path, monkeypatch, options, feature, suffix, query, ids
):
    monkeypatch.setattr("raftdoc.cluster.diagnostics.segmentation.DELTA_DOCUMENTS_MAX", 0)
    async with old_cluster(tmp_path, lacking=feature) as world:
        await create_shop(world, options)
        assert await create_index(world, SEARCH_INDEX) == (True, feature > Feature.SEGMENTED_TEXT)
        assert await ranked_ids_by_node(world, query) == [[]] * 3
        await let_pass(2 * ROUND_INTERVAL_S)
        assert not [*tmp_path.rglob(f"*{suffix}")]
        with monkeypatch.context() as stalled:
            stall_successors_on(tmp_path / "n3", suffix, stalled)
            await finish_upgrade(world)
            await let_pass(4 * ROUND_INTERVAL_S)
            assert await ranked_ids_by_node(world, query) == [[]] * 3
            successors = [index for tracker in list_trackers(world) for index in tracker.successors.values()]
        await world.wait_until("the switch", lambda: list_served(world) == successors, 30)
        assert await ranked_ids_by_node(world, query) == [ids] * 3
        await world.wait_until("the last switch", lambda: not any(each.successors for each in list_trackers(world)), 30)
        assert await ranked_ids_by_node(world, query) == [ids] * 3
        folders = {*tmp_path.glob("n2/**/*-normalized/*")}
        await world.kill(NodeId("n2"))
        await world.start(NodeId("n2"))
        assert await ranked_ids_by_node(world, query) == [ids] * 3
        assert folders
        assert all(each.exists() for each in folders)


def list_served(world):
    return [index for tracker in list_trackers(world) for index in tracker.indexes.values()]


async def test_index_that_skips_an_analysis_is_built_again(tmp_path):
    async with old_cluster(tmp_path, 1) as world:
        await create_shop(world)
        await create_index(world, SEARCH_INDEX)
        await finish_upgrade(world)
        await world.database("n1").change_index(world.request(), "shop", "places", "default", {"normalized": True})
        assert await ranked_ids_by_node(world, "bar") == [[0, 2, 4, 6]]


async def test_arabic_analyzer_needs_the_cluster_version(tmp_path):
    async with old_cluster(tmp_path, 1, Feature.NORMALIZED_SEARCH) as world:
        await create_shop(world)
        arabic = SEARCH_INDEX | {"languages": {"t": "arabic"}}
        with pytest.raises(UpgradeUnfinished):
            await create_index(world, arabic)
        await finish_upgrade(world)
        await create_index(world, arabic)
        assert await ranked_ids_by_node(world, "bar") == [[0, 2, 4, 6]]


def stall_successors_on(folder, suffix, monkeypatch):
    """Make the node with this folder unable to write the segments of one analysis."""
    create = SegmentStore.create

    def create_or_fail(store, name):
        created = create(store, name)
        if name.endswith(suffix) and created.startswith(str(folder)):
            store.remove(created)
            raise OSError("no space left")
        return created

    monkeypatch.setattr(SegmentStore, "create", create_or_fail)


async def test_old_text_index_keeps_its_matches_and_is_reported_until_it_is_recreated(tmp_path):
    async def list_findings():
        health = await world.database("n1").components.diagnostics.health.evaluate(world.request())
        return [each.text for each in health.findings if each.code == "text_index_unsegmented"]

    async with old_cluster(tmp_path, 1) as world:
        await create_shop(world)
        assert await create_index(world, TEXT_INDEX, by_http=True) == (True, False)
        await world.database("n1").create_documents(
            world.request(), "shop", "notes", [(1, b'{"_id":1,"t":"\xe2\x82\xac5"}')], atomic=False
        )
        await world.database("n1").create_index(world.request(), "shop", "notes", TEXT_INDEX)
        await let_pass(2)
        assert await list_findings() == []
        await finish_upgrade(world)
        assert await create_index(world, TEXT_INDEX, by_http=True) == (False, False)
        with pytest.raises(Conflict, match="exists, and is not segmented"):
            await create_index(world, TEXT_INDEX | {"segmented": True})
        await let_pass(2)
        assert await search_ids(world, "n1", "发货") == []
        (finding,) = await list_findings()
        assert "shop/places" in finding
        await world.database("n1").drop_index(world.request(), "shop", "places", "t_text")
        assert await create_index(world, TEXT_INDEX, by_http=True) == (True, True)
        assert await create_index(world, TEXT_INDEX) == (False, True)
        assert await search_ids(world, "n1", "发货") == [1, 3, 5, 7]
        await let_pass(2)
        assert await list_findings() == []


async def test_segmentation_and_its_analyzers_need_the_cluster_version(tmp_path):
    async with old_cluster(tmp_path, 1) as world:
        await create_shop(world)
        database, cjk = world.database("n1"), {"languages": {"t": "cjk"}}
        for specification in (
            TEXT_INDEX | {"segmented": True},
            TEXT_INDEX | {"default_language": "zh"},
            SEARCH_INDEX | cjk,
        ):
            with pytest.raises(UpgradeUnfinished):
                await create_index(world, specification)
        await create_index(world, SEARCH_INDEX)
        with pytest.raises(UpgradeUnfinished):
            await database.change_index(world.request(), "shop", "places", "default", cjk)
        await finish_upgrade(world)
        await world.database("n1").change_index(world.request(), "shop", "places", "default", cjk)
        assert await ranked_ids_by_node(world) == [[1, 3, 5, 7]]
        with pytest.raises(InvalidQuery, match="always segmented"):
            await create_index(world, SEARCH_INDEX | {"segmented": False})


@pytest.mark.parametrize(
    ("options", "is_segmented"),
    [
        ({}, False),
        ({"default_language": "german"}, False),
        ({"default_language": "zh"}, True),
        ({"segmented": True}, True),
    ],
)
def test_text_index_of_a_driver_is_segmented_only_on_request_and_survives_a_dump(options, is_segmented):
    definition = parse_index_definition(translate_index_specification({"key": {"t": "text"}, **options}))
    restored = parse_index_definition(translate_index_specification(format_index(definition)))
    assert definition.segmented == restored.segmented == is_segmented
