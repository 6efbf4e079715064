"""A placement is set with the command line and the client, and survives a backup and a copy."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from raftdoc import Client
from raftdoc.cli.main import main
from raftdoc.client import errors
from raftdoc.testing import LocalCluster
from raftdoc.tools.backup.archive import BackupArchive
from raftdoc.tools.backup.manifest import MANIFEST_FILE, format_time
from raftdoc.tools.backup.target import Folder
from tests.support.forked import ForkedCluster

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.timeout(300)]

Run = Callable[..., int]


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with ForkedCluster(1, settings={"region": "eu"}) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: LocalCluster) -> Iterator[Client]:
    with Client(cluster.urls) as client:
        yield client


@pytest.fixture
def run(cluster: LocalCluster) -> Run:
    return lambda *arguments: main([*arguments, "--url", cluster.urls[0]])


def test_command_and_client_change_only_the_given_fields(
    client: Client, run: Run, capsys: pytest.CaptureFixture[str]
) -> None:
    shop = client.create_database("shop", placement={"replicas": 1})
    assert run("cluster", "placement", "--default", "--leader-region", "eu") == 0
    assert run("cluster", "placement", "shop", "--regions", "eu", "--unset", "replicas") == 0
    rows = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert ["regions", "eu", "shop"] in rows
    assert ["leader_region", "eu", "default"] in rows
    assert client.default_placement() == {"leader_region": "eu"}
    assert run("cluster", "placement", "--default", "--unset", "all") == 0
    assert client.set_default_placement(replicas=1) == {"replicas": 1}
    assert client.set_default_placement(None) == {}

    assert run("cluster", "placement", "shop", "--read-replicas", "ap=1") == 1
    assert "The regions are eu (1 node)" in capsys.readouterr().err
    with pytest.raises(errors.InvalidRequest, match="replicas is 3"):
        shop.set_placement(replicas=3)
    assert shop.set_placement({"leader_region": "eu"})["placement"] == {"regions": ["eu"], "leader_region": "eu"}
    assert "placement" not in shop.set_placement(None)


def test_restore_and_copy_keep_the_latest_placement_and_never_widen_its_regions(
    client: Client, run: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    source = client.create_database("source")
    source["orders"].put("a", {})
    assert run("backup", "create", "source", str(tmp_path)) == 0
    source.set_placement(regions=["eu"])
    assert run("backup", "create", "source", str(tmp_path)) == 0
    first, last = BackupArchive(Folder(tmp_path), "source").read_listing().backups
    restore = ("backup", "restore", "source", str(tmp_path), "--as")
    assert run(*restore, "restored", "--at", format_time(first.until_ms)) == 0
    assert run("copy", "source", "copied") == 0
    assert [client[name].info()["placement"] for name in ("restored", "copied")] == [{"regions": ["eu"]}] * 2

    # The same backup, as if it came from a cluster with other regions.
    manifest = next(tmp_path.rglob(f"{last.name}/{MANIFEST_FILE}"))
    manifest.write_bytes(last._replace(placement={"regions": ["eu"], "replicas": 5, "leader_region": "eu"}).encode())
    assert run(*restore, "smaller") == 1
    assert "replicas is 5" in capsys.readouterr().err
    manifest.write_bytes(last._replace(placement={"regions": ["us"]}).encode())
    assert run(*restore, "moved") == 1
    assert "The regions are eu (1 node). Give another with --placement" in capsys.readouterr().err
    assert run(*restore, "moved", "--placement", "{}") == 0
    assert "placement" not in client["moved"].info()
    assert client["moved"]["orders"].get("a") == {"_id": "a"}
