"""Streaming upload and download of a database's files. A file never has to fit in memory."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import os
import stat
from collections.abc import AsyncIterable, AsyncIterator, Generator, Iterable, Iterator
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass
from http import HTTPStatus
from io import FileIO
from pathlib import Path
from random import Random
from threading import Lock
from types import AsyncGeneratorType, GeneratorType
from typing import Any, Final, Protocol, Self, TypeAlias, TypeGuard, cast
from weakref import WeakValueDictionary

from raftdoc.client.backoff import can_retry, final_error, retry_delay_s
from raftdoc.client.call import Response, build_path, build_query_string, encode_path_segment
from raftdoc.client.caller import RequestSender
from raftdoc.client.connection import ResponseHead
from raftdoc.client.cursor import check_count
from raftdoc.client.errors import (
    DeadlineExceeded,
    InvalidAnswer,
    InvalidUse,
    NotFound,
    PreconditionFailed,
    RaftdocError,
    missing_is_answer,
)
from raftdoc.client.exchange import if_match_headers
from raftdoc.client.iterators import stays_failed
from raftdoc.client.options import CallOptions
from raftdoc.platform.threads import wait_despite_cancellation

PIECE_BYTES: Final = 256 * 1024
ATTEMPTS_MAX: Final = 5
"""The maximum number of consecutive attempts without progress."""
_READ_SOURCES: Final = WeakValueDictionary[int, object]()
"""The iterators and pipes that an upload has begun to read, by `id`. Nothing in such a source itself shows that."""
LIST_PAGE_SIZE: Final = 1000


class Readable(Protocol):
    """A file that is open for reading bytes."""

    def read(self, size: int, /) -> bytes | None: ...

    def seek(self, offset: int, whence: int = 0, /) -> int: ...

    def seekable(self) -> bool: ...

    def tell(self) -> int: ...


def _is_readable(content: object) -> TypeGuard[Readable]:
    """Return whether `content` has the methods of `Readable`.

    Since Python 3.12, `isinstance` does not see methods that a wrapper such as `NamedTemporaryFile` delegates.
    """
    return all(callable(getattr(content, name, None)) for name in ("read", "seek", "seekable", "tell"))


UploadContent: TypeAlias = "bytes | os.PathLike[str] | Readable | Iterable[bytes] | AsyncIterable[bytes]"
"""Bytes, the path of a file, an open file, or an iterable of bytes."""


@dataclass(frozen=True, slots=True)
class FileInfo:
    """One version of a file."""

    name: str
    length: int
    content_type: str
    revision: str
    """An opaque value for the `if_revision` of `upload` and `delete_file`."""
    sha256: str | None
    """The checksum in hex, or None if a MongoDB driver wrote the file."""
    uploaded_ms: int


def file_info(described: dict[str, Any]) -> FileInfo:
    """Convert a file description from a response to a `FileInfo`."""
    return FileInfo(
        described["name"],
        described["bytes"],
        described["content_type"],
        described["etag"],
        described["sha256"],
        described["uploaded_ms"],
    )


def file_path(database: str, name: str) -> str:
    """Return the URL path of a file. Slashes in the name are kept as path separators.

    Raises:
        InvalidUse: the name is not valid.
    """
    if not isinstance(name, str) or any(part in ("", ".", "..") for part in name.split("/")):
        raise InvalidUse(f"the name of a file cannot have a part that is empty, '.' or '..': {name!r:.60}")
    return f"{build_path('dbs', database, 'files')}/{'/'.join(map(encode_path_segment, name.split('/')))}"


class UploadBody:
    """The content of an upload. If the content can be reread, it is resent after a failure."""

    def __init__(self, content: UploadContent) -> None:
        """Inspect the content without reading it.

        Raises:
            InvalidUse: the content is neither bytes nor a source of bytes, or has already been read.
            OSError: there is no such file.
        """
        if isinstance(content, bytearray) or (
            isinstance(content, memoryview) and (content.itemsize, content.ndim) != (1, 1)
        ):
            # Copy: a bytearray may grow while it is sent, and the `len` of a memoryview need not be its size in bytes.
            content = bytes(content)
        self._content = content
        self._file: FileIO | None = None
        """The file that this object opened, if the content is a path."""
        self._lent: Readable | None = None
        """The caller's open file, if it can be rewound."""
        self._start = 0
        self._is_read = False
        self._is_rewound = False
        self._lock = Lock()
        """Held by the worker thread during each read of the file."""
        self.length: int | None = None
        self.is_repeatable = True
        if isinstance(content, bytes | bytearray | memoryview):
            self.length = len(content)
        elif isinstance(content, os.PathLike):
            # Only a regular file can be reread. A pipe cannot.
            self.is_repeatable = stat.S_ISREG(Path(content).stat().st_mode)
            if self.is_repeatable:
                # Open it now, in case another file is renamed over this path during the upload.
                self._content = self._file = FileIO(os.fspath(content))
                # Files such as those in /proc report a size of 0 even though they have content.
                self.length = os.fstat(self._file.fileno()).st_size or None
        elif not isinstance(content, AsyncIterable) and _is_readable(content):
            self.is_repeatable = content.seekable()
            if self.is_repeatable:
                self._lent, self._start = content, content.tell()
                try:
                    # Seeking to the end of a compressed file reads all of it, so this may fail or be interrupted.
                    left = content.seek(0, os.SEEK_END) - self._start
                finally:
                    content.seek(self._start)
                if self._start and left <= 0:
                    # Safety: the caller probably forgot to rewind. Uploading would replace the stored file with an
                    # empty one.
                    raise InvalidUse('the open file is at its end: call seek(0) first, or upload b"" for an empty file')
                self.length = left or None
        elif isinstance(content, str) or not isinstance(content, Iterable | AsyncIterable):
            raise InvalidUse(
                f"a file is uploaded from bytes, a pathlib.Path, an open file or pieces, not {content!r:.60}"
            )
        else:
            self.is_repeatable = False
        if id(content) in _READ_SOURCES or _is_finished_generator(content):
            # Safety: the remainder, or nothing, would replace the stored file.
            raise InvalidUse("this iterator or pipe has already been read: create a new one for each upload")

    @property
    def is_consumed(self) -> bool:
        """Whether reading has begun and the content cannot be reread."""
        return self._is_read and not self.is_repeatable

    async def rewind(self) -> None:
        """Run `restore_position` in a thread.

        If cancelled, wait for it to finish before propagating the cancellation.
        """
        if self._lent is not None:
            await wait_despite_cancellation(asyncio.get_running_loop().run_in_executor(None, self.restore_position))

    def restore_position(self) -> None:
        """Rewind the caller's file to its original position, and stop using it. Waits for a read in progress."""
        if self._lent is None:
            return
        # A failure to rewind a closed or broken file must not mask the upload's own error.
        with self._lock, suppress(OSError, ValueError):
            if not self._is_rewound:
                self._is_rewound = True
                self._lent.seek(self._start)

    def close(self) -> None:
        if self._file is not None:
            self._file.close()

    def __aiter__(self) -> AsyncIterator[bytes]:
        """Make a `UploadBody` valid `UploadContent`, so that a caller can construct it before the upload."""
        return self.open()

    async def open(self) -> AsyncIterator[bytes]:
        """Yield the content in chunks.

        Raises:
            InvalidUse: the content was already sent and cannot be reread.
        """
        if self.is_consumed:
            raise InvalidUse("the upload broke off, and its content can be read only once")
        self._is_read = True
        content = self._content
        # The caller can rewind an asynchronous file, which has `seek`.
        is_async_stream = isinstance(content, AsyncIterator) and not hasattr(content, "seek")
        if not self.is_repeatable and (is_async_stream or isinstance(content, Iterator)):
            # Built-in iterators such as `map` allow no weak reference.
            with suppress(TypeError):
                _READ_SOURCES[id(content)] = content
        if isinstance(content, AsyncIterable):
            async for piece in content:
                yield _to_immutable_bytes(piece)
            return
        pieces = self._iter_chunks(content)
        # Read in a thread, because a disk or the caller's iterator may be slow.
        while piece := await asyncio.to_thread(_next_chunk, pieces):
            yield piece

    def _iter_chunks(self, content: bytes | os.PathLike[str] | Readable | Iterable[bytes]) -> Iterator[bytes]:
        if isinstance(content, bytes | bytearray | memoryview):
            for start in range(0, len(content), PIECE_BYTES):
                yield bytes(content[start : start + PIECE_BYTES])
        elif isinstance(content, os.PathLike):
            with Path(content).open("rb") as file:
                yield from self._read_file_chunks(file)
        elif _is_readable(content):
            yield from self._read_file_chunks(content)
        else:
            yield from filter(None, map(_to_immutable_bytes, cast("Iterable[bytes]", content)))

    def _read_file_chunks(self, file: Readable) -> Iterator[bytes]:
        """Yield exactly the declared length of the file.

        A file such as a log may grow during the upload, and the node would parse the extra bytes as the next request.

        Raises:
            InvalidUse: the file is shorter than the declared length.
        """
        left, position = self.length, self._start
        while piece := self._read_at(position, file, PIECE_BYTES if left is None else min(left, PIECE_BYTES)):
            yield piece
            position += len(piece)
            if left is not None:
                left -= len(piece)
        if left:
            raise InvalidUse(f"the file became shorter during the upload: {left} of {self.length} bytes are missing")

    def _read_at(self, position: int, file: Readable, size: int) -> bytes:
        """Read a chunk at an explicit position: a failed attempt may still be reading the
        file and moving its offset.
        """
        with self._lock:
            if self._is_rewound:
                raise InvalidUse("the upload has ended")
            if self.is_repeatable:
                file.seek(position)
            piece = file.read(size)
        if piece is None:
            raise InvalidUse("a file to upload must be in blocking mode: this one has no bytes now, and has not ended")
        return _to_immutable_bytes(piece)


def _to_immutable_bytes(piece: bytes) -> bytes:
    """Return a chunk as immutable bytes, because its producer may reuse the buffer before the chunk is sent."""
    try:
        return piece if type(piece) is bytes else memoryview(piece).tobytes()
    except TypeError:
        raise InvalidUse(f"the pieces of a file must be bytes, not {type(piece).__name__}") from None


def _is_finished_generator(content: object) -> bool:
    if isinstance(content, AsyncGeneratorType):
        return content.ag_frame is None
    return isinstance(content, GeneratorType) and content.gi_frame is None


def _next_chunk(pieces: Iterator[bytes]) -> bytes:
    """Return the next chunk, or b"" at the end. No other chunk is empty."""
    return next(pieces, b"")


@asynccontextmanager
async def _open_upload_body(content: UploadContent) -> AsyncIterator[UploadBody]:
    """Provide the `UploadBody` for an upload, and rewind it if the upload fails.

    Safety: if the caller retries a failed call, the unread remainder must not be stored as the whole file.
    """
    with closing(content if isinstance(content, UploadBody) else UploadBody(content)) as body:
        try:
            yield body
        except (Exception, asyncio.CancelledError) as error:
            if isinstance(error, RaftdocError) and body.is_consumed:
                error.retryable = False
            await body.rewind()
            raise


async def upload(
    caller: RequestSender,
    database: str,
    options: CallOptions,
    name: str,
    content: UploadContent,
    *,
    content_type: str | None,
    if_revision: str | None,
    create: bool,
) -> FileInfo:
    """Store a file; see `AsyncDatabase.upload`."""
    path, conditions = file_path(database, name), if_match_headers(if_revision)
    if create:
        conditions.append(("If-None-Match", "*"))
    key, random = options.idempotency_key or caller.keys.next_long_lived_key(), Random()
    was_unknown = False
    async with _open_upload_body(content) as body:
        for attempt in range(ATTEMPTS_MAX):
            try:
                response = await caller.call(
                    "PUT",
                    path,
                    options,
                    is_write=True,
                    database=database,
                    media=content_type or "",
                    source=body,
                    key=key,
                    conditions=conditions,
                )
            except RaftdocError as error:
                # Retry here, because a long upload fails after the call's timeout has already passed. The idempotency
                # key makes the retry safe.
                is_safe = error.idempotency_key is not None
                if not body.is_repeatable or attempt == ATTEMPTS_MAX - 1 or not _can_resume(error, is_safe=is_safe):
                    has_own_key = options.idempotency_key is not None
                    raise final_error(
                        error, was_unknown=was_unknown and not error.replayed, is_write=True, has_own_key=has_own_key
                    ) from error.__cause__
                was_unknown = was_unknown or error.outcome == "unknown"
                await asyncio.sleep(retry_delay_s(attempt + 1, error, random))
            else:
                return _read_info(response)
    raise AssertionError("the last attempt neither returned nor raised")


def _read_info(response: Response) -> FileInfo:
    try:
        return file_info(response.json_object())
    except KeyError as error:
        raise response.invalid_body_error(f"the answer has no {error}") from None


class AsyncDownload:
    """A file download. Read it once, either in chunks with `async for` or all at once with `read`.

    After a failure, the download resumes where it stopped. The checksum is verified at the end.
    """

    def __init__(
        self, caller: RequestSender, database: str, options: CallOptions, name: str, start: int, revision: str | None
    ) -> None:
        check_count("start", start)
        if revision is not None and not revision:
            raise InvalidUse(f"a revision cannot be {revision!r}: use None for the newest one")
        self._caller = caller
        self._database = database
        self._options = options
        self._path = file_path(database, name)
        self._name = name
        self._start = start
        self._at = start
        self._tag = revision or ""
        self._sha256 = ""
        self._length: int | None = None
        self._unwanted = 0
        """How many bytes to discard from the start of the response, because they precede the current position."""
        self._is_started = False

    def __await__(self) -> Generator[Any, None, Self]:
        """Check that the file exists, so that a web application gets NotFound before it begins its own response."""
        yield from self._check_exists().__await__()
        return self

    async def _check_exists(self) -> None:
        # Keeping the stream open instead would hold a connection for a download that is never read.
        options, first_byte = self._options.never_stale() if self._tag else self._options, [("Range", "bytes=0-0")]
        try:
            await self._caller.call("GET", self._path, options, database=self._database, conditions=first_byte)
        except RaftdocError as error:
            # An empty file has no first byte.
            if error.status != HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
                raise

    async def read(self) -> bytes:
        """Return all bytes."""
        return b"".join([piece async for piece in self])

    @stays_failed
    async def __aiter__(self) -> AsyncIterator[bytes]:
        """Yield the bytes.

        Raises:
            InvalidUse: the download has already been read.
            NotFound: there is no such file.
            InvalidAnswer: the checksum does not match, or the file was replaced before the download could resume.
        """
        if self._is_started:
            raise InvalidUse("a download can be read only once: call download again")
        self._is_started = True
        checksum, random, attempt = hashlib.sha256(), Random(), 0
        while self._length is None or self._at < self._length:
            try:
                async for arrived in self._stream_chunks():
                    piece = arrived[self._unwanted :]
                    self._unwanted -= len(arrived) - len(piece)
                    if not piece:
                        continue
                    self._at += len(piece)
                    attempt = 0
                    if not self._start:
                        checksum.update(piece)
                    yield piece
                if self._length is None or self._at >= self._length:
                    break
            except (PreconditionFailed, NotFound) as error:
                self._raise_unless_stale_read(error)
            except RaftdocError as error:
                if error.status == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE and self._at > self._start:
                    # The file's length is unknown, and the previous response was cut off right after its last byte.
                    break
                attempt += 1
                if attempt >= ATTEMPTS_MAX or not _can_resume(error):
                    raise
                await asyncio.sleep(retry_delay_s(attempt, error, random))
        if self._sha256 and not self._start and checksum.hexdigest() != self._sha256:
            raise InvalidAnswer(f"the bytes of {self._name} that arrived are not those that were stored")

    def _raise_unless_stale_read(self, error: PreconditionFailed | NotFound) -> None:
        """Raise because the node lacks the requested revision, unless this was a stale read that can be retried."""
        if self._tag and self._options.consistency == "stale":
            # This node may lag behind the one that reported the revision.
            self._options = self._options.never_stale()
        elif self._at == self._start:
            raise error
        else:
            raise InvalidAnswer(f"{self._name} was replaced or deleted during the download") from error

    def _stream_chunks(self) -> AsyncIterator[bytes]:
        conditions = [("Range", f"bytes={self._at}-")] if self._at else []
        if self._tag:
            conditions.append(("If-Match", self._tag))
        return self._caller.stream(
            "GET",
            self._path,
            self._options,
            database=self._database,
            conditions=conditions,
            silence_s=self._options.timeout_s,
            on_head=self._record_headers,
        )

    def _record_headers(self, head: ResponseHead) -> None:
        """Record the headers of a response. The file's metadata is taken from the first response."""
        # A proxy may ignore a range, and send the whole file (RFC 9110, 14.2).
        begins_at = self._at if head.status == HTTPStatus.PARTIAL_CONTENT else 0
        self._unwanted = self._at - begins_at
        if self._length is not None:
            return
        # A proxy that compresses makes the ETag weak, and a download cannot resume with a weak one.
        self._tag = (head.get_header("ETag") or "").removeprefix("W/")
        digest = (head.get_header("Repr-Digest") or "").removeprefix("sha-256=:").removesuffix(":")
        self._sha256 = base64.b64decode(digest).hex()
        # The Content-Length of a compressed response is not the length of the file.
        length = None if head.get_header("Content-Encoding") else head.get_header("Content-Length")
        self._length = None if length is None else begins_at + int(length)


def _can_resume(error: RaftdocError, *, is_safe: bool = True) -> bool:
    return isinstance(error, DeadlineExceeded) or can_retry(error, is_safe=is_safe, is_alone=False)


@stays_failed
async def files(
    caller: RequestSender, database: str, options: CallOptions, prefix: str
) -> AsyncIterator[list[FileInfo]]:
    """Yield the files whose names begin with `prefix`, page by page."""
    cursor: str | None = None
    while True:
        query = build_query_string({"prefix": prefix or None, "limit": LIST_PAGE_SIZE, "cursor": cursor})
        response = await caller.call("GET", build_path("dbs", database, "files") + query, options, database=database)
        yield response.map_list_field("files", file_info)
        cursor = response.json_object().get("cursor")
        if cursor is None:
            return


async def fetch_file_info(caller: RequestSender, database: str, options: CallOptions, name: str) -> FileInfo | None:
    """Return the description of a file, or None if it does not exist."""
    file_path(database, name)
    path = build_path("dbs", database, "files") + build_query_string({"prefix": name, "limit": 1})
    response = await caller.call("GET", path, options, database=database)
    found = response.map_list_field("files", file_info)
    return found[0] if found and found[0].name == name else None


async def delete(
    caller: RequestSender, database: str, options: CallOptions, name: str, if_revision: str | None
) -> bool:
    """Delete a file; return False if there was none."""
    with missing_is_answer("file_not_found"):
        path = file_path(database, name)
        await caller.call(
            "DELETE", path, options, is_write=True, database=database, conditions=if_match_headers(if_revision)
        )
        return True
    return False
