"""HTTPS to nodes with a private CA: trust, client certificates, and error messages."""

from __future__ import annotations

import asyncio
import copy
import errno
import os
import shutil
import socket
import ssl
from pathlib import Path

import pytest
import uvloop

from raftdoc import AsyncClient, CallOptions, ClientOptions
from raftdoc.client import control, errors
from raftdoc.client.connection import Connection
from raftdoc.client.trust import TlsContextCache
from raftdoc.platform import resolver
from tests.client.scripted import unbatched_collection
from tests.support.certificates import Certificates, cert_path, key_path

from .scripted import Received, ScriptedServer, echo, problem_response, run_servers


@pytest.fixture
def certificates(tmp_path: Path) -> Certificates:
    certificates = Certificates(tmp_path / "certificates")
    certificates.node("n1")
    return certificates


async def get(client: AsyncClient) -> object:
    return await client.database("d").collection("c").get("a")


async def error_of_get(client: AsyncClient) -> errors.RaftdocError:
    async with client:
        with pytest.raises(errors.RaftdocError) as caught:
            await get(client)
    return caught.value


async def test_tls_ca_accepts_path_or_string(certificates: Certificates) -> None:
    async with run_servers(ScriptedServer(echo, tls=certificates.server_tls())) as urls:
        async with AsyncClient(urls, tls_ca=certificates.ca) as client:
            assert await get(client) == {"_id": "a"}
        async with AsyncClient(urls, ClientOptions(tls_ca=str(certificates.ca))) as client:
            assert await get(client) == {"_id": "a"}


async def test_copied_client_trusts_the_same_ca(certificates: Certificates) -> None:
    server = ScriptedServer(echo, tls=certificates.server_tls())
    async with run_servers(server) as urls, copy.deepcopy(AsyncClient(urls, tls_ca=certificates.ca)) as client:
        assert await get(client) == {"_id": "a"}


async def test_unknown_ca_error_explains_how_to_trust_it(certificates: Certificates) -> None:
    async with run_servers(ScriptedServer(echo, tls=certificates.server_tls())) as urls:
        error = await error_of_get(AsyncClient(urls))
    assert isinstance(error, errors.Untrusted)
    assert error.detail == (
        f"{urls[0]} cannot be trusted: the certificate is from a CA that is not trusted here: give the file of this CA "
        "as tls_ca=, --tls-ca or RAFTDOC_TLS_CA"
    )


async def test_expired_certificate_is_reported(certificates: Certificates) -> None:
    certificates.node("n1", begins_in_days=-30, days=10)
    async with run_servers(ScriptedServer(echo, tls=certificates.server_tls())) as urls:
        error = await error_of_get(AsyncClient(urls, tls_ca=certificates.ca))
    assert error.detail.endswith("the certificate has expired: it must be renewed")


async def test_host_name_mismatch_is_reported(certificates: Certificates) -> None:
    certificates.node("n1", hosts=["db1.example"])
    async with run_servers(ScriptedServer(echo, tls=certificates.server_tls())) as urls:
        error = await error_of_get(AsyncClient(urls, tls_ca=certificates.ca))
    assert "the certificate is not for '127.0.0.1': use a name that it has" in error.detail


async def test_last_address_is_used_over_tls_although_dns_denies_the_name(
    certificates: Certificates, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    results = [["127.0.0.1"]]

    async def look_up(_: str) -> list[str]:
        if not results:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return results.pop()

    monkeypatch.setattr(resolver, "look_up", look_up)
    certificates.node("n1", hosts=["db.test"])
    async with (
        run_servers(ScriptedServer(echo, tls=certificates.server_tls())) as urls,
        AsyncClient([urls[0].replace("127.0.0.1", "db.test")], tls_ca=certificates.ca, timeout_s=2) as client,
    ):
        await client["d"]["c"].get("a")
        # These calls need new connections.
        await asyncio.gather(*[unbatched_collection(client).get("a") for _ in range(3)])
    assert "its last addresses are used" in caplog.text


async def test_unreadable_ca_file_is_reported_with_its_path(certificates: Certificates, tmp_path: Path) -> None:
    async with run_servers(ScriptedServer(echo, tls=certificates.server_tls())) as urls:
        error = await error_of_get(AsyncClient(urls, tls_ca=tmp_path / "none"))
    assert isinstance(error, errors.Untrusted)
    assert error.detail == f"{tmp_path / 'none'} cannot be read: No such file or directory"


async def test_client_certificate_is_sent_and_named_in_error_if_rejected(
    certificates: Certificates, tmp_path: Path
) -> None:
    ada, eve = certificates.issue_client_cert("ada"), Certificates(tmp_path / "others").issue_client_cert("eve")
    async with run_servers(ScriptedServer(echo, tls=certificates.server_tls(takes_clients=True))) as urls:
        async with AsyncClient(urls, tls_ca=certificates.ca, tls_cert=cert_path(ada), tls_key=key_path(ada)) as client:
            assert await get(client) == {"_id": "a"}
        error = await error_of_get(
            AsyncClient(urls, tls_ca=certificates.ca, tls_cert=cert_path(eve), tls_key=key_path(eve))
        )
    assert f"it may not accept the certificate in {cert_path(eve)}: its log says why" in error.detail


async def test_changed_ca_file_is_reloaded_for_new_connections_unless_invalid(
    certificates: Certificates, tmp_path: Path
) -> None:
    ca = tmp_path / "ca.crt"
    shutil.copy(certificates.ca, ca)
    others = Certificates(tmp_path / "others")
    others.node("n1")
    first = ScriptedServer(echo, tls=certificates.server_tls())
    async with run_servers(first) as urls, AsyncClient(urls, tls_ca=ca) as client:
        assert await get(client) == {"_id": "a"}
        ca.write_text("not a certificate")
        await first.abort_connections()
        assert await get(client) == {"_id": "a"}
        shutil.copy(others.ca, ca)
        await first.abort_connections()
        with pytest.raises(errors.Untrusted):
            await get(client)
    second = ScriptedServer(echo, tls=others.server_tls(), port=first.port)
    async with run_servers(second), AsyncClient(urls, tls_ca=ca) as client:
        assert await get(client) == {"_id": "a"}


async def test_untrusted_node_does_not_fail_calls_that_are_retrying_at_another_node(certificates: Certificates) -> None:
    """One node's certificate has expired while the other nodes are electing a leader."""
    refused: set[str] = set()

    async def reject_once_with_no_leader(request: Received, writer: asyncio.StreamWriter) -> None:
        if request.id in refused:
            await echo(request, writer)
        else:
            refused.add(request.id)
            writer.write(problem_response(503, "no_leader", retryable=True))

    well, expired = ScriptedServer(reject_once_with_no_leader), ScriptedServer(echo, tls=certificates.server_tls())
    async with run_servers(well, expired) as urls:
        for order in (urls, urls[::-1]):
            async with AsyncClient(order) as client:
                refused.clear()
                for id in ("a", "b", "c"):
                    assert await client.database("d").collection("c").get(id) == {"_id": id}
    assert not expired.received


async def test_client_keeps_working_while_nodes_switch_to_https(certificates: Certificates) -> None:
    before, other = ScriptedServer(echo), ScriptedServer(echo, node="n2")
    options = ClientOptions(tls_ca=str(certificates.ca), topology_interval_s=0.01)
    async with run_servers(other) as others:
        async with run_servers(before) as urls:
            client = AsyncClient([*urls, *others], options)
            assert await get(client) == {"_id": "a"}
            before.refuse = lambda request: problem_response(400, "tls_required")
            for _ in range(4):
                assert await get(client) == {"_id": "a"}
        after = ScriptedServer(echo, tls=certificates.server_tls(), port=before.port)
        other.members = [{"id": "n1", "http": f"https://127.0.0.1:{before.port}"}]
        other.groups = [{"id": 1, "database": "d", "leader": "n1"}]
        async with run_servers(after), client, asyncio.timeout(20):
            while not after.received:
                assert await get(client) == {"_id": "a"}
                await asyncio.sleep(0.01)


class TlsSwitchingServer(ScriptedServer):
    """A node that switches to TLS. It rejects one plain request, and later connections use `next_tls`."""

    next_tls: ssl.SSLContext | None = None
    has_refused = False

    async def switch(self, tls: ssl.SSLContext) -> None:
        await self.abort_connections()
        self.next_tls, self.refuse = tls, self._refuse_once

    def _refuse_once(self, request: Received) -> bytes | None:
        if self.has_refused:
            return None
        self.has_refused = True
        return problem_response(400, "tls_required", fields="Connection: close\r\n")

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self.has_refused and self.next_tls is not None:
            await writer.start_tls(self.next_tls)
        await super().serve(reader, writer)


@pytest.mark.parametrize("discover", [True, False])
async def test_client_switches_to_https_even_if_no_node_advertises_it(
    certificates: Certificates, discover: bool
) -> None:
    node = TlsSwitchingServer(echo)
    options = ClientOptions(tls_ca=str(certificates.ca), discover=discover)
    async with run_servers(node) as urls, AsyncClient(urls, options) as client:
        assert await get(client) == {"_id": "a"}
        await node.switch(certificates.server_tls())
        assert await get(client) == {"_id": "a"}
        assert node.has_refused


async def test_client_keeps_http_for_proxy_that_forwards_tls_required_error(certificates: Certificates) -> None:
    proxy = ScriptedServer(echo)
    async with run_servers(proxy) as urls, AsyncClient(urls, tls_ca=certificates.ca) as client:
        assert await get(client) == {"_id": "a"}
        await proxy.abort_connections()
        proxy.refuse = lambda request: problem_response(400, "tls_required")
        with pytest.raises(errors.Untrusted, match="tls_required"):
            await get(client)
        proxy.refuse = lambda request: None
        assert await get(client) == {"_id": "a"}


@pytest.mark.parametrize("files", [{"tls_ca": 1}, {"tls_key": "k"}, {"tls_cert": b"c"}])
def test_non_path_tls_option_or_key_without_certificate_is_rejected(files: dict[str, object]) -> None:
    with pytest.raises(errors.InvalidUse, match="tls_"):
        AsyncClient(["https://127.0.0.1:1"], **files)  # type: ignore[arg-type]


@pytest.mark.parametrize("is_uvloop", [False, True])
def test_paused_reader_receives_data_sent_before_tls_connection_closed(
    certificates: Certificates, is_uvloop: bool
) -> None:
    async def yield_to_loop() -> None:
        for _ in range(10):
            await asyncio.sleep(0)

    async def read_late() -> bytes:
        loop, (near, far) = asyncio.get_running_loop(), socket.socketpair()
        connection, tls = Connection(loop), certificates.client_tls()
        (node, _), _ = await asyncio.gather(
            loop.connect_accepted_socket(asyncio.Protocol, far, ssl=certificates.server_tls()),
            loop.create_connection(lambda: connection, sock=near, ssl=tls, server_hostname="n1"),
        )
        answer = connection.send(b"GET / HTTP/1.1\r\n\r\n", has_body=True)
        node.write(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\n")
        head = await answer
        # A response body pauses reading like this when its consumer falls behind.
        connection.pause_reading()
        node.write(b"rest")
        await yield_to_loop()
        node.abort()
        await yield_to_loop()
        connection.resume_reading()
        await yield_to_loop()
        return head.payload.take_buffered()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop if is_uvloop else asyncio.new_event_loop) as runner:
        assert runner.run(read_late()) == b"rest"


@pytest.mark.parametrize("answer", [b"", bytes.fromhex("15030300020100")], ids=["silently", "with close_notify"])
async def test_close_during_handshake_counts_as_unreachable_and_not_as_untrusted(
    answer: bytes, certificates: Certificates
) -> None:
    """A proxy closes the connection like this while its node is down."""

    async def close(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1 << 16)
        writer.write(answer)
        writer.close()

    async with await asyncio.start_server(close, "127.0.0.1", 0) as server:
        url = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with pytest.raises(control.NodeUnreachable, match="does not answer") as caught:
            await asyncio.to_thread(control.call, "POST", url, tls=certificates.client_tls())
        assert not caught.value.is_in_doubt
        client = AsyncClient([url], tls_ca=certificates.ca, call_options=CallOptions(timeout_s=0.5))
        assert not isinstance(await error_of_get(client), errors.Untrusted)


async def test_write_with_undecryptable_response_has_unknown_outcome(certificates: Certificates) -> None:
    async def send_corrupt_record(request: Received, writer: asyncio.StreamWriter) -> None:
        os.write(writer.get_extra_info("socket").fileno(), bytes.fromhex("1703030020") + bytes(32))

    async with run_servers(ScriptedServer(send_corrupt_record, tls=certificates.server_tls())) as urls:
        with pytest.raises(control.NodeUnreachable) as caught:
            await asyncio.to_thread(control.call, "DELETE", f"{urls[0]}/v1/dbs/d", tls=certificates.client_tls())
    assert caught.value.is_in_doubt


def test_changed_tls_file_is_reloaded_after_a_failed_read(certificates: Certificates) -> None:
    """For example, root writes a file and then chowns it, which changes neither its mtime nor its size."""
    trust = TlsContextCache(ClientOptions(tls_ca=certificates.ca))
    old = trust.context()
    certificates.ca.write_bytes(certificates.ca.read_bytes() + b"\n")

    def deny(path: Path) -> bytes:
        raise OSError(errno.EACCES, "Permission denied")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Path, "read_bytes", deny)
        assert trust.context() is old
    assert trust.context() is not old
    assert trust.context() is trust.context()


async def test_control_error_mentions_possibly_rejected_client_certificate(
    certificates: Certificates, tmp_path: Path
) -> None:
    ada = Certificates(tmp_path / "others").issue_client_cert("ada")
    async with run_servers(ScriptedServer(echo, tls=certificates.server_tls(takes_clients=True))) as urls:
        nodes = control.AdminClient(
            urls, ClientOptions(tls_ca=certificates.ca, tls_cert=cert_path(ada), tls_key=key_path(ada))
        )
        with pytest.raises(control.NodeUnreachable, match="not accept the certificate"):
            await asyncio.to_thread(nodes.call_any_node, "GET", "/v1/cluster")
