"""`LocalCluster`: starts, kills, pauses and restarts the processes of a cluster."""

from __future__ import annotations

import os
import secrets
import socket
import subprocess
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final, NamedTuple

from raftdoc.client.control import NodeUnreachable, call
from raftdoc.limits import CORE_PORT_OFFSET, CORES_MAX, PORT_MAX
from raftdoc.platform.child_processes import own_command
from raftdoc.platform.current import system
from raftdoc.testing.regions import SimulatedRegions
from raftdoc.testing.relay import LOOPBACK

POLL_S: Final = 0.02
LOG_TAIL_BYTES: Final = 4000
STOP_TIMEOUT_S: Final = 15.0
PORT_ATTEMPTS_MAX: Final = 1000
"""After a test with many connections, the closed ones occupy most neighbours of a free port for a minute."""


class CannotStart(RuntimeError):
    """A node did not become ready. The message includes the end of its log."""


class _Node(NamedTuple):
    id: str
    number: int
    http_port: int
    peer_port: int

    @property
    def url(self) -> str:
        return f"http://{LOOPBACK}:{self.http_port}"


class LocalCluster:
    """`nodes` processes of `raftdoc serve` with data in a temporary directory."""

    def __init__(
        self,
        nodes: int = 3,
        *,
        settings: dict[str, str] | None = None,
        ready_timeout_s: float = 120.0,
        regions: Sequence[str] = (),
        round_trips_ms: Mapping[tuple[str, str], float] | None = None,
    ) -> None:
        """Prepare a cluster without starting it. `settings` are `raftdoc serve` flags, such
        as {"reads": "readindex"}.

        The nodes are dealt to `regions` in turn, and the links between regions are delayed. A round trip takes 30 ms
        between the first two regions and 80 ms to the others, unless `round_trips_ms` has the pair, as in
        {("eu", "us"): 100}.
        """
        if nodes < 1:
            raise ValueError("a cluster has at least one node")
        self._settings = dict(settings or {})
        self._regions = SimulatedRegions(regions, round_trips_ms) if regions or round_trips_ms else None
        if regions and (nodes < len(regions) or self._settings.get("cores", "1") != "1"):
            raise ValueError("simulated regions need at least one node each, and one process for each node")
        self._ready_timeout_s = ready_timeout_s
        self._directory = tempfile.TemporaryDirectory(prefix="raftdoc-")
        self.secret_file = Path(self._directory.name) / "secret"
        """The file with the cluster secret, for use with `raftdoc user password --secret-file`."""
        self.secret_file.touch(mode=0o600)
        self.secret_file.write_text(self._settings.pop("secret", secrets.token_hex(16)) + "\n")
        groups = [_reserve_port_group(_list_process_offsets(self._settings)) for _ in range(2 * nodes)]
        self._held = [held for group in groups for held in group]
        ports = [int(group[0].getsockname()[1]) for group in groups]
        if not system.can_listen_on_reserved_port:
            self._release_ports()
        self._nodes = {f"n{k + 1}": _Node(f"n{k + 1}", k + 1, ports[2 * k], ports[2 * k + 1]) for k in range(nodes)}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    @property
    def nodes(self) -> tuple[str, ...]:
        """The ids of the nodes."""
        return tuple(self._nodes)

    @property
    def urls(self) -> list[str]:
        """The URLs of all nodes, running or not, for a client."""
        return [node.url for node in self._nodes.values()]

    def url(self, node: str) -> str:
        return self._nodes[node].url

    def nodes_in(self, region: str) -> tuple[str, ...]:
        """Return the ids of the nodes in one of the `regions`."""
        if self._regions is None or region not in self._regions.names:
            raise ValueError(f"the cluster has no region {region!r}")
        return tuple(node.id for node in self._nodes.values() if self._regions.region_of(node.number) == region)

    def pid(self, node: str) -> int:
        """Return the process id of a running node."""
        return self._get_running_process(node).pid

    def log(self, node: str) -> str:
        """Return everything that a node has logged so far, across restarts."""
        path = self._log_path(node)
        return path.read_text(errors="replace") if path.exists() else ""

    def data(self, node: str) -> Path:
        """Return the data directory of a node."""
        return Path(self._directory.name) / node

    # Lifecycle ------------------------------------------------------------------------------------

    def __enter__(self) -> LocalCluster:
        with ExitStack() as unless_ready:
            unless_ready.callback(self.close)
            if self._regions is not None:
                self._regions.start({node.number: node.peer_port for node in self._nodes.values()})
            for node in self._nodes:
                self._launch(node)
            self.wait_ready()
            unless_ready.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def start(self, node: str) -> None:
        """Start a stopped node with its existing data, and wait until it is ready.

        No node can be ready until a majority is running. Without a majority, this waits only until the node responds.
        """
        running = [name for name, process in self._processes.items() if process.poll() is None]
        if node in running:
            raise ValueError(f"{node} is running")
        self._launch(node)
        has_majority = 2 * (len(running) + 1) > len(self._nodes)
        self._wait_for("/readyz" if has_majority else "/livez", (node,))

    def kill(self, node: str) -> None:
        """Kill a node, like `kill -9`."""
        system.kill(self._get_running_process(node))
        del self._processes[node]

    def stop(self, node: str) -> None:
        """Stop a node as SIGTERM does, which makes it hand over its leaderships first."""
        process = self._get_running_process(node)
        system.request_stop(process.pid)
        process.wait(timeout=STOP_TIMEOUT_S)
        del self._processes[node]

    def pause(self, node: str) -> None:
        """Freeze a node as SIGSTOP does; `resume` continues it."""
        system.pause(self._get_running_process(node).pid)

    def resume(self, node: str) -> None:
        system.resume(self._get_running_process(node).pid)

    def wait_ready(self, *nodes: str) -> None:
        """Wait until the given nodes, or by default all running nodes, are ready.

        Raises:
            CannotStart: a node was not ready in time, or has exited.
        """
        self._wait_for("/readyz", nodes or tuple(self._processes))

    def _wait_for(self, path: str, nodes: tuple[str, ...]) -> None:
        deadline_s = time.monotonic() + self._ready_timeout_s
        for node in nodes:
            while not self._is_responding(node, path):
                if self._processes[node].poll() is not None:
                    raise CannotStart(f"{node} ended with {self._processes[node].returncode}:\n{self._log_tail(node)}")
                if time.monotonic() > deadline_s:
                    raise CannotStart(f"{node} is not ready in {self._ready_timeout_s} s:\n{self._log_tail(node)}")
                time.sleep(POLL_S)

    def close(self) -> None:
        """Kill all nodes and delete their data. Idempotent."""
        for process in self._processes.values():
            system.kill(process)
        self._processes.clear()
        if self._regions is not None:
            self._regions.close()
        self._release_ports()
        self._directory.cleanup()

    # Internals ------------------------------------------------------------------------------------

    def _launch(self, node: str) -> None:
        with self._log_path(node).open("ab") as output:
            self._processes[node] = subprocess.Popen(self._build_command(node), stdout=output, stderr=output)

    def _build_command(self, node: str) -> list[str]:
        me = self._nodes[node]
        options = {
            "node": node,
            "cluster-id": "local",
            "secret-file": str(self.secret_file),
            "data": str(self.data(node)),
            "http": f"{LOOPBACK}:{me.http_port}",
            "peer": f"{LOOPBACK}:{me.peer_port}",
            "peers": ",".join(f"{each.id}={LOOPBACK}:{each.peer_port}" for each in self._nodes.values()),
            **({} if self._regions is None else self._regions.node_settings(me.number, {})),
            **self._settings,
        }
        flags = [part for name, value in options.items() for part in (f"--{name}", value)]
        return [*own_command(), "serve", *flags]

    def _is_responding(self, node: str, path: str) -> bool:
        try:
            return call("GET", self.url(node) + path, timeout_s=2.0).status == 200
        except NodeUnreachable:
            return False

    def _get_running_process(self, node: str) -> subprocess.Popen[bytes]:
        process = self._processes.get(node)
        if process is None or process.poll() is not None:
            raise ValueError(f"{node} is not running")
        return process

    def _release_ports(self) -> None:
        for held in self._held:
            held.close()

    def _log_path(self, node: str) -> Path:
        return Path(self._directory.name) / f"{node}.log"

    def _log_tail(self, node: str) -> str:
        return self.log(node)[-LOG_TAIL_BYTES:]


def _list_process_offsets(settings: Mapping[str, str]) -> range:
    """Return the port offsets of a node's processes. Invalid settings are left for the node to reject."""
    cores, offset = settings.get("cores", "1"), settings.get("core-port-offset", str(CORE_PORT_OFFSET))
    count = min(int(cores) if cores.isdecimal() else os.cpu_count() or 1, CORES_MAX)
    return range(int(offset), int(offset) + count) if count > 1 and offset.isdecimal() else range(0)


def _reserve_port_group(offsets: range) -> list[socket.socket]:
    """Reserve any free port, followed by the ports at these offsets from it."""
    for _ in range(PORT_ATTEMPTS_MAX):
        with ExitStack() as attempt:
            first = attempt.enter_context(reserve_port())
            ports = [first.getsockname()[1] + offset for offset in offsets]
            with suppress(OSError):
                if max(ports, default=0) <= PORT_MAX:
                    others = [attempt.enter_context(reserve_port(port)) for port in ports]
                    attempt.pop_all()
                    return [first, *others]
    raise CannotStart("found no free ports for the processes of a node: choose fewer cores or another core-port-offset")


def reserve_port(port: int = 0) -> socket.socket:
    """Return a bound socket that reserves a port for a node. Port 0 picks any free port.

    Until the socket is closed, the OS gives the port to no other process, even while the node is down. Linux still lets
    the node listen on it.

    Raises:
        OSError: the port is in use, or already reserved.
    """
    held = socket.socket()
    try:
        held.bind((LOOPBACK, port))
    except OSError:
        held.close()
        raise
    # Set this only after binding. Otherwise two sockets with SO_REUSEADDR could reserve the same port.
    held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return held
