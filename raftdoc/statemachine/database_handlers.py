"""Handlers for the commands that create, change and drop collections, or begin a restore or an epoch."""

from __future__ import annotations

from typing import Any

import orjson

from raftdoc.errors import InvalidRequest
from raftdoc.levels import Feature
from raftdoc.query.collections.options import (
    merge_options,
    merge_placement,
    select_placement,
    ttl_index_definition,
    without_key_state,
)
from raftdoc.query.collections.views import check_view_graph, view_from_options
from raftdoc.query.indexes.definition import EXPIRY_INDEX_NAME
from raftdoc.statemachine import pieces
from raftdoc.statemachine.changes.replacements import log_replaced_documents, rename_over
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.commands import EMPTY_RESTART_LOST_MAX
from raftdoc.statemachine.commands.collections import encode_collection_options
from raftdoc.statemachine.commands.ops import Command
from raftdoc.statemachine.database_slice import RECREATED_META_NAME, REVISION_OFFSET_META_NAME, DatabaseSlice
from raftdoc.statemachine.documents.update_steps import deterministic_reason
from raftdoc.statemachine.documents.validation import build_view_write_error
from raftdoc.statemachine.effort import DOCUMENT_EFFORT, READ_BYTES_PER_US
from raftdoc.statemachine.indexes.handlers import add_id_index, add_index, remove_index
from raftdoc.statemachine.outcome import OK, Outcome
from raftdoc.statemachine.refusal import LOCKED
from raftdoc.statemachine.resharding.retiring import sweep_retired
from raftdoc.statemachine.shards.handlers import (
    begin_realignment,
)


def create_collection(target: DatabaseSlice, command: Command) -> Outcome:
    time_ms = target.staged.time_ms
    collection = target.collection(command.collection)
    if collection is not None:
        options = collection.options
        if b'"awaits_split":' in options or b'"placed_by_split":' in options:
            options = encode_collection_options(without_key_state(orjson.loads(options)))
        code = OK if options == command.options else "conflict"
        return Outcome(code, data=collection.id, time_ms=time_ms)
    parsed = orjson.loads(command.options)
    try:
        _check_view(target, command.collection, parsed)
    except InvalidRequest as error:
        return _build_rejection(target, error)
    collection = target.create_collection(command.collection, command.options)
    if collection is None:
        return Outcome("limit_reached", time_ms=time_ms)
    _sync_ttl_index(target, collection, parsed)
    add_id_index(target, collection, command.tables)
    return Outcome(OK, created=True, data=collection.id, time_ms=time_ms)


def set_collection(target: DatabaseSlice, command: Command) -> Outcome:
    time_ms = target.staged.time_ms
    collection = target.collection(command.collection)
    if collection is None:
        return Outcome("collection_not_found", time_ms=time_ms)
    try:
        merge = merge_placement if target.staged.progress.feature_level >= Feature.FREE_IDS else merge_options
        options = merge(known := orjson.loads(collection.options), orjson.loads(command.changes))
        _check_view(target, command.collection, options)
    except InvalidRequest as error:
        return _build_rejection(target, error)
    if obstacle := _find_placement_obstacle(target, collection, known, options):
        return Outcome("conflict", data={"detail": obstacle}, time_ms=time_ms)
    target.set_options(collection, options)
    _sync_ttl_index(target, collection, options)
    return Outcome(OK, data=collection.id, time_ms=time_ms)


def _find_placement_obstacle(
    target: DatabaseSlice, collection: Collection, old: dict[str, Any], new: dict[str, Any]
) -> str:
    """Return why the options that assign documents to shards cannot change from `old` to `new` now, or ""."""
    placing, changes_whole = target.participation.placing[1:], old.get("whole") != new.get("whole")
    if changes_whole and target.service is not None:
        return (
            f"whole cannot be changed once the database has shards: copy {collection.name} with $merge, and rename it"
        )
    if (changes_whole and placing) or (collection.id in placing and select_placement(old) != select_placement(new)):
        return f"a split is placing {collection.name}: wait until it has ended, or cancel it"
    return ""


def _build_rejection(target: DatabaseSlice, error: InvalidRequest) -> Outcome:
    staged = target.staged
    return Outcome(error.code, data=deterministic_reason(error, staged.progress.feature_level), time_ms=staged.time_ms)


def _check_view(target: DatabaseSlice, name: str, options: dict[str, Any]) -> None:
    """Reject a view that would be cyclic or nested too deeply. Raises the same errors as `check_view_graph`."""
    if "view_on" in options:
        stored = [each for each in target.collections().values() if each.is_view]
        target.staged.charge_effort(sum([DOCUMENT_EFFORT + len(each.options) // READ_BYTES_PER_US for each in stored]))
        defined = {each.name: orjson.loads(each.options) for each in stored} | {name: options}
        check_view_graph(
            {name: view for name, each in defined.items() if (view := view_from_options(each)) is not None}
        )


def _sync_ttl_index(target: DatabaseSlice, collection: Collection, options: dict[str, Any]) -> None:
    """Create, replace or drop the TTL index of a time series or clustered collection to match its options."""
    wanted, known = ttl_index_definition(options), collection.find_index(EXPIRY_INDEX_NAME)
    if known is not None and (wanted is None or not known.definition.is_same_index(wanted)):
        remove_index(target, collection, known)
        known = None
    if known is None and wanted is not None:
        add_index(target, collection, wanted)


def store_request_value(target: DatabaseSlice, command: Command) -> Outcome:
    return Outcome(OK, data={"value": command.value}, time_ms=target.staged.time_ms)


def drop_collection(target: DatabaseSlice, command: Command) -> Outcome:
    collection = target.collection(command.collection)
    if collection is None:
        return Outcome("collection_not_found", time_ms=target.staged.time_ms)
    target.drop_collection(collection)
    return Outcome(OK, time_ms=target.staged.time_ms)


def rename_collection(target: DatabaseSlice, command: Command) -> Outcome:
    time_ms = target.staged.time_ms
    collection, other = target.collection(command.collection), target.collection(command.new_name)
    if collection is None:
        return Outcome("collection_not_found", time_ms=time_ms)
    if collection.is_view:
        raise build_view_write_error(target.staged, command.collection)
    if other is not None and (other is collection or not command.drops_target or other.is_view):
        detail = f"there is a collection {command.new_name}: drop it, or have it dropped by this request"
        return Outcome("conflict", data={"detail": detail}, time_ms=time_ms)
    rename_over(target, collection, command.new_name)
    return Outcome(OK, data=collection.id, time_ms=time_ms)


def sweep(target: DatabaseSlice, command: Command) -> Outcome:
    if command.erases_failures:
        target.erase_index_failures()
        return Outcome(OK, time_ms=target.staged.time_ms)
    sweep_retired(target)
    has_logged = log_replaced_documents(target, command.keys_max)
    target.sweep(command.keys_max)
    pieces.sweep(target.staged)
    return Outcome(OK, created=has_logged, data=bool(target.dropped), time_ms=target.staged.time_ms)


def store_piece(target: DatabaseSlice, command: Command) -> Outcome:
    pieces.add_piece(target.staged, command.number, command.content, command.command_bytes)
    return Outcome(OK, time_ms=target.staged.time_ms)


def reject_incomplete_assemble(target: DatabaseSlice, command: Command) -> Outcome:
    """Apply an ASSEMBLE whose pieces were removed as abandoned. The router sends the command again."""
    return Outcome(LOCKED, time_ms=target.staged.time_ms)


def begin_restore(target: DatabaseSlice, command: Command) -> Outcome:
    staged = target.staged
    if target.collections():
        return Outcome("conflict", time_ms=staged.time_ms)
    # The time-based revision base is nearly always above `command.above` already, so add only the shortfall. Adding
    # both in full would exhaust the revisions of a database that is restored repeatedly.
    staged.revisions_above = max(staged.revisions_above, command.above - staged.revisions_begin)
    staged.put_meta(staged.keys.meta_key(REVISION_OFFSET_META_NAME), b"%d" % staged.revisions_above)
    staged.progress.request_horizon_ms = staged.time_ms
    return Outcome(OK, time_ms=staged.time_ms)


def begin_epoch(target: DatabaseSlice, command: Command) -> Outcome:
    staged = target.staged
    staged.revisions_above += command.lost_max
    staged.put_meta(staged.keys.meta_key(REVISION_OFFSET_META_NAME), b"%d" % staged.revisions_above)
    if command.lost_max == EMPTY_RESTART_LOST_MAX:
        staged.put_meta(staged.keys.meta_key(RECREATED_META_NAME), b"1")
    begin_realignment(target, command.lost_max)
    return Outcome(OK, time_ms=staged.time_ms)
