"""Builds this node's replicas, either recovered from its log or new."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from random import Random
from typing import TypeAlias

from raftdoc.errors import StateCorrupt
from raftdoc.ids import CATALOG_GROUP, BootId, GroupId, Incarnation, Index, NodeId, Term
from raftdoc.limits import (
    APPEND_BYTES_MAX,
    APPLY_ACCESS_CHANGES_MAX,
    APPLY_CHANGES_MAX,
    APPLY_EFFORT_US_MAX,
    CLOCK_RATE_ERROR_MAX,
    INFLIGHT_BYTES_MAX,
    INFLIGHT_MESSAGES_MAX,
    LEASE_MARGIN_MS,
    NS_PER_MS,
    PIECE_BYTES,
    QUIESCE_AFTER_MS,
    READ_QUEUE_MAX,
    UNCOMMITTED_BYTES_MAX_GROUP,
)
from raftdoc.node.clock import Clock
from raftdoc.node.incarnations import IncarnationManager
from raftdoc.node.replica import Replica, StateMachine
from raftdoc.raft import Configuration, Raft, RaftSettings, RestoredRaftState
from raftdoc.raft.membership import decode_configuration
from raftdoc.raft.messages import HardState
from raftdoc.statemachine.catalog.machine import CatalogMachine
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.storage.engine import Engine
from raftdoc.storage.keyspace import GroupKeys
from raftdoc.storage.log.log import LogRecord, RecoveredGroup, SharedLog


@dataclass(frozen=True, slots=True)
class RaftTuning:
    """The Raft settings that an operator can change."""

    heartbeat_interval_ms: int
    election_timeout_ms: int
    leases_enabled: bool
    cache_bytes_max: int
    earlier_timeout_ms: int = 0
    """The election timeout that this node used in its previous run."""
    piece_bytes: int = PIECE_BYTES
    """The size of the pieces of a large command. Only simulations change it."""
    quiesce_after_ms: int = QUIESCE_AFTER_MS


StateMachineFactory: TypeAlias = Callable[[Engine, GroupKeys], StateMachine]


def load_machine(engine: Engine, keys: GroupKeys) -> StateMachine:
    """Load the state machine for one incarnation of a group's state.

    Raises:
        StateCorrupt: a record cannot be read.
        FormatTooNew: the state was written by a newer release.
    """
    if keys.group == CATALOG_GROUP:
        return CatalogMachine(engine, keys, access_changes_max=APPLY_ACCESS_CHANGES_MAX)
    return DatabaseMachine(engine, keys, changes_max=APPLY_CHANGES_MAX, effort_max=APPLY_EFFORT_US_MAX)


class ReplicaFactory:
    def __init__(
        self,
        *,
        node: NodeId,
        boot_id: BootId,
        log: SharedLog,
        engine: Engine,
        clock: Clock,
        random: Random,
        tuning: RaftTuning,
        make_machine: StateMachineFactory = load_machine,
    ) -> None:
        self._node = node
        self._boot_id = boot_id
        self._log = log
        self._engine = engine
        self._clock = clock
        self._random = random
        self._tuning = tuning
        self._make_machine = make_machine
        self.incarnations = IncarnationManager(engine, log.needs_state)

    def recover_replica(self, group: GroupId, recovered: RecoveredGroup) -> Replica:
        """Rebuild the replica of a group from what was recovered from the log.

        Raises:
            StateCorrupt: the state lacks entries that the log no longer has.
        """
        machine = self.load_state_machine(group, recovered.incarnation)
        check_log_matches_state(self._engine, group, recovered, machine.applied_index)
        restored = build_restored_state(self._log, group, recovered, machine.applied_index)
        return self._build_replica(group, recovered.incarnation, restored, machine, is_new=False)

    def create_replica(self, group: GroupId, configuration: Configuration) -> tuple[Replica, LogRecord]:
        """Create a replica of a group on this node. Return it with the log record that makes it durable.

        Safety: if this node had a replica of the group before, the new one honors that replica's votes and
        acknowledgements. It then learns the group's members from the log, regardless of what the catalog says now.
        """
        before = self._log.group(group)
        hard_state, floor = HardState(), (Term(0), Index(0))
        if before is not None:
            hard_state, configuration = before.hard_state._replace(commit=Index(0)), Configuration(())
            # The previous replica's tombstone may not be in the log yet.
            floor = max(before.floor, (before.last_term, before.last_index))
        restored = RestoredRaftState(
            hard_state=hard_state,
            configuration=configuration,
            compacted_index=Index(0),
            compacted_term=Term(0),
            last_index=Index(0),
            last_term=Term(0),
            term_runs=(),
            applied_index=Index(0),
            floor=floor,
        )
        incarnation = self.incarnations.allocate(group, above=0 if before is None else before.incarnation)
        machine = self.load_state_machine(group, incarnation)
        replica = self._build_replica(group, incarnation, restored, machine, is_new=before is None)
        record = LogRecord(group, hard_state=hard_state, configuration=configuration, incarnation=incarnation)
        return replica, record

    @property
    def removed_groups(self) -> list[GroupId]:
        """The groups whose replica has been removed from this node."""
        return list(self._log.departed_groups)

    def drop_orphaned_state(self, groups: Mapping[GroupId, RecoveredGroup]) -> None:
        """Remove the state of groups that are not in the log. Such state is left over from incomplete snapshots."""
        self.incarnations.recover((group, recovered.incarnation) for group, recovered in groups.items())

    def load_state_machine(self, group: GroupId, incarnation: Incarnation) -> StateMachine:
        """Load the state machine for one incarnation of a group's state: see `load_machine`."""
        return self._make_machine(self._engine, GroupKeys(group, incarnation))

    def _build_replica(
        self,
        group: GroupId,
        incarnation: Incarnation,
        restored: RestoredRaftState,
        machine: StateMachine,
        *,
        is_new: bool,
    ) -> Replica:
        core = Raft(
            self._build_raft_settings(group, is_new=is_new),
            restored,
            self._log.reader(group),
            Random(self._random.getrandbits(64)),
            self._clock.now_ns(),
        )
        return Replica(group, incarnation, core, machine, self._tuning.piece_bytes)

    def _build_raft_settings(self, group: GroupId, *, is_new: bool) -> RaftSettings:
        tuning = self._tuning
        return RaftSettings(
            node=self._node,
            group=group,
            boot_id=self._boot_id,
            election_timeout_ns=tuning.election_timeout_ms * NS_PER_MS,
            earlier_timeout_ns=tuning.earlier_timeout_ms * NS_PER_MS,
            heartbeat_interval_ns=tuning.heartbeat_interval_ms * NS_PER_MS,
            clock_rate_error_max=CLOCK_RATE_ERROR_MAX,
            lease_margin_ns=LEASE_MARGIN_MS * NS_PER_MS,
            leases_enabled=tuning.leases_enabled,
            inflight_messages_max=INFLIGHT_MESSAGES_MAX,
            inflight_bytes_max=INFLIGHT_BYTES_MAX,
            append_bytes_max=APPEND_BYTES_MAX,
            uncommitted_bytes_max=UNCOMMITTED_BYTES_MAX_GROUP,
            holds_lone_entries=True,
            read_queue_max=READ_QUEUE_MAX,
            priority=0,
            cache_bytes_max=tuning.cache_bytes_max,
            refuse_votes_after_boot=not is_new,
        )


def check_log_matches_state(engine: Engine, group: GroupId, recovered: RecoveredGroup, applied_index: Index) -> None:
    """Raise StateCorrupt if a group's log does not continue from its applied state."""
    advice = (
        "If log/ or state/ is on a volume of its own, see that the right one is mounted; otherwise remove this node's "
        "data and replace the node"
    )
    if applied_index < recovered.compacted_index:
        raise StateCorrupt(
            f"group {group}: the state was applied up to index {applied_index}, but the log begins after "
            f"{recovered.compacted_index}. If state/ is on a volume of its own, see that it is mounted; otherwise "
            "remove this node's data and replace the node"
        )
    if applied_index > recovered.last_index:
        raise StateCorrupt(
            f"group {group}: the state was applied up to index {applied_index}, but the log ends at "
            f"{recovered.last_index}. {advice}"
        )
    if not applied_index and any(engine.scan(*GroupKeys(group, recovered.incarnation).range())):
        # Safety: this incarnation was being received or removed. The log must not be applied on top of partial data.
        raise StateCorrupt(f"group {group}: the state has only a part of its data, and no applied index. {advice}")


def build_restored_state(
    log: SharedLog, group: GroupId, recovered: RecoveredGroup, applied_index: Index
) -> RestoredRaftState:
    """Return the initial state for a group's Raft core: its log metadata and its durable applied index."""
    reader = log.reader(group)
    # The membership changes that are still in the log.
    changes = [reader.read(index, index, 1)[0] for index in recovered.configuration_indexes]
    return RestoredRaftState(
        hard_state=recovered.hard_state,
        configuration=recovered.configuration,
        compacted_index=recovered.compacted_index,
        compacted_term=recovered.compacted_term,
        last_index=recovered.last_index,
        last_term=recovered.last_term,
        term_runs=tuple(recovered.term_runs),
        applied_index=applied_index,
        configurations=tuple((entry.index, decode_configuration(entry.payload)) for entry in changes),
        floor=recovered.floor,
    )
