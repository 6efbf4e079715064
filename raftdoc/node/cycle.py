"""The node's main loop. One pass, called a *cycle*, drives many replicas with a single fsync.

Every event is queued for the next cycle: messages, proposals, reads, completed writes and ticks. A cycle takes all
queued events, steps every affected replica, and then does each of these things once:

    1. messages from peers         -> core.step
    2. completed log writes        -> core.on_persisted, and the messages that waited for them
    3. a tick, when one is due     -> core.tick, deadlines, the clock watchdog, a stalled disk
    4. proposals and reads         -> core.propose, core.read: one entry and one read context per group
    5. every Ready                 -> one frame per peer, and one log frame for the log writer
    6. apply, in slices            -> waiting calls get their results; a leader's next entry is computed in advance

On a saturated node, a group delays its proposals until its previous entry is committed, unless that entry is large or
its quorum is in another region. Every entry costs an append, an acknowledgement, a commit and an engine write on each
replica, and with many groups each entry would otherwise hold only one or two commands.

The groups of a heavy tenant, which `fairness` is throttling, skip proposing and applying in an ordinary cycle. They do
that work in a cycle that `fairness` starts for them.

No `await` stands between reading and writing replica state: the cycle is the lock.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from raftdoc.ids import GroupId, Index, NodeId
from raftdoc.limits import (
    APPLY_SLICE_MS,
    KIB,
    LOG_LOOP_WRITE_BYTES_MAX,
    NS_PER_MS,
    NS_PER_US,
    SATURATED_APPLY_REST_MS,
    WALL_CLOCK_SKEW_MS_MAX,
)
from raftdoc.node.fairness import ROUND_NS
from raftdoc.node.log_writer import LogWriteTicket, Persister, build_persist_record
from raftdoc.node.node import Node
from raftdoc.node.peer_messages import handle_frame
from raftdoc.node.replica import Replica, StateMachine
from raftdoc.node.snapshots import SnapshotManager
from raftdoc.node.tenants import LOG_COST_NS_PER_BYTE, CpuLedger, Tenant
from raftdoc.node.ticker import process_tick
from raftdoc.primitives.records import FrozenRecord
from raftdoc.raft import LogMark, RoleChange
from raftdoc.raft.messages import Message
from raftdoc.statemachine.effort import UNLIMITED_EFFORT
from raftdoc.storage.engine import UncachedKeys
from raftdoc.storage.log.log import LogRecord, SharedLog

SHORT_ENTRY_BYTES_MAX = 2048
"""In each cycle, one replica may apply ahead of the others that wait, if its next entry is at most this large."""
HEAVY_FRAME_BYTES: Final = 256 * KIB
"""A heavy tenant's cycle stops proposing at this size, because a light write may have to wait for its log frame."""
HEAVY_EFFORT_US_MAX: Final = 1500
"""A heavy tenant's entry with a higher estimated apply time is computed in a thread, which the loop can interrupt."""


class PostPersistWork(FrozenRecord, frozen=True):
    """The work to do for one group once a log frame is durable."""

    replica: Replica
    mark: LogMark
    messages: list[tuple[NodeId, Message]]


class CycleRunner:
    """Executes the cycles of a node. Pass `run` to `Node.start`."""

    def __init__(
        self,
        node: Node,
        log: SharedLog,
        persister: Persister,
        snapshots: SnapshotManager,
        on_applied: Callable[[Replica], None],
    ) -> None:
        """`on_applied` is called whenever the state of a replica has changed, by entries or by a snapshot."""
        self._node = node
        self._log, self._persister = log, persister
        self._snapshots = snapshots
        self._on_applied = on_applied
        self._heavy = HeavyCycles(node.tenants, node.run_cycle)

    def run(self) -> bool:
        """Run one cycle. Return whether work is left that did not fit into it."""
        node = self._node
        now_ns = node.clock.now_ns()
        node.metrics.cycles.value += 1
        if node.inbox:
            inbox, node.inbox = node.inbox, []
            for peer, items in inbox:
                handle_frame(node, peer, items, now_ns)
        if node.durable:
            self._process_durable_frames(now_ns)
        if node.is_tick_due:
            node.is_tick_due = False
            process_tick(node, self._persister.oldest_submitted_ns(), now_ns)
            self._snapshots.tick(now_ns)
        if node.forwarding.queued:
            self._forward_queued(now_ns)
        if node.patient and any(replica.proposals.is_due for replica in node.touched.values()):
            self._piggyback_non_urgent()
        touched, node.touched = list(node.touched.values()), {}
        has_heavy = bool(node.fairness.backlogs)
        for replica in touched:
            is_heavy = has_heavy and self._heavy.is_heavy(replica)
            if replica.proposals.is_due and not is_heavy and not self._is_batching(replica):
                self._propose_queued(replica, now_ns)
            if replica.reads.asking:
                node.read_context += 1
                replica.request_read_index(node.read_context, now_ns)
        self._send_and_persist(touched, now_ns)
        if has_heavy:
            touched = self._defer_heavy(touched, now_ns)
        self._apply_committed(touched, now_ns, APPLY_SLICE_MS * NS_PER_MS, UNLIMITED_EFFORT)
        if self._heavy.granted is not None:
            self._serve_deferred(self._heavy.take_granted())
        snapshots = self._snapshots
        if (snapshots.receiver.streams or snapshots.sender.streams) and snapshots.run_cycle(now_ns):
            node.schedule_cycle()
            return True
        return bool(node.touched)

    def _process_durable_frames(self, now_ns: int) -> None:
        node = self._node
        tickets, node.durable = node.durable, []
        for done in tickets:
            self._acknowledge_durable_frame(done, now_ns)
            # Safety: a removed replica must not displace a later replica of the same group in `touched`.
            waiting = [*[note.replica for note in done.notes], *self._heavy.on_frame_durable(done)]
            node.touched.update((replica.group, replica) for replica in waiting if node.is_hosting(replica))

    def _acknowledge_durable_frame(self, ticket: LogWriteTicket, now_ns: int) -> None:
        """Report a durable frame to the log and the cores, and queue the messages that waited for it."""
        self._log.durable(ticket.pending)
        for note in ticket.notes:
            replica: Replica = note.replica
            if self._node.is_hosting(replica):
                replica.core.on_persisted(note.mark, now_ns)
                for peer, message in note.messages:
                    self._node.outbox.put(peer, replica.group, message)

    def _forward_queued(self, now_ns: int) -> None:
        for peer, group, forward in self._node.forwarding.take_messages(now_ns):
            self._node.outbox.put(peer, group, forward)

    def _piggyback_non_urgent(self) -> None:
        """Add the non-urgent proposals to this cycle, which writes a log frame and sends messages anyway."""
        node = self._node
        patient, node.patient = node.patient, {}
        for replica in patient.values():
            replica.proposals.is_due = bool(replica.proposals.queued)
        node.touched.update(patient)

    def _is_batching(self, replica: Replica) -> bool:
        """Return whether the replica should delay its queued commands until its previous entry is committed.

        The caller need not schedule a cycle for the delayed commands. An acknowledgement, a completed log write or the
        next tick will cause the replica to be processed again.
        """
        node = self._node
        # Don't delay commands while `fairness` is throttling a heavy tenant (`backlogs` is not empty), because
        # `fairness` then decides the order of the work.
        return node.admission.saturated_ticks > 0 and not node.fairness.backlogs and replica.is_committing_small_entries

    def _propose_queued(self, replica: Replica, now_ns: int, bytes_max: int | None = None) -> None:
        node = self._node
        wall_ms, raw_ns = node.clock.wall_ms(), node.clock.raw_ns()
        time_ms = node.staleness.entry_time_ms(node.clock.now_ns(), raw_ns, wall_ms)
        if wall_ms - time_ms > WALL_CLOCK_SKEW_MS_MAX and node.staleness.is_suspend_unconfirmed(now_ns, raw_ns):
            # The clock has jumped. If the machine really was suspended, the earlier timestamp would make new
            # idempotency keys fail (`key_ahead`). Wait for the peers' clocks, and retry on the next tick.
            replica.proposals.is_due = False
        else:
            if node.health.is_disk_full or node.loads.full:
                node.reserve.reject_if_out_of_space(replica)
            if node.round_trips.remote or replica.proposals.round_trip_ns:
                replica.proposals.round_trip_ns = node.round_trips.to_quorum_ns(replica.core.configuration.voters)
            served_us = replica.served_us
            replica.propose(time_ms, now_ns, node.level, bytes_max)
            if (tenant := node.tenants.by_group.get(replica.group)) is not None:
                tenant.charge((replica.served_us - served_us) * NS_PER_US)

    def _send_and_persist(self, touched: Iterable[Replica], now_ns: int) -> LogWriteTicket | None:
        """Send the messages and submit the log frame. If the write completes inline, also send what waited for it.

        Return the frame's ticket if it is not durable yet.
        """
        outbox = self._node.outbox
        while True:
            records, notes = self._collect_ready(touched)
            # Send before writing, so that the peers write to their disks in parallel with this node. A saturated node
            # delays its small messages until after the write, so that they can share a frame with the write's
            # acknowledgements.
            outbox.send(holds_small=bool(records and self._node.admission.saturated_ticks))
            if not records:
                return None
            ticket = LogWriteTicket(self._log.append(records), notes, now_ns)
            if not self._persister.submit(ticket):
                outbox.send()
                return ticket
            now_ns = self._node.clock.now_ns()
            self._acknowledge_durable_frame(ticket, now_ns)
            touched = [note.replica for note in notes]

    def _collect_ready(self, touched: Iterable[Replica]) -> tuple[list[LogRecord], list[PostPersistWork]]:
        """Collect every Ready. Return the records for one shared log frame, and put the messages into the outbox."""
        node = self._node
        records, node.records = node.records, []
        notes: list[PostPersistWork] = []
        roles: list[tuple[GroupId, RoleChange]] = []
        for replica in touched:
            if replica.commit_times is not None:
                replica.commit_times.record(replica.core, node.clock.now_ns)
            if not (replica.core.has_ready() and node.is_hosting(replica)):
                continue
            ready = replica.core.take_ready()
            for peer, message in ready.messages:
                node.outbox.put(peer, replica.group, message)
            if ready.snapshots:
                self._snapshots.queue_snapshots(replica, ready.snapshots)
            if ready.installed is not None:
                # Safety: the entries of this Ready follow the snapshot, so switch to its state first.
                self._snapshots.activate_installed(replica, ready.installed)
                self._on_applied(replica)
            replica.handle_ready(ready)
            if ready.role is not None and ready.role != replica.logged_role:
                replica.logged_role = ready.role
                roles.append((replica.group, ready.role))
            task = ready.persist
            if task is not None:
                if task.entries and (uncached := replica.machine.find_uncached_for_entries(task.entries)):
                    self._prefetch_for_entries(replica, task.entries[0].index, uncached)
                records.append(build_persist_record(replica.group, task))
                notes.append(PostPersistWork(replica, task.mark, task.messages_after))
        if roles:
            node.metrics.record_role_changes(roles)
        return records, notes

    def _prefetch_for_entries(self, replica: Replica, first: Index, uncached: UncachedKeys) -> None:
        """Load what newly appended entries will read, while they are replicated. Their apply waits for that."""
        replica.prefetching.append(first)
        self._node.executors.prefetch(uncached).add_done_callback(partial(self._on_prefetched, replica, first))

    def _on_prefetched(self, replica: Replica, first: Index, future: asyncio.Future[None]) -> None:
        node = self._node
        replica.prefetching.remove(first)
        error = None if future.cancelled() else future.exception()
        if node.is_closed:
            return
        if error is not None:
            node.fail(error)
        elif node.is_hosting(replica):
            node.schedule_replica(replica)

    def _apply_committed(self, touched: Iterable[Replica], now_ns: int, budget_ns: int, effort_max: int) -> None:
        """Apply at least one slice, and more until the time budget is used up. The next cycle continues."""
        read_ns = self._node.clock.now_ns
        until_ns = read_ns() + budget_ns
        served: list[Replica] = []
        short: list[Replica] = []
        for replica in touched:
            if not self._node.is_hosting(replica):
                continue  # Removed by a catalog entry that was applied earlier in this loop.
            has_more = replica.should_apply_now(now_ns)
            if has_more and (not served or read_ns() < until_ns + budget_ns):
                served.append(replica)
                has_more = self._apply_slices(replica, until_ns, now_ns, effort_max)
            elif has_more and len(replica.to_apply[0].payload) <= SHORT_ENTRY_BYTES_MAX:
                short.append(replica)
            can_propose = replica.proposals.is_due and not self._is_batching(replica)
            self._reschedule(replica, now_ns, has_more=has_more or can_propose)
        if short:
            # One request can give a long slice to each of 64 shards. A small write must not wait for all of them.
            shortest = min(short, key=lambda each: len(each.to_apply[0].payload))
            self._apply_slices(shortest, until_ns, now_ns, effort_max)
            served.append(shortest)
        if self._node.touched:
            self._move_to_back(served)
        for replica in touched:
            if replica.proposals.in_flight and read_ns() < until_ns:
                replica.speculate_next_entry()

    def _apply_slices(self, replica: Replica, until_ns: int, now_ns: int, effort_max: int) -> bool:
        """Apply at least one slice of a replica; return whether it has more to do now."""
        node = self._node
        before, before_bytes = replica.applied_entries, replica.applied_bytes
        tenants = node.tenants
        started_ns = tenants.cpu_ns()
        has_more = replica.apply_until(until_ns, now_ns, node.clock.now_ns, effort_max)
        if node.admission.saturated_ticks and not replica.to_apply and now_ns >= replica.stays_fresh_until_ns:
            replica.rests_until_ns = now_ns + SATURATED_APPLY_REST_MS * NS_PER_MS
        if (tenant := tenants.by_group.get(replica.group)) is not None:
            tenant.charge(tenants.cpu_ns() - started_ns + (replica.applied_bytes - before_bytes) * LOG_COST_NS_PER_BYTE)
        if replica.applied_entries != before:
            node.metrics.applied_entries.value += replica.applied_entries - before
            node.metrics.applied_bytes.value += replica.applied_bytes - before_bytes
            if replica.digest_taken is not None:
                node.digests.broadcast_new_digest(replica, node.outbox.put)
            self._on_applied(replica)
            node.health.state_refuses_since_ns = None
        elif replica.is_busy and node.health.state_refuses_since_ns is None:
            node.health.state_refuses_since_ns = now_ns
        if replica.is_working_out:
            self._compute_entry_in_thread(replica)
        return has_more

    def _compute_entry_in_thread(self, replica: Replica) -> None:
        """Compute the effects of a replica's next entry in a thread, because it would block the event loop too long."""
        node = self._node
        node.metrics.entries_beside.value += 1
        machine = replica.machine
        tenant = node.tenants.by_group.get(replica.group)
        future = node.executors.run_apply(tenant, machine.compute_next_entry, replica.to_apply[0])
        future.add_done_callback(partial(self._on_entry_computed, replica, machine))

    def _on_entry_computed(self, replica: Replica, machine: StateMachine, future: asyncio.Future[None]) -> None:
        node = self._node
        if future.cancelled() or node.is_closed:
            return
        error = future.exception()
        if not node.is_hosting(replica) or replica.machine is not machine:
            # A snapshot has replaced that state, or the replica was removed, so the result is not needed.
            return
        if error is not None:
            node.is_closed = True
            node.fail(error)
            return
        replica.is_working_out = False
        node.schedule_replica(replica)

    def _reschedule(self, replica: Replica, now_ns: int, *, has_more: bool) -> None:
        """Decide when a replica gets its next cycle and its next tick."""
        if has_backlog := replica.core.has_ready():
            # The core hands out committed entries in batches. A replica that is catching up must not rest between them.
            replica.rests_until_ns = 0
        if has_more or has_backlog or replica.reads.asking:
            self._node.schedule_replica(replica)
        replica.reschedule_tick()
        if replica.is_parked or replica.core.can_skip_ticks:
            self._update_parking(replica, now_ns)

    def _update_parking(self, replica: Replica, now_ns: int) -> None:
        """Park or unpark a replica. The log of a group that has become quiescent can be truncated."""
        node = self._node
        if node.quiescent.update_parking(replica, now_ns):
            node.staleness.on_quiescent(replica)
            if replica.is_leader:
                node.broadcast_match_index(replica)

    def _move_to_back(self, served: list[Replica]) -> None:
        """Let the replicas that were not served in this cycle come first in the next one."""
        for replica in served:
            again = self._node.touched.pop(replica.group, None)
            if again is not None:
                self._node.touched[replica.group] = again

    def _defer_heavy(self, replicas: list[Replica], now_ns: int) -> list[Replica]:
        """Set aside the replicas that must wait for the cycle of a heavy tenant, and return the others."""
        others = []
        for replica in filter(self._node.is_hosting, replicas):
            if self._heavy.try_defer(replica, now_ns):
                self._reschedule(replica, now_ns, has_more=False)
            else:
                others.append(replica)
        return others

    def _serve_deferred(self, deferred: Iterable[Replica]) -> None:
        """Propose and apply a limited amount for the replicas of one heavy tenant."""
        now_ns = self._node.clock.now_ns()
        replicas = [replica for replica in deferred if self._node.is_hosting(replica)]
        bytes_left = self._heavy.proposal_bytes_max
        proposed: list[Replica] = []
        for replica in replicas:
            if replica.proposals.is_due and bytes_left > 0:
                before = replica.proposals.in_flight_bytes
                self._propose_queued(replica, now_ns, bytes_left)
                bytes_left -= replica.proposals.in_flight_bytes - before
                proposed.append(replica)
        ticket = self._send_and_persist(replicas, now_ns)
        if ticket is not None and proposed:
            self._heavy.on_frame_submitted(ticket)
        self._apply_committed(replicas, now_ns, ROUND_NS // 2, HEAVY_EFFORT_US_MAX)
        self._move_to_back(proposed)


class HeavyCycles:
    """Tracks the replicas that skip the proposals and the apply of ordinary cycles, because their tenant is heavy."""

    def __init__(self, ledger: CpuLedger, run_cycle: Callable[[], object]) -> None:
        self._tenants = ledger.by_group
        self._run_cycle = run_cycle
        self._deferred: dict[Tenant, dict[GroupId, Replica]] = {}
        self.granted: Tenant | None = None
        """The heavy tenant for which the current cycle was started."""
        self._frame: LogWriteTicket | None = None
        """A large frame of a heavy tenant that is not durable yet. Heavy tenants propose nothing meanwhile."""
        self._awaiting_frame: dict[GroupId, Replica] = {}

    @property
    def proposal_bytes_max(self) -> int:
        """How much the granted tenant may propose now."""
        return HEAVY_FRAME_BYTES if self._frame is None else 0

    def is_heavy(self, replica: Replica) -> bool:
        tenant = self._tenants.get(replica.group)
        return tenant is not None and tenant.backlog is not None

    def try_defer(self, replica: Replica, now_ns: int) -> bool:
        """Leave a replica for the cycle of its tenant. Return False if the tenant is light, or it has no work."""
        tenant = self._tenants.get(replica.group)
        if tenant is None or tenant.backlog is None:
            return False
        if replica.should_apply_now(now_ns) or (replica.proposals.is_due and self._frame is None):
            self._deferred.setdefault(tenant, {})[replica.group] = replica
            tenant.backlog.request_cycle(partial(self._grant_cycle, tenant))
            return True
        if replica.proposals.is_due:
            self._awaiting_frame[replica.group] = replica
        return replica.proposals.is_due

    def take_granted(self) -> Iterable[Replica]:
        """Return the deferred replicas of the granted tenant. Some may have left the node."""
        assert self.granted is not None
        return self._deferred.pop(self.granted, {}).values()

    def on_frame_submitted(self, ticket: LogWriteTicket) -> None:
        """Record the frame that has the granted tenant's proposals."""
        if ticket.byte_count > LOG_LOOP_WRITE_BYTES_MAX:
            self._frame = ticket

    def on_frame_durable(self, ticket: LogWriteTicket) -> Iterable[Replica]:
        """Return the replicas whose proposals have waited for this frame. Some may have left the node."""
        if ticket is not self._frame:
            return ()
        awaiting, self._awaiting_frame, self._frame = self._awaiting_frame, {}, None
        return awaiting.values()

    def _grant_cycle(self, tenant: Tenant) -> None:
        self.granted = tenant
        self._run_cycle()
        self.granted = None
