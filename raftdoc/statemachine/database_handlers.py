"""Applies the commands that create, change and drop collections, and those that begin a restore or an epoch."""

from __future__ import annotations

import orjson

from raftdoc.errors import InvalidRequest
from raftdoc.query.validation.rules import merged_options
from raftdoc.statemachine.changes.log import SET_COLLECTION
from raftdoc.statemachine.commands import ANEW_MAX, encode_options
from raftdoc.statemachine.commands.ops import Command
from raftdoc.statemachine.database_slice import ANEW_NAME, REVISIONS_NAME, DatabaseSlice
from raftdoc.statemachine.documents.update_steps import stored_reason
from raftdoc.statemachine.outcome import OK, Outcome
from raftdoc.statemachine.shards.handlers import (
    begin_alignment,
)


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
    # The base that revisions got from the time is nearly always above that already. With the sum of both, a database
    # that is restored again and again would use up all revisions.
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
