"""Handlers for the commands that create, drop and build indexes, and that expire documents.

Index builds are driven by the log. CREATE_INDEX creates a record whose watermark is before the first document. Each
BUILD_INDEX names a range of ids that begins at the watermark. Every replica indexes the documents that are in the range
at that log position, and moves the watermark to the end of the range. Writes maintain the entries below the watermark,
and leave the rest to the build. The final step has no upper bound and makes the index ready, at the same entry on every
replica. All of this is replicated state, so a new leader can continue a build.

A step may also carry its entries: see `long_steps`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import orjson

from raftdoc.document import JsonValue, encode_key
from raftdoc.document.json_writer import encode_json
from raftdoc.document.tagged import date_value
from raftdoc.document.types import KEY_DATE
from raftdoc.levels import Feature
from raftdoc.limits import EXPIRE_BYTES_MAX, INDEXES_MAX
from raftdoc.query.indexes.definition import (
    ID_INDEX_NAME,
    INTERNAL_INDEX_NAMES,
    IndexDefinition,
    IndexFields,
    IndexState,
)
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.indexes.text import are_both_text_indexes
from raftdoc.statemachine.changes.log import CREATE_INDEX, DROP_INDEX
from raftdoc.statemachine.claims.keys import compute_value_keys
from raftdoc.statemachine.collection import Collection, revision_of, strip_headers
from raftdoc.statemachine.commands.authors import EXPIRY_AUTHOR
from raftdoc.statemachine.commands.ops import UNCONDITIONAL, Command
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.documents.validation import build_view_write_error
from raftdoc.statemachine.documents.writes import delete_document
from raftdoc.statemachine.growth import measure_if_limited, reject_growth
from raftdoc.statemachine.indexes.batches import try_build_batch
from raftdoc.statemachine.indexes.conflicts import describe_conflict
from raftdoc.statemachine.indexes.long_steps import StepEntries, try_store_step_entries
from raftdoc.statemachine.indexes.maintenance import (
    add_document,
    is_indexable,
    retry_skipped_documents,
    tolerates_duplicates,
)
from raftdoc.statemachine.indexes.records import BEYOND_ALL_KEYS, CollectionIndex, cohort_of, new_index, parse_entry
from raftdoc.statemachine.indexes.room import has_index_budget
from raftdoc.statemachine.outcome import OK, Outcome
from raftdoc.statemachine.refusal import LOCKED, RetryableConflict
from raftdoc.statemachine.resharding.state import SplitStage
from raftdoc.statemachine.staging import StagedWrites
from raftdoc.statemachine.transactions.locks import locks_in
from raftdoc.storage.keyspace import prefix_stop

DATE_KEY_PREFIX: Final = bytes([KEY_DATE])
DATE_KEY_PREFIX_DESCENDING: Final = bytes([KEY_DATE ^ 0xFF])


def create_index(target: DatabaseSlice, command: Command) -> Outcome:
    time_ms = target.staged.time_ms
    definition = parse_index_definition(orjson.loads(command.specification))
    collection = target.collection(command.collection) or target.create_collection(command.collection)
    if collection is None:
        return Outcome("limit_reached", time_ms=time_ms)
    if collection.is_view:
        raise build_view_write_error(target.staged, command.collection)
    known = collection.find_index(definition.name)
    existing = [] if known is None or known.definition.state == "failed" else [known.definition]
    others = [index.definition for index in collection.indexes if index is not known]
    twins = [other for other in others if other.is_same_index(definition) or are_both_text_indexes(other, definition)]
    if detail := describe_conflict(command, definition, existing or twins):
        data = {"detail": detail} if command.level >= Feature.STRICTER_INDEXES else None
        return Outcome("conflict", data=data, time_ms=time_ms)
    if existing:
        return Outcome(OK, time_ms=time_ms)
    if known is None and exceeds_index_limit([*others, definition]):
        return Outcome("limit_reached", time_ms=time_ms)
    collection.indexes = [index for index in collection.indexes if index is not known]
    add_index(target, collection, definition)
    if target.writer is not None:
        target.writer.add_schema_change(target.staged, CREATE_INDEX, collection, command.specification)
    return Outcome(OK, created=True, time_ms=time_ms)


def exceeds_index_limit(definitions: list[IndexDefinition]) -> bool:
    """Return whether these are too many for a collection. As in MongoDB, the index of the ids does not count."""
    return sum(each.name != ID_INDEX_NAME for each in definitions) > INDEXES_MAX


def request_id(staged: StagedWrites) -> str:
    """Return a unique id for the current entry. The log index alone could recur in a recreated database."""
    return f"{staged.time_ms}-{staged.index}"


def add_index(target: DatabaseSlice, collection: Collection, definition: IndexDefinition, cohort: str = "") -> None:
    """Add a new index to a collection. If there are documents, later commands build it."""
    is_built_here = not definition.is_atlas_search and not definition.is_suspended
    needs_build = is_built_here and (collection.document_count or _prepared_documents(target, collection))
    state: IndexState = "building" if needs_build else "ready"
    definition = definition._replace(id=collection.next_index_id, state=state)
    collection.next_index_id += 1
    staged = target.staged
    collection.indexes.append(new_index(staged.keys, collection.id, definition, staged.time_ms))
    collection.indexes[-1].cohort = cohort if needs_build else ""
    collection.indexes[-1].entry_bytes = 0 if staged.progress.feature_level >= Feature.QUOTAS else None
    collection.is_described_anew = True


def add_id_index(target: DatabaseSlice, collection: Collection, tables: str | None) -> None:
    """Add the index that keeps ids unique under the default collation, if it is missing and `tables` is given.

    It rejects only new duplicates, because earlier cluster versions have stored ids that are equal under the collation.
    """
    if tables is not None and collection.lacks_id_index:
        collated = {"collation": orjson.loads(collection.options)["collation"], "tables": tables}
        specification = {"name": ID_INDEX_NAME, "fields": {"_id": 1}, "prepare_unique": True, **collated}
        add_index(target, collection, parse_index_definition(specification))


def drop_index(target: DatabaseSlice, command: Command) -> Outcome:
    time_ms = target.staged.time_ms
    collection = target.collection(command.collection)
    if collection is None:
        return Outcome("collection_not_found", time_ms=time_ms)
    if collection.is_view:
        raise build_view_write_error(target.staged, command.collection)
    index = None if command.index_name in INTERNAL_INDEX_NAMES else collection.find_index(command.index_name)
    if index is None or (
        command.condition is not UNCONDITIONAL and not _matches_drop_condition(index, command.condition)
    ):
        return Outcome("index_not_found", time_ms=time_ms)
    remove_index(target, collection, index)
    if target.writer is not None:
        target.writer.add_schema_change(
            target.staged, DROP_INDEX, collection, encode_json({"name": command.index_name})
        )
    return Outcome(OK, time_ms=time_ms)


def _matches_drop_condition(index: CollectionIndex, condition: IndexFields | str | None) -> bool:
    """Return whether a conditional drop applies to an index.

    The condition is either the fields that the index must have, or the id of the request whose build failed.
    """
    if isinstance(condition, tuple):
        return index.definition.fields == condition
    # The primary shard does not know whether the shards' builds failed. But shards rebuild an index only after a new
    # request, so an unchanged request id means that it is still failed.
    return index.definition.state == "failed" or index.last_request == condition


def remove_index(target: DatabaseSlice, collection: Collection, index: CollectionIndex) -> None:
    """Remove an index immediately. Its entries are deleted later."""
    target.fail_cohort(collection, index, f"the index {index.definition.name}, created with it, was dropped")
    target.drop_index_entries(collection, index)
    target.drop_claims(collection, index)
    collection.indexes = [other for other in collection.indexes if other is not index]
    collection.is_described_anew = True


def build_index(target: DatabaseSlice, command: Command) -> Outcome:
    time_ms = target.staged.time_ms
    collection = target.collection(command.collection)
    index = _find_index(collection, command.collection_id, command.index_id)
    if collection is None or index is None:
        return Outcome(OK, time_ms=time_ms)
    # It is safe to skip a step: the leader proposes it again if it had no effect.
    is_due = (
        index.built_to == command.start
        and has_index_budget(target.staged)
        and _are_prepared_keys_claimed(target, collection, index)
    )
    if is_due and (command.stop is not None or _can_finish_build(target, collection, index)):
        _run_build_step(target, collection, index, command)
    return Outcome(OK, data=index.definition.state, time_ms=time_ms)


def _can_finish_build(target: DatabaseSlice, collection: Collection, index: CollectionIndex) -> bool:
    """Return whether the index and its cohort can index every document of the prepared transactions."""
    documents, cohort = _prepared_documents(target, collection), cohort_of(index, collection.indexes)
    return all(is_indexable(target.staged, each, document) for each in cohort for document in documents)


def _has_prepared_duplicate(target: DatabaseSlice, collection: Collection, index: CollectionIndex) -> bool:
    """Return whether a prepared document shares a key with another prepared or already indexed document."""
    staged = target.staged
    written = {id_key: lock.document for id_key, lock in locks_in(staged, collection.name) if lock.revision}
    keys = [index.prefix + key for document in written.values() for key in compute_value_keys(index.maker, document)]
    entries = [(key, value) for key, value in zip(keys, staged.get_many(keys), strict=True) if value is not None]
    return len(set(keys)) < len(keys) or any(parse_entry(index, *entry).id_key not in written for entry in entries)


def _are_prepared_keys_claimed(target: DatabaseSlice, collection: Collection, index: CollectionIndex) -> bool:
    """Return whether all prepared writes have claimed their keys. Writes older than the index have not."""
    claims = index.claims
    return claims is None or not any(
        0 < lock.revision < claims.since for _, lock in locks_in(target.staged, collection.name)
    )


def _prepared_documents(target: DatabaseSlice, collection: Collection) -> list[bytes]:
    """Return the documents that prepared transactions will store on commit. No index may reject them."""
    return [lock.document for _, lock in locks_in(target.staged, collection.name) if lock.document is not None]


def _run_build_step(target: DatabaseSlice, collection: Collection, index: CollectionIndex, command: Command) -> None:
    # Predict the effort from the previous step, so that a long step moves to a thread before any work is wasted. The
    # factor keeps a build from using the event loop's whole budget in every step.
    target.staged.check_effort_budget(2 * index.step_effort if command.entries is None else 0)
    effort_before = target.staged.effort
    collection.is_described_anew = True
    size = None if _is_exempt_from_quota(target, index) else measure_if_limited(target)
    failure = _add_step_documents(target, collection, index, command)
    index.step_effort = target.staged.effort - effort_before
    if not failure and (rejection := reject_growth(target, size)) is not None:
        failure = rejection.data["detail"]
    if failure:
        target.fail_index(collection, index, failure)
        return
    index.built_to = BEYOND_ALL_KEYS if command.stop is None else command.stop
    cohort = cohort_of(index, collection.indexes)
    if all(each.built_to == BEYOND_ALL_KEYS for each in cohort):
        _finish_builds(target, collection, cohort)


def _is_exempt_from_quota(target: DatabaseSlice, index: CollectionIndex) -> bool:
    """Return whether a build may exceed the size quota: it reproduces an index, or builds an internal one."""
    is_copy = index.was_in_force or target.participation.stage == SplitStage.FILLING
    return is_copy or index.definition.name in INTERNAL_INDEX_NAMES


def _finish_builds(target: DatabaseSlice, collection: Collection, cohort: list[CollectionIndex]) -> None:
    """Mark a cohort's indexes as ready, unless one of them still cannot index a document that it skipped.

    Raises:
        RetryableConflict: whether a cross-shard unique index has a duplicate depends on a prepared transaction.
    """
    for index in cohort:
        if tolerates_duplicates(target):
            retry_skipped_documents(target, collection, index)
        else:
            _add_skipped_documents(target, collection, index)
        if index.definition.state == "failed":
            return
    if any(
        index.definition.unique and _has_prepared_duplicate(target, collection, index)
        for index in cohort
        if index.claims
    ):
        raise RetryableConflict(Outcome(LOCKED, time_ms=target.staged.time_ms))
    for index in cohort:
        index.built_to, index.cohort = None, ""
        index.left_out = index.left_out if tolerates_duplicates(target) else ()
        index.definition = index.definition._replace(state="ready")


def _add_skipped_documents(target: DatabaseSlice, collection: Collection, index: CollectionIndex) -> None:
    """Add the documents that the build skipped. Fail the index if any of them is still a duplicate."""
    for id_key in index.left_out:
        stored = target.staged.get(collection.prefix + id_key)
        if stored and (failure := add_document(target, collection, index, id_key, stored, is_last_look=True)):
            target.fail_index(collection, index, failure)
            return


def _add_step_documents(target: DatabaseSlice, collection: Collection, index: CollectionIndex, command: Command) -> str:
    """Add one build step's documents to an index. Return an error message if one cannot be added, else ""."""
    is_precomputed = command.entries is not None and target.ledger is None
    if is_precomputed and try_store_step_entries(target.staged, collection, index, StepEntries(*command.entries)):
        return ""
    prefix = collection.prefix
    end = prefix_stop(prefix) if command.stop is None else prefix + command.stop
    pairs = target.staged.read_range(prefix + command.start, end)
    id_keys, stored = [key[len(prefix) :] for key, _ in pairs], [value for _, value in pairs]
    claimed = set[bytes]()
    if index.claims is not None:
        since = index.claims.since
        claimed = {id_key for id_key, value in zip(id_keys, stored, strict=True) if revision_of(value) >= since}
    bodies = strip_headers(stored)
    if try_build_batch(target.staged, index, id_keys, bodies, target.ledger, claimed):
        index.documents_done += len(stored)
        return ""
    for id_key, value in zip(id_keys, stored, strict=True):
        if failure := add_document(target, collection, index, id_key, value):
            return failure
        index.documents_done += 1
    return ""


def expire(
    target: DatabaseSlice,
    command: Command,
    is_held: Callable[[DatabaseSlice, tuple[str, bytes], bytes], bool] | None = None,
) -> Outcome:
    """Delete expired documents, except those for which `is_held` returns true."""
    clock_ms = command.clock_ms
    staged = target.staged
    collection = target.collection(command.collection)
    index = _find_index(collection, command.collection_id, command.index_id)
    if collection is None or index is None or index.definition.state != "ready":
        return Outcome(OK, data=0, time_ms=staged.time_ms)
    staged.author = EXPIRY_AUTHOR
    deleted = byte_count = 0
    start, stop = expired_range(index, staged.time_ms if clock_ms is None else min(staged.time_ms, clock_ms))
    start = max(start, index.prefix + command.first_entry)
    for key in staged.first_keys(start, stop, command.documents_max):
        value = staged.get(key)
        if value is None:
            # The document has an array of dates, and was just deleted through another of its index entries.
            continue
        id_key = parse_entry(index, key, value).id_key
        old = staged.get(collection.prefix + id_key)
        assert old is not None, (command.collection, index.definition.name, id_key)
        if is_held is not None and is_held(target, (command.collection, id_key), old):
            continue
        delete_document(target, collection, id_key, old)
        deleted += 1
        byte_count += len(old)
        staged.work_bytes += len(old)
        if byte_count >= EXPIRE_BYTES_MAX or not has_index_budget(staged):
            break
    return Outcome(OK, data=deleted, time_ms=staged.time_ms)


def expired_range(index: CollectionIndex, time_ms: int) -> tuple[bytes, bytes]:
    """Return the (start, stop) of the entries whose date has expired at time_ms."""
    definition = index.definition
    assert definition.expire_after_s is not None, definition
    ((_, direction),) = definition.fields
    last: JsonValue = date_value(time_ms - definition.expire_after_s * 1000)
    edge = index.prefix + encode_key(last, descending=direction == -1)
    if direction == -1:
        return edge, prefix_stop(index.prefix + DATE_KEY_PREFIX_DESCENDING)
    return index.prefix + DATE_KEY_PREFIX, prefix_stop(edge)


def _find_index(collection: Collection | None, collection_id: int, index_id: int) -> CollectionIndex | None:
    """Return the index, or None if it was dropped or its collection was dropped and recreated."""
    if collection is None or collection.id != collection_id:
        return None
    return collection.find_index_by_id(index_id)
