"""Erases deleted data from this node's files.

A delete only writes a tombstone, and removing a replica only deletes its keys. The documents stay readable in the Raft
log, in spare log segments, in table files and in search indexes until other data happens to replace them. So these
files are rewritten, in rounds:

- A *full* round covers all groups, once in each `erase_interval_ms`. That bounds how long deleted data stays.
- In a cluster with regions, a round covers the replicas that have just left, because a placement promises that data is
  stored only in its regions. That is done after every removal, because a placement can exclude this region later.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Final

from raftdoc.cluster.services import NodeServices
from raftdoc.database.dependencies import NodeSettings, Platform
from raftdoc.database.indexes.claims import ClaimMaintainer
from raftdoc.database.reads.results import QueryResultStore
from raftdoc.database.search_indexes.worker import SearchIndexWorker
from raftdoc.errors import DiskFull
from raftdoc.ids import GroupId
from raftdoc.levels import Feature
from raftdoc.limits import MIB, NS_PER_MS
from raftdoc.node.incarnations import IncarnationManager
from raftdoc.node.maintenance import StorageMaintenance
from raftdoc.routing.pacing import STEP_TIMEOUT_MS, wait_for_event
from raftdoc.statemachine import commands
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.storage.data_directory import ErasureRecord
from raftdoc.storage.keyspace import group_range

log = logging.getLogger("raftdoc.database")

POLL_INTERVAL_S: Final = 0.05
RELOCATE_BYTES: Final = MIB
"""How many bytes of other groups' log entries are copied per poll. The event loop reads them."""
ROUND_PAUSE_S: Final = 5.0
"""Each round starts a new log segment. This pause lets one round cover many replicas of a large move."""
RETRY_PAUSE_S: Final = 60.0
"""The pause after a full round has failed."""
LAG_MS_MAX: Final = 60_000
"""A full round deletes log entries that others may still need. It waits this long, and starts again if they lag."""
LAG_GRACE_DIVISOR: Final = 28
"""A round waits for lagging members for this part of the interval, six hours of a week. Then they need a snapshot."""
CLOCK_CHECK_INTERVAL_MS: Final = 60_000
"""Rounds follow the wall clock, which can jump, so that restarts do not postpone them."""
ALL_KEYS: Final = b"", b"\xff" * 5


class Eraser:
    def __init__(
        self,
        services: NodeServices,
        platform: Platform,
        settings: NodeSettings,
        maintenance: StorageMaintenance,
        incarnations: IncarnationManager,
        search_indexes: SearchIndexWorker,
        claims: ClaimMaintainer,
        results: QueryResultStore,
    ) -> None:
        self._node = services.node
        self._directory = services.directory
        self._router = services.router
        self._attempt = services.background_tasks.suppress_failure
        self._platform = platform
        self._interval_ms = settings.erase_interval_ms
        self._maintenance = maintenance
        self._incarnations = incarnations
        self._search_indexes = search_indexes
        self._claims = claims
        self._results = results
        groups, erased_ms, self._resume = platform.erasure
        self._queued = set(platform.log.departed_groups if groups is None else groups)
        # The phase keeps the nodes of a new cluster from rewriting their files at the same time.
        first_ms = platform.clock.wall_ms() - int(settings.flush_phase * self._interval_ms)
        self._erased_ms = first_ms if erased_ms is None else erased_ms
        self._running: set[GroupId] = set()
        self._has_work = asyncio.Event()

    def on_replicas_removed(self, groups: Collection[GroupId]) -> None:
        if any(node.region for node in self._directory.nodes().values()):
            self._queued.update(groups)
            self._has_work.set()
            # Safety: save before the next cycle writes the tombstones. After those, a restart finds no replica to
            # erase.
            self._save()

    def list_unerased_groups(self) -> list[GroupId]:
        """Return the groups whose data is not erased yet, and those whose replica must still leave this region."""
        return sorted({*self._queued, *self._running, *filter(self._is_excluded, self._node.replicas)})

    async def run(self) -> None:
        """Run the rounds that are due, until cancelled."""
        if self._platform.erasure.erased_ms is None:
            self._save()
        while True:
            # A time in the future was saved under a wrong clock, and must not delay the round by more than an interval.
            left_ms = self._interval_ms - abs(self._node.clock.wall_ms() - self._erased_ms)
            if left_ms > 0 and not self._queued:
                self._has_work.clear()
                await wait_for_event(self._has_work, min(left_ms, CLOCK_CHECK_INTERVAL_MS) * NS_PER_MS)
                continue
            self._running, self._queued = self._queued, set()
            pause_s = ROUND_PAUSE_S
            try:
                if self._running:
                    await self._erase_replicas(sorted(self._running))
                else:
                    await self._erase_all(may_wait=-left_ms < self._interval_ms // LAG_GRACE_DIVISOR)
            except (DiskFull, OSError) as error:
                log.warning("deleted data cannot be erased yet reason=%s", error)
                self._queued |= self._running
                pause_s = ROUND_PAUSE_S if self._running else RETRY_PAUSE_S
            self._running = set()
            self._save()
            await asyncio.sleep(pause_s)

    async def _erase_all(self, *, may_wait: bool) -> None:
        """Run or resume a full round. If `may_wait`, do nothing while a member of a group that this node leads lags."""
        begun_ms, start = self._resume or (self._node.clock.wall_ms(), ALL_KEYS[0])
        self._check_free_space()
        if self._resume is None:
            await self._erase_index_failures()
            applied = await self._maintenance.flush_applied()
            await asyncio.sleep(min(LAG_MS_MAX, self._interval_ms) / 1000)
            if may_wait and any(each.is_leader and each.core.min_match_index() < applied[each] for each in applied):
                return
            await _wait_while(lambda: not self._maintenance.truncate_to(applied))
            await self._rewrite_log()
        self._claims.request_cleanup_passes()
        async for position in self._rewrite_tables([(start, ALL_KEYS[1])]):
            if position is not None:
                self._resume = begun_ms, position
                self._save()
            self._check_free_space()
        self._search_indexes.request_rewrites()
        await _wait_while(self._search_indexes.has_pending_rewrites)
        self._erased_ms, self._resume = begun_ms, None
        log.info("deleted data is erased deleted_before=%s", datetime.fromtimestamp(begun_ms // 1000, UTC).isoformat())

    async def _erase_index_failures(self) -> None:
        """Erase the error messages of failed index builds on this node, because they may quote deleted documents."""
        replicas = [*self._node.replicas.values()] if self._node.level >= Feature.ERASED_FAILURES else []
        for replica in replicas:
            if isinstance(replica.machine, DatabaseMachine) and replica.machine.index_work.has_unerased_failures():
                with self._attempt("erasing the failures of indexes", replica.group):
                    deadline_ns = self._node.clock.now_ns() + STEP_TIMEOUT_MS * NS_PER_MS
                    await self._router.write(replica.group, commands.erase_index_failures(), deadline_ns, has_key=True)
            await asyncio.sleep(0)

    def _check_free_space(self) -> None:
        state_bytes = self._platform.engine.statistics().get("sst_bytes", 0)
        if self._node.health.is_disk_full or not self._maintenance.has_space_to_compact(state_bytes):
            raise DiskFull("there is too little free space to rewrite the files")

    async def _erase_replicas(self, groups: Collection[GroupId]) -> None:
        # The deletion of an incarnation also waits for the replica's tombstone, after which its entries are dead.
        await _wait_while(lambda: self._incarnations.is_removing(groups) or self._node.health.is_disk_full)
        await self._rewrite_log()
        await _wait_while(lambda: self._search_indexes.is_using_removed(groups))
        await self._search_indexes.delete_files_of_removed(groups)
        async for _ in self._rewrite_tables([group_range(group) for group in groups]):
            pass
        # This comes last, because the engine has waited for the queries that were running. After an ordinary move,
        # their cursors stay usable.
        self._results.evict_files_of(set(filter(self._is_excluded, groups)))
        log.info("the data of removed replicas is erased groups=%s", ",".join(map(str, groups)))

    async def _rewrite_log(self) -> None:
        node = self._node
        await self._maintenance.retire_log_segments()
        while self._platform.log.has_retired_segments:
            if not (node.health.is_disk_stalled or node.health.is_disk_full):
                node.relocate_old_entries(RELOCATE_BYTES)
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _rewrite_tables(self, ranges: Sequence[tuple[bytes, bytes]]) -> AsyncIterator[bytes | None]:
        """Run and yield the steps of `Engine.erase`, which never yields an empty key."""
        step = partial(next, self._platform.engine.erase(ranges), b"")
        while (position := await self._node.executors.run_compaction(step)) != b"":
            yield position
            await asyncio.sleep(POLL_INTERVAL_S)

    def _is_excluded(self, group: GroupId) -> bool:
        return self._directory.catalog.is_excluded(group, self._node.node)

    def _save(self) -> None:
        try:
            self._platform.save_erasure(ErasureRecord(self._queued | self._running, self._erased_ms, self._resume))
        except OSError as error:
            log.warning("the progress of the erasure cannot be saved, so a restart would repeat it reason=%s", error)


async def _wait_while(condition: Callable[[], bool]) -> None:
    while condition():  # noqa: ASYNC110  # no one event tells
        await asyncio.sleep(POLL_INTERVAL_S)
