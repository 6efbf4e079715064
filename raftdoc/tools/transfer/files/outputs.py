"""Writes files and folders atomically: each is renamed to its final name only when it is complete."""

from __future__ import annotations

import bz2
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

from raftdoc.platform.current import system
from raftdoc.platform.new_folders import LOCKS_UNSUPPORTED_ERRNOS, NAME_LENGTH_MAX
from raftdoc.storage.folders import sync_folder
from raftdoc.tools.console import discard_output, require_output
from raftdoc.tools.transfer.files.bad_file import BadFile
from raftdoc.tools.transfer.files.columnar import write_parquet
from raftdoc.tools.transfer.files.names import SEPARATORS, STDIO_NAME, is_device, resolve_symlinks
from raftdoc.tools.transfer.files.table_output import write_table

PRIVATE_MODE: Final = 0o600
"""The cluster's access control ends at the file, and the usual umask would let every user of the machine read it."""


def sibling_path(path: Path, ending: str) -> Path:
    """Return `path` with `ending` appended, for a temporary file. The name is truncated to fit if needed."""
    name = os.fsencode(path.name)[: NAME_LENGTH_MAX - len(ending)].decode(sys.getfilesystemencoding(), "ignore")
    return path.with_name(name + ending)


def preserve_permissions(target: Path, part: IO[bytes]) -> None:
    """Give `part` the permissions of `target`, which it will replace and which may be private."""
    # The target may not exist, and some file systems do not support permissions.
    with suppress(OSError):
        # Keep the file writable: a command that resumes after an interruption must write to it again.
        system.copy_permissions(target, part.fileno(), stat.S_IWUSR)


def preserve_owner(target: Path, descriptor: int) -> None:
    """Give a completed file or folder the owner of the `target` that it will replace. Requires root.

    Safety: if ownership changed earlier, the owner could plant symlinks where root is still writing.
    """
    with suppress(OSError):
        system.change_owner(descriptor, target.stat().st_uid, -1)


@contextmanager
def _open_descriptor(path: Path) -> Iterator[int]:
    descriptor = system.open_file(path, system.sync_flags, follow_symlinks=False)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _preserve_sharing(target: Path, part: Path) -> bool:
    """Give `part` the permissions of the folder `target` if its setgid bit shows that it is meant for a group.

    Return whether it is. The permissions of any other folder may just come from the umask.
    """
    with suppress(OSError), _open_descriptor(part) as descriptor:
        if (mode := target.stat().st_mode) & stat.S_ISGID:
            system.copy_permissions(target, descriptor, stat.S_IRWXU | mode & (stat.S_ISGID | stat.S_ISVTX))
            return True
    return False


@contextmanager
def open_output(name: str, mode: int = PRIVATE_MODE) -> Iterator[IO[bytes]]:
    """Open a file for writing, compressed according to its extension.

    The file appears under its final name only when it is complete and synced to disk. It has `mode`, unless it
    replaces a file.
    """
    if name == STDIO_NAME:
        require_output()
        try:
            yield sys.stdout.buffer
            sys.stdout.buffer.flush()
        except OSError:
            discard_output()
            raise
        return
    if is_device(Path(name)):
        with Path(name).open("wb") as raw, _wrap_with_compression(raw, name.lower()) as file:
            yield file
        return
    # If the name is a symlink, replace its target, not the link.
    target = resolve_symlinks(Path(name))
    part = sibling_path(target, ".part")
    with open_exclusive(part, mode) as stored:
        try:
            # Overwrite anything left by an export that was killed.
            stored.truncate()
            preserve_permissions(target, stored)
            with _wrap_with_compression(stored, name.lower()) as file:
                yield file
            stored.flush()
            preserve_owner(target, stored.fileno())
            system.sync(stored.fileno())
            system.replace(part, target)
        except BaseException:
            # Not in a `finally`: after the rename, another command may already be writing a new `.part` file.
            part.unlink(missing_ok=True)
            raise
    sync_folder(target.parent)


def open_exclusive(path: Path, mode: int = PRIVATE_MODE) -> IO[bytes]:
    """Open a file for writing with an exclusive lock, without truncating it.

    Raises:
        BadFile: another command is writing the file, so the two outputs would be mixed.
    """
    while True:
        try:
            raw = cast("IO[bytes]", os.fdopen(_open_locked_if_supported(path, mode), "wb"))
        except BlockingIOError:
            raise BadFile(f"another command is writing {path}: choose another name, or wait for its end") from None
        # If the path is no longer this file, the other command has just finished and renamed it. Try again.
        with suppress(FileNotFoundError):
            if os.path.samestat(os.fstat(raw.fileno()), path.stat()):
                return raw
        raw.close()


def _open_locked_if_supported(path: Path, mode: int) -> int:
    # Safety: following a symlink would overwrite its target and change the target's owner.
    try:
        return system.open_locked(path, os.O_WRONLY | os.O_CREAT, mode, follow_symlinks=False)
    except OSError as error:
        if error.errno not in LOCKS_UNSUPPORTED_ERRNOS:
            raise
    return system.open_file(path, os.O_WRONLY | os.O_CREAT, mode, follow_symlinks=False)


@contextmanager
def open_folder(name: str) -> Iterator[Path]:
    """Yield a temporary folder to fill, and rename it to `name` once all its files are complete and synced.

    Raises:
        BadFile: the target already exists and has contents that would be lost, or cannot be replaced.
        OSError: the folder cannot be created.
    """
    target = resolve_symlinks(Path(name))
    if target.exists() and (not target.is_dir() or any(target.iterdir())):
        raise BadFile(f"{name} is there already: choose another name, or delete it")
    if kind := _why_irreplaceable(target):
        inner = os.path.join(name, "export/")
        raise BadFile(f"{name} is {kind}, which an export cannot replace: name a new folder in it, such as {inner}")
    part = sibling_path(target, ".part")
    try:
        part.mkdir(0o700)
    except FileExistsError:
        raise BadFile(f"{part} is there: another export is writing it, or one was killed; then delete it") from None
    try:
        is_shared = _preserve_sharing(target, part)
        yield part
        for path in part.rglob("*"):
            if not is_shared:
                # Some file systems do not support permissions.
                with suppress(OSError):
                    path.chmod(0o700 if path.is_dir() else PRIVATE_MODE)
            with _open_descriptor(path) as descriptor:
                preserve_owner(target, descriptor)
                system.sync(descriptor)
        with _open_descriptor(part) as descriptor:
            preserve_owner(target, descriptor)
        sync_folder(part)
        system.replace(part, target)
    except BaseException:
        # Not in a `finally`: after the rename, another command may already be filling a new `.part` folder.
        shutil.rmtree(part, ignore_errors=True)
        raise
    sync_folder(target.parent)


def _why_irreplaceable(folder: Path) -> str | None:
    """Return a description of the folder if it cannot be replaced by a rename, or None if it can.

    See rename(2): renaming over a mount point fails with EBUSY. If the current folder were replaced, the user's shell
    would stay in the old one and see no files.
    """
    with suppress(OSError):
        if folder.samefile("."):
            return "the current folder"
    return "a mount point" if os.path.ismount(folder) else None


@contextmanager
def _wrap_with_compression(raw: IO[bytes], name: str) -> Iterator[IO[bytes]]:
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
    """Write documents in the format `kind`, and return how many were written.

    Table formats require `fields`, the list of columns. For `plain` and `verbatim`, see `write_table`.
    """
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
