"""The operations by which nodes tell about themselves, as data: a part of the table in `operations`."""

from __future__ import annotations

from typing import Final

from raftdoc.api.operations.operation import ADMIN, MONITOR, Access, Body, Operation, ResponseSpec
from raftdoc.levels import CALLS_SINCE

DIAGNOSTICS: Final = "/v1/diagnostics"

DIAGNOSTIC_OPERATIONS: Final[tuple[Operation, ...]] = (
    Operation(
        id="get_health",
        method="GET",
        path=DIAGNOSTICS + "/health",
        summary="Show what is wrong in the cluster, and what helps.",
        access=Access.LOCAL,
        needs=MONITOR,
        answers=(ResponseSpec(200, "The most serious things first.", "Health"),),
        level=CALLS_SINCE,
    ),
    Operation(
        id="get_history",
        method="GET",
        path=DIAGNOSTICS + "/history",
        summary="Show the last hour of the nodes in numbers, for plots.",
        access=Access.LOCAL,
        needs=MONITOR,
        query=("node", "since_ms"),
        answers=(ResponseSpec(200, "One list for each series of each node.", "History"),),
        level=CALLS_SINCE,
    ),
    Operation(
        id="list_requests",
        method="GET",
        path=DIAGNOSTICS + "/requests",
        summary="List the requests that the nodes are working on.",
        access=Access.LOCAL,
        needs=MONITOR,
        query=("node",),
        answers=(ResponseSpec(200, "The oldest first.", "RequestsUnderway"),),
        level=CALLS_SINCE,
    ),
    Operation(
        id="cancel_request",
        method="DELETE",
        path=DIAGNOSTICS + "/requests/{request}",
        summary="Cancel a request that a node is working on.",
        access=Access.MEMBERSHIP,
        needs=ADMIN,
        answers=(ResponseSpec(204, "It ends now, or before its next step."),),
        level=CALLS_SINCE,
        errors=(409,),
    ),
    Operation(
        id="list_slow",
        method="GET",
        path=DIAGNOSTICS + "/slow",
        summary="List the requests that took long.",
        access=Access.LOCAL,
        needs=MONITOR,
        query=("node",),
        answers=(ResponseSpec(200, "The newest first.", "SlowRequests"),),
        level=CALLS_SINCE,
    ),
    Operation(
        id="set_slow",
        method="PATCH",
        path=DIAGNOSTICS + "/slow",
        summary="Set on all nodes from when on a request is slow, until they start again.",
        access=Access.MEMBERSHIP,
        needs=ADMIN,
        body=Body.OPTIONS,
        request="SlowSettings",
        answers=(ResponseSpec(200, "It applies now.", "SlowSet"),),
        level=CALLS_SINCE,
    ),
    Operation(
        id="list_all_indexes",
        method="GET",
        path=DIAGNOSTICS + "/indexes",
        summary="List the indexes of all databases, with their sizes and their use.",
        access=Access.LOCAL,
        needs=MONITOR,
        query=("database",),
        answers=(ResponseSpec(200, "The whole list, by names.", "IndexOverview"),),
        level=CALLS_SINCE,
    ),
)
