"""Change feeds: a live stream of the changes to a collection or a database.

If a stream ends for any reason, the watch reconnects and resumes after the last change that the caller has seen.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Generator, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from typing import Any, Final, Generic, Self

import orjson

from raftdoc.client.call import NDJSON, build_query_string
from raftdoc.client.caller import RequestSender
from raftdoc.client.errors import DocumentMismatch, InvalidAnswer, InvalidUse, RaftdocError, error_of_problem
from raftdoc.client.exchange import filter_document
from raftdoc.client.iterators import stays_failed
from raftdoc.client.options import CallOptions
from raftdoc.client.reconnection import Reconnection
from raftdoc.client.uuids import reject_unordered, widen_request
from raftdoc.client.values import DocumentId, DocumentT, build_result, decode, encode, to_model_or_error
from raftdoc.http.lines import LineSplitter

HEARTBEAT_TIMEOUT_S: Final = 8.0
"""A node sends the feed's position every 5 s as a heartbeat. After this long without a line, the client reconnects.

This detects a hung process, also behind a proxy. TCP keepalive detects a silent machine sooner.
"""
TARGET_BYTES_MAX: Final = 8000
"""If a URL with a resume token would be longer, the token goes in a header, because a node or
proxy may reject the URL.
"""


@dataclass(frozen=True, slots=True)
class Change(Generic[DocumentT]):
    """One event of a change feed.

    Most are changes of a document. `drop` and `rename` concern a collection, and `ready` ends the initial snapshot.
    """

    operation: str
    """`insert`, `update`, `replace`, `delete`; with a filter also `enter` and `leave`; `drop`, `rename`, `ready`."""
    token: str
    """`watch(resume_after=token)` resumes after this change."""
    collection: str
    """Empty for a `ready` event."""
    id: DocumentId | None
    document: DocumentT | None
    """The document after the change, or None if it was deleted."""
    revision: str | None
    time_ms: int
    """The time of the write, by the leader's clock."""
    together: int
    """How many documents the same write changed in this shard, including those that this watch does not show."""
    to: str = ""
    """The new name of a collection that was renamed."""
    previous: DocumentT | None = None
    """With `previous=True`: the document before an `update`, `replace`, `delete` or `leave`, if the log has it."""
    user: str | None = None
    label: str | None = None
    write: Mapping[str, Any] | None = None
    """Set if the database keeps history: the `id` and `time_ms` of the write, and whether it was `atomic`.

    All changes of an atomic write have the same `id`.
    """


class AsyncWatch(Generic[DocumentT]):
    """A change feed. Read it once, with `async for`. Without `until` it never ends: leave the loop yourself.

    The feed includes every write that this client makes after calling `watch`. To be sure that it also includes the
    writes of other clients, await the watch first.

    A document that does not fit the class raises `DocumentMismatch`. Iterate again, or resume at `token`, to continue.
    """

    def __init__(
        self,
        caller: RequestSender,
        database: str,
        path: str,
        options: CallOptions,
        *,
        filter: Mapping[str, Any] | None,
        snapshot: bool,
        resume_after: str | None,
        previous: bool,
        until: str | None,
        kind: type | None = None,
        held: bool = False,
    ) -> None:
        if not isinstance(snapshot, bool):
            raise InvalidUse(f"snapshot must be True or False, not {snapshot!r:.60}")
        if resume_after is not None and not isinstance(resume_after, str):
            raise InvalidUse(f"resume_after must be the token of a change, not {resume_after!r:.60}")
        if until is not None and not (isinstance(until, str) and until):
            raise InvalidUse(f"until must be the result of the database's snapshot(), not {until!r:.60}")
        self._caller = caller
        self._database = database
        self._collection_path, self._path = path, f"{path}/changes"
        self._options = options
        self._filter, self._request = None, {"filter": filter}
        if filter is not None:
            self._filter = encode(
                widen_request({"filter": filter_document(filter)})["filter"], typed=options.typed
            ).decode()
        self._snapshot = snapshot
        self._previous = previous
        self._until = until
        self._held = held
        self._kind = kind
        self._is_started = False
        self.token = resume_after
        """The resume token for the current position, or None if nothing has arrived yet. Heartbeats also advance it."""
        self._token_before = resume_after
        """The position before the last change."""
        self._change_count = 0
        self._changes = self._follow()
        self._first: asyncio.Task[Change[DocumentT]] | None = None
        """Reads the first line of a feed that starts at the present."""
        # Without a running loop, the feed starts when the watch is awaited or read.
        with suppress(RuntimeError):
            self._start(asyncio.get_running_loop())

    def _start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Open the feed, unless its start does not depend on when it is opened."""
        if self._first is None and not (self._snapshot or self.token or self._is_started):
            self._first = loop.create_task(self._read_first())
            self._caller.starting_watches[self._first] = self._database
            self._first.add_done_callback(self._caller.starting_watches.pop)
            # The first read raises the error. Without this, asyncio would log it for a watch that is never read.
            self._first.add_done_callback(lambda task: task.cancelled() or task.exception())

    async def _read_first(self) -> Change[DocumentT]:
        first = await anext(self._changes)
        if first.operation == "token":
            self.token = first.token
        return first

    def __await__(self) -> Generator[Any, None, Self]:
        """Wait until the feed reports every later write."""
        self._start(asyncio.get_running_loop())
        if self._first is not None:
            yield from self._first.__await__()
        return self

    def token_after(self, change_count: int) -> str | None:
        """Return the resume token for a reader in another thread that has received `change_count` changes.

        One more change may already have been yielded, but not yet delivered to that reader.
        """
        token = self.token
        return token if self._change_count == change_count else self._token_before

    @stays_failed
    async def __aiter__(self) -> AsyncGenerator[Change[DocumentT], None]:
        async with aclosing(self._changes_and_errors()) as changes:
            async for change in changes:
                yield change

    async def _changes_and_errors(self) -> AsyncGenerator[Any, None]:
        """Yield the changes. One whose document does not fit the class is yielded as its error."""
        if self._is_started:
            raise InvalidUse("a watch can be read only once: call watch again")
        self._is_started = True
        async with aclosing(self._changes):
            change = await (self._first or anext(self._changes))
            while change.operation != "end":
                if change.operation == "token":
                    self.token = change.token
                else:
                    item = change if self._kind is None else self._with_models(change)
                    if self._options.session is not None:
                        self._options.session.note_change(self._database)
                    # The order matters, because another thread may read these.
                    self._token_before = self.token
                    self._change_count += 1
                    self.token = change.token
                    yield item
                change = await anext(self._changes)
            self.token = change.token

    async def _follow(self) -> AsyncGenerator[Change[DocumentT], None]:
        """Yield the changes and the heartbeats. A new stream starts at `token`, which the caller advances."""
        reconnection = Reconnection(f"the watch of {self._path}", self._options.timeout_s)
        while True:
            try:
                async for line in self._stream_lines():
                    reconnection.on_line()
                    yield self._parse_change(line)
            except RaftdocError as error:
                await reconnection.wait(error)
            else:
                await reconnection.wait(None)

    async def _stream_lines(self) -> AsyncIterator[dict[str, Any]]:
        """Yield the lines of one stream, until it ends or reports an error."""
        await reject_unordered(self._caller, self._database, self._collection_path, self._options, self._request)
        parameters = {"snapshot": self._snapshot or None, "filter": self._filter, "previous": self._previous or None}
        parameters |= {"until": self._until, "held": self._held or None}
        target, fields = self._path + build_query_string({"since": self.token, **parameters}), []
        if self.token and len(target) > TARGET_BYTES_MAX:
            target, fields = self._path + build_query_string(parameters), [("Last-Event-ID", self.token)]
        stream = self._caller.stream(
            "GET",
            target,
            self._options,
            database=self._database,
            accept=NDJSON,
            conditions=fields,
            silence_s=HEARTBEAT_TIMEOUT_S,
            is_endless=True,
        )
        splitter = LineSplitter()
        async for piece in stream:
            for text in splitter.feed(piece):
                line = parse_line(text)
                if "$error" in line:
                    problem = line["$error"]
                    raise error_of_problem(int(problem["status"]), problem)
                yield line

    def _parse_change(self, line: dict[str, Any]) -> Change[DocumentT]:
        try:
            return Change(
                line["op"],
                line["token"],
                line.get("collection", ""),
                decode(line.get("_id"), self._options),
                decode(line.get("document"), self._options),
                line.get("etag"),
                line.get("time_ms", 0),
                line.get("together", 1),
                line.get("to", ""),
                decode(line.get("previous"), self._options),
                line.get("user"),
                line.get("label"),
                line.get("write"),
            )
        except KeyError as error:
            raise InvalidAnswer(f"a change has no {error}") from None

    def _with_models(self, change: Change[DocumentT]) -> Change[DocumentT] | DocumentMismatch:
        items = [to_model_or_error(self._kind, each) for each in (change.document, change.previous)]
        try:
            return build_result(items, lambda found: replace(change, document=found[0], previous=found[1]))
        except DocumentMismatch as error:
            return error


def parse_line(text: bytes) -> dict[str, Any]:
    try:
        line = orjson.loads(text)
    except ValueError as error:
        raise InvalidAnswer(f"an event is not JSON: {error}") from None
    if not isinstance(line, dict):
        raise InvalidAnswer(f"an event is not a JSON object: {text[:60]!r}")
    return line
