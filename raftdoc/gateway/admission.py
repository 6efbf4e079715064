"""Decides whether and when a command may start, based on the caller's rights, rate quotas and the node's load."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Final

from raftdoc.access.caller import Caller
from raftdoc.access.grants import Verb
from raftdoc.database.database import Database
from raftdoc.errors import (
    AccessDenied,
    LoginRequired,
)
from raftdoc.gateway.auditing import audited_namespaces
from raftdoc.gateway.change_streams.cluster import is_cluster_stream
from raftdoc.gateway.commands.operations import is_current_op_pipeline
from raftdoc.gateway.options.field_types import is_true
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.quotas import try_admit, wait_for_admission
from raftdoc.gateway.request.command import (
    ADMIN_DATABASE,
    CommandResult,
    CommandSpec,
    MongoCommand,
)
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.node.tenants import WRITE_COST_NS
from raftdoc.routing.fast_path import maybe_await
from raftdoc.transport.client_listener import NO_USERS_YET

CANCELLABLE_WRITE_COMMANDS: Final = frozenset(
    {"bulkWrite", "insert", "update", "delete", "findAndModify", "findandmodify", "aggregate"}
)
"""The write commands that can be cancelled between their steps. Other commands are atomic or read-only."""
QUEUED_COMMANDS: Final = CANCELLABLE_WRITE_COMMANDS | {"find", "count", "distinct"}
"""The commands that begin work on documents, and so need a slot under overload."""


class CommandAdmission:
    def __init__(self, database: Database, settings: GatewaySettings, aggregate: CommandSpec) -> None:
        self._database = database
        self._gate = database.access
        self._database_rates = database.traffic.database_rates
        self._is_exposed = settings.is_exposed
        self._aggregate = aggregate

    def check_rights(self, command: MongoCommand, row: CommandSpec) -> None:
        """Identify the sender of a command, and check its privileges.

        Raises:
            LoginRequired: the cluster has users and the client has not logged in, or the login is no longer valid.
            AccessDenied: a privilege is missing, or the cluster has no users and the client is on another machine.
        """
        gate, caller = self._gate, command.session.caller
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
        self.check_privileges(command, row, caller)

    def check_privileges(self, command: MongoCommand, row: CommandSpec, caller: Caller) -> None:
        """Raise unless the caller has the privileges that the command needs. The credentials are not checked here."""
        body, needs = command.body, row.needs
        if "pipeline" in body:
            if row is self._aggregate and command.database == ADMIN_DATABASE and is_cluster_stream(body):
                # The stream checks the rights in each database.
                return
            if is_current_op_pipeline(body):
                needs = (Verb.MONITOR,)
        named = body[command.name]
        collection = named if isinstance(named, str) and not (row.is_of_database or row.is_of_account) else ""
        for verb in needs:
            caller.rights.require(verb, command.database, collection)
        if "bypassDocumentValidation" in body and Verb.WRITE in row.needs and is_true(body["bypassDocumentValidation"]):
            caller.rights.require(Verb.ALTER, command.database, collection)

    def try_admit(self, command: MongoCommand) -> bool:
        return try_admit(self._database.traffic, command, self._metered_databases(command))

    def _metered_databases(self, command: MongoCommand) -> list[str]:
        """Return the databases towards whose rates a command counts. Some commands on `admin` name others."""
        if command.database != ADMIN_DATABASE:
            return [command.database]
        named = dict.fromkeys([database for database, _ in audited_namespaces(command)])
        return [database for database in named if database in self._database_rates] or [ADMIN_DATABASE]

    async def wait_for_admission(self, command: MongoCommand) -> None:
        database = self._database
        await wait_for_admission(database.traffic, command, self._metered_databases(command), database.now_ns())
        command.request.check_not_cancelled()
        command.restart_timeout(database.now_ns())

    def handle_when_admitted(self, command: MongoCommand, row: CommandSpec) -> CommandResult:
        """Run the handler of a command, once `node.admission` lets it start."""
        lane = ""
        # Safety: a client with `w=0` would not learn of a rejection, and may leave before its write has begun.
        if command.name in QUEUED_COMMANDS and command.is_answered:
            session, slot, lane = command.session, command.request.slot, command.name
            if session.admit_guest is not None:
                session.admit_guest()
            session.has_used_documents = True
            slot.departure = session.departure
            if command.is_in_transaction and (slot.continues_transaction or not command.body.get("startTransaction")):
                # Later statements and reruns have their own lanes. The requests in the others may be waiting for them.
                slot.continues_transaction, lane = True, f"{lane} of a transaction"
        # A read through the gateway costs about as much as a write over HTTP.
        due = self._database.admission.admit(command.request, lane, WRITE_COST_NS)
        return row.handle(command) if due is None else self._handle_after(due, command, row)

    async def _handle_after(self, due: Awaitable[None], command: MongoCommand, row: CommandSpec) -> Body:
        await due
        # Safety: the rights may have changed during the wait.
        self.check_rights(command, row)
        return await maybe_await(row.handle(command))
