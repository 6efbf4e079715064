"""Finds the value of a shard key that makes a shard much larger or busier than the others, for the health report."""

from __future__ import annotations

from typing import Final

import orjson

from raftdoc.auth.permissions import can_read_all
from raftdoc.cluster.diagnostics.findings.facts import DominantValue
from raftdoc.database.store import DocumentStore
from raftdoc.errors import RaftdocError
from raftdoc.ids import GroupId
from raftdoc.query.reads.answers import make_aggregate_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_aggregate
from raftdoc.query.validation.fault import preview_value
from raftdoc.routing.requests import Request
from raftdoc.statemachine.shards.service import distribution_from_dict

SAMPLE_SIZE: Final = 200
"""This estimates a share to within about seven percentage points."""
DOMINANT_SHARE_MIN: Final = 0.25


async def find_dominant_value(
    store: DocumentStore, request: Request, database: str, shard: GroupId
) -> DominantValue | None:
    """Return the commonest value in the largest keyed collection of a shard that the caller may read, if it stands out.

    Return None after an error too. The report is needed most when shards fail, and it still names the shard.
    """
    try:
        found = await store.list_collections(request.for_shard(shard), database)
        keyed = [
            info
            for info in found
            if distribution_from_dict(info.options).shard_key and can_read_all(request, database, info.name)
        ]
        if not keyed:
            return None
        largest = max(keyed, key=lambda info: info.document_bytes)
        field = distribution_from_dict(largest.options).shard_key or ""
        pipeline = [{"$sample": {"size": SAMPLE_SIZE}}, {"$sortByCount": f"${field}"}]
        work = PreparedRead.from_request(parse_aggregate({"pipeline": pipeline}), make_aggregate_work)
        result = await store.run_query(request.for_shard(shard), database, largest.name, work, max_time_ms=None)
    except RaftdocError:
        return None
    rows = [*map(orjson.loads, result.documents)]
    share = rows[0]["count"] / sum([row["count"] for row in rows]) if rows else 0
    return (
        DominantValue(largest.name, field, preview_value(rows[0]["_id"]), share)
        if share >= DOMINANT_SHARE_MIN
        else None
    )
