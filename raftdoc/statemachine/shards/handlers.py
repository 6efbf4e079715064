"""Handlers and handler wrappers for the groups of a sharded database. See `service` for the protocol."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

import orjson

from raftdoc.document.json_writer import encode_json
from raftdoc.errors import OnePartOnly
from raftdoc.ids import Index
from raftdoc.levels import Feature
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.statemachine.changes.handlers import configure_log, set_changes
from raftdoc.statemachine.changes.replacements import rename_over
from raftdoc.statemachine.changes.retention import ChangeLog
from raftdoc.statemachine.claims.guard import needs_claim_ledger, run_with_claim_ledger
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.commands import ChangesAction, CollectionDescription, Op
from raftdoc.statemachine.commands.inspection import only_records_answer
from raftdoc.statemachine.commands.ops import BULK_OPS, TRANSACTION_OPS, Command, DocumentRefs
from raftdoc.statemachine.database_slice import DatabaseSlice, dropped_documents_name
from raftdoc.statemachine.dispatch import Handler
from raftdoc.statemachine.indexes.definitions import create_indexes, redefine_index, set_index
from raftdoc.statemachine.indexes.handlers import add_index, create_index, remove_index, request_id
from raftdoc.statemachine.indexes.records import CollectionIndex
from raftdoc.statemachine.outcome import OK, Outcome
from raftdoc.statemachine.refusal import LOCKED, RetryableConflict
from raftdoc.statemachine.shards.redistribution import require_key_search
from raftdoc.statemachine.shards.routes import check_bindings, require_route
from raftdoc.statemachine.shards.service import (
    ALL_COLLECTIONS,
    COLLECTIONS_LOST_MAX,
    DEFAULT_DISTRIBUTION,
    LOG_SETTINGS,
    MOVED,
    NONE_UNSETTLED,
    REGISTERED_FIELD,
    ShardRole,
    distribution_of,
)
from raftdoc.statemachine.transactions.checks import CheckKind
from raftdoc.statemachine.transactions.locks import BUSY

COHORT_FIELD: Final = "cohort"
CLAIMS_FIELD: Final = "claims"
"""An extra field of an index specification in ALIGN, like COHORT_FIELD. Its value is the id of the index's
`ClaimTable`.
"""

# Documents ----------------------------------------------------------------------------------------


def restrict_to_served(op: Op, handler: Handler[DatabaseSlice]) -> Handler[DatabaseSlice]:
    """Wrap an op's handler so that it rejects writes and checks of documents that this group does not serve."""
    written = op.row.documents
    if written is None:
        return handler
    if op in TRANSACTION_OPS:
        return _require_own_documents(
            _require_same_distribution(handler), lambda command: [*written(command), *_checked_documents(command)]
        )
    return _require_own_documents(handler, written)


def _checked_documents(command: Command) -> DocumentRefs:
    """Return the individual documents that a transaction checks."""
    return [(command.collections[check[0]], check[2]) for check in command.checks if check[1] != CheckKind.SINCE]


def _require_own_documents(
    handler: Handler[DatabaseSlice], documents_of: Callable[[Command], DocumentRefs]
) -> Handler[DatabaseSlice]:
    """Wrap a handler to reject documents that this group does not serve, and unique keys without a claim."""

    def handle(target: DatabaseSlice, command: Command) -> Outcome:
        service, indexed, keyed = target.service, {}, {}
        assert service is not None, command.op
        redistributed_ms = 0
        # A DECIDE also names the collections that its transaction uses only in other groups. So does a
        # TRANSACTION that only records an answer.
        names_others = command.op == Op.DECIDE or (command.op == Op.TRANSACTION and not command.writes)
        for name in command.collections if names_others else ():
            if (collection := target.collection(name)) is not None:
                redistributed_ms = max(redistributed_ms, collection.redistributed_ms)
                if collection.shard_key and only_records_answer(command):
                    require_route(target, collection)
        for name, id_key in documents_of(command):
            collection = target.collection(name)
            distribution = DEFAULT_DISTRIBUTION if collection is None else distribution_of(collection.options)
            if distribution.shard_key is not None and collection is not None and service.span is not None:
                keyed[name] = collection
            elif not service.serves_document(id_key, distribution):
                raise RetryableConflict(Outcome(MOVED, data=distribution.encode(), time_ms=target.staged.time_ms))
            _check_open(target, collection, command)
            if collection is not None and collection.indexes:
                indexed[name] = collection
            if collection is not None and collection.redistributed_ms > redistributed_ms:
                redistributed_ms = collection.redistributed_ms
        if keyed:
            check_bindings(target, command, keyed.values())
        if redistributed_ms:
            require_key_search(target.staged, redistributed_ms)
        if indexed and target.needs_permits and needs_claim_ledger(target, command, indexed.values()):
            return run_with_claim_ledger(handler, target, command, indexed.values())
        return _run_or_undo(handler, target, command) if keyed and command.op in BULK_OPS else handler(target, command)

    return handle


def _run_or_undo(handler: Handler[DatabaseSlice], target: DatabaseSlice, command: Command) -> Outcome:
    """Run a bulk write. Roll back its earlier steps if a later one must be retried, such as a move to another shard."""
    savepoint = target.savepoint()
    try:
        return handler(target, command)
    except RetryableConflict:
        target.roll_back(savepoint)
        raise


def _require_same_distribution(handler: Handler[DatabaseSlice]) -> Handler[DatabaseSlice]:
    """Wrap a handler to reject query checks whose proposer assumed the wrong distribution for a collection."""

    def handle(target: DatabaseSlice, command: Command) -> Outcome:
        service = target.service
        assert service is not None, command.op
        for number, _, _, _, *rest in [check for check in command.checks if check[1] == CheckKind.SINCE]:
            collection = target.collection(command.collections[number])
            distribution = DEFAULT_DISTRIBUTION if collection is None else distribution_of(collection.options)
            if (distribution.rule, distribution.is_whole) != (rest[0] if rest else None, service.span is None):
                raise RetryableConflict(Outcome(MOVED, data=distribution.encode(), time_ms=target.staged.time_ms))
            _check_open(target, collection, command)
        return handler(target, command)

    return handle


def _check_open(target: DatabaseSlice, collection: Collection | None, command: Command) -> None:
    """Raise RetryableConflict if the collection is about to be dropped, or has not reached every shard yet."""
    assert target.service is not None
    if collection is not None and target.service.is_closed(collection.name):
        # A transaction must not wait here while it holds locks in other shards, because they can close the collection
        # only once those locks are released.
        raise RetryableConflict(Outcome(BUSY if command.op == Op.PREPARE else LOCKED, time_ms=target.staged.time_ms))


def reject_moved(target: DatabaseSlice, _: Command) -> Outcome:
    raise RetryableConflict(Outcome(MOVED, data=DEFAULT_DISTRIBUTION.encode(), time_ms=target.staged.time_ms))


# Collections, in the primary shard ----------------------------------------------------------------


def wrap_mark_unsettled(handler: Handler[DatabaseSlice]) -> Handler[DatabaseSlice]:
    """Wrap a handler so that on success it marks its collection as unsettled, for the shards to be aligned."""

    def handle(target: DatabaseSlice, command: Command) -> Outcome:
        outcome = handler(target, command)
        if outcome.is_ok and (outcome.created or command.op != Op.CREATE_COLLECTION):
            _mark_unsettled(target, command.collection)
        return outcome

    return handle


def _mark_unsettled(target: DatabaseSlice, name: str, *, is_closed: bool = False) -> None:
    service = target.service
    assert service is not None, name
    unsettled = {**service.unsettled, name: target.staged.index}
    closed = service.closed | {name} if is_closed else service.closed - {name}
    target.set_shard_role(service._replace(unsettled=unsettled, closed=closed))


def wrap_close_until_settled(create: Handler[DatabaseSlice]) -> Handler[DatabaseSlice]:
    """Wrap a create handler so that a collection with a special distribution stays closed until it is settled."""

    def handle(target: DatabaseSlice, command: Command) -> Outcome:
        outcome, service = create(target, command), target.service
        assert service is not None, command.collection
        if outcome.created and distribution_of(command.options) != DEFAULT_DISTRIBUTION:
            target.set_shard_role(service._replace(arriving=service.arriving | {command.collection}))
        return outcome

    return handle


def wrap_wait_for_free_name(create: Handler[DatabaseSlice]) -> Handler[DatabaseSlice]:
    """Wrap a create handler so that it waits while a shard may still have an earlier collection of that name."""

    def handle(target: DatabaseSlice, command: Command) -> Outcome:
        service, name = target.service, command.collection
        assert service is not None, name
        if target.collection(name) is None and name in service.unsettled:
            raise RetryableConflict(Outcome(LOCKED, time_ms=target.staged.time_ms))
        return create(target, command)

    return handle


def wrap_close_before_drop(drop: Handler[DatabaseSlice]) -> Handler[DatabaseSlice]:
    """Wrap a drop handler so that it first closes the collection, and drops it once every shard has closed it."""

    def handle(target: DatabaseSlice, command: Command) -> Outcome:
        service, name = target.service, command.collection
        assert service is not None, name
        collection = target.collection(name)
        if collection is None or distribution_of(collection.options).is_whole or service.can_drop(name):
            return drop(target, command)
        if name not in service.closed:
            _mark_unsettled(target, name, is_closed=True)
        raise RetryableConflict(Outcome(MOVED, time_ms=target.staged.time_ms))

    return handle


def create_index_on_primary(target: DatabaseSlice, command: Command) -> Outcome:
    is_whole = _is_unsharded_collection(target, command.collection)
    definition = parse_index_definition(orjson.loads(command.specification))
    if not is_whole and definition.rejects_duplicates and _lacks_claims(target):
        return _reject_unique_index(target, command.collection)
    outcome, service = create_index(target, command), target.service
    assert service is not None, command.collection
    if outcome.is_ok:
        target.set_shard_role(service._replace(requested=service.requested | {(command.collection, definition.name)}))
        if not is_whole:
            return outcome._replace(data=_record_index_request(target, command.collection, definition.name))
    return outcome


def create_indexes_on_primary(target: DatabaseSlice, command: Command) -> Outcome:
    """Create several indexes, and mark them as a cohort for the shards."""
    name = command.collection
    is_whole = _is_unsharded_collection(target, name)
    # A `whole` collection is stored in this group, so the group already knows which of its indexes have failed.
    outcome = create_indexes(target, command._replace(failed=()) if is_whole else command)
    service, collection = target.service, target.collection(name)
    if outcome.created and not is_whole:
        assert service is not None, name
        assert collection is not None, name
        request, names = outcome.data["last_request"], outcome.data["names"]
        target.set_shard_role(service._replace(requested=service.requested | {(name, each) for each in names}))
        for index in collection.indexes:
            if index.definition.name in names:
                index.last_request, index.cohort = request, request if len(names) > 1 else ""
    return outcome


def set_index_on_primary(target: DatabaseSlice, command: Command) -> Outcome:
    collection = target.collection(command.collection)
    index = None if collection is None else collection.find_index(command.index_name)
    if collection is None or index is None or _is_unsharded_collection(target, command.collection):
        return set_index(target, command)
    before, outcome = index.definition, set_index(target, command)
    if index.definition.prepare_unique and not before.prepare_unique:
        # Safety: give the index a new id, because the id identifies its claims. A shard that missed a period in which
        # the index had no claims must not rely on its old claims.
        index.definition = index.definition._replace(id=collection.next_index_id)
        index.prefix = target.staged.keys.index_prefix(collection.id, collection.next_index_id)
        collection.next_index_id += 1
    return outcome


def _lacks_claims(target: DatabaseSlice) -> bool:
    return target.staged.progress.feature_level < Feature.CLAIMS


def _is_unsharded_collection(target: DatabaseSlice, name: str) -> bool:
    collection = target.collection(name)
    return collection is not None and distribution_of(collection.options).is_whole


def _reject_unique_index(target: DatabaseSlice, name: str) -> Outcome:
    detail = (
        f"a unique index of {name} cannot be over several parts: it needs a new collection, "
        'created over HTTP with {"whole": true}, which keeps all its documents in one group'
    )
    return Outcome(OnePartOnly.code, data={"detail": detail}, time_ms=target.staged.time_ms)


def _record_index_request(target: DatabaseSlice, name: str, index_name: str) -> str:
    """Set an index's `last_request` to the current entry's id, and return that id."""
    collection = target.collection(name)
    assert collection is not None, name
    index = collection.find_index(index_name)
    assert index is not None, index_name
    index.last_request = request_id(target.staged)
    collection.is_described_anew = True
    return index.last_request


def set_changes_on_primary(target: DatabaseSlice, command: Command) -> Outcome:
    """Apply SET_CHANGES in the primary shard, and schedule any new change log settings to be sent to the other shards.

    Only the actions KEEP and STOP are passed on in this way.
    """
    if command.action in (ChangesAction.KEEP, ChangesAction.STOP):
        _mark_unsettled(target, LOG_SETTINGS)
    return set_changes(target, command)


def wrap_close_before_rename(rename: Handler[DatabaseSlice]) -> Handler[DatabaseSlice]:
    """Wrap a rename handler so that it closes the source and target, and renames once every shard has done so."""

    def handle(target: DatabaseSlice, command: Command) -> Outcome:
        name, to = command.collection, command.new_name
        service, collection, other = target.service, target.collection(name), target.collection(to)
        assert service is not None, name
        if _lacks_claims(target):
            return reject_rename(target, command)
        is_in_the_way = other is not None and (other is collection or other.is_view or not command.drops_target)
        if collection is None or collection.is_view or is_in_the_way:
            return rename(target, command)
        names = [name] if other is None else [name, to]
        if to in service.unsettled or not all(map(service.can_drop, names)):
            for each in names:
                if each not in service.closed:
                    _mark_unsettled(target, each, is_closed=True)
            raise RetryableConflict(Outcome(MOVED, time_ms=target.staged.time_ms))
        _mark_unsettled(target, name)
        _mark_arriving(target, to)
        return rename(target, command)

    return handle


def wrap_require_unsharded_source(copy: Handler[DatabaseSlice]) -> Handler[DatabaseSlice]:
    """Wrap COPY_CAPPED so that it accepts only a `whole` source. The proposer must copy other collections."""

    def handle(target: DatabaseSlice, command: Command) -> Outcome:
        service, source = target.service, target.collection(command.collection)
        assert service is not None, command.collection
        if command.new_name in service.unsettled:
            raise RetryableConflict(Outcome(LOCKED, time_ms=target.staged.time_ms))
        savepoint = target.savepoint()
        outcome = copy(target, command)
        if source is not None and outcome.is_ok:
            if not distribution_of(source.options).is_whole:
                target.roll_back(savepoint)
                raise RetryableConflict(Outcome(MOVED, time_ms=target.staged.time_ms))
            _mark_arriving(target, command.new_name)
        return outcome

    return handle


def _mark_arriving(target: DatabaseSlice, name: str) -> None:
    _mark_unsettled(target, name)
    assert target.service is not None, name
    target.set_shard_role(target.service._replace(arriving=target.service.arriving | {name}))


def reject_rename(target: DatabaseSlice, _: Command) -> Outcome:
    """Reject a rename: before cluster version 3, or in a non-primary shard, which should never receive one."""
    detail = "a collection of a database with several parts cannot be renamed: copy its documents with $merge"
    return Outcome(OnePartOnly.code, data={"detail": detail}, time_ms=target.staged.time_ms)


def settle_collections(target: DatabaseSlice, command: Command) -> Outcome:
    names = command.collections
    service = target.service
    assert service is not None, command
    left = {name: index for name, index in service.unsettled.items() if index > command.as_of or name not in names}
    for name in sorted(service.closed & (service.unsettled.keys() - left.keys())):
        # Safety: a switch may now proceed, so its proposer must check the watches of the closed shards again.
        if (collection := target.collection(name)) is not None and not distribution_of(collection.options).is_whole:
            collection.end_watch()
    if len(left) < len(service.unsettled):
        requested = frozenset([each for each in service.requested if each[0] in left])
        # Every shard now has these collections. Mark them unsettled once more, so that the shards open them.
        arrived = service.arriving.difference(left)
        left |= dict.fromkeys(sorted(arrived), target.staged.index)
        target.set_shard_role(
            service._replace(unsettled=left, arriving=service.arriving - arrived, requested=requested)
        )
    return Outcome(OK, time_ms=target.staged.time_ms)


def register_idempotency_key(target: DatabaseSlice, command: Command) -> Outcome:
    """Change nothing. The command exists only so that its idempotency key is recorded."""
    routing = {} if command.near is None else {"near": command.near, "is_divided": any(command.request[3:4])}
    return Outcome(OK, data={REGISTERED_FIELD: command.collection_id, **routing}, time_ms=target.staged.time_ms)


def begin_realignment(target: DatabaseSlice, lost_max: int) -> None:
    """Mark all shards for realignment, after a group has lost up to `lost_max` entries of its log."""
    service, staged = target.service, target.staged
    if service is None:
        return
    unsettled = {**service.unsettled, ALL_COLLECTIONS: staged.index}
    if service.span is None:
        # Shards may have collections whose creation the primary shard has lost. Skip their ids, so that they are not
        # reused.
        target.skip_collection_ids(min(lost_max, COLLECTIONS_LOST_MAX))
        unsettled |= dict.fromkeys(target.collections(), staged.index)
        if target.log is not None and target.log.is_kept:
            unsettled[LOG_SETTINGS] = staged.index
        if not target.collections():
            # A primary shard that starts empty has lost everything. The shards keep their data, so that it can be
            # salvaged.
            unsettled[ALL_COLLECTIONS] = Index(0)
    target.set_shard_role(service._replace(unsettled=unsettled))


def _drop_collections_except(target: DatabaseSlice, ids: set[int]) -> None:
    """Drop all collections except those with these ids."""
    for _, collection in sorted(target.collections().items()):
        if collection.id not in ids:
            target.drop_collection(collection)


# Collections, in a shard --------------------------------------------------------------------------


def describe_collection(collection: Collection | None, service: ShardRole) -> CollectionDescription | None:
    """Return the description of a primary shard's collection, as sent in ALIGN."""
    if collection is None:
        return None
    is_whole = distribution_of(collection.options).is_whole
    # In the primary shard, an index of a sharded collection fails only through FAIL_INDEX. Omit it, so that the shards
    # remove it.
    indexes = [index for index in collection.indexes if is_whole or index.definition.state != "failed"]
    specifications = tuple([_describe_index(index, is_whole=is_whole) for index in indexes])
    is_closed = service.is_closed(collection.name)
    requested = sorted([index for name, index in service.requested if name == collection.name])
    return collection.id, collection.created_ms, collection.options, specifications, is_closed, *requested


def _describe_index(index: CollectionIndex, *, is_whole: bool) -> bytes:
    described = index.definition.to_specification() | ({COHORT_FIELD: index.cohort} if index.cohort else {})
    if index.definition.rejects_duplicates and not is_whole:
        described[CLAIMS_FIELD] = index.definition.id
    return encode_json(described)


def describe_change_log(log: ChangeLog | None, service: ShardRole) -> CollectionDescription:
    """Describe the primary shard's change log settings for ALIGN, encoded as the fields of SET_CHANGES."""
    fields = [int(ChangesAction.STOP), None, None]
    if log is not None and log.is_kept:
        fields = [int(ChangesAction.KEEP), log.keeps_old_for_readers, log.keep_ms]
        fields += [True] if log.keeps_history else []
    return service.unsettled[LOG_SETTINGS], 0, encode_json(fields), (), False


def align_collections(target: DatabaseSlice, command: Command) -> Outcome:
    collections = command.collections
    service, time_ms = target.service, target.staged.time_ms
    assert service is not None, command
    if (command.epoch, command.as_of) < (service.epoch, service.aligned):
        return Outcome("outdated", time_ms=time_ms)
    _check_dropped_data_swept(target, [each for each in collections if each[0] != LOG_SETTINGS])
    unsettled = service.unsettled
    if collections and collections[0][0] == ALL_COLLECTIONS:
        (_, known), *collections = collections
        unsettled = NONE_UNSETTLED
        if known is not None:
            _drop_collections_except(target, set(orjson.loads(known[2])))
    if collections and collections[0][0] == LOG_SETTINGS:
        (_, (decided, _, fields, *_)), *collections = collections
        # Safety: apply the settings only once. A repeated STOP would delete a log that a reader has enabled since.
        if (command.epoch, decided) > (service.epoch, service.aligned):
            configure_log(target, *orjson.loads(fields))
    closed, arriving = set(service.closed), set(service.arriving)
    renamed = [] if _lacks_claims(target) else _follow_renames(target, collections)
    if target.staged.progress.feature_level >= Feature.ATOMIC_OUTPUTS:
        arriving.update(renamed)
    for name, described in collections:
        align_collection(target, name, described)
        closed.discard(name)
        if described is not None and described[4]:
            closed.add(name)
    role = ShardRole(service.span, command.as_of, unsettled, command.epoch, frozenset(closed))
    target.set_shard_role(role._replace(arriving=role.closed & arriving))
    if target.writer is not None:
        target.writer.add_alignment(target.staged, command.as_of)
    return Outcome(OK, time_ms=time_ms)


def _check_dropped_data_swept(
    target: DatabaseSlice, collections: Iterable[tuple[str, CollectionDescription | None]]
) -> None:
    """Check that no dropped data remains for collections that this shard is recreating with their old ids.

    This happens when the primary shard has lost the log entry that dropped them. The sweep of the old documents would
    delete the new ones too.

    Raises:
        RetryableConflict: some dropped data remains.
    """
    if not target.dropped:
        return
    known = {collection.id for collection in target.collections().values()}
    made = tuple(
        [dropped_documents_name(each[0]) for _, each in collections if each is not None and each[0] not in known]
    )
    if any(name.startswith(made) for name in target.dropped):
        raise RetryableConflict(Outcome(LOCKED, time_ms=target.staged.time_ms))


def _follow_renames(
    target: DatabaseSlice, collections: Iterable[tuple[str, CollectionDescription | None]]
) -> list[str]:
    """Rename collections to the names that their ids have in the primary shard, and return the new names.

    A collection's old name never arrives in an earlier ALIGN than its new name.
    """
    names, renamed = {collection.id: name for name, collection in target.collections().items()}, []
    for name, described in collections:
        old = name if described is None else names.get(described[0], name)
        if old != name and (collection := target.collection(old)) is not None:
            rename_over(target, collection, name)
            renamed.append(name)
    return renamed


def align_collection(target: DatabaseSlice, name: str, described: CollectionDescription | None) -> None:
    """Create, update or drop a collection to match the primary shard's description."""
    collection = target.collection(name)
    if collection is not None and (described is None or described[0] != collection.id):
        target.drop_collection(collection)
        collection = None
    if described is None:
        return
    id_, created_ms, options, specifications, _, *requested = described
    if collection is None:
        collection = target.add_collection(name, id_, created_ms, options)
    elif collection.options != options:
        collection.set_options(options)
    _align_indexes(target, collection, specifications, requested)


def _align_indexes(
    target: DatabaseSlice, collection: Collection, specifications: Iterable[bytes], requested: list[str]
) -> None:
    """Make a collection have exactly these indexes. A failed index is rebuilt only if it is `requested`."""
    described = [*map(orjson.loads, specifications)]
    cohorts = {each["name"]: each.pop(COHORT_FIELD, "") for each in described}
    tables = {each["name"]: each.pop(CLAIMS_FIELD) for each in described if CLAIMS_FIELD in each}
    wanted = {each["name"]: parse_index_definition(each) for each in described}
    may_redefine = target.staged.progress.feature_level >= Feature.INDEX_CHANGES
    in_force = [each.definition for each in collection.indexes if each.claims and each.is_suspended_or_rebuilding]
    _align_claims(target, collection, tables, wanted)
    for index in list(collection.indexes):
        definition = wanted.get(index.definition.name)
        is_same = index.definition.has_same_entries if may_redefine else index.definition.is_same_index
        if definition is None or not is_same(definition) or definition.tables != index.definition.tables:
            remove_index(target, collection, index)
        elif definition.analysis > index.definition.analysis and index.definition.next_analysis_option:
            # Keep the index's id, so that the nodes switch to the segments that they have built in advance.
            redefine_index(target, collection, index, definition)
        elif definition.analysis != index.definition.analysis or definition.positional != index.definition.positional:
            remove_index(target, collection, index)
    for index in list(collection.indexes):
        # Safety: rebuild only on request. The build may succeed this time, and a TTL index would then delete documents
        # although no user has asked for it again. An index with claims is rebuilt only under a new id, once the primary
        # shard has recorded its failure.
        if index.definition.state == "failed" and index.definition.name in requested and index.claims is None:
            remove_index(target, collection, index)
            continue
        definition = wanted.pop(index.definition.name)
        if not index.definition.is_same_index(definition) or not index.definition.has_same_toggles(definition):
            redefine_index(target, collection, index, definition)
        if index.built_to is not None and index.cohort != cohorts[definition.name]:
            index.cohort, collection.is_described_anew = cohorts[definition.name], True
    for definition in wanted.values():
        add_index(target, collection, definition, cohorts[definition.name])
        if definition.name in tables:
            staged, index = target.staged, collection.indexes[-1]
            index.create_claim_table(staged.keys, collection.id, tables[definition.name], staged.allocate_revisions(0))
            index.was_in_force = any(map(definition.is_same_index, in_force))


def _align_claims(
    target: DatabaseSlice, collection: Collection, tables: dict[str, int], wanted: dict[str, IndexDefinition]
) -> None:
    """Remove indexes or claims that do not match `tables`, which maps index names to claim table ids."""
    names = {table_id: name for name, table_id in tables.items()}
    for index in list(collection.indexes):
        name = None if index.claims is None else names.get(index.claims.id)
        if name is None and index.definition.name in tables:
            remove_index(target, collection, index)
        elif name is None and index.claims is not None:
            target.drop_claims(collection, index)
        elif name is not None and name != index.definition.name:
            # This index has replaced one that was made unique, and takes over its name.
            redefine_index(target, collection, index, wanted[name])
