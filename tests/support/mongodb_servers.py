"""Runs a real MongoDB on loopback: a standalone server, a replica set or a sharded cluster.

The binaries come from the PATH, and a test is skipped if one is missing. The servers accept test commands such as
`configureFailPoint`, and are killed when their context exits.
"""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from pymongo import MongoClient
from pymongo.errors import ConnectionFailure

from tests.cli.dev_process import reserve_ports, wait_until

LOOPBACK = "127.0.0.1"
PROBE_TIMEOUT_MS = 1000
LOG_TAIL_CHARACTERS = 3000


class Deployment(NamedTuple):
    uri: str
    """The connection string for applications, without a database or a trailing slash."""
    hosts: list[str]
    """The members of a replica set, the primary first; or the only member of each shard, `shard0` first."""


def find_program_or_skip(name: str) -> str:
    """Return the path of one of MongoDB's programs, or skip the test."""
    if (path := shutil.which(name)) is None:
        pytest.skip(f"needs MongoDB: there is no {name} on the PATH")
    return path


def connect_directly(host: str, **options: Any) -> MongoClient[Any]:
    """Return a client of one server, whatever its role."""
    return MongoClient(host, directConnection=True, **options)


@contextmanager
def run_standalone(folder: Path, *flags: str) -> Iterator[Deployment]:
    """Run a server that is not in a replica set, and so has no change streams."""
    with _run_mongod(folder, flags) as server:
        server.wait_until_listening()
        yield Deployment(f"mongodb://{server.host}", [server.host])


@contextmanager
def run_replica_set(folder: Path, *flags: str, member_count: int = 1) -> Iterator[Deployment]:
    """Run the replica set `one`. Its primary changes only on request, for example with `replSetStepUp`."""
    with ExitStack() as running:
        members = [running.enter_context(_run_replica_set_member(folder, "one", flags)) for _ in range(member_count)]
        _initiate_replica_set("one", members)
        hosts = [member.host for member in members]
        yield Deployment(f"mongodb://{','.join(hosts)}", hosts)


@contextmanager
def run_sharded_cluster(folder: Path, *flags: str, shard_count: int = 2) -> Iterator[Deployment]:
    """Run a `mongos`, a config server and shards of one member each. `flags` are for the shards."""
    mongos = find_program_or_skip("mongos")
    with ExitStack() as running:
        config = running.enter_context(_run_replica_set_member(folder, "config", ["--configsvr"]))
        names = [f"shard{number}" for number in range(shard_count)]
        shards = {
            name: running.enter_context(_run_replica_set_member(folder, name, ["--shardsvr", *flags])) for name in names
        }
        for name, member in {"config": config, **shards}.items():
            _initiate_replica_set(name, [member])
        router = running.enter_context(_run([mongos, "--configdb", f"config/{config.host}"], _new_folder(folder)))
        router.wait_until_listening()
        with MongoClient(router.host) as client:
            for name, shard in shards.items():
                client.admin.command("addShard", f"{name}/{shard.host}", name=name)
        yield Deployment(f"mongodb://{router.host}", [shard.host for shard in shards.values()])


class _Server(NamedTuple):
    host: str
    process: subprocess.Popen[bytes]
    log: Path

    def hello(self) -> dict[str, Any]:
        """Return the response to `hello`, which is empty while the server does not listen."""
        assert self.process.poll() is None, f"MongoDB has exited: {self.log.read_text()[-LOG_TAIL_CHARACTERS:]}"
        try:
            with connect_directly(self.host, serverSelectionTimeoutMS=PROBE_TIMEOUT_MS) as client:
                return client.admin.command("hello")
        except ConnectionFailure:
            return {}

    def wait_until_listening(self) -> None:
        wait_until(self.hello, f"MongoDB at {self.host}")


def _initiate_replica_set(name: str, members: Sequence[_Server]) -> None:
    """Form a replica set, and wait until its first member is the primary and the others are secondaries."""
    for member in members:
        member.wait_until_listening()
    first, *others = members
    config = {
        "_id": name,
        "members": [{"_id": number, "host": member.host} for number, member in enumerate(members)],
        # On a busy machine, a shorter timeout would cause elections that no test expects.
        "settings": {"electionTimeoutMillis": 600_000, "heartbeatIntervalMillis": 500},
    }
    with connect_directly(first.host) as client:
        client.admin.command("replSetInitiate", config)
        for member in others:
            wait_until(lambda member=member: member.hello().get("secondary"), f"a secondary at {member.host}")
        if others:
            client.admin.command("replSetStepUp")
    wait_until(lambda: first.hello().get("isWritablePrimary"), f"a primary of {name}")


@contextmanager
def _run_replica_set_member(folder: Path, set_name: str, flags: Sequence[str]) -> Iterator[_Server]:
    with _run_mongod(folder, ["--replSet", set_name, "--oplogSize", "100", *flags]) as server:
        yield server


@contextmanager
def _run_mongod(folder: Path, flags: Sequence[str]) -> Iterator[_Server]:
    mongod, data = find_program_or_skip("mongod"), _new_folder(folder)
    with _run([mongod, "--dbpath", str(data), "--wiredTigerCacheSizeGB", "0.25", *flags], data) as server:
        yield server


def _new_folder(parent: Path) -> Path:
    return Path(tempfile.mkdtemp(prefix="mongodb-", dir=parent))


@contextmanager
def _run(command: Sequence[str], folder: Path) -> Iterator[_Server]:
    port, log = reserve_ports(1), folder / "server.log"
    flags = ["--bind_ip", LOOPBACK, "--port", str(port), "--nounixsocket"]
    for parameter in ("diagnosticDataCollectionEnabled=false", "enableTestCommands=1"):
        flags += ["--setParameter", parameter]
    with log.open("wb") as output, subprocess.Popen([*command, *flags], stdout=output, stderr=output) as process:
        try:
            yield _Server(f"{LOOPBACK}:{port}", process, log)
        finally:
            process.kill()
