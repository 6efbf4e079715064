"""Applies BIND and ROUTED, and checks that a command has reached the shard of its ids. See `bindings` for the rules."""

from __future__ import annotations

from collections.abc import Collection as Many

from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.commands.bindings import Route
from raftdoc.statemachine.commands.inspection import list_named_steps
from raftdoc.statemachine.commands.ops import TRANSACTION_OPS, Command, decode
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.documents.update_steps import creates_document
from raftdoc.statemachine.effort import DOCUMENT_EFFORT, INDEX_ENTRY_EFFORT, PARSED_BYTES_PER_US
from raftdoc.statemachine.outcome import OK, Outcome
from raftdoc.statemachine.refusal import LOCKED, RetryableConflict
from raftdoc.statemachine.shards.bindings import (
    UNBOUND,
    IdUse,
    is_route_current,
    is_surely_absent,
    list_id_uses,
    merge_routes,
    read_binding,
    store_binding,
)
from raftdoc.statemachine.shards.service import DEFAULT_DISTRIBUTION, MOVED, distribution_of
from raftdoc.statemachine.transactions.checks import CheckKind
from raftdoc.statemachine.transactions.locks import lock_of


def bind(target: DatabaseSlice, command: Command) -> Outcome:
    staged, service, collection = target.staged, target.service, target.collection(command.collection)
    if (
        service is None
        or collection is None
        or not is_route_current(Route(collection.name, command.shard_key, {}), service, collection)
        or not all(service.serves_document(id_key, DEFAULT_DISTRIBUTION) for id_key in command.places)
    ):
        raise _build_moved_error(target, collection)
    staged.charge_effort(INDEX_ENTRY_EFFORT * len(command.places))
    bound = {id_key: read_binding(staged, staged.keys, collection.id, id_key) for id_key in command.places}
    new = {id_key: place for id_key, place in command.places.items() if place is not None and bound[id_key] is None}
    # Safety: a prepared transaction may rely on the absence of an unbound id, and has locked it only here.
    if staged.progress.prepared_count and any(lock_of(staged, (collection.name, id_key)) for id_key in new):
        raise RetryableConflict(Outcome(LOCKED, time_ms=staged.time_ms))
    for id_key, place in new.items():
        store_binding(staged, collection, id_key, place)
    return Outcome(OK, data=(collection.id, tuple((bound | new).values())), time_ms=staged.time_ms)


def apply_routed(target: DatabaseSlice, command: Command) -> Outcome:
    staged, service, outer = target.staged, target.service, target.routes
    for route in map(Route._make, command.routes):
        collection = target.peek_collection(route.collection)
        if service is None or collection is None or not is_route_current(route, service, collection):
            raise _build_moved_error(target, collection)
        # The command may record that nothing matched without naming the id, so check here that it is still unbound.
        for id_key, place in route.bindings.items():
            bound = read_binding(staged, staged.keys, collection.id, id_key) if place is None else None
            if bound is not None and not service.serves_place(bound):
                raise _build_moved_error(target, collection)
    inner = decode(command.inner)._replace(level=command.level)
    target.routes = merge_routes(outer, command.routes)
    try:
        return target.handlers[inner.op](target, inner)
    finally:
        target.routes = outer


def check_bindings(target: DatabaseSlice, command: Command, collections: Many[Collection]) -> None:
    """Check that this shard may run a command on the ids that it names in these keyed collections.

    Raises:
        RetryableConflict: another shard has to run it, or it lacks bindings.
    """
    staged, writes = target.staged, list_named_steps(command)
    checks = command.checks if command.op in TRANSACTION_OPS else ()
    for collection in collections:
        name, shard_key = collection.name, collection.shard_key
        assert shard_key is not None, name
        steps = [step for each, step in writes if each == name]
        route = target.routes.get(name)
        if route is not None and route.place is not None and not any(map(creates_document, steps)):
            # All documents with the filter's value are here, so an id that this shard lacks is absent.
            continue
        checked = [key for at, kind, key, *_ in checks if kind != CheckKind.SINCE and command.collections[at] == name]
        byte_count = sum([len(field) for step in steps for field in step if type(field) is bytes])
        staged.charge_effort(DOCUMENT_EFFORT * (len(steps) + len(checked)) + byte_count // PARSED_BYTES_PER_US)
        uses = list_id_uses(shard_key, steps, checked)
        if target.is_draft:
            _check_draft(target, collection, uses)
            continue
        require_route(target, collection)
        route = target.routes[name]
        for step in steps if route.place is not None else ():
            # The base of a replacement has only the id, so take the value from the filter.
            if uses[step[1]].place is None and creates_document(step):
                uses[step[1]] = IdUse(route.place)
        lacking: dict[bytes, int | None] = {}
        for id_key, use in uses.items():
            # A command with several steps may delete a document and create it again.
            is_stored = (use.place is None or len(steps) == 1) and staged.get(collection.prefix + id_key) is not None
            if not is_stored:
                lacking |= _find_lacking_binding(target, collection, route, id_key, use)
        if lacking:
            raise RetryableConflict(Outcome(UNBOUND, data=(name, shard_key, lacking), time_ms=staged.time_ms))


def require_route(target: DatabaseSlice, collection: Collection) -> None:
    """Reject a command whose proposer does not know that a shard key places the collection.

    Safety: a proposer that knows would look for the request's record in other groups.
    """
    if collection.name not in target.routes and distribution_of(collection.options).shard_key is not None:
        raise _build_moved_error(target, collection)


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
    raise _build_moved_error(target, collection)


def _check_draft(target: DatabaseSlice, collection: Collection, uses: dict[bytes, IdUse]) -> None:
    """Check the ids of pending writes, which have no routes.

    A node that does not know of the key sends each write to its id's home, so only a home has to check.
    """
    staged, service = target.staged, target.service
    assert service is not None, collection.name
    for id_key, use in uses.items():
        if service.serves_document(id_key, DEFAULT_DISTRIBUTION):
            bound = read_binding(staged, staged.keys, collection.id, id_key)
            place = use.place if bound is None else bound
            if place is not None and not service.serves_place(place):
                raise _build_moved_error(target, collection)


def _build_moved_error(target: DatabaseSlice, collection: Collection | None) -> RetryableConflict:
    distribution = DEFAULT_DISTRIBUTION if collection is None else distribution_of(collection.options)
    return RetryableConflict(Outcome(MOVED, data=distribution.encode(), time_ms=target.staged.time_ms))
