"""Applying an ordinary write does not decode a large document, and requests get extra time for large documents."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.statements.results import FilterUpdateResult
from raftdoc.document import pieces
from raftdoc.errors import QueryOverBudget, Resharded
from raftdoc.limits import FILTER_TESTS_MAX, MIB, NS_PER_S
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.spec_size import SHORT_QUERY_LIMITS
from raftdoc.routing.placement import PlacementResolver
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.routing.router import Router
from tests.database.world import InProcessCluster

FILLER = "x" * (MIB + 1)
DOCUMENT = {"_id": "a", "inner": {"k": 0}, "k": 1, "filler": FILLER, "n": 0}


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(1) as world:
        await world.create("shop")
        await world.database("n1").create_document(world.request(), "shop", "c", "a", orjson.dumps(DOCUMENT))
        yield world


@pytest.fixture
def decoded(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The sizes of the large JSON documents that were decoded in full."""
    lengths, decode = [], pieces.decode_in_chunks

    def record_decode(text: bytes) -> Any:
        lengths.append(len(text))
        return decode(text)

    monkeypatch.setattr(pieces, "decode_in_chunks", record_decode)
    return lengths


async def change(world: InProcessCluster, request: Request | None = None, **wanted: Any) -> FilterUpdateResult:
    request = request or world.request(timeout_ms=60_000)
    return await world.database("n1").change_documents(request, "shop", "c", UpdateSpec(**wanted))


async def stored_documents(world: InProcessCluster) -> list[Any]:
    page = await world.database("n1").list_documents(world.request(), "shop", "c", after=None, limit=9)
    return [orjson.loads(document.body) for document in page.documents]


async def test_concurrent_updates_decode_a_large_document_once_each(
    world: InProcessCluster, decoded: list[int]
) -> None:
    await asyncio.gather(*[change(world, filter={"_id": "a"}, update={"$inc": {"n": 1}}) for _ in range(5)])
    assert (await stored_documents(world), len(decoded)) == ([{**DOCUMENT, "n": 5}], 5)


async def test_guards_replacements_and_deletions_decode_no_large_document(
    world: InProcessCluster, decoded: list[int]
) -> None:
    assert not (await change(world, filter={"_id": "a", "k": 0}, update={"$inc": {"n": 1}})).matched
    assert not (await change(world, filter={"_id": "a", "k": 0}, is_delete=True)).matched
    for modified in (1, 0):
        changed = await change(world, filter={"_id": "a"}, update={"other": FILLER})
        assert (changed.matched, changed.modified) == (1, modified)
    assert (await change(world, filter={"_id": "b"}, update={"other": FILLER}, upsert=True)).upserted_id == "b"
    assert (await change(world, filter={"_id": "b"}, is_delete=True)).matched
    assert (await stored_documents(world), decoded) == ([{"_id": "a", "other": FILLER}], [])


def test_a_filters_work_budget_is_based_on_the_whole_document_size() -> None:
    count = 200
    filter_ = parse_filter({"$or": [{"a": {"$lt": -number}} for number in range(count)]}, limits=SHORT_QUERY_LIMITS)
    part = {"a": [1] * (FILTER_TESTS_MAX // count + 100)}
    with pytest.raises(QueryOverBudget):
        filter_.matches(part)
    assert not filter_.matches_json(orjson.dumps({**part, "filler": FILLER * 2}))


async def test_only_a_default_timeout_grows_with_the_document(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    start_write, deadlines = Router.start_write, []

    def record_deadline(router: Router, group: Any, command: bytes, deadline_ns: int, **options: Any) -> Any:
        deadlines.append(deadline_ns)
        return start_write(router, group, command, deadline_ns, **options)

    monkeypatch.setattr(Router, "start_write", record_deadline)
    for has_room in (False, True):
        request = world.request(timeout_ms=60_000)
        deadline_ns = request.deadline_ns
        request = request._replace(deadline_max_ns=deadline_ns + 100 * NS_PER_S * has_room)
        await change(world, request, filter={"_id": "a"}, update={"$inc": {"n": 1}})
        assert deadlines.pop() == deadline_ns + NS_PER_S * has_room


@pytest.mark.parametrize("wanted", [{"filter": {"_id": "a"}}, {"filter": {"k": 1}}, {"filter": {}, "multi": True}])
async def test_an_extended_timeout_also_covers_the_wait_for_a_split(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, wanted: dict[str, Any]
) -> None:
    deadlines = []

    def reject_write(*_: object, **__: object) -> None:
        raise Resharded

    async def record_deadline(_: object, database: str, known: object, deadline_ns: int) -> None:
        deadlines.append(deadline_ns)
        monkeypatch.undo()

    monkeypatch.setattr(Router, "start_write", reject_write)
    monkeypatch.setattr(PlacementResolver, "wait_for_split_record", record_deadline)
    request = world.request(timeout_ms=60_000)
    request = request._replace(deadline_max_ns=request.deadline_ns + 100 * NS_PER_S)
    assert (await change(world, request, update={"$inc": {"n": 1}}, **wanted)).modified == 1
    assert deadlines == [request.deadline_ns + NS_PER_S]


def test_a_timeout_is_extended_only_for_the_largest_size_and_up_to_its_limit() -> None:
    request, deadlines = Request(0, RequestReport(), deadline_max_ns=10 * NS_PER_S), []
    for byte_count in (MIB - 1, 3 * MIB, 2 * MIB, 4 * MIB, 30 * MIB):
        request = request.extended_for_size(byte_count)
        deadlines.append(request.deadline_ns // NS_PER_S)
    assert deadlines == [0, 3, 3, 4, 10]
