"""The methods of a collection have the same results in a transaction as outside of one."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

import pytest

from raftdoc import (
    AsyncDatabase,
    AsyncTransaction,
    Database,
    DeleteOne,
    DuplicateKey,
    InsertOne,
    InvalidUse,
    ReplaceOne,
    UpdateMany,
    UpdateOne,
)
from raftdoc.client.transaction_reads import TransactionRead

pytestmark = [pytest.mark.one_node, pytest.mark.processes]

DOCUMENTS = [
    {"_id": "a", "n": 1, "name": "ink", "tags": ["x", "y"]},
    {"_id": UUID(int=1), "n": 2, "name": "pen", "tags": ["y"]},
    {"_id": datetime(2026, 3, 5, tzinfo=UTC), "n": 3, "name": "pad"},
]
CALLS: list[Callable[[Any], Any]] = [
    lambda c: c.insert_many(DOCUMENTS),
    lambda c: (c.exists("a"), c.exists("z"), c.get_many(["z", UUID(int=1), "a"])),
    lambda c: c.update_many({"name": re.compile("^p")}, {"$max": {"n": 3}}),
    lambda c: c.update_many({"tags": "y"}, {"$set": {"tags.$": "z"}}),
    lambda c: c.update_many({"tags": "z"}, {"$set": {"tags.$[t]": "w"}}, array_filters=[{"t": "x"}]),
    lambda c: c.update_many({"n": 99}, {"$inc": {"n": 1}}),
    lambda c: c.update_many({"_id": {"$eq": UUID(int=2)}, "n": 7}, {"$inc": {"n": 1}}, upsert=True),
    lambda c: c.update_many({"name": "nib"}, {"$setOnInsert": {"_id": "b"}}, upsert=True),
    lambda c: c.find_one_and_update({}, {"$inc": {"n": 1}}, sort={"n": -1}, projection=["n"]),
    lambda c: c.find_one_and_update({"_id": "c"}, {"$inc": {"n": 5}}, upsert=True, return_after=True),
    lambda c: c.find_one_and_update({"n": 99}, {"$inc": {"n": 1}}, return_after=True),
    lambda c: c.find_one_and_replace({"name": "pad"}, {"n": 4}, return_after=True),
    lambda c: c.find_one_and_replace({"n": 98}, {"_id": "d", "n": 6}, upsert=True),
    lambda c: c.find_one_and_delete({"n": {"$gt": 4}}, sort="n"),
    lambda c: c.delete_many({"name": "NIB"}, collation={"locale": "en", "strength": 2}),
    lambda c: (c.delete("d"), c.delete("d")),
    lambda c: c.find().to_list(),
    lambda c: c.delete_many({"n": {"$gt": 3}}),
]


def hide_dry_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Send them to a path that does not exist, as with a node of 0.6.0."""
    post = TransactionRead.post
    monkeypatch.setattr(
        TransactionRead, "post", lambda read, name, end, body: post(read, name, end.replace("dry", "no"), body)
    )


def test_pipeline_under_a_default_collation_is_rejected_without_dry_runs(
    raftdoc_database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    hide_dry_runs(monkeypatch)
    raftdoc_database.create_collection("c", {"collation": {"locale": "en", "strength": 2}}).insert_one(
        {"state": "PAID"}
    )
    mark = [{"$set": {"is_paid": {"$eq": ["$state", "paid"]}}}]
    with pytest.raises(InvalidUse, match=r"needs nodes of raftdoc 0\.7\.0"):
        raftdoc_database.transaction(lambda txn: txn["c"].update_many({}, mark))


@pytest.mark.parametrize(
    ("isolation", "has_dry_runs"), [("serializable", True), ("snapshot", True), ("serializable", False)]
)
def test_calls_return_and_store_the_same_as_outside_a_transaction(
    raftdoc_database: Database, isolation: Any, has_dry_runs: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_dry_runs:
        hide_dry_runs(monkeypatch)
    database = raftdoc_database.with_options(typed=True, timeout_s=120)
    expected = [call(database["outside"]) for call in CALLS]
    together = database.transaction(lambda txn: [call(txn["together"]) for call in CALLS], isolation=isolation)
    apart = [database.transaction(lambda txn, call=call: call(txn["apart"]), isolation=isolation) for call in CALLS]
    assert together == apart == expected
    stored = [database[name].find().to_list() for name in ("together", "apart")]
    assert stored == [database["outside"].find().to_list()] * 2


def test_upsert_creates_the_collection_and_generates_an_id(raftdoc_database: Database) -> None:
    done = raftdoc_database.transaction(lambda txn: txn["c"].update_many({"k": 1}, {"$inc": {"n": 1}}, upsert=True))
    assert raftdoc_database["c"].find().to_list() == [{"_id": done.upserted_id, "k": 1, "n": 1}]
    with pytest.raises(DuplicateKey):
        raftdoc_database.transaction(
            lambda txn: txn["c"].update_many({"_id": done.upserted_id, "k": 2}, {"$inc": {"n": 1}}, upsert=True)
        )


def test_write_by_filter_runs_again_if_another_document_starts_to_match(raftdoc_database: Database) -> None:
    raftdoc_database.keep_changes()
    raftdoc_database["c"].insert_one({"old": True})
    counts: list[int] = []

    def purge(txn: Any) -> None:
        counts.append(txn["c"].delete_many({"old": True}).deleted_count)
        if len(counts) == 1:
            raftdoc_database["c"].insert_one({"old": True})

    raftdoc_database.transaction(purge)
    assert (counts[-1], raftdoc_database["c"].count_documents()) == (2, 0)


@dataclass
class Item:
    id: UUID | str | None
    qty: int


def test_bulk_write_buffers_all_its_operations_or_none(raftdoc_database: Database) -> None:
    one, two = UUID(int=1), UUID(int=2)

    def write(txn: Any) -> None:
        items = txn.collection("items", Item)
        with pytest.raises(InvalidUse, match="use update_many"):
            items.bulk_write([InsertOne(Item("lost", 0)), UpdateMany({}, {"$inc": {"qty": 1}})])
        items.bulk_write([InsertOne(Item(one, 1)), InsertOne(Item(two, 2)), InsertOne(Item(None, 7))])
        items.bulk_write([ReplaceOne({"id": one}, Item(one, 4)), UpdateOne({"id": one}, {"$inc": {"qty": 1}})])
        items.bulk_write([DeleteOne({"id": two})])

    raftdoc_database.transaction(write)
    assert raftdoc_database["items"].distinct("qty") == [5, 7]


async def test_forgotten_await_of_a_write_fails_the_transaction(raftdoc_async_database: AsyncDatabase) -> None:
    calls: list[Any] = []

    async def forget(txn: AsyncTransaction) -> None:
        txn["c"].put("a", {})
        calls.append(txn["c"].delete_many({}))

    with pytest.raises(InvalidUse, match="delete_many reads before it writes, so it must be awaited"):
        await raftdoc_async_database.transaction(forget)
    calls[0].close()
    assert await raftdoc_async_database.list_collection_names() == []
