"""Loads the library for columnar queries as soon as the node has a large collection.

The import takes half a second and tens of MiB. A node with only small collections should not pay that cost, and the
first analytical query should not have to wait for it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from raftdoc.database.dependencies import NodeSettings
from raftdoc.node.node import Node
from raftdoc.platform.threads import wait_despite_cancellation
from raftdoc.query.reads.columnar import ColumnarEngine
from raftdoc.statemachine.database_machine import DatabaseMachine

log = logging.getLogger("raftdoc.database")

MEMORY_LIMIT_DIVISOR: Final = 4
"""Columns use at most 1/MEMORY_LIMIT_DIVISOR of the process's memory limit."""
POLL_INTERVAL_S: Final = 1.0
POLL_INTERVAL_S_PER_REPLICA: Final = 0.01
"""Added to the interval per replica, so that a node with thousands of replicas polls less often."""


class ColumnarLibraryLoader:
    def __init__(self, node: Node, load: Callable[[int, int], ColumnarEngine] | None, settings: NodeSettings) -> None:
        """`load` takes the memory budget in bytes and `ColumnarEngine.documents_min`.

        It is None if the library is not installed.
        """
        self._node = node
        self._load = load
        self._bytes_max = min(
            settings.column_bytes_max, settings.memory_bytes_max // MEMORY_LIMIT_DIVISOR or settings.column_bytes_max
        )
        self._documents_min = settings.column_documents_min
        self.columns: ColumnarEngine | None = None
        """None until the library is loaded. Queries then run document by document."""

    def byte_count(self) -> int:
        """Return the memory used by all columns."""
        return 0 if self.columns is None else self.columns.byte_count

    def is_library_missing(self) -> bool:
        """Return whether a local collection is large enough for columns, but the library is missing."""
        return self._load is None and self._is_library_needed()

    async def run(self) -> None:
        """Load the library once it is needed. Runs until cancelled."""
        if self._load is not None and self._bytes_max:
            while not self._is_library_needed():  # noqa: ASYNC110 - apply should not pay for an event
                await asyncio.sleep(POLL_INTERVAL_S + POLL_INTERVAL_S_PER_REPLICA * len(self._node.replicas))
            try:
                loading = self._node.executors.run_search_index_build(self._load, self._bytes_max, self._documents_min)
                self.columns = await wait_despite_cancellation(loading)
            except ImportError as error:
                log.error("could not load the library of columns reason=%s", error)
                self._load = None
        await asyncio.Event().wait()

    def _is_library_needed(self) -> bool:
        machines = (replica.machine for replica in self._node.replicas.values())
        weights = (each.largest_collection_weight() for each in machines if isinstance(each, DatabaseMachine))
        return bool(self._bytes_max) and max(weights, default=0) >= self._documents_min
