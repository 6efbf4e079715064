"""A split finishes, whatever the database contains and whatever its clients do."""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import count
from typing import Any

import pytest

from raftdoc.database.resharding import coordinator
from raftdoc.database.resharding.copying import SplitCopier
from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.ids import NodeId
from raftdoc.limits import DOCUMENT_BYTES_MAX, KIB, MIB
from raftdoc.statemachine.commands import Op
from raftdoc.statemachine.resharding import export
from tests.database.resharding.shop import NAME, CoordinatorGate, ShopFixture, increment_item, record_frozen_rejections
from tests.database.world import InProcessCluster

pytestmark = [pytest.mark.asyncio, pytest.mark.extended]


async def test_documents_of_the_largest_size_are_copied_in_steps_of_their_own(monkeypatch: pytest.MonkeyPatch) -> None:
    async with InProcessCluster(1) as world:
        shop, text = ShopFixture(world), "x" * (DOCUMENT_BYTES_MAX - KIB)
        await shop.create(1)
        await shop.database.create_collection(shop.request(), NAME, "near", {"near": "/"})
        await shop.put("ada/1", "near", text=text)
        gate = CoordinatorGate(monkeypatch, "catch_up")
        await shop.begin_split(2)
        await gate.reached.wait()
        await shop.put("ada/2", "near", text=text)
        gate.open()
        await shop.wait_for_split_end()
        assert len(shop.record.parts) == 2, shop.record.resharding.note


async def test_a_frequently_changed_document_is_copied_once_for_many_changes(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the copy could never catch up with clients that write large documents."""
    monkeypatch.setattr(export, "CHANGED_BYTES_MAX", 1000)
    await shop.create(1)
    # Block at the first refresh after the scan. Changes are then below the watermark, so they are copied only from the
    # change log.
    gate, steps, step = CoordinatorGate(monkeypatch, "refresh", skipped_calls=1), count(), SplitCopier._export_step
    monkeypatch.setattr(SplitCopier, "_export_step", lambda *arguments: (next(steps), step(*arguments))[1])
    await shop.begin_split(2)
    await gate.reached.wait()
    for number in range(40):
        await shop.put(f"o{number % 2}", n=number, text="x" * 1000)
    gate.open()
    await shop.wait_for_split_end()
    assert [each["n"] for each in await shop.find()] == [38, 39]
    assert next(steps) < 10


@pytest.mark.parametrize("validates", [True, False], ids=["plain", "guarded"])
@pytest.mark.parametrize("keyed", [False, True], ids=["without key", "with key"])
async def test_a_transaction_releases_its_locks_while_it_waits_for_a_frozen_shard(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch, keyed: bool, validates: bool
) -> None:
    ids = await shop.create(2, 20)
    await shop.put("a", "other", n=0)
    request, tell, committing = shop.request("key" if keyed else None), SplitCopier.broadcast, []
    request = request._replace(validates=validates)
    refusals = record_frozen_rejections(monkeypatch)
    writes = [TransactionWrite("orders", increment_item(id)) for id in ids] + [
        TransactionWrite("other", increment_item("a"))
    ]

    async def freeze_last_shard_first(copy: SplitCopier, groups: Any, command: bytes) -> Any:
        if command[1] == Op.FREEZE and not committing:
            await tell(copy, groups[-1:], command)
            commit = shop.database.commit_transaction(request, NAME, [], writes, bytes_max=MIB)
            committing.append(asyncio.ensure_future(commit))
            await shop.world.wait_until("a frozen group has refused it", lambda: refusals)
        return await tell(copy, groups, command)

    monkeypatch.setattr(SplitCopier, "broadcast", freeze_last_shard_first)
    monkeypatch.setattr(coordinator, "FREEZE_MS", 700)
    await shop.split(3)
    await committing[0]
    assert {each["n"] for each in await shop.find()} == {1}
    assert shop.record.resharding.ticket == 2, "the switch has taken several tries"


async def test_change_log_settings_changed_during_the_switch_reach_the_new_shards(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.create(2, 4)
    keep = partial(shop.database.components.change_settings.enable, database=NAME, old=None)
    await keep(shop.request(), keep_ms=7_200_000)
    gate = CoordinatorGate(monkeypatch, "drain")
    await shop.begin_split(3)
    await gate.reached.wait()
    refusals = record_frozen_rejections(monkeypatch)
    setting = asyncio.ensure_future(keep(shop.request(), keep_ms=3_600_000))
    await shop.world.wait_until("a frozen group has refused it", lambda: refusals)
    gate.open()
    await setting
    await shop.wait_for_split_end()
    assert (await shop.database.database_info(shop.request(), NAME)).changes.keep_ms == 3_600_000


async def test_shards_created_while_a_node_is_down_get_the_full_replica_count() -> None:
    async with InProcessCluster(3) as world:
        shop = ShopFixture(world)
        await shop.create(1, 10)
        await world.stop(NodeId("n3"))
        views = shop.database.components.views
        await world.wait_until("n3 counts as down", lambda: not views.build_view().nodes[NodeId("n3")].is_alive, 30)
        await shop.split(2)
        await world.start(NodeId("n3"))
        await world.kill(NodeId("n2"))
        await shop.put("late")
        assert len(await shop.find()) == 11
