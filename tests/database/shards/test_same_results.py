"""Sharding changes cost and capacity, never a result.

A random program runs on an unsharded database, and on one whose placement changes and that is split at random moments.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from random import Random
from typing import Any, TypeAlias

import orjson
import pytest

from raftdoc.database.statements.items import BulkItem
from raftdoc.document import id_key
from raftdoc.errors import Conflict
from raftdoc.statemachine.documents.update_steps import (
    BulkMode,
    ChangeKind,
    ReturnDocument,
    encode_change,
    replace_step,
    update_step,
)
from tests.database.shards.keyed import (
    INCREMENT,
    Desk,
    FeedMirror,
    absence_check,
    check_digests,
    delete_item,
    increment_item,
    insert_item,
    run_step,
    ticket,
    with_fresh_key,
)
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster

Step: TypeAlias = Callable[[Desk], Awaitable[object]]
IDS: list[Any] = [0, 1, 2, "a/1", "a/2", "b/1", "c"]
TENANTS: list[Any] = [1, 2, 3, 4, "a", "b", "B", None]
KEYS = ("tenant", "tenant", "tenant", "of.id")
OPTIONS: list[dict[str, object]] = [{}, {}, {"collation": {"locale": "en", "strength": 1}}]
VALIDATOR: dict[str, object] = {"validator": {"n": {"$not": {"$gt": 3}}}}


def draw_fields(random: Random) -> dict[str, Any]:
    return {"n": random.randrange(5), "of": {"id": random.choice(TENANTS)}, "u": random.randrange(12)}


def draw_filter(random: Random) -> dict[str, Any]:
    id, tenant = {"_id": random.choice(IDS)}, {"tenant": random.choice(TENANTS)}
    others = [{"n": {"$lt": 3}}, {"tenant": {"$in": random.sample(TENANTS, 3)}}, {"u": random.randrange(12)}, {}]
    return random.choice([id, id, id | tenant, tenant, {"of.id": random.choice(TENANTS)}, *others])


def draw_update(random: Random) -> Any:
    tenant = random.choice(TENANTS)
    return random.choice(
        [
            INCREMENT,
            {"$set": {"tenant": tenant}},
            {"$set": {"tenant": tenant, "u": random.randrange(12)}, **INCREMENT},
            {"$set": {"of.id": tenant}},
            {"$inc": {"tenant": 1}},
            {"$setOnInsert": {"tenant": tenant}, **INCREMENT},
            {"$unset": {"tenant": 1}},
            [{"$set": {"tenant": "$n"}}],
        ]
    )


def draw_item(random: Random) -> BulkItem:
    id, tenant, fields = random.choice(IDS), random.choice(TENANTS), draw_fields(random)
    move, base = encode_change(ChangeKind.UPDATE, {"$set": {"tenant": tenant}}), orjson.dumps({"_id": id})
    return random.choice(
        [
            insert_item(id, tenant, **fields),
            delete_item(id),
            increment_item(id),
            BulkItem(id, update_step(id_key(id)), move, 100),
            BulkItem(id, update_step(id_key(id), base=base), move, 100),
            BulkItem(id, replace_step(id_key(id), ticket(id, tenant, **fields), upsert=True), None, 100),
        ]
    )


def draw_step(random: Random) -> tuple[str, Step]:
    id, tenant, fields = random.choice(IDS), random.choice(TENANTS), draw_fields(random)
    filter, update, mode = draw_filter(random), draw_update(random), random.choice([*BulkMode][:3])
    items = [draw_item(random) for _ in range(random.randint(1, 4))]
    checks = [absence_check(each) for each in random.sample(IDS, random.choice((0, 0, 1)))]
    tenants = {each: random.choice(TENANTS) for each in random.sample(IDS, 3)}
    spec: dict[str, Any] = {"upsert": random.random() < 0.4, "new_id": id}
    one = spec | {"sort": {"_id": 1}, "answer": ReturnDocument.AFTER}
    many = spec | {"multi": True, "atomic": random.random() < 0.3}
    steps: dict[str, Step] = {
        f"insert {id, tenant, fields}": lambda desk: desk.insert(id, tenant, **fields),
        f"put {id, tenant, fields}": lambda desk: desk.put(id, tenant, **fields),
        f"insert many {tenants}": lambda desk: desk.insert_many(tenants),
        f"delete {id}": lambda desk: desk.delete(id),
        f"get {id}": lambda desk: desk.get(id),
        f"find {filter}": lambda desk: desk.find(filter, sort={"_id": 1}),
        f"update {filter, update, one}": lambda desk: desk.change(filter, update, **one),
        f"replace {filter, tenant, one}": lambda desk: desk.change(filter, {"tenant": tenant, **fields}, **one),
        f"update many {filter, update, many}": lambda desk: desk.change(filter, update, **many),
        f"delete many {filter}": lambda desk: desk.change(filter, multi=True),
        f"commit {items, checks}": lambda desk: desk.commit(*items, checks=checks),
        f"bulk {items, mode}": lambda desk: desk.bulk(*items, mode=mode),
        f"read pending {items, filter}": lambda desk: desk.find_with_pending(items, filter),
    }
    return random.choice([*steps.items()])


async def reshard(random: Random, desk: Desk) -> None:
    """Change the placement, or begin a split, which runs beside the next steps."""
    placement = random.choice([*[{"shard_key": key} for key in KEYS], {"near": "/"}, {}])
    try:
        await desk.store.set_collection_options(*desk.target, {"shard_key": None, "near": None} | placement)
        await desk.store.set_shard_count(desk.target[0], "desk", random.randint(2, 5))
    except Conflict:
        await let_pass(random.random())


async def run_program(seed: int, step_count: int, *, is_sharded: bool) -> list[object]:
    random, shuffle, results = Random(seed), Random(-seed), list[object]()
    async with InProcessCluster(1) as world:
        options = random.choice(OPTIONS) | random.choice([{}, VALIDATOR])
        placement = {"shard_key": "tenant"} if is_sharded else {}
        desk = await Desk(world).create(shuffle.choice((1, 4, 4)) if is_sharded else 1, options | placement)
        if random.random() < 0.5:
            await desk.store.create_index(
                *desk.target, {"name": "u", "fields": {"u": 1}, "unique": True, "sparse": True}
            )
            await let_pass(1)
        if seed % 3 == 2:
            await desk.store.create_index(*desk.target, {"name": "n", "fields": {"n": 1, "tenant": -1}, "unique": True})
            await let_pass(1)
        feeds = [await FeedMirror.open(desk, filter) for filter in (None, {"tenant": 1}, {"n": {"$lt": 2}})]
        for _ in range(step_count):
            if is_sharded and shuffle.random() < 0.03:
                await reshard(shuffle, desk)
            (name, step), attempt = draw_step(random), with_fresh_key(world)
            has_key = random.random() < 0.7
            results.append((name, await run_step(step, Desk(world, request=attempt()) if has_key else desk)))
            if has_key and not name.startswith(("get", "find", "read")) and random.random() < 0.3:
                results.append((f"again {name}", await run_step(step, Desk(world, request=attempt()))))
            results.append((f"after {name}", await desk.find({}, sort={"_id": 1})))
        results += [await desk.get(id) for id in IDS] + [await feed.read_events() for feed in feeds]
        check_digests(world)
    return results


async def check_program(seed: int, step_count: int) -> None:
    expected = await run_program(seed, step_count, is_sharded=False)
    for found, wanted in zip(await run_program(seed, step_count, is_sharded=True), expected, strict=True):
        assert found == wanted


@pytest.mark.parametrize("seed", range(1, 3))
async def test_program_has_the_same_results_with_shards(seed: int) -> None:
    await check_program(seed, 80)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3, 60))
async def test_longer_program_has_the_same_results_with_shards(seed: int) -> None:
    await check_program(seed, 200)
