"""The read set of an executed query: the documents whose modification could have changed its result.

    read_set = QueryReadSet(store, request, "shop", "orders", read)      before the query runs
    answer = await store.run_query(request, ...)
    reads = await read_set.compute(answer, limit=10)                collections, each with a filter

At commit, a transaction checks that none of these documents has changed. A wider read set can be derived from the query
alone (`read_sets.dependencies`). This one is narrower: it covers only the values that the joins looked up, and stops
where the limit stopped the query. `find_read_projection` narrows it further, to the fields that the query has used.
"""

from __future__ import annotations

from collections.abc import Set
from contextlib import suppress
from itertools import takewhile
from typing import Any

import orjson

from raftdoc.database.store import DocumentStore
from raftdoc.errors import InvalidQuery, NotFound
from raftdoc.query.expressions.scope import SpecParseState
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.filters.named import extract_filter_id
from raftdoc.query.joined_reads import JoinedReads
from raftdoc.query.plans.inline_cost import can_run_inline
from raftdoc.query.projections.tree import ExcludeLeaf, IncludeLeaf
from raftdoc.query.reads.answers import FindResult, make_find_work
from raftdoc.query.reads.find import FindQuery
from raftdoc.query.reads.prefixes import ResultPrefix, find_result_prefix
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import AggregateQuery, DistinctQuery, GetManyQuery, ReadRequest, parse_find
from raftdoc.query.reads.selection import Selection
from raftdoc.query.sort import Sort
from raftdoc.query.stages.input_fields import find_input_fields
from raftdoc.query.stages.plain import Limit, Match, Skip
from raftdoc.query.stages.sort import SortStage
from raftdoc.read_sets.collations import is_collated
from raftdoc.read_sets.dependencies import ReadSetEntry, derive_read_set, own_collection_filter, uses_synonyms
from raftdoc.read_sets.projections import ReadProjection, is_valid_projection
from raftdoc.routing.requests import Request


class QueryReadSet:
    def __init__(
        self, store: DocumentStore, request: Request, database: str, collection: str, read: ReadRequest[Any]
    ) -> None:
        """Prepare to track a query. The caller must run the query with `self.request`, which records what it reads."""
        self._store = store
        self._database = database
        self._collection = collection
        self._read = read
        # Safety: do not narrow under a collation. The state machine compares by code point, but under a collation other
        # strings may equal the ones that were looked up.
        self._is_binary = not is_collated(read.body) and "exact_filter" not in read.body
        needs_joins = self._is_binary or uses_synonyms(read.body.get("pipeline"))
        self._joined = JoinedReads() if needs_joins else None
        # Fix the current time, so that a second query evaluates the filter in the same way.
        now_ms = request.now_ms or store.wall_ms()
        self.request = request._replace(joined_reads=self._joined, is_validated=True, now_ms=now_ms)

    async def compute(self, answer: object, limit: int | None = None) -> list[ReadSetEntry]:
        """Return the read set, given the query's first response. See `find_result_prefix` for `limit`."""
        if self._joined is None:
            return [*derive_read_set(self._collection, self._read.body)]
        joined = self._joined.filters()
        if not self._is_binary:
            return [*derive_read_set(self._collection, self._read.body), *((name, {}) for name in dict(joined))]
        filter = own_collection_filter(self._read.body)
        if filter is None:
            return joined
        prefix = None if extract_filter_id(filter) is not None else find_result_prefix(self._read, limit)
        if prefix and self._has_unique_match():
            prefix = None
        last = None if prefix is None else await self._get_boundary_document(prefix, answer)
        if prefix is not None and last is not None and not await self._is_in_insertion_order(prefix):
            filter = prefix.build_filter_up_to(await self._store.aside_if_large(len(last), orjson.loads, last))
        return [(self._collection, filter), *joined]

    def _has_unique_match(self) -> bool:
        """Return whether a unique index allows only one match, so that a limit narrows nothing."""
        query = self._read.query
        filter = getattr(query, "selection", query).filter
        return self._store.precommit_checks.guess_id(self._database, self._collection, filter) is not None

    async def _is_in_insertion_order(self, prefix: ResultPrefix) -> bool:
        if prefix.sort is not None and prefix.sort.fields and not prefix.sort.is_natural:
            return False
        return await self._store.has_read_ordered_collection(self.request, self._database, self._collection)

    async def _get_boundary_document(self, prefix: ResultPrefix, answer: object) -> bytes | None:
        """Return the document at which the limit stopped the read, or None if it did not or the document is unknown."""
        if isinstance(answer, FindResult) and (prefix.shows_order or isinstance(self._read.query, FindQuery)):
            if len(answer.documents) < prefix.limit and answer.after is None and answer.rest is None:
                return None
            if len(answer.documents) == prefix.limit and prefix.shows_order:
                return answer.documents[-1]
        with suppress(InvalidQuery, NotFound):
            return await self._query_boundary_document(prefix)
        return None

    async def _query_boundary_document(self, prefix: ResultPrefix) -> bytes | None:
        """Find the last document with a second query, because the response does not identify it.

        Safety: the second query may see a later state. But the commit checks that nothing up to its document has
        changed since the first query. In that case the first query found the same number of documents up to there, and
        read no others.
        """
        body = prefix.build_last_document_query() | {"hint": self._read.body.get("hint")}
        body = self._store.collations.with_binary_collation(body) if self._read.body.get("collation") else body
        read = await self._store.aside_if_large(0, _parse_if_deterministic, body, is_brief=can_run_inline(body))
        if read is None:
            return None
        # Force a new read barrier: the first query may have run on another replica that is ahead of the local one.
        step = self.request.subrequest()._replace(barriers=None)
        work = PreparedRead.from_request(read._replace(pending=self._read.pending), make_find_work)
        page = await self._store.run_without_views(step, self._database, self._collection, work, max_time_ms=None)
        is_same_database = not dict(step.report.indexes).keys().isdisjoint(dict(self.request.report.indexes))
        return page.documents[0] if page.documents and is_same_database else None


def find_read_projection(read: ReadRequest[Any]) -> ReadProjection | None:
    """Return the fields that a read has filtered, sorted and returned, or None if it may depend on any.

    They apply to the first entry of its read set, which is for its own collection.
    """
    query = read.query
    returns_documents = isinstance(query, FindQuery | GetManyQuery)
    if read.body.get("hint") or (returns_documents and query.projection is None):
        return None
    used = _find_used_fields(query)
    # A name with a dot would be taken for a path.
    if used is None or any("." in name for name in used):
        return None
    leaves = query.projection.root.leaves() if returns_documents else []
    if not all(isinstance(leaf, IncludeLeaf | ExcludeLeaf) for _, leaf in leaves):
        return None
    paths = [path for path, _ in leaves if path[0] != "_id" and path[0] not in used]
    if returns_documents and query.projection.mode == "exclude":
        fields = dict.fromkeys(map(".".join, paths), 0)
    else:
        fields = dict.fromkeys(["_id", *sorted(used), *map(".".join, paths)], 1)
    return fields if is_valid_projection(fields) else None


def _find_used_fields(query: object) -> Set[str] | None:
    """Return the top-level fields that a query uses apart from the projection of a find, or None if it may use any."""
    parts: list[Set[str] | None]
    match query:
        case GetManyQuery():
            parts = []
        case FindQuery():
            parts = [query.filter.fields, _fields_of_sort(query.sort)]
        case Selection():
            parts = [query.filter.fields]
        case DistinctQuery():
            parts = [query.selection.filter.fields, {query.path[0]}]
        case AggregateQuery():
            stages = query.pipeline.stages
            head = [*takewhile(lambda stage: isinstance(stage, Match | SortStage | Skip | Limit), stages)]
            parts = [stage.filter.fields for stage in head if isinstance(stage, Match)]
            parts += [_fields_of_sort(stage.sort) for stage in head if isinstance(stage, SortStage)]
            parts.append(find_input_fields(stages[len(head) :]))
        case _:
            return None
    return None if None in parts else {name for part in parts for name in part or ()}


def _fields_of_sort(sort: Sort | None) -> Set[str]:
    return set() if sort is None else {field.path[0] for field in sort.fields}


def _parse_if_deterministic(body: dict[str, Any]) -> ReadRequest[FindQuery] | None:
    """Parse a find request. Return None if its filter uses random numbers."""
    reading = SpecParseState()
    parse_filter(body["filter"], reading=reading)
    return None if reading.draw_count else parse_find(body)
