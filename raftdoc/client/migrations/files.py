"""Finds and loads the files of a folder of migrations, and decides which of them are due."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from importlib.util import decode_source
from pathlib import Path
from types import ModuleType
from typing import Any, Final, Literal, NamedTuple

from raftdoc.client.errors import InvalidUse, MigrationFailed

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


def compare(files: Sequence[MigrationFile], records: Mapping[str, Mapping[str, Any]]) -> list[MigrationStatus]:
    """Return the state of each migration that has a file or a record, in order."""
    statuses = {file.name: MigrationStatus(file.name, "due") for file in files}
    checksums = {file.name: file.checksum for file in files}
    for name, record in records.items():
        if "finished_ms" not in record:
            statuses[name] = MigrationStatus(name, "started", error=record.get("error"))
        else:
            is_same = checksums.get(name, record["checksum"]) == record["checksum"]
            statuses[name] = MigrationStatus(name, "done" if is_same else "changed", record["finished_ms"])
    return sorted(statuses.values(), key=lambda status: int(status.name.partition("_")[0]))


def select_due(files: Sequence[MigrationFile], records: Mapping[str, Mapping[str, Any]]) -> list[MigrationFile]:
    """Return the files to run. A record without a file is no error, because a newer version may have migrated.

    Raises:
        MigrationFailed: a file that has run was changed, or one that is due cannot run in its order.
    """
    states = {status.name: status.state for status in compare(files, records)}
    due = [file for file in files if states[file.name] in ("due", "started")]
    for file in files:
        if states[file.name] == "changed":
            detail = f"{file.path} was changed after it had run: restore it, and put the change into a new migration"
            raise MigrationFailed(detail, file=file.path)
    for file in due:
        for name, record in records.items():
            if name != file.name and record["number"] >= file.number:
                detail = f"{file.path} is not recorded as done, but {name} has already run: give it a higher number"
                raise MigrationFailed(detail, file=file.path)
            if states[name] == "started" and all(name != each.name for each in due):
                detail = f"{file.path} cannot run, because {name} is unfinished, and the folder lacks its file"
                raise MigrationFailed(detail, file=file.path)
    return due
