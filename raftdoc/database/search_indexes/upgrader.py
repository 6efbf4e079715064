"""Switches the `$search` indexes of earlier cluster versions to the current analysis, one step at a time.

Once the cluster has the version for it, every node builds a *successor* next to such an index, which keeps serving.
The leader of the database's primary shard polls the nodes. Once they have all built the successor, it proposes
SET_INDEX. So the analysis changes at the same log entry on every replica, and no search has to wait for a build.

The poll only avoids waits. A node that has missed it still switches at that entry, and finishes its build afterwards.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

from raftdoc.cluster.diagnostics.nodes import DiagnosticsFanOut
from raftdoc.cluster.diagnostics.segmentation import UNBUILT_SUCCESSORS_TOPIC
from raftdoc.cluster.services import NodeServices
from raftdoc.database.search_indexes.inventory import LocatedSearchIndex
from raftdoc.database.search_indexes.worker import SearchIndexWorker
from raftdoc.errors import Conflict, InvalidRequest
from raftdoc.ids import GroupId
from raftdoc.limits import NS_PER_MS
from raftdoc.query.indexes.definition import ANALYSIS_OPTIONS
from raftdoc.routing.pacing import STEP_TIMEOUT_MS
from raftdoc.routing.requests import Request

log = logging.getLogger("raftdoc.database")

TASK_DESCRIPTION: Final = "switching a search index to the next analysis"
ROUND_INTERVAL_S: Final = 1


class SearchIndexUpgrader:
    def __init__(
        self,
        services: NodeServices,
        nodes: DiagnosticsFanOut,
        worker: SearchIndexWorker,
        change_index: Callable[[Request, str, str, str, dict[str, Any]], Awaitable[object]],
    ) -> None:
        self._node = services.node
        self._directory = services.directory
        self._dispatcher = services.dispatcher
        self._nodes = nodes
        self._worker = worker
        self._change_index = change_index
        self._background_tasks = services.background_tasks

    async def run(self) -> None:
        """Switch the indexes that are ready, until cancelled."""
        while True:
            await asyncio.sleep(ROUND_INTERVAL_S)
            by_group: dict[GroupId, list[LocatedSearchIndex]] = defaultdict(list)
            for found in self._worker.successors.values():
                if self._node.level >= found.stored.definition.min_cluster_version:
                    by_group[found.group].append(found)
            for group, successors in by_group.items():
                with self._background_tasks.suppress_failure(TASK_DESCRIPTION, group):
                    await self._switch_built_indexes(group, successors)

    async def _switch_built_indexes(self, group: GroupId, successors: list[LocatedSearchIndex]) -> None:
        replica, record = self._node.replicas.get(group), self._directory.owning_database(group)
        if replica is None or not replica.is_leader or record is None or record.group != group:
            return
        # A restore or a copy has to match its source until it is complete.
        if not self._directory.is_complete(record.name):
            return
        replies = await self._nodes.query_all(self._build_request(), UNBUILT_SUCCESSORS_TOPIC, [group, *record.parts])
        unbuilt = {tuple(each) for answer in replies.answers.values() for each in answer}
        for found in successors:
            name, option = found.stored.definition.name, ANALYSIS_OPTIONS[found.stored.definition.analysis - 1]
            if (found.collection.id, name) not in unbuilt:
                # These errors mean that an index of another kind has taken the name in the meantime.
                with suppress(Conflict, InvalidRequest):
                    await self._change_index(
                        self._build_request(), record.name, found.collection.name, name, {option: True}
                    )
                    log.info("switched a search index to the next analysis group=%d option=%s", group, option)

    def _build_request(self) -> Request:
        return self._dispatcher.internal_request(self._node.clock.now_ns() + STEP_TIMEOUT_MS * NS_PER_MS)
