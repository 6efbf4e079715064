"""What the initial snapshot of a feed had reported before a split. Pure.

Each old shard had a watermark of its own, and a new shard has documents of several old ones. So the token keeps the old
watermarks by ranges of hashes, and each new shard begins its snapshot without the documents below them.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from operator import itemgetter
from typing import TypeAlias

from raftdoc.document.shard_hash import HashRange, hash_of, spans

Watermark: TypeAlias = tuple[str, bytes]
Marks: TypeAlias = tuple[tuple[int, Watermark | None], ...]
"""The first hash of each range, and its watermark; None: all its documents were reported. Empty: there was no split."""


def marks_after(earlier: Marks, watermarks: Sequence[Watermark | None]) -> Marks:
    """Return the marks at the end of a layout that began with `earlier`, and whose shards have these watermarks."""
    own = tuple(zip([span.lo for span in spans(len(watermarks))], watermarks, strict=True))
    marks: list[tuple[int, Watermark | None]] = []
    for first_hash in sorted({first_hash for first_hash, _ in (*earlier, *own)}):
        one, other = _mark_at(own, first_hash), _mark_at(earlier or own, first_hash)
        mark = None if one is None or other is None else max(one, other)
        if not marks or marks[-1][1] != mark:
            marks.append((first_hash, mark))
    return tuple(marks)


def _mark_at(marks: Marks, id_hash: int) -> Watermark | None:
    return marks[bisect_right(marks, id_hash, key=itemgetter(0)) - 1][1]


class HeadStart:
    """The documents of a new shard that the snapshot had already reported from the old shards."""

    def __init__(self, marks: Marks, span: HashRange, nears: Mapping[str, str]) -> None:
        """`nears` has the option `near` of the collections that have one."""
        self._marks = marks
        self._nears = nears
        within = [_mark_at(marks, span.lo), *[mark for first_hash, mark in marks if span.lo < first_hash < span.hi]]
        self.least = min([mark for mark in within if mark is not None], default=None)
        """All documents up to here were reported. None: all were."""

    def has(self, collection: str, id_key: bytes) -> bool:
        """Return whether the snapshot has passed a document, so that only its changes are reported."""
        mark = _mark_at(self._marks, hash_of(id_key, self._nears.get(collection)))
        return mark is None or (collection, id_key) <= mark
