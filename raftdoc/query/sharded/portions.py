"""Estimates how many of the first documents of a result one shard has.

Hashes spread documents so evenly that a shard rarely has more, or fewer, than its share by three standard deviations.
So each shard is asked for its share and some more. One that had to give more still is asked again, for as many as can
be needed of it.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final

from raftdoc.query.sharded.rows import Row, rows_of
from raftdoc.query.sharded.share import ShareAnswer

DEVIATIONS: Final = 3


def least(count: int, shard_count: int) -> int:
    """Return how many of the first `count` documents a shard has, or some less."""
    share = count / shard_count
    return count if shard_count == 1 else max(0, math.floor(share - DEVIATIONS * math.sqrt(share)) - 1)


def most(count: int, shard_count: int) -> int:
    """Return how many of the first `count` documents a shard has, or some more."""
    share = count / shard_count
    return min(count, math.ceil(share + DEVIATIONS * math.sqrt(share)) + 1)


def most_bytes(byte_count: int, largest: int, shard_count: int) -> int:
    """Return how many of the first bytes a shard has, or some more, if no document has more than `largest`."""
    return min(byte_count, largest * most(math.ceil(byte_count / largest), shard_count))


def rows_and_gap(shard: int, answer: ShareAnswer) -> Iterator[Row]:
    """Yield the rows of a shard. If it has more of them, a row that ends in its number marks where they are missing."""
    merge_key = b""
    for row in rows_of(answer):
        merge_key = row[0]
        yield row
    if not answer.is_end:
        yield [merge_key, shard]
