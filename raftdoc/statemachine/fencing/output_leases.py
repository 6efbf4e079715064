"""Leases that let only one request at a time replace the documents of a collection (`$out`).

The leases are in the primary shard's replicated state, so they survive leader changes. A lease's epoch is a fencing
token: each of the owner's writes carries it, and apply rejects the write if the group has a different epoch. A new
owner sends its epoch to all shards before it reads. So timing affects only how long a request waits, never which
documents end up in the collection.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

import msgpack
from xxhash import xxh3_64_intdigest

from raftdoc.statemachine.commands.ops import Command
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.outcome import OK, Outcome
from raftdoc.statemachine.refusal import RetryableConflict
from raftdoc.storage.engine import Engine
from raftdoc.storage.keyspace import GroupKeys, prefix_stop

LEASE_SLOT_COUNT: Final = 1024
"""The number of META records for leases. Collections share them by a hash of their names, so they need no cleanup."""
_PREFIX: Final = "lease-"
LEASE_LOST: Final = "passed"
"""The outcome code for a write whose request has lost its lease. The outcome is not final."""


class _Lease(NamedTuple):
    owner: str = ""
    """Identifies the request. All attempts of one request have the same owner."""
    attempt: int | None = 0
    """The attempt that took or renewed the lease last, or None if the lease was released for all attempts."""
    epoch: int = 0
    """Increases with each new owner."""
    version: int = 0
    """Increases with each change to the lease."""
    until_ms: int = 0


def take_lease(target: DatabaseSlice, command: Command) -> Outcome:
    owner, attempt = command.owner, command.attempt
    key, old = _load_lease(target, command.collection)
    now_ms = target.staged.time_ms
    if owner != old.owner and now_ms < old.until_ms and old.version != command.stale_version:
        return _build_lease_outcome(target, old, is_granted=False)
    new = _Lease(owner, attempt, old.epoch + (owner != old.owner), old.version + 1, now_ms + command.lease_ms)
    target.staged.put_meta(key, msgpack.packb(new))
    return _build_lease_outcome(
        target, new, is_granted=True, is_shared=owner == old.owner and _is_shared(target, old, attempt)
    )


def renew_lease(target: DatabaseSlice, command: Command) -> Outcome:
    """Renew or release a lease. An expired lease can be renewed if no other owner has taken it since."""
    lease_ms, epoch = command.lease_ms, command.epoch
    key, lease = _load_lease(target, command.collection)
    if (command.owner, epoch) != (lease.owner, lease.epoch):
        return _build_lease_outcome(target, lease, is_granted=False)
    is_shared = _is_shared(target, lease, command.attempt)
    # A failed attempt must not release a lease that its retry has already taken over.
    if lease_ms or command.attempt in (None, lease.attempt):
        lease = _Lease(command.owner, command.attempt, epoch, lease.version + 1, target.staged.time_ms + lease_ms)
        target.staged.put_meta(key, msgpack.packb(lease))
    return _build_lease_outcome(target, lease, is_granted=True, is_shared=is_shared)


def raise_lease_epoch(target: DatabaseSlice, command: Command) -> Outcome:
    """Raise a lease's epoch and clear its owner, so that the next request gets it immediately, at a higher epoch."""
    key, lease = _load_lease(target, command.collection)
    if command.epoch > lease.epoch:
        lease = _Lease(epoch=command.epoch, version=lease.version + 1)
        target.staged.put_meta(key, msgpack.packb(lease))
    return _build_lease_outcome(target, lease, is_granted=True)


def check_epoch(target: DatabaseSlice, collection: str, epoch: int) -> None:
    """Check the fencing token of a write.

    Raises:
        RetryableConflict: the token belongs to another lease. The idempotency key stays unused, for a retry with a new
            lease.
    """
    if epoch != _load_lease(target, collection)[1].epoch:
        raise RetryableConflict(Outcome(LEASE_LOST, time_ms=target.staged.time_ms))


def lease_epochs_of(target: DatabaseSlice) -> tuple[tuple[str, int], ...]:
    """Return the META name and the epoch of each lease record."""
    start, head = target.staged.keys.meta_key(_PREFIX), len(target.staged.keys.meta_key(""))
    pairs = target.staged.read_range(start, prefix_stop(start))
    return tuple([(key[head:].decode(), _Lease(*msgpack.unpackb(stored)).epoch) for key, stored in pairs])


def inherit_epochs(target: DatabaseSlice, epochs: Iterable[tuple[str, int]]) -> None:
    """Copy the primary shard's `lease_epochs_of` into a new shard, so that lease owners can keep writing."""
    for name, epoch in epochs:
        target.staged.put_meta(target.staged.keys.meta_key(name), msgpack.packb(_Lease(epoch=epoch)))


def lease_end_ms(engine: Engine, keys: GroupKeys, collection: str, epoch: int) -> int:
    """Return the log time at which the lease with this epoch ends, or 0 if it has been superseded."""
    stored = engine.get(_lease_key(keys, collection))
    lease = _Lease() if stored is None else _Lease(*msgpack.unpackb(stored))
    return lease.until_ms if lease.epoch == epoch else 0


def _lease_key(keys: GroupKeys, collection: str) -> bytes:
    return keys.meta_key(f"{_PREFIX}{xxh3_64_intdigest(collection.encode()) % LEASE_SLOT_COUNT}")


def _load_lease(target: DatabaseSlice, collection: str) -> tuple[bytes, _Lease]:
    key = _lease_key(target.staged.keys, collection)
    stored = target.staged.get(key)
    return key, _Lease() if stored is None else _Lease(*msgpack.unpackb(stored))


def _is_shared(target: DatabaseSlice, lease: _Lease, attempt: int | None) -> bool:
    """Return whether another attempt by the same owner may still be working under the lease."""
    return attempt != lease.attempt and target.staged.time_ms < lease.until_ms


def _build_lease_outcome(target: DatabaseSlice, lease: _Lease, *, is_granted: bool, is_shared: bool = False) -> Outcome:
    data = {"epoch": lease.epoch if is_granted else None, "version": lease.version, "is_shared": is_shared}
    return Outcome(OK, data=data, time_ms=target.staged.time_ms)
