"""The cluster as one database: the interface that `api` and `gateway` call, on any node."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from raftdoc.access.quotas import QuotaChange
from raftdoc.cluster.descriptions import (
    UpgradeInfo,
)
from raftdoc.database import rpcs
from raftdoc.database.components import DatabaseComponents
from raftdoc.database.descriptions import DatabaseInfo
from raftdoc.database.files.files import FileService
from raftdoc.database.live.streams import LiveQueries
from raftdoc.database.lookups import LookupBinder
from raftdoc.database.outputs.outputs import PipelineOutputWriter
from raftdoc.database.reads.cursors import CursorKey, get_cursor_key
from raftdoc.database.resharding.layouts import combine_inventories
from raftdoc.database.store import DocumentStore
from raftdoc.errors import TRANSIENT_ERRORS, NoLeader, RaftdocError
from raftdoc.ids import CATALOG_GROUP, NodeId, Term
from raftdoc.placement import NO_POLICY, PlacementPolicy, PolicyChange
from raftdoc.routing.outcomes import mark_errors_applied
from raftdoc.routing.requests import Request
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.resharding.inventory import InventoryCollection, decode_inventory


class Database(DocumentStore):
    """A `DocumentStore` plus files, pipeline outputs, live queries, and the administration of databases and nodes.

    This is a subclass because `FileService` and `PipelineOutputWriter` depend on the store and are attributes here. A
    single class would cause an import cycle, and a wrapper would add a call to every request.
    """

    def __init__(self, components: DatabaseComponents) -> None:
        super().__init__(components)
        self.accounts = components.accounts
        self.issuer_keys = components.issuer_keys
        self.backups = components.backups
        self.traffic = components.traffic
        self.diagnostics = components.diagnostics
        self.admission = components.node.admission
        self.tenants = components.node.tenants
        self.files = FileService(self, components.random)
        self.outputs = PipelineOutputWriter(self)
        self.lookups = LookupBinder(self)
        self.live = LiveQueries(self, components.registry)
        # The operations that one component does on its own.
        self.record_restore = components.restores.record_progress
        self.list_records = components.catalog.list_records
        self.get_default_placement = components.policies.get_default
        self.change_default_placement = components.policies.change_default
        self.list_layout_ends = components.layouts.list_end_states
        self.cluster_status = components.status.cluster_status
        self.unready_reasons = components.status.not_ready_reasons
        self.known_nodes = components.directory.nodes
        self.transfer_leader = components.membership.transfer_leadership
        self.list_members = components.membership.list_members
        self.get_member = components.membership.get_member
        self.add_member = components.membership.add
        self.remove_member = components.membership.remove
        self.drain_member = components.membership.drain
        self.rebalance = components.rebalancing.begin
        self.get_operation = components.operations.get

    async def create_database(
        self,
        request: Request,
        name: str,
        options: dict[str, object],
        policy: PlacementPolicy = NO_POLICY,
        quota: QuotaChange | None = None,
    ) -> tuple[Outcome, DatabaseInfo]:
        quotas = self.components.quota_changes
        has_new_quota = await quotas.prepare_creation(request, name, quota or {})
        try:
            return await self.components.catalog.create(request, name, options, policy)
        except RaftdocError as error:
            if has_new_quota and error.outcome == "not_applied":
                with suppress(*TRANSIENT_ERRORS):
                    await quotas.release(request, name)
            raise

    def compute_checksums(self, request: Request, database: str) -> Awaitable[dict[str, str]]:
        """Return a checksum of each collection's documents, all from one point in time."""
        return self._dispatcher.dispatch(rpcs.CHECKSUMS, request, database)

    async def read_inventory(self, request: Request, database: str) -> list[InventoryCollection]:
        """Return all collections with their indexes."""
        encoded = await self._dispatcher.dispatch(rpcs.CURRENT_INVENTORIES, request, database)
        return combine_inventories([*map(decode_inventory, encoded)])

    async def drop_database(self, request: Request, name: str) -> Outcome:
        outcome = await self.components.catalog.drop(request, name)
        # Wait until the other nodes know. Otherwise they would route a new database with this name to the old groups.
        await self.components.status.wait_for_propagation(outcome.entry_index, request.deadline_ns)
        with mark_errors_applied():
            await self.components.quota_changes.release(request, name)
        return outcome

    async def rename_database(self, request: Request, name: str, to: str) -> tuple[Outcome, DatabaseInfo]:
        """See `DatabaseRenamer.rename`."""
        renamed = await self.components.renames.rename(request, name, to)
        with mark_errors_applied():
            await self.components.quota_changes.finish_rename(request, name, to)
        return renamed

    async def list_databases(self, request: Request) -> list[DatabaseInfo]:
        caller, databases = request.caller, await self.components.catalog.list(request)
        return databases if caller is None else [info for info in databases if caller.rights.can_see(info.name)]

    async def enable_change_log(
        self, request: Request, name: str, *, old: bool | None, keep_ms: int | None, history: bool | None = None
    ) -> tuple[Outcome, DatabaseInfo]:
        keep = partial(self.components.change_settings.enable, old=old, keep_ms=keep_ms, history=history)
        return await self._retries.run_bound(self._update_settings, request, name, keep)

    async def place_hold(self, request: Request, name: str) -> tuple[Outcome, DatabaseInfo]:
        return await self._retries.run_bound(self._update_settings, request, name, self.components.change_settings.hold)

    async def disable_change_log(self, request: Request, name: str) -> tuple[Outcome, DatabaseInfo]:
        return await self._retries.run_bound(
            self._update_settings, request, name, self.components.change_settings.disable
        )

    async def set_shard_count(self, request: Request, name: str, parts: object) -> tuple[Outcome, DatabaseInfo]:
        """See `SplitService.set_shard_count`."""
        begin = partial(self.components.splits.set_shard_count, parts=parts)
        return await self._retries.run_bound(self._update_settings, request, name, begin)

    async def change_placement(self, request: Request, name: str, change: PolicyChange) -> tuple[Outcome, DatabaseInfo]:
        """See `PlacementPolicies.change`."""
        write = partial(self.components.policies.change, change=change)
        return await self._retries.run_bound(self._update_settings, request, name, write)

    async def change_quota(self, request: Request, name: str, change: QuotaChange) -> tuple[Outcome, DatabaseInfo]:
        """See `QuotaChanges.change`."""
        return await self._update_settings(request, name, partial(self.components.quota_changes.change, change=change))

    async def cancel_split(self, request: Request, name: str) -> tuple[Outcome, DatabaseInfo]:
        """See `SplitService.cancel`."""
        return await self._retries.run_bound(self._update_settings, request, name, self.components.splits.cancel)

    async def _update_settings(
        self, request: Request, name: str, write: Callable[[Request, str], Awaitable[Outcome]]
    ) -> tuple[Outcome, DatabaseInfo]:
        """Change the settings of a database with `write`, and return the outcome and the updated description."""
        outcome = await write(request, name)
        with mark_errors_applied():
            # Read with a copy of the request (`fork`), so that the read does not replace the log indexes that the
            # response reports. The client needs the write's indexes to read its own write later.
            return outcome, await self.database_info(request.fork()._replace(min_index=request.report.indexes), name)

    def connected_peers(self) -> list[NodeId]:
        """Return the nodes that respond, and to which this node has an open connection on every lane."""
        return [node for node in self.known_nodes() if node != self.node and self._node.is_peer_responsive(node)]

    def catalog_leader(self) -> tuple[NodeId | None, Term]:
        """Return the catalog's leader, as far as this node knows, and the current term."""
        core = self._node.replicas[CATALOG_GROUP].core
        return core.leader, core.term

    @property
    def is_stopping(self) -> bool:
        return self._node.is_draining

    def node_unready_reasons(self) -> list[str]:
        """Return why this process, or another process of its node, is not ready.

        A rolling restart waits for all of them. Unlike the start of a process, this also depends on remote groups.
        """
        status = self.components.status
        processes = [f"process {id} is not ready" for id in status.unready_processes]
        return self.unready_reasons() or processes or status.unreached_leader_reasons()

    def cursor_key(self) -> CursorKey:
        """Return the key that encrypts and decrypts the cluster's cursors.

        Raises:
            NoLeader: the cluster has just been started for the first time.
        """
        secret = self._directory.catalog.cursor_key
        if secret is None:
            raise NoLeader("the catalog is not initialised yet", retry_after_ms=200)
        return get_cursor_key(secret)

    async def finish_upgrade(self, request: Request) -> UpgradeInfo:
        return await self.components.upgrade.finish(request.deadline_ns)
