"""Write intents: the first open transaction to write a document owns it, and a second one gets a conflict at its write.

Intents are advisory, and correctness does not depend on them, because the checks at commit decide. So they are kept
only in the memory of the node that leads the shard of the key's hash. If that node fails, conflicts are briefly
detected only at commit.

Intents are never released by a message, because a late or lost message would reject writes that have no conflict.
Instead, when the next transaction writes the document, the owner's node is asked whether the owner is still open.

A transaction waits only for a younger owner, and gets a conflict from an older one (wait-die). So of two transactions
that want each other's documents, the younger one aborts. Its rerun waits in line, without any intents (`turns`).
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Sequence
from hashlib import blake2b
from itertools import starmap
from typing import Any, Final, NamedTuple, Protocol
from weakref import WeakValueDictionary

from raftdoc.cluster.services import NodeServices
from raftdoc.database.rpcs import ARE_OWNERS_WRITING, TAKE_WRITE_INTENTS
from raftdoc.database.wait_queues import Age, WaitQueues, wait_for_event
from raftdoc.database.writes.open_documents import LIVENESS_CHECK_NS
from raftdoc.document.shard_hash import hash_of, shard_of
from raftdoc.errors import TRANSIENT_ERRORS
from raftdoc.ids import GroupId, NodeId
from raftdoc.limits import NS_PER_MS
from raftdoc.node.document_holds import DocumentKey
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.requests import Request
from raftdoc.statemachine.catalog.records import DatabaseRecord

INTENTS_MAX: Final = 65_536
"""The maximum number of intents that a node keeps. The oldest ones are evicted."""
CHECK_TIMEOUT_MS: Final = 2000
"""If the intent check takes longer than this, the write proceeds without it."""


class WritingTransaction(Protocol):
    """An open transaction, on the node that holds its writes."""

    age: Age
    """When the first run began."""
    on_stop: list[Callable[[], None]]
    """The functions to call when the transaction stops writing."""

    @property
    def session(self) -> str:
        """The transaction's session. A session has one transaction at a time."""

    @property
    def number(self) -> int: ...

    @property
    def is_writing(self) -> bool:
        """Whether the transaction is still open for writing, so that its intents are still valid."""


class IntentOwner(NamedTuple):
    node: NodeId
    session: str
    number: int
    age: Age = ()

    def encode(self) -> tuple[Any, ...]:
        return self if self.age else self[:-1]

    @classmethod
    def decode(cls, node: NodeId, session: str, number: int, age: Sequence[int] = ()) -> IntentOwner:
        return cls(node, session, number, tuple(age))


class WriteIntents:
    def __init__(self, services: NodeServices) -> None:
        self._node = services.node
        self._dispatcher = services.dispatcher
        self._directory = services.directory
        self._leaders = services.leaders
        self._writers: WeakValueDictionary[IntentOwner, WritingTransaction] = WeakValueDictionary()
        self._owners: OrderedDict[bytes, IntentOwner] = OrderedDict()
        """The owner of each intent, oldest first, keyed by a digest of the document's database, collection and key."""
        self.turns = WaitQueues()
        """The transactions that have or await a turn, by the same digests."""

    async def acquire(
        self, writer: WritingTransaction, database: str, collection: str, keys: Iterable[bytes], end_ns: int
    ) -> bool:
        """Take intents on the keys of ids or unique values. Return False if another transaction is known to own one."""
        record = self._directory.database_record(database)
        if record is None:
            return True
        owner = IntentOwner(self._node.node, writer.session, writer.number, writer.age)
        self._writers[owner] = writer
        end_ns = min(end_ns, self._node.clock.now_ns() + CHECK_TIMEOUT_MS * NS_PER_MS)

        async def acquire_on(node: NodeId, documents: Sequence[DocumentKey]) -> bool:
            request = self._dispatcher.internal_request(end_ns)
            digests = [digest_document(record.group, *each) for each in documents]
            try:
                return await self._dispatcher.dispatch_to_node(
                    node, TAKE_WRITE_INTENTS, request, owner.encode(), digests
                )
            except TRANSIENT_ERRORS:
                return True

        shares = self.divide_among_nodes(record, [(collection, key) for key in keys])
        return all(await fan_out(starmap(acquire_on, shares.items())))

    def divide_among_nodes(
        self, record: DatabaseRecord, documents: list[DocumentKey]
    ) -> dict[NodeId, list[DocumentKey]]:
        """Group documents and unique values by the node that keeps their intents. Omit those without a known node."""
        groups = {record.group: documents}
        if record.parts:
            groups = {}
            for document in documents:
                # Ignore the collection's distribution. Nodes learn it at different times, but have to agree here.
                groups.setdefault(record.parts[shard_of(hash_of(document[1]), len(record.parts))], []).append(document)
        shares: dict[NodeId, list[DocumentKey]] = {}
        for group, its_own in groups.items():
            if (leader := self._leaders.best_guess(group)) is not None:
                shares.setdefault(leader, []).extend(its_own)
        return shares

    async def acquire_here(self, request: Request, fields: Sequence[Any], documents: Sequence[bytes]) -> bool:
        owner, ended = IntentOwner.decode(*fields), set[IntentOwner]()
        # Loop, because another transaction may take a document while the nodes are being queried.
        while not (self.turns and self._would_overtake(owner, documents)):
            others = {each for each in map(self._owners.get, documents) if each and each.session != owner.session}
            if not (others := others - ended):
                for document in documents:
                    self._owners[document] = owner
                    self._owners.move_to_end(document)
                while len(self._owners) > INTENTS_MAX:
                    self._owners.popitem(last=False)
                return True
            older = {each for each in others if not owner.age or each.age <= owner.age}
            # Use half of the time. The caller would proceed without the intents if the response came too late.
            end_ns = 0 if older else (self._node.clock.now_ns() + request.deadline_ns) // 2
            if await self._is_any_writing(older or others, end_ns, request.deadline_ns):
                break
            ended |= older or others
        return False

    def _would_overtake(self, owner: IntentOwner, documents: Sequence[bytes]) -> bool:
        """Return whether an older transaction is queued for a document on which `owner` has no intent yet."""
        wanted = [document for document in documents if self._owners.get(document) != owner]
        return any(place.age < owner.age for place in map(self.turns.first, wanted) if place is not None)

    async def wait_until_free(self, documents: Iterable[bytes], end_ns: int) -> bool:
        """Wait until the current owners of these documents have ended. Return False if one is left at `end_ns`."""
        owners = {*filter(None, map(self._owners.get, documents))}
        return not await self._is_any_writing(owners, end_ns, end_ns + CHECK_TIMEOUT_MS * NS_PER_MS // 4)

    async def _is_any_writing(self, owners: Collection[IntentOwner], end_ns: int, deadline_ns: int) -> bool:
        """Return whether one of these transactions is still writing, after waiting for them until `end_ns`."""

        async def query(node: NodeId) -> bool:
            request, wait_ns = self._dispatcher.internal_request(deadline_ns), end_ns - self._node.clock.now_ns()
            its_own = [owner.encode() for owner in owners if owner.node == node]
            arguments = (its_own, wait_ns) if wait_ns > 0 else (its_own,)
            try:
                return await self._dispatcher.dispatch_to_node(node, ARE_OWNERS_WRITING, request, *arguments)
            except TRANSIENT_ERRORS:
                return False

        nodes = sorted({owner.node for owner in owners if owner.node != self._node.node or owner in self._writers})
        return await query(nodes[0]) if len(nodes) == 1 else any(await fan_out(map(query, nodes)))

    async def is_any_writing_here(self, _: Request, owners: Sequence[Sequence[Any]], wait_ns: int = 0) -> bool:
        end_ns = self._node.clock.now_ns() + wait_ns
        for fields in owners:
            while (writer := self._writers.get(IntentOwner.decode(*fields))) is not None and writer.is_writing:
                if (left_ns := end_ns - self._node.clock.now_ns()) <= 0:
                    return True
                stopped = asyncio.Event()
                writer.on_stop.append(stopped.set)
                if not await wait_for_event(stopped, min(left_ns, LIVENESS_CHECK_NS)):
                    writer.on_stop.remove(stopped.set)
        return False


def digest_document(primary: GroupId, collection: str, key: bytes) -> bytes:
    """Return the key of a document or of a unique value among the intents and the turns of all databases."""
    return blake2b(f"{primary}/{collection}/".encode() + key, digest_size=12).digest()
