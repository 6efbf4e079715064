"""Writes stop depending on retired shards, and retries stay idempotent before, during and after the archiving."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Any

import pytest

from raftdoc.database.resharding import retired_shards
from raftdoc.database.resharding.retired_shards import RetiredShardCleaner
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.writes.shared_puts import KeyedPut
from raftdoc.errors import KeyExpired, KeyReused
from raftdoc.ids import CATALOG_GROUP, GroupId, NodeId, make_time_based_uuid
from raftdoc.node.node import Node
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.statemachine import commands
from raftdoc.statemachine.commands import Op
from raftdoc.statemachine.digest import recompute_digest
from raftdoc.statemachine.documents.update_steps import ReturnDocument
from raftdoc.statemachine.idempotency import archive
from raftdoc.statemachine.idempotency.records import INLINE_BYTES_MAX
from raftdoc.storage.keyspace import KeyKind
from tests.database.resharding.shop import NAME, ShopFixture, encode_document
from tests.database.resharding.test_retries import INC, WRITES, change_documents, patch_one
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster

pytestmark = [pytest.mark.asyncio, pytest.mark.extended]


async def write_in_every_way(shop: ShopFixture, ids: list[str], keys: int = 3) -> Callable[[], Awaitable[None]]:
    """Do each kind of write with each kind of idempotency key. Return a check that retries change nothing."""
    numbers, now_ms = count(), shop.database.wall_ms()
    cases = [
        (
            write,
            make_time_based_uuid(now_ms, next(numbers)) if is_uuid else f"m:{now_ms}:{next(numbers)}",
            is_fresh,
            some,
        )
        for write in WRITES
        for is_uuid, is_fresh in ((False, True), (True, True), (False, False))[:keys]
        for some in (ids, ids[:1])
    ]

    async def run() -> list[Any]:
        return [await write(shop, shop.request(key, is_fresh=is_fresh), some) for write, key, is_fresh, some in cases]

    async def statuses() -> list[Any]:
        found = [await shop.database.get_request_status(shop.request(), NAME, key) for _, key, _, _ in cases]
        return [(each.outcome.code, each.done, each.total, each.entry) for each in found]

    first, first_statuses = await run(), await statuses()

    async def check_retries() -> None:
        documents = await shop.find(), await shop.find("new")
        assert await run() == first
        assert await statuses() == first_statuses
        assert (await shop.find(), await shop.find("new")) == documents

    return check_retries


def record_contacts(monkeypatch: pytest.MonkeyPatch) -> set[GroupId]:
    """Return a set that collects the groups to which commands and RPCs are sent from now on."""
    groups: set[GroupId] = set()
    propose, forward, do_in = Node.propose, Node.forward, RpcDispatcher.dispatch_to_group
    monkeypatch.setattr(Node, "propose", lambda *a, **k: (groups.add(a[1].group), propose(*a, **k))[1])
    monkeypatch.setattr(Node, "forward", lambda *a: (groups.add(a[2]), forward(*a))[1])
    monkeypatch.setattr(RpcDispatcher, "dispatch_to_group", lambda *a: (groups.add(a[1]), do_in(*a))[1])
    return groups


def retired_groups(shop: ShopFixture) -> set[GroupId]:
    return {shard for layout in shop.record.resharding.layouts for shard in layout.parts}


def check_digests(shop: ShopFixture) -> None:
    for id, process in shop.world.processes.items():
        if (replica := process.node.replicas.get(shop.record.group)) is not None:
            assert replica.machine.digest() == recompute_digest(
                shop.world.members[id].engine, replica.machine._state.keys
            )


async def test_writes_and_retries_contact_no_retired_shard_after_one_or_more_splits(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids, checks, contacted = await shop.create(3, 8), [], record_contacts(monkeypatch)
    checks.append(await write_in_every_way(shop, ids))
    for parts, node in ((2, "n4"), (4, "n2")):
        shop.node = node
        await shop.split(parts)
        await shop.wait_until_archived()
        await shop.wait_until_swept()
        contacted.clear()
        checks.append(await write_in_every_way(shop, ids, keys=1))
        for check_retries in checks:
            await check_retries()
        assert contacted
        assert not contacted & retired_groups(shop)
    check_digests(shop)
    shards = retired_groups(shop)
    await shop.database.drop_database(shop.request(), NAME)
    assert not contacted & shards


async def test_retries_are_applied_once_at_every_step_of_the_copy_although_leaders_die(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archive, "PAGE_RECORDS_MAX", 8)
    world, write, steps = shop.world, RetiredShardCleaner._write_command, asyncio.Queue[asyncio.Event]()

    async def write_when_allowed(*arguments: Any) -> Any:
        if arguments[-1][1] in (Op.ARCHIVE_RECORDS, Op.ARCHIVE_LAYOUT):
            steps.put_nowait(allowed := asyncio.Event())
            await allowed.wait()
        return await write(*arguments)

    monkeypatch.setattr(RetiredShardCleaner, "_write_command", write_when_allowed)
    check_retries = await write_in_every_way(shop, await shop.create(2, 6), keys=1)
    await shop.split(3)
    for number in count():
        await world.wait_until(
            "the copy goes on", lambda: not steps.empty() or shop.record.archived_shards, timeout_s=60
        )
        await check_retries()
        if shop.record.archived_shards:
            break
        steps.get_nowait().set()
        if number in (1, 3):
            group = CATALOG_GROUP if number == 1 else shop.record.group
            leader = next(id for id in world.ids if getattr(world.node(id).replicas.get(group), "is_leader", False))
            await world.kill(leader)
            await world.start(leader)
            await world.wait_until("it is ready", lambda leader=leader: not world.database(leader).unready_reasons())
    assert number > 4
    check_digests(shop)


async def test_the_archive_replays_large_results_and_shared_records_and_rejects_reused_keys(shop: ShopFixture) -> None:
    ids = await shop.create(2, 2)
    await shop.put("large", pad="x" * 2 * INLINE_BYTES_MAX)
    spec = UpdateSpec(filter={"_id": "large"}, update=INC, answer=ReturnDocument.AFTER)
    first = await change_documents(shop, shop.request("large"), spec)
    await patch_one(shop, shop.request("small"), ids)
    stem, request = make_time_based_uuid(shop.database.wall_ms(), 0)[:32] + "00", shop.request(is_fresh=True)
    puts = [KeyedPut(n, "orders", f"p{n}", encode_document(f"p{n}"), f"{stem}{n:02d}", bytes(16)) for n in range(20)]
    shared_puts, revisions = shop.database.components.shared_puts, {}
    for share in shared_puts.group_puts(request, NAME, puts):
        outcomes = await shared_puts.write(request, NAME, share, 3_600_000)
        revisions |= {put.key: (put.id, outcome.revision) for put, outcome in zip(share.puts, outcomes, strict=True)}
    assert revisions

    await shop.split(3)
    await shop.wait_until_archived()
    assert await change_documents(shop, shop.request("large"), spec) == first
    for key, (id, revision) in revisions.items():
        assert (await shop.put(id, request=shop.request(key, is_fresh=True))).revision == revision
    with pytest.raises(KeyReused):
        await patch_one(shop, shop.world.request(key="small", print_of=b"other"), ids)


async def write_with_short_retention(shop: ShopFixture, key: str, retention_ms: int) -> Any:
    request = shop.request(key, is_fresh=True)
    request = request._replace(idempotency=request.idempotency._replace(retention_ms=retention_ms))
    return await shop.put("a", request=request)


async def test_after_archiving_an_evicted_key_is_rejected_and_an_expired_one_is_reusable(shop: ShopFixture) -> None:
    await shop.create(2, 2)
    evicted = make_time_based_uuid(shop.database.wall_ms(), 1)
    await write_with_short_retention(shop, evicted, 1000)
    await let_pass(2)
    first = await write_with_short_retention(shop, "m:own", 20_000)
    await shop.split(3)
    await shop.wait_until_archived()
    with pytest.raises(KeyExpired):
        await write_with_short_retention(shop, evicted, 1000)
    assert (await write_with_short_retention(shop, "m:own", 20_000)).revision == first.revision
    await let_pass(20)
    assert not (await write_with_short_retention(shop, "m:own", 20_000)).replayed


async def test_retired_shards_and_their_archive_are_removed_when_their_keys_have_expired(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name in ("IDEMPOTENCY_RETENTION_MS", "IDEMPOTENCY_KEY_AHEAD_MS_MAX"):
        monkeypatch.setattr(retired_shards, name, 0)
    async with InProcessCluster() as world:
        shop = ShopFixture(world)
        await shop.create(2, 10)
        key, primary = make_time_based_uuid(shop.database.wall_ms(), 1), shop.record.group
        await write_with_short_retention(shop, key, 15_000)
        await shop.split(3)
        await let_pass(5)
        assert len(shop.record.groups) == 6
        await shop.world.wait_until("they are removed", lambda: len(shop.record.groups) == 4, timeout_s=30)
        with pytest.raises(KeyExpired):
            await write_with_short_retention(shop, key, 15_000)
        late = commands.archive_records(0, GroupId(2), b"", [b"\x91\x92\xc4\x01a\xc4\x01b", None, 0, [0] * 4])
        await world.router("n1").write(primary, late, shop.request().deadline_ns, has_key=True)
        await let_pass(1)
        keys = world.node("n1").replicas[primary].machine._state.keys
        assert not [*world.members[NodeId("n1")].engine.scan(*keys.kind_range(KeyKind.ARCHIVE))]
        check_digests(shop)
