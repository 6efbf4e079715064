"""What was released stays usable: the data that it wrote, and the names that programs use.

The programs that check it, and the data, are not in the repository. Without them, these tests are skipped.
"""

from __future__ import annotations

import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

COMPAT = Path(__file__).resolve().parents[2].parent / "shared" / "compat"
RELEASES = sorted(path for path in COMPAT.glob("*") if path.is_dir() and path.name != "__pycache__")

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(not RELEASES, reason=f"there is no data of released versions at {COMPAT}"),
]

WITHOUT_FILTERS = """
import os, runpy, sys, tarfile
extract = tarfile.TarFile.extractall
tarfile.TarFile.extractall = lambda archive, path, filter: extract(archive, path)
sys.argv.pop(0)
sys.path[0] = os.path.dirname(sys.argv[0])
runpy.run_path(sys.argv[0], run_name="__main__")
"""
"""Runs a program that unpacks its own archives with a filter, which Python has only from 3.11.4 on."""
PYTHON = [sys.executable] if hasattr(tarfile, "data_filter") else [sys.executable, "-c", WITHOUT_FILTERS]


def run(program: str, *arguments: str) -> str:
    """Return what a program of the folder says that it found, and its exit code."""
    command = [*PYTHON, str(COMPAT / program), *arguments]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=280, check=False)
    return f"{ended.stdout}{ended.stderr}exit code {ended.returncode}"


@pytest.mark.processes
@pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.name)
def test_data_that_a_released_version_wrote_is_whole(release: Path) -> None:
    assert run("check_data.py", str(release / "data")).endswith("are whole\nexit code 0")


@pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.name)
def test_a_program_that_was_written_against_a_released_version_keeps_working(release: Path) -> None:
    assert run("surface.py", "check", str(release / "surface.json")).endswith("is there\nexit code 0")
