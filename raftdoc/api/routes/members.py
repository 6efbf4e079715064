"""The members of the cluster: list, add, drain, remove and rebalance them, and show the progress of an operation."""

from __future__ import annotations

from typing import Any, Final

from raftdoc.api.operation import (
    ADMIN,
    DELETE,
    GET,
    MONITOR,
    POST,
    Audience,
    BodyKind,
    ResponseSpec,
)
from raftdoc.api.protocol.bodies import get_flag, parse_body_fields
from raftdoc.api.protocol.exchange import Call, Response
from raftdoc.api.protocol.responses import format_catalog_replay_headers, json_response
from raftdoc.api.routes.dependencies import Resource
from raftdoc.api.routes.openapi_schemas import (
    ADDRESSES,
    COUNT_SCHEMA,
    LOCALITY,
    NODE,
    NODE_OR_NULL,
    NODE_STATE,
    STRING_SCHEMA,
    VERSION,
    Schema,
    array_of,
    object_of,
    optional_object_of,
    ref,
)
from raftdoc.cluster.descriptions import JoiningNode, MembershipInfo, RebalancingStep
from raftdoc.document import parse_name
from raftdoc.errors import InvalidName, InvalidRequest, InvalidSettings, format_for_message, invalid_field_error
from raftdoc.ids import PROCESS_SEPARATOR, ClusterId, NodeId, StoreId
from raftdoc.levels import CLUSTER_VERSION_MIN
from raftdoc.transport.transport import parse_address

MEMBERS_PATH: Final = "/v1/cluster/members"
OPERATIONS_PATH: Final = "/v1/operations"
JOIN_FIELDS: Final = ("id", "store_id", "cluster_id", "http", "peer", "host")
TEXT_CHARS_MAX: Final = 1024


SCHEMAS: Final[dict[str, Schema]] = {
    "Membership": object_of(
        {
            "id": NODE,
            **ADDRESSES,
            **LOCALITY,
            "state": NODE_STATE,
            "alive": {"type": "boolean", "description": "Whether the answering node hears from it."},
            "groups": array_of(COUNT_SCHEMA) | {"description": "The groups of databases with a replica on this node."},
            "version": VERSION,
        },
        optional=LOCALITY,
    ),
    "Memberships": object_of({"members": array_of(ref("Membership"))}),
    "MemberChange": object_of(
        {
            "member": ref("Membership"),
            "operation": STRING_SCHEMA | {"description": "The id for /v1/operations/{operation}."},
        }
    ),
    "JoinRequest": object_of(
        {
            "id": NODE,
            "store_id": STRING_SCHEMA | {"description": "The id of its data directory."},
            "cluster_id": STRING_SCHEMA,
            **ADDRESSES,
            **LOCALITY,
            "level_max": COUNT_SCHEMA
            | {"description": "The highest cluster version that it knows; the default is the first one."},
        },
        optional=("level_max", *LOCALITY),
    ),
    "DrainRequest": object_of(
        {"node": NODE, "undo": {"type": "boolean", "description": "Allow replicas on the node again."}},
        optional=("undo",),
    ),
    "RebalanceRequest": optional_object_of(
        {"dry_run": {"type": "boolean", "description": "Only show the necessary steps."}}
    ),
    "Rebalancing": object_of(
        {
            "moves": COUNT_SCHEMA | {"description": "The number of steps."},
            "steps": array_of(ref("RebalancingStep")),
            "operation": {
                "type": ["string", "null"],
                "description": "The id for /v1/operations/{operation}; null: nothing was started.",
            },
        }
    ),
    "RebalancingStep": object_of(
        {
            "group": COUNT_SCHEMA,
            "database": {"type": ["string", "null"], "description": "null: the database has just been dropped."},
            "kind": {"enum": ["replica", "leadership"]},
            "from": NODE_OR_NULL | {"description": "null: the group gets an additional replica."},
            "to": NODE_OR_NULL | {"description": "null: the group loses a replica."},
            "why": STRING_SCHEMA,
        }
    ),
    "Operation": object_of(
        {
            "id": STRING_SCHEMA,
            "kind": {"enum": ["join", "drain", "remove", "rebalance", "build_index", "update"]},
            "state": {"enum": ["running", "done", "failed"]},
            "detail": STRING_SCHEMA,
            "done": COUNT_SCHEMA,
            "total": COUNT_SCHEMA | {"description": "The number of documents, replicas or steps."},
        }
    ),
}


class MemberRoutes(Resource):
    @GET(
        path=MEMBERS_PATH,
        summary="List the nodes, including removed ones.",
        needs=MONITOR,
        responses=(ResponseSpec(200, "All nodes, by id.", "Memberships"),),
    )
    async def list_members(self, call: Call) -> Response:
        members = await self._database.list_members(call.request)
        return json_response({"members": [member._asdict() for member in members]})

    @GET(
        path=MEMBERS_PATH + "/{node}",
        summary="Show a node.",
        needs=MONITOR,
        responses=(ResponseSpec(200, "Its current state.", "Membership"),),
    )
    async def get_member(self, call: Call) -> Response:
        member = await self._database.get_member(call.request, _parse_member_id(call.parameters[0]))
        return json_response(member._asdict())

    @POST(
        path=MEMBERS_PATH,
        summary="Let a node join. `raftdoc serve --join` sends this request.",
        needs=ADMIN,
        body=BodyKind.OPTIONS,
        request="JoinRequest",
        responses=(
            ResponseSpec(
                202, "The node joins. The operation shows when it is a member.", "MemberChange", headers=("Location",)
            ),
            ResponseSpec(200, "The node was known already.", "MemberChange", headers=("Location",)),
        ),
    )
    async def add_member(self, call: Call) -> Response:
        outcome, member = await self._database.add_member(call.request, _parse_joining_node(call))
        return _build_change_response(call, "join", member, 202 if outcome.created else 200)

    @DELETE(
        path=MEMBERS_PATH + "/{node}",
        summary="Remove a node, dead or alive. Its replicas move to other nodes first.",
        needs=ADMIN,
        responses=(
            ResponseSpec(
                202, "The node leaves. The operation shows when it is removed.", "MemberChange", headers=("Location",)
            ),
        ),
    )
    async def remove_member(self, call: Call) -> Response:
        return _build_change_response(
            call, "remove", await self._database.remove_member(call.request, _parse_member_id(call.parameters[0]))
        )

    @POST(
        path="/v1/cluster/drain",
        summary="Move the replicas of a node to other nodes. It stays a member.",
        needs=ADMIN,
        body=BodyKind.OPTIONS,
        request="DrainRequest",
        responses=(
            ResponseSpec(
                202, "The replicas move. The operation shows the progress.", "MemberChange", headers=("Location",)
            ),
        ),
    )
    async def drain_member(self, call: Call) -> Response:
        """Drain a node. Example body: `{"node": "n2"}`. With `"undo": true`, it may hold replicas again."""
        body = parse_body_fields(call)
        undo = get_flag(body, "undo")
        node = _parse_member_id(_read_string_field(body, "node"), pointer="/node")
        return _build_change_response(call, "drain", await self._database.drain_member(call.request, node, undo=undo))

    @POST(
        path="/v1/cluster/rebalance",
        summary="Distribute replicas and leaders evenly now, or only show the necessary steps.",
        needs=ADMIN,
        body=BodyKind.OPTIONS,
        request="RebalanceRequest",
        is_body_required=False,
        responses=(
            ResponseSpec(
                202, "Rebalancing has begun. The operation shows the progress.", "Rebalancing", headers=("Location",)
            ),
            ResponseSpec(
                200,
                "Nothing was started: there is nothing to do, or it was a dry run.",
                "Rebalancing",
                is_replayable=False,
            ),
        ),
    )
    async def rebalance(self, call: Call) -> Response:
        """Rebalance the cluster. With `{"dry_run": true}`, only return the planned steps."""
        dry_run = get_flag(parse_body_fields(call), "dry_run")
        info = await self._database.rebalance(call.request, dry_run=dry_run)
        steps = [_describe_step(step) for step in info.steps]
        shown = {"moves": len(steps), "steps": steps, "operation": info.operation}
        if info.operation is None:
            return json_response(shown)
        return json_response(
            shown, 202, f"Location: {OPERATIONS_PATH}/{info.operation}\r\n{format_catalog_replay_headers(call)}"
        )

    @GET(
        path="/v1/operations/{operation}",
        summary="Show the progress of a long change.",
        needs=Audience.USERS,
        responses=(ResponseSpec(200, "The progress.", "Operation"),),
    )
    async def get_operation(self, call: Call) -> Response:
        info = await self._database.get_operation(call.request, call.parameters[0])
        return json_response(info._asdict())


def _parse_joining_node(call: Call) -> JoiningNode:
    body = parse_body_fields(call)
    texts = {name: _read_string_field(body, name) for name in JOIN_FIELDS}
    try:
        parse_address(texts["peer"])
    except InvalidSettings as error:
        raise InvalidRequest(error.detail, pointer="/peer") from None
    if not texts["http"].startswith(("http://", "https://")):
        raise invalid_field_error("http", "a URL that begins with http:// or https://", texts["http"])
    return JoiningNode(
        id=_parse_node_name(texts["id"], pointer="/id"),
        store_id=StoreId(texts["store_id"]),
        cluster_id=ClusterId(texts["cluster_id"]),
        http=texts["http"].rstrip("/"),
        peer=texts["peer"],
        host=texts["host"],
        level_max=_parse_max_version(body),
        **{name: _read_string_field(body, name) for name in LOCALITY if body.get(name) is not None},
    )


def _parse_max_version(body: dict[str, object]) -> int:
    level = body.get("level_max", CLUSTER_VERSION_MIN)
    if type(level) is not int or level < CLUSTER_VERSION_MIN:
        raise invalid_field_error("level_max", f"an integer of at least {CLUSTER_VERSION_MIN}", level)
    return level


def _read_string_field(body: dict[str, object], name: str) -> str:
    value = body.get(name)
    if not isinstance(value, str) or not 0 < len(value) <= TEXT_CHARS_MAX:
        raise invalid_field_error(name, f"a text of 1 to {TEXT_CHARS_MAX} characters", value)
    return value


def _parse_member_id(text: str, pointer: str | None = None) -> NodeId:
    """Parse a member id, which is the name of a node, or of one of its additional processes."""
    return NodeId(
        PROCESS_SEPARATOR.join([_parse_node_name(part, pointer) for part in text.split(PROCESS_SEPARATOR, 1)])
    )


def _parse_node_name(text: str, pointer: str | None) -> NodeId:
    try:
        return NodeId(parse_name(text))
    except InvalidName as error:
        raise InvalidName(
            f"{format_for_message(text)} is not a valid node id: {error.detail}", pointer=pointer
        ) from None


def _build_change_response(call: Call, kind: str, member: MembershipInfo, status: int = 202) -> Response:
    operation = f"{kind}-{member.id}"
    fields = f"Location: {OPERATIONS_PATH}/{operation}\r\n{format_catalog_replay_headers(call)}"
    return json_response({"member": member._asdict(), "operation": operation}, status, fields)


def _describe_step(step: RebalancingStep) -> dict[str, Any]:
    return {
        "group": step.group,
        "database": step.database,
        "kind": step.kind,
        "from": step.source,
        "to": step.target,
        "why": step.why,
    }
