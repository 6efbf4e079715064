"""Turns a message into its response: looks up the command, checks the caller and the fields, and runs the handler.

A command's *form* is its field names, in order, and the types of their values. Drivers send few distinct forms, so
everything that depends only on the form is computed once and cached in a `PreparedCommand`. Rights, quotas and the
state of the database are not cached. They are checked for every command, so a prepared command is never stale.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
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
from raftdoc.gateway.options.read_preferences import STALE_READ_COMMANDS, accepts_stale_read, max_staleness_ms_of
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
from raftdoc.gateway.request.field_checks import CommandStep, check_envelope, select_checks
from raftdoc.gateway.request.operation_times import READ_COMMANDS, OperationTimes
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
from raftdoc.routing.fast_path import maybe_await
from raftdoc.routing.requests import LatestWriteTime

SYSTEM_PREFIX: Final = "system."
FORMS_MAX: Final = 1024
FORM_CHARS_MAX: Final = 512
"""The limit on the total length of a command's field names, above which its `PreparedCommand` is not cached.

The commands that drivers send stay below half of this limit.
"""
TOO_FEW_NODES_ERROR: Final = {
    "code": UNSATISFIABLE_WRITE_CONCERN,
    "codeName": code_name_of(UNSATISFIABLE_WRITE_CONCERN),
    "errmsg": "Not enough data-bearing nodes",
}
MUTATING_VERBS: Final = ALWAYS_AUDITED_VERBS | {Verb.WRITE}
"""A command that has one of these verbs, and accesses no documents, is always audited."""


@dataclass(frozen=True, slots=True)
class PreparedCommand:
    row: CommandSpec
    collection_field: str | None
    """The body field that names the command's collection, for metrics and logs. None if there is no name to show."""
    steps: tuple[CommandStep, ...]
    """The functions that validate the option values and apply them to the command."""
    run: Callable[[MongoCommand, PreparedCommand], CommandResult]
    """Audits and authorizes the command if necessary, and then calls `invoke`."""
    needs_read_time: bool
    invoke: Callable[[MongoCommand, CommandSpec], CommandResult]
    """Calls the handler: in its transaction, at a snapshot or directly."""


class CommandDispatcher:
    def __init__(
        self, database: Database, settings: GatewaySettings, parser: InputParser, random: Random, audit: AuditLog | None
    ) -> None:
        self._database = database
        self._shard_count = settings.mongo_shards
        self._orders_new_collections = settings.mongo_insertion_order
        self._audit = audit
        self._gate = database.access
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
        self._prepared: dict[tuple[object, ...], PreparedCommand] = {}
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
        gate, command = self._gate, session.command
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
        if "explain" in body and body["explain"] is True and next(iter(body)) == "aggregate":
            body = rewrite_as_explain(body)
        form = (*body, *map(type, body.values()))
        prepared = self._prepared.get(form) or self._prepare_form(form, body)
        command = MongoCommand(body, session, self._database.now_ns(), size)
        command.shard_count = self._shard_count
        command.orders_new_collections = self._orders_new_collections
        command.converted = message.converted
        command.is_answered = message.is_answered
        collection = ""
        if prepared.collection_field is not None:
            command.diagnostic_collection_name = collection = body[prepared.collection_field]
        if collection.startswith(SYSTEM_PREFIX) or command.name == "profile" or command.database in SYSTEM_DATABASES:
            prepared = self._prepare(command.name, body, self._select_special_row(command, prepared.row))
        if self._database.tracer is not None:
            # The heartbeats and logins of drivers do not begin traces: they would only be noise.
            start_command_span(self._database.tracer, command, may_be_root=not prepared.row.is_for_anybody)
        try:
            for step in prepared.steps:
                step(command)
        except RaftdocError:
            if command.name in TRANSACTION_END_COMMANDS:
                self.transactions.release_holds(command)
            raise
        if command.nodes_wanted > 1 and command.nodes_wanted > count_distinct_nodes(self._database.known_nodes()):
            return self._run_with_unmet_write_concern(command, prepared)
        return prepared.run(command, prepared)

    def _prepare_form(self, form: tuple[object, ...], body: Body) -> PreparedCommand:
        name = next(iter(body), "")
        check_envelope(name, body)
        if name not in self._rows:
            instead = COMMAND_ALTERNATIVES.get(name)
            more = "" if instead is None else f"; {instead}"
            raise CommandRefused(f"no such command: '{name}'{more}", COMMAND_NOT_FOUND)
        prepared = self._prepare(name, body, self._rows[name])
        if sum(map(len, body)) <= FORM_CHARS_MAX:
            if len(self._prepared) >= FORMS_MAX:
                self._prepared.clear()
            self._prepared[form] = prepared
        return prepared

    def _prepare(self, name: str, body: Body, row: CommandSpec) -> PreparedCommand:
        """Build the `PreparedCommand` for `body`.

        The result is reused for all commands with the same field names and value types, so it must not depend on
        values.
        """
        # Any boolean means `autocommit: false` here, because the field checks reject `autocommit: true`.
        is_in_transaction = type(body.get("autocommit")) is bool
        invoke: Callable[[MongoCommand, CommandSpec], CommandResult]
        if is_in_transaction:
            invoke = self._runner.end_transaction if name in TRANSACTION_END_COMMANDS else self._runner.start_statement
        elif "readConcern" in body or "$readPreference" in body:
            invoke = self._read_as_requested
        else:
            invoke = self._admission.handle_when_admitted
        run = self._authorize_and_run if self._audit is None else partial(self._audit_and_run, self._audit)
        field = "collection" if name == "getMore" else name
        return PreparedCommand(
            row,
            # Only administrators may know the names of users and roles.
            collection_field=field if type(body.get(field)) is str and not row.is_of_account else None,
            steps=tuple(self._select_steps(name, body, row, is_in_transaction=is_in_transaction)),
            run=_run_for_anybody if row.is_for_anybody else run,
            needs_read_time=name in READ_COMMANDS and not is_in_transaction,
            invoke=invoke,
        )

    def _select_steps(
        self, name: str, body: Body, row: CommandSpec, *, is_in_transaction: bool
    ) -> Iterator[CommandStep]:
        yield from select_checks(name, body, row.fields | body.keys() if row.has_filter else row.fields)
        if "txnNumber" in body:
            yield check_retry_key
        if row.is_for_anybody:
            return
        if row.is_of_account:
            yield _mark_as_of_account
        if name not in READ_COMMANDS or name in CANCELLABLE_WRITE_COMMANDS:
            # `_track_writes` makes a command report the time of its last write as its operation time. Don't use it for
            # a read in a transaction: that read must report the current time, even if beginning the transaction wrote
            # something.
            yield _allow_cancellation if is_in_transaction and name in READ_COMMANDS else _track_writes
        # A transaction is always validated, because its writes are committed together, including those that did not
        # request the bypass.
        if "bypassDocumentValidation" in body and not is_in_transaction:
            yield _parse_bypass
        if "$readPreference" in body and name in STALE_READ_COMMANDS:
            yield self._parse_read_preference

    def _parse_read_preference(self, command: MongoCommand) -> None:
        body = command.body
        if accepts_stale_read(command.name, body) and not has_write_stage(body.get("pipeline")):
            me = self._database.known_nodes().get(self._database.node)
            if me is not None and me.region:
                command.request = command.request._replace(
                    consistency="stale", max_staleness_ms=max_staleness_ms_of(body)
                )

    def _select_special_row(self, command: MongoCommand, row: CommandSpec) -> CommandSpec:
        """Return the handler for a collection that the gateway emulates, or else `row`."""
        if targets_profiler(command):
            return self._profile_rows.get(command.name, row)
        if targets_bucket_collection(command):
            return self._bucket_rows.get(command.name, row)
        is_emulated = command.database in SYSTEM_DATABASES and self._cluster_reads.is_target(command)
        return self._cluster_rows.get(command.name, row) if is_emulated else row

    async def _run_with_unmet_write_concern(self, command: MongoCommand, prepared: PreparedCommand) -> Body:
        """Run a command whose write concern exceeds the number of nodes.

        The command takes effect, and its response has a write concern error.
        """
        answer = await maybe_await(prepared.run(command, prepared))
        return {**answer, "writeConcernError": TOO_FEW_NODES_ERROR}

    def _audit_and_run(self, audit: AuditLog, command: MongoCommand, prepared: PreparedCommand) -> CommandResult:
        verbs = performed_verbs(prepared.row, command.body)
        if audit.should_audit(verbs, is_change=not ALWAYS_AUDITED_VERBS.isdisjoint(verbs)):
            return run_audited(audit, command, prepared.row, partial(self._authorize_and_run, command, prepared))
        return self._authorize_and_run(command, prepared)

    def _authorize_and_run(self, command: MongoCommand, prepared: PreparedCommand) -> CommandResult:
        session = command.session
        if session.caller is not None and self._gate.is_still_valid(session.caller, self._database.now_ns()):
            session.command = command
            self._admission.check_privileges(command, prepared.row, session.caller)
        elif session.caller is None or self._gate.is_access_state_fresh():
            session.command = command
            self._admission.check_rights(command, prepared.row)
        else:
            return self._run_after_access_refresh(command, prepared)
        return self._run_authorized(command, prepared)

    async def _run_after_access_refresh(self, command: MongoCommand, prepared: PreparedCommand) -> Body:
        await self._gate.refresh_access_state(command.request.deadline_ns)
        command.session.command = command
        self._admission.check_rights(command, prepared.row)
        return await maybe_await(self._run_authorized(command, prepared))

    def _run_authorized(
        self, command: MongoCommand, prepared: PreparedCommand, is_admitted: bool = False
    ) -> CommandResult:
        caller, database, rates = command.request.caller, command.database, self._database_rates
        if (rates and (database in rates or database == ADMIN_DATABASE)) or (caller and caller.quota):
            # A command of a transaction waits later, when it has its place among the commands of the transaction.
            is_admitted = is_admitted or command.is_in_transaction or self._admission.try_admit(command)
            if not is_admitted:
                return self._run_when_admitted(command, prepared)
        # A client-level bulk is sent to `admin`, and is charged to the first database that it names.
        charged = command.session.database = database_of(command) if command.name == "bulkWrite" else database
        tenant = self._database.tenants.begin_request(charged, MONGO_COMMAND_COST_NS)
        if tenant is not None:
            command.account = account = tenant.begin_user_request(caller, MONGO_COMMAND_COST_NS)
            account.requests += 1
            account.bytes_received += command.size
        if prepared.needs_read_time:
            self.times.begin_read(command)
        # A command of a transaction binds its lookups later, when it has its place among the transaction's commands.
        has_lookups = caller is not None and caller.rights.has_lookups and not command.is_in_transaction
        binding = self._database.lookups.bind(command) if has_lookups else None
        if binding is not None or self._database.may_be_restoring(database):
            return self._run_later(command, prepared, binding)
        return prepared.invoke(command, prepared.row)

    async def _run_when_admitted(self, command: MongoCommand, prepared: PreparedCommand) -> Body:
        await self._admission.wait_for_admission(command)
        # Safety: check the rights again, because they may have changed during the wait.
        self._admission.check_rights(command, prepared.row)
        return await maybe_await(self._run_authorized(command, prepared, is_admitted=True))

    async def _run_later(
        self, command: MongoCommand, prepared: PreparedCommand, binding: Awaitable[None] | None
    ) -> Body:
        if binding is not None:
            await binding
        if self._database.may_be_restoring(command.database):
            await self._database.check_not_restoring(command.request, command.database)
        return await maybe_await(prepared.invoke(command, prepared.row))

    def _read_as_requested(self, command: MongoCommand, row: CommandSpec) -> CommandResult:
        """Call the handler of a command that has a read concern or a read preference."""
        if command.reads_snapshot:
            return self._snapshots.read(
                command, lambda: maybe_await(self._admission.handle_when_admitted(command, row))
            )
        if command.request.max_staleness_ms is not None:
            return self._read_within_max_staleness(command, row)
        return self._admission.handle_when_admitted(command, row)

    async def _read_within_max_staleness(self, command: MongoCommand, row: CommandSpec) -> Body:
        """Run a stale read. If the replica is too stale, read the newest state instead."""
        with suppress(StalenessNotMet):
            return await maybe_await(self._admission.handle_when_admitted(command, row))
        command.request = command.request._replace(consistency="linearizable", max_staleness_ms=None)
        return await maybe_await(row.handle(command))


def _run_for_anybody(command: MongoCommand, prepared: PreparedCommand) -> CommandResult:
    return prepared.row.handle(command)


def _track_writes(command: MongoCommand) -> None:
    cancellation = Cancellation() if command.name in CANCELLABLE_WRITE_COMMANDS else None
    command.request = command.request._replace(cancellation=cancellation, written=LatestWriteTime())


def _allow_cancellation(command: MongoCommand) -> None:
    command.request = command.request._replace(cancellation=Cancellation())


def _mark_as_of_account(command: MongoCommand) -> None:
    command.is_of_account = True


def _parse_bypass(command: MongoCommand) -> None:
    if is_true(command.body["bypassDocumentValidation"]):
        command.request = command.request._replace(validates=False)


def _add_common_fields(rows: Mapping[str, CommandSpec]) -> Mapping[str, CommandSpec]:
    return {
        name: replace(row, fields=row.fields | ignored_options_for(name) | COMMON_FIELDS | {name})
        for name, row in rows.items()
    }
