"""The paths that names of columns stand for: `address.city` leads into an object, `tags.0` into a list."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raftdoc.tools.transfer.files.bad_file import BadFile
from raftdoc.tools.transfer.files.headers import Header
from raftdoc.tools.transfer.files.notes import Notes


def path_of(name: str) -> tuple[str, ...]:
    """Return the members that a name leads through: `address.city` through two. Dots without names between are text."""
    steps = tuple(name.split("."))
    return steps if all(steps) else (name,)


def check_paths(header: Header, notes: Notes) -> None:
    """Raise if a value would have to be in another one.

    Raises:
        BadFile: names the columns.
        Unclear: instead of that, if `notes` has a question or a fault.
    """
    known = {path_of(name): name for name in header.names}
    # Without --header, the old names would become a document.
    options = f"--header {header.line} and --columns" if header.line else "--columns"
    for path, name in known.items():
        for length in range(1, len(path)):
            if path[:length] in known:
                # A question comes first: `0,0.28` may be data, and no names at all.
                notes.check()
                raise BadFile(
                    f"{header.where} has the columns {known[path[:length]]} and {name}: one cannot be in the other. "
                    f"Name all with {options}, for example {name.replace('.', '_')} instead of {name}"
                )


def lists_of(paths: Sequence[tuple[str, ...]]) -> list[tuple[str, ...]]:
    """Return the paths whose members are called 0, 1, 2, ...: those are lists. The innermost come first."""
    members: dict[tuple[str, ...], set[str]] = {}
    for path in paths:
        for length in range(1, len(path)):
            members.setdefault(path[:length], set()).add(path[length])
    lists = [path for path, names in members.items() if names == {str(number) for number in range(len(names))}]
    return sorted(lists, key=len, reverse=True)


def make_list(document: dict[str, Any], path: tuple[str, ...]) -> None:
    """Make a list of the object at a path, if there is one. A gap becomes null, so that no element moves."""
    inner = document
    for step in path[:-1]:
        if step not in inner:
            return
        inner = inner[step]
    if (members := inner.get(path[-1])) is not None:
        inner[path[-1]] = [members.get(str(position)) for position in range(max(map(int, members)) + 1)]
