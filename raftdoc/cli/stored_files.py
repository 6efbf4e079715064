"""`raftdoc files`: the files that lie in a database, beside its documents."""

from __future__ import annotations

import argparse
import errno
import hashlib
import os
import re
import sys
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from datetime import UTC, datetime
from itertools import groupby
from pathlib import Path
from stat import S_ISREG
from tempfile import NamedTemporaryFile
from typing import TYPE_CHECKING, Final, TypeVar

from raftdoc.cli.access.grants import telling_hidden
from raftdoc.cli.commands import (
    EXIT_BAD_NEWS,
    EXIT_READER_GONE,
    EXIT_USAGE,
    CannotRun,
    Subparsers,
    add_command,
    add_group,
    complain,
    counted,
    json_line,
    not_empty,
    require_input,
    table,
)
from raftdoc.cli.connection import add_connection, client_of
from raftdoc.limits import FILE_NAME_BYTES_MAX
from raftdoc.storage.folders import make_folder, mode_of, naming, sync_folder
from raftdoc.tools.progress import Progress
from raftdoc.tools.transfer.files.names import behind_links, is_device, is_standard_input, output_name

if TYPE_CHECKING:
    from raftdoc.client.blocking import Database
    from raftdoc.client.files import FileInfo

STANDARD: Final = "-"
AT_ONCE: Final = 8
"""Files that are sent or received at the same time: one small file after the other is mostly waiting."""
TIMEOUT_S: Final = 60.0
PIECE_BYTES: Final = 1024 * 1024
LEFT_OUT_SHOWN: Final = 5
MIB: Final = 1024 * 1024
PART_ENDING: Final = re.compile(r"\.[0-9a-f]{32}\.raftdoc\.part\Z")
"""Of a file that `_fetch` has not completed: it names the version. Other programs have parts with such numbers too."""
T = TypeVar("T")

DESCRIPTION = """\
  raftdoc files put shop ink.png pictures/ink.png
  raftdoc files put shop pictures --recursive       all files of a folder, as pictures/...
  raftdoc files get shop pictures/ink.png           to the current folder
  raftdoc files ls shop pictures/
  raftdoc files rm shop pictures/ink.png
"""
PUT = """\
Stores a file under NAME, or under its own name. SOURCE - is the standard input: what arrives there replaces the stored
file, also if the program before the pipe has failed.

With --recursive, SOURCE is a folder, and NAME stands for it in the names of its files. Files that are stored already,
and are the same, are not sent again: so the same command goes on after an interruption. Links to folders are not
followed; they are named. With the NAME /, the files are stored without a folder before their names.

Exit code 1: a file was left out because of its name, or the cluster refused or was lost. 2: a file cannot be read. 77:
a login or a right is missing.
"""
GET = """\
Writes a file to TARGET, or to its own name in the current folder. TARGET - is the standard output. A TARGET that ends
with / is a folder, and is created if it is missing. The file is there when it is complete; the same command goes on
after an interruption.

With --recursive, NAME is a folder, and TARGET is the folder for its files. Files that are there already, and are the
same, are not fetched again. NAME / stands for all files of the database.

Exit code 1: there is no such file, one was left out because of its name, or the cluster refused or was lost. 2: TARGET
cannot be written. 77: a login or a right is missing.
"""


def add_parser(commands: Subparsers) -> None:
    group = add_group(commands, "files", summary="store, fetch, list and delete files", description=DESCRIPTION)
    put = _add(group, "put", run_put, "store a file, or a folder", PUT)
    put.add_argument("source", type=not_empty, metavar="SOURCE", help="a file, a folder with --recursive, or -")
    put.add_argument(
        "name", type=not_empty, metavar="NAME", nargs="?", help="in the database (default: the name of SOURCE)"
    )
    put.add_argument("--content-type", metavar="TYPE", help="default: what the ending of the name says")
    put.add_argument("-r", "--recursive", action="store_true", help="all files of a folder")
    get = _add(group, "get", run_get, "fetch a file, or a folder", GET)
    get.add_argument("name", type=not_empty, metavar="NAME")
    get.add_argument(
        "target",
        metavar="TARGET",
        nargs="?",
        type=lambda name: output_name(not_empty(name)),
        help="default: the last part of NAME",
    )
    get.add_argument("-r", "--recursive", action="store_true", help="all files whose names begin with NAME/")
    ls = _add(group, "ls", run_ls, "list files by name", "Prints the length, the time and the name of each file.")
    ls.add_argument("prefix", metavar="PREFIX", nargs="?", default="", help="how the names begin")
    ls.add_argument("--json", action="store_true", help="print an object for each file")
    rm = _add(group, "rm", run_rm, "delete files", "Exit code 1: one of them did not exist, or was left out.")
    rm.add_argument("names", metavar="NAME", nargs="+")
    rm.add_argument("-r", "--recursive", action="store_true", help="all files whose names begin with NAME/")


def _add(
    group: Subparsers, name: str, run: Callable[[Database, argparse.Namespace], int], summary: str, description: str
) -> argparse.ArgumentParser:
    def start(arguments: argparse.Namespace) -> int:
        from raftdoc.client.options import CallOptions

        warning = telling_hidden(arguments, "fs.files", "files", "any others were left out")
        with client_of(arguments, CallOptions(timeout_s=TIMEOUT_S)) as client:
            try:
                with warning if name in ("get", "rm") and arguments.recursive else nullcontext():
                    return run(client.database(arguments.database), arguments)
            except BrokenPipeError:
                return EXIT_READER_GONE
            except OSError as error:
                complain(f"{error.filename or 'the standard input or output'}: {error.strerror or error}")
                return EXIT_USAGE

    parser = add_command(group, name, start, summary=summary, description=description)
    add_connection(parser)
    parser.add_argument("database", type=not_empty, metavar="DATABASE")
    return parser


# put ----------------------------------------------------------------------------------------------


def run_put(database: Database, arguments: argparse.Namespace) -> int:
    if arguments.recursive:
        if arguments.content_type is not None:
            raise CannotRun("--content-type is for one file: those of a folder have the types that their names say")
        return _put_folder(database, Path(arguments.source), arguments.name)
    if is_standard_input(arguments.source):
        require_input()
    if arguments.source == STANDARD:
        if arguments.name is None:
            raise CannotRun("name the file: the standard input has no name")
        info = database.upload(arguments.name, _standard_input(), content_type=arguments.content_type)
    else:
        source = Path(arguments.source)
        if source.is_dir():
            raise CannotRun(f"{source} is a folder: use --recursive")
        with naming(source):
            info = database.upload(arguments.name or source.name, source, content_type=arguments.content_type)
    print(f"{info.name}: {info.length} bytes stored")
    return 0


def _standard_input() -> Iterator[bytes]:
    while piece := sys.stdin.buffer.read(PIECE_BYTES):
        yield piece
        if len(piece) < PIECE_BYTES:
            # A terminal reports its end only once.
            return


def _put_folder(database: Database, source: Path, name: str | None) -> int:
    if not source.is_dir():
        raise CannotRun(f"{source} is not a folder")
    folder = (name or source.resolve().name).strip("/")
    _check_folder(database, name or folder, folder)
    prefix = f"{folder}/" if folder else ""
    found, others = files_in(source)
    _tell_left_out("there is no file behind the name, or a link to a folder", others)
    stored = {info.name: info for info in database.files(prefix)}
    targets = {path: f"{prefix}{path.relative_to(source).as_posix()}" for path in found}
    unfit = [os.fsencode(path).decode(errors="backslashreplace") for path in found if not _can_be_name(targets[path])]
    _tell_left_out(f"a name must be UTF-8, of at most {FILE_NAME_BYTES_MAX} bytes", unfit)
    found = [path for path in found if _can_be_name(targets[path])]

    def put(path: Path) -> int | None:
        target = targets[path]
        with naming(path):
            return None if _is_same(path, stored.get(target)) else database.upload(target, path).length

    return _report("stored", _each(put, found), len(found)) or (EXIT_BAD_NEWS if unfit else os.EX_OK)


def _can_be_name(name: str) -> bool:
    try:
        return len(name.encode()) <= FILE_NAME_BYTES_MAX
    except UnicodeEncodeError:
        return False


def _tell_left_out(reason: str, names: Sequence[object]) -> None:
    if names:
        shown = ", ".join([*map(str, names[:LEFT_OUT_SHOWN]), *(["..."] if len(names) > LEFT_OUT_SHOWN else [])])
        complain(f"left out, as {reason}: {shown}")


def _with_paths(infos: Sequence[FileInfo]) -> list[FileInfo]:
    """Return the files whose names are plain paths, and name the others. A driver can give a file any name."""
    odd = {info.name for info in infos if "\0" in info.name or {"", ".", ".."} & {*info.name.split("/")}}
    _tell_left_out("the name is no plain path; rename the file with a driver", [*map(repr, sorted(odd))])
    return [info for info in infos if info.name not in odd]


def _check_folder(database: Database, given: str, folder: str) -> None:
    """Make sure that a name with more slashes, such as `/d` or `d//`, can only mean this folder.

    Raises:
        CannotRun: a driver has stored files under the name as it is given.
    """
    prefix = given.removesuffix("/") + "/"
    if folder and prefix != f"{folder}/" and any(info.name.startswith(prefix) for info in database.files(prefix)):
        raise CannotRun(f"the folder {given} is no plain path: rename its files with a driver")


def files_in(folder: Path) -> tuple[list[Path], list[Path]]:
    """Return the files in a folder and in those below it, and what is no file.

    Raises:
        OSError: a folder or a file cannot be looked at. `rglob` and `is_file` would pass it over.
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


def _is_same(path: Path, info: FileInfo | None) -> bool:
    """Return whether a file here has the bytes of one in the database."""
    if info is None or info.sha256 is None or path.stat().st_size != info.length:
        return False
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest() == info.sha256


# get ----------------------------------------------------------------------------------------------


def run_get(database: Database, arguments: argparse.Namespace) -> int:
    name = arguments.name.strip("/")
    own_name = name.rpartition("/")[2]
    if arguments.recursive:
        if arguments.target == STANDARD:
            raise CannotRun("a folder cannot be written to the standard output")
        _check_folder(database, arguments.name, name)
        folder = Path(arguments.target or own_name)
        with naming(folder):
            return _get_folder(database, name, folder)
    if not name:
        raise CannotRun("/ stands for all files of the database: use --recursive")
    if name != arguments.name and any(info.name == arguments.name for info in database.files(arguments.name)):
        raise CannotRun(f"the name {arguments.name} is no plain path: rename the file with a driver")
    if arguments.target == STANDARD:
        from raftdoc.tools.transfer.files.outputs import open_output

        with open_output(STANDARD) as output:
            output.writelines(database.download(name))
        return 0
    target = Path(arguments.target or own_name)
    if is_device(target):
        with naming(target), target.open("wb") as device:
            device.writelines(database.download(name))
        return 0
    info = database.file_info(name)
    if info is None:
        complain(f"there is no file {name}")
        return EXIT_BAD_NEWS
    # A `Path` forgets that it was written as a folder.
    if arguments.target is not None and arguments.target.endswith(("/", "/.")):
        with naming(target):
            make_folder(target)
    path = behind_links(target / own_name if target.is_dir() else target)
    with naming(path), Progress("MiB") as shown:
        _fetch(database, info, path, lambda at: shown.show(at // MIB, at / info.length if info.length else None))
    _delete_old_parts({path})
    print(f"{path}: {info.length} bytes written")
    return 0


def _get_folder(database: Database, name: str, target: Path) -> int:
    listed = list(database.files(f"{name}/" if name else ""))
    if not listed:
        complain(f"there are no files in {name or 'the database'}")
        return EXIT_BAD_NEWS
    infos = _with_paths(listed)
    _check_letters(infos, target)
    folders = {info.name[:at] for info in infos for at, letter in enumerate(info.name) if letter == "/"}
    beside_folders = [info.name for info in infos if info.name in folders]
    _tell_left_out("a folder has the same name; fetch it by itself, to another name", beside_folders)
    infos = [info for info in infos if info.name not in folders]
    paths = {info.name: target / info.name[len(name) :].lstrip("/") for info in listed}
    for stored, path in paths.items():
        if "\0" not in stored and not behind_links(path).is_relative_to(target.resolve()):
            raise CannotRun(f"{stored} would be written outside of {target}: fetch it by itself, or with a driver")
    make_folder(target)
    too_long = {info.name for info in infos if _is_too_long(paths[info.name], target)}
    _tell_left_out("the name is too long for this disk; fetch it by itself, to another name", sorted(too_long))
    infos = [info for info in infos if info.name not in too_long]

    def get(info: FileInfo) -> int | None:
        path = paths[info.name]
        with naming(path):
            if path.is_file() and _is_same(path, info):
                return None
            make_folder(path.parent)
            _fetch(database, info, path, lambda at: None)
        return info.length

    code = _report("written", _each(get, infos), len(infos))
    _delete_old_parts({paths[info.name] for info in infos})
    return code or (EXIT_BAD_NEWS if len(infos) < len(listed) else os.EX_OK)


def _is_too_long(path: Path, folder: Path) -> bool:
    """Return whether the file system refuses a name on the way from a folder. Some count bytes, others letters."""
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


def _check_letters(infos: Sequence[FileInfo], target: Path) -> None:
    """Refuse files of which one would take the place of another, as their names differ only in case or Unicode form.

    Raises:
        CannotRun: so it is on this file system, as on most of macOS.
    """
    known: dict[str, str] = {}
    for info in infos:
        other = known.setdefault(unicodedata.normalize("NFD", info.name).casefold(), info.name)
        if other != info.name:
            make_folder(target)
            if not _tells_letters_apart(target):
                raise CannotRun(f"{target} takes {other} and {info.name} for one file: fetch them to another disk")
            return


def _tells_letters_apart(folder: Path) -> bool:
    with NamedTemporaryFile(prefix="Raftdoc", dir=folder) as file:
        return not folder.joinpath(Path(file.name).name.swapcase()).exists()


def _fetch(database: Database, info: FileInfo, path: Path, on_progress: Callable[[int], None]) -> None:
    """Write a version of a file. What has come of it stays beside `path` until all has.

    Raises:
        CannotRun: another command is fetching it; or other bytes have come than those that were stored.
    """
    from raftdoc.tools.transfer.files.bad_file import BadFile
    from raftdoc.tools.transfer.files.outputs import beside, keep_owner, keep_permissions, open_alone

    part = beside(path, f".{info.revision.strip(chr(34))}.raftdoc.part")
    try:
        opened = open_alone(part)
    except BadFile as error:
        raise CannotRun(str(error)) from None
    with opened as file:
        keep_permissions(path, file)
        at = file.seek(0, os.SEEK_END)
        if at < info.length:
            for piece in database.download(info.name, start=at, revision=info.revision):
                file.write(piece)
                at += len(piece)
                on_progress(at)
        file.flush()
        if info.sha256 is not None and not _is_same(part, info):
            part.unlink()
            raise CannotRun(f"the bytes of {info.name} that arrived are not those that were stored: try again")
        keep_owner(path, file.fileno())
        os.fsync(file.fileno())
        # Before it is closed: another command would go on writing to the file that has its name by then.
        part.replace(path)
    sync_folder(path.parent)


def _delete_old_parts(paths: set[Path]) -> None:
    """Delete what interrupted commands have fetched of other versions of these files: no command goes on with it."""
    from raftdoc.tools.transfer.files.bad_file import BadFile
    from raftdoc.tools.transfer.files.outputs import beside, open_alone

    for folder, files in groupby(sorted(paths, key=lambda path: path.parent), lambda path: path.parent):
        # The files are there. A folder that cannot be listed does not make that a failure.
        with suppress(OSError):
            endings = {found[0] for name in os.listdir(folder) if (found := PART_ENDING.search(name))}
            for part in {beside(path, ending) for path in files for ending in endings} - paths:
                if part.is_file():
                    with suppress(BadFile), open_alone(part):
                        part.unlink()


# ls, rm -------------------------------------------------------------------------------------------


def run_ls(database: Database, arguments: argparse.Namespace) -> int:
    from dataclasses import asdict

    infos = database.files(arguments.prefix)
    if arguments.json:
        for info in infos:
            print(json_line(asdict(info)))
        return 0
    rows = [(info.length, _time(info.uploaded_ms), info.name) for info in infos]
    if rows:
        print(table(("BYTES", "STORED", "NAME"), rows))
    return 0


def _time(ms: int) -> str:
    try:
        return datetime.fromtimestamp(ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%SZ")
    except ValueError:
        # A driver can store any year.
        return f"{ms} ms"


def run_rm(database: Database, arguments: argparse.Namespace) -> int:
    # Safety: this is what "$FOLDER/" becomes if the variable has no value.
    if arguments.recursive and not all(name.strip("/") for name in arguments.names):
        raise CannotRun("rm does not delete all files of a database at once: name the folders, which `files ls` shows")
    for name in arguments.names if arguments.recursive else ():
        _check_folder(database, name, name.rstrip("/"))
    is_incomplete = False
    for name in arguments.names:
        names = [name]
        if arguments.recursive:
            listed = list(database.files(name.rstrip("/") + "/"))
            names = [info.name for info in _with_paths(listed)]
            is_incomplete |= len(names) < len(listed)
            if listed and not names:
                continue
        gone = list(_each(database.delete_file, names))
        if not any(gone):
            is_incomplete = True
            complain(f"there are no files in the folder {name}" if arguments.recursive else f"there is no file {name}")
    return EXIT_BAD_NEWS if is_incomplete else 0


# Many files ---------------------------------------------------------------------------------------


def _each(act: Callable[[T], int | None], items: Iterable[T]) -> Iterator[int | None]:
    """Yield what becomes of each item, several at a time. The first error ends all that has not begun."""
    with ThreadPoolExecutor(AT_ONCE) as threads:
        try:
            yield from threads.map(act, items)
        except BaseException:
            threads.shutdown(wait=False, cancel_futures=True)
            raise


def _report(verb: str, lengths: Iterable[int | None], total: int) -> int:
    """Count what was done, and print it. None: a file was the same already."""
    count = byte_count = same = 0
    with Progress("files") as shown:
        for number, length in enumerate(lengths, 1):
            count, byte_count, same = count + (length is not None), byte_count + (length or 0), same + (length is None)
            shown.show(number, number / total)
    print(f"{counted(count, 'file')} {verb}, {byte_count} bytes" + (f"; {same} were the same already" if same else ""))
    return os.EX_OK
