"""MongoDB change streams, implemented on the database's change feeds (`database.changes`).

The only state that a stream needs is its position in the feed, and every resume token contains that position. So a
stream can be resumed on any node, from any token that it has issued.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

from bson.errors import BSONError
from bson.raw_bson import RawBSONDocument
from bson.timestamp import Timestamp

from raftdoc.database.changes.batches import EVENT_OVERHEAD_BYTES, ChangeFeedEvent, split_events_by_size
from raftdoc.database.changes.token import TokenHolder
from raftdoc.database.database import Database
from raftdoc.document.pieces import decode_json
from raftdoc.document.shard_keys import find_shard_value
from raftdoc.document.tagged import timestamp_value
from raftdoc.errors import AccessDenied, Compacted, DatabaseReplaced, InvalidCursor
from raftdoc.errors.mongo_codes import BAD_VALUE, TYPE_MISMATCH
from raftdoc.gateway.change_streams.cluster import (
    CLUSTER_OPTION,
    DATABASE_RENAME,
    ClusterSource,
    extract_database_position,
    find_cluster_holder,
    is_cluster_stream,
)
from raftdoc.gateway.change_streams.differences import describe_update
from raftdoc.gateway.change_streams.fragments import FRAGMENT_BYTES_MAX, remove_split_stage, split_event
from raftdoc.gateway.change_streams.matching import find_required_keys
from raftdoc.gateway.change_streams.sources import (
    DatabaseSource,
    EventSource,
    LogEnds,
    SourceBatch,
    StreamEvent,
    StreamStart,
    find_database_holder,
)
from raftdoc.gateway.change_streams.tokens import ANY_DATABASE, TOKEN_DATA_FIELD, ResumeToken, parse_resume_token
from raftdoc.gateway.codec.pieces import encode_in_pieces
from raftdoc.gateway.codec.values import ESCAPED_NUL, json_to_bson
from raftdoc.gateway.options.field_types import check_allowed_value, check_known_fields, wrong_value_error
from raftdoc.gateway.protocol.failures import (
    CHANGE_STREAM_FATAL_ERROR,
    CHANGE_STREAM_HISTORY_LOST,
    INVALID_RESUME_TOKEN,
    CommandRefused,
)
from raftdoc.gateway.reads.cursors import BATCH_BYTES, CursorBatch
from raftdoc.gateway.request.command import MongoCommand
from raftdoc.gateway.request.operation_times import time_to_timestamp, timestamp_to_time
from raftdoc.gateway.request.retries import format_session
from raftdoc.levels import Feature
from raftdoc.limits import NS_PER_MS, PARSED_AT_ONCE_BYTES_MAX, REQUEST_TIMEOUT_MS
from raftdoc.node.parser import InputParser
from raftdoc.query.aggregate import Pipeline, parse_pipeline
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.calendar import tagged_date
from raftdoc.query.plans.inline_cost import can_run_inline
from raftdoc.query.reads.requests import parse_body_collation
from raftdoc.query.spec_size import SHORT_QUERY_LIMITS, check_spec_size
from raftdoc.routing.rpc.attempts import FAILOVER_ERRORS
from raftdoc.statemachine.operation_time import first_operation_time_at, matches_entry_time, operation_time_to_ms

CHANGE_STREAM_STAGE: Final = "$changeStream"
START_TIME_OPTION: Final = "startAtOperationTime"
DEFAULT_AWAIT_MS: Final = 1000
"""How long a getMore waits for the next change by default."""
CATCH_UP_MS_MAX: Final = 20_000
"""How long a getMore may spend skipping existing changes that the pipeline filters out.

The limit is fixed because drivers do not send their `socketTimeoutMS`.
"""
FIRST_CATCH_UP_MS_MAX: Final = 400
"""How long the command that opens a stream may spend skipping existing changes.

A driver whose getMore timed out resumes the stream with this command, which must then make progress.
"""
LEADER_BACKOFF_MS: Final = 200
"""The backoff before the command that opens a stream retries to find a leader."""
STREAM_OPTIONS: Final = frozenset(
    {
        "fullDocument",
        "fullDocumentBeforeChange",
        "resumeAfter",
        "startAfter",
        START_TIME_OPTION,
        "showExpandedEvents",
        CLUSTER_OPTION,
    }
)
ALLOWED_STAGES: Final = frozenset(
    {"$match", "$project", "$addFields", "$set", "$unset", "$replaceRoot", "$replaceWith", "$redact"}
)
"""The stages that may follow $changeStream. Each turns an event into one event or none."""
DATABASE_OPERATIONS: Final = frozenset({"dropDatabase", DATABASE_RENAME})
REPORTED_OPERATIONS: Final = DATABASE_OPERATIONS | {"insert", "update", "replace", "delete", "drop", "rename"}
INVALIDATING_OPERATIONS: Final = frozenset({"drop", "rename"})
"""After these events, the collection's name refers to another collection or to none, so its stream ends."""
POST_IMAGE_MODES: Final = frozenset({"updateLookup", "whenAvailable", "required"})
PRE_IMAGE_MODES: Final = frozenset({"whenAvailable", "required"})
OPERATIONS_WITH_PRE_IMAGE: Final = frozenset({"update", "replace", "delete"})
"""The operations that have a pre-image."""
IMAGE_OPTION_VALUES: Final = {
    "fullDocument": ["default", *POST_IMAGE_MODES],
    "fullDocumentBeforeChange": ["off", *PRE_IMAGE_MODES],
}
"""The valid values of these options."""
SKIPPED_OPERATION: Final = "skipped"
MULTIPLE_STARTS_ERROR_CODE: Final = 40674
QUEUED_EVENT_BYTES: Final = 1024
"""The estimated memory of a queued event, without its documents."""


class _QueuedEvent(NamedTuple):
    document: Any
    """The event with BSON values, or None if the pipeline dropped it."""
    token: dict[str, str]
    byte_count: int = 0
    """The combined size of the changed document before and after the change."""


@dataclass(frozen=True, slots=True)
class StreamOptions:
    resume_token: ResumeToken | None
    with_late: bool
    """Whether an update event includes the whole document."""
    with_early: bool
    """Whether an event includes the pre-image."""
    needs_old: frozenset[str]
    """The operations whose events require the pre-image."""
    pipeline: Pipeline
    is_brief: bool
    """Whether the pipeline is cheap enough to run on the event loop for small events."""
    splits: bool
    """Whether the pipeline ends with `$changeStreamSplitLargeEvent`."""


class ChangeStream:
    """Produces the batches of one change stream."""

    def __init__(
        self,
        database: Database,
        parser: InputParser,
        command: MongoCommand,
        collection: str | None,
        pipeline: list[Any],
    ) -> None:
        """Open a stream of a collection, or of the whole database or cluster if `collection` is None.

        Raises:
            CommandRefused: the options are not valid.
        """
        self._database = database
        self._parser = parser
        self._collection = collection
        self._source: EventSource = (
            ClusterSource(database, parser, command, collection)
            if is_cluster_stream(command.body)
            else DatabaseSource(database, command, collection)
        )
        self._holder = self._source.find_holder(command)
        self._delivered_fragments = ""
        """Set if the stream resumes in the middle of an event that was split into fragments.

        It names the last fragment that the client has already received: see `ResumeToken.fragment`.
        """
        self._collation = parse_body_collation(command.with_collation({}))
        self._options = self._parse_options(pipeline)
        if isinstance(self._source, DatabaseSource) and self._collation is None:
            self._source.require_keys(find_required_keys(pipeline[1:]))
        self._shard_keys: dict[tuple[str, str], str | None] = {}
        """Caches each collection's shard key for the current batch, by database and collection."""
        self._since: StreamStart = "now"
        self._start = _parse_start_time(command)
        self._earliest_ms = 0
        """If the stream has a start time, events before this millisecond are skipped."""
        self._time = first_operation_time_at(database.wall_ms())
        """The operation time that corresponds to the position `_since`. It goes into the stream's resume tokens."""
        self.is_resumed = self._options.resume_token is not None or self._start is not None
        self._left: deque[_QueuedEvent] = deque()
        self._token: dict[str, str] = {}
        """The resume token for the stream's current position."""
        self._is_over = False
        self._seeds = EvaluationContext(seed=command.started_ns)
        """Generates the seed of `$rand` for each event."""
        self._patience_ns = (command.request.deadline_ns - command.started_ns) // 3
        """The limit on catching up in one command: a third of the first command's timeout.

        Only the first command carries the driver's `timeoutMS`, which may have to cover both that command and a
        getMore.
        """

    async def seek_to_start(self, command: MongoCommand) -> None:
        """Position the stream after its resume token or at its start time, if it has one.

        Raises:
            CommandRefused: the token is not valid, or the change log does not reach back that far.
        """
        try:
            if (token := self._options.resume_token) is not None:
                self._since, self._delivered_fragments = await self._find_position(command, token), token.fragment
                self._time = token.time
            elif self._start is not None:
                self._since, self._earliest_ms = await self._source.find_start(command, self._start)
                self._time = self._start
        except Compacted as error:
            detail = f"{error.detail}. It is on from now on: start at a later time, or keep it on with keep_changes"
            raise CommandRefused(detail, CHANGE_STREAM_HISTORY_LOST) from None

    async def _find_position(self, command: MongoCommand, token: ResumeToken) -> bytes:
        """Return this stream's position for a resume token, which may come from a stream with a different scope.

        The token's stream may have been wider or narrower than this one. A database that both streams cover resumes at
        its exact position. Any other database starts at the token's time.
        """
        source = self._source
        if token.database == ANY_DATABASE and not isinstance(source, ClusterSource):
            whole = self._decrypt_position(find_cluster_holder(command), token)
            position = extract_database_position(whole, command.database)
            return position or (await source.find_start(command, token.time))[0]
        if token.database not in ("", ANY_DATABASE) and isinstance(source, ClusterSource):
            position = self._decrypt_position(find_database_holder(command, token.database, token.collection), token)
            return await source.widen_position(command, token.database, position, token.time)
        return self._decrypt_position(self._holder, token)

    async def fetch(self, command: MongoCommand, size: int | None) -> CursorBatch:
        """Return the next events. If there are none, wait for them.

        A driver that has been notified that this node is stopping gets no further batch, because its next getMore would
        wait 30 seconds for the node. Instead, the drain closes the connection, and the driver resumes the stream on
        another node.
        """
        command.is_feed = True
        session = command.session
        session.is_waiting = command.name == "getMore" and session.hears_of_stop and session.may_wait
        try:
            batch = await self._next_batch(command, size)
            if session.is_waiting and self._database.is_stopping and not batch.is_last:
                # This wait is cancelled when the connection closes.
                await asyncio.Event().wait()
            return batch
        finally:
            session.is_waiting = False

    async def _next_batch(self, command: MongoCommand, size: int | None) -> CursorBatch:
        """Read until an event passes the pipeline, because applications treat an empty batch as caught up.

        As in MongoDB, the `maxTimeMS` of a getMore limits only the wait for new changes. The command that opens the
        stream does not wait.
        """
        self._check_row_filter(command)
        now_ns, is_first = self._database.now_ns, command.name != "getMore"
        wait_ms = 0 if is_first else command.get_integer("maxTimeMS", 0) or DEFAULT_AWAIT_MS
        wait_until_ns = min(now_ns() + wait_ms * NS_PER_MS, command.request.deadline_ns)
        catch_up_ms = FIRST_CATCH_UP_MS_MAX if is_first else CATCH_UP_MS_MAX
        read_until_ns = now_ns() + min(catch_up_ms * NS_PER_MS, self._patience_ns)
        ends: LogEnds = {}
        batch = self._dequeue_batch(size)
        while not batch.documents and not batch.is_last:
            since = self._since
            is_behind = await self._enqueue_events(command, wait_ms, ends)
            # Yield, so that a long run of filtered-out events does not block other requests.
            await asyncio.sleep(0)
            # The reader's privileges may have changed during the wait.
            await self._database.lookups.renew(command)
            self._check_row_filter(command)
            batch = self._dequeue_batch(size)
            # The feed makes no progress if a group has lost its leader, or if a `drop` is waiting for a shard.
            is_stuck = not wait_ms and self._since == since
            has_backlog = is_behind and not is_stuck and now_ns() < read_until_ns
            wait_ms = 0 if self._since == since else max(0, (wait_until_ns - now_ns()) // NS_PER_MS)
            if not (wait_ms or has_backlog) or self._database.is_stopping:
                break
        return batch

    def _dequeue_batch(self, size: int | None) -> CursorBatch:
        """Remove queued events and return them as a batch."""
        documents: list[Any] = []
        byte_count = 0
        # One write can produce more events than fit into a response.
        while self._left and (size is None or len(documents) < size) and byte_count < BATCH_BYTES:
            document, self._token, its_bytes = self._left.popleft()
            if document is not None:
                documents.append(document)
                byte_count += its_bytes
        is_last = self._is_over and not self._left
        held_bytes = sum(QUEUED_EVENT_BYTES + shown.byte_count for shown in self._left)
        return CursorBatch(documents, is_last, held_bytes, {"postBatchResumeToken": self._token}, self._discard_queue)

    def _discard_queue(self) -> None:
        """Discard the queued events to free memory. The next batch reads them from the change log again."""
        # Safety: the last entry is a bare token or an `invalidate`, which cannot be read again from a token. Keep it if
        # it is the only entry.
        if len(self._left) > 1:
            token = parse_resume_token(self._token)
            self._since, self._delivered_fragments = self._decrypt_position(self._holder, token), token.fragment
            self._time = token.time
            self._left.clear()
            self._is_over = False

    async def _read_source(self, command: MongoCommand, wait_ms: int, ends: LogEnds) -> SourceBatch:
        """Return the next batch of the source.

        If the node has lost contact with the leader, a getMore fails and the driver resumes the stream on any node. The
        command that opens the stream waits for a leader instead, because an error there would end the stream.
        """
        is_first = command.name != "getMore"
        command.request = request = command.request._replace(asks_once=not is_first)
        while True:
            try:
                return await self._source.read(command, self._since, wait_ms, ends)
            except (Compacted, DatabaseReplaced) as error:
                # `snapshot=true` is an option of the HTTP API, which drivers do not have.
                detail = error.detail.replace("with snapshot=true", "without a token, and then use find")
                raise CommandRefused(detail, CHANGE_STREAM_HISTORY_LOST) from None
            except FAILOVER_ERRORS:
                # Retry here, because a feed over several shards does not wait for a leader itself.
                if not is_first or self._database.now_ns() + LEADER_BACKOFF_MS * NS_PER_MS >= request.deadline_ns:
                    raise
            await asyncio.sleep(LEADER_BACKOFF_MS / 1000)

    async def _enqueue_events(self, command: MongoCommand, wait_ms: int, ends: LogEnds) -> bool:
        """Read the next events into the queue, and return whether the stream is still before `ends`."""
        # `settled` is the time up to which an idle stream may claim to have read. All writes with an earlier time
        # should be in the log by now: a write gets its time before it commits, and is in flight for at most one request
        # timeout.
        settled = first_operation_time_at(max(0, self._database.wall_ms() - REQUEST_TIMEOUT_MS))
        changes = await self._read_source(command, wait_ms, ends)
        events = self._select_reportable_events(changes.events)
        # Safety: advance the stream only after the last `await`. After an error, the driver may request the same batch
        # again.
        self._left += await self._convert_events(events)
        if events and self._is_invalidating(events[-1]):
            self._is_over = True
            return False
        is_whole = len(events) == len(changes.events)
        self._since = changes.reached if is_whole else events[-1].encode_position()
        if events:
            self._time = events[-1].time
        elif not changes.has_backlog:
            self._time = max(self._time, settled)
        token = self._build_resume_token(self._since, self._time).encode()
        if self._left:
            # The changes after the last event were scanned as well.
            self._left.append(_QueuedEvent(None, token))
        else:
            self._token = token
        return changes.has_backlog or not is_whole

    def _select_reportable_events(self, found: list[StreamEvent]) -> list[StreamEvent]:
        """Return the events up to the end of the stream, or up to the first one that cannot be reported.

        Raises:
            CommandRefused: the next event cannot be reported.
        """
        events: list[StreamEvent] = []
        for event in found:
            if self._is_before_start_time(event.time):
                # A skipped event still advances the resume token.
                events.append(event._replace(change=event.change._replace(operation=SKIPPED_OPERATION)))
                continue
            if event.change.old is None and event.change.operation in self._options.needs_old:
                # Safety: without the pre-image, an update would be reported as if it had removed no field.
                if not events:
                    detail = "the document before the next change was not kept, because `old` of the change log was off"
                    raise CommandRefused(f"{detail}: begin again, without a token", CHANGE_STREAM_HISTORY_LOST)
                # Deliver the preceding events first.
                break
            events.append(event)
            if self._is_invalidating(event):
                break
        return events

    def _is_before_start_time(self, time: int) -> bool:
        """Return whether the time of an event precedes the stream's start time.

        This can happen because a shard logs a transaction slightly after its commit time.
        """
        if self._start is None:
            return False
        return operation_time_to_ms(time) < self._earliest_ms or (
            time < self._start and matches_entry_time(self._start, time)
        )

    def _is_invalidating(self, event: StreamEvent) -> bool:
        operation = event.change.operation
        return operation == DATABASE_RENAME or (operation in INVALIDATING_OPERATIONS and self._collection is not None)

    async def _convert_events(self, events: list[StreamEvent]) -> list[_QueuedEvent]:
        """Convert events to the form that the client receives.

        One transaction can deliver thousands of events to all streams at the same moment. So only small batches are
        converted on the event loop, and the rest in a thread.
        """
        changes = [event.change for event in events]
        names = {(event.database, event.change.collection) for event in events if event.change.id}
        self._shard_keys = {name: await self._database.fetch_shard_key(*name) for name in sorted(names)}
        is_quick = self._options.is_brief and sum(map(_estimate_event_bytes, changes)) <= PARSED_AT_ONCE_BYTES_MAX
        shown: list[_QueuedEvent] = []
        since = self._since
        previous = self._build_resume_token(since, self._time) if events and isinstance(since, bytes) else None
        remaining = iter(events)
        # Convert in slices, so that other clients can use the thread in between.
        for piece in split_events_by_size(changes, PARSED_AT_ONCE_BYTES_MAX, event_bytes=EVENT_OVERHEAD_BYTES):
            sliced = [*islice(remaining, len(piece))]
            tokens = [self._build_resume_token(event.encode_position(), event.time) for event in sliced]
            work = partial(self._convert_and_encode, sliced, tokens, previous)
            shown += (
                work()
                if is_quick
                else await self._parser.run_without_rejecting(work, sum(map(_estimate_event_bytes, piece)))
            )
            previous = tokens[-1]
        return shown

    def _convert_and_encode(
        self, events: Sequence[StreamEvent], tokens: list[ResumeToken], previous: ResumeToken | None
    ) -> list[_QueuedEvent]:
        """Convert events and encode them as BSON. `previous` is the token before them. This may run in a thread."""
        shown = []
        for event, reached in zip(events, tokens, strict=True):
            token = reached.encode()
            if event.change.operation in REPORTED_OPERATIONS:
                built = self._build_client_event(event, token)
                encoded = _pre_encode_event(built)
                is_large = isinstance(encoded, RawBSONDocument) and len(encoded.raw) > FRAGMENT_BYTES_MAX
                if is_large and self._options.splits and previous is not None:
                    before = previous._replace(time=event.time)
                    shown += self._encode_fragments(split_event(built), event.change.revision, before, token)
                else:
                    shown.append(_QueuedEvent(encoded, token, event.change.byte_count + len(token[TOKEN_DATA_FIELD])))
            if self._is_invalidating(event):
                shown.append(
                    _QueuedEvent(self._run_pipeline(self._build_common_fields(event, token, "invalidate")), token)
                )
            previous = reached
        return shown

    def _encode_fragments(
        self, fragments: list[dict[str, Any]], revision: int, previous: ResumeToken, last: dict[str, str]
    ) -> list[_QueuedEvent]:
        """Number and encode the fragments of an event, except those that were delivered before the stream resumed.

        Only the last fragment gets the event's own resume token, `last`. Each other fragment gets `previous`, the token
        from before the event, with the suffix `<revision>.<fragment number>`. A stream that resumes from such a token
        reads the event again, and skips the fragments up to that number.
        """
        shown: list[_QueuedEvent] = []
        for number, fields in enumerate(fragments, 1):
            suffix = f"{revision}.{number}"
            token = last if number == len(fragments) else previous._replace(fragment=suffix).encode()
            encoded = encode_in_pieces(
                {"_id": token, "splitEvent": {"fragment": number, "of": len(fragments)}, **fields}
            )
            shown.append(_QueuedEvent(RawBSONDocument(encoded), token, len(encoded)))
            if suffix == self._delivered_fragments:
                shown.clear()
        return shown

    def _build_common_fields(self, event: StreamEvent, token: dict[str, str], operation: str) -> dict[str, Any]:
        """Return the fields that every event has."""
        time = time_to_timestamp(event.time)
        return {
            "_id": token,
            "operationType": operation,
            "clusterTime": timestamp_value(time.time, time.inc),
            "wallTime": tagged_date(event.change.time_ms, ""),
        }

    def _build_client_event(self, event: StreamEvent, token: dict[str, str]) -> Any:
        """Build an event and run the pipeline on it. Return None if the pipeline drops it."""
        change = event.change
        shown = self._build_common_fields(event, token, change.operation)
        shown["ns"] = {"db": event.database}
        if change.operation not in DATABASE_OPERATIONS:
            shown["ns"]["coll"] = change.collection
        document = None if change.document is None else _decode_stored_value(change.document)
        old = None if change.old is None else _decode_stored_value(change.old)
        if change.session:
            shown |= format_session(change.session)
        if change.operation == DATABASE_RENAME:
            shown["to"] = {"db": change.to}
        elif change.to:
            shown["to"] = {"db": event.database, "coll": change.to}
        if change.id:
            path = self._shard_keys.get((event.database, change.collection))
            value = path and find_shard_value(document if old is None else old, path)
            key = {} if path is None or value is None else {path: value}
            shown["documentKey"] = {**key, "_id": _decode_stored_value(change.id)}
        if change.operation == "update" and document is not None and old is not None:
            updated, removed = describe_update(old, document, change.paths)
            shown["updateDescription"] = {"updatedFields": updated, "removedFields": removed, "truncatedArrays": []}
        if change.operation in ("insert", "replace") or (change.operation == "update" and self._options.with_late):
            shown["fullDocument"] = document
        if self._options.with_early and change.operation in OPERATIONS_WITH_PRE_IMAGE:
            shown["fullDocumentBeforeChange"] = old
        return self._run_pipeline(shown)

    def _run_pipeline(self, shown: dict[str, Any]) -> Any:
        """Return the pipeline's output for the event `shown`, or None if the pipeline drops it.

        Raises:
            CommandRefused: the pipeline changes the resume token, which a driver needs to resume the stream.
        """
        context = EvaluationContext(now=shown["wallTime"], seed=self._seeds.next_random_bits())
        made = next((each for each in self._options.pipeline.run([shown], context) if each is not None), None)
        if made is None:
            return None
        if made.get("_id") != shown["_id"]:
            raise CommandRefused(
                "the pipeline must keep the _id of an event: it is the resume token", CHANGE_STREAM_FATAL_ERROR
            )
        return json_to_bson(made)

    # Access checks, options and resume tokens -----------------------------------------------------

    def _check_row_filter(self, command: MongoCommand) -> None:
        """Check that the reader's row filter has not changed since the stream was opened.

        Raises AccessDenied if it has changed.
        """
        if self._source.find_holder(command) != self._holder:
            raise AccessDenied("what you may read has changed: open a new change stream")

    def _parse_options(self, pipeline: list[Any]) -> StreamOptions:
        first, *stages = pipeline
        asked = first[CHANGE_STREAM_STAGE]
        if not isinstance(asked, dict):
            raise wrong_value_error(f"the options of {CHANGE_STREAM_STAGE}", "an object", asked, BAD_VALUE)
        check_known_fields(CHANGE_STREAM_STAGE, asked, STREAM_OPTIONS)
        for name, words in IMAGE_OPTION_VALUES.items():
            check_allowed_value(asked, name, sorted(words))
        if not isinstance(asked.get(CLUSTER_OPTION, False), bool):
            raise CommandRefused(f"{CLUSTER_OPTION} must be true or false", TYPE_MISMATCH)
        stages, splits = remove_split_stage(stages)
        for stage in stages:
            if not isinstance(stage, dict) or not stage.keys() <= ALLOWED_STAGES:
                raise CommandRefused(
                    f"a change stream can only be followed by {', '.join(sorted(ALLOWED_STAGES))}", BAD_VALUE
                )
        # An empty token is not valid: starting at the current time would skip changes.
        token = next((asked[name] for name in ("resumeAfter", "startAfter") if asked.get(name) is not None), None)
        check_spec_size(stages, "/pipeline", SHORT_QUERY_LIMITS)
        return StreamOptions(
            resume_token=None if token is None else parse_resume_token(token),
            with_late=asked.get("fullDocument") in POST_IMAGE_MODES,
            with_early=asked.get("fullDocumentBeforeChange") in PRE_IMAGE_MODES,
            needs_old=OPERATIONS_WITH_PRE_IMAGE
            if asked.get("fullDocumentBeforeChange") == "required"
            else frozenset({"update"}),
            pipeline=parse_pipeline(stages, "/pipeline", collation=self._collation),
            is_brief=can_run_inline(stages),
            splits=splits,
        )

    def _decrypt_position(self, holder: TokenHolder, token: ResumeToken) -> bytes:
        try:
            return holder.decrypt_token(self._database.cursor_key(), token.position)
        except InvalidCursor as error:
            raise CommandRefused(error.detail, INVALID_RESUME_TOKEN) from None

    def _build_resume_token(self, position: bytes, time: int) -> ResumeToken:
        # Until the cluster's upgrade is finished, omit the database. A token without a database is encoded in the old
        # format, which nodes of release 0.6.0 can read.
        database = self._holder.database if self._database.level >= Feature.TIMED_TOKENS else ""
        encrypted = self._holder.encrypt_token(self._database.cursor_key(), position)
        return ResumeToken(time, database, self._collection, encrypted)


def _estimate_event_bytes(event: ChangeFeedEvent) -> int:
    return EVENT_OVERHEAD_BYTES + event.byte_count


def _pre_encode_event(shown: Any) -> Any:
    """Encode an event as BSON in advance, so that the event loop only has to copy its bytes."""
    if shown is not None:
        # If a pipeline produces a value that BSON cannot hold, the server rejects that response.
        with suppress(BSONError, OverflowError):
            return RawBSONDocument(encode_in_pieces(shown))
    return shown


def _parse_start_time(command: MongoCommand) -> int | None:
    """Return the stream's `startAtOperationTime`, or None. The options must already be validated.

    Raises:
        CommandRefused: the value is not a timestamp, or the stream also has a resume token.
    """
    asked = command.body["pipeline"][0][CHANGE_STREAM_STAGE]
    if (start := asked.get(START_TIME_OPTION)) is None:
        return None
    if not isinstance(start, Timestamp):
        raise wrong_value_error(START_TIME_OPTION, "a Timestamp", start, TYPE_MISMATCH)
    if asked.get("resumeAfter") is not None or asked.get("startAfter") is not None:
        raise CommandRefused(
            f"a change stream starts either after a token or at {START_TIME_OPTION}", MULTIPLE_STARTS_ERROR_CODE
        )
    return timestamp_to_time(start)


def _decode_stored_value(text: bytes) -> Any:
    """Decode a stored value, dropping fields whose names contain NUL, which BSON cannot represent.

    Only HTTP clients can write such fields. If a stream rejected the document, it could never get past it.
    """
    value = decode_json(text)
    return _drop_nul_fields(value) if ESCAPED_NUL in text else value


def _drop_nul_fields(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _drop_nul_fields(member) for name, member in value.items() if "\0" not in name}
    return list(map(_drop_nul_fields, value)) if isinstance(value, list) else value
