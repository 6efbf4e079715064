"""Health rules about regions, zones and placement policies."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from raftdoc.cluster.diagnostics.findings.facts import ClusterFacts, Finding, GroupFacts
from raftdoc.ids import CATALOG_GROUP

DATABASES_LISTED_MAX: Final = 10
PLACEMENT_FINDINGS_MAX: Final = 10
"""Each database may have its own placement. Beyond this many different problems, one finding covers the rest."""


def check_exposed_databases(cluster: ClusterFacts) -> Iterator[Finding]:
    """Report what the loss of a region or zone would stop. If the operator's layout implies that, it is a notice."""
    is_complete = all(member.id in cluster.reports for member in cluster.members if member.state != "joining")
    for ((region, zone), is_avoidable), databases in cluster.placement.exposed:
        kind, name = ("zone", f"{zone} of {region}" if region else zone) if zone else ("region", region)
        if not is_avoidable:
            help = f"To survive that, a database needs three or more replicas, and nodes for them in three {kind}s."
        elif is_complete:
            help = f"Replicas move to other {kind}s by themselves. If this stays: raftdoc cluster rebalance"
        else:
            help = "Start the nodes that do not answer, or replace them."
        if databases[0].id == CATALOG_GROUP:
            help += " Without the catalog, nothing can be created, dropped or moved."
        yield Finding(
            "warning" if is_avoidable else "notice",
            f"{kind}_loss_stops",
            f"The loss of the {kind} {name} would stop {_format_databases(databases)}.",
            help,
            database=_only_database(databases),
        )


def check_unmet_placements(cluster: ClusterFacts) -> Iterator[Finding]:
    unmet = sorted(cluster.placement.unmet, key=lambda each: -len(each[1]))
    if others := [database for _, databases in unmet[PLACEMENT_FINDINGS_MAX:] for database in databases]:
        unmet[PLACEMENT_FINDINGS_MAX:] = [("the reasons differ", others)]
    for reason, databases in unmet:
        yield Finding(
            "warning",
            "placement_unmet",
            f"The placement of {_format_databases(databases)} cannot be met: {reason}.",
            "Add nodes, undo a drain, or change the placement. Drained and leaving nodes do not count.",
            database=_only_database(databases),
        )


def check_leaders_away(cluster: ClusterFacts) -> Iterator[Finding]:
    for region, databases in cluster.placement.led_away:
        is_up = any(member.region == region and member.id in cluster.reports for member in cluster.members)
        yield Finding(
            "warning",
            "leaders_away",
            f"The leaders of {_format_databases(databases)} have been outside {region}, their leader_region, for more "
            "than a minute.",
            f"They return when a voter in {region} has caught up, and its disk and clock are in order."
            if is_up
            else f"No node in {region} answers. They return when one does. Until then, clients there wait longer.",
            database=_only_database(databases),
        )


def check_unerased_data(cluster: ClusterFacts) -> Iterator[Finding]:
    for node, databases in cluster.placement.unerased:
        yield Finding(
            "notice",
            "data_leaving",
            f"Data of {_format_databases(databases)} that should leave {node} is still in its files.",
            "The node erases it after the replicas have moved. That waits for long queries, and for free disk space.",
            node=node,
            database=_only_database(databases),
        )


def _format_databases(primaries: Sequence[GroupFacts]) -> str:
    """Name the catalog and the first few databases that the caller may see, and count the others."""
    databases = [group for group in primaries if group.id != CATALOG_GROUP]
    names = sorted(group.database for group in databases if group.database is not None)[:DATABASES_LISTED_MAX]
    if count := len(databases) - len(names):
        names.append(f"{count:,}{' more' if names else ''} database{'s' if count > 1 else ''}")
    *others, last = names if len(databases) == len(primaries) else ["the catalog", *names]
    return f"{', '.join(others)} and {last}" if others else last


def _only_database(primaries: Sequence[GroupFacts]) -> str | None:
    return primaries[0].database if len(primaries) == 1 else None
