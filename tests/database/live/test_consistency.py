"""Every state of a stream equals its queries at one point in time, under row filters, splits and failover.

One writer commits random transactions, and keeps the whole database after each as a model. Readers on all nodes compare
each state with their queries, written in Python, over these models.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from random import Random
from typing import Any

import pytest

from raftdoc.access.grants import Grant, Verb
from raftdoc.database.changes.audience import SubscriptionIndex
from raftdoc.database.live import runs
from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.statements.items import BulkItem
from raftdoc.document import id_key
from raftdoc.errors import TRANSIENT_ERRORS
from raftdoc.routing.requests import Request
from raftdoc.statemachine.documents import update_steps
from tests.database.live.readers import open_live, request_of
from tests.database.resharding.shop import ShopFixture, encode_document
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster
from tests.gateway.users import add_user
from tests.support.long import long_case

WRITE_COUNT = 60
TEAMS = {"ada": ("red", "blue", "green"), "bob": ("red",), "cy": ("red",), "di": ("blue", "green")}
JOIN = {"$lookup": {"from": "notes", "localField": "note", "foreignField": "_id", "as": "notes"}}
QUERIES = {
    "newest": {"collection": "tasks", "sort": {"at": -1}, "limit": 3},
    "open": {"collection": "tasks", "filter": {"done": False}, "projection": {"at": 1}, "sort": {"_id": 1}},
    "by team": {
        "collection": "notes",
        "pipeline": [{"$group": {"_id": "$team", "n": {"$sum": 1}}}, {"$sort": {"_id": 1}}],
    },
    "joined": {
        "collection": "tasks",
        "pipeline": [{"$match": {"done": True}}, {"$sort": {"at": 1}}, {"$limit": 2}, JOIN],
    },
}


def run_queries(model: dict[tuple[str, str], Any], user: str) -> dict[str, Any]:
    visible = [(collection, each) for (collection, _), each in sorted(model.items()) if each["team"] in TEAMS[user]]
    tasks, notes = ([each for name, each in visible if name == wanted] for wanted in ("tasks", "notes"))
    by_age = sorted(tasks, key=lambda task: task["at"])
    done = [task for task in by_age if task["done"]][:2]
    return {
        "newest": sorted(tasks, key=lambda task: -task["at"])[:3],
        "open": [{"_id": task["_id"], "at": task["at"]} for task in tasks if not task["done"]],
        "by team": [{"_id": team, "n": n} for team, n in sorted(Counter(note["team"] for note in notes).items())],
        "joined": [task | {"notes": [note for note in notes if note["_id"] == task["note"]]} for task in done],
    }


class Scenario:
    def __init__(self, world: InProcessCluster, seed: int) -> None:
        self.world, self.random = world, Random(seed)
        self.models: list[dict[tuple[str, str], Any]] = [{}]
        """The database after each transaction, including the one in flight."""
        self.acknowledged: list[Request] = []
        self.times = self.random.sample(range(1000), 3 * WRITE_COUNT)
        self.state_count = 0

    async def write(self) -> None:
        random = self.random
        for number in range(WRITE_COUNT):
            model, writes = dict(self.models[-1]), []
            for key in random.sample(
                [(name, f"d{n}") for name in ("tasks", "notes") for n in range(6)], random.randint(1, 3)
            ):
                collection, id = key
                if key in model and random.random() < 0.2:
                    del model[key]
                    step = update_steps.delete_step(id_key(id))
                else:
                    fields = {
                        "team": random.choice(TEAMS["ada"]),
                        "at": self.times.pop(),
                        "done": random.random() < 0.5,
                    }
                    fields["note"] = f"d{random.randrange(6)}"
                    model[key] = {"_id": id, **fields}
                    step = update_steps.replace_step(id_key(id), encode_document(id, **fields), upsert=True)
                writes.append(TransactionWrite(collection, BulkItem(id, step, None, 100)))
            self.models.append(model)
            while len(self.acknowledged) <= number:
                request = self.world.request(key=f"write-{number}")._replace(
                    caller=request_of(self.world, "ada").caller
                )
                with suppress(*TRANSIENT_ERRORS):
                    await self.world.database("n1").commit_transaction(request, "shop", [], writes, bytes_max=1 << 20)
                    self.acknowledged.append(request)
            await let_pass(random.choice([0, 0, 0.01, 0.1]))

    async def read(self, user: str, node: str, *, is_slow: bool) -> None:
        """Check states until one has the last write. Move to another node whenever the stream fails."""
        position = 0
        while True:
            # A new stream includes all acknowledged writes.
            position = max(position, len(self.acknowledged))
            with suppress(*TRANSIENT_ERRORS):
                async with open_live(self.world, QUERIES, on=node, user=user) as reader:
                    while True:
                        included = [n for n, write in enumerate(self.acknowledged, 1) if reader.has_write(write)]
                        later = range(max([position, *included]), len(self.models))
                        matches = [n for n in later if run_queries(self.models[n], user) == reader.results]
                        assert matches, (user, later, reader.results)
                        position, self.state_count = matches[0], self.state_count + 1
                        if WRITE_COUNT in included:
                            return
                        await let_pass(self.random.random() if is_slow else 0)
                        await reader.read_state()
            node = self.random.choice(sorted(self.world.processes))

    async def wait_for_writes(self, count: int) -> None:
        await self.world.wait_until(f"{count} writes", lambda: len(self.acknowledged) >= count)

    async def split_and_fail_over(self, parts: int) -> None:
        world, database = self.world, self.world.database("n1")
        await self.wait_for_writes(self.random.randrange(5, 25))
        await database.set_shard_count(request_of(world, "ada"), "shop", parts)
        await self.wait_for_writes(self.random.randrange(25, 45))
        # The writer's node stays. Kill a node that leads a group, if there is another.
        record = database.record_of("shop")
        replicas = [world.node("n1").replicas.get(group) for group in (record.group, *record.parts)]
        victim = max({replica.core.leader or "n2" for replica in replicas if replica} | {"n2"})
        await world.kill(victim)
        await self.wait_for_writes(50)
        await world.start(victim)
        await ShopFixture(world).wait_for_split_end()
        assert len(database.record_of("shop").parts) == parts


async def check_scenario(seed: int) -> None:
    # With four nodes, one has no replica of each group.
    async with InProcessCluster(3 + seed % 2) as world:
        parts = 1 + seed // 2 % 2
        await world.database("n1").create_database(world.request(), "shop", {"parts": parts})
        await add_user(world, "ada", "root")
        for user in ("bob", "cy", "di"):
            grant = Grant("shop", "*", {Verb.READ: {"team": {"$in": [*TEAMS[user]]}}})
            await add_user(world, user, grants=(grant,))
        scenario = Scenario(world, seed)
        async with asyncio.timeout(200), asyncio.TaskGroup() as tasks:
            tasks.create_task(scenario.write())
            tasks.create_task(scenario.split_and_fail_over(parts + 1))
            for node in (world.ids[1], world.ids[-1]):
                for user in TEAMS:
                    tasks.create_task(scenario.read(user, node, is_slow=user == "cy"))
        assert scenario.state_count > WRITE_COUNT


# Seeds 0 and 3 differ in both the number of nodes and the number of shards.
@pytest.mark.parametrize("seed", [0, 3, *map(long_case, (1, 2, 4, 5, 6, 7))])
async def test_every_state_equals_its_queries_at_one_point_in_time(seed: int) -> None:
    await check_scenario(seed)


async def test_the_model_catches_a_hub_that_ignores_old_documents(monkeypatch: pytest.MonkeyPatch) -> None:
    find = SubscriptionIndex.find_candidates
    monkeypatch.setattr(
        SubscriptionIndex,
        "find_candidates",
        lambda index, name, to, bodies, parse: find(index, name, to, bodies[:1], parse),
    )
    with pytest.raises(ExceptionGroup) as caught:
        await check_scenario(0)
    assert caught.group_contains(AssertionError)


async def test_the_model_catches_a_run_that_ignores_its_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    evaluate = runs.evaluate

    async def evaluate_now(store: Any, request: Request, *rest: Any) -> Any:
        request = request._replace(at=())
        return await evaluate(store, request, *rest)

    async def check_scenarios() -> None:
        # A write has to fall between a snapshot and its query, which depends on the timing of a seed.
        for seed in (3, 2, 1, 0):
            await check_scenario(seed)

    monkeypatch.setattr(runs, "evaluate", evaluate_now)
    with pytest.raises(ExceptionGroup) as caught:
        await check_scenarios()
    assert caught.group_contains(AssertionError)
