"""The HTTP calls that a node is working on: who sent them, what they cost so far, and how one is ended."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any, Final

from raftdoc.api.protocol.exchange import Call
from raftdoc.cluster.diagnostics.activity import WHOLE, InFlightRequest
from raftdoc.errors import Conflict

LISTING: Final = "list_requests"
"""The operation that shows all this leaves itself out."""


class InFlight:
    """A `Door` of `activity`."""

    def __init__(self) -> None:
        self.calls: dict[asyncio.Future[Any], Call] = {}
        """By what makes their answers, or sends them."""

    def doing(self) -> Iterator[tuple[InFlightRequest, bool]]:
        for call in self.calls.values():
            if call.route.id != LISTING:
                yield doing_of(call), not call.route.is_change or call.request.cancellation is not None

    def cancel(self, started_ns: int) -> bool:
        for future, call in self.calls.items():
            if call.started_ns == started_ns:
                if call.route.is_change and call.request.cancellation is None:
                    raise Conflict(WHOLE)
                # A client would take a cut stream for a failure, and resume it. Only a second cancellation cuts it.
                ends_itself = call.route.is_change or (call.is_resting and not call.request.is_cancelled)
                call.request.cancel()
                if not ends_itself:
                    future.cancel()
                return True
        return False


def doing_of(call: Call) -> InFlightRequest:
    """Return what diagnostics tell of a call."""
    place = call.parameters[: call.route.place]
    return InFlightRequest(
        operation=call.route.id,
        address=call.channel.address,
        database=place[0] if place else None,
        collection=place[1] if len(place) > 1 else None,
        started_ns=call.started_ns,
        request=call.request,
    )
