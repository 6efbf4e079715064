"""The client sends its credentials to the nodes of its cluster, and to no one else."""

from __future__ import annotations

import asyncio
import copy
import logging
from base64 import b64encode
from typing import Any

import pytest

from raftdoc.client import errors
from raftdoc.client.blocking import Client
from raftdoc.client.client import AsyncClient
from raftdoc.client.cluster_view import ClusterView
from raftdoc.client.credentials import Credentials, build_credentials
from raftdoc.client.nodes import is_same_machine, parse_nodes
from raftdoc.client.options import CallOptions, ClientOptions
from raftdoc.client.topology import Topology
from raftdoc.platform import resolver
from tests.client.scripted import Received, ScriptedServer, echo, http_response, problem_response, run_servers
from tests.client.virtual import VirtualCluster, VirtualNode

SECRET = "correct hörse"
BASIC = "Basic " + b64encode(f"ada:{SECRET}".encode()).decode()


def require_login(request: Received) -> bytes | None:
    return None if request.fields.get("authorization") == BASIC else problem_response(401, "login_required")


async def get(client: AsyncClient) -> object:
    return await client.database("d").collection("c").get("a")


@pytest.mark.parametrize(
    ("given", "sent"),
    [({}, None), ({"user": "ada", "password": SECRET}, BASIC), ({"token": "rdt_x"}, "Bearer rdt_x")],
)
async def test_every_request_carries_the_credentials(given: dict[str, str], sent: str | None) -> None:
    server = ScriptedServer(echo)
    async with run_servers(server) as urls, AsyncClient(urls, **given) as client:
        await get(client)
    assert len(server.credentials) > 1
    assert set(server.credentials) == {sent}


async def test_copied_client_keeps_the_credentials() -> None:
    server = ScriptedServer(echo, refuse=require_login)
    async with run_servers(server) as urls:
        client = copy.deepcopy(AsyncClient(urls, user="ada", password=SECRET))
        async with client:
            assert await get(client) == {"_id": "a"}


async def test_wrong_credentials_are_tried_once_at_each_node() -> None:
    servers = [ScriptedServer(echo, node=node, refuse=require_login) for node in ("n1", "n2")]
    async with run_servers(*servers) as urls, AsyncClient(urls, user="ada", password="wrong") as client:
        with pytest.raises(errors.LoginRequired) as caught:
            await get(client)
    assert [len(server.credentials) for server in servers] == [1, 1]
    assert (caught.value.status, caught.value.retryable, caught.value.outcome) == (401, False, "not_applied")


async def test_credentials_revoked_while_in_use_raise_login_required() -> None:
    server = ScriptedServer(echo)
    async with run_servers(server) as urls, AsyncClient(urls, token="rdt_x") as client:
        await get(client)
        server.refuse = require_login
        with pytest.raises(errors.LoginRequired):
            await get(client)


async def test_access_denied_is_not_retried() -> None:
    async def deny(request: Received, writer: asyncio.StreamWriter) -> None:
        writer.write(problem_response(403, "access_denied"))

    server = ScriptedServer(deny)
    async with run_servers(server) as urls, AsyncClient(urls, token="rdt_x") as client:
        with pytest.raises(errors.AccessDenied):
            await get(client)
    assert len(server.received) == 1


@pytest.mark.parametrize("given_count", [1, 2])
async def test_cluster_without_users_is_used_through_the_local_node(given_count: int) -> None:
    here = ScriptedServer(echo)
    there = ScriptedServer(echo, node="n2", refuse=lambda _: problem_response(403, "access_denied"))
    async with run_servers(here, there) as urls:
        here.members = [{"id": "n1", "http": here.url}, {"id": "n2", "http": there.url}]
        async with AsyncClient(urls[:given_count]) as client:
            for _ in range(4):
                await get(client)
        async with AsyncClient([there.url]) as client:
            with pytest.raises(errors.AccessDenied):
                await get(client)
    assert len(here.received) == 4


async def test_node_with_wrong_cluster_secret_does_not_block_use_of_other_nodes() -> None:
    """This matters for the backup process, which authenticates with the cluster secret."""
    here = ScriptedServer(echo)
    there = ScriptedServer(echo, node="n2", refuse=lambda _: problem_response(401, "login_required"))
    async with run_servers(here, there) as urls, AsyncClient(urls) as client:
        for _ in range(4):
            await get(client)
    assert len(here.received) == 4


def test_revoked_token_is_reported_even_if_last_accepting_node_hangs() -> None:
    class Revoking(VirtualCluster):
        is_revoked = False

        def status_response(self, node: VirtualNode) -> bytes:
            return problem_response(401, "login_required") if self.is_revoked else super().status_response(node)

    async def use(client: AsyncClient) -> None:
        await get(client)
        cluster.is_revoked, cluster.nodes[2].health = True, "hangs"
        for node in cluster.nodes[:2]:
            node.crash()
            node.health = "well"
        for _ in range(3):
            await asyncio.sleep(1)
            with pytest.raises(errors.LoginRequired):
                await get(client)

    cluster = Revoking()
    cluster.run(use)


def test_throttled_login_is_retried_after_retry_after() -> None:
    class Slowing(VirtualCluster):
        refusals = 1

        def execute(self, method: str, key: str | None) -> bytes:
            if self.refusals:
                self.refusals -= 1
                return problem_response(429, "login_slowed", retryable=True, fields="Retry-After: 7\r\n")
            return super().execute(method, key)

    cluster = Slowing()
    started_s = cluster.loop.time()
    assert cluster.run(get) == {"_id": "a"}
    assert cluster.loop.time() - started_s >= 7


async def test_credentials_are_not_sent_to_redirect_target() -> None:
    other = ScriptedServer(echo)
    async with run_servers(other) as (there,):

        async def redirect(request: Received, writer: asyncio.StreamWriter) -> None:
            writer.write(http_response(307, b"", fields=f"Location: {there}{request.path}\r\n"))

        async with run_servers(ScriptedServer(redirect)) as urls, AsyncClient(urls, token="rdt_x") as client:
            with pytest.raises(errors.InvalidAnswer):
                await get(client)
    assert other.credentials == []


def topology_with_remote_member(urls: list[str], credentials: Credentials) -> Topology:
    """Return a client's topology after a node has advertised a member at http://10.0.0.2:8101."""
    found = Topology(parse_nodes(urls), ClientOptions(credentials=credentials), asyncio.get_running_loop())
    (member,) = parse_nodes(["http://10.0.0.2:8101"])
    member.id = "n2"
    found._merge_view(found.nodes()[0], ClusterView("c", [member], {}, frozenset()))
    return found


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]", "127.0.0.1", "localhost"])
@pytest.mark.parametrize(("given", "is_taken"), [("db1.example", False), ("10.0.0.1", False), ("127.0.0.1", True)])
async def test_loopback_member_address_is_accepted_only_from_a_local_node(
    given: str, host: str, *, is_taken: bool
) -> None:
    found = Topology(parse_nodes([f"http://{given}:8101"]), ClientOptions(), asyncio.get_running_loop())
    (member,) = parse_nodes([f"http://{host}:8102"])
    member.id = "n2"
    found._merge_view(found.nodes()[0], ClusterView("c", [member], {}, frozenset()))
    assert (member in found.nodes()) == is_taken


async def test_loopback_members_are_accepted_from_node_whose_name_resolves_to_loopback(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def look_up(_: str) -> list[str]:
        return ["127.0.0.1"]

    monkeypatch.setattr(resolver, "look_up", look_up)
    loop = asyncio.get_running_loop()
    async with await loop.create_server(asyncio.Protocol, "127.0.0.1", 0) as server:
        found = Topology(parse_nodes([f"http://laptop:{server.sockets[0].getsockname()[1]}"]), ClientOptions(), loop)
        (given,), (member,) = found.nodes(), parse_nodes(["http://127.0.0.1:8102"])
        found.pool(given).drop(await found.pool(given).acquire(5))
    member.id = "n2"
    found._merge_view(given, ClusterView("c", [member], {}, frozenset()))
    assert member in found.nodes()
    assert is_same_machine("127.0.0.1", "127.0.1.1"), "the name of a machine on Debian"


async def test_credentials_for_https_urls_are_not_sent_to_plain_http_members() -> None:
    token = build_credentials(token="rdt_x")
    assert [node.url for node in topology_with_remote_member(["https://10.0.0.1:8101"], token).nodes()] == [
        "https://10.0.0.1:8101"
    ]
    assert len(topology_with_remote_member(["https://10.0.0.1:8101"], build_credentials()).nodes()) == 2
    assert len(topology_with_remote_member(["http://10.0.0.1:8101"], token).nodes()) == 2


@pytest.mark.parametrize(
    ("urls", "credentials", "warnings"),
    [
        (["http://10.0.0.1:8101", "http://10.0.0.3:8101"], build_credentials("ada", SECRET), 1),
        (["http://127.0.0.1:8101"], build_credentials("ada", SECRET), 1),
        (["https://10.0.0.1:8101"], build_credentials("ada", SECRET), 0),
        (["http://10.0.0.1:8101"], build_credentials(), 0),
    ],
)
async def test_warning_about_password_over_plain_http_is_logged_once(
    urls: list[str], credentials: Credentials, warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING):
        topology_with_remote_member(urls, credentials)
    assert [record.getMessage()[:28] for record in caplog.records] == ["others can read the password"] * warnings
    assert SECRET not in caplog.text


@pytest.mark.parametrize(
    "given",
    [
        {"user": "ada"},
        {"password": SECRET},
        {"user": "ada", "password": SECRET, "token": "rdt_x"},
        {"user": "a:da", "password": SECRET},
        {"user": "", "password": SECRET},
        {"user": "ada", "password": SECRET.encode()},
        {"user": "ada", "password": SECRET + "\ud800"},
        {"token": SECRET},
        {"token": f"rdt_x\r\nX: {SECRET}"},
        {"token": ""},
    ],
)
def test_invalid_credentials_are_rejected_without_echoing_the_secret(given: dict[str, Any]) -> None:
    with pytest.raises(errors.InvalidUse) as caught:
        Client(["http://127.0.0.1:9"], **given)
    assert SECRET not in str(caught.value)


@pytest.mark.parametrize("url", [f"http://ada:{SECRET}@127.0.0.1:9", f"http://ada:{SECRET}@127.0.0.1"])
def test_url_with_password_is_rejected_without_echoing_it(url: str) -> None:
    with pytest.raises(errors.InvalidUse, match="without a user or a password") as caught:
        Client([url])
    assert SECRET not in str(caught.value)


async def test_password_appears_in_no_repr_or_error() -> None:
    server = ScriptedServer(echo, refuse=lambda request: problem_response(401, "login_required"))
    async with run_servers(server) as urls, AsyncClient(urls, user="ada", password=SECRET) as client:
        with pytest.raises(errors.LoginRequired) as caught:
            await get(client)
        shown = f"{client!r} {client._client_options!r} {client._topology!r} {caught.value!r} {vars(caught.value)}"
    assert "ada" in shown
    for secret in (SECRET, BASIC, BASIC.removeprefix("Basic ")):
        assert secret not in shown


async def test_error_includes_response_of_node_that_returns_no_cluster_id() -> None:
    server = ScriptedServer(echo, refuse=lambda request: problem_response(400, "unknown_option"))
    async with run_servers(server) as urls, AsyncClient(urls, call_options=CallOptions(timeout_s=0.4)) as client:
        with pytest.raises(errors.Unreachable, match="does not say to which cluster it belongs: unknown_option"):
            await get(client)
