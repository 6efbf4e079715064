"""The first stages of a pipeline that report on the server, such as $indexStats and $listSessions."""

from __future__ import annotations

from contextlib import suppress
from hashlib import sha256
from typing import Any, Final

from bson.binary import UUID_SUBTYPE, Binary
from bson.datetime_ms import DatetimeMS
from bson.int64 import Int64

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import can_read_all
from raftdoc.database.database import Database
from raftdoc.errors import NotFound
from raftdoc.errors.mongo_codes import FAILED_TO_PARSE, INVALID_NAMESPACE, TYPE_MISMATCH
from raftdoc.gateway.codec.values import bson_to_json
from raftdoc.gateway.commands.catalog import ID_INDEX
from raftdoc.gateway.commands.maintenance import get_stored_collection
from raftdoc.gateway.monitoring.collection_stats import read_shares
from raftdoc.gateway.monitoring.usage import CommandUsageStats
from raftdoc.gateway.options.field_types import check_known_fields, wrong_value_error
from raftdoc.gateway.options.index_specifications import format_index
from raftdoc.gateway.protocol.failures import CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import ADMIN_DATABASE, MongoCommand, parse_flag
from raftdoc.gateway.request.listed_indexes import visible_indexes
from raftdoc.limits import NS_PER_MS
from raftdoc.query.collections.views import VIEW_DEPTH_MAX
from raftdoc.query.stages.vector_search import NOT_FIRST_STAGE_CODE

INDEX_STATS_STAGE: Final = "$indexStats"
PLAN_CACHE_STAGE: Final = "$planCacheStats"
SESSIONS_STAGE: Final = "$listSessions"
LOCAL_SESSIONS_STAGE: Final = "$listLocalSessions"
DISTRIBUTION_STAGE: Final = "$shardedDataDistribution"
OPTIONS_BY_REPORT_STAGE: Final = {
    DISTRIBUTION_STAGE: (),
    INDEX_STATS_STAGE: (),
    PLAN_CACHE_STAGE: ("allHosts",),
    SESSIONS_STAGE: ("allUsers", "users"),
    LOCAL_SESSIONS_STAGE: ("allUsers", "users"),
}
INDEX_STATS_OPTIONS_ERROR_CODE: Final = 28803
PLAN_CACHE_NO_COLLECTION_ERROR_CODE: Final = 50933


async def run_report_stage(
    database: Database, usage: CommandUsageStats, command: MongoCommand, collection: str | None, stage: dict[str, Any]
) -> Any:
    """Return the documents of a stage in `OPTIONS_BY_REPORT_STAGE`, as JSON.

    Raises:
        CommandRefused: the options are not valid, or the stage cannot run on this namespace.
        AccessDenied: the caller lacks the `monitor` right.
    """
    ((name, options),) = stage.items()
    _check_options(name, options)
    if name == LOCAL_SESSIONS_STAGE:
        if collection is not None:
            raise CommandRefused(f"{name} must run on a database, with {{aggregate: 1}}", INVALID_NAMESPACE)
        return bson_to_json(_list_sessions(database, usage, command, options))
    if name == DISTRIBUTION_STAGE:
        if (command.database, collection) != (ADMIN_DATABASE, None):
            raise CommandRefused(f"{name} must run on admin, with {{aggregate: 1}}", INVALID_NAMESPACE)
        command.require_right(Verb.MONITOR)
        return await _list_distributions(database, command)
    if name == SESSIONS_STAGE:
        if (command.database, collection) != ("config", "system.sessions"):
            raise CommandRefused(f"{name} must run on config.system.sessions", INVALID_NAMESPACE)
        return bson_to_json(_list_sessions(database, usage, command, options))
    if collection is None:
        raise CommandRefused(f"{name} must run on a collection", INVALID_NAMESPACE)
    command.require_right(Verb.MONITOR)
    collection = await _resolve_view(database, command, collection, name)
    try:
        info = await get_stored_collection(database, command, collection)
    except CommandRefused as error:
        if name == INDEX_STATS_STAGE:
            return []
        raise CommandRefused(error.detail, PLAN_CACHE_NO_COLLECTION_ERROR_CODE) from None
    if name == PLAN_CACHE_STAGE:
        # The plans in `query.plans.cache` are internal to a node, and are not reported.
        return []
    # Reads by id are not counted, so this row has no `accesses`.
    id_rows = [] if "time_series" in info.options else [_format_index_row(command, ID_INDEX)]
    return bson_to_json([*id_rows, *await _list_index_stats(database, command, collection)])


async def _list_distributions(database: Database, command: MongoCommand) -> list[Body]:
    """Return the documents and bytes in each shard, for the sharded collections that the caller may read entirely."""
    rows = []
    for name in [info.name for info in await database.list_databases(command.build_step_request()) if info.parts]:
        # The database may be dropped meanwhile.
        with suppress(NotFound):
            for each in await database.list_collections(command.build_step_request(), name):
                is_readable = can_read_all(command.request, name, each.name)
                shares = await read_shares(database, command.with_database(name), each.name) if is_readable else {}
                shards = [
                    {
                        "shardName": shard,
                        "numOwnedDocuments": info.document_count,
                        "ownedSizeBytes": info.document_bytes,
                    }
                    | {"numOrphanedDocs": 0, "orphanedSizeBytes": 0}
                    for shard, info in shares.items()
                ]
                rows += [{"ns": f"{name}.{each.name}", "shards": shards}] if shards else []
    return rows


async def _resolve_view(database: Database, command: MongoCommand, collection: str, stage: str) -> str:
    """Return the collection that a name refers to. As in MongoDB, a view must have no stages of its own."""
    for _ in range(VIEW_DEPTH_MAX):
        try:
            info = await database.collection_info(command.build_step_request(), command.database, collection)
        except NotFound:
            break
        if "view_on" not in info.options:
            break
        if info.options["pipeline"]:
            raise CommandRefused(f"{stage} is only valid as the first stage in a pipeline", NOT_FIRST_STAGE_CODE)
        collection = info.options["view_on"]
        command.require_right(Verb.READ, collection)
    return collection


def _check_options(name: str, options: object) -> None:
    if name == INDEX_STATS_STAGE and options != {}:
        raise CommandRefused(f"the options of {name} must be an empty object", INDEX_STATS_OPTIONS_ERROR_CODE)
    if not isinstance(options, dict):
        code = FAILED_TO_PARSE if name == PLAN_CACHE_STAGE else TYPE_MISMATCH
        raise wrong_value_error(f"the options of {name}", "an object", options, code)
    check_known_fields(name, options, OPTIONS_BY_REPORT_STAGE[name])


async def _list_index_stats(database: Database, command: MongoCommand, collection: str) -> list[Body]:
    indexes = await database.list_indexes(command.build_step_request(), command.database, collection)
    listed, unreachable = await database.diagnostics.indexes.list(command.build_step_request(), command.database)
    uses = {row["name"]: row for row in listed if row["collection"] == collection}
    rows = []
    for index in visible_indexes(indexes):
        row = _format_index_row(command, format_index(index))
        # Safety: without the count of every node, an index that is in use could appear unused, and be dropped.
        if index.name in uses and not unreachable:
            used = uses[index.name]
            row["accesses"] = {"ops": Int64(used["use_count"]), "since": DatetimeMS(used["since_ms"])}
        if index.state == "building":
            row["building"] = True
        rows.append(row)
    return rows


def _format_index_row(command: MongoCommand, specification: Body) -> Body:
    name, key = specification["name"], specification["key"]
    return {"name": name, "key": key, "host": command.session.server, "spec": specification}


def _list_sessions(database: Database, usage: CommandUsageStats, command: MongoCommand, options: Body) -> list[Body]:
    """Return the sessions that have used this node. By default, these are only the caller's own."""
    caller, now_ns = command.request.caller, database.now_ns()
    own = "" if caller is None else caller.name
    is_all, users = parse_flag(options, "allUsers"), _parse_user_names(options.get("users")) or {own}
    if is_all or users != {own}:
        command.require_right(Verb.MONITOR)
    usage.sessions.record_use(command, now_ns)
    rows = []
    for (session_id, user), used_ns in usage.sessions.list_live(now_ns):
        if is_all or user in users:
            name = f"{user}@{ADMIN_DATABASE}" if user else ""
            row: Body = {
                "_id": {"id": Binary(session_id, UUID_SUBTYPE), "uid": sha256(name.encode()).digest()},
                "lastUse": DatetimeMS(database.wall_ms() - (now_ns - used_ns) // NS_PER_MS),
            }
            rows.append(row | {"user": {"name": name}} if user else row)
    return rows


def _parse_user_names(users: object) -> set[str]:
    if users is None:
        return set()
    if not isinstance(users, list) or not all(
        isinstance(each, dict) and type(each.get("user")) is str for each in users
    ):
        raise CommandRefused("users must be an array of objects with user and db", TYPE_MISMATCH)
    return {each["user"] for each in users}
