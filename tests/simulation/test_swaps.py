"""The checker for databases that swap names by renaming, tested on synthetic and simulated histories."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from random import Random

import pytest

from raftdoc.simulation.checkers.swaps import (
    ADD_MARK,
    DATABASE_NOT_FOUND,
    FINAL_READ,
    RELEASE_SHARED_NAME,
    SHARED_NAME_READ,
    TAKE_SHARED_NAME,
    check_swaps,
)
from raftdoc.simulation.checkers.verdict import CheckVerdict
from raftdoc.simulation.history import EventType, Operation
from raftdoc.simulation.nodes.plan import MS, random_name_swap_plan
from raftdoc.simulation.nodes.run import run_seed

from .planting import InjectedBug, find_first_failing_seed
from .test_outputs import operation

HASTY_RENAME = InjectedBug(
    "a rename does not wait for the leaders of its database",
    "raftdoc.database.catalog.renames",
    "is_served = RESTORING_OPTION not in record.options",
    "is_served = False",
    level="nodes",
)
TRUSTING_LEADER = InjectedBug(
    "a leader serves a node that has missed a rename",
    "raftdoc.node.peer_messages",
    "index = node.renamed_at.get(group)",
    "index = None",
    level="nodes",
)
MARK = 7
TURNS = [
    operation(f, database, "ok", None, start, start + 5)
    for f, database, start in (
        (TAKE_SHARED_NAME, "a", 0),
        (RELEASE_SHARED_NAME, "a", 40),
        (TAKE_SHARED_NAME, "b", 50),
        (RELEASE_SHARED_NAME, "b", 90),
    )
]
IN_A, LATER_IN_A, AT_THE_END_OF_A, ACROSS, IN_B = (10, 20), (25, 30), (35, 41), (30, 60), (60, 70)


def marking_write(type: EventType, span: tuple[int, int], *statuses: str) -> Operation:
    return operation(ADD_MARK, ["bulk", MARK, [0, 1]], type, statuses or None, *span)


def origin_read(span: tuple[int, int], *origins: str) -> Operation:
    return operation(
        SHARED_NAME_READ, ["find", [0, 1]], "ok", [[id, origin, []] for id, origin in enumerate(origins)], *span
    )


def final_reads(**marked: Sequence[int]) -> list[Operation]:
    return [
        operation(FINAL_READ, name, "ok", [[id, name, [MARK] * ids.count(id)] for id in (0, 1)], 100, 101)
        for name, ids in marked.items()
    ]


@pytest.mark.parametrize(
    "history",
    [
        [marking_write("ok", ACROSS, "ok", "ok"), *final_reads(a=[0, 1])],
        [marking_write("ok", ACROSS, "ok", "fail"), *final_reads(b=[0])],
        [marking_write("info", IN_A), origin_read(LATER_IN_A, "a", "a"), *final_reads(a=[1])],
        [marking_write("ok", IN_A, "ok", "ok"), origin_read(IN_B, "b", "b"), *final_reads(a=[0, 1])],
        [marking_write("fail", AT_THE_END_OF_A)._replace(error=DATABASE_NOT_FOUND)],
    ],
)
def test_request_may_use_any_single_database_that_held_the_name_while_it_ran(history: list[Operation]) -> None:
    assert check_swaps(TURNS + history).verdict is CheckVerdict.OK


@pytest.mark.parametrize(
    ("why", "history"),
    [
        ("several databases", [marking_write("info", ACROSS), *final_reads(a=[0], b=[1])]),
        ("several databases", [origin_read(ACROSS, "a", "b")]),
        ("a did not have the name", [marking_write("info", IN_B), *final_reads(a=[0])]),
        ("b did not have the name", [origin_read(IN_A, "b", "b")]),
        ("0 times after ok", [marking_write("ok", IN_A, "ok", "ok"), *final_reads(a=[0])]),
        ("1 times after fail", [marking_write("fail", IN_A), *final_reads(a=[0])]),
        ("2 times after info", [marking_write("info", IN_A), *final_reads(a=[0, 0])]),
        ("documents are missing", [origin_read(IN_A, "a")]),
        (
            "lacks the mark",
            [marking_write("ok", IN_A, "ok", "fail"), origin_read(LATER_IN_A, "a", "a"), *final_reads(a=[0])],
        ),
        ("all the time", [marking_write("fail", IN_A)._replace(error=DATABASE_NOT_FOUND)]),
    ],
)
def test_violated_swap_guarantee_is_illegal(why: str, history: list[Operation]) -> None:
    report = check_swaps(TURNS + history)
    assert report.verdict is CheckVerdict.ILLEGAL
    assert why in str(report)


@pytest.mark.extended
def test_requests_stay_in_one_database_under_faults() -> None:
    plan = replace(random_name_swap_plan(Random(0)), duration_ns=4_000 * MS, swapped_shard_counts=(1, 2))
    result = run_seed(2, plan=plan)
    assert result.is_ok, result.verdict
    assert all(result.counters[f"ok_{f}"] > 1 for f in (TAKE_SHARED_NAME, ADD_MARK, SHARED_NAME_READ, FINAL_READ))


@pytest.mark.long
@pytest.mark.parametrize("fault", [HASTY_RENAME, TRUSTING_LEADER], ids=lambda fault: fault.name)
def test_swap_checker_detects_an_injected_bug(fault: InjectedBug) -> None:
    small = replace(random_name_swap_plan(Random(0)), node_count=3, swapped_shard_counts=(1, 2), delay_tail_ns=0)
    plan = replace(small, faults=("miss_catalog",), fault_interval_ns=400 * MS)
    # About one seed in 16 finds the second bug, and any change of timing decides anew which.
    caught = find_first_failing_seed(fault, range(1, 120), plan=plan)
    assert caught is not None
    assert "did not have the name" in caught.verdict
