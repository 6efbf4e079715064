"""Maps each op to its handler: one table for database groups, and one for the catalog.

A database group is in one of a few states: unsharded, primary shard or other shard; with or without locks; in a stage
of a split; or closed. `select_handlers` returns the handlers for a state. They are derived once, from the table here
and the traits in `commands.ops`, so a group without shards and locks has no overhead for either. The commands that
change the state are also handled here.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from functools import partial
from typing import Final, NamedTuple, TypeAlias

from raftdoc.document.shard_hash import HashRange
from raftdoc.statemachine import database_handlers as database
from raftdoc.statemachine import replacement
from raftdoc.statemachine.capped import handlers as capped
from raftdoc.statemachine.catalog import access_handlers, backup_handlers, membership, quotas, splits
from raftdoc.statemachine.catalog import handlers as catalog
from raftdoc.statemachine.catalog.slice import CatalogSlice
from raftdoc.statemachine.changes import handlers as changes
from raftdoc.statemachine.claims import guard as claims_guard
from raftdoc.statemachine.claims import handlers as claims
from raftdoc.statemachine.commands.ops import CLAIMING_OPS, SCHEMA_CHANGE_OPS, WRAPPING_OPS, Command, Op, OpTrait
from raftdoc.statemachine.database_slice import CLOSED_META_NAME, DatabaseSlice
from raftdoc.statemachine.dispatch import Handler
from raftdoc.statemachine.documents import chained_chunks, shared_puts, updates
from raftdoc.statemachine.documents import handlers as documents
from raftdoc.statemachine.fencing import fences, output_leases
from raftdoc.statemachine.growth import limit_growth, limit_option_growth, set_size_limit
from raftdoc.statemachine.idempotency import archive
from raftdoc.statemachine.indexes import definitions as index_definitions
from raftdoc.statemachine.indexes import handlers as indexes
from raftdoc.statemachine.outcome import OK, Outcome
from raftdoc.statemachine.resharding import filling, retiring, shaping
from raftdoc.statemachine.resharding.state import SplitStage
from raftdoc.statemachine.shards import binding_handlers, routes
from raftdoc.statemachine.shards import handlers as shards
from raftdoc.statemachine.shards.service import ShardRole
from raftdoc.statemachine.transactions import decide, group_commits, locks, prepare
from raftdoc.statemachine.transactions import handlers as transactions

DatabaseHandler: TypeAlias = Handler[DatabaseSlice]


class OpHandlers(NamedTuple):
    """The handlers for one op. Most ops need only `unsharded`."""

    unsharded: DatabaseHandler
    on_primary: DatabaseHandler | None = None
    """Defaults to `unsharded`. If the op has the trait DEFINES, the default also records that the other shards must be
    aligned.
    """
    on_shard: DatabaseHandler | None = None
    """Defaults to `unsharded`. If the op has the trait DEFINES, the default rejects it."""
    beside_locks: DatabaseHandler | None = None
    """Used while the group has locks, for an op that skips locked documents instead of waiting for them."""


def _assign_shard_role(target: DatabaseSlice, command: Command) -> Outcome:
    """Make a new group a shard of a database, or its primary shard."""
    span = None if command.first_hash is None else HashRange(command.first_hash, command.last_hash + 1)
    known, time_ms = target.service, target.staged.time_ms
    if known is not None:
        return Outcome(OK if known.span == span else "conflict", time_ms=time_ms)
    if target.collections():
        return Outcome("conflict", time_ms=time_ms)
    target.set_shard_role(ShardRole(span))
    target.handlers = select_handlers(target.service, closed=None)
    return Outcome(OK, time_ms=time_ms)


def _close_database(target: DatabaseSlice, command: Command) -> Outcome:
    staged = target.staged
    target.closed = command.database
    target.handlers = _CLOSED_HANDLERS
    staged.put_meta(staged.keys.meta_key(CLOSED_META_NAME), command.database.encode())
    return Outcome(OK, time_ms=staged.time_ms)


def _on_already_closed(target: DatabaseSlice, command: Command) -> Outcome:
    return Outcome(OK, time_ms=target.staged.time_ms)


def _reject_closed(target: DatabaseSlice, command: Command) -> Outcome:
    return Outcome("database_not_found", time_ms=target.staged.time_ms)


def _with_handler_refresh(handler: DatabaseHandler) -> DatabaseHandler:
    """Wrap a handler that may change the locks or the split stage, so that the handler table is updated."""

    def handle(target: DatabaseSlice, command: Command) -> Outcome:
        try:
            return handler(target, command)
        finally:
            has_locks = target.staged.progress.prepared_count > 0
            stage = target.participation.stage
            target.handlers = select_handlers(target.service, closed=None, has_locks=has_locks, stage=stage)

    return handle


DATABASE_HANDLERS: Final[Mapping[Op, OpHandlers]] = {
    Op.PUT: OpHandlers(limit_growth(documents.put)),
    Op.PUT_IF: OpHandlers(limit_growth(documents.put_if)),
    Op.CREATE: OpHandlers(limit_growth(documents.create)),
    Op.CREATE_MANY: OpHandlers(limit_growth(documents.create_many)),
    Op.DELETE: OpHandlers(documents.delete),
    Op.MODIFY: OpHandlers(limit_growth(updates.modify)),
    Op.WRITE_MANY: OpHandlers(limit_growth(updates.write_many)),
    Op.PUT_MANY: OpHandlers(shared_puts.put_many),
    Op.AUTHORED: OpHandlers(changes.reject_inner_author),
    Op.GUARDED: OpHandlers(documents.apply_guarded),
    Op.FOLLOWING: OpHandlers(chained_chunks.apply_following),
    # Transactions
    Op.TRANSACTION: OpHandlers(limit_growth(transactions.apply_transaction)),
    Op.PREPARE: OpHandlers(_with_handler_refresh(prepare.prepare)),
    Op.DECIDE: OpHandlers(decide.decide),
    Op.DECIDE_GROUP: OpHandlers(group_commits.decide_group),
    Op.FINISH: OpHandlers(_with_handler_refresh(prepare.finish)),
    Op.RESOLVE: OpHandlers(decide.resolve),
    # Collections and indexes
    Op.CREATE_COLLECTION: OpHandlers(
        limit_growth(database.create_collection),
        on_primary=shards.wrap_close_until_settled(
            shards.wrap_mark_unsettled(shards.wrap_wait_for_free_name(limit_growth(database.create_collection)))
        ),
    ),
    Op.SET_COLLECTION: OpHandlers(limit_option_growth(database.set_collection)),
    Op.DROP_COLLECTION: OpHandlers(
        database.drop_collection,
        on_primary=shards.wrap_mark_unsettled(shards.wrap_close_before_drop(database.drop_collection)),
    ),
    Op.RENAME_COLLECTION: OpHandlers(
        database.rename_collection,
        on_primary=shards.wrap_close_before_rename(database.rename_collection),
        on_shard=shards.reject_rename,
    ),
    Op.COPY_CAPPED: OpHandlers(
        limit_growth(capped.copy_capped),
        on_primary=shards.wrap_require_unsharded_source(limit_growth(capped.copy_capped)),
    ),
    Op.SET_ORDER: OpHandlers(capped.set_order),
    Op.SWEEP: OpHandlers(database.sweep),
    Op.CREATE_INDEX: OpHandlers(
        limit_growth(indexes.create_index),
        on_primary=shards.wrap_mark_unsettled(
            shards.wrap_wait_for_free_name(limit_growth(shards.create_index_on_primary))
        ),
    ),
    Op.CREATE_INDEXES: OpHandlers(
        limit_growth(index_definitions.create_indexes),
        on_primary=shards.wrap_mark_unsettled(
            shards.wrap_wait_for_free_name(limit_growth(shards.create_indexes_on_primary))
        ),
    ),
    Op.REBUILD_INDEX: OpHandlers(
        index_definitions.rebuild_index, on_primary=shards.wrap_mark_unsettled(index_definitions.rebuild_index)
    ),
    Op.SET_INDEX: OpHandlers(
        index_definitions.set_index, on_primary=shards.wrap_mark_unsettled(shards.set_index_on_primary)
    ),
    Op.DROP_INDEX: OpHandlers(indexes.drop_index),
    Op.BUILD_INDEX: OpHandlers(indexes.build_index, on_shard=claims_guard.wrap_index_build(indexes.build_index)),
    Op.EXPIRE: OpHandlers(indexes.expire, beside_locks=partial(indexes.expire, is_held=locks.is_delete_blocked)),
    # The group as a whole
    Op.SET_CHANGES: OpHandlers(changes.set_changes, on_primary=shards.set_changes_on_primary),
    Op.REMEMBER: OpHandlers(database.store_request_value),
    Op.PIECE: OpHandlers(database.store_piece),
    Op.ASSEMBLE: OpHandlers(database.reject_incomplete_assemble),
    Op.SET_SIZE_LIMIT: OpHandlers(set_size_limit),
    Op.BEGIN_RESTORE: OpHandlers(database.begin_restore),
    Op.BEGIN_EPOCH: OpHandlers(database.begin_epoch),
    Op.CLOSE_DATABASE: OpHandlers(_close_database),
    # Shards
    Op.SERVE: OpHandlers(_assign_shard_role),
    Op.ALIGN: OpHandlers(shards.reject_moved, on_shard=shards.align_collections),
    Op.SETTLE: OpHandlers(shards.reject_moved, on_primary=shards.settle_collections),
    Op.REGISTER_KEY: OpHandlers(
        shards.reject_moved, on_primary=shards.register_idempotency_key, on_shard=shards.register_idempotency_key
    ),
    # Unique indexes across shards
    Op.PERMITTED: OpHandlers(claims_guard.apply_permitted),
    Op.TAKE_CLAIMS: OpHandlers(claims.take_claims),
    Op.REVOKE: OpHandlers(claims.revoke_claims),
    Op.FAIL_INDEX: OpHandlers(shards.reject_moved, on_primary=shards.wrap_mark_unsettled(claims.fail_index)),
    # Shard keys
    Op.BIND: OpHandlers(binding_handlers.bind),
    Op.REVOKE_IDS: OpHandlers(binding_handlers.revoke_ids),
    Op.REBIND: OpHandlers(binding_handlers.rebind),
    Op.MOVE: OpHandlers(_with_handler_refresh(prepare.prepare_if_moving)),
    Op.ROUTED: OpHandlers(routes.apply_routed),
    # Splits
    Op.FILL: OpHandlers(_with_handler_refresh(filling.begin_filling)),
    Op.SHAPE: OpHandlers(shaping.set_shard_schema),
    Op.RESHAPE: OpHandlers(shaping.update_shard_schema),
    Op.COPY_IN: OpHandlers(filling.store_copied_documents),
    Op.OPEN_SHARD: OpHandlers(_with_handler_refresh(filling.open_shard)),
    Op.PLACE_KEYS: OpHandlers(retiring.place_keys),
    Op.FREEZE: OpHandlers(_with_handler_refresh(retiring.freeze)),
    Op.THAW: OpHandlers(_with_handler_refresh(retiring.thaw)),
    Op.RETIRE: OpHandlers(_with_handler_refresh(retiring.retire)),
    Op.RECALL: OpHandlers(retiring.reject_retired),
    Op.ARCHIVE_RECORDS: OpHandlers(archive.archive_records),
    Op.RECALL_ARCHIVED: OpHandlers(archive.look_up_archived_outcome),
    Op.DROP_ARCHIVE: OpHandlers(archive.drop_archive),
    # Fencing
    Op.SET_FENCE: OpHandlers(fences.set_fence),
    Op.FENCED: OpHandlers(fences.apply_fenced),
    Op.TAKE_LEASE: OpHandlers(output_leases.take_lease),
    Op.RENEW_LEASE: OpHandlers(output_leases.renew_lease),
    Op.RAISE_EPOCH: OpHandlers(output_leases.raise_lease_epoch),
    # $out
    Op.WATCH_COLLECTION: OpHandlers(replacement.watch_collection),
    Op.CREATE_STAGING: OpHandlers(replacement.create_staging),
    Op.SWITCH_COLLECTION: OpHandlers(replacement.switch_collection),
}

CATALOG_HANDLERS: Final[Mapping[int, Handler[CatalogSlice]]] = {
    Op.INITIALISE: catalog.initialise,
    Op.REGISTER_NODE: membership.register_node,
    Op.CREATE_DATABASE: catalog.create_database,
    Op.DROP_DATABASE: catalog.drop_database,
    Op.FORGET_DATABASE: catalog.forget_database,
    Op.RENAME_DATABASE: catalog.rename_database,
    Op.NOTE_RESTORE: catalog.record_restore_progress,
    Op.OPEN_DATABASE: catalog.open_database,
    Op.ADD_NODE: membership.add_node,
    Op.SET_NODE_STATE: membership.set_node_state,
    Op.PLACE_GROUP: membership.place_group,
    Op.SETTLE_GROUP: membership.settle_group,
    Op.BEGIN_REBALANCING: catalog.begin_rebalancing,
    Op.END_REBALANCING: catalog.end_rebalancing,
    Op.FOLLOW_CLUSTER: catalog.follow_cluster,
    Op.CHANGE_POLICY: catalog.change_policy,
    Op.KEEP_LEADER: catalog.keep_leader,
    Op.BEGIN_SPLIT: splits.begin_split,
    Op.STEP_SPLIT: splits.advance_split,
    Op.END_SPLIT: splits.end_split,
    Op.SET_AUTO_SPLIT: splits.set_auto_split,
    Op.QUEUE_SPLIT: splits.queue_split,
    Op.ARCHIVE_LAYOUT: splits.archive_layout,
    Op.FORGET_LAYOUT: splits.forget_layout,
    Op.RAISE_LEVEL: catalog.raise_cluster_version,
    Op.SET_USER: access_handlers.set_user,
    Op.CHANGE_ROLES: access_handlers.change_roles,
    Op.SET_ROLE: access_handlers.set_role,
    Op.ADD_TOKEN: access_handlers.add_token,
    Op.SET_ISSUER: access_handlers.set_issuer,
    Op.SET_BAN: access_handlers.set_ban,
    Op.SET_ISSUER_KEYS: access_handlers.set_issuer_keys,
    Op.DROP_ACCESS: access_handlers.drop_access,
    Op.CHANGE_QUOTA: quotas.change_quota,
    Op.SET_BACKUP: backup_handlers.set_backup,
    Op.NOTE_BACKUP: backup_handlers.record_backup_status,
}


def select_handlers(
    service: ShardRole | None, *, closed: str | None, has_locks: bool = False, stage: SplitStage = SplitStage.SERVING
) -> dict[int, DatabaseHandler]:
    """Return the handler table for a group, given its role, whether it is closed or has locks, and its stage."""
    if closed is not None:
        return _CLOSED_HANDLERS
    if stage:
        return _handlers_for_stage(service, stage)
    if service is None:
        return _UNSHARDED_LOCK_HANDLERS if has_locks else _UNSHARDED_HANDLERS
    if service.span is None:
        # The primary shard coordinates transactions. It is never prepared, so it has no locks.
        return _PRIMARY_HANDLERS
    return _SHARD_LOCK_HANDLERS if has_locks else _SHARD_HANDLERS


def _handlers_for_stage(service: ShardRole | None, stage: SplitStage) -> dict[int, DatabaseHandler]:
    if stage != SplitStage.FROZEN:
        return _FILLING_HANDLERS if stage == SplitStage.FILLING else _RETIRED_HANDLERS
    if service is None:
        return _FROZEN_UNSHARDED_HANDLERS
    return _FROZEN_PRIMARY_HANDLERS if service.span is None else _FROZEN_SHARD_HANDLERS


def _allow_only(
    ops: Container[int], table: Mapping[int, DatabaseHandler], refuse: DatabaseHandler
) -> dict[int, DatabaseHandler]:
    return {op: handler if op in ops else refuse for op, handler in table.items()}


def _primary_handler(op: Op) -> DatabaseHandler:
    row = DATABASE_HANDLERS[op]
    return row.on_primary or (shards.wrap_mark_unsettled(row.unsharded) if op in SCHEMA_CHANGE_OPS else row.unsharded)


def _shard_handler(op: Op) -> DatabaseHandler:
    row = DATABASE_HANDLERS[op]
    return row.on_shard or (shards.reject_moved if op in SCHEMA_CHANGE_OPS else row.unsharded)


def _lock_aware_handler(op: Op, handler: DatabaseHandler) -> DatabaseHandler:
    if OpTrait.WAITS_FOR_LOCKS not in op.row.traits or handler in (shards.reject_moved, shards.reject_rename):
        return DATABASE_HANDLERS[op].beside_locks or handler
    if op.row.documents is not None:
        return locks.wrap_write_with_lock_check(handler, op.row.documents)
    assert op.row.collections is not None, op
    return locks.wrap_ddl_with_lock_check(handler, op.row.collections)


_HandlerTable: TypeAlias = dict[int, DatabaseHandler]
_UNSHARDED_HANDLERS: Final[_HandlerTable] = {op: row.unsharded for op, row in DATABASE_HANDLERS.items()}
_UNSHARDED_LOCK_HANDLERS: Final[_HandlerTable] = {
    op: _lock_aware_handler(op, _UNSHARDED_HANDLERS[op]) for op in DATABASE_HANDLERS
}
_PRIMARY_HANDLERS: Final[_HandlerTable] = {
    op: shards.restrict_to_served(op, _primary_handler(op)) for op in DATABASE_HANDLERS
}
_SHARD_HANDLERS: Final[_HandlerTable] = {
    op: shards.restrict_to_served(op, _shard_handler(op)) for op in DATABASE_HANDLERS
}
_SHARD_LOCK_HANDLERS: Final[_HandlerTable] = {
    op: shards.restrict_to_served(op, _lock_aware_handler(op, _shard_handler(op))) for op in DATABASE_HANDLERS
}
_CLOSED_HANDLERS: Final[_HandlerTable] = {
    **dict.fromkeys(_UNSHARDED_HANDLERS, _reject_closed),
    Op.CLOSE_DATABASE: _on_already_closed,
    # The retry of a large command still has to find its idempotency record.
    Op.PIECE: database.store_piece,
}
_OPS_IN_EVERY_STAGE: Final = frozenset(
    {Op.FINISH, Op.RESOLVE, Op.SWEEP, Op.SET_CHANGES, Op.BEGIN_EPOCH, Op.CLOSE_DATABASE, Op.PIECE, Op.ASSEMBLE}
    | {Op.FILL, Op.SHAPE, Op.RESHAPE, Op.COPY_IN, Op.OPEN_SHARD, Op.FREEZE, Op.THAW, Op.RETIRE, Op.RECALL}
    | {Op.SET_SIZE_LIMIT}
)
# The copied data includes the claims of unique indexes, so an index build needs no permits.
_FILLING_HANDLERS: Final = _allow_only(_OPS_IN_EVERY_STAGE, _SHARD_HANDLERS, retiring.reject_frozen) | {
    Op.BUILD_INDEX: indexes.build_index
}
_FROZEN_UNSHARDED_HANDLERS: Final = _allow_only(_OPS_IN_EVERY_STAGE, _UNSHARDED_HANDLERS, retiring.reject_frozen)
_OPS_SENT_WITH_PREPARE: Final = CLAIMING_OPS | WRAPPING_OPS | {Op.REGISTER_KEY, Op.GUARDED}
"""The ops that a transaction sends to a shard along with its PREPARE. They must not be blocked, and do not change
documents themselves.
"""
_FROZEN_SHARD_HANDLERS: Final = _allow_only(
    _OPS_IN_EVERY_STAGE | _OPS_SENT_WITH_PREPARE, _SHARD_HANDLERS, retiring.reject_frozen
) | {Op.PREPARE: retiring.reject_prepare}
_INHERITED_STATE_OPS: Final = SCHEMA_CHANGE_OPS | {Op.TAKE_LEASE, Op.SET_CHANGES}
"""The ops that change the state which new shards copy from the primary shard."""
_FROZEN_PRIMARY_HANDLERS: Final = _allow_only(
    _PRIMARY_HANDLERS.keys() - _INHERITED_STATE_OPS, _PRIMARY_HANDLERS, retiring.reject_frozen
)
_RETIRED_HANDLERS: Final = _allow_only(_OPS_IN_EVERY_STAGE, _SHARD_HANDLERS, retiring.reject_retired)
