"""An index is in effect by the time `create_index` returns."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from typing import Any

import pytest

from raftdoc.client import errors
from raftdoc.client.blocking import Database
from raftdoc.client.client import AsyncClient
from tests.client.scripted import Received, ScriptedServer, http_response, problem_response, run_servers


async def run_create_index(answers: Sequence[bytes], **options: Any) -> tuple[str, list[str]]:
    """Run `create_index` against the given responses. Return its result and the HTTP methods it used."""
    left = list(answers)

    async def act(request: Received, writer: asyncio.StreamWriter) -> None:
        writer.write(left.pop(0))

    server = ScriptedServer(act)
    async with run_servers(server) as urls, AsyncClient(urls) as client:
        name = await client.database("d").collection("c").create_index("a", **options)
    assert left == []
    return name, [request.method for request in server.received]


def index_response(state: str, failure: str | None = None) -> bytes:
    return http_response(200, json.dumps({"name": "a_1", "state": state, "failure": failure}).encode())


async def test_create_index_polls_until_index_is_ready() -> None:
    assert await run_create_index([index_response("ready")]) == ("a_1", ["POST"])
    elsewhere = problem_response(503, "no_leader", retryable=True)
    assert await run_create_index(
        [index_response("building"), index_response("building"), elsewhere, index_response("ready")]
    ) == (
        "a_1",
        ["POST", "GET", "GET", "GET"],
    )
    assert await run_create_index([index_response("building")], wait=False) == ("a_1", ["POST"])


async def test_create_index_raises_the_build_failure() -> None:
    with pytest.raises(errors.IndexNotReady, match="belongs to document 7") as caught:
        await run_create_index([index_response("building"), index_response("failed", "the key belongs to document 7")])
    assert (caught.value.code, caught.value.outcome, caught.value.retryable) == ("index_failed", "applied", False)
    assert caught.value.index["state"] == "failed"


async def test_create_index_stops_waiting_after_wait_timeout() -> None:
    with pytest.raises(errors.IndexNotReady, match="continues") as caught:
        await run_create_index([index_response("building")], wait_timeout_s=0)
    assert (caught.value.code, caught.value.outcome, caught.value.retryable) == ("index_building", "applied", True)


@pytest.mark.parametrize("wrong", [None, "60"])
async def test_invalid_wait_timeout_is_rejected_before_index_is_created(wrong: Any) -> None:
    with pytest.raises(errors.InvalidUse, match="wait_timeout_s must be"):
        await run_create_index([index_response("ready")], wait_timeout_s=wrong)


async def test_create_index_raises_if_index_is_dropped_while_building() -> None:
    with pytest.raises(errors.IndexNotReady, match="dropped"):
        await run_create_index([index_response("building"), problem_response(404, "index_not_found")])


@pytest.mark.processes
def test_unique_index_is_enforced_once_create_index_returns(raftdoc_database: Database) -> None:
    docs = raftdoc_database.collection("c")
    docs.insert_many([{"mail": f"u{n}"} for n in range(2000)])
    docs.create_index("mail", unique=True)
    with pytest.raises(errors.DuplicateKey):
        docs.insert_one({"mail": "u5"})
    docs.drop_index("mail_1")
    docs.insert_one({"mail": "u5"})
    with pytest.raises(errors.IndexNotReady, match="u5"):
        docs.create_index("mail", unique=True)


@pytest.mark.processes
def test_conflict_names_the_collection_the_index_and_what_differs(raftdoc_database: Database) -> None:
    users = raftdoc_database["users"]
    users.create_indexes([{"fields": "email"}, {"fields": {"title": "text"}}])
    for options, message in [
        ({"fields": "email", "unique": True}, "email_1 .*unique is not set, but the request has true. Use change_"),
        ({"fields": "email", "hidden": True}, "email_1 .*hidden is not set"),
        ({"fields": {"body": "text"}}, "only one text index, and this one has title_text"),
        ({"fields": "email", "name": "e2"}, "e2 exists under the name email_1"),
        ({"fields": "age", "name": "email_1"}, 'fields is {"email":1}, but the request has {"age":1}. Drop it'),
    ]:
        for create in (users.create_index, lambda **options: users.create_indexes([options])):
            with pytest.raises(errors.Conflict, match=f"in the collection users, .*{message}"):
                create(**options)


async def test_create_index_accepts_an_index_that_becomes_unique_while_it_waits() -> None:
    unique = http_response(200, b'{"name":"a_1","unique":true,"state":"ready"}')
    assert await run_create_index([index_response("building"), unique]) == ("a_1", ["POST", "GET"])


async def test_create_index_raises_if_a_different_index_takes_its_name() -> None:
    wanted = http_response(201, b'{"name":"a_1","unique":true,"state":"building"}')
    other = http_response(200, b'{"name":"a_1","unique":false,"state":"ready"}')
    with pytest.raises(errors.IndexNotReady, match="another index"):
        await run_create_index([wanted, other], unique=True)


async def test_create_index_never_polls_with_stale_reads() -> None:
    async def act(request: Received, writer: asyncio.StreamWriter) -> None:
        is_stale = "stale" in request.fields.values()
        writer.write(index_response("building" if request.method == "POST" else "ready" if is_stale else "failed"))

    async with run_servers(ScriptedServer(act)) as urls, AsyncClient(urls) as client:
        with pytest.raises(errors.IndexNotReady, match="cannot be built"):
            await client["d"]["c"].with_options(consistency="stale", max_staleness_ms=5000).create_index("a")
