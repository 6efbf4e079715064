"""`transaction`: reads are validated at commit, writes are buffered until then, and conflicts cause a rerun."""

from __future__ import annotations

import asyncio
import json
import math
from contextlib import nullcontext, suppress
from dataclasses import make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from urllib.parse import quote
from uuid import UUID

import pytest

from raftdoc import CallOptions, Client
from raftdoc.client import errors
from raftdoc.client.blocking import Database, Transaction
from raftdoc.client.call import derive_transaction_run_key
from raftdoc.client.client import AsyncClient
from raftdoc.client.cursor import AsyncCursor
from raftdoc.client.exchange import KEY_REUSED
from raftdoc.client.transaction import AsyncTransaction
from raftdoc.client.values import Document
from tests.client.scripted import Received, ScriptedServer, http_response, problem_response, run_servers

DONE = http_response(200, b'{"results":[]}')
CONFLICT = problem_response(409, "transaction_conflict")


class ScriptedCommitNode:
    """A node that has every document, and sends the given responses to commits.

    A response of None aborts the connection.
    """

    def __init__(self, *commits: bytes | None) -> None:
        self.commits = list(commits)
        self.server = ScriptedServer(self.respond)

    async def respond(self, request: Received, writer: asyncio.StreamWriter) -> None:
        if request.path != "/v1/dbs/shop/txn":
            writer.write(http_response(200, b'{"_id":"ink","qty":5}', fields='ETag: "7"\r\n'))
        elif (commit := self.commits.pop(0)) is None:
            writer.transport.abort()
        else:
            writer.write(commit)

    @property
    def commit_requests(self) -> list[Received]:
        return [request for request in self.server.received if request.path.endswith("/txn")]


async def take_stock(txn: AsyncTransaction) -> int:
    ink = await txn["stock"].get("ink")
    assert ink is not None
    txn["stock"].update_one({"_id": "ink"}, {"$inc": {"qty": -3}})
    return int(ink["qty"])


async def test_reads_are_sent_as_checks_with_the_commit() -> None:
    shop = ScriptedCommitNode(DONE)
    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        assert await client["shop"].transaction(take_stock) == 5
    assert json.loads(shop.commit_requests[0].body) == {
        "checks": [{"collection": "stock", "id": "ink", "etag": '"7"'}],
        "writes": [{"collection": "stock", "update": {"_id": "ink", "update": {"$inc": {"qty": -3}}}}],
    }


async def test_a_commit_with_a_lost_response_is_resent_without_rerunning_the_function() -> None:
    shop, run_count = ScriptedCommitNode(None, DONE), 0

    async def count_and_take_stock(txn: AsyncTransaction) -> int:
        nonlocal run_count
        run_count += 1
        return await take_stock(txn)

    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        await client["shop"].transaction(count_and_take_stock)
    first, again = shop.commit_requests
    assert (first.body, first.fields["idempotency-key"]) == (again.body, again.fields["idempotency-key"])
    assert run_count == 1


async def test_after_a_conflict_the_function_runs_again_under_another_key() -> None:
    conflict = problem_response(409, "transaction_conflict")
    shop = ScriptedCommitNode(conflict, DONE)
    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        await client["shop"].transaction(take_stock)
    first, again = shop.commit_requests
    assert first.fields["idempotency-key"] != again.fields["idempotency-key"]
    assert [request.method for request in shop.server.received] == ["GET", "POST", "GET", "POST"]


@pytest.mark.parametrize("rerun", ["commits", "raises", "writes nothing"])
async def test_a_rerun_returns_the_ticket_of_its_turn_however_it_ends(rerun: str) -> None:
    async def buy(txn: AsyncTransaction) -> None:
        if not shop.commit_requests or rerun == "commits":
            await take_stock(txn)
        elif rerun == "raises":
            raise LookupError

    problem = b'{"code":"transaction_conflict","outcome":"not_applied","turn":"ab12"}'
    shop = ScriptedCommitNode(http_response(409, problem, media="application/problem+json"), DONE)
    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        with pytest.raises(LookupError) if rerun == "raises" else nullcontext():
            await client["shop"].transaction(buy)
    assert [request.fields["prefer"] for request in shop.commit_requests] == ["turn", "turn=ab12"]


async def test_conflict_retries_stop_at_the_call_timeout() -> None:
    shop = ScriptedCommitNode(*[problem_response(409, "transaction_conflict")] * 1000)
    async with run_servers(shop.server) as urls, AsyncClient(urls, call_options=CallOptions(timeout_s=0.3)) as client:
        with pytest.raises((errors.TransactionConflict, errors.DeadlineExceeded)) as ended:
            await client["shop"].transaction(take_stock)
    assert ended.value.outcome == "not_applied"


async def test_deadline_that_passes_in_a_rerun_names_the_conflict() -> None:
    async def buy(txn: AsyncTransaction) -> None:
        await take_stock(txn)
        if shop.commit_requests:
            txn.run._deadline_s = 0

    shop = ScriptedCommitNode(problem_response(409, "transaction_conflict"))
    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        with pytest.raises(errors.DeadlineExceeded, match="run again after a conflict"):
            await client["shop"].transaction(buy)


async def test_an_exception_in_the_function_aborts_without_sending_a_commit() -> None:
    async def write_then_raise(txn: AsyncTransaction) -> None:
        await take_stock(txn)
        raise LookupError

    shop = ScriptedCommitNode()
    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        with pytest.raises(LookupError):
            await client["shop"].transaction(write_then_raise)
    assert not shop.commit_requests


async def read_twice_then_raise(txn: AsyncTransaction) -> None:
    """Raise like a function that read one document before a concurrent change, and another one after it."""
    await txn["stock"].get("ink")
    await txn["stock"].get("pen")
    raise LookupError


async def test_an_exception_after_stale_reads_reruns_the_function() -> None:
    shop = ScriptedCommitNode(problem_response(409, "transaction_conflict"), DONE)
    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        with pytest.raises(LookupError):
            await client["shop"].transaction(read_twice_then_raise)
    assert [json.loads(request.body)["writes"] for request in shop.commit_requests] == [[], []]
    assert [request.method for request in shop.server.received] == ["GET", "GET", "POST"] * 2


async def test_an_exception_is_discarded_if_its_reads_conflict_between_lost_responses() -> None:
    runs = [read_twice_then_raise, take_stock]
    lost = problem_response(503, "outcome_unknown", outcome="unknown", retryable=True)
    shop = ScriptedCommitNode(lost, CONFLICT, lost, DONE)

    async def fail_then_succeed(txn: AsyncTransaction) -> object:
        return await runs.pop(0)(txn)

    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        assert await client["shop"].transaction(fail_then_succeed) == 5


class OutcomeRecordingNode(ScriptedCommitNode):
    """A node that also reports the outcome recorded for an idempotency key."""

    def __init__(self, decided: dict[str, Any], *commits: bytes | None) -> None:
        super().__init__(*commits)
        self.decided = decided

    async def respond(self, request: Received, writer: asyncio.StreamWriter) -> None:
        path, _, key = request.path.rpartition("/requests/")
        if request.path.endswith("/txn") and self.commits[0] == CONFLICT:
            self.decided[quote(request.fields["idempotency-key"], safe="")] = {"outcome": "not_applied"}
        if not path:
            await super().respond(request, writer)
        elif key in self.decided:
            writer.write(http_response(200, json.dumps(self.decided[key]).encode()))
        else:
            writer.write(problem_response(404, "request_not_found"))


async def test_a_transaction_with_a_caller_key_runs_once_and_replays_its_result() -> None:
    conflict = problem_response(409, "transaction_conflict")
    shop = OutcomeRecordingNode({}, conflict, DONE)
    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        named = client["shop"].with_options(idempotency_key="k")
        assert await named.transaction(take_stock) == 5
        first, again = [request.fields["idempotency-key"] for request in shop.commit_requests]
        assert first == "k" != again
        assert [json.loads(request.body)["answer"] for request in shop.commit_requests] == [
            {"returned": 5},
            {"returned": 5},
        ]
        shop.decided = {"k": {"outcome": "not_applied"}, again: {"outcome": "applied", "answer": {"returned": 5}}}
        count = len(shop.server.received)
        assert await named.transaction(take_stock) == 5
    assert {request.path.split("/")[4] for request in shop.server.received[count:]} == {"requests"}, "it did not run"


@pytest.mark.parametrize(
    ("key", "segment"),
    [('"3e0"', "3e0"), (" k  ", "k"), (' "k" ', "k"), (r'"a\"b\\"', "a%22b%5C"), ('"a"b"', "%22a%22b%22")],
)
async def test_a_key_is_looked_up_in_the_form_the_node_parsed_from_the_header(key: str, segment: str) -> None:
    """Keys may have quotes (a revision) or padding (a fixed-width column)."""
    done = {"outcome": "applied", "answer": {"returned": "first"}}
    shop = OutcomeRecordingNode({segment: done}, DONE)
    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        assert await client.request_outcome(key, database="shop") == done
        assert await client.request_outcome(key) == done
        await client["shop"].with_options(idempotency_key=key).transaction(take_stock)
    assert not shop.commit_requests


@pytest.mark.parametrize("outcome", ["applied", "not_applied"])
async def test_the_outcome_of_a_keyed_transaction_is_that_of_its_last_run(outcome: str) -> None:
    conflict = problem_response(409, "transaction_conflict")
    shop = OutcomeRecordingNode({}, conflict, conflict, DONE)
    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        await client["shop"].with_options(idempotency_key="k").transaction(take_stock)
        *refused, last = [request.fields["idempotency-key"] for request in shop.commit_requests]
        shop.decided.update({key: {"key": key, "outcome": "not_applied"} for key in refused})
        shop.decided[last] = {"key": last, "outcome": outcome}
        for key in (*refused, last):
            assert await client.request_outcome(key, database="shop") == shop.decided[last]


async def test_a_key_lookup_never_uses_a_stale_read() -> None:
    shop = OutcomeRecordingNode({"k": {"outcome": "applied", "answer": {"returned": "first"}}}, DONE)
    stale = CallOptions(consistency="stale", max_staleness_ms=200)
    async with run_servers(shop.server) as urls, AsyncClient(urls, call_options=stale) as client:
        await client.request_outcome("k", database="shop")
        await client["shop"].with_options(idempotency_key="k").transaction(take_stock)
    assert {request.fields.get("raftdoc-consistency") for request in shop.server.received} == {None}


@pytest.mark.parametrize(
    ("options", "sent"),
    [(CallOptions(consistency="stale", max_staleness_ms=200), None), (CallOptions(consistency="snapshot"), "snapshot")],
)
async def test_a_transaction_never_uses_stale_reads(options: CallOptions, sent: str | None) -> None:
    shop = ScriptedCommitNode()
    async with run_servers(shop.server) as urls, AsyncClient(urls, call_options=options) as client:
        await client["shop"].transaction(lambda txn: txn["stock"].get("ink"))
    assert [request.fields.get("raftdoc-consistency") for request in shop.server.received] == [sent]


OF_ANOTHER_DATABASE = http_response(
    400,
    b'{"status":400,"code":"invalid_request","outcome":"not_applied","errors":[{"pointer":"/checks/0/since"}]}',
    media="application/problem+json",
)


@pytest.mark.parametrize("refusal", [CONFLICT, OF_ANOTHER_DATABASE], ids=["dropped", "renamed"])
async def test_if_the_database_is_replaced_the_function_reruns_under_its_first_key(refusal: bytes) -> None:
    shop = OutcomeRecordingNode({}, CONFLICT, refusal, DONE)

    async def replace_database_in_rerun(txn: AsyncTransaction) -> None:
        await take_stock(txn)
        if len(shop.commit_requests) == 1:
            shop.decided.clear()

    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        await client["shop"].with_options(idempotency_key="cart-17").transaction(replace_database_in_rerun)
    first, second, last = [request.fields["idempotency-key"] for request in shop.commit_requests]
    assert last == first != second


async def test_a_run_committed_by_another_call_counts_after_the_first_key_expires() -> None:
    shop = OutcomeRecordingNode({"k": {"outcome": "not_applied"}}, problem_response(422, KEY_REUSED), DONE)

    async def lose_race_to_other_call(txn: AsyncTransaction) -> int:
        shop.decided = {derive_transaction_run_key("k", 1): {"outcome": "applied", "answer": {"returned": 4}}}
        return await take_stock(txn)

    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        assert await client["shop"].with_options(idempotency_key="k").transaction(lose_race_to_other_call) == 4
    assert len(shop.commit_requests) == 1


async def test_an_exception_after_reading_a_replaced_database_reruns_the_function() -> None:
    shop = ScriptedCommitNode(OF_ANOTHER_DATABASE, DONE)
    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        with pytest.raises(LookupError):
            await client["shop"].transaction(read_twice_then_raise)
    assert len(shop.commit_requests) == 2


async def test_a_commit_that_a_replaced_database_may_have_applied_is_not_rerun() -> None:
    shop = ScriptedCommitNode(None, OF_ANOTHER_DATABASE, DONE)
    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        with pytest.raises(errors.OutcomeUnknown):
            await client["shop"].transaction(take_stock)


async def test_a_keyed_transaction_resumed_under_its_errors_key_is_not_applied_twice() -> None:
    shop = OutcomeRecordingNode(
        {}, problem_response(409, "transaction_conflict"), problem_response(409, "duplicate_key"), DONE, DONE
    )
    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        named = client["shop"].with_options(idempotency_key="k")
        with pytest.raises(errors.DuplicateKey) as caught:
            await named.transaction(take_stock)
        shop.decided.update(
            {request.fields["idempotency-key"]: {"outcome": "not_applied"} for request in shop.commit_requests}
        )
        await named.with_options(idempotency_key=caught.value.idempotency_key).transaction(take_stock)
        shop.decided[shop.commit_requests[-1].fields["idempotency-key"]] = {
            "outcome": "applied",
            "answer": {"returned": 8},
        }
        assert await named.transaction(take_stock) == 8


async def test_an_unrelated_key_with_a_numeric_suffix_is_not_mistaken_for_a_rerun() -> None:
    done = {"outcome": "applied", "answer": {"returned": "theirs"}}
    shop = OutcomeRecordingNode({"cart%2F1": done}, problem_response(409, "transaction_conflict"), DONE)
    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        assert await client["shop"].with_options(idempotency_key="cart").transaction(take_stock) == 5
    assert len(shop.commit_requests) == 2


@pytest.mark.parametrize("theirs", ["theirs", None])
async def test_a_run_that_loses_a_race_for_its_key_looks_up_the_winners_result(theirs: str | None) -> None:
    async def take_and_return_same_result(txn: AsyncTransaction) -> str | None:
        await take_stock(txn)
        return theirs

    shop = OutcomeRecordingNode({}, problem_response(422, "key_reused"))
    commit = shop.respond

    async def respond(request: Received, writer: asyncio.StreamWriter) -> None:
        await commit(request, writer)
        if request.path.endswith("/txn"):
            shop.decided["k"] = {"outcome": "applied", "answer": {"returned": theirs}}

    shop.server = ScriptedServer(respond)
    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        assert await client["shop"].with_options(idempotency_key="k").transaction(take_and_return_same_result) == theirs
    assert len(shop.commit_requests) == 1


async def test_the_winner_of_a_key_race_is_looked_up_even_after_a_lost_response() -> None:
    shop = OutcomeRecordingNode({}, None, *[problem_response(422, "key_reused")] * 2)

    async def lose_race_to_other_call(txn: AsyncTransaction) -> int:
        shop.decided["k"] = {"outcome": "applied", "answer": {"returned": 8}}
        return await take_stock(txn)

    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        assert await client["shop"].with_options(idempotency_key="k").transaction(lose_race_to_other_call) == 8


async def test_a_function_that_fails_after_losing_a_key_race_returns_the_winners_result() -> None:
    shop = OutcomeRecordingNode({})

    async def raise_sold_out(txn: AsyncTransaction) -> int:
        shop.decided["k"] = {"outcome": "applied", "answer": {"returned": 5}}
        await txn["stock"].get("ink")
        raise LookupError("sold out")

    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        assert await client["shop"].with_options(idempotency_key="k").transaction(raise_sold_out) == 5
        with pytest.raises(LookupError):
            await client["shop"].with_options(idempotency_key="other").transaction(raise_sold_out)
    assert shop.commit_requests == []


async def test_a_read_only_transaction_stores_its_result_under_the_callers_key() -> None:
    async def check_stock(txn: AsyncTransaction) -> str:
        ink = await txn["stock"].get("ink")
        return "enough" if ink else "sold out"

    shop = OutcomeRecordingNode({}, DONE)
    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        assert await client["shop"].with_options(idempotency_key="k").transaction(check_stock) == "enough"
    assert json.loads(shop.commit_requests[0].body) == {
        "checks": [{"collection": "stock", "id": "ink", "etag": '"7"'}],
        "writes": [],
        "answer": {"returned": "enough"},
    }


async def test_a_key_used_for_another_kind_of_request_raises_key_reused() -> None:
    shop = OutcomeRecordingNode({"k": {"outcome": "applied", "answer": None}})
    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        with pytest.raises(errors.InvalidRequest, match="'k' was used before, for another request") as caught:
            await client["shop"].with_options(idempotency_key="k").transaction(take_stock)
    assert (caught.value.code, caught.value.outcome) == ("key_reused", "not_applied")


async def test_a_nested_transaction_with_the_same_key_is_rejected() -> None:
    shop = OutcomeRecordingNode({}, *[DONE] * 4)

    def nest_blocking(urls: list[str]) -> None:
        with Client(urls) as client:
            named = client["shop"].with_options(idempotency_key="k")
            named.transaction(lambda _: named.transaction(lambda txn: txn["stock"].put("ink", {})))

    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        outer, same, other = (client["shop"].with_options(idempotency_key=key) for key in ("k", "k", "other"))
        with pytest.raises(errors.InvalidUse, match="same idempotency key"):
            await outer.transaction(lambda _: other.transaction(lambda _: same.transaction(take_stock)))
        with pytest.raises(errors.InvalidUse, match="same idempotency key"):
            await asyncio.to_thread(nest_blocking, urls)
        with pytest.raises(errors.InvalidUse, match="same idempotency key"):
            await outer.transaction(lambda _: asyncio.gather(same.transaction(take_stock)))
        assert shop.commit_requests == []
        assert await outer.transaction(lambda _: other.transaction(take_stock)) == 5
        assert list(await asyncio.gather(outer.transaction(take_stock), same.transaction(take_stock))) == [5, 5]


async def test_transaction_nested_through_another_client_or_thread_commits_nothing() -> None:
    shop = OutcomeRecordingNode({}, DONE)

    def put_ink(urls: list[str]) -> None:
        with Client(urls) as client:
            named = client["shop"].with_options(idempotency_key="k", timeout_s=1)
            named.transaction(lambda txn: txn["stock"].put("ink", {}))

    async with run_servers(shop.server) as urls, AsyncClient(urls) as client, AsyncClient(urls) as second:
        outer, inner = (each["shop"].with_options(idempotency_key="k") for each in (client, second))
        with pytest.raises(errors.InvalidUse, match="same idempotency key"):
            await outer.transaction(lambda _: inner.transaction(take_stock))
        # Unlike `to_thread`, an executor does not pass the context on.
        with pytest.raises(errors.DeadlineExceeded, match="still running") as caught:
            await outer.transaction(lambda _: asyncio.get_running_loop().run_in_executor(None, put_ink, urls))
    assert (caught.value.outcome, shop.commit_requests) == ("not_applied", [])


async def test_nested_transaction_may_use_the_same_key_in_another_cluster() -> None:
    shop, mirror = OutcomeRecordingNode({}, DONE), OutcomeRecordingNode({}, DONE)
    mirror.server.cluster_id = "mirror"
    async with run_servers(shop.server, mirror.server) as urls, AsyncClient(urls[:1]) as a, AsyncClient(urls[1:]) as b:
        outer, inner = (each["shop"].with_options(idempotency_key="k") for each in (a, b))
        assert await outer.transaction(lambda _: inner.transaction(take_stock)) == 5


async def test_another_users_key_is_rejected_after_one_run() -> None:
    """The cluster does not reveal the outcome of another user's key."""
    shop = OutcomeRecordingNode({}, *[problem_response(422, "key_reused")] * 2)
    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        with pytest.raises(errors.InvalidRequest) as caught:
            await client["shop"].with_options(idempotency_key="k").transaction(take_stock)
    assert (caught.value.code, len(shop.commit_requests)) == ("key_reused", 1)


async def test_a_sync_or_async_function_given_to_the_wrong_client_is_rejected() -> None:
    shop = ScriptedCommitNode()

    def sync_function(txn: object) -> str:
        return "not awaited"

    async with run_servers(shop.server) as urls:
        async with AsyncClient(urls) as client:
            with pytest.raises(errors.InvalidUse, match="must be an async def"):
                await client["shop"].transaction(sync_function)  # type: ignore[arg-type]

        def use_blocking_client() -> None:
            with Client(urls) as client, pytest.raises(errors.InvalidUse, match="must be a plain def"):
                client["shop"].transaction(take_stock)  # type: ignore[arg-type]

        await asyncio.to_thread(use_blocking_client)
    assert not shop.commit_requests


@pytest.mark.parametrize("kind", ["generator", "async_generator", "map", "coroutine"])
async def test_a_function_that_returns_lazy_work_commits_nothing(kind: str) -> None:
    shop = ScriptedCommitNode()

    async def return_lazy_work(txn: AsyncTransaction) -> object:
        await take_stock(txn)
        if kind == "coroutine":
            return take_stock(txn)
        if kind == "async_generator":
            return (await take_stock(each) for each in [txn])
        return map(take_stock, [txn]) if kind == "map" else (take_stock(each) for each in [txn])

    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        with pytest.raises(errors.InvalidUse, match=f"type {kind},"):
            await client["shop"].transaction(return_lazy_work)
    assert not shop.commit_requests


@pytest.mark.parametrize("kind", ["zip", "gather", "list", "pair", "dict"])
async def test_a_function_that_returns_lazy_work_in_a_container_commits_nothing(kind: str) -> None:
    shop = ScriptedCommitNode()

    async def return_nested_lazy_work(txn: AsyncTransaction) -> object:
        await take_stock(txn)
        if kind == "gather":
            return asyncio.gather(take_stock(txn), return_exceptions=True)
        if kind == "list":
            return [take_stock(txn), take_stock(txn)]
        ids = map(txn["orders"].insert_one, [{"sku": "ink"}])
        return {"zip": zip(["ink"], ids, strict=True), "pair": (1, ids), "dict": {"ids": ids}}[kind]

    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        with pytest.raises(errors.InvalidUse, match="Nothing was written"):
            await client["shop"].transaction(return_nested_lazy_work)
    assert not shop.commit_requests


async def test_all_pages_of_a_query_see_the_pending_writes_as_of_its_start() -> None:
    """Otherwise a loop that updates the documents it reads would change the query between pages."""
    pages = [b'{"documents":[{"_id":"a"}],"cursor":"c1"}', b'{"documents":[{"_id":"b"}],"cursor":null}']

    async def respond(request: Received, writer: asyncio.StreamWriter) -> None:
        is_query = request.path.endswith("/query")
        writer.write(http_response(200, pages.pop(0), fields="Raftdoc-Index: 1:7\r\n") if is_query else DONE)

    async def update_while_iterating(txn: AsyncTransaction) -> None:
        txn["stock"].put("new", {})
        async for document in txn["stock"].find({"qty": 1}):
            txn["stock"].update_one({"_id": document["_id"]}, {"$set": {"seen": True}})

    server = ScriptedServer(respond)
    async with run_servers(server) as urls, AsyncClient(urls) as client:
        await client["shop"].transaction(update_while_iterating)
    first, second, commit = [json.loads(request.body) for request in server.received]
    assert first["pending"] == second["pending"] == commit["writes"][:1]
    assert commit["checks"] == [{"collection": "stock", "filter": {"qty": 1}, "since": "1:7"}]
    assert len(commit["writes"]) == 3


@pytest.mark.parametrize(
    ("written", "read", "is_asked"),
    [
        (Decimal("1.50"), Decimal("1.5"), True),
        (Decimal(7), 7, True),
        ({"$date": "2024-05-01T12:00:00Z"}, datetime(2024, 5, 1, 12, tzinfo=UTC), True),
        (7, 7.0, True),
        (7, 8, False),
        ("7", Decimal(7), False),
    ],
)
async def test_a_pending_write_is_visible_through_any_equal_form_of_its_id(
    written: Any, read: Any, is_asked: bool
) -> None:
    async def respond(request: Received, writer: asyncio.StreamWriter) -> None:
        if request.path.endswith("/txn"):
            writer.write(DONE)
        elif request.path.endswith("/get-many"):
            assert len(json.loads(request.body)["pending"]) == 1
            writer.write(http_response(200, b'{"documents":[{"_id":7,"is":"new"}]}', fields="Raftdoc-Index: 1:7\r\n"))
        else:
            writer.write(http_response(200, b'{"_id":7,"is":"old"}', fields='ETag: "7"\r\n'))

    async def replace(txn: AsyncTransaction) -> Any:
        txn["stock"].put(written, {"is": "new"})
        document = await txn["stock"].get(read)
        assert document is not None
        return document["is"]

    async with run_servers(ScriptedServer(respond)) as urls, AsyncClient(urls) as client:
        assert await client["shop"].transaction(replace) == ("new" if is_asked else "old")


async def test_a_get_sends_all_earlier_pending_writes() -> None:
    """An earlier write may have freed a key in a unique index that a later one uses."""

    async def respond(request: Received, writer: asyncio.StreamWriter) -> None:
        if request.path.endswith("/txn"):
            writer.write(DONE)
        elif request.path.endswith("/get-many"):
            assert len(json.loads(request.body)["pending"]) == 2
            writer.write(http_response(200, b'{"documents":[{"_id":2}]}', fields="Raftdoc-Index: 1:7\r\n"))
        else:
            writer.write(problem_response(404, "document_not_found"))

    async def move(txn: AsyncTransaction) -> Any:
        txn["stock"].delete_one({"_id": 1})
        txn["stock"].insert_one({"_id": 2, "place": "A"})
        return await txn["stock"].get(2)

    async with run_servers(ScriptedServer(respond)) as urls, AsyncClient(urls) as client:
        assert await client["shop"].transaction(move) == {"_id": 2}


@pytest.mark.parametrize(("index", "checks"), [("7:991", 0), ("7:991,9:12", 1)])
async def test_a_single_read_is_checked_if_it_spans_several_snapshots(index: str, checks: int) -> None:
    async def count(txn: AsyncTransaction) -> int:
        return await txn["stock"].count_documents({})

    async def respond(request: Received, writer: asyncio.StreamWriter) -> None:
        done = request.path.endswith("/txn")
        writer.write(DONE if done else http_response(200, b'{"count":5}', fields=f"Raftdoc-Index: {index}\r\n"))

    shop = ScriptedCommitNode()
    shop.server = ScriptedServer(respond)
    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        assert await client["shop"].transaction(count) == 5
    assert len(shop.commit_requests) == checks


async def test_a_missing_collection_is_checked_like_an_empty_one() -> None:
    """Otherwise two transactions could both find the room free, and both book it."""

    async def respond(request: Received, writer: asyncio.StreamWriter) -> None:
        missing = problem_response(404, "collection_not_found", fields="Raftdoc-Index: 7:991\r\n")
        writer.write(DONE if request.path.endswith("/txn") else missing)

    async def book(txn: AsyncTransaction) -> None:
        with suppress(errors.NotFound):
            assert not await txn["orders"].count_documents({"room": 1})
        txn["orders"].put("ada", {"room": 1})

    async with run_servers(server := ScriptedServer(respond)) as urls, AsyncClient(urls) as client:
        await client["shop"].transaction(book)
    sent = json.loads(server.received[-1].body)
    assert sent["checks"] == [{"collection": "orders", "filter": {"room": 1}, "since": "7:991"}]


async def test_a_read_that_fails_because_of_a_pending_write_is_not_checked() -> None:
    """In a sharded database, the error names only some of the groups that a check of the query needs.

    Such a check could never pass.
    """

    async def respond(request: Received, writer: asyncio.StreamWriter) -> None:
        missing = problem_response(404, "document_not_found", fields="Raftdoc-Index: 7:991\r\n")
        writer.write(DONE if request.path.endswith("/txn") else missing)

    async def delete_then_count(txn: AsyncTransaction) -> int:
        await txn["stock"].get("ink")
        txn["stock"].delete_one({"_id": "ink"})
        return await txn["orders"].count_documents({})

    async with run_servers(server := ScriptedServer(respond)) as urls, AsyncClient(urls) as client:
        with pytest.raises(errors.NotFound):
            await client["shop"].transaction(delete_then_count)
    assert json.loads(server.received[-1].body)["checks"] == [{"collection": "stock", "id": "ink", "absent": True}]


@pytest.mark.parametrize(("status", "code"), [(404, "document_not_found"), (409, "duplicate_key")])
async def test_a_run_is_not_committed_if_a_pending_write_made_a_read_fail(status: int, code: str) -> None:
    """The write may succeed at commit time, and no check covers what the function concluded from the error."""
    body = {"status": status, "code": code, "outcome": "not_applied", "errors": [{"pointer": "/pending/0"}]}
    refusal = http_response(status, json.dumps(body).encode(), media="application/problem+json")

    async def respond(request: Received, writer: asyncio.StreamWriter) -> None:
        writer.write(DONE if request.path.endswith("/txn") else refusal)

    async def swallow_read_error(txn: AsyncTransaction) -> None:
        txn["stock"].update_one({"_id": "ink"}, {"$set": {"sku": 1}})
        try:
            count = await txn["orders"].count_documents({})
        except errors.RaftdocError:
            count = 0
        txn["totals"].put("orders", {"count": count})

    async with run_servers(server := ScriptedServer(respond)) as urls, AsyncClient(urls) as client:
        with pytest.raises(errors.RaftdocError) as raised:
            await client["shop"].transaction(swallow_read_error)
    assert raised.value.code == code
    assert not any(request.path.endswith("/txn") for request in server.received)


async def test_a_writing_pipeline_is_rejected_in_a_transaction() -> None:
    async def aggregate_with_out(txn: AsyncTransaction) -> None:
        await txn["stock"].aggregate([{"$out": "report"}])

    async with run_servers(ScriptedCommitNode().server) as urls, AsyncClient(urls) as client:
        with pytest.raises(errors.InvalidUse, match=r"cannot write by \$out"):
            await client["shop"].transaction(aggregate_with_out)


async def test_a_write_after_the_transaction_has_ended_is_rejected() -> None:
    ended: list[AsyncTransaction] = []

    async def leak_transaction(txn: AsyncTransaction) -> None:
        await take_stock(txn)
        ended.append(txn)

    async with run_servers(ScriptedCommitNode(DONE).server) as urls, AsyncClient(urls) as client:
        await client["shop"].transaction(leak_transaction)
    with pytest.raises(errors.InvalidUse, match="the transaction has ended"):
        ended[0]["orders"].insert_one({"sku": "ink"})


async def test_each_reread_of_a_cursor_sees_earlier_writes_and_is_checked() -> None:
    async def respond(request: Received, writer: asyncio.StreamWriter) -> None:
        index = f"Raftdoc-Index: 1:{len(server.received)}\r\n"
        writer.write(DONE if request.path.endswith("/txn") else http_response(200, b'{"documents":[]}', fields=index))

    async def read_cursor_repeatedly(txn: AsyncTransaction) -> None:
        cursor = txn["stock"].find({"qty": 1})
        for read in (cursor.explain, cursor.first, cursor.first, cursor.limit(2).to_list, cursor.to_list):
            await read()
            txn["stock"].update_one({"_id": "ink"}, {"$inc": {"qty": -1}})

    server = ScriptedServer(respond)
    async with run_servers(server) as urls, AsyncClient(urls) as client:
        await client["shop"].transaction(read_cursor_repeatedly)
    *reads, commit = [json.loads(request.body) for request in server.received]
    assert [len(read.get("pending", ())) for read in reads] == [0, 1, 2, 3, 4]
    assert {"collection": "stock", "filter": {"_id": {"$in": ["ink"]}}, "since": "1:2"} in commit["checks"]


async def test_reading_a_cursor_after_the_transaction_has_ended_is_rejected() -> None:
    async def return_cursor(txn: AsyncTransaction) -> AsyncCursor[Document]:
        await take_stock(txn)
        return txn["stock"].find()

    shop = ScriptedCommitNode(DONE)
    async with run_servers(shop.server) as urls, AsyncClient(urls) as client:
        cursor = await client["shop"].transaction(return_cursor)
        with pytest.raises(errors.InvalidUse, match="the transaction has ended"):
            await cursor.to_list()
    assert shop.server.received[-1] is shop.commit_requests[0]


async def test_a_write_without_a_document_id_is_rejected_immediately() -> None:
    async def update_without_id(txn: AsyncTransaction) -> None:
        txn["stock"].update_one({"qty": 1}, {"$inc": {"qty": -3}})

    async with run_servers(ScriptedCommitNode().server) as urls, AsyncClient(urls) as client:
        with pytest.raises(errors.InvalidUse, match="must name its document"):
            await client["shop"].transaction(update_without_id)


@pytest.mark.processes
def test_reads_see_what_was_written_before_in_the_same_transaction(raftdoc_database: Database) -> None:
    stock = raftdoc_database["stock"]
    stock.put("ink", {"qty": 5})
    stock.put("pen", {"qty": 1})

    def buy(txn: Transaction) -> Any:
        docs = txn["stock"]
        docs.update_one({"_id": "ink"}, {"$inc": {"qty": -3}})
        docs.insert_one({"_id": "nib", "qty": 2})
        ink, nib = docs.get("ink"), docs.get("nib")
        found = docs.find({"qty": 2}, sort={"_id": 1}).to_list()
        return ink, nib, found, docs.count_documents(), docs.distinct("qty"), stock.get("nib")

    ink, nib = {"_id": "ink", "qty": 2}, {"_id": "nib", "qty": 2}
    assert raftdoc_database.transaction(buy) == (ink, nib, [ink, nib], 3, [1, 2], None)
    assert (stock.get("ink"), stock.get("nib")) == (ink, nib)


@pytest.mark.processes
def test_a_concurrent_insert_that_matches_a_query_reruns_the_transaction(raftdoc_database: Database) -> None:
    orders = raftdoc_database["orders"]
    orders.put("other", {"customer": "bob"})
    counted = []

    def count_orders(txn: Transaction) -> None:
        counted.append(txn["orders"].count_documents({"customer": "ada"}))
        if len(counted) in (1, 3):
            orders.insert_one({"customer": "ada" if len(counted) == 1 else "bob"})
        txn["totals"].put("ada", {"orders": counted[-1]})

    raftdoc_database.transaction(count_orders)
    assert counted == [0, 1]
    raftdoc_database.transaction(count_orders)
    assert counted == [0, 1, 1]
    assert raftdoc_database["totals"].get("ada") == {"_id": "ada", "orders": 1}


@pytest.mark.parametrize("is_caught", [False, True])
async def test_a_function_is_not_rerun_after_an_administrator_cancels_its_read(is_caught: bool) -> None:
    shop, run_count = ScriptedCommitNode(CONFLICT, DONE), 0

    async def respond(request: Received, writer: asyncio.StreamWriter) -> None:
        if request.path.endswith("/aggregate"):
            writer.write(problem_response(409, "cancelled"))
        else:
            await shop.respond(request, writer)

    async def run_report(txn: AsyncTransaction) -> None:
        nonlocal run_count
        run_count += 1
        await take_stock(txn)
        with suppress(errors.Conflict) if is_caught else nullcontext():
            await txn["orders"].aggregate([])

    async with run_servers(ScriptedServer(respond)) as urls, AsyncClient(urls) as client:
        with pytest.raises(errors.Conflict) as caught:
            await client["shop"].transaction(run_report)
    assert (caught.value.code, run_count, shop.commits) == ("cancelled", 1, [CONFLICT, DONE])


MOMENT = datetime(2026, 3, 4, 5, 6, 7, 891234, UTC)


@pytest.mark.parametrize("typed", [False, True])
def test_a_replayed_result_equals_the_first_one(raftdoc_database: Database, typed: bool) -> None:
    def write_and_return(txn: Transaction) -> object:
        txn["runs"].insert_one({})
        return result

    result = (1, {"at": [MOMENT, MOMENT.date()], "0": (UUID(int=7), ())}, Decimal("1.50"), b"x", -math.inf, 2.5)
    keyed = raftdoc_database.with_options(idempotency_key="k", typed=typed)
    assert [keyed.transaction(write_and_return) for _ in range(2)] == [result, result]
    assert raftdoc_database["runs"].count_documents({}) == 1


def test_a_result_that_cannot_be_replayed_is_rejected_before_the_commit(raftdoc_database: Database) -> None:
    def write_and_return(txn: Transaction) -> object:
        txn["runs"].insert_one({})
        return make_dataclass("Receipt", [("total", int)])(5)

    with pytest.raises(errors.InvalidUse, match="a repeated call could not return"):
        raftdoc_database.with_options(idempotency_key="k").transaction(write_and_return)
    assert raftdoc_database.with_options(missing_is_empty=True)["runs"].count_documents({}) == 0
