"""Encoders for the catalog commands on the cluster, its nodes, its databases, their backups, and quotas."""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import Any, Final

from raftdoc.access.quotas import QuotaChange
from raftdoc.ids import ClusterId, GroupId, NodeId, StoreId
from raftdoc.limits import NODE_GROUPS_MAX, REPLICAS
from raftdoc.placement.policy import NO_POLICY, PlacementPolicy, PolicyChange
from raftdoc.placement.view import NodeState
from raftdoc.statemachine.commands.envelope import encode, encode_options, optional_field
from raftdoc.statemachine.commands.ops import Op
from raftdoc.statemachine.outcome import Idempotency

CURSOR_KEY_BYTES: Final = 32


def initialise(cluster_id: ClusterId, cursor_key: bytes) -> bytes:
    """Set the cluster id and the cursor signing key. The proposer generates the key; the first one wins.

    Outcome: ok, created or not; wrong_cluster (the catalog has a different id).
    """
    assert len(cursor_key) == CURSOR_KEY_BYTES, len(cursor_key)
    return encode(Op.INITIALISE, None, cluster_id, cursor_key)


def register_node(
    node: NodeId,
    store: StoreId,
    *,
    http: str,
    peer: str,
    host: str,
    labels: tuple[str, str] | None = None,
    mongo: str | None = None,
) -> bytes:
    """Register an initial member, or update the addresses of any node. `labels` are its region and zone.

    Outcome: ok, created or not; wrong_store; node_id_used (the node was removed); limit_reached.
    """
    fields = node, store, http, peer, host
    if mongo is not None:
        return encode(Op.REGISTER_NODE, None, *fields, labels, mongo)
    return encode(Op.REGISTER_NODE, None, *fields, *optional_field(labels))


def add_node(
    cluster_id: ClusterId,
    node: NodeId,
    store: StoreId,
    *,
    http: str,
    peer: str,
    host: str,
    labels: tuple[str, str] | None = None,
    idempotency: Idempotency | None = None,
) -> bytes:
    """Register a node that asks to join. `labels` are its region and zone.

    Outcome: ok, created or not; other_cluster; node_id_used (by another store, or by a removed node); change_pending
    with data = the node that is joining or leaving; limit_reached.
    """
    return encode(Op.ADD_NODE, idempotency, cluster_id, node, store, http, peer, host, *optional_field(labels))


def set_node_state(node: NodeId, state: NodeState, *, idempotency: Idempotency | None = None) -> bytes:
    """Change the state of a node.

    Outcome: ok, also if the node has the state already; node_not_found; change_pending with data = the node that is
    joining or leaving; quorum_at_risk (no node would be left); conflict (this state cannot follow the current one).
    """
    return encode(Op.SET_NODE_STATE, idempotency, node, state)


def place_group(
    group: GroupId,
    generation: int,
    replicas: Sequence[NodeId],
    *,
    note: str = "",
    read_replicas: Sequence[NodeId] | None = None,
    policy: PlacementPolicy | None = None,
) -> bytes:
    """Set the nodes that should have the replicas of a group. The old replicas remain until the group is settled.

    `generation` is the generation of the record that this placement is based on, and `policy`, if given, the effective
    policy that it was planned for. `note` says why an earlier placement was aborted. `read_replicas`, if given, replace
    the group's non-voting replicas.

    Outcome: ok; conflict (the placement or the policy has changed since, or a node accepts no replicas);
    group_not_found.
    """
    fields = group, generation, tuple(replicas), note
    if policy is None:
        return encode(Op.PLACE_GROUP, None, *fields, *optional_field(read_replicas))
    return encode(Op.PLACE_GROUP, None, *fields, read_replicas, tuple(policy))


def settle_group(group: GroupId, generation: int) -> bytes:
    """Record that the replicas of a group are on the intended nodes, and nowhere else.

    Outcome: ok, also if the group is settled already; conflict (the placement has changed since); group_not_found.
    """
    return encode(Op.SETTLE_GROUP, None, group, generation)


def begin_rebalancing(total: int, *, idempotency: Idempotency | None = None) -> bytes:
    """Begin a rebalancing pass with this number of steps, unless one is running.

    Outcome: ok with data = its number, and created if it is a new one.
    """
    return encode(Op.BEGIN_REBALANCING, idempotency, total)


def end_rebalancing(number: int, *, note: str = "") -> bytes:
    """End a pass. `note` describes what the pass could not change.

    Outcome: ok, also if the pass has ended already; conflict (another pass has begun since, or this one never did).
    """
    return encode(Op.END_REBALANCING, None, number, note)


def keep_leader(group: GroupId, node: NodeId | None) -> bytes:
    """Record that an operator has chosen a group's leader. BEGIN_REBALANCING clears the choice.

    If `node` is None, the choice applies to whichever node becomes the next leader.

    Outcome: ok; group_not_found.
    """
    return encode(Op.KEEP_LEADER, None, group, node)


def follow_cluster(duration_ms: int) -> bytes:
    """Register a reader of the changes of all databases, for this long.

    Outcome: ok.
    """
    return encode(Op.FOLLOW_CLUSTER, None, duration_ms)


def raise_cluster_version(level: int) -> bytes:
    """Raise the cluster version, irreversibly. Every node must support it: an older node stops here.

    Outcome: ok, also if the cluster has this or a higher version; data = the version of the cluster.
    """
    return encode(Op.RAISE_LEVEL, None, level, needs=level)


def create_database(
    name: str,
    options: dict[str, Any] | None,
    *,
    replicas: Sequence[NodeId],
    preferred_leader: NodeId,
    replica_count: int = REPLICAS,
    parts: Sequence[tuple[Sequence[NodeId], NodeId]] = (),
    node_groups_max: int = NODE_GROUPS_MAX,
    policy: PlacementPolicy = NO_POLICY,
    inherits_quota: bool = False,
    idempotency: Idempotency | None = None,
) -> bytes:
    """Create a database. The proposer chooses the placement, and apply assigns the group ids.

    `replica_count` is the number of replicas that each group should have when there are enough nodes. `parts` lists the
    replicas and the preferred leader of each shard. A sharded database must be opened afterwards with `open_database`.
    It is rejected if a node would get more than `node_groups_max` groups. With `inherits_quota`, the temporary name of
    a restore gets the quota of its final name.

    Outcome: ok, created or not, data = group; conflict (other options, another `policy` if one is given, or the old
    database is still being dropped); limit_reached.
    """
    placement: tuple[Any, ...] = tuple(replicas), preferred_leader, replica_count
    if parts or policy != NO_POLICY or inherits_quota:
        placement += tuple([(tuple(nodes), leader) for nodes, leader in parts]), node_groups_max
    if inherits_quota:
        placement += tuple(policy), True
    elif policy != NO_POLICY:
        placement += (tuple(policy),)
    return encode(Op.CREATE_DATABASE, idempotency, name, encode_options(options), *placement)


def change_policy(group: GroupId, change: PolicyChange, *, idempotency: Idempotency | None = None) -> bytes:
    """Change fields of the placement policy of the database whose primary shard is `group`.

    With the catalog's group, change the cluster's default. Outcome: ok; database_not_found.
    """
    return encode(Op.CHANGE_POLICY, idempotency, group, sorted(change.items()))


def open_database(name: str, group: GroupId) -> bytes:
    """Open a sharded database once its groups have been assigned their roles.

    Outcome: ok; database_not_found; conflict (it is closing).
    """
    return encode(Op.OPEN_DATABASE, None, name, group)


def rename_database(name: str, to: str, *, attempt: str | None = None, idempotency: Idempotency | None = None) -> bytes:
    """Rename a database. Outcome: ok; database_not_found; conflict (the new name is taken)."""
    return encode(Op.RENAME_DATABASE, idempotency, name, to, *optional_field(attempt))


def drop_database(name: str, *, attempt: str | None = None, idempotency: Idempotency | None = None) -> bytes:
    """Mark a database as closing. Later its group is closed, and then FORGET_DATABASE removes its record.

    Outcome: ok, data = group, also if it is closing already; database_not_found.
    """
    return encode(Op.DROP_DATABASE, idempotency, name, *optional_field(attempt))


def forget_database(name: str, group: GroupId) -> bytes:
    """Remove a closing database whose group has committed its close.

    Outcome: ok; database_not_found; conflict (the database is open).
    """
    return encode(Op.FORGET_DATABASE, None, name, group)


def set_backup(
    database: str, place: str | None, settings: dict[str, Any] | None = None, *, idempotency: Idempotency | None = None
) -> bytes:
    """Schedule backups of a database to the destination `place`, or delete the schedule if it is None.

    The status is kept as long as the destination is unchanged. For the retention time, see
    `backup_handlers.resolve_backup_settings`.

    Outcome: ok, created or not; database_not_found; backup_not_found: there was no schedule to delete.
    """
    return encode(Op.SET_BACKUP, idempotency, database, place, encode_options(settings))


def record_backup_status(database: str, since_ms: int, status: dict[str, Any]) -> bytes:
    """Record the progress of a database's backups. `since_ms` identifies the schedule that wrote them.

    Outcome: ok; backup_not_found (the schedule has been replaced or deleted).
    """
    return encode(Op.NOTE_BACKUP, None, database, since_ms, encode_options(status))


def record_restore_progress(database: str, note: dict[str, Any], *, attempt: str | None = None) -> bytes:
    """Record that a database is being restored, and the progress. RENAME_DATABASE clears the note.

    Outcome: ok, with the number of this command in its entry; database_not_found.
    """
    return encode(Op.NOTE_RESTORE, None, database, encode_options(note), *optional_field(attempt))


class QuotaSubject(IntEnum):
    """What CHANGE_QUOTA expects the name to refer to."""

    EXISTING = 0
    """An open database."""
    NEW = 1
    """A database that is about to be created. If it exists already, the command must change nothing."""


def change_quota(
    name: str, change: QuotaChange, subject: QuotaSubject, *, may_raise: bool, idempotency: Idempotency | None = None
) -> bytes:
    """Change the quota of a database name. Without `may_raise`, limits can only be added or lowered.

    Outcome: ok; database_not_found or conflict (see `QuotaSubject`); access_denied; limit_reached.
    """
    return encode(Op.CHANGE_QUOTA, idempotency, name, sorted(change.items()), int(subject), may_raise)


def set_size_limit(quota_bytes: int | None, other_bytes: int, as_of_ms: int) -> bytes:
    """Set a group's `size_limit.SizeLimit`, unless the group has a later one.

    Outcome: ok.
    """
    return encode(Op.SET_SIZE_LIMIT, None, quota_bytes, other_bytes, as_of_ms)
