"""Fans a diagnostics query out to all nodes, so that any node can report on the whole cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple

from raftdoc.access.caller import CLUSTER_USER, Identity
from raftdoc.cluster.services import NodeServices
from raftdoc.errors import TRANSIENT_ERRORS, NoLeader, NotFound, Unavailable
from raftdoc.ids import NodeId
from raftdoc.limits import NS_PER_MS
from raftdoc.routing.fast_path import maybe_await
from raftdoc.routing.requests import Request
from raftdoc.routing.rpc.encoding import (
    RpcKind,
    passthrough,
)

DIAGNOSE: Final[RpcKind[Any]] = RpcKind("diagnose", passthrough, passthrough, has_lists=True, is_of_node=True)

RESPONSE_TIMEOUT_MS: Final = 2_000
"""Timeout for a node's response. Healthy nodes respond much sooner."""


class Topic(NamedTuple):
    """A kind of diagnostics query that a node can answer about itself."""

    handler: Callable[..., Any]
    """`handler(request, *arguments)` returns a msgpack-serializable value, or an awaitable of one."""
    is_same_for_all: bool = False
    """True if the handler has no side effects and its result does not depend on the caller's rights."""


class NodeReplies(NamedTuple):
    answers: dict[NodeId, Any]
    """The reply of each node."""
    unreachable: tuple[NodeId, ...]
    """The nodes that did not respond in time."""


class DiagnosticsFanOut:
    def __init__(self, services: NodeServices) -> None:
        self._clock = services.node.clock
        self._directory = services.directory
        self._dispatcher = services.dispatcher
        self.topics: Mapping[str, Topic] = {}
        """Topics by name. `Diagnostics` sets this after construction, because the handlers need this object."""

    async def query_all(self, request: Request, topic: str, *arguments: Any, only: str | None = None) -> NodeReplies:
        """Query all nodes about a topic, or just the node `only` if it is given.

        Raises:
            NotFound: there is no such node.
        """
        known = sorted(self._directory.nodes())
        if only is not None and only not in known:
            raise NotFound("node", only)
        return await self.query_nodes(request, [node for node in known if only in (None, node)], topic, *arguments)

    async def query_nodes(
        self, request: Request, nodes: Collection[NodeId], topic: str, *arguments: Any, is_long: bool = False
    ) -> NodeReplies:
        """Query the given nodes about a topic, concurrently. With `is_long`, only the request's deadline applies."""
        deadline_ns = min(request.deadline_ns, self._clock.now_ns() + RESPONSE_TIMEOUT_MS * NS_PER_MS)
        subrequest = request if is_long else request.fork()._replace(deadline_ns=deadline_ns)
        calls = [self._query_node(node, subrequest, topic, arguments) for node in nodes]
        answers, unreachable = {}, []
        for node, answer in zip(nodes, await asyncio.gather(*calls, return_exceptions=True), strict=True):
            if isinstance(answer, TRANSIENT_ERRORS):
                unreachable.append(node)
            elif isinstance(answer, BaseException):
                raise answer
            else:
                answers[node] = answer
        return NodeReplies(answers, tuple(unreachable))

    async def _query_node(self, node: NodeId, request: Request, topic: str, arguments: tuple[Any, ...]) -> Any:
        try:
            return await self._dispatcher.dispatch_to_node(node, DIAGNOSE, request.fork(), topic, arguments)
        except NoLeader:
            if request.caller is None or topic not in self.topics or not self.topics[topic].is_same_for_all:
                raise
        # A node whose disk is full or hung can miss the latest access change, and then rejects the caller. It must
        # still be able to report on its disk. This node has already authorized the caller, so it retries with the
        # cluster's own identity.
        own = replace(request.caller, identity=Identity(CLUSTER_USER, "secret"), number=0)
        return await self._dispatcher.dispatch_to_node(
            node, DIAGNOSE, request.fork()._replace(caller=own), topic, arguments
        )

    async def diagnose_locally(self, request: Request, topic: str, arguments: list[Any]) -> Any:
        """Answer a diagnostics query about this node.

        Raises:
            Unavailable: the topic was introduced by a later release.
        """
        if topic not in self.topics:
            raise Unavailable(f"this node knows nothing of {topic}")
        result = self.topics[topic].handler(request, *arguments)
        return await maybe_await(result)
