"""mongosh and mongotop work against real nodes, whether these present themselves as routers or as a replica set."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest
from pymongo import MongoClient

from tests.cli.dev_process import DevProcess, reserve_ports
from tests.support import external_data
from tests.support.mongodb_servers import find_program_or_skip, run_replica_set

pytestmark = [pytest.mark.processes, pytest.mark.long]

MONGOSH_PACKAGE: Final = "mongosh@2"
OFFLINE_CONFIG: Final = {
    "enableTelemetry": False,
    "telemetryEndpoint": "",
    "updateURL": "",
    "snippetIndexSourceURLs": "",
}
"""By default, mongosh contacts its maker's servers."""
TIMEOUT_S: Final = 900
WORKING_SHARE_MIN: Final = 68 / 82
"""The share of an external list's commands that must work, among those that work on MongoDB."""

EXPECTATIONS: Final = (
    "db.parts.insertMany([{_id: 1, bin: 4}, {_id: 2, bin: 9}]).acknowledged",
    "db.parts.createIndex({bin: 1}) == 'bin_1'",
    "db.parts.find({bin: 9}).hint('bin_1').itcount() == 1",
    "db.parts.aggregate([{$indexStats: {}}, {$match: {name: 'bin_1'}}]).next().accesses.ops == 1",
    "db.parts.validate({full: true}).keysPerIndex.bin_1 == 2",
    "db.runCommand({compact: 'parts'}).bytesFreed >= 0",
    "db.runCommand({dataSize: 'test.parts'}).size == db.parts.dataSize()",
    "db.parts.getPlanCache().clear().ok && db.parts.getPlanCache().list().length == 0",
    "db.adminCommand({top: 1}).totals['test.parts'].insert.count == 1",
    "db.adminCommand({connPoolStats: 1}).totalInUse == 4",
    "db.killOp(77).ok",
    "db.adminCommand({getLog: 'global'}).log.some(line => JSON.parse(line).msg == 'node serves')",
    "db.serverCmdLineOpts().parsed.election_timeout_ms == 3000",
    "db.setLogLevel(0).ok && db.getLogComponents().verbosity == 0",
    "db.getSiblingDB('config').system.sessions.aggregate([{$listSessions: {}}]).hasNext()",
    "new Set(rs.status().members.map(member => member.name)).size == 3",
    "rs.conf().members.length == 3",
    "Object.keys(rs.printSecondaryReplicationInfo().value).length == 2",
    "sh.status().value.databases.some(each => each.database._id == 'test')",
    "sh.status().value.shards[0].host.split(',').length == 3",
    "db.adminCommand({renameCollection: 'test.parts', to: 'archive.parts'}).ok",
    "db.getSiblingDB('archive').parts.getIndexes().length == 2",
)


@pytest.fixture(scope="module")
def mongosh(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The path of mongosh. It is installed from npm if it is not on the PATH."""
    if (path := shutil.which("mongosh")) is not None:
        return path
    npm, folder = shutil.which("npm") or pytest.skip("needs mongosh or npm"), tmp_path_factory.mktemp("mongosh")
    subprocess.run(
        [npm, "install", "--prefix", folder, "--ignore-scripts", MONGOSH_PACKAGE], check=True, timeout=TIMEOUT_S
    )
    return str(folder / "node_modules" / ".bin" / "mongosh")


@pytest.fixture(params=[[], ["--replica-set", "rs0"]], ids=["routers", "replica set"])
def uri(request: pytest.FixtureRequest) -> Iterator[str]:
    """The connection string of the first node of a new cluster, or of the whole replica set."""
    port, patient = reserve_ports(3), {"RAFTDOC_ELECTION_TIMEOUT_MS": "3000"}
    with DevProcess("--ephemeral", "--mongo", str(port), *request.param, **patient) as dev:
        dev.wait_until_ready()
        yield f"mongodb://127.0.0.1:{port}/{'?replicaSet=rs0' if request.param else ''}"


def run_in_shell(mongosh: str, uri: str, lines: list[str], home: Path) -> dict[int, str]:
    """Type the lines into one interactive shell. Return the output of those that fail, by position."""
    typed = "".join(f"{line}\nprint('<' + 'end>')\n" for line in lines)
    config = home / ".mongodb" / "mongosh" / "config"
    config.parent.mkdir(parents=True, exist_ok=True)
    config.write_text(json.dumps(OFFLINE_CONFIG))
    environment = {**os.environ, "HOME": str(home)}
    ran = subprocess.run(
        [mongosh, "--quiet", "--norc", uri],
        input=typed,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
        timeout=TIMEOUT_S,
    )
    *outputs, _ = ran.stdout.split("<end>")
    assert len(outputs) == len(lines), ran.stdout + ran.stderr
    return {
        at: output.strip() for at, output in enumerate(outputs) if re.search(r"Uncaught|\b\w*Error(\[\w+\])?:", output)
    }


def test_mongosh_helpers_describe_the_cluster(mongosh: str, uri: str, tmp_path: Path) -> None:
    failed = run_in_shell(mongosh, uri, [f"assert({each})" for each in EXPECTATIONS], tmp_path)
    assert {EXPECTATIONS[at]: output for at, output in failed.items()} == {}


def test_most_commands_that_work_on_mongodb_work(mongosh: str, uri: str, tmp_path: Path) -> None:
    lines = external_data.find_or_skip("mongosh.txt").read_text().splitlines()
    with run_replica_set(tmp_path) as mongodb:
        excluded = run_in_shell(mongosh, mongodb.uri, lines, tmp_path)
    failed = {at: output for at, output in run_in_shell(mongosh, uri, lines, tmp_path).items() if at not in excluded}
    total = len(lines) - len(excluded)
    report = "\n".join([f"{total - len(failed)} of {total} work", *(f"{lines[at]}: {failed[at]}" for at in failed)])
    print(report)  # noqa: T201 - `-s` shows the score
    assert 1 - len(failed) / total >= WORKING_SHARE_MIN, report


def test_mongotop_shows_a_collection(uri: str) -> None:
    mongotop = find_program_or_skip("mongotop")
    client: MongoClient[Any]
    with MongoClient(uri) as client:
        client.shop.orders.insert_one({})
    ran = subprocess.run(
        [mongotop, "--uri", uri, "--json", "-n", "1"], capture_output=True, text=True, check=False, timeout=TIMEOUT_S
    )
    assert ran.returncode == 0, ran.stderr
    assert json.loads(ran.stdout)["totals"]["shop.orders"].keys() == {"total", "read", "write"}
