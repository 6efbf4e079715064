"""Reads with the read concern `snapshot`, outside a transaction.

The first read of a session returns a time, and later reads pass that time back.

In a database with a single Raft group, that time is enough to find the same state again. In a sharded database it is
not. So for each time that is handed out, the primary shard stores the log index of every shard, and the session's next
read can go to any node. A read at a time that was not handed out uses the database's history, if it keeps one.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from hashlib import blake2b
from typing import Final, TypeVar

import orjson

from raftdoc.database.database import Database
from raftdoc.database.snapshots.standstill import HistorySnapshot
from raftdoc.database.store import find_request_status
from raftdoc.errors import Compacted, Conflict, KeyReused, NotFound
from raftdoc.errors.mongo_codes import INVALID_OPTIONS
from raftdoc.gateway.protocol.failures import CommandRefused, snapshot_too_old_error
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import MongoCommand
from raftdoc.gateway.request.operation_times import OperationTimes, time_to_timestamp, timestamp_to_time
from raftdoc.ids import CATALOG_GROUP, GroupId, Index
from raftdoc.limits import WALL_CLOCK_SKEW_MS_MAX
from raftdoc.query.pipeline_specs import has_write_stage
from raftdoc.routing.requests import PastTime
from raftdoc.statemachine.operation_time import operation_time_to_ms
from raftdoc.statemachine.outcome import Idempotency

T = TypeVar("T")

SNAPSHOT_RETENTION_MS: Final = 300_000
"""How long a session's snapshot of a changing sharded database stays readable. MongoDB uses the same limit."""
MISSING_DATABASE_SNAPSHOT: Final = ((CATALOG_GROUP, Index(0)),)
"""The snapshot of a database that does not exist. A database that is created later rejects it."""
NON_SNAPSHOT_STAGES: Final = frozenset({"$changeStream", "$collStats"})


class SnapshotSessions:
    def __init__(self, database: Database, times: OperationTimes) -> None:
        self._database = database
        self._times = times

    async def read(self, command: MongoCommand, handle: Callable[[], Awaitable[Body]]) -> Body:
        """Run a read in its snapshot, and add the snapshot's time to the response."""
        pipeline = command.body.get("pipeline")
        first = pipeline[0] if isinstance(pipeline, list) and pipeline else None
        if has_write_stage(pipeline) or (isinstance(first, dict) and first.keys() & NON_SNAPSHOT_STAGES):
            detail = "a pipeline with $out, $merge, $changeStream or $collStats cannot have the read concern snapshot"
            raise CommandRefused(detail, INVALID_OPTIONS)
        state, time = await self._resolve(command, command.database, self._find_state_at)
        command.request = command.request._replace(at=state)
        answer, at = await handle(), {"atClusterTime": time_to_timestamp(time)}
        return {**answer, "cursor": answer["cursor"] | at} if "cursor" in answer else answer | at

    async def resolve_snapshot(self, command: MongoCommand, database: str) -> HistorySnapshot:
        """Return the snapshot that the read concern of a command asks for.

        Raises:
            CommandRefused: the requested time is in the future, or too far in the past.
        """
        return await self._resolve(command, database, self._find_snapshot_at)

    async def _resolve(
        self, command: MongoCommand, database: str, find_at: Callable[[MongoCommand, str, int], Awaitable[T]]
    ) -> T | HistorySnapshot:
        asked = command.body["readConcern"].get("atClusterTime")
        time = None if asked is None else timestamp_to_time(asked)
        if time is not None and not 0 < operation_time_to_ms(time) <= self._database.wall_ms() + WALL_CLOCK_SKEW_MS_MAX:
            raise CommandRefused("atClusterTime must not be zero, or later than the present", INVALID_OPTIONS)
        try:
            if time is None:
                return await self._take_snapshot(command, database)
            return await find_at(command, database, time)
        except NotFound:
            return HistorySnapshot(MISSING_DATABASE_SNAPSHOT, time or self._times.now())
        except Compacted as error:
            raise snapshot_too_old_error(error) from None

    async def _take_snapshot(self, command: MongoCommand, database: str) -> HistorySnapshot:
        snapshot = await self._database.history.take_snapshot(command.build_step_request(), database)
        while len(snapshot.indexes) > 1 and not await self._store_snapshot(command, database, snapshot):
            snapshot = snapshot._replace(time=snapshot.time + 1)
        return snapshot

    async def _find_state_at(
        self, command: MongoCommand, database: str, time: int
    ) -> HistorySnapshot | tuple[PastTime, int]:
        """Return the snapshot that is stored for `time`, or else a point in the database's history, if it keeps one.

        Transactions must use `_find_snapshot_at` instead: they need log indexes, which a point in history lacks.
        """
        if (stored := await self._load_snapshot(command, database, time)) is not None:
            return stored
        with suppress(Conflict):
            return await self._database.history.resolve_time(command.build_step_request(), database, time), time
        return await self._find_snapshot_at(command, database, time)

    async def _load_snapshot(self, command: MongoCommand, database: str, time: int) -> HistorySnapshot | None:
        record = self._database.record_of(database)
        if record is not None and not record.parts:
            return None
        status = await find_request_status(self._database, command.build_step_request(), database, _snapshot_key(time))
        if status is None:
            return None
        pairs = orjson.loads(status.outcome.data["answer"])
        return HistorySnapshot(tuple([(GroupId(group), Index(index)) for group, index in pairs]), time)

    async def _find_snapshot_at(self, command: MongoCommand, database: str, time: int) -> HistorySnapshot:
        while True:
            if (stored := await self._load_snapshot(command, database, time)) is not None:
                return stored
            snapshot = await self._database.history.snapshot_at(command.build_step_request(), database, time)
            if len(snapshot.indexes) == 1 or await self._store_snapshot(command, database, snapshot):
                return snapshot

    async def _store_snapshot(self, command: MongoCommand, database: str, snapshot: HistorySnapshot) -> bool:
        """Store a snapshot on the primary shard, keyed by its time. Return False if another one has that time."""
        answer, request = orjson.dumps(snapshot.indexes), self._database.build_internal_request(command.request)
        request = request._replace(
            idempotency=Idempotency(
                _snapshot_key(snapshot.time),
                blake2b(answer, digest_size=16).digest(),
                SNAPSHOT_RETENTION_MS,
                owner=command.request.key_owner,
            )
        )
        with suppress(KeyReused):
            await self._database.commit_transaction(request, database, [], [], bytes_max=0, answer=answer)
            return True
        return False


def _snapshot_key(time: int) -> str:
    # The space prevents collisions, because a client's idempotency key cannot contain one.
    return f"snapshot {time}"
