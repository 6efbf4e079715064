"""Feeds whose filter names one value of a shard key. They read only that value's shard.

Such a feed has an ordinary token, with a position in every group. So it can always fall back to the merge of all
groups, which handles splits, changes of collections, and shards without a leader.

Each node keeps a *baseline* of a database: a recent position in each group, at which all groups had the same
collections. It is read without holding back writes. A feed may leave out the other groups if both of these hold:

1. It has passed the primary shard's entry that its shard was aligned with in the baseline. So it has reported all
   changes of earlier collections with this name (see `changes.joining`).
2. Its shard has not been aligned since. So the collection still has the baseline's shard key.

The feed then moves its positions in the other groups to the baseline. Otherwise they would expire, and the merge would
have to examine everything that these groups have logged since the feed began.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftdoc.cluster.services import NodeServices
from raftdoc.database.changes.batches import EventBatch, FeedBatch
from raftdoc.database.changes.feeds import FeedService, FeedStart
from raftdoc.database.changes.head_start import RangeWatermarks
from raftdoc.database.changes.joining import build_sharded_position, is_reported_by_shard
from raftdoc.database.changes.rpcs import FEED_BASELINE, FOLLOW_ALIGNED, GroupBaseline
from raftdoc.database.changes.scope import FeedScope
from raftdoc.database.changes.token import (
    FeedPosition,
    choose_initial_watermark,
    decode_layout_token,
    encode_token,
    epoch_of,
    extract_watermarks,
    is_in_epoch,
    sharded_epoch_of,
)
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.errors import Fatal, RaftdocError
from raftdoc.ids import GroupId, Index
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.node.replica import Replica
from raftdoc.routing.directory import database_machine
from raftdoc.routing.requests import Request
from raftdoc.routing.rpc.attempts import FAILOVER_ERRORS
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.changes.retention import entry_end_position
from raftdoc.statemachine.shards.service import LOG_SETTINGS, distribution_from_dict

logger = logging.getLogger("raftdoc.database")

BASELINE_AGE_NS_MAX: Final = 10 * NS_PER_S
"""A refresh costs one read of every group. A feed that falls back to the merge examines the changes of this long."""
REFRESH_INTERVAL_NS_MIN: Final = NS_PER_S


class Baseline(NamedTuple):
    shard_keys: Mapping[str, str]
    """The shard key of each collection that is placed by one. If there is none, the other fields are empty."""
    epoch: bytes = b""
    positions: tuple[FeedPosition, ...] = ()
    """The position in the primary shard, then in each shard."""
    aligned: tuple[Index, ...] = ()
    """The `ShardRole.aligned` of the same groups."""

    def find_group(self, scope: FeedScope) -> int | None:
        """Return the number of the only group that has the documents of a feed, or None."""
        shard_key = self.shard_keys.get(scope.collection or "")
        shard = None if shard_key is None else scope.find_sole_shard(shard_key, len(self.positions) - 1)
        return None if shard is None else shard + 1


@dataclass(slots=True)
class _CachedBaseline:
    baseline: Baseline
    refreshed_ns: int
    """When the last refresh began, whether or not it has succeeded."""


class KeyedFeeds:
    def __init__(self, services: NodeServices, reads: DocumentReads, feeds: FeedService) -> None:
        self._directory = services.directory
        self._dispatcher = services.dispatcher
        self._now_ns = services.node.clock.now_ns
        self._reads = reads
        self._feeds = feeds
        self._start_task = services.start_task
        self._cache: dict[GroupId, _CachedBaseline] = {}
        """The baselines by the primary shard of their database."""

    # On the node that serves the reader -----------------------------------------------------------

    async def start(self, request: Request, record: DatabaseRecord, scope: FeedScope, since: FeedStart) -> bytes | None:
        """Return the first token of a feed that starts "now" or with "documents", or None if it needs all groups."""
        if not self._may_have_sole_shard(scope):
            return None
        baseline = await self._refresh(self._dispatcher.internal_subrequest(request), record)
        if (number := baseline.find_group(scope)) is None:
            return None
        reached = [*baseline.positions]
        if since == "documents":
            reached[number] = reached[number]._replace(watermark=choose_initial_watermark(scope.collection))
        return encode_token(baseline.epoch, scope.name, build_sharded_position(reached, 0))

    async def follow(
        self, request: Request, record: DatabaseRecord, scope: FeedScope, token: bytes, until_ns: int
    ) -> FeedBatch | None:
        """Return a feed's next batch from its only shard, or None if the merge of all groups must produce it."""
        if not self._may_have_sole_shard(scope):
            return None
        baseline = self._get_baseline(record, BASELINE_AGE_NS_MAX)
        if (number := baseline.find_group(scope)) is None:
            return None
        epoch, since = decode_layout_token(record, record.layout, scope.name, token)
        if baseline.epoch != epoch:
            self._get_baseline(record, REFRESH_INTERVAL_NS_MIN)
            return None
        own, aligned = since[number], baseline.aligned[number]
        watermarks = [each.watermark for each in (*since[:number], *since[number + 1 :])]
        if since[0].position < entry_end_position(aligned) or any(watermarks):
            return None
        scope = scope.for_shards(len(record.parts), extract_watermarks(token) if own.watermark else ())
        request, wait_ms = request._replace(asks_once=True), max(0, until_ns - self._now_ns()) // NS_PER_MS
        try:
            found = await self._dispatcher.dispatch_to_group(
                record.parts[number - 1], FOLLOW_ALIGNED, request, record.name, scope, own, wait_ms, aligned
            )
        except FAILOVER_ERRORS:
            return None
        if found is None or not is_in_epoch(epoch, number, found.epoch):
            self._get_baseline(record, REFRESH_INTERVAL_NS_MIN)
            return None
        reached = [*since]
        # A reader may resume with another filter. So never move the other groups ahead of the feed's own shard.
        if own.position >= baseline.positions[number].position:
            reached = [
                new if new.position > old.position else old for old, new in zip(since, baseline.positions, strict=True)
            ]
        ends = (0,) * number + found.ends + (0,) * (len(record.parts) - number)
        return FeedBatch(epoch, _embed_batch(found.batch, reached, number, scope.subject.marks), ends=ends)

    def _may_have_sole_shard(self, scope: FeedScope) -> bool:
        return scope.collection is not None and not scope.subject.until and bool(scope.key_choices)

    def _get_baseline(self, record: DatabaseRecord, age_ns_max: int) -> Baseline:
        """Return the cached baseline. Refresh an old one in the background, because that waits for every group."""
        cached, now_ns = self._cache.get(record.group), self._now_ns()
        if cached is None or now_ns - cached.refreshed_ns >= age_ns_max:
            cached = self._store(record, Baseline({}) if cached is None else cached.baseline)
            self._start_task(self._try_refresh(record))
        return cached.baseline

    def _store(self, record: DatabaseRecord, baseline: Baseline) -> _CachedBaseline:
        if record.group not in self._cache:
            self._cache = {group: each for group, each in self._cache.items() if self._directory.owning_database(group)}
        cached = self._cache[record.group] = _CachedBaseline(baseline, self._now_ns())
        return cached

    async def _try_refresh(self, record: DatabaseRecord) -> None:
        try:
            await self._refresh(self._dispatcher.internal_request(self._now_ns() + BASELINE_AGE_NS_MAX), record)
        except Fatal:
            raise
        except RaftdocError as error:
            # The old baseline stays valid, and a later batch tries again.
            logger.debug("the baseline of feeds is not refreshed database=%s: %s", record.name, error)

    async def _refresh(self, request: Request, record: DatabaseRecord) -> Baseline:
        """Read and cache a new baseline. While a change of collections is under way, return an empty one."""
        # Safety: read the primary shard first. If it is settled, every shard has its collections, unless the shard has
        # since been aligned with a later entry.
        primary = await self._dispatcher.dispatch_to_group(record.group, FEED_BASELINE, request, record.name)
        primary_index, _, _, shard_keys = primary
        if not shard_keys:
            return Baseline({}) if shard_keys is None else self._store(record, Baseline({})).baseline
        shards = await self._dispatcher.dispatch_to_groups(record.parts, FEED_BASELINE, request, record.name)
        indexes, offsets, aligned, _ = zip(primary, *shards, strict=True)
        if max(aligned[1:]) > primary_index:
            return Baseline({})
        epochs = [epoch_of(record.group, record.created_ms, offset) for offset in offsets]
        epoch = sharded_epoch_of(record.group, record.created_ms, epochs, record.layout)
        positions = tuple([FeedPosition(entry_end_position(index)) for index in indexes])
        return self._store(record, Baseline(shard_keys, epoch, positions, aligned)).baseline

    # On a node that hosts the group ---------------------------------------------------------------

    async def read_baseline_here(self, request: Request, database: str) -> GroupBaseline:
        machine = database_machine(await self._feeds.get_replica_with_change_log(request, database))
        role, shard_keys = machine.shard_role, None
        assert role is not None, database
        if role.span is None and role.unsettled.keys() <= {LOG_SETTINGS}:
            keys = {each.name: distribution_from_dict(each.options).shard_key for each in machine.collections()}
            shard_keys = {name: key for name, key in keys.items() if key is not None}
        return machine.applied_index, machine.revision_offset, role.aligned, shard_keys

    async def follow_aligned_here(
        self, request: Request, database: str, scope: FeedScope, since: FeedPosition, wait_ms: int, aligned: Index
    ) -> FeedBatch | None:
        """Like `FeedService.follow`, but return None unless the shard's last alignment is `aligned`.

        An alignment ends the wait, because it is an event of a shard's feed.
        """
        replica = await self._reads.find_replica(request, database)
        if not _is_aligned_with(replica, aligned):
            return None
        found = await self._feeds.follow(request, database, scope, since, wait_ms)
        return found if _is_aligned_with(replica, aligned) else None


def _is_aligned_with(replica: Replica, index: Index) -> bool:
    role = database_machine(replica).shard_role
    return role is not None and role.aligned == index


def _embed_batch(batch: EventBatch, reached: list[FeedPosition], number: int, marks: RangeWatermarks) -> EventBatch:
    """Return the batch of one group as a batch of the whole database. `reached` has the other groups' positions."""
    events = []
    for event in filter(is_reported_by_shard, batch.events):
        assert isinstance(event.reached, FeedPosition)
        reached[number] = event.reached
        events.append(event._replace(reached=build_sharded_position(reached, number, marks)))
    assert isinstance(batch.reached, FeedPosition)
    reached[number] = batch.reached
    return EventBatch(tuple(events), build_sharded_position(reached, 0, marks))
