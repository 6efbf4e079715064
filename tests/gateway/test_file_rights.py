"""The chunks of a file have the rights of that file, and chunks without a file belong to their uploader."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from typing import Any, NamedTuple

import pytest
import pytest_asyncio
from gridfs import AsyncGridFSBucket, NoFile
from pymongo import AsyncMongoClient, DeleteMany, DeleteOne, InsertOne, ReplaceOne, UpdateOne
from pymongo.errors import OperationFailure, PyMongoError

from raftdoc.access.grants import Grant, Verb
from raftdoc.gateway.server import GatewayServer
from raftdoc.limits import FILTER_VALUES_MAX
from tests.database.world import InProcessCluster
from tests.support.long import long_case

from .users import PASSWORD, add_user

OWN: Any = {"metadata.owner": "$user.name"}
BOTH: Any = {Verb.READ: None, Verb.WRITE: None}
BUCKETS = [("fs", {}), ("my.photos", {"parts": 3})]
BUCKET_IDS = ["fs", "sharded photos"]


class Bucket(NamedTuple):
    """One user's view of a bucket."""

    client: Any
    name: str

    @property
    def files(self) -> Any:
        return self.client.shop[self.name].files

    @property
    def chunks(self) -> Any:
        return self.client.shop[self.name].chunks

    @property
    def upkeep(self) -> Any:
        return self.client.shop[self.name].upkeep

    @property
    def driver(self) -> AsyncGridFSBucket:
        return AsyncGridFSBucket(self.client.shop, self.name, chunk_size_bytes=2)

    async def upload(self, id: str, owner: str) -> None:
        await self.driver.upload_from_stream_with_id(id, id, id.encode(), metadata={"owner": owner})

    async def download(self, id: str) -> bytes:
        return await (await self.driver.open_download_stream(id)).read()

    async def list_chunks(self) -> list[Any]:
        return list(await self.chunks.find(sort=[("files_id", 1), ("n", 1)]).to_list())


class Users(NamedTuple):
    root: Bucket
    eve: Bucket
    bob: Bucket


def chunk(file: Any, n: int = 0, **fields: Any) -> dict[str, Any]:
    return {"files_id": file, "n": n, "data": b"zz", **fields}


@pytest_asyncio.fixture(params=BUCKETS, ids=BUCKET_IDS)
async def users(request: Any, world: InProcessCluster, gateway: GatewayServer) -> AsyncIterator[Users]:
    """The administrator has stored the files `eves` and `bobs` for their owners, so the files have no claims."""
    name, options = request.param
    await world.database("n1").create_database(world.request(), "shop", options)
    grants = [Grant("shop", each, BOTH) for each in (f"{name}.chunks", f"{name}.upkeep", "notes", "view")]
    grants.append(Grant("shop", f"{name}.files", {Verb.READ: OWN, Verb.WRITE: OWN}))
    await add_user(world, "ada", "root")
    async with AsyncExitStack() as stack:
        buckets = []
        for user in ("ada", "eve", "bob"):
            if user != "ada":
                await add_user(world, user, grants=tuple(grants))
            client: Any = AsyncMongoClient("127.0.0.1", gateway.port, username=user, password=PASSWORD)
            buckets.append(Bucket(await stack.enter_async_context(client), name))
        for owner in ("eve", "bob"):
            await buckets[0].upload(f"{owner}s", owner)
        yield Users(*buckets)


sharded = pytest.mark.parametrize("users", [long_case(BUCKETS[0]), BUCKETS[1]], ids=BUCKET_IDS, indirect=True)
"""For rules that do not depend on the number of shards. The unsharded case runs only with `--long`."""


async def add_foreign_chunks(users: Users) -> list[str]:
    """Add chunks without a file, and return all file ids that do not belong to Bob."""
    await users.eve.chunks.insert_one(chunk("unfinished"))
    await users.root.chunks.insert_one(chunk("unclaimed"))
    await users.eve.upload("deleted", "eve")
    await users.eve.files.delete_one({"_id": "deleted"})
    return ["eves", "unfinished", "unclaimed", "deleted"]


async def test_every_read_finds_only_the_chunks_of_own_files_and_uploads(users: Users) -> None:
    root, _, bob = users
    await add_foreign_chunks(users)
    await bob.chunks.insert_one(chunk("draft"))
    await root.client.shop.notes.insert_one({"_id": 1, "n": 0})
    stored, chunks, notes = await root.list_chunks(), bob.chunks, bob.client.shop.notes
    own = [each for each in stored if each["files_id"] in ("bobs", "draft")]
    assert await bob.list_chunks() == own
    for each in stored:
        for field in ("_id", "files_id"):
            assert (await chunks.find_one({field: each[field]}) is not None) == (each in own)
        assert await chunks.find_one({"files_id": each["files_id"], "n": each["n"]}) == (each if each in own else None)
    assert await chunks.count_documents({}) == await chunks.estimated_document_count() == len(own)
    assert await chunks.distinct("files_id") == ["bobs", "draft"]
    await root.client.shop.command("create", "view", viewOn=chunks.name, pipeline=[])
    assert await bob.client.shop.view.distinct("files_id") == ["bobs", "draft"]
    joins: list[Any] = [
        [{"$unionWith": chunks.name}],
        [{"$lookup": {"from": chunks.name, "pipeline": [], "as": "c"}}],
        [{"$lookup": {"from": chunks.name, "localField": "n", "foreignField": "n", "as": "c"}}],
        [
            {
                "$graphLookup": {
                    "from": chunks.name,
                    "startWith": 0,
                    "connectFromField": "n",
                    "connectToField": "n",
                    "as": "c",
                }
            }
        ],
    ]
    for pipeline in joins:
        found = await (await notes.aggregate(pipeline)).to_list()
        assert {each["files_id"] for each in found[0].get("c", found[1:])} == {"bobs", "draft"}, pipeline
    async with bob.client.start_session(snapshot=True) as session:
        assert await chunks.count_documents({}, session=session) == len(own)
    assert "totalKeysExamined" not in (await chunks.find({"files_id": "eves"}).explain())["executionStats"]


async def test_no_write_changes_or_adds_chunks_of_other_users(users: Users) -> None:
    root, _, bob = users
    files = await add_foreign_chunks(users)
    before = await root.list_chunks()
    mine = (await bob.list_chunks())[0]["_id"]

    async def attempt(write: Any, session: Any = None) -> None:
        with suppress(OperationFailure):
            await bob.chunks.bulk_write([write], session=session)

    for file in files:
        id = next(each["_id"] for each in before if each["files_id"] == file)
        writes = [
            InsertOne(chunk(file, 9)),
            InsertOne(chunk(["bobs", file], 9)),
            DeleteMany({"files_id": file}),
            DeleteOne({"_id": id}),
            UpdateOne({"_id": id}, {"$set": {"files_id": "bobs", "n": 9}}),
            UpdateOne({"_id": mine}, {"$set": {"files_id": file, "n": 9}}),
            UpdateOne({"files_id": file, "n": 9}, {"$set": {"data": b"x"}}, upsert=True),
            ReplaceOne({"_id": id}, chunk("bobs", 9), upsert=True),
        ]
        for write in writes:
            await attempt(write)
            async with bob.client.start_session() as session:
                with suppress(PyMongoError):
                    await session.with_transaction(lambda own, write=write: bob.chunks.bulk_write([write], session=own))
        with suppress(OperationFailure):
            await bob.chunks.bulk_write(writes, ordered=False)
        for made in (chunk(file, 9, _id=9), chunk("bobs", 9, _id=id)):
            with suppress(OperationFailure):
                await bob.files.aggregate([{"$replaceWith": made}, {"$merge": bob.chunks.name}])
        with suppress(NoFile):
            await bob.driver.delete(file)
        with pytest.raises(OperationFailure):
            await bob.files.insert_one({"_id": file, "metadata": {"owner": "bob"}})
        with pytest.raises(OperationFailure):
            await bob.upkeep.insert_one({"files_id": file, "delete_after": 0})
    await bob.upkeep.delete_many({})
    assert await root.list_chunks() == before
    assert await users.eve.chunks.distinct("files_id") == ["deleted", "eves", "unfinished"]


async def test_out_neither_replaces_nor_adopts_the_chunks_of_other_users(users: Users) -> None:
    root, _, bob = users
    await add_foreign_chunks(users)
    before = await root.chunks.find({"files_id": {"$ne": "bobs"}}).to_list()
    adopter = {"_id": "unfinished", "metadata": {"owner": "bob"}}
    for made, target in ((chunk("eves", 9, _id=9), bob.chunks), ({"_id": 9}, bob.chunks), (adopter, bob.files)):
        with suppress(OperationFailure):
            await bob.files.aggregate([{"$replaceWith": made}, {"$out": target.name}])
    assert await root.chunks.find({"files_id": {"$ne": "bobs", "$exists": True}}).to_list() == before
    assert await bob.chunks.find_one({"files_id": "unfinished"}) is None


@sharded
async def test_owner_can_change_chunks_in_every_way(users: Users) -> None:
    bob, new = users.bob, {"$set": {"data": b"ok"}}
    id = (await bob.list_chunks())[0]["_id"]
    writes = [
        UpdateOne({"_id": id}, new),
        UpdateOne({"files_id": "bobs", "n": 1}, {"$set": {"data": b"ay"}}),
        UpdateOne({"files_id": "upserted", "n": 0}, new, upsert=True),
        InsertOne(chunk("bobs", 2)),
        DeleteOne({"n": 2}),
    ]
    done = await bob.chunks.bulk_write(writes)
    assert (done.modified_count, done.upserted_count, done.deleted_count) == (2, 1, 1)
    assert await bob.download("bobs") == b"okay"
    await bob.chunks.aggregate([{"$set": {"data": b"me"}}, {"$merge": bob.chunks.name}])
    assert await bob.download("bobs") == b"meme"
    async with bob.client.start_session() as session, await session.start_transaction():
        await bob.chunks.insert_one(chunk("new"), session=session)
        assert await bob.chunks.count_documents({"files_id": "new"}, session=session) == 1
        file = {"_id": "new", "length": 2, "chunkSize": 2, "metadata": {"owner": "bob"}}
        await bob.files.insert_one(file, session=session)
        await bob.files.delete_one({"_id": "bobs"}, session=session)
        assert (await bob.chunks.delete_many({"files_id": "bobs"}, session=session)).deleted_count == 2
    assert await bob.download("new") == b"zz"
    assert await users.root.upkeep.distinct("files_id") == ["upserted"]


@sharded
async def test_driver_uploads_renames_aborts_and_deletes_without_leaving_anything(users: Users) -> None:
    root, eve, bob = users
    await bob.upload("report", "bob")
    await bob.driver.rename("report", "renamed")
    assert await (await bob.driver.open_download_stream_by_name("renamed")).read() == b"report"
    aborted = bob.driver.open_upload_stream_with_id("aborted", "aborted", metadata={"owner": "bob"})
    await bob.chunks.insert_one(chunk("aborted"))
    await aborted.abort()
    for id in ("report", "bobs"):
        await bob.driver.delete(id)
    assert await root.chunks.distinct("files_id") == ["eves"]
    assert await root.upkeep.find_one() is None
    await eve.upload("report", "eve")
    assert await eve.download("report") == b"report"


@sharded
async def test_chunks_follow_their_file_to_a_new_owner(users: Users) -> None:
    root, eve, bob = users
    await eve.upload("gift", "eve")
    await root.files.update_one({"_id": "gift"}, {"$set": {"metadata.owner": "bob"}})
    assert await bob.download("gift") == b"gift"
    assert await eve.chunks.find_one({"files_id": "gift"}) is None


async def test_snapshot_hides_the_earlier_chunks_of_a_reused_id(users: Users) -> None:
    _, eve, bob = users
    async with bob.client.start_session(snapshot=True) as session:
        await bob.chunks.find_one(session=session)
        await eve.driver.delete("eves")
        await bob.upload("eves", "bob")
        assert await bob.chunks.distinct("files_id", session=session) == ["bobs"]


@pytest.mark.usefixtures("serializable")
async def test_transaction_conflicts_with_a_change_of_chunks_that_it_has_read(users: Users) -> None:
    root, _, bob = users
    async with bob.client.start_session() as session:
        await session.start_transaction()
        assert len(await bob.chunks.find({"files_id": "bobs"}, session=session).to_list()) == 2
        await bob.client.shop.notes.insert_one({}, session=session)
        await root.chunks.insert_one(chunk("bobs", 2))
        with pytest.raises(OperationFailure) as conflict:
            await session.commit_transaction()
    assert conflict.value.has_error_label("TransientTransactionError")


async def test_change_stream_has_no_chunks(users: Users) -> None:
    root, _, bob = users
    async with await bob.chunks.watch() as stream:
        await root.upload("secret", "eve")
        await root.chunks.insert_one({"_id": "no chunk"})
        assert (await stream.next())["documentKey"] == {"_id": "no chunk"}


@sharded
async def test_request_for_the_chunks_of_too_many_files_is_rejected(
    users: Users, monkeypatch: pytest.MonkeyPatch
) -> None:
    await users.bob.upload("second", "bob")
    monkeypatch.setattr("raftdoc.database.chunk_access.FILTERED_FILES_MAX", 1)
    monkeypatch.setattr("raftdoc.database.chunk_access.FILTERED_READ_FILES_MAX", 1)
    for request in (users.bob.list_chunks, lambda: users.bob.chunks.delete_many({})):
        with pytest.raises(OperationFailure, match="select fewer by files_id"):
            await request()
    await users.bob.upload("third", "bob")
    assert await users.bob.download("third") == b"third"


@sharded
async def test_user_with_thousands_of_files_can_count_and_join_their_chunks(users: Users) -> None:
    root, _, bob = users
    ids = range(FILTER_VALUES_MAX + 1)
    await root.files.insert_many({"_id": id, "metadata": {"owner": "bob"}} for id in ids)
    await root.chunks.insert_many(map(chunk, (ids[0], ids[-1])))
    assert await bob.chunks.count_documents({}) == 4
    async with bob.client.start_session(snapshot=True) as session:
        assert await bob.chunks.distinct("files_id", session=session) == [ids[0], ids[-1], "bobs"]
    join = {"$lookup": {"from": bob.chunks.name, "localField": "_id", "foreignField": "files_id", "as": "chunks"}}
    (joined,) = await (await bob.files.aggregate([{"$match": {"_id": "bobs"}}, join])).to_list()
    assert len(joined["chunks"]) == 2


@sharded
async def test_check_for_any_chunk_looks_beyond_an_empty_file(users: Users) -> None:
    root, _, bob = users
    await root.chunks.delete_many({"files_id": "bobs"})
    assert await bob.chunks.find_one(projection={"_id": 1}) is None
    await bob.chunks.insert_one(chunk("draft", _id=1))
    assert await bob.chunks.find_one(projection={"_id": 1}) == {"_id": 1}


async def test_no_write_takes_the_name_of_another_users_file(users: Users) -> None:
    root, eve, _ = users
    own = {"metadata": {"owner": "eve"}}
    await eve.files.update_one({"_id": "eves"}, {"$set": {"wanted": "bobs"}})
    takers: list[Any] = [
        InsertOne({"filename": "bobs", **own}),
        InsertOne({"filename": ["bobs"], **own}),
        ReplaceOne({"_id": "eves"}, {"filename": "bobs", **own}),
        UpdateOne({"_id": "eves"}, {"$set": {"filename": "bobs"}}),
        UpdateOne({"_id": "eves"}, {"$rename": {"wanted": "filename"}}),
        UpdateOne({"_id": "eves"}, [{"$set": {"filename": "$wanted"}}]),
        UpdateOne({"_id": "new", "filename": "bobs"}, {"$set": own}, upsert=True),
    ]
    for write in takers:
        with pytest.raises(OperationFailure, match="may not write"):
            await eve.files.bulk_write([UpdateOne({"_id": "bobs"}, {"$set": {"a": 1}}), write])
    with pytest.raises(OperationFailure, match="may not write"):
        async with eve.client.start_session() as session, await session.start_transaction():
            await eve.files.insert_one({"filename": "bobs", **own}, session=session)
    assert await root.files.distinct("_id", {"filename": "bobs"}) == ["bobs"]


@sharded
async def test_own_names_free_names_and_files_without_a_name_stay_writable(users: Users) -> None:
    root, eve, bob = users
    await eve.driver.upload_from_stream("eves", b"second version", metadata={"owner": "eve"})
    await eve.driver.rename("eves", "renamed")
    for user, bucket in (("eve", eve), ("bob", bob)):
        await bucket.files.insert_many([{**name, "metadata": {"owner": user}} for name in ({}, {"filename": ""})])
    await root.driver.rename("eves", "bobs")
    await eve.files.replace_one({"_id": "eves"}, {"filename": "bobs", "metadata": {"owner": "eve"}})
    await eve.driver.delete("eves")
    assert await root.files.distinct("filename") == ["", "bobs", "eves"]
