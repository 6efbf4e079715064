"""Finds the leader of a group and sends it a command, with one deadline for all attempts.

This module has the retry loop for commands. RPCs are retried in `dispatcher`, and routing errors in `retries`. The loop
retries a command that certainly had no effect, for example because the group had no leader or a document was locked. It
retries after an unknown outcome only if an idempotency key makes that safe.

A shard may reject a command until other shards have reserved its unique keys (`claims`), or have recorded where its ids
are stored (`bindings`). The loop then takes those steps, and resends the command. A command that moves documents
between shards runs as a two-phase commit, which `Router.commit_move` completes.

A shard that a split has retired executes no more commands that have an idempotency key. It can only return the stored
outcome of an earlier attempt, or reject the command. Once the primary shard has archived the retired shard's stored
outcomes, such a command is sent to the primary shard instead.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from random import Random
from typing import NamedTuple, TypeAlias

from raftdoc.document.shard_hash import shard_of
from raftdoc.errors import (
    AccessDenied,
    DeadlineExceeded,
    Draining,
    Locked,
    Moved,
    NoLeader,
    NotFound,
    NotHosted,
    NotLeader,
    OutcomeUnknown,
    RaftdocError,
    Resharded,
    Unavailable,
)
from raftdoc.ids import CATALOG_GROUP, GroupId, Index, NodeId
from raftdoc.levels import Feature
from raftdoc.limits import KIB, NS_PER_S, TRANSACTION_MS
from raftdoc.node.admission import CALLER_LEFT_DETAIL
from raftdoc.node.node import Node
from raftdoc.node.proposals import Proposal
from raftdoc.node.replica import Replica
from raftdoc.node.round_trips import window_factor
from raftdoc.node.wait_table import WAITER_TICKET, is_held_error
from raftdoc.node.waiters import ProposalWaiter, TracedWaiter
from raftdoc.primitives.backoff import exponential_backoff
from raftdoc.routing.authors import CommandAuthors
from raftdoc.routing.bind_batches import BindBatcher
from raftdoc.routing.bindings import IdBinder, attach_routes, find_home, find_upsert, with_permits
from raftdoc.routing.callers import CallerResolver
from raftdoc.routing.claims import ClaimRetryNeeded, ClaimShardAccess, UniqueKeyClaimer, WantedUniqueKey, unclaimed_keys
from raftdoc.routing.directory import ClusterDirectory
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.fingerprints import generate_idempotency_key
from raftdoc.routing.key_search import search_for_key
from raftdoc.routing.leaders import LeaderTracker
from raftdoc.routing.outcomes import DETAIL_TEMPLATES, check_conclusive, mark_errors_not_applied
from raftdoc.routing.requests import Request
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.claims.keys import iter_whole_documents
from raftdoc.statemachine.claims.ledger import UNCLAIMED
from raftdoc.statemachine.commands import (
    build_transaction_id,
    look_up_archived_outcome,
    request_of,
    wrap_existing_only,
    wrap_with_fence,
    wrap_with_lease,
    writes_documents,
)
from raftdoc.statemachine.commands.authors import UNATTRIBUTED
from raftdoc.statemachine.commands.bindings import Route, wrap_with_move, wrap_with_routes
from raftdoc.statemachine.commands.inspection import op_of
from raftdoc.statemachine.commands.ops import OP_OFFSET, Op, decode
from raftdoc.statemachine.documents.written import count_written_documents
from raftdoc.statemachine.outcome import Idempotency, Outcome
from raftdoc.statemachine.shards.bindings import MOVING, UNBOUND
from raftdoc.statemachine.shards.redistribution import UNSEARCHED
from raftdoc.statemachine.transactions.moves import DEPARTING
from raftdoc.telemetry.tracing import child_span

BACKOFF_S_MIN = 0.01
BACKOFF_S_MAX = 0.2
RETRYABLE_ERRORS = (NotLeader, NoLeader, Draining, Locked)
READS_PER_ITERATION = 16
"""Once an iteration of the event loop has had this many reads, a task that reads again waits for the next one."""
PRECLAIM_BYTES_MAX = 128 * KIB
"""Unique keys are extracted in advance only from commands up to this size. For larger ones, apply reports them."""
MOVE_DOUBLINGS_MAX = 3
"""A retried move between shards doubles its lock timeout up to this many times, so that a slow move can finish."""
TICKET_TTL_MS = 2 * TRANSACTION_MS
"""How long permits stay valid: as long as the largest transaction may take."""

Reroute: TypeAlias = Callable[[RaftdocError], Awaitable[Outcome]]
"""Completes a write whose group has rejected it with an error for which `may_be_misrouted` is true."""
SlowPathReason: TypeAlias = RaftdocError | Outcome | list[WantedUniqueKey]
"""Why a write leaves the fast path: an error, a rejection for lack of permits, or keys to claim in advance."""


def can_retry_write(error: RaftdocError, *, has_key: bool) -> bool:
    """Return whether to retry a write after this error: it certainly had no effect, or its key makes a retry safe."""
    return isinstance(error, RETRYABLE_ERRORS) or (has_key and isinstance(error, OutcomeUnknown))


def _add_fences(request: Request, group: GroupId, command: bytes) -> bytes:
    """Wrap a command in the conditions that apply checks for its request: see `statemachine.fencing`."""
    if request.routes:
        command = attach_routes(command, request.routes)
    if request.attempt is not None and group != CATALOG_GROUP:
        command = wrap_with_fence(command, request.attempt)
    elif request.lease is not None:
        command = wrap_with_lease(command, *request.lease)
    return command if request.required_collection is None else wrap_existing_only(command, request.required_collection)


async def _claim_unique_keys(claimer: UniqueKeyClaimer, group: GroupId, lack: Outcome | list[WantedUniqueKey]) -> None:
    """Obtain the permits that a rejection lists, or claim keys in advance. Raise Locked if the command must wait."""
    try:
        await (
            claimer.claim_in_advance(lack)
            if isinstance(lack, list)
            else claimer.acquire_permits(unclaimed_keys(group, lack), [lack])
        )
    except ClaimRetryNeeded:
        raise Locked("another write is about to take the key of a unique index, or the index is changing") from None


def may_be_misrouted(error: RaftdocError) -> bool:
    """Return whether an error may mean that a write was sent to the wrong group."""
    return isinstance(error, Resharded | Moved) or (
        isinstance(error, NotFound) and error.what in ("database", "collection")
    )


class FirstAttemptWaiter:
    """The Waiter for a write's first attempt. It delivers the outcome, or hands the write to the router for retries."""

    __slots__ = (
        "_accept",
        "_command",
        "_database",
        "_deadline_ns",
        "_group",
        "_has_key",
        "_request",
        "_reroute",
        "_router",
        "future",
    )

    def __init__(
        self,
        router: Router,
        group: GroupId,
        command: bytes,
        deadline_ns: int,
        has_key: bool,
        accept: Callable[[Outcome], Outcome],
        reroute: Reroute | None,
        request: Request | None,
        database: str | None,
        future: asyncio.Future[Outcome],
    ) -> None:
        self._router = router
        self._group = group
        self._command = command
        self._deadline_ns = deadline_ns
        self._has_key = has_key
        self._accept = accept
        self._reroute = reroute
        self._request = request
        self._database = database
        self.future = future

    def done(self) -> bool:
        return self.future.done()

    def set_result(self, result: Outcome, /) -> None:
        if self._request is not None:
            self._router.count_written(self._request, self._group, self._command, result)
        self._deliver(result)

    def _deliver(self, result: Outcome) -> None:
        if result.code in (UNCLAIMED, UNATTRIBUTED, UNSEARCHED, UNBOUND, MOVING):
            self.retry_on_slow_path(result)
            return
        if self._request is not None and self._request.written is not None:
            self._request.written.record(self._group, result)
        try:
            self.future.set_result(self._accept(result))
        except RaftdocError as error:
            if isinstance(error, Locked):
                self.set_exception(error)
            else:
                self._fail(error)

    def set_exception(self, exception: BaseException, /) -> None:
        if isinstance(exception, RaftdocError) and can_retry_write(exception, has_key=self._has_key):
            self.retry_on_slow_path(exception)
        else:
            self._fail(exception)

    def retry_on_slow_path(self, after: SlowPathReason) -> None:
        retry = self._router.start_retry_task(
            self._group,
            self._command,
            self._deadline_ns,
            has_key=self._has_key,
            after=after,
            request=self._request,
            database=self._database,
        )
        self._hand_over_to_task(retry, self._deliver)

    def _fail(self, error: BaseException) -> None:
        reroute, self._reroute = self._reroute, None
        if reroute is not None and isinstance(error, RaftdocError) and may_be_misrouted(error):
            self._hand_over_to_task(asyncio.ensure_future(reroute(error)), self.future.set_result)
        else:
            self.future.set_exception(error)

    def _hand_over_to_task(self, retry: asyncio.Future[Outcome], take: Callable[[Outcome], None]) -> None:
        """Let a task continue the write, and pass its result to `take`."""
        retry.add_done_callback(partial(self._on_retry_done, take))
        # If the caller cancels the future, cancel the retries too.
        self.future.add_done_callback(lambda _: retry.cancel())

    def _on_retry_done(self, take: Callable[[Outcome], None], retry: asyncio.Future[Outcome]) -> None:
        if self.future.done():
            return
        if retry.cancelled():
            self.future.cancel()
        elif (error := retry.exception()) is not None:
            self._fail(error)
        else:
            take(retry.result())


class _ArchiveWaiter(NamedTuple):
    """A Waiter that makes an archived outcome look as if the retired shard itself had returned it."""

    waiter: ProposalWaiter
    end: Index
    """The index at which the shard retired. Session tokens use it instead of the index in the primary shard."""

    def done(self) -> bool:
        return self.waiter.done()

    def set_result(self, result: Outcome, /) -> None:
        self.waiter.set_result(result.with_entry_index(self.end))

    def set_exception(self, exception: BaseException, /) -> None:
        self.waiter.set_exception(exception)


class Router:
    def __init__(
        self, node: Node, random: Random, directory: ClusterDirectory, leaders: LeaderTracker, callers: CallerResolver
    ) -> None:
        self._node = node
        self._random = random
        self._directory = directory
        self._leaders = leaders
        self._callers = callers
        self._authors = CommandAuthors(node)
        self._binds = BindBatcher(self._send_step, lambda group: self.write_window_factor(group) > 1)
        self._loop = asyncio.get_running_loop()
        self._reads_in_iteration = 0
        self._readers_in_iteration = set[object]()
        self.commit_move: Callable[[GroupId, bytes, Outcome, int], Awaitable[Outcome]] | None = None
        """Commits a prepared move of documents between shards. The database layer's coordinator provides it."""

    def start_write(
        self,
        group: GroupId,
        command: bytes,
        deadline_ns: int,
        *,
        has_key: bool,
        accept: Callable[[Outcome], Outcome],
        reroute: Reroute | None = None,
        request: Request | None = None,
        database: str | None = None,
    ) -> asyncio.Future[Outcome]:
        """Start a write like `write`, and return a future for `accept(outcome)`.

        This is the fast path of `write`: the first attempt, which is nearly always the last, needs no task.
        """
        future = self._loop.create_future()
        first = FirstAttemptWaiter(
            self, group, command, deadline_ns, has_key, accept, reroute, request, database, future
        )
        try:
            if database is not None:
                self._directory.check_not_renamed(group, database)
            route = request.routes[0] if request is not None and request.routes else None
            upsert = find_upsert(command) if route is not None and route.place is not None else None
            if route is not None and upsert and not self._can_bind_itself(group, upsert[1]):
                # Save the attempt that the shard would reject.
                unbound = route.collection, route.shard_key, {upsert[1]: route.place}
                first.retry_on_slow_path(Outcome(UNBOUND, data=unbound))
            elif (
                (claims := self._directory.claims_view(group))
                and (route is None or route.collection in claims.names)
                and (wants := self._keys_to_preclaim(group, command, upsert))
            ):
                first.retry_on_slow_path(wants)
            else:
                self._attempt(group, command, deadline_ns, first, request)
        except RaftdocError as error:
            first.set_exception(error)
        return first.future

    def _can_bind_itself(self, group: GroupId, id_key: bytes) -> bool:
        """Return whether `group` is the id's home: the shard that the id hashes to.

        The home records where the id's document is stored, so it can create the document without a separate BIND
        command.
        """
        record = self._directory.owning_database(group)
        is_home = record is not None and bool(record.parts) and find_home(record.parts, id_key) == group
        return is_home and self._directory.cluster_version >= Feature.FREE_IDS

    def start_retry_task(
        self,
        group: GroupId,
        command: bytes,
        deadline_ns: int,
        *,
        has_key: bool,
        after: SlowPathReason,
        request: Request | None,
        database: str | None,
    ) -> asyncio.Task[Outcome]:
        """Continue a write in a task on the node's event loop. `after` says why it left the fast path."""
        return self._loop.create_task(
            self.write(group, command, deadline_ns, has_key=has_key, request=request, database=database, after=after)
        )

    async def write(
        self,
        group: GroupId,
        command: bytes,
        deadline_ns: int,
        *,
        has_key: bool,
        request: Request | None = None,
        database: str | None = None,
        after: SlowPathReason | None = None,
        waits: bool = True,
    ) -> Outcome:
        """Send a command to its group's leader, retrying as needed, and return its outcome.

        Args:
            request: its caller's rights are rechecked on each attempt. None if the node itself writes.
            database: the name that was resolved to the group, if it may differ from the current name.
            waits: whether to wait for locked documents and to obtain permits. If False, `locked` and `unclaimed` are
                returned like any other outcome.

        Raises:
            DeadlineExceeded: its `outcome` says whether the command may still take effect.
            OutcomeUnknown: the command was sent, its outcome was lost, and it has no idempotency key.
            Unavailable: no leader accepted it, and this node cannot follow the catalog because its disk is full.
        """
        attempt, is_unknown = 0, isinstance(after, OutcomeUnknown)
        after = self._keys_to_preclaim(group, command) if after is None and waits else after
        last, lack = (after, None) if isinstance(after, RaftdocError) else (None, after)
        claimer: UniqueKeyClaimer | None = None
        routes: list[Route] = []
        moving: Outcome | None = None
        if database is None and request is not None:
            database = self._directory.database_name_of(group)
        while True:
            # If the last attempt was blocked by another writer's document lock, retry without a backoff. The command
            # has already waited at the leader, and during a backoff, writers that came later could take the lock first.
            is_held = last is not None and request is not None and is_held_error(last)
            if last is not None and not is_held:
                receiver = self._destination_group(group, command)
                self._update_leader_hint(receiver, last)
                self._node.prioritize_campaign(receiver)
                await self.back_off(attempt, deadline_ns, last, is_unknown=is_unknown)
                attempt += 1
            try:
                sender = self._continue_waiting(request) if request is not None and is_held else request
                self._check_not_renamed(
                    group, database, has_no_leader=request is not None and isinstance(last, NoLeader)
                )
                if lack:
                    moving = lack if isinstance(lack, Outcome) and lack.code == MOVING else moving
                    claimer, wanted, lack = claimer or self.create_claimer(group, deadline_ns), lack, None
                    routes += await self._supply(claimer, group, command, wanted, deadline_ns)
                sent = command if claimer is None else claimer.attach_permits(group, command)
                if moving is not None and op_of(command) != Op.PREPARE:
                    move = self._new_ticket(moving.time_ms, min(attempt, MOVE_DOUBLINGS_MAX))
                    outcome = await self._attempt_move(group, sent, move, routes, deadline_ns, sender)
                else:
                    waiter: asyncio.Future[Outcome] = self._loop.create_future()
                    self._attempt(
                        group, wrap_with_routes(sent, routes) if routes else sent, deadline_ns, waiter, sender
                    )
                    outcome = await waiter
                if outcome.code in (UNATTRIBUTED, UNSEARCHED, UNBOUND, MOVING) or (outcome.code == UNCLAIMED and waits):
                    last, lack = None, outcome
                    continue
                self._record_written(request, group, command, outcome)
                check_conclusive(outcome, is_earlier_unknown=is_unknown, is_chained=command[OP_OFFSET] == Op.FOLLOWING)
                if outcome.code != Locked.code or not waits:
                    return outcome
                raise Locked(DETAIL_TEMPLATES[Locked.code])
            except RaftdocError as error:
                if claimer is not None:
                    claimer.clear_duplicates()
                if not can_retry_write(error, has_key=has_key):
                    if is_unknown and error.outcome != "unknown":
                        # This attempt certainly had no effect, but an earlier attempt may have.
                        raise OutcomeUnknown(
                            "the outcome of an earlier attempt is unknown; the last attempt failed with: "
                            f"{error.detail}"
                        ) from error
                    raise
                last, is_unknown = error, is_unknown or isinstance(error, OutcomeUnknown)

    async def _attempt_move(
        self, group: GroupId, command: bytes, id: bytes, routes: list[Route], deadline_ns: int, request: Request | None
    ) -> Outcome:
        """Run a command that may move documents between shards, as the cross-shard transaction `id`.

        If the transaction aborts, the outcome is `locked`, which makes the caller retry.
        """
        waiter: asyncio.Future[Outcome] = self._loop.create_future()
        self._attempt(group, wrap_with_routes(wrap_with_move(command, id), routes), deadline_ns, waiter, request)
        if (outcome := await waiter).code != DEPARTING:
            return outcome
        assert self.commit_move is not None
        return await self.commit_move(group, id, outcome, deadline_ns)

    def _continue_waiting(self, request: Request) -> Request:
        """Prepare to retry a request that is waiting for another writer's lock on a document.

        Free its admission slot, so that other requests can run. Return a copy whose `hold_ticket` is set, so that the
        leader can tell the retry from a new command.

        Raises:
            Cancelled: an administrator has cancelled the request.
            Unavailable: the client has left.
        """
        self._node.admission.finish(request.slot)
        request.check_not_cancelled()
        if request.departure is not None and request.departure.done():
            raise Unavailable(CALLER_LEFT_DETAIL)
        return request._replace(hold_ticket=request.hold_ticket or WAITER_TICKET)

    async def _supply(
        self,
        claimer: UniqueKeyClaimer,
        group: GroupId,
        command: bytes,
        lack: Outcome | list[WantedUniqueKey],
        deadline_ns: int,
    ) -> list[Route]:
        """Obtain the missing prerequisite for which a shard has rejected a command.

        The prerequisite is one of: reservations of unique keys, the command's author, a search for its idempotency key
        in the other groups, or the bindings of its ids (the records of which shard stores each id). If bindings were
        missing, return them as routes, which the caller must attach to the command. Otherwise return an empty list.
        """
        if isinstance(lack, list) or lack.code == UNCLAIMED:
            await _claim_unique_keys(claimer, group, lack)
        elif lack.code == MOVING:
            return await self._announce_moves(group, *lack.data, deadline_ns=deadline_ns)
        elif lack.code == UNATTRIBUTED:
            self._authors.require(group)
        elif lack.code == UNBOUND:
            # The unique values of an upsert are usually those in its filter. A wrong guess only leaves a stale claim.
            wants = self._keys_to_preclaim(group, command, upsert) if (upsert := find_upsert(command)) else []
            steps: list[Awaitable[Route | None]] = [self._bind_for_shard(group, lack, deadline_ns)]
            return [*filter(None, await fan_out([*steps, claimer.claim_in_advance(wants)]))]
        elif (record := self._directory.owning_database(group)) is not None:
            await search_for_key(self.claim_shard_access(group, deadline_ns).ask, record, group, lack)
        else:
            raise self._directory.not_found_error(group)
        return []

    async def _bind_for_shard(self, group: GroupId, unbound: Outcome, deadline_ns: int) -> Route:
        name, shard_key, places = unbound.data
        binder = self.create_binder(self.record_of_shard(group), Route(name, shard_key, {}), deadline_ns)
        bindings = await binder.bind(places)
        return with_permits(binder.route, bindings)

    async def _announce_moves(
        self, group: GroupId, source: int, strays: Sequence[tuple[str, str, bytes, int]], *, deadline_ns: int
    ) -> list[Route]:
        routes = []
        for name, shard_key in sorted({stray[:2] for stray in strays}):
            binder = self.create_binder(self.record_of_shard(group), Route(name, shard_key, {}), deadline_ns)
            bindings = await binder.announce_moves(source, {key: place for its, _, key, place in strays if its == name})
            routes.append(with_permits(binder.route, bindings))
        return routes

    def record_of_shard(self, group: GroupId) -> DatabaseRecord:
        """Return the catalog record of a shard's database. Raise Resharded if a split has replaced the shard."""
        record = self._directory.owning_database(group)
        if record is None:
            raise self._directory.not_found_error(group)
        if group not in record.parts:
            raise Resharded
        return record

    def create_binder(self, record: DatabaseRecord, route: Route, deadline_ns: int) -> IdBinder:
        """Return an `IdBinder` for the shards in `record`. The binder does not switch to new shards after a split."""
        back_off = partial(self.back_off, deadline_ns=deadline_ns, last=Locked("another write is taking over an _id"))
        ask, bind = (
            partial(self._send_step, deadline_ns=deadline_ns),
            partial(self._binds.bind, deadline_ns=deadline_ns),
        )
        return IdBinder(record.parts, route, ask, bind, back_off)

    async def _send_step(self, group: GroupId, command: bytes, deadline_ns: int, waits: bool = True) -> Outcome:
        """Send an idempotent command that has to run before a client's write, such as a BIND.

        The client's write has not been sent yet, so any error is marked as "not applied".
        """
        with mark_errors_not_applied():
            return await self.write(group, command, deadline_ns, has_key=True, waits=waits)

    def _destination_group(self, group: GroupId, command: bytes) -> GroupId:
        """Return the group to whose leader `_attempt` sends a command."""
        archive = self._directory.archived.get(group)
        return group if archive is None or request_of(command) is None else archive.primary

    def _check_not_renamed(self, group: GroupId, database: str | None, *, has_no_leader: bool) -> None:
        """Reject another attempt if the database has been renamed, or if this node could have missed a rename."""
        if has_no_leader:
            self.check_catalog_disk_space()
        if database is not None:
            self._directory.check_not_renamed(group, database)

    def _keys_to_preclaim(
        self, group: GroupId, command: bytes, upsert: tuple[str, bytes, bytes] | None = None
    ) -> list[WantedUniqueKey]:
        """Return the unique index keys of a command's new documents, according to this node's view of the indexes."""
        # An update in place has no new document, unless it is an upsert.
        has_documents = upsert or (command[OP_OFFSET] != Op.MODIFY and writes_documents(command))
        view = self._directory.claims_view(group) if has_documents and len(command) <= PRECLAIM_BYTES_MAX else None
        if view is None:
            return []
        claims = view.claims_for_new_documents([upsert] if upsert else iter_whole_documents(decode(command)))
        return [
            WantedUniqueKey(group, table, key, owner, owner_hash=view.owner_hash(table.collection))
            for table, holdings in claims.items()
            for key, owner in holdings
        ]

    def create_claimer(self, group: GroupId, deadline_ns: int) -> UniqueKeyClaimer:
        """Return a claimer for one write to the database of a group."""
        return UniqueKeyClaimer(self.claim_shard_access(group, deadline_ns), self._new_ticket)

    def claim_shard_access(self, group: GroupId, deadline_ns: int) -> ClaimShardAccess:
        """Return access to the claims of the database that a group belongs to."""

        def locate(id_hash: int) -> GroupId:
            record = self._directory.owning_database(group)
            if record is None:
                raise self._directory.not_found_error(group)
            if not record.parts:
                # Only a sharded database has claims, so this node's catalog does not have the split yet.
                raise ClaimRetryNeeded
            return record.parts[shard_of(id_hash, len(record.parts))]

        return ClaimShardAccess(locate, partial(self._send_step, deadline_ns=deadline_ns))

    def _new_ticket(self, log_ms: int, slow_count: int = 0) -> bytes:
        end_ms = max(self._node.time_ms(), log_ms) + TICKET_TTL_MS
        return build_transaction_id(end_ms, self._random.randbytes(7), slow_count)

    def count_written(self, request: Request, group: GroupId, command: bytes, outcome: Outcome) -> None:
        """Add the documents that a command has changed to the usage of its database and user."""
        if count := count_written_documents(command, outcome):
            self._node.metrics.documents_written.value += count
            self._node.tenants.count_documents(group, request.caller, 0, count)

    def _record_written(self, request: Request | None, group: GroupId, command: bytes, outcome: Outcome) -> None:
        if request is not None:
            self.count_written(request, group, command, outcome)
            if request.written is not None:
                request.written.record(group, outcome)

    def record_violations(self, request: Request, outcome: Outcome) -> None:
        """Record the schema violations of a command's outcome in the request's report and in the metrics."""
        if outcome.violations is not None:
            request.report.add_violations(*outcome.violations)
            self._node.metrics.violations.value += outcome.violations[0]

    def new_idempotency_key(self, group: GroupId) -> Idempotency:
        """Generate an idempotency key for a command whose request has none, so that `write` can retry it."""
        replica = self._node.replicas.get(group)
        # The key must be accepted even if the clock is wrong. So its time is not ahead of the leader's, and is later
        # than that of all evicted keys.
        time_ms = max(self._node.time_lower_bound_ms(), 0 if replica is None else replica.machine.log_time_ms + 1)
        return generate_idempotency_key(time_ms, self._random)

    def catalog_key(self, request: Request) -> Idempotency:
        """Return the idempotency key for the catalog command of a request: its caller's, or else a new one."""
        return request.idempotency or self.new_idempotency_key(CATALOG_GROUP)

    async def change_catalog(self, request: Request, command: bytes) -> Outcome:
        """Write a catalog command that has an idempotency key, and note its outcome in the request's report."""
        outcome = await self.write(CATALOG_GROUP, command, request.deadline_ns, has_key=True, request=request)
        request.report.catalog_outcome = outcome
        return outcome

    async def replay_catalog_change(self, request: Request) -> Outcome | None:
        """Wait for the latest catalog, and return the outcome of an earlier attempt of the request, if there is one.

        Call this before any check of the current state, which a retry could fail although its change was applied.
        """
        await self.catalog_barrier(request)
        if (key := request.idempotency) is None:
            return None
        time_ms = self._node.time_lower_bound_ms()
        request.report.catalog_outcome = self._directory.catalog.look_up_outcome(key.key, key.fingerprint, time_ms)
        return request.report.catalog_outcome

    async def read_barrier(self, group: GroupId, deadline_ns: int) -> Replica:
        """Return this node's replica once its state can serve a linearizable read that arrived before this call."""
        attempt = 0
        while True:
            replica = self.local_replica(group)
            try:
                await self._node.read_barrier(replica, deadline_ns)
                if not self._admit_read():
                    # With a lease the barrier never suspends. A request with thousands of reads would block even
                    # heartbeats.
                    await asyncio.sleep(0)
            except RETRYABLE_ERRORS as error:
                self.check_catalog_disk_space()
                self._node.prioritize_campaign(group)
                await self.back_off(attempt, deadline_ns, error, is_unknown=False)
                attempt += 1
            else:
                # Safety: the replica may have left this node since the barrier passed, and its state may already be
                # deleted.
                if self._node.is_hosting(replica):
                    return replica

    def read_barrier_for(self, request: Request, group: GroupId) -> Awaitable[Replica]:
        """Like `read_barrier`, with the deadline of a request, and as a span if the request is traced."""
        if request.span is None:
            return self.read_barrier(group, request.deadline_ns)
        return self._traced_read_barrier(request, group)

    async def _traced_read_barrier(self, request: Request, group: GroupId) -> Replica:
        with child_span(request.span, "read_barrier", group):
            return await self.read_barrier(group, request.deadline_ns)

    def _admit_read(self) -> bool:
        """Count a read that has passed its barrier.

        Return whether it may continue in this iteration of the event loop.
        """
        if not self._reads_in_iteration:
            self._loop.call_soon(self._reset_read_count)
        self._reads_in_iteration += 1
        task = asyncio.current_task(self._loop)
        is_first = task not in self._readers_in_iteration
        self._readers_in_iteration.add(task)
        return is_first or self._reads_in_iteration <= READS_PER_ITERATION

    def _reset_read_count(self) -> None:
        self._reads_in_iteration = 0
        self._readers_in_iteration.clear()

    async def catalog_barrier(self, request: Request) -> None:
        """Wait until this node's catalog can serve a linearizable read, and record that state in the request."""
        replica = await self.read_barrier(CATALOG_GROUP, request.deadline_ns)
        request.report.group = CATALOG_GROUP
        request.report.leader = replica.core.leader
        request.report.indexes = ((CATALOG_GROUP, replica.machine.applied_index),)

    async def wait_for_replica(self, group: GroupId, deadline_ns: int) -> Replica:
        """Wait until this node has created its replica of a group that the catalog places here, and return it."""
        attempt = 0
        while (replica := self._node.replicas.get(group)) is None:
            if self._node.node not in self._hosts(group):
                raise self._missing_replica_error(group)
            missing = NoLeader(f"this node has not created its replica of group {group} yet")
            await self.back_off(attempt, deadline_ns, missing, is_unknown=False)
            attempt += 1
        return replica

    def local_replica(self, group: GroupId) -> Replica:
        """Return this node's replica of a group.

        Raises:
            NotFound: there is no such group.
            NotHosted: the group's replicas are on other nodes.
        """
        replica = self._node.replicas.get(group)
        if replica is None:
            raise self._missing_replica_error(group)
        return replica

    def leader_and_applied_index(self, group: GroupId) -> tuple[NodeId | None, Index]:
        """Return a group's leader, if this node knows it, and this node's applied index for the group."""
        replica = self._node.replicas.get(group)
        if replica is None:
            return self._leaders.best_guess(group), Index(0)
        return replica.core.leader, replica.machine.applied_index

    def write_window_factor(self, group: GroupId) -> int:
        """Return by how much to multiply a window of writes to a group. It is 1 if they need not leave this region."""
        trips, replica = self._node.round_trips, self._node.replicas.get(group)
        if not trips.remote:
            return 1
        voters = self._hosts(group) if replica is None else replica.core.configuration.voters
        # The distance from here to a quorum stands in for the leader's, which this node does not know.
        return window_factor(trips.across_regions_ns(self._leaders.best_guess(group)) + trips.to_quorum_ns(voters))

    def known_applied_index(self, group: GroupId) -> Index:
        """Return an index that is known to be applied in a group, or 0 if nothing is known.

        It comes from the local replica, or else from the reports of other nodes, so it may be slightly stale.
        """
        replica = self._node.replicas.get(group)
        if replica is not None:
            return replica.machine.applied_index
        applied_indexes = [self._node.staleness.applied_index(host, group) for host in self._hosts(group)]
        return max(filter(None, applied_indexes), default=Index(0))

    def _hosts(self, group: GroupId) -> tuple[NodeId, ...]:
        record = self._directory.group_record(group)
        return () if record is None else record.replicas

    def _missing_replica_error(self, group: GroupId) -> RaftdocError:
        hosts = self._hosts(group)
        return NotHosted(group, hosts) if hosts else self._directory.not_found_error(group)

    def check_catalog_disk_space(self) -> None:
        """Raise Unavailable if a full disk keeps this node's catalog from catching up.

        This node may have missed a drop, a rename or an access change. In that case no leader serves it until its disk
        has free space.
        """
        if error := self._node.staleness.disk_full_error(self._node.replicas[CATALOG_GROUP]):
            raise error

    def _update_leader_hint(self, group: GroupId, error: RaftdocError) -> None:
        """Update the leader hint of a group from the error of a failed attempt."""
        if isinstance(error, Locked):
            return
        if isinstance(error, NotLeader) and error.leader is not None:
            self._leaders.record_hint(group, error.leader)
        else:
            self._leaders.clear_hint(group)

    def _attempt(
        self, group: GroupId, command: bytes, deadline_ns: int, waiter: ProposalWaiter, request: Request | None
    ) -> None:
        if request is not None:
            if self._node.is_read_only and not request.is_check_only:
                raise AccessDenied("the folder is open read-only")
            self._callers.check_rights_unchanged(request)
            if request.bound_to is not None or request.layout is not None:
                self._directory.check_target(request, "" if request.bound_to is None else request.bound_to.name, group)
            command = _add_fences(request, group, command)
        if group in self._authors.groups:
            command = self._authors.attach(group, command, request)
        if group in self._directory.archived and (key := request_of(command)) is not None:
            primary, layout, end = self._directory.archived[group]
            command = look_up_archived_outcome(layout, group, *key[:2])
            group, waiter = primary, _ArchiveWaiter(waiter, end)
        span, ticket = (None, "") if request is None else (request.span, request.hold_ticket)
        waiter = waiter if span is None else TracedWaiter(waiter, span, group)
        proposal = Proposal(command, waiter, deadline_ns, ticket, request)
        replica = self._node.replicas.get(group)
        if replica is None:
            self._node.forward(self._guess_leader(group), group, proposal)
            return
        if replica.is_leader:
            self._node.propose(replica, proposal)
            return
        leader = replica.core.leader
        if leader is None and not self._directory.is_serving(replica):
            # No leader has contacted this new replica yet, but other nodes may have reported one.
            leader = self._leaders.best_guess(group)
        if leader is None:
            raise NoLeader(f"group {group} has no leader now", retry_after_ms=500)
        self._node.forward(leader, group, proposal)

    def _guess_leader(self, group: GroupId) -> NodeId:
        """Guess the leader of a group without a local replica.

        If the guess is wrong, that node names the real leader.
        """
        hosts = self._hosts(group)
        if not hosts:
            raise self._directory.not_found_error(group)
        return self._leaders.best_guess(group) or hosts[int(self._random.random() * len(hosts))]

    async def back_off(self, attempt: int, deadline_ns: int, last: RaftdocError, *, is_unknown: bool = False) -> None:
        """Sleep before the next attempt, with exponential backoff and full jitter.

        Raises:
            DeadlineExceeded: the next attempt would come too late.
        """
        delay_s_max = exponential_backoff(BACKOFF_S_MIN, attempt, bound=BACKOFF_S_MAX)
        delay_s = self._random.uniform(BACKOFF_S_MIN, delay_s_max)
        if self._node.clock.now_ns() + int(delay_s * NS_PER_S) >= deadline_ns:
            outcome = "unknown" if is_unknown else last.outcome
            raise DeadlineExceeded(
                f"the deadline passed; the last attempt failed with: {last.detail}", outcome=outcome
            ) from last
        await asyncio.sleep(delay_s)
