"""Uploads a new version of a file, from its first bytes to the transaction that commits it.

The chunks of a short file are written in that transaction. The chunks of a longer file are stored as they arrive, a few
at a time. Before the first one, a deletion note for them is written to `fs.upkeep`. The transaction removes the note,
and fails if the note has changed, because the chunks may then have been deleted.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial
from typing import Final, TypeAlias
from weakref import WeakValueDictionary

from raftdoc.access.grants import Verb
from raftdoc.access.issuers import limit_for
from raftdoc.database.files.layout import (
    CHUNK_BYTES,
    CHUNKS,
    UPKEEP,
    StoredFile,
    check_name,
    chunk_id,
    encode_chunk_document,
)
from raftdoc.database.files.rights import check_may_upload, check_rights
from raftdoc.database.files.versions import (
    FilePrecondition,
    FileVersions,
    FileWriteResult,
    build_delete,
    build_deletion_note,
    build_insert,
)
from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.store import DocumentStore, find_first_page, find_request_status, get_document_or_none
from raftdoc.document import DocumentId, id_to_json_value
from raftdoc.errors import (
    AccessDenied,
    Conflict,
    DeadlineExceeded,
    OverBudget,
    PreconditionFailed,
    QuotaExceeded,
    RaftdocError,
)
from raftdoc.limits import (
    FILE_CHUNKS_SENT_MAX,
    FILE_KEPT_MS,
    FILE_SMALL_STARTS_MAX,
    FILE_STARTS_MAX,
    FILE_UPLOADS_MAX,
    KIB,
    NS_PER_S,
)
from raftdoc.primitives.shared_budget import SharedBudget
from raftdoc.routing.requests import Request, RequestOwner
from raftdoc.statemachine.outcome import Idempotency, Outcome

BUFFERED_CHUNKS_MAX: Final = 2
"""The maximum number of chunks buffered for the final transaction. A longer file is stored chunk by chunk."""
CHUNKS_IN_FLIGHT_MAX: Final = 4
"""The maximum number of chunk writes in flight for one upload."""
TINY_FILE_BYTES_MAX: Final = 32 * KIB
"""A file up to this size costs no more than a document, so it does not queue behind other uploads."""
SMALL_FILE_BYTES_MAX: Final = 128 * KIB
"""Files up to this size have their own queue, so that they do not wait for larger ones."""
QUEUE_WAIT_FRACTION: Final = 0.8
"""The fraction of its remaining time that an upload may spend waiting to start. It needs the rest to store its buffered
chunks.
"""
LATE_WRITE_WINDOW_MS: Final = 60 * 1000
"""How long after an upload is aborted one of its chunk writes may still be applied."""
ABORT_TIMEOUT_NS: Final = 2 * NS_PER_S

IdempotencyFactory: TypeAlias = Callable[[bytes], Idempotency]
"""Takes the SHA-256 of the request body, and returns the request's idempotency key with a
fingerprint that includes it.
"""


class FileUploader:
    def __init__(self, store: DocumentStore, versions: FileVersions) -> None:
        self._store = store
        self._versions = versions
        self._slots = asyncio.Semaphore(FILE_CHUNKS_SENT_MAX)
        self._starts: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        """One semaphore per database, so that a database without a leader does not delay the short files of another."""
        self._small_starts: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._counts = SharedBudget()

    async def write(
        self,
        request: Request,
        database: str,
        name: str,
        pieces: AsyncIterator[bytes],
        *,
        media_type: str,
        condition: FilePrecondition | None = None,
        check: Callable[[bytes], None] | None = None,
        identify: IdempotencyFactory | None = None,
        check_awaited: Callable[[], None] | None = None,
        owner: RequestOwner | None = None,
    ) -> FileWriteResult:
        """Store a new version of a file.

        If `owner` is given, the upload uses the deadline of `owner.request`, which moves forward as data arrives.
        `check` receives the SHA-256 of the contents, and raises if it differs from the digest that the client declared.
        `check_awaited` runs before each commit attempt, and raises if the client has stopped waiting.

        Raises:
            PreconditionFailed: `condition` has rejected the file's current version.
            OverBudget: this node has too many uploads, or the earlier uploads are taking too long.
            DeadlineExceeded: the upload stalled for so long that it was considered abandoned.
            Conflict: the chunks were dropped during the upload.
        """
        check_name(name)
        check_rights(request, Verb.WRITE, database)
        user = request.user
        if not self._counts.admits_user(user, 1, limit_for(user, FILE_UPLOADS_MAX)):
            raise OverBudget(f"this node takes {FILE_UPLOADS_MAX} uploads at a time")
        self._counts.take(user, 1)
        starts = self._starts.setdefault(database, asyncio.Semaphore(FILE_STARTS_MAX))
        upload = _Upload(self._store, self._versions, self._slots, starts, request, database, owner)
        is_done = False
        try:
            await self._check_before_body(request, database, name, media_type, condition, identify)
            try:
                async for piece in pieces:
                    await upload.append(piece)
                digest = upload.sha256.digest()
                if check is not None:
                    check(digest)
                await upload.finish()
            except QuotaExceeded:
                if (
                    identify is None
                    or (done := await self._find_result(database, name, upload, pieces, identify)) is None
                ):
                    raise
                return done
            key = None if identify is None else identify(digest)
            if upload.length <= SMALL_FILE_BYTES_MAX:
                starts = self._small_starts.setdefault(database, asyncio.Semaphore(FILE_SMALL_STARTS_MAX))
            async with (
                upload.acquire_start_slot(starts) if upload.buffered_bytes > TINY_FILE_BYTES_MAX else nullcontext()
            ):
                file = StoredFile(
                    upload.id, name, upload.length, CHUNK_BYTES, self._store.wall_ms(), media_type, digest.hex()
                )
                own = partial(upload.build_final_writes, check_awaited)
                written = await self._versions.replace_or_delete(
                    upload.request, database, name, file, condition, own=own, key=key
                )
            is_done = written.file == file
            return written
        finally:
            self._counts.release(user, 1)
            if not is_done:
                await upload.abort()

    async def _find_result(
        self,
        database: str,
        name: str,
        upload: _Upload,
        rest: AsyncIterator[bytes],
        identify: IdempotencyFactory,
    ) -> FileWriteResult | None:
        """For an upload whose chunks cannot be stored, return the result of an earlier attempt, if one has completed.

        The request's fingerprint covers the whole body, so the rest of it is read if the key is known.
        """
        looking = self._versions.build_step_request(upload.request)
        if await find_request_status(self._store, looking, database, identify(b"").key) is None:
            return None
        async for piece in rest:
            upload.sha256.update(piece)
        key = identify(upload.sha256.digest())
        _, done = await self._versions.find_earlier_attempts(upload.request, database, name, key)
        return done

    async def _check_before_body(
        self,
        request: Request,
        database: str,
        name: str,
        media_type: str,
        condition: FilePrecondition | None,
        identify: IdempotencyFactory | None,
    ) -> None:
        """Check the caller's write filter and the precondition before the body is read.

        Ignore a failure if this may be a retry of a completed request.
        """
        try:
            check_may_upload(request, database, name, media_type)
            if condition is not None:
                looking = self._versions.build_step_request(request)
                present = await self._versions.find_newest(looking, database, name)
                request.report.merge(looking.report)
                condition(present)
        except (AccessDenied, PreconditionFailed):
            key = None if identify is None else identify(b"").key
            if (
                key is None
                or await find_request_status(self._store, self._versions.build_step_request(request), database, key)
                is None
            ):
                raise


class _Upload:
    def __init__(
        self,
        store: DocumentStore,
        versions: FileVersions,
        slots: asyncio.Semaphore,
        starts: asyncio.Semaphore,
        request: Request,
        database: str,
        owner: RequestOwner | None,
    ) -> None:
        self._store = store
        self._versions = versions
        self._slots = slots
        self._starts = starts
        self._request = request
        self._owner = owner
        self._database = database
        self.id = versions.generate_id()
        self.length = 0
        self.sha256 = hashlib.sha256()
        self._rest = bytearray()
        """The bytes received after the last complete chunk."""
        self._held: list[bytes] = []
        self._count = 0
        """The number of complete chunks so far."""
        self._sent: deque[asyncio.Task[None]] = deque()
        self._revision: int | None = None
        """The revision of the deletion note in `fs.upkeep`, or None if it has not been written yet."""
        self._noted_ms = 0
        self._is_ended = False

    @property
    def request(self) -> Request:
        """The upload's request, with the owner's latest deadline, which moves forward as data arrives."""
        if self._owner is None:
            return self._request
        return self._request._replace(deadline_ns=self._owner.request.deadline_ns)

    @property
    def buffered_bytes(self) -> int:
        return sum(map(len, self._held))

    @asynccontextmanager
    async def acquire_start_slot(self, starts: asyncio.Semaphore) -> AsyncIterator[None]:
        """Wait for a slot to send the buffered chunks. If all uploads started at once, all would time out half done.

        The caller does not read the request body while it holds the slot, so a slow client delays no other upload.

        Raises:
            OverBudget: no slot became free in time.
        """
        # Safety: do not extend the deadline for this wait. The client gives up at the deadline, and a late commit could
        # overwrite its next upload.
        try:
            async with asyncio.timeout(
                (self.request.deadline_ns - self._store.now_ns()) * QUEUE_WAIT_FRACTION / NS_PER_S
            ):
                await starts.acquire()
        except TimeoutError:
            raise OverBudget(f"earlier uploads to {self._database} take too long: send the file again") from None
        try:
            yield
        finally:
            starts.release()

    async def append(self, piece: bytes) -> None:
        """Append the next bytes of the file. Blocks while too many chunks are in flight."""
        self.length += len(piece)
        self.sha256.update(piece)
        self._rest += piece
        while len(self._rest) > CHUNK_BYTES:
            await self._buffer_or_send_chunk(bytes(self._rest[:CHUNK_BYTES]))
            del self._rest[:CHUNK_BYTES]

    async def finish(self) -> None:
        """Add the last, partial chunk, and wait until all chunks in flight are stored."""
        if self._rest:
            await self._buffer_or_send_chunk(bytes(self._rest))
            self._rest.clear()
        while self._sent:
            await self._sent.popleft()

    async def build_final_writes(self, check_awaited: Callable[[], None] | None) -> Sequence[TransactionWrite]:
        """Return the writes for the final transaction: the buffered chunks, or the deletion note's removal."""
        if check_awaited is not None:
            # The attempt has already read the name's sentinel document. So if the client changes the file after this
            # check, the attempt fails with a conflict.
            check_awaited()
        if self._revision is None:
            return [
                build_insert(CHUNKS, chunk_id(self.id, n), encode_chunk_document(self.id, n, data))
                for n, data in enumerate(self._held)
            ]
        if self._is_ended:
            # An earlier attempt failed, so check the note by renewing it. Only the garbage collector changes it, and
            # only to delete the chunks.
            await self._write_deletion_note(FILE_KEPT_MS)
        self._is_ended = True
        await self._check_not_dropped()
        return [build_delete(UPKEEP, self.id, revision=self._revision)]

    async def abort(self) -> None:
        """Delete the stored chunks, which count towards the quota. The note covers a failure, and late writes."""
        for task in self._sent:
            task.cancel()
        await asyncio.gather(*self._sent, return_exceptions=True)
        # Free the chunks: the tasks' exceptions hold frames, which hold this upload.
        self._sent.clear()
        if self._revision is not None:
            self._request = self._request.fork()._replace(deadline_ns=self._store.now_ns() + ABORT_TIMEOUT_NS)
            self._owner = None
            with suppress(RaftdocError):
                # Safety: only a changed note proves that the final transaction has not committed, and never will.
                await self._write_deletion_note(LATE_WRITE_WINDOW_MS)
                chunks = UpdateSpec(filter={"files_id": {"$eq": id_to_json_value(self.id)}}, is_delete=True, multi=True)
                request = self._store.build_internal_request(self.request)
                await self._store.change_documents(request, self._database, CHUNKS, chunks)

    async def _check_not_dropped(self) -> None:
        """Raise Conflict if the first chunks are gone.

        A drop would go unnoticed, because the next chunk recreates the collection.
        """
        # The first chunks were sent concurrently, so any of them may have been stored first.
        ids = [chunk_id(self.id, n) for n in range(min(self._count, CHUNKS_IN_FLIGHT_MAX))]
        body = {"filter": {"_id": {"$in": ids}}, "projection": {"_id": 1}}
        # Use an internal request: the caller may be allowed to write chunks but not to read them.
        request = self._store.build_internal_request(self.request)
        found, _ = await find_first_page(self._store, request, self._database, CHUNKS, body)
        if len(found) < len(ids):
            # If the garbage collector deleted the chunks, this raises the more accurate error.
            await self._write_deletion_note(FILE_KEPT_MS)
            raise Conflict(f"{CHUNKS} was dropped or emptied during the upload: send the file again")

    async def _buffer_or_send_chunk(self, data: bytes) -> None:
        self._count += 1
        if self._revision is None:
            self._held.append(data)
            if len(self._held) <= BUFFERED_CHUNKS_MAX:
                return
            async with self.acquire_start_slot(self._starts):
                await self._versions.ensure_collections(self.request, self._database)
                # Safety: bind the request to this database. If another database had the name for a while, the chunks
                # written during that time would be missing.
                self._request = await self._store.bind_to_database(self.request, self._database)
                await self._write_deletion_note(FILE_KEPT_MS)
                held, self._held = self._held, []
                for n, chunk in enumerate(held):
                    await self._start_chunk_write(n, chunk)
            return
        if self._store.wall_ms() - self._noted_ms > FILE_KEPT_MS // 4:
            await self._write_deletion_note(FILE_KEPT_MS)
        # A file of a few chunks sends them without queueing. A longer file queues with the uploads that are starting,
        # so that it does not starve them. It skips the queue while slots are free, because it then starves nobody, and
        # queueing for every chunk would exceed its client's timeout.
        async with self._starts if self._count > CHUNKS_IN_FLIGHT_MAX and self._slots.locked() else nullcontext():
            await self._start_chunk_write(self._count - 1, data)

    async def _write_deletion_note(self, after_ms: int) -> None:
        """Write or renew the deletion note, so that the chunks are deleted if the upload is silent for `after_ms`.

        Raises:
            DeadlineExceeded: the garbage collector has already taken the note.
        """
        self._noted_ms = self._store.wall_ms()
        note = build_deletion_note(self.id, self.id, self._noted_ms + after_ms)
        before = self._revision
        try:
            put = partial(self._put_document, UPKEEP, self.id, note, if_match=before, if_none_match=before is None)
            self._revision = (await self._versions.run_with_retries(lambda: self.request, put)).revision
        except PreconditionFailed:
            request = self._versions.build_request_for(self.request, UPKEEP)
            stored = await get_document_or_none(self._store, request, self._database, UPKEEP, self.id)
            if stored is None or stored.body != note:
                raise DeadlineExceeded("the upload stood still for so long that it was given up") from None
            # An earlier attempt succeeded, but its response was lost.
            self._revision = stored.revision

    async def _start_chunk_write(self, n: int, data: bytes) -> None:
        if len(self._sent) >= CHUNKS_IN_FLIGHT_MAX:
            await self._sent.popleft()
        await self._slots.acquire()
        task = asyncio.ensure_future(self._store_chunk(n, data))
        task.add_done_callback(lambda _: self._slots.release())
        self._sent.append(task)

    async def _store_chunk(self, n: int, data: bytes) -> None:
        document = encode_chunk_document(self.id, n, data)
        put = partial(self._put_document, CHUNKS, chunk_id(self.id, n), document, if_match=None, if_none_match=False)
        await self._versions.run_with_retries(lambda: self.request, put)

    def _put_document(
        self, collection: str, id: DocumentId, document: bytes, *, if_match: int | None, if_none_match: bool
    ) -> Awaitable[Outcome]:
        step = self._versions.build_request_for(self.request, collection)
        return self._store.put_document(
            step, self._database, collection, id, document, if_match=if_match, if_none_match=if_none_match
        )
