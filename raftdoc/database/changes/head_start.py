"""Tracks which documents the initial snapshot of a feed had already reported before a shard split. No I/O.

Each old shard had its own watermark, and a new shard holds documents from several old shards. So the token keeps the
old watermarks by hash range, and each new shard's snapshot skips the documents at or below them.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from operator import itemgetter
from typing import TypeAlias

from raftdoc.document.shard_hash import HashRange, shard_hash_ranges
from raftdoc.statemachine.shards.service import DEFAULT_DISTRIBUTION, Distribution

Watermark: TypeAlias = tuple[str, bytes]
RangeWatermarks: TypeAlias = tuple[tuple[int, Watermark | None], ...]
"""Pairs of the first hash of a range and its watermark. A watermark of None means that all documents in the range were
reported. The tuple is empty if there was no split.
"""


def combine_watermarks(earlier: RangeWatermarks, watermarks: Sequence[Watermark | None]) -> RangeWatermarks:
    """Combine the marks from earlier splits with the watermarks that the shards of the ending layout have reached."""
    own = tuple(zip([span.lo for span in shard_hash_ranges(len(watermarks))], watermarks, strict=True))
    marks: list[tuple[int, Watermark | None]] = []
    for first_hash in sorted({first_hash for first_hash, _ in (*earlier, *own)}):
        one, other = _watermark_for_hash(own, first_hash), _watermark_for_hash(earlier or own, first_hash)
        mark = None if one is None or other is None else max(one, other)
        if not marks or marks[-1][1] != mark:
            marks.append((first_hash, mark))
    return tuple(marks)


def _watermark_for_hash(marks: RangeWatermarks, id_hash: int) -> Watermark | None:
    return marks[bisect_right(marks, id_hash, key=itemgetter(0)) - 1][1]


class SplitHeadStart:
    """The documents of a new shard that the snapshot had already reported from the old shards."""

    def __init__(self, marks: RangeWatermarks, span: HashRange, distributions: Mapping[str, Distribution]) -> None:
        """`distributions` has the special distributions in the old shards, by the rank of their collections.

        `span` covers the hashes that this shard's documents had there.
        """
        self._marks = marks
        self._distributions = distributions
        within = [
            _watermark_for_hash(marks, span.lo),
            *[mark for first_hash, mark in marks if span.lo < first_hash < span.hi],
        ]
        self.least = min([mark for mark in within if mark is not None], default=None)
        """All documents of the shard up to this key were reported. None if all of its documents were reported."""

    def is_already_reported(self, rank: str, id_key: bytes, document: bytes | None) -> bool:
        """Return whether the snapshot has already passed a document, so that only its changes need to be reported."""
        id_hash = self._distributions.get(rank, DEFAULT_DISTRIBUTION).hash_of(id_key, document)
        mark = _watermark_for_hash(self._marks, id_hash)
        return mark is None or (rank, id_key) <= mark
