"""Which documents the TTL rules of a collection delete, and how a restore reports or suspends the rules."""

from __future__ import annotations

from itertools import product

import pytest

from raftdoc.query.expressions.calendar import tagged_date
from raftdoc.query.filters.filter import parse_filter
from raftdoc.tools.backup.expiry import expiry_filters, plan_expiry
from raftdoc.tools.backup.manifest import StoredCollection

SERIES = {"time_series": {"time_field": "at"}}
BY_SEEN, BY_NAME = {"name": "by/seen", "fields": {"seen": 1}}, {"name": "by_name", "fields": {"name": 1}}
PLAIN = StoredCollection("events", 1, SERIES, [BY_SEEN, BY_NAME], 0, 0, "")
EXPIRING = PLAIN._replace(options=SERIES | {"expire_after_s": 90}, indexes=[BY_SEEN | {"expire_after_s": 60}, BY_NAME])


def test_suspending_removes_only_the_ttl_rules_and_prints_how_to_resume_each(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert plan_expiry("shop", EXPIRING, suspends=True) == PLAIN
    assert [line.partition("To resume it: ")[2] for line in capsys.readouterr().err.splitlines()] == [
        'PATCH /v1/dbs/shop/collections/events/indexes/by%2Fseen {"expire_after_s": 60}',
        'PATCH /v1/dbs/shop/collections/events {"expire_after_s": 90}',
    ]


def test_ttl_rules_that_are_not_suspended_are_restored_with_a_warning(capsys: pytest.CaptureFixture[str]) -> None:
    assert plan_expiry("shop", EXPIRING, suspends=False) == EXPIRING
    of_index, of_collection = capsys.readouterr().err.splitlines()
    assert "if seen is over 60 seconds old" in of_index
    assert "if at is over 90 seconds old" in of_collection


@pytest.mark.parametrize(
    ("collection", "field", "is_partial"),
    [
        (PLAIN._replace(options=EXPIRING.options), "at", False),
        (PLAIN._replace(options={"expire_after_s": 90}), "_id", False),
        (PLAIN._replace(indexes=[BY_SEEN | {"expire_after_s": 90}]), "seen", False),
        (PLAIN._replace(indexes=[BY_SEEN | {"expire_after_s": 90, "partial": {"done": True}}]), "seen", True),
    ],
)
def test_expiry_filter_matches_the_documents_that_its_rule_covers_once_they_are_old_enough(
    collection: StoredCollection, field: str, is_partial: bool
) -> None:
    now_ms = 1_000_000
    (expired,) = map(parse_filter, expiry_filters(collection, now_ms))
    for age_ms, done in product((0, 89_999, 90_000, 90_001), (False, True)):
        document = {field: tagged_date(now_ms - age_ms, ""), "done": done}
        assert expired.matches(document) == (age_ms >= 90_000 and (done or not is_partial))
