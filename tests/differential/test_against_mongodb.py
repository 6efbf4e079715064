"""Random PyMongo programs get the same results from raftdoc as from a real MongoDB."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest
from bson import Int64
from pymongo import MongoClient
from pymongo.errors import OperationFailure

from raftdoc import Client
from tests.cli.dev_process import reserve_ports
from tests.support import mongodb_servers
from tests.support.forked import ForkedCluster

from .comparison import ComparedRead
from .program import VISIBLE, RandomProgram

DOCUMENT_COUNT = 200
STEP_COUNT = 125
LONG_STEP_COUNT = 250
PASSWORD = "only-for-this-test"
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 10))]


class ComparedServers(NamedTuple):
    http: Client
    raftdoc: MongoClient[Any]
    mongodb: MongoClient[Any]
    port: int


def connect(uri: str) -> MongoClient[Any]:
    return MongoClient(uri, datetime_conversion="DATETIME_AUTO")


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ComparedServers]:
    port = reserve_ports(1)
    # With no minimum size, even these small collections are scanned as columns.
    settings = {"mongo": f"127.0.0.1:{port}", "column-documents-min": "0", "election-timeout-ms": "3000"}
    with (
        mongodb_servers.run_replica_set(tmp_path_factory.mktemp("mongodb")) as deployment,
        ForkedCluster(1, settings=settings) as cluster,
    ):
        with Client(cluster.urls) as anonymous:
            anonymous.create_user("root", PASSWORD, roles=["root"])
        with (
            Client(cluster.urls, user="root", password=PASSWORD) as http,
            connect(f"mongodb://root:{PASSWORD}@127.0.0.1:{port}") as raftdoc,
            connect(deployment.uri) as mongodb,
        ):
            yield ComparedServers(http, raftdoc, mongodb, port)


@pytest.fixture
def step_count(pytestconfig: pytest.Config) -> int:
    return LONG_STEP_COUNT if pytestconfig.getoption("--long") else STEP_COUNT


def run_and_check(program: RandomProgram, step_count: int) -> None:
    program.run(DOCUMENT_COUNT, step_count)
    assert not program.differences, "\n".join(program.differences)
    assert program.counts["results"] > step_count / 4, f"too many reads were empty or failed: {program.counts}"


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("options", [{}, {"parts": 3}], ids=["unsharded", "sharded"])
@pytest.mark.extended_cases(1)
def test_random_program_gets_the_results_of_mongodb(
    servers: ComparedServers, options: dict[str, int], seed: int, step_count: int
) -> None:
    name = f"shop_{len(options)}_{seed}"
    servers.http.create_database(name, options)
    run_and_check(RandomProgram(seed + 100 * len(options), servers.raftdoc[name], servers.mongodb[name]), step_count)


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.parametrize("seed", SEEDS)
def test_documents_that_a_row_filter_hides_leave_no_trace_in_results(
    servers: ComparedServers, seed: int, step_count: int
) -> None:
    name = f"filtered_{seed}"
    grant = {"database": name, "collection": "*", "verbs": {"read": {"filter": VISIBLE}}}
    servers.http.create_user(name, PASSWORD, grants=[grant])
    with connect(f"mongodb://{name}:{PASSWORD}@127.0.0.1:{servers.port}") as reader:
        run_and_check(RandomProgram(seed + 200, servers.raftdoc[name], servers.mongodb[name], reader[name]), step_count)


@pytest.mark.parametrize(
    ("read", "one", "other"),
    [
        (ComparedRead("find", {}), [{"a": 1}], [{"a": Int64(1)}]),
        (ComparedRead("find", {}, is_ordered=True), [{"a": 1}, {"a": 2}], [{"a": 2}, {"a": 1}]),
        (ComparedRead("aggregate", {}), [{"a": [1, 2]}], [{"a": [2, 1]}]),
        (ComparedRead("aggregate", {}), [{"a": 1.0}], [{"a": 1.000001}]),
        (ComparedRead("distinct", {}), [], OperationFailure("failed")),
    ],
    ids=["type", "order of documents", "order of an array", "number", "error"],
)
def test_comparison_detects_a_difference(read: ComparedRead, one: Any, other: Any) -> None:
    assert read.is_same(one, one)
    assert not read.is_same(one, other)
