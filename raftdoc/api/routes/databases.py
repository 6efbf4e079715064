"""Databases: create, show, change, rename, restore and delete."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import orjson

from raftdoc.access.caller import is_outsider
from raftdoc.access.grants import Verb
from raftdoc.access.quotas import DATABASE_LIMITS, NO_QUOTA, parse_quota_change
from raftdoc.access.rights import ALL_DOCUMENTS
from raftdoc.api.operation import (
    ALTER,
    DATABASE_PATH,
    DATABASES_PATH,
    DEFINE,
    DELETE,
    GET,
    PATCH,
    POST,
    PUT,
    READ,
    SCHEMA,
    Audience,
    BodyKind,
    ResponseSpec,
)
from raftdoc.api.protocol.bodies import parse_body_fields, parse_object
from raftdoc.api.protocol.exchange import Call, Response
from raftdoc.api.protocol.names import validate_database_name
from raftdoc.api.protocol.responses import format_replay_headers, json_response
from raftdoc.api.routes.cluster import describe_load
from raftdoc.api.routes.dependencies import Resource
from raftdoc.api.routes.openapi_schemas import (
    COUNT_SCHEMA,
    CPU_LOAD_SCHEMA,
    NODE,
    NODE_OR_NULL,
    STRING_SCHEMA,
    TIME_MS,
    Parameter,
    Schema,
    array_of,
    object_of,
    optional_object_of,
    quota_schema,
    ref,
)
from raftdoc.auth.permissions import require_whole_database
from raftdoc.database.descriptions import DatabaseInfo
from raftdoc.database.resharding.layouts import LayoutEndState
from raftdoc.errors import InvalidRequest, UnknownOption, escape_pointer_token, invalid_field_error
from raftdoc.ids import Index
from raftdoc.limits import CHANGES_KEEP_MS_MAX, REPLICAS_MAX, SHARDS_MAX
from raftdoc.placement import NO_POLICY, parse_policy, parse_policy_change
from raftdoc.primitives.durations import format_duration, parse_duration
from raftdoc.query.indexes.definition import ID_INDEX_NAME
from raftdoc.statemachine.outcome import ChangesInfo, Outcome
from raftdoc.statemachine.resharding.inventory import InventoryCollection, InventoryIndex

_CHANGES_SETTINGS: Final[Schema] = {
    "keep": STRING_SCHEMA | {"description": "How long changes are kept: `90m`, `24h`, `7d`."},
    "old": {"type": "boolean", "description": "Whether the old documents are kept as well."},
}
_HISTORY_SETTING: Final[Schema] = {
    "history": {"type": "boolean", "description": "Whether the log has the history of each document, with authors."}
}

_PLACEMENT_FIELDS: Final[Schema] = {
    "replicas": {
        "type": ["integer", "null"],
        "minimum": 1,
        "maximum": REPLICAS_MAX,
        "description": "The number of voters of each shard.",
    },
    "regions": {
        "type": ["array", "null"],
        "items": STRING_SCHEMA,
        "minItems": 1,
        "description": "The regions in which voters may be.",
    },
    "leader_region": {"type": ["string", "null"], "description": "The region in which the leaders should be."},
    "read_replicas": {
        "type": ["object", "null"],
        "additionalProperties": COUNT_SCHEMA,
        "description": "The number of non-voting replicas of each shard, by region.",
    },
}

PARAMETERS: Final[dict[str, Parameter]] = {
    "collection": ("The sizes in `parts` count only this collection.", STRING_SCHEMA),
}

SCHEMAS: Final[dict[str, Schema]] = {
    "Placement": optional_object_of(_PLACEMENT_FIELDS)
    | {"description": "Where a database's replicas are. A change keeps the fields that it omits; null unsets one."},
    "Database": optional_object_of(
        {
            "name": STRING_SCHEMA,
            "group": COUNT_SCHEMA | {"description": "The group of its primary shard."},
            "created_ms": TIME_MS,
            "options": {"type": "object", "description": "`parts`: the number of its shards."},
            "replicas": array_of(NODE) | {"description": "The replicas of its primary shard."},
            "parts": array_of(ref("Part")) | {"description": "The shards. Only a sharded database has this member."},
            "auto_parts": {"const": True, "description": "The database is split automatically when it grows."},
            "placement": ref("Placement") | {"description": "The fields that the database sets itself, if any."},
            "effective_placement": ref("Placement")
            | {"description": "`placement` merged with the cluster's default. Absent if neither sets anything."},
            "read_replicas": array_of(NODE) | {"description": "The nodes with a read replica of any shard, if any."},
            "quota": ref("DatabaseQuota") | {"description": "The limits that are set, if any."},
            "counted_bytes": COUNT_SCHEMA
            | {
                "description": "The size that counts towards `quota.bytes`. Only in the response for a single database."
            },
            "split": ref("Split"),
            "layout": COUNT_SCHEMA | {"description": "The number of splits so far. Absent before the first split."},
            "hold": object_of({"since_ms": TIME_MS, "until_ms": TIME_MS})
            | {"description": "The time in which the changes of migrations are retained, if there is one."},
            "changes": {
                "description": "The change log; false: it is off. Only in the response for a single database.",
                "anyOf": [
                    {"const": False},
                    optional_object_of(
                        {
                            **_CHANGES_SETTINGS,
                            **_HISTORY_SETTING,
                            "always": {"type": "boolean"},
                            "bytes": COUNT_SCHEMA,
                        },
                        required=("keep", "old", "always", "bytes"),
                    ),
                ],
            },
        },
        required=("name", "group", "created_ms", "options", "replicas"),
    ),
    "DatabaseQuota": quota_schema(
        bytes="The size of its documents and indexes.", requests_per_s="The rate of requests, over all nodes."
    ),
    "Split": object_of(
        {
            "state": {"enum": ["copying", "switching", "cancelling", "done", "cancelled"]},
            "parts": {"type": ["integer", "null"], "description": "The number of new shards."},
            "detail": STRING_SCHEMA
            | {"description": "Why it began automatically, what it waits for, or why it was cancelled."},
            "done": {"type": ["integer", "null"], "description": "While copying: the number of documents copied."},
            "total": {"type": ["integer", "null"]},
        }
    ),
    "Inventory": object_of({"collections": array_of({"type": "object"}) | {"description": "Each has `indexes`."}}),
    "Layouts": object_of({"layouts": array_of(ref("Layout"))}),
    "Layout": object_of(
        {
            "layout": COUNT_SCHEMA | {"description": "The number of splits before this layout."},
            "ended_ms": TIME_MS,
            "index": STRING_SCHEMA
            | {"description": "Its last state, for a feed's `until`. The primary shard comes first."},
            "collections": array_of({"type": "object"}) | {"description": "As at the switch, each with `indexes`."},
        }
    ),
    "Part": object_of(
        {
            "group": COUNT_SCHEMA,
            "replicas": array_of(NODE),
            "leader": NODE_OR_NULL,
            "document_count": {
                "type": ["integer", "null"],
                "description": "null: the shard does not answer now, or the response is about several databases.",
            },
            "document_bytes": {"type": ["integer", "null"]},
            "load": CPU_LOAD_SCHEMA,
        }
    ),
    "DatabaseSettings": optional_object_of(
        {
            "changes": {
                "description": "true or an object keeps the change log on; false switches it off and deletes it.",
                "anyOf": [
                    {"type": "boolean"},
                    optional_object_of({**_CHANGES_SETTINGS, **_HISTORY_SETTING}),
                    object_of({"hold": {"const": True, "description": "Retain the changes of migrations for a week."}}),
                ],
            },
            "parts": {
                "description": "Starts a split into this number of shards. `auto` splits the database as it grows.",
                "anyOf": [{"type": "integer", "minimum": 1, "maximum": SHARDS_MAX}, {"const": "auto"}],
            },
            "placement": {
                "description": "Changes these fields of the placement. null returns to the cluster's default.",
                "anyOf": [ref("Placement"), {"type": "null"}],
            },
            "quota": {
                "description": "Changes these limits. Only an administrator can raise or remove one. null removes all.",
                "anyOf": [ref("DatabaseQuota"), {"type": "null"}],
            },
        }
    ),
    "Databases": object_of({"databases": array_of(ref("Database"))}),
    "NewName": object_of({"to": STRING_SCHEMA | {"description": "The new name."}}),
    "RestoreNote": object_of(
        {
            "above": STRING_SCHEMA
            | {
                "pattern": "^[0-9]+$",
                "description": "To begin with: a log index above all that the earlier database had.",
            },
            "note": {"type": "object", "description": "`options` of the database show it as `restoring`."},
        },
        optional=("above",),
    ),
    "Checksums": object_of({"checksums": {"type": "object", "additionalProperties": STRING_SCHEMA}}),
}


class DatabaseRoutes(Resource):
    @GET(
        path=DATABASES_PATH,
        summary="List the databases, by name.",
        needs=Audience.USERS,
        responses=(ResponseSpec(200, "The whole list.", "Databases"),),
    )
    async def list_databases(self, call: Call) -> Response:
        databases = await self._database.list_databases(call.request)
        return json_response({"databases": [_describe_for_caller(call, info) for info in databases]})

    @PUT(
        path=DATABASE_PATH,
        summary="Create a database. The response comes when it accepts writes.",
        needs=DEFINE,
        body=BodyKind.OPTIONS,
        responses=(
            ResponseSpec(201, "It was created.", "Database", headers=("Location",)),
            ResponseSpec(200, "It existed already, with the same options.", "Database"),
        ),
    )
    async def create_database(self, call: Call) -> Response:
        name, options = validate_database_name(call.parameters[0]), parse_object(call.body)
        if options and call.request.caller is not None:
            call.request.caller.rights.require(Verb.SCHEMA, name)
        policy = parse_policy(options.pop("placement", None))
        quota = parse_quota_change(options.pop("quota", {}), DATABASE_LIMITS)
        outcome, info = await self._database.create_database(call.request, name, options, policy, quota)
        return put_response(call, _describe_database(info), outcome)

    @GET(
        path=DATABASE_PATH,
        summary="Show a database.",
        needs=Audience.SIGHTED,
        query=("collection",),
        responses=(ResponseSpec(200, "Its current state.", "Database"),),
    )
    async def get_database(self, call: Call) -> Response:
        name, collection = validate_database_name(call.parameters[0]), call.query.get("collection")
        info = await self._database.database_info(call.request, name, collection)
        return json_response(_describe_for_caller(call, info))

    @PATCH(
        path=DATABASE_PATH,
        summary="Change settings of a database: its shards, placement or quota, or how long its changes are kept.",
        needs=SCHEMA,
        body=BodyKind.OPTIONS,
        request="DatabaseSettings",
        is_body_required=False,
        responses=(ResponseSpec(200, "Its new state.", "Database"),),
    )
    async def set_database(self, call: Call) -> Response:
        name, body = validate_database_name(call.parameters[0]), parse_object(call.body)
        wanted = parse_change_log_options(
            {member: value for member, value in body.items() if member not in ("parts", "placement", "quota")},
            self._settings.changes_keep_ms_min,
        )
        if len(given := [member for member in ("parts", "placement", "quota", "changes") if member in body]) > 1:
            raise InvalidRequest(f"{' and '.join(given)} must be set in separate requests", pointer=f"/{given[-1]}")
        if "parts" in body:
            change = self._database.set_shard_count(call.request, name, body["parts"])
        elif "placement" in body:
            change = self._database.change_placement(call.request, name, parse_policy_change(body["placement"]))
        elif "quota" in body:
            change = self._database.change_quota(call.request, name, parse_quota_change(body["quota"], DATABASE_LIMITS))
        elif wanted is None:
            return json_response(_describe_database(await self._database.database_info(call.request, name)))
        elif wanted.is_hold:
            change = self._database.place_hold(call.request, name)
        elif wanted.is_on:
            change = self._database.enable_change_log(
                call.request, name, old=wanted.old, keep_ms=wanted.keep_ms, history=wanted.history
            )
        else:
            change = self._database.disable_change_log(call.request, name)
        outcome, info = await change
        return json_response(_describe_database(info), fields=format_replay_headers(call, outcome))

    @DELETE(
        path=DATABASE_PATH + "/split",
        summary="Cancel the split of a database. It keeps the shards that it has.",
        needs=SCHEMA,
        responses=(ResponseSpec(200, "Its new state.", "Database"),),
    )
    async def cancel_split(self, call: Call) -> Response:
        outcome, info = await self._database.cancel_split(call.request, validate_database_name(call.parameters[0]))
        return json_response(_describe_database(info), fields=format_replay_headers(call, outcome))

    @GET(
        path=DATABASE_PATH + "/layouts",
        summary="Show the state that a database had at the switch of each recent split.",
        needs=READ,
        responses=(ResponseSpec(200, "The earlier layouts, the oldest first.", "Layouts"),),
    )
    async def list_layouts(self, call: Call) -> Response:
        name = _require_readable_database(call)
        return json_response(
            {"layouts": [*map(_describe_layout, await self._database.list_layout_ends(call.request, name))]}
        )

    @POST(
        path=DATABASE_PATH + "/rename",
        summary="Give a database another name.",
        needs=SCHEMA,
        body=BodyKind.OPTIONS,
        request="NewName",
        responses=(ResponseSpec(200, "What it is now.", "Database"),),
    )
    async def rename_database(self, call: Call) -> Response:
        """Rename a database. Example body: `{"to": "shop"}`."""
        name, to = (
            validate_database_name(call.parameters[0]),
            validate_database_name(parse_new_name(parse_body_fields(call))),
        )
        call.to = to
        outcome, info = await self._database.rename_database(call.request, name, to)
        return json_response(_describe_database(info), fields=format_replay_headers(call, outcome))

    @PUT(
        id="note_restore",
        path=DATABASE_PATH + "/restore",
        summary="Say how far the restore of a database has come. Until it is renamed, only requests with "
        "`Raftdoc-Restore` can use it.",
        needs=SCHEMA,
        body=BodyKind.OPTIONS,
        request="RestoreNote",
        responses=(ResponseSpec(204, "It is noted.", is_replayable=False),),
    )
    async def save_restore_checkpoint(self, call: Call) -> Response:
        """Store the checkpoint of a restore. Example body: `{"above": "4294967296", "note": {"of": "shop"}}`."""
        name, body = validate_database_name(call.parameters[0]), parse_body_fields(call)
        note, above = body.get("note"), body.get("above", "0")
        if not isinstance(note, dict):
            raise invalid_field_error("note", "an object", note)
        if not isinstance(above, str) or not above.isdecimal() or len(above) > 20 or int(above) >= 1 << 43:
            raise invalid_field_error("above", "a log index as a string of digits", above)
        await self._database.record_restore(call.request, name, note, Index(int(above)) if "above" in body else None)
        return Response(204, "", b"")

    @GET(
        path=DATABASE_PATH + "/inventory",
        summary="List the collections together with the definitions of their indexes.",
        needs=READ,
        responses=(ResponseSpec(200, "The whole list.", "Inventory"),),
    )
    async def get_inventory(self, call: Call) -> Response:
        name = _require_readable_database(call)
        return json_response(
            {"collections": _describe_inventory(await self._database.read_inventory(call.request, name))}
        )

    @GET(
        path=DATABASE_PATH + "/checksums",
        summary="Compute a checksum of the documents of each collection: the same for the same ones anywhere.",
        needs=READ,
        responses=(ResponseSpec(200, "All checksums, from one consistent snapshot.", "Checksums"),),
    )
    async def get_checksums(self, call: Call) -> Response:
        name = _require_readable_database(call)
        checksums = await self._database.compute_checksums(call.request, name)
        # Sort by name, because a restore creates collections in another order, and callers compare two responses as
        # text.
        return json_response({"checksums": dict(sorted(checksums.items()))})

    @DELETE(
        path=DATABASE_PATH,
        summary="Delete a database with all its collections.",
        needs=ALTER,
        responses=(ResponseSpec(204, "It was deleted."),),
    )
    async def delete_database(self, call: Call) -> Response:
        outcome = await self._database.drop_database(call.request, validate_database_name(call.parameters[0]))
        return Response(204, format_replay_headers(call, outcome), b"")


def _require_readable_database(call: Call) -> str:
    """Return the name of the path's database, if the caller may read all of it."""
    name = validate_database_name(call.parameters[0])
    if call.request.caller is not None:
        require_whole_database(call.request.caller, Verb.READ, name, "read")
    return name


def parse_new_name(body: dict[str, Any]) -> str:
    to = body.get("to")
    if not isinstance(to, str):
        raise invalid_field_error("to", "the new name (a string)", to)
    return to


def _describe_layout(end: LayoutEndState) -> dict[str, Any]:
    return {
        "layout": end.number,
        "ended_ms": end.time_ms,
        "index": ",".join([f"{group}:{index}" for group, index in end.indexes]),
        "collections": _describe_inventory(end.collections),
    }


def _describe_inventory(collections: list[InventoryCollection]) -> list[dict[str, Any]]:
    """Describe collections for a backup. A restore gets the index of the ids by creating the collection."""
    return [
        info._asdict() | {"indexes": [_describe_index(index) for index in indexes if index.name != ID_INDEX_NAME]}
        for info, indexes in collections
    ]


def _describe_index(index: InventoryIndex) -> dict[str, Any]:
    specification: dict[str, Any] = orjson.loads(index.specification)
    switches = {name: specification.get(name, False) for name in ("unique", "sparse")}
    return specification | switches | {"state": index.state, "created_ms": index.created_ms}


def _describe_for_caller(call: Call, info: DatabaseInfo) -> dict[str, Any]:
    """Describe a database. An outsider learns its size and shards only if it may manage it, or back it up."""
    caller, verbs = call.request.caller, (Verb.SCHEMA, Verb.READ)
    if caller and is_outsider(caller) and ALL_DOCUMENTS not in [caller.rights.get_permit(v, info.name) for v in verbs]:
        return {"name": info.name, "group": info.group, "created_ms": info.created_ms, "options": {}, "replicas": []}
    return _describe_database(info)


def _describe_database(info: DatabaseInfo) -> dict[str, Any]:
    shown = {
        "name": info.name,
        "group": info.group,
        "created_ms": info.created_ms,
        "options": info.options,
        "replicas": list(info.replicas),
    }
    if info.parts:
        shown["parts"] = [shard._asdict() | {"load": describe_load(shard.load)} for shard in info.parts]
    if info.layout:
        shown["layout"] = info.layout
    if info.is_auto:
        shown["auto_parts"] = True
    if info.policy != NO_POLICY:
        shown["placement"] = info.policy.describe()
    if info.effective_policy != NO_POLICY:
        shown["effective_placement"] = info.effective_policy.describe()
    if info.read_replicas:
        shown["read_replicas"] = list(info.read_replicas)
    if info.quota != NO_QUOTA:
        shown["quota"] = info.quota.describe()
    if info.counted_bytes is not None:
        shown["counted_bytes"] = info.counted_bytes
    if info.split is not None:
        shown["split"] = info.split._asdict()
    if info.changes is not None and info.changes.hold:
        shown["hold"] = dict(zip(("since_ms", "until_ms"), info.changes.hold, strict=True))
    return shown if info.changes is None else shown | {"changes": describe_change_log(info.changes)}


def put_response(call: Call, shown: dict[str, Any], outcome: Outcome) -> Response:
    """Return the response to a PUT that has created a database or a collection, or found that it exists."""
    fields = format_replay_headers(call, outcome)
    if outcome.created:
        return json_response(shown, 201, f"Location: {call.path}\r\n{fields}")
    return json_response(shown, fields=fields)


class ChangeLogOptions(NamedTuple):
    """The requested settings of a change log. None leaves a setting unchanged."""

    is_on: bool
    keep_ms: int | None = None
    old: bool | None = None
    history: bool | None = None
    is_hold: bool = False


def parse_change_log_options(body: dict[str, Any], keep_ms_min: int) -> ChangeLogOptions | None:
    """Parse the requested change log settings, such as `{"keep": "7d"}`. Return None if the body has none.

    Raises:
        UnknownOption, InvalidRequest: the settings are not valid.
    """
    for name in body:
        if name != "changes":
            raise UnknownOption(f"a database has no setting {name[:100]!r}", pointer=f"/{escape_pointer_token(name)}")
    if not body:
        return None
    wanted = body["changes"]
    if isinstance(wanted, bool):
        return ChangeLogOptions(wanted)
    if not isinstance(wanted, dict):
        raise InvalidRequest("changes must be true, false or an object", pointer="/changes")
    if "hold" in wanted:
        if wanted["hold"] is not True or len(wanted) > 1:
            raise InvalidRequest("hold must be true, and the only member of changes", pointer="/changes/hold")
        return ChangeLogOptions(True, is_hold=True)
    for name in wanted:
        if name not in ("keep", "old", "history"):
            raise UnknownOption(
                f"changes has no member {name[:100]!r}", pointer=f"/changes/{escape_pointer_token(name)}"
            )
        if name != "keep" and not isinstance(wanted[name], bool):
            raise InvalidRequest(f"{name} must be true or false", pointer=f"/changes/{name}")
    old, history = wanted.get("old"), wanted.get("history")
    if history and old is False:
        raise InvalidRequest("history needs the old documents", pointer="/changes/old")
    keep_ms = None
    if "keep" in wanted:
        keep_ms = parse_duration(wanted["keep"], "/changes/keep", least_ms=keep_ms_min, most_ms=CHANGES_KEEP_MS_MAX)
    return ChangeLogOptions(True, keep_ms, old, history)


def describe_change_log(info: ChangesInfo) -> dict[str, Any] | bool:
    if not info.is_on:
        return False
    shown = {"keep": format_duration(info.keep_ms), "old": info.old, "always": info.always, "bytes": info.byte_count}
    return shown | {"history": True} if info.history else shown
