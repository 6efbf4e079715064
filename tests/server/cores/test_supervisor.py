"""A multi-core node, with a real supervisor and worker processes."""

from __future__ import annotations

import os
import re
import shutil
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pymongo
import pytest

from raftdoc import Client
from raftdoc.client import control
from raftdoc.platform.child_processes import own_command
from raftdoc.server.crash import EXIT_ADDRESS, EXIT_SETTINGS
from tests.cli.dev_process import STOP_TIMEOUT_S, DevProcess, is_alive, reserve_ports, wait_until

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.timeout(600)]

IDS = [f"k{number}" for number in range(40)]


class SupervisedNode:
    """Runs `raftdoc serve` on one data directory, with a socket that stands in for systemd's notify socket."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.port = reserve_ports(8)
        self.url = f"http://127.0.0.1:{self.port}"
        self.data, self._log = folder / "data", folder / "log"
        self._stack = stack
        self.systemd = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        self.systemd.bind(f"\0raftdoc-test-{self.port}")
        self.systemd.settimeout(STOP_TIMEOUT_S)

    def spawn(self, cores: int | str, *flags: str) -> subprocess.Popen[bytes]:
        command = [*own_command(), "serve", "--node", "n1", "--cluster-id", "c", "--data", str(self.data)]
        command += ["--http", f"127.0.0.1:{self.port}", "--peer", f"127.0.0.1:{self.port - 1000}"]
        command += ["--mongo", f"127.0.0.1:{self.port + 4}", "--cores", str(cores), "--core-port-offset", "1", *flags]
        with self._log.open("ab") as log:
            environment = {**os.environ, "NOTIFY_SOCKET": f"@raftdoc-test-{self.port}"}
            process = subprocess.Popen(command, stderr=log, env=environment)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        return process

    def start(self, cores: int | str) -> subprocess.Popen[bytes]:
        process = self.spawn(cores)
        assert self.systemd.recv(100) == b"READY=1"
        return process

    def stop(self, process: subprocess.Popen[bytes]) -> None:
        process.terminate()
        assert (self.systemd.recv(100), process.wait(STOP_TIMEOUT_S)) == (b"STOPPING=1", 0)

    @property
    def log(self) -> str:
        return self._log.read_text()

    def pids(self) -> dict[str, int]:
        return {id: int(pid) for id, pid in re.findall(r'"process started" process=(\S+) pid=(\d+)', self.log)}

    def is_ready(self) -> bool:
        with suppress(control.NodeUnreachable):
            return control.call("GET", f"{self.url}/readyz").status == 200
        return False

    def replica_counts(self) -> dict[str, int]:
        members = control.call("GET", f"{self.url}/v1/cluster/members").json()["members"]
        return {each["id"]: len(each["groups"]) for each in members if each["state"] == "member"}

    def run_command(self, *words: str) -> None:
        done = subprocess.run([*own_command(), *words, "--url", self.url], check=False, capture_output=True)
        assert done.returncode == 0, done.stderr

    def fill(self) -> None:
        with Client([self.url]) as client:
            client.create_database("shop", {"parts": 4}).collection("c").insert_many([{"_id": id} for id in IDS])

    def has_all_documents(self) -> bool:
        with Client([self.url]) as client:
            documents = client.database("shop").collection("c")
            return all(documents.get(id) for id in IDS)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[SupervisedNode]:
    with ExitStack() as stack:
        yield SupervisedNode(tmp_path, stack)


def test_one_connection_string_spreads_a_driver_over_all_processes(node: SupervisedNode) -> None:
    shared = node.port + 7
    supervisor = node.spawn(2, "--mongo-shared-port", str(shared), "--mongo-shards", "2")
    assert node.systemd.recv(100) == b"READY=1"
    uri = f"mongodb://127.0.0.1:{node.port + 4},127.0.0.1:{node.port + 6}/"
    assert uri in node.log
    with pymongo.MongoClient[dict[str, str]](f"mongodb://127.0.0.1:{shared}/?loadBalanced=true") as driver:
        # Each open transaction and cursor keeps its own connection.
        sessions = [driver.start_session() for _ in IDS]
        driver.shop.create_collection("c")
        for session, id in zip(sessions, IDS, strict=True):
            session.start_transaction()
            driver.shop.c.insert_one({"_id": id}, session=session)
        assert len({session._pinned_connection.service_id for session in sessions}) == 2
        for session in sessions:
            session.commit_transaction()
            session.end_session()
        cursors = [driver.shop.c.find(batch_size=30) for _ in IDS]
        assert all(next(cursor) for cursor in cursors)
        assert {len([*cursor]) for cursor in cursors} == {len(IDS) - 1}
    with (
        pymongo.MongoClient[dict[str, str]]("127.0.0.1", shared, serverSelectionTimeoutMS=300) as driver,
        pytest.raises(pymongo.errors.ServerSelectionTimeoutError, match="add loadBalanced=true"),
    ):
        driver.shop.c.find_one()
    node.stop(supervisor)


@pytest.mark.long
def test_node_keeps_its_data_when_its_core_count_grows_and_shrinks(node: SupervisedNode) -> None:
    single = node.start(1)
    node.fill()
    node.stop(single)

    supervisor = node.start(2)
    node.run_command("cluster", "rebalance")
    assert sorted(node.replica_counts().values()) == [2, 3]
    assert node.has_all_documents()
    assert control.call("DELETE", f"{node.url}/v1/cluster/members/n1").status == 400
    with pymongo.MongoClient[dict[str, str]]([f"127.0.0.1:{node.port + offset}" for offset in (4, 6)]) as driver:
        assert sorted(each["_id"] for each in driver.shop.c.find(batch_size=3)) == sorted(IDS)
        wait_until(lambda: len(driver.nodes) == 2, "a router in each process")
    node.stop(supervisor)

    assert node.spawn(1).wait(STOP_TIMEOUT_S) == EXIT_SETTINGS
    assert "has the data of 2 processes" in node.log

    supervisor = node.start(2)
    node.run_command("cluster", "remove", "n1~2")
    wait_until(lambda: "the cluster has removed a process" in node.log and node.is_ready(), "a node of one process")
    node.stop(supervisor)

    node.start(1)
    assert node.replica_counts() == {"n1": 5}
    assert node.has_all_documents()


def test_processes_are_started_again_and_end_with_their_supervisor(node: SupervisedNode) -> None:
    supervisor = node.start(2)
    node.fill()
    answering = {control.call("GET", f"{node.url}/").json()["node"] for _ in range(40)}
    assert answering == {"n1", "n1~2"}
    assert node.spawn(2, "--data", str(node.data.with_name("other"))).wait(STOP_TIMEOUT_S) == EXIT_ADDRESS

    before = node.pids()
    os.kill(before["n1~2"], signal.SIGKILL)
    wait_until(lambda: node.pids()["n1~2"] != before["n1~2"] and node.is_ready(), "another process")
    assert node.has_all_documents()

    before = node.pids()
    supervisor.send_signal(signal.SIGHUP)
    supervisor.send_signal(signal.SIGUSR2)
    wait_until(lambda: {*node.pids().values()}.isdisjoint(before.values()) and node.is_ready(), "new processes")
    assert node.has_all_documents()

    os.kill(node.pids()["n1~2"], signal.SIGSTOP)
    supervisor.kill()
    wait_until(lambda: not any(map(is_alive, node.pids().values())), "the end of all processes")

    shutil.rmtree(node.data / "cores")
    assert node.spawn(2).wait(STOP_TIMEOUT_S) == EXIT_SETTINGS
    assert "process n1~2 has lost its data directory" in node.log


def test_dev_remembers_its_core_count_and_shows_one_replica_set_member(tmp_path: Path) -> None:
    port = reserve_ports(2)
    flags = ["--data", str(tmp_path), "--mongo", str(port + 1), "--replica-set", "rs"]
    for more in (["--cores", "2"], []):
        with DevProcess(*flags, *more, node_count=1, port=port).wait_until_ready() as dev:
            members = control.call("GET", f"{dev.urls[0]}/v1/cluster").json()["members"]
            assert [(each["id"], each["alive"]) for each in members] == [("n1", True), ("n1~2", True)]
            with pymongo.MongoClient[dict[str, object]](f"mongodb://127.0.0.1:{port + 1}/?replicaSet=rs") as driver:
                assert driver.admin.command("hello")["hosts"] == [f"127.0.0.1:{port + 1}"]
