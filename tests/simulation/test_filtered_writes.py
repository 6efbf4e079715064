"""The checker of upserts and sorted claims, tested on synthetic and simulated histories."""

from dataclasses import replace
from random import Random

import pytest

from raftdoc.simulation.checkers.filtered_writes import JOBS_KEY, USER_KEYS, check_filtered_writes
from raftdoc.simulation.checkers.verdict import CheckVerdict
from raftdoc.simulation.nodes.plan import MS, random_filtered_write_plan
from raftdoc.simulation.nodes.run import run_seed
from tests.support.long import long_case

from .planting import InjectedBug, find_first_failing_seed
from .test_outputs import operation

PLAN = replace(
    random_filtered_write_plan(Random(0)), duration_ns=3_000 * MS, node_count=3, faults=("break_link", "crash", "pause")
)
UNCHECKED_SEARCH = InjectedBug(
    "apply accepts a search although a document in its ranges has started to match",
    "raftdoc.statemachine.documents.searches",
    "        if may_match_any(filter, parse_documents(document)):\n",
    "        if False:\n",
    level="nodes",
)


def verdict(key, *calls):
    """Check operations that run one after the other. Each call is (operation, argument, type, result)."""
    history = [operation(*call, 2 * at, 2 * at + 1)._replace(key=key) for at, call in enumerate(calls)]
    return check_filtered_writes(history).verdict


def test_two_upserts_cannot_both_create_the_document_of_a_key() -> None:
    first = ("upsert", None, "ok", 1)
    assert verdict(USER_KEYS[0], first, ("upsert", None, "ok", 2)) == CheckVerdict.OK
    assert verdict(USER_KEYS[0], first, ("remove", None, "info", None), first) == CheckVerdict.OK
    assert verdict(USER_KEYS[0], first, first) == CheckVerdict.ILLEGAL


def test_a_claim_must_take_the_job_with_the_lowest_rank() -> None:
    ranks = ("rank", [0, 2], "ok", None), ("rank", [3, 1], "ok", None)
    verdicts = [verdict(JOBS_KEY, *ranks, ("dequeue", None, "ok", job)) for job in (3, 0, None)]
    assert verdicts == [CheckVerdict.OK, CheckVerdict.ILLEGAL, CheckVerdict.ILLEGAL]


@pytest.mark.extended
@pytest.mark.parametrize("in_shards", [long_case(False), True])
def test_upserts_and_claims_are_linearizable_under_faults(in_shards: bool) -> None:
    result = run_seed(1, plan=replace(PLAN, has_filtered_writes_in_shards=in_shards))
    assert result.is_ok, result.verdict
    assert all(result.counters[f"ok_{f}"] for f in ("upsert", "remove", "rank", "dequeue"))


@pytest.mark.long
@pytest.mark.parametrize("in_shards", [False, True])
def test_the_checker_detects_a_search_that_apply_does_not_validate(in_shards: bool) -> None:
    plan = replace(PLAN, has_filtered_writes_in_shards=in_shards)
    caught = find_first_failing_seed(UNCHECKED_SEARCH, range(1, 20), plan=plan)
    assert caught is not None
    assert "I13: filtered_writes" in caught.verdict
