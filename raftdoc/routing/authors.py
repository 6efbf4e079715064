"""Adds the author (a user and a label) to write commands, but only for the Raft groups that record authors.

A group records them if it keeps history, or retains the changes of migrations for an undo. A node learns this when the
group rejects a command as UNATTRIBUTED. The node is not notified when the group stops recording authors, so it checks
again after RECHECK_NS.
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
"""How often a node checks whether a group still requires commands to name their author.

A node that has no replica of the group cannot look this up. It sends its commands without an author again, and resends
them with the author if the group rejects them.
"""


class CommandAuthors:
    def __init__(self, node: Node) -> None:
        self._node = node
        self.groups: dict[GroupId, int] = {}
        """Maps each group that requires authors to the time at which to check whether the group still does."""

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
        user, label = request.author_name, request.label[:LABEL_CHARACTERS_MAX]
        return wrap_with_author(command, user, label, is_per_document=request.is_per_document, is_held=request.is_held)
