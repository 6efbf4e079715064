"""Users of an identity provider: their tokens, their keys and their rights."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from tests.auth.conftest import SendHttpRequest
from tests.auth.provider import Provider, serve_provider

pytestmark = pytest.mark.asyncio

TASKS = "/v1/dbs/shop/collections/tasks"
OWN_OR_TEAM = {"filter": {"$or": [{"owner": "$user.claims.sub"}, {"team": {"$in": "$user.claims.teams"}}]}}
MEMBER = {"grants": [{"database": "shop", "collection": "tasks", "verbs": {"read": OWN_OR_TEAM, "write": OWN_OR_TEAM}}]}


@pytest_asyncio.fixture
async def provider(locked: SendHttpRequest) -> AsyncIterator[Provider]:
    """A provider that the cluster trusts as the issuer `web`, whose users have the role `member`."""
    async with serve_provider() as provider:
        assert (await locked("PUT", "/v1/roles/member", MEMBER, by="ada")).status == 201
        created = await locked("PUT", "/v1/issuers/web", provider.settings("member"), by="ada")
        assert (created.status, created.json()) == (201, {"created": True, "pending": []})
        yield provider


async def list_ids(ask: SendHttpRequest, token: str, on: str = "n1") -> list[str]:
    found = await ask("POST", f"{TASKS}/query", {}, by=token, on=on)
    assert found.status == 200, found.json()
    return [document["_id"] for document in found.json()["documents"]]


@pytest.mark.parametrize("node_count", [4])
async def test_claims_filter_reads_and_writes_on_every_node(locked: SendHttpRequest, provider: Provider) -> None:
    for id, task in {"a": {"owner": "alice"}, "b": {"team": "red"}, "c": {"team": "blue"}, "d": {}}.items():
        assert (await locked("PUT", f"{TASKS}/docs/{id}", task, by="ada")).status == 201
    for node in ("n1", "n2", "n3", "n4"):
        alice = provider.token("alice", teams=["red"])
        assert await list_ids(locked, alice, node) == ["a", "b"]
        assert await list_ids(locked, provider.token("alice"), node) == ["a"]
        assert await list_ids(locked, provider.token("bob", teams="red"), node) == []
        assert (await locked("PUT", f"{TASKS}/docs/b", {"team": "red"}, by=alice, on=node)).status == 200
        assert (await locked("PUT", f"{TASKS}/docs/b", {"team": "blue"}, by=alice, on=node)).status == 403
        assert (await locked("GET", f"{TASKS}/docs/c", by=alice, on=node)).status == 404
    assert provider.fetch_count == 1
