"""A write with a model class never tightens a schema, so several versions of the class can run side by side."""

from __future__ import annotations

from dataclasses import dataclass, make_dataclass
from itertools import permutations
from typing import Any, Literal

import pytest

from raftdoc import AsyncClient, Client, Conflict, Database, InvalidRequest
from raftdoc.client.model_schemas import schema_of, widen_schema
from raftdoc.testing import LocalCluster

pytestmark = pytest.mark.one_node

OLD = make_dataclass("Note", [("title", str), ("state", Literal["open"])])
NEW = make_dataclass("Note", [("title", int), ("state", Literal["open", "done"]), ("owner", str)])


@dataclass
class Tag:
    name: str


def pydantic_versions() -> list[Any]:
    """Return one instance of each of several versions of a class."""
    from pydantic import Field, create_model

    old, new = create_model("Tag", name=(str, Field(max_length=1))), create_model("Tag", name=(str, ...), n=(int, ...))
    return [
        create_model("Note", tag=(old, ...), size=(int, Field(le=5)))(tag={"name": "a"}, size=1),
        create_model("Note", tag=(list[new], ...), size=(int, ...))(tag=[{"name": "long", "n": 1}], size=9),
        create_model("Note", tag=(new | None, None), owner=(str, ...))(tag={"name": "long", "n": 2}, owner="ada"),
    ]


@pytest.mark.extended
@pytest.mark.processes
def test_widened_schema_accepts_every_version_and_then_stays_the_same(raftdoc_database: Database) -> None:
    versions = [*pydantic_versions()[1:], NEW(1, "done", "ada")], pydantic_versions()
    for number, order in enumerate(each for notes in versions for each in permutations(notes)):
        for note in order:
            raftdoc_database.collection(f"c{number}", type(note)).insert_one(note)
        notes = raftdoc_database[f"c{number}"]
        notes.insert_many(order)
        (schema,) = [info.options["schema"] for info in raftdoc_database.collections() if info.name == notes.name]
        assert all(widen_schema(schema, schema_of(type(note))) == schema for note in order)


@pytest.mark.processes
def test_old_and_new_class_write_side_by_side_until_the_schema_is_set(
    raftdoc_cluster: LocalCluster, raftdoc_database: Database
) -> None:
    old, new = raftdoc_database.collection("notes", OLD), raftdoc_database.collection("notes", NEW)
    old.put("a", OLD("a", "open"))
    new.put("b", NEW(1, "done", "ada"))
    old.put("c", OLD("c", "open"))
    assert new.update_many({}, {"$set": {"state": "done"}}).matched_count == 3
    with pytest.raises(InvalidRequest, match="title"):
        raftdoc_database["notes"].update_one({}, {"$set": {"title": []}})
    new.set_schema(NEW)
    with Client(raftdoc_cluster.urls) as restarted, pytest.raises(InvalidRequest, match=r"owner|title"):
        restarted[raftdoc_database.name].collection("notes", OLD).put("d", OLD("d", "open"))


@pytest.mark.processes
def test_write_sets_a_schema_only_on_an_empty_collection(raftdoc_database: Database) -> None:
    raftdoc_database["used"].put("a", {})
    raftdoc_database["empty"].create_index("name")
    for name in ("used", "empty"):
        raftdoc_database.collection(name, Tag).put("b", Tag("b"))
    assert {info.name for info in raftdoc_database.collections() if "schema" in info.options} == {"empty"}


@pytest.mark.processes
def test_derived_schema_does_not_conflict_with_creating_the_collection_again(raftdoc_database: Database) -> None:
    for _ in range(2):
        raftdoc_database.create_collection("tags", {"cap_bytes": 100_000})
        raftdoc_database.collection("tags", Tag).insert_one(Tag("a"))
    with pytest.raises(Conflict):
        raftdoc_database.create_collection("tags", {"cap_bytes": 200_000})


@pytest.mark.processes
async def test_schema_is_checked_once_per_client_and_again_after_a_drop(
    raftdoc_cluster: LocalCluster, raftdoc_database: Database
) -> None:
    methods: list[str] = []

    class RecordingClient(AsyncClient):
        async def call(self, method: str, *args: Any, **details: Any) -> Any:
            methods.append(method)
            return await super().call(method, *args, **details)

    async with RecordingClient(raftdoc_cluster.urls) as client:
        for _ in range(2):
            methods.clear()
            for _ in range(3):
                await client[raftdoc_database.name].collection("tags", Tag).insert_one(Tag("a"))
            assert methods == ["GET", "PUT", "POST", "POST", "POST"]
            await client[raftdoc_database.name].drop_collection("tags")
