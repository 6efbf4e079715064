"""Concurrent ordered bulks on a sharded database must be equivalent to some interleaving of their lines.

A seed determines the bulks, the delays of their commands and the lost responses. For a longer search, widen `SEEDS`.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from random import Random
from typing import Any, NamedTuple

import orjson
import pytest

from raftdoc.database.bulks.kinds import OUTCOME_UNKNOWN_CODE
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.store import find_first_page
from raftdoc.document import id_key
from raftdoc.document.shard_hash import hash_of, shard_of
from raftdoc.errors import DuplicateKey, OutcomeUnknown
from raftdoc.limits import MIB
from raftdoc.routing.router import Router
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import NOT_FOUND_CODE, BulkMode, ChangeKind
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster
from tests.support.long import scale_example_count

SEEDS = range(scale_example_count(90))
KINDS = ("insert", "update", "delete")
PATTERNS = (("delete", "insert"), ("delete", "insert", "update"), ("update", "update"), ("insert", "delete"))
IDS = ("a", "d")
"""These ids are in different shards."""


class ModelBulkLine(NamedTuple):
    """A bulk line that inserts, updates or deletes a document. Updates and deletes require that `n` equals `guard`."""

    kind: str
    id: str
    guard: int
    n: int

    def to_bulk_item(self) -> BulkItem:
        if self.kind == "insert":
            return BulkItem(
                self.id, update_steps.insert_step(self.id, orjson.dumps({"_id": self.id, "n": self.n})), None, 1
            )
        step = update_steps.update_step if self.kind == "update" else update_steps.delete_step
        change = update_steps.encode_change(ChangeKind.UPDATE, {"$set": {"n": self.n}}, guard={"n": self.guard})
        return BulkItem(self.id, step(id_key(self.id), change=0), change, 1)

    def done(self, state: dict[str, int]) -> tuple[str, dict[str, int]]:
        """Return the result code of this line, and the state after it."""
        if self.kind == "insert":
            return (DuplicateKey.code, state) if self.id in state else ("ok", state | {self.id: self.n})
        if state.get(self.id) != self.guard:
            return NOT_FOUND_CODE, state
        others = {id: n for id, n in state.items() if id != self.id}
        return "ok", others if self.kind == "delete" else others | {self.id: self.n}


def has_valid_interleaving(
    state: dict[str, int], bulks: list[list[tuple[ModelBulkLine, str]]], end: dict[str, int]
) -> bool:
    """Return whether some interleaving gives each line its result code and leads from `state` to `end`."""
    for position, bulk in enumerate(bulks):
        for line, told in bulk[:1]:
            code, after = line.done(state)
            if code == told and has_valid_interleaving(
                after, [*bulks[:position], bulk[1:], *bulks[position + 1 :]], end
            ):
                return True
    return not any(bulks) and state == end


async def send_random_bulk(world: InProcessCluster, random: Random, key: str | None) -> list[tuple[ModelBulkLine, str]]:
    """Send a random ordered bulk, and return the lines that got a result, with their result codes."""
    # Several lines for one document depend on each other, and a line for the other document involves the second shard.
    aims = [(kind, IDS[0]) for kind in random.choice(PATTERNS)]
    if random.random() < 0.6:
        aims.insert(random.randint(0, len(aims)), (random.choice(KINDS), IDS[1]))
    lines = [ModelBulkLine(kind, id, random.randrange(2), random.randrange(2)) for kind, id in aims]
    items, mode = (
        [line.to_bulk_item() for line in lines],
        random.choices([BulkMode.ORDERED, BulkMode.ORDERED_PAST_MISSING], [1, 3])[0],
    )

    async def send() -> list[str]:
        while True:
            with suppress(OutcomeUnknown):
                request, database = world.request(key=key), world.database("n1")
                done = await database.write_bulk(request, "shop", "orders", items, mode=mode, bytes_max=MIB)
                if done.results[-1].code != OUTCOME_UNKNOWN_CODE:
                    return [result.code for result in done.results]

    # A retry may run concurrently with the first attempt.
    codes, *others = await asyncio.gather(*[send() for _ in range(random.randint(1, 2) if key else 1)])
    assert all(other == codes for other in others)
    assert len(codes) == next(
        (count for count, code in enumerate(codes, 1) if not mode.should_continue(code)), len(lines)
    )
    return list(zip(lines, codes, strict=False))


@pytest.mark.extended
@pytest.mark.parametrize("has_keys", [False, True], ids=["without keys", "with retries"])
async def test_concurrent_ordered_bulks_are_equivalent_to_some_interleaving(
    monkeypatch: pytest.MonkeyPatch, has_keys: bool
) -> None:
    assert {shard_of(hash_of(id_key(id)), 2) for id in IDS} == {0, 1}
    random, write = Random(0), Router.write

    async def write_unreliably(*arguments: Any, **options: Any) -> Any:
        await let_pass(random.choice([0, 0.01, 0.03]))
        outcome = await write(*arguments, **options)
        if outcome.code in (DuplicateKey.code, NOT_FOUND_CODE):
            # Give concurrent bulks time to make the reason for this rejection obsolete.
            await let_pass(random.choice([0, 0.15]))
        if has_keys and "request" in options and random.random() < 0.03:
            raise OutcomeUnknown("the link broke after the write was sent")
        return outcome

    async with InProcessCluster(1) as world:
        database, state = world.database("n1"), dict[str, int]()
        await database.create_database(world.request(), "shop", {"parts": 2})
        await database.create_collection(world.request(), "shop", "orders", {})
        monkeypatch.setattr(Router, "write", write_unreliably)
        for seed in SEEDS:
            random.seed(seed)
            keys = [f"{seed}-{client}" if has_keys else None for client in range(3)]
            bulks = await asyncio.gather(*[send_random_bulk(world, random, key) for key in keys])
            documents, _ = await find_first_page(database, world.request(), "shop", "orders", {})
            before, state = state, {document["_id"]: document["n"] for document in documents}
            assert has_valid_interleaving(before, bulks, state), (seed, before, bulks, state)
