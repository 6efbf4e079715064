"""Cluster administration endpoints, health checks and metrics."""

from __future__ import annotations

import pytest

from raftdoc.ids import NodeId
from raftdoc.levels import CLUSTER_VERSION_MAX, CLUSTER_VERSIONS, SERVED_VERSION_MIN
from raftdoc.limits import SHARDS_MAX
from tests.database.world import CLUSTER, InProcessCluster

from .conftest import JSON, Api, serve_node
from .contract import Contract
from .observed import ObservedDatabase

N2 = NodeId("n2")
TRANSFER = "/v1/cluster/transfer-leader"
FINISH = "/v1/cluster/finish-upgrade"


async def test_cluster_status_lists_members_and_groups(shop: Api) -> None:
    cluster = (await shop("GET", "/v1/cluster")).json()
    assert cluster["cluster_id"] == CLUSTER
    assert [member["id"] for member in cluster["members"]] == ["n1"]
    assert [(group["id"], group["database"]) for group in cluster["groups"]] == [(0, None), (1, "shop")]
    assert cluster["groups"][1]["replicas"][0]["role"] == "leader"
    assert (await shop("GET", "/v1/cluster/groups")).json() == {"groups": cluster["groups"]}


async def test_prefer_groups_few_limits_the_number_of_groups_listed(shop: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftdoc.cluster.members.status.BRIEF_GROUPS_MAX", 1)
    await shop("PUT", "/v1/dbs/store", {})
    for headers, ids in (({}, [0, 1, 2]), ({"Prefer": "groups=few"}, [0, 1])):
        assert [group["id"] for group in (await shop("GET", "/v1/cluster", **headers)).json()["groups"]] == ids


async def test_shard_limit_keeps_its_released_name_parts_max(shop: Api) -> None:
    limits = (await shop("GET", "/v1/cluster")).json()["limits"]
    assert limits["parts_max"] == SHARDS_MAX
    assert "shards_max" not in limits


async def test_transfer_leader_moves_leadership_to_another_node(contract: Contract) -> None:
    async with InProcessCluster(2) as world, serve_node(world.database("n1"), contract) as api:
        await world.create("shop")
        first = await world.wait_for_leader("shop")
        (other,) = set(world.ids) - {first}
        assert (await api("POST", TRANSFER, {"group": 1, "to": other})).status == 202
        await world.wait_until("the other node leads", lambda: world.agreed_leader("shop") == other)
        assert (await api("POST", TRANSFER, {"group": 1})).json() == {"group": 1, "to": None}
        await world.wait_until("the first node leads again", lambda: world.agreed_leader("shop") == first)
        assert (await api("POST", TRANSFER, {"group": 9})).code == "group_not_found"
        assert (await api("POST", TRANSFER, {"group": 1, "to": "n9"})).code == "invalid_request"


@pytest.mark.parametrize(
    "body", [b"", b"{}", b'{"group":"1"}', b'{"group":true}', b'{"group":-1}', b'{"group":1,"to":2}', b"[]"]
)
async def test_transfer_leader_with_an_invalid_body_returns_400(shop: Api, body: bytes) -> None:
    assert (await shop("POST", TRANSFER, body, Content_Type=JSON)).code == "invalid_request"


async def test_unknown_body_field_returns_400_with_its_json_pointer(shop: Api) -> None:
    answer = await shop("POST", TRANSFER, {"group": 1, "force/now": True})
    assert (answer.code, answer.json()["errors"][0]["pointer"]) == ("unknown_option", "/force~1now")


async def test_livez_succeeds_even_if_the_node_is_not_ready(api: Api, database: ObservedDatabase) -> None:
    database.node_unready_reasons = lambda: ["group 1 has no leader"]
    assert (await api("GET", "/livez")).json() == {"status": "alive"}


async def test_readyz_lists_the_reasons_why_the_node_is_not_ready(api: Api, database: ObservedDatabase) -> None:
    assert (await api("GET", "/readyz")).json() == {"status": "ready"}
    database.node_unready_reasons = lambda: ["group 1 has no leader", "group 2 has 9000 entries to apply"]
    answer = await api("GET", "/readyz")
    assert (answer.status, answer.code) == (503, "not_ready")
    assert [error["detail"] for error in answer.json()["errors"]] == database.node_unready_reasons()
    assert answer["Retry-After"] == "1"


async def test_metrics_count_requests_by_operation_and_status(shop: Api) -> None:
    await shop("GET", "/v1/dbs/none")
    await shop("GET", "/nowhere")
    answer = await shop(
        "GET", "/metrics", Accept="application/openmetrics-text;q=0.5, text/plain;version=0.0.4, */*;q=0.1"
    )
    lines = answer.body.decode().splitlines()
    assert answer["Content-Type"].startswith("text/plain; version=0.0.4")
    assert 'raftdoc_http_requests_total{operation="create_database",status="201"} 1' in lines
    assert 'raftdoc_http_requests_total{operation="get_database",status="404"} 1' in lines
    assert 'raftdoc_http_requests_total{operation="none",status="404"} 1' in lines
    assert 'raftdoc_http_request_seconds_count{operation="create_database"} 1' in lines
    assert "raftdoc_http_connections 1" in lines


async def test_valid_request_id_is_echoed_and_otherwise_one_is_generated(api: Api) -> None:
    assert (await api("GET", "/livez", X_Request_Id="my-id.7_x"))["X-Request-Id"] == "my-id.7_x"
    made = [(await api("GET", "/livez"))["X-Request-Id"] for _ in range(3)]
    assert len(set(made)) == 3
    for bad in ("", "a b", "x" * 129, "a/b"):
        answer = await api("GET", "/nowhere", X_Request_Id=bad)
        assert answer["X-Request-Id"] not in (bad, "")
        assert answer.json()["request_id"] == answer["X-Request-Id"]


async def test_finish_upgrade_succeeds_only_after_all_nodes_are_upgraded(contract: Contract) -> None:
    async with InProcessCluster(2, old=["n2"]) as world, serve_node(world.database("n1"), contract) as api:
        shown = (await api("GET", "/v1/cluster")).json()
        assert (shown["level"], shown["members"][0]["version"]) == (
            SERVED_VERSION_MIN,
            CLUSTER_VERSIONS[CLUSTER_VERSION_MAX].release,
        )
        (reason,) = shown["upgrade"]["waits_for"]
        assert (shown["upgrade"]["level"], "n2" in reason) == (CLUSTER_VERSION_MAX, True)
        refused = await api("POST", FINISH)
        assert (refused.status, refused.code) == (409, "node_too_old")
        await world.stop(N2)
        world.members[N2].is_old = False
        await world.start(N2)
        await world.wait_until("n2 is upgraded", lambda: not world.database("n1").cluster_status().upgrade.waits_for)
        assert (await api("POST", FINISH, {})).json() == {"level": CLUSTER_VERSION_MAX, "raised": True}
        assert (await api("POST", FINISH)).json() == {"level": CLUSTER_VERSION_MAX, "raised": False}
        assert (await api("GET", "/v1/cluster")).json()["upgrade"] is None
        assert (await api("POST", FINISH, {"force": True})).code == "unknown_option"
