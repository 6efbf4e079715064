"""The slow log: keeps a node's most recent slow requests in memory, and logs a line for each.

Entries are stored with their values, and redacted for each reader.
"""

from __future__ import annotations

import logging
from collections import deque
from http import HTTPStatus
from typing import Any, Final, NamedTuple

from raftdoc.cluster.diagnostics.activity import InFlightRequest
from raftdoc.cluster.diagnostics.nodes import DiagnosticsFanOut, NodeReplies
from raftdoc.cluster.diagnostics.redaction import DisclosureLevel, redact
from raftdoc.cluster.diagnostics.scatter import describe_scatter
from raftdoc.cluster.diagnostics.sources import ReadSources, primary_machine
from raftdoc.document import encode_json
from raftdoc.errors import NoLeader
from raftdoc.ids import NodeId
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.node.clock import Clock
from raftdoc.routing.directory import ClusterDirectory
from raftdoc.routing.requests import Request
from raftdoc.telemetry.log import RepeatSuppressor

log = logging.getLogger("raftdoc.slow")

SLOW_TOPIC: Final = "slow"
SET_THRESHOLD_TOPIC: Final = "slow_ms"
ENTRIES_MAX: Final = 200
QUERY_BYTES_MAX: Final = 4096
"""A longer query is omitted from the entry."""
REPEAT_LOG_INTERVAL_NS: Final = 10 * NS_PER_S
"""Requests with the same shape are logged at most once per interval.

On an overloaded node every request is slow, and a line of the log costs about as much as a read.
"""
NEVER_NS: Final = 1 << 62


class FinishedRequest(NamedTuple):
    """A finished request, as stored by the slow log and the profiler."""

    record: dict[str, Any]
    """Contains user data, so it must go through `redact` before it is shown."""
    sources: ReadSources


class SlowLog:
    def __init__(self, node: NodeId, clock: Clock, directory: ClusterDirectory, nodes: DiagnosticsFanOut) -> None:
        self._node = node
        self._clock = clock
        self._directory = directory
        self._nodes = nodes
        self._kept: deque[FinishedRequest] = deque(maxlen=ENTRIES_MAX)
        self._gate = RepeatSuppressor(REPEAT_LOG_INTERVAL_NS)
        self.after_ns = NEVER_NS
        """A request that takes at least this long is slow."""

    @property
    def threshold_ms(self) -> int:
        """The slow-request threshold, or 0 if the slow log is disabled."""
        return 0 if self.after_ns == NEVER_NS else self.after_ns // NS_PER_MS

    def set_threshold(self, after_ms: int) -> None:
        """Set the slow-request threshold. 0 disables the slow log."""
        self.after_ns = after_ms * NS_PER_MS if after_ms else NEVER_NS

    def build_entry(
        self, doing: InFlightRequest, took_ns: int, query: dict[str, Any] | None, *, has_succeeded: bool
    ) -> FinishedRequest:
        """Build the entry for a request that has just finished."""
        description = doing.describe(self._node, self._clock.wall_ms() - took_ns // NS_PER_MS)
        record = {**description, "took_ms": round(took_ns / NS_PER_MS, 1), "query": query}
        return FinishedRequest(record, doing.sources.with_query(self._directory, query, has_succeeded=has_succeeded))

    def record_slow_request(
        self,
        doing: InFlightRequest,
        took_ns: int,
        *,
        status: int,
        request_id: str,
        trace_id: str | None,
        query: dict[str, Any] | None,
    ) -> None:
        """Store a slow request, and log it with user data redacted."""
        if query is not None and len(encode_json(query)) > QUERY_BYTES_MAX:
            query = None
        slow = self.build_entry(doing, took_ns, query, has_succeeded=status < HTTPStatus.BAD_REQUEST)
        work = doing.request.report.work
        plan = None if work is None or work.costs is None else work.costs.plan
        slow.record.update(status=status, request_id=request_id, plan=None if plan is None else plan.describe())
        slow.record.update(describe_scatter(doing.request.report.scatter, doing.collection, query))
        if trace_id is not None:
            slow.record["trace_id"] = trace_id
        self._estimate_scan(slow.record["plan"], doing)
        self._kept.append(slow)
        line = redact(slow.record, DisclosureLevel.COSTS)
        shape, scatter = encode_json(line["query"]).decode(), line.get("scatter", {})
        if self._gate.should_log((doing.operation, doing.database, doing.collection), shape, self._clock.now_ns()):
            log.info(
                "slow request operation=%s database=%s collection=%s took_ms=%.1f status=%s user=%s request_id=%s "
                "trace_id=%s docs_examined=%s keys_examined=%s all_shards=%s shard_by=%s plan=%s query=%s",
                line["operation"],
                line["database"],
                line["collection"],
                line["took_ms"],
                line["status"],
                line["user"],
                line["request_id"],
                trace_id,
                line["docs_examined"],
                line["keys_examined"],
                scatter.get("shards"),
                encode_json(scatter.get("field")).decode(),
                encode_json(line["plan"]).decode(),
                shape,
            )

    def _estimate_scan(self, plan: dict[str, Any] | None, doing: InFlightRequest) -> None:
        """Give a scan the size of its collection, which shows whether it has read all of it.

        The planner skips the estimate if it has no choice.
        """
        if plan is None or plan["access"] != "scan" or plan["estimated_keys"] or doing.database is None:
            return
        machine = primary_machine(self._directory, doing.database)
        name = doing.collection if doing.request.report.last_read is None else doing.request.report.last_read[0]
        if machine is not None and name is not None and machine.has_collection(name):
            plan["estimated_keys"] = machine.collection(name).document_count

    async def list_requests(self, request: Request, *, only: str | None) -> NodeReplies:
        """Return the newest slow requests of the nodes."""
        return await self._nodes.query_all(request, SLOW_TOPIC, only=only)

    async def set_threshold_on_all_nodes(self, request: Request, after_ms: int) -> NodeReplies:
        """Call `set_threshold` on every node. A node reverts to its configured threshold when it restarts.

        Raises:
            NoLeader: no node responded, not even this one.
        """
        replies = await self._nodes.query_all(request, SET_THRESHOLD_TOPIC, after_ms)
        if not replies.answers:
            raise NoLeader("no node has answered")
        return replies

    def set_local_threshold(self, _request: Request, after_ms: int) -> None:
        self.set_threshold(after_ms)

    def list_local_requests(self, request: Request) -> list[dict[str, Any]]:
        return [redact(slow.record, slow.sources.disclosure(request.caller)) for slow in reversed(self._kept)]
