"""Health rules about what databases and users consume: quotas, idempotency keys, expired documents and CPU time."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from raftdoc.cluster.diagnostics.findings.facts import (
    GIB,
    ClusterFacts,
    Finding,
    GroupFacts,
    format_age,
    format_group_names,
)
from raftdoc.ids import GroupId, NodeId
from raftdoc.limits import IDEMPOTENCY_KEPT_BYTES_MAX

THROTTLED_TENANTS_LISTED_MAX: Final = 10
HEAVY_CORES_MIN: Final = 0.3
"""A database that uses this much of a core can delay others. A flood has little more on a machine that is shared."""
HEAVY_FACTOR: Final = 4
"""A database starves another only if it uses this many times its CPU time. Equals just share a busy node."""
DELAYED_RATE_MIN: Final = 0.3
"""Three delayed requests in the ten seconds of a report. Fewer can come from one election or one slow fsync."""
CHEAP_REQUEST_S_MAX: Final = 0.01
"""Requests that use more CPU time than this on average, on all nodes together, explain their own duration."""
EXPIRY_LAG_MS_MIN: Final = 10 * 60 * 1000
"""Expiry normally takes less than a second, but it waits for index builds, and for a burst in another collection."""


def check_overloaded_nodes(cluster: ClusterFacts) -> Iterator[Finding]:
    names = {group.id: group.name for group in cluster.groups}
    for node, report in cluster.reports.items():
        if report.rejected:
            heaviest = ", ".join(
                f"{count:,} for {operation} in {names.get(group, 'a dropped database')}"
                for group, operation, count in report.rejected
            )
            yield Finding(
                "warning",
                "node_overloaded",
                f"{node} gets more requests than it can serve, and has rejected {heaviest}.",
                "Make these operations cheaper (`raftdoc diagnostics slow`), give their database a rate quota, or "
                "spread it over more shards and cores.",
                node=node,
            )


def check_expiry_lag(cluster: ClusterFacts) -> Iterator[Finding]:
    lags_ms = {group: lag_ms for report in cluster.reports.values() for group, lag_ms in report.expiry_lags}
    for group in cluster.groups:
        if lags_ms.get(group.id, 0) >= EXPIRY_LAG_MS_MIN:
            yield group.build_finding(
                "warning",
                "expiry_lags",
                f"{group.name} has documents that expired {format_age(lags_ms[group.id])} ago.",
                "That is expected during an index build, and for a while after old documents get a TTL index. If the "
                "age keeps rising, the disk will fill: insert less, or split the database.",
            )


def check_idempotency_capacity(cluster: ClusterFacts) -> Iterator[Finding]:
    kept = {group: kept_bytes for report in cluster.reports.values() for group, kept_bytes in report.kept_keys}
    for group in cluster.groups:
        if group.id in kept:
            is_full = kept[group.id] >= IDEMPOTENCY_KEPT_BYTES_MAX
            yield group.build_finding(
                "critical" if is_full else "warning",
                "keys_full" if is_full else "keys_nearly_full",
                f"{group.name} keeps {kept[group.id] / GIB:.1f} GiB of idempotency keys that are not UUIDv7. "
                f"At {IDEMPOTENCY_KEPT_BYTES_MAX / GIB:.0f} GiB it refuses new ones, and so imports, uploads and "
                "retryable writes of MongoDB drivers.",
                "Room returns when keys expire. Have programs that choose their own keys use UUIDv7, or shorten "
                "idempotency_retention_ms, which holds for new keys only.",
            )


def check_size_quotas(cluster: ClusterFacts) -> Iterator[Finding]:
    for group in cluster.groups:
        if group.id in cluster.nearly_full:
            size, quota = cluster.nearly_full[group.id]
            yield group.build_finding(
                "warning",
                "quota_exceeded" if size >= quota else "quota_nearly_full",
                f"{group.name} has {size} bytes, which is {100 * size // quota}% of its quota of {quota} bytes. "
                "Writes that would grow it beyond the quota are rejected.",
                "Delete documents or drop indexes, or raise the quota with `raftdoc quota set`.",
            )


def check_throttled_tenants(cluster: ClusterFacts) -> Iterator[Finding]:
    for (kind, name), count in [*cluster.throttled.items()][:THROTTLED_TENANTS_LISTED_MAX]:
        tenant = f"{kind}s that you may not see" if name is None else f"the {kind} {name}"
        command = "issuer add" if kind == "issuer" else "quota set"
        yield Finding(
            "notice",
            "quota_throttling",
            f"A quota has recently delayed or rejected {count} of the requests of {tenant}.",
            f"If the tenant needs more, raise its quota with `raftdoc {command}`.",
            database=name if kind == "database" else None,
        )


def check_starving_tenants(cluster: ClusterFacts) -> Iterator[Finding]:
    """Report a database that loads a node heavily while the cheap requests of other databases there are delayed."""
    loads = [load for report in cluster.reports.values() for load in report.tenant_loads]
    cores, requests, delayed = (defaultdict[GroupId, float](float) for _ in range(3))
    for id, used_cores, request_rate, delayed_rate in loads:
        cores[id] += used_cores
        requests[id] += request_rate
        delayed[id] += delayed_rate
    waiting = {
        id
        for id, rate in requests.items()
        if delayed[id] >= max(DELAYED_RATE_MIN, rate / 2) and cores[id] < rate * CHEAP_REQUEST_S_MAX
    }
    groups = {group.id: group for group in cluster.groups}
    worst: dict[GroupId, tuple[float, NodeId, list[GroupFacts]]] = {}
    for node, report in sorted(cluster.reports.items()):
        on_node = {id: used_cores for id, used_cores, _, _ in report.tenant_loads if id in groups}
        for id, used_cores in on_node.items():
            if used_cores >= max(HEAVY_CORES_MIN, worst.get(id, (0.0,))[0]):
                lighter = [
                    each for each in sorted(waiting & on_node.keys()) if on_node[each] * HEAVY_FACTOR <= used_cores
                ]
                if lighter:
                    worst[id] = used_cores, node, [groups[each] for each in lighter]
    for id, (used_cores, node, victims) in worst.items():
        yield groups[id].build_finding(
            "warning",
            "tenant_starves_others",
            f"{groups[id].name} uses {used_cores:.0%} of a core on {node}, and most requests of "
            f"{format_group_names(victims)} are delayed.",
            "raftdoc top shows its users. Give it a request quota, or move it or the others to other nodes.",
            node,
        )
