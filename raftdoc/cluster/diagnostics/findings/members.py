"""Health rules about the members of the cluster: whether they reach each other, and run the same software."""

from __future__ import annotations

from collections.abc import Iterator

from raftdoc.cluster.diagnostics.findings.facts import ClusterFacts, Finding
from raftdoc.cluster.diagnostics.findings.links import is_running
from raftdoc.ids import CATALOG_GROUP, NodeId
from raftdoc.placement import count_distinct_nodes


def _surviving_catalog_voters(cluster: ClusterFacts) -> tuple[NodeId, ...]:
    """Return the catalog's voters if they operate without a majority of the members, as they do after a recovery."""
    voters = next((group.replicas for group in cluster.groups if group.id == CATALOG_GROUP), ())
    is_led = any(CATALOG_GROUP in report.leads for report in cluster.reports.values())
    node_count = count_distinct_nodes(member.id for member in cluster.members)
    return voters if is_led and 2 * max(len(voters), count_distinct_nodes(cluster.reports)) <= node_count else ()


def unreachable_majority(cluster: ClusterFacts) -> list[NodeId]:
    """Return all other nodes if none of them responded and they could form a majority without the queried node."""
    others = [member.id for member in cluster.members if member.id not in cluster.reports and member.state != "joining"]
    return (
        others if len(cluster.reports) == 1 and len(others) > 1 and len(_surviving_catalog_voters(cluster)) != 1 else []
    )


def check_isolated_node(cluster: ClusterFacts) -> Iterator[Finding]:
    """Warn that a partitioned node looks like the last survivor. Recovering it would create a second cluster."""
    if others := unreachable_majority(cluster):
        (node,) = cluster.reports
        yield Finding(
            "critical",
            "node_alone",
            f"This node, {node}, reaches no other. They may work without it: what follows is only what {node} sees.",
            f"Ask {others[0]} or {others[1]} first, from another machine. If the others work, look at the network of "
            f"{node}, and recover nothing. Only if they are lost for good: raftdoc cluster recover --help",
            node,
        )


def check_unreachable_nodes(cluster: ClusterFacts) -> Iterator[Finding]:
    is_majority = 2 * count_distinct_nodes(cluster.reports) > count_distinct_nodes(
        member.id for member in cluster.members
    )
    survivors = _surviving_catalog_voters(cluster)
    for member in cluster.members:
        if not is_running(cluster, member.id) and member.state != "joining":
            yield Finding(
                "warning",
                "node_gone",
                f"{member.id} does not answer."
                + (f" The last attempt to reach it: {fault}." if (fault := cluster.faults.get(member.id)) else ""),
                (
                    f"If a recovery has left it out, do not start it: raftdoc cluster remove {member.id}. "
                    "Otherwise start"
                    if survivors and member.id not in survivors
                    else "Start"
                )
                # The node may be running while the others cannot reach it or do not trust its certificate.
                + " it if it does not run. The end of its log says what is wrong, also if it runs."
                + (
                    " If it is lost for good, start a new node, and let it take its place: "
                    f"raftdoc cluster replace {member.id} NEW"
                    if is_majority
                    else ""
                ),
                member.id,
            )


def check_membership_changes(cluster: ClusterFacts) -> Iterator[Finding]:
    doing = {"joining": "is joining the cluster", "draining": "gives its replicas to others", "leaving": "is leaving"}
    for member in cluster.members:
        if member.state in doing:
            text = f"{member.id} {doing[member.state]}."
            help = "This continues by itself."
            if member.state == "joining" and member.id not in cluster.reports:
                text = f"{member.id} is joining the cluster, but does not answer."
                help = (
                    "No other node can join or leave meanwhile. If this stays, start it, or read its log. To give it "
                    f"up: raftdoc cluster remove {member.id}"
                )
            if member.state == "leaving" and any(
                other.state == "member" and other.id not in cluster.reports for other in cluster.members
            ):
                help = (
                    f"No other member can leave meanwhile. If this stays, GET /v1/operations/remove-{member.id} "
                    "shows what it waits for."
                )
            if member.state == "draining":
                help = f"GET /v1/operations/drain-{member.id} shows how far it is, and what it waits for."
                if not any(member.id in group.hosts for group in cluster.groups if group.id != CATALOG_GROUP):
                    text = f"{member.id} is drained: it has no replicas of databases."
                    help = f"To let it have replicas again: raftdoc cluster drain {member.id} --undo"
            yield Finding("notice", f"node_{member.state}", text, help, member.id)


def check_mixed_versions(cluster: ClusterFacts) -> Iterator[Finding]:
    versions = {report.version for report in cluster.reports.values() if report.version}
    if len(versions) > 1:
        shown = ", ".join(f"{node} {cluster.reports[node].version}" for node in sorted(cluster.reports))
        yield Finding(
            "notice",
            "versions_differ",
            f"The nodes run different releases: {shown}.",
            "Upgrade the others, one by one.",
        )
    elif cluster.waits_for == ():
        help = "When you are sure that you will not go back: raftdoc cluster finish-upgrade"
        yield Finding("notice", "upgrade_unfinished", "The upgrade can be finished.", help)


def check_mixed_systems(cluster: ClusterFacts) -> Iterator[Finding]:
    if len({report.operating_system for report in cluster.reports.values()}) > 1:
        shown = ", ".join(f"{node} {cluster.reports[node].operating_system}" for node in sorted(cluster.reports))
        yield Finding(
            "warning",
            "systems_differ",
            f"The nodes run on different operating systems: {shown}.",
            "Run all nodes on one system. A node stops if it computes a different state than the others.",
        )
