"""Scheduled backups written by the cluster itself, on real nodes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from raftdoc.cli.main import main
from raftdoc.client.blocking import Client
from raftdoc.client.errors import NotFound
from raftdoc.client.options import CallOptions
from raftdoc.limits import NAME_LENGTH_MAX
from raftdoc.server.backups.scheduler import CREDENTIAL_TTL_MS
from raftdoc.testing import LocalCluster
from raftdoc.tools.backup.archive import BackupArchive
from raftdoc.tools.backup.contents import verify_chain
from raftdoc.tools.backup.target import Folder
from tests.cli.dev_process import wait_for_leader, wait_until
from tests.support.forked import ForkedCluster

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("backups")


@pytest.fixture(scope="module")
def cluster(folder: Path) -> Iterator[LocalCluster]:
    # Use a long election timeout so that a busy machine causes no leader change. A new leader starts its backups with a
    # transient fault.
    with ForkedCluster(settings={"backup-folder": str(folder)}) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: LocalCluster) -> Iterator[Client]:
    with Client(cluster.urls, call_options=CallOptions(timeout_s=60)) as client:
        yield client
        for backup in client.backups():
            client.end_backup(backup["database"])


def wait_for_backup_status(client: Client, database: str, holds: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
    """Wait until a database's backup status satisfies `holds`, and return that status."""

    def matching_status() -> dict[str, Any] | None:
        (backup,) = [each for each in client.backups() if each["database"] == database]
        return backup if holds(backup) else None

    found = wait_until(matching_status, f"backups of {database}")
    assert found is not None
    return found


def test_the_next_leader_continues_without_a_gap(cluster: LocalCluster, client: Client, folder: Path) -> None:
    shop = client.create_database("shop")
    shop["orders"].insert_many([{"_id": number} for number in range(500)])
    client.schedule_backup("shop", str(folder), every="1s", drill="30d")
    told = wait_for_backup_status(
        client, "shop", lambda backup: backup["drilled_ms"] is not None and backup["fault"] is None
    )
    assert told["verified_until_ms"] is not None
    assert "shop.drill.restoring" not in client.list_database_names()
    # The leader may change at any time, and the backups move with it.
    first = wait_for_backup_status(
        client, "shop", lambda backup: backup["node"] == wait_for_leader(cluster.urls[0], "shop")
    )["node"]
    cluster.kill(first)
    shop["orders"].insert_many([{"_id": number} for number in range(500, 600)])
    wait_for_backup_status(client, "shop", lambda backup: backup["node"] not in (None, first))
    cluster.start(first)
    shop["orders"].insert_one({"_id": "last"})
    archive = BackupArchive(Folder(folder), "shop")

    def has_last() -> bool:
        found = archive.read_records(archive.find_restore_point(None).chain)
        return any(record.id == "last" for _, records in found for record in records)

    wait_until(has_last, "a backup of the last document")
    assert client.end_backup("shop") is True
    assert client.end_backup("shop") is False
    (chain,), faults = archive.read_listing()[:2]
    assert faults == []
    verify_chain(archive, chain)


def test_restore_drill_works_for_a_database_with_the_longest_name(client: Client, folder: Path) -> None:
    name = "n" * NAME_LENGTH_MAX
    client.create_database(name)["texts"].insert_one({"_id": 1})
    client.schedule_backup(name, str(folder), every="1s", drill="30d")
    wait_for_backup_status(client, name, lambda backup: backup["drilled_ms"] is not None)
    client.drop_database(name)


def test_failing_destination_is_reported_in_the_status(cluster: LocalCluster, client: Client, folder: Path) -> None:
    client.create_database("notes")["texts"].insert_one({"_id": 1})
    client.schedule_backup("notes", str(folder / "share"))
    told = wait_for_backup_status(client, "notes", lambda backup: backup["fault"] is not None)
    assert "there is no folder" in told["fault"]
    (folder / "share").mkdir()
    assert wait_for_backup_status(client, "notes", lambda backup: backup["fault"] is None)["until_ms"] is not None
    client.drop_database("notes")
    client.create_database("notes")["texts"].insert_one({"_id": 2})
    wait_for_backup_status(client, "notes", lambda backup: backup["until_ms"] is not None)
    assert len({each.origin for each in BackupArchive(Folder(folder / "share"), "notes").read_listing().backups}) == 2
    client.drop_database("notes")
    assert client.end_backup("notes")
    assert "notes" not in [backup["database"] for backup in client.backups()]


def test_vanished_backups_are_detected_while_the_database_is_idle(client: Client, folder: Path) -> None:
    place = folder / "disk"
    place.mkdir()
    client.create_database("quiet")["texts"].insert_one({"_id": 1})
    client.schedule_backup("quiet", str(place), every="1s")
    verified_ms = wait_for_backup_status(client, "quiet", lambda backup: backup["verified_until_ms"] is not None)[
        "verified_until_ms"
    ]
    place.rename(folder / "gone")
    assert (
        "there is no folder"
        in wait_for_backup_status(client, "quiet", lambda backup: backup["fault"] is not None)["fault"]
    )
    place.mkdir()
    wait_for_backup_status(client, "quiet", lambda backup: "are gone" in (backup["fault"] or ""))
    assert list(place.iterdir()) == []
    client.end_backup("quiet")
    client.schedule_backup("quiet", str(place), every="1s")
    wait_for_backup_status(client, "quiet", lambda backup: backup["fault"] is None)
    wait_for_backup_status(client, "quiet", lambda backup: (backup["verified_until_ms"] or 0) > verified_ms)
    archive = BackupArchive(Folder(place), "quiet")
    assert len(archive.read_listing().chains) == 1
    # Another disk replaces this one between two polls.
    place.rename(folder / "gone too")
    place.mkdir()
    wait_for_backup_status(client, "quiet", lambda backup: "are gone" in (backup["fault"] or ""))
    (folder / "gone too").replace(place)
    wait_for_backup_status(client, "quiet", lambda backup: backup["fault"] is None)
    client.end_backup("quiet")


def test_the_backups_of_a_locked_cluster_continue_if_a_node_leads_for_a_year(tmp_path: Path) -> None:
    clock = tmp_path / "clock"
    clock.write_text('{"offset_ms": 0, "rate": 1.0}')
    with ForkedCluster(nodes=1, settings={"backup-folder": str(tmp_path), "clock-file": str(clock)}) as cluster:
        with Client(cluster.urls) as client:
            client.create_user("ada", password="correct horse", roles=["root"])
        with Client(cluster.urls, user="ada", password="correct horse") as client:
            client.create_database("shop")["orders"].insert_one({"_id": 1})
            client.schedule_backup("shop", str(tmp_path), every="1s")
            wait_for_backup_status(client, "shop", lambda backup: backup["verified_until_ms"] is not None)
            clock.write_text(f'{{"offset_ms": {CREDENTIAL_TTL_MS}, "rate": 1.0}}')
            # The client's clock is now too far behind to write. Losing a backup also triggers a new one.
            for manifest in list(tmp_path.glob("shop/*/manifest.json")):
                manifest.unlink()
            wait_until(lambda: BackupArchive(Folder(tmp_path), "shop").read_listing().chains, "a new backup")


def test_schedules_can_be_managed_from_the_command_line(
    cluster: LocalCluster, client: Client, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    client.create_database("books")
    url = f"--url={cluster.urls[0]}"
    assert main(["backup", "schedule", url, "books", str(folder), "--keep", "90d"]) == 0
    wait_for_backup_status(client, "books", lambda backup: backup["until_ms"] is not None)
    assert main(["backup", "schedule", url]) == 0
    shown = capsys.readouterr().out
    assert "90d" in shown
    assert main(["backup", "schedule", url, "books", "--off"]) == 0
    assert "no more backups" in capsys.readouterr().out
    with pytest.raises(SystemExit):
        main(["backup", "schedule", url, "books", "--keep", "90d"])
    with pytest.raises(NotFound):
        client.schedule_backup("none", str(folder))
