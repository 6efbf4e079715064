"""Key layout: each group and each kind of key is a contiguous range, in the order that readers rely on."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftdoc.ids import GroupId, Incarnation
from raftdoc.storage.keyspace import (
    GroupKeys,
    KeyHead,
    KeyKind,
    group_range,
    parse_head,
    parse_ticketed_key,
    prefix_stop,
)

u32 = st.integers(0, (1 << 32) - 2)
keyspaces = st.builds(GroupKeys, u32.map(GroupId), u32.map(Incarnation))
id_keys = st.binary(max_size=20)
TICKETED = (KeyKind.DEDUP_EXPIRY, KeyKind.DEDUP_KEPT, KeyKind.ANSWER, KeyKind.ANSWER_EXPIRY, KeyKind.DEDUP_SESSION)
names = st.text(alphabet=st.characters(codec="utf-8"), max_size=12)


def one_key_of_each_kind(keys: GroupKeys) -> list[bytes]:
    return [
        keys.meta_key("applied"),
        keys.collection_key("orders"),
        keys.digest_key(7),
        keys.document_key(7, b"\x01"),
        keys.index_prefix(7, 2) + b"\x02\x01",
        keys.change_key(1 << 40),
        keys.version_key(7, b"\x01", 1 << 40),
        keys.transaction_key(KeyKind.PREPARED, bytes(16)),
        keys.lock_prefix(KeyKind.LOCK, "orders") + b"\x01",
        keys.lock_prefix(KeyKind.CONDITION, "orders") + bytes(16),
        keys.transaction_key(KeyKind.DECISION, bytes(16)),
        keys.transaction_key(KeyKind.ENDED, bytes(16)),
        keys.idempotency_key("a-key"),
        *(keys.ticketed_key(kind, 123, "a-key") for kind in TICKETED),
        keys.archive_prefix(0) + b"k",
        keys.key_owner_key("ada"),
    ]


@given(keyspaces)
def test_every_key_lies_in_the_range_of_its_incarnation_and_of_its_kind(keys: GroupKeys) -> None:
    start, stop = keys.range()
    for key, kind in zip(one_key_of_each_kind(keys), KeyKind, strict=True):
        assert start <= key < stop
        kind_start, kind_stop = keys.kind_range(kind)
        assert start <= kind_start <= key < kind_stop <= stop
        assert parse_head(key) == KeyHead(keys.group, keys.incarnation, kind)


@given(keyspaces, keyspaces)
def test_ranges_of_different_incarnations_are_disjoint_and_ordered(first: GroupKeys, second: GroupKeys) -> None:
    one, other = sorted([first, second], key=lambda keys: (keys.group, keys.incarnation))
    if (one.group, one.incarnation) != (other.group, other.incarnation):
        assert one.range()[1] <= other.range()[0]
        assert max(one_key_of_each_kind(one)) < min(one_key_of_each_kind(other))


@given(keyspaces)
def test_a_groups_range_holds_all_its_incarnations(keys: GroupKeys) -> None:
    start, stop = group_range(keys.group)
    assert all(start <= key < stop for key in one_key_of_each_kind(keys))


def test_kinds_are_in_the_order_of_their_numbers() -> None:
    keys = GroupKeys(GroupId(1), Incarnation(1))
    assert all(before < after for before, after in pairwise(one_key_of_each_kind(keys)))


@given(keyspaces, st.lists(st.tuples(u32, id_keys), max_size=20))
def test_document_keys_sort_by_collection_and_then_by_id(keys: GroupKeys, documents: list[tuple[int, bytes]]) -> None:
    assert sorted(keys.document_key(*document) for document in documents) == [
        keys.document_key(*document) for document in sorted(documents)
    ]
    for collection, id_key in documents:
        start, stop = keys.document_range(collection)
        key = keys.document_key(collection, id_key)
        assert start <= key < stop
        assert key == keys.document_prefix(collection) + id_key


@given(keyspaces, st.lists(st.integers(0, (1 << 64) - 1), max_size=20))
def test_change_keys_sort_by_revision(keys: GroupKeys, revisions: list[int]) -> None:
    assert sorted(map(keys.change_key, revisions)) == [keys.change_key(revision) for revision in sorted(revisions)]


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("kind", TICKETED)
@given(keyspaces, st.lists(st.tuples(st.integers(0, 1 << 63), names), max_size=6))
def test_ticketed_keys_sort_by_ticket(kind: KeyKind, keys: GroupKeys, places: list[tuple[int, str]]) -> None:
    made = sorted(keys.ticketed_key(kind, *place) for place in places)
    assert [parse_ticketed_key(key) for key in made] == sorted(places, key=lambda place: (place[0], place[1].encode()))


@given(keyspaces, names)
def test_collection_name_round_trips_through_its_key(keys: GroupKeys, name: str) -> None:
    assert keys.collection_name(keys.collection_key(name)) == name


@given(st.binary(min_size=1).filter(lambda prefix: prefix.strip(b"\xff")), st.binary())
def test_prefix_stop_is_above_all_that_starts_with_the_prefix(prefix: bytes, rest: bytes) -> None:
    assert prefix + rest < prefix_stop(prefix)
    assert not prefix_stop(prefix).startswith(prefix)


@pytest.mark.parametrize("key", [b"", b"\0" * 8, b"\0" * 8 + b"\x99"])
def test_malformed_key_is_rejected_with_a_clear_error(key: bytes) -> None:
    with pytest.raises(ValueError, match=r"key|KeyKind"):
        parse_head(key)
