"""Changes to a file name. Each change is one transaction, and the changes to one name are serialized.

A name may have no document yet, so two concurrent uploads would not write any common document. To make them conflict,
each change also writes a *sentinel* document in `fs.upkeep`: one of SENTINEL_DOCUMENT_COUNT documents, chosen by a hash
of the name. A change that has read an outdated sentinel document is rejected and retried.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

import orjson
from xxhash import xxh3_64_intdigest

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import grant_filter_of
from raftdoc.database.files.layout import (
    CHUNKS,
    FILES,
    GRIDFS_INDEXES,
    UPKEEP,
    StoredFile,
    chunk_id,
    parse_file_document,
)
from raftdoc.database.request_status import INTERNAL_RESULT_PREFIX, attempt_key
from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.store import (
    DocumentStore,
    find_first_page,
    find_first_page_raw,
    find_request_status,
    get_document_or_none,
)
from raftdoc.document import DocumentId, encode_json, id_key
from raftdoc.errors import (
    AccessDenied,
    Conflict,
    DeadlineExceeded,
    DuplicateKey,
    InvalidDocument,
    KeyReused,
    LimitReached,
    NotFound,
    OnePartOnly,
    OutcomeUnknown,
    PreconditionFailed,
    RaftdocError,
    Unavailable,
    suppress_missing,
)
from raftdoc.limits import DOCUMENT_BYTES_MAX, FILE_KEPT_MS, NS_PER_S
from raftdoc.primitives.backoff import exponential_backoff
from raftdoc.primitives.type_tags import OBJECT_ID_TAG
from raftdoc.query.expressions.calendar import tagged_date
from raftdoc.routing.fast_path import maybe_await
from raftdoc.routing.outcomes import check_outcome, error_from_code, mark_errors_applied
from raftdoc.routing.requests import Request
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.guards import parse_grant_filter
from raftdoc.statemachine.idempotency.records import DERIVED_KEY_SEPARATOR
from raftdoc.statemachine.outcome import Idempotency, StoredDocument

SENTINEL_DOCUMENT_COUNT: Final = 1024
VERSIONS_MAX: Final = 1000
"""The maximum number of versions of one name, which only drivers accumulate. A change removes all of them in one
transaction.
"""
BACKOFF_S_MAX: Final = 0.2
FILE_NOT_FOUND_CODE: Final = "file_not_found"

FilePrecondition: TypeAlias = Callable[[StoredFile | None], None]
"""Receives the file's current version, or None, and raises PreconditionFailed if it is not what the caller requires."""
ExtraWritesProvider: TypeAlias = Callable[[], Awaitable[Sequence[TransactionWrite]]]
"""Returns the additional writes of a change, besides those to the `fs.files` documents."""

T = TypeVar("T")


class FileWriteResult(NamedTuple):
    """The result of writing or deleting a file."""

    file: StoredFile | None
    """The new version, or None after a deletion."""
    is_new: bool
    """True if the name had no version before."""
    replayed: bool
    time_ms: int


def build_insert(collection: str, id: DocumentId, document: bytes) -> TransactionWrite:
    return TransactionWrite(collection, BulkItem.for_insert(id, document))


def build_delete(collection: str, id: DocumentId, *, revision: int | None = None) -> TransactionWrite:
    return TransactionWrite(collection, BulkItem.for_delete(id, revision))


def build_deletion_note(
    id: DocumentId, file: DocumentId, delete_after_ms: int, chunk: DocumentId | None = None
) -> bytes:
    """Return a deletion note for the chunks of a file. If `chunk` is given, the note is valid only while it exists."""
    note = {"_id": id, "files_id": file, "delete_after": tagged_date(delete_after_ms, "")}
    return encode_json(note if chunk is None else {**note, "chunk": chunk})


async def find_chunk_ids(
    store: DocumentStore, request: Request, database: str, file: DocumentId, limit: int
) -> list[DocumentId]:
    """Return the ids of up to `limit` chunks of a file."""
    body = {"filter": {"files_id": {"$eq": file}}, "projection": {"_id": 1}, "limit": limit}
    chunks, _ = await find_first_page(store, request, database, CHUNKS, body)
    return [chunk["_id"] for chunk in chunks]


class ParsedFileDocument(NamedTuple):
    """The parsed form of an `fs.files` document."""

    name: Any
    """The `filename` field, in which a driver may have stored any value."""
    file: StoredFile | None
    """None if the document does not describe a file."""


async def find_files(
    store: DocumentStore, request: Request, database: str, body: dict[str, Any]
) -> tuple[list[ParsedFileDocument], bool]:
    """Return the first page of a query on `fs.files`, and whether there may be more."""
    texts, is_more = await find_first_page_raw(store, request, database, FILES, body)
    # With metadata written by drivers, a page can be 16 MiB, so parse large pages in a thread.
    return await store.aside_if_large(
        sum(map(len, texts)), lambda: [_parse_found_file(text) for text in texts]
    ), is_more


def _parse_found_file(text: bytes) -> ParsedFileDocument:
    document, file = orjson.loads(text), None
    with suppress(InvalidDocument):
        file = parse_file_document(document)
    return ParsedFileDocument(document["filename"], file)


def _too_many_versions_error(name: str) -> LimitReached:
    return LimitReached(
        f"a driver has written more than {VERSIONS_MAX} versions of {name}, "
        "or more metadata for them than one answer holds: delete some with the driver"
    )


class FileVersions:
    def __init__(self, store: DocumentStore, random: Random) -> None:
        self._store = store
        self._random = random

    def generate_id(self) -> DocumentId:
        """Generate a unique ObjectId from the current time and random bytes."""
        return {OBJECT_ID_TAG: f"{self._store.wall_ms() // 1000:08x}{self._random.getrandbits(64):016x}"}

    async def find_newest(self, request: Request, database: str, name: str) -> StoredFile | None:
        """Return the newest version of a name, or None if it has none.

        Raises:
            LimitReached: too many of the documents with this name do not describe a file.
        """
        versions, is_more = await self._find_versions(request, database, name, 1)
        if is_more and not versions:
            # The newest document with this name does not describe a file, so look at the older ones.
            versions, is_more = await self._find_versions(request, database, name, VERSIONS_MAX + 1)
            if is_more and not versions:
                raise _too_many_versions_error(name)
        return versions[0] if versions else None

    async def _find_versions(
        self, request: Request, database: str, name: str, limit: int
    ) -> tuple[list[StoredFile], bool]:
        """Return the versions in the newest `limit` documents of a name, and whether there may be more.

        The versions are sorted newest first.
        """
        body = {"filter": {"filename": name}, "sort": {"uploadDate": -1}, "limit": limit}
        found, is_more = await find_files(self._store, request, database, body)
        return [each.file for each in found if each.file is not None], is_more or len(found) == limit

    async def _check_not_hidden(self, request: Request, database: str, name: str) -> None:
        """Check that the caller's grants hide no version of this name.

        Safety: for readers that can see both, the new version would replace a file that the caller does not know of.

        Raises:
            AccessDenied: a grant hides a version of this name from the caller.
        """
        readable = grant_filter_of(request, Verb.READ, database, FILES)
        if readable is None:
            return
        body = {"filter": {"filename": name, "$nor": [readable]}, "projection": {"_id": 1}, "limit": 1}
        hidden, _ = await find_first_page(
            self._store, self._store.build_internal_request(request), database, FILES, body
        )
        if hidden:
            raise AccessDenied(f"the name {name} is taken by a file that you may not read: choose another name")

    async def replace_or_delete(
        self,
        request: Request,
        database: str,
        name: str,
        file: StoredFile | None,
        condition: FilePrecondition | None,
        *,
        own: ExtraWritesProvider | None = None,
        key: Idempotency | None = None,
    ) -> FileWriteResult:
        """Write a new version of a name, or delete the file if `file` is None. All earlier versions are removed.

        Raises:
            NotFound: there is no version to delete.
            PreconditionFailed: see `FilePrecondition`.
            AccessDenied: the caller may not replace or delete one of the versions.
        """
        once = partial(self._attempt_change, database, name, file, condition, own)
        # Safety: stay in one database. Another database that takes over the name can have an identical sentinel
        # document but different versions of the file.
        return await self._store.components.retries.run_bound(self._retry_change, request, database, name, key, once)

    async def _retry_change(
        self,
        request: Request,
        database: str,
        name: str,
        key: Idempotency | None,
        once: Callable[[Request, Idempotency | None], Awaitable[FileWriteResult]],
    ) -> FileWriteResult:
        """Retry a change until it succeeds or is rejected. `once` runs one attempt with the given idempotency key."""
        attempt = 0
        while True:
            keyed, done = await self.find_earlier_attempts(request, database, name, key)
            if done is not None:
                return done
            try:
                return await once(request, keyed)
            except (PreconditionFailed, NotFound, AccessDenied) as error:
                if error.outcome != "not_applied":
                    # Safety: do not continue. The next lookup could fail as `not_applied`, and the whole change would
                    # then restart in another database.
                    raise
                # A concurrent copy of this request may have completed since the last lookup, and caused this error.
                keyed, done = await self.find_earlier_attempts(request, database, name, key)
                if done is not None:
                    return done
                if keyed is None or error.code != FILE_NOT_FOUND_CODE:
                    raise
                # Safety: record the rejection under the key. Otherwise a delayed attempt could delete a file that the
                # caller stores after this response.
                await self._store.reject_write(
                    self.build_step_request(request)._replace(idempotency=keyed), database, error
                )
                await self._sleep_backoff(request, attempt, error)
            except _ConcurrentFileChange as overtaken:
                await self._sleep_backoff(request, attempt, overtaken.cause)
            except Unavailable as error:
                await self._sleep_backoff(request, attempt, error)
            attempt += 1

    async def find_earlier_attempts(
        self, request: Request, database: str, name: str, key: Idempotency | None
    ) -> tuple[Idempotency | None, FileWriteResult | None]:
        """Look up the earlier attempts of a request.

        Return (None, result) if one of them completed, or else (key for the next attempt, None).

        An attempt that lost a race is recorded as rejected under its key. So each attempt has its own key, derived from
        the caller's.

        Raises:
            KeyReused: the key belongs to another request.
            NotFound: the earlier request found no file to delete.
        """
        if key is None:
            return None, None
        looking = self.build_step_request(request)
        request_status = await find_request_status(self._store, looking, database, key.key)
        if request_status is None:
            return key, None
        if request_status.fingerprint != key.fingerprint:
            raise error_from_code(KeyReused.code, {})
        if request_status.outcome.code == FILE_NOT_FOUND_CODE:
            # Safety: read to obtain an index token. Without one, the session could still find the file on a lagging
            # node.
            await self._find_versions(looking, database, name, 1)
            request.report.merge(looking.report)
            check_outcome(request_status.outcome._replace(replayed=True), {})
        if not request_status.outcome.is_ok:
            number = int(request_status.key.removeprefix(key.key).removeprefix(DERIVED_KEY_SEPARATOR) or 0)
            return key._replace(key=attempt_key(key.key, number + 1)), None
        # Commit an empty transaction with the key. It is either replayed as the original transaction or rejected. If
        # the key has just expired, it takes the original's place.
        subrequest, kept = (
            self.build_step_request(request)._replace(idempotency=key._replace(key=request_status.key)),
            request_status.outcome.data["answer"],
        )
        result = await self._store.commit_transaction(
            subrequest, database, [], [], bytes_max=DOCUMENT_BYTES_MAX, answer=kept
        )
        request.report.merge(subrequest.report)
        answer = orjson.loads(kept)
        file = None if answer["file"] is None else parse_file_document(answer["file"])
        return None, FileWriteResult(file, answer["is_new"], True, result.time_ms)

    async def _attempt_change(
        self,
        database: str,
        name: str,
        file: StoredFile | None,
        condition: FilePrecondition | None,
        own: ExtraWritesProvider | None,
        request: Request,
        key: Idempotency | None,
    ) -> FileWriteResult:
        number = xxh3_64_intdigest(name.encode()) % SENTINEL_DOCUMENT_COUNT
        sentinel = await get_document_or_none(
            self._store, self.build_request_for(request, UPKEEP), database, UPKEEP, number
        )
        looking = self.build_step_request(request)
        present, is_more = await self._find_versions(looking, database, name, VERSIONS_MAX + 1)
        # If the change is rejected, its index token then refers to the state that had these versions.
        request.report.merge(looking.report)
        if is_more:
            # Safety: all versions have to be removed. A remaining one would reappear in place of a deleted file.
            raise _too_many_versions_error(name)
        if file is not None and (sentinel is None or not present):
            await self.ensure_collections(request, database)
        if not present and file is None:
            raise NotFound("file", name)
        if condition is not None:
            condition(present[0] if present else None)
        ended: list[TransactionWrite] = []
        for old in present:
            if ended:
                # Yield to the event loop. A leader serves short reads without suspending, so nothing else would run
                # until the last version.
                await asyncio.sleep(0)
            ended += await self._build_removal_writes(request, database, old)
        writes = [self._build_sentinel_write(number, sentinel), *(await own() if own else ()), *ended]
        if file is not None:
            await self._check_not_hidden(request, database, name)
            writes.append(build_insert(FILES, file.id, file.to_document()))
        answer = INTERNAL_RESULT_PREFIX + b'{"is_new":%b,"file":%b}' % (
            b"false" if present else b"true",
            b"null" if file is None else file.to_document(),
        )
        # Safety: the key is not marked as fresh, so the primary shard decides the transaction. Other shards do not know
        # the outcomes of other attempts.
        subrequest = self.build_step_request(request)._replace(idempotency=key, internal_collection=UPKEEP)
        try:
            done = await self._store.commit_transaction(
                subrequest, database, [], writes, bytes_max=DOCUMENT_BYTES_MAX, answer=answer if key else None
            )
        except (PreconditionFailed, NotFound, Conflict) as error:
            if isinstance(error, NotFound) and error.what == "database":
                raise
            if isinstance(error, DuplicateKey) and error.index is not None:
                # The sentinel document is written first and did not conflict. So this is not a race, and the index
                # would reject the next attempt too.
                raise
            raise _ConcurrentFileChange(error) from None
        # Report only the commit's indexes, which are later than those of the read of the versions.
        request.report.indexes = request.report.oldest = ()
        request.report.merge(subrequest.report)
        if done.replayed and key is not None:
            # The commit was retried after a lost response, or a copy of this request ran concurrently.
            with mark_errors_applied():
                _, earlier = await self.run_with_retries(
                    lambda: request, partial(self.find_earlier_attempts, request, database, name, key)
                )
            if earlier is None:
                raise _ConcurrentFileChange(OutcomeUnknown("the idempotency key has expired, and is not forgotten yet"))
            return earlier
        return FileWriteResult(file, not present, False, done.time_ms)

    async def _revision_of(self, request: Request, database: str, file: StoredFile) -> int:
        """Return the revision of a version's document. Needed because drivers do not write the sentinel document.

        Raises:
            _ConcurrentFileChange: a driver has renamed, replaced or deleted the document.
            AccessDenied: the caller may not write the document.
        """
        stored = await get_document_or_none(self._store, self.build_step_request(request), database, FILES, file.id)
        with suppress(InvalidDocument):
            if stored is not None and parse_file_document(orjson.loads(stored.body)) == file:
                await self._check_writable(request, database, file.name, stored.body)
                return stored.revision
        raise _ConcurrentFileChange(PreconditionFailed(f"somebody else has changed {file.name}"))

    async def _check_writable(self, request: Request, database: str, name: str, document: bytes) -> None:
        """Reject a version that the caller's write grants do not cover.

        The transaction would report such a document as missing, which looks like a concurrent change.

        Raises:
            AccessDenied: the caller may not write the document.
        """
        granted = grant_filter_of(request, Verb.WRITE, database, FILES)
        if granted is None:
            return
        filter_ = parse_grant_filter(encode_json(granted))
        if not await self._store.aside_if_large(len(document), lambda: filter_.matches(orjson.loads(document))):
            raise AccessDenied(f"you may not replace or delete {name}: your right write in {FILES} does not cover it")

    def _build_sentinel_write(self, number: int, sentinel: StoredDocument | None) -> TransactionWrite:
        document = encode_json({"_id": number, "last": self.generate_id()})
        expected = 0 if sentinel is None else sentinel.revision
        step = update_steps.replace_step(id_key(number), document, expected=expected, upsert=True)
        return TransactionWrite(UPKEEP, BulkItem(number, step, None, len(document)))

    async def _build_removal_writes(self, request: Request, database: str, old: StoredFile) -> list[TransactionWrite]:
        """Return the writes that remove a version. The garbage collector deletes its chunks later.

        Raises:
            _ConcurrentFileChange, AccessDenied: see `_revision_of`.
        """
        writes = [build_delete(FILES, old.id, revision=await self._revision_of(request, database, old))]
        # Use an internal request: the caller may be allowed to write chunks but not to read them.
        for chunk in await self._find_any_chunk_id(self._store.build_internal_request(request), database, old):
            id = self.generate_id()
            writes.append(
                build_insert(UPKEEP, id, build_deletion_note(id, old.id, self._store.wall_ms() + FILE_KEPT_MS, chunk))
            )
        return writes

    async def _find_any_chunk_id(self, request: Request, database: str, file: StoredFile) -> list[DocumentId]:
        """Return a list with the id of one chunk of a file, or an empty list if the file has no chunks.

        A query is the last resort, because it needs every shard, and scans all chunks if a driver has dropped their
        index.
        """
        if file.has_derived_chunk_ids:
            if not file.length:
                return []
            first = chunk_id(file.id, 0)
            if await get_document_or_none(self._store, request.fork(), database, CHUNKS, first) is not None:
                return [first]
        return await find_chunk_ids(self._store, request, database, file.id, 1)

    async def ensure_collections(self, request: Request, database: str) -> None:
        """Create any missing file collections, with the indexes that drivers create for them.

        In a sharded database, the primary shard stores the file documents, and the other shards store the chunks.

        Raises:
            LimitReached: creating the collections would exceed a limit of the database.
        """
        with suppress_missing("collection"):
            # Check FILES too, because a driver that drops the bucket leaves UPKEEP. Checking CHUNKS would need another
            # shard.
            for collection in (UPKEEP, FILES):
                step = self.build_request_for(request, collection)
                await maybe_await(self._store.get_document(step, database, collection, 0))
            return
        has_shards = bool((await self._store.database_info(self.build_step_request(request), database)).parts)
        # Create the collections that are checked above last, so that an interrupted creation is detected and completed.
        try:
            for collection in (CHUNKS, FILES, UPKEEP):
                await self._create_collection(request, database, collection, has_shards=has_shards)
        except RaftdocError as failure:
            if failure.outcome == "applied":
                # `mark_errors_applied` refers to the collection here, but the client would take it to mean its
                # file.
                failure.outcome = "not_applied"
            raise

    async def _create_collection(self, request: Request, database: str, collection: str, *, has_shards: bool) -> None:
        options: dict[str, object] = {"whole": True} if has_shards and collection != CHUNKS else {}
        # In an unsharded database, let the index creation create the collection atomically. No later upload would
        # notice a missing index.
        if has_shards or collection not in GRIDFS_INDEXES:
            with suppress(Conflict):
                # A driver may have created it concurrently, with different options.
                step = self.build_request_for(request, collection)
                await self._store.create_collection(step, database, collection, options)
        if collection not in GRIDFS_INDEXES:
            return
        index: dict[str, object] = {"fields": GRIDFS_INDEXES[collection]}
        specification = {**index, "unique": True} if collection == CHUNKS else index
        with suppress(Conflict):
            try:
                await self._store.create_index(self.build_step_request(request), database, collection, specification)
            except OnePartOnly:
                await self._store.create_index(self.build_step_request(request), database, collection, index)

    async def run_with_retries(self, get_request: Callable[[], Request], act: Callable[[], Awaitable[T]]) -> T:
        """Run the idempotent operation `act`, and retry transient errors until the request's deadline.

        `get_request` is called for each retry, because an upload's deadline moves forward as data arrives.
        """
        attempt = 0
        while True:
            try:
                return await act()
            except (Unavailable, OutcomeUnknown) as error:
                await self._sleep_backoff(get_request(), attempt, error)
            attempt += 1

    def build_step_request(self, request: Request) -> Request:
        """Return a request for one step of an upload. It is not cancellable: only reading the body can be cancelled."""
        return request.subrequest()._replace(cancellation=None)

    def build_request_for(self, request: Request, collection: str) -> Request:
        """Return a request for a step that uses one collection. For `fs.upkeep`, it has the node's own rights."""
        return self._store.build_internal_request(request) if collection == UPKEEP else self.build_step_request(request)

    async def _sleep_backoff(self, request: Request, attempt: int, cause: RaftdocError) -> None:
        """Sleep for a randomized backoff before the next attempt.

        Raises:
            DeadlineExceeded: there is no time left for another attempt.
        """
        delay_s = self._random.uniform(0, exponential_backoff(0.005, attempt, bound=BACKOFF_S_MAX))
        if self._store.now_ns() + int(delay_s * NS_PER_S) >= request.deadline_ns:
            raise DeadlineExceeded(f"the last attempt ended with: {cause.detail}", outcome=cause.outcome) from cause
        await asyncio.sleep(delay_s)


class _ConcurrentFileChange(Exception):
    """Another writer has changed something that this attempt read."""

    def __init__(self, cause: RaftdocError) -> None:
        super().__init__(cause.detail)
        self.cause = cause
