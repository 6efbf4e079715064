"""Transactions that compete for a document wait in line, oldest first, over HTTP and through drivers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import count
from random import Random
from typing import Any

import orjson
import pytest
import pytest_asyncio
from bson import Binary, Int64, ObjectId

from raftdoc.access.caller import Caller, Identity
from raftdoc.access.grants import Grant, Verb
from raftdoc.access.rights import Rights
from raftdoc.api.connection import Connection
from raftdoc.api.server import HttpServer
from raftdoc.api.settings import HttpSettings
from raftdoc.cluster.diagnostics import contention
from raftdoc.database.waits import turns
from raftdoc.database.waits.leader import LEASE_NS, STALL_NS
from raftdoc.document import id_key
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.limits import NS_PER_S
from raftdoc.node import wait_table
from raftdoc.node.lanes import Lane
from raftdoc.statemachine.shards.service import DEFAULT_DISTRIBUTION
from raftdoc.telemetry.metrics import Registry
from tests.database import test_call_budgets as loopback
from tests.database.shards.keyed import KEYED, find_values
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster

HOLD_S, WAIT_S = LEASE_NS / NS_PER_S, STALL_NS / NS_PER_S
RUNS_MAX = 8


class Conflict(Exception):
    """The transaction has to run again."""


class Driver:
    """One session of a driver."""

    def __init__(self, gateway: GatewayServer, number: int) -> None:
        self._transport = loopback.LoopbackTransport(loopback.GatewayConnection(gateway, number))
        self._session, self._run = {"id": Binary(number.to_bytes(16), 4)}, 0
        self.gateway, self._is_first = gateway, False

    def begin(self) -> None:
        self._run, self._is_first = self._run + 1, True

    async def send(self, **command: Any) -> dict[str, Any]:
        request = loopback.op_msg(loopback.body_section({**command, "$db": "shop"}))
        response: dict[str, Any] = loopback.decode_response((await self._transport.exchange(request))[21:])
        if "TransientTransactionError" in response.get("errorLabels", ()):
            raise Conflict
        if not response["ok"] or "writeErrors" in response:
            raise RuntimeError(response)
        return response

    async def run(self, **command: Any) -> dict[str, Any]:
        first, self._is_first = {"startTransaction": True} if self._is_first else {}, False
        return await self.send(**command, **first, lsid=self._session, txnNumber=Int64(self._run), autocommit=False)

    async def read(self, id: str) -> int:
        return int((await self.run(find="stock", filter={"_id": id}))["cursor"]["firstBatch"][0]["n"])

    async def write(self, id: str, n: int) -> None:
        await self.run(update="stock", updates=[{"q": {"_id": id}, "u": {"$set": {"n": n}}}])

    async def commit(self) -> None:
        await self.run(commitTransaction=1)

    async def count_view(self, **options: Any) -> None:
        await self.send(update="stock", updates=[{"q": {"_id": "a"}, "u": {"$inc": {"views": 1}}}], **options)


class HttpClient:
    """A client of the HTTP API, with the methods of `Driver`."""

    def __init__(self, server: HttpServer) -> None:
        self._transport = loopback.LoopbackTransport(Connection(server, asyncio.get_running_loop()))
        self.turn = ""
        self.begin()

    def begin(self) -> None:
        self.body: dict[str, list[Any]] = {"checks": [], "writes": []}

    async def send(self, method: str, path: str, body: Any = None, headers: str = "") -> tuple[str, Any]:
        text = b"" if body is None else orjson.dumps(body)
        headers += f"Host: localhost\r\nContent-Type: application/json\r\nContent-Length: {len(text)}\r\n"
        response = await self._transport.exchange(f"{method} /v1/{path} HTTP/1.1\r\n{headers}\r\n".encode() + text)
        head, _, answer = response.partition(b"\r\n\r\n")
        return head.decode(), orjson.loads(answer)

    async def read(self, id: str) -> int:
        head, document = await self.send("GET", f"dbs/shop/collections/stock/docs/{id}")
        self.body["checks"].append({"collection": "stock", "id": id, "etag": head.split("ETag: ")[1].split()[0]})
        return int(document["n"])

    async def write(self, id: str, n: int) -> None:
        self.body["writes"].append({"collection": "stock", "update": {"_id": id, "update": {"$set": {"n": n}}}})

    async def commit(self) -> None:
        prefer = f"Prefer: turn={self.turn}\r\n" if self.turn else "Prefer: turn\r\n"
        head, answer = await self.send("POST", "dbs/shop/txn", self.body, prefer)
        self.turn = answer.get("turn", "")
        if answer.get("code") == "transaction_conflict":
            raise Conflict
        assert " 200 " in head, answer


class Shop:
    def __init__(self, world: InProcessCluster) -> None:
        self.world, self._numbers, self._servers = world, count(1), []
        for id in world.ids:
            database, on_fatal = world.database(id), world.members[id].fatal.append
            gateway = GatewayServer(database, GatewaySettings(), Registry(), Random(1), on_fatal)
            self._servers.append((gateway, HttpServer(database, HttpSettings(), Registry(), on_fatal)))

    def connect(self, kind: str = "driver") -> Any:
        """Return a new client, which has begun a transaction. Successive clients use different nodes."""
        number = next(self._numbers)
        gateway, http = self._servers[number % len(self._servers)]
        client = Driver(gateway, number) if kind == "driver" else HttpClient(http)
        client.begin()
        return client

    def connect_to_one_node(self, kind: str, client_count: int) -> list[Any]:
        return [self.connect(kind) for _ in range(client_count * len(self._servers))][:: len(self._servers)]


def build_stock(id: str) -> dict[str, Any]:
    """Return a document that a shard key would place outside the home of its id."""
    return {"_id": id, "n": 0, "tenant": next(find_values(3, (DEFAULT_DISTRIBUTION.shard_of(id_key(id), 3) + 1) % 3))}


@pytest_asyncio.fixture(params=[1, 3], ids=["unsharded", "sharded"])
async def shop(request: Any) -> AsyncIterator[Shop]:
    async with InProcessCluster(3) as world:
        database, is_keyed = world.database("n1"), request.param == KEYED
        await database.create_database(world.request(), "shop", {"parts": 3 if is_keyed else request.param})
        if is_keyed:
            await database.create_collection(world.request(), "shop", "stock", KEYED)
        shop = Shop(world)
        await shop.connect().send(insert="stock", documents=[build_stock(id) for id in "abcd"])
        yield shop


also_keyed = pytest.mark.parametrize("shop", [1, 3, KEYED], ids=["unsharded", "sharded", "keyed"], indirect=True)


def now_s() -> float:
    return asyncio.get_running_loop().time()


async def increment(
    client: Any, ids: Sequence[str] = "a", meanwhile: Callable[[], Awaitable[Any]] | None = None
) -> int:
    """Increment counters in a transaction, and return the number of its runs."""
    for run in range(1, RUNS_MAX + 1):
        client.begin()
        try:
            values = [await client.read(id) for id in ids]
            await (let_pass(0.002) if meanwhile is None else meanwhile())
            for id, value in zip(ids, values, strict=True):
                await client.write(id, value + 1)
            await client.commit()
        except Conflict:
            continue
        return run
    raise AssertionError("the transaction starves")


async def lose_to_plain_write(shop: Shop, client: Any) -> None:
    """Lose a run, so that the client's next run has a turn that holds the document."""
    await client.read("a")
    await shop.connect().count_view()

    async def finish() -> None:
        await client.write("a", 1)
        await client.commit()

    with pytest.raises(Conflict):
        await finish()
    client.begin()
    await client.read("a")


@pytest.mark.parametrize("kind", ["driver", "http"])
async def test_competing_transactions_need_few_runs_and_lose_no_update(shop: Shop, kind: str) -> None:
    async def repeat(ids: str) -> list[int]:
        client = shop.connect(kind)
        return [await increment(client, ids) for _ in range(3)]

    runs = [each for some in await asyncio.gather(*map(repeat, ["ab", "ba", "ac", "da"] * 2)) for each in some]
    assert sum(runs) <= 3 * len(runs), runs
    assert max(runs) <= 5, runs
    assert await shop.connect().read("a") == len(runs)


@pytest.mark.parametrize("kind", ["driver", "http"])
@also_keyed
async def test_transaction_commits_among_a_stream_of_plain_writes(shop: Shop, kind: str) -> None:
    buying = asyncio.ensure_future(increment(shop.connect(kind), meanwhile=lambda: let_pass(0.02)))

    async def count_views() -> None:
        viewer = shop.connect()
        while not buying.done():
            await viewer.count_view()
            await let_pass(0.002)

    began_s = asyncio.get_running_loop().time()
    await asyncio.gather(count_views(), count_views(), count_views())
    assert 1 < buying.result() <= 3
    assert asyncio.get_running_loop().time() - began_s < HOLD_S, "a hold had to expire"


@pytest.mark.parametrize("reads_first", [False, True])
@also_keyed
async def test_plain_writes_make_a_statement_conflict_only_if_its_transaction_has_read_before(
    shop: Shop, reads_first: bool
) -> None:
    buyers, conflict_count, view_count = [shop.connect() for _ in shop.world.ids], 0, 0

    async def buy() -> None:
        nonlocal conflict_count
        for buyer in buyers * 3:
            await let_pass(0.05)
            buyer.begin()
            try:
                if reads_first:
                    await buyer.read("a")
                    await let_pass(0.05)
                await buyer.run(update="stock", updates=[{"q": {"_id": "a"}, "u": {"$inc": {"n": 1}}}])
                await buyer.commit()
            except Conflict:
                conflict_count += 1

    async def count_views(viewer: Driver) -> None:
        nonlocal view_count
        while not buying.done():
            await viewer.count_view()
            view_count += 1

    buying = asyncio.ensure_future(buy())
    await asyncio.gather(buying, *(count_views(shop.connect()) for _ in range(4)))
    (found,) = (await shop.connect().send(find="stock", filter={"_id": "a"}))["cursor"]["firstBatch"]
    assert (found["n"], found["views"]) == (3 * len(buyers) - conflict_count, view_count)
    assert bool(conflict_count) == reads_first


@pytest.mark.parametrize("kind", ["driver", "http"])
@also_keyed
async def test_transaction_commits_among_a_stream_of_unordered_bulks(shop: Shop, kind: str) -> None:
    buying = asyncio.ensure_future(increment(shop.connect(kind), "b", lambda: let_pass(0.05)))
    viewer, updates = shop.connect(), [{"q": {"_id": id}, "u": {"$inc": {"views": 1}}} for id in "abcd" * 3]
    while not buying.done():
        await viewer.send(update="stock", updates=updates, ordered=False)
    assert 1 < buying.result() <= 3


@pytest.mark.parametrize("shop", [1], indirect=True)
async def test_transaction_with_more_documents_than_a_turn_covers_commits_among_plain_writes(shop: Shop) -> None:
    ids, random = [f"d{number}" for number in range(3 * turns.TURN_DOCUMENTS_MAX)], Random(1)
    viewer = shop.connect()
    await viewer.send(insert="stock", documents=[{"_id": id, "n": 0} for id in ids])
    buying = asyncio.ensure_future(increment(shop.connect("http"), ids))
    while not buying.done():
        await viewer.send(update="stock", updates=[{"q": {"_id": random.choice(ids)}, "u": {"$inc": {"views": 1}}}])
    assert 1 < buying.result() <= 5


OWN = {"owner": "eve"}


@pytest.mark.parametrize(
    ("verbs", "id", "is_granted"),
    [
        ({Verb.READ: OWN, Verb.WRITE: OWN}, "own", True),
        ({Verb.READ: OWN, Verb.WRITE: OWN}, "a", False),
        ({Verb.READ: OWN, Verb.WRITE: OWN}, "missing", False),
        ({Verb.READ: OWN, Verb.WRITE: OWN}, None, False),
        ({Verb.READ: None, Verb.WRITE: OWN}, "a", False),
        ({Verb.READ: OWN, Verb.WRITE: None}, "a", False),
        ({Verb.READ: None}, "a", False),
        ({Verb.READ: None, Verb.WRITE: None}, "missing", True),
        ({Verb.READ: None, Verb.WRITE: None}, None, True),
    ],
)
async def test_user_gets_a_turn_only_on_documents_that_it_may_see_and_write(
    shop: Shop, verbs: dict[Verb, Any], id: str | None, is_granted: bool
) -> None:
    await shop.connect().send(insert="stock", documents=[{"_id": "own", **OWN}])
    request, turn = shop.world.request(), turns.Turn("shop", "eve")
    request = request._replace(
        caller=Caller(Identity("eve", "password"), Rights("eve", [Grant("shop", "stock", verbs)]), 0)
    )
    documents = [("stock", b"" if id is None else id_key(id))]
    assert await shop.world.database("n1").turns.take(turn, request, documents) == bool(turn.ticket) == is_granted


@pytest.mark.parametrize("kind", ["driver", "http"])
@also_keyed
async def test_plain_write_passes_an_abandoned_turn_before_its_deadline(shop: Shop, kind: str) -> None:
    for options, waited_s in (({}, HOLD_S), ({"maxTimeMS": 100}, 0.05)):
        await lose_to_plain_write(shop, shop.connect(kind))
        began_s = now_s()
        await shop.connect().count_view(**options)
        assert now_s() - began_s == pytest.approx(waited_s, rel=0.4)


async def test_plain_writes_get_through_a_queue_of_two_phase_commits(shop: Shop) -> None:
    async def count_views() -> None:
        viewer = shop.connect()
        for _ in range(2):
            await viewer.count_view(maxTimeMS=2000)

    async def buy() -> None:
        client = shop.connect("http")
        for id in "abcd":
            await client.write(id, 1)
        while not viewing.done():
            await client.commit()

    viewing = asyncio.ensure_future(count_views())
    await asyncio.gather(viewing, *(buy() for _ in range(6)))


@pytest.mark.parametrize("shop", [3], indirect=True)
async def test_client_that_commits_without_a_pause_does_not_starve_the_others(shop: Shop) -> None:
    counts = [0] * 6

    async def buy(number: int) -> None:
        client = shop.connect("http")
        for id in "abcd":
            await client.write(id, 1)
        while min(counts) < 3:
            await client.commit()
            counts[number] += 1
            assert counts[number] < 40, counts

    await asyncio.gather(*map(buy, range(len(counts))))


@pytest.fixture
def two_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the limit of every lane low, as a busy node does."""
    monkeypatch.setattr(Lane, "limit", property(lambda _: 2, lambda *_: None))


async def test_commits_that_wait_in_line_occupy_no_slots(shop: Shop) -> None:
    waiters = shop.connect_to_one_node("http", 4)
    for client in waiters:
        await client.write("a", await client.read("a") + 1)
    await shop.connect().count_view()
    waiting = asyncio.gather(*(client.commit() for client in waiters), return_exceptions=True)
    await let_pass(0.1)
    assert not waiting.done()
    assert not any(shop.world.node(id).admission.count_requests() for id in shop.world.ids)
    await waiting


async def test_first_commit_that_waits_behind_the_hold_of_a_turn_occupies_no_slot() -> None:
    async with InProcessCluster(1) as world:
        await world.create()
        shop = Shop(world)
        await shop.connect().send(insert="stock", documents=[{"_id": "a", "n": 0}])
        await lose_to_plain_write(shop, shop.connect("http"))
        waiting = asyncio.ensure_future(increment(shop.connect("http")))
        await let_pass(HOLD_S / 2)
        assert (waiting.done(), world.node("n1").admission.count_requests()) == (False, 0)
        await waiting
        assert world.node("n1").admission.count_requests() == 0


@pytest.mark.usefixtures("two_slots")
@pytest.mark.parametrize("shop", [1], indirect=True)
async def test_commit_of_a_turn_passes_the_blind_commits_that_wait_for_it_in_all_slots(shop: Shop) -> None:
    holder, *rivals = shop.connect_to_one_node("http", 5)
    await lose_to_plain_write(shop, holder)
    for client in (holder, *rivals):
        await client.write("a", 2)
    waiting = asyncio.gather(*(client.commit() for client in rivals))
    await let_pass(0.05)
    await holder.commit()
    await waiting


@pytest.mark.usefixtures("two_slots")
@pytest.mark.parametrize("shop", [1], indirect=True)
async def test_first_statement_of_a_rerun_passes_the_plain_writes_that_wait_for_it_in_all_slots(shop: Shop) -> None:
    holder, *viewers = shop.connect_to_one_node("driver", 5)

    async def write() -> int:
        for run in range(1, RUNS_MAX + 1):
            holder.begin()
            with suppress(Conflict):
                if run == 1:
                    # The node would repeat a first statement that conflicts, and there would be no rerun.
                    await holder.read("a")
                    await let_pass(0.05)
                await holder.write("a", 1)
                await let_pass(0.05)
                await holder.commit()
                return run
        raise AssertionError("the transaction starves")

    async def count_views(viewer: Driver) -> None:
        while not writing.done():
            await viewer.count_view()

    writing, began_s = asyncio.ensure_future(write()), now_s()
    await asyncio.gather(*map(count_views, viewers))
    assert (writing.result(), now_s() - began_s < HOLD_S) == (2, True)


@pytest.mark.usefixtures("two_slots")
@pytest.mark.parametrize("shop", [1], indirect=True)
async def test_statements_that_wait_for_a_write_intent_leave_a_slot_to_its_owner(shop: Shop) -> None:
    *older, owner = shop.connect_to_one_node("driver", 4)
    for client in (*older, owner):
        await client.read("b")
        await let_pass(0.01)
    await owner.write("a", 1)
    waiting = asyncio.gather(*(client.write("a", 2) for client in older), return_exceptions=True)
    await let_pass(0.05)
    began_s = now_s()
    await owner.write("c", 1)
    assert now_s() - began_s < 0.1
    await owner.commit()
    await waiting


async def test_empty_commit_releases_a_turn(shop: Shop) -> None:
    await lose_to_plain_write(shop, client := shop.connect("http"))
    client.begin()
    await client.commit()
    began_s = now_s()
    await shop.connect().count_view()
    assert now_s() - began_s < HOLD_S / 4


async def test_cycle_of_two_transactions_aborts_the_younger_one(shop: Shop) -> None:
    older, younger = shop.connect(), shop.connect()
    await older.write("a", 1)
    await let_pass(0.01)
    await younger.write("b", 2)
    waiting = asyncio.ensure_future(older.write("b", 1))
    await let_pass(0.1)
    assert not waiting.done()
    with pytest.raises(Conflict):
        await younger.write("a", 2)
    await waiting
    await older.commit()


async def test_reruns_commit_in_the_order_of_their_first_runs(shop: Shop) -> None:
    owner, clients, order = shop.connect(), [shop.connect() for _ in range(4)], []
    await owner.write("a", 1)
    for client in clients:
        await let_pass(0.01)
        await client.read("b")

    async def rerun(client: Driver) -> None:
        assert await increment(client) == 1
        order.append(client)

    for client in reversed(clients):
        with pytest.raises(Conflict):
            await client.write("a", 2)
    async with asyncio.TaskGroup() as tasks:
        # The first to arrive gets the turn, because nobody else is waiting yet.
        for client in (clients[0], *reversed(clients[1:])):
            tasks.create_task(rerun(client))
            await let_pass(0.01)
        await owner.commit()
    assert order == clients


@pytest.mark.parametrize("shop", [1], indirect=True)
@pytest.mark.parametrize("kind", ["driver", "http"])
async def test_transactions_stay_in_a_long_line_while_it_moves(shop: Shop, kind: str) -> None:
    clients = [shop.connect(kind) for _ in range(12)]
    runs = await asyncio.gather(*(increment(client, meanwhile=lambda: let_pass(WAIT_S / 4)) for client in clients))
    assert max(runs) == 2


async def test_many_dead_clients_delay_a_transaction_only_briefly(shop: Shop) -> None:
    dead = [shop.connect("http") for _ in range(12)]
    for client in dead:
        await client.write("a", await client.read("a") + 1)
    await shop.connect().count_view()
    commits = asyncio.gather(*(client.commit() for client in dead), return_exceptions=True)
    await let_pass(0.05)
    began_s = now_s()
    await increment(shop.connect())
    assert now_s() - began_s < 2 * WAIT_S
    assert all(isinstance(error, Conflict) for error in await commits)


@pytest.mark.parametrize("kind", ["driver", "http"])
@pytest.mark.parametrize("event", ["failover", "split"])
async def test_queued_transactions_all_commit_during_a_failover_or_a_split(shop: Shop, kind: str, event: str) -> None:
    async def repeat() -> None:
        client = shop.connect(kind)
        for _ in range(3):
            await increment(client, "ab", lambda: let_pass(0.03))

    world, running = shop.world, asyncio.gather(*(repeat() for _ in range(5)))
    await let_pass(0.1)
    if event == "split":
        await world.database("n1").components.splits.set_shard_count(world.request(), "shop", 4)
    else:
        primary = world.database("n1").primary_shard_of("shop")
        leader, _ = world.router("n1").leader_and_applied_index(primary)
        await world.database(leader).transfer_leader(primary, min({*world.ids} - {leader}))
    await running
    assert await shop.connect().read("a") == 15


async def test_turns_of_an_http_transaction_that_waits_for_its_own_plain_write_stay_short(shop: Shop) -> None:
    own, waits_s = shop.connect(), []

    async def write_outside() -> None:
        if len(waits_s) < 6:
            began_s = now_s()
            await own.count_view()
            waits_s.append(now_s() - began_s)

    assert await increment(shop.connect("http"), meanwhile=write_outside) == 7
    assert max(waits_s) < 3 * HOLD_S


async def test_transaction_that_outlasts_the_longest_turn_keeps_running(shop: Shop) -> None:
    viewer, views = shop.connect(), []

    async def work_slowly() -> None:
        if len(views) < 6:
            views.append(asyncio.ensure_future(viewer.count_view()))
            await let_pass(1.2 * turns.TURN_NS_MAX / NS_PER_S)

    assert await increment(shop.connect(), meanwhile=work_slowly) == 7
    await asyncio.gather(*views)


@pytest.mark.parametrize("kind", ["driver", "http"])
@pytest.mark.parametrize("run_s", [0.6, 4])
async def test_slow_transaction_gets_a_longer_turn_and_plain_writes_wait_only_for_one_run(
    shop: Shop, kind: str, run_s: float
) -> None:
    buying = asyncio.ensure_future(increment(shop.connect(kind), meanwhile=lambda: let_pass(run_s)))
    viewer, waits_s = shop.connect(), []
    while not buying.done():
        began_s = now_s()
        await viewer.count_view()
        waits_s.append(now_s() - began_s)
        await let_pass(run_s / 8)
    assert buying.result() == 3
    assert max(waits_s) < run_s + 0.1


async def test_only_contended_documents_are_reported_as_hot(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(contention, "PERIOD_NS", NS_PER_S)
    await increment(shop.connect(), "b")
    await increment(shop.connect("http"), "b")
    for kind in ("driver", "http"):
        await lose_to_plain_write(shop, shop.connect(kind))
    _, report = await shop.connect("http").send("GET", "diagnostics/contention")
    hot = {"database": "shop", "collection": "stock", "document": "a", "waits": 2, "conflicts": 2}
    assert report == {"documents": [hot], "unreachable": []}
    await let_pass(2)
    assert (await shop.connect("http").send("GET", "diagnostics/contention"))[1]["documents"] == []


PLANTED_BUGS = {
    "the queue ignores ages": (wait_table, "insort", lambda queue, place, **_: queue.append(place)),
    "a turn holds back no writes": (wait_table.Hold, "delays_command", lambda *_: False),
    "a hold blocks its own commit": (
        turns.TransactionTurns,
        "create_writer",
        lambda self, database, *_: self.waits.create_writer(database),
    ),
}


@pytest.mark.parametrize("shop", [1], indirect=True)
@pytest.mark.parametrize("bug", PLANTED_BUGS)
async def test_planted_bug_is_caught(shop: Shop, monkeypatch: pytest.MonkeyPatch, bug: str) -> None:
    async def run_scenario() -> None:
        if "ages" in bug:
            await test_reruns_commit_in_the_order_of_their_first_runs(shop)
        else:
            await test_transaction_commits_among_a_stream_of_plain_writes(shop, "http")

    monkeypatch.setattr(*PLANTED_BUGS[bug])
    with pytest.raises(AssertionError):
        await run_scenario()


@pytest.mark.parametrize("shop", [1], indirect=True)
@pytest.mark.parametrize(
    ("durations_s", "run_count"), [([0.6, 1.5, 1.4, 1.6], 3), ([0.6, 0.6, *[2] * 6], 4), ([0.3, 0.7, 0.7, 0.7, 0.7], 3)]
)
async def test_turn_grows_until_a_transaction_of_varying_duration_commits(
    shop: Shop, durations_s: list[float], run_count: int
) -> None:
    viewer, views = shop.connect(), []

    async def work_slowly() -> None:
        if len(views) < len(durations_s):
            views.append(asyncio.ensure_future(viewer.count_view()))
            await let_pass(durations_s[len(views) - 1])

    assert await increment(shop.connect(), meanwhile=work_slowly) == run_count
    await asyncio.gather(*views)


@pytest.mark.parametrize("shop", [1], indirect=True)
async def test_reservation_passes_an_abandoned_turn_before_its_deadline(shop: Shop) -> None:
    await lose_to_plain_write(shop, shop.connect("http"))
    database = shop.world.database("n1")
    documents = {database.primary_shard_of("shop"): [("stock", id_key("a"))]}
    assert await database.waits.take(database.waits.create_writer("shop"), documents, database.now_ns() + LEASE_NS // 4)


@pytest.mark.parametrize("shop", [1], indirect=True)
@pytest.mark.parametrize("id", [None, 1.5, Int64(2**60), "\0", {"a": 1}, Binary(b"\xff"), ObjectId(bytes(12)), False])
async def test_hot_document_is_reported_with_any_type_of_id(shop: Shop, id: Any) -> None:
    owner, other = shop.connect(), shop.connect()
    await owner.run(insert="stock", documents=[{"_id": id}])
    with pytest.raises(Conflict):
        await other.run(insert="stock", documents=[{"_id": id}])
    _, report = await shop.connect("http").send("GET", "diagnostics/contention")
    await owner.commit()
    _, found = await shop.connect("http").send("POST", "dbs/shop/collections/stock/query", {"filter": {"n": None}})
    assert report["documents"][0]["document"] == found["documents"][0]["_id"]


@pytest.mark.usefixtures("two_slots")
@pytest.mark.parametrize("shop", [1], indirect=True)
async def test_commits_with_made_up_tickets_need_slots(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    started, may_commit, commit = [], asyncio.Event(), turns.TransactionTurns.commit

    async def commit_later(self: Any, turn: turns.Turn, *arguments: Any) -> Any:
        started.append(turn)
        await may_commit.wait()
        return await commit(self, turn, *arguments)

    monkeypatch.setattr(turns.TransactionTurns, "commit", commit_later)
    for client in (clients := shop.connect_to_one_node("http", 5)):
        client.turn = "madeup"
        await client.write("a", 1)
    committing = asyncio.gather(*(client.commit() for client in clients))
    await let_pass(0.05)
    started_count = len(started)
    may_commit.set()
    await committing
    assert started_count == 2
