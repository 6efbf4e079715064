"""Describes the state of a database at the end of each earlier layout. Backups end at these points."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from raftdoc.cluster.services import NodeServices
from raftdoc.database.metadata import combine_collection_infos
from raftdoc.database.resharding.rpcs import INVENTORY
from raftdoc.ids import GroupId, Index
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.requests import Request
from raftdoc.statemachine.resharding.inventory import InventoryCollection, decode_inventory


class LayoutEndState(NamedTuple):
    number: int
    time_ms: int
    indexes: tuple[tuple[GroupId, Index], ...]
    """The last entry of the primary shard, then of each shard."""
    collections: list[InventoryCollection]


class LayoutHistory:
    def __init__(self, services: NodeServices) -> None:
        self._placements = services.placements
        self._dispatcher = services.dispatcher

    async def list_end_states(self, request: Request, database: str) -> list[LayoutEndState]:
        """Return the end states of the earlier layouts whose groups still exist, oldest first."""
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns, is_doubted=True)
        ends = []
        for number, layout in enumerate(record.resharding.layouts):
            if layout.is_forgotten:
                continue
            groups = record.group, *layout.parts
            inventories = await fan_out(self._fetch_inventory(request, database, group, number) for group in groups)
            indexes = tuple(zip(groups, layout.ends, strict=True))
            ends.append(LayoutEndState(number, layout.ended_ms, indexes, combine_inventories(inventories)))
        return ends

    async def _fetch_inventory(
        self, request: Request, database: str, group: GroupId, layout: int
    ) -> list[InventoryCollection]:
        own = self._dispatcher.internal_request(request.deadline_ns)
        return decode_inventory(await self._dispatcher.dispatch_to_group(group, INVENTORY, own, database, layout))


def combine_inventories(inventories: Sequence[Sequence[InventoryCollection]]) -> list[InventoryCollection]:
    """Return the primary shard's collections, with sizes and digests combined over all groups."""
    by_id: dict[int, list[InventoryCollection]] = {}
    for each in [each for inventory in inventories for each in inventory]:
        by_id.setdefault(each.info.id, []).append(each)
    return [_sum_collection_shares(by_id[each.info.id]) for each in inventories[0]]


def _sum_collection_shares(shares: Sequence[InventoryCollection]) -> InventoryCollection:
    failed = {index.name for share in shares for index in share.indexes if index.state == "failed"}
    indexes = [index._replace(state="failed") if index.name in failed else index for index in shares[0].indexes]
    return InventoryCollection(combine_collection_infos([share.info for share in shares]), tuple(indexes))
