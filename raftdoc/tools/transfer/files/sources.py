"""Opens a file for reading: decompresses it by its content, whatever its name, and decodes it into UTF-8."""

from __future__ import annotations

import bz2
import codecs
import gzip
import io
import lzma
import os
import re
import shutil
import sys
import tempfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any, Final, NamedTuple, cast

import zstandard

from raftdoc.tools.console import FULL
from raftdoc.tools.transfer.files.bad_file import BadFile
from raftdoc.tools.transfer.files.encodings import NAMES, example_of, readings_of
from raftdoc.tools.transfer.files.names import STANDARD
from raftdoc.tools.transfer.files.notes import Notes

CHUNK_BYTES: Final = 256 * 1024
PACKED_BYTES: Final = 4 * 1024
"""What is decompressed at once: it may become thousands of times as much, and all of that is in memory."""
CONTEXT_CHARACTERS: Final = 20
WORD_BYTES: Final = bytes(range(0x40, 0x100))
"""Each other byte is a whole character, in all encodings that are guessed."""
ZIP_MAGIC: Final = b"PK\x03\x04"
"""What .xlsx and .ods begin with."""
PARQUET_MAGIC: Final = b"PAR1"
TAR_HEADER: Final = re.compile(rb".{257}ustar *\0", re.DOTALL)
TEXT_LIKE_BZIP2: Final = re.compile(rb"BZh(?![1-9]1AY&SY)(?=.*[\r\n])[^\x00-\x08\x0e-\x1f]*+")
"""Lines without control characters. A damaged file of bzip2 may lack the mark of its first block too."""
FENCE: Final = b"```"
FENCE_LINE: Final = re.compile(r"`{3,}+[^`{\[,;|\t\r\n]*+\s*+")
"""It may name a language. A line that may have a document or several cells is not a fence."""
_COMMENTS: Final = re.compile(r"\A(?:\s*(?://|#|```)[^\n]*\n|\s*/\*.*?\*/)*\s*", re.DOTALL)
OLD_EXCEL_MAGIC: Final = b"\xd0\xcf\x11\xe0"

BYTE_ORDER_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8"),
    # Before UTF-16, whose mark is the beginning of this one.
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)


class Input(NamedTuple):
    """A file that is being read."""

    file: io.BufferedReader
    """Decompressed."""
    raw: IO[bytes] | None
    """As it is stored; None: the standard input."""

    def share(self) -> float | None:
        """Return how much of the file has been read, from 0 to 1; None: its size is not known."""
        if self.raw is None:
            return None
        size = os.fstat(self.raw.fileno()).st_size
        # Not `tell`: another thread may be reading.
        return os.lseek(self.raw.fileno(), 0, os.SEEK_CUR) / size if size else None


@contextmanager
def open_input(name: str) -> Iterator[Input]:
    """Open a file for reading.

    Raises:
        OSError: it cannot be opened.
    """
    if name == STANDARD:
        yield Input(_decompressed(cast("io.BufferedReader", sys.stdin.buffer)), None)
        return
    with Path(name).open("rb") as raw:
        yield Input(_decompressed(raw), raw)


def _decompressed(raw: io.BufferedReader) -> io.BufferedReader:
    """Return what a file holds. The name is not used: people rename files, and servers send files called `.gz` that are
    not compressed."""
    if not raw.seekable():
        raw = cast("io.BufferedReader", io.BufferedReader(_Filled(raw)))
    head = raw.peek(8)
    for magic, reader in DECOMPRESSORS.items():
        if head.startswith(magic) and not TEXT_LIKE_BZIP2.fullmatch(head):
            return io.BufferedReader(_Checked(reader(raw)), CHUNK_BYTES)
    return raw


class _Filled(io.RawIOBase):
    """A pipe that fills each buffer, as a file does. Else `peek` shows only what was written first, such as a byte."""

    def __init__(self, pipe: io.BufferedReader) -> None:
        self._pipe = pipe
        self._has_ended = False
        """A terminal reports its end only once."""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        count = 0 if self._has_ended else self._pipe.readinto(buffer)
        self._has_ended = count < len(buffer)
        return count


class _Checked(io.RawIOBase):
    """A compressed file whose damage is reported as such."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        try:
            data = self._file.read(len(buffer))
        except (OSError, EOFError, zlib.error, lzma.LZMAError, zstandard.ZstdError) as error:
            raise BadFile(f"the compressed file is damaged: {error}") from error
        buffer[: len(data)] = data
        return len(data)


class _Frames(io.RawIOBase):
    """A file of one or more compressed frames. Unlike the readers of the libraries, it notices that the end is missing,
    or that what follows a frame is damaged."""

    def __init__(self, file: IO[bytes], begin: Callable[[], Any]) -> None:
        """`begin` returns what decompresses the next frame."""
        self._file = file
        self._begin = begin
        self._frame = begin()
        self._ready = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while not self._ready:
            data = self._file.read(PACKED_BYTES)
            if not data and not self._frame.eof:
                raise EOFError("the compressed file ends in the middle")
            if not data:
                return 0
            self._ready = memoryview(self._decompressed(data))
        count = min(len(buffer), len(self._ready))
        buffer[:count], self._ready = self._ready[:count], self._ready[count:]
        return count

    def _decompressed(self, data: bytes) -> bytes:
        parts = []
        while data:
            if self._frame.eof:
                # Some programs fill a file up with zeros.
                data = data.lstrip(b"\0")
                if not data:
                    break
                self._frame = self._begin()
            parts.append(self._frame.decompress(data))
            data = self._frame.unused_data
        return b"".join(parts)


def _zstandard(raw: io.BufferedReader) -> IO[bytes]:
    # Large dumps are often made with `zstd --long=31`. By default, the library refuses a window above 128 MiB.
    decompressor = zstandard.ZstdDecompressor(max_window_size=1 << zstandard.WINDOWLOG_MAX)
    return cast("IO[bytes]", _Frames(raw, decompressor.decompressobj))


DECOMPRESSORS: Final[dict[bytes, Callable[[io.BufferedReader], IO[bytes]]]] = {
    b"\x1f\x8b": lambda raw: cast("IO[bytes]", gzip.GzipFile(fileobj=raw)),
    b"\x28\xb5\x2f\xfd": _zstandard,
    # `pzstd` begins with a frame that readers skip.
    b"\x50\x2a\x4d\x18": _zstandard,
    b"BZh": lambda raw: cast("IO[bytes]", _Frames(raw, bz2.BZ2Decompressor)),
    b"\xfd7zXZ\x00": lambda raw: cast("IO[bytes]", _Frames(raw, lzma.LZMADecompressor)),
}


@contextmanager
def kept(file: io.BufferedReader) -> Iterator[str]:
    """Keep what comes from a pipe, compressed, as long as it is needed; yield the name of the file, which can be opened
    more than once.

    Raises:
        BadFile: the temporary folder does not take it.
    """
    with tempfile.NamedTemporaryFile(prefix="raftdoc-import-", suffix=".zst") as store:
        with (
            filling(store, "the input") as raw,
            zstandard.ZstdCompressor().stream_writer(raw, closefd=False) as writer,
        ):
            shutil.copyfileobj(file, writer, CHUNK_BYTES)
        yield store.name


@contextmanager
def filling(temporary: IO[bytes], what: str) -> Iterator[IO[bytes]]:
    """Yield a writer for a temporary file. `what` names its content in the error.

    Raises:
        BadFile: the temporary folder is full.
    """
    try:
        # Not through `temporary`: its close would repeat a write that has failed, and hide this error.
        with open(temporary.fileno(), "wb", closefd=False) as file:
            yield file
    except OSError as error:
        if error.errno not in FULL:
            raise
        reason = f"{what} cannot be kept in {tempfile.gettempdir()} ({error.strerror})"
        raise BadFile(f"{reason}: make room there, or set TMPDIR to another folder") from error


def encoding_of(name: str, notes: Notes) -> str | None:
    """Return the encoding of a text, which has to be read to its end for that; None: it is UTF-8, or marks it."""
    with open_input(name) as source:
        head = source.file.peek(4)[:4]
        if any(head.startswith(mark) for mark, _ in BYTE_ORDER_MARKS):
            return None
        if 0 in head:
            encoding = "utf-16-be" if head[:1] == b"\0" else "utf-16-le"
            notes.guess(f"the text was read as {encoding}, as every other byte is zero")
            return encoding
        decode = codecs.getincrementaldecoder("utf-8")().decode
        try:
            while data := source.file.read(CHUNK_BYTES):
                decode(data)
            decode(b"", final=True)
            return None
        except UnicodeDecodeError:
            pass
    return _other_encoding(name, notes)


def _other_encoding(name: str, notes: Notes) -> str | None:
    """Return the encoding of a text that is not UTF-8; ask where there are several. None: reading it will say where the
    fault is."""
    odd: list[bytes] = []
    size = first_line = 0
    with open_input(name) as source:
        for number, piece in _pieces_of_lines(source.file):
            if not piece.isascii():
                odd.append(piece)
                first_line = first_line or number
                size += len(piece)
            if size > CHUNK_BYTES:
                break
    if any(map(_is_utf8, odd)):
        return None
    readings = readings_of(odd)
    if not readings:
        return None
    words = example_of(readings)
    if len(readings) == 1:
        encoding = readings[0].encoding
        notes.guess(f"not UTF-8, so read as {encoding} ({NAMES[encoding]}): {words[0]!r}")
    else:
        ways = ", ".join(f"{word!r} in {reading.encoding}" for word, reading in zip(words, readings, strict=True))
        notes.ask(f"line {first_line} is not UTF-8; a word may be {ways}", "--encoding", readings[0].encoding)
    return readings[0].encoding


def _pieces_of_lines(file: io.BufferedReader) -> Iterator[tuple[int, bytes]]:
    """Yield lines with their numbers. A long line comes in pieces, and no piece ends within a character."""
    number, rest = 1, bytearray()
    while data := file.readline(CHUNK_BYTES):
        # The last line may end in a word.
        whole = data if len(data) < CHUNK_BYTES else data.rstrip(WORD_BYTES)
        if whole:
            yield number, bytes(rest) + whole
            rest.clear()
        rest += data[len(whole) :]
        number += data.endswith(b"\n")
    yield number, bytes(rest)


def _is_utf8(line: bytes) -> bool:
    try:
        line.decode()
    except UnicodeDecodeError:
        return False
    return True


def start_of(file: io.BufferedReader, encoding: str | None) -> str:
    """Return the beginning of a text below its comments, as far as it can be seen without reading on."""
    data = file.peek()
    mark, marked = next(((mark, name) for mark, name in BYTE_ORDER_MARKS if data.startswith(mark)), (b"", None))
    text = data[len(mark) :].decode(marked or encoding or "latin-1", "replace")
    return _COMMENTS.sub("", text)


def text_of(file: io.BufferedReader, encoding: str | None) -> io.BufferedReader:
    """Return the text of a file as UTF-8 without a byte order mark. Without `encoding` it has to be UTF-8 or marked.

    What is read raises:
        BadFile: the file is damaged, or its bytes are not text in that encoding; names the line.
    """
    return cast("io.BufferedReader", io.BufferedReader(_Utf8(file, encoding), CHUNK_BYTES))


def unfenced(text: io.BufferedReader) -> io.BufferedReader:
    """Return a text without the fences of Markdown, if it begins with one. Not for cells: they may have such lines."""
    if not text.peek(len(FENCE)).startswith(FENCE):
        return text
    return cast("io.BufferedReader", io.BufferedReader(_Unfenced(text), CHUNK_BYTES))


class _Unfenced(io.RawIOBase):
    """A text copied from Markdown, with empty lines in place of its fence."""

    def __init__(self, text: io.BufferedReader) -> None:
        self._text = text
        self._ready = b""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if not self._ready:
            line = self._text.readline()
            self._ready = b"\n" if FENCE_LINE.fullmatch(line.decode()) else line
        count = min(len(buffer), len(self._ready))
        buffer[:count], self._ready = self._ready[:count], self._ready[count:]
        return count


class _Utf8(io.RawIOBase):
    def __init__(self, file: io.BufferedReader, encoding: str | None) -> None:
        self._file = file
        self._encoding = encoding
        self._decoder: codecs.IncrementalDecoder | None = None
        self._line = 1
        self._before = ""
        """The last characters that were read: they show where a fault is."""
        self._ready = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while not self._ready:
            data = self._file.read(CHUNK_BYTES)
            text = self._decode(data)
            self._ready = memoryview(text.encode())
            if not data:
                break
        count = min(len(buffer), len(self._ready))
        buffer[:count], self._ready = self._ready[:count], self._ready[count:]
        return count

    def _decode(self, data: bytes) -> str:
        if self._decoder is None:
            data = self._choose(data)
        assert self._decoder is not None
        try:
            text = self._decoder.decode(data, final=not data)
        except UnicodeDecodeError as error:
            raise self._fault(error) from None
        self._line += text.count("\n")
        self._before = text[-CONTEXT_CHARACTERS:] or self._before
        return text

    def _choose(self, data: bytes) -> bytes:
        """Decide the encoding by the beginning of the file; return the rest."""
        mark, encoding = next(
            ((mark, name) for mark, name in BYTE_ORDER_MARKS if data.startswith(mark)), (b"", self._encoding)
        )
        if encoding is None and 0 in data[:4]:
            guess = "utf-16-be" if data[:1] == b"\0" else "utf-16-le"
            raise BadFile(f"the file has zero bytes where text should be: if it is UTF-16, use --encoding {guess}")
        self._encoding = encoding or "utf-8"
        self._decoder = codecs.getincrementaldecoder(self._encoding)("strict")
        return data[len(mark) :]

    def _fault(self, error: UnicodeDecodeError) -> BadFile:
        good = error.object[: error.start].decode(self._encoding or "utf-8", "replace")
        line = self._line + good.count("\n")
        before = (self._before + good)[-CONTEXT_CHARACTERS:].rpartition("\n")[2]
        what = (
            f"line {line} is not {str(self._encoding).upper()}: byte 0x{error.object[error.start]:02X} after {before!r}"
        )
        if self._encoding == "utf-8":
            return BadFile(f"{what}. Correct it there, or name the encoding of the file: --encoding cp1252, ...")
        return BadFile(f"{what}: use another --encoding")
