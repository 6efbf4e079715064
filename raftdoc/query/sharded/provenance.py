"""Documents that pass through the stages of one part, and where each result comes from."""

from __future__ import annotations

from raftdoc.query.plans.execute import Rows
from raftdoc.query.stages.stage import Items


class Passing:
    """Hands on the documents of rows, and knows the place of the one that is under way.

    Stages that work on one document at a time ask for the next one only when nothing more follows from the last.
    """

    __slots__ = ("place",)

    def __init__(self) -> None:
        self.place = b""
        """The id key of the last document that was handed on."""

    def documents(self, rows: Rows) -> Items:
        """Yield the documents, and None as pauses."""
        for row in rows:
            if row is None:
                yield None
            else:
                self.place = row.position.id_key
                yield row.decoded()
