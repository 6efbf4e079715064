"""The semantics of each filter operator, and the error codes for invalid filters."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidQuery, QueryOverBudget
from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.spec_size import SHORT_QUERY_LIMITS
from tests.document.values import json_values
from tests.support.long import scale_example_count

DATE: JsonValue = {"$date": "2024-05-01T12:00:00Z"}
SAME_DATE: JsonValue = {"$date": {"$numberLong": "1714564800000"}}
WITH_INT: JsonValue = {"n": {"$numberInt": "5"}}

HOLDS: list[tuple[Any, Any]] = [
    ({}, {"a": 1}),
    ({"a": None}, {"b": 1}),
    ({"a": None}, {"a": None}),
    ({"a": {"$lte": None}}, {}),
    ({"a": 1}, {"a": 1.0}),
    ({"a": 2}, {"a": {"$numberDecimal": "2.00"}}),
    ({"a": DATE}, {"a": SAME_DATE}),
    ({"a": {"$gt": 1}}, {"a": [0, 5]}),
    ({"a": [1, 2]}, {"a": [1, 2]}),
    ({"a": [1, 2]}, {"a": [[1, 2], 3]}),
    ({"a": {"$gt": 4, "$lt": 2}}, {"a": [1, 5]}),
    ({"a": {"b": 1, "c": 2}}, {"a": {"b": 1, "c": 2}}),
    ({"a.b": 1}, {"a": [{"b": 1}, {"b": 2}]}),
    ({"a.0": 5}, {"a": [5]}),
    ({"a.0": 5}, {"a": {"0": 5}}),
    ({"a.0.b": 5}, {"a": [{"b": 5}]}),
    ({"a": {"$ne": 3}}, {"a": [1, 2]}),
    ({"a": {"$in": [None]}}, {}),
    ({"a": {"$in": [True, "x"]}}, {"a": True}),
    ({"a": {"$nin": [1, 2]}}, {}),
    ({"a": {"$exists": True}}, {"a": None}),
    ({"a": {"$exists": 0}}, {}),
    ({"a": {"$type": "array"}}, {"a": []}),
    ({"a": {"$type": ["int", "string"]}}, {"a": 5}),
    ({"a": {"$type": "long"}}, {"a": 1 << 40}),
    ({"a": {"$type": 9}}, {"a": DATE}),
    ({"a": {"$all": [1, [2]]}}, {"a": [1, [2]]}),
    ({"a": {"$all": [{"$elemMatch": {"b": 1}}]}}, {"a": [{"b": 1}]}),
    ({"a": {"$elemMatch": {"$gt": 1, "$lt": 3}}}, {"a": [0, 2]}),
    ({"a": {"$elemMatch": {"b": 1, "c": 2}}}, {"a": [{"b": 1}, {"b": 1, "c": 2}]}),
    ({"a": {"$elemMatch": {"0": 1}}}, {"a": [[1]]}),
    ({"a": {"$size": 2}}, {"a": [1, 2]}),
    ({"a": {"$regex": "^ab"}}, {"a": ["x", "abc"]}),
    ({"a": {"$regex": "^AB", "$options": "i"}}, {"a": "abc"}),
    ({"a": {"$regex": "c$"}}, {"a": "abc\n"}),
    ({"a": {"$in": [1, {"$regularExpression": {"pattern": "^ab", "options": ""}}]}}, {"a": ["x", "abc"]}),
    ({"a": {"$in": [1, {"$regularExpression": {"pattern": "^ab", "options": ""}}]}}, {"a": 1}),
    ({"a": {"$nin": [1, {"$regularExpression": {"pattern": "^AB", "options": "i"}}]}}, {"a": "b"}),
    ({"a": {"$all": [1, {"$regularExpression": {"pattern": "^ab", "options": ""}}]}}, {"a": [1, "abc"]}),
    ({"a": {"$regularExpression": {"pattern": "^AB", "options": "i"}}}, {"a": "abc"}),
    ({"a": {"$not": {"$regularExpression": {"pattern": "^AB", "options": "i"}}}}, {"a": "b"}),
    ({"a": {"$regex": {"$regularExpression": {"pattern": "^AB", "options": "i"}}}}, {"a": "abc"}),
    ({"a": {"$mod": [4, -1]}}, {"a": -5}),
    ({"a": {"$mod": [4.9, 1]}}, {"a": 5.7}),
    ({"a": {"$bitsAllSet": [0, 2]}}, {"a": 5}),
    ({"a": {"$bitsAnySet": [63]}}, {"a": -1}),
    ({"a": {"$bitsAllClear": 2}}, {"a": 5.0}),
    ({"a": {"$not": {"$gt": 1}}}, {}),
    ({"$or": [{"a": 1}, {"b": 1}]}, {"b": 1}),
    ({"$nor": [{"a": 1}]}, {"a": 2}),
    ({"$expr": {"$gt": ["$a", "$b"]}}, {"a": 2, "b": 1}),
    ({"$jsonSchema": {"required": ["a"], "properties": {"a": {"bsonType": "int", "minimum": 1}}}}, {"a": 1}),
    ({"$jsonSchema": {"properties": {"a": {"multipleOf": 0.1}}}}, {"a": 0.3}),
    ({"$comment": "why"}, {}),
]
FAILS: list[tuple[Any, Any]] = [
    ({"a": None}, {"a": []}),
    ({"a": None}, {"a": 0}),
    ({"a.b": None}, {"a": [1, 2]}),
    ({"a": 1}, {"a": True}),
    ({"a": True}, {"a": 1}),
    ({"a": {"$in": [1]}}, {"a": True}),
    ({"a": {"$gt": 1}}, {"a": "2"}),
    ({"a": {"$gt": None}}, {}),
    ({"a": {"b": 1, "c": 2}}, {"a": {"c": 2, "b": 1}}),
    ({"a.b": 1}, {"a": [[{"b": 1}]]}),
    ({"a.01": 5}, {"a": [1, 5]}),
    ({"a.$date": DATE}, {"a": DATE}),
    ({"a": {"$ne": 1}}, {"a": [1, 2]}),
    ({"a": {"$all": []}}, {"a": []}),
    ({"a": {"$elemMatch": {"$gt": 4, "$lt": 2}}}, {"a": [1, 5]}),
    ({"a": {"$elemMatch": {"$gt": 1}}}, {"a": 2}),
    ({"a": {"$size": 0}}, {}),
    ({"a": {"$type": "number"}}, {"a": True}),
    ({"a": {"$bitsAnySet": 1}}, {"a": 1.5}),
    ({"a": {"$mod": [2, 0]}}, {"a": True}),
]


@pytest.mark.parametrize(("filter", "document"), HOLDS)
def test_filter_matches(filter: Any, document: Any) -> None:
    assert parse_filter(filter).matches(document)


@pytest.mark.parametrize("operator", ["$ne", "$gt", "$gte", "$lt", "$lte"])
def test_comparison_with_a_regular_expression_is_rejected_in_a_request(operator: str) -> None:
    filter = parse_filter({"$or": [{"a": {operator: {"$regularExpression": {"pattern": "^a", "options": ""}}}}]}, "/q")
    with pytest.raises(InvalidQuery) as refused:
        filter.validate_for_request()
    assert (refused.value.pointer, refused.value.mongo_code) == (f"/q/$or/0/a/{operator}", 2)


@pytest.mark.parametrize(
    ("operator", "value", "hint"),
    [
        ("$ne", {"$regex": "^a"}, '{"$not": {"$regex"'),
        ("$gt", {"$options": "i", "$regex": "^a"}, '{"$not": {"$regex"'),
        ("$ne", {"$numberInt": "5"}, "plain number"),
        ("$gte", {"$numberInt": "5"}, "plain number"),
        ("$eq", {"$uuid": "00000000-0000-0000-0000-000000000001"}, "$binary"),
        ("$ne", {"day": [{"$numberInt": "5"}]}, "plain number"),
        ("$in", [1, {"day": {"$numberInt": "5"}}], "plain number"),
        ("$ne", {"$in": [5]}, "$not"),
        ("$ne", {"$gt": 1, "$lt": 9}, "$not"),
        ("$lt", {"$subtract": [9, 1]}, "$expr"),
        ("$gt", {"$undefined": True}, "not the operator"),
    ],
)
def test_comparison_with_unsupported_extended_json_is_rejected_with_a_hint(
    operator: str, value: Any, hint: str
) -> None:
    filter = parse_filter({"a": {operator: value}}, "/q")
    assert filter.matches({"a": 5}) == (operator == "$ne"), "an older log must be applied as before"
    with pytest.raises(InvalidQuery) as refused:
        filter.validate_for_request()
    assert (refused.value.pointer, refused.value.mongo_code) == (f"/q/a/{operator}", 2)
    assert hint in refused.value.detail


@pytest.mark.parametrize("condition", [WITH_INT, {"$nin": [WITH_INT]}, {"$all": [WITH_INT]}], ids=str)
def test_compound_id_with_unsupported_extended_json_is_rejected(condition: Any) -> None:
    with pytest.raises(InvalidQuery, match="plain number"):
        parse_filter({"_id": condition}).validate_for_request()


def test_number_long_inside_a_date_is_accepted() -> None:
    assert parse_filter({"a": {"$in": [{"at": SAME_DATE}]}}).validate_for_request().matches({"a": {"at": DATE}})


def test_eq_treats_an_injected_operator_as_a_plain_value() -> None:
    assert not parse_filter({"password": {"$eq": {"$ne": None}}}).validate_for_request().matches({"password": "secret"})


@pytest.mark.parametrize(("own", "options"), [("i", "m"), ("im", ""), ("imu", "i")])
def test_regex_flags_are_combined_with_options(own: str, options: str) -> None:
    pattern: Any = {"$regularExpression": {"pattern": "^b", "options": own}}
    assert parse_filter({"a": {"$regex": pattern, "$options": options}}).matches({"a": "A\nB"})


@pytest.mark.parametrize(("filter", "document"), FAILS)
def test_filter_does_not_match(filter: Any, document: Any) -> None:
    assert not parse_filter(filter).matches(document)


@pytest.mark.parametrize(
    ("filter", "pointer", "code"),
    [
        (1, "/filter", 14),
        ({"$where": "1"}, "/filter/$where", 2),
        ({"$near": 1}, "/filter/$near", 2),
        ({"a": {"$near": 1}}, "/filter/a/$near", 5626500),
        ({"a": {"$gt": 1, "b": 2}}, "/filter/a/b", 2),
        ({"$and": []}, "/filter/$and", 2),
        ({"$or": [{"a": 1}, 2]}, "/filter/$or/1", 2),
        ({"$and": [{"a/b": {"$in": 1}}]}, "/filter/$and/0/a~1b/$in", 2),
        ({"a": {"$in": [{"$gt": 1}]}}, "/filter/a/$in/0", 2),
        ({"a": {"$not": {}}}, "/filter/a/$not", 2),
        ({"a": {"$not": 1}}, "/filter/a/$not", 2),
        ({"a": {"$size": -1}}, "/filter/a/$size", 2),
        ({"a": {"$mod": [0, 1]}}, "/filter/a/$mod/0", 2),
        ({"a": {"$type": "nothing"}}, "/filter/a/$type", 2),
        ({"a": {"$type": []}}, "/filter/a/$type", 9),
        ({"a": {"$type": True}}, "/filter/a/$type", 14),
        ({"a": {"$bitsAllSet": -1}}, "/filter/a/$bitsAllSet", 9),
        ({"a": {"$bitsAllSet": [-1]}}, "/filter/a/$bitsAllSet/0", 2),
        ({"a": {"$regex": "("}}, "/filter/a/$regex", 51091),
        ({"a": {"$regex": "(?=a"}}, "/filter/a/$regex", 51091),
        ({"a": {"$regex": "a", "$options": "g"}}, "/filter/a/$regex", 51108),
        ({"a": {"$options": "i"}}, "/filter/a/$options", 2),
        ({"a": {"$elemMatch": {"$expr": True}}}, "/filter/a/$elemMatch/$expr", 2),
        ({"a": {"$eq": {"$date": "soon"}}}, "/filter/a/$eq", 2),
        ({"a": [{"$oid": "x"}]}, "/filter/a/0", 2),
        ({"$jsonSchema": {"properties": {"x": {"minLength": "1"}}}}, "/filter/$jsonSchema/properties/x/minLength", 9),
        ({"$jsonSchema": {"nothing": 1}}, "/filter/$jsonSchema/nothing", 9),
    ],
)
def test_invalid_filter_is_rejected_with_its_pointer_and_error_code(filter: Any, pointer: str, code: int) -> None:
    with pytest.raises(InvalidQuery) as caught:
        parse_filter(filter, "/filter")
    assert (caught.value.pointer, caught.value.mongo_code) == (pointer, code)


def test_too_deeply_nested_filter_is_rejected() -> None:
    filter: JsonValue = {"a": 1}
    for _ in range(101):
        filter = {"$and": [filter]}
    with pytest.raises(InvalidQuery, match="levels"):
        parse_filter(filter)


@pytest.mark.parametrize("operator", ["$not", "$elemMatch"])
def test_nested_field_operators_count_towards_the_depth_limit(operator: str) -> None:
    condition: JsonValue = {"$eq": 1}
    for _ in range(100):
        condition = {operator: condition}
    parse_filter({"a": condition})
    with pytest.raises(InvalidQuery, match="levels"):
        parse_filter({"a": {operator: condition}})


@pytest.mark.parametrize(
    ("filter", "pointer"),
    [
        ({"a": {"$in": [1] * 4097}}, "/a/$in"),
        ({"a": {"$not": {"$all": [1] * 4097}}}, "/a/$not/$all"),
    ],
)
def test_filter_with_too_many_values_is_rejected(filter: Any, pointer: str) -> None:
    with pytest.raises(InvalidQuery, match="4096") as caught:
        parse_filter(filter, limits=SHORT_QUERY_LIMITS)
    assert caught.value.pointer == pointer


WITH_B = {"$regularExpression": {"pattern": "^b", "options": ""}}


@pytest.mark.parametrize(
    ("filter", "document", "path", "place"),
    [
        ({"a": {"$gte": 85}}, {"a": [70, 87, 90]}, "a", 1),
        ({"a.b": 2}, {"a": [{"b": 1}, {"b": 2}]}, "a", 1),
        ({"a": {"$elemMatch": {"b": 2}}}, {"a": [{"b": 1}, {"b": 2}]}, "a", 1),
        ({"a": {"$gt": 1, "$lt": 5}}, {"a": [1, 2, 9]}, "a", 1),
        ({"a": 1, "b": 2}, {"a": [0, 1], "b": [2]}, "a", 1),
        ({"a": 1, "b": 2}, {"a": [0, 1], "b": [2]}, "b", 0),
        ({"b": 2}, {"a": [0, 1], "b": [1, 2]}, "a", 1),
        ({"$or": [{"a": 7}, {"a": 1}]}, {"a": [0, 1]}, "a", 1),
        ({"a": {"$not": {"$lt": 0}}}, {"a": [0, 1]}, "a", None),
        ({"a": {"$size": 2}}, {"a": [0, 1]}, "a", None),
        ({"a.0": 0}, {"a": [0, 1]}, "a", None),
        ({"a": {"$in": ["c", WITH_B]}}, {"a": ["x", "b", "c"]}, "a", 1),
        ({"a.k": {"$in": [WITH_B, "q"]}}, {"a": [{"k": "x"}, {"k": "b"}]}, "a", 1),
        ({"o": 3, "a": {"$in": [WITH_B]}}, {"a": ["x", "b", "c"], "o": [1, 2, 3]}, "a", 1),
        ({"a": {"$in": [WITH_B, "q"], "$gte": "c"}}, {"a": ["x", "b", "c"]}, "a", 1),
        ({"$or": [{"a": "c"}, {"a": WITH_B}]}, {"a": ["x", "b", "c"]}, "a", 1),
        ({"$or": [{"z": "c"}, {"a": WITH_B}]}, {"a": ["x", "b", "c"]}, "a", None),
    ],
)
def test_position_returns_the_index_of_the_matching_array_element(
    filter: Any, document: Any, path: str, place: Any
) -> None:
    parsed = parse_filter(filter)
    assert parsed.matches(document)
    assert parsed.matched_position(document, tuple(path.split("."))) == place


LONG_ARRAY = {"a": list(range(20_000)), "o": [{"b": [1] * 200} for _ in range(100)]}
MANY = range(600)


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize(
    "spec",
    [
        {"$or": [{"a": {"$lt": -number - 1}} for number in MANY]},
        {"$nor": [{"a": {"$gt": 10**6 + number}} for number in MANY]},
        {"o": {"$elemMatch": {"$or": [{"b": {"$lt": -number}} for number in MANY]}}},
        {"$jsonSchema": {"properties": {"a": {"items": {"allOf": [{"minimum": -number} for number in MANY]}}}}},
    ],
)
def test_long_filter_over_long_arrays_exceeds_the_budget(spec: Any) -> None:
    with pytest.raises(QueryOverBudget):
        parse_filter(spec).matches(LONG_ARRAY)


SOME = range(300)
WHOLE = [[1] * 40_000]
NESTED: Any = [1] * 15_000
for _ in range(48):
    NESTED = [{"0": NESTED}]
BINARY = {"$binary": {"base64": "AAAA" * 200_000, "subType": "00"}}


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(
    ("spec", "value"),
    [
        ({"$nor": [{"a": {"$lt": [-number]}} for number in SOME]}, WHOLE),
        ({"$nor": [{"a": {"$in": [[number]]}} for number in SOME]}, WHOLE),
        ({"$nor": [{"a": {"$lt": {"b": number}}} for number in SOME]}, {"b": 10**6, "c": WHOLE}),
        ({"$nor": [{"a": {"$lt": {"$binary": {"base64": "AAAA", "subType": "00"}}}}] * 300}, BINARY),
        ({"$nor": [{"a": {"$mod": [7, 3]}}] * 15}, [0] * 400_000),
        ({"$nor": [{f"a.b{number}": 1} for number in range(16)]}, [{}] * 200_000),
        ({"$nor": [{f"a.b{number}": 1} for number in SOME]}, [0] * 15_000),
        ({"$nor": [{"a" + ".0" * 96 + f".z{number}": 1} for number in range(16)]}, NESTED),
        ({"$nor": [{"a": {"$elemMatch": {"b": number}}} for number in SOME]}, [0] * 15_000),
    ],
)
def test_values_scanned_by_each_condition_are_charged_to_the_budget(spec: Any, value: Any) -> None:
    with pytest.raises(QueryOverBudget):
        parse_filter(spec).matches({"a": value})


@pytest.mark.parametrize(
    ("spec", "value"),
    [
        ({"$nor": [{"a": {"$bitsAnySet": 1}}] * 300}, BINARY),
        ({"$nor": [{"a": [number]} for number in SOME]}, [0] * 1000),
        ({"$nor": [{"a": {"$lt": 0}}, {"a": 1}, {"a": {"$mod": [7, 3]}}]}, [2] * 400_000),
    ],
)
def test_cheap_conditions_on_large_values_stay_within_the_budget(spec: Any, value: Any) -> None:
    assert parse_filter(spec).matches({"a": value})


@given(
    st.lists(st.fixed_dictionaries({"a": json_values}), max_size=4),
    json_values,
    st.sampled_from(["$lt", "$in", "$gte"]),
)
@settings(max_examples=scale_example_count(200), deadline=None)
def test_cost_of_a_match_does_not_depend_on_earlier_documents(documents: Any, value: Any, operator: str) -> None:
    operand = [value] if operator == "$in" else value
    for spec in ({"a": {operator: operand}}, {"a.b": {operator: operand}}, {"a": {operator: operand, "$mod": [2, 0]}}):
        used = parse_filter(spec)
        for document in [*documents, {"a": [[0] * 200]}, *documents]:
            assert used.match_with_cost(document) == parse_filter(spec).match_with_cost(document)


def test_long_filter_matches_correctly_and_resets_its_budget_per_document() -> None:
    long = parse_filter({"$or": [{"a": number} for number in range(1000)]})
    assert [long.matches({"a": [number, -1]}) for number in range(990, 1010)] == [True] * 10 + [False] * 10
    assert all(long.matches({"a": list(range(1000 - number, 1800))}) for number in range(1, 5))


class DocumentWithHook(dict[str, Any]):
    """A document that calls a function when the filter reads a given field."""

    def __init__(self, members: dict[str, Any], name: str, happens: Callable[[], object]) -> None:
        super().__init__(members)
        self._name, self._happens = name, happens

    def get(self, name: str, default: Any = None) -> Any:
        if name == self._name:
            self._happens()
        return super().get(name, default)


COSTLY: Any = {"$nor": [{"a": {"$lt": -number}} for number in range(99)]}
"""Uses nearly the whole budget on an array of 10,000 elements."""


def test_each_binding_and_each_thread_has_its_own_budget() -> None:
    filter = parse_filter({"$and": [COSTLY, {"b": {"$gt": 0}}]})
    other: Any = {"a": [1] * 10_000, "b": [0] * 9_000}
    first, second = filter.bind(None), filter.bind(None)
    assert first(DocumentWithHook({"a": [1] * 10, "b": [1] * 9_000}, "b", lambda: second(other)))

    def match_in_another_thread() -> None:
        with ThreadPoolExecutor(1) as threads:
            threads.submit(filter.match_with_cost, other).result()

    small: Any = {"a": [1] * 10, "b": [1] * 9_000}
    assert filter.match_with_cost(DocumentWithHook(small, "b", match_in_another_thread)) == filter.match_with_cost(
        small
    )
    assert filter.matches(DocumentWithHook(small, "b", match_in_another_thread))


@pytest.mark.parametrize(("rate", "least", "most"), [(0, 0, 0), (0.25, 200, 300), (1, 1000, 1000)])
def test_sample_rate_keeps_that_fraction_of_the_documents(rate: float, least: int, most: int) -> None:
    matches = parse_filter({"$sampleRate": rate}).bind(EvaluationContext(seed=7))
    assert least <= sum([matches({}) for _ in range(1000)]) <= most


@pytest.mark.parametrize("rate", [-0.1, 2, "a", True])
def test_sample_rate_must_be_a_number_between_0_and_1(rate: Any) -> None:
    with pytest.raises(InvalidQuery, match="from 0 to 1"):
        parse_filter({"$sampleRate": rate})
