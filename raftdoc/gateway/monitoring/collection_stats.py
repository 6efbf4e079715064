"""The sizes and latencies of a collection, in the format of $collStats."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any, Final

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import can_read_all
from raftdoc.database.database import Database
from raftdoc.errors import IsView, NotFound
from raftdoc.errors.mongo_codes import BAD_VALUE, TYPE_MISMATCH
from raftdoc.gateway.monitoring.usage import CommandUsageStats, format_latencies
from raftdoc.gateway.options.field_types import wrong_value_error
from raftdoc.gateway.protocol.failures import NAMESPACE_NOT_FOUND, UNKNOWN_FIELD, CommandRefused
from raftdoc.gateway.request.command import MongoCommand, parse_integer
from raftdoc.gateway.request.listed_indexes import visible_indexes
from raftdoc.gateway.topology.sharded_cluster import shard_name
from raftdoc.ids import GroupId
from raftdoc.query.expressions.calendar import tagged_date
from raftdoc.query.indexes.definition import ID_INDEX_NAME, IndexDefinition
from raftdoc.routing.fan_out import fan_out
from raftdoc.statemachine.outcome import CollectionInfo

STATS_SECTIONS: Final = frozenset({"count", "storageStats", "latencyStats", "queryExecStats"})
"""The sections that a client may request.

`queryExecStats` is accepted but never returned, because scans are not counted.
"""
NOT_AN_OBJECT_ERROR_CODE: Final = 5447000


async def build_collection_stats(
    database: Database, command: MongoCommand, collection: str, asked: Any, usage: CommandUsageStats | None = None
) -> dict[str, Any]:
    """Return the statistics of a whole collection, in the format of `$collStats`, as JSON. Latencies require `usage`.

    Raises:
        CommandRefused: there is no such collection, or an option is not valid.
    """
    _check_sections(asked)
    try:
        info = await database.collection_info(command.build_step_request(), command.database, collection)
        indexes = visible_indexes(
            await database.list_indexes(command.build_step_request(), command.database, collection)
        )
    except NotFound:
        detail = f"Collection [{command.namespace(collection)}] not found."
        raise CommandRefused(detail, NAMESPACE_NOT_FOUND) from None
    if "view_on" in info.options:
        raise IsView.for_name(collection)
    count, size = info.document_count, info.document_bytes
    stats: dict[str, Any] = {
        "ns": command.namespace(collection),
        "host": command.session.server,
        "localTime": tagged_date(database.wall_ms(), ""),
    }
    if "latencyStats" in asked and usage is not None and _can_see_statistics(command, collection):
        latencies = usage.latencies_of(command.database, collection)
        stats |= {} if latencies is None else {"latencyStats": format_latencies(latencies)}
    if "storageStats" in asked:
        scale = parse_integer(asked["storageStats"], "scale", 1)
        if not scale:
            raise CommandRefused("scale must be 1 or more, not 0", BAD_VALUE)
        sizes = await _estimate_index_sizes(database, command, collection, indexes)
        index_bytes = sum((sizes or {}).values())
        stats["storageStats"] = {
            "count": count,
            "size": size // scale,
            "avgObjSize": size // count if count else 0,
            "storageSize": size // scale,
            "totalSize": (size + index_bytes) // scale,
            "nindexes": len(indexes) + 1,
            "indexBuilds": [index.name for index in indexes if index.state == "building"],
            **_build_capped_fields(info.options, scale),
            "scaleFactor": scale,
        }
        if sizes is not None:
            stats["storageStats"]["totalIndexSize"] = index_bytes // scale
            stats["storageStats"]["indexSizes"] = {name: each // scale for name, each in sizes.items()}
    if "count" in asked:
        stats["count"] = count
    return stats


async def build_shard_stats(
    database: Database, command: MongoCommand, collection: str, whole: dict[str, Any]
) -> list[dict[str, Any]]:
    """Divide the statistics of a collection into those of its shards. Return none if the collection is not spread.

    Latencies are not measured by shard, so only the first shard has them.
    """
    shares = await read_shares(database, command, collection) if whole.keys() & {"count", "storageStats"} else {}
    rows: list[dict[str, Any]] = []
    for shard, info in shares.items():
        row = {name: value for name, value in whole.items() if name != "latencyStats" or not rows} | {"shard": shard}
        if "count" in row:
            row["count"] = info.document_count
        if "storageStats" in row:
            row["storageStats"] = _build_shard_storage(row["storageStats"], info)
        rows.append(row)
    return rows


async def read_shares(database: Database, command: MongoCommand, collection: str) -> dict[str, CollectionInfo]:
    """Return each shard's part of a collection, by the shard's name. Return none if the collection is not spread."""

    def read(shard: GroupId) -> Awaitable[list[CollectionInfo]]:
        return database.list_collections(
            command.build_step_request()._replace(shard=shard), command.database, collection
        )

    record = database.record_of(command.database)
    shards = () if record is None else record.parts
    return {
        shard_name(command.database, shard): info
        for shard, infos in zip(shards, await fan_out(map(read, shards)), strict=True)
        for info in infos
        if "whole" not in info.options and "view_on" not in info.options
    }


def _build_shard_storage(whole: dict[str, Any], info: CollectionInfo) -> dict[str, Any]:
    """Return one shard's `storageStats`. The estimated index sizes are divided by the numbers of documents."""
    count, size = info.document_count, info.document_bytes // whole["scaleFactor"]
    indexes = {name: each * count // max(1, whole["count"]) for name, each in whole.get("indexSizes", {}).items()}
    stats = whole | {"count": count, "size": size, "avgObjSize": info.document_bytes // max(1, count)}
    stats |= {"storageSize": size, "totalSize": size + sum(indexes.values())}
    return stats | {"totalIndexSize": sum(indexes.values()), "indexSizes": indexes} if indexes else stats


async def estimate_index_bytes(database: Database, command: MongoCommand) -> int | None:
    """Return the estimated size in bytes of a database's indexes.

    Return None if the caller may not see an index's size, or if a node is unreachable.
    """
    caller = command.request.caller
    if caller is not None and not caller.rights.is_allowed(Verb.MONITOR):
        return None
    rows, unreachable = await database.diagnostics.indexes.list(command.build_step_request(), command.database)
    sizes = [row["bytes"] for row in rows if row["state"] != "failed"]
    return None if unreachable or None in sizes else sum(sizes)


def _build_capped_fields(options: dict[str, Any], scale: int) -> dict[str, Any]:
    if "cap_bytes" not in options:
        return {"capped": False} | ({"insertionOrder": True} if "insertion_order" in options else {})
    return {"capped": True, "max": options.get("cap_documents", 0), "maxSize": options["cap_bytes"] // scale}


def _check_sections(asked: Any) -> None:
    if not isinstance(asked, dict):
        raise wrong_value_error("the options of $collStats", "an object", asked, NOT_AN_OBJECT_ERROR_CODE)
    for name, options in asked.items():
        if name not in STATS_SECTIONS:
            raise CommandRefused(f"BSON field '$collStats.{name}' is an unknown field", UNKNOWN_FIELD)
        if not isinstance(options, dict):
            raise wrong_value_error(name, "an object", options, TYPE_MISMATCH)


def _can_see_statistics(command: MongoCommand, collection: str) -> bool:
    """Return whether the HTTP diagnostics would let the caller see a collection's statistics."""
    caller = command.request.caller
    return caller is None or (
        caller.rights.is_allowed(Verb.MONITOR) and can_read_all(command.request, command.database, collection)
    )


async def _estimate_index_sizes(
    database: Database, command: MongoCommand, collection: str, indexes: list[IndexDefinition]
) -> dict[str, int] | None:
    """Return each index's estimated bytes, or None if the caller may not see them or a node is unreachable."""
    # Documents are stored in id order, so the `_id` index takes no extra space.
    sizes = {ID_INDEX_NAME: 0}
    if not indexes:
        return sizes
    if not _can_see_statistics(command, collection):
        return None
    rows, unreachable = await database.diagnostics.indexes.list(command.build_step_request(), command.database)
    sizes |= {row["name"]: row["bytes"] for row in rows if row["collection"] == collection and row["state"] != "failed"}
    return None if unreachable else sizes
