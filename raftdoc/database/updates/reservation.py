"""Lets a change that is worked out on this node get through on a busy document.

Such a change, a pipeline for one, is stored only if the document still has its revision. Operators run at apply and
never lose, so where they keep coming, the revision is always gone. The leader therefore holds back the other writes of
the document, waits for those that are in the log, and only then reads it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from raftdoc.database.reads import Reads
from raftdoc.database.requests import Request
from raftdoc.errors import DeadlineExceeded
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.node.document_holds import DocumentHold
from raftdoc.node.node import Node
from raftdoc.node.replica import Replica
from raftdoc.statemachine.update_steps import Step

HOLD_NS_MAX: Final = 500 * NS_PER_MS
"""The others usually wait for two commits. They wait this long if the change takes long to work out."""
DOCUMENTS_MAX: Final = 8


class _Held(NamedTuple):
    replica: Replica
    hold: DocumentHold
    timer: asyncio.TimerHandle


class Reservation:
    """Of one update. It decides nothing: apply still checks the revisions."""

    __slots__ = ("_collection", "_database", "_held", "_node", "_reads", "_request")

    def __init__(self, node: Node, reads: Reads, request: Request, database: str, collection: str) -> None:
        self._node = node
        self._reads = reads
        self._request = request
        self._database = database
        self._collection = collection
        self._held: _Held | None = None

    async def take(self, id_keys: Sequence[bytes]) -> None:
        """Reserve the first of these documents instead of earlier ones, if this node leads. Call `release` later."""
        replica = await self._reads.find(self._request, self._database)
        self.release()
        if not replica.is_leader:
            return
        hold = DocumentHold(self._collection, id_keys[:DOCUMENTS_MAX])
        replica.proposals.document_holds.append(hold)
        self._held = _Held(replica, hold, asyncio.get_running_loop().call_later(HOLD_NS_MAX / NS_PER_S, self.release))
        end_ns = min(self._request.deadline_ns, self._reads.now_ns() + HOLD_NS_MAX)
        # The attempt may still get through, and it watches the deadline of the request itself.
        with suppress(DeadlineExceeded):
            await self._node.wait_applied(replica, replica.core.last_index, end_ns)

    def admit(self, steps: Sequence[Step]) -> None:
        """Let the command with these steps pass."""
        if self._held is not None and steps and steps[0][2] is not None:
            self._held.hold.admit(steps[0][1], steps[0][2])

    def release(self) -> None:
        """Let the other writes go on."""
        if self._held is not None:
            (replica, hold, timer), self._held = self._held, None
            timer.cancel()
            replica.proposals.release_documents(hold)
            if self._node.hosts(replica):
                self._node.touch(replica)
