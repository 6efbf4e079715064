"""`SubscriptionIndex` notifies exactly those readers who would have found the change by reading the change log."""

from __future__ import annotations

from typing import Any

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftdoc.database.changes.audience import ParsedDocumentCache, SubscriptionIndex
from raftdoc.database.changes.batches import BATCH_BYTES
from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.document import id_key
from raftdoc.statemachine.changes.log import LoggedChange

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-2, 2) | st.sampled_from([1.0, 0.5, "", "a", "b"]),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from("ab"), inner, max_size=2),
    max_leaves=4,
)
DOCUMENTS = st.dictionaries(st.sampled_from("abc"), VALUES, max_size=3)
CONDITIONS = st.one_of(
    VALUES,
    VALUES.map(lambda value: {"$eq": value}),
    st.lists(VALUES, max_size=2).map(lambda values: {"$in": values}),
    VALUES.map(lambda value: {"$gt": value}),
    VALUES.map(lambda value: {"$ne": value}),
    VALUES.map(lambda value: {"$elemMatch": {"0": value}}),
)
PLAIN_FILTERS = st.dictionaries(st.sampled_from(["a", "b", "a.b", "a.0", "_id"]), CONDITIONS, max_size=2)
FILTERS = st.recursive(
    PLAIN_FILTERS,
    lambda inner: st.dictionaries(
        st.sampled_from(["$and", "$or"]), st.lists(inner, min_size=1, max_size=2), min_size=1
    ),
    max_leaves=4,
)


def change_of(operation: str, document: Any, old: Any, collection: str = "orders") -> LoggedChange:
    bodies = [None if each is None else orjson.dumps({"_id": "x", **each}) for each in (document, old)]
    return LoggedChange(1 << 20, operation, collection, 1, id_key("x"), 1, 1, bodies[0], bodies[1], 1)


@given(
    wanted=st.lists(st.tuples(st.sampled_from([None, "orders", "carts"]), st.none() | FILTERS), max_size=12),
    document=st.none() | DOCUMENTS,
    old=st.none() | DOCUMENTS,
    operation=st.sampled_from(["insert", "update", "delete", "drop_collection"]),
)
def test_change_notifies_exactly_the_waiters_whose_scope_matches(
    wanted: list[Any], document: Any, old: Any, operation: str
) -> None:
    document = None if operation in ("delete", "drop_collection") else document or {}
    old = None if operation in ("insert", "drop_collection") else old
    change = change_of(operation, document, old)
    audience: SubscriptionIndex[int] = SubscriptionIndex()
    expected = set()
    for number, (collection, filter) in enumerate(wanted):
        scope = FeedScope(FeedScopeParameters(collection, filter))
        audience.add(scope, number)
        if scope.covers_collection("orders") and scope.operation_of(change) is not None:
            expected.add(number)
    assert {
        number for interest in audience.dispatch_change(change, ParsedDocumentCache()) for number in interest.waiters
    } == expected


def test_rename_notifies_the_waiters_of_both_collection_names() -> None:
    audience: SubscriptionIndex[str | None] = SubscriptionIndex()
    for collection in ("old", "new", "other", None):
        audience.add(FeedScope(FeedScopeParameters(collection, {"a": 1})), collection)
    change = LoggedChange(1 << 20, "rename_collection", "old", 1, b"", 0, 1, b'{"to":"new"}', None, 1)
    found = audience.dispatch_change(change, ParsedDocumentCache())
    assert [(*interest.waiters, *[event.to for event in interest.take_events()]) for interest in found] == [
        ("old", "new"),
        (None, "new"),
        ("new", "new"),
    ]


def test_feeds_with_an_equality_filter_are_not_evaluated_for_other_values(monkeypatch: pytest.MonkeyPatch) -> None:
    audience: SubscriptionIndex[int] = SubscriptionIndex()
    for number in range(100):
        audience.add(
            FeedScope(FeedScopeParameters("orders", {"customer": f"c{number}", "paid": {"$ne": None}})), number
        )
    asked: list[bytes] = []
    operation_of = FeedScope.operation_of
    monkeypatch.setattr(
        FeedScope, "operation_of", lambda scope, *rest: asked.append(scope.name) or operation_of(scope, *rest)
    )
    found = audience.dispatch_change(
        change_of("update", {"customer": "c7", "paid": 1}, {"customer": "c8"}), ParsedDocumentCache()
    )
    assert [list(interest.waiters) for interest in found] == [[7]]
    assert len(asked) == 2


@pytest.mark.parametrize(
    "filter_of",
    [
        lambda n: {"done": False, "team": n},
        lambda n: {"team": {"$in": [n, -n - 1]}},
        lambda n: {"$and": [{"$or": [{"owner": n}, {"team": {"$in": [n]}}]}, {"done": False}]},
    ],
)
def test_a_filter_is_indexed_by_the_values_that_tell_it_from_others(filter_of: Any) -> None:
    audience: SubscriptionIndex[int] = SubscriptionIndex()
    for number in range(100):
        audience.add(FeedScope(FeedScopeParameters("orders", filter_of(number))), number)
    found = audience.find_candidates("orders", "", [b'{"_id":1,"done":false,"team":7}'], ParsedDocumentCache())
    assert {7} <= {number for each in found for number in each.waiters} <= {0, 7}


def test_a_change_is_not_parsed_for_feeds_without_a_filter() -> None:
    audience: SubscriptionIndex[int] = SubscriptionIndex()
    audience.add(FeedScope(FeedScopeParameters("orders")), 0)
    parsed: list[bytes] = []
    assert len(audience.find_candidates("orders", "", [b'{"_id":1}'], parsed.append)) == 1
    assert parsed == []


def test_discarding_all_waiters_leaves_the_audience_empty() -> None:
    audience: SubscriptionIndex[int] = SubscriptionIndex()
    scopes = [
        FeedScope(FeedScopeParameters("orders", filter)) for filter in ({"a": 1}, {"a": 1}, {"a": {"$gt": 1}}, None)
    ]
    for number, scope in enumerate(scopes):
        audience.add(scope, number)
    for number, scope in enumerate(scopes):
        audience.discard(scope, number)
        audience.discard(scope, number)
    assert not audience
    assert vars(audience) == vars(SubscriptionIndex())


@pytest.mark.parametrize("with_old", [True, False])
def test_old_documents_count_towards_batch_size_only_if_the_feed_requests_them(with_old: bool) -> None:
    audience: SubscriptionIndex[int] = SubscriptionIndex()
    audience.add(FeedScope(FeedScopeParameters("orders", None, with_old=with_old)), 0)
    change = change_of("delete", None, {"text": "x" * BATCH_BYTES})
    for _ in range(10):
        (interest,) = audience.dispatch_change(change, ParsedDocumentCache())
    assert (interest.is_full, len(interest.take_events())) == ((True, 1) if with_old else (False, 10))
