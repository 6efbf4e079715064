"""Looks up the progress of long-running operations by id. The id's first word selects where the progress is stored.

    join-n4 · drain-n4 · remove-n4      a membership change, in the catalog
    index-7-1-2                         an index build, in the state of its group
    rebalance-3                         a rebalancing pass, in the catalog
    update-7-018bcfe5                   a chunked update, in the record of its idempotency key

This module keeps no state. Progress is derived from replicated state, so any node can report it, even after a failover.
"""

from __future__ import annotations

from raftdoc.access.caller import is_outsider
from raftdoc.auth.permissions import can_see
from raftdoc.cluster.descriptions import OperationInfo
from raftdoc.cluster.members.membership import OPERATION_KINDS, Membership
from raftdoc.cluster.members.rebalancing import OPERATION_KIND, Rebalancing
from raftdoc.cluster.services import NodeServices
from raftdoc.database.rpcs import OPERATION_PROGRESS
from raftdoc.errors import NotFound
from raftdoc.ids import CATALOG_GROUP, GroupId
from raftdoc.routing.requests import Request


class OperationLookup:
    def __init__(self, services: NodeServices, membership: Membership, rebalancing: Rebalancing) -> None:
        self._directory = services.directory
        self._router = services.router
        self._dispatcher = services.dispatcher
        self._membership = membership
        self._rebalancing = rebalancing

    async def get(self, request: Request, id: str) -> OperationInfo:
        """Return the progress of an operation.

        Raises:
            NotFound: there is no such operation.
        """
        kind = id.partition("-")[0]
        if kind in ("index", "update"):
            return await self._get_in_database(request, id)
        if is_outsider(request.caller):
            raise NotFound("operation", id)
        if kind in OPERATION_KINDS:
            return await self._membership.get_operation(request, id)
        if kind == OPERATION_KIND:
            return await self._rebalancing.get_operation(request, id)
        raise NotFound("operation", id)

    async def _get_in_database(self, request: Request, id: str) -> OperationInfo:
        """Return the progress of an operation within one database. The second part of its id is a group."""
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
        return await self._dispatcher.dispatch(OPERATION_PROGRESS, request._replace(bound_to=record), record.name, id)
