"""An interrupted drop of a TTL index: the primary shard has dropped it, but the others still expire by it."""

from __future__ import annotations

from typing import Any

import pytest
from pymongo.errors import OperationFailure

from raftdoc.database.catalog.janitor import Janitor
from raftdoc.routing.directory import database_machine
from raftdoc.statemachine import commands
from tests.database.world import InProcessCluster


@pytest.fixture(autouse=True)
async def half_dropped(world: InProcessCluster, orders: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def skip_alignment(*_: object) -> None:
        """Leave the shards unchanged, as they are between two rounds of the janitor."""

    database = world.database("n1")
    await database.create_database(world.request(), "shop", {"parts": 2})
    monkeypatch.setattr(Janitor, "_finish_partial_changes", skip_alignment)
    await orders.create_index("at", expireAfterSeconds=0)
    drop = commands.drop_index("orders", "at_1")
    await world.router("n1").write(database.primary_shard_of("shop"), drop, world.request().deadline_ns, has_key=True)


def indexes_left(world: InProcessCluster) -> int:
    replicas = world.processes["n1"].node.replicas
    return sum(len(database_machine(replica).indexes("orders")) for group, replica in replicas.items() if group)


async def test_no_shard_expires_documents_after_a_drop_of_all_indexes(world: InProcessCluster, orders: Any) -> None:
    await orders.drop_indexes()
    assert indexes_left(world) == 0


@pytest.mark.parametrize("index", ["at_1", {"at": 1}])
async def test_dropping_a_half_dropped_ttl_index_removes_it_from_every_shard(
    world: InProcessCluster, orders: Any, index: Any
) -> None:
    with pytest.raises(OperationFailure) as missing:
        await orders.database.command("dropIndexes", "orders", index=index)
    assert (missing.value.code, indexes_left(world)) == (27, 0)


async def test_listing_indexes_completes_an_interrupted_ttl_index_drop(world: InProcessCluster, orders: Any) -> None:
    assert (list(await orders.index_information()), indexes_left(world)) == (["_id_"], 0)


async def test_a_stale_index_listing_does_not_complete_the_drop(world: InProcessCluster) -> None:
    request = world.request()._replace(consistency="stale")
    assert (await world.database("n1").list_indexes(request, "shop", "orders"), indexes_left(world)) == ([], 2)
