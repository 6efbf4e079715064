"""Wherever features meet, results, documents, indexes and feeds are those of a serial run.

A seed draws features from the table in `features`, and then rounds of a few transactions and single writes, which go
through HTTP, the Python client and a driver. The operations of a round run one after the other, or all at once, or
queue for a document. Some order of them must give the same results and documents in the model.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from random import Random
from typing import Any

import pytest
from pymongo import AsyncMongoClient

from raftdoc.api.server import HttpServer
from raftdoc.api.settings import HttpSettings
from raftdoc.client.client import AsyncClient
from raftdoc.client.errors import TransactionConflict
from raftdoc.client.options import ClientOptions
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.telemetry.metrics import Registry
from tests.database.serial_model.features import COLLECTION_FEATURES, COLLECTIONS, DATABASE_FEATURES, Features
from tests.database.serial_model.interfaces import DATABASE, OPTIONS, post, send
from tests.database.serial_model.loopback import HOST, LoopbackLoop
from tests.database.serial_model.model import (
    ADMIN,
    CLERK,
    Document,
    DocumentKey,
    Operation,
    Rejected,
    SerialModel,
    matches,
    values_of,
)
from tests.database.serial_model.operations import FIELD_VALUES, HOT, OperationGenerator, list_users
from tests.database.serial_model.orders import Commits, Completed, OrderSearch, is_feed_explained
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster
from tests.support.long import extended_case, long_case

SEEDS = [*range(4), *map(extended_case, range(4, 36)), *map(long_case, range(36, 400))]
ROUND_COUNT = 16
SINGLE_WRITE_ROUND_COUNT = 5
OPERATIONS_PER_ROUND = 5
SCHEDULES = [("in sequence", 0.25), ("at once", 0.9), *[("queued", 0.9)] * 3]
"""How the operations of a round are sent, and the probability that one is a transaction."""
PASSWORD = "correct horse"
HTTP_PORT, MONGO_PORT = 8100, 27100
SETTLE_S = 60
"""The virtual time within which an expiry or a split has to finish."""


class SeededRun:
    def __init__(self, seed: int, loop: LoopbackLoop) -> None:
        self._random = random = Random(seed)
        self._loop = loop
        self._features = Features.draw(random, DATABASE_FEATURES)
        collections = {name: Features.draw(random, COLLECTION_FEATURES) for name in COLLECTIONS}
        self._model = SerialModel({**collections, HOT[0]: Features()}, {})
        self._users = list_users(collections)
        self._generator = OperationGenerator(random, self._features, self._users)
        self._clients: dict[str, list[tuple[AsyncClient, Any]]] = defaultdict(list)
        """For each user, a Python client and a driver on each node."""
        self._rounds: list[list[Commits]] = []
        self._events: dict[str, dict[DocumentKey, list[Document | None]]] = {}
        """The versions of each document in each user's feeds."""
        self.outcomes: Counter[str] = Counter()

    def __str__(self) -> str:
        return f"database: {self._features}\n" + "".join(f"{n}: {self._model.features[n]}\n" for n in COLLECTIONS)

    @property
    def _database(self) -> Any:
        return self._clients[ADMIN][0][0][DATABASE]

    async def run(self) -> None:
        async with AsyncExitStack() as stack:
            world = await stack.enter_async_context(InProcessCluster(3 if "three nodes" in self._features else 1))
            await self._start_servers(stack, world)
            await self._create_database(stack, len(world.ids))
            if "feed" in self._features:
                await stack.enter_async_context(self._follow_feeds())
            split_round = self._random.randrange(2, ROUND_COUNT - 4) if "split" in self._features else None
            for number in range(ROUND_COUNT):
                if number == split_round:
                    await self._database.split(6 if "four shards" in self._features else 4)
                await self._run_round(*self._random.choice(SCHEDULES))
            # Only a single write that runs alone must take the first match, and such rounds are cheap.
            for _ in range(SINGLE_WRITE_ROUND_COUNT):
                await self._run_round("in sequence", transaction_probability=0)
            async with asyncio.timeout(SETTLE_S):
                while split_round and (await self._database.info())["split"]["state"] != "done":
                    await let_pass(0.2)
            await self._check_indexes()

    async def _start_servers(self, stack: AsyncExitStack, world: InProcessCluster) -> None:
        isolation = "snapshot" if "snapshot isolation" in self._features else "serializable"
        for number, node in enumerate(world.ids):
            database, on_fatal = world.database(node), world.members[node].fatal.append
            http = HttpServer(database, HttpSettings(), Registry(), on_fatal)
            settings = GatewaySettings(mongo_isolation=isolation)
            gateway = GatewayServer(database, settings, Registry(), Random(number), on_fatal)
            for server, port in ((http, HTTP_PORT), (gateway, MONGO_PORT)):
                await server.start(HOST, port + number)
                stack.push_async_callback(server.close, drain_s=5)

    async def _create_database(self, stack: AsyncExitStack, node_count: int) -> None:
        has_users = CLERK in self._users
        if has_users:
            async with AsyncClient([f"http://{HOST}:{HTTP_PORT}"], ClientOptions(discover=False)) as anonymous:
                await anonymous.create_user(ADMIN, PASSWORD, roles=["root"])
        for user in self._users:
            if user == CLERK:
                grants = [_build_grant(name, features) for name, features in self._model.features.items()]
                await self._clients[ADMIN][0][0].create_user(CLERK, PASSWORD, grants=grants)
            for number in range(node_count):
                self._clients[user].append(await self._connect(stack, number, user if has_users else None))
        await self._clients[ADMIN][0][0].create_database(DATABASE, self._features.merge("options"))
        for name, features in self._model.features.items():
            await self._database.create_collection(name, features.merge("options"))
            if added := features.merge("added_options"):
                await self._database[name].set_options(added)
            for index_name, index in features.indexes.items():
                await self._database[name].create_index(name=index_name, **index)
        self._model.documents[HOT] = {"_id": HOT[1], "order": [], "version": 0}
        await self._database[HOT[0]].insert_one(self._model.documents[HOT])

    async def _connect(self, stack: AsyncExitStack, number: int, user: str | None) -> tuple[AsyncClient, Any]:
        password, has_keys = user and PASSWORD, "no idempotency keys" not in self._features
        url, options = f"http://{HOST}:{HTTP_PORT + number}", ClientOptions(discover=False, idempotency=has_keys)
        client = AsyncClient([url], options, OPTIONS, user=user, password=password)
        driver = AsyncMongoClient(
            HOST, MONGO_PORT + number, username=user, password=password, tz_aware=True, retryWrites=has_keys
        )
        return await stack.enter_async_context(client), await stack.enter_async_context(driver)

    async def _run_round(self, schedule: str, transaction_probability: float) -> None:
        operations = self._generator.draw_round(self._model, OPERATIONS_PER_ROUND, transaction_probability)
        if schedule == "in sequence":
            history = [await self._perform(operation, 0) for operation in operations]
        elif schedule == "at once":
            history = await asyncio.gather(*[self._perform(each, self._random.random() / 50) for each in operations])
        else:
            history = await self._perform_in_queue(operations)
        final = await self._read_documents()
        orders = OrderSearch(history, final).find_orders(self._model)
        lines = [
            f"{self}round {len(self._rounds)}, {schedule}, has no serial order. Before:",
            *[f"    {name} {each}" for name in final for each in self._model.find(name, {})],
            *map(str, history),
            "After:",
            *[f"    {name} {each}" for name in final for each in final[name]],
        ]
        assert orders, "\n".join(lines)
        self._rounds.append(orders)
        self._model.documents = {(name, each["_id"]): each for name in final for each in final[name]}
        self.outcomes.update(one.error or "ok" for one in history)

    async def _perform_in_queue(self, operations: list[Operation]) -> list[Completed]:
        """Take the turn of the hot document by a conflict, and give it up when the operations wait in line."""
        client, (name, id) = self._clients[ADMIN][0][0], HOT
        write = {"collection": name, "update": {"_id": id, "update": {"$set": {"order": []}}}}
        body = {"checks": [{"collection": name, "id": id, "absent": True}], "writes": [write]}
        with pytest.raises(TransactionConflict) as conflict:
            await post(client, "txn", body, prefer="turn")
        sent = asyncio.gather(*[self._perform(each, 0.03 * number) for number, each in enumerate(operations)])
        await let_pass(0.03 * len(operations))
        # A split can take the line away.
        if ticket := conflict.value.problem.get("turn"):
            await post(client, "txn", {}, prefer=f"turn={ticket}")
        return await sent

    async def _perform(self, operation: Operation, delay_s: float) -> Completed:
        await let_pass(delay_s)
        start_ns, results, error = self._loop.now_ns, None, None
        try:
            results = await send(operation, *self._random.choice(self._clients[operation.user]))
        except Rejected as rejection:
            (error,) = rejection.args
        except Exception as unexpected:
            unexpected.add_note(f"{self}{Completed(operation, start_ns, self._loop.now_ns, None, 'this error')}")
            raise
        return Completed(operation, start_ns, self._loop.now_ns, results, error)

    async def _read_documents(self) -> dict[str, list[Document]]:
        """Return all documents, once the expired ones are gone."""
        async with asyncio.timeout(SETTLE_S):
            while True:
                found = {name: await self._database[name].find({}).to_list() for name in self._model.features}
                documents = {(name, each["_id"]): each for name in found for each in found[name]}
                if not any(SerialModel(self._model.features, documents).list_expired()):
                    return found
                await let_pass(0.1)

    async def _check_indexes(self) -> None:
        """Read each index by each value. A count also shows an entry whose document does not match."""
        for name in COLLECTIONS:
            for index_name, index in self._model.features[name].indexes.items():
                (field,) = index["fields"]
                values = {each for value in FIELD_VALUES[field] for each in values_of({field: value}, field)}
                for value in sorted(values):
                    filter = {field: value, **index.get("partial", {})}
                    expected, collection = self._model.find(name, filter), self._database[name]
                    found = await collection.find(filter, hint=index_name, sort=[("_id", 1)]).to_list()
                    count = await collection.count_documents(filter, hint=index_name)
                    expected.sort(key=lambda each: each["_id"])
                    assert (found, count) == (expected, len(expected)), f"{self}{name} by {index_name}: {filter}"

    @asynccontextmanager
    async def _follow_feeds(self) -> AsyncIterator[None]:
        """Record the feeds of every user while the block runs, and then check them."""
        await self._database.keep_changes(old=True)
        readers = asyncio.gather(*[self._read_feed(user, name) for user in self._users for name in COLLECTIONS])
        try:
            await let_pass(0.5)
            yield
            await let_pass(0.5)
        finally:
            readers.cancel()
            with suppress(asyncio.CancelledError):
                await readers
        written = {key for orders in self._rounds for commits in orders for writes in commits for key, _ in writes}
        for key in sorted((written | self._events[ADMIN].keys()) - {HOT}):
            events = self._events[ADMIN][key]
            assert is_feed_explained(key, events, self._rounds), f"{self}the feed of {key} has {events}"
        for name in COLLECTIONS if CLERK in self._users else ():
            row_filter = self._model.features[name].merge("row_filter")
            seen = [events for key, events in sorted(self._events[CLERK].items()) if key[0] == name]
            assert all(matches(each, row_filter) for events in seen for each in events if each), f"{self}{seen}"
            expected = sorted(self._model.find(name, {}, CLERK), key=lambda each: each["_id"])
            assert [events[-1] for events in seen if events[-1]] == expected, f"{self}the clerk's copy of {name}"

    async def _read_feed(self, user: str, name: str) -> None:
        events = self._events.setdefault(user, defaultdict(list))
        async for change in self._clients[user][-1][0][DATABASE][name].watch():
            events[name, change.id].append(change.document)


def _build_grant(name: str, features: Features) -> dict[str, Any]:
    right = {"filter": row_filter} if (row_filter := features.merge("row_filter")) else {}
    return {"database": DATABASE, "collection": name, "verbs": {"read": right, "write": right}}


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.extended_cases(1)
def test_operations_have_a_serial_order_with_every_combination_of_features(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = LoopbackLoop(seed, monkeypatch)
    run = SeededRun(seed, loop)
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(run.run())
    assert loop.errors == []
    assert run.outcomes.total() > run.outcomes["ok"] > run.outcomes.total() / 5, "the draw is one-sided"
