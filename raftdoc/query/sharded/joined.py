"""Joins over many shards: the stages after the merge read other collections through the shards that have them.

A stage that needs documents leaves a request here and pauses. The pause reaches the merge, which hands the request on
as a `Needed`, and continues when the shards have answered. So a join reads as it does in one group: batch by batch, or
for each document with its variables filled in.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from typing import Final

import orjson

from raftdoc.document.path import Path
from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidQuery
from raftdoc.limits import INTEGER_MAX, KIB, MIB
from raftdoc.query.context import Context
from raftdoc.query.expressions.scope import Reading
from raftdoc.query.filters.ast import Nearest, nearest_in
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.filters.ranked import RankedSearch
from raftdoc.query.filters.text import TEXT_METADATA
from raftdoc.query.metadata import with_metadata
from raftdoc.query.reads.head import Head, head_of
from raftdoc.query.sharded.rows import check_memory, merged, rows_of
from raftdoc.query.sharded.share import Needed, ShareAnswer, total
from raftdoc.query.sort import BY_DISTANCE, SORT_FIELDS_MAX
from raftdoc.query.spec_size import SHORT, fits
from raftdoc.query.stages.bound_filters import bound
from raftdoc.query.stages.facet import Facet
from raftdoc.query.stages.geo_near import spec_of
from raftdoc.query.stages.graph_lookup import GraphLookup
from raftdoc.query.stages.join_source import TABLE_BYTES_MAX
from raftdoc.query.stages.join_table import with_any
from raftdoc.query.stages.joins import Lookup, UnionWith
from raftdoc.query.stages.plain import Match
from raftdoc.query.stages.rank_fusion import RankFusion
from raftdoc.query.stages.stage import Equality, Items, Runnable, Stage, paced
from raftdoc.query.values.extent import encode_result
from raftdoc.query.values.regex import PATTERN

VALUES_MAX: Final = 2000
"""The most values in a batch: nodes of every version accept a list of this length."""
FILTER_BYTES_MAX: Final = 4 * MIB
"""The most bytes of values or variables that are sent to the shards."""
COST_OF_REQUEST: Final = 100
"""One request to the shards takes as long as they need to send this many documents."""
REQUESTS_BEFORE_WHOLE: Final = 16
SMALL_COLLECTION: Final = 1000
"""After REQUESTS_BEFORE_WHOLE requests, a collection of up to this many documents is read once for all later ones."""
SMALL_COLLECTION_BYTES: Final = 4 * MIB
"""Its size at most, as the documents that were sent so far suggest."""
DOCUMENT_BYTES_GUESS: Final = KIB

_ALL: Final[JsonValue] = {"$match": {}}
_COUNT: Final[JsonValue] = {"$count": "n"}
_SORT_AND_LIMIT: Final[JsonValue] = [{} for _ in range(SORT_FIELDS_MAX + 4)]
"""As large as the stages that may follow the `$match` of a request."""


class Joins:
    """The other collections, for the stages of one merge. See `context.CollectionReader`."""

    def __init__(self) -> None:
        self._requests: list[Needed] = []
        self._finders: dict[str, _InShards] = {}

    def requests(self) -> Iterator[Needed]:
        """Yield what the stages wait for. Call it at each of their pauses."""
        while self._requests:
            yield self._requests.pop()

    def documents(self, collection: str) -> Items:
        return self.finder(collection).documents([_ALL])

    def finder(self, collection: str) -> _InShards:
        if collection not in self._finders:
            self._finders[collection] = _InShards(collection, self._requests)
        return self._finders[collection]


class _InShards:
    """One collection. See `stage.Finder`. What the shards send may be more than was asked for."""

    values_max: Final = VALUES_MAX

    def __init__(self, collection: str, requests: list[Needed]) -> None:
        self._collection = collection
        self._requests = requests
        self._request_count = self._scan_count = 0
        self._last: tuple[bytes, Sequence[ShareAnswer]] = b"", ()
        """The last request, and its answers."""
        self._whole: Sequence[ShareAnswer] | None = None
        self._document_count: int | None = None
        """It is asked for when the shards have scanned twice."""
        self._sent_count, self._sent_bytes = 1, DOCUMENT_BYTES_GUESS

    @property
    def prefers_whole(self) -> bool:
        # The shards would send all of a large collection before the table is seen to overflow.
        count = self._document_count
        return self._whole is not None or (count is not None and count < self._count_in(TABLE_BYTES_MAX))

    def cost_of_run(self, path: Path) -> int | None:
        return None if self._scan_count else COST_OF_REQUEST

    def run(self, pipeline: Runnable, context: Context, equality: Equality | None = None) -> Items:
        first = next(iter(pipeline.stages), None)
        if isinstance(first, Match) and (nearest := nearest_in(first.filter.root)) is not None:
            return pipeline.split()[1].run(self._counted(self._neighbours(nearest, first, context), context), context)
        if isinstance(first, Match) and first.filter.text is not None:
            found = self._counted(self._searched(first, equality, context), context)
            return pipeline.split()[1].run(found if equality is None else with_any(found, *equality), context)
        head = head_of(pipeline.stages)
        if isinstance(first, Match) and first.filter.near is not None:
            found = self._counted(self._by_distance(first, head, equality, context), context)
            return pipeline.split()[1].run(found if equality is None else with_any(found, *equality), context)
        specs = [each.spec for each in pipeline.stages[: head.filter_count] if isinstance(each, Match)]
        stages, is_whole = _request([*_specs_of(equality), *[bound(spec, context) for spec in specs]])
        if is_whole and head.limit is not None:
            if head.sort is not None:
                # The sort is stable, so it leaves what the shards have sorted as it is.
                stages.append({"$sort": {".".join(path): -1 if is_down else 1 for path, is_down in head.sort.fields}})
            stages.append({"$limit": min(head.skip + head.limit, INTEGER_MAX)})
        documents = self._counted(self.documents(stages), context)
        return pipeline.run(documents if equality is None else with_any(documents, *equality), context)

    def _searched(self, match: Match, equality: Equality | None, context: Context) -> Items:
        """Yield the documents of a `$match` with `$text`, or of a `$search`. Only the shards can evaluate it."""
        assert match.filter.text is not None, match.pointer
        if isinstance(search := match.filter.text.search, RankedSearch):
            # A shard sends what comes to the sort by the score, so its documents have their metadata.
            for row in merged(map(rows_of, (yield from self._answers([{"$search": search.spec}])))):
                yield None if row is None else orjson.loads(row[1])
            return
        specs = [spec for spec in _specs_of(equality) if spec is not None and fits(spec, SHORT)]
        wrapped: JsonValue = {"document": "$$ROOT", "values": {name: {"$meta": name} for name in sorted(TEXT_METADATA)}}
        answers = yield from self._answers(
            [{"$match": {"$and": [*specs, bound(match.spec, context)]}}, {"$replaceWith": wrapped}]
        )
        for row in merged(map(rows_of, answers)):
            if row is None:
                yield None
                continue
            document, values = orjson.loads(row[1]).values()
            yield with_metadata(document, values) if match.filter.text.is_scored else document

    def _neighbours(self, nearest: Nearest, match: Match, context: Context) -> Items:
        """Yield what each shard finds for a `$vectorSearch`. It sends what comes to the sort, so with the scores."""
        stages: list[JsonValue] = [{"$vectorSearch": {**nearest.search.spec, "filter": bound(match.spec, context)}}]
        for row in merged(map(rows_of, (yield from self._answers(stages)))):
            yield None if row is None else orjson.loads(row[1])

    def _by_distance(self, match: Match, head: Head, equality: Equality | None, context: Context) -> Items:
        """Yield the documents of a `$geoNear` with their metadata: at least those that the head needs."""
        assert match.filter.near is not None, match.pointer
        specs = _specs_of(equality)
        taken = [spec for spec in specs if spec is not None and fits(spec, SHORT)]
        query: JsonValue = {"$and": [*taken, bound(match.spec, context)]}
        stages: list[JsonValue] = [{"$geoNear": spec_of(match.filter.near, query, context)}]
        if head.limit is not None and head.sort == BY_DISTANCE and head.filter_count == 1 and taken == specs:
            stages.append({"$limit": min(head.skip + head.limit, INTEGER_MAX)})
        # The shards send the documents as they come to the sort by the distance, so with their metadata.
        for row in merged(map(rows_of, (yield from self._answers(stages)))):
            yield None if row is None else orjson.loads(row[1])

    def equal(
        self, equality: Equality, context: Context, pipeline: Runnable | None = None, count_max: int | None = None
    ) -> Items:
        first = None if pipeline is None else next(iter(pipeline.stages), None)
        # The equality is first, because an expression may fail at a document that is not joined.
        stages, _ = _request([*_specs_of(equality), first.spec if isinstance(first, Match) else {}])
        limit: list[JsonValue] = [] if count_max is None else [{"$limit": count_max + 1}]
        return self._counted(self.documents([*stages, *limit]), context)

    def documents(self, stages: list[JsonValue]) -> Items:
        """Yield what the shards make of their documents by some stages, or else all documents."""
        self._request_count += 1
        if self._request_count == REQUESTS_BEFORE_WHOLE:
            count_max = min(SMALL_COLLECTION, self._count_in(SMALL_COLLECTION_BYTES))
            # For a count behind a limit, the shards send rows without content.
            first = yield from self._answers([_ALL, {"$limit": count_max}, _COUNT])
            if sum([each.rest[0] for each in first]) < count_max:
                self._whole = yield from self._answers([_ALL])
        answers = self._whole if self._whole is not None else (yield from self._answers(stages))
        if self._scan_count > 1 and self._document_count is None:
            counts = yield from self._answers([_ALL, _COUNT])
            self._document_count = sum([row[1] for each in counts for row in rows_of(each)])
        for row in merged(map(rows_of, answers)):
            if row is not None:
                self._sent_count, self._sent_bytes = self._sent_count + 1, self._sent_bytes + len(row[1])
            yield None if row is None else orjson.loads(row[1])

    def _count_in(self, byte_count: int) -> int:
        """Return about how many documents have a size together, and at least one."""
        return 1 + byte_count * self._sent_count // self._sent_bytes

    def _answers(self, stages: list[JsonValue]) -> Generator[None, None, Sequence[ShareAnswer]]:
        asked = encode_result(stages)
        if asked != self._last[0]:
            taken: list[Sequence[ShareAnswer]] = []

            def take(answers: Sequence[ShareAnswer]) -> None:
                check_memory(answers, "/pipeline")
                taken.append(answers)

            self._requests.append(Needed(self._collection, stages, take))
            while not taken:
                yield
            (answers,) = taken
            sent = sum([each.rest[0] for each in answers])
            self._scan_count += total(answers).documents_examined > 2 * sent + SMALL_COLLECTION
            self._last = asked, answers
        return self._last[1]

    @staticmethod
    def _counted(documents: Items, context: Context) -> Items:
        for document in paced(documents, context):
            context.budget.joined_count += document is not None
            yield document


def _specs_of(equality: Equality | None) -> list[JsonValue]:
    """Return the filter for an equality, if there is one. None among them: no filter can say it."""
    if equality is None:
        return []
    path, values, _ = equality
    # What a stage has computed may look like a pattern, which means something else in a filter.
    is_plain = not any(isinstance(value, dict) and PATTERN in value for value in values)
    return [{".".join(path): {"$in": values}} if is_plain else None]


def _request(specs: list[JsonValue]) -> tuple[list[JsonValue], bool]:
    """Return a `$match` of as many filters as the shards can take, and whether these are all."""
    taken: list[JsonValue] = []
    is_whole = True
    for spec in specs:
        if spec != {} and _is_valid(spec) and fits([{"$match": {"$and": [*taken, spec]}}, _SORT_AND_LIMIT], SHORT):
            taken.append(spec)
        else:
            is_whole &= spec == {}
    return [{"$match": {"$and": taken} if len(taken) > 1 else next(iter(taken), {})}], is_whole


def _is_valid(filter: JsonValue) -> bool:
    """Return whether a filter is one by itself, and does not draw: the merge applies it a second time."""
    reading = Reading()
    try:
        parse_filter(filter, reading=reading).checked()
    except InvalidQuery:
        return False
    return not reading.draw_count and len(encode_result(filter)) <= FILTER_BYTES_MAX


def joined_by(stages: Sequence[Stage]) -> tuple[str, ...]:
    """Return the other collections that stages may read, also in pipelines inside them."""
    names: list[str | None] = []
    left = list(stages)
    for stage in left:
        pipelines: Sequence[Runnable | None] = ()
        if isinstance(stage, Lookup | UnionWith):
            join = stage.join if isinstance(stage, Lookup) else stage
            names.append(join.collection)
            pipelines = [join.pipeline, stage.join.own if isinstance(stage, Lookup) else None]
        elif isinstance(stage, GraphLookup):
            names.append(stage.collection)
            pipelines = [stage.source]
        elif isinstance(stage, RankFusion):
            names.append(stage.collection)
        elif isinstance(stage, Facet):
            pipelines = [pipeline for _, pipeline in stage.pipelines]
        left += [inner for pipeline in pipelines if pipeline is not None for inner in pipeline.stages]
    return tuple(dict.fromkeys([name for name in names if name is not None]))
