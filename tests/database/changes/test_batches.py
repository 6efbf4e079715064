"""Tests for feed batches: despite any interruption, the snapshot plus the changes equal the collection."""

from __future__ import annotations

from itertools import dropwhile
from typing import Any

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftdoc.database.changes import batches
from raftdoc.database.changes.batches import ChangeFeedEvent, EventBatch, read_batch
from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.changes.token import (
    INITIAL_ID_WATERMARK,
    INITIAL_WATERMARK,
    FeedPosition,
    ShardedFeedPosition,
    decode_token,
    encode_token,
)
from raftdoc.document import id_key
from raftdoc.errors import Compacted, DatabaseReplaced, InvalidCursor, InvalidQuery
from raftdoc.ids import REVISION_ORDINAL_BITS, Index
from raftdoc.query.context import QueryBudget
from raftdoc.statemachine.changes.retention import entry_end_position
from tests.database.change_log import ChangeLog, Key, StateAtIndex

ORDERS = FeedScope(FeedScopeParameters("orders"))
EVEN = FeedScope(FeedScopeParameters("orders", {"n": {"$mod": [2, 0]}}))


def read(moment: StateAtIndex, scope: FeedScope, start: FeedPosition) -> EventBatch:
    """Return the next batch."""
    *_, batch = read_batch(moment, moment, scope, start, QueryBudget(on_loop=True))
    assert batch is not None
    return batch


def summarize(batch: EventBatch) -> list[tuple[str, str]]:
    return [(event.operation, event.id.decode()) for event in batch.events]


class Reader:
    """Builds a copy of the documents from the events, and keeps the token of the last event that it consumed."""

    def __init__(self, scope: FeedScope, start: FeedPosition) -> None:
        self.scope = scope
        self.reached = start
        self.copy: dict[Key, int] = {}
        self.seen: list[tuple[Key, int | None]] = []

    def take_events(self, batch: EventBatch, count: int | None = None) -> None:
        """Consume a batch, or only its first `count` events to simulate a broken stream."""
        for event in batch.events[:count]:
            self._apply(event)
        if count is None:
            self._advance(batch.reached)

    def _advance(self, reached: FeedPosition) -> None:
        assert reached.position >= self.reached.position, "a feed never goes back"
        self.reached = decode_token(encode_token(b"life", self.scope.name, reached), b"life", self.scope.name)

    def _apply(self, event: ChangeFeedEvent) -> None:
        self._advance(event.reached)
        if event.operation == "drop":
            self.copy = {key: n for key, n in self.copy.items() if key[0] != event.collection}
        elif event.operation == "rename":
            moved = {key: self.copy.pop(key) for key in list(self.copy) if key[0] == event.collection}
            if self.scope.collection is None:
                assert not any(key[0] == event.to for key in self.copy), "what had the name is dropped before"
                self.copy |= {(event.to, key[1]): n for key, n in moved.items()}
        elif event.operation != "ready":
            key = event.collection, id_key(orjson.loads(event.id))
            value = None
            if event.operation in ("delete", "leave"):
                self.copy.pop(key, None)
            else:
                assert event.document is not None
                value = self.copy[key] = orjson.loads(event.document)["n"]
            self.seen.append((key, value))


def expected_documents(log: ChangeLog, scope: FeedScope) -> dict[Key, int]:
    """Return the current documents that match the scope of a feed."""
    return {
        key: orjson.loads(document.body)["n"]
        for key, document in log.documents.items()
        if scope.covers_collection(key[0]) and scope.matches_filter(document.body)
    }


WRITES = st.tuples(st.sampled_from(["carts", "orders"]), st.sampled_from("abcdef"), st.none() | st.integers(0, 9))
STEPS = st.one_of(
    st.lists(WRITES, min_size=1, max_size=4),
    st.just("drop"),
    st.tuples(st.integers(0, 3), st.none() | st.integers(0, 3)),
)
"""A step is a log entry, a collection drop, or a read: (entries that the replica lags by, events that arrive)."""


@given(
    before=st.lists(st.lists(WRITES, min_size=1, max_size=4), max_size=6),
    steps=st.lists(STEPS, max_size=40),
    scope=st.sampled_from(
        [ORDERS, EVEN, FeedScope(FeedScopeParameters()), FeedScope(FeedScopeParameters(None, {"n": {"$gt": 4}}))]
    ),
    full_at=st.integers(1, 4),
)
def test_snapshot_plus_later_changes_equals_the_collection(
    before: list[Any], steps: list[Any], scope: FeedScope, full_at: int
) -> None:
    log = ChangeLog()
    for writes in before:
        log.write(*writes)
    start = entry_end_position(Index(log.index))
    reader = Reader(scope, FeedPosition(start, INITIAL_WATERMARK))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(batches, "EXAMINED_COUNT_MAX", full_at)
        for step in steps:
            if step == "drop":
                log.drop("orders")
            elif isinstance(step, list):
                log.write(*step)
            else:
                behind, count = step
                reader.take_events(read(log.at(max(0, log.index - behind)), scope, reader.reached), count)
        while reader.reached[:2] != (entry_end_position(Index(log.index)), None):
            reader.take_events(read(log.now(), scope, reader.reached))
    assert reader.copy == expected_documents(log, scope)
    if scope.filter is None:
        assert_no_gaps_or_duplicates(log, reader, start)


def assert_no_gaps_or_duplicates(log: ChangeLog, reader: Reader, start: int) -> None:
    """Assert that every deletion was reported, and that each document came with all changes after its first event."""
    deletions = [each for each in log.changes if each.position > start and each.operation == "delete"]
    deleted = [(each.collection, each.id_key) for each in deletions if reader.scope.covers_change(each)]
    assert [key for key, value in reader.seen if value is None] == deleted
    for key in {key for key, _ in reader.seen}:
        values = [
            change.document and orjson.loads(change.document)["n"] for change in log.changes if key == change[2:5:2]
        ]
        seen = [value for its_key, value in reader.seen if its_key == key]
        seen = list(dropwhile(lambda value: value is None, seen))
        assert seen == values[len(values) - len(seen) :]


@given(steps=st.lists(STEPS, max_size=40), keeps_old=st.booleans())
def test_every_change_is_delivered_once_and_in_order(steps: list[Any], keeps_old: bool) -> None:
    log = ChangeLog(keeps_old=keeps_old)
    reader = Reader(ORDERS, FeedPosition(0))
    for step in steps:
        if isinstance(step, list):
            log.write(*step)
        elif isinstance(step, tuple):
            behind, count = step
            reader.take_events(read(log.at(max(0, log.index - behind)), ORDERS, reader.reached), count)
    reader.take_events(read(log.now(), ORDERS, reader.reached))
    written = [change for change in log.changes if change.collection == "orders" and change.id_key]
    values = [change.document and orjson.loads(change.document)["n"] for change in written]
    assert reader.seen == [(("orders", change.id_key), n) for change, n in zip(written, values, strict=True)]


def test_batch_never_splits_a_log_entry_however_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batches, "BATCH_BYTES", 1)
    log = ChangeLog()
    log.write(*[("orders", str(n), n) for n in range(50)])
    log.write(("orders", "last", 1))
    batch = read(log.now(), ORDERS, FeedPosition(0))
    assert len(batch.events) == 50
    assert {event.transaction for event in batch.events} == {50}
    assert batch.reached.position == entry_end_position(Index(1))
    assert summarize(read(log.now(), ORDERS, batch.reached)) == [("insert", '"last"')]


def test_total_size_of_batches_is_bounded_for_any_number_of_shards() -> None:
    """Each event's token has a position in every shard, and the event loop that encodes them serves others too."""
    log = ChangeLog()
    for n in range(1000):
        log.write(("orders", "a", n))
    for parts in (2, 8, 64):
        batch = read(log.now(), FeedScope(FeedScopeParameters("orders", shard_count=parts)), FeedPosition(0))
        everywhere = tuple([FeedPosition(1 << 40)] * (parts + 1))
        token = encode_token(b"12345678", b"", ShardedFeedPosition(0, None, None, everywhere))
        assert 0 < len(batch.events) * (parts + 1) * len(token) < 4 * batches.BATCH_BYTES, parts


def test_deferred_shard_limits_deletions_per_batch_as_it_does_after_the_snapshot() -> None:
    log, subject = ChangeLog(), FeedScopeParameters("orders", shard_count=64)
    for value in (1, None):
        for n in range(50):
            log.write(("orders", str(n), value))
    start = entry_end_position(Index(50))
    within = read(log.now(), FeedScope(subject._replace(is_put_off=True)), FeedPosition(start, INITIAL_WATERMARK))
    assert summarize(within) == summarize(read(log.now(), FeedScope(subject), FeedPosition(start)))


def test_lagging_replica_returns_an_empty_batch_and_keeps_the_position() -> None:
    log = ChangeLog()
    for n in range(3):
        log.write(("orders", "a", n))
    ahead = FeedPosition(entry_end_position(Index(3)), ("orders", b"x"))
    assert read(log.at(1), ORDERS, ahead) == EventBatch((), ahead)


def test_reading_trimmed_changes_raises_compacted_and_later_changes_are_readable() -> None:
    log = ChangeLog()
    log.write(("orders", "a", 1))
    log.write(("orders", "b", 1))
    log.trim(entry_end_position(Index(1)))
    with pytest.raises(Compacted, match="no longer kept") as caught:
        read(log.now(), ORDERS, FeedPosition(0))
    assert caught.value.first == entry_end_position(Index(1))
    assert summarize(read(log.now(), ORDERS, FeedPosition(log.first))) == [("insert", '"b"')]


def test_filtered_feed_reports_documents_entering_and_leaving_the_filter() -> None:
    log = ChangeLog()
    for value in (1, 2, 4, 3, 5, 6, None):
        log.write(("orders", "a", value))
    assert [operation for operation, _ in summarize(read(log.now(), EVEN, FeedPosition(0)))] == [
        "enter",
        "update",
        "leave",
        "enter",
        "delete",
    ]


@pytest.mark.parametrize("keeps_old", [True, False])
def test_leave_event_omits_the_document_that_no_longer_matches(keeps_old: bool) -> None:
    log = ChangeLog(keeps_old=keeps_old)
    for value in (2, 3):
        log.write(("orders", "a", value))
    last = read(log.now(), EVEN, FeedPosition(0)).events[-1]
    assert (last.operation, last.id, last.document) == ("leave", b'"a"', None)


def test_filtered_feed_without_old_documents_sends_spurious_leave_and_delete_events() -> None:
    log = ChangeLog(keeps_old=False)
    for value in (1, 3, None):
        log.write(("orders", "a", value))
    assert [operation for operation, _ in summarize(read(log.now(), EVEN, FeedPosition(0)))] == ["leave", "delete"]


@pytest.mark.parametrize(
    "filter",
    [{"a": {"$regex": "^x"}}, {"$expr": {"$gt": ["$a", "$b"]}}, {"$jsonSchema": {}}, {"$or": [{"a": {"$regex": "x"}}]}],
)
def test_filter_that_a_feed_cannot_evaluate_is_rejected(filter: Any) -> None:
    with pytest.raises(InvalidQuery, match="the filter of a feed compares values"):
        FeedScope(FeedScopeParameters("orders", filter))


# Tokens -------------------------------------------------------------------------------------------


def test_token_of_another_database_epoch_is_rejected() -> None:
    token = encode_token(b"life", b"", FeedPosition(7))
    assert decode_token(token, b"life", b"any") == FeedPosition(7)
    with pytest.raises(DatabaseReplaced):
        decode_token(token, b"next life", b"any")


def test_mid_snapshot_token_is_rejected_for_a_different_filter() -> None:
    token = encode_token(b"life", ORDERS.name, FeedPosition(7, ("orders", b"k")))
    assert decode_token(token, b"life", ORDERS.name) == FeedPosition(7, ("orders", b"k"))
    with pytest.raises(InvalidCursor, match="another feed"):
        decode_token(token, b"life", EVEN.name)


@pytest.mark.parametrize(
    "token", [b"", b"\xc1", b"\x01", b"\x94\x02\xa0\xa0\x90", b"\x94\x02\xa0\xa0\x91\x93\x00\x01\xc0"]
)
def test_token_in_an_unknown_format_is_rejected(token: bytes) -> None:
    with pytest.raises(InvalidCursor, match="does not know"):
        decode_token(token, b"", b"")


def test_feed_resumes_from_a_position_in_the_middle_of_a_log_entry() -> None:
    log = ChangeLog()
    log.write(("orders", "a", 1), ("orders", "b", 1))
    middle = FeedPosition((1 << REVISION_ORDINAL_BITS) + 1)
    assert summarize(read(log.now(), ORDERS, middle)) == [("insert", '"b"')]


# Renames ------------------------------------------------------------------------------------------

NAMES = ("a", "b", "c", "d")
RENAMES = st.tuples(st.just("rename"), st.sampled_from(NAMES), st.sampled_from(NAMES))


@given(
    before=st.lists(st.tuples(st.sampled_from(NAMES), st.sampled_from("xyz"), st.integers(0, 9)), max_size=12),
    steps=st.lists(
        st.one_of(
            st.tuples(st.sampled_from(NAMES), st.sampled_from("xyz"), st.none() | st.integers(0, 9)),
            RENAMES,
            st.none() | st.integers(0, 3),
        ),
        max_size=30,
    ),
    full_at=st.integers(1, 4),
    watermark=st.sampled_from([INITIAL_ID_WATERMARK, INITIAL_WATERMARK]),
)
def test_database_feed_keeps_a_copy_correct_across_collection_renames(
    before: Any, steps: Any, full_at: int, watermark: Key
) -> None:
    """This holds for renames during the snapshot too. Only a snapshot in name order may have to start over."""
    log, scope = ChangeLog(), FeedScope(FeedScopeParameters())
    for write in before:
        log.write(write)
    reader = Reader(scope, FeedPosition(entry_end_position(Index(log.index)), watermark))

    def read_next_batch(count: int | None = None) -> None:
        nonlocal reader
        try:
            reader.take_events(read(log.now(), scope, reader.reached), count)
        except Compacted:
            assert watermark == INITIAL_WATERMARK
            reader = Reader(scope, FeedPosition(entry_end_position(Index(log.index)), INITIAL_WATERMARK))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(batches, "EXAMINED_COUNT_MAX", full_at)
        for step in steps:
            if isinstance(step, tuple) and step[0] == "rename":
                log.rename(*step[1:])
            elif isinstance(step, tuple):
                log.write(step)
            else:
                read_next_batch(step)
        while reader.reached[:2] != (entry_end_position(Index(log.index)), None):
            read_next_batch()
    assert reader.copy == expected_documents(log, scope)


def test_collection_feed_reports_a_rename_but_no_changes_under_the_new_name() -> None:
    log = ChangeLog()
    log.write(("orders", "a", 1))
    log.rename("orders", "old")
    log.write(("old", "b", 1))
    log.write(("orders", "c", 1))
    batch = read(log.now(), ORDERS, FeedPosition(0))
    assert [(event.operation, event.collection, event.to) for event in batch.events] == [
        ("insert", "orders", ""),
        ("rename", "orders", "old"),
        ("insert", "orders", ""),
    ]


def test_collection_feed_reports_when_another_collection_is_renamed_to_its_name() -> None:
    log = ChangeLog()
    log.write(("orders", "a", 1), ("new", "b", 1))
    log.rename("new", "orders")
    batch = read(log.now(), EVEN, FeedPosition(0))
    assert [(event.operation, event.collection, event.to) for event in batch.events] == [
        ("drop", "orders", ""),
        ("rename", "new", "orders"),
    ]


@given(
    steps=st.lists(
        st.one_of(
            st.tuples(st.sampled_from(NAMES), st.sampled_from("xyz"), st.none() | st.integers(0, 9)), RENAMES, st.none()
        ),
        max_size=30,
    )
)
def test_collection_snapshot_matches_the_collection_that_has_the_name_at_the_end(steps: Any) -> None:
    log, scope = ChangeLog(), FeedScope(FeedScopeParameters("b"))
    for name in NAMES:
        log.write(*[(name, id, 1) for id in "xyz"])
    reader = Reader(scope, FeedPosition(entry_end_position(Index(log.index)), INITIAL_WATERMARK))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(batches, "EXAMINED_COUNT_MAX", 1)
        for step in [*steps, *[None] * 50]:
            if step is None:
                reader.take_events(read(log.now(), scope, reader.reached))
                if reader.reached.watermark is None:
                    break
            elif step[0] == "rename":
                log.rename(*step[1:])
            else:
                log.write(step)
    assert reader.copy == expected_documents(log, scope)


@pytest.mark.parametrize(
    ("old", "new", "told"),
    [
        ("a", "b", [("rename", "a", "b")]),
        ("a", "x", [("drop", "x", ""), ("drop", "a", "")]),
        ("m", "x", [("drop", "x", ""), ("drop", "m", "")]),
        ("x", "y", [("drop", "x", "")]),
        ("a", "m", [("drop", "m", ""), ("drop", "a", "")]),
        ("x", "m", [("drop", "m", ""), ("drop", "x", "")]),
        ("m", "a", None),
        ("x", "a", None),
    ],
)
def test_rename_during_a_snapshot_is_reported_according_to_what_was_already_sent(old: str, new: str, told: Any) -> None:
    """The snapshot is in the middle of collection `m`."""
    log = ChangeLog()
    log.write(*[(name, id, 1) for name in "amx" for id in "12"])
    start = FeedPosition(entry_end_position(Index(log.index)), ("m", id_key("1")))
    log.rename(old, new)
    if told is None:
        with pytest.raises(Compacted, match=f"{old} was renamed to {new} before all its documents were sent"):
            read(log.now(), FeedScope(FeedScopeParameters()), start)
        return
    events = read(log.now(), FeedScope(FeedScopeParameters()), start).events
    assert [(each.operation, each.collection, each.to) for each in events if each.operation != "insert"] == [
        *told,
        ("ready", "", ""),
    ]


def large_changes_of_carts() -> ChangeLog:
    """Return a log of 20 changes to `carts` of 1 MiB each, followed by one change to `orders`."""
    log, half = ChangeLog(), b" " * (512 * 1024)
    for number in range(20):
        log.write(("carts", "a", number))
    log.changes = [change._replace(document=half, old=half) for change in log.changes]
    log.write(("orders", "a", 1))
    return log


def test_large_skipped_changes_are_read_off_the_event_loop() -> None:
    budget = QueryBudget(on_loop=True)
    assert next(read_batch(large_changes_of_carts().now(), None, ORDERS, FeedPosition(0), budget)) is None
    assert not budget.on_loop


def test_feed_returns_an_empty_batch_with_progress_after_skipping_many_bytes() -> None:
    moment = large_changes_of_carts().now()
    first = read(moment, ORDERS, FeedPosition(0))
    assert first == EventBatch((), FeedPosition(entry_end_position(Index(16)), changed_ms=16))
    assert summarize(read(moment, ORDERS, first.reached)) == [("insert", '"a"')]
