"""Races between access changes: the later change does only what its sender is still allowed to do."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from aiohttp import encode_basic_auth

from raftdoc.access.passwords import SALT_BYTES, derive_keys
from raftdoc.auth.accounts import Accounts, UserChange
from raftdoc.routing.requests import Request
from tests.database.world import InProcessCluster

from .conftest import PASSWORD, SendHttpRequest


async def test_deleting_a_token_spares_another_users_token_that_reused_its_name(
    world: InProcessCluster, locked: SendHttpRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    tokens = Accounts.list_tokens

    async def list_then_replace_token(accounts: Accounts, request: Request) -> Any:
        monkeypatch.setattr(Accounts, "list_tokens", tokens)
        found = await tokens(accounts, request)
        own = world.request()._replace(caller=request.caller)
        await accounts.drop_token(own, "ci")
        await accounts.add_token(own, "ci", "ada", roles=None, expires_ms=None)
        return found

    assert (await locked("PUT", "/v1/users/bob", {"password": PASSWORD}, by="ada")).status == 201
    assert (await locked("PUT", "/v1/tokens/ci", {}, by="bob")).status == 201
    monkeypatch.setattr(Accounts, "list_tokens", list_then_replace_token)
    assert (await locked("DELETE", "/v1/tokens/ci", by="bob")).status == 404
    assert [token["user"] for token in (await locked("GET", "/v1/tokens", by="ada")).json()["tokens"]] == ["ada"]


@pytest.mark.parametrize("has_session", [False, True])
async def test_the_old_password_cannot_undo_a_new_one_that_is_not_committed_yet(
    world: InProcessCluster, locked: SendHttpRequest, monkeypatch: pytest.MonkeyPatch, has_session: bool
) -> None:
    set_user = Accounts.set_user
    reset, late = (UserChange(keys=derive_keys(text, bytes(SALT_BYTES))) for text in ("set by ada", "set by bob"))
    assert (await locked("PUT", "/v1/users/bob", {"password": PASSWORD, "roles": ["root"]}, by="ada")).status == 201
    by = (await locked("POST", "/v1/login", by="bob")).json()["session"] if has_session else "bob"

    async def set_user_concurrently(
        accounts: Accounts, request: Request, name: str, _: UserChange, **terms: Any
    ) -> Any:
        own = world.request()._replace(caller=accounts._router._callers.node_caller())
        first = asyncio.create_task(set_user(accounts, own, name, reset, **terms))
        second = asyncio.create_task(set_user(accounts, request, name, late, **terms))
        await first
        return await second

    monkeypatch.setattr(Accounts, "set_user", set_user_concurrently)
    assert (
        await locked("PATCH", "/v1/users/bob", {"password": "set by bob"}, by=by, Idempotency_Key="k")
    ).status == 401
    assert (await locked("GET", "/v1/requests/k", by="ada")).code == "request_not_found"
    assert (await locked("GET", "/v1/me", Authorization=encode_basic_auth("bob", "set by ada"))).status == 200
