"""The change stream of a MongoDB database. It reports which documents and collections changed, but not their contents.

The stream is a plain aggregation cursor that this module resumes itself, because the driver's `watch` cannot pass
`showSystemEvents`. Without that option, MongoDB reports no writes to time series.
"""

from __future__ import annotations

import re
import time
from collections.abc import AsyncGenerator, Mapping
from typing import Any, Final, NamedTuple

from bson.timestamp import Timestamp
from pymongo.asynchronous.command_cursor import AsyncCommandCursor
from pymongo.asynchronous.database import AsyncDatabase
from pymongo.errors import OperationFailure, PyMongoError

from raftdoc.tools.backup.manifest import ArchiveError
from raftdoc.tools.mongodb.documents import decode, extract_key, raw_bytes
from raftdoc.tools.mongodb.driver_errors import RERUN_HINT, is_transient, retry

BATCH_CHANGES_MAX: Final = 2000
AWAIT_MS: Final = 100
"""How long the server waits for an event before it returns an empty batch."""
NO_CHANGE_STREAM_CODES: Final = frozenset({115, 40324, 40573})
HISTORY_LOST_CODES: Final = frozenset({136, 280, 286})
WRITE_EVENTS: Final = frozenset({"insert", "update", "replace", "delete"})
STREAM_ENDING_EVENTS: Final = frozenset({"dropDatabase", "invalidate"})
_PROJECTION: Final = dict.fromkeys(("operationType", "ns", "to", "documentKey", "clusterTime"), 1)
"""Without the documents, no event can exceed the size limit of BSON."""
_TOKEN_TIME_PATTERN: Final = re.compile(r"82([0-9A-F]{8})([0-9A-F]{8})(?!94)[0-9A-F]*")
"""Matches a MongoDB resume token, and captures its cluster time.

The tokens of raftdoc's gateway start in the same way, but continue with 0x94 (a msgpack array). `(?!94)` excludes them.
"""


class ChangeStreamsUnsupported(Exception):
    """The source is a standalone server, or has no change streams for another reason."""


class HistoryLost(ArchiveError):
    """The oplog of the source no longer reaches back to a resume token."""


class SourceStalled(ArchiveError):
    """The source does not commit its writes to a majority, so their fate is unknown."""

    def __init__(self, timeout_s: float) -> None:
        super().__init__(
            f"MongoDB has not confirmed its latest writes for {timeout_s:g} s: a majority of a replica set is down or "
            f"lags behind. Check rs.status(), in a sharded cluster on every shard. {RERUN_HINT}"
        )


class MongoChangeEvent(NamedTuple):
    operation: str
    collection: str
    key: bytes | None
    """The `extract_key` the written document. None if the collection was dropped, renamed or replaced."""
    time: Timestamp


class ChangeStream:
    def __init__(self, database: AsyncDatabase[Any], token: str | None, stall_timeout_s: float) -> None:
        self._database = database
        self._token = None if token is None else decode(bytes.fromhex(token))
        self._stall_timeout_s = stall_timeout_s
        self._cursor: AsyncCommandCursor[Any] | None = None
        self.reports_buckets = True
        """Whether the stream includes `system.buckets.*`, where MongoDB stores time series."""

    async def open(self) -> None:
        """Start after the resume token, or at the present if there is no token.

        Raises:
            ChangeStreamsUnsupported, HistoryLost
        """
        try:
            self._cursor = await retry(self._open_cursor)
        except OperationFailure as error:
            if error.code in NO_CHANGE_STREAM_CODES and not self.reports_buckets:
                raise ChangeStreamsUnsupported from None
            if is_transient(error) or not self.reports_buckets:
                raise
            # MongoDB before 6.0 rejects `showSystemEvents`. Any other error recurs without the option.
            self.reports_buckets = False
            await self.open()

    async def _open_cursor(self) -> AsyncCommandCursor[Any]:
        options: dict[str, Any] = {"showSystemEvents": True} if self.reports_buckets else {}
        if self._token is not None:
            options["resumeAfter"] = self._token
        pipeline: list[dict[str, Any]] = [{"$changeStream": options}, {"$project": _PROJECTION}]
        try:
            cursor = await self._database.aggregate(pipeline, batchSize=0, maxAwaitTimeMS=AWAIT_MS)
        except OperationFailure as error:
            _raise_if_history_lost(error)
            raise
        self._token = self._token or _post_batch_token(cursor)
        return cursor

    async def close(self) -> None:
        if self._cursor is not None:
            await self._cursor.close()

    @property
    def token(self) -> str:
        """The position after the last batch that `read_until` has yielded."""
        return raw_bytes(self._token).hex()

    async def read_until(self, until: Timestamp, *, waits: bool) -> AsyncGenerator[list[MongoChangeEvent], None]:
        """Yield the changes up to a time in batches, and possibly some later ones.

        The server withholds an event until a majority has it, and `mongos` until every shard has passed its time.
        Without `waits`, the iteration ends at the first such delay.

        Raises:
            HistoryLost, SourceStalled
            ArchiveError: the database was dropped.
        """
        batch: list[MongoChangeEvent] = []
        is_behind, advanced_s = True, time.monotonic()
        while is_behind:
            scanned = self._token_time()
            event = await retry(self._next_event)
            if event is not None:
                batch += self._parse_event(event)
                is_behind, advanced_s = event["clusterTime"] <= until, time.monotonic()
            else:
                reached = self._token_time()
                is_behind = waits and reached is not None and reached < until
                if reached != scanned:
                    # A long stretch of the oplog may have only the writes of other databases.
                    advanced_s = time.monotonic()
                elif is_behind and time.monotonic() - advanced_s >= self._stall_timeout_s:
                    raise SourceStalled(self._stall_timeout_s)
            if len(batch) >= BATCH_CHANGES_MAX or not is_behind:
                yield batch
                batch, advanced_s = [], time.monotonic()

    def _token_time(self) -> Timestamp | None:
        """Return the cluster time in the resume token, or None if the server is raftdoc's MongoDB gateway.

        The caller uses this time to wait until a MongoDB stream has caught up. The gateway never delays events, so that
        wait is not needed for the gateway.
        """
        found = _TOKEN_TIME_PATTERN.fullmatch(str((self._token or {}).get("_data")))
        return None if found is None else Timestamp(int(found[1], 16), int(found[2], 16))

    async def _next_event(self) -> Mapping[str, Any] | None:
        """Return the next event, or None after an empty batch. After an error, the next call resumes the stream."""
        cursor = self._cursor = self._cursor or await self._open_cursor()
        try:
            event: Mapping[str, Any] | None = await cursor.try_next()
        except PyMongoError as error:
            self._cursor = None
            await cursor.close()
            _raise_if_history_lost(error)
            raise
        self._token = _post_batch_token(cursor) if event is None else event["_id"]
        return event

    def _parse_event(self, event: Mapping[str, Any]) -> list[MongoChangeEvent]:
        operation, at, database = event["operationType"], event["clusterTime"], self._database.name
        if operation in STREAM_ENDING_EVENTS:
            raise ArchiveError(f"{database} was dropped in MongoDB: delete the copy, and begin again")
        if operation in WRITE_EVENTS:
            return [MongoChangeEvent(operation, event["ns"]["coll"], extract_key(raw_bytes(event["documentKey"])), at)]
        namespaces = [event[field] for field in ("ns", "to") if field in event]
        return [MongoChangeEvent(operation, each["coll"], None, at) for each in namespaces if each["db"] == database]


def _post_batch_token(cursor: AsyncCommandCursor[Any]) -> Any:
    """Return the position up to which the server has scanned its oplog. The driver has no public accessor for it."""
    return cursor._post_batch_resume_token


def _raise_if_history_lost(error: PyMongoError) -> None:
    if isinstance(error, OperationFailure) and error.code in HISTORY_LOST_CODES:
        raise HistoryLost(
            "MongoDB no longer has the changes that the copy needs next. Enlarge its oplog, and run the command again"
        ) from None
