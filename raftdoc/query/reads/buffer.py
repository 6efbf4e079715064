"""Passes the documents that a plan finds to the stages of a pipeline in batches, without a row for each."""

from __future__ import annotations

from collections.abc import Iterator, Sequence, Set
from typing import Final

from raftdoc.document.members import choose_fields_decoder
from raftdoc.limits import INTEGER_MAX
from raftdoc.primitives.records import Record, factory
from raftdoc.query.plans.execute import ROWS_PER_PAUSE, Document, Rows

PAUSE: Final = (None,)
"""A batch that has no documents, only a pause point."""


class DocumentBuffer(Record):
    """A `DocumentSink` that buffers stored documents until the plan yields its next row or pause point."""

    _bodies: list[bytes] = factory(list)
    capacity: int = INTEGER_MAX
    is_closed: bool = False
    byte_count: int = 0
    """The stored size of the documents that have arrived, in batches or as rows. The caller may reset it."""

    def try_add_batch(self, bodies: list[bytes]) -> bool:
        self._bodies += bodies
        self.byte_count += sum(map(len, bodies))
        self.capacity -= len(bodies)
        self.is_closed = not self.capacity
        return True

    def decode_batches(self, rows: Rows, names: Set[str] | None = None) -> Iterator[Sequence[Document | None]]:
        """Yield up to `capacity` documents from the buffer and `rows`, in batches and in the plan's order.

        Yield PAUSE at pause points. If `names` is given, the caller may read only these top-level fields.
        """
        for row in rows:
            if self._bodies:
                yield from self._decode_bodies(names)
            if row is None:
                yield PAUSE
                continue
            self.byte_count += len(row.body or b"")
            self.capacity -= 1
            yield (row.decode_document(names),)
            if not self.capacity:
                return
        yield from self._decode_bodies(names)

    def _decode_bodies(self, names: Set[str] | None) -> Iterator[Sequence[Document | None]]:
        bodies, self._bodies = self._bodies, []
        # Decode only the named fields if there are enough documents to pay for building a special decoder.
        decode = choose_fields_decoder(names if len(bodies) >= ROWS_PER_PAUSE else None)
        for start in range(0, len(bodies), ROWS_PER_PAUSE):
            if start:
                yield PAUSE
            yield decode(bodies[start : start + ROWS_PER_PAUSE])
