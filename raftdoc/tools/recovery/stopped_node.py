"""Read-only access to the data directory of a stopped node: its log, its groups and its state."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import msgpack

from raftdoc.cluster.factory import check_log_matches_state
from raftdoc.document import decode_key
from raftdoc.errors import StateCorrupt
from raftdoc.ids import CATALOG_GROUP, GroupId, Incarnation, Index, NodeId
from raftdoc.node.incarnations import IncarnationManager
from raftdoc.raft import Configuration
from raftdoc.raft.membership import decode_configuration
from raftdoc.raft.messages import Entry, EntryKind
from raftdoc.statemachine.catalog.machine import CatalogMachine
from raftdoc.statemachine.catalog.records import NodeRecord
from raftdoc.statemachine.commands.ops import OPS, Op, command_from_array
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.digest import find_differing_names, recompute_digest
from raftdoc.storage.data_directory import DataDirectory
from raftdoc.storage.engine import Engine
from raftdoc.storage.keyspace import GroupKeys
from raftdoc.storage.log.files import DirectoryFiles
from raftdoc.storage.log.reading import FrameReader, GroupReader
from raftdoc.storage.log.recovery import RecoveredLog, recover
from raftdoc.storage.memory import MemoryEngine
from raftdoc.storage.rocksdb import RocksEngine

ENTRIES_REPLAYED_MAX = 1 << 40
SHOWN_CHARS_MAX = 60


class GroupReport(NamedTuple):
    """A summary of one group's log and state."""

    group: GroupId
    database: str | None
    """None for the catalog, or if the group no longer belongs to any database."""
    term: int
    vote: str | None
    voters: tuple[NodeId, ...]
    first_index: Index
    last_index: Index
    applied_index: Index
    """The applied index of the last flushed state. Later entries are replayed at the next start."""
    collections: int
    documents: int


class StoppedNode:
    """A read-only view of a stopped node's data. Use `open_stopped` to create one."""

    def __init__(self, directory: DataDirectory, files: DirectoryFiles, engine: Engine) -> None:
        self.directory = directory
        self.identity = directory.identity
        self.log: RecoveredLog = recover(files, read_only=True)
        self._frames = FrameReader(files)
        self._engine = engine
        self._catalog = self._load_catalog_machine()

    def groups(self) -> list[GroupReport]:
        """Return a report of every group in the log.

        Raises:
            StateCorrupt: a record of the state cannot be read.
        """
        return [self._build_group_report(group) for group, log in sorted(self.log.groups.items()) if not log.has_left]

    def entries(self, group: GroupId, first: Index, count: int) -> Iterator[Entry]:
        """Yield up to `count` entries of a group, starting at `first` or at the oldest entry that is not compacted.

        Raises:
            LogCorrupt: a frame is damaged.
        """
        log = self.log.groups[group]
        index = max(first, log.compacted_index + 1)
        last = min(log.last_index, index + count - 1)
        yield from GroupReader(group, self.log.groups, self._frames).iter_entries(Index(index), Index(last))

    def check_state(self) -> None:
        """Raise StateCorrupt if the state does not match the log. This is the same check as at startup."""
        for report in self.groups():
            check_log_matches_state(
                self._engine, report.group, self.log.groups[report.group].to_recovered_group(), report.applied_index
            )

    def check_entries(self) -> None:
        """Read all entries, and raise LogCorrupt if one is damaged. Startup checks only the last segment."""
        for report in self.groups():
            for _ in self.entries(report.group, report.first_index, ENTRIES_REPLAYED_MAX):
                pass

    def node_records(self) -> dict[NodeId, NodeRecord]:
        """Return all current and former nodes, according to this node's catalog log, including uncommitted entries."""
        return dict(self.catalog.nodes)

    def has_reached_version(self, group: GroupId, level: int) -> bool:
        """Return whether the state of a group has reached a cluster version at the end of its log.

        Nodes with the same log return the same result.
        """
        machine = self._load_machine(group)
        assert isinstance(machine, DatabaseMachine), group
        later = self.entries(group, Index(machine.applied_index + 1), ENTRIES_REPLAYED_MAX)
        return machine.cluster_version >= level or any(
            each >= level
            for entry in later
            if entry.kind == EntryKind.COMMANDS
            for _, each, *_ in _decode_commands(entry)
        )

    def fresh_incarnation(self, group: GroupId) -> Incarnation:
        """Return a new incarnation number for a group, under which nothing is stored yet."""
        log = self.log.groups.get(group)
        return IncarnationManager(self._engine).allocate(group, above=0 if log is None else log.incarnation)

    def has_unrecorded_snapshot(self, group: GroupId) -> bool:
        """Return whether the state contains a complete or partial snapshot of a group that the log does not record."""
        return self.fresh_incarnation(group) > self.log.groups[group].incarnation + 1

    def recompute_digests(self, group: GroupId) -> tuple[dict[str, str], list[str]]:
        """Recompute a group's digests from its data. Return them, and the names of those that differ from the stored
        ones.
        """
        keys = GroupKeys(group, self.log.groups[group].incarnation)
        found = recompute_digest(self._engine, keys)
        return found, find_differing_names(found, self._load_machine(group).digest())

    def close(self) -> None:
        self._frames.close()
        self._engine.close()

    def _build_group_report(self, group: GroupId) -> GroupReport:
        log, machine = self.log.groups[group], self._load_machine(group)
        is_readable = isinstance(machine, DatabaseMachine) and not machine.is_closed
        collections = machine.collections() if is_readable and isinstance(machine, DatabaseMachine) else []
        return GroupReport(
            group=group,
            database=self._database_name_of(group),
            term=log.hard_state.term,
            vote=log.hard_state.vote,
            voters=configuration_of(self, group).voters,
            first_index=Index(log.compacted_index + 1),
            last_index=log.last_index,
            applied_index=machine.applied_index,
            collections=len(collections),
            documents=sum(info.document_count for info in collections),
        )

    def _load_machine(self, group: GroupId) -> CatalogMachine | DatabaseMachine:
        if group == CATALOG_GROUP:
            return self._catalog
        return DatabaseMachine(self._engine, GroupKeys(group, self.log.groups[group].incarnation))

    def _load_catalog_machine(self) -> CatalogMachine:
        log = self.log.groups.get(CATALOG_GROUP)
        return CatalogMachine(self._engine, GroupKeys(CATALOG_GROUP, log.incarnation if log else Incarnation(1)))

    @cached_property
    def catalog(self) -> CatalogMachine:
        """The catalog after replaying the whole log, built in memory."""
        return self.catalog_at(Index(ENTRIES_REPLAYED_MAX))

    def catalog_at(self, index: Index) -> CatalogMachine:
        """Return the catalog after applying the entries up to `index`, which must not be below the applied index."""
        if CATALOG_GROUP not in self.log.groups:
            return self._catalog
        log = self.log.groups[CATALOG_GROUP]
        if self._catalog.applied_index < log.last_index:
            # Entries can be applied only to a state that matches the log. A state that is ahead of the log is used as
            # it is.
            check_log_matches_state(self._engine, CATALOG_GROUP, log.to_recovered_group(), self._catalog.applied_index)
        keys = GroupKeys(CATALOG_GROUP, log.incarnation)
        memory = MemoryEngine()
        memory.write(dict(self._engine.scan(*keys.range())))
        machine = CatalogMachine(memory, keys)
        applied = machine.applied_index
        machine.apply(list(self.entries(CATALOG_GROUP, Index(applied + 1), index - applied)))
        return machine

    def _database_name_of(self, group: GroupId) -> str | None:
        owner = self.catalog.owner_of(group)
        return None if owner is None else owner.name


def configuration_of(node: StoppedNode, group: GroupId) -> Configuration:
    """Return the newest configuration in a group's log. In Raft it is in effect whether or not it is committed."""
    log = node.log.groups[group]
    if not log.configuration_indexes:
        return log.configuration
    (entry,) = node.entries(group, log.configuration_indexes[-1], 1)
    return decode_configuration(entry.payload)


@contextmanager
def open_stopped(path: Path) -> Iterator[StoppedNode]:
    """Open a data directory for reading, and prevent its node from starting while it is open.

    Raises:
        DataDirectoryLocked: the node is running.
        FormatTooNew, LogCorrupt, StateCorrupt: in the same cases as at node startup.
        NotADirectoryError: this is not the data directory of a node.
    """
    with closing(DataDirectory.open_read_only(path)) as directory:
        if directory.state_path.is_dir() and not any(directory.state_path.iterdir()):
            raise StateCorrupt(
                f"{directory.state_path} is empty; nothing was changed. If it is on a volume of its own, mount that; "
                "if the state is lost, replace the node"
            )
        files, engine = DirectoryFiles(directory.log_path), RocksEngine(directory.state_path, read_only=True)
        with closing(StoppedNode(directory, files, engine)) as stopped:
            yield stopped


def describe_entry(entry: Entry) -> str:
    """Format a log entry as one summary line, followed by one line for each of its commands.

    Raises:
        StateCorrupt: the payload is not an array of commands.
    """
    commands = _decode_commands(entry) if entry.kind == EntryKind.COMMANDS else []
    head = f"{entry.index}  term {entry.term}  {EntryKind(entry.kind).name.lower()}  {len(entry.payload)} bytes"
    return "\n".join([head, *(f"    {_describe_command(command)}" for command in commands)])


def _decode_commands(entry: Entry) -> list[list[Any]]:
    try:
        commands = msgpack.unpackb(entry.payload)
    except ValueError as error:
        raise StateCorrupt(f"the payload of entry {entry.index} is not msgpack: {error}") from error
    return list(commands)


def _describe_command(command: list[Any]) -> str:
    # The log may contain ops from a later release, whose field names are unknown here.
    op, _, request, *fields = command
    if op == Op.AUTHORED:
        return _describe_command(msgpack.unpackb(command_from_array(command).inner))
    if op == Op.FENCED and (fenced := command_from_array(command)).token is True:
        # Every change to a collection is wrapped with this token. Show the inner command, which is what operators look
        # for.
        return _describe_command(msgpack.unpackb(fenced.inner))
    name = OPS[op].name.lower() if op in OPS else f"op {op}"
    names = dict(enumerate(OPS[op].row.fields.split())) if op in OPS else {}
    shown = ", ".join(_describe_field(op, names.get(position), field) for position, field in enumerate(fields))
    return f"{name} {shown}" + (f"  key {request[0]}" if request else "")


def _describe_field(op: int, name: str | None, field: Any) -> str:
    if name == "id_key":
        return repr(decode_key(field)[0])
    if name is not None and name == OPS[op].row.secret and field is not None:
        return "(secret)"
    if isinstance(field, list):
        return f"[{len(field)} items]"
    text = field.decode(errors="replace") if isinstance(field, bytes) else str(field)
    if isinstance(field, bytes) and (not text.isprintable() or "\N{REPLACEMENT CHARACTER}" in text):
        # Show binary data, such as a transaction id, as hex. Raw bytes could break the line or control the terminal.
        text = field.hex()
    return text if len(text) <= SHOWN_CHARS_MAX else f"{text[:SHOWN_CHARS_MAX]}... ({len(text)} characters)"
