"""Files survive the loss of a node during their upload, and are compatible with GridFS."""

from __future__ import annotations

import io
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import gridfs
import pytest
from pymongo import MongoClient

from raftdoc.client.blocking import Client
from raftdoc.client.options import ClientOptions
from tests.cli.dev_process import DevProcess, reserve_ports, wait_for_leader
from tests.support.long import long_case

pytestmark = [pytest.mark.extended, pytest.mark.processes]
CONTENT = bytes(range(251)) * 40_000


@pytest.fixture(scope="module")
def dev() -> Iterator[DevProcess]:
    # A node rejects writes when its disk stalls for half this timeout, which can happen on a busy machine.
    patient = {"RAFTDOC_ELECTION_TIMEOUT_MS": "3000"}
    with DevProcess("--ephemeral", "--mongo", str(reserve_ports(3)), **patient) as dev:
        dev.wait_until_ready()
        yield dev


@pytest.fixture(scope="module")
def mongo(dev: DevProcess) -> Iterator[MongoClient[Any]]:
    uri = re.search(r"mongodb://\S+", dev.stdout)
    assert uri is not None
    client: MongoClient[Any] = MongoClient(uri[0])
    yield client
    client.close()


@pytest.mark.parametrize("options", [long_case({}), {"parts": 3}], ids=["one part", "parts"])
def test_gridfs_drivers_and_http_clients_share_the_same_files(
    dev: DevProcess, mongo: MongoClient[Any], options: dict[str, Any]
) -> None:
    with Client(dev.urls) as client:
        name = f"shared{len(options)}"
        shop = client.create_database(name, options)
        shop.upload("a/film", CONTENT, content_type="video/mp4")
        driver = gridfs.GridFS(mongo[name])
        found = driver.get_last_version("a/film")
        assert (found.read(), found.metadata["contentType"]) == (CONTENT, "video/mp4")
        driver.put(CONTENT[::-1], filename="a/film")
        driver.put(b"text", filename="note.txt")
        assert shop.download("a/film").read() == CONTENT[::-1]
        assert [(info.name, info.length) for info in shop.files()] == [("a/film", len(CONTENT)), ("note.txt", 4)]
        shop.upload("a/film", b"new")
        assert [version.read() for version in driver.find({"filename": "a/film"})] == [b"new"]


def test_files_are_in_backups(dev: DevProcess, tmp_path: Path) -> None:
    with Client(dev.urls) as client:
        client.create_database("kept").upload("a/film", CONTENT)
        for command in (["create"], ["restore", "--as", "again"]):
            line = [sys.executable, "-m", "raftdoc", "backup", *command, "--url", dev.urls[0], "kept", str(tmp_path)]
            subprocess.run(line, check=True, capture_output=True, timeout=100)
        assert client.database("again").download("a/film").read() == CONTENT


class ProcessKillingStream(io.BytesIO):
    """A stream that kills the process `pid` once half of the content has been read."""

    pid = 0

    def read(self, size: int | None = -1, /) -> bytes:
        if self.pid and self.tell() > len(CONTENT) // 2:
            os.kill(self.pid, signal.SIGKILL)
            self.pid = 0
        return super().read(size)


@pytest.mark.long
@pytest.mark.parametrize("through", ["the leader", long_case("another node")])
def test_an_upload_arrives_whole_although_the_leader_is_killed(through: str) -> None:
    with DevProcess("--ephemeral", RAFTDOC_ELECTION_TIMEOUT_MS="3000") as dev:
        dev.wait_until_ready()
        with Client(dev.urls) as client:
            client.create_database("shop").upload("film", b"old")
        leader = wait_for_leader(dev.urls[0], "shop")
        place = int(leader[1:]) - 1
        urls = dev.urls if through == "the leader" else [url for url in dev.urls if url != dev.urls[place]]
        content = ProcessKillingStream(CONTENT)
        content.pid = dev.pids()[leader]
        with Client(urls, ClientOptions(discover=through == "the leader")) as client:
            shop = client.database("shop")
            info = shop.with_options(timeout_s=30).upload("film", content)
            assert content.pid == 0
            assert shop.download("film").read() == CONTENT
            assert (shop["fs.files"].count_documents(), shop.file_info("film")) == (1, info)
