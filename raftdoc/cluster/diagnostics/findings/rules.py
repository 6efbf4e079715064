"""The table of health rules, and the function that runs them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final, Literal, TypeAlias

from raftdoc.cluster.diagnostics.findings.backups import (
    check_backup_settings,
    check_late_backups,
    check_missing_backups,
)
from raftdoc.cluster.diagnostics.findings.facts import ClusterFacts, Finding, Severity
from raftdoc.cluster.diagnostics.findings.groups import (
    check_group_count,
    check_leaderless_groups,
    check_lost_groups,
    check_replica_count,
    check_replica_lag,
    check_shard_skew,
    check_stalled_splits,
    check_uneven_shards,
)
from raftdoc.cluster.diagnostics.findings.links import check_links
from raftdoc.cluster.diagnostics.findings.machines import (
    check_clock_skew,
    check_disk_space,
    check_event_loop_lag,
    check_failing_tasks,
    check_hung_disks,
    check_log_time_ahead,
    check_slow_disks,
    check_slow_interpreter,
)
from raftdoc.cluster.diagnostics.findings.members import (
    check_isolated_node,
    check_membership_changes,
    check_mixed_systems,
    check_mixed_versions,
    check_unreachable_nodes,
)
from raftdoc.cluster.diagnostics.findings.regions import (
    check_exposed_databases,
    check_leaders_away,
    check_unerased_data,
    check_unmet_placements,
)
from raftdoc.cluster.diagnostics.findings.search import (
    check_columnar_libraries,
    check_invalid_vectors,
    check_search_index_lag,
    check_unsegmented_text,
)
from raftdoc.cluster.diagnostics.findings.security import (
    check_certificate_expiry,
    check_open_access,
    check_secret_rotation,
)
from raftdoc.cluster.diagnostics.findings.tenants import (
    check_expiry_lag,
    check_idempotency_capacity,
    check_overloaded_nodes,
    check_size_quotas,
    check_starving_tenants,
    check_throttled_tenants,
)

SEVERITIES: Final[tuple[Severity, ...]] = ("critical", "warning", "notice")


HealthRule: TypeAlias = Callable[[ClusterFacts], Iterator[Finding]]


def run_health_rules(cluster: ClusterFacts) -> list[Finding]:
    """Run all rules and return their findings, the most severe first."""
    found = [finding for rule in RULES for finding in rule(cluster)]
    return sorted(found, key=lambda finding: SEVERITIES.index(finding.severity))


def overall_status(found: Iterable[Finding]) -> Literal["critical", "warning", "ok"]:
    """Summarize the findings as the cluster's overall status."""
    severities = {finding.severity for finding in found}
    return "critical" if "critical" in severities else "warning" if "warning" in severities else "ok"


RULES: Final[tuple[HealthRule, ...]] = (
    check_isolated_node,
    check_leaderless_groups,
    check_lost_groups,
    check_open_access,
    check_disk_space,
    check_hung_disks,
    check_idempotency_capacity,
    check_size_quotas,
    check_clock_skew,
    check_log_time_ahead,
    check_certificate_expiry,
    check_secret_rotation,
    check_unreachable_nodes,
    check_links,
    check_unmet_placements,
    check_leaders_away,
    check_exposed_databases,
    check_unerased_data,
    check_replica_lag,
    check_late_backups,
    check_backup_settings,
    check_failing_tasks,
    check_stalled_splits,
    check_expiry_lag,
    check_search_index_lag,
    check_unsegmented_text,
    check_invalid_vectors,
    check_columnar_libraries,
    check_slow_disks,
    check_overloaded_nodes,
    check_event_loop_lag,
    check_starving_tenants,
    check_group_count,
    check_membership_changes,
    check_mixed_systems,
    check_mixed_versions,
    check_replica_count,
    check_missing_backups,
    check_throttled_tenants,
    check_shard_skew,
    check_uneven_shards,
    check_slow_interpreter,
)
"""The rules, in the order in which findings of equal severity are listed."""
