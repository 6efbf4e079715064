"""An error for an unusable certificate or key file names the file and says what it must contain."""

from __future__ import annotations

from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)

from raftdoc.tls.contexts import UnusableTlsFile, client_context, server_context
from tests.support.certificates import Certificates, cert_path, key_path


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    certificates = Certificates(tmp_path_factory.mktemp("certificates"))
    for name in ("n1", "n2"):
        certificates.node(name)
    directory = certificates.directory
    locked = load_pem_private_key((directory / "n1.key").read_bytes(), None)
    (directory / "locked.key").write_bytes(
        locked.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"hunter2"))
    )
    (directory / "empty").touch()
    (directory / "cut.crt").write_bytes((directory / "n1.crt").read_bytes()[:200])
    return certificates


@pytest.mark.parametrize(
    ("certificate", "key_file", "ca", "told"),
    [
        ("none.crt", "n1.key", None, "none.crt cannot be read: No such file or directory"),
        ("n1.crt", "none.key", None, "none.key cannot be read: No such file or directory"),
        ("n1.key", "n1.key", None, "n1.key must hold a certificate as PEM"),
        ("cut.crt", "n1.key", None, "cut.crt and .*n1.key cannot be used"),
        ("n1.crt", "n1.crt", None, "n1.crt must hold a private key as PEM"),
        ("n1.crt", "n2.key", None, "n2.key must hold the key of the certificate in .*n1.crt, not another one"),
        ("n1.crt", "locked.key", None, "locked.key must hold a private key without a password"),
        ("n1.crt", "n1.key", "empty", "empty must hold the certificates of CAs as PEM"),
        ("n1.crt", "n1.key", "n1.key", "n1.key must hold the certificates of CAs as PEM"),
    ],
)
def test_error_for_an_unusable_file_names_the_file(
    certificates: Certificates, certificate: str, key_file: str, ca: str | None, told: str
) -> None:
    directory = certificates.directory
    with pytest.raises(UnusableTlsFile, match=told):
        server_context(directory / certificate, directory / key_file, ca and directory / ca)


def test_error_names_a_file_deleted_before_openssl_opens_it(
    certificates: Certificates, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some programs delete a certificate before they write the new one."""
    pair = certificates.directory / "n1"
    monkeypatch.setattr("raftdoc.tls.contexts.read_file", lambda path, _: pair.with_suffix(path.suffix).read_bytes())
    with pytest.raises(UnusableTlsFile, match=r"gone\.crt or .* cannot be read: No such file"):
        server_context(tmp_path / "gone.crt", key_path(pair))


def test_one_file_may_hold_certificate_and_key(certificates: Certificates, tmp_path: Path) -> None:
    pair = certificates.directory / "n1"
    both = tmp_path / "both.pem"
    both.write_bytes(cert_path(pair).read_bytes() + key_path(pair).read_bytes())
    assert server_context(both, both).cert_store_stats()["x509"] == 0
    assert client_context(certificates.ca, both).cert_store_stats()["x509_ca"] == 1
