"""POST C/dry-run computes the writes of a statement, and stores nothing. `test_ways_to_write` compares its results."""

from __future__ import annotations

from typing import Any

import pytest
import pytest_asyncio

from raftdoc.api.routes import dry_runs

from .conftest import Api

TXN = "/v1/dbs/shop/txn"
BILLS = "/v1/dbs/shop/collections/bills"
ANY_CASE = {"collation": {"locale": "en", "strength": 2}}
PAY = {"filter": {"state": "due"}, "update": {"$set": {"state": "paid"}}, "multi": True} | ANY_CASE


@pytest_asyncio.fixture
async def bills(shop: Api) -> Api:
    await shop("PUT", BILLS, ANY_CASE)
    for id, state in (("a", "due"), ("b", "DUE"), ("c", "PAID")):
        await shop("PUT", f"{BILLS}/docs/{id}", {"state": state})
    return shop


async def list_states(api: Api) -> list[str]:
    return [each["state"] for each in (await api("POST", f"{BILLS}/query", {})).json()["documents"]]


async def prepare(api: Api, statement: Any) -> Any:
    """Return the transaction that performs a statement."""
    response = await api("POST", f"{BILLS}/dry-run", statement, Prefer="read-set")
    checks = [each | {"since": response["Raftdoc-Index"]} for each in response.json()["read_set"]]
    return {"checks": checks, "writes": response.json()["writes"]}


async def test_nothing_is_stored_until_the_writes_are_committed(bills: Api) -> None:
    transaction = await prepare(bills, PAY)
    assert await list_states(bills) == ["due", "DUE", "PAID"]
    assert (await bills("POST", TXN, transaction)).status == 200
    assert await list_states(bills) == ["paid", "paid", "PAID"]


async def test_the_read_set_conflicts_with_a_new_match(bills: Api) -> None:
    transaction = await prepare(bills, PAY)
    await bills("PUT", f"{BILLS}/docs/d", {"state": "Due"})
    assert (await bills("POST", TXN, transaction)).json()["code"] == "transaction_conflict"


async def test_a_statement_sees_the_pending_writes(bills: Api) -> None:
    pending = (await prepare(bills, PAY))["writes"]
    result = (await bills("POST", f"{BILLS}/dry-run", PAY | {"pending": pending})).json()
    assert (result["matched"], result["writes"]) == (0, [])


async def test_the_pages_cover_each_match_once(bills: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dry_runs, "LIST_LIMIT_MAX", 1)
    pages = [(await bills("POST", f"{BILLS}/dry-run", PAY)).json()]
    while cursor := pages[-1]["cursor"]:
        pages.append((await bills("POST", f"{BILLS}/dry-run", PAY | {"cursor": cursor})).json())
    assert [[line["update"]["_id"] for line in page["writes"]] for page in pages][:2] == [["a"], ["b"]]
    assert sum(page["matched"] for page in pages) == 2


async def test_an_upsert_notices_a_drop_between_its_pages(bills: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dry_runs, "LIST_LIMIT_MAX", 1)
    cursor = (await bills("POST", f"{BILLS}/dry-run", PAY)).json()["cursor"]
    await bills("DELETE", BILLS)
    later = await bills("POST", f"{BILLS}/dry-run", PAY | {"cursor": cursor, "upsert": True})
    assert later.json()["code"] == "collection_not_found"


async def test_an_invalid_statement_gets_the_error_of_the_write(bills: Api) -> None:
    invalid = PAY | {"update": {"$inc": {"state": 1}}}
    computed, written = [(await bills("POST", f"{BILLS}/{each}", invalid)).json() for each in ("dry-run", "update")]
    assert (computed["status"], computed["code"]) == (written["status"], written["code"])


async def test_a_write_by_id_compares_with_the_default_collation_except_for_its_id(bills: Api) -> None:
    async def charge(id: str) -> int:
        line = {"_id": id, "filter": {"state": {"$ne": "paid"}}, "update": {"$inc": {"charges": 1}}}
        return (await bills("POST", TXN, {"writes": [{"collection": "bills", "update": line}]})).status

    assert [await charge(id) for id in ("a", "A", "c")] == [200, 404, 404]
