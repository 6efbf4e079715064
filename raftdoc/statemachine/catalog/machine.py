"""The state machine of group 0: nodes, databases, their groups, and the placement of replicas."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType

from raftdoc.access.quotas import Quota
from raftdoc.ids import ClusterId, GroupId, Index, NodeId
from raftdoc.levels import CLUSTER_VERSION_MIN
from raftdoc.placement.policy import PlacementPolicy
from raftdoc.raft.messages import Entry
from raftdoc.statemachine.catalog.access_records import AccessState
from raftdoc.statemachine.catalog.backup_schedules import BackupSchedule
from raftdoc.statemachine.catalog.records import (
    FIRST_GROUP,
    FOLLOWED_META_NAME,
    NEXT_GROUP_META_NAME,
    ClusterRecord,
    DatabaseRecord,
    GroupRecord,
    NodeRecord,
    RebalancingRecord,
    ShardRecord,
    effective_policy,
    load_access,
    load_backups,
    load_cluster,
    load_databases,
    load_default_policy,
    load_nodes,
    load_quotas,
    load_rebalancing,
    load_shards,
)
from raftdoc.statemachine.catalog.slice import CatalogSlice
from raftdoc.statemachine.digest import machine_digest
from raftdoc.statemachine.dispatch import apply_commands, has_commands
from raftdoc.statemachine.effort import UNLIMITED_EFFORT
from raftdoc.statemachine.handlers import CATALOG_HANDLERS
from raftdoc.statemachine.idempotency.records import (
    DEFAULT_LIMITS,
    IdempotencyLimits,
    IdempotencyRecords,
    look_up_outcome,
)
from raftdoc.statemachine.outcome import IdempotencyRecord, IdempotencyUsage, Outcome
from raftdoc.statemachine.staging import PrecomputedEntry, StagedWrites, load_number, load_progress, state_format
from raftdoc.storage.engine import Engine
from raftdoc.storage.keyspace import GroupKeys

__all__ = [
    "CatalogMachine",
    "ClusterRecord",
    "DatabaseRecord",
    "GroupRecord",
    "NodeRecord",
    "RebalancingRecord",
    "ShardRecord",
]


class CatalogMachine:
    """The catalog. The same entries produce the same bytes, however they are batched into `apply` calls."""

    def __init__(
        self,
        engine: Engine,
        keys: GroupKeys,
        *,
        request_bounds: IdempotencyLimits = DEFAULT_LIMITS,
        access_changes_max: int | None = None,
    ) -> None:
        """Load the state from the engine. `request_bounds` have to be the same on every replica.

        If `access_changes_max` is set, `apply` stops after the entry that reaches this many changes to users, roles and
        tokens.

        Raises:
            StateCorrupt: a record cannot be read.
            FormatTooNew: the state was written by a newer version.
        """
        self._engine = engine
        self._keys = keys
        self._access_changes_max = access_changes_max
        self._progress = load_progress(engine, keys)
        self._requests = IdempotencyRecords(engine, keys, request_bounds)
        self._cluster = load_cluster(engine, keys)
        self._nodes = load_nodes(engine, keys)
        self._databases = load_databases(engine, keys)
        self.databases: Mapping[str, DatabaseRecord] = MappingProxyType(self._databases)
        """The databases by name, including those that are not open. Not a property, because every request reads it."""
        self._shards = load_shards(engine, keys)
        self._groups = _merge_group_records(self._databases, self._shards)
        self._next_group = GroupId(load_number(engine, keys, NEXT_GROUP_META_NAME, FIRST_GROUP))
        self._rebalancing = load_rebalancing(engine, keys)
        self._access = load_access(engine, keys)
        self._backups = load_backups(engine, keys)
        self._quotas: Mapping[str, Quota] = load_quotas(engine, keys)
        self._followed_until_ms = load_number(engine, keys, FOLLOWED_META_NAME, 0)
        self._default_policy = load_default_policy(engine, keys)
        self._changed_groups: set[GroupId] = set()
        self._ahead: PrecomputedEntry[CatalogSlice] = PrecomputedEntry()

    @property
    def applied_index(self) -> Index:
        return self._progress.applied_index

    @property
    def log_time_ms(self) -> int:
        """The log time of the last applied entry."""
        return self._progress.log_time_ms

    @property
    def level(self) -> int:
        """The cluster version: the highest version of any applied command. RAISE_LEVEL starts each version."""
        return max(CLUSTER_VERSION_MIN, self._progress.feature_level)

    @property
    def state_format(self) -> int:
        """The format version of the stored state. Nodes that do not support it cannot receive this state."""
        return state_format(self._progress.feature_level)

    @property
    def cluster_id(self) -> ClusterId | None:
        """None until the catalog is initialised."""
        return None if self._cluster is None else self._cluster.id

    @property
    def cursor_key(self) -> bytes | None:
        """The 32-byte key that signs cursors, or None until the catalog is initialised."""
        return None if self._cluster is None else self._cluster.cursor_key

    @property
    def nodes(self) -> Mapping[NodeId, NodeRecord]:
        """The nodes by id, including removed nodes, which are never deleted."""
        return MappingProxyType(self._nodes)

    @property
    def groups(self) -> Mapping[GroupId, GroupRecord]:
        """The placement record of each group: every database's primary shard first, then the other shards."""
        return MappingProxyType(self._groups)

    def take_changed_groups(self) -> set[GroupId]:
        """Return the groups whose record was set or removed since the last call, or since the state was loaded."""
        changed, self._changed_groups = self._changed_groups, set()
        return changed

    def owner_of(self, group: GroupId) -> DatabaseRecord | None:
        """Return the record of the database that a group belongs to, whatever its state."""
        record = self._groups.get(group)
        if isinstance(record, ShardRecord):
            record = self._groups.get(record.primary)
        assert record is None or isinstance(record, DatabaseRecord), record
        return record

    @property
    def default_policy(self) -> PlacementPolicy:
        """The cluster's default for the fields that a database's placement policy does not set."""
        return self._default_policy

    def policy_of(self, record: GroupRecord) -> PlacementPolicy:
        """Return the effective placement policy of a group."""
        return effective_policy(record, self._groups.get, self._default_policy)

    def is_excluded(self, group: GroupId, node: NodeId) -> bool:
        """Return whether the placement of a group keeps its data out of a node's region."""
        record, member = self.groups.get(group), self.nodes.get(node)
        if record is None or member is None:
            return False
        policy = self.policy_of(record)
        return not (policy.allows_voter_in(member.region) or policy.read_replica_counts.get(member.region))

    def replica_count_of(self, record: GroupRecord) -> int:
        """Return the number of voters that a group should have."""
        return self.policy_of(record).replicas or record.replica_count

    @property
    def next_group(self) -> GroupId:
        """All group ids used so far are lower than this."""
        return self._next_group

    @property
    def rebalancing(self) -> RebalancingRecord:
        """The last rebalancing pass."""
        return self._rebalancing

    @property
    def access(self) -> AccessState:
        """Users, roles and tokens, as an immutable snapshot that is replaced on every change."""
        return self._access

    @property
    def backups(self) -> Mapping[str, BackupSchedule]:
        """The backup schedules, by database name."""
        return MappingProxyType(self._backups)

    @property
    def quotas(self) -> Mapping[str, Quota]:
        """The quotas by database name, as a snapshot that is replaced on every change. See `quotas`."""
        return self._quotas

    @property
    def followed_until_ms(self) -> int:
        """The log time until which new databases open with their change log enabled, for a reader of all of them."""
        return self._followed_until_ms

    def apply(self, entries: Sequence[Entry], effort_max: int = UNLIMITED_EFFORT) -> list[list[Outcome]]:
        """Apply the entries that follow applied_index, in one engine batch. Return the outcomes per applied entry.

        The call may stop early because of `access_changes_max`. Pass the remaining entries to the next call.
        `effort_max` has no effect, because all catalog commands are cheap.

        Raises:
            EngineBusy: nothing was written and nothing changed in memory. Call again later.
            FormatTooNew: this version does not support one of the commands.
            StateCorrupt: an entry is malformed.
        """
        if not entries:
            return []
        target, outcomes = self._ahead.take(entries[0], self._create_slice)
        most = self._access_changes_max
        for entry in entries[len(outcomes) :]:
            if most is not None and target.access.number - self._access.number >= most:
                break
            outcomes.append(self._apply_entry(target, entry))
        staged = target.staged
        staged.finish()
        self._engine.write(staged.changes)
        self._commit(target)
        return outcomes

    def estimate_apply_us(self, command: bytes) -> int:
        """Return 0, because all catalog commands are cheap."""
        return 0

    def compute_next_entry(self, entry: Entry) -> None:
        """Equivalent to `speculate_entry`, because all catalog commands are cheap."""
        self.speculate_entry(entry)

    def command_weight(self, command: bytes) -> int:
        """Return the size of the command. The catalog has no large records that would add to its cost."""
        return len(command)

    def find_uncached_for_entries(self, entries: Iterable[Entry]) -> None:
        """Return None, because the whole state is in memory."""

    def speculate_entry(self, entry: Entry) -> None:
        """Precompute the effect of the entry after applied_index, without changing any state.

        The entry may never be applied. If the next `apply` call starts with the same entry, it reuses the result.
        Raises the same errors as `apply`.
        """
        self._ahead.prepare(entry, self._create_slice, self._apply_entry)

    def _create_slice(self) -> CatalogSlice:
        return CatalogSlice(
            StagedWrites(self._engine, self._keys, self._progress),
            self._cluster,
            self._nodes,
            self._databases,
            self._shards,
            self._next_group,
            self._rebalancing,
            self._access,
            self._backups,
            self._quotas,
            self._followed_until_ms,
            self._default_policy,
            CATALOG_HANDLERS,
        )

    def _apply_entry(self, target: CatalogSlice, entry: Entry) -> list[Outcome]:
        target.staged.begin_entry(entry)
        if not has_commands(entry):
            return []
        self._requests.evict(target.staged)
        return apply_commands(target, self._requests, entry)

    def _commit(self, target: CatalogSlice) -> None:
        self._progress = target.staged.progress
        self._requests.commit(target.staged)
        self._cluster = target.cluster
        self._nodes = target.nodes
        self._databases, self.databases = target.databases, MappingProxyType(target.databases)
        self._shards = target.shards
        if target.changed_groups:
            self._groups = _merge_group_records(self._databases, self._shards)
            self._changed_groups |= target.changed_groups
        self._next_group = target.next_group
        self._rebalancing = target.rebalancing
        self._access = target.access
        self._backups = target.backups
        self._quotas = target.quotas
        self._followed_until_ms = target.followed_until_ms
        self._default_policy = target.default_policy

    @property
    def document_bytes(self) -> int:
        """Always 0: the catalog stores no documents."""
        return 0

    @property
    def idempotency_usage(self) -> IdempotencyUsage:
        return IdempotencyUsage(self._progress.request_count, self._progress.kept_bytes)

    @property
    def request_horizon_ms(self) -> int:
        """The latest timestamp of any UUIDv7 idempotency key that has been evicted."""
        return self._progress.request_horizon_ms

    def request_outcome(self, key: str) -> IdempotencyRecord | None:
        """Return the record of an idempotency key."""
        return self._requests.get(key)

    def look_up_outcome(self, key: str, fingerprint: bytes, time_ms: int) -> Outcome | None:
        """Return the outcome that a command with this idempotency key would replay, or None if the key is unused."""
        return look_up_outcome(self._keys, self._engine.get, key, fingerprint, time_ms, self.request_horizon_ms)

    def digest(self) -> dict[str, str]:
        """Return the state digest of `$requests` and `$meta`. It is equal on replicas at equal applied index."""
        return machine_digest(self._progress, self._keys, {})


def _merge_group_records(
    databases: Mapping[str, DatabaseRecord], shards: Mapping[GroupId, ShardRecord]
) -> dict[GroupId, GroupRecord]:
    return {**{record.group: record for record in databases.values()}, **shards}
