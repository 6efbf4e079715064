"""Starts and cancels the split of a database, and reports its progress. `coordinator` does the work."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Final

from raftdoc.cluster.services import NodeServices
from raftdoc.cluster.view import PlacementViewBuilder
from raftdoc.database.catalog.databases import validate_database_options
from raftdoc.database.descriptions import DESCRIPTION_WAIT_NS, SplitInfo
from raftdoc.database.resharding.disk_space import SplitSpaceChecker
from raftdoc.database.resharding.rpcs import MOVING_COUNT
from raftdoc.database.rpcs import COLLECTIONS
from raftdoc.errors import (
    TRANSIENT_ERRORS,
    Conflict,
    InvalidRequest,
    LimitReached,
    NotFound,
    Unavailable,
)
from raftdoc.ids import CATALOG_GROUP, GroupId, NodeId
from raftdoc.placement.placement import place_new_groups
from raftdoc.placement.read_replicas import predict_hosts
from raftdoc.placement.splitting import recommend_shard_count
from raftdoc.routing.outcomes import check_outcome
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.statemachine import commands
from raftdoc.statemachine.catalog.records import RESTORING_OPTION, DatabaseRecord
from raftdoc.statemachine.commands.resharding import queue_split
from raftdoc.statemachine.outcome import Outcome

AUTO_SHARD_COUNT: Final = "auto"
NEW_KEY_REASON: Final = "a collection was sharded"
AUTO_SPLIT_COOLDOWN_MS: Final = 10 * 60 * 1000
"""After a split ends or is cancelled, no automatic split starts for this long, so that the load figures can settle."""


class SplitService:
    def __init__(self, services: NodeServices, views: PlacementViewBuilder, node_groups_max: int) -> None:
        self._node = services.node
        self._directory = services.directory
        self._router = services.router
        self._placements = services.placements
        self._dispatcher = services.dispatcher
        self._views = views
        self._space = SplitSpaceChecker(services, views)
        self._node_groups_max = node_groups_max

    async def set_shard_count(self, request: Request, database: str, parts: object) -> Outcome:
        """Start a split into `parts` shards. "auto" turns automatic splits on, and a number turns them off.

        Passing the current shard count starts a split only if a collection has a shard key, or has been given one that
        takes effect at the next split. Otherwise the split would change nothing.

        Raises:
            InvalidRequest: the number is not valid.
            Conflict: the database is being restored, or is being split into a different number of shards.
            LimitReached: a node lacks disk space, or would have too many groups.
            Unavailable: too few nodes are up, or the placement has changed meanwhile.
        """
        count = (
            0
            if parts == AUTO_SHARD_COUNT
            else validate_database_options({"parts": parts}, others=f' or "{AUTO_SHARD_COUNT}"').get("parts", 1)
        )
        record = await self._get_record(request, database)
        is_reached = count == max(1, len(record.parts)) and record.resharding.split is None
        if not count or (
            is_reached and not (record.parts and await self._has_option(request, record, "shard_key", "awaits_split"))
        ):
            command = commands.set_auto_split(record.group, is_auto=not count, idempotency=request.idempotency)
        elif count > 1:
            return await self._start_split(request, record, count)
        elif record.parts:
            detail = f"{database} has shards, and cannot become one group again: copy it with `raftdoc copy --parts 1`"
            raise InvalidRequest(detail, pointer="/parts")
        else:
            raise Conflict(f"{database} is being split: cancel that to keep one group")
        return await self._write_to_catalog(request, database, command)

    async def request_split(self, request: Request, database: str, count: int, *, has_new_key: bool) -> None:
        """Split an unsharded database into `count` shards, or a sharded one again if a collection `has_new_key`.

        A running split may not place that key, so another one is queued behind it. Raises as `set_shard_count` does.
        """
        record = await self._get_record(request, database)
        if record.resharding.split is None:
            if record.parts and not has_new_key:
                return
            try:
                if (await self._start_split(request, record, len(record.parts) or count, NEW_KEY_REASON)).created:
                    return
            except Conflict:
                # Unless the database is being restored, another split has begun meanwhile.
                if RESTORING_OPTION in record.options:
                    raise
        if has_new_key or not record.parts:
            await self._write_to_catalog(request, database, queue_split(record.group, 0, count))

    async def start_queued_split(self, record: DatabaseRecord, deadline_ns: int) -> None:
        """Start the split that `request_split` has queued, or withdraw it if the last one has done its work."""
        request, history = self._dispatcher.internal_request(deadline_ns), record.resharding
        # The next check tries again.
        with suppress(LimitReached, Conflict):
            if not record.parts or await self._has_option(request, record, "awaits_split"):
                await self._start_split(request, record, len(record.parts) or history.queued_count, NEW_KEY_REASON)
            else:
                await self._write_to_catalog(request, record.name, queue_split(record.group, history.ticket, 0))

    async def cancel(self, request: Request, database: str) -> Outcome:
        """Cancel the split of a database, which keeps its current shards.

        Raises:
            Conflict: there is no split, or it has already reached the switch.
        """
        record = await self._get_record(request, database)
        command = commands.advance_split(
            record.group, 0, "cancelled", "a user has cancelled it", key=request.idempotency
        )
        return await self._write_to_catalog(request, database, command)

    async def split_if_needed(self, record: DatabaseRecord, deadline_ns: int) -> None:
        """Start a split if the database needs more shards, and the nodes have space for them."""
        if self._node.time_lower_bound_ms() < record.resharding.ended_ms + AUTO_SPLIT_COOLDOWN_MS:
            return
        shards = record.parts or (record.group,)
        need = recommend_shard_count(self._views.build_partial_view(shards), shards)
        if need is not None:
            request = self._dispatcher.internal_request(deadline_ns)
            # The next check tries again. By then a node may have been added, or a restore may have finished.
            with suppress(LimitReached, Conflict):
                await self._start_split(request, record, *need)

    async def get_progress(self, request: Request, database: str, split: SplitInfo | None) -> SplitInfo | None:
        """Return the description of a split, with the number of copied documents if all groups respond in time."""
        record = self._directory.database_record(database)
        if split is None or split.state != "copying" or record is None or record.resharding.split is None:
            return split
        old, new = record.parts or (record.group,), record.resharding.split.parts
        own = self._dispatcher.internal_request(
            min(request.deadline_ns, self._node.clock.now_ns() + DESCRIPTION_WAIT_NS)
        )
        try:
            counts = await self._dispatcher.dispatch_to_groups((*old, *new), MOVING_COUNT, own, database)
        except (*TRANSIENT_ERRORS, NotFound):
            return split
        total = sum(counts[: len(old)])
        return split._replace(done=min(total, sum(counts[len(old) :])), total=total)

    async def _start_split(self, request: Request, record: DatabaseRecord, count: int, reason: str = "") -> Outcome:
        view, running = self._views.build_view(), self._space.list_running_splits()
        catalog = self._directory.catalog
        replica_count, effective = catalog.replica_count_of(record), catalog.policy_of(record)
        # The new leaders start in the region of the present one.
        leader = next((each.leader for each in view.groups if each.group == record.group), None)
        policy = effective.with_fallback_leader_region(view.region_of(leader))
        # Safety: with fewer replicas than the old groups, the new shards would not survive the next node failure.
        placements = place_new_groups(view, replica_count, count, record.placement, policy)
        hosts = predict_hosts(view, policy, [nodes for nodes, _ in placements])
        # If a split is already running, the catalog places nothing, and only reports whether this is the same split.
        if record.resharding.split is None:
            living = [node for nodes, _ in placements[:1] for node in nodes if view.nodes[node].is_alive]
            needed = min(replica_count, len(record.placement))
            if 2 * len(living) <= needed or (policy.regions and len(placements[0][0]) < needed):
                where = f" in {', '.join(policy.regions)}" if policy.regions else ""
                raise Unavailable(f"too few nodes{where} can take new shards: the others are down or drained")
            if lack := await self._space.describe_shortage(record, hosts, running):
                raise LimitReached(f"there is no room for a split: {lack}. Add nodes, or make room")
        command = commands.begin_split(
            record.group,
            record.layout,
            placements,
            self._node_groups_max,
            reason,
            policy=effective,
            idempotency=request.idempotency,
        )
        outcome = await self._write_to_catalog(request, record.name, command)
        if outcome.created and not outcome.replayed:
            # The split has started. If the space check cannot be repeated now, the first one stands.
            with suppress(*TRANSIENT_ERRORS, NotFound, Conflict):
                await self._recheck_disk_space(request, record.group, hosts, running)
        return outcome

    async def _recheck_disk_space(
        self, request: Request, group: GroupId, placements: Sequence[Sequence[NodeId]], counted: list[DatabaseRecord]
    ) -> None:
        """Cancel a new split if another one started during its disk space check, and they do not both fit."""
        await self._router.read_barrier(CATALOG_GROUP, request.deadline_ns)
        running = self._space.list_running_splits()
        earlier = [*takewhile(lambda each: each.group != group, running)]
        if len(earlier) == len(running) or {each.group for each in earlier} <= {each.group for each in counted}:
            return
        record = running[len(earlier)]
        if lack := await self._space.describe_shortage(record, placements, earlier):
            command = commands.advance_split(group, 0, "cancelled", f"there is no room for it: {lack}")
            await self._write_to_catalog(self._dispatcher.internal_request(request.deadline_ns), record.name, command)

    async def _has_option(self, request: Request, record: DatabaseRecord, *options: str) -> bool:
        """Return whether any collection of a database has one of these options."""
        own = self._dispatcher.internal_request(request.deadline_ns)
        infos = await self._dispatcher.dispatch_to_group(record.group, COLLECTIONS, own, record.name, None)
        return any(option in info.options for info in infos for option in options)

    async def _get_record(self, request: Request, database: str) -> DatabaseRecord:
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns, is_doubted=True)
        request.check_bound_database(database, record.group)
        return record

    async def _write_to_catalog(self, request: Request, database: str, command: bytes) -> Outcome:
        sender = Request(request.deadline_ns, RequestReport(), caller=request.caller)
        has_key = request.idempotency is not None
        outcome = await self._router.write(CATALOG_GROUP, command, request.deadline_ns, has_key=has_key, request=sender)
        request.report.merge_outcome_index(CATALOG_GROUP, outcome)
        return check_outcome(outcome, {"database": database})
