"""Pipelines in two halves.

The first stages work on one document at a time, so each part does them for its own documents. The next stage, the
*turn*, needs the documents of all parts. Often a part can do some of its work:

    form      what a part sends                         the turn
    all       all documents                             the end of the pipeline; or a join, a facet, ...
    first     its first documents                       `$limit`, also after `$skip`
    sorted    its documents in order, or the first      `$sort`, alone or with a `$limit` after it
    sample    some, each with a random place            `$sample`
    count     their number                              `$count`
    groups    its groups                                `$group`, `$sortByCount`, `$bucket`
    values    a few values of each document             the same, if they keep many values: see `groups`
    nothing   nothing                                   `$documents`

The merge puts the rows in order, finishes the turn and does the other stages.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Mapping
from functools import partial
from typing import Final, NamedTuple

import orjson

from raftdoc.query.aggregate import Pipeline, needed
from raftdoc.query.context import Context
from raftdoc.query.external_sort import ExternalSorter
from raftdoc.query.plans.counters import Counters
from raftdoc.query.plans.execute import Rows
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.answers import FindAnswer, Stats, Steps, check_result_size, pipeline_answer
from raftdoc.query.reads.find import may_go_on, run_by_id, seen
from raftdoc.query.reads.paging import Paging
from raftdoc.query.reads.requests import AggregateQuery
from raftdoc.query.spread.groups import (
    GROUPING,
    groups_of_part,
    keeps_many,
    merged_groups,
    merged_values,
    values_of_part,
)
from raftdoc.query.spread.joined import joined_by, run_with_joins
from raftdoc.query.spread.places import Passing
from raftdoc.query.spread.portions import most, rows_and_gap
from raftdoc.query.spread.rows import Packer, Row, check_memory, merged, rows_of
from raftdoc.query.spread.share import (
    Again,
    Answers,
    Needed,
    Parts,
    ShareAnswer,
    ShareWork,
    Spread,
    check_examined,
    total,
)
from raftdoc.query.spread.targets import parts_for
from raftdoc.query.stages.fields import Replace, Set
from raftdoc.query.stages.group import GroupStage
from raftdoc.query.stages.plain import Count, Limit, Match, Project, Sample, Skip
from raftdoc.query.stages.redact import Redact
from raftdoc.query.stages.sort import SortStage
from raftdoc.query.stages.stage import Items, Stage
from raftdoc.query.stages.unwind import Unwind
from raftdoc.query.values.extent import encode_result

OF_ONE_DOCUMENT: Final = (Match, Project, Set, Replace, Unwind, Redact)
"""Stages whose output for a document depends on no other."""


class Cut(NamedTuple):
    """Where a pipeline is cut."""

    place: int
    """The number of stages before the turn."""
    form: str


def cut_of(pipeline: Pipeline) -> Cut:
    """Return where a pipeline is cut."""
    if pipeline.is_source:
        return Cut(0, "nothing")
    stages = pipeline.stages
    place = 0
    while place < len(stages) and isinstance(stages[place], OF_ONE_DOCUMENT):
        place += 1
    return Cut(place, _form_of(stages[place:]))


def _form_of(rest: tuple[Stage, ...]) -> str:
    turn = rest[0] if rest else None
    if isinstance(turn, Limit | Skip):
        return "all" if needed(rest) is None else "first"
    if isinstance(turn, GROUPING):
        return "values" if keeps_many(turn) else "groups"
    forms = {SortStage: "sorted", Sample: "sample", Count: "count"}
    return forms.get(type(turn), "all")


def _rows_needed(rest: tuple[Stage, ...], form: str) -> int | None:
    """Return how many of the first rows of all parts the merge needs. None: all."""
    return needed(_after(rest)) if form in ("first", "sorted", "sample") else None


def split_aggregate(query: AggregateQuery, parts: Parts, paging: Paging | None = None) -> Spread[FindAnswer]:
    """Return a pipeline over many parts."""
    cut = cut_of(query.pipeline)
    targets = [0] if cut.form == "nothing" else parts_for(query.selection.filter, parts)
    rest = query.pipeline.stages[cut.place :]
    count = _rows_needed(rest, cut.form)
    first = dict.fromkeys(targets, (*cut, None if count is None else most(count, len(targets))))
    told = {"parts_send": cut.form, "stages_before": cut.place, "stages_after": len(_after(rest))}
    return Spread(first, partial(_merge, query, cut, paging), told=told, joined=joined_by(rest))


# The half of a part -------------------------------------------------------------------------------


def aggregate_share(
    query: AggregateQuery, place: int, form: str, row_count: int | None, *, is_joined: bool = False
) -> ShareWork:
    """Return the work of one part: `row_count` rows, or all. The row of a document has it as JSON.

    `is_joined`: the documents go to a join, so the limit of an answer does not hold for them.
    """
    pipeline = query.pipeline
    before, rest = Pipeline(pipeline.stages[:place]).after_filter, pipeline.stages[place:]

    def work(reader: DocumentReader, context: Context) -> Steps[ShareAnswer]:
        if form == "nothing":
            yield ShareAnswer([], Stats(0, 0, None), rest=(0, 0))
            return
        counters = Counters(documents_max=query.selection.documents_max, budget=context.budget)
        run = run_by_id(seen(query.selection, reader), reader, context, counters, pipeline.row_count)
        passing, rows = Passing(), run.rows(None)
        if form in ("all", "first") and not before.stages:
            sent = _as_stored(rows)
        else:
            sent = FORMS[form](rest, before.run(passing.documents(rows), context), passing, context)
        if form in ("all", "first") and _only_counts(rest):
            sent = _without_content(sent)
        packer, count, byte_count = Packer(_pointer(place, rest), context.gathered, context.budget), 0, 0
        for row in sent:
            if row is None:
                yield None
                continue
            packer.add(row)
            count += 1
            if not rest and not is_joined and not context.gathered.is_streamed:
                byte_count += len(row[1])
                check_result_size(byte_count, count)
            if count == row_count:
                break
        examined = counters.documents_examined
        # Documents that are examined from here on do not count for the query.
        counters.documents_max = None
        is_end = count != row_count or not may_go_on(sent)
        yield ShareAnswer(packer.chunks(), Stats.of(run.plan, counters), is_end, (count, examined), more=packer.more())

    return work


def _pointer(place: int, rest: tuple[Stage, ...]) -> str:
    """Return the pointer of the stage for which the parts send their rows."""
    return f"/pipeline/{place}" if rest else "/pipeline"


def _as_stored(rows: Rows) -> Iterator[Row | None]:
    for row in rows:
        yield None if row is None else [row.position.id_key, row.body]


def _only_counts(rest: tuple[Stage, ...]) -> bool:
    """Return whether stages make the same of other documents, if they are as many."""
    turn = next((stage for stage in rest if not isinstance(stage, Limit | Skip)), None)
    if isinstance(turn, GroupStage):
        return all(each.is_constant for each in (turn.key, *(field.expression for field in turn.fields)))
    return isinstance(turn, Count)


def _without_content(rows: Iterator[Row | None]) -> Iterator[Row | None]:
    for row in rows:
        yield None if row is None else [row[0], b"{}"]


def _documents(_: tuple[Stage, ...], documents: Items, passing: Passing, __: Context) -> Iterator[Row | None]:
    for document in documents:
        yield None if document is None else [passing.place, encode_result(document)]


def _sorted(rest: tuple[Stage, ...], documents: Items, passing: Passing, context: Context) -> Iterator[Row | None]:
    """Yield the documents in their order, which is their place."""
    stage = rest[0]
    assert isinstance(stage, SortStage), stage
    sorter, key_of = ExternalSorter(stage.limit, stage.pointer, context), stage.sort.key
    for document in documents:
        if document is None:
            yield None
            continue
        key = key_of(document)
        if sorter.takes(key):
            body = encode_result(document)
            if sorter.add(key, (passing.place, body), len(body)):
                yield from sorter.settle()
    yield from _in_order(sorter)


def _sampled(rest: tuple[Stage, ...], documents: Items, _: Passing, context: Context) -> Iterator[Row | None]:
    """Yield documents with random places. The lowest ones of all parts are a sample of all documents."""
    stage = rest[0]
    assert isinstance(stage, Sample), stage
    sorter = ExternalSorter(stage.size, stage.pointer, context)
    for document in documents:
        if document is None:
            yield None
            continue
        key = context.draw().to_bytes(8, "big")
        if sorter.takes(key):
            body = encode_result(document)
            if sorter.add(key, (b"", body), len(body)):
                yield from sorter.settle()
    yield from _in_order(sorter)


def _in_order(sorter: ExternalSorter) -> Iterator[Row | None]:
    for entry in sorter.rows():
        if entry is None:
            yield None
        else:
            key, (place, body) = entry
            yield [key + place, body]


def _counted(_: tuple[Stage, ...], documents: Items, __: Passing, ___: Context) -> Iterator[Row | None]:
    count = 0
    for document in documents:
        if document is None:
            yield None
        else:
            count += 1
    yield [b"", count]


def _grouped(rest: tuple[Stage, ...], documents: Items, passing: Passing, context: Context) -> Iterator[Row | None]:
    stage = rest[0]
    assert isinstance(stage, GROUPING), stage
    return groups_of_part(stage, documents, passing, context)


def _valued(rest: tuple[Stage, ...], documents: Items, passing: Passing, context: Context) -> Iterator[Row | None]:
    stage = rest[0]
    assert isinstance(stage, GROUPING), stage
    return values_of_part(stage, documents, passing, context)


FORMS: Final[Mapping[str, Callable[[tuple[Stage, ...], Items, Passing, Context], Iterator[Row | None]]]] = {
    "all": _documents,
    "first": _documents,
    "sorted": _sorted,
    "sample": _sampled,
    "count": _counted,
    "groups": _grouped,
    "values": _valued,
}
"""The functions that make the rows of a part from what comes out of the stages before the turn."""

OF_DOCUMENTS: Final = frozenset({"all", "first", "sorted", "sample", "nothing"})
"""The forms whose rows have documents."""


# The merge ----------------------------------------------------------------------------------------


def _merge(
    query: AggregateQuery, cut: Cut, paging: Paging | None, answers: Answers, context: Context
) -> Steps[FindAnswer | Again | Needed]:
    rest = query.pipeline.stages[cut.place :]
    check_memory(answers.values(), _pointer(cut.place, rest))
    ahead = 0
    count = _rows_needed(rest, cut.form)
    if count is not None:
        lacking = yield from _lacking(answers, count)
        if lacking:
            yield Again(dict.fromkeys(lacking, (*cut, count)))
            return
        if cut.form == "first":
            # A sort or a sample examines the same documents, however many it sends.
            ahead = max(0, sum(answer.rest[0] for answer in answers.values()) - count)
    examined = sum(answer.rest[1] for answer in answers.values())
    check_examined(examined - ahead, query.selection.documents_max)
    yield from _finish(rest, cut.form, paging, answers, context)


def _lacking(answers: Answers, count: int) -> Generator[None, None, list[int]]:
    """Return the parts that may have more of the first rows of all. Yields pauses."""
    lacking: list[int] = []
    for row in merged(rows_and_gap(part, answer) for part, answer in answers.items()):
        if row is None:
            yield None
        elif type(row[-1]) is int:
            lacking.append(row[-1])
        else:
            count -= 1
            if not count:
                break
    return lacking


def _finish(
    rest: tuple[Stage, ...], form: str, paging: Paging | None, answers: Answers, context: Context
) -> Steps[FindAnswer | Needed]:
    """Do the turn and the stages after it."""
    stats, rows = total(answers.values()), merged(map(rows_of, answers.values()))
    left = _after(rest)
    if form in OF_DOCUMENTS:
        written = (None if row is None else row[1] for row in rows)
        if Pipeline(left).is_short and all(isinstance(stage, Limit | Skip) for stage in left):
            # Nothing looks into the documents any more.
            yield from pipeline_answer(
                Pipeline(left).run(written, context), lambda: stats, paging, context.budget, bytes
            )
            return
        documents: Items = (None if document is None else orjson.loads(document) for document in written)
    else:
        documents = _turned(form, rest[0], rows, context)
    documents, last = yield from run_with_joins(left, documents, context)
    yield from pipeline_answer(Pipeline(tuple(last)).run(documents, context), lambda: stats, paging, context.budget)


def _after(rest: tuple[Stage, ...]) -> tuple[Stage, ...]:
    """Return the stages that are left when the rows of the parts are in order."""
    turn = rest[0] if rest else None
    if isinstance(turn, Sample):
        return Limit(turn.size), *rest[1:]
    return rest[1:] if isinstance(turn, (SortStage, Count, *GROUPING)) else rest


def _turned(form: str, turn: Stage, rows: Iterator[Row | None], context: Context) -> Items:
    """Return the output of the turn for what the parts have worked out."""
    if isinstance(turn, Count):
        return _sum(turn.name, rows)
    assert isinstance(turn, GROUPING), turn
    return merged_groups(turn, rows, context) if form == "groups" else merged_values(turn, rows, context)


def _sum(name: str, rows: Iterator[Row | None]) -> Items:
    count = sum(row[1] for row in rows if row is not None)
    if count:
        yield {name: count}
