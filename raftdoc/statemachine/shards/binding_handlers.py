"""Applies the commands that maintain *bindings*, which record the shard of each id in a collection with a shard key.

BIND and REBIND run in the shard that the id hashes to, which stores the binding. REVOKE_IDS runs in the shard that the
binding points to. The module `bindings` describes the protocol.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftdoc.ids import REVISION_ORDINAL_BITS
from raftdoc.levels import Feature
from raftdoc.limits import IDEMPOTENCY_KEY_AGE_MS_MIN
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.commands.bindings import Binding, RevocationResult, Route, ShardPosition
from raftdoc.statemachine.commands.ops import Command
from raftdoc.statemachine.database_slice import REVISIONS_BEGIN_META_NAME, DatabaseSlice
from raftdoc.statemachine.effort import INDEX_ENTRY_EFFORT
from raftdoc.statemachine.outcome import OK, Outcome
from raftdoc.statemachine.refusal import LOCKED, RetryableConflict
from raftdoc.statemachine.shards.bindings import (
    is_route_current,
    raise_floors,
    read_binding,
    report_binding,
    store_binding,
)
from raftdoc.statemachine.shards.routes import build_moved_error
from raftdoc.statemachine.shards.service import DEFAULT_DISTRIBUTION
from raftdoc.statemachine.transactions.locks import lock_of


def bind(target: DatabaseSlice, command: Command) -> Outcome:
    staged, places = target.staged, command.places
    collection = _find_collection(target, Route(command.collection, command.shard_key, {}), places)
    bound = {id_key: read_binding(staged, staged.keys, collection.id, id_key) for id_key in places}
    # Safety: a prepared transaction may rely on the absence of an unbound id, and has locked it only here.
    for id_key, place in places.items() if staged.progress.prepared_count else ():
        if place is not None and bound[id_key] is None and lock_of(staged, (collection.name, id_key)):
            raise RetryableConflict(Outcome(LOCKED, time_ms=staged.time_ms))
    ballot = staged.allocate_revisions() if staged.progress.feature_level >= Feature.FREE_IDS else 0
    for id_key, place in places.items():
        if (old := bound[id_key]) is None:
            if place is not None:
                bound[id_key] = new = Binding(place, ballot)
                store_binding(staged, collection, id_key, new, is_new=True)
        elif ballot and old.target is None and place in (None, old.place):
            # Renew the binding's version (`ballot`) only if the writer wants the shard that the binding already names.
            # Moving an id to another shard is a compare-and-set on the ballot. If a writer that wants another shard
            # also renewed the ballot, two such writers could make each other's compare-and-set fail forever.
            bound[id_key] = new = old._replace(ballot=ballot, vacant_ms=0)
            store_binding(staged, collection, id_key, new)
    return _report_bindings(target, collection, bound.values(), ballot)


def rebind(target: DatabaseSlice, command: Command) -> Outcome:
    staged, results = target.staged, list[Binding | None]()
    collection = _find_collection(target, Route(*command.route), [id_key for id_key, *_ in command.changes])
    ballot = staged.allocate_revisions()
    for id_key, expected, fields in command.changes:
        old, new = read_binding(staged, staged.keys, collection.id, id_key), None
        if old is not None and old.ballot == expected:
            if fields is not None:
                new = Binding(*fields)
                # A nonzero `vacant_ms` means that the bound shard has no such document, and has revoked the old ballot
                # (the binding's version). Keep the revoked ballot in that case, because a new ballot would authorise
                # the shard to create the document.
                new = new._replace(ballot=expected if new.vacant_ms else ballot)
            store_binding(staged, collection, id_key, new)
        results.append(new)
    # Once an id's binding is removed, retries of requests for that id come to this shard instead of the shard that was
    # bound. That shard may have evicted the idempotency records of keys older than `command.horizon_ms`. Raise this
    # shard's horizon to match, so that such a retry is rejected instead of being applied twice.
    horizon_ms = min(command.horizon_ms, staged.time_ms - IDEMPOTENCY_KEY_AGE_MS_MIN)
    staged.progress.request_horizon_ms = max(staged.progress.request_horizon_ms, horizon_ms)
    return _report_bindings(target, collection, results, ballot)


def revoke_ids(target: DatabaseSlice, command: Command) -> Outcome:
    staged, are_stored = target.staged, list[bool]()
    collection = _find_collection(target, Route(*command.route), ())
    staged.charge_effort(INDEX_ENTRY_EFFORT * len(command.id_keys))
    for id_key in command.id_keys:
        is_stored = staged.get(collection.prefix + id_key) is not None
        lock = lock_of(staged, (collection.name, id_key)) if staged.progress.prepared_count else None
        # Wait if a prepared transaction may create the document, rely on its absence, or remove it.
        if lock is not None and (not is_stored or (lock.revision and lock.document is None)):
            raise RetryableConflict(Outcome(LOCKED, time_ms=staged.time_ms))
        are_stored.append(is_stored)
    raise_floors(staged, command.floors)
    for position in command.follows:
        follow_shard(target, ShardPosition(*position))
    progress, revision = staged.progress, staged.allocate_revisions(0)
    result = RevocationResult(
        tuple(are_stored), staged.index, revision, progress.request_count > 0, progress.request_horizon_ms
    )
    return Outcome(OK, data=tuple(result), time_ms=staged.time_ms)


def follow_shard(target: DatabaseSlice, position: ShardPosition) -> None:
    """Make this shard's later writes come after a position in another shard, in both revisions and change feeds.

    Rolling back to a savepoint does not undo this.
    """
    staged = target.staged
    if (
        lag := (position.revision >> REVISION_ORDINAL_BITS) - (staged.allocate_revisions(0) >> REVISION_ORDINAL_BITS)
    ) >= 0:
        staged.revisions_begin += lag + 1
        staged.put_meta(staged.keys.meta_key(REVISIONS_BEGIN_META_NAME), b"%d" % staged.revisions_begin)
    if target.writer is not None:
        target.writer.add_predecessor(staged, position.number, position.log_index)


def _find_collection(target: DatabaseSlice, route: Route, homed: Iterable[bytes]) -> Collection:
    """Return a route's collection. Raise RetryableConflict if the route is outdated or an id hashes elsewhere."""
    service, collection, id_keys = target.service, target.collection(route.collection), [*homed]
    if (
        service is None
        or collection is None
        or not is_route_current(route, service, collection)
        or not all(service.serves_document(id_key, DEFAULT_DISTRIBUTION) for id_key in id_keys)
    ):
        raise build_moved_error(target, collection)
    target.staged.charge_effort(INDEX_ENTRY_EFFORT * len(id_keys))
    return collection


def _report_bindings(
    target: DatabaseSlice, collection: Collection, bindings: Iterable[Binding | None], ballot: int
) -> Outcome:
    staged = target.staged
    home, level = staged.keys.group, staged.progress.feature_level
    reported = tuple([report_binding(each, home, ballot + 1, level) for each in bindings])
    return Outcome(OK, data=(collection.id, reported), time_ms=staged.time_ms)
