"""The methods of a collection inside a transaction."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from functools import wraps
from typing import Any, Generic, TypeVar, cast

import orjson

from raftdoc.client.call import Response
from raftdoc.client.collection import AsyncCollection
from raftdoc.client.copies import deep_copy
from raftdoc.client.cursor import AsyncCursor, Collation, separate_reads
from raftdoc.client.errors import InvalidUse, missing_is_answer
from raftdoc.client.exchange import to_list_checked
from raftdoc.client.frames import DataFrameLike, frame_to_documents
from raftdoc.client.model_checks import validate_document
from raftdoc.client.model_fields import to_generated_id
from raftdoc.client.model_requests import (
    resolve_document,
    resolve_id,
    resolve_operation,
    resolve_put,
)
from raftdoc.client.models import id_field_name, model_class
from raftdoc.client.operations import (
    DeleteOne,
    InsertOne,
    Operation,
    ReplaceOne,
    Update,
    UpdateOne,
    to_transaction_write,
)
from raftdoc.client.options import CallOptions
from raftdoc.client.projections import (
    Filter,
    Find,
    FindAndDelete,
    FindAndReplace,
    FindAndUpdate,
    Pending,
    PendingDict,
    Search,
    TypedAs,
)
from raftdoc.client.pymongo_names import PymongoHintsMixin
from raftdoc.client.searches import search_arguments
from raftdoc.client.statements import run_statement
from raftdoc.client.string_forms import iter_ordered_durations
from raftdoc.client.transaction_reads import TransactionRead
from raftdoc.client.transaction_run import TransactionRun
from raftdoc.client.typed import is_frame
from raftdoc.client.uuids import StoredIds, has_uuid, mark_uuids, widen_operation
from raftdoc.client.values import (
    DeleteResult,
    Document,
    DocumentId,
    DocumentT,
    InsertManyResult,
    Json,
    UpdateResult,
    as_dict,
)

MethodT = TypeVar("MethodT", bound=Callable[..., Coroutine[Any, Any, Any]])


def _must_be_awaited(method: MethodT) -> MethodT:
    """Record each call of a write that reads first, so that a forgotten `await` fails the commit.

    Safety: most writes of a transaction are not awaited, so the mistake is likely, and would silently lose the write.
    """

    @wraps(method)
    def start(self: AsyncTransactionCollection[Any], /, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        call = method(self, *args, **kwargs)
        self._run.reading_writes.append((method.__name__, call))
        return call

    return cast("MethodT", start)


class AsyncTransactionCollection(PymongoHintsMixin, Generic[DocumentT]):
    """A collection in a transaction. Its writes are buffered until the commit.

    Await the reads, and the writes that read first because their result depends on the stored documents.
    """

    def __init__(self, run: TransactionRun, name: str, ids: StoredIds, kind: type | None = None) -> None:
        self._ids = ids
        self._model = model_class(kind)
        self._run = run
        self.name = name

    async def get(self, id: DocumentId) -> DocumentT | None:
        """Return a document, or None if it does not exist. The transaction commits only if this result still holds."""
        run = self._run
        # Safety: copy the id. Another task could modify a dict id during the read, and the check must use the same id.
        (id,) = await self._stored_ids([id])
        snapshot = None if run.writes or run.snapshot is not None else run.read_snapshot
        if snapshot is not None:
            await snapshot.begin_read(self.name)
        if run.snapshot is not None or (snapshot is not None and snapshot.is_frozen):
            # The check of a query would turn on the change log, and an outdated run needs no more checks.
            reader = self._collection_for_read(is_checked=not run.read_snapshot.is_outdated)
            with missing_is_answer("collection_not_found"):
                return next(iter(await reader.get_many([id])), None)
            return None
        read = TransactionRead(run, sees_writes=False, is_checked=False)
        stored = AsyncCollection[DocumentT](read, run.database, self.name, run.options, self._model)
        found = await stored.get_versioned(id)
        if found is None:
            run.add_check(collection=self.name, id=id, absent=True)
        else:
            run.add_check(collection=self.name, id=id, etag=found.revision)
        if snapshot is not None and not await snapshot.finish_read(read.verdict):
            return await self.get(id)
        held = run.held.get(self.name)
        if (
            own := []
            if held is None
            else [run.writes[position] for position in held.positions_for_document(run.copy_as_json(id))]
        ):
            # Safety: check this read too if there is an update. It may see a different version than the first read did,
            # even if that first version is back at commit time.
            is_query = any("update" in write for write in own)
            documents = await self._collection_for_read(is_checked=is_query).get_many([id])
            return documents[0] if documents else None
        return None if found is None else found.document

    async def exists(self, id: DocumentId) -> bool:
        """Return whether a document exists."""
        plain = AsyncTransactionCollection[Document](self._run, self.name, self._ids)
        return await plain.get(self._mark_uuids(resolve_id(self._model, id))) is not None

    async def get_many(self, ids: Iterable[DocumentId]) -> list[DocumentT]:
        """Return the documents with these ids that exist, in the order of the ids."""
        stored = await self._stored_ids(to_list_checked(ids, "get_many takes a list of ids"))
        return await self._collection_for_read().get_many(stored)

    @TypedAs[Find[AsyncCursor[DocumentT], AsyncCursor[Document]]]()
    def find(self, filter: Filter | None = None, projection: Any = None, **options: Any) -> AsyncCursor[DocumentT]:
        """Return a cursor. The transaction commits only if no matching document was added, removed or changed since."""
        cursor = self._collection_for_read().find(filter, projection, **options)
        # Safety: a second `first()` must see the writes that were buffered since the first one.
        separate_reads(cursor, lambda: TransactionRead(self._run))
        return cursor

    @TypedAs[Search[AsyncCursor[DocumentT], AsyncCursor[Document]]]()
    def search(self, text: str, filter: Filter | None = None, **options: Any) -> AsyncCursor[DocumentT]:
        """Run a full-text search, and return a cursor with the best matches first. See `AsyncCollection.search`."""
        return self.find(**search_arguments(text, filter, options))

    async def nearest(self, /, path: str, vector: Any, filter: Filter | None = None, **options: Any) -> list[Document]:
        """Return the documents with the nearest vectors. See `AsyncCollection.nearest`."""
        return await self._collection_for_read().nearest(path, vector, filter, **options)

    @TypedAs[Find[Pending[DocumentT], PendingDict]]()
    async def find_one(self, /, filter: Filter | None = None, projection: Any = None, **options: Any) -> Any:
        """Return the first document that matches, or None."""
        return await self._collection_for_read().find_one(filter, projection, **options)

    async def count_documents(self, /, filter: Filter | None = None, **options: Any) -> int:
        """Return how many documents match."""
        return await self._collection_for_read().count_documents(filter, **options)

    async def distinct(self, /, field: str, filter: Filter | None = None, **options: Any) -> list[Json]:
        """Return the distinct values of a field in the matching documents."""
        return await self._collection_for_read().distinct(field, filter, **options)

    async def aggregate(self, /, pipeline: Sequence[Mapping[str, Any]], **options: Any) -> list[Document]:
        """Run an aggregation pipeline, and return its result."""
        return await self._collection_for_read().aggregate(pipeline, **options)

    # Writes that are only buffered ----------------------------------------------------------------

    def insert_one(self, document: DocumentT | Mapping[str, Any]) -> Any:
        """Create a document, and return its id. An `_id` is generated if it has none."""
        members = self._with_id(document)
        self._buffer([InsertOne(members)])
        return deep_copy(members["_id"])

    def insert_many(self, documents: Iterable[DocumentT | Mapping[str, Any]] | DataFrameLike) -> InsertManyResult:
        """Create documents, which can be the rows of a DataFrame or an Arrow table."""
        given: Any = documents
        if is_frame(given):
            given = frame_to_documents(given, None if self._model is None else id_field_name(self._model))
        rows = [self._with_id(each) for each in to_list_checked(given, "insert_many takes a list of documents")]
        if not rows:
            raise InvalidUse("insert_many needs at least one document")
        self._buffer(map(InsertOne, rows))
        return InsertManyResult(tuple([deep_copy(row["_id"]) for row in rows]))

    def put(self, id: DocumentId | DocumentT, document: DocumentT | Mapping[str, Any] | None = None) -> None:
        """Create or replace a document: `put(id, document)`, or `put(document)` if the document has its id."""
        stored_id, members = resolve_put(self._model, id, document)
        validate_document(self._model, {"_id": stored_id, **members}, id if document is None else document)
        self._buffer_resolved([ReplaceOne({"_id": stored_id}, members, upsert=True)])

    def replace_one(self, filter: Filter, replacement: DocumentT | Mapping[str, Any], *, upsert: bool = False) -> None:
        """Replace the document `{"_id": ...}`; the transaction fails if there is none."""
        self._buffer([ReplaceOne(filter, replacement, upsert=upsert)])

    def update_one(
        self,
        filter: Filter,
        update: Update,
        *,
        upsert: bool = False,
        array_filters: Sequence[Filter] | None = None,
    ) -> None:
        """Update the document `{"_id": ..., more conditions}`; the transaction fails if it does not match."""
        self._buffer([UpdateOne(filter, update, upsert, array_filters)])

    def delete_one(self, filter: Filter) -> None:
        """Delete the document `{"_id": ..., more conditions}`; the transaction fails if it does not match."""
        self._buffer([DeleteOne(filter)])

    def bulk_write(self, operations: Iterable[Operation]) -> None:
        """Run `InsertOne`, `ReplaceOne`, `UpdateOne` and `DeleteOne` operations, like the methods of those names."""
        given = deep_copy(to_list_checked(operations, "bulk_write takes a list of operations"))
        for operation in given:
            if isinstance(operation, InsertOne):
                object.__setattr__(operation, "document", self._with_id(operation.document))
        self._buffer(given)

    # Writes that read first -----------------------------------------------------------------------

    @_must_be_awaited
    async def delete(self, id: DocumentId) -> bool:
        """Delete a document; return False if it did not exist."""
        if is_found := await self.exists(id := deep_copy(id)):
            self._buffer_resolved([DeleteOne({"_id": resolve_id(self._model, id)})])
        return is_found

    @_must_be_awaited
    async def delete_many(self, filter: Filter, *, collation: Collation | None = None) -> DeleteResult:
        """Delete all documents that match."""
        return await self._collection_for_statement().delete_many(filter, collation=collation)

    @_must_be_awaited
    async def update_many(
        self,
        filter: Filter,
        update: Update,
        *,
        upsert: bool = False,
        array_filters: Sequence[Filter] | None = None,
        collation: Collation | None = None,
    ) -> UpdateResult:
        """Update all documents that match."""
        update_many = self._collection_for_statement().update_many
        return await update_many(filter, update, upsert=upsert, array_filters=array_filters, collation=collation)

    @TypedAs[FindAndUpdate[Pending[DocumentT], PendingDict]]()
    @_must_be_awaited
    async def find_one_and_update(self, /, filter: Filter, update: Update, **options: Any) -> Any:
        """Update the first matching document, and return it. See `AsyncCollection.find_one_and_update`."""
        return await self._collection_for_statement().find_one_and_update(filter, update, **options)

    @TypedAs[FindAndReplace[DocumentT | Mapping[str, Any], Pending[DocumentT], PendingDict]]()
    @_must_be_awaited
    async def find_one_and_replace(self, /, filter: Filter, replacement: Any, **options: Any) -> Any:
        """Replace the first matching document, and return it. See `AsyncCollection.find_one_and_replace`."""
        return await self._collection_for_statement().find_one_and_replace(filter, replacement, **options)

    @TypedAs[FindAndDelete[Pending[DocumentT], PendingDict]]()
    @_must_be_awaited
    async def find_one_and_delete(self, /, filter: Filter, **options: Any) -> Any:
        """Delete the first matching document, and return it. See `AsyncCollection.find_one_and_delete`."""
        return await self._collection_for_statement().find_one_and_delete(filter, **options)

    # Internals ------------------------------------------------------------------------------------

    def _buffer(self, operations: Iterable[Operation]) -> None:
        self._buffer_resolved([resolve_operation(self._model, each) for each in operations])

    def _buffer_resolved(self, operations: list[Operation]) -> None:
        requests = [*map(to_transaction_write, operations)]
        stored = [self._ids.with_stored_forms(self._mark_uuids(each.members)) for each in requests]
        self._run.buffer_writes(self.name, [*map(widen_operation, requests, stored)])
        if self._model is not None:
            self._run.ordering_writes += [(self.name, each) for each in stored if any(iter_ordered_durations(each))]
        if any(each.kind != "delete" for each in requests):
            self._run.written_classes[self.name, self._model] = None

    def _mark_uuids(self, value: Any) -> Any:
        return mark_uuids(value, typed=self._model is not None or self._run.options.typed)

    async def _stored_ids(self, ids: list[DocumentId]) -> list[Json]:
        if has_uuid(ids := self._mark_uuids([resolve_id(self._model, id) for id in deep_copy(ids)])):
            await self._ids.look_up(ids, self._run.next_call_options())
        return [*map(self._ids.stored_form, ids)]

    def _with_id(self, document: object) -> Document:
        members = as_dict(resolve_document(self._model, document))
        members = members if "_id" in members else {"_id": self._new_id(), **members}
        return validate_document(self._model, members, document)

    def _new_id(self) -> Json:
        return to_generated_id(self._model, self._run.keys.next_key())

    def _collection_for_statement(self) -> AsyncCollection[Any]:
        return _StatementCollection(self._run, self.name, self._model)

    def _collection_for_read(self, *, is_checked: bool = True) -> AsyncCollection[DocumentT]:
        """Return a collection handle for a single read; see `TransactionRead`."""
        question = TransactionRead(self._run, is_checked=is_checked)
        return AsyncCollection(question, self._run.database, self.name, self._run.options, self._model)


class _StatementCollection(AsyncCollection[Any]):
    """Runs a write by filter in a transaction, reusing the argument and result handling of `AsyncCollection`."""

    def __init__(self, run: TransactionRun, name: str, model: type | None) -> None:
        super().__init__(
            run.caller, run.database, name, run.next_call_options().changed({"idempotency_key": None}), model
        )
        self._run = run

    async def _post(self, name: str, body: bytes, options: CallOptions, **details: Any) -> Response:
        run, request = self._run, orjson.loads(body)
        if request.get("upsert"):
            request["new_id"] = orjson.loads(self._encode(to_generated_id(self._kind, run.keys.next_key())))
        result = await run_statement(run, self.name, name, request)
        if "update" in request:
            run.written_classes[self.name, self._kind] = None
        return Response(200, {}, orjson.dumps(result))

    def _decode_written_document(self, document: Document, response: Response) -> Any:
        # The base class marks a decoding error as "the write was applied". In a transaction that would be wrong,
        # because nothing is applied before the commit.
        return self._decode_document(document)
