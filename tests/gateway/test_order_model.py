"""Every operation without a sort takes and returns documents in the order of one model: a list, oldest first."""

from __future__ import annotations

from collections.abc import AsyncIterator
from copy import deepcopy
from dataclasses import dataclass, field
from itertools import count, product
from random import Random
from typing import Any

import pytest
import pytest_asyncio
from pymongo import AsyncMongoClient, DeleteOne, InsertOne, ReplaceOne, UpdateOne

from raftdoc.access.grants import Grant, Verb
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.query.sharded.joined import REQUESTS_BEFORE_FULL_READ
from tests.database.world import InProcessCluster

from .drivers import collect_ids, run_gateway
from .users import PASSWORD, add_user

Document = dict[str, Any]

VISIBLE: Document = {"_id": {"$gte": 0}}
"""A row filter with a condition on `_id`, which must not change the order."""
FILTERS: list[Document] = [{}, {"kind": 0}, {"kind": 1}, {"_id": {"$gt": 20}}, {"_id": {"$gt": 0}, "kind": 1}]
USUAL_CASES = [(None, False, True, 1), ("serializable", False, True, 1), ("snapshot", True, False, 3)]


@dataclass
class Model:
    """The visible documents of `shop.jobs`. Each method runs an operation on both, and compares the results."""

    jobs: Any
    random: Random
    session: Any = None
    documents: list[Document] = field(default_factory=list)
    codes: count[int] = field(default_factory=count)

    def select(self, filter: Document) -> list[Document]:
        found = [each for each in self.documents if each["kind"] == filter.get("kind", each["kind"])]
        if "_id" not in filter:
            return found
        return sorted([each for each in found if each["_id"] > filter["_id"]["$gt"]], key=lambda each: each["_id"])

    def ids(self, filter: Document) -> list[int]:
        return [each["_id"] for each in self.select(filter)]

    def new_fields(self) -> Document:
        return {"kind": self.random.randrange(2), "code": next(self.codes)}

    def append(self, id: int | None = None) -> Document:
        id = id or self.random.choice([id for id in range(1, 100) if id not in self.ids({})])
        self.documents.append({"_id": id, **self.new_fields()})
        return {**self.documents[-1]}

    def change_first(self, filter: Document, fields: Document | None) -> Document | None:
        """Update the first match, or delete it if `fields` is None. Return its old version."""
        for first in self.select(filter)[:1]:
            position = self.documents.index(first)
            self.documents[position : position + 1] = [] if fields is None else [first | fields]
            return first
        return None

    async def insert(self, _: Document) -> None:
        await self.jobs.insert_many([self.append() for _ in range(4)], session=self.session)

    async def update(self, filter: Document) -> None:
        self.change_first(filter, fields := self.new_fields())
        await self.jobs.update_one(filter, {"$set": fields}, session=self.session)

    async def replace(self, filter: Document) -> None:
        self.change_first(filter, fields := self.new_fields())
        await self.jobs.replace_one(filter, fields, session=self.session)

    async def delete(self, filter: Document) -> None:
        self.change_first(filter, None)
        await self.jobs.delete_one(filter, session=self.session)

    async def find_and_update(self, filter: Document) -> None:
        first = self.change_first(filter, fields := self.new_fields())
        assert await self.jobs.find_one_and_update(filter, {"$set": fields}, session=self.session) == first

    async def requeue(self, filter: Document) -> None:
        first = self.change_first(filter, None)
        assert await self.jobs.find_one_and_delete(filter, session=self.session) == first
        await self.jobs.insert_one(self.append(first and first["_id"]), session=self.session)

    async def pass_on_unique_value(self, _: Document) -> None:
        oldest, newest = self.documents[0], self.documents[-1]
        for document, code in ((oldest, next(self.codes)), (newest, oldest["code"])):
            document["code"] = code
            await self.jobs.update_one({"_id": document["_id"]}, {"$set": {"code": code}}, session=self.session)

    async def bulk(self, _: Document) -> None:
        operations: list[Any] = [InsertOne(self.append()) for _ in range(2)]
        for kind in (UpdateOne, UpdateOne, ReplaceOne, DeleteOne, DeleteOne):
            filter, fields = self.random.choice(FILTERS), self.new_fields()
            self.change_first(filter, None if kind is DeleteOne else fields)
            change = {UpdateOne: [{"$set": fields}], ReplaceOne: [fields], DeleteOne: []}[kind]
            operations.append(kind(filter, *change))
        await self.jobs.bulk_write(operations, session=self.session)

    async def write_during_find(self, _: Document) -> None:
        """A cursor keeps its position, and its later batches show the writes since the first."""
        command, seen = self.jobs.database.command, self.documents[:2]
        cursor = (await command("find", "jobs", batchSize=2, session=self.session))["cursor"]
        await self.delete({})
        await self.insert({})
        rest = await command("getMore", cursor["id"], collection="jobs", session=self.session)
        assert cursor["firstBatch"] + rest["cursor"]["nextBatch"] == seen + self.documents[1:]

    async def aggregate(self, collection: str, *stages: Document) -> list[Document]:
        cursor = await self.jobs.database[collection].aggregate([*stages], session=self.session)
        return [each async for each in cursor]

    async def check_reads(self, filter: Document) -> None:
        ids, match, session = self.ids(filter), {"$match": filter}, self.session
        assert await self.jobs.find(filter, batch_size=3, session=session).to_list() == self.select(filter)
        assert await collect_ids(self.jobs.find(filter, skip=1, limit=2, session=session)) == ids[1:3]
        backward = await collect_ids(self.jobs.find(batch_size=5, session=session).sort("$natural", -1))
        assert backward == self.ids({})[::-1]
        assert await collect_ids(self.jobs.aggregate([], hint={"$natural": -1}, session=session)) == backward
        assert await self.jobs.distinct("_id", filter, session=session) == sorted(ids)
        assert await self.aggregate("jobs", match, {"$limit": 3}) == self.select(filter)[:3]
        for accumulator, expected in (("$push", ids), ("$first", ids[:1] and ids[0]), ("$last", ids[:1] and ids[-1])):
            groups = await self.aggregate("jobs", match, {"$group": {"_id": 0, "ids": {accumulator: "$_id"}}})
            assert [each["ids"] for each in groups] == ([expected] if ids else [])
        union = {"$unionWith": {"coll": "jobs", "pipeline": [match]}}
        assert await self.aggregate("inputs", {"$match": {"kind": None}}, union) == self.select(filter)

    async def check_joins(self, input_count: int) -> None:
        """The number of input documents decides whether a join looks them up separately, in batches or in a table."""
        by_kind, above = {"localField": "kind", "foreignField": "kind"}, {"_id": {"$gt": 20}}
        let = {"let": {"kind": "$kind", "ids": "$ids"}}
        graph = {"startWith": ["$kind", "$_id"], "connectFromField": "none", "connectToField": "kind"}
        same_kind = {"$expr": {"$eq": ["$kind", "$$kind"]}}
        joins: list[tuple[str, Document, list[int]]] = [
            ("$lookup", by_kind, self.ids({"kind": 1})),
            ("$lookup", {"localField": "none", "foreignField": "none"}, self.ids({})),
            ("$lookup", {"localField": "ids", "foreignField": "_id"}, sorted(self.ids({}))),
            ("$lookup", by_kind | {"pipeline": [{"$match": above}]}, self.ids(above | {"kind": 1})),
            ("$lookup", let | {"pipeline": [{"$match": same_kind}, {"$limit": 2}]}, self.ids({"kind": 1})[:2]),
            ("$lookup", let | {"pipeline": [{"$match": same_kind | above}]}, self.ids(above | {"kind": 1})),
            ("$lookup", let | {"pipeline": [{"$match": {"$expr": {"$in": ["$_id", "$$ids"]}}}]}, self.ids({})),
            ("$lookup", let | {"pipeline": [{"$match": above}]}, self.ids(above)),
            ("$graphLookup", graph, self.ids({"kind": 1})),
        ]
        for stage, join, ids in joins:
            joined = await self.aggregate(
                "inputs", {"$limit": input_count}, {stage: {"from": "jobs", "as": "jobs", **join}}
            )
            assert [[job["_id"] for job in each["jobs"]] for each in joined] == [ids] * input_count, join

    async def run(self) -> None:
        writes = [self.update, self.replace, self.delete, self.find_and_update, self.requeue, self.bulk]
        writes += [self.write_during_find, self.insert]
        for write in [self.insert, self.insert, self.pass_on_unique_value, *self.random.sample(writes, len(writes))]:
            await write(self.random.choice(FILTERS))
            assert await self.jobs.find(session=self.session).to_list() == self.documents, write.__name__
        for filter in FILTERS:
            await self.check_reads(filter)
        for input_count in (1, 3, REQUESTS_BEFORE_FULL_READ + 2):
            await self.check_joins(input_count)


@pytest_asyncio.fixture
async def gateway(world: InProcessCluster, isolation: Any) -> AsyncIterator[GatewayServer]:
    settings = GatewaySettings(mongo_insertion_order=True, mongo_isolation=isolation or "serializable")
    async with run_gateway(world, "n1", settings) as server:
        yield server


@pytest.mark.parametrize(
    ("isolation", "is_new", "has_row_filter", "shard_count"),
    [
        pytest.param(*case, marks=() if case in USUAL_CASES else pytest.mark.extended)
        for case in product([None, "serializable", "snapshot"], [False, True], [False, True], [1, 3])
    ],
)
@pytest.mark.extended_cases(2)
async def test_operations_without_a_sort_follow_the_model(
    world: InProcessCluster,
    gateway: GatewayServer,
    client: Any,
    monkeypatch: pytest.MonkeyPatch,
    isolation: str | None,
    is_new: bool,
    has_row_filter: bool,
    shard_count: int,
) -> None:
    """`isolation` is None outside a transaction."""
    monkeypatch.setattr("raftdoc.query.reads.by_index.IndexedJoinFinder.values_max", 4)
    await world.database("n1").create_database(
        world.request(), "shop", {"parts": shard_count} if shard_count > 1 else {}
    )
    await client.shop.inputs.insert_many([{"kind": 1, "ids": [*range(100)]} for _ in range(20)])
    model = Model(client.shop.jobs, Random(f"{isolation} {is_new} {has_row_filter} {shard_count}"))
    if not is_new:
        await model.jobs.create_index("code", unique=True)
        await model.jobs.create_index("kind")
        await model.insert({})
        await model.jobs.insert_many([{"_id": -1, **model.new_fields()}] if has_row_filter else [model.append()])
    login: Any = {}
    if has_row_filter:
        grants = (
            Grant("shop", "jobs", {Verb.READ: VISIBLE, Verb.WRITE: VISIBLE}),
            Grant("shop", "inputs", {Verb.READ: None}),
        )
        await add_user(world, "ada", "root")
        await add_user(world, "bob", grants=grants)
        login = {"username": "bob", "password": PASSWORD}
    async with AsyncMongoClient[Any]("127.0.0.1", gateway.port, **login) as user, user.start_session() as session:
        stored = model.documents

        async def run(session: Any) -> None:
            model.jobs, model.session, model.documents = user.shop.jobs, session, deepcopy(stored)
            await model.run()

        await (session.with_transaction(run) if isolation else run(session))
        assert await model.jobs.find().to_list() == model.documents
