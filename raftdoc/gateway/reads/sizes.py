"""The size of a collection in the format of $collStats, which older drivers and shells use."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from raftdoc.database.database import Database
from raftdoc.database.descriptions import IndexStatus
from raftdoc.errors import NotFound
from raftdoc.gateway.protocol.failures import NAMESPACE_NOT_FOUND, UNKNOWN_FIELD, CommandRefused
from raftdoc.gateway.request.command import Command, integer_of
from raftdoc.query.expressions.calendar import tagged_date
from raftdoc.query.indexes.definition import IndexDefinition


def listed(found: Iterable[IndexStatus]) -> list[IndexDefinition]:
    """Return the indexes that clients see, without the `_id` index."""
    # A failed index stays if no client waited for its build. If listed, a program would rely on its uniqueness.
    return [status.info.definition for status in found if status.info.definition.state != "failed"]


async def collection_stats(database: Database, command: Command, collection: str, asked: Any) -> dict[str, Any]:
    """Return the one document of the stage, as JSON.

    Raises:
        CommandRefused: there is no such collection, or the stage has something else.
    """
    parts = asked.keys() if isinstance(asked, dict) else set[str]()
    for name in parts - {"count", "storageStats"}:
        raise CommandRefused(f"BSON field '$collStats.{name}' is an unknown field", UNKNOWN_FIELD)
    try:
        info = await database.collection_info(command.step(), command.database, collection)
        indexes = await database.list_indexes(command.step(), command.database, collection)
    except NotFound:
        detail = f"Collection [{command.namespace(collection)}] not found."
        raise CommandRefused(detail, NAMESPACE_NOT_FOUND) from None
    count, size = info.document_count, info.document_bytes
    stats: dict[str, Any] = {"ns": command.namespace(collection), "localTime": tagged_date(database.wall_ms(), "")}
    if "count" in parts:
        stats["count"] = count
    if "storageStats" in parts:
        options = asked["storageStats"]
        scale = integer_of(options if isinstance(options, dict) else {}, "scale", 1) or 1
        stats["storageStats"] = {
            "count": count,
            "size": size // scale,
            "avgObjSize": size // count if count else 0,
            "storageSize": size // scale,
            "totalSize": size // scale,
            "nindexes": len(listed(indexes)) + 1,
            "capped": False,
        }
    return stats
