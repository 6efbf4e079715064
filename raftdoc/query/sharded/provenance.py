"""Tracks which document each result of a shard's stages comes from."""

from __future__ import annotations

from raftdoc.query.plans.execute import MatchedRow, Rows
from raftdoc.query.plans.plan import Plan
from raftdoc.query.stages.stage import DocumentStream


def merge_key_of(row: MatchedRow, plan: Plan) -> bytes:
    """Return the key by which the rows of an unsorted read are merged with those of other shards."""
    return row.position.first + row.position.id_key if plan.insertions else row.position.id_key


class MergeKeyTracker:
    """Yields the documents of rows, and remembers the merge key of the current one.

    This works because per-document stages pull the next document only after yielding all output for the previous one.
    """

    __slots__ = ("merge_key",)

    def __init__(self) -> None:
        self.merge_key = b""
        """The merge key of the last document yielded."""

    def documents(self, rows: Rows, plan: Plan) -> DocumentStream:
        """Yield the documents, and None as pauses."""
        for row in rows:
            if row is None:
                yield None
            else:
                self.merge_key = merge_key_of(row, plan)
                yield row.decode_document()
