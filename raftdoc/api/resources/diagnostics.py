"""How the cluster is, and what its nodes do now."""

from __future__ import annotations

from operator import itemgetter
from typing import Any

from raftdoc.api.protocol.answers import json_response
from raftdoc.api.protocol.exchange import Call, Handler, Response
from raftdoc.api.resources.cluster import members_of
from raftdoc.cluster.diagnostics.findings import worst
from raftdoc.cluster.diagnostics.report import Report
from raftdoc.database.database import Database
from raftdoc.errors import InvalidRequest, shown
from raftdoc.ids import NodeId
from raftdoc.limits import REQUEST_TIMEOUT_MS_MAX
from raftdoc.telemetry.history import STEP_MS

TOLD = (
    "version",
    "started_ms",
    "wall_ms",
    "memory_bytes",
    "disk_bytes",
    "disk_free_bytes",
    "disk_size_bytes",
    "clock_skew_ms",
)
"""Of the report of a node."""


class DiagnosticsResources:
    def __init__(self, database: Database) -> None:
        self._diagnostics = database.diagnostics

    def handlers(self) -> dict[str, Handler]:
        return {
            "get_health": self.get_health,
            "get_history": self.get_history,
            "list_requests": self.list_requests,
            "cancel_request": self.cancel_request,
            "list_slow": self.list_slow,
            "set_slow": self.set_slow,
            "list_all_indexes": self.list_indexes,
        }

    async def get_health(self, call: Call) -> Response:
        info = await self._diagnostics.health.look(call.request)
        return json_response(
            {
                "status": worst(info.findings),
                "findings": [finding._asdict() for finding in info.findings],
                "nodes": [_shown(node, report) for node, report in info.reports.items()],
                "unreachable": info.unreachable,
            }
        )

    async def get_history(self, call: Call) -> Response:
        since_ms = _number(call, "since_ms", 0)
        told = await self._diagnostics.past(call.request, since_ms, only=call.query.get("node"))
        nodes = [{"node": node, **answer} for node, answer in told.answers.items()]
        return json_response({"step_ms": STEP_MS, "nodes": nodes, "unreachable": told.unreachable})

    async def list_requests(self, call: Call) -> Response:
        told = await self._diagnostics.activity.requests(call.request, only=call.query.get("node"))
        requests = sorted((each for answer in told.answers.values() for each in answer), key=itemgetter("started_ms"))
        return json_response({"requests": requests, "unreachable": told.unreachable})

    async def cancel_request(self, call: Call) -> Response:
        await self._diagnostics.activity.cancel(call.request, call.parameters[0])
        return Response(204, "", b"")

    async def list_slow(self, call: Call) -> Response:
        slow = self._diagnostics.slow
        told = await slow.requests(call.request, only=call.query.get("node"))
        requests = [each for answer in told.answers.values() for each in answer]
        requests.sort(key=itemgetter("started_ms"), reverse=True)
        return json_response({"slow_ms": slow.after_ms, "requests": requests, "unreachable": told.unreachable})

    async def set_slow(self, call: Call) -> Response:
        """`{"slow_ms": 50}`."""
        slow_ms = members_of(call, ("slow_ms",)).get("slow_ms")
        if type(slow_ms) is not int or not 0 <= slow_ms <= REQUEST_TIMEOUT_MS_MAX:
            detail = f"slow_ms must be a number of milliseconds, up to {REQUEST_TIMEOUT_MS_MAX}, not {shown(slow_ms)}"
            raise InvalidRequest(detail, pointer="/slow_ms")
        told = await self._diagnostics.slow.begin_everywhere(call.request, slow_ms)
        return json_response({"slow_ms": slow_ms, "unreachable": told.unreachable})

    async def list_indexes(self, call: Call) -> Response:
        database = call.query.get("database")
        indexes, unreachable = await self._diagnostics.indexes.list(call.request, database)
        return json_response({"indexes": indexes, "unreachable": unreachable})


def _shown(node: NodeId, report: Report) -> dict[str, Any]:
    return {"node": node} | {name: getattr(report, name) for name in TOLD}


def _number(call: Call, name: str, default: int) -> int:
    text = call.query.get(name)
    if text is None:
        return default
    if not text.isascii() or not text.isdigit() or len(text) > 16:
        raise InvalidRequest(f"{name} must be a number of milliseconds, not {shown(text)}")
    return int(text)
