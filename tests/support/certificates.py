"""Certificates for tests: a directory with a CA and the certificates that it issues."""

from __future__ import annotations

import ssl
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from raftdoc.tls.authority import CertificateAuthority, CertificateKeyPair, create_authority
from raftdoc.tls.contexts import client_context, server_context

LOOPBACK: Final = ("127.0.0.1", "localhost")
DAY_S: Final = 24 * 3600


class Certificates:
    """A test CA, whose certificate is `ca.crt` in the directory.

    `node` and `issue_client_cert` write `NAME.crt` and `NAME.key`, and return the path without the suffix.
    """

    def __init__(self, directory: Path, name: str = "CA of a test") -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self.ca = directory / "ca.crt"
        pair = create_authority(name, now_s=time.time())
        self.ca.write_bytes(pair.certificate)
        self.authority = CertificateAuthority(pair)

    def node(
        self,
        node: str = "n1",
        *,
        file: str = "",
        hosts: Sequence[str] = LOOPBACK,
        begins_in_days: int = 0,
        days: int = 365,
    ) -> Path:
        now_s = time.time() + begins_in_days * DAY_S
        return self._write(file or node, self.authority.issue_for_node(node, hosts, now_s=now_s, days=days))

    def issue_client_cert(self, name: str) -> Path:
        return self._write(name, self.authority.issue_for_client(name, now_s=time.time()))

    def server_tls(self, file: str = "n1", *, takes_clients: bool = False) -> ssl.SSLContext:
        return server_context(
            cert_path(self.directory / file), key_path(self.directory / file), self.ca if takes_clients else None
        )

    def client_tls(self, file: str | None = None) -> ssl.SSLContext:
        path = self.directory / file if file else None
        return client_context(self.ca, path and cert_path(path), path and key_path(path))

    def _write(self, name: str, pair: CertificateKeyPair) -> Path:
        path = self.directory / name
        cert_path(path).write_bytes(pair.certificate)
        key_path(path).write_bytes(pair.key)
        return path


def cert_path(path: Path) -> Path:
    return path.with_name(path.name + ".crt")


def key_path(path: Path) -> Path:
    return path.with_name(path.name + ".key")
