"""Health rules about the links between running nodes: which are cut, in which direction, and which are slow."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations
from typing import Final

from raftdoc.cluster.diagnostics.findings.facts import ClusterFacts, Finding, MemberFacts, join_names
from raftdoc.ids import NodeId, node_of_process
from raftdoc.node.detours import LinkStatus

SLOW_MS_MIN: Final = 200
"""Within a region, a round trip this long is a fault. The margin allows for distant nodes without region labels."""
SLOW_ACROSS_REGIONS_MS_MIN: Final = 500
"""Terrestrial links between any two continents are faster than this."""


def is_running(cluster: ClusterFacts, node: NodeId) -> bool:
    """Return whether a node has responded, or is out of the queried node's reach but responds to another node."""
    if node in cluster.reports:
        return True
    own, reports = cluster.reports.get(cluster.node), cluster.reports.values()
    is_reached = any(node not in report.lost and node in dict(report.round_trips_ms) for report in reports)
    return is_reached and own is not None and node in own.lost


def check_links(cluster: ClusterFacts) -> Iterator[Finding]:
    """Report each faulty link once, even if its two nodes run several processes."""
    running = [member for member in cluster.members if member.state != "joining" and is_running(cluster, member.id)]
    statuses = {member.id: _read_link_statuses(cluster, member.id) for member in running}
    found: dict[frozenset[NodeId], Finding] = {}
    for one, other in combinations(running, 2):
        ends = [end for end in (statuses[one.id].get(other.id), statuses[other.id].get(one.id)) if end is not None]
        if finding := _describe_broken_link(cluster, one.id, other.id, ends) or _describe_slow_link(one, other, ends):
            found.setdefault(frozenset(map(node_of_process, (one.id, other.id))), finding)
    yield from found.values()


def _read_link_statuses(cluster: ClusterFacts, node: NodeId) -> dict[NodeId, LinkStatus]:
    """Return a node's view of its links, by peer. A link that it has only just begun to suspect keeps its old state."""
    report = cluster.reports.get(node)
    if report is None:
        return {}
    statuses = {peer: LinkStatus(peer, None, True, ms) for peer, ms in report.round_trips_ms}
    statuses |= {peer: LinkStatus(peer, None, False, None) for peer in report.lost}
    for status in map(LinkStatus._make, report.suspect_links):
        if status.relay is not None or status.round_trip_ms is not None or status.peer in report.lost:
            statuses[status.peer] = status
    return statuses


def _describe_broken_link(cluster: ClusterFacts, one: NodeId, other: NodeId, ends: list[LinkStatus]) -> Finding | None:
    broken = [end for end in ends if end.round_trip_ms is None]
    if not broken:
        return None
    # A node that still hears its peer is the one whose messages are lost.
    receivers = [end.peer for end in broken if end.is_heard]
    if len(broken) == 2 and len(receivers) == 1:
        one, other = (one, other) if receivers == [other] else (other, one)
        text = f"The link from {one} to {other} is cut. The opposite direction works."
    else:
        text = f"The link between {one} and {other} is cut, but both are running."
    text += _describe_relays(ends) or " Neither can use or follow the groups that the other leads."
    peer = other if cluster.node == one else one
    if cluster.node in (one, other) and peer in cluster.faults:
        text += f" The last attempt to reach {peer}: {cluster.faults[peer]}."
    help = f"If this stays, look at the logs of {one} and {other}, and at the network between them."
    is_leading = one in cluster.reports and bool(cluster.reports[one].leads)
    return Finding("warning", "link_broken", text, help, other if is_leading else one)


def _describe_slow_link(one: MemberFacts, other: MemberFacts, ends: list[LinkStatus]) -> Finding | None:
    ms = min((end.round_trip_ms for end in ends if end.round_trip_ms is not None), default=0)
    if ms < (SLOW_MS_MIN if one.region == other.region else SLOW_ACROSS_REGIONS_MS_MIN):
        return None
    text = f"The link between {one.id} and {other.id} is slow: a round trip takes {ms:,.0f} ms.{_describe_relays(ends)}"
    help = "Look at the network between them, and at the load of both. If they are far apart, set their regions."
    return Finding("warning", "link_slow", text, help, one.id)


def _describe_relays(ends: list[LinkStatus]) -> str:
    relays = {end.relay for end in ends if end.relay is not None}
    return f" Their messages go through {join_names(relays)}." if relays else ""
