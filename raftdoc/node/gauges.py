"""Metrics that are read from a node on each scrape. The counters that the node updates itself are in `metrics`."""

from __future__ import annotations

from functools import partial

from raftdoc.ids import GroupId
from raftdoc.limits import NS_PER_S
from raftdoc.node.node import Node
from raftdoc.node.replica import Replica
from raftdoc.query.search_indexes.view import SearchIndexProgress
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.storage.engine import Engine
from raftdoc.storage.log.log import SharedLog
from raftdoc.telemetry.metrics import Registry

_ROCKSDB_GAUGE_HELP = "A gauge of RocksDB, under RocksDB's own name."


def register_disk_metrics(registry: Registry, log: SharedLog, engine: Engine, filesystem: str) -> None:
    """Register the metrics of the log and of the state engine."""
    registry.counter(
        "raftdoc_log_fsync_total", "Durable writes of the log: one per group commit.", lambda: log.fsync_count
    )
    registry.counter(
        "raftdoc_log_fsync_seconds_total",
        "Time spent on durable writes of the log.",
        lambda: log.fsync_ns_total / NS_PER_S,
    )
    registry.gauge("raftdoc_log_bytes", "Bytes that the log occupies on disk.", lambda: log.bytes_total)
    registry.gauge("raftdoc_log_segments", "Segments of the log.", lambda: log.segment_count)
    registry.gauge(
        "raftdoc_disk_full",
        "1 while the disk is too full and the node refuses writes, else 0.",
        lambda: log.is_disk_full() or engine.is_full(),
    )
    for name in engine.statistics():
        registry.gauge(f"raftdoc_state_{name}", _ROCKSDB_GAUGE_HELP, partial(_read_engine_statistic, engine, name))
    info = registry.gauge_family(
        "raftdoc_data_info", "Always 1; the label names the file system that the data is on.", ("filesystem",)
    )
    info.bind(filesystem=filesystem).value = 1


def register_node_gauges(registry: Registry, node: Node) -> None:
    """Register the gauges of the groups, the peers and the clock."""
    replicas = node.replicas
    node.usage.register_metrics(registry)
    registry.gauge(
        "raftdoc_disk_hung",
        "1 while the disk has not finished a write for seconds, else 0.",
        lambda: node.health.is_disk_hung,
    )
    registry.gauge("raftdoc_groups", "Raft groups that have a replica on this node.", lambda: len(replicas))
    registry.gauge(
        "raftdoc_groups_led", "Raft groups led by this node.", lambda: sum(r.is_leader for r in replicas.values())
    )
    registry.gauge(
        "raftdoc_groups_quiescent",
        "Raft groups on this node that are idle, and need no heartbeats.",
        lambda: node.quiescent.quiescent_count,
    )
    registry.gauge(
        "raftdoc_apply_lag_entries",
        "Committed entries that are not applied yet, in the group that has most of them.",
        lambda: max((_apply_lag(node, r) for r in node.awake_replicas.values()), default=0),
    )
    registry.gauge(
        "raftdoc_peers_silent",
        "Peers that keep their connections, but have not answered for three seconds.",
        lambda: len(node.staleness.silent_peers()),
    )
    registry.gauge(
        "raftdoc_peers_relayed",
        "Peers that this node reaches through a third node, because the direct link is cut or very slow.",
        lambda: len(node.relays.routes),
    )
    registry.gauge(
        "raftdoc_wall_clock_skew_seconds",
        "How far this node's wall clock is ahead of the median of all nodes; above 10 s it avoids leading.",
        lambda: node.wall_skew_ms() / 1000,
    )
    registry.gauge(
        "raftdoc_idempotency_records",
        "Idempotency keys that are remembered.",
        lambda: sum(r.machine.idempotency_usage.records for r in replicas.values()),
    )
    registry.gauge(
        "raftdoc_idempotency_kept_bytes",
        "Idempotency keys that are not UUIDv7 and must be kept until they expire, in the group that has most of them.",
        lambda: max((r.machine.idempotency_usage.kept_bytes for r in replicas.values()), default=0),
    )
    registry.gauge(
        "raftdoc_search_index_bytes",
        "Bytes of the search indexes that this node has built.",
        lambda: sum(info.byte_count for _, info in list_search_index_progress(node)),
    )
    registry.gauge(
        "raftdoc_search_index_lag_documents",
        "Documents that are not in the files of a search index yet, in the index that has most of them.",
        lambda: max((info.lag for _, info in list_search_index_progress(node)), default=0),
    )
    registry.gauge(
        "raftdoc_search_indexes_failing",
        "Search indexes that this node cannot build.",
        lambda: sum(bool(info.failure) for _, info in list_search_index_progress(node)),
    )
    registry.gauge(
        "raftdoc_proposals_waiting",
        "Writes that wait for their outcome.",
        lambda: sum(r.proposals.waiting_count for r in node.awake_replicas.values()),
    )


def list_search_index_progress(node: Node) -> list[tuple[GroupId, SearchIndexProgress]]:
    """Return the build progress of each derived index of a node's replicas."""
    return [
        (replica.group, info)
        for replica in node.replicas.values()
        if isinstance(replica.machine, DatabaseMachine)
        for collection in replica.machine.index_work.search_indexed_collections()
        for info in replica.machine.index_work.search_index_infos(collection.name).values()
    ]


def _read_engine_statistic(engine: Engine, name: str) -> int:
    return engine.statistics()[name]


def _apply_lag(node: Node, replica: Replica) -> int:
    """Return how many committed entries a replica has not applied."""
    core = replica.core
    committed = core.commit_index
    # The commit index does not advance while no entries arrive, such as before a snapshot, so also use the leader's
    # applied index. Skip learners, which are expected to be behind.
    if core.leader is not None and core.configuration.is_voter(node.node):
        committed = max(committed, node.staleness.applied_index(core.leader, replica.group) or committed)
    return committed - replica.machine.applied_index
