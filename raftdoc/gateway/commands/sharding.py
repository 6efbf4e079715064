"""shardCollection, enableSharding and the balancer's commands, which the setup scripts of a sharded MongoDB send.

MongoDB shards single collections, and moves their chunks. Here a whole database has shards, and only a split moves
documents between them. So `shardCollection` sets the collection's shard key, and splits the database if necessary.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from bson.int64 import Int64

from raftdoc.access.grants import Verb
from raftdoc.database.database import Database
from raftdoc.document.names import FILE_COLLECTIONS
from raftdoc.errors.mongo_codes import INVALID_OPTIONS, TYPE_MISMATCH
from raftdoc.gateway.commands.catalog import uuid_of
from raftdoc.gateway.commands.collections import create_collection, create_time_series_index
from raftdoc.gateway.commands.indexes import IndexCommands
from raftdoc.gateway.options.collection_options import parse_create_options
from raftdoc.gateway.options.field_types import wrong_value_error
from raftdoc.gateway.options.index_specifications import translate_index_specification
from raftdoc.gateway.options.shard_keys import default_shard_count, translate_shard_key
from raftdoc.gateway.protocol.failures import CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import CommandSpec, MongoCommand, parse_namespace, validate_namespace
from raftdoc.gateway.request.databases import find_collection
from raftdoc.gateway.request.listed_indexes import visible_indexes
from raftdoc.query.collections.options import check_options, merge_placement
from raftdoc.statemachine.outcome import CollectionInfo

SHARD_COLLECTION_FIELDS: Final = frozenset({"key", "unique", "timeseries", "implicitlyCreateIndex"})
NO_BALANCER_NOTE: Final = "there is no balancer: shards have equal ranges of hashes, and only a split moves documents"


class ShardingCommands:
    def __init__(self, database: Database, indexes: IndexCommands) -> None:
        self._database = database
        self._indexes = indexes

    def command_specs(self) -> Mapping[str, CommandSpec]:
        schema, monitor, admin = (Verb.SCHEMA,), (Verb.MONITOR,), (Verb.ADMIN,)
        enable = CommandSpec(self.enable_sharding, does=schema)
        shard = CommandSpec(self.shard_collection, SHARD_COLLECTION_FIELDS, does=schema)
        return {
            **dict.fromkeys(("enableSharding", "enablesharding"), enable),
            **dict.fromkeys(("shardCollection", "shardcollection"), shard),
            "balancerStatus": CommandSpec(self.get_balancer_status, needs=monitor),
            **dict.fromkeys(("balancerStart", "balancerStop"), CommandSpec(self.switch_balancer, needs=admin)),
            "flushRouterConfig": CommandSpec(self.flush_router_config, needs=admin, is_of_database=True),
        }

    def enable_sharding(self, command: MongoCommand) -> Body:
        """Only check the request. The database is created later, when its number of shards is known."""
        validate_namespace(name := _require_name(command))
        command.require_right(Verb.SCHEMA, database=name)
        return {"ok": 1.0}

    async def shard_collection(self, command: MongoCommand) -> Body:
        """Give a collection its shard key and an index on it, and start the split that places its documents."""
        name, collection = parse_namespace(_require_name(command))
        # A split concerns the whole database.
        command.require_right(Verb.SCHEMA, database=name)
        command = command.with_database(name)
        if command.shard_count == 1:
            command.shard_count = default_shard_count(len(self._database.known_nodes()))
        field = translate_shard_key(collection, command.body.get("key"))
        changes: dict[str, object] = {} if field is None else {"shard_key": field}
        check_options(changes)
        index = _build_key_index(command, has_key=field is not None)
        if await find_collection(self._database, command.build_step_request(), name, collection) is None:
            await self._create(command, collection, changes)
        # Safety: the index, the key and the split belong together, even if another database takes the name meanwhile.
        command.request = await self._database.bind_to_database(command.request, name)
        found = await self._database.collection_info(command.build_step_request(), name, collection)
        _check_can_be_sharded(found, changes)
        # Build the index before changing any options, so that a failed build leaves the collection unchanged.
        if index is not None and "time_series" not in found.options:
            await self._ensure_index(command, collection, index)
        if changes and "shard_key" not in found.options:
            _, found = await self._database.set_collection_options(
                command.build_step_request(), name, collection, changes
            )
        await self._database.components.splits.request_split(
            command.build_step_request(), name, command.shard_count, has_new_key="awaits_split" in found.options
        )
        return {"collectionsharded": command.namespace(collection), "collectionUUID": uuid_of(found), "ok": 1.0}

    async def _create(self, command: MongoCommand, collection: str, key: Mapping[str, object]) -> None:
        """Create a collection. Another client may have created it first, with other options."""
        given = {name: value for name, value in command.body.items() if name == "timeseries"}
        options = parse_create_options(given, self._database.wall_ms())
        if await create_collection(self._database, command, collection, {**options, **key, "insertion_order": False}):
            await create_time_series_index(self._database, command, collection, options.get("time_series", {}))

    async def _ensure_index(self, command: MongoCommand, collection: str, index: Body) -> None:
        """Create an index, unless an existing one finds the same documents. Only an equal one enforces uniqueness."""
        fields = [*index["key"]]
        found = await self._database.list_indexes(command.build_step_request(), command.database, collection)
        for each in visible_indexes(found):
            paths = [path for path, _ in each.fields]
            serves = each.unique and paths == fields if index["unique"] else paths[: len(fields)] == fields
            if serves and each.state == "ready" and each.partial is None and not each.sparse:
                return
        await self._indexes.create_indexes(command.with_body({"createIndexes": collection, "indexes": [index]}))

    def get_balancer_status(self, _command: MongoCommand) -> Body:
        return {"mode": "off", "inBalancerRound": False, "numBalancerRounds": Int64(0), "ok": 1.0}

    def switch_balancer(self, _command: MongoCommand) -> Body:
        return {"note": NO_BALANCER_NOTE, "ok": 1.0}

    def flush_router_config(self, _command: MongoCommand) -> Body:
        """Do nothing: a shard rejects a request that was routed by outdated information."""
        return {"ok": 1.0}


def _require_name(command: MongoCommand) -> str:
    if not isinstance(name := command.body[command.name], str):
        raise wrong_value_error(command.name, "a string", name, TYPE_MISMATCH)
    return name


def _build_key_index(command: MongoCommand, *, has_key: bool) -> Body | None:
    """Return the index that the command asks for, or None. A collection that is placed by id needs none to be fast."""
    key, is_unique = command.body["key"], command.get_flag("unique")
    name = "_".join([f"{path}_{kind if isinstance(kind, str) else 1}" for path, kind in key.items()])
    index = {"key": key, "name": name, "unique": is_unique}
    if is_unique and [*key] != ["_id"]:
        # Reject an invalid index before anything is created.
        translate_index_specification(index)
        return index
    return index if has_key and command.get_flag("implicitlyCreateIndex", default=True) else None


def _check_can_be_sharded(found: CollectionInfo, changes: Mapping[str, Any]) -> None:
    if "view_on" in found.options or ("whole" in found.options and found.name not in FILE_COLLECTIONS):
        detail = f"{found.name} cannot be sharded: it is a view, is capped or whole, or keeps its insertion order"
        raise CommandRefused(detail, INVALID_OPTIONS)
    if (known := found.options.get("shard_key")) not in (None, changes.get("shard_key")):
        detail = f"{found.name} has the shard key {known}, which cannot be changed by this command: set its options"
        raise CommandRefused(detail, INVALID_OPTIONS)
    merge_placement(found.options, changes)
