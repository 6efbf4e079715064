"""validate, compact, dataSize, and the commands of the plan cache."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from bson.int64 import Int64

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import can_read_all
from raftdoc.database.database import Database
from raftdoc.errors import IsView, NotFound
from raftdoc.errors.mongo_codes import TYPE_MISMATCH
from raftdoc.gateway.options.field_types import wrong_value_error
from raftdoc.gateway.options.index_names import driver_visible_name
from raftdoc.gateway.protocol.failures import NAMESPACE_NOT_FOUND, CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import CommandSpec, MongoCommand, parse_namespace
from raftdoc.gateway.request.listed_indexes import visible_indexes
from raftdoc.limits import NS_PER_MS
from raftdoc.query.indexes.definition import ID_INDEX_NAME
from raftdoc.statemachine.outcome import CollectionInfo

QUERY_SHAPE_FIELDS: Final = frozenset({"query", "sort", "projection"})
VALIDATE_FIELDS: Final = frozenset({"full", "background", "checkBSONConformance"})
"""These choose how thorough MongoDB is, and what it locks. Here, every check is complete and takes no lock."""


class MaintenanceCommands:
    def __init__(self, database: Database) -> None:
        self._database = database

    def command_specs(self) -> Mapping[str, CommandSpec]:
        alter = (Verb.ALTER,)
        clear = CommandSpec(self.clear_plans, QUERY_SHAPE_FIELDS, alter, only_looks=True)
        return {
            "validate": CommandSpec(self.validate, VALIDATE_FIELDS, (Verb.READ, Verb.ALTER), only_looks=True),
            # A compaction loads the disks that all databases share, so a database's owner may not start one.
            "compact": CommandSpec(self.compact, frozenset({"force"}), (Verb.ADMIN,)),
            "dataSize": CommandSpec(self.data_size, frozenset({"estimate"}), does=(Verb.READ,)),
            "planCacheClear": clear,
            "planCacheClearFilters": clear,
            "planCacheListFilters": CommandSpec(self.list_plan_filters, needs=alter, only_looks=True),
        }

    async def validate(self, command: MongoCommand) -> Body:
        collection = command.collection_name()
        _require_all_documents(command, command.database, collection)
        await get_stored_collection(self._database, command, collection)
        indexes = await self._database.list_indexes(command.build_step_request(), command.database, collection)
        found = await self._database.diagnostics.storage.verify(
            command.build_step_request(), command.database, collection
        )
        if not found.replica_count:
            raise CommandRefused(f"no replica of {command.namespace(collection)} was found", NAMESPACE_NOT_FOUND)
        entry_counts = {ID_INDEX_NAME: found.document_count} | {
            driver_visible_name(index): found.entry_counts[index.name]
            for index in visible_indexes(indexes)
            if index.name in found.entry_counts
        }
        return {
            "ns": command.namespace(collection),
            "nrecords": found.document_count,
            "nIndexes": len(entry_counts),
            "keysPerIndex": entry_counts,
            "valid": not found.errors,
            "repaired": False,
            "warnings": [f"node {node} did not respond, and was not checked" for node in found.unreachable],
            "errors": found.errors,
            "replicasChecked": found.replica_count,
            "ok": 1.0,
        }

    async def compact(self, command: MongoCommand) -> Body:
        collection = command.collection_name()
        await get_stored_collection(self._database, command, collection)
        freed_bytes, unreachable = await self._database.diagnostics.storage.compact(
            command.build_step_request(), command.database, collection
        )
        pending = {"pending": [*unreachable]} if unreachable else {}
        return {"bytesFreed": Int64(freed_bytes), **pending, "ok": 1.0}

    async def data_size(self, command: MongoCommand) -> Body:
        """Return the size of a collection, which is named with its database. A missing collection is empty."""
        named = command.body[command.name]
        if not isinstance(named, str):
            raise wrong_value_error("dataSize", "a namespace", named, TYPE_MISMATCH)
        database, collection = parse_namespace(named)
        _require_all_documents(command, database, collection)
        try:
            info = await self._database.collection_info(command.build_step_request(), database, collection)
            if "view_on" in info.options:
                raise IsView.for_name(collection)
            size, count = info.document_bytes, info.document_count
        except NotFound:
            size = count = 0
        return {
            "size": Int64(size),
            "numObjects": Int64(count),
            "millis": Int64((self._database.now_ns() - command.started_ns) // NS_PER_MS),
            "estimate": False,
            "ok": 1.0,
        }

    def clear_plans(self, command: MongoCommand) -> Body:
        """Acknowledge the command without effect. A node replaces outdated plans by itself (`query.plans.cache`)."""
        command.collection_name()
        return {"ok": 1.0}

    def list_plan_filters(self, command: MongoCommand) -> Body:
        command.collection_name()
        return {"filters": [], "ok": 1.0}


async def get_stored_collection(database: Database, command: MongoCommand, collection: str) -> CollectionInfo:
    """Return a collection of the command's database.

    Raises:
        CommandRefused: the collection does not exist.
        IsView: it is a view.
    """
    try:
        info = await database.collection_info(command.build_step_request(), command.database, collection)
    except NotFound:
        detail = f"Collection '{command.namespace(collection)}' does not exist"
        raise CommandRefused(detail, NAMESPACE_NOT_FOUND) from None
    if "view_on" in info.options:
        raise IsView.for_name(collection)
    return info


def _require_all_documents(command: MongoCommand, database: str, collection: str) -> None:
    """Reject a caller who cannot read every document, because counts and sizes would disclose the hidden ones."""
    caller = command.request.caller
    if caller is not None and not can_read_all(command.request, database, collection):
        raise caller.rights.build_denied_error(f"may not read all documents of {database}.{collection}")
