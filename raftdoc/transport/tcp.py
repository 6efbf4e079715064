"""Transport over TCP: one Sender per peer and lane, and one Listener."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any

from raftdoc.ids import BootId, NodeId
from raftdoc.limits import NS_PER_MS
from raftdoc.telemetry.log import RepeatSuppressor
from raftdoc.transport.encryption import PeerTls
from raftdoc.transport.handshake import LocalIdentity
from raftdoc.transport.host_names import HostNames
from raftdoc.transport.listener import Listener
from raftdoc.transport.metrics import TransportMetrics
from raftdoc.transport.roster import PeerRoster
from raftdoc.transport.sender import Sender
from raftdoc.transport.settings import TcpSettings
from raftdoc.transport.tasks import spawn
from raftdoc.transport.transport import Admit, Lane, Peer, Receiver, Refusal, Unreachable, parse_address
from raftdoc.wire.codec import Item

log = logging.getLogger("raftdoc.transport")

HUNG_PROCESS_REASON = "the process hangs, and a later one has replaced it"
_LANES = tuple(Lane)
"""Every write and every tick iterates over the lanes, and iterating over an enum runs Python code."""


class TcpTransport:
    """See Transport for the contract. All methods, including the constructor, must be called on the event loop.

    `admit(peer)` decides about every peer that has proved that it knows the secret, whichever side dialled. Messages
    pass only after that. `listen` is `host:port`. With port 0 the system chooses a port, which `address` returns.
    """

    def __init__(
        self,
        local: LocalIdentity,
        *,
        listen: str | None,
        admit: Admit,
        random: Random,
        metrics: TransportMetrics,
        settings: TcpSettings | None = None,
        tls: PeerTls | None = None,
        names: HostNames | None = None,
    ) -> None:
        self._local = local
        self._listen = None if listen is None else parse_address(listen)
        """None if the node accepts no peers."""
        self._admit = admit
        self._random = random
        self._metrics = metrics
        self._settings = settings or TcpSettings()
        self._tls = tls or PeerTls()
        self._names = names or HostNames({})
        self._receiver: Receiver | None = None
        self._on_unreachable: Unreachable | None = None
        self._faults: dict[NodeId, str] = {}
        self._listener: Listener | None = None
        self._is_closed = False
        self._senders: dict[tuple[NodeId, Lane], Sender] = {}
        self._remote: frozenset[NodeId] = frozenset()
        self._renewal: asyncio.Task[None] | None = None
        self._secret_renewals: dict[Sender, asyncio.Task[None]] = {}
        self._ending: set[asyncio.Future[Any]] = set()
        """The futures of the obsolete senders that are still closing."""
        self._roster = PeerRoster()
        self._broken: set[NodeId] = set()
        """The peers to report as unreachable at the end of this iteration of the event loop."""
        self._gate = RepeatSuppressor()
        self._made_ns = time.monotonic_ns()
        metrics.queued_bytes.read = self._queued_bytes
        metrics.plain_links.read = lambda: sum(sender.is_up and not sender.has_tls for sender in self._senders.values())

    @property
    def address(self) -> str:
        """The address on which this node listens, with the actual port. Only valid after `start`."""
        assert self._listener is not None
        return self._listener.address

    # The contract -----------------------------------------------------------------------------------

    @property
    def identity(self) -> Peer:
        local = self._local
        return Peer(local.node, local.store_id, local.boot_id, local.address, local.versions.highest)

    def send(self, peer: NodeId, lane: Lane, items: list[Item]) -> None:
        sender = self._senders.get((peer, lane))
        if sender is None:
            self._metrics.dropped_no_link.value += 1
        else:
            sender.send(items)

    def set_receiver(self, receiver: Receiver, on_unreachable: Unreachable) -> None:
        self._receiver = receiver
        self._on_unreachable = on_unreachable

    def set_peers(self, peers: Mapping[NodeId, str]) -> None:
        for address in peers.values():
            parse_address(address)
        if self._is_closed:
            return
        wanted = {node: address for node, address in peers.items() if node != self._local.node}
        gone = {node for node, _ in self._senders} - wanted.keys()
        if self._listener is not None:
            for node in sorted(gone):
                self._listener.drop(node, "the node is not a peer any more")
        for key, sender in list(self._senders.items()):
            if wanted.get(sender.peer) != sender.address:
                del self._senders[key]
                self._retire(sender)
        for node, address in wanted.items():
            for lane in Lane:
                if (node, lane) not in self._senders:
                    self._add(node, lane, address)

    def set_remote_peers(self, peers: frozenset[NodeId]) -> None:
        self._remote = peers
        for sender in self._senders.values():
            sender.is_remote = sender.peer in peers

    async def start(self) -> None:
        assert self._receiver is not None, "set_receiver comes before start"
        listener = Listener(self._local, self._tls, self._settings, self._metrics, self, self._receiver)
        if self._listen is not None:
            host, port = self._listen
            await listener.start(await self._names.choose_listen_host(host), port)
        self._listener = listener
        for sender in self._senders.values():
            sender.start()

    async def close(self) -> None:
        self._is_closed = True
        if self._renewal is not None:
            self._renewal.cancel()
        for renewal in self._secret_renewals.values():
            renewal.cancel()
        for sender in self._senders.values():
            self._ending.update(sender.end())
        if self._ending:
            await asyncio.wait(self._ending, timeout=self._settings.close_timeout_ms / 1000)
        for sender in self._senders.values():
            sender.abort()
        self._names.close()
        if self._listener is not None:
            await self._listener.close()

    def renew_links(self, at_once: bool) -> None:
        """Reconnect to all peers, one link at a time, after certificates have changed. No message is lost.

        Unless `at_once` is set, the reconnections are spread randomly over up to PEER_RENEWAL_MS_MAX, so that not all
        nodes do them together.
        """
        if self._renewal is not None:
            self._renewal.cancel()
        self._renewal = spawn(self._renew(0 if at_once else self._settings.renewal_ms_max / 1000), "renewing links")

    def set_secrets(self, secret: bytes, previous_secret: bytes) -> None:
        """Accept only these secrets from now on. Calling this again retries any renewal that has failed.

        A link that shares one of them is renewed without losing a message. All other links are closed.
        """
        self._local = replace(self._local, secret=secret, previous_secret=previous_secret)
        if self._listener is not None:
            self._listener.set_identity(self._local)
        for sender in self._senders.values():
            sender.set_identity(self._local)
            self._renew_outdated_secrets(sender)

    def list_peers_without_secret(self) -> list[NodeId]:
        """Return the peers that have not proved the newest secret on every link from this node."""
        secret = self._local.secret
        return sorted({sender.peer for sender in self._senders.values() if secret not in sender.shared_secrets})

    def connected(self, peer: NodeId) -> bool:
        for lane in _LANES:
            sender = self._senders.get((peer, lane))
            if sender is None or not sender.is_up:
                return False
        return True

    def peer_boot_id(self, peer: NodeId) -> BootId | None:
        return self._roster.boot_id(peer)

    def wire_version(self, peer: NodeId) -> int | None:
        return self._roster.wire_version(peer)

    def refusal(self, peer: NodeId) -> Refusal | None:
        return next((sender.refusal for sender in self._senders_to(peer) if sender.refusal is not None), None)

    def fault(self, peer: NodeId) -> str | None:
        """Return why the last attempt to connect to a peer failed, or None if it is connected or was never dialled."""
        return self._faults.get(peer)

    # Called by senders and the listener ---------------------------------------------------------------

    def admit(self, peer: Peer) -> Refusal | None:
        """Decide whether to admit an authenticated peer. An admitted peer becomes the current epoch of its node."""
        refusal = self._roster.check_duplicate(peer, is_linked=self._is_linked(peer.node))
        if refusal is not None and not self._evict_hung_predecessor(peer):
            return refusal
        refusal = self._admit(peer)
        if refusal is not None:
            return refusal
        self._roster.set_current_epoch(peer)
        return None

    def on_peer_arrived(self, peer: NodeId) -> None:
        for sender in self._senders_to(peer):
            sender.kick()
            self._renew_outdated_secrets(sender)

    def left(self, peer: NodeId) -> None:
        self._metrics.links_lost.value += 1
        self._report_unreachable(peer)

    def on_link_up(self, sender: Sender) -> None:
        gauge = self._metrics.connected_gauge(sender.peer)
        if self.connected(sender.peer) and not gauge.value:
            gauge.value = 1
            self._faults.pop(sender.peer, None)
            self._gate.reset(sender.peer)
            log.info("peer connected peer=%s address=%s tls=%s", sender.peer, sender.address, sender.has_tls)
        if sender.tls_fault and not sender.has_tls:
            log.warning("peer connected without TLS peer=%s reason=%s", sender.peer, sender.tls_fault)

    def on_link_down(self, sender: Sender, reason: str, *, was_up: bool, is_change: bool) -> None:
        (self._metrics.links_lost if was_up else self._metrics.dials_failed).value += 1
        self._metrics.connected_gauge(sender.peer).value = 0
        self._faults[sender.peer] = reason
        now_ns = time.monotonic_ns()
        # Nodes that are started together find each other within seconds, so an earlier warning would be noise.
        is_early = now_ns < self._made_ns + self._settings.first_meeting_ms * NS_PER_MS
        if not (is_early and not was_up and sender.refusal is None) and self._gate.should_log(
            sender.peer, reason, now_ns
        ):
            log.warning("peer not connected peer=%s address=%s reason=%s", sender.peer, sender.address, reason)
        if is_change:
            self._report_unreachable(sender.peer)

    def on_responses_lost(self, peer: NodeId) -> None:
        if self._listener is not None and not self._is_closed:
            self._listener.fail_requests(peer)

    async def _renew(self, seconds: float) -> None:
        left = list(self._senders.values())
        while left:
            pause_s = seconds / len(left)
            again = []
            for sender in left:
                await asyncio.sleep(self._random.uniform(0, pause_s))
                if not await sender.renew():
                    again.append(sender)
            left = again
            await asyncio.sleep(self._settings.backoff_ms_max / 1000)

    # Internals --------------------------------------------------------------------------------------

    def _renew_outdated_secrets(self, sender: Sender) -> None:
        if self._listener is None or self._is_closed or sender in self._secret_renewals:
            return
        inbound_secrets = partial(self._listener.shared_secrets, sender.peer, sender.lane)
        if sender.has_outdated_secrets(inbound_secrets()):
            renewal = self._secret_renewals[sender] = spawn(sender.renew_secrets(inbound_secrets), "renewing a link")
            renewal.add_done_callback(lambda _: self._secret_renewals.pop(sender))

    def _add(self, node: NodeId, lane: Lane, address: str) -> None:
        sender = Sender(
            node,
            lane,
            address,
            local=self._local,
            tls=self._tls,
            names=self._names,
            settings=self._settings,
            random=self._random,
            metrics=self._metrics,
            owner=self,
        )
        sender.is_remote = node in self._remote
        self._senders[node, lane] = sender
        self._metrics.connected_gauge(node).value = 0
        if self._listener is not None:
            sender.start()

    def _retire(self, sender: Sender) -> None:
        """Close a sender that is no longer needed, in the background."""
        if sender.is_up:
            self._report_unreachable(sender.peer)
        for future in sender.end():
            self._ending.add(future)
            future.add_done_callback(self._ending.discard)
        self._metrics.remove_peer(sender.peer)
        self._faults.pop(sender.peer, None)

    def _senders_to(self, node: NodeId) -> list[Sender]:
        return [sender for lane in _LANES if (sender := self._senders.get((node, lane))) is not None]

    def _is_linked(self, node: NodeId) -> bool:
        assert self._listener is not None
        return self._listener.is_linked(node) or any(sender.is_up for sender in self._senders_to(node))

    def _evict_hung_predecessor(self, peer: Peer) -> bool:
        """If only a hung earlier process keeps a peer out, close that process's links and return True."""
        assert self._listener is not None
        if self._roster.check_duplicate(peer, is_linked=False) is not None or not self._listener.is_hung(peer.node):
            return False
        log.warning("a process hangs, and a later one replaces it peer=%s", peer.node)
        self._listener.drop(peer.node, HUNG_PROCESS_REASON)
        for sender in self._senders_to(peer.node):
            sender.abort(HUNG_PROCESS_REASON)
        return True

    def _report_unreachable(self, node: NodeId) -> None:
        """Report that a node is unreachable, only once for all its links that break in one loop iteration."""
        if not self._broken:
            asyncio.get_running_loop().call_soon(self._report_broken)
        self._broken.add(node)

    def _report_broken(self) -> None:
        broken, self._broken = self._broken, set()
        assert self._on_unreachable is not None
        for node in sorted(broken):
            if not self._is_closed:
                # The peer may have seen this break seconds ago, and may have sent requests over a new link since.
                self.on_responses_lost(node)
                self._on_unreachable(node)

    def _queued_bytes(self) -> int:
        return sum(sender.queue.byte_count for sender in self._senders.values())
