"""The leader's side of the wait tables. It grants *holds*, which are advisory locks on documents.

It also limits how long each hold lasts, and how long a writer waits for one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Container, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count, islice
from operator import attrgetter
from typing import Any, Final

from raftdoc.cluster.services import NodeServices
from raftdoc.database.waits.rpcs import ARE_OWNERS_WRITING, HoldTerms, Owner, Shares
from raftdoc.errors import TRANSIENT_ERRORS, DeadlineExceeded, Locked, RaftdocError
from raftdoc.ids import CATALOG_GROUP, GroupId, Index
from raftdoc.levels import Feature
from raftdoc.limits import CALLS_MAX, ENTRY_BYTES_MAX, NS_PER_MS, NS_PER_S
from raftdoc.node.forwarding import command_weight
from raftdoc.node.proposals import Proposal
from raftdoc.node.replica import Replica
from raftdoc.node.wait_table import HELD_DETAIL, SESSION_TICKET_PREFIX, DocumentKey, Footprint, Hold, WaitTable
from raftdoc.routing.directory import database_machine
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.pacing import wait_for_event
from raftdoc.routing.requests import Request

LEASE_NS: Final = 500 * NS_PER_MS
"""How long a hold (an advisory lock on documents) lasts before it expires.

This is far longer than a read and a commit take. It is well below a write's timeout, so that a write can outwait a
holder that has vanished.
"""
STALL_NS: Final = 2 * LEASE_NS
"""A writer stops waiting for a document if no writer ahead of it in the queue releases its lock for this long.

A lock that expires does not count as released. So any number of vanished clients delays a writer by at most this time.
"""
WAITERS_MAX: Final = CALLS_MAX // 4
"""The maximum number of waiting writers. Each may occupy an RPC, and some RPCs must remain for other work."""
DOCUMENTS_MAX: Final = 131_072
"""Once a wait table has more documents than this, open transactions get no further locks in it.

Their conflicts are then detected only at the commit.
"""
WATCHED_BLOCKERS_MAX: Final = 8
"""To detect whether its queue is moving, a waiting writer watches this many of the writers ahead of it."""
UNWATCHED_NS: Final = LEASE_NS // 5
"""A writer starts checking whether its queue is moving only after this time, because nearly all waits are shorter."""


def find_last_moment(now_ns: int, deadline_ns: int) -> int:
    """Return when a wait must end: early enough for a "not applied" error to reach the sender before its deadline."""
    return deadline_ns - min(LEASE_NS // 5, (deadline_ns - now_ns) // 4)


@dataclass(slots=True, eq=False)
class _Holder:
    """One writer and all its holds (advisory locks on documents). They are released together, by `terms.name`."""

    terms: HoldTerms
    holds: list[Hold] = field(default_factory=list)
    timer: asyncio.TimerHandle | None = None
    end_ns: int = 0
    has_blocked_commands: bool = False
    is_released: bool = False
    """True if the writer itself has released its locks. False if it still has them, or if they expired."""


class WaitTables:
    """Grants and expires the advisory locks on documents (holds) in the groups that this node leads."""

    def __init__(self, services: NodeServices) -> None:
        self._node = services.node
        self._now_ns = services.node.clock.now_ns
        self._dispatcher = services.dispatcher
        self._start_task = services.start_task
        self._by_name: dict[str, _Holder] = {}
        self._by_hold: dict[Hold, _Holder] = {}
        self._arrivals = count()
        self._waiter_count = 0

    async def take_for_peer(self, request: Request, terms: Sequence[Any], shares: Shares) -> bool:
        decoded = [(group, [(collection, key) for collection, key in own]) for group, own in shares]
        return await self.take(HoldTerms(*terms), decoded, request.deadline_ns)

    def take(self, terms: HoldTerms, shares: Shares, deadline_ns: int) -> Awaitable[bool]:
        """Take advisory locks on the documents in `shares`, then wait for writes to them that are already under way.

        Return False if the queue for a document stops moving, if the deadline is near, or if the writer is an open
        transaction and would have to wait for an older writer. Groups that this node does not lead are skipped.
        """
        replicas = self._node.replicas
        led = [(replicas[group], own) for group, own in shares if group in replicas and replicas[group].is_leader]
        return self.take_in(terms, led, deadline_ns)

    def try_extend(self, name: str, group: GroupId, documents: Sequence[DocumentKey]) -> bool:
        """Fast path of `take`: lock more documents for an open transaction. Return False if it might have to wait."""
        holder, replica = self._by_name.get(name), self._node.replicas.get(group)
        if holder is None or replica is None or not replica.is_leader:
            return False
        table, is_busy = replica.proposals.waits, replica.proposals.waiting_count or _has_prepared(replica)
        if is_busy or len(table.lines) + len(documents) > DOCUMENTS_MAX:
            return False
        return holder.holds[-1].try_extend(table, documents)

    def has_holds(self) -> bool:
        return bool(self._by_hold)

    def is_held_by_transaction(self, group: GroupId, document: DocumentKey) -> bool:
        """Return whether a transaction has an advisory lock on a document. Only the group's leader has the locks."""
        replica = self._node.replicas.get(group)
        line = replica and replica.proposals.waits.lines.get(document)
        return bool(line and line[0].is_granted and self._by_hold[line[0]].terms.is_transaction)

    async def take_in(
        self, terms: HoldTerms, shares: Sequence[tuple[Replica, Sequence[DocumentKey]]], deadline_ns: int
    ) -> bool:
        """Like `take`, but `shares` pairs the documents with local replicas instead of group ids."""
        documents, is_new = dict[WaitTable, list[DocumentKey]](), True
        for replica, own in shares:
            documents[replica.proposals.waits] = [*dict.fromkeys(own)]
            is_new &= replica.proposals.waits.lines.keys().isdisjoint(own)
        holder, hold, granted = self._join(terms, documents)
        is_kept = False
        try:
            if not (hold.grant_if_first() or await self._wait_in_line(terms, hold, granted, deadline_ns)):
                return False
            # A writer normally also waits for the prepared transactions that will change its documents. Skip that wait
            # for a driver's transaction that had to queue behind another writer. The outcome of the prepared
            # transactions is then already certain, and the driver's reads take that outcome into account.
            awaits_locks = is_new or not terms.ticket.startswith(SESSION_TICKET_PREFIX)
            is_full = False
            for replica, own in shares:
                is_full |= len(replica.proposals.waits.lines) > DOCUMENTS_MAX
                if replica.proposals.waiting_count or (awaits_locks and _has_prepared(replica)):
                    await self._wait_for_writes(hold, replica, own, deadline_ns, awaits_locks=awaits_locks)
            is_kept = hold.is_granted and not (hold.is_open and is_full)
            if is_kept:
                self._expire_by(holder, self._now_ns() + terms.lease_ns)
            return True
        finally:
            if not is_kept:
                self._remove(holder, [hold])

    def _join(
        self, terms: HoldTerms, documents: dict[WaitTable, list[DocumentKey]]
    ) -> tuple[_Holder, Hold, asyncio.Event]:
        earlier, granted = self._by_name.get(terms.name), asyncio.Event()
        holder = self._by_name[terms.name] = earlier if earlier and terms.owner else _Holder(terms)
        is_open, age = terms.owner is not None, (*terms.age, next(self._arrivals))
        hold = Hold(terms.ticket, age, documents, granted.set, self._on_block, is_open, not terms.is_transaction)
        hold.admits_open, hold.has_written = terms.admits_open, terms.has_written
        holder.holds.append(hold)
        self._by_hold[hold] = holder
        hold.join()
        if earlier is not None and earlier is not holder:
            # Release the writer's earlier locks only now that it has queued for the new ones. Otherwise a younger
            # writer could take the documents in between.
            earlier.is_released = True
            self._remove(earlier, earlier.holds)
        return holder, hold, granted

    async def _wait_in_line(self, terms: HoldTerms, hold: Hold, granted: asyncio.Event, deadline_ns: int) -> bool:
        end_ns = find_last_moment(self._now_ns(), deadline_ns)
        holders = [*dict.fromkeys([self._by_hold[each] for each in hold.find_holders() if each.delays(hold.ticket)])]
        if terms.owner is not None:
            # This writer is an open transaction, which aborts if an older writer blocks it. So first check that the
            # blocking transactions are still writing: a late or lost release message must not cause an abort.
            await fan_out(self._check_owner(each, terms.owner) for each in holders if each.terms.owner)
            if any(self._is_older_rival(each, hold) for each in hold.find_blockers()):
                return False
        elif not terms.is_transaction:
            # The waiting writer is an update. A transaction that blocks it may have lost its client, and then never
            # releases its locks. So make the transactions' locks expire before the update's deadline, as `_on_block`
            # does for a blocked command.
            for holder in holders:
                if holder.terms.is_transaction:
                    self._shorten_lease(holder, end_ns)
        if self._waiter_count >= WAITERS_MAX:
            return hold.is_granted
        self._waiter_count += 1
        try:
            period_ns, ahead = UNWATCHED_NS, None
            while not await wait_for_event(granted, min(period_ns, end_ns - self._now_ns())):
                if self._now_ns() >= end_ns or (ahead is not None and not any(each.is_released for each in ahead)):
                    return False
                period_ns = STALL_NS - UNWATCHED_NS if ahead is None else STALL_NS
                ahead = [self._by_hold[each] for each in islice(hold.find_blockers(), WATCHED_BLOCKERS_MAX)]
            if terms.is_transaction:
                # Yield to the event loop once, so that the previous holder of the lock can send its response before
                # this transaction continues. The previous holder's client can then work while this transaction runs.
                await asyncio.sleep(0)
            return True
        finally:
            self._waiter_count -= 1

    def _is_older_rival(self, other: Hold, hold: Hold) -> bool:
        """Return whether `other` belongs to an older writer that will change a document that `hold` wants to lock.

        `hold` belongs to an open transaction, which must then abort instead of waiting.
        """
        covers_collection = not other.is_open and any(not key for own in other.documents.values() for _, key in own)
        return other.age < hold.age and not covers_collection and not self._by_hold[other].is_released

    async def _wait_for_writes(
        self, hold: Hold, replica: Replica, documents: Sequence[DocumentKey], deadline_ns: int, *, awaits_locks: bool
    ) -> None:
        """Wait for the writes to `documents` that were proposed before `hold` was granted.

        With `awaits_locks`, also wait for the prepared transactions that will change these documents.
        """
        written = {document for document in documents if not document[1].startswith(b"\0")}

        def is_busy() -> bool:
            ahead = replica.proposals.find_writes_ahead(written, hold.ticket)
            is_ahead = not all(_is_outdated(replica, each, written) for each in ahead)
            return is_ahead or (awaits_locks and _has_locks(replica, written))

        if written and is_busy():
            await self._wait_while(is_busy, replica, find_last_moment(self._now_ns(), deadline_ns))

    async def _wait_while(self, condition: Callable[[], bool], replica: Replica, end_ns: int) -> None:
        """Wait while `condition` is true, for at most LEASE_NS. It is checked again after each applied log entry."""
        end_ns = min(end_ns, self._now_ns() + LEASE_NS)
        # Ignore errors. This wait only avoids retries, and the state machine checks the write in any case.
        with suppress(RaftdocError):
            while self._node.is_hosting(replica) and condition():
                await self._node.wait_applied(replica, Index(replica.machine.applied_index + 1), end_ns)

    def release(self, name: str) -> None:
        """Release all advisory locks of the writer with this name, so that the writers waiting for them can proceed."""
        if (holder := self._by_name.pop(name, None)) is None:
            return
        holder.is_released = True
        if holder.has_blocked_commands and any(self._find_locked(holder)):
            self._start_task(self._remove_when_unlocked(holder))
        else:
            self._remove(holder, holder.holds)

    async def release_for_peer(self, _: Request, name: str) -> None:
        self.release(name)

    def _find_locked(self, holder: _Holder) -> Iterable[tuple[Replica, Sequence[DocumentKey]]]:
        for table, documents in [share for hold in holder.holds for share in hold.documents.items()]:
            if (replica := self._node.replicas.get(table.group)) is not None and _has_locks(replica, documents):
                yield replica, documents

    async def _remove_when_unlocked(self, holder: _Holder) -> None:
        """Keep a writer's advisory locks until its two-phase commit has finished in these shards, and then remove them.

        If the waiting commands ran earlier, they would be rejected because the prepared transaction still locks the
        documents. They would then have to be resent, and would queue behind newer commands.
        """
        end_ns = self._now_ns() + LEASE_NS
        for replica, documents in self._find_locked(holder):
            await self._wait_while(partial(_has_locks, replica, documents), replica, end_ns)
        self._remove(holder, holder.holds)

    def _remove(self, holder: _Holder, holds: Sequence[Hold]) -> None:
        groups = set[GroupId]()
        for hold in holds:
            groups.update(map(attrgetter("group"), hold.documents))
            self._by_hold.pop(hold, None)
            hold.leave()
        holder.holds = [*filter(self._by_hold.__contains__, holder.holds)]
        if not holder.holds:
            if holder.timer is not None:
                holder.timer.cancel()
            if self._by_name.get(holder.terms.name) is holder:
                del self._by_name[holder.terms.name]
        for group in sorted(groups):
            self._recheck_commands(group)

    def _shorten_lease(self, holder: _Holder, deadline_ns: int) -> None:
        """Make a holder's locks expire halfway to the `deadline_ns` of a writer that they block.

        The blocked writer then has time left to finish, even if the holder has vanished.

        A driver's open transaction is exempt, because its node can confirm that it is still alive.
        """
        if holder.terms.owner is None:
            self._expire_by(holder, (self._now_ns() + deadline_ns) // 2)

    def _expire_by(self, holder: _Holder, end_ns: int) -> None:
        if holder.timer is None or end_ns < holder.end_ns:
            if holder.timer is not None:
                holder.timer.cancel()
            holder.timer, holder.end_ns = self._call_at(end_ns, self._on_lease_end, holder), end_ns

    def _on_lease_end(self, holder: _Holder) -> None:
        holder.timer = None
        if holder.terms.owner is None:
            self._remove(holder, holder.holds)
        else:
            self._start_task(self._check_owner(holder))

    async def _check_owner(self, holder: _Holder, rival: Owner | None = None) -> None:
        """Ask the node of an open transaction whether the transaction is still writing.

        If it is, renew the transaction's locks. Otherwise release them.
        """
        owner, request = holder.terms.owner, self._dispatcher.internal_request(self._now_ns() + 4 * LEASE_NS)
        assert owner is not None, holder.terms
        is_writing = False
        # Skip the RPC if the transaction that wants the documents (`rival`) is from the same session as the one that
        # has them. A session runs one transaction at a time, so the earlier transaction has ended.
        if rival is None or rival[1] != owner[1]:
            with suppress(*TRANSIENT_ERRORS):
                is_writing = await self._dispatcher.dispatch_to_node(owner[0], ARE_OWNERS_WRITING, request, [owner])
        if self._by_name.get(holder.terms.name) is not holder:
            return
        if is_writing:
            self._expire_by(holder, self._now_ns() + LEASE_NS)
        else:
            self.release(holder.terms.name)

    def _on_block(self, blockers: Sequence[Hold], group: GroupId, proposal: Proposal) -> None:
        """Handle a command that is blocked by other writers' locks: shorten their leases, and limit its wait."""
        for holder in map(self._by_hold.__getitem__, blockers):
            holder.has_blocked_commands = True
            self._shorten_lease(holder, proposal.deadline_ns)
        if (request := proposal.request) is not None:
            # Stop counting the waiting request against the limit on concurrent requests. Otherwise the writer that it
            # waits for might not be admitted.
            self._node.admission.finish(request.slot)
        if proposal.ticket:
            # A command with a ticket may come from a writer that holds locks of its own. To avoid a deadlock, the
            # writers that block this command are now allowed to ignore those locks. So check again whether any queued
            # command can proceed.
            asyncio.get_running_loop().call_soon(self._recheck_commands, group)
        now_ns, error = self._now_ns(), self._choose_return_error(proposal)
        end_ns = now_ns + LEASE_NS
        is_new_forward = request is None and not proposal.ticket and self._node.level >= Feature.WAIT_TABLES
        if error and is_new_forward and any(hold.is_open for hold in blockers):
            # Immediately return the command to the node that forwarded it, because a long wait would delay the
            # responses to all commands in the same message. That node resends the command in a message of its own,
            # marked with a ticket so that it is not returned immediately again.
            end_ns = now_ns
        if (last_ns := find_last_moment(now_ns, proposal.deadline_ns)) <= end_ns:
            end_ns, error = last_ns, DeadlineExceeded(f"the deadline passed while {HELD_DETAIL}")
        self._call_at(end_ns, self._end_wait, group, proposal, proposal.blockers, error)

    def _choose_return_error(self, proposal: Proposal) -> RaftdocError | None:
        """Return the error with which to send a blocked command back for a retry, or None if it must keep waiting here.

        A large command keeps waiting, because resending it is expensive, and could reorder the chunks of a bulk write.
        """
        is_chunk = proposal.footprint is not None and proposal.footprint.bulk is not None
        weight = command_weight(proposal.command) if is_chunk else len(proposal.command)
        return None if weight >= ENTRY_BYTES_MAX else Locked(HELD_DETAIL)

    def _end_wait(self, group: GroupId, proposal: Proposal, blockers: object, error: RaftdocError | None) -> None:
        # The time limit of a blocked command's wait has passed, so forget which locks blocked the command. Without an
        # `error`, the command keeps waiting as if it had just arrived: it now also waits for the locks that were
        # granted in the meantime.
        if proposal.is_blocked and proposal.blockers is blockers:
            proposal.blockers, proposal.wait_error = None, error
            self._recheck_commands(group)

    def _recheck_commands(self, group: GroupId) -> None:
        if (replica := self._node.replicas.get(group)) is not None and replica.proposals.blocked_count:
            replica.proposals.is_due = True
            self._node.schedule_replica(replica)

    def _call_at(self, time_ns: int, callback: Callable[..., None], *arguments: Any) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later((time_ns - self._now_ns()) / NS_PER_S, callback, *arguments)


def _is_outdated(replica: Replica, write: Footprint, documents: Container[DocumentKey]) -> bool:
    """Return whether a commit is certain to fail, because one of these documents has changed since it was read.

    On a contended document, most first attempts of transactions fail in this way. If each new lock holder waited for
    those commits, passing the lock from one writer to the next would be much slower.
    """
    for collection, key, revision in write.revisions:
        if revision and (collection, key) in documents:
            # Ignore errors: if the collection was dropped or moved, the commit itself reports that.
            with suppress(RaftdocError):
                stored = database_machine(replica).get(collection, key)
                if stored is not None and stored.revision > revision:
                    return True
    return False


def _has_prepared(replica: Replica) -> bool:
    return replica.group != CATALOG_GROUP and database_machine(replica).has_locks


def _has_locks(replica: Replica, documents: Iterable[DocumentKey]) -> bool:
    """Return whether a prepared transaction will change one of these documents.

    An empty key stands for a whole collection, in which any lock of a prepared transaction counts.
    """
    transactions = database_machine(replica).transactions
    return _has_prepared(replica) and any(
        transactions.has_pending_writer(collection, [key] if key else ()) for collection, key in documents
    )
