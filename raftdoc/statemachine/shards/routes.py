"""Checks that a command on a collection with a shard key has reached the shard that is responsible for its ids.

The command arrives wrapped in ROUTED, with a *permit* for each id: a copy of the record that binds the id to a shard.
The module `bindings` describes the protocol.
"""

from __future__ import annotations

from collections.abc import Collection as Many
from collections.abc import Sequence
from operator import itemgetter
from typing import Final

from raftdoc.levels import Feature
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.commands.bindings import Binding, Permit, Route, parse_permit
from raftdoc.statemachine.commands.inspection import list_named_steps, list_steps
from raftdoc.statemachine.commands.ops import TRANSACTION_OPS, Command, decode
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.documents.update_steps import WriteStep, creates_document
from raftdoc.statemachine.effort import DOCUMENT_EFFORT, PARSED_BYTES_PER_US
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.refusal import RetryableConflict
from raftdoc.statemachine.shards.bindings import (
    UNBOUND,
    IdUse,
    is_route_current,
    is_surely_absent,
    is_void,
    list_id_uses,
    merge_routes,
    read_binding,
    read_floors,
    store_binding,
)
from raftdoc.statemachine.shards.service import DEFAULT_DISTRIBUTION, MOVED, distribution_of
from raftdoc.statemachine.transactions.checks import CheckKind
from raftdoc.statemachine.transactions.locks import lock_of

_ID_KEY_OF: Final = itemgetter(1)


def apply_routed(target: DatabaseSlice, command: Command) -> Outcome:
    staged, service, outer = target.staged, target.service, target.routes
    for route in map(Route._make, command.routes):
        collection = target.peek_collection(route.collection)
        if service is None or collection is None or not is_route_current(route, service, collection):
            raise build_moved_error(target, collection)
        for id_key, permit in route.bindings.items():
            if permit is None:
                # The proposer found that the id is not bound to any shard. Check here that this is still true. The
                # later checks see only the ids that the inner command names, and a command that just records a "no
                # match" result names no id.
                bound = read_binding(staged, staged.keys, collection.id, id_key)
                is_outdated = bound is not None and (bool(bound.formers) or not service.serves_place(bound.place))
            else:
                # Safety: reject a request that was routed before this shard last revoked bindings. The document may
                # have moved away and back since, and another attempt of the request may have run in the other shard.
                is_outdated = type(permit) is not int and _predates_floor(target, Permit(*permit))
            if is_outdated:
                raise build_moved_error(target, collection)
    inner = decode(command.inner)._replace(level=command.level)
    target.routes = merge_routes(outer, command.routes)
    try:
        return target.handlers[inner.op](target, inner)
    finally:
        target.routes = outer


def _predates_floor(target: DatabaseSlice, permit: Permit) -> bool:
    return bool(permit.seen) and permit.seen < read_floors(target.staged).get(permit.home, 0)


def check_bindings(target: DatabaseSlice, command: Command, collections: Many[Collection]) -> None:
    """Check that this shard may run a command on the ids that it names in these keyed collections.

    Raises:
        RetryableConflict: another shard has to run it, or it lacks bindings.
    """
    staged, is_transaction = target.staged, command.op in TRANSACTION_OPS
    writes = list_named_steps(command) if is_transaction else ()
    for collection in collections:
        name, shard_key = collection.name, collection.shard_key
        assert shard_key is not None, name
        steps = [step for each, step in writes if each == name] if is_transaction else list_steps(command)
        route = target.routes.get(name)
        if route is not None and route.place is not None and not any(map(creates_document, steps)):
            # All documents with the filter's value are here, so an id that this shard lacks is absent.
            continue
        checked = _list_checked_ids(command, name) if is_transaction else []
        if route is not None and _has_all_permits(target, route, [*checked, *map(_ID_KEY_OF, steps)]):
            continue
        byte_count = sum([len(field) for step in steps for field in step if type(field) is bytes])
        staged.charge_effort(DOCUMENT_EFFORT * (len(steps) + len(checked)) + byte_count // PARSED_BYTES_PER_US)
        uses = list_id_uses(shard_key, steps, checked)
        if target.is_draft:
            _check_draft(target, collection, uses)
            continue
        require_route(target, collection)
        route = target.routes[name]
        if staged.progress.feature_level >= Feature.FREE_IDS:
            lacking = _list_lacking_permits(target, collection, route, uses, steps)
            lacking = lacking and _bind_own_ids(target, collection, route, lacking)
        else:
            lacking = _list_lacking_bindings(target, collection, route, uses, steps)
        if lacking:
            raise RetryableConflict(Outcome(UNBOUND, data=(name, shard_key, lacking), time_ms=staged.time_ms))


def _list_checked_ids(command: Command, name: str) -> list[bytes]:
    return [key for at, kind, key, *_ in command.checks if kind != CheckKind.SINCE and command.collections[at] == name]


def _has_all_permits(target: DatabaseSlice, route: Route, id_keys: Sequence[bytes]) -> bool:
    """Return whether the route proves that every id is bound to this shard, so that no further check is needed."""
    service, staged = target.service, target.staged
    if not route.bindings or service is None or staged.progress.feature_level < Feature.FREE_IDS:
        return False
    staged.charge_effort(len(id_keys))
    floors = read_floors(staged)
    for id_key in id_keys:
        permit = parse_permit(route.bindings.get(id_key))
        if permit is None or not service.serves_place(permit.place) or is_void(permit, floors):
            return False
    return True


def _bind_own_ids(
    target: DatabaseSlice, collection: Collection, route: Route, lacking: dict[bytes, int | None]
) -> dict[bytes, int | None]:
    """Bind the unbound ids that hash to this shard, which saves the proposer a separate BIND command.

    Return the part of `lacking` for which the proposer must still send BIND.
    """
    staged, service = target.staged, target.service
    assert service is not None, collection.name
    if target.strays is not None:
        # Safety: bind nothing while a command is prepared for a two-phase commit. Preparing rolls back the command's
        # changes and later commits only its documents, so the binding would be lost.
        return lacking
    rest, ballot = {}, 0
    for id_key, place in lacking.items():
        if (
            place is None
            or route.bindings.get(id_key) is not None
            or not service.serves_document(id_key, DEFAULT_DISTRIBUTION)
            or read_binding(staged, staged.keys, collection.id, id_key) is not None
            or (staged.progress.prepared_count and lock_of(staged, (collection.name, id_key)) is not None)
        ):
            rest[id_key] = place
        else:
            ballot = ballot or staged.allocate_revisions()
            store_binding(staged, collection, id_key, Binding(place, ballot), is_new=True)
    return rest


def require_route(target: DatabaseSlice, collection: Collection) -> None:
    """Reject a command whose proposer does not know that a shard key places the collection.

    Safety: a proposer that knows would look for the request's record in other groups.
    """
    if collection.name not in target.routes and distribution_of(collection.options).shard_key is not None:
        raise build_moved_error(target, collection)


def _list_lacking_permits(
    target: DatabaseSlice, collection: Collection, route: Route, uses: dict[bytes, IdUse], steps: Sequence[WriteStep]
) -> dict[bytes, int | None]:
    """Return the ids for which the proposer must send BIND before this shard can run the steps.

    Each id maps to the shard key hash to pass to BIND, which selects the shard for the id. The value is None if BIND
    should not create a binding for an id that has none.
    """
    staged, service, lacking = target.staged, target.service, dict[bytes, int | None]()
    assert service is not None, collection.name
    floors, created = None, {step[1] for step in steps if creates_document(step)}
    for id_key, use in uses.items():
        permit, creates = parse_permit(route.bindings.get(id_key)), id_key in created
        is_elsewhere = permit is not None and not service.serves_place(permit.place)
        if staged.get(collection.prefix + id_key) is not None:
            if is_elsewhere and creates and not use.is_insert_only:
                raise build_moved_error(target, collection)
            continue
        if (use.is_insert_only and use.place is None) or (route.place is not None and not creates):
            # The id needs no binding: either the insert will fail for its invalid shard key value, or the filter can
            # match only documents of this shard.
            continue
        stored = None if permit else read_binding(staged, staged.keys, collection.id, id_key)
        if stored is not None and stored.target is None and service.serves_place(stored.place):
            permit = Permit(stored.place, stored.ballot, staged.keys.group)
        if permit is not None and not is_elsewhere:
            floors = read_floors(staged) if floors is None else floors
            if is_void(permit, floors):
                lacking[id_key] = permit.place if creates else None
        elif creates and not (permit and permit.home):
            is_own = use.place is not None and service.serves_place(use.place)
            lacking[id_key] = use.place if is_own else service.first_place
        elif creates and (use.is_insert_only or route.place is not None):
            # The proposer has found this id in another shard. `check_shard_key` will reject the write as a duplicate.
            continue
        elif creates or not is_surely_absent(service, id_key, stored, route):
            if id_key in route.bindings or stored is not None:
                raise build_moved_error(target, collection)
            lacking[id_key] = None
    return lacking


def _list_lacking_bindings(
    target: DatabaseSlice, collection: Collection, route: Route, uses: dict[bytes, IdUse], steps: Sequence[WriteStep]
) -> dict[bytes, int | None]:
    """Return the ids for which the proposer must send BIND first. Only clusters before version 7 use this."""
    for step in steps if route.place is not None else ():
        # The base of a replacement has only the id, so take the value from the filter.
        if uses[step[1]].place is None and creates_document(step):
            uses[step[1]] = IdUse(route.place)
    lacking: dict[bytes, int | None] = {}
    for id_key, use in uses.items():
        # An existing document needs no binding check, unless several steps may delete it and create it again.
        if (use.place is not None and len(steps) > 1) or target.staged.get(collection.prefix + id_key) is None:
            lacking |= _find_lacking_binding(target, collection, route, id_key, use)
    return lacking


def _find_lacking_binding(
    target: DatabaseSlice, collection: Collection, route: Route, id_key: bytes, use: IdUse
) -> dict[bytes, int | None]:
    """Return what the proposer has to BIND for an id, or nothing if this shard can run its steps."""
    service = target.service
    assert service is not None, collection.name
    stored = read_binding(target.staged, target.staged.keys, collection.id, id_key)
    is_bound = stored is not None or route.bindings.get(id_key) is not None
    if not is_bound and use.place is not None and route.place in (None, use.place):
        if service.serves_place(use.place):
            return {id_key: use.place}
    elif use.is_insert_only or is_surely_absent(service, id_key, stored, route):
        return {}
    elif not is_bound and id_key not in route.bindings:
        return {id_key: None}
    raise build_moved_error(target, collection)


def _check_draft(target: DatabaseSlice, collection: Collection, uses: dict[bytes, IdUse]) -> None:
    """Check the ids of pending writes, which have no routes.

    A node that does not know of the key sends each write to its id's home, so only a home has to check.
    """
    staged, service = target.staged, target.service
    assert service is not None, collection.name
    for id_key, use in uses.items():
        if service.serves_document(id_key, DEFAULT_DISTRIBUTION):
            bound = read_binding(staged, staged.keys, collection.id, id_key)
            place = use.place if bound is None else bound.place
            if place is not None and not service.serves_place(place):
                raise build_moved_error(target, collection)


def build_moved_error(target: DatabaseSlice, collection: Collection | None) -> RetryableConflict:
    distribution = DEFAULT_DISTRIBUTION if collection is None else distribution_of(collection.options)
    return RetryableConflict(Outcome(MOVED, data=distribution.encode(), time_ms=target.staged.time_ms))
