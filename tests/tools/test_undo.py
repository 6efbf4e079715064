"""An undo reverts exactly the selected writes, however often it is interrupted."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import closing, suppress
from copy import deepcopy
from datetime import UTC, datetime, timedelta
from itertools import count
from random import Random
from typing import Any

import pytest

from raftdoc import Database, UndoConflicts, undo
from raftdoc.cli.main import main
from raftdoc.client import errors
from raftdoc.client.watch import Change
from raftdoc.testing import LocalCluster
from raftdoc.tools.undo import runner
from raftdoc.tools.undo.selection import SelectedWrites, Selection
from tests.cli.dev_process import wait_until

pytestmark = pytest.mark.one_node
Documents = dict[str, dict[str, Any]]


@pytest.fixture
def shop(raftdoc_database: Database) -> Database:
    raftdoc_database.keep_changes(history=True)
    return raftdoc_database


def read(database: Database, collection: str = "c") -> Documents:
    return {each.pop("_id"): each for each in database[collection].find()}


def commit(database: Database, documents: dict[str, dict[str, Any] | None]) -> None:
    lines = [
        {"delete": {"_id": id}} if each is None else {"replace": {"_id": id, "document": each, "upsert": True}}
        for id, each in documents.items()
    ]
    database.commit([{"collection": "c", **line} for line in lines])


class Killed(BaseException):
    """Ends an undo as a signal would."""


def undo_with_kills(database: Database, random: Random, monkeypatch: pytest.MonkeyPatch, **selection: Any) -> str:
    """Run an undo until it ends, and kill it before or after some of its transactions. Return its label."""
    transaction = Database.transaction

    def run_or_die(self: Database, function: Callable[..., Any]) -> None:
        if (luck := random.random()) > 0.1:
            transaction(self, function)
        if luck < 0.3:
            raise Killed

    with monkeypatch.context() as patch:
        patch.setattr(Database, "transaction", run_or_die)
        while True:
            with suppress(Killed):
                return undo(database, **selection).label


@pytest.mark.parametrize(
    "seed",
    [0, pytest.param(1, marks=pytest.mark.extended), *[pytest.param(n, marks=pytest.mark.long) for n in range(2, 8)]],
)
def test_undo_of_a_script_leaves_what_the_other_writers_alone_would_have(
    shop: Database, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The writers share documents but not fields, so nothing conflicts. An odd seed splits the database twice."""
    monkeypatch.setattr(runner, "BATCH_CHANGES", 6)
    random, script, serial = Random(seed), shop.with_options(label="script"), count()
    shared, owned = [f"shared{n}" for n in range(4)], [f"owned{n}" for n in range(4)]
    stored: Documents = {id: {"price": 1, "in": {"tax": 1, "stock": 1}} for id in [*shared, *owned[:2]]}
    commit(shop, {**stored})
    model = deepcopy(stored)
    for step in range(45):
        if seed % 2 and step in (15, 30):
            shop.split(parts := 1 + step // 15)
            wait_until(lambda: len(shop.info().get("parts", ())) == parts, "the split")
        if random.random() < 0.35:
            id, stock = random.choice(shared), next(serial)
            shop["c"].patch(id, {"in": {"stock": stock}})
            stored[id]["in"]["stock"] = model[id]["in"]["stock"] = stock
            continue
        written: dict[str, Any] = {}
        for id in random.sample([*shared, *owned], random.choice([1, 1, 3])):
            if id in owned and id in stored and random.random() < 0.5:
                written[id] = None
                del stored[id]
                continue
            document = written[id] = stored.setdefault(id, {"in": {}})
            place, name = random.choice([(document, "price"), (document, "note"), (document["in"], "tax")])
            place[name] = [next(serial)]
            if random.random() < 0.3:
                del place[name]
        if len(written) == 1 and (document := written[id]) is not None:
            script["c"].put(id, document)
        else:
            commit(script, written)
    assert read(shop) == stored
    label = undo_with_kills(shop, random, monkeypatch, label="script")
    assert read(shop) == model
    assert not undo(shop, label="script").counts
    undo_with_kills(shop, random, monkeypatch, label=label)
    assert read(shop) == stored
    undo(shop, label="script")
    assert read(shop) == model


@pytest.mark.parametrize(
    ("wins", "expected"),
    [
        ("later", {"field": {"a": 2, "b": 0}, "new": {"a": 2}, "reused": {"a": 2}, "t1": {"a": 1}, "t2": {"a": 2}}),
        ("undo", {"field": {"a": 0, "b": 0}, "gone": {"a": 0}, "reused": {"a": 0}, "t1": {"a": 0}, "t2": {"a": 0}}),
    ],
)
def test_conflicts_are_listed_and_nothing_is_written_until_a_side_wins(
    shop: Database, wins: Any, expected: Any
) -> None:
    script = shop.with_options(label="script")
    commit(shop, {"field": {"a": 0, "b": 0}, **{id: {"a": 0} for id in ("gone", "reused", "t1", "t2")}})
    for id, document in (("field", {"a": 1, "b": 1}), ("new", {"a": 1}), ("gone", {"a": 1})):
        script["c"].put(id, document)
    script["c"].delete("reused")
    commit(script, {"t1": {"a": 1}, "t2": {"a": 1}})
    commit(shop, {"field": {"a": 2, "b": 1}, "gone": None, **{id: {"a": 2} for id in ("new", "reused", "t2")}})
    before = read(shop)
    with pytest.raises(UndoConflicts) as raised:
        undo(shop, label="script")
    assert sorted(each.id for each in raised.value.conflicts) == ["field", "gone", "new", "reused", "t2"]
    assert read(shop) == before
    assert undo(shop, label="script", wins=wins).conflict_count == 5
    assert read(shop) == expected


def test_field_that_was_changed_and_changed_back_is_a_conflict(shop: Database) -> None:
    for label, value in ((None, 0), ("script", 1), (None, 2), (None, 1)):
        shop["c"].with_options(label=label).put("a", {"n": value})
    assert [each.reason for each in undo(shop, label="script", dry_run=True).conflicts] == ["n was changed again"]


def test_taken_unique_value_is_a_conflict_unless_the_undo_frees_it(shop: Database) -> None:
    script = shop["c"].with_options(label="script")
    shop["c"].create_index({"mail": 1}, unique=True)
    commit(shop, {"a": {"mail": "a"}, "b": {"mail": "b"}})
    script.delete_many({})
    script.put("junk", {"mail": "a"})
    shop["c"].put("other", {"mail": "b"})
    assert [each.id for each in undo(shop, label="script", dry_run=True).conflicts] == ["b"]
    undo(shop, label="script", wins="undo")
    assert read(shop) == {"a": {"mail": "a"}, "other": {"mail": "b"}}


def test_document_that_a_newer_schema_rejects_stays_and_the_others_return(shop: Database) -> None:
    commit(shop, {"a": {"n": 1}, "b": {}, "c": {"n": 1}})
    shop["c"].with_options(label="script").delete_many({})
    shop["c"].set_schema({"required": ["n"]})
    assert [each.id for each in undo(shop, label="script", wins="later").conflicts] == ["b"]
    assert [*read(shop)] == ["a", "c"]


def test_time_and_filter_select_changes_and_a_resumed_undo_skips_its_own(shop: Database) -> None:
    commit(shop, {id: {"tenant": id, "n": 0} for id in "ab"})
    since = datetime.fromtimestamp((shop["c"].history("a")[0].time_ms + 1) / 1000, UTC)
    wait_until(lambda: time.time() > since.timestamp() + 0.01, "the next millisecond")
    shop["c"].update_many({}, {"$set": {"n": 1}})
    for count_ in (1, 0):
        assert undo(shop, since=since, filter={"tenant": "a"}).counts.total() == count_
    assert read(shop) == {"a": {"tenant": "a", "n": 0}, "b": {"tenant": "b", "n": 1}}
    commit(shop.with_options(label="both"), {id: {"tenant": id, "n": 2} for id in "ab"})
    assert [each.id for each in undo(shop, label="both", filter={"tenant": "a"}, dry_run=True).conflicts] == ["b"]


def test_selection_that_cannot_be_undone_is_rejected_before_any_write(raftdoc_database: Database) -> None:
    shop = raftdoc_database
    shop["c"].put("old", {})
    with pytest.raises(errors.InvalidUse, match="keeps no history"):
        undo(shop, label="script")
    shop.keep_changes(history=True)
    for name in ("c", "d"):
        shop[name].with_options(label="script").put("a", {})
    shop.drop_collection("d")
    with pytest.raises(errors.InvalidUse, match="needs a selection"):
        undo(shop, collection="c")
    with pytest.raises(errors.RaftdocError, match=r"the earliest time is 2\d+-"):
        undo(shop, since=datetime.now(UTC) - timedelta(hours=1))
    with pytest.raises(errors.InvalidUse, match="drop or a rename of d"):
        undo(shop, label="script")
    assert [*read(shop)] == ["a", "old"]
    undo(shop, label="script", collection="c")
    assert [*read(shop)] == ["old"]


def test_command_shows_its_plan_and_writes_only_when_told(
    raftdoc_cluster: LocalCluster, shop: Database, capsys: pytest.CaptureFixture[str]
) -> None:
    shop["c"].with_options(label="script").insert_many([{"_id": "a"}, {"_id": "b"}])
    shop["c"].put("b", {"n": 1})
    command = ["undo", "--url", raftdoc_cluster.urls[0], shop.name]
    selected = [*command, "--label", "script", "--wins", "later"]
    assert [main(each) for each in (command, [*selected[:-2], "--yes"], selected, [*selected, "--dry-run"])] == [
        2,
        1,
        1,
        0,
    ]
    assert 'c "b": it was changed after its insert' in capsys.readouterr().out
    assert [*read(shop)] == ["a", "b"]
    assert main([*selected, "--yes"]) == 0
    assert [*read(shop)] == ["b"]


def test_transactions_are_undone_in_a_serial_order_however_the_feed_interleaves_their_shards() -> None:
    for seed in range(50):
        random = Random(seed)
        writes = [random.sample("abcd", random.randint(1, 3)) for _ in range(12)]
        shards = {id: [number for number, ids in enumerate(writes) if id in ids] for id in "abcd"}
        left, feed = deepcopy(shards), []
        while waiting := [id for id in left if left[id]]:
            id = random.choice(waiting)
            write = {"id": str(left[id].pop(0)), "time_ms": 1, "atomic": True}
            feed.append(Change("update", "", "c", id, {"n": 1}, None, 1, 1, previous={}, label="x", write=write))
        with closing(SelectedWrites(Selection(label="x"))) as selected:
            selected.load(feed)
            order = [int(write.id) for write in selected]
        assert {id: [number for number in order if id in writes[number]][::-1] for id in shards} == shards, seed
