"""Reads the `--fields` of an export, and finds those that no document has: they may be misspelt."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from raftdoc.cli.commands import complain
from raftdoc.client.blocking import Collection
from raftdoc.document.path import is_index, is_object
from raftdoc.tools.transfer.files.table_output import value_at


def find_fields(
    collection: Collection[dict[str, Any]], filter: dict[str, Any], fields: Sequence[str]
) -> Iterable[dict[str, Any]]:
    """Return the matching documents with their ids and these fields, or whole if no field is named."""
    projection = projection_of(fields)
    found = collection.find(filter, projection or None)
    if set(projection) <= set(fields):
        return found
    # A projection knows no positions, and only the document shows whether a number is a position or a name.
    paths = [name.split(".") for name in ("_id", *fields)]
    return (_narrowed(document, paths) for document in found)


def projection_of(fields: Sequence[str]) -> list[str]:
    """Return the paths that have to be asked for: no path below another, and none with a place in a list."""
    paths = []
    for name in fields:
        steps = name.split(".")
        place = next((number for number, step in enumerate(steps) if number and is_index(step)), len(steps))
        paths.append(steps[:place])
    whole = [path for path in paths if not any(path[:length] in paths for length in range(1, len(path)))]
    return list(dict.fromkeys(".".join(path) for path in whole))


def _narrowed(value: Any, paths: Sequence[Sequence[str]]) -> Any:
    """Return a value without the fields that no path leads to. A list before a number stays whole."""
    if not all(paths):
        return value
    if isinstance(value, list):
        if any(is_index(path[0]) for path in paths):
            return value
        return [_narrowed(element, paths) for element in value if _has_members(element)]
    kept = {}
    for name, member in value.items():
        below = [path[1:] for path in paths if path[0] == name]
        if below and (_has_members(member) or not all(below)):
            kept[name] = _narrowed(member, below)
    return kept


def _has_members(value: Any) -> bool:
    return isinstance(value, list) or is_object(value)


def looked_for(names: set[str], documents: Iterable[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Hand documents on, and take away from `names` what has a value in one of them."""
    for document in documents:
        if names:
            names -= {name for name in names if value_at(document, name.split(".")) is not None}
        yield document


def tell_missing(names: set[str], document_count: int) -> None:
    if document_count and names:
        complain(f"no document has a value in {', '.join(sorted(names))}")
