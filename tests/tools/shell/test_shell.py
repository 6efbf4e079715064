"""`raftdoc shell`: parsing and running lines. An error is reported and stops a script."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from prompt_toolkit.application import create_app_session
from prompt_toolkit.completion import CompleteEvent
from prompt_toolkit.document import Document
from prompt_toolkit.input import create_pipe_input
from prompt_toolkit.output import DummyOutput

from raftdoc.cli.main import main
from raftdoc.client.blocking import Client, Database
from raftdoc.client.errors import Conflict
from raftdoc.testing import LocalCluster
from raftdoc.tools.shell.literals import BadLine
from raftdoc.tools.shell.prompt import ShellCompleter, expected_word, history, run_interactive
from raftdoc.tools.shell.runner import run_all, run_command
from raftdoc.tools.shell.session import COMMANDS, COMPLETION_S_MAX, ShellSession, dbs, run_line
from raftdoc.tools.shell.words import Json, has_open_bracket, split_line
from tests.support.forked import ForkedCluster, run_forked

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
    max_leaves=8,
).filter(lambda value: isinstance(value, dict | list | str))


@given(VALUES, VALUES)
def test_words_and_json_values_are_parsed_as_written(one: object, other: object) -> None:
    line = f"put  orders {json.dumps(one)}\t{json.dumps(other)} 42 "
    assert split_line(line) == ["put", "orders", Json(one), Json(other), "42"]
    assert not has_open_bracket(line)


@pytest.mark.parametrize("line", ['put c 1 {"a": 1', 'find c {"a": [', "[1, 2"])
def test_a_line_continues_while_a_bracket_is_open(line: str) -> None:
    assert has_open_bracket(line)


def test_history_file_is_private_and_optional(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    for _ in range(2):
        history().append_string("count orders")
        (file,) = tmp_path.iterdir()
        assert file.stat().st_mode & 0o777 == 0o600
        file.chmod(0o644)  # the mode that earlier releases used
    monkeypatch.setenv("HOME", str(tmp_path / "nowhere"))
    history().append_string("count orders")


def test_a_history_that_cannot_be_written_stays_in_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    kept = history()
    (file,) = tmp_path.iterdir()
    file.unlink()
    file.mkdir()
    kept.append_string("count orders")
    assert kept.get_strings() == ["count orders"]


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize(
    ("pasted", "commands"),
    [
        ('# a 5" disk\ruse test\rput c 1 {\r"n": 1}\r', ["use", "put", "count"]),
        ("use test\r# a [ in a comment\rdbs", ["use", "dbs", "count"]),
        ("txn [1]\r# its checks\r  [2]\rdbs", ["txn", "dbs", "count"]),
        ("use {bad}\rdelete c 1", ["count"]),
        ("use test\rexit\rdelete c 1", ["use"]),
    ],
)
def test_pasted_lines_run_command_by_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pasted: str, commands: list[str]
) -> None:
    ran: list[str] = []
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr("raftdoc.tools.shell.runner.run_line", lambda _, parts: ran.append(parts[0]))
    session: Any = SimpleNamespace(at=None, database_name=None, client=SimpleNamespace(cluster=lambda: {"members": []}))
    with create_pipe_input() as keyboard, create_app_session(keyboard, DummyOutput()):
        keyboard.send_text(f"\x1b[200~{pasted}\x1b[201~\rcount c\rexit\r")
        keyboard.close()
        assert run_interactive(session) == 0
    assert ran == commands


@pytest.mark.parametrize(("typed", "lengths"), [("txn [1]\r[2]\r", [3]), ("txn [1]\r\r", [2]), ("txn [1]\r\x03", [])])
def test_typed_transaction_waits_for_its_checks_or_an_empty_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, typed: str, lengths: list[int]
) -> None:
    ran: list[int] = []
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr("raftdoc.tools.shell.runner.run_line", lambda _, parts: ran.append(len(parts)))
    session: Any = SimpleNamespace(at=None, database_name=None, client=SimpleNamespace(cluster=lambda: {"members": []}))
    with create_pipe_input() as keyboard, create_app_session(keyboard, DummyOutput()):
        keyboard.send_text(f"{typed}exit\r")
        keyboard.close()
        assert run_interactive(session) == 0
    assert ran == lengths


@pytest.mark.parametrize(
    ("script", "commands"),
    [
        ("txn [\n1]\n\n# its checks\n  [\n2]\ndbs", ["txn [1] [2]", "dbs"]),
        ("txn [1]\ntxn [2]", ["txn [1]", "txn [2]"]),
        ("txn [1]\nexit\ndbs", ["txn [1]"]),
        ("txn [1]\n[2", []),
    ],
)
def test_a_script_commits_no_transaction_without_the_checks_on_its_next_line(
    monkeypatch: pytest.MonkeyPatch, script: str, commands: list[str]
) -> None:
    ran: list[object] = []
    session: Any = None
    monkeypatch.setattr("raftdoc.tools.shell.runner.run_line", lambda _, parts: ran.append(parts))
    run_all(session, script.split("\n"))
    assert ran == [split_line(command) for command in commands]


@pytest.mark.parametrize("command", ["insert c {}", "txn [1] []", "txn [1]\n[2]"])
def test_non_transaction_commands_of_a_script_run_without_reading_ahead(
    monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    def script() -> Iterator[str]:
        yield from command.split("\n")
        assert ran == [split_line(command)]

    ran: list[object] = []
    session: Any = None
    monkeypatch.setattr("raftdoc.tools.shell.runner.run_line", lambda _, parts: ran.append(parts))
    assert run_all(session, script()) == 0


@pytest.mark.parametrize(
    ("options", "commands"),
    [
        (['count c\n  {"n": 1}'], ['count c {"n": 1}']),
        (["\nupdate c\n  {}\n  # why\n  [\n1]\n  upsert\ndbs\n"], ["update c {} [1] upsert", "dbs"]),
        (["insert c [", "1]\ndbs"], ["insert c [1]", "dbs"]),
        (["txn [1]", "[2]"], ["txn [1] [2]"]),
        (["drop", "c"], ["drop", "c"]),
    ],
)
def test_command_option_may_continue_its_arguments_on_further_lines(
    monkeypatch: pytest.MonkeyPatch, options: list[str], commands: list[str]
) -> None:
    ran: list[object] = []
    monkeypatch.setattr("raftdoc.tools.shell.runner.run_line", lambda _, parts: ran.append(parts))
    assert main(["shell", *(f"--command={option}" for option in options)]) == 0
    assert ran == [split_line(command) for command in commands]


@pytest.mark.extended
@pytest.mark.parametrize("fault", [BadLine, KeyboardInterrupt])
def test_a_paste_says_at_which_command_it_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], fault: type[BaseException]
) -> None:
    def run(_: object, parts: list[str]) -> None:
        if parts[2] == "b":
            raise fault

    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr("raftdoc.tools.shell.runner.run_line", run)
    session: Any = SimpleNamespace(at=None, database_name=None, client=SimpleNamespace(cluster=lambda: {"members": []}))
    with create_pipe_input() as keyboard, create_app_session(keyboard, DummyOutput()):
        keyboard.send_text("\x1b[200~delete c a\rdelete c b\r// next\rdelete c c\x1b[201~\rexit\r")
        keyboard.close()
        assert run_interactive(session) == 0
    assert "stopped at command 2 of 3, and ran none after it: delete c b // next\n" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("line", "is_rejected"),
    [
        ("delete c 7;", True),
        ("distinct c n;", True),
        ("delete c state=paid", True),
        ("delete c YWI=", False),
        ("put c '7' {}", False),
        ('delete c "7;"', False),
        ("get c o'neil", False),
    ],
)
def test_shell_rejects_syntax_of_other_shells_instead_of_reading_it_as_a_string(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], line: str, is_rejected: bool
) -> None:
    session: Any = None
    monkeypatch.setattr("raftdoc.tools.shell.runner.run_line", lambda *_: "no such document")
    assert run_command(session, line) != is_rejected
    assert ("If you mean the string" in capsys.readouterr().err) == is_rejected


def test_brackets_inside_a_string_do_not_continue_the_line() -> None:
    assert not has_open_bracket(r'put c 1 {"a": "{[\"{"}')


@pytest.mark.parametrize("line", ["{a: b}", '{"a" 1}', '{"a": 1}{"b": 2}', '"open'])
def test_invalid_json_is_reported_with_its_column(line: str) -> None:
    with pytest.raises(BadLine, match="column"):
        split_line(line)


def test_every_command_says_how_it_is_used() -> None:
    assert all(command.usage.split()[0] == name and command.help for name, command in COMMANDS.items())


def test_a_comment_is_no_command() -> None:
    assert split_line("  # count orders") == []
    assert not has_open_bracket("# insert orders {")
    assert split_line("get orders #1") == ["get", "orders", "#1"]


@pytest.mark.extended
def test_a_comment_ends_with_its_line() -> None:
    done = run_raftdoc("shell", "-c", "# insert orders {\nhelp count", "-c", "help drop")
    assert (done.returncode, done.stderr) == (0, "")
    assert [line.split()[0] for line in done.stdout.splitlines()[::2]] == ["count", "drop"]


@pytest.mark.extended
def test_string_broken_over_two_lines_is_rejected() -> None:
    done = run_raftdoc("shell", "-c", 'insert orders {"a": "x\ny"}')
    assert (done.returncode, "not valid JSON" in done.stderr) == (1, True)


@pytest.mark.extended
def test_shell_exits_with_141_if_its_output_is_closed_early() -> None:
    command = [sys.executable, "-m", "raftdoc", "shell", *["-c", "help"] * 20]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as shell:
        assert shell.stdout is not None
        shell.stdout.close()
        assert shell.wait(60) == 141


@pytest.mark.parametrize("line", ['drop-index orders {"qty": 1}', "help {}", "update orders {} {} []", "use [1]"])
def test_json_is_rejected_where_a_name_is_expected(line: str) -> None:
    session: Any = SimpleNamespace(at=None)
    with pytest.raises(BadLine, match="must be a name, not JSON; usage: "):
        run_line(session, split_line(line))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("commands", "code", "told"), [(b"\xef\xbb\xbfhelp count\r\n", 0, b""), (b"help caf\xe9\n", 2, b"not valid UTF-8")]
)
def test_commands_may_come_from_an_editor_on_windows(commands: bytes, code: int, told: bytes) -> None:
    done = subprocess.run([sys.executable, "-m", "raftdoc", "shell"], input=commands, capture_output=True, check=False)
    assert (done.returncode, told in done.stderr) == (code, True)


@pytest.mark.extended
def test_a_pause_in_the_input_is_not_its_end() -> None:
    """An earlier program may have left the pipe non-blocking, where a pause would look like the end of input."""
    source, sink = os.pipe()
    os.set_blocking(source, False)
    with open(source, "rb") as given, open(sink, "wb", buffering=0) as commands:
        commands.write(b"exit\n")
        subprocess.run([sys.executable, "-m", "raftdoc", "shell"], stdin=given, check=True, timeout=60)
        assert os.get_blocking(source)


def test_quoted_id_is_a_string_whatever_its_first_character() -> None:
    deleted: list[object] = []
    docs = SimpleNamespace(delete=deleted.append)
    session: Any = SimpleNamespace(at=None, collection=lambda name: docs)
    for line in ('delete orders "=7"', "delete orders =7", "delete orders 7"):
        run_line(session, split_line(line))
    assert deleted == ["=7", 7, "7"]


@pytest.mark.parametrize(
    ("line", "kind"),
    [
        ("", "COMMAND"),
        ("fi", "COMMAND"),
        ("find ", "COLLECTION"),
        ("find or", "COLLECTION"),
        ("find orders {} ", "SORT"),
        ("use ", "NAME"),
        ("help fi", "COMMAND"),
        ("status ", ""),
        ("nothing of the kind ", ""),
    ],
)
def test_completion_follows_the_usage_string_at_the_cursor(line: str, kind: str) -> None:
    assert expected_word(line) == kind


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("url", ["foo", "http://127.0.0.1:port", "ftp://127.0.0.1:1"])
def test_invalid_url_is_a_usage_error(url: str) -> None:
    done = run_raftdoc("shell", "--url", url, "-c", "dbs")
    assert done.returncode == 2
    assert "an address must be http://host:port" in done.stderr
    assert "Traceback" not in done.stderr


def run_raftdoc(*words: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "raftdoc", *words]
    return subprocess.run(command, capture_output=True, text=True, input="", timeout=60, check=False)


def run_shell(cluster: LocalCluster, *lines: str, text: str | None = None) -> subprocess.CompletedProcess[str]:
    flags = [part for line in lines for part in ("-c", line)]
    words = ["shell", "--url", cluster.urls[0], *flags]
    if text is None:
        return run_forked(*words)
    command = [sys.executable, "-m", "raftdoc", *words]
    return subprocess.run(command, capture_output=True, text=True, input=text, timeout=60, check=False)


@pytest.mark.extended
@pytest.mark.processes
def test_commands_run_against_a_cluster(raftdoc_cluster: LocalCluster) -> None:
    done = run_shell(
        raftdoc_cluster,
        "create shelled",
        'put orders 42 {"item": "ink"}',
        "put orders =7 {}",
        "get orders 42",
        "get orders =7",
        'update orders {"item": "ink"} {"$set": {"qty": 3}}',
        'index orders {"qty": 1}',
        "indexes orders",
        'index notes {"about": "text"}',
        'put notes 1 {"about": "two cafes"}',
        'search notes "cafe near station" 5',
        "vector-index notes v 2",
        'put notes 2 {"about": "east", "v": [1, 0]}',
        'put notes 3 {"about": "north", "v": [0, 1]}',
        "nearest notes v [0.1, 0.9] 1",
        "rename orders sold",
        "rename sold orders",
        "delete orders 43",
        "collections",
        "status",
        'update orders {"_id": "new"} {"$set": {"qty": 3}} upsert',
        'distinct orders qty {"qty": 3}',
        'delete orders {"qty": 3}',
        "drop-index orders qty_1",
        "drop orders",
        "drop orders",
        "drop-database shelled",
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert "created shelled" in done.stdout
    assert '"two cafes"' in done.stdout
    assert ('"north"' in done.stdout, '"east"' in done.stdout) == (True, False)
    assert "search indexes on" in done.stdout
    assert '"item": "ink"' in done.stdout
    assert '"_id": 7' in done.stdout
    assert "matched 1, modified 1" in done.stdout
    assert "qty_1" in done.stdout
    assert "sold is called orders now" in done.stdout
    assert "no such document" in done.stdout
    assert "orders" in done.stdout
    assert "(catalog)" in done.stdout
    assert done.stdout.splitlines()[-7:] == [
        'matched 0, modified 0, created the id "new"',
        "3",
        "deleted 2",
        "dropped qty_1",
        "dropped orders",
        "no such collection",
        "dropped shelled",
    ]


@pytest.mark.extended
@pytest.mark.processes
def test_txn_writes_to_several_collections_or_to_none(raftdoc_cluster: LocalCluster) -> None:
    writes = '[{"collection": "a", "insert": {"_id": "x"}}, {"collection": "b", "insert": {"_id": "x"}}]'
    absent = '[{"collection": "b", "id": "x", "absent": true}]'
    done = run_shell(raftdoc_cluster, "create moved", f"txn {writes} {absent}", "count b", f"txn {writes} {absent}")
    assert done.returncode == 1
    _, first, second, count = done.stdout.splitlines()
    assert [json.loads(line)["status"] for line in (first, second)] == [201, 201]
    assert count == "1"
    assert "document x of b exists" in done.stderr
    assert run_shell(raftdoc_cluster, "use moved", "txn {}").stderr.count("must be JSON arrays") == 1


@pytest.mark.extended
@pytest.mark.processes
def test_snapshot_consistency_can_be_selected_for_reads_across_shards(raftdoc_cluster: LocalCluster) -> None:
    items = '[{"_id": "a", "n": 1}, {"_id": "b", "n": 2}, {"_id": "c", "n": 3}]'
    total = 'aggregate c [{"$group": {"_id": null, "n": {"$sum": "$n"}}}]'
    done = run_shell(
        raftdoc_cluster, 'create wide {"parts": 3}', f"insert c {items}", "consistency snapshot", total, "get c a"
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert "each read sees a consistent snapshot from now on" in done.stdout
    assert '{"_id":null,"n":6}' in done.stdout


@pytest.mark.extended
@pytest.mark.processes
def test_lines_of_the_standard_input_run_in_order_until_one_fails(raftdoc_cluster: LocalCluster) -> None:
    text = 'create piped\nput c a {"x":\n 1}\nget c a\ninsert c [{"_id": "b"}, {"_id": "a"}]\nget c never\n'
    done = run_shell(raftdoc_cluster, text=text)
    assert done.returncode == 1
    assert '"x": 1' in done.stdout
    assert '1 of 2 documents were not created\nraftdoc:   "a": A document with this key exists\n' in done.stderr
    assert "no such document" not in done.stdout


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("collections", "no database is selected"),
        ("use nowhere", "there is no database nowhere"),
        ("fetch c a", "there is no command fetch"),
        ("show dbs", "in this shell, that is: dbs"),
        ("db.orders.find({qty: 3})", 'in this shell, that is: find orders {"qty": 3}'),
        ("help fetch", "there is no command fetch"),
        ("put c", "usage: put COLLECTION ID DOCUMENT"),
        ("create ..", "invalid_name"),
        ("consistency eventual", "linearizable or snapshot or stale, not eventual"),
    ],
)
def test_error_message_names_the_problem_and_the_next_step(raftdoc_cluster: LocalCluster, line: str, said: str) -> None:
    done = run_shell(raftdoc_cluster, line)
    assert done.returncode == 1
    assert said in done.stderr


def test_a_filter_that_names_a_field_twice_does_not_lose_a_condition() -> None:
    with pytest.raises(BadLine, match='the name "qty" stands twice'):
        split_line('delete orders {"qty": {"$gt": 2}, "qty": {"$lt": 5}}')


@pytest.mark.extended
@pytest.mark.parametrize(
    ("call", "is_rejected"),
    [("deleteOne({a: 1})", True), ("update({}, {$set: {a: 1}})", True), ("deleteMany({a: 1})", False)],
)
def test_hint_for_a_single_document_write_warns_that_the_equivalent_affects_all(
    call: str, *, is_rejected: bool
) -> None:
    done = run_raftdoc("shell", "-c", f"db.orders.{call}")
    assert (done.returncode, "ALL documents that match" in done.stderr) == (1, is_rejected)


def test_an_id_is_not_rounded_to_that_of_another_document() -> None:
    deleted: list[object] = []
    session: Any = SimpleNamespace(at=None, collection=lambda name: SimpleNamespace(delete=deleted.append))
    with pytest.raises(BadLine, match="not a valid id"):
        run_line(session, split_line(f"delete orders ={2**64 + 1}"))
    assert deleted == []


@pytest.mark.extended
@pytest.mark.processes
def test_create_reports_an_existing_database(raftdoc_cluster: LocalCluster) -> None:
    done = run_shell(
        raftdoc_cluster, "create again", "create again", "insert a {}", "find a {} {} 1", "drop-database again"
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.splitlines()[:2] == ["created again, and selected it", "again exists already; selected it"]


@pytest.mark.parametrize(
    ("line", "word"), [("use s", "shop"), ("drop-database s", "shop"), ("consistency st", "stale")]
)
def test_tab_offers_names_and_waits_only_briefly_for_them(line: str, word: str) -> None:
    views = {COMPLETION_S_MAX: SimpleNamespace(databases=lambda: [SimpleNamespace(name="shop", replicas=())])}
    client: Any = SimpleNamespace(with_options=lambda timeout_s: views[timeout_s])
    offers = ShellCompleter(ShellSession(client)).get_completions(Document(line), CompleteEvent())
    assert [offer.text for offer in offers] == [word]


@pytest.mark.parametrize(("outcome", "is_rejected"), [("unknown", True), ("applied", True), ("not_applied", False)])
def test_shell_warns_against_retrying_a_write_with_an_unknown_outcome(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], outcome: str, is_rejected: bool
) -> None:
    def fail(*_: object) -> str:
        raise Conflict("send the same request with the same key", outcome=outcome, idempotency_key="k")

    monkeypatch.setattr("raftdoc.tools.shell.runner.run_line", fail)
    session: Any = None
    assert not run_command(session, 'update stock {} {"$inc": {"n": 1}}')
    assert ("can write twice" in capsys.readouterr().err) == is_rejected


@pytest.mark.processes
def test_delete_from_is_sql_unless_a_collection_has_that_name(
    raftdoc_cluster: LocalCluster, raftdoc_database: Database
) -> None:
    with Client(raftdoc_cluster.urls) as client:
        session = ShellSession(client, raftdoc_database.name)
        with pytest.raises(BadLine, match="that is: delete COLLECTION FILTER"):
            run_line(session, split_line("delete from t"))
        raftdoc_database["from"].put("t", {})
        assert [run_line(session, split_line("delete from t")) for _ in range(2)] == ["deleted", "no such document"]


@pytest.mark.extended
@pytest.mark.processes
def test_indexes_command_shows_the_options_of_each_index(raftdoc_cluster: LocalCluster) -> None:
    with Client(raftdoc_cluster.urls) as client:
        client.create_database("ruled")
        client["ruled"]["users"].create_index({"mail": 1}, unique=True, partial={"active": True})
        client["ruled"]["users"].create_index({"seen": 1}, sparse=True, expire_after_s=0)
    lines = run_shell(raftdoc_cluster, "use ruled", "indexes users", "drop-database ruled").stdout.splitlines()
    assert lines[-3].endswith('unique, only for {"active":true}')
    assert lines[-2].endswith("expires after 0 s, sparse")


@pytest.mark.extended
@pytest.mark.processes
def test_the_replicas_of_a_database_include_those_of_its_shards() -> None:
    with ForkedCluster(nodes=3, settings={"replicas": "1"}) as cluster, Client(cluster.urls) as client:
        client.create_database("wide", {"parts": 3})
        assert set(dbs(ShellSession(client)).replace(",", "").split()[-3:]) == {"n1", "n2", "n3"}


def test_history_shows_a_label_as_one_line_of_text(raftdoc_cluster: LocalCluster, raftdoc_database: Any) -> None:
    raftdoc_database.keep_changes(history=True)
    raftdoc_database["c"].put("a", {"n": 1})
    raftdoc_database["c"].with_options(label="x\n\x1b[2J").put("a", {"m": 2})
    lines = run_shell(raftdoc_cluster, f"use {raftdoc_database.name}", "history c a 1").stdout.splitlines()
    assert lines[-3].endswith(r' replace label "x\n\u001b[2J"')
    assert lines[-2:] == ['  "n": 1 -> (missing)', '  "m": (missing) -> 2']
