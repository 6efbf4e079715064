"""Lists the collections of a database together with their indexes, so that no drop can come between the two."""

from __future__ import annotations

from contextlib import closing

from raftdoc.database import rpcs
from raftdoc.database.consistent_snapshots.coordinator import SnapshotCoordinator
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.routing.directory import database_machine
from raftdoc.routing.requests import Request


class InventoryReader:
    def __init__(self, reads: DocumentReads, snapshots: SnapshotCoordinator) -> None:
        self._reads = reads
        self._snapshots = snapshots

    async def read_here(self, request: Request, database: str) -> list[bytes]:
        if request.snapshot is None:
            with closing(database_machine(await self._reads.read_barrier(request, database)).open_reader()) as reader:
                return [reader.encode_inventory()]
        assert request.shard is not None, database
        with self._snapshots.pins.open_reader(request, request.shard) as reader:
            return [reader.encode_inventory()]

    async def read_over_shards(self, request: Request, database: str) -> list[bytes]:
        """Return the inventory of each group, primary shard first."""
        return [each for (each,) in await self._snapshots.read_each_group(rpcs.CURRENT_INVENTORIES, request, database)]
