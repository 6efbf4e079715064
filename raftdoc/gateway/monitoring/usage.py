"""Counts the driver commands that this node has served since it started."""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Mapping, Sized
from dataclasses import dataclass
from types import MappingProxyType
from typing import Final

from raftdoc.gateway.monitoring.sessions import RecentSessions
from raftdoc.gateway.request.command import MongoCommand
from raftdoc.limits import NS_PER_US

NAMESPACES_MAX: Final = 10_000
"""The maximum number of collections whose latencies are tracked. Beyond it, the least recently used is evicted."""
NAMESPACE_CHARS_MAX: Final = 512
OPCOUNTER_NAMES: Final[Mapping[str, str]] = MappingProxyType(
    {"find": "query", "insert": "insert", "update": "update", "delete": "delete", "getMore": "getmore"}
)
"""Maps a command to its name in `opcounters`. All other commands are counted as `command`."""
STATEMENT_FIELDS: Final[Mapping[str, str]] = MappingProxyType(
    {"insert": "documents", "update": "updates", "delete": "deletes"}
)
"""`opcounters` counts each element of these fields."""
LATENCY_KINDS: Final[Mapping[str, str]] = MappingProxyType(
    {
        **dict.fromkeys(("find", "getMore", "aggregate", "count", "distinct"), "reads"),
        **dict.fromkeys(("insert", "update", "delete", "findAndModify", "findandmodify", "bulkWrite"), "writes"),
    }
)
TOP_KINDS: Final[Mapping[str, str]] = MappingProxyType(
    {
        **dict.fromkeys(("update", "findAndModify", "findandmodify"), "update"),
        "find": "queries",
        "getMore": "getmore",
        "insert": "insert",
        "delete": "remove",
    }
)
"""Maps a command to its name in `top`. All other commands are counted as `commands`."""


@dataclass(slots=True)
class LatencyTotal:
    count: int = 0
    total_ns: int = 0


Latencies = defaultdict[str, LatencyTotal]
"""Latencies keyed by command name."""


class CommandUsageStats:
    def __init__(self, started_ns: int) -> None:
        self.started_ns = started_ns
        self.connections: Sized = ()
        """The open connections. The server assigns this attribute and `running`."""
        self.running: Sized = ()
        """The commands that are running as tasks, because they could not complete inline."""
        self.connection_count = 0
        self.failure_count = 0
        self.received_bytes = 0
        self.sent_bytes = 0
        self._untimed: Counter[str] = Counter()
        """Counts the commands that are not in `latencies`, by name.

        Commands that needed no login, or that were rejected before they ran, are counted under the empty name.
        """
        self._further_statements: Counter[str] = Counter()
        """Counts the statements beyond the first in each command, by command name."""
        self.latencies: Latencies = defaultdict(LatencyTotal)
        self.sessions = RecentSessions()
        self.by_namespace: OrderedDict[tuple[str, str], Latencies] = OrderedDict()
        """The latencies of successful commands, by database and collection."""

    @property
    def request_count(self) -> int:
        return self._count_commands().total()

    def count_operations(self) -> Counter[str]:
        """Return the `opcounters` section of serverStatus."""
        operations = Counter[str]()
        for name, count in [*self._count_commands().items(), *self._further_statements.items()]:
            operations[OPCOUNTER_NAMES.get(name, "command")] += count
        return operations

    def _count_commands(self) -> Counter[str]:
        return self._untimed + Counter({name: latency.count for name, latency in self.latencies.items()})

    def record_command(self, command: MongoCommand | None, now_ns: int, is_ok: bool) -> None:
        """Count a finished command. `command` is None if it needed no login, or was rejected before it ran."""
        if not is_ok:
            self.failure_count += 1
        if command is None:
            self._untimed[""] += 1
            return
        name = command.name
        self.sessions.record_use(command, now_ns)
        if name in STATEMENT_FIELDS and isinstance(statements := command.body.get(STATEMENT_FIELDS[name]), list):
            self._further_statements[name] += len(statements) - 1
        if command.is_feed:
            self._untimed[name] += 1
            return
        took_ns, latency = now_ns - command.started_ns, self.latencies[name]
        latency.count += 1
        latency.total_ns += took_ns
        if is_ok and command.diagnostic_collection_name is not None:
            key = command.database, command.diagnostic_collection_name
            if key in self.by_namespace or self._try_track_namespace(key):
                self.by_namespace.move_to_end(key)
                latency = self.by_namespace[key][name]
                latency.count += 1
                latency.total_ns += took_ns

    def _try_track_namespace(self, key: tuple[str, str]) -> bool:
        if not _can_track_namespace(key):
            return False
        self.by_namespace[key] = defaultdict(LatencyTotal)
        if len(self.by_namespace) > NAMESPACES_MAX:
            self.by_namespace.popitem(last=False)
        return True

    def latencies_of(self, database: str, collection: str) -> Latencies | None:
        """Return the latencies of the successful commands on a collection, or None if they are not counted."""
        key = database, collection
        return self.by_namespace.get(key, defaultdict(LatencyTotal) if _can_track_namespace(key) else None)


def _can_track_namespace(key: tuple[str, str]) -> bool:
    return sum(map(len, key)) <= NAMESPACE_CHARS_MAX


def _sum_by_kind(latencies: Latencies, kinds: Mapping[str, str]) -> dict[str, LatencyTotal]:
    totals = {kind: LatencyTotal() for kind in (*kinds.values(), "commands")}
    for name, latency in latencies.items():
        total = totals[kinds.get(name, "commands")]
        total.count += latency.count
        total.total_ns += latency.total_ns
    return totals


def format_latencies(latencies: Latencies) -> dict[str, dict[str, int]]:
    """Return latencies as MongoDB shows them: the sum in microseconds, and the number of commands."""
    totals = _sum_by_kind(latencies, LATENCY_KINDS)
    return {kind: {"latency": total.total_ns // NS_PER_US, "ops": total.count} for kind, total in totals.items()}


def format_top(latencies: Latencies) -> dict[str, dict[str, int]]:
    """Return a collection's entry in `top`. mongotop shows `readLock` and `writeLock` as read and write time."""
    by_access = _sum_by_kind(latencies, LATENCY_KINDS)
    totals = {
        "total": _sum_by_kind(latencies, {})["commands"],
        "readLock": by_access["reads"],
        "writeLock": by_access["writes"],
        **_sum_by_kind(latencies, TOP_KINDS),
    }
    return {kind: {"time": total.total_ns // NS_PER_US, "count": total.count} for kind, total in totals.items()}
