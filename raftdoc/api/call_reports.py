"""Reports HTTP requests to diagnostics: those in flight, which can be cancelled, and the slow ones."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any, Final

import orjson

from raftdoc.api.operation import EVENT_STREAM, BodyKind
from raftdoc.api.protocol.exchange import Call
from raftdoc.cluster.diagnostics.activity import NOT_CANCELLABLE_MESSAGE, InFlightRequest
from raftdoc.cluster.diagnostics.slow import QUERY_BYTES_MAX, SlowLog
from raftdoc.errors import Conflict
from raftdoc.routing.requests import cancel_request
from raftdoc.telemetry.tracing import trace_id_of

LIST_REQUESTS_OPERATION: Final = "list_requests"
"""The operation that lists the requests. It is omitted from its own listing."""

QUERY_FIELDS: Final = ("filter", "search", "sort", "projection", "limit", "skip", "pipeline", "hint")
"""The fields of a body, or the parameters of a query string, that describe the query."""

EXPLAIN_OPERATION: Final = "explain_query"
"""This operation is not logged, because its caller is already investigating a slow query."""


class InFlightCalls:
    """The in-flight requests of one HTTP server, for `cluster.diagnostics.activity`."""

    def __init__(self) -> None:
        self.calls: dict[asyncio.Future[Any], Call] = {}
        """The calls, keyed by the future that computes or streams their response."""

    def list_requests(self) -> Iterator[tuple[InFlightRequest, bool]]:
        for call in self.calls.values():
            if call.route.id != LIST_REQUESTS_OPERATION:
                yield describe_call(call), not call.route.is_change or call.request.cancellation is not None

    def cancel(self, started_ns: int) -> bool:
        for future, call in self.calls.items():
            if call.started_ns == started_ns:
                if call.route.is_change and call.request.cancellation is None:
                    raise Conflict(NOT_CANCELLABLE_MESSAGE)
                # Let a waiting stream end itself: a client would treat a truncated stream as a failure, and resume it.
                # Only a second cancellation truncates it.
                ends_itself = call.route.is_change or (call.is_resting and not call.request.is_cancelled)
                cancel_request(call)
                if not ends_itself:
                    future.cancel()
                return True
        return False


def describe_call(call: Call) -> InFlightRequest:
    """Return the description of a call for diagnostics."""
    scope = call.parameters[: call.route.scope_length]
    return InFlightRequest(
        operation=call.route.id,
        address=call.address,
        database=scope[0] if scope else None,
        collection=scope[1] if len(scope) > 1 else None,
        started_ns=call.started_ns,
        request=call.request,
    )


def record_slow_call(log: SlowLog, call: Call, status: int, took_ns: int) -> None:
    """Record a slow call. A feed is never recorded, because it waits for changes."""
    route = call.route
    if not route.scope_length or EVENT_STREAM in route.media or route.id == EXPLAIN_OPERATION:
        return
    log.record_slow_request(
        describe_call(call),
        took_ns,
        status=status,
        request_id=call.request_id,
        trace_id=trace_id_of(call.request.span, call.message.traceparent),
        query=_extract_query(call),
    )


def _extract_query(call: Call) -> dict[str, Any] | None:
    """Return the query of a call, or None if it is not a query or is too large to log."""
    if call.route.body in (BodyKind.OBJECT, BodyKind.READ):
        if len(call.body) > QUERY_BYTES_MAX:
            return None
        asked = _parse_json_or_string(call.body)
    else:
        asked = {name: _parse_json_or_string(text) for name, text in call.query.items()}
    members = {name: asked[name] for name in QUERY_FIELDS if name in asked} if isinstance(asked, dict) else {}
    return members or None


def _parse_json_or_string(text: str | bytes) -> Any:
    try:
        return orjson.loads(text)
    except orjson.JSONDecodeError:
        return text if isinstance(text, str) else None
