"""The profile command and system.profile: a log of driver commands per database, based on the slow log.

As in MongoDB, a profiling level applies to one database on one node. Level 1 uses the slow log's threshold, and level 0
does not turn the slow log off. The privileges are the same as for the slow log: `monitor` to read, and `admin` to
change.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import Any, Final

from raftdoc.access.grants import Verb
from raftdoc.cluster.diagnostics.activity import InFlightRequest
from raftdoc.cluster.diagnostics.redaction import DisclosureLevel, redact
from raftdoc.cluster.diagnostics.slow import FinishedRequest
from raftdoc.database.database import Database
from raftdoc.errors.mongo_codes import BAD_VALUE, INVALID_OPTIONS
from raftdoc.gateway.monitoring.usage import OPCOUNTER_NAMES
from raftdoc.gateway.options.field_types import wrong_value_error
from raftdoc.gateway.protocol.failures import CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import CommandSpec, MongoCommand, validate_namespace
from raftdoc.limits import DATABASES_MAX, NS_PER_MS, REQUEST_TIMEOUT_MS_MAX
from raftdoc.query.expressions.calendar import tagged_date

PROFILE_COLLECTION: Final = "system.profile"
ENTRIES_MAX: Final = 200
"""How many commands a node retains, across all databases."""
LEVEL_READ_CURRENT: Final = -1
LEVEL_OFF: Final = 0
LEVEL_SLOW: Final = 1
LEVEL_ALL: Final = 2


class Profiler:
    def __init__(self, database: Database) -> None:
        self._slow = database.diagnostics.slow
        self.levels: dict[str, int] = {}
        """The profiling level of each database. Databases at level LEVEL_OFF have no entry."""
        self._entries: deque[FinishedRequest] = deque(maxlen=ENTRIES_MAX)

    def command_specs(self) -> Mapping[str, CommandSpec]:
        return {"profile": CommandSpec(self.set_level, frozenset({"slowms", "sampleRate"}), (Verb.ADMIN,))}

    def override_command_specs(self) -> Mapping[str, CommandSpec]:
        """Return the command specs that replace the usual ones when `targets_profiler` is true."""
        return {
            "profile": CommandSpec(self.get_level, needs=(Verb.MONITOR,)),
            "drop": CommandSpec(self.drop_entries, needs=(Verb.ADMIN,)),
        }

    def get_level(self, command: MongoCommand) -> Body:
        was = self.levels.get(command.database, LEVEL_OFF)
        return {"was": was, "slowms": self._slow.threshold_ms, "sampleRate": 1.0, "ok": 1.0}

    async def set_level(self, command: MongoCommand) -> Body:
        validate_namespace(command.database)
        level, before = command.body[command.name], self.get_level(command)
        if level not in (LEVEL_READ_CURRENT, LEVEL_OFF, LEVEL_SLOW, LEVEL_ALL):
            raise wrong_value_error("profile", "-1, 0, 1 or 2", level, BAD_VALUE)
        if command.body.get("sampleRate", 1) != 1:
            raise CommandRefused("sampleRate must be 1: the profiler takes no samples", INVALID_OPTIONS)
        slow_ms = command.get_integer("slowms", before["slowms"])
        if slow_ms > REQUEST_TIMEOUT_MS_MAX:
            raise CommandRefused(f"slowms must be at most {REQUEST_TIMEOUT_MS_MAX}, not {slow_ms}", BAD_VALUE)
        if command.body.get("slowms") is not None:
            # In MongoDB, 0 means that every command is slow. In the slow log, 0 would turn logging off.
            await self._slow.set_threshold_on_all_nodes(command.request, max(1, slow_ms))
        if level == LEVEL_OFF:
            self.levels.pop(command.database, None)
        elif level != LEVEL_READ_CURRENT:
            self.levels[command.database] = int(level)
            if len(self.levels) > DATABASES_MAX:
                # Some of these databases no longer exist, most likely the first.
                del self.levels[next(iter(self.levels))]
        return before

    def drop_entries(self, command: MongoCommand) -> Body:
        others = [entry for entry in self._entries if entry.sources.database != command.database]
        self._entries = deque(others, maxlen=ENTRIES_MAX)
        return {"ns": command.namespace(PROFILE_COLLECTION), "ok": 1.0}

    def should_record(self, database: str, *, is_slow: bool) -> bool:
        """Return whether a database's profiling level requires a command to be recorded."""
        return self.levels.get(database, LEVEL_OFF) >= (LEVEL_SLOW if is_slow else LEVEL_ALL)

    def record_command(self, doing: InFlightRequest, took_ns: int, code: int, query: dict[str, Any] | None) -> None:
        entry = self._slow.build_entry(doing, took_ns, query, has_succeeded=not code)
        entry.record.update(code=code, took_ms=took_ns // NS_PER_MS)
        self._entries.append(entry)

    def list_entries(self, command: MongoCommand) -> list[dict[str, Any]]:
        """Return the profile entries of the command's database that the caller may see, as JSON, oldest first."""
        return [
            _format_entry(entry, disclosure, command)
            for entry in self._entries
            if entry.sources.database == command.database
            and (disclosure := entry.sources.disclosure(command.request.caller)) >= DisclosureLevel.NAMES
        ]


def targets_profiler(command: MongoCommand) -> bool:
    """Return whether a command targets `system.profile`, or only reads the profiling level."""
    named = command.body[command.name]
    if command.name == "profile":
        return named == LEVEL_READ_CURRENT and command.body.keys().isdisjoint(("slowms", "sampleRate"))
    return bool(named == PROFILE_COLLECTION)


def _format_entry(entry: FinishedRequest, disclosure: DisclosureLevel, command: MongoCommand) -> dict[str, Any]:
    record = redact(entry.record, disclosure)
    operation, collection = record["operation"], record["collection"]
    # Omit a redacted query, because MongoDB's tools would mistake its `?` placeholders for values.
    query = record["query"] if disclosure is DisclosureLevel.VALUES else None
    shown = {
        "op": "remove" if operation == "delete" else OPCOUNTER_NAMES.get(operation, "command"),
        "ns": command.namespace(collection or "$cmd"),
        "command": {operation: collection or 1, **(query or {})},
        "keysExamined": record["keys_examined"],
        "docsExamined": record["docs_examined"],
        "errCode": record["code"] or None,
        "millis": record["took_ms"],
        "ts": tagged_date(record["started_ms"] + record["took_ms"], ""),
        "client": record["address"],
        "user": "" if record["user"] is None else f"{record['user']}@admin",
    }
    return {name: value for name, value in shown.items() if value is not None}
