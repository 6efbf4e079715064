"""The audit log records all required events, contains no secrets, and has no gaps."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from aiohttp import encode_basic_auth

from raftdoc.api.server import HttpServer, HttpSettings
from raftdoc.auth import audit
from raftdoc.errors import DiskFull
from raftdoc.telemetry.metrics import Registry
from tests.api.wire import Wire, WireResponse
from tests.database.world import InProcessCluster

from .conftest import PASSWORD

ADA = encode_basic_auth("ada", PASSWORD)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "audit.jsonl"


@pytest_asyncio.fixture
async def server(world: InProcessCluster, file: Path) -> AsyncIterator[HttpServer]:
    settings = HttpSettings(audit_file=file, audit=frozenset({"write"}))
    server = HttpServer(world.database("n1"), settings, Registry(), world.members["n1"].fatal.append)
    await server.start("127.0.0.1", 0)
    yield server
    await server.close(drain_s=1)


@pytest_asyncio.fixture
async def call(server: HttpServer) -> AsyncIterator[Callable[..., Any]]:
    wire = await Wire.open(server.port)

    async def call(method: str, path: str, body: Any = None, **headers: str) -> WireResponse:
        if body is not None:
            headers["Content_Type"] = "application/json"
        return await wire.call(method, path, None if body is None else json.dumps(body).encode(), **headers)

    yield call
    await wire.close()


async def test_changes_and_failed_logins_are_audited_without_secrets(
    call: Callable[..., Any], server: HttpServer, file: Path
) -> None:
    docs = "/v1/dbs/shop/collections/orders/docs/7"
    await call("PUT", "/v1/dbs/shop")
    await call("PUT", "/v1/users/ada", {"password": PASSWORD, "roles": ["root"]})
    token = (await call("PUT", "/v1/tokens/ci", {}, Authorization=ADA)).json()["token"]
    await call("PUT", docs, {"name": "ink"}, Authorization=f"Bearer {token}")
    await call("GET", docs, Authorization=ADA)
    await call("GET", docs, Authorization=encode_basic_auth("eve", "a guess of hers"))
    await call("GET", "/v1/cluster", Authorization=ADA)
    await call("POST", "/v1/login", Authorization=encode_basic_auth("ada", "a guess of hers"))
    await call("PUT", "/v1/users/bob", {"password": PASSWORD, "roles": ["read"]}, Authorization=ADA)
    bob = encode_basic_auth("bob", PASSWORD)
    await call("GET", "/v1/cluster", Authorization=bob)
    for _ in range(2):  # the second request uses the login cached on the connection
        await call("PUT", docs, {}, Authorization=bob)
    await server.close(drain_s=1)
    text = file.read_text(encoding="utf-8")
    noted = [
        (line["user"] or line.get("tried"), line["credential"], line["operation"], line["database"], line["status"])
        for line in map(json.loads, text.splitlines())
    ]
    assert noted == [
        (None, None, "create_database", "shop", 201),
        (None, None, "put_user", None, 201),
        ("ada", "password", "create_token", None, 201),
        ("ada", "token", "put_document", "shop", 201),
        (None, None, "get_document", "shop", 401),
        ("ada", None, "log_in", None, 401),
        ("ada", "password", "put_user", None, 201),
        ("bob", "password", "put_document", "shop", 403),
        ("bob", "password", "put_document", "shop", 403),
    ]
    assert not [secret for secret in (PASSWORD, token, "a guess of hers", "ink") if secret in text]


async def test_a_pipeline_is_audited_only_if_it_writes(
    call: Callable[..., Any], server: HttpServer, file: Path
) -> None:
    orders = "/v1/dbs/shop/collections/orders"
    await call("PUT", "/v1/dbs/shop")
    await call("PUT", f"{orders}/docs/7", {})
    for stages in ([], [{"$out": "copy"}], [{"$out": "no$name"}]):
        await call("POST", f"{orders}/aggregate", {"pipeline": stages})
    await server.close(drain_s=1)
    noted = [json.loads(line) for line in file.read_text(encoding="utf-8").splitlines()]
    assert [(line["operation"], line["status"]) for line in noted[2:]] == [("aggregate_documents", 200)]


@pytest.mark.parametrize("verbs", [frozenset(), frozenset({"write"})])
async def test_document_writes_are_audited_if_configured(
    world: InProcessCluster, file: Path, verbs: frozenset[str]
) -> None:
    settings = HttpSettings(audit_file=file, audit=verbs)
    server = HttpServer(world.database("n1"), settings, Registry(), world.members["n1"].fatal.append)
    await server.start("127.0.0.1", 0)
    wire = await Wire.open(server.port)
    write = b'{"collection":"orders","insert":{"_id":"%b"}}'
    for method, path, body, media in (
        ("PUT", "", b"{}", "json"),
        ("PUT", "/collections/orders/docs/1", b"{}", "json"),
        ("POST", "/txn", b'{"writes":[%b]}' % write % b"2", "json"),
        ("POST", "/batch", write % b"3", "x-ndjson"),
    ):
        answer = await wire.call(method, f"/v1/dbs/shop{path}", body, Content_Type=f"application/{media}")
        assert answer.status in (200, 201), answer.body
    sequence = b'{"writes":[{"method":"DELETE","path":"/v1/dbs/shop/collections/orders/docs/1"}]}'
    assert (await wire.call("POST", "/v1/sequence", sequence, Content_Type="application/json")).status == 200
    await wire.close()
    await server.close(drain_s=1)
    noted = [json.loads(line)["operation"] for line in file.read_text(encoding="utf-8").splitlines()]
    writes = ["put_document", "commit_transaction", "do_batch", "delete_document", "write_sequence"]
    assert noted == ["create_database", *(writes if verbs else [])]


async def test_cancelling_a_request_is_audited(call: Callable[..., Any], server: HttpServer, file: Path) -> None:
    assert (await call("DELETE", "/v1/diagnostics/requests/n1-1")).status == 404
    await server.close(drain_s=1)
    (line,) = map(json.loads, file.read_text(encoding="utf-8").splitlines())
    assert (line["operation"], line["status"]) == ("cancel_request", 404)


async def test_a_change_interrupted_by_shutdown_is_audited(
    world: InProcessCluster, call: Callable[..., Any], server: HttpServer, file: Path
) -> None:
    """The change may still have been applied."""
    await call("PUT", "/v1/dbs/shop")
    persister = world.processes[world.ids[0]].persister
    persister.is_stuck = True
    lost = asyncio.create_task(call("PUT", "/v1/dbs/bank"))
    await world.wait_until("the node works on it", lambda: server.dispatcher.waiting)
    await server.close(drain_s=0)
    with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
        await lost
    persister.resume_writes()
    lines = [json.loads(line) for line in file.read_text(encoding="utf-8").splitlines()]
    assert [(line["path"], line["status"]) for line in lines] == [("/v1/dbs/shop", 201), ("/v1/dbs/bank", None)]


async def test_a_full_disk_blocks_only_audited_operations(
    call: Callable[..., Any], file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_with_disk_full(_file: int, _text: bytes) -> int:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(audit.os, "write", fail_with_disk_full)
        assert (await call("PUT", "/v1/dbs/shop")).status == 201
        while (refused := await call("PUT", "/v1/dbs/bank")).status != 507:  # noqa: ASYNC110  # the disk is asked
            await asyncio.sleep(0)
        assert refused.code == "disk_full"
        assert (await call("GET", "/v1/dbs")).status == 200
    while (await call("PUT", "/v1/dbs/last")).status == 507:  # noqa: ASYNC110  # the disk is asked
        await asyncio.sleep(0)
    paths = [json.loads(line)["path"] for line in file.read_text(encoding="utf-8").splitlines()]
    assert paths[0] == "/v1/dbs/shop"


async def test_a_symlinked_audit_file_is_never_rotated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Containers write the audit log to /dev/stdout, which is a symlink."""
    monkeypatch.setattr(audit, "FILE_BYTES_MAX", 1)
    link = tmp_path / "stdout"
    link.symlink_to("log")
    file = audit.AuditLog(link, frozenset())
    for number in range(3):
        file.record(None, "", "", number=number)
    await file.close()
    assert (link.is_symlink(), sorted(path.name for path in tmp_path.iterdir())) == (True, ["log", "stdout"])
    assert len(link.read_text(encoding="utf-8").splitlines()) == 3


async def test_an_audit_file_that_was_moved_is_recreated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit, "FILE_BYTES_MAX", 1)
    path, moved = tmp_path / "audit.jsonl", tmp_path / "audit.jsonl-20261220"
    file = audit.AuditLog(path, frozenset())
    file.record(None, "", "", number=0)
    assert file._writing is not None
    await asyncio.wait([file._writing])
    path.rename(moved)
    file.record(None, "", "", number=1)
    await file.close()
    assert [json.loads(each.read_text(encoding="utf-8"))["number"] for each in (moved, path)] == [0, 1]


async def test_a_full_audit_file_is_rotated(
    call: Callable[..., Any], server: HttpServer, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "FILE_BYTES_MAX", 1)
    monkeypatch.setattr(audit, "FILES_KEPT", 2)
    for number in range(6):
        await call("PUT", f"/v1/dbs/d{number}")
    await server.close(drain_s=1)
    assert sorted(path.name for path in file.parent.iterdir()) == [f"{file.name}{end}" for end in ("", ".1", ".2")]


async def record_and_wait(file: audit.AuditLog, number: int) -> None:
    file.record(None, "", "", number=number)
    assert file._writing is not None
    await asyncio.wait([file._writing])


def read_logged_numbers(path: Path) -> list[int]:
    return [json.loads(line)["number"] for line in path.read_text(encoding="utf-8").splitlines()]


def raise_disk_full(*_arguments: object) -> int:
    raise OSError(28, "No space left on device")


@pytest.mark.parametrize("is_created", [False, True])
async def test_no_line_goes_to_a_file_that_logrotate_has_deleted(file: Path, *, is_created: bool) -> None:
    noted = audit.AuditLog(file, frozenset())
    await record_and_wait(noted, 0)
    file.unlink()
    if is_created:
        file.touch()
    await record_and_wait(noted, 1)
    await noted.close()
    assert read_logged_numbers(file) == [1]


@pytest.mark.parametrize("step", ["rename", "open"])
async def test_rotated_files_are_kept_while_a_new_file_cannot_be_created(
    file: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    monkeypatch.setattr(audit, "FILE_BYTES_MAX", 1)
    noted, replace = audit.AuditLog(file, frozenset()), Path.replace
    for number in range(5):
        await record_and_wait(noted, number)
    with monkeypatch.context() as patch:
        if step == "open":
            patch.setattr(audit, "_open_for_append", raise_disk_full)
        else:
            patch.setattr(Path, "replace", lambda old, new: raise_disk_full() if old == file else replace(old, new))
        for number in range(5, 20):
            await record_and_wait(noted, number)
    await record_and_wait(noted, 20)
    await noted.close()
    oldest_first = sorted(file.parent.iterdir(), reverse=True)
    assert [number for path in oldest_first for number in read_logged_numbers(path)] == list(range(21))


async def test_closing_the_audit_log_writes_lines_delayed_by_a_full_disk(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    noted = audit.AuditLog(file, frozenset())
    with monkeypatch.context() as patch:
        patch.setattr(audit.os, "write", raise_disk_full)
        await record_and_wait(noted, 0)
    await noted.close()
    assert read_logged_numbers(file) == [0]


async def test_pipelines_and_renames_are_audited_with_their_targets(
    call: Callable[..., Any], server: HttpServer, file: Path
) -> None:
    orders = "/v1/dbs/shop/collections/orders"
    for path in ("/v1/dbs/shop", "/v1/dbs/bank", f"{orders}/docs/7"):
        await call("PUT", path, {})
    await call("POST", f"{orders}/aggregate", {"pipeline": [{"$out": {"db": "bank", "coll": "accounts"}}]})
    await call("POST", f"{orders}/rename", {"to": "old"})
    await call("POST", "/v1/dbs/shop/rename", {"to": "store"})
    await server.close(drain_s=1)
    lines = map(json.loads, file.read_text(encoding="utf-8").splitlines()[-3:])
    assert [line.get("to") for line in lines] == ["bank.accounts", "shop.old", "store"]


async def test_throttled_logins_are_audited(call: Callable[..., Any], server: HttpServer, file: Path) -> None:
    await call("PUT", "/v1/users/ada", {"password": PASSWORD, "roles": ["root"]})
    statuses: list[int] = []
    while 429 not in statuses:
        statuses.append((await call("GET", "/v1/dbs", Authorization=encode_basic_auth("ada", "a guess"))).status)
    await server.close(drain_s=1)
    _, *lines = map(json.loads, file.read_text(encoding="utf-8").splitlines())
    assert [(line["tried"], line["status"]) for line in lines] == [("ada", status) for status in statuses]


async def test_a_rejected_certificate_is_audited_as_a_failed_login(
    call: Callable[..., Any], server: HttpServer, file: Path
) -> None:
    await call("PUT", "/v1/users/ada", {"password": PASSWORD, "roles": ["root"]})
    assert (await call("GET", "/v1/dbs")).status == 401
    (connection,) = server._listener.connections
    connection.certificate_name = "eve"
    assert (await call("GET", "/v1/dbs")).status == 401
    await server.close(drain_s=1)
    _, *lines = map(json.loads, file.read_text(encoding="utf-8").splitlines())
    assert [(line["certificate"], line["status"]) for line in lines] == [("eve", 401)]


async def test_rejected_requests_do_not_exhaust_memory_while_the_disk_is_full(
    call: Callable[..., Any], server: HttpServer, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "BUFFERED_BYTES_MAX", 1000)
    with monkeypatch.context() as patch:
        patch.setattr(audit.os, "write", raise_disk_full)
        statuses = [(await call("PUT", f"/v1/dbs/d{number}")).status for number in range(30)]
    await server.close(drain_s=1)
    *lines, last = map(json.loads, file.read_text(encoding="utf-8").splitlines())
    assert len(lines) < 10
    assert [line["status"] for line in lines].count(201) == statuses.count(201)
    assert (last["operation"], last["count"]) == ("refusals_left_out", 30 - len(lines))


async def test_a_hung_disk_blocks_audited_operations(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit, "BUFFERED_BYTES_MAX", 1000)
    monkeypatch.setattr(audit, "LINES_PER_WRITE_MAX", 7)
    noted = audit.AuditLog(file, frozenset())
    # Nothing is awaited here, so no write completes.
    for number in range(30):
        noted.record(None, "", "", number=number)
    with pytest.raises(DiskFull):
        noted.check_writable()
    await noted.close()
    noted.check_writable()
    assert read_logged_numbers(file) == list(range(30))
