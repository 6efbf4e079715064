"""Transactions in sharded databases: each group receives the checks and writes for its own documents.

If one group has all documents, the transaction is a single command there, as in an unsharded database. Otherwise it is
a two-phase commit: the coordinator has each group prepare its share, and the primary shard decides. A transaction with
a caller-chosen idempotency key is always decided in the primary shard, because the same program may write to other
shards when it runs again.

An idempotency key that was generated for just one request is recorded only in the group that decides. If a collection
is dropped, a retry may be divided differently, and be decided in another group. But the documents of the transaction's
other collections stay in their shards. So a shard that has all of the transaction's documents of a written collection
takes part in every attempt. That shard knows the key: either it made the decision, or it was told that the primary
shard decides. If a collection is missing, the transaction searches all groups for an earlier attempt before it is
rejected, and before it creates the collection.

With a shard key, the shard of an id can change between attempts. So the primary shard decides any transaction that
names an id that has no shard yet, or that has recently left a shard. That fact is first recorded in the shard that the
id hashes to, or in the id's former shards. A later attempt sees the record when it looks up the id's shard.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Container, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.auth.permissions import add_write_guards, redact_outcome
from raftdoc.cluster.services import NodeServices
from raftdoc.database.chunk_access import ChunkAccess, limits_writes
from raftdoc.database.descriptions import has_succeeded
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.database.statements.commits import ON_LOOP_STEPS_MAX, KeyScope, TransactionCheck, TransactionWrite
from raftdoc.database.statements.items import encode_items
from raftdoc.database.transactions.coordinator import (
    CommandSender,
    DistributedTransaction,
    TwoPhaseCoordinator,
    TwoPhaseDecision,
    count_steps,
)
from raftdoc.database.transactions.janitor import TransactionJanitor
from raftdoc.database.transactions.moves import DocumentMover
from raftdoc.database.transactions.permits import keys_to_claim_in_advance
from raftdoc.database.waits.turns import CommitTurn, TransactionTurns
from raftdoc.database.writes.locator import LocatedIds, expose_inserted_fields
from raftdoc.database.writes.owners import Redirects
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.document import DocumentId
from raftdoc.document.shard_hash import hash_of, shard_of
from raftdoc.errors import Conflict, KeyExpired, KeyReused, Moved, PreconditionFailed, RaftdocError, Resharded
from raftdoc.ids import GroupId
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.filters.normal import normalize_filter
from raftdoc.query.sharded.targets import candidate_shard_sets
from raftdoc.query.spec_size import SHORT_QUERY_LIMITS
from raftdoc.routing.claims import UniqueKeyClaimer
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.outcomes import KEY_REUSED_MESSAGE, check_outcome, error_from_code, reject_replayed_registration
from raftdoc.routing.placement import to_query_shards
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.commands import ParticipantShare
from raftdoc.statemachine.commands.bindings import Places
from raftdoc.statemachine.commands.inspection import DocumentWrite
from raftdoc.statemachine.documents.update_steps import StepResult, creates_document, encode_results, error_to_reason
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.shards.bindings import list_id_uses
from raftdoc.statemachine.shards.service import RESHARDED, Distribution, is_key_registration
from raftdoc.statemachine.transactions.checks import Check, CheckKind, has_read_set, with_near_option
from raftdoc.telemetry.tracing import NO_SPAN

NOT_ATTEMPTED_CODE: Final = "kept"
"""The code for a transaction that was not attempted, because a shard may already have
executed it under the same key.
"""
FENCED_CODE: Final = Conflict.code
"""The outcome with which a shard records a fence."""


class CrossShardTransactions:
    def __init__(
        self,
        services: NodeServices,
        primary: PrimaryShard,
        janitor: TransactionJanitor,
        queries: QueryRunner,
        chunk_access: ChunkAccess,
        turns: TransactionTurns,
    ) -> None:
        self._janitor = janitor
        self._chunk_access = chunk_access
        self._directory = services.directory
        self._router = services.router
        self._placements = services.placements
        self._primary = primary
        self._queries = queries
        self._turns = turns
        self._coordinator = TwoPhaseCoordinator(
            janitor.send_command,
            services.start_task,
            services.node.clock.now_ns,
            services.node.time_ms,
            services.random,
        )
        self._mover = DocumentMover(services, janitor.send_command, self._coordinator)
        services.router.commit_move = self._mover.commit

    async def commit(
        self,
        request: Request,
        database: str,
        checks: Sequence[TransactionCheck],
        writes: Sequence[TransactionWrite],
        *,
        bytes_max: int,
        answer: bytes | None,
        undecided: Collection[str] = (),
        skipped: Sequence[StepResult] = (),
        skips_missing: bool = False,
        session: bytes = b"",
        key_scope: KeyScope = "primary",
        places: Places | None = None,
    ) -> Outcome:
        """Commit a transaction and return its outcome. A rejection refers to positions in the request.

        A rejection with a code in `undecided` is not recorded under the idempotency key. A caller that found the
        documents by a filter can then search again, and commit under the same key.

        `skipped` has the results of the last writes, if those were already rejected or deferred. They are not sent, and
        their results are recorded under the key with the others. For the other options, see `ParticipantShare`.

        `places` says where a query has seen each document, which saves looking up the ids. All documents must be in one
        collection. `places` requires `undecided`: without it, the commit needs the lookup to find the shards that must
        record that the primary shard decides.

        Raises:
            TooLarge: a group's share is too large for one command.
            KeyExpired: the key belongs to a write of another kind.
            RaftdocError: a group does not respond. `outcome` says whether the transaction may still be committed.
        """
        collections = dict.fromkeys([check.collection for check in checks] + [write.collection for write in writes])
        attempt = 0
        while True:
            record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
            participants, located = await self._divide_by_group(
                request, database, checks, writes[: -len(skipped)] if skipped else writes, places
            )
            if key_scope == "all_groups":
                await self._fence_shards(request, record)
            elif key_scope == "one_shard" and record.parts:
                return await self._record_in_shard(request, record)
            if skips_missing or session:
                participants = {
                    group: participant._replace(skips_missing=skips_missing, session=session)
                    for group, participant in participants.items()
                }
            results: list[Any] = [None] * len(writes)
            if skipped:
                results[-len(skipped) :] = encode_results(skipped)
            async with self._admit_writes(request, database, collections, writes) as permitted:
                outcome, answers = await self._commit_two_phase(
                    permitted,
                    database,
                    record.group,
                    participants,
                    located,
                    results,
                    bytes_max,
                    answer,
                    undecided,
                )
            if outcome.code != Moved.code:
                for group, vote in answers.items():
                    request.report.merge_outcome_index(group, vote)
                    self._router.record_violations(request, redact_outcome(request, database, "", vote))
                reject_replayed_registration(outcome)
                if outcome.is_ok and not isinstance(outcome.data, dict):
                    # The primary shard executed the write as a single-group command, and the collection has been
                    # recreated since then.
                    raise KeyExpired(KEY_REUSED_MESSAGE)
                if writes and answers and not outcome.is_ok:
                    decider = next(iter(answers))
                    await self._check_no_earlier_success(request, database, record.group, collections, decider, outcome)
                return outcome
            if outcome.data == RESHARDED:
                raise Resharded
            await self._refresh_distributions(request, database, record.group, collections, writes)
            if undecided:
                # The caller has to repeat its search, because the document may be in another group.
                return Outcome(PreconditionFailed.code)
            if attempt:
                moved = error_from_code(Moved.code, {}, outcome.data)
                await self._router.back_off(attempt, request.deadline_ns, moved)
            attempt += 1

    async def _fence_shards(self, request: Request, record: DatabaseRecord) -> None:
        """Make every shard that does not know the request's key reject any other request with it.

        The fence is a recorded rejection, so that it is not mistaken for the commit, and is still found after a split.

        Raises:
            KeyReused: a shard has applied another request with the key.
        """
        assert request.idempotency is not None, record.name
        command = commands.record_rejection(FENCED_CODE, idempotency=request.idempotency)
        send = partial(
            self._send_command, request, record.name, command=command, deadline_ns=request.deadline_ns, waits=True
        )
        others = [each for each in await fan_out(map(send, record.parts)) if each.code != FENCED_CODE]
        for outcome in others:
            if outcome.code != KeyReused.code:
                check_outcome(outcome, {"database": record.name})
        if others and any(
            map(has_succeeded, (await self._primary.find_outcomes(request, record.name, record.group)).values())
        ):
            raise error_from_code(KeyReused.code, {})

    async def _record_in_shard(self, request: Request, record: DatabaseRecord) -> Outcome:
        """Record an empty transaction in the shard of its key's hash."""
        assert request.idempotency is not None, record.name
        shard = record.parts[shard_of(hash_of(request.idempotency.key.encode()), len(record.parts))]
        command = commands.transaction([], [], idempotency=request.idempotency)
        return await self._send_command(request, record.name, shard, command, request.deadline_ns, waits=True)

    def _admit_writes(
        self, request: Request, database: str, collections: Collection[str], writes: Sequence[TransactionWrite]
    ) -> AbstractAsyncContextManager[Request]:
        if not limits_writes(request, database, collections):
            return nullcontext(request)
        steps = [DocumentWrite(name, item.step, item.change and item.change[1]) for name, item in writes]
        return self._chunk_access.writing(request, database, steps)

    async def record_rejection(
        self, request: Request, database: str, error: RaftdocError, collection: str | None = None
    ) -> Outcome:
        """Record a rejection under the request's key. If an earlier attempt was already decided, return its outcome.

        Raises:
            RaftdocError: `error`, if no earlier attempt was decided. It is recorded, so a delayed attempt has no
                effect.
        """
        key = request.idempotency
        if key is None:
            raise error
        # Include the collection's name in the command, so that an earlier attempt that ran in another shard can be
        # detected. Such an attempt is possible if the collection has or had a shard key.
        reason, named = error_to_reason(error), [] if collection is None else [collection]
        command = commands.record_rejection(error.code, reason, other_collections=named, idempotency=key)
        outcome = await self._record_in_primary(request, database, command)
        if not outcome.replayed and outcome.code == error.code:
            raise error
        return outcome

    async def record_answer(self, request: Request, database: str, collection: str, answer: bytes | None) -> Outcome:
        """Record an answer under the request's key in the primary shard, unless the key has an outcome."""
        key = request.idempotency
        command = commands.transaction([], [], answer=answer, other_collections=[collection], idempotency=key)
        return await self._record_in_primary(request, database, command)

    async def _record_in_primary(self, request: Request, database: str, command: bytes) -> Outcome:
        primary = (await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)).group
        outcome = await self._send_command(request, database, primary, command, request.deadline_ns, waits=True)
        request.report.merge_outcome_index(primary, outcome)
        reject_replayed_registration(outcome)
        return outcome

    async def address_to_primary(self, request: Request, database: str) -> Request:
        """Return a request addressed to the primary shard, which has the records of ordered bulks."""
        return request.for_shard((await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)).group)

    async def _check_no_earlier_success(
        self,
        request: Request,
        database: str,
        primary: GroupId,
        collections: Collection[str],
        group: GroupId,
        refusal: Outcome,
    ) -> None:
        """Check that a group's rejection does not contradict an earlier, successful attempt.

        Raises:
            KeyExpired: another group has executed the transaction.
        """
        if refusal.replayed and (request.has_fresh_key or group != primary):
            # The recorded rejection may be that of a retry that ran while a collection was missing.
            await self._primary.reject_if_applied_elsewhere(request, database, group)
        else:
            await self._primary.reject_if_already_applied(request, database, collections, group)

    async def _send_command(
        self,
        request: Request,
        database: str,
        group: GroupId,
        command: bytes,
        deadline_ns: int,
        claimer: UniqueKeyClaimer | None = None,
        *,
        waits: bool = False,
    ) -> Outcome:
        """Send an idempotent command on behalf of a request's caller, and return its outcome.

        Unless it `waits`, that may be `locked`, also without any documents: a split freezes the groups for its switch.
        """
        command = add_write_guards(request, database, command)
        if claimer is not None:
            command = claimer.attach_permits(group, command)
        # Only a traced request needs a copy for the shard, to hold that shard's span.
        step = request if request.span is None else request.for_shard(group).with_shard_span()
        with step.span or NO_SPAN:
            return await self._router.write(group, command, deadline_ns, has_key=True, request=step, waits=waits)

    async def _commit_two_phase(
        self,
        request: Request,
        database: str,
        primary: GroupId,
        participants: dict[GroupId, ParticipantShare],
        located: Sequence[LocatedIds],
        results: Sequence[Any],
        bytes_max: int,
        answer: bytes | None,
        undecided: Collection[str],
    ) -> TwoPhaseDecision:
        homes = sorted({home for each in located for home in each.list_other_deciders()}) if located else []
        request = request._replace(routes=tuple([each.route for each in located])) if located else request
        if homes and not undecided and (earlier := await self._register_in_homes(homes, request, database)):
            return earlier
        # Only the deciding entry determines a transaction's time, so do not record the entries of the votes.
        voting = request if request.written is None else request._replace(written=None)
        claimer = self._router.create_claimer(primary, request.deadline_ns)
        key, turn = request.idempotency, CommitTurn(self._turns, voting, database, {**participants})

        def send(group: GroupId, command: bytes, deadline_ns: int) -> Awaitable[Outcome]:
            return self._send_command(turn.request, database, group, command, deadline_ns, claimer)

        ask: Callable[[GroupId, bytes, int], Awaitable[Outcome]] = send
        is_alone = len(participants) == 1 and primary not in participants and not any(results)
        registering = None
        if is_alone and (key is None or (request.has_fresh_key and not undecided and not homes)):
            decided = await self._commit_in_shard(request, database, participants, bytes_max, answer)
            if not is_key_registration(decided.outcome.data):
                return decided
            # Another attempt has told the shard that the primary shard decides, so fall through to two-phase commit.
        elif (
            key is not None
            and not undecided
            and (to_register := list(participants) if is_alone else _find_possible_sole_shards(participants, primary))
        ):
            # Register the key concurrently with preparing the shards, so that it adds no latency.
            registering = asyncio.ensure_future(self._primary.register_in_shards(to_register, voting, database))
            ask, undecided = (
                partial(_request_vote_during_registration, registering, primary, ask),
                (NOT_ATTEMPTED_CODE,),
            )
        own = participants.pop(primary, ParticipantShare())
        own = own._replace(other_collections=[name for each in participants.values() for name in each.collections])
        decisive = key or self._router.new_idempotency_key(primary)
        aside = self._queries.run_in_thread
        wait = partial(self._janitor.wait_for_unlock, database, request.deadline_ns)
        work = DistributedTransaction(
            primary,
            own,
            participants,
            results,
            bytes_max,
            decisive,
            ask,
            answer,
            undecided,
            aside,
            claimer,
            turn.take,
            wait,
            turn.is_contended,
            turn.hold_share,
            turn.release,
            self._mover,
        )
        if wants := keys_to_claim_in_advance(self._directory, participants):
            await claimer.claim_in_advance(wants)
        try:
            decided = await self._coordinator.commit(work, request.deadline_ns)
        finally:
            turn.release()
        if request.written is not None and decided.answers:
            request.written.record(primary, decided.outcome)
        if key is None:
            # Safety: the primary shard may have received the decision twice. Callers would mistake a replay for the
            # work of another request.
            return decided._replace(outcome=decided.outcome._replace(replayed=False))
        if registering is None or decided.outcome.code != NOT_ATTEMPTED_CODE:
            return decided
        group, outcome = next(iter(registering.result().items()))
        return TwoPhaseDecision(outcome, {group: outcome})

    async def _register_in_homes(
        self, homes: Sequence[GroupId], request: Request, database: str
    ) -> TwoPhaseDecision | None:
        """Tell the homes of ids that the primary shard decides. Return the outcome if one of them has decided already.

        Safety: this must precede the votes, or a home could vote on an unbound id that a later lookup finds bound.
        """
        known = {} if request.idempotency is None else await self._primary.register_in_shards(homes, request, database)
        return next((TwoPhaseDecision(outcome, {home: outcome}) for home, outcome in known.items()), None)

    async def _commit_in_shard(
        self,
        request: Request,
        database: str,
        participants: Mapping[GroupId, ParticipantShare],
        bytes_max: int,
        answer: bytes | None,
    ) -> TwoPhaseDecision:
        """Commit a transaction whose documents are all in one shard, as a single command there."""
        ((group, participant),) = participants.items()
        key = request.idempotency
        encode = partial(
            commands.transaction,
            participant.checks,
            participant.writes,
            participant.changes,
            bytes_max=bytes_max,
            answer=answer,
            skips_missing=participant.skips_missing,
            session=participant.session,
            idempotency=key,
        )
        command = await self._queries.run_in_thread_if_large(
            0, encode, is_brief=count_steps(participant) <= ON_LOOP_STEPS_MAX
        )
        command = add_write_guards(request, database, command)
        has_key = key is not None
        outcome = await self._router.write(group, command, request.deadline_ns, has_key=has_key, request=request)
        return TwoPhaseDecision(outcome, {group: outcome})

    async def _divide_by_group(
        self,
        request: Request,
        database: str,
        checks: Sequence[TransactionCheck],
        writes: Sequence[TransactionWrite],
        places: Places | None,
    ) -> tuple[dict[GroupId, ParticipantShare], list[LocatedIds]]:
        """Return the checks and writes of each group, and how the ids of collections with a shard key were located."""
        # Safety: there is no `await` before this point, so all checks and writes use the same placement.
        placements, queried = self._placements, {name for name, id, _ in checks if id is None}
        layouts = {
            name: _CollectionPlacement(
                placements.shard_groups(database, name) if name in queried else (),
                placements.distribution(database, name),
                placements.build_locator(database, name),
            )
            for name in {each.collection for each in checks} | {each.collection for each in writes}
        }
        located = []
        if keyed := [name for name, layout in layouts.items() if layout.distribution.shard_key]:
            found = await fan_out(
                self._locate(request, database, name, checks, writes, places) for name in sorted(keyed)
            )
            if None in found:
                # This node has just learned that a collection is distributed in another way.
                return await self._divide_by_group(request, database, checks, writes, None)
            located = [each for each in found if each is not None]
        for each in located:
            layouts[each.route.collection] = layouts[each.route.collection]._replace(group_of=each.group_of)
        byte_count = sum([len(check[1] or b"") for _, id, check in checks if id is None])
        is_brief = len(checks) + len(writes) <= ON_LOOP_STEPS_MAX
        participants = await self._queries.run_in_thread_if_large(
            byte_count, _divide_among_groups, layouts, checks, writes, is_brief=is_brief
        )
        return participants, located

    async def _locate(
        self,
        request: Request,
        database: str,
        collection: str,
        checks: Sequence[TransactionCheck],
        writes: Sequence[TransactionWrite],
        places: Places | None,
    ) -> LocatedIds | None:
        """Locate a transaction's ids in one collection. Return None if that turns out to have no shard key."""
        items = [item for name, item in writes if name == collection]
        checked = [check[1] for name, id, check in checks if name == collection and id is not None]
        byte_count = sum([item.byte_count for item in items])
        redirects, locator = Redirects(self._primary, request, database, collection), self._primary.locator
        while (shard_key := self._placements.shard_key(database, collection)) is not None:
            try:
                if places is not None:
                    return await locator.locate_seen(request, database, collection, shard_key, places)
                steps = (expose_inserted_fields(item.step, item.change) for item in items)
                uses = await self._queries.run_in_thread_if_large(byte_count, list_id_uses, shard_key, steps, checked)
                return await locator.locate_writes(request, database, collection, shard_key, uses)
            except Moved as moved:
                await redirects.follow(moved)
        return None

    async def _refresh_distributions(
        self,
        request: Request,
        database: str,
        primary: GroupId,
        collections: Collection[str],
        writes: Sequence[TransactionWrite],
    ) -> None:
        """Refresh the distribution of all collections, and create the missing ones that documents are inserted into.

        Raises:
            KeyExpired: one of those is missing, and a shard executed the transaction before the collection was dropped.
        """
        created = dict.fromkeys([write.collection for write in writes if creates_document(write.item.step)])
        await self._primary.prepare_transaction(request, database, created, primary)
        ids: dict[str, list[DocumentId]] = {name: [] for name in collections}
        for write in writes:
            ids[write.collection].append(write.item.id)
        await self._primary.refresh_collections(request, database, ids, created)


class _CollectionPlacement(NamedTuple):
    """The location of a collection's documents."""

    groups: Sequence[GroupId]
    """Empty unless the transaction checks a query of the collection."""
    distribution: Distribution
    group_of: Callable[[DocumentId], GroupId]


def _divide_among_groups(
    layouts: Mapping[str, _CollectionPlacement], checks: Sequence[TransactionCheck], writes: Sequence[TransactionWrite]
) -> dict[GroupId, ParticipantShare]:
    checked: dict[GroupId, dict[int, tuple[str, Check]]] = {}
    written: dict[GroupId, list[int]] = {}
    for position, (collection, id, check) in enumerate(checks):
        layout = layouts[collection]
        for group, sent in _divide_read_check(layout, check) if id is None else [(layout.group_of(id), check)]:
            checked.setdefault(group, {})[position] = collection, sent
    for position, (collection, item) in enumerate(writes):
        written.setdefault(layouts[collection].group_of(item.id), []).append(position)
    return {
        group: _build_participant(checked.get(group, {}), writes, written.get(group, ()))
        for group in sorted({*checked, *written})
    }


def _divide_read_check(layout: _CollectionPlacement, check: Check) -> list[tuple[GroupId, Check]]:
    """Return the groups that must validate a query, each with its own version of the check."""
    kind, condition, since, *rest = check
    assert kind == CheckKind.SINCE, kind
    # Send each group only its own index. Sending all indexes would make the total size quadratic in the shard count.
    own = {group: ((group, index),) for group, index in since}
    groups: Iterable[GroupId] = own
    if not has_read_set(check):
        groups = _queried_groups(layout.groups, layout.distribution, condition, own)
    return [
        (group, with_near_option((kind, condition, own.get(group, ()), *rest), layout.distribution.rule))
        for group in groups
    ]


def _queried_groups(
    groups: Sequence[GroupId], distribution: Distribution, condition: bytes | None, token: Container[GroupId]
) -> Sequence[GroupId]:
    """Return the shards that a query with this filter has read. Its index token covers no other shards."""
    if condition is None or len(groups) < 2:
        return groups
    shards = to_query_shards(groups, distribution)
    # The filter is prefixed with the caller's row filter here. The query may or may not have been routed by that.
    routed = parse_filter(normalize_filter(orjson.loads(condition)), "/filter", limits=SHORT_QUERY_LIMITS)
    choices = [*candidate_shard_sets(routed, shards)]
    queried = next((each for each in choices if all(groups[number] in token for number in each)), choices[0])
    return [groups[number] for number in queried]


def _find_possible_sole_shards(participants: Mapping[GroupId, ParticipantShare], primary: GroupId) -> list[GroupId]:
    """Return the shards that could execute a transaction alone if its other collections were distributed differently.

    Such a shard holds all of the transaction's documents in some written collection. Query checks do not count, because
    the caller's grant narrows their filters, and may leave only one shard in another attempt.
    """
    groups: Counter[str] = Counter()
    for participant in participants.values():
        checked = {name for name, check in participant.checks if check[0] != CheckKind.SINCE}
        groups.update(checked | {name for name, _ in participant.writes})
    return [
        group
        for group, participant in participants.items()
        if group != primary and any(groups[name] == 1 for name, _ in participant.writes)
    ]


async def _request_vote_during_registration(
    registering: Awaitable[object],
    primary: GroupId,
    ask: CommandSender,
    group: GroupId,
    command: bytes,
    deadline_ns: int,
) -> Outcome:
    """Return a shard's vote, or NOT_ATTEMPTED_CODE if the concurrent registration finds that some shard has already
    decided the key.
    """
    if group == primary:
        return await ask(group, command, deadline_ns)
    vote, kept = await asyncio.gather(ask(group, command, deadline_ns), registering)
    return Outcome(NOT_ATTEMPTED_CODE, time_ms=vote.time_ms) if kept else vote


def _build_participant(
    checks: Mapping[int, tuple[str, Check]], writes: Sequence[TransactionWrite], written: Sequence[int]
) -> ParticipantShare:
    """Build a group's share from these checks, keyed by position, and the writes at the positions in `written`."""
    steps, changes = encode_items([writes[position].item for position in written], shares_changes=True)
    return ParticipantShare(
        list(checks.values()),
        [(writes[position].collection, step) for position, step in zip(written, steps, strict=True)],
        changes,
        (list(checks), written),
    )
