"""The blocking client. Each method runs the corresponding async method and waits for its result.

A `Client` owns one thread that runs an event loop, and calls from any number of threads are submitted to it. This
module contains no HTTP logic: `_make_blocking` wraps a coroutine method as a blocking one with the same signature.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Generator,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
    Sized,
)
from concurrent.futures import Future
from contextlib import closing, suppress
from functools import partial, update_wrapper
from os import PathLike
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, Protocol, TypeVar, cast, overload

from raftdoc.client.client import AsyncClient, AsyncClientView, AsyncClusterMethods
from raftdoc.client.collection import AsyncCollection
from raftdoc.client.copies import deep_copy
from raftdoc.client.cursor import AsyncCursor, AsyncPipelineCursor, Sort, first_documents, has_last_page
from raftdoc.client.database import AsyncDatabase
from raftdoc.client.errors import InvalidUse
from raftdoc.client.files import AsyncDownload, FileInfo, UploadBody, UploadContent
from raftdoc.client.frames import is_frame
from raftdoc.client.iterators import stays_failed
from raftdoc.client.live import LiveState
from raftdoc.client.model_types import is_model
from raftdoc.client.notebooks import ROWS_MAX, render_html_table
from raftdoc.client.options import CallOptions, ClientOptions, Session
from raftdoc.client.projections import Filter, Find, FindAndDelete, FindAndReplace, FindAndUpdate, Search
from raftdoc.client.pymongo_names import PymongoHintsMixin
from raftdoc.client.tables import AsyncTables
from raftdoc.client.transaction import AsyncTransaction, Isolation
from raftdoc.client.transaction_collection import AsyncTransactionCollection
from raftdoc.client.values import Document, DocumentT, IdT_co, InsertOneResult, StoresIds
from raftdoc.client.watch import AsyncWatch, Change

P = ParamSpec("P")
T = TypeVar("T")
ResultT = TypeVar("ResultT")
Inner = TypeVar("Inner")
Inner_co = TypeVar("Inner_co", covariant=True)


class Portal:
    """Runs awaitables on a background event loop thread. A forked process gets its own thread."""

    def __init__(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        """`loop` is the running loop, if the portal is to use that instead of a thread of its own."""
        self._threads: dict[int, LoopThread] = {} if loop is None else {os.getpid(): LoopThread(loop)}
        """Keyed by process id. After a fork, the parent's entry is left untouched: the parent owns that loop and its
        sockets.
        """
        self.is_closed = False

    def __reduce__(self) -> tuple[type[Portal], tuple[()]]:
        """Pickle as a new portal, which starts its own thread in the other process."""
        return CopiedPortal, ()

    def run(self, awaitable: Awaitable[T]) -> T:
        """Run the awaitable on the loop thread, and block until its result is available.

        Raises:
            InvalidUse: the client is closed, or this was called from the loop thread, which would deadlock.
        """
        if self._get_loop_thread().is_current:
            _close_unawaited(awaitable)
            raise InvalidUse(
                "this was called in the thread of the client, as by `__del__` or a handler of log lines: "
                "make the call in another thread"
            )
        future = self._submit(awaitable)
        try:
            return future.result()
        finally:
            # If Ctrl-C interrupts the wait, cancel the call so that it does not keep running in the background.
            future.cancel()

    def leave(self, end: Awaitable[None]) -> None:
        """Run the cleanup of an abandoned stream or of the client, and wait for it if possible.

        The garbage collector may trigger this on the loop thread, where waiting would deadlock.
        """
        with suppress(InvalidUse):  # the client is already closed, and so are its streams
            future = self._submit(end)
            if not self._get_loop_thread().is_current:
                future.result()

    def _submit(self, awaitable: Awaitable[T]) -> Future[T]:
        try:
            return self._get_loop_thread().begin(awaitable)
        except InvalidUse:
            _close_unawaited(awaitable)
            raise

    def _get_loop_thread(self) -> LoopThread:
        process = os.getpid()
        # If several threads race to make the first call in a new process, all must get the same LoopThread.
        return self._threads.get(process) or self._threads.setdefault(process, LoopThread())

    def close(self) -> None:
        """Stop the loop thread. Idempotent."""
        self.is_closed = True
        self._get_loop_thread().end()


class CopiedPortal(Portal):
    """The portal of an unpickled object.

    Its thread stops when the portal is garbage collected, because a task that receives a pickled cursor has no client
    to close.
    """

    def __del__(self) -> None:
        if not sys.is_finalizing() and (thread := self._threads.get(os.getpid())) is not None:
            thread.end(wait=False)


class LoopThread:
    """An event loop in a background thread, which is started lazily by the first call."""

    def __init__(self, borrowed: asyncio.AbstractEventLoop | None = None) -> None:
        self._lock = threading.RLock()
        """Reentrant, because the garbage collector may close an abandoned stream in the middle of `begin`, which calls
        `begin` again.
        """
        self._loop: asyncio.AbstractEventLoop | None = borrowed
        self._thread = None if borrowed is None else threading.current_thread()
        self._is_borrowed = borrowed is not None
        self._has_ended = False

    @property
    def is_current(self) -> bool:
        return threading.current_thread() is self._thread

    def begin(self, awaitable: Awaitable[T]) -> Future[T]:
        """Schedule an awaitable on the loop, and return a future for its result.

        Raises:
            InvalidUse: the loop has been stopped.
        """
        if sys.is_finalizing():
            raise InvalidUse("Python is ending: the thread of the client has stopped, and would never answer")
        with self._lock:
            if self._has_ended:
                raise InvalidUse("the client is closed")
            if self._loop is None:
                self._loop = asyncio.new_event_loop()
                self._thread = threading.Thread(
                    target=_run_loop, args=(self._loop,), name="raftdoc-client", daemon=True
                )
                self._thread.start()
            # Submit while holding the lock. A loop that is stopping would never run it, and the caller would hang.
            return asyncio.run_coroutine_threadsafe(_as_coroutine(awaitable), self._loop)

    def end(self, *, wait: bool = True) -> None:
        with self._lock:
            self._has_ended = True
            loop, thread, self._loop = self._loop, self._thread, None
        if loop is not None and thread is not None and not self._is_borrowed:
            loop.call_soon_threadsafe(loop.stop)
            if wait and not self.is_current:
                thread.join()


def _run_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Run a loop until it is stopped, then clean up its tasks and close it."""
    try:
        loop.run_forever()
        loop.run_until_complete(_clean_up_loop(loop))
    finally:
        loop.close()


async def _clean_up_loop(loop: asyncio.AbstractEventLoop) -> None:
    left = asyncio.all_tasks() - {asyncio.current_task()}
    for task in left:
        task.cancel()
    await asyncio.gather(*left, return_exceptions=True)
    # An abandoned stream releases its connection here.
    await loop.shutdown_asyncgens()
    # A transport closes its socket in the next iteration of the event loop.
    await asyncio.sleep(0)


def _close_unawaited(awaitable: Awaitable[object]) -> None:
    if isinstance(awaitable, Coroutine):
        awaitable.close()  # else Python warns that it was never awaited


async def _as_coroutine(awaitable: Awaitable[T]) -> T:
    return await awaitable


class Facade(Protocol[Inner_co]):
    """A blocking wrapper, which holds the wrapped async object and the portal that runs its methods."""

    _portal: Portal

    @property
    def _inner(self) -> Inner_co: ...


def _make_blocking(method: Callable[Concatenate[Inner, P], Awaitable[T]]) -> Callable[Concatenate[Facade[Inner], P], T]:
    """Wrap an async method as a blocking method."""
    return _delegate(method, lambda portal, running: portal.run(running))


def _delegate(
    method: Callable[Concatenate[Inner, P], ResultT], convert: Callable[[Portal, ResultT], T]
) -> Callable[Concatenate[Facade[Inner], P], T]:
    """Return a method that calls `method` of the wrapped object. `convert` turns its result into the blocking form."""
    act: Callable[..., ResultT] = method

    def call(self: Facade[Inner], /, *args: P.args, **kwargs: P.kwargs) -> T:
        given = [_materialize(value) for value in args]
        named = {name: _materialize(kwargs[name]) for name in kwargs}
        try:
            result = act(self._inner, *given, **named)
        except TypeError as error:
            # The arguments do not fit. Python's message names the async method, which the caller did not call.
            name = f"{type(self).__name__}.{method.__name__}"
            raise TypeError(str(error).replace(method.__qualname__, name)) from None
        return convert(self._portal, result)

    return _copy_name_and_doc(method, call)


def _make_blocking_upload(
    method: Callable[Concatenate[Inner, P], Awaitable[T]],
) -> Callable[Concatenate[Facade[Inner], P], T]:
    """Like `_make_blocking`, but does not read the content up front, and rewinds an open file after a failure."""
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

    return _copy_name_and_doc(method, upload)


def _copy_name_and_doc(method: Callable[..., object], call: Callable[..., T]) -> Callable[..., T]:
    # `help` and editors follow __wrapped__ to show the real parameters instead of *args and **kwargs.
    update_wrapper(call, method, assigned=("__name__", "__doc__"), updated=())
    call.__qualname__ = method.__qualname__.removeprefix("Async")
    return call


def _materialize(value: object) -> object:
    """Read a cursor or generator argument into a list. Return any other argument unchanged.

    A lazy iterable may itself make blocking client calls, so iterating it on the loop thread would deadlock.
    """
    if not isinstance(value, Iterable) or isinstance(value, Sized) or is_model(type(value)) or is_frame(value):
        return value
    return list(map(deep_copy, value))


class Tables:
    """A base class that returns the documents of a cursor as a table; see `AsyncTables`."""

    _portal: Portal
    _inner: AsyncCursor[Any] | AsyncPipelineCursor
    _table: Any = None

    to_arrow = _make_blocking(AsyncTables.to_arrow)
    to_pandas = _make_blocking(AsyncTables.to_pandas)
    to_polars = _make_blocking(AsyncTables.to_polars)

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

    to_list = _make_blocking(AsyncPipelineCursor.to_list)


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

    def at(self, snapshot: str) -> Cursor[DocumentT]:
        """Return a cursor that reads from a snapshot; see `AsyncCursor.at`."""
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

    to_list = _make_blocking(AsyncCursor[DocumentT].to_list)
    first = _make_blocking(AsyncCursor[DocumentT].first)
    page = _make_blocking(AsyncCursor[DocumentT].page)
    explain = _make_blocking(AsyncCursor[DocumentT].explain)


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


def _iter_stream(portal: Portal, items: AsyncGenerator[T, None]) -> Generator[T, None, None]:
    try:
        while (item := portal.run(_next_or_none(items))) is not None:
            yield item
    finally:
        # The stream may never end by itself, so leaving the loop must end it.
        portal.leave(_close_async_generator(items))


class Download:
    """The bytes of a file; see `AsyncDownload`."""

    def __init__(self, portal: Portal, inner: AsyncDownload) -> None:
        self._portal = portal
        self._inner = portal.run(inner)

    @stays_failed
    def __iter__(self) -> Iterator[bytes]:
        pieces = aiter(self._inner)
        try:
            while (piece := self._portal.run(_next_or_none(pieces))) is not None:
                yield piece
        finally:
            self._portal.leave(_close_async_generator(pieces))

    read = _make_blocking(AsyncDownload.read)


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
        # `_make_blocking` cannot pass overloads on.
        @overload
        def insert_one(self: StoresIds[IdT_co], document: DocumentT) -> InsertOneResult[IdT_co]: ...
        @overload
        def insert_one(self, document: DocumentT) -> InsertOneResult: ...
        def insert_one(self, document: DocumentT) -> InsertOneResult: ...
    else:
        insert_one = _make_blocking(AsyncCollection.insert_one)

    get = _make_blocking(AsyncCollection[DocumentT].get)
    get_versioned = _make_blocking(AsyncCollection[DocumentT].get_versioned)
    exists = _make_blocking(AsyncCollection[DocumentT].exists)
    put = _make_blocking(AsyncCollection[DocumentT].put)
    delete = _make_blocking(AsyncCollection[DocumentT].delete)
    insert_many = _make_blocking(AsyncCollection[DocumentT].insert_many)
    patch = _make_blocking(AsyncCollection[DocumentT].patch)
    update_one = _make_blocking(AsyncCollection[DocumentT].update_one)
    update_many = _make_blocking(AsyncCollection[DocumentT].update_many)
    replace_one = _make_blocking(AsyncCollection[DocumentT].replace_one)
    delete_one = _make_blocking(AsyncCollection[DocumentT].delete_one)
    delete_many = _make_blocking(AsyncCollection[DocumentT].delete_many)
    find_one_and_update = cast(
        "FindAndUpdate[DocumentT | None, Document | None]", _make_blocking(AsyncCollection.find_one_and_update)
    )
    find_one_and_replace = cast(
        "FindAndReplace[DocumentT, DocumentT | None, Document | None]",
        _make_blocking(AsyncCollection.find_one_and_replace),
    )
    find_one_and_delete = cast(
        "FindAndDelete[DocumentT | None, Document | None]", _make_blocking(AsyncCollection.find_one_and_delete)
    )
    bulk_write = _make_blocking(AsyncCollection[DocumentT].bulk_write)
    create_index = _make_blocking(AsyncCollection[DocumentT].create_index)
    create_indexes = _make_blocking(AsyncCollection[DocumentT].create_indexes)
    create_search_index = _make_blocking(AsyncCollection[DocumentT].create_search_index)
    create_vector_index = _make_blocking(AsyncCollection[DocumentT].create_vector_index)
    change_index = _make_blocking(AsyncCollection[DocumentT].change_index)
    indexes = _make_blocking(AsyncCollection[DocumentT].indexes)
    index = _make_blocking(AsyncCollection[DocumentT].index)
    drop_index = _make_blocking(AsyncCollection[DocumentT].drop_index)
    set_schema = _make_blocking(AsyncCollection[DocumentT].set_schema)
    set_options = _make_blocking(AsyncCollection[DocumentT].set_options)
    cap = _make_blocking(AsyncCollection[DocumentT].cap)
    tail = _make_blocking(AsyncCollection[DocumentT].tail)
    history = _make_blocking(AsyncCollection[DocumentT].history)
    violations = _make_blocking(AsyncCollection[DocumentT].violations)
    find = cast("Find[Cursor[DocumentT], Cursor[Document]]", _delegate(AsyncCollection.find, Cursor))
    search = cast("Search[Cursor[DocumentT], Cursor[Document]]", _delegate(AsyncCollection.search, Cursor))
    find_one = cast("Find[DocumentT | None, Document | None]", _make_blocking(AsyncCollection.find_one))
    count_documents = _make_blocking(AsyncCollection[DocumentT].count_documents)
    estimated_document_count = _make_blocking(AsyncCollection[DocumentT].estimated_document_count)
    distinct = _make_blocking(AsyncCollection[DocumentT].distinct)
    aggregate = _make_blocking(AsyncCollection[DocumentT].aggregate)
    aggregate_cursor = _delegate(AsyncCollection[DocumentT].aggregate_cursor, PipelineCursor)
    nearest = _make_blocking(AsyncCollection[DocumentT].nearest)
    get_many = _make_blocking(AsyncCollection[DocumentT].get_many)
    drop = _make_blocking(AsyncCollection[DocumentT].drop)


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

    find = cast("Find[Cursor[DocumentT], Cursor[Document]]", _delegate(AsyncTransactionCollection.find, Cursor))
    search = cast("Search[Cursor[DocumentT], Cursor[Document]]", _delegate(AsyncTransactionCollection.search, Cursor))
    get = _make_blocking(AsyncTransactionCollection[DocumentT].get)
    find_one = cast("Find[DocumentT | None, Document | None]", _make_blocking(AsyncTransactionCollection.find_one))
    count_documents = _make_blocking(AsyncTransactionCollection[DocumentT].count_documents)
    distinct = _make_blocking(AsyncTransactionCollection[DocumentT].distinct)
    aggregate = _make_blocking(AsyncTransactionCollection[DocumentT].aggregate)
    nearest = _make_blocking(AsyncTransactionCollection[DocumentT].nearest)
    exists = _make_blocking(AsyncTransactionCollection[DocumentT].exists)
    get_many = _make_blocking(AsyncTransactionCollection[DocumentT].get_many)
    delete = _make_blocking(AsyncTransactionCollection[DocumentT].delete)
    delete_many = _make_blocking(AsyncTransactionCollection[DocumentT].delete_many)
    update_many = _make_blocking(AsyncTransactionCollection[DocumentT].update_many)
    find_one_and_update = cast(
        "FindAndUpdate[DocumentT | None, Document | None]",
        _make_blocking(AsyncTransactionCollection.find_one_and_update),
    )
    find_one_and_replace = cast(
        "FindAndReplace[DocumentT | Mapping[str, Any], DocumentT | None, Document | None]",
        _make_blocking(AsyncTransactionCollection.find_one_and_replace),
    )
    find_one_and_delete = cast(
        "FindAndDelete[DocumentT | None, Document | None]",
        _make_blocking(AsyncTransactionCollection.find_one_and_delete),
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
    file_info = _make_blocking(AsyncDatabase.file_info)
    signed_url = _make_blocking(AsyncDatabase.signed_url)
    signed_urls = _make_blocking(AsyncDatabase.signed_urls)
    delete_file = _make_blocking(AsyncDatabase.delete_file)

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

    commit = _make_blocking(AsyncDatabase.commit)
    drop_collection = _make_blocking(AsyncDatabase.drop_collection)
    collections = _make_blocking(AsyncDatabase.collections)
    list_collection_names = _make_blocking(AsyncDatabase.list_collection_names)
    snapshot = _make_blocking(AsyncDatabase.snapshot)
    keep_changes = _make_blocking(AsyncDatabase.keep_changes)
    split = _make_blocking(AsyncDatabase.split)
    set_placement = _make_blocking(AsyncDatabase.set_placement)
    set_quota = _make_blocking(AsyncDatabase.set_quota)
    cancel_split = _make_blocking(AsyncDatabase.cancel_split)
    info = _make_blocking(AsyncDatabase.info)


class ClusterMethods(PymongoHintsMixin):
    """The methods that a client shares with its views; see `AsyncClusterMethods`."""

    _portal: Portal
    _inner: AsyncClusterMethods

    def database(self, name: str) -> Database:
        """Return a handle to a database. This sends no request, so a missing database is reported on first use."""
        return Database(self._portal, self._inner.database(name))

    def __getitem__(self, name: str) -> Database:
        return self.database(name)

    def with_options(self, **changes: Any) -> ClientView:
        """Return a view of this client with different call options; see `CallOptions`."""
        return ClientView(self._portal, self._inner.with_options(**changes))

    def create_database(
        self, name: str, options: dict[str, Any] | None = None, *, placement: Mapping[str, Any] | None = None
    ) -> Database:
        """Create a database if it does not exist; see `AsyncClient.create_database`."""
        return Database(self._portal, self._portal.run(self._inner.create_database(name, options, placement=placement)))

    def session(self) -> Session:
        """Return a session; see `AsyncClient.session`."""
        return self._inner.session()

    drop_database = _make_blocking(AsyncClusterMethods.drop_database)
    databases = _make_blocking(AsyncClusterMethods.databases)
    list_database_names = _make_blocking(AsyncClusterMethods.list_database_names)
    cluster = _make_blocking(AsyncClusterMethods.cluster)
    request_outcome = _make_blocking(AsyncClusterMethods.request_outcome)
    backups = _make_blocking(AsyncClusterMethods.backups)
    schedule_backup = _make_blocking(AsyncClusterMethods.schedule_backup)
    end_backup = _make_blocking(AsyncClusterMethods.end_backup)
    transfer_leader = _make_blocking(AsyncClusterMethods.transfer_leader)
    members = _make_blocking(AsyncClusterMethods.members)
    member = _make_blocking(AsyncClusterMethods.member)
    add_member = _make_blocking(AsyncClusterMethods.add_member)
    remove_member = _make_blocking(AsyncClusterMethods.remove_member)
    drain = _make_blocking(AsyncClusterMethods.drain)
    rebalance = _make_blocking(AsyncClusterMethods.rebalance)
    default_placement = _make_blocking(AsyncClusterMethods.default_placement)
    set_default_placement = _make_blocking(AsyncClusterMethods.set_default_placement)
    finish_upgrade = _make_blocking(AsyncClusterMethods.finish_upgrade)
    operation = _make_blocking(AsyncClusterMethods.operation)
    whoami = _make_blocking(AsyncClusterMethods.whoami)
    users = _make_blocking(AsyncClusterMethods.users)
    user = _make_blocking(AsyncClusterMethods.user)
    create_user = _make_blocking(AsyncClusterMethods.create_user)
    change_user = _make_blocking(AsyncClusterMethods.change_user)
    drop_user = _make_blocking(AsyncClusterMethods.drop_user)
    roles = _make_blocking(AsyncClusterMethods.roles)
    role = _make_blocking(AsyncClusterMethods.role)
    create_role = _make_blocking(AsyncClusterMethods.create_role)
    drop_role = _make_blocking(AsyncClusterMethods.drop_role)
    tokens = _make_blocking(AsyncClusterMethods.tokens)
    create_token = _make_blocking(AsyncClusterMethods.create_token)
    drop_token = _make_blocking(AsyncClusterMethods.drop_token)
    issuers = _make_blocking(AsyncClusterMethods.issuers)
    issuer = _make_blocking(AsyncClusterMethods.issuer)
    create_issuer = _make_blocking(AsyncClusterMethods.create_issuer)
    ban_user = _make_blocking(AsyncClusterMethods.ban_user)
    unban_user = _make_blocking(AsyncClusterMethods.unban_user)
    drop_issuer = _make_blocking(AsyncClusterMethods.drop_issuer)


class Client(ClusterMethods):
    """A blocking client of one cluster, safe to use from any thread. Close it with `close`, or use `with`.

    It has the methods of `AsyncClient`.
    """

    _inner: AsyncClient

    def __init__(
        self,
        urls: Sequence[str],
        options: ClientOptions | None = None,
        call_options: CallOptions | None = None,
        *,
        user: str | None = None,
        password: str | None = None,
        token: str | None = None,
        tls_ca: str | PathLike[str] | None = None,
        tls_cert: str | PathLike[str] | None = None,
        tls_key: str | PathLike[str] | None = None,
        typed: bool = False,
        read_only: bool = False,
        region: str | None = None,
        **changes: Any,
    ) -> None:
        """Create a client, without any I/O. Its thread starts with the first call. See `AsyncClient` for the arguments.

        Raises:
            InvalidUse: there is no address, or one is not valid; or the credentials or an option are not valid.
        """
        self._inner = AsyncClient(
            urls,
            options,
            call_options,
            user=user,
            password=password,
            token=token,
            tls_ca=tls_ca,
            tls_cert=tls_cert,
            tls_key=tls_key,
            typed=typed,
            read_only=read_only,
            region=region,
            **changes,
        )
        self._portal = Portal()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections and stop the background thread. Idempotent."""
        # The garbage collector may call this during interpreter shutdown, when the thread is already gone.
        if not self._portal.is_closed and not sys.is_finalizing():
            self._portal.leave(self._inner.aclose())
            self._portal.close()


class ClientView(ClusterMethods):
    """A view of a client with different call options. It uses the client's connections, and is closed with it."""

    def __init__(self, portal: Portal, inner: AsyncClientView) -> None:
        self._portal = portal
        self._inner = inner
