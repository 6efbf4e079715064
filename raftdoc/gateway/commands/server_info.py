"""Commands that shells, admin tools and frameworks use to query a node's host, parameters and commands."""

from __future__ import annotations

import os
import platform
import sys
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Final

from bson.datetime_ms import DatetimeMS

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import can_read_all
from raftdoc.database.database import Database
from raftdoc.database.interactive.transaction import LIFETIME_S_MAX
from raftdoc.errors.mongo_codes import INVALID_OPTIONS, TYPE_MISMATCH
from raftdoc.gateway.commands.logins import MECHANISMS
from raftdoc.gateway.options.field_types import wrong_value_error
from raftdoc.gateway.options.ignored import ALWAYS_IGNORED_OPTIONS
from raftdoc.gateway.protocol.failures import OPERATION_FAILED, CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.protocol.versions import MONGODB_VERSION_PARTS
from raftdoc.gateway.request.command import (
    COMMON_FIELDS,
    CommandSpec,
    MongoCommand,
    format_bson_for_message,
    parse_integer,
)
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.limits import MIB
from raftdoc.platform.current import system
from raftdoc.telemetry.log import get_log_buffers, is_debug_enabled, set_level

SERVER_PARAMETERS: Final[Mapping[str, object]] = MappingProxyType(
    {
        "featureCompatibilityVersion": {"version": f"{MONGODB_VERSION_PARTS[0]}.{MONGODB_VERSION_PARTS[1]}"},
        "authenticationMechanisms": [*MECHANISMS],
        "enableTestCommands": False,
        "transactionLifetimeLimitSeconds": LIFETIME_S_MAX,
    }
)
SET_PARAMETER_OPTIONS: Final = COMMON_FIELDS | ALWAYS_IGNORED_OPTIONS | {"setParameter"}
"""The fields of setParameter that are not parameters."""


class ServerInfoCommands:
    def __init__(
        self, database: Database, settings: GatewaySettings, commands: Callable[[], Mapping[str, CommandSpec]]
    ) -> None:
        """`commands` returns the complete command table, including the commands of this class."""
        self._wall_ms = database.wall_ms
        self._is_router = not settings.mongo_replica_set
        self._node_settings = settings.node_settings
        self._commands = commands

    def command_specs(self) -> Mapping[str, CommandSpec]:
        monitor = (Verb.MONITOR,)
        return {
            # As in MongoDB, any other field is taken as a parameter name, even if no such parameter exists.
            "getParameter": CommandSpec(self.get_parameter, needs=monitor, has_filter=True),
            "setParameter": CommandSpec(self.set_parameter, needs=(Verb.ADMIN,), has_filter=True),
            "getLog": CommandSpec(self.get_log, needs=monitor),
            "getCmdLineOpts": CommandSpec(self.get_command_line_options, needs=monitor),
            "getDefaultRWConcern": CommandSpec(self.get_default_concerns, frozenset({"inMemory"}), monitor),
            "hostInfo": CommandSpec(self.host_info, needs=monitor),
            "listCommands": CommandSpec(self.list_commands, is_for_anybody=True),
            "fsync": CommandSpec(self.fsync),
            # Applications distinguish a router from a replica set member by whether this command exists.
            **({"isdbgrid": CommandSpec(self.is_router, is_for_anybody=True)} if self._is_router else {}),
        }

    def get_parameter(self, command: MongoCommand) -> Body:
        """Return the parameters that are requested by name, or all of them."""
        parameters = {**SERVER_PARAMETERS, **_get_log_parameters()}
        match command.body[command.name]:
            case "*" | {"allParameters": True}:
                return {**parameters, "ok": 1.0}
        found = {name: value for name, value in parameters.items() if command.body.get(name)}
        if not found:
            raise CommandRefused("no option found to get", INVALID_OPTIONS)
        return {**found, "ok": 1.0}

    def set_parameter(self, command: MongoCommand) -> Body:
        """Set the level of this node's log until it restarts: verbosity 0 is `info`, and anything higher is `debug`."""
        asked = {name: value for name, value in command.body.items() if name not in SET_PARAMETER_OPTIONS}
        verbosity = None
        match [*asked.items()]:
            case [("logLevel", value)]:
                verbosity = value
            case [("logComponentVerbosity", {"verbosity": value, **components})] if not components:
                verbosity = value
        if verbosity is None:
            detail = "only the level of the whole log can be set: a node is configured by its settings"
            raise CommandRefused(detail, INVALID_OPTIONS)
        was = _get_log_parameters()[next(iter(asked))]
        set_level("debug" if parse_integer({"verbosity": verbosity}, "verbosity", 0) else "info")
        return {"was": was, "ok": 1.0}

    def get_log(self, command: MongoCommand) -> Body:
        """Return the retained lines of one of this process's logs, or for `*` the names of the logs."""
        name, buffers = command.body[command.name], get_log_buffers()
        if not isinstance(name, str):
            raise wrong_value_error("getLog", "a name", name, TYPE_MISMATCH)
        if name == "*":
            return {"names": [*buffers], "ok": 1.0}
        if name not in buffers:
            raise CommandRefused(
                f"there is no log {format_bson_for_message(name)}: getLog '*' lists them", OPERATION_FAILED
            )
        # Safety: the log names every database, and the counters of slow requests disclose documents that a row filter
        # hides. Only a grant on all names matches the name `*`.
        caller = command.request.caller
        if caller is not None and not can_read_all(command.request, "*", "*"):
            raise caller.rights.build_denied_error("must be able to read all databases to read the log")
        lines, written_count = buffers[name].read()
        return {"totalLinesWritten": written_count, "log": lines, "ok": 1.0}

    def get_command_line_options(self, command: MongoCommand) -> Body:
        """Return the node's effective settings. `argv` has only the program, because an argument may be a secret."""
        return {"argv": sys.argv[:1], "parsed": dict(self._node_settings), "ok": 1.0}

    def get_default_concerns(self, command: MongoCommand) -> Body:
        """Return the default read and write concerns. No command ever runs with weaker ones."""
        return {
            "defaultReadConcern": {"level": "majority"},
            "defaultWriteConcern": {"w": "majority", "wtimeout": 0},
            "defaultWriteConcernSource": "implicit",
            "defaultReadConcernSource": "implicit",
            "ok": 1.0,
        }

    def host_info(self, command: MongoCommand) -> Body:
        machine = {
            "currentTime": DatetimeMS(self._wall_ms()),
            "hostname": command.session.server,
            "cpuAddrSize": sys.maxsize.bit_length() + 1,
            "memSizeMB": system.physical_memory_bytes() // MIB,
            "numCores": os.cpu_count(),
            "cpuArch": platform.machine(),
        }
        described = {"type": platform.system(), "name": platform.system(), "version": platform.release()}
        return {"system": machine, "os": described, "extra": {}, "ok": 1.0}

    def list_commands(self, command: MongoCommand) -> Body:
        rows = self._commands()
        shown = {name: {"help": "", "requiresAuth": not rows[name].is_for_anybody} for name in sorted(rows)}
        return {"commands": shown, "ok": 1.0}

    def fsync(self, command: MongoCommand) -> Body:
        """Confirm that all acknowledged writes are on disk, which is always true, so there is nothing to do."""
        return {"numFiles": 1, "ok": 1.0}

    def is_router(self, command: MongoCommand) -> Body:
        return {"isdbgrid": 1, "hostname": command.session.server, "ok": 1.0}


def _get_log_parameters() -> Body:
    verbosity = int(is_debug_enabled())
    return {"logLevel": verbosity, "logComponentVerbosity": {"verbosity": verbosity}}
