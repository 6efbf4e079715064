"""Renames a database, and makes sure that no node continues serving it under its old name.

Only the catalog stores database names, and a group keeps working while the catalog is unreachable. A node that knows of
a rename neither serves nor votes for a node that has missed it (`node.peer_messages`). So the old name is out
of use once, in each group, the leader knows of the rename and the nodes that do not know are too few to elect another
leader. A rename reports success only then.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from raftdoc.auth.permissions import require_database_rename
from raftdoc.cluster.members.status import StatusReporter
from raftdoc.cluster.services import NodeServices
from raftdoc.database.catalog.databases import DatabaseCatalog
from raftdoc.database.descriptions import DatabaseInfo
from raftdoc.database.rpcs import COLLECTIONS
from raftdoc.errors import TRANSIENT_ERRORS, NoLeader, NotFound
from raftdoc.ids import GroupId, Index, NodeId
from raftdoc.levels import Feature
from raftdoc.raft.quorum import majority
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.outcomes import mark_errors_applied, mark_errors_not_applied
from raftdoc.routing.requests import Request
from raftdoc.statemachine.catalog.records import RESTORING_OPTION, DatabaseRecord
from raftdoc.statemachine.outcome import Outcome


class DatabaseRenamer:
    def __init__(
        self,
        services: NodeServices,
        catalog: DatabaseCatalog,
        status: StatusReporter,
        end_name: Callable[[Request, DatabaseRecord, str, int], Awaitable[None]],
    ) -> None:
        """`end_name` marks in each group's change log that the changes so far were made under the given name."""
        self._node = services.node
        self._end_name = end_name
        self._directory = services.directory
        self._placements = services.placements
        self._dispatcher = services.dispatcher
        self._catalog = catalog
        self._status = status

    async def rename(self, request: Request, name: str, to: str) -> tuple[Outcome, DatabaseInfo]:
        """Rename a database.

        Raises:
            Conflict: a database with the new name already exists.
            NoLeader: a node that may lead the database is cut off from the catalog. The error's `outcome` says whether
                the rename was applied anyway.
        """
        if request.caller is not None:
            require_database_rename(request.caller, name, to)
        deadline_ns = request.deadline_ns
        # A database that is being restored is not served to users under its temporary name.
        is_served = request.attempt is None
        # If no database has that name, this may be a retry of a successful rename. Let the catalog decide.
        with suppress(NotFound), mark_errors_not_applied():
            record = await self._placements.fetch_record(name, deadline_ns=deadline_ns, is_doubted=True)
            is_served = RESTORING_OPTION not in record.options
            if is_served:
                await self._wait_for_no_stale_leaders(record, deadline_ns)
                await self._hide_earlier_changes(request, record, name)
        outcome, info = await self._catalog.rename(request, name, to)
        if is_served:
            with mark_errors_applied():
                record = await self._wait_until_name_retired(name, to, deadline_ns)
                # Safety: mark the change log again, so that the writes that were accepted under the old name since the
                # first mark are hidden too. Do so only if `record` is the database that this request has renamed
                # (`outcome.data` is its group). On a late retry, another database may have the new name.
                if record.group == outcome.data:
                    await self._hide_earlier_changes(request, record, name, outcome.time_ms)
        await self._status.wait_for_propagation(outcome.entry_index, deadline_ns)
        return outcome, info

    async def _hide_earlier_changes(
        self, request: Request, record: DatabaseRecord, name: str, renamed_ms: int = 0
    ) -> None:
        """If the cluster has users, hide the changes made so far from users who may not read the old `name`."""
        if request.caller is not None and self._node.level >= Feature.HISTORY:
            await self._end_name(request, record, name, renamed_ms)

    async def _wait_until_name_retired(self, name: str, to: str, deadline_ns: int) -> DatabaseRecord:
        """Wait until no node can serve the database under its old name. Return the record of the new name."""
        try:
            record = await self._placements.fetch_record(to, deadline_ns=deadline_ns)
            await self._wait_for_no_stale_leaders(record, deadline_ns)
        except TRANSIENT_ERRORS as error:
            error.detail = (
                f"{name} is called {to} now, but a node may still use the old name: "
                f"do not give that name to another database yet; {error.detail}"
            )
            raise
        return record

    async def _wait_for_no_stale_leaders(self, record: DatabaseRecord, deadline_ns: int) -> None:
        """Wait until no node with an outdated catalog can lead any group of the database.

        Raises:
            NoLeader: a node with an outdated catalog can still lead a group.
        """
        # Safety: a node persists its commit index only with the next entry, so after a crash it can forget that an
        # applied entry was committed. The probe writes that next entry. It also reveals which nodes are cut off from
        # the catalog.
        await self._catalog.write_noop(record, deadline_ns)
        index = self._directory.catalog.applied_index
        groups = (record.group, *record.parts)
        for nodes in await fan_out(
            self._find_stale_candidates(record.name, group, index, deadline_ns) for group in groups
        ):
            if len(nodes) > 1:
                # Do not advise stopping these nodes: the other nodes could not distinguish that from a network
                # partition.
                detail = f"nodes {', '.join(nodes)} could elect a leader of {record.name}, and do not hear the catalog"
                raise NoLeader(f"{detail}: if that lasts, start them or repair their network", retry_after_ms=500)
            if nodes:
                detail = f"node {nodes[0]} may lead {record.name}, and does not hear the catalog"
                raise NoLeader(f"{detail}: if that lasts, repair its network or stop it", retry_after_ms=500)

    async def _find_stale_candidates(
        self, name: str, group: GroupId, index: Index, deadline_ns: int
    ) -> tuple[NodeId, ...]:
        """Return the nodes that could lead a group and, after a short wait, still lack the catalog entry `index`."""
        if electors := await self._status.wait_for_nodes(partial(self._find_stale_quorum, group, index), deadline_ns):
            return electors
        if not self._find_lagging_replicas(group, index):
            return ()
        # Safety: a lagging node may have been elected before the others applied the entry. Only a read reveals the
        # current leader.
        read = self._dispatcher.internal_request(deadline_ns)
        await self._dispatcher.dispatch_to_group(group, COLLECTIONS, read, name)
        return await self._status.wait_for_nodes(
            lambda: tuple(
                node for node in self._find_lagging_replicas(group, index) if read.report.leader in (None, node)
            ),
            deadline_ns,
        )

    def _find_stale_quorum(self, group: GroupId, index: Index) -> tuple[NodeId, ...]:
        """Return the replicas that lack the catalog entry `index`, if there are enough of them to elect a leader."""
        record, behind = self._directory.group_record(group), self._find_lagging_replicas(group, index)
        # While a group is being moved, the catalog does not record which of its replicas are voters, so assume the
        # worst.
        needed = 2 if record is None or record.wanted else majority(len(record.replicas))
        return behind if len(behind) >= needed else ()

    def _find_lagging_replicas(self, group: GroupId, index: Index) -> tuple[NodeId, ...]:
        hosts = self._placements.group_placement(group).hosts
        return tuple(node for node in self._status.nodes_behind(index) if node in hosts)
