"""A restore into a live database does not mix documents from before and after a migration."""

from __future__ import annotations

from uuid import uuid4

import pytest

import raftdoc
from raftdoc import Client, MigrationFailed
from raftdoc.cli.main import main
from raftdoc.tools.backup.restore_collections import _LiveDatabase
from raftdoc.tools.backup.restore_selection import SelectionRestore

pytestmark = [pytest.mark.one_node, pytest.mark.processes]

IN_CENTS = "def up(db):\n    db['c'].update_many({}, {'$mul': {'price': 100}})\n"
ACME, REPLACE = ("--filter", '{"tenant": "acme"}'), ("--collection", "c", "--replace")


@pytest.fixture
def folder(tmp_path):
    (folder := tmp_path / "migrations").mkdir()
    (folder / "0001_cents.py").write_text(IN_CENTS)
    return folder


@pytest.fixture
def run(raftdoc_cluster, tmp_path, capsys):
    """Return a function that runs an action of `backup`, and returns the exit code and the errors."""
    (place := tmp_path / "backups").mkdir()

    def run(action, database, *flags):
        code = main(["backup", action, database.name, str(place), *flags, "--url", raftdoc_cluster.urls[0]])
        return code, capsys.readouterr().err

    return run


@pytest.fixture
def shop(raftdoc_database, run):
    """A database with a backup from before any migration."""
    raftdoc_database["c"].insert_one({"_id": 1, "tenant": "acme", "price": 4})
    assert run("create", raftdoc_database)[0] == 0
    return raftdoc_database


def test_every_partial_restore_from_before_a_migration_stops_and_names_it(shop, run, folder):
    raftdoc.migrate(shop, folder)
    names, message = shop.list_collection_names(), f"0001_cents has run in {shop.name}, but not in the backup"
    for flags in (ACME, (*ACME, "--dry-run"), ("--only", "c/1"), REPLACE):
        code, errors = run("restore", shop, *flags)
        assert (code, message in errors) == (1, True), errors
    assert (shop["c"].get(1)["price"], shop.list_collection_names()) == (400, names)
    code, errors = run("restore", shop, "--collection", "c=before")
    assert (code, message in errors, shop["before"].get(1)["price"]) == (0, True, 4)
    assert run("restore", shop, "--collection", "c=before", "--replace")[0] == 1
    assert run("restore", shop, *ACME, "--ignore-migrations")[0] == 0
    assert shop["c"].get(1)["price"] == 4


def test_records_of_another_migration_tool_are_compared_by_id(shop, run):
    shop["_migrations"].put("add-prices", {"applied": True})
    assert "add-prices has run in" in run("restore", shop, *ACME)[1]
    assert run("create", shop)[0] == 0
    assert run("restore", shop, *ACME)[0] == 0


@pytest.mark.extended
def test_customer_is_restored_from_a_migrated_copy(raftdoc_cluster, shop, run, folder):
    with Client(raftdoc_cluster.urls) as client:
        copy = client[f"copy-{uuid4().hex}"]
        assert run("restore", shop, "--as", copy.name)[0] == 0
        raftdoc.migrate(copy, folder)
        assert run("create", copy)[0] == 0
        client.drop_database(copy.name)
    everything = "--as", shop.name, "--filter", '{"tenant": {"$ne": "globex"}}'
    assert "0001_cents has run in the backup, but not in" in run("restore", copy, *everything)[1]
    (folder / "0001_cents.py").rename(folder / "0002_cents.py")
    raftdoc.migrate(shop, folder)
    shop["c"].delete(1)
    assert run("restore", copy, *everything)[0] == 0
    assert shop["c"].get(1)["price"] == 400
    assert shop["_migrations"].distinct("_id") == ["0002_cents"]


@pytest.mark.extended
def test_unfinished_and_repeated_migrations_stop_a_restore_but_an_accepted_edit_does_not(shop, run, folder):
    raftdoc.migrate(shop, folder)
    assert run("create", shop)[0] == 0
    (folder / "0001_cents.py").write_text(source := f"# Prices are in cents.\n{IN_CENTS}")
    raftdoc.mark_migration(shop, folder, "0001_cents", "done")
    assert run("restore", shop, *ACME)[0] == 0
    (folder / "0002_again.py").write_text(f"{source}    1 / 0\n")
    with pytest.raises(MigrationFailed):
        raftdoc.migrate(shop, folder)
    assert f"0002_again is unfinished in {shop.name}" in run("restore", shop, *ACME)[1]
    (folder / "0002_again.py").write_text(IN_CENTS)
    raftdoc.migrate(shop, folder)
    assert "0002_again has run in" in run("restore", shop, *ACME)[1]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("flags", "writer", "method"), [(REPLACE, _LiveDatabase, "stage"), (ACME, SelectionRestore, "_restore_batch")]
)
def test_migration_that_runs_during_a_restore_is_reported(shop, run, folder, monkeypatch, flags, writer, method):
    write = getattr(writer, method)

    async def migrate_then_write(*arguments):
        raftdoc.migrate(shop, folder)
        return await write(*arguments)

    monkeypatch.setattr(writer, method, migrate_then_write)
    code, errors = run("restore", shop, *flags)
    assert (code, "0001_cents has run in" in errors) == (1, True)
