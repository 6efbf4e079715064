"""Handlers for CREATE_INDEXES, which creates several indexes atomically, and SET_INDEX, which changes one.

The new indexes of one CREATE_INDEXES form a *cohort*. They become ready at the same entry (`handlers`), and if one
fails or is dropped before that, they all fail (`DatabaseSlice.fail_index`). Apply enforces this, so it holds even if
the proposer crashes.
"""

from __future__ import annotations

from collections.abc import Sequence

import orjson

from raftdoc.document.json_writer import encode_json
from raftdoc.errors import InvalidRequest
from raftdoc.levels import Feature
from raftdoc.query.indexes.definition import ID_INDEX_NAME, INTERNAL_INDEX_NAMES, NO_REBUILD_OPTIONS, IndexDefinition
from raftdoc.query.indexes.kinds import apply_definition_changes, parse_index_definition
from raftdoc.statemachine.changes.log import CREATE_INDEX, DROP_INDEX
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.commands.ops import Command
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.documents.update_steps import deterministic_reason
from raftdoc.statemachine.documents.validation import build_view_write_error
from raftdoc.statemachine.indexes.conflicts import describe_conflict
from raftdoc.statemachine.indexes.handlers import add_id_index, add_index, exceeds_index_limit, remove_index, request_id
from raftdoc.statemachine.indexes.records import CollectionIndex
from raftdoc.statemachine.outcome import OK, Outcome


def create_indexes(target: DatabaseSlice, command: Command) -> Outcome:
    staged, collection = target.staged, target.collection(command.collection)
    if collection is not None and collection.is_view:
        raise build_view_write_error(staged, command.collection)
    stored = [] if collection is None else collection.indexes
    wanted = [parse_index_definition(orjson.loads(each)) for each in command.specifications]
    # Only the proposer knows that an index of the primary shard has failed in another shard.
    alive = [each for each in stored if (each.definition.name, each.created_ms) not in command.failed]
    known = [each.definition for each in alive if each.definition.state != "failed"]
    new: list[IndexDefinition] = []
    for definition in wanted:
        if detail := describe_conflict(command, definition, [*known, *new]):
            return Outcome("conflict", data={"detail": detail}, time_ms=staged.time_ms)
        if all(each.name != definition.name for each in [*known, *new]):
            new.append(definition)
    in_the_way = [
        index
        for index in stored
        if any(index.definition.name == each.name or index.definition.is_same_index(each) for each in new)
    ]
    if exceeds_index_limit([each.definition for each in stored if each not in in_the_way] + new):
        return Outcome("limit_reached", time_ms=staged.time_ms)
    collection = collection or target.create_collection(command.collection)
    if collection is None:
        return Outcome("limit_reached", time_ms=staged.time_ms)
    for index in in_the_way:
        remove_index(target, collection, index)
    request = f"{request_id(staged)}-{collection.next_index_id}"
    for definition in new:
        add_index(target, collection, definition, request if len(new) > 1 else "")
        log_index(target, collection, definition)
    data = {"last_request": request, "names": tuple([each.name for each in new])}
    return Outcome(OK, created=bool(new), data=data, time_ms=staged.time_ms)


def set_index(target: DatabaseSlice, command: Command) -> Outcome:
    index_name = command.index_name
    time_ms, collection = target.staged.time_ms, target.collection(command.collection)
    if collection is None:
        return Outcome("collection_not_found", time_ms=time_ms)
    index = None if index_name in INTERNAL_INDEX_NAMES else collection.find_index(index_name)
    if index is None or index.definition.state == "failed":
        return Outcome("index_not_found", time_ms=time_ms)
    before, changes = index.definition, orjson.loads(command.changes)
    try:
        wanted = apply_definition_changes(before, changes)
    except InvalidRequest as error:
        return Outcome(error.code, data=deterministic_reason(error, command.level), time_ms=time_ms)
    if wanted.is_atlas_search != before.is_atlas_search or not (
        before.is_atlas_search or changes.keys() <= {*NO_REBUILD_OPTIONS}
    ):
        detail = f"the fields of {index_name} can only be changed if it is a search index, and stays one"
        return Outcome("conflict", data={"detail": detail}, time_ms=time_ms)
    successor = index if wanted.unique == before.unique else _find_equivalent_index(wanted, collection.indexes)
    if successor is None:
        detail = f"to make {index_name} unique, first build a unique index with the same fields and options"
        return Outcome("conflict", data={"detail": detail}, time_ms=time_ms)
    others = [each.definition for each in collection.indexes if each is not index and each is not successor]
    others = [each for each in others if each.state != "failed"]
    is_redefined = not wanted.is_same_index(before)
    if is_redefined and (detail := describe_conflict(command, wanted, others)):
        return Outcome("conflict", data={"detail": detail}, time_ms=time_ms)
    if is_redefined and before.is_atlas_search:
        _replace_search_index(target, collection, index, wanted)
        return Outcome(OK, data=encode_json(before.to_specification()), time_ms=time_ms)
    if successor is not index:
        remove_index(target, collection, index)
        if target.writer is not None:
            dropped = encode_json({"name": successor.definition.name})
            target.writer.add_schema_change(target.staged, DROP_INDEX, collection, dropped)
    redefine_index(target, collection, successor, wanted)
    if command.level >= Feature.DEFINITION_FEEDS:
        log_index(target, collection, wanted)
    return Outcome(OK, data=encode_json(before.to_specification()), time_ms=time_ms)


def _replace_search_index(
    target: DatabaseSlice, collection: Collection, index: CollectionIndex, wanted: IndexDefinition
) -> None:
    """Replace a search index with a new one. The new index has a new id, so every node rebuilds it."""
    remove_index(target, collection, index)
    add_index(target, collection, wanted)
    if target.writer is not None:
        target.writer.add_schema_change(target.staged, DROP_INDEX, collection, encode_json({"name": wanted.name}))
    log_index(target, collection, wanted)


def log_index(target: DatabaseSlice, collection: Collection, index: IndexDefinition) -> None:
    """Record a new or changed index in the change log, if that is enabled."""
    if target.writer is not None:
        target.writer.add_schema_change(target.staged, CREATE_INDEX, collection, encode_json(index.to_specification()))


def rebuild_index(target: DatabaseSlice, command: Command) -> Outcome:
    tables = command.tables
    time_ms, collection = target.staged.time_ms, target.collection(command.collection)
    if collection is None:
        return Outcome("collection_not_found", time_ms=time_ms)
    if command.index_name == ID_INDEX_NAME and command.level >= Feature.COLLATED_IDS:
        add_id_index(target, collection, tables)
    index = collection.find_index(command.index_name)
    if index is None:
        return Outcome("index_not_found", time_ms=time_ms)
    before = index.definition
    # Safety: a suspended index counts as ready, so its build must already have accepted all documents.
    if before.collation is None or (tables is None and before.state != "ready"):
        detail = f"only a ready index with a collation can be suspended, and {command.index_name} is not one"
        return Outcome("conflict", data={"detail": detail}, time_ms=time_ms)
    if before.tables != tables or before.state == "failed":
        remove_index(target, collection, index)
        add_index(target, collection, before._replace(tables=tables, multikey_paths=(False,) * len(before.fields)))
        collection.indexes[-1].was_in_force = before.state == "ready" or index.is_suspended_or_rebuilding
    return Outcome(OK, data=encode_json(before.to_specification()), time_ms=time_ms)


def _find_equivalent_index(wanted: IndexDefinition, indexes: Sequence[CollectionIndex]) -> CollectionIndex | None:
    """Return a ready index with the same entries as `wanted`, or None.

    A separate index is needed because a unique index stores its entries in a different form.
    """
    ready = [each for each in indexes if each.definition.state == "ready" and each.definition.tables == wanted.tables]
    return next((each for each in ready if each.definition.has_same_entries(wanted)), None)


def redefine_index(
    target: DatabaseSlice, collection: Collection, index: CollectionIndex, wanted: IndexDefinition
) -> None:
    """Replace an index's definition with one that has the same entries."""
    old = index.definition
    if old.expire_after_s != wanted.expire_after_s:
        # Safety: reset the creation time, because a restore assumes that the expiry time has been unchanged since then.
        index.created_ms = target.staged.time_ms
    index.definition = wanted._replace(
        id=old.id, state=old.state, multikey_paths=old.multikey_paths, positional=old.positional
    )
    index.maker = index.definition.create_key_maker()
    collection.is_described_anew = True
