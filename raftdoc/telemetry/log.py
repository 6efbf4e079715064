"""Formats a node's log lines, on top of the standard library's logging.

A call names the event in words and then its fields, in one template:

    log.info("peer connected peer=%s lane=%s", peer, lane)

The formatter finds the fields in the template. So it can quote values where needed, and the JSON format has them as
separate fields. A message of any other form becomes a single field, `event`.

The log must never contain user data. Pass an exception object as it is, and `exceptions` decides whether its message is
logged. Pass `str(error)` only if the error cannot quote a document or a query.
"""

from __future__ import annotations

import json
import logging
import re
from collections import OrderedDict
from collections.abc import Hashable
from datetime import UTC, datetime
from typing import Final, Literal, TextIO, TypeAlias

from raftdoc.limits import KIB, NS_PER_S
from raftdoc.telemetry.exceptions import safe_message, safe_traceback
from raftdoc.telemetry.log_output import LogBuffer, NonBlockingLogHandler

ROOT_LOGGER_NAME: Final = "raftdoc"
REPEAT_AFTER_NS: Final = 600 * NS_PER_S
TRACKED_EVENTS_MAX: Final = 256
GLOBAL_LOG: Final = "global"
STARTUP_LOG: Final = "startupWarnings"
BUFFERED_LINE_BYTES_MAX: Final = 8 * KIB
"""Fits a traceback, and keeps a full buffer at half the size limit of a MongoDB response."""
TRUNCATED_EVENT_CHARS_MAX: Final = 500
"""JSON escapes a character in at most 12 bytes, so a truncated line is below `BUFFERED_LINE_BYTES_MAX`."""
LogFormat: TypeAlias = Literal["text", "json"]

_FIELD_PATTERN: Final = re.compile(r"\s*\b(\w+)=(%[-0-9.]*[a-zA-Z])")
_UNQUOTED_PATTERN: Final = re.compile(r"[\w.:/+@,%*~-]+", re.ASCII)

LogFields: TypeAlias = list[tuple[str, object]]


def configure(
    stream: TextIO, *, log_format: LogFormat = "text", level: str = "info", process: str | None = None
) -> None:
    """Send all of raftdoc's logging to `stream`, and retain the last lines. A second call replaces the first.

    `level` is one of debug, info, warning, error. If several processes share a stream, every line names `process`.
    """
    handler = NonBlockingLogHandler(stream)
    handler.setFormatter(JsonFormatter(process) if log_format == "json" else TextFormatter(process))
    root = logging.getLogger(ROOT_LOGGER_NAME)
    recent, startup = LogBuffer(MongoFormatter(process)), LogBuffer(MongoFormatter(process), logging.WARNING)
    recent.name, startup.name = GLOBAL_LOG, STARTUP_LOG
    root.handlers = [handler, recent, startup]
    root.setLevel(level.upper())
    root.propagate = False


def get_log_buffers() -> dict[str, LogBuffer]:
    """Return the buffers that `configure` has installed, by name."""
    handlers = logging.getLogger(ROOT_LOGGER_NAME).handlers
    return {str(handler.name): handler for handler in handlers if isinstance(handler, LogBuffer)}


def end_startup() -> None:
    """Stop collecting startup warnings. Those collected so far are retained."""
    if (startup := get_log_buffers().get(STARTUP_LOG)) is not None:
        startup.setLevel(logging.CRITICAL + 1)


def is_debug_enabled() -> bool:
    return logging.getLogger(ROOT_LOGGER_NAME).isEnabledFor(logging.DEBUG)


def set_level(level: str) -> None:
    """Change the level that `configure` has set."""
    logging.getLogger(ROOT_LOGGER_NAME).setLevel(level.upper())


class TextFormatter(logging.Formatter):
    """One line per event: `time=... level=info logger=raft event="role changed" group=3`. A traceback follows it."""

    def __init__(self, process: str | None = None) -> None:
        super().__init__()
        self._process = process

    def format(self, record: logging.LogRecord) -> str:
        line = " ".join(f"{key}={_quote(value)}" for key, value in _all_fields(record, self._process))
        trace = _format_traceback(record)
        return f"{line}\n{trace}" if trace else line


class JsonFormatter(logging.Formatter):
    """Writes one JSON object per line, with the same fields as the text format. A traceback is the field `trace`."""

    def __init__(self, process: str | None = None) -> None:
        super().__init__()
        self._process = process

    def format(self, record: logging.LogRecord) -> str:
        members = dict(_all_fields(record, self._process))
        trace = _format_traceback(record)
        if trace:
            members["trace"] = trace
        return json.dumps(members, default=str)


class MongoFormatter(logging.Formatter):
    """Writes MongoDB's structured log format, which its shells parse. A line that is too long loses its fields."""

    def __init__(self, process: str | None = None) -> None:
        super().__init__()
        self._process = process

    def format(self, record: logging.LogRecord) -> str:
        (_, time), _, (_, logger), (_, event), *fields = _all_fields(record, None)
        if trace := _format_traceback(record):
            fields.append(("trace", trace))
        head = {
            "t": {"$date": time},
            "s": "F" if record.levelno >= logging.CRITICAL else record.levelname[0],
            "c": str(logger).upper(),
            "ctx": self._process or record.threadName,
        }
        line = json.dumps({**head, "msg": event, "attr": dict(fields)}, default=str)
        if len(line) <= BUFFERED_LINE_BYTES_MAX:
            return line
        return json.dumps({**head, "msg": str(event)[:TRUNCATED_EVENT_CHARS_MAX], "truncated": True})


class RepeatSuppressor:
    """Suppresses repeated log events: an event passes if it is new, or if it last passed ten minutes ago.

    An event is a (key, value) pair. Reset the key when the failure has ended. The gate remembers the last 256 events,
    and an evicted event counts as new.
    """

    __slots__ = ("_repeat_after_ns", "_seen")

    def __init__(self, repeat_after_ns: int = REPEAT_AFTER_NS) -> None:
        self._repeat_after_ns = repeat_after_ns
        self._seen: OrderedDict[tuple[Hashable, Hashable], int] = OrderedDict()

    def should_log(self, key: Hashable, value: Hashable, now_ns: int) -> bool:
        """Return whether to log this event now, and remember it if so. `now_ns` may come from any monotonic clock."""
        event = (key, value)
        seen_ns = self._seen.get(event)
        if seen_ns is not None and now_ns - seen_ns < self._repeat_after_ns:
            return False
        self._seen[event] = now_ns
        self._seen.move_to_end(event)
        if len(self._seen) > TRACKED_EVENTS_MAX:
            self._seen.popitem(last=False)
        return True

    def reset(self, key: Hashable) -> None:
        """Forget all events under `key`, so that the next one counts as new."""
        for event in [event for event in self._seen if event[0] == key]:
            del self._seen[event]


def _all_fields(record: logging.LogRecord, process: str | None) -> LogFields:
    time = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    fields: LogFields = [("time", time), ("level", record.levelname.lower())]
    if process is not None:
        fields.append(("process", process))
    fields.append(("logger", record.name.removeprefix(f"{ROOT_LOGGER_NAME}.")))
    return fields + _event_fields(record)


def _event_fields(record: logging.LogRecord) -> LogFields:
    """Return the event's words and its fields, or the whole message as the event if it has another form."""
    arguments = record.args
    if isinstance(record.msg, str) and isinstance(arguments, tuple) and arguments:
        arguments = tuple([safe_message(each) if isinstance(each, BaseException) else each for each in arguments])
        pairs = _FIELD_PATTERN.findall(record.msg)
        words = _FIELD_PATTERN.sub("", record.msg)
        if len(pairs) == len(arguments) and "%" not in words:
            values = [_field_value(form, argument) for (_, form), argument in zip(pairs, arguments, strict=True)]
            return [("event", words.strip()), *zip((key for key, _ in pairs), values, strict=True)]
        return [("event", record.msg % arguments)]
    return [("event", record.getMessage())]


def _field_value(form: str, argument: object) -> object:
    """Return the value of a field. A float is rounded as its format specifier says."""
    return float(form % argument) if isinstance(argument, float) and form[-1] in "fge" else argument


def _format_traceback(record: logging.LogRecord) -> str:
    error = record.exc_info[1] if record.exc_info else None
    return "" if error is None else safe_traceback(error)


def _quote(value: object) -> str:
    """Return a plain word as it is, and any other value as a JSON string, so that it always fits on one line."""
    text = str(value)
    return text if _UNQUOTED_PATTERN.fullmatch(text) else json.dumps(text)
