"""Computes the `operationTime` and `$clusterTime` of responses.

A change stream that starts at this time reports every change that the command did not see.

    a write     the time of its last log entry, which is the `clusterTime` of that entry's events
    a read      a time before every write that it may have missed; a stream may repeat writes that it did see
    others      the current time, by this node's clock. The reads of a transaction count here: its commit sets its time

Drivers require a session's later reads to be at least as new as this time, and such reads are linearizable. So
`$clusterTime` only repeats the time, for programs that pass it from one session to another. It is never read back, and
is not signed.
"""

from __future__ import annotations

from struct import Struct
from typing import Final

from bson.int64 import Int64
from bson.timestamp import Timestamp

from raftdoc.database.database import Database
from raftdoc.gateway.protocol.framing import encode_fields
from raftdoc.gateway.request.command import MongoCommand
from raftdoc.limits import NS_PER_MS, REQUEST_TIMEOUT_MS
from raftdoc.statemachine.operation_time import first_operation_time_at, operation_time_to_ms

READ_COMMANDS: Final = frozenset({"find", "aggregate", "count", "distinct", "getMore"})
READ_TIME_CACHE_NS: Final = 10 * NS_PER_MS
"""How long a cached read time is reused. A write through this node invalidates the cache earlier."""
CACHED_DATABASES_MAX: Final = 1024
_TIME_STRUCT: Final = Struct("<Q")
_FIELD_PARTS: Final = encode_fields(
    {
        # Node.js rejects a cluster time without a signature. MongoDB sends this one if it has no access control.
        "$clusterTime": {"clusterTime": Timestamp(1, 1), "signature": {"hash": bytes(20), "keyId": Int64(0)}},
        "operationTime": Timestamp(1, 1),
    }
).split(_TIME_STRUCT.pack(1 << 32 | 1))
"""The BSON of both fields, around the two places of the time."""


class OperationTimes:
    def __init__(self, database: Database) -> None:
        self._database = database
        self._latest = 0
        self._of_reads: dict[str, bytes] = {}
        self._fresh_until_ns = 0

    def begin_read(self, command: MongoCommand) -> None:
        """Record the operation time of a read command outside a transaction. Call this before the command runs."""
        if command.request.consistency == "stale" and (
            applied := self._database.history.local_operation_time(command.database)
        ):
            # The replica may lack writes of any age, so neither the clock nor a cached time is a bound.
            command.time_member = _encode_time_fields(applied + 1)
        elif command.started_ns < self._fresh_until_ns and command.database in self._of_reads:
            command.time_member = self._of_reads[command.database]
        else:
            command.time_member = self._encode_read_time(command)

    def encode_field(self, command: MongoCommand | None) -> bytes:
        """Return the time fields for a command's response, encoded as BSON."""
        if command is not None:
            written = command.request.written
            if written is not None and written.time:
                self._latest, self._fresh_until_ns = written.time, 0
                return _encode_time_fields(written.time)
            if command.time_member:
                return command.time_member
        return _encode_time_fields(self.now())

    def now(self) -> int:
        wall_ms = self._database.wall_ms()
        # Safety: use the last write's time only within the current millisecond. That write's clock may be far ahead,
        # and a stream on another database would wait for it.
        return (self._latest if operation_time_to_ms(self._latest) == wall_ms else first_operation_time_at(wall_ms)) + 1

    def _encode_read_time(self, command: MongoCommand) -> bytes:
        if command.started_ns >= self._fresh_until_ns or len(self._of_reads) >= CACHED_DATABASES_MAX:
            self._of_reads, self._fresh_until_ns = {}, command.started_ns + READ_TIME_CACHE_NS
        # A write gets its time before it commits. If this node has no replica, a write may have been in flight for up
        # to a full timeout.
        in_flight = first_operation_time_at(max(0, self._database.wall_ms() - REQUEST_TIMEOUT_MS))
        time = max(self._database.history.local_operation_time(command.database), in_flight) + 1
        member = _encode_time_fields(time)
        if self._database.record_of(command.database) is not None:
            self._of_reads[command.database] = member
        return member


def _encode_time_fields(time: int) -> bytes:
    return _TIME_STRUCT.pack(time).join(_FIELD_PARTS)


def time_to_timestamp(time: int) -> Timestamp:
    return Timestamp(*divmod(time, 1 << 32))


def timestamp_to_time(timestamp: Timestamp) -> int:
    return timestamp.time << 32 | timestamp.inc
