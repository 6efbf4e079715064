"""A write's response is lost, and a later step fails. The request must neither deny the write nor start over.

A node looks up the outcome of its key only after resending a write, so a single fault never reaches those steps.
"""

from __future__ import annotations

import pytest

from tests.database import broken_requests
from tests.database.broken_requests import IMPLIED, ORDERS, Case, HttpCall, Layout
from tests.database.catalog import test_swaps_at_any_step as swaps
from tests.routing.test_true_outcomes import CASES, DOCUMENTS, INCREASE, OF_DATA
from tests.support.long import long_case

STEPS = 5
"""The second fault is injected at each of this many steps after the lost response."""
UPSERT = INCREASE | {"filter": {"_id": "z"}, "upsert": True}
MORE = {
    "create_documents one": Case(HttpCall("POST", f"{ORDERS}/docs", {"_id": "z"})),
    "create_documents first": Case(HttpCall("POST", f"{IMPLIED}/docs", DOCUMENTS)),
    "update_documents upsert": Case(HttpCall("POST", f"{ORDERS}/update", UPSERT)),
    "delete_documents one": Case(HttpCall("POST", f"{ORDERS}/delete", {"filter": {"n": 1}})),
    "find_and_modify sorted": Case(HttpCall("POST", f"{ORDERS}/find-and-modify", INCREASE | {"sort": {"_id": -1}})),
}
SWEPT = {name: case for name, case in (CASES | MORE).items() if name != "transfer_leader"}
"""A leadership transfer is excluded because it writes nothing."""
OF_ONE_GROUP = ("rename_collection", "update_documents atomic")
ALWAYS = {("delete_file", 1, True), ("aggregate_documents merge", 1, True), ("rename_collection", 1, True)}
"""The other cases run with `--long`."""


def supports_idempotency_key(name: str) -> bool:
    return SWEPT[name].ask.path.startswith("/v1/dbs/") and not any(
        word in name for word in ("batch", "backup", "restore")
    )


def variants(*names: str) -> list[object]:
    found = [
        (name, parts, has_key)
        for name in names
        for parts in (1, 2)
        for has_key in (False, True)
        if (parts == 1 or name in OF_DATA | MORE) and (not has_key or supports_idempotency_key(name))
    ]
    return [each if each in ALWAYS else long_case(*each) for each in found]


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(("name", "parts", "has_key"), variants(*SWEPT))
def test_timeout_after_a_lost_response_reports_the_true_outcome(name: str, parts: int, has_key: bool) -> None:
    found = [
        *broken_requests.find_wrong_outcomes(
            SWEPT[name], Layout(parts=parts, has_key=has_key), "late", after_loss=STEPS
        )
    ]
    assert not found, "\n".join(found)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(("name", "parts", "has_key"), variants(*swaps.CASES, *MORE, *OF_ONE_GROUP))
def test_database_swap_after_a_lost_response_changes_only_one_database(name: str, parts: int, has_key: bool) -> None:
    headers = {"Idempotency_Key": "k"} if has_key else {}
    found = [*swaps.find_wrong_outcomes(SWEPT[name], (parts, parts), headers, after_loss=STEPS)]
    assert not found, "\n".join(found)
