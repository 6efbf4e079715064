"""Writes log lines without ever blocking on their reader, and retains the latest ones for clients.

A full pipe blocks its writer, and so does a paused terminal. The event loop writes most lines, so a stalled log
collector would stop every node that logs to it. Lines that cannot be written immediately are dropped and counted.
Source: pipe(7); poll(2).
"""

from __future__ import annotations

import logging
from collections import deque
from typing import Final, TextIO, cast

from raftdoc.platform.current import system

PIPE_WRITE_CHARACTERS: Final = system.pipe_write_bytes // 4
"""A pipe that polls as writable always has space for this many characters."""
BUFFERED_LINES_MAX: Final = 1024
"""The same number as in MongoDB's `getLog`."""


class NonBlockingLogHandler(logging.StreamHandler[TextIO]):
    def __init__(self, stream: TextIO) -> None:
        self._output = _NonBlockingStream(stream)
        super().__init__(cast("TextIO", self._output))

    def emit(self, record: logging.LogRecord) -> None:
        output = self._output
        count, output.left_out = output.left_out, 0
        if count:
            super().emit(_build_dropped_lines_record(record, count))
        if output.left_out:
            # The reader is still not accepting lines.
            output.left_out = count + 1
        else:
            super().emit(record)


class _NonBlockingStream:
    """The part of a stream that a handler needs."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._is_writable = system.writability_check(stream)
        self.left_out = 0
        """The number of lines dropped because the stream was full."""
        self._begin = ""
        """A newline to write first if the previous line was only partly written, and otherwise empty."""

    def write(self, line: str) -> None:
        line = self._begin + line
        for start in range(0, len(line), PIPE_WRITE_CHARACTERS):
            if not self._is_writable():
                self._begin = "\n" if start else self._begin
                self.left_out += 1
                return
            self._stream.write(line[start : start + PIPE_WRITE_CHARACTERS])
            self._stream.flush()
        self._begin = ""

    def flush(self) -> None:
        """Do nothing: each piece was flushed when it was written."""


def _build_dropped_lines_record(record: logging.LogRecord, count: int) -> logging.LogRecord:
    """Return a log record, to precede `record`, that says how many lines were dropped."""
    template = "lines of the log were left out, because their reader was too slow count=%d"
    return logging.LogRecord(record.name, logging.WARNING, __file__, 0, template, (count,), None)


class LogBuffer(logging.StreamHandler[TextIO]):
    """A handler that appends to a ring buffer. As in any stream handler, a formatting error never reaches the code that
    logs.
    """

    terminator = ""

    def __init__(self, formatter: logging.Formatter, level: int = logging.NOTSET) -> None:
        self._ring = _Ring()
        super().__init__(cast("TextIO", self._ring))
        self.setFormatter(formatter)
        self.setLevel(level)

    def read(self) -> tuple[list[str], int]:
        """Return the retained lines, oldest first, and the number of lines ever written."""
        # Other threads log too, and `handle` holds this lock while it writes.
        assert self.lock is not None
        with self.lock:
            return [*self._ring.lines], self._ring.written_count


class _Ring:
    """The part of a stream that a handler needs."""

    def __init__(self) -> None:
        self.lines = deque[str](maxlen=BUFFERED_LINES_MAX)
        self.written_count = 0

    def write(self, line: str) -> None:
        self.lines.append(line)
        self.written_count += 1
