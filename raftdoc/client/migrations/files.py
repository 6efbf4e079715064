"""Finds and loads the files of a folder of migrations, and decides which of them are due."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from importlib.util import decode_source
from pathlib import Path
from string import digits
from types import ModuleType
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from raftdoc.client.errors import InvalidUse, MigrationFailed

Records: TypeAlias = Mapping[str, Mapping[str, Any]]
"""The documents of `_migrations`, by id."""

_FILE_NAME: Final = re.compile(r"([0-9]+)_[^/]+\.py")


@dataclass(frozen=True, slots=True)
class MigrationStatus:
    """The state of one migration in a database."""

    name: str
    state: Literal["done", "started", "due", "changed"]
    """`started`: it is running, or has stopped early. `changed`: it is done, but its file was different then."""
    finished_ms: int | None = None
    error: str | None = None
    """Why the last run of a `started` migration failed. None while it runs, or if its runner was killed."""


class MigrationFile(NamedTuple):
    number: int
    path: Path
    source: str
    """Without a byte order mark, and with Unix line endings, so that all checkouts have the same checksum."""

    @property
    def name(self) -> str:
        return self.path.stem

    @property
    def checksum(self) -> str:
        return sha256(self.source.encode()).hexdigest()

    def load(self) -> Callable[[Any], object]:
        """Run the file's top level, and return its function `up`."""
        module = ModuleType(f"raftdoc_migration_{self.name}")
        module.__file__ = str(self.path)
        # Dataclasses and pydantic look a class's module up by its name.
        sys.modules[module.__name__] = module
        exec(compile(self.source, self.path, "exec", dont_inherit=True), vars(module))
        up: Callable[[Any], object] | None = getattr(module, "up", None)
        if not callable(up):
            raise InvalidUse("the file has no function up(db)")
        return up


def read_folder(folder: Path) -> list[MigrationFile]:
    """Return the migrations of a folder in order. Python files whose names begin with no digit are not migrations.

    Raises:
        MigrationFailed: a file is misnamed or unreadable, or two have the same number.
    """
    files: dict[int, MigrationFile] = {}
    path = folder
    try:
        for path in sorted(folder.iterdir()):
            if not path.name[0].isdigit() or path.suffix.lower() != ".py":
                continue
            if (match := _FILE_NAME.fullmatch(path.name)) is None:
                raise MigrationFailed(f"{path}: the name must be like 0001_name.py", file=path)
            if (number := int(match[1])) in files:
                raise MigrationFailed(f"{path}: {files[number].path.name} has the same number", file=path)
            files[number] = MigrationFile(number, path, decode_source(path.read_bytes()))
    except (OSError, SyntaxError, UnicodeDecodeError) as error:
        raise MigrationFailed(f"{path}: {getattr(error, 'strerror', None) or error}", file=path) from error
    return [files[number] for number in sorted(files)]


def match_records(files: Sequence[MigrationFile], records: Records) -> dict[str, str]:
    """Map the name of each file that has run to the id of its record, which is the name under which it first ran.

    A file may have been renamed or edited since. So files are matched first by name and checksum together, then by
    checksum, and last by name. Each record is matched with at most one file, so a second file with the same content
    counts as a new migration.

    Raises:
        MigrationFailed: a new file has the name under which a different file has run.
    """
    matches: dict[str, str] = {}
    unmatched = {id: _list_keys(id, records[id].get("checksum")) for id in sorted(records, key=_parse_number)}
    for keys in zip(*[_list_keys(file.name, file.checksum) for file in files], strict=True):
        for file, key in zip(files, keys, strict=True):
            if file.name not in matches and (ids := [id for id, others in unmatched.items() if key in others]):
                matches[file.name] = ids[0]
                del unmatched[ids[0]]
    for file in files:
        if file.name in records and file.name not in matches:
            detail = f"{file.path} has the name under which another file has run: give it another name"
            raise MigrationFailed(detail, file=file.path)
    return matches


def compare(files: Sequence[MigrationFile], records: Records) -> list[MigrationStatus]:
    """Return the status of each migration in the folder or in the database, ordered by number.

    A migration whose file was renamed is listed under the new name.
    """
    matches = match_records(files, records)
    statuses = {file.name: MigrationStatus(file.name, "due") for file in files}
    files_by_id = {matches[file.name]: file for file in files if file.name in matches}
    for id, record in records.items():
        file = files_by_id.get(id)
        name = id if file is None else file.name
        if "is_undoing" in record:
            statuses[name] = MigrationStatus(name, "started", error=f"the undo of {name} is unfinished")
        elif "finished_ms" not in record:
            statuses[name] = MigrationStatus(name, "started", error=record.get("error"))
        else:
            is_same = file is None or file.checksum == record["checksum"]
            statuses[name] = MigrationStatus(name, "done" if is_same else "changed", record["finished_ms"])
    return sorted(statuses.values(), key=lambda status: _parse_number(status.name))


def select_due(folder: Path, files: Sequence[MigrationFile], records: Records) -> list[MigrationFile]:
    """Return the migration files that still have to run.

    A finished migration need not have a file, because a newer version of the program may have run it.

    Raises:
        MigrationFailed: a file was changed after it ran, or the file of an unfinished migration is missing, or a new
            file duplicates another file or is not numbered above the migrations that have run.
    """
    for id, record in records.items():
        if "is_undoing" in record:
            raise MigrationFailed(
                f"{id} is half undone: finish that with --undo, or use --mark", file=folder / f"{id}.py"
            )
    states = {status.name: status.state for status in compare(files, records)}
    for name, state in states.items():
        path = folder / f"{name}.py"
        if state == "changed":
            raise MigrationFailed(
                f"{path} was changed after it had run as {match_records(files, records)[name]}: restore it, and give "
                f"new work a file with another name. If the change does not affect the data, use --mark {name}=done",
                file=path,
            )
        if state == "started" and all(name != file.name for file in files):
            raise MigrationFailed(
                f"{name} is unfinished, and {folder} lacks its file, so the data may be half converted. Put the file "
                f"back to resume it, or undo its writes and use --mark {name}=due",
                file=path,
            )
    due = [file for file in files if states[file.name] in ("due", "started")]
    for file in due:
        _check_may_run(file, files, states)
    return due


def _check_may_run(file: MigrationFile, files: Sequence[MigrationFile], states: Mapping[str, str]) -> None:
    for other in files:
        if (
            other.number < file.number
            and other.source == file.source
            and _parse_title(other.name) == _parse_title(file.name)
        ):
            detail = f"{file.path} is a copy of {other.path.name}: delete one, or change its name to run both"
            raise MigrationFailed(detail, file=file.path)
    for name, state in states.items():
        if name != file.name and state != "due" and _parse_number(name) >= file.number:
            raise MigrationFailed(
                f"{file.path} is not recorded as done, but {name} has already run: give it a higher number. If it has "
                f"run under another name, use --mark {file.name}=done",
                file=file.path,
            )


def _list_keys(name: str, checksum: str | None) -> list[tuple[str | None, str | None]]:
    """Return the keys by which a file is matched with its record, from the most to the least specific."""
    title = _parse_title(name)
    return [(name, checksum), (title, checksum), (None, checksum), (name, ""), (title, "")]


def _parse_title(name: str) -> str:
    """Return the title of a migration file: its name without the leading number.

    The title keeps the underscore that follows the number, so that a title never equals another file's full name.
    """
    return name.lstrip(digits)


def _parse_number(name: str) -> int:
    return int(name.partition("_")[0])
