"""`raftdoc backup restore-users` restores everything that the cluster accepts, and reports the rest."""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import orjson
import pytest

from raftdoc.access.passwords import KEY_BYTES, SALT_BYTES_MAX, PasswordKeys, format_keys
from raftdoc.access.roles import ROLES_MAX
from raftdoc.api.server import HttpServer
from raftdoc.cli.connection import add_connection_options, build_client_options, resolve_urls
from raftdoc.client.client import AsyncClient
from raftdoc.client.errors import AccessDenied, NotFound, OutcomeUnknown, Refused, error_of_problem
from raftdoc.database.backups.options import DAY_MS
from raftdoc.document import encode_json
from raftdoc.ids import NodeId
from raftdoc.limits import GRANTS_BYTES_MAX, OPTIONS_BYTES_MAX
from raftdoc.server.backups.access_records import AccessRecordsEncoder
from raftdoc.tools.backup.access import store_access
from raftdoc.tools.backup.restore_users import restore_users
from raftdoc.tools.backup.target import Folder
from tests.client.scripted import Received, ScriptedServer, http_response, problem_response, run_servers
from tests.database.world import InProcessCluster

from .conftest import PASSWORD, SendHttpRequest


async def restore(arguments: argparse.Namespace, target: Folder) -> None:
    """Restore as the user that the command would choose."""
    await restore_users(
        lambda: AsyncClient(resolve_urls(arguments), build_client_options(arguments)), target, arguments.at, str(target)
    )


async def test_a_rejected_user_is_reported_and_the_other_users_are_restored(
    ask: SendHttpRequest,
    serve: Callable[[str], Awaitable[HttpServer]],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """The new cluster's administrator counts towards the user limit."""
    monkeypatch.setattr("raftdoc.statemachine.catalog.access_handlers.USERS_MAX", 2)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    await ask("PUT", "/v1/users/ada", {"password": PASSWORD, "roles": ["root"]})
    monkeypatch.setenv("RAFTDOC_TOKEN", (await ask("POST", "/v1/login", by="ada")).json()["session"])
    long = [{"database": "shop", "verbs": {"read": {"filter": {"a": "x" * OPTIONS_BYTES_MAX}}}}]
    users = [{"name": "long", "grants": long}, {"name": "bob"}, {"name": "late"}]
    tokens = [
        {"name": f"of-{user}", "user": user, "hash": digit * 64, "expires_ms": None}
        for user, digit in (("late", "1"), ("bob", "2"))
    ]
    target = Folder(tmp_path)
    store_access(target, {"roles": [], "users": users, "tokens": tokens, "schedules": []}, 5)
    parser = argparse.ArgumentParser()
    add_connection_options(parser)
    arguments = parser.parse_args(["--url", f"http://127.0.0.1:{(await serve('n1')).port}"])
    arguments.at = None
    with pytest.raises(Refused):
        await restore(arguments, target)
    assert [token["name"] for token in (await ask("GET", "/v1/tokens", by="ada")).json()["tokens"]] == ["of-bob"]
    out, err = capsys.readouterr()
    assert out.startswith("0 roles, 1 user, 1 token, 0 schedules")
    for what in ("user long", "user late", "token of-late"):
        assert f"the {what} is not restored" in err
    assert "to try again, use --at 1970-01-01T00:00:00.005Z" in err


@pytest.fixture
async def arguments(
    ask: SendHttpRequest, serve: Callable[[str], Awaitable[HttpServer]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> argparse.Namespace:
    """The command-line arguments of an administrator who has logged in."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    await ask("PUT", "/v1/users/ada", {"password": PASSWORD, "roles": ["root"]})
    monkeypatch.setenv("RAFTDOC_TOKEN", (await ask("POST", "/v1/login", by="ada")).json()["session"])
    parser = argparse.ArgumentParser()
    add_connection_options(parser)
    parser.set_defaults(at=None, place=str(tmp_path))
    return parser.parse_args(["--url", f"http://127.0.0.1:{(await serve('n1')).port}"])


async def test_an_unrestored_schedule_is_reported_with_the_backup_that_holds_it(
    arguments: argparse.Namespace, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The other schedules will soon write a newer backup that lacks this schedule."""
    problems = {"far": (400, "invalid_request"), "missing": (404, "database_not_found")}

    async def schedule_backup(client: AsyncClient, database: str, to: str, **periods: Any) -> None:
        if database in problems:
            status, code = problems[database]
            raise error_of_problem(status, {"code": code, "detail": "no", "outcome": "not_applied"})

    monkeypatch.setattr(AsyncClient, "schedule_backup", schedule_backup)
    schedules = [{"database": name, "to": "/backups"} for name in (*problems, "shop")]
    store_access(Folder(tmp_path), {"roles": [], "users": [], "tokens": [], "schedules": schedules}, 5)
    with pytest.raises(Refused):
        await restore(arguments, Folder(tmp_path))
    out, err = capsys.readouterr()
    assert out.startswith("0 roles, 0 users, 0 tokens, 1 schedule,")
    assert "the schedule of far is not restored: no\n" in err
    assert "no database missing: restore it, then run this again with --at 1970-01-01T00:00:00.005Z" in err


async def test_an_unknown_outcome_aborts_the_restore_and_the_error_names_the_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The retry has the same key, or the first request could arrive later and resurrect a deleted user."""

    async def respond(request: Received, writer: asyncio.StreamWriter) -> None:
        if request.path == "/v1/me":
            writer.write(http_response(200, b'{"user":"ada"}'))
        elif len(server.received) == 2:
            writer.close()
        else:
            writer.write(problem_response(409, "conflict", retryable=False))

    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    store_access(Folder(tmp_path), {"roles": [], "users": [{"name": "bob"}], "tokens": [], "schedules": []}, 5)
    parser, server = argparse.ArgumentParser(), ScriptedServer(respond)
    add_connection_options(parser)
    parser.set_defaults(at=None)
    async with run_servers(server) as urls:
        with pytest.raises(OutcomeUnknown):
            await restore(parser.parse_args(["--url", urls[0]]), Folder(tmp_path))
    _, first, *retries = server.received
    assert {(each.path, each.fields["idempotency-key"]) for each in retries} == {
        ("/v1/users/bob", first.fields["idempotency-key"])
    }
    assert "to try again, use --at 1970-01-01T00:00:00.005Z" in capsys.readouterr().err


@pytest.mark.parametrize("lost", [None, "u3"])
async def test_users_are_restored_in_batches_and_a_lost_response_lets_its_batch_finish(
    arguments: argparse.Namespace, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lost: str | None
) -> None:
    """Each change waits for all nodes, so restoring thousands of users one at a time would take an hour."""
    ended: list[str] = []
    ended_counts = set()

    async def put(client: AsyncClient, kind: str, record: dict[str, Any], refusals: list[Refused]) -> bool:
        ended_counts.add(len(ended))
        if record["name"] == lost:
            raise error_of_problem(504, {"code": "outcome_unknown", "detail": "lost", "outcome": "unknown"})
        for _ in range(100):
            await asyncio.sleep(0)
        ended.append(record["name"])
        return True

    monkeypatch.setattr("raftdoc.tools.backup.restore_users._put", put)
    users = [{"name": f"u{number}"} for number in range(500)]
    store_access(Folder(tmp_path), {"roles": [], "users": users, "tokens": [], "schedules": []}, 5)
    with pytest.raises(OutcomeUnknown) if lost else nullcontext():
        await restore(arguments, Folder(tmp_path))
    assert (len(set(ended)), len(ended_counts)) == ((31, 1) if lost else (500, 16))


async def test_a_restore_does_not_make_a_default_retention_explicit(
    arguments: argparse.Namespace, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    named = {}

    async def schedule_backup(client: AsyncClient, database: str, to: str, **periods: Any) -> dict[str, Any]:
        named[database] = periods.get("keep")
        return {"keep": periods.get("keep", "30d")}

    monkeypatch.setattr(AsyncClient, "schedule_backup", schedule_backup)
    schedules = [
        {"database": name, "to": "/backups", "keep_ms": days * DAY_MS, "spares_earlier": name != "named"}
        for name, days in (("named", 1), ("default", 30), ("moved", 365))
    ]
    store_access(Folder(tmp_path), {"roles": [], "users": [], "tokens": [], "schedules": schedules}, 5)
    await restore(arguments, Folder(tmp_path))
    assert named == {"named": "86400s", "default": None, "moved": None}
    (complaint,) = capsys.readouterr().err.splitlines()
    assert "moved keeps its backups for 30d, not 365d" in complaint


async def test_a_restore_does_not_shorten_the_retention_of_an_active_schedule(
    ask: SendHttpRequest, arguments: argparse.Namespace, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The administrator only wants a user back. With a shorter retention, the next
    verification would delete backups.
    """
    await ask("PUT", "/v1/dbs/shop", {}, by="ada")
    await ask("PUT", "/v1/dbs/shop/backup", {"to": "s3://a", "keep": "365d"}, by="ada")
    for days, expected in ((7, "365d"), (400, "400d")):
        schedules = [{"database": "shop", "to": "s3://a", "keep_ms": days * DAY_MS}]
        store_access(Folder(tmp_path), {"roles": [], "users": [], "tokens": [], "schedules": schedules}, 5)
        await restore(arguments, Folder(tmp_path))
        assert (await ask("GET", "/v1/dbs/shop/backup", by="ada")).json()["keep"] == expected
        assert (f"keeps its backups for 365d, not {days}d" in capsys.readouterr().err) == (days == 7)


async def test_a_point_in_time_restore_does_not_shorten_the_latest_retention(
    ask: SendHttpRequest, arguments: argparse.Namespace, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A new cluster has no schedule to take the retention from, and may already have written a backup without one."""
    await ask("PUT", "/v1/dbs/shop", {}, by="ada")
    for time_ms, days in enumerate(([7], [365], []), 5):
        schedules = [{"database": "shop", "to": "s3://a", "keep_ms": each * DAY_MS} for each in days]
        store_access(Folder(tmp_path), {"roles": [], "users": [], "tokens": [], "schedules": schedules}, time_ms)
    arguments.at = 5
    await restore(arguments, Folder(tmp_path))
    assert (await ask("GET", "/v1/dbs/shop/backup", by="ada")).json()["keep"] == "365d"
    assert "keeps its backups for 365d, not 7d" in capsys.readouterr().err


async def test_a_restore_warns_when_it_moves_a_schedule_to_an_earlier_destination(
    ask: SendHttpRequest, arguments: argparse.Namespace, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    await ask("PUT", "/v1/dbs/shop", {}, by="ada")
    await ask("PUT", "/v1/dbs/shop/backup", {"to": "s3://new"}, by="ada")
    schedules = [{"database": "shop", "to": "s3://old"}]
    store_access(Folder(tmp_path), {"roles": [], "users": [], "tokens": [], "schedules": schedules}, 5)
    await restore(arguments, Folder(tmp_path))
    assert "the backups of shop now go to s3://old, and no longer to s3://new" in capsys.readouterr().err


async def test_a_user_who_keeps_a_password_is_not_reported_as_having_none(
    ask: SendHttpRequest, arguments: argparse.Namespace, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    await ask("PUT", "/v1/users/bob", {"password": PASSWORD}, by="ada")
    users = [{"name": "bob"}, {"name": "eve"}]
    store_access(Folder(tmp_path), {"roles": [], "users": users, "tokens": [], "schedules": []}, 5)
    await restore(arguments, Folder(tmp_path))
    assert "1 user has no password" in capsys.readouterr().err


async def test_a_token_that_cannot_create_tokens_still_restores_the_schedules(
    ask: SendHttpRequest,
    arguments: argparse.Namespace,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    await ask("PUT", "/v1/dbs/shop", {}, by="ada")
    own = await ask("PUT", "/v1/tokens/own", {"roles": ["root"]}, by="ada")
    monkeypatch.setenv("RAFTDOC_TOKEN", own.json()["token"])
    tokens = [{"name": "web", "user": "ada", "hash": "1" * 64, "expires_ms": None}]
    schedules = [{"database": "shop", "to": "s3://a"}]
    store_access(Folder(tmp_path), {"roles": [], "users": [], "tokens": tokens, "schedules": schedules}, 5)
    with pytest.raises(AccessDenied):
        await restore(arguments, Folder(tmp_path))
    assert (await ask("GET", "/v1/dbs/shop/backup", by="ada")).json()["to"] == "s3://a"
    assert "the token web is not restored: the token own may do less" in capsys.readouterr().err


async def test_a_schedule_for_a_missing_database_is_reported_and_fails_the_command(
    arguments: argparse.Namespace, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Otherwise a database that is restored afterwards would have no backups, although a script has seen success."""

    async def schedule_backup(client: AsyncClient, database: str, to: str, **periods: Any) -> None:
        raise error_of_problem(404, {"code": "database_not_found", "detail": "no", "outcome": "not_applied"})

    monkeypatch.setattr(AsyncClient, "schedule_backup", schedule_backup)
    schedules = [{"database": "missing", "to": "/backups"}]
    store_access(Folder(tmp_path), {"roles": [], "users": [], "tokens": [], "schedules": schedules}, 5)
    with pytest.raises(NotFound):
        await restore(arguments, Folder(tmp_path))
    assert "there is no database missing" in capsys.readouterr().err


async def test_no_warning_for_a_passwordless_user_in_a_backup_with_passwords(
    arguments: argparse.Namespace, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    users = [{"name": "ada", "keys": "of the user who restores, so they are not sent"}, {"name": "robot"}]
    store_access(Folder(tmp_path), {"roles": [], "users": users, "tokens": [], "schedules": []}, 5)
    await restore(arguments, Folder(tmp_path))
    out, err = capsys.readouterr()
    assert out.startswith("0 roles, 1 user,")
    assert not err


def grants_of_length(byte_count: int) -> list[dict[str, Any]]:
    """Return grants whose encoding has `byte_count` bytes after the cluster adds the default collection."""
    filter_ = {"a": ""}
    grant: dict[str, Any] = {"database": "shop", "verbs": {"read": {"filter": filter_}}}
    filter_["a"] = "x" * (byte_count - len(encode_json([grant | {"collection": "*"}])))
    return [grant]


def keys_with_salt(byte_count: int) -> str:
    return format_keys(PasswordKeys(bytes(byte_count), 4096, bytes(KEY_BYTES), bytes(KEY_BYTES)))


async def test_the_largest_allowed_user_and_role_can_be_restored(
    ask: SendHttpRequest, arguments: argparse.Namespace, tmp_path: Path
) -> None:
    keys, roles = keys_with_salt(SALT_BYTES_MAX), [f"owner@{number:0120}" for number in range(ROLES_MAX)]
    await ask("PUT", "/v1/users/bob", {"keys": keys, "roles": roles}, by="ada")
    for method, path in ("PATCH", "/v1/users/bob"), ("PUT", "/v1/roles/clerk"):
        assert (await ask(method, path, {"grants": grants_of_length(GRANTS_BYTES_MAX)}, by="ada")).status < 300
    stored = (await ask("GET", "/v1/users/bob", by="ada")).json()["grants"]
    role = {"name": "copy", "grants": stored}
    user = role | {"keys": keys, "roles": roles}
    store_access(Folder(tmp_path), {"roles": [role], "users": [user], "tokens": [], "schedules": []}, 5)
    await restore(arguments, Folder(tmp_path))
    for path in "/v1/users/copy", "/v1/roles/copy":
        assert (await ask("GET", path, by="ada")).json()["grants"] == stored


@pytest.mark.usefixtures("arguments")
async def test_a_cluster_takes_no_record_that_could_not_come_back(ask: SendHttpRequest) -> None:
    for method, path in ("PUT", "/v1/users/bob"), ("PATCH", "/v1/users/ada"), ("PUT", "/v1/roles/clerk"):
        refused = await ask(method, path, {"grants": grants_of_length(GRANTS_BYTES_MAX + 1)}, by="ada")
        assert (refused.status, refused.json().get("limit")) == (413, GRANTS_BYTES_MAX)
    assert (await ask("PUT", "/v1/users/bob", {"keys": keys_with_salt(SALT_BYTES_MAX + 1)}, by="ada")).status == 400


async def test_a_restore_sets_inherited_roles_as_they_were(
    world: InProcessCluster, ask: SendHttpRequest, arguments: argparse.Namespace, tmp_path: Path
) -> None:
    async def set_roles(**inherited: list[str]) -> None:
        for name, roles in inherited.items():
            assert (await ask("PUT", f"/v1/roles/{name}", {"grants": [], "roles": roles}, by="ada")).status < 300

    await set_roles(a=[], b=[], c=[])
    await set_roles(a=["b"], b=["c", "read@shop"])
    before = (await ask("GET", "/v1/roles", by="ada")).json()
    encoded = AccessRecordsEncoder(has_keys=False).encode(world.database("n1").access._current_access_state(), {})
    store_access(Folder(tmp_path), orjson.loads(encoded), 5)
    await set_roles(a=[], b=["a"], c=["b", "root"])
    await restore(arguments, Folder(tmp_path))
    assert (await ask("GET", "/v1/roles", by="ada")).json() == before


async def test_a_role_with_a_field_path_is_reported_and_costs_only_its_own_users(
    arguments: argparse.Namespace, ask: SendHttpRequest, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Release 0.5.0 accepted such a role."""
    roles = [
        {"name": name, "grants": [{"database": "shop", "verbs": {"read": {"filter": {"by": {"$ne": value}}}}}]}
        for name, value in (("reviewer", "$author"), ("other", "$user.name"))
    ]
    users = [{"name": "eve", "roles": ["reviewer"]}, {"name": "bob", "roles": ["other"]}]
    store_access(Folder(tmp_path), {"roles": roles, "users": users, "tokens": [], "schedules": []}, 5)
    with pytest.raises(Refused):
        await restore(arguments, Folder(tmp_path))
    assert [user["name"] for user in (await ask("GET", "/v1/users", by="ada")).json()["users"]] == ["ada", "bob"]
    err = capsys.readouterr().err
    assert "the role reviewer is not restored" in err
    assert "the user eve is not restored" in err


@pytest.mark.parametrize("database", ["shop", "$external"])
async def test_the_database_of_a_user_is_backed_up_in_the_form_that_a_restore_sends(
    locked: SendHttpRequest, world: InProcessCluster, database: str
) -> None:
    assert (await locked("PUT", "/v1/users/app", {"database": database}, by="ada")).status == 201
    access = world.processes[NodeId("n1")].directory.catalog.access
    _, user = orjson.loads(AccessRecordsEncoder(has_keys=False).encode(access, {}))["users"]
    assert user.pop("name") == "app"
    assert (await locked("PUT", "/v1/users/copy", user, by="ada")).status == 201
    assert (await locked("GET", "/v1/users/copy", by="ada")).json()["database"] == database
