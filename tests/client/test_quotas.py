"""Quotas through the Python client, the command line and backups, against a real cluster."""

from __future__ import annotations

import asyncio
import json
import time
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import pytest

import raftdoc
from raftdoc.cli.main import main
from raftdoc.testing import LocalCluster
from tests.support.forked import ForkedCluster

pytestmark = [pytest.mark.processes, pytest.mark.one_node]


@pytest.mark.extended
async def test_concurrent_calls_over_the_rate_wait_instead_of_failing(
    raftdoc_cluster: LocalCluster, raftdoc_database: raftdoc.Database
) -> None:
    """There are many more rejections than the retry budget allows, both of whole requests and of lines of batches."""
    async with raftdoc.AsyncClient(raftdoc_cluster.urls) as client:
        database = client.database(raftdoc_database.name).with_options(timeout_s=60)
        await database.set_quota(requests_per_s=100)

        async def work(id: int) -> None:
            await database["orders"].insert_one({"_id": id})
            await database["orders"].put(f"p{id}", {})

        await asyncio.gather(*map(work, range(150)))
        assert await database["orders"].count_documents({}) == 300


@pytest.mark.extended
def test_a_full_database_is_backed_up_and_restored_with_its_quota(
    raftdoc_cluster: LocalCluster,
    raftdoc_database: raftdoc.Database,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    name, url = raftdoc_database.name, ["--url", raftdoc_cluster.urls[0]]
    raftdoc_database["orders"].insert_many([{"_id": number} for number in range(50)])
    assert main(["quota", "set", name, "--bytes", "1KiB", "--requests-per-s", "9", *url]) == 0
    assert raftdoc_database.set_quota(requests_per_s=None)["quota"] == {"bytes": 1024}
    with pytest.raises(raftdoc.QuotaExceeded, match="quota of 1024 bytes") as raised:
        raftdoc_database["orders"].insert_one({})
    assert raised.value.outcome == "not_applied"

    assert main(["backup", "create", name, str(tmp_path), *url]) == 0
    assert main(["backup", "restore", name, str(tmp_path), "--as", f"{name}-b", *url]) == 0
    capsys.readouterr()
    assert main(["quota", "list", "--json", *url]) == 0
    original, restored = [row for row in json.loads(capsys.readouterr().out) if row["name"].startswith(name)]
    assert restored == original | {"name": f"{name}-b"}
    assert restored["counted_bytes"] > restored["bytes"] == 1024
    assert main(["quota", "set", f"{name}-b", "--connections", "1", *url]) != 0
    with raftdoc.Client(raftdoc_cluster.urls) as client:
        client.drop_database(f"{name}-b")


@pytest.mark.long
def test_the_processes_of_a_node_share_one_rate() -> None:
    """Any slowness only lowers the number of admitted requests, and lengthens the time that bounds it."""
    rate, admitted = 20, 0
    with ForkedCluster(1, settings={"cores": "2"}) as cluster, raftdoc.Client(cluster.urls) as client:
        client.create_database("shop", {"quota": {"requests_per_s": rate}})
        addresses = [urlsplit(member["http"]).netloc for member in client.cluster()["members"]]
        assert len(addresses) >= 2
        started_s = time.monotonic()
        while admitted < 12 * rate:
            for address in addresses:
                with closing(HTTPConnection(address)) as connection:
                    connection.request("GET", "/v1/dbs/shop/collections")
                    admitted += connection.getresponse().status == 200
        assert admitted <= rate * (time.monotonic() - started_s + 2 * len(addresses))
