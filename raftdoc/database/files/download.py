"""Streams one version of a file chunk by chunk, prefetching the next chunk while the current one is sent.

Chunks are immutable, so any replica that has a chunk can serve it, however stale the replica is. A linearizable read is
needed only if the chunk is not found. However, a driver may reuse a file id for another file: see `_read_chunk` and
`_check_first_chunk_exists`.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator
from typing import Final, NamedTuple

from raftdoc.access.grants import Verb
from raftdoc.access.rights import ALL_DOCUMENTS
from raftdoc.database.files.layout import CHUNKS, StoredFile, chunk_id, extract_chunk_data
from raftdoc.database.files.rights import check_rights
from raftdoc.database.store import DocumentStore, find_first_page, get_document_or_none
from raftdoc.document import DocumentId, encode_json
from raftdoc.document.value import id_from_stored_value
from raftdoc.errors import AccessDenied, Unavailable
from raftdoc.limits import MIB
from raftdoc.query.values.numbers import as_exact_integer
from raftdoc.routing.requests import Consistency, Request, RequestReport

CHECKED_BYTES_PER_QUERY: Final = 16 * MIB
CHECKED_CHUNKS_PER_QUERY: Final = 1000
"""With CHECKED_BYTES_PER_QUERY, keeps each query for the sizes of chunks far below a request's timeout."""
CHECKED_FILES_MAX: Final = 1024
"""A player requests many ranges of one file, so the node remembers how far it has checked the recent files."""


class _Chunk(NamedTuple):
    id: DocumentId
    data: bytes


class Download:
    def __init__(
        self,
        store: DocumentStore,
        request: Request,
        database: str,
        file: StoredFile,
        start: int,
        stop: int,
        checked: dict[tuple[str, str, int], int],
    ) -> None:
        """`start` and `stop` are byte offsets in the file.

        All downloads share `checked`. It counts the leading chunks of each file that are known to have the right size.
        """
        self._checked = checked
        self._store = store
        self._patience_ns = request.deadline_ns - store.now_ns()
        self._caller = request.caller
        self._may_be_old = request.consistency == "stale"
        """Whether the next chunk may be read from any replica, however stale."""
        self._database = database
        self._file = file
        self._start = start
        self._stop = stop
        self._is_known = file.has_derived_chunk_ids
        """Whether the chunk ids can be derived from the file id."""

    async def iter_bytes(self) -> AsyncIterator[bytes]:
        """Yield the file's bytes. For a whole file, verify the checksum before yielding the last chunk.

        Raises:
            Unavailable: a chunk is missing or has changed.
            LoginRequired, AccessDenied: the reader is no longer allowed to read files.
        """
        file, size = self._file, self._file.chunk_bytes
        if self._start >= self._stop:
            return
        is_whole = (self._start, self._stop) == (0, file.length) and file.sha256
        checksum = hashlib.sha256()
        first, last = self._start // size, (self._stop - 1) // size
        ahead = asyncio.ensure_future(self._read_chunk(first))
        try:
            first_id = (await ahead).id
            if not self._is_known:
                await self._check_sizes_before(first)
            for n in range(first, last + 1):
                data = (await ahead).data
                if n < last:
                    ahead = asyncio.ensure_future(self._read_chunk(n + 1))
                elif n > first and not self._is_known:
                    await self._check_first_chunk_exists(first, first_id)
                if is_whole:
                    checksum.update(data)
                    if n == last and checksum.hexdigest() != file.sha256:
                        raise Unavailable(f"the bytes of {file.name} are not those that were stored")
                yield data[max(0, self._start - n * size) : self._stop - n * size]
        finally:
            ahead.cancel()
            # Break a reference cycle: the task holds its exception, whose traceback holds this frame.
            del ahead

    async def _check_sizes_before(self, stop: int) -> None:
        """Check the sizes of the chunks that a range skips, because a wrong size shifts all later bytes.

        Raises:
            Unavailable: one of them is missing, or does not have `chunkSize` bytes.
        """
        file, key = self._file, (self._database, self._file.etag, self._file.chunk_bytes)
        count = min(CHECKED_CHUNKS_PER_QUERY, max(1, CHECKED_BYTES_PER_QUERY // file.chunk_bytes))
        for start in range(self._checked.get(key, 0), stop, count):
            end = min(start + count, stop)
            body = {
                "filter": {"files_id": file.id, "n": {"$gte": start, "$lt": end}, "data": {"$type": "binData"}},
                "projection": {"_id": 0, "n": 1, "size": {"$binarySize": "$data"}},
                "limit": count + 1,
            }
            request = self._build_chunk_request("linearizable")
            if self._has_chunk_filter():
                # The reader may see the chunks of its range, but not the earlier ones.
                request = self._store.build_internal_request(request)
            found, _ = await find_first_page(self._store, request, self._database, CHUNKS, body)
            right = {as_exact_integer(each["n"]) for each in found if each["size"] == file.chunk_bytes}
            if len(found) != end - start or right != {*range(start, end)}:
                raise Unavailable(f"a chunk of {file.name} before chunk {end} is missing, or has the wrong size")
            self._checked[key] = max(end, self._checked.pop(key, 0))
            if len(self._checked) > CHECKED_FILES_MAX:
                del self._checked[next(iter(self._checked))]

    async def _check_first_chunk_exists(self, n: int, id: DocumentId) -> None:
        """Fail the download if its first chunk is gone, because the later chunks may then belong to another file.

        A driver deletes all chunks before it reuses a file id, and gives the new chunks new ids.
        """
        chunk = await self._query_chunk(n)
        if chunk is None or chunk.id != id:
            raise Unavailable(f"the bytes of {self._file.name} were deleted or replaced during the download")

    async def _read_chunk(self, n: int) -> _Chunk:
        chunk = await self._get_chunk_by_id(n, "stale") if self._is_known and self._may_be_old else None
        if chunk is None and self._is_known:
            chunk = await self._get_chunk_by_id(n, "linearizable")
        # Safety: one chunk has to be read linearizably to show that no driver has reused the file id. The remaining
        # chunks may then be stale reads.
        self._may_be_old = True
        if chunk is None:
            self._is_known = False
            chunk = await self._query_chunk(n)
        if chunk is None and self._has_chunk_filter():
            raise AccessDenied(f"chunk {n} of {self._file.name} is missing, or a filter of your grants hides it")
        if chunk is not None and len(chunk.data) != (length := self._file.chunk_length(n)):
            raise Unavailable(f"chunk {n} of {self._file.name} must have {length} bytes, not {len(chunk.data)}")
        if chunk is None:
            raise Unavailable(f"chunk {n} of {self._file.name} is missing: the file was deleted, or never was complete")
        return chunk

    async def _get_chunk_by_id(self, n: int, consistency: Consistency) -> _Chunk | None:
        id = chunk_id(self._file.id, n)
        request = self._build_chunk_request(consistency)
        if not self._has_chunk_filter():
            # The reader was allowed to read the file, which may have been replaced since. No other file has this id.
            request = self._store.build_internal_request(request)._replace(consistency=consistency)
        stored = await get_document_or_none(self._store, request, self._database, CHUNKS, id)
        data = None if stored is None else extract_chunk_data(self._file.id, n, stored.body)
        return _Chunk(id, data) if data else None

    async def _query_chunk(self, n: int) -> _Chunk | None:
        """Query for a chunk that a driver has written. Return None if the file has no such chunk.

        Raises:
            Unavailable: the chunk exists more than once. In a sharded database, no unique index prevents that.
        """
        body = {"filter": {"files_id": self._file.id, "n": n}, "limit": 2}
        documents, _ = await find_first_page(
            self._store, self._build_chunk_request("linearizable"), self._database, CHUNKS, body
        )
        if len(documents) > 1:
            raise Unavailable(
                f"chunk {n} of {self._file.name} is stored twice, because two uploads had the same id: "
                "delete the file with a driver, and store it again"
            )
        data = extract_chunk_data(self._file.id, n, encode_json(documents[0])) if documents else None
        return _Chunk(id_from_stored_value(documents[0]["_id"]), data) if data else None

    def _has_chunk_filter(self) -> bool:
        """Return whether the reader's grants have a row filter for the chunks themselves."""
        caller = self._caller
        return (
            caller is not None
            and caller.rights.get_granted_permit(Verb.READ, self._database, CHUNKS) is not ALL_DOCUMENTS
        )

    def _build_chunk_request(self, consistency: Consistency) -> Request:
        """Build the request for reading one chunk, and check the reader's rights again.

        Raises:
            LoginRequired, AccessDenied: the reader is no longer allowed to read files.
        """
        self._caller = self._store.access.renew_caller(self._caller)
        request = Request(self._store.now_ns() + self._patience_ns, RequestReport(), consistency, caller=self._caller)
        check_rights(request, Verb.READ, self._database)
        return request
