"""Caches parsed aggregate commands, without the filters of their `$match` stages.

A request that repeats a command with other filter values only has to insert its filters into the cached pipeline.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any, Final

import bson

from raftdoc.document import JsonValue
from raftdoc.gateway.codec.values import BSON_SCALARS
from raftdoc.gateway.protocol.framing import Body
from raftdoc.primitives.records import FrozenRecord, Record
from raftdoc.query.filters.filter import Filter
from raftdoc.query.filters.shapes import try_bind_spelling
from raftdoc.query.prepared_cache import SHAPE_BYTES_MAX, CacheSlot
from raftdoc.query.reads.frames import (
    FRAME_STAGES_MAX,
    VECTOR_STAGE,
    PreparedPipeline,
    bind_filters,
    find_pipeline_frame,
    match_pointer,
)
from raftdoc.query.reads.requests import AggregateQuery, ReadRequest, build_aggregate_query

PREPARED_AGGREGATES_MAX: Final = 512
_SEEN_ONCE: Final = False
"""The placeholder in the cache slot of a command that has been seen only once.

A command is cached only when it is seen a second time. Many commands never repeat, because one of their stages has a
different constant in each request.
"""


class PreparedAggregate(FrozenRecord, frozen=True):
    """Everything about a valid aggregate that does not depend on its filters."""

    collection: str
    batch_size: int | None
    stages: list[Any]
    """The pipeline as JSON, with None for each `$match`."""
    frame: PreparedPipeline


class AggregateLookup(Record):
    """The result of a cache lookup for an aggregate: its `$match` filters, and the slot for the rest of the command."""

    slot: CacheSlot
    """On a cache hit, `slot.entry` is a `PreparedAggregate`. On a miss, it is None or `_SEEN_ONCE`, both falsy."""
    filters: dict[int, Filter]
    specs: dict[int, JsonValue]
    """The JSON of each `$match` filter as the client wrote it, keyed by the stage's position in the pipeline."""

    def build_request(self, prepared: PreparedAggregate) -> ReadRequest[AggregateQuery]:
        stages = prepared.stages.copy()
        for position, spec in self.specs.items():
            stages[position] = {"$match": spec}
        query = build_aggregate_query(bind_filters(prepared.frame, self.filters))
        return ReadRequest(query, None, None, "aggregate", {"pipeline": stages})

    def offer(self, collection: str, batch_size: int | None, pipeline: list[Any]) -> None:
        """Cache the command if it has been seen before. Otherwise only record that it has been seen.

        The command must have passed all checks. `pipeline` is the command's pipeline as JSON.
        """
        if self.slot.entry is None:
            self.slot.entry = _SEEN_ONCE
            return
        frame, filters = find_pipeline_frame(pipeline, None, None)
        if frame is not None and filters.keys() == self.filters.keys():
            stages = [None if position in filters else stage for position, stage in enumerate(pipeline)]
            self.slot.entry = PreparedAggregate(collection, batch_size, stages, frame)


def look_up_aggregate(database: str, body: Body) -> AggregateLookup | None:
    """Prepare the `$match` filters of an aggregate command, and find the cache slot for the rest of the command.

    Return None if the command cannot use the cache. In particular, each filter must be accepted by a function that
    `filters.spellings` generated for earlier filters of the same structure. `body` need not be a valid command.
    """
    pipeline = body.get("pipeline")
    if type(pipeline) is not list or not 0 < len(pipeline) <= FRAME_STAGES_MAX or "let" in body:
        return None
    rest, filters, specs = pipeline.copy(), dict[int, Filter](), dict[int, JsonValue]()
    for position, stage in enumerate(pipeline):
        if type(stage) is not dict or len(stage) != 1 or VECTOR_STAGE in stage:
            return None
        if "$match" in stage:
            if (known := try_bind_spelling(stage["$match"], match_pointer(position), BSON_SCALARS)) is None:
                return None
            specs[position], filters[position] = known
            # Leave the filter out of the cache key. For a `$match` after the first stage, keep the names of the fields
            # that it reads, because they determine where in the pipeline the optimizer can move that stage.
            rest[position] = position and sorted(known[1].fields or ())
    # The cache key is BSON, because Python treats 1, 1.0 and True as equal, and ignores the order of a dict's fields.
    key = bson.encode({"": [database, body["aggregate"], body.get("cursor"), rest]})
    return AggregateLookup(_get_slot(key), filters, specs) if len(key) <= SHAPE_BYTES_MAX else None


@lru_cache(PREPARED_AGGREGATES_MAX)
def _get_slot(_key: bytes) -> CacheSlot:
    return CacheSlot()
