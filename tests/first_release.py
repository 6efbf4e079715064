"""The package as it was first released, to run beside that of today."""

from __future__ import annotations

import io
import subprocess
import zipfile
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]
FIRST_RELEASE: Final = "865c4eb"


class Missing(Exception):
    """The commit of the first release is not in this clone."""


def unpack_first_release(place: Path) -> Path:
    """Return a directory with the first release's package, made in `place`.

    Raises:
        Missing: it cannot be had here.
    """
    command = ["git", "-C", str(ROOT), "archive", "--format=zip", FIRST_RELEASE, "raftdoc"]
    try:
        archive = subprocess.run(command, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError) as error:
        raise Missing(f"commit {FIRST_RELEASE} is not in this clone: {error}") from error
    target = place / "first-release"
    with zipfile.ZipFile(io.BytesIO(archive)) as files:
        files.extractall(target)
    return target
