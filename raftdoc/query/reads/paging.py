"""Results that are computed once and read in pages.

A request returns the first page, and writes the `RemainingRows` to a temporary file. The node retains that file, and
replaces it with a `PageBookmark` in the response (`database.reads.results`). A bookmark holds an offset, so a retry
gets the same
page.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Final, NamedTuple

from raftdoc.ids import NodeId
from raftdoc.primitives.records import Record, factory
from raftdoc.query.context import QueryBudget
from raftdoc.query.plans.position_token import CursorPosition
from raftdoc.query.spool import Spool

NO_LIMIT: Final = 1 << 60


class Paging(NamedTuple):
    """How a caller reads a result."""

    limit: int
    bytes_max: int
    """The first page ends with `limit` documents, or as soon as it has this size."""
    row_count: int = NO_LIMIT
    """The total number of documents that the caller of a find may read over all pages."""


class RemainingRows(NamedTuple):
    """The rows of a result after its first page."""

    spool: Spool
    """Each row is a document, its sort key and its id key."""
    epoch: int | None = None
    """The epoch of a find's collection, or 0 for a view. None for a pipeline, which cannot continue without them."""
    is_end: bool = True
    """False if the find has more documents than were computed."""


class PageBookmark(NamedTuple):
    """Where the next page of a kept result begins."""

    node: NodeId
    result: int
    offset: int


class Pager(Record):
    """Splits a result into its first page, kept in memory, and the rest, written to a spool."""

    _paging: Paging
    _budget: QueryBudget
    documents: list[bytes] = factory(list)
    """The first page."""
    last_keys: tuple[bytes, bytes] = b"", b""
    """The position of its last document."""
    _byte_count: int = 0
    _spool: Spool | None = None

    def add(self, document: bytes, sort_key: bytes = b"", id_key: bytes = b"") -> bool:
        """Add a document. Return whether a pause is due.

        Raises:
            QueryOverBudget: the node has no space for it.
        """
        if self._spool is None:
            if len(self.documents) < self._paging.limit and self._byte_count < self._paging.bytes_max:
                self.documents.append(document)
                self._byte_count += len(document)
                self.last_keys = sort_key, id_key
                return False
            self._spool = Spool(self._budget)
        return self._spool.add((document, sort_key, id_key), len(document) + len(sort_key))

    def remaining_rows(self, epoch: int | None = None, *, is_end: bool = True) -> RemainingRows | None:
        """Return the documents after the first page, or None if there are none. Raises as `add` does."""
        if self._spool is None:
            return None
        self._spool.seal()
        return RemainingRows(self._spool, epoch, is_end)


def read_page(
    rest: RemainingRows, offset: int, paging: Paging
) -> Generator[tuple[list[bytes], CursorPosition | None] | None, None, None]:
    """Yield None as pauses, and finally a page starting at `offset`. For a find, include the position of its last
    document.
    """
    documents: list[bytes] = []
    bytes_left, sort_key, id_key = paging.bytes_max, b"", b""
    for number, block in enumerate(rest.spool.blocks(offset, min(offset + paging.limit, len(rest.spool)))):
        if number:
            yield None
        for row in block:
            document, sort_key, id_key = row
            documents.append(document)
            bytes_left -= len(document)
            if bytes_left <= 0:
                break
        if bytes_left <= 0:
            break
    yield documents, None if rest.epoch is None or not id_key else CursorPosition("s", rest.epoch, sort_key, id_key)
