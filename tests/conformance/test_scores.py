"""A ratchet on the recorded MongoDB cases: no area may score lower than its saved score.

For each area, `scores.json` holds five counts: the value cases that pass, all value cases, the error cases that are
rejected, those rejected with the right error code, and all error cases. A commit that raises a score must update that
file and the manual:

    python -m tests.conformance.test_scores
"""

from __future__ import annotations

import collections
import gzip
import json
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support import external_data

from .adapter import ConformanceEngine, connect, connect_sharded
from .judge import area_of, judge_case

SCORES = Path(__file__).with_name("scores.json")
MANUAL = Path(__file__).resolve().parents[2] / "docs" / "reference" / "mongodb-differences.md"
DATA_SET = "query_cases.jsonl.gz"
SCOREBOARD_KINDS = ("query", "projection", "update", "stages", "accumulators", "expressions")

TARGETS = {"value": 0.92, "refused": 0.95, "number": 0.80}
"""The promised pass rates over all areas, as fractions."""


class Score(NamedTuple):
    value: int
    values: int
    """The total number of value cases, of which `value` pass."""
    refused: int
    number: int
    errors: int
    """The total number of error cases, of which `refused` are rejected and `number` have the right code."""


def replay_cases(cases: Path, connect: Callable[[], ConformanceEngine] = connect) -> dict[str, Score]:
    """Replay every case, and return the score of each area."""
    board: dict[str, collections.Counter[str]] = collections.defaultdict(collections.Counter)
    with gzip.open(cases, "rt", encoding="utf-8") as lines:
        for line in lines:
            case = json.loads(line)
            verdict = judge_case(connect, case)
            counts = board[area_of(case["id"])]
            counts["errors" if verdict.expects_error else "values"] += 1
            counts["refused" if verdict.expects_error else "value"] += verdict.has_passed
            counts["number"] += verdict.has_right_code
    return {area: Score(*(counts[name] for name in Score._fields)) for area, counts in sorted(board.items())}


def load_saved_scores() -> dict[str, Score]:
    """Return the scores saved in `scores.json`."""
    return {area: Score(*counts) for area, counts in json.loads(SCORES.read_text()).items()}


def total_score(board: dict[str, Score]) -> Score:
    """Return the sum of all areas."""
    return Score(*map(sum, zip(*board.values(), strict=True)))


@pytest.fixture(scope="module")
def data() -> Path:
    return external_data.find_or_skip(DATA_SET)


@pytest.fixture(scope="module")
def played(data: Path) -> dict[str, Score]:
    return replay_cases(data)


@pytest.mark.extended
def test_no_area_scores_below_its_saved_score(played) -> None:
    fallen = {
        area: (then, played.get(area))
        for area, then in load_saved_scores().items()
        if area not in played or any(now < before for now, before in zip(played[area], then, strict=True))
    }
    assert fallen == {}


@pytest.mark.long
def test_three_shards_score_the_same_as_an_unsharded_database(data, played) -> None:
    assert replay_cases(data, connect_sharded) == played


@pytest.mark.extended
def test_the_total_score_meets_the_targets(played) -> None:
    total = total_score(played)
    shares = {
        "value": total.value / total.values,
        "refused": total.refused / total.errors,
        "number": total.number / total.errors,
    }
    assert {name: share for name, share in shares.items() if share < TARGETS[name]} == {}


def test_the_documented_scoreboard_matches_the_saved_scores() -> None:
    text = MANUAL.read_text()
    assert [row for row in format_scoreboard(load_saved_scores()) if row not in text] == []


def format_scoreboard(board: dict[str, Score]) -> list[str]:
    """Return the rows of the manual's scoreboard, which adds up the areas of each kind of operator."""
    kinds: dict[str, dict[str, Score]] = {kind: {} for kind in (*SCOREBOARD_KINDS, "other")}
    for area, score in board.items():
        kinds[next((part for part in area.split("/") if part in SCOREBOARD_KINDS), "other")][area] = score
    totals = {kind: total_score(areas) for kind, areas in (kinds | {"all": board}).items()}
    return [
        f"| {kind} | {score.value} / {score.values} | {score.refused} / {score.errors} | {score.number} |"
        for kind, score in totals.items()
    ]


def _save_scores() -> None:
    cases = external_data.find(DATA_SET)
    assert cases is not None, external_data.skip_reason(DATA_SET)
    board = replay_cases(cases)
    lines = ",\n".join(f"  {json.dumps(area)}: {json.dumps(list(score))}" for area, score in board.items())
    SCORES.write_text(f"{{\n{lines}\n}}\n")
    print("\n".join(format_scoreboard(board)))  # noqa: T201 - for the manual


if __name__ == "__main__":
    _save_scores()
