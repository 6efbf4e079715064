"""A verified client certificate authenticates a user, just as a password does."""

from __future__ import annotations

from pathlib import Path

from raftdoc.api.server import HttpServer, HttpSettings
from raftdoc.telemetry.metrics import Registry
from raftdoc.transport.client_listener import ClientTls
from tests.api.wire import Wire
from tests.database.world import InProcessCluster
from tests.support.certificates import Certificates

from .conftest import SendHttpRequest


async def test_a_client_certificate_authenticates_the_user_it_names(
    locked: SendHttpRequest, world: InProcessCluster, tmp_path: Path
) -> None:
    certificates = Certificates(tmp_path)
    certificates.node()
    for name in ("ada", "eve"):
        certificates.issue_client_cert(name)
    tls = ClientTls(clients=certificates.server_tls(takes_clients=True))
    server = HttpServer(world.database("n1"), HttpSettings(), Registry(), world.members["n1"].fatal.append, tls)
    await server.start("127.0.0.1", 0)
    told = []
    for name in ("ada", "eve", None):
        wire = await Wire.open(server.port, certificates.client_tls(name))
        answer = await wire.call("GET", "/v1/me")
        told.append((answer.status, answer.json().get("user")))
        await wire.close()
    await server.close(drain_s=1)
    assert told == [(200, "ada"), (401, None), (401, None)]
