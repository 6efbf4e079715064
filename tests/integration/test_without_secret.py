"""Real nodes on loopback that were given no secret: once locked, they admit only each other on the peer port."""

from __future__ import annotations

from pathlib import Path

import pytest
from aiohttp import encode_basic_auth

from raftdoc.ids import BootId, ClusterId, NodeId, StoreId
from raftdoc.transport.handshake import WRONG_SECRET, DiallerHandshake, HandshakeRefused, LocalIdentity
from raftdoc.transport.transport import Lane
from tests.cli.dev_process import reserve_ports
from tests.integration.processes import PATIENT, Cluster, NodeProcess, wait_until
from tests.transport.strangers import RawPeer

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.timeout(300)]

PASSWORD = "correct horse"
ADA = {"Authorization": encode_basic_auth("ada", PASSWORD)}


def plan_without_secret(folder: Path, count: int) -> Cluster:
    cluster = Cluster.plan(folder, count, PATIENT)
    for node in cluster.nodes:
        at = node.arguments.index("--secret")
        del node.arguments[at : at + 2]
    return cluster


async def admits_empty_secret(node: NodeProcess) -> bool:
    identity = LocalIdentity(ClusterId("test"), NodeId("other"), StoreId("other"), BootId(1), b"")
    handshake = DiallerHandshake(identity, NodeId(node.id), Lane.BULK, b"n" * 32)
    peer, body = await RawPeer.dial(f"127.0.0.1:{node.peer_port}"), handshake.hello()
    try:
        while body:
            peer.write_handshake(body)
            body = handshake.receive((await peer.read_frame()).body) or b""
    except HandshakeRefused as refused:
        return refused.refusal.code != WRONG_SECRET
    finally:
        peer.writer.close()
    return True


async def lock(cluster: Cluster) -> None:
    await cluster.write_until_accepted("PUT", "/v1/users/ada", body={"password": PASSWORD, "roles": ["root"]})


async def wait_until_locked(cluster: Cluster, node: NodeProcess) -> None:
    """A restarted node can be ready before it has applied the lock. Until then, it ignores credentials."""

    async def requires_login() -> bool:
        return (await cluster.request(node, "GET", "/v1/users"))[0] == 401

    await wait_until(f"{node.id} requires a login", requires_login)


async def test_a_locked_cluster_admits_no_other_process_even_if_its_nodes_have_different_homes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start(node: NodeProcess) -> None:
        monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / f"home-{node.id}"))
        node.start()

    cluster = plan_without_secret(tmp_path, 2)
    n1, n2 = cluster.nodes
    start(n1)
    start(n2)
    async with cluster:
        assert await admits_empty_secret(n1)
        await lock(cluster)
        assert [await admits_empty_secret(node) for node in (n1, n2)] == [False, False]
        n2.kill()
        start(n2)
        await cluster.wait_until_ready()
        assert not await admits_empty_secret(n2)
        assert (await cluster.request(n2, "PUT", "/v1/dbs/shop", body={}, headers=ADA))[0] == 201


async def test_a_node_that_was_down_while_the_cluster_was_locked_returns_under_another_account(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with plan_without_secret(tmp_path, 3) as cluster:
        late = cluster.nodes[-1]
        late.kill()
        await lock(cluster)
        monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "other"))
        late.start()
        await cluster.wait_until_ready()
        await wait_until_locked(cluster, late)
        assert (await cluster.request(late, "PUT", "/v1/dbs/shop", body={}, headers=ADA))[0] == 201


@pytest.mark.parametrize("has_home", [True, False])
@pytest.mark.extended_cases(1)
async def test_a_new_process_of_a_node_joins_a_locked_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_home: bool
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "home"))
    if not has_home:
        # Unlike permissions, a file in the folder's place also stops root.
        (tmp_path / "home").touch()
    port = reserve_ports(4)
    arguments = ["--node", "n1", "--cluster-id", "test", "--data", str(tmp_path / "n1"), "--core-port-offset", "1"]
    arguments += ["--http", f"127.0.0.1:{port}", "--peer", f"127.0.0.1:{port - 1000}"]
    n1 = NodeProcess("n1", port, port - 1000, tmp_path / "n1", arguments)
    async with Cluster([n1]) as cluster:
        await lock(cluster)
        n1.stop()
        n1.arguments += ["--cores", "2"]
        n1.start()
        try:
            await cluster.wait_until_ready()

            async def has_joined() -> bool:
                members = (await cluster.request(n1, "GET", "/v1/cluster", headers=ADA))[1]["members"]
                return [member["state"] for member in members if member["alive"]] == ["member"] * 2

            await wait_until("the second process is a member", has_joined)
        finally:
            n1.stop()
    assert (tmp_path / ("home/raftdoc" if has_home else "n1") / "peer-secret").stat().st_mode & 0o077 == 0
