"""How a node authenticates the sender of a request."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftdoc.access.caller import Caller
from raftdoc.access.tokens import CLUSTER_TOKEN_PREFIX, TokenClaims, sign_token
from raftdoc.auth.authenticator import Credential
from raftdoc.errors import LoginRequired, LoginSlowed
from tests.database.world import InProcessCluster

from .conftest import PASSWORD, SendHttpRequest


async def test_concurrent_requests_with_the_same_password_hash_it_once(
    locked: SendHttpRequest, world: InProcessCluster
) -> None:
    gate, node, hashed = world.database("n1").access, world.node("n1"), []
    hash = node.executors.run_password_hash

    def counting_hash(work: Any, *arguments: Any) -> asyncio.Future[Any]:
        hashed.append(work)
        return hash(work, *arguments)

    node.executors.run_password_hash = counting_hash  # type: ignore[method-assign]

    async def authenticate() -> Caller | None:
        caller = gate.authenticate(Credential(user="ada", password=PASSWORD), "127.0.0.1", node.clock.now_ns() + 10**10)
        return caller if isinstance(caller, Caller) or caller is None else await caller

    callers = await asyncio.gather(*[authenticate() for _ in range(20)])
    assert {caller.name for caller in callers if caller is not None} == {"ada"}
    assert len(hashed) == 1


async def test_concurrent_wrong_passwords_are_throttled(locked: SendHttpRequest, world: InProcessCluster) -> None:
    gate, node = world.database("n1").access, world.node("n1")

    async def attempt(number: int) -> Caller | None:
        credential = Credential(user="ada", password=f"guess {number}")
        caller = gate.authenticate(credential, "127.0.0.1", node.clock.now_ns() + 10**10)
        return caller if isinstance(caller, Caller) or caller is None else await caller

    refusals = await asyncio.gather(*[attempt(number) for number in range(20)], return_exceptions=True)
    assert [type(refusal) for refusal in refusals] == [LoginRequired] * 5 + [LoginSlowed] * 15


async def test_the_cluster_secret_authenticates_when_user_data_is_stale(
    locked: SendHttpRequest, world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    gate, secret = world.database("n1").access, b"of the cluster"
    gate.set_secrets(secret, b"")
    monkeypatch.setattr(gate, "_grace_ms", -1)
    claims = TokenClaims("operator", world.node("n1").clock.wall_ms() + 60_000)
    assert (await locked("GET", "/v1/cluster", by="ada")).status == 503
    assert (
        await locked("GET", "/v1/cluster", by=sign_token(CLUSTER_TOKEN_PREFIX, claims, b"of another one"))
    ).status == 401
    assert (await locked("GET", "/v1/cluster", by=sign_token(CLUSTER_TOKEN_PREFIX, claims, secret))).status == 200


async def test_the_error_for_an_unknown_certificate_name_does_not_mention_a_password(
    locked: SendHttpRequest, world: InProcessCluster
) -> None:
    gate, deadline_ns = world.database("n1").access, world.node("n1").clock.now_ns() + 10**10
    with pytest.raises(LoginRequired, match="the certificate names 'nobody', but there is no such user"):
        gate.authenticate(Credential(certificate="nobody"), "127.0.0.1", deadline_ns)


async def test_a_token_revoked_after_admission_cannot_change_the_backup_schedule(
    locked: SendHttpRequest, world: InProcessCluster
) -> None:
    """A node that resumes after a pause admits the token, and sees the revocation while locating the leader."""
    database, request = world.database("n1"), world.request()
    secret = (await locked("PUT", "/v1/tokens/ci", {}, by="ada")).json()["token"]
    caller = database.access.authenticate(Credential(secret=secret), "127.0.0.1", request.deadline_ns)
    request = request._replace(caller=caller if isinstance(caller, Caller) or caller is None else await caller)
    assert (await locked("DELETE", "/v1/tokens/ci", by="ada")).status == 200
    with pytest.raises(LoginRequired):
        await database.backups.set(request, "shop", "s3://elsewhere", {})
    with pytest.raises(LoginRequired):
        await database.backups.drop(request, "shop")


async def test_a_rotation_revokes_only_the_callers_of_the_withdrawn_secret(
    locked: SendHttpRequest, world: InProcessCluster
) -> None:
    gate, now_ms = world.database("n1").access, world.node("n1").clock.wall_ms()
    old, new = b"the old secret", b"the new secret"
    gate.set_secrets(old, b"")
    tokens = [sign_token(CLUSTER_TOKEN_PREFIX, TokenClaims("operator", now_ms + 10**9), key) for key in (old, new)]
    tokens.append(gate.create_cluster_token(10**9))
    caller = gate.authenticate(Credential(secret=tokens[0]), "127.0.0.1", 0)
    assert isinstance(caller, Caller)
    for secrets, statuses in (((new, old), [200, 200, 200]), ((new, b""), [401, 200, 200])):
        assert gate.renew_caller(caller) is caller
        gate.set_secrets(*secrets)
        assert [(await locked("GET", "/v1/cluster", by=token)).status for token in tokens] == statuses
    with pytest.raises(LoginRequired, match="secret was changed"):
        gate.renew_caller(caller)
