"""Removes the bindings of deleted documents.

In a collection with a shard key, a *binding* records which shard has the document with a given id. It is stored in the
shard that the id hashes to, the id's *home* (`statemachine.shards.bindings`). Each home's leader runs the sweeper.

A writer can reuse the binding of a deleted document, so sweeping only frees disk space. A pass marks a binding as
vacant if the shard that it names confirms that the document is absent. A retried write still needs the binding to find
the shard with its idempotency record, so a later pass removes the binding only once that record has expired. A pass
starts only if the collection has more bindings than documents.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from raftdoc.cluster.services import NodeServices
from raftdoc.database.rpcs import PROBE_IDS
from raftdoc.document.shard_hash import shard_of_place
from raftdoc.ids import GroupId
from raftdoc.limits import IDEMPOTENCY_KEY_AHEAD_MS_MAX, NS_PER_MS, NS_PER_S
from raftdoc.node.patrol import TIME_DRIVEN_VISITS_PER_ROUND
from raftdoc.node.replica import Replica
from raftdoc.routing.bindings import IdBinder
from raftdoc.routing.claims import KEYS_PER_COMMAND
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.pacing import STEP_TIMEOUT_MS
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.commands.bindings import Binding, Route, ShardPosition, parse_binding
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.idempotency.sessions import SESSION_RETENTION_MS_MAX

ROUND_INTERVAL_S: Final = 10.0
INTERVAL_NS_MIN: Final = 60 * NS_PER_S
INTERVAL_NS_MAX: Final = 3600 * NS_PER_S
"""The bounds on the time between two checks of a shard. The time doubles whenever a check finds nothing to do."""
DOCUMENT_INTERVAL_NS: Final = 10 * NS_PER_MS
PASS_INTERVAL_NS_MAX: Final = 24 * INTERVAL_NS_MAX
"""The longest delay between two sweeps of a shard.

A sweep reads one record per document id, so the delay grows by DOCUMENT_INTERVAL_NS per document. That keeps the
sweeper below 0.5 % of a core.
"""


@dataclass(slots=True)
class _Schedule:
    """When to sweep one shard next. The schedule is only in the leader's memory, so a new leader starts afresh."""

    due_ns: int
    revision: int
    """The shard's revision at the last check.

    The next sweep skips the bindings (id-to-shard records) that were written after this revision, because the inserts
    of their documents may still be in flight.
    """
    interval_ns: int


class _Clearance(NamedTuple):
    """The time limits up to which a sweep may remove the bindings (id-to-shard records) of deleted documents."""

    before_ms: Sequence[int]
    """For each shard, a log time.

    A binding that points to the shard may be removed if its document was confirmed to be absent before that time.
    """
    horizon_ms: int


class BindingSweeper:
    def __init__(self, services: NodeServices, retention_ms: int) -> None:
        self._node = services.node
        self._directory = services.directory
        self._placements = services.placements
        self._router = services.router
        self._dispatcher = services.dispatcher
        self._background_tasks = services.background_tasks
        self._retention_ms = max(retention_ms, SESSION_RETENTION_MS_MAX)
        self._patrol = services.node.quiescent.create_sweep(TIME_DRIVEN_VISITS_PER_ROUND)
        self._schedules: WeakKeyDictionary[DatabaseMachine, _Schedule] = WeakKeyDictionary()

    async def run(self) -> None:
        """Check the shards that this node leads, one at a time, until cancelled."""
        while True:
            await asyncio.sleep(ROUND_INTERVAL_S)
            for replica in self._patrol.next_round() if self._placements.has_free_ids else ():
                machine, now_ns = replica.machine, self._node.clock.now_ns()
                if isinstance(machine, DatabaseMachine) and machine.shard_role is not None and replica.is_leader:
                    first = _Schedule(now_ns + INTERVAL_NS_MIN, machine.next_revision, INTERVAL_NS_MIN)
                    if (schedule := self._schedules.setdefault(machine, first)).due_ns <= now_ns:
                        schedule.due_ns = first.due_ns
                        with self._background_tasks.suppress_failure("freeing ids", replica.group):
                            await self._sweep_home(replica, machine, schedule)

    async def _sweep_home(self, replica: Replica, machine: DatabaseMachine, schedule: _Schedule) -> None:
        record, revision = self._directory.owning_database(replica.group), machine.next_revision
        if record is None or replica.group not in record.parts or self._node.is_read_only:
            return
        has_work, document_count = False, 0
        for route in machine.list_bound_collections():
            totals = await fan_out(self._probe(record, route, number, ()) for number in range(len(record.parts)))
            _, documents, bindings = zip(*totals, strict=True)
            if sum(bindings) > sum(documents):
                document_count += sum(documents) // len(record.parts)
                has_work |= await self._run_pass(replica, machine, record, route, schedule.revision)
        schedule.interval_ns = INTERVAL_NS_MIN if has_work else min(2 * schedule.interval_ns, INTERVAL_NS_MAX)
        delay_ns = max(schedule.interval_ns, min(document_count * DOCUMENT_INTERVAL_NS, PASS_INTERVAL_NS_MAX))
        schedule.due_ns, schedule.revision = self._node.clock.now_ns() + delay_ns, revision

    async def _run_pass(
        self, replica: Replica, machine: DatabaseMachine, record: DatabaseRecord, route: Route, revision: int
    ) -> bool:
        """Sweep the bindings (id-to-shard records) that are older than `revision`. Return whether any needed work.

        A binding without a document is marked as vacant. A binding that has been vacant for long enough is removed.
        """
        after, has_work, clearance, count = b"", False, None, len(record.parts)
        while replica.is_leader and (page := machine.list_bindings(route, after, KEYS_PER_COMMAND)):
            after, binder = max(page), self._router.create_binder(record, route, self._deadline_ns())
            old = {
                key: each
                for key, encoded in page.items()
                if (each := parse_binding(encoded)) and each.ballot < revision
            }
            vacant = {key: each for key, each in old.items() if each.vacant_ms}
            stale = await self._find_stale(record, route, {key: old[key] for key in old if key not in vacant})
            if stale and not all(each.home for each in stale.values()):
                # These bindings lack `Binding.home`. This shard reports that field only after it has applied a command
                # of cluster version 7. So send the shard such a command (a revocation that revokes nothing), and leave
                # the bindings to the next pass.
                await binder.revoke_in(replica.group)
                return True
            await binder.settle(stale, {})
            if vacant:
                clearance = clearance or await self._obtain_clearance(record, binder, replica.group)
                ends_ms = clearance.before_ms
                vacant = {
                    key: each
                    for key, each in vacant.items()
                    if each.vacant_ms < ends_ms[shard_of_place(each.place, count)]
                }
                used_ms = max([each.vacant_ms + IDEMPOTENCY_KEY_AHEAD_MS_MAX for each in vacant.values()], default=0)
                await binder.replace(vacant, min(clearance.horizon_ms, used_ms))
            has_work |= bool(stale or vacant)
        return has_work

    async def _find_stale(
        self, record: DatabaseRecord, route: Route, bindings: Mapping[bytes, Binding]
    ) -> dict[bytes, Binding]:
        """Return the bindings whose document is not in the shard that they name, or that record an unfinished move."""
        by_shard: dict[int, list[bytes]] = {}
        for key, each in bindings.items():
            by_shard.setdefault(shard_of_place(each.place, len(record.parts)), []).append(key)
        probes = await fan_out(self._probe(record, route, *each) for each in by_shard.items())
        return {
            key: bindings[key]
            for keys, (are_stored, _, _) in zip(by_shard.values(), probes, strict=True)
            for key, is_stored in zip(keys, are_stored, strict=True)
            if not is_stored or bindings[key].target is not None
        }

    async def _obtain_clearance(self, record: DatabaseRecord, binder: IdBinder, home: GroupId) -> _Clearance:
        """Prepare all shards for the removal of bindings (id-to-shard records), and return which ones may be removed.

        Once its binding is removed, an id can be inserted in any shard. That insert must be ordered after the id's
        earlier writes, so each shard first raises its revisions above the current revisions of all other shards.
        """
        *shards, _ = groups = await fan_out(map(binder.revoke_in, (*record.parts, record.group)))
        positions = [ShardPosition(number, each.log_index, each.revision) for number, (each, _) in enumerate(shards)]
        # Order `home` after all shards, and then every other shard after `home`. By transitivity, each shard is then
        # ordered after all others, without a log record for every pair of shards.
        hub, _ = await binder.revoke_in(home, follows=positions)
        follows = [ShardPosition(record.parts.index(home), hub.log_index, hub.revision)]
        await fan_out(binder.revoke_in(shard, follows=follows) for shard in record.parts if shard != home)
        results = [each for each, _ in groups]
        # Keep the binding of a deleted document until the idempotency records of its writes have expired. Even if no
        # shard has such records, keep it for a minimum time, because a snapshot may still contain the document.
        kept_ms = IDEMPOTENCY_KEY_AHEAD_MS_MAX + self._retention_ms * any(each.has_records for each in results)
        return _Clearance([time_ms - kept_ms for _, time_ms in shards], max([each.horizon_ms for each in results]))

    async def _probe(
        self, record: DatabaseRecord, route: Route, number: int, id_keys: Sequence[bytes]
    ) -> tuple[Sequence[bool], int, int]:
        own = self._dispatcher.internal_request(self._deadline_ns())
        return await self._dispatcher.dispatch_to_group(
            record.parts[number], PROBE_IDS, own, record.name, route, id_keys
        )

    def _deadline_ns(self) -> int:
        return self._node.clock.now_ns() + STEP_TIMEOUT_MS * NS_PER_MS
