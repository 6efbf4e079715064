"""The lifecycle of the node processes that the harness starts."""

from __future__ import annotations

import asyncio
import signal
import subprocess
from itertools import chain
from pathlib import Path
from random import Random

import pytest
from jepsen_lite.cluster import PORTS, Cluster, Node
from jepsen_lite.links import LinkProxies

from tests.support.silent_server import cancel_at_timeout


async def test_cancelling_a_graceful_stop_terminates_the_node(tmp_path: Path) -> None:
    """Otherwise the healing phase would see the node as still running, and would not restart it."""
    cluster = Cluster(tmp_path, 1, LinkProxies(Random(0)), {})
    command = ["sh", "-c", "trap '' TERM; echo; read line"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:  # noqa: ASYNC220
        assert process.stdout is not None
        assert await asyncio.to_thread(process.stdout.readline)
        cluster.nodes["n1"].process = process
        stopping = asyncio.create_task(cluster.stop("n1"))
        await asyncio.sleep(0)
        stopping.cancel()
        await asyncio.wait([stopping])
        assert cluster.running_nodes() == []
    assert [one.is_ordered for one in cluster.exits] == [True]
    assert not cluster.nodes["n1"].is_ending
    await cluster.close()


async def test_two_faults_that_stop_one_node_send_one_sigterm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A second one would end the node at once, with an exit code that the checker reports."""
    cluster = Cluster(tmp_path, 1, LinkProxies(Random(0)), {})
    sent = []
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:  # noqa: ASYNC220
        monkeypatch.setattr(process, "send_signal", sent.append)
        cluster.nodes["n1"].process = process
        stopping = asyncio.gather(cluster.stop("n1"), cluster.stop("n1"))
        await asyncio.sleep(0)
        process.stdin.close()
        await stopping
    await cluster.close()
    assert sent.count(signal.SIGTERM) == 1
    assert [one.is_ordered for one in cluster.exits] == [True]


async def test_two_runs_do_not_share_a_port_while_its_node_is_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = Cluster(tmp_path, 1, LinkProxies(Random(0)), {})
    drawn = chain([first.nodes["n1"].http_port], PORTS)
    monkeypatch.setattr("secrets.choice", lambda _: next(drawn))
    second = Cluster(tmp_path, 1, LinkProxies(Random(0)), {})
    await asyncio.gather(first.close(), second.close())
    assert second.nodes["n1"].http_port != first.nodes["n1"].http_port


async def test_a_timeout_does_not_swallow_a_cancellation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the fault that sent the request would keep running, and the run would never end."""
    monkeypatch.setattr("jepsen_lite.cluster.REQUEST_TIMEOUT_S", 60)
    cluster = Cluster(tmp_path, 0, LinkProxies(Random(0)), {})
    await cluster.open()

    async def send_request(port: int) -> None:
        cluster.nodes["n1"] = Node("n1", port, 0)
        await cluster.send_request("n1", "/")

    with pytest.raises(asyncio.CancelledError):
        await cancel_at_timeout(send_request)
    await cluster.close()
