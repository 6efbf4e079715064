"""Keeps the search indexes of all replicas on this node up to date. It is the only user of the segment store.

An index enters the queue when an applied entry creates it or changes its collection. From there it moves to the running
set if a job is due, or to the deferred set if a job will be due later. An index without pending work is in none of the
three, so it costs nothing.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftdoc.cluster.services import NodeServices
from raftdoc.database.search_indexes.builder import FLUSH_ROWS, JobKind, JobSteps, SearchIndexBuilder
from raftdoc.database.search_indexes.inventory import LocatedSearchIndex, SearchIndexInventory, search_indexes_of
from raftdoc.ids import GroupId, Index
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.node.replica import Replica
from raftdoc.platform.extras import format_extra_hint
from raftdoc.platform.threads import wait_despite_cancellation
from raftdoc.query.search_indexes.library import SearchLibrary
from raftdoc.query.search_indexes.marks import WriteMark
from raftdoc.query.search_indexes.view import LocalSearchIndex
from raftdoc.routing.pacing import wait_for_event
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.reader import DatabaseReader
from raftdoc.storage.segments import SegmentStore

log = logging.getLogger("raftdoc.database")

TASK_DESCRIPTION: Final = "building a search index"
ROUND_INTERVAL_S: Final = 0.25
BUILD_CPU_FRACTION: Final = 0.25
"""The fraction of time that builds may use while clients are writing and no read is waiting for a build."""
JOBS_MAX: Final = 4
MERGES_MAX: Final = 2
"""The maximum number of merges among a node's running jobs. Merges are slow, and must leave slots free for flushes."""
VISITS_PER_ROUND: Final = 64
"""The number of indexes that one round takes from the queue. After a restart all indexes are queued, and must not block
the event loop.
"""
THROTTLE_NS_MAX: Final = 500 * NS_PER_MS
THROTTLE_POLL_NS: Final = 25 * NS_PER_MS
"""How often a throttled builder checks whether a read has started to wait for it."""
RETRY_AFTER_NS: Final = 5 * NS_PER_S
REPLAY_GRACE_NS: Final = 60 * NS_PER_S
"""Unknown files are kept for this long after a restart, because their index may be created by log entries that are yet
to be replayed.
"""


class SearchIndexJob(NamedTuple):
    steps: JobSteps
    reader: DatabaseReader

    def close(self) -> None:
        self.steps.close()
        self.reader.close()


@dataclass(slots=True)
class SearchIndexBuildState:
    builder: SearchIndexBuilder
    replay_index: Index
    """The last index of the log when the worker first saw this search index."""
    jobs: dict[JobKind, SearchIndexJob] = field(default_factory=dict)
    retry_at_ns: int = 0

    def should_wait_for_replay(self, replica: Replica) -> bool:
        """Return whether a repair would drop rows that the rest of the log replay will make valid again."""
        index = self.builder.index
        is_replayed = replica.machine.applied_index >= min(self.replay_index, replica.core.last_index)
        return index.generation is None and not (is_replayed or index.is_awaited or self.jobs)

    def close(self) -> None:
        while self.jobs:
            self.jobs.popitem()[1].close()


class SearchIndexWorker:
    def __init__(
        self,
        services: NodeServices,
        libraries: Mapping[str, Callable[[], SearchLibrary]],
        store: SegmentStore | None,
        bytes_max: int,
        step_rows: int,
    ) -> None:
        """`bytes_max` limits the total memory of all jobs."""
        self._job_bytes_max = bytes_max // JOBS_MAX
        self._step_rows = step_rows
        self._node = services.node
        self._now_ns = services.node.clock.now_ns
        self._libraries = libraries
        self._loaded: dict[str, SearchLibrary] = {}
        self._store = store
        self._background_tasks = services.background_tasks
        self._building: dict[LocalSearchIndex, SearchIndexBuildState] = {}
        self._has_leftovers = True
        self._tidy_from_ns = self._now_ns() + REPLAY_GRACE_NS
        self._inventory = SearchIndexInventory(services.node.replicas)
        self._queue: OrderedDict[LocalSearchIndex, None] = OrderedDict()
        self._running: dict[LocalSearchIndex, SearchIndexBuildState] = {}
        """The indexes that have a job in progress."""
        self._deferred: dict[LocalSearchIndex, None] = {}
        self._requeue_ns = 0
        """When the deferred indexes are moved back to the queue."""
        self._has_news = asyncio.Event()
        self._has_writes = False

    @property
    def old_indexes(self) -> Mapping[LocalSearchIndex, LocatedSearchIndex]:
        """The indexes that have an old analysis."""
        return self._inventory.old_indexes

    def on_applied(self, replica: Replica, machine: DatabaseMachine) -> None:
        """Record what has changed.

        Wake the worker if an index is new, or if clients are reading one with a large delta.
        """
        self._has_writes |= machine.index_work.has_search_indexes
        names = machine.summary.take_changed_search_indexed()
        if names or self._inventory.is_outdated(replica):
            self._inventory.mark_changed(replica.group, names)
        for name in names:
            if any(_is_urgent(index, found) for index, found in search_indexes_of(replica, name).items()):
                self._has_news.set()

    def on_replica_removed(self, group: GroupId) -> None:
        """Record that a group's replica has been removed from this node."""
        self._inventory.mark_changed(group)

    def is_using_removed(self, groups: Collection[GroupId]) -> bool:
        """Return whether one of these groups has left this node, but the work for its indexes has not stopped yet."""
        return not {found.group for found in self._inventory.indexes.values()}.isdisjoint(self._list_removed(groups))

    async def delete_files_of_removed(self, groups: Collection[GroupId]) -> None:
        """Delete the files of those groups that are not on this node. Raises OSError if the disk fails."""
        if self._store is not None:
            run = self._node.executors.run_search_index_build
            await wait_despite_cancellation(run(self._store.remove_groups, self._list_removed(groups)))

    def request_rewrites(self) -> None:
        """Have all segments rewritten that contain deleted or changed documents."""
        for index, building in self._building.items():
            building.builder.request_rewrites()
            self._queue[index] = None

    def has_pending_rewrites(self) -> bool:
        """Return whether `request_rewrites` has work left. An index that cannot be built does it when it recovers."""
        return any(
            not index.failure and building.builder.list_pending_rewrites(index.generation)
            for index, building in self._building.items()
        )

    def _list_removed(self, groups: Collection[GroupId]) -> list[GroupId]:
        return [group for group in groups if group not in self._node.replicas]

    async def run(self) -> None:
        """Run one step of each job per round, until cancelled."""
        for group in self._node.replicas:
            self._inventory.mark_changed(group)
        try:
            while True:
                self._has_news.clear()
                if await self._run_round():
                    continue
                if self._queue:
                    await asyncio.sleep(0)
                    continue
                await wait_for_event(self._has_news, int(ROUND_INTERVAL_S * NS_PER_S))
                self._requeue_ns = 0
        finally:
            for building in self._building.values():
                building.close()

    async def _run_round(self) -> bool:
        """Run one round, and return whether any job ran a step."""
        changed, gone = self._inventory.refresh()
        for index in gone:
            self._stop_index(index)
        self._queue.update(dict.fromkeys(changed))
        if (now_ns := self._now_ns()) >= self._requeue_ns:
            self._requeue_ns = now_ns + int(ROUND_INTERVAL_S * NS_PER_S)
            self._queue.update(self._deferred)
            self._deferred.clear()
        await self._delete_orphaned_files()
        has_worked = False
        for index in list(self._running):
            has_worked |= await self._visit_index(index)
        for _ in range(min(len(self._queue), VISITS_PER_ROUND)):
            if len(self._running_jobs()) >= JOBS_MAX:
                break
            index, _ = self._queue.popitem(last=False)
            if index not in self._running:
                has_worked |= await self._visit_index(index)
        return has_worked

    async def _visit_index(self, index: LocalSearchIndex) -> bool:
        """Advance an index's jobs, and decide when to visit it next. Return whether any job ran a step."""
        found = self._inventory.indexes[index]
        building = self._building.get(index) or await self._start_building(index, found)
        if building is None:
            return False
        has_worked = building.retry_at_ns <= self._now_ns() and await self._try_advance_jobs(building, found)
        if building.jobs:
            self._running[index] = building
            return has_worked
        self._running.pop(index, None)
        if has_worked:
            self._queue[index] = None
        elif not building.builder.is_up_to_date(found.mark):
            # `found` may be outdated, but in that case the next refresh queues the index again.
            self._deferred[index] = None
        return has_worked

    def _running_jobs(self) -> list[JobKind]:
        return [kind for building in self._running.values() for kind in building.jobs]

    def _stop_index(self, index: LocalSearchIndex) -> None:
        """Stop the work for an index that was dropped, or whose replica was removed or replaced by a snapshot."""
        if (building := self._building.pop(index, None)) is not None:
            building.close()
        for indexes in (self._queue, self._running, self._deferred):
            indexes.pop(index, None)
        index.generation, index.failure = None, "the index was dropped or has moved: try again"
        self._has_leftovers = True

    async def _delete_orphaned_files(self) -> None:
        """Delete the files of indexes that this node no longer has."""
        if self._store is None or not self._has_leftovers or self._now_ns() < self._tidy_from_ns:
            return
        self._has_leftovers = False
        names = {found.folder_name for found in self._inventory.indexes.values()}
        try:
            await wait_despite_cancellation(self._node.executors.run_search_index_build(self._store.keep_only, names))
        except OSError as error:
            log.warning("could not delete the files of a dropped search index reason=%s", error)

    async def _load_library(self, name: str) -> SearchLibrary | None:
        if name in self._libraries and name not in self._loaded:
            try:
                self._loaded[name] = await wait_despite_cancellation(
                    self._node.executors.run_search_index_build(self._libraries[name])
                )
            except ImportError as error:
                log.error("could not load a search library name=%s reason=%s", name, error)
                self._libraries = {other: load for other, load in self._libraries.items() if other != name}
        return self._loaded.get(name)

    async def _start_building(self, index: LocalSearchIndex, found: LocatedSearchIndex) -> SearchIndexBuildState | None:
        library = await self._load_library(found.stored.definition.kind.library or "")
        if library is None or self._store is None:
            index.failure = f"node {self._node.node} lacks the library of this index: {format_extra_hint('search')}"
            return None
        index.failure = ""
        replica = self._node.replicas.get(found.group)
        builder = SearchIndexBuilder(
            index, found.stored, found.folder_name, library, self._store, self._job_bytes_max, self._step_rows
        )
        self._building[index] = SearchIndexBuildState(builder, Index(0) if replica is None else replica.core.last_index)
        return self._building[index]

    async def _try_advance_jobs(self, building: SearchIndexBuildState, found: LocatedSearchIndex) -> bool:
        """Advance an index's jobs, and return whether it had work. After a failure, back off for RETRY_AFTER_NS."""
        index, failure = building.builder.index, "a bug: see the log of the node"
        with self._background_tasks.suppress_failure(TASK_DESCRIPTION, found.group):
            try:
                with self._node.tenants.working_for(found.group):
                    return await self._advance_jobs(building, found)
            except OSError as error:
                failure = str(error)
                if not index.failure:
                    log.warning("could not build a search index group=%d reason=%s", found.group, error)
        building.close()
        building.retry_at_ns = self._now_ns() + RETRY_AFTER_NS
        index.failure = f"node {self._node.node} cannot build this index: {failure}"
        return False

    async def _advance_jobs(self, building: SearchIndexBuildState, found: LocatedSearchIndex) -> bool:
        builder, jobs = building.builder, building.jobs
        replica = self._node.replicas.get(found.group)
        if replica is not None and building.should_wait_for_replay(replica):
            return False
        # Safety: look the index up again. More entries were applied during earlier steps, and a mark must be taken
        # together with its snapshot.
        now = search_indexes_of(replica, found.collection.name).get(builder.index)
        if now is not None and (kind := self._next_job(building, now.mark)) is not None:
            reader = now.machine.open_reader()
            jobs[kind] = SearchIndexJob(
                builder.create_job(kind, reader.local_collection(now.collection.name), now.mark, self._now_ns()), reader
            )
        if not jobs:
            return False
        for kind, job in list(jobs.items()):
            if await self._run_step(job.steps, builder.index):
                jobs.pop(kind).close()
                builder.index.is_awaited = False
                builder.index.failure = ""
        return True

    def _next_job(self, building: SearchIndexBuildState, mark: WriteMark) -> JobKind | None:
        kind = building.builder.next_job(mark, list(building.jobs), self._now_ns())
        running = self._running_jobs()
        is_full = len(running) >= JOBS_MAX or (kind == "merge" and running.count(kind) >= MERGES_MAX)
        return None if is_full else kind

    async def _run_step(self, steps: JobSteps, index: LocalSearchIndex) -> bool:
        """Run one step, and return whether it was the last."""
        started_ns = self._now_ns()
        is_last = await wait_despite_cancellation(self._node.executors.run_search_index_build(next, steps, True))
        has_writes, self._has_writes = self._has_writes, False
        rest_ns = (
            min(int((self._now_ns() - started_ns) * (1 / BUILD_CPU_FRACTION - 1)), THROTTLE_NS_MAX) if has_writes else 0
        )
        for left_ns in range(rest_ns, 0, -THROTTLE_POLL_NS):
            if index.is_awaited:
                break
            await asyncio.sleep(min(left_ns, THROTTLE_POLL_NS) / NS_PER_S)
        return bool(is_last)


def _is_urgent(index: LocalSearchIndex, found: LocatedSearchIndex) -> bool:
    lag = index.lag(found.mark)
    return not index.failure and (lag is None or (index.is_read and lag >= FLUSH_ROWS))
