"""Request and response headers for consistency levels, deadlines and index tokens."""

from __future__ import annotations

from typing import Any

import pytest

from raftdoc.api.protocol.request_fields import parse_index_token
from raftdoc.errors import DeadlineExceeded, OutcomeUnknown, StalenessNotMet
from raftdoc.ids import GroupId
from raftdoc.limits import GROUPS_MAX, NS_PER_MS
from raftdoc.routing.requests import Request
from tests.database.world import InProcessCluster

from .conftest import SMALL, Api
from .observed import ObservedDatabase

DOCS = "/v1/dbs/shop/collections/orders/docs"
READS = (f"{DOCS}/1", DOCS, "/v1/dbs", "/v1/dbs/shop", "/v1/dbs/shop/collections", "/v1/dbs/shop/collections/orders")


def applied_index(world: InProcessCluster, group: int) -> int:
    return world.node("n1").replicas[GroupId(group)].machine.applied_index


def stub_read_indexes(database: ObservedDatabase, indexes: Any, oldest: Any = ()) -> None:
    """Make every document read report the given log indexes of several groups."""

    def report(request: Request, found: object) -> object:
        request.report.group, request.report.indexes, request.report.oldest = None, indexes, oldest
        return found

    database.transform_results("get_document", report)


async def test_response_reports_the_applied_index_of_its_group(shop: Api, world: InProcessCluster) -> None:
    put = await shop("PUT", f"{DOCS}/1", {})
    assert put["Raftdoc-Index"] == f"1:{applied_index(world, 1)}"
    for target in READS:
        answer = await shop("GET", target)
        group = 0 if target in ("/v1/dbs", "/v1/dbs/shop") else 1
        assert answer["Raftdoc-Index"] == f"{group}:{applied_index(world, group)}"
        assert (answer["Raftdoc-Node"], answer["Raftdoc-Leader"]) == ("n1", "n1")
        assert "Raftdoc-Staleness" not in answer


async def test_error_response_also_reports_the_index_and_leader(shop: Api) -> None:
    answer = await shop("GET", f"{DOCS}/none")
    assert (answer.status, answer["Raftdoc-Leader"]) == (404, "n1")
    assert answer["Raftdoc-Index"].startswith("1:")


async def test_multi_group_read_returns_a_combined_token_and_no_leader(shop: Api, database: ObservedDatabase) -> None:
    await shop("PUT", f"{DOCS}/1", {})
    stub_read_indexes(database, ((7, 991), (9, 12)))
    answer = await shop("GET", f"{DOCS}/1")
    assert answer["Raftdoc-Index"] == "7:991,9:12"
    assert "Raftdoc-Leader" not in answer


async def test_token_includes_the_oldest_index_of_a_group_that_was_read_twice(
    shop: Api, database: ObservedDatabase
) -> None:
    await shop("PUT", f"{DOCS}/1", {})
    stub_read_indexes(database, ((7, 991), (9, 12)), ((7, 980), (9, 12)))
    token = (await shop("GET", f"{DOCS}/1"))["Raftdoc-Index"]
    assert token == "7:991,9:12,7:980"
    # A later read must see the newest index; a transaction checks for changes since the oldest.
    assert parse_index_token("Raftdoc-Min-Index", token.encode()) == ((7, 991), (9, 12))
    assert parse_index_token("since", token.encode(), min) == ((7, 980), (9, 12))


def test_token_can_list_the_maximum_number_of_groups() -> None:
    token = ",".join(f"{group}:12" for group in range(GROUPS_MAX))
    assert len(parse_index_token("Raftdoc-Min-Index", token.encode())) == GROUPS_MAX


async def test_reads_are_linearizable_by_default(shop: Api, database: ObservedDatabase) -> None:
    await shop("PUT", f"{DOCS}/1", {})
    for headers in ({}, {"Raftdoc_Consistency": "linearizable"}):
        await shop("GET", f"{DOCS}/1", **headers)
        assert database.requests[-1].consistency == "linearizable"
    answer = await shop("GET", f"{DOCS}/1", Raftdoc_Consistency="stale")
    assert database.requests[-1].consistency == "stale"
    assert answer["Raftdoc-Staleness"] == f"{database.requests[-1].report.staleness_ms}ms"


async def test_snapshot_consistency_is_accepted_for_reads_and_rejected_for_writes(
    shop: Api, database: ObservedDatabase
) -> None:
    await shop("PUT", f"{DOCS}/1", {})
    for target in READS:
        assert (await shop("GET", target, Raftdoc_Consistency="snapshot")).status == 200
        assert database.requests[-1].consistency == "snapshot"
    assert (await shop("PUT", f"{DOCS}/1", {}, Raftdoc_Consistency="snapshot")).code == "invalid_request"
    bound = await shop("GET", DOCS, Raftdoc_Consistency="snapshot", Raftdoc_Max_Staleness="1s")
    assert bound.code == "invalid_request"


async def test_max_staleness_is_passed_on_and_returns_503_if_not_met(shop: Api, database: ObservedDatabase) -> None:
    await shop("PUT", f"{DOCS}/1", {})
    fresh = await shop("GET", f"{DOCS}/1", Raftdoc_Consistency="stale", Raftdoc_Max_Staleness="1s")
    assert (fresh.status, database.requests[-1].max_staleness_ms) == (200, 1000)
    database.failures = [StalenessNotMet("the state may be 40 ms old", retry_after_ms=100)]
    old = await shop("GET", f"{DOCS}/1", Raftdoc_Consistency="stale", Raftdoc_Max_Staleness="10ms")
    assert (old.status, old.code, old.json()["retryable"]) == (503, "staleness_not_met", True)
    assert old["Retry-After"] == "1"


async def test_unknown_consistency_level_or_max_staleness_without_stale_is_400(shop: Api) -> None:
    assert (await shop("GET", DOCS, Raftdoc_Max_Staleness="1s")).code == "invalid_request"
    for level in ("eventual", "", "Stale"):
        assert (await shop("GET", DOCS, Raftdoc_Consistency=level)).code == "invalid_request"


async def test_write_rejects_the_stale_read_headers(shop: Api) -> None:
    assert (await shop("PUT", f"{DOCS}/1", {}, Raftdoc_Consistency="linearizable")).status == 201
    assert (await shop("PUT", f"{DOCS}/1", {}, Raftdoc_Consistency="stale")).code == "invalid_request"
    assert (await shop("PUT", f"{DOCS}/1", {}, Raftdoc_Max_Staleness="1s")).code == "unknown_option"
    assert (await shop("PUT", f"{DOCS}/1", {}, Raftdoc_Min_Index="1:1")).code == "unknown_option"


async def test_min_index_token_is_passed_to_the_read(shop: Api, database: ObservedDatabase) -> None:
    token = (await shop("PUT", f"{DOCS}/1", {}))["Raftdoc-Index"]
    assert (await shop("GET", f"{DOCS}/1", Raftdoc_Min_Index=token)).status == 200
    assert database.requests[-1].min_index == ((1, int(token.removeprefix("1:"))),)
    await shop("GET", f"{DOCS}/1", Raftdoc_Min_Index="7:991,9:12")
    assert database.requests[-1].min_index == ((7, 991), (9, 12))


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("token", ["", "1", "1:", ":1", "1:1,", "1:1,,2:2", "a:1", "1:-1", "1:1;2:2", " 1 : 1"])
async def test_malformed_min_index_token_returns_400(shop: Api, token: str) -> None:
    assert (await shop("GET", DOCS, Raftdoc_Min_Index=token)).code == "invalid_request"


async def test_deadline_comes_from_the_timeout_header_or_the_default(shop: Api, database: ObservedDatabase) -> None:
    before = database.now_ns()
    await shop("GET", DOCS)
    default = database.requests[-1].deadline_ns
    await shop("PUT", f"{DOCS}/1", {}, Raftdoc_Timeout="250ms")
    short = database.requests[-1].deadline_ns
    await shop("GET", DOCS, Raftdoc_Timeout="60s")
    long = database.requests[-1].deadline_ns
    after = database.now_ns()
    for deadline, timeout_ms in ((default, SMALL.request_timeout_ms), (short, 250), (long, 60_000)):
        assert before <= deadline - timeout_ms * NS_PER_MS <= after


@pytest.mark.usual_cases(3)
@pytest.mark.parametrize(
    "timeout", ["", "0ms", "0s", "5", "ms", "-1s", "1.5s", "601s", "1h", "1000000000ms", "1 s", "１s"]
)
async def test_invalid_timeout_header_returns_400(shop: Api, timeout: str) -> None:
    assert (await shop("GET", DOCS, Raftdoc_Timeout=timeout)).code == "invalid_request"
    assert (await shop("GET", "/livez", Raftdoc_Timeout=timeout)).code == "invalid_request"


async def test_timed_out_or_interrupted_write_reports_an_unknown_outcome(shop: Api, database: ObservedDatabase) -> None:
    database.failures = [DeadlineExceeded("no answer in time", outcome="unknown")]
    answer = await shop("PUT", f"{DOCS}/1", {})
    assert (answer.status, answer.code, answer.json()["outcome"]) == (504, "deadline_exceeded", "unknown")
    database.failures = [OutcomeUnknown("the leader was lost")]
    answer = await shop("PUT", f"{DOCS}/1", {})
    assert (answer.status, answer.code, answer.json()["outcome"]) == (503, "outcome_unknown", "unknown")
    assert answer["Retry-After"] == "1"


async def test_unknown_raftdoc_header_returns_400(shop: Api) -> None:
    answer = await shop("GET", DOCS, Raftdoc_Consistancy="stale")
    assert (answer.status, answer.code) == (400, "unknown_option")
    assert "Raftdoc-Consistancy" in answer.json()["detail"]


async def test_consistency_headers_are_rejected_on_node_local_endpoints(shop: Api) -> None:
    assert (await shop("GET", "/v1/cluster", Raftdoc_Consistency="stale")).code == "unknown_option"
    assert (await shop("GET", "/livez", Raftdoc_Min_Index="1:1")).code == "unknown_option"
