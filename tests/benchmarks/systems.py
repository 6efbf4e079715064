"""The compared systems. Most have three nodes, and acknowledge a write once two nodes have it on disk."""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import shutil
import signal
import sys
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from raftdoc.client.control import NodeUnreachable, call

from .machine import LOOPBACK, POLL_S, ComparisonFailed, Machine, find_program, is_listening, output_of

NODES: Final = range(3)
ROOT: Final = Path(__file__).resolve().parents[2]
PEER_PORTS_BELOW: Final = 1000
"""The peer ports of `raftdoc dev` are this much lower than its HTTP ports."""


class Raftdoc:
    """The nodes of `raftdoc dev`, from a checkout of the repository."""

    def __init__(
        self,
        machine: Machine,
        checkout: Path = ROOT,
        *,
        with_gateway: bool = False,
        is_replica_set: bool = True,
        variables: dict[str, str] | None = None,
    ) -> None:
        environment = os.environ | {"PYTHONPATH": str(checkout)} | (variables or {})
        self._options: dict[str, Any] = {"cwd": checkout, "env": environment}
        port = PEER_PORTS_BELOW + machine.port([*NODES, *(PEER_PORTS_BELOW + node for node in NODES)])
        flags = ["--port", port, "--data", machine.folder()]
        self.urls = [f"http://{LOOPBACK}:{port + node}" for node in NODES]
        self.mongo_uri = ""
        if with_gateway:
            mongo_port = machine.port(NODES)
            flags += "--mongo", mongo_port, *(("--replica-set", "rs") if is_replica_set else ())
            self.mongo_uri = f"mongodb://{LOOPBACK}:{mongo_port}/{'?replicaSet=rs' if is_replica_set else ''}"
        command = [sys.executable, "-m", "raftdoc", "dev", *flags]
        self.process_ids = [machine.start(command, signal.SIGTERM, **self._options)]
        machine.wait_until("raftdoc is ready", lambda: all(map(is_ready, self.urls)))

    def command(self, name: str, *flags: object) -> str:
        """Run a `raftdoc` subcommand from this checkout, and return its output."""
        return output_of([sys.executable, "-m", "raftdoc", name, "--url", self.urls[0], *flags], **self._options)


class SingleNodeRaftdoc:
    """A single-node cluster with the MongoDB gateway. `settings` are passed to `raftdoc serve`."""

    def __init__(
        self, machine: Machine, checkout: Path = ROOT, variables: dict[str, str] | None = None, **settings: object
    ) -> None:
        http, peer, mongo = (f"{LOOPBACK}:{machine.port()}" for _ in range(3))
        settings |= {"node": "n1", "cluster_id": "one", "secret": secrets.token_hex(16), "data": machine.folder()}
        settings |= {"http": http, "peer": peer, "peers": f"n1={peer}", "mongo": mongo}
        flags = [f"--{name.replace('_', '-')}={value}" for name, value in settings.items()]
        options = {"cwd": checkout, "env": os.environ | {"PYTHONPATH": str(checkout)} | (variables or {})}
        self.process_id = machine.start([sys.executable, "-m", "raftdoc", "serve", *flags], signal.SIGTERM, **options)
        self.url = f"http://{http}"
        self.mongo_uri = f"mongodb://{mongo}"
        machine.wait_until("raftdoc is ready", lambda: is_ready(self.url))


class MongoDB:
    """A replica set. Its URI requests the write durability of raftdoc, and the default read concern."""

    def __init__(
        self,
        machine: Machine,
        mongod: str,
        node_count: int = len(NODES),
        cache_mib: int = 1024,
        variables: dict[str, str] | None = None,
        parameters: Sequence[str] = (),
    ) -> None:
        import pymongo

        ports = [machine.port() for _ in range(node_count)]
        flags = [
            "--bind_ip",
            LOOPBACK,
            "--nounixsocket",
            "--replSet",
            "rs",
            "--wiredTigerCacheSizeGB",
            cache_mib / 1024,
            *(f"--setParameter={parameter}" for parameter in parameters),
        ]
        environment = os.environ | (variables or {})
        self.process_ids = [
            machine.start(
                [mongod, *flags, "--port", port, "--dbpath", machine.folder()], signal.SIGKILL, env=environment
            )
            for port in ports
        ]
        machine.wait_until("MongoDB listens", lambda: all(map(is_listening, ports)))
        members = [{"_id": number, "host": f"{LOOPBACK}:{port}"} for number, port in enumerate(ports)]
        with pymongo.MongoClient(LOOPBACK, ports[0], directConnection=True) as client:
            client.admin.command("replSetInitiate", {"_id": "rs", "members": members})
        self.mongo_uri = f"mongodb://{LOOPBACK}:{ports[0]}/?replicaSet=rs&w=majority&journal=true"


class Etcd:
    """A cluster that is reached through its JSON gateway."""

    def __init__(self, machine: Machine) -> None:
        etcd = find_program("etcd")
        self._urls = [f"http://{LOOPBACK}:{machine.port()}" for _ in NODES]
        peers = {f"n{node}": f"http://{LOOPBACK}:{machine.port()}" for node in NODES}
        for url, (name, peer) in zip(self._urls, peers.items(), strict=True):
            options = {
                "name": name,
                "data-dir": machine.folder(),
                "listen-client-urls": url,
                "advertise-client-urls": url,
                "listen-peer-urls": peer,
                "initial-advertise-peer-urls": peer,
                "initial-cluster": ",".join(map("=".join, peers.items())),
                "quota-backend-bytes": 8 << 30,
            }
            machine.start([etcd, *(f"--{flag}={value}" for flag, value in options.items())], signal.SIGKILL)
        machine.wait_until("etcd has a leader", self.leader_url)

    def leader_url(self) -> str | None:
        for url in self._urls:
            try:
                status = self.post(f"{url}/v3/maintenance/status", {})
            except OSError:
                continue  # The member is still starting.
            if status.get("leader") == status["header"]["member_id"]:
                return url
        return None

    @staticmethod
    def post(url: str, body: object) -> Any:
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(url, json.dumps(body).encode(), timeout=10) as answer:
            return json.load(answer)


class Postgres:
    """A primary and two standbys, one of which must confirm each commit. The table `documents` holds jsonb."""

    def __init__(self, machine: Machine) -> None:
        self._programs = postgres_bin_dir()
        self.port, *standby_ports = [machine.port() for _ in NODES]
        self.folder = machine.folder()
        self._options: dict[str, Any] = {"cwd": self.folder}
        if os.geteuid() == 0:
            # PostgreSQL refuses to run as root.
            shutil.chown(self.folder, "postgres")
            self._options["user"] = "postgres"
        self._address = ["-h", LOOPBACK, "-p", self.port, "-U", "postgres"]
        output_of([self._programs / "initdb", "-D", "primary", "-A", "trust", "-U", "postgres"], **self._options)
        self._start(machine, "primary", self.port)
        machine.wait_until("PostgreSQL is ready", self._is_ready)
        for port in standby_ports:
            self.run("pg_basebackup", "-D", f"standby{port}", "-R", "-X", "stream", "-c", "fast")
            self._start(machine, f"standby{port}", port)
        standbys = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'"
        machine.wait_until("both standbys follow", lambda: self.sql(standbys) == "2")
        self.sql("CREATE TABLE documents (id text PRIMARY KEY, document jsonb)")

    def run(self, name: str, *flags: object) -> str:
        """Run a PostgreSQL client program against the primary, and return its output."""
        return output_of([self._programs / name, *self._address, *flags], **self._options)

    def sql(self, statement: str) -> str:
        return self.run("psql", "-XAt", "-c", statement).strip()

    def load_documents(self, count: int, document: str) -> None:
        """Store this JSON under the ids k1, k2 and so on."""
        self.sql(f"INSERT INTO documents SELECT 'k' || n, '{document}' FROM generate_series(1, {count}) n")

    def _is_ready(self) -> bool:
        try:
            self.run("pg_isready")
        except ComparisonFailed:
            return False
        return True

    def _start(self, machine: Machine, data: str, port: int) -> None:
        settings = {
            "port": port,
            "listen_addresses": LOOPBACK,
            "unix_socket_directories": "",
            "max_connections": 600,
            "shared_buffers": "512MB",
            "synchronous_standby_names": "ANY 1 (*)",
        }
        flags = [f"--{name}={value}" for name, value in settings.items()]
        machine.start([self._programs / "postgres", "-D", data, *flags], signal.SIGQUIT, **self._options)


def postgres_bin_dir() -> Path:
    """Return the folder of PostgreSQL's binaries, which is not in PATH on Debian.

    Raises:
        ComparisonFailed: it is not installed.
    """
    of_debian = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    return (of_debian[-1] if of_debian else Path(find_program("initdb")).resolve()).parent


async def indexed(collection: Any) -> None:
    """Wait until the collection's search indexes have no lag on the node that serves the request."""
    while True:
        if not any(each["derived"]["lag"] for each in await collection.indexes() if "derived" in each):
            return
        await asyncio.sleep(POLL_S)


def is_ready(url: str) -> bool:
    try:
        return call("GET", f"{url}/readyz", timeout_s=2.0).status == 200
    except NodeUnreachable:
        return False
