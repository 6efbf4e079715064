"""Listing, adding, draining and removing members, and the progress of these operations."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftdoc.cluster.descriptions import RebalancingInfo, RebalancingStep
from raftdoc.errors import ChangePending, NodeIdUsed, NodeUnreachable, OtherCluster, QuorumAtRisk
from raftdoc.ids import GroupId, NodeId
from raftdoc.levels import CLUSTER_VERSION_MAX
from tests.database.world import CLUSTER, InProcessCluster

from .conftest import Api, serve_node
from .contract import Contract
from .observed import ObservedDatabase

NODE = NodeId("n1")
MEMBERS = "/v1/cluster/members"
DRAIN = "/v1/cluster/drain"
REBALANCE = "/v1/cluster/rebalance"
JOINING = {
    "id": "n2",
    "store_id": "s2",
    "cluster_id": CLUSTER,
    "http": "http://127.0.0.1:8102",
    "peer": "127.0.0.1:7102",
    "host": "h2",
    "level_max": CLUSTER_VERSION_MAX,
}


async def test_join_returns_an_operation_that_reports_progress(api: Api) -> None:
    first = await api("POST", MEMBERS, JOINING)
    assert (first.status, first["Location"]) == (202, "/v1/operations/join-n2")
    assert first.json()["member"]["state"] == "joining"
    assert (await api("POST", MEMBERS, JOINING)).status == 200
    assert [member["id"] for member in (await api("GET", MEMBERS)).json()["members"]] == ["n1", "n2"]
    assert (await api("GET", f"{MEMBERS}/n2")).json()["http"] == JOINING["http"]
    assert (await api("GET", first["Location"])).json()["state"] == "running"


async def test_a_node_is_drained_and_removed(contract: Contract) -> None:
    async with InProcessCluster(3) as world, serve_node(world.database("n1"), contract) as api:
        drained = await api("POST", DRAIN, {"node": "n3"})
        assert (drained.status, drained.json()["operation"]) == (202, "drain-n3")
        assert drained.json()["member"]["state"] == "draining"
        assert (await api("POST", DRAIN, {"node": "n3", "undo": True})).json()["member"]["state"] == "member"
        removed = await api("DELETE", f"{MEMBERS}/n3")
        assert (removed.status, removed["Location"]) == (202, "/v1/operations/remove-n3")


def stub_rebalancing_step(database: ObservedDatabase, step: RebalancingStep) -> None:
    """Make rebalancing return `step`. A single-node cluster never has a step to take."""
    database.rebalance = lambda _, dry_run: asyncio.sleep(
        0, RebalancingInfo((step,), None if dry_run else "rebalance-1")
    )


async def test_unknown_node_or_operation_returns_404(api: Api) -> None:
    assert (await api("GET", f"{MEMBERS}/n9")).code == "node_not_found"
    assert (await api("DELETE", f"{MEMBERS}/n9")).code == "node_not_found"
    assert (await api("POST", DRAIN, {"node": "n9"})).code == "node_not_found"
    for id in ("remove-n9", "build-n1", "n1", "x", "index-" + "9" * 5000 + "-1"):
        assert (await api("GET", f"/v1/operations/{id}")).code == "operation_not_found"


@pytest.mark.parametrize(
    ("change", "pointer"),
    [
        ({"id": "no id"}, "/id"),
        ({"id": None}, "/id"),
        ({"peer": "nowhere"}, "/peer"),
        ({"http": "n2:8102"}, "/http"),
        ({"store_id": ""}, "/store_id"),
        ({"host": 7}, "/host"),
        ({"votes": 2}, "/votes"),
        ({"level_max": "2"}, "/level_max"),
        ({"level_max": 0}, "/level_max"),
    ],
)
async def test_join_with_an_invalid_field_returns_400(api: Api, change: dict[str, Any], pointer: str) -> None:
    answer = await api("POST", MEMBERS, JOINING | change)
    assert (answer.status, answer.json()["errors"][0]["pointer"]) == (400, pointer)


@pytest.mark.parametrize("body", [{}, {"node": 1}, {"node": "n1", "undo": "yes"}, {"nodes": ["n1"]}])
async def test_drain_with_an_invalid_body_returns_400(api: Api, body: dict[str, Any]) -> None:
    assert (await api("POST", DRAIN, body)).status == 400


@pytest.mark.parametrize("refusal", [OtherCluster, NodeIdUsed, NodeUnreachable, ChangePending, QuorumAtRisk])
async def test_rejected_join_returns_409_with_its_error_code(
    api: Api, database: ObservedDatabase, refusal: type[OtherCluster]
) -> None:
    database.failures = [refusal("why")]
    answer = await api("POST", MEMBERS, JOINING)
    assert (answer.status, answer.code, answer.json()["outcome"]) == (409, refusal.code, "not_applied")


async def test_retried_join_gets_the_first_status(api: Api) -> None:
    assert [(await api("POST", MEMBERS, JOINING, Idempotency_Key="k")).status for _ in range(2)] == [202, 202]


async def test_rebalance_returns_its_steps_and_operation(api: Api, database: ObservedDatabase) -> None:
    stub_rebalancing_step(
        database, RebalancingStep(GroupId(1), "shop", "replica", NODE, NodeId("n2"), "node n1 is draining")
    )
    steps = [
        {"group": 1, "database": "shop", "kind": "replica", "from": "n1", "to": "n2", "why": "node n1 is draining"}
    ]
    begun = await api("POST", REBALANCE)
    assert (begun.status, begun["Location"]) == (202, "/v1/operations/rebalance-1")
    assert begun.json() == {"moves": 1, "steps": steps, "operation": "rebalance-1"}


async def test_dry_run_or_balanced_cluster_starts_no_rebalance_operation(api: Api, database: ObservedDatabase) -> None:
    balanced = await api("POST", REBALANCE, {})
    assert (balanced.status, balanced.json()) == (200, {"moves": 0, "steps": [], "operation": None})
    stub_rebalancing_step(database, RebalancingStep(GroupId(1), "shop", "leadership", NODE, NodeId("n2"), "why"))
    dry = await api("POST", REBALANCE, {"dry_run": True})
    assert (dry.status, dry.json()["moves"], dry.json()["operation"]) == (200, 1, None)


@pytest.mark.parametrize("body", [{"dry_run": "yes"}, {"dry": True}])
async def test_rebalance_with_an_invalid_body_returns_400(api: Api, body: dict[str, Any]) -> None:
    assert (await api("POST", REBALANCE, body)).status == 400
