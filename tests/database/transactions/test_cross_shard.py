"""Tests for transactions whose documents are in several shards, on in-process nodes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import nullcontext, suppress
from itertools import permutations, product
from random import Random
from typing import Any, cast

import orjson
import pytest
import pytest_asyncio

from raftdoc.access.caller import Caller, Identity
from raftdoc.access.grants import Grant, Verb
from raftdoc.access.rights import Rights
from raftdoc.database.bulks.cross_shard import CrossShardBulks
from raftdoc.database.bulks.kinds import OperationBulk
from raftdoc.database.statements.commits import TransactionCheck, TransactionWrite
from raftdoc.database.statements.items import BulkItem, BulkResult
from raftdoc.database.transactions import coordinator, janitor
from raftdoc.database.transactions.cross_shard import CrossShardTransactions
from raftdoc.document import JsonValue, id_key, with_id
from raftdoc.document.shard_hash import hash_of, shard_of
from raftdoc.errors import (
    AccessDenied,
    DuplicateKey,
    KeyExpired,
    KeyReused,
    KeysFull,
    NoLeader,
    RaftdocError,
    TooLarge,
    TransactionConflict,
)
from raftdoc.ids import CATALOG_GROUP, GroupId
from raftdoc.limits import MIB, TRANSACTION_MS
from raftdoc.node.proposals import GroupWriteHold
from raftdoc.primitives.uuids import uuid7
from raftdoc.query.reads.answers import make_aggregate_work, make_find_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_aggregate, parse_find
from raftdoc.routing.directory import database_machine
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.routing.router import Router
from raftdoc.statemachine import commands
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import ATOMIC_STEPS_MAX, BulkMode, ChangeKind
from raftdoc.statemachine.idempotency.records import DERIVED_KEY_SEPARATOR, IdempotencyLimits
from raftdoc.statemachine.outcome import Idempotency, Outcome
from raftdoc.statemachine.transactions import checks, transaction_limits
from tests.database.world import InProcessCluster, SteadyClock

NAMES = [f"account-{number}" for number in range(8)]
START = 100


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(3) as world:
        await world.database("n1").create_database(world.request(), "bank", {"parts": 3})
        items = [(name, orjson.dumps({"_id": name, "sum": START})) for name in NAMES]
        await world.database("n1").create_documents(world.request(), "bank", "accounts", items, atomic=False)
        yield world


def add_to_balance(name: str, amount: int) -> TransactionWrite:
    change = update_steps.encode_change(ChangeKind.UPDATE, {"$inc": {"sum": amount}})
    return TransactionWrite("accounts", BulkItem(name, update_steps.update_step(id_key(name)), change, 0))


def insert(collection: str, id: str) -> TransactionWrite:
    document = with_id(b"{}", id)
    return TransactionWrite(collection, BulkItem(id, update_steps.insert_step(id, document), None, len(document)))


def min_balance_check(name: str, amount: int) -> TransactionCheck:
    return TransactionCheck("accounts", name, checks.filter_check(id_key(name), {"sum": {"$gte": amount}}))


async def transfer(
    world: InProcessCluster, on: str, source: str, target: str, amount: int, request: Request | None = None
) -> BulkResult:
    writes = [add_to_balance(source, -amount), add_to_balance(target, amount)]
    return await world.database(on).commit_transaction(
        request or world.request(), "bank", [min_balance_check(source, amount)], writes, bytes_max=MIB
    )


async def get(world: InProcessCluster, on: str, collection: str, id: str) -> Any:
    found = world.database(on).get_document(world.request(), "bank", collection, id)
    document = found if found is None or isinstance(found, tuple) else await found
    return None if document is None else orjson.loads(document.body)


async def balances(world: InProcessCluster, on: str) -> list[int]:
    return [(await get(world, on, "accounts", name))["sum"] for name in NAMES]


def shard_number(id: str) -> int:
    """Return the shard number of a document in an ordinary collection."""
    return shard_of(hash_of(id_key(id), None), 3)


def one_account_per_shard() -> list[str]:
    return list({shard_number(name): name for name in NAMES}.values())


def near_ids(name: str) -> list[str]:
    """Return ids that are in the same shard as an account only if their collection has the `near` option."""
    return [id for number in range(20) if shard_number(id := f"{name}/{number}") != shard_number(name)]


def has_no_open_transactions(world: InProcessCluster) -> bool:
    machines = [replica.machine for process in world.processes.values() for replica in process.node.replicas.values()]
    return not any(getattr(machine, "transactions", None) for machine in machines)


async def test_a_cross_shard_transaction_is_visible_as_soon_as_it_returns(world: InProcessCluster) -> None:
    for number, target in enumerate(NAMES[1:], start=1):
        request = world.request()
        done = await transfer(world, f"n{number % 3 + 1}", NAMES[0], target, 10, request)
        assert [result.code for result in done.results] == ["ok", "ok"]
        for node in ("n1", "n2", "n3"):
            assert (await get(world, node, "accounts", target))["sum"] == START + 10
            assert (await get(world, node, "accounts", NAMES[0]))["sum"] == START - 10 * number
    await world.wait_until("nothing is locked any more", lambda: has_no_open_transactions(world))


async def test_a_rejection_names_the_failed_check_or_write_and_applies_nothing(world: InProcessCluster) -> None:
    before = await balances(world, "n2")
    writes = [add_to_balance(name, 1) for name in NAMES]
    for checked in range(len(NAMES)):
        wrong = [min_balance_check(name, START if position != checked else 101) for position, name in enumerate(NAMES)]
        with pytest.raises(TransactionConflict, match=NAMES[checked]) as refused:
            await world.database("n1").commit_transaction(world.request(), "bank", wrong, writes, bytes_max=MIB)
        assert [position for position, _ in refused.value.failed] == [checked]
    with pytest.raises(DuplicateKey) as taken:
        await world.database("n3").commit_transaction(
            world.request(), "bank", [], [*writes, insert("accounts", NAMES[5])], bytes_max=MIB
        )
    assert taken.value.detail.startswith("write 9, document account-5 of accounts")
    assert taken.value.pointer == "/writes/8/insert"
    assert await balances(world, "n2") == before


async def test_a_failed_check_takes_precedence_over_a_rejected_write_in_any_shard(
    world: InProcessCluster,
) -> None:
    """A client that reads a counter and inserts the next number must get a conflict, so that it reads again."""
    database = world.database("n1")
    await database.create_collection(world.request(), "bank", "counters", {"whole": True})
    in_home = TransactionCheck("counters", "next", checks.revision_check(id_key("next"), 1))
    in_shards = [min_balance_check(name, START + 1) for name in one_account_per_shard()]
    for taken in one_account_per_shard():
        for wrong in [*in_shards, in_home]:
            with pytest.raises(TransactionConflict) as refused:
                await database.commit_transaction(
                    world.request(),
                    "bank",
                    [min_balance_check(taken, 0), wrong],
                    [insert("accounts", taken)],
                    bytes_max=MIB,
                )
            assert [position for position, _ in refused.value.failed] == [1]


async def test_a_transaction_or_atomic_bulk_fails_at_the_same_write_as_without_shards(world: InProcessCluster) -> None:
    database = world.database("n1")
    await database.create_database(world.request(), "plain", {})
    await database.write_bulk(
        world.request(), "plain", "accounts", [insert("", id).item for id in NAMES], mode=BulkMode.ATOMIC, bytes_max=MIB
    )
    for name in ("plain", "bank"):
        await database.create_collection(world.request(), name, "inbox", {"whole": True})
        await database.commit_transaction(world.request(), name, [], [insert("inbox", "m")], bytes_max=MIB)

    async def capture_error(name: str, writes: list[TransactionWrite], key: str | None, *, is_bulk: bool) -> Any:
        request, items = world.request(key=key), [write.item for write in writes]
        with pytest.raises(RaftdocError) as refused:
            await (
                database.write_bulk(request, name, "accounts", items, mode=BulkMode.ATOMIC, bytes_max=MIB)
                if is_bulk
                else database.commit_transaction(request, name, [], writes, bytes_max=MIB)
            )
        return refused.value.code, refused.value.pointer, refused.value.detail

    missing = add_to_balance("nobody", 1)
    taken = [insert("accounts", id) for id in one_account_per_shard() if shard_number(id) != shard_number("nobody")]
    cases = [(insert("inbox", "m"), False), (taken[0], False), (taken[1], True)]
    for number, (write, is_bulk) in enumerate(cases):
        for writes, key in (([write, missing], f"a{number}"), ([missing, write], f"b{number}")):
            expected = await capture_error("plain", writes, None, is_bulk=is_bulk)
            for each in (None, key, key):
                assert await capture_error("bank", writes, each, is_bulk=is_bulk) == expected


@pytest.mark.parametrize("name", ["plain", "bank"])
async def test_a_document_that_a_grant_hides_is_absent_for_a_check(world: InProcessCluster, name: str) -> None:
    """Reads report the document as missing. If the check disagreed, the client would retry its transaction forever."""
    database = world.database("n1")
    await database.create_database(world.request(), "plain", {})
    items = [(id, orjson.dumps({"_id": id, "of": id})) for id in ("ada", "bob")]
    await database.create_documents(world.request(), name, "orders", items, atomic=False)
    bob = Caller(Identity("bob", "password"), Rights("bob", [Grant(name, "*", {Verb.READ: {"of": "bob"}})]), 0)

    async def check_absent(collection: str, id: str) -> None:
        absent = TransactionCheck(collection, id, checks.revision_check(id_key(id), 0))
        await database.commit_transaction(world.request()._replace(caller=bob), name, [absent], [], bytes_max=MIB)

    for collection, id in (("orders", "ada"), ("orders", "eve"), ("missing", "ada")):
        await check_absent(collection, id)
    with pytest.raises(TransactionConflict, match="bob of orders exists"):
        await check_absent("orders", "bob")


@pytest.mark.parametrize("name", ["plain", "bank"])
async def test_a_user_with_a_filter_may_check_a_collection_that_it_only_reads(
    world: InProcessCluster, name: str
) -> None:
    database = world.database("n1")
    await database.create_database(world.request(), "plain", {})
    await database.create_documents(world.request(), name, "prices", [("ink", b'{"_id":"ink"}')], atomic=False)
    grants = [Grant(name, "*", {Verb.READ: {}}), Grant(name, "orders", {Verb.WRITE: {"_id": "bob"}})]
    bob = Caller(Identity("bob", "password"), Rights("bob", grants), 0)
    priced = TransactionCheck("prices", "ink", checks.filter_check(id_key("ink"), {}))

    async def commit(write: TransactionWrite) -> None:
        await database.commit_transaction(world.request()._replace(caller=bob), name, [priced], [write], bytes_max=MIB)

    await commit(insert("orders", "bob"))
    for write in (insert("orders", "ada"), insert("prices", "pen")):
        with pytest.raises(AccessDenied):
            await commit(write)


async def test_a_write_only_user_gets_a_duplicate_key_error(world: InProcessCluster) -> None:
    database, write = world.database("n1"), insert("accounts", NAMES[0])
    bob = Caller(Identity("bob", "password"), Rights("bob", [Grant("bank", "*", {Verb.WRITE: {}})]), 0)
    told = []
    for caller in (None, bob):
        request = world.request()._replace(caller=caller)
        with pytest.raises(DuplicateKey) as refused:
            await database.commit_transaction(request, "bank", [], [write], bytes_max=MIB)
        done = await database.write_bulk(
            request, "bank", "accounts", [write.item], mode=BulkMode.ORDERED, bytes_max=MIB
        )
        told.append((refused.value.detail, done.results))
    assert told[1] == told[0]


async def test_a_transaction_is_applied_once_when_retried_on_any_node(world: InProcessCluster) -> None:
    for number, target in enumerate(NAMES[1:]):
        key = f"transfer {number}"
        first = await transfer(world, "n1", NAMES[0], target, 5, world.request(key=key))
        again = await transfer(world, "n2", NAMES[0], target, 5, world.request(key=key))
        assert (again.results, first.replayed, again.replayed) == (first.results, False, True)
        request_status = await world.database("n3").get_request_status(world.request(), "bank", key)
        assert request_status.outcome.code == "ok"
    assert await balances(world, "n3") == [START - 35, *[START + 5] * 7]


async def test_a_single_shard_transaction_is_applied_once_whether_its_key_is_fresh_or_not(
    world: InProcessCluster,
) -> None:
    """The client generates a fresh key per request, and its user resends that key after a lost response.

    The original request may even arrive after the user's retry.
    """
    for number, name in enumerate(NAMES):
        answers = []
        for is_fresh in (number % 2 == 0, number % 2 == 1):
            request = world.request(key=name)._replace(is_key_fresh=is_fresh)
            writes = [add_to_balance(name, 1)]
            answers.append(await world.database("n1").commit_transaction(request, "bank", [], writes, bytes_max=MIB))
        assert [answer.replayed for answer in answers] == [False, True]
    assert await balances(world, "n2") == [START + 1] * len(NAMES)


async def test_a_transaction_is_applied_once_if_retried_while_the_original_is_pending(world: InProcessCluster) -> None:
    """The user has stopped waiting, and resends the request with the key that the client generated."""
    seen = world.request()
    await transfer(world, "n1", NAMES[0], NAMES[0], 0, seen)
    assert seen.report.group is not None
    replicas = [process.node.replicas[seen.report.group] for process in world.processes.values()]
    replica = next(replica for replica in replicas if replica.is_leader)
    replica.proposals.hold = hold = GroupWriteHold("a cut", replica.core.term)
    answers = []
    for is_fresh in (True, False):
        request = world.request(key="lost")._replace(is_key_fresh=is_fresh)
        committed = world.database("n1").commit_transaction(
            request, "bank", [], [add_to_balance(NAMES[0], 1)], bytes_max=MIB
        )
        answers.append(asyncio.ensure_future(committed))
        await world.wait_until("it waits", lambda: len(replica.proposals.queued) == len(answers))
    replica.proposals.release_hold(hold)
    assert [answer.replayed for answer in await asyncio.gather(*answers)] == [False, True]
    assert await balances(world, "n2") == [START + 1, *[START] * 7]


async def test_a_transaction_is_not_reapplied_after_its_shard_evicts_the_key(world: InProcessCluster) -> None:
    """The primary shard never saw the key, so it would treat the retry as a new request."""
    key = uuid7(world.database("n1").wall_ms(), 0)
    for is_fresh in (True, False):
        request = world.request(key=key)
        assert request.idempotency is not None
        request = request._replace(idempotency=request.idempotency._replace(retention_ms=0), is_key_fresh=is_fresh)
        with nullcontext() if is_fresh else pytest.raises(KeyExpired):
            await world.database("n1").commit_transaction(
                request, "bank", [], [add_to_balance(NAMES[0], 1)], bytes_max=MIB
            )
        # The next log entry evicts the expired key.
        await world.database("n1").commit_transaction(
            world.request(), "bank", [], [add_to_balance(NAMES[0], 1)], bytes_max=MIB
        )
    assert (await balances(world, "n2"))[0] == START + 3


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("options", [{"whole": True}, {"near": "/"}], ids=["whole", "near"])
async def test_a_retry_is_neither_denied_nor_reapplied_after_a_collection_is_dropped(
    world: InProcessCluster, options: dict[str, object]
) -> None:
    """Documents of a missing collection are routed to other groups, so the retry is divided differently."""
    first = world.database("n1")

    def commit(node: str, key: str) -> Awaitable[BulkResult]:
        request = world.request(key=key)._replace(is_key_fresh=True)
        return world.database(node).commit_transaction(request, "bank", *asked[key], bytes_max=MIB)

    def absence_check(id: str) -> TransactionCheck:
        return TransactionCheck("loans", id, checks.revision_check(id_key(id), 0))

    await first.create_collection(world.request(), "bank", "loans", options)
    asked: dict[str, tuple[list[TransactionCheck], list[TransactionWrite]]] = {}
    for name in one_account_per_shard():
        old, none, *_ = near_ids(name)
        await first.commit_transaction(world.request(), "bank", [], [insert("loans", old)], bytes_max=MIB)
        there = TransactionCheck("loans", old, checks.filter_check(id_key(old), {}))
        deletion = TransactionWrite("loans", BulkItem(old, update_steps.delete_step(id_key(old)), None, 0))
        asked |= {
            f"absent here {name}": ([absence_check(name)], [add_to_balance(name, 1)]),
            f"absent elsewhere {name}": ([absence_check(none)], [add_to_balance(name, 1)]),
            f"there {name}": ([there], [add_to_balance(name, 1)]),
            f"deletion {name}": ([], [deletion]),
        }
        if "near" in options:
            asked[f"insert {name}"] = [absence_check(none)], [add_to_balance(name, 1), insert("loans", name)]
    for key in asked:
        await commit("n1", key)
    before = await balances(world, "n1")
    await first.drop_collection(world.request(), "bank", "loans")
    for key in asked:
        for node in ("n2", "n3"):
            with suppress(KeyExpired):
                assert (await commit(node, key)).replayed, key
        assert (await first.get_request_status(world.request(), "bank", key)).outcome.is_ok, key
    assert await balances(world, "n1") == before
    asked["new"] = [there], [add_to_balance(NAMES[0], 1)]
    with pytest.raises(TransactionConflict):
        await commit("n1", "new")


async def test_a_transaction_that_checks_a_hidden_document_is_not_reapplied_after_a_drop(
    world: InProcessCluster,
) -> None:
    """The check also holds without the collection, but is then evaluated by a different group."""
    database = world.database("n1")
    grants = [Grant("bank", "loans", {Verb.READ: {"of": "bob"}}), Grant("bank", "accounts", {Verb.WRITE: None})]
    bob = Caller(Identity("bob", "password"), Rights("bob", grants), 0)
    await database.create_collection(world.request(), "bank", "loans", {"near": "/"})
    hidden = {name: near_ids(name)[0] for name in one_account_per_shard()}

    def commit(name: str) -> Awaitable[BulkResult]:
        absent = TransactionCheck("loans", hidden[name], checks.revision_check(id_key(hidden[name]), 0))
        request = request_with_fresh_key(world, name)._replace(caller=bob)
        return database.commit_transaction(request, "bank", [absent], [add_to_balance(name, 1)], bytes_max=MIB)

    for name, id in hidden.items():
        await database.commit_transaction(world.request(), "bank", [], [insert("loans", id)], bytes_max=MIB)
        await commit(name)
    before = await balances(world, "n1")
    await database.drop_collection(world.request(), "bank", "loans")
    for name in hidden:
        with suppress(KeyExpired):
            await commit(name)
    assert await balances(world, "n1") == before


async def test_a_transaction_is_applied_once_if_a_new_grant_narrows_its_query_to_one_shard(
    world: InProcessCluster,
) -> None:
    database, name, asked = world.database("n1"), NAMES[0], PreparedRead.from_request(parse_find({}), make_find_work)
    await query_and_commit_check(world, asked, {})
    await world.wait_until("nothing is locked any more", lambda: has_no_open_transactions(world))
    seen = world.request()
    await database.run_query(seen, "bank", "accounts", asked, max_time_ms=None)
    check = TransactionCheck("accounts", None, checks.unchanged_check({"sum": 0}, seen.report.indexes))
    for key, sights in (("narrowed", [None, {"_id": name}]), ("widened", [{"_id": name}, None])):
        replays = []
        for row_filter in sights:
            rights = Rights("bob", [Grant("bank", "*", {Verb.READ: row_filter, Verb.WRITE: None})])
            request = request_with_fresh_key(world, key)._replace(caller=Caller(Identity("bob", "password"), rights, 0))
            done = await database.commit_transaction(request, "bank", [check], [add_to_balance(name, 1)], bytes_max=MIB)
            replays.append(done.replayed)
        assert replays == [False, True], key
    assert (await balances(world, "n2"))[0] == START + 3


async def test_hidden_document_lookups_are_limited_in_concurrency_and_number(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each document may be 1 MiB large, and may come from another node."""
    database, under_way = world.database("n1"), [0]
    bob = Caller(Identity("bob", "password"), Rights("bob", [Grant("bank", "*", {Verb.READ: {"of": "bob"}})]), 0)

    async def get(*_: object) -> None:
        under_way.append(under_way[-1] + 1)
        await asyncio.sleep(0)
        under_way.append(under_way[-1] - 1)

    async def commit(count: int) -> None:
        absent = [TransactionCheck("accounts", id, checks.revision_check(id_key(id), 0)) for id in range(count)]
        await database.commit_transaction(world.request()._replace(caller=bob), "bank", absent, [], bytes_max=MIB)

    monkeypatch.setattr(database._reads, "get_later", get)
    with pytest.raises(TooLarge):
        await commit(transaction_limits.LARGE_LIMITS.check_count + 1)
    assert under_way == [0]
    await commit(100)
    assert 0 < max(under_way) <= 64


def request_with_fresh_key(world: InProcessCluster, key: str) -> Request:
    """Return a request whose idempotency key was generated for this request alone."""
    return world.request(key=key)._replace(is_key_fresh=True)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("believed", [{}, {"whole": True}], ids=["plain", "whole"])
async def test_a_retry_is_replayed_by_a_node_with_stale_routing_information(
    world: InProcessCluster, believed: dict[str, object]
) -> None:
    """The first attempt made its own check false. A conflict would make the client run the transaction again."""
    first, second = world.database("n1"), world.database("n2")
    for name in one_account_per_shard():
        loans = f"loans-{name}"
        asked = [min_balance_check(name, START)], [add_to_balance(name, -START), insert(loans, near_ids(name)[0])]
        await first.create_collection(world.request(), "bank", loans, believed)
        await second.commit_transaction(world.request(), "bank", [], [insert(loans, "old")], bytes_max=MIB)
        await first.drop_collection(world.request(), "bank", loans)
        await first.create_collection(world.request(), "bank", loans, {"near": "/"})
        await first.commit_transaction(request_with_fresh_key(world, name), "bank", *asked, bytes_max=MIB)
        assert (
            await second.commit_transaction(request_with_fresh_key(world, name), "bank", *asked, bytes_max=MIB)
        ).replayed


async def test_a_retry_is_replayed_even_if_it_read_a_collection_that_never_existed(world: InProcessCluster) -> None:
    first, name = world.database("n1"), NAMES[0]
    await first.create_collection(world.request(), "bank", "loans", {"near": "/"})
    await query_and_commit_check(world, PreparedRead.from_request(parse_find({}), make_find_work), {})
    seen = world.request()
    await first.run_query(
        seen, "bank", "accounts", PreparedRead.from_request(parse_find({}), make_find_work), max_time_ms=None
    )
    no_ban = TransactionCheck("bans", None, checks.unchanged_check({"_id": name}, seen.report.indexes))
    asked = [no_ban], [insert("loans", near_ids(name)[0])]
    await first.commit_transaction(request_with_fresh_key(world, "loan"), "bank", *asked, bytes_max=MIB)
    again = await world.database("n2").commit_transaction(
        request_with_fresh_key(world, "loan"), "bank", *asked, bytes_max=MIB
    )
    assert again.replayed


async def test_a_retry_is_replayed_even_if_a_queried_collection_was_created_since(
    world: InProcessCluster,
) -> None:
    """The query named an id, so one shard had both the check and the write.

    In the retry, the check goes to the primary shard, where it fails.
    """
    database, name = world.database("n1"), NAMES[0]
    await query_and_commit_check(world, PreparedRead.from_request(parse_find({}), make_find_work), {})
    seen = world.request()
    await database.run_query(
        seen, "bank", "accounts", PreparedRead.from_request(parse_find({}), make_find_work), max_time_ms=None
    )
    asked = (
        [TransactionCheck("bans", None, checks.unchanged_check({"_id": name}, seen.report.indexes))],
        [add_to_balance(name, 1)],
    )
    await database.commit_transaction(request_with_fresh_key(world, "pay"), "bank", *asked, bytes_max=MIB)
    await database.create_collection(world.request(), "bank", "bans", {"whole": True})
    assert await get(world, "n1", "bans", name) is None
    assert (
        await database.commit_transaction(request_with_fresh_key(world, "pay"), "bank", *asked, bytes_max=MIB)
    ).replayed


@pytest.mark.parametrize("is_made_again", [False, True])
async def test_a_shards_recorded_rejection_of_one_retry_does_not_deny_the_next(
    world: InProcessCluster, is_made_again: bool
) -> None:
    """The primary shard committed the transaction. After the drop, retries go to a shard without the document."""
    first, name = world.database("n1"), NAMES[0]
    await first.create_collection(world.request(), "bank", "limits", {"whole": True})
    await first.commit_transaction(world.request(), "bank", [], [insert("limits", name)], bytes_max=MIB)
    writes = [add_to_balance(name, 1)._replace(collection="limits")]
    await first.commit_transaction(request_with_fresh_key(world, "pay"), "bank", [], writes, bytes_max=MIB)
    await first.drop_collection(world.request(), "bank", "limits")
    with pytest.raises(KeyExpired):
        await world.database("n2").commit_transaction(
            request_with_fresh_key(world, "pay"), "bank", [], writes, bytes_max=MIB
        )
    if is_made_again:
        await first.create_collection(world.request(), "bank", "limits", {"whole": True})
    # A user who lost the response may resend the key as a user-supplied key rather than a fresh one.
    request = request_with_fresh_key(world, "pay") if is_made_again else world.request(key="pay")
    with pytest.raises(KeyExpired):
        await world.database("n2").commit_transaction(request, "bank", [], writes, bytes_max=MIB)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(
    ("options", "amount"),
    [({"whole": True}, 1), ({"near": "/"}, 1), ({"whole": True}, 0)],
    ids=["whole", "near", "only"],
)
async def test_a_transaction_is_not_reapplied_in_a_collection_created_by_an_aborted_retry(
    world: InProcessCluster, options: dict[str, object], amount: int
) -> None:
    """Only the primary shard knows the key. The new collection is an ordinary one, so one shard has all documents."""
    name = NAMES[0]
    id = next(
        id
        for number in range(20)
        if shard_number(id := f"{number}/a") == shard_number(name) != shard_number(str(number))
    )
    first, writes = world.database("n1"), [add_to_balance(name, 1)] * amount + [insert("loans", id)]

    async def commit(node: str) -> BulkResult:
        request = request_with_fresh_key(world, "loan")
        return await world.database(node).commit_transaction(request, "bank", [], writes, bytes_max=MIB)

    def count_of_loans() -> int:
        replicas = [replica for process in world.processes.values() for replica in process.node.replicas.values()]
        machines = [database_machine(replica) for replica in replicas if replica.group != CATALOG_GROUP]
        return sum(info.name == "loans" for machine in machines for info in machine.collections())

    await first.create_collection(world.request(), "bank", "loans", options)
    await commit("n1")
    await first.drop_collection(world.request(), "bank", "loans")
    await world.wait_until("no replica has the collection", lambda: not count_of_loans())
    retry = asyncio.ensure_future(commit("n2"))
    await world.wait_until("the retry has created the collection", count_of_loans)
    retry.cancel()
    await asyncio.wait([retry])
    is_replayed = (await commit("n3")).replayed
    assert (is_replayed, (await balances(world, "n1"))[0]) == (True, START + amount)
    assert (await first.get_request_status(world.request(), "bank", "loan")).outcome.is_ok


@pytest.mark.extended
@pytest.mark.parametrize("is_key_fresh", [True, False], ids=["client's retry", "user's retry"])
async def test_a_transaction_is_not_reapplied_after_a_collections_sharding_changes(
    world: InProcessCluster, is_key_fresh: bool
) -> None:
    """Each option routes the documents differently: either one shard has them all, or the primary shard decides."""
    first, name = world.database("n1"), NAMES[0]
    in_its_part_if_plain = next(
        id
        for number in range(20)
        if shard_number(id := f"{number}/a") == shard_number(name) != shard_number(str(number))
    )
    ids = {"plain": in_its_part_if_plain, "near": near_ids(name)[0]}
    forms: list[dict[str, object]] = [{}, {"near": "/"}, {"whole": True}]
    for number, (before, after) in enumerate(permutations(forms, 2)):
        loans = f"loans-{number}"
        asked = {f"{loans} {kind}": [add_to_balance(name, 1), insert(loans, id)] for kind, id in ids.items()}
        await first.create_collection(world.request(), "bank", loans, before)
        answers = {
            key: await first.commit_transaction(request_with_fresh_key(world, key), "bank", [], writes, bytes_max=MIB)
            for key, writes in asked.items()
        }
        await first.drop_collection(world.request(), "bank", loans)
        await first.create_collection(world.request(), "bank", loans, after)
        for (key, writes), node in product(asked.items(), ("n1", "n2")):
            request = request_with_fresh_key(world, key) if is_key_fresh else world.request(key=key)
            again = await world.database(node).commit_transaction(request, "bank", [], writes, bytes_max=MIB)
            assert (again.replayed, again.results) == (True, answers[key].results), (before, after, key)
    assert (await balances(world, "n3"))[0] == START + 12
    await world.wait_until("nothing is locked", lambda: has_no_open_transactions(world))


@pytest.mark.parametrize("is_alone", [False, True], ids=["with home", "one part"])
async def test_a_run_interrupted_before_its_decision_does_not_consume_the_key(
    world: InProcessCluster, is_alone: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only one shard has seen the key. The outcome lookup finds nothing, so the client reruns with other writes."""
    database, name = world.database("n1"), NAMES[0]
    await database.create_collection(world.request(), "bank", "loans", {"whole": True})
    await database.commit_transaction(world.request(), "bank", [], [insert("loans", "old")], bytes_max=MIB)

    def commit(amount: int) -> Awaitable[BulkResult]:
        writes = [add_to_balance(name, amount)] if is_alone else [add_to_balance(name, amount), insert("loans", "new")]
        request = world.request(key="loan", print_of=b"%d" % amount)
        return database.commit_transaction(request, "bank", [], writes, bytes_max=MIB)

    def raise_no_leader(_: object) -> None:
        raise NoLeader("home has no leader")

    with monkeypatch.context() as patch:
        # This is the last step before the decision.
        patch.setattr(coordinator, "_check_same_collection_ids", raise_no_leader)
        with pytest.raises(NoLeader):
            await commit(1)
    assert [(await commit(2)).replayed for _ in range(2)] == [False, True]
    with pytest.raises(KeyReused):
        await commit(1)
    assert (await balances(world, "n2"))[0] == START + 2


async def test_a_key_used_on_one_shard_is_rejected_for_a_cross_shard_transaction(
    world: InProcessCluster,
) -> None:
    await transfer(world, "n1", NAMES[0], NAMES[0], 0, request_with_fresh_key(world, "pay"))
    with pytest.raises(KeyReused):
        await transfer(world, "n1", NAMES[0], NAMES[0], 1, world.request(key="pay", print_of=b"other"))


async def test_a_transaction_is_not_reapplied_by_a_shard_whose_key_table_was_full(world: InProcessCluster) -> None:
    """This holds after a drop, and also if the original arrives after a retry with a user-supplied key."""
    database, name = world.database("n1"), NAMES[0]
    id = next(id for number in range(20) if shard_number(id := f"loan-{number}") == shard_number(name))

    def commit(request: Request, node: str = "n1") -> Awaitable[BulkResult]:
        absent = TransactionCheck("loans", id, checks.revision_check(id_key(id), 0))
        return world.database(node).commit_transaction(
            request, "bank", [absent], [add_to_balance(name, 1)], bytes_max=MIB
        )

    def set_shard_bounds(bounds: IdempotencyLimits) -> None:
        for process, group in product(world.processes.values(), parts):
            database_machine(process.node.replicas[group])._state.requests._bounds = bounds

    parts = world.processes[world.ids[0]].directory.catalog.databases["bank"].parts
    await database.create_collection(world.request(), "bank", "loans", {"whole": True})
    set_shard_bounds(IdempotencyLimits(kept_bytes=0))
    with suppress(KeysFull):
        await database.commit_transaction(
            world.request(key="late"), "bank", [], [add_to_balance(name, 1)], bytes_max=MIB
        )
    with suppress(KeysFull):
        await commit(request_with_fresh_key(world, "pay"))
    set_shard_bounds(IdempotencyLimits())
    await database.commit_transaction(
        request_with_fresh_key(world, "late"), "bank", [], [add_to_balance(name, 1)], bytes_max=MIB
    )
    await database.drop_collection(world.request(), "bank", "loans")
    await commit(request_with_fresh_key(world, "pay"), "n2")
    assert (await balances(world, "n2"))[0] == START + 2


async def test_a_step_of_a_long_request_is_applied_after_its_shard_evicts_newer_keys(world: InProcessCluster) -> None:
    """A pipeline writes its result in steps, minutes after it began. The primary shard records those steps."""
    begun, newer = uuid7(1, 0), uuid7(world.database("n1").wall_ms(), 0)
    for key, is_fresh in ((newer, True), (None, False), (f"{begun}{DERIVED_KEY_SEPARATOR}1", False)):
        request = world.request(key=key)._replace(is_key_fresh=is_fresh)
        if request.idempotency is not None:
            request = request._replace(idempotency=request.idempotency._replace(retention_ms=0))
        await world.database("n1").commit_transaction(request, "bank", [], [add_to_balance(NAMES[0], 1)], bytes_max=MIB)
    assert (await balances(world, "n2"))[0] == START + 3


async def test_a_replayed_result_has_a_token_that_covers_every_written_group(world: InProcessCluster) -> None:
    """The client needs this token to read its own writes on a lagging node."""
    answers = [world.request(key="again") for _ in range(2)]
    for request in answers:
        await transfer(world, "n1", NAMES[0], NAMES[1], 5, request)
    first, again = (dict(request.report.indexes) for request in answers)
    assert len(first) == 3
    assert first.keys() == again.keys()
    assert all(again[group] >= index for group, index in first.items())


async def test_a_transaction_creates_missing_collections_in_every_shard(world: InProcessCluster) -> None:
    writes = [insert("fresh", name) for name in NAMES]
    await world.database("n1").commit_transaction(world.request(), "bank", [], writes, bytes_max=MIB)
    await world.database("n1").create_collection(world.request(), "bank", "small", {"whole": True})
    both = [insert("small", "a"), add_to_balance(NAMES[0], 1), add_to_balance(NAMES[1], 1), add_to_balance(NAMES[2], 1)]
    await world.database("n2").commit_transaction(world.request(), "bank", [], both, bytes_max=MIB)
    assert [await get(world, "n3", "fresh", name) for name in NAMES] == [{"_id": name} for name in NAMES]
    assert await get(world, "n3", "small", "a") == {"_id": "a"}


@pytest.mark.extended
async def test_contending_clients_all_make_progress_and_lose_no_updates(world: InProcessCluster) -> None:
    async def work(client: int) -> int:
        random, done = Random(client), 0
        for _ in range(6):
            source, target = random.sample(NAMES[:4], 2)
            try:
                await transfer(world, f"n{client % 3 + 1}", source, target, 7, world.request(timeout_ms=30_000))
            except TransactionConflict:
                continue
            done += 1
        return done

    done = await asyncio.gather(*[work(client) for client in range(6)])
    assert sum(done) > 0
    assert sum(await balances(world, "n1")) == START * len(NAMES)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("key", [None, "k"])
async def test_an_ordered_bulk_of_large_documents_takes_several_transactions(
    world: InProcessCluster, key: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Exceeding the size limit of one transaction must not be reported as an error of a line."""
    monkeypatch.setattr(transaction_limits, "LARGE_LIMITS", transaction_limits.LARGE_LIMITS._replace(work_bytes=70))
    items = [add_to_balance(name, 1).item for name in NAMES * 2]
    for is_repeated in (False, True) if key else (False,):
        done = await world.database("n1").write_bulk(
            world.request(key=key), "bank", "accounts", items, mode=BulkMode.ORDERED, bytes_max=MIB
        )
        assert ([result.code for result in done.results], done.replayed) == (["ok"] * len(items), is_repeated)
    assert await balances(world, "n2") == [START + 2] * len(NAMES)


async def test_a_bulk_error_not_tied_to_a_line_fails_the_whole_bulk() -> None:
    class RejectingTransactions:
        async def commit(self, *_: Any, **__: Any) -> Outcome:
            return Outcome("access_denied", data={"detail": "the filters are too large together"})

    bulks = CrossShardBulks(
        cast("CrossShardTransactions", RejectingTransactions()),
        cast("Router", None),
        lambda *_: None,
        cast("Any", None),
    )
    lines = [insert("orders", id).item for id in NAMES]
    with pytest.raises(AccessDenied, match="too large together"):
        await bulks.write(Request(0, RequestReport()), OperationBulk("bank", "orders", lines, BulkMode.ORDERED, MIB))


async def test_the_atomic_bulk_write_limit_applies_to_the_total_across_shards(world: InProcessCluster) -> None:
    ids = [f"new-{number}" for number in range(ATOMIC_STEPS_MAX + 1)]
    items = [(id, with_id(b"{}", id)) for id in ids]
    with pytest.raises(TooLarge, match="4096 writes"):
        await world.database("n1").create_documents(world.request(), "bank", "new", items, atomic=True)


@pytest.mark.parametrize("filter", [{}, {"_id": NAMES[0]}, {"_id": {"$in": NAMES[:2]}}], ids=str)
async def test_a_querys_reads_can_be_checked_whichever_shards_it_used(
    world: InProcessCluster, filter: JsonValue
) -> None:
    await query_and_commit_check(
        world, PreparedRead.from_request(parse_find({"filter": filter}), make_find_work), filter
    )


@pytest.mark.parametrize("id", [NAMES[0], "nobody"])
async def test_a_joins_reads_can_be_checked_whichever_shards_it_used(world: InProcessCluster, id: str) -> None:
    """The join queries only the shards of the ids that it looks up, and no shard if there is nothing to join."""
    join = {"from": "accounts", "localField": "_id", "foreignField": "_id", "as": "same"}
    body = {"pipeline": [{"$match": {"_id": id}}, {"$lookup": join}]}
    await query_and_commit_check(world, PreparedRead.from_request(parse_aggregate(body), make_aggregate_work), {})


async def test_a_query_check_sends_each_shard_only_its_own_log_index(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the bytes of a check grow with the square of the number of shards."""
    sent, prepare = [], commands.prepare

    def record_prepare(id: bytes, part: commands.ParticipantShare, **options: Any) -> bytes:
        sent.append(part)
        return prepare(id, part, **options)

    monkeypatch.setattr(commands, "prepare", record_prepare)
    await query_and_commit_check(world, PreparedRead.from_request(parse_find({}), make_find_work), {})
    assert {len(indexes) for part in sent for _, (_, _, indexes) in part.checks} == {1}


async def query_and_commit_check(world: InProcessCluster, asked: PreparedRead[Any], filter: JsonValue) -> None:
    """Run a query, and commit a transaction that checks that no document matching `filter` has changed since."""
    for tries_left in reversed(range(3)):
        # After this read, the node has applied all earlier writes in every group.
        await world.database("n1").list_collections(world.request(), "bank")
        seen = world.request()
        await world.database("n1").run_query(seen, "bank", "accounts", asked, max_time_ms=None)
        check = TransactionCheck("accounts", None, checks.unchanged_check(filter, seen.report.indexes))
        try:
            await world.database("n1").commit_transaction(
                world.request(), "bank", [check], [add_to_balance(NAMES[0], 1)], bytes_max=MIB
            )
        except TransactionConflict:
            # The first check of a group switches its change log on.
            assert tries_left
        else:
            return


async def test_a_query_check_reaches_the_right_shard_from_a_node_unaware_of_near(
    world: InProcessCluster,
) -> None:
    """The session token of a join covers all shards, but the token of a query by id covers only one."""
    first, id = world.database("n1"), near_ids(NAMES[0])[0]
    await first.create_collection(world.request(), "bank", "loans", {"near": "/"})
    await query_and_commit_check(world, PreparedRead.from_request(parse_find({}), make_find_work), {})

    async def read(*stages: JsonValue) -> list[TransactionCheck]:
        seen, pipeline = world.request(), parse_aggregate({"pipeline": [{"$match": {"_id": id}}, *stages]})
        await first.run_query(
            seen, "bank", "loans", PreparedRead.from_request(pipeline, make_aggregate_work), max_time_ms=None
        )
        return [TransactionCheck("loans", None, checks.unchanged_check({"_id": id}, seen.report.indexes))]

    no_loan, writes = await read({"$unionWith": "accounts"}), [add_to_balance(NAMES[0], 1)]
    await first.commit_transaction(world.request(), "bank", no_loan, [*writes, insert("loans", id)], bytes_max=MIB)
    with pytest.raises(TransactionConflict):
        await world.database("n2").commit_transaction(world.request(), "bank", no_loan, writes, bytes_max=MIB)
    await world.database("n3").commit_transaction(world.request(), "bank", await read(), writes, bytes_max=MIB)


class SkewedClock(SteadyClock):
    ahead_ms = 0

    def wall_ms(self) -> int:
        return super().wall_ms() + self.ahead_ms


async def test_transactions_without_a_key_do_not_expire_other_keys() -> None:
    """The primary shard stores internal keys for them. Evicting a timestamped key would reject all older keys."""
    clock = SkewedClock()
    async with InProcessCluster(1, clock=clock) as world:
        await world.database("n1").create_database(world.request(), "bank", {"parts": 3})
        items = [(name, orjson.dumps({"_id": name, "sum": START})) for name in NAMES]
        await world.database("n1").create_documents(world.request(), "bank", "accounts", items, atomic=False)
        key = uuid7(clock.wall_ms() - 1, 0)
        for target in NAMES[1:]:
            await transfer(world, "n1", NAMES[0], target, 1)
        clock.ahead_ms = 10 * TRANSACTION_MS
        await transfer(world, "n1", NAMES[0], NAMES[1], 1, world.request(key="any"))
        # Simulate a client that took five minutes to reach a node.
        await transfer(world, "n1", NAMES[0], NAMES[1], 1, world.request(key=key))


async def test_a_node_whose_clock_is_ahead_uses_the_time_of_the_other_nodes(world: InProcessCluster) -> None:
    node = world.node("n2")
    await world.wait_until("it knows the other clocks", lambda: node.staleness.wall_skew_ms(0, 0))
    node.clock = clock = SkewedClock()
    clock.ahead_ms = 86_400_000
    await transfer(world, "n2", NAMES[0], NAMES[1], 1)
    # The timestamps that this node stores for files are compared with the clock of the files' leader.
    assert clock.wall_ms() - world.database("n2").wall_ms() > 86_000_000


async def prepare_one_share(world: InProcessCluster, name: str) -> tuple[GroupId, bytes, Any]:
    """Prepare one shard's share of a transaction that adds 50. Return the group, the transaction id and the results."""
    seen = world.request()
    await transfer(world, "n1", name, name, 0, seen)
    part = commands.ParticipantShare(
        [], [("accounts", update_steps.update_step(id_key(name)))], [add_to_balance(name, 50).item.change], ([], [0])
    )
    id = commands.build_transaction_id(world.database("n1").wall_ms() + TRANSACTION_MS, b"1234567")
    ((group, _),) = seen.report.indexes
    vote = await world.router("n1").write(group, commands.prepare(id, part), seen.deadline_ns, has_key=True)
    return group, id, vote.data["results"]


async def test_an_abandoned_transaction_blocks_writes_but_not_reads_until_it_is_aborted(
    world: InProcessCluster,
) -> None:
    """Simulate a coordinator that died after preparing one shard."""
    await prepare_one_share(world, NAMES[0])
    assert (await get(world, "n2", "accounts", NAMES[0]))["sum"] == START
    # This write waits until the group's leader has aborted the abandoned transaction.
    await transfer(world, "n3", NAMES[0], NAMES[1], 1)
    assert (await get(world, "n2", "accounts", NAMES[0]))["sum"] == START - 1


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("log_ahead_ms", [0, 3_600_000])
async def test_a_follower_resolves_abandoned_transactions_if_its_leader_cannot_reach_the_primary(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, log_ahead_ms: int
) -> None:
    monkeypatch.setattr(janitor, "FOLLOWER_DELAY_MS", 0)
    n1, n2, _ = world.ids
    record = world.processes[n1].directory.catalog.databases["bank"]
    for group, leader in {record.group: n1, **dict.fromkeys(record.parts, n2)}.items():
        await world.database(leader).transfer_leader(group, leader)
    # All clocks are off by the same amount, so no node notices.
    monkeypatch.setattr("raftdoc.node.node.WALL_CLOCK_SKEW_MS_MAX", 1 << 40)
    with monkeypatch.context() as fast:
        fast.setattr(world._clock, "wall_ms", lambda now=world._clock.wall_ms: now() + log_ahead_ms)
        await prepare_one_share(world, NAMES[0])
        world.cut_without_relay(n1, n2)
    await transfer(world, "n3", NAMES[0], NAMES[1], 1, world.request(timeout_ms=20_000))
    assert (await get(world, "n3", "accounts", NAMES[0]))["sum"] == START - 1


async def test_an_abandoned_transaction_is_resolved_after_a_leader_with_a_fast_clock() -> None:
    """After that, log time stands still until the clocks have caught up."""
    clock = SkewedClock()
    async with InProcessCluster(1, clock=clock) as world:
        await world.database("n1").create_database(world.request(), "bank", {"parts": 3})
        items = [(name, orjson.dumps({"_id": name, "sum": START})) for name in NAMES]
        await world.database("n1").create_documents(world.request(), "bank", "accounts", items, atomic=False)
        clock.ahead_ms = 3_600_000
        await prepare_one_share(world, NAMES[0])
        clock.ahead_ms = 0
        await transfer(world, "n1", NAMES[0], NAMES[1], 1)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("node", ["n1", "n2", "n3"])
async def test_a_read_sees_a_commit_that_its_shard_has_not_received_yet(world: InProcessCluster, node: str) -> None:
    """Simulate a coordinator that died after the primary shard had decided."""
    group, id, results = await prepare_one_share(world, NAMES[0])
    primary = world.processes[world.ids[0]].directory.catalog.databases["bank"].group
    decide = commands.decide(
        id, commands.ParticipantShare(), groups=[group], results=results, idempotency=Idempotency("k", bytes(16))
    )
    request = world.request()
    assert (await world.router("n1").write(primary, decide, request.deadline_ns, has_key=True)).is_ok
    assert (await get(world, node, "accounts", NAMES[0]))["sum"] == START + 50
    await world.wait_until("nothing is locked any more", lambda: has_no_open_transactions(world))


async def test_new_collections_of_a_transaction_are_sent_to_the_shards_in_batches(world: InProcessCluster) -> None:
    replicas = world.node("n1").replicas
    last_part = replicas[max(replicas)]
    before = last_part.applied_entries
    names = [f"new-{number}" for number in range(40)]
    writes = [insert(name, name) for name in names]
    await world.database("n1").commit_transaction(world.request(), "bank", [], writes, bytes_max=MIB)
    assert [await get(world, "n1", name, name) for name in names] == [{"_id": name} for name in names]
    assert last_part.applied_entries - before < len(names)


async def test_new_collections_do_not_multiply_a_transactions_in_flight_rpcs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with InProcessCluster(5) as world:
        database, request = world.database("n1"), world.request(key="k", timeout_ms=60_000)
        await database.create_database(world.request(), "bank", {"parts": 4})
        monkeypatch.setattr("raftdoc.routing.rpc.client.CALLS_MAX", 20)
        request = request._replace(is_key_fresh=True)
        names = [f"new-{number}" for number in range(16)]
        await database.commit_transaction(request, "bank", [], [insert(name, name) for name in names], bytes_max=MIB)
        assert len(await database.list_collections(world.request(), "bank")) == len(names)
