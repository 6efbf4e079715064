"""Looks up the progress of long-running operations by id. The id's first word selects where the progress is stored.

    join-n4 · drain-n4 · remove-n4      a membership change, in the catalog
    index-7-1-2                         an index build, in the state of its group
    rebalance-3                         a rebalancing pass, in the catalog
    update-7-018bcfe5                   a chunked update, in the record of its idempotency key

This module keeps no state. Progress is derived from replicated state, so any node can report it, even after a failover.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import TypeAlias

from raftdoc.auth.permissions import can_see
from raftdoc.cluster.descriptions import OperationInfo
from raftdoc.cluster.services import NodeServices
from raftdoc.database.rpcs import OPERATION_PROGRESS
from raftdoc.errors import NotFound
from raftdoc.ids import CATALOG_GROUP, GroupId
from raftdoc.routing.requests import Request

OperationFinder: TypeAlias = Callable[[Request, str], Awaitable[OperationInfo]]
"""Returns the progress of the operation with an id, or raises NotFound."""


class OperationRegistry:
    def __init__(self, finders: Mapping[str, OperationFinder]) -> None:
        """`finders` maps the first word of an id to the finder for it."""
        self._finders = finders

    async def get(self, request: Request, id: str) -> OperationInfo:
        """Return the progress of an operation.

        Raises:
            NotFound: there is no such operation.
        """
        finder = self._finders.get(id.partition("-")[0])
        if finder is None:
            raise NotFound("operation", id)
        return await finder(request, id)


class DatabaseOperations:
    """The operations within one database. The second part of their ids is the group that has the progress."""

    def __init__(self, services: NodeServices) -> None:
        self._directory = services.directory
        self._router = services.router
        self._dispatcher = services.dispatcher

    async def get(self, request: Request, id: str) -> OperationInfo:
        """Return the progress of an operation, from the node that has its database.

        Raises:
            NotFound: there is no such operation.
        """
        pieces = id.split("-", 2)
        is_id = len(pieces) == 3 and pieces[1].isascii() and pieces[1].isdigit() and len(pieces[1]) <= 10
        if not is_id:
            raise NotFound("operation", id)
        group = GroupId(int(pieces[1]))
        try:
            return await self._get_from_group(group, request, id)
        except NotFound:
            # This node may have missed the creation of the database, or a rename.
            await self._router.read_barrier(CATALOG_GROUP, request.deadline_ns)
        return await self._get_from_group(group, request, id)

    async def _get_from_group(self, group: GroupId, request: Request, id: str) -> OperationInfo:
        record = self._directory.owning_database(group)
        if record is None or not can_see(request, record.name):
            raise NotFound("operation", id)
        # Safety: bind the request, because another database may take over the name and have an operation with the same
        # key.
        request.bound_to = record
        return await self._dispatcher.dispatch(OPERATION_PROGRESS, request, record.name, id)
