"""Handlers for the commands that fill and open a new shard. Each may arrive twice or late."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import msgpack

from raftdoc.document.shard_hash import HashRange
from raftdoc.statemachine.changes.handlers import configure_log, extend_hold
from raftdoc.statemachine.claims.handlers import add_copied_claims
from raftdoc.statemachine.collection import DOCUMENT_HEADER, Collection, revision_of
from raftdoc.statemachine.commands import ChangesAction
from raftdoc.statemachine.commands.bindings import Binding
from raftdoc.statemachine.commands.claims import ClaimTableRef
from raftdoc.statemachine.commands.ops import Command
from raftdoc.statemachine.database_slice import REVISIONS_BEGIN_META_NAME, DatabaseSlice, dropped_documents_name
from raftdoc.statemachine.effort import DOCUMENT_EFFORT, INDEX_ENTRY_EFFORT
from raftdoc.statemachine.fencing.output_leases import inherit_epochs
from raftdoc.statemachine.indexes.batches import try_add_batch
from raftdoc.statemachine.indexes.maintenance import retry_skipped_documents, tolerates_duplicates, update_indexes
from raftdoc.statemachine.outcome import OK, Outcome
from raftdoc.statemachine.resharding.shaping import required_claim_tables
from raftdoc.statemachine.resharding.state import (
    NOT_IN_SPLIT,
    OUTDATED,
    CopyCursor,
    RetiredGroupState,
    SplitParticipation,
    SplitStage,
)
from raftdoc.statemachine.shards.bindings import read_binding, store_binding
from raftdoc.statemachine.shards.service import ShardRole, distribution_of

SCHEMA_MISMATCH: Final = "unshaped"
"""The outcome code for a copy step that was read with different collections or unique indexes than the shard has."""


def begin_filling(target: DatabaseSlice, command: Command) -> Outcome:
    if target.service is None and not target.collections():
        target.set_shard_role(ShardRole(HashRange(command.first_hash, command.last_hash + 1)))
        target.set_participation(
            SplitParticipation(SplitStage.FILLING, cursors=tuple(map(CopyCursor, command.positions)))
        )
    return Outcome(OK, time_ms=target.staged.time_ms)


def store_copied_documents(target: DatabaseSlice, command: Command) -> Outcome:
    source, since, until = command.source, command.since, command.until
    own, time_ms = target.participation, target.staged.time_ms
    since, until = CopyCursor(*since), CopyCursor(*until)
    # Safety: a step read from an older snapshot would undo what the coordinator has already verified.
    if (
        own.stage != SplitStage.FILLING
        or not own.cursors[source].reaches(since)
        or until.as_of < own.cursors[source].as_of
    ):
        return Outcome(OUTDATED, time_ms=time_ms)
    # From cluster version 4 on, a share lists the collections of its step, and only these are checked.
    batches, claims, tables, *rest = msgpack.unpackb(command.share, use_list=False)
    scope, bindings, versioned = rest[:1], *(*rest[1:], (), ())[:2]
    collections = _find_collections(target, *scope) if scope else [*target.collections().values()]
    own_tables = required_claim_tables(collections).keys()
    needed_ids = [id_ for id_, _ in (scope[0] if scope else batches)]
    if any(id_ >= own.next_collection_id for id_ in needed_ids) or not own_tables <= set(tables):
        return Outcome(SCHEMA_MISMATCH, time_ms=time_ms)
    names = {collection.id: collection.name for collection in collections}
    for id_, items in batches:
        collection = target.collection(names[id_]) if id_ in names else None
        # Safety: skip a collection that is still being swept, because the sweep would delete these documents too. The
        # coordinator will notice that they are missing.
        if (
            collection
            and not distribution_of(collection.options).is_whole
            and dropped_documents_name(id_) not in target.dropped
        ):
            copies = _select_newer(target, collection, items) if id_ in versioned else items
            _store_copies(target, collection, copies[::2], copies[1::2])
    for id_, items in bindings:
        if id_ in names and (collection := target.collection(names[id_])) is not None:
            target.staged.charge_effort(INDEX_ENTRY_EFFORT * len(items) // 2)
            for id_key, place in zip(items[::2], items[1::2], strict=True):
                _store_copied_binding(target, collection, id_key, *(place if id_ in versioned else (place, None)))
    for (id_, table_id), holdings in claims:
        if (id_, table_id) in own_tables:
            add_copied_claims(target, ClaimTableRef(names[id_], id_, table_id), holdings)
    target.set_participation(own._replace(cursors=(*own.cursors[:source], until, *own.cursors[source + 1 :])))
    return Outcome(OK, time_ms=time_ms)


def _find_collections(target: DatabaseSlice, scope: Sequence[tuple[int, str]]) -> list[Collection]:
    """Return the existing collections with these ids. Their names are hints that usually avoid a search."""
    found = [each for id_, name in scope if (each := target.peek_collection(name)) is not None and each.id == id_]
    if len(found) == len(scope):
        return found
    ids = {id_ for id_, _ in scope}
    return [each for each in target.collections().values() if each.id in ids]


def _select_newer(target: DatabaseSlice, collection: Collection, items: Sequence[Any]) -> list[Any]:
    """Return the items that are newer than the stored documents. Both lists alternate between id keys and values.

    An integer value is the revision at which the document was removed. It is returned as None, which means delete.
    """
    id_keys, newer = items[::2], list[Any]()
    stored = target.staged.get_many([collection.prefix + id_key for id_key in id_keys])
    for id_key, value, old in zip(id_keys, items[1::2], stored, strict=True):
        if type(value) is bytes and revision_of(value) > revision_of(old):
            newer += id_key, value
        elif type(value) is int and 0 < revision_of(old) < value:
            newer += id_key, None
    return newer


def _store_copied_binding(
    target: DatabaseSlice, collection: Collection, id_key: bytes, place: int | None, revision: int | None
) -> None:
    """Store or remove the record of which shard has an id's document, unless the stored record is newer.

    The document's revision becomes the record's version number (`ballot`).
    """
    old = read_binding(target.staged, target.staged.keys, collection.id, id_key)
    if old is None or revision is None or old.ballot < revision:
        store_binding(target.staged, collection, id_key, None if place is None else Binding(place, revision or 0))


def _store_copies(
    target: DatabaseSlice, collection: Collection, id_keys: Sequence[bytes], values: Sequence[bytes | None]
) -> None:
    """Store copied values unchanged, keeping their revisions.

    No value is rejected. An index skips a duplicate until its key is free, and is marked failed on any other error.
    """
    staged, keys = target.staged, [collection.prefix + id_key for id_key in id_keys]
    staged.charge_effort(DOCUMENT_EFFORT * len(keys))
    new_keys, bodies, removed = [], [], set[bytes]()
    # Remove all old index entries first: one document may have taken over another's unique key.
    for id_key, key, old, value in zip(id_keys, keys, staged.get_many(keys), values, strict=True):
        if old == value:
            continue
        if old is not None:
            update_indexes(target, collection, id_key, old, None)
            removed.add(id_key)
        if value is not None:
            new_keys.append(id_key)
            bodies.append(value[DOCUMENT_HEADER.size :])
        collection.count_change(key, old, value)
        staged.changes[key] = value
    incomplete = [index for index in collection.indexes if index.left_out and removed and tolerates_duplicates(target)]
    for index in incomplete:
        index.left_out = tuple([id_key for id_key in index.left_out if id_key not in removed])
    # Turn off `prepare_unique` temporarily. It rejects only new duplicates, and copied documents are not new.
    preparing = [index for index in collection.indexes if index.definition.prepare_unique]
    for index in preparing:
        index.definition = index.definition._replace(prepare_unique=False)
    if new_keys and not try_add_batch(staged, collection, new_keys, bodies):
        for id_key, body in zip(new_keys, bodies, strict=True):
            update_indexes(target, collection, id_key, None, body, is_decided=True)
    for index in preparing:
        index.definition = index.definition._replace(prepare_unique=True)
    for index in incomplete:
        retry_skipped_documents(target, collection, index)


def open_shard(target: DatabaseSlice, command: Command) -> Outcome:
    staged, service = target.staged, target.service
    if target.participation.stage == SplitStage.FILLING:
        assert service is not None
        primary, *_ = old = [RetiredGroupState(*each) for each in command.retirements]
        # Safety: no ETag may be reused, and a document's timestamp must not go backwards.
        staged.revisions_begin = max(staged.revisions_begin, *[each.revisions for each in old])
        staged.put_meta(staged.keys.meta_key(REVISIONS_BEGIN_META_NAME), b"%d" % staged.revisions_begin)
        staged.advance_time(max([each.time_ms + 1 for each in old]))
        _continue_change_log(target, [each.log for each in old if each.log is not None], len(old))
        inherit_epochs(target, command.leases)
        target.set_shard_role(service._replace(aligned=primary.end, epoch=command.epoch))
        target.set_participation(NOT_IN_SPLIT._replace(opened=staged.index))
    return Outcome(OK, data=target.participation.opened, time_ms=staged.time_ms)


def _continue_change_log(target: DatabaseSlice, logs: Sequence[Sequence[Any]], group_count: int) -> None:
    """Enable the change log with settings that satisfy the readers of all the old groups' logs."""
    if enabled := [log for log in logs if log[2]]:
        are_kept, have_old, kept_ms = zip(*[log[:3] for log in enabled], strict=True)
        action = ChangesAction.KEEP if any(are_kept) else ChangesAction.FOLLOW
        configure_log(target, action, any(have_old), max(kept_ms), any(any(log[3:4]) for log in logs))
    if holds := [log[4:] for log in logs if log[4:]]:
        # A hold retains the changes of migrations for `migrate --undo`. If any old group had no hold, some of those
        # changes are missing, so the new hold is complete only from now on.
        since_ms = max(each[0] for each in holds) if len(holds) == group_count else target.staged.time_ms
        extend_hold(target, since_ms, min(each[1] for each in holds))
