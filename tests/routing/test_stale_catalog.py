"""A node that missed a catalog change responds like an up-to-date one. New routes and commands are covered too."""

from __future__ import annotations

import pytest

from raftdoc.api.operation import DATABASE_PATH
from raftdoc.api.routes.table import OPERATIONS
from tests.database.old_catalogs import CatalogChange, collect_responses
from tests.database.world import InProcessCluster
from tests.support.long import long_case

CHANGES = {
    "creation": CatalogChange("", "create1"),
    "drop": CatalogChange("create1", "drop"),
    "successor": CatalogChange("create1", "drop create1"),
    "successor here": CatalogChange("create1", "drop create1", is_connected=True),
    "successor with parts": CatalogChange("create1", "drop create2"),
    "successor without parts": CatalogChange("create2", "drop create1"),
    "successor elsewhere": CatalogChange("create1", "drop create1", node_count=5),
    "rename": CatalogChange("create1", "rename"),
    "swap": CatalogChange("create1 create1.next", "rename rename.next"),
    "new restore": CatalogChange("", "create1 restore", suffix=".restoring"),
    "first note": CatalogChange("create1", "restore", suffix=".restoring"),
    "deleted restore": CatalogChange("create1 restore", "drop create1"),
    "finished restore": CatalogChange("create1.restoring restore.restoring", "rename.restoring"),
    "schedule": CatalogChange("create1", "schedule"),
    "deleted schedule": CatalogChange("create1 schedule", "unschedule"),
    "split": CatalogChange("create1", "split"),
    "new node": CatalogChange("create1", "join"),
    "move": CatalogChange("create1", "move", node_count=5),
}
ALWAYS = {"successor", "new restore"}
"""The other changes run with `--long`."""
OF_THE_NODE = {"readyz", "get_health", "list_requests", "list_slow", "list_all_indexes", "get_usage"}
OF_THE_NODE |= {"replSetGetStatus", "replSetGetConfig"}
"""These operations report the node's own current view, even without a leader, so they are not compared."""


def find_response_differences(change: CatalogChange, *, writes: bool, by_snapshot: bool = False) -> dict[str, object]:
    wanted = collect_responses(change, writes=writes, is_behind=False, by_snapshot=by_snapshot)
    found = collect_responses(change, writes=writes, is_behind=True, by_snapshot=by_snapshot)
    pairs = {name: (wanted.get(name), found.get(name)) for name in {*wanted, *found} - OF_THE_NODE}
    return {name: pair for name, pair in pairs.items() if pair[0] != pair[1]}


@pytest.mark.extended
@pytest.mark.parametrize("writes", [False, True])
@pytest.mark.parametrize("name", [name if name in ALWAYS else long_case(name) for name in CHANGES])
def test_node_with_a_stale_catalog_responds_like_an_up_to_date_one(name: str, writes: bool) -> None:
    assert find_response_differences(CHANGES[name], writes=writes) == {}


@pytest.mark.long
@pytest.mark.parametrize("writes", [False, True])
@pytest.mark.parametrize("name", ["creation", "drop", "successor", "rename", "swap", "new restore", "schedule"])
def test_node_that_needs_a_catalog_snapshot_responds_like_an_up_to_date_one(name: str, writes: bool) -> None:
    assert find_response_differences(CHANGES[name], writes=writes, by_snapshot=True) == {}


@pytest.mark.extended
@pytest.mark.parametrize("writes", [False, True])
def test_every_operation_of_a_database_is_tried_with_a_request_that_can_succeed(writes: bool) -> None:
    found = collect_responses(CatalogChange("", "create1 schedule split"), writes=writes, is_behind=True)
    tried = [each.id for each in OPERATIONS if each.path.startswith(DATABASE_PATH) and each.id in found]
    assert {id: found[id] for id in tried if not found[id].startswith("2")} == {}


def test_a_node_that_has_missed_the_upgrade_lets_no_older_node_join() -> None:
    change = CatalogChange("", "upgrade", is_connected=True)
    assert "node_too_old" in collect_responses(change, writes=True, is_behind=True)["add_member"]


async def test_a_stale_read_needs_no_leader_although_its_database_is_named_like_a_restore() -> None:
    async with InProcessCluster() as world:
        await world.create("shop.restoring")
        for id in world.ids[1:]:
            await world.kill(id)
        await world.wait_until("no node leads", lambda: world.database("n1").catalog_leader()[0] is None)
        request = world.request()._replace(consistency="stale")
        await world.database("n1").check_not_restoring(request, "shop.restoring")
