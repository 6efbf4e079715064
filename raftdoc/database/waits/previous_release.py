"""Takes and serves holds across nodes below `Feature.WAIT_TABLES`, when a peer may run release 0.6.0.

Such a peer knows only holds with a fixed lease, in order of arrival. So an open transaction holds its documents on
another node for OPEN_LEASE_NS, and gets a conflict only after a stall. The open transactions of 0.6.0 name their
documents by digests, so they conflict only with each other. The commit detects every conflict that is missed here.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import count, groupby
from operator import itemgetter
from typing import Any, Final, TypeAlias

from raftdoc.cluster.services import NodeServices
from raftdoc.database.waits.leader import LEASE_NS, STALL_NS, WaitTables
from raftdoc.database.waits.rpcs import RELEASE_DOCUMENTS, RESERVE_DOCUMENTS, HoldTerms, Shares
from raftdoc.errors import DeadlineExceeded, RaftdocError
from raftdoc.ids import CATALOG_GROUP, GroupId, NodeId
from raftdoc.node.wait_table import HELD_DETAIL
from raftdoc.routing.requests import Request

OPEN_LEASE_NS: Final = 4 * LEASE_NS
RELEASED_MAX: Final = 64
"""The most holds that a writer releases explicitly. Each needs its own RPC, so any earlier holds are left to expire."""

Reserved: TypeAlias = tuple[GroupId, NodeId, int]
"""A hold on another node: its group, that node, and the hold's number on that node."""


class PreviousReleaseLeaders:
    """Takes holds on other nodes with the RPCs of release 0.6.0."""

    def __init__(self, services: NodeServices) -> None:
        self._now_ns = services.node.clock.now_ns
        self._dispatcher = services.dispatcher
        self._start_task = services.start_task

    async def reserve(
        self, database: str, terms: HoldTerms, shares: Shares, deadline_ns: int, reserved: list[Reserved]
    ) -> bool:
        """Like `Waits.take`. Add the holds to `reserved`."""
        turn_ns = OPEN_LEASE_NS if terms.owner else terms.lease_ns if terms.is_transaction else 0
        for group, documents in shares:
            for collection, own in groupby(sorted(documents), itemgetter(0)):
                keys = [key for _, key in own]
                request = self._dispatcher.internal_request(min(deadline_ns, self._now_ns() + STALL_NS))
                arguments = collection, keys if all(keys) else (), turn_ns, terms.ticket
                try:
                    id = await self._dispatcher.dispatch_to_leader(
                        group, RESERVE_DOCUMENTS, request, database, *arguments
                    )
                except DeadlineExceeded:
                    return False
                except RaftdocError:
                    # Continue without the hold. If the leader is unreachable or the group is gone, the write reports
                    # that.
                    continue
                if id is not None:
                    reserved.append((group, *id))
        return True

    def release(self, database: str, reserved: list[Reserved]) -> None:
        for each in reserved[-RELEASED_MAX:]:
            self._start_task(self._send_release(database, *each))
        reserved.clear()

    async def _send_release(self, database: str, group: GroupId, node: NodeId, number: int) -> None:
        with suppress(RaftdocError):
            request = self._dispatcher.internal_request(self._now_ns() + LEASE_NS)
            await self._dispatcher.dispatch_to_replica(node, group, RELEASE_DOCUMENTS, request, database, number)


class PreviousReleaseCalls:
    """Serves the hold RPCs of release 0.6.0 from this node's wait tables."""

    def __init__(self, services: NodeServices, tables: WaitTables) -> None:
        self._node = services.node
        self._tables = tables
        self._numbers = count(1)

    async def reserve(
        self, request: Request, _: str, collection: str, keys: Sequence[bytes], turn_ns: int = 0, ticket: str = ""
    ) -> tuple[NodeId, int]:
        assert request.shard is not None
        number, age = next(self._numbers), (self._node.time_ms(), self._node.clock.now_ns())
        terms = HoldTerms(f"#{number}", ticket, age, turn_ns or LEASE_NS, is_transaction=bool(turn_ns))
        shares = [(request.shard, [(collection, key) for key in keys or [b""]])]
        if not await self._tables.take(terms, shares, request.deadline_ns):
            raise DeadlineExceeded(HELD_DETAIL, outcome="not_applied")
        return self._node.node, number

    async def release(self, _: Request, __: str, number: int) -> None:
        self._tables.release(f"#{number}")

    async def take_write_intents(self, request: Request, owner: Any, digests: Sequence[bytes]) -> bool:
        """Hold documents by digest. A digest does not reveal its group, so the catalog's table keeps them all."""
        name, age = f"#{owner[1]}:{owner[2]}", owner[3] if len(owner) > 3 else ()
        terms = HoldTerms(name, name, age, LEASE_NS, is_transaction=True, owner=owner)
        shares = [(self._node.replicas[CATALOG_GROUP], [("", b"\0" + digest) for digest in digests])]
        return await self._tables.take_in(terms, shares, request.deadline_ns)
