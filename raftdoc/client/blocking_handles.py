"""The blocking handles: databases, collections, cursors, transactions and streams.

Each method runs the corresponding async method on the client's `Portal`, and waits for its result. This module contains
no HTTP logic.
"""

from __future__ import annotations

from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Generator,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import aclosing, closing
from datetime import datetime
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, TypeVar, cast, overload

from raftdoc.client.collection import AsyncCollection
from raftdoc.client.cursor import AsyncCursor, AsyncPipelineCursor, Sort, first_documents, has_last_page
from raftdoc.client.database import AsyncDatabase
from raftdoc.client.errors import InvalidUse
from raftdoc.client.facades import Facade, copy_name_and_doc, delegate, make_blocking
from raftdoc.client.files import AsyncDownload, FileInfo, UploadBody, UploadContent
from raftdoc.client.iterators import stays_failed
from raftdoc.client.live import LiveState
from raftdoc.client.notebooks import ROWS_MAX, render_html_table
from raftdoc.client.portal import Portal
from raftdoc.client.projections import Filter, Find, FindAndDelete, FindAndReplace, FindAndUpdate, Search
from raftdoc.client.pymongo_names import PymongoHintsMixin
from raftdoc.client.tables import AsyncTables
from raftdoc.client.transaction import AsyncTransaction, Isolation
from raftdoc.client.transaction_collection import AsyncTransactionCollection
from raftdoc.client.values import Document, DocumentT, IdT_co, InsertOneResult, StoresIds
from raftdoc.client.watch import AsyncWatch, Change

P = ParamSpec("P")
T = TypeVar("T")
Inner = TypeVar("Inner")


def _make_blocking_upload(
    method: Callable[Concatenate[Inner, P], Awaitable[T]],
) -> Callable[Concatenate[Facade[Inner], P], T]:
    """Wrap an async upload method as a blocking method that streams the content instead of reading it all first.

    If the upload fails and the content is an open file, the file is rewound so that the caller can retry.
    """
    act: Callable[..., Awaitable[T]] = method

    def upload(self: Facade[Inner], /, name: str, content: UploadContent, **options: object) -> T:
        with closing(UploadBody(content)) as body:
            try:
                return self._portal.run(act(self._inner, name, body, **options))
            except BaseException:
                # Safety: rewind now. After Ctrl-C, the loop thread cancels the call only later, and the caller may
                # retry before that.
                body.restore_position()
                raise

    return copy_name_and_doc(method, upload)


class Tables:
    """A base class that returns the documents of a cursor as a table; see `AsyncTables`."""

    _portal: Portal
    _inner: AsyncCursor[Any] | AsyncPipelineCursor
    _table: Any = None

    to_arrow = make_blocking(AsyncTables.to_arrow)
    to_pandas = make_blocking(AsyncTables.to_pandas)
    to_polars = make_blocking(AsyncTables.to_polars)

    def _repr_html_(self) -> str:
        """Render the first documents as HTML for a notebook. This does not consume the cursor."""
        return render_html_table(self._portal.run(first_documents(self._inner, ROWS_MAX + 1)))

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        """Export the documents as an Arrow stream, for DuckDB and others. The first call reads and caches them."""
        # Safety: DuckDB calls this once for the schema and again for the rows. A second read could infer different
        # types.
        if self._table is None:
            self._table = self.to_arrow()
        return self._table.__arrow_c_stream__(requested_schema)


class PipelineCursor(Tables):
    """The result of a pipeline; see `AsyncPipelineCursor`."""

    _inner: AsyncPipelineCursor

    def __init__(self, portal: Portal, inner: AsyncPipelineCursor) -> None:
        self._portal = portal
        self._inner = inner

    @stays_failed
    def __iter__(self) -> Iterator[Document]:
        for page in self.pages():
            yield from page

    @stays_failed
    def pages(self) -> Iterator[list[Document]]:
        """Yield the documents page by page, as one list per response."""
        yield from _iter_pages(self._portal, self._inner.pages())

    to_list = make_blocking(AsyncPipelineCursor.to_list)


class Cursor(PymongoHintsMixin, Tables, Generic[DocumentT]):
    """The documents of a query; see `AsyncCursor`."""

    _inner: AsyncCursor[DocumentT]

    def __init__(self, portal: Portal, inner: AsyncCursor[DocumentT]) -> None:
        self._portal = portal
        self._inner = inner

    @property
    def stats(self) -> list[Mapping[str, Any]]:
        """The cost of each page; see `AsyncCursor`."""
        return self._inner.stats

    def sort(self, field: Sort, direction: int = 1) -> Cursor[DocumentT]:
        """Return a cursor with this sort order."""
        return Cursor(self._portal, self._inner.sort(field, direction))

    def limit(self, count: int) -> Cursor[DocumentT]:
        """Return a cursor that ends after this many documents; 0 means no limit."""
        return Cursor(self._portal, self._inner.limit(count))

    def skip(self, count: int) -> Cursor[DocumentT]:
        """Return a cursor that skips this many documents at the start."""
        return Cursor(self._portal, self._inner.skip(count))

    def hint(self, index: str) -> Cursor[DocumentT]:
        """Return a cursor that uses the index with this name."""
        return Cursor(self._portal, self._inner.hint(index))

    def at(self, snapshot: str | datetime) -> Cursor[DocumentT]:
        """Return a cursor that reads at a snapshot token or at a past time; see `AsyncCursor.at`."""
        return Cursor(self._portal, self._inner.at(snapshot))

    def split(self, count: int) -> list[Cursor[DocumentT]]:
        """Return at most `count` cursors over ranges of ids, for parallel tasks; see `AsyncCursor.split`."""
        return [Cursor(self._portal, each) for each in self._portal.run(self._inner.split(count))]

    @stays_failed
    def __iter__(self) -> Iterator[DocumentT]:
        for page in self._model_pages():
            yield from page if type(page) is list else [page]

    @stays_failed
    def pages(self) -> Iterator[list[DocumentT]]:
        """Yield the documents page by page, as one list per response."""
        yield from self._model_pages()

    def _model_pages(self) -> Iterator[Any]:
        return _iter_pages(self._portal, self._inner._model_pages(), lambda: has_last_page(self._inner))

    to_list = make_blocking(AsyncCursor[DocumentT].to_list)
    first = make_blocking(AsyncCursor[DocumentT].first)
    page = make_blocking(AsyncCursor[DocumentT].page)
    explain = make_blocking(AsyncCursor[DocumentT].explain)


def _iter_pages(
    portal: Portal, pages: AsyncIterator[list[DocumentT]], is_last: Callable[[], bool] = lambda: False
) -> Iterator[list[DocumentT]]:
    """Iterate over async pages from blocking code.

    A thread switch costs more than handling a document, so switch once per page, and not again to detect the end.
    """

    async def next_page() -> list[DocumentT] | None:
        page = await anext(pages, None)
        if is_last():
            await anext(pages, None)
        return page

    while (page := portal.run(next_page())) is not None:
        yield page
        if is_last():
            return


class Watch(Generic[DocumentT]):
    """A change feed, to iterate with `for`; see `AsyncWatch`."""

    def __init__(self, portal: Portal, create: Callable[[], AsyncWatch[DocumentT]]) -> None:
        async def start() -> AsyncWatch[DocumentT]:
            # A watch starts in the loop that is running when it is created, which must be the client's.
            return await create()

        self._portal = portal
        self._inner = portal.run(start())
        self._change_count = 0

    @property
    def token(self) -> str | None:
        """The resume token after the last change read, for `resume_after`, or None if nothing has arrived yet."""
        # Count only delivered changes: Ctrl-C can strike after a change has arrived but before the caller gets it.
        return self._inner.token_after(self._change_count)

    @stays_failed
    def __iter__(self) -> Iterator[Change[DocumentT]]:
        with closing(_iter_stream(self._portal, self._inner._changes_and_errors())) as changes:
            for change in changes:
                self._change_count += 1
                yield change

    def _read_ahead(self, batch_s: float) -> Iterator[Change[DocumentT]]:
        """Iterate a feed that has an end, fetching its changes in batches. This does not advance `token`.

        Each batch holds the changes that the event loop's thread reads in `batch_s` seconds. So there is one thread
        switch per batch instead of one per change.
        """

        async def read_batches() -> AsyncGenerator[list[Change[DocumentT]], None]:
            batch, stop_s = [], monotonic() + batch_s
            async with aclosing(self._inner._changes_and_errors()) as changes:
                async for change in changes:
                    batch.append(change)
                    if monotonic() >= stop_s:
                        yield batch
                        batch, stop_s = [], monotonic() + batch_s
            yield batch

        with closing(_iter_stream(self._portal, read_batches())) as batches:
            for batch in batches:
                yield from batch


def _iter_stream(portal: Portal, items: AsyncIterator[T]) -> Generator[T, None, None]:
    try:
        while (item := portal.run(_next_or_none(items))) is not None:
            yield item
    finally:
        # Close the generator when the caller leaves the loop, because the stream may never end by itself.
        portal.leave(_close_async_generator(items))


class Download:
    """The bytes of a file; see `AsyncDownload`."""

    def __init__(self, portal: Portal, inner: AsyncDownload) -> None:
        self._portal = portal
        self._inner = portal.run(inner)

    @stays_failed
    def __iter__(self) -> Iterator[bytes]:
        yield from _iter_stream(self._portal, aiter(self._inner))

    read = make_blocking(AsyncDownload.read)


async def _next_or_none(items: AsyncIterator[T]) -> T | None:
    return await anext(items, None)


async def _close_async_generator(items: AsyncIterator[Any]) -> None:
    # If an interrupted read is still being cancelled, that cancellation closes the stream.
    if isinstance(items, AsyncGenerator) and not getattr(items, "ag_running", False):
        await items.aclose()


class Collection(PymongoHintsMixin, Generic[DocumentT]):
    """One collection; see `AsyncCollection`."""

    def __init__(self, portal: Portal, inner: AsyncCollection[DocumentT]) -> None:
        self._portal = portal
        self._inner = inner

    def __repr__(self) -> str:
        return f"Collection({self._inner.database!r}, {self.name!r})"

    @property
    def name(self) -> str:
        return self._inner.name

    def with_options(self, **changes: Any) -> Collection[DocumentT]:
        """Return a handle to this collection with different call options; see `CallOptions`."""
        return Collection(self._portal, self._inner.with_options(**changes))

    def aggregate_pages(self, /, pipeline: Sequence[Mapping[str, Any]], **options: Any) -> Iterator[list[Document]]:
        """Iterate over the result of a pipeline page by page. The request is sent on the first read.

        Use this for results that are too large for a list.
        """
        return self.aggregate_cursor(pipeline, **options).pages()

    def watch(
        self,
        filter: Filter | None = None,
        *,
        snapshot: bool = False,
        resume_after: str | None = None,
        previous: bool = False,
        until: str | None = None,
    ) -> Watch[DocumentT]:
        """Return a change feed for the collection; see `AsyncCollection.watch`."""
        watch = partial(self._inner.watch, filter, snapshot=snapshot, resume_after=resume_after, previous=previous)
        return Watch(self._portal, partial(watch, until=until))

    def rename(self, name: str, *, drop_target: bool = False) -> Collection[DocumentT]:
        """Rename the collection, and return a handle with the new name; see `AsyncCollection.rename`."""
        return Collection(self._portal, self._portal.run(self._inner.rename(name, drop_target=drop_target)))

    if TYPE_CHECKING:
        # The overloads are repeated here because `make_blocking` cannot preserve them for type checkers.
        @overload
        def insert_one(self: StoresIds[IdT_co], document: DocumentT) -> InsertOneResult[IdT_co]: ...
        @overload
        def insert_one(self, document: DocumentT) -> InsertOneResult: ...
        def insert_one(self, document: DocumentT) -> InsertOneResult: ...
    else:
        insert_one = make_blocking(AsyncCollection.insert_one)

    get = make_blocking(AsyncCollection[DocumentT].get)
    get_versioned = make_blocking(AsyncCollection[DocumentT].get_versioned)
    exists = make_blocking(AsyncCollection[DocumentT].exists)
    put = make_blocking(AsyncCollection[DocumentT].put)
    delete = make_blocking(AsyncCollection[DocumentT].delete)
    insert_many = make_blocking(AsyncCollection[DocumentT].insert_many)
    patch = make_blocking(AsyncCollection[DocumentT].patch)
    update_one = make_blocking(AsyncCollection[DocumentT].update_one)
    update_many = make_blocking(AsyncCollection[DocumentT].update_many)
    replace_one = make_blocking(AsyncCollection[DocumentT].replace_one)
    delete_one = make_blocking(AsyncCollection[DocumentT].delete_one)
    delete_many = make_blocking(AsyncCollection[DocumentT].delete_many)
    find_one_and_update = cast(
        "FindAndUpdate[DocumentT | None, Document | None]", make_blocking(AsyncCollection.find_one_and_update)
    )
    find_one_and_replace = cast(
        "FindAndReplace[DocumentT, DocumentT | None, Document | None]",
        make_blocking(AsyncCollection.find_one_and_replace),
    )
    find_one_and_delete = cast(
        "FindAndDelete[DocumentT | None, Document | None]", make_blocking(AsyncCollection.find_one_and_delete)
    )
    bulk_write = make_blocking(AsyncCollection[DocumentT].bulk_write)
    create_index = make_blocking(AsyncCollection[DocumentT].create_index)
    create_indexes = make_blocking(AsyncCollection[DocumentT].create_indexes)
    create_search_index = make_blocking(AsyncCollection[DocumentT].create_search_index)
    create_vector_index = make_blocking(AsyncCollection[DocumentT].create_vector_index)
    change_index = make_blocking(AsyncCollection[DocumentT].change_index)
    indexes = make_blocking(AsyncCollection[DocumentT].indexes)
    index = make_blocking(AsyncCollection[DocumentT].index)
    drop_index = make_blocking(AsyncCollection[DocumentT].drop_index)
    set_schema = make_blocking(AsyncCollection[DocumentT].set_schema)
    set_options = make_blocking(AsyncCollection[DocumentT].set_options)
    cap = make_blocking(AsyncCollection[DocumentT].cap)
    tail = make_blocking(AsyncCollection[DocumentT].tail)
    history = make_blocking(AsyncCollection[DocumentT].history)
    violations = make_blocking(AsyncCollection[DocumentT].violations)
    find = cast("Find[Cursor[DocumentT], Cursor[Document]]", delegate(AsyncCollection.find, Cursor))
    search = cast("Search[Cursor[DocumentT], Cursor[Document]]", delegate(AsyncCollection.search, Cursor))
    find_one = cast("Find[DocumentT | None, Document | None]", make_blocking(AsyncCollection.find_one))
    count_documents = make_blocking(AsyncCollection[DocumentT].count_documents)
    estimated_document_count = make_blocking(AsyncCollection[DocumentT].estimated_document_count)
    distinct = make_blocking(AsyncCollection[DocumentT].distinct)
    aggregate = make_blocking(AsyncCollection[DocumentT].aggregate)
    aggregate_cursor = delegate(AsyncCollection[DocumentT].aggregate_cursor, PipelineCursor)
    nearest = make_blocking(AsyncCollection[DocumentT].nearest)
    get_many = make_blocking(AsyncCollection[DocumentT].get_many)
    drop = make_blocking(AsyncCollection[DocumentT].drop)


class TransactionCollection(PymongoHintsMixin, Generic[DocumentT]):
    """A collection in a transaction; see `AsyncTransactionCollection`."""

    def __init__(self, portal: Portal, inner: AsyncTransactionCollection[DocumentT]) -> None:
        self._portal = portal
        self._inner = inner
        self.name = inner.name
        self.insert_one = inner.insert_one
        self.insert_many = inner.insert_many
        self.bulk_write = inner.bulk_write
        self.put = inner.put
        self.replace_one = inner.replace_one
        self.update_one = inner.update_one
        self.delete_one = inner.delete_one

    find = cast("Find[Cursor[DocumentT], Cursor[Document]]", delegate(AsyncTransactionCollection.find, Cursor))
    search = cast("Search[Cursor[DocumentT], Cursor[Document]]", delegate(AsyncTransactionCollection.search, Cursor))
    get = make_blocking(AsyncTransactionCollection[DocumentT].get)
    find_one = cast("Find[DocumentT | None, Document | None]", make_blocking(AsyncTransactionCollection.find_one))
    count_documents = make_blocking(AsyncTransactionCollection[DocumentT].count_documents)
    distinct = make_blocking(AsyncTransactionCollection[DocumentT].distinct)
    aggregate = make_blocking(AsyncTransactionCollection[DocumentT].aggregate)
    nearest = make_blocking(AsyncTransactionCollection[DocumentT].nearest)
    exists = make_blocking(AsyncTransactionCollection[DocumentT].exists)
    get_many = make_blocking(AsyncTransactionCollection[DocumentT].get_many)
    delete = make_blocking(AsyncTransactionCollection[DocumentT].delete)
    delete_many = make_blocking(AsyncTransactionCollection[DocumentT].delete_many)
    update_many = make_blocking(AsyncTransactionCollection[DocumentT].update_many)
    find_one_and_update = cast(
        "FindAndUpdate[DocumentT | None, Document | None]",
        make_blocking(AsyncTransactionCollection.find_one_and_update),
    )
    find_one_and_replace = cast(
        "FindAndReplace[DocumentT | Mapping[str, Any], DocumentT | None, Document | None]",
        make_blocking(AsyncTransactionCollection.find_one_and_replace),
    )
    find_one_and_delete = cast(
        "FindAndDelete[DocumentT | None, Document | None]",
        make_blocking(AsyncTransactionCollection.find_one_and_delete),
    )


class Transaction:
    """The argument of the function that `Database.transaction` runs. `txn["orders"]` is a collection."""

    def __init__(self, portal: Portal, inner: AsyncTransaction) -> None:
        self._portal = portal
        self._inner = inner

    @overload
    def collection(self, name: str) -> TransactionCollection[Document]: ...
    @overload
    def collection(self, name: str, kind: type[DocumentT]) -> TransactionCollection[DocumentT]: ...
    def collection(self, name: str, kind: type[Any] = dict) -> TransactionCollection[Any]:
        """Return a collection whose reads and writes belong to this transaction; see `AsyncTransaction.collection`."""
        return TransactionCollection(self._portal, self._inner.collection(name, kind))

    def __getitem__(self, name: str) -> TransactionCollection[Document]:
        return self.collection(name)


class Database(PymongoHintsMixin):
    """One database; see `AsyncDatabase`."""

    def __init__(self, portal: Portal, inner: AsyncDatabase) -> None:
        self._portal = portal
        self._inner = inner

    def __repr__(self) -> str:
        return f"Database({self.name!r})"

    @property
    def name(self) -> str:
        return self._inner.name

    @overload
    def collection(self, name: str) -> Collection[Document]: ...
    @overload
    def collection(self, name: str, kind: type[DocumentT]) -> Collection[DocumentT]: ...
    def collection(self, name: str, kind: type[Any] = dict) -> Collection[Any]:
        """Return a handle to a collection. `kind` is the type of its documents; see `AsyncDatabase.collection`."""
        return Collection(self._portal, self._inner.collection(name, kind))

    def __getitem__(self, name: str) -> Collection[Document]:
        return self.collection(name)

    def with_options(self, **changes: Any) -> Database:
        """Return a handle to this database with different call options; see `CallOptions`."""
        return Database(self._portal, self._inner.with_options(**changes))

    def create_collection(self, name: str, options: dict[str, Any] | None = None) -> Collection[Document]:
        """Create a collection with options. Without options this is unnecessary: the first write creates it."""
        return Collection(self._portal, self._portal.run(self._inner.create_collection(name, options)))

    def watch(
        self,
        filter: Filter | None = None,
        *,
        snapshot: bool = False,
        resume_after: str | None = None,
        previous: bool = False,
        until: str | None = None,
    ) -> Watch[Document]:
        """Return a change feed for all collections; see `AsyncCollection.watch`."""
        watch = partial(self._inner.watch, filter, snapshot=snapshot, resume_after=resume_after, previous=previous)
        return Watch(self._portal, partial(watch, until=until))

    def live(self, queries: Mapping[str, Mapping[str, Any]]) -> Generator[LiveState, None, None]:
        """Yield the states of several queries, indefinitely; see `AsyncDatabase.live`."""
        return stays_failed(_iter_stream)(self._portal, aiter(self._inner.live(queries)))

    def download(self, name: str, *, start: int = 0, revision: str | None = None) -> Download:
        """Download a file, starting at byte offset `start`. Iterate over the result, or call its `read` method.

        If `revision` is given, reading raises PreconditionFailed when the file has a different revision.

        Raises:
            NotFound: there is no such file.
        """
        return Download(self._portal, self._inner.download(name, start=start, revision=revision))

    @stays_failed
    def files(self, prefix: str = "") -> Iterator[FileInfo]:
        """Iterate over the files whose names begin with `prefix`, in the order of their names."""
        pages = self._inner.file_pages(prefix)
        while (page := self._portal.run(_next_or_none(pages))) is not None:
            yield from page

    upload = _make_blocking_upload(AsyncDatabase.upload)
    file_info = make_blocking(AsyncDatabase.file_info)
    signed_url = make_blocking(AsyncDatabase.signed_url)
    signed_urls = make_blocking(AsyncDatabase.signed_urls)
    delete_file = make_blocking(AsyncDatabase.delete_file)

    def transaction(self, function: Callable[[Transaction], T], *, isolation: Isolation = "serializable") -> T:
        """Run a function as an optimistic transaction, and return its result; see `AsyncDatabase.transaction`."""
        attempts = self._inner.attempts(isolation)
        while (transaction := self._portal.run(attempts.begin())) is not None:
            try:
                with transaction.run.mark_active():
                    result = function(Transaction(self._portal, transaction))
            except Exception:
                if self._portal.run(attempts.has_stale_reads(transaction)):
                    continue
                raise
            if isinstance(result, Coroutine):
                result.close()
                raise InvalidUse(
                    "the function of a transaction must be a plain def here: AsyncClient takes an async def"
                )
            if self._portal.run(attempts.commit(transaction, result)):
                return result
        answer: T = attempts.answer
        return answer

    commit = make_blocking(AsyncDatabase.commit)
    drop_collection = make_blocking(AsyncDatabase.drop_collection)
    collections = make_blocking(AsyncDatabase.collections)
    list_collection_names = make_blocking(AsyncDatabase.list_collection_names)
    snapshot = make_blocking(AsyncDatabase.snapshot)
    keep_changes = make_blocking(AsyncDatabase.keep_changes)
    split = make_blocking(AsyncDatabase.split)
    set_placement = make_blocking(AsyncDatabase.set_placement)
    set_quota = make_blocking(AsyncDatabase.set_quota)
    cancel_split = make_blocking(AsyncDatabase.cancel_split)
    info = make_blocking(AsyncDatabase.info)
