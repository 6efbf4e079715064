"""The rights to chunks, on the ways that drivers do not take. `tests/gateway/test_file_rights.py` has the others."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from raftdoc.access.grants import parse_grants
from raftdoc.auth.accounts import UserChange
from raftdoc.database.database import Database
from raftdoc.database.files.layout import CHUNKS, FILES, UPKEEP, chunk_id
from raftdoc.database.statements.commits import TransactionCheck
from raftdoc.database.store import find_first_page
from raftdoc.document import encode_json, id_key
from raftdoc.errors import AccessDenied, TransactionConflict
from raftdoc.routing.requests import Request
from raftdoc.statemachine.transactions.checks import filter_check, revision_check
from tests.database.world import InProcessCluster

from .test_files import LARGE, SMALL, stream_of

OWN = {"filter": {"filename": "$user.name"}}
PRIVATE_FILES = {FILES: {"read": OWN, "write": OWN}, CHUNKS: ["read", "write"], UPKEEP: ["read", "write"]}


class Shop:
    """A database with the administrator ada and the users bob and eve, reached through one node."""

    def __init__(self, world: InProcessCluster, database: Database) -> None:
        self.world, self.database = world, database

    async def add_users(self, verbs: dict[str, Any]) -> Shop:
        grants = parse_grants([{"database": "shop", "collection": name, "verbs": each} for name, each in verbs.items()])
        for name, roles in (("ada", ("root",)), ("bob", ()), ("eve", ())):
            request = self.world.request() if name == "ada" else self.request("ada")
            change = UserChange(password="correct horse", roles=roles, grants=grants)
            await self.database.accounts.set_user(request, name, change, must_exist=False)
        return self

    def request(self, user: str) -> Request:
        access = self.database.access
        caller = access.finish_login(user, access.get_scram_keys(user, ""), "", is_right=True)
        return self.world.request()._replace(caller=caller)

    async def upload(self, user: str, content: bytes) -> Any:
        files = self.database.files
        return (await files.write(self.request(user), "shop", user, stream_of(content), media_type="image/png")).file

    async def insert(self, user: str, collection: str, **document: Any) -> None:
        await self.database.create_document(
            self.request(user), "shop", collection, document["_id"], encode_json(document)
        )

    async def find(self, user: str, collection: str, **filter: Any) -> list[dict[str, Any]]:
        return (await find_first_page(self.database, self.request(user), "shop", collection, {"filter": filter}))[0]


@pytest_asyncio.fixture
async def shop() -> AsyncIterator[Shop]:
    async with InProcessCluster(1) as world:
        await world.create("shop")
        yield Shop(world, world.database("n1"))


@pytest.mark.parametrize("options", [{}, {"parts": 2}], ids=["unsharded", "sharded"])
async def test_http_files_keep_their_chunks_private_on_every_node(options: dict[str, Any]) -> None:
    async with InProcessCluster(4) as world:
        await world.database("n1").create_database(world.request(), "shop", options)
        await Shop(world, world.database("n1")).add_users(PRIVATE_FILES)
        for node in world.ids:
            shop = Shop(world, world.database(node))
            replaced, own = await shop.upload("eve", LARGE), await shop.upload("bob", LARGE)
            download = shop.database.files.read(shop.request("eve"), "shop", replaced)
            hidden = await shop.upload("eve", SMALL)
            assert b"".join([piece async for piece in download]) == LARGE
            assert [each["files_id"] for each in await shop.find("bob", CHUNKS)] == [own.id] * own.chunk_count
            for file in (replaced, hidden, own):
                found = await shop.database.get_document(shop.request("bob"), "shop", CHUNKS, chunk_id(file.id, 0))
                assert (found is not None) == (file is own)
            with pytest.raises(AccessDenied):
                await shop.insert("bob", FILES, _id=replaced.id, filename="bob")
        await shop.database.files.delete(shop.request("bob"), "shop", "bob")
        assert not await shop.find("ada", UPKEEP, uploader={"$exists": True})


async def test_only_one_of_two_concurrent_users_gets_an_unused_id(shop: Shop) -> None:
    await shop.add_users(PRIVATE_FILES)
    await shop.upload("ada", SMALL)
    for id in range(8):

        async def adopt(id: int = id) -> None:
            for _ in range(3 * id):
                await asyncio.sleep(0)
            await shop.insert("bob", FILES, _id=id, filename="bob")

        results = await asyncio.gather(adopt(), shop.insert("eve", CHUNKS, _id=id, files_id=id), return_exceptions=True)
        assert {type(each) for each in results} == {AccessDenied, type(None)}


async def test_claim_expires_only_without_chunks(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    await shop.add_users(PRIVATE_FILES)
    for id in (1, 2):
        await shop.insert("eve", CHUNKS, _id=id, files_id=id)
    await shop.database.delete_document(shop.request("ada"), "shop", CHUNKS, 1, if_match=None)
    with pytest.raises(AccessDenied):
        await shop.insert("bob", CHUNKS, _id=3, files_id=1)
    monkeypatch.setattr("raftdoc.database.chunk_access.FILE_KEPT_MS", -1)
    await shop.insert("bob", CHUNKS, _id=3, files_id=1)
    with pytest.raises(AccessDenied):
        await shop.insert("bob", CHUNKS, _id=4, files_id=2)


async def test_checks_of_a_transaction_treat_hidden_chunks_as_missing(shop: Shop) -> None:
    await shop.add_users(PRIVATE_FILES)
    for user in ("bob", "eve"):
        await shop.insert(user, CHUNKS, _id=user, files_id=user, n=0)
        holding, failing = filter_check(id_key(user), {"n": 0}), revision_check(id_key(user), 0)
        if user == "eve":
            holding, failing = failing, holding

        async def commit(check: Any, id: str = user) -> None:
            checks = [TransactionCheck(CHUNKS, id, check)]
            await shop.database.commit_transaction(shop.request("bob"), "shop", checks, [], bytes_max=0)

        await commit(holding)
        with pytest.raises(TransactionConflict):
            await commit(failing)


async def test_grant_for_the_chunks_alone_reaches_no_file(shop: Shop) -> None:
    await shop.add_users({CHUNKS: ["read", "write"]})
    id = chunk_id((await shop.upload("ada", SMALL)).id, 0)
    await shop.insert("bob", CHUNKS, _id="no chunk")
    assert await shop.find("bob", CHUNKS) == [{"_id": "no chunk"}]
    assert await shop.database.get_document(shop.request("bob"), "shop", CHUNKS, id) is None


async def test_write_filter_on_the_chunks_alone_prevents_the_deletion_of_their_file(shop: Shop) -> None:
    await shop.add_users({"*": ["read"], FILES: ["write"], UPKEEP: ["write"], CHUNKS: {"write": {"filter": {"n": 0}}}})
    file = await shop.upload("ada", LARGE)
    with pytest.raises(AccessDenied):
        await shop.database.files.delete(shop.request("bob"), "shop", "ada")
    with pytest.raises(AccessDenied):
        await shop.database.delete_document(shop.request("bob"), "shop", FILES, file.id, if_match=None)
    await shop.upload("ada", SMALL)
    await shop.database.files.delete(shop.request("bob"), "shop", "ada")


async def test_ordinary_collections_with_the_names_of_a_bucket_keep_working(shop: Shop) -> None:
    await shop.add_users({"*": {"read": OWN, "write": OWN}})
    for collection in ("text.files", "text.chunks"):
        await shop.insert("bob", collection, _id=1, filename="bob")
        assert await shop.find("bob", collection) == [{"_id": 1, "filename": "bob"}]
