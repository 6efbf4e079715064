"""Reads and writes give the same results and stored bytes, whether or not wide documents are decoded in part."""

from __future__ import annotations

from typing import Any

import orjson
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.document import bulky_fields, member_search
from raftdoc.errors import RaftdocError
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.reads.prepared import prepare_read
from tests.database.world import InProcessCluster
from tests.support.long import scale_example_count

LONG_VALUES = [[0.5, 1e-7, 2] * 900, "wörd " * 2000, [{"n": 1, "a": 2}] * 900, {"a": [0.25] * 3000}]
NAMES = st.sampled_from(["a", "n", "long", "z"])
PATHS = NAMES | st.sampled_from(["a.n", "long.n", "long.0", "_id"])
SHORT_VALUES = st.sampled_from([0, 1, 2, "x", None, [1, 2], {"n": 1}, {"$date": "2020-01-01T00:00:00.000Z"}])
DOCUMENTS = st.tuples(
    st.dictionaries(NAMES, SHORT_VALUES), st.sampled_from(LONG_VALUES), st.dictionaries(NAMES, SHORT_VALUES)
).map(lambda parts: {**parts[0], "long": parts[1], **{k: v for k, v in parts[2].items() if k != "long"}})
CONDITIONS = SHORT_VALUES | st.sampled_from([{"$exists": False}, {"$gte": 1}, {"$ne": 1}, {"$type": "array"}])
FILTERS = st.dictionaries(PATHS, CONDITIONS, max_size=2) | st.builds(lambda a: {"$expr": {"$gt": [f"${a}", 0]}}, NAMES)
CHANGES = st.one_of(
    st.builds(lambda op, path: {op: {path: 1}}, st.sampled_from(["$set", "$inc", "$unset", "$push", "$max"]), PATHS),
    st.builds(lambda old, new: {"$rename": {old: new}}, NAMES, NAMES),
    st.builds(lambda name: [{"$set": {"n": {"$type": f"${name}"}}}], NAMES),
    st.dictionaries(NAMES, SHORT_VALUES, max_size=1),
    st.none(),
)


def list_reads(filter_: dict[str, Any], path: str) -> list[tuple[str, dict[str, Any]]]:
    endings = [
        [{"$group": {"_id": "$n", "last": {"$last": f"${path}"}}}],
        [{"$group": {"_id": None, "top": {"$top": {"sortBy": {path: 1, "_id": 1}, "output": "$z"}}}}],
        [{"$group": {"_id": None, "first": {"$first": "$$ROOT"}}}],
        [{"$unwind": {"path": "$a", "includeArrayIndex": "n"}}, {"$project": {path: 1, "n": 1}}],
        [{"$sortByCount": "$z"}],
        [{"$project": {path: 0}}],
    ]
    return [
        ("count", {"filter": filter_}),
        ("distinct", {"filter": filter_, "field": path}),
        ("find", {"filter": filter_, "sort": {"z": -1}, "limit": 2}),
        *[("find", {"filter": filter_, "projection": {path: kept}}) for kept in (0, 1)],
        *[("aggregate", {"pipeline": [{"$match": filter_}, *ending]}) for ending in endings],
    ]


async def run_program(world: InProcessCluster, name: str, documents: Any, steps: Any) -> list[Any]:
    """Return the results of some reads and writes, and the stored documents and index entries after each write."""
    node, results = world.database("n1"), []
    await node.create_index(world.request(), "shop", name, {"fields": {"n": 1, "z": 1}})
    items = [(id, orjson.dumps({"_id": id, **each})) for id, each in enumerate(documents)]
    await node.create_documents(world.request(), "shop", name, items, atomic=False)
    for filter_, path, change in steps:
        everything = [("find", {}), ("find", {"sort": {"n": 1, "z": 1}, "projection": {"n": 1, "z": 1, "_id": 0}})]
        spec = UpdateSpec(filter=filter_, update=change, is_delete=change is None, multi=not is_replacement(change))
        for kind, body in [*list_reads(filter_, path), ("write", spec), *everything]:
            try:
                if kind == "write":
                    changed = await node.change_documents(world.request(), "shop", name, body)
                    results.append((changed.matched, changed.modified))
                else:
                    work = prepare_read((kind, body, None, None))
                    results.append((await node.run_query(world.request(), "shop", name, work, max_time_ms=None))[0])
            except RaftdocError as error:
                results.append((type(error), str(error).replace(name, "")))
    return results


def is_replacement(change: Any) -> bool:
    return isinstance(change, dict) and not next(iter(change), "").startswith("$")


@settings(max_examples=scale_example_count(60), deadline=None)
@given(
    st.lists(DOCUMENTS, min_size=1, max_size=3), st.lists(st.tuples(FILTERS, PATHS, CHANGES), min_size=1, max_size=3)
)
async def test_partial_decoding_changes_no_result_and_no_stored_byte(documents: Any, steps: Any) -> None:
    async with InProcessCluster(1) as world:
        await world.create("shop")
        in_part = await run_program(world, "in_part", documents, steps)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(bulky_fields, "SINGLE_DECODE_BYTES_MAX", 0)
            patch.setattr(member_search, "WIDE_DOCUMENT_BYTES", 1 << 30)
            assert await run_program(world, "in_whole", documents, steps) == in_part


def test_copy_of_a_filter_for_a_cached_pipeline_matches_a_wide_document() -> None:
    original = parse_filter({"n": 1})
    assert original.with_values(original.root).matches_json(orjson.dumps({"n": 1, "long": LONG_VALUES[0]}))
