"""Assembles the components of a real node.

    data directory -> engine, log -> transport, node -> replicas -> router, database -> HTTP

The groups found in the log are hosted immediately. A directory with an empty log belongs to a new node, which must
first be admitted by every initial member (`cluster/admission`).
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Awaitable, Callable, Collection
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from random import SystemRandom
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from raftdoc.api.other_nodes import fetch_json
from raftdoc.api.protocol.origin_checks import parse_host_name
from raftdoc.api.server import HttpServer
from raftdoc.api.settings import HttpSettings
from raftdoc.cluster.admission import PeerAdmission, PeerBootHistory
from raftdoc.cluster.diagnostics.report import ProcessVitals
from raftdoc.cluster.factory import RaftTuning, check_log_matches_state, load_machine
from raftdoc.cluster.releases import THIS_RELEASE
from raftdoc.columns.installed import column_engine_factory
from raftdoc.database.assembly import NodeAssembly
from raftdoc.database.dependencies import NodeSettings, Platform
from raftdoc.errors import (
    DiskFailed,
    DiskFull,
    Fatal,
    InvalidSettings,
    NodeRemoved,
    StateCorrupt,
    WrongStore,
)
from raftdoc.ids import CATALOG_GROUP, BootId, GroupId, NodeId, StoreId
from raftdoc.levels import CLUSTER_VERSION_MAX, CLUSTER_VERSIONS
from raftdoc.limits import HANDSHAKE_TIMEOUT_MS, NS_PER_MS, NS_PER_S
from raftdoc.node.clock import Clock, FileClock, SystemClock
from raftdoc.node.gauges import register_disk_metrics, register_node_gauges
from raftdoc.node.log_writer import LogWriter
from raftdoc.node.node import Node
from raftdoc.platform.current import system
from raftdoc.platform.extras import format_extra_hint
from raftdoc.search.installed import installed_libraries
from raftdoc.server.backups.scheduler import ScheduledBackups
from raftdoc.server.certificates import CertificateManager
from raftdoc.server.config import otel_variables
from raftdoc.server.cores import processes
from raftdoc.server.crash import translate_bind_errors
from raftdoc.server.joining import JoinedCluster, join_cluster
from raftdoc.server.memory import with_memory_defaults
from raftdoc.server.peer_secrets import SecretFile, choose_implicit_secrets, load_account_secret
from raftdoc.server.setting_values import Address
from raftdoc.server.settings import Settings
from raftdoc.server.tracing import start_tracing
from raftdoc.server.vitals import ProcessMonitor
from raftdoc.statemachine.catalog.machine import NodeRecord
from raftdoc.storage.data_directory import BOOT_ID_RANDOM_BITS, FORMAT_MIN, SERVED_FORMAT_MIN, DataDirectory
from raftdoc.storage.keyspace import GroupKeys
from raftdoc.storage.log.log import SharedLog
from raftdoc.storage.rocksdb import RocksEngine, has_tables
from raftdoc.storage.segments import SegmentStore
from raftdoc.storage.spill import DiskSpillStore
from raftdoc.telemetry.metrics import Registry
from raftdoc.transport.descriptors import count_table_descriptors, is_reserved
from raftdoc.transport.handshake import (
    DUPLICATE_NODE,
    NOT_ADMITTED,
    OLD_COPY,
    REMOVED,
    WIRE_VERSION,
    WRONG_CLUSTER,
    LocalIdentity,
    founders_digest,
    late_founder_detail,
    lone_founder_detail,
    old_copy_detail,
    other_founders_detail,
    predecessor_alive_detail,
    removed_detail,
    superseded_detail,
)
from raftdoc.transport.host_names import HostNames
from raftdoc.transport.metrics import TransportMetrics
from raftdoc.transport.settings import TcpSettings
from raftdoc.transport.tcp import TcpTransport
from raftdoc.transport.transport import Peer, Refusal

if TYPE_CHECKING:
    from raftdoc.gateway.server import GatewayServer

log = logging.getLogger("raftdoc.server")

POLL_INTERVAL_S = 0.02
FIRST_SEGMENT_POLL_S = 0.002
DUPLICATE_CHECK_INTERVAL_S = 0.5
PREDECESSOR_POLLS_MAX = 60
"""30 seconds, which is long after the links of an exited process are gone. A process still connected then is alive."""
ADDRESS_ROTATION_INTERVAL_S = 2.0
ADDRESS_SAVE_INTERVAL_S = 0.2
MONGO_CLOSE_DELAY_MS = 500
"""The delay from the start of a drain until MongoDB connections are closed, so that drivers can switch to other nodes.

The Node.js driver does not retry a write whose connection closes just after it has learned of the shutdown.
"""
SHUTDOWN_GRACE_S = 1.0
"""How long a server waits for open requests if the node stops without a drain.

It is short because a removed node cannot finish most of them, and their clients need time to try another node.
"""


class Runtime:
    """The components of one node. Call `open`, `start`, `drain` and `close`. After a failure, call only `close`."""

    def __init__(self, settings: Settings, data: DataDirectory, on_fatal: Callable[[BaseException], None]) -> None:
        self._settings = settings
        self._data = data
        self._on_fatal = on_fatal
        random = SystemRandom()
        self._boot_id = data.record_boot(random.getrandbits(BOOT_ID_RANDOM_BITS), settings.election_timeout_ms)
        self._clock = _create_clock(settings)
        self._registry = Registry()
        self._certificates = CertificateManager(settings, self._registry)
        self._secret_file = SecretFile(settings)
        self._log = _open_log(settings, data)
        self._admission = PeerAdmission(data.known_stores(), data.save_known_stores)
        self._starts = PeerBootHistory(data.known_boot_ids(), data.save_known_boot_ids)
        self._engine = _open_engine(settings, data, self._log)
        self._names = HostNames(data.known_addresses())
        self._transport = TcpTransport(
            _build_local_identity(settings, data, self._boot_id, self._bootstrap_members),
            listen=None if settings.http.is_unix else str(settings.peer),
            admit=self._check_peer_admission,
            random=random,
            metrics=TransportMetrics(self._registry),
            settings=TcpSettings(handshake_timeout_ms=max(HANDSHAKE_TIMEOUT_MS, 2 * settings.election_timeout_ms)),
            tls=self._certificates.peers,
            names=self._names,
        )
        self._tracing = start_tracing(otel_variables(), settings.node, THIS_RELEASE.version)
        platform = Platform(
            boot_id=self._boot_id,
            random=random,
            clock=self._clock,
            log=self._log,
            engine=self._engine,
            transport=self._transport,
            store=data,
            make_persister=self._make_writer,
            on_fatal=on_fatal,
            erasure=data.read_erasure(),
            save_erasure=data.save_erasure,
            registry=self._registry,
            spill=_open_spill(settings, data, self._registry),
            segments=SegmentStore(data.path / "derived", reserve_bytes=_reserve_bytes(settings)),
            libraries=installed_libraries(),
            columns=column_engine_factory(),
            fetch_json=fetch_json,
            resident_bytes=system.resident_bytes,
            object_count=sys.getallocatedblocks,
            tracer=None if self._tracing is None else self._tracing.tracer,
        )
        # Each node starts at a random phase of its flush interval, so that a quorum is always fast. With a phase near
        # 1, the first few writes would be flushed, and be missing from the log that `raftdoc inspect` shows.
        self._assembly = NodeAssembly(platform, _node_settings(settings, data, flush_phase=random.uniform(0, 0.9)))
        self.node = self._assembly.node
        self.database = self._assembly.database
        self.workers = self._assembly.workers
        self._directory = self._assembly.directory
        register_disk_metrics(self._registry, self._log, self._engine, system.filesystem_type(data.path))
        register_node_gauges(self._registry, self.node)
        self._http = HttpServer(
            self._assembly.database, _http_settings(settings), self._registry, on_fatal, self._certificates.http
        )
        diagnostics = self._assembly.diagnostics
        self.process = ProcessMonitor(
            settings,
            self._directory,
            self._certificates,
            diagnostics.history,
            self._registry,
            self._assembly.metrics,
            self._log,
            self._engine,
        )
        diagnostics.health.vitals = self._vitals
        self.process.on_sample = diagnostics.locality.track_leaders_away
        diagnostics.health.fault = self._transport.fault
        diagnostics.slow.set_threshold(settings.slow_ms)
        self._mongo = None if settings.mongo is None else self._make_gateway(settings.mongo)
        self.backups = ScheduledBackups(
            settings, self._directory, self._assembly.database, self._registry, self._assembly.background_tasks
        )
        try:
            self._assembly.recover_replicas()
        except Fatal:
            # A process that exits while RocksDB is compacting can die with SIGSEGV instead of returning its exit code.
            with suppress(Fatal):
                self._engine.close()
            raise
        data.mark_subdirectories()
        if not settings.secret and not settings.http.is_unix:
            account_secret = load_account_secret(processes.find_node_folder(settings.node, settings.data))
            use_implicit_secrets = partial(self._use_implicit_secrets, account_secret)
            use_implicit_secrets()
            # Defer this, because the catalog may change while the transport delivers a message.
            self._directory.on_refresh = partial(asyncio.get_running_loop().call_soon, use_implicit_secrets)
        # Safety: report engine errors directly. Many readers catch an error and attribute it to one line or statement,
        # so the node would otherwise continue.
        self._engine.set_fatal_handler(on_fatal)

    @classmethod
    def open(cls, settings: Settings, *, on_fatal: Callable[[BaseException], None]) -> Runtime:
        """Open the data directory and create every component, on the event loop. The node does not serve yet.

        Raises:
            Fatal: the directory is locked, damaged, too new or too old, belongs to another cluster or node, or holds
                the data of more processes.
        """
        if settings.cores == 1:
            processes.choose_processes(settings.node, processes.discover_processes(settings.data), 1)
        now_ms = SystemClock().wall_ms()
        data = DataDirectory.open(
            settings.data,
            cluster=settings.cluster_id,
            node=settings.node,
            now_ms=now_ms,
            format_min=FORMAT_MIN if settings.upgrade_offline == CLUSTER_VERSION_MAX else SERVED_FORMAT_MIN,
        )
        try:
            return cls(settings, data, on_fatal)
        except DiskFull as error:
            raise DiskFailed(f"{error.detail}. Make space on this volume, then start the node again") from error

    async def watch_certificates(self) -> None:
        """Reload certificates when they change. This runs from startup, because the initial ones may have expired."""
        await self._certificates.run(self._transport.renew_links)

    async def watch_secret_file(self) -> None:
        """Follow a rotation of the cluster secret. This runs from startup, because the node may wait for peers."""
        await self._secret_file.run(self._use_secrets)

    async def watch_for_duplicate_node(self) -> None:
        """Stop if another process is running as this node, or has run as it since. Runs until cancelled.

        Raises:
            WrongStore: a peer reports that. This directory is an old copy or has been copied, and is never used again.
        """
        me = self.node.node
        fatal = {Refusal(OLD_COPY, old_copy_detail(me)), Refusal(DUPLICATE_NODE, superseded_detail(me))}
        waits = Refusal(DUPLICATE_NODE, predecessor_alive_detail(me))
        # Count checks instead of elapsed time, because after a pause of this process, a peer's last refusal is stale.
        looks: dict[NodeId, int] = {}
        while True:
            for peer in self._directory.addresses():
                refusal = self._transport.refusal(peer)
                looks[peer] = looks.get(peer, 0) + 1 if refusal == waits else 0
                if refusal is not None and (refusal in fatal or looks[peer] > PREDECESSOR_POLLS_MAX):
                    try:
                        self._data.retire(refusal.detail)
                    except OSError as error:
                        log.warning("the data directory cannot be marked as an old copy reason=%s", error)
                    raise WrongStore(f"node {peer} says: {refusal.detail}")
            await asyncio.sleep(DUPLICATE_CHECK_INTERVAL_S)

    async def wait_out_vote_promises(self) -> None:
        """Wait until the vote promises of this node's earlier runs have expired, and record that for later starts."""
        if self._data.earlier_timeout_ms <= self._settings.election_timeout_ms:
            return
        await asyncio.sleep(self._data.earlier_timeout_ms / 1000)
        try:
            self._data.clear_earlier_vote_promises(self._settings.election_timeout_ms)
        except OSError as error:
            log.warning("the next start will refuse votes for longer than it has to reason=%s", error)

    async def rotate_peer_addresses(self) -> None:
        """Try another address, if there is one, for peers that stay disconnected. Runs until cancelled."""
        away: set[NodeId] = set()
        while True:
            await asyncio.sleep(ADDRESS_ROTATION_INTERVAL_S)
            others = self._directory.addresses().keys() - {self.node.node}
            lost = {peer for peer in others if not self._transport.connected(peer)}
            for peer in sorted(lost & away):
                if self._directory.rotate_address(peer):
                    self._assembly.reconciler.update_peer_addresses()
            away = lost

    async def save_known_addresses(self) -> None:
        """Store the addresses of host names whenever they change, for the next start. Runs until cancelled."""
        saved = self._data.known_addresses()
        while True:
            known = self._names.known_addresses()
            is_changed = any({*addresses} != {*saved.get(host, ())} for host, addresses in known.items())
            if is_changed:
                saved = known
                try:
                    self._data.save_known_addresses(known)
                except OSError as error:
                    log.warning("the next start will need DNS reason=%s", error)
            await asyncio.sleep(ADDRESS_SAVE_INTERVAL_S)

    async def start(self, join: Callable[[StoreId], Awaitable[JoinedCluster]] | None = None) -> None:
        """Join the other nodes and start serving.

        If given, `join` replaces the request to the URL in the setting `join`.

        Raises:
            WrongStore: a peer knows this node's id with another data directory.
            DiskFailed: the creation of a new node's log, or an offline upgrade, cannot be recorded.
            AddressUnusable: an address cannot be listened on.
        """
        settings = self._settings
        # Safety: lock older releases out before this node can propose or receive a command that they do not know.
        self._raise_to_served_format()
        for peer in sorted(settings.peers):
            if self._has_bootstrapped_without(peer):
                log.warning("a peer is left out node=%s reason=%s", peer, lone_founder_detail(settings.node, peer))
                # Otherwise the peer would record this data directory, and reject the empty one that fixes the mistake.
                self._directory.remove_initial_peer(peer)
        with translate_bind_errors("peer", settings.peer):
            await self._assembly.connect()
        if CATALOG_GROUP not in self.node.replicas:
            if settings.join:
                cluster = await (join or self._join_cluster)(self._data.identity.store)
                # This must happen before anything of that cluster version is written here.
                await self._assembly.releases.prepare_for_version(cluster.level)
                self._directory.add_initial_peers(cluster.addresses)
                self._assembly.reconciler.update_peer_addresses()
                self._assembly.create_catalog(())
            else:
                await self._wait_for_admission()
                self._assembly.create_catalog(tuple(sorted(settings.peers)))
            while not self._data.record_newest_segment():  # noqa: ASYNC110  # the log reports segments in another thread
                await asyncio.sleep(FIRST_SEGMENT_POLL_S)
        self._assembly.reconciler.run()
        if self.is_single_node:
            # Tick now: its groups campaign on the first tick, and a program may be waiting for that.
            self.node.tick()
        with translate_bind_errors("http", settings.http):
            await self._http.start(*await self._choose_listen_address(settings.http))
        if self._mongo is not None and settings.mongo is not None:
            with translate_bind_errors("mongo", settings.mongo):
                await self._mongo.start(*await self._choose_listen_address(settings.mongo))

    def _raise_to_served_format(self) -> None:
        if self._data.format >= SERVED_FORMAT_MIN:
            return
        log.info("offline upgrade begins format=%d", self._data.format)
        try:
            self._data.upgrade_format(SERVED_FORMAT_MIN)
        except OSError as error:
            raise DiskFailed(f"the format of {self._data.path} cannot be raised: {error}") from error

    @property
    def is_single_node(self) -> bool:
        """Whether the directory is new, or this node is the only member of its cluster."""
        catalog = self.node.replicas.get(CATALOG_GROUP)
        return catalog is None or {*catalog.core.configuration.members()} == {self.node.node}

    async def start_mongo_gateway(self, address: Address) -> None:
        """Start serving MongoDB's wire protocol, unless the node already does.

        Raises:
            InvalidSettings: the codec for BSON is not installed.
            AddressUnusable: the address cannot be listened on.
        """
        self._mongo = self._mongo or self._make_gateway(address)
        if not self._mongo.sockets:
            with translate_bind_errors("mongo", address):
                await self._mongo.start(address.host, address.port)

    async def listen_on_shared_port(self, address: Address) -> None:
        """Also serve HTTP on the port that all processes of the node share.

        Raises:
            AddressUnusable: the address cannot be listened on.
        """
        with translate_bind_errors("http", address):
            await self._http.listen_on_shared_port(*await self._choose_listen_address(address))

    async def listen_on_shared_mongo_port(self) -> None:
        """Also serve drivers on `mongo_shared_port`, if it is set. Raises like `listen_on_shared_port`."""
        if self._mongo is not None and (address := self._settings.mongo_shared_address) is not None:
            with translate_bind_errors("mongo_shared_port", address):
                host, port = await self._choose_listen_address(address)
                await self._mongo.listen_on(host, port, is_shared=self._settings.cores != 1)

    async def serve_ready_port(self) -> None:
        """Serve HTTP on `ready_port`, if it is set, whenever the node is ready. Runs until cancelled.

        Raises:
            AddressUnusable: the address cannot be listened on.
        """
        settings = self._settings
        if settings.ready_port is None:
            return
        address = await self._choose_listen_address(Address(settings.http.host, settings.ready_port))
        with translate_bind_errors("ready_port", address):
            await self._http.listen_while_ready(
                *address, lambda: not self.database.node_unready_reasons(), is_shared=settings.cores != 1
            )

    async def _choose_listen_address(self, address: Address) -> Address:
        return address if address.is_unix else Address(await self._names.choose_listen_host(address.host), address.port)

    async def drain(self, timeout_ms: int) -> None:
        """Stop accepting proposals, hand over every leadership, and finish open requests, including other nodes'."""
        self.node.is_draining = True
        deadline_ns = self._clock.now_ns() + timeout_ms * NS_PER_MS
        noticed_ns = self._clock.now_ns() + min(MONGO_CLOSE_DELAY_MS, timeout_ms // 2) * NS_PER_MS
        await self._wait_for_handover(deadline_ns)
        if self._mongo is not None and any(map(self._transport.connected, self._directory.addresses())):
            await asyncio.sleep(max(0, noticed_ns - self._clock.now_ns()) / NS_PER_S)
        left_s = max(0, deadline_ns - self._clock.now_ns()) / NS_PER_S
        if self._mongo is not None:
            # Drain both concurrently: a change stream may wait until the deadline, leaving no time for HTTP requests.
            await asyncio.gather(self._mongo.close(left_s), self._http.drain(left_s))
        await self._http.close(left_s)
        while self.node.has_pending_responses and self._clock.now_ns() < deadline_ns:  # noqa: ASYNC110  # no one event tells
            await asyncio.sleep(POLL_INTERVAL_S)
        # This node may have regained a group, in an election that no other node could win.
        await self._wait_for_handover(deadline_ns)

    async def _wait_for_handover(self, deadline_ns: int) -> None:
        """Wait until each group that this node leads now has been handed over once.

        A draining node tries on every tick.

        This does not wait until the node leads nothing, because nodes that all stop at once hand groups back and forth.
        """
        led = self._transferable_groups()
        while led and self._clock.now_ns() < deadline_ns:
            if not any(map(self._transport.connected, self._directory.addresses())):
                break
            await asyncio.sleep(POLL_INTERVAL_S)
            led &= self._transferable_groups()

    async def close(self) -> None:
        """Close everything from the top down. The applied state is flushed, and the log gets its closing frame."""
        if self._mongo is not None:
            await self._mongo.close(SHUTDOWN_GRACE_S)
        # Close HTTP last, because it owns the audit log, which the gateway uses too.
        await self._http.close(SHUTDOWN_GRACE_S)
        await self._assembly.close()
        self._engine.close()
        self._data.close()
        if self._tracing is not None:
            self._tracing.close()

    async def _join_cluster(self, store_id: StoreId) -> JoinedCluster:
        return await join_cluster(self._settings, store_id, self._certificates.http.nodes)

    def _use_secrets(self, secret: bytes, previous_secret: bytes) -> None:
        self._transport.set_secrets(secret, previous_secret)
        self.database.access.set_secrets(secret, previous_secret)

    def _use_implicit_secrets(self, account_secret: bytes) -> None:
        catalog = self._directory.catalog if CATALOG_GROUP in self.node.replicas else None
        self._transport.set_secrets(*choose_implicit_secrets(catalog, account_secret))

    def _vitals(self) -> ProcessVitals:
        is_rotating = bool(self._secret_file.secrets[1])
        return replace(
            self.process.vitals(),
            peers_without_new_secret=self._transport.list_peers_without_secret() if is_rotating else None,
            is_secret_file_rejected=self._secret_file.is_rejected,
        )

    def _make_gateway(self, address: Address) -> GatewayServer:
        """Return the server for MongoDB clients. Its package is imported only here.

        Raises:
            InvalidSettings: the codec for BSON is not installed.
        """
        try:
            from raftdoc.gateway.server import GatewayServer
            from raftdoc.gateway.settings import GatewaySettings
        except ModuleNotFoundError as error:
            raise InvalidSettings(f"mongo is set, but {error.name} is missing: {format_extra_hint('mongo')}") from error
        settings = self._settings.build_layer_settings(
            GatewaySettings,
            connections_max=with_memory_defaults(self._settings).http_connections_max,
            port=address.port,
            is_exposed=_is_exposed(address, self._settings),
            node_settings=self._settings.describe(),
        )
        return GatewayServer(
            self._assembly.database,
            settings,
            self._registry,
            SystemRandom(),
            self._on_fatal,
            self._certificates.http,
            self._http.audit,
        )

    def _make_writer(self, node: Node) -> LogWriter:
        return LogWriter(
            self._log, asyncio.get_running_loop(), on_done=node.on_frames_persisted, on_failed=node.on_log_write_failed
        )

    def _transferable_groups(self) -> set[GroupId]:
        """Return the groups that this node leads, and that another node could lead."""
        replicas = self.node.replicas.values()
        return {r.group for r in replicas if r.is_leader and len(r.core.configuration.voters) > 1}

    def _check_peer_admission(self, peer: Peer) -> Refusal | None:
        if self._directory.is_removed(peer.node):
            return Refusal(REMOVED, removed_detail(peer.node))
        if (detail := self._detect_second_cluster(peer)) is not None:
            # Safety: the peer would bootstrap a second cluster with this node as a voter, and Raft would mix the two
            # logs.
            return Refusal(WRONG_CLUSTER, detail)
        level = self.node.level
        if peer.wire_version < CLUSTER_VERSIONS[level].wire_version:
            release = CLUSTER_VERSIONS[level].release
            return Refusal(
                WIRE_VERSION,
                f"the cluster version is {level}: node {peer.node} has to run raftdoc {release} or later",
            )
        detail = self._admission.admit(peer.node, peer.store_id, self._directory.store_id_of(peer.node))
        if detail is not None:
            return Refusal(NOT_ADMITTED, detail)
        if not self._starts.admit(peer.node, peer.boot_id):
            return Refusal(OLD_COPY, old_copy_detail(peer.node))
        if self._directory.record_announced_address(peer.node, peer.address):
            log.info("peer moved node=%s address=%s", peer.node, peer.address)
            # Defer this, because the transport is in the middle of this peer's handshake.
            asyncio.get_running_loop().call_soon(self._assembly.reconciler.update_peer_addresses)
        return None

    def _bootstrap_members(self) -> Collection[NodeId]:
        """Return the cluster's initial nodes while this node is about to bootstrap it, and otherwise nothing."""
        return () if self._settings.join or CATALOG_GROUP in self.node.replicas else self._settings.peers.keys()

    def _detect_second_cluster(self, peer: Peer) -> str | None:
        """Return an explanation if a peer is about to bootstrap a cluster other than this node's, else None."""
        me = self.node.node
        if self._has_bootstrapped_without(peer.node):
            return lone_founder_detail(me, peer.node)
        if not peer.founders:
            return None
        if founders := self._bootstrap_members():
            return (
                None if peer.founders == founders_digest(founders) else other_founders_detail(me, founders, peer.node)
            )
        # This node is already running. Every initial node compared its `peers` with this node's before that, so the
        # peer must be a known member.
        catalog = self.node.replicas.get(CATALOG_GROUP)
        is_member = catalog is not None and peer.node in catalog.core.configuration.members()
        return None if is_member or self._directory.store_id_of(peer.node) else late_founder_detail(me, peer.node)

    def _has_bootstrapped_without(self, peer: NodeId) -> bool:
        """Return whether this node has always been alone in its cluster, and the peer has not asked to join."""
        catalog, me = self.node.replicas.get(CATALOG_GROUP), self.node.node
        if catalog is None or peer == me or self._admission.has_known_peers:
            return False
        return {*catalog.core.configuration.members()} == {me} and self._directory.store_id_of(peer) is None

    async def _wait_for_admission(self) -> None:
        """Wait until every initial member has accepted this new data directory."""
        others = [peer for peer in self._settings.peers if peer != self.node.node]
        while waiting := [peer for peer in others if not self._transport.connected(peer)]:
            for peer in waiting:
                refusal = self._transport.refusal(peer)
                if refusal is not None and refusal.code == NOT_ADMITTED:
                    raise WrongStore(refusal.detail)
                if refusal == Refusal(REMOVED, removed_detail(self.node.node)):
                    raise NodeRemoved(f"node {peer} says: {refusal.detail}")
            await asyncio.sleep(POLL_INTERVAL_S)


def _create_clock(settings: Settings) -> Clock:
    if settings.clock_file is None:
        return SystemClock()
    log.warning("clock_file changes this node's clocks: for tests only file=%s", settings.clock_file)
    return FileClock(settings.clock_file)


def _open_log(settings: Settings, data: DataDirectory) -> SharedLog:
    def record_segment(sequence: int) -> None:
        try:
            data.record_segment(sequence)
        except (OSError, StateCorrupt) as error:
            # The log must keep working with a full disk or without a free descriptor. The earlier number stays valid.
            log.warning("the next start cannot check that a segment is there segment=%d reason=%s", sequence, error)

    opened = SharedLog.open(
        data.log_path,
        beside=[data.state_path],
        segment_bytes=settings.log_segment_bytes,
        reserve_bytes=settings.disk_reserve_bytes,
        log_bytes_max=settings.log_bytes_max,
    )
    opened.set_segment_callback(record_segment)
    return opened


def _reserve_bytes(settings: Settings) -> int:
    """Return how much disk space non-essential files, such as spills and search indexes, must leave free."""
    # A disk counts as full until it has twice its reserve plus a spare segment: see `storage.log.space`.
    return 2 * settings.disk_reserve_bytes + settings.log_segment_bytes


def _open_spill(settings: Settings, data: DataDirectory, registry: Registry) -> DiskSpillStore:
    store = DiskSpillStore(
        data.path, bytes_max=settings.spill_bytes_max, reserve_bytes=_reserve_bytes(settings), is_reserved=is_reserved
    )
    registry.gauge("raftdoc_spill_bytes", "Temporary files of queries on disk.", lambda: store.disk_bytes)
    return store


def _open_engine(settings: Settings, data: DataDirectory, shared: SharedLog) -> RocksEngine:
    """Open the state engine for writing, after checking read-only that it matches the log."""
    path, cache_bytes = data.state_path, with_memory_defaults(settings).block_cache_bytes
    assert cache_bytes is not None
    if has_tables(path):
        # Safety: opening for writing deletes the tables that a damaged MANIFEST has lost. They may be the only copy of
        # the data.
        with closing(RocksEngine(path, block_cache_bytes=cache_bytes, read_only=True)) as reader:
            for group, recovered in shared.groups.items():
                machine = load_machine(reader, GroupKeys(group, recovered.incarnation))
                check_log_matches_state(reader, group, recovered, machine.applied_index)
    return RocksEngine(path, block_cache_bytes=cache_bytes, open_files_max=count_table_descriptors())


def _build_local_identity(
    settings: Settings, data: DataDirectory, boot_id: BootId, founders: Callable[[], Collection[NodeId]]
) -> LocalIdentity:
    """Return how this node identifies itself to peers."""
    return LocalIdentity(
        settings.cluster_id,
        settings.node,
        data.identity.store,
        boot_id,
        settings.secret,
        settings.peer_advertise,
        founders=founders,
        previous_secret=settings.previous_secret,
    )


def _default_driver_address(settings: Settings) -> str:
    host = urlsplit(settings.http_advertise).hostname
    return "" if settings.mongo is None or host is None else str(Address(host, settings.mongo.port))


def _node_settings(settings: Settings, data: DataDirectory, *, flush_phase: float) -> NodeSettings:
    me = NodeRecord(
        settings.node,
        data.identity.store,
        settings.http_advertise,
        settings.peer_advertise,
        settings.host,
        region=settings.region,
        zone=settings.zone,
        mongo=settings.mongo_advertise.get(settings.node) or _default_driver_address(settings),
    )
    tuning = settings.build_layer_settings(
        RaftTuning,
        leases_enabled=settings.reads == "lease" and system.lease_clock_counts_suspend,
        cache_bytes_max=settings.log_cache_bytes,
        earlier_timeout_ms=data.earlier_timeout_ms,
    )
    return settings.build_layer_settings(
        NodeSettings,
        me=me,
        tuning=tuning,
        flush_phase=flush_phase,
        replica_count=settings.replicas,
        memory_bytes_max=with_memory_defaults(settings).memory_bytes_max or 0,
        limits_in_force=_overridden_limits(settings),
    )


def _overridden_limits(settings: Settings) -> dict[str, int]:
    """Return the limits that this node's settings override, for /v1/cluster."""
    return {
        "document_bytes_max": settings.document_bytes_max,
        "node_groups_max": settings.node_groups_max,
        "idempotency_retention_ms": settings.idempotency_retention_ms,
        "request_timeout_ms": settings.request_timeout_ms,
    }


def _is_exposed(address: Address, settings: Settings) -> bool:
    """Return whether other machines can reach a client port that nothing but raftdoc itself protects."""
    return not (address.is_loopback or settings.insecure)


def _http_settings(settings: Settings) -> HttpSettings:
    return settings.build_layer_settings(
        HttpSettings,
        connections_max=with_memory_defaults(settings).http_connections_max,
        temporary_folder=settings.data,
        advertised_name=parse_host_name(urlsplit(settings.http_advertise).netloc),
        advertised_prefix=urlsplit(settings.http_advertise).path,
        # A proxy on this machine exposes even a loopback address.
        is_exposed=_is_exposed(settings.http, settings) or bool(settings.trusted_proxies and not settings.insecure),
    )
