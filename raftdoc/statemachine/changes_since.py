"""Whether results of queries are still valid. The change log decides, by each document before and after its changes.

So both new and removed documents are noticed, and writes that a query does not cover do not matter. If the log cannot
tell, because it began later or has too many changes to examine, the answer is no. That costs the caller another try,
but never leads to a wrong commit. The first question switches the log on, with old documents.

All queries of a transaction are judged in one pass over the changes: it may have read a thousand documents one by one,
and other writes of the group wait.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.document import id_key
from raftdoc.errors import InvalidRequest
from raftdoc.ids import Index
from raftdoc.limits import CHANGES_UNREAD_MS_MAX
from raftdoc.query.filters.filter import Filter, parse_filter
from raftdoc.query.filters.named import named_id, only_names_id
from raftdoc.query.spec_size import SHORT
from raftdoc.statemachine.change_commands import follow
from raftdoc.statemachine.change_log import ChangeLog, end_of
from raftdoc.statemachine.changes import Change, decode_change
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.effort import DOCUMENT, effort_of_change
from raftdoc.statemachine.staging import Staged
from raftdoc.storage.keyspace import KeyKind, change_position

CHANGES_MAX: Final = 10_000
"""The number of changes that are examined, in all collections. That takes some 100 ms."""
BYTES_MAX: Final = 8 << 20
RENEWAL_MS: Final = CHANGES_UNREAD_MS_MAX // 7
"""The interval at which the log is told that it has a reader."""
NOWHERE: Final = -1


class Query(NamedTuple):
    """What was read before, and is asked about."""

    number: int
    collection: str
    id_key: bytes
    """Of the only document that can match; empty: others can."""
    condition: bytes | None
    """A filter that apply can evaluate, as JSON. None: every document counts, or the one with this id."""
    filter: Filter | None
    """The same, parsed."""
    after: int
    """The last position in the change log that the result includes; NOWHERE: what was read was in another database."""


def query_of(number: int, collection: str, condition: bytes | None, entry: Index | None) -> Query:
    """Return a query whose result includes an entry, or None; the answer names it by its number.

    Raises:
        InvalidRequest: the condition is no filter.
    """
    after = NOWHERE if entry is None else end_of(entry)
    if condition is None:
        return Query(number, collection, b"", None, None, after)
    asked = orjson.loads(condition)
    filter, id = parse_filter(asked, "/filter", limits=SHORT), named_id(asked)
    key = b"" if id is None else id_key(id)
    if only_names_id(asked):
        return Query(number, collection, key, None, None, after)
    return Query(number, collection, key, condition, filter, after)


def outdated(target: DatabaseSlice, queries: Sequence[Query]) -> set[int]:
    """Return the numbers of the queries whose results may have changed: a document that matches came or went, or has
    changed."""
    log, staged = target.log, target.staged
    if log is None or log.first_old is None or staged.time_ms - log.read_ms >= RENEWAL_MS:
        follow(target, with_old=True)
    told = [
        query
        for query in queries
        if log is not None
        and query.after < end_of(staged.index)
        and _reaches(log, query.after, with_old=query.filter is not None)
    ]
    untold = {query.number for query in queries} - {query.number for query in told}
    return untold | changed(staged, told)


def changed(staged: Staged, queries: Sequence[Query]) -> set[int]:
    """Return the numbers of the queries that a change in the log concerns; all, if there are too many changes."""
    found = set[int]()
    if not queries:
        return found
    places: dict[tuple[str, bytes], list[Query]] = {}
    for query in queries:
        places.setdefault((query.collection, query.id_key), []).append(query)
    byte_count = 0
    for count, (key, value) in enumerate(_records(staged, min([query.after for query in queries])), start=1):
        byte_count += len(value)
        if count > CHANGES_MAX or byte_count > BYTES_MAX:
            return {query.number for query in queries}
        staged.spend(DOCUMENT)
        position = change_position(key)
        change, _ = decode_change(position, value)
        if change.id_key:
            concerned = [query for id in (change.id_key, b"") for query in places.get((change.collection, id), ())]
        else:
            concerned = [query for query in queries if _has_other_documents(change, query.collection)]
        concerned = [query for query in concerned if query.after < position and query.number not in found]
        documents = _parsed(change.old, change.document) if any(query.filter for query in concerned) else []
        for query in concerned:
            staged.spend(0 if query.condition is None else effort_of_change((0, b"", None, query.condition), value))
            if not change.id_key or _matches(query.filter, documents):
                found.add(query.number)
    return found


def _reaches(log: ChangeLog, after: int, *, with_old: bool) -> bool:
    """Return whether every change above a position is in the log, with old documents if they are needed."""
    return log.first <= after and (not with_old or (log.first_old is not None and log.first_old <= after))


def _records(staged: Staged, after: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield the changes above a position, including those of this slice."""
    start, (_, stop) = staged.keys.change(after + 1), staged.keys.kind_range(KeyKind.CHANGE)
    yield from staged.engine.scan(start, stop)
    for key in sorted([key for key in staged.changes if start <= key < stop]):
        value = staged.changes[key]
        if value is not None:
            yield key, value


def concerns(filter: Filter | None, *documents: bytes | None) -> bool:
    """Return whether a filter matches one of these documents, or cannot tell. None: it matches all."""
    return filter is None or _matches(filter, _parsed(*documents))


def _parsed(*documents: bytes | None) -> list[Any]:
    return [orjson.loads(document) for document in documents if document is not None]


def _matches(filter: Filter | None, documents: Sequence[Any]) -> bool:
    try:
        return filter is None or any(filter.matches(document) for document in documents)
    except InvalidRequest:
        return True


def _has_other_documents(change: Change, collection: str) -> bool:
    """Return whether a change of a collection or an index has changed which documents there are under a name.

    Those of a collection that was dropped, or got or gave up its name, have no records of their own.
    """
    return change.operation in ("drop_collection", "rename_collection") and change.is_of(collection)
