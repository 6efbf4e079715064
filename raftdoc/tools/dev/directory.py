"""The data directory of `raftdoc dev`, with the cluster's identity, nodes and ports."""

from __future__ import annotations

import json
import re
import secrets
import shlex
import socket
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple, Protocol
from urllib.parse import quote

from raftdoc.errors import Fatal
from raftdoc.levels import CLUSTER_VERSION_MAX
from raftdoc.limits import CERTIFICATE_WARNING_DAYS, CORE_PORT_OFFSET, CORES_MAX
from raftdoc.platform.child_processes import own_command
from raftdoc.server.cores.processes import discover_processes
from raftdoc.server.crash import describe_bind_error
from raftdoc.storage.folders import check_no_dangling_links, write_private_file
from raftdoc.tls.store import Store
from raftdoc.tools.console import CommandFailed, program_command

LOOPBACK = "127.0.0.1"
IDENTITY = "dev.json"
SECRET = "secret"
CERTIFICATES = "certs"
CERTIFICATE_DAYS = 365
NODES_OF_NEW = 3
NODE_NAME: Final = re.compile(r"n([1-9][0-9]{0,3})")
DRAIN_TIMEOUT_MS = 1000
"""Short, because when all nodes stop together, no node can take over a leadership."""


class CannotStart(CommandFailed):
    """The cluster cannot be started. The message says why, and how to fix it."""


class Identity(NamedTuple):
    cluster_id: str
    node_count: int
    """The number of nodes that the cluster was created with."""
    regions: tuple[str, ...] = ()


class RegionLayout(Protocol):
    """The regions of the nodes and the delays between them: see `raftdoc.testing.regions`."""

    def region_of(self, number: int) -> str: ...

    def round_trip_ms(self, region: str, other: str) -> float: ...

    def node_settings(self, number: int, dial: Mapping[str, str]) -> dict[str, str]: ...


class NodeDirectory(NamedTuple):
    """The data directory and ports of one node."""

    name: str
    http_port: int
    peer_port: int
    data: Path
    has_tls: bool = False
    mongo_port: int | None = None
    cores: int = 1

    @property
    def number(self) -> int:
        return _number(self.name)

    @property
    def core_port_offset(self) -> int:
        # The nodes have consecutive ports, so give their processes consecutive, non-overlapping port ranges.
        return CORE_PORT_OFFSET + (self.number - 1) * (CORES_MAX - 1)

    @property
    def mongo_ports(self) -> list[int]:
        """The port for drivers of each process."""
        steps = [0, *range(self.core_port_offset + 1, self.core_port_offset + self.cores)]
        return [] if self.mongo_port is None else [self.mongo_port + step for step in steps]

    @property
    def url(self) -> str:
        return f"{'https' if self.has_tls else 'http'}://{LOOPBACK}:{self.http_port}"


class DevDirectory(NamedTuple):
    """The data directory and configuration of the whole cluster."""

    data: Path
    cluster_id: str
    nodes: tuple[NodeDirectory, ...]
    """The members whose data is in this directory."""
    next_number: int
    """The number for the next new node. The name of a removed node is never reused."""
    certificates: Store | None = None
    """With TLS, the store with the CA and the certificates for these nodes and the next new one."""
    replica_set: str | None = None
    """The replica set name that is reported to MongoDB clients."""
    isolation: str | None = None
    """The `mongo_isolation` setting, or None for its default."""
    regions: tuple[str, ...] = ()
    layout: RegionLayout | None = None
    """If there are regions, the caller sets this before it starts the nodes."""

    @property
    def mongo_uri(self) -> str | None:
        """The MongoDB URI for all processes, or None if the MongoDB protocol is not enabled."""
        # In replica set mode, only the first process of a node has a port for drivers.
        ports = [port for node in self.nodes for port in node.mongo_ports[: 1 if self.replica_set else None]]
        hosts = ",".join(f"{LOOPBACK}:{port}" for port in ports)
        options = [] if self.replica_set is None else [f"replicaSet={self.replica_set}"]
        options += [] if self.ca is None else [f"tls=true&tlsCAFile={quote(str(self.ca), safe='')}"]
        return f"mongodb://{hosts}/{'?' if options else ''}{'&'.join(options)}" if hosts else None

    def _mongo_addresses(self) -> dict[str, str]:
        return {node.name: f"{LOOPBACK}:{node.mongo_port}" for node in self.nodes if node.mongo_port is not None}

    @property
    def ca(self) -> Path | None:
        """The CA file that clients must trust, or None without TLS."""
        return None if self.certificates is None else self.certificates.ca_path

    def command(self, node: NodeDirectory) -> list[str]:
        """Return the command line that runs this node with the current Python interpreter."""
        peers = ",".join(f"{each.name}={LOOPBACK}:{each.peer_port}" for each in self.nodes)
        others = {each.name: f"{LOOPBACK}:{each.peer_port}" for each in self.nodes if each != node}
        options = {
            "--node": node.name,
            "--cluster-id": self.cluster_id,
            "--data": str(node.data),
            "--http": f"{LOOPBACK}:{node.http_port}",
            "--peer": f"{LOOPBACK}:{node.peer_port}",
            "--peers": peers,
            "--secret-file": str(self.data / SECRET),
            "--drain-timeout-ms": str(DRAIN_TIMEOUT_MS),
            "--upgrade-offline": str(CLUSTER_VERSION_MAX),
        }
        if node.mongo_port is not None:
            options["--mongo"] = f"{LOOPBACK}:{node.mongo_port}"
            if self.isolation is not None:
                options["--mongo-isolation"] = self.isolation
            if self.replica_set is not None:
                options["--mongo-replica-set"] = self.replica_set
            options["--mongo-advertise"] = ",".join(map("=".join, self._mongo_addresses().items()))
        if node.cores > 1:
            options["--cores"] = str(node.cores)
            options["--core-port-offset"] = str(node.core_port_offset)
        if others:
            # Override the peer addresses, because the cluster has stored the ports of its previous run.
            options["--dial"] = ",".join(map("=".join, others.items()))
        options |= self._region_options(node.number, others) | self._tls_options(node.name)
        return [*own_command(), "serve", *(part for option in options.items() for part in option)]

    def _region_options(self, number: int, dial: Mapping[str, str]) -> dict[str, str]:
        settings = {} if self.layout is None else self.layout.node_settings(number, dial)
        return {f"--{name}": value for name, value in settings.items()}

    def _tls_options(self, name: str) -> dict[str, str]:
        store = self.certificates
        if store is None:
            return {}
        certificate, key, ca = str(store.certificate_path(name)), str(store.key_path(name)), str(store.ca_path)
        clients = {"--tls-cert": certificate, "--tls-key": key, "--tls-client-ca": ca, "--tls-ca": ca}
        peers = {"--peer-tls-cert": certificate, "--peer-tls-key": key, "--peer-tls-ca": ca}
        return {**clients, "--peer-tls": "require", **peers}

    def shell_command(self, node: NodeDirectory) -> str:
        return shlex.join(self.command(node))

    def join_command(self) -> str:
        """Return the command that adds one more node."""
        first, name = self.nodes[0], f"n{self.next_number}"
        offset = self.next_number - _number(first.name)
        options = {
            "--node": name,
            "--cluster-id": self.cluster_id,
            "--data": str(self.data / name),
            "--http": f"{LOOPBACK}:{first.http_port + offset}",
            "--peer": f"{LOOPBACK}:{first.peer_port + offset}",
            "--secret-file": str(self.data / SECRET),
            "--join": first.url,
            **self._region_options(self.next_number, {}),
            **self._tls_options(name),
        }
        return f"{program_command()} {shlex.join(['serve', *(part for option in options.items() for part in option)])}"


def open_directory(
    data: Path,
    *,
    node_count: int | None,
    http_port: int,
    peer_offset: int,
    has_tls: bool = False,
    mongo_port: int | None = None,
    replica_set: str | None = None,
    isolation: str | None = None,
    cores: int | None = None,
    regions: Sequence[str] = (),
) -> DevDirectory:
    """Open the cluster in this directory. If the directory is missing, create it with a new identity.

    If `node_count` is None, use the existing nodes, or three for a new cluster. With `has_tls`, the directory also gets
    a CA and certificates, which are renewed before they expire. `mongo_port` is the port of the first node. If `cores`
    is None, each node keeps its previous number of processes. A new cluster has at least one node in each of the
    `regions`, and an existing cluster keeps its regions.

    Raises:
        CannotStart: the directory holds a cluster with a different number of nodes or other regions, or cannot be used.
    """
    try:
        check_no_dangling_links(data)
        data.mkdir(parents=True, exist_ok=True)
        identity = _identity(data.resolve(), node_count or max(NODES_OF_NEW, len(regions)), regions)
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise CannotStart(f"the directory {data} cannot be used: {error}") from error
    if node_count not in {None, identity.node_count}:
        raise CannotStart(
            f"the cluster in {data} was made with {identity.node_count} nodes, not {node_count}: leave --nodes out, "
            "or choose another directory with --data"
        )
    if regions and tuple(regions) != identity.regions:
        made_with = f"the regions {','.join(identity.regions)}" if identity.regions else "no regions"
        raise CannotStart(
            f"the cluster in {data} was made with {made_with}: leave --regions out, or choose another directory with "
            "--data"
        )
    members, removed = _members(data.resolve())
    founders = {f"n{number}" for number in range(1, identity.node_count + 1)}
    names = sorted((founders | members) - removed, key=_number)
    nodes = tuple(
        NodeDirectory(
            name,
            http_port + _number(name) - 1,
            http_port + _number(name) - 1 - peer_offset,
            data.resolve() / name,
            has_tls,
            None if mongo_port is None else mongo_port + _number(name) - 1,
            cores or _process_count(data / name),
        )
        for name in names
    )
    next_number = max(map(_number, founders | members | removed)) + 1
    certificates = _ensure_certificates(data.resolve(), [*names, f"n{next_number}"]) if has_tls else None
    return DevDirectory(
        data.resolve(), identity.cluster_id, nodes, next_number, certificates, replica_set, isolation, identity.regions
    )


def _process_count(data: Path) -> int:
    """Return a node's previous number of processes, or 1 if that is unreadable: starting it will report why."""
    try:
        return 1 + len(discover_processes(data).joined)
    except Fatal:
        return 1


def _ensure_certificates(data: Path, names: list[str]) -> Store:
    """Return the certificate store, after issuing any certificate for these nodes that is
    missing or about to expire.
    """
    store, now_s = Store(data / CERTIFICATES), time.time()
    try:
        if not store.ca_path.exists():
            store.create_ca("raftdoc dev", now_s=now_s, days=10 * CERTIFICATE_DAYS)
        shown = {each.file: each for each in store.inspect_all(now_s=now_s, warn_days=CERTIFICATE_WARNING_DAYS)}
        for name in names:
            known = shown.get(store.certificate_path(name))
            if known is None or known.faults:
                store.issue_for_node(name, (), now_s=now_s, days=CERTIFICATE_DAYS, replaces=True)
    except (OSError, ValueError) as error:
        raise CannotStart(f"the certificates in {data / CERTIFICATES} cannot be used: {error}") from error
    return store


def _number(name: str) -> int:
    match = NODE_NAME.fullmatch(name)
    assert match is not None, name
    return int(match[1])


def _members(data: Path) -> tuple[set[str], set[str]]:
    """Return the members that have data here, and the removed nodes, according to the nodes' own stored state."""
    members: set[str] = set()
    removed: set[str] = set()
    for path in data.iterdir():
        if NODE_NAME.fullmatch(path.name) and (path / "identity.json").exists():
            for name, state in _states(path).items():
                if state == "removed":
                    removed.add(name)
                elif state != "joining" and (data / name).is_dir():
                    members.add(name)
    return members, removed


def _states(path: Path) -> dict[str, str]:
    """Return the member states that a stopped node has stored, or none if unreadable: starting it will report why."""
    from raftdoc.tools.recovery.stopped_node import open_stopped

    try:
        with open_stopped(path) as node:
            return {str(name): r.state for name, r in node.node_records().items() if NODE_NAME.fullmatch(name)}
    except (Fatal, OSError):
        return {}


def _identity(data: Path, node_count: int, regions: Sequence[str]) -> Identity:
    """Read or create the identity of the cluster. The secret is written first, so it exists if the identity does."""
    file = data / IDENTITY
    if not file.exists():
        (data / SECRET).touch(mode=0o600)
        # Safety: never overwrite a secret. It may belong to another cluster, and may be the only copy.
        if not (data / SECRET).stat().st_size:
            write_private_file(data / SECRET, secrets.token_hex(32) + "\n")
        created = {"cluster_id": f"dev-{secrets.token_hex(8)}", "nodes": node_count, "regions": regions}
        write_private_file(file, json.dumps(created) + "\n")
    identity = json.loads(file.read_text())
    return Identity(str(identity["cluster_id"]), int(identity["nodes"]), tuple(identity.get("regions", ())))


def taken_ports(directory: DevDirectory) -> list[str]:
    """Return an error message for each port that cannot be bound."""
    taken = []
    for node in directory.nodes:
        for port, use in ((node.http_port, "HTTP"), (node.peer_port, "peers"), (node.mongo_port, "MongoDB's protocol")):
            if port is None:
                continue
            try:
                socket.create_server((LOOPBACK, port)).close()
            except OSError as error:
                reason = describe_bind_error(error)
                taken.append(f"port {port} of {LOOPBACK} ({use} of {node.name}) cannot be used: {reason}")
    return taken
