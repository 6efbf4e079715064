"""Sends the chunks of a bulk early, if a write to the group has to cross regions.

A chunk may be applied only after the first chunk has registered the idempotency key and, in an ordered bulk, after the
previous chunk has succeeded. Waiting for that would cost a round trip between regions each time. So the chunks are sent
early as FOLLOWING commands, and the state machine checks the condition (`statemachine.documents.chained_chunks`).

This is only a prefetch: if an early chunk has no outcome, the bulk sends it again in order, under the same key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from raftdoc.database.writes.bulk import BYTES_IN_FLIGHT, CHUNKS_IN_FLIGHT
from raftdoc.errors import OutcomeUnknown, RaftdocError
from raftdoc.statemachine.outcome import Outcome


class ChunksAhead:
    """The early chunks of one bulk. The owner must call `settle`, or `cancel` if it is interrupted."""

    def __init__(self, send: Callable[[int], Awaitable[Outcome]], byte_counts: Sequence[int], window_max: int) -> None:
        """`send(position)` sends a chunk on the condition that the previous one is complete."""
        self._send = send
        self._byte_counts = byte_counts
        self._window = self._window_max = window_max
        self._sent: dict[int, asyncio.Task[Outcome | RaftdocError]] = {}

    def send_after(self, position: int) -> None:
        """Fill the window after a chunk that the caller has taken or is about to send.

        The tasks start in the next iteration of the event loop, so they do not overtake that chunk.
        """
        byte_count, started = self._byte_counts[position], 0
        for later in range(position + 1, min(position + 1 + self._window, len(self._byte_counts))):
            byte_count += self._byte_counts[later]
            if byte_count > BYTES_IN_FLIGHT:
                return
            if later not in self._sent:
                self._sent[later] = asyncio.create_task(self._try_send(later, started // CHUNKS_IN_FLIGHT))
                started += 1

    async def take(self, position: int, not_before_ms: int) -> Outcome | RaftdocError | None:
        """Return the outcome of an early chunk, an error if the chunk may have been applied, or else None.

        Without an outcome, the caller has to send the chunk. An outcome from before `not_before_ms`, the log time of
        the first chunk, is ignored, because it may belong to an earlier request with the same key.
        """
        task = self._sent.get(position)
        result = None if task is None else await task
        self._sent.pop(position, None)
        if isinstance(result, RaftdocError) and not _is_rejected(result):
            return result
        if isinstance(result, Outcome) and result.time_ms >= not_before_ms:
            return result
        return None

    def on_chunk_finished(self, *, had_follow_ups: bool) -> None:
        """Forget the early chunks that were rejected, and adjust the window.

        After a rejection, the window restarts from 0 and doubles. So a bulk whose chunks all need follow-up commands
        is not sent twice.
        """
        rejected = [position for position, task in self._sent.items() if task.done() and _is_rejected(task.result())]
        for position in rejected:
            del self._sent[position]
        self._window = 0 if rejected or had_follow_ups else min(self._window_max, 2 * self._window + 1)

    async def settle(self, error: RaftdocError | None = None) -> None:
        """Wait for the chunks that were not taken, because the bulk has stopped. `error` is the reason, if any.

        Raises:
            RaftdocError: one of them may have been applied. That happens if an earlier chunk was applied, but this
                attempt did not learn its outcome.
        """
        results = [await task for task in self._sent.values()]
        self._sent.clear()
        if not all(map(_is_rejected, results)):
            if error is not None and error.outcome == "unknown":
                raise error
            raise OutcomeUnknown("the bulk was interrupted, and later operations may have been applied") from error

    def cancel(self) -> None:
        for task in self._sent.values():
            task.cancel()

    async def _try_send(self, position: int, iteration_count: int) -> Outcome | RaftdocError:
        """Send a chunk after some iterations of the event loop, which encoding a whole window at once would block."""
        for _ in range(iteration_count):
            await asyncio.sleep(0)
        try:
            return await self._send(position)
        except RaftdocError as error:
            return error


def _is_rejected(result: Outcome | RaftdocError) -> bool:
    return isinstance(result, RaftdocError) and result.outcome == "not_applied"
