"""Transactions that queue for the same documents stay serializable and exactly-once under faults."""

from __future__ import annotations

from typing import Any

import pytest

from raftdoc.simulation.nodes import shards
from raftdoc.simulation.nodes.plan import FAULTS, MS, NodeRunPlan
from raftdoc.simulation.nodes.run import run_seed
from tests.support.long import long_case

PLAN = NodeRunPlan(
    client_count=1,
    shard_list_client_count=18,
    think_ns=5 * MS,
    duration_ns=2_000 * MS,
    faults=FAULTS,
    fault_interval_ns=400 * MS,
    has_index=False,
    has_collections=False,
)


def choose_mostly_appends(client: shards.ShardedListClient) -> list[Any]:
    """Return a step that rarely reads, so that most transactions wait for locks instead of conflicting."""
    key = client._random.choice(client.lists)
    return ["r", key, None] if client._random.random() < 0.12 else ["append", key, client._new_unique_number()]


@pytest.mark.extended
@pytest.mark.parametrize("seed", [2, *map(long_case, range(3, 10))])
def test_queued_transactions_are_serializable_under_faults(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shards.ShardedListClient, "_random_step", choose_mostly_appends)
    monkeypatch.setattr(shards, "SNAPSHOT_READ_PROBABILITY", 0.05)
    result = run_seed(seed, plan=PLAN)
    assert result.is_ok, result.verdict
