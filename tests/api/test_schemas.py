"""Collection schemas over HTTP: setting them, and how responses report violations."""

from __future__ import annotations

from raftdoc.routing.requests import Request

from .conftest import Api
from .observed import ObservedDatabase
from .requests import DOCS

ORDERS = "/v1/dbs/shop/collections/orders"
QTY = {"properties": {"qty": {"minimum": 0}}}


async def test_a_schema_can_be_set_read_and_removed(shop: Api) -> None:
    answer = await shop("PATCH", ORDERS, {"schema": QTY}, Idempotency_Key="k")
    assert (answer.status, answer.json()["options"]) == (200, {"schema": QTY, "on_violation": "refuse"})
    again = await shop("PATCH", ORDERS, {"schema": QTY}, Idempotency_Key="k")
    assert (again.status, again["Idempotency-Replayed"]) == (200, "true")
    assert (await shop("GET", ORDERS)).json()["options"]["schema"] == QTY
    assert (await shop("PATCH", ORDERS, {"schema": None})).json()["options"] == {}


async def test_an_error_in_a_schema_is_reported_with_its_json_pointer(shop: Api) -> None:
    answer = await shop("PATCH", ORDERS, {"schema": {"properties": {"qty": {"minimun": 0}}}})
    assert (answer.status, answer.code) == (400, "unknown_option")
    (error,) = answer.json()["errors"]
    assert (error["pointer"], "use 'minimum'" in error["detail"]) == ("/schema/properties/qty/minimun", True)


async def test_violations_come_in_pages_with_their_pointer_and_rule(shop: Api) -> None:
    for number in range(5):
        await shop("PUT", f"{DOCS}/{number}", {"qty": number - 3})
    assert (await shop("GET", f"{ORDERS}/violations")).json()["violations"] == []
    await shop("PATCH", ORDERS, {"schema": QTY})
    first = (await shop("GET", f"{ORDERS}/violations?limit=2")).json()
    assert first["violations"][0] == {
        "_id": "0",
        "pointer": "/qty",
        "rule": "/properties/qty/minimum",
        "detail": "/qty must be at least 0, not -3",
    }
    rest = (await shop("GET", f"{ORDERS}/violations?limit=2&cursor={first['cursor']}")).json()
    assert ([told["_id"] for told in rest["violations"]], rest["cursor"]) == (["2"], None)
    assert (await shop("GET", f"{DOCS}?cursor={first['cursor']}")).code == "invalid_cursor"


async def test_an_accepted_write_that_violates_the_schema_gets_a_violation_header(
    shop: Api, database: ObservedDatabase
) -> None:
    violations: tuple[int, str]

    def add_violations(request: Request, outcome: object) -> object:
        request.report.violations = violations
        return outcome

    database.transform_results("put_document", add_violations)
    violations = (1, "/n\u00e4me\n must be \u65e5")
    answer = await shop("PUT", f"{DOCS}/1", {})
    assert answer["Raftdoc-Violation"] == "/n\\u00e4me\\u000a must be \\u65e5"
    violations = (3, "/qty must be at least 0, not -1")
    answer = await shop("PUT", f"{DOCS}/1", {})
    assert answer["Raftdoc-Violation"] == "/qty must be at least 0, not -1; 3 documents break rules"
