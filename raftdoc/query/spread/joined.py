"""Joins over many parts: the stages after the merge that read other collections.

Such a stage first says which documents it may read, and the merge waits until they are here. A join by equality needs
only those with a value that one of its input documents has. So to join a few documents with a large collection takes
little, above all with an index of the foreign field.
"""

from __future__ import annotations

from collections.abc import Generator, Hashable, Iterator, Sequence
from functools import partial
from typing import Final

import orjson

from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidQuery
from raftdoc.query.aggregate import Pipeline
from raftdoc.query.context import Context
from raftdoc.query.expressions.scope import Reading
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.spec_size import SHORT, fits
from raftdoc.query.spread.rows import check_memory, merged, rows_of
from raftdoc.query.spread.share import Needed, ShareAnswer
from raftdoc.query.stages.facet import Facet
from raftdoc.query.stages.joins import Lookup, UnionWith, local_values
from raftdoc.query.stages.plain import Match
from raftdoc.query.stages.stage import PAUSE_DOCUMENTS, Document, Items, Meter, Runnable, Stage, paced
from raftdoc.query.values.extent import encode_result
from raftdoc.query.values.order import identity_key

VALUES_MAX: Final = 2000
VALUES_BYTES_MAX: Final = 256 * 1024
"""With more or longer values, a join by equality gets the whole collection."""


class Joined:
    """Documents of other collections, for one stage. See `context.CollectionReader`."""

    def __init__(self) -> None:
        self._collections: dict[str, Sequence[ShareAnswer]] = {}

    def put(self, collection: str, answers: Sequence[ShareAnswer]) -> None:
        """Take in what the parts sent of a collection.

        Raises:
            QueryOverBudget: they sent too much.
        """
        check_memory(answers, "/pipeline")
        self._collections[collection] = answers

    def documents(self, collection: str) -> Iterator[Document | None]:
        """Iterate over a collection in the order of ids. None: a pause."""
        for row in merged(map(rows_of, self._collections[collection])):
            yield None if row is None else orjson.loads(row[1])

    def finder(self, _collection: str) -> None:
        """The parts have found by their indexes what is needed."""


def run_with_joins(
    stages: Sequence[Stage], documents: Items, context: Context
) -> Generator[Needed | None, None, tuple[Items, Sequence[Stage]]]:
    """Return the output of the last stage that reads other collections, and the stages after it.

    Raises:
        InvalidQuery: a stage cannot take a value, or would hold too much.
    """
    while (place := _first_join(stages)) is not None:
        stage = stages[place]
        documents = Pipeline(tuple(stages[:place])).run(documents, context)
        reads = _reads_of([stage])
        if isinstance(stage, Lookup) and stage.fields is not None and stage.collection is not None:
            held = yield from _held(documents, stage.pointer)
            documents = paced(held, context)
            if len(reads[stage.collection]) == 1:
                # First, because an expression may fail at a document that is not joined.
                both: JsonValue = {"$and": [(yield from _equal(held, *stage.fields)), *reads[stage.collection]]}
                if _fits(both):
                    reads[stage.collection] = [both]
            if not held:
                reads = {}
        own = context.with_variables({})
        own.reader = joined = Joined()
        for collection, filters in reads.items():
            # No index helps with an `$or`, nor does it name the parts of ids.
            filter: JsonValue = filters[0] if len(filters) == 1 else {"$or": filters}
            if {} in filters:
                filter = {}
            yield Needed(collection, filter, partial(joined.put, collection))
        documents = stage.run(documents, own)
        stages = stages[place + 1 :]
    return documents, stages


def joined_by(stages: Sequence[Stage]) -> tuple[str, ...]:
    """Return the other collections that stages may read."""
    return tuple(_reads_of(stages))


def _first_join(stages: Sequence[Stage]) -> int | None:
    return next((place for place, stage in enumerate(stages) if _reads_of([stage])), None)


def _reads_of(stages: Sequence[Stage]) -> dict[str, list[JsonValue]]:
    """Return the other collections that stages read, also in pipelines inside them, with a filter for each time."""
    reads: dict[str, list[JsonValue]] = {}
    for stage in stages:
        pipelines: Sequence[Runnable | None] = ()
        if isinstance(stage, Lookup | UnionWith):
            pipelines = [stage.pipeline]
            if stage.collection is not None:
                reads.setdefault(stage.collection, []).append(_filter_of(stage.pipeline))
        elif isinstance(stage, Facet):
            pipelines = [pipeline for _, pipeline in stage.pipelines]
        for pipeline in pipelines:
            if isinstance(pipeline, Pipeline):
                for collection, filters in _reads_of(pipeline.stages).items():
                    reads.setdefault(collection, []).extend(filters)
    return reads


def _filter_of(pipeline: Runnable | None) -> JsonValue:
    """Return the filter of the leading `$match` of a pipeline; {} if there is none, or if it needs variables."""
    first = pipeline.stages[0] if isinstance(pipeline, Pipeline) and pipeline.stages else None
    return _valid(first.spec) if isinstance(first, Match) else {}


def _valid(filter: JsonValue) -> JsonValue:
    """Return a filter, or {} if it is not one by itself, or if it draws: the merge applies it a second time."""
    reading = Reading()
    try:
        parse_filter(filter, reading=reading)
    except InvalidQuery:
        return {}
    return {} if reading.draw_count else filter


def _fits(filter: JsonValue) -> bool:
    """Return whether a filter is small enough for the pipeline of `split.share_of_join`."""
    return fits([{"$match": filter}], SHORT)


def _held(documents: Items, pointer: str) -> Generator[None, None, list[Document]]:
    held: list[Document] = []
    meter = Meter(pointer)
    for document in documents:
        if document is None:
            yield None
        else:
            meter.hold(document)
            held.append(document)
    return held


def _equal(
    documents: Sequence[Document], local: tuple[str, ...], foreign: tuple[str, ...]
) -> Generator[None, None, JsonValue]:
    """Return a filter for everything that a join by equality finds for some documents."""
    values: dict[Hashable, JsonValue] = {}
    for count, document in enumerate(documents, 1):
        for value in local_values(document, local):
            values.setdefault(identity_key(value), value)
        if len(values) > VALUES_MAX:
            return {}
        if not count % PAUSE_DOCUMENTS:
            yield None
    known = list(values.values())
    return _valid({".".join(foreign): {"$in": known}}) if len(encode_result(known)) <= VALUES_BYTES_MAX else {}
