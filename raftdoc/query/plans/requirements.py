"""The input of the planner: what a request needs from a plan."""

from __future__ import annotations

from raftdoc.document.path import Path
from raftdoc.primitives.records import FrozenRecord
from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.filter import Filter
from raftdoc.query.sort import Sort


class PlanRequirements(FrozenRecord, frozen=True):
    """The properties of a query that matter for the plan."""

    filter: Filter
    sort: Sort | None = None
    row_count: int | None = None
    """The number of rows after which reading may stop, including skipped rows. None if all rows are needed."""
    paths: tuple[Path, ...] | None = None
    """The paths needed from each row, apart from those in the filter. None if the whole document is needed."""
    hint: str | None = None

    is_ordered: bool = True
    """Whether the order matters. Without a sort, it is that of the ids."""
    uses_branches: bool = True
    """Whether to derive ranges from `$or`, `$expr`, negations and very long lists, and from several conditions on an
    array. That can take long.
    """
    skip: int = 0
    is_distinct: bool = False
    """Whether only the distinct values of the single path are needed."""
    context: EvaluationContext | None = None
    """Supplies the values of the variables in `$expr`."""
    has_text_ids: bool = True
    """Whether an id may contain a string. If so, id order differs from the order under a collation."""
    needs_origins: bool = False
    """Whether each distinct value must come with the ids of all documents that contain it."""
    is_join: bool = False
    """Whether the plan reads the documents that a stage joins, and not the main input of the request."""
