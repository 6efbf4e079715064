"""The documents of a query, fetched page by page as they are read."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from datetime import datetime
from itertools import groupby, pairwise
from typing import Any, Final, Generic, TypeAlias

from raftdoc.client.call import Response
from raftdoc.client.caller import RequestSender
from raftdoc.client.empty_results import empty_result
from raftdoc.client.errors import DocumentMismatch, InvalidUse, NotFound
from raftdoc.client.iterators import stays_failed
from raftdoc.client.model_requests import resolve_sort
from raftdoc.client.notebooks import wrap_for_notebook
from raftdoc.client.options import CallOptions
from raftdoc.client.pymongo_names import PymongoHintsMixin
from raftdoc.client.tables import AsyncTables
from raftdoc.client.uuids import encode_request, reject_unordered
from raftdoc.client.values import Document, DocumentT, encode, read_documents, read_result, to_model_or_error
from raftdoc.primitives.type_tags import BINARY_TAG, DATE_TAG, DECIMAL_TAG, DOUBLE_TAG, LONG_TAG, OBJECT_ID_TAG

PAGE_DOCUMENTS: Final = 1000
PAGE_DOCUMENTS_MAX: Final = 10_000
"""The maximum number of documents per request. A node returns fewer if they are large."""
QUERY_BYTES_PER_DOCUMENT: Final = 4
FAST_PAGE_TIMEOUT_FRACTION: Final = 0.1
"""The page size may grow only if the last page took less than this fraction of the call's timeout."""

Collation: TypeAlias = Mapping[str, Any]
"""How strings are compared, such as `{"locale": "en", "strength": 2}`."""
Direction: TypeAlias = "int | Mapping[str, str]"
"""1, -1, or a score such as `{"$meta": "textScore"}`."""
Sort: TypeAlias = "str | Sequence[str | tuple[str, Direction]] | Mapping[str, Direction]"
"""A field, or fields with 1 (ascending) or -1 (descending)."""
SAMPLES_PER_RANGE: Final = 200
"""With this many samples per range, range sizes deviate by about 7%."""


def check_count(name: str, count: object) -> None:
    """Check an argument that counts documents.

    Raises:
        InvalidUse: it is not a whole number, or is negative.
    """
    if not isinstance(count, int) or isinstance(count, bool) or count < 0:
        raise InvalidUse(f"{name} must be a whole number, 0 or more, not {count!r:.60}")


def optional_sort(sort: Sort | None) -> dict[str, Any] | None:
    return None if sort is None else sort_document(sort)


def sort_document(sort: Sort, direction: int = 1) -> dict[str, Any]:
    """Return a sort in the form of the API. A field without a direction of its own gets `direction`.

    Raises:
        InvalidUse: the sort has another form.
    """
    if isinstance(sort, str):
        return {sort: direction}
    pairs: Any = sort
    if isinstance(sort, Sequence):
        pairs = [(each, direction) if isinstance(each, str) else each for each in sort]
    try:
        return dict(pairs)
    except (TypeError, ValueError):
        raise InvalidUse(f"a sort must be a field, or pairs of a field and 1 or -1, not {sort!r:.60}") from None


def format_at(at: object) -> object:
    """Convert a query's `at` to the form in which it is sent.

    Raises:
        InvalidUse: `at` is a datetime without a time zone.
    """
    if not isinstance(at, datetime):
        return at
    if at.utcoffset() is None:
        raise InvalidUse(f"at needs a time zone, as in datetime.now(UTC), and {at} has none")
    return at.isoformat()


@dataclass(frozen=True, slots=True, kw_only=True)
class QueryOptions:
    """The parameters of a query, in the form in which they are sent. A `limit` of 0 means no limit."""

    filter: dict[str, Any]
    projection: dict[str, Any] | None
    sort: dict[str, Any] | None
    limit: int
    skip: int
    collation: Collation | None = None
    hint: str | None
    max_time_ms: int | None
    max_docs_examined: int | None
    require_index: bool
    at: str | datetime | None = None

    def body(self) -> dict[str, Any]:
        """Return the request body, with only the fields that are set."""
        members = {
            "filter": self.filter,
            "projection": self.projection,
            "sort": self.sort,
            "collation": self.collation,
            "hint": self.hint,
            "max_time_ms": self.max_time_ms,
            "max_docs_examined": self.max_docs_examined,
            "require_index": self.require_index or None,
            "at": format_at(self.at),
        }
        return {name: value for name, value in members.items() if value is not None}


@dataclass(frozen=True, slots=True)
class Page(Generic[DocumentT]):
    """The result of `page`."""

    documents: list[DocumentT]
    token: str | None
    """Continues after this page, or None at the end. It is encrypted, fits into a URL, and does not expire."""


class AsyncCursor(PymongoHintsMixin, AsyncTables, Generic[DocumentT]):
    """The result of a query. Read it once, with `async for`, `pages`, `to_list`, `first` or `to_arrow`.

    Each page is a separate read, from any node, and may see writes made since the previous page. So a document can be
    returned twice, or skipped, if one of its sort fields changes between two pages.

    A document that does not fit the class raises `DocumentMismatch`. Iterate again to continue after it.
    """

    def __init__(
        self,
        caller: RequestSender,
        database: str,
        path: str,
        options: CallOptions,
        query: QueryOptions,
        kind: type | None = None,
    ) -> None:
        check_count("limit", query.limit)
        check_count("skip", query.skip)
        self._caller = caller
        self._new_caller: Callable[[], RequestSender] | None = None
        self._database = database
        self._path = path
        self._options = options
        self._query = query
        self._kind = kind
        self._is_started = self._has_last_page = False
        self.stats: list[Mapping[str, Any]] = []
        """The cost of each page: `docs_examined`, `keys_examined`, `index`, `time_ms`.

        A user with a row filter on the collection gets only the time.
        """

    def sort(self, field: Sort, direction: int = 1) -> AsyncCursor[DocumentT]:
        """Return a cursor with this sort order."""
        return self._copy_with(sort=resolve_sort(self._kind, sort_document(field, direction)))

    def limit(self, count: int) -> AsyncCursor[DocumentT]:
        """Return a cursor that ends after this many documents; 0 means no limit."""
        return self._copy_with(limit=count)

    def skip(self, count: int) -> AsyncCursor[DocumentT]:
        """Return a cursor that skips this many documents at the start."""
        return self._copy_with(skip=count)

    def hint(self, index: str) -> AsyncCursor[DocumentT]:
        """Return a cursor that uses the index with this name."""
        return self._copy_with(hint=index)

    def at(self, snapshot: str | datetime) -> AsyncCursor[DocumentT]:
        """Return a cursor that reads all its pages from an earlier state of the database.

        `snapshot` is a token from `AsyncDatabase.snapshot`, or a past time. A past time requires a database that keeps
        history.
        """
        return self._copy_with(at=snapshot)

    async def to_list(self, length: int | None = None) -> list[DocumentT]:
        """Return all documents, or the first `length` of them."""
        if length is None:
            return wrap_for_notebook([document async for page in self.pages() for document in page], self._options)
        check_count("length", length)
        cursor = self._copy_with(limit=_clamp_to_limit(length, self._query.limit))
        return wrap_for_notebook([document async for document in cursor] if length else [], self._options)

    async def first(self) -> DocumentT | None:
        """Return the first document, or None."""
        async for document in self._copy_with(limit=1):
            return document
        return None

    async def page(self, size: int, after: str | None = None) -> Page[DocumentT]:
        """Return up to `size` documents, and a token with which the same query gets the next ones as `after`.

        Raises:
            InvalidRequest: the token was altered, or belongs to another query.
        """
        check_count("size", size)
        if not 1 <= size <= PAGE_DOCUMENTS_MAX or self._query.limit:
            raise InvalidUse(f"page needs a size from 1 to {PAGE_DOCUMENTS_MAX}, and a cursor without a limit")
        query, skip = await self._encode_query(), 0 if after else self._query.skip
        documents, token = await self._fetch_page(self._begin_read(), query, size, skip, after or None, size)
        kind = self._kind if self._query.projection is None else None
        return read_result(documents, self._options, kind, lambda found: Page(found, token))

    async def explain(self) -> dict[str, Any]:
        """Return the plan of the query, and its cost."""
        body = self._query.body() | _limit_and_skip_fields(min(self._query.limit, PAGE_DOCUMENTS_MAX), self._query.skip)
        response = await self._begin_read().call(
            "POST",
            f"{self._path}/explain",
            self._options,
            database=self._database,
            body=encode_request(body, self._options),
        )
        return response.json_object()

    async def split(self, count: int) -> list[AsyncCursor[DocumentT]]:
        """Return at most `count` cursors over ranges of ids, of about equal size. Each document is in exactly one.

        Cursors can be pickled, so each Dask, Ray, Spark or `multiprocessing` task can read one.

        Raises:
            InvalidUse: the cursor has a sort, a limit or a skip.
        """
        check_count("count", count)
        query = self._query
        if query.sort or query.limit or query.skip or not count:
            raise InvalidUse("split needs a count of at least 1, and a cursor without a sort, a limit or a skip")
        stages = [{"$project": {"_id": 1}}, {"$sample": {"size": count * SAMPLES_PER_RANGE}}, {"$sort": {"_id": 1}}]
        body = {"pipeline": [{"$match": query.filter}, *stages], "collation": query.collation}
        sample = AsyncPipelineCursor(self._begin_read(), self._database, self._path, self._options, body)
        ids = [document.get("_id") async for page in sample._json_pages() for document in page]
        # The sample may miss rare ids of a different type. The lowest and highest ids reveal those without a scan.
        ends = [
            self._copy_with(filter={}, projection={"_id": 1}, sort={"_id": way}, limit=1, hint=None) for way in (1, -1)
        ]
        extremes = [document.get("_id") for end in ends async for page in end._json_pages() for document in page]
        ranges = id_ranges(ids, extremes, count)
        return [self._copy_with(filter={"$and": [query.filter, each]} if query.filter else each) for each in ranges]

    @stays_failed
    async def __aiter__(self) -> AsyncIterator[DocumentT]:
        async for page in self._model_pages():
            for document in page if type(page) is list else [page]:
                yield document

    @stays_failed
    async def pages(self) -> AsyncIterator[list[DocumentT]]:
        """Yield the documents page by page, as one list per response."""
        async for page in self._model_pages():
            yield page

    async def _model_pages(self) -> AsyncIterator[Any]:
        """Yield lists of documents. A document that does not fit splits its page, and is yielded as its error."""
        # The results of a projection lack fields of the model, so they are dicts.
        kind = self._kind if self._query.projection is None else None
        async for page in self._json_pages():
            items = read_documents(page, self._options)
            parts = [items] if kind is None else _split_at_errors([to_model_or_error(kind, each) for each in items])
            is_last = self._has_last_page
            for part in parts:
                self._has_last_page = is_last and part is parts[-1]
                yield part

    async def _json_pages(self) -> AsyncIterator[list[Any]]:
        if self._is_started:
            raise InvalidUse("a cursor can be read only once: call find again")
        self._is_started = True
        caller = self._begin_read()
        query = await self._encode_query()
        left = self._query.limit or None
        skip = self._query.skip
        cursor: str | None = None
        # A node parses and plans the query again for each page. Use larger pages for a long query (such as a list of
        # ids), where that would be most of the work.
        size = min(max(PAGE_DOCUMENTS, len(query) // QUERY_BYTES_PER_DOCUMENT), PAGE_DOCUMENTS_MAX)
        while left is None or left > 0:
            documents, cursor = await self._fetch_page(caller, query, min(left or size, size), skip, cursor, left)
            if self._is_rescanning_index(len(documents)):
                size = min(2 * size, PAGE_DOCUMENTS_MAX)
            # Count before yielding, because the caller may modify the list.
            if left is not None:
                left -= len(documents)
            self._has_last_page = cursor is None or left == 0
            if documents:
                yield documents
            skip = 0
            if cursor is None:
                return

    async def _encode_query(self) -> bytes:
        query = encode_request(body := self._query.body(), self._options)
        await reject_unordered(self._caller, self._database, self._path, self._options, body)
        return query

    def _begin_read(self) -> RequestSender:
        return self._caller if self._new_caller is None else self._new_caller()

    def _is_rescanning_index(self, found: int) -> bool:
        """Return whether the last page was fast, but examined many more index entries than it returned documents.

        If the index is not in the query's sort order, every page rescans all its entries, so fewer pages are cheaper.
        """
        stats = self.stats[-1]
        keys_examined: int = stats.get("keys_examined") or 0
        time_ms: float = stats.get("time_ms", 0)
        return keys_examined > 2 * found and time_ms < FAST_PAGE_TIMEOUT_FRACTION * 1000 * self._options.timeout_s

    async def _fetch_page(
        self, caller: RequestSender, query: bytes, limit: int, skip: int, cursor: str | None, left: int | None
    ) -> tuple[list[Any], str | None]:
        """Fetch one page. Return its documents and the cursor for the next page, which is None after the last page.

        `left` is the number of documents still wanted, including this page. It lets a node sort, or run a view, once
        for all pages.
        """
        place = _limit_and_skip_fields(limit, skip) | ({} if cursor is None else {"cursor": cursor})
        try:
            response = await caller.call(
                "POST",
                f"{self._path}/query",
                self._options,
                database=self._database,
                body=b"%b,%b" % (query[:-1], encode(place)[1:]),
                conditions=[("Prefer", f"read-ahead={left or 'all'}")],
            )
        except NotFound as error:
            if cursor is not None:
                # The collection was dropped between two pages.
                raise
            response = empty_result(error, self._options)
        page = response.json_object()
        self.stats.append(page.get("stats", {}))
        return _read_page(response, page, cursor)

    def _copy_with(self, **changes: Any) -> AsyncCursor[DocumentT]:
        if self._is_started:
            raise InvalidUse("a cursor that is being read cannot be changed")
        query = dataclasses.replace(self._query, **changes)
        cursor: AsyncCursor[DocumentT] = AsyncCursor(
            self._caller, self._database, self._path, self._options, query, self._kind
        )
        cursor._new_caller = self._new_caller
        return cursor


class AsyncPipelineCursor(AsyncTables):
    """A cursor over a pipeline result of any size. Each iteration runs the pipeline again and fetches it in pages."""

    def __init__(
        self, caller: RequestSender, database: str, path: str, options: CallOptions, body: dict[str, Any]
    ) -> None:
        self._caller = caller
        self._database = database
        self._path = path
        self._options = options
        self._body = body | {"at": format_at(body["at"])} if "at" in body else body

    async def to_list(self) -> list[Document]:
        """Return all documents."""
        return wrap_for_notebook([document async for page in self.pages() for document in page], self._options)

    @stays_failed
    async def __aiter__(self) -> AsyncIterator[Document]:
        async for page in self.pages():
            for document in page:
                yield document

    @stays_failed
    async def pages(self) -> AsyncIterator[list[Document]]:
        """Yield the documents page by page, as one list per response."""
        async for page in self._json_pages():
            yield read_documents(page, self._options)

    async def _json_pages(self) -> AsyncIterator[list[Any]]:
        asked = encode_request({"limit": PAGE_DOCUMENTS_MAX, **self._body}, self._options)
        await reject_unordered(self._caller, self._database, self._path, self._options, self._body)
        cursor: str | None = None
        while True:
            sent = asked if cursor is None else b'%b,"cursor":%b}' % (asked[:-1], encode(cursor))
            try:
                response = await self._caller.call(
                    "POST", f"{self._path}/aggregate", self._options, database=self._database, body=sent
                )
            except NotFound as error:
                if cursor is not None:
                    raise
                response = empty_result(error, self._options, self._body)
            documents, cursor = _read_page(response, response.json_object(), cursor)
            if documents:
                yield documents
            if cursor is None:
                return


def _split_at_errors(items: list[Any]) -> list[Any]:
    parts: list[Any] = []
    for is_error, run in groupby(items, lambda item: type(item) is DocumentMismatch):
        found = [*run]
        parts += found if is_error else [found]
    return parts


def _read_page(response: Response, page: dict[str, Any], cursor: str | None) -> tuple[list[Any], str | None]:
    """Return the documents and the next cursor from a page that was requested with `cursor`."""
    following = page.get("cursor")
    if following is not None and (not isinstance(following, str) or following == cursor):
        raise response.invalid_body_error(f"the answer's cursor leads nowhere: {following!r:.60}")
    return response.require_field(page, "documents", list), following


async def first_documents(cursor: AsyncCursor[Any] | AsyncPipelineCursor, count: int) -> list[Any]:
    """Return the first `count` documents of a cursor, using a separate read that does not consume the cursor."""
    if isinstance(cursor, AsyncPipelineCursor):
        body = cursor._body | {"pipeline": [*cursor._body["pipeline"], {"$limit": count}]}
        return await AsyncPipelineCursor(
            cursor._caller, cursor._database, cursor._path, cursor._options, body
        ).to_list()
    unread = copy(cursor)
    unread._is_started = False
    return await unread.to_list(count)


def has_last_page(cursor: AsyncCursor[Any]) -> bool:
    """Return whether the page that the cursor yielded most recently is its last."""
    return cursor._has_last_page


def separate_reads(cursor: AsyncCursor[Any], new_caller: Callable[[], RequestSender]) -> None:
    """Make each read of this cursor, or of a cursor derived from it, use a new caller for all its pages."""
    cursor._new_caller = new_caller


def _limit_and_skip_fields(limit: int, skip: int) -> dict[str, Any]:
    bounds = {"limit": limit, "skip": skip}
    return {name: value for name, value in bounds.items() if value}


def _clamp_to_limit(length: int, limit: int) -> int:
    return min(length, limit) if limit else length


def id_ranges(sample: Sequence[Any], extremes: Sequence[Any], count: int) -> list[dict[str, Any]]:
    """Return at most `count` filters. Each document matches exactly one of them.

    A range filter matches only values of the same type as its bound. So all bounds have the most common id type, and
    the first range also covers the ids of all other types.

    `sample` is a sorted random sample of ids. `extremes` are the lowest and the highest id of the collection.
    """
    types = Counter(filter(None, map(_comparison_type_of, sample)))
    if not types:
        return [{}]
    ((usual, _),) = types.most_common(1)
    ids = [id for id in sample if _comparison_type_of(id) == usual]
    bounds = [ids[position] for position in sorted({len(ids) * number // count for number in range(count)} - {0})]
    if not bounds:
        return [{}]
    has_one_type = all(_comparison_type_of(id) == usual for id in extremes)
    first = _upper_bound_condition(bounds[0]) if has_one_type else {"$not": {"$gte": bounds[0]}}
    middle = [{"$gte": low, **_upper_bound_condition(high)} for low, high in pairwise(bounds)]
    return [{"_id": each} for each in (first, *middle, {"$gte": bounds[-1]})]


def _upper_bound_condition(bound: Any) -> dict[str, Any]:
    """Return the condition for an exclusive upper bound.

    In a view, an id can be an array. The `$not` assigns such an id only to the range of its highest element.
    """
    return {"$lt": bound, "$not": {"$gte": bound}}


def _comparison_type_of(id: Any) -> str | None:
    """Return the name of the type class within which filters compare this id, or None if it cannot be a bound."""
    if not isinstance(id, dict):
        return {int: "number", float: "number", str: "string"}.get(type(id))
    tag = next(iter(id), "")
    if tag in (LONG_TAG, DOUBLE_TAG, DECIMAL_TAG):
        return None if id[tag] == "NaN" else "number"
    return tag if tag in (DATE_TAG, OBJECT_ID_TAG, BINARY_TAG) else None if tag.startswith("$") else "object"
