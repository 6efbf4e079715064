"""Backups of a locked cluster over TLS.

Users and schedules are stored with the backups, and are restored only on request.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftdoc.cli.main import main
from raftdoc.client.blocking import Client
from raftdoc.client.control import NodeUnreachable, call
from raftdoc.testing import LocalCluster
from raftdoc.tools.backup.access import read_access_at
from raftdoc.tools.backup.destinations import open_destination
from raftdoc.tools.backup.manifest import format_time
from tests.support.certificates import Certificates
from tests.support.forked import run_forked

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]

ADA = {"user": "ada", "password": "correct horse"}
EVE = {"user": "eve", "password": "battery staple"}


class TlsCluster(LocalCluster):
    """A node that speaks HTTPS only."""

    def __init__(self, certificates: Certificates, settings: dict[str, str]) -> None:
        files = {"tls-cert": f"{certificates.node()}.crt", "tls-key": f"{certificates.node()}.key"}
        super().__init__(nodes=1, settings=settings | files | {"tls-ca": str(certificates.ca)})
        self._context = certificates.client_tls()

    @property
    def urls(self) -> list[str]:
        return [url.replace("http:", "https:") for url in super().urls]

    def _is_responding(self, node: str, path: str) -> bool:
        try:
            return call("GET", f"{self.urls[0]}{path}", tls=self._context).status == 200
        except NodeUnreachable:
            return False


@pytest.fixture
def certificates(tmp_path: Path) -> Certificates:
    return Certificates(tmp_path / "certificates")


@pytest.fixture
def key(tmp_path: Path) -> Path:
    assert main(["backup", "key", str(tmp_path / "key")]) == 0
    return tmp_path / "key"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "backups").mkdir()
    return tmp_path / "backups"


@pytest.fixture
def cluster(folder: Path, key: Path, certificates: Certificates) -> Iterator[LocalCluster]:
    with TlsCluster(certificates, {"backup-folder": str(folder), "backup-key-file": str(key)}) as cluster:
        yield cluster


@pytest.mark.extended
def test_a_locked_cluster_is_backed_up_with_its_users(
    cluster: LocalCluster, certificates: Certificates, folder: Path, key: Path
) -> None:
    urls, place = cluster.urls, str(folder)

    def run(action: str, *arguments: str, token: str = "") -> subprocess.CompletedProcess[str]:
        given = [f"--url={urls[0]}", f"--tls-ca={certificates.ca}", f"--key-file={key}"]
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("XDG_CONFIG_HOME", str(folder.parent))
            patch.setenv("RAFTDOC_TOKEN", token)
            return run_forked("backup", action, *given, *arguments)

    with Client(urls, tls_ca=certificates.ca) as client:
        client.create_user("ada", password=ADA["password"], roles=["root"])
    with Client(urls, tls_ca=certificates.ca, **ADA) as client:
        client.create_database("shop")["orders"].insert_one({"_id": 1})
        client.create_user("eve", password=EVE["password"], roles=["read@shop"])
        till = client.create_token("till", user="eve").token
        client.schedule_backup("shop", place, every="1s")
        while not client.backups()[0]["verified_until_ms"]:
            assert not client.backups()[0]["fault"]
        target = open_destination(place, key)
        # A file that is still being written has a different suffix.
        while not any(name.endswith(".json") for name in target.files("$access/")):
            assert not client.backups()[0]["fault"]
        assert b"eve" not in b"".join(path.read_bytes() for path in folder.rglob("*.json"))
        before, _ = read_access_at(target, None)
        assert [user["name"] for user in before["users"]] == ["ada", "eve"]
        client.drop_user("eve")
        client.end_backup("shop")
        token = client.create_token("restore", user="ada").token
    restoring = "restore-users", place, "--at", format_time(before["time_ms"])
    assert "locked" in run(*restoring).stderr
    restored = run(*restoring, token=token)
    assert "1 user, 1 token, 1 schedule," in restored.stdout, restored.stderr
    for action in (("create", "shop", place), ("restore", "shop", place, "--as", "again")):
        done = run(*action, token=token)
        assert done.returncode == 0, done.stderr
    with Client(urls, tls_ca=certificates.ca, **EVE) as client:
        assert client["shop"]["orders"].get(1) == {"_id": 1}
    with Client(urls, tls_ca=certificates.ca, token=till) as client:
        assert client["shop"]["orders"].get(1) == {"_id": 1}
