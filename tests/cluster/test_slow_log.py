"""What the slow log shows of a query in the place of its values."""

from __future__ import annotations

from typing import Any

import pytest

from raftdoc.cluster.diagnostics.slow import hidden


@pytest.mark.parametrize(
    ("query", "form"),
    [
        (None, None),
        ({"filter": {"a": 1, "b": {"$in": ["x", "y"]}}}, {"filter": {"a": "?", "b": {"$in": ["?"]}}}),
        ({"filter": {"limit": "secret", "sort": {"a": "secret"}}}, {"filter": {"limit": "?", "sort": {"a": "?"}}}),
        ({"filter": {"$or": [{"a": 1}, {"b": 2}]}}, {"filter": {"$or": [{"a": "?"}, {"b": "?"}]}}),
        ({"sort": {"a": -1}, "limit": 5, "skip": 2}, {"sort": {"a": -1}, "limit": 5, "skip": 2}),
        ({"filter": "not JSON"}, {"filter": "?"}),
        (
            {"pipeline": [{"$limit": 3}, {"$match": {"a": 1}}, 7]},
            {"pipeline": [{"$limit": 3}, {"$match": {"a": "?"}}, "?"]},
        ),
        ({"pipeline": "x"}, {"pipeline": "?"}),
        ({"filter": {}}, {"filter": {}}),
    ],
)
def test_a_form_has_names_and_operators_but_no_values(query: dict[str, Any] | None, form: object) -> None:
    assert hidden(query) == form
