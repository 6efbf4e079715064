"""The cluster as this node sees it: status, Raft groups, leader transfer, default placement, upgrades."""

from __future__ import annotations

import re
from typing import Any, Final

from raftdoc.access.caller import Caller, is_outsider
from raftdoc.access.grants import Verb
from raftdoc.api.operation import (
    ADMIN,
    GET,
    MONITOR,
    PATCH,
    POST,
    AccessKind,
    Audience,
    BodyKind,
    ResponseSpec,
)
from raftdoc.api.protocol.bodies import parse_body_fields, parse_object
from raftdoc.api.protocol.exchange import Call, Response
from raftdoc.api.protocol.responses import format_replay_headers, json_response
from raftdoc.api.routes.dependencies import Resource
from raftdoc.api.routes.openapi_schemas import (
    ADDRESSES,
    COUNT_SCHEMA,
    CPU_LOAD_SCHEMA,
    LOCALITY,
    NODE,
    NODE_OR_NULL,
    NODE_STATE,
    SEARCH_INDEX_PROGRESS,
    STRING_SCHEMA,
    VERSION,
    Schema,
    array_of,
    object_of,
    ref,
)
from raftdoc.cluster.descriptions import GroupStatus
from raftdoc.errors import invalid_field_error
from raftdoc.ids import GroupId, NodeId
from raftdoc.placement import GroupLoad, parse_policy_change

SCHEMAS: Final[dict[str, Schema]] = {
    "Replica": object_of({"node": NODE, "role": STRING_SCHEMA, "applied_index": {"type": ["integer", "null"]}}),
    "Group": object_of(
        {
            "id": COUNT_SCHEMA,
            "database": {"type": ["string", "null"], "description": "null: the catalog."},
            "leader": NODE_OR_NULL,
            "term": COUNT_SCHEMA,
            "commit_index": COUNT_SCHEMA,
            "replicas": array_of(ref("Replica")),
            "part": {
                "type": ["integer", "null"],
                "description": "The shard of the database that it serves, from 1 on. null: it serves all of it, or is "
                "the primary shard.",
            },
            "document_bytes": {
                "type": ["integer", "null"],
                "description": "The size of its documents; null: the answering node does not know it yet.",
            },
            "load": CPU_LOAD_SCHEMA,
            "read_replicas": array_of(NODE) | {"description": "The learners that are read replicas, if there are any."},
        },
        optional=("read_replicas",),
    ),
    "Groups": object_of({"groups": array_of(ref("Group"))}),
    "Member": object_of(
        {
            "id": NODE,
            **ADDRESSES,
            **LOCALITY,
            "alive": {"type": "boolean"},
            "state": NODE_STATE,
            "version": VERSION,
            "store_id": STRING_SCHEMA | {"description": "The id of its data directory."},
        },
        optional=("peer", "host", *LOCALITY, "alive", "state", "version", "store_id"),
    )
    | {"description": "The user of an issuer sees only `id` and `http`, unless it has the right `monitor`."},
    "Cluster": object_of(
        {
            "cluster_id": STRING_SCHEMA,
            "node": NODE | {"description": "The node that answered."},
            "members": array_of(ref("Member")),
            "groups": array_of(ref("Group")),
            "limits": {"type": "object", "additionalProperties": {"type": "integer"}},
            "level": COUNT_SCHEMA
            | {"description": "The cluster version, which determines what the cluster writes and does."},
            "derived": SEARCH_INDEX_PROGRESS
            | {"type": ["object", "null"], "description": "The search indexes of this node, if any."},
            "upgrade": {
                "type": ["object", "null"],
                "description": "null: the cluster is at the highest cluster version that this node knows.",
                "required": ["level", "waits_for"],
                "properties": {
                    "level": COUNT_SCHEMA | {"description": "The cluster version that `finish-upgrade` leads to."},
                    "waits_for": array_of(STRING_SCHEMA)
                    | {"description": "The reasons why the upgrade cannot be finished; empty: it can be."},
                },
                "additionalProperties": False,
            },
        }
    ),
    "FinishUpgradeRequest": object_of({}),
    "FinishedUpgrade": object_of(
        {
            "level": COUNT_SCHEMA,
            "raised": {"type": "boolean", "description": "false: the cluster had this version already."},
        }
    ),
    "Transfer": object_of({"group": COUNT_SCHEMA, "to": NODE_OR_NULL}),
    "TransferRequest": object_of(
        {"group": COUNT_SCHEMA, "to": NODE_OR_NULL | {"description": "null, or without it: the group chooses."}},
        optional=("to",),
    ),
}

_FEW_GROUPS_PATTERN: Final = re.compile(r"(?:^|,)[ \t]*+groups=few[ \t]*+(?:,|$)", re.IGNORECASE)


class ClusterRoutes(Resource):
    @GET(
        path="/v1/cluster",
        summary="Show the cluster as this node sees it.",
        access=AccessKind.LOCAL,
        needs=Audience.USERS,
        responses=(
            ResponseSpec(200, "Members, groups and limits. `Prefer: groups=few` lists fewer groups.", "Cluster"),
        ),
    )
    def get_cluster(self, call: Call) -> Response:
        # Every client polls this route, and the status of thousands of groups takes megabytes.
        status = self._database.cluster_status(is_brief=_FEW_GROUPS_PATTERN.search(call.header(b"prefer")) is not None)
        caller = call.request.caller
        members = [member._asdict() for member in status.members]
        if is_outsider(caller):
            members = [{"id": member.id, "http": member.http} for member in status.members]
            status = status._replace(groups=(), upgrade=None, derived=None)
        upgrade = status.upgrade
        return json_response(
            {
                "cluster_id": status.cluster_id,
                "node": status.node,
                "members": members,
                "groups": [_describe_group(group, caller) for group in status.groups],
                "limits": status.limits,
                "level": status.level,
                "upgrade": None if upgrade is None else upgrade._asdict(),
                "derived": None if status.derived is None else status.derived.describe(),
            }
        )

    @GET(
        path="/v1/cluster/groups",
        summary="List the Raft groups as this node sees them.",
        access=AccessKind.LOCAL,
        needs=MONITOR,
        responses=(
            ResponseSpec(200, "All groups. Less is known about groups without a replica on this node.", "Groups"),
        ),
    )
    def list_groups(self, call: Call) -> Response:
        groups = self._database.cluster_status().groups
        return json_response({"groups": [_describe_group(group, call.request.caller) for group in groups]})

    @POST(
        path="/v1/cluster/transfer-leader",
        summary="Hand the leadership of a group over.",
        access=AccessKind.MEMBERSHIP,
        needs=ADMIN,
        body=BodyKind.OPTIONS,
        request="TransferRequest",
        responses=(ResponseSpec(202, "The hand-over has begun.", "Transfer"),),
    )
    async def transfer_leader(self, call: Call) -> Response:
        """Transfer a group's leadership. Example body: `{"group": 7, "to": "n2"}`. Without `to`, the group chooses."""
        body = parse_body_fields(call)
        group, target = body.get("group"), body.get("to")
        if type(group) is not int or not 0 <= group < 1 << 32:
            raise invalid_field_error("group", "the id of a group (an integer)", group)
        if target is not None and not isinstance(target, str):
            raise invalid_field_error("to", "the id of a node (a string)", target)
        node = None if target is None else NodeId(target)
        await self._database.transfer_leader(GroupId(group), node, call.request.deadline_ns)
        return json_response({"group": group, "to": target}, 202)

    @POST(
        path="/v1/cluster/finish-upgrade",
        summary="Bring the cluster to the cluster version of this release, once every node runs it.",
        access=AccessKind.MEMBERSHIP,
        needs=ADMIN,
        body=BodyKind.OPTIONS,
        request="FinishUpgradeRequest",
        is_body_required=False,
        responses=(ResponseSpec(200, "The cluster is at that version.", "FinishedUpgrade"),),
    )
    async def finish_upgrade(self, call: Call) -> Response:
        """Finish a rolling upgrade. The body is `{}`, or empty."""
        parse_body_fields(call)
        info = await self._database.finish_upgrade(call.request)
        return json_response({"level": info.level, "raised": info.is_raised})

    @GET(
        path="/v1/cluster/placement",
        summary="Show the default for the fields that the placement of a database does not set.",
        needs=Audience.USERS,
        responses=(ResponseSpec(200, "The fields that are set.", "Placement"),),
    )
    async def get_default_placement(self, call: Call) -> Response:
        if (caller := call.request.caller) is not None and is_outsider(caller):
            raise caller.rights.missing_right_error(Verb.MONITOR)
        return json_response((await self._database.get_default_placement(call.request)).describe())

    @PATCH(
        path="/v1/cluster/placement",
        summary="Change fields of the default placement. Existing databases follow it too.",
        needs=ADMIN,
        body=BodyKind.OPTIONS,
        request="Placement",
        responses=(ResponseSpec(200, "The new default.", "Placement"),),
    )
    async def set_default_placement(self, call: Call) -> Response:
        change = parse_policy_change(parse_object(call.body), pointer="")
        outcome, default = await self._database.change_default_placement(call.request, change)
        return json_response(default.describe(), fields=format_replay_headers(call, outcome))


def _describe_group(group: GroupStatus, caller: Caller | None) -> dict[str, Any]:
    """Describe a group. The database name is hidden if the caller has no privilege on that database."""
    replicas = [replica._asdict() for replica in group.replicas]
    shown_group = group._asdict() | {"replicas": replicas, "load": describe_load(group.load)}
    if not group.read_replicas:
        del shown_group["read_replicas"]
    if caller is not None and group.database is not None and not caller.rights.can_see(group.database):
        shown_group["database"] = None
    return shown_group


def describe_load(load: GroupLoad | None) -> dict[str, float] | None:
    """Return the fraction of a CPU core that a group uses on its leader, and on each follower."""
    if load is None:
        return None
    return {
        "leader": round((load.applying + load.serving) / 1_000_000, 3),
        "follower": round(load.applying / 1_000_000, 3),
    }
