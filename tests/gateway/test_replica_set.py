"""Replica set mode: drivers discover the nodes as members of a replica set, with one as the primary."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from random import Random
from typing import Any

import pytest
import pytest_asyncio
from bson.binary import Binary
from pymongo import AsyncMongoClient, MongoClient, ReadPreference
from pymongo.read_preferences import Secondary

from raftdoc.errors import NoLeader, OutcomeUnknown, RaftdocError
from raftdoc.gateway.commands import greetings
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.gateway.topology import monitors
from raftdoc.gateway.topology.replica_set import EmulatedReplicaSet
from raftdoc.gateway.transactions import open_transactions
from raftdoc.ids import CATALOG_GROUP, NodeId
from raftdoc.telemetry.metrics import Registry
from tests.cluster.test_upgrade import restart as restart_with_release
from tests.database.world import InProcessCluster

from .test_monitors import HOUR_MS, build_awaitable_hello
from .test_write_conflicts import CONFLICT, DONE, WireSession, insert_command, wait_for_keeper_of_hold
from .users import add_user
from .wire import WireClient

NAME = "shopset"


class ReplicaSetCluster:
    """A three-node cluster with a gateway on every node."""

    def __init__(self, world: InProcessCluster) -> None:
        self.world = world
        self.servers: dict[NodeId, GatewayServer] = {}
        self.addresses: dict[NodeId, str] = {}

    async def open(self) -> None:
        for id in self.world.ids:
            # All gateways share this dict, which is filled in as each one starts to listen.
            settings = GatewaySettings(mongo_replica_set=NAME, mongo_advertise=self.addresses)
            server = GatewayServer(self.world.database(id), settings, Registry(), Random(id), self._fail)
            await server.start("127.0.0.1", 0)
            self.servers[id], self.addresses[id] = server, f"127.0.0.1:{server.port}"

    def _fail(self, error: BaseException) -> None:
        raise error

    async def wait_for_leader(self) -> NodeId:
        """Wait until all nodes agree on the catalog leader, and return it."""

        def reported_leaders() -> set[NodeId | None]:
            return {process.database.catalog_leader()[0] for process in self.world.processes.values()}

        await self.world.wait_until(
            "all nodes know the leader", lambda: len(reported_leaders()) == 1 and None not in reported_leaders()
        )
        (leader,) = reported_leaders()
        assert leader is not None
        return leader

    async def hello(self, id: NodeId) -> Any:
        wire = await WireClient.open(self.servers[id].port)
        answer = await wire.command(hello=1)
        await wire.close()
        return answer

    async def kill(self, id: NodeId) -> None:
        await self.servers.pop(id).close(drain_s=0)
        await self.world.kill(id)

    async def close(self) -> None:
        for server in self.servers.values():
            await server.close(drain_s=5)


@pytest_asyncio.fixture
async def members() -> AsyncIterator[ReplicaSetCluster]:
    async with InProcessCluster(3) as world:
        members = ReplicaSetCluster(world)
        await members.open()
        yield members
        await members.close()


async def test_every_node_lists_all_members_and_exactly_one_is_primary(members: ReplicaSetCluster) -> None:
    leader = await members.wait_for_leader()
    for id, address in members.addresses.items():
        shown = await members.hello(id)
        assert (shown["setName"], shown["hosts"], shown["me"]) == (NAME, [*members.addresses.values()], address)
        assert shown["primary"] == members.addresses[leader]
        assert (shown["isWritablePrimary"], shown["secondary"]) == (id == leader, id != leader)
        assert ("electionId" in shown) == (id == leader)
        assert "msg" not in shown


async def test_members_report_the_address_that_each_node_registers() -> None:
    async with InProcessCluster() as world:
        settings = GatewaySettings(mongo_advertise={NodeId("n2"): "listed:2"}, port=1)
        addresses = EmulatedReplicaSet(world.database("n1"), settings).member_addresses

        async def restart(node: str, address: str) -> None:
            world.members[NodeId(node)].mongo = address
            await restart_with_release(world, node, is_old=False)

        await world.create()
        await restart("n2", "own:2")
        await restart("n3", "own:3")
        await world.wait_until("n3 has registered", lambda: addresses()["n3"] == "own:3")
        await restart("n3", "moved:3")
        await world.wait_until("n3 has registered again", lambda: addresses()["n3"] == "moved:3")
        assert addresses() == {"n1": "n1:1", "n2": "listed:2", "n3": "moved:3"}


async def test_driver_discovers_all_members_from_one_seed(members: ReplicaSetCluster) -> None:
    leader = await members.wait_for_leader()
    one = next(address for id, address in members.addresses.items() if id != leader)
    # With streaming monitoring, the driver opens extra connections and leaks a socket if it is closed at that moment.
    async with AsyncMongoClient(f"mongodb://{one}/?replicaSet={NAME}", serverMonitoringMode="poll") as client:
        orders = client.shop.orders
        await orders.insert_one({"_id": 1})
        for preference in (ReadPreference.SECONDARY, Secondary(max_staleness=90)):
            assert await orders.with_options(read_preference=preference).find_one() == {"_id": 1}
        assert {f"{host}:{port}" for host, port in client.nodes} == {*members.addresses.values()}
    async with AsyncMongoClient(f"mongodb://{one}/?directConnection=true", serverMonitoringMode="poll") as client:
        await client.shop.orders.insert_one({"_id": 2})
        assert await client.shop.orders.count_documents({}) == 2


@pytest.mark.parametrize("has_heard", [True, False])
async def test_member_that_cannot_authenticate_users_still_lists_the_other_members(
    members: ReplicaSetCluster, monkeypatch: pytest.MonkeyPatch, has_heard: bool
) -> None:
    """It may be the only seed in the URI. Drivers send no commands to a member that is
    neither primary nor secondary.
    """
    await add_user(members.world, "ada", "root")
    gate = members.world.database("n1").access
    await members.world.wait_until("the node is locked", lambda: not gate.is_open)
    if has_heard:
        monkeypatch.setattr(gate, "_catalog_age_ms", lambda: 10**9)
    else:
        # Simulate a node that started while the others were down.
        monkeypatch.setattr(greetings, "HELLO_MAJORITY_WAIT_MS", 1)
        monkeypatch.setattr(gate, "is_access_state_fresh", lambda: False)
        for id in members.world.ids[1:]:
            await members.kill(id)
        await members.world.wait_until(
            "it does not lead", lambda: members.world.database("n1").catalog_leader()[0] != "n1"
        )
    shown = await members.hello(NodeId("n1"))
    assert (shown["setName"], shown["hosts"]) == (NAME, [*members.addresses.values()])
    assert not shown["isWritablePrimary"]
    assert not shown["secondary"]


async def test_a_driver_finds_the_new_primary(members: ReplicaSetCluster) -> None:
    before = await members.wait_for_leader()
    uri = f"mongodb://{','.join(members.addresses.values())}/?replicaSet={NAME}"
    # Use polling. With frequent heartbeats, the old primary's last response can arrive after its failure was detected.
    # The driver would then treat it as the primary again, and it tries a write only twice. Also, load on the test
    # machine can cause a second election, and the waiting retries fail if streaming reports it to PyMongo.
    async with AsyncMongoClient(uri, serverMonitoringMode="poll") as client:
        await client.shop.orders.insert_one({"_id": 0})
        told = asyncio.gather(*[client.shop.orders.insert_one({"_id": number}) for number in range(1, 20)])
        await members.kill(before)
        await told
        assert await client.shop.orders.count_documents({}) == 20
        host, port = members.addresses[before].split(":")
        assert await client.primary != (host, int(port))


async def test_idle_driver_is_notified_of_a_new_primary(
    members: ReplicaSetCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def primaries() -> set[str]:
        servers = client.topology_description.server_descriptions()
        return {f"{host}:{port}" for (host, port), server in servers.items() if server.is_writable}

    # Make sure that the driver cannot learn of the change from a heartbeat.
    monkeypatch.setattr(monitors, "WAIT_MS_MAX", HOUR_MS)
    old = await members.wait_for_leader()
    uri = f"mongodb://{members.addresses[old]}/?replicaSet={NAME}&heartbeatFrequencyMS={HOUR_MS}"
    # Unlike the async client, this one leaks no socket if it is closed while it connects.
    client: MongoClient[Any] = MongoClient(uri, serverMonitoringMode="stream")
    try:
        await members.world.wait_until(
            "the driver knows all members", lambda: len(client.nodes) == len(members.servers)
        )
        await members.kill(old)
        await members.world.wait_until("it knows another primary", lambda: bool(primaries() - {members.addresses[old]}))
    finally:
        await asyncio.to_thread(client.close)


@pytest.mark.parametrize("failure", [NoLeader, OutcomeUnknown])
async def test_a_write_that_fails_on_the_former_primary_is_sent_again_to_the_new_one(
    members: ReplicaSetCluster, monkeypatch: pytest.MonkeyPatch, failure: type[RaftdocError]
) -> None:
    async def fail(*_: object) -> None:
        raise failure("this node has lost the others")

    world, old = members.world, await members.wait_for_leader()
    new = next(id for id in world.ids if id != old)
    # Make sure that the driver cannot learn of the change from a heartbeat.
    uri = f"mongodb://{members.addresses[old]}/?replicaSet={NAME}&heartbeatFrequencyMS=600000"
    async with AsyncMongoClient(uri, serverMonitoringMode="poll") as client:
        await client.shop.orders.insert_one({"_id": 1})
        await world.database(new).transfer_leader(CATALOG_GROUP, new)
        await world.wait_until("the old one knows", lambda: world.database(old).catalog_leader()[0] == new)
        monkeypatch.setattr(world.database(old), "change_documents", fail)
        await client.shop.orders.update_one({"_id": 1}, {"$inc": {"n": 1}})
        assert await client.shop.orders.find_one() == {"_id": 1, "n": 1}


async def test_role_error_reports_whether_the_topology_changed(
    members: ReplicaSetCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object) -> None:
        raise NoLeader("this node has lost the others")

    secondary = min({*members.world.ids} - {await members.wait_for_leader()})
    wire = await WireClient.open(members.servers[secondary].port)
    await wire.command(insert="orders", documents=[{"_id": 1}])
    monkeypatch.setattr(members.world.database(secondary), "change_documents", fail)
    updates = [{"q": {"_id": 1}, "u": {"$inc": {"n": 1}}}]
    failure = await wire.command(update="orders", updates=updates, lsid={"id": Binary(bytes(16), 4)}, txnNumber=1)
    await wire.close()
    assert (failure["code"], failure["topologyVersion"]) == (11602, (await members.hello(secondary))["topologyVersion"])


async def test_waiting_hello_reports_a_new_primary_and_a_shutdown(members: ReplicaSetCluster) -> None:
    world = members.world
    new = min({*world.ids} - {await members.wait_for_leader()})
    wire = await WireClient.open(members.servers[new].port)
    shown = first = await wire.command(hello=1)
    await wire.send(build_awaitable_hello(first["topologyVersion"]))
    await world.database(new).transfer_leader(CATALOG_GROUP, new)
    while not shown["isWritablePrimary"]:
        shown = await wire.read_response()
    assert shown["topologyVersion"]["counter"] > first["topologyVersion"]["counter"]
    world.processes[new].node.is_draining = True
    while shown["isWritablePrimary"]:
        shown = await wire.read_response()
    assert (shown["secondary"], shown["hosts"]) == (False, first["hosts"])
    await wire.close()


class NewNode:
    """A node that does not yet appear in its own member list."""

    node = NodeId("n4")

    def known_nodes(self) -> dict[NodeId, Any]:
        return {}


def test_node_that_is_not_yet_a_member_reports_no_role() -> None:
    database: Any = NewNode()
    role = EmulatedReplicaSet(database, GatewaySettings(mongo_replica_set=NAME)).role()
    assert role == (False, {"isreplicaset": True})


@pytest.mark.parametrize("is_primary_again", [False, True])
async def test_transaction_abandoned_on_the_former_primary_blocks_no_other_writes(
    members: ReplicaSetCluster, monkeypatch: pytest.MonkeyPatch, is_primary_again: bool
) -> None:
    async def elect(id: NodeId) -> None:
        await world.database(id).transfer_leader(CATALOG_GROUP, id)
        await world.wait_until(
            "it leads", lambda: {world.database(each).catalog_leader()[0] for each in world.ids} == {id}
        )

    monkeypatch.setattr(open_transactions, "SECONDARY_HOLD_NS", 0)
    world, servers = members.world, members.servers
    await world.create()
    await wait_for_keeper_of_hold(world)
    old = await members.wait_for_leader()
    new = min({*servers} - {old})
    one, other = [WireSession(id, servers[id], await WireClient.open(servers[id].port)) for id in (old, new)]
    assert await one.begin(insert_command("ink")) == DONE
    assert await other.begin(insert_command("ink")) == CONFLICT
    await elect(new)
    if is_primary_again:
        await elect(old)
    assert await other.begin(insert_command("ink")) == await other.commit() == DONE
    for program in (one, other):
        await program.wire.close()


async def test_replica_set_status_reports_the_primary_and_a_dead_member(members: ReplicaSetCluster) -> None:
    leader = await members.wait_for_leader()
    lost, other = (id for id in members.addresses if id != leader)
    await members.kill(lost)
    database = members.world.database(leader)
    await members.world.wait_until("it is missed", lambda: not all(m.alive for m in database.cluster_status().members))
    wire = await WireClient.open(members.servers[leader].port)
    status = await wire.command("admin", replSetGetStatus=1)
    config = (await wire.command("admin", replSetGetConfig=1))["config"]
    assert (await wire.command("admin", replSetInitiate={}))["codeName"] == "AlreadyInitialized"
    assert (await wire.command("admin", serverStatus=1))["repl"]["setName"] == NAME
    await wire.close()
    assert (status["set"], status["myState"], config["_id"]) == (NAME, 1, NAME)
    states = {members.addresses[id]: state for id, state in ((leader, 1), (other, 2), (lost, 8))}
    assert {member["name"]: member["state"] for member in status["members"]} == states
    assert {member["host"] for member in config["members"]} == states.keys()
