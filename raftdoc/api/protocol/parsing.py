"""Continues a call when its body is parsed. A small body is parsed at once, a large one in a thread (`node.parser`)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from raftdoc.api.protocol.exchange import Call, HandlerResult, Later, Reply, Response, Streamed
from raftdoc.node.parser import Parser as BodyParser
from raftdoc.node.parser import is_large

T = TypeVar("T")

__all__ = ["Parser", "is_large", "settle", "settled"]


class Parser(BodyParser):
    def then(
        self, call: Call, parse: Callable[[bytes], T], act: Callable[[Call, T], Later]
    ) -> Later | Awaitable[Reply]:
        """Parse the body of a call, and continue with the result: at once if it is there, else later."""
        if is_large(call.body):
            return self._act_later(call, parse, act)
        return act(call, parse(call.body))

    async def _act_later(self, call: Call, parse: Callable[[bytes], T], act: Callable[[Call, T], Later]) -> Reply:
        return await settle(call, act(call, await self.parse(parse, call.body, call.request.deadline_ns)))


async def settle(call: Call, later: Later) -> Reply:
    """Return the reply that continues when the result is there."""
    return later.finish(call, await later.awaitable)


async def settled(call: Call, result: HandlerResult) -> Reply:
    """Return the reply of whatever a handler has returned."""
    if isinstance(result, Later):
        return await settle(call, result)
    return result if isinstance(result, Response | Streamed) else await result
