"""Ensures that a command gives a document a key of a cross-shard unique index only if the key was reserved for it.

Such commands run inside `run_with_claim_ledger`. The index code notes each key that it stores or removes in a ledger,
which is then checked against the reservations (*permits*) that the command carries.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Final

from raftdoc.levels import Feature
from raftdoc.statemachine.claims.ledger import NO_PERMITS, ClaimLedger, Permits
from raftdoc.statemachine.claims.local import check_new_keys, list_local_indexes
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.commands.claims import RemoteDuplicate, unpack_holdings
from raftdoc.statemachine.commands.ops import ONE_DOCUMENT_OPS, Command, Op, decode
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.dispatch import Handler
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.refusal import LOCKED, CommandRejected, RetryableConflict
from raftdoc.statemachine.transactions.locks import lock_of
from raftdoc.statemachine.transactions.prepare import is_ended_or_expired

_SINGLE_WRITE_OPS: Final = ONE_DOCUMENT_OPS | {Op.MODIFY}


def apply_permitted(target: DatabaseSlice, command: Command) -> Outcome:
    ticket, granted, taken, now_ms = command.permits
    inner = decode(command.inner)._replace(level=command.level)
    if is_ended_or_expired(target, ticket):
        target.permits = Permits(is_over=True)
    else:
        holders = {
            key: RemoteDuplicate(holder, step) for step, holdings in taken for key, holder in unpack_holdings(holdings)
        }
        target.permits = Permits(frozenset(unpack_holdings(granted)), holders, now_ms)
    try:
        return target.handlers[inner.op](target, inner)
    finally:
        target.permits = NO_PERMITS


def needs_claim_ledger(target: DatabaseSlice, command: Command, collections: Iterable[Collection]) -> bool:
    """Return whether a command's unique keys must be checked against other shards or prepared transactions."""
    progress = target.staged.progress
    is_in_transaction = progress.prepared_count > 0 or command.op == Op.PREPARE or target.strays is not None
    checks_all = is_in_transaction or progress.feature_level < Feature.LOCAL_UNIQUE_KEYS
    for collection in collections:
        for index in collection.indexes:
            if index.claims is not None and (checks_all or not collection.is_index_local(index)):
                return True
    return False


def run_with_claim_ledger(
    handler: Handler[DatabaseSlice], target: DatabaseSlice, command: Command, collections: Iterable[Collection]
) -> Outcome:
    """Run a command on collections that have claims, and keep its effects only if it has all permits.

    Raises:
        RetryableConflict: a permit is missing, or a prepared transaction may free a conflicting key. Nothing was
            changed.
    """
    staged, is_eager = target.staged, command.op in _SINGLE_WRITE_OPS
    names = {collection.id: collection.name for collection in collections}
    ledger = target.ledger = ClaimLedger(
        staged, target.permits, names, is_eager=is_eager, counts_steps=command.op == Op.PREPARE
    )
    for collection in collections:
        if collection.bindings is not None and target.service is not None and target.service.span is not None:
            ledger.owner_hashes[collection.name] = target.service.span.lo
        for index in list_local_indexes(staged, collection):
            assert index.claims is not None, index.definition.name
            # An index build (BUILD_INDEX) does not wait for prepared transactions that will store the same key. The
            # build checks the documents of prepared transactions when it finishes.
            check = partial(check_new_keys, target, collection.name, index, waits=command.op != Op.BUILD_INDEX)
            ledger.local_checks[collection.id, index.claims.id] = check
    savepoint = None if is_eager else target.savepoint()
    try:
        try:
            outcome = handler(target, command)
        except CommandRejected as refusal:
            outcome = refusal.outcome
        for document in ledger.met if staged.progress.prepared_count else ():
            lock = lock_of(staged, document)
            if lock is not None and lock.revision:
                # Safety: the transaction may already have committed, and its client may rely on the key being free.
                raise RetryableConflict(Outcome(LOCKED, data={"transaction": lock.holders[0]}, time_ms=staged.time_ms))
        ledger.check_permits()
    except RetryableConflict:
        if savepoint is not None:
            target.roll_back(savepoint)
        raise
    finally:
        target.ledger = None
    return outcome


def wrap_index_build(build: Handler[DatabaseSlice]) -> Handler[DatabaseSlice]:
    """Wrap the handler of index build steps, which need permits like any other write."""

    def handle(target: DatabaseSlice, command: Command) -> Outcome:
        collection = target.collection(command.collection)
        if collection is None or not collection.has_claims:
            return build(target, command)
        return run_with_claim_ledger(build, target, command, [collection])

    return handle
