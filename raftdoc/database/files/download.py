"""The bytes of one version of a file, chunk by chunk; the next one is read while the last one is sent.

A chunk never changes, so whichever node has it can answer, however old its state is. Only if it has none, the
newest state is asked.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator

from raftdoc.access.grants import Verb
from raftdoc.database.files.layout import CHUNKS, StoredFile, chunk_data, chunk_id
from raftdoc.database.files.rights import check_rights
from raftdoc.database.requests import Consistency, Request
from raftdoc.database.store import Store, find, get
from raftdoc.document import encode_json
from raftdoc.errors import Unavailable


class Download:
    def __init__(self, store: Store, request: Request, database: str, file: StoredFile, start: int, stop: int) -> None:
        """`start` and `stop` are positions in the file."""
        self._store = store
        self._patience_ns = request.deadline_ns - store.now_ns()
        self._caller = request.caller
        self._database = database
        self._file = file
        self._start = start
        self._stop = stop
        self._is_known = file.has_known_chunks
        """Whether the ids of its chunks are."""

    async def pieces(self) -> AsyncIterator[bytes]:
        """Yield the bytes. The last ones of a whole file come only if all are as they were stored.

        Raises:
            Unavailable: a chunk is missing, or is not what it was.
            LoginRequired, AccessDenied: the reader may not read files any more.
        """
        file, size = self._file, self._file.chunk_bytes
        if self._start >= self._stop:
            return
        is_whole = (self._start, self._stop) == (0, file.length) and file.sha256
        checksum = hashlib.sha256()
        last = (self._stop - 1) // size
        ahead = asyncio.ensure_future(self._read(self._start // size))
        try:
            for n in range(self._start // size, last + 1):
                data = await ahead
                if n < last:
                    ahead = asyncio.ensure_future(self._read(n + 1))
                if is_whole:
                    checksum.update(data)
                    if n == last and checksum.hexdigest() != file.sha256:
                        raise Unavailable(f"the bytes of {file.name} are not those that were stored")
                yield data[max(0, self._start - n * size) : self._stop - n * size]
        finally:
            ahead.cancel()
            # A task keeps the error that ended it, and the error this frame.
            del ahead

    async def _read(self, n: int) -> bytes:
        data = await self._known(n, "stale") or await self._known(n, "linearizable") if self._is_known else None
        if data is None:
            self._is_known = False
            data = await self._found(n)
        if data is None or len(data) != self._file.chunk_length(n):
            raise Unavailable(f"chunk {n} of {self._file.name} is missing: the file was deleted, or never was complete")
        return data

    async def _known(self, n: int, consistency: Consistency) -> bytes | None:
        id = chunk_id(self._file.id, n)
        stored = await get(self._store, self._step(consistency), self._database, CHUNKS, id)
        return None if stored is None else chunk_data(self._file.id, n, stored.body)

    async def _found(self, n: int) -> bytes | None:
        """Return a chunk that a driver has written; None: there is none.

        Raises:
            Unavailable: there are several. With parts, no unique index prevents that.
        """
        body = {"filter": {"files_id": self._file.id, "n": n}, "limit": 2}
        documents, _ = await find(self._store, self._step("linearizable"), self._database, CHUNKS, body)
        if len(documents) > 1:
            raise Unavailable(
                f"chunk {n} of {self._file.name} is stored twice, because two uploads had the same id: "
                "delete the file with a driver, and store it again"
            )
        return chunk_data(self._file.id, n, encode_json(documents[0])) if documents else None

    def _step(self, consistency: Consistency) -> Request:
        """Return the request for a chunk.

        Raises:
            LoginRequired, AccessDenied: the reader may not read files any more.
        """
        self._caller = self._store.access.renewed(self._caller)
        request = Request(self._store.now_ns() + self._patience_ns, consistency, caller=self._caller)
        check_rights(request, Verb.READ, self._database)
        return request
