"""Diagnostics: the health and history of the cluster, in-flight and slow requests, and the use of indexes."""

from __future__ import annotations

from operator import itemgetter
from typing import Any, Final

from raftdoc.api.operation import (
    ADMIN,
    DELETE,
    GET,
    MONITOR,
    PATCH,
    AccessKind,
    Audience,
    BodyKind,
    ResponseSpec,
)
from raftdoc.api.protocol.bodies import parse_body_fields
from raftdoc.api.protocol.exchange import Call, Response
from raftdoc.api.protocol.responses import json_response
from raftdoc.api.routes.dependencies import RouteDependencies
from raftdoc.api.routes.openapi_schemas import (
    COUNT_OR_NULL_SCHEMA,
    COUNT_SCHEMA,
    STRING_SCHEMA,
    Parameter,
    Schema,
    array_of,
    object_of,
    ref,
)
from raftdoc.cluster.diagnostics.findings import overall_status
from raftdoc.cluster.diagnostics.report import NodeReport
from raftdoc.errors import InvalidRequest, format_for_message
from raftdoc.ids import NodeId
from raftdoc.limits import REQUEST_TIMEOUT_MS_MAX
from raftdoc.telemetry.history import STEP_MS

REPORT_FIELDS = (
    "version",
    "started_ms",
    "wall_ms",
    "memory_bytes",
    "disk_bytes",
    "disk_free_bytes",
    "disk_size_bytes",
    "clock_skew_ms",
)
"""The fields of a node's report that are included in the response."""


DIAGNOSTICS_PATH: Final = "/v1/diagnostics"
_TEXT_OR_NULL: Final[Schema] = {"type": ["string", "null"]}
_UNREACHABLE_NODES_SCHEMA: Final[Schema] = array_of(STRING_SCHEMA) | {
    "description": "The nodes that did not answer in time."
}
_AMOUNT_SCHEMA: Final[Schema] = {"type": "number"}
_COST_SCHEMA: Final[Schema] = {"type": ["number", "null"], "description": "Null: the user has a row filter."}
_USAGE_FIELDS: Final[dict[str, Schema]] = {"total": ref("UsageAmounts"), "per_s": ref("UsageAmounts")}

PARAMETERS: Final[dict[str, Parameter]] = {
    "node": ("Ask only this node. By default, all are asked.", STRING_SCHEMA),
    "database": ("Show only what is in this database.", STRING_SCHEMA),
    "since_ms": ("Leave out what was before this time, in milliseconds since 1970.", COUNT_SCHEMA | {"default": 0}),
}

SCHEMAS: Final[dict[str, Schema]] = {
    "Health": object_of(
        {
            "status": {"enum": ["ok", "warning", "critical"]},
            "findings": array_of(ref("Finding")),
            "nodes": array_of(ref("NodeVitals")),
            "round_trips": array_of(ref("RoundTrip")),
            "unreachable": _UNREACHABLE_NODES_SCHEMA,
        }
    ),
    "RoundTrip": object_of(
        {
            "regions": array_of(STRING_SCHEMA) | {"description": "Two regions that reach each other."},
            "ms": {"type": "number", "description": "The median round-trip time between their nodes."},
        }
    ),
    "Finding": object_of(
        {
            "severity": {"enum": ["critical", "warning", "notice"]},
            "code": STRING_SCHEMA
            | {"description": "The kind of thing that is wrong. It stays the same in later releases."},
            "text": STRING_SCHEMA | {"description": "What is wrong, in a sentence."},
            "help": STRING_SCHEMA | {"description": "What helps."},
            "node": _TEXT_OR_NULL,
            "group": COUNT_OR_NULL_SCHEMA,
            "database": _TEXT_OR_NULL,
        }
    ),
    "NodeVitals": object_of(
        {
            "node": STRING_SCHEMA,
            "version": STRING_SCHEMA,
            "started_ms": COUNT_OR_NULL_SCHEMA,
            "wall_ms": COUNT_SCHEMA | {"description": "The clock of the node."},
            "memory_bytes": COUNT_OR_NULL_SCHEMA,
            "disk_bytes": COUNT_OR_NULL_SCHEMA | {"description": "What the node has on disk."},
            "disk_free_bytes": COUNT_OR_NULL_SCHEMA,
            "disk_size_bytes": COUNT_OR_NULL_SCHEMA
            | {"description": "The size of the file system that the data is on."},
            "clock_skew_ms": {"type": "integer", "description": "How far its clock is ahead of the others."},
        }
    ),
    "Usage": object_of(
        {
            "databases": array_of(
                object_of(
                    {
                        "database": _TEXT_OR_NULL | {"description": "Null: the user may not see the database."},
                        "group": COUNT_SCHEMA,
                        **_USAGE_FIELDS,
                    }
                )
            ),
            "users": array_of(object_of({"user": STRING_SCHEMA, **_USAGE_FIELDS})),
            "unreachable": _UNREACHABLE_NODES_SCHEMA,
        }
    ),
    "UsageAmounts": object_of(
        {
            "cpu_s": _COST_SCHEMA,
            "requests": _AMOUNT_SCHEMA,
            "documents_read": _COST_SCHEMA,
            "documents_written": _AMOUNT_SCHEMA,
            "bytes_received": _AMOUNT_SCHEMA,
            "bytes_sent": _AMOUNT_SCHEMA,
        }
    ),
    "HotDocuments": object_of({"documents": array_of(ref("HotDocument")), "unreachable": _UNREACHABLE_NODES_SCHEMA}),
    "HotDocument": object_of(
        {
            "database": _TEXT_OR_NULL,
            "collection": _TEXT_OR_NULL,
            "document": {"description": "The id. Null: the user may not read it. Missing: no single document."},
            "waits": COUNT_SCHEMA,
            "conflicts": COUNT_SCHEMA,
        },
        optional=("document",),
    ),
    "History": object_of(
        {
            "step_ms": COUNT_SCHEMA,
            "nodes": array_of(ref("NodeHistory")),
            "unreachable": _UNREACHABLE_NODES_SCHEMA,
        }
    ),
    "RequestsUnderway": object_of(
        {"requests": array_of(ref("RequestUnderway")), "unreachable": _UNREACHABLE_NODES_SCHEMA}
    ),
    "RequestUnderway": object_of(
        {
            "id": STRING_SCHEMA | {"description": "The name by which it can be cancelled."},
            "node": STRING_SCHEMA,
            "operation": STRING_SCHEMA | {"description": "The id of the operation in this description."},
            "user": _TEXT_OR_NULL,
            "address": STRING_SCHEMA | {"description": "The client's."},
            "database": _TEXT_OR_NULL,
            "collection": _TEXT_OR_NULL,
            "started_ms": COUNT_SCHEMA,
            "age_ms": COUNT_SCHEMA,
            "docs_examined": COUNT_OR_NULL_SCHEMA | {"description": "So far; null: it reads nothing on this node."},
            "keys_examined": COUNT_OR_NULL_SCHEMA,
            "can_cancel": {"type": "boolean"},
        }
    ),
    "SlowSettings": object_of({"slow_ms": COUNT_SCHEMA | {"description": "0: no request is."}}),
    "SlowSet": object_of({"slow_ms": COUNT_SCHEMA, "unreachable": _UNREACHABLE_NODES_SCHEMA}),
    "SlowRequests": object_of(
        {"slow_ms": COUNT_SCHEMA, "requests": array_of(ref("SlowRequest")), "unreachable": _UNREACHABLE_NODES_SCHEMA}
    ),
    "SlowRequest": object_of(
        {
            "id": STRING_SCHEMA,
            "request_id": STRING_SCHEMA | {"description": "Its `X-Request-Id`, which is in the log as well."},
            "trace_id": STRING_SCHEMA | {"description": "Its OpenTelemetry trace, if it is part of one."},
            "node": STRING_SCHEMA,
            "operation": STRING_SCHEMA,
            "user": _TEXT_OR_NULL,
            "address": STRING_SCHEMA,
            "database": _TEXT_OR_NULL,
            "collection": _TEXT_OR_NULL,
            "started_ms": COUNT_SCHEMA,
            "took_ms": {"type": "number"},
            "status": COUNT_SCHEMA,
            "query": {
                "type": ["object", "null"],
                "description": "What was asked for. `?` stands for values that the caller may not read.",
            },
            "plan": {"type": ["object", "null"], "description": "As in `explain`."},
            "scatter": {"type": ["object", "null"], "description": "As in `explain`, if every shard was asked."},
            "docs_examined": COUNT_OR_NULL_SCHEMA,
            "keys_examined": COUNT_OR_NULL_SCHEMA,
        },
        optional=("trace_id", "scatter"),
    ),
    "IndexOverview": object_of({"indexes": array_of(ref("IndexUse")), "unreachable": _UNREACHABLE_NODES_SCHEMA}),
    "IndexUse": object_of(
        {
            "database": STRING_SCHEMA,
            "collection": STRING_SCHEMA,
            "name": STRING_SCHEMA,
            "fields": {"type": "object"},
            "unique": {"type": "boolean"},
            "expire_after_s": COUNT_OR_NULL_SCHEMA | {"description": "Null: the index deletes no documents."},
            "state": {"enum": ["building", "ready", "failed"]},
            "entry_count": COUNT_OR_NULL_SCHEMA
            | {"description": "Null: it is a search index, or the user may not read the whole collection."},
            "bytes": COUNT_OR_NULL_SCHEMA | {"description": "About, and before compression; null: the same."},
            "use_count": COUNT_SCHEMA | {"description": "The queries that have read it."},
            "last_used_ms": COUNT_OR_NULL_SCHEMA,
            "since_ms": COUNT_SCHEMA | {"description": "Since when all nodes count: the newest start of one of them."},
            "unused": {"type": "boolean", "description": "No query has read it, and it enforces nothing."},
        }
    ),
    "NodeHistory": object_of(
        {
            "node": STRING_SCHEMA,
            "times_ms": array_of(COUNT_SCHEMA) | {"description": "The end of each step."},
            "series": {
                "type": "object",
                "additionalProperties": array_of({"type": ["number", "null"]}),
                "description": "One number for each step, by the name of the series; null: the step has no value.",
            },
        }
    ),
}


class DiagnosticsRoutes:
    def __init__(self, dependencies: RouteDependencies) -> None:
        self._diagnostics = dependencies.database.diagnostics

    @GET(
        path=DIAGNOSTICS_PATH + "/health",
        summary="Show what is wrong in the cluster, and what helps.",
        access=AccessKind.LOCAL,
        needs=MONITOR,
        responses=(ResponseSpec(200, "The most serious things first.", "Health"),),
    )
    async def get_health(self, call: Call) -> Response:
        info = await self._diagnostics.health.evaluate(call.request)
        return json_response(
            {
                "status": overall_status(info.findings),
                "findings": [finding._asdict() for finding in info.findings],
                "nodes": [_describe_node_report(node, report) for node, report in info.reports.items()],
                "round_trips": [round_trip._asdict() for round_trip in info.round_trips],
                "unreachable": info.unreachable,
            }
        )

    @GET(
        path=DIAGNOSTICS_PATH + "/history",
        summary="Show the last hour of the nodes in numbers, for plots.",
        access=AccessKind.LOCAL,
        needs=MONITOR,
        query=("node", "since_ms"),
        responses=(ResponseSpec(200, "One list for each series of each node.", "History"),),
    )
    async def get_history(self, call: Call) -> Response:
        since_ms = _parse_int_parameter(call, "since_ms", 0)
        replies = await self._diagnostics.fetch_history(call.request, since_ms, only=call.query.get("node"))
        nodes = [{"node": node, **answer} for node, answer in replies.answers.items()]
        return json_response({"step_ms": STEP_MS, "nodes": nodes, "unreachable": replies.unreachable})

    @GET(
        path=DIAGNOSTICS_PATH + "/usage",
        summary="Show what each database and user has used of the cluster.",
        access=AccessKind.LOCAL,
        needs=Audience.USERS,
        query=("database",),
        responses=(ResponseSpec(200, "Totals since the nodes started, and recent rates. The busiest first.", "Usage"),),
    )
    async def get_usage(self, call: Call) -> Response:
        summary = await self._diagnostics.usage.summarize(call.request, call.query.get("database"))
        return json_response(summary._asdict())

    @GET(
        path=DIAGNOSTICS_PATH + "/contention",
        summary="List the documents that transactions have recently competed for.",
        access=AccessKind.LOCAL,
        needs=MONITOR,
        responses=(ResponseSpec(200, "The last one to two minutes. The hottest first.", "HotDocuments"),),
    )
    async def list_hot_documents(self, call: Call) -> Response:
        return json_response(await self._diagnostics.contention.summarize(call.request))

    @GET(
        path=DIAGNOSTICS_PATH + "/requests",
        summary="List the requests that the nodes are working on.",
        access=AccessKind.LOCAL,
        needs=MONITOR,
        query=("node",),
        responses=(ResponseSpec(200, "The oldest first.", "RequestsUnderway"),),
    )
    async def list_requests(self, call: Call) -> Response:
        replies = await self._diagnostics.activity.list_requests(call.request, only=call.query.get("node"))
        requests = sorted(
            (each for answer in replies.answers.values() for each in answer), key=itemgetter("started_ms")
        )
        return json_response({"requests": requests, "unreachable": replies.unreachable})

    @DELETE(
        path=DIAGNOSTICS_PATH + "/requests/{request}",
        summary="Cancel a request that a node is working on.",
        access=AccessKind.MEMBERSHIP,
        needs=ADMIN,
        responses=(ResponseSpec(204, "It ends now, or before its next step."),),
    )
    async def cancel_request(self, call: Call) -> Response:
        await self._diagnostics.activity.cancel(call.request, call.parameters[0])
        return Response(204, "", b"")

    @GET(
        id="list_slow",
        path=DIAGNOSTICS_PATH + "/slow",
        summary="List the requests that took long.",
        access=AccessKind.LOCAL,
        needs=MONITOR,
        query=("node",),
        responses=(ResponseSpec(200, "The newest first.", "SlowRequests"),),
    )
    async def list_slow_requests(self, call: Call) -> Response:
        slow = self._diagnostics.slow
        replies = await slow.list_requests(call.request, only=call.query.get("node"))
        requests = [each for answer in replies.answers.values() for each in answer]
        requests.sort(key=itemgetter("started_ms"), reverse=True)
        return json_response({"slow_ms": slow.threshold_ms, "requests": requests, "unreachable": replies.unreachable})

    @PATCH(
        id="set_slow",
        path=DIAGNOSTICS_PATH + "/slow",
        summary="Set on all nodes from when on a request is slow, until they start again.",
        access=AccessKind.MEMBERSHIP,
        needs=ADMIN,
        body=BodyKind.OPTIONS,
        request="SlowSettings",
        responses=(ResponseSpec(200, "It applies now.", "SlowSet"),),
    )
    async def set_slow_threshold(self, call: Call) -> Response:
        """Set the slow request threshold on all nodes. Example body: `{"slow_ms": 50}`."""
        slow_ms = parse_body_fields(call).get("slow_ms")
        if type(slow_ms) is not int or not 0 <= slow_ms <= REQUEST_TIMEOUT_MS_MAX:
            detail = (
                f"slow_ms must be a number of milliseconds, up to {REQUEST_TIMEOUT_MS_MAX}, "
                f"not {format_for_message(slow_ms)}"
            )
            raise InvalidRequest(detail, pointer="/slow_ms")
        replies = await self._diagnostics.slow.set_threshold_on_all_nodes(call.request, slow_ms)
        return json_response({"slow_ms": slow_ms, "unreachable": replies.unreachable})

    @GET(
        path=DIAGNOSTICS_PATH + "/indexes",
        summary="List the indexes of all databases, with their sizes and their use.",
        access=AccessKind.LOCAL,
        needs=MONITOR,
        query=("database",),
        responses=(ResponseSpec(200, "The whole list, by names.", "IndexOverview"),),
    )
    async def list_all_indexes(self, call: Call) -> Response:
        database = call.query.get("database")
        indexes, unreachable = await self._diagnostics.indexes.list(call.request, database)
        return json_response({"indexes": indexes, "unreachable": unreachable})


def _describe_node_report(node: NodeId, report: NodeReport) -> dict[str, Any]:
    return {"node": node} | {name: getattr(report, name) for name in REPORT_FIELDS}


def _parse_int_parameter(call: Call, name: str, default: int) -> int:
    text = call.query.get(name)
    if text is None:
        return default
    if not text.isascii() or not text.isdigit() or len(text) > 16:
        raise InvalidRequest(f"{name} must be a number of milliseconds, not {format_for_message(text)}")
    return int(text)
