"""Tracks how often and how recently queries used each index on this node, to help find unused indexes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftdoc.ids import GroupId
from raftdoc.primitives.records import Record
from raftdoc.query.context import QueryBudget
from raftdoc.query.reader import DocumentReader

TRACKED_INDEXES_MAX: Final = 10_000


class IndexUsage(Record):
    query_count: int = 0
    last_ms: int = 0


class IndexUsageTracker:
    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self.since_ms = wall_ms()
        self.known: dict[tuple[GroupId, int, str], IndexUsage] = {}
        """Keyed by group, collection epoch and index name. The epoch identifies a collection across renames."""

    def record_query(self, group: GroupId, reader: DocumentReader, budget: QueryBudget) -> None:
        """Record the indexes that a finished query used."""
        plan = None if budget.costs is None else budget.costs.plan
        if plan is not None and (name := plan.index_name) is not None:
            self.record_use((group, reader.epoch, name))
        for epoch, name in budget.joined_by:
            self.record_use((group, epoch, name))

    def record_use(self, name: tuple[GroupId, int, str]) -> None:
        """Record one use of an index. `name` is a key of `known`."""
        if (used := self.known.get(name)) is None:
            if len(self.known) >= TRACKED_INDEXES_MAX:
                # Most entries are probably for indexes that no longer exist. Restart the count.
                self.known.clear()
                self.since_ms = self._wall_ms()
            used = self.known[name] = IndexUsage()
        used.query_count += 1
        used.last_ms = self._wall_ms()
