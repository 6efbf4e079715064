"""Prevents a change that is computed on this node from starving on a contended document.

Such a change, for example an update pipeline, is stored only if the document's revision is unchanged. Update operators
run in the state machine and never lose a race, so under a steady stream of them the revision has always changed. The
leader therefore holds back other writes to the document, and waits for those already in the log (`holds`). Only then is
the document read.

    await reservation.reserve(group, id_keys)   then read the documents, and write them with the reservation's request
    reservation.release()

A write whose search keeps being invalidated (`first_match`), or whose match keeps moving to another document, reserves
the whole collection in the same way.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from raftdoc.cluster.services import NodeServices
from raftdoc.database.waits.holds import HELD_DOCUMENTS_MAX, HOLD_NS_MAX, HoldId
from raftdoc.database.waits.rpcs import RELEASE_DOCUMENTS, RESERVE_DOCUMENTS
from raftdoc.errors import RaftdocError
from raftdoc.ids import GroupId
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.requests import Request
from raftdoc.statemachine.documents.searches import SearchReadSet

WAIT_NS_MAX: Final = 4 * HOLD_NS_MAX
"""How long to wait for earlier holders, or for a leader that does not respond."""
TICKET_BYTES: Final = 12
LOST_DOCUMENTS_MAX: Final = 2
"""The workers of a job queue often lose this many documents. If a search loses more, its match keeps moving."""


class HoldHandle(NamedTuple):
    database: str
    group: GroupId
    id: HoldId


class DocumentHoldClient:
    """A client for the `DocumentHolds` of the node that leads a group.

    Correctness does not depend on a reservation. If an RPC fails, the update continues without it, and its hold
    expires.
    """

    def __init__(self, services: NodeServices) -> None:
        self._node = services.node
        self._dispatcher = services.dispatcher
        self._begin = services.start_task
        self._random = services.random

    def generate_ticket(self) -> str:
        return self._random.randbytes(TICKET_BYTES).hex()

    async def acquire(
        self,
        request: Request,
        database: str,
        group: GroupId,
        collection: str,
        id_keys: Sequence[bytes],
        *,
        turn_ns: int = 0,
    ) -> HoldHandle | None:
        """Hold documents for the commands of a request, and give the request a ticket if it has none."""
        request.hold_ticket = request.hold_ticket or self.generate_ticket()
        own = self._dispatcher.internal_request(min(request.deadline_ns, self._node.clock.now_ns() + WAIT_NS_MAX))
        id = None
        with suppress(RaftdocError):
            id = await self._dispatcher.dispatch_to_leader(
                group, RESERVE_DOCUMENTS, own, database, collection, id_keys, turn_ns, request.hold_ticket
            )
        return None if id is None else HoldHandle(database, group, id)

    def release(self, reserved: HoldHandle) -> None:
        self._begin(self._send_release(reserved))

    async def _send_release(self, reserved: HoldHandle) -> None:
        database, group, (node, number) = reserved
        own = self._dispatcher.internal_request(self._node.clock.now_ns() + HOLD_NS_MAX)
        with suppress(RaftdocError):
            await self._dispatcher.dispatch_to_replica(node, group, RELEASE_DOCUMENTS, own, database, number)


class DocumentReservation:
    """The reservation of one update.

    It is only an optimization, because the state machine still checks the revisions.
    """

    __slots__ = ("_collection", "_database", "_lost_count", "_request", "_reserved", "_rpcs", "_tried_key")

    def __init__(self, rpcs: DocumentHoldClient, request: Request, database: str, collection: str) -> None:
        self._rpcs = rpcs
        self._request = request
        self._database = database
        self._collection = collection
        self._reserved: list[HoldHandle] = []
        self._tried_key: bytes | None = None
        self._lost_count = 0

    async def reserve(self, group: GroupId, id_keys: Sequence[bytes]) -> None:
        """Release any earlier reservation, and reserve up to HELD_DOCUMENTS_MAX of these documents.

        Call `release` later.
        """
        self.release()
        await self._acquire(group, id_keys[:HELD_DOCUMENTS_MAX])

    async def reserve_collection(self, groups: Sequence[GroupId]) -> None:
        """Like `reserve`, for all documents of the collection in these groups."""
        self.release()
        # Competing writers queue for the first group. Otherwise each could get some groups, and wait for the others.
        await self._acquire(groups[0], ())
        await fan_out(self._acquire(group, ()) for group in groups[1:])

    async def _acquire(self, group: GroupId, id_keys: Sequence[bytes]) -> None:
        if handle := await self._rpcs.acquire(self._request, self._database, group, self._collection, id_keys):
            self._reserved.append(handle)

    async def reserve_if_contended(self, group: GroupId, id_key: bytes) -> bool:
        """Reserve a document if the previous attempt found it too, and so lost a race for it. Return whether it did."""
        self.release()
        is_contended, self._tried_key = id_key == self._tried_key, id_key
        if is_contended:
            await self.reserve(group, [id_key])
        return is_contended

    async def reserve_after_loss(
        self,
        groups: Sequence[GroupId],
        read_sets: Mapping[GroupId, SearchReadSet],
        document: tuple[GroupId, bytes] | None,
        *,
        keeps_losing: bool,
    ) -> bool:
        """Reserve what would probably defeat the next attempt of a search. Return whether to repeat the search.

        The search covers `groups`. `read_sets` are those that the write has to validate, and `document` is the one that
        it has to find unchanged.
        """
        self._lost_count += document is not None and document[1] != self._tried_key
        is_invalidated = read_sets and (keeps_losing or any(each.searched is None for each in read_sets.values()))
        if is_invalidated or self._lost_count > LOST_DOCUMENTS_MAX:
            await self.reserve_collection(groups)
            return True
        return document is not None and await self.reserve_if_contended(*document)

    def release(self) -> None:
        """Let the other writes continue."""
        while self._reserved:
            self._rpcs.release(self._reserved.pop())
