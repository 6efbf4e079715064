"""Bounds restart time, log space and memory by flushing the state and then truncating the log below it.

A flush runs in a thread. Whatever was applied when it started is durable when it ends, and only then may the log be
truncated up to that point. Entries are retained for lagging members, as reported by the leader, and for members that
are receiving a snapshot. When the log is over its budget, entries are no longer retained for lagging members, which
then need a snapshot.

Deletions slow scans down and occupy disk space until they are flushed and compacted. So they can start a flush too,
even on a node that gets no other writes. The collections that have lost much data are then compacted.

Source: persistence rule P8 of docs/internals/consensus.md.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import TypeVar

from raftdoc.errors import DiskFailed, DiskFull, Fatal
from raftdoc.ids import Index
from raftdoc.limits import (
    FLUSH_APPLIED_BYTES,
    FLUSH_DELETION_WEIGHT,
    FLUSH_KEYS,
    FLUSH_PRECOMPUTED_DIVISOR,
    KIB,
    LOG_CACHE_BYTES,
    MIB,
    NS_PER_S,
)
from raftdoc.node.node import Node
from raftdoc.node.replica import Replica
from raftdoc.storage.engine import Engine
from raftdoc.storage.log.log import LogRecord, SharedLog

log = logging.getLogger("raftdoc.node")

T = TypeVar("T")

RELOCATE_BYTES = 3 * MIB
"""How many bytes of lagging groups' live entries each flush rewrites at the head of the log.

Live entries fill at most a quarter of their segments, so this frees 12 MiB. That must exceed the log's growth: 8 MiB
between two flushes, plus the rewritten entries.
"""

COMPACTION_FREE_BYTES_MIN = 1024 * MIB
"""With less free space than this, deleted bytes do not trigger a flush.

The compaction that follows a flush first copies the remaining data, so it would fill the disk while an operator is
deleting documents to free space.
"""

REWRITE_BYTES_PER_S = 4 * MIB
"""Rate limit for flushes triggered by deleted bytes, whose compaction can rewrite the whole state.

After such a flush, the next one waits for as long as rewriting the state takes at this rate.
"""

REWRITE_EXEMPT_RATIO = 4
"""The rate limit does not apply if the state is at most this many times the size of the deleted bytes."""

DELETIONS_SETTLED_NS = NS_PER_S
"""On a full disk, deletions are flushed once no further deletion has arrived for this long.

Their space is reclaimed only after a flush, and no other writes would trigger one. Compacting earlier would copy data
that is about to be deleted.
"""

LINGERING_DELETIONS_MIN = 1000
LINGERING_FREED_BYTES_MIN = MIB
"""This many unflushed deletions, or deleted bytes, are flushed after a delay, even if nothing else is written.

Skipping fewer tombstones costs a query less than the rest of its work.
"""

LINGER_BYTES_PER_S = 64 * KIB
LINGER_S_MIN, LINGER_S_MAX = 2, 15 * 60
"""The delay is the time to rewrite the state at this rate, within these bounds.

The compaction after such a flush can rewrite a small state completely. The delay keeps that cost negligible on a node
with few writes. A busy node flushes earlier for other reasons, and so does no additional work.
"""

OVER_BUDGET_FLUSH_FACTOR = 4
"""While the log is over its budget, the state is flushed this many times more often, to allow truncating the log."""


class StorageMaintenance:
    """Driven by the ticker. At most one flush or log release runs at a time, in a dedicated thread."""

    def __init__(
        self,
        node: Node,
        log: SharedLog,
        engine: Engine,
        on_fatal: Callable[[BaseException], None],
        *,
        flush_bytes: int = FLUSH_APPLIED_BYTES,
        flush_keys: int = FLUSH_KEYS,
        cache_bytes_max: int = LOG_CACHE_BYTES,
        phase: float = 0.0,
    ) -> None:
        """`phase`, from 0 to 1, is the fraction of the first flush interval that counts as already elapsed.

        Replicas apply the same bytes at the same rate. Different phases keep them from flushing and compacting at the
        same time, so a quorum stays fast.
        """
        self._node = node
        self._log = log
        self._engine = engine
        self._on_fatal = on_fatal
        self._executor = ThreadPoolExecutor(1, thread_name_prefix="maintenance")
        self._running: asyncio.Future[None] | None = None
        self._compacting: asyncio.Future[None] | None = None
        self._flush_bytes = flush_bytes
        self._flushed_bytes = self._flushed_freed_bytes = -int(flush_bytes * phase)
        self._freed_at_ns: int | None = None
        self._flush_keys = flush_keys
        self._flushed_keys = -int(flush_keys * phase)
        self._flushed_precomputed_count = 0
        self._cache_bytes_max = cache_bytes_max
        self._deletion_count = 0
        self._deletions_due_ns: int | None = None
        """On a full disk: when to flush, if the number of unflushed deletions stays at `_deletion_count`."""
        self._lingering: tuple[int, int] | None = None
        """Since when deletions have been waiting for a flush or a compaction, and the size of the state then."""

    def tick(self) -> None:
        """Start a flush if enough was applied since the last one, or release log segments if any are unused.

        Segments that a flush makes obsolete can be released only once the truncation records are durable, a few ticks
        later.
        """
        self._shrink_log_caches()
        if self._running is not None:
            return
        applied_bytes = int(self._node.metrics.applied_bytes.value)
        deletions = self._engine.unflushed_deletion_count()
        unflushed_keys = self._engine.unflushed_key_count() + (FLUSH_DELETION_WEIGHT - 1) * deletions
        frees_much = self._should_compact_deletions()
        is_wanted = self._have_deletions_settled(deletions) or self._node.flushes_wanted
        has_lingered = self._have_deletions_lingered(deletions)
        if frees_much or is_wanted or has_lingered or self._is_flush_due(applied_bytes, unflushed_keys):
            self._node.flushes_wanted = max(0, self._node.flushes_wanted - 1)
            # If the flush fails, the next one starts after the same amount again.
            self._flushed_bytes, self._flushed_keys = applied_bytes, unflushed_keys
            self._flushed_precomputed_count = self._engine.precomputed_key_count
            if frees_much:
                self._freed_at_ns = self._node.clock.now_ns()
            self._flushed_freed_bytes, self._lingering = self._engine.freed_bytes, None
            self._start(self._flush_and_truncate)
            if has_lingered and (self._compacting is None or self._compacting.done()):
                self._compacting = asyncio.ensure_future(self._run_guarded(self._compact_shrunk_ranges))
        elif self._log.has_releasable_segments():
            self._start(self._release_log_segments)

    def _start(self, work: Callable[[], Coroutine[None, None, None]]) -> None:
        async def run() -> None:
            try:
                await self._run_guarded(work)
            finally:
                self._running = None

        self._running = asyncio.ensure_future(run())

    def _is_flush_due(self, applied_bytes: int, unflushed_keys: int) -> bool:
        """Return whether a restart would have to replay too many bytes or too many key changes."""
        flush_bytes = self._flush_bytes // OVER_BUDGET_FLUSH_FACTOR if self._log.is_over_budget() else self._flush_bytes
        is_long = applied_bytes - self._flushed_bytes >= flush_bytes
        precomputed = self._engine.precomputed_key_count - self._flushed_precomputed_count
        key_count = unflushed_keys - self._flushed_keys - precomputed + precomputed // FLUSH_PRECOMPUTED_DIVISOR
        return is_long or key_count >= self._flush_keys

    def _have_deletions_settled(self, count: int) -> bool:
        """Return True once after each series of deletions on a full disk."""
        if not self._node.health.is_disk_full:
            self._deletion_count, self._deletions_due_ns = 0, None
            return False
        now_ns = self._node.clock.now_ns()
        if count != self._deletion_count:
            self._deletion_count, self._deletions_due_ns = count, now_ns + DELETIONS_SETTLED_NS if count else None
        if self._deletions_due_ns is None or now_ns < self._deletions_due_ns:
            return False
        self._deletions_due_ns = None
        return True

    def _have_deletions_lingered(self, count: int) -> bool:
        """Return whether unflushed deletions or shrunk ranges have waited long enough, and the disk has space."""
        shrunk = self._engine.shrunk_ranges.due
        # The phase of the first interval makes `_flushed_freed_bytes` negative.
        freed_bytes = self._engine.freed_bytes - max(0, self._flushed_freed_bytes)
        if count < LINGERING_DELETIONS_MIN and freed_bytes < LINGERING_FREED_BYTES_MIN and not shrunk:
            self._lingering = None
            return False
        now_ns = self._node.clock.now_ns()
        if self._lingering is None:
            self._lingering = now_ns, self._engine.statistics().get("sst_bytes", 0)
        since_ns, state_bytes = self._lingering
        delay_s = max(min(state_bytes // LINGER_BYTES_PER_S, LINGER_S_MAX), state_bytes // REWRITE_BYTES_PER_S)
        is_exempt = sum(shrunk.values()) * REWRITE_EXEMPT_RATIO >= state_bytes
        if now_ns - since_ns < max(LINGER_S_MIN, 0 if is_exempt else delay_s) * NS_PER_S:
            return False
        self._lingering = None
        return self.has_space_to_compact(state_bytes)

    def has_space_to_compact(self, state_bytes: int) -> bool:
        return self._log.free_bytes >= min(2 * state_bytes, COMPACTION_FREE_BYTES_MIN)

    async def _compact_shrunk_ranges(self) -> None:
        """Compact one range at a time, because a node that stops has to wait for the running compaction."""
        for key_range in self._engine.shrunk_ranges.take_due():
            if self._node.is_closed:
                return
            # Use the thread for compactions, because flushes must continue meanwhile.
            await self._node.executors.run_compaction(partial(self._engine.compact, [key_range]))

    def _should_compact_deletions(self) -> bool:
        """Return whether many deleted bytes are slowing down scans, and the node can afford to compact them now."""
        freed_bytes = self._engine.freed_bytes - self._flushed_freed_bytes
        if freed_bytes < self._flush_bytes or self._log.free_bytes < COMPACTION_FREE_BYTES_MIN:
            return False
        state_bytes = self._engine.statistics().get("sst_bytes", 0)
        if self._freed_at_ns is None or freed_bytes * REWRITE_EXEMPT_RATIO >= state_bytes:
            return True
        return self._node.clock.now_ns() - self._freed_at_ns >= state_bytes * NS_PER_S // REWRITE_BYTES_PER_S

    def _shrink_log_caches(self) -> None:
        """Keep the cached log entries of all groups within the budget, by shrinking the largest caches."""
        # Parked replicas have already dropped their cached entries.
        replicas = self._node.awake_replicas.values()
        if sum([replica.core.log.cached_bytes for replica in replicas]) <= self._cache_bytes_max:
            return
        logs = [(replica.core.log.cached_bytes, replica) for replica in replicas]
        left, holder_count = self._cache_bytes_max // 2, len(logs)
        for byte_count, replica in sorted(logs, key=lambda log: log[0]):
            share = left // holder_count
            if byte_count > share:
                replica.core.shrink_log_cache(share)
            left -= min(byte_count, share)
            holder_count -= 1

    def flush(self) -> asyncio.Future[None]:
        """Make the current state of the engine durable. Fails with DiskFull or DiskFailed."""
        return asyncio.ensure_future(self._flush_engine())

    async def retire_log_segments(self) -> None:
        """See `SharedLog.retire_segments`.

        Raises:
            DiskFull: nothing was retired.
        """
        try:
            is_retired = await self._run_in_thread(self._log.retire_segments)
        except OSError as error:
            raise DiskFailed(f"the spare segments of the log could not be replaced: {error}") from error
        if not is_retired:
            raise DiskFull("there is no space for a new segment of the log")

    async def _flush_engine(self) -> None:
        try:
            await self._run_in_thread(self._engine.flush)
        except OSError as error:
            raise DiskFailed(f"flushing the state failed: {error}") from error
        self._node.metrics.flushes.value += 1

    async def flush_applied(self) -> dict[Replica, Index]:
        """Flush the state, and return the applied indexes that are durable now. Raises like `flush`."""
        applied = self._applied_indexes()
        await self._flush_engine()
        self._flushed_keys = 0
        return applied

    def truncate_to(self, applied: Mapping[Replica, Index]) -> bool:
        """Truncate the logs up to a result of `flush_applied`, even if members lag. Return whether that is done.

        Call it again until it is: the log changes with the next cycle, and snapshots in progress retain entries.
        """
        is_done = True
        for replica, index in applied.items():
            if self._node.is_hosting(replica) and (stored := self._log.group(replica.group)) is not None:
                replica.durable_applied_index = max(replica.durable_applied_index, index)
                if stored.compacted_index < index:
                    self._truncate(replica, index, is_over_budget=False)
                    is_done = False
        return is_done

    async def _flush_and_truncate(self) -> None:
        self._truncate_all(await self.flush_applied())
        self._node.relocate_old_entries(RELOCATE_BYTES)
        await self._release_log_segments()

    def _applied_indexes(self) -> dict[Replica, Index]:
        """Return the applied index of each replica, except for the parked ones that have no log left to truncate."""
        return {
            replica: replica.machine.applied_index
            for replica in self._node.replicas.values()
            if not (replica.is_parked and replica.core.log.compacted_index == replica.machine.applied_index)
        }

    async def _release_log_segments(self) -> None:
        await self._run_in_thread(self._log.release_segments)

    async def _run_guarded(self, work: Callable[[], Coroutine[None, None, None]]) -> None:
        try:
            await work()
        except DiskFull as error:
            # Nothing is lost: the log keeps the entries that the state could not flush.
            log.warning("the state could not be flushed or compacted detail=%s", error)
        except Fatal as error:
            self._on_fatal(error)
        except OSError as error:
            self._on_fatal(DiskFailed(f"the log could not be released: {error}"))

    def _truncate_all(self, applied: Mapping[Replica, Index]) -> None:
        """Truncate the logs of all groups. `applied` holds the durably applied index of each replica.

        Safety: if a replica was removed in the meantime, its durable index says nothing about the replica that replaced
        it.
        """
        left = self._log.groups_over_budget()
        for replica, index in applied.items():
            if self._node.is_hosting(replica):
                durable = replica.durable_applied_index = max(replica.durable_applied_index, index)
                if replica.is_leader:
                    self._node.broadcast_match_index(replica)
                is_over_budget = replica.group in left
                last = durable if is_over_budget else min(durable, replica.matched_everywhere)
                self._truncate(replica, last, is_over_budget=is_over_budget)

    def _truncate(self, replica: Replica, index: Index, *, is_over_budget: bool) -> None:
        """Delete the log entries up to a durably applied index, except those that a snapshot in progress needs."""
        core = replica.core
        # No write needs a read replica, so a slow one must not fill the leader's disk. It gets another snapshot later.
        ignored = core.read_replicas if is_over_budget else frozenset()
        floor = self._node.snapshots.log_retention_index(replica.group, ignored)
        if floor is not None:
            index = min(index, floor)
        if index > core.log.compacted_index and core.may_compact(self._node.clock.now_ns()):
            term, configuration = core.log.term_at(index), core.configuration_at(index)
            core.compact(index)
            self._node.queue_log_record(LogRecord(replica.group, compacted=(index, term), configuration=configuration))

    async def _run_in_thread(self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._executor, work)

    async def close(self, *, is_flushing: bool = True) -> None:
        """Wait for running work, then flush once more if there is space.

        The flush leaves the next start little to replay.
        """
        if self._running is not None:
            await self._running
        if self._compacting is not None:
            # A node that stops cancels a compaction that has not begun.
            await asyncio.wait([self._compacting])
        if is_flushing:
            with suppress(DiskFull):
                await self._run_in_thread(self._engine.flush)
        self._executor.shutdown()
