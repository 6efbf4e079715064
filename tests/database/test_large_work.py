"""The event loop never parses a large document or reads a long command. With many clients, heartbeats would stop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.access.caller import Caller, Identity
from raftdoc.access.grants import Grant, Verb
from raftdoc.access.rights import Rights
from raftdoc.database.changes.batches import FeedBatch
from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.changes.token import encode_token
from raftdoc.database.shards.queries import CHUNK_ON_LOOP_BYTES_MAX
from raftdoc.database.statements.commits import TransactionCheck
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.document import id_key
from raftdoc.errors import TransactionConflict
from raftdoc.limits import MIB
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES
from raftdoc.query.reads.answers import make_aggregate_work, make_get_many_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_aggregate, parse_get_many
from raftdoc.routing.requests import Request
from raftdoc.statemachine.changes import log as changes
from raftdoc.statemachine.documents.update_steps import ReturnDocument
from raftdoc.statemachine.transactions.handlers import CheckKind
from tests.database.world import InProcessCluster
from tests.database.writing_outputs import write

pytestmark = pytest.mark.real_time

LARGE = {"_id": "a", "of": "bob", "text": "x" * LARGE_DOCUMENT_BYTES}
TEXT = orjson.dumps(LARGE)
OF_BOB = FeedScope(FeedScopeParameters("c", {"of": "bob"}))


@pytest_asyncio.fixture
async def world(request: pytest.FixtureRequest) -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(1) as world:
        await world.database("n1").create_database(world.request(), "shop", getattr(request, "param", {}))
        await world.database("n1").create_documents(world.request(), "shop", "c", [("a", TEXT)], atomic=False)
        yield world


@pytest.fixture
def places(world: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The set of places ("loop" or "thread") in which large documents were parsed."""
    places: set[str] = set()
    loop_thread, loads = threading.get_ident(), orjson.loads

    def record_parse_thread(text: bytes) -> Any:
        if len(text) > LARGE_DOCUMENT_BYTES:
            places.add("loop" if threading.get_ident() == loop_thread else "thread")
        return loads(text)

    monkeypatch.setattr(orjson, "loads", record_parse_thread)
    return places


def request_as_user(world: InProcessCluster, name: str) -> Request:
    rights = Rights(name, [Grant("shop", "c", {Verb.READ: {"of": name}, Verb.WRITE: {"of": name}})])
    return world.request()._replace(caller=Caller(Identity(name, "password"), rights, 0))


async def start_waiting_feed(world: InProcessCluster) -> asyncio.Future[FeedBatch]:
    database = world.database("n1")
    told = await database.follow_feed(world.request(), "shop", OF_BOB, "now", wait_ms=0)
    token = encode_token(told.epoch, OF_BOB.name, told.batch.reached)
    feed = asyncio.ensure_future(database.follow_feed(world.request(), "shop", OF_BOB, token, wait_ms=5000))
    await world.wait_until(
        "the feed waits", lambda: any(tail._audience for tail in database.components.feeds._tails.values())
    )
    return feed


async def test_a_row_filter_on_a_large_document_is_evaluated_in_a_thread(
    world: InProcessCluster, places: set[str]
) -> None:
    database: Any = world.database("n1")
    asked = PreparedRead.from_request(parse_get_many({"ids": ["a"]}), make_get_many_work)
    for name, seen in (("bob", [TEXT]), ("ada", [])):
        found = await database.get_document(request_as_user(world, name), "shop", "c", "a")
        many = await database.run_query(request_as_user(world, name), "shop", "c", asked, max_time_ms=None)
        assert ([] if found is None else [found.body]) == many.documents == seen
    absent = TransactionCheck("c", "a", (CheckKind.REVISION, id_key("a"), 0))
    with pytest.raises(TransactionConflict):
        await database.commit_transaction(request_as_user(world, "bob"), "shop", [absent], [], bytes_max=MIB)
    assert places == {"thread"}


async def test_get_many_projects_a_large_document_in_a_thread(world: InProcessCluster, places: set[str]) -> None:
    # A computed field needs the whole document.
    body = {"ids": ["a"], "projection": {"_id": 1, "copy": "$missing"}}
    asked = PreparedRead.from_request(parse_get_many(body), make_get_many_work)
    many = await world.database("n1").run_query(world.request(), "shop", "c", asked, max_time_ms=None)
    assert (many.documents, places) == ([b'{"_id":"a"}'], {"thread"})


@pytest.mark.parametrize("world", [{}, {"parts": 2}], indirect=True, ids=["whole", "parts"])
async def test_a_large_find_and_modify_result_is_built_in_a_thread(world: InProcessCluster, places: set[str]) -> None:
    wanted = UpdateSpec(filter={"of": "bob"}, is_delete=True, projection={"other": 0}, answer=ReturnDocument.BEFORE)
    changed = await world.database("n1").change_documents(world.request(), "shop", "c", wanted)
    assert (changed.document, places) == (TEXT, {"thread"})


@pytest.mark.parametrize("world", [{"parts": 2}], indirect=True)
async def test_a_large_row_from_a_shard_is_processed_in_a_thread(world: InProcessCluster, places: set[str]) -> None:
    database, text = world.database("n1"), orjson.dumps({"_id": "b", "text": "x" * CHUNK_ON_LOOP_BYTES_MAX})
    await database.create_documents(world.request(), "shop", "c", [("b", text)], atomic=False)
    asked = PreparedRead.from_request(
        parse_aggregate({"pipeline": [{"$skip": 1}, {"$match": {"of": None}}]}), make_aggregate_work
    )
    answer = await database.run_query(world.request(), "shop", "c", asked, max_time_ms=None)
    assert (answer.documents, places) == ([text], {"thread"})


async def test_a_large_document_is_merged_in_a_thread(world: InProcessCluster, places: set[str]) -> None:
    await write(world, {"$merge": "c"}, [{**LARGE, "n": 1}])
    assert places == {"thread"}


async def test_waiting_feeds_filter_a_large_deleted_document_in_a_thread(
    world: InProcessCluster, places: set[str]
) -> None:
    feed = await start_waiting_feed(world)
    await world.database("n1").delete_document(world.request(), "shop", "c", "a", if_match=None)
    assert [event.operation for event in (await feed).batch.events] == ["delete"]
    assert places == {"thread"}


async def test_the_event_loop_decodes_only_the_first_changes_of_a_long_command(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    feed, count, decode = await start_waiting_feed(world), 1000, changes.decode_change
    threads: list[int] = []

    def record_decode_thread(position: int, value: bytes) -> Any:
        threads.append(threading.get_ident())
        return decode(position, value)

    monkeypatch.setattr(changes, "decode_change", record_decode_thread)
    items = [(number, orjson.dumps({"_id": number, "of": "bob"})) for number in range(count)]
    await world.database("n1").create_documents(world.request(), "shop", "c", items, atomic=True)
    told = [(int(event.id), event.transaction) for event in (await feed).batch.events]
    assert told == [(number, count) for number in range(count)]
    assert threads.count(threading.get_ident()) < count // 2


async def test_the_event_loop_filters_only_some_of_many_documents_inline(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    database: Any = world.database("n1")
    text, loads = orjson.dumps({"_id": "b", "of": "bob", "text": "x" * (LARGE_DOCUMENT_BYTES - 100)}), orjson.loads
    await database.create_documents(world.request(), "shop", "c", [("b", text)], atomic=False)
    threads: list[int] = []

    def record_parse_thread(parsed: bytes) -> Any:
        if parsed == text:
            threads.append(threading.get_ident())
        return loads(parsed)

    monkeypatch.setattr(orjson, "loads", record_parse_thread)
    for _ in range(2):
        threads.clear()
        gets = [database.get_document(request_as_user(world, name), "shop", "c", "b") for name in ["bob", "ada"] * 32]
        assert [found and found.body for found in await asyncio.gather(*gets)] == [text, None] * 32
        assert 0 < threads.count(threading.get_ident()) < 32


async def test_large_file_metadata_is_parsed_in_a_thread(world: InProcessCluster, places: set[str]) -> None:
    database = world.database("n1")
    file = {**LARGE, "filename": "a", "length": 0, "chunkSize": 1, "uploadDate": {"$date": "2020-01-01T00:00:00Z"}}
    await database.create_documents(world.request(), "shop", "fs.files", [("a", orjson.dumps(file))], atomic=False)
    listed = await database.files.list(world.request(), "shop", limit=10)
    assert listed.files == [await database.files.get(world.request(), "shop", "a")]
    assert places == {"thread"}
