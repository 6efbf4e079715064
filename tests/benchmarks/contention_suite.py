"""The workloads of `compare_contention` in which clients compete for documents, and the tally of a run."""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import pymongo

from .contention_systems import (
    FAILURES,
    SETUP_TIMEOUT_S,
    Call,
    Cluster,
    Document,
    Rejected,
    Steps,
    Store,
    Transaction,
    open_store,
)

Rows = AsyncIterator[Document]


@dataclass(frozen=True)
class Pace:
    """The duration of a run and the deadline of a call. A slow machine needs more of both."""

    seconds: float
    timeout_s: float

    @property
    def attempt_timeout_s(self) -> float:
        """The deadline of an attempt under overload."""
        return self.timeout_s / 10


def failure_name(error: BaseException) -> str:
    code = error.args[0] if isinstance(error, Rejected) else getattr(error, "code", None)
    return f"{type(error).__name__} {code or ''}".strip()


# Measuring -------------------------------------------------------------------------------------------------------


@dataclass
class Tally:
    """The calls of one run. Calls that end after `until` count for everything except the rate."""

    seconds: float
    until: float = 0.0
    attempts: int = 0
    commits: int = 0
    commits_in_time: int = 0
    failures: Counter[str] = field(default_factory=Counter)
    slowest_s: float = 0.0

    def __post_init__(self) -> None:
        self.until = time.monotonic() + self.seconds

    @property
    def is_running(self) -> bool:
        return time.monotonic() < self.until

    @property
    def rate(self) -> float:
        return self.commits_in_time / self.seconds

    def end_early(self) -> None:
        left_s = max(0.0, self.until - time.monotonic())
        self.seconds, self.until = self.seconds - left_s, self.until - left_s

    async def record(self, call: Call) -> None:
        began = time.monotonic()
        try:
            await call()
        except FAILURES as error:
            self.failures[failure_name(error)] += 1
        else:
            self.commits += 1
            self.commits_in_time += self.is_running
        self.slowest_s = max(self.slowest_s, time.monotonic() - began)

    async def repeat(self, call: Call, clients: int) -> None:
        async def loop() -> None:
            while self.is_running:
                await self.record(call)

        await asyncio.gather(*(loop() for _ in range(clients)))

    def is_plausible(self, applied: float) -> bool:
        """Return whether this many calls may have been applied. A failed call may have been."""
        return self.commits <= applied <= self.commits + self.failures.total()

    def row(self, cpu_s: float | None, holds: bool, **notes: Any) -> Document:
        def per_commit(total: float | None) -> float | None:
            return total / self.commits if self.commits and total is not None else None

        return {
            "commits": self.commits,
            "commits_per_s": self.rate,
            "attempts_per_commit": per_commit(max(self.attempts, self.commits + self.failures.total())),
            "cpu_ms_per_commit": per_commit(cpu_s and cpu_s * 1000),
            "failures": dict(self.failures),
            "slowest_s": self.slowest_s,
            "invariant_holds": holds,
            "notes": notes,
        }


# Contention ------------------------------------------------------------------------------------------------------


class Workload:
    name = ""
    clients = 32
    background_clients = 0
    """The clients that repeat `disturb`. Their CPU time cannot be separated, so such a workload reports none."""
    has_transactions = False
    needs_driver = False

    def __init__(self, store: Store) -> None:
        self.store, self.db = store, store.db
        self.tally, self.background = Tally(0), Tally(0)
        self.notes: Document = {}

    async def transact(self, steps: Steps) -> Any:
        def counted(txn: Transaction) -> Awaitable[Any]:
            self.tally.attempts += 1
            return steps(txn)

        return await self.store.transact(counted)

    async def prepare(self, setup: Store) -> None:
        raise NotImplementedError

    async def call(self) -> None:
        raise NotImplementedError

    async def disturb(self) -> None:
        raise NotImplementedError

    async def holds(self, setup: Store) -> bool:
        raise NotImplementedError


class FlashSale(Workload):
    """Every buyer reads one stock document, decrements it and inserts an order."""

    name, clients, has_transactions = "flash sale", 64, True
    STOCK = 1_000_000

    async def prepare(self, setup: Store) -> None:
        await setup.fill("stock", [{"_id": "ink", "left": self.STOCK}])
        await setup.fill("orders", [])

    async def call(self) -> None:
        await self.transact(self.buy)

    async def buy(self, txn: Transaction) -> None:
        left = (await txn.get("stock", "ink"))["left"]
        await txn.update("stock", {"_id": "ink"}, {"$set": {"left": left - 1}})
        await txn.insert("orders", {"serial": left})

    async def holds(self, setup: Store) -> bool:
        (left,), serials = await setup.values("stock", "left"), await setup.values("orders", "serial")
        return left + len(serials) == self.STOCK == left + len(set(serials)) and self.tally.is_plausible(len(serials))


class GuardedFlashSale(FlashSale):
    """The same sale without a read: the condition is in the update, as raftdoc's manual advises."""

    name = "guarded sale"

    async def buy(self, txn: Transaction) -> None:
        await txn.update("stock", {"_id": "ink", "left": {"$gte": 1}}, {"$inc": {"left": -1}})
        await txn.insert("orders", {"serial": random.getrandbits(60)})


class SaleAmongViews(GuardedFlashSale):
    """One buyer, while plain writes count page views in the stock document. The row is about the buyer."""

    name, clients, background_clients = "sale among views", 1, 4

    async def disturb(self) -> None:
        await self.db["stock"].update_one({"_id": "ink"}, {"$inc": {"views": 1}})


class ZipfianBank(Workload):
    """Transfers between accounts whose popularity follows Zipf's law."""

    name, has_transactions = "zipfian bank", True
    ACCOUNTS, BALANCE, SKEW = 1000, 1_000_000, 0.99

    async def prepare(self, setup: Store) -> None:
        self.weights = list(itertools.accumulate((rank + 1) ** -self.SKEW for rank in range(self.ACCOUNTS)))
        await setup.fill("accounts", [{"_id": id, "balance": self.BALANCE} for id in range(self.ACCOUNTS)])

    def choose_accounts(self, count: int) -> list[int]:
        chosen: set[int] = set()
        while len(chosen) < count:
            chosen.update(random.choices(range(self.ACCOUNTS), cum_weights=self.weights))
        return sorted(chosen)

    async def transfer(self, accounts: list[int], txn: Transaction) -> None:
        """Let the last account pay 1 to each of the others."""
        for id in accounts:
            balance = (await txn.get("accounts", id))["balance"] + (1 - len(accounts) if id == accounts[-1] else 1)
            await txn.update("accounts", {"_id": id}, {"$set": {"balance": balance}})

    async def call(self) -> None:
        await self.transact(partial(self.transfer, self.choose_accounts(2)))

    async def holds(self, setup: Store) -> bool:
        return sum(await setup.values("accounts", "balance")) == self.ACCOUNTS * self.BALANCE


class LongWriter(ZipfianBank):
    """One client pays 30 accounts at once, among short transfers. The row is about the long transaction."""

    name, clients, background_clients = "long writer", 1, 4
    SKEW = 0.0

    async def call(self) -> None:
        await self.transact(partial(self.transfer, self.choose_accounts(30)))

    async def disturb(self) -> None:
        await self.store.transact(partial(self.transfer, self.choose_accounts(2)))


class LongReader(LongWriter):
    """One client sums all accounts in ten queries and writes nothing, among short transfers."""

    name = "long reader"
    has_wrong_total = False

    async def call(self) -> None:
        self.has_wrong_total |= await self.transact(self.audit) != self.ACCOUNTS * self.BALANCE

    async def audit(self, txn: Transaction) -> int:
        total = 0
        for start in range(0, self.ACCOUNTS, 100):
            page = await txn.find("accounts", {"_id": {"$gte": start, "$lt": start + 100}})
            total += sum(account["balance"] for account in page)
        return total

    async def holds(self, setup: Store) -> bool:
        return not self.has_wrong_total and await super().holds(setup)


class JobQueue(Workload):
    """Workers claim the oldest waiting job with a sorted findOneAndUpdate."""

    name = "job queue"
    JOBS = 8000

    async def prepare(self, setup: Store) -> None:
        self.claimed: list[int] = []
        await setup.fill("jobs", [{"state": "new", "at": at} for at in range(self.JOBS)], index="state at")

    async def call(self) -> None:
        job = await self.db["jobs"].find_one_and_update({"state": "new"}, {"$set": {"state": "run"}}, sort=[("at", 1)])
        if job is None:
            raise Rejected("no job")
        self.claimed.append(job["at"])
        if len(self.claimed) == self.JOBS - self.clients:
            self.tally.end_early()

    async def holds(self, setup: Store) -> bool:
        taken = sorted(await setup.values("jobs", "at", {"state": "run"}))
        is_exclusive = len(set(self.claimed)) == len(self.claimed)
        return is_exclusive and taken == list(range(len(taken))) and self.tally.is_plausible(len(taken))


class CounterById(Workload):
    """All clients draw numbers from one counter with findOneAndUpdate."""

    name, key = "counter by id", "_id"

    async def prepare(self, setup: Store) -> None:
        self.drawn: set[int] = set()
        await setup.fill("counters", [{"_id": id, "name": id, "n": 0} for id in "abcdefgh"], index="name", unique=True)

    async def call(self) -> None:
        self.drawn.add((await self.db["counters"].find_one_and_update({self.key: "a"}, {"$inc": {"n": 1}}))["n"])

    async def holds(self, setup: Store) -> bool:
        total = sum(await setup.values("counters", "n"))
        return len(self.drawn) == self.tally.commits and self.tally.is_plausible(total)


class CounterByName(CounterById):
    name, key = "counter by name", "name"


class Upserts(Workload):
    """All clients upsert the same value of a unique field. The value changes every 32 calls."""

    name = "upserts"

    async def prepare(self, setup: Store) -> None:
        self.numbers = itertools.count()
        await setup.fill("visits", [], index="page", unique=True)

    async def call(self) -> None:
        page = next(self.numbers) // self.clients
        await self.db["visits"].update_one({"page": page}, {"$inc": {"n": 1}}, upsert=True)

    async def holds(self, setup: Store) -> bool:
        pages = await setup.values("visits", "page")
        return len(pages) == len(set(pages)) and self.tally.is_plausible(sum(await setup.values("visits", "n")))


class UpdateMany(Workload):
    """Two clients update 50 documents by a filter, while others change another field of these documents."""

    name, clients, background_clients = "update many", 2, 16

    async def prepare(self, setup: Store) -> None:
        items = [{"_id": id, "shelf": id // 50, "sweeps": 0, "views": 0} for id in range(200)]
        await setup.fill("items", items, index="shelf")

    async def call(self) -> None:
        await self.db["items"].update_many({"shelf": 0}, {"$inc": {"sweeps": 1}})

    async def disturb(self) -> None:
        await self.db["items"].update_one({"_id": random.randrange(50)}, {"$inc": {"views": 1}})

    async def holds(self, setup: Store) -> bool:
        sweeps, views = await setup.values("items", "sweeps", {"shelf": 0}), await setup.values("items", "views")
        return all(map(self.tally.is_plausible, sweeps)) and self.background.is_plausible(sum(views))


class MovingTarget(Workload):
    """Clients update the one open document, while transactions close it and open another.

    A miss breaks no promise of either system, so it is only counted. It is possible only if the others commit.
    """

    name, clients, background_clients = "moving target", 4, 1

    async def prepare(self, setup: Store) -> None:
        self.open, self.notes["missed"] = 0, 0
        await setup.fill("tills", [{"_id": id, "open": id == 0, "n": 0} for id in range(20)], index="open")

    async def call(self) -> None:
        result = await self.db["tills"].update_one({"open": True}, {"$inc": {"n": 1}})
        self.notes["missed"] += not result.matched_count

    async def disturb(self) -> None:
        following = (self.open + 7) % 20

        async def move(txn: Transaction) -> None:
            await txn.update("tills", {"_id": self.open}, {"$set": {"open": False}})
            await txn.update("tills", {"_id": following}, {"$set": {"open": True}})

        await self.store.transact(move)
        self.open = following

    async def holds(self, setup: Store) -> bool:
        return self.tally.is_plausible(sum(await setup.values("tills", "n")) + self.notes["missed"])


class OrderEntry(Workload):
    """Orders of ten lines and payments, in the manner of TPC-C. Documents are found by compound indexes, not by `_id`.

    An order reads a shop's tax rate, and a payment changes another field of that document.
    """

    name, clients, has_transactions, needs_driver = "order entry", 16, True, True
    SHOPS, TILLS, ITEMS, LINES = 4, 10, 2000, 10

    async def prepare(self, setup: Store) -> None:
        shops, filler = range(self.SHOPS), {f"note{n}": "x" * 24 for n in range(10)}
        await setup.fill("shops", [{"shop": s, "tax": 0.1, "paid": 0} for s in shops], index="shop", unique=True)
        tills = [{"shop": s, "till": t, "next": 0, "paid": 0} for s in shops for t in range(self.TILLS)]
        await setup.fill("tills", tills, index="shop till", unique=True)
        await setup.fill("items", [{"item": i, "price": i % 90} for i in range(self.ITEMS)], index="item", unique=True)
        stock = [{"shop": s, "item": i, "sold": 0, **filler} for s in shops for i in range(self.ITEMS)]
        await setup.fill("stock", stock, index="shop item", unique=True)
        await setup.fill("orders", [], index="shop till number")

    async def call(self) -> None:
        till = {"shop": random.randrange(self.SHOPS), "till": random.randrange(self.TILLS)}
        await self.transact(partial(random.choice((self.order, self.pay)), till))

    async def order(self, till: Document, txn: Any) -> None:
        db, session, shop = txn.db, txn.session, {"shop": till["shop"]}
        number = (await db.tills.find_one_and_update(till, {"$inc": {"next": 1}}, session=session))["next"]
        tax = (await db.shops.find_one(shop, {"_id": 0, "tax": 1}, session=session))["tax"]
        items = random.sample(range(self.ITEMS), self.LINES)
        lines = await db.items.find({"item": {"$in": items}}, {"_id": 0}, session=session).to_list()
        wanted = {"$or": [{**shop, "item": item} for item in items]}
        stock = await db.stock.find(wanted, {"_id": 0, "shop": 1, "item": 1, "sold": 1}, session=session).to_list()
        updates = [pymongo.UpdateOne({**shop, "item": s["item"]}, {"$set": {"sold": s["sold"] + 1}}) for s in stock]
        await db.stock.bulk_write(updates, session=session)
        await db.orders.insert_one({**till, "number": number, "tax": tax, "lines": lines}, session=session)

    async def pay(self, till: Document, txn: Any) -> None:
        await txn.update("tills", till, {"$inc": {"paid": 5}})
        await txn.update("shops", {"shop": till["shop"]}, {"$inc": {"paid": 5}})

    async def holds(self, setup: Store) -> bool:
        async def total(collection: str, name: str) -> int:
            return sum(await setup.values(collection, name))

        orders = len(await setup.values("orders", "number"))
        is_counted = await total("tills", "next") == orders and await total("stock", "sold") == orders * self.LINES
        return is_counted and await total("tills", "paid") == await total("shops", "paid")


class LoneOrderEntry(OrderEntry):
    name, clients = "lone order entry", 1


WORKLOADS = (
    *(LoneOrderEntry, OrderEntry),
    *(FlashSale, GuardedFlashSale, SaleAmongViews, ZipfianBank, LongWriter, LongReader),
    *(JobQueue, CounterById, CounterByName, Upserts, UpdateMany, MovingTarget),
)


async def measure_contention(kind: type[Workload], cluster: Cluster, interface: str, pace: Pace) -> Rows:
    clients = kind.clients + kind.background_clients
    async with (
        open_store(cluster, "pymongo", SETUP_TIMEOUT_S) as setup,
        open_store(cluster, interface, pace.timeout_s, maxConnecting=clients) as store,
    ):
        workload = kind(store)
        await workload.prepare(setup)
        await setup.fill("warmup", [{"_id": 0}])
        await asyncio.gather(*(store.db["warmup"].find_one({"_id": 0}) for _ in range(clients)))
        cpu_before_s = cluster.cpu_s()
        tally, background = workload.tally, workload.background = Tally(pace.seconds), Tally(pace.seconds)
        await asyncio.gather(
            tally.repeat(workload.call, workload.clients),
            background.repeat(workload.disturb, workload.background_clients),
        )
        cpu_s = None if workload.background_clients else cluster.cpu_s() - cpu_before_s
        if workload.background_clients:
            workload.notes |= {"others_per_s": background.rate, "others_slowest_s": background.slowest_s}
        yield tally.row(cpu_s, await workload.holds(setup), **workload.notes)
