"""Operator actions and disk failures, on real node processes."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.processes import DOCS, FAST, READY_TIMEOUT_S, Cluster, NodeProcess, free_port, wait_until

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.timeout(300)]

EXIT_SETTINGS = 78
MIB = 1 << 20


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A dedicated file system of 320 MiB."""
    if os.geteuid() != 0 or shutil.which("mount") is None:
        pytest.skip("mounting a small file system takes root and mount(8)")
    directory = tmp_path / "small"
    directory.mkdir()
    made = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=320m", "tmpfs", str(directory)],
        capture_output=True,
        text=True,
        check=False,
    )
    if made.returncode:
        pytest.skip(f"no small file system here: {made.stderr.strip()}")
    yield directory
    subprocess.run(["umount", str(directory)], check=True)


@pytest.mark.parametrize("part", ["n1", "n1/state"])
@pytest.mark.extended_cases(1)
async def test_node_with_a_full_disk_rejects_writes_and_recovers_when_space_is_freed(
    tmp_path: Path, small_disk: Path, part: str
) -> None:
    """This also holds if only the state directory is on the full disk."""
    cluster = Cluster.plan(tmp_path, extra=[*FAST, "--log-segment-bytes", "4MiB"])
    victim = cluster.nodes[0]
    place = tmp_path / part
    place.parent.mkdir(exist_ok=True)
    place.symlink_to(small_disk)
    async with cluster:
        await cluster.create_database("shop")
        await make_leader(cluster, victim)
        filler = small_disk / "filler"
        fill_disk(filler, small_disk, leave_bytes=16 * MIB)
        # The full node gives up leadership. The others keep accepting writes, and the full node forwards writes to
        # them.
        leader = await cluster.wait_for_leader("shop", [node for node in cluster.nodes if node is not victim])
        assert leader is not victim
        for node in cluster.nodes:
            status, answer, _ = await put_until_acknowledged(cluster, node, f"by-{node.id}")
            assert status in (200, 201), answer
        status, refusal, _ = await cluster.request(victim, "GET", f"{DOCS}/by-n2")
        assert (status, refusal.get("code")) == (503, "unavailable"), refusal
        filler.unlink()

        async def has_caught_up() -> bool:
            # Ask the leader: the full node has applied all that it knows to be committed, so it cannot tell that it
            # lags.
            _, status, _ = await cluster.request(await cluster.wait_for_leader("shop"), "GET", "/v1/cluster")
            group = next(group for group in status["groups"] if group["database"] == "shop")
            applied = {replica["node"]: replica["applied_index"] for replica in group["replicas"]}
            return applied["n1"] is not None and applied["n1"] >= group["commit_index"] > 0

        await wait_until("the node takes entries again", has_caught_up)
        status, document, _ = await cluster.request(victim, "GET", f"{DOCS}/by-n2")
        assert status == 200, document


async def make_leader(cluster: Cluster, node: NodeProcess) -> None:
    async def try_transfer_leadership() -> bool:
        leader = await cluster.wait_for_leader("shop")
        if leader is node:
            return True
        _, status, _ = await cluster.request(leader, "GET", "/v1/cluster")
        group = next(group["id"] for group in status["groups"] if group["database"] == "shop")
        transfer = {"group": group, "to": node.id}
        status, answer, _ = await cluster.request(leader, "POST", "/v1/cluster/transfer-leader", body=transfer)
        assert status == 202, answer
        return False

    await wait_until(f"{node.id} leads", try_transfer_leadership)


async def put_until_acknowledged(cluster: Cluster, node: NodeProcess, id: str) -> tuple[int, object, object]:
    async def put() -> tuple[int, object, object] | None:
        answered = await cluster.request(node, "PUT", f"{DOCS}/{id}", body={"v": 1})
        return answered if answered[0] in (200, 201) else None

    found = await wait_until(f"{id} is acknowledged", put)
    assert isinstance(found, tuple)
    return found


def fill_disk(filler: Path, directory: Path, *, leave_bytes: int) -> None:
    free = os.statvfs(directory).f_bavail * os.statvfs(directory).f_frsize
    with filler.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, max(1, free - leave_bytes))


async def test_node_that_lost_its_data_cannot_start_under_its_old_id(tmp_path: Path) -> None:
    async with Cluster.plan(tmp_path, extra=FAST) as cluster:
        victim = cluster.nodes[2]
        victim.kill()
        shutil.rmtree(victim.data)
        victim.start()
        assert victim.wait() == EXIT_SETTINGS
        assert "raftdoc cluster replace n3" in victim.log_path.read_text()
        await cluster.create_database("shop")


async def test_second_process_on_a_data_directory_exits_without_affecting_the_first(tmp_path: Path) -> None:
    async with Cluster.plan(tmp_path, extra=FAST) as cluster:
        await cluster.create_database("shop")
        first = cluster.nodes[0]
        second = NodeProcess(first.id, 0, 0, first.data, list(first.arguments))
        second.start()
        assert second.wait() == EXIT_SETTINGS
        assert "in use by another process" in first.log_path.read_text()
        await cluster.write_until_accepted("PUT", f"{DOCS}/x", body={}, via=first)


async def test_node_rejects_garbage_on_its_ports_and_keeps_serving(tmp_path: Path) -> None:
    async with Cluster.plan(tmp_path, extra=FAST) as cluster:
        await cluster.create_database("shop")
        node = cluster.nodes[0]
        for port in (node.peer_port, node.http_port):
            for garbage in (b"\x00" * 64, b"\xff" * 70_000, b"GET / HTTP/9.9\r\n\r\n", os.urandom(4096)):
                send(port, garbage)
        await cluster.write_until_accepted("PUT", f"{DOCS}/x", body={}, via=node)
        assert "Traceback" not in node.log_path.read_text()


def send(port: int, data: bytes) -> None:
    """Send data, and read until the peer closes the connection."""
    with socket.create_connection(("127.0.0.1", port), timeout=READY_TIMEOUT_S) as connection:
        try:
            connection.sendall(data)
            connection.shutdown(socket.SHUT_WR)
            while connection.recv(65536):
                pass
        except ConnectionError:
            return


async def test_a_node_that_moved_to_another_port_is_found_again(tmp_path: Path) -> None:
    async with Cluster.plan(tmp_path, extra=FAST) as cluster:
        await cluster.create_database("shop")
        moved = cluster.nodes[1]
        moved.stop()
        old, moved.peer_port = moved.peer_port, free_port()
        moved.arguments = [
            argument.replace(f"127.0.0.1:{old}", f"127.0.0.1:{moved.peer_port}") for argument in moved.arguments
        ]
        moved.start()
        await cluster.wait_until_ready()
        other = cluster.nodes[0]
        other.stop()

        async def try_write() -> bool:
            status, _, _ = await cluster.request(moved, "PUT", f"{DOCS}/x", body={})
            return status in (200, 201)

        await wait_until("the moved node and the third one are a quorum", try_write)


async def test_node_serves_health_metrics_and_status_endpoints(tmp_path: Path) -> None:
    async with Cluster.plan(tmp_path, count=1, extra=FAST) as cluster:
        for path in ("/livez", "/readyz", "/metrics", "/openapi.json", "/v1/cluster"):
            answer = await cluster.session.get(cluster.nodes[0].url + path)
            assert (path, answer.status) == (path, 200)
            assert await answer.read()
