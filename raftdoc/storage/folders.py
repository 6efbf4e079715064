"""Makes names durable in the folders that users choose. The fsync of a file does not cover its name."""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from pathlib import Path


def sync_folder(folder: Path) -> None:
    """Make the names in a folder durable, as far as its file system can.

    Source: fsync(2), EINVAL. Some shares are like this, and write names at once or when they want to.
    """
    file = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(file)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
    finally:
        os.close(file)


def make_folder(folder: Path, mode: int = 0o777) -> None:
    """Create a folder and those above it, if they are missing. Their names are durable on return."""
    missing = [each for each in (folder, *folder.parents) if not each.exists()]
    folder.mkdir(mode, parents=True, exist_ok=True)
    for each in missing:
        # A user who may write to a folder, but not read it, cannot sync it.
        with suppress(PermissionError):
            sync_folder(each.parent)
