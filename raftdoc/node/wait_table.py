"""The advisory document locks of a group, and the writers that wait for them. Only the leader's table is in use.

A `Hold` is one writer's lock on some documents, either granted or still waiting. Each document has a queue of holds,
called its *line*. A hold is granted for all its documents atomically, when no conflicting hold is granted and no older
one is waiting. Waiting holds cannot deadlock, because all queues are ordered by age and a waiting hold locks nothing. A
writer never waits for another writer that is known to be waiting for it.

A plain write takes no hold, because its command is already computed. The command stays in the proposal queue until the
holds that existed when it arrived have ended, or their owners' commits enter the log. Later holds do not block the
command. A hold does not block its owner's commands either, which carry the hold's *ticket*, a string that identifies
the owner. The ticket never enters the log.

A writer locks a whole collection if other writes keep invalidating its search for the documents to write. Such a hold
does not wait for open transactions, which may last a minute. Instead, the further writes and the commits of those
transactions wait for the hold, unless the hold has `admits_open` set. Commands that expire documents or evict them from
a capped collection list no ids, so only a hold on the whole collection delays them.

This module has no timers. `raftdoc.database.waits` enforces the time limits, and explains which writers take holds.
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
"""What a writer can lock: a collection name and an id key. An empty key stands for the whole collection.

A key that begins with a zero byte is not an id, but for example a value of a unique index. Locks on such a key exclude
each other, but never block a command.
"""
Age: TypeAlias = tuple[int, ...]
"""The time at which a writer began, as a sort key: the lowest value is the oldest writer."""

SESSION_TICKET_PREFIX: Final = "/"
"""A ticket is the string that identifies a lock's owner. This prefix marks the owner as a driver's transaction.

HTTP clients cannot imitate it, because their tickets cannot contain this character.
"""
WAITER_TICKET: Final = "?"
"""The ticket (lock owner id) for a command that is resent after waiting for a lock, if its writer has no ticket."""
HELD_DETAIL: Final = "an open transaction or another writer holds the document"


def is_held_error(error: RaftdocError) -> bool:
    """Return whether an error means that a write was not applied because another writer had locked its document."""
    return HELD_DETAIL in error.detail and error.outcome == "not_applied"


class Footprint(NamedTuple):
    """The documents that a command writes or locks.

    For each document, the sets also contain `(collection, b"")`, so that a lock on the whole collection matches.
    """

    written: frozenset[DocumentKey] = frozenset()
    locked: frozenset[DocumentKey] = frozenset()
    """The documents that a PREPARE locks because it checks them."""
    bulk: tuple[str, str | None] | None = None
    """Identifies the bulk whose chunks must stay in order, if the command is one of them."""
    is_decision: bool = False
    """True for a DECIDE or DECIDE_GROUP whose transaction has locks in other groups."""
    revisions: Sequence[tuple[str, bytes, int]] = ()
    """The collection, id key and revision of each document that a transaction requires to be unchanged."""
    is_commit: bool = False
    """True for the commit of a single-group transaction. Its writer sends no further commands."""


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
        revisions = [(fields.collections[check[0]], *check[2:4]) for check in checks]
        return Footprint(written, revisions=revisions, is_commit=True)
    is_decision = op in TRANSACTION_ENDING_OPS and bool(written and decode(inner).groups)
    return Footprint(written, bulk=unordered_bulk_key(command), is_decision=is_decision)


def _add_collections(documents: list[DocumentKey]) -> frozenset[DocumentKey]:
    return frozenset([*documents, *[(collection, b"") for collection, _ in documents]])


@dataclass(slots=True, eq=False)
class Hold:
    ticket: str
    age: Age
    documents: dict[WaitTable, list[DocumentKey]]
    """The documents to lock, without duplicates, keyed by the wait table of their Raft group."""
    on_grant: Callable[[], None]
    on_block: Callable[[Sequence[Hold], GroupId, Any], None]
    """Called when a command starts to wait, if this is the oldest of the locks that block the command.

    The arguments are all the blocking locks, the group, and the command's `Proposal`.
    """
    is_open: bool = False
    """Whether this lock belongs to a driver's open transaction, which has written the documents but not committed."""
    blocks_locks: bool = False
    """Whether this lock also blocks a two-phase PREPARE that only validates reads of the documents.

    The flag is set only once the lock's owner proposes its commit. Until then, the owner may itself send such a
    PREPARE, to validate its reads.
    """
    admits_open: bool = False
    """Whether an open transaction that has already written something may ignore this lock, to continue and commit.

    This lock's owner may be waiting for that transaction on another node. Blocking the transaction here would then be a
    deadlock that neither node can detect.
    """
    has_written: bool = False
    """Whether this lock belongs to an open transaction that has already written other documents."""
    is_granted: bool = False
    yields_to: set[str] = field(default_factory=set)
    """The tickets of the writers that this lock's owner waits for. They may ignore this lock, to avoid a deadlock."""

    def join(self) -> None:
        """Add this lock to the queue of each of its documents. Call `grant_if_first` next, and `leave` when done."""
        for table, documents in self.documents.items():
            table.add(self, documents)

    def try_extend(self, table: WaitTable, documents: Sequence[DocumentKey]) -> bool:
        """Add documents to an open transaction's granted lock. Return False if another lock might conflict."""
        own = self.documents.get(table)
        if own is None or not self.is_granted or table.leases or not table.lines.keys().isdisjoint(documents):
            return False
        for document in dict.fromkeys(documents):
            table.lines[document] = [self]
            own.append(document)
        return True

    def leave(self) -> None:
        """Release or withdraw this lock, and grant the locks that were waiting for it. Idempotent."""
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
        """Yield the locks for which this one has to wait, starting at the front of each document's queue."""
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
        """Yield the granted locks that conflict with this one, including those of the same writer."""
        for table, documents in self.documents.items():
            yield from table.find_ahead(self, documents, before=())

    def delays(self, ticket: str) -> bool:
        """Return whether this lock blocks the writer that `ticket` identifies."""
        return self.is_granted and ticket != self.ticket and ticket not in self.yields_to

    def delays_command(self, ticket: str) -> bool:
        # The lock of one open transaction never blocks the commit of another open transaction. Two transactions can
        # hold a lock on the same document if a leader change has lost the wait table. They would then deadlock if each
        # blocked the other's commit.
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
        """The queue of locks on each document: first the granted ones, and then the waiting ones, oldest first."""
        self.leases: dict[Hold, set[str]] = {}
        """All locks except those of open transactions, each mapped to the collections in which it locks documents.

        A lock on a whole collection has to wait only for the locks in this dict.
        """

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
        """Grant the waiting locks that can proceed now that the `freed` documents are released."""
        if not all(key for _, key in freed):
            for hold in sorted(self.holds, key=attrgetter("age")):
                hold.grant_if_first()
            return
        for document in (*freed, *sorted({(collection, b"") for collection, _ in freed})):
            # Try each waiting lock until one is granted, because the first may still be waiting for another document.
            any(hold.grant_if_first() for hold in self._find_candidates(document))

    def _find_candidates(self, document: DocumentKey) -> Iterable[Hold]:
        """Return the waiting locks on a document, except those that the document's granted lock is sure to block."""
        line = self.lines.get(document, ())
        if not line or not line[0].is_granted or line[0].admits_open:
            return (hold for hold in line if not hold.is_granted)
        exempt = {line[0].ticket, *line[0].yields_to}
        return [hold for hold in line if hold.ticket in exempt and not hold.is_granted]

    def find_ahead(self, hold: Hold, documents: Sequence[DocumentKey], *, before: Age) -> Iterator[Hold]:
        """Yield the locks that conflict with `hold` on `documents`, and are either granted or older than `before`."""
        for collection, key in documents:
            if not key:
                for other, collections in self.leases.items():
                    if collection in collections and (other.is_granted or other.age < before):
                        yield other
                continue
            if len(self.lines.get((collection, key), ())) > 1:
                yield from self._find_front((collection, key), before)
            if key[0] and (collection, b"") in self.lines:
                # An open transaction waits for a lock on the whole collection only if that lock is already granted. The
                # transaction may overtake a collection lock that is still waiting. This cannot starve the collection
                # lock, because collection locks never wait for open transactions.
                yield from self._find_front((collection, b""), () if hold.is_open else before)

    def _find_front(self, document: DocumentKey, before: Age) -> Iterator[Hold]:
        for hold in self.lines.get(document, ()):
            if not (hold.is_granted or hold.age < before):
                return
            yield hold

    def has_rival(self, ticket: str) -> bool:
        """Return whether another writer has any lock here that could block a command from the writer with `ticket`."""
        holds = self.leases if ticket.startswith(SESSION_TICKET_PREFIX) else self.holds
        return any(map(ticket.__ne__, map(attrgetter("ticket"), holds)))

    def find_blockers(self, footprint: Footprint, ticket: str) -> list[Hold]:
        """Return the locks for which a command with this footprint has to wait, oldest first."""
        found = {*self._find_granted(footprint.written)}
        if footprint.locked:
            found.update([hold for hold in self._find_granted(footprint.locked) if hold.blocks_locks])
        return sorted([hold for hold in found if hold.delays_command(ticket)], key=attrgetter("age"))

    def _find_granted(self, documents: Iterable[DocumentKey]) -> list[Hold]:
        return [hold for document in documents if document in self.lines for hold in self._find_front(document, ())]

    def on_holder_command(self, ticket: str, blockers: Sequence[Hold]) -> None:
        """Update the locks of the writer with `ticket`, which has just proposed a command.

        From now on, the writer's locks also block a PREPARE that only validates reads. `blockers` are the locks of
        other writers for which the command has to wait. To avoid a deadlock, those writers may now ignore this writer's
        locks.
        """
        for hold in [each for each in self.leases if each.ticket == ticket and each.is_granted]:
            hold.blocks_locks = True
            if blockers:
                hold.yields_to.update([blocker.ticket for blocker in blockers])
                for table, documents in hold.documents.items():
                    table.grant_next(documents)
