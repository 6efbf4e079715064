"""Extracts earlier releases of the package from git, to run them alongside the current code."""

from __future__ import annotations

import io
import subprocess
import zipfile
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import pytest

ROOT: Final = Path(__file__).resolve().parents[2]
CACHE: Final = ROOT / ".pytest_cache" / "releases"
COMMITS: Final = {
    "0.1.0": "865c4eb",
    "0.2.0": "9fc0d1c",
    "0.3.0": "7a1b0e59",
    "0.4.0": "4f281662",
    "0.5.0": "d8249929",
    "0.6.0": "567b324d",
}


class ReleaseNotFound(Exception):
    """The commit of a release is not in this clone."""


def unpack_release(version: str) -> Path:
    """Return a directory that has the package of a release. All tests share it, so do not modify it.

    It is kept between runs, because compiling a release takes longer than most of the tests that use one.

    Raises:
        ReleaseNotFound: the release's commit is not available.
    """
    target = CACHE / COMMITS[version]
    if target.exists():
        return target
    command = ["git", "-C", str(ROOT), "archive", "--format=zip", COMMITS[version], "raftdoc"]
    try:
        archive = subprocess.run(command, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError) as error:
        raise ReleaseNotFound(f"commit {COMMITS[version]} is not in this clone: {error}") from error
    CACHE.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=CACHE) as folder, zipfile.ZipFile(io.BytesIO(archive)) as files:
        files.extractall(Path(folder, "release"))
        try:
            Path(folder, "release").rename(target)
        except OSError:
            # Another worker may have been faster.
            if not target.exists():
                raise
    return target


def release_or_skip(version: str) -> Path:
    """Call `unpack_release`, and skip the test if the release is not available."""
    try:
        return unpack_release(version)
    except ReleaseNotFound as error:
        pytest.skip(str(error))
