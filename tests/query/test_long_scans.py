"""A long scan that filters batches finds and counts the same documents as one that tests each whole document."""

from __future__ import annotations

from typing import Any

import pytest

from raftdoc.query.context import EvaluationContext
from raftdoc.query.plans import long_scans
from raftdoc.query.reads.prepared import READ_KINDS
from tests.conformance.database import InProcessDatabase
from tests.statemachine.drawn import RandomQueryGenerator
from tests.support.long import scale_example_count


def run_find(database: InProcessDatabase, body: dict[str, Any]) -> Any:
    found = database.read("find", READ_KINDS["find"][0](body).query, body, "c", EvaluationContext())
    # The look-ahead after a full page examines a different number of documents.
    return found.documents, found.stats if len(found.documents) < body["limit"] else None


def test_filtering_batches_changes_no_result_and_no_count(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(long_scans, "BATCH_BYTES", 1500)
    monkeypatch.setattr(long_scans, "UNFILTERED_BATCHES", 1)
    for seed in range(max(3, scale_example_count(30))):
        generator, database = RandomQueryGenerator(seed), InProcessDatabase()
        documents = [{"_id": n, **each, "text": "x" * 90} for n, each in enumerate(generator.documents(120))]
        documents[70]["text"] *= 100
        database.insert("c", documents)
        for number in range(40):
            body = {"filter": generator.filter(), "limit": 1000 if number % 2 else 4}
            monkeypatch.setattr(long_scans, "LONG_SCAN_DOCUMENTS", 1000)
            expected = run_find(database, body)
            monkeypatch.setattr(long_scans, "LONG_SCAN_DOCUMENTS", 3)
            assert run_find(database, body) == expected, (seed, body)
