"""Encoders for the commands of a split. See `database.resharding`. All of them are idempotent."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raftdoc.document.shard_hash import HashRange
from raftdoc.ids import GroupId, Index, NodeId
from raftdoc.placement.policy import PlacementPolicy
from raftdoc.statemachine.commands.envelope import encode
from raftdoc.statemachine.commands.ops import Op
from raftdoc.statemachine.commands.shards import CollectionDescription
from raftdoc.statemachine.outcome import Idempotency

# A new shard --------------------------------------------------------------------------------------


def begin_filling(span: HashRange, positions: Sequence[int]) -> bytes:
    """Make a new group accept copies for a range of hashes, starting at these positions of the old change logs."""
    return encode(Op.FILL, None, span.lo, span.hi - 1, tuple(positions))


def update_shard_schema(
    ticket: int,
    as_of: Index,
    previous: Index | None,
    next_collection_id: int,
    bounds: Sequence[int],
    collections: Sequence[tuple[str, CollectionDescription]],
    failures: Sequence[tuple[int, str, str]],
) -> bytes:
    """During a split, make a new shard's collections match those of the primary shard.

    Only the collections whose ids are in `bounds` are replaced. `bounds` has the start and end of each id range.

    The outcome is `outdated`, or `ok` with the command's log index as its data.
    """
    fields = tuple(bounds), tuple(collections), tuple(failures)
    return encode(Op.RESHAPE, None, ticket, as_of, previous, next_collection_id, *fields)


def store_copied_documents(source: int, since: Sequence[Any], until: Sequence[Any], share: bytes) -> bytes:
    """Store a new shard's share of the documents between two cursors. Outcome: ok; outdated; unshaped."""
    return encode(Op.COPY_IN, None, source, tuple(since), tuple(until), share)


def open_shard(retirements: Sequence[Sequence[Any]], epoch: int, leases: Sequence[tuple[str, int]]) -> bytes:
    """Make a new shard start serving. Outcome: ok, data = its first index.

    The primary shard's retirement must be first in `retirements`.
    """
    return encode(Op.OPEN_SHARD, None, tuple(retirements), epoch, tuple(leases))


# An old group -------------------------------------------------------------------------------------


def place_keys(split: GroupId, *, is_late: bool) -> bytes:
    """Have the primary shard decide, once for each split, which collections the split places by their new shard keys.

    `is_late`: the copy may have begun without this command, so none are. Outcome: ok, data = their ids; locked.
    """
    return encode(Op.PLACE_KEYS, None, split, is_late)


def freeze(ticket: int) -> bytes:
    """Block writes to the group. Outcome: ok; outdated (the ticket was aborted)."""
    return encode(Op.FREEZE, None, ticket)


def thaw(ticket: int, *, is_cancelled: bool = False) -> bytes:
    """Abort the freeze with this ticket, and all earlier tickets.

    If the split is cancelled, also release the change log that the split borrowed.
    """
    return encode(Op.THAW, None, ticket, is_cancelled)


def retire(ticket: int, layout: int) -> bytes:
    """Hand the documents over to the shards of a layout.

    Outcome: ok, data = [retirement, epoch, the epochs of its leases]; outdated (a later layout has begun).
    """
    return encode(Op.RETIRE, None, ticket, layout)


def look_up_outcome(idempotency: Idempotency) -> bytes:
    """Look up the outcome stored under an idempotency key. Outcome: the stored one, or moved (not recorded)."""
    return encode(Op.RECALL, idempotency, None)


# The primary shard --------------------------------------------------------------------------------


def archive_records(layout: int, shard: GroupId, cursor: bytes, page: Sequence[Any]) -> bytes:
    """Store a page of the idempotency records of a retired shard, if it is the next one.

    Outcome: ok, data = [the cursor of the shard's next page or nil, the latest expiry in the archive].
    """
    return encode(Op.ARCHIVE_RECORDS, None, layout, shard, cursor, *page)


def look_up_archived_outcome(layout: int, shard: GroupId, key: str, fingerprint: bytes) -> bytes:
    """Look up a key in a retired shard's archive. Outcome: what that shard would return for `look_up_outcome`."""
    return encode(Op.RECALL_ARCHIVED, None, layout, shard, key, fingerprint)


def drop_archive(layout: int) -> bytes:
    """Drop the archived idempotency records of a layout. Outcome: ok."""
    return encode(Op.DROP_ARCHIVE, None, layout)


# The catalog --------------------------------------------------------------------------------------


def begin_split(
    group: GroupId,
    layout: int,
    placements: Sequence[tuple[Sequence[NodeId], NodeId]],
    node_groups_max: int,
    reason: str = "",
    *,
    policy: PlacementPolicy | None = None,
    idempotency: Idempotency | None = None,
) -> bytes:
    """Create the next shards for the database whose primary shard is `group`.

    `reason` is empty if a user requested the split. `policy`, if given, is the effective policy that the placements
    were planned for.

    Outcome: ok, created or not; database_not_found; conflict; limit_reached; unavailable (the policy has changed).
    """
    fields = group, layout, tuple(placements), node_groups_max, reason
    if policy is None:
        return encode(Op.BEGIN_SPLIT, idempotency, *fields)
    return encode(Op.BEGIN_SPLIT, idempotency, *fields, tuple(policy))


def advance_split(group: GroupId, ticket: int, state: str, note: str = "", *, key: Idempotency | None = None) -> bytes:
    """Move a split to another state, if its ticket is still `ticket`.

    Outcome: ok, data = the split's current ticket; database_not_found; conflict.
    """
    return encode(Op.STEP_SPLIT, key, group, ticket, state, note)


def end_split(
    group: GroupId,
    ticket: int,
    ends: Sequence[Index] = (),
    starts: Sequence[Index] = (),
    *,
    ended_ms: int = 0,
    keep_ms: int = 0,
) -> bytes:
    """Route requests to the new shards, or remove them if the split was cancelled. Outcome: see `advance_split`."""
    return encode(Op.END_SPLIT, None, group, ticket, tuple(ends), tuple(starts), ended_ms, keep_ms)


def set_auto_split(group: GroupId, *, is_auto: bool, idempotency: Idempotency | None = None) -> bytes:
    """Turn automatic splits of a database on or off. Outcome: ok; database_not_found."""
    return encode(Op.SET_AUTO_SPLIT, idempotency, group, is_auto)


def queue_split(group: GroupId, ticket: int, shard_count: int) -> bytes:
    """Set `ReshardingState.queued_count`. Only 0 needs the current ticket. Outcome: ok; database_not_found."""
    return encode(Op.QUEUE_SPLIT, None, group, ticket, shard_count)


def archive_layout(group: GroupId, layout: int, expires_ms: int) -> bytes:
    """Record that the primary shard has all idempotency records of a layout. Outcome: ok; database_not_found."""
    return encode(Op.ARCHIVE_LAYOUT, None, group, layout, expires_ms)


def forget_layout(group: GroupId, layout: int) -> bytes:
    """Remove the retired groups of a layout. Outcome: ok; database_not_found."""
    return encode(Op.FORGET_LAYOUT, None, group, layout)
