"""A client of live queries for tests on in-process nodes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager
from typing import Any

import orjson

from raftdoc.database.live.queries import parse_live_request
from raftdoc.database.live.streams import LiveState
from raftdoc.errors import RaftdocError
from raftdoc.routing.requests import Request
from tests.database.world import InProcessCluster


def apply_edits(previous: Sequence[Any], edits: Sequence[bytes]) -> list[Any]:
    parsed = map(orjson.loads, edits)
    return [each for edit in parsed for each in ([edit] if isinstance(edit, dict) else previous[slice(*edit)])]


def request_of(world: InProcessCluster, user: str, node: str = "n1") -> Request:
    request, access = world.request(timeout_ms=30_000), world.database(node).access
    if user:
        request = request._replace(caller=access.finish_login(user, access.get_scram_keys(user, ""), "", is_right=True))
    return request


class LiveReader:
    def __init__(self, states: AsyncIterator[LiveState | None]) -> None:
        self._states = states
        self.results: dict[str, Any] = {}
        """The documents of each query, or its error."""
        self.state = LiveState((), {}, {}, {})

    async def read_state(self) -> LiveState:
        """Read the next state, which may be a heartbeat."""
        while (state := await anext(self._states)) is None:
            continue
        self.state = state
        self.results |= {name: apply_edits(self.results.get(name, ()), edits) for name, edits in state.edits.items()}
        self.results |= state.errors
        return state

    async def read_change(self) -> dict[str, Any]:
        """Read until a result changes, and return all results."""
        async with asyncio.timeout(100):
            while not ((state := await self.read_state()).edits or state.errors):
                continue
        return self.results

    def ids(self, name: str) -> list[str]:
        assert not isinstance(self.results[name], RaftdocError), self.results[name]
        return [document["_id"] for document in self.results[name]]

    def has_write(self, write: Request) -> bool:
        reached = dict(self.state.snapshot)
        return all(
            reached[group] >= index if group in reached else group < max(reached)
            for group, index in write.report.indexes
        )


@asynccontextmanager
async def open_live(
    world: InProcessCluster, queries: dict[str, Any], *, on: str = "n2", user: str = ""
) -> AsyncIterator[LiveReader]:
    """Open a stream on the database `shop`, and read its first state."""
    parsed = parse_live_request({"queries": queries})
    async with aclosing(world.database(on).live.follow(request_of(world, user, on), "shop", parsed)) as states:
        reader = LiveReader(states)
        await reader.read_state()
        yield reader
