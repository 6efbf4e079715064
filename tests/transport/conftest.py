"""Every test of a transport runs on both event loops."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest
import uvloop

from raftdoc.ids import NodeId
from raftdoc.tls.contexts import client_context, server_context
from raftdoc.transport.encryption import PeerTls
from tests.support.certificates import Certificates, cert_path, key_path


@pytest.hookimpl(optionalhook=True)
def pytest_asyncio_loop_factories() -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    return {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}


class PeerCertificates(Certificates):
    """The certificates that nodes present to each other."""

    def tls(self, node: NodeId, *, named: str = "", is_required: bool = True, **validity: int) -> PeerTls:
        """Return the TLS settings of a node. If `named` is given, the certificate has that name instead."""
        pair = self.node(named or node, file=f"{node} as {named or node} {validity}", **validity)
        accepting = server_context(cert_path(pair), key_path(pair), self.ca, is_mutual=True)
        dialling = client_context(self.ca, cert_path(pair), key_path(pair), checks_host=False)
        return PeerTls(accepting, dialling, is_required)


@pytest.fixture(scope="session")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> PeerCertificates:
    return PeerCertificates(tmp_path_factory.mktemp("certificates"))
