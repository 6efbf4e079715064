"""An undo reverts exactly the selected writes, however often it is interrupted."""

from __future__ import annotations

import time
import tracemalloc
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing, suppress
from copy import deepcopy
from datetime import UTC, datetime, timedelta
from itertools import count
from multiprocessing import get_context
from pathlib import Path
from random import Random
from typing import Any

import pytest

from raftdoc import Database, UndoConflicts, migrate, undo
from raftdoc.cli.main import main
from raftdoc.client import errors
from raftdoc.client.watch import AsyncWatch, Change
from raftdoc.testing import LocalCluster
from raftdoc.tools.undo import runner
from raftdoc.tools.undo.reverting import order_by_unique_values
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
    with pytest.raises(errors.InvalidUse, match=r"the earliest time is 2\d+-"):
        undo(shop, since=datetime.now(UTC) - timedelta(hours=1))
    with pytest.raises(errors.InvalidUse, match=r"the earliest time is 2\d+-"):
        undo(shop, label="script", until=datetime.now(UTC) - timedelta(days=2))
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


def test_command_counts_the_changes_that_stay_with_a_conflicting_transaction(
    raftdoc_cluster: LocalCluster, shop: Database, capsys: pytest.CaptureFixture[str]
) -> None:
    commit(shop.with_options(label="script"), {id: {} for id in "abc"})
    shop["c"].put("b", {"n": 1})
    assert main(["undo", "--url", raftdoc_cluster.urls[0], shop.name, "--label", "script", "--wins", "later"]) == 0
    printed = capsys.readouterr().out
    assert "nothing can be undone" in printed
    assert "not undone: 3 changes of transactions" in printed


def test_earlier_undo_counts_if_it_committed_within_the_time_range_but_was_logged_after_it() -> None:
    progress = {"_id": "progress", "writes": ["a"]}
    write = {"id": "undo", "time_ms": 2, "atomic": True}
    earlier = Change("insert", "", "_undo", "progress", progress, None, 3, 1, label="undo 1", write=write)
    with closing(SelectedWrites(Selection(label="x", until_ms=2))) as selected:
        selected.load([build_change("a", 1), earlier])
        assert selected.count() == 0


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


def test_order_by_unique_values_keeps_a_valid_sequence_and_the_order_of_each_document() -> None:
    for seed in range(200):
        random, changes = Random(seed), []
        held = {bytes([n]): {bytes([n])} for n in range(4)}
        for key in random.choices([*held], k=10):
            free = [bytes([n]) for n in range(6) if all(bytes([n]) not in each for each in held.values())]
            changes.append((key, held[key], new := set(random.sample(free, random.randint(0, 1)))))
            held[key] = new
        assert order_by_unique_values(changes) == [*range(10)], seed
        changes.sort(key=lambda change: change[0])
        assert sorted(order_by_unique_values(changes), key=lambda index: changes[index][0]) == [*range(10)], seed


def test_writes_of_different_shards_are_undone_newest_first() -> None:
    """A unique value can pass from one document to another, and the feed does not order the shards."""
    feed = [build_change(id, time_ms) for id, time_ms in (("b", 2), ("d", 4), ("a", 1), ("c", 3))]
    with closing(SelectedWrites(Selection(label="x"))) as selected:
        selected.load(feed)
        assert [write.id for write in selected] == [*"dcba"]


def test_label_with_writes_beyond_the_retention_is_rejected() -> None:
    """Each shard trims its own log, so only a part of such a transaction may be left."""
    with closing(SelectedWrites(Selection(label="x"))) as selected, pytest.raises(errors.InvalidUse, match="earliest"):
        selected.load([build_change("a", 1), build_change("b", 3)], complete_ms=2)


def build_change(id: str, time_ms: int) -> Change[Any]:
    write = {"id": id, "time_ms": time_ms, "atomic": False}
    return Change("update", "", "c", id, {"n": 1}, None, time_ms, 1, previous={}, label="x", write=write)


def measure_selection_peaks() -> list[int]:
    peaks = []
    for change_count in (300, 300, 3000):
        tracemalloc.start()
        with closing(SelectedWrites(Selection(label="x"))) as selected:
            selected.load(build_change(str(number), number) for number in range(change_count))
            assert sum(map(len, runner._split_into_batches(selected))) == change_count
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    return peaks


def test_selection_needs_no_more_memory_for_ten_times_the_changes() -> None:
    """SQLite's own cache is limited to 2 MB. The benchmark `measure_history` measures the whole command."""
    # tracemalloc counts all threads, among them those of the nodes that other tests share. So use a new process.
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        _, few, many = pool.submit(measure_selection_peaks).result()
    assert many < 1.5 * few


@pytest.mark.parametrize(
    ("index", "deleted", "other", "is_taken"),
    [
        ({"fields": {"a": -1}}, {"a": [1, "x"]}, {"a": [2, "x"]}, True),
        ({"fields": {"a": -1}}, {}, {"a": None}, True),
        ({"fields": {"a": 1}}, {"a": []}, {}, False),
        ({"fields": {"a": 1}, "sparse": True}, {"a": None}, {}, False),
        ({"fields": {"a": 1}, "partial": {"b": 1}}, {"a": 1, "b": 1}, {"a": 1.0}, False),
        ({"fields": {"a": 1}, "collation": {"locale": "en", "strength": 1}}, {"a": "É"}, {"a": "e"}, True),
        ({"fields": {"a.x": 1, "a.y": 1}}, {"a": [{"x": 1, "y": 1}, {"x": 2, "y": 2}]}, {"a": {"x": 1, "y": 2}}, False),
    ],
)
@pytest.mark.parametrize("is_other_deleted", [False, True])
def test_plan_knows_the_keys_of_a_unique_index(
    shop: Database, index: Any, deleted: Any, other: Any, is_taken: bool, is_other_deleted: bool
) -> None:
    shop["c"].create_indexes([index | {"unique": True}])
    for id, document in (("a", deleted), ("b", other)):
        shop["c"].put(id, document)
        if id == "a" or is_other_deleted:
            shop["c"].with_options(label="script").delete(id)
    assert undo(shop, label="script", dry_run=True).conflict_count == is_taken


def test_two_deleted_documents_with_one_unique_value_conflict_before_any_write(shop: Database) -> None:
    shop["c"].create_index({"mail": 1}, unique=True)
    for id in "ab":
        shop["c"].put(id, {"mail": "x"})
        shop["c"].with_options(label="script").delete(id)
    with pytest.raises(UndoConflicts):
        undo(shop, label="script")
    assert not read(shop)


def test_undo_evicts_nothing_from_a_capped_collection(shop: Database) -> None:
    shop.create_collection("c", {"cap_bytes": 10_000, "cap_documents": 2})
    shop["c"].put("a", {})
    shop["c"].with_options(label="script").delete("a")
    for id in "bc":
        shop["c"].put(id, {})
    assert [each.id for each in undo(shop, label="script", wins="undo").conflicts] == ["a"]
    assert [*read(shop)] == ["b", "c"]


def test_replaced_file_stays_because_its_old_chunks_are_garbage(shop: Database) -> None:
    shop.upload("f", b"old")
    shop.with_options(label="script").upload("f", b"new")
    assert undo(shop, label="script", wins="undo").conflicts
    assert shop.download("f").read() == b"new"


def test_neither_its_records_nor_its_chunks_tie_the_changes_of_a_migration(shop: Database, tmp_path: Path) -> None:
    commit(shop, {id: {"n": 1} for id in "ab"})
    (tmp_path / "1_double.py").write_text("def up(db): db['c'].update_many({}, {'$mul': {'n': 2}})")
    migrate(shop, tmp_path)
    until = datetime.fromtimestamp(shop["c"].history("a")[0].write["time_ms"] / 1000, UTC)
    wait_until(lambda: time.time() > until.timestamp() + 0.01, "the next millisecond")
    shop["c"].put("b", {"n": 5})
    for count_ in (1, 0):
        assert undo(shop, label="migration 1_double", until=until, wins="later").counts.total() == count_
    assert read(shop) == {"a": {"n": 1}, "b": {"n": 5}}


@pytest.mark.parametrize("options", [{}, {"collation": {"locale": "en", "strength": 1}}, {"shard_key": "k"}])
def test_undo_restores_ids_and_values_exactly(shop: Database, options: dict[str, Any]) -> None:
    values = [1, 1.0, True, -0.0, {"$numberLong": "1"}, {"$numberDecimal": "1.0"}, {"a": 1, "b": 2}, {"b": 2, "a": 1}]
    ids = ["a", "B", 1, 2.0, {"$numberLong": "3"}, {"x": 1}, {"$date": "2026-01-01T00:00:00Z"}, None]
    documents = shop.with_options(exact=True).create_collection("c", options)
    if "shard_key" in options:
        shop.split(2)
        wait_until(lambda: len(shop.info().get("parts", ())) == 2, "the split")
    documents.insert_many([{"_id": id, "k": n, "v": values[n], "w": values[n]} for n, id in enumerate(ids)])
    before, script = documents.find().to_list(), documents.with_options(label="script")
    for n, id in enumerate(ids):
        script.put(id, {"k": n + 1, "v": values[n - 1], "w": values[n]})
    script.delete("a")
    script.delete(1)
    script.put(1.0, {"k": 7})
    documents.update_many({"k": {"$in": [4, 5, 6]}}, {"$set": {"later": 1}})
    undo(shop, label="script")
    assert sorted(map(repr, documents.find({}, {"later": 0}))) == sorted(map(repr, before))
    assert documents.count_documents({"later": 1}) == 3


def test_id_that_equals_a_deleted_one_under_the_collation_stays(shop: Database) -> None:
    shop.create_collection("c", {"collation": {"locale": "en", "strength": 1}}).put("a", {"n": 0})
    shop["c"].with_options(label="script").delete("a")
    shop["c"].put("A", {"n": 1})
    assert undo(shop, label="script", dry_run=True).conflict_count == 1
    undo(shop, label="script", wins="later")
    assert read(shop) == {"A": {"n": 1}}


def test_undo_that_another_one_has_overtaken_writes_nothing(shop: Database) -> None:
    for label, value in ((None, 0), ("script", 1)):
        shop["c"].with_options(label=label).put("a", {"n": value})
    with closing(runner.Undo(shop, Selection(label="script"), "undo")) as slow:
        slow.plan()
        undo(shop, label="script")
        shop["c"].put("a", {"n": 1})
        with pytest.raises(errors.InvalidUse, match="another undo"):
            slow.apply()
    assert read(shop) == {"a": {"n": 1}}


def test_undo_of_a_time_range_reads_the_feed_only_to_its_end(shop: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    commit(shop, {id: {"n": 0} for id in "abc"})
    for name, id in ("ca", "cb", "cc", "da"):
        shop[name].with_options(label="script").put(id, {"n": 1})
    until = datetime.fromtimestamp(shop["d"].history("a")[0].time_ms / 1000, UTC)
    wait_until(lambda: time.time() > until.timestamp() + 0.01, "the next millisecond")
    shop["unrelated"].insert_many([{} for _ in range(50)])
    for value in (2, 1):
        shop["c"].put("b", {"n": value})
    for value in range(6):
        shop["c"].patch("b", {"m": value})
    shop["c"].with_options(label="undone").put("c", {"n": 2})
    undo(shop, label="undone")
    shop.drop_collection("d")
    shop["d"].put("a", {"n": 1})

    parse, parsed = AsyncWatch._parse_change, list[Any]()
    monkeypatch.setattr(AsyncWatch, "_parse_change", lambda self, line: parsed.append(line) or parse(self, line))
    with pytest.raises(errors.InvalidUse, match="drop or a rename of d"):
        undo(shop, label="script", until=until)
    assert len(parsed) < 20
    for count_ in (2, 0):
        report = undo(shop, label="script", until=until, collection="c", wins="later")
        assert (report.counts.total(), report.conflicts) == (count_, [("c", "b", "n was changed again")])
    assert read(shop) == {"a": {"n": 0}, "b": {"n": 1, "m": 5}, "c": {"n": 0}}


def test_undo_continues_across_a_split_and_names_each_write_alike(
    shop: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "BATCH_CHANGES", 1)
    commit(shop, {id: {"n": 0} for id in "abcd"})
    shop["c"].with_options(label="script").update_many({}, {"$inc": {"n": 1}})

    def split_and_die(done: int, _: int) -> None:
        if done == 1:
            shop.split(2)
            wait_until(lambda: len(shop.info().get("parts", ())) == 2, "the split")
        else:
            raise Killed

    with closing(runner.Undo(shop, Selection(label="script"), None)) as first, pytest.raises(Killed):  # noqa: PT012
        first.plan()
        first.apply(split_and_die)
    assert undo(shop, label="script").counts.total() == 2
    assert read(shop) == {id: {"n": 0} for id in "abcd"}
    shop["c"].put("a", {})
    feed = [each.write for each in shop["c"].watch(resume_after="start", until=shop.snapshot()) if each.id == "a"]
    assert [each.write for each in shop["c"].history("a")] == feed[::-1]
