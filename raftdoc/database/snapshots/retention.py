"""Trims the commit times and the undo logs that the local shards retain for snapshot reads."""

from __future__ import annotations

import asyncio
from typing import Final

from raftdoc.limits import MIB, NS_PER_S
from raftdoc.node.cluster_clock import CommitTimes
from raftdoc.node.node import Node
from raftdoc.node.replica import Replica
from raftdoc.routing.directory import database_machine

RETENTION_NS: Final = 70 * NS_PER_S
"""How long commit times and undo records are retained: slightly longer than a transaction may live."""
UNDO_BYTES_MAX: Final = 64 * MIB
"""The size limit of all undo logs of a node. It is enough for 10 s at 10,000 updates/s of 450-byte documents."""
TRIM_INTERVAL_S: Final = 0.25


class RecentPastRetention:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._active: dict[Replica, CommitTimes] = {}
        """The replicas that have commit times or undo records to trim."""
        self._has_work = asyncio.Event()

    def track(self, replica: Replica) -> CommitTimes:
        """Return a replica's commit times, and schedule the trimming of those times and of its undo log.

        Call this when the replica has new entries.
        """
        if replica.commit_times is None:
            replica.commit_times = CommitTimes(self._node.cluster_clock, replica.core.commit_index)
            self._node.cluster_clock.is_shared = True
        if replica not in self._active:
            self._active[replica] = replica.commit_times
            self._has_work.set()
        return replica.commit_times

    async def run(self) -> None:
        while True:
            await self._has_work.wait()
            await asyncio.sleep(TRIM_INTERVAL_S)
            self.trim()
            if not self._active:
                self._has_work.clear()

    def trim(self) -> None:
        logs = {replica: database_machine(replica).undo_log for replica in self._active}
        bytes_left, oldest = UNDO_BYTES_MAX, self._node.cluster_clock.now() - RETENTION_NS
        # Divide the budget fairly. The smallest logs go first, so that their unused share passes to the larger ones.
        for number, replica in enumerate(sorted(logs, key=lambda each: logs[each].byte_count)):
            log, times = logs[replica], self._active[replica]
            log.trim(times.trim(oldest), bytes_left // (len(logs) - number))
            bytes_left -= log.byte_count
            if not self._node.is_hosting(replica) or (len(times) == 1 and not log.byte_count):
                del self._active[replica]
