"""A `$merge` with `on` fields must not report a duplicate key for the document that it should merge into."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.outputs.progress import OutputProgress
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.store import find_first_page
from raftdoc.errors import DuplicateKey, InvalidQuery
from tests.database.world import InProcessCluster
from tests.database.writing_outputs import write

ADD = [{"$set": {"n": {"$add": ["$n", "$$new.n"]}}}]
ADA = {"mail": "ada@example.org", "user": {"name": "ada"}, "n": 1}


def merge(on: str) -> dict[str, Any]:
    return {"$merge": {"into": "visits", "on": on, "whenMatched": ADD}}


@pytest_asyncio.fixture(params=[1, 2])
async def world(request: pytest.FixtureRequest) -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(3) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", {"parts": request.param})
        await database.create_collection(world.request(), "shop", "visits", {"whole": request.param > 1})
        for field in ("mail", "user.name"):
            await database.create_index(world.request(), "shop", "visits", {"unique": True, "fields": {field: 1}})
        yield world


async def put(world: InProcessCluster, document: dict[str, Any]) -> None:
    text = orjson.dumps({"_id": "a", **document})
    await world.database("n1").put_document(
        world.request(), "shop", "visits", "a", text, if_match=None, if_none_match=False
    )


async def read_n_values(world: InProcessCluster) -> list[int]:
    documents, _ = await find_first_page(world.database("n1"), world.request(), "shop", "visits", {})
    return [document["n"] for document in documents]


@pytest.mark.parametrize("on", ["mail", "user.name"])
async def test_concurrent_merges_combine_whichever_unique_index_detects_the_conflict(
    world: InProcessCluster, on: str
) -> None:
    documents = [{"mail": name, "user": {"name": name}, "n": 1} for name in "abc"]
    await asyncio.gather(
        *[
            write(world, merge(on), [{"_id": f"{key}{each['mail']}", **each} for each in documents], key=key)
            for key in "xy"
        ]
    )
    assert await read_n_values(world) == [2, 2, 2]


@pytest.mark.parametrize("on", ["mail", "user.name"])
@pytest.mark.parametrize("id", ["a", "b"])
async def test_merge_succeeds_while_the_matching_document_repeatedly_appears_and_vanishes(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, on: str, id: str
) -> None:
    commit, rivals = OutputProgress.commit_step, [ADA] * 3

    async def commit_with_rival(*arguments: Any) -> bool:
        if not rivals:
            return await commit(*arguments)
        await put(world, rivals.pop())
        try:
            return await commit(*arguments)
        finally:
            await world.database("n1").change_documents(
                world.request(), "shop", "visits", UpdateSpec(filter={}, is_delete=True)
            )

    monkeypatch.setattr(OutputProgress, "commit_step", commit_with_rival)
    await write(world, merge(on), [{"_id": id, **ADA, "n": 7}])
    assert await read_n_values(world) == [7]


@pytest.mark.parametrize(
    "documents",
    [
        [{"_id": "a", "mail": "b", "user": {"name": "b"}}],
        [ADA | {"user": {"name": "b"}}, {"mail": "c", "user": {"name": "c"}}],
        [{"mail": "b", "user": {"name": name}} for name in "bc"],
    ],
    ids=["id", "stored value", "value twice"],
)
async def test_merge_with_a_real_duplicate_raises_duplicate_key(
    world: InProcessCluster, documents: list[dict[str, Any]]
) -> None:
    await put(world, ADA)
    with pytest.raises(DuplicateKey):
        await write(world, merge("user.name"), documents)
    assert await read_n_values(world) == [1]


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("on", ["mail", "user.name"])
@pytest.mark.parametrize("id", ["a", "b"])
async def test_merge_succeeds_if_the_match_exists_during_every_insert_but_no_search(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, on: str, id: str
) -> None:
    database, rivals = world.database("n1"), [ADA] * 6
    commit, run_query = database.commit_transaction, database.run_query

    async def run_with_rival(insert: Any, *arguments: Any, **options: Any) -> Any:
        if not rivals:
            return await insert(*arguments, **options)
        await put(world, rivals.pop())
        try:
            return await insert(*arguments, **options)
        finally:
            await database.change_documents(world.request(), "shop", "visits", UpdateSpec(filter={}, is_delete=True))

    async def read(*arguments: Any, **options: Any) -> Any:
        run = run_query if arguments[-1].value.pending is None else partial(run_with_rival, run_query)
        return await run(*arguments, **options)

    monkeypatch.setattr(database, "commit_transaction", partial(run_with_rival, commit))
    monkeypatch.setattr(database, "run_query", read)
    await write(world, merge(on), [{"_id": id, **ADA, "n": 7}])
    assert await read_n_values(world) == [7]


@pytest.mark.parametrize("on", [["at.0"], ["at.2.0"], ["at.0", "at.1"]])
@pytest.mark.parametrize("missing", ["discard", "fail", "insert"])
async def test_merge_matches_on_an_array_position(world: InProcessCluster, on: list[str], missing: str) -> None:
    index, document = {"unique": True, "fields": dict.fromkeys(on, 1)}, ADA | {"at": [5, 6, [7]]}
    await world.database("n1").create_index(world.request(), "shop", "visits", index)
    await put(world, document)
    await write(world, {"$merge": {"into": "visits", "on": on, "whenNotMatched": missing}}, [document | {"n": 7}])
    assert await read_n_values(world) == [7]


@pytest.mark.parametrize("on", [["user", "user.name"], ["user.name", "user"]])
async def test_merge_matches_on_both_a_field_and_its_subfield(world: InProcessCluster, on: list[str]) -> None:
    index = {"unique": True, "fields": dict.fromkeys(on, 1)}
    await world.database("n1").create_index(world.request(), "shop", "visits", index)
    await put(world, ADA)
    await write(world, {"$merge": {"into": "visits", "on": on}}, [ADA | {"n": 7}])
    assert await read_n_values(world) == [7]


@pytest.mark.parametrize(
    ("on", "at", "reason"),
    [
        ("at", [5], "with an array"),
        ("at.x", [{"x": 5}, {"x": 6}], "with an array"),
        ("at.0.x", [{"x": 5}], "with an array"),
        ("at", None, "without a value"),
        ("at.x", [{}, {}], "without a value"),
    ],
)
async def test_merge_rejects_an_array_or_missing_on_value_with_the_reason(
    world: InProcessCluster, on: str, at: Any, reason: str
) -> None:
    await world.database("n1").create_index(world.request(), "shop", "visits", {"unique": True, "fields": {on: 1}})
    with pytest.raises(InvalidQuery, match=reason):
        await write(world, merge(on), [ADA | {"at": at}])


@pytest.mark.extended
@pytest.mark.parametrize("mail", [{"$regularExpression": {"pattern": "^a", "options": ""}}, {"$gt": ""}])
async def test_merge_on_value_that_looks_like_an_operator_is_matched_literally(
    world: InProcessCluster, mail: dict[str, Any]
) -> None:
    database = world.database("n1")
    for id, value in enumerate(("ada", "adam", "al", mail, "zoe")):
        text = orjson.dumps({"_id": id, "mail": value, "user": {"name": id}, "n": 1})
        await database.put_document(world.request(), "shop", "visits", id, text, if_match=None, if_none_match=False)
    stage = {"$merge": merge("mail")["$merge"] | {"whenNotMatched": "discard"}}
    await write(world, stage, [{"mail": mail, "n": 1}, {"mail": "zoe", "n": 1}])
    assert await read_n_values(world) == [1, 1, 1, 2, 2]
