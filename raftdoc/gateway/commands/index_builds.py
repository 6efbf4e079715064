"""Waits for the index builds of a command, and reports why a build failed."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from raftdoc.database.database import Database
from raftdoc.database.descriptions import IndexStatus
from raftdoc.database.indexes.indexes import REDACTED_FAILURE_MESSAGE
from raftdoc.errors import DeadlineExceeded, DuplicateKey, RaftdocError
from raftdoc.errors.mongo_codes import CANNOT_CREATE_INDEX, QUOTA_EXCEEDED
from raftdoc.gateway.protocol.failures import CommandRefused
from raftdoc.gateway.request.command import MongoCommand
from raftdoc.limits import NS_PER_S
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.geo import INVALID_GEOMETRY, INVALID_GEOMETRY_MESSAGE, OUT_OF_BOUNDS, OUT_OF_BOUNDS_MESSAGE
from raftdoc.query.indexes.hashed import HASHED_ARRAY_ERROR
from raftdoc.query.indexes.ordered import PARALLEL_ARRAYS
from raftdoc.query.indexes.wildcard import WILDCARD_INDEX_ARRAY_ERROR
from raftdoc.statemachine.growth import OVER_QUOTA_WORDS
from raftdoc.statemachine.indexes.records import ERASED_FAILURE_MESSAGE

INDEX_BUILD_ABORTED: Final = 276
ERROR_CODES_BY_FAILURE_TEXT: Final = (
    (": arrays in parallel, at ", PARALLEL_ARRAYS),
    (INVALID_GEOMETRY_MESSAGE, INVALID_GEOMETRY),
    (OUT_OF_BOUNDS_MESSAGE, OUT_OF_BOUNDS),
    (HASHED_ARRAY_ERROR.words, HASHED_ARRAY_ERROR.mongo_code),
    (WILDCARD_INDEX_ARRAY_ERROR.words, WILDCARD_INDEX_ARRAY_ERROR.mongo_code),
    (OVER_QUOTA_WORDS, QUOTA_EXCEEDED),
)
"""Maps a substring of a build's failure message to the error code that a write gets for the same cause."""
BUILD_POLL_S: Final = 0.01
BUILD_POLL_S_MAX: Final = 0.5
BUILD_POLL_SHARE_MIN: Final = 0.01
"""The polling interval is at least this share of the time that the build has taken so far."""


class IndexBuildWaiter:
    """Waits for the builds of a set of indexes on one collection.

    A build may take arbitrarily long, so as long as the client is connected, only `maxTimeMS` limits the wait. When it
    expires, the wait raises DeadlineExceeded and the builds continue.
    """

    def __init__(
        self, database: Database, command: MongoCommand, collection: str, wanted: Sequence[IndexDefinition]
    ) -> None:
        self._database = database
        self._command = command
        self._collection = collection
        self._wanted = wanted

    async def wait_until_finished(self) -> list[IndexStatus | None]:
        """Wait until no index is still building. Return each index's status, or None for a dropped index."""
        command, began_ns = self._command, self._database.now_ns()
        while True:
            listed = await self._database.list_indexes(command.build_step_request(), command.database, self._collection)
            found = [_find_same_index(each, listed) for each in self._wanted]
            building = [each for each in found if each and each.info.definition.state == "building"]
            if not building:
                return found
            now_ns = self._database.now_ns()
            command.restart_timeout(now_ns)
            # Check the deadline here, because a read that completes without waiting does not check it.
            if now_ns >= command.request.deadline_ns:
                name = building[0].info.definition.name
                raise DeadlineExceeded(
                    f"the deadline passed before the index {name} was ready, and its build continues"
                )
            wait_s = _choose_poll_delay_s((now_ns - began_ns) / NS_PER_S, building[0])
            await asyncio.sleep(min(wait_s, (command.request.deadline_ns - now_ns) / NS_PER_S))

    async def wait_until_ready(self, last_request: str | None) -> None:
        """Wait until all the indexes are ready.

        If one fails or is dropped, drop the indexes that have failed or that `last_request` created.

        Raises:
            DuplicateKey, CommandRefused: a build failed, or an index was dropped.
        """
        found = await self.wait_until_finished()
        error = self._find_build_error(found)
        if error is None:
            return
        command = self._command
        for name in [each.info.definition.name for each in found if each is not None]:
            await self._database.drop_failed_index(
                command.build_step_request(), command.database, self._collection, name, last_request
            )
        raise error

    def _find_build_error(self, found: list[IndexStatus | None]) -> RaftdocError | None:
        for wanted, status in zip(self._wanted, found, strict=True):
            if status is None:
                return CommandRefused(
                    f"the index {wanted.name} was dropped before it was ready: by a client, or by another "
                    "createIndexes that saw its build fail",
                    INDEX_BUILD_ABORTED,
                )
        failures = [each.info.failure for each in found if each and each.info.definition.state == "failed"]
        if not failures:
            return None
        # An index stores only its failure message. The command's other indexes quote the message of the one that caused
        # the failure, so the shortest message is the original.
        failure = min(failures, key=len)
        for name in [each.name for each in self._wanted if each.unique]:
            # If the message is hidden from the caller, a duplicate key is the likely cause.
            if f" of the unique index {name} " in failure or failure in (
                REDACTED_FAILURE_MESSAGE,
                ERASED_FAILURE_MESSAGE,
            ):
                return DuplicateKey(failure, index=name)
        return CommandRefused(
            failure, next((code for end, code in ERROR_CODES_BY_FAILURE_TEXT if end in failure), CANNOT_CREATE_INDEX)
        )


def _choose_poll_delay_s(elapsed_s: float, status: IndexStatus) -> float:
    """Return half of a build's estimated remaining time, so that a few polls suffice and the last one is not late."""
    done = status.info.documents_done
    remaining_s = elapsed_s * (status.documents_total - done) / max(1, done)
    # The estimate is too high while a build is starting, and too low while it waits for other builds.
    delay_s = max(min(remaining_s, elapsed_s) / 2, elapsed_s * BUILD_POLL_SHARE_MIN)
    return min(max(delay_s, BUILD_POLL_S), BUILD_POLL_S_MAX)


def _find_same_index(wanted: IndexDefinition, listed: Sequence[IndexStatus]) -> IndexStatus | None:
    """Return the status of the index `wanted`, or None if it was dropped, even if its name was reused."""
    named = [each for each in listed if each.info.definition.name == wanted.name]
    return next((each for each in named if each.info.definition.has_same_entries(wanted)), None)
