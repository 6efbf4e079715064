"""Tests for file storage on in-process nodes: uploads and replacements are atomic, and leak no chunks."""

from __future__ import annotations

import asyncio
import base64
import gc
import hashlib
import weakref
from collections.abc import AsyncIterator
from functools import partial
from itertools import chain
from random import Random
from types import SimpleNamespace
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.access.grants import parse_grants
from raftdoc.auth.accounts import UserChange
from raftdoc.database.files.garbage_collector import NOTES_PER_BATCH, ChunkGarbageCollector
from raftdoc.database.files.layout import (
    CHUNK_BYTES,
    CHUNKS,
    FILES,
    UPKEEP,
    StoredFile,
    guess_media_type,
    parse_file_document,
)
from raftdoc.database.files.upload import CHUNKS_IN_FLIGHT_MAX
from raftdoc.database.files.versions import FileVersions, FileWriteResult
from raftdoc.database.metadata import MetadataReads
from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.statements.items import BulkResult
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.store import find_first_page
from raftdoc.document import encode_json, parse_document
from raftdoc.errors import (
    AccessDenied,
    Conflict,
    DeadlineExceeded,
    DuplicateKey,
    KeyReused,
    LimitReached,
    MalformedHttp,
    NotFound,
    OutcomeUnknown,
    OverBudget,
    PreconditionFailed,
    Unavailable,
)
from raftdoc.routing.requests import Request
from raftdoc.statemachine.outcome import Idempotency, Outcome
from tests.database.world import DayOffsetClock, InProcessCluster

SMALL = b"a picture"
LARGE = bytes(range(251)) * 5000
"""File content that spans five chunks."""


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(3) as world:
        await world.create("shop")
        yield world


async def stream_of(content: bytes, size: int = 100_000) -> AsyncIterator[bytes]:
    for start in range(0, len(content), size):
        yield content[start : start + size]


async def put(world: InProcessCluster, name: str, content: bytes, on: str = "n1", **options: Any) -> FileWriteResult:
    files = world.database(on).files
    return await files.write(world.request(), "shop", name, stream_of(content), media_type="image/png", **options)


async def content_of(world: InProcessCluster, name: str, on: str = "n1") -> bytes:
    files = world.database(on).files
    file = await files.get(world.request(), "shop", name)
    return b"".join([piece async for piece in files.read(world.request(), "shop", file)])


async def documents(world: InProcessCluster, collection: str) -> list[dict[str, Any]]:
    page = await world.database("n1").list_documents(world.request(), "shop", collection, after=None, limit=10_000)
    return [orjson.loads(document.body) for document in page.documents]


async def cleanup_records(world: InProcessCluster) -> list[dict[str, Any]]:
    return [document for document in await documents(world, UPKEEP) if "files_id" in document]


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("content", [b"", SMALL, bytes(CHUNK_BYTES), bytes(2 * CHUNK_BYTES), LARGE])
async def test_file_stored_on_one_node_is_readable_on_every_node(world: InProcessCluster, content: bytes) -> None:
    written = await put(world, "a/b c.png", content, on="n2")
    assert written.is_new
    assert written.file is not None
    assert (written.file.length, written.file.sha256) == (len(content), hashlib.sha256(content).hexdigest())
    for node in ("n1", "n2", "n3"):
        assert await content_of(world, "a/b c.png", on=node) == content
    assert not await cleanup_records(world)


@pytest.mark.parametrize("content", [SMALL, LARGE])
async def test_upload_is_rejected_if_the_collection_limit_prevents_the_file_collections(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, content: bytes
) -> None:
    monkeypatch.setattr("raftdoc.statemachine.database_slice.COLLECTIONS_MAX", 1)
    with pytest.raises(LimitReached):
        await put(world, "film", content)


async def test_range_read_returns_the_right_bytes_across_chunk_boundaries(world: InProcessCluster) -> None:
    await put(world, "film", LARGE)
    files = world.database("n2").files
    file = await files.get(world.request(), "shop", "film")
    edge = 2 * CHUNK_BYTES
    for start, stop in ((0, 1), (edge - 1, edge + 1), (edge, 2 * edge), (len(LARGE) - 5, len(LARGE)), (7, 7)):
        parts = [piece async for piece in files.read(world.request(), "shop", file, start, stop)]
        assert b"".join(parts) == LARGE[start:stop], (start, stop)


async def test_error_of_a_failed_download_is_freed_without_the_cyclic_gc(world: InProcessCluster) -> None:
    await put(world, "film", LARGE)
    gone = UpdateSpec(filter={}, is_delete=True, multi=True)
    await world.database("n1").change_documents(world.request(), "shop", CHUNKS, gone)

    async def fail() -> weakref.ref[Unavailable]:
        try:
            await content_of(world, "film")
        except Unavailable as error:
            return weakref.ref(error)
        raise AssertionError("a file without its chunks was read")

    gc.disable()
    try:
        failure = await fail()
        # The event loop still references the task that has just been woken, so let it run once more.
        await asyncio.sleep(0)
        assert failure() is None
    finally:
        gc.enable()


async def test_file_documents_are_normalized_and_use_the_gridfs_layout(world: InProcessCluster) -> None:
    written = await put(world, "film", LARGE)
    assert written.file is not None
    for collection in (FILES, CHUNKS, UPKEEP):
        page = await world.database("n1").list_documents(world.request(), "shop", collection, after=None, limit=99)
        for document in page.documents:
            assert parse_document(document.body).normal == document.body
    (file,) = await documents(world, FILES)
    assert file.keys() == {"_id", "length", "chunkSize", "uploadDate", "filename", "metadata"}
    chunks = await documents(world, CHUNKS)
    assert sorted(chunk["n"] for chunk in chunks) == [0, 1, 2, 3, 4]
    assert all(chunk["files_id"] == file["_id"] for chunk in chunks)
    info = await world.database("n1").collection_info(world.request(), "shop", FILES)
    assert info.options == {}
    indexes = await world.database("n1").list_indexes(world.request(), "shop", CHUNKS)
    assert [(one.info.definition.name, one.info.definition.unique) for one in indexes] == [("files_id_1_n_1", True)]


async def test_running_download_returns_the_old_content_after_the_file_is_replaced(world: InProcessCluster) -> None:
    await put(world, "film", LARGE)
    files = world.database("n3").files
    old = await files.get(world.request(), "shop", "film")
    reading = files.read(world.request(), "shop", old)
    first = await anext(reading)
    written = await put(world, "film", LARGE[::-1], on="n2")
    assert not written.is_new
    assert first + b"".join([piece async for piece in reading]) == LARGE
    assert await content_of(world, "film") == LARGE[::-1]
    assert len(await documents(world, FILES)) == 1


@pytest.mark.extended
async def test_concurrent_uploads_of_one_name_leave_exactly_one_version(world: InProcessCluster) -> None:
    contents = [bytes([number]) * (number % 3 * CHUNK_BYTES + 9) for number in range(12)]
    written = await asyncio.gather(
        *(put(world, "same", content, on=f"n{number % 3 + 1}") for number, content in enumerate(contents))
    )
    assert sum(each.is_new for each in written) == 1
    assert await content_of(world, "same") in contents
    assert len(await documents(world, FILES)) == 1


def require_new(file: StoredFile | None) -> None:
    if file is not None:
        raise PreconditionFailed("it exists")


async def test_only_one_of_concurrent_create_only_uploads_succeeds(world: InProcessCluster) -> None:
    results = await asyncio.gather(
        *(put(world, "same", bytes([number]), on=f"n{number % 3 + 1}", condition=require_new) for number in range(9)),
        return_exceptions=True,
    )
    assert sum(isinstance(result, FileWriteResult) for result in results) == 1
    assert sum(isinstance(result, PreconditionFailed) for result in results) == 8


async def test_interrupted_upload_creates_no_file_and_its_chunks_are_collected(world: InProcessCluster) -> None:
    async def broken_stream() -> AsyncIterator[bytes]:
        yield LARGE
        yield LARGE
        raise MalformedHttp("the connection was lost")

    files = world.database("n2").files
    with pytest.raises(MalformedHttp):
        await files.write(world.request(), "shop", "film", broken_stream(), media_type="video/mp4")
    with pytest.raises(NotFound, match="no file 'film'"):
        await files.get(world.request(), "shop", "film")
    assert not await documents(world, CHUNKS)
    # The note stays for a chunk that is applied late.
    (note,) = await cleanup_records(world)
    late = orjson.dumps({"_id": 1, "files_id": note["files_id"]})
    await world.database("n2").put_document(
        world.request(), "shop", CHUNKS, 1, late, if_match=None, if_none_match=False
    )
    await collect_garbage_now(world)
    assert not await documents(world, CHUNKS)
    assert not await cleanup_records(world)


async def collect_garbage_now(world: InProcessCluster, request: Request | None = None) -> None:
    """Make every cleanup record due, and run the garbage collector."""
    for process in world.processes.values():
        for note in await cleanup_records(world):
            due = {**note, "delete_after": {"$date": "2020-01-01T00:00:00Z"}}
            await process.database.put_document(
                request or world.request(),
                "shop",
                UPKEEP,
                note["_id"],
                orjson.dumps(due),
                if_match=None,
                if_none_match=False,
            )
        await process.file_keeper.collect_garbage("shop")


async def test_chunks_of_deleted_and_replaced_files_are_garbage_collected(world: InProcessCluster) -> None:
    await put(world, "kept", LARGE)
    await put(world, "film", LARGE)
    await put(world, "film", SMALL)
    await world.database("n3").files.delete(world.request(), "shop", "film")
    with pytest.raises(NotFound):
        await world.database("n3").files.delete(world.request(), "shop", "film")
    assert len(await documents(world, CHUNKS)) == 11
    await collect_garbage_now(world)
    assert len(await documents(world, CHUNKS)) == 5
    assert await content_of(world, "kept") == LARGE


async def put_due_record(world: InProcessCluster, number: int, **members: Any) -> None:
    """Store a due document in the garbage collector's collection, as any user with write access can."""
    id: Any = {"$oid": f"{number:024x}"}
    document = encode_json({"_id": id, **members, "delete_after": {"$date": "2020-01-01T00:00:00Z"}})
    await world.database("n1").put_document(
        world.request(), "shop", UPKEEP, id, document, if_match=None, if_none_match=False
    )


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("members", [{}, {"files_id": [1] * 9000}], ids=["no file", "too long for a filter"])
async def test_malformed_cleanup_record_does_not_stop_the_garbage_collector(
    world: InProcessCluster, members: dict[str, Any]
) -> None:
    await put(world, "film", LARGE)
    await world.database("n1").files.delete(world.request(), "shop", "film")
    (note,) = await cleanup_records(world)
    await put_due_record(world, 1, **members)
    await put_due_record(world, 2, files_id=note["files_id"])
    await world.processes[world.ids[0]].file_keeper.collect_garbage("shop")
    assert not await documents(world, CHUNKS)


async def test_garbage_collection_round_ends_if_a_schema_rejects_its_cleanup_records(world: InProcessCluster) -> None:
    await asyncio.gather(*[put_due_record(world, number, files_id=number) for number in range(NOTES_PER_BATCH)])
    await world.database("n1").set_collection_options(
        world.request(), "shop", UPKEEP, {"schema": {"required": ["owner"]}}
    )
    await world.processes[world.ids[0]].file_keeper.collect_garbage("shop")
    assert len(await cleanup_records(world)) == NOTES_PER_BATCH


async def test_upload_fails_if_its_chunks_may_have_been_garbage_collected(world: InProcessCluster) -> None:
    async def slow_stream() -> AsyncIterator[bytes]:
        yield LARGE
        await collect_garbage_now(world)

    files = world.database("n2").files
    with pytest.raises(Exception, match="given up"):
        await files.write(world.request(), "shop", "film", slow_stream(), media_type="video/mp4")
    assert not await documents(world, FILES)


@pytest.mark.parametrize("content", [SMALL, LARGE])
async def test_upload_retried_with_the_same_idempotency_key_is_replayed(
    world: InProcessCluster, content: bytes
) -> None:
    def identify(digest: bytes) -> Idempotency:
        return Idempotency("k1", digest[:16].ljust(16))

    first = await put(world, "film", content, identify=identify, condition=require_new)
    await put(world, "film", b"newer")
    again = await put(world, "film", content, on="n3", identify=identify, condition=require_new)
    assert again == first._replace(replayed=True)
    assert await content_of(world, "film") == b"newer"
    with pytest.raises(KeyReused):
        await put(world, "film", b"other", identify=identify)


async def test_expired_idempotency_key_is_reusable_even_if_an_idle_group_still_stores_it(
    world: InProcessCluster,
) -> None:
    await put(world, "film", SMALL, identify=lambda digest: Idempotency("k1", digest[:16], retention_ms=0))
    again = await put(world, "film", b"newer", identify=lambda digest: Idempotency("k1", digest[:16]))
    assert (again.replayed, await content_of(world, "film")) == (False, b"newer")


async def test_outcome_of_each_concurrent_upload_can_be_looked_up_by_its_key(world: InProcessCluster) -> None:
    keys = [Idempotency(f"k{number}", bytes(16)) for number in range(6)]
    await asyncio.gather(*(put(world, "same", SMALL, identify=lambda _, key=key: key) for key in keys))
    for key in keys:
        request_status = await world.database("n2").get_request_status(world.request(), "shop", key.key)
        assert (request_status.outcome.code, request_status.is_finished) == ("ok", True)
        again = await put(world, "same", SMALL, on="n3", identify=lambda _, key=key: key)
        assert again.replayed


async def test_retry_that_races_with_the_original_request_replays_its_result(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = Idempotency("k1", bytes(16))
    stored = await put(world, "film", SMALL, identify=lambda _: key, condition=require_new)
    earlier, looked = FileVersions.find_earlier_attempts, iter([True])

    async def miss_first_lookup(
        self: FileVersions, request: Request, database: str, name: str, key: Idempotency | None
    ) -> Any:
        return (key, None) if next(looked, False) else await earlier(self, request, database, name, key)

    monkeypatch.setattr(FileVersions, "find_earlier_attempts", miss_first_lookup)
    again = await put(world, "film", SMALL, on="n2", identify=lambda _: key, condition=require_new)
    assert again == stored._replace(replayed=True)

    gone = key._replace(key="k2")
    files = world.database("n1").files
    deleted = await files.delete(world.request(), "shop", "film", key=gone)
    looked = iter([True])
    assert await files.delete(world.request(), "shop", "film", key=gone) == deleted._replace(replayed=True)


@pytest.mark.parametrize("options", [{}, {"parts": 2}])
async def test_delayed_delete_replays_not_found_if_its_retry_found_no_file(
    options: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The delayed original request looked up its idempotency key before the retry arrived."""
    key, earlier = Idempotency("k1", bytes(16)), FileVersions.find_earlier_attempts
    async with InProcessCluster(1) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", options)

        async def let_retry_run_first(versions: FileVersions, *arguments: Any) -> Any:
            found = await earlier(versions, *arguments)
            monkeypatch.undo()
            with pytest.raises(NotFound, match="file 'film'") as refusal:
                await database.files.delete(world.request(), "shop", "film", key=key)
            assert not refusal.value.replayed
            assert not await database.list_collections(world.request(), "shop")
            await put(world, "film", SMALL)
            return found

        monkeypatch.setattr(FileVersions, "find_earlier_attempts", let_retry_run_first)
        with pytest.raises(NotFound) as late:
            await database.files.delete(world.request(), "shop", "film", key=key)
        assert (late.value.detail, late.value.replayed) == ("there is no file 'film'", True)
        assert await content_of(world, "film") == SMALL
        assert (await database.get_request_status(world.request(), "shop", key.key)).outcome.code == "file_not_found"


async def test_delayed_delete_replays_not_found_even_if_it_writes_to_only_one_shard(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Collections that a driver created are sharded, and only the primary shard has the result of the retry."""
    earlier = FileVersions.find_earlier_attempts
    async with InProcessCluster(1) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", {"parts": 2})
        for collection in (FILES, UPKEEP):
            await database.create_collection(world.request(), "shop", collection, {})

        async def assert_delete_finds_no_file() -> None:
            request = world.request()._replace(is_key_fresh=True)
            with pytest.raises(NotFound, match="file"):
                await database.files.delete(request, "shop", name, key=Idempotency(name, bytes(16)))

        async def let_retry_run_first(versions: FileVersions, *arguments: Any) -> Any:
            found = await earlier(versions, *arguments)
            monkeypatch.undo()
            await assert_delete_finds_no_file()
            file = StoredFile(name, name, 0, CHUNK_BYTES, 1, "image/png", "")
            await database.create_documents(world.request(), "shop", FILES, [(name, file.to_document())], atomic=False)
            return found

        for name in "abcd":
            monkeypatch.setattr(FileVersions, "find_earlier_attempts", let_retry_run_first)
            await assert_delete_finds_no_file()
            assert await content_of(world, name) == b""


async def test_file_write_with_idempotency_key_needs_only_the_shards_that_it_writes() -> None:
    async with InProcessCluster(5) as world:
        files = world.database("n1").files
        await world.database("n1").create_database(world.request(), "shop", {"parts": 4})
        await put(world, "first", b"")
        await world.break_shard_quorums("shop")
        for is_retry in (False, True):
            # An empty file has no chunks, so only the primary shard is written.
            stored = await put(world, "empty", b"", identify=lambda digest: Idempotency("k1", digest[:16]))
            deleted = await files.delete(world.request(), "shop", "empty", key=Idempotency("k2", bytes(16)))
            assert (stored.replayed, deleted.replayed) == (is_retry, is_retry)


async def test_session_token_of_a_delete_that_finds_no_file_covers_all_shards() -> None:
    async with InProcessCluster(1) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", {"parts": 2})
        await database.create_collection(world.request(), "shop", FILES, {})
        parts = {part.group for part in (await database.database_info(world.request(), "shop")).parts}
        for request in (world.request(), world.request()):
            with pytest.raises(NotFound, match="file"):
                await database.files.delete(request, "shop", "film", key=Idempotency("k1", bytes(16)))
            assert parts <= dict(request.report.indexes).keys()


async def test_file_list_returns_the_newest_version_of_each_name(world: InProcessCluster) -> None:
    for name in ("a", "b/1", "b/2", "b/ü", "b\U0010ffff", "c"):
        await put(world, name, name.encode())
    database = world.database("n1")
    page = await database.list_documents(world.request(), "shop", FILES, after=None, limit=99)
    old = orjson.loads(next(one.body for one in page.documents if b'"b/1"' in one.body))
    for year in range(2000, 2005):
        version = {**old, "_id": year, "uploadDate": {"$date": f"{year}-01-01T00:00:00Z"}}
        await database.create_document(world.request(), "shop", FILES, year, orjson.dumps(version))

    async def list_pages(prefix: str, limit: int) -> list[list[str]]:
        pages, after = [], None
        while True:
            found = await database.files.list(world.request(), "shop", prefix=prefix, limit=limit, after=after)
            assert all(file.uploaded_ms > 1_600_000_000_000 for file in found.files)
            pages.append([file.name for file in found.files])
            after = found.after
            if after is None:
                return pages

    assert await list_pages("b/", 10) == [["b/1", "b/2", "b/ü"]]
    assert [*chain(*await list_pages("", 2))] == ["a", "b/1", "b/2", "b/ü", "b\U0010ffff", "c"]
    assert [*chain(*await list_pages("b", 1))] == ["b/1", "b/2", "b/ü", "b\U0010ffff"]


async def test_files_in_a_sharded_database_are_readable_and_spread_over_shards(world: InProcessCluster) -> None:
    await world.database("n1").create_database(world.request(), "big", {"parts": 3})
    files = world.database("n2").files
    for content in (SMALL, LARGE, LARGE[::-1]):
        await files.write(world.request(), "big", "film", stream_of(content), media_type="video/mp4")
        file = await files.get(world.request(), "big", "film")
        assert b"".join([piece async for piece in files.read(world.request(), "big", file)]) == content
    info = await world.database("n1").database_info(world.request(), "big")
    while any(part.document_count is None for part in info.parts):
        # On a busy machine a shard may not respond in time, and then its count is omitted.
        info = await world.database("n1").database_info(world.request(), "big")
    # A chunk's id decides its shard. No shard can hold all chunks of three files, but a shard may hold none.
    assert len([part for part in info.parts if part.document_count]) > 1


async def test_grants_on_the_file_collections_control_access_to_files(world: InProcessCluster) -> None:
    await put(world, "ada/film", LARGE)
    await put(world, "bob/film", SMALL)
    accounts = world.database("n2").accounts
    ada = UserChange(password="correct horse", roles=("root",), grants=())
    await accounts.set_user(world.request(), "ada", ada, must_exist=False)
    mine = {"filename": {"$in": ["ada/film", "new"]}}
    own = parse_grants(
        [
            {"database": "shop", "collection": "fs.*", "verbs": ["write"]},
            {"database": "shop", "collection": "fs.chunks", "verbs": ["read"]},
            {"database": "shop", "collection": "fs.upkeep", "verbs": ["read"]},
            {"database": "shop", "collection": "fs.files", "verbs": {"read": {"filter": mine}}},
        ]
    )
    files = world.database("n2").files

    def request_as(name: str) -> Request:
        gate, request = world.database("n2").access, world.request()
        return request._replace(caller=gate.finish_login(name, gate.get_scram_keys(name, ""), "", is_right=True))

    for name, roles, grants in (("eve", (), own), ("bob", ("read@shop",), ())):
        change = UserChange(password="correct horse", roles=roles, grants=grants)
        await accounts.set_user(request_as("ada"), name, change, must_exist=False)
    assert [file.name for file in (await files.list(request_as("eve"), "shop", limit=9)).files] == ["ada/film"]
    assert len((await files.list(request_as("bob"), "shop", limit=9)).files) == 2
    with pytest.raises(NotFound):
        await files.get(request_as("eve"), "shop", "bob/film")
    with pytest.raises(AccessDenied, match="write"):
        await files.write(request_as("bob"), "shop", "x", stream_of(SMALL), media_type="x/y")
    with pytest.raises(AccessDenied, match="write"):
        await files.delete(request_as("bob"), "shop", "ada/film")
    await files.write(request_as("eve"), "shop", "new", stream_of(LARGE), media_type="x/y")
    await files.delete(request_as("eve"), "shop", "new")
    # The garbage collector runs as the node itself, so it can still delete the leftover chunks.
    await collect_garbage_now(world, request_as("ada"))
    assert len(await documents(world, CHUNKS)) == 6


@pytest.mark.parametrize("parts", [1, 3])
@pytest.mark.parametrize("readable", [{}, {"filter": {"metadata.folder": "$user.name"}}])
async def test_changing_a_file_needs_and_gives_no_right_to_the_upkeep(
    world: InProcessCluster, parts: int, readable: dict[str, Any]
) -> None:
    database = world.database("n2")
    await database.create_database(world.request(), "web", {"parts": parts} if parts > 1 else {})

    def request_as(name: str) -> Request:
        gate, request = database.access, world.request()
        return request._replace(caller=gate.finish_login(name, gate.get_scram_keys(name, ""), "", is_right=True))

    own = {"filter": {"metadata.folder": "$user.name"}}
    grants = [
        {"database": "web", "collection": FILES, "verbs": {"read": readable, "write": own}},
        {"database": "web", "collection": CHUNKS, "verbs": ["read", "write"]},
    ]
    ada = UserChange(password="correct horse", roles=("root",), grants=())
    await database.accounts.set_user(world.request(), "ada", ada, must_exist=False)
    eve = ada._replace(roles=(), grants=parse_grants(grants))
    await database.accounts.set_user(request_as("ada"), "eve", eve, must_exist=False)
    for content in (LARGE, SMALL, LARGE[::-1]):
        await database.files.write(request_as("eve"), "web", "eve/film", stream_of(content), media_type="x/y")
        file = await database.files.get(request_as("eve"), "web", "eve/film")
        assert b"".join([piece async for piece in database.files.read(request_as("eve"), "web", file)]) == content
    await database.files.write(request_as("ada"), "web", "ada/film", stream_of(SMALL), media_type="x/y")
    for name in ("ada/film", "ada/new"):
        with pytest.raises(AccessDenied):
            await database.files.write(request_as("eve"), "web", name, stream_of(SMALL), media_type="x/y")
    await database.files.delete(request_as("eve"), "web", "eve/film")
    with pytest.raises(AccessDenied, match=UPKEEP):
        await database.delete_document(request_as("eve"), "web", UPKEEP, 0, if_match=None)
    upkeep, _ = await find_first_page(database, request_as("ada"), "web", UPKEEP, {"filter": {}})
    # Each of the three removed versions has a deletion note, and no claim is left.
    assert ["delete_after" in each for each in upkeep if "files_id" in each] == [True] * 3


async def test_upload_buffers_a_bounded_number_of_chunks(world: InProcessCluster) -> None:
    """Backpressure: while no chunk can be stored, the upload reads no more of its input."""
    database = world.database("n1")
    stored, gate, taken = database.put_document, asyncio.Event(), 0

    async def put_chunks_when_allowed(
        request: Request, database: str, collection: str, *rest: Any, **conditions: Any
    ) -> Outcome:
        if collection == CHUNKS:
            await gate.wait()
        return await stored(request, database, collection, *rest, **conditions)

    async def endless_stream() -> AsyncIterator[bytes]:
        nonlocal taken
        while not gate.is_set():
            taken += 1
            yield bytes(CHUNK_BYTES)

    database.put_document = put_chunks_when_allowed
    upload = asyncio.ensure_future(
        database.files.write(world.request(timeout_ms=60_000), "shop", "film", endless_stream(), media_type="x/y")
    )
    await world.wait_until("all has come that is taken", lambda: taken == CHUNKS_IN_FLIGHT_MAX + 2)
    for _ in range(100):
        await asyncio.sleep(0)
    assert taken == CHUNKS_IN_FLIGHT_MAX + 2
    gate.set()
    written = await upload
    assert written.file is not None
    assert written.file.length == taken * CHUNK_BYTES


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("chunk_count", [1, 3])
async def test_concurrent_uploads_are_limited_per_database(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, chunk_count: int
) -> None:
    monkeypatch.setattr("raftdoc.database.files.upload.FILE_STARTS_MAX", 1)
    await world.create("other")
    write, content = partial(world.database("n1").files.write, media_type="x/y"), bytes(chunk_count * CHUNK_BYTES)
    make, has_started, goes_on = FileVersions.ensure_collections, asyncio.Event(), asyncio.Event()

    async def hold_first(*arguments: Any) -> None:
        if not has_started.is_set():
            has_started.set()
            await goes_on.wait()
        await make(*arguments)

    monkeypatch.setattr(FileVersions, "ensure_collections", hold_first)
    early = asyncio.gather(
        *[write(world.request(timeout_ms=60_000), "shop", name, stream_of(content)) for name in "ab"]
    )
    await has_started.wait()
    with pytest.raises(OverBudget) as refused:
        await write(world.request(timeout_ms=20), "shop", "late", stream_of(content))
    assert refused.value.outcome == "not_applied"
    await put(world, "tiny", SMALL)
    await write(world.request(), "other", "a", stream_of(content))
    assert len(await documents(world, CHUNKS)) == 1
    goes_on.set()
    await early
    assert await content_of(world, "b") == content


async def test_small_uploads_have_a_separate_concurrency_limit(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    write, content = partial(world.database("n1").files.write, media_type="x/y"), bytes(CHUNK_BYTES // 2)
    with monkeypatch.context() as patch:
        patch.setattr("raftdoc.database.files.upload.FILE_STARTS_MAX", 0)
        assert (await write(world.request(), "shop", "a", stream_of(content))).is_new
    await world.create("other")
    monkeypatch.setattr("raftdoc.database.files.upload.FILE_SMALL_STARTS_MAX", 0)
    with pytest.raises(OverBudget):
        await write(world.request(timeout_ms=20), "other", "a", stream_of(content))


async def test_long_upload_releases_its_slot_while_reading_input_and_then_queues_again(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.database.files.upload.FILE_STARTS_MAX", 1)
    write: Any = world.database("n1").files.write
    # Force chunks to wait for a free send slot.
    monkeypatch.setattr(write.__self__, "_slots", asyncio.Semaphore(1))
    has_started = asyncio.Event()

    async def slow_stream() -> AsyncIterator[bytes]:
        yield bytes(CHUNKS_IN_FLIGHT_MAX * CHUNK_BYTES + 1)
        short = asyncio.ensure_future(put(world, "short", bytes(CHUNK_BYTES), check=lambda _: has_started.set()))
        await has_started.wait()
        yield bytes(CHUNK_BYTES)
        assert short.result().is_new

    await write(world.request(), "shop", "film", slow_stream(), media_type="x/y")


async def test_long_upload_does_not_queue_again_while_its_chunks_have_free_send_slots(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.database.files.upload.FILE_STARTS_MAX", 1)
    write: Any = world.database("n1").files.write

    async def film_stream() -> AsyncIterator[bytes]:
        yield bytes(CHUNKS_IN_FLIGHT_MAX * CHUNK_BYTES)
        # Another upload takes the only upload slot.
        (starts,) = write.__self__._starts.values()
        await starts.acquire()
        yield bytes(CHUNK_BYTES)

    written = await asyncio.wait_for(write(world.request(), "shop", "film", film_stream(), media_type="x/y"), 30)
    assert written.file.length == (CHUNKS_IN_FLIGHT_MAX + 1) * CHUNK_BYTES


@pytest.mark.parametrize("content", [SMALL, LARGE])
async def test_upload_retries_after_transient_errors(world: InProcessCluster, content: bytes) -> None:
    """A stalled disk or a lost leader delays an upload, but does not fail it."""
    database = world.database("n1")
    failures = iter([Unavailable("the disk does not respond"), OutcomeUnknown("lost sight of"), None] * 9)
    stored, committed = database.put_document, database.commit_transaction

    async def flaky_put(*arguments: Any, **conditions: Any) -> Outcome:
        failure = next(failures)
        if isinstance(failure, Unavailable):
            raise failure
        outcome = await stored(*arguments, **conditions)
        if failure is not None:
            raise failure
        return outcome

    async def fail_first_commit(*arguments: Any, **options: Any) -> BulkResult:
        database.commit_transaction = committed
        raise Unavailable("the disk does not respond")

    database.put_document, database.commit_transaction = flaky_put, fail_first_commit
    files = database.files
    await files.write(world.request(), "shop", "film", stream_of(content), media_type="x/y")
    database.put_document = stored
    assert await content_of(world, "film") == content
    assert not await cleanup_records(world)


async def test_chunk_is_retried_for_as_long_as_the_upload_extends_its_deadline(world: InProcessCluster) -> None:
    database = world.database("n1")
    request, stored = world.request(), database.put_document
    owner, failing_until_ns = SimpleNamespace(request=request), request.deadline_ns + 10**9

    async def put_later(*arguments: Any, **conditions: Any) -> Outcome:
        owner.request = world.request()
        if arguments[2] == "fs.chunks" and database.now_ns() < failing_until_ns:
            raise Unavailable("there is no leader")
        return await stored(*arguments, **conditions)

    database.put_document = put_later
    await database.files.write(request, "shop", "film", stream_of(LARGE), media_type="x/y", owner=owner)
    assert await content_of(world, "film") == LARGE


async def test_retried_upload_and_delete_are_replayed_in_a_sharded_database(world: InProcessCluster) -> None:
    await world.database("n1").create_database(world.request(), "big", {"parts": 3})

    async def upload(content: bytes, on: str) -> FileWriteResult:
        def identify(digest: bytes) -> Idempotency:
            return Idempotency("k1", digest[:16])

        files = world.database(on).files
        return await files.write(
            world.request(),
            "big",
            "film",
            stream_of(content),
            media_type="x/y",
            condition=require_new,
            identify=identify,
        )

    first = await upload(LARGE, "n1")
    key = Idempotency("k2", bytes(16))
    gone = [await world.database(on).files.delete(world.request(), "big", "film", key=key) for on in ("n2", "n3")]
    assert [deleted.replayed for deleted in gone] == [False, True]
    assert await upload(LARGE, "n3") == first._replace(replayed=True)
    with pytest.raises(KeyReused):
        await upload(SMALL, "n1")


# Files written by GridFS drivers ------------------------------------------------------------------


def driver_file_document(**members: Any) -> dict[str, Any]:
    """Return a document of `fs.files` as a driver writes it."""
    uploaded = {"$date": "2026-01-01T00:00:00Z"}
    return {"_id": "logo", "length": 3, "chunkSize": 9, "uploadDate": uploaded, "filename": "logo"} | members


@pytest.mark.parametrize("id", ["logo", {"$oid": "65f0" * 6}])
def test_etag_differs_between_versions_even_if_a_driver_reuses_the_id(id: Any) -> None:
    old, new = (
        driver_file_document(_id=id),
        driver_file_document(_id=id, uploadDate={"$date": "2026-01-01T00:00:00.001Z"}),
    )
    assert parse_file_document(old).etag != parse_file_document(new).etag


@pytest.mark.parametrize("change", [{"contentType": "image/png"}, {"metadata": {"contentType": "image/png"}}])
def test_etag_changes_if_a_driver_changes_the_media_type(change: dict[str, Any]) -> None:
    assert parse_file_document(driver_file_document()).etag != parse_file_document(driver_file_document(**change)).etag


def test_driver_sha256_metadata_is_used_only_if_it_is_a_full_hex_digest() -> None:
    digest = hashlib.sha256(b"new")
    text = digest.hexdigest()
    forms = [text, text.upper(), base64.b64encode(digest.digest()).decode(), f"sha256:{text}", text[:8], 7]
    assert [parse_file_document(driver_file_document(metadata={"sha256": form})).sha256 for form in forms] == [
        text,
        text,
        "",
        "",
        "",
        "",
    ]


async def test_leftover_chunks_of_a_deleted_file_are_not_served_for_a_new_one_with_its_id(
    world: InProcessCluster,
) -> None:
    """A deleted file's chunks stay for a while, and with shards no unique index stops a driver from adding more."""
    database = world.database("n1")
    await database.create_database(world.request(), "big", {"parts": 2})

    async def put_as_driver(chunk: str, content: bytes) -> None:
        data = {"$binary": {"base64": base64.b64encode(content).decode(), "subType": "00"}}
        for name, each in (
            (CHUNKS, {"_id": chunk, "files_id": "logo", "n": 0, "data": data}),
            (FILES, driver_file_document()),
        ):
            body = encode_json(each)
            await database.put_document(
                world.request(), "big", name, each["_id"], body, if_match=None, if_none_match=True
            )

    await put_as_driver("a", b"old")
    await database.files.delete(world.request(), "big", "logo")
    await put_as_driver("b", b"new")
    file = await database.files.get(world.request(), "big", "logo")
    with pytest.raises(Unavailable, match="chunk 0 of logo is stored twice"):
        await anext(database.files.read(world.request(), "big", file))


async def store_as_driver(world: InProcessCluster, content: bytes, **members: Any) -> None:
    """Store a file as a driver does: first its chunks (one byte each, with new ids), then its document."""
    database, file = world.database("n1"), driver_file_document(length=len(content), chunkSize=1, **members)
    for n in range(len(content)):
        id = f"{content.hex()}-{n}"
        data = {"$binary": {"base64": base64.b64encode(content[n : n + 1]).decode(), "subType": "00"}}
        chunk = encode_json({"_id": id, "files_id": file["_id"], "n": n, "data": data})
        await database.create_document(world.request(), "shop", CHUNKS, id, chunk)
    await database.create_document(world.request(), "shop", FILES, file["_id"], encode_json(file))


async def test_download_fails_if_a_driver_replaces_the_file_under_the_same_id(world: InProcessCluster) -> None:
    database = world.database("n1")
    await store_as_driver(world, b"old")
    file = await database.files.get(world.request(), "shop", "logo")
    reading = database.files.read(world.request(), "shop", file)
    assert await anext(reading) == b"o"
    # Let the prefetch of the next chunk start before the deletion.
    await asyncio.sleep(0)
    for collection in (FILES, CHUNKS):
        everything = UpdateSpec(filter={}, is_delete=True, multi=True)
        await database.change_documents(world.request(), "shop", collection, everything)
    await store_as_driver(world, b"new", uploadDate={"$date": "2026-01-02T00:00:00Z"})
    with pytest.raises(Unavailable, match="of logo"):
        _ = [piece async for piece in reading]
    assert await content_of(world, "logo") == b"new"


async def test_download_of_a_driver_file_completes_after_it_is_replaced_over_http(world: InProcessCluster) -> None:
    files = world.database("n1").files
    await store_as_driver(world, b"old")
    reading = files.read(world.request(), "shop", await files.get(world.request(), "shop", "logo"))
    first = await anext(reading)
    await put(world, "logo", SMALL)
    assert first + b"".join([piece async for piece in reading]) == b"old"


async def test_upload_does_not_replace_a_version_that_a_driver_has_just_renamed(world: InProcessCluster) -> None:
    database = world.database("n1")
    await store_as_driver(world, b"old")

    async def rename() -> list[TransactionWrite]:
        """Rename the file after the search for its versions, but before the transaction."""
        body = encode_json(driver_file_document(chunkSize=1, filename="kept"))
        await database.put_document(world.request(), "shop", FILES, "logo", body, if_match=None, if_none_match=False)
        return []

    empty = parse_file_document(driver_file_document(_id="empty", length=0))
    written = await FileVersions(database, Random(0)).replace_or_delete(
        world.request(), "shop", "logo", empty, None, own=rename
    )
    assert (await content_of(world, "kept"), await content_of(world, "logo")) == (b"old", b"")
    assert written.is_new


async def test_list_and_get_pick_the_same_version_if_upload_times_are_equal(world: InProcessCluster) -> None:
    for id in ("b", "a", "c"):
        await store_as_driver(world, id.encode(), _id=id)
    files = world.database("n1").files
    listed = await files.list(world.request(), "shop", prefix="logo", limit=9)
    assert listed.files == [await files.get(world.request(), "shop", "logo")]


async def test_session_token_of_a_replayed_delete_covers_the_original_write(world: InProcessCluster) -> None:
    await put(world, "film", SMALL)
    first, again = world.request(), world.request()
    for request in (first, again):
        await world.database("n1").files.delete(request, "shop", "film", key=Idempotency("k1", bytes(16)))
    assert again.report.indexes >= first.report.indexes > ()


@pytest.mark.parametrize("options", [{}, {"parts": 2}])
async def test_upload_cannot_reuse_the_idempotency_key_of_another_rejected_request(options: dict[str, object]) -> None:
    async with InProcessCluster(1) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", options)
        await database.create_collection(world.request(), "shop", "orders", {})
        await database.create_document(world.request(), "shop", "orders", 1, b'{"_id":1}')
        with pytest.raises(DuplicateKey):
            await database.create_document(world.request(key="k"), "shop", "orders", 1, b'{"_id":1}')
        with pytest.raises(KeyReused):
            await put(world, "film", SMALL, identify=lambda digest: Idempotency("k", digest[:16]))


async def test_key_that_expires_during_its_lookup_is_not_replayed_for_other_content(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = DayOffsetClock()
    async with InProcessCluster(1, clock=clock) as world:
        await world.create("shop")
        database = world.database("n1")
        commit = database.commit_transaction

        async def commit_later(*arguments: Any, **options: Any) -> BulkResult:
            clock.days = 2
            return await commit(*arguments, **options)

        def identify(digest: bytes) -> Idempotency:
            return Idempotency("k", digest[:16])

        first = await put(world, "film", SMALL, identify=identify)
        monkeypatch.setattr(database, "commit_transaction", commit_later)
        with pytest.raises(KeyReused):
            await put(world, "film", b"other", identify=identify)
        for _ in range(2):
            assert (await put(world, "film", SMALL, identify=identify)).file == first.file


@pytest.mark.parametrize("content", [SMALL, LARGE], ids=["small", "large"])
async def test_upload_that_fails_after_only_creating_collections_reports_not_applied(
    content: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def raise_deadline_exceeded(*_: object) -> None:
        raise DeadlineExceeded("the collection was made, but cannot be read in time")

    monkeypatch.setattr(MetadataReads, "get_collection_here", raise_deadline_exceeded)
    async with InProcessCluster(1) as world:
        await world.create("shop")
        with pytest.raises(DeadlineExceeded) as failed:
            await put(world, "a.png", content)
        assert failed.value.outcome == "not_applied"


@pytest.mark.parametrize("old", [b"old", b""])
@pytest.mark.parametrize("is_meanwhile", [False, True])
async def test_garbage_collector_keeps_new_driver_chunks_under_the_id_of_a_deleted_file(
    monkeypatch: pytest.MonkeyPatch, old: bytes, is_meanwhile: bool
) -> None:
    """A driver writes a file's document last, so nothing shows that its upload is in progress."""
    async with InProcessCluster(1) as world:
        await world.create("shop")
        database, everything = world.database("n1"), UpdateSpec(filter={}, is_delete=True, multi=True)
        await put(world, "other", SMALL)
        await store_as_driver(world, old)
        await database.files.delete(world.request(), "shop", "logo")
        change = database.change_documents

        async def begin_upload() -> None:
            await change(world.request(), "shop", CHUNKS, everything)
            await database.create_document(world.request(), "shop", CHUNKS, "new", b'{"_id":"new","files_id":"logo"}')

        async def change_late(*arguments: Any) -> Any:
            monkeypatch.undo()
            await begin_upload()
            return await change(*arguments)

        if is_meanwhile and old:
            monkeypatch.setattr(type(database), "change_documents", lambda _, *arguments: change_late(*arguments))
        else:
            await begin_upload()
        await collect_garbage_now(world)
        assert [chunk["_id"] for chunk in await documents(world, CHUNKS)] == ["new"]
        assert not await cleanup_records(world)


@pytest.mark.parametrize("options", [{}, {"parts": 2}])
async def test_chunks_of_a_deleted_file_are_collected_in_several_batches(
    monkeypatch: pytest.MonkeyPatch, options: dict[str, object]
) -> None:
    monkeypatch.setattr("raftdoc.database.files.garbage_collector.CHUNKS_PER_BATCH", 2)
    monkeypatch.setattr("raftdoc.database.files.versions.FILE_KEPT_MS", -1000)
    async with InProcessCluster(1) as world:
        await world.database("n1").create_database(world.request(), "shop", options)
        await store_as_driver(world, b"chunks")
        await world.database("n1").files.delete(world.request(), "shop", "logo")
        await world.processes[world.ids[0]].file_keeper.collect_garbage("shop")
        assert await find_first_page(world.database("n1"), world.request(), "shop", CHUNKS, {}) == ([], False)


@pytest.mark.parametrize("content", [b"", SMALL])
async def test_natively_uploaded_file_is_deleted_without_searching_for_its_chunks(
    monkeypatch: pytest.MonkeyPatch, content: bytes
) -> None:
    """A search needs every shard, and scans all chunks if a driver has dropped the collection with its index."""
    async with InProcessCluster(1) as world:
        await world.create("shop")
        await put(world, "other", SMALL)
        await put(world, "logo", content)
        monkeypatch.delattr("raftdoc.database.files.versions.find_chunk_ids")
        await world.database("n1").files.delete(world.request(), "shop", "logo")
        await collect_garbage_now(world)
        assert len(await documents(world, CHUNKS)) == 1


async def test_chunks_of_a_driver_file_are_collected_even_if_it_looks_like_a_native_upload() -> None:
    async with InProcessCluster(1) as world:
        await world.create("shop")
        await store_as_driver(world, b"old", _id={"$oid": "1" * 24}, metadata={"sha256": "0" * 64})
        await world.database("n1").files.delete(world.request(), "shop", "logo")
        await collect_garbage_now(world)
        assert not await documents(world, CHUNKS)


@pytest.mark.parametrize("content", [SMALL, LARGE], ids=["small", "large"])
async def test_upload_recreates_the_indexes_after_a_driver_has_dropped_the_bucket(content: bytes) -> None:
    """The drop leaves the name's entry in `fs.upkeep`. A driver creates indexes only for a bucket without files."""
    async with InProcessCluster(1) as world:
        await world.create("shop")
        database = world.database("n1")
        await put(world, "logo", SMALL)
        for collection in (FILES, CHUNKS):
            await database.drop_collection(world.request(), "shop", collection)
        await put(world, "logo", content)
        for collection in (FILES, CHUNKS):
            assert len(await database.list_indexes(world.request(), "shop", collection)) == 1


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("dropped", [(CHUNKS,), (FILES, CHUNKS)])
async def test_an_upload_fails_if_its_first_chunks_were_dropped(dropped: tuple[str, ...]) -> None:
    async with InProcessCluster(1) as world:
        await world.create("shop")
        database = world.database("n1")

        async def content() -> AsyncIterator[bytes]:
            yield 2 * LARGE
            for collection in dropped:
                await database.drop_collection(world.request(), "shop", collection)
            yield LARGE

        with pytest.raises(Conflict, match="send the file again"):
            await database.files.write(world.request(), "shop", "film", content(), media_type="video/mp4")
        assert await documents(world, FILES) == []
        assert len(await cleanup_records(world)) == 1
        await put(world, "film", LARGE)
        assert await content_of(world, "film") == LARGE


async def test_interrupted_upload_leaves_no_collection_without_its_index(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """After a driver has dropped the bucket, an upload treats `fs.files` as proof that the setup is complete."""
    async with InProcessCluster(1) as world:
        await world.create("shop")
        database = world.database("n1")
        await put(world, "logo", SMALL)
        await database.drop_collection(world.request(), "shop", FILES)
        create_index = database.create_index

        async def fail_files_index_once(request: Request, name: str, collection: str, index: Any) -> Any:
            if collection == FILES:
                monkeypatch.undo()
                raise DeadlineExceeded("there is no time")
            return await create_index(request, name, collection, index)

        monkeypatch.setattr(database, "create_index", fail_files_index_once)
        with pytest.raises(DeadlineExceeded):
            await put(world, "logo", SMALL)
        await put(world, "logo", SMALL)
        assert len(await database.list_indexes(world.request(), "shop", FILES)) == 1


@pytest.mark.parametrize("name", ["data:1.png", "DATA:1,2.png", "data:a/b\r\nMore: c,1.png", "a:b#c.png", "//[a.png"])
def test_media_type_is_guessed_only_from_the_file_extension(name: str) -> None:
    assert guess_media_type(name) == "image/png"


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("content", [SMALL, LARGE], ids=["small", "large"])
async def test_upload_that_violates_a_unique_index_raises_duplicate_key(
    world: InProcessCluster, content: bytes
) -> None:
    index: dict[str, Any] = {"fields": {"metadata.sha256": 1}, "unique": True}
    await world.database("n1").create_index(world.request(), "shop", FILES, index)
    await asyncio.gather(*[put(world, "one", content, on=node) for node in ("n1", "n2", "n3")])
    for node in ("n1", "n2"):
        with pytest.raises(DuplicateKey):
            await put(world, "other", content, on=node)
    assert [file["filename"] for file in await documents(world, FILES)] == ["one"]


@pytest.mark.parametrize("odd", [{"filename": ["b"]}, {"filename": "b", "uploadDate": {"year": 2020}}])
async def test_file_list_skips_a_malformed_file_document(world: InProcessCluster, odd: dict[str, Any]) -> None:
    database = world.database("n1")
    for name in ("a", "c"):
        await put(world, name, SMALL)
    body = encode_json({"_id": 1, "length": 0, "chunkSize": 1, **odd})
    await database.put_document(world.request(), "shop", FILES, 1, body, if_match=None, if_none_match=False)
    first = await database.files.list(world.request(), "shop", limit=1)
    rest = await database.files.list(world.request(), "shop", limit=9, after=first.after)
    assert [file.name for file in (*first.files, *rest.files)] == ["a", "c"]


async def test_garbage_collection_round_ends_even_if_more_records_become_due(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The node's other databases wait for the round to end."""
    numbers, delete = list(range(1, 10)), ChunkGarbageCollector._process_deletion_note

    async def delete_and_add(keeper: ChunkGarbageCollector, database: str, note: dict[str, Any]) -> None:
        await delete(keeper, database, note)
        if numbers:
            await put_due_record(world, numbers.pop(), files_id="gone")

    monkeypatch.setattr("raftdoc.database.files.garbage_collector.NOTES_PER_BATCH", 1)
    monkeypatch.setattr("raftdoc.database.files.garbage_collector.DATABASE_BUDGET_MS", 0)
    monkeypatch.setattr(ChunkGarbageCollector, "_process_deletion_note", delete_and_add)
    async with InProcessCluster(1) as world:
        await world.create("shop")
        await put_due_record(world, 0, files_id="gone")
        await world.processes[world.ids[0]].file_keeper.collect_garbage("shop")
        assert 0 < len(numbers) < 9


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("options", [{}, {"whole": True}])
async def test_chunk_index_is_unique_in_a_sharded_database(world: InProcessCluster, options: dict[str, object]) -> None:
    database = world.database("n1")
    await database.create_database(world.request(), "big", {"parts": 2})
    await database.create_collection(world.request(), "big", CHUNKS, options)
    await database.files.write(world.request(), "big", "film", stream_of(SMALL), media_type="video/mp4")
    (index,) = await database.list_indexes(world.request(), "big", CHUNKS)
    assert index.info.definition.unique


async def test_newer_malformed_file_document_does_not_hide_a_valid_version(world: InProcessCluster) -> None:
    database = world.database("n1")
    await put(world, "logo", b"old")
    unfinished = encode_json({"_id": 1, "filename": "logo", "uploadDate": {"$date": "2200-01-01T00:00:00Z"}})
    await database.create_document(world.request(), "shop", FILES, 1, unfinished)
    assert await content_of(world, "logo") == b"old"
    judged: list[StoredFile | None] = []
    await put(world, "logo", b"new", condition=judged.append)
    assert None not in judged
    assert await content_of(world, "logo") == b"new"


async def test_delete_is_rejected_if_the_versions_do_not_fit_in_one_query_response() -> None:
    async with InProcessCluster(1) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", {"parts": 2})
        for id in range(20):
            await store_as_driver(world, b"", _id=id, metadata={"text": "x" * 1_000_000})
        with pytest.raises(LimitReached, match="versions of logo"):
            await database.files.delete(world.request(), "shop", "logo")
        left, _ = await find_first_page(database, world.request(), "shop", FILES, {"projection": {"_id": 1}})
        assert len(left) == 20


async def request_with_grants(world: InProcessCluster, verbs: dict[str, Any]) -> Request:
    """Enable access control, and return a request from a user who has the given verbs for each collection."""
    database, request = world.database("n1"), world.request()
    grants = parse_grants([{"database": "shop", "collection": name, "verbs": each} for name, each in verbs.items()])
    for name, roles in (("ada", ("root",)), ("bob", ())):
        change = UserChange(password="correct horse", roles=roles, grants=grants)
        await database.accounts.set_user(request, name, change, must_exist=False)
        caller = database.access.finish_login(name, database.access.get_scram_keys(name, ""), "", is_right=True)
        request = world.request()._replace(caller=caller)
    return request


async def test_changing_a_readable_but_not_writable_file_raises_access_denied(world: InProcessCluster) -> None:
    files = world.database("n1").files
    for name in ("own", "other"):
        await put(world, name, SMALL)
    own = {"write": {"filter": {"filename": "own"}}}
    request = await request_with_grants(world, {"*": ["read"], CHUNKS: ["write"], UPKEEP: ["write"], FILES: own})
    with pytest.raises(AccessDenied):
        await files.delete(request.fork(), "shop", "other")
    with pytest.raises(AccessDenied):
        await files.write(request.fork(), "shop", "other", stream_of(SMALL), media_type="image/png")
    await files.delete(request, "shop", "own")


async def test_upload_cannot_replace_a_file_that_a_read_filter_hides(world: InProcessCluster) -> None:
    files = world.database("n1").files
    await put(world, "other", SMALL)
    request = await request_with_grants(world, {"*": ["write"], "fs.*": {"read": {"filter": {"filename": "own"}}}})

    async def upload(name: str, **options: Any) -> FileWriteResult:
        return await files.write(request.fork(), "shop", name, stream_of(b"new"), media_type="text/plain", **options)

    with pytest.raises(AccessDenied, match="other is taken"):
        await upload("other")
    assert [(await upload("own")).is_new for _ in range(2)] == [True, False]
    for is_retry in (False, True):
        assert (await upload("free", identify=lambda digest: Idempotency("once", digest[:16]))).replayed == is_retry


async def test_read_filter_that_hides_chunks_denies_downloads_but_allows_deletes(world: InProcessCluster) -> None:
    files = world.database("n1").files
    await put(world, "own", SMALL)
    request = await request_with_grants(world, {"*": ["write"], "fs.*": {"read": {"filter": {"filename": "own"}}}})
    file = await files.get(request.fork(), "shop", "own")
    with pytest.raises(AccessDenied, match="filter"):
        await anext(files.read(request.fork(), "shop", file))
    await files.delete(request, "shop", "own")


async def test_file_with_too_many_malformed_versions_raises_limit_reached(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.database.files.versions.VERSIONS_MAX", 2)
    files = world.database("n1").files
    await put(world, "logo", SMALL)
    for id in range(3):
        await store_as_driver(world, b"", _id=id, uploadDate=[{"$date": "2200-01-01T00:00:00Z"}])
    with pytest.raises(LimitReached, match="versions of logo"):
        await files.get(world.request(), "shop", "logo")
    with pytest.raises(LimitReached, match="versions of logo"):
        await files.delete(world.request(), "shop", "logo")
    with pytest.raises(LimitReached, match="versions of logo"):
        await files.list(world.request(), "shop", limit=1)


@pytest.mark.parametrize("member", ["md5", "hash"])
async def test_extra_binary_field_in_a_chunk_is_not_read_as_file_content(world: InProcessCluster, member: str) -> None:
    await put(world, "logo", SMALL)
    (chunk,) = await documents(world, CHUNKS)
    marked = encode_json(chunk | {member: {"$binary": {"base64": "aGkh", "subType": "00"}}})
    await world.database("n1").put_document(
        world.request(), "shop", CHUNKS, chunk["_id"], marked, if_match=None, if_none_match=False
    )
    assert await content_of(world, "logo") == SMALL


async def test_delete_yields_to_the_event_loop_between_file_versions(monkeypatch: pytest.MonkeyPatch) -> None:
    end, events = FileVersions._build_removal_writes, list[str]()

    async def end_and_record(*arguments: Any) -> list[TransactionWrite]:
        events.append("version")
        asyncio.get_running_loop().call_soon(events.append, "other")
        return await end(*arguments)

    monkeypatch.setattr(FileVersions, "_build_removal_writes", end_and_record)
    async with InProcessCluster(1) as world:
        await world.create("shop")
        for id in range(3):
            await store_as_driver(world, b"%d" % id, _id=id)
        await world.database("n1").files.delete(world.request(), "shop", "logo")
    assert events == ["version", "other"] * 3


async def test_upload_survives_a_lost_response_even_if_a_filter_hides_its_cleanup_record(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    database = world.database("n1")
    await put(world, "own", SMALL)
    request = await request_with_grants(world, {"*": ["write"], "fs.*": {"read": {"filter": {"filename": "own"}}}})
    put_document = database.put_document

    async def lose_response(*arguments: Any, **options: Any) -> Outcome:
        monkeypatch.undo()
        await put_document(*arguments, **options)
        raise OutcomeUnknown("the leader has changed")

    monkeypatch.setattr(database, "put_document", lose_response)
    written = await database.files.write(request, "shop", "own", stream_of(LARGE), media_type="video/mp4")
    assert written.file == await database.files.get(request.fork(), "shop", "own")


async def test_lagging_replica_does_not_serve_chunks_of_an_earlier_file_with_the_same_id() -> None:
    async with InProcessCluster(3) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", {"parts": 2})
        old = (await put(world, "logo", b"o")).file
        assert old is not None
        for id in world.ids:
            # After this read, every node has applied the old chunk.
            await find_first_page(world.database(id), world.request(), "shop", CHUNKS, {"filter": {"files_id": old.id}})
        parts = world.processes[world.ids[0]].directory.catalog.databases["shop"].parts
        slow = next(id for id in world.ids if not any(world.node(id).replicas[part].is_leader for part in parts))
        carry = world.hub.schedule_delivery

        def drop_entries_for_slow_node(sender: Any, receiver: Any, items: list[Any]) -> None:
            held = [item for item in items if getattr(item[1], "entries", None) and item[0] in parts]
            carry(sender, receiver, [item for item in items if receiver != slow or item not in held])

        world.hub.schedule_delivery = drop_entries_for_slow_node
        other = next(id for id in world.ids if id != slow)
        for collection in (FILES, CHUNKS):
            everything = UpdateSpec(filter={}, is_delete=True, multi=True)
            await world.database(other).change_documents(world.request(), "shop", collection, everything)
        await store_as_driver(world, b"new", _id=old.id, metadata={"sha256": hashlib.sha256(b"new").hexdigest()})
        files = world.database(slow).files
        new = await files.get(world.request(), "shop", "logo")
        asyncio.get_running_loop().call_later(0.05, setattr, world.hub, "schedule_delivery", carry)
        assert [piece async for piece in files.read(world.request(), "shop", new, 0, 1)] == [b"n"]


async def test_file_document_with_a_length_beyond_64_bits_is_not_listed(world: InProcessCluster) -> None:
    await put(world, "ink", SMALL)
    huge = encode_json(driver_file_document(_id=1, length=2.0**64))
    await world.database("n1").create_document(world.request(), "shop", FILES, 1, huge)
    listed = await world.database("n1").files.list(world.request(), "shop", limit=10)
    assert [file.name for file in listed.files] == ["ink"]


@pytest.mark.parametrize("sizes", [(2, 2, 2, 1), (1, 2, 2, 2), (3, 2, 2), (3, 1, 2, 1), (2, 1, 3, 1)], ids=str)
async def test_range_has_the_right_bytes_or_fails_whatever_the_sizes_of_the_chunks(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, sizes: tuple[int, ...]
) -> None:
    monkeypatch.setattr("raftdoc.database.files.download.CHECKED_CHUNKS_PER_QUERY", 2)
    database, content = world.database("n1"), b"abcdefg"
    for n, size in enumerate(sizes):
        data = {"$binary": {"base64": base64.b64encode(content[sum(sizes[:n]) :][:size]).decode(), "subType": "00"}}
        chunk = encode_json({"_id": n, "files_id": "logo", "n": n, "data": data})
        await database.create_document(world.request(), "shop", CHUNKS, n, chunk)
    file = parse_file_document(driver_file_document(length=len(content), chunkSize=2))
    for start in (4, 6, 2, 0, 5):
        pieces = database.files.read(world.request(), "shop", file, start, start + 1)
        if all(size == 2 or n == 3 for n, size in enumerate(sizes[: start // 2 + 1])) and start // 2 < len(sizes):
            assert [piece async for piece in pieces] == [content[start : start + 1]]
        else:
            with pytest.raises(Unavailable):
                await anext(pieces)
