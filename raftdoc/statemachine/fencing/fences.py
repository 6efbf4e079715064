"""Blocks late requests from a restore attempt after another attempt has taken over the database.

The restore note in the catalog names the attempt that owns the database. SET_FENCE passes that on to each group before
the attempt gets its response. Every write carries its attempt, and apply compares the two, so it does not matter how
long the write was in flight or how stale its node was. To any other attempt, the database appears not to exist.

FENCED also wraps the writes of `$out`, with a different token (see `output_leases`). It also wraps changes to
collections and leases in an unsharded database: if one arrived after the first split, its sender would not propagate it
to the new shards. And it wraps the writes that must not create their collection.
"""

from __future__ import annotations

from typing import Final

import msgpack

from raftdoc.statemachine.commands.ops import Command, decode
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.fencing.output_leases import check_epoch
from raftdoc.statemachine.outcome import OK, Outcome
from raftdoc.statemachine.refusal import RetryableConflict
from raftdoc.statemachine.shards.service import MOVED, RESHARDED

FENCE_META_NAME: Final = "fence"
"""The META record with the fields of the newest SET_FENCE."""


def set_fence(target: DatabaseSlice, command: Command) -> Outcome:
    position = command.position
    staged = target.staged
    _, *since = _load_fence(target)
    # SET_FENCE can itself arrive late. Compare the time first, because a recovery can move the catalog's log index
    # back.
    if [command.time_ms, position] > since:
        staged.put_meta(
            staged.keys.meta_key(FENCE_META_NAME), msgpack.packb((command.attempt, command.time_ms, position))
        )
    return Outcome(OK, time_ms=staged.time_ms)


def apply_fenced(target: DatabaseSlice, command: Command) -> Outcome:
    token = command.token
    if isinstance(token, tuple):
        check_epoch(target, *token)
    elif isinstance(token, bytes):
        # A shard creates no collection, and may not have received it yet. It refers the write to the primary shard.
        is_shard = target.service is not None and target.service.span is not None
        if not is_shard and target.collection(token.decode()) is None:
            return Outcome("collection_not_found", time_ms=target.staged.time_ms)
    elif token is True:
        if target.service is not None:
            raise RetryableConflict(Outcome(MOVED, data=RESHARDED, time_ms=target.staged.time_ms))
    elif token != _load_fence(target)[0]:
        return Outcome("database_not_found", time_ms=target.staged.time_ms)
    inner = decode(command.inner)._replace(level=command.level)
    target.is_restoring = isinstance(token, str)
    try:
        return target.handlers[inner.op](target, inner)
    finally:
        target.is_restoring = False


def _load_fence(target: DatabaseSlice) -> tuple[str | None, int, int]:
    stored = target.staged.get(target.staged.keys.meta_key(FENCE_META_NAME))
    attempt, time_ms, position = (None, 0, 0) if stored is None else msgpack.unpackb(stored)
    return attempt, time_ms, position
