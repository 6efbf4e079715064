"""Sends a bulk to one group in chunks, and returns the results in the order of the items."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from raftdoc.database.bulks.chunks_ahead import ChunksAhead
from raftdoc.database.bulks.earlier_chunks import RecordedChunks, ReplayLookup
from raftdoc.database.bulks.kinds import Bulk
from raftdoc.database.statements.items import BulkItem, BulkResult, R
from raftdoc.database.writes.bulk import (
    CHUNKS_IN_FLIGHT,
    build_bulk_summary,
    check_fits_atomic_command,
    choose_reported_error,
    chunk_key,
    count_steps_before_deferral,
    create_chunk_semaphore,
    follow_up_key,
    split_into_chunks,
)
from raftdoc.database.writes.writes import CommandWriter
from raftdoc.errors import KeyExpired, Moved, RaftdocError, Resharded, Unavailable
from raftdoc.routing.outcomes import KEY_REUSED_MESSAGE
from raftdoc.routing.requests import Request
from raftdoc.statemachine.commands import PreviousChunk
from raftdoc.statemachine.documents.update_steps import BulkMode
from raftdoc.statemachine.outcome import Idempotency, MultiCommandRequest, Outcome
from raftdoc.transport.tasks import ensure_task


class GroupBulks:
    def __init__(self, writes: CommandWriter, find_replay: ReplayLookup) -> None:
        self._find_replay = find_replay
        self._writes = writes

    async def write(self, request: Request, bulk: Bulk[Any, R]) -> BulkResult[R]:
        """Write the items and return their results. An error of a chunk becomes the result of each of its items.

        Raises:
            RaftdocError: an atomic bulk was rejected, or no chunk has an outcome.
        """
        items = bulk.items
        if bulk.mode == BulkMode.UNORDERED and len(items) == 1 and request.idempotency is None:
            # Otherwise the leader would mistake it for the last chunk of another bulk, and make it wait for that bulk.
            bulk = replace(bulk, mode=BulkMode.ORDERED)
        job = _BulkJob(self._writes, request, bulk)
        if bulk.mode == BulkMode.ATOMIC:
            check_fits_atomic_command(bulk.byte_counts(items))
            return _combine_chunk_results([await job.send_chunk(0, items)])
        chunks = split_into_chunks(items, bulk.byte_counts(items))
        if bulk.is_resumable or len(chunks) > 1:
            job.whole = build_bulk_summary(len(chunks), len(items), bulk.mode)
        if bulk.is_resumable and len(items) > 1:
            await job.earlier.load(self._find_replay, request, len(chunks))
        return _combine_chunk_results(await job.send_all(chunks))


class _ChunkResult(NamedTuple):
    """The result of a chunk."""

    results: list[Any]
    outcome: Outcome | None
    """The outcome of the chunk's last successful command, or None if its first command failed."""
    error: RaftdocError | None = None
    """The error that ended the chunk early."""


class _BulkJob:
    def __init__(self, writes: CommandWriter, request: Request, bulk: Bulk[Any, Any]) -> None:
        self._writes = writes
        self._request = request
        self._bulk = bulk
        self.whole: MultiCommandRequest | None = None
        self.earlier = RecordedChunks(request, bulk.database, bulk.collection)
        self._window_factor = 1
        self._is_sequential = bulk.mode.is_ordered
        """Whether each chunk has to be complete before the next one is applied."""
        self._ahead: ChunksAhead | None = None
        self._first_ms = 0
        """The log time of the first chunk."""

    async def send_all(self, chunks: list[Sequence[Any]]) -> list[_ChunkResult]:
        bulk = self._bulk
        send = self._send_sequentially if bulk.mode.is_ordered else self._send_concurrently
        if len(chunks) > 1:
            self._window_factor = self._writes.window_factor(self._request, bulk.database)
            # Send chunks that share documents in order. One that takes several commands could otherwise be overtaken,
            # and applications expect the last write to win.
            self._is_sequential = bulk.mode.is_ordered or (bulk.is_resumable and _has_overlapping_chunks(chunks))
        key = self._request.idempotency
        if self._window_factor == 1 or (key is None and not self._is_sequential):
            return await send(chunks)
        # The state machine chains the chunks by their idempotency records, so they need a key.
        request = self._request
        self._request = request._replace(idempotency=key or self._writes.new_idempotency_key(request, bulk.database))
        sizes = [sum(bulk.byte_counts(chunk)) for chunk in chunks]
        self._ahead = ChunksAhead(partial(self._send_ahead, chunks), sizes, CHUNKS_IN_FLIGHT * self._window_factor)
        try:
            sent = await send(chunks)
        except RaftdocError as error:
            await self._ahead.settle(error)
            raise
        else:
            await self._ahead.settle(sent[-1].error)
            return sent
        finally:
            self._ahead.cancel()
            self._request = request

    async def _send_ahead(self, chunks: list[Sequence[Any]], position: int) -> Outcome:
        request, bulk = self._request, self._bulk
        request.check_not_cancelled()
        previous = chunk_key(request.idempotency, position - 1)
        assert previous is not None
        after = PreviousChunk(previous.key, len(chunks[position - 1]), bulk.mode)
        key = chunk_key(request.idempotency, position)
        return await bulk.send_chunk(self._writes, request, chunks[position], key, after)

    async def send_chunk(self, position: int, chunk: Sequence[Any]) -> _ChunkResult:
        """Write a chunk. It takes follow-up commands if it reads or writes more than one command may."""
        key, ahead, early = chunk_key(self._request.idempotency, position, self.whole), self._ahead, None
        if ahead is not None:
            early = await ahead.take(position, self._first_ms)
            if (self._is_sequential or not position) and not self.earlier.has_outcome(key):
                ahead.send_after(position)
        results, outcome = await self._send_command(chunk, key, early)
        if not position:
            self._first_ms = outcome.time_ms
        number = 0
        while self._bulk.is_resumable and (done := count_steps_before_deferral(results)) is not None:
            number += 1
            try:
                more, last = await self._send_command(
                    chunk[done:], follow_up_key(self._request.idempotency, position, number)
                )
            except RaftdocError as error:
                # Stop even if the node was only busy, because a retry of the bulk must use this key before the next
                # one.
                return _ChunkResult(
                    results[:done] + self._bulk.build_failed_results(error, len(chunk) - done), outcome, error
                )
            results, outcome = results[:done] + more, last._replace(replayed=outcome.replayed and last.replayed)
        if ahead is not None:
            ahead.on_chunk_finished(had_follow_ups=number > 0)
        return _ChunkResult(results, outcome)

    async def _send_command(
        self, chunk: Sequence[Any], key: Idempotency | None, early: Outcome | RaftdocError | None = None
    ) -> tuple[list[Any], Outcome]:
        """Send a command, unless `early`, from `ChunksAhead.take`, is its outcome. Return its results and outcome."""
        bulk = self._bulk
        if isinstance(early, Outcome):
            outcome = early
        else:
            try:
                self._request.check_not_cancelled()
                outcome = await self.earlier.replay_or_send(
                    key, partial(bulk.send_chunk, self._writes, self._request, chunk, key)
                )
            except RaftdocError as error:
                if early is not None and error.outcome == "not_applied":
                    # This attempt had no effect, but the early one may have.
                    raise early from error
                raise
        results = bulk.decode_results(outcome)
        if (
            outcome.replayed
            and len(results) != len(chunk)
            and (bulk.mode == BulkMode.UNORDERED or not bulk.is_resumable)
        ):
            # The record is for other documents: the collection was recreated, and is divided differently among the
            # shards.
            raise KeyExpired(KEY_REUSED_MESSAGE)
        return results, outcome

    async def _try_send_chunk(self, position: int, chunk: Sequence[Any]) -> _ChunkResult:
        """Like `send_chunk`, but an error becomes the result of every item of the chunk."""
        try:
            return await self.send_chunk(position, chunk)
        except RaftdocError as error:
            return _ChunkResult(self._bulk.build_failed_results(error, len(chunk)), None, error)

    async def _send_sequentially(self, chunks: list[Sequence[Any]]) -> list[_ChunkResult]:
        sent = []
        for position, chunk in enumerate(chunks):
            sent.append(await self._try_send_chunk(position, chunk))
            if not self._bulk.mode.should_continue(sent[-1].results[-1].code):
                break
        return sent

    async def _send_concurrently(self, chunks: list[Sequence[Any]]) -> list[_ChunkResult]:
        sizes = (sum(self._bulk.byte_counts(chunk)) for chunk in chunks)
        slots = asyncio.Lock() if self._is_sequential else create_chunk_semaphore(sizes, self._window_factor)
        # The id keys of the chunks that a retry, or a delayed command, may still apply.
        undecided: set[bytes] = set()

        def track(chunk: Sequence[Any], result: _ChunkResult) -> _ChunkResult:
            # A group that no longer has the documents rejects the later chunks too, or replays them.
            error = result.error
            if self._is_sequential and error and error.retryable and not isinstance(error, Moved | Resharded):
                undecided.update(item.step[1] for item in chunk)
            return result

        async def send_with_slot(position: int, chunk: Sequence[Any]) -> _ChunkResult:
            # All tasks start in the same event loop iteration, so each encodes its chunk only once it has a slot.
            async with slots:
                # Safety: a chunk must not overtake an undecided one for the same document. With chunks sent ahead, any
                # chunk can release the next one.
                if undecided and (self._ahead is not None or any(item.step[1] in undecided for item in chunk)):
                    error = Unavailable("an earlier line that may have the same _id has failed: send the bulk again")
                    return track(chunk, _ChunkResult(self._bulk.build_failed_results(error, len(chunk)), None, error))
                return track(chunk, await self._try_send_chunk(position, chunk))

        # The first command registers the key and describes the whole request, so the others wait for it.
        first = [] if self._request.idempotency is None else [track(chunks[0], await self.send_chunk(0, chunks[0]))]
        await ensure_task()
        async with asyncio.TaskGroup() as tasks:
            rest = list(enumerate(chunks))[len(first) :]
            sent = [tasks.create_task(send_with_slot(position, chunk)) for position, chunk in rest]
        return first + [task.result() for task in sent]


def _has_overlapping_chunks(chunks: list[Sequence[BulkItem]]) -> bool:
    """Return whether two chunks name the same document."""
    seen: set[bytes] = set()
    for chunk in chunks:
        id_keys = [item.step[1] for item in chunk]
        if not seen.isdisjoint(id_keys):
            return True
        seen.update(id_keys)
    return False


def _combine_chunk_results(sent: list[_ChunkResult]) -> BulkResult[Any]:
    """Return the results of all chunks.

    If no chunk has an outcome, raise the error that `choose_reported_error` picks.
    """
    outcomes = [chunk.outcome for chunk in sent if chunk.outcome is not None]
    if not outcomes:
        raise choose_reported_error([chunk.error for chunk in sent if chunk.error is not None])
    return BulkResult(
        [result for chunk in sent for result in chunk.results],
        all(chunk.error is None and chunk.outcome is not None and chunk.outcome.replayed for chunk in sent),
        min(outcome.time_ms for outcome in outcomes),
    )
