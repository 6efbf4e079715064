"""Resume tokens: the position of a feed, and its encoding. No I/O.

    msgpack [form, incarnation, scope, [[first hash, position, watermark or nil, log time or nil], ...], marks]

A token names neither nodes nor groups. It has one position per hash range (see `document.shard_hash`). An unsharded
database has a single range, starting at hash 0. A sharded database has a position for the primary shard, whose first
hash is nil, followed by one for each shard. Clients receive the token encrypted and prefixed with a digest of their
read permissions: see `TokenHolder`. `marks` is present only if a split happened during the initial snapshot: see
`head_start`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from functools import cache, lru_cache
from operator import attrgetter
from typing import Final, NamedTuple

import msgpack

from raftdoc.database.changes.head_start import RangeWatermarks, Watermark
from raftdoc.database.reads.cursors import CursorKey
from raftdoc.document import JsonValue, encode_json
from raftdoc.document.shard_hash import shard_hash_ranges
from raftdoc.errors import AccessDenied, DatabaseReplaced, InvalidCursor
from raftdoc.ids import GroupId
from raftdoc.statemachine.catalog.records import DatabaseRecord

TOKEN_FORMAT_VERSION: Final = 1
FIRST_HASH: Final = 0
EPOCH_BYTES: Final = 8
ROW_FILTER_HASH_BYTES: Final = 8
ZERO_EPOCH: Final = bytes(EPOCH_BYTES)
DATABASE_REPLACED_MESSAGE: Final = (
    "the token is of an earlier database of this name, or of changes that the cluster has lost: begin again, without a "
    "token"
)


class FeedPosition(NamedTuple):
    """The position of a feed in one group. All changes up to `position` have been reported."""

    position: int
    watermark: tuple[str, bytes] | None = None
    """The (collection's rank, id key) up to which the initial snapshot has reported documents, or None if no snapshot
    is running. See `rank_collection`.
    """
    changed_ms: int | None = None
    """The log time of the last change up to `position`, whether or not the feed reported it. It distinguishes that
    change from one that reused its position after the tail of the log was lost. 0 if there is no such change, None if
    unknown.
    """


class ShardedFeedPosition(NamedTuple):
    """The position of a feed that spans several groups."""

    position: int
    """The position of the event within its own group."""
    watermark: tuple[str, bytes] | None
    """None once every group has finished its initial snapshot."""
    first_hash: int | None
    """The first hash of the event's group, or None for the primary shard."""
    groups: tuple[FeedPosition, ...]
    """The position in the primary shard, then in each shard."""
    marks: RangeWatermarks = ()
    """What the snapshot had reported before the last split."""


class TokenHolder(NamedTuple):
    """Identifies the readers that may use a token.

    They are the readers of one database whose grants have the same row filter, whether they use HTTP or a driver.
    """

    database: str
    row_filter_digest: bytes

    @classmethod
    def for_reader(cls, database: str, row_filter: JsonValue) -> TokenHolder:
        """`row_filter` selects the documents that the reader may see. None means all documents."""
        return cls(database, hashlib.sha256(encode_json(row_filter)).digest()[:ROW_FILTER_HASH_BYTES])

    def encrypt_token(self, key: CursorKey, token: bytes) -> str:
        """Encrypt a token for the client."""
        return key.encode_cursor(("$changes", self.database), self.row_filter_digest + token)

    def decrypt_token(self, key: CursorKey, text: str) -> bytes:
        """Decrypt a token that a client has sent.

        Raises:
            InvalidCursor: this cluster did not issue the token for this database.
            AccessDenied: the token was issued under a different row filter.
        """
        opened = key.decode_cursor(("$changes", self.database), text)
        # Safety: no event reports the documents that the reader has gained or lost access to, and clients reconnect
        # automatically, so the change would go unnoticed.
        if opened[:ROW_FILTER_HASH_BYTES] != self.row_filter_digest:
            raise AccessDenied("what you may read has changed since the token was given: begin again, without a token")
        return opened[ROW_FILTER_HASH_BYTES:]


INITIAL_WATERMARK: Final = "", b""
"""The start of a snapshot that sends the collections in name order."""
INITIAL_ID_WATERMARK: Final = "\0", b""
"""The start of a snapshot that sends the collections in id order. No collection name contains this character."""


def choose_initial_watermark(collection: str | None) -> Watermark:
    """Return the start of a new snapshot. The feed of one collection follows its name, so it has no use for ids."""
    return INITIAL_ID_WATERMARK if collection is None else INITIAL_WATERMARK


def is_in_id_order(watermark: Watermark) -> bool:
    return watermark[0].startswith(INITIAL_ID_WATERMARK[0])


def rank_collection(watermark: Watermark, name: str, id: int) -> str:
    """Return a collection's sort key in the snapshot that `watermark` belongs to.

    An id is the same in all shards, and survives renames and splits.
    """
    return f"{INITIAL_ID_WATERMARK[0]}{id:016x}" if is_in_id_order(watermark) else name


def encode_token(incarnation: bytes, scope: bytes, reached: FeedPosition | ShardedFeedPosition) -> bytes:
    """Encode a feed position as a token.

    `incarnation` identifies one epoch of a database: see `epoch_of`. `scope` identifies what the feed covers. It is
    stored only during the initial snapshot, when resuming with a different scope would miss documents.
    """
    if reached.watermark is None:
        scope = b""
    if isinstance(reached, ShardedFeedPosition):
        ranges = b"".join(map(_encode_range_position, list_first_hashes(len(reached.groups)), reached.groups))
        count = len(reached.groups)
    else:
        ranges, count = _encode_range_position(FIRST_HASH, reached), 1
    array = bytes((0x90 | count,)) if count < 16 else b"\xdc%b" % count.to_bytes(2, "big")
    if isinstance(reached, ShardedFeedPosition) and reached.marks:
        marks: bytes = msgpack.packb(reached.marks)
        with_marks: bytes = msgpack.packb((TOKEN_FORMAT_VERSION, incarnation, scope, (), ()))
        return with_marks[:-2] + array + ranges + marks
    head: bytes = msgpack.packb((TOKEN_FORMAT_VERSION, incarnation, scope, ()))
    return head[:-1] + array + ranges


@lru_cache(maxsize=1024)
def _encode_range_position(first_hash: int | None, reached: FeedPosition) -> bytes:
    """Encode the position in one hash range. Cached, because only one shard's position changes per event."""
    encoded: bytes = msgpack.packb((first_hash, *reached))
    return encoded


@cache
def list_first_hashes(group_count: int) -> tuple[int | None, ...]:
    """Return the first hash of each group: None for the primary shard, followed by the shards."""
    return None, *[span.lo for span in shard_hash_ranges(group_count - 1)]


@lru_cache(maxsize=1024)
def epoch_of(group: GroupId, created_ms: int, revisions_above: int = 0, layout: int = 0) -> bytes:
    """Return the epoch of a database.

    The epoch distinguishes the database from an earlier one with the same name, and from its own state before it lost
    the tail of its log.

    `group` is the primary shard or another shard, and `revisions_above` comes from that group's state. Each `layout`
    has its own epoch.
    """
    database = hashlib.sha256(f"{group}:{created_ms}{f':{layout}' if layout else ''}".encode()).digest()[:EPOCH_BYTES]
    return database + (revisions_above.to_bytes(EPOCH_BYTES, "big") if revisions_above else b"")


def sharded_epoch_of(group: GroupId, created_ms: int, epochs: Iterable[bytes], layout: int = 0) -> bytes:
    """Return the epoch of a sharded database, given its primary shard `group` and the epochs of all its groups."""
    above = [epoch[EPOCH_BYTES:] or ZERO_EPOCH for epoch in epochs]
    return epoch_of(group, created_ms, 0, layout) + (b"".join(above) if any(map(any, above)) else b"")


def layout_of(record: DatabaseRecord, epoch: bytes) -> int:
    """Return the layout that an epoch belongs to. If no earlier layout matches, return the current one."""
    earlier = (
        each for each in range(record.layout) if epoch.startswith(epoch_of(record.group, record.created_ms, 0, each))
    )
    return next(earlier, record.layout)


def shards_of(record: DatabaseRecord, layout: int) -> tuple[GroupId, ...]:
    return record.parts if layout == record.layout else record.resharding.layouts[layout].parts


def build_layout_token(record: DatabaseRecord, layout: int, starts: Sequence[tuple[FeedPosition, int]]) -> bytes:
    """Build a token for a layout. `starts` has each group's position and `revisions_above`, primary shard first."""
    reached = tuple([each for each, _ in starts])
    epochs = [epoch_of(record.group, record.created_ms, above) for _, above in starts]
    if len(starts) == 1:
        return encode_token(epochs[0], b"", reached[0])
    epoch = sharded_epoch_of(record.group, record.created_ms, epochs, layout)
    return encode_token(epoch, b"", ShardedFeedPosition(reached[0].position, None, None, reached))


def decode_layout_token(
    record: DatabaseRecord, layout: int, scope: bytes, token: bytes
) -> tuple[bytes, tuple[FeedPosition, ...]]:
    """Like `decode_sharded_token`, for a layout of a database."""
    epoch = epoch_of(record.group, record.created_ms, 0, layout)
    return decode_sharded_token(token, epoch, scope, len(shards_of(record, layout)))


def extract_epoch(token: bytes) -> bytes:
    """Return the epoch stored in a token, or empty bytes if the token is malformed."""
    try:
        _, epoch, *_ = msgpack.unpackb(token)
    except (ValueError, TypeError):
        return b""
    return epoch if isinstance(epoch, bytes) else b""


def extract_watermarks(token: bytes) -> RangeWatermarks:
    """Return the marks of a token, if it has any. `decode_sharded_token` validates them."""
    try:
        _, _, _, _, *more = msgpack.unpackb(token, use_list=False)
        return tuple(more[0]) if more else ()
    except (ValueError, TypeError):
        return ()


def is_in_epoch(joint: bytes, number: int, epoch: bytes) -> bool:
    """Return whether `epoch` matches the part of a joint epoch that belongs to group `number`.

    An empty `epoch` is unknown, and counts as a match.
    """
    begin = EPOCH_BYTES * (number + 1)
    return not epoch or (epoch[EPOCH_BYTES:] or ZERO_EPOCH) == (joint[begin:][:EPOCH_BYTES] or ZERO_EPOCH)


def decode_token(token: bytes, incarnation: bytes, scope: bytes) -> FeedPosition:
    """Return the feed position in a token of an unsharded database.

    Raises the same errors as `decode_sharded_token`.
    """
    epoch, (reached,) = _decode_and_validate(token, incarnation, scope, (FIRST_HASH,))
    if epoch != incarnation:
        raise DatabaseReplaced(DATABASE_REPLACED_MESSAGE)
    return reached


def decode_sharded_token(
    token: bytes, incarnation: bytes, scope: bytes, shard_count: int
) -> tuple[bytes, tuple[FeedPosition, ...]]:
    """Return a token's epoch, and its position in the primary shard and in each other shard.

    `incarnation` is only the prefix of the epoch. The rest has to be checked against the groups.

    Raises:
        InvalidCursor: the token belongs to another feed, or has a format that this release does not know.
        DatabaseReplaced: the token is from an earlier database with this name, which has been dropped or restored.
    """
    return _decode_and_validate(
        token, incarnation, scope, list_first_hashes(shard_count + 1) if shard_count else (FIRST_HASH,)
    )


def _decode_and_validate(
    token: bytes, incarnation: bytes, scope: bytes, first_hashes: Sequence[int | None]
) -> tuple[bytes, tuple[FeedPosition, ...]]:
    try:
        form, its_incarnation, its_scope, ranges, *more = msgpack.unpackb(token, use_list=False)
        reached = tuple([FeedPosition(*fields) for _, *fields in ranges])
        is_known = (
            form == TOKEN_FORMAT_VERSION
            and isinstance(its_incarnation, bytes)
            and all(map(_has_expected_types, reached))
        )
        is_known = is_known and (not more or _is_valid_watermark_list(*more))
    except (ValueError, TypeError):
        is_known = False
    if not is_known:
        raise InvalidCursor("the token is of a form that this release does not know", pointer="/since")
    if not its_incarnation.startswith(incarnation) or [first for first, *_ in ranges] != [*first_hashes]:
        raise DatabaseReplaced(DATABASE_REPLACED_MESSAGE)
    if its_scope != scope and any(map(attrgetter("watermark"), reached)):
        detail = (
            "the token was given within a snapshot of another feed: the collection and the filter have to be the same"
        )
        raise InvalidCursor(detail, pointer="/since")
    return its_incarnation, reached


def _is_valid_watermark_list(marks: Sequence[Sequence[object]]) -> bool:
    return len(marks) > 0 and all(_has_expected_types((*mark, None)) for mark in marks)


def _has_expected_types(fields: tuple[object, ...]) -> bool:
    match fields:
        case int(), (str(), bytes()) | None, int() | None:
            return True
    return False
