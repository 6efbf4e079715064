"""A copy from a fake MongoDB to a node in this process: it ends equal to the primary, or fails with the cause."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Callable
from itertools import count, pairwise
from random import Random
from typing import Any

import bson
import pytest
import pytest_asyncio
from bson import DatetimeMS, MaxKey, MinKey
from hypothesis import given
from hypothesis import strategies as st
from pymongo.errors import AutoReconnect, OperationFailure, PyMongoError, ServerSelectionTimeoutError

from raftdoc.api.server import HttpServer
from raftdoc.api.settings import HttpSettings
from raftdoc.client.client import AsyncClient
from raftdoc.client.options import CallOptions
from raftdoc.gateway.codec.values import json_to_bson
from raftdoc.telemetry.metrics import Registry
from raftdoc.tools.backup.manifest import ArchiveError
from raftdoc.tools.console import CannotRun
from raftdoc.tools.mongodb.address import parse_address
from raftdoc.tools.mongodb.moving import MigrationJob, MigrationTuning, check_compatibility, migrate_database
from raftdoc.tools.mongodb.source import MongoSource
from raftdoc.tools.mongodb.target import MigrationTarget
from raftdoc.tools.mongodb.time_series import ranges_of_buckets
from raftdoc.tools.progress import Progress
from raftdoc.transport.client_listener import ClientTls
from tests.database.world import InProcessCluster
from tests.support.long import extended_case
from tests.tools.mongodb.fake_mongodb import (
    DATABASE,
    HOUR_MS,
    NOW_S,
    SERIES,
    Document,
    FakeMongoDB,
    OplogEntry,
    RecordedProgress,
    bson_sort_key,
    documents_with_ids,
    fail_times,
    measurements,
    run_once_before,
)

FAST = MigrationTuning(poll_s=0.001, listing_s=0, catch_up_s=0, slice_documents=2)
EXPIRED, FRESH = DatetimeMS((NOW_S - 61) * 1000), DatetimeMS((NOW_S - 50) * 1000)


class Interrupted(Exception):
    """Simulates the command being killed."""


class CopyScenario:
    """A source, a node, and the user who runs the copy."""

    def __init__(self, client: AsyncClient) -> None:
        self.mongodb, self._client = FakeMongoDB(), client
        self.is_told_to_switch = False
        self.stall_timeout_s = 60.0
        self.progress = RecordedProgress()

    def source(self) -> MongoSource:
        address = parse_address("mongodb://db1", DATABASE)
        return MongoSource(self.mongodb, address, self.stall_timeout_s)

    async def copy(
        self,
        at_switch: Callable[[], object] = lambda: None,
        *,
        is_once: bool = False,
        skips_misfits: bool = False,
        parts: int | None = None,
        switched: asyncio.Event | None = None,
        tuning: MigrationTuning = FAST,
    ) -> int:
        """Run the copy. When it offers the switch, call `at_switch`, and press Ctrl-C unless `switched` does that."""

        def offer_switch() -> asyncio.Event:
            self.is_told_to_switch = True
            at_switch()
            immediately = asyncio.Event()
            immediately.set()
            return switched or immediately

        job = MigrationJob(parts, skips_misfits, None if is_once else offer_switch, tuning)
        return await migrate_database(job, self.source(), MigrationTarget(self._client, DATABASE), self.progress)

    async def _read(self, path: str, query: bytes = b"") -> dict[str, Any]:
        method, url = "POST" if query else "GET", f"/v1/dbs/{DATABASE}/collections{path}"
        return (await self._client.call(method, url, CallOptions(exact=True), body=query)).json_object()

    async def documents(self, name: str) -> list[Document]:
        """Return the documents of the finished copy in their natural order."""
        return [*map(json_to_bson, (await self._read(f"/{name}/query", b'{"limit": 1000}'))["documents"])]

    async def assert_equal(self) -> None:
        """Compare names, indexes and the bytes of documents with the source."""
        assert {each["name"] for each in (await self._read(""))["collections"]} == self.mongodb.state.keys()
        for name, (options, indexes, documents) in self.mongodb.state.items():
            if "viewOn" not in options:
                wanted = (
                    documents if "capped" in options else sorted(documents, key=lambda each: bson_sort_key(each["_id"]))
                )
                assert [*map(bson.encode, await self.documents(name))] == [*map(bson.encode, wanted)], name
                built = {each["name"]: each["state"] for each in (await self._read(f"/{name}/indexes"))["indexes"]}
                built = {index: state for index, state in built.items() if not index.startswith(("_", "$"))}
                assert built == {each["name"]: "ready" for each in indexes}, name


@pytest_asyncio.fixture
async def scene() -> AsyncIterator[CopyScenario]:
    async with InProcessCluster(1) as world:
        fatal = world.members["n1"].fatal.append
        server = HttpServer(world.database("n1"), HttpSettings(), Registry(), fatal, ClientTls(None, None))
        await server.start("127.0.0.1", 0)
        async with AsyncClient([f"http://127.0.0.1:{server.port}"]) as client:
            yield CopyScenario(client)
        await server.close(drain_s=5)


def run_before_comparison(mongodb: FakeMongoDB, action: Callable[[], object]) -> None:
    """Run an action between the copy of the only collection and its comparison. Each phase begins with an estimate."""
    run_once_before(mongodb, "estimate", action, after=2)


def interrupt() -> None:
    raise Interrupted


# The primary ----------------------------------------------------------------------------------------


async def test_a_secondary_is_rejected_with_the_host_of_the_primary(scene: CopyScenario) -> None:
    scene.mongodb.insert("orders", {"_id": 1})
    scene.mongodb.hello |= {"isWritablePrimary": False, "primary": "db2:27017"}
    for run in (scene.copy, lambda: check_compatibility(scene.source(), Progress(""))):
        with pytest.raises(CannotRun, match=r"db1 is not the primary.*directConnection.*db2:27017"):
            await run()


async def test_a_primary_that_steps_down_before_the_switch_fails_the_copy(scene: CopyScenario) -> None:
    scene.mongodb.insert("orders", {"_id": 1})
    with pytest.raises(CannotRun, match="is not the primary"):
        await scene.copy(lambda: scene.mongodb.hello.update(isWritablePrimary=False))


async def test_a_single_shard_is_rejected(scene: CopyScenario) -> None:
    scene.mongodb.is_shard = True
    with pytest.raises(CannotRun, match="give the URI of a mongos"):
        await scene.copy()


async def test_a_user_who_may_not_ask_for_the_sharding_state_can_copy(scene: CopyScenario) -> None:
    scene.mongodb.insert("orders", {"_id": 1})
    fail_times(scene.mongodb, "shardingState", OperationFailure("not authorized", 13))
    assert await scene.copy() == 1


@pytest.mark.parametrize("request_", ["linearizable", "getMore"])
async def test_a_primary_without_a_majority_fails_the_switch(scene: CopyScenario, request_: str) -> None:
    def lose_majority() -> None:
        mongodb.insert("orders", {"_id": 2})
        run_once_before(mongodb, request_, lambda: setattr(mongodb, "has_majority", False))

    mongodb, scene.stall_timeout_s = scene.mongodb, 0.3
    mongodb.insert("orders", {"_id": 1})
    with pytest.raises(ArchiveError, match="a majority of a replica set is down"):
        await scene.copy(lose_majority)


async def test_a_write_that_a_majority_lacks_when_the_copy_starts_is_copied(scene: CopyScenario) -> None:
    scene.mongodb.insert("orders", *documents_with_ids(1, 2))
    scene.mongodb.committed_time = 1
    await scene.copy()
    await scene.assert_equal()


@pytest.mark.parametrize("request_", ["hello", "getMore", "linearizable", "listCollections", "listIndexes", "document"])
async def test_a_failover_at_the_switch_loses_no_write(scene: CopyScenario, request_: str) -> None:
    def fail_over() -> None:
        scene.mongodb.replace("orders", {"_id": 1, "paid": True})
        scene.mongodb.insert("orders", *documents_with_ids(2, 3))
        fail_times(scene.mongodb, request_, AutoReconnect("connection reset"), count=4, after=1)

    scene.mongodb.insert("orders", {"_id": 1})
    await scene.copy(fail_over)
    await scene.assert_equal()


async def test_a_source_whose_tokens_have_no_time_is_followed(scene: CopyScenario) -> None:
    scene.mongodb.is_gateway = True
    scene.mongodb.insert("orders", {"_id": 1})
    await scene.copy(lambda: scene.mongodb.insert("orders", {"_id": 2}))
    await scene.assert_equal()


async def test_a_stream_that_fails_within_a_batch_resumes_after_the_last_event(scene: CopyScenario) -> None:
    def fail_over() -> None:
        scene.mongodb.insert("orders", *documents_with_ids(2, 3, 4))
        fail_times(scene.mongodb, "getMore", AutoReconnect("connection reset"), after=2)

    scene.mongodb.insert("orders", {"_id": 1})
    await scene.copy(fail_over)
    await scene.assert_equal()


async def test_a_killed_query_is_repeated_and_deletes_nothing(scene: CopyScenario) -> None:
    def reshard() -> None:
        for id in (1, 2):
            scene.mongodb.replace("orders", {"_id": id, "paid": True})
        fail_times(scene.mongodb, "document", OperationFailure("collection renamed", 175), after=1)

    scene.mongodb.insert("orders", *documents_with_ids(1, 2))
    await scene.copy(reshard)
    await scene.assert_equal()


@pytest.mark.parametrize("request_", ["document", "getMore"])
@pytest.mark.parametrize(
    ("error", "attempt_count"),
    [
        (AutoReconnect("reset"), 5),
        (ServerSelectionTimeoutError("no primary"), 1),
        (OperationFailure("bad", 2), 1),
        (PyMongoError("other"), 1),
    ],
)
async def test_an_error_that_persists_ends_the_copy(
    scene: CopyScenario, request_: str, error: PyMongoError, attempt_count: int
) -> None:
    scene.mongodb.insert("orders", {"_id": 1})
    fail_times(scene.mongodb, request_, error, count=attempt_count)
    with pytest.raises(type(error)):
        await scene.copy()


# Sharded clusters -----------------------------------------------------------------------------------


async def test_a_copy_through_mongos_never_waits_for_an_idle_shard(scene: CopyScenario) -> None:
    mongodb = scene.mongodb
    mongodb.make_sharded()
    for number in range(8):
        mongodb.insert(f"c{number}", {"_id": 1})
    await scene.copy(lambda: mongodb.insert("c0", *documents_with_ids(2, 3, 4)))
    await scene.assert_equal()
    assert (mongodb.counts["periodic no-op"], mongodb.counts["open streams"]) == (0, 1)
    assert mongodb.counts["shardingState"] == 0, "mongos does not have this command"
    assert mongodb.counts["linearizable"] < 9, "the barriers do not grow with the collections"


async def test_the_copy_gets_each_shard_key_that_it_can_have(
    scene: CopyScenario, capsys: pytest.CaptureFixture[str]
) -> None:
    mongodb = scene.mongodb
    mongodb.make_sharded()
    mongodb.shard_keys = {"a": {"of": 1, "at": 1}, "b": {"_id": "hashed"}, "c": {"of.city": 1}, "d": {"tags": 1}}
    for name in "abcd":
        mongodb.insert(name, {"_id": 1, "of": 7, "tags": [1]})
    await scene.copy()
    await scene.assert_equal()
    keys = [each["options"].get("shard_key") for each in (await scene._read(""))["collections"]]
    assert keys == ["of", None, "of.city", None]
    output, errors = capsys.readouterr()
    assert "a split places" in output
    assert "d may lack the shard key tags" in errors


async def test_a_user_who_may_not_read_the_shard_keys_is_warned(
    scene: CopyScenario, capsys: pytest.CaptureFixture[str]
) -> None:
    def deny_config(request: str, _collection: str) -> None:
        if request == "config":
            raise OperationFailure("not authorized", 13)

    scene.mongodb.make_sharded()
    scene.mongodb.insert("a", {"_id": 1})
    scene.mongodb.before = deny_config
    await scene.copy()
    assert "clusterMonitor" in capsys.readouterr().err


@pytest.mark.parametrize("twin", [3, 1, 2.0])
async def test_an_id_on_two_shards_is_reported_before_anything_is_copied(
    scene: CopyScenario, twin: float, capsys: pytest.CaptureFixture[str]
) -> None:
    scene.mongodb.make_sharded()
    scene.mongodb.insert("orders", *documents_with_ids(1, 2, 3, twin))
    assert not await check_compatibility(scene.source(), Progress(""))
    output = capsys.readouterr()
    assert f"the _id {twin}: a document on another shard has the same _id" in output.err
    assert "these fit: 2 documents" in output.out
    with pytest.raises(ArchiveError, match="not everything fits"):
        await scene.copy()
    await scene.copy(skips_misfits=True)
    assert await scene.documents("orders") == [each for each in documents_with_ids(1, 2, 3) if each["_id"] != twin]


async def test_the_switch_looks_for_duplicates_only_among_the_changed_ids(scene: CopyScenario) -> None:
    def write() -> None:
        scene.mongodb.counts["documents"] = 0
        scene.mongodb.insert("orders", {"_id": 9})

    scene.mongodb.make_sharded()
    scene.mongodb.insert("orders", *documents_with_ids(1, 2, 3))
    await scene.copy(write)
    assert scene.mongodb.counts["documents"] == 3, "its id, its duplicates, and the document"


async def test_a_duplicate_id_from_between_the_survey_and_the_stream_prevents_the_switch(scene: CopyScenario) -> None:
    scene.mongodb.make_sharded()
    scene.mongodb.insert("orders", {"_id": 1})
    run_once_before(scene.mongodb, "$changeStream", lambda: scene.mongodb.insert("orders", {"_id": 1}), after=1)
    with pytest.raises(ArchiveError, match="not everything fits"):
        await scene.copy()
    assert not scene.is_told_to_switch


async def test_a_duplicate_id_that_appears_late_fails_the_copy_until_it_is_removed(scene: CopyScenario) -> None:
    scene.mongodb.make_sharded()
    scene.mongodb.insert("orders", {"_id": 1, "shard": 0})
    with pytest.raises(ArchiveError, match="not everything fits"):
        await scene.copy(lambda: scene.mongodb.insert("orders", {"_id": 1, "shard": 1}))
    await scene.copy(lambda: scene.mongodb.delete("orders", 1), skips_misfits=True)
    await scene.assert_equal()


async def test_a_document_that_is_seen_on_two_shards_while_it_moves_is_no_duplicate(scene: CopyScenario) -> None:
    scene.mongodb.make_sharded()
    scene.mongodb.insert("orders", *documents_with_ids(1, 1))
    run_once_before(scene.mongodb, "$group", lambda: scene.mongodb.delete("orders", 1), after=1)
    assert await check_compatibility(scene.source(), Progress(""))


# Ids ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("ids", [[MinKey(), 1, "a", MaxKey()], [1, MaxKey()], [MaxKey()], [MinKey()]], ids=str)
async def test_the_lowest_and_the_highest_id_are_copied(scene: CopyScenario, ids: list[Any]) -> None:
    scene.mongodb.insert("orders", *documents_with_ids(*ids))
    await scene.copy()
    await scene.assert_equal()


@pytest.mark.parametrize("is_at_switch", [False, True])
async def test_a_document_whose_id_changes_its_type_is_copied(scene: CopyScenario, *, is_at_switch: bool) -> None:
    def replace() -> None:
        scene.mongodb.replace("orders", {"_id": 14.0, "paid": True})

    scene.mongodb.insert("orders", *documents_with_ids(13, 14, 15))
    if not is_at_switch:
        run_before_comparison(scene.mongodb, replace)
    await scene.copy(replace if is_at_switch else lambda: None)
    await scene.assert_equal()


# The switch -----------------------------------------------------------------------------------------


async def test_the_switch_reads_only_the_documents_that_have_changed(scene: CopyScenario) -> None:
    def write() -> None:
        mongodb.counts["documents"] = 0
        mongodb.insert("orders", {"_id": 99})
        mongodb.insert("log", {"_id": -99})
        mongodb.insert("weather", *measurements(99))

    mongodb = scene.mongodb
    mongodb.create("log", capped=True, size=4096, max=20)
    mongodb.create("weather", **SERIES)
    mongodb.insert("orders", *documents_with_ids(*range(20)))
    mongodb.insert("log", *documents_with_ids(*range(0, -20, -1)))
    mongodb.insert("weather", *measurements(*range(10, 30)))
    await scene.copy(write)
    await scene.assert_equal()
    assert mongodb.counts["documents"] == 5, "two ids, and three documents"


def delete_at_each_barrier(mongodb: FakeMongoDB, name: str) -> None:
    def delete(request: str, _: str) -> None:
        if request == "linearizable" and mongodb.documents(name):
            mongodb.delete(name, mongodb.documents(name)[0]["_id"])

    mongodb.before = delete


@pytest.mark.parametrize(
    ("document", "index", "is_expiry"),
    [
        ({"at": EXPIRED}, {"expireAfterSeconds": 60}, True),
        ({"at": FRESH}, {"expireAfterSeconds": 60}, False),
        ({"at": DatetimeMS((NOW_S - 60) * 1000 + 999)}, {"expireAfterSeconds": 60}, True),
        ({"at": DatetimeMS((NOW_S - 59) * 1000 + 1)}, {"expireAfterSeconds": 60}, False),
        ({"at": EXPIRED}, {}, False),
        ({"at": EXPIRED, "done": 0}, {"expireAfterSeconds": 60, "partialFilterExpression": {"done": 1}}, False),
        ({"at": [FRESH, EXPIRED], "done": 1}, {"expireAfterSeconds": 60, "partialFilterExpression": {"done": 1}}, True),
    ],
)
async def test_only_deletions_of_expired_documents_let_the_switch_end(
    scene: CopyScenario, document: Document, index: Document, *, is_expiry: bool
) -> None:
    mongodb = scene.mongodb
    mongodb.insert("sessions", *({"_id": id, **document} for id in range(8)))
    mongodb.create_index("sessions", "at", **index)
    copy = scene.copy(lambda: delete_at_each_barrier(mongodb, "sessions"), tuning=FAST._replace(quiet_timeout_s=0))
    if is_expiry:
        # The two final checks apply nothing, so the copy still has the documents that expired at their barriers.
        assert await copy == len(mongodb.documents("sessions")) + 2 == 6
    else:
        with pytest.raises(ArchiveError, match="still written to after 0 s: sessions"):
            await copy


@pytest.mark.parametrize("at_ms", [0, 2**42])
async def test_only_the_expiry_of_a_time_series_lets_the_switch_end(scene: CopyScenario, at_ms: int) -> None:
    mongodb = scene.mongodb
    mongodb.create("weather", **SERIES, expireAfterSeconds=60)
    mongodb.insert("weather", *({"_id": id, "at": DatetimeMS(at_ms)} for id in range(8)))
    copy = scene.copy(lambda: delete_at_each_barrier(mongodb, "weather"), tuning=FAST._replace(quiet_timeout_s=0))
    if at_ms == 0:
        assert await copy == len(mongodb.documents("weather")) + 2 == 6
    else:
        with pytest.raises(ArchiveError, match="still written to"):
            await copy


@pytest.mark.parametrize(
    "write",
    [
        lambda mongodb, number: mongodb.insert("orders", {"_id": number}),
        lambda mongodb, number: mongodb.replace("orders", {"_id": 0, "n": number}),
        lambda mongodb, number: mongodb.insert("weather", *measurements(number)),
        lambda mongodb, number: mongodb.create(f"new{number}"),
        lambda mongodb, number: mongodb.create_index("orders", f"f{number}"),
    ],
    ids=["insert", "replace", "measurement", "collection", "index"],
)
async def test_the_switch_waits_for_the_writes_to_stop(
    scene: CopyScenario, write: Callable[[FakeMongoDB, int], None], capsys: pytest.CaptureFixture[str]
) -> None:
    def write_three_times(request: str, _: str) -> None:
        if request == "linearizable" and numbers:
            write(mongodb, numbers.pop())

    mongodb, numbers = scene.mongodb, [1, 2, 3]
    mongodb.insert("orders", {"_id": 0})
    mongodb.create("weather", **SERIES)
    await scene.copy(lambda: setattr(mongodb, "before", write_three_times))
    assert (numbers, capsys.readouterr().out.count("still written to")) == ([], 1)
    await scene.assert_equal()


async def test_new_collections_are_copied_while_the_user_waits(scene: CopyScenario) -> None:
    def switch_after_the_comparison(request: str, name: str) -> None:
        if (request, name) == ("find", "late"):
            switched.set()

    mongodb, switched = scene.mongodb, asyncio.Event()
    mongodb.insert("orders", {"_id": 1})
    mongodb.before = switch_after_the_comparison
    await scene.copy(lambda: mongodb.insert("late", {"_id": 1}), switched=switched)
    await scene.assert_equal()


async def test_following_counts_its_changes_and_lists_the_collections_only_when_due(scene: CopyScenario) -> None:
    def write() -> None:
        mongodb.insert("orders", *documents_with_ids(2, 3))
        mongodb.counts.clear()
        run_once_before(mongodb, "hello", switch, after=4)

    def switch() -> None:
        assert mongodb.counts["listCollections"] == 0
        switched.set()

    mongodb, switched = scene.mongodb, asyncio.Event()
    mongodb.insert("orders", {"_id": 0})
    run_before_comparison(mongodb, lambda: mongodb.insert("orders", {"_id": 1}))
    await scene.copy(write, switched=switched, tuning=FAST._replace(listing_s=600))
    assert str(scene.progress.lines[-1]).startswith("following: 2 changes, ")
    await scene.assert_equal()


async def test_every_scan_applies_changes_between_its_pages(scene: CopyScenario) -> None:
    """Otherwise the oplog would have to retain all changes for the duration of the scan."""
    requests: list[str] = []
    scene.mongodb.insert("orders", *documents_with_ids(1, 2, 3))
    scene.mongodb.before = lambda request, _: requests.append(request)
    await scene.copy(is_once=True)
    after_survey = " ".join(requests).partition("linearizable")[2]
    assert re.findall(r"(\w+)(?: document)+ (\w+ \w+)", after_survey) == [
        *[("scan", "hello getMore")] * 4,
        ("find", "hello getMore"),
    ]
    # One each for the survey, the copy, the copy's check of the collection, the two rounds of the switch, and the two
    # final checks.
    assert requests.count("listCollections") == 7


# What cannot be copied ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "lose_event",
    [
        lambda mongodb: mongodb.replace("orders", {"_id": 2, "paid": True}, is_reported=False),
        lambda mongodb: mongodb.delete("orders", 2, is_reported=False),
    ],
    ids=["changed", "extra"],
)
async def test_a_difference_prevents_the_switch_and_the_next_run_repairs_it(
    scene: CopyScenario, lose_event: Callable[[FakeMongoDB], None]
) -> None:
    mongodb = scene.mongodb
    mongodb.insert("orders", *documents_with_ids(1, 2, 3))
    with pytest.raises(Interrupted):
        await scene.copy(interrupt)
    lose_event(mongodb)
    with pytest.raises(ArchiveError, match=r"the _id 2 differs\. Run the command again"):
        await scene.copy(interrupt)
    await scene.copy()
    await scene.assert_equal()


async def test_an_index_that_cannot_be_built_prevents_the_switch(scene: CopyScenario) -> None:
    scene.mongodb.insert("orders", {"_id": 1, "n": 1}, {"_id": 2, "n": 1})
    scene.mongodb.create_index("orders", "n", unique=True)
    for is_once in (False, True):
        with pytest.raises(ArchiveError, match="the index n_1 of orders cannot be built"):
            await scene.copy(is_once=is_once)
    assert not scene.is_told_to_switch


async def test_a_collection_that_is_replaced_faster_than_it_is_copied_ends_the_copy(scene: CopyScenario) -> None:
    def replace(request: str, _: str) -> None:
        if request == "linearizable":
            scene.mongodb.create("next")
            scene.mongodb.rename("next", "report")

    scene.mongodb.create("report")
    scene.mongodb.before = replace
    with pytest.raises(ArchiveError, match=r"keeps dropping or replacing .*: report\. Pause the job"):
        await scene.copy()


async def test_a_dropped_database_ends_the_copy(scene: CopyScenario) -> None:
    scene.mongodb.insert("orders", {"_id": 1})
    event = {"operationType": "dropDatabase", "ns": {"db": DATABASE}}
    with pytest.raises(ArchiveError, match="shop was dropped"):
        await scene.copy(lambda: scene.mongodb.oplog.append(OplogEntry(event, {})))


async def test_a_document_that_stops_fitting_is_left_out_only_on_request(scene: CopyScenario) -> None:
    scene.mongodb.insert("orders", *documents_with_ids(1, 2))
    with pytest.raises(ArchiveError, match="not everything fits"):
        await scene.copy(lambda: scene.mongodb.replace("orders", {"_id": 1, "a": {"$date": 1}}))
    await scene.copy(skips_misfits=True)
    assert await scene.documents("orders") == documents_with_ids(2)


async def test_a_standalone_server_needs_once_and_must_not_be_written_to(scene: CopyScenario) -> None:
    mongodb = scene.mongodb
    mongodb.has_change_streams, mongodb.hello = False, {"isWritablePrimary": True}
    mongodb.insert("orders", *documents_with_ids(1, 2, 3))
    with pytest.raises(CannotRun, match="has no change streams"):
        await scene.copy()
    run_once_before(mongodb, "count", lambda: mongodb.insert("orders", {"_id": 4}))
    with pytest.raises(ArchiveError, match=r"another number of documents\. Stop all writes"):
        await scene.copy(is_once=True)
    mongodb.create("weather", **SERIES)
    mongodb.insert("weather", *measurements(1, 2))
    await scene.copy(is_once=True)
    await scene.assert_equal()


async def test_a_database_without_collections_is_rejected(scene: CopyScenario) -> None:
    with pytest.raises(CannotRun, match="name the database in the URI"):
        await scene.copy()


@pytest.mark.parametrize("has_change_streams", [True, False])
async def test_the_survey_counts_what_fits_and_what_does_not(
    scene: CopyScenario, capsys: pytest.CaptureFixture[str], *, has_change_streams: bool
) -> None:
    mongodb = scene.mongodb
    mongodb.has_change_streams = has_change_streams
    mongodb.insert("orders", *documents_with_ids(1, 2, 3), *({"_id": id, "a": {"$date": 1}} for id in range(4, 11)))
    mongodb.insert("goods", {"_id": 1})
    mongodb.create_index("goods", "sku")
    mongodb.create("view", viewOn="goods", pipeline=[])
    mongodb.create("system.js")
    assert not await check_compatibility(scene.source(), scene.progress)
    output = capsys.readouterr()
    assert "these fit: 4 documents, 2 collections, 1 view, 1 index." in output.out
    assert ("orders: 7 documents in all" in output.err, output.err.count("the document with")) == (True, 5)
    assert ("has no change streams" not in output.err, mongodb.counts["open streams"]) == (has_change_streams, 0)
    assert (mongodb.counts["listIndexes"], mongodb.counts["$listSearchIndexes"]) == (2, 1)


async def test_a_search_index_that_does_not_fit_is_reported(
    scene: CopyScenario, capsys: pytest.CaptureFixture[str]
) -> None:
    scene.mongodb.search_indexes = {"goods": [{"name": "odd", "type": "unknown", "latestDefinition": {}}]}
    scene.mongodb.create("goods")
    scene.mongodb.create("weather", **SERIES)
    assert not await check_compatibility(scene.source(), scene.progress)
    assert "goods: the index odd" in capsys.readouterr().err


async def test_a_collection_that_is_dropped_while_it_is_listed_is_left_out(scene: CopyScenario) -> None:
    scene.mongodb.insert("goods", {"_id": 1})
    scene.mongodb.insert("orders", {"_id": 1})
    run_once_before(scene.mongodb, "listIndexes", lambda: scene.mongodb.drop("goods"), after=2)
    await scene.copy()
    await scene.assert_equal()


async def test_a_collection_can_take_the_name_of_a_view(scene: CopyScenario) -> None:
    def replace_view() -> None:
        mongodb.create("report")
        mongodb.insert("report", {"_id": 1})

    mongodb = scene.mongodb
    mongodb.create("report", viewOn="orders", pipeline=[])
    await scene.copy(replace_view)
    await scene.assert_equal()


# Progress and size ----------------------------------------------------------------------------------


async def test_each_phase_shows_its_progress(scene: CopyScenario, capsys: pytest.CaptureFixture[str]) -> None:
    scene.mongodb.insert("orders", *documents_with_ids(1, 2, 3, 4))
    assert await scene.copy() == 4
    phases = [[(f"documents of orders {phase}", 0), (2, 0.5), (4, 1)] for phase in ("checked", "copied", "compared")]
    assert scene.progress.lines == [*phases[0], *phases[1], *phases[2], "comparing the ids of orders"]
    lines = capsys.readouterr().out.splitlines()
    starts = [
        "shop at db1: everything fits: 4 documents, 1 collection, 0 views, 0 indexes",
        "shop.restoring is",
        "apply",
    ]
    assert [line[: len(start)] for line, start in zip(lines, starts, strict=True)] == starts


@pytest.mark.extended
async def test_an_extra_document_is_found_beyond_the_first_page(scene: CopyScenario) -> None:
    scene.mongodb.page_size = 10_000
    scene.mongodb.load("orders", documents_with_ids(*range(2001)))
    with pytest.raises(Interrupted):
        await scene.copy(interrupt)
    scene.mongodb.delete("orders", 2000, is_reported=False)
    with pytest.raises(ArchiveError, match="the _id 2000 differs"):
        await scene.copy()


async def test_pages_are_bounded_by_bytes(scene: CopyScenario) -> None:
    scene.mongodb.page_size = 10_000
    scene.mongodb.load("files", [{"_id": id, "data": bytes(1_500_000)} for id in range(8)])
    source = scene.source()
    assert [len(page) async for page in source.pages_in_natural_order("files")] == [3, 3, 2]
    assert [len(page) async for page in source.pages_by_id("files")] == [3, 2, 2, 1]


# Interruptions --------------------------------------------------------------------------------------


@pytest.mark.parametrize("has_history", [True, False])
async def test_an_interrupted_copy_resumes_unless_the_oplog_is_truncated(
    scene: CopyScenario, capsys: pytest.CaptureFixture[str], *, has_history: bool
) -> None:
    mongodb = scene.mongodb
    mongodb.insert("orders", *documents_with_ids(*range(6)))
    # The survey takes four queries.
    run_once_before(mongodb, "scan", interrupt, after=6)
    with pytest.raises(Interrupted):
        await scene.copy()
    mongodb.delete("orders", 0)
    mongodb.oldest_time, mongodb.counts["documents"] = 0 if has_history else mongodb.time, 0
    await scene.copy()
    await scene.assert_equal()
    assert ("continues where it was interrupted" in capsys.readouterr().out) == has_history
    assert mongodb.counts["documents"] == (2 + 5 + 5 if has_history else 4 * 5)


async def test_an_interrupted_copy_resumes_only_with_its_own_source_and_parts(scene: CopyScenario) -> None:
    scene.mongodb.insert("orders", {"_id": 1})
    with pytest.raises(Interrupted):
        await scene.copy(interrupt)
    with pytest.raises(CannotRun, match="was begun with --parts 1"):
        await scene.copy(parts=2)
    scene.mongodb.hello["setName"] = "another"
    with pytest.raises(ArchiveError, match="an unfinished copy of something else"):
        await scene.copy()


async def test_a_finished_time_series_is_not_copied_again_after_an_interruption(scene: CopyScenario) -> None:
    mongodb = scene.mongodb
    mongodb.create("a", **SERIES)
    mongodb.create("b")
    mongodb.before = lambda *request: request == ("listCollections", "b") and interrupt()
    with pytest.raises(Interrupted):
        await scene.copy()
    mongodb.before = lambda *_: None
    await scene.copy()
    assert scene.progress.lines.count(("documents of a copied", 0)) == 1


async def test_a_copy_fails_when_the_oplog_overtakes_it(scene: CopyScenario) -> None:
    scene.mongodb.insert("orders", {"_id": 1})
    with pytest.raises(ArchiveError, match="Enlarge its oplog"):
        await scene.copy(lambda: setattr(scene.mongodb, "oldest_time", 99))


# Capped collections and time series -----------------------------------------------------------------


async def test_evictions_that_the_source_does_not_report_are_applied(scene: CopyScenario) -> None:
    mongodb = scene.mongodb
    mongodb.reports_evictions = False
    mongodb.create("log", capped=True, size=4096, max=3)
    mongodb.insert("log", *documents_with_ids(9, 8, 7))
    run_before_comparison(mongodb, lambda: mongodb.insert("log", {"_id": 6}))
    await scene.copy(lambda: mongodb.insert("log", *documents_with_ids(5, 4)))
    await scene.assert_equal()


@pytest.mark.parametrize("has_unique", [False, True])
async def test_a_capped_collection_stays_in_order_without_being_read_again(
    scene: CopyScenario, *, has_unique: bool
) -> None:
    def write() -> None:
        mongodb.counts["documents"] = 0
        mongodb.insert("log", {"_id": 3, "n": 3}, {"_id": 2, "n": 2})
        if has_unique:
            mongodb.insert("log", {"_id": 1, "n": 1})
        else:
            mongodb.replace("log", {"_id": 9, "n": 1})

    mongodb = scene.mongodb
    mongodb.create("log", capped=True, size=4096)
    mongodb.create_index("log", "n", unique=has_unique)
    mongodb.insert("log", *({"_id": id, "n": id} for id in (9, 8, 7)))
    await scene.copy(write)
    await scene.assert_equal()
    assert mongodb.counts["documents"] == 2 * 3


async def test_capped_documents_that_swap_a_unique_value_keep_their_positions(scene: CopyScenario) -> None:
    def swap() -> None:
        for id, n in ((9, 0), (8, 9), (9, 8)):
            mongodb.replace("log", {"_id": id, "n": n})

    mongodb = scene.mongodb
    mongodb.create("log", capped=True, size=4096)
    mongodb.create_index("log", "n", unique=True)
    mongodb.insert("log", *({"_id": id, "n": id} for id in (9, 8, 7)))
    await scene.copy(swap)
    await scene.assert_equal()


async def test_a_dropped_time_series_does_not_delay_the_comparison_of_another(scene: CopyScenario) -> None:
    def drop_the_first(request: str, name: str) -> None:
        if (request, name) == ("listCollections", "b"):
            mongodb.drop("a")
        if request == "linearizable" and "a" not in mongodb.state:
            assert "comparing the time series b" in scene.progress.lines

    mongodb = scene.mongodb
    for name in "ab":
        mongodb.create(name, **SERIES)
    mongodb.insert("b", *measurements(1, 2))
    mongodb.before, mongodb.is_gateway = drop_the_first, True
    await scene.copy()
    await scene.assert_equal()


async def test_a_capped_document_keeps_its_position_when_its_id_changes_its_type(scene: CopyScenario) -> None:
    scene.mongodb.create("log", capped=True, size=4096)
    scene.mongodb.insert("log", *documents_with_ids(9, 8, 7))
    await scene.copy(lambda: scene.mongodb.replace("log", {"_id": 9.0}))
    await scene.assert_equal()


@pytest.mark.parametrize("reports_buckets", [True, False])
async def test_a_time_series_gets_late_writes_at_any_date(
    scene: CopyScenario, capsys: pytest.CaptureFixture[str], *, reports_buckets: bool
) -> None:
    def write() -> None:
        mongodb.delete("weather", 7)
        mongodb.replace("weather", {**measurements(9)[0], "rain": 1})
        mongodb.insert("weather", *measurements(-5, 8, 2_000_000))

    mongodb = scene.mongodb
    mongodb.reports_buckets = reports_buckets
    mongodb.create("weather", **SERIES)
    mongodb.insert("weather", *measurements(3, 7, 9))
    await scene.copy(write)
    await scene.assert_equal()
    assert ("the switch reads it again" in capsys.readouterr().out) != reports_buckets


async def test_a_time_series_is_compared_in_slices_that_cover_it_once(scene: CopyScenario) -> None:
    mongodb = scene.mongodb
    mongodb.create("weather", **SERIES)
    mongodb.insert("weather", *({"_id": ms, "at": DatetimeMS(ms)} for ms in range(10)))
    await scene.copy()
    await scene.assert_equal()
    # The survey and the copy take one query each. The slices have 3, 3, 3 and 1 measurements.
    assert (mongodb.counts["find"], scene.progress.lines.count("comparing the time series weather")) == (2 + 4, 1)


@given(st.sets(st.integers(-20, 20).map(lambda start: 3 * start), max_size=6), st.integers(1, 9))
def test_the_ranges_of_changed_buckets_cover_exactly_their_spans(starts_s: set[int], span_s: int) -> None:
    ranges = ranges_of_buckets({start_s % 2**32 for start_s in starts_s}, span_s)
    assert all(left.stop_ms < right.start_ms for left, right in pairwise(ranges))
    for ms in [*range(-70_000, 80_000, 500), *range(2**32 * 1000, (2**32 + 20) * 1000, 500)]:
        is_in_bucket = any(start_s * 1000 <= ms < (start_s + span_s) * 1000 for start_s in starts_s)
        may_have_wrapped = bool(starts_s) and not span_s * 1000 <= ms < 2**32 * 1000
        is_covered = any(each.start_ms <= ms < each.stop_ms for each in ranges)
        assert is_covered == (is_in_bucket or may_have_wrapped), ms


@pytest.mark.parametrize("hour", [3, 50])
async def test_a_repeated_id_in_a_time_series_fails_the_copy(scene: CopyScenario, hour: int) -> None:
    mongodb = scene.mongodb
    mongodb.create("weather", **SERIES)
    mongodb.insert("weather", *measurements(3))
    with pytest.raises(ArchiveError, match="several documents have the _id 3"):
        await scene.copy(lambda: mongodb.insert("weather", {**measurements(hour)[0], "_id": 3}))
    with pytest.raises(ArchiveError, match="several documents have the _id 3"):
        await check_compatibility(scene.source(), Progress(""))


# Everything together --------------------------------------------------------------------------------


def write_at_random(mongodb: FakeMongoDB, random: Random, numbers: count[int]) -> None:
    name, number = random.choice(["a", "b", "log", "weather"]), next(numbers)
    old = random.choice(mongodb.documents(name) or [None])
    kind = random.choices(["insert", "replace", "delete", "swap", "rename", "drop", "view"], [9, 6, 4, 3, 1, 1, 1])[0]
    fields = {"at": DatetimeMS(random.randrange(-2, 9) * HOUR_MS)} if name == "weather" else {"n": number}
    if old is None or kind == "insert":
        mongodb.insert(name, {"_id": random.choice([number, -number, str(number)]), **fields})
    elif kind == "replace":
        id = float(old["_id"]) if isinstance(old["_id"], int) and random.random() < 0.3 else old["_id"]
        mongodb.replace(name, {**old, "_id": id, "version": number})
    elif kind == "delete":
        mongodb.delete(name, old["_id"])
    elif kind == "swap" and name in "ab":
        mongodb.replace(name, {**old, **fields})
        mongodb.insert(name, {"_id": -number, "n": old["n"]})
    elif kind == "rename" and name in "ab":
        mongodb.rename(name, "ab".replace(name, ""))
    elif kind == "drop" and name in "ab":
        mongodb.drop(name)
    elif kind == "view":
        mongodb.create("view", viewOn=name, pipeline=[])


@pytest.mark.parametrize("seed", [0, *map(extended_case, range(1, 8))])
@pytest.mark.extended_cases(2)
async def test_a_copy_under_random_writes_and_interruptions_equals_its_source(scene: CopyScenario, seed: int) -> None:
    def disturb(request: str, _: str) -> None:
        if budget and random.random() < 0.25:
            (interrupt if budget.pop() % 25 == 0 else write)()

    def write() -> None:
        write_at_random(mongodb, random, numbers)

    def write_last() -> None:
        budget.clear()
        for _ in range(10):
            write()

    mongodb, random, numbers, budget = scene.mongodb, Random(seed), count(1), [*range(1, 70)]
    if seed % 2:
        mongodb.make_sharded()
    mongodb.create("log", capped=True, size=4096, max=4)
    mongodb.create("weather", **SERIES)
    mongodb.create("a")
    mongodb.create_index("a", "n", unique=True)
    for _ in range(25):
        write()
    mongodb.before = disturb
    while not scene.is_told_to_switch:
        try:
            await scene.copy(write_last)
        except Interrupted:
            continue
    await scene.assert_equal()
