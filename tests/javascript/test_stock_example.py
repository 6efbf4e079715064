"""The JavaScript example keeps working when nodes fail."""

from __future__ import annotations

import shutil
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from raftdoc import Client
from raftdoc.client.control import call
from tests.support.forked import ForkedCluster

from .conftest import REPOSITORY

pytestmark = [pytest.mark.extended, pytest.mark.processes]


@contextmanager
def response_dropping_proxy(url: str, statuses: list[int]) -> Iterator[str]:
    """Yield the URL of a proxy that forwards writes but drops their responses."""

    class DroppingProxyHandler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body, key = self.rfile.read(int(self.headers["Content-Length"])), self.headers["Idempotency-Key"]
            answer = call("POST", url + self.path, body, content_type="application/json", idempotency_key=key)
            statuses.append(answer.status)

    with HTTPServer(("127.0.0.1", 0), DroppingProxyHandler) as proxy:
        threading.Thread(target=proxy.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{proxy.server_port}"
        finally:
            proxy.shutdown()


def test_a_write_with_a_lost_response_applies_once_and_the_feed_survives_node_loss(project: Path) -> None:
    example = shutil.copy(REPOSITORY / "examples" / "javascript" / "stock.mjs", project)
    lost: list[int] = []
    with (
        ForkedCluster(1) as cluster,
        Client(cluster.urls) as client,
        response_dropping_proxy(cluster.urls[0], lost) as proxy,
    ):
        stock = client.create_database("shop")["stock"]
        command = ["node", example, proxy, *cluster.urls]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as program:
            try:
                assert program.stdout is not None
                assert [program.stdout.readline().strip() for _ in range(10)] == [
                    *("d1: ink 10", "d2: pen 3", "d2: pen 3", "d3: pad 5", "low: pen 3", "low: pad 5"),
                    *("insert: ink 10", "insert: pad 5", "insert: pen 3", "following; delete an item to end"),
                ]
                cluster.kill("n1")
                cluster.start("n1")
                cluster.wait_ready()
                stock.put("cap", {"qty": 1})
                stock.delete("ink")
                assert (program.stdout.read(), program.wait()) == ("insert: cap 1\n", 0)
            finally:
                program.kill()
    assert lost[0] < 300
