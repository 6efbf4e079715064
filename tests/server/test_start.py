"""What a node has done when it is ready. `raftdoc.open` waits for all of it, and so do clients after a failure."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from raftdoc.server.late_imports import LATE_MODULES

pytestmark = [pytest.mark.processes, pytest.mark.extended]

PROGRAM = """
import json, os, socket, sys
from pathlib import Path

compiled = []
sys.addaudithook(lambda event, arguments: event == "compile" and compiled.append(arguments[1]))

from raftdoc.server import embedded

class Reporting(embedded.Programs):
    async def on_ready(self, runtime):
        report = {"ready": [*sys.modules], "compiled": compiled.count("<string>")}
        await super().on_ready(runtime)
        print(json.dumps({**report, "later": [*sys.modules]}), flush=True)
        self.end(0)

ours, theirs = socket.socketpair()
os.dup2(theirs.fileno(), sys.stdin.fileno())
embedded.Programs = Reporting
embedded.main(Path(sys.argv[1], "data"), Path(sys.argv[1]))
"""


@pytest.fixture(scope="module")
def start() -> Any:
    with TemporaryDirectory() as folder:
        return json.loads(subprocess.check_output([sys.executable, "-c", PROGRAM, folder], stdin=subprocess.DEVNULL))


def test_the_node_of_a_folder_is_ready_before_it_has_the_late_modules(start: Any) -> None:
    assert {*LATE_MODULES, "raftdoc.query.stages.plain", "zoneinfo"}.isdisjoint(start["ready"])


def test_it_then_loads_all_of_the_query_language(start: Any) -> None:
    root = Path(__file__).parents[2]
    paths = [path.relative_to(root).with_suffix("") for path in (root / "raftdoc/query").rglob("[a-z]*.py")]
    assert {".".join(path.parts) for path in paths} - set(start["later"]) == set()


def test_a_node_compiles_the_methods_of_few_classes_at_its_start(start: Any) -> None:
    """With `NamedTuple` and `dataclass` of the standard library, and not of `raftdoc.deferred`, it takes over 2,000."""
    assert start["compiled"] < 500
