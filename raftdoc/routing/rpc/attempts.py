"""Chooses the node for an RPC, and decides what to do after a failed attempt. Pure.

A read fails over to another node after any failed attempt. A write fails over only if it certainly had no effect. Once
it has been sent and its response is lost, only the client, which has the idempotency key, may resend it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from raftdoc.errors import Draining, NoLeader, NotHosted, RaftdocError
from raftdoc.ids import NodeId

FAILOVER_ERRORS: Final = (NotHosted, Draining, NoLeader)
"""Errors after which another node should be tried."""


class RpcAttempts:
    """The nodes that one RPC has been sent to."""

    def __init__(self) -> None:
        self._asked: set[NodeId] = set()

    def choose_next_node(
        self,
        hosts: Iterable[NodeId],
        leader: NodeId | None,
        is_up: Callable[[NodeId], bool],
        nearer: Sequence[NodeId] = (),
    ) -> NodeId | None:
        """Return the next live, untried node: those in `nearer` in order, then the leader, then the other hosts.

        Return None if there is none.
        """
        hosts = sorted(hosts)
        for node in (*nearer, *([leader] if leader in hosts else []), *hosts):
            if node not in self._asked and is_up(node):
                self._asked.add(node)
                return node
        return None

    def reset(self) -> None:
        """Allow every node to be tried again, after a backoff during which the cluster may have changed."""
        self._asked.clear()


def should_try_next_node(error: RaftdocError) -> bool:
    """Return whether to try another node after this error."""
    return isinstance(error, FAILOVER_ERRORS) and error.outcome == "not_applied"
