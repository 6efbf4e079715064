"""This node's view of the cluster: members, groups, leaders, indexes; and whether the node is ready."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from itertools import chain, islice

from raftdoc import limits
from raftdoc.cluster.descriptions import ClusterStatus, GroupStatus, MemberStatus, ReplicaStatus, UpgradeStatus
from raftdoc.cluster.releases import ReleaseTracker
from raftdoc.ids import CATALOG_GROUP, ClusterId, GroupId, Index, NodeId, Term
from raftdoc.node.gauges import list_search_index_progress
from raftdoc.node.node import Node
from raftdoc.node.replica import Replica
from raftdoc.query.search_indexes.view import SearchIndexProgress
from raftdoc.routing.directory import ClusterDirectory
from raftdoc.routing.leaders import LeaderTracker
from raftdoc.statemachine.catalog.machine import GroupRecord
from raftdoc.statemachine.database_machine import DatabaseMachine

READY_LAG_ENTRIES_MAX = 1000
BRIEF_GROUPS_MAX = 256
NOT_READY_REASONS_MAX = 20
PROPAGATION_WAIT_MS_MAX = 2_000
"""How long a catalog change waits for the reachable nodes to apply it."""
POLL_INTERVAL_S = 0.02

REPORTED_LIMITS = (
    "DOCUMENT_BYTES_MAX",
    "DOCUMENT_DEPTH_MAX",
    "DOCUMENT_ID_BYTES_MAX",
    "BULK_BYTES_MAX",
    "BULK_DOCUMENTS_MAX",
    "ATOMIC_BATCH_BYTES_MAX",
    "LIST_LIMIT_MAX",
    "FILE_BYTES_MAX",
    "CLUSTER_NODES_MAX",
    "REMOVED_NODES_MAX",
    "DATABASES_MAX",
    "SHARDS_MAX",
    "GROUPS_MAX",
    "NODE_GROUPS_MAX",
    "COLLECTIONS_MAX",
    "USERS_MAX",
    "ROLES_MAX",
    "TOKENS_MAX",
    "ISSUERS_MAX",
    "INDEXES_MAX",
    "INDEX_SHARE_MAX",
    "INDEX_WORK_MAX",
    "INDEX_FIELDS_MAX",
    "INDEX_KEY_BYTES_MAX",
    "INDEX_ENTRIES_PER_DOCUMENT_MAX",
    "IDEMPOTENCY_KEY_BYTES_MAX",
    "IDEMPOTENCY_RETENTION_MS",
    "IDEMPOTENCY_RECORDS_MAX",
    "IDEMPOTENCY_KEPT_BYTES_MAX",
    "IDEMPOTENCY_ANSWER_BYTES_MAX",
    "REQUEST_TIMEOUT_MS",
    "REQUEST_TIMEOUT_MS_MAX",
)
"""The constants of `limits` that the status includes. Clients read them by these names, in lower case."""
PUBLIC_LIMIT_NAMES = {"SHARDS_MAX": "parts_max"}
"""Limits whose public field name differs from the name of their constant."""


class StatusReporter:
    def __init__(
        self,
        node: Node,
        directory: ClusterDirectory,
        leaders: LeaderTracker,
        cluster_id: ClusterId,
        limits_in_force: Mapping[str, int],
        releases: ReleaseTracker,
    ) -> None:
        self._node = node
        self._directory = directory
        self._leaders = leaders
        self.cluster_id = cluster_id
        self._releases = releases
        self._was_catalog_ready = False
        """Whether this node's replica of the catalog was caught up at the last readiness check."""
        self.unready_processes: Sequence[str] = ()
        """On a node that runs several processes: the processes that its supervisor is still waiting for."""
        defaults = {PUBLIC_LIMIT_NAMES.get(name, name.lower()): int(getattr(limits, name)) for name in REPORTED_LIMITS}
        self._limits = defaults | dict(limits_in_force)

    def member_statuses(self) -> tuple[MemberStatus, ...]:
        return tuple(
            MemberStatus(
                record.id,
                record.http,
                record.peer,
                record.host,
                self.is_responsive(record.id),
                record.state,
                self.version_of(record.id),
                record.store_id,
                record.region or None,
                record.zone or None,
            )
            for _, record in sorted(self._directory.nodes().items())
        )

    def cluster_status(self, *, is_brief: bool = False) -> ClusterStatus:
        """Return the cluster status.

        With `is_brief`, list only the catalog and up to BRIEF_GROUPS_MAX other groups, preferring non-quiescent ones.
        """
        records = self._directory.catalog.groups
        ids = dict.fromkeys(chain([CATALOG_GROUP], self._node.awake_replicas, self._node.replicas, records))
        groups = tuple(
            self._local_group_status(replica)
            if (replica := self._node.replicas.get(group))
            else self._remote_group_status(records[group])
            for group in sorted(islice(ids, 1 + BRIEF_GROUPS_MAX if is_brief else None))
        )
        infos = [info for _, info in list_search_index_progress(self._node)]
        derived = SearchIndexProgress.combine(infos) if infos else None
        return ClusterStatus(
            self.cluster_id,
            self._node.node,
            self.member_statuses(),
            groups,
            self._limits,
            self._directory.cluster_version,
            self.upgrade_status(),
            derived,
        )

    def version_of(self, node: NodeId) -> str | None:
        """Return the release of a node, if this node knows it."""
        release = self._releases.release_of(node)
        return None if release is None else release.version

    def upgrade_status(self) -> UpgradeStatus | None:
        """Return the status of the pending upgrade, or None if there is none."""
        level = self._releases.own.level_max
        if self._directory.cluster_version >= level:
            return None
        reasons = [self._releases.upgrade_blocker(node, level) for node in sorted(self._directory.nodes())]
        return UpgradeStatus(level, tuple(reason for reason in reasons if reason is not None))

    def not_ready_reasons(self) -> list[str]:
        """Return the reasons why this node is not ready. An empty list means that it is ready."""
        missing = []
        me = self._directory.nodes().get(self._node.node)
        if me is not None and me.state == "joining":
            missing.append("this node is joining the cluster")
        if self._node.is_draining:
            missing.append("this node is stopping")
        if me is None:
            missing.append("this node is not registered in the catalog yet")
        # Skip quiescent replicas that have a leader: they have the leader's whole log, and wake if its node is lost.
        groups = chain(self._node.awake_replicas, self._node.quiescent.leaderless)
        lacks = [lack for group in groups if (lack := self._not_ready_reason(self._node.replicas[group]))]
        self._was_catalog_ready = not self._not_ready_reason(self._node.replicas[CATALOG_GROUP])
        missing += lacks[:NOT_READY_REASONS_MAX]
        if len(lacks) > NOT_READY_REASONS_MAX:
            missing.append(f"{len(lacks) - NOT_READY_REASONS_MAX} more groups are not ready")
        if missing and self._node.health.is_disk_full:
            # A full disk alone does not make a node unready: it can serve reads as long as it has missed no write.
            missing.insert(0, "the disk of this node is full")
        return missing

    def _not_ready_reason(self, replica: Replica) -> str:
        """Return why a local replica is not ready. Return "" if it is ready, or if other nodes serve its group."""
        group, core, me = replica.group, replica.core, self._node.node
        if group != CATALOG_GROUP and not self._directory.is_serving(replica):
            return ""
        if core.leader is None:
            return f"group {group} has no leader"
        # Don't use `answers` here: when a leader dies, all its followers would become unready at the same time.
        if core.leader != me and self._node.is_peer_lost(core.leader):
            return f"this node does not reach {core.leader}, the leader of group {group}"
        # A node that needs a snapshot cannot learn the leader's position from the log.
        reported = core.commit_index if core.leader == me else self._node.staleness.applied_index(core.leader, group)
        if reported is None or core.commit_index == 0:
            return f"group {group} has not learned from its leader how far it is"
        lag = max(reported, core.commit_index) - replica.machine.applied_index
        # To become ready, a node must have applied the whole catalog log, because one missing entry can make it reject
        # a valid login. A node that is already ready may lag a little, or every catalog change would briefly make it
        # unready.
        lag_max = READY_LAG_ENTRIES_MAX if group != CATALOG_GROUP or self._was_catalog_ready else 0
        is_behind = lag > lag_max or core.is_blocked_by_full_disk(reported)
        return f"group {group} has {lag} entries to apply" if is_behind else ""

    def unreached_leader_reasons(self) -> list[str]:
        """Return why this node cannot serve groups of which it has no replica, if clients should use other nodes.

        A group without a reachable majority may be down for all nodes, which must stay ready for the other databases.
        So such a group counts only if this node can serve none at all.
        """
        node, directory, records = self._node, self._directory, self._directory.catalog.groups
        lost = {peer for peer in directory.nodes() if peer != node.node and node.is_peer_lost(peer)}
        if not lost:
            return []
        lost_shares = {
            group: len(lost.intersection(records[group].replicas)) / len(records[group].replicas)
            for group in records.keys() - node.loads.led_groups(but=lost)
            if not lost.isdisjoint(records[group].replicas)
            and directory.group_replica(group) is None
            and self._leaders.leader_for_display(group) in (None, *lost)
        }
        groups = [group for group, share in lost_shares.items() if share < 1 / 2 or len(lost_shares) == len(records)]
        return [f"this node reaches no leader of group {group}" for group in sorted(groups)[:NOT_READY_REASONS_MAX]]

    def is_responsive(self, node: NodeId) -> bool:
        """Return whether a node is this node or a responsive peer.

        Being connected is not enough: a hung peer is too.
        """
        return node == self._node.node or self._node.is_peer_responsive(node)

    async def wait_for_propagation(self, index: Index, deadline_ns: int) -> tuple[NodeId, ...]:
        """Wait until all reachable nodes have caught up with this node's catalog. Return the nodes that have not."""
        index = max(index, self._directory.catalog.applied_index)
        return await self.wait_for_nodes(lambda: self.nodes_behind(index), deadline_ns)

    async def wait_for_nodes(self, missing: Callable[[], tuple[NodeId, ...]], deadline_ns: int) -> tuple[NodeId, ...]:
        """Wait briefly while `missing()` includes a responsive node. Return the nodes that are still missing."""
        now_ns = self._node.clock.now_ns
        until_ns = min(now_ns() + PROPAGATION_WAIT_MS_MAX * limits.NS_PER_MS, deadline_ns)
        while nodes := missing():
            if now_ns() >= until_ns or not any(map(self.is_responsive, nodes)):
                break
            await asyncio.sleep(POLL_INTERVAL_S)
        return nodes

    def nodes_behind(self, index: Index) -> tuple[NodeId, ...]:
        """Return the other nodes that are not known to have applied the catalog up to an index."""
        applied_index = self._node.staleness.applied_index
        return tuple(
            node
            for node in sorted(self._directory.nodes())
            if node != self._node.node
            and (not self._node.is_peer_connected(node) or (applied_index(node, CATALOG_GROUP) or 0) < index)
        )

    def _local_group_status(self, replica: Replica) -> GroupStatus:
        core = replica.core
        database = None if replica.group == CATALOG_GROUP else self._directory.database_name_of(replica.group)
        members = core.configuration.members()
        replicas = tuple(self._replica_status(replica, member) for member in sorted(members))
        shard = self._shard_number(replica.group)
        size = replica.machine.document_bytes if isinstance(replica.machine, DatabaseMachine) else None
        load, readers = self._node.loads.group_load(replica.group), tuple(sorted(core.read_replicas & members))
        return GroupStatus(
            replica.group, database, core.leader, core.term, core.commit_index, replicas, shard, size, load, readers
        )

    def _remote_group_status(self, record: GroupRecord) -> GroupStatus:
        """Return the status of a group that has no replica on this node. Its term and commit index are unknown."""
        leader = self._leaders.leader_for_display(record.group)
        roles = dict.fromkeys(record.replicas, "follower") | dict.fromkeys(record.read_replicas, "learner")
        replicas = tuple(
            ReplicaStatus(
                node, "leader" if node == leader else role, self._node.staleness.applied_index(node, record.group)
            )
            for node, role in sorted(roles.items())
        )
        database = self._directory.database_name_of(record.group)
        load = self._node.loads.group_load(record.group)
        size = None if load is None else load.bytes
        shard, readers = self._shard_number(record.group), record.read_replicas
        return GroupStatus(record.group, database, leader, Term(0), Index(0), replicas, shard, size, load, readers)

    def _shard_number(self, group: GroupId) -> int | None:
        """Return the 1-based number of the shard that a group serves, or None."""
        owner = self._directory.owning_database(group)
        return owner.parts.index(group) + 1 if owner is not None and group in owner.parts else None

    def _replica_status(self, replica: Replica, member: NodeId) -> ReplicaStatus:
        if member == self._node.node:
            role = replica.core.role.name.lower() if replica.core.configuration.is_voter(member) else "learner"
            return ReplicaStatus(member, role, replica.machine.applied_index)
        is_voter = replica.core.configuration.is_voter(member)
        role = "leader" if member == replica.core.leader else "follower" if is_voter else "learner"
        return ReplicaStatus(member, role, self._node.staleness.applied_index(member, replica.group))
