"""Backups in an object store, tested against a local S3 server."""

from __future__ import annotations

import select
import threading
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

from raftdoc.cli.main import main
from raftdoc.client.blocking import Database
from raftdoc.server.config import OBJECT_STORE_TIMEOUTS
from raftdoc.testing import LocalCluster
from raftdoc.tools.backup import stores
from raftdoc.tools.backup.contents import verify_chain
from raftdoc.tools.backup.manifest import ArchiveError
from tests.support.certificates import Certificates

from .archives import SmallArchive

pytest.importorskip("obstore", reason="needs obstore: pip install '.[test]'")
moto = pytest.importorskip("moto.server", reason="needs moto: pip install '.[test]'")

PLACE = "s3://bucket/backups"


def send_request(method: str, url: str, body: bytes | None = None) -> bytes:
    with urllib.request.urlopen(
        urllib.request.Request(url, body, {"Content-Type": "text/plain"}, method=method), timeout=60
    ) as answer:
        read: bytes = answer.read()
        return read


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    server: Any = moto.ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    host, port = server.get_host_and_port()
    url = f"http://{host}:{port}"
    send_request("PUT", f"{url}/bucket")
    for name, value in {
        "AWS_ENDPOINT_URL": url,
        "AWS_ALLOW_HTTP": "true",
        "AWS_REGION": "us-east-1",
        "AWS_ACCESS_KEY_ID": "somebody",
        "AWS_SECRET_ACCESS_KEY": "hidden",
    }.items():
        monkeypatch.setenv(name, value)
    yield url
    send_request("POST", f"{url}/moto-api/reset")
    server.stop()


@pytest.fixture
def archive(server: str) -> SmallArchive:
    return SmallArchive(stores.ObjectStore(PLACE))


def test_object_name_that_breaks_a_listing_is_reported_with_the_remedy(server: str) -> None:
    send_request("PUT", f"{server}/bucket/backups/Icon%0D", b"x")
    with pytest.raises(OSError, match=r'rename or delete .*"backups/Icon\\r"') as refused:
        stores.ObjectStore(PLACE).files("")
    assert str(refused.value).isprintable()


@pytest.mark.extended
def test_file_lost_by_the_store_is_detected(archive: SmallArchive) -> None:
    base = archive.add(0, 5)
    lost = archive.add(5, 7, base=base)
    (chain,), faults = archive.read_listing()[:2]
    assert (archive.restored_ids(), faults) == (list(range(1, 8)), [])
    archive.target.delete(f"shop/{lost.name}/{lost.files[0].name}")
    (shorter,), (fault,) = archive.read_listing()[:2]
    assert (shorter.until_ms, lost.name in fault) == (5, True)
    with pytest.raises(ArchiveError, match=f"{lost.name}/.* cannot be read: .* has no "):
        verify_chain(archive, chain)


class SlowUploadHandler(BaseHTTPRequestHandler):
    """Accept a file only after 10 s. A quick response could arrive before even the shortest timeout fires."""

    def do_PUT(self) -> None:
        has_left, _, _ = select.select([self.connection], [], [], 10)
        if not has_left:
            self.send_response(200)
            self.send_header("ETag", '"1"')
            self.end_headers()


def test_request_timeout_is_read_from_the_environment(server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stores, "RETRY_CONFIG", {"max_retries": 0})
    for name in ("AWS_TIMEOUT", "AWS_READ_TIMEOUT"):
        assert name in OBJECT_STORE_TIMEOUTS
        monkeypatch.setenv(name, "1ns")
        with HTTPServer(("127.0.0.1", 0), SlowUploadHandler) as late, monkeypatch.context() as patch:
            threading.Thread(target=late.serve_forever, args=(0.01,), daemon=True).start()
            patch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{late.server_port}")
            with pytest.raises(OSError, match="s3://bucket/backups"):
                stores.ObjectStore(PLACE).write("file", b"")
            late.shutdown()
        monkeypatch.setenv(name, OBJECT_STORE_TIMEOUTS[name])
        stores.ObjectStore(PLACE).write("file", b"")


def test_a_store_without_https_names_the_setting_that_it_needs(server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("AWS_ALLOW_HTTP")
    with pytest.raises(OSError, match="needs AWS_ALLOW_HTTP=true"):
        stores.ObjectStore(PLACE).files("")


def test_endpoint_that_is_not_a_url_raises_an_ordinary_os_error(server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The library panics, which would kill a schedule's process without any fault in its status."""
    monkeypatch.setenv("AWS_ENDPOINT_URL", server.removeprefix("http://"))
    with pytest.raises(OSError, match="an endpoint begins with https:// or http://"):
        stores.ObjectStore(PLACE).files("")


class RedirectingHandler(BaseHTTPRequestHandler):
    """Redirect every write, like a proxy that requires a login. HEAD returns the file's name as its status."""

    def do_PUT(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self._respond(303)

    def do_GET(self) -> None:
        self._respond(200)

    def do_HEAD(self) -> None:
        self._respond(int(self.path[-3:]))

    def _respond(self, status: int) -> None:
        self.send_response(status)
        for name, value in {"Location": "/200", "ETag": '"1"', "Content-Length": "0"}.items():
            self.send_header(name, value)
        self.end_headers()


@contextmanager
def store_served_by(
    handler: type[BaseHTTPRequestHandler], monkeypatch: pytest.MonkeyPatch
) -> Iterator[stores.ObjectStore]:
    with HTTPServer(("127.0.0.1", 0), handler) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{proxy.server_port}")
        monkeypatch.setenv("AWS_ALLOW_HTTP", "true")
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "somebody")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "hidden")
        try:
            yield stores.ObjectStore(PLACE)
        finally:
            proxy.shutdown()


@pytest.mark.parametrize(("status", "fails"), [("303", True), ("404", True), ("403", False)])
def test_a_write_fails_if_the_store_shows_that_it_lacks_the_file(
    status: str, fails: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = pytest.raises(OSError, match="has not stored") if fails else nullcontext()
    with store_served_by(RedirectingHandler, monkeypatch) as store, expected:
        store.write(status, b"data")


class LostCompletionHandler(BaseHTTPRequestHandler):
    """Accept a multipart upload, but lose the response to its completion. The upload id is then unknown."""

    lost = b""
    """The part of that response that reaches the client."""
    stored: bytes | None = None
    is_complete = False

    def do_PUT(self) -> None:
        self._respond(200, b"")

    def do_POST(self) -> None:
        if "uploadId" not in self.path:
            self._respond(200, b"<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>")
        elif self.is_complete:
            self.do_DELETE()
        else:
            LostCompletionHandler.is_complete = True
            self.rfile.read(int(self.headers["Content-Length"]))
            self.wfile.write(self.lost)

    def do_DELETE(self) -> None:
        self._respond(404, b"<Error><Code>NoSuchUpload</Code><Message>It is over.</Message></Error>")

    def do_GET(self) -> None:
        self._respond(404 if self.stored is None else 200, self.stored or b"")

    def _respond(self, status: int, body: bytes) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.wfile.write(b'HTTP/1.0 %d -\r\nETag: "1"\r\nContent-Length: %d\r\n\r\n%b' % (status, len(body), body))


@pytest.mark.usual_cases(3)
@pytest.mark.parametrize("lost", [b"", b"HTTP/1.0 200 OK\r\nContent-Length: 99\r\n\r\n "], ids=["all", "body"])
@pytest.mark.parametrize("letter", [b"a", b"b", None])
def test_multipart_upload_with_a_lost_response_succeeds_if_the_store_has_the_file(
    lost: bytes, letter: bytes | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    size = (5 << 20) + 1
    for name, value in {"lost": lost, "stored": letter and letter * size, "is_complete": False}.items():
        monkeypatch.setattr(LostCompletionHandler, name, value)
    expected = nullcontext() if letter == b"a" else pytest.raises(OSError, match=f"{PLACE}: ")
    with store_served_by(LostCompletionHandler, monkeypatch) as store, expected:
        store.write("file", b"a" * size)


class FixedPageHandler(BaseHTTPRequestHandler):
    """Return the same page for every read, and 404 for deletions."""

    page = b"<html><body>Log in</body></html>"

    def do_HEAD(self) -> None:
        self.send_response(200)
        self.send_header("Content-Length", str(len(self.page)))
        self.end_headers()

    def do_GET(self) -> None:
        self.do_HEAD()
        self.wfile.write(self.page)

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_error(404)


def test_login_page_is_not_mistaken_for_an_empty_destination(monkeypatch: pytest.MonkeyPatch) -> None:
    with (
        store_served_by(FixedPageHandler, monkeypatch) as store,
        pytest.raises(OSError, match="whether a proxy answers"),
    ):
        store.files("")


def test_a_deletion_that_gets_404_fails_if_the_file_is_still_there(monkeypatch: pytest.MonkeyPatch) -> None:
    file = b"<Key>backups/kept</Key><Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified>"
    monkeypatch.setattr(
        FixedPageHandler, "page", b"<ListBucketResult><Contents>%s</Contents></ListBucketResult>" % file
    )
    with store_served_by(FixedPageHandler, monkeypatch) as store:
        store.delete("gone")
        with pytest.raises(OSError, match="has not deleted kept"):
            store.delete("kept")


class ErrorPageHandler(FixedPageHandler):
    def send_response(self, code: int, message: str | None = None) -> None:
        super().send_response(502)


@pytest.mark.parametrize(
    ("page", "end"),
    [
        (b"<html>\r\n<body>down</body></html>", stores.PROXY),
        (b"<!DOCTYPE HTML><html><body>down</body></html>", stores.PROXY),
        (b"no upstream\r\n", "no upstream"),
        (b"<Error><Code>Down</Code><Message>Wait.\r\nId:1</Message></Error>", "Down: Wait."),
    ],
)
def test_an_error_page_becomes_one_line_without_markup(page: bytes, end: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stores, "RETRY_CONFIG", {"max_retries": 0})
    monkeypatch.setattr(ErrorPageHandler, "page", page)
    with (
        store_served_by(ErrorPageHandler, monkeypatch) as store,
        pytest.raises(OSError, match=r"502 Bad Gateway|Down") as refused,
    ):
        store.read("file")
    assert str(refused.value).endswith(end)
    assert "<" not in str(refused.value)


class MissingContainerHandler(BaseHTTPRequestHandler):
    """Respond as Azure does when the container is missing."""

    def do_PUT(self) -> None:
        body = b"<Error><Code>ContainerNotFound</Code><Message>There is none.\nRequestId:1\nTime:2</Message></Error>"
        self.send_response(404)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def azure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The address of an HTTPS store whose CA is trusted through SSL_CERT_FILE."""
    certificates = Certificates(tmp_path)
    certificates.node()
    with HTTPServer(("127.0.0.1", 0), MissingContainerHandler) as server:
        server.socket = certificates.server_tls().wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        address = f"127.0.0.1:{server.server_port}"
        monkeypatch.setattr(stores, "RETRY_CONFIG", {"max_retries": 0})
        monkeypatch.setenv("AZURE_STORAGE_ENDPOINT", f"https://{address}")
        monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "somebody")
        monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", "aGlkZGVu")
        monkeypatch.setenv("SSL_CERT_FILE", str(certificates.ca))
        yield address
        server.shutdown()


def test_azure_error_is_reported_in_one_line(azure: str) -> None:
    with pytest.raises(OSError, match=r"\Aaz://box: ContainerNotFound: There is none\.\Z"):
        stores.ObjectStore("az://box").write("file", b"")


def test_a_store_with_an_unknown_ca_names_the_setting_that_it_needs(
    azure: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(Certificates(tmp_path / "other", "another CA").ca))
    with pytest.raises(OSError, match=r"certificate .* \(UnknownIssuer\): .* SSL_CERT_FILE"):
        stores.ObjectStore("az://box").write("file", b"")


def test_azure_without_https_names_its_own_setting(azure: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AZURE_STORAGE_ENDPOINT", f"http://{azure}")
    monkeypatch.delenv("AZURE_ALLOW_HTTP", raising=False)
    with pytest.raises(OSError, match="needs AZURE_ALLOW_HTTP=true"):
        stores.ObjectStore("az://box").write("file", b"")


@pytest.mark.extended
@pytest.mark.processes
def test_database_round_trips_through_an_object_store(
    server: str, raftdoc_cluster: LocalCluster, raftdoc_database: Database, capsys: pytest.CaptureFixture[str]
) -> None:
    raftdoc_database["orders"].insert_many([{"_id": number} for number in range(100)])
    name, url = raftdoc_database.name, f"--url={raftdoc_cluster.urls[0]}"
    assert main(["backup", "create", url, name, PLACE]) == 0
    raftdoc_database["orders"].insert_one({"_id": "later"})
    assert main(["backup", "create", url, name, PLACE]) == 0
    assert main(["backup", "verify", PLACE]) == 0
    assert main(["backup", "restore", url, name, PLACE, "--as", f"{name}-copy"]) == 0
    assert f"{name}-copy: 101 documents" in capsys.readouterr().out
    assert main(["backup", "list", "s3://other/backups"]) == 2
    assert "NoSuchBucket" in capsys.readouterr().err
    send_request("POST", f"{server}/moto-api/reset-auth", b"0")
    assert main(["backup", "create", url, name, PLACE]) == 2
    refused = capsys.readouterr().err
    assert ("InvalidAccessKeyId" in refused, "hidden" in refused, refused.count("\n")) == (True, False, 1)
