"""The specification tests that pymongo brings, against a node of ours: what fails is what the manual says is not there.

They lie beside the repository as a script, which installs them from the package registry.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cli.dev_process import free_port

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(600)]

REPOSITORY = Path(__file__).resolve().parents[2]
SCRIPT = next(
    (
        found
        for above in REPOSITORY.parents
        if (found := above / "shared" / "conformance" / "pymongo_unified.sh").exists()
    ),
    None,
)
VERSION = "4.20.3"
MODULE = "test_crud_unified"
BUILD_TOOLS = ("hatchling", "hatch-requirements-txt", "setuptools>=77")

NOT_THERE = {
    r"dollar-prefixed|DBRef-like": 20,  # names that begin with $
    r"_id_with_type_null": 7,
    r"on_views": 1,
}
"""What docs/reference/mongodb.md says is not there, as these tests call it, and how many of them fail for it."""


@pytest.fixture
def port() -> Iterator[int]:
    """Return the port of the first of three nodes that fail on demand."""
    port = free_port(3)
    command = [sys.executable, "-m", "tests.gateway.judged", str(port)]
    with subprocess.Popen(command, cwd=REPOSITORY, stdout=subprocess.PIPE, text=True) as node:
        try:
            assert node.stdout is not None
            assert "serving" in node.stdout.readline()
            yield port
        finally:
            node.kill()


def prepared(home: Path) -> dict[str, str]:
    """Give pymongo's tests an environment of their own; return the variables of the script that fills it.

    The script downloads the source of pymongo, for its tests. pip would first build the build tools from their sources,
    which takes minutes, so it gets them as wheels.
    """
    environment = os.environ | {
        "JUDGE_HOME": str(home),
        "LIMIT": "400",
        # Only the tests of the source are used, so its C code is not compiled.
        "NO_EXT": "1",
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "PIP_COMPILE": "false",
        # In spite of the name, false switches the isolation off.
        "PIP_NO_BUILD_ISOLATION": "false",
    }
    environment.pop("PYTHONPATH", None)
    subprocess.run([sys.executable, "-m", "venv", home / "venv"], env=environment, check=True)
    install = [home / "venv" / "bin" / "pip", "install", "--quiet", *BUILD_TOOLS]
    run = subprocess.run(install, env=environment, capture_output=True, text=True, check=False)
    if run.returncode:
        pytest.skip(f"the specification tests cannot be installed: {run.stderr[-500:]}")
    return environment


def test_crud_is_as_the_drivers_expect_it(port: int, tmp_path: Path) -> None:
    if SCRIPT is None:
        pytest.skip("the script of the specification tests (shared/conformance/pymongo_unified.sh) is not there")
    environment = prepared(tmp_path / "judge")
    run = subprocess.run(
        [SCRIPT, str(port), VERSION, MODULE], env=environment, capture_output=True, text=True, check=False, timeout=550
    )
    found = tmp_path / "judge" / "out" / f"{MODULE}.txt"
    if not found.exists():
        pytest.skip(f"the specification tests cannot be installed: {run.stderr[-500:]}")
    text = found.read_text()
    assert re.search(r"\d+ passed", text), text[-1000:]
    failed = re.findall(r"^FAILED [^:]+::(\S+)", text, re.MULTILINE)
    known = Counter(next((reason for reason in NOT_THERE if re.search(reason, name)), name) for name in failed)
    assert known == NOT_THERE, "what passes now must leave the list, here and in the manual"
