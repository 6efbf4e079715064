"""A feed accepts a token only if it can resume from the token's position."""

from __future__ import annotations

from itertools import product

import msgpack
import pytest

from raftdoc.database.changes.token import (
    INITIAL_ID_WATERMARK,
    INITIAL_WATERMARK,
    FeedPosition,
    ShardedFeedPosition,
    decode_sharded_token,
    decode_token,
    encode_token,
    epoch_of,
    extract_epoch,
    extract_watermarks,
    is_in_epoch,
    rank_collection,
    sharded_epoch_of,
)
from raftdoc.document.shard_hash import shard_hash_ranges
from raftdoc.errors import DatabaseReplaced, InvalidCursor
from raftdoc.ids import GroupId

LIFE = bytes(8)


def test_token_is_bound_to_its_feed_while_any_shard_is_mid_snapshot() -> None:
    for watermarks in product([None, INITIAL_WATERMARK, ("orders", b"7")], repeat=3):
        groups = tuple(FeedPosition(9, watermark) for watermark in watermarks)
        within = next(filter(None, watermarks), None)
        token = encode_token(LIFE, b"open orders", ShardedFeedPosition(9, within, None, groups))
        assert decode_sharded_token(token, LIFE, b"open orders", 2) == (LIFE, groups)
        if within is None:
            assert decode_sharded_token(token, LIFE, b"all orders", 2) == (LIFE, groups)
        else:
            with pytest.raises(InvalidCursor, match="within a snapshot of another feed"):
                decode_sharded_token(token, LIFE, b"all orders", 2)


@pytest.mark.parametrize("shard_count", [0, 1, 14, 15, 16, 300])
def test_token_encoding_matches_msgpack_and_omits_the_scope_after_the_snapshot(shard_count: int) -> None:
    places = [None, *[span.lo for span in shard_hash_ranges(shard_count)]] if shard_count else [0]
    groups = tuple(FeedPosition(number, None, 7) for number in range(len(places)))
    token = encode_token(LIFE, b"scope", ShardedFeedPosition(0, None, None, groups) if shard_count else groups[0])
    assert token == msgpack.packb((1, LIFE, b"", [(place, *each) for place, each in zip(places, groups, strict=True)]))


def test_token_is_rejected_by_another_database_and_after_lost_changes() -> None:
    epochs = [epoch_of(GroupId(group), *rest) for group, *rest in product((1, 2), (5, 6), (0, 1, 256))]
    for given, asked in product(epochs, repeat=2):
        token = encode_token(given, b"", FeedPosition(9))
        if given == asked:
            assert decode_token(token, asked, b"") == FeedPosition(9)
        else:
            with pytest.raises(DatabaseReplaced):
                decode_token(token, asked, b"")
    token = encode_token(epochs[0], b"", ShardedFeedPosition(9, None, None, (FeedPosition(9),) * 3))
    for epoch, shard_count in ((epochs[3], 2), (epochs[0], 3)):
        with pytest.raises(DatabaseReplaced):
            decode_sharded_token(token, epoch, b"", shard_count)


def test_sharded_token_identifies_which_group_has_since_lost_changes() -> None:
    primary = GroupId(1)
    for losses in product((0, 1, 256), repeat=3):
        joint = sharded_epoch_of(primary, 5, [epoch_of(GroupId(number), 5, lost) for number, lost in enumerate(losses)])
        assert (joint == epoch_of(primary, 5)) == (losses == (0, 0, 0))
        for number, lost in product(range(3), (0, 1, 256)):
            assert is_in_epoch(joint, number, epoch_of(GroupId(number), 5, lost)) == (lost == losses[number])
            assert is_in_epoch(joint, number, b"")


@pytest.mark.parametrize("token", [b"", b"\x07", msgpack.packb((2, LIFE, b"", [(0, 9)])), msgpack.packb((1, LIFE))])
def test_token_in_an_unknown_format_is_rejected(token: bytes) -> None:
    with pytest.raises(InvalidCursor, match="form"):
        decode_token(token, LIFE, b"")


def test_mid_snapshot_token_preserves_the_watermarks_of_a_split() -> None:
    groups = (FeedPosition(9, INITIAL_WATERMARK, 7),) * 3
    for marks in (), ((0, None),), ((0, ("orders", b"7")), (99, None)):
        token = encode_token(LIFE, b"scope", ShardedFeedPosition(9, INITIAL_WATERMARK, None, groups, marks))
        assert (decode_sharded_token(token, LIFE, b"scope", 2), extract_watermarks(token)) == ((LIFE, groups), marks)
    for malformed in (), ((0,),), (("0", None),), ((0, None), (1, "orders")):
        fields = [*msgpack.unpackb(token)[:-1], malformed]
        with pytest.raises(InvalidCursor, match="form"):
            decode_sharded_token(msgpack.packb(fields), LIFE, b"scope", 2)


@pytest.mark.parametrize(
    ("start", "order"), [(INITIAL_WATERMARK, ["a", "b", "c"]), (INITIAL_ID_WATERMARK, ["c", "a", "b"])]
)
def test_resumed_snapshot_keeps_the_collection_order_that_it_started_with(
    start: tuple[str, bytes], order: list[str]
) -> None:
    ids = {"a": 16, "b": 256, "c": 9}
    ranks = [rank_collection(start, name, ids[name]) for name in order]
    assert start[0] < ranks[0] < ranks[1] < ranks[2]
    for reached in ranks:
        assert [rank_collection((reached, b"7"), name, ids[name]) for name in order] == ranks


def test_epoch_of_a_malformed_token_is_empty() -> None:
    assert extract_epoch(encode_token(LIFE, b"", FeedPosition(9))) == LIFE
    for token in (b"", b"\x07", *map(msgpack.packb, [(1,), (1, 7), (1, "epoch", b"", ())])):
        assert extract_epoch(token) == b""
