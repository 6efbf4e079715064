"""Chooses the node for an RPC, and decides what to do after a failed attempt. Pure.

A read moves on to another node after any failed attempt. A write moves on only if it certainly was not done: once it
has left and its response is lost, nobody sends it again but its caller, which has the idempotency key.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from raftdoc.errors import Draining, NoLeader, NotHosted, RaftdocError
from raftdoc.ids import NodeId

ELSEWHERE: Final = (NotHosted, Draining, NoLeader)
"""Errors after which another node should be asked."""


class Attempts:
    """The nodes that one RPC has been sent to."""

    def __init__(self) -> None:
        self._asked: set[NodeId] = set()

    def choose(self, hosts: Iterable[NodeId], leader: NodeId | None, is_up: Callable[[NodeId], bool]) -> NodeId | None:
        """Return the node to ask: the leader, else any that was not asked yet; None if no node that is up is left."""
        left = [node for node in hosts if node not in self._asked and is_up(node)]
        if not left:
            return None
        chosen = leader if leader in left else min(left)
        assert chosen is not None
        self._asked.add(chosen)
        return chosen

    def begin_again(self) -> None:
        """Allow every node to be asked once more, after a pause in which things may have changed."""
        self._asked.clear()


def goes_on(error: RaftdocError) -> bool:
    """Return whether to ask another node after this error."""
    return isinstance(error, ELSEWHERE) and error.outcome == "not_applied"
