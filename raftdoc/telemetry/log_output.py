"""Writes log lines without ever blocking on their reader.

A full pipe makes its writer wait, and so does a terminal that is held. The loop writes most lines, so a collector that
stands still would stop every node whose log it takes. Lines for which there is no room are left out, and counted.
Source: pipe(7); poll(2).
"""

from __future__ import annotations

import io
import logging
import select
from typing import Final, TextIO, cast

PIECE_CHARACTERS: Final = select.PIPE_BUF // 4
"""A pipe that says that it can be written to always has room for a piece of this length."""


class LogOutput(logging.StreamHandler[TextIO]):
    def __init__(self, stream: TextIO) -> None:
        self._output = _Output(stream)
        super().__init__(cast("TextIO", self._output))

    def emit(self, record: logging.LogRecord) -> None:
        output = self._output
        count, output.left_out = output.left_out, 0
        if count:
            super().emit(_left_out(record, count))
        if output.left_out:
            # The reader does not take them yet.
            output.left_out = count + 1
        else:
            super().emit(record)


class _Output:
    """The part of a stream that a handler needs."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._poll: select.poll | None = select.poll()
        try:
            self._poll.register(stream, select.POLLOUT)
        except (TypeError, io.UnsupportedOperation):
            # It is closed, or in memory.
            self._poll = None
        self.left_out = 0
        """How many lines found no room."""
        self._begin = ""
        """Ends a line of which there was room for a part only."""

    def write(self, line: str) -> None:
        line = self._begin + line
        for start in range(0, len(line), PIECE_CHARACTERS):
            if self._poll is not None and not self._poll.poll(0):
                self._begin = "\n" if start else self._begin
                self.left_out += 1
                return
            self._stream.write(line[start : start + PIECE_CHARACTERS])
            self._stream.flush()
        self._begin = ""

    def flush(self) -> None:
        """Do nothing: each piece was flushed when it was written."""


def _left_out(record: logging.LogRecord, count: int) -> logging.LogRecord:
    """Return the line in front of a record that says how many are missing."""
    template = "lines of the log were left out, because their reader was too slow count=%d"
    return logging.LogRecord(record.name, logging.WARNING, __file__, 0, template, (count,), None)
