"""Writes files and folders. They get their names when they are complete; otherwise they do not appear."""

from __future__ import annotations

import bz2
import errno
import fcntl
import gzip
import lzma
import os
import shutil
import stat
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, Final, cast

import orjson
import zstandard

from raftdoc.storage.folders import sync_folder
from raftdoc.tools.console import give_up_output, require_output
from raftdoc.tools.transfer.files.bad_file import BadFile
from raftdoc.tools.transfer.files.columnar import write_parquet
from raftdoc.tools.transfer.files.names import SEPARATORS, STANDARD, behind_links, is_device
from raftdoc.tools.transfer.files.table_output import write_table

NAME_BYTES_MAX: Final = 255
"""The longest name of a file on most file systems."""
NO_LOCKS: Final = frozenset({errno.ENOLCK, errno.EOPNOTSUPP, errno.ENOSYS})
"""The errors of file systems without locks, such as some network ones."""


def beside(path: Path, ending: str) -> Path:
    """Return the path of a file until it is complete: in the same folder, with a name that is not too long."""
    name = os.fsencode(path.name)[: NAME_BYTES_MAX - len(ending)].decode(sys.getfilesystemencoding(), "ignore")
    return path.with_name(name + ending)


def keep_permissions(target: Path, part: IO[bytes]) -> None:
    """Give a file the permissions of the one that it will replace: that one may be private."""
    # There may be none, and some file systems have no permissions.
    with suppress(OSError):
        # A command that continues after an interruption has to write to it again.
        _copy_permissions(target.stat(), part.fileno(), stat.S_IWUSR)


def keep_owner(target: Path, descriptor: int) -> None:
    """Give a complete file or folder to the owner of the one that it will replace. Only root can do that.

    Safety: if the owner got it earlier, the owner could put links where root still writes.
    """
    with suppress(OSError):
        os.fchown(descriptor, target.stat().st_uid, -1)


@contextmanager
def _opened(path: Path) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _keep_folder_permissions(target: Path, part: Path) -> None:
    """Do `keep_permissions` for a folder. Its files get its group if those of the old one would."""
    with suppress(OSError), _opened(part) as descriptor:
        old = target.stat()
        _copy_permissions(old, descriptor, stat.S_IRWXU | old.st_mode & (stat.S_ISGID | stat.S_ISVTX))


def _copy_permissions(old: os.stat_result, descriptor: int, added: int) -> None:
    with suppress(OSError):
        os.fchown(descriptor, -1, old.st_gid)
    mode = old.st_mode & 0o777 | added
    if os.fstat(descriptor).st_gid != old.st_gid:
        # This user is not in the old group. The new one gets no more than all others had.
        mode &= ~stat.S_IRWXG | (mode & stat.S_IRWXO) << 3
    os.fchmod(descriptor, mode)


@contextmanager
def open_output(name: str) -> Iterator[IO[bytes]]:
    """Open a file for writing, compressed as its name says. It gets its name when it is complete and durable; otherwise
    it does not appear."""
    if name == STANDARD:
        require_output()
        try:
            yield sys.stdout.buffer
            sys.stdout.buffer.flush()
        except OSError:
            give_up_output()
            raise
        return
    if is_device(Path(name)):
        with Path(name).open("wb") as raw, _compressed(raw, name.lower()) as file:
            yield file
        return
    # Behind a link, the file is replaced, and not the link.
    target = behind_links(Path(name))
    part = beside(target, ".part")
    with open_alone(part) as stored:
        try:
            # What was left of a killed export is overwritten.
            stored.truncate()
            keep_permissions(target, stored)
            with _compressed(stored, name.lower()) as file:
                yield file
            stored.flush()
            keep_owner(target, stored.fileno())
            os.fsync(stored.fileno())
            part.rename(target)
        except BaseException:
            # Not in a `finally`: when the file has its name, another command may be writing the next `.part`.
            part.unlink(missing_ok=True)
            raise
    sync_folder(target.parent)


def open_alone(path: Path) -> IO[bytes]:
    """Open a file that no other command is writing. Its content stays.

    Raises:
        BadFile: another command is writing it: both would end up in one file.
    """
    while True:
        # Safety: the file behind a link would be overwritten, and get another owner.
        raw = cast("IO[bytes]", os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o666), "wb"))
        try:
            _lock(raw)
            if os.path.samestat(os.fstat(raw.fileno()), path.stat()):
                return raw
            raw.close()
        except FileNotFoundError:
            # The other command has just ended, and its file has its name.
            raw.close()
        except BlockingIOError:
            raw.close()
            raise BadFile(f"another command is writing {path}: choose another name, or wait for its end") from None


def _lock(file: IO[bytes]) -> None:
    """Keep others from writing a file until it is closed.

    Raises:
        BlockingIOError: another process is writing it.
    """
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno not in NO_LOCKS:
            raise


@contextmanager
def open_folder(name: str) -> Iterator[Path]:
    """Make a folder for the caller's files. It appears under its name when all are whole and durable, or not at all.

    Raises:
        BadFile: there is something already that would be lost, or that cannot be replaced.
        OSError: the folder cannot be made.
    """
    target = behind_links(Path(name))
    if target.exists() and (not target.is_dir() or any(target.iterdir())):
        raise BadFile(f"{name} is there already: choose another name, or delete it")
    if kind := _irreplaceable(target):
        inner = os.path.join(name, "export/")
        raise BadFile(f"{name} is {kind}, which an export cannot replace: name a new folder in it, such as {inner}")
    part = beside(target, ".part")
    try:
        part.mkdir()
    except FileExistsError:
        raise BadFile(f"{part} is there: another export is writing it, or one was killed; then delete it") from None
    try:
        _keep_folder_permissions(target, part)
        yield part
        for path in part.iterdir():
            with _opened(path) as descriptor:
                keep_owner(target, descriptor)
                os.fsync(descriptor)
        with _opened(part) as descriptor:
            keep_owner(target, descriptor)
        sync_folder(part)
        part.rename(target)
    except BaseException:
        # Not in a `finally`: when the folder has its name, another command may be filling the next `.part`.
        shutil.rmtree(part, ignore_errors=True)
        raise
    sync_folder(target.parent)


def _irreplaceable(folder: Path) -> str | None:
    """Return what a folder is, if no other one may replace it.

    Source: rename(2). A mount point gives EBUSY. A shell stays in the folder that was replaced, and sees no files.
    """
    with suppress(OSError):
        if folder.samefile("."):
            return "the current folder"
    return "a mount point" if os.path.ismount(folder) else None


@contextmanager
def _compressed(raw: IO[bytes], name: str) -> Iterator[IO[bytes]]:
    if name.endswith(".gz"):
        with gzip.open(raw, "wb") as inner:
            yield cast("IO[bytes]", inner)
    elif name.endswith(".zst"):
        with zstandard.ZstdCompressor(write_checksum=True).stream_writer(raw, closefd=False) as writer:
            yield cast("IO[bytes]", writer)
    elif name.endswith((".bz2", ".xz")):
        with bz2.open(raw, "wb") if name.endswith(".bz2") else lzma.open(raw, "wb") as packed:
            yield cast("IO[bytes]", packed)
    else:
        yield raw


def write_documents(
    file: IO[bytes],
    kind: str,
    documents: Iterable[dict[str, Any]],
    fields: Sequence[str] | None,
    *,
    plain: bool = False,
    verbatim: bool = False,
) -> int:
    """Write documents; return how many. A table has the columns `fields`, which it needs; for `plain` and
    `verbatim`, see `write_table`."""
    match kind:
        case "ndjson":
            return _write_ndjson(file, documents)
        case "json":
            return _write_array(file, documents)
        case "parquet":
            return write_parquet(file, documents)
        case _:
            assert fields, "a table needs its columns"
            columns = [name.split(".") for name in fields]
            return write_table(file, documents, columns, SEPARATORS[kind], plain=plain, verbatim=verbatim)


def _write_ndjson(file: IO[bytes], documents: Iterable[dict[str, Any]]) -> int:
    count = 0
    for document in documents:
        file.write(orjson.dumps(document, option=orjson.OPT_APPEND_NEWLINE))
        count += 1
    return count


def _write_array(file: IO[bytes], documents: Iterable[dict[str, Any]]) -> int:
    count = 0
    file.write(b"[")
    for document in documents:
        file.write((b",\n" if count else b"\n") + orjson.dumps(document))
        count += 1
    file.write(b"\n]\n")
    return count
