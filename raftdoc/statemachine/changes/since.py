"""Validates the queries of optimistic transactions against the change log.

Each query is tested against the old and the new version of every document that has changed since the query ran.

This detects both added and removed documents, and ignores writes that the query does not cover. Validation fails if the
log has missed a write or has too many changes to examine. That costs the caller a retry, but never causes a wrong
commit. The first validation enables the log, with old documents.

All queries of a transaction are validated in one pass over the changes, because there may be thousands of queries and
the group's other writes wait meanwhile.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.document import id_key
from raftdoc.document.pieces import decode_json
from raftdoc.errors import InvalidRequest
from raftdoc.ids import Index
from raftdoc.levels import Feature
from raftdoc.query.filters.filter import Filter, parse_filter
from raftdoc.query.filters.named import extract_basic_filter_id
from raftdoc.query.spec_size import SHORT_QUERY_LIMITS
from raftdoc.read_sets.projections import ReadProjection, encode_projected
from raftdoc.statemachine.changes.filter_index import FilterIndex
from raftdoc.statemachine.changes.handlers import register_validation
from raftdoc.statemachine.changes.log import LoggedChange, decode_change
from raftdoc.statemachine.changes.retention import ChangeLog, entry_end_position
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.effort import DOCUMENT_EFFORT, UPDATE_BYTES_PER_US, effort_of_change
from raftdoc.statemachine.staging import StagedWrites
from raftdoc.storage.keyspace import KeyKind, parse_change_position

SCANNED_CHANGES_MAX: Final = 10_000
"""The maximum number of changes examined, across all collections. Examining this many takes about 100 ms."""
SCANNED_BYTES_MAX: Final = 8 << 20
CHANGES_PER_QUERY: Final = 2
BYTES_PER_QUERY: Final = 2 << 10
"""Per-query allowances, used if their total exceeds SCANNED_CHANGES_MAX or SCANNED_BYTES_MAX. That never happens with
the 1000 checks that cluster version 2 allows.
"""
FILTER_TESTS_MAX: Final = 10_000_000
"""The maximum number of tests of a change against a query. Cluster version 2 never exceeds it."""
NO_POSITION: Final = -1


class ReadToValidate(NamedTuple):
    """An earlier read that has to be validated."""

    number: int
    collection: str
    id_key: bytes
    """The id key of the only document that can match, or empty if the query is not limited to one id."""
    condition: bytes | None
    """The filter as JSON, in a form that apply can evaluate. None matches every document, or just the one with
    `id_key`.
    """
    filter: Filter | None
    """`condition`, parsed."""
    after: int
    """The last change log position that the result reflects, or NO_POSITION if the read was from another database."""
    projection: ReadProjection | None = None
    """The fields that the result depends on, besides those of the filter. None means all."""


def build_read_to_validate(
    number: int, collection: str, condition: bytes | None, entry: Index | None, projection: ReadProjection | None = None
) -> ReadToValidate:
    """Build a Query whose result reflects the log up to `entry`. `number` identifies it in the result.

    `entry` is None if the read was from another database.

    Raises:
        InvalidRequest: the condition is not a valid filter.
    """
    after = NO_POSITION if entry is None else entry_end_position(entry)
    if condition is None:
        return ReadToValidate(number, collection, b"", None, None, after, projection)
    asked = orjson.loads(condition)
    filter, id = parse_filter(asked, "/filter", limits=SHORT_QUERY_LIMITS), extract_basic_filter_id(asked)
    key = b"" if id is None else id_key(id)
    if id is not None and len(asked) == 1:
        return ReadToValidate(number, collection, key, None, None, after, projection)
    return ReadToValidate(number, collection, key, condition, filter, after, projection)


def find_outdated_queries(
    target: DatabaseSlice, queries: Sequence[ReadToValidate], written: Container[tuple[str, bytes]] = ()
) -> set[int]:
    """Return the numbers of the queries whose results may have changed.

    A result changes when a matching document is inserted, deleted or modified. No projection applies to the `written`
    documents, each a collection and an id key.
    """
    log, staged = target.log, target.staged
    # If no command was applied after a query, it is valid even without the log.
    latest = entry_end_position(Index(staged.index - 1))
    needs_no_log = staged.is_alone and staged.progress.feature_level >= Feature.VALIDATION_LOGS
    covered, uncovered = [], []
    for query in queries:
        has_log = log is not None and _covers_changes_after(
            log, query.after, with_old=bool(query.filter or query.projection)
        )
        if has_log and query.after <= latest:
            covered.append(query)
        elif not (needs_no_log and query.after == latest):
            uncovered.append(query)
    register_validation(target, min([query.after for query in uncovered if query.after != NO_POSITION], default=None))
    return {query.number for query in uncovered} | find_affected_queries(staged, covered, written)


def find_affected_queries(
    staged: StagedWrites, queries: Sequence[ReadToValidate], written: Container[tuple[str, bytes]] = ()
) -> set[int]:
    """Return the numbers of the queries affected by a logged change, or all if there are too many changes."""
    found = set[int]()
    if not queries:
        return found
    readers = _QueryIndex(queries, staged.progress.feature_level)
    # Scale the limits: a transaction with many queries runs longer, so more changes accumulate.
    count_max = max(SCANNED_CHANGES_MAX, CHANGES_PER_QUERY * len(queries))
    bytes_max = max(SCANNED_BYTES_MAX, BYTES_PER_QUERY * len(queries))
    byte_count = test_count = 0
    for count, (key, value) in enumerate(_scan_changes(staged, min([query.after for query in queries])), start=1):
        byte_count += len(value)
        if count > count_max or byte_count > bytes_max or test_count > FILTER_TESTS_MAX:
            return {query.number for query in queries}
        staged.charge_effort(DOCUMENT_EFFORT)
        position = parse_change_position(key)
        change, _ = decode_change(position, value)
        concerned = readers.find_affected(change, staged)
        test_count += len(concerned)
        concerned = [query for query in concerned if query.after < position and query.number not in found]
        needs_documents = any(query.filter or query.projection for query in concerned)
        documents = parse_documents(change.old, change.document) if needs_documents else []
        may_project = _is_update_in_place(change) and (change.collection, change.id_key) not in written
        for query in concerned:
            if query.condition is not None:
                staged.charge_effort(DOCUMENT_EFFORT + effort_of_change((0, b"", None, query.condition), value))
            if change.id_key and not may_match_any(query.filter, documents):
                continue
            if may_project and query.projection is not None:
                effort = DOCUMENT_EFFORT + len(query.projection) + change.byte_count // UPDATE_BYTES_PER_US
                staged.charge_effort(effort)
                test_count += effort
                if _has_same_read_fields(query.filter, query.projection, *documents):
                    continue
            found.add(query.number)
    return found


def _is_update_in_place(change: LoggedChange) -> bool:
    """Return whether a change has both versions of a document, and keeps its place in the insertion order."""
    is_local = not change.feeds and not change.move
    return change.operation in ("update", "replace") and change.old is not None and is_local


def _has_same_read_fields(filter: Filter | None, projection: ReadProjection, old: Any, new: Any) -> bool:
    # Safety: compare the filter's fields too. The commit may have added a row filter, which the reader does not know.
    names = () if filter is None else filter.fields
    if names is None:
        return False
    parts = [projection, dict.fromkeys(names, 1)] if names else [projection]
    return all(encode_projected(old, part) == encode_projected(new, part) for part in parts)


class _QueryIndex:
    """Finds the queries that a change may affect."""

    def __init__(self, queries: Sequence[ReadToValidate], level: int) -> None:
        self._queries = queries
        self._by_id: dict[tuple[str, bytes], list[ReadToValidate]] = {}
        others: dict[str, list[tuple[bytes | None, ReadToValidate]]] = {}
        for query in queries:
            if query.id_key:
                self._by_id.setdefault((query.collection, query.id_key), []).append(query)
            else:
                others.setdefault(query.collection, []).append((query.condition, query))
        self._others = {collection: FilterIndex(filters, level) for collection, filters in others.items()}

    def find_affected(self, change: LoggedChange, staged: StagedWrites) -> list[ReadToValidate]:
        if not change.id_key:
            # Dropping or renaming a collection logs no per-document changes, so it affects every query on the old or
            # new name.
            is_swap = change.operation in ("drop_collection", "rename_collection")
            return [query for query in self._queries if change.is_in_collection(query.collection)] if is_swap else []
        named, index = self._by_id.get((change.collection, change.id_key), []), self._others.get(change.collection)
        if index is None:
            return named
        if not index.is_hashed:
            return named + index.values
        staged.charge_effort(change.byte_count // UPDATE_BYTES_PER_US)
        return named + index.find_candidates(parse_documents(change.old, change.document))


def _covers_changes_after(log: ChangeLog, after: int, *, with_old: bool) -> bool:
    """Return whether every change above a position is in the log, with old documents if they are needed."""
    return log.first <= after and (not with_old or (log.first_old is not None and log.first_old <= after))


def _scan_changes(staged: StagedWrites, after: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield the changes above a position, including those of this slice."""
    start, (_, stop) = staged.keys.change_key(after + 1), staged.keys.kind_range(KeyKind.CHANGE)
    yield from staged.engine.scan(start, stop)
    for key in sorted([key for key in staged.changes if start <= key < stop]):
        value = staged.changes[key]
        if value is not None:
            yield key, value


def parse_documents(*documents: bytes | None) -> list[Any]:
    return [decode_json(document) for document in documents if document is not None]


def may_match_any(filter: Filter | None, documents: Sequence[Any]) -> bool:
    """Return whether a filter matches any of the documents. Also True if it is None or cannot be evaluated."""
    try:
        return filter is None or any(filter.matches(document) for document in documents)
    except InvalidRequest:
        return True
