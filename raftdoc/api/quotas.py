"""Applies the rate and connection quotas to an HTTP request, unless it is one that must always work."""

from __future__ import annotations

from typing import Final

from raftdoc.access.caller import is_administrator
from raftdoc.access.grants import CLUSTER_VERBS
from raftdoc.api.operation import Audience
from raftdoc.api.protocol.exchange import Call
from raftdoc.database.quotas.traffic import TrafficLimiter
from raftdoc.errors import TooManyConnections

DISCOVERY_OPERATION: Final = "get_cluster"
"""Clients poll this operation on every node to find the leaders, and to check whether a node is healthy."""
QUOTA_OPERATIONS: Final = frozenset({"get_database", "set_database", "patch_user", "log_in", "get_me"})
"""The operations that an administrator needs to change a quota, apart from those that need a cluster-wide right."""


def enforce_quotas(traffic: TrafficLimiter, call: Call, database: str) -> None:
    """Count an authorized request towards the quotas of its user and its database, which may be empty.

    Raises:
        TooManyConnections: the connection is closed after the response.
        RateLimited: the request is over a rate.
    """
    if must_always_work(call):
        return
    caller = call.request.caller
    if caller is not None and caller.quota is not None and call.channel.is_open:
        try:
            traffic.add_connection(call.channel, caller)
        except TooManyConnections:
            call.message.is_last = True
            raise
    _, error = traffic.admit(database, caller)
    if error is not None:
        raise error


def must_always_work(call: Call) -> bool:
    """Return whether a request is a health check, or one that an operator needs in order to relieve a node."""
    route, caller = call.route, call.request.caller
    if caller is not None and caller.issuer:
        return False
    if route.needs is Audience.EVERYBODY or route.id == DISCOVERY_OPERATION:
        return True
    if not isinstance(route.needs, Audience) and not CLUSTER_VERBS.isdisjoint(route.needs):
        return True
    return route.id in QUOTA_OPERATIONS and is_administrator(caller)
