"""The RPCs that read the next batch of a change feed."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final, TypeAlias

from raftdoc.database.changes.batches import ChangeFeedEvent, EventBatch, FeedBatch
from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.changes.token import FeedPosition
from raftdoc.ids import Index
from raftdoc.routing.rpc.encoding import (
    MsgpackValue,
    RpcKind,
    passthrough,
)

GroupBaseline: TypeAlias = tuple[Index, int, Index, dict[str, str] | None]
"""A group's applied index, revision offset and `ShardRole.aligned`. A settled primary shard adds the shard keys."""


def _encode_batch(found: FeedBatch) -> MsgpackValue:
    # Omit an event's last field, `history`, if it is empty, because nodes of release 0.6.0 cannot decode it.
    events = [event if event.history else event[:-1] for event in found.batch.events]
    return found.epoch, (events, found.batch.reached), *found[2:]


def _decode_batch(value: MsgpackValue) -> FeedBatch:
    epoch, (events, reached), aligned, _, ends = value
    decoded = [
        ChangeFeedEvent(operation, FeedPosition(*its_reached), *rest) for operation, its_reached, *rest in events
    ]
    return FeedBatch(epoch, EventBatch(tuple(decoded), FeedPosition(*reached)), Index(aligned), ends=tuple(ends))


def _encode_feed_arguments(arguments: Sequence[Any]) -> MsgpackValue:
    scope, *rest = arguments
    # Omit the last field, `is_held`, if it is false, because nodes of release 0.6.0 cannot decode it.
    return scope.subject if scope.subject.is_held else scope.subject[:-1], *rest


def _decode_feed_arguments(arguments: Sequence[Any]) -> Sequence[Any]:
    subject, since, *rest = arguments
    if isinstance(since, list):
        position, watermark, changed_ms = since
        since = FeedPosition(position, None if watermark is None else tuple(watermark), changed_ms)
    subject = FeedScopeParameters(*subject)
    marks = tuple([(first_hash, mark and (mark[0], mark[1])) for first_hash, mark in subject.marks])
    required = tuple([(path, tuple(keys)) for path, keys in subject.required])
    return FeedScope(subject._replace(marks=marks, required=required)), since, *rest


FOLLOW: Final[RpcKind[FeedBatch]] = RpcKind(
    "follow",
    _encode_batch,
    _decode_batch,
    encode_arguments=_encode_feed_arguments,
    decode_arguments=_decode_feed_arguments,
    is_patient=True,
)
DRAIN: Final[RpcKind[FeedBatch]] = replace(FOLLOW, name="drain", is_patient=False)
"""Like FOLLOW, but reads the changes that a retired group logged before a split."""
FOLLOW_ALIGNED: Final[RpcKind[FeedBatch | None]] = RpcKind(
    "follow_aligned",
    lambda found: found and _encode_batch(found),
    lambda value: None if value is None else _decode_batch(value),
    encode_arguments=_encode_feed_arguments,
    decode_arguments=_decode_feed_arguments,
    is_patient=True,
)
"""Like FOLLOW, but for a feed whose filter names one shard key value, and which therefore reads only one shard."""
FEED_BASELINE: Final[RpcKind[GroupBaseline]] = RpcKind("feed_baseline", passthrough, passthrough)
