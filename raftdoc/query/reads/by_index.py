"""Documents of another collection that a join needs, found by an index.

A join by equality looks for the values of one document after the other, as long as that costs less than to read the
whole collection once. So to join a few documents with a large collection takes little. If many documents are joined,
the stage reads the collection into its table at some point, unless the table has no room for it. Both together cost at
most about twice what the better way costs.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import inf
from typing import Final

from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidQuery
from raftdoc.limits import PIPELINE_BYTES_MAX
from raftdoc.query.context import Budget, Context
from raftdoc.query.filters.filter import Filter, parse_filter
from raftdoc.query.plans.costs import COST_OF_FETCH
from raftdoc.query.plans.counters import Counters
from raftdoc.query.plans.execute import Document, Rows
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.find import Selection, run_by_id, seen

COST_OF_SEARCH: Final = 30
"""The cost of a plan for some values. To read the next document of a collection costs 1, as for the planner."""


class ByIndex:
    """See `context.Finder`."""

    def __init__(self, reader: DocumentReader) -> None:
        self._reader = reader
        has_room = reader.document_bytes <= PIPELINE_BYTES_MAX
        self._left: float = reader.document_count if has_room else inf
        """What `equal` may still spend before the whole collection is read."""

    def matching(self, filter: Filter, context: Context, row_count: int | None) -> Iterator[Document | None] | None:
        return self._found(filter, context, row_count, Counters(budget=context.budget))

    def equal(
        self, path: tuple[str, ...], values: list[JsonValue], context: Context
    ) -> Iterator[Document | None] | None:
        if self._left < COST_OF_SEARCH:
            return None
        try:
            filter = parse_filter({".".join(path): {"$in": values}})
        except InvalidQuery:
            # There are too many values, or one that no filter can have.
            return None
        counters = Counters(budget=context.budget)
        found = self._found(filter, context, None, counters)
        self._left -= COST_OF_SEARCH
        return None if found is None else self._paid(found, counters)

    def _found(
        self, filter: Filter, context: Context, row_count: int | None, counters: Counters
    ) -> Iterator[Document | None] | None:
        reader = self._reader
        run = run_by_id(seen(Selection(filter=filter), reader), reader, context, counters, row_count)
        if run.plan.is_full_scan:
            return None
        # The plan that is told of a request is the one for its own collection.
        counters.plan = run.plan
        if run.plan.index is not None:
            context.budget.joined_by.add((reader.life, run.plan.index.name))
        return _documents(run.rows(None), context.budget)

    def _paid(self, found: Iterator[Document | None], counters: Counters) -> Iterator[Document | None]:
        try:
            yield from found
        finally:
            self._left -= COST_OF_FETCH * counters.documents_examined


def _documents(rows: Rows, budget: Budget) -> Iterator[Document | None]:
    for row in rows:
        # Only what the reader may see is counted, because he is told the number.
        budget.joined_count += row is not None
        yield None if row is None else row.decoded()
