"""The database, as those parts of it need it that are built on whole requests: files, and what pipelines write.

`api.backend` adds what only HTTP needs.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol, TypeVar

import orjson

from raftdoc.access.caller import Caller
from raftdoc.database.indexes.indexes import IndexStatus
from raftdoc.database.outputs.lease import OutputLease
from raftdoc.database.reads.results import Results
from raftdoc.database.request_status import RequestStatus
from raftdoc.database.transactions.spec import TransactionCheck, TransactionWrite
from raftdoc.database.updates.plan import UpdateSpec
from raftdoc.database.updates.task import Changed
from raftdoc.database.writes.bulk_writes import BulkItem, BulkResult
from raftdoc.document import DocumentId
from raftdoc.errors import Conflict, NotFound, RaftdocError
from raftdoc.ids import GroupId, Index
from raftdoc.query.context import Budget
from raftdoc.query.reads.answers import Work, find_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_find
from raftdoc.query.spill import Spill
from raftdoc.routing.cancellation import Cancellation
from raftdoc.routing.requests import DatabaseInfo, Request
from raftdoc.statemachine.catalog_records import DatabaseRecord
from raftdoc.statemachine.outcome import CollectionInfo, Outcome, StoredDocument
from raftdoc.statemachine.update_steps import Mode

Found = TypeVar("Found")


class DocumentStore(Protocol):
    """Documents. The bytes handed over and back are in normal form, `_id` first."""

    def get_document(
        self, request: Request, database: str, collection: str, id: DocumentId, /
    ) -> StoredDocument | Awaitable[StoredDocument | None] | None:
        """Return the document, None if it does not exist, or an awaitable of either.

        Raises:
            NotFound: the database or the collection.
        """

    def put_document(
        self,
        request: Request,
        database: str,
        collection: str,
        id: DocumentId,
        document: bytes,
        /,
        *,
        if_match: int | None,
        if_none_match: bool,
    ) -> Awaitable[Outcome]:
        """Create or replace a document. `if_match` is a revision; `if_none_match` means: only create it."""

    def change_documents(
        self, request: Request, database: str, collection: str, wanted: UpdateSpec, /
    ) -> Awaitable[Changed]:
        """Update or delete documents by filter.

        Raises:
            InvalidQuery: what is wanted cannot be understood.
            UpdateRefused: the document does not take it.
        """

    def write_bulk(
        self,
        request: Request,
        database: str,
        collection: str,
        items: Sequence[BulkItem],
        /,
        *,
        mode: Mode,
        bytes_max: int,
    ) -> Awaitable[BulkResult]:
        """Do the operations, in one or more commands. A failed operation has a result that is not ok, and raises
        nothing."""

    def commit_transaction(
        self,
        request: Request,
        database: str,
        checks: Sequence[TransactionCheck],
        writes: Sequence[TransactionWrite],
        /,
        *,
        bytes_max: int,
        answer: bytes | None,
    ) -> Awaitable[BulkResult]:
        """Do all writes, if all checks hold. `answer` is JSON that is kept with the idempotency key.

        Raises:
            TransactionConflict: some do not.
            RaftdocError: what refused a write; nothing was done.
        """

    def refuse_write(self, request: Request, database: str, error: RaftdocError, /) -> Awaitable[None]:
        """Raise an error, and have the key of the request remember it. Return if another attempt has decided first."""


class QueryStore(Protocol):
    """Reading of many documents."""

    def run_query(
        self, request: Request, database: str, collection: str, work: Work[Found], /, *, max_time_ms: int | None
    ) -> Awaitable[Found]:
        """Return the result of work over the current state of a collection; the work runs in slices.

        Raises:
            NotFound: the database or the collection.
            DeadlineExceeded: of the request, or max_time_ms.
        """

    @property
    def level(self) -> int:
        """The level of the cluster."""

    @property
    def results(self) -> Results:
        """The results that are read in pages."""

    def spilling(self) -> AbstractContextManager[Spill]:
        """Return the temporary files of one request, which end with the block."""

    def now_ns(self) -> int:
        """Return the clock that `Request.deadline_ns` counts on."""


class CatalogStore(Protocol):
    """Databases, collections, and the outcomes of writes."""

    def may_be_unfinished(self, database: str, /) -> bool:
        """Return False if `refuse_unfinished` would neither wait nor refuse."""

    async def refuse_unfinished(self, request: Request, database: str, /) -> None:
        """Refuse the use of a database that is being restored.

        Raises:
            Unfinished: it is.
        """

    def renamed_at(self, group: GroupId, /) -> Index | None:
        """Return the index in the catalog's log of the last rename of a group's database, or None if there was none."""

    def catalog_index(self) -> Index:
        """Return the index up to which this node has applied the catalog's log."""
        ...

    def record_of(self, database: str, /) -> DatabaseRecord | None:
        """Return the database that has a name, as this node knows it."""
        ...

    def bind(self, request: Request, database: str, /) -> Awaitable[None]:
        """Set `Request.bound_to`. Raises NotFound if no database has the name."""
        ...

    def in_one_database(
        self, request: Request, database: str, act: Callable[[], Awaitable[Found]], /
    ) -> Awaitable[Found]:
        """Bind a request during an act. If another database gets the name before it has written, it begins again."""
        ...

    def database_info(self, request: Request, name: str, /) -> Awaitable[DatabaseInfo]: ...

    def create_collection(
        self, request: Request, database: str, name: str, options: dict[str, object], /
    ) -> Awaitable[tuple[Outcome, CollectionInfo]]: ...

    def collection_info(self, request: Request, database: str, name: str, /) -> Awaitable[CollectionInfo]: ...

    def collections(self, request: Request, database: str, /) -> Awaitable[list[CollectionInfo]]: ...

    def drop_collection(self, request: Request, database: str, name: str, /) -> Awaitable[Outcome]: ...

    def request_outcome(self, request: Request, database: str | None, key: str, /) -> Awaitable[RequestStatus]:
        """Return the outcome that is stored under an idempotency key of a database, or of the catalog if it is None.

        Raises:
            NotFound: nothing.
        """


class IndexStore(Protocol):
    """Indexes of a collection."""

    def create_index(
        self, request: Request, database: str, collection: str, specification: dict[str, object], /
    ) -> Awaitable[tuple[Outcome, IndexStatus]]:
        """Create an index. The outcome is not `created` if the same index existed.

        Raises:
            InvalidQuery, UnknownOption: it cannot be.
            Conflict: the name has another index, or the index another name.
        """

    def list_indexes(self, request: Request, database: str, collection: str, /) -> Awaitable[list[IndexStatus]]: ...


class Access(Protocol):
    """Who may do what now."""

    def renewed(self, caller: Caller | None, /) -> Caller | None:
        """Return a caller whose request goes on for long with the rights that he has now.

        Raises:
            LoginRequired: he would not get in any more.
        """


class Store(DocumentStore, QueryStore, CatalogStore, IndexStore, Protocol):
    """The whole of it."""

    @property
    def access(self) -> Access: ...

    def transaction_outcome(self, request: Request, database: str, key: str, /) -> Awaitable[RequestStatus]:
        """Return the outcome of a transaction whose key did not count as fresh. Home decides these: no part is asked.

        Raises:
            NotFound: home has decided nothing under the key.
        """

    def output_lease(self, request: Request, database: str, collection: str, /) -> OutputLease:
        """Return the lease of one attempt at `$out`, which is not taken yet."""

    def aside_if_large(self, byte_count: int, work: Callable[[], Found], /) -> Awaitable[Found]:
        """Run `work` and return its result. A thread runs it if `byte_count`, the size of its document, is large."""

    def finish_steps(
        self, steps: Iterator[Found | None], budget: Budget, deadline_ns: int, /, *, cancellation: Cancellation | None
    ) -> Awaitable[Found]:
        """Run steps in slices, and return their result. Raises as `Queries.finish`."""

    def wall_ms(self) -> int:
        """Return the time of day."""

    def own_step(self, request: Request, /) -> Request:
        """Return a step of a request that has the rights of the node itself. It stays in the same database."""


class unless_missing(AbstractContextManager[None]):  # noqa: N801
    """Leaves the block if the collection does not exist. Only a class tells the type checker that it can."""

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        return isinstance(error, NotFound) and error.what == "collection"


async def get(store: Store, request: Request, database: str, collection: str, id: DocumentId) -> StoredDocument | None:
    """Return a document; None also where its collection is missing.

    Raises:
        NotFound: the database is.
    """
    with unless_missing():
        found = store.get_document(request, database, collection, id)
        return found if found is None or isinstance(found, StoredDocument) else await found
    return None


async def find(
    store: Store, request: Request, database: str, collection: str, body: dict[str, Any]
) -> tuple[list[dict[str, Any]], bool]:
    """Return the first documents of a query, and whether there may be more; none where the collection is missing.

    Raises:
        NotFound: the database is.
    """
    texts, is_more = await find_texts(store, request, database, collection, body)
    return [orjson.loads(text) for text in texts], is_more


async def find_texts(
    store: Store, request: Request, database: str, collection: str, body: dict[str, Any]
) -> tuple[list[bytes], bool]:
    """Return the same as `find`, but do not parse the documents."""
    try:
        page = await store.run_query(
            request, database, collection, PreparedRead.of(parse_find(body), find_work), max_time_ms=None
        )
    except NotFound as error:
        if error.what != "collection":
            raise
        return [], False
    return page.documents, page.after is not None


async def ensure_collection(
    store: CatalogStore, request: Request, database: str, name: str, options: dict[str, object]
) -> bool:
    """Create a collection unless it exists. Return False if it exists with other options."""
    try:
        await store.create_collection(request, database, name, options)
    except Conflict as error:
        if error.code != Conflict.code:
            raise
        return False
    return True


async def status_of_request(store: Store, request: Request, database: str, key: str) -> RequestStatus | None:
    """Return what home has decided under the key of a transaction, also for another user; None: nothing.

    If there is something, `request` takes in the state that has told it.

    Raises:
        KeyExpired: something may have been, and is forgotten.
    """
    own = store.own_step(request)
    try:
        request_status = await store.transaction_outcome(own, database, key)
    except NotFound as error:
        if error.what != "request":
            raise
        return None
    request.take_in(own)
    return request_status
