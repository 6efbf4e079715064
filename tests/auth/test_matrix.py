"""Tests every operation in `OPERATIONS` with every kind of credential, so new ones are covered automatically."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable

import pytest
import pytest_asyncio

from raftdoc.access.grants import Verb
from raftdoc.api.operation import EVENT_STREAM, Audience, BodyKind, Operation
from raftdoc.api.routes.table import OPERATIONS
from raftdoc.auth.authenticator import Credential
from tests.database.world import InProcessCluster

from .conftest import PASSWORD, SendHttpRequest

PLACES = {
    "db": "shop",
    "collection": "orders",
    "id": "1",
    "file": "index.html",
    "request": "n1-1",
    "index": "i",
    "node": "n9",
    "operation": "none",
    "key": "none",
    "user": "nobody",
    "role": "none",
    "issuer": "none",
    "subject": "none",
    "token": "none",
}
LOCKED_OUT = ("nobody", "wrong", "expired")
ROLES = {"stranger": "owner@bank", "reader": "read@shop", "writer": "write@shop", "watcher": "monitor"}
VERBS = {"reader": {Verb.READ}, "writer": {Verb.READ, Verb.WRITE}, "watcher": {Verb.MONITOR}, "stranger": set()}


def is_allowed(operation: Operation, user: str) -> bool:
    """Return whether the operation table authorizes the user, ignoring any other error in the request."""
    has_place = operation.path.startswith("/v1/dbs/{db}")
    if has_place and user in ("stranger", "watcher"):
        return False
    return isinstance(operation.needs, Audience) or set(operation.needs) <= VERBS[user]


@pytest_asyncio.fixture
async def crowd(locked: SendHttpRequest, world: InProcessCluster) -> Callable[[str], str]:
    """Create a user for each role, and return a function that maps a name to its credential."""
    for name, role in ROLES.items():
        assert (
            await locked("PUT", f"/v1/users/{name}", {"password": PASSWORD, "roles": [role]}, by="ada")
        ).status == 201
    node, request = world.database("n1"), world.request()
    admitted = node.access.authenticate(Credential("ada", PASSWORD), "", request.deadline_ns)
    request = request._replace(caller=await admitted if isinstance(admitted, Awaitable) else admitted)
    expired, _ = await node.accounts.add_token(request, "old", "ada", roles=None, expires_ms=1)
    return lambda name: {"nobody": "", "expired": expired, "wrong": expired[:-1]}.get(name, name)


def request_to(operation: Operation) -> tuple[str, dict[str, str]]:
    """Return the path and headers of a request for an operation. A feed is requested as a short poll."""
    path = re.sub(r"{(\w+)}", lambda match: PLACES[match[1]], operation.path)
    headers = {"Raftdoc_Timeout": "300ms"}
    if EVENT_STREAM in operation.media_types:
        headers["Accept"] = "application/json"
    return path, headers


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("user", [*LOCKED_OUT, *ROLES])
async def test_every_operation_is_authorized_according_to_the_operation_table(
    locked: SendHttpRequest, crowd: Callable[[str], str], user: str
) -> None:
    wrong = []
    for operation in OPERATIONS:
        path, headers = request_to(operation)
        body = None if operation.body is BodyKind.NONE else {"not": "asked for"}
        status = (await locked(operation.method, path, body, by=crowd(user), **headers)).status
        if operation.needs is Audience.EVERYBODY:
            is_right = status not in (401, 403)
        elif user in LOCKED_OUT:
            is_right = status == 401
        elif is_allowed(operation, user):
            # An operation may require further permissions, depending on the request.
            is_right = status not in (401, 403) or operation.needs is Audience.USERS
        else:
            is_right = status == 403
        if not is_right:
            wrong.append((operation.id, status))
    assert wrong == []


async def test_no_operation_shows_or_changes_a_document_that_a_filter_hides(locked: SendHttpRequest) -> None:
    own = {"filter": {"customer": "$user.name"}}
    grants = [{"database": "shop", "verbs": {"read": own, "write": own}}]
    assert (await locked("PUT", "/v1/users/eve", {"password": PASSWORD, "grants": grants}, by="ada")).status == 201
    wrong = []
    for operation in OPERATIONS:
        path, headers = request_to(operation)
        body = None if operation.body is BodyKind.NONE else {}
        answer = await locked(operation.method, path, body, by="eve", **headers)
        if answer.status == 401 or b"bob" in answer.body:
            wrong.append((operation.id, answer))
    assert wrong == []
    document = await locked("GET", "/v1/dbs/shop/collections/orders/docs/1", by="ada")
    assert document.json() == {"_id": "1", "customer": "bob"}


async def test_shard_sizes_of_a_collection_are_shown_only_to_who_may_see_it(locked: SendHttpRequest) -> None:
    assert (await locked("PUT", "/v1/dbs/bank", {"parts": 2}, by="ada")).status == 201
    for name in ("rates", "loans"):
        assert (await locked("PUT", f"/v1/dbs/bank/collections/{name}/docs/1", {}, by="ada")).status == 201
    grants = [{"database": "bank", "collection": "rates", "verbs": ["read"]}]
    assert (await locked("PUT", "/v1/users/eve", {"password": PASSWORD, "grants": grants}, by="ada")).status == 201
    shards = (await locked("GET", "/v1/dbs/bank?collection=rates", by="eve")).json()["parts"]
    assert sorted(shard["document_count"] for shard in shards) == [0, 1]
    assert (await locked("GET", "/v1/dbs/bank?collection=loans", by="eve")).status == 404
