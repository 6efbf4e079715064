"""What a query has read, and how much it may read."""

from __future__ import annotations

from typing import Final

from raftdoc.errors import QueryOverBudget
from raftdoc.primitives.records import Record, factory
from raftdoc.query.context import QueryBudget
from raftdoc.query.plans.plan import Plan

MAX_DOCUMENTS_EXCEEDED: Final = 50


class QueryCounters(Record):
    """The counters of a query. `documents_max` is its budget."""

    documents_examined: int = 0
    keys_examined: int = 0
    documents_max: int | None = None
    budget: QueryBudget = factory(QueryBudget)
    """The loop steps for expressions in the filter, and in the consumer of the rows."""
    plan: Plan | None = None
    """The first plan that ran, or the plan that won a race against it."""
    scanned_to: bytes | None = None
    """The id key of the last document that a scan has tested."""
    is_on_columns: bool = False
    """Whether columnar execution produced the result instead of the plan."""

    def begin_plan(self, plan: Plan) -> None:
        """Record that a plan has started, for the diagnostics of running requests."""
        if self.plan is None:
            self.plan = plan
            self.budget.costs = self.budget.costs or self

    def count_document(self) -> None:
        """Count a document.

        Raises:
            QueryOverBudget: the query may not examine any more documents.
        """
        self.documents_examined += 1
        if self.documents_max is not None and self.documents_examined > self.documents_max:
            raise build_documents_max_error(self.documents_max)


def build_documents_max_error(documents_max: int) -> QueryOverBudget:
    """Return the error of a query that may not examine any more documents."""
    return QueryOverBudget(
        f"the query would examine more than {documents_max} documents",
        pointer="/max_docs_examined",
        mongo_code=MAX_DOCUMENTS_EXCEEDED,
    )
