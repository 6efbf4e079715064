"""Keeps the `SizeLimit` of every group in line with the quota in the catalog and the sizes of the other shards.

To *synchronize* a database is to measure all of its groups, and to update the limits that are outdated. The node that
changes a quota does so before it responds. After that, the leader of any group does so whenever the group's size or
limit, the quota or the layout has changed. An idle database therefore costs no messages.

Several nodes can synchronize a database concurrently, and an older measurement can overwrite a newer one. That changes
the group's limit, so its leader synchronizes again, and the limits converge.

Between two synchronizations, each shard can use up the free space of the whole database. This bounds the excess. A
database with a single group has none.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from heapq import nlargest
from typing import Final

from raftdoc.access.quotas import NO_QUOTA, Quota
from raftdoc.cluster.services import NodeServices
from raftdoc.database.quotas.rpcs import GROUP_SIZE, GroupSize
from raftdoc.errors import TRANSIENT_ERRORS
from raftdoc.ids import GroupId
from raftdoc.limits import NS_PER_S, QUOTA_NEARLY_FULL_RATIO
from raftdoc.node.loads import ZERO_LOAD
from raftdoc.node.patrol import TIME_DRIVEN_VISITS_PER_ROUND
from raftdoc.node.replica import Replica
from raftdoc.routing.directory import database_machine
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.size_limit import SizeLimit

ROUND_INTERVAL_S: Final = 0.25
STEP_TIMEOUT_NS: Final = NS_PER_S
"""The timeout for one group. It is short, so that a group without a leader does not hold up the others for long."""
TOLERANCE_DIVISOR: Final = 16
"""A group's view of the other shards may be off by the database's free space, or its excess, divided by this."""
DATABASES_EXPORTED_MAX: Final = 20
"""How many of the fullest databases have a series in the metrics."""


class SizeQuotas:
    def __init__(self, services: NodeServices) -> None:
        self._node = services.node
        self._directory = services.directory
        self._router = services.router
        self._dispatcher = services.dispatcher
        self._spawn = services.start_task
        self._attempt = services.background_tasks.suppress_failure
        self._patrol = services.node.quiescent.create_sweep(TIME_DRIVEN_VISITS_PER_ROUND)
        self._quotas: Mapping[str, Quota] = {}
        """The catalog's quotas as of the last round."""
        self._synchronized: dict[GroupId, object] = {}
        """For each led group with a quota, its state at the start of the last complete synchronization."""
        self._due: dict[GroupId, dict[GroupId, object]] = {}
        """For each database that needs a synchronization, by primary shard, the new states of its led groups."""
        self._running: set[GroupId] = set()
        """The primary shards of the databases that are being synchronized in the background."""
        self._used_ratios: dict[GroupId, tuple[float, str]] = {}
        """For each led primary shard with a quota, the part of the quota that is used, and the database."""
        self._exported: set[str] = set()
        self._ratio_gauges = services.registry.gauge_family(
            "raftdoc_quota_used_ratio",
            f"Size of a database divided by its quota, for the {DATABASES_EXPORTED_MAX} fullest that this node leads.",
            ("database",),
        )
        services.registry.gauge(
            "raftdoc_quota_nearly_full_databases",
            f"Databases that this node leads, and that have {QUOTA_NEARLY_FULL_RATIO:.0%} of their size quota or more.",
            lambda: sum([ratio >= QUOTA_NEARLY_FULL_RATIO for ratio, _ in self._used_ratios.values()]),
        )

    async def get_group_size(self, request: Request, _database: str) -> GroupSize:
        assert request.shard is not None, request
        machine = database_machine(await self._router.read_barrier(request.shard, request.deadline_ns))
        return GroupSize(machine.counted_bytes, machine.size_limit)

    async def measure(self, record: DatabaseRecord) -> int | None:
        """Return the counted size of a database, or None if one of its groups does not respond."""
        sizes = await fan_out(self._fetch_size(record, group) for group in (record.group, *record.parts))
        return None if None in sizes else sum([size.counted_bytes for size in sizes if size is not None])

    async def synchronize(self, record: DatabaseRecord) -> bool:
        """Update the limits of the groups that respond. Return whether all did."""
        catalog = self._directory.catalog
        quota_bytes, as_of_ms = catalog.quotas.get(record.name, NO_QUOTA).bytes, catalog.log_time_ms
        if (current := catalog.owner_of(record.group)) is None or current.name != record.name:
            return False  # The quota of that name is no longer this database's.
        serving = record.group, *record.parts
        filling = () if record.resharding.split is None else record.resharding.split.parts
        groups = *serving, *filling
        sizes = dict(zip(groups, await fan_out(self._fetch_size(record, group) for group in groups), strict=True))
        total = sum([self._estimate_bytes(group, sizes[group]) for group in serving])
        updates = []
        for group, size in sizes.items():
            if size is not None:
                # A new shard of a split needs its limit from the moment of the switch, when it will have its share.
                own_bytes = total // len(filling) if group in filling else size.counted_bytes
                wanted = SizeLimit(quota_bytes, 0 if quota_bytes is None else total - own_bytes, as_of_ms)
                if _is_outdated(size.limit, wanted, total):
                    updates.append((group, wanted._replace(as_of_ms=max(as_of_ms, size.limit.as_of_ms))))
        return all(await fan_out(self._write_limit(*update) for update in updates)) and None not in sizes.values()

    async def _fetch_size(self, record: DatabaseRecord, group: GroupId) -> GroupSize | None:
        request = self._dispatcher.internal_request(self._node.clock.now_ns() + STEP_TIMEOUT_NS)
        with suppress(*TRANSIENT_ERRORS):
            return await self._dispatcher.dispatch_to_group(group, GROUP_SIZE, request, record.name)
        return None

    def _estimate_bytes(self, group: GroupId, size: GroupSize | None) -> int:
        """Return the size of a group or, if it has not responded, the size of its documents in the last load report."""
        return (self._node.loads.group_load(group) or ZERO_LOAD).bytes if size is None else size.counted_bytes

    async def _write_limit(self, group: GroupId, limit: SizeLimit) -> bool:
        deadline_ns = self._node.clock.now_ns() + STEP_TIMEOUT_NS
        with suppress(*TRANSIENT_ERRORS):
            return (await self._router.write(group, commands.set_size_limit(*limit), deadline_ns, has_key=True)).is_ok
        return False

    # Background work --------------------------------------------------------------------------------

    async def run(self) -> None:
        """Synchronize the databases whose groups have changed, and update the metrics, until cancelled."""
        while True:
            if self._directory.is_current:
                self._run_round()
            await asyncio.sleep(ROUND_INTERVAL_S)

    def on_catalog_changed(self) -> None:
        """Limit the new shards of a split without waiting for the next round, because a small split takes less."""
        for name in self._directory.resharded & self._directory.catalog.quotas.keys():
            record = self._directory.database_record(name)
            if record is not None and (replica := self._node.replicas.get(record.group)) is not None:
                self._visit(replica)
        self._start_due()

    def _run_round(self) -> None:
        replicas, quotas = self._patrol.next_round(), self._directory.catalog.quotas
        if quotas is not self._quotas:
            self._quotas, replicas = quotas, list(self._node.replicas.values())
        for replica in replicas:
            self._visit(replica)
        self._start_due()
        if self._used_ratios or self._exported:
            self._export_ratios()

    def on_replica_removed(self, group: GroupId) -> None:
        self._synchronized.pop(group, None)
        self._used_ratios.pop(group, None)

    def _visit(self, replica: Replica) -> None:
        machine, group = replica.machine, replica.group
        if not isinstance(machine, DatabaseMachine):
            return
        limit, catalog = machine.size_limit, self._directory.catalog
        self._used_ratios.pop(group, None)
        is_relevant = replica.is_leader and (catalog.quotas or limit.quota_bytes is not None)
        record = catalog.owner_of(group) if is_relevant else None
        quota_bytes = None if record is None else catalog.quotas.get(record.name, NO_QUOTA).bytes
        if record is None or record.state != "open" or (quota_bytes is None and limit.quota_bytes is None):
            self._synchronized.pop(group, None)
            return
        size = machine.counted_bytes
        if group == record.group and quota_bytes is not None:
            self._used_ratios[group] = (size + limit.other_bytes) / quota_bytes, record.name
        split = record.resharding.split
        if not record.parts and split is None and limit.quota_bytes == quota_bytes and limit.other_bytes == 0:
            return  # A single group knows its own size.
        if group not in (record.group, *record.parts, *(() if split is None else split.parts)):
            return  # A retired shard accepts no writes.
        state = size, limit, quota_bytes, record.parts, split
        if self._synchronized.get(group) != state:
            self._patrol.include_in_next_round(replica)
            self._due.setdefault(record.group, {})[group] = state

    def _start_due(self) -> None:
        due, self._due = self._due, {}
        for primary, states in due.items():
            if primary not in self._running and (record := self._directory.owning_database(primary)) is not None:
                self._running.add(primary)
                self._spawn(self._synchronize_for(record, states))

    async def _synchronize_for(self, record: DatabaseRecord, states: Mapping[GroupId, object]) -> None:
        try:
            with self._attempt("applying the size quota", record.group):
                if await self.synchronize(record):
                    self._synchronized.update(states)
        finally:
            self._running.remove(record.group)

    def _export_ratios(self) -> None:
        fullest = {name: ratio for ratio, name in nlargest(DATABASES_EXPORTED_MAX, self._used_ratios.values())}
        for name in self._exported - fullest.keys():
            self._ratio_gauges.drop(database=name)
        for name, ratio in fullest.items():
            self._ratio_gauges.bind(database=name).value = ratio
        self._exported = set(fullest)


def _is_outdated(known: SizeLimit, wanted: SizeLimit, total_bytes: int) -> bool:
    """Return whether a group's limit is worth a log entry to replace. The tolerance shrinks towards the quota."""
    if known.quota_bytes != wanted.quota_bytes:
        # If this node's catalog is the older one, the new quota will trigger another synchronization when it arrives.
        return known.as_of_ms <= wanted.as_of_ms
    if wanted.quota_bytes is None or not wanted.other_bytes:
        return known.other_bytes != 0
    return abs(known.other_bytes - wanted.other_bytes) > abs(wanted.quota_bytes - total_bytes) // TOLERANCE_DIVISOR
