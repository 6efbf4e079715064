"""The parameters of a load, and its results: plain values."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

from raftdoc.client.options import ClientOptions
from raftdoc.tools.bench.workload import Workload

THROUGH_CLIENT: Final[tuple[Workload, ...]] = ("put", "get", "mixed")
"""What can be done by calls of the client."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadPlan:
    urls: tuple[str, ...]
    options: ClientOptions = field(default_factory=ClientOptions)
    """The credentials in it go with every request."""
    workload: Workload = "put"
    connections: int = 64
    document_bytes: int = 400
    keys: int = 100_000
    seconds: float = 10.0
    batch: int = 1000
    """Documents in one request of the bulk workload."""
    database: str = "bench"
    parts: int | None = None
    """The number of shards. None: as many as the database has, or one if it is created."""
    any_node: bool = False
    """Spread the connections over `urls`; else each goes to the leader of the database, or of one of its shards."""
    fill: bool = True
    """Create the documents that the get and mixed workloads read."""
    scans: int = 8
    """Concurrent scans of the mixed-scan workload, each on a connection of its own."""
    seed: int = 0
    """The seed for the choice of keys; 0 draws one."""
    through: Literal["http", "client"] = "http"
    """Ready-made requests over raw connections, or calls of the client from as many tasks."""


class Progress(NamedTuple):
    """One second of the load."""

    second: int
    documents: int
    errors: int
    p50_ms: float
    p99_ms: float


class NodeReport(NamedTuple):
    """What one node reports for the time of the load. None: the node did not report it."""

    url: str
    filesystem: str | None
    fsyncs: int | None
    loop_lag_p999_ms: float | None
    """Upper bound of the histogram bucket; infinite above the last."""
    processor_s: float | None = None
    """CPU time that the node took."""


class ScanReport(NamedTuple):
    """What scans cost the readers of single documents. The first half of the run has no scans, the second half has."""

    connections: int
    scans: int
    """The number of scans that ended."""
    documents_per_s: float
    """Scanned, by all together."""
    requests_per_s_without: float
    latency_ms_without: dict[str, float]


@dataclass(slots=True, kw_only=True)
class LoadReport:
    workload: Workload
    target: str
    connections: int
    document_bytes: int
    seconds: float
    documents: int
    documents_per_s: float
    requests: int
    requests_per_s: float
    latency_ms: dict[str, float]
    errors: dict[str, int]
    """By HTTP status, or what became of the connection."""
    longest_silence_ms: float
    """Longest time without any good response: what a failover costs."""
    client_cpu_share: float
    """CPU time of the load generator per second. Near 1 it is the bottleneck, not the cluster."""
    nodes: list[NodeReport] = field(default_factory=list)
    callers: str = "connections to"
    """What sent the requests."""
    parts: int = 1
    """The number of shards of the database."""
    scans: ScanReport | None = None
    """For the mixed-scan workload. The other figures are then those of the half with scans."""
