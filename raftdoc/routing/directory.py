"""This node's view of the catalog: which group serves a database, and at which addresses nodes are reached.

It reads the local catalog machine, which may be stale. A caller that needs the latest state must first pass a read
barrier on group 0.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Final

from raftdoc.access.quotas import Quota
from raftdoc.errors import NotFound, Resharded
from raftdoc.ids import CATALOG_GROUP, TERM_BLOCK, GroupId, Index, NodeId, StoreId
from raftdoc.limits import NS_PER_MS
from raftdoc.node.node import Node
from raftdoc.node.replica import Replica
from raftdoc.node.tenants import Tenant
from raftdoc.routing.requests import Request
from raftdoc.statemachine.catalog.layouts import NEVER_SPLIT, ArchiveLocation
from raftdoc.statemachine.catalog.machine import CatalogMachine, DatabaseRecord, GroupRecord, NodeRecord
from raftdoc.statemachine.catalog.records import RESTORING_OPTION
from raftdoc.statemachine.claims.view import ClaimsView
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.resharding.state import SplitStage

DROPPED_NAMES_MAX: Final = 4096


class ClusterDirectory:
    def __init__(self, node: Node, peers: Mapping[NodeId, str], dial: Mapping[NodeId, str]) -> None:
        self._node = node
        self._peers = dict(peers)
        self._dial = dict(dial)
        self._heard: dict[NodeId, str] = {}
        """The address that each peer last announced for itself."""
        self._chosen: dict[NodeId, str] = {}
        """The address that is currently dialled for a peer that has moved or was lost."""
        self._routes: dict[str, Replica] = {}
        """The local replicas of open, unsharded databases, by name. This is the fast path for every request."""
        self._records: dict[GroupId, DatabaseRecord] = {}
        """The databases as of the last `refresh`."""
        self._names: dict[GroupId, str] = {}
        """The last known database name of each group, for errors about a group that no longer exists."""
        self.unfinished: frozenset[str] = frozenset()
        """The names of the databases that are being restored."""
        self.layouts: dict[GroupId, int] = {}
        """The layout number of each shard that was created by a split."""
        self.archived: dict[GroupId, ArchiveLocation] = {}
        """The retired shards whose retried requests are now answered by the primary shard."""
        self.resharded: frozenset[str] = frozenset()
        """The names of the databases that are being split, have been split, or have automatic splits enabled."""
        self.is_current = False
        """Whether this process's catalog has caught up with the cluster at least once.

        Until then, a restart may have rolled the catalog back, so nothing may be dropped because of it.
        """
        self.is_open = False
        """Whether the cluster has no users, in which case no request needs a credential."""
        self.recovered_user_index = Index(0)
        """The index of the last catalog entry that was unapplied at startup and may contain SET_USER, or 0."""
        self.access_number = -1
        """The sequence number of the latest access change that this node knows."""
        self.on_refresh: Callable[[], object] = lambda: None
        """Called when the catalog may have changed."""
        self._quotas: Mapping[str, Quota] = {}
        """The quotas as of the last `refresh`."""
        self.request_rates: dict[str, int] = {}
        """The requests per second of each database that has a rate quota. Updated in place, for the fast path."""

    @property
    def catalog(self) -> CatalogMachine:
        machine = self._node.replicas[CATALOG_GROUP].machine
        assert isinstance(machine, CatalogMachine), machine
        return machine

    @property
    def cluster_version(self) -> int:
        """The cluster version (`raftdoc.levels`) as this node knows it.

        The real version may be higher, but never lower.
        """
        return self._node.level

    def database_record(self, name: str) -> DatabaseRecord | None:
        """Return the record of an open database, as this node knows it."""
        # Read the catalog directly, without the type check in `self.catalog`: a request calls this several times.
        catalog: Any = self._node.replicas[CATALOG_GROUP].machine
        record: DatabaseRecord | None = catalog.databases.get(name)
        return record if record is not None and record.state == "open" else None

    def database_replica(self, name: str) -> Replica | None:
        """Return this node's replica of an unsharded database, or None if there is none that serves requests."""
        replica = self._routes.get(name)
        return replica if replica is None or self.is_serving(replica) else None

    def group_replica(self, group: GroupId) -> Replica | None:
        """Return this node's replica of a group, or None if there is none that serves requests."""
        replica = self._node.replicas.get(group)
        return replica if replica is None or self.is_serving(replica) else None

    def find_any_replica(self, groups: Iterable[GroupId]) -> Replica | None:
        """Return the first local replica among these groups that serves requests, or None."""
        return next(filter(self.is_serving, filter(None, map(self._node.replicas.get, groups))), None)

    def claims_view(self, group: GroupId) -> ClaimsView | None:
        """Return the claims in this node's replica of a group, or None if there are no claims or no local replica."""
        replica = self._node.replicas.get(group)
        return replica.machine.claims if replica is not None and isinstance(replica.machine, DatabaseMachine) else None

    def is_serving(self, replica: Replica) -> bool:
        """Return whether a local replica serves requests. If it does not, they are sent to other nodes.

        A read replica serves once it has copied the data, and while its disk accepts entries. Any other replica without
        a vote is either catching up, and may have no data yet, or leaving, and receives no more.
        """
        node = self._node
        if replica.core.configuration.is_voter(node.node):
            return True
        record = self.group_record(replica.group)
        is_read_replica = record is not None and node.node in record.read_replicas
        return is_read_replica and replica.core.has_applied_membership and not node.health.is_disk_full

    def is_lagging_read_replica(self, replica: Replica) -> bool:
        """Return whether a local replica is a read replica that has lagged for an election timeout."""
        node = self._node
        if node.node not in replica.core.read_replicas:
            return False
        lag_ms = node.staleness.lag_lower_bound_ms(replica, node.clock.now_ns())
        return lag_ms is not None and lag_ms * NS_PER_MS > node.election_timeout_ns

    def is_behind_shard_layout(self, replica: Replica) -> bool:
        """Return whether the catalog routes requests to a shard, and this replica has not reached that state yet.

        Such a replica is empty or partly filled, or is a primary shard that still has all documents. Its state is not
        an earlier state of the shard, so it cannot serve even a stale read.
        """
        record = self.owning_database(replica.group)
        if record is None or not record.parts or replica.group not in (record.group, *record.parts):
            return False
        machine = database_machine(replica)
        return machine.shard_role is None or machine.split_participation.stage == SplitStage.FILLING

    def refresh(self, changed: Collection[GroupId]) -> None:
        """Update the data derived from the catalog and the hosted groups. Only the groups in `changed` have changed."""
        self.access_number = self.catalog.access.number
        self.on_refresh()
        if (quotas := self.catalog.quotas) is not self._quotas:
            self._quotas = quotas
            self.request_rates.clear()
            self.request_rates.update({name: its.requests_per_s for name, its in quotas.items() if its.requests_per_s})
        # Safety: a lack of users does not prove that the cluster is open. A new node has not received the catalog yet,
        # and a restarted one may have forgotten that the entry of the first user is committed.
        knows_users = self.catalog.cluster_id is not None and self.catalog.applied_index >= self.recovered_user_index
        self.is_open = not self.catalog.access.users and (self.is_current or knows_users)
        ledger = self._node.tenants
        tenants: dict[GroupId, Tenant] = {}
        # Remove all outdated records first: a name may have passed from one group to another.
        for group in changed:
            if (before := self._records.pop(group, None)) is not None:
                self._routes.pop(before.name, None)
                tenants[group] = ledger.remove_database(group, before.groups)
                self.unfinished -= {before.name}
                if before.resharding != NEVER_SPLIT:
                    self.resharded -= {before.name}
                    self.layouts = {shard: its for shard, its in self.layouts.items() if shard not in before.parts}
                    for shard in before.archived_shards:
                        del self.archived[shard]
        for group in changed:
            if isinstance(record := self.catalog.groups.get(group), DatabaseRecord):
                self._index_database_record(record)
                ledger.add_database(record.name, group, record.groups, tenants.get(group))
        if len(self._names) > len(self.catalog.groups) + 2 * DROPPED_NAMES_MAX:
            gone = [group for group in self._names if group not in self.catalog.groups]
            for group in gone[:-DROPPED_NAMES_MAX]:
                del self._names[group]

    def known_groups(self) -> Collection[GroupId]:
        """Return the groups of all databases as of the last `refresh`, shards included."""
        return [group for record in self._records.values() for group in record.groups]

    def _index_database_record(self, record: DatabaseRecord) -> None:
        self._records[record.group] = record
        self._names.update(dict.fromkeys(record.groups, record.name))
        if RESTORING_OPTION in record.options:
            self.unfinished |= {record.name}
        if record.resharding != NEVER_SPLIT:
            self.resharded |= {record.name}
            self.layouts |= dict.fromkeys(record.parts, record.layout)
            self.archived |= record.archived_shards
        replica = self._node.replicas.get(record.group)
        if record.state == "open" and not record.parts and replica is not None:
            self._routes[record.name] = replica

    def awaits_recovery(self) -> bool:
        """Return whether this node has yet to apply a `cluster recover`, which may have closed any database.

        Safety: that includes those that this node does not know. A restart may have rolled back their creation.
        """
        if self.is_current:
            return False
        core = self._node.replicas[CATALOG_GROUP].core
        return core.term // TERM_BLOCK > core.log.term_at(core.applied_index) // TERM_BLOCK

    def is_complete(self, name: str | None) -> bool:
        """Return whether a database is known not to be an unfinished restore or copy.

        Only then may a node delete expired data in it.
        """
        return self.is_current and name not in self.unfinished

    def database_name_of(self, group: GroupId) -> str | None:
        record = self.owning_database(group)
        return None if record is None else record.name

    def check_not_renamed(self, group: GroupId, name: str) -> None:
        """Raise NotFound if `name` was resolved to this group, but the group's database has since been renamed.

        Safety: leaders make a node wait if it has missed a rename. Its requests may have arrived after that rename.
        """
        if group in self._node.renamed_at and self.database_name_of(group) not in (None, name):
            raise NotFound("database", name)

    def owning_database(self, group: GroupId) -> DatabaseRecord | None:
        """Return the record of the database that a group belongs to, whatever its state."""
        return self.catalog.owner_of(group)

    def check_target(self, request: Request, database: str, group: GroupId) -> None:
        """Check that a request may be sent to a group.

        Raises:
            NotFound: the request is bound to another database.
            Resharded: an earlier attempt with the same idempotency key may have been applied in the shards of an
                earlier layout.
        """
        if request.bound_to is not None:
            # The request may have been bound before a split created the group.
            owner = self.owning_database(group) if database in self.resharded else None
            request.check_bound_database(database, group if owner is None else owner.group)
        if request.layout is not None and self.layouts.get(group, 0) > request.layout and request.idempotency:
            raise Resharded

    def group_record(self, group: GroupId) -> GroupRecord | None:
        """Return the placement record of a group, whatever the state of its database."""
        return self.catalog.groups.get(group)

    def group_count(self) -> int:
        """Return the number of groups including the catalog, or 0 while this node does not have the catalog."""
        return 1 + len(self.catalog.groups) if CATALOG_GROUP in self._node.replicas else 0

    def not_found_error(self, group: GroupId) -> NotFound:
        """Return the error for a group that no longer exists. It names the database if that is known."""
        name = self._names.get(group)
        return NotFound("group", str(group)) if name is None else NotFound("database", name)

    def nodes(self) -> dict[NodeId, NodeRecord]:
        """Return the nodes of the cluster, without those that were removed."""
        return {node: record for node, record in self.catalog.nodes.items() if record.state != "removed"}

    def remote_peers(self) -> frozenset[NodeId]:
        """Return the nodes in other regions. A node without a region counts as near to all."""
        nodes = self.catalog.nodes
        me = nodes.get(self._node.node)
        if me is None or not me.region:
            return frozenset()
        return frozenset(node for node, record in nodes.items() if record.region not in ("", me.region))

    def is_removed(self, node: NodeId) -> bool:
        """Return whether this node knows that a node was removed. A removal is final."""
        if CATALOG_GROUP not in self._node.replicas:
            return False
        record = self.catalog.nodes.get(node)
        return record is not None and record.state == "removed"

    def store_id_of(self, node: NodeId) -> StoreId | None:
        """Return the id of a node's data directory, if it is registered."""
        record = self.catalog.nodes.get(node) if CATALOG_GROUP in self._node.replicas else None
        return None if record is None else record.store_id

    def add_initial_peers(self, addresses: Mapping[NodeId, str]) -> None:
        """Add peers that this node learned of before it had a catalog."""
        self._peers.update(addresses)

    def remove_initial_peer(self, node: NodeId) -> None:
        """Stop dialling a peer that is named in the settings, unless it registers later."""
        self._peers.pop(node, None)

    def record_announced_address(self, node: NodeId, address: str) -> bool:
        """Record the address announced by a peer that has just connected. Return whether it is new.

        This is needed because the catalog cannot record that a node has moved while it needs that node's vote to
        commit.
        """
        if not address:
            return False
        self._heard[node] = address
        if self.addresses().get(node) == address:
            return False
        self._chosen[node] = address
        return True

    def rotate_address(self, node: NodeId) -> bool:
        """Switch to the next known address of a lost peer: announced, registered or configured, in rotation.

        This is needed because after all nodes have moved at once, none can tell the others. Return whether there is
        another address.
        """
        present = self.addresses().get(node)
        # A peer announces its address only when it connects, so that address must stay in the rotation.
        sources = (self._heard, self._registered_addresses(), self._peers)
        known = list(dict.fromkeys(source[node] for source in sources if node in source))
        if node in self._dial or known in ([], [present]):
            return False
        self._chosen[node] = known[(known.index(present) + 1) % len(known) if present in known else 0]
        return True

    def addresses(self) -> dict[NodeId, str]:
        """Return the address to dial for each peer. Precedence: override, chosen, registered, then initially given."""
        known = {**self._peers, **self._registered_addresses(), **self._chosen, **self._dial}
        return {node: address for node, address in known.items() if not self.is_removed(node)}

    def _registered_addresses(self) -> dict[NodeId, str]:
        if CATALOG_GROUP not in self._node.replicas:
            return {}
        return {node: record.peer for node, record in self.catalog.nodes.items()}


def database_machine(replica: Replica) -> DatabaseMachine:
    machine = replica.machine
    assert isinstance(machine, DatabaseMachine), (replica.group, machine)
    return machine
