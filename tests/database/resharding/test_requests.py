"""Tests for split requests: when a split may start, how much disk space it needs, and how it is reported."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest

from raftdoc.database.descriptions import DESCRIPTION_WAIT_NS, SplitInfo
from raftdoc.database.resharding import disk_space, splits
from raftdoc.database.resharding.disk_space import SplitSpaceChecker
from raftdoc.database.resharding.layouts import LayoutHistory
from raftdoc.database.resharding.rpcs import INVENTORY, MOVING_COUNT, STORED_BYTES
from raftdoc.database.resharding.splits import AUTO_SPLIT_COOLDOWN_MS, SplitService
from raftdoc.database.rpcs import COLLECTIONS
from raftdoc.errors import Conflict, InvalidRequest, LimitReached, NoLeader, NotFound, Unavailable
from raftdoc.ids import CATALOG_GROUP
from raftdoc.limits import NS_PER_MS
from raftdoc.node.loads import LOAD_REPORT_INTERVAL_NS
from raftdoc.placement import PlacementView
from raftdoc.placement.policy import PlacementPolicy
from raftdoc.placement.splitting import ShardGrowth
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.statemachine import commands
from raftdoc.statemachine.outcome import Idempotency, Outcome
from raftdoc.statemachine.resharding.inventory import decode_inventory
from tests.database.resharding.rig import SplitHarness
from tests.database.resharding.test_coordinator import CANCEL, raise_error
from tests.statemachine.catalog.test_membership import G1, create_database_command
from tests.statemachine.catalog.test_splits import N1, begin_split_command
from tests.statemachine.resharding.groups import SplitGroups, build_indexes, create_index, put

COPYING = SplitInfo("copying", 2, "")


class SplitRequestHarness(SplitHarness):
    """Also acts as the placements and the view of the cluster. The test decides whether a split fits on the disks."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__()
        self.views = {id: SimpleNamespace(id=id, is_alive=True, free_bytes=1) for id in ("n1", "n2")}
        self.loads = SimpleNamespace(group_load=lambda group: SimpleNamespace(bytes=60) if group == 1 else None)
        self.checks: list[tuple[list[ShardGrowth], list[ShardGrowth]]] = []
        """The new and the pending growth that were passed to each disk space check."""
        self.lacks: list[str] = []
        self.need: tuple[int, str] | None = None
        self.after[STORED_BYTES.name] = lambda group, _: {1: 100, 2: 20, 3: 70}.get(group, 8)
        self.after[COLLECTIONS.name] = lambda *_: []
        self.splits, self.space = SplitService(self.services, self, 100), SplitSpaceChecker(self.services, self)
        monkeypatch.setattr(splits, "place_new_groups", lambda _, __, count, *___: [((N1,), N1)] * count)
        monkeypatch.setattr(splits, "recommend_shard_count", lambda *_: self.need)
        monkeypatch.setattr(disk_space, "describe_space_shortage", self._check_space)

    def request(self, key: Idempotency | None = None) -> Request:
        return Request(self.now_ns() + 100 * DESCRIPTION_WAIT_NS, RequestReport(), idempotency=key)

    async def set_parts(self, parts: object, key: Idempotency | None = None) -> Outcome:
        return await self.splits.set_shard_count(self.request(key), "shop", parts)

    def begin_other_split(self) -> None:
        group = self.shop.run_one(create_database_command("other", "n1")).data
        self.resharded.add("other")
        self.shop.run_one(commands.begin_split(group, 0, [((N1,), N1)] * 2, 100))

    def build_node_views(self) -> Any:
        return self.views

    def build_view(self) -> Any:
        return PlacementView(self.views, ())

    def build_partial_view(self, groups: tuple[int, ...]) -> None:
        assert groups == (self.shop.record.parts or (1,))

    def group_record(self, group: int) -> Any:
        return self.catalog.groups.get(group)

    async def fetch_record(self, name: str, *, deadline_ns: int, is_doubted: bool) -> Any:
        assert is_doubted, "this node may not know of the last split yet"
        return self.database_record(name)

    async def read_barrier(self, group: int, deadline_ns: int) -> None:
        await self._simulate_call("barrier", group, deadline_ns)

    async def dispatch_to_groups(self, groups: Any, *arguments: Any) -> list[Any]:
        return [await self.dispatch_to_group(group, *arguments) for group in groups]

    async def write(
        self, group: int, command: bytes, deadline_ns: int, *, has_key: bool, request: Any = None
    ) -> Outcome:
        assert request is None or has_key == (commands.request_of(command) is not None)
        return await super().write(group, command, deadline_ns, has_key=has_key or request is not None)

    def _check_space(self, nodes: object, growths: list[ShardGrowth], pending: list[ShardGrowth]) -> str:
        self.checks.append((growths, pending))
        return self.lacks.pop(0) if self.lacks else ""


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> SplitRequestHarness:
    return SplitRequestHarness(monkeypatch)


async def test_setting_the_shard_count_begins_a_split_only_if_the_count_differs(cluster: SplitRequestHarness) -> None:
    for parts, is_auto in (("auto", True), (1, False)):
        await cluster.set_parts(parts)
        assert cluster.shop.record.resharding[:3] == (is_auto, 0, None)
    request = cluster.request(Idempotency("key", bytes(16)))
    assert (await cluster.splits.set_shard_count(request, "shop", 2)).created
    assert [group for group, _ in request.report.indexes] == [CATALOG_GROUP]
    assert (await cluster.set_parts(2, request.idempotency)).replayed
    assert not (await cluster.set_parts(2)).created
    assert (len(cluster.checks), cluster.call_names(CATALOG_GROUP).count("barrier")) == (1, 1)
    with pytest.raises(Conflict, match="cancel that to keep one group"):
        await cluster.set_parts(1)
    cluster.coordinator.poll()
    await cluster.wait_for_tasks()
    assert not (await cluster.set_parts(2)).created
    with pytest.raises(InvalidRequest, match="one group again"):
        await cluster.set_parts(1)


async def test_a_split_is_rejected_without_live_nodes_or_space(
    cluster: SplitRequestHarness,
) -> None:
    bound = cluster.request()._replace(bound_to=cluster.shop.record._replace(group=99))
    with pytest.raises(NotFound):
        await cluster.splits.set_shard_count(bound, "shop", 2)
    cluster.lacks = ["n1 is full"]
    with pytest.raises(LimitReached, match="n1 is full"):
        await cluster.set_parts(2)
    cluster.views["n1"].is_alive = False
    with pytest.raises(Unavailable, match="too few nodes"):
        await cluster.set_parts(2)
    assert cluster.call_names(CATALOG_GROUP) == []


async def test_an_automatic_split_begins_only_if_it_is_needed_and_the_last_one_has_settled(
    cluster: SplitRequestHarness,
) -> None:
    cluster.log_time_ms = AUTO_SPLIT_COOLDOWN_MS
    await cluster.splits.split_if_needed(cluster.shop.record, 0)
    await cluster.split()
    settled_ms = cluster.shop.record.resharding.ended_ms + AUTO_SPLIT_COOLDOWN_MS
    for cluster.log_time_ms, cluster.need in (
        (settled_ms - 1, (4, "large")),
        (settled_ms, None),
        (settled_ms, (4, "large")),
    ):
        assert cluster.shop.record.resharding.split is None
        await cluster.splits.split_if_needed(cluster.shop.record, 0)
    assert cluster.shop.record.resharding.split.reason == "large"
    assert cluster.checks == [([ShardGrowth((N1,), (20 + 70) // 4)] * 4, [])]


@pytest.mark.parametrize(("began", "check_count"), [("before", 1), ("meanwhile", 2), ("after", 1), ("cancelled", 1)])
async def test_the_space_is_checked_again_only_if_an_uncounted_split_began_first(
    cluster: SplitRequestHarness, began: str, check_count: int
) -> None:
    await cluster.split()
    cluster.lacks = ["", "n1 is full"]
    if began == "before":
        cluster.begin_other_split()
    else:
        cluster.before["barrier" if began == "after" else "BEGIN_SPLIT"] = lambda _: cluster.begin_other_split()
    if began == "cancelled":
        cluster.before["barrier"] = lambda _: cluster.shop.run_one(CANCEL)
    await cluster.set_parts(3)
    assert len(cluster.checks) == check_count
    assert ("n1 is full" in cluster.shop.record.resharding.note) == (check_count == 2)


async def test_a_running_split_needs_space_for_what_it_has_not_copied_yet(cluster: SplitRequestHarness) -> None:
    cluster.shop.split_until("frozen")
    await cluster.space.describe_shortage(cluster.shop.record, [(N1,)] * 2, cluster.space.list_running_splits())
    assert cluster.checks == [([ShardGrowth((N1,), 50)] * 2, [ShardGrowth((N1,), each) for each in (30, 0)])]
    assert {call.timeout_ms for call in cluster.calls} <= {1000}
    cluster.shop.run_one(CANCEL)
    assert cluster.space.list_running_splits() == []


@pytest.mark.parametrize(
    ("silent", "is_alive", "waits"), [("n1", True, True), ("n1", False, False), ("n2", True, False)]
)
async def test_the_check_waits_for_the_first_report_of_a_live_node_that_gets_a_shard(
    cluster: SplitRequestHarness, silent: str, is_alive: bool, waits: bool
) -> None:
    vars(cluster.views[silent]).update(is_alive=is_alive, free_bytes=None)
    start_ms = cluster.now_ns() // NS_PER_MS
    await cluster.space.describe_shortage(cluster.shop.record, [(N1,)], [])
    assert cluster.calls[0].time_ms - start_ms == pytest.approx(waits * LOAD_REPORT_INTERVAL_NS / NS_PER_MS, abs=60)


async def test_progress_counts_the_documents_only_while_a_split_copies_and_all_groups_respond(
    cluster: SplitRequestHarness,
) -> None:
    async def progress(split: SplitInfo | None = COPYING, name: str = "shop") -> Any:
        return await cluster.splits.get_progress(cluster.request(), name, split)

    assert (await progress(), await progress(name="missing")) == (COPYING, COPYING)
    cluster.shop.run_one(begin_split_command())
    switching = COPYING._replace(state="switching")
    assert (await progress(None), await progress(switching), cluster.calls) == (None, switching, [])
    for total, done in ((9, 5), (4, 4)):
        cluster.after[MOVING_COUNT.name] = lambda group, _, total=total: total if group == 1 else group
        assert await progress() == COPYING._replace(done=done, total=total)
    assert cluster.calls[0].timeout_ms == DESCRIPTION_WAIT_NS // NS_PER_MS
    cluster.before[MOVING_COUNT.name] = lambda _: raise_error(NoLeader("silent"))
    assert await progress() == COPYING


async def test_a_retired_layouts_inventory_sums_its_groups_and_keeps_failed_indexes(
    cluster: SplitRequestHarness,
) -> None:
    cluster.groups[1] = SplitGroups(create_index(), create_index(name="by_m", fields={"m": 1}), *map(put, "abcde")).old
    cluster.before["survey"] = lambda group: build_indexes(cluster.groups[group])
    await cluster.split()
    await cluster.split()
    cluster.shop.run_one(commands.forget_layout(G1, 0))
    inventory = cluster.groups[3].machine.splits.inventory(1)
    assert [index.state for index in decode_inventory(inventory)[0].indexes] == ["ready"] * 2
    inventories = {group: cluster.groups[group].machine.splits.inventory(1) for group in (1, 2)}
    inventories[3] = inventory.replace(b"\xa4by_n\xa5ready", b"\xa4by_n\xa6failed")
    cluster.after[INVENTORY.name] = lambda group, _: inventories[group]
    (end,) = await LayoutHistory(cluster.services).list_end_states(cluster.request(), "shop")
    layout, ((info, indexes),) = cluster.shop.record.resharding.layouts[1], end.collections
    assert end[:3] == (1, layout.ended_ms, tuple(zip((1, 2, 3), layout.ends, strict=True)))
    assert (info.document_count, {each.name: each.state for each in indexes}) == (
        5,
        {"by_n": "failed", "by_m": "ready"},
    )


@pytest.mark.parametrize(("replica_count", "is_begun"), [(1, True), (2, False), (3, False)])
async def test_a_split_needs_live_nodes_for_a_majority_of_the_replicas(
    cluster: SplitRequestHarness, replica_count: int, is_begun: bool
) -> None:
    record = cluster.shop.record._replace(replicas=("n1", "n2", "n3")[:replica_count])
    cluster.database_record = lambda _: record
    with nullcontext() if is_begun else pytest.raises(Unavailable, match="too few nodes"):
        await cluster.set_parts(2)


@pytest.mark.parametrize("regions", [(), ("eu",)])
async def test_new_shards_may_start_with_fewer_replicas_unless_a_policy_names_their_regions(
    cluster: SplitRequestHarness, monkeypatch: pytest.MonkeyPatch, regions: tuple[str, ...]
) -> None:
    monkeypatch.setattr(splits, "place_new_groups", lambda _, __, count, *___: [(("n1", "n2"), N1)] * count)
    monkeypatch.setattr(splits, "predict_hosts", lambda _, __, hosts: hosts)
    record = cluster.shop.record._replace(replicas=("n1", "n2", "n3"), policy=PlacementPolicy(regions=regions))
    cluster.database_record = lambda _: record
    with pytest.raises(Unavailable, match="too few nodes in eu") if regions else nullcontext():
        assert (await cluster.set_parts(2)).created


async def test_a_split_starts_if_the_regions_of_its_policy_have_just_enough_nodes(
    cluster: SplitRequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(splits, "place_new_groups", lambda _, __, count, *___: [(("n1", "n2"), N1)] * count)
    monkeypatch.setattr(splits, "predict_hosts", lambda _, __, hosts: hosts)
    assert cluster.shop.run_one(commands.change_policy(G1, {"regions": ("eu",)})).is_ok
    record = cluster.shop.record._replace(replicas=("n1", "n2"))
    cluster.database_record = lambda _: record
    assert (await cluster.set_parts(2)).created


async def test_progress_and_cancellation_work_for_a_second_split(
    cluster: SplitRequestHarness,
) -> None:
    await cluster.split()
    cluster.shop.run_one(begin_split_command(layout=1))
    cluster.after[MOVING_COUNT.name] = lambda group, _: group if group < 4 else 1
    assert await cluster.splits.get_progress(cluster.request(), "shop", COPYING) == COPYING._replace(done=2, total=5)
    await cluster.splits.cancel(cluster.request(), "shop")
    assert cluster.shop.record.resharding.split.state == "cancelled"
