"""The records of the catalog, and how they are stored: one META record per node and per database."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, Literal, NamedTuple, TypeAlias

import msgpack
import orjson

from raftdoc.access.quotas import Quota
from raftdoc.errors import StateCorrupt
from raftdoc.ids import ClusterId, GroupId, Index, NodeId, StoreId
from raftdoc.levels import CLUSTER_VERSION_MIN
from raftdoc.limits import REPLICAS
from raftdoc.placement.policy import NO_POLICY, PlacementPolicy
from raftdoc.placement.view import NodeState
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
from raftdoc.statemachine.catalog.layouts import NEVER_SPLIT, ArchiveLocation, ReshardingState
from raftdoc.statemachine.staging import load_number
from raftdoc.storage.engine import Engine
from raftdoc.storage.keyspace import GroupKeys, prefix_stop

CLUSTER_META_NAME: Final = "cluster"
NEXT_GROUP_META_NAME: Final = "next_group"
FOLLOWED_META_NAME: Final = "followed_until_ms"
DEFAULT_POLICY_META_NAME: Final = "default_policy"
REBALANCING_META_NAME: Final = "rebalancing"
NODE_PREFIX: Final = "node/"
DATABASE_PREFIX: Final = "database/"
SHARD_PREFIX: Final = "part/"
QUOTA_PREFIX: Final = "quota/"

FIRST_GROUP: Final = GroupId(1)

RESTORING_OPTION: Final = "restoring"
"""The option that marks a database as being restored, and so still incomplete. Its value is
a note about the restore.
"""
RESTORING_SUFFIX: Final = ".restoring"
"""Restores and copies append this suffix to a database's name until the database is complete."""
ATTEMPT_FIELD: Final = "attempt"
"""The field of the RESTORING_OPTION note that identifies the restore attempt that owns the database. See `fences`."""
LOST_SHARDS_FIELD: Final = "has_lost_shards"
"""The field of the RESTORING_OPTION note with which a recovery closes a database that is no longer complete."""
NO_ATTEMPT: Final = "none"
"""The attempt id used for a database that has no restore note, or whose note has no attempt."""

DatabaseState = Literal["opening", "open", "closing"]
"""While a database is `opening`, its groups get their roles, change logs and size limit, if they need any."""


class ClusterRecord(NamedTuple):
    id: ClusterId
    cursor_key: bytes
    created_ms: int
    first_level: int = CLUSTER_VERSION_MIN
    """The version at which the cluster was created. Stored only from version 2 on, because release 0.1.0 cannot read
    it.
    """


class NodeRecord(NamedTuple):
    id: NodeId
    store_id: StoreId
    http: str
    peer: str
    host: str
    state: NodeState = "member"
    region: str = ""
    zone: str = ""
    """`region` and `zone` are stored only if set, because releases before cluster version 4 cannot read them."""
    mongo: str = ""
    """The address at which drivers reach the node, as host:port. Stored only if set, from cluster version 5 on."""


NEVER_RENAMED: Final = Index(0)


class DatabaseRecord(NamedTuple):
    name: str
    group: GroupId
    """The group of the primary shard. In an unsharded database, this group holds all the data."""
    created_ms: int
    options_json: bytes
    """The options, as JSON with sorted keys."""
    state: DatabaseState
    replicas: tuple[NodeId, ...]
    """The nodes that currently have a replica. During a move, this includes both the old and the new nodes."""
    preferred_leader: NodeId
    replica_count: int = REPLICAS
    """The number of voters, unless a placement policy sets it. See `CatalogMachine.replica_count_of`."""
    wanted: tuple[NodeId, ...] = ()
    """The target nodes of a move in progress. Empty if the group is not moving."""
    generation: int = 0
    """How many times the group's placement has changed. In generation 0, replicas start with `replicas` as their Raft
    configuration. Later replicas start without a configuration and get it from the log.
    """
    note: str = ""
    """Why the last move was aborted, or "" if it was not."""
    parts: tuple[GroupId, ...] = ()
    """The groups of the other shards, in hash range order. Stored only if non-empty, because the first release cannot
    read this field.
    """
    renamed_at: Index = NEVER_RENAMED
    """The catalog log index of the last rename, including the rename that ends a restore.
    Stored only after a rename.
    """
    resharding: ReshardingState = NEVER_SPLIT
    """Stored only if it differs from the default, because releases before cluster version 3 cannot read this field."""
    policy: PlacementPolicy = NO_POLICY
    """The database's own placement policy, without the cluster's default. Stored only if it is set."""
    read_replicas: tuple[NodeId, ...] = ()
    """The nodes with a permanent non-voting replica. Stored only if non-empty.

    Such a node is in `replicas` too only during a move in which it gains or loses a vote. A read replica that is being
    removed is in `replicas` alone, like any replica that is leaving.
    """

    @property
    def layout(self) -> int:
        """The number of the current layout, which equals the number of splits so far."""
        return len(self.resharding.layouts)

    @property
    def was_unsharded(self) -> bool:
        """Whether the database was created as a single group and has been split since."""
        return bool(self.resharding.layouts) and not self.resharding.layouts[0].parts

    @property
    def groups(self) -> tuple[GroupId, ...]:
        """All groups of the database, primary shard first, including shards being filled and retired shards."""
        split = self.resharding.split
        retired = [group for each in self.resharding.layouts if not each.is_forgotten for group in each.parts]
        return self.group, *self.parts, *(() if split is None else split.parts), *retired

    @property
    def archived_shards(self) -> dict[GroupId, ArchiveLocation]:
        """The retired shards whose idempotency records are archived in the primary shard."""
        return {
            shard: ArchiveLocation(self.group, number, end)
            for number, layout in enumerate(self.resharding.layouts)
            if layout.is_archived and not layout.is_forgotten
            for shard, end in zip(layout.parts, layout.ends[1:], strict=True)
        }

    @property
    def placement(self) -> tuple[NodeId, ...]:
        """The nodes that should have the replicas."""
        return self.wanted or self.replicas

    @property
    def hosts(self) -> tuple[NodeId, ...]:
        """The sorted nodes that have a replica of any kind."""
        return tuple(sorted({*self.replicas, *self.read_replicas})) if self.read_replicas else self.replicas

    @property
    def options(self) -> dict[str, Any]:
        options: dict[str, Any] = orjson.loads(self.options_json)
        return options


class ShardRecord(NamedTuple):
    """The placement of a shard's group. Fields shared with `DatabaseRecord` have the same meaning."""

    group: GroupId
    primary: GroupId
    """The primary shard of its database."""
    replicas: tuple[NodeId, ...]
    preferred_leader: NodeId
    replica_count: int
    wanted: tuple[NodeId, ...] = ()
    generation: int = 0
    note: str = ""
    read_replicas: tuple[NodeId, ...] = ()

    @property
    def placement(self) -> tuple[NodeId, ...]:
        """The nodes that should have the replicas."""
        return self.wanted or self.replicas

    @property
    def hosts(self) -> tuple[NodeId, ...]:
        """The sorted nodes that have a replica of any kind."""
        return tuple(sorted({*self.replicas, *self.read_replicas})) if self.read_replicas else self.replicas


GroupRecord: TypeAlias = DatabaseRecord | ShardRecord
"""A record that holds the placement of a group."""


def effective_policy(
    record: GroupRecord, find_group: Callable[[GroupId], GroupRecord | None], default: PlacementPolicy
) -> PlacementPolicy:
    """Return the placement policy of a group's database, merged with the cluster's default."""
    owner = record if isinstance(record, DatabaseRecord) else find_group(record.primary)
    return owner.policy.with_defaults(default) if isinstance(owner, DatabaseRecord) else default


class ChosenLeader(NamedTuple):
    """Records that an operator transferred the leadership of a group."""

    group: GroupId
    node: NodeId | None
    """The requested leader, or None if the operator let the group choose."""
    since_ms: int


class RebalancingRecord(NamedTuple):
    """The last rebalancing pass. Its number is 0 if no pass has run yet."""

    number: int = 0
    total: int = 0
    """The number of steps that were planned when the pass began."""
    is_open: bool = False
    note: str = ""
    """A description of what the pass could not change."""
    chosen: tuple[ChosenLeader, ...] = ()
    """Operator leadership transfers since the pass began. Stored only if non-empty, because the first release cannot
    read this field.
    """


def encode_record(record: tuple[Any, ...]) -> bytes:
    encoded: bytes = msgpack.packb(tuple(record))
    return encoded


def encode_trimmed_record(record: NodeRecord | GroupRecord, first_optional: str) -> bytes:
    """Encode a record without its trailing fields that have their default, so that older releases can read it.

    The fields before `first_optional` are always stored.
    """
    names, defaults = record._fields, record._field_defaults
    count = len(names)
    while count > names.index(first_optional) and record[count - 1] == defaults[names[count - 1]]:
        count -= 1
    return encode_record(
        tuple([each.to_stored_fields() if isinstance(each, ReshardingState) else each for each in record[:count]])
    )


def load_cluster(engine: Engine, keys: GroupKeys) -> ClusterRecord | None:
    stored = engine.get(keys.meta_key(CLUSTER_META_NAME))
    return None if stored is None else ClusterRecord(*_decode(keys, CLUSTER_META_NAME, stored))


def load_nodes(engine: Engine, keys: GroupKeys) -> dict[NodeId, NodeRecord]:
    records = [NodeRecord(*fields) for fields in _load_records(engine, keys, NODE_PREFIX)]
    return {record.id: record for record in records}


def load_databases(engine: Engine, keys: GroupKeys) -> dict[str, DatabaseRecord]:
    return {record.name: record for record in map(decode_database, _load_records(engine, keys, DATABASE_PREFIX))}


def decode_database(fields: Sequence[Any]) -> DatabaseRecord:
    record = DatabaseRecord(*fields)
    return record._replace(resharding=ReshardingState.decode(record.resharding), policy=PlacementPolicy(*record.policy))


def load_shards(engine: Engine, keys: GroupKeys) -> dict[GroupId, ShardRecord]:
    records = [ShardRecord(*fields) for fields in _load_records(engine, keys, SHARD_PREFIX)]
    return {record.group: record for record in records}


def load_default_policy(engine: Engine, keys: GroupKeys) -> PlacementPolicy:
    stored = engine.get(keys.meta_key(DEFAULT_POLICY_META_NAME))
    return NO_POLICY if stored is None else PlacementPolicy(*_decode(keys, DEFAULT_POLICY_META_NAME, stored))


def load_rebalancing(engine: Engine, keys: GroupKeys) -> RebalancingRecord:
    stored = engine.get(keys.meta_key(REBALANCING_META_NAME))
    if stored is None:
        return RebalancingRecord()
    record = RebalancingRecord(*_decode(keys, REBALANCING_META_NAME, stored))
    return record._replace(chosen=tuple([ChosenLeader(*each) for each in record.chosen]))


def load_access(engine: Engine, keys: GroupKeys) -> AccessState:
    users = [UserRecord(*fields) for fields in _load_records(engine, keys, USER_PREFIX)]
    roles = [RoleRecord(*fields) for fields in _load_records(engine, keys, ROLE_PREFIX)]
    tokens = [TokenRecord(*fields) for fields in _load_records(engine, keys, TOKEN_PREFIX)]
    issuers = [IssuerRecord.from_fields(fields) for fields in _load_records(engine, keys, ISSUER_PREFIX)]
    return AccessState(
        load_number(engine, keys, ACCESS_META_NAME, 0),
        {user.name: user for user in users},
        {role.name: role for role in roles},
        {token.name: token for token in tokens},
        {issuer.name: issuer for issuer in issuers},
    )


def load_backups(engine: Engine, keys: GroupKeys) -> dict[str, BackupSchedule]:
    records = [BackupSchedule(*fields) for fields in _load_records(engine, keys, BACKUP_PREFIX)]
    return {record.database: record for record in records}


def load_quotas(engine: Engine, keys: GroupKeys) -> dict[str, Quota]:
    return {name: Quota(*limits) for name, *limits in _load_records(engine, keys, QUOTA_PREFIX)}


def _load_records(engine: Engine, keys: GroupKeys, prefix: str) -> list[Any]:
    start = keys.meta_key(prefix)
    return [_decode(keys, prefix, value) for _, value in engine.scan(start, prefix_stop(start))]


def _decode(keys: GroupKeys, name: str, stored: bytes) -> Any:
    try:
        return msgpack.unpackb(stored, use_list=False)
    except ValueError as error:
        raise StateCorrupt(f"group {keys.group}: the record META {name} is damaged: {error}") from error


def restore_attempt_of(note: dict[str, Any] | None) -> str:
    """Return the restore attempt id from a RESTORING_OPTION note."""
    attempt = (note or {}).get(ATTEMPT_FIELD)
    return attempt if isinstance(attempt, str) else NO_ATTEMPT
