"""Live queries of the users of an identity provider."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any

import pytest

from raftdoc.access.issuers import DEFAULT_DOCUMENT_BYTES_MAX
from raftdoc.api.protocol.credentials import parse_credential
from raftdoc.database.live import memory, streams
from raftdoc.database.live.queries import parse_live_request
from raftdoc.errors import LoginRequired
from raftdoc.routing.fast_path import maybe_await
from tests.auth.conftest import SendHttpRequest
from tests.auth.provider import Provider
from tests.database.live.readers import LiveReader
from tests.database.world import InProcessCluster

pytestmark = pytest.mark.asyncio

BODY = {"queries": {"all": {"collection": "tasks"}}}
OF_TEAM = {"database": "shop", "verbs": {"read": {"filter": {"team": {"$in": "$user.claims.teams"}}}}}
PROVIDER = Provider()


@pytest.fixture(autouse=True)
async def tasks(locked: SendHttpRequest) -> None:
    assert (await locked("PUT", "/v1/roles/member", {"grants": [OF_TEAM]}, by="ada")).status == 201
    assert (await locked("PUT", "/v1/issuers/web", PROVIDER.fixed_settings("member"), by="ada")).status == 201
    for team, length in (("red", 1), ("blue", 20_000)):
        task = {"team": team, "text": "x" * length}
        assert (await locked("PUT", f"/v1/dbs/shop/collections/tasks/docs/{team}", task, by="ada")).status == 201


async def follow(world: InProcessCluster, token: str) -> AsyncGenerator[Any, None]:
    database, request = world.database("n1"), world.request()
    request = request._replace(
        caller=await maybe_await(
            database.access.authenticate(
                parse_credential({b"authorization": f"Bearer {token}".encode()}, ""), "", request.deadline_ns
            )
        )
    )
    return database.live.follow(request, "shop", parse_live_request(BODY))


async def test_claims_filter_a_stream_until_its_token_expires(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams, "HEARTBEAT_NS", streams.HEARTBEAT_NS // 40)
    tokens = PROVIDER.token("alice", teams=["red"]), PROVIDER.token("alice", teams=["blue"])
    async with aclosing(await follow(world, tokens[0])) as first, aclosing(await follow(world, tokens[1])) as second:
        red, blue = LiveReader(first), LiveReader(second)
        await red.read_state()
        await blue.read_state()
        assert (red.ids("all"), blue.ids("all")) == (["red"], ["blue"])
        callers = world.database("n1").components.callers
        monkeypatch.setattr(callers, "_wall_ms", lambda wall_ms=callers._wall_ms: wall_ms() + 2 * 3600 * 1000)
        with pytest.raises(LoginRequired, match="expired"):
            await red.read_change()


async def test_one_user_of_an_issuer_cannot_take_the_memory_of_the_others(
    locked: SendHttpRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory, "LIVE_EXTERNAL_USER_BYTES_MAX", 10_000)
    greedy, modest = [
        (await locked("POST", "/v1/dbs/shop/live", BODY, by=token, Accept="application/json")).json()
        for token in (PROVIDER.token("alice", teams=["blue"]), PROVIDER.token("bob", teams=["red"]))
    ]
    assert "your live queries" in greedy["errors"]["all"]["detail"]
    assert [task["_id"] for task in modest["results"]["all"]] == ["red"]


async def test_one_user_of_an_issuer_cannot_take_a_short_list_over_its_limit(
    locked: SendHttpRequest, world: InProcessCluster
) -> None:
    await locked("PUT", "/v1/roles/member", {"grants": [OF_TEAM, {"database": "shop", "verbs": ["write"]}]}, by="ada")
    eve = PROVIDER.token("eve", teams=["red"])
    for number in range(30):
        for length, status in ((DEFAULT_DOCUMENT_BYTES_MAX - 100, 201), (DEFAULT_DOCUMENT_BYTES_MAX, 413)):
            task = {"team": "red", "text": "x" * length}
            assert (await locked("PUT", f"/v1/dbs/shop/collections/tasks/docs/{number}", task, by=eve)).status == status
    async with aclosing(await follow(world, PROVIDER.token("alice", teams=["red"]))) as stream:
        reader = LiveReader(stream)
        await reader.read_state()
        assert len(reader.ids("all")) == 31
