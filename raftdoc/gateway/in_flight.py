"""Tracks a node's in-flight and slow commands. See `cluster.diagnostics`."""

from __future__ import annotations

from collections.abc import Awaitable, Collection, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from raftdoc.cluster.diagnostics.activity import NOT_CANCELLABLE_MESSAGE, InFlightRequest
from raftdoc.cluster.diagnostics.slow import QUERY_BYTES_MAX, SlowLog
from raftdoc.errors import Conflict, InvalidRequest
from raftdoc.gateway.codec.values import bson_to_json
from raftdoc.gateway.connection import GatewayConnection
from raftdoc.gateway.monitoring.profiler import Profiler
from raftdoc.gateway.monitoring.spans import end_command_span, find_traceparent
from raftdoc.gateway.monitoring.usage import NAMESPACE_CHARS_MAX, CommandUsageStats
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import ConnectionSession, MongoCommand
from raftdoc.gateway.request.hints import effective_sort
from raftdoc.node.tenants import DELAYED_NS_MIN
from raftdoc.routing.cancellation import report_cancellation
from raftdoc.routing.requests import cancel_request
from raftdoc.telemetry.tracing import trace_id_of

QUERY_FIELDS: Final = ("filter", "pipeline")
QUERY_OPTIONS: Final = ("sort", "projection", "limit", "skip", "collation")
"""The options that have the same names in an HTTP query, which omits those that are empty or 0."""
DRIVER_OPTIONS: Final = ("let",)
"""Options that the HTTP API lacks, but that change the meaning of a filter."""
PROFILER_OPTIONS: Final = ("hint", "comment")
"""Further options that the profiler shows."""
STATEMENT_FIELDS: Final = ("updates", "deletes")
EXPLAIN_COMMAND: Final = "explain"
"""An explain is left out of the slow log, because its caller is already investigating the query."""
HTTP_STATUS_BY_ERROR_CODE: Final[Mapping[int, int]] = {50: 504, 11601: 409}
"""The HTTP status to log for each of these MongoDB error codes."""


class InFlightCommands:
    """Lists and cancels the commands of drivers. A connection has at most one command in flight."""

    def __init__(
        self, connections: Collection[GatewayConnection], slow: SlowLog, usage: CommandUsageStats, profiler: Profiler
    ) -> None:
        self._usage = usage
        self._profiler = profiler
        self._connections = connections
        self._slow = slow

    def await_response(self, session: ConnectionSession, answer: Awaitable[Body]) -> Awaitable[Body]:
        """Await the response to a connection's command. If the command is cancelled, that raises Cancelled."""
        return report_cancellation(answer, lambda: session.command is not None and session.command.request.is_cancelled)

    def list_requests(self) -> Iterator[tuple[InFlightRequest, bool]]:
        for connection in self._connections:
            command = connection.session.command
            if command is not None:
                yield (
                    _describe_request(command),
                    connection.work is not None or command.request.cancellation is not None,
                )

    def cancel(self, started_ns: int) -> bool:
        for connection in self._connections:
            command = connection.session.command
            if command is not None and command.started_ns == started_ns:
                if connection.work is None and command.request.cancellation is None:
                    raise Conflict(NOT_CANCELLABLE_MESSAGE)
                cancel_request(command)
                if connection.work is not None:
                    # Let the task take its first step, because its command may already hold a lock.
                    connection.work.get_loop().call_soon(connection.work.cancel)
                return True
        return False

    def record_finished(self, session: ConnectionSession, message_id: int, answer: Body, now_ns: int) -> None:
        """Record that a connection's command has finished. A command that waits for changes is never slow."""
        command, session.command = session.command, None
        if session.span is not None:
            end_command_span(session, answer)
        self._usage.record_command(command, now_ns, answer.get("ok", False))
        if command is not None:
            took_ns = now_ns - command.started_ns
            if took_ns >= DELAYED_NS_MIN or took_ns >= self._slow.after_ns or self._profiler.levels:
                self._record_if_slow(command, message_id, answer, took_ns)

    def _record_if_slow(self, command: MongoCommand, message_id: int, answer: Body, took_ns: int) -> None:
        """Record a command in the slow log and in the profiler, if it meets their thresholds."""
        if command.is_feed or command.is_of_account or command.name == EXPLAIN_COMMAND:
            return
        if took_ns >= DELAYED_NS_MIN and command.account is not None:
            command.account.count_if_delayed(took_ns)
        is_slow = took_ns >= self._slow.after_ns and not command.request.slot.has_only_queued
        if self._profiler.should_record(command.database, is_slow=is_slow) and _is_profiled(command):
            self._profiler.record_command(
                _describe_request(command), took_ns, answer.get("code", 0), _to_http_query(command, PROFILER_OPTIONS)
            )
        if is_slow:
            status = 200 if answer.get("ok") else HTTP_STATUS_BY_ERROR_CODE.get(answer["code"], 400)
            # Clients can identify their connection and their request by these two numbers.
            request_id = f"{command.session.id}-{message_id}"
            self._slow.record_slow_request(
                _describe_request(command),
                took_ns,
                status=status,
                request_id=request_id,
                trace_id=trace_id_of(command.request.span, find_traceparent(command.body)),
                query=_to_http_query(command),
            )


def _describe_request(command: MongoCommand) -> InFlightRequest:
    return InFlightRequest(
        operation=command.name,
        address=command.session.address,
        database=command.database,
        collection=command.diagnostic_collection_name,
        started_ns=command.started_ns,
        request=command.request,
    )


def _is_profiled(command: MongoCommand) -> bool:
    """Return whether the profiler may record a command. Overlong names are excluded to bound its memory."""
    return command.name != "profile" and len(command.diagnostic_collection_name or "") <= NAMESPACE_CHARS_MAX


def _to_http_query(command: MongoCommand, more: tuple[str, ...] = ()) -> dict[str, Any] | None:
    """Return the command as an HTTP query, or None if it is not a query or is too large to log."""
    if command.size > QUERY_BYTES_MAX:
        return None
    body = command.body
    asked: dict[str, Any] = {name: body[name] for name in QUERY_FIELDS if name in body}
    asked |= {name: body[name] for name in QUERY_OPTIONS + DRIVER_OPTIONS + more if body.get(name)}
    if "query" in body:
        asked["filter"] = body["query"]
    for name in STATEMENT_FIELDS:
        statements = body.get(name)
        if isinstance(statements, list) and len(statements) == 1 and isinstance(statements[0], dict):
            asked["filter"] = statements[0].get("q")
            asked |= {option: value for option in ("sort", "collation") if (value := statements[0].get(option))}
    if "sort" in asked:
        asked["sort"] = effective_sort(asked["sort"])
    with suppress(InvalidRequest):
        return bson_to_json(asked) or None
    return None
