"""Health rules about open clusters, certificates and the cluster's secret."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftdoc.cluster.diagnostics.findings.facts import ClusterFacts, Finding, Severity, join_names
from raftdoc.limits import CERTIFICATE_WARNING_DAYS

CERTIFICATE_DAYS_MIN: Final = 7


def check_open_access(cluster: ClusterFacts) -> Iterator[Finding]:
    exposed = [node for node, report in cluster.reports.items() if report.is_exposed]
    if exposed:
        yield Finding(
            "critical",
            "open_to_all",
            f"Everybody who can reach {join_names(exposed)} can read and change all data.",
            "Create a user, which locks the cluster: raftdoc user add NAME --role root",
            exposed[0] if len(exposed) == 1 else None,
        )


def check_certificate_expiry(cluster: ClusterFacts) -> Iterator[Finding]:
    help = "Replace the file. The node takes it without a restart."
    for node, report in cluster.reports.items():
        for setting, days in (report.certificates or {}).items():
            if days > CERTIFICATE_WARNING_DAYS:
                continue
            when = "has expired" if days <= 0 else f"expires in {_format_days(days)}"
            text = f"The certificate {setting} of {node} {when}."
            severity: Severity = "critical" if days <= CERTIFICATE_DAYS_MIN else "warning"
            yield Finding(severity, "certificate_ends", text, help, node)
        if report.certificates_refused:
            text = f"{node} cannot use its new certificates, and keeps the old ones."
            yield Finding("warning", "certificate_refused", text, "Its log says why.", node)


def check_secret_rotation(cluster: ClusterFacts) -> Iterator[Finding]:
    for node, report in sorted(cluster.reports.items()):
        if report.is_secret_file_rejected:
            yield Finding(
                "warning",
                "secret_rejected",
                f"{node} does not use its changed secret file, and would use it after a restart.",
                "Its log says why. In a rotation, the file has the new secret, then the line `previous: OLD`.",
                node,
            )
    rotating = {
        node: peers
        for node, report in cluster.reports.items()
        if (peers := report.peers_without_new_secret) is not None
    }
    if lacking := {peer for peers in rotating.values() for peer in peers}:
        yield Finding(
            "notice",
            "secret_rotation_incomplete",
            f"The cluster secret is being rotated, but {join_names(lacking)} "
            f"{'have' if len(lacking) > 1 else 'has'} not proved the new secret to every other node.",
            "Give every node the same secret file. Do not remove the previous secret yet.",
        )
    elif rotating:
        yield Finding(
            "notice",
            "secret_rotation_unfinished",
            f"Every node has the new cluster secret. The previous one is still accepted by {join_names(rotating)}.",
            "Remove the previous secret from the secret file of every node.",
        )


def _format_days(days: float) -> str:
    if days < 1:
        return "less than a day"
    return "1 day" if round(days) == 1 else f"{days:.0f} days"
