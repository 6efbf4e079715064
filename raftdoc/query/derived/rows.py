"""The id and the revision of each row of a segment. Rows are in the order of their ids.

Three flat arrays hold them: a million rows take 25 MB, and the garbage collector never looks at them.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise

import msgpack


class SegmentRows:
    __slots__ = ("_id_keys", "_offsets", "revisions")

    def __init__(self, id_keys: bytes, offsets: array[int], revisions: array[int]) -> None:
        self._id_keys = id_keys
        self._offsets = offsets
        self.revisions = revisions

    @classmethod
    def of(cls, id_keys: Sequence[bytes], revisions: Sequence[int]) -> SegmentRows:
        """Return the rows of ascending id keys."""
        return cls(b"".join(id_keys), array("Q", accumulate(map(len, id_keys), initial=0)), array("Q", revisions))

    @classmethod
    def decode(cls, data: bytes) -> SegmentRows:
        """Return the rows that `encode` has written on this machine."""
        id_keys, offsets, revisions = msgpack.unpackb(data)
        return cls(id_keys, array("Q", offsets), array("Q", revisions))

    def encode(self) -> bytes:
        data: bytes = msgpack.packb((self._id_keys, self._offsets.tobytes(), self.revisions.tobytes()))
        return data

    def __len__(self) -> int:
        return len(self.revisions)

    def id_key(self, row: int) -> bytes:
        return self._id_keys[self._offsets[row] : self._offsets[row + 1]]

    def id_keys(self) -> Iterator[bytes]:
        joined = self._id_keys
        return (joined[start:stop] for start, stop in pairwise(self._offsets))

    def row_after(self, id_key: bytes) -> int:
        """Return the first row whose id is above a key; the number of rows if there is none."""
        return bisect_right(range(len(self)), id_key, key=self.id_key)

    def rows_of(self, id_keys: Sequence[bytes]) -> Iterator[int]:
        """Yield the rows of those ascending id keys that the segment has."""
        count = len(self)
        if not count:
            return
        # New ids rise, so most of them lie behind the last row of an old segment.
        start, stop = bisect_left(id_keys, self.id_key(0)), bisect_left(id_keys, self.id_key(count - 1) + b"\0")
        row = 0
        for id_key in id_keys[start:stop]:
            row = bisect_left(range(count), id_key, row, key=self.id_key)
            if self.id_key(row) == id_key:
                yield row
