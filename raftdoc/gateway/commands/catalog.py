"""The commands on databases, and those that describe their collections."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from hashlib import blake2b
from typing import Any, Final
from uuid import UUID

from bson.binary import Binary
from bson.int64 import Int64

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import require_whole_database
from raftdoc.database.database import Database
from raftdoc.document import JsonValue, encode_json
from raftdoc.errors import (
    TRANSIENT_ERRORS,
    NotFound,
)
from raftdoc.errors.mongo_codes import TYPE_MISMATCH
from raftdoc.gateway.codec.values import bson_to_json
from raftdoc.gateway.monitoring.collection_stats import build_collection_stats, build_shard_stats, estimate_index_bytes
from raftdoc.gateway.options.collection_options import format_collection_options
from raftdoc.gateway.options.field_types import NUMBER, coerce_to_int64
from raftdoc.gateway.protocol.failures import (
    MISSING_FIELD,
    CommandRefused,
)
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.reads.cursors import CursorRegistry
from raftdoc.gateway.request.command import CommandSpec, MongoCommand, format_bson_for_message, validate_namespace
from raftdoc.gateway.request.listed_indexes import visible_indexes
from raftdoc.limits import NS_PER_S
from raftdoc.node.replica import DISK_FULL_LAG_MESSAGE
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.indexes.definition import ID_INDEX_NAME
from raftdoc.query.plans.inline_cost import can_run_inline
from raftdoc.query.spec_size import SHORT_QUERY_LIMITS
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.requests import Consistency
from raftdoc.statemachine.outcome import CollectionInfo

DROP_VALUE_NOT_ONE_ERROR_CODE: Final = 5255100
LISTING_ENTRY_BYTES: Final = 1024
"""The estimated memory of one entry in the result of `listCollections`."""
CONCURRENT_SIZE_READS_MAX: Final = 64
"""How many size requests run concurrently."""
SIZE_READ_CONSISTENCIES: Final[tuple[Consistency, ...]] = ("linearizable", "stale")
SIZE_READ_TIMEOUT_NS: Final = NS_PER_S
"""The timeout of each size read, so that a database without a leader cannot block the whole listing."""

ID_INDEX: Final[Body] = {"v": 2, "key": {"_id": 1}, "name": ID_INDEX_NAME}
"""The `_id` index. It is just the storage order of the documents, but clients expect it to be listed."""


class CatalogCommands:
    """Lists and drops databases, and lists collections."""

    def __init__(self, database: Database, cursors: CursorRegistry) -> None:
        self._database = database
        self._cursors = cursors

    def command_specs(self) -> Mapping[str, CommandSpec]:
        read, alter = (Verb.READ,), (Verb.ALTER,)
        stats = CommandSpec(self.database_stats, frozenset({"scale"}), read, is_of_database=True)
        return {
            "listDatabases": CommandSpec(self.list_databases, frozenset({"nameOnly", "filter"})),
            "dropDatabase": CommandSpec(self.drop_database, needs=alter, is_of_database=True),
            "listCollections": CommandSpec(self.list_collections, frozenset({"filter", "nameOnly", "cursor"})),
            "dbStats": stats,
            "dbstats": stats,
            "dbHash": CommandSpec(self.database_hash, frozenset({"collections"}), read, is_of_database=True),
            "collStats": CommandSpec(self.collection_stats, frozenset({"scale"}), read),
            "collstats": CommandSpec(self.collection_stats, frozenset({"scale"}), read),
        }

    # Databases ------------------------------------------------------------------------------------

    async def list_databases(self, command: MongoCommand) -> Body:
        matches = _build_listing_filter(command.get_json("filter"), self._database)
        names = sorted(info.name for info in await self._database.list_databases(command.request))
        if command.get_flag("nameOnly"):
            return {"databases": [{"name": name} for name in names if await matches({"name": name})], "ok": 1.0}
        shown: list[Body] = []
        for start in range(0, len(names), CONCURRENT_SIZE_READS_MAX):
            some = await fan_out(
                self._build_database_entry(command, name) for name in names[start : start + CONCURRENT_SIZE_READS_MAX]
            )
            shown += [each for each in some if each is not None and await matches(each)]
        total = sum(each["sizeOnDisk"] for each in shown)
        return {"databases": shown, "totalSize": Int64(total), "totalSizeMb": Int64(total >> 20), "ok": 1.0}

    async def _build_database_entry(self, command: MongoCommand, name: str) -> Body | None:
        """Return a database's `listDatabases` entry, or None if the database has just been dropped.

        If the database has no leader, the size comes from a replica, or is 0 if no replica responds. In that case the
        database is never reported as empty, because an application may drop empty databases.
        """
        for consistency in SIZE_READ_CONSISTENCIES:
            request = command.build_step_request()
            request = request._replace(
                consistency=consistency,
                deadline_ns=min(request.deadline_ns, self._database.now_ns() + SIZE_READ_TIMEOUT_NS),
            )
            try:
                size = sum(info.document_bytes for info in await self._database.list_collections(request, name))
            except NotFound:
                return None
            except TRANSIENT_ERRORS as error:
                # Fail if the command has timed out, or if this node's disk is full: its size would stay stale, while
                # another node has the current one.
                if request.deadline_ns == command.request.deadline_ns or error.detail == DISK_FULL_LAG_MESSAGE:
                    raise
                continue
            return {"name": name, "sizeOnDisk": Int64(size), "empty": not size and consistency != "stale"}
        return {"name": name, "sizeOnDisk": Int64(0), "empty": False}

    async def drop_database(self, command: MongoCommand) -> Body:
        validate_namespace(command.database)
        # Safety: `drop` takes a name as its value, so a caller that passes a name here may mean another database.
        value = command.body[command.name]
        if value is not True and not (NUMBER.accepts(value) and coerce_to_int64(value) == 1):
            detail = (
                f"dropDatabase must be 1, not {format_bson_for_message(value)}: "
                "it drops the database that it is sent to"
            )
            raise CommandRefused(
                detail,
                MISSING_FIELD
                if value is None
                else DROP_VALUE_NOT_ONE_ERROR_CODE
                if NUMBER.accepts(value)
                else TYPE_MISMATCH,
            )
        with suppress(NotFound):
            await self._database.drop_database(command.request, command.database)
        return {"ok": 1.0}

    async def database_stats(self, command: MongoCommand) -> Body:
        scale = command.get_integer("scale", 1) or 1
        infos = await self._get_collections(command)
        count, size = sum(info.document_count for info in infos), sum(info.document_bytes for info in infos)
        stored = [info.name for info in infos if "view_on" not in info.options]
        index_count = 0
        for start in range(0, len(stored), CONCURRENT_SIZE_READS_MAX):
            some = stored[start : start + CONCURRENT_SIZE_READS_MAX]
            index_count += sum(await fan_out(count_indexes(self._database, command, name) for name in some))
        index_bytes = await estimate_index_bytes(self._database, command) if index_count > len(stored) else 0
        sizes = {} if index_bytes is None else {"indexSize": index_bytes, "totalSize": size + index_bytes}
        return {
            "db": command.database,
            "collections": len(stored),
            "views": len(infos) - len(stored),
            "objects": Int64(count),
            "avgObjSize": size / count if count else 0.0,
            "dataSize": size / scale,
            "storageSize": size / scale,
            "indexes": index_count,
            **{name: each / scale for name, each in sizes.items()},
            "scaleFactor": scale,
            "ok": 1.0,
        }

    async def database_hash(self, command: MongoCommand) -> Body:
        """Return the same checksums as the HTTP API.

        They show whether two raftdoc databases contain the same documents.
        """
        validate_namespace(command.database)
        wanted = command.get_list("collections") if "collections" in command.body else []
        if not all(type(name) is str for name in wanted):
            raise CommandRefused("collections must be an array of names", TYPE_MISMATCH)
        if command.request.caller is not None:
            require_whole_database(command.request.caller, Verb.READ, command.database, "read")
        try:
            found = await self._database.compute_checksums(command.request, command.database)
        except NotFound:
            found = {}
        checksums = {name: found[name] for name in sorted(found.keys() & wanted if wanted else found)}
        # This is not an MD5 hash, but applications only compare the `md5` field for equality.
        whole = blake2b(encode_json(checksums), digest_size=16).hexdigest()
        return {"host": command.session.server, "collections": checksums, "md5": whole, "ok": 1.0}

    # Collections ----------------------------------------------------------------------------------

    async def _get_collections(self, command: MongoCommand, only: str | None = None) -> list[Any]:
        try:
            return await self._database.list_collections(command.request, command.database, only)
        except NotFound:
            return []

    async def list_collections(self, command: MongoCommand) -> Body:
        validate_namespace(command.database)
        _check_listing_allowed(command)
        wanted = command.get_json("filter")
        matches = _build_listing_filter(wanted, self._database)
        # Drivers look a collection up by name before creating it. Fetch only that one, because a database can have
        # thousands.
        name = wanted.get("name") if isinstance(wanted, dict) else None
        documents = []
        for info in await self._get_collections(command, name if isinstance(name, str) else None):
            shown = _format_collection(info)
            if command.get_flag("nameOnly"):
                shown = {"name": shown["name"], "type": shown["type"]}
            if await matches(shown):
                documents.append(shown)
        size = command.cursor_options().get("batchSize")
        size = len(documents) or None if size is None else coerce_to_int64(size)
        namespace = command.namespace("$cmd.listCollections")
        return await self._cursors.open_list(command, namespace, documents, size, entry_bytes=LISTING_ENTRY_BYTES)

    async def collection_stats(self, command: MongoCommand) -> Body:
        collection = command.collection_name()
        asked = {"storageStats": {"scale": command.body.get("scale")}}
        stats = await build_collection_stats(self._database, command, collection, asked)
        rows = await build_shard_stats(self._database, command, collection, stats)
        shards = {"sharded": True, "shards": {row["shard"]: row["storageStats"] for row in rows}} if rows else {}
        return {"ns": stats["ns"], **stats["storageStats"], **shards, "ok": 1.0}


async def count_indexes(database: Database, command: MongoCommand, collection: str) -> int:
    """Return the number of a collection's indexes including `_id`, or 0 if it does not exist."""
    try:
        found = await database.list_indexes(command.build_step_request(), command.database, collection)
    except NotFound:
        return 0
    return 1 + len(visible_indexes(found))


def uuid_of(info: CollectionInfo) -> Binary:
    """Return a UUID that identifies a collection. It stays the same when the collection is renamed."""
    digest = blake2b(b"%d/%d" % (info.id, info.created_ms), digest_size=16).digest()
    return Binary.from_uuid(UUID(bytes=digest, version=4))


def _format_collection(info: CollectionInfo) -> Body:
    """Return a collection as `listCollections` shows it."""
    options = info.options
    kind = "view" if "view_on" in options else "timeseries" if "time_series" in options else "collection"
    shown: Body = {"name": info.name, "type": kind, "options": format_collection_options(options)}
    if kind != "collection":
        return shown | {"info": {"readOnly": kind == "view"}}
    shown["info"] = {"readOnly": False, "uuid": uuid_of(info)}
    return shown if "clustered" in options else shown | {"idIndex": ID_INDEX}


def _check_listing_allowed(command: MongoCommand) -> None:
    """Reject the listing if the caller has no privilege on the database or on the named collection.

    An empty list would be misleading: tools treat it as proof that there is nothing to copy.

    Raises:
        AccessDenied: the error is the same whether or not the namespace exists.
    """
    caller, wanted = command.request.caller, command.body.get("filter")
    name = wanted.get("name") if isinstance(wanted, dict) else None
    collection = name if isinstance(name, str) else None
    if caller is not None and not caller.rights.can_see(command.database, collection):
        namespace = command.database if collection is None else command.namespace(collection)
        raise caller.rights.build_denied_error(f"has no right in {namespace}")


def _build_listing_filter(wanted: JsonValue, database: Database) -> Callable[[Body], Awaitable[bool]]:
    """Return an async predicate that tests a listing entry against the command's filter."""
    parsed = parse_filter(wanted, "/filter", limits=SHORT_QUERY_LIMITS).validate_for_request() if wanted else None
    is_short = can_run_inline(wanted)

    async def matches(shown: Body) -> bool:
        # A regular expression may backtrack, which must not block the event loop.
        return parsed is None or await database.aside_if_large(
            0, parsed.matches, bson_to_json(shown), is_brief=is_short
        )

    return matches
