"""The nodes of a run: real processes on free ports. They reach their peers through the proxies."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import secrets
import signal
import socket
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp

from jepsen_lite.faults.disk_library import Disk
from jepsen_lite.links import LOOPBACK, LinkProxies
from jepsen_lite.regions import one_way_delay_s

READY_TIMEOUT_S = 45.0
POLL_S = 0.06
REQUEST_TIMEOUT_S = 2.0
USER = "jepsen"
PORTS = range(10_000, 20_000)
"""Ports below the ephemeral range, so that a restarted node finds its ports free."""
CORE_PORT_OFFSET = len(PORTS)
"""The private ports of a node's processes are in the next range of the same size."""
CORES_MAX = 8
"""With several cores, node ports are multiples of this, so that the ports of their processes do not overlap."""
HAS_DRIVER = find_spec("pymongo") is not None
"""Whether pymongo is installed, so that the nodes can serve MongoDB's protocol and clients can use it."""
EXPECTED_EXIT_CODES = (0, -int(signal.SIGKILL), -int(signal.SIGTERM))
"""The exit codes of a node that the harness stopped. A node that has not installed its SIGTERM handler yet dies from
the signal itself.
"""


class NotReady(RuntimeError):
    """A node was not ready in time."""


class NodeExit(NamedTuple):
    node: str
    code: int
    is_ordered: bool
    """Whether the exit was expected: caused by the harness or by an injected fault."""


@dataclass(slots=True)
class Node:
    id: str
    http_port: int
    peer_port: int
    mongo_port: int = 0
    process: subprocess.Popen[bytes] | None = None
    is_paused: bool = False
    is_ending: bool = False
    """Whether the harness has signalled the process to exit."""
    may_end_with: set[int] = field(default_factory=set)
    """The exit codes that are expected because of a fault on this node, such as a failing disk or a damaged file."""
    flags: dict[str, str] = field(default_factory=dict)
    """Settings for this node only. They override the cluster's settings."""
    environment: dict[str, str] = field(default_factory=dict)

    @property
    def url(self) -> str:
        return f"http://{LOOPBACK}:{self.http_port}"

    def preload(self, library: str) -> None:
        """Add a library to the node's LD_PRELOAD."""
        self.environment["LD_PRELOAD"] = " ".join([*self.environment.get("LD_PRELOAD", "").split(), library])


class Cluster:
    """Starts, stops, pauses and queries nodes. It never blocks the event loop while it waits."""

    def __init__(
        self,
        directory: Path,
        count: int,
        links: LinkProxies,
        settings: Mapping[str, str],
        cores: int = 1,
        regions: Sequence[str] = (),
    ) -> None:
        self.regions = regions
        self.cores = cores
        self.directory = directory
        self.links = links
        self.exits: list[NodeExit] = []
        self.disks: dict[str, Disk] = {}
        self.settings = dict(settings)
        """The settings of all nodes, including those that join."""
        self._secret = secrets.token_hex(16)
        self.password = secrets.token_hex(16)
        self.credentials: dict[str, str] = {}
        """The headers that every request needs once authentication is enabled."""
        self._claims: list[socket.socket] = []
        ports = iter(self._claim_ports(3 * count))
        self.nodes = {f"n{k + 1}": Node(f"n{k + 1}", next(ports), next(ports), next(ports)) for k in range(count)}
        self.founders = tuple(self.nodes)
        self._dials: dict[str, dict[str, int]] = {node: {} for node in self.nodes}
        self._session: aiohttp.ClientSession | None = None

    async def open(self) -> None:
        """Put the proxies between the nodes, start all nodes, and wait until they are ready."""
        # Disable aiohttp's timeout, which swallows a cancellation that arrives in the same loop iteration.
        self._session = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=None))
        (self.directory / "nodes").mkdir(parents=True, exist_ok=True)
        for source in self.founders:
            for target in self.founders:
                if source != target:
                    port = self.nodes[target].peer_port
                    delay_s = one_way_delay_s(self.regions, self.region_of(source), self.region_of(target))
                    self._dials[source][target] = await self.links.open(source, target, port, delay_s)
        for node in self.founders:
            self.start(node)
        await self.wait_ready(self.founders)

    async def enable_authentication(self) -> None:
        """Create a user, which enables authentication, and a token for all clients.

        Raises:
            NotReady: the cluster rejects either request.
        """
        user = {"password": self.password, "roles": ["root"]}
        self.credentials["Authorization"] = aiohttp.encode_basic_auth(USER, self.password)
        for path, body in ((f"/v1/users/{USER}", user), (f"/v1/tokens/{USER}", {})):
            status, text = await self.send_request(self.founders[0], path, method="PUT", body=body)
            if status != 201:
                raise NotReady(f"the cluster cannot be locked: {status} {text}")
        self.credentials["Authorization"] = f"Bearer {json.loads(text)['token']}"

    async def close(self) -> None:
        """Kill all running nodes."""
        for node in self.nodes:
            await self.kill(node)
        if self._session is not None:
            await self._session.close()
        for claim in self._claims:
            claim.close()

    def _claim_ports(self, count: int) -> list[int]:
        """Return unused ports. Each is reserved by binding it in UDP, so no other run takes it while a node is down."""
        ports: list[int] = []
        while len(ports) < count:
            (port,) = find_free_ports(1)
            if self.cores > 1 and port % CORES_MAX:
                continue
            claim = socket.socket(type=socket.SOCK_DGRAM)
            try:
                claim.bind((LOOPBACK, port))
            except OSError as error:
                claim.close()
                if error.errno != errno.EADDRINUSE:
                    raise
            else:
                self._claims.append(claim)
                ports.append(port)
        return ports

    @property
    def mongo_url(self) -> str:
        """The connection string for a MongoDB driver."""
        return "mongodb://" + ",".join(f"{LOOPBACK}:{self.nodes[node].mongo_port}" for node in self.founders)

    def member_ids(self, nodes: Iterable[str]) -> list[str]:
        """Return the ids of the processes of these nodes, such as n1 and n1~2. Each is a member of the cluster."""
        return [member for node in nodes for member in (node, *(f"{node}~{k}" for k in range(2, self.cores + 1)))]

    def region_of(self, node: str) -> str:
        """Return a node's region, or an empty string if the cluster has no regions."""
        return self.regions[list(self.nodes).index(node) % len(self.regions)] if self.regions else ""

    def url(self, member: str) -> str:
        """Return the URL of one specific process. A node's shared port could reach any of its processes."""
        node, _, number = member.partition("~")
        if self.cores == 1:
            return self.nodes[node].url
        return f"http://{LOOPBACK}:{self.nodes[node].http_port + CORE_PORT_OFFSET + int(number or 1) - 1}"

    # Paths ----------------------------------------------------------------------------------------

    def data_directory(self, member: str) -> Path:
        """Return the data directory of a node, or of one of its processes."""
        node, _, number = member.partition("~")
        return self.directory / "data" / node / "cores" / number if number else self.directory / "data" / node

    def log_path(self, node: str) -> Path:
        return self.directory / "nodes" / f"{node}.log"

    def read_log(self, node: str) -> str:
        path = self.log_path(node)
        return path.read_text(errors="replace") if path.exists() else ""

    # Lifecycle ------------------------------------------------------------------------------------

    def start(self, node: str) -> None:
        """Start a node, unless it is running."""
        one = self.nodes[node]
        if self.is_running(node):
            return
        if node in self.disks:
            self.disks[node].delete_undo_log()
        self.data_directory(node).parent.mkdir(parents=True, exist_ok=True)
        # Allow bytecode caching. Without it, a restarted node recompiles all of raftdoc, which takes several seconds on
        # a busy machine, during which clients get no responses.
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
        environment |= one.environment
        with self.log_path(node).open("ab") as output:
            one.process = subprocess.Popen(self._build_command(one), stdout=output, stderr=output, env=environment)
        one.is_paused = False

    async def kill(self, node: str) -> None:
        """Send SIGKILL, and wait for the process to exit."""
        await self._signal_and_wait(node, signal.SIGKILL)

    async def stop(self, node: str) -> None:
        """Send SIGTERM, and wait for the process to exit."""
        await self._signal_and_wait(node, signal.SIGTERM)

    def pause(self, node: str) -> None:
        if self.is_running(node):
            self._send_signal(node, signal.SIGSTOP)
            self.nodes[node].is_paused = True

    def resume(self, node: str) -> None:
        if self.is_running(node):
            self._send_signal(node, signal.SIGCONT)
            self.nodes[node].is_paused = False

    def reload(self, node: str) -> None:
        """Send SIGHUP, which makes a node load its changed certificates."""
        if self.is_running(node):
            self._send_signal(node, signal.SIGHUP)

    def is_running(self, node: str) -> bool:
        """Return whether the node's process is alive. Record the exit if it has just ended."""
        one = self.nodes[node]
        if one.process is None:
            return False
        code = one.process.poll()
        if code is None:
            return True
        one.process = None
        is_ordered = code in one.may_end_with or (one.is_ending and code in EXPECTED_EXIT_CODES)
        self.exits.append(NodeExit(node, code, is_ordered=is_ordered))
        return False

    def pid(self, node: str) -> int | None:
        process = self.nodes[node].process
        return process.pid if process is not None and self.is_running(node) else None

    def count_sockets(self, node: str) -> int:
        """Return the highest socket count among a node's processes, or 0 if none runs or /proc is unavailable."""
        places = [Path(f"/proc/{pid}/fd") for pid in self._serving_pids(node)]
        return max((sum(map(_is_socket, place.iterdir())) for place in places if place.exists()), default=0)

    def starved_s(self, node: str) -> float:
        """Return how long a node's event loop has waited for a CPU, or 0 if the system does not report it."""
        try:
            waits = [Path(f"/proc/{pid}/schedstat").read_text().split()[1] for pid in self._serving_pids(node)]
            return max(map(int, waits), default=0) / 1e9
        except OSError:
            return 0.0

    def running_nodes(self) -> list[str]:
        return [node for node in self.nodes if self.is_running(node)]

    async def wait_ready(self, nodes: Iterable[str], timeout_s: float = READY_TIMEOUT_S) -> None:
        """Wait until each node reports that it is ready.

        The timeout is counted in polls, not in real time, because a busy machine that starves the harness also starves
        the nodes.

        Raises:
            NotReady: a node has exited, or is not ready in time.
        """
        left = int(timeout_s / POLL_S)
        for node in nodes:
            while not await self.is_ready(node):
                left -= 1
                if not self.is_running(node):
                    raise NotReady(f"{node} ended: {self.exits[-1:]}\n{self.read_log(node)[-2000:]}")
                if left <= 0:
                    raise NotReady(f"{node} is not ready in {timeout_s} s:\n{self.read_log(node)[-2000:]}")
                await asyncio.sleep(POLL_S)

    # Requests -------------------------------------------------------------------------------------

    async def is_ready(self, node: str) -> bool:
        return (await self.send_request(node, "/readyz"))[0] == 200

    async def send_request(self, node: str, path: str, *, method: str = "GET", body: Any = None) -> tuple[int, str]:
        """Send a request directly to a node, bypassing the proxies. Return (status, text), or status 0 on failure."""
        assert self._session is not None
        headers = dict(self.credentials) | ({} if body is None else {"Content-Type": "application/json"})
        data = None if body is None else json.dumps(body).encode()
        try:
            url = self.url(node) + path
            async with (
                asyncio.timeout(REQUEST_TIMEOUT_S),
                self._session.request(method, url, data=data, headers=headers) as answer,
            ):
                return answer.status, await answer.text()
        except (aiohttp.ClientError, OSError, TimeoutError):
            return 0, ""

    async def fetch_view(self, node: str) -> dict[str, Any] | None:
        """Return the node's view of the cluster, or None if it does not respond."""
        status, text = await self.send_request(node, "/v1/cluster")
        if status != 200:
            return None
        view: dict[str, Any] = json.loads(text)
        return view

    # Internals ------------------------------------------------------------------------------------

    def _build_command(self, node: Node) -> list[str]:
        options = {
            "node": node.id,
            "cluster-id": "jepsen",
            "secret": self._secret,
            "region": self.region_of(node.id),
            "data": str(self.data_directory(node.id)),
            "http": f"{LOOPBACK}:{node.http_port}",
            "peer": f"{LOOPBACK}:{node.peer_port}",
            "mongo": f"{LOOPBACK}:{node.mongo_port}" if HAS_DRIVER else "",
            "peers": ",".join(f"{one}={LOOPBACK}:{self.nodes[one].peer_port}" for one in self.founders),
            "dial": ",".join(f"{to}={LOOPBACK}:{port}" for to, port in self._dials.get(node.id, {}).items()),
            **({"cores": str(self.cores), "core-port-offset": str(CORE_PORT_OFFSET)} if self.cores > 1 else {}),
            **self.settings,
            **node.flags,
        }
        flags = [part for name, value in options.items() if value for part in (f"--{name}", value)]
        return [sys.executable, "-m", "raftdoc", "serve", *flags]

    def add(self, node: str, via: str) -> None:
        """Configure an additional node that will join through `via`, without starting it."""
        flags = {"join": self.nodes[via].url, "peers": ""}
        http_port, peer_port, mongo_port = self._claim_ports(3)
        self.nodes[node] = Node(node, http_port, peer_port, mongo_port, flags=flags)

    def _serving_pids(self, node: str) -> list[int]:
        pid = self.pid(node)
        return [] if pid is None else [pid] if self.cores == 1 else process_tree(pid)[1:]

    def _send_signal(self, node: str, number: signal.Signals) -> None:
        process = self.nodes[node].process
        assert process is not None, node
        process.send_signal(number)

    async def _signal_and_wait(self, node: str, number: signal.Signals) -> None:
        if not self.is_running(node):
            return
        one = self.nodes[node]
        process = one.process
        assert process is not None, node
        # Another fault may be stopping the node already. A second SIGTERM would abort its drain.
        if number == signal.SIGKILL or not one.is_ending:
            process.send_signal(number)
        # A paused process handles no signal except SIGKILL until it is resumed.
        process.send_signal(signal.SIGCONT)
        one.is_ending = True
        try:
            await asyncio.to_thread(process.wait)
        finally:
            # If this task is cancelled while the node is draining, kill it. Otherwise `start` would consider it
            # running, and it would never be restarted.
            process.kill()
            process.wait()
            self.is_running(node)
            one.is_ending = False


def node_of(member: str) -> str:
    """Return the node to which a process belongs."""
    return member.partition("~")[0]


def process_tree(pid: int) -> list[int]:
    """Return a process and its descendants, as far as the system reports them."""
    children: list[str] = []
    with suppress(FileNotFoundError, ProcessLookupError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            # A thread may exit while it is being read.
            with suppress(FileNotFoundError, ProcessLookupError):
                children += (thread / "children").read_text().split()
    return [pid, *(descendant for child in children for descendant in process_tree(int(child)))]


def _is_socket(link: Path) -> bool:
    try:
        return str(link.readlink()).startswith("socket:")
    except FileNotFoundError:
        # The descriptor was closed after it was listed.
        return False


def find_free_ports(count: int) -> list[int]:
    """Return unused ports. They are all bound at the same time, so they are distinct."""
    listeners: list[socket.socket] = []
    try:
        while len(listeners) < count:
            listener = socket.socket()
            listeners.append(listener)
            try:
                listener.bind((LOOPBACK, secrets.choice(PORTS)))
            except OSError:
                listeners.pop().close()
        return [int(listener.getsockname()[1]) for listener in listeners]
    finally:
        for listener in listeners:
            listener.close()
