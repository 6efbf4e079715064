"""The same writes change the same documents and return the same results, with and without indexes."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import orjson
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.errors import NotFound, RaftdocError
from raftdoc.routing.directory import database_machine
from raftdoc.statemachine.documents.update_steps import ReturnDocument
from tests.database.world import InProcessCluster
from tests.support.long import scale_example_count

PLAIN, INDEXED = "plain", "indexed"
INDEXES = [{"a": 1}, {"b": -1, "a": 1}, {"c": 1}, {"c": -1, "b": 1}]
"""Only `c` is ever an array, because one index cannot cover two parallel arrays."""

_numbers = st.integers(0, 3)
_scalars = st.none() | _numbers
_values = _scalars | st.lists(_numbers, max_size=3)
_names = st.sampled_from("abc")
_documents = st.fixed_dictionaries({}, optional={"a": _scalars, "b": _scalars, "c": _values})
_conditions = st.one_of(
    _scalars,
    st.builds(lambda op, value: {op: value}, st.sampled_from(["$gt", "$gte", "$lt", "$lte", "$ne"]), _numbers),
    st.builds(lambda low, high: {"$gte": low, "$lt": high}, _numbers, _numbers),
    st.builds(lambda values: {"$in": values}, st.lists(_scalars, max_size=3)),
    st.sampled_from([{"$exists": True}, {"$exists": False}]),
)
_filters = st.one_of(
    st.dictionaries(_names, _conditions, max_size=2),
    st.builds(lambda value: {"c": value}, _values),
    st.builds(lambda parts: {"$or": parts}, st.lists(st.dictionaries(_names, _conditions, max_size=2), min_size=1)),
)
_changes = st.one_of(
    st.builds(lambda document: {"$set": document}, _documents),
    st.builds(lambda name: {"$inc": {name: 1}}, _names),
    st.builds(lambda name: {"$unset": {name: ""}}, _names),
    st.builds(lambda value: {"$push": {"c": value}}, _numbers),
    st.builds(lambda name, value: [{"$set": {name: value}}], _names, _numbers),
)
_sorts = st.none() | st.dictionaries(st.sampled_from(["a", "b", "c", "_id"]), st.sampled_from([1, -1]), min_size=1)
_one = st.fixed_dictionaries({"filter": _filters, "sort": _sorts, "answer": st.sampled_from(ReturnDocument)})
_many = st.fixed_dictionaries({"filter": _filters, "multi": st.just(True), "atomic": st.booleans()})
_updates = st.fixed_dictionaries({"update": _changes, "upsert": st.booleans()})
_wanted = st.builds(lambda which, what: {**which, **what}, _one | _many, _updates | st.just({"is_delete": True}))


async def fill(world: InProcessCluster, documents: list[dict[str, Any]]) -> None:
    database = world.database("n1")
    for fields in INDEXES:
        await database.create_index(world.request(), "shop", INDEXED, {"fields": fields})
    items = [(number, orjson.dumps({"_id": number, **document})) for number, document in enumerate(documents)]
    for collection in (PLAIN, INDEXED):
        await database.create_documents(world.request(), "shop", collection, items, atomic=False)
    replica = world.processes[world.ids[0]].directory.database_replica("shop")
    assert replica is not None
    machine = database_machine(replica)
    await world.wait_until("they are built", lambda: {index.state for index in machine.indexes(INDEXED)} == {"ready"})


async def run_write(world: InProcessCluster, collection: str, wanted: dict[str, Any]) -> tuple[Any, ...]:
    """Run a write, and return its result and the documents that remain."""
    database = world.database("n1")
    told: tuple[Any, ...]
    try:
        changed = await database.change_documents(world.request(), "shop", collection, UpdateSpec(**wanted))
        refused = [(id, error.code) for id, error in changed.errors]
        told = changed.matched, changed.modified, changed.upserted_id, changed.document, changed.refused, refused
    except RaftdocError as error:
        told = error.code, error.outcome
    left = []
    with suppress(NotFound):
        page = await database.list_documents(world.request(), "shop", collection, after=None, limit=1000)
        left = [stored.body for stored in page.documents]
    return told, left


@settings(max_examples=scale_example_count(75), deadline=None)
@given(st.lists(_documents, min_size=1, max_size=12), st.lists(_wanted, min_size=1, max_size=8))
def test_writes_have_the_same_results_with_and_without_indexes(documents: list[Any], writes: list[Any]) -> None:
    async def compare() -> None:
        async with InProcessCluster(1) as world:
            await world.create("shop")
            await fill(world, documents)
            for number, wanted in enumerate(writes):
                new_id = {} if "is_delete" in wanted else {"new_id": f"new {number}"}
                plain, indexed = [await run_write(world, name, wanted | new_id) for name in (PLAIN, INDEXED)]
                assert plain == indexed, wanted

    asyncio.run(compare())
