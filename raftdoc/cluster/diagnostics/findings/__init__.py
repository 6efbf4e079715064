"""Health rules that describe a cluster's problems and their remedies. Each rule is one pure function.

A rule reports a finding only if an operator should act, or would want an explanation. The alerts in examples/deploy use
the same thresholds.

    facts     what a rule examines, and the finding that it reports
    rules     the table of all rules, in the order of their findings
    groups    leaders, replicas and splits
    regions   regions, zones and placement policies
    members   unreachable, joining and leaving nodes; mixed releases
    links     cut and slow links between running nodes
    machines  clocks, disks, CPU and background work
    search    search indexes and columns
    tenants   quotas, idempotency keys, expiry, overload and starvation
    security  open clusters, certificates and the cluster's secret
    backups   late and missing backups
"""

from raftdoc.cluster.diagnostics.findings.facts import (
    BackupFacts,
    ClusterFacts,
    Finding,
    GroupFacts,
    InvalidVectors,
    MemberFacts,
    PlacementFacts,
    StalledSplit,
)
from raftdoc.cluster.diagnostics.findings.groups import LAG_ENTRIES_MIN
from raftdoc.cluster.diagnostics.findings.rules import overall_status, run_health_rules
