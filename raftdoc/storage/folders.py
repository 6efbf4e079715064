"""Makes names durable in the folders that users choose. The fsync of a file does not cover its name."""

from __future__ import annotations

import errno
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def naming(path: Path) -> Iterator[None]:
    """Give a path to an error that has none. The system names no file that is open already."""
    try:
        yield
    except OSError as error:
        if error.filename is None:
            raise OSError(error.errno, error.strerror or str(error), str(path)) from error
        raise


def sync_folder(folder: Path) -> None:
    """Make the names in a folder durable, as far as its file system can.

    Source: fsync(2), EINVAL. Some shares are like this, and write names at once or when they want to.
    """
    try:
        file = os.open(folder, os.O_RDONLY)
    except PermissionError:
        # A user who may write to a folder, but not read it, cannot sync it.
        return
    try:
        with naming(folder):
            os.fsync(file)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
    finally:
        os.close(file)


def mode_of(path: Path) -> int:
    """Return the mode of what a path leads to; 0: it leads nowhere.

    Raises:
        OSError: a right is missing, or the disk fails. From Python 3.14 on, `exists` and `is_file` return False then.
    """
    try:
        return path.stat().st_mode
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
            raise
        return 0


def link_fault(path: Path) -> str | None:
    """Return what to say if a path is a link that leads nowhere, as when its disk is not mounted."""
    if path.is_symlink() and not mode_of(path):
        return f"{path} is a link to {path.readlink()}, which does not exist"
    return None


def check_links(folder: Path) -> None:
    """Raise FileNotFoundError if a link on the way to a folder leads nowhere. Of that, mkdir says "File exists"."""
    for each in (folder, *folder.parents):
        if fault := link_fault(each):
            raise FileNotFoundError(fault)


def make_folder(folder: Path, mode: int = 0o777) -> None:
    """Create a folder and those above it, if they are missing. Their names are durable on return."""
    missing = [each for each in (folder, *folder.parents) if not each.exists()]
    folder.mkdir(mode, parents=True, exist_ok=True)
    for each in missing:
        sync_folder(each.parent)


def write_private_file(file: Path, text: str) -> None:
    """Create or replace a file that only its owner can read. It appears whole, and is durable on return."""
    descriptor, name = tempfile.mkstemp(dir=file.parent, prefix=f"{file.name}.")
    try:
        with naming(file), os.fdopen(descriptor, "w", encoding="utf-8") as new:
            new.write(text)
            new.flush()
            os.fsync(descriptor)
        Path(name).replace(file)
    except OSError:
        Path(name).unlink(missing_ok=True)
        raise
    sync_folder(file.parent)
