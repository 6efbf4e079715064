"""A child process runs the same raftdoc package as its parent, regardless of the working directory."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import raftdoc
from raftdoc.platform.child_processes import RUNTIME_VARIABLES, minimal_environment

PACKAGE = Path(raftdoc.__file__).parent
ASK = """
import subprocess
from raftdoc.platform.child_processes import own_command
subprocess.run([*own_command(), "--version"], check=True)
"""


def child_version_in(folder: Path) -> str:
    run = subprocess.run([sys.executable, "-P", "-c", ASK], cwd=folder, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stderr
    return run.stdout.strip()


def test_directory_named_raftdoc_does_not_shadow_the_package(tmp_path: Path) -> None:
    """This is the situation in the parent directory of a git checkout."""
    (tmp_path / "raftdoc").mkdir()
    assert child_version_in(tmp_path) == f"raftdoc {raftdoc.__version__}"


def test_child_starts_even_if_the_working_directory_was_deleted(tmp_path: Path) -> None:
    """A node runs for a long time, and repeatedly starts the process that writes its backups."""
    folder = tmp_path / "gone"
    folder.mkdir()
    leave = f"import os\nos.rmdir({str(folder)!r})"
    run = subprocess.run(
        [sys.executable, "-P", "-c", leave + ASK], cwd=folder, capture_output=True, text=True, check=False
    )
    assert (run.stdout.strip(), run.stderr) == (f"raftdoc {raftdoc.__version__}", "")


def test_uninstalled_checkout_starts_its_own_copy_of_the_package(tmp_path: Path) -> None:
    copy = tmp_path / "raftdoc"
    shutil.copytree(PACKAGE / "platform", copy / "platform")
    (copy / "__init__.py").touch()
    (copy / "__main__.py").write_text("print('the copy')", encoding="utf-8")
    run = subprocess.run([sys.executable, "-c", ASK], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (run.stdout.strip(), run.stderr) == ("the copy", "")


def test_minimal_environment_has_no_variable_that_only_begins_like_a_listed_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("LANG", "C.UTF-8")
    for name in ("LANGSMITH_API_KEY", "LD_SDK_KEY", "PYTHON_TOKEN", *(f"{each}_KEY" for each in RUNTIME_VARIABLES)):
        monkeypatch.setenv(name, "secret")
    assert minimal_environment()["LANG"] == "C.UTF-8"
    assert "secret" not in minimal_environment().values()
