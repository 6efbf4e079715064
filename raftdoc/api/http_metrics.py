"""The metrics of the HTTP server, and their plots in the node's metrics history."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Literal, TypeAlias

from raftdoc.api.operation import EVENT_STREAM, READ, AccessKind, Operation
from raftdoc.api.routes.table import OPERATIONS
from raftdoc.database.files.layout import FILES
from raftdoc.limits import NS_PER_S
from raftdoc.telemetry.history import HistogramWindow, MetricsHistory, build_rate_source, quantile
from raftdoc.telemetry.metrics import Counter, Histogram, Registry

RequestKind: TypeAlias = Literal["read", "query", "write", "other", "batch"]
MS_PER_S: Final = 1000


def _classify_operation(operation: Operation) -> RequestKind:
    """Return the plot that an operation's requests are counted in."""
    if operation.collection == FILES:
        # The duration of a file transfer depends on the file's size and on the client's connection.
        return "other"
    if operation.id in ("do_batch", "write_sequence"):
        # A batch has no plot of its own. Its lines are counted as reads and writes.
        return "batch"
    if operation.access is AccessKind.WRITE:
        return "write"
    if operation.needs != READ or EVENT_STREAM in operation.media_types:
        return "other"
    return "read" if operation.id == "get_document" else "query"


OPERATION_KINDS: Final = {operation.id: _classify_operation(operation) for operation in OPERATIONS}
LATENCY_BUCKETS_S: Final = (0.0001, 0.0003, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0)


class HttpMetrics:
    def __init__(self, registry: Registry) -> None:
        self._requests = registry.counter_family(
            "raftdoc_http_requests_total", "Requests answered.", ("operation", "status")
        )
        self._latencies = registry.histogram_family(
            "raftdoc_http_request_seconds",
            "Time from the parsed header of a request to its answer.",
            LATENCY_BUCKETS_S,
            ("operation",),
        )
        self.connections = registry.gauge("raftdoc_http_connections", "Open connections of clients.")
        self.refused_connections = registry.counter(
            "raftdoc_http_connections_refused_total", "Connections refused because the node had reached its maximum."
        )
        self.failed_handshakes = registry.counter(
            "raftdoc_http_tls_failures_total", "Connections of clients that ended without a TLS handshake."
        )
        self._bound: dict[tuple[str, int], tuple[Counter, Histogram]] = {}
        self._read_line_count = 0

    def register_plots(self, history: MetricsHistory, count_written: Callable[[], float]) -> None:
        """Add the plots of requests: their rate, and their p50 and p99 latency.

        Writes are counted in documents, by `count_written`, because one bulk can write thousands.
        """
        kinds: dict[RequestKind, str] = {"read": "reads", "query": "queries", "write": "writes"}
        for kind, several in kinds.items():
            count = count_written if kind == "write" else partial(self._count_requests, kind)
            history.add_series((f"{several}_per_s",), build_rate_source(count))
            history.add_series(
                (f"{kind}_p50_ms", f"{kind}_p99_ms"), partial(self._latency_quantiles_ms, kind, HistogramWindow())
            )
        history.add_series(("others_per_s",), build_rate_source(partial(self._count_requests, "other")))
        history.add_series(("errors_per_s",), build_rate_source(self._count_errors))
        history.add_series(("connections",), lambda _elapsed_s: (self.connections.samples()[0].value,))

    def _latency_histograms(self, kind: RequestKind) -> list[Histogram]:
        return [
            latency
            for labels, latency in self._latencies.children()
            if OPERATION_KINDS.get(labels[0][1], "other") == kind
        ]

    def _count_requests(self, kind: RequestKind) -> int:
        line_count = self._read_line_count if kind == "read" else 0
        return sum(latency.count for latency in self._latency_histograms(kind)) + line_count

    def _count_errors(self) -> int | float:
        return sum(counter.value for labels, counter in self._requests.children() if labels[1][1] >= "500")

    def _latency_quantiles_ms(self, kind: RequestKind, window: HistogramWindow, _elapsed_s: float) -> Sequence[float]:
        counts = window.take_new_counts(self._latency_histograms(kind))
        return [quantile(share, LATENCY_BUCKETS_S, counts) * MS_PER_S for share in (0.5, 0.99)]

    def count_read_lines(self, count: int) -> None:
        """Count the reads in a batch."""
        self._read_line_count += count

    def record_response(self, operation: str, status: int, latency_ns: int) -> None:
        try:
            requests, latencies = self._bound[operation, status]
        except KeyError:
            requests, latencies = self._bind_labels(operation, status)
        requests.value += 1
        latencies.observe(latency_ns / NS_PER_S)

    def _bind_labels(self, operation: str, status: int) -> tuple[Counter, Histogram]:
        bound = self._requests.bind(operation=operation, status=str(status)), self._latencies.bind(operation=operation)
        self._bound[operation, status] = bound
        return bound
