"""Both distributions install outside the checkout, and neither looks for the other in a registry.

These tests build the last commit, and download the dependencies from the configured package index.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

import raftdoc
from raftdoc.testing import LocalCluster
from tests.support.releases import COMMITS, ROOT, release_or_skip

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(900)]

GIT_URL = f"git+{ROOT.as_uri()}"
SUBDIRECTORY = "#subdirectory=distributions/client"
USE_CLUSTER = """
import dataclasses, pathlib, sys, uuid, raftdoc

@dataclasses.dataclass
class Order:
    id: str
    qty: int

def restock(transaction):
    transaction["orders"].update_one({"_id": "1"}, {"$inc": {"qty": 1}})
    return transaction["orders"].count_documents({"qty": 3})

pathlib.Path("migrations").mkdir(exist_ok=True)
pathlib.Path("migrations/1_index.py").write_text("def up(db): db['orders'].create_index('qty')")
with raftdoc.Client(sys.argv[1:]) as client:
    shop = client.create_database(uuid.uuid4().hex)
    assert raftdoc.migrate(shop, "migrations") == ["1_index"]
    shop.collection("orders", Order).insert_one(Order("1", 2))
    assert shop.transaction(restock) == 1
    assert shop.collection("orders", Order).get("1") == Order("1", 3)
"""
USE_FOLDER = """
import raftdoc
with raftdoc.open("data") as client:
    notes = client.create_database("notes")["notes"]
    notes.insert_one({})
    print(raftdoc.__version__, notes.count_documents({}))
"""


class Environment:
    """A new virtual environment. Its programs run in its own folder, where they cannot import the checkout."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
        self._python = folder / "bin" / "python"

    def run(self, *arguments: str | Path) -> str:
        return subprocess.check_output([self._python, "-I", *arguments], cwd=self.folder, text=True)

    def pip(self, *arguments: str | Path) -> str:
        command = [sys.executable, "-m", "pip", "--python", self._python, "--disable-pip-version-check", *arguments]
        return subprocess.check_output(command, cwd=self.folder, text=True)

    def install(self, *arguments: str | Path) -> None:
        self.pip("install", "--quiet", "--no-compile", *arguments)

    def build_wheel(self, requirement: str) -> Path:
        self.pip("wheel", "--quiet", "--no-deps", "--wheel-dir", "wheels", requirement)
        (wheel,) = (self.folder / "wheels").iterdir()
        return wheel

    def list_packages(self) -> set[str]:
        return {each["name"] for each in json.loads(self.pip("list", "--format=json"))}


@pytest.fixture
def environment(tmp_path: Path) -> Environment:
    pytest.importorskip("pip")
    # This also skips the test where the sources are not a git clone.
    release_or_skip("0.6.0")
    return Environment(tmp_path / "environment")


@pytest.mark.parametrize("source", ["wheel", "git"])
def test_client_installs_as_four_packages_and_uses_a_cluster(
    environment: Environment, raftdoc_node: LocalCluster, source: str
) -> None:
    requirement = f"raftdoc-client @ {GIT_URL}{SUBDIRECTORY}"
    environment.install(environment.build_wheel(requirement) if source == "wheel" else requirement)
    assert environment.list_packages() == {"raftdoc-client", "orjson", "xxhash", "zstandard"}
    assert any(environment.folder.glob("lib/*/site-packages/raftdoc/py.typed"))
    environment.run("-c", USE_CLUSTER, *raftdoc_node.urls)


def test_server_installs_from_a_wheel_over_the_client(environment: Environment) -> None:
    environment.install(f"raftdoc-client @ {GIT_URL}{SUBDIRECTORY}")
    environment.install(environment.build_wheel(f"raftdoc @ {GIT_URL}"))
    assert environment.run("-c", USE_FOLDER).split() == [raftdoc.__version__, "1"]


def test_server_from_a_git_url_upgrades_the_last_release(environment: Environment) -> None:
    environment.install(f"raftdoc @ {GIT_URL}@{COMMITS['0.6.0']}")
    assert environment.run("-c", USE_FOLDER).split() == ["0.6.0", "1"]
    environment.install("--upgrade", f"raftdoc @ {GIT_URL}")
    assert "raftdoc-client" not in environment.list_packages()
    assert environment.run("-c", USE_FOLDER).split() == [raftdoc.__version__, "2"]
    assert raftdoc.__version__ in environment.run(environment.folder / "bin" / "raftdoc", "--version")
