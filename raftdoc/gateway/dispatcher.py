"""Turns a message into its response: looks up the command, checks the caller and the fields, and runs the handler."""

from __future__ import annotations

from collections.abc import Awaitable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random
from typing import Final

from raftdoc.access.grants import Verb
from raftdoc.auth.audit import AuditLog
from raftdoc.database.database import Database
from raftdoc.errors import (
    RaftdocError,
    StalenessNotMet,
)
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.gateway.accounts.roles import RoleCommands
from raftdoc.gateway.accounts.unenforced import UnenforcedUsers
from raftdoc.gateway.accounts.users import UserCommands
from raftdoc.gateway.admission import CANCELLABLE_WRITE_COMMANDS, CommandAdmission
from raftdoc.gateway.auditing import ALWAYS_AUDITED_VERBS, performed_verbs, run_audited
from raftdoc.gateway.commands.buckets import BucketCommands, targets_bucket_collection
from raftdoc.gateway.commands.bulk_writes import BulkWriteCommands
from raftdoc.gateway.commands.catalog import CatalogCommands
from raftdoc.gateway.commands.collections import CollectionCommands
from raftdoc.gateway.commands.commits import CommitCommands
from raftdoc.gateway.commands.computed_collections import ClusterCollectionReads, ComputedCollectionReads
from raftdoc.gateway.commands.explains import ExplainCommands, rewrite_as_explain
from raftdoc.gateway.commands.greetings import HandshakeCommands
from raftdoc.gateway.commands.indexes import IndexCommands
from raftdoc.gateway.commands.logins import LoginCommands
from raftdoc.gateway.commands.maintenance import MaintenanceCommands
from raftdoc.gateway.commands.moves import CollectionMover
from raftdoc.gateway.commands.operations import CurrentOpCommands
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
    UNSATISFIABLE_WRITE_CONCERN,
    CommandRefused,
    code_name_of,
)
from raftdoc.gateway.protocol.framing import PATH_CONFLICT_PREFIX, Body, WireMessage
from raftdoc.gateway.reads.cursors import CursorRegistry
from raftdoc.gateway.reads.snapshot_sessions import SnapshotSessions
from raftdoc.gateway.request.command import (
    ADMIN_DATABASE,
    COMMON_FIELDS,
    CommandResult,
    CommandSpec,
    ConnectionSession,
    MongoCommand,
)
from raftdoc.gateway.request.operation_times import OperationTimes
from raftdoc.gateway.request.retries import check_retry_key
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.gateway.topology.sharded_cluster import SYSTEM_DATABASES, EmulatedShardedCluster
from raftdoc.gateway.transaction_runner import TRANSACTION_END_COMMANDS, TransactionRunner, database_of
from raftdoc.gateway.transactions.open_transactions import TransactionRegistry
from raftdoc.gateway.writes.inserts import InsertRunner
from raftdoc.node.parser import InputParser
from raftdoc.node.tenants import MONGO_COMMAND_COST_NS
from raftdoc.placement import count_distinct_nodes
from raftdoc.query.pipeline_specs import has_write_stage
from raftdoc.query.updates.tree import PATH_CONFLICT_CODE
from raftdoc.routing.cancellation import Cancellation
from raftdoc.routing.fast_path import maybe_await, start_eagerly

SYSTEM_PREFIX: Final = "system."
TOO_FEW_NODES_ERROR: Final = {
    "code": UNSATISFIABLE_WRITE_CONCERN,
    "codeName": code_name_of(UNSATISFIABLE_WRITE_CONCERN),
    "errmsg": "Not enough data-bearing nodes",
}
MUTATING_VERBS: Final = ALWAYS_AUDITED_VERBS | {Verb.WRITE}
"""A command that has one of these verbs, and accesses no documents, is always audited."""


class CommandDispatcher:
    def __init__(
        self, database: Database, settings: GatewaySettings, parser: InputParser, random: Random, audit: AuditLog | None
    ) -> None:
        self._database = database
        self._shard_count = settings.mongo_shards
        self._orders_new_collections = settings.mongo_insertion_order
        self._audit = audit
        self._database_rates = database.traffic.database_rates
        unenforced = UnenforcedUsers(database, settings)
        logins = LoginCommands(database.access, database.traffic, unenforced, audit)
        self.transactions = TransactionRegistry(database.now_ns)
        self.cursors = CursorRegistry(database.now_ns, random, self.transactions)
        self.times = OperationTimes(database)
        self._snapshots = SnapshotSessions(database, self.times)
        commits = CommitCommands(database, settings, self.transactions)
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
            **commits.command_specs(),
            **SessionCommands(database, self.usage.sessions, self.transactions).command_specs(),
            **CatalogCommands(database, self.cursors).command_specs(),
            **CollectionCommands(database, self.transactions, CollectionMover(database, random, reads)).command_specs(),
            **MaintenanceCommands(database).command_specs(),
            **indexes.command_specs(),
            **ShardingCommands(database, indexes).command_specs(),
            **SearchIndexCommands(database).command_specs(),
        }
        self._rows = _add_common_fields(rows)
        self._admission = CommandAdmission(database, settings, self._rows["aggregate"])
        self._runner = TransactionRunner(
            database, settings, self._admission, self.transactions, commits, self._snapshots
        )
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
            [name for name, row in rows.items() if MUTATING_VERBS.isdisjoint(performed_verbs(row, {}))]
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
            verbs = performed_verbs(row, command.body)
            if self._audit.should_audit(verbs, is_change=not ALWAYS_AUDITED_VERBS.isdisjoint(verbs)):
                return run_audited(self._audit, command, row, partial(self._run_authenticated, command, row))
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
        self._admission.check_rights(command, row)
        caller, rates = command.request.caller, self._database_rates
        if (rates and (command.database in rates or command.database == ADMIN_DATABASE)) or (caller and caller.quota):
            # A command of a transaction waits later, when it has its place among the commands of the transaction.
            is_admitted = is_admitted or command.is_in_transaction or self._admission.try_admit(command)
            if not is_admitted:
                return self._run_when_admitted(command, row)
        # A client-level bulk is sent to `admin`, and is charged to the first database that it names.
        database = command.session.database = database_of(command) if command.name == "bulkWrite" else command.database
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
            return await maybe_await(self._admission.handle_when_admitted(command, row))
        command.request = command.request._replace(consistency="linearizable", max_staleness_ms=None)
        return await maybe_await(row.handle(command))

    async def _run_when_admitted(self, command: MongoCommand, row: CommandSpec) -> Body:
        await self._admission.wait_for_admission(command)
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
            return self._snapshots.read(
                command, lambda: maybe_await(self._admission.handle_when_admitted(command, row))
            )
        if command.request.max_staleness_ms is not None:
            return self._read_within_max_staleness(command, row)
        if not command.is_in_transaction:
            return self._admission.handle_when_admitted(command, row)
        if command.name in TRANSACTION_END_COMMANDS:
            return self._runner.end_transaction(command, row)
        command.needs_task = True
        return start_eagerly(self._runner.run_statement(command, row))


def _add_common_fields(rows: Mapping[str, CommandSpec]) -> Mapping[str, CommandSpec]:
    return {
        name: replace(row, fields=row.fields | ignored_options_for(name) | COMMON_FIELDS | {name})
        for name, row in rows.items()
    }
