"""`raftdoc copy` through the `mongos` of a real sharded cluster."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from bson import DatetimeMS, MaxKey, MinKey

from tests.support.mongodb_servers import Deployment, connect_directly, run_sharded_cluster
from tests.tools.mongodb import shop
from tests.tools.mongodb.servers import SWITCH, RunningNode, SourceAndTarget, contents, open_source_and_target

pytestmark = [pytest.mark.long, pytest.mark.processes]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    # A copy that waited for the periodic no-op of an idle shard would never end.
    flags = "--setParameter", "writePeriodicNoops=false"
    with run_sharded_cluster(tmp_path_factory.mktemp("mongodb"), *flags) as deployment:
        yield deployment


@pytest.fixture
def pair(cluster: Deployment, node: RunningNode, tmp_path: Path) -> Iterator[SourceAndTarget]:
    with open_source_and_target(cluster.uri, node, tmp_path) as pair:
        pair.source.client.admin.command("enableSharding", pair.source.name, primaryShard="shard0")
        yield pair


def shard_orders(pair: SourceAndTarget) -> None:
    """Shard `orders` by `region`: the negative regions are on shard0, the others on shard1."""
    admin, namespace = pair.source.client.admin, pair.source.orders.full_name
    admin.command("shardCollection", namespace, key={"region": 1})
    admin.command("split", namespace, middle={"region": 0})
    admin.command("moveChunk", namespace, find={"region": 0}, to="shard1", _waitForDelete=True)


def test_a_database_on_one_shard_is_copied_while_the_other_shard_is_idle(pair: SourceAndTarget) -> None:
    shop.fill(pair.source)
    series = pair.source.create_collection("weather", timeseries={"timeField": "at"})
    with pair.copy() as copy:
        copy.wait_for_output(SWITCH)
        pair.source.goods.update_many({}, {"$set": {"sku": "pen"}})
        series.insert_many([{"at": DatetimeMS(ms)} for ms in (-(10**12), 0, 10**12)])
        copy.switch()
        copy.wait_for_exit_code(0)
    assert pair.copied_contents() == contents(pair.source)


def test_migrations_orphans_and_changed_shard_keys_leave_one_copy_of_each_document(
    pair: SourceAndTarget, cluster: Deployment
) -> None:
    admin, orders = pair.source.client.admin, pair.source.orders
    shard_orders(pair)
    ids = [MinKey(), *range(5000), MaxKey()]
    orders.insert_many([{"_id": id, "region": position % 20 - 10} for position, id in enumerate(ids)])
    with connect_directly(cluster.hosts[0]) as shard:
        shard[pair.source.name].orders.insert_many([{"_id": 15, "region": 5}, {"_id": "orphan", "region": 5}])
    with pair.copy() as copy:
        copy.wait_for_output("everything fits: 5002 documents")
        admin.command("split", orders.full_name, middle={"region": -5})
        # The donor keeps the documents of this chunk as orphans.
        admin.command("moveChunk", orders.full_name, find={"region": -5}, to="shard1")
        copy.wait_for_output(SWITCH)
        orders.update_many({"region": -5}, {"$set": {"paid": True}})
        orders.update_one({"_id": 0, "region": -9}, {"$set": {"region": 9}})
        orders.delete_many({"region": -4})
        copy.switch()
        assert "a split places the documents" in copy.wait_for_exit_code(0)
    assert pair.copied_contents() == contents(pair.source)
    assert pair.node.driver.config.collections.find_one({"_id": f"{pair.name}.orders"})["key"] == {"region": "hashed"}


def test_a_nested_key_is_reported_and_its_collection_is_placed_by_id(pair: SourceAndTarget) -> None:
    pair.source.client.admin.command("shardCollection", pair.source.orders.full_name, key={"to.city": "hashed"})
    for option in ("--dry-run", "--once"):
        assert "orders is placed by _id" in pair.copy(option).wait_for_exit_code(0)
    assert len(pair.node.driver[pair.name].command("collStats", "orders")["shards"]) == 2


def test_an_id_on_two_shards_does_not_fit(pair: SourceAndTarget) -> None:
    shard_orders(pair)
    twins = [{"_id": 1, "region": -1}, {"_id": 1.0, "region": 1}, {"_id": 9, "region": -1}, {"_id": 9, "region": 1}]
    pair.source.orders.insert_many([*twins, {"_id": 5, "region": 1}])
    for options in (["--dry-run"], []):
        output = pair.copy(*options).wait_for_exit_code(1)
        assert "the _id 9: a document on another shard has the same _id" in output
        assert "these fit: 1 document," in output
        assert SWITCH not in output
    pair.copy("--once", "--skip-misfits").wait_for_exit_code(0)
    assert [*pair.node.driver[pair.name].orders.find()] == [{"_id": 5, "region": 1}]


def test_a_single_shard_is_rejected(pair: SourceAndTarget, cluster: Deployment) -> None:
    pair.source.orders.insert_one({})
    pair.uri = f"mongodb://{cluster.hosts[0]}/{pair.source.name}"
    assert "give the URI of a mongos" in pair.copy().wait_for_exit_code(2)
