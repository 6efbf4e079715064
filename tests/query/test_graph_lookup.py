"""`$graphLookup` matches a plain breadth-first search, however it reads the foreign collection."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.document.tagged import long_of
from raftdoc.errors import InvalidQuery, QueryOverBudget
from raftdoc.query.aggregate import parse_pipeline
from raftdoc.query.stages import graph_lookup, stage
from tests.conformance.database import InProcessDatabase
from tests.support.long import scale_example_count

from .test_joins import BY_K, run_pipeline

Body = dict[str, Any]
_value = st.sampled_from([None, 0, 1, 2, 3, 4])
_values = _value | st.lists(_value, max_size=3)


def graph_lookup_stage(**more: Any) -> Body:
    names = {"from": "c", "startWith": "$next", "connectFromField": "next", "connectToField": "k", "as": "found"}
    return {"$graphLookup": names | more}


def field_as_list(document: Body, name: str) -> list[Any]:
    value = document.get(name, [])
    return value if isinstance(value, list) else [value]


@settings(max_examples=scale_example_count(180), deadline=None)
@given(
    st.lists(st.fixed_dictionaries({}, optional={"k": _values, "next": _values}), min_size=1, max_size=8),
    st.sampled_from([{}, {"maxDepth": 0}, {"maxDepth": 1}, {"restrictSearchWithMatch": {"_id": {"$gt": 1}}}]),
    st.sampled_from([0, 100, 1 << 20]),
    st.booleans(),
)
def test_graph_lookup_finds_each_reachable_document_once_at_its_minimum_depth(
    documents: list[Body], more: Body, cache_bytes: int, has_index: bool
) -> None:
    documents = [{"_id": n, **each} for n, each in enumerate(documents)]
    database = InProcessDatabase()
    database.insert("c", documents)
    if has_index:
        database.add_index("c", BY_K)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(graph_lookup, "TABLE_BYTES_MAX", cache_bytes)
        found, _ = run_pipeline(database, [graph_lookup_stage(depthField="depth", **more)])
    allowed = documents[2:] if "restrictSearchWithMatch" in more else documents
    for document, made in zip(documents, found, strict=True):
        depths: dict[int, int] = {}
        values = set(field_as_list(document, "next"))
        for depth in range(more.get("maxDepth", len(documents)) + 1):
            level = [each for each in allowed if each["_id"] not in depths and values & set(field_as_list(each, "k"))]
            depths |= {each["_id"]: depth for each in level}
            values = {value for each in level for value in field_as_list(each, "next")}
        assert sorted([(each["_id"], long_of(each["depth"])) for each in made["found"]]) == sorted(depths.items())


@pytest.fixture(scope="module")
def chain() -> InProcessDatabase:
    database = InProcessDatabase()
    database.add_index("c", BY_K)
    database.insert("c", [{"_id": n, "k": n, "plain": n, "next": n + 1} for n in range(200)])
    return database


def test_overlapping_searches_read_each_document_once(chain: InProcessDatabase) -> None:
    found, read_count = run_pipeline(chain, [graph_lookup_stage(), {"$match": {"_id": {"$gte": 190}}}])
    assert [len(each["found"]) for each in found] == list(range(9, -1, -1))
    assert read_count == 9


def test_a_search_without_an_index_does_not_scan_for_each_level(chain: InProcessDatabase) -> None:
    (found,), read_count = run_pipeline(chain, [{"$limit": 1}, graph_lookup_stage(connectToField="plain")])
    assert len(found["found"]) == 199
    assert read_count == 2 + 200


def test_graph_lookup_has_a_memory_limit(chain: InProcessDatabase, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stage, "PIPELINE_BYTES_MAX", 2000)
    with pytest.raises(QueryOverBudget, match="maxDepth"):
        run_pipeline(chain, [graph_lookup_stage()])


@pytest.mark.parametrize(
    ("more", "code"),
    [({"maxDepth": -1}, 40101), ({"as": 1}, 40103), ({"x": 1}, 40104), ({"restrictSearchWithMatch": 1}, 40185)],
)
def test_invalid_option_is_rejected(more: Body, code: int) -> None:
    with pytest.raises(InvalidQuery) as refused:
        parse_pipeline([graph_lookup_stage(**more)], "")
    assert refused.value.mongo_code == code
