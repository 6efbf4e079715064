"""The history of client and nemesis operations and their responses: one event per line, in recorded order.

    {"index":0,"time":123,"process":3,"type":"invoke","f":"cas","key":"r17","value":[3,8]}
    {"index":1,"time":456,"process":3,"type":"ok","f":"cas","key":"r17","value":[3,8],
     "raft":{"group":1,"index":991,"term":4,"node":"n2"}}

`type` is invoke, ok, fail (certainly never took effect) or info (unknown outcome). After an info, the process is
retired and its client continues under a new process id. Only the order of the lines matters: if an operation was
recorded as complete before another was recorded as invoked, it happened before the other. Timestamps are only for human
readers.

Source: the field names are Jepsen's.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, TypeAlias

import orjson

from raftdoc.ids import GroupId, Index, NodeId, Term

NEMESIS_PROCESS: Final = -1
"""The process that injects faults. Its operations are in the history, but the data checkers ignore them."""
PROCESS_NUMBER_STRIDE: Final = 1000
"""A simulated client's process numbers are the client's number plus multiples of this."""

EventType: TypeAlias = Literal["invoke", "ok", "fail", "info"]


class HistoryInvalid(ValueError):
    """The history contradicts itself. The recorder has a bug, and no verdict is possible."""


class RaftPosition(NamedTuple):
    """The log position that a response comes from: a write's entry, or the last entry that a read saw."""

    group: GroupId
    index: Index  # type: ignore[assignment]  # the field's word wins over tuple.index
    term: Term
    node: NodeId
    ordinal: int | None = None
    """For a write: the number of its command in the entry, if it is known."""


class HistoryEvent(NamedTuple):
    index: int  # type: ignore[assignment]
    """The position in the history, from 0."""
    time: int
    """In nanoseconds since the run began."""
    process: int
    type: EventType
    f: str
    """The operation: get, put, cas, create, delete, add, ... or the name of a fault."""
    key: str | None
    value: Any
    """The arguments on invoke, and the result on completion."""
    error: str | None = None
    """The error code, on fail and info."""
    id: str | None = None
    """The idempotency key under which a write was sent."""
    revision: int | None = None
    raft: RaftPosition | None = None


class Operation(NamedTuple):
    """An invocation and its completion."""

    process: int
    f: str
    key: str | None
    value: Any
    """The arguments."""
    type: EventType
    """The type of the completion. It is also info if the history ends before the completion."""
    result: Any
    error: str | None
    id: str | None
    start: int
    """The index of the invocation's event."""
    stop: int | None
    """The index of the completion's event, or None if the operation may take effect at any time after `start`."""
    revision: int | None
    raft: RaftPosition | None

    def __str__(self) -> str:
        """Return the process, the operation, its outcome, and its span in the history."""
        key = "" if self.key is None else f"{self.key}: "
        answer = self.result if self.type == "ok" else self.error or self.type
        span = f"[{self.start}-{'' if self.stop is None else self.stop}]"
        return f"p{self.process}:{self.f}({key}{self.value})={answer}{span}"


_OPTIONAL_FIELDS: Final = ("error", "id", "revision")
_EVENT_FIELDS: Final = ("index", "time", "process", "type", "f", "key", "value")
_EVENT_TYPES: Final = ("invoke", "ok", "fail", "info")


class HistoryRecorder:
    """Numbers events as they happen. Call `invoke` before sending, and `complete` after parsing the response."""

    def __init__(self) -> None:
        self.events: list[HistoryEvent] = []

    def invoke(
        self, time: int, process: int, f: str, key: str | None, value: Any, *, id: str | None = None
    ) -> HistoryEvent:
        """Record that an operation begins."""
        event = HistoryEvent(len(self.events), time, process, "invoke", f, key, value, None, id)
        self.events.append(event)
        return event

    def complete(
        self,
        invoked: HistoryEvent,
        time: int,
        type: EventType,
        value: Any,
        *,
        error: str | None = None,
        revision: int | None = None,
        raft: RaftPosition | None = None,
    ) -> None:
        """Record the response to an operation."""
        _, _, process, _, f, key, _, _, id_, _, _ = invoked
        event = HistoryEvent(len(self.events), time, process, type, f, key, value, error, id_, revision, raft)
        self.events.append(event)


def encode_event(event: HistoryEvent) -> bytes:
    """Return an event as one line of JSON, without a line end. Fields that the event does not have are omitted."""
    row: dict[str, Any] = {name: getattr(event, name) for name in _EVENT_FIELDS}
    row |= {name: getattr(event, name) for name in _OPTIONAL_FIELDS if getattr(event, name) is not None}
    if event.raft is not None:
        row["raft"] = {name: value for name, value in event.raft._asdict().items() if value is not None}
    return orjson.dumps(row)


def decode_event(line: bytes) -> HistoryEvent:
    """Return the event of one line.

    Raises:
        HistoryInvalid: the line is not valid; the message quotes it.
    """
    try:
        row = orjson.loads(line)
        raft = row.get("raft")
        position = None if raft is None else RaftPosition(**raft)
        if row["type"] not in _EVENT_TYPES:
            raise HistoryInvalid(f"an event of type {row['type']!r}: {line[:200]!r}")
        index, time, process, type_, f, key, value = [row[name] for name in _EVENT_FIELDS]
        optional = row.get("error"), row.get("id"), row.get("revision")
        return HistoryEvent(index, time, process, type_, f, key, value, *optional, position)
    except (orjson.JSONDecodeError, KeyError, TypeError, AttributeError) as error:
        raise HistoryInvalid(f"no event: {error!r} in {line[:200]!r}") from error


def write_history(path: Path, events: Iterable[HistoryEvent]) -> None:
    """Write a history. This replaces the file."""
    with path.open("wb") as file:
        file.writelines(encode_event(event) + b"\n" for event in events)


def read_history(path: Path) -> Iterator[HistoryEvent]:
    """Yield the events of a file.

    Raises:
        HistoryInvalid: a line is not an event.
    """
    with path.open("rb") as file:
        for line in file:
            yield decode_event(line)


def events_to_operations(events: Iterable[HistoryEvent]) -> list[Operation]:
    """Return the clients' operations in the order of their invocations.

    Raises:
        HistoryInvalid: a process has two operations in progress, or completes one that it did not invoke.
    """
    found: list[Operation | None] = []
    pending: dict[int, tuple[HistoryEvent, int]] = {}
    for event in events:
        if event.process == NEMESIS_PROCESS:
            continue
        if event.type == "invoke":
            if event.process in pending:
                raise HistoryInvalid(f"process {event.process} does two things at once: {event}")
            pending[event.process] = event, len(found)
            found.append(None)
            continue
        if event.process not in pending:
            raise HistoryInvalid(f"process {event.process} completes what it did not begin: {event}")
        invoked, position = pending.pop(event.process)
        found[position] = _build_operation(invoked, event)
    for invoked, position in pending.values():
        found[position] = _build_operation(invoked, None)
    return [operation for operation in found if operation is not None]


def _build_operation(invoked: HistoryEvent, completed: HistoryEvent | None) -> Operation:
    if completed is not None and (completed.f, completed.key) != (invoked.f, invoked.key):
        raise HistoryInvalid(f"{completed} does not complete {invoked}")
    type_: EventType = "info" if completed is None else completed.type
    return Operation(
        process=invoked.process,
        f=invoked.f,
        key=invoked.key,
        value=invoked.value,
        type=type_,
        result=None if completed is None else completed.value,
        error=None if completed is None else completed.error,
        id=invoked.id,
        start=invoked.index,
        stop=None if completed is None or type_ == "info" else completed.index,
        revision=None if completed is None else completed.revision,
        raft=None if completed is None else completed.raft,
    )
