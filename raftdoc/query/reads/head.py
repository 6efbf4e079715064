"""The *head* of a rewritten pipeline: its leading stages, which form a query for the planner.

    $match ... $match    $sort    $skip, $limit ...    |    the rest

The remaining stages may not need all documents of this query, but only their count, a sample, or the ends of each
group.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from itertools import chain
from typing import Final, NamedTuple

from raftdoc.limits import INTEGER_MAX
from raftdoc.primitives.records import FrozenRecord
from raftdoc.query.aggregate import Pipeline
from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.ast import And, FilterNode
from raftdoc.query.filters.filter import MATCH_ALL, Filter
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.execute import Document, DocumentSink, MatchedRow, Rows, RowSkipper
from raftdoc.query.plans.insertion_order import follows_insertion_order
from raftdoc.query.plans.plan import Plan
from raftdoc.query.plans.position_token import CursorPosition
from raftdoc.query.plans.requirements import PlanRequirements
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.buffer import DocumentBuffer
from raftdoc.query.reads.columnar import ColumnarScan
from raftdoc.query.reads.count import count_matches
from raftdoc.query.reads.find import FindQuery, PageBuilder
from raftdoc.query.reads.group_ends import GroupEndsSpec, can_skip_scan, parse_group_ends, read_group_end_rows
from raftdoc.query.reads.sample import can_sample, sample_rows
from raftdoc.query.reads.selection import (
    PlanChoice,
    PlanExecution,
    Selection,
    apply_row_filter,
    choose_plans,
    columnar_scan_for,
)
from raftdoc.query.reads.sorted_rows import sort_top_rows
from raftdoc.query.sort import Sort
from raftdoc.query.stages import plain
from raftdoc.query.stages.facet import Facet
from raftdoc.query.stages.group import BucketStage, GroupStage
from raftdoc.query.stages.input_fields import find_input_fields
from raftdoc.query.stages.rewrite import implied_conditions
from raftdoc.query.stages.sort import SortStage
from raftdoc.query.stages.stage import DocumentStream, Stage

_NO_POSITION: Final = CursorPosition("p", 0, b"", b"")


class _InputNeeds(NamedTuple):
    """What a pipeline's later stages need from its leading query. Computed once for each prepared pipeline."""

    counting: tuple[Document, list[str]] | None = None
    """If the first of the later stages only counts: the constant fields of its output, and its count fields' names."""
    is_count_enough: bool = False
    is_report: bool = False
    """Whether some stage must read all its input before producing output, and needs more than the input's count."""
    may_stop_early: bool = False
    """Whether a `$limit` may leave some of the input unread."""


_NO_NEEDS: Final = _InputNeeds()


class PipelineHead(FrozenRecord, frozen=True):
    filter: Filter
    filter_count: int
    """The number of `$match` stages in the head."""
    sort: Sort | None
    skip: int
    limit: int | None
    rest: Pipeline
    needs: _InputNeeds
    """Derived from `rest`, so change `rest` only through `with_rest`."""

    @property
    def stages_after_filter(self) -> tuple[Stage, ...]:
        """All stages after the filter."""
        row_count = None if self.limit is None else min(self.skip + self.limit, INTEGER_MAX)
        return (
            *([] if self.sort is None else [SortStage(self.sort, "/sort", row_count)]),
            *([plain.Skip(self.skip)] if self.skip else []),
            *([] if self.limit is None else [plain.Limit(self.limit)]),
            *self.rest.stages,
        )

    @property
    def is_find(self) -> bool:
        """Whether the whole pipeline is only a find: at most a projection follows the head."""
        rest = self.rest.stages
        return not rest or (len(rest) == 1 and type(rest[0]) is plain.Project)

    def build_requirements(
        self, query: Selection, context: EvaluationContext | None = None, *, is_join: bool = False
    ) -> PlanRequirements:
        """Return the head's plan requirements. `query.filter` combines the head's filter and the row filter."""
        row_count = None if self.limit is None else min(self.skip + self.limit, INTEGER_MAX)
        paths = () if self.sort is None and self.needs.is_count_enough else None
        return PlanRequirements(
            query.filter, self.sort, row_count, paths, query.hint, skip=self.skip, context=context, is_join=is_join
        )

    def to_find_query(self, selection: Selection) -> FindQuery:
        """Return an equivalent find that reads the pipeline's whole result as one page. Requires `is_find`."""
        last = self.rest.stages[0] if self.rest.stages else None
        return FindQuery(
            filter=self.filter,
            hint=selection.hint,
            require_index=selection.require_index,
            documents_max=selection.documents_max,
            sort=self.sort,
            projection=last.projection if type(last) is plain.Project else None,
            limit=self.limit or INTEGER_MAX,
            skip=self.skip,
            is_last_page=True,
        )

    def with_first_filters(self, filters: list[Filter]) -> PipelineHead:
        """Return the head of the same pipeline after a `$match` for each of these filters."""
        is_alone = len(filters) == 1 and self.filter is MATCH_ALL
        filter = filters[0] if is_alone else _combine_filters([*filters, self.filter])
        return self._replace(filter=filter, filter_count=self.filter_count + len(filters))

    def with_condition(self, node: FilterNode) -> PipelineHead:
        """Return the head with an additional condition, which is tested first."""
        return self._replace(filter=Filter(node if self.filter.is_match_all else And((node, self.filter.root))))

    def with_rest(self, rest: Pipeline) -> PipelineHead:
        """Return the same query, followed by other stages."""
        return self._replace(rest=rest, needs=_find_needs(rest))


def split_pipeline_head(stages: Sequence[Stage]) -> PipelineHead:
    """Split stages into the leading query and the rest."""
    filters: list[Filter] = []
    for stage in stages:
        if not isinstance(stage, plain.Match):
            break
        filters.append(stage.filter)
    position = filter_count = len(filters)
    filters += map(Filter, implied_conditions(stages[position:]))
    first = stages[position] if position < len(stages) else None
    sort = first.sort if isinstance(first, SortStage) else None
    position += sort is not None
    skip, limit = 0, None
    for stage in stages[position:]:
        if isinstance(stage, plain.Limit):
            limit = stage.count if limit is None else min(limit, stage.count)
        elif isinstance(stage, plain.Skip) and (limit is None or stage.count < limit):
            skip, limit = skip + stage.count, None if limit is None else limit - stage.count
        else:
            break
        position += 1
    rest = Pipeline(tuple(stages[position:]))
    return PipelineHead(_combine_filters(filters), filter_count, sort, skip, limit, rest, _find_needs(rest))


def _find_needs(rest: Pipeline) -> _InputNeeds:
    if not (stages := rest.stages):
        return _NO_NEEDS
    counting = _parse_count_only_stage(stages[0])
    blocking = (at for at, stage in enumerate(stages) if _is_blocking_stage(stage))
    streaming = stages[: next(blocking, None)]
    is_report = counting is None and len(streaming) < len(stages)
    return _InputNeeds(counting, needs_only_count(stages), is_report, plain.Limit in map(type, streaming))


def _combine_filters(filters: list[Filter]) -> Filter:
    filters = [each for each in filters if not each.is_match_all] or [MATCH_ALL]
    return filters[0] if len(filters) == 1 else Filter(And(tuple([each.root for each in filters])))


def needs_only_count(stages: Sequence[Stage]) -> bool:
    """Return whether the result of the stages depends only on the number of input documents."""
    pivot = next((stage for stage in stages if not isinstance(stage, plain.Limit | plain.Skip)), None)
    if isinstance(pivot, GroupStage):
        return all(each.is_constant for each in (pivot.key, *(field.expression for field in pivot.fields)))
    return isinstance(pivot, plain.Count)


def _is_blocking_stage(stage: Stage) -> bool:
    return isinstance(stage, (GroupStage, BucketStage, plain.Count, SortStage, Facet))


def _parse_count_only_stage(stage: Stage) -> tuple[Document, list[str]] | None:
    """If a stage only counts, return the constant fields of its output document and the names of its count fields."""
    if isinstance(stage, plain.Count):
        return {}, [stage.name]
    if not isinstance(stage, GroupStage) or stage.spec is None or isinstance(stage.spec["_id"], dict | list):
        return None
    names = [name for name in stage.spec if name != "_id"]
    # Compare reprs, because Python treats 1, 1.0 and True as equal. A sum of 1.0 is a double, and a sum of true is 0.
    are_counts = all(repr(stage.spec[name]) in ("{'$sum': 1}", "{'$count': {}}") for name in names)
    is_plain = not isinstance(stage.spec["_id"], str) or not stage.spec["_id"].startswith("$")
    return ({"_id": stage.spec["_id"]}, names) if are_counts and is_plain else None


class PipelineHeadRun:
    """One run of a head over one collection."""

    def __init__(
        self,
        head: PipelineHead,
        selection: Selection,
        reader: DocumentReader,
        context: EvaluationContext,
        *,
        explains: bool = False,
        is_join: bool = False,
    ) -> None:
        """`selection` comes from the request before rewriting. Raises as `choose_plans` does."""
        self._head = head
        self._reader = reader
        self._context = context
        self.counters = QueryCounters(documents_max=selection.documents_max, budget=context.budget)
        # `require_index` does not apply to a pipeline that has no leading filter of its own.
        require_index = selection.require_index and not selection.filter.is_match_all
        if head.filter is not selection.filter or require_index != selection.require_index:
            hint, most = selection.hint, selection.documents_max
            selection = Selection(filter=head.filter, hint=hint, require_index=require_index, documents_max=most)
        self._query = query = apply_row_filter(selection, reader)
        rest = head.rest.stages
        self._next = rest[0] if rest else None
        self._run: PlanExecution | None = None
        self._ends: GroupEndsSpec | None = None
        self.wanted = head.build_requirements(query, context, is_join=is_join)
        self.plans = self._choose_plans(explains=explains)

    @property
    def plan(self) -> Plan:
        """The plan that gave the last rows."""
        return self.plans.chosen if self._run is None else self._run.plan

    def replace_plan(self, plan: Plan, filter: Filter) -> None:
        """Make the next call of `output` run `plan`. `filter` has the conditions that the plan's ranges do not enforce.

        The pipeline must consist only of its leading query. The plan is also set as the hint, because `output` could
        otherwise choose a columnar scan, which ignores the ranges.
        """
        # Safety: drop `plan.residual`, the list of conditions still to be tested. It identifies them by their positions
        # in the original filter, and those positions do not apply to the new `filter`.
        plan = plan if plan.residual is None else plan._replace(residual=None)
        self.plans, self._query = PlanChoice(plan, ()), Selection(filter=filter, hint=plan.name)

    def _choose_plans(self, *, explains: bool) -> PlanChoice:
        head, wanted = self._head, self.wanted
        if self._next is None:
            return choose_plans(self._query, self._reader, wanted, explains=explains)
        if head.needs.counting is not None:
            self.wanted = wanted._replace(sort=None, row_count=None, paths=(), skip=0, is_ordered=False)
        elif not head.skip and head.limit is None and (ends := self._find_group_ends()) is not None:
            plans = choose_plans(self._query, self._reader, wanted._replace(sort=ends.sort), explains=explains)
            known = (plans.chosen, *plans.rejected)
            # The costs ignore seeks. With seeks, an exact plan reads little more than the result, so consider those
            # plans too.
            for plan in [each for each in known if each is plans.chosen or each.is_exact]:
                if can_skip_scan(plan, ends, self._query.filter):
                    self._ends = ends
                    return PlanChoice(plan, tuple([each for each in known if each is not plan]))
        return choose_plans(self._query, self._reader, self.wanted, explains=explains)

    def _find_group_ends(self) -> GroupEndsSpec | None:
        """Return the `GroupEndsSpec` of the next stage, or None. An index cannot provide them in insertion order."""
        is_by_insertion = follows_insertion_order(self.wanted, self._reader.insertion_order)
        return None if is_by_insertion else parse_group_ends(self._next, self._head.sort)

    def output(self, buffer: DocumentBuffer | None = None) -> tuple[Rows, Pipeline]:
        """Return the rows, and the remaining stages that turn these rows into the pipeline's result.

        If there are such stages, or the run is for a join, documents may go to `buffer` instead of becoming rows. So
        the caller must read the rows through that buffer.
        """
        if not self._head.needs.is_report or (scan := self.choose_column_scan()) is None:
            return self._output_from_plan(buffer)
        return self._output_from_columns(scan), Pipeline(())

    def run_as_find(self) -> Iterator[bytes | None]:
        """Return the result of a pipeline that is only a find, as JSON, with pauses."""
        query = self._head.to_find_query(self._query)
        page = PageBuilder(query, self._context, query.limit)
        return page.iter_documents(self.rows(RowSkipper(self._head.skip), page))

    def choose_column_scan(self) -> ColumnarScan | None:
        """Return the columnar scan, or None if the read should use its ordinary plan."""
        if self._ends is not None or (self.wanted.row_count is not None and self.plans.chosen.sort != "memory"):
            return None
        return columnar_scan_for(self.plans, self._query, self._reader, self._context, self.counters)

    def _output_from_columns(self, scan: ColumnarScan) -> Rows:
        stages, buffer = self._head.stages_after_filter, DocumentBuffer()
        if (computed := (yield from scan.columns.run_leading_stages(scan, stages))) is not None:
            rows, rest = computed.rows, Pipeline(stages[computed.stage_count :])
        elif self._head.sort is None and (chosen := (yield from scan.columns.select_rows(scan, stages))) is not None:
            rows, rest = chosen, Pipeline(stages)
        else:
            rows, rest = self._output_from_plan(buffer)
        for document in rest.run(decode_rows(rows, rest, buffer), self._context):
            yield None if document is None else MatchedRow(_NO_POSITION, None, document)

    def _output_from_plan(self, buffer: DocumentBuffer | None = None) -> tuple[Rows, Pipeline]:
        head, stage = self._head, self._next
        if head.needs.counting is not None:
            return self._emit_count_row(*head.needs.counting), Pipeline(head.rest.stages[1:])
        if isinstance(stage, plain.Sample) and (sample := self.sample(stage.size)) is not None:
            return sample, Pipeline(head.rest.stages[1:])
        # Don't buffer if a later `$limit` may stop early: documents that it never reads would count as examined.
        if buffer is not None and not head.needs.may_stop_early and (stage is not None or self.wanted.is_join):
            buffer.capacity = head.limit or INTEGER_MAX
            return self.rows(RowSkipper(head.skip), buffer), head.rest
        rows = self.rows(RowSkipper(head.skip))
        return rows if head.limit is None else _limit_rows(rows, head.limit), head.rest

    def count(self) -> Generator[None, None, int]:
        """Return the number of documents that the head outputs. Yields pauses."""
        skip, limit = self._head.skip, self._head.limit
        most = None if limit is None else skip + limit
        total = yield from count_matches(self.plans, self._query, self._reader, self._context, self.counters, most)
        return max(0, (total if most is None else min(total, most)) - skip)

    def sample(self, size: int) -> Rows | None:
        """Return a random sample of the head's documents, or None if sampling requires reading all of them."""
        head, query = self._head, self._query
        is_all = query.filter.is_match_all and head.sort is None and not head.skip and head.limit is None
        if not is_all or not can_sample(size, self._reader):
            return None
        self.counters.begin_plan(self.plans.chosen)
        return sample_rows(size, self._reader, self._context, self.counters)

    def rows(self, skip: RowSkipper, sink: DocumentSink | None = None) -> Rows:
        """Return the matching documents in sort order, or at least those that the remaining stages need."""
        reading = self._reader, self._context, self.counters
        if self._ends is not None:
            return read_group_end_rows(self.plans.chosen, self._ends, self._query.filter, *reading)
        if self.plans.chosen.sort != "memory":
            self._run = PlanExecution(self.plans, self._query, *reading, row_count=self.wanted.row_count)
            return self._run.rows(None, skip, sink)
        run, sort = PlanExecution(self.plans, self._query, *reading), self._head.sort
        assert sort is not None, run.plan
        scan, limit = self.choose_column_scan(), self.wanted.row_count or INTEGER_MAX
        rows = sort_top_rows(
            scan, run, sort, self._reader, self._context, limit=limit, sink=None if skip.left else sink
        )
        return skip.skip_rows(rows) if skip.left else rows

    def _emit_count_row(self, constant: Document, names: list[str]) -> Rows:
        count = yield from self.count()
        if count:
            yield MatchedRow(_NO_POSITION, None, constant | dict.fromkeys(names, count))


def decode_rows(rows: Rows, pipeline: Pipeline, buffer: DocumentBuffer) -> DocumentStream:
    """Decode the rows and the buffered documents into the input stream of a pipeline, including the pause points."""
    return chain.from_iterable(buffer.decode_batches(rows, find_input_fields(pipeline.stages)))


def _limit_rows(rows: Rows, count: int) -> Rows:
    for row in rows:
        yield row
        count -= row is not None
        if not count:
            return
