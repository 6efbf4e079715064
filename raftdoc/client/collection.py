"""`AsyncCollection`: reads and writes documents by id and by filter, and manages indexes and the schema."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from datetime import date, datetime
from decimal import Decimal
from http import HTTPStatus
from typing import Any, Final, Generic, Literal, Unpack, cast, overload
from uuid import UUID

from raftdoc.client.batches import BatchedCall
from raftdoc.client.bulk import BulkWrite, format_partial_failure
from raftdoc.client.call import (
    NDJSON,
    Response,
    build_path,
    build_query_string,
    derive_request_key,
    encode_path_segment,
)
from raftdoc.client.caller import RequestSender
from raftdoc.client.collection_schemas import explicit_schema_of
from raftdoc.client.copies import deep_copy
from raftdoc.client.cursor import (
    PAGE_DOCUMENTS,
    AsyncCursor,
    AsyncPipelineCursor,
    Collation,
    QueryOptions,
    Sort,
    check_count,
    format_at,
    optional_sort,
)
from raftdoc.client.empty_results import empty_result
from raftdoc.client.errors import BulkWriteError, InvalidRequest, InvalidUse, NotFound, RaftdocError, missing_is_answer
from raftdoc.client.exchange import (
    Projection,
    bulk_error,
    encode_last_segment,
    filter_document,
    if_match_headers,
    parse_operation_results,
    parse_write_result,
    patch_content,
    projection_document,
    require_filter,
    revision_of,
    to_list_checked,
    violation_of,
)
from raftdoc.client.frames import DataFrameLike, frame_to_documents, split_into_batches
from raftdoc.client.generated_ids import DocumentIdGenerator, derive_uuid7
from raftdoc.client.history import Version, parse_version
from raftdoc.client.index_build import (
    POLL_INTERVAL_S_MAX,
    IndexChanges,
    IndexFields,
    build_wait_timeout_error,
    check_wait_timeout,
    index_fields,
    wait_until_built,
)
from raftdoc.client.model_checks import validate_document, validate_encoded
from raftdoc.client.model_fields import to_generated_id
from raftdoc.client.model_requests import (
    resolve_document,
    resolve_fields,
    resolve_filter,
    resolve_id,
    resolve_operation,
    resolve_patch,
    resolve_path,
    resolve_projection,
    resolve_put,
    resolve_replacement,
    resolve_request,
    resolve_sort,
)
from raftdoc.client.model_types import is_model
from raftdoc.client.models import document_to_model, id_field_name
from raftdoc.client.notebooks import wrap_for_notebook
from raftdoc.client.operations import (
    InsertOne,
    Operation,
    Update,
    WireOperation,
    check_update,
    to_wire_operation,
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
from raftdoc.client.searches import nearest_stages, search_arguments
from raftdoc.client.typed import is_frame, is_numpy, is_object_id
from raftdoc.client.uuids import (
    StoredIds,
    has_uuid,
    list_uuid_ids,
    mark_uuids,
    reject_unordered,
    widen_operation,
    widen_request,
)
from raftdoc.client.values import (
    BulkWriteResult,
    DeleteResult,
    Document,
    DocumentId,
    DocumentT,
    IdT_co,
    InsertManyResult,
    InsertOneResult,
    Json,
    OperationResult,
    StoresIds,
    UpdateResult,
    Versioned,
    Violation,
    WriteResult,
    as_dict,
    decode,
    encode,
    read_documents,
    read_result,
)
from raftdoc.client.watch import AsyncWatch
from raftdoc.limits import LIST_LIMIT_MAX

VIOLATIONS_PAGE_SIZE: Final = 1000
WRITING_STAGES: Final = frozenset({"$out", "$merge"})
"""A pipeline with one of these stages is sent as a write. Duplicated so that the client need not import
`query.aggregate`.
"""
BULK_CALL_ARGUMENTS: Final[dict[str, Any]] = {"media": NDJSON, "accept": NDJSON, "is_bulk": True}


class AsyncCollection(PymongoHintsMixin, Generic[DocumentT]):
    """One collection of documents.

    Methods that share a name with a pymongo method behave like it. `get`, `put`, `patch` and `delete` take a document
    id.
    """

    def __init__(
        self, caller: RequestSender, database: str, name: str, options: CallOptions, model: type | None = None
    ) -> None:
        self._caller = caller
        self._options = options if model is None or options.typed else options.changed({"typed": True})
        self._kind = model
        self.database = database
        self.name = name
        self._path = build_path("dbs", database, "collections", name)

    def __repr__(self) -> str:
        return f"AsyncCollection({self.database!r}, {self.name!r})"

    def with_options(self, **changes: Any) -> AsyncCollection[DocumentT]:
        """Return a handle to this collection with different call options; see `CallOptions`."""
        options = self._options.changed(changes)
        return AsyncCollection(self._caller, self.database, self.name, options, self._kind)

    async def rename(self, name: str, *, drop_target: bool = False) -> AsyncCollection[DocumentT]:
        """Rename the collection, and return a handle with the new name. It keeps its documents, indexes and schema.

        With `drop_target`, an existing collection of the new name is deleted.

        Raises:
            Conflict: a collection of the new name exists, and `drop_target` is False.
        """
        body = {"to": name} | ({"drop_target": drop_target} if drop_target else {})
        await self._call("POST", f"{self._path}/rename", is_write=True, body=encode(body))
        self._caller.schemas.invalidate(self.database)
        return AsyncCollection(self._caller, self.database, name, self._options, self._kind)

    async def drop(self) -> bool:
        """Delete the collection with its documents and indexes; return False if it did not exist."""
        self._caller.schemas.invalidate(self.database, self.name)
        with missing_is_answer("collection_not_found"):
            await self._call("DELETE", self._path, is_write=True)
            return True
        return False

    # Single documents by id -----------------------------------------------------------------------

    async def get(self, id: DocumentId, *, at: str | datetime | None = None) -> DocumentT | None:
        """Return a document, or None if it does not exist.

        `at` reads the document as of a snapshot or a past time: see `AsyncCursor.at`. Every query accepts this option.
        """
        if at is not None:
            with missing_is_answer("collection_not_found"):
                return next(iter(await self.get_many([id], at=at)), None)
            return None
        found = await self.get_versioned(id)
        return None if found is None else found.document

    async def get_versioned(self, id: DocumentId) -> Versioned[DocumentT] | None:
        """Return a document with its revision, or None if it does not exist."""
        id = resolve_id(self._kind, id)
        with missing_is_answer("document_not_found", "collection_not_found"):
            line = BatchedCall(self.name, "get", self._encode(id))
            response = await self._call("GET", self._document_path(id), line=line)
            return Versioned(self._decode_document(response.json_object()), revision_of(response))
        stored_id = await self._find_other_form(id)
        return None if stored_id is None else await self.get_versioned(stored_id)

    async def history(self, id: DocumentId, *, limit: int = 0) -> list[Version]:
        """Return the retained versions of a document, newest first. A `limit` of 0 means no limit.

        The database must keep history: see `AsyncDatabase.keep_changes`.
        """
        check_count("limit", limit)
        id = resolve_id(self._kind, id)
        found: list[Version] = []
        cursor = None
        while True:
            versions, cursor = await self._read_history_page(
                id, limit - len(found) if limit else LIST_LIMIT_MAX, cursor
            )
            found += versions
            if cursor is None or (limit and len(found) >= limit):
                break
        stored_id = None if found else await self._find_other_form(id)
        return found if stored_id is None else await self.history(stored_id, limit=limit)

    async def _read_history_page(
        self, id: DocumentId, limit: int, cursor: str | None
    ) -> tuple[list[Version], str | None]:
        path = self._document_path(id, "history")
        query = build_query_string({"limit": min(limit, LIST_LIMIT_MAX), "cursor": cursor})
        response = await self._call("GET", f"{path}&{query[1:]}" if "?" in path else path + query)
        versions = response.map_list_field("versions", lambda fields: parse_version(fields, self._options))
        return versions, response.json_object().get("cursor")

    async def exists(self, id: DocumentId) -> bool:
        """Return whether a document exists, without reading it."""
        id = resolve_id(self._kind, id)
        try:
            await self._call("HEAD", self._document_path(id))
        except NotFound:
            stored_id = await self._find_other_form(id)
            return stored_id is not None and await self.exists(stored_id)
        return True

    async def put(
        self,
        id: DocumentId | DocumentT,
        document: DocumentT | None = None,
        *,
        if_revision: str | None = None,
        create_only: bool = False,
    ) -> WriteResult:
        """Create or replace a document: `put(id, document)`, or `put(document)` if the document has its id.

        Raises:
            PreconditionFailed: the document's revision is not `if_revision`, or `create_only` is set and it exists.
        """
        if if_revision is not None and create_only:
            raise InvalidUse("if_revision cannot be used with create_only: a new document has no revision")
        conditions = [("If-None-Match", "*")] if create_only else if_match_headers(if_revision)
        stored_id, members = resolve_put(self._kind, id, document)
        if type(stored_id) is not str or type(members.get("_id", "")) is not str:
            (named,) = await self._with_stored_ids([{"_id": stored_id, "document": members}])
            stored_id, members = named["_id"], named["document"]
        path, body = (
            self._document_path(stored_id),
            validate_encoded(
                self._kind, self._encode_document(members), id if document is None else document, stored_id
            ),
        )
        line = None
        if not conditions:
            line = BatchedCall(
                self.name, "replace", b'{"_id":%b,"document":%b,"upsert":true}' % (encode(stored_id), body)
            )
        response = await self._store("PUT", path, self._options, body=body, conditions=conditions, line=line)
        return parse_write_result(response, stored_id, self._decode_value)

    async def delete(self, id: DocumentId, *, if_revision: str | None = None) -> bool:
        """Delete a document; return False if it did not exist.

        Raises:
            PreconditionFailed: the document's revision is not `if_revision`.
        """
        conditions = if_match_headers(if_revision)
        id = resolve_id(self._kind, id)
        id = await self._find_other_form(id) or id
        with missing_is_answer("document_not_found", "collection_not_found"):
            await self._call("DELETE", self._document_path(id), is_write=True, conditions=conditions)
            return True
        return False

    # Inserts --------------------------------------------------------------------------------------

    @overload
    async def insert_one(self: StoresIds[IdT_co], document: DocumentT) -> InsertOneResult[IdT_co]: ...
    @overload
    async def insert_one(self, document: DocumentT) -> InsertOneResult: ...
    async def insert_one(self, document: DocumentT) -> InsertOneResult:
        """Create a document. An `_id` is generated if it has none.

        Raises:
            DuplicateKey: a document with this id, or with the same key in a unique index, exists.
        """
        key = self._get_or_create_key(self._options)
        (members,) = await self._with_stored_ids([as_dict(resolve_document(self._kind, document))])
        body = self._encode_document(self._with_id(members, DocumentIdGenerator(key), 0))
        validate_encoded(self._kind, body, document)
        response = await self._post("docs", body, self._options, key=key)
        created = response.json_object()
        if "_id" not in created:
            raise response.invalid_body_error("the answer has no _id")
        return InsertOneResult(
            self._decode_value(created["_id"]), response.require_field(created, "etag", str), violation_of(response)
        )

    async def insert_many(
        self, documents: Iterable[DocumentT] | DataFrameLike, *, atomic: bool = False
    ) -> InsertManyResult:
        """Create documents. Each succeeds or fails separately, unless `atomic` makes it all or none.

        The documents can be the rows of a DataFrame or an Arrow table. A large table is sent in several requests, each
        of which gets the full timeout.

        Raises:
            BulkWriteError: some documents were not created; `results` has the result for each document.
        """
        key = self._get_or_create_key(self._options)
        ids = DocumentIdGenerator(key)

        def encode_lines(each: Iterable[object]) -> list[bytes]:
            return [self._encode_document(self._with_id(one, ids, position)) for position, one in enumerate(each)]

        given: Any = documents
        if has_columns := is_frame(given):
            rows = frame_to_documents(given, None if self._kind is None else id_field_name(self._kind))
            lines = await asyncio.to_thread(encode_lines, (resolve_document(self._kind, row) for row in rows))
        else:
            sources = to_list_checked(given, "insert_many takes a list of documents")
            given = [as_dict(resolve_document(self._kind, each)) for each in sources]
            lines = encode_lines(await self._with_stored_ids(given))
            for line, source in zip(lines, sources, strict=True):
                validate_encoded(self._kind, line, source)
        if not lines:
            raise InvalidUse("insert_many needs at least one document")
        name = "docs" + build_query_string({"atomic": True if atomic else None})
        if has_columns:
            results, response = await self._insert_parts(name, [lines] if atomic else split_into_batches(lines), key)
        else:
            response = await self._post(name, b"\n".join(lines), self._options, key=key, **BULK_CALL_ARGUMENTS)
            results = parse_operation_results(response, len(lines), self._decode_value)
        failed = sum(result.error is not None for result in results)
        if failed or len(results) < len(lines):
            failed += len(lines) - len(results)
            detail = f"{failed} of {len(lines)} documents were not created"
            if any(result.error and result.error.get("outcome") == "unknown" for result in results):
                detail = f"{len(lines) - failed} of {len(lines)} documents were created"
            raise bulk_error(detail, results, response, has_own_key=self._has_own_key)
        return InsertManyResult(tuple([result.id for result in results]))

    async def _insert_parts(
        self, name: str, parts: Iterable[list[bytes]], key: str
    ) -> tuple[tuple[OperationResult, ...], Response]:
        """Send the parts in order, with keys derived from `key`. Return all results and the last response."""
        results: list[OperationResult] = []
        for number, lines in enumerate(parts):
            details = {**BULK_CALL_ARGUMENTS, "key": _derive_bulk_request_key(key, number)}
            try:
                response = await self._post(name, b"\n".join(lines), self._options, **details)
                results += (found := parse_operation_results(response, len(lines), self._decode_value))
            except RaftdocError as error:
                error.idempotency_key = key
                if any(result.error is None or result.error.get("outcome") != "not_applied" for result in results):
                    # A new call would generate a new idempotency key, and create the earlier documents again.
                    error.retryable = error.retryable and self._has_own_key
                    error.outcome = "applied" if error.outcome == "not_applied" else error.outcome
                raise
            if len(found) < len(lines):
                break
        return tuple(results), response._replace(idempotency_key=key)

    # Updates and deletions ------------------------------------------------------------------------

    async def patch(
        self, id: DocumentId, patch: Mapping[str, Any] | Sequence[Mapping[str, Any]], *, if_revision: str | None = None
    ) -> WriteResult:
        """Change a document: a mapping is a merge patch (RFC 7396), a sequence a JSON patch (RFC 6902).

        Raises:
            NotFound: there is no such document.
            PreconditionFailed: the document's revision is not `if_revision`.
            Conflict: a `test` of the JSON patch failed.
        """
        media, content = patch_content(patch)
        body = self._encode_document(resolve_patch(self._kind, content))
        conditions = if_match_headers(if_revision)
        id = resolve_id(self._kind, id)
        path = self._document_path(await self._find_other_form(id) or id)
        response = await self._store("PATCH", path, self._options, body=body, media=media, conditions=conditions)
        return parse_write_result(response, id, self._decode_value)

    async def update_one(
        self,
        filter: Filter,
        update: Update,
        *,
        upsert: bool = False,
        array_filters: Sequence[Filter] | None = None,
        sort: Sort | None = None,
        collation: Collation | None = None,
    ) -> UpdateResult:
        """Update the first matching document, in `sort` order or else in id order.

        Raises:
            InvalidUse: the update has no operators; `replace_one` replaces a document.
        """
        check_update(update)
        members = {"filter": filter, "update": update, "upsert": upsert, "array_filters": array_filters}
        return await self._update({**members, "collation": collation, "sort": optional_sort(sort)})

    async def update_many(
        self,
        filter: Filter,
        update: Update,
        *,
        upsert: bool = False,
        array_filters: Sequence[Filter] | None = None,
        atomic: bool = False,
        collation: Collation | None = None,
    ) -> UpdateResult:
        """Update all matching documents. Each document is updated atomically; with `atomic`, all are updated or none.

        Raises:
            BulkWriteError: the update failed for some documents; `problem` names them, and counts the others.
            InvalidUse: the update has no operators.
        """
        check_update(update)
        members = {"filter": filter, "update": update, "upsert": upsert, "array_filters": array_filters}
        return await self._update({**members, "collation": collation, "multi": True}, atomic=atomic)

    async def replace_one(
        self, filter: Filter, replacement: DocumentT, *, upsert: bool = False, collation: Collation | None = None
    ) -> UpdateResult:
        """Replace the first document that matches; its `_id` does not change."""
        document = resolve_replacement(self._kind, filter, replacement, "update_one")
        return await self._update({"filter": filter, "update": document, "upsert": upsert, "collation": collation})

    async def delete_one(
        self, filter: Filter, *, sort: Sort | None = None, collation: Collation | None = None
    ) -> DeleteResult:
        """Delete the first matching document, in `sort` order or else in id order."""
        members = {"filter": require_filter(filter), "sort": optional_sort(sort), "collation": collation}
        return DeleteResult((await self._write("delete", members)).member("deleted", int))

    async def delete_many(
        self, filter: Filter, *, atomic: bool = False, collation: Collation | None = None
    ) -> DeleteResult:
        """Delete all documents that match."""
        members = {"filter": require_filter(filter), "multi": True, "collation": collation}
        response = await self._write("delete", members, atomic=atomic)
        return DeleteResult(response.member("deleted", int))

    @TypedAs[FindAndUpdate[Pending[DocumentT], PendingDict]]()
    async def find_one_and_update(
        self,
        filter: Filter,
        update: Update,
        *,
        projection: Projection | None = None,
        sort: Sort | None = None,
        upsert: bool = False,
        array_filters: Sequence[Filter] | None = None,
        return_after: bool = False,
        collation: Collation | None = None,
    ) -> DocumentT | None:
        """Update the first matching document, and return its old version, or with `return_after` its new one.

        Raises:
            InvalidUse: the update has no operators; `find_one_and_replace` replaces a document.
        """
        check_update(update, "find_one_and_replace")
        members = {"filter": filter, "update": update, "upsert": upsert, "array_filters": array_filters}
        returned = "after" if return_after else "before"
        return await self._find_and_modify({**members, "return": returned, "collation": collation}, projection, sort)

    @TypedAs[FindAndReplace[DocumentT, Pending[DocumentT], PendingDict]]()
    async def find_one_and_replace(
        self,
        filter: Filter,
        replacement: DocumentT,
        *,
        projection: Projection | None = None,
        sort: Sort | None = None,
        upsert: bool = False,
        return_after: bool = False,
        collation: Collation | None = None,
    ) -> DocumentT | None:
        """Replace the first matching document, and return its old version, or with `return_after` its new one."""
        document = resolve_replacement(self._kind, filter, replacement, "find_one_and_update")
        members = {"filter": filter, "update": document, "upsert": upsert}
        returned = "after" if return_after else "before"
        return await self._find_and_modify({**members, "return": returned, "collation": collation}, projection, sort)

    @TypedAs[FindAndDelete[Pending[DocumentT], PendingDict]]()
    async def find_one_and_delete(
        self,
        filter: Filter,
        *,
        projection: Projection | None = None,
        sort: Sort | None = None,
        collation: Collation | None = None,
    ) -> DocumentT | None:
        """Delete the first document that matches, and return it."""
        return await self._find_and_modify({"filter": filter, "delete": True, "collation": collation}, projection, sort)

    async def bulk_write(
        self, operations: Iterable[Operation], *, ordered: bool = True, atomic: bool = False
    ) -> BulkWriteResult:
        """Run many write operations.

        An ordered bulk stops at the first failure, an unordered one tries all operations, and an `atomic` one applies
        all or none.

        Operations that select their document by id, `{"_id": ...}`, share a request. Every other operation needs its
        own request, and cannot be in an atomic bulk. An update or a deletion that matches no document succeeds, except
        in an atomic bulk.

        Raises:
            BulkWriteError: some operations failed; `results` has one entry for each that was tried. Repeating the call
                with the error's `idempotency_key` applies nothing twice. `request_outcome` for that key covers only the
                first request.
        """
        given = [
            resolve_operation(self._kind, each)
            for each in to_list_checked(operations, "bulk_write takes a list of operations")
        ]
        # Safety: all request keys and generated ids are derived from this key, so repeating the call with it is
        # idempotent.
        call_key = self._get_or_create_key(self._options)
        ids = DocumentIdGenerator(call_key)
        # Copy the operations now, because some are encoded only after earlier requests have completed.
        requests = [self._copy_with_id(each, ids, position) for position, each in enumerate(given)]
        for request in requests:
            if request.kind != "insert":
                await self._reject_unordered(request.members)
        stored = await self._with_stored_ids([request.members for request in requests])
        requests = [widen_operation(request, members) for request, members in zip(requests, stored, strict=True)]
        if not requests:
            raise InvalidUse("bulk_write needs at least one operation")
        if atomic and not all(request.is_line for request in requests):
            raise InvalidUse("every operation of an atomic bulk must name its document: {'_id': ...}")
        deadline_s = asyncio.get_running_loop().time() + self._options.timeout_s

        def options_for(number: int, body: bytes) -> CallOptions:
            nonlocal deadline_s
            options = self._options_for_request(number, deadline_s)
            # The later requests must not pay for the extra time that this one gets.
            deadline_s += options.extra_time_s(body)
            return options

        async def send_lines(lines: Sequence[WireOperation], number: int, goes_past_missing: bool) -> Response:
            # A deletion can only fail because the document is missing, which is not a reason to stop.
            is_free = not ordered or (not atomic and all(line.kind == "delete" for line in lines))
            flags = {"ordered": False if is_free else None, "atomic": atomic or None}
            query = build_query_string({**flags, "past_missing": (goes_past_missing and not is_free) or None})
            body = b"\n".join([self._encode_document({line.kind: line.members}) for line in lines])
            key = _derive_bulk_request_key(call_key, number)
            return await self._post(f"bulk{query}", body, options_for(number, body), key=key, **BULK_CALL_ARGUMENTS)

        async def send_single(request: WireOperation, number: int) -> Response:
            verb = "delete" if request.kind == "delete" else "update"
            body = self._encode(request.members)
            return await self._post(
                verb, body, options_for(number, body), key=_derive_bulk_request_key(call_key, number)
            )

        bulk = BulkWrite(
            requests, send_lines, send_single, self._decode_value, key=call_key, has_own_key=self._has_own_key
        )
        return await bulk.run(ordered=ordered)

    # Indexes --------------------------------------------------------------------------------------

    async def create_index(
        self,
        fields: IndexFields,
        *,
        name: str | None = None,
        unique: bool = False,
        sparse: bool = False,
        min: float | None = None,  # noqa: A002  # as the API and pymongo name them
        max: float | None = None,  # noqa: A002
        partial: Filter | None = None,
        expire_after_s: int | None = None,
        projection: Mapping[str, Any] | None = None,
        hidden: bool = False,
        collation: Collation | None = None,
        weights: Mapping[str, int] | None = None,
        default_language: str | None = None,
        language_override: str | None = None,
        segmented: bool | None = None,
        wait: bool = True,
        wait_timeout_s: float = 3600.0,
    ) -> str:
        """Create an index, wait until it is ready, and return its name.

        A geospatial field has the type `"2dsphere"`, or `"2d"` for planar coordinates between `min` and `max`.

        A field can be `"hashed"`, or end with the wildcard `$**`. `projection` limits the paths of that wildcard.
        Fields of type `"text"` define the text index for `search`, which accepts `weights` and the two language
        options. It finds words in scripts without spaces, such as Chinese, unless `segmented` is false.

        With `wait=False`, the index is built in the background. Until `index` reports it as ready, it neither
        enforces uniqueness nor serves queries. `wait_timeout_s` limits the wait for the build, and the call's timeout
        limits each request.

        Raises:
            IndexNotReady: the build found documents that the index rejects, such as duplicates; or the wait timed out.
        """
        check_wait_timeout(wait_timeout_s if wait else 0)
        members = {
            "fields": await self._resolve_index_fields(fields, name, unique),
            "name": name,
            "unique": unique or None,
            "sparse": sparse or None,
            "min": min,
            "max": max,
            "partial": partial,
            "expire_after_s": expire_after_s,
            "projection": projection,
            "hidden": hidden or None,
            "weights": weights,
            "default_language": default_language,
            "language_override": language_override,
            "segmented": segmented,
            "collation": collation,
        }
        given = {member: value for member, value in members.items() if value is not None}
        body = self._encode_request(resolve_request(self._kind, given))
        response = await self._call("POST", f"{self._path}/indexes", is_write=True, body=body)
        created = response.member("name", str)
        if wait:
            response.member("state", str)
            await self._wait_until_built(response.json_object(), wait_timeout_s)
        return created

    async def create_search_index(
        self,
        paths: Iterable[str] = ("$**",),
        *,
        languages: Mapping[str, str] | None = None,
        autocomplete: Mapping[str, str] | None = None,
        synonyms: Mapping[str, str] | None = None,
        name: str | None = None,
    ) -> str:
        """Create an index for the stages `$search` and `$searchMeta`, and return its name. By default it has all paths.

        `languages` maps paths to a language or an analyzer. `autocomplete` maps paths to `nGram` or `rightEdgeGram`,
        to match inside or at the end of words. `synonyms` maps the names of synonym mappings to their collections. A
        search waits until the index is built.
        """
        fields = dict.fromkeys([*to_list_checked(paths, "paths must be a list of paths"), *(languages or ())], "search")
        resolve_fields(self._kind, fields)
        options = {"languages": languages, "autocomplete": autocomplete, "synonyms": synonyms, "name": name}
        body = self._encode({"fields": fields} | {key: value for key, value in options.items() if value is not None})
        return (await self._call("POST", f"{self._path}/indexes", is_write=True, body=body)).member("name", str)

    async def create_vector_index(
        self,
        path: str,
        dimensions: int,
        *,
        similarity: str = "cosine",
        filters: Iterable[str] = (),
        name: str | None = None,
    ) -> str:
        """Create the index that `nearest` needs, and return its name. A search waits until the index is built.

        `similarity` can also be `euclidean` or `dotProduct`. Conditions on the fields in `filters` are evaluated from
        the index, without reading documents.
        """
        index = {
            "fields": {
                path: "vector",
                **dict.fromkeys(to_list_checked(filters, "filters must be a list of paths"), "filter"),
            },
            "vectors": {path: {"dimensions": dimensions, "similarity": similarity}},
        }
        resolve_fields(self._kind, index["fields"])
        body = self._encode_request(index if name is None else {**index, "name": name})
        return (await self._call("POST", f"{self._path}/indexes", is_write=True, body=body)).member("name", str)

    async def create_indexes(
        self, indexes: Iterable[Mapping[str, Any]], *, wait: bool = True, wait_timeout_s: float = 3600.0
    ) -> list[str]:
        """Create several indexes atomically, wait until they are ready, and return their names.

        Each index is a mapping of the arguments of `create_index`, such as `{"fields": "email", "unique": True}`. If
        one build fails, all fail. Raises the same errors as `create_index`.
        """
        check_wait_timeout(wait_timeout_s if wait else 0)
        wanted = [*indexes]
        if not all(isinstance(each, Mapping) and "fields" in each for each in wanted):
            raise InvalidUse(f"each index must be a mapping with fields, not {wanted!r:.60}")
        resolved = [
            {
                **resolve_request(self._kind, each),
                "fields": await self._resolve_index_fields(each["fields"], each.get("name"), each.get("unique")),
            }
            for each in wanted
        ]
        body = self._encode_request({"indexes": resolved})
        response = await self._call("POST", f"{self._path}/create-indexes", is_write=True, body=body)
        created: list[dict[str, Any]] = response.member("indexes", list)
        end_s = asyncio.get_running_loop().time() + (wait_timeout_s if wait else 0)
        for index in created if wait else ():
            if index["state"] != "ready":
                await self._wait_until_built(index, max(POLL_INTERVAL_S_MAX, end_s - asyncio.get_running_loop().time()))
        return [index["name"] for index in created]

    async def _resolve_index_fields(
        self, fields: IndexFields, name: str | None, unique: bool | None
    ) -> Mapping[str, int | str]:
        """Resolve a model's `id` in an index, unless that would reject a call that earlier releases accepted."""
        given = index_fields(fields)
        resolved: Mapping[str, int | str] = resolve_fields(self._kind, given)
        if resolved == given or (resolved.keys() == {"_id"} and not unique):
            # The cluster rejects an index on `_id` alone. That is better than a unique index on a missing field.
            return given
        if name is not None:
            current = self.with_options(consistency="linearizable", max_staleness_ms=None, missing_is_empty=True)
            if any((index["name"], index["fields"]) == (name, given) for index in await current.indexes()):
                return given
        return resolved

    async def _wait_until_built(self, index: Mapping[str, Any], timeout_s: float) -> None:
        # Read linearizably: a lagging node may lack the index, or have an older one with the same name.
        current = self.with_options(consistency="linearizable", max_staleness_ms=None)
        await wait_until_built(index, lambda: current.index(index["name"]), timeout_s)

    async def change_index(
        self, name: str, *, wait_timeout_s: float = 3600.0, **changes: Unpack[IndexChanges]
    ) -> dict[str, Any]:
        """Change the options of an existing index, and return its updated description.

        `hidden=True` stops queries from using the index. `expire_after_s=None` stops documents from expiring.
        `unique=True` builds the index again while the old one serves, and waits up to `wait_timeout_s` for that. The
        options that redefine a vector or search index, such as `fields`, also cause a rebuild.

        Raises:
            DuplicateKey: two documents have the same key, so the index stays as it was.
            IndexNotReady: the wait timed out. The same call completes the change.
        """
        check_wait_timeout(wait_timeout_s)
        path, body, loop = self._index_path(name), self._encode_request(changes), asyncio.get_running_loop()
        end_s = loop.time() + wait_timeout_s
        while (response := await self._call("PATCH", path, is_write=True, body=body)).status == HTTPStatus.ACCEPTED:
            if loop.time() >= end_s:
                raise build_wait_timeout_error(response.json_object(), wait_timeout_s)
        return response.json_object()

    async def indexes(self) -> list[dict[str, Any]]:
        """Return the indexes, each with its definition, state and size."""
        return (await self._get_or_empty(f"{self._path}/indexes")).member("indexes", list)

    async def index(self, name: str) -> dict[str, Any]:
        """Return one index: `state` is building, ready or failed.

        Raises:
            NotFound: the collection has no index with this name.
        """
        return (await self._call("GET", self._index_path(name))).json_object()

    async def drop_index(self, name: str) -> bool:
        """Delete an index; return False if it did not exist."""
        with missing_is_answer("index_not_found", "collection_not_found"):
            await self._call("DELETE", self._index_path(name), is_write=True)
            return True
        return False

    # Schema and options ---------------------------------------------------------------------------

    async def set_schema(
        self, schema: Mapping[str, Any] | type | None, *, on_violation: Literal["refuse", "warn"] = "refuse"
    ) -> None:
        """Set a JSON Schema for all documents that are written from now on; None removes the schema.

        A dataclass or a pydantic model is converted to its JSON Schema. This is how to tighten the schema after the
        class has changed; no later write changes it.

        With `warn`, documents that violate the schema are still written, and `WriteResult.violation` says what is
        wrong.

        Raises:
            InvalidRequest: the schema has a keyword that is not supported; the message names it.
            NotFound: there is no such collection yet.
        """
        given = explicit_schema_of(schema) if isinstance(schema, type) and is_model(schema) else schema
        changes = {"schema": None} if given is None else {"schema": as_dict(given), "on_violation": on_violation}
        await self._call("PATCH", self._path, is_write=True, body=self._encode_request(changes))

    async def set_options(self, changes: Mapping[str, Any]) -> None:
        """Change options, such as `validator`, `cap_documents` or the `pipeline` of a view; None removes one.

        Raises:
            InvalidRequest: an option is not valid, or can only be set when the collection is created.
            NotFound: there is no such collection yet.
        """
        await self._call("PATCH", self._path, is_write=True, body=self._encode_request(as_dict(changes)))

    async def cap(self, cap_bytes: int, *, to: str | None = None) -> None:
        """Copy the newest documents to a capped collection without the indexes, either in place or named `to`."""
        body = {"cap_bytes": cap_bytes} | ({} if to is None else {"to": to})
        await self._call("POST", f"{self._path}/cap", is_write=True, body=encode(body))

    async def tail(
        self, filter: Filter | None = None, *, after: str | None = None
    ) -> tuple[list[DocumentT], str | None]:
        """Return the next documents of a capped collection in insertion order, and the `after` value for the next call.

        This does not block. At the end of the collection the list is empty, and a later call with the same filter
        returns newly inserted documents.

        Raises:
            Conflict: `position_lost`: the collection has deleted documents that were not read yet.
        """
        chosen = resolve_filter(self._kind, as_dict(filter or {}))
        body = {"filter": chosen, "tail": True, "cursor": after, "limit": PAGE_DOCUMENTS}
        await self._reject_unordered(body)
        page = (await self._call("POST", f"{self._path}/query", body=self._encode_request(body))).json_object()
        return read_result(page["documents"], self._options, self._kind, lambda found: (found, page["cursor"]))

    async def violations(self, *, limit: int = 0) -> list[Violation]:
        """Return the documents that violate the schema, such as those that predate it. A
        `limit` of 0 means no limit.
        """
        check_count("limit", limit)
        found: list[Violation] = []
        cursor: str | None = None
        while True:
            query = build_query_string(
                {"limit": min(limit - len(found), VIOLATIONS_PAGE_SIZE) if limit else None, "cursor": cursor}
            )
            response = await self._call("GET", f"{self._path}/violations{query}")
            found += response.map_list_field("violations", self._parse_violation)
            cursor = response.json_object().get("cursor")
            if cursor is None or (limit and len(found) >= limit):
                return found

    def _parse_violation(self, told: dict[str, Any]) -> Violation:
        return Violation(self._decode_value(told["_id"]), told["pointer"], told["rule"], told["detail"])

    # Queries --------------------------------------------------------------------------------------

    @TypedAs[Find[AsyncCursor[DocumentT], AsyncCursor[Document]]]()
    def find(
        self,
        filter: Filter | None = None,
        projection: Projection | None = None,
        *,
        sort: Sort | None = None,
        limit: int = 0,
        skip: int = 0,
        collation: Collation | None = None,
        hint: str | None = None,
        max_time_ms: int | None = None,
        max_docs_examined: int | None = None,
        require_index: bool = False,
        at: str | datetime | None = None,
    ) -> AsyncCursor[DocumentT]:
        """Return a cursor over the documents that match. This sends no request until the cursor is read."""
        query = QueryOptions(
            filter=resolve_filter(self._kind, deep_copy(filter_document(filter))),
            projection=resolve_projection(self._kind, deep_copy(projection_document(projection))),
            sort=resolve_sort(self._kind, optional_sort(sort)),
            limit=limit,
            skip=skip,
            collation=deep_copy(collation),
            hint=hint,
            max_time_ms=max_time_ms,
            max_docs_examined=max_docs_examined,
            require_index=require_index,
            at=at,
        )
        return AsyncCursor(self._caller, self.database, self._path, self._options, query, self._kind)

    @TypedAs[Search[AsyncCursor[DocumentT], AsyncCursor[Document]]]()
    def search(self, text: str, filter: Filter | None = None, **options: Any) -> AsyncCursor[DocumentT]:
        """Return a cursor over the documents that contain any word of `text`, best match first. Needs a text index.

        A quoted phrase is required, and a word prefixed with a minus is excluded. `options` are passed to `find`.
        """
        return self.find(**search_arguments(text, filter, options))

    async def nearest(self, /, path: str, vector: Any, filter: Filter | None = None, **options: Any) -> list[Document]:
        """Return the documents whose vector at `path` is nearest to `vector` (a list, numpy array or binary vector).

        Options: `limit` (default 10); `exact`; `candidates`, where a higher value improves recall; `index`, if several
        indexes cover the path; `projection`; and `score`, the name of a field in which to return each document's score.

        The documents are dicts, as those of any pipeline, even if the collection has a model class.
        """
        when = {"at": options.pop("at")} if "at" in options else {}
        arguments = resolve_request(self._kind, {"filter": filter, **options})
        return await self.aggregate(nearest_stages(resolve_path(self._kind, path), vector, **arguments), **when)

    @TypedAs[Find[Pending[DocumentT], PendingDict]]()
    async def find_one(
        self,
        /,
        filter: Filter | None = None,
        projection: Projection | None = None,
        **options: Any,
    ) -> DocumentT | Document | None:
        """Return the first document that matches, or None. `options` are passed to `find`."""
        return await self.find(filter, projection, **{**options, "limit": 1}).first()

    async def count_documents(
        self, /, filter: Filter | None = None, *, limit: int = 0, skip: int = 0, **options: Any
    ) -> int:
        """Return the number of matching documents after `skip`, up to `limit`. A `limit` of 0 means no limit.

        `options` may be `collation`, `hint`, `max_time_ms`, `max_docs_examined`, `require_index` and `at`.
        """
        check_count("limit", limit)
        check_count("skip", skip)
        chosen = filter_document(filter)
        if not limit and not skip:
            return (await self._query("count", {"filter": chosen, **options})).member("count", int)
        bounds = ([{"$skip": skip}] if skip else []) + ([{"$limit": limit}] if limit else [])
        pipeline = [{"$match": chosen}, *bounds, {"$count": "count"}]
        response = await self._query("aggregate", {"pipeline": pipeline, **options})
        # `$count` returns no document if nothing matches.
        return sum(response.map_list_field("documents", lambda document: int(document["count"])))

    async def estimated_document_count(self) -> int:
        """Return the number of documents, from the collection's own counter."""
        return (await self._get_or_empty(self._path)).member("document_count", int)

    async def distinct(self, /, field: str, filter: Filter | None = None, **options: Any) -> list[Json]:
        """Return the distinct values of a field in the matching documents."""
        response = await self._query("distinct", {"field": field, "filter": filter_document(filter), **options})
        return cast("list[Json]", self._decode_value(response.member("values", list)))

    async def aggregate(self, /, pipeline: Sequence[Mapping[str, Any]], **options: Any) -> list[Document]:
        """Return the result of an aggregation pipeline. With a last stage `$out` or `$merge`, the list is empty."""
        stages = to_list_checked(pipeline, "a pipeline must be a list of stages")
        body = {"pipeline": stages, **options}
        if stages and isinstance(stages[-1], Mapping) and stages[-1].keys() & WRITING_STAGES:
            key = self._options.idempotency_key or self._caller.keys.next_long_lived_key()
            # Writes normally send no consistency header, but this one stores the results of a read.
            moment = [("Raftdoc-Consistency", "snapshot")] if self._options.consistency == "snapshot" else []
            try:
                text = self._encode_request(resolved := resolve_request(self._kind, body))
                await self._reject_unordered(resolved)
                response = await self._post("aggregate", text, self._options, key=key, conditions=moment)
            except RaftdocError as error:
                if error.outcome == "applied" and not self._has_own_key:
                    # A new call would generate a new idempotency key, and write the result again.
                    error.retryable = False
                raise
        else:
            response = await self._query("aggregate", body)
        return wrap_for_notebook(self._decode_value(response.member("documents", list)), self._options)

    def aggregate_pages(
        self, /, pipeline: Sequence[Mapping[str, Any]], **options: Any
    ) -> AsyncIterator[list[Document]]:
        """Iterate over the result of a pipeline page by page. The request is sent on the first read.

        Use this for results that are too large for a list.
        """
        return self.aggregate_cursor(pipeline, **options).pages()

    def aggregate_cursor(self, /, pipeline: Sequence[Mapping[str, Any]], **options: Any) -> AsyncPipelineCursor:
        """Return a cursor over the result of a pipeline. No request is sent until the cursor is read."""
        body = deep_copy({"pipeline": to_list_checked(pipeline, "a pipeline must be a list of stages"), **options})
        resolved = dict(resolve_request(self._kind, body))
        return AsyncPipelineCursor(self._caller, self.database, self._path, self._options, resolved)

    async def get_many(self, ids: Iterable[DocumentId], *, at: str | datetime | None = None) -> list[DocumentT]:
        """Return the documents with these ids that exist, in the order of the ids."""
        named = await self._with_stored_ids(
            [{"_id": resolve_id(self._kind, id)} for id in to_list_checked(ids, "get_many takes a list of ids")]
        )
        body = {"ids": [each["_id"] for each in named]}
        response = await self._query("get-many", body if at is None else {**body, "at": at})
        return wrap_for_notebook(self._decode_documents(response.member("documents", list)), self._options)

    def watch(
        self,
        filter: Filter | None = None,
        *,
        snapshot: bool = False,
        resume_after: str | None = None,
        previous: bool = False,
        until: str | None = None,
    ) -> AsyncWatch[DocumentT]:
        """Return a change feed for the collection, to iterate with `async for`. By default, it starts at the present.

        After a failure the watch resumes on any node, without gaps or duplicates. With a filter, it reports only
        matching documents, and also when a document starts or stops matching.

        With `snapshot`, the existing documents come first as inserts, followed by a `ready` event. `resume_after`
        continues after the change that had this `token`, and overrides `snapshot`. With `previous`, each change
        includes the document as it was before. `until` takes a token from `AsyncDatabase.snapshot`, and ends the watch
        after the last change up to that snapshot; a new watch can resume there from this watch's `token`.
        """
        return AsyncWatch(
            self._caller,
            self.database,
            self._path,
            self._options,
            filter=resolve_filter(self._kind, filter),
            snapshot=snapshot,
            resume_after=resume_after,
            previous=previous,
            until=until,
            kind=self._kind,
        )

    # Internals ------------------------------------------------------------------------------------

    def _encode(self, value: object) -> bytes:
        return encode(value, typed=self._options.typed)

    def _encode_request(self, body: Mapping[str, Any]) -> bytes:
        return self._encode(widen_request(body))

    async def _reject_unordered(self, body: Mapping[str, Any]) -> None:
        if self._kind is not None:
            await reject_unordered(self._caller, self.database, self._path, self._options, body)

    async def _with_stored_ids(self, writes: list[Any]) -> list[Any]:
        """Give the UUIDs in the ids of documents, or of the bodies of writes, the form in which they are stored."""
        if not any(map(list_uuid_ids, writes)):
            return writes
        ids = StoredIds(self._caller, self.database, self.name)
        writes = mark_uuids(deep_copy(writes), typed=self._options.typed)
        await ids.look_up([id for each in writes for id in list_uuid_ids(each)], self._options)
        return [*map(ids.with_stored_forms, writes)]

    async def _find_other_form(self, id: DocumentId) -> DocumentId:
        """Return the other form of an id with UUIDs if the collection stores it in that form, or None."""
        if not has_uuid(id):
            return None
        (named,) = await self._with_stored_ids([{"_id": id}])
        return None if encode(named["_id"]) == self._encode(id) else cast("DocumentId", named["_id"])

    def _encode_document(self, value: object) -> bytes:
        return encode(value, typed=self._options.typed, is_document=True)

    def _decode_value(self, value: Any) -> Any:
        return decode(value, self._options)

    def _decode_document(self, document: dict[str, Any]) -> DocumentT:
        """Convert a whole document from a response, to an instance of the collection's model class if it has one."""
        value = decode(document, self._options)
        read: DocumentT = value if self._kind is None else document_to_model(self._kind, value)
        return read

    def _decode_documents(self, documents: list[Any]) -> list[DocumentT]:
        return read_documents(documents, self._options, self._kind)

    async def _store(self, method: str, path: str, options: CallOptions, **details: Any) -> Response:
        """Send a write that stores documents, after checking the schema against the model class."""
        caller = self._caller
        if self._kind is not None:
            await caller.schemas.check(caller.call, self.database, self.name, self._kind, self._options)
        try:
            return await caller.call(method, path, options, database=self.database, is_write=True, **details)
        except InvalidRequest as error:
            if error.code == "schema_violation":
                # Another client may have replaced the schema since the check, so let the next write widen it again.
                caller.schemas.invalidate(self.database, self.name)
            raise

    @property
    def _has_own_key(self) -> bool:
        return self._options.idempotency_key is not None

    def _get_or_create_key(self, options: CallOptions) -> str:
        """Return the idempotency key for a write that may create documents. Generated ids are derived from it."""
        return options.idempotency_key or self._caller.keys.next_key()

    def _options_for_request(self, number: int, deadline_s: float) -> CallOptions:
        """Return the options for request `number` of a multi-request call. All its requests share one deadline."""
        options = self._options
        if number == 0:
            return options
        return options.with_time_left(max(0.001, deadline_s - asyncio.get_running_loop().time()))

    async def _post(self, name: str, body: bytes, options: CallOptions, **details: Any) -> Response:
        """POST a write to the collection's endpoint `name`."""
        path = f"{self._path}/{name}"
        if not name.startswith(("delete", "aggregate")):
            return await self._store("POST", path, options, body=body, **details)
        return await self._caller.call(
            "POST", path, options, database=self.database, is_write=True, body=body, **details
        )

    async def _call(self, method: str, path: str, **details: Any) -> Response:
        return await self._caller.call(method, path, self._options, database=self.database, **details)

    async def _write(self, name: str, members: Mapping[str, Any], *, atomic: bool = False) -> Response:
        given = {member: value for member, value in members.items() if value is not None and value is not False}
        (named,) = await self._with_stored_ids([resolve_request(self._kind, given)])
        body = self._encode_request(named)
        await self._reject_unordered(named)
        try:
            return await self._post(name + build_query_string({"atomic": atomic or None}), body, self._options)
        except NotFound as error:
            return empty_result(error, self._options)

    async def _update(self, members: Mapping[str, Any], *, atomic: bool = False) -> UpdateResult:
        require_filter(members["filter"])
        response = await self._write("update", members, atomic=atomic)
        body = response.json_object()
        modified = response.require_field(body, "modified", int)
        matched = response.require_field(body, "matched", int)
        if body.get("refused"):
            refused = response.require_field(body, "refused", int)
            raise BulkWriteError(
                format_partial_failure(body),
                status=response.status,
                problem=body,
                outcome="applied" if matched > refused else "not_applied",
                node=response.fields.get("Raftdoc-Node"),
                idempotency_key=response.idempotency_key,
            )
        return UpdateResult(matched, modified, self._decode_value(body.get("upserted_id")))

    async def _find_and_modify(
        self, members: Mapping[str, Any], projection: Projection | None, sort: Sort | None
    ) -> DocumentT | None:
        require_filter(members["filter"])
        shown = {"projection": projection_document(projection), "sort": optional_sort(sort)}
        body = (response := await self._write("find-and-modify", {**members, **shown})).json_object()
        if "document" in body and body["document"] is None:
            return None
        document = response.require_field(body, "document", dict)
        if projection is not None:
            return cast("DocumentT", self._decode_value(document))
        return self._decode_written_document(document, response)

    def _decode_written_document(self, document: Document, response: Response) -> DocumentT:
        try:
            return self._decode_document(document)
        except InvalidUse as error:
            error.detail += ". The write was applied, and `problem` has the document"
            error.args, error.outcome = (error.detail,), "applied"
            error.problem, error.idempotency_key = response.json_object(), response.idempotency_key
            raise

    async def _query(self, name: str, body: Mapping[str, Any]) -> Response:
        if "at" in body:
            body = {**body, "at": format_at(body["at"])}
        try:
            path, text = f"{self._path}/{name}", self._encode_request(resolved := resolve_request(self._kind, body))
            await self._reject_unordered(resolved)
            return await self._caller.call("POST", path, self._options, database=self.database, body=text)
        except NotFound as error:
            return empty_result(error, self._options, body)

    async def _get_or_empty(self, path: str) -> Response:
        try:
            return await self._call("GET", path)
        except NotFound as error:
            return empty_result(error, self._options)

    def _index_path(self, name: str) -> str:
        return f"{self._path}/indexes/{encode_last_segment(name, 'name_type')}"

    def _document_path(self, id: DocumentId, resource: str = "docs") -> str:
        if isinstance(id, str):
            return f"{self._path}/{resource}/{encode_last_segment(id, 'id_type')}"
        is_scalar = is_object_id(id) or (is_numpy(id) and getattr(id, "ndim", 1) == 0)
        if not is_scalar and not isinstance(id, int | float | dict | date | bytes | Decimal | UUID | None):
            raise InvalidUse(f"an id must be a string, a number, a boolean, None or a dict, not {id!r:.60}")
        return f"{self._path}/{resource}/{encode_path_segment(self._encode(id).decode())}?id_type=json"

    def _with_id(self, document: object, ids: DocumentIdGenerator, position: int) -> dict[str, Any]:
        """Return the document with a generated `_id`, unless it already has one or the cluster will generate it."""
        members = as_dict(document)
        if "_id" in members or (id := to_generated_id(self._kind, ids.id_at(position))) is None:
            return members
        return {"_id": id, **members}

    def _copy_with_id(self, operation: Operation, ids: DocumentIdGenerator, position: int) -> WireOperation:
        """Copy a bulk operation. If it inserts a document, add a generated id and validate the document."""
        request = to_wire_operation(operation)
        members = deep_copy(request.members)
        if isinstance(operation, InsertOne):
            source = operation.document
            members = resolve_document(self._kind, members) if isinstance(source, Mapping) else members
            members = validate_document(self._kind, self._with_id(members, ids, position), source)
        return WireOperation(request.kind, members, request.is_line, request.may_miss)


def _derive_bulk_request_key(call_key: str, number: int) -> str:
    """Derive the idempotency key for request `number` (zero-based) of a bulk.

    Keys derived from a UUIDv7 are UUIDv7s too, so that the cluster can expire them early.
    """
    if number == 0:
        return call_key
    return derive_uuid7(call_key, number) or derive_request_key(call_key, number)
