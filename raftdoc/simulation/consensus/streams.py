"""Snapshot transfers: a leader's pinned state goes to a new incarnation on a follower, in production chunks.

The offer, the chunks, the flush and the install are separate events, so the world may crash, cut off or pause any node
between them. The windowing and retransmission protocol (`raftdoc.node.snapshot_stream`) is not simulated here.
"""

from __future__ import annotations

from random import Random
from typing import Final, NamedTuple

from raftdoc.ids import BootId, Incarnation, NodeId
from raftdoc.raft import SnapshotMeta, SnapshotOffer, SnapshotVerdict
from raftdoc.raft.invariants import require
from raftdoc.simulation.consensus.disk import GROUP
from raftdoc.simulation.consensus.host import HostWorld, SimulatedHost
from raftdoc.simulation.consensus.plan import MS
from raftdoc.statemachine.digest import DigestBuilder, find_differing_names
from raftdoc.storage.engine import EngineBusy
from raftdoc.storage.keyspace import GroupKeys
from raftdoc.storage.snapshot import KEY_SCOPE_BYTES, ChunkDamaged, ChunkReader, ChunkWriter, SnapshotDataChunk

REPLAY_BUFFER_STREAMS_MAX: Final = 10
CORRUPTION_PROBABILITY: Final = 0.05
LOSS_PROBABILITY: Final = 0.1


class SnapshotStream(NamedTuple):
    sender: NodeId
    sender_epoch: int
    boot_id: BootId
    peer: NodeId
    meta: SnapshotMeta
    chunks: tuple[SnapshotDataChunk, ...]
    digest: dict[str, str]


class SnapshotStreams:
    """The snapshot transfers of one world."""

    def __init__(self, world: HostWorld, random: Random) -> None:
        self._world = world
        self._random = random
        self._old: list[SnapshotStream] = []

    def begin(self, host: SimulatedHost, peer: NodeId) -> None:
        """Pin the state of a leader and offer it, as `SnapshotSender` does."""
        core, machine = host.core, host.machine
        index = machine.applied_index
        meta = SnapshotMeta(
            core.term, index, core.log.term_at(index), core.configuration_at(index), machine.log_time_ms
        )
        reader = ChunkReader(host.disk_model.engine.snapshot(), GroupKeys(GROUP, host.replica.incarnation))
        chunks = tuple(iter(reader.read, None))
        reader.close()
        stream = SnapshotStream(host.node, host.boot, host.boot_id, peer, meta, chunks, machine.digest())
        self._old = [*self._old[-REPLAY_BUFFER_STREAMS_MAX:], stream]
        self._world.count("snapshots")
        self._world.trace_event("offer", host.node, peer, f"state at {index}")
        self._schedule_after_delay(self._on_offer_arrived, stream)

    def replay_old_snapshot(self, host: SimulatedHost, random: Random) -> None:
        """Offer an old snapshot to a node again, or redeliver an old snapshot's chunks."""
        others = [stream for stream in self._old if stream.sender != host.node]
        if others:
            stream = random.choice(others)._replace(peer=host.node)
            self._schedule_after_delay(
                self._on_offer_arrived if random.random() < 0.5 else self._receive_snapshot, stream, host.boot
            )

    def _on_offer_arrived(self, stream: SnapshotStream, _: int = 0) -> None:
        """Handle the arrival of the offer at the peer."""
        peer = self._world.hosts[stream.peer]
        if not self._is_peer_reachable(stream):
            self._world.schedule(self._random.randrange(1, 400) * MS, self._report_result, stream, False)
            return
        meta = stream.meta
        offer = SnapshotOffer(meta.term, meta.index, meta.index_term, stream.boot_id)
        verdict = peer.core.on_snapshot_offer(stream.sender, offer, peer.clock())
        self._world.count(f"offer_{verdict.value}")
        peer.process_core_output()
        if verdict is SnapshotVerdict.ACCEPT:
            self._schedule_after_delay(self._receive_snapshot, stream, peer.boot)
        else:
            self._schedule_after_delay(self._report_result, stream, verdict is not SnapshotVerdict.REFUSED)

    def _receive_snapshot(self, stream: SnapshotStream, epoch: int) -> None:
        """Write the arrived chunks to a new incarnation on the peer, and check that they are intact."""
        peer = self._world.hosts[stream.peer]
        is_lost = self._random.random() < LOSS_PROBABILITY and not self._world.is_calm
        if is_lost or not self._is_peer_reachable(stream) or peer.boot != epoch:
            self._schedule_after_delay(self._report_result, stream, False)
            return
        incarnation = peer.disk_model.fresh_incarnation()
        try:
            is_whole = self._write_chunks(stream, peer, incarnation)
        except EngineBusy:
            self._world.count("busy_streams")
            self._schedule_after_delay(self._receive_snapshot, stream, epoch)
            return
        if not is_whole:
            self._world.count("damaged_chunks")
            self._schedule_after_delay(self._report_result, stream, False)
            return
        machine = peer.open_state_machine(incarnation)
        require(machine.applied_index == stream.meta.index, "I9: a state of another index", machine.applied_index)
        self._schedule_after_delay(self._install, stream, peer.boot, incarnation)

    def _write_chunks(self, stream: SnapshotStream, peer: SimulatedHost, incarnation: Incarnation) -> bool:
        keys = GroupKeys(GROUP, incarnation)
        writer, stored, after = ChunkWriter(keys), DigestBuilder(keys), b""
        for chunk in stream.chunks:
            if self._random.random() < CORRUPTION_PROBABILITY and not self._world.is_calm:
                data = bytearray(chunk.data)
                data[self._random.randrange(len(data))] ^= 1 << self._random.randrange(8)
                chunk = chunk._replace(data=bytes(data))  # noqa: PLW2901  # what came is not what was sent
            try:
                changes = writer.decode_changes(chunk, after)
            except ChunkDamaged:
                return False
            peer.disk_model.engine.write(changes)
            for key, value in changes.items():
                assert value is not None, key
                stored.add(key, value)
            after = next(reversed(changes))[KEY_SCOPE_BYTES:]
        wrong = find_differing_names(stored.result(), stream.digest)
        require(not wrong, "I5: a state is not what was sent", stream.sender, stream.peer, wrong)
        return True

    def _install(self, stream: SnapshotStream, epoch: int, incarnation: Incarnation) -> None:
        """Flush the completely received state, then switch the log to it."""
        peer = self._world.hosts[stream.peer]
        is_ok = peer.is_reachable and peer.boot == epoch and not peer.core.is_installing
        if is_ok:
            peer.disk_model.engine.flush()
            is_ok = peer.core.install_snapshot(stream.meta, incarnation, peer.clock())
            if is_ok:
                peer.replica.freeze()
            self._world.count("installs" if is_ok else "unwanted_installs")
            peer.process_core_output()
        self._schedule_after_delay(self._report_result, stream, is_ok)

    def _report_result(self, stream: SnapshotStream, is_ok: bool) -> None:
        """Report the result to the sender, unless it has crashed. A paused sender gets it when it resumes."""
        sender = self._world.hosts[stream.sender]

        def report() -> None:
            sender.core.on_snapshot_status(stream.peer, is_ok, sender.clock())
            sender.process_core_output()

        sender.run_in_boot(stream.sender_epoch, report)

    def _is_peer_reachable(self, stream: SnapshotStream) -> bool:
        peer = self._world.hosts[stream.peer]
        return peer.is_reachable and not self._world.network.is_cut(stream.sender, stream.peer)

    def _schedule_after_delay(self, act: object, *arguments: object) -> None:
        wait_ns = self._random.choice((1, 1, 5, 60)) * self._world.plan.delay_ns
        self._world.schedule(wait_ns, act, *arguments)  # type: ignore[arg-type]
