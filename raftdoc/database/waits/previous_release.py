"""Advisory document locks (holds) between nodes during a rolling upgrade, when a peer may still run release 0.6.0.

Such a peer grants locks in order of arrival, and only for a fixed time. So an open transaction locks its documents on
another node for OPEN_LEASE_NS, and gets a conflict only after it has waited in vain. Open transactions on a 0.6.0 node
lock digests of their documents instead of ids, so their locks conflict only with each other. Missing a conflict here is
safe, because the commit detects it.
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
"""The most locks that a writer releases explicitly, because each release costs an RPC.

The writer's older locks are left to expire.
"""

Reserved: TypeAlias = tuple[GroupId, NodeId, int]
"""An advisory lock on another node: the Raft group, the node that granted the lock, and the lock's number there."""


class PreviousReleaseLeaders:
    """Takes advisory document locks on other nodes, using the RPCs that release 0.6.0 understands."""

    def __init__(self, services: NodeServices) -> None:
        self._now_ns = services.node.clock.now_ns
        self._dispatcher = services.dispatcher
        self._start_task = services.start_task

    async def reserve(
        self, database: str, terms: HoldTerms, shares: Shares, deadline_ns: int, reserved: list[Reserved]
    ) -> bool:
        """Lock the documents in `shares`, and append the granted locks to `reserved`. Return False on a timeout."""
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
                    # The lock is only advisory, so continue without it. If the leader is unreachable or the group is
                    # gone, the write itself will report the error.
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
    """Handles the RPCs with which release 0.6.0 takes and releases advisory document locks."""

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
        """Lock documents for a transaction on a 0.6.0 node, which sends only a digest of each document's key.

        A digest does not reveal the document's group, so all these locks go into the catalog group's wait table.
        """
        name, age = f"#{owner[1]}:{owner[2]}", owner[3] if len(owner) > 3 else ()
        terms = HoldTerms(name, name, age, LEASE_NS, is_transaction=True, owner=owner)
        shares = [(self._node.replicas[CATALOG_GROUP], [("", b"\0" + digest) for digest in digests])]
        return await self._tables.take_in(terms, shares, request.deadline_ns)
