"""The dependencies that the surrounding process provides to a node: a platform and settings."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final

from raftdoc.cluster.factory import RaftTuning, StateMachineFactory, load_machine
from raftdoc.cluster.releases import THIS_RELEASE, Release, VersionedDirectory
from raftdoc.errors import InvalidSettings, Unavailable
from raftdoc.ids import BootId, ClusterId, NodeId
from raftdoc.limits import (
    ACCESS_GRACE_MS,
    COLUMN_BYTES_MAX,
    COLUMN_DOCUMENTS_MIN,
    ERASE_INTERVAL_MS,
    FLUSH_APPLIED_BYTES,
    IDEMPOTENCY_RETENTION_MS,
    NODE_GROUPS_MAX,
    REPLICAS,
    SEARCH_BUILD_BYTES,
    SEARCH_STEP_ROWS,
    SNAPSHOT_BYTES_PER_S,
)
from raftdoc.node.clock import Clock
from raftdoc.node.log_writer import Persister
from raftdoc.node.node import Node
from raftdoc.query.reads.columnar import ColumnarEngine
from raftdoc.query.search_indexes.library import SearchLibrary
from raftdoc.query.spill import MemorySpillStore, SpillStore
from raftdoc.statemachine.catalog.machine import NodeRecord
from raftdoc.storage.data_directory import ErasureRecord
from raftdoc.storage.engine import Engine
from raftdoc.storage.log.log import SharedLog
from raftdoc.storage.segments import SegmentStore
from raftdoc.telemetry.metrics import Registry
from raftdoc.telemetry.tracing import Tracer
from raftdoc.transport.transport import Transport, parse_address

CONNECT_PROBE_TIMEOUT_S: Final = 2.0


async def is_reachable(address: str) -> bool:
    """Return whether anything accepts connections at `host:port`.

    The peer handshake later verifies which node it is.
    """
    try:
        host, port = parse_address(address)
        async with asyncio.timeout(CONNECT_PROBE_TIMEOUT_S):
            _, writer = await asyncio.open_connection(host, port)
    except (InvalidSettings, OSError, TimeoutError):
        return False
    writer.close()
    return True


async def _fail_to_fetch(url: str) -> Any:
    raise Unavailable(f"cannot fetch {url}: this node has no HTTP client")


@dataclass(frozen=True, slots=True, kw_only=True)
class Platform:
    """The services that a node runs on. They are real in a server and simulated in tests."""

    boot_id: BootId
    random: Random
    clock: Clock
    log: SharedLog
    engine: Engine
    transport: Transport
    store: VersionedDirectory
    make_persister: Callable[[Node], Persister]
    """Creates the log writer, which reports to `Node.on_frames_persisted` and `Node.on_log_write_failed`."""
    on_fatal: Callable[[BaseException], None]
    """Called with an error after which the node cannot continue."""
    on_bug: Callable[[Exception], None] = lambda _error: None
    """Called with an unexpected error in background work. The node logs it and continues; tests and the simulation
    fail.
    """
    erasure: ErasureRecord = field(default_factory=ErasureRecord)
    """The last argument of `save_erasure` in the node's previous run."""
    save_erasure: Callable[[ErasureRecord], None] = lambda _record: None
    registry: Registry = field(default_factory=Registry)
    spill: SpillStore = field(default_factory=MemorySpillStore)
    segments: SegmentStore | None = None
    """Storage for the files of search indexes. If None, the node builds no search indexes."""
    libraries: Mapping[str, Callable[[], SearchLibrary]] = field(default_factory=dict)
    """A loader for each installed search index library, keyed by the names in `IndexKind.library`."""
    columns: Callable[[int, int], ColumnarEngine] | None = None
    """Loads the library for columnar data: see `ColumnarLibraryLoader`."""
    reaches: Callable[[str], Awaitable[bool]] = is_reachable
    """Returns whether anything accepts connections at `host:port`."""
    fetch_json: Callable[[str], Awaitable[Any]] = _fail_to_fetch
    """Returns the JSON document at a URL of an identity provider, or raises Unavailable. Simulated nodes have none."""
    resident_bytes: Callable[[], int] = lambda: 0
    """Returns the resident memory of the process."""
    object_count: Callable[[], int] = lambda: 0
    """Returns the approximate number of objects in the process."""
    tracer: Tracer | None = None
    """None if the node does not export traces."""
    release: Release = THIS_RELEASE
    make_node: Callable[..., Node] = Node
    """Takes the arguments of `Node`. The simulation substitutes a node that is checked after every cycle."""
    make_machine: StateMachineFactory = load_machine


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSettings:
    """The settings of a node: its identity, its peers, and what its operator may tune."""

    cluster_id: ClusterId
    me: NodeRecord
    """The entry of this node in the catalog."""
    peers: Mapping[NodeId, str]
    """The addresses of the initial peers. Peers that join later are found in the catalog."""
    dial: Mapping[NodeId, str] = field(default_factory=dict)
    """Addresses to use instead of those that the peers advertise."""
    tuning: RaftTuning
    flush_bytes: int = FLUSH_APPLIED_BYTES
    flush_phase: float = 0.0
    """See `StorageMaintenance`."""
    erase_interval_ms: int = ERASE_INTERVAL_MS
    """See `Eraser`."""
    idempotency_retention_ms: int = IDEMPOTENCY_RETENTION_MS
    """How long idempotency records are kept.

    With a shard key, a retried write finds the shard that has its record through the entry that maps the document's id
    to a shard. So after a document is deleted, that entry is kept for at least this long too.
    """
    snapshot_bytes_per_s: int = SNAPSHOT_BYTES_PER_S
    replica_count: int = REPLICAS
    """The number of replicas of a new database."""
    node_groups_max: int = NODE_GROUPS_MAX
    """No sharded database is created if a node would then host more groups than this."""
    search_step_rows: int = SEARCH_STEP_ROWS
    search_build_bytes: int = SEARCH_BUILD_BYTES
    """See `SearchIndexWorker`."""
    column_bytes_max: int = COLUMN_BYTES_MAX
    column_documents_min: int = COLUMN_DOCUMENTS_MIN
    """See `ColumnarEngine`."""
    memory_bytes_max: int = 0
    """See `MemoryCircuitBreaker`."""
    secret: bytes = b""
    """The cluster secret. A caller that proves knowledge of it may administer the cluster."""
    previous_secret: bytes = b""
    """The secret that a rotation replaces. It is accepted too."""
    access_grace_ms: int = ACCESS_GRACE_MS
    """How long this node keeps admitting users after it has lost contact with the catalog's majority."""
    upgrade_offline: int | None = None
    """If this is the release's cluster version, the node finishes the upgrade as soon as every node runs the release.

    It names a version so that a setting that was left in a config file does not also confirm the next upgrade.
    """
    limits_in_force: Mapping[str, int] = field(default_factory=dict)
    """The limits that this node's settings override, as reported by /v1/cluster."""
