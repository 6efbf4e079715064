"""Encoders for the commands that keep a sharded database's groups in sync. See `statemachine.shards`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

from raftdoc.document.shard_hash import HashRange
from raftdoc.ids import Index
from raftdoc.statemachine.commands.envelope import encode
from raftdoc.statemachine.commands.ops import Op
from raftdoc.statemachine.outcome import Idempotency

CollectionDescription: TypeAlias = tuple[int, int, bytes, Sequence[bytes], bool, *tuple[str, ...]]
"""The primary shard's description of a collection: its id, creation time in ms, options, index specifications, whether
it is closed, and the names of its `requested` indexes. See `statemachine.shards.service`.
"""


def assign_shard_role(span: HashRange | None) -> bytes:
    """Make a new group the shard for a hash range, or the primary shard if `span` is None.

    Outcome: ok, also if the group already has that role; conflict (it has another role, or has collections).
    """
    bounds = (None, None) if span is None else (span.lo, span.hi - 1)
    return encode(Op.SERVE, None, *bounds)


def align_collections(
    as_of: Index, collections: Sequence[tuple[str, CollectionDescription | None]], epoch: int = 0
) -> bytes:
    """Update a shard's collections to match the primary shard's at its log index `as_of`.

    A description of None means that the primary shard has no such collection.

    `epoch` is the offset that the primary shard adds to its revisions. Any index in a later epoch counts as later.

    Outcome: ok; outdated (the shard is already aligned as of a later index).
    """
    return encode(Op.ALIGN, None, as_of, tuple(collections), *((epoch,) if epoch else ()))


def settle_collections(as_of: Index, names: Sequence[str]) -> bytes:
    """Record in the primary shard that all shards have these collections as of an index. Outcome: ok."""
    return encode(Op.SETTLE, None, as_of, tuple(names))


def register_idempotency_key(
    collection_id: int, idempotency: Idempotency, *, is_deletion: bool = False, near: str | None = None
) -> bytes:
    """Reserve a client's idempotency key in the primary shard, for a write that another group will apply.

    The key is then rejected for any different request, whichever shards that request's documents are in.

    In a non-primary shard, record instead that the primary shard decides the transaction with this key.

    With `is_deletion`, the write only deletes documents, so the registration is accepted on a full disk.

    Outcome: ok, data = {"claimed": the id of the collection when the key was registered, and if `near` was given then,
    "near" and "is_divided": whether the write spans several groups}; or the error that rejects the key.
    """
    if near is not None:
        return encode(Op.REGISTER_KEY, idempotency, collection_id, is_deletion, near)
    if is_deletion:
        return encode(Op.REGISTER_KEY, idempotency, collection_id, True)
    return encode(Op.REGISTER_KEY, idempotency, collection_id)
