"""Exports documents to one file, and warns about `--fields` that no document has, which may be misspelt."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Sequence
from typing import IO, Any

from raftdoc.client.blocking import Collection
from raftdoc.document.path import is_array_index, is_object
from raftdoc.tools.console import print_error
from raftdoc.tools.progress import Progress
from raftdoc.tools.transfer.files.columnar import read_spooled, temporarily_stored
from raftdoc.tools.transfer.files.names import SEPARATORS
from raftdoc.tools.transfer.files.outputs import open_output, write_documents
from raftdoc.tools.transfer.files.table_output import columns_of, find_mixed_columns, value_at, write_table


def find_fields(
    collection: Collection[dict[str, Any]], filter: dict[str, Any], fields: Sequence[str], at: str | None
) -> Iterable[dict[str, Any]]:
    """Return the matching documents with only `_id` and these fields, or whole documents if `fields` is empty."""
    projection = projection_of(fields)
    found = collection.find(filter, projection or None)
    if at is not None:
        found = found.at(at)
    if set(projection) <= set(fields):
        return found
    # Narrow the results here: projections don't support array indexes, and only the document shows whether a number is
    # an index or a name.
    paths = [name.split(".") for name in ("_id", *fields)]
    return (_keep_paths(document, paths) for document in found)


def projection_of(fields: Sequence[str]) -> list[str]:
    """Return the projection paths for these fields, cut before any array index, and without redundant subpaths."""
    paths = []
    for name in fields:
        steps = name.split(".")
        place = next((number for number, step in enumerate(steps) if number and is_array_index(step)), len(steps))
        paths.append(steps[:place])
    whole = [path for path in paths if not any(path[:length] in paths for length in range(1, len(path)))]
    return list(dict.fromkeys(".".join(path) for path in whole))


def _keep_paths(value: Any, paths: Sequence[Sequence[str]]) -> Any:
    """Return a value with only the fields that the paths lead to. An array that a path indexes into is kept whole."""
    if not all(paths):
        return value
    if isinstance(value, list):
        if any(is_array_index(path[0]) for path in paths):
            return value
        return [_keep_paths(element, paths) for element in value if _has_members(element)]
    kept = {}
    for name, member in value.items():
        below = [path[1:] for path in paths if path[0] == name]
        if below and (_has_members(member) or not all(below)):
            kept[name] = _keep_paths(member, below)
    return kept


def _has_members(value: Any) -> bool:
    return isinstance(value, list) or is_object(value)


def track_missing_fields(names: set[str], documents: Iterable[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Yield the documents, and remove from `names` each field that has a value in one of them."""
    for document in documents:
        if names:
            names -= {name for name in names if value_at(document, name.split(".")) is not None}
        yield document


def warn_missing_fields(names: set[str], document_count: int) -> None:
    if document_count and names:
        print_error(f"no document has a value in {', '.join(sorted(names))}")


def export_file(
    collection: Collection[Any],
    name: str,
    kind: str,
    filter: dict[str, Any] | None,
    fields: list[str] | None,
    *,
    at: str | None,
    plain: bool,
    verbatim: bool,
) -> int:
    """Write the documents that match a filter to a file in the format `kind`, and return their number."""
    with open_output(name) as file, Progress("documents") as progress:
        found = find_fields(collection, filter or {}, fields or (), at)
        # With a filter, skip the total: counting the matches may cost as much as exporting them.
        total = None if filter else collection.estimated_document_count()
        documents = _with_progress(found, progress, total)
        if kind in SEPARATORS and not fields:
            return _write_table_with_all_fields(file, documents, SEPARATORS[kind], plain=plain, verbatim=verbatim)
        missing = set(fields or ())
        count = write_documents(
            file, kind, track_missing_fields(missing, documents), fields, plain=plain, verbatim=verbatim
        )
    warn_missing_fields(missing, count)
    return count


def _write_table_with_all_fields(
    file: IO[bytes], documents: Iterable[dict[str, Any]], separator: str, *, plain: bool, verbatim: bool
) -> int:
    """Write a table with a column for every field. The documents are spooled to disk first to find the fields.

    Raises:
        BadFile: the documents have too many fields, or the temporary folder is full.
    """
    with temporarily_stored(documents) as (stored, _, kind):
        columns = columns_of(kind)
        count = write_table(file, read_spooled(stored), columns, separator, plain=plain, verbatim=verbatim)
    print_error(f"the columns are all fields of the documents{fields_advice(columns)}")
    if not plain and (mixed := find_mixed_columns(kind)):
        types = shlex.quote(",".join(f"{name}:auto" for name in mixed))
        print_error(f"some columns have no single type: to keep their values, import with --infer --type {types}")
    return count


def fields_advice(columns: Sequence[tuple[str, ...]]) -> str:
    """Return a hint with the `--fields` option for these columns, or "" if that option would select other fields."""
    names = ",".join(".".join(path) for path in columns)
    is_same = [tuple(name.strip().split(".")) for name in names.split(",")] == list(columns)
    return f", as with --fields {shlex.quote(names)}" if is_same else ""


def _with_progress(found: Iterable[dict[str, Any]], progress: Progress, total: int | None) -> Iterator[dict[str, Any]]:
    for count, document in enumerate(found, 1):
        yield document
        progress.show(count, count / total if total else None)
