"""A keyed collection agrees with a model while requests are duplicated and repeated, nodes fail and shards split."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from random import Random
from typing import Any

import pytest

from raftdoc.errors import DuplicateKey, NotFound, RaftdocError, UpdateRefused
from raftdoc.routing.requests import Request
from raftdoc.statemachine.documents.update_steps import BulkMode
from tests.database.shards.keyed import INCREMENT, KEYED, Desk, delete_item, increment_item, insert_item, with_fresh_key
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster

IDS, TENANTS, UNIQUE_VALUES = range(8), "abcd", range(12)
Act = Callable[[Desk], Awaitable[object]]


class Run:
    """One client that sends each request through two nodes at once, and later sends old requests again."""

    def __init__(self, world: InProcessCluster, seed: int) -> None:
        self.world, self.random = world, Random(seed)
        self.documents: dict[int, dict[str, Any]] = {}
        self.sent: list[tuple[Act, Callable[[], Request], object]] = []

    async def send(self, act: Act, build_request: Callable[[], Request]) -> object:
        """Send a request until it has a definite result, which may be the class of an error."""
        for _ in range(40):
            node = self.random.choice(sorted(self.world.processes))
            process, desk = self.world.processes[node], Desk(self.world, node, build_request())
            if self.random.random() < 0.2:
                desk.forget_key()
            task = asyncio.ensure_future(act(desk))
            while not task.done() and self.world.processes.get(node) is process:
                await asyncio.wait([task], timeout=0.5)
            if task.cancel():
                continue
            try:
                return task.result()
            except (DuplicateKey, NotFound, UpdateRefused) as error:
                return type(error)
            except RaftdocError as error:
                if not error.retryable and error.outcome != "unknown":
                    raise
                last = error
        raise AssertionError("the request never has a definite result") from last

    async def write(self, act: Act) -> object:
        build_request = with_fresh_key(self.world)
        one, other = await asyncio.gather(self.send(act, build_request), self.send(act, build_request))
        assert one == other
        self.sent.append((act, build_request, one))
        return one

    def expect_insert(self, document: dict[str, Any], is_created: bool) -> None:
        id = document["_id"]
        is_taken = id in self.documents or any(each["u"] == document["u"] for each in self.documents.values())
        assert is_created != is_taken, document
        if is_created:
            self.documents[id] = document

    def new_document(self, id: int) -> dict[str, Any]:
        tenant = self.random.choice(TENANTS)
        return {"_id": id, "tenant": tenant, "u": self.random.choice(UNIQUE_VALUES), "n": 0}

    async def insert(self, id: int, _: int) -> None:
        new = self.new_document(id)
        tenant, u = new["tenant"], new["u"]

        async def upsert(desk: Desk) -> None:
            await desk.change({**new, "never": {"$exists": True}}, {"$set": {"n": 0}}, upsert=True)

        inserts: list[Act] = [
            lambda desk: desk.insert(id, tenant, u=u, n=0),
            lambda desk: desk.commit(insert_item(id, tenant, u=u, n=0)),
            upsert,
        ]
        self.expect_insert(new, await self.write(self.random.choice(inserts)) is not DuplicateKey)

    async def insert_two(self, *ids: int) -> None:
        new = [self.new_document(id) for id in ids]
        new[1]["u"] = (new[0]["u"] + 1) % len(UNIQUE_VALUES)
        items = [insert_item(each["_id"], each["tenant"], u=each["u"], n=0) for each in new]
        codes = await self.write(lambda desk: bulk_codes(desk, items))
        assert isinstance(codes, list)
        for document, code in zip(new, codes, strict=True):
            self.expect_insert(document, code == "ok")

    async def delete(self, id: int, _: int) -> None:
        assert await self.write(lambda desk: desk.delete(id)) is (None if self.documents.pop(id, None) else NotFound)

    async def update(self, id: int, _: int) -> None:
        tenant, u = self.random.choice(TENANTS), self.random.choice(UNIQUE_VALUES)
        filters: list[dict[str, Any]] = [{"_id": id}, {"_id": id, "tenant": tenant}, {"tenant": tenant}, {"u": u}, {}]
        filter, multi = self.random.choice(filters), self.random.random() < 0.3
        sort = None if multi or "_id" in filter or "u" in filter else {"u": 1}

        moved = self.random.choice(({}, {"tenant": self.random.choice(TENANTS)}))
        update = {**INCREMENT, "$set": moved} if moved else INCREMENT

        async def change(desk: Desk) -> int:
            return (await desk.change(filter, update, multi=multi, sort=sort)).modified

        matches = sorted([each for each in self.documents.values() if filter.items() <= each.items()], key=by_u)
        changed = matches if multi else matches[:1]
        assert await self.write(change) == len(changed)
        for each in changed:
            each.update(moved, n=each["n"] + 1)

    async def commit(self, id: int, other: int) -> None:
        result = await self.write(lambda desk: desk.commit(increment_item(id), delete_item(other)))
        assert result == (["ok", "ok"] if {id, other} <= self.documents.keys() else NotFound)
        if result is not NotFound:
            self.documents[id]["n"] += 1
            del self.documents[other]

    async def bulk(self, *ids: int) -> None:
        codes = await self.write(lambda desk: bulk_codes(desk, [*map(increment_item, ids)]))
        assert codes == ["ok" if id in self.documents else "document_not_found" for id in ids]
        for id in self.documents.keys() & ids:
            self.documents[id]["n"] += 1

    async def repeat_old_request(self, *_: int) -> None:
        if self.sent:
            act, build_request, result = self.random.choice(self.sent)
            assert await self.send(act, build_request) == result

    async def read(self, id: int, _: int) -> None:
        tenant = self.random.choice(TENANTS)
        own = [document for _, document in sorted(self.documents.items()) if document["tenant"] == tenant]
        assert await self.send(lambda desk: desk.get(id), self.world.request) == self.documents.get(id)
        assert await self.send(lambda desk: desk.find({"tenant": tenant}), self.world.request) == own

    async def run(self, step_count: int) -> None:
        steps = [self.insert, self.insert_two, self.delete, self.update, self.update, self.commit, self.bulk]
        for _ in range(step_count):
            step = self.random.choice([*steps, self.repeat_old_request, self.repeat_old_request, self.read])
            await step(*self.random.sample(IDS, 2))
        everything = await self.send(lambda desk: desk.find({}), self.world.request)
        assert everything == [document for _, document in sorted(self.documents.items())]

    async def disturb(self) -> None:
        while True:
            await let_pass(self.random.uniform(0.2, 2))
            await self.world.kill(node := self.random.choice(self.world.ids))
            await let_pass(self.random.uniform(0, 2))
            await self.world.start(node)

    async def split_repeatedly(self) -> None:
        while True:
            await let_pass(self.random.uniform(0, 2))
            parts = self.random.choice([2, 3, 3, 4])
            with suppress(RaftdocError, TimeoutError):
                desk = Desk(self.world, self.random.choice(sorted(self.world.processes)))
                await asyncio.wait_for(desk.store.set_shard_count(self.world.request(), "desk", parts), 5)


def by_u(document: dict[str, Any]) -> int:
    return int(document["u"])


async def bulk_codes(desk: Desk, items: list[Any]) -> list[str]:
    """Run an unordered bulk. If a line has no definite result, fail like a request that has to be retried."""
    codes = await desk.bulk(*items, mode=BulkMode.UNORDERED)
    if not {*codes} <= {"ok", "duplicate_key", "document_not_found"}:
        raise RaftdocError(str(codes), outcome="unknown")
    return codes


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=pytest.mark.extended if seed == 1 else pytest.mark.long) for seed in range(40)]
)
async def test_keyed_collection_agrees_with_its_model(seed: int) -> None:
    async with InProcessCluster(3 + seed % 2) as world:
        # The collection starts without shards, placed by id in shards, or placed by its key.
        parts, options = [(1, KEYED), (3, {}), (3, KEYED)][seed % 3]
        desk, run = await Desk(world).create(parts, options), Run(world, seed)
        await desk.store.set_collection_options(*desk.target, KEYED)
        await desk.store.create_index(*desk.target, {"name": "u", "fields": {"u": 1}, "unique": True})
        faults = asyncio.gather(run.disturb(), run.split_repeatedly())
        try:
            await run.run(80)
        finally:
            faults.cancel()
            with suppress(asyncio.CancelledError):
                await faults
        for process in world.processes.values():
            record = process.database.record_of("desk")
            assert record is None or "differs" not in record.resharding.note
