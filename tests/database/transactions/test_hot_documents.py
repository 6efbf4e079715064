"""Cross-shard transactions that queue for one document have the results of a serial run."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import pytest
import pytest_asyncio

from raftdoc.access.caller import Caller, Identity
from raftdoc.access.grants import Grant, Verb
from raftdoc.access.rights import Rights
from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.waits.turns import Turn
from raftdoc.document import id_key
from raftdoc.errors import AccessDenied, KeyReused
from raftdoc.limits import MIB
from raftdoc.routing.router import Router
from raftdoc.statemachine import commands
from raftdoc.statemachine.commands import Op
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import ChangeKind
from raftdoc.statemachine.outcome import Outcome
from tests.database.transactions.test_cross_shard import insert
from tests.database.transactions.test_turns import HttpClient, Shop, increment
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster
from tests.gateway.users import PASSWORD, add_user

BUYERS = 24
POLL = "Accept: application/json\r\nRaftdoc-Timeout: 1s\r\n"


@pytest_asyncio.fixture
async def shop() -> AsyncIterator[Shop]:
    async with InProcessCluster(3) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": 4})
        shop = Shop(world)
        await shop.connect().send(insert="stock", documents=[{"_id": "a", "n": 0}])
        await shop.connect().send(create="orders")
        yield shop


@pytest.fixture
def commits(monkeypatch: pytest.MonkeyPatch) -> Counter[int]:
    """The number of successful commands, by op."""
    write, counts = Router.write, Counter[int]()

    async def count(router: Router, group: Any, command: bytes, *arguments: Any, **options: Any) -> Outcome:
        outcome = await write(router, group, command, *arguments, **options)
        counts[commands.op_of(command)] += outcome.is_ok
        return outcome

    monkeypatch.setattr(Router, "write", count)
    return counts


async def buy(shop: Shop, number: int, *, stock: int = 1000, login: str = "", **order: Any) -> tuple[str, Any]:
    """Count a sale while the stock lasts, and insert its order. The number determines the idempotency key."""
    sale = {"_id": "a", "filter": {"n": {"$lt": stock}}, "update": {"$inc": {"n": 1, "sum": number}}}
    orders = [{"_id": number, **order}, *({"_id": f"{number}/{line}"} for line in range(3 + number % 2))]
    writes = [{"collection": "stock", "update": sale}, *({"collection": "orders", "insert": each} for each in orders)]
    head = f"Idempotency-Key: sale-{number}\r\n{login}"
    response: tuple[str, Any] = await shop.connect("http").send("POST", "dbs/shop/txn", {"writes": writes}, head)
    return response


async def increment_all(client: HttpClient, ids: str, headers: str = "") -> None:
    """Increment counters in a transaction without checks."""
    update = {"update": {"$inc": {"n": 1}}, "upsert": True}
    writes = [{"collection": "stock", "update": {"_id": id, **update}} for id in ids]
    head, body = await client.send("POST", "dbs/shop/txn", {"writes": writes}, headers)
    assert " 200 " in head, body


async def check_sales(shop: Shop, numbers: list[int], responses: list[tuple[str, Any]]) -> list[int]:
    """Check that exactly the successful sales were applied, once each, and return their numbers."""
    sold = sorted({number for number, (head, _) in zip(numbers, responses, strict=True) if " 200 " in head})
    for number, (_, body) in zip(numbers, responses, strict=True):
        if number in sold:
            assert [result["_id"] for result in body["results"]][:3] == ["a", number, f"{number}/0"]
            assert [result["status"] for result in body["results"]] == [200] + [201] * (4 + number % 2)
    client = shop.connect()
    (stock,) = (await client.send(find="stock"))["cursor"]["firstBatch"]
    orders = await client.send(find="orders", filter={"_id": {"$gte": 0}}, sort={"_id": 1}, batchSize=1000)
    assert [order["_id"] for order in orders["cursor"]["firstBatch"]] == sold
    assert (stock["n"], stock["sum"]) == (len(sold), sum(sold))
    return sold


async def test_waiting_transactions_replay_their_own_results(shop: Shop) -> None:
    numbers = [*range(BUYERS)]
    responses = await asyncio.gather(*(buy(shop, number) for number in numbers))
    retries = [await buy(shop, number) for number in numbers]
    assert [body for _, body in retries] == [body for _, body in responses]
    assert len({body["results"][0]["etag"] for _, body in responses}) == BUYERS
    assert await check_sales(shop, numbers, responses) == numbers


async def test_each_user_sees_only_the_own_transactions(shop: Shop) -> None:
    await add_user(shop.world, "ada", "root")
    logins = []
    for name in ("bob", "eve"):
        await add_user(
            shop.world, name, grants=(Grant("shop", "*", {Verb.WRITE: None}), Grant("shop", "stock", {Verb.READ: None}))
        )
        logins.append(f"Authorization: Basic {b64encode(f'{name}:{PASSWORD}'.encode()).decode()}\r\n")
        for _ in shop.world.ids:
            await shop.connect("http").send("GET", "dbs/shop/collections/stock/docs/a", None, logins[-1])
    responses = await asyncio.gather(*(buy(shop, number, login=logins[number % 2]) for number in range(BUYERS)))
    for number, (_, body) in enumerate(responses):
        own, other, path = logins[number % 2], logins[1 - number % 2], f"dbs/shop/requests/sale-{number}"
        assert (await buy(shop, number, login=own))[1] == body
        assert (await buy(shop, number, login=other))[1]["code"] == KeyReused.code
        assert (await shop.connect("http").send("GET", path, None, own))[1]["done"] == len(body["results"])
        assert " 404 " in (await shop.connect("http").send("GET", path, None, other))[0]


async def test_feed_and_request_status_show_each_queued_transaction_separately(shop: Shop) -> None:
    client = shop.connect("http")
    await client.send("PUT", "dbs/shop/collections/log", {"whole": True})
    await shop.connect().send(insert="orders", documents=[{"_id": -number} for number in range(1, BUYERS + 1)])
    _, feed = await client.send("GET", "dbs/shop/changes", None, POLL)

    async def sell(number: int) -> Any:
        writes = [
            {"collection": "stock", "update": {"_id": "a", "update": {"$set": {"buyer": number}}}},
            {"collection": "orders", "delete": {"_id": -number}},
            {"collection": "orders", "insert": {"_id": number}},
            *[{"collection": "log", "insert": {"_id": number + line}} for line in (0, 0.5)],
        ]
        head = f"Idempotency-Key: sale-{number}\r\n"
        return (await shop.connect("http").send("POST", "dbs/shop/txn", {"writes": writes}, head))[1]["results"]

    for number, results in enumerate(await asyncio.gather(*map(sell, range(1, BUYERS + 1))), 1):
        assert (await client.send("GET", f"dbs/shop/requests/sale-{number}"))[1]["etag"] == results[-1]["etag"]
    changes = []
    while len(changes) < 5 * BUYERS:
        _, feed = await client.send("GET", f"dbs/shop/changes?since={feed['token']}", None, POLL)
        changes += feed["changes"]
    buyers = {
        (each["transaction"], each["document"]["buyer"] if each["_id"] == "a" else abs(int(each["_id"])))
        for each in changes
    }
    assert len(buyers) == len(dict(buyers)) == BUYERS
    assert {each["together"] for each in changes if each["collection"] == "log"} == {2}


@pytest.mark.parametrize("stock", [5, BUYERS - 2])
async def test_queued_transactions_sell_exactly_the_stock(shop: Shop, stock: int) -> None:
    numbers = [*range(BUYERS)]
    responses = await asyncio.gather(*(buy(shop, number, stock=stock) for number in numbers))
    assert len(await check_sales(shop, numbers, responses)) == stock
    assert {body.get("pointer", "/writes/0/")[:10] for _, body in responses} == {"/writes/0/"}


async def test_transaction_with_a_duplicate_unique_value_fails_alone(shop: Shop) -> None:
    index = {"key": {"code": 1}, "name": "code", "unique": True, "sparse": True}
    await shop.connect().send(createIndexes="orders", indexes=[index])
    numbers, distinct = [*range(BUYERS)], BUYERS - 3
    responses = await asyncio.gather(*(buy(shop, number, code=number % distinct) for number in numbers))
    assert sorted(number % distinct for number in await check_sales(shop, numbers, responses)) == [*range(distinct)]


async def test_concurrent_retries_of_a_queued_transaction_are_applied_once(shop: Shop) -> None:
    heads = [f"Idempotency-Key: add-{number // 6}\r\n" for number in range(BUYERS)]
    await asyncio.gather(*(increment_all(shop.connect("http"), "abcd", head) for head in heads))
    assert [await shop.connect().read(id) for id in "abcd"] == [BUYERS // 6] * 4


async def test_queued_transactions_that_read_what_they_write_lose_no_update(shop: Shop) -> None:
    await shop.connect().send(insert="stock", documents=[{"_id": id, "n": 0} for id in "bcd"])
    clients = [shop.connect("http") for _ in range(9)]
    await asyncio.gather(*(increment(client, "abcd") for client in clients))
    assert await shop.connect().read("a") == len(clients)


async def test_only_the_transaction_that_violates_a_schema_gets_the_warning(shop: Shop) -> None:
    await shop.connect().send(collMod="orders", validator={"bad": {"$ne": True}}, validationAction="warn")
    responses = await asyncio.gather(*(buy(shop, number, bad=number == 13) for number in range(BUYERS)))
    assert [number for number, (head, _) in enumerate(responses) if "violation" in head.lower()] == [13]


@pytest.mark.parametrize("event", ["failover", "split", "plain writes"])
async def test_stream_of_transactions_and_a_concurrent_event_both_finish(
    shop: Shop, commits: Counter[int], event: str
) -> None:
    world, numbers, responses = shop.world, [], []

    async def disturb() -> None:
        while not commits[Op.DECIDE]:
            await let_pass(0.001)
        if event == "split":
            await world.database("n1").components.splits.set_shard_count(world.request(), "shop", 5)
        elif event == "failover":
            primary = world.database("n1").primary_shard_of("shop")
            leader, _ = world.router("n1").leader_and_applied_index(primary)
            await world.database(leader).transfer_leader(primary, min({*world.ids} - {leader}))
        else:
            await shop.connect().count_view(maxTimeMS=2000)

    async def keep_buying(first: int) -> None:
        for number in range(first, 600, 12):
            responses.append(await buy(shop, number))
            numbers.append(number)
            if disturbing.done():
                return

    disturbing = asyncio.ensure_future(disturb())
    await asyncio.gather(disturbing, *map(keep_buying, range(12)))
    assert await check_sales(shop, numbers, responses) == sorted(numbers)
    assert len(numbers) < 600


async def test_transaction_returns_by_its_own_deadline_while_the_queue_waits_for_a_lock(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    write, can_finish = Router.write, asyncio.Event()

    async def delay_finish(router: Router, group: Any, command: bytes, *arguments: Any, **options: Any) -> Outcome:
        if commands.op_of(command) == Op.FINISH:
            await can_finish.wait()
        return await write(router, group, command, *arguments, **options)

    monkeypatch.setattr(Router, "write", delay_finish)
    await increment_all(shop.connect("http"), "abcd")
    patient = asyncio.gather(
        *(increment_all(shop.connect("http"), "abcd", "Raftdoc-Timeout: 60s\r\n") for _ in range(6))
    )
    await let_pass(0.05)
    hurried = [
        asyncio.ensure_future(increment_all(shop.connect("http"), "abcd", "Raftdoc-Timeout: 4s\r\n")) for _ in range(3)
    ]
    await let_pass(4.5)
    errors = [str(each.exception()) if each.done() else "waiting" for each in hurried]
    can_finish.set()
    await asyncio.gather(patient, *hurried, return_exceptions=True)
    assert all("deadline-exceeded" in error for error in errors), errors
    assert await shop.connect().read("a") == 7


async def test_row_filter_applies_to_each_queued_transaction(shop: Shop) -> None:
    world, count = shop.world, update_steps.encode_change(ChangeKind.UPDATE, {"$inc": {"n": 1}})
    await shop.connect().send(insert="stock", documents=[{"_id": id, "n": 0} for id in "bcd"])
    sales = [TransactionWrite("stock", BulkItem(id, update_steps.update_step(id_key(id)), count, 0)) for id in "abcd"]
    grants = [Grant("shop", "stock", {Verb.WRITE: None}), Grant("shop", "orders", {Verb.WRITE: {"_id": {"$lt": "7"}}})]
    limited = Caller(Identity("bob", "password"), Rights("bob", grants), 0)
    unlimited = replace(limited, rights=Rights("bob", [Grant("shop", "*", {Verb.WRITE: None})]))

    async def order(number: int, caller: Caller) -> bool:
        request, writes = world.request()._replace(caller=caller), [*sales, insert("orders", str(number))]
        try:
            await world.database("n1").commit_transaction(
                request, "shop", [], writes, bytes_max=MIB, turn=Turn("shop", "bob")
            )
        except AccessDenied:
            return False
        return True

    orders = [(number, unlimited) for number in range(90, 94)] + [(number, limited) for number in (1, 2, 8, 3, 4, 5)]
    is_committed = await asyncio.gather(*(order(*each) for each in orders))
    assert is_committed == [number != 8 for number, _ in orders]
    assert await shop.connect().read("a") == len(orders) - 1


async def commit_in_order(shop: Shop, name: str, *transactions: dict[str, Any]) -> list[str]:
    """Queue transactions on one node for one document, in this order. Return the error code of each, or "ok"."""
    hot = {"collection": "stock", "update": {"_id": "a", "update": {"$inc": {"n": 1}}}}
    conflict = {"checks": [{"collection": "stock", "id": "a", "absent": True}], "writes": [hot]}
    clients = [shop.connect("http") for _ in range(3 * len(transactions) + 1)][:: len(shop.world.ids)]
    await clients.pop().send("POST", "dbs/shop/txn", conflict, "Prefer: turn\r\n")
    sent = []
    for number, (client, each) in enumerate(zip(clients, transactions, strict=True)):
        in_other_shards = [{"collection": "log", "insert": {"_id": f"{name}/{number}/{line}"}} for line in range(5)]
        body = {**each, "writes": [hot, *each.get("writes", ()), *in_other_shards]}
        sent.append(asyncio.ensure_future(client.send("POST", "dbs/shop/txn", body)))
        await let_pass(0.05)
    return [body.get("code", "ok") for _, body in await asyncio.gather(*sent)]


async def test_rejected_transaction_frees_no_unique_value_for_the_next_in_line(shop: Shop) -> None:
    driver = shop.connect()
    await driver.send(createIndexes="orders", indexes=[{"key": {"seat": 1}, "name": "seat", "unique": True}])
    await driver.send(create="log")
    for seat in range(6):
        await driver.send(insert="orders", documents=[{"_id": f"ada{seat}", "seat": seat}])
        unpaid = {"collection": "stock", "update": {"_id": "missing", "update": {"$inc": {"n": 1}}}}
        cancel = {"writes": [{"collection": "orders", "delete": {"_id": f"ada{seat}"}}, unpaid]}
        book = {"writes": [{"collection": "orders", "insert": {"_id": f"bob{seat}", "seat": seat}}]}
        assert await commit_in_order(shop, str(seat), cancel, book, {}) == ["document_not_found", "duplicate_key", "ok"]


async def test_check_fails_for_a_document_that_the_previous_in_line_has_evicted(shop: Shop) -> None:
    driver = shop.connect()
    await driver.send(create="offers", capped=True, size=10_000, max=1)
    for _ in shop.world.ids:
        # A commit that its node has misrouted starts over, at the end of the line.
        await shop.connect().send(insert="offers", documents=[{}])
    await driver.send(create="log")
    for number in range(4):
        await driver.send(insert="offers", documents=[{"_id": f"old{number}"}])
        replace = {"writes": [{"collection": "offers", "insert": {"_id": f"new{number}"}}]}
        accept = {"checks": [{"collection": "offers", "id": f"old{number}", "filter": {}}]}
        assert await commit_in_order(shop, str(number), replace, accept) == ["ok", "transaction_conflict"]
