from __future__ import annotations

from collections.abc import Iterator

import pytest
from pymongo import MongoClient

from tests.cli.dev_process import DevProcess, reserve_ports
from tests.support import mongodb_servers
from tests.tools.mongodb.servers import RunningNode


@pytest.fixture(scope="module")
def node() -> Iterator[RunningNode]:
    port = reserve_ports(1)
    with DevProcess("--ephemeral", "--mongo", str(port), node_count=1) as dev:
        dev.wait_until_ready()
        with MongoClient(f"mongodb://127.0.0.1:{port}", datetime_conversion="DATETIME_MS") as driver:
            yield RunningNode(dev.urls[0], f"mongodb://127.0.0.1:{port}", driver)


@pytest.fixture(scope="module")
def replica_set(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    flags = "--setParameter", "ttlMonitorSleepSecs=1"
    with mongodb_servers.run_replica_set(tmp_path_factory.mktemp("mongod"), *flags) as deployment:
        yield deployment.uri
