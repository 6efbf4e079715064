"""The catalog's working state during one `apply` call: copies of its records, and the pending writes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from raftdoc.access.quotas import NO_QUOTA, Quota
from raftdoc.ids import GroupId, NodeId
from raftdoc.levels import Feature
from raftdoc.placement.policy import PlacementPolicy
from raftdoc.statemachine.catalog.access_records import (
    ACCESS_META_NAME,
    ISSUER_PREFIX,
    ROLE_PREFIX,
    TOKEN_PREFIX,
    USER_PREFIX,
    AccessState,
    IssuerRecord,
    RoleRecord,
    TokenRecord,
    UserRecord,
)
from raftdoc.statemachine.catalog.backup_schedules import BACKUP_PREFIX, BackupSchedule
from raftdoc.statemachine.catalog.records import (
    CLUSTER_META_NAME,
    DATABASE_PREFIX,
    DEFAULT_POLICY_META_NAME,
    FOLLOWED_META_NAME,
    NEXT_GROUP_META_NAME,
    NODE_PREFIX,
    QUOTA_PREFIX,
    REBALANCING_META_NAME,
    SHARD_PREFIX,
    ClusterRecord,
    DatabaseRecord,
    GroupRecord,
    NodeRecord,
    RebalancingRecord,
    ShardRecord,
    effective_policy,
    encode_record,
    encode_trimmed_record,
)
from raftdoc.statemachine.commands import AccessKind
from raftdoc.statemachine.commands.ops import Command
from raftdoc.statemachine.dispatch import Handler
from raftdoc.statemachine.staging import StagedWrites


class CatalogSlice:
    """The state that catalog handlers modify. It is copied in full, because it is small and rarely written."""

    def __init__(
        self,
        staged: StagedWrites,
        cluster: ClusterRecord | None,
        nodes: Mapping[NodeId, NodeRecord],
        databases: Mapping[str, DatabaseRecord],
        shards: Mapping[GroupId, ShardRecord],
        next_group: GroupId,
        rebalancing: RebalancingRecord,
        access: AccessState,
        backups: Mapping[str, BackupSchedule],
        quotas: Mapping[str, Quota],
        followed_until_ms: int,
        default_policy: PlacementPolicy,
        handlers: Mapping[int, Handler[CatalogSlice]],
    ) -> None:
        self.staged = staged
        self.handlers = handlers
        self.cluster = cluster
        self.nodes = dict(nodes)
        self.databases = dict(databases)
        self.shards = dict(shards)
        self.next_group = next_group
        self.rebalancing = rebalancing
        self.access = access
        self.backups = dict(backups)
        self.quotas = quotas
        self.followed_until_ms = followed_until_ms
        self.default_policy = default_policy
        self.changed_groups: set[GroupId] = set()
        """The groups whose record was set or removed."""

    def prefetch(self, commands: Sequence[Command]) -> None:
        """Do nothing: the whole catalog is in memory."""

    def set_database(self, record: DatabaseRecord) -> None:
        self.databases[record.name] = record
        self.changed_groups.add(record.group)
        self._put_meta(f"{DATABASE_PREFIX}{record.name}", encode_trimmed_record(record, "parts"))

    def remove_database(self, name: str) -> None:
        self.changed_groups.add(self.databases.pop(name).group)
        self._put_meta(f"{DATABASE_PREFIX}{name}", None)
        if name in self.backups and self.staged.progress.feature_level < Feature.SCHEDULES_BY_NAME:
            self.remove_backup(name)

    def set_backup(self, record: BackupSchedule) -> None:
        self.backups[record.database] = record
        self._put_meta(f"{BACKUP_PREFIX}{record.database}", encode_record(record))

    def remove_backup(self, database: str) -> None:
        del self.backups[database]
        self._put_meta(f"{BACKUP_PREFIX}{database}", None)

    def set_quota(self, name: str, quota: Quota) -> None:
        """Set the quota of a name. The mapping is replaced, so that its readers can detect a change by identity."""
        quotas = self.quotas = {**self.quotas, name: quota}
        if quota == NO_QUOTA:
            del quotas[name]
        self._put_meta(f"{QUOTA_PREFIX}{name}", None if quota == NO_QUOTA else encode_record((name, *quota)))

    def group(self, group: GroupId) -> GroupRecord | None:
        """Return the placement record of a database's or a shard's group, or None."""
        return self.shards.get(group) or next(
            (record for record in self.databases.values() if record.group == group), None
        )

    def policy_of(self, record: GroupRecord) -> PlacementPolicy:
        """Return the effective placement policy of a group."""
        return effective_policy(record, self.group, self.default_policy)

    def set_group(self, record: GroupRecord) -> None:
        if isinstance(record, DatabaseRecord):
            self.set_database(record)
        else:
            self.shards[record.group] = record
            self.changed_groups.add(record.group)
            self._put_meta(_shard_meta_name(record.group), encode_trimmed_record(record, "read_replicas"))

    def remove_shard(self, group: GroupId) -> None:
        del self.shards[group]
        self.changed_groups.add(group)
        self._put_meta(_shard_meta_name(group), None)

    def set_node(self, record: NodeRecord) -> None:
        self.nodes[record.id] = record
        self._put_meta(f"{NODE_PREFIX}{record.id}", encode_trimmed_record(record, "region"))

    def set_cluster(self, record: ClusterRecord) -> None:
        self.cluster = record
        stored = record if record.first_level >= Feature.UPGRADES else record[:-1]
        self._put_meta(CLUSTER_META_NAME, encode_record(stored))

    def set_rebalancing(self, record: RebalancingRecord) -> None:
        self.rebalancing = record
        stored = record if record.chosen else record[:-1]
        self._put_meta(REBALANCING_META_NAME, encode_record(stored))

    def set_followed_until(self, time_ms: int) -> None:
        self.followed_until_ms = time_ms
        self._put_meta(FOLLOWED_META_NAME, b"%d" % self.followed_until_ms)

    def set_default_policy(self, policy: PlacementPolicy) -> None:
        self.default_policy = policy
        self._put_meta(DEFAULT_POLICY_META_NAME, encode_record(policy))

    def set_access(
        self,
        access: AccessState,
        kind: AccessKind,
        name: str,
        record: UserRecord | RoleRecord | TokenRecord | IssuerRecord | None,
    ) -> None:
        """Install a new AccessState and store the one record that changed, or delete it if `record` is None."""
        self.access = access
        prefix = {
            AccessKind.USER: USER_PREFIX,
            AccessKind.ROLE: ROLE_PREFIX,
            AccessKind.TOKEN: TOKEN_PREFIX,
            AccessKind.ISSUER: ISSUER_PREFIX,
        }[kind]
        fields: tuple[object, ...] | None = record
        if isinstance(record, RoleRecord | UserRecord):
            # Invariant: omit empty trailing fields, so that the record has the same bytes as before those fields
            # existed.
            fields = record[: max(at for at, value in enumerate(record, 1) if value not in ((), ""))]
        if isinstance(record, IssuerRecord):
            fields = record.name, record.settings.to_fields(), *record[2:]
        self._put_meta(f"{prefix}{name}", None if fields is None else encode_record(fields))
        self._put_meta(ACCESS_META_NAME, b"%d" % access.number)

    def allocate_group_id(self) -> GroupId:
        """Allocate a group id that has never been used."""
        group = self.next_group
        self.next_group = GroupId(group + 1)
        self._put_meta(NEXT_GROUP_META_NAME, b"%d" % self.next_group)
        return group

    def _put_meta(self, name: str, value: bytes | None) -> None:
        self.staged.put_meta(self.staged.keys.meta_key(name), value)


def _shard_meta_name(group: GroupId) -> str:
    return f"{SHARD_PREFIX}{group:010d}"
