"""Estimates the sizes of stored documents, even on a node that hosts no shard of their database.

Safety: an estimate that fails counts as 0, and raises no error. Only the write itself can tell what such an error means
for its earlier attempts.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate, starmap
from typing import Final

from raftdoc.cluster.services import NodeServices
from raftdoc.database import rpcs
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.writes.locator import DocumentLocator
from raftdoc.document import DocumentId, id_key
from raftdoc.errors import TRANSIENT_ERRORS, Moved, NotFound, Resharded
from raftdoc.ids import GroupId
from raftdoc.limits import NS_PER_S
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.placement import partition_by_group
from raftdoc.routing.requests import Request

WAIT_NS_MAX: Final = NS_PER_S
ESTIMATE_ERRORS: Final = (*TRANSIENT_ERRORS, NotFound, Moved, Resharded)


class DocumentSizeEstimator:
    def __init__(self, services: NodeServices, reads: DocumentReads, locator: DocumentLocator) -> None:
        self._placements = services.placements
        self._dispatcher = services.dispatcher
        self._reads = reads
        self._locator = locator

    async def count_fitting(
        self, request: Request, database: str, collection: str, ids: Sequence[DocumentId], bytes_max: int
    ) -> int:
        """Return how many of the first documents fit in `bytes_max` together. The first one always fits."""
        # The mean comes first, so that a collection of large documents is not read just to measure them.
        mean_bytes = await self._mean_bytes(request, database, collection, ids[0])
        ids = ids[: max(1, bytes_max // max(1, mean_bytes))]
        if len(ids) == 1:
            return 1
        sizes = [0] * len(ids)

        async def measure(group: GroupId, positions: Sequence[int]) -> None:
            keys = [id_key(ids[position]) for position in positions]
            with suppress(*ESTIMATE_ERRORS):
                measured = await self._dispatcher.dispatch_to_group(
                    group, rpcs.DOCUMENT_SIZES, self._brief_request(request), database, collection, keys, bytes_max
                )
                for position, byte_count in zip(positions, measured, strict=False):
                    sizes[position] = byte_count

        with suppress(*ESTIMATE_ERRORS):
            pieces = await self._partition_ids(request, database, collection, ids)
            await fan_out(starmap(measure, pieces.items()))
        return max(1, bisect_right([*accumulate(sizes)], bytes_max))

    async def measure_here(
        self, request: Request, database: str, collection: str, id_keys: Sequence[bytes], bytes_max: int
    ) -> list[int]:
        """Return the sizes of documents in the local replica, or 0 if missing. Stop once they exceed `bytes_max`."""
        if (uncached := self._reads.find_uncached_documents(request, database, collection, id_keys)) is not None:
            await self._reads.prefetch(uncached)
        sizes = []
        for key in id_keys:
            stored = self._reads.get_local_document(request, database, collection, key)
            sizes.append(0 if stored is None else len(stored.body))
            if (bytes_max := bytes_max - sizes[-1]) < 0:
                break
        return sizes

    async def _partition_ids(
        self, request: Request, database: str, collection: str, ids: Sequence[DocumentId]
    ) -> dict[GroupId, list[int]]:
        """Group the positions of the ids by the shard that has each document, which a shard key may decide."""
        if (shard_key := self._placements.shard_key(database, collection)) is None:
            return await self._placements.partition_ids(database, collection, ids)
        own = self._brief_request(request)
        located = await self._locator.locate_reads(own, database, collection, shard_key, map(id_key, ids))
        return await partition_by_group(ids, located.group_of)

    async def _mean_bytes(self, request: Request, database: str, collection: str, id: DocumentId) -> int:
        """Return the mean document size on this node or, failing that, in the home of `id`."""
        if here := self._placements.mean_document_bytes(database, collection):
            return here
        subrequest = self._brief_request(request)
        try:
            group = self._placements.document_placement(database, collection, id).group
            infos = await self._dispatcher.dispatch_to_group(group, rpcs.COLLECTIONS, subrequest, database, collection)
        except ESTIMATE_ERRORS:
            return 0
        return next((info.document_bytes // max(1, info.document_count) for info in infos), 0)

    def _brief_request(self, request: Request) -> Request:
        """Return a request for a stale read that leaves most of the time to the write."""
        now_ns = self._reads.now_ns()
        deadline_ns = now_ns + min(WAIT_NS_MAX, (request.deadline_ns - now_ns) // 2)
        own = self._dispatcher.internal_subrequest(request)
        return own._replace(deadline_ns=deadline_ns, consistency="stale", asks_once=True)
