"""Runs the commands of a transaction one at a time. The first one begins the transaction, and a failure aborts it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from functools import partial
from typing import Final

from raftdoc.auth.permissions import can_see
from raftdoc.database.database import Database
from raftdoc.database.interactive.aborts import WriteConflict
from raftdoc.database.interactive.runs import bind_database, record_failure, take_snapshot, take_turn
from raftdoc.database.interactive.write_conflicts import check_conflicts
from raftdoc.errors import (
    Cancelled,
    DeadlineExceeded,
    NotFound,
    RaftdocError,
)
from raftdoc.errors.mongo_codes import INVALID_OPTIONS
from raftdoc.gateway.admission import CommandAdmission
from raftdoc.gateway.commands.bulk_writes import namespaces_of
from raftdoc.gateway.commands.commits import RECOVERY_TOKEN_FIELD, CommitCommands
from raftdoc.gateway.protocol.failures import (
    NOT_SUPPORTED_IN_TRANSACTION,
    CommandRefused,
    is_transient,
)
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.reads.snapshot_sessions import SnapshotSessions
from raftdoc.gateway.request.command import (
    CommandResult,
    CommandSpec,
    MongoCommand,
)
from raftdoc.gateway.request.databases import write_creating_database
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.gateway.transactions.open_transactions import OpenTransaction, TransactionRegistry
from raftdoc.limits import LABEL_CHARACTERS_MAX, NS_PER_S
from raftdoc.query.pipeline_specs import has_write_stage
from raftdoc.routing.cancellation import CANCELLED_MESSAGE
from raftdoc.routing.fast_path import maybe_await, start_eagerly
from raftdoc.transport.tasks import ensure_task

TRANSACTION_COMMANDS: Final = frozenset(
    {
        "create",
        "createIndexes",
        "bulkWrite",
        "insert",
        "update",
        "delete",
        "findAndModify",
        "findandmodify",
        "find",
        "aggregate",
        "count",
        "distinct",
        "getMore",
        "killCursors",
    }
)
TRANSACTION_END_COMMANDS: Final = frozenset({"commitTransaction", "abortTransaction"})


class TransactionRunner:
    def __init__(
        self,
        database: Database,
        settings: GatewaySettings,
        admission: CommandAdmission,
        transactions: TransactionRegistry,
        commits: CommitCommands,
        snapshots: SnapshotSessions,
    ) -> None:
        self._database = database
        self._database_rates = database.traffic.database_rates
        self._has_snapshot_isolation = settings.mongo_isolation == "snapshot"
        self._admission = admission
        self._transactions = transactions
        self._commits = commits
        self._snapshots = snapshots

    async def end_transaction(self, command: MongoCommand, row: CommandSpec) -> Body:
        """Run a commit or an abort after the earlier commands of its transaction."""
        transaction = self._transactions.find(command)
        if transaction is None:
            return await maybe_await(row.handle(command))
        await self._acquire_command_lock(command, transaction)
        reads, writes = transaction.reads, transaction.writes
        try:
            return await maybe_await(row.handle(command))
        except RaftdocError as error:
            record_failure(self._database, transaction, error, reads, writes)
            raise
        finally:
            transaction.command_lock.release()

    def _acquire_command_lock(self, command: MongoCommand, transaction: OpenTransaction) -> Awaitable[object]:
        """Acquire the lock that makes a transaction's commands run one at a time. The caller must release it."""
        if transaction.command_lock.locked() or transaction.waiting_count:
            return self._wait_for_command_lock(command, transaction)
        return transaction.command_lock.acquire()

    async def _wait_for_command_lock(self, command: MongoCommand, transaction: OpenTransaction) -> None:
        """Acquire a contended lock.

        Raises:
            DeadlineExceeded: the wait timed out. This aborts the transaction, unless the command is its commit.
        """
        left_s = (command.request.deadline_ns - self._database.now_ns()) / NS_PER_S
        transaction.waiting_count += 1
        try:
            await ensure_task()
            async with asyncio.timeout(left_s):
                await transaction.command_lock.acquire()
        except TimeoutError:
            is_commit = command.name == "commitTransaction"
            if not is_commit:
                # Safety: the transaction must not commit without this command.
                self._transactions.abort(command)
            detail = "the deadline passed while an earlier command of the transaction was running"
            raise DeadlineExceeded(detail, outcome="unknown" if is_commit else "not_applied") from None
        finally:
            transaction.waiting_count -= 1

    def start_statement(self, command: MongoCommand, row: CommandSpec) -> CommandResult:
        return start_eagerly(self._run_statement(command, row))

    async def _run_statement(self, command: MongoCommand, row: CommandSpec) -> Body:
        """Run a command in a transaction. Cancelling it aborts the transaction, unless the commit has started.

        The command gets its own task only if it has to wait: see `routing.fast_path`.

        Raises:
            Cancelled: the command was cancelled. This error is raised in place of a successful response, and also in
                place of a transient error, which would make the driver retry the transaction.
        """
        transaction = None
        try:
            if command.name not in TRANSACTION_COMMANDS:
                detail = f"Cannot run '{command.name}' in a multi-document transaction."
                raise CommandRefused(detail, NOT_SUPPORTED_IN_TRANSACTION)
            # Look up the transaction before any `await`, because its next command may already have arrived.
            transaction = self._transactions.get_or_begin(command, database_of(command))
            await self._acquire_command_lock(command, transaction)
            try:
                # One of the earlier commands may have ended the transaction.
                transaction.check_open()
                reads, writes = transaction.reads, transaction.writes
                try:
                    answer = await self._run_or_abort(command, row, transaction)
                except RaftdocError as error:
                    record_failure(self._database, transaction, error, reads, writes)
                    raise
            finally:
                transaction.command_lock.release()
        except RaftdocError as error:
            # Only the response of a task can redirect the driver.
            await ensure_task()
            if is_transient(error) and command.request.is_cancelled:
                raise Cancelled(CANCELLED_MESSAGE) from None
            raise
        finally:
            if command.request.is_cancelled and transaction is not None and not transaction.is_sealed:
                self._transactions.fail(command, CANCELLED_MESSAGE)
        command.request.check_not_cancelled()
        return {**answer, RECOVERY_TOKEN_FIELD: transaction.recovery_token}

    async def _run_or_abort(self, command: MongoCommand, row: CommandSpec, transaction: OpenTransaction) -> Body:
        """Run a command, and abort its transaction if it fails.

        If the transaction's reads are stale, the error is reported as a write conflict instead.
        """
        try:
            caller = command.request.caller
            if (self._database_rates or (caller and caller.quota)) and not self._admission.try_admit(command):
                await self._admission.wait_for_admission(command)
                self._admission.check_rights(command, row)
                transaction.check_open()
            transaction.is_snapshot_unused = False
            await self._join_transaction(command, transaction)
            if command.name == "getMore":
                # Move to an asyncio task now, because that move may suspend the coroutine. Later would be too late:
                # `getMore` must not suspend between checking that its cursor is idle and starting the batch.
                await ensure_task()
            answer = self._admission.handle_when_admitted(command, row)
            if not isinstance(answer, dict):
                answer = await answer
            if transaction.unchecked is not None:
                await check_conflicts(self._database, transaction, command.request)
            # If the transaction ended in the meantime, the command may not have seen the transaction's writes.
            transaction.check_open()
        except RaftdocError as error:
            if command.request.is_cancelled:
                self._transactions.fail(command, CANCELLED_MESSAGE)
            elif is_transient(error):
                self._transactions.abort(command)
            else:
                await self._commits.fail_transaction(command, transaction, error.detail)
            raise
        if "writeErrors" in answer:
            await self._commits.fail_transaction(command, transaction, answer["writeErrors"][0]["errmsg"])
        elif answer.get("nErrors"):
            await self._commits.fail_transaction(command, transaction, "a write of a bulk could not be done")
        return answer

    async def _join_transaction(self, command: MongoCommand, transaction: OpenTransaction) -> None:
        """Check that a command is allowed in its transaction. The first command also prepares the database.

        Raises:
            CommandRefused: the command names another database or an invalid collection, or its pipeline writes.
        """
        is_first = command.body.get("startTransaction")
        if command.name == "killCursors" and not is_first:
            # Drivers send this automatically, for any cursor of the session. It must not abort the transaction.
            return
        database, collection = _namespace_of(command)
        transaction.check_database(database)
        if command.request.caller is not None and (binding := self._database.lookups.bind(command)):
            await binding
            transaction.check_open()
        if is_first:
            await self._begin_transaction(command, transaction, collection)
        transaction.check_same_rights(command)
        if "pipeline" in command.body and has_write_stage(command.body["pipeline"]):
            raise CommandRefused(
                "$out and $merge cannot be in a multi-document transaction.", NOT_SUPPORTED_IN_TRANSACTION
            )

    async def _begin_transaction(self, command: MongoCommand, transaction: OpenTransaction, collection: str) -> None:
        """Set up a transaction for a command that has `startTransaction`. A driver may send several such commands.

        Raises:
            CommandRefused: a serializable transaction has `atClusterTime`.
            TransactionAborted: the database has just been dropped or renamed, or another node has the transaction.
        """
        database, name = self._database, transaction.database
        transaction.caller = transaction.caller or command.request.caller
        if command.request.label != command.session.application:
            transaction.label = command.request.label[:LABEL_CHARACTERS_MAX]
        try:
            await take_turn(database, transaction, command.request)
        finally:
            if transaction.lost is not None and command.session.is_gone:
                transaction.stop_writing()
        command.request.slot.continues_transaction = transaction.lost is not None
        bind = partial(bind_database, database, transaction, command.request, collection)
        barriers = await write_creating_database(database, command, bind, name=name)
        command.request = command.request._replace(barriers=barriers)
        await self._commits.assign_transaction(command, transaction)
        if transaction.snapshot is not None:
            return
        concern, at = command.body.get("readConcern") or {}, None
        has_time = concern.get("atClusterTime") is not None
        if concern.get("level") == "linearizable" or not self._has_snapshot_isolation or transaction.reads:
            if has_time:
                raise CommandRefused("a serializable transaction cannot have atClusterTime", INVALID_OPTIONS)
            return
        try:
            if has_time and can_see(command.request, name):
                at = (await self._snapshots.resolve_snapshot(command, name)).indexes
            await take_snapshot(database, transaction, command.request, at)
        except NotFound as error:
            raise WriteConflict(error.detail) from None


def database_of(command: MongoCommand) -> str:
    """Return the database of a command in a transaction, even if the command's names are invalid."""
    if "nsInfo" in command.body:
        with suppress(CommandRefused):
            return _namespace_of(command)[0]
    return command.database


def _namespace_of(command: MongoCommand) -> tuple[str, str]:
    """Return the database of a command in a transaction, and a collection that it uses."""
    if "nsInfo" in command.body:
        return next(iter(namespaces_of(command)), (command.database, ""))
    return command.database, command.collection_name("collection" if command.name == "getMore" else "")
