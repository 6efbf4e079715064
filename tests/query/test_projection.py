"""The fields that a projection returns, and the projections that are rejected."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftdoc.document import encode_json
from raftdoc.errors import InvalidQuery
from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.projections.projection import parse_projection
from tests.document.values import scalars

DOCUMENT: dict[str, Any] = {
    "_id": 1,
    "name": "ink",
    "tags": ["a", "b", "c", "d"],
    "size": {"w": 1, "h": 2},
    "parts": [{"n": 1, "m": 2}, {"n": 3}, 4, [{"n": 5, "m": 6}]],
    "made": {"$date": "2024-01-01T00:00:00Z"},
}


def count_calls(act: Callable[[], object]) -> int:
    """Return the number of function calls that `act` makes: a measure of work that needs no clock."""
    events: list[str] = []
    # Disable garbage collection, which would add calls at unpredictable times.
    gc.disable()
    sys.setprofile(lambda _frame, event, _argument: events.append(event))
    try:
        act()
    finally:
        sys.setprofile(None)
        gc.enable()
    return events.count("call")


def project(projection: Any, filter: Any = None) -> dict[str, Any]:
    return parse_projection(projection, "/projection").apply(DOCUMENT, parse_filter(filter or {}), EvaluationContext())


@pytest.mark.parametrize(
    ("projection", "expected"),
    [
        ({"name": 1}, {"_id": 1, "name": "ink"}),
        ({"name": True, "_id": 0}, {"name": "ink"}),
        ({"_id": 1}, {"_id": 1}),
        ({"none": 1}, {"_id": 1}),
        ({"size.w": 1}, {"_id": 1, "size": {"w": 1}}),
        ({"size": {"w": 1}}, {"_id": 1, "size": {"w": 1}}),
        ({"parts.n": 1, "_id": 0}, {"parts": [{"n": 1}, {"n": 3}, [{"n": 5}]]}),
        ({"made.x": 1}, {"_id": 1}),
        ({"name.x": 1}, {"_id": 1}),
        ({"tags": {"$slice": 2}, "name": 1}, {"_id": 1, "name": "ink", "tags": ["a", "b"]}),
        ({"tags": {"$slice": -1}, "_id": 0, "name": 1}, {"name": "ink", "tags": ["d"]}),
        ({"tags": {"$slice": [-3, 2]}, "name": 1}, {"_id": 1, "name": "ink", "tags": ["b", "c"]}),
        ({"parts": {"$elemMatch": {"n": {"$gt": 1}}}}, {"_id": 1, "parts": [{"n": 3}]}),
        ({"parts": {"$elemMatch": {"n": 9}}}, {"_id": 1}),
        ({"sum": {"$add": ["$size.w", "$size.h"]}}, {"_id": 1, "sum": 3}),
        ({"size.area": {"$multiply": ["$size.w", "$size.h"]}, "_id": 0}, {"size": {"area": 2}}),
        ({"label": "$name", "_id": 0}, {"label": "ink"}),
        ({"none": "$none", "_id": 0}, {}),
    ],
)
def test_projection_returns_the_expected_fields_in_order(projection: Any, expected: Any) -> None:
    shown = project(projection)
    assert shown == expected
    assert list(shown) == list(expected)


def test_projection_excludes_what_it_names_and_keeps_the_rest() -> None:
    assert project({"tags": 0, "parts.n": 0, "size": {"w": 0}}) == {
        "_id": 1,
        "name": "ink",
        "size": {"h": 2},
        "parts": [{"m": 2}, {}, 4, [{"m": 6}]],
        "made": DOCUMENT["made"],
    }


def test_computed_subfield_replaces_non_object_array_elements() -> None:
    document = {"_id": 1, "a": [1, [2, {"b": 3, "c": 4}], {"b": 5, "c": 6}]}

    def project_a(projection: Any) -> Any:
        return parse_projection(projection, "/projection").apply(document, None, EvaluationContext())["a"]

    nine = {"$literal": 9}
    assert project_a({"a.b": nine}) == [{"b": 9}, [{"b": 9}, {"b": 9}], {"b": 9}]
    assert project_a({"a.b": nine, "a.c": 1}) == [{"b": 9}, [{"b": 9}, {"c": 4, "b": 9}], {"c": 6, "b": 9}]
    assert project_a({"a.c": 1}) == [[{"c": 4}], {"c": 6}]


def test_subfield_projection_drops_scalar_elements_unless_it_only_slices() -> None:
    document = {"_id": 1, "a": [1, [2, {"$date": "2024-01-01T00:00:00Z"}, {"b": [3, 4], "c": 5}], {"b": [6, 7]}, {}]}

    def project_a(projection: Any) -> Any:
        return parse_projection(projection, "/projection").apply(document, None, EvaluationContext())["a"]

    assert project_a({"a.b": 1}) == [[{"b": [3, 4]}], {"b": [6, 7]}, {}]
    assert project_a({"a.b": {"$slice": 1}, "_id": 1}) == [1, [2, document["a"][1][1], {"b": [3]}], {"b": [6]}, {}]
    assert project_a({"a.b": {"$slice": 1}, "a.c": 1}) == [[{"b": [3], "c": 5}], {"b": [6]}, {}]


@pytest.mark.parametrize("leaf", [1, 0, {"$slice": 1}])
def test_cost_per_scalar_element_does_not_grow_with_the_number_of_paths(leaf: Any) -> None:
    document = {"_id": 1, "a": [0] * 100}

    def calls(path_count: int) -> int:
        projection = parse_projection({f"a.b.{n}": leaf for n in range(path_count)}, "/projection")
        return count_calls(lambda: projection.apply(document, None, EvaluationContext()))

    assert calls(50) == calls(1)


def test_slice_alone_keeps_every_other_field() -> None:
    assert project({"tags": {"$slice": 1}}) == DOCUMENT | {"tags": ["a"]}


def test_positional_projection_returns_the_element_that_matched() -> None:
    assert project({"tags.$": 1}, {"tags": {"$gt": "b"}}) == {"_id": 1, "tags": ["c"]}
    assert project({"parts.$": 1, "name": 1}, {"parts.n": 3}) == {"_id": 1, "name": "ink", "parts": [{"n": 3}]}


def test_positional_projection_without_a_matched_element_is_rejected() -> None:
    with pytest.raises(InvalidQuery) as caught:
        project({"tags.$": 1}, {"tags": {"$size": 4}})
    assert caught.value.mongo_code == 51246
    with pytest.raises(InvalidQuery) as caught:
        parse_projection({"a.$": 1}, "/projection").check_filter(parse_filter({"$expr": True}))
    assert caught.value.mongo_code == 224


def test_projection_does_not_modify_the_document() -> None:
    before = repr(DOCUMENT)
    project({"size.area": {"$literal": 1}, "tags.$": 1}, {"tags": "b"})
    assert repr(DOCUMENT) == before


@pytest.mark.parametrize(
    ("projection", "pointer", "code"),
    [
        (1, "", 14),
        ({"a": 1, "b": 0}, "/b", 31254),
        ({"a": 0, "b": 1}, "/b", 31253),
        ({"a": 0, "b": "$a"}, "/b", 31310),
        ({"a": 0, "b": {"$add": [1, 2]}}, "/b", 31252),
        ({"a": {}}, "/a", 51270),
        ({"a": 1, "a.b": 1}, "/a.b", 31249),
        ({"a.b": 1, "a": 1}, "/a", 31250),
        ({"": 1}, "/", 40352),
        ({"a.": 1}, "/a.", 40353),
        ({"$a": 1}, "/$a", 16410),
        ({"a.$.b": 1}, "/a.$.b", 31394),
        ({"a.$": 1, "b.$": 1}, "/b.$", 31276),
        ({"a.$": "x"}, "/a.$", 31308),
        ({"a.$": {"$slice": 1}}, "/a.$", 31271),
        ({"a.$": 0}, "/a.$", 31395),
        ({"a": {"$elemMatch": {"b": 1}}, "b.$": 1}, "/b.$", 31256),
        ({"a.b": {"$elemMatch": {"c": 1}}}, "/a.b/$elemMatch", 31275),
        ({"a": {"$elemMatch": 1}}, "/a/$elemMatch", 31274),
        ({"a": {"$elemMatch": {"b": {"$in": 1}}}}, "/a/$elemMatch/b/$in", 2),
        ({"a": {"$nothing": 1}}, "/a/$nothing", 31325),
    ],
)
def test_invalid_projection_is_rejected_with_its_pointer_and_error_code(
    projection: Any, pointer: str, code: int
) -> None:
    with pytest.raises(InvalidQuery) as caught:
        parse_projection(projection, "/projection")
    assert (caught.value.pointer, caught.value.mongo_code) == (f"/projection{pointer}", code)


def test_slice_combined_with_elem_match_keeps_every_other_field() -> None:
    projection = {"parts": {"$elemMatch": {"n": 3}}, "tags": {"$slice": 1}}
    assert project(projection) == DOCUMENT | {"tags": ["a"], "parts": [{"n": 3}]}
    assert project(projection | {"_id": 1}) == {"_id": 1, "tags": ["a"], "parts": [{"n": 3}]}


@pytest.mark.parametrize(
    "spec",
    [
        {"made": 1, "name": 1},
        {"_id": 0, "parts.n": 1, "absent": 1},
        {"size.w": 0, "made.x": 0, "tags": {"$slice": -1}},
        {"parts": {"$elemMatch": {"n": 3}}, "made": 1},
    ],
)
def test_stored_documents_are_projected_together_as_they_are_alone(spec: Any) -> None:
    stored = encode_json(DOCUMENT)
    assert parse_projection(spec, "").apply_to_each([stored] * 2) == [encode_json(project(spec))] * 2


NAMES = st.sampled_from(["a", "b", "_id", "é", '"\n\x1f\x7f'])
VALUES = st.recursive(scalars, lambda inner: st.lists(inner, max_size=2) | st.dictionaries(NAMES, inner), max_leaves=5)


@example([{"a": [{"b": 1, "a": 2}, {}]}, {"a": {"b": [1]}}], [["a", "b"]], 1)
@example([{"a": [{"$date": "2024-01-01T00:00:00Z"}]}], [["a", "b"]], 1)
@given(
    st.lists(st.dictionaries(NAMES, VALUES), min_size=1, max_size=2),
    st.lists(st.lists(NAMES, min_size=1, max_size=3), min_size=1, max_size=3),
    st.sampled_from([0, 1]),
)
def test_copied_fields_equal_selected_fields(documents: list[Any], paths: list[list[str]], flag: int) -> None:
    shortest = [path for path in paths if not any(path[:length] in paths for length in range(len(path)))]
    projection = parse_projection(dict.fromkeys(map(".".join, shortest), flag), "")
    expected = [encode_json(projection.apply(each, None, EvaluationContext())) for each in documents]
    assert projection.apply_to_each([*map(encode_json, documents)] * 4) == expected * 4


@pytest.mark.parametrize("spec", [{"parts.n": 1, "made": 1}, {"made": 0}], ids=str)
def test_a_projection_that_only_selects_runs_no_python_code_for_an_element(spec: Any) -> None:
    projection = parse_projection(spec, "")
    short, long = ([encode_json(DOCUMENT | {"parts": [{"n": 1, "m": 2}] * count})] * 4 for count in (1, 50))
    projection.apply_to_each(short)
    assert count_calls(lambda: projection.apply_to_each(long)) == count_calls(lambda: projection.apply_to_each(short))


def test_elem_match_fields_come_after_included_fields_like_computed_ones() -> None:
    tag, part = {"$elemMatch": {"$eq": "b"}}, {"$elemMatch": {"n": 3}}
    projection = {"parts": part, "title": "$name", "name": tag, "tags": tag, "made": 1}
    assert list(project(projection)) == ["_id", "made", "parts", "title", "tags"]
    assert list(project({"tags": tag, "name": 0})) == ["_id", "tags", "size", "parts", "made"]
