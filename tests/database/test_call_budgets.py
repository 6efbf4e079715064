"""The common requests stay within a budget of Python calls, from the bytes of the request to those of the response.

A one-node cluster runs in virtual time, without sockets, so the counts do not depend on the machine or its load. Only
raftdoc's own functions count, because the standard library differs between patch releases. Resuming a coroutine or a
generator counts as a call.

If a change needs a larger budget, its commit says why. If it saves calls, lower the budget.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from types import FrameType
from typing import Any

import orjson
import pytest
from bson import Binary, DatetimeMS, Int64, ObjectId

import raftdoc
from raftdoc.api.connection import Connection
from raftdoc.api.server import HttpServer
from raftdoc.api.settings import HttpSettings
from raftdoc.gateway.connection import GatewayConnection
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.query.filters import spellings
from raftdoc.telemetry.metrics import Registry
from tests.database import virtual_time
from tests.database.world import InProcessCluster
from tests.gateway.wire import body_section, decode_response, op_msg

BUDGETS = {
    "http_get": 72,
    "http_put": 328,
    "find_by_id": 86,
    "insert": 380,
    "update_by_id": 537,
    "update_by_filter": 737,
    "update_ten_by_filter": 2480,
    "find_by_fields": 143,
    "join_page": 685,
    "find_page": 135,
    "transaction": 975,
}
"""The calls that each method of `Clients` may cost. Python 3.12 needs fewer, because it inlines comprehensions."""
MODULE_BUDGETS = {"update_by_id": 122}
"""The modules that a request may pass through."""
DOCUMENT_BUDGETS = {"insert_many": 7.1, "build_index": 0.3, "find_many": 1.2, "read_all": 2.6, "find_by_ids": 2.0}
"""The calls that each further document may add to these methods of `Clients`."""
TRANSACTION_LINE_BUDGET = 210
"""The calls that each further update by filter may add to a bulk in a transaction, without its commit."""
UNIQUE_UPDATE_BUDGET = 460
"""The calls of a transaction's first update by filter, if it changes the key of a unique index."""
BULK_DOCUMENTS = 400
SAMPLE_COUNT = 11
"""The median sample counts, because a few fill caches or start together with periodic work."""
PAGE_DOCUMENTS = 20
SOURCE = Path(raftdoc.__file__).parent
TEST_DOUBLES = ("simulation/", "storage/memory.py", "storage/log/memory_files.py", "transport/memory.py")
ORDER = {"customer": "ada", "total": 19.5, "version": 0, "items": ["pen", "ink"]}
SESSION = {"id": Binary(bytes(range(16)), 4)}


class LoopbackTransport(asyncio.Transport):
    """Hands requests directly to a server's connection, which writes each response in one piece."""

    def __init__(self, connection: asyncio.Protocol) -> None:
        super().__init__({"peername": ("127.0.0.1", 1), "sockname": ("127.0.0.1", 2)})
        self._connection = connection
        self._responses = asyncio.Queue[bytes]()
        connection.connection_made(self)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self._responses.put_nowait(bytes(data))

    def is_closing(self) -> bool:
        return False

    async def exchange(self, request: bytes) -> bytes:
        # As with a socket, the request arrives outside any task.
        asyncio.get_running_loop().call_soon(self._connection.data_received, request)
        return await self._responses.get()


class Clients:
    """An HTTP client, and a driver with retryable writes."""

    def __init__(self, http: HttpServer, gateway: GatewayServer) -> None:
        self._http = LoopbackTransport(Connection(http, asyncio.get_running_loop()))
        self._driver = LoopbackTransport(GatewayConnection(gateway, 1))
        self._numbers = map(Int64, count(1))

    async def load(self) -> None:
        await self._command(createIndexes="history", indexes=[{"key": {"customer": 1, "day": -1}, "name": "recent"}])
        await self._command(insert="history", documents=[{"_id": day, "day": day, **ORDER} for day in range(50)])
        await self._command(insert="orders", documents=[{"_id": id, **ORDER} for id in "ab"])

    async def http_get(self) -> None:
        await self._call("GET")

    async def http_put(self) -> None:
        await self._call("PUT", orjson.dumps({**ORDER, "version": int(next(self._numbers))}))

    async def find_by_id(self, **options: Any) -> None:
        response = await self._command(find="orders", filter={"_id": "a"}, limit=1, singleBatch=True, **options)
        assert len(response["cursor"]["firstBatch"]) == 1

    async def insert(self) -> None:
        number = next(self._numbers)
        document = {"_id": ObjectId(number.to_bytes(12)), **ORDER}
        assert (await self._command(insert="orders", documents=[document], ordered=True, txnNumber=number))["n"] == 1

    async def update_by_id(self, **options: Any) -> None:
        statement = {"q": {"_id": "b"}, "u": {"$inc": {"version": 1}}, "multi": False, "upsert": False}
        options = options or {"txnNumber": next(self._numbers)}
        assert (await self._command(update="orders", updates=[statement], ordered=True, **options))["nModified"] == 1

    async def update_by_filter(self, count: int = 1) -> None:
        number = next(self._numbers)
        lines = [
            {"q": {"customer": "ada", "day": day}, "u": {"$set": {"version": int(number)}}} for day in range(count)
        ]
        assert (await self._command(update="history", updates=lines, txnNumber=number))["nModified"] == count

    async def update_ten_by_filter(self) -> None:
        await self.update_by_filter(10)

    async def find_page(self) -> None:
        response = await self._command(
            find="history", filter={"customer": "ada"}, sort={"day": -1}, limit=PAGE_DOCUMENTS
        )
        assert len(response["cursor"]["firstBatch"]) == PAGE_DOCUMENTS

    async def find_by_fields(self) -> None:
        filter = {"$and": [{"customer": {"$eq": "ada"}}, {"day": next(self._numbers) % 50}], "$comment": "respelled"}
        assert len((await self._command(find="history", filter=filter, limit=1))["cursor"]["firstBatch"]) == 1

    async def join_page(self) -> None:
        same_day = [{"$match": {"$expr": {"$eq": ["$_id", "$$day"]}}}]
        join = {"from": "history", "as": "same", "let": {"day": "$day"}, "pipeline": same_day}
        pipeline = [{"$match": {"customer": "ada", "day": {"$lt": PAGE_DOCUMENTS}}}, {"$lookup": join}]
        response = await self._command(aggregate="history", pipeline=pipeline, cursor={})
        assert len(response["cursor"]["firstBatch"]) == PAGE_DOCUMENTS

    async def transaction(self) -> None:
        options = {"txnNumber": next(self._numbers), "autocommit": False}
        await self.find_by_id(startTransaction=True, **options)
        await self.update_by_id(**options)
        await self._command("admin", commitTransaction=1, **options)

    async def begin_with_writes(self, count: int) -> dict[str, Any]:
        """Begin a transaction with one statement for each write, and return the options of its commands."""
        options = {"txnNumber": next(self._numbers), "autocommit": False}
        await self.find_by_id(startTransaction=True, **options)
        for day in range(count):
            await self.update_days([day], **options)
        return options

    async def update_days(self, days: Sequence[int], **options: Any) -> None:
        updates = [{"q": {"customer": "ada", "day": day}, "u": {"$inc": {"version": 1}}} for day in days]
        assert (await self._command(update="history", updates=updates, **options))["nModified"] == len(days)

    async def begin_in_session(self, day: int) -> Callable[[], Awaitable[Any]]:
        """Update one day in a transaction of a session of its own, and return the function that commits it."""
        options = {"lsid": {"id": Binary(day.to_bytes(16), 4)}, "txnNumber": next(self._numbers), "autocommit": False}
        await self.update_days([day], startTransaction=True, **options)
        return partial(self._command, "admin", commitTransaction=1, **options)

    async def make_versions_unique(self) -> None:
        key = {"day": 1, "version": 1}
        await self._command(createIndexes="history", indexes=[{"key": key, "name": "unique", "unique": True}])

    async def insert_many(self, count: int) -> None:
        documents = [
            {"_id": ObjectId(number.to_bytes(12)), "at": DatetimeMS(1000 * number), **ORDER} for number in range(count)
        ]
        response = await self._command(insert=f"bulk{count}", documents=documents, txnNumber=next(self._numbers))
        assert response["n"] == count

    async def build_index(self, count: int) -> None:
        await self._command(createIndexes=f"bulk{count}", indexes=[{"key": {"customer": 1, "at": -1}, "name": "new"}])

    async def find_many(self, count: int) -> None:
        response = await self._command(
            find=f"bulk{count}", filter={"customer": "ada"}, sort={"at": -1}, limit=count, batchSize=count
        )
        assert len(response["cursor"]["firstBatch"]) == count

    async def read_all(self, count: int) -> None:
        response = await self._command(find=f"bulk{count}", projection={"at": 1}, batchSize=count)
        assert len(response["cursor"]["firstBatch"]) == count

    async def find_by_ids(self, count: int) -> None:
        ids = [ObjectId(number.to_bytes(12)) for number in range(count)]
        response = await self._command(find=f"bulk{count}", filter={"_id": {"$in": ids}}, batchSize=count)
        assert len(response["cursor"]["firstBatch"]) == count

    async def _call(self, method: str, body: bytes = b"") -> None:
        head = f"{method} /v1/dbs/shop/collections/orders/docs/a HTTP/1.1\r\nHost: localhost\r\n"
        if body:
            head += f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n"
        response = await self._http.exchange(f"{head}\r\n".encode() + body)
        assert response.startswith(b"HTTP/1.1 200"), response

    async def _command(self, database: str = "shop", /, **command: Any) -> dict[str, Any]:
        message = await self._driver.exchange(
            op_msg(body_section({**command, "lsid": command.get("lsid", SESSION), "$db": database}))
        )
        response = decode_response(message[21:])  # after the header, the flags and the kind of the section
        assert response["ok"], response
        return response


@contextmanager
def recording_files(files: list[str]) -> Iterator[None]:
    """Append the source file of every Python function that is called or resumed during the block."""

    def on_event(frame: FrameType, event: str, _argument: object) -> None:
        if event == "call":
            files.append(frame.f_code.co_filename)

    previous = sys.getprofile()
    sys.setprofile(on_event)
    try:
        yield
    finally:
        sys.setprofile(previous)


async def count_calls_by_module(send: Callable[[], Awaitable[None]]) -> Counter[str]:
    # Start in a new millisecond, because some values are cached for one.
    await virtual_time.let_pass(0.001)
    files: list[str] = []
    with recording_files(files):
        await send()
    modules = [file.removeprefix(f"{SOURCE}/") for file in files if file.startswith(f"{SOURCE}/")]
    return Counter(module for module in modules if not module.startswith(TEST_DOUBLES))


@asynccontextmanager
async def loaded_clients(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Clients]:
    # Earlier tests may have made the compilation of a spelling back off.
    spellings._get_group.cache_clear()
    async with InProcessCluster(1) as world:
        database, on_fatal = world.database("n1"), world.members["n1"].fatal.append
        http = HttpServer(database, HttpSettings(), Registry(), on_fatal)
        gateway = GatewayServer(database, GatewaySettings(), Registry(), Random(1), on_fatal)
        clients = Clients(http, gateway)
        await clients.load()
        # Let time pass only between requests, so that no timer fires during one.
        monkeypatch.setattr(virtual_time, "TURN_NS_MAX", 1)
        monkeypatch.setattr(virtual_time, "LOOK_NS", 0)
        yield clients


async def test_bulk_work_stays_within_its_call_budgets_per_document(monkeypatch: pytest.MonkeyPatch) -> None:
    async with loaded_clients(monkeypatch) as clients:
        over_budget = []
        for name, budget in DOCUMENT_BUDGETS.items():
            send = getattr(clients, name)
            # The first request fills caches. The difference of the others leaves out the fixed cost of a request.
            sizes = BULK_DOCUMENTS // 2, BULK_DOCUMENTS, 2 * BULK_DOCUMENTS
            _, small, large = [await count_calls_by_module(partial(send, size)) for size in sizes]
            if (calls := (large.total() - small.total()) / BULK_DOCUMENTS) > budget:
                over_budget.append(f"{name}: {calls} calls, budget {budget}; most in {(large - small).most_common(5)}")
        assert not over_budget, "\n".join(over_budget)


async def test_common_requests_stay_within_their_call_budgets(monkeypatch: pytest.MonkeyPatch) -> None:
    async with loaded_clients(monkeypatch) as clients:
        over_budget = []
        for name, budget in BUDGETS.items():
            samples = [await count_calls_by_module(getattr(clients, name)) for _ in range(SAMPLE_COUNT)]
            calls = sorted(samples, key=Counter.total)[SAMPLE_COUNT // 2]
            if calls.total() > budget:
                over_budget.append(f"{name}: {calls.total()} calls, budget {budget}; most in {calls.most_common(5)}")
            if name in MODULE_BUDGETS and len(calls) > MODULE_BUDGETS[name]:
                over_budget.append(f"{name}: {len(calls)} modules, budget {MODULE_BUDGETS[name]}: {sorted(calls)}")
        assert not over_budget, "\n".join(over_budget)


async def test_statement_in_a_transaction_costs_no_more_after_many_others(monkeypatch: pytest.MonkeyPatch) -> None:
    async with loaded_clients(monkeypatch) as clients:
        costs = []
        for write_count in (4, 40):
            options = await clients.begin_with_writes(write_count)
            # The group advances, as it does all the time with concurrent clients.
            await clients.http_put()
            costs.append((await count_calls_by_module(partial(clients.update_days, [49], **options))).total())
        assert costs[1] <= costs[0], costs


async def test_commit_costs_no_more_among_many_transactions(monkeypatch: pytest.MonkeyPatch) -> None:
    async with loaded_clients(monkeypatch) as clients:
        costs = []
        for client_count in (1, 1, 16):
            own, *others = [await clients.begin_in_session(day) for day in range(client_count)]
            for commit in others[::2]:
                await commit()
            costs.append((await count_calls_by_module(own)).total())
        assert costs[2] <= costs[1], costs


async def test_line_of_a_bulk_in_a_transaction_stays_within_its_call_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    async with loaded_clients(monkeypatch) as clients:
        costs = []
        for size in (5, 10, 20):
            send = partial(clients.update_days, range(size), **await clients.begin_with_writes(0))
            costs.append((await count_calls_by_module(send)).total())
        assert (costs[2] - costs[1]) / 10 <= TRANSACTION_LINE_BUDGET


async def test_update_of_a_unique_key_in_a_transaction_stays_within_its_call_budget(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with loaded_clients(monkeypatch) as clients:
        await clients.make_versions_unique()
        costs = []
        for day in range(3):
            send = partial(clients.update_days, [day], **await clients.begin_with_writes(0))
            costs.append((await count_calls_by_module(send)).total())
        assert costs[-1] <= UNIQUE_UPDATE_BUDGET, costs
