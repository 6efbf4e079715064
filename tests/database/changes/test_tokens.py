"""A token is taken by a feed of other documents only if no group is within its snapshot."""

from __future__ import annotations

from itertools import product

import pytest

from raftdoc.database.changes.token import BEGINNING, Joint, Reached, decode_joint, encode_token
from raftdoc.errors import InvalidCursor

LIFE = bytes(8)


def test_one_group_within_its_snapshot_binds_a_token_to_its_feed() -> None:
    for watermarks in product([None, BEGINNING, ("orders", b"7")], repeat=3):
        groups = tuple(Reached(9, watermark) for watermark in watermarks)
        within = next(filter(None, watermarks), None)
        token = encode_token(LIFE, b"open orders", Joint(9, within, None, groups))
        assert decode_joint(token, LIFE, b"open orders", 2) == (LIFE, groups)
        if within is None:
            assert decode_joint(token, LIFE, b"all orders", 2) == (LIFE, groups)
        else:
            with pytest.raises(InvalidCursor, match="within a snapshot of another feed"):
                decode_joint(token, LIFE, b"all orders", 2)
