"""Finds the documents that a `$lookup` joins to each document of its input.

An equality join takes its input in batches. It looks up the values of a batch together, and puts the matches in a hash
table. The equality is either `localField` = `foreignField`, or one between a field and a variable in the first `$match`
of the pipeline. There are three fallback strategies:

- Once the lookups have cost as much as reading the whole collection, it is read into a hash table, if it fits.
- A batch whose matches do not fit in memory is halved. The matches of a single document are streamed.
- If an index lets the pipeline read only some of a value's matches, as with a `$limit`, each value is looked up
  separately. If one query plan serves all values, the results of a batch still go into one hash table. Otherwise
  the pipeline is planned again for each input document.

A pipeline that depends on neither the document nor random numbers runs only once.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Generator, Hashable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, chain, repeat, takewhile
from typing import Final, NamedTuple, TypeAlias

from raftdoc.document.key import try_encode_object_ids
from raftdoc.document.path import MISSING, Path, elements_at
from raftdoc.errors import InvalidQuery
from raftdoc.limits import MIB
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.expression import Expression, evaluate
from raftdoc.query.expressions.scope import Value
from raftdoc.query.filters.ast import And, In
from raftdoc.query.filters.equalities import is_scalar
from raftdoc.query.filters.filter import MATCH_ALL
from raftdoc.query.filters.normal import SCALAR_TYPES, is_ordinary_scalar
from raftdoc.query.stages.correlation import JoinCorrelation
from raftdoc.query.stages.join_notes import record_collection_access, record_join_read
from raftdoc.query.stages.join_table import JoinHashTable, compute_keys, filter_by_values, read_column, sort_by_id
from raftdoc.query.stages.plain import Match
from raftdoc.query.stages.stage import (
    DOCUMENTS_PER_PAUSE,
    Document,
    DocumentStream,
    JoinEquality,
    JoinFinder,
    JoinSeek,
    RunnablePipeline,
    StageMemoryMeter,
    with_periodic_pauses,
)
from raftdoc.query.values.collation import Collation
from raftdoc.query.values.extent import estimate_json_bytes

FIRST_BATCH_SIZE: Final = 128
"""The size of the first batch, if an index finds the matches. Each later batch is four times as large."""
BATCH_BYTES_MAX: Final = 8 * MIB
TABLE_BYTES_MAX: Final = 32 * MIB
"""The most bytes of JSON for the matches of a batch, or for a whole collection."""
EVENT_LOOP_VALUES_MAX: Final = 256
"""Planning a lookup of more values takes too long for the event loop."""
JOINED_PER_PAUSE: Final = 16
"""The number of input documents to join between two yields to the event loop.

It is low because each input document can have many matches.
"""
RUN_COST_DOCUMENTS: Final = 4
"""A document that is joined without a hash table takes longer, so it counts as this many in JOINED_PER_PAUSE."""
VALUES_PER_PAUSE: Final = 256
_NO_FILTER: Final[list[Value]] = []
"""Marks an input document whose join values cannot be looked up, because they are not scalars or failed to evaluate."""


class JoinSpec(NamedTuple):
    """The parsed description of a `$lookup`'s join."""

    collection: str | None
    fields: tuple[Path, Path] | None
    """The paths in the two collections whose values have to be equal."""
    let: tuple[tuple[str, Expression], ...]
    pipeline: RunnablePipeline | None
    own: RunnablePipeline | None
    """A pipeline that produces the joined documents instead of the collection. It is either a leading `$documents`
    stage, split off when joining by fields, or the collection read through the stages of `through`.
    """
    pointer: str
    draws: bool
    """Whether the pipeline uses random numbers."""
    correlation: JoinCorrelation | None
    collation: Collation | None
    needs_few_matches: bool
    """Whether the pipeline has a limit or a further condition, so it may need only some matches of a join value."""
    is_search: bool
    """Whether the pipeline begins with `$text` or `$geoNear`. These need an index plan, so a hash table cannot help."""
    seek_pipeline: RunnablePipeline | None
    """The pipeline without the join's equality, to be planned once for all join values. None if that cannot work."""


JoinedDocuments: TypeAlias = tuple[Iterable[tuple[Document, Iterable[Document | None]]], bool]
"""A list of (input document, its matches), and a flag: True if the matches were already charged to the memory limit.

Consume the matches of one input document before advancing to the next, because advancing rebinds the `let` variables.
"""


def scan_collection(context: EvaluationContext, collection: str | None) -> DocumentStream:
    """Iterate over a collection. If `collection` is None, yield nothing."""
    if collection is None:
        return
    assert context.reader is not None, collection
    record_collection_access(collection, context)
    budget = context.budget
    yield from budget.leave_event_loop()
    for document in with_periodic_pauses(context.reader.documents(collection), context):
        budget.joined_count += document is not None
        yield document


def run_on_collection(collection: str | None, pipeline: RunnablePipeline, context: EvaluationContext) -> DocumentStream:
    """Run a pipeline over a collection, or over an empty input if `collection` is None."""
    record_join_read(collection, pipeline.stages, context)
    finder = None if pipeline.has_source_stage else get_finder(collection, context)
    return (
        pipeline.run(scan_collection(context, collection), context) if finder is None else finder.run(pipeline, context)
    )


def get_finder(collection: str | None, context: EvaluationContext) -> JoinFinder | None:
    """Return the finder of a collection, or None if only a full scan is possible."""
    if collection is None or context.reader is None:
        return None
    record_collection_access(collection, context)
    finder: JoinFinder | None = context.reader.get_finder(collection)
    return finder


def join_documents(
    join: JoinSpec, documents: Iterable[Document | None], context: EvaluationContext
) -> Iterator[JoinedDocuments | None]:
    """Yield batches of input documents, each document with its matches. Yield None at pause points."""
    # `$documents` may produce different documents each time, so they cannot be cached in a table.
    is_made = join.own is not None and join.own.has_source_stage and not join.own.has_constant_source
    if join.fields is not None and not (is_made and (join.let or join.draws)):
        return _EqualityJoin(join, join.fields[1], context).join_documents(iter(documents))
    if join.correlation is not None:
        return _EqualityJoin(join, join.correlation.path, context).join_documents(iter(documents))
    run = _PipelineJoin(join, context).run_for_document
    return (None if document is None else ([(document, run(document))], False) for document in documents)


def _local_values(document: Document, path: Path) -> list[Value]:
    """Return the values to look up: the elements of arrays, or null if there is no value in the whole document."""
    return elements_at(document, path) or [None]


def _can_seek(values: Sequence[Value]) -> bool:
    return len(values) == 1 and is_ordinary_scalar(values[0])


def _is_exact_match(table: JoinHashTable, listed: Sequence[Sequence[Value]]) -> bool:
    """Return whether the table's matches for the join values in `listed` are sure to satisfy the `$expr` equality.

    If so, they need not be tested again. The two can disagree, because the hash table treats null like a missing field
    and matches array elements, and the equality does neither.
    """
    has_filters = id(_NO_FILTER) not in map(id, listed)
    return has_filters and not table.may_have_arrays and None not in chain.from_iterable(listed)


def _evaluate_let(join: JoinSpec, document: Document, context: EvaluationContext) -> dict[str, Value]:
    variables = {**context.variables}
    for name, expression in join.let:
        variables[name] = evaluate(expression, document, context)
    return variables


def _bind_filters(pipeline: RunnablePipeline | None, context: EvaluationContext) -> RunnablePipeline | None:
    """Compile a pipeline's filters once, for many runs in `context`. Return None if it has no stages."""
    if pipeline is None or not pipeline.stages:
        return None
    return pipeline.with_stages(
        Match(each.filter, each.spec, each.pointer, each.fields, each.filter.bind(context))
        if type(each) is Match
        else each
        for each in pipeline.stages
    )


class _PipelineJoin:
    """Executes a `$lookup` by running its whole pipeline, for joins that cannot use a hash table."""

    def __init__(self, join: JoinSpec, context: EvaluationContext) -> None:
        self._join = join
        self._context = context
        self._fixed: list[Document] | None = None

    def run_for_document(self, document: Document) -> DocumentStream:
        join = self._join
        assert join.pipeline is not None, join.pointer
        if join.fields is None and not join.let and not join.draws:
            return self._run_once_cached(join.pipeline)
        context = self._context.with_variables(_evaluate_let(join, document, self._context))
        if join.fields is None or join.own is None:
            return run_on_collection(join.collection, join.pipeline, context)
        local, foreign = join.fields
        others = filter_by_values(join.own.run((), context), foreign, _local_values(document, local), join.collation)
        return join.pipeline.run(others, context)

    def _run_once_cached(self, pipeline: RunnablePipeline) -> DocumentStream:
        if self._fixed is None:
            held: list[Document] = []
            meter = StageMemoryMeter(self._join.pointer, self._context)
            for document in run_on_collection(self._join.collection, pipeline, self._context):
                if document is None:
                    yield None
                else:
                    meter.charge_and_retain(document)
                    held.append(document)
            self._fixed = held
        yield from with_periodic_pauses(self._fixed, self._context)


class _EqualityJoin:
    """One run of a join by the values at a path of the other collection."""

    def __init__(self, join: JoinSpec, path: Path, context: EvaluationContext) -> None:
        self._join = join
        self._path = path
        self._context = context
        self._inner = context if join.pipeline is None else context.with_variables({})
        """The context of all runs of the pipeline. Its variables are replaced for each document."""
        self._bound: dict[bool, RunnablePipeline | None] = {}
        """The compiled pipeline to run on the matches from a hash table. The key is True for the variant that omits the
        `$expr` equality, and False for the variant that tests it again.
        """
        self._finder: JoinFinder | None = None
        self._whole: JoinHashTable | None = None
        self._may_read_whole = True
        self._size = self._size_max = 0
        """The size of the next batch, and the maximum batch size."""
        self._matches_max: int | None = None
        """If documents have more matches than this, it is cheaper to run the pipeline separately for each."""
        self._sorts_by_id = False
        """Whether the matches from a table are sorted, to be in the order in which a separate lookup finds them."""
        self._may_seek = join.seek_pipeline is not None
        self._seek: JoinSeek | None = None
        self._unpaused_count = 0
        # The current batch of input, as parallel lists. Finished documents are removed from the front, to free memory
        # gradually.
        self._documents: list[Document] = []
        self._variables: list[Mapping[str, Value]] = []
        self._values: list[Sequence[Value]] = []
        self._keys: list[Sequence[Hashable]] = []

    def join_documents(self, documents: DocumentStream) -> Iterator[JoinedDocuments | None]:
        has_more = True
        while has_more:
            try:
                has_more = yield from self._read_batch(documents)
            except InvalidQuery:
                # Flush first: a `$limit` may end the pipeline before the failing document is needed.
                yield from self._flush_batch()
                raise
            yield from self._flush_batch()

    def _read_batch(self, documents: DocumentStream) -> Generator[None, None, bool]:
        """Read the next batch. Return False at the end of the input."""
        join, batch, byte_count = self._join, self._documents, 0
        for document in documents:
            if document is None:
                yield
                continue
            if not self._size:
                self._initialize()
            if join.let:
                self._variables.append(_evaluate_let(join, document, self._context))
            batch.append(document)
            byte_count += estimate_json_bytes(document)
            if (len(batch) >= self._size and len(batch) >= JOINED_PER_PAUSE) or byte_count > BATCH_BYTES_MAX:
                return True
        return False

    def _initialize(self) -> None:
        """Choose the join strategy. The other collection is not accessed before the first document."""
        join = self._join
        if self._context.budget.joined_reads is not None:
            # Record an empty read first. Otherwise, opening the collection would add the whole collection to the
            # request's read set. Each batch then adds the values that it looks up.
            record_join_read(join.collection, (), self._context, JoinEquality(self._path, (), join.collation))
        self._finder = None if join.own is not None else get_finder(join.collection, self._context)
        if self._finder is not None:
            conditions = [] if join.fields is None else [In(self._path, (None,))]
            first = None if join.pipeline is None else join.pipeline.filter
            self._sorts_by_id = self._finder.needs_id_sort(And((*conditions, (first or MATCH_ALL).root)))
        self._choose_strategy()

    def _choose_strategy(self) -> None:
        join, finder = self._join, self._finder
        cost = None if finder is None else finder.lookup_cost(self._path)
        self._matches_max = 0 if join.is_search else cost if join.needs_few_matches else None
        self._size_max = 1 if self._matches_max == 0 else DOCUMENTS_PER_PAUSE if finder is None else finder.values_max
        self._size = self._size_max if cost is None else min(FIRST_BATCH_SIZE, self._size_max)

    def _try_prepare_seek(self) -> None:
        pipeline, values = self._join.seek_pipeline, self._values[0]
        if self._finder is not None and pipeline is not None and _can_seek(values):
            self._may_seek = False
            self._seek = self._finder.prepare_seek(pipeline, self._inner, self._path, values[0])
            if self._seek is not None:
                # Each join value now needs its own index seek, which is expensive. So start with a small batch of input
                # documents, because a later `$limit` may not need more.
                self._size, self._size_max = JOINED_PER_PAUSE, EVENT_LOOP_VALUES_MAX

    def _flush_batch(self) -> Iterator[JoinedDocuments | None]:
        """Yield the documents of the batch with their joined documents."""
        documents = self._documents
        while (start := len(self._values)) < len(documents):
            if start:
                yield None
            if not self._try_add_column():
                yield from self._add_values_of_each(min(len(documents), start + VALUES_PER_PAUSE))
            if self._context.budget.joined_reads is not None:
                yield from self._record_join_reads(start)
        while documents:
            if self._matches_max == 0 and self._seek is None:
                # The runs so far may have shown that no index serves them, so choose the strategy again.
                self._choose_strategy()
                if self._may_seek and self._matches_max == 0 and len(documents) > 1:
                    self._try_prepare_seek()
            if self._whole is None and self._pays_to_read_whole:
                yield from self._read_whole_table()
            table = self._whole
            count = len(documents) if table is not None else 1 if self._size == 1 else self._count_lookup_documents()
            if table is None and count > 1 and (table := (yield from self._look_up(count))) is None:
                continue
            while count:
                if self._unpaused_count >= JOINED_PER_PAUSE:
                    self._unpaused_count = 0
                    yield None
                taken = min(count, JOINED_PER_PAUSE)
                yield self._join_first(taken, table)
                del documents[:taken], self._variables[:taken], self._values[:taken], self._keys[:taken]
                count -= taken
                self._unpaused_count += RUN_COST_DOCUMENTS if table is None else taken
            if table is not None and table is not self._whole:
                yield from table.clear()
            self._size = min(4 * self._size, self._size_max)

    def _try_add_column(self) -> bool:
        """Fast path: append the join values of the next input documents to `_values`, all in one step.

        Return False, and append nothing, unless each of these documents has a single join value.
        """
        join, start = self._join, len(self._values)
        column = None
        if join.fields is not None:
            column = read_column(self._documents[start : start + VALUES_PER_PAUSE], join.fields[0])
        elif join.correlation is not None and join.correlation.variable is not None:
            listed = [each.get(join.correlation.variable) for each in self._variables[start : start + VALUES_PER_PAUSE]]
            column = listed if SCALAR_TYPES.issuperset(map(type, listed)) or try_encode_object_ids(listed) else None
        if column is None:
            return False
        self._values += zip(column)
        self._keys += zip(compute_keys(column, join.collation))
        return True

    def _add_values_of_each(self, stop: int) -> Iterator[None]:
        join, value_count = self._join, 0
        for position in range(len(self._values), stop):
            if join.fields is not None:
                values = _local_values(self._documents[position], join.fields[0])
            else:
                values = self._evaluate_correlation(position)
            keys: list[Hashable] = []
            for start in range(0, len(values), VALUES_PER_PAUSE):
                keys += compute_keys(part := values[start : start + VALUES_PER_PAUSE], join.collation)
                if (value_count := value_count + len(part)) >= VALUES_PER_PAUSE:
                    value_count = 0
                    yield
            self._values.append(values)
            self._keys.append(keys)
            if self._context.budget.start_next_document():
                yield

    def _evaluate_correlation(self, position: int) -> list[Value]:
        correlation = self._join.correlation
        assert correlation is not None, self._join.pointer
        self._inner.variables = self._variables[position]
        try:
            value = evaluate(correlation.value, {}, self._inner)
        except InvalidQuery:
            # Don't raise yet. The pipeline evaluates the expression again, and fails only if it has a document to test.
            values = None
        else:
            values = value if correlation.is_list else [None if value is MISSING else value]
        return values if type(values) is list and all(map(is_scalar, values)) else _NO_FILTER

    def _record_join_reads(self, start: int) -> Iterator[None]:
        """Add the join's lookups for the batch's documents from `start` on to the request's read set."""
        join, listed = self._join, self._values[start:]
        pipeline = join.pipeline
        if join.correlation is not None and not any(values is _NO_FILTER for values in listed):
            pipeline = join.correlation.rest
        stages = () if pipeline is None else pipeline.stages
        may_vary = join.let and any(type(stage) is Match and stage.filter.uses_expressions for stage in stages)
        if not may_vary and sum(map(len, listed)) <= VALUES_PER_PAUSE:
            listed = [[*chain.from_iterable(listed)]]
        for position, values in enumerate(listed, start):
            if may_vary:
                self._inner.variables = self._variables[position]
            equality = None if values is _NO_FILTER else JoinEquality(self._path, values, join.collation)
            record_join_read(join.collection, stages, self._inner, equality)
            if len(values) > JOINED_PER_PAUSE or not (position + 1) % JOINED_PER_PAUSE:
                yield

    def _new_table(self) -> JoinHashTable:
        return JoinHashTable(self._path, self._join.pointer, self._context, self._join.collation)

    @property
    def _pays_to_read_whole(self) -> bool:
        finder = self._finder
        return self._may_read_whole and (finder is None or (self._matches_max is None and finder.prefers_full_scan))

    def _read_whole_table(self) -> Iterator[None]:
        """Build the hash table of the whole collection, if it fits."""
        join, context, self._may_read_whole = self._join, self._context, False
        table, meter = self._new_table(), StageMemoryMeter(join.pointer, context)
        if self._finder is not None:
            meter.set_soft_limit(TABLE_BYTES_MAX)
        documents = scan_collection(context, join.collection) if join.own is None else join.own.run((), context)
        if (yield from table.fill(documents, meter)):
            # Large input batches serve to save lookups, but with the whole collection in the table there are no more
            # lookups. So use small batches, which waste less input if a later `$limit` stops early.
            self._whole, self._size_max = table, DOCUMENTS_PER_PAUSE

    def _count_lookup_documents(self) -> int:
        """Return how many documents, from the front of the batch, the next lookup in the other collection covers."""
        assert self._finder is not None, self._join.pointer
        if self._seek is not None:
            return len([*takewhile(_can_seek, self._values[: self._size])]) or 1
        totals = [*accumulate(map(len, self._values[: self._size]))]
        return min(len(totals), bisect_left(totals, self._finder.values_max) + 1)

    def _look_up(self, count: int) -> Generator[None, None, JoinHashTable | None]:
        """Return a hash table of the matches for the first `count` documents of the batch. If there are too many,
        shrink the batch size and return None.
        """
        join, listed = self._join, self._values[:count]
        assert self._finder is not None, join.pointer
        if sum(map(len, listed)) > EVENT_LOOP_VALUES_MAX:
            self._context.budget.on_loop = False
            yield
        values = dict(zip(chain.from_iterable(self._keys[:count]), chain.from_iterable(listed), strict=True))
        if self._seek is not None:
            found, count_max = self._seek.find(values.values()), None
        else:
            equality = JoinEquality(self._path, [*values.values()], join.collation)
            count_max = None if self._matches_max is None else self._matches_max * count
            # An `$in` expression is not a condition on `_id`, so looking up its values must not change the order.
            is_natural = self._path == ("_id",) and join.correlation is not None and join.correlation.is_list
            found = self._finder.find_equal(equality, self._context, join.pipeline, count_max, is_natural)
        table, meter = self._new_table(), StageMemoryMeter(join.pointer)
        meter.set_soft_limit(TABLE_BYTES_MAX)
        if (yield from table.fill(found, meter, count_max)):
            return table
        self._size = self._size_max = count // 2 if meter.is_full else 1
        return None

    def _join_first(self, count: int, table: JoinHashTable | None) -> JoinedDocuments:
        pipeline = self._join.pipeline if self._seek is None else self._seek.rest
        if table is not None and self._seek is None and (correlation := self._join.correlation) is not None:
            pipeline = correlation.rest if _is_exact_match(table, self._values[:count]) else pipeline
        is_measured = table is not None and (pipeline is None or not pipeline.stages)
        if table is not None and is_measured and (self._seek is not None or not self._sorts_by_id):
            matches = map(table.find, self._keys[:count])
        else:
            matches = map(self._find_matches, range(count), repeat(table))
        return zip(self._documents[:count], matches, strict=True), is_measured

    def _find_matches(self, position: int, table: JoinHashTable | None) -> Iterable[Document | None]:
        join, context, values = self._join, self._inner, self._values[position]
        if join.let:
            context.variables = self._variables[position]
        if table is not None and values is not _NO_FILTER:
            found = table.find(self._keys[position])
            if self._seek is not None:
                return self._seek.rest.run(found, context)
            found = sort_by_id(found, self._context) if self._sorts_by_id else found
            is_exact = join.correlation is not None and _is_exact_match(table, (values,))
            if is_exact not in self._bound:
                pipeline = join.correlation.rest if join.correlation is not None and is_exact else join.pipeline
                self._bound[is_exact] = _bind_filters(pipeline, context)
            pipeline = self._bound[is_exact]
            return found if pipeline is None else pipeline.run(found, context)
        if self._finder is None:
            assert join.pipeline is not None, join.pointer
            return run_on_collection(join.collection, join.pipeline, context)
        return self._join_without_table(values, self._finder)

    def _join_without_table(self, values: Sequence[Value], finder: JoinFinder) -> DocumentStream:
        """Yield the joined documents for one input document, without a hash table."""
        join, context = self._join, self._inner
        if len(values) > EVENT_LOOP_VALUES_MAX or values is _NO_FILTER:
            context.budget.on_loop &= len(values) <= EVENT_LOOP_VALUES_MAX
            yield None
        equality = JoinEquality(self._path, values, join.collation)
        if join.pipeline is None:
            yield from filter_by_values(finder.find_equal(equality, context), *equality)
        else:
            # The plan of a correlated pipeline takes the equality from its filter.
            yield from finder.run(join.pipeline, context, None if join.fields is None else equality)
