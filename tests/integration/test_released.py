"""Backward compatibility: the data written by each release, and its public names, keep working.

Each release is taken from its commit, so these tests are skipped in a clone without that history.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from pymongo import MongoClient

import raftdoc
from raftdoc import Client
from raftdoc.levels import CLUSTER_VERSION_MAX, CLUSTER_VERSION_MIN, CLUSTER_VERSIONS, SERVED_VERSION_MIN
from tests.integration import released_data
from tests.integration.processes import PATIENT, Cluster, free_port
from tests.support.long import long_case, sample_cases
from tests.support.releases import COMMITS, ROOT, release_or_skip

pytestmark = [pytest.mark.extended, pytest.mark.processes]

USER, PASSWORD = "ada", "only for this test"
VARIADIC = {"*", "**"}
CREATE_USER = """
import sys
from raftdoc import Client

url, user, password = sys.argv[1:]
with Client([url]) as client:
    client.create_user(user, password, roles=["root"])
with Client([url], user=user, password=password) as client:
    print(client.create_token("tests").token)
"""
"""Runs with the release's own client, because nodes before 0.5.0 reject the idempotency keys that this one sends."""


def run_python(package: Path, *arguments: str | Path, stdin: str = "", **variables: str) -> str:
    """Run Python with the raftdoc in the folder `package`, and return its output."""
    environment = os.environ | {"PYTHONPATH": str(package)} | variables
    command = [sys.executable, *arguments]
    run = subprocess.run(
        command, cwd=package, env=environment, input=stdin, capture_output=True, text=True, check=False
    )
    assert run.returncode == 0, run.stderr
    return run.stdout


class Installation:
    """A cluster created at cluster version `level`, filled with the data that this version can store."""

    def __init__(self, folder: Path, level: int) -> None:
        self._level = level
        self._package = ROOT
        self._backups = folder / "backups"
        self._mongo_port = free_port()
        self._token: str | None = None
        self.cluster = Cluster.plan(folder, extra=[*PATIENT, "--log-segment-bytes", "1MiB"])
        if level >= 3:
            self.cluster.nodes[1].arguments += "--mongo", f"127.0.0.1:{self._mongo_port}"

    def use_release(self, package: Path) -> None:
        """Select the release that runs CLI commands, and that the nodes run after their next start."""
        self._package = package
        for node in self.cluster.nodes:
            node.source = None if package == ROOT else package

    def client(self) -> Client:
        return Client([node.url for node in self.cluster.nodes], token=self._token)

    def driver(self) -> MongoClient[Any]:
        return MongoClient("127.0.0.1", self._mongo_port, username=USER, password=PASSWORD)

    def run_command(self, *words: str | Path) -> None:
        login = {} if self._token is None else {"RAFTDOC_TOKEN": self._token}
        run_python(self._package, "-m", "raftdoc", *words, "--url", self.cluster.nodes[0].url, **login)

    def fill(self) -> None:
        with self.client() as client:
            assert client.cluster().get("level", CLUSTER_VERSION_MIN) == self._level
            if self._level >= 2:
                url = self.cluster.nodes[0].url
                self._token = run_python(self._package, "-c", CREATE_USER, url, USER, PASSWORD).strip()
        with self.client() as client:
            released_data.fill_format_1(client)
            if self._level >= 2:
                released_data.fill_format_2(
                    client, lambda name: self.run_command("backup", "create", name, self._backups)
                )
            if self._level >= 3:
                with self.driver() as driver:
                    released_data.fill_format_3(driver, lambda name: self.run_command("cluster", "split", name, "3"))

    def read(self) -> dict[str, Any]:
        with self.client() as client:
            found = released_data.read_format_1(client)
            if self._level >= 2:
                found |= released_data.read_format_2(client)
        if self._level >= 3:
            with self.driver() as driver:
                found |= released_data.read_format_3(driver)
        return found

    def check_upgrade(self, written: dict[str, Any]) -> None:
        """Check the data before and after the upgrade is finished, then a restore and a new write."""
        assert self.read() == written
        self.run_command("cluster", "finish-upgrade")
        assert self.read() == written
        with self.client() as client:
            if self._level >= 2:
                self.run_command("backup", "restore", "wide", self._backups, "--as", "restored")
                for name in ("visits", "names"):
                    assert client["restored"][name].find({}).to_list() == written[name]["documents"]
            client["shop"]["people"].put("new", {"email": "new@example.com"})
            assert client["shop"]["people"].find_one({"email": "new@example.com"})["_id"] == "new"


@pytest.mark.parametrize(
    "level",
    sample_cases(range(CLUSTER_VERSION_MIN, CLUSTER_VERSION_MAX), every=CLUSTER_VERSION_MAX - CLUSTER_VERSION_MIN - 1),
    ids=lambda level: CLUSTER_VERSIONS[level].release,
)
async def test_data_that_a_release_wrote_is_intact_after_an_upgrade(tmp_path: Path, level: int) -> None:
    installation = Installation(tmp_path, level)
    installation.use_release(release_or_skip(CLUSTER_VERSIONS[level].release))
    async with installation.cluster as cluster:
        await asyncio.to_thread(installation.fill)
        written = await asyncio.to_thread(installation.read)
        # One node shuts down cleanly. The end of the block kills the others, so they must recover from their logs.
        assert await asyncio.to_thread(cluster.nodes[0].stop) == 0
    installation.use_release(ROOT)
    if level < SERVED_VERSION_MIN:
        for node in cluster.nodes:
            node.arguments.append(f"--upgrade-offline={CLUSTER_VERSION_MAX}")
    async with installation.cluster:
        await asyncio.to_thread(installation.check_upgrade, written)


@pytest.mark.parametrize("release", ["0.3.0", "0.4.0", "0.5.0", "0.6.0"])
@pytest.mark.extended_cases(1)
def test_embedded_database_of_an_earlier_release_is_upgraded_when_it_is_opened(tmp_path: Path, release: str) -> None:
    folder = tmp_path / "folder"
    program = "import raftdoc, sys\nwith raftdoc.open(sys.argv[1]) as c: c.create_database('notes')['notes'].put(1, {})"
    run_python(release_or_skip(release), "-c", program, folder)
    with raftdoc.open(folder) as client:
        assert client["notes"]["notes"].get(1) == {"_id": 1}
        assert client.cluster()["level"] == CLUSTER_VERSION_MAX


def read_public_surface(package: Path) -> dict[str, Any]:
    # -P keeps the program's own folder off the path.
    return json.loads(run_python(package, "-P", Path(__file__).with_name("public_surface.py")))


def breaking_changes(old: dict[str, Any], new: dict[str, Any]) -> Iterator[str]:
    for part in ("python", "flags", "routes", "error codes"):
        assert old[part], part
        yield from (f"{name} is gone" for name in sorted(set(old[part]) - set(new[part])))
    for name, before in old["python"].items():
        # Skip variadic signatures: a blocking method forwards any arguments to its async counterpart, which is checked.
        if (now := new["python"].get(name)) is not None and not VARIADIC & before.keys():
            yield from (f"{name} has lost {each}" for each in before if each not in now and "**" not in now)
            yield from (f"{name} now requires {each}" for each in now if now[each] and not before.get(each))


@pytest.mark.parametrize("releases", [[*COMMITS][-1:], long_case([*COMMITS][:-1])], ids=["latest", "earlier"])
def test_public_names_flags_routes_and_error_codes_of_every_release_still_exist(releases: list[str]) -> None:
    """The latest release passed this test, so its public names include the names of all earlier releases."""
    current = read_public_surface(ROOT)
    for release in releases:
        old = read_public_surface(release_or_skip(release))
        # No manual has shown this method, or its class.
        old["python"].pop("raftdoc.client.cursor.QueryOptions.resolve_id_alias", None)
        assert (old["version"], list(breaking_changes(old, current))) == (release, [])


def test_removed_and_newly_required_parameters_count_as_breaking_changes() -> None:
    old = {"python": {"f": {"a": False, "b": False}, "g": {}}, "flags": ["-x"], "routes": ["/"], "error codes": ["e"]}
    new = old | {"python": {"f": {"b": True, "c": False}}, "flags": []}
    assert list(breaking_changes(old, new)) == ["g is gone", "-x is gone", "f has lost a", "f now requires b"]
