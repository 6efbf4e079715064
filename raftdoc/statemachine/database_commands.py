"""The effect of the commands about collections, and about the life of a database."""

from __future__ import annotations

from functools import partial
from typing import Final

import orjson

from raftdoc.document.shard_hash import HashRange
from raftdoc.errors import InvalidRequest
from raftdoc.query.validation.rules import merged_options
from raftdoc.statemachine.changes.handlers import set_changes
from raftdoc.statemachine.changes.log import SET_COLLECTION
from raftdoc.statemachine.commands import ANEW_MAX, Op, encode_options
from raftdoc.statemachine.database_slice import ANEW_NAME, CLOSED_NAME, REVISIONS_NAME, DatabaseSlice
from raftdoc.statemachine.dispatch import Command, Handler
from raftdoc.statemachine.documents.guards import read_guards
from raftdoc.statemachine.documents.handlers import DOCUMENT_HANDLERS
from raftdoc.statemachine.documents.shared_puts import put_many
from raftdoc.statemachine.documents.update_steps import stored_reason
from raftdoc.statemachine.documents.updates import UPDATE_HANDLERS
from raftdoc.statemachine.fencing.fences import do_fenced, set_fence
from raftdoc.statemachine.fencing.output_leases import raise_epoch, renew_lease, take_lease
from raftdoc.statemachine.indexes.handlers import INDEX_HANDLERS, expire
from raftdoc.statemachine.outcome import OK, Outcome
from raftdoc.statemachine.refusal import Refused
from raftdoc.statemachine.shards.handlers import (
    align,
    begin_alignment,
    handlers_of_shard,
    handlers_on_primary,
    refuse_moved,
)
from raftdoc.statemachine.shards.service import Service
from raftdoc.statemachine.transactions.decide import decide, resolve
from raftdoc.statemachine.transactions.handlers import transact
from raftdoc.statemachine.transactions.locks import beside_locks, change_beside_locks, is_held
from raftdoc.statemachine.transactions.prepare import finish, prepare


def create_collection(target: DatabaseSlice, command: Command) -> Outcome:
    _, _, _, name, options = command
    time_ms = target.staged.time_ms
    collection = target.collection(name)
    if collection is not None:
        code = OK if collection.options == options else "conflict"
        return Outcome(code, data=collection.id, time_ms=time_ms)
    collection = target.create_collection(name, options)
    if collection is None:
        return Outcome("limit_reached", time_ms=time_ms)
    return Outcome(OK, created=True, data=collection.id, time_ms=time_ms)


def set_collection(target: DatabaseSlice, command: Command) -> Outcome:
    _, _, _, name, changes = command
    time_ms = target.staged.time_ms
    collection = target.collection(name)
    if collection is None:
        return Outcome("collection_not_found", time_ms=time_ms)
    try:
        options = merged_options(orjson.loads(collection.options), orjson.loads(changes))
    except InvalidRequest as error:
        return Outcome(error.code, data=stored_reason(error, target.staged.progress.feature_level), time_ms=time_ms)
    encoded = encode_options(options)
    if encoded != collection.options:
        collection.set_options(encoded)
        if target.writer is not None:
            target.writer.add_schema(target.staged, SET_COLLECTION, collection, encoded)
    return Outcome(OK, data=collection.id, time_ms=time_ms)


def drop_collection(target: DatabaseSlice, command: Command) -> Outcome:
    _, _, _, name = command
    collection = target.collection(name)
    if collection is None:
        return Outcome("collection_not_found", time_ms=target.staged.time_ms)
    target.drop_collection(collection)
    return Outcome(OK, time_ms=target.staged.time_ms)


def rename_collection(target: DatabaseSlice, command: Command) -> Outcome:
    _, _, _, name, to, drops_target = command
    time_ms = target.staged.time_ms
    collection, other = target.collection(name), target.collection(to)
    if collection is None:
        return Outcome("collection_not_found", time_ms=time_ms)
    if other is not None:
        if other is collection or not drops_target:
            detail = f"there is a collection {to}: drop it, or have it dropped by this request"
            return Outcome("conflict", data={"detail": detail}, time_ms=time_ms)
        target.drop_collection(other)
    target.rename_collection(collection, to)
    return Outcome(OK, data=collection.id, time_ms=time_ms)


def sweep(target: DatabaseSlice, command: Command) -> Outcome:
    _, _, _, keys_max = command
    target.sweep(keys_max)
    return Outcome(OK, data=bool(target.dropped), time_ms=target.staged.time_ms)


def begin_restore(target: DatabaseSlice, command: Command) -> Outcome:
    _, _, _, above = command
    staged = target.staged
    if target.collections():
        return Outcome("conflict", time_ms=staged.time_ms)
    # The number that the time has given is nearly always above that already. With the sum of both, a database that is
    # restored again and again would use up all revisions.
    staged.revisions_above = max(staged.revisions_above, above - staged.revisions_begin)
    staged.put_meta(staged.keys.meta(REVISIONS_NAME), b"%d" % staged.revisions_above)
    staged.progress.request_horizon_ms = staged.time_ms
    return Outcome(OK, time_ms=staged.time_ms)


def begin_epoch(target: DatabaseSlice, command: Command) -> Outcome:
    _, _, _, lost_max = command
    staged = target.staged
    staged.revisions_above += lost_max
    staged.put_meta(staged.keys.meta(REVISIONS_NAME), b"%d" % staged.revisions_above)
    if lost_max == ANEW_MAX:
        staged.put_meta(staged.keys.meta(ANEW_NAME), b"1")
    begin_alignment(target, lost_max)
    return Outcome(OK, time_ms=staged.time_ms)


def serve(target: DatabaseSlice, command: Command) -> Outcome:
    """Have a new group serve a part, or be the home of a database with parts."""
    _, _, _, first, last = command
    span = None if first is None else HashRange(first, last + 1)
    known, time_ms = target.service, target.staged.time_ms
    if known is not None:
        return Outcome(OK if known.span == span else "conflict", time_ms=time_ms)
    if target.collections():
        return Outcome("conflict", time_ms=time_ms)
    target.set_service(Service(span))
    target.handlers = handlers_of(target.service, closed=None)
    return Outcome(OK, time_ms=time_ms)


def close_database(target: DatabaseSlice, command: Command) -> Outcome:
    _, _, _, name = command
    staged = target.staged
    target.closed = name
    target.handlers = CLOSED_HANDLERS
    staged.put_meta(staged.keys.meta(CLOSED_NAME), name.encode())
    return Outcome(OK, time_ms=staged.time_ms)


def _already_closed(target: DatabaseSlice, command: Command) -> Outcome:
    return Outcome(OK, time_ms=target.staged.time_ms)


def _refuse(target: DatabaseSlice, command: Command) -> Outcome:
    return Outcome("database_not_found", time_ms=target.staged.time_ms)


def do_guarded(target: DatabaseSlice, command: Command) -> Outcome:
    """Do the inner command for a user who may not write every document."""
    _, level, _, guards, (op, _, _, *fields) = command
    missing = [name for name, _ in guards if target.collection(name) is None]
    savepoint = target.savepoint() if missing else None
    try:
        target.guards = read_guards(target.staged, guards)
        outcome = target.handlers[op](target, (op, level, None, *fields))
    except Refused as refusal:
        outcome = refusal.outcome
    finally:
        target.guards = None
    # The handlers create a missing collection before a document is judged. If no document was written, only that is
    # taken back: the change log stays on for the next attempt if a check has asked for it.
    if (
        savepoint is not None
        and target.staged.ordinal == savepoint.ordinal
        and any(target.collection(name) is not None for name in missing)
    ):
        target.roll_back(savepoint)
    return outcome


def _locking(handler: Handler[DatabaseSlice]) -> Handler[DatabaseSlice]:
    """Return the handler of a command after which there may be locks, or none any more."""

    def handle(target: DatabaseSlice, command: Command) -> Outcome:
        try:
            return handler(target, command)
        finally:
            has_locks = target.staged.progress.prepared_count > 0
            target.handlers = handlers_of(target.service, closed=None, has_locks=has_locks)

    return handle


OPEN_HANDLERS: Final[dict[int, Handler[DatabaseSlice]]] = {
    **DOCUMENT_HANDLERS,
    **UPDATE_HANDLERS,
    **INDEX_HANDLERS,
    Op.PUT_MANY: put_many,
    Op.TRANSACTION: transact,
    Op.GUARDED: do_guarded,
    Op.PREPARE: _locking(prepare),
    Op.DECIDE: decide,
    Op.FINISH: _locking(finish),
    Op.RESOLVE: resolve,
    Op.CREATE_COLLECTION: create_collection,
    Op.DROP_COLLECTION: drop_collection,
    Op.SET_COLLECTION: set_collection,
    Op.RENAME_COLLECTION: rename_collection,
    Op.SWEEP: sweep,
    Op.SET_CHANGES: set_changes,
    Op.BEGIN_RESTORE: begin_restore,
    Op.BEGIN_EPOCH: begin_epoch,
    Op.SET_FENCE: set_fence,
    Op.FENCED: do_fenced,
    Op.TAKE_LEASE: take_lease,
    Op.RENEW_LEASE: renew_lease,
    Op.RAISE_EPOCH: raise_epoch,
    Op.SERVE: serve,
    Op.ALIGN: refuse_moved,
    Op.SETTLE: refuse_moved,
    Op.CLAIM: refuse_moved,
    Op.CLOSE_DATABASE: close_database,
}

LOCKED_HANDLERS: Final[dict[int, Handler[DatabaseSlice]]] = {
    **OPEN_HANDLERS,
    **{op: beside_locks(handler) for op, handler in {**DOCUMENT_HANDLERS, **UPDATE_HANDLERS}.items()},
    Op.TRANSACTION: beside_locks(transact),
    Op.EXPIRE: partial(expire, is_held=is_held),
    Op.DROP_COLLECTION: change_beside_locks(drop_collection),
    Op.SET_COLLECTION: change_beside_locks(set_collection),
    Op.RENAME_COLLECTION: change_beside_locks(rename_collection),
}
"""The handlers while a transaction over several groups has locks here."""

PRIMARY_HANDLERS: Final = handlers_on_primary(OPEN_HANDLERS)
SHARD_HANDLERS: Final = handlers_of_shard(OPEN_HANDLERS)
LOCKED_SHARD_HANDLERS: Final = handlers_of_shard(LOCKED_HANDLERS) | {Op.ALIGN: change_beside_locks(align)}

CLOSED_HANDLERS: Final[dict[int, Handler[DatabaseSlice]]] = {
    **dict.fromkeys(OPEN_HANDLERS, _refuse),
    Op.CLOSE_DATABASE: _already_closed,
}


def handlers_of(
    service: Service | None, *, closed: str | None, has_locks: bool = False
) -> dict[int, Handler[DatabaseSlice]]:
    """Return the handlers of a group, by what it serves, whether its database is closed, and whether transactions have
    locked something in it."""
    if closed is not None:
        return CLOSED_HANDLERS
    if service is None:
        return LOCKED_HANDLERS if has_locks else OPEN_HANDLERS
    if service.span is None:
        return PRIMARY_HANDLERS
    return LOCKED_SHARD_HANDLERS if has_locks else SHARD_HANDLERS
