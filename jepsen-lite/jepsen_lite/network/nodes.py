"""A cluster of real nodes on separate hosts, as a scenario on the client's host sees it."""

from __future__ import annotations

import base64
import http.client
import json
import math
import os
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from functools import partial
from typing import Any, Final, NamedTuple

from jepsen_lite.network.hosts import SimulatedHosts, address_of
from raftdoc.ids import CATALOG_GROUP

NODE_HOSTS: Final = ("n1", "n2", "n3", "n4", "n5")
"""Each node has the name of its host. The first three have the addresses of the example configuration of nginx."""
PROXY, CLIENT = "proxy", "client"
HOSTS: Final = (*NODE_HOSTS, PROXY, CLIENT)
ADDRESSES: Final = {host: address_of(number) for number, host in enumerate(HOSTS, 1)}
HTTP_PORT, PEER_PORT, MONGO_PORT = 8101, 7101, 27017
RAFTDOC: Final = (sys.executable, "-m", "raftdoc")
DATABASE: Final = "/v1/dbs/shop"
ORDERS: Final = f"{DATABASE}/collections/orders"
USER, PASSWORD = "app", "correct horse"


class Response(NamedTuple):
    status: int
    """0 if no response arrived."""
    body: Any = None


def request(
    host: str,
    method: str,
    path: str,
    body: object = None,
    *,
    headers: Mapping[str, str] | None = None,
    timeout_s: float = 15,
    source: str = ADDRESSES[CLIENT],
) -> Response:
    """Send one request on a new connection, to a node or to the proxy."""
    port = 80 if host == PROXY else HTTP_PORT
    sent = {"Content-Type": "application/json", **(headers or {})}
    with closing(http.client.HTTPConnection(ADDRESSES[host], port, timeout_s, (source, 0))) as connection:
        try:
            connection.request(method, path, None if body is None else json.dumps(body), sent)
            response = connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException):
            return Response(0)
    is_json = content and "json" in response.getheader("Content-Type", "")
    return Response(response.status, json.loads(content) if is_json else None)


def login_header(password: str = PASSWORD) -> dict[str, str]:
    return {"Authorization": "Basic " + base64.b64encode(f"{USER}:{password}".encode()).decode()}


def seconds_until(condition: Callable[[], object], limit_s: float = 30) -> float:
    """Poll a condition. Return how long it took to become true, or infinity if it is still false after `limit_s`."""
    began_s = time.monotonic()
    while not condition():
        if time.monotonic() - began_s > limit_s:
            return math.inf
        time.sleep(0.1)
    return time.monotonic() - began_s


def require(what: str, condition: Callable[[], object]) -> None:
    """Wait for a precondition. The error distinguishes a broken setup from the fault under test."""
    if seconds_until(condition, 60) == math.inf:
        raise RuntimeError(f"the setup failed while waiting until {what}")


class Cluster:
    """Nodes with the database `shop`. The constructor returns when every node accepts writes."""

    def __init__(
        self,
        hosts: SimulatedHosts,
        *flags: str,
        count: int = 3,
        flags_of: Callable[[str], Sequence[str]] = lambda node: (),
        name_of: Callable[[str], str] = ADDRESSES.__getitem__,
        placement: Mapping[str, object] | None = None,
    ) -> None:
        """`name_of` returns the name on which a node listens, and by which its peers reach it."""
        self.nodes = NODE_HOSTS[:count]
        self.urls = [f"http://{ADDRESSES[node]}:{HTTP_PORT}" for node in self.nodes]
        self._hosts, self._flags, self._flags_of, self._name_of = hosts, flags, flags_of, name_of
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._secret_file = hosts.home(CLIENT) / "secret"
        self._secret_file.touch(0o600)
        self._secret_file.write_text(os.urandom(32).hex())
        for node in self.nodes:
            self.start(node)
        require("the nodes are ready", lambda: all(map(self.is_ready, self.nodes)))
        options = {} if placement is None else {"placement": placement}
        require("the database exists", lambda: request("n1", "PUT", DATABASE, options).status in (200, 201))
        require("the nodes accept writes", lambda: all(map(self.can_write, self.nodes)))

    def start(self, node: str) -> None:
        name = self._name_of(node)
        self._processes[node] = self._hosts.start(
            node,
            *(*RAFTDOC, "serve", "--node", node, "--cluster-id", "scenario", "--data", "data", "--insecure"),
            *(
                "--http",
                f"{name}:{HTTP_PORT}",
                "--peer",
                f"{name}:{PEER_PORT}",
                "--secret-file",
                str(self._secret_file),
            ),
            *("--peers", ",".join(f"{peer}={self._name_of(peer)}:{PEER_PORT}" for peer in self.nodes)),
            *self._flags,
            *self._flags_of(node),
            errors=self._hosts.home(node) / "log",
        )

    def process(self, node: str) -> subprocess.Popen[bytes]:
        return self._processes[node]

    def kill(self, node: str) -> None:
        self._processes[node].kill()
        self._processes[node].wait()

    def isolate(self, node: str) -> None:
        """Cut a node from the other nodes. Clients still reach it."""
        self._hosts.cut(node, *self.nodes)

    def is_ready(self, node: str) -> bool:
        return request(node, "GET", "/readyz", timeout_s=2).status == 200

    def can_write(self, node: str, timeout_s: int = 1) -> bool:
        path, headers = f"{ORDERS}/docs/probe", {"Raftdoc-Timeout": f"{timeout_s}s"}
        response = request(node, "PUT", path, {"at": time.time()}, headers=headers, timeout_s=timeout_s + 1)
        return response.status in (200, 201)

    def findings(self, node: str) -> list[dict[str, Any]]:
        return list(request(node, "GET", "/v1/diagnostics/health").body["findings"])

    def set_leaders(self, *, catalog: str, shop: str) -> None:
        for group, node in ((CATALOG_GROUP, catalog), (request("n1", "GET", DATABASE).body["group"], shop)):
            require(f"{node} leads group {group}", partial(self._transfer, group, node))

    def _transfer(self, group: int, to: str) -> bool:
        """Request a transfer, and return whether all nodes report the new leader."""
        request(to, "POST", "/v1/cluster/transfer-leader", {"group": group, "to": to})
        views = [request(node, "GET", "/v1/cluster").body["groups"] for node in self.nodes]
        return all(each["leader"] == to for view in views for each in view if each["id"] == group)

    def lock(self) -> None:
        """Create the first user."""
        command = (*RAFTDOC, "user", "add", USER, "--role", "root", "--password-stdin", "--url", self.urls[0])
        self._hosts.run(CLIENT, *command, "--secret-file", str(self._secret_file), typed=PASSWORD)
