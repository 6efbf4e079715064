"""Reconciles the time series of a copy with their source.

MongoDB has no index on the ids of measurements, and its change stream reports only which bucket was written. But the id
of a bucket begins with its start time, and a bucket has a maximum span. So a time series is compared by ranges of time:
once completely, and then only where buckets have changed. If the source does not report buckets, every comparison is a
complete one.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import aclosing
from typing import Any, Final, NamedTuple, NoReturn

from bson.datetime_ms import DatetimeMS

from raftdoc.database.backups.options import SECOND_MS
from raftdoc.gateway.codec.buckets import OBJECT_ID_TIME_MODULUS_S
from raftdoc.gateway.codec.values import bson_to_json, json_to_bson
from raftdoc.gateway.options.time_series import bucket_span_s
from raftdoc.tools.backup.manifest import ArchiveError, StoredCollection
from raftdoc.tools.backup.records import Record
from raftdoc.tools.mongodb.comparison import drop_and_fail
from raftdoc.tools.mongodb.documents import format_id, make_key, make_plain_record, storage_key
from raftdoc.tools.mongodb.follower import CollectionTracking, MongoFollower
from raftdoc.tools.mongodb.forms import is_time_series

DELETE_BATCH_SIZE: Final = 2000
TIME_MIN_MS: Final = -(1 << 63)
TIME_STOP_MS: Final = 1 << 63


class TimeRange(NamedTuple):
    start_ms: int = TIME_MIN_MS
    stop_ms: int = TIME_STOP_MS

    def bson_filter(self, field: str) -> dict[str, Any]:
        limits = {"$gte": self.start_ms, "$lt": self.stop_ms}
        bounds = {operator: DatetimeMS(ms) for operator, ms in limits.items() if TIME_MIN_MS < ms < TIME_STOP_MS}
        return {field: bounds} if bounds else {}

    def json_filter(self, field: str) -> dict[str, Any]:
        filter_: dict[str, Any] = bson_to_json(self.bson_filter(field))
        return filter_


def ranges_of_buckets(starts_s: Iterable[int], span_s: int) -> list[TimeRange]:
    """Return disjoint ranges that contain all measurements of the buckets whose ids have these times."""
    spans = [TimeRange(start_s * SECOND_MS, (start_s + span_s) * SECOND_MS) for start_s in starts_s]
    if spans:
        # The time in an id wraps around, so any bucket may really start before 1970 or after 2106.
        spans += [TimeRange(stop_ms=span_s * SECOND_MS), TimeRange(OBJECT_ID_TIME_MODULUS_S * SECOND_MS)]
    merged: list[TimeRange] = []
    for span in sorted(spans):
        if merged and span.start_ms <= merged[-1].stop_ms:
            merged[-1] = TimeRange(merged[-1].start_ms, max(merged[-1].stop_ms, span.stop_ms))
        else:
            merged.append(span)
    return merged


async def has_bucket_events(follower: MongoFollower, name: str) -> bool:
    """Return whether the change stream reports the writes to a time series."""
    return follower.stream is not None and follower.stream.reports_buckets and await follower.source.has_buckets(name)


async def reconcile_time_series(follower: MongoFollower, slice_documents: int, *, rereads_unreported: bool) -> None:
    """Make each time series equal to its source, as far as the source's writes have been reported.

    Raises:
        ArchiveError: two measurements have the same id, or one differs after it was stored again.
    """
    for collection in filter(is_time_series, [*follower.collections.values()]):
        if (tracking := follower.present.get(collection.name)) is None:
            continue
        starts_s, tracking.changed_buckets_s = tracking.changed_buckets_s, set()
        if not tracking.is_compared or (rereads_unreported and not await has_bucket_events(follower, collection.name)):
            ranges, tracking.source_count = [TimeRange()], 0
        else:
            ranges = ranges_of_buckets(starts_s, bucket_span_s(collection.options["time_series"]))
        for each in ranges:
            await _reconcile_range(follower, collection, tracking, each, slice_documents)
        tracking.is_compared = True


async def _reconcile_range(
    follower: MongoFollower,
    collection: StoredCollection,
    tracking: CollectionTracking,
    rest: TimeRange,
    slice_documents: int,
) -> None:
    name, field = collection.name, collection.options["time_series"]["time_field"]
    follower.progress.show_status(f"comparing the time series {name}")
    while rest.start_ms < rest.stop_ms and name in follower.present:
        last = await follower.target.nth_value(name, rest.json_filter(field), field, slice_documents)
        stop_ms = rest.stop_ms if last is None else int(json_to_bson(last)) + 1
        tracking.source_count += await _reconcile_slice(follower, collection, rest._replace(stop_ms=stop_ms))
        rest = rest._replace(start_ms=stop_ms)
        await follower.catch_up_if_due()


async def _reconcile_slice(follower: MongoFollower, collection: StoredCollection, times: TimeRange) -> int:
    """Store the source's measurements in a range, delete the others, and return how many the source has."""
    name, field, target = collection.name, collection.options["time_series"]["time_field"], follower.target
    async with aclosing(target.id_pages(name, times.json_filter(field))) as id_pages:
        unseen = {storage_key(id): id async for ids in id_pages for id in ids}
    count = 0
    async with aclosing(follower.source.pages_in_natural_order(name, times.bson_filter(field))) as pages:
        async for page in pages:
            records = follower.misfits.convert_documents(name, page)
            follower.misfits.check()
            await _store_missing(follower, name, records, unseen)
            count += len(page)
    extra = [make_plain_record("delete", name, id) for id in unseen.values()]
    for start in range(0, len(extra), DELETE_BATCH_SIZE):
        deletions = extra[start : start + DELETE_BATCH_SIZE]
        if await target.new.has_unexpired(collection, deletions, time.time_ns() // 1_000_000):
            follower.written.add(name)
        await target.new.take(deletions)
    return count


async def _store_missing(
    follower: MongoFollower, name: str, records: Sequence[Record], unseen: dict[bytes, Any]
) -> None:
    """Store the measurements that the copy lacks, and remove all of them from `unseen`."""
    stored = await follower.target.fetch_stored_documents(name, records)
    keyed = [(storage_key(record.id), record) for record in records]
    counts = Counter(key for key, _ in keyed)
    # An id that was seen before, here or at another time, is a duplicate unless its measurement has moved.
    repeated = [record.id for key, record in keyed if counts[key] > 1 or (key in stored and key not in unseen)]
    if repeated and (
        keys := await follower.source.duplicate_keys(name, [make_key(json_to_bson(id)) for id in repeated])
    ):
        reject_duplicates(name, keys)
    for key in counts:
        unseen.pop(key, None)
    if lacking := [record for key, record in keyed if stored.get(key) != record.document]:
        follower.written.add(name)
        await follower.target.new.take(lacking)
        if lacking := await follower.target.find_missing_or_different(name, lacking):
            id = format_id(make_key(json_to_bson(lacking[0].id)))
            await drop_and_fail(follower, name, f"the document with the _id {id} differs")


def reject_duplicates(name: str, keys: Iterable[bytes]) -> NoReturn:
    """Raise ArchiveError for ids that several measurements have."""
    raise ArchiveError(
        f"in the time series {name}, several documents have the _id {format_id(min(keys))}: give each an _id of its "
        "own, and run the command again"
    )
