"""One upload: the bytes of a new version, from the first piece to the transaction by which it is there.

A short file goes with that transaction. The chunks of a longer one are stored as they come, a few at a time; before the
first, `fs.upkeep` has a note that they are to be deleted. The transaction removes the note, and is refused if it was
changed: then the chunks may be gone.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import Final, TypeAlias
from weakref import WeakValueDictionary

from raftdoc.access.grants import Verb
from raftdoc.database.files.layout import (
    CHUNK_BYTES,
    CHUNKS,
    UPKEEP,
    StoredFile,
    check_name,
    chunk_document,
    chunk_id,
)
from raftdoc.database.files.rights import check_rights
from raftdoc.database.files.versions import Condition, FileVersions, Written, delete, insert, note_of
from raftdoc.database.store import Store, find, get, status_of_request
from raftdoc.database.transactions.spec import TransactionWrite
from raftdoc.document import DocumentId
from raftdoc.errors import Conflict, DeadlineExceeded, OverBudget, PreconditionFailed, RaftdocError
from raftdoc.limits import (
    FILE_CHUNKS_SENT_MAX,
    FILE_KEPT_MS,
    FILE_SMALL_STARTS_MAX,
    FILE_STARTS_MAX,
    FILE_UPLOADS_MAX,
    KIB,
    NS_PER_S,
)
from raftdoc.routing.requests import Request
from raftdoc.statemachine.outcome import Idempotency, Outcome

HELD_CHUNKS_MAX: Final = 2
"""A file with more is stored piece by piece."""
SENT_MAX: Final = 4
"""Chunks of one upload that are sent, and not yet stored."""
TINY_BYTES_MAX: Final = 32 * KIB
"""Such a file costs no more than a document, so it does not wait for other uploads."""
SMALL_BYTES_MAX: Final = 128 * KIB
"""Such files take turns only with each other."""
WAIT_SHARE: Final = 0.8
"""The share of its time that an upload may wait for its start. It needs the rest to store what it holds."""
LATE_MS: Final = 60 * 1000
"""A chunk that was given up may still be stored for this long."""
LAST_WORD_NS: Final = 2 * NS_PER_S

Identify: TypeAlias = Callable[[bytes], Idempotency]
"""Returns the idempotency key of a request, with a fingerprint that has the SHA-256 of its body."""


class Uploads:
    def __init__(self, store: Store, turns: FileVersions) -> None:
        self._store = store
        self._turns = turns
        self._slots = asyncio.Semaphore(FILE_CHUNKS_SENT_MAX)
        self._starts: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        """By database: one without a leader must not hold up the short files of another."""
        self._small_starts: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._count = 0

    async def write(
        self,
        request: Request,
        database: str,
        name: str,
        pieces: AsyncIterator[bytes],
        *,
        media_type: str,
        condition: Condition | None = None,
        check: Callable[[bytes], None] | None = None,
        identify: Identify | None = None,
        check_awaited: Callable[[], None] | None = None,
    ) -> Written:
        """Store a file, and return what became of its name. The caller extends the deadline with each piece.

        `check` is given the SHA-256 of all bytes, and refuses them if the sender has said something else.
        `check_awaited` runs before each attempt to commit, and refuses the file if the sender has given up.

        Raises:
            PreconditionFailed: see `Condition`.
            OverBudget: this node has too many uploads, or those before this one take too long.
            DeadlineExceeded: the upload stood still for so long that it was taken for lost.
            Conflict: the chunks were dropped meanwhile.
        """
        check_name(name)
        check_rights(request, Verb.WRITE, database)
        if self._count >= FILE_UPLOADS_MAX:
            raise OverBudget(f"this node takes {FILE_UPLOADS_MAX} uploads at a time")
        self._count += 1
        starts = self._starts.setdefault(database, asyncio.Semaphore(FILE_STARTS_MAX))
        upload = _Upload(self._store, self._turns, self._slots, starts, request, database)
        is_done = False
        try:
            if condition is not None:
                await self._check_early(request, database, name, condition, identify)
            async for piece in pieces:
                await upload.add(piece)
            digest = upload.sha256.digest()
            if check is not None:
                check(digest)
            await upload.end()
            key = None if identify is None else identify(digest)
            if upload.length <= SMALL_BYTES_MAX:
                starts = self._small_starts.setdefault(database, asyncio.Semaphore(FILE_SMALL_STARTS_MAX))
            async with upload.starting(starts) if upload.held_bytes > TINY_BYTES_MAX else nullcontext():
                file = StoredFile(
                    upload.id, name, upload.length, CHUNK_BYTES, self._store.wall_ms(), media_type, digest.hex()
                )
                own = partial(upload.own_writes, check_awaited)
                written = await self._turns.change(request, database, name, file, condition, own=own, key=key)
            is_done = written.file == file
            return written
        finally:
            self._count -= 1
            if not is_done:
                await upload.give_up()

    async def _check_early(
        self, request: Request, database: str, name: str, condition: Condition, identify: Identify | None
    ) -> None:
        """Refuse a file before its bytes come, unless the same request may have stored it before."""
        looking = self._turns.step(request)
        present = await self._turns.newest(looking, database, name)
        request.take_in(looking)
        try:
            condition(present)
        except PreconditionFailed:
            key = None if identify is None else identify(b"").key
            if key is None or await status_of_request(self._store, self._turns.step(request), database, key) is None:
                raise


class _Upload:
    def __init__(
        self,
        store: Store,
        turns: FileVersions,
        slots: asyncio.Semaphore,
        starts: asyncio.Semaphore,
        request: Request,
        database: str,
    ) -> None:
        self._store = store
        self._turns = turns
        self._slots = slots
        self._starts = starts
        self._request = request
        self._database = database
        self.id = turns.new_id()
        self.length = 0
        self.sha256 = hashlib.sha256()
        self._rest = bytearray()
        """What came after the last whole chunk."""
        self._held: list[bytes] = []
        self._count = 0
        """The number of whole chunks so far."""
        self._sent: deque[asyncio.Task[None]] = deque()
        self._revision: int | None = None
        """The revision of the note in `fs.upkeep`; None: there is none yet."""
        self._noted_ms = 0
        self._is_ended = False

    @property
    def held_bytes(self) -> int:
        return sum(map(len, self._held))

    @asynccontextmanager
    async def starting(self, starts: asyncio.Semaphore) -> AsyncIterator[None]:
        """Wait for a turn to send the held chunks. If all uploads started at once, all would time out half done.

        The caller reads no body in its turn, so a slow client holds up nobody.

        Raises:
            OverBudget: the turn did not come in time.
        """
        # Safety: the deadline stays. The client gives up then, and a late file could replace its next one.
        try:
            async with asyncio.timeout((self._request.deadline_ns - self._store.now_ns()) * WAIT_SHARE / NS_PER_S):
                await starts.acquire()
        except TimeoutError:
            raise OverBudget(f"earlier uploads to {self._database} take too long: send the file again") from None
        try:
            yield
        finally:
            starts.release()

    async def add(self, piece: bytes) -> None:
        """Take the next bytes. Returns when there is room for more."""
        self.length += len(piece)
        self.sha256.update(piece)
        self._rest += piece
        while len(self._rest) > CHUNK_BYTES:
            await self._take(bytes(self._rest[:CHUNK_BYTES]))
            del self._rest[:CHUNK_BYTES]

    async def end(self) -> None:
        """Take the last chunk, and wait until all that were sent are stored."""
        if self._rest:
            await self._take(bytes(self._rest))
            self._rest.clear()
        while self._sent:
            await self._sent.popleft()

    async def own_writes(self, check_awaited: Callable[[], None] | None) -> Sequence[TransactionWrite]:
        """Return what the transaction writes for the chunks: themselves, or the end of the note about them."""
        if check_awaited is not None:
            # The attempt has read the turn of the name. If the sender changes the file after this, it is overtaken.
            check_awaited()
        if self._revision is None:
            return [
                insert(CHUNKS, chunk_id(self.id, n), chunk_document(self.id, n, data))
                for n, data in enumerate(self._held)
            ]
        if self._is_ended:
            # The first attempt was refused. Only the garbage collector changes the note, to delete the chunks.
            await self._note(FILE_KEPT_MS)
        self._is_ended = True
        await self._check_not_dropped()
        return [delete(UPKEEP, self.id, revision=self._revision)]

    async def give_up(self) -> None:
        """Have the chunks deleted that are stored already. If that is not possible now, the note says when."""
        for task in self._sent:
            task.cancel()
        await asyncio.gather(*self._sent, return_exceptions=True)
        # Their errors hold their frames, and these the upload with its chunks.
        self._sent.clear()
        if self._revision is not None:
            self._request = replace(self._request, deadline_ns=self._store.now_ns() + LAST_WORD_NS)
            with suppress(RaftdocError):
                await self._note(LATE_MS)

    async def _check_not_dropped(self) -> None:
        """Raise Conflict if the oldest chunks are gone. After a drop, the next chunk creates its collection again."""
        # They were sent at once, so each of them may have been stored first.
        ids = [chunk_id(self.id, n) for n in range(min(self._count, SENT_MAX))]
        body = {"filter": {"_id": {"$in": ids}}, "projection": {"_id": 1}}
        # The caller may write chunks, but need not be allowed to read them.
        request = self._store.own_step(self._request)
        found, _ = await find(self._store, request, self._database, CHUNKS, body)
        if len(found) < len(ids):
            # If the garbage collector has deleted them, this reports the reason.
            await self._note(FILE_KEPT_MS)
            raise Conflict(f"{CHUNKS} was dropped or emptied during the upload: send the file again")

    async def _take(self, data: bytes) -> None:
        self._count += 1
        if self._revision is None:
            self._held.append(data)
            if len(self._held) <= HELD_CHUNKS_MAX:
                return
            async with self.starting(self._starts):
                await self._turns.make_collections(self._request, self._database)
                # Safety: if another database had the name for a while, the file would lack the chunks of that time.
                await self._store.bind(self._request, self._database)
                await self._note(FILE_KEPT_MS)
                held, self._held = self._held, []
                for n, chunk in enumerate(held):
                    await self._send(n, chunk)
            return
        if self._store.wall_ms() - self._noted_ms > FILE_KEPT_MS // 4:
            await self._note(FILE_KEPT_MS)
        # A file of a few chunks ends first. A longer one queues with those that start, or it would keep them out.
        # While slots are free, it keeps nobody out, and a wait for each chunk would outlast its client.
        async with self._starts if self._count > SENT_MAX and self._slots.locked() else nullcontext():
            await self._send(self._count - 1, data)

    async def _note(self, after_ms: int) -> None:
        """Note when the chunks are to be deleted if nothing else is heard of this upload.

        Raises:
            DeadlineExceeded: that was done already.
        """
        self._noted_ms = self._store.wall_ms()
        note = note_of(self.id, self.id, self._noted_ms + after_ms)
        before = self._revision
        try:
            put = partial(self._put, UPKEEP, self.id, note, if_match=before, if_none_match=before is None)
            self._revision = (await self._turns.patiently(self._request, put)).revision
        except PreconditionFailed:
            # A filter of the caller could hide the note.
            request = self._store.own_step(self._request)
            stored = await get(self._store, request, self._database, UPKEEP, self.id)
            if stored is None or stored.body != note:
                raise DeadlineExceeded("the upload stood still for so long that it was given up") from None
            # The outcome of an attempt was lost, but it was done.
            self._revision = stored.revision

    async def _send(self, n: int, data: bytes) -> None:
        if len(self._sent) >= SENT_MAX:
            await self._sent.popleft()
        await self._slots.acquire()
        task = asyncio.ensure_future(self._store_chunk(n, data))
        task.add_done_callback(lambda _: self._slots.release())
        self._sent.append(task)

    async def _store_chunk(self, n: int, data: bytes) -> None:
        document = chunk_document(self.id, n, data)
        put = partial(self._put, CHUNKS, chunk_id(self.id, n), document, if_match=None, if_none_match=False)
        await self._turns.patiently(self._request, put)

    def _put(
        self, collection: str, id: DocumentId, document: bytes, *, if_match: int | None, if_none_match: bool
    ) -> Awaitable[Outcome]:
        step = self._turns.step(self._request)
        return self._store.put_document(
            step, self._database, collection, id, document, if_match=if_match, if_none_match=if_none_match
        )
