"""Caches the parsed form of an aggregate command, so that a request only binds the filters of its `$match` stages."""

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
"""The entry of a slot whose command has not been repeated yet. Many never are, because a stage has a new constant."""


class PreparedAggregate(FrozenRecord, frozen=True):
    """Everything about a valid aggregate that does not depend on its filters."""

    collection: str
    batch_size: int | None
    stages: list[Any]
    """The pipeline as JSON, with None for each `$match`."""
    frame: PreparedPipeline


class AggregateLookup(Record):
    """The filters of one aggregate command, and the cache slot for the rest of it."""

    slot: CacheSlot
    """Its entry is true if it is a `PreparedAggregate`."""
    filters: dict[int, Filter]
    specs: dict[int, JsonValue]
    """The filters as they are written, by the positions of their stages."""

    def build_request(self, prepared: PreparedAggregate) -> ReadRequest[AggregateQuery]:
        stages = prepared.stages.copy()
        for position, spec in self.specs.items():
            stages[position] = {"$match": spec}
        query = build_aggregate_query(bind_filters(prepared.frame, self.filters))
        return ReadRequest(query, None, None, "aggregate", {"pipeline": stages})

    def offer(self, collection: str, batch_size: int | None, pipeline: list[Any]) -> None:
        """Cache the command, which has passed all checks. `pipeline` is its JSON."""
        if self.slot.entry is None:
            self.slot.entry = _SEEN_ONCE
            return
        frame, filters = find_pipeline_frame(pipeline, None, None)
        if frame is not None and filters.keys() == self.filters.keys():
            stages = [None if position in filters else stage for position, stage in enumerate(pipeline)]
            self.slot.entry = PreparedAggregate(collection, batch_size, stages, frame)


def look_up_aggregate(body: Body) -> AggregateLookup | None:
    """Return None unless every filter of a command has a known spelling. The command need not be valid."""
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
            # Where a later filter can move depends on its fields.
            rest[position] = position and sorted(known[1].fields or ())
    # The key is BSON for the reasons that `finds.prepare_find` gives.
    key = bson.encode({"": [body["$db"], body["aggregate"], body.get("cursor"), rest]})
    return AggregateLookup(_get_slot(key), filters, specs) if len(key) <= SHAPE_BYTES_MAX else None


@lru_cache(PREPARED_AGGREGATES_MAX)
def _get_slot(_key: bytes) -> CacheSlot:
    return CacheSlot()
