"""With the example config, a real nginx loses no request in a rolling restart, and never resends a write."""

from __future__ import annotations

import http.client
import shutil
import socket
import subprocess
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

from raftdoc.testing.cluster import reserve_port
from tests.deploy.deployment import DEPLOY
from tests.support.forked import ForkedCluster

NGINX = Path(shutil.which("nginx") or "/usr/sbin/nginx")
STREAM_MODULE = NGINX.parent.parent / "lib/nginx/modules/ngx_stream_module.so"
DOCUMENT = "/v1/dbs/shop/collections/orders/docs/1"

pytestmark = [
    pytest.mark.long,
    pytest.mark.processes,
    pytest.mark.skipif(not STREAM_MODULE.exists(), reason="needs nginx and libnginx-mod-stream of Debian"),
]


@contextmanager
def run_nginx(nodes: Sequence[str], ready_addresses: Sequence[str], folder: Path) -> Iterator[int]:
    """Run nginx with the example config in front of `nodes`, with its files in `folder`. Yield its port."""
    with reserve_port() as outer, reserve_port() as inner:
        port = outer.getsockname()[1]
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        replacements = {
            "include /etc/nginx/modules-enabled/*.conf;": f"load_module {STREAM_MODULE};",
            "listen 80;": f"listen 127.0.0.1:{port};",
            "127.0.0.1:8100": f"127.0.0.1:{inner.getsockname()[1]}",
            "\nhttp {": "\nhttp { access_log off; " + "".join(f"{kind}_temp_path {folder};" for kind in kinds),
        } | {f"10.0.0.{number}:8101": node for number, node in enumerate(nodes, 1)}
        replacements |= {f"10.0.0.{number}:8180": address for number, address in enumerate(ready_addresses, 1)}
        config = (DEPLOY / "nginx" / "nginx.conf").read_text()
        for old, new in replacements.items():
            assert old in config
            config = config.replace(old, new)
        assert "10.0.0." not in config
        (folder / "nginx.conf").write_text(config)
        alone = f"daemon off; master_process off; pid {folder}/pid;"
        with subprocess.Popen([NGINX, "-e", "stderr", "-c", folder / "nginx.conf", "-g", alone]) as process:
            try:
                # nginx writes the pid file once it is listening.
                while not (folder / "pid").exists():
                    with suppress(subprocess.TimeoutExpired):
                        pytest.fail(f"nginx has ended with {process.wait(0.02)}")
                yield port
            finally:
                process.kill()


class ClusterWithReadyPorts(ForkedCluster):
    def __init__(self, ready_ports: Sequence[int]) -> None:
        super().__init__(len(ready_ports))
        self._ready_ports = dict(zip(self.nodes, ready_ports, strict=True))

    def _build_command(self, node: str) -> list[str]:
        return [*super()._build_command(node), "--ready-port", str(self._ready_ports[node])]


def request_status_code(port: int, method: str, path: str) -> int:
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request(method, path, b"{}" if method == "PUT" else None, {"Content-Type": "application/json"})
        return connection.getresponse().status


@pytest.fixture
def ready_ports() -> Iterator[list[int]]:
    with reserve_port() as first, reserve_port() as second, reserve_port() as third:
        yield [each.getsockname()[1] for each in (first, second, third)]


def test_a_rolling_restart_gives_no_502(tmp_path: Path, ready_ports: list[int]) -> None:
    is_done, ready_addresses = threading.Event(), [f"127.0.0.1:{each}" for each in ready_ports]

    def send_until_done(method: str) -> Counter[int]:
        statuses: Counter[int] = Counter()
        while not is_done.wait(0.005):
            statuses[request_status_code(port, method, DOCUMENT)] += 1
        return statuses

    with (
        ClusterWithReadyPorts(ready_ports) as cluster,
        run_nginx([url.removeprefix("http://") for url in cluster.urls], ready_addresses, tmp_path) as port,
        ThreadPoolExecutor() as pool,
    ):
        assert [request_status_code(port, "PUT", path) for path in ("/v1/dbs/shop", DOCUMENT)] == [201, 201]
        clients = [pool.submit(send_until_done, method) for method in ("GET", "PUT") * 2]
        try:
            for node in cluster.nodes:
                cluster.stop(node)
                cluster.start(node)
        finally:
            is_done.set()
        statuses = sum((client.result() for client in clients), Counter())
    # A starting node may itself return 503. That response states whether the request was applied.
    assert statuses.keys() - {503} == {200}, statuses


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
def test_a_write_whose_response_is_lost_is_not_resent_to_another_node(tmp_path: Path, method: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as node, ThreadPoolExecutor() as pool:
        node.settimeout(60)
        addresses = [f"127.0.0.1:{node.getsockname()[1]}"] * 3
        with run_nginx(addresses, addresses, tmp_path) as port:
            status = pool.submit(request_status_code, port, method, DOCUMENT)
            with node.accept()[0] as connection:
                assert connection.recv(65536).startswith(method.encode())
            assert status.result() == 502
        node.setblocking(False)
        with pytest.raises(BlockingIOError):
            node.accept()
