"""Counts the waits and conflicts of transactions: by collection for the metrics, and by document for diagnostics."""

from __future__ import annotations

from collections import Counter
from typing import Any, Final, Literal

from raftdoc.cluster.diagnostics.nodes import DiagnosticsFanOut
from raftdoc.cluster.diagnostics.redaction import redact
from raftdoc.cluster.diagnostics.sources import ReadSources
from raftdoc.document.key import decode_key
from raftdoc.limits import NS_PER_S
from raftdoc.node.clock import Clock
from raftdoc.routing.requests import Request
from raftdoc.telemetry.metrics import Registry

CONTENTION_TOPIC: Final = "contention"
PERIOD_NS: Final = 60 * NS_PER_S
"""Documents are counted for the current and the previous period of this length."""
COUNTS_MAX: Final = 2048
"""The number of counts that a period has. When it is reached, the lower half is evicted."""
REPORTED_DOCUMENTS_MAX: Final = 50
LABELLED_COLLECTIONS_MAX: Final = 256
"""Further collections share the metrics with empty labels, so that the number of series is bounded."""


class ContentionStatistics:
    def __init__(self, clock: Clock, nodes: DiagnosticsFanOut, registry: Registry) -> None:
        self._clock = clock
        self._nodes = nodes
        self._metrics = {
            "waits": registry.counter_family(
                "raftdoc_transaction_waits_total",
                "Times that a transaction queued for its documents.",
                ("database", "collection"),
            ),
            "conflicts": registry.counter_family(
                "raftdoc_transaction_conflicts_total",
                "Runs of transactions that ended in a conflict.",
                ("database", "collection"),
            ),
        }
        self._labelled = set[tuple[str, str]]()
        self._periods: dict[int, Counter[tuple[str, str, bytes, str]]] = {}

    def record(self, event: Literal["waits", "conflicts"], database: str, collection: str, key: bytes) -> None:
        """Count an event for the document with this id key. Any other key counts for the collection as a whole."""
        if len(self._labelled) < LABELLED_COLLECTIONS_MAX:
            self._labelled.add((database, collection))
        names = (database, collection) if (database, collection) in self._labelled else ("", "")
        self._metrics[event].bind(database=names[0], collection=names[1]).value += 1
        current = self._evict_old_periods()
        counts = self._periods.setdefault(current, Counter())
        if len(counts) >= COUNTS_MAX:
            for subject, _ in counts.most_common()[COUNTS_MAX // 2 :]:
                del counts[subject]
        # The key of a unique value begins with a zero byte, and an id key never does.
        counts[database, collection, b"" if key.startswith(b"\0") else key, event] += 1

    def _evict_old_periods(self) -> int:
        """Evict the periods before the previous one, and return the number of the current one."""
        current = self._clock.now_ns() // PERIOD_NS
        self._periods = {number: counts for number, counts in self._periods.items() if number >= current - 1}
        return current

    def list_local_counts(self, _request: Request) -> list[tuple[str, str, bytes, str, int]]:
        self._evict_old_periods()
        return [(*subject, count) for counts in self._periods.values() for subject, count in counts.items()]

    async def summarize(self, request: Request) -> dict[str, Any]:
        """Return the hottest documents of the cluster, reduced to what the caller may see."""
        replies = await self._nodes.query_all(request, CONTENTION_TOPIC)
        totals: dict[tuple[str, str, bytes], dict[str, int]] = {}
        for counts in replies.answers.values():
            for database, collection, key, event, count in counts:
                totals.setdefault((database, collection, key), dict.fromkeys(self._metrics, 0))[event] += count
        hottest = sorted(totals, key=lambda subject: sum(totals[subject].values()), reverse=True)
        documents = []
        for database, collection, key in hottest[:REPORTED_DOCUMENTS_MAX]:
            disclosure = ReadSources(database, collection, frozenset()).disclosure(request.caller)
            record = {"database": database, "collection": collection, **totals[database, collection, key]}
            documents.append(redact(record | ({"document": decode_key(key)[0]} if key else {}), disclosure))
        return {"documents": documents, "unreachable": replies.unreachable}
