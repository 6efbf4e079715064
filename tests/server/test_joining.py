"""A joining node is either admitted, or gets an error that says why it never will be."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from http import HTTPStatus
from typing import Any

import orjson
import pytest

from raftdoc.api.other_nodes import JsonResponse, send_node_request
from raftdoc.errors import JoinRefused
from raftdoc.ids import StoreId
from raftdoc.levels import CLUSTER_VERSION_MAX, CLUSTER_VERSION_MIN, SERVED_VERSION_MIN
from raftdoc.server import joining
from raftdoc.server.config import SettingsLayer, parse_settings

SETTINGS = parse_settings(
    [SettingsLayer("the test", {"node": "n4", "cluster_id": "c", "data": "n4", "join": "http://n1:8101"})],
    host="machine",
)


class FakeClusterMember:
    """Responds like a cluster member. Its upgrade finishes after it first reports its cluster version."""

    def __init__(self, *levels: int) -> None:
        self.levels = [*levels]

    async def ask(self, method: str, url: str, body: dict[str, object] | None = None, **_: object) -> JsonResponse:
        members: list[dict[str, Any]] = [{"id": "n1", "peer": "n1:7101", "state": "member"}]
        if method == "GET":
            told = self.levels.pop(0) if len(self.levels) > 1 and not url.endswith("members") else self.levels[0]
            return JsonResponse(HTTPStatus.OK, {"level": told, "members": members})
        assert body is not None
        if body.get("level_max", CLUSTER_VERSION_MIN) < self.levels[0]:  # type: ignore[operator]  # a number
            return JsonResponse(
                HTTPStatus.CONFLICT, {"code": "node_too_old", "detail": "n4 has to run another release"}
            )
        return JsonResponse(HTTPStatus.ACCEPTED, {})


async def join(monkeypatch: pytest.MonkeyPatch, cluster: FakeClusterMember) -> joining.JoinedCluster:
    monkeypatch.setattr(joining, "send_node_request", cluster.ask)
    monkeypatch.setattr(joining, "RETRY_INTERVAL_S", 0)
    return await joining.join_cluster(SETTINGS, StoreId("s"), None)


async def test_node_joining_while_the_upgrade_finishes_is_admitted_at_the_new_cluster_version(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert await join(monkeypatch, FakeClusterMember(SERVED_VERSION_MIN, CLUSTER_VERSION_MAX)) == (
        {"n1": "n1:7101"},
        CLUSTER_VERSION_MAX,
    )


async def test_node_too_old_for_the_cluster_version_is_rejected_with_the_reason(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with pytest.raises(
        JoinRefused, match=f"the cluster version is {CLUSTER_VERSION_MAX + 1}, but this release only knows"
    ):
        await join(monkeypatch, FakeClusterMember(SERVED_VERSION_MIN, CLUSTER_VERSION_MAX + 1))


async def test_node_does_not_join_a_cluster_below_the_versions_that_it_serves(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(JoinRefused, match="the cluster version is 5, but this release needs at least 6"):
        await join(monkeypatch, FakeClusterMember(5))


async def test_node_with_a_wildcard_peer_address_cannot_join_a_remote_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    """The cluster would connect to its own host at that address, and wait for the node forever."""
    monkeypatch.setattr(joining, "send_node_request", FakeClusterMember(CLUSTER_VERSION_MAX).ask)
    settings = replace(SETTINGS, peer_advertise="0.0.0.0:7101")
    with pytest.raises(JoinRefused, match="set peer_advertise"):
        await joining.join_cluster(settings, StoreId("s"), None)
    assert await joining.join_cluster(replace(settings, join="http://127.0.0.1:8101"), StoreId("s"), None)


async def test_joining_an_access_controlled_cluster_without_its_secret_explains_the_fix(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class LoginRequiredCluster(FakeClusterMember):
        async def ask(self, *_: object, **__: object) -> JsonResponse:
            return JsonResponse(HTTPStatus.UNAUTHORIZED, {"code": "login_required", "detail": "send a password"})

    with pytest.raises(JoinRefused, match="secret_file must be that of the other nodes"):
        await join(monkeypatch, LoginRequiredCluster())


async def test_response_that_arrives_in_many_pieces_is_read_in_full() -> None:
    """This happens with a large cluster, or with any cluster on another machine."""
    body = orjson.dumps({"members": ["n" * 100] * 30_000})

    async def send_response(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(body) + body)
        await writer.drain()
        writer.close()

    async with await asyncio.start_server(send_response, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        assert len((await send_node_request("GET", f"http://127.0.0.1:{port}/")).body["members"]) == 30_000
