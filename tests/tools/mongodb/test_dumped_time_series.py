"""`mongodump` and `mongorestore` move time series between raftdoc and a real MongoDB, or fail."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from bson import DatetimeMS, Decimal128
from pymongo import MongoClient
from pymongo.database import Database

from tests.support.long import long_case
from tests.support.mongodb_servers import find_program_or_skip
from tests.tools.mongodb.servers import CommandProcess, RunningNode, contents

pytestmark = [pytest.mark.extended, pytest.mark.processes]
QUERIES = [
    {"rain": {"$gt": 30}},
    {"rain": {"$lt": 2}},
    {"wind.speed": {"$gte": 5.5}},
    {"sky": "é"},
    {"place.id": 1, "at": {"$gte": DatetimeMS(10**12 + 10**7)}},
    {"at": {"$lt": DatetimeMS(0)}},
    {"at": {"$gt": DatetimeMS(10**13 - 1)}},
]


def fill(database: Database[Any]) -> None:
    weather = database.create_collection("weather", timeseries={"timeField": "at", "metaField": "place"})
    weather.insert_many(
        {
            "at": DatetimeMS(10**12 + 7777 * n),
            "place": {"id": n % 3},
            "rain": n % 37,
            "wind": {"speed": n % 13 / 2},
            "sky": "aZé"[n % 7 % 3],
        }
        for n in range(2500)
    )
    unusual = [None, "none", [1, 40], Decimal128("31.5"), float("nan"), {"a": 1}]
    weather.insert_many([{"at": DatetimeMS(ms), "rain": rain} for rain in unusual for ms in (-(10**13), -1, 10**13)])
    for name, option in (("hourly", {"granularity": "hours"}), ("fixed", {"bucketMaxSpanSeconds": 7})):
        rounding = {"bucketRoundingSeconds": 7} if name == "fixed" else {}
        series = database.create_collection(name, timeseries={"timeField": "at", **option, **rounding})
        series.insert_many([{"at": DatetimeMS(5**n)} for n in range(18)])
    database.create_collection("empty", timeseries={"timeField": "at"})


def run(name: str, uri: str, *arguments: object) -> subprocess.CompletedProcess[str]:
    command = [find_program_or_skip(name), "--uri", uri, *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.fixture
def mongodb(replica_set: str) -> Iterator[MongoClient[Any]]:
    with MongoClient(replica_set, datetime_conversion="DATETIME_MS") as client:
        yield client


@pytest.mark.parametrize("is_archive", [False, long_case(True)])
def test_a_dump_of_raftdoc_is_restored_with_all_measurements(
    node: RunningNode, replica_set: str, mongodb: MongoClient[Any], tmp_path: Path, *, is_archive: bool
) -> None:
    name, dump = f"dumped-{is_archive}", tmp_path / "dump"
    source = node.driver[name]
    fill(source)
    place = [f"--archive={dump}", "--gzip"] if is_archive else [dump]
    dumped = run("mongodump", node.uri, "--db", name, *(place if is_archive else ["--out", dump]))
    assert dumped.returncode == 0, dumped.stderr
    for uri, client in ((replica_set, mongodb), (node.uri, node.driver)):
        restored = run("mongorestore", uri, "--nsFrom", f"{name}.*", "--nsTo", f"{name}-back.*", *place)
        assert restored.returncode == 0, restored.stderr
        assert contents(client[f"{name}-back"]) == contents(source)
    weather = mongodb[f"{name}-back"].weather
    # This checks the bucket bounds, which MongoDB uses to skip buckets.
    assert [*map(weather.count_documents, QUERIES)] == [*map(source.weather.count_documents, QUERIES)]
    validated = weather.database.command("validate", "weather", full=True)
    assert (validated["errors"], validated["nNonCompliantDocuments"]) == ([], 0)
    assert validated["nrecords"] < 100
    if not is_archive:
        CommandProcess(tmp_path, "import", "imported", str(dump), "--url", node.url).wait_for_exit_code(0)
        assert contents(node.driver.imported) == contents(source)


def test_the_compressed_buckets_of_mongodb_fail_the_restore_and_the_import(
    node: RunningNode, replica_set: str, mongodb: MongoClient[Any], tmp_path: Path
) -> None:
    fill(mongodb.compressed)
    assert run("mongodump", replica_set, "--db", "compressed", "--out", tmp_path / "dump").returncode == 0
    restored = run("mongorestore", node.uri, tmp_path / "dump")
    assert (restored.returncode, "`raftdoc copy`" in restored.stderr) == (1, True), restored.stderr
    assert "`raftdoc copy`" in CommandProcess(
        tmp_path, "import", "new", str(tmp_path / "dump"), "--dry-run"
    ).wait_for_exit_code(1)
