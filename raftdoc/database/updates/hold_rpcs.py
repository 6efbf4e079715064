"""Takes a `Reservation` to the node that leads the group of its documents.

A reservation decides nothing. So if a call fails, the update goes on without it, and a hold that was taken expires.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any, Final

from raftdoc.database import rpcs
from raftdoc.database.updates.holds import HOLD_NS_MAX, Holds
from raftdoc.database.updates.reservation import Reserved
from raftdoc.errors import RaftdocError
from raftdoc.ids import GroupId
from raftdoc.node.node import Node
from raftdoc.routing.directory import Directory
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.requests import Request

LEVEL: Final = 3
"""From this level on, nodes know these calls. Below it, only the leader itself can reserve a document."""
WAIT_NS_MAX: Final = 4 * HOLD_NS_MAX
"""For earlier holders, or for a leader that does not answer."""


class HoldRpcs:
    def __init__(
        self,
        node: Node,
        directory: Directory,
        dispatcher: RpcDispatcher,
        begin: Callable[[Coroutine[Any, Any, None]], None],
    ) -> None:
        """`begin` begins work that nobody waits for."""
        self._node = node
        self._directory = directory
        self._dispatcher = dispatcher
        self._begin = begin
        holds = Holds(node)
        dispatcher.open(rpcs.RESERVE, holds.take)
        dispatcher.open(rpcs.ADMIT, holds.admit)
        dispatcher.open(rpcs.RELEASE, holds.release)

    async def take(
        self, request: Request, database: str, group: GroupId, collection: str, id_keys: Sequence[bytes]
    ) -> Reserved | None:
        own = self._dispatcher.own_request(min(request.deadline_ns, self._node.clock.now_ns() + WAIT_NS_MAX))
        ticket = None
        with suppress(RaftdocError):
            if self._directory.level >= LEVEL:
                ticket = await self._dispatcher.do_at_leader(group, rpcs.RESERVE, own, database, collection, id_keys)
            else:
                me = self._node.node
                ticket = await self._dispatcher.do_at(me, group, rpcs.RESERVE, own, database, collection, id_keys)
        return None if ticket is None else Reserved(database, group, ticket)

    async def admit(self, request: Request, reserved: Reserved, id_key: bytes, revision: int) -> None:
        await self._tell(rpcs.ADMIT, reserved, request.deadline_ns, id_key, revision)

    def release(self, reserved: Reserved) -> None:
        self._begin(self._tell(rpcs.RELEASE, reserved, self._node.clock.now_ns() + HOLD_NS_MAX))

    async def _tell(self, kind: rpcs.Kind[None], reserved: Reserved, deadline_ns: int, *arguments: Any) -> None:
        database, group, (node, number) = reserved
        own = self._dispatcher.own_request(min(deadline_ns, self._node.clock.now_ns() + HOLD_NS_MAX))
        with suppress(RaftdocError):
            await self._dispatcher.do_at(node, group, kind, own, database, number, *arguments)
