"""Asks every node about itself: any node can be asked for what only the others know."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from dataclasses import replace
from typing import Any, Final, NamedTuple, TypeAlias

from raftdoc.access.caller import Identity
from raftdoc.database.rpcs import DIAGNOSE
from raftdoc.errors import NOT_NOW, NoLeader, NotFound, Unavailable
from raftdoc.ids import NodeId
from raftdoc.limits import NS_PER_MS
from raftdoc.node.clock import Clock
from raftdoc.routing.callers import CLUSTER_USER
from raftdoc.routing.directory import Directory
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.requests import Request

WAIT_MS: Final = 2_000
"""For a node that does not answer. The others have answered long before."""

Tell: TypeAlias = Callable[..., Any]
"""`tell(request, *arguments)`: returns what this node knows about a topic, in msgpack's own types; at once or later."""


class NodeReplies(NamedTuple):
    answers: dict[NodeId, Any]
    """What each node has told, by its name."""
    unreachable: tuple[NodeId, ...]
    """The nodes that did not answer in time."""


class Nodes:
    def __init__(self, clock: Clock, directory: Directory, dispatcher: RpcDispatcher) -> None:
        self._clock = clock
        self._directory = directory
        self._dispatcher = dispatcher
        self._topics: dict[str, Tell] = {}
        self._same_for_all: set[str] = set()
        dispatcher.open(DIAGNOSE, self._tell)

    def open(self, topic: str, tell: Tell, *, is_same_for_all: bool = False) -> None:
        """Register what this node tells about a topic, to all nodes.

        `is_same_for_all`: it changes nothing, and the answer does not depend on the rights of the caller.
        """
        assert topic not in self._topics, topic
        self._topics[topic] = tell
        if is_same_for_all:
            self._same_for_all.add(topic)

    async def ask(self, request: Request, topic: str, *arguments: Any, only: str | None = None) -> NodeReplies:
        """Return what the nodes tell about a topic; `only` one of them, where that is given.

        Raises:
            NotFound: there is no such node.
        """
        known = sorted(self._directory.nodes())
        if only is not None and only not in known:
            raise NotFound("node", only)
        return await self.ask_each(request, [node for node in known if only in (None, node)], topic, *arguments)

    async def ask_each(self, request: Request, nodes: Collection[NodeId], topic: str, *arguments: Any) -> NodeReplies:
        """Do the same for these nodes."""
        deadline_ns = min(request.deadline_ns, self._clock.now_ns() + WAIT_MS * NS_PER_MS)
        asked = replace(request, deadline_ns=deadline_ns)
        calls = [self._ask_one(node, asked, topic, arguments) for node in nodes]
        answers, unreachable = {}, []
        for node, answer in zip(nodes, await asyncio.gather(*calls, return_exceptions=True), strict=True):
            if isinstance(answer, NOT_NOW):
                unreachable.append(node)
            elif isinstance(answer, BaseException):
                raise answer
            else:
                answers[node] = answer
        return NodeReplies(answers, tuple(unreachable))

    async def _ask_one(self, node: NodeId, request: Request, topic: str, arguments: tuple[Any, ...]) -> Any:
        try:
            return await self._dispatcher.do_on(node, DIAGNOSE, replace(request), topic, arguments)
        except NoLeader:
            if request.caller is None or topic not in self._same_for_all:
                raise
        # A node whose disk is full or hangs can lack the newest change of access, and then refuses the caller. It must
        # still tell of its disk. This node has checked the caller, so it asks again in its own name.
        own = replace(request.caller, identity=Identity(CLUSTER_USER, "secret"), number=0)
        return await self._dispatcher.do_on(node, DIAGNOSE, replace(request, caller=own), topic, arguments)

    async def _tell(self, request: Request, topic: str, arguments: list[Any]) -> Any:
        """Return what this node knows.

        Raises:
            Unavailable: the topic is of a later release.
        """
        tell = self._topics.get(topic)
        if tell is None:
            raise Unavailable(f"this node knows nothing of {topic}")
        told = tell(request, *arguments)
        return await told if isinstance(told, Awaitable) else told
