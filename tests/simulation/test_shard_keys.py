"""Collections with a shard key under simulated faults and splits, and the checker of their histories."""

from __future__ import annotations

from dataclasses import replace
from random import Random
from typing import Any

import pytest

from raftdoc.simulation.checkers.shard_keys import (
    APPEND,
    DELETE,
    INSERT,
    KEYED_OPERATIONS,
    MOVE,
    READ,
    check_shard_keys,
)
from raftdoc.simulation.checkers.verdict import CheckVerdict
from raftdoc.simulation.history import HistoryRecorder, events_to_operations
from raftdoc.simulation.nodes.plan import KEYED_SEED_OFFSET, KEYED_SEED_PERIOD, MS, random_keyed_plan
from raftdoc.simulation.nodes.run import run_seed

from .planting import find_first_failing_seed
from .shard_key_faults import SHARD_KEY_FAULTS

INSERTED = (INSERT, 1, 10, True)
SMALL = replace(random_keyed_plan(Random(0)), node_count=3, duration_ns=2_000 * MS, delay_tail_ns=0)


@pytest.mark.parametrize(
    ("is_legal", "steps"),
    [
        (True, [INSERTED, (APPEND, 2, 11, False), (APPEND, None, 12, True), (READ, 1, 0, [[1, [10, 12]]])]),
        (
            True,
            [
                INSERTED,
                (DELETE, None, 0, True),
                (INSERT, 2, 11, True),
                (MOVE, 2, 13, True),
                (READ, 3, 0, [[3, [11, 13]]]),
            ],
        ),
        (False, [INSERTED, (DELETE, None, 0, True), (INSERT, 2, 11, False)]),
        (False, [INSERTED, (INSERT, 2, 11, True)]),
        (False, [INSERTED, (READ, None, 0, [])]),
        (False, [INSERTED, (APPEND, None, 11, True), (READ, 1, 0, [[1, [10, 11, 11]]])]),
    ],
    ids=["by id and value", "reused and moved", "reserved", "duplicate", "missed", "applied twice"],
)
def test_checker_accepts_only_one_document_for_each_id(is_legal: bool, steps: list[tuple[Any, ...]]) -> None:
    recorder = HistoryRecorder()
    for number, (f, tenant, mark, result) in enumerate(steps):
        recorder.complete(recorder.invoke(2 * number, 0, f, "t", [tenant, mark]), 2 * number + 1, "ok", result)
    assert (check_shard_keys(events_to_operations(recorder.events)).verdict is CheckVerdict.OK) == is_legal


@pytest.mark.extended
def test_keyed_collections_survive_splits_under_faults() -> None:
    result = run_seed(1, plan=replace(SMALL, has_local_unique_index=True))
    assert result.is_ok, result.verdict
    assert result.counters["splits_done"] > 1
    assert [name for name in KEYED_OPERATIONS if not result.counters.get(f"ok_{name}")] == []


@pytest.mark.long
@pytest.mark.parametrize("seed", range(KEYED_SEED_OFFSET, 6 * KEYED_SEED_PERIOD, KEYED_SEED_PERIOD))
def test_seeds_with_shard_keys_pass(seed: int) -> None:
    result = run_seed(seed)
    assert result.is_ok, result.verdict


@pytest.mark.long
def test_simulator_detects_a_binding_that_changes() -> None:
    caught = find_first_failing_seed(SHARD_KEY_FAULTS[0], range(1, 10), plan=SMALL)
    assert caught is not None
    assert "I13" in caught.verdict
