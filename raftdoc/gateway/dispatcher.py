"""Turns a message into its response: looks up the command, checks the caller and the fields, and runs the handler."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random
from typing import Final

from raftdoc.access.grants import SCHEMA_PARTS, Verb
from raftdoc.auth.audit import AuditLog
from raftdoc.auth.permissions import can_see
from raftdoc.database.database import Database
from raftdoc.database.interactive.aborts import WriteConflict
from raftdoc.database.interactive.runs import bind_database, record_failure, take_snapshot, take_turn
from raftdoc.database.interactive.write_conflicts import check_conflicts
from raftdoc.errors import (
    AccessDenied,
    Cancelled,
    DeadlineExceeded,
    LoginRequired,
    NotFound,
    RaftdocError,
    StalenessNotMet,
)
from raftdoc.errors.mongo_codes import BAD_VALUE, INVALID_OPTIONS
from raftdoc.gateway.accounts.roles import RoleCommands
from raftdoc.gateway.accounts.unenforced import UnenforcedUsers
from raftdoc.gateway.accounts.users import UserCommands
from raftdoc.gateway.change_streams.cluster import is_cluster_stream
from raftdoc.gateway.commands.buckets import BucketCommands, targets_bucket_collection
from raftdoc.gateway.commands.bulk_writes import BulkWriteCommands, namespaces_of
from raftdoc.gateway.commands.catalog import CatalogCommands
from raftdoc.gateway.commands.collections import CollectionCommands
from raftdoc.gateway.commands.commits import RECOVERY_TOKEN_FIELD, CommitCommands
from raftdoc.gateway.commands.computed_collections import ClusterCollectionReads, ComputedCollectionReads
from raftdoc.gateway.commands.explains import ExplainCommands, rewrite_as_explain
from raftdoc.gateway.commands.greetings import HandshakeCommands
from raftdoc.gateway.commands.indexes import IndexCommands
from raftdoc.gateway.commands.logins import LoginCommands
from raftdoc.gateway.commands.maintenance import MaintenanceCommands
from raftdoc.gateway.commands.moves import CollectionMover
from raftdoc.gateway.commands.operations import CurrentOpCommands, is_current_op_pipeline
from raftdoc.gateway.commands.reads import ReadCommands
from raftdoc.gateway.commands.replica_sets import ReplicaSetCommands
from raftdoc.gateway.commands.search_indexes import SearchIndexCommands
from raftdoc.gateway.commands.server_info import ServerInfoCommands
from raftdoc.gateway.commands.sessions import SessionCommands
from raftdoc.gateway.commands.sharding import ShardingCommands
from raftdoc.gateway.commands.writes import WriteCommands
from raftdoc.gateway.monitoring.profiler import Profiler, targets_profiler
from raftdoc.gateway.monitoring.server_status import ServerStatusCommands
from raftdoc.gateway.monitoring.spans import start_command_span
from raftdoc.gateway.monitoring.usage import CommandUsageStats
from raftdoc.gateway.options.field_types import is_true
from raftdoc.gateway.options.ignored import ignored_options_for
from raftdoc.gateway.options.read_preferences import accepts_stale_read, max_staleness_ms_of
from raftdoc.gateway.options.unsupported import COMMAND_ALTERNATIVES
from raftdoc.gateway.protocol.failures import (
    COMMAND_NOT_FOUND,
    NOT_SUPPORTED_IN_TRANSACTION,
    UNAUTHORIZED,
    UNSATISFIABLE_WRITE_CONCERN,
    CommandRefused,
    code_name_of,
    is_transient,
    mongo_code_of,
)
from raftdoc.gateway.protocol.framing import PATH_CONFLICT_PREFIX, Body, WireMessage
from raftdoc.gateway.quotas import try_admit, wait_for_admission
from raftdoc.gateway.reads.cursors import CursorRegistry
from raftdoc.gateway.reads.snapshot_sessions import SnapshotSessions
from raftdoc.gateway.request.command import (
    ADMIN_DATABASE,
    COMMON_FIELDS,
    CommandResult,
    CommandSpec,
    ConnectionSession,
    MongoCommand,
    parse_namespace,
)
from raftdoc.gateway.request.databases import write_creating_database
from raftdoc.gateway.request.operation_times import OperationTimes
from raftdoc.gateway.request.retries import check_retry_key
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.gateway.topology.sharded_cluster import SYSTEM_DATABASES, EmulatedShardedCluster
from raftdoc.gateway.transactions.open_transactions import OpenTransaction, TransactionRegistry
from raftdoc.gateway.writes.inserts import InsertRunner
from raftdoc.limits import COLLECTION_NAME_BYTES_MAX, NS_PER_S
from raftdoc.node.parser import InputParser
from raftdoc.node.tenants import MONGO_COMMAND_COST_NS, WRITE_COST_NS
from raftdoc.placement import count_distinct_nodes
from raftdoc.query.pipeline_specs import has_write_stage
from raftdoc.query.updates.tree import PATH_CONFLICT_CODE
from raftdoc.routing.cancellation import CANCELLED_MESSAGE, Cancellation
from raftdoc.routing.fast_path import maybe_await, start_eagerly
from raftdoc.transport.client_listener import NO_USERS_YET

SYSTEM_PREFIX: Final = "system."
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
TOO_FEW_NODES_ERROR: Final = {
    "code": UNSATISFIABLE_WRITE_CONCERN,
    "codeName": code_name_of(UNSATISFIABLE_WRITE_CONCERN),
    "errmsg": "Not enough data-bearing nodes",
}
ALWAYS_AUDITED_VERBS: Final = SCHEMA_PARTS | {Verb.SCHEMA, Verb.ADMIN}
MUTATING_VERBS: Final = ALWAYS_AUDITED_VERBS | {Verb.WRITE}
"""A command that has one of these verbs, and accesses no documents, is always audited."""
CANCELLABLE_WRITE_COMMANDS: Final = frozenset(
    {"bulkWrite", "insert", "update", "delete", "findAndModify", "findandmodify", "aggregate"}
)
"""The write commands that can be cancelled between their steps. Other commands are atomic or read-only."""
QUEUED_COMMANDS: Final = CANCELLABLE_WRITE_COMMANDS | {"find", "count", "distinct"}
"""The commands that begin work on documents, and so need a slot under overload."""
TRANSACTION_END_COMMANDS: Final = frozenset({"commitTransaction", "abortTransaction"})


class CommandDispatcher:
    def __init__(
        self, database: Database, settings: GatewaySettings, parser: InputParser, random: Random, audit: AuditLog | None
    ) -> None:
        self._database = database
        self._shard_count = settings.mongo_shards
        self._orders_new_collections = settings.mongo_insertion_order
        self._has_snapshot_isolation = settings.mongo_isolation == "snapshot"
        self._audit = audit
        self._database_rates = database.traffic.database_rates
        self._is_exposed = settings.is_exposed
        unenforced = UnenforcedUsers(database, settings)
        logins = LoginCommands(database.access, database.traffic, unenforced, audit)
        self.transactions = TransactionRegistry(database.now_ns)
        self.cursors = CursorRegistry(database.now_ns, random, self.transactions)
        self.times = OperationTimes(database)
        self._snapshots = SnapshotSessions(database, self.times)
        self._commits = CommitCommands(database, settings, self.transactions)
        self.usage = CommandUsageStats(database.now_ns())
        greetings = HandshakeCommands(database, settings, logins)
        self.redirect = greetings.build_failure_response
        self.profiler = Profiler(database)
        reads = ReadCommands(database, settings, self.cursors, parser, self.transactions, self.usage)
        indexes = IndexCommands(database, self.transactions, self.cursors)
        rows = {
            **greetings.command_specs(),
            **ServerInfoCommands(database, settings, lambda: self._rows).command_specs(),
            **logins.command_specs(),
            **reads.command_specs(),
            **WriteCommands(database, settings, parser, self.transactions).command_specs(),
            **BulkWriteCommands(database, settings, self.cursors, parser, self.transactions).command_specs(),
            **ExplainCommands(database, lambda name: self._rows[name].fields).command_specs(),
            **CurrentOpCommands(database).command_specs(),
            **ServerStatusCommands(database, settings, self.usage, self.cursors, self.transactions).command_specs(),
            **ReplicaSetCommands(database, settings).command_specs(),
            **self.profiler.command_specs(),
            **unenforced.command_specs(UserCommands(database, settings).command_specs()),
            **RoleCommands(database, settings).command_specs(),
            **self._commits.command_specs(),
            **SessionCommands(database, self.usage.sessions, self.transactions).command_specs(),
            **CatalogCommands(database, self.cursors).command_specs(),
            **CollectionCommands(database, self.transactions, CollectionMover(database, random, reads)).command_specs(),
            **MaintenanceCommands(database).command_specs(),
            **indexes.command_specs(),
            **ShardingCommands(database, indexes).command_specs(),
            **SearchIndexCommands(database).command_specs(),
        }
        self._rows = _add_common_fields(rows)
        self._profile_rows = _add_common_fields(
            {
                **ComputedCollectionReads(database, self.profiler.list_entries, self.cursors, parser).command_specs(),
                **self.profiler.override_command_specs(),
            }
        )
        self._cluster_reads = ClusterCollectionReads(
            database, EmulatedShardedCluster(database, settings), self.cursors, parser
        )
        self._cluster_rows = self._cluster_reads.command_specs(self._rows)
        inserts = InsertRunner(database, settings, parser, self.transactions)
        self._bucket_rows = BucketCommands(database, reads, inserts, self.cursors, parser).command_specs(self._rows)
        self._reads = frozenset(
            [name for name, row in rows.items() if MUTATING_VERBS.isdisjoint(_performed_verbs(row, {}))]
        )

    def is_read_only(self, message: WireMessage) -> bool:
        """Return whether a command is read-only, so that it can be cancelled when its client disconnects."""
        body = message.body
        return next(iter(body), "") in self._reads and not ("pipeline" in body and has_write_stage(body["pipeline"]))

    def check_anonymous_allowed(self, message: WireMessage, session: ConnectionSession) -> None:
        """Reject the result of an anonymous read if access control was enabled while the read was running.

        Raises:
            LoginRequired: this node has learned that the cluster now requires a login.
        """
        gate, command = self._database.access, session.command
        if not gate.is_open and command is not None and command.request.caller is None and self.is_read_only(message):
            gate.renew_caller(None)

    def dispatch(self, message: WireMessage, session: ConnectionSession, size: int) -> CommandResult:
        """Run a command and return its response.

        Raises:
            RaftdocError: the command failed.
        """
        if message.fault is not None:
            is_conflict = message.fault.startswith(PATH_CONFLICT_PREFIX)
            raise CommandRefused(message.fault, PATH_CONFLICT_CODE if is_conflict else BAD_VALUE)
        body = message.body
        if body.get("explain") is True and next(iter(body)) == "aggregate":
            body = rewrite_as_explain(body)
        command = MongoCommand(body, session, self._database.now_ns(), size, self._shard_count)
        command.converted, command.is_answered = message.converted, message.is_answered
        command.orders_new_collections = self._orders_new_collections
        row = self._rows.get(command.name)
        if row is None:
            instead = COMMAND_ALTERNATIVES.get(command.name)
            more = "" if instead is None else f"; {instead}"
            raise CommandRefused(f"no such command: '{command.name}'{more}", COMMAND_NOT_FOUND)
        named = body[command.name]
        is_system_collection = type(named) is str and named.startswith(SYSTEM_PREFIX)
        if is_system_collection or command.name == "profile" or command.database in SYSTEM_DATABASES:
            row = self._select_special_row(command, row)
        command.is_of_account = row.is_of_account
        if self._database.tracer is not None:
            # The heartbeats and logins of drivers do not begin traces: they would only be noise.
            start_command_span(self._database.tracer, command, may_be_root=not row.is_for_anybody)
        try:
            command.check_fields(row.fields | command.body.keys() if row.has_filter else row.fields)
        except RaftdocError:
            if command.name in TRANSACTION_END_COMMANDS:
                self.transactions.release_holds(command)
            raise
        if "txnNumber" in message.body:
            check_retry_key(command)
        if command.nodes_wanted > 1 and command.nodes_wanted > count_distinct_nodes(self._database.known_nodes()):
            return self._run_with_unmet_write_concern(command, row)
        return self._run_command(command, row)

    def _select_special_row(self, command: MongoCommand, row: CommandSpec) -> CommandSpec:
        """Return the handler for a collection that the gateway emulates, or else `row`."""
        if targets_profiler(command):
            return self._profile_rows.get(command.name, row)
        if targets_bucket_collection(command):
            return self._bucket_rows.get(command.name, row)
        is_emulated = command.database in SYSTEM_DATABASES and self._cluster_reads.is_target(command)
        return self._cluster_rows.get(command.name, row) if is_emulated else row

    def _run_command(self, command: MongoCommand, row: CommandSpec) -> CommandResult:
        if row.is_for_anybody:
            return row.handle(command)
        if self._audit is not None:
            verbs = _performed_verbs(row, command.body)
            if self._audit.should_audit(verbs, is_change=not ALWAYS_AUDITED_VERBS.isdisjoint(verbs)):
                return self._run_audited(self._audit, command, row)
        return self._run_authenticated(command, row)

    async def _run_with_unmet_write_concern(self, command: MongoCommand, row: CommandSpec) -> Body:
        """Run a command whose write concern exceeds the number of nodes.

        The command takes effect, and its response has a write concern error.
        """
        answer = await maybe_await(self._run_command(command, row))
        return {**answer, "writeConcernError": TOO_FEW_NODES_ERROR}

    def _run_authenticated(self, command: MongoCommand, row: CommandSpec) -> CommandResult:
        gate, caller = self._database.access, command.session.caller
        if (
            caller is not None
            and not gate.is_still_valid(caller, self._database.now_ns())
            and not gate.is_access_state_fresh()
        ):
            return self._run_after_access_refresh(command, row)
        return self._authorize_and_run(command, row)

    async def _run_after_access_refresh(self, command: MongoCommand, row: CommandSpec) -> Body:
        await self._database.access.refresh_access_state(command.request.deadline_ns)
        return await maybe_await(self._authorize_and_run(command, row))

    def _authorize_and_run(self, command: MongoCommand, row: CommandSpec, is_admitted: bool = False) -> CommandResult:
        command.session.command = command
        if command.name in CANCELLABLE_WRITE_COMMANDS:
            command.request = command.request._replace(cancellation=Cancellation())
        self._check_rights(command, row)
        caller, rates = command.request.caller, self._database_rates
        if (rates and (command.database in rates or command.database == ADMIN_DATABASE)) or (caller and caller.quota):
            # A command of a transaction waits later, when it has its place among the commands of the transaction.
            is_admitted = is_admitted or command.is_in_transaction or self._try_admit(command)
            if not is_admitted:
                return self._run_when_admitted(command, row)
        # A client-level bulk is sent to `admin`, and is charged to the first database that it names.
        database = command.session.database = _database_of(command) if command.name == "bulkWrite" else command.database
        tenant = self._database.tenants.begin_request(database, MONGO_COMMAND_COST_NS)
        if tenant is not None:
            command.account = account = tenant.begin_user_request(command.request.caller, MONGO_COMMAND_COST_NS)
            account.requests += 1
            account.bytes_received += command.size
        if "bypassDocumentValidation" in command.body:
            # A transaction is always validated, because its writes are committed together, including those that did not
            # request the bypass.
            is_asked = is_true(command.body["bypassDocumentValidation"])
            command.request = command.request._replace(validates=not is_asked or command.is_in_transaction)
        if "$readPreference" in command.body and self._may_read_stale(command):
            command.request = command.request._replace(
                consistency="stale", max_staleness_ms=max_staleness_ms_of(command.body)
            )
        self.times.begin_command(command)
        # A command of a transaction binds its lookups later, when it has its place among the transaction's commands.
        has_lookups = caller is not None and caller.rights.has_lookups and not command.is_in_transaction
        binding = self._database.lookups.bind(command) if has_lookups else None
        if binding is not None or self._database.may_be_restoring(command.database):
            return self._run_later(command, row, binding)
        return self._invoke_handler(command, row)

    def _may_read_stale(self, command: MongoCommand) -> bool:
        if not accepts_stale_read(command.name, command.body) or has_write_stage(command.body.get("pipeline")):
            return False
        me = self._database.known_nodes().get(self._database.node)
        return me is not None and bool(me.region)

    async def _read_within_max_staleness(self, command: MongoCommand, row: CommandSpec) -> Body:
        """Run a stale read. If the replica is too stale, read the newest state instead."""
        with suppress(StalenessNotMet):
            return await maybe_await(self._handle_when_admitted(command, row))
        command.request = command.request._replace(consistency="linearizable", max_staleness_ms=None)
        return await maybe_await(row.handle(command))

    def _try_admit(self, command: MongoCommand) -> bool:
        return try_admit(self._database.traffic, command, self._metered_databases(command))

    def _metered_databases(self, command: MongoCommand) -> list[str]:
        """Return the databases towards whose rates a command counts. Some commands on `admin` name others."""
        if command.database != ADMIN_DATABASE:
            return [command.database]
        named = dict.fromkeys([database for database, _ in _audited_namespaces(command)])
        return [database for database in named if database in self._database_rates] or [ADMIN_DATABASE]

    async def _wait_for_admission(self, command: MongoCommand) -> None:
        database = self._database
        await wait_for_admission(database.traffic, command, self._metered_databases(command), database.now_ns())
        command.request.check_not_cancelled()
        command.restart_timeout(database.now_ns())

    async def _run_when_admitted(self, command: MongoCommand, row: CommandSpec) -> Body:
        await self._wait_for_admission(command)
        # Safety: check the rights again, because they may have changed during the wait.
        return await maybe_await(self._authorize_and_run(command, row, is_admitted=True))

    async def _run_later(self, command: MongoCommand, row: CommandSpec, binding: Awaitable[None] | None) -> Body:
        if binding is not None:
            await binding
        if self._database.may_be_restoring(command.database):
            await self._database.check_not_restoring(command.request, command.database)
        return await maybe_await(self._invoke_handler(command, row))

    def _invoke_handler(self, command: MongoCommand, row: CommandSpec) -> CommandResult:
        if command.reads_snapshot:
            return self._snapshots.read(command, lambda: maybe_await(self._handle_when_admitted(command, row)))
        if command.request.max_staleness_ms is not None:
            return self._read_within_max_staleness(command, row)
        if not command.is_in_transaction:
            return self._handle_when_admitted(command, row)
        if command.name in TRANSACTION_END_COMMANDS:
            return self._end_transaction(command, row)
        command.needs_task = True
        return start_eagerly(self._run_in_transaction(command, row))

    def _handle_when_admitted(self, command: MongoCommand, row: CommandSpec) -> CommandResult:
        """Run the handler of a command, once `node.admission` lets it start."""
        body, slot, lane = command.body, command.request.slot, ""
        # Safety: a client with `w=0` would not learn of a rejection, and may leave before its write has begun.
        if command.name in QUEUED_COMMANDS and command.is_answered:
            if command.session.admit_guest is not None:
                command.session.admit_guest()
            command.session.has_used_documents = True
            # Later statements and reruns have their own lanes. The requests in the others may be waiting for them.
            is_later = command.is_in_transaction and (slot.continues_transaction or not body.get("startTransaction"))
            lane = f"{command.name} of a transaction" if is_later else command.name
            slot.departure, slot.continues_transaction = command.session.departure, is_later
        # A read through the gateway costs about as much as a write over HTTP.
        due = self._database.admission.admit(command.request, lane, WRITE_COST_NS)
        return row.handle(command) if due is None else self._handle_after(due, command, row)

    async def _handle_after(self, due: Awaitable[None], command: MongoCommand, row: CommandSpec) -> Body:
        await due
        # Safety: the rights may have changed during the wait.
        self._check_rights(command, row)
        return await maybe_await(row.handle(command))

    async def _end_transaction(self, command: MongoCommand, row: CommandSpec) -> Body:
        """Run a commit or an abort after the earlier commands of its transaction."""
        transaction = self.transactions.find(command)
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

    async def _acquire_command_lock(self, command: MongoCommand, transaction: OpenTransaction) -> None:
        """Wait for the earlier commands of a transaction. The later ones wait until the caller releases the lock.

        Raises:
            DeadlineExceeded: the wait timed out. This aborts the transaction, unless the command is its commit.
        """
        left_s = (command.request.deadline_ns - self._database.now_ns()) / NS_PER_S
        transaction.waiting_count += 1
        try:
            # There is almost never a wait, and creating a timer costs more than the rest of this function.
            if transaction.command_lock.locked() or transaction.waiting_count > 1:
                await command.ensure_task()
                async with asyncio.timeout(left_s):
                    await transaction.command_lock.acquire()
            else:
                await transaction.command_lock.acquire()
        except TimeoutError:
            is_commit = command.name == "commitTransaction"
            if not is_commit:
                # Safety: the transaction must not commit without this command.
                self.transactions.abort(command)
            detail = "the deadline passed while an earlier command of the transaction was running"
            raise DeadlineExceeded(detail, outcome="unknown" if is_commit else "not_applied") from None
        finally:
            transaction.waiting_count -= 1

    async def _run_in_transaction(self, command: MongoCommand, row: CommandSpec) -> Body:
        """Run a command in a transaction. Cancelling it aborts the transaction, unless the commit has started.

        It starts without a task, so every wait has to follow `ensure_task`.

        Raises:
            Cancelled: replaces the response, or a transient error that would make the driver retry the transaction.
        """
        transaction = None
        try:
            if command.name not in TRANSACTION_COMMANDS:
                detail = f"Cannot run '{command.name}' in a multi-document transaction."
                raise CommandRefused(detail, NOT_SUPPORTED_IN_TRANSACTION)
            # Look up the transaction before any `await`, because its next command may already have arrived.
            transaction = self.transactions.get_or_begin(command, _database_of(command))
            answer = await self._run_under_lock(command, row, transaction)
        except RaftdocError as error:
            # Only the response of a task can redirect the driver.
            await command.ensure_task()
            if is_transient(error) and command.request.is_cancelled:
                raise Cancelled(CANCELLED_MESSAGE) from None
            raise
        finally:
            if command.request.is_cancelled and transaction is not None and not transaction.is_sealed:
                self.transactions.fail(command, CANCELLED_MESSAGE)
        command.request.check_not_cancelled()
        return {**answer, RECOVERY_TOKEN_FIELD: transaction.recovery_token}

    async def _run_under_lock(self, command: MongoCommand, row: CommandSpec, transaction: OpenTransaction) -> Body:
        """Run a command after the earlier commands of its transaction."""
        await self._acquire_command_lock(command, transaction)
        try:
            # One of the earlier commands may have ended the transaction.
            transaction.check_open()
            reads, writes = transaction.reads, transaction.writes
            try:
                return await self._run_or_abort(command, row, transaction)
            except RaftdocError as error:
                record_failure(self._database, transaction, error, reads, writes)
                raise
        finally:
            transaction.command_lock.release()

    async def _run_or_abort(self, command: MongoCommand, row: CommandSpec, transaction: OpenTransaction) -> Body:
        """Run a command, and abort its transaction if it fails.

        If the transaction's reads are stale, the error is reported as a write conflict instead.
        """
        try:
            caller = command.request.caller
            if (self._database_rates or (caller and caller.quota)) and not self._try_admit(command):
                await command.ensure_task()
                await self._wait_for_admission(command)
                self._check_rights(command, row)
                transaction.check_open()
            await self._join_transaction(command, transaction)
            answer = self._handle_when_admitted(command, row)
            if not isinstance(answer, dict):
                await command.ensure_task()
                answer = await answer
            if transaction.unchecked is not None:
                await command.ensure_task()
                await check_conflicts(self._database, transaction, command.request)
            # If the transaction ended in the meantime, the command may not have seen the transaction's writes.
            transaction.check_open()
        except RaftdocError as error:
            await command.ensure_task()
            if command.request.is_cancelled:
                self.transactions.fail(command, CANCELLED_MESSAGE)
            elif is_transient(error):
                self.transactions.abort(command)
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
            await command.ensure_task()
            await binding
            transaction.check_open()
        if is_first:
            await command.ensure_task()
            await self._begin_transaction(command, transaction, collection)
        transaction.check_same_rights(command)
        if "pipeline" in command.body and has_write_stage(command.body["pipeline"]):
            raise CommandRefused(
                "$out and $merge cannot be in a multi-document transaction.", NOT_SUPPORTED_IN_TRANSACTION
            )

    async def _begin_transaction(self, command: MongoCommand, transaction: OpenTransaction, collection: str) -> None:
        """Prepare a transaction for its first command. A driver can send `startTransaction` with several commands.

        Raises:
            CommandRefused: a serializable transaction has `atClusterTime`.
            TransactionAborted: the database has just been dropped or renamed, or another node has the transaction.
        """
        database, name = self._database, transaction.database
        transaction.caller = transaction.caller or command.request.caller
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
        is_fixed = concern.get("level") == "snapshot"
        try:
            if has_time and can_see(command.request, name):
                at = (await self._snapshots.resolve_snapshot(command, name)).indexes
            await take_snapshot(database, transaction, command.request, collection, is_fixed=is_fixed, at=at)
        except NotFound as error:
            raise WriteConflict(error.detail) from None

    async def _run_audited(self, audit: AuditLog, command: MongoCommand, row: CommandSpec) -> Body:
        """Run a command and audit it, whatever its outcome."""
        audit.check_writable()
        status: int | None = None
        """None means that the outcome is unknown, because the node is stopping or has hit a bug."""
        try:
            answer = await maybe_await(self._run_authenticated(command, row))
            status = UNAUTHORIZED if _has_denied_write(command, answer) else 0
            return answer
        except RaftdocError as error:
            status = mongo_code_of(error)
            raise
        finally:
            session = command.session
            for database, collection in _audited_namespaces(command):
                audit.record(
                    command.request.caller,
                    session.address,
                    session.certificate,
                    operation=command.name,
                    method="MONGO",
                    database=database,
                    collection=collection,
                    status=status,
                    **({"to": command.to} if command.to else {}),
                    **({"account": _account_name_of(command)} if row.is_of_account else {}),
                )

    def _check_rights(self, command: MongoCommand, row: CommandSpec) -> None:
        """Identify the sender of a command, and check its privileges.

        Raises:
            LoginRequired: the cluster has users and the client has not logged in, or the login is no longer valid.
            AccessDenied: a privilege is missing, or the cluster has no users and the client is on another machine.
        """
        gate, caller = self._database.access, command.session.caller
        if caller is None:
            if not gate.is_open:
                raise LoginRequired(f"Command {command.name} requires authentication")
            if self._is_exposed and not command.session.is_local:
                raise AccessDenied(NO_USERS_YET)
            return
        try:
            caller = gate.revalidate(caller)
        except LoginRequired as error:
            command.session.lockout = f"the login of {caller.name} has ended: {error.detail}"
            raise
        # After a wait in a queue, the command already has the results of its lookups.
        bound = caller.with_bindings_of(command.request.caller) if caller.rights.has_lookups else caller
        if bound is not command.request.caller:
            command.request = command.request._replace(caller=bound)
        if row is self._rows["aggregate"] and command.database == ADMIN_DATABASE and is_cluster_stream(command.body):
            # The stream checks the rights in each database.
            return
        named = command.body[command.name]
        collection = named if isinstance(named, str) and not (row.is_of_database or row.is_of_account) else ""
        for verb in (Verb.MONITOR,) if is_current_op_pipeline(command.body) else row.needs:
            caller.rights.require(verb, command.database, collection)
        if Verb.WRITE in row.needs and is_true(command.body.get("bypassDocumentValidation", False)):
            caller.rights.require(Verb.ALTER, command.database, collection)


def _add_common_fields(rows: Mapping[str, CommandSpec]) -> Mapping[str, CommandSpec]:
    return {
        name: replace(row, fields=row.fields | ignored_options_for(name) | COMMON_FIELDS | {name})
        for name, row in rows.items()
    }


def _performed_verbs(row: CommandSpec, body: Body) -> tuple[Verb, ...]:
    """Return the verbs that a command performs. An aggregation with a writing stage also has `WRITE`."""
    done = () if row.only_looks else (*row.needs, *row.does)
    return (*done, Verb.WRITE) if has_write_stage(body.get("pipeline")) else done


def _has_denied_write(command: MongoCommand, answer: Body) -> bool:
    """Return whether any write of a command was denied by a grant, or because the login is no longer valid."""
    return command.has_denied_write or any(error["code"] == UNAUTHORIZED for error in answer.get("writeErrors", ()))


def _account_name_of(command: MongoCommand) -> str | None:
    """Return the user or role name in a command, truncated to just over the longest valid name."""
    named = command.body[command.name]
    return named[: COLLECTION_NAME_BYTES_MAX + 1] if isinstance(named, str) else None


def _audited_namespaces(command: MongoCommand) -> list[tuple[str, str | None]]:
    """Return the namespaces of a command. The audit log has a line for each."""
    if command.is_of_account:
        return [(command.database, None)]
    if command.name == "bulkWrite":
        with suppress(CommandRefused):
            return [*dict.fromkeys(namespaces_of(command))]
    named = command.body[command.name]
    if command.name in ("renameCollection", "dataSize", "shardCollection", "shardcollection") and isinstance(
        named, str
    ):
        with suppress(CommandRefused):
            return [parse_namespace(named)]
    return [(command.database, named if isinstance(named, str) else None)]


def _database_of(command: MongoCommand) -> str:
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
