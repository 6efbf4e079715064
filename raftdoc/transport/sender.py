"""The sending end of one lane to one peer: a bounded queue, the link, and redialling with backoff."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import ssl
from collections import defaultdict, deque
from collections.abc import Callable, Collection
from random import Random
from typing import Any, Final, Protocol

from raftdoc.ids import NodeId
from raftdoc.limits import MIB, PEER_QUEUE_RESERVE_FACTOR
from raftdoc.primitives.backoff import exponential_backoff
from raftdoc.telemetry.metrics import Counter
from raftdoc.telemetry.reasons import describe_failure
from raftdoc.tls.failures import explain_handshake_failure, is_plaintext_peer
from raftdoc.transport.encryption import PeerTls
from raftdoc.transport.handshake import NONCE_BYTES, DiallerHandshake, LocalIdentity
from raftdoc.transport.host_names import HostNames
from raftdoc.transport.links import SECRET_WITHDRAWN, OutboundLink
from raftdoc.transport.metrics import TransportMetrics
from raftdoc.transport.settings import TcpSettings
from raftdoc.transport.tasks import spawn
from raftdoc.transport.transport import RESPONSES, SENT_ONCE, Lane, Peer, Refusal, parse_address
from raftdoc.wire.codec import Item, encode_messages, messages_supported_by, pack_messages
from raftdoc.wire.compression import COMPRESSED_BYTES_MIN
from raftdoc.wire.frames import FrameKind, encode_frame, encode_header
from raftdoc.wire.messages import ClockReading

log = logging.getLogger("raftdoc.transport")

COPIED_BYTES_MAX: Final = 2 * MIB
"""A larger body is written separately instead of being copied after its header."""
REPLACED: Final = "a new link has replaced it"
DNS_TIME_FRACTION: Final = 1 / 4
"""The part of a dial's timeout after which it uses the peer's last known addresses. The handshake needs the rest."""


class FrameQueue:
    """A queue of frames, limited in count and in bytes. A single frame may have any size."""

    __slots__ = ("_bytes_max", "_frames", "_frames_max", "byte_count")

    def __init__(self, frames_max: int, bytes_max: int) -> None:
        self._frames: deque[bytes] = deque()
        self._frames_max = frames_max
        self._bytes_max = bytes_max
        self.byte_count = 0

    def __len__(self) -> int:
        return len(self._frames)

    def put(self, frame: bytes, factor: int = 1) -> bool:
        """Queue a frame if it fits within `factor` times the limits. Return whether it was queued."""
        frames_max, bytes_max = factor * self._frames_max, factor * self._bytes_max
        if self._frames and (len(self._frames) >= frames_max or self.byte_count + len(frame) > bytes_max):
            return False
        self._frames.append(frame)
        self.byte_count += len(frame)
        return True

    def take(self) -> bytes:
        """Remove and return the oldest frame."""
        frame = self._frames.popleft()
        self.byte_count -= len(frame)
        return frame

    def clear(self) -> int:
        """Drop all frames, and return their number."""
        count = len(self._frames)
        self._frames.clear()
        self.byte_count = 0
        return count


class SenderOwner(Protocol):
    """The methods of the transport that a Sender needs."""

    def admit(self, peer: Peer) -> Refusal | None:
        """Decide whether to admit an authenticated peer. Return None to admit it."""

    def on_link_up(self, sender: Sender) -> None:
        """Handle a link that has opened."""

    def on_link_down(self, sender: Sender, reason: str, *, was_up: bool, is_change: bool) -> None:
        """Handle a broken link or a failed dial. `is_change` means that messages sent earlier may have been lost."""

    def on_responses_lost(self, peer: NodeId) -> None:
        """Handle responses to the peer that may have been dropped while no link existed whose end would reveal that."""


class Sender:
    """Maintains a link to one peer, redialling as needed, from `start` until `end`.

    Frames are queued during the first dial, and while the link's buffer is full. After a failure, frames are dropped
    until there is a link again, because they would be stale by then. Only responses wait for the next dial.
    """

    def __init__(
        self,
        peer: NodeId,
        lane: Lane,
        address: str,
        *,
        local: LocalIdentity,
        tls: PeerTls,
        names: HostNames,
        settings: TcpSettings,
        random: Random,
        metrics: TransportMetrics,
        owner: SenderOwner,
    ) -> None:
        self.peer = peer
        self.lane = lane
        self.address = address
        self.is_remote = False
        """Whether the peer is in another region, so that large frames are compressed."""
        self.refusal: Refusal | None = None
        """Why either side refused the last dial, if it did."""
        self.tls_fault = ""
        """Why the last dial failed with TLS. The next dial then uses plaintext, unless TLS is required."""
        self.queue = FrameQueue(settings.queue_frames_max, settings.queue_bytes_max[lane])
        self._host, self._port = parse_address(address)
        self._resolver = names.resolver_of(self._host)
        self._timeout_counts: defaultdict[str, int] = defaultdict(int)
        """A silent address uses up the whole timeout, so a dial starts with the address that has had the fewest."""
        self._dialled = ""
        """The address that was tried last."""
        self._local = local
        self._tls = tls
        self._settings = settings
        self._random = random
        self._metrics = metrics
        self._lane_metrics = metrics.lanes[lane]
        self._owner = owner
        self._link: OutboundLink | None = None
        self._replaced: OutboundLink | None = None
        """A replaced link that is still sending its last frames."""
        self._version = local.versions.highest
        """The wire version of the link. Before the first link, this node's highest version."""
        self._is_down = False
        self._failure_count = 0
        self._renewal_fault: str | None = None
        """Why the last renewal failed, so that it is logged only once."""
        self._renewing = asyncio.Lock()
        """Serializes renewals: the peer would adopt the links of both, but this side can use only one."""
        self._kicked = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    @property
    def has_tls(self) -> bool:
        return self._link is not None and self._link.has_tls

    @property
    def is_up(self) -> bool:
        """True while frames are written directly to an open link."""
        return not self._is_down and self._link is not None and self._link.is_open

    @property
    def shared_secrets(self) -> tuple[bytes, ...]:
        """The secrets that the peer has proved on the current link."""
        return () if self._link is None else self._link.shared_secrets

    def set_identity(self, local: LocalIdentity) -> None:
        """Use other secrets from now on, and abort the link if it was authenticated with none of them."""
        self._local = local
        if self.is_up and set(self.shared_secrets).isdisjoint(local.secrets):
            self.abort(SECRET_WITHDRAWN)

    def has_outdated_secrets(self, inbound_secrets: Collection[bytes] | None) -> bool:
        """Return whether either side has changed its secrets since the link was opened.

        `inbound_secrets` are the secrets that the peer has proved on its own link to this node.
        """
        if not self.is_up or self._link is None:
            return False
        secrets = set(self._local.secrets)
        if secrets != set(self._link.offered_secrets):
            return True
        return inbound_secrets is not None and secrets.intersection(inbound_secrets) != set(self.shared_secrets)

    def send(self, items: list[Item]) -> None:
        """Send items as one frame, or as several if they exceed the frame size limit."""
        if self._is_down:
            # Keep responses: the peer's own link may already be up, so it may be sending requests.
            items = _keep_kinds(RESPONSES, items, self._metrics.dropped_no_link)
            if not items:
                return
        self._adopt_link_version()
        items = messages_supported_by(self._version, items)
        if not items:
            self._metrics.dropped_too_new.value += 1
            return
        body = pack_messages(items, self._version)
        if len(body) <= self._settings.frame_bytes_max:
            self._send_frame(body, items)
        elif len(items) > len(clock := _get_clock_reading(items)) + 1:
            middle = (len(items) + len(clock)) // 2
            self.send(items[:middle])
            self.send(clock + items[middle:])
        else:
            self._metrics.dropped_too_large.value += 1
            if type(items[-1][1]) in SENT_ONCE:
                self._signal_message_loss(f"a message of {len(body)} bytes is too large for a frame")

    def start(self) -> None:
        """Start dialling."""
        self._task = spawn(self._run(), f"dialling {self.peer} {self.lane.name.lower()}")

    def kick(self) -> None:
        """Cut the backoff short, because the peer has just shown that it is alive."""
        self._kicked.set()

    async def renew(self) -> bool:
        """Renew the link with the current certificates. Return False if that is necessary but has failed."""
        async with self._renewing:
            return not (self.has_tls or self.tls_fault) or await self._replace_link()

    async def renew_secrets(self, inbound_secrets: Callable[[], Collection[bytes] | None]) -> None:
        """Renew the link if `has_outdated_secrets`, so that it survives when the previous secret is withdrawn."""
        async with self._renewing:
            if self.has_outdated_secrets(inbound_secrets()):
                await self._replace_link()

    async def _replace_link(self) -> bool:
        """Replace the open link with a new one. The old link closes once its frames are sent.

        Return True if that succeeded, or was unnecessary because there is no link.
        """
        old = self._link
        if not self.is_up or old is None:
            return True
        tls_fault, self.tls_fault = self.tls_fault, ""
        new = self._make_link()
        reason = await self._dial(new)
        if reason not in (None, self._renewal_fault):
            log.warning("link not renewed, the old one stays peer=%s reason=%s", self.peer, reason)
        self._renewal_fault = reason
        if reason is not None:
            self.tls_fault = new.tls_fault or tls_fault
            return False
        if self._link is not old or not old.is_open:
            # The old link broke in the meantime, and is being redialled anyway.
            new.abort("another link has replaced it")
            return True
        self._link, self._replaced = new, old
        self._adopt_link_version()
        old.close(REPLACED)
        self._metrics.links_renewed.value += 1
        self._drain()
        return True

    def end(self) -> list[asyncio.Future[Any]]:
        """Stop dialling, and close the link once everything written has been sent. Return the futures to wait for."""
        ending: list[asyncio.Future[Any]] = []
        if self._task is not None:
            self._task.cancel()
            ending.append(self._task)
        if self._link is not None and self._link.is_open:
            ending.append(self._link.lost)
            self._link.close("this node closes the link")
        if self._replaced is not None:
            ending.append(self._replaced.lost)
        self._drop_queue(self._metrics.dropped_no_link)
        self._is_down = True
        return ending

    def abort(self, reason: str = "this node closes the link") -> None:
        """Abort the link immediately. Unless `end` was called before, it is dialled again."""
        for link in (self._link, self._replaced):
            if link is not None:
                link.abort(reason)

    def _send_frame(self, body: memoryview, items: list[Item]) -> None:
        link = self._link
        if link is None or not link.is_open or link.is_paused:
            frame = encode_frame(FrameKind.MESSAGES, body)
            if not self.queue.put(frame):
                self._use_reserve(frame, items)
        elif len(body) <= COPIED_BYTES_MAX or self.is_remote:
            self._write(link, encode_frame(FrameKind.MESSAGES, body))
        else:
            self._write(link, encode_header(FrameKind.MESSAGES, body))
            if link.is_open:
                link.write(body)
                self._lane_metrics.sent_bytes.value += len(body)

    def _use_reserve(self, frame: bytes, items: list[Item]) -> None:
        """When the queue is full, queue only those messages of a frame that are never resent, using the reserve."""
        kept = _keep_kinds(SENT_ONCE, items, self._metrics.dropped_queue_full)
        if not kept:
            return
        if len(kept) < len(items):
            frame = encode_frame(FrameKind.MESSAGES, encode_messages(kept, self._version))
        if not self.queue.put(frame, PEER_QUEUE_RESERVE_FACTOR):
            self._metrics.dropped_queue_full.value += 1
            self._signal_message_loss("too many requests and answers wait for the peer to read them")

    def _signal_message_loss(self, reason: str) -> None:
        """Close a link, so that both nodes fail their pending requests now instead of at their deadlines."""
        if self.is_up:
            self.abort(reason)
        else:
            self._owner.on_responses_lost(self.peer)

    def _drop_queue(self, dropped: Counter) -> None:
        if self.queue:
            dropped.value += self.queue.clear()
            self._owner.on_responses_lost(self.peer)

    def _drain(self) -> None:
        """Write the queued frames for as long as the link accepts them."""
        link, queue = self._link, self.queue
        assert link is not None
        while queue and link.is_open and not link.is_paused:
            self._write(link, queue.take())

    def _write(self, link: OutboundLink, frame: bytes) -> None:
        if self.is_remote and len(frame) >= COMPRESSED_BYTES_MIN:
            link.write_compressed(frame, self._metrics.saved_bytes)
        else:
            link.write(frame)
        self._lane_metrics.sent_frames.value += 1
        self._lane_metrics.sent_bytes.value += len(frame)

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            link = self._link = self._make_link()
            reason = await self._dial(link)
            was_up = reason is None
            if reason is None:
                opened_at = loop.time()
                self._mark_up()
                link, reason = await self._wait_until_lost()
                if loop.time() - opened_at >= self._settings.backoff_ms_max / 1000:
                    self._failure_count = 0
            self.tls_fault = "" if was_up else link.tls_fault
            self._mark_down(reason, link.refusal, was_up=was_up)
            await self._back_off()

    async def _wait_until_lost(self) -> tuple[OutboundLink, str]:
        """Wait until the current link breaks, and return it with the reason. A replaced link does not count."""
        while True:
            link = self._link
            assert link is not None
            reason = await asyncio.shield(link.lost)
            if self._link is link:
                return link, reason

    def _make_link(self) -> OutboundLink:
        handshake = DiallerHandshake(self._local, self.peer, self.lane, secrets.token_bytes(NONCE_BYTES))
        return OutboundLink(handshake, self._settings, admit=self._owner.admit, on_writable=self._drain)

    async def _dial(self, link: OutboundLink) -> str | None:
        """Connect and perform the handshake. Return None on success, or the reason for the failure."""
        timeout_ms = self._settings.handshake_timeout_ms
        addresses: list[str] = []
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                addresses = await self._resolver.resolve_addresses(timeout_ms / 1000 * DNS_TIME_FRACTION)
                await self._connect(link, sorted(addresses, key=self._timeout_counts.__getitem__))
                if await asyncio.shield(link.opened):
                    return None
        except TimeoutError:
            if not addresses:
                return f"the name {self._host} was not resolved within {timeout_ms} ms"
            self._timeout_counts[self._dialled] += 1
            link.abort(f"no handshake with {self.address} within {timeout_ms} ms")
        except (OSError, UnicodeError) as error:
            return f"dialling {self.address}: {describe_failure(error)}"
        except asyncio.CancelledError:
            link.abort("this node closes the link")
            raise
        return link.reason

    async def _connect(self, link: OutboundLink, addresses: list[str]) -> None:
        """Connect with TLS. Fall back to plain TCP if TLS fails and is not required.

        Raises:
            OSError: no connection could be established.
        """
        tls = self._tls
        if tls.dialling is not None and (tls.is_required or not self.tls_fault):
            seconds = self._settings.silence_ms_max / 1000
            try:
                await self._open(
                    link, addresses, ssl=tls.dialling, server_hostname=self._host, ssl_shutdown_timeout=seconds
                )
            except ssl.SSLError as error:
                if not is_plaintext_peer(error):
                    link.tls_fault = explain_handshake_failure(error, trust="add it to peer_tls_ca")
                    raise ConnectionError(link.tls_fault) from None
                if tls.is_required:
                    raise ConnectionError("it does not speak TLS: set peer_tls to accept there") from None
            else:
                return
        await self._open(link, addresses)

    async def _open(self, link: OutboundLink, addresses: list[str], **tls: Any) -> None:
        """Connect to the first address that accepts the connection."""
        for address in addresses:
            self._dialled = address
            try:
                await asyncio.get_running_loop().create_connection(lambda: link, address, self._port, **tls)
            except OSError as error:
                if isinstance(error, ssl.SSLError) or address == addresses[-1]:
                    raise
            else:
                return

    def _mark_up(self) -> None:
        self._adopt_link_version()
        self._is_down = False
        self.refusal = None
        self._kicked.clear()
        self._owner.on_link_up(self)
        self._drain()

    def _adopt_link_version(self) -> None:
        """Switch to the link's wire version once it is open. Frames that were queued in another version are dropped."""
        link = self._link
        if link is None or not link.is_open:
            return
        assert link.peer is not None
        if link.peer.wire_version != self._version:
            self._version = link.peer.wire_version
            self._drop_queue(self._metrics.dropped_too_new)

    def _mark_down(self, reason: str, refusal: Refusal | None, *, was_up: bool) -> None:
        is_change = not self._is_down
        self._is_down = True
        self._drop_queue(self._metrics.dropped_no_link)
        self._link = None
        self.refusal = refusal
        self._owner.on_link_down(self, reason, was_up=was_up, is_change=is_change)

    async def _back_off(self) -> None:
        """Wait before the next dial, with exponential backoff and jitter. After `kick`, wait only the minimum."""
        settings = self._settings
        wait_ms = exponential_backoff(settings.backoff_ms_min, self._failure_count, bound=settings.backoff_ms_max)
        self._failure_count += 1
        await asyncio.sleep(self._random.uniform(0.5, 1) * settings.backoff_ms_min / 1000)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._random.uniform(0.5, 1) * (wait_ms - settings.backoff_ms_min) / 1000):
                await self._kicked.wait()
        self._kicked.clear()


def _keep_kinds(kinds: frozenset[type], items: list[Item], dropped: Counter) -> list[Item]:
    """Return the items of these kinds. If there are others, count a dropped frame."""
    kept = [item for item in items if type(item[1]) in kinds]
    kept = kept and _get_clock_reading(items) + kept
    dropped.value += len(kept) < len(items)
    return kept


def _get_clock_reading(items: list[Item]) -> list[Item]:
    """Return a list with the first item if it is a `ClockReading`, and otherwise an empty list.

    If the items are split over several network frames, each frame must start with that clock reading.
    """
    return items[:1] if type(items[0][1]) is ClockReading else []
