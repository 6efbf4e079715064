"""Each test gets its own copy of what the migrations have created, and they run only once."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import orjson
import pytest

from raftdoc import AsyncDatabase, Client, Database, DuplicateKey, migrate
from raftdoc.client.index_build import definition_of
from raftdoc.client.migrations.lease import STEPS_COLLECTION
from raftdoc.testing import LocalCluster
from raftdoc.testing.template import DatabaseTemplate

pytestmark = pytest.mark.processes

SHOP = """
from pathlib import Path

def up(db):
    with Path(__file__).with_name("runs").open("a") as runs:
        runs.write("run\\n")
    db["users"].create_index("email", unique=True)
    db["users"].put("root", {"email": "root@example.com"})
"""
EVERYTHING = """
import datetime, decimal, uuid
from raftdoc import Long

def up(db):
    date = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
    values = [Long(1), 1, 1.0, 2**60, decimal.Decimal("1.10"), date, b"x", uuid.UUID(int=1)]
    db.with_options(typed=True)["values"].insert_many([{"z": 0, "value": each} for each in values])
    db["values"].set_schema({"required": ["newer"]})
    db.create_collection("queue", {"insertion_order": True}).insert_many([{"_id": id} for id in (3, 1, 2)])
    db.create_collection("log", {"cap_bytes": 10_000, "cap_documents": 5}).put(1, {})
    db.create_collection("readings", {"time_series": {"time_field": "at"}, "expire_after_s": 60})
    db.create_collection("all", {"view_on": "values", "pipeline": [{"$sort": {"z": 1, "_id": -1}}]})
    db.create_collection("empty")
    names = db.create_collection("names", {"collation": {"locale": "de", "strength": 2}})
    names.put("ada", {"b": "x"})
    names.create_index({"b": 1, "a": -1}, unique=True, partial={"a": {"$gt": 1}})
    names.create_index("exact", collation={"locale": "simple"})
    names.change_index(names.create_index("at", expire_after_s=60), hidden=True)
    db["texts"].create_index({"title": "text"})
    db["texts"].create_index({"place": "2dsphere"})
    db["texts"].create_search_index(["body"], synonyms={"words": "words"})
    db["texts"].create_vector_index("embedding", dimensions=3)
    db.keep_changes("2d", history=True)
    db.set_quota(bytes=10**9)
"""


@pytest.fixture(scope="module")
def raftdoc_migrations(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("migrations")
    (folder / "0001_shop.py").write_text(SHOP)
    return folder


@pytest.mark.parametrize("turn", range(2))
def test_each_test_gets_the_migrated_state_without_the_writes_of_others(
    raftdoc_migrated_database: Database, raftdoc_migrations: Path, turn: int
) -> None:
    users = raftdoc_migrated_database["users"]
    assert users.distinct("_id") == ["root"]
    users.put(turn, {"email": "ada@example.com"})
    with pytest.raises(DuplicateKey):
        users.put("other", {"email": "root@example.com"})
    assert migrate(raftdoc_migrated_database, raftdoc_migrations) == []
    assert (raftdoc_migrations / "runs").read_text() == "run\n"


async def test_async_fixture_is_migrated(raftdoc_async_migrated_database: AsyncDatabase) -> None:
    assert await raftdoc_async_migrated_database["users"].exists("root")


def describe(database: Database) -> bytes:
    """Return the contents as JSON, in which the types of numbers and the order of fields count."""
    info, exact = database.info(), database.with_options(exact=True)
    found: list[Any] = [
        len(info.get("parts", ())),
        info["quota"],
        *map(info["changes"].get, ["keep", "old", "history"]),
    ]
    for each in database.collections():
        indexes = [] if "view_on" in each.options else exact[each.name].indexes()
        found += [each.name, sorted(each.options.items()), exact[each.name].find().to_list()]
        found += [(index["state"], definition_of(index)) for index in indexes]
    return orjson.dumps(found, option=orjson.OPT_INDENT_2)


@pytest.mark.extended
@pytest.mark.parametrize("shard_count", [1, 2])
def test_copy_equals_the_migrated_database(raftdoc_node: LocalCluster, tmp_path: Path, shard_count: int) -> None:
    (tmp_path / "0001_everything.py").write_text(EVERYTHING)
    with Client(raftdoc_node.urls) as client:
        original = client.create_database(f"original-{shard_count}", {"parts": shard_count})
        migrate(original, tmp_path)
        copy = DatabaseTemplate(original).create_copy(client, f"copy-{shard_count}")
        original.drop_collection(STEPS_COLLECTION)
        assert describe(copy).decode() == describe(original).decode()
