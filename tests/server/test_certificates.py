"""A running node reloads its certificates. Unusable files are reported, and the old ones stay in use."""

from __future__ import annotations

import asyncio
import shutil
import signal
import ssl
import time
from pathlib import Path

import pytest

from raftdoc.errors import InvalidSettings
from raftdoc.server.certificates import CertificateManager
from raftdoc.server.config import SettingsLayer, parse_settings
from raftdoc.telemetry.metrics import Registry
from tests.support import certificates as made
from tests.support.certificates import cert_path, key_path

DAY_S = 24 * 3600
SETTINGS = {
    "tls_cert": "http.crt",
    "tls_key": "http.key",
    "tls_client_ca": "ca.crt",
    "peer_tls": "require",
    "peer_tls_cert": "peer.crt",
    "peer_tls_key": "peer.key",
    "peer_tls_ca": "ca.crt",
}


class CertificateFixture:
    """A node's certificate files, with a fake clock and a metrics registry."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.source = made.Certificates(directory / "source")
        self.registry = Registry()
        self.now_s = time.time()
        directory.joinpath("ca.crt").write_bytes(self.source.ca.read_bytes())
        for use in ("http", "peer"):
            self.install_certificate(use)

    def install_certificate(self, use: str, *, begins_in_days: int = 0, days: int = 365) -> None:
        pair = self.source.node("n1", begins_in_days=begins_in_days, days=days)
        shutil.copy(cert_path(pair), self.directory / f"{use}.crt")
        shutil.copy(key_path(pair), self.directory / f"{use}.key")

    def open(self) -> CertificateManager:
        files = {name: value if name == "peer_tls" else str(self.directory / value) for name, value in SETTINGS.items()}
        settings = parse_settings([SettingsLayer("the test", {"node": "n1", "cluster_id": "c", "data": "d", **files})])
        return CertificateManager(settings, self.registry, lambda: self.now_s)

    def value(self, sample: str) -> float:
        lines = self.registry.format_exposition().splitlines()
        return float(next(line.rpartition(" ")[2] for line in lines if line.startswith(f"{sample} ")))


@pytest.fixture
def place(tmp_path: Path) -> CertificateFixture:
    return CertificateFixture(tmp_path)


async def test_sighup_does_not_kill_a_node_without_certificates() -> None:
    CertificateManager(
        parse_settings([SettingsLayer("the test", {"node": "n1", "cluster_id": "c", "data": "d"})]), Registry()
    )
    assert signal.getsignal(signal.SIGHUP) is not signal.SIG_DFL


async def test_http_and_peer_certificates_are_reloaded_independently(place: CertificateFixture) -> None:
    certificates = place.open()
    clients, peers = certificates.http.clients, certificates.peers.dialling
    assert not certificates.reload_changed_files()
    assert certificates.http.clients is clients
    place.install_certificate("http")
    assert not certificates.reload_changed_files()
    assert certificates.http.clients is not clients
    assert certificates.peers.dialling is peers
    place.install_certificate("peer")
    assert certificates.reload_changed_files()
    assert certificates.peers.dialling is not peers
    assert not certificates.reload_changed_files()


async def test_changed_ca_file_is_reloaded(place: CertificateFixture) -> None:
    certificates = place.open()
    other = made.Certificates(place.directory / "other")
    (place.directory / "ca.crt").write_bytes(place.source.ca.read_bytes() + other.ca.read_bytes())
    assert certificates.reload_changed_files()
    assert certificates.http.clients is not None
    assert len(certificates.http.clients.get_ca_certs()) == 2


async def test_ca_bundle_may_contain_non_ascii_text_outside_its_certificates(place: CertificateFixture) -> None:
    """System bundles name their CAs in comments, and Windows editors start a file with a byte order mark."""
    certificates = place.open()
    other = made.Certificates(place.directory / "other")
    text = f"\ufeff{place.source.ca.read_text()}# Zürich\n{other.ca.read_text()}"
    (place.directory / "ca.crt").write_bytes(text.encode())
    assert certificates.reload_changed_files()
    assert certificates.http.clients is not None
    assert len(certificates.http.clients.get_ca_certs()) == 2


@pytest.mark.parametrize("form", ["DER", "UTF-16"])
async def test_ca_file_in_an_unsupported_encoding_does_not_stop_the_node(place: CertificateFixture, form: str) -> None:
    certificates, pem = place.open(), place.source.ca.read_text()
    (place.directory / "ca.crt").write_bytes(ssl.PEM_cert_to_DER_cert(pem) if form == "DER" else pem.encode(form))
    assert (certificates.reload_changed_files(), certificates.rejected_count) == (False, 2)


async def test_unusable_certificate_files_are_rejected_and_logged_once(
    place: CertificateFixture, caplog: pytest.LogCaptureFixture
) -> None:
    certificates = place.open()
    used = certificates.peers.dialling
    other = place.source.node("n1", file="other")
    for spoil, reason in (
        (lambda: shutil.copy(key_path(other), place.directory / "peer.key"), "must hold the key of the certificate"),
        (
            lambda: place.install_certificate("peer", begins_in_days=-20, days=10),
            "is not valid: it expired 10 days ago",
        ),
        (lambda: place.install_certificate("peer", begins_in_days=5), "is not valid: it becomes valid in 5 days"),
        (lambda: (place.directory / "peer.crt").write_text(""), "must hold"),
        ((place.directory / "peer.crt").unlink, "cannot be read: No such file"),
    ):
        caplog.clear()
        spoil()
        for _ in range(3):
            assert not certificates.reload_changed_files()
        (line,) = [line for line in caplog.messages if "the old ones stay" in line]
        assert reason in line
        assert certificates.peers.dialling is used
        assert place.value("raftdoc_certificate_files_refused") == 1
    place.install_certificate("peer")
    assert certificates.reload_changed_files()
    assert place.value("raftdoc_certificate_files_refused") == 0


async def test_not_yet_valid_certificate_is_loaded_once_it_becomes_valid(place: CertificateFixture) -> None:
    certificates = place.open()
    place.install_certificate("peer", begins_in_days=5)
    assert not certificates.reload_changed_files()
    place.now_s += 6 * DAY_S
    assert certificates.reload_changed_files()


async def test_node_starts_with_an_expired_certificate_warns_and_loads_a_new_one(
    place: CertificateFixture, caplog: pytest.LogCaptureFixture
) -> None:
    place.install_certificate("peer", begins_in_days=-20, days=10)
    certificates = place.open()
    assert any(
        line.startswith("a certificate must be replaced setting=peer_tls_cert") and "it expired 10 days ago" in line
        for line in caplog.messages
    )
    place.install_certificate("peer")
    assert certificates.reload_changed_files()


async def test_days_until_expiry_are_a_metric_and_trigger_a_warning_at_thirty(
    place: CertificateFixture, caplog: pytest.LogCaptureFixture
) -> None:
    certificates = place.open()
    left = 'raftdoc_certificate_days_left{setting="tls_cert"}'
    assert 364 < place.value(left) <= 365
    place.now_s += 334 * DAY_S
    certificates.reload_changed_files()
    assert caplog.messages == []
    place.now_s += 2 * DAY_S
    for _ in range(3):
        certificates.reload_changed_files()
    told = [line for line in caplog.messages if line.startswith("a certificate expires soon setting=tls_cert")]
    assert len(told) == 1
    assert 28 < place.value(left) <= 29


async def test_unreadable_certificate_files_prevent_startup(place: CertificateFixture) -> None:
    (place.directory / "http.key").unlink()
    with pytest.raises(InvalidSettings, match=r"http.key cannot be read"):
        place.open()


async def test_certificate_in_an_unusual_format_is_rejected_without_stopping_the_node(
    place: CertificateFixture,
) -> None:
    """This certificate has X.509 version 2. `tests/tls` shows that other unusual formats raise the same error."""
    certificates = place.open()
    file = place.directory / "http.crt"
    der = ssl.PEM_cert_to_DER_cert(file.read_text())
    file.write_text(ssl.DER_cert_to_PEM_cert(der.replace(bytes.fromhex("a003020102"), bytes.fromhex("a003020101"), 1)))
    assert not certificates.reload_changed_files()
    assert certificates.rejected_count == 1


async def test_key_file_deleted_during_a_reload_does_not_stop_the_node(
    place: CertificateFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A renewal may delete a file before it writes the new one."""

    def read_then_delete_key(path: Path, _setting: str) -> bytes:
        text = path.read_bytes()
        if path.name == "http.key":
            path.unlink()
        return text

    certificates = place.open()
    place.install_certificate("http")
    monkeypatch.setattr("raftdoc.tls.contexts.read_file", read_then_delete_key)
    assert not certificates.reload_changed_files()
    assert certificates.rejected_count == 1


async def test_sighup_renews_peer_links_immediately_even_if_the_files_were_already_reloaded(
    place: CertificateFixture,
) -> None:
    certificates = place.open()
    place.install_certificate("peer")
    assert certificates.reload_changed_files()
    renewals = asyncio.Queue[bool]()
    running = asyncio.create_task(certificates.run(renewals.put_nowait))
    signal.raise_signal(signal.SIGHUP)
    assert await renewals.get()
    running.cancel()
    await asyncio.wait([running])
