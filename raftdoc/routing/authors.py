"""Adds the author to the commands of the groups that keep history or have a hold. Other groups pay nothing for it.

A node learns that a group keeps history when the group rejects a command as UNATTRIBUTED. The node is not notified when
history is turned off, so it checks again after RECHECK_NS.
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
"""How often a node checks whether a group still needs authors.

A node without a replica of the group checks by omitting the author, so it may have to resend a few commands.
"""


class CommandAuthors:
    def __init__(self, node: Node) -> None:
        self._node = node
        self.groups: dict[GroupId, int] = {}
        """The groups that need authors, each with the time at which to check that again."""

    def require(self, group: GroupId) -> None:
        self.groups[group] = self._node.clock.now_ns() + RECHECK_NS

    def attach(self, group: GroupId, command: bytes, request: Request | None) -> bytes:
        """Wrap a command with its request's author, if the command needs one. `group` must be in `groups`."""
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
        # Truncate the label instead of rejecting it, because a driver's comment can have any length.
        return wrap_with_author(command, request.author_name, request.label[:LABEL_CHARACTERS_MAX])
