"""Transactions on in-process nodes: they work from any node, are idempotent, and need the right feature level."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.access.caller import Caller, Identity
from raftdoc.access.grants import Grant, Verb
from raftdoc.access.rights import Rights
from raftdoc.database.statements.commits import TransactionCheck, TransactionWrite
from raftdoc.database.statements.items import BulkItem, BulkResult
from raftdoc.database.transactions.transactions import encode_transaction
from raftdoc.document import id_key
from raftdoc.errors import DuplicateKey, InvalidRequest, NotFound, TransactionConflict
from raftdoc.limits import MIB
from raftdoc.query.reads.answers import make_find_work
from raftdoc.query.reads.prepared import PreparedRead, prepare_read
from raftdoc.query.reads.requests import parse_find
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import ChangeKind
from raftdoc.statemachine.transactions import checks
from tests.database.world import InProcessCluster

ACCOUNTS = ("ada", "bob", "eve")
START = 100


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(3) as world:
        await world.create("bank")
        items = [(name, orjson.dumps({"_id": name, "sum": START})) for name in ACCOUNTS]
        await world.database("n1").create_documents(world.request(), "bank", "accounts", items, atomic=True)
        yield world


def add_to_balance(name: str, amount: int) -> TransactionWrite:
    change = update_steps.encode_change(ChangeKind.UPDATE, {"$inc": {"sum": amount}})
    return TransactionWrite("accounts", BulkItem(name, update_steps.update_step(id_key(name)), change, 0))


def insert_transfer_record(id: str) -> TransactionWrite:
    document = orjson.dumps({"_id": id})
    return TransactionWrite("transfers", BulkItem(id, update_steps.insert_step(id, document), None, len(document)))


def min_balance_check(name: str, amount: int) -> TransactionCheck:
    return TransactionCheck("accounts", name, checks.filter_check(id_key(name), {"sum": {"$gte": amount}}))


async def transfer(world: InProcessCluster, on: str, source: str, target: str, amount: int, key: str) -> BulkResult:
    writes = [add_to_balance(source, -amount), add_to_balance(target, amount), insert_transfer_record(key)]
    request = world.request(key=key)
    return await world.database(on).commit_transaction(
        request, "bank", [min_balance_check(source, amount)], writes, bytes_max=MIB
    )


async def balances(world: InProcessCluster, on: str) -> dict[str, int]:
    page = await world.database(on).list_documents(world.request(), "bank", "accounts", after=None, limit=10)
    return {document["_id"]: document["sum"] for document in map(orjson.loads, [s.body for s in page.documents])}


async def test_any_node_accepts_a_transaction_and_its_retry(world: InProcessCluster) -> None:
    first = await transfer(world, "n2", "ada", "bob", 60, "t1")
    again = await transfer(world, "n3", "ada", "bob", 60, "t1")
    assert (first.results, first.replayed, again.replayed) == (again.results, False, True)
    assert await balances(world, "n1") == {"ada": 40, "bob": 160, "eve": 100}
    request_status = await world.database("n3").get_request_status(world.request(), "bank", "t1")
    assert (request_status.outcome.code, request_status.done, request_status.total) == ("ok", 3, 3)


async def test_a_rejection_names_the_failed_check_or_write_and_reports_not_applied(world: InProcessCluster) -> None:
    with pytest.raises(TransactionConflict, match="check 1: document ada of accounts does not") as conflict:
        await transfer(world, "n2", "ada", "bob", 101, "t1")
    assert (conflict.value.outcome, [position for position, _ in conflict.value.failed]) == ("not_applied", [0])
    with pytest.raises(TransactionConflict) as conflict:
        await transfer(world, "n2", "ada", "bob", 101, "t1")
    assert conflict.value.replayed
    bank = world.database("n1")
    with pytest.raises(DuplicateKey) as taken:
        await bank.commit_transaction(
            world.request(), "bank", [], [insert_transfer_record("x"), insert_transfer_record("x")], bytes_max=MIB
        )
    assert taken.value.pointer == "/writes/1/insert"
    assert taken.value.detail.startswith("write 2, document x of transfers: ")
    with pytest.raises(NotFound):
        await bank.commit_transaction(
            world.request(), "bank", [], [add_to_balance("ada", 1), add_to_balance("nobody", 1)], bytes_max=MIB
        )
    assert sum((await balances(world, "n1")).values()) == 3 * START


async def test_a_client_result_stored_under_a_key_is_returned_with_the_outcome(world: InProcessCluster) -> None:
    bank, request = world.database("n2"), world.request(key="t1")
    await bank.commit_transaction(
        request, "bank", [], [insert_transfer_record("t1")], bytes_max=MIB, answer=b'{"id":"t1"}'
    )
    refused = world.request(key="t2")
    with pytest.raises(TransactionConflict):
        await bank.commit_transaction(refused, "bank", [min_balance_check("ada", 101)], [], bytes_max=MIB, answer=b"1")
    statuses = [await bank.get_request_status(world.request(), "bank", key) for key in ("t1", "t2")]
    assert [request_status.outcome.data.get("answer") for request_status in statuses] == [b'{"id":"t1"}', None]


async def test_a_read_check_conflicts_after_its_database_is_recreated(world: InProcessCluster) -> None:
    bank = world.database("n1")
    read = world.request()
    await bank.collection_info(read, "bank", "accounts")
    check = TransactionCheck("accounts", None, checks.unchanged_check({}, read.report.indexes))
    await bank.drop_database(world.request(), "bank")
    await world.create("bank")
    with pytest.raises(TransactionConflict):
        await bank.commit_transaction(world.request(), "bank", [check], [insert_transfer_record("x")], bytes_max=MIB)


async def test_a_token_of_another_database_is_rejected_as_invalid(world: InProcessCluster) -> None:
    await world.create("shop")
    read = world.request()
    await world.database("n1").list_collections(read, "shop")
    check = TransactionCheck("accounts", None, checks.unchanged_check({}, read.report.indexes))
    with pytest.raises(InvalidRequest, match="an answer of database bank, not of shop") as refused:
        await world.database("n1").commit_transaction(
            world.request(), "bank", [check], [insert_transfer_record("x")], bytes_max=MIB
        )
    assert refused.value.pointer == "/checks/0/since"


async def test_a_token_error_does_not_name_a_database_hidden_from_the_caller(world: InProcessCluster) -> None:
    await world.create("payroll")
    read = world.request()
    await world.database("n1").list_collections(read, "payroll")
    check = TransactionCheck("accounts", None, checks.unchanged_check({}, read.report.indexes))
    bob = Caller(Identity("bob", "password"), Rights("bob", [Grant("bank", "*", {Verb.READ: None})]), 0)
    request = world.request()._replace(caller=bob)
    with pytest.raises(InvalidRequest) as refused:
        await world.database("n1").commit_transaction(request, "bank", [check], [], bytes_max=MIB)
    assert refused.value.detail == "since must come from an answer of database bank, not of another one"


async def test_a_read_sees_its_pending_writes_on_any_node(world: InProcessCluster) -> None:
    pending = encode_transaction([], [add_to_balance("ada", 5), insert_transfer_record("t1")], bytes_max=MIB)

    async def read(on: str, collection: str, pending: bytes | None) -> list[Any]:
        asked = PreparedRead.from_request(parse_find({"filter": {}})._replace(pending=pending), make_find_work)
        assert prepare_read(asked.value).value == asked.value
        found = await world.database(on).run_query(world.request(), "bank", collection, asked, max_time_ms=None)
        return [orjson.loads(document) for document in found.documents]

    assert (await read("n2", "accounts", pending))[0] == {"_id": "ada", "sum": 105}
    assert await read("n3", "transfers", pending) == [{"_id": "t1"}]
    assert (await read("n2", "accounts", None))[0] == {"_id": "ada", "sum": 100}
    with pytest.raises(NotFound) as missing:
        await read(
            "n2",
            "accounts",
            encode_transaction([], [insert_transfer_record("t1"), add_to_balance("nobody", 5)], bytes_max=MIB),
        )
    assert missing.value.detail.startswith("pending write 2, document nobody of accounts: ")
    assert missing.value.pointer == "/pending/1"
