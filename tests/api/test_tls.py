"""HTTPS: client certificates, clients with the wrong protocol, and the cost of a handshake."""

from __future__ import annotations

import ssl

import pytest

from raftdoc.api.connection import Connection
from raftdoc.api.server import HttpServer
from raftdoc.errors import RaftdocError
from raftdoc.telemetry.metrics import Registry
from raftdoc.transport.client_listener import ClientTls
from tests.support.certificates import Certificates

from .conftest import SMALL
from .observed import ObservedDatabase
from .requests import Connect, wait_until
from .wire import Wire, request_bytes


@pytest.fixture
def has_tls() -> bool:
    return True


def refused_connection_logs(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [line for line in caplog.messages if line.startswith("connection refused")]


class ConnectionRecordingServer(HttpServer):
    """An HTTP server that records its most recent connection."""

    def on_connection_opened(self, connection: Connection) -> RaftdocError | None:
        self.newest = connection
        return super().on_connection_opened(connection)


async def test_a_connection_records_the_name_in_a_verified_client_certificate(
    database: ObservedDatabase, registry: Registry, certificates: Certificates
) -> None:
    tls = ClientTls(clients=certificates.server_tls(takes_clients=True))
    server = ConnectionRecordingServer(database, SMALL, registry, [].append, tls)
    await server.start("127.0.0.1", 0)
    for name, client_tls in (("ada", certificates.client_tls("ada")), ("", certificates.client_tls())):
        wire = await Wire.open(server.port, client_tls)
        assert (await wire.call("GET", "/livez")).status == 200
        assert server.newest.certificate_name == name
        await wire.close()
    await server.close(drain_s=5)


async def test_a_certificate_of_another_ca_is_refused(
    server: HttpServer,
    certificates: Certificates,
    caplog: pytest.LogCaptureFixture,
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    others = Certificates(tmp_path_factory.mktemp("others"))
    eve = others.issue_client_cert("eve")
    tls = certificates.client_tls()
    tls.load_cert_chain(f"{eve}.crt", f"{eve}.key")
    for _ in range(3):
        wire = await Wire.open(server.port, tls)
        await wire.send(request_bytes("GET", "/livez"))
        assert await wire.read_until_closed() == b""
        await wire.close()
    assert server.connection_count == 0
    assert refused_connection_logs(caplog) == [
        "connection refused address=127.0.0.1 reason=no TLS handshake: the certificate is from a CA that is not "
        "trusted here: add it to tls_client_ca"
    ]


async def test_plain_http_on_a_tls_port_gets_a_tls_required_error(
    server: HttpServer, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(3):
        wire = await Wire.open(server.port)
        answer = await wire.call("GET", "/livez")
        assert (answer.status, answer.code, answer["Connection"]) == (400, "tls_required", "close")
        assert "https://" in answer.json()["detail"]
        await wire.close()
    assert len(refused_connection_logs(caplog)) == 1


@pytest.mark.parametrize("has_tls", [False])
async def test_tls_on_a_plain_http_port_fails_and_logs_a_hint(
    server: HttpServer, certificates: Certificates, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(3):
        with pytest.raises(ssl.SSLError, match="WRONG_VERSION_NUMBER"):
            await Wire.open(server.port, certificates.client_tls())
    await wait_until(lambda: server.connection_count == 0)
    assert refused_connection_logs(caplog) == [
        "connection refused address=127.0.0.1 reason=this port speaks plain HTTP, not TLS: the URL must begin with "
        "http://"
    ]


async def test_silent_clients_are_not_counted_and_are_closed_with_the_server(
    server: HttpServer, connect: Connect
) -> None:
    silent = [await Wire.open(server.port) for _ in range(5)]
    assert (await (await connect()).call("GET", "/livez")).status == 200
    assert server.connection_count == 1
    await server.close(drain_s=5)
    for wire in silent:
        with pytest.raises((ConnectionError, EOFError)):
            assert await wire.read_exactly(1)
        await wire.close()


async def test_a_replaced_certificate_is_served_only_to_new_connections(
    database: ObservedDatabase, registry: Registry, certificates: Certificates
) -> None:
    certificates.node("n2")
    tls = ClientTls(clients=certificates.server_tls("n1"))
    server = HttpServer(database, SMALL, registry, [].append, tls)
    await server.start("127.0.0.1", 0)
    old = await Wire.open(server.port, certificates.client_tls())
    tls.clients = certificates.server_tls("n2")
    new = await Wire.open(server.port, certificates.client_tls())
    assert (old.certificate_name, new.certificate_name) == ("n1", "n2")
    for wire in (old, new):
        assert (await wire.call("GET", "/livez")).status == 200
        await wire.close()
    await server.close(drain_s=5)
