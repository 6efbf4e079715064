"""Access control through the CLI: locking a cluster, logging in, and recovering from lost passwords."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from raftdoc import Client
from raftdoc.cli.main import main
from raftdoc.client.blocking import Watch
from raftdoc.client.errors import LoginRequired, Unreachable
from raftdoc.client.watch import Change
from raftdoc.testing import LocalCluster
from tests.auth.provider import AUDIENCE, Provider
from tests.cli.access.terminal import Terminal
from tests.support.forked import ForkedCluster

pytestmark = pytest.mark.processes
PASSWORD = "correct hörse"
NEEDS_LOGIN = 77


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """A one-node cluster that requires authentication. Its administrator is ada."""
    with ForkedCluster(nodes=1) as cluster:
        terminal = Terminal(tmp_path_factory.mktemp("home"), cluster.urls[0])
        assert terminal.run("shell", "-c", "create shop", "-c", 'put orders 1 {"qty": 3}').code == 0
        refused = terminal.run("user", "add", "ada")
        assert (refused.code, "add --role root" in refused.errors) == (1, True)
        added = terminal.run("user", "add", "ada", "--role", "root", typed=(PASSWORD, PASSWORD))
        assert added.code == 0, added.errors
        assert "locked now" in added.output
        assert "raftdoc login ada" in added.output
        yield cluster


@pytest.fixture
def terminal(cluster: LocalCluster, tmp_path: Path) -> Terminal:
    return Terminal(tmp_path, cluster.urls[0])


@pytest.fixture
def ada(terminal: Terminal) -> Terminal:
    assert terminal.run("login", typed=("ada", PASSWORD)).code == 0
    return terminal


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(
    "command",
    [
        ["status"],
        ["cluster", "status"],
        ["cluster", "add", "n1"],
        ["shell", "-c", "dbs"],
        ["shell"],
        ["bench", "--seconds", "1"],
        ["bench", "--workload", "neighbours", "--only", "distinct"],
        ["watch", "shop"],
        ["export", "shop", "orders", "orders.csv"],
        ["import", "shop", "orders", "new.ndjson"],
        ["user", "list"],
    ],
    ids=" ".join,
)
@pytest.mark.extended
@pytest.mark.extended_cases(3)
def test_command_without_login_prints_one_line_hint(terminal: Terminal, command: list[str]) -> None:
    (terminal.home / "new.ndjson").write_text("{}")
    refused = terminal.run(*command)
    first = "raftdoc: this cluster is locked: run `raftdoc login`, or set RAFTDOC_TOKEN"
    assert refused.errors.splitlines()[:1] == [first]
    assert refused.code in {1, NEEDS_LOGIN}


@pytest.mark.extended
def test_commands_are_authenticated_from_login_until_logout(ada: Terminal) -> None:
    assert ada.logins_file.stat().st_mode & 0o777 == 0o600
    assert PASSWORD not in ada.logins_file.read_text()
    for command in (["status"], ["cluster", "status"], ["shell", "shop", "-c", "get orders 1"], ["user", "list"]):
        assert ada.run(*command).code == 0
    assert ada.run("bench", "--seconds", "1", "--connections", "2").code == 0
    assert ada.run("logout").code == 0
    assert not ada.logins_file.exists()
    assert ada.run("status").code == NEEDS_LOGIN


@pytest.mark.extended
def test_import_and_export_workers_use_the_stored_login(ada: Terminal) -> None:
    (ada.home / "new.ndjson").write_text('{"_id": "1"}\n{"_id": "2"}\n')
    assert ada.run("import", "shop", "new", "new.ndjson").output == "2 created\n"
    # With `given`, the command runs in a new interpreter. A forked one could not start the workers.
    exported = ada.run("export", "shop", "new", "new/", given="")
    assert (exported.code, exported.output[:11]) == (0, "2 documents"), exported.errors


@pytest.mark.extended
def test_another_user_can_resume_an_import_only_with_keep(cluster: LocalCluster, terminal: Terminal) -> None:
    path, command = terminal.home / "shifts.ndjson", ("import", "shop", "shifts", "shifts.ndjson")
    users = ("early", "late", "night")
    with Client(cluster.urls, user="ada", password=PASSWORD) as client:
        for user in users:
            client.create_user(user, roles=["owner@shop"])
        early, late, night = (client.create_token(user, user=user).token for user in users)
        path.write_text("{}\n" * 1001 + "{\n")
        assert "1000 created" in terminal.run(*command, token=early).errors
        refused = terminal.run(*command, token=late)
        assert "1000 were created earlier" in terminal.run(*command, "--keep", token=late).errors
        path.write_text("{}\n" * 1002)
        done = terminal.run(*command, "--keep", token=night)
        for user in users:
            client.drop_user(user)
        assert (done.code, client["shop"]["shifts"].count_documents({})) == (0, 1002), done.errors
    assert (refused.code, "another user" in refused.errors) == (2, True), refused.errors


@pytest.mark.extended
def test_import_drop_keeps_collection_if_user_lacks_write_permission(ada: Terminal) -> None:
    (ada.home / "kept.ndjson").write_text('{"_id": "1"}\n{"_id": "2"}\n')
    assert ada.run("import", "shop", "kept", "kept.ndjson").code == 0
    added = ada.run("user", "add", "planner", "--grant", "read,schema@shop", typed=(PASSWORD, PASSWORD))
    assert added.code == 0, added.errors
    refused = ada.run("import", "shop", "kept", "kept.ndjson", "--drop", "--user", "planner", typed=(PASSWORD,))
    assert (refused.code, "access_denied" in refused.errors) == (1, True), refused.errors
    assert ada.run("export", "shop", "kept", "after.ndjson").output[:11] == "2 documents"
    assert ada.run("user", "drop", "planner").code == 0


@pytest.mark.extended
@pytest.mark.parametrize("roles", [None, ["owner@shop"]], ids=["own-grant", "token-within-it"])
@pytest.mark.parametrize("verb", ["write", "read"])
def test_import_drop_keeps_collection_if_user_has_filtered_grant(
    cluster: LocalCluster, terminal: Terminal, roles: list[str] | None, verb: str
) -> None:
    (terminal.home / "some.ndjson").write_text('{"_id": "new"}\n')
    verbs = {"read": {}, "schema": {}, "write": {}, verb: {"filter": {"by": "$user.name"}}}
    with Client(cluster.urls, user="ada", password=PASSWORD) as client:
        docs = client["shop"]["some"]
        docs.put("old", {})
        client.create_user("clerk", grants=[{"database": "shop", "verbs": verbs}])
        token = client.create_token("clerk", user="clerk", roles=roles).token
        refused = terminal.run("import", "shop", "some", "some.ndjson", "--drop", token=token)
        client.drop_user("clerk")
        assert docs.find().to_list() == [{"_id": "old"}]
    assert (refused.code, "some was not dropped" in refused.errors) == (2, True), refused.errors


@pytest.mark.extended
def test_import_into_existing_collection_needs_schema_permission_only_on_its_marker(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def import_with_schema_grant(collection: str, *options: str) -> int:
        grant = {"database": "shop", "collection": collection, "verbs": ["schema"]}
        client.create_user("loader", roles=["write@shop"], grants=[grant])
        monkeypatch.setenv("RAFTDOC_TOKEN", client.create_token("loader", user="loader").token)
        code = main(["import", "shop", "loaded", str(tmp_path / "a.ndjson"), "--url", cluster.urls[0], *options])
        client.drop_user("loader")
        return code

    (tmp_path / "a.ndjson").write_text('{"_id": "new"}\n')
    with Client(cluster.urls, user="ada", password=PASSWORD) as client:
        client["shop"]["loaded"].put("old", {})
        assert import_with_schema_grant("loaded", "--drop") != 0
        assert import_with_schema_grant("other") != 0
        assert "loaded.importing-*" in capsys.readouterr().err
        assert import_with_schema_grant("loaded.importing-*") == 0
        assert client["shop"]["loaded"].count_documents({}) == 2


@pytest.mark.extended
def test_export_warns_if_user_has_filtered_read_grant(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with Client(cluster.urls, user="ada", password=PASSWORD) as client:
        client["shop"]["halved"].insert_many([{"n": 1}, {"n": 2}])
        client.create_role("half", [{"database": "shop", "verbs": {"read": {"filter": {"n": 1}}}}])
        client.create_user("viewer", roles=["read"])
        for of_user, of_token, count in [("half", "read", 1), ("read", "half", 1), ("read", "read", 2)]:
            client.change_user("viewer", roles=[of_user])
            token = client.create_token(of_user + of_token, user="viewer", roles=[of_token]).token
            monkeypatch.setenv("RAFTDOC_TOKEN", token)
            assert main(["export", "shop", "halved", str(tmp_path / "out.json"), "--url", cluster.urls[0]]) == 0
            output, errors = capsys.readouterr()
            assert output.startswith(f"{count} document")
            assert ("viewer may read only" in errors) == (count == 1)
        client.drop_user("viewer")
        client.drop_role("half")


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("is_narrowed", [True, False])
def test_recursive_file_commands_and_watch_snapshot_warn_of_filtered_read_grant(
    cluster: LocalCluster,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    is_narrowed: bool,
) -> None:
    def print_until_ready(changes: Watch[Any], show: Callable[[Change[Any]], str]) -> None:
        for change in changes:
            show(change)
            if change.operation == "ready":
                return

    monkeypatch.setattr("raftdoc.cli.watch.print_changes", print_until_ready)
    read = {"filter": {"filename": "d/a"}} if is_narrowed else {}
    grants: list[dict[str, Any]] = [
        {"database": "shop", "collection": "fs.files", "verbs": {"read": read}},
        {"database": "shop", "collection": "fs.chunks", "verbs": ["read"]},
        {"database": "shop", "collection": "fs.upkeep", "verbs": ["read"]},
        {"database": "shop", "verbs": ["write"]},
    ]
    with Client(cluster.urls, user="ada", password=PASSWORD) as client:
        for name in ("d/a", "d/b"):
            client["shop"].upload(name, b"ink")
        client.create_user("mover", grants=grants)
        monkeypatch.setenv("RAFTDOC_TOKEN", client.create_token("mover", user="mover").token)
        for command in (
            ["files", "get", "shop", "d", str(tmp_path), "-r"],
            ["watch", "shop", "fs.files", "--snapshot"],
            ["files", "rm", "shop", "d", "-r"],
        ):
            main([*command, "--url", cluster.urls[0]])
            assert ("mover may read only" in capsys.readouterr().err) == is_narrowed, command
        client.drop_user("mover")
        assert [info.name for info in client["shop"].files()] == (["d/b"] if is_narrowed else [])


@pytest.mark.parametrize("is_widened", [False, True])
def test_export_warns_if_grant_filter_applied_during_part_of_the_export(
    cluster: LocalCluster,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    is_widened: bool,
) -> None:
    def make_grants(*, has_filter: bool) -> list[dict[str, Any]]:
        return [{"database": "shop", "verbs": {"read": {"filter": {"qty": 3}} if has_filter else {}}}]

    with Client(cluster.urls, user="ada", password=PASSWORD) as client:
        client.create_user("changed", grants=make_grants(has_filter=is_widened))
        monkeypatch.setenv("RAFTDOC_TOKEN", client.create_token("changed", user="changed").token)
        later = make_grants(has_filter=not is_widened)
        monkeypatch.setattr(
            "raftdoc.tools.progress.Progress.show", lambda *_: client.change_user("changed", grants=later)
        )
        assert main(["export", "shop", "orders", str(tmp_path / "out.json"), "--url", cluster.urls[0]]) == 0
        client.drop_user("changed")
    assert capsys.readouterr().err.count("the filter of a grant") == 1


def test_export_warns_if_it_cannot_fetch_the_users_grants(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fail(_: Client) -> None:
        raise Unreachable("the node has stopped")

    with Client(cluster.urls, user="ada", password=PASSWORD) as client:
        monkeypatch.setenv("RAFTDOC_TOKEN", client.create_token("unasked", roles=["read"]).token)
        monkeypatch.setattr(Client, "whoami", fail)
        assert main(["export", "shop", "orders", str(tmp_path / "out.json"), "--url", cluster.urls[0]]) == 0
    assert "did not say whether a grant hides documents" in capsys.readouterr().err


@pytest.mark.extended
def test_user_option_prompts_for_the_password(terminal: Terminal) -> None:
    asked = terminal.run("status", "--user", "ada", typed=(PASSWORD,))
    assert (asked.code, asked.errors.strip()) == (0, "Password of ada:")
    wrong = terminal.run("status", "--user", "ada", typed=("wrong",))
    assert (wrong.code, "the user or the password is wrong" in wrong.errors) == (NEEDS_LOGIN, True)


@pytest.mark.extended
def test_credential_precedence_is_user_option_then_token_then_stored_login(ada: Terminal) -> None:
    by_token = ada.run("status", token="rdt_wrong")
    assert (by_token.code, "the token in RAFTDOC_TOKEN is not valid" in by_token.errors) == (NEEDS_LOGIN, True)
    assert ada.run("status", "--user", "ada", typed=(PASSWORD,), token="rdt_wrong").code == 0


@pytest.mark.extended
def test_token_create_prints_only_the_token_which_works_until_dropped(ada: Terminal) -> None:
    created = ada.run("token", "create", "ci", "--role", "read@shop", "--expires", "30d")
    token = created.output.strip()
    assert token not in created.errors
    assert ada.run("shell", "shop", "-c", "get orders 1", token=token).code == 0
    denied = ada.run("shell", "shop", "-c", "put orders 2 {}", token=token)
    assert (denied.code, "ada needs the right write in shop.orders" in denied.errors) == (1, True)
    assert "read@shop" in ada.run("token", "list").output
    assert ada.run("token", "drop", "ci").code == 0
    assert ada.run("token", "drop", "ci").code == 1
    assert ada.run("status", token=token).code == NEEDS_LOGIN


@pytest.mark.extended
@pytest.mark.parametrize(
    ("role", "lack"), [("monitor", "has no right in shop"), ("read@shop", "needs the right write in shop")]
)
def test_access_denied_message_names_the_token_if_its_roles_are_the_cause(ada: Terminal, role: str, lack: str) -> None:
    token = ada.run("token", "create", "narrow", "--role", role).output.strip()
    denied = ada.run("shell", "shop", "-c", "put orders 2 {}", token=token)
    assert ada.run("token", "drop", "narrow").code == 0
    assert f"this token of ada {lack}" in denied.errors
    assert "both its roles and its user" in denied.errors


@pytest.mark.extended
def test_messages_for_user_without_data_access_do_not_claim_that_no_data_exists(ada: Terminal) -> None:
    token = ada.run("token", "create", "watcher", "--role", "monitor").output.strip()
    schedule = ada.run("backup", "schedule", "shop", token=token)
    schedules = ada.run("backup", "schedule", token=token)
    indexes = ada.run("diagnostics", "indexes", token=token)
    used = ada.run("shell", "-c", "use shop", token=token)
    assert ada.run("token", "drop", "watcher").code == 0
    assert "there is no database shop that you may see" in used.errors
    assert "there is no database 'shop' that you may see" in schedule.errors
    assert "no database that you may see has a schedule" in schedules.errors
    assert "there are no indexes that you may see" in indexes.output


@pytest.mark.extended
def test_user_add_does_not_overwrite_user_created_during_password_prompt(
    ada: Terminal, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def type_slowly(*_: object) -> str:
        assert ada.run("user", "add", "eve", "--role", "read@first", "--no-password").code == 0
        return PASSWORD

    monkeypatch.setattr("raftdoc.cli.access.user.obtain_new_password", type_slowly)
    monkeypatch.setenv("RAFTDOC_TOKEN", ada.run("token", "create", "second").output.strip())
    assert main(["user", "add", "eve", "--role", "read@second", "--url", ada.url]) == 1
    assert "there is a user eve" in capsys.readouterr().err
    assert "read@first" in ada.run("user", "show", "eve").output


@pytest.mark.extended
def test_watch_exits_with_resume_hint_when_its_token_is_dropped(ada: Terminal) -> None:
    token = ada.run("token", "create", "feed").output.strip()
    with ada.start("watch", "shop", "--snapshot", token=token) as watch:
        assert watch.stdout is not None
        while b"what follows are changes" not in watch.stdout.readline():
            assert watch.poll() is None
        assert ada.run("token", "drop", "feed").code == 0
        _, errors = watch.communicate(timeout=60)
    assert watch.returncode == NEEDS_LOGIN
    assert b"the token in RAFTDOC_TOKEN is not valid, or has expired" in errors
    assert b"resume with --since=" in errors


@pytest.mark.extended
def test_non_admin_user_can_change_only_their_own_password(ada: Terminal, tmp_path: Path) -> None:
    added = ada.run("user", "add", "bob", "--role", "read@shop", "--generate")
    old = added.output.splitlines()[1].removeprefix("password: ")
    assert "bob   read@shop" in ada.run("user", "list").output
    bob = Terminal(tmp_path / "bob", ada.url)
    bob.home.mkdir()
    assert bob.run("login", "bob", "--password-stdin", given=old).code == 0
    denied = bob.run("user", "password", "ada")
    assert (denied.code, "admin" in denied.errors) == (NEEDS_LOGIN, True)
    assert bob.run("user", "password", "bob", typed=(old, "another one", "another one")).code == 0
    ended = bob.run("status")
    assert (ended.code, "the login of bob" in ended.errors) == (NEEDS_LOGIN, True)
    assert bob.run("login", "bob", typed=("another one",)).code == 0
    assert ada.run("user", "change", "bob", "--role", "monitor").code == 0
    assert bob.run("cluster", "status").code == 0
    assert ada.run("user", "drop", "bob").code == 0
    assert bob.run("status").code == NEEDS_LOGIN


@pytest.mark.extended
def test_help_documents_exit_code_for_missing_permission(ada: Terminal) -> None:
    token = ada.run("token", "create", "narrow", "--role", "read@other").output.strip()
    (ada.home / "a.txt").write_text("a")
    for command in ("files put shop a.txt", "files get shop b.txt", "user add eve --role read", "diagnostics health"):
        code = ada.run(*command.split(), token=token).code
        assert f"{code}: a login or a right is missing" in " ".join(ada.run(*command.split(), "--help").output.split())
    assert ada.run("token", "drop", "narrow").code == 0


@pytest.mark.extended
def test_copy_uses_separate_login_for_target_cluster(ada: Terminal) -> None:
    token = ada.run("token", "create", "copy").output.strip()
    copy = ("copy", "shop", "shop", "--to")
    with ForkedCluster(nodes=1) as other:
        (there,) = other.urls
        assert ada.run("user", "add", "eve", "--role", "root", "--url", there, typed=(PASSWORD, PASSWORD)).code == 0
        refused = ada.run(*copy, there, token=token)
        assert f"this cluster is locked: run `raftdoc login --url={there}`" in refused.errors
        assert ada.run("login", "eve", "--url", there, typed=(PASSWORD,)).code == 0
        copied = ada.run(*copy, there, token=token)
        assert copied.code == 0, copied.errors
        assert ada.run("shell", "shop", "-c", "get orders 1", "--url", there).code == 0


@pytest.mark.extended
def test_role_add_and_list_use_short_grant_syntax(ada: Terminal) -> None:
    assert ada.run("role", "add", "clerk", "--grant", "read,write@shop/orders*", "--grant", "monitor").code == 0
    assert "clerk    read,write@shop/orders* monitor" in ada.run("role", "list").output
    assert ada.run("role", "drop", "clerk").code == 0


def test_token_create_with_cluster_secret_requires_for_option(terminal: Terminal, cluster: LocalCluster) -> None:
    refused = terminal.run("token", "create", "ci", "--secret-file", str(cluster.secret_file))
    assert (refused.code != 0, "add --for USER" in refused.errors) == (True, True), refused.errors


@pytest.mark.extended
def test_cluster_secret_can_reset_a_lost_password(terminal: Terminal, cluster: LocalCluster) -> None:
    secret = cluster.secret_file
    changed = terminal.run("user", "password", "ada", "--secret-file", str(secret), typed=(PASSWORD, PASSWORD))
    assert changed.code == 0, changed.errors
    other = terminal.home / "secret"
    other.write_text("that of another cluster\n")
    refused = terminal.run("user", "list", "--secret-file", str(other))
    assert (refused.code, "is not that of this cluster" in refused.errors) == (NEEDS_LOGIN, True)


@pytest.mark.extended
def test_denied_restore_names_the_required_roles(cluster: LocalCluster, ada: Terminal) -> None:
    assert ada.run("backup", "create", "shop", "saved").code == 0
    restore = ("backup", "restore", "shop", "saved", "--as", "mine")
    with Client(cluster.urls, user="ada", password=PASSWORD) as client:
        refused = ada.run(*restore, token=client.create_token("less", roles=["owner@mine"]).token)
        assert "the roles owner@mine and owner@mine.restoring" in refused.errors
        done = ada.run(*restore, token=client.create_token("more", roles=["owner@mine", "owner@mine.restoring"]).token)
        assert done.code == 0, done.errors
        client.drop_database("mine")
        for name in ("less", "more"):
            client.drop_token(name)


def test_issuer_commands_admit_and_lock_out_the_users_of_a_provider(ada: Terminal, cluster: LocalCluster) -> None:
    provider, keys = Provider(), ada.home / "keys.json"
    keys.write_text(json.dumps(provider.jwks()))
    options = ["--issuer", provider.url, "--audience", AUDIENCE, "--role", "read@shop", "--jwks", str(keys)]
    added = ada.run("issuer", "add", "web", *options, "--requests-per-s", "none", "--user-requests-per-s", "70")
    assert (added.code, added.output) == (0, "created web\n")
    row = ada.run("issuer", "list").output.splitlines()[1]
    assert row.split() == ["web", provider.url, AUDIENCE, "read@shop", "1", "none", "70"]
    with Client(cluster.urls, token=provider.token()) as client:
        assert client.whoami()["user"] == "web:alice"
        assert [ada.run("issuer", "drop", "web").code for _ in range(2)] == [0, 1]
        with pytest.raises(LoginRequired):
            client.whoami()
