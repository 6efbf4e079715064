"""Handles commitTransaction and abortTransaction, even on a node that does not have the transaction."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import can_see
from raftdoc.database.database import Database
from raftdoc.database.interactive.aborts import NoSuchTransaction, TransactionAborted, WriteConflict
from raftdoc.database.interactive.transaction import (
    LIFETIME_PER_STEP_MS,
    LIFETIME_S_MAX,
    STATEMENT_TIMES_MAX,
    no_such_transaction_error,
)
from raftdoc.database.statements.commits import KeyScope, TransactionWrite
from raftdoc.database.waits.turns import TURN_DOCUMENTS_MAX
from raftdoc.database.waits.writers import build_session_ticket
from raftdoc.errors import (
    Conflict,
    DeadlineExceeded,
    InvalidQuery,
    InvalidRequest,
    KeyExpired,
    KeyReused,
    LimitReached,
    NotFound,
    OutcomeUnknown,
    RaftdocError,
    SchemaViolation,
    TooLarge,
    TransactionConflict,
)
from raftdoc.gateway.protocol.failures import TRANSACTION_COMMITTED, CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import CommandSpec, MongoCommand
from raftdoc.gateway.request.databases import ensure_ordered_collection, is_ordered_by_default
from raftdoc.gateway.request.retries import RETENTION_MS, encode_session, next_idempotency_key
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.gateway.transactions.open_transactions import OpenTransaction, TransactionRegistry
from raftdoc.limits import NS_PER_MS
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.fast_path import maybe_await
from raftdoc.routing.fingerprints import Fingerprint
from raftdoc.routing.requests import Request
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.outcome import Idempotency
from raftdoc.statemachine.transactions.transaction_limits import LARGE_LIMITS

COMMIT_PAYLOAD: Final = b"commit"
FENCE_PAYLOAD: Final = b"burn"
"""The two payloads that a commit's idempotency key can be used with.

`COMMIT_PAYLOAD` is the commit itself. `FENCE_PAYLOAD` is the empty transaction that fences off a lost commit.
"""
BLOCKING_OWNER: Final = "nobody"
"""The owner that prevents every node from starting the transaction."""
ASSIGNMENT_RETENTION_MS: Final = (
    2 * LIFETIME_S_MAX * 1000 + (LARGE_LIMITS.write_count + LARGE_LIMITS.check_count) * LIFETIME_PER_STEP_MS
)
"""How long an assignment is retained. This exceeds the time for which a node keeps a transaction open."""
STEPS_PER_MS: Final = 2
"""The timeout of a commit grows by a millisecond for this many checks and writes."""
RECOVERY_TOKEN_FIELD: Final = "recoveryToken"
CONCURRENT_LOOKUPS_MAX: Final = 64
"""How many databases are queried concurrently about a commit."""


class CommitCommands:
    def __init__(self, database: Database, settings: GatewaySettings, transactions: TransactionRegistry) -> None:
        self._database = database
        self._settings = settings
        self._transactions = transactions

    def command_specs(self) -> Mapping[str, CommandSpec]:
        fields = frozenset({RECOVERY_TOKEN_FIELD})
        return {
            "commitTransaction": CommandSpec(self.commit, fields, does=(Verb.WRITE,)),
            "abortTransaction": CommandSpec(self.abort, fields),
        }

    async def assign_transaction(self, command: MongoCommand, transaction: OpenTransaction) -> None:
        """Record in the database that this node owns a transaction, if the driver might also start it on another node.

        Safety: otherwise two nodes could each buffer and acknowledge some of the writes. The commit would reach only
        one node, and silently lose the other node's writes. The record costs one log entry, so it is skipped for
        drivers that start a transaction only once.

        Raises:
            NoSuchTransaction: another node owns the transaction, so neither node can commit it now.
        """
        if transaction.is_assigned or not command.session.driver.begins_several_times:
            return
        request, database = command.build_step_request(), transaction.database
        if not can_see(request, database):
            # A bulkWrite's privileges are checked later. A caller without access must not write an assignment to this
            # database.
            return
        owner = f"{self._database.node}:{transaction.started_ns}"
        try:
            await self._record_assignment(request, database, transaction.key, owner)
        except NotFound as error:
            raise WriteConflict(error.detail) from None
        except KeyReused:
            await self._confirm_or_fence(command, transaction.recovery_token, transaction.key)
            detail = (
                "the first commands of the transaction have reached two nodes: name the nodes in the URI instead of a "
                "load balancer, or let the first command return before the next one is sent"
            )
            if command.session.driver.forgets_saves:
                detail = (
                    "begin the transaction again. If the last commit of this session was refused, this version of "
                    f"Mongoose needs this error to save its documents again. Otherwise {detail}"
                )
            raise NoSuchTransaction(detail) from None
        transaction.is_assigned = True

    async def _record_assignment(self, request: Request, database: str, key: str, owner: str) -> None:
        """Record `owner` as the owner of the transaction with this key.

        Raises:
            KeyReused: the transaction already has another owner.
        """
        fingerprint = Fingerprint([owner.encode()], request.caller)
        own = Idempotency(f"{key}:node", fingerprint.digest(), ASSIGNMENT_RETENTION_MS, owner=request.key_owner)
        await self._consume_key(request._replace(idempotency=own), database, "one_shard")

    async def commit(self, command: MongoCommand) -> Body:
        try:
            return await self._commit_or_recover(command)
        except DeadlineExceeded as error:
            if "maxTimeMS" in command.body:
                raise
            # The client set no timeout. OutcomeUnknown makes its driver retry the commit to learn the outcome.
            raise OutcomeUnknown(error.detail) from None

    async def _commit_or_recover(self, command: MongoCommand) -> Body:
        transaction = self._transactions.find(command)
        token = command.body.get(RECOVERY_TOKEN_FIELD) if transaction is None else transaction.recovery_token
        try:
            if transaction is None:
                return await self._recover_outcome(command, token)
            return await self._commit_local(command, transaction)
        except TransactionAborted:
            if command.session.driver.forgets_saves:
                await self._block_next_transaction(command, token)
            raise
        finally:
            self._transactions.release_holds(command)

    async def _block_next_transaction(self, command: MongoCommand, token: object) -> None:
        """Assign the session's next transaction to no node, so that its first command fails on every node.

        Safety: see `DriverQuirks.forgets_saves`. When such a driver retries the transaction callback after a failed
        commit, it would commit only some of the writes. These applications work on MongoDB, because it reports
        conflicts inside the callback, not at the commit.
        """
        key = next_idempotency_key(command)
        if key is None:
            return

        async def block_in_database(name: str) -> None:
            # There is nothing to block if the database is gone, or if the next transaction has already started.
            with suppress(NotFound, KeyReused, KeyExpired):
                await self._record_assignment(self._build_short_request(command), name, key, BLOCKING_OWNER)

        # The retry will go to whichever database has this name by then, so assign by name, not by group.
        name, group = _parse_recovery_token(token)
        if group is None:
            names = [record.name for record in await self._find_candidate_databases(command, None)]
        else:
            names = [name] if can_see(command.request, name) else []
        for start in range(0, len(names), CONCURRENT_LOOKUPS_MAX):
            await fan_out(map(block_in_database, names[start : start + CONCURRENT_LOOKUPS_MAX]))

    async def _commit_local(self, command: MongoCommand, transaction: OpenTransaction) -> Body:
        """Commit a transaction that is open on this node."""
        command.request = command.request._replace(label=transaction.label) if transaction.label else command.request
        # Safety: a retry keeps the rights of the first attempt, which may have been applied.
        if command.request.caller and not transaction.is_sealed and (bound := self._database.lookups.bind(command)):
            await bound
        transaction.check_not_failed()
        try:
            transaction.check_same_rights(command)
        except WriteConflict:
            self._transactions.abort(command)
            raise
        is_retry, transaction.is_sealed = transaction.is_sealed, True
        if command.orders_new_collections and not is_retry:
            self._defer_ordered_collections(command, transaction)
        await self._run_deferred_schema_changes(command, transaction)
        if transaction.is_over:
            # Creating the collections took so long that the transaction expired and its writes were discarded.
            raise no_such_transaction_error(transaction.key)
        phase = transaction.read_phase
        has_read_one_state = transaction.moment_count <= 1 or (phase is not None and phase.snapshot)
        if transaction.is_committed or (has_read_one_state and not transaction.writes):
            self._transactions.mark_committed(transaction)
            return {"ok": 1.0}
        request = self._build_short_request(command, more_ms=transaction.step_count // STEPS_PER_MS)
        request = request._replace(
            idempotency=_build_idempotency(transaction.key, COMMIT_PAYLOAD, request), is_key_fresh=True
        )
        try:
            await self._commit(request, transaction, transaction.writes)
        except KeyReused:
            # The client retried the commit on another node, which did not know the transaction and fenced it off.
            # Safety: that fence may be incomplete, or an earlier attempt may have committed in another group.
            if not await self._confirm_or_fence(command, transaction.recovery_token, transaction.key):
                self._transactions.abort(command)
                raise no_such_transaction_error(transaction.key) from None
        except (TooLarge, LimitReached):
            # A retry would fail in the same way.
            self._transactions.abort(command)
            raise
        except (Conflict, InvalidRequest, NotFound, KeyExpired) as error:
            self._transactions.abort(command)
            # Safety: an earlier attempt may have committed. The request can be rejected before its idempotency key is
            # looked up, for example if the database has been renamed.
            is_in_doubt = is_retry or error.outcome != "not_applied"
            if is_in_doubt and await self._confirm_or_fence(command, transaction.recovery_token, transaction.key):
                return {"ok": 1.0}
            if isinstance(error, InvalidQuery) and (error.pointer or "").startswith(("/checks/", "/filter")):
                # A check can exceed the size limit even though its query's filter did not. A retry would fail in the
                # same way.
                detail = f"the commit cannot check a filter of the transaction: {error.detail}"
                raise InvalidQuery(detail, pointer="", mongo_code=error.mongo_code) from None
            if isinstance(error, SchemaViolation) and len(transaction.times_ms) == STATEMENT_TIMES_MAX:
                # Don't report this schema violation as a retryable conflict. The transaction remembers only the last
                # STATEMENT_TIMES_MAX values of `$$NOW` that its statements used, and that list is full. If the
                # validator needed an earlier value, every retry would fail too.
                raise
            # Every write was valid when it was buffered, so this is a conflict with another client.
            transaction.shared.change_logs.pop(transaction.database, None)
            raise WriteConflict(error.detail) from None
        self._transactions.mark_committed(transaction)
        return {"ok": 1.0}

    async def fail_transaction(self, command: MongoCommand, transaction: OpenTransaction, failure: str) -> None:
        """Fail a transaction with a non-retryable error, after checking that its reads are still valid.

        Raises:
            WriteConflict: the reads are no longer valid, so the driver should retry the transaction.
        """
        # An error in a frozen snapshot is consistent with all earlier reads.
        is_frozen = transaction.snapshot or (transaction.read_phase and transaction.read_phase.is_frozen)
        if transaction.reads and not is_frozen:
            try:
                await self._commit(command.build_step_request(), transaction, [])
            except TransactionConflict as error:
                self._transactions.abort(command)
                raise WriteConflict(error.detail) from None
            except RaftdocError:
                # The reads cannot be validated, so report the original error.
                pass
        self._transactions.fail(command, failure)

    async def _commit(self, request: Request, transaction: OpenTransaction, writes: Sequence[TransactionWrite]) -> None:
        request = request._replace(bound_to=transaction.record, write_times_ms=transaction.times_ms)
        session, bytes_max = encode_session(transaction.key), self._settings.document_bytes_max
        checked = transaction.checks
        if writes or transaction.lost is not None:
            request = request._replace(hold_ticket=build_session_ticket(transaction.session, transaction.number))
        try:
            await self._database.commit_transaction(
                request, transaction.database, checked, writes, bytes_max=bytes_max, session=session
            )
        except TransactionConflict as conflict:
            transaction.failed_checks = [checked[position] for position, _ in conflict.failed[:TURN_DOCUMENTS_MAX]]
            raise

    async def _consume_key(self, request: Request, database: str, scope: KeyScope) -> None:
        """Use up the request's idempotency key with an empty commit. Raise KeyReused if another request has used it."""
        bytes_max = self._settings.document_bytes_max
        await self._database.commit_transaction(request, database, (), (), bytes_max=bytes_max, key_scope=scope)

    def _defer_ordered_collections(self, command: MongoCommand, transaction: OpenTransaction) -> None:
        """Have the commit create the missing collections with an insertion order, after those created explicitly."""
        for name, written in transaction.written.items():
            # The collection exists if one of the written documents was stored in it.
            if is_ordered_by_default(command, name) and all(each.stored is None for each in written.documents.values()):
                transaction.made.append((self._create_ordered_collection, {"create": name}))

    async def _create_ordered_collection(self, command: MongoCommand) -> Body:
        await ensure_ordered_collection(self._database, command.request, command.database, command.body["create"])
        return {"ok": 1.0}

    async def _run_deferred_schema_changes(self, command: MongoCommand, transaction: OpenTransaction) -> None:
        """Create the transaction's collections and indexes, before its documents are written."""
        # Read `made` anew each time: it is replaced with an empty list if the transaction expires during a command.
        while made := transaction.made:
            handle, body = made[0]
            making = command.with_body(body).with_database(transaction.database)
            making = making.with_request(command.build_step_request()._replace(bound_to=transaction.record))
            try:
                await maybe_await(handle(making))
            except RaftdocError as error:
                if not error.retryable:
                    self._transactions.abort(command)
                if error.code == "database_not_found":
                    raise WriteConflict(error.detail) from None
                raise
            del made[0]

    async def abort(self, command: MongoCommand) -> Body:
        """Make sure that a transaction never commits, even if a commit of it is still in flight.

        Raises:
            CommandRefused: the transaction was committed.
            NoSuchTransaction: the transaction is unknown to this node.
        """
        transaction = self._transactions.find(command)
        if transaction is None:
            raise no_such_transaction_error(command.idempotency_key or "")
        if transaction.is_committed or (
            transaction.is_sealed and await self._confirm_or_fence(command, transaction.recovery_token, transaction.key)
        ):
            raise CommandRefused("the transaction has been committed", TRANSACTION_COMMITTED)
        self._transactions.abort(command)
        return {"ok": 1.0}

    async def _find_candidate_databases(self, command: MongoCommand, token: object) -> list[DatabaseRecord]:
        """Return the databases that may have applied a commit, under their current names.

        Drivers send the recovery token only to a router. In replica set mode there is no token, so every database is a
        candidate.

        Raises:
            AccessDenied: the user has lost access to the database since the commit. Raising `no_such_transaction_error`
                instead would wrongly say that the commit was not applied.
        """
        (name, group), caller = _parse_recovery_token(token), command.request.caller
        named = self._database.record_of(name)
        if named is not None and named.group == group:
            records = [named]
        else:
            records = await self._database.list_records(self._build_short_request(command))
            records = [record for record in records if group is None or record.group == group]
        if caller is None:
            return records
        seen = [record for record in records if caller.rights.can_see(record.name)]
        # The error must not reveal whether a database exists under a name that the user may not see.
        if group is not None and not seen and (records or not caller.rights.can_see(name)):
            raise caller.rights.missing_right_error(Verb.WRITE, name)
        return seen

    async def _recover_outcome(self, command: MongoCommand, token: object) -> Body:
        """Report the outcome of a commit whose transaction is not open on this node."""
        key = command.idempotency_key
        if key is None or not await self._confirm_or_fence(command, token, key):
            raise no_such_transaction_error(key or "")
        return {"ok": 1.0}

    async def _confirm_or_fence(self, command: MongoCommand, token: object, key: str) -> bool:
        """Return whether a commit was applied. If it was not, fence it off so that it never will be."""
        records = await self._find_candidate_databases(command, token)
        silences: list[RaftdocError] = []

        async def check_database(record: DatabaseRecord) -> bool:
            try:
                return await self._confirm_or_fence_in(command, record, key)
            except RaftdocError as error:
                if not error.retryable:
                    raise
                # An unreachable database does not matter if another database has applied the commit.
                silences.append(error)
                return False

        for start in range(0, len(records), CONCURRENT_LOOKUPS_MAX):
            if any(await fan_out(map(check_database, records[start : start + CONCURRENT_LOOKUPS_MAX]))):
                return True
        if silences:
            raise silences[0]
        return False

    async def _confirm_or_fence_in(self, command: MongoCommand, record: DatabaseRecord, key: str) -> bool:
        """Return whether one database has applied a commit. If it has not, fence the commit off.

        This uses the commit's idempotency key in every group that could decide it. If the key was already used, the
        commit's outcome is decided. Otherwise the key is now taken, and the commit can never be applied.

        Raises:
            OutcomeUnknown: the database has just been dropped or renamed. The driver's retry may find it under its new
                name.
        """
        request = self._build_short_request(command, record)
        fence = _build_idempotency(key, FENCE_PAYLOAD, request)
        try:
            await self._consume_key(request._replace(idempotency=fence), record.name, "all_groups")
        except NotFound as error:
            raise OutcomeUnknown(error.detail) from None
        except KeyReused:
            try:
                request_status = await self._database.get_request_status(
                    self._build_short_request(command, record), record.name, key
                )
                request_status.check_not_discarded()
                return request_status.outcome.is_ok and request_status.fingerprint != fence.fingerprint
            except NotFound as error:
                # If the request is not found, the key was used by another user.
                if error.what != "request":
                    raise OutcomeUnknown(error.detail) from None
        return False

    def _build_short_request(
        self, command: MongoCommand, bound_to: DatabaseRecord | None = None, *, more_ms: int = 0
    ) -> Request:
        """Return a request with the timeout of a single write, so that the driver has time to try another node."""
        end_ns = self._database.now_ns() + (self._settings.request_timeout_ms + more_ms) * NS_PER_MS
        deadline_ns = min(command.request.deadline_ns, end_ns)
        return command.build_step_request()._replace(bound_to=bound_to, deadline_ns=deadline_ns)


def _parse_recovery_token(token: object) -> tuple[str, int | None]:
    """Return the database name and the primary shard in a `OpenTransaction.recovery_token`.

    Return ("", None) for any other value.
    """
    match token:
        case {"database": str(name), "group": int(group)}:
            return name, group
    return "", None


def _build_idempotency(key: str, what: bytes, request: Request) -> Idempotency:
    return Idempotency(key, Fingerprint([what], request.caller).digest(), RETENTION_MS, owner=request.key_owner)
