"""The linter, the formatter and the type checker are part of the test suite."""

from __future__ import annotations

import shutil
import subprocess
import sys

import pytest

from .source_tree import LINUX_ONLY_MODULE, REPOSITORY, sources

SYSTEM_LIBRARIES = (
    "ctypes|errno|fcntl|mmap|multiprocessing|os|resource|select|shutil|signal|socket|stat|subprocess|time"
)
SYSTEM_IMPORT = rf"(?m)^ *(import|from) ({SYSTEM_LIBRARIES})\b"


def _run(*command: str) -> None:
    run = subprocess.run([sys.executable, "-m", *command], cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr


def test_ruff_check_passes() -> None:
    _run("ruff", "check", ".")


def test_ruff_format_check_passes() -> None:
    _run("ruff", "format", "--check", ".")


@pytest.mark.extended
@pytest.mark.timeout(600)  # The first run has no cache and parses every library.
def test_mypy_strict_passes() -> None:
    _run("mypy")


@pytest.mark.extended
@pytest.mark.parametrize("platform", ["darwin", "win32"])
@pytest.mark.extended_cases(1)
def test_modules_use_only_names_that_other_systems_have(platform: str) -> None:
    """The short version of the next test: it checks only the modules that import a system-dependent library."""
    users = [source.name for source in sources("raftdoc", containing=SYSTEM_IMPORT) if source.name != LINUX_ONLY_MODULE]
    options = f"--platform={platform}", f"--cache-dir=.mypy_cache/{platform}-short", "--follow-imports=skip"
    command = [sys.executable, "-m", "mypy", *options, *users]
    run = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    *findings, summary = run.stdout.splitlines()
    # The other findings come from the skipped modules, whose names have no types here.
    assert [line for line in findings if line.endswith(("[attr-defined]", "[name-defined]", "[call-arg]"))] == []
    assert summary.endswith(("source files", "source files)")), run.stdout + run.stderr


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("platform", ["darwin", "win32"])
def test_mypy_strict_passes_for_other_systems(platform: str) -> None:
    command = [sys.executable, "-m", "mypy", f"--platform={platform}", f"--cache-dir=.mypy_cache/{platform}", "raftdoc"]
    run = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    *findings, summary = run.stdout.splitlines()
    # mypy also follows the import of a module that is loaded only on Linux.
    assert [line for line in findings if not line.startswith(LINUX_ONLY_MODULE)] == []
    assert summary.endswith(("source files", "source files)")), run.stdout + run.stderr


@pytest.mark.skipif(not shutil.which("actionlint"), reason="actionlint is not installed")
def test_actionlint_passes() -> None:
    workflows = sorted((REPOSITORY / ".github/workflows").iterdir())
    run = subprocess.run(["actionlint", *workflows], capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
