"""Access control across nodes: a node has every change, or is reported as pending and admits nobody."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from raftdoc.api.server import HttpServer
from raftdoc.cluster.members import status
from raftdoc.errors import RaftdocError
from raftdoc.ids import CATALOG_GROUP, NodeId
from raftdoc.limits import NS_PER_S
from raftdoc.node.replica import Replica
from raftdoc.raft.election import Election
from raftdoc.routing.router import Router
from tests.api.wire import Wire, request_bytes
from tests.database.world import InProcessCluster, SteadyClock

from .conftest import PASSWORD, SendHttpRequest


@pytest.fixture
def node_count() -> int:
    return 4


async def test_an_access_change_has_reached_every_node_when_it_returns(locked: SendHttpRequest) -> None:
    for node in ("n1", "n2", "n3", "n4"):
        assert (await locked("GET", "/v1/me", on=node)).status == 401
        assert (await locked("GET", "/v1/me", on=node, by="ada")).status == 200
    assert (await locked("PUT", "/v1/users/bob", {"password": PASSWORD, "roles": ["read"]}, by="ada")).status == 201
    for node in ("n4", "n3", "n2"):
        assert (await locked("GET", "/v1/me", on=node, by="bob")).status == 200
    assert (await locked("DELETE", "/v1/users/bob", by="ada")).json()["pending"] == []
    for node in ("n4", "n3", "n2"):
        assert (await locked("GET", "/v1/me", on=node, by="bob")).status == 401


async def test_rights_are_forwarded_to_the_node_that_has_the_data(
    locked: SendHttpRequest, world: InProcessCluster
) -> None:
    own = {"filter": {"customer": "$user.name"}}
    grants = [{"database": "shop", "collection": "orders", "verbs": {"read": own, "write": own}}]
    assert (await locked("PUT", "/v1/users/eve", {"password": PASSWORD, "grants": grants}, by="ada")).status == 201
    outside = next(node for node in world.ids if world.processes[node].directory.database_replica("shop") is None)
    docs = "/v1/dbs/shop/collections/orders/docs"
    assert (await locked("GET", f"{docs}/1", on=outside, by="eve")).status == 404
    assert (await locked("DELETE", f"{docs}/1", on=outside, by="eve")).status == 404
    count = "/v1/dbs/shop/collections/orders/count"
    assert (await locked("POST", count, {}, on=outside, by="eve")).json()["count"] == 0
    assert (await locked("PUT", f"{docs}/2", {"customer": "eve"}, on=outside, by="eve")).status == 201
    assert (await locked("POST", count, {}, on=outside, by="eve")).json()["count"] == 1
    assert (await locked("GET", f"{docs}/2", on=outside, by="eve")).status == 200


async def test_a_node_without_a_replica_runs_absence_checks_for_a_row_filtered_user(
    locked: SendHttpRequest, world: InProcessCluster
) -> None:
    grants = [{"database": "shop", "verbs": {"read": {"filter": {"customer": "$user.name"}}}}]
    assert (await locked("PUT", "/v1/users/eve", {"password": PASSWORD, "grants": grants}, by="ada")).status == 201
    outside = next(node for node in world.ids if world.processes[node].directory.database_replica("shop") is None)
    checks = [{"collection": "orders", "id": id, "absent": True} for id in ("1", "2")]
    answer = await locked("POST", "/v1/dbs/shop/txn", {"checks": checks}, on=outside, by="eve")
    assert answer.status == 200, answer.body


async def test_a_node_without_a_replica_can_write_pipeline_output(
    locked: SendHttpRequest, world: InProcessCluster
) -> None:
    """The target's existing documents are read with the node's own identity, which other nodes accept."""
    outside = next(node for node in world.ids if world.processes[node].directory.database_replica("shop") is None)
    orders = "/v1/dbs/shop/collections/orders/aggregate"
    for stage in ({"$merge": "copy"}, {"$out": "copy"}):
        answer = await locked("POST", orders, {"pipeline": [stage]}, on=outside, by="ada")
        assert answer.status == 200, answer.body


async def test_an_unreachable_node_is_reported_as_pending(locked: SendHttpRequest, world: InProcessCluster) -> None:
    await world.stop(world.ids[3])
    changed = await locked("PUT", "/v1/users/bob", {"password": PASSWORD}, by="ada")
    assert changed.json() == {"created": True, "pending": ["n4"]}


async def test_a_partitioned_node_is_reported_as_pending_when_a_user_is_deleted(
    locked: SendHttpRequest, world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert (await locked("PUT", "/v1/users/bob", {"password": PASSWORD, "roles": ["write"]}, by="ada")).status == 201
    alone, soon = find_follower(world), {"Raftdoc_Timeout": "300ms"}
    assert (await locked("GET", "/v1/me", on=alone, by="bob")).status == 200
    for node in world.ids:
        if node != alone:
            world.hub.cut(NodeId(alone), node)
    assert (await locked("DELETE", "/v1/users/bob", by="ada")).json()["pending"] == [alone]
    for node in world.ids:
        limit, status = (soon, 504) if node == alone else ({}, 401)
        assert (await locked("GET", DOCUMENT, on=node, by="bob", **limit)).status == status
        assert (await locked("PUT", DOCUMENT, {}, on=node, by="bob", **limit)).status == status
    # After its grace period, the partitioned node does not even respond from its local state.
    monkeypatch.setattr(world.database(alone).access, "_grace_ms", 0)
    assert (await locked("GET", "/v1/me", on=alone, by="bob")).status == 503
    monkeypatch.undo()
    world.hub.heal()
    await world.wait_until(
        "it knows", lambda: "bob" not in world.processes[NodeId(alone)].directory.catalog.access.users
    )
    assert (await locked("GET", "/v1/me", on=alone, by="bob")).status == 401
    assert (await locked("GET", DOCUMENT, by="ada")).status == 404


async def test_an_isolated_leader_still_admits_known_users(locked: SendHttpRequest, world: InProcessCluster) -> None:
    leader = world.node("n1").replicas[CATALOG_GROUP].core.leader
    assert leader is not None
    assert (await locked("GET", "/v1/me", on=leader, by="ada")).status == 200
    for node in world.ids:
        if node != leader:
            world.hub.cut(leader, node)
    replica = world.node(leader).replicas[CATALOG_GROUP]
    await world.wait_until("it leads no more", lambda: not replica.is_leader)
    assert (await locked("GET", "/v1/cluster", on=leader, by="ada", Raftdoc_Timeout="300ms")).status == 200


class SteppingClock(SteadyClock):
    """A clock whose readings can be moved. The raw clock is unaffected."""

    lease_step_s = wall_step_s = 0

    def now_ns(self) -> int:
        return super().now_ns() + self.lease_step_s * NS_PER_S

    def wall_ms(self) -> int:
        return super().wall_ms() + self.wall_step_s * 1000


@pytest.mark.parametrize(
    "steps",
    [
        pytest.param([(0, 3600, True), (0, -7200, True), (290, 290, True), (20, 20, False)], id="wall"),
        pytest.param([(200, 200, True), (-3600, -3600, True), (200, 200, False), (-3600, -3600, False)], id="lease"),
    ],
)
async def test_steps_of_the_clocks_neither_end_nor_lengthen_the_grace_period(
    locked: SendHttpRequest, world: InProcessCluster, steps: list[tuple[int, int, bool]]
) -> None:
    """Each step is that of the lease clock, that of the wall clock, and whether users are still admitted."""
    alone, clock = NodeId(find_follower(world)), SteppingClock()
    await world.stop(alone)
    node = (await world.start(alone, clock)).node
    catalog, access = node.replicas[CATALOG_GROUP], world.database(alone).access
    await world.wait_until("it is confirmed", lambda: node.staleness.staleness_ms(catalog, clock.now_ns()))
    for other in world.ids:
        if other != alone:
            world.hub.cut(alone, other)
    for lease_step_s, wall_step_s, is_admitted in steps:
        clock.lease_step_s += lease_step_s
        clock.wall_step_s += wall_step_s
        node.tick()
        await world.wait_until("it has ticked", lambda: not node.is_tick_due)
        assert node.staleness.staleness_ms(catalog, clock.now_ns()) is None
        assert access.is_access_state_fresh() == is_admitted


async def test_a_suspend_during_a_read_barrier_does_not_lengthen_the_grace_period(
    locked: SendHttpRequest, world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def confirm_and_suspend(*_: object) -> None:
        clock.lease_step_s = 3600

    alone, clock = NodeId(find_follower(world)), SteppingClock()
    await world.stop(alone)
    await world.start(alone, clock)
    access = world.database(alone).access
    with monkeypatch.context() as patch:
        patch.setattr(Router, "read_barrier", confirm_and_suspend)
        await access.refresh_access_state(world.request().deadline_ns)
    assert clock.lease_step_s
    assert not access.is_access_state_fresh()


async def test_an_isolated_node_does_not_report_a_new_token_as_invalid(
    locked: SendHttpRequest, world: InProcessCluster
) -> None:
    alone = find_follower(world)
    other = next(node for node in world.ids if node != alone)
    assert (await locked("GET", "/v1/me", on=alone, by="ada")).status == 200
    for node in world.ids:
        if node != alone:
            world.hub.cut(NodeId(alone), node)
    token = (await locked("PUT", "/v1/tokens/web", {}, on=other, by="ada")).json()["token"]
    await world.wait_until("it knows no leader", lambda: world.database(alone).catalog_leader()[0] is None)
    assert (await locked("GET", "/v1/me", on=alone, by=token)).status == 503


@pytest.mark.parametrize("leases", [False])
async def test_without_leases_nodes_refresh_access_data_after_the_grace_period(
    locked: SendHttpRequest, world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for node in ("n1", "n4"):
        assert (await locked("GET", "/v1/me", on=node, by="ada")).status == 200
        monkeypatch.setattr(world.database(node).access, "_grace_ms", -1)
        assert (await locked("GET", "/v1/me", on=node, by="ada")).status == 200


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(
    ("leases", "by", "told"),
    [(True, "token", b'"no_leader"'), (True, "secret", b'"insert"'), (False, "token", b'"insert"')],
)
async def test_an_open_feed_ends_when_its_node_may_have_missed_a_revocation(
    locked: SendHttpRequest,
    world: InProcessCluster,
    serve: Callable[[str], Awaitable[HttpServer]],
    monkeypatch: pytest.MonkeyPatch,
    by: str,
    told: bytes,
) -> None:
    """A node that has lost contact only with the catalog leader still receives every change of the database."""
    node = next(node for node in world.ids[1:] if world.processes[node].directory.database_replica("shop") is not None)
    gate = world.database(node).access
    token = (await locked("PUT", "/v1/tokens/web", {}, by="ada")).json()["token"]
    headers = {
        "Accept": "application/x-ndjson",
        "Authorization": f"Bearer {token if by == 'token' else gate.create_cluster_token(60_000)}",
    }
    wire = await Wire.open((await serve(node)).port)
    await wire.send(request_bytes("GET", "/v1/dbs/shop/collections/orders/changes", **headers))
    await wire.read_until(b'"op":"token"')
    monkeypatch.setattr(gate, "_grace_ms", -1)
    assert (await locked("PUT", DOCUMENT, {}, by="ada")).status == 201
    line = b""
    while b'"insert"' not in line and b'"$error"' not in line:
        line = await wire.read_until(b"\n")
    await wire.close()
    assert told in line


@pytest.fixture
def held(monkeypatch: pytest.MonkeyPatch) -> set[Replica]:
    """A set of replicas that receive new log entries but do not apply them.

    Their nodes never campaign: load on the test machine causes elections, and a held leader would never complete a
    write.
    """
    held: set[Replica] = set()
    has_to_apply, may_stand = Replica.should_apply_now, Election._can_campaign

    def can_campaign_unless_held(election: Election) -> bool:
        nodes = {replica.core._state.settings.node for replica in held}
        return election._state.settings.node not in nodes and may_stand(election)

    monkeypatch.setattr(Election, "_can_campaign", can_campaign_unless_held)
    monkeypatch.setattr(
        Replica, "should_apply_now", lambda replica, now_ns: replica not in held and has_to_apply(replica, now_ns)
    )
    monkeypatch.setattr(status, "PROPAGATION_WAIT_MS_MAX", 500)
    return held


@pytest.fixture
def refusals(monkeypatch: pytest.MonkeyPatch) -> list[RaftdocError]:
    """Record the errors that cause a write to be retried."""
    refusals: list[RaftdocError] = []
    back_off = Router.back_off

    async def record_and_back_off(
        router: Router, attempt: int, deadline_ns: int, last: RaftdocError, **details: bool
    ) -> None:
        refusals.append(last)
        await back_off(router, attempt, deadline_ns, last, **details)

    monkeypatch.setattr(Router, "back_off", record_and_back_off)
    return refusals


DOCUMENT = "/v1/dbs/shop/collections/orders/docs/2"
EVE = "/v1/users/eve"
LOCKED_OUT = {
    "a user who was removed": ("DELETE", None, DOCUMENT, "bob", 401),
    "an administrator who was removed": ("DELETE", None, EVE, "bob", 401),
    "a user who may only read now": ("PUT", {"roles": ["read"]}, DOCUMENT, "bob", 503),
    "a user with the same rights": ("PUT", {"roles": ["root"], "password": PASSWORD}, DOCUMENT, "token", 201),
}


@pytest.mark.extended
@pytest.mark.parametrize("change", LOCKED_OUT)
async def test_a_lagging_node_does_not_write_for_a_revoked_caller(
    locked: SendHttpRequest, world: InProcessCluster, held: set[Replica], refusals: list[RaftdocError], change: str
) -> None:
    root = {"password": PASSWORD, "roles": ["root"]}
    assert (await locked("PUT", "/v1/users/bob", root, by="ada")).status == 201
    token = (await locked("PUT", "/v1/tokens/ci", {}, by="bob")).json()["token"]
    method, body, path, by, status = LOCKED_OUT[change]
    by = token if by == "token" else by
    for node in world.ids:
        assert (await locked("GET", "/v1/me", on=node, by=by)).status == 200
    behind = find_follower(world)
    catalog = world.node(behind).replicas[CATALOG_GROUP]
    held.add(catalog)
    changed = await locked(method, "/v1/users/bob", body, by="ada")
    assert changed.json().get("pending") == [behind], changed.body
    refusals.clear()
    late = asyncio.create_task(locked("PUT", path, root if path == EVE else {}, on=behind, by=by))
    await world.wait_until("the write was refused", lambda: bool(refusals))
    held.clear()
    world.node(behind).schedule_replica(catalog)
    assert (await late).status == status
    assert (await locked("GET", path, by="ada")).status == (200 if status == 201 else 404)


async def test_a_node_that_only_lacks_new_users_roles_and_tokens_continues_writing(
    locked: SendHttpRequest, world: InProcessCluster, held: set[Replica]
) -> None:
    behind = find_follower(world)
    assert (await locked("GET", "/v1/me", on=behind, by="ada")).status == 200
    held.add(world.node(behind).replicas[CATALOG_GROUP])
    bodies: dict[str, dict[str, object]] = {"users": {}, "roles": {"grants": []}, "tokens": {}}
    for kind, body in bodies.items():
        assert behind in (await locked("PUT", f"/v1/{kind}/new", body, by="ada")).json()["pending"]
    assert (await locked("PUT", DOCUMENT, {}, on=behind, by="ada")).status == 201


async def test_new_records_do_not_hide_a_deletion_between_two_states(
    locked: SendHttpRequest, world: InProcessCluster
) -> None:
    catalog = world.processes[NodeId("n1")].directory.catalog
    assert (await locked("PUT", "/v1/tokens/ci", {}, by="ada")).status == 201
    before = catalog.access
    for method, name, body in (("DELETE", "ci", None), ("PUT", "ci", {}), ("PUT", "web", {})):
        assert (await locked(method, f"/v1/tokens/{name}", body, by="ada")).status in (200, 201)
        assert catalog.access.may_have_revoked_since(before)


async def test_a_lagging_node_that_missed_the_first_user_applies_no_anonymous_write(
    ask: SendHttpRequest, world: InProcessCluster, held: set[Replica], refusals: list[RaftdocError]
) -> None:
    assert (await ask("PUT", "/v1/dbs/shop", {})).status == 201
    for node in world.ids:
        assert (await ask("PUT", f"{DOCUMENT}{node}", {}, on=node)).status == 201
    behind = find_follower(world)
    catalog = world.node(behind).replicas[CATALOG_GROUP]
    held.add(catalog)
    assert (await ask("PUT", "/v1/users/ada", {"password": PASSWORD, "roles": ["root"]})).json()["pending"] == [behind]
    refusals.clear()
    late = asyncio.create_task(ask("PUT", DOCUMENT, {}, on=behind))
    await world.wait_until("the write was refused", lambda: bool(refusals))
    held.clear()
    world.node(behind).schedule_replica(catalog)
    assert (await late).status == 401
    assert (await ask("GET", DOCUMENT, by="ada")).status == 404


async def test_an_anonymous_read_is_rejected_if_the_cluster_is_locked_while_it_waits(
    ask: SendHttpRequest, world: InProcessCluster, held: set[Replica], serve: Callable[[str], Awaitable[HttpServer]]
) -> None:
    assert (await ask("PUT", "/v1/dbs/shop", {})).status == 201
    await world.wait_until(
        "all have it", lambda: sum(bool(p.directory.database_replica("shop")) for p in world.processes.values()) > 2
    )
    replicas = {node: world.processes[node].directory.database_replica("shop") for node in world.ids}
    behind, replica = next((node, it) for node, it in replicas.items() if it and not it.is_leader and node != "n1")
    held.add(replica)
    assert (await ask("PUT", DOCUMENT, {})).status == 201
    wire = await Wire.open((await serve(behind)).port)
    line = b'{"collection":"orders","get":"%b"}' % DOCUMENT.rpartition("/")[2].encode()
    batch = asyncio.create_task(wire.call("POST", "/v1/dbs/shop/batch", line, Content_Type="application/x-ndjson"))
    read = asyncio.create_task(ask("GET", DOCUMENT, on=behind))
    await world.wait_until("both wait", lambda: replica.reads.waiting_count == 2)
    assert (await ask("PUT", "/v1/users/ada", {"password": PASSWORD, "roles": ["root"]})).status == 201
    held.clear()
    world.node(behind).schedule_replica(replica)
    assert ((await read).status, (await batch).json()["status"]) == (401, 401)
    await wire.close()


def find_follower(world: InProcessCluster) -> str:
    """Return a node that leads neither the catalog nor the database."""
    leaders = {replica.core.leader for node in world.ids for replica in world.node(node).replicas.values()}
    return next(node for node in world.ids if node != "n1" and node not in leaders)


@pytest.mark.extended
async def test_a_sharded_database_works_on_every_node_of_a_locked_cluster(locked: SendHttpRequest) -> None:
    """Nodes also send internal requests on behalf of no user, which must be authorized too.

    They ask, for example, how a collection is sharded and what the primary shard has decided.
    """
    assert (await locked("PUT", "/v1/dbs/wide", {"parts": 4}, by="ada")).status == 201
    grants = [{"database": "wide", "verbs": ["read", "write"]}]
    assert (await locked("PUT", "/v1/users/bob", {"password": PASSWORD, "grants": grants}, by="ada")).status == 201
    for number, node in enumerate(("n1", "n2", "n3", "n4")):
        docs = f"/v1/dbs/wide/collections/c{number}/docs"
        for id in range(6):
            answer = await locked("PUT", f"{docs}/{id}", {"n": 1}, on=node, by="bob", Idempotency_Key=f"{node} {id}")
            assert answer.status == 201, answer.json()
        writes = [
            {"collection": f"c{number}", "update": {"_id": f"{id}", "update": {"$inc": {"n": 1}}}} for id in range(6)
        ]
        answer = await locked("POST", "/v1/dbs/wide/txn", {"writes": writes}, on=node, by="bob")
        assert answer.status == 200, answer.json()
        total = {"pipeline": [{"$group": {"_id": None, "n": {"$sum": "$n"}}}]}
        for consistency in ("linearizable", "snapshot"):
            path = f"/v1/dbs/wide/collections/c{number}/aggregate"
            answer = await locked("POST", path, total, on=node, by="bob", Raftdoc_Consistency=consistency)
            assert answer.status == 200, answer.json()
            assert answer.json()["documents"] == [{"_id": None, "n": 12}]


@pytest.mark.extended
async def test_sharded_feeds_respect_the_readers_row_filter(locked: SendHttpRequest) -> None:
    assert (await locked("PUT", "/v1/dbs/wide", {"parts": 3}, by="ada")).status == 201
    own = {"filter": {"customer": "$user.name"}}
    grants = [{"database": "wide", "collection": "orders", "verbs": {"read": own}}]
    assert (await locked("PUT", "/v1/users/eve", {"password": PASSWORD, "grants": grants}, by="ada")).status == 201
    collection = "/v1/dbs/wide/collections/orders"
    poll = {"Accept": "application/json"}
    begun = await locked("GET", f"{collection}/changes?since=now", on="n4", by="eve", **poll, Raftdoc_Timeout="2s")
    assert (begun.status, begun.json()["changes"]) == (200, [])
    assert (await locked("GET", "/v1/dbs/wide/changes", on="n4", by="eve", **poll)).status == 403
    writes = [{"collection": "orders", "insert": {"_id": f"{n}", "customer": ("eve", "bob")[n % 2]}} for n in range(8)]
    assert (await locked("POST", "/v1/dbs/wide/txn", {"writes": writes}, by="ada")).status == 200
    seen, token = [], begun.json()["token"]
    while len(seen) < 4:
        told = (await locked("GET", f"{collection}/changes?since={token}", on="n2", by="eve", **poll)).json()
        seen, token = seen + told["changes"], told["token"]
    assert sorted(change["_id"] for change in seen) == ["0", "2", "4", "6"]
    assert len({change["transaction"] for change in seen}) == 1
    changes = {"changes": {"keep": "2h", "old": True}}
    kept = (await locked("PATCH", "/v1/dbs/wide", changes, on="n3", by="ada")).json()["changes"]
    assert (kept["keep"], kept["old"]) == ("2h", True)
