"""Uploads, downloads and deletes the files that a database stores alongside its documents.

The public functions print a summary and return the exit code.
"""

from __future__ import annotations

import errno
import hashlib
import os
import re
import sys
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from stat import S_ISREG
from tempfile import NamedTemporaryFile
from typing import Final, TypeVar

from raftdoc.client.blocking import Database
from raftdoc.client.files import FileInfo
from raftdoc.limits import FILE_NAME_BYTES_MAX
from raftdoc.platform.current import system
from raftdoc.storage.folders import add_path_to_errors, make_folder, mode_of, sync_folder
from raftdoc.tools.console import (
    EXIT_FAILURE,
    CannotRun,
    CommandFailed,
    format_count,
    print_error,
    require_input,
    show,
)
from raftdoc.tools.progress import Progress
from raftdoc.tools.transfer.files.bad_file import BadFile
from raftdoc.tools.transfer.files.names import STDIO_NAME, is_device, is_standard_input, resolve_symlinks
from raftdoc.tools.transfer.files.outputs import (
    open_exclusive,
    open_output,
    preserve_owner,
    preserve_permissions,
    sibling_path,
)

CONCURRENCY: Final = 8
"""The number of files transferred concurrently. Transferring small files one by one is dominated by latency."""
CHUNK_BYTES: Final = 1024 * 1024
SKIPPED_SHOWN_MAX: Final = 5
MIB: Final = 1024 * 1024
PARTIAL_SUFFIX: Final = re.compile(r"\.[0-9a-f]{32}\.raftdoc\.part\Z")
"""The suffix of a partial download by `_fetch`, which includes the file's revision.

It contains `.raftdoc` because other programs also use a hex number followed by `.part`.
"""
T = TypeVar("T")


def put_files(
    database: Database, source: str, name: str | None, *, content_type: str | None = None, is_recursive: bool = False
) -> int:
    """Upload a file, a folder or the standard input."""
    if is_recursive:
        if content_type is not None:
            raise CannotRun("--content-type is for one file: those of a folder have the types that their names say")
        return _put_folder(database, Path(source), name)
    if is_standard_input(source):
        require_input()
    if source == STDIO_NAME:
        if name is None:
            raise CannotRun("name the file: the standard input has no name")
        info = database.upload(name, _read_stdin_chunks(), content_type=content_type)
    else:
        path = Path(source)
        if path.is_dir():
            raise CannotRun(f"{path} is a folder: use --recursive")
        with add_path_to_errors(path):
            info = database.upload(name or path.name, path, content_type=content_type)
    show(f"{info.name}: {info.length} bytes stored")
    return 0


def _read_stdin_chunks() -> Iterator[bytes]:
    while piece := sys.stdin.buffer.read(CHUNK_BYTES):
        yield piece
        if len(piece) < CHUNK_BYTES:
            # Don't read again after a short read: a terminal reports EOF only once.
            return


def _put_folder(database: Database, source: Path, name: str | None) -> int:
    if not source.is_dir():
        raise CannotRun(f"{source} is not a folder")
    folder = (name or source.resolve().name).strip("/")
    _check_folder_unambiguous(database, name or folder, folder)
    prefix = f"{folder}/" if folder else ""
    found, others = list_files_recursively(source)
    _warn_skipped("there is no file behind the name, or a link to a folder", others)
    stored = {info.name: info for info in database.files(prefix)}
    targets = {path: f"{prefix}{path.relative_to(source).as_posix()}" for path in found}
    unfit = [os.fsencode(path).decode(errors="backslashreplace") for path in found if not _is_valid_name(targets[path])]
    _warn_skipped(f"a name must be UTF-8, of at most {FILE_NAME_BYTES_MAX} bytes", unfit)
    found = [path for path in found if _is_valid_name(targets[path])]

    def put(path: Path) -> int | None:
        target = targets[path]
        with add_path_to_errors(path):
            return None if _has_same_content(path, stored.get(target)) else database.upload(target, path).length

    _report_transfers("stored", _map_concurrently(put, found), len(found))
    return EXIT_FAILURE if unfit else 0


def _is_valid_name(name: str) -> bool:
    try:
        return len(name.encode()) <= FILE_NAME_BYTES_MAX
    except UnicodeEncodeError:
        return False


def _warn_skipped(reason: str, names: Sequence[object]) -> None:
    if names:
        shown = ", ".join([*map(str, names[:SKIPPED_SHOWN_MAX]), *(["..."] if len(names) > SKIPPED_SHOWN_MAX else [])])
        print_error(f"left out, as {reason}: {shown}")


def _filter_plain_paths(infos: Sequence[FileInfo]) -> list[FileInfo]:
    """Return the files whose names are plain paths on this system, and warn about the others.

    A driver can store a file under any name.
    """
    odd = {info.name for info in infos if "\0" in info.name or {"", ".", ".."} & {*info.name.split("/")}}
    _warn_skipped("the name is not a plain path; rename the file with a driver", [*map(repr, sorted(odd))])
    reasons = {info.name: _explain_unstorable_name(info.name) for info in infos if info.name not in odd}
    for reason in sorted(filter(None, set(reasons.values()))):
        names = [name for name in reasons if reasons[name] == reason]
        _warn_skipped(f"{reason}; fetch it by itself, to another name", names)
    return [info for info in infos if info.name in reasons and reasons[info.name] is None]


def _explain_unstorable_name(name: str) -> str | None:
    """Return why this system cannot store a file under a name with slashes, or None."""
    return next(filter(None, map(system.explain_invalid_name, name.split("/"))), None)


def _check_folder_unambiguous(database: Database, given: str, folder: str) -> None:
    """Check that a name with extra slashes, such as `/d` or `d//`, can only refer to the normalized `folder`.

    Raises:
        CannotRun: a driver has stored files under the name exactly as given.
    """
    prefix = given.removesuffix("/") + "/"
    if folder and prefix != f"{folder}/" and any(info.name.startswith(prefix) for info in database.files(prefix)):
        raise CannotRun(f"the folder {given} is not a plain path: rename its files with a driver")


def list_files_recursively(folder: Path) -> tuple[list[Path], list[Path]]:
    """Return the regular files in a folder and its subfolders, and separately the entries that are skipped.

    Raises:
        OSError: a folder or file cannot be accessed. `rglob` and `is_file` would silently skip it.
    """

    def fail(error: OSError) -> None:
        raise error

    found: list[Path] = []
    others: list[Path] = []
    for place, folders, names in os.walk(folder, onerror=fail):
        for path in [Path(place, name) for name in names]:
            (found if S_ISREG(mode_of(path)) else others).append(path)
        others += [path for name in folders if (path := Path(place, name)).is_symlink()]
    return sorted(found), sorted(others)


def _has_same_content(path: Path, info: FileInfo | None) -> bool:
    """Return whether a local file has the same content as a stored file."""
    if info is None or info.sha256 is None or path.stat().st_size != info.length:
        return False
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest() == info.sha256


def get_files(database: Database, given: str, destination: str | None, *, is_recursive: bool = False) -> int:
    """Download a file or a folder. `given` is its name as the user typed it."""
    name = given.strip("/")
    own_name = name.rpartition("/")[2]
    if is_recursive:
        if destination == STDIO_NAME:
            raise CannotRun("a folder cannot be written to the standard output")
        _check_folder_unambiguous(database, given, name)
        folder = Path(destination or own_name)
        with add_path_to_errors(folder):
            return _get_folder(database, name, folder)
    if not name:
        raise CannotRun("/ stands for all files of the database: use --recursive")
    if name != given and any(info.name == given for info in database.files(given)):
        raise CannotRun(f"the name {given} is not a plain path: rename the file with a driver")
    if destination == STDIO_NAME:
        with open_output(STDIO_NAME) as output:
            output.writelines(database.download(name))
        return 0
    if (not destination or Path(destination).is_dir()) and (reason := system.explain_invalid_name(own_name)):
        raise CannotRun(f"{own_name!r} cannot be the name of a file: {reason}; fetch it to another name")
    target = Path(destination or own_name)
    if is_device(target):
        with add_path_to_errors(target), target.open("wb") as device:
            device.writelines(database.download(name))
        return 0
    info = database.file_info(name)
    if info is None:
        raise CommandFailed(f"there is no file {name}")
    # Check the original string, because `Path` drops the trailing slash that marks a folder.
    if destination is not None and destination.endswith(("/", "/.")):
        with add_path_to_errors(target):
            make_folder(target)
    path = resolve_symlinks(target / own_name if target.is_dir() else target)
    with add_path_to_errors(path), Progress("MiB") as shown:
        _fetch(database, info, path, lambda at: shown.show(at // MIB, at / info.length if info.length else None))
    _delete_old_partial_files({path})
    show(f"{path}: {info.length} bytes written")
    return 0


def _get_folder(database: Database, name: str, target: Path) -> int:
    listed = list(database.files(f"{name}/" if name else ""))
    if not listed:
        print_error(f"there are no files in {name or 'the database'}")
        return EXIT_FAILURE
    infos = _filter_plain_paths(listed)
    _check_case_collisions(infos, target)
    folders = {info.name[:at] for info in infos for at, letter in enumerate(info.name) if letter == "/"}
    beside_folders = [info.name for info in infos if info.name in folders]
    _warn_skipped("a folder has the same name; fetch it by itself, to another name", beside_folders)
    infos = [info for info in infos if info.name not in folders]
    paths = {info.name: target / info.name[len(name) :].lstrip("/") for info in listed}
    for stored, path in paths.items():
        if not _explain_unstorable_name(stored) and not resolve_symlinks(path).is_relative_to(target.resolve()):
            raise CannotRun(f"{stored} would be written outside of {target}: fetch it by itself, or with a driver")
    make_folder(target)
    too_long = {info.name for info in infos if _is_too_long(paths[info.name], target)}
    _warn_skipped("the name is too long for this disk; fetch it by itself, to another name", sorted(too_long))
    infos = [info for info in infos if info.name not in too_long]

    def get(info: FileInfo) -> int | None:
        path = paths[info.name]
        with add_path_to_errors(path):
            if path.is_file() and _has_same_content(path, info):
                return None
            make_folder(path.parent)
            _fetch(database, info, path, lambda at: None)
        return info.length

    _report_transfers("written", _map_concurrently(get, infos), len(infos))
    _delete_old_partial_files({paths[info.name] for info in infos})
    return EXIT_FAILURE if len(infos) < len(listed) else 0


def _is_too_long(path: Path, folder: Path) -> bool:
    """Return whether any component of `path` below `folder` is too long for the file system.

    The file system is probed, because some limit bytes and others characters.
    """
    for name in path.relative_to(folder).parts:
        try:
            os.lstat(folder / name)
        except FileNotFoundError:
            continue
        except OSError as error:
            if error.errno == errno.ENAMETOOLONG:
                return True
            raise
    return False


def _check_case_collisions(infos: Sequence[FileInfo], target: Path) -> None:
    """Reject files that would overwrite each other because their names differ only in case or Unicode form.

    Raises:
        CannotRun: the file system does not distinguish the names, as is usual on macOS.
    """
    known: dict[str, str] = {}
    for info in infos:
        other = known.setdefault(unicodedata.normalize("NFD", info.name).casefold(), info.name)
        if other != info.name:
            make_folder(target)
            if not _is_case_sensitive(target):
                raise CannotRun(f"{target} takes {other} and {info.name} for one file: fetch them to another disk")
            return


def _is_case_sensitive(folder: Path) -> bool:
    with NamedTemporaryFile(prefix="Raftdoc", dir=folder) as file:
        return not folder.joinpath(Path(file.name).name.swapcase()).exists()


def _fetch(database: Database, info: FileInfo, path: Path, on_progress: Callable[[int], None]) -> None:
    """Download one revision of a file. The data goes to a partial file next to `path` until it is complete.

    Raises:
        CannotRun: another command is downloading the file, or the checksum does not match.
    """
    partial = sibling_path(path, f".{info.revision.strip(chr(34))}.raftdoc.part")
    try:
        opened = open_exclusive(partial)
    except BadFile as error:
        raise CannotRun(str(error)) from None
    with opened as file:
        preserve_permissions(path, file)
        at = file.seek(0, os.SEEK_END)
        if at < info.length:
            for piece in database.download(info.name, start=at, revision=info.revision):
                file.write(piece)
                at += len(piece)
                on_progress(at)
        file.flush()
        if info.sha256 is not None and not _has_same_content(partial, info):
            partial.unlink()
            raise CannotRun(f"the bytes of {info.name} that arrived are not those that were stored: try again")
        preserve_owner(path, file.fileno())
        system.sync(file.fileno())
        # Rename while the lock is still held. Otherwise another command could lock the file and write to it after the
        # rename.
        system.replace(partial, path)
    sync_folder(path.parent)


def _delete_old_partial_files(paths: set[Path]) -> None:
    """Delete partial downloads of other revisions of these files, which no command will resume."""
    for folder, files in groupby(sorted(paths, key=lambda path: path.parent), lambda path: path.parent):
        # The download has succeeded, so don't fail just because the folder cannot be listed.
        with suppress(OSError):
            endings = {found[0] for name in os.listdir(folder) if (found := PARTIAL_SUFFIX.search(name))}
            for partial in {sibling_path(path, ending) for path in files for ending in endings} - paths:
                if partial.is_file():
                    with suppress(BadFile), open_exclusive(partial):
                        partial.unlink()


def delete_files(database: Database, given: Sequence[str], *, is_recursive: bool = False) -> int:
    """Delete files, or folders of files."""
    # Safety: "$FOLDER/" expands to "/" if the variable is unset.
    if is_recursive and not all(name.strip("/") for name in given):
        raise CannotRun("rm does not delete all files of a database at once: name the folders, which `files ls` shows")
    for name in given if is_recursive else ():
        _check_folder_unambiguous(database, name, name.rstrip("/"))
    is_incomplete = False
    for name in given:
        names = [name]
        if is_recursive:
            listed = list(database.files(name.rstrip("/") + "/"))
            names = [info.name for info in _filter_plain_paths(listed)]
            is_incomplete |= len(names) < len(listed)
            if listed and not names:
                continue
        gone = list(_map_concurrently(database.delete_file, names))
        if not any(gone):
            is_incomplete = True
            print_error(f"there are no files in the folder {name}" if is_recursive else f"there is no file {name}")
    return EXIT_FAILURE if is_incomplete else 0


def _map_concurrently(act: Callable[[T], int | None], items: Iterable[T]) -> Iterator[int | None]:
    """Apply `act` to the items concurrently and yield the results. The first error cancels the items not started."""
    with ThreadPoolExecutor(CONCURRENCY) as threads:
        try:
            yield from threads.map(act, items)
        except BaseException:
            threads.shutdown(wait=False, cancel_futures=True)
            raise


def _report_transfers(verb: str, lengths: Iterable[int | None], total: int) -> None:
    """Show progress and print a summary of the transfers. A length of None means the file was already up to date."""
    count = byte_count = same = 0
    with Progress("files") as shown:
        for number, length in enumerate(lengths, 1):
            count, byte_count, same = count + (length is not None), byte_count + (length or 0), same + (length is None)
            shown.show(number, number / total)
    show(
        f"{format_count(count, 'file')} {verb}, {byte_count} bytes"
        + (f"; {same} were the same already" if same else "")
    )
