"""Every way to send a statement gives the same documents, result and error.

A seed draws the options of a database and of its collection, a user, and then statements. Each statement runs in every
way that can express it, on the same documents.
"""

import asyncio
from contextlib import AsyncExitStack
from functools import partial
from itertools import count, product
from random import Random
from typing import Any, NamedTuple

import pymongo
import pytest

import raftdoc
from raftdoc import AsyncClient, CallOptions, ClientOptions
from raftdoc.api.server import HttpServer
from raftdoc.api.settings import HttpSettings
from raftdoc.client.migrations.journal import Journal
from raftdoc.client.migrations.lease import Lease
from raftdoc.client.migrations.steps import MigrationDatabase, RepeatableKeys, StepSender
from raftdoc.client.migrations.undo_data import DefinitionRecorder
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.telemetry.metrics import Registry
from tests.database.serial_model.loopback import HOST, LoopbackLoop
from tests.database.world import InProcessCluster
from tests.support.long import extended_case, long_case

SEEDS = [0, 1, extended_case(2), extended_case(7), *map(long_case, [*range(3, 7), *range(8, 120)])]
"""Seeds 2 and 7 cover both kinds of row filter that `start` grants, one without and one with a collation."""
KEYED_SEED_MIN = 120
"""From this seed on, the collection has a shard key, which some statements change."""
SEEDS += [extended_case(KEYED_SEED_MIN), *map(long_case, range(KEYED_SEED_MIN + 1, 160))]
STATEMENT_COUNT = 20
HTTP_PORT, MONGO_PORT, PASSWORD = 8100, 27100, "correct horse"
IGNORING_CASE, SIMPLE = {"locale": "en", "strength": 2}, {"locale": "simple"}
DOCUMENTS = [
    {"_id": 1, "state": "Paid", "n": 1, "code": 1, "tags": ["Red", "blue"], "team": "a"},
    {"_id": 2, "state": "paid", "n": 2, "code": 2, "tags": ["red"], "team": "a"},
    {"_id": 3, "state": "open", "n": 9, "code": 3, "tags": [], "team": "A"},
    {"_id": "x", "state": "open", "n": 4, "code": 4, "tags": ["BLUE"], "team": "a"},
]
NEW_ID = 900
IDS = [1, 2, 3, "x", NEW_ID]
CONDITIONS = [{}, {}, {"state": "paid"}, {"state": {"$ne": "paid"}}, {"n": {"$gte": 2}}, {"tags": "red"}, {"n": 77}]
SEARCHES = [{"state": {"$regex": "^p"}}, {"$expr": {"$eq": ["$state", "PAID"]}}, {"_id": {"$in": [NEW_ID]}}]
OPERATORS = [
    {"$inc": {"n": 1}},
    {"$set": {"n": 2}},
    {"$pull": {"tags": "red"}},
    {"$addToSet": {"tags": "Blue"}},
    {"$max": {"state": "PAID"}},
    {"$set": {"tags.$": "green"}},
    {"$set": {"code": 2}, "$setOnInsert": {"n": 0}},
    {"$inc": {"state": 1}},
    {"$inc": {"n": "one"}},
    {"$set": {"team": "b"}},
]
PIPELINES = [[{"$set": {"n": {"$cond": [{"$eq": ["$state", "paid"]}, 0, 5]}}}], [{"$unset": "tags"}]]
ERRORS = {
    **dict.fromkeys(["duplicate_key", 11000], "duplicate"),
    **dict.fromkeys(["schema_violation", 121], "violation"),
    **dict.fromkeys(["access_denied", 13], "denied"),
}


class Statement(NamedTuple):
    method: str
    filter: dict[str, Any]
    change: list[Any]
    options: dict[str, Any]

    @property
    def is_line(self):
        """Whether a line of a bulk or of a transaction can express the statement."""
        is_by_id = self.method.endswith("_one") and self.filter.get("_id") in IDS and "collation" not in self.options
        is_simple = all(isinstance(each, dict) for each in self.change) and "$expr" not in self.filter
        is_plain = self.method != "replace_one" or len(self.filter) == 1
        return is_by_id and is_simple and is_plain and "$regex" not in str(self.filter)

    def to_operation(self, module):
        return getattr(module, self.method.title().replace("_", ""))(self.filter, *self.change, **self.options)


def draw_statement(random):
    method = random.choice(
        ["update_one"] * 4
        + ["update_many", "find_one_and_update"] * 2
        + ["replace_one", "delete_one", "delete_many", "find_one_and_replace", "find_one_and_delete"]
    )
    filter, options = random.choice(CONDITIONS * 2 + SEARCHES), {}
    change = [] if "delete" in method else [random.choice(OPERATORS + PIPELINES)]
    if "replace" in method:
        change = [{"state": "new", "n": random.choice([0, 20]), "code": random.choice([2, 7]), "team": "a"}]
    elif change and "tags.$" in str(change):
        filter = {"tags": "red"}
    # As in MongoDB, a driver's upsert cannot have `$expr`.
    if change and "$expr" not in filter and random.random() < 0.35:
        # An upsert names its id, so that the result is the same in every run.
        options["upsert"], filter = True, {"_id": random.choice(IDS), "team": "a"} | filter
    elif method.endswith("_one"):
        filter = {"_id": random.choice(IDS)} | filter
    if method.startswith("find"):
        options |= {"sort": [("n", random.choice([1, -1]))], "projection": random.choice([None, {"n": 1}])}
        options |= {"return_after": random.random() < 0.5} if change else {}
    if random.random() < 0.25:
        options["collation"] = random.choice([IGNORING_CASE, SIMPLE])
    return Statement(method, filter, change, options)


def summarize(result):
    if hasattr(result, "upserted_id"):
        return result.matched_count, result.modified_count, result.upserted_id is not None
    if hasattr(result, "upserted_count"):
        counts = result.matched_count, result.modified_count, bool(result.upserted_count)
        return result.deleted_count or (counts if any(counts) else 0)
    return getattr(result, "deleted_count", result)


class Ways:
    """Each method whose name begins with `by_` is a way. It returns the result, or NotImplemented."""

    def __init__(self, database, driver, lease):
        self._database, self._driver, self._lease, self._numbers = database, driver, lease, count()

    async def by_request(self, statement):
        return await self._call(self._database["c"], statement)

    async def by_bulk(self, statement):
        return await self._send_bulk(self._database["c"], statement)

    async def by_transaction(self, statement):
        if statement.method.endswith("_one"):
            return NotImplemented
        return await self._database.transaction(lambda txn: self._call(txn["c"], statement))

    async def by_buffered_write(self, statement):
        """It has no result, and the documented difference that it fails if nothing matches."""

        async def buffer(txn):
            getattr(txn["c"], statement.method)(statement.filter, *statement.change, **statement.options)

        if not statement.is_line:
            return NotImplemented
        try:
            await self._database.transaction(buffer)
        except raftdoc.NotFound:
            return 0
        return Ellipsis

    async def by_migration(self, statement):
        return await self._call(await self._begin_migration(), statement)

    async def by_bulk_of_migration(self, statement):
        return await self._send_bulk(await self._begin_migration(), statement)

    async def by_driver(self, statement, **session):
        options = {name.replace("return_after", "return_document"): each for name, each in statement.options.items()}
        return await self._call(self._driver.shop.c, statement._replace(options=options | session))

    async def by_bulk_of_driver(self, statement):
        if statement.method.startswith("find"):
            return NotImplemented
        neighbour = pymongo.DeleteOne({"_id": -1} if statement.is_line else {"n": -1})
        return await self._driver.shop.c.bulk_write([statement.to_operation(pymongo), neighbour])

    async def by_transaction_of_driver(self, statement):
        async with self._driver.start_session() as session:
            return await session.with_transaction(lambda _: self.by_driver(statement, session=session))

    async def _call(self, collection, statement):
        return await getattr(collection, statement.method)(statement.filter, *statement.change, **statement.options)

    async def _send_bulk(self, collection, statement):
        return await collection.bulk_write([statement.to_operation(raftdoc)]) if statement.is_line else NotImplemented

    async def _begin_migration(self):
        journal = Journal(self._lease, f"migration{next(self._numbers)}")
        # A record without `undo` stores no definitions.
        recorder = DefinitionRecorder(self._database, {}, journal.open)
        sender = StepSender(
            self._database._caller, journal, RepeatableKeys(0, "seed"), lambda text: None, recorder.save_before
        )
        return MigrationDatabase(sender, "shop", CallOptions())["c"]


async def observe(way, statement, codes=None):
    """Return the summary of a result, or the kind of an error. Add the code of an error to `codes`."""

    def describe(code):
        if codes is not None:
            # `invalid_line` is the documented code of an invalid statement in a line of a bulk or a transaction.
            codes.add("invalid_query" if code == "invalid_line" else code)
        return "error", ERRORS.get(code, "invalid")

    try:
        result = await way(statement)
    except raftdoc.BulkWriteError as error:
        failures = (error.problem or {}).get("errors")
        return describe((failures[0]["error"] if failures else error.results[0].error)["code"])
    except pymongo.errors.BulkWriteError as error:
        return describe(error.details["writeErrors"][0]["code"])
    except (raftdoc.RaftdocError, pymongo.errors.OperationFailure) as error:
        return describe(error.code)
    summary = result if result in (NotImplemented, Ellipsis) else summarize(result)
    return "result", 0 if summary == (0, 0, False) else summary


async def start(stack, random, number, **more_options):
    """Return the administrator's collection, and the ways of the user who sends the statements."""
    world = await stack.enter_async_context(InProcessCluster(1))
    node, on_fatal = world.database("n1"), world.members["n1"].fatal.append
    gateway = GatewayServer(node, GatewaySettings(), Registry(), random, on_fatal)
    for server, port in ((HttpServer(node, HttpSettings(), Registry(), on_fatal), HTTP_PORT), (gateway, MONGO_PORT)):
        await server.start(HOST, port)
        stack.push_async_callback(server.close, drain_s=5)

    async def connect(**login):
        client = AsyncClient([f"http://{HOST}:{HTTP_PORT}"], ClientOptions(discover=False), **login)
        return await stack.enter_async_context(client)

    admin = client = await connect()
    login = {}
    if number % 4 >= 2:
        await admin.create_user("ada", PASSWORD, roles=["root"])
        admin, own = await connect(user="ada", password=PASSWORD), {"filter": {"team": "a"}}
        grants = [
            {"database": "shop", "collection": "c", "verbs": {"read": own if number % 8 < 4 else {}, "write": own}},
            {"database": "shop", "collection": "_migration*", "verbs": {"read": {}, "write": {}}},
        ]
        await admin.create_user("bob", PASSWORD, grants=grants)
        client, login = await connect(user="bob", password=PASSWORD), {"username": "bob", "password": PASSWORD}
    database = await admin.create_database(
        "shop", {"parts": 3} if random.random() < 0.5 or "shard_key" in more_options else {}
    )
    options = {"validator": {"n": {"$not": {"$gte": 10}}}} | ({"collation": IGNORING_CASE} if number % 2 else {})
    collection = await database.create_collection("c", options | more_options)
    await collection.create_index("code", unique=True, sparse=True)
    driver = await stack.enter_async_context(pymongo.AsyncMongoClient(HOST, MONGO_PORT, **login))
    lease = Lease(client["shop"], 60)
    await stack.enter_async_context(lease.hold(lambda text: None, 60))
    return collection, Ways(client["shop"], driver, lease)


async def compare_ways(seed):
    random, kinds = Random(seed), set()
    async with AsyncExitStack() as stack:
        collection, ways = await start(stack, random, seed, **({"shard_key": "team"} if seed >= KEYED_SEED_MIN else {}))
        documents = []
        for _ in range(STATEMENT_COUNT):
            statement, expected, codes = draw_statement(random), None, set()
            for name in ["by_request", *sorted({name for name in vars(Ways) if name[:3] == "by_"} - {"by_request"})]:
                if documents != DOCUMENTS:
                    await collection.delete_many({})
                    await collection.insert_many(DOCUMENTS)
                kind, value = await observe(getattr(ways, name), statement, codes)
                documents = await collection.find({}, sort=[("_id", 1)], collation=SIMPLE).to_list()
                expected = expected or (kind, value, documents)
                if value is NotImplemented:
                    continue
                where = f"{name}: {statement}"
                if kind == "error" == expected[0] and statement.method == "update_many":
                    # Only a transaction and a migration's chunk are atomic, and any rejected document may come first.
                    assert documents == DOCUMENTS or "transaction" not in name, where
                else:
                    assert (kind, expected[1] if value is Ellipsis else value, documents) == expected, where
            if statement.method != "update_many":
                # The codes of HTTP are strings, and those of drivers are numbers.
                assert len(codes) == len({*map(type, codes)}), f"{codes}: {statement}"
            kinds.add(expected[0])
    assert kinds == {"result", "error"}, "the draw is one-sided"


@pytest.mark.parametrize("seed", SEEDS)
def test_every_way_to_write_gives_the_same_documents_result_and_error(seed, monkeypatch):
    loop = LoopbackLoop(seed, monkeypatch)
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(compare_ways(seed))
    assert loop.errors == []


def test_invalid_update_of_a_missing_document_is_rejected_in_every_way(monkeypatch):
    async def run():
        async with AsyncExitStack() as stack:
            _, ways = await start(stack, Random(0), 0)
            statement = Statement("update_one", {"_id": NEW_ID}, [{"$inc": {"n": "one"}}], {})
            return {name: await observe(getattr(ways, name), statement) for name in vars(Ways) if name[:3] == "by_"}

    with asyncio.Runner(loop_factory=partial(LoopbackLoop, 0, monkeypatch)) as runner:
        outcomes = runner.run(run())
    assert {name for name, each in outcomes.items() if each != ("error", "invalid")} == {"by_transaction"}, outcomes
    assert outcomes["by_transaction"] == ("result", NotImplemented)


@pytest.mark.parametrize(
    ("seed", "setup", "options"),
    [(0, 2, {}), (1, 6, {}), (1, 2, {"shard_key": "team"})],
    ids=["hidden", "read-only in shards", "hidden under another shard key value"],
)
def test_upsert_of_a_taken_id_gets_the_same_error_in_every_way(seed, setup, options, monkeypatch):
    """The user may write document 1, but not document 3. The filter matches neither."""
    documents = [DOCUMENTS[0], DOCUMENTS[2] | {"team": "b"}]
    valid, invalid = {"$set": {"n": 2}}, {"$inc": {"state": 1}}
    cases = [(1, valid, "duplicate"), (3, valid, "denied"), (1, invalid, "invalid"), (3, invalid, "invalid")]
    cases += [(1, {"$set": {"team": team}}, "duplicate") for team in "bcd"]

    async def run():
        async with AsyncExitStack() as stack:
            collection, ways = await start(stack, Random(seed), setup, **options)
            await collection.insert_many(documents)
            for (id, update, error), method in product(cases, ["update_one", "update_many"]):
                statement = Statement(method, {"_id": id, "team": "a", "state": "new"}, [update], {"upsert": True})
                for name in [name for name in vars(Ways) if name[:3] == "by_"]:
                    outcome = await observe(getattr(ways, name), statement)
                    assert outcome in [("error", error), ("result", NotImplemented)], f"{name}: {statement}"
            assert await collection.find({}, sort=[("_id", 1)]).to_list() == documents

    with asyncio.Runner(loop_factory=partial(LoopbackLoop, 0, monkeypatch)) as runner:
        runner.run(run())


def test_update_that_changes_nothing_in_a_read_only_document_is_denied_in_every_way(monkeypatch):
    async def run():
        async with AsyncExitStack() as stack:
            collection, ways = await start(stack, Random(0), 6)
            await collection.insert_many(DOCUMENTS)
            for method in ["update_one", "update_many"]:
                statement = Statement(method, {"_id": 3}, [{"$set": {"state": "open"}}], {})
                for name in [name for name in vars(Ways) if name[:3] == "by_"]:
                    outcome = await observe(getattr(ways, name), statement)
                    assert outcome in [("error", "denied"), ("result", NotImplemented)], f"{name}: {statement}"

    with asyncio.Runner(loop_factory=partial(LoopbackLoop, 0, monkeypatch)) as runner:
        runner.run(run())
