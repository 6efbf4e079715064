"""Tracks a node's in-flight HTTP requests, so that diagnostics can list and cancel them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any, Final

from raftdoc.api.protocol.exchange import Call
from raftdoc.cluster.diagnostics.activity import NOT_CANCELLABLE_MESSAGE, InFlightRequest
from raftdoc.errors import Conflict

LIST_REQUESTS_OPERATION: Final = "list_requests"
"""The operation that lists the requests. It is omitted from its own listing."""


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
                call.request.cancel()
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
