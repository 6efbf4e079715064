"""Renames a database, and makes sure that no node continues serving it under its old name.

Only the catalog has the names, and a group keeps working without the catalog. A node that knows of a rename neither
serves nor elects one that has missed it (`Node._has_old_name`). So the old name is out of use when, in each group, the
leader knows, and those that do not know are too few to elect another one. A rename succeeds only then.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from raftdoc.auth.permissions import require_database_rename
from raftdoc.cluster.members.status import Status
from raftdoc.database.catalog.databases import Catalog
from raftdoc.database.descriptions import DatabaseInfo
from raftdoc.database.rpcs import COLLECTIONS
from raftdoc.errors import NOT_NOW, NoLeader, NotFound
from raftdoc.ids import GroupId, Index, NodeId
from raftdoc.raft.quorum import majority
from raftdoc.routing.directory import Directory
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.outcomes import applied, not_applied
from raftdoc.routing.placement import Placements
from raftdoc.routing.requests import Request
from raftdoc.statemachine.catalog.records import RESTORING, DatabaseRecord
from raftdoc.statemachine.outcome import Outcome


class Renames:
    def __init__(
        self, directory: Directory, placements: Placements, dispatcher: RpcDispatcher, catalog: Catalog, status: Status
    ) -> None:
        self._directory = directory
        self._placements = placements
        self._dispatcher = dispatcher
        self._catalog = catalog
        self._status = status

    async def rename(self, request: Request, name: str, to: str) -> tuple[Outcome, DatabaseInfo]:
        """Give a database another name.

        Raises:
            Conflict: there is one of the new name.
            NoLeader: a node that may lead the database does not hear the catalog. `outcome` says whether the database
                has the new name all the same.
        """
        if request.caller is not None:
            require_database_rename(request.caller, name, to)
        deadline_ns = request.deadline_ns
        # No node serves users under the name that a database has during its restore.
        is_served = request.attempt is None
        # Without a database of that name, this may be a retry. The catalog knows.
        with suppress(NotFound), not_applied():
            record = await self._placements.record(name, deadline_ns=deadline_ns, is_doubted=True)
            is_served = RESTORING not in record.options
            if is_served:
                await self._require_informed(record, deadline_ns)
        outcome, info = await self._catalog.rename(request, name, to)
        if is_served:
            with applied():
                await self._retire(name, to, deadline_ns)
        await self._status.propagate(outcome.entry_index, deadline_ns)
        return outcome, info

    async def _retire(self, name: str, to: str, deadline_ns: int) -> None:
        """Wait until the old name of a database is out of use."""
        try:
            await self._require_informed(await self._placements.record(to, deadline_ns=deadline_ns), deadline_ns)
        except NOT_NOW as error:
            error.detail = (
                f"{name} is called {to} now, but a node may still use the old name: "
                f"do not give that name to another database yet; {error.detail}"
            )
            raise

    async def _require_informed(self, record: DatabaseRecord, deadline_ns: int) -> None:
        """Wait until no node can lead a database without knowing what the catalog says now.

        Raises:
            NoLeader: one still can.
        """
        # Safety: a node that has applied an entry can forget in a crash that it is committed. It writes that down with
        # the next entry. This entry also shows which nodes hear the catalog.
        await self._catalog.probe(record, deadline_ns)
        index = self._directory.catalog.applied_index
        groups = (record.group, *record.parts)
        for nodes in await fan_out(self._contention(record.name, group, index, deadline_ns) for group in groups):
            if len(nodes) > 1:
                # To stop them would not help: no other node can tell that from a broken network.
                detail = f"nodes {', '.join(nodes)} could elect a leader of {record.name}, and do not hear the catalog"
                raise NoLeader(f"{detail}: if that lasts, start them or mend their network", retry_after_ms=500)
            if nodes:
                detail = f"node {nodes[0]} may lead {record.name}, and does not hear the catalog"
                raise NoLeader(f"{detail}: if that lasts, mend its network or stop it", retry_after_ms=500)

    async def _contention(self, name: str, group: GroupId, index: Index, deadline_ns: int) -> tuple[NodeId, ...]:
        """Return the nodes that lack an entry of the catalog after a short wait, and could lead a group."""
        if electors := await self._status.wait_for(partial(self._electors, group, index), deadline_ns):
            return electors
        if not self._behind(group, index):
            return ()
        # Safety: one of them may have been elected before the others knew. Only a read shows which node leads now.
        read = self._dispatcher.own_request(deadline_ns)
        await self._dispatcher.do_in(group, COLLECTIONS, read, name)
        return await self._status.wait_for(
            lambda: tuple(node for node in self._behind(group, index) if read.leader in (None, node)), deadline_ns
        )

    def _electors(self, group: GroupId, index: Index) -> tuple[NodeId, ...]:
        """Return the replicas that lack an entry of the catalog, if they are enough to elect one of them."""
        record, behind = self._directory.group_record(group), self._behind(group, index)
        # While a group moves, the catalog does not say which of its replicas vote.
        needed = 2 if record is None or record.wanted else majority(len(record.replicas))
        return behind if len(behind) >= needed else ()

    def _behind(self, group: GroupId, index: Index) -> tuple[NodeId, ...]:
        hosts = self._placements.of(group).hosts
        return tuple(node for node in self._status.behind(index) if node in hosts)
