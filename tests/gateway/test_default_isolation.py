"""A driver's transaction has snapshot isolation unless it asks for more, and its snapshot needs no change log."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from random import Random
from typing import Any

import pytest
import pytest_asyncio
from pymongo.errors import DuplicateKeyError
from pymongo.read_concern import ReadConcern

from raftdoc.database.transactions.coordinator import TwoPhaseCoordinator
from raftdoc.database.waits.leader import WaitTables
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.node.proposals import ProposalQueue
from raftdoc.node.wait_table import Hold
from tests.database.world import InProcessCluster
from tests.support.long import long_case

from .drivers import connect_driver
from .test_read_only_transactions import has_change_log

IDS = range(6)
DELAYS_COMMAND = Hold.delays_command
PLAIN_WRITES: dict[str, tuple[Callable[[Any], Awaitable[object]], list[int]]] = {
    "by id": (lambda accounts: accounts.update_one({"_id": 0}, {"$inc": {"n": 10}}), [11]),
    "by filter": (lambda accounts: accounts.update_one({"_id": {"$lt": 1}}, {"$inc": {"n": 10}}), [11]),
    "no longer matching": (lambda accounts: accounts.update_one({"_id": 0, "n": 0}, {"$inc": {"n": 10}}), [1]),
    "pipeline": (lambda accounts: accounts.update_one({"_id": 0}, [{"$set": {"n": {"$add": ["$n", 10]}}}]), [11]),
    "sorted": (lambda accounts: accounts.find_one_and_update({}, {"$inc": {"n": 10}}, sort=[("_id", 1)]), [11]),
    "many": (lambda accounts: accounts.update_many({}, {"$inc": {"n": 10}}), [11]),
    "replace": (lambda accounts: accounts.replace_one({"_id": 0}, {"n": 7}), [7]),
    "delete": (lambda accounts: accounts.delete_one({"_id": 0}), []),
    "delete many": (lambda accounts: accounts.delete_many({"_id": {"$lt": 3}}), []),
}
sharded_too = pytest.mark.parametrize("parts", [1, 3])
sharded = pytest.mark.parametrize("parts", [3])


class Bank:
    def __init__(self, client: Any) -> None:
        self.client, self.accounts = client, client.bank.accounts

    async def open(self, world: InProcessCluster, parts: int) -> None:
        await world.database("n1").create_database(world.request(), "bank", {"parts": parts})
        await self.accounts.insert_many([{"_id": id, "n": 0} for id in IDS])

    async def add(self, *ids: int) -> None:
        async def add_each(session: Any) -> None:
            for id in ids:
                await self.accounts.update_one({"_id": id}, {"$inc": {"n": 1}}, session=session)

        async with self.client.start_session() as session:
            await session.with_transaction(add_each)

    async def run(self, *steps: Any, level: str | None = None) -> list[list[int]]:
        """Return what each run of a transaction has read.

        A step is an id to read, "sum", or ("add", id). A function is another client's work, in the first run only.
        """
        runs: list[list[int]] = []

        async def run_steps(session: Any) -> None:
            runs.append(seen := [])
            for step in steps:
                match step:
                    case int():
                        seen.append((await self.accounts.find_one({"_id": step}, session=session))["n"])
                    case "sum":
                        seen.append(sum([each["n"] async for each in self.accounts.find({}, session=session)]))
                    case ("add", id, *amount):
                        change = {"$inc": {"n": amount[0] if amount else 1}}
                        await self.accounts.update_one({"_id": id}, change, session=session)
                    case _ if len(runs) == 1:
                        await step()

        async with self.client.start_session() as session:
            await session.with_transaction(run_steps, read_concern=ReadConcern(level))
        return runs

    def other_adds(self, *ids: int) -> Callable[[], Awaitable[None]]:
        return lambda: self.add(*ids)


@pytest.fixture
def parts() -> int:
    return 1


@pytest_asyncio.fixture
async def bank(world: InProcessCluster, client: Any, parts: int) -> AsyncIterator[Bank]:
    await (bank := Bank(client)).open(world, parts)
    yield bank
    assert not world.database("n1").clock_snapshots._pinner._weights
    assert not any(replica.proposals.waits.holds for replica in world.node("n1").replicas.values())


@sharded_too
async def test_reads_before_and_after_a_write_see_the_snapshot_and_never_conflict(
    world: InProcessCluster, bank: Bank
) -> None:
    runs = await bank.run(0, bank.other_adds(0, 1), 1, ("add", 5), bank.other_adds(0, 2), 2, 5, "sum", 0)
    assert runs == [[0, 0, 0, 1, 1, 0]]
    assert await bank.run("sum") == [[5]]
    assert not has_change_log(world)


@sharded_too
async def test_only_the_read_concern_linearizable_prevents_write_skew(bank: Bank) -> None:
    for level, run_count in ((None, 1), ("majority", 1), ("snapshot", 1), ("linearizable", 2)):
        assert len(await bank.run(0, bank.other_adds(0), ("add", 1), level=level)) == run_count


@sharded_too
@pytest.mark.parametrize("name", PLAIN_WRITES)
async def test_plain_write_waits_for_the_transaction_that_has_written_its_document(
    world: InProcessCluster, bank: Bank, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    is_waiting, writes = asyncio.Event(), []
    # Undo `impatient_writes`.
    monkeypatch.setattr(Hold, "delays_command", DELAYS_COMMAND)
    block, wait_in_line = ProposalQueue._block, WaitTables._wait_in_line
    monkeypatch.setattr(ProposalQueue, "_block", lambda *each: is_waiting.set() or block(*each))
    monkeypatch.setattr(WaitTables, "_wait_in_line", lambda *each: is_waiting.set() or wait_in_line(*each))
    write, expected = PLAIN_WRITES[name]

    async def start_write() -> None:
        writes.append(asyncio.ensure_future(write(bank.accounts)))
        await asyncio.wait_for(is_waiting.wait(), 5)
        await bank.accounts.insert_one({"_id": "other", "n": 0})

    assert await bank.run(("add", 0), start_write, 0) == [[1]]
    await writes[0]
    assert await bank.accounts.distinct("n", {"_id": 0}) == expected


@sharded_too
async def test_outcome_of_a_transaction_does_not_depend_on_earlier_ones(bank: Bank) -> None:
    for before in range(0, 6, 2):
        assert await bank.run(0, bank.other_adds(1), 1, ("add", 1)) == [[0, before], [0, before + 1]]


@sharded
async def test_snapshot_has_all_of_a_commit_that_its_shards_have_not_finished(
    world: InProcessCluster, bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(TwoPhaseCoordinator, "_broadcast_decision", lambda *_, **__: asyncio.sleep(0))
        await bank.add(*IDS)
    assert await bank.run(*IDS, "sum", ("add", 0), "sum") == [[1] * 6 + [6, 7]]
    assert not has_change_log(world)


@pytest.mark.extended
async def test_read_after_a_write_causes_no_rerun_on_a_node_that_lacks_a_replica() -> None:
    async with InProcessCluster(5) as world:
        for id in world.ids:
            async with connect_driver(world, id, GatewaySettings()) as client:
                bank = Bank(client)
                if id == "n1":
                    await bank.open(world, 3)
                before = world.ids.index(id)
                runs = await bank.run(1, ("add", 2), bank.other_adds(0, 1, 3), 0, "sum")
                assert runs == [[before, before, 4 * before + 1]]
        assert not has_change_log(world)


@sharded_too
async def test_unique_value_taken_since_the_snapshot_is_a_conflict_and_not_a_duplicate(bank: Bank) -> None:
    users, runs = bank.client.bank.users, []
    await users.create_index("email", unique=True)

    async def visit(session: Any, email: str) -> None:
        await users.find_one({"_id": 0}, session=session)
        if email not in runs:
            await users.insert_one({"email": email})
        runs.append(email)
        await users.update_one({"email": email}, {"$inc": {"n": 1}}, upsert=True, session=session)

    async with bank.client.start_session() as session:
        for email in "abcd":
            await session.with_transaction(lambda session, email=email: visit(session, email))
            with pytest.raises(DuplicateKeyError):
                await session.with_transaction(lambda s, email=email: users.insert_one({"email": email}, session=s))
    assert "".join(runs) == "aabbccdd"


async def place_order(bank: Bank, name: str, session: Any, overtakers: list[Any]) -> None:
    """Take the next number from a counter, and use it as the order's field `name`."""
    number = (await bank.accounts.find_one({"_id": 0}, session=session))["n"]
    while overtakers:
        await overtakers.pop()()
    await bank.client.bank[f"orders{name}"].insert_one({name: number}, session=session)
    await bank.accounts.update_one({"_id": 0}, {"$inc": {"n": 1}}, session=session)


async def count_visit(bank: Bank, name: str, session: Any, overtakers: list[Any]) -> None:
    await bank.client.bank.visits.find_one({"_id": name}, session=session)
    while overtakers:
        await overtakers.pop()()
    await bank.client.bank.visits.update_one({"_id": name}, {"$inc": {"n": 1}}, upsert=True, session=session)


@pytest.mark.extended
@pytest.mark.parametrize(("work", "name"), [(count_visit, "home"), (place_order, "_id"), (place_order, "number")])
async def test_duplicate_that_follows_from_an_outdated_read_is_a_conflict_on_a_node_that_lacks_a_replica(
    work: Any, name: str
) -> None:
    async def run(bank: Bank, overtakers: list[Any]) -> None:
        async with bank.client.start_session() as session:
            await session.with_transaction(lambda _: work(bank, name, session, overtakers))

    async def insert_duplicate(bank: Bank, runs: list[int], session: Any) -> None:
        runs.append((await bank.accounts.find_one({"_id": 1}, session=session))["n"])
        await bank.add(1)
        await bank.accounts.insert_one({"_id": 2}, session=session)

    async with InProcessCluster(5) as world:
        for id in world.ids:
            async with connect_driver(world, id, GatewaySettings()) as client:
                bank, runs = Bank(client), []
                if id == "n1":
                    await bank.open(world, 3)
                    await client.bank.ordersnumber.create_index("number", unique=True)
                await run(bank, [partial(run, bank, [])])
                counter = await client.bank.visits.find_one_and_delete({}) or await bank.accounts.find_one({"_id": 0})
                assert counter["n"] == (2 if work is count_visit else 2 * (1 + world.ids.index(id)))
                # A true duplicate is still reported, even if the earlier read is outdated in every run.
                async with client.start_session() as session:
                    with pytest.raises(DuplicateKeyError):
                        await session.with_transaction(partial(insert_duplicate, bank, runs))
                assert len(runs) == 1


@pytest.mark.extended
@pytest.mark.parametrize("node_count", [long_case(3), 5], ids=["all shards on each node", "some on other nodes"])
async def test_no_run_sees_part_of_a_transfer_between_busy_shards(node_count: int) -> None:
    async with InProcessCluster(node_count) as world, AsyncExitStack() as stack:
        drivers = [await stack.enter_async_context(connect_driver(world, id, GatewaySettings())) for id in world.ids]
        banks = [*map(Bank, drivers)]
        await banks[0].open(world, 3)

        async def work(number: int) -> None:
            random, bank = Random(number), banks[number % node_count]
            for _ in range(12):
                one, other = random.sample(IDS, 2)
                if number % 2:
                    await bank.run(("add", one), ("add", other, -1))
                    continue
                steps = random.choice([[*IDS], [*IDS, "sum"], [("add", one), ("add", other, -1), *IDS, "sum"]])
                for seen in await bank.run(*steps):
                    assert len(seen) < len(IDS) or (sum(seen[: len(IDS)]), sum(seen[len(IDS) :])) == (0, 0), steps

        await asyncio.gather(*map(work, range(6)))
        assert await banks[0].run("sum") == [[0]]
        assert not any(world.database(id).clock_snapshots._pinner._weights for id in world.ids)
