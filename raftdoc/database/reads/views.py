"""Reads of views.

A replica rejects them with `IsView`, and the node that received the request sends a pipeline instead.

The pipeline runs with the caller's rights. So the caller needs the right to read the view and all of its sources, and
all of the caller's row filters apply. A row filter for a view applies to the documents that the view produces.

The documents of a view need not have ids, so a find cannot continue from a key. Its result is computed ahead and
retained. Without that result, it continues from an offset, but only if the last document is still at that offset.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from struct import Struct
from typing import Any, Final, TypeAlias

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import can_read_all, grant_filter_of
from raftdoc.database import rpcs
from raftdoc.database.reads.results import QueryResultStore
from raftdoc.errors import AccessDenied, DeadlineExceeded, InvalidCursor, InvalidQuery, OverBudget
from raftdoc.query.collections.views import (
    UNSUPPORTED_ON_VIEW_CODE,
    ViewDefinition,
    expand_views,
    iter_joined_collections,
    view_from_options,
)
from raftdoc.query.plans.position_token import CursorPosition
from raftdoc.query.reads import answers, requests
from raftdoc.query.reads.answers import FindResult, ReadStats, ValuesResult
from raftdoc.query.reads.find import FindQuery
from raftdoc.query.reads.paging import NO_LIMIT, PageBookmark, Paging
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.viewed import extract_result_fields, find_to_pipeline, reject_text_on_view, request_to_pipeline
from raftdoc.query.values.collation import specification_of
from raftdoc.read_sets.collations import drop_string_conditions
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.requests import Request

ReadRunner: TypeAlias = Callable[..., Awaitable[Any]]
"""Runs a read over a collection."""

SUPPORTED_READ_KINDS: Final = frozenset({"find", "count", "distinct", "aggregate", "explain"})
"""The kinds of read that views support."""
OFFSET_BYTES: Final = 8
_CHECKS: Final = Struct(">Q8s")
"""The second key of a position: the offset at which the retained result ends, and the last document's digest."""
NO_STATS: Final = ReadStats(0, 0, None)


class ViewReader:
    def __init__(self, dispatcher: RpcDispatcher, results: QueryResultStore) -> None:
        self._dispatcher = dispatcher
        self._results = results

    async def expand_views(
        self, request: Request, database: str, collection: str, stages: list[Any], collation: Any
    ) -> tuple[str, dict[str, Any]]:
        """Expand all views, and return the source collection and an equivalent pipeline with its collation.

        If `collection` is empty, only the joined views are expanded.

        Raises:
            AccessDenied: the caller may not read one of the views or their sources.
            InvalidQuery: a view's collation differs from that of the read.
        """
        views: dict[str, ViewDefinition] = {}
        names = [name for name in dict.fromkeys([collection, *iter_joined_collections(stages)]) if name]
        for name in names:
            readable = grant_filter_of(request, Verb.READ, database, name)
            step = self._dispatcher.internal_subrequest(request)._replace(
                consistency=request.consistency, min_index=request.min_index
            )
            for info in await self._dispatcher.dispatch(rpcs.COLLECTIONS, step, database, name):
                if name == collection and collation is None:
                    collation = info.options.get("collation")
                if (view := view_from_options(info.options)) is not None:
                    _check_collation(name, view, collation, readable)
                    views[name] = (
                        view if readable is None else ViewDefinition(view.source, [*view.stages, {"$match": readable}])
                    )
                    names += [each for each in dict.fromkeys(view.source_names) if each not in names]
        source, stages = expand_views(collection, stages, views)
        return source, {"pipeline": stages, "collation": collation or specification_of(None)}

    async def read(
        self, run: ReadRunner, request: Request, database: str, collection: str, read: PreparedRead[Any]
    ) -> Any:
        """Execute a read that targets or joins a view. Its kind must be one of `SUPPORTED_READ_KINDS`.

        Raises:
            NotFound: the view's source collection does not exist.
        """
        kind, body, *_ = read.value
        if body.get("exact_filter") is not None:
            raise InvalidQuery(
                "a query of a view cannot have exact_filter",
                pointer="/exact_filter",
                mongo_code=UNSUPPORTED_ON_VIEW_CODE,
            )
        reject_text_on_view(kind, read.query)
        if kind != "find":
            return await self._run(run, request, database, collection, read, request_to_pipeline(kind, body))
        if read.query.row_count > read.query.limit:
            ahead = run if read.query.ahead_ms is None else partial(run, max_time_ms=read.query.ahead_ms)
            run_page = partial(self._run, ahead, request, database, collection, read)
            # If the later documents fail, or need too much space or time, this page can still be returned.
            with suppress(InvalidQuery, OverBudget, *([] if ahead is run else [DeadlineExceeded])):
                return await self._read_page(request, run_page, body, read.query, read.query.row_count)
        run_page = partial(self._run, run, request, database, collection, read)
        return await self._read_page(request, run_page, body, read.query, read.query.limit)

    async def _run(
        self,
        run: ReadRunner,
        request: Request,
        database: str,
        collection: str,
        read: PreparedRead[Any],
        stages: list[Any],
        paging: Paging | None = None,
    ) -> Any:
        kind, body, _, pending = read.value
        paging = paging or read.paging
        source, members = await self.expand_views(request, database, collection, stages, body.get("collation"))
        knows_costs = can_read_all(request, database, source)
        if not knows_costs and (kind == "explain" or body.get("max_docs_examined") is not None):
            raise AccessDenied(f"you may read some documents of {source} only, and the costs would tell of the others")
        asked = {name: body[name] for name in requests.AGGREGATE_FIELDS if name in body} | members
        parsed = requests.parse_aggregate(asked)._replace(pending=pending)
        if kind == "explain":
            return await run(source, PreparedRead.from_request(parsed._replace(kind=kind), answers.make_explain_work))
        prepared = PreparedRead.from_request(parsed, answers.make_aggregate_work)
        found = await run(source, prepared if paging is None else prepared.with_paging(paging))
        stats = found.stats if knows_costs else NO_STATS
        if kind in ("count", "distinct"):
            return ValuesResult(extract_result_fields(kind, found.documents), stats)
        return found._replace(stats=stats)

    async def _read_page(
        self,
        request: Request,
        run: Callable[..., Awaitable[FindResult]],
        body: dict[str, Any],
        query: FindQuery,
        row_count: int,
    ) -> FindResult:
        """Return a page of a find, and retain the rest of its next `row_count` documents.

        Raises:
            InvalidCursor: the documents have shifted since the previous page, so some would be skipped or repeated.
        """
        offset, digest = _offset_of(query), b"" if query.after is None else query.after.id_key[OFFSET_BYTES:]
        # Read the previous page's last document again, and one extra document to detect whether there are more.
        overlap = 1 if digest else 0
        stages = find_to_pipeline(body, offset - overlap, 0 if row_count == NO_LIMIT else overlap + row_count + 1)
        found = await run(stages, Paging(overlap + query.limit, query.bytes_max, min(row_count, NO_LIMIT - 1)))
        if digest and [*map(_digest_of, found.documents[:1])] != [digest]:
            self._results.close(found.rest)
            raise InvalidCursor("the view has changed since the last page, whose result was not kept: begin anew")
        page = found._replace(documents=found.documents[overlap:])
        if found.rest is None:
            return page
        if not page.documents:
            # The repeated document has filled the page by itself.
            assert isinstance(found.rest, PageBookmark), found.rest
            page = await self._results.read_page(request, found.rest, Paging(query.limit, query.bytes_max))
            if page.rest is None and len(page.documents) <= row_count:
                return page
        page = _with_position(page, offset, offset + row_count + 1)
        if len(page.documents) < row_count:
            return page
        self._results.close(page.rest)
        return page._replace(rest=None)


def continue_retained_page(after: CursorPosition | None, page: FindResult) -> FindResult:
    """Return a page of a retained result, with its own position if `after` is a position in a view."""
    if after is None or after.origin or (len(after.first), len(after.id_key)) != (OFFSET_BYTES, _CHECKS.size):
        return page
    offset, (stop, _) = int.from_bytes(after.first, "big"), _CHECKS.unpack(after.id_key)
    return page if page.rest is None and offset + len(page.documents) < stop else _with_position(page, offset, stop)


def _with_position(page: FindResult, offset: int, stop: int) -> FindResult:
    end = (offset + len(page.documents)).to_bytes(OFFSET_BYTES, "big")
    return page._replace(after=CursorPosition("s", 0, end, _CHECKS.pack(stop, _digest_of(page.documents[-1]))))


def _digest_of(document: bytes) -> bytes:
    return blake2b(document, digest_size=8).digest()


def _check_collation(name: str, view: ViewDefinition, collation: Any, readable: Any) -> None:
    """Reject a read whose collation differs from the view's, because the view's filters could then match more."""
    if requests.parse_body_collation({"collation": collation}) != requests.parse_body_collation(
        {"collation": view.collation}
    ):
        detail = f"the view {name} has another collation than this read: a read cannot change that of a view"
        raise InvalidQuery(detail, pointer="/collation", mongo_code=UNSUPPORTED_ON_VIEW_CODE)
    # Safety: the row filter becomes a pipeline stage, and would match more documents under the collation.
    if view.collation is not None and readable is not None and drop_string_conditions(readable) != readable:
        raise AccessDenied(f"the view {name} has a collation, so your row filter for it cannot have strings")


def _offset_of(query: FindQuery) -> int:
    if query.after is None:
        return query.skip
    if query.after.origin or len(query.after.first) != OFFSET_BYTES:
        raise InvalidCursor("the collection was deleted since the last page, and a view has its name: begin anew")
    return int.from_bytes(query.after.first, "big")
