"""The usage of each database and user, summed over all nodes.

A node counts a request and its bytes only if a client sent it there, and a document only where it was examined or from
where its write was proposed. So the sum has each of them once. CPU time is counted wherever it is used.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from raftdoc.access.caller import Caller
from raftdoc.access.grants import Verb
from raftdoc.access.rights import AllDocuments
from raftdoc.cluster.diagnostics.nodes import DiagnosticsFanOut
from raftdoc.cluster.services import NodeServices
from raftdoc.ids import GroupId, NodeId
from raftdoc.limits import NS_PER_S
from raftdoc.node.node import Node
from raftdoc.node.tenants import NO_USER
from raftdoc.node.usage import NO_USAGE, AccountKey, Usage, iter_totals
from raftdoc.routing.requests import Request

USAGE_TOPIC: Final = "usage"
COUNTED_FIELDS: Final = ("requests", "documents_read", "documents_written", "bytes_received", "bytes_sent")
RATE_DIGITS: Final = 4

Amounts = dict[str, float]
"""The fields of `Usage`, as totals or as rates."""


class UsageSummary(NamedTuple):
    databases: list[dict[str, Any]]
    users: list[dict[str, Any]]
    unreachable: tuple[NodeId, ...]


class ClusterUsage:
    def __init__(self, services: NodeServices, nodes: DiagnosticsFanOut) -> None:
        self._node = services.node
        self._directory = services.directory
        self._nodes = nodes

    def local_usage(self, _request: Request, group: GroupId | None) -> dict[str, Any]:
        """Return this node's accounts, of one database or of all."""
        recent_ns, recent = self._node.usage.recent()
        accounts = [
            (tenant.group, user, tuple(total), tuple(recent.get((tenant.group, user), ())))
            for tenant in self._node.tenants.by_name.values()
            if tenant.total_ns and group in (None, tenant.group)
            for user, total in iter_totals(tenant)
        ]
        return {"recent_ns": recent_ns, "accounts": accounts}

    async def summarize(self, request: Request, database: str | None) -> UsageSummary:
        """Return the usage that the caller may see, the busiest first. A `database` limits it to that database."""
        caller, records = request.caller, self._directory.catalog.databases
        sees_all = caller is None or caller.rights.is_allowed(Verb.MONITOR)
        visible = {each.group: name for name, each in records.items() if caller is None or caller.rights.can_see(name)}
        if database is None:
            only, wanted = None, {each.group for each in records.values()} if sees_all else set(visible)
        else:
            only = next((group for group, name in visible.items() if name == database), None)
            if only is None:
                return UsageSummary([], [], ())
            wanted = {only}
        replies = await self._nodes.query_all(request, USAGE_TOPIC, only)
        totals, rates = _sum_over_nodes(replies.answers.values(), wanted)
        total_by_group, total_by_user = sum_by_database_and_user(totals)
        rate_by_group, rate_by_user = sum_by_database_and_user(rates)
        databases = [
            {"database": visible.get(group), "group": group, **_describe(total, rate_by_group[group], caller)}
            for group, total in total_by_group.items()
            if sees_all or _has_whole_database(caller, visible[group])
        ]
        users = [
            {"user": user, **_describe(total, rate_by_user[user], caller)}
            for user, total in total_by_user.items()
            if sees_all or (caller is not None and user == caller.name)
        ]
        return UsageSummary(_busiest_first(databases), _busiest_first(users), replies.unreachable)


def _sum_over_nodes(
    replies: Iterable[Mapping[str, Any]], groups: set[GroupId]
) -> tuple[dict[AccountKey, Amounts], dict[AccountKey, Amounts]]:
    """Return the totals and the rates per second of the accounts of these databases."""
    totals: dict[AccountKey, Amounts] = defaultdict(_no_amounts)
    rates: dict[AccountKey, Amounts] = defaultdict(_no_amounts)
    for reply in replies:
        for group, user, total, recent in reply["accounts"]:
            if group in groups:
                _add(totals[group, user], zip(Usage._fields, total, strict=False))
                _add(rates[group, user], zip(Usage._fields, recent, strict=False), NS_PER_S / reply["recent_ns"])
    return totals, rates


def sum_by_database_and_user(
    accounts: Mapping[AccountKey, Amounts],
) -> tuple[dict[GroupId, Amounts], dict[str, Amounts]]:
    """Return the sums for each database and for each user.

    Replicas do not know whose writes they apply. So the CPU time of a database that was charged to no user is divided
    among its users by the number of documents that they have written.
    """
    databases: dict[GroupId, Amounts] = defaultdict(_no_amounts)
    users: dict[str, Amounts] = defaultdict(_no_amounts)
    for (group, _), amounts in accounts.items():
        _add(databases[group], amounts.items())
    for (group, user), amounts in accounts.items():
        if user != NO_USER:
            _add(users[user], amounts.items())
            if amounts["documents_written"] and (group, NO_USER) in accounts:
                share = amounts["documents_written"] / databases[group]["documents_written"]
                users[user]["cpu_ns"] += share * accounts[group, NO_USER]["cpu_ns"]
    return databases, users


def _no_amounts() -> Amounts:
    return NO_USAGE._asdict()


def _add(sums: Amounts, amounts: Iterable[tuple[str, float]], factor: float = 1) -> None:
    for field, amount in amounts:
        sums[field] += amount * factor


def _has_whole_database(caller: Caller | None, database: str) -> bool:
    """Return whether a caller is the tenant of a database. Users of single collections or rows may share it."""
    verbs = Verb.READ, Verb.SCHEMA
    return caller is None or any(isinstance(caller.rights.get_permit(verb, database), AllDocuments) for verb in verbs)


def _describe(total: Amounts, rate: Amounts, caller: Caller | None) -> dict[str, Any]:
    described = {}
    for name, amounts in (("total", total), ("per_s", rate)):
        shown: dict[str, float | None] = {"cpu_s": round(amounts["cpu_ns"] / NS_PER_S, 6)}
        shown |= {field: round(amounts[field], RATE_DIGITS) for field in COUNTED_FIELDS}
        if caller is not None and caller.rights.has_filters:
            # The costs of its own queries would reveal to such a caller whether a hidden document has a value.
            shown |= {"cpu_s": None, "documents_read": None}
        described[name] = shown
    return described


def _busiest_first(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return sorted(rows, key=lambda row: (row["per_s"]["cpu_s"] or 0, row["total"]["cpu_s"] or 0), reverse=True)


def list_recent_loads(node: Node) -> list[tuple[GroupId, float, float, float]]:
    """Return `NodeReport.tenant_loads`."""
    recent_ns, recent = node.usage.recent()
    by_group: dict[GroupId, Usage] = {}
    for (group, _), growth in recent.items():
        by_group[group] = by_group.get(group, NO_USAGE).plus(growth)
    recent_s = recent_ns / NS_PER_S
    return [
        (group, usage.cpu_ns / recent_ns, usage.requests / recent_s, usage.delayed_requests / recent_s)
        for group, usage in by_group.items()
    ]
