"""serverStatus, top and connPoolStats: statistics of this node's process and of driver commands."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping
from typing import Final

from bson.datetime_ms import DatetimeMS
from bson.int64 import Int64

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import can_read_all
from raftdoc.database.database import Database
from raftdoc.gateway.monitoring.usage import OPCOUNTER_NAMES, CommandUsageStats, format_latencies, format_top
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.protocol.versions import MONGODB_VERSION
from raftdoc.gateway.reads.cursors import CursorRegistry
from raftdoc.gateway.request.command import CommandSpec, MongoCommand
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.gateway.topology.replica_set import EmulatedReplicaSet
from raftdoc.gateway.transactions.open_transactions import TransactionRegistry
from raftdoc.limits import MIB, NS_PER_MS, NS_PER_S, NS_PER_US
from raftdoc.transport.transport import Lane

SECTION_EXCLUDING_VALUES: Final = (0, False)
"""The values that exclude a section from the response, as in `{serverStatus: 1, mem: 0}`."""


class ServerStatusCommands:
    def __init__(
        self,
        database: Database,
        settings: GatewaySettings,
        usage: CommandUsageStats,
        cursors: CursorRegistry,
        transactions: TransactionRegistry,
    ) -> None:
        self._database = database
        self._connections_max = settings.connections_max
        self._set = EmulatedReplicaSet(database, settings) if settings.mongo_replica_set else None
        self._usage = usage
        self._cursors = cursors
        self._transactions = transactions

    def command_specs(self) -> Mapping[str, CommandSpec]:
        monitor = (Verb.MONITOR,)
        return {
            # As in MongoDB, any other field is taken as a section name, even if no such section exists.
            "serverStatus": CommandSpec(self.server_status, needs=monitor, has_filter=True),
            "top": CommandSpec(self.top, needs=monitor),
            "connPoolStats": CommandSpec(self.connection_pool_stats, needs=monitor),
        }

    async def top(self, command: MongoCommand) -> Body:
        totals: Body = {"note": "all times in microseconds"}
        for (database, collection), latencies in list(self._usage.by_namespace.items()):
            if can_read_all(command.request, database, collection):
                totals[f"{database}.{collection}"] = format_top(latencies)
            # Yield to the event loop, because there can be thousands of collections.
            await asyncio.sleep(0)
        return {"totals": totals, "ok": 1.0}

    def connection_pool_stats(self, command: MongoCommand) -> Body:
        """Return this node's connections to other nodes. They are permanent, so a connection is never idle."""
        nodes = self._database.known_nodes()
        hosts = {nodes[node].peer: {"inUse": len(Lane), "available": 0} for node in self._database.connected_peers()}
        return {"totalInUse": len(Lane) * len(hosts), "totalAvailable": 0, "hosts": hosts, "ok": 1.0}

    def server_status(self, command: MongoCommand) -> Body:
        up_ns = self._database.now_ns() - self._usage.started_ns
        sections = self._build_sections(up_ns)
        return {
            "host": command.session.server,
            "version": MONGODB_VERSION,
            "process": "mongos" if self._set is None else "mongod",
            "pid": Int64(os.getpid()),
            "uptime": float(up_ns // NS_PER_S),
            "uptimeMillis": Int64(up_ns // NS_PER_MS),
            "uptimeEstimate": Int64(up_ns // NS_PER_S),
            "localTime": DatetimeMS(self._database.wall_ms()),
            **{
                name: section
                for name, section in sections.items()
                if command.body.get(name) not in SECTION_EXCLUDING_VALUES
            },
            "ok": 1.0,
        }

    def _build_sections(self, up_ns: int) -> Body:
        usage, open_count = self._usage, len(self._usage.connections)
        operations = usage.count_operations()
        memory_bytes = self._database.diagnostics.health.vitals().memory_bytes
        resident = {} if memory_bytes is None else {"resident": memory_bytes // MIB}
        sections: Body = {
            "asserts": {"user": usage.failure_count},
            "connections": {
                "current": open_count,
                "available": max(0, self._connections_max - open_count),
                "totalCreated": usage.connection_count,
                # Add one for this command, which runs inline and so is not in `running`.
                "active": len(usage.running) + 1,
            },
            # There is no global lock, so no command waits for one.
            "globalLock": {
                "totalTime": Int64(up_ns // NS_PER_US),
                "currentQueue": {"total": 0, "readers": 0, "writers": 0},
            },
            "mem": {"bits": 64, **resident, "supported": bool(resident)},
            "metrics": {"cursor": {"open": {"total": Int64(self._cursors.count)}}},
            "network": {
                "bytesIn": Int64(usage.received_bytes),
                "bytesOut": Int64(usage.sent_bytes),
                "numRequests": Int64(usage.request_count),
            },
            "opLatencies": {
                kind: {name: Int64(number) for name, number in numbers.items()}
                for kind, numbers in format_latencies(usage.latencies).items()
            },
            "opcounters": {kind: Int64(operations[kind]) for kind in (*OPCOUNTER_NAMES.values(), "command")},
            "storageEngine": {"name": "raftdoc", "supportsCommittedReads": True, "readOnly": False, "persistent": True},
            "transactions": {
                "currentOpen": Int64(self._transactions.open_count),
                "totalStarted": Int64(self._transactions.started_count),
                "totalCommitted": Int64(self._transactions.committed_count),
            },
        }
        if self._set is not None:
            role = self._set.role()
            sections["repl"] = {"isWritablePrimary": role.is_writable, **role.shown}
        return sections
