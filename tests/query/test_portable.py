"""The portable part of a filter: the conditions that may be evaluated when a log entry is applied.

Every replica must reach the same result, even one that runs an older release.
"""

from __future__ import annotations

from typing import Any

import pytest

from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.filters.operators import OPERATOR_PARSERS
from raftdoc.query.filters.portable import extract_portable_conditions, is_portable

PATTERN = {"$regularExpression": {"pattern": "x", "options": ""}}
OF_THE_FIRST_RELEASE = {
    *("$eq", "$ne", "$gt", "$gte", "$lt", "$lte", "$in", "$nin", "$exists", "$type", "$size", "$mod"),
    *("$bitsAllSet", "$bitsAllClear", "$bitsAnySet", "$bitsAnyClear"),
}


@pytest.mark.parametrize(
    ("query", "portable"),
    [
        ({"a": {"$gte": 1}, "$or": [{"b": {"$in": [1]}}, {"c": {"$exists": True}}]}, True),
        ({"a": {"$elemMatch": {"b": {"$not": {"$size": 2}}}}}, True),
        ({"a": {"$regex": "x"}}, False),
        ({"$nor": [{"a": {"$elemMatch": {"b": {"$regex": "x"}}}}]}, False),
        ({"$expr": {"$eq": ["$a", 1]}}, False),
    ],
)
def test_filter_that_depends_on_a_library_is_not_portable(query: Any, portable: bool) -> None:
    assert is_portable(parse_filter(query).root) is portable


@pytest.mark.parametrize(
    ("query", "judged"),
    [
        ({"a": {"$in": [1]}, "$or": [{"b": 1}]}, {"a": 1, "b": 1}),
        ({"_id": 1, "$and": [{"a": {"$regex": "x"}}, {"b": 2}]}, {"$and": [{"_id": 1}, {"b": 2}]}),
        ({"$expr": {"$eq": ["$a.b", 1]}}, {"$and": [{"a.b": {"$in": [1]}}]}),
        ({"$expr": {"$eq": ["$a", "$b"]}}, None),
        ({"$nor": [{"$expr": {"$eq": ["$a.b", 1]}}]}, None),
        ({"$expr": {"$eq": ["$a", {"$literal": {"$oid": "x"}}]}}, None),
        ({}, None),
        ({"_id": {"$all": ["x", PATTERN]}}, {"$and": [{"_id": {"$all": ["x"]}}]}),
        ({"_id": {"$all": [PATTERN]}}, None),
        ({"a": {"$eq": "x", "$regex": "x"}}, {"$and": [{"a": {"$eq": "x"}}]}),
        ({"a": {"b": 1, "$eq": 2}, "c": {"$regex": "x"}}, {"$and": [{"a": {"b": 1, "$eq": 2}}]}),
        ({"_id": {"$eq": 1, "$comment": "one"}, "a": {"$regex": "x"}}, {"$and": [{"_id": 1}]}),
    ],
)
def test_portable_part_keeps_only_library_independent_conditions(query: Any, judged: Any) -> None:
    assert extract_portable_conditions(query) == judged


def test_portable_operators_are_exactly_those_of_the_first_release() -> None:
    """An older node would reject a write with an unknown condition that newer nodes apply: replicas diverge."""
    assert OPERATOR_PARSERS.keys() == OF_THE_FIRST_RELEASE


def test_regex_compared_in_an_expression_is_not_evaluated_at_apply() -> None:
    pattern = {"$regularExpression": {"pattern": "(", "options": ""}}
    assert extract_portable_conditions({"$expr": {"$eq": ["$k", pattern]}, "b": 1}) == {"$and": [{"b": 1}]}
