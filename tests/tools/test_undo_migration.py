"""The last migration can be undone with its indexes and schemas, also in a database without history."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from raftdoc import Database, UndoConflicts, list_migrations, mark_migration, migrate
from raftdoc.cli.main import main
from raftdoc.client import errors
from raftdoc.client.index_build import definition_of
from raftdoc.client.migrations import undo_data
from raftdoc.testing import LocalCluster
from raftdoc.tools.undo import migration
from raftdoc.tools.undo.migration import undo_migration
from tests.cli.dev_process import wait_until
from tests.tools.test_undo import Killed, read

pytestmark = pytest.mark.one_node
CENTS = """
def up(db):
    db["c"].set_schema(None)
    db["c"].drop_index("price")
    db["c"].delete("twin")
    db["c"].update_many({}, {"$mul": {"price": 100}})
    db["c"].update_many({}, {"$rename": {"price": "cents"}})
    db["c"].create_index("sku", unique=True)
    db["c"].set_schema({"required": ["cents"]})
    db["c"].set_options({"annotations": {"unit": "cent"}})
    db.create_collection("units", {"schema": {"required": ["factor"]}}).put("cent", {"factor": 100})
    db.create_collection("cheap", {"view_on": "c"})
"""
DOUBLE = "def up(db): db['c'].update_many({}, {'$mul': {'price': 2}})"


@pytest.fixture
def shop(raftdoc_database: Database) -> Database:
    products = raftdoc_database.create_collection("c", {"schema": {"required": ["price"]}})
    products.insert_many([{"_id": id, "sku": sku, "price": 4} for id, sku in (("ink", 1), ("twin", 1), ("pen", 2))])
    products.create_index("price", name="price")
    return raftdoc_database


def run(database: Database, folder: Path, name: str, source: str) -> None:
    (folder / f"{name}.py").write_text(source)
    assert migrate(database, folder) == [name]


def describe(database: Database) -> dict[str, Any]:
    return {
        info.name: (info.options, [*map(definition_of, database[info.name].indexes())], read(database, info.name))
        for info in database.collections()
        if info.name not in ("_migrations", "_migrations.steps", "_undo")
    }


@pytest.mark.parametrize("parts", [0, pytest.param(3, marks=pytest.mark.extended)])
def test_undo_restores_documents_and_definitions_however_often_it_is_killed(
    shop: Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, parts: int
) -> None:
    expected = describe(shop)
    if parts:
        shop.split(parts - 1)
        wait_until(lambda: len(shop.info().get("parts", ())) == parts - 1, "the split")
    run(shop, tmp_path, "1_cents", CENTS)
    if parts:
        shop.keep_changes("1h", old=False)
        shop.split(parts)
        wait_until(lambda: len(shop.info().get("parts", ())) == parts, "the split")
    shop["c"].patch("ink", {"stock": 9})
    expected["c"][2]["ink"]["stock"] = 9
    restore, killed_in = migration._restore, set[tuple[str, str]]()

    def restore_and_die(database: Database, part: migration.Restoration, seed: str) -> None:
        restore(database, part, seed)
        if (part.kind, part.collection) not in killed_in:
            killed_in.add((part.kind, part.collection))
            raise Killed

    monkeypatch.setattr(migration, "_restore", restore_and_die)
    while True:
        with suppress(Killed):
            undo_migration(shop)
            break
        with pytest.raises(errors.MigrationFailed, match="half undone"):
            migrate(shop, tmp_path)
    assert describe(shop) == expected
    assert [each.state for each in list_migrations(shop, tmp_path)] == ["due"]
    assert migrate(shop, tmp_path) == ["1_cents"]
    undo_migration(shop)
    assert describe(shop) == expected


def test_migrations_are_undone_one_by_one_and_only_in_their_last_run(shop: Database, tmp_path: Path) -> None:
    run(shop, tmp_path, "1_double", DOUBLE)
    mark_migration(shop, tmp_path, "1_double", "due")
    run(shop, tmp_path, "1_double", DOUBLE)
    with pytest.raises(errors.MigrationFailed):
        run(shop, tmp_path, "2_fails", DOUBLE + "; db['c'].create_index('sku'); 1 / 0")
    with pytest.raises(errors.InvalidUse, match="is now 2_fails"):
        undo_migration(shop, "1_double")
    for price in (16, 8):
        undo_migration(shop)
        assert (read(shop)["ink"]["price"], len(shop["c"].indexes())) == (price, 1)
    assert not shop["_migrations.steps"].count_documents({"number": {"$exists": True}})


def test_later_schema_is_a_conflict_and_a_used_collection_stays(shop: Database, tmp_path: Path) -> None:
    run(shop, tmp_path, "1_cents", CENTS)
    shop["c"].set_schema({"required": ["sku"]})
    shop["units"].put("mill", {"factor": 1000})
    with pytest.raises(UndoConflicts) as raised:
        undo_migration(shop)
    assert raised.value.conflicts == [("c", "schema", "the schema was changed again")]
    assert migrate(shop, tmp_path) == []
    undo_migration(shop, wins="later")
    found = describe(shop)
    assert (found["c"][0]["schema"], [*found["units"][2]]) == ({"required": ["sku"]}, ["mill"])


def test_migration_that_cannot_be_undone_is_rejected_before_any_write(shop: Database, tmp_path: Path) -> None:
    with pytest.raises(errors.InvalidUse, match="no migration has run"):
        undo_migration(shop)
    run(shop, tmp_path, "1_double", DOUBLE)
    shop.keep_changes(False)
    run(shop, tmp_path, "2_nothing", "def up(db): pass")
    undo_migration(shop)
    with pytest.raises(errors.InvalidUse, match="no longer retains"):
        undo_migration(shop)
    assert read(shop)["ink"]["price"] == 8
    run(shop, tmp_path, "2_nothing", "def up(db): db['d'].put('a', {}); db.drop_collection('c')")
    with pytest.raises(errors.InvalidUse, match="c was dropped or renamed"):
        undo_migration(shop)
    assert [*read(shop, "d")] == ["a"]


def test_others_writes_are_not_retained_and_conflict_by_their_values(shop: Database, tmp_path: Path) -> None:
    relabelled = "; db.with_options(label='mine').transaction(lambda each: each['c'].put('new', {'price': 1}))"
    run(shop, tmp_path, "1_double", DOUBLE + relabelled)
    shop["c"].patch("ink", {"price": 9})
    shop["c"].patch("pen", {"stock": 1})
    shop["c"].delete("twin")
    assert sorted(each.id for each in undo_migration(shop, wins="later").documents.conflicts) == ["ink", "twin"]
    assert read(shop) == {"ink": {"sku": 1, "price": 9}, "pen": {"sku": 2, "price": 4, "stock": 1}}


def test_index_that_was_created_after_a_failure_stays(shop: Database, tmp_path: Path) -> None:
    with pytest.raises(errors.MigrationFailed):
        run(shop, tmp_path, "1_fails", "def up(db): db['c'].create_index('sku'); 1 / 0")
    shop["c"].create_index("later", name="later")
    undo_migration(shop)
    assert sorted(each["name"] for each in shop["c"].indexes()) == ["later", "price"]


def test_migration_that_was_resumed_without_a_hold_is_not_half_undone(
    shop: Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def reject(_: object) -> None:
        return None

    with pytest.raises(errors.MigrationFailed):
        run(shop, tmp_path, "1_double", DOUBLE + "; 1 / 0")
    monkeypatch.setattr("raftdoc.client.migrations.runner.place_hold", reject)
    run(shop, tmp_path, "1_double", DOUBLE + "; db['c'].delete('ink')")
    with pytest.raises(errors.InvalidUse, match="cannot be undone"):
        undo_migration(shop)


def test_undo_resumes_after_it_has_dropped_a_collection_with_a_conflict(
    shop: Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run(shop, tmp_path, "1_new", "def up(db): d = db.create_collection('d'); d.put('a', {}); d.put('a', {'n': 1})")
    shop["d"].delete("a")
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):  # noqa: PT012
        patch.setattr(migration.Journal, "discard_steps", lambda _: 1 / 0)
        undo_migration(shop, wins="later")
    undo_migration(shop, wins="later")
    assert [*describe(shop)] == ["c"]


def test_migration_with_too_large_definitions_runs_without_an_undo(
    shop: Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(undo_data, "DEFINITIONS_BYTES_MAX", 10)
    run(shop, tmp_path, "1_cents", CENTS)
    with pytest.raises(errors.InvalidUse, match="cannot be undone"):
        undo_migration(shop)


def test_command_says_what_is_retained_and_undoes_only_when_told(
    raftdoc_cluster: LocalCluster,
    shop: Database,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "1_cents.py").write_text(CENTS)
    command = ["migrate", "--url", raftdoc_cluster.urls[0], shop.name, str(tmp_path)]
    assert [main([*command, *more]) for more in ([], ["--yes"], ["--undo"], ["--undo", "--dry-run"])] == [0, 2, 1, 0]
    assert "retains its old documents for a week" in capsys.readouterr().out
    assert "history" not in shop.info()["changes"]
    with pytest.raises(errors.Conflict, match="keeps no history"):
        shop["c"].history("ink")
    assert read(shop)["ink"]["cents"] == 400
    assert main([*command, "--undo", "--yes"]) == 0
    assert read(shop)["ink"] == {"sku": 1, "price": 4}
