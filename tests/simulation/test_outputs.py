"""The `$out` checker, tested on synthetic and simulated histories."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftdoc.database.outputs.progress import OutputProgress
from raftdoc.database.outputs.replacing import OutStageExecutor
from raftdoc.database.outputs.results import OutputDocuments
from raftdoc.simulation.checkers.outputs import ATOMIC_WRITES_MAX, OUT, SUMMARY_READ, check_outputs
from raftdoc.simulation.history import EventType, Operation
from raftdoc.simulation.nodes.plan import MS, NodeRunPlan
from raftdoc.simulation.nodes.run import run_seed
from tests.database.writing_outputs import shrink_out_steps
from tests.support.long import long_case

SMALL = 10
LARGE = ATOMIC_WRITES_MAX + 1


def operation(f: str, value: Any, type: EventType, result: Any, start: int, stop: int) -> Operation:
    return Operation(
        0, f, "report", value, type, result, None, None, start, None if type == "info" else stop, None, None
    )


def out_operation(generation: int, start: int, stop: int, type: EventType = "ok", *, size: int = SMALL) -> Operation:
    return operation(OUT, [generation, 0, size - 1], type, None, start, stop)


def survey_operation(start: int, sizes: dict[int, int], *, took: int = 1) -> Operation:
    shares = [[generation, 0, size - 1, size] for generation, size in sizes.items()]
    return operation(SUMMARY_READ, None, "ok", shares, start, start + took)


BOTH = out_operation(1, 0, 10), out_operation(2, 1, 11)
BOTH_LARGE = out_operation(1, 0, 10, size=LARGE), out_operation(2, 1, 11, size=LARGE)
UNKNOWN = out_operation(1, 0, 1, "info"), out_operation(2, 2, 3)
LEGAL = {
    "nothing yet": [*BOTH, survey_operation(2, {})],
    "the first is the last": [*BOTH, survey_operation(20, {1: SMALL})],
    "one after the other": [*BOTH, survey_operation(2, {1: SMALL}), survey_operation(20, {2: SMALL})],
    "a slow survey": [
        *BOTH,
        survey_operation(2, {1: SMALL}),
        survey_operation(4, {2: SMALL}, took=9),
        survey_operation(5, {1: SMALL}),
    ],
    "a late request": [*UNKNOWN, survey_operation(4, {2: SMALL}), survey_operation(6, {1: SMALL})],
}
ILLEGAL = [
    ("are mixed", [*BOTH_LARGE, survey_operation(2, {1: 5, 2: 5})]),
    ("no result is whole", [out_operation(1, 0, 1, "info", size=LARGE), survey_operation(4, {1: 7})]),
    ("are mixed", [*UNKNOWN, survey_operation(4, {2: SMALL}), survey_operation(6, {1: SMALL, 2: 3})]),
    (
        "no result is whole",
        [out_operation(1, 0, 1, "info", size=LARGE), out_operation(2, 2, 3), survey_operation(4, {2: 3})],
    ),
    ("no result is whole", [*BOTH_LARGE, survey_operation(20, {2: 5})]),
    ("are mixed", [*BOTH, survey_operation(2, {1: SMALL, 2: 3})]),
    ("are mixed", [*BOTH_LARGE, out_operation(3, 2, 3, "info"), survey_operation(20, {1: LARGE, 2: 3})]),
    ("no result is whole", [*BOTH, survey_operation(2, {1: 3})]),
    ("no result is whole", [out_operation(1, 0, 9, size=ATOMIC_WRITES_MAX), survey_operation(2, {1: 3})]),
    ("no result is whole", [*BOTH_LARGE, survey_operation(20, {1: 250})]),
    ("are mixed", [*UNKNOWN, survey_operation(4, {1: 3, 2: 3})]),
    ("are lost", [*BOTH, survey_operation(20, {})]),
    ("outlasted", [out_operation(1, 0, 1), out_operation(2, 2, 3), survey_operation(4, {1: SMALL})]),
    ("refused", [out_operation(1, 0, 1, "fail"), survey_operation(2, {1: SMALL})]),
    ("not sent yet", [survey_operation(0, {1: SMALL}), out_operation(1, 2, 3)]),
    ("has not written", [*BOTH, survey_operation(20, {1: SMALL + 1})]),
    (
        "came back",
        [*BOTH, survey_operation(2, {1: SMALL}), survey_operation(4, {2: SMALL}), survey_operation(6, {1: SMALL})],
    ),
]


@pytest.mark.parametrize("name", LEGAL)
def test_documented_out_behaviour_is_accepted(name: str) -> None:
    assert check_outputs(LEGAL[name]).details == ()


@pytest.mark.parametrize(("why", "history"), ILLEGAL)
def test_violated_out_guarantee_is_illegal(why: str, history: list[Operation]) -> None:
    (detail,) = check_outputs(history).details
    assert why in detail


@pytest.mark.extended
@pytest.mark.parametrize("has_shards", [long_case(False), True])
def test_large_outs_are_atomic_under_faults(monkeypatch: pytest.MonkeyPatch, has_shards: bool) -> None:
    # Shrink the step sizes, because results of the real size would take minutes.
    shrink_out_steps(monkeypatch, 3)
    plan = NodeRunPlan(
        client_count=1,
        out_client_count=3,
        has_outs_in_shards=has_shards,
        think_ns=500 * MS,
        fault_interval_ns=1_500 * MS,
        faults=("crash", "isolate_leader", "pause"),
    )
    result = run_seed(1, plan=plan)
    assert result.is_ok, result.verdict
    assert result.counters["ok_out"] >= plan.out_client_count
    # A planted fault shows that the checker sees these results: the switch commits a partial one.
    read_after = OutputDocuments.read_after
    monkeypatch.setattr(
        OutputDocuments, "read_after", lambda made, key, count: read_after(made, key and made.last_sort_key, count)
    )
    assert any("I13: outputs: illegal" in run_seed(seed, plan=plan).verdict for seed in range(1, 6))


@pytest.mark.long
@pytest.mark.parametrize("has_shards", [False, True])
def test_fencing_is_needed_to_reject_stalled_out_steps(monkeypatch: pytest.MonkeyPatch, has_shards: bool) -> None:
    monkeypatch.setattr("raftdoc.database.outputs.lease.LEASE_MS", 100)
    # The watch would reject the stalled step too.
    commit = OutStageExecutor._commit_transaction
    monkeypatch.setattr(OutStageExecutor, "_commit_transaction", lambda out, items, _: commit(out, items, None))
    keep_lease = OutputProgress.renew_lease_if_due
    plan = NodeRunPlan(
        client_count=1,
        out_client_count=3,
        has_outs_in_shards=has_shards,
        think_ns=200 * MS,
        duration_ns=10_000 * MS,
        faults=("pause",),
    )

    def verdict(seed: int) -> str:
        step_count = 0

        async def stall(progress: OutputProgress) -> None:
            """Stall every fifth step until other requests have done three steps, or until a short timeout."""
            nonlocal step_count
            await keep_lease(progress)
            own = step_count = step_count + 1
            for _ in range(20 if own % 5 == 4 else 0):
                if step_count >= own + 3:
                    break
                await asyncio.sleep(0.02)

        monkeypatch.setattr(OutputProgress, "renew_lease_if_due", stall)
        return run_seed(seed, plan=plan).verdict

    with monkeypatch.context() as planted:
        planted.setattr("raftdoc.statemachine.fencing.fences.check_epoch", lambda *_: None)
        seed = next((seed for seed in range(1, 20) if "results are mixed" in verdict(seed)), None)
    assert seed is not None
    assert verdict(seed) == "ok"
