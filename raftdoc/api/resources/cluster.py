"""The cluster, as this node sees it, and the node itself: status, leadership, health, metrics, description."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any

import orjson

from raftdoc.access.caller import Caller
from raftdoc.api.protocol.answers import json_response
from raftdoc.api.protocol.bodies import parse_object
from raftdoc.api.protocol.exchange import JSON, Call, Handler, Response
from raftdoc.cluster.descriptions import GroupStatus
from raftdoc.database.database import Database
from raftdoc.errors import InvalidRequest, NotReady, shown, unknown_member
from raftdoc.ids import GroupId, NodeId
from raftdoc.sharding import Load
from raftdoc.telemetry.metrics import CONTENT_TYPE


class Cluster:
    def __init__(self, database: Database) -> None:
        self._database = database

    def get_cluster(self, call: Call) -> Response:
        status = self._database.cluster_status()
        members = [member._asdict() for member in status.members]
        groups = [_group(group, call.request.caller) for group in status.groups]
        upgrade = status.upgrade
        return json_response(
            {
                "cluster_id": status.cluster_id,
                "node": status.node,
                "members": members,
                "groups": groups,
                "limits": status.limits,
                "level": status.level,
                "upgrade": None if upgrade is None else upgrade._asdict(),
            }
        )

    def list_groups(self, call: Call) -> Response:
        groups = self._database.cluster_status().groups
        return json_response({"groups": [_group(group, call.request.caller) for group in groups]})

    async def transfer_leader(self, call: Call) -> Response:
        """`{"group": 7, "to": "n2"}`; without `to` the group chooses."""
        body = members_of(call, ("group", "to"))
        group, target = body.get("group"), body.get("to")
        if type(group) is not int or not 0 <= group < 1 << 32:
            raise InvalidRequest(f"group must be the id of a group (an integer), not {shown(group)}", pointer="/group")
        if target is not None and not isinstance(target, str):
            raise InvalidRequest(f"to must be the id of a node (a string), not {shown(target)}", pointer="/to")
        node = None if target is None else NodeId(target)
        await self._database.transfer_leader(GroupId(group), node, call.request.deadline_ns)
        return json_response({"group": group, "to": target}, 202)

    async def finish_upgrade(self, call: Call) -> Response:
        """`{}`, or nothing."""
        members_of(call, ())
        info = await self._database.finish_upgrade(call.request)
        return json_response({"level": info.level, "raised": info.is_raised})

    def readyz(self, call: Call) -> Response:
        missing = self._database.readiness()
        if missing:
            raise NotReady(tuple(missing))
        return json_response({"status": "ready"})


def livez(call: Call) -> Response:
    return json_response({"status": "alive"})


def show_metrics(exposition: Callable[[], str]) -> Callable[[Call], Response]:
    """Return the handler of /metrics."""
    fields = f"Content-Type: {CONTENT_TYPE}\r\n"

    def metrics(call: Call) -> Response:
        return Response(200, fields, exposition().encode())

    return metrics


def show_openapi(describe: Callable[[], Mapping[str, Any]]) -> Handler:
    """Return the handler of /openapi.json. The description is made for the first request, beside the loop."""
    response = cache(lambda: Response(200, JSON, orjson.dumps(describe())))

    async def openapi(call: Call) -> Response:
        return await asyncio.to_thread(response)

    return openapi


def _group(group: GroupStatus, caller: Caller | None) -> dict[str, Any]:
    """Return what is shown of a group; databases that the caller has no right in have no name."""
    replicas = [replica._asdict() for replica in group.replicas]
    shown_group = group._asdict() | {"replicas": replicas, "load": shown_load(group.load)}
    if caller is not None and group.database is not None and not caller.rights.sees(group.database):
        shown_group["database"] = None
    return shown_group


def shown_load(load: Load | None) -> dict[str, float] | None:
    """Return the shares of a processor core that a group takes where it is led, and on each other node."""
    if load is None:
        return None
    return {
        "leader": round((load.applying + load.serving) / 1_000_000, 3),
        "follower": round(load.applying / 1_000_000, 3),
    }


def members_of(call: Call, names: tuple[str, ...]) -> dict[str, object]:
    """Return the body, an object that has members of these names only."""
    body = parse_object(call.body)
    for name in body:
        if name not in names:
            raise unknown_member(name, names)
    return body
