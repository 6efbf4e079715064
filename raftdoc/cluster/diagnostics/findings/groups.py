"""Health rules about Raft groups: their leaders, replicas and splits."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, Literal

from raftdoc.cluster.diagnostics.findings.facts import (
    ClusterFacts,
    Finding,
    GroupFacts,
    UnevenShard,
    format_group_names,
    join_names,
)
from raftdoc.cluster.diagnostics.findings.members import unreachable_majority
from raftdoc.ids import CATALOG_GROUP, GroupId, NodeId
from raftdoc.limits import KIB, MIB, REPLICAS
from raftdoc.placement import GroupLoad

LAG_ENTRIES_MIN: Final = 1000
PRIMARY_BYTES_MIN: Final = 16 * KIB
"""A primary shard below this size is not reported.

It is just a small collection next to shards that are still empty.
"""
UNEVEN_FACTOR_MIN: Final = 3
"""A shard is reported if it has this many times the mean of the others. Hashing alone stays far below that."""
UNEVEN_BYTES_MIN: Final = MIB
"""This is low, because a poor shard key is cheap to replace only while there is little data."""
UNEVEN_CPU_MIN: Final = 100_000
"""A tenth of a core, in the unit of `GroupLoad`."""
SPLIT_CANCEL_REPORT_MS: Final = 24 * 3600 * 1000
"""How long a split that cancelled itself continues to be reported."""


def _non_voting_replicas(cluster: ClusterFacts, group: GroupFacts) -> set[NodeId]:
    """Return the replicas of a group that report having no vote.

    The catalog lists a new replica as soon as copying starts, so it cannot be used for this.
    """
    return {node for node in group.replicas if node in cluster.reports and group.id in cluster.reports[node].voteless}


def check_leaderless_groups(cluster: ClusterFacts) -> Iterator[Finding]:
    led = {group for report in cluster.reports.values() for group in report.leads}
    is_alone = bool(unreachable_majority(cluster))
    for group in cluster.groups:
        if group.id in led or not group.replicas:
            continue
        voters = set(group.replicas) - _non_voting_replicas(cluster, group)
        missing = [node for node in voters if node not in cluster.reports]
        if any(group.id not in cluster.reports[node].leaderless for node in voters if node in cluster.reports):
            # Some node knows of a leader, which just did not respond this time.
            continue
        needed = len(voters) // 2 + 1
        yield group.build_finding(
            "critical",
            "group_without_leader",
            f"{group.name} has no leader: it takes no reads and no writes.",
            f"{needed} of {join_names(voters)} must answer, and {join_names(missing)} "
            f"{'do' if missing[1:] else 'does'} not. "
            "Start those that do not run; if they do, look at their processors and their network."
            + ("" if is_alone else " If too many are lost for good: raftdoc cluster recover --help")
            if missing
            else "An election takes a second. If this stays, look at the network between the nodes, and at their "
            "disks. If the disks are slow, raise election_timeout_ms to five times what a write takes.",
        )


def check_lost_groups(cluster: ClusterFacts) -> Iterator[Finding]:
    """Report groups that lost all data, also after their database was renamed and so opened to clients again."""
    lost = {group for report in cluster.reports.values() for group in report.begun_anew}
    for group in cluster.groups:
        if group.id in lost:
            # The other shards of this database may still have their documents.
            name = f"The primary shard of {group.name}" if group.database and group.part is None else group.name
            yield group.build_finding(
                "critical",
                "group_lost",
                f"{name} was lost with all its replicas, and began anew, empty. The database lacks what it had.",
                "Delete this database, and restore an earlier backup. To go on with what is left, rename it as "
                "docs/operate/recovery.md says, and copy it: raftdoc copy.",
            )


def check_replica_lag(cluster: ClusterFacts) -> Iterator[Finding]:
    groups = {group.id: group for group in cluster.groups}
    for report in cluster.reports.values():
        for id, node, entries in report.lags:
            group = groups.get(id, GroupFacts(id, ()))
            if node in cluster.reports and entries >= LAG_ENTRIES_MIN:
                yield group.build_finding(
                    "warning",
                    "replica_lags",
                    f"{node} is {entries:,} log entries behind in {group.name}.",
                    "It cannot catch up while its disk is full."
                    if cluster.reports[node].is_disk_full
                    else "It catches up by itself. "
                    "If the number grows, its disk, its processor or its network is too slow.",
                    node,
                )


def check_stalled_splits(cluster: ClusterFacts) -> Iterator[Finding]:
    for group, reason, cancelled_ms in cluster.stalled_splits:
        # The reason can name collections, so it is only for callers that may see the database.
        cause = "." if group.database is None else f": {reason}."
        if cancelled_ms is None:
            yield group.build_finding(
                "warning",
                "split_stalled",
                f"{group.name} has a split that makes no progress{cause}",
                "Remove the cause, or cancel the split: raftdoc cluster split --help",
            )
        elif cluster.now_ms - cancelled_ms < SPLIT_CANCEL_REPORT_MS:
            yield group.build_finding(
                "notice",
                "split_abandoned",
                f"{group.name} had a split that delayed writes without progress, and cancelled itself{cause}",
                "The database keeps its shards. Remove the cause, and start the split again.",
            )


def check_shard_skew(cluster: ClusterFacts) -> Iterator[Finding]:
    """Report sharded databases whose data is mostly in the primary shard.

    Below cluster version 3, copying a database into shards kept every collection with a unique index there.
    """
    sizes = {group: size for report in cluster.reports.values() for group, size in report.document_bytes}
    shards = defaultdict[str | None, list[GroupId]](list)
    for group in cluster.groups:
        if group.part is not None:
            shards[group.database].append(group.id)
    for primary in cluster.groups:
        if (
            primary.part is not None
            or primary.database not in shards
            or not sizes.keys() >= {primary.id, *shards[primary.database]}
        ):
            continue
        primary_bytes, sharded_bytes = sizes[primary.id], sum([sizes[shard] for shard in shards[primary.database]])
        if primary_bytes > max(sharded_bytes, PRIMARY_BYTES_MIN):
            yield primary.build_finding(
                "notice",
                "not_spread",
                f"{primary.name} has {len(shards[primary.database])} shards, but "
                f"{primary_bytes / (primary_bytes + sharded_bytes):.0%} of its data is in one group.",
                "A collection that is whole is not spread. To spread it, copy its documents into an ordinary one with "
                "$merge.",
            )


def find_uneven_shard(shards: Sequence[GroupFacts], loads: Mapping[GroupId, GroupLoad]) -> UnevenShard | None:
    """Return the shard of a database that takes far more than its share of CPU time, or else of data."""
    measures: tuple[tuple[Literal["data", "CPU time"], list[int], int], ...] = (
        ("CPU time", [loads[each.id].applying + loads[each.id].serving for each in shards], UNEVEN_CPU_MIN),
        ("data", [loads[each.id].bytes for each in shards], UNEVEN_BYTES_MIN),
    )
    for measure, amounts, amount_min in measures:
        most, total = max(amounts), sum(amounts)
        if most >= amount_min and most * (len(shards) - 1) >= UNEVEN_FACTOR_MIN * (total - most):
            return UnevenShard(shards[amounts.index(most)], measure, most / total, len(shards))
    return None


def check_uneven_shards(cluster: ClusterFacts) -> Iterator[Finding]:
    for group, measure, share, shard_count, dominant in cluster.uneven_shards:
        text = f"{group.name} has {share:.0%} of the {measure} of {shard_count} shards."
        help = "Look for a hot document, a large prefix of near ids, or a shard key with few values."
        if dominant is not None:
            collection, field, value, value_share = dominant
            text += f" About {value_share:.0%} of its documents in {collection} have {field} = {value}."
            help = "A split cannot divide one value. Move it to a database of its own, or use a key with more values."
        yield group.build_finding("notice", "shard_uneven", text, help)


def check_group_count(cluster: ClusterFacts) -> Iterator[Finding]:
    counts = Counter(node for group in cluster.groups if group.id != CATALOG_GROUP for node in group.hosts)
    crowded = [node for node, count in counts.items() if count > cluster.node_groups_max]
    if crowded:
        yield Finding(
            "warning",
            "many_groups",
            f"{join_names(crowded)} {'have' if crowded[1:] else 'has'} up to {max(counts.values())} groups, more than "
            f"{cluster.node_groups_max}: each takes some memory, and an election when its leader is lost.",
            "Add nodes, or drop sharded databases. Or raise node_groups_max if the nodes can afford that.",
            crowded[0] if len(crowded) == 1 else None,
        )


def check_replica_count(cluster: ClusterFacts) -> Iterator[Finding]:
    few = [
        group
        for group in cluster.groups
        if group.id != CATALOG_GROUP and len(group.replicas) - len(_non_voting_replicas(cluster, group)) < REPLICAS
    ]
    if few:
        copying = {node for group in few for node in _non_voting_replicas(cluster, group)}
        named = format_group_names(few)
        yield Finding(
            "notice",
            "few_replicas",
            f"{named} {'have' if few[1:] else 'has'} fewer than {REPLICAS} replicas: the failure of one node is "
            f"enough to stop {'them' if few[1:] else 'it'}.",
            f"The copies on {join_names(copying)} have no vote, and do not count. "
            "Stop no node until the replicas have "
            "moved: raftdoc cluster rebalance waits for that."
            if copying
            else "Let more nodes join (raftdoc serve --join), and create databases with more replicas.",
        )
