"""The steps of a copy, one at a time: what each writes to an in-memory target, and in which order."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from bson import DatetimeMS

from raftdoc.tools.backup.manifest import ArchiveError
from raftdoc.tools.mongodb import follower as follower_module
from raftdoc.tools.mongodb import moving, time_series
from raftdoc.tools.mongodb.address import parse_address
from raftdoc.tools.mongodb.comparison import check_counts, compare_documents, restore_capped_order, trim_capped
from raftdoc.tools.mongodb.documents import make_key, make_record, storage_key
from raftdoc.tools.mongodb.follower import MongoCopyCheckpoint, MongoFollower
from raftdoc.tools.mongodb.forms import is_view
from raftdoc.tools.mongodb.misfits import IncompatibilityReport
from raftdoc.tools.mongodb.moving import MigrationJob, MigrationTuning, migrate_database
from raftdoc.tools.mongodb.source import MongoSource
from raftdoc.tools.mongodb.time_series import TimeRange, has_bucket_events, reconcile_time_series
from tests.tools.mongodb.fake_mongodb import (
    DATABASE,
    NOW_S,
    SERIES,
    FakeMongoDB,
    RecordedProgress,
    documents_with_ids,
    measurements,
    run_once_before,
)
from tests.tools.mongodb.memory_target import FakeClock, MemoryTarget

CHECKPOINT = "checkpoint None"
UNFIT = {"a": {"$date": 1}}
CAPPED = {"capped": True, "size": 4096}


class CopyHarness:
    def __init__(self) -> None:
        self.mongodb, self.target = FakeMongoDB(), MemoryTarget()
        self.clock, self.progress = FakeClock(), RecordedProgress()
        self.source = MongoSource(self.mongodb, parse_address("mongodb://db1", DATABASE))

    async def make_follower(self, *, skips: bool = False, **state: Any) -> MongoFollower:
        await self.source.identify()
        stream, misfits = await self.source.open_stream(None), IncompatibilityReport(are_skipped=skips)
        return MongoFollower(
            self.source, stream, self.target, MongoCopyCheckpoint("one", 1, **state), misfits, self.progress
        )

    async def make_caught_up_follower(self, *, skips: bool = False) -> MongoFollower:
        """Return a follower that has copied everything, and clear the log of that work."""
        follower = await self.make_follower(skips=skips)
        await follower.copy_all()
        await restore_capped_order(follower)
        await follower.catch_up_fully()
        follower.written.clear()
        self.target.log.clear()
        self.mongodb.counts.clear()
        self.progress.lines.clear()
        return follower

    async def run_copy(self, switched: asyncio.Event | None = None, **tuning: Any) -> list[str]:
        """Run a whole copy, and return its log, which also has the barriers and the offer to switch."""

        def offer_switch() -> asyncio.Event:
            self.target.log.append("offer")
            return switched

        def record_barrier(request: str, name: str) -> None:
            if request == "linearizable":
                self.target.log.append("barrier")
            before(request, name)

        before, self.mongodb.before = self.mongodb.before, record_barrier
        await migrate_database(
            MigrationJob(1, False, switched and offer_switch, MigrationTuning(**tuning)),
            self.source,
            self.target,
            self.progress,
        )
        self.mongodb.before = before
        return self.target.take_log()

    def store(self, name: str, *ids: int) -> None:
        self.target.documents[name] = {}
        for record in [make_record(name, make_key(id)) for id in ids]:
            self.target.documents[name][storage_key(record.id)] = record


@pytest.fixture
def bench(monkeypatch: pytest.MonkeyPatch) -> CopyHarness:
    bench = CopyHarness()
    for module in (follower_module, moving, time_series):
        monkeypatch.setattr(module, "time", bench.clock)
    monkeypatch.setattr(moving, "asyncio", bench.clock)
    return bench


def make_set_event() -> asyncio.Event:
    event = asyncio.Event()
    event.set()
    return event


def without_checkpoints(log: list[str]) -> list[str]:
    return [line for line in log if not line.startswith("checkpoint")]


# Checkpoints ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("collection", "last", "log"),
    [
        (None, None, ["drop view", CHECKPOINT]),
        ("a", "00", ["drop view", "checkpoint a"]),
        ("a", None, ["drop view", "drop a", CHECKPOINT]),
        ("gone", "00", ["drop view", CHECKPOINT]),
    ],
)
async def test_resuming_drops_the_views_and_a_scan_that_cannot_be_continued(
    bench: CopyHarness, collection: str | None, last: str | None, log: list[str]
) -> None:
    bench.target.documents, bench.target.view_names = {"a": {}, "b": {}, "view": {}}, ["view"]
    await (await bench.make_follower(collection=collection, last=last)).resume()
    assert bench.target.log == log


async def test_a_collection_is_in_the_checkpoint_from_before_its_creation_until_its_last_document(
    bench: CopyHarness,
) -> None:
    bench.mongodb.insert("a", {"_id": 1})
    await (await bench.make_follower()).copy_all()
    assert bench.target.log == ["checkpoint a", "create a", "replace 1", CHECKPOINT, "settle", "align a"]
    assert bench.progress.lines == [("documents of a copied", 0), (1, 1)]


async def test_a_resumed_scan_continues_after_the_last_key_before_other_collections(bench: CopyHarness) -> None:
    bench.mongodb.insert("a", {"_id": 9})
    bench.mongodb.insert("b", *documents_with_ids(1, 2, 3, 4))
    bench.store("b", 1, 2)
    follower = await bench.make_follower(collection="b", last=make_key(2).hex())
    await follower.resume()
    await follower.copy_all()
    assert without_checkpoints(bench.target.log)[:4] == ["replace 3", "replace 4", "create a", "replace 9"]
    assert bench.progress.lines[:2] == [("documents of b copied", 2), (4, 1)]


@pytest.mark.parametrize("has_stream", [True, False])
async def test_a_scan_stores_a_checkpoint_when_one_is_due(bench: CopyHarness, *, has_stream: bool) -> None:
    def take_a_second(request: str, _: str) -> None:
        bench.clock.now_s += request == "scan"

    bench.mongodb.insert("a", *documents_with_ids(*range(10)))
    follower, bench.mongodb.before = await bench.make_follower(), take_a_second
    follower.stream = follower.stream if has_stream else None
    await follower.copy_all()
    log = bench.target.log
    assert [log[at - 1] for at, line in enumerate(log) if at and line == "checkpoint a"] == ["replace 3", "replace 7"]


async def test_catching_up_neither_waits_for_a_commit_nor_repeats_a_checkpoint(bench: CopyHarness) -> None:
    bench.mongodb.create("a")
    follower = await bench.make_caught_up_follower()
    bench.mongodb.insert("a", {"_id": 1})
    await follower.catch_up()
    assert (bench.target.take_log(), bench.mongodb.counts["getMore"]) == ([], 1)
    await follower.catch_up()
    assert bench.target.log == ["replace 1", CHECKPOINT]
    assert (follower.change_count, follower.written) == (1, {"a"})


# Collections ----------------------------------------------------------------------------------------


async def test_only_changed_collections_are_aligned_but_all_views_with_them(bench: CopyHarness) -> None:
    bench.mongodb.create("a")
    bench.mongodb.create("b")
    bench.mongodb.create("view", viewOn="a", pipeline=[])
    follower = await bench.make_caught_up_follower()
    await follower.copy_all()
    assert (bench.target.log, follower.written) == ([], set())
    bench.mongodb.create_index("b", "n")
    await follower.copy_all()
    assert (bench.target.take_log(), follower.written) == (["settle", "align b view"], {"b"})
    bench.target.has_lifted = True
    await follower.copy_all()
    assert bench.target.take_log() == ["settle", "align a b view"]
    await follower.restore_indexes()
    assert bench.target.log == ["settle", "align a b view"]


async def test_a_collection_whose_options_cannot_be_changed_is_copied_again(bench: CopyHarness) -> None:
    bench.mongodb.create("a")
    bench.target.differing = ["a"]
    follower = await bench.make_caught_up_follower()
    assert (follower.missing_collections, follower.synced_collections, bench.target.documents) == (["a"], [], {})


@pytest.mark.parametrize("is_reported", [True, False])
async def test_a_dropped_collection_is_dropped_in_the_copy_and_counts_as_a_write(
    bench: CopyHarness, *, is_reported: bool
) -> None:
    bench.mongodb.create("a")
    follower = await bench.make_caught_up_follower()
    bench.mongodb.insert("a", {"_id": 1})
    bench.mongodb.drop("a")
    await (follower.catch_up_fully() if is_reported else follower.copy_all())
    assert (without_checkpoints(bench.target.log), follower.written) == (["drop a"], {"a"})


async def test_a_collection_is_created_with_the_options_that_it_has_when_its_scan_starts(bench: CopyHarness) -> None:
    bench.mongodb.create("a")
    run_once_before(bench.mongodb, "listCollections", lambda: bench.mongodb.create("a", **CAPPED), after=1)
    follower = await bench.make_follower()
    await follower.copy_all()
    assert [each.options["cap_bytes"] for each in bench.target.aligned] == [4096]


async def test_a_collection_that_is_replaced_by_a_view_after_the_listing_is_not_scanned(bench: CopyHarness) -> None:
    def replace_by_view() -> None:
        bench.mongodb.drop("a")
        bench.mongodb.create("a", viewOn="b", pipeline=[])

    bench.mongodb.create("a")
    run_once_before(bench.mongodb, "listCollections", replace_by_view, after=1)
    await (await bench.make_follower()).copy_all()
    assert "create a" not in bench.target.log
    assert [(each.name, is_view(each)) for each in bench.target.aligned] == [("a", True)]


async def test_a_resumed_collection_that_is_dropped_after_the_listing_is_dropped_in_the_copy(
    bench: CopyHarness,
) -> None:
    bench.mongodb.insert("a", *documents_with_ids(1, 2))
    bench.store("a", 1)
    follower = await bench.make_follower(collection="a", last=make_key(1).hex())
    await follower.resume()
    run_once_before(bench.mongodb, "listCollections", lambda: bench.mongodb.drop("a"), after=1)
    await follower.copy_all()
    assert bench.target.documents == {}


@pytest.mark.parametrize("listing", [0, 1])
async def test_a_collection_that_stops_fitting_ends_the_copy(bench: CopyHarness, listing: int) -> None:
    bench.mongodb.create("a")
    run_once_before(
        bench.mongodb, "listCollections", lambda: bench.mongodb.create("a", encryptedFields={}), after=listing
    )
    with pytest.raises(ArchiveError, match="not everything fits"):
        await (await bench.make_follower()).copy_all()


async def test_a_scan_stores_no_page_with_a_document_that_does_not_fit(bench: CopyHarness) -> None:
    bench.mongodb.insert("a", {"_id": 1}, {"_id": 2, **UNFIT})
    with pytest.raises(ArchiveError, match="not everything fits"):
        await (await bench.make_follower()).copy_all()
    assert bench.target.ids("a") == []


# Changes --------------------------------------------------------------------------------------------


async def test_a_write_to_an_unknown_collection_does_not_hide_the_rest_of_its_batch(bench: CopyHarness) -> None:
    bench.mongodb.create("a")
    follower = await bench.make_caught_up_follower()
    bench.mongodb.insert("new", {"_id": 1})
    bench.mongodb.insert("a", {"_id": 2})
    await follower.catch_up_fully()
    assert (bench.target.log, follower.written) == (["replace 2", CHECKPOINT], {"a"})


async def test_a_document_is_read_again_no_earlier_than_its_change(bench: CopyHarness) -> None:
    bench.mongodb.create("a")
    follower = await bench.make_caught_up_follower()
    bench.mongodb.insert("a", {"_id": 1})
    for _ in range(2):
        await follower.catch_up()
    assert bench.target.ids("a") == [1]


@pytest.mark.parametrize(("inserts", "written"), [(False, set()), (True, {"a"})])
async def test_only_a_batch_of_deletions_can_be_an_expiry(
    bench: CopyHarness, written: set[str], *, inserts: bool
) -> None:
    bench.mongodb.insert("a", {"_id": 1})
    follower, bench.target.is_expired = await bench.make_caught_up_follower(), True
    bench.mongodb.delete("a", 1)
    bench.mongodb.insert("a", *documents_with_ids(*[2] * inserts))
    await follower.catch_up_fully()
    assert (follower.written, bench.target.expiry_times_ms) == (written, [] if inserts else [(NOW_S + 1) * 1000])


async def test_deletions_are_not_checked_for_expiry_once_their_collection_counts_as_written(bench: CopyHarness) -> None:
    bench.mongodb.insert("a", {"_id": 1})
    follower = await bench.make_caught_up_follower()
    follower.written.add("a")
    bench.mongodb.delete("a", 1)
    await follower.catch_up_fully()
    assert (bench.target.expiry_times_ms, bench.mongodb.counts["$group"], bench.target.ids("a")) == ([], 0, [])


async def test_a_duplicate_id_is_absent_from_the_copy_until_it_is_unique_again(bench: CopyHarness) -> None:
    bench.mongodb.make_sharded()
    bench.mongodb.insert("a", {"_id": 1})
    follower = await bench.make_caught_up_follower(skips=True)
    bench.mongodb.insert("a", {"_id": 1})
    await follower.catch_up_fully()
    assert (bench.target.ids("a"), follower.present["a"].duplicates) == ([], {make_key(1)})
    bench.mongodb.delete("a", 1)
    await follower.catch_up_fully()
    assert (bench.target.ids("a"), follower.present["a"].duplicates) == ([1], set())


async def test_a_changed_document_that_does_not_fit_ends_the_copy_before_it_is_deleted(bench: CopyHarness) -> None:
    bench.mongodb.insert("a", {"_id": 1})
    follower = await bench.make_caught_up_follower()
    bench.mongodb.replace("a", {"_id": 1, **UNFIT})
    with pytest.raises(ArchiveError, match="not everything fits"):
        await follower.catch_up_fully()
    assert bench.target.ids("a") == [1]


# Capped collections ---------------------------------------------------------------------------------


async def test_capped_documents_get_consecutive_positions_in_insertion_order(bench: CopyHarness) -> None:
    bench.mongodb.create("log", **CAPPED)
    bench.mongodb.insert("log", *documents_with_ids(9, 8))
    bench.mongodb.insert("plain", {"_id": 1})
    follower = await bench.make_follower()
    await follower.copy_all()
    for id in (7, 6):
        await restore_capped_order(follower)
        bench.mongodb.replace("log", {"_id": 9, "n": id})
        bench.mongodb.insert("log", {"_id": id})
        await follower.catch_up_fully()
    placed = [line for line in bench.target.log if line.startswith("place")]
    assert placed == ["place 9 at 1", "place 8 at 2", "place 7 at 3", "place 6 at 4"]


@pytest.mark.parametrize("is_updated", [False, True])
@pytest.mark.parametrize("hazard", [None, "unique index", "misfit"])
async def test_a_capped_collection_is_ordered_again_only_if_an_update_may_have_moved_a_document(
    bench: CopyHarness, hazard: str | None, *, is_updated: bool
) -> None:
    bench.mongodb.create("log", **CAPPED)
    bench.mongodb.create_index("log", "m")
    bench.mongodb.create_index("log", "n", unique=hazard == "unique index")
    bench.mongodb.insert("log", {"_id": 9}, {"_id": 8, **(UNFIT if hazard == "misfit" else {})})
    follower = await bench.make_caught_up_follower(skips=True)
    bench.mongodb.insert("log", {"_id": 7})
    if is_updated:
        bench.mongodb.replace("log", {"_id": 9, "n": 1})
    await follower.catch_up_fully()
    assert follower.is_unordered(follower.collections["log"]) == (is_updated and hazard is not None)
    await follower.drop_for_recopy("log")
    assert not follower.is_unordered(follower.collections["log"])


@pytest.mark.parametrize("step", [trim_capped, compare_documents])
async def test_an_unreported_eviction_is_deleted_from_the_copy(bench: CopyHarness, step: Any) -> None:
    bench.mongodb.create("log", **CAPPED)
    bench.mongodb.insert("log", *documents_with_ids(9, 8))
    follower = await bench.make_caught_up_follower()
    await trim_capped(follower)
    assert bench.mongodb.counts["find"] == 0
    bench.mongodb.delete("log", 9, is_reported=False)
    await follower.catch_up_fully()
    await step(follower)
    assert bench.target.ids("log") == [8]


# Comparisons ----------------------------------------------------------------------------------------


async def test_a_collection_is_compared_once_and_needs_no_barrier_if_it_is_equal(bench: CopyHarness) -> None:
    bench.mongodb.insert("a", {"_id": 1})
    bench.mongodb.create("view", viewOn="a", pipeline=[])
    bench.mongodb.create("weather", **SERIES)
    follower = await bench.make_caught_up_follower()
    for _ in range(2):
        await compare_documents(follower)
    assert bench.progress.lines == [("documents of a compared", 0), (1, 1), "comparing the ids of a"]
    assert (bench.mongodb.counts["linearizable"], bench.mongodb.counts["$group"]) == (0, 0)
    await check_counts(follower)
    assert bench.mongodb.counts["count"] == 1


async def test_a_difference_that_a_pending_change_explains_is_accepted(bench: CopyHarness) -> None:
    bench.mongodb.insert("a", *documents_with_ids(1, 2))
    bench.mongodb.create("b")
    follower = await bench.make_caught_up_follower()
    bench.mongodb.replace("a", {"_id": 1, "n": 1})
    bench.mongodb.delete("a", 2)
    bench.source.advance_read_time(await bench.source.fetch_cluster_time())
    await compare_documents(follower)
    assert bench.target.log == ["delete 2", "replace 1", CHECKPOINT]


async def test_a_collection_that_differs_is_dropped_and_its_lowest_differing_id_is_named(bench: CopyHarness) -> None:
    bench.mongodb.insert("a", *documents_with_ids(1, 2, 3))
    follower = await bench.make_caught_up_follower()
    bench.store("a", 1)
    with pytest.raises(ArchiveError, match="the _id 2 differs"):
        await compare_documents(follower)
    assert bench.target.documents == {}


@pytest.mark.parametrize("name", ["a", "weather"])
async def test_a_comparison_rejects_a_document_that_an_earlier_run_skipped(bench: CopyHarness, name: str) -> None:
    bench.mongodb.create("weather", **SERIES)
    bench.mongodb.insert(name, {**measurements(1)[0], **UNFIT})
    follower = await bench.make_caught_up_follower(skips=True)
    follower.misfits = IncompatibilityReport(are_skipped=False)
    with pytest.raises(ArchiveError, match="not everything fits"):
        await (compare_documents(follower) if name == "a" else reconcile(follower))


@pytest.mark.parametrize("request_", ["scan", "find"])
async def test_a_comparison_ends_when_its_collection_is_replaced(bench: CopyHarness, request_: str) -> None:
    def replace() -> None:
        bench.mongodb.load("next", documents_with_ids(1, 2, 3, 4))
        bench.mongodb.rename("next", "a")
        bench.mongodb.is_gateway = True
        bench.clock.now_s += 60

    bench.mongodb.insert("a", *documents_with_ids(1, 2, 3, 4))
    follower = await bench.make_caught_up_follower()
    run_once_before(bench.mongodb, request_, replace, after=request_ == "find")
    await compare_documents(follower)
    assert follower.missing_collections == ["a"]


# Time series ----------------------------------------------------------------------------------------


async def reconcile(follower: MongoFollower, *, rereads: bool = False) -> None:
    await reconcile_time_series(follower, 100, rereads_unreported=rereads)


@pytest.mark.parametrize(
    ("times", "bounds"),
    [(TimeRange(), {}), (TimeRange(1), {"$gte": 1}), (TimeRange(stop_ms=2), {"$lt": 2})],
)
def test_an_open_end_of_a_time_range_has_no_bound(times: TimeRange, bounds: dict[str, int]) -> None:
    expected = {operator: DatetimeMS(ms) for operator, ms in bounds.items()}
    assert times.bson_filter("at") == ({"at": expected} if bounds else {})


async def test_buckets_are_reported_only_by_a_stream_with_system_events_on_a_bucket_collection(
    bench: CopyHarness,
) -> None:
    bench.mongodb.create("weather", **SERIES)
    follower = await bench.make_follower()
    assert [await has_bucket_events(follower, name) for name in ("weather", "other")] == [True, False]
    follower.stream.reports_buckets = False
    assert not await has_bucket_events(follower, "weather")
    follower.stream = None
    assert not await has_bucket_events(follower, "weather")


async def test_a_time_series_without_a_stream_is_read_again_only_on_request(
    bench: CopyHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time_series, "DELETE_BATCH_SIZE", 2)
    bench.mongodb.create("weather", **SERIES)
    bench.mongodb.insert("weather", *measurements(1, 2, 3, 4))
    follower = await bench.make_caught_up_follower()
    await reconcile(follower)
    assert (bench.target.log, follower.written, bench.mongodb.counts["$group"]) == ([], set(), 0)
    follower.stream = None
    for id in (1, 2, 3):
        bench.mongodb.delete("weather", id)
    bench.source.advance_read_time(await bench.source.fetch_cluster_time())
    await reconcile(follower)
    assert bench.target.log == []
    await reconcile(follower, rereads=True)
    assert bench.target.log == ["delete 1", "delete 2", "delete 3"]
    assert (follower.written, follower.present["weather"].source_count) == ({"weather"}, 1)
    assert bench.target.expiry_times_ms == [bench.clock.time_ns() // 10**6] * 2


async def test_a_new_measurement_is_not_checked_for_duplicates(bench: CopyHarness) -> None:
    bench.mongodb.create("weather", **SERIES)
    bench.mongodb.insert("weather", *measurements(1))
    follower = await bench.make_caught_up_follower()
    bench.store("weather")
    await reconcile(follower)
    assert (bench.target.log, bench.mongodb.counts["$group"]) == (["replace 1"], 0)


async def test_a_measurement_that_differs_after_it_was_stored_again_fails_the_copy(bench: CopyHarness) -> None:
    bench.mongodb.create("weather", **SERIES)
    bench.mongodb.insert("weather", *measurements(1, 2))
    bench.target.loses_writes = True
    with pytest.raises(ArchiveError, match="the _id 1 differs"):
        await reconcile(await bench.make_caught_up_follower())


async def test_changes_are_applied_between_the_slices_of_a_time_series_until_it_is_dropped(bench: CopyHarness) -> None:
    bench.mongodb.create("weather", **SERIES)
    bench.mongodb.insert("weather", *measurements(1, 2))
    follower = await bench.make_caught_up_follower()
    bench.mongodb.drop("weather")
    bench.mongodb.is_gateway = True
    bench.clock.now_s += 60
    await reconcile_time_series(follower, 0, rereads_unreported=False)
    assert (follower.missing_collections, bench.mongodb.counts["find"]) == (["weather"], 1)


def test_the_lowest_repeated_id_of_a_time_series_is_named() -> None:
    with pytest.raises(ArchiveError, match="have the _id 1:"):
        time_series.reject_duplicates("weather", [make_key(2), make_key(1)])


# The phases -----------------------------------------------------------------------------------------


async def test_the_phases_are_separated_by_barriers_and_the_last_round_lasts_one_poll(bench: CopyHarness) -> None:
    def take_time(request: str, _: str) -> None:
        bench.clock.now_s += 0.25 * (request == "estimate")

    bench.mongodb.create("log", **CAPPED)
    bench.mongodb.create("weather", **SERIES)
    bench.mongodb.before = take_time
    assert without_checkpoints(await bench.run_copy(make_set_event(), catch_up_s=600)) == [
        *["start at 0", "barrier"],
        *["create log", "create weather", "settle", "align log weather", "poll weather", "barrier"],
        *["poll log weather", "barrier", "offer"],
        *["barrier", "poll weather"],
        *["poll log weather", "fence", "barrier", "poll weather"],
        *["align weather", "barrier", "publish", "barrier"],
    ]
    assert (bench.clock.sleeps_s, bench.mongodb.counts["count"]) == ([0.75], 0)


async def test_a_time_series_without_bucket_events_is_read_again_only_in_the_last_round(bench: CopyHarness) -> None:
    bench.mongodb.reports_buckets = False
    bench.mongodb.create("weather", **SERIES)
    await bench.run_copy()
    assert bench.progress.lines.count("comparing the time series weather") == 2


@pytest.mark.parametrize(("had_stream", "has_stream"), [(True, True), (False, False), (False, True), (True, False)])
async def test_a_copy_resumes_only_if_the_source_still_has_or_still_lacks_a_stream(
    bench: CopyHarness, capsys: pytest.CaptureFixture[str], *, had_stream: bool, has_stream: bool
) -> None:
    bench.mongodb.insert("a", {"_id": 1})
    bench.mongodb.has_change_streams = had_stream
    await bench.run_copy()
    assert bench.progress.lines[:2] == [("documents of a checked", 0), (1, 1)]
    bench.mongodb.has_change_streams = has_stream
    resumes = had_stream == has_stream
    # Storing the checkpoint again fences off the earlier attempt.
    assert (await bench.run_copy())[0] == (CHECKPOINT if resumes else "start at 0")
    assert ("the copy starts again" in capsys.readouterr().err) != resumes


async def test_nothing_is_created_if_the_survey_finds_a_misfit(bench: CopyHarness) -> None:
    bench.mongodb.insert("a", {"_id": 1, **UNFIT})
    with pytest.raises(ArchiveError, match="not everything fits"):
        await bench.run_copy()
    assert bench.target.log == []


async def test_changes_are_applied_while_an_index_is_built(bench: CopyHarness) -> None:
    bench.mongodb.create("a")
    bench.mongodb.create("b")
    follower = await bench.make_caught_up_follower()
    bench.mongodb.drop("a")
    bench.mongodb.is_gateway, bench.target.build_results = True, [None]
    assert await moving._build_indexes(follower, MigrationTuning()) == []
    assert bench.target.log == ["poll a b", "drop a", CHECKPOINT, "poll b"]
    assert (bench.clock.sleeps_s, bench.progress.lines) == ([1], ["building the indexes"])


@pytest.mark.parametrize(("failure_count", "reported"), [(1, []), (2, []), (3, ["failed"])])
async def test_a_failed_index_is_built_up_to_three_times(
    bench: CopyHarness, failure_count: int, reported: list[str]
) -> None:
    bench.mongodb.create("a")
    follower = await bench.make_caught_up_follower()
    bench.target.build_results = [["failed"]] * failure_count
    assert await moving._build_indexes(follower, MigrationTuning()) == reported
    assert bench.target.log == ["poll a", "settle", "align a"] * min(failure_count, 2) + ["poll a"]


@pytest.mark.parametrize("cause", [None, "due", "missing", "lifted"])
async def test_following_lists_the_collections_once_for_each_cause(bench: CopyHarness, cause: str | None) -> None:
    def on_poll(request: str, _: str) -> None:
        if request == "hello":
            bench.clock.now_s += 0.5
            if bench.mongodb.counts["hello"] == 4:
                switched.set()

    bench.mongodb.create("a")
    follower, switched = await bench.make_caught_up_follower(), asyncio.Event()
    bench.mongodb.before, bench.target.has_lifted = on_poll, cause == "lifted"
    if cause == "missing":
        await follower.drop_for_recopy("a")
    await moving._follow(follower, switched, MigrationTuning(poll_s=0, listing_s=1 if cause == "due" else 600))
    assert bench.mongodb.counts["listCollections"] == {None: 0, "due": 1, "missing": 2, "lifted": 1}[cause]
    assert bench.progress.lines[-1] == "following: 0 changes, 0.5 s behind"


@pytest.mark.parametrize("cause", ["missing", "lifted", "differing"])
async def test_a_round_that_copies_or_indexes_a_collection_is_not_the_last(bench: CopyHarness, cause: str) -> None:
    bench.mongodb.create("a")
    follower = await bench.make_caught_up_follower()
    bench.target.has_lifted = cause == "lifted"
    if cause == "missing":
        await follower.drop_for_recopy("a")
    if cause == "differing":
        follower._aligned["a"] = follower.synced_collections[0]._replace(options={"schema": {}})
        bench.target.differing = ["a"]
    assert await moving._find_written_collections(follower, MigrationTuning()) == ["a"]


async def test_a_failed_index_is_not_reported_while_the_application_still_writes(bench: CopyHarness) -> None:
    bench.mongodb.create("a")
    follower = await bench.make_caught_up_follower()
    bench.mongodb.insert("a", {"_id": 1})
    bench.target.build_results = [["failed"]] * 3
    assert await moving._find_written_collections(follower, MigrationTuning()) == ["a"]


LATE_CHANGES: dict[str, Callable[[FakeMongoDB], None]] = {
    "a": lambda mongodb: mongodb.delete("a", 1),
    "indexed": lambda mongodb: mongodb.create_index("indexed", "n"),
    "new": lambda mongodb: mongodb.create("new"),
    "weather": lambda mongodb: mongodb.insert("weather", *measurements(1)),
}


@pytest.mark.parametrize("name", LATE_CHANGES)
@pytest.mark.parametrize("is_published", [False, True])
async def test_a_change_after_the_last_round_fails_the_copy(
    bench: CopyHarness, monkeypatch: pytest.MonkeyPatch, name: str, is_published: bool
) -> None:
    find = MongoFollower.find_later_writes

    async def change_first(follower: MongoFollower) -> set[str]:
        if ("publish" in bench.target.log) == is_published:
            LATE_CHANGES[name](bench.mongodb)
        return await find(follower)

    bench.mongodb.create("a")
    bench.mongodb.insert("a", {"_id": 1})
    bench.mongodb.create("indexed")
    bench.mongodb.create("weather", **SERIES)
    monkeypatch.setattr(MongoFollower, "find_later_writes", change_first)
    with pytest.raises(ArchiveError, match=f"lacks the latest changes of {name}\\."):
        await bench.run_copy()
    assert ("publish" in bench.target.log) == is_published


async def test_an_expiry_after_the_last_round_is_not_a_write(bench: CopyHarness) -> None:
    bench.mongodb.create("a")
    bench.mongodb.insert("a", {"_id": 1})
    follower, bench.target.is_expired = await bench.make_caught_up_follower(), True
    bench.mongodb.delete("a", 1)
    assert await follower.find_later_writes() == set()


async def test_the_switch_gives_up_after_its_timeout(bench: CopyHarness) -> None:
    def write(request: str, _: str) -> None:
        if request == "linearizable":
            bench.mongodb.insert("a", {"_id": bench.mongodb.time})

    bench.mongodb.create("a")
    follower, bench.mongodb.before = await bench.make_caught_up_follower(), write
    with pytest.raises(ArchiveError, match="still written to after 3 s: a"):
        await moving._finish(follower, MigrationTuning(quiet_timeout_s=3))
    assert bench.clock.sleeps_s == [1] * 4
