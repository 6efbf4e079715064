"""No write is applied twice to a collection that is dropped and recreated at any step of a request."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any

import orjson
import pytest

from raftdoc.database.database import Database
from raftdoc.database.outputs import outputs
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.store import find_first_page
from raftdoc.database.writes import bulk
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.document import id_key
from raftdoc.document.shard_hash import hash_of, shard_of
from raftdoc.errors import Conflict, NotFound, RaftdocError
from raftdoc.routing.requests import Request
from raftdoc.routing.router import Router
from raftdoc.statemachine.documents import updates
from raftdoc.statemachine.documents.update_steps import BulkMode, ChangeKind, update_step
from tests.database.world import InProcessCluster
from tests.database.writing_outputs import write

LAYOUTS: dict[str, Any] = {"spread": {}, "near": {"near": ":"}, "whole": {"whole": True}, "missing": None}
INCREMENT = {"$inc": {"n": 1}}
BEFORE_STEP: ContextVar[Callable[[], Awaitable[None]] | None] = ContextVar("before_step", default=None)
NAMES = (f"jobs{number}" for number in count())


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Limit each command to one document, and call `BEFORE_STEP` before each command and collection lookup."""
    monkeypatch.setattr(bulk, "CHUNK_DOCUMENTS", 1)
    monkeypatch.setattr(outputs, "MERGE_STEP_DOCUMENTS_MAX", 1)
    monkeypatch.setattr(updates, "CHUNK_LIMIT", updates.CHUNK_LIMIT._replace(work_bytes=1))

    def wrap_with_hook(step: Any) -> Any:
        async def run_hook_then_step(self: Any, *arguments: Any, **options: Any) -> Any:
            if (before := BEFORE_STEP.get()) and (isinstance(self, PrimaryShard) or options.get("request")):
                await before()
            return await step(self, *arguments, **options)

        return run_hook_then_step

    for owner, name in (Router, "write"), (Router, "start_write"), (PrimaryShard, "refresh_collection"):
        monkeypatch.setattr(owner, name, wrap_with_hook(getattr(owner, name)))


def ids_for_shards(spread: str, near: str) -> list[str]:
    """Return ids that hash to the shards in `spread` without `near`, and to those in `near` with it.

    Each digit is the shard number of one id.
    """
    ids = (f"{number}:a" for number in count())
    return [
        next(id for id in ids if parts == tuple(str(shard_of(hash_of(id_key(id), by), 2)) for by in (None, ":")))
        for parts in zip(spread, near, strict=True)
    ]


async def insert_documents(run: RecreationScenario, on: Database, request: Request, *, atomic: bool = False) -> Any:
    items = [(id, orjson.dumps({"_id": id, "n": 1})) for id in run.ids]
    return await on.create_documents(request, "shop", run.name, items, atomic=atomic)


async def write_bulk_lines(
    mode: BulkMode, byte_count: int, run: RecreationScenario, on: Database, request: Request
) -> Any:
    change = int(ChangeKind.UPDATE), orjson.dumps(INCREMENT), None, None
    items = [
        BulkItem(id, update_step(id_key(id), base=orjson.dumps({"_id": id})), change, byte_count) for id in run.ids
    ]
    return await on.write_bulk(request, "shop", run.name, items, mode=mode, bytes_max=1000)


async def change_by_filter(run: RecreationScenario, on: Database, request: Request, **wanted: Any) -> Any:
    return await on.change_documents(request, "shop", run.name, UpdateSpec(filter={}, **wanted))


async def merge(run: RecreationScenario, on: Database, request: Request) -> Any:
    stage = {"$merge": {"into": run.name, "whenMatched": [{"$set": {"n": {"$add": ["$n", 1]}}}]}}
    return await write(run.world, stage, [{"_id": id, "n": 1} for id in run.ids], store=on, request=request)


KINDS: dict[str, Callable[[RecreationScenario, Database, Request], Awaitable[Any]]] = {
    "inserts": insert_documents,
    "ordered chunk": partial(write_bulk_lines, BulkMode.ORDERED, 1),
    "ordered chunks": partial(write_bulk_lines, BulkMode.ORDERED, bulk.CHUNK_BYTES),
    "unordered chunk": partial(write_bulk_lines, BulkMode.UNORDERED, 1),
    "unordered chunks": partial(write_bulk_lines, BulkMode.UNORDERED, bulk.CHUNK_BYTES),
    "atomic": partial(write_bulk_lines, BulkMode.ATOMIC, 1),
    "update many": partial(change_by_filter, update=INCREMENT, multi=True),
    "delete many": partial(change_by_filter, is_delete=True, multi=True),
    "upsert": partial(change_by_filter, update={**INCREMENT, "$setOnInsert": {"_id": "new"}}, upsert=True),
    "merge": merge,
}


@dataclass
class RecreationScenario:
    """All attempts of one request, which uses a separate collection."""

    world: InProcessCluster
    kind: str
    ids: list[str]
    is_key_fresh: bool
    name: str = field(default_factory=partial(next, NAMES))
    seeded: list[str] = field(default_factory=list)
    writes: Counter[str] = field(default_factory=Counter)
    answers: list[Any] = field(default_factory=list)

    async def recreate_collection(self, layout: str) -> None:
        on, place = self.world.database(self.world.ids[-1]), (self.world.request(timeout_ms=60_000), "shop", self.name)
        with suppress(NotFound):
            await on.drop_collection(*place)
        if layout != "missing":
            with suppress(Conflict):
                await on.create_collection(*place, LAYOUTS[layout])
        self.seeded = self.ids if layout != "missing" and self.kind.endswith("many") else []
        if self.seeded:
            await on.create_documents(*place, [(id, orjson.dumps({"_id": id})) for id in self.ids], atomic=False)

    async def attempt(self, node: str, before_step: Callable[[], Awaitable[None]] | None = None) -> None:
        """Send the request, then count and undo its writes, so that a repeated insert or delete is also detected."""
        request = self.world.request(key=self.name, timeout_ms=30_000)._replace(is_key_fresh=self.is_key_fresh)
        BEFORE_STEP.set(before_step)
        try:
            self.answers.append(await KINDS[self.kind](self, self.world.database(node), request))
        except RaftdocError as error:
            self.answers.append(error)
        BEFORE_STEP.set(None)
        on, place = self.world.database(self.world.ids[-1]), (self.world.request(), "shop", self.name)
        with suppress(NotFound):
            found, _ = await find_first_page(on, *place, {})
            written = +Counter(dict.fromkeys(self.seeded, 1) | {each["_id"]: each.get("n", 0) for each in found})
            self.writes += written
            for id in written:
                if id in self.seeded:
                    await on.put_document(*place, id, orjson.dumps({"_id": id}), if_match=None, if_none_match=False)
                else:
                    await on.delete_document(*place, id, if_match=None)

    async def run_and_retry(self, old: str, new: str, at: int, *, overtakes: bool, node: str = "n1") -> bool:
        """Recreate the collection before step `at` (or at the end), then retry. Return whether that step exists."""
        steps, replacing = count(), list[asyncio.Task[None]]()

        async def replace_collection() -> None:
            await self.recreate_collection(new)
            if overtakes:
                await self.attempt(node)

        async def before_step() -> None:
            if next(steps) == at:
                replacing.append(asyncio.create_task(replace_collection(), context=Context()))
            await asyncio.shield(asyncio.gather(*replacing))

        await self.recreate_collection(old)
        await self.attempt("n1", before_step)
        if not replacing:
            assert self.writes or old == "missing", self.answers
            self.writes.clear()
            await replace_collection()
        await self.attempt(node)
        return bool(replacing)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("old", "new", "is_key_fresh", "overtakes"),
    [
        ("near", "spread", True, False),
        ("spread", "near", True, True),
        ("missing", "near", False, False),
        ("whole", "missing", True, True),
    ],
)
async def test_no_collection_gets_a_write_twice(
    kind: str, old: str, new: str, is_key_fresh: bool, overtakes: bool
) -> None:
    async with InProcessCluster(1) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": 2})
        for at in count():
            run = RecreationScenario(world, kind, ids_for_shards("010", near="000"), is_key_fresh)
            has_step = await run.run_and_retry(old, new, at, overtakes=overtakes)
            assert set(run.writes.values()) <= {1}, (at, run.answers)
            if not has_step:
                break
