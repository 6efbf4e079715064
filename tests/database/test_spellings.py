"""A read gives the same result however it is spelt, and costs about the same number of calls."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random
from typing import Any

import pytest

from raftdoc.query.filters.spellings import SpellingGroup
from tests.database.test_call_budgets import Clients, count_calls_by_module, loaded_clients
from tests.query.test_normal_filters import respell
from tests.support.long import scale_example_count

Body = dict[str, Any]
CALLS_FACTOR_MAX = 1.8
"""How many times the calls of its cheapest spelling a request may cost. The longest is a pipeline with `$expr`."""
INDEXES = [{"shop": 1, "item": 1, "stock": 1}, {"code": 1}, {"day": -1}]


def document_of(number: int) -> Body:
    fields = {"shop": number % 5, "item": number // 5, "code": f"c{number}", "day": number % 30}
    return {"_id": number, **fields, "stock": number % 3, "tags": ["a", f"t{number % 4}"]}


def draw_filter(shape: int, random: Random) -> Body:
    """Return a filter that an index serves. `shape` decides its fields and operators, and `random` its values."""
    choices, document = Random(shape), document_of(random.randrange(200))
    names = choices.choice([["_id", "stock"], ["code"], ["shop", "item"], ["shop", "item", "stock"], ["day"]])
    others = [{}, {"deleted": {"$ne": True}}, {"tags": "a"}, {"deleted": None}, {"tags": {"$in": ["a", "b"]}}]
    return {name: document[name] for name in names} | choices.choice(others)


def as_expression(filter: Body) -> Body:
    names = [name for name in filter if name not in ("deleted", "tags")]
    equalities = [{"$eq": [f"${name}", {"$literal": filter[name]}]} for name in names]
    return {"$expr": {"$and": equalities}} | {name: filter[name] for name in filter if name not in names}


def spell_read(shape: int, filter: Body) -> Iterator[Body]:
    """Yield commands with the same result."""
    choices = Random(shape)
    sort, projection = choices.choice([None, {"stock": -1}]), choices.choice([None, {"code": 1, "_id": 0}])
    for each in filter, respell(filter, choices), as_expression(filter):
        options = {name: value for name, value in (("sort", sort), ("projection", projection)) if value}
        yield {"find": "stock", "filter": each, "limit": 3, **options}
        stages = [{"$match": each}, {"$sort": sort}, {"$limit": 3}, {"$project": projection}]
        yield {"aggregate": "stock", "pipeline": [each for each in stages if None not in each.values()], "cursor": {}}


async def read_and_count(clients: Clients, command: Body) -> tuple[list[Body], int]:
    found: list[Body] = []

    async def read() -> None:
        found.extend((await clients._command(**command))["cursor"]["firstBatch"])

    return found, (await count_calls_by_module(read)).total()


async def test_respelled_reads_have_equal_results_and_similar_costs(monkeypatch: pytest.MonkeyPatch) -> None:
    # Compile each spelling at its first use, so that no counted request pays for that.
    monkeypatch.setattr(SpellingGroup, "count_miss", lambda _: True)
    async with loaded_clients(monkeypatch) as clients:
        indexes = [{"key": key, "name": "_".join(key)} for key in INDEXES]
        await clients._command(createIndexes="stock", indexes=indexes)
        await clients._command(insert="stock", documents=[*map(document_of, range(200))])
        for shape in range(scale_example_count(20)):
            random = Random(shape)
            # The first use of each spelling has other values, so only their shapes can have been cached.
            for command in spell_read(shape, draw_filter(shape, random)):
                await clients._command(**command)
            commands = [*spell_read(shape, draw_filter(shape, random))]
            results, counts = zip(*[await read_and_count(clients, each) for each in commands], strict=True)
            assert results[0], commands[0]
            assert all(each == results[0] for each in results), commands
            assert max(counts) <= CALLS_FACTOR_MAX * min(counts), (counts, commands)


async def test_explain_says_whether_a_shape_is_prepared(monkeypatch: pytest.MonkeyPatch) -> None:
    async def is_prepared(day: int) -> Any:
        explained = await clients._command(
            explain={"find": "history", "filter": {"day": day}}, verbosity="queryPlanner"
        )
        return explained["queryPlanner"]["winningPlan"]["isCached"]

    async with loaded_clients(monkeypatch) as clients:
        assert not await is_prepared(1)
        assert not await is_prepared(1)
        await clients._command(find="history", filter={"day": {"$eq": 2}, "$comment": "other spelling"})
        assert await is_prepared(3)
        await clients._command(createIndexes="history", indexes=[{"key": {"day": 1}, "name": "day"}])
        assert not await is_prepared(3)
