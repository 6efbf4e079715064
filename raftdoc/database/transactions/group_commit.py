"""Group commit: the transactions that wait on one node for the same document share a two-phase commit.

A two-phase commit locks its documents for three log entries, which would limit a hot document to about a hundred
commits per second. So only the first transaction, the group's leader, waits for a turn (`turns`), and later ones join
it. Their writes are concatenated, and prepared like those of a single transaction. DECIDE_GROUP then records each
member's own outcome under its own idempotency key, and the change log tags each member's writes with its own id.

The result is that of running the members one after the other. Writes are applied in order, but all checks are evaluated
first. So a transaction cannot join if an earlier member writes what it checks.

A group never records a rejection. A member that causes one is removed, and commits by itself. If the group's outcome is
unknown, all members do so, and their keys ensure that none is applied twice. A request without a key uses a temporary
one, which is replaced if its documents move. So the coordinator looks that key up before the request starts over.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias

import msgpack

from raftdoc.database.transactions.coordinator import (
    DistributedTransaction,
    TurnResult,
    TwoPhaseCoordinator,
    TwoPhaseDecision,
)
from raftdoc.database.transactions.spec import ON_LOOP_STEPS_MAX
from raftdoc.database.transactions.turns import DocumentKey, TransactionTurns, Turn, list_changed_documents
from raftdoc.errors import RaftdocError
from raftdoc.ids import GroupId
from raftdoc.limits import KIB, NS_PER_S
from raftdoc.routing.requests import Request
from raftdoc.statemachine.commands import GroupMember, ParticipantShare
from raftdoc.statemachine.documents.update_steps import change_position_of
from raftdoc.statemachine.outcome import Idempotency, Outcome
from raftdoc.statemachine.transactions.checks import CheckKind
from raftdoc.statemachine.transactions.decide import UNGROUPED, extract_member_outcome

GROUP_BYTES_MAX: Final = 256 * KIB
"""The size of a group's checks and writes. Like their number, it is small enough to encode on the event loop."""
GROUP_ATTEMPTS_MAX: Final = 4
"""Each attempt removes the members that are rejected. If that keeps happening, most of the others will be too."""
GROUP_NS_MAX: Final = 2 * NS_PER_S
"""How long a group tries to commit. It may be waiting for a shard or a lock that only one of its members needs."""

_GroupKey: TypeAlias = tuple[GroupId, str, DocumentKey]
"""A primary shard, a user and a document."""


class _Member(NamedTuple):
    work: DistributedTransaction
    deadline_ns: int
    result: asyncio.Future[TurnResult]


@dataclass(slots=True)
class _Group:
    context: tuple[object, ...]
    """The properties of the leader's request that affect its commands. All members have the same ones."""
    members: list[_Member] = field(default_factory=list)
    written: set[DocumentKey] = field(default_factory=set)
    """The documents that the members write, and their collections."""
    step_count: int = 0
    byte_count: int = 0
    is_closed: bool = False
    is_unsettled: bool = False
    """Whether a decision has been sent, so that the members may have been committed."""

    def try_add(self, member: _Member) -> bool:
        """Add a member, unless it is too large or checks what an earlier member writes."""
        work = member.work
        if self.step_count + work.step_count > ON_LOOP_STEPS_MAX:
            return False
        shares = [work.own, *work.participants.values()]
        byte_count = len(msgpack.packb((shares, work.answer)))
        checks = (each for share in shares for each in share.checks)
        checked = ((name, b"" if check[0] == CheckKind.SINCE else check[1]) for name, check in checks)
        if self.byte_count + byte_count > GROUP_BYTES_MAX or not self.written.isdisjoint(checked):
            return False
        self.members.append(member)
        self.written |= {(name, key) for share in shares for name, step in share.writes for key in (step[1], b"")}
        self.step_count += work.step_count
        self.byte_count += byte_count
        return True


class GroupCommitter:
    def __init__(
        self,
        coordinator: TwoPhaseCoordinator,
        turns: TransactionTurns,
        new_key: Callable[[GroupId], Idempotency],
        now_ns: Callable[[], int],
    ) -> None:
        self._coordinator = coordinator
        self._turns = turns
        self._new_key = new_key
        self._now_ns = now_ns
        self._open: dict[_GroupKey, _Group] = {}
        """The latest group whose leader is waiting for a document."""

    def is_contended(self, primary: GroupId, user: str, shares: Iterable[ParticipantShare]) -> bool:
        """Return whether this node knows that transactions are waiting for a document that these shares change."""
        return bool(self._open or self._turns.has_queues) and any(
            (primary, user, document) in self._open or self._turns.is_queued_here(primary, document)
            for document in list_changed_documents(shares)
        )

    async def take_turn(
        self, turn: Turn, request: Request, claiming: Awaitable[object] | None, work: DistributedTransaction
    ) -> TurnResult:
        """Wait in line for a transaction's documents, and commit it together with other waiters if there are any.

        `claiming` returns the outcomes that other shards have for the transaction's key: see `claim_in_shards`.
        """
        if turn.is_granted:
            return TurnResult()
        shares = [work.own, *work.participants.values()]
        documents, result = list_changed_documents(shares), TurnResult()
        take = partial(self._turns.take_once, turn, request, documents)
        # The change log has one session for all writes of a commit, so a driver's transaction stays by itself.
        if not any(share.session for share in shares) and (claiming is None or not await claiming):
            member = _Member(work, request.deadline_ns, asyncio.get_running_loop().create_future())
            fences = request.attempt, request.lease, request.required_collection, request.bound_to, request.layout
            context = request.caller, request.validates, work.bytes_max, fences
            keys = [(work.primary, request.user, document) for document in documents]
            groups = (group for group in map(self._open.get, keys) if group is not None and group.context == context)
            if (joined := next((group for group in groups if group.try_add(member)), None)) is not None:
                result = await self._follow(joined, member)
            elif (group := _Group(context)).try_add(member):
                await self._lead(group, keys, take)
                return member.result.result()._replace(is_granted=turn.is_granted)
        return result if result.decision is not None else result._replace(is_granted=await take())

    async def _lead(self, group: _Group, keys: Sequence[_GroupKey], take: Callable[[], Awaitable[bool]]) -> None:
        """Keep a group open until its leader has a turn, and then commit it. Set the results of all members."""
        self._open.update(dict.fromkeys(keys, group))
        try:
            try:
                await take()
            finally:
                group.is_closed = True
                for key in keys:
                    if self._open.get(key) is group:
                        del self._open[key]
            await self._commit(group)
        finally:
            for member in group.members:
                if not member.result.done():
                    member.result.set_result(TurnResult(is_unsettled=group.is_unsettled))

    async def _follow(self, group: _Group, member: _Member) -> TurnResult:
        """Wait for a group's result. Leave the group if it has not got its turn within half of the remaining time."""
        try:
            await asyncio.wait([member.result], timeout=(member.deadline_ns - self._now_ns()) / 2 / NS_PER_S)
            return await member.result if group.is_closed else TurnResult()
        finally:
            member.result.cancel()

    async def _commit(self, group: _Group) -> None:
        """Commit as many members as possible, and set their results."""
        members, leader, began_ns = group.members, group.members[0].work, self._now_ns()
        # Leave each member time to commit by itself.
        left_ns = min(member.deadline_ns for member in members if not member.result.done()) - began_ns
        end_ns = began_ns + min(GROUP_NS_MAX, left_ns // 2)

        async def ask(shard: GroupId, command: bytes, deadline_ns: int) -> Outcome:
            group.is_unsettled |= shard == leader.primary
            outcome = await leader.ask(shard, command, deadline_ns)
            # A vote does not say which member violates a schema, and only that member must get the warning.
            return (
                outcome if shard == leader.primary or outcome.violations is None else outcome._replace(code=UNGROUPED)
            )

        for _ in range(GROUP_ATTEMPTS_MAX):
            members = [member for member in members if not member.result.done()]
            if len(members) < 2:
                return
            merged, check_owners, write_owners = _merge_transactions([member.work for member in members])
            try:
                # The waits for locks and for unique keys are bound to the leader's deadline, not to `end_ns`.
                async with asyncio.timeout((end_ns - self._now_ns()) / NS_PER_S):
                    outcome, answers = await self._coordinator.commit(
                        merged._replace(idempotency=self._new_key(merged.primary), ask=ask), end_ns
                    )
            except (RaftdocError, TimeoutError):
                # Each member's own attempt reports the error if that member is affected.
                return
            finally:
                # Safety: a duplicate refers to a position among these members' writes, and must not reject another one.
                if leader.claimer is not None:
                    leader.claimer.clear_duplicates()
            if outcome.is_ok:
                for member, part in zip(members, merged.members, strict=True):
                    decision = TwoPhaseDecision(extract_member_outcome(outcome, part), answers)
                    if not member.result.done():
                        member.result.set_result(TurnResult(decision=decision))
                return
            data = outcome.data if isinstance(outcome.data, dict) else {}
            rejected = {*data.get("members", ()), *(check_owners[position] for position in data.get("failed", ()))}
            if "position" in data:
                rejected.add(write_owners[data["position"]])
            if not rejected:
                return
            members = [member for number, member in enumerate(members) if number not in rejected]


def _merge_transactions(works: Sequence[DistributedTransaction]) -> tuple[DistributedTransaction, list[int], list[int]]:
    """Concatenate transactions. Also return, for each check and for each write, the number of its transaction."""
    merged: dict[GroupId, Any] = {}
    members, check_owners, write_owners = [], list[int](), list[int]()
    for number, work in enumerate(works):
        shares = {work.primary: work.own, **work.participants}
        for shard, share in shares.items():
            checks, writes, changes, (check_positions, write_positions, owners), *_ = merged.setdefault(
                shard, ParticipantShare([], [], [], ([], [], []))
            )
            for name, step in share.writes:
                at = change_position_of(step)
                writes.append((name, step if at is None else (*step[:3], len(changes) + at, *step[4:])))
            checks += share.checks
            changes += share.changes
            check_positions += [len(check_owners) + position for position in share.numbers[0]]
            write_positions += [len(write_owners) + position for position in share.numbers[1]]
            owners += [number] * len(share.writes)
        members.append(GroupMember(work.idempotency, len(write_owners), len(work.results), work.answer))
        check_owners += [number] * (1 + max((at for each in shares.values() for at in each.numbers[0]), default=-1))
        write_owners += [number] * len(work.results)
    own, results = merged.pop(works[0].primary), [result for work in works for result in work.results]
    whole = works[0]._replace(own=own, participants=merged, results=results, answer=None, members=members)
    return whole._replace(take_turn=None, is_contended=False), check_owners, write_owners
