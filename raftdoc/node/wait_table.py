"""The wait table of a group: who holds which documents, and who waits for them. Only the leader's table is in use.

Each document has a *line*, which is a queue of writers. A `Hold` is one writer's place in the lines of some documents.
It is granted for all of them atomically, when no conflicting hold is granted and no older one is waiting. All lines
have the same order, and a waiting hold has none of its documents, so waiting holds cannot form a cycle. A writer never
waits for another writer that is known to be waiting for it.

A command has nothing left to compute, so it needs no hold. It stays in the proposal queue until the holds that were on
its documents when it arrived have ended, and it goes before all later holds. The holder's own commands pass, because
they are proposed with the hold's ticket, which never enters the log.

A hold on a collection is for a writer whose search other writes keep invalidating. It does not wait for open
transactions, which may last a minute, but their further writes and their commits wait for it, unless it `admits_open`.
Expiry and the eviction from a capped collection name no documents, so only a hold on the collection delays them.

This module has no timers. `raftdoc.database.waits` ends holds and waits, and explains who takes them.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, Final, NamedTuple, TypeAlias

from raftdoc.errors import RaftdocError
from raftdoc.ids import GroupId
from raftdoc.statemachine.commands import op_of, unordered_bulk_key, unwrap_fence, unwrap_guard
from raftdoc.statemachine.commands.inspection import list_writes
from raftdoc.statemachine.commands.ops import TRANSACTION_ENDING_OPS, WRITING_OPS, Op, decode
from raftdoc.statemachine.transactions.checks import CheckKind

DocumentKey: TypeAlias = tuple[str, bytes]
"""A collection name and an id key. An empty key stands for the whole collection.

A key that begins with a zero byte is not an id, but for example a unique value. Holds on such a key wait for each
other, but never block a command.
"""
Age: TypeAlias = tuple[int, ...]
"""The time at which a writer began, as a sort key: the lowest value is the oldest writer."""

SESSION_TICKET_PREFIX: Final = "/"
"""The prefix of the ticket of a driver's transaction. Tickets from HTTP clients cannot contain this character."""
WAITER_TICKET: Final = "?"
"""The ticket of a command that is resent after waiting for a hold. It matches no hold."""
HELD_DETAIL: Final = "an open transaction or another writer holds the document"


def is_held_error(error: RaftdocError) -> bool:
    """Return whether an error means that a write was blocked in a wait table, and was not applied."""
    return HELD_DETAIL in error.detail and error.outcome == "not_applied"


class Footprint(NamedTuple):
    """The documents that a command writes or locks. Each set also contains the keys of their collections."""

    written: frozenset[DocumentKey] = frozenset()
    locked: frozenset[DocumentKey] = frozenset()
    """The documents that a PREPARE locks because it checks them."""
    bulk: tuple[str, str | None] | None = None
    """Identifies the bulk whose chunks must stay in order, if the command is one of them."""
    is_decision: bool = False
    """True for a DECIDE or DECIDE_GROUP whose transaction has locks in other groups."""
    revisions: Sequence[tuple[str, bytes, int]] = ()
    """The collection, id key and revision of each document that a transaction requires to be unchanged."""


def read_footprint(command: bytes) -> Footprint:
    inner = unwrap_guard(unwrap_fence(command))
    if (op := op_of(inner)) == Op.EXPIRE:
        return Footprint(frozenset([(decode(inner).collection, b"")]))
    if op not in WRITING_OPS:
        return Footprint()
    written = _add_collections([(write.collection, write.step[1]) for write in list_writes(inner)])
    if op == Op.PREPARE:
        fields = decode(inner)
        checked = [
            (fields.collections[number], b"" if kind == CheckKind.SINCE else subject)
            for number, kind, subject, *_ in fields.checks
        ]
        return Footprint(written, _add_collections(checked))
    if op == Op.TRANSACTION:
        fields = decode(inner)
        checks = [check for check in fields.checks if check[1] == CheckKind.REVISION]
        return Footprint(written, revisions=[(fields.collections[check[0]], *check[2:4]) for check in checks])
    is_decision = op in TRANSACTION_ENDING_OPS and bool(written and decode(inner).groups)
    return Footprint(written, bulk=unordered_bulk_key(command), is_decision=is_decision)


def _add_collections(documents: list[DocumentKey]) -> frozenset[DocumentKey]:
    return frozenset([*documents, *[(collection, b"") for collection, _ in documents]])


@dataclass(slots=True, eq=False)
class Hold:
    ticket: str
    age: Age
    documents: dict[WaitTable, list[DocumentKey]]
    """The held documents, without duplicates, by the wait table of their group on this node."""
    on_grant: Callable[[], None]
    on_block: Callable[[Sequence[Hold], GroupId, Any], None]
    """Called with the blockers, the group and the `Proposal` when this hold is a command's oldest blocker."""
    is_open: bool = False
    """Whether an open transaction of a driver has written the documents."""
    blocks_locks: bool = False
    """Whether this hold also blocks a PREPARE that only checks the documents, without writing them.

    A transaction may validate its own reads with such a PREPARE, so this is set only once the transaction commits.
    """
    admits_open: bool = False
    """Whether open transactions that have already written may pass this hold, to continue and commit.

    This avoids a deadlock that no single table can see: the holder may wait for such a transaction on another node.
    """
    has_written: bool = False
    """Whether the hold belongs to an open transaction that has already written other documents."""
    is_granted: bool = False
    yields_to: set[str] = field(default_factory=set)
    """The tickets of the writers that have blocked the holder's command. They pass this hold, to avoid a deadlock."""

    def join(self) -> None:
        """Add this hold to the line of each of its documents. Call `grant_if_first` next, and finally `leave`."""
        for table, documents in self.documents.items():
            table.add(self, documents)

    def try_extend(self, table: WaitTable, documents: Sequence[DocumentKey]) -> bool:
        """Add documents to a granted hold of an open transaction. Return False if another writer may want them."""
        own = self.documents.get(table)
        if own is None or not self.is_granted or table.leases or not table.lines.keys().isdisjoint(documents):
            return False
        for document in dict.fromkeys(documents):
            table.lines[document] = [self]
            own.append(document)
        return True

    def leave(self) -> None:
        """Remove this hold from all lines, and grant the holds that were waiting for it. Idempotent."""
        documents, self.documents = self.documents, {}
        for table, own in documents.items():
            table.remove(self, own)
        self.is_granted = False
        for table, own in documents.items():
            if table.waiter_count:
                table.grant_next(own)

    def grant_if_first(self) -> bool:
        if not self.is_granted and not any(self.find_blockers()):
            self.is_granted = True
            for table, documents in self.documents.items():
                table.move_to_front(self, documents)
            self.on_grant()
        return self.is_granted

    def find_blockers(self) -> Iterator[Hold]:
        """Yield the holds for which this one has to wait, starting at the front of each line."""
        for table, documents in self.documents.items():
            for other in table.find_ahead(self, documents, before=self.age):
                if other.admits_open and self.has_written:
                    continue
                if other.is_granted:
                    if other.delays(self.ticket):
                        yield other
                elif other.ticket != self.ticket and not other._waits_for(self.ticket):
                    yield other

    def find_holders(self) -> Iterator[Hold]:
        """Yield the granted holds that conflict with this one, including those with the same ticket."""
        for table, documents in self.documents.items():
            yield from table.find_ahead(self, documents, before=())

    def delays(self, ticket: str) -> bool:
        """Return whether this hold blocks the writer that has `ticket`."""
        return self.is_granted and ticket != self.ticket and ticket not in self.yields_to

    def delays_command(self, ticket: str) -> bool:
        # One open transaction never blocks another's commit, because they would deadlock. Both can have written the
        # same document only if a wait table was lost.
        is_admitted = (self.is_open or self.admits_open) and ticket.startswith(SESSION_TICKET_PREFIX)
        return not is_admitted and self.delays(ticket)

    def _waits_for(self, ticket: str) -> bool:
        return any(holder.ticket == ticket for holder in self.find_holders())


class WaitTable:
    def __init__(self, group: GroupId) -> None:
        self.group = group
        self.holds: dict[Hold, None] = {}
        self.waiter_count = 0
        self.lines: dict[DocumentKey, list[Hold]] = {}
        """For each document: the granted holds, and then the waiting ones by age."""
        self.leases: dict[Hold, set[str]] = {}
        """The holds that conflict with a hold on a whole collection, each with the collections that it covers."""

    def add(self, hold: Hold, documents: Sequence[DocumentKey]) -> None:
        self.holds[hold] = None
        self.waiter_count += 1
        for document in documents:
            if document in self.lines:
                insort(self.lines[document], hold, key=lambda each: () if each.is_granted else each.age)
            else:
                self.lines[document] = [hold]
        if not hold.is_open:
            self.leases[hold] = {collection for collection, key in documents if not key.startswith(b"\0")}

    def remove(self, hold: Hold, documents: Sequence[DocumentKey]) -> None:
        del self.holds[hold]
        self.waiter_count -= not hold.is_granted
        self.leases.pop(hold, None)
        for document in documents:
            self.lines[document].remove(hold)
            if not self.lines[document]:
                del self.lines[document]

    def move_to_front(self, hold: Hold, documents: Sequence[DocumentKey]) -> None:
        self.waiter_count -= 1
        for line in map(self.lines.__getitem__, documents):
            line.remove(hold)
            line.insert(0, hold)

    def grant_next(self, freed: Sequence[DocumentKey]) -> None:
        """Grant the holds that can proceed now that the `freed` documents are released."""
        if not all(key for _, key in freed):
            for hold in sorted(self.holds, key=attrgetter("age")):
                hold.grant_if_first()
            return
        for document in (*freed, *sorted({(collection, b"") for collection, _ in freed})):
            # Try each waiting hold until one is granted, because the first in line may still be blocked.
            any(hold.grant_if_first() for hold in self.lines.get(document, ()) if not hold.is_granted)

    def find_ahead(self, hold: Hold, documents: Sequence[DocumentKey], *, before: Age) -> Iterator[Hold]:
        """Yield the holds that conflict with `hold` on `documents`, and are granted or older than `before`."""
        for collection, key in documents:
            if not key:
                for other, collections in self.leases.items():
                    if collection in collections and (other.is_granted or other.age < before):
                        yield other
                continue
            if len(self.lines.get((collection, key), ())) > 1:
                yield from self._find_front((collection, key), before)
            if key[0] and (collection, b"") in self.lines:
                # An open transaction waits only for granted collection holds. It cannot starve a waiting collection
                # hold, because such a hold does not wait for open transactions.
                yield from self._find_front((collection, b""), () if hold.is_open else before)

    def _find_front(self, document: DocumentKey, before: Age) -> Iterator[Hold]:
        for hold in self.lines.get(document, ()):
            if not (hold.is_granted or hold.age < before):
                return
            yield hold

    def has_rival(self, ticket: str) -> bool:
        """Return whether a writer with another ticket has a hold that could delay a command."""
        holds = self.leases if ticket.startswith(SESSION_TICKET_PREFIX) else self.holds
        return any(map(ticket.__ne__, map(attrgetter("ticket"), holds)))

    def find_blockers(self, footprint: Footprint, ticket: str) -> list[Hold]:
        """Return the holds for which a command has to wait, oldest first."""
        found = {*self._find_granted(footprint.written)}
        if footprint.locked:
            found.update([hold for hold in self._find_granted(footprint.locked) if hold.blocks_locks])
        return sorted([hold for hold in found if hold.delays_command(ticket)], key=attrgetter("age"))

    def _find_granted(self, documents: Iterable[DocumentKey]) -> list[Hold]:
        return [hold for document in documents if document in self.lines for hold in self._find_front(document, ())]

    def on_holder_command(self, ticket: str, blockers: Sequence[Hold]) -> None:
        """Record that the writer with `ticket` has proposed a command, which is blocked by `blockers`."""
        for hold in [each for each in self.leases if each.ticket == ticket and each.is_granted]:
            hold.blocks_locks = True
            if blockers:
                hold.yields_to.update([blocker.ticket for blocker in blockers])
                for table, documents in hold.documents.items():
                    table.grant_next(documents)
