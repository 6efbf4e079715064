"""Adds the author to the commands of the groups that keep history or have a hold. Other groups pay nothing for it.

A node learns that a group keeps history when it rejects a command as UNATTRIBUTED. Nothing tells the node that history
is off again, so that knowledge expires.
"""

from __future__ import annotations

from typing import Final

from raftdoc.ids import GroupId
from raftdoc.limits import LABEL_CHARACTERS_MAX, NS_PER_S
from raftdoc.node.node import Node
from raftdoc.routing.directory import database_machine
from raftdoc.routing.requests import Request
from raftdoc.statemachine.commands.authors import wrap_with_author
from raftdoc.statemachine.commands.ops import ATTRIBUTED_OPS, OP_OFFSET

RECHECK_NS: Final = 60 * NS_PER_S
"""At this interval, a node without a replica of the group sends the commands of one round trip twice."""


class CommandAuthors:
    def __init__(self, node: Node) -> None:
        self._node = node
        self.groups: dict[GroupId, int] = {}
        """The groups that need authors, each with the time at which to check that again."""

    def require(self, group: GroupId) -> None:
        self.groups[group] = self._node.clock.now_ns() + RECHECK_NS

    def attach(self, group: GroupId, command: bytes, request: Request | None) -> bytes:
        """Return a command for one of the `groups`, with the author of its request if it needs one."""
        if command[OP_OFFSET] not in ATTRIBUTED_OPS:
            return command
        if self._node.clock.now_ns() >= self.groups[group]:
            replica = self._node.replicas.get(group)
            if replica is not None and database_machine(replica).changes.needs_authors:
                self.require(group)
            else:
                del self.groups[group]
        if request is None:
            return wrap_with_author(command, "", "")
        # A driver's comment can have any length, and must not make its write fail.
        return wrap_with_author(command, request.author_name, request.label[:LABEL_CHARACTERS_MAX])
