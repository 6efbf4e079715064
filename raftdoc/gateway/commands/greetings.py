"""hello, buildInfo and the other commands that a client may send before it logs in.

By default the node presents itself as a sharded cluster's router (`mongos`). That matches its behavior: any node can
serve any request, and drivers spread their load over the nodes that they know. The operator can configure it to present
itself as a replica set member instead (see `replica_set`).
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import blake2b
from importlib.metadata import version
from typing import Final
from uuid import uuid4

from bson.binary import Binary
from bson.datetime_ms import DatetimeMS
from bson.objectid import ObjectId

from raftdoc.access.passwords import MECHANISM
from raftdoc.database.database import Database
from raftdoc.errors import TRANSIENT_ERRORS
from raftdoc.gateway.accounts.role_names import format_roles
from raftdoc.gateway.commands.logins import LoginCommands
from raftdoc.gateway.monitoring.sessions import SESSION_TIMEOUT_MINUTES
from raftdoc.gateway.options.drivers import detect_driver_quirks
from raftdoc.gateway.protocol.compression import COMPRESSORS
from raftdoc.gateway.protocol.failures import NOT_SUPPORTED, SHUTDOWN_IN_PROGRESS, CommandRefused
from raftdoc.gateway.protocol.framing import HELLO_COMMANDS, Body
from raftdoc.gateway.protocol.versions import MONGODB_VERSION, MONGODB_VERSION_PARTS, WIRE_VERSION_MAX
from raftdoc.gateway.request.command import WRITES_MAX, CommandSpec, MongoCommand
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.gateway.topology.monitors import TopologyMonitors
from raftdoc.gateway.topology.replica_set import ROUTER_ROLE, STANDALONE_ROLE, EmulatedReplicaSet, ReportedRole
from raftdoc.limits import LABEL_CHARACTERS_MAX, MONGO_DOCUMENT_BYTES_MAX, MONGO_MESSAGE_BYTES_MAX

HELLO_MAJORITY_WAIT_MS: Final = 2000
"""How long `hello` waits for a majority in replica set mode. Drivers time out after 10 seconds or more."""

HELLO_FIELDS: Final = frozenset(
    {
        "hello",
        "helloOk",
        "client",
        "compression",
        "hostInfo",
        "internalClient",
        "loadBalanced",
        "topologyVersion",
        "maxAwaitTimeMS",
        "saslSupportedMechs",
        "speculativeAuthenticate",
        "backpressure",
    }
)


class HandshakeCommands:
    def __init__(self, database: Database, settings: GatewaySettings, logins: LoginCommands) -> None:
        self._set = EmulatedReplicaSet(database, settings) if settings.mongo_replica_set else None
        self._monitors = TopologyMonitors(database, self._set)
        self._database = database
        self._logins = logins
        self._gate = database.access
        self._shared_port = settings.mongo_shared_port
        self._service_id = ObjectId(blake2b(database.node.encode(), digest_size=12).digest())
        """After an error, a driver behind a load balancer closes only the connections with the same id."""
        self._wall_ms = database.wall_ms

    def command_specs(self) -> Mapping[str, CommandSpec]:
        hello = CommandSpec(self.hello, HELLO_FIELDS, is_for_anybody=True)
        nothing = CommandSpec(self.acknowledge, is_for_anybody=True)
        return {
            **dict.fromkeys(HELLO_COMMANDS, hello),
            "ping": nothing,
            "buildInfo": CommandSpec(self.build_info, is_for_anybody=True),
            "buildinfo": CommandSpec(self.build_info, is_for_anybody=True),
            "connectionStatus": CommandSpec(self.connection_status, is_for_anybody=True),
            "whatsmyuri": CommandSpec(self.whats_my_uri, is_for_anybody=True),
            "refreshSessions": nothing,
            "startSession": CommandSpec(self.start_session, is_for_anybody=True),
        }

    def acknowledge(self, command: MongoCommand) -> Body:
        """Acknowledge a command that needs no work."""
        return {"ok": 1.0}

    def start_session(self, command: MongoCommand) -> Body:
        return {"id": {"id": Binary.from_uuid(uuid4())}, "timeoutMinutes": SESSION_TIMEOUT_MINUTES, "ok": 1.0}

    def build_failure_response(self, command: Body, failure: Body) -> Body:
        """Return the response to a failed command.

        In replica set mode, the response may direct the driver's retry to the primary.
        """
        return (
            failure
            if self._set is None
            else self._set.build_redirect_response(command, failure, self._monitors.refresh_version())
        )

    async def _get_reported_role(self, command: MongoCommand) -> ReportedRole:
        """Return the role that this node reports to drivers.

        A node that cannot authenticate clients must not appear healthy: drivers would keep choosing it, and they do not
        retry a write on another node after a failed login.

        Raises:
            NoLeader: the node is a router, and its copy of the users and roles may be stale.
            CommandRefused: the node is a router, and is stopping. Only an error keeps drivers away from a router.
        """
        if self._database.is_stopping and self._monitors.should_offer_version(command.session):
            if self._set is None:
                # A write may be waiting for this connection. Its driver retries it on another node only if the error
                # has this label.
                raise CommandRefused("this node is stopping", SHUTDOWN_IN_PROGRESS, labels=("RetryableWriteError",))
            return self._set.role(is_well=False)
        if self._gate.is_open:
            return ROUTER_ROLE if self._set is None else self._set.role()
        if self._set is None:
            await self._gate.refresh_access_state(command.request.deadline_ns)
            return ROUTER_ROLE
        try:
            await self._gate.refresh_access_state(command.deadline_after(HELLO_MAJORITY_WAIT_MS))
        except TRANSIENT_ERRORS:
            # Respond anyway and list the other members, because this node may be the only one in the URI.
            return self._set.role(is_well=False)
        return self._set.role()

    async def hello(self, command: MongoCommand) -> Body:
        match command.body:
            case {"client": {"driver": {"name": str(names), **rest}}}:
                command.session.driver = detect_driver_quirks(names, rest.get("version"))
        match command.body:
            case {"client": {"application": {"name": str(application)}}}:
                command.session.application = str(application[:LABEL_CHARACTERS_MAX])
                command.session.driver = command.session.driver._replace(rejects_routers=application == "mongotop")
        session = command.session
        session.is_load_balanced |= command.body.get("loadBalanced") is True
        if self._shared_port and session.server.endswith(f":{self._shared_port}") and not session.is_load_balanced:
            # Safety: its connections would reach different processes, and each knows only its own transactions.
            raise CommandRefused("several processes share this port: add loadBalanced=true to the URI", NOT_SUPPORTED)
        is_monitor = "maxAwaitTimeMS" in command.body
        if is_monitor:
            await self._monitors.wait_for_change(command)
        role = await self._get_reported_role(command)
        if role is ROUTER_ROLE and command.session.driver.rejects_routers:
            role = STANDALONE_ROLE
        command.session.sent_version = self._monitors.refresh_version()
        answer: Body = {
            # Clients accept either name, so only one is sent.
            "isWritablePrimary" if command.name == "hello" else "ismaster": role.is_writable,
            **role.shown,
            "maxBsonObjectSize": MONGO_DOCUMENT_BYTES_MAX,
            "maxMessageSizeBytes": MONGO_MESSAGE_BYTES_MAX,
            "maxWriteBatchSize": WRITES_MAX,
            "localTime": DatetimeMS(self._wall_ms()),
            "logicalSessionTimeoutMinutes": SESSION_TIMEOUT_MINUTES,
            "connectionId": command.session.id,
            "minWireVersion": 0,
            "maxWireVersion": WIRE_VERSION_MAX,
            "readOnly": False,
            "ok": 1.0,
        }
        command.session.hears_of_stop = self._monitors.should_offer_version(command.session)
        if command.session.hears_of_stop:
            answer["topologyVersion"] = command.session.sent_version
        if session.is_load_balanced and role is ROUTER_ROLE:
            answer["serviceId"] = self._service_id
        if command.body.get("helloOk"):
            answer["helloOk"] = True
        offered = command.body.get("compression")
        if isinstance(offered, list):
            answer["compression"] = [name for name in offered if type(name) is str and name in COMPRESSORS]
        if "saslSupportedMechs" in command.body:
            answer["saslSupportedMechs"] = [MECHANISM]
        if "speculativeAuthenticate" in command.body and not is_monitor:
            begun = await self._logins.start_speculative_login(command, command.body["speculativeAuthenticate"])
            if begun is not None:
                answer["speculativeAuthenticate"] = begun
        return answer

    async def build_info(self, command: MongoCommand) -> Body:
        return {
            "version": MONGODB_VERSION,
            "versionArray": [*MONGODB_VERSION_PARTS],
            "raftdoc": version("raftdoc"),
            "bits": 64,
            "maxBsonObjectSize": MONGO_DOCUMENT_BYTES_MAX,
            "modules": [],
            "ok": 1.0,
        }

    async def connection_status(self, command: MongoCommand) -> Body:
        caller = command.session.caller
        users = [] if caller is None else [{"user": caller.name, "db": "admin"}]
        roles = [] if caller is None else format_roles(self._gate.list_roles(caller))
        return {"authInfo": {"authenticatedUsers": users, "authenticatedUserRoles": roles}, "ok": 1.0}

    async def whats_my_uri(self, command: MongoCommand) -> Body:
        return {"you": command.session.address, "ok": 1.0}
