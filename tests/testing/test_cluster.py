"""`LocalCluster` and the pytest fixtures that raftdoc offers for testing applications."""

from __future__ import annotations

import os
import signal
import socket
import sys
from contextlib import closing

import pytest

from raftdoc.client.blocking import Client, Database
from raftdoc.testing import CannotStart, LocalCluster
from raftdoc.testing.cluster import reserve_port

pytestmark = pytest.mark.processes
pytest_plugins: list[str] = []
PATIENCE_S = 60
"""With the long election timeout of these tests, electing a new leader takes up to six seconds, or twice that."""


@pytest.mark.extended
def test_a_write_survives_the_death_of_a_node(raftdoc_cluster: LocalCluster) -> None:
    with Client(raftdoc_cluster.urls) as client:
        docs = client.create_database("survives").collection("c").with_options(timeout_s=PATIENCE_S)
        docs.put("a", {"x": 1})
        raftdoc_cluster.kill("n1")
        docs.put("b", {"x": 2})
        raftdoc_cluster.start("n1")
        assert [docs.get("a"), docs.get("b")] == [{"_id": "a", "x": 1}, {"_id": "b", "x": 2}]
    assert "n1" in raftdoc_cluster.log("n1")


@pytest.mark.parametrize("attempt", [1, 2])
def test_every_test_has_a_database_of_its_own(raftdoc_database: Database, attempt: int) -> None:
    assert raftdoc_database.collections() == []
    raftdoc_database.collection("c").put("a", {"attempt": attempt})


def test_client_skips_a_paused_node(raftdoc_cluster: LocalCluster, raftdoc_database: Database) -> None:
    raftdoc_cluster.pause("n3")
    try:
        raftdoc_database.collection("c").with_options(timeout_s=PATIENCE_S).put("a", {})
    finally:
        raftdoc_cluster.resume("n3")


@pytest.mark.extended
def test_nodes_can_be_killed_and_restarted_with_authentication_enabled() -> None:
    with LocalCluster(3) as cluster, Client(cluster.urls) as nobody:
        nobody.create_user("ada", "correct horse", roles=["root"])
        with Client(cluster.urls, user="ada", password="correct horse") as client:
            cluster.kill("n2")
            assert client.create_user("bob", "correct horse", roles=["read"]).pending == ("n2",)
            cluster.start("n2")
        with Client([cluster.url("n2")], user="bob", password="correct horse") as client:
            assert client.databases() == []


def test_invalid_setting_fails_the_start_with_the_node_log() -> None:
    with pytest.raises(CannotStart, match="heartbeat"), LocalCluster(1, settings={"heartbeat-interval-ms": "none"}):
        pass


def test_cluster_without_nodes_is_rejected() -> None:
    with pytest.raises(ValueError, match="at least one node"):
        LocalCluster(0)


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere a node cannot listen where another socket is bound")
def test_a_port_is_kept_for_a_node_while_it_is_down() -> None:
    with closing(reserve_port()) as held:
        address = held.getsockname()
        with pytest.raises(OSError, match="in use"):
            reserve_port(address[1])
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(address)
        for _epoch in range(2):
            with socket.create_server(address), socket.create_connection(address):
                pass


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere the ports are released before the nodes start")
@pytest.mark.parametrize("settings", [{"cores": "2"}, {"cores": "3", "core-port-offset": "7"}])
def test_ports_of_all_processes_of_a_node_are_reserved(settings: dict[str, str]) -> None:
    with closing(LocalCluster(1, settings=settings)) as cluster:
        last = int(cluster.urls[0].rpartition(":")[2]) + int(settings.get("core-port-offset", 100))
        with pytest.raises(OSError, match="in use"):
            reserve_port(last + int(settings["cores"]) - 1).close()


@pytest.mark.extended
def test_all_nodes_are_killed_and_started_one_after_the_other() -> None:
    with LocalCluster(2) as cluster, Client(cluster.urls) as client:
        docs = client.create_database("shop").collection("c").with_options(timeout_s=PATIENCE_S)
        docs.put("a", {})
        for node in cluster.nodes:
            cluster.kill(node)
        for node in cluster.nodes:
            cluster.start(node)
        assert docs.get("a") == {"_id": "a"}


@pytest.mark.extended
def test_a_node_that_has_ended_by_itself_is_started_again() -> None:
    with LocalCluster(1) as cluster:
        pid = cluster.pid("n1")
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        cluster.start("n1")
        assert cluster.pid("n1") != pid


def test_a_start_that_is_interrupted_leaves_no_node() -> None:
    class InterruptedCluster(LocalCluster):
        def wait_ready(self, *nodes: str) -> None:
            raise KeyboardInterrupt

    with closing(InterruptedCluster(1)) as cluster:
        with pytest.raises(KeyboardInterrupt), cluster:
            pass
        with pytest.raises(ValueError, match="not running"):
            cluster.pid("n1")
