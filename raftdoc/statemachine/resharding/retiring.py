"""Handlers for the commands that prepare, freeze, thaw and retire an old group. Each may arrive late."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import orjson

from raftdoc.levels import Feature
from raftdoc.query.collections.options import to_unsharded_options, without_key_state
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.commands import encode_collection_options
from raftdoc.statemachine.commands.ops import Command
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.fencing.output_leases import lease_epochs_of
from raftdoc.statemachine.outcome import OK, Outcome
from raftdoc.statemachine.refusal import LOCKED, RetryableConflict
from raftdoc.statemachine.resharding.inventory import encode_inventory, inventory_name
from raftdoc.statemachine.resharding.state import (
    OUTDATED,
    RetiredGroupState,
    SplitStage,
    hide_moved_documents,
    stays_in_primary,
)
from raftdoc.statemachine.shards.service import MOVED, RESHARDED, ShardRole, distribution_of
from raftdoc.statemachine.transactions.locks import BUSY

COLLECTION_EFFORT: Final = 25
"""The effort to list one collection in an inventory, or to drop it: see `statemachine.effort`."""
SWEPT_COLLECTIONS_MAX: Final = 128
"""How many collections of a retired shard one SWEEP drops. That takes a few milliseconds."""


def place_keys(target: DatabaseSlice, command: Command) -> Outcome:
    own, service, time_ms = target.participation, target.service, target.staged.time_ms
    if (command.split,) > own.placing[:1]:
        waiting = [each for each in target.collections().values() if "awaits_split" in orjson.loads(each.options)]
        # Safety: wait until every shard has received the new options of these collections. Each old shard uses its own
        # copy of the options to choose the new shard of a document.
        if service is not None and not service.unsettled.keys().isdisjoint([each.name for each in waiting]):
            raise RetryableConflict(Outcome(LOCKED, time_ms=time_ms))
        ids = [] if command.is_late else sorted([each.id for each in waiting])
        if service is None and target.staged.progress.feature_level >= Feature.FREE_IDS:
            # Add the id 0, which no collection has, as a marker that a split is running. The marker blocks changes to
            # the collection option `whole` (keep all documents in one group).
            ids.append(0)
        target.set_participation(own := own._replace(placing=(command.split, *ids)))
    return Outcome(OK, data=own.placing[1:], time_ms=time_ms)


def placed_options(collection: Collection, layout: int) -> bytes:
    """Return a collection's options as they will be once a split has redistributed its documents.

    `layout` identifies the set of shards that the split creates.
    """
    options = orjson.loads(collection.options)
    before = {"placed_before": options["placed_as"]} if "placed_as" in options else {}
    return encode_collection_options(without_key_state(options) | {"placed_by_split": layout} | before)


def freeze(target: DatabaseSlice, command: Command) -> Outcome:
    own, ticket = target.participation, command.ticket
    if own.stage != SplitStage.RETIRED and ticket > own.ticket:
        target.set_participation(own := own._replace(stage=SplitStage.FROZEN, ticket=ticket))
    is_frozen = own.stage == SplitStage.FROZEN and own.ticket == ticket
    return Outcome(OK if is_frozen else OUTDATED, time_ms=target.staged.time_ms)


def thaw(target: DatabaseSlice, command: Command) -> Outcome:
    own, ticket = target.participation, command.ticket
    if own.stage != SplitStage.RETIRED and ticket >= own.ticket:
        # Safety: keep the ticket, because its FREEZE may still be in flight and must be rejected.
        has_ended = command.is_cancelled and target.staged.progress.feature_level >= Feature.FREE_IDS
        placing = own.placing[:1] if has_ended else own.placing
        target.set_participation(own._replace(stage=SplitStage.SERVING, ticket=ticket, placing=placing))
        if command.is_cancelled:
            _release_change_log(target)
    return Outcome(OK, time_ms=target.staged.time_ms)


def retire(target: DatabaseSlice, command: Command) -> Outcome:
    layout = command.layout
    own, staged = target.participation, target.staged
    if own.layout < layout:
        is_shard = target.service is not None and target.service.span is not None
        # Writes are blocked until every old shard has applied this command, so a shard defers dropping its collections
        # to later sweeps.
        is_gradual = is_shard and command.level >= Feature.GRADUAL_RETIREMENT and target.has_collections
        if not is_gradual:
            _store_inventory(target, layout - 1)
        _release_change_log(target)
        log: tuple[Any, ...] | None = target.log and (
            target.log.is_kept,
            target.log.keeps_old_for_readers,
            target.log.keep_ms,
        )
        has_history = target.log is not None and target.log.keeps_history
        if target.hold is not None:
            log = (*(log or (False, False, 0)), has_history, target.hold.since_ms, target.hold.until_ms)
        elif log is not None and has_history:
            log = (*log, True)
        revisions = staged.index + staged.revisions_begin + staged.revisions_above
        own = own._replace(
            stage=SplitStage.RETIRED if is_shard else SplitStage.SERVING,
            ticket=max(command.ticket, own.ticket),
            layout=layout,
            retirement=RetiredGroupState(staged.index, revisions, staged.time_ms, log),
            was_undivided=own.was_undivided or target.service is None,
        )
        if is_shard and not is_gradual:
            _drop_collections(target, sorted(target.collections()))
        elif target.service is None:
            staged.charge_effort(COLLECTION_EFFORT * len(target.collections()))
            with _without_change_logging(target):
                _become_primary(target)
        _finish_placing(target, own.placing[1:], layout)
        target.set_participation(own._replace(placing=own.placing[:1]))
    if own.layout != layout:
        return Outcome(OUTDATED, time_ms=staged.time_ms)
    assert own.retirement is not None, own
    return Outcome(
        OK, data=(tuple(own.retirement), staged.revisions_above, lease_epochs_of(target)), time_ms=staged.time_ms
    )


def _finish_placing(target: DatabaseSlice, ids: Sequence[int], layout: int) -> None:
    for name in sorted([name for name, each in target.collections().items() if each.id in ids]) if ids else ():
        collection = target.collection(name)
        assert collection is not None, name
        collection.set_options(placed_options(collection, layout))


def _release_change_log(target: DatabaseSlice) -> None:
    """Disable the change log if the split was its only reader."""
    if target.log is not None and target.log.is_borrowed:
        target.set_change_log(None)


def sweep_retired(target: DatabaseSlice) -> None:
    """Drop the next few collections of a retired shard, after storing its inventory."""
    if target.participation.stage == SplitStage.RETIRED and (names := sorted(target.collections())):
        layout, staged = target.participation.layout - 1, target.staged
        if staged.get(staged.keys.meta_key(inventory_name(layout))) is None:
            _store_inventory(target, layout)
        _drop_collections(target, names[:SWEPT_COLLECTIONS_MAX])


def _store_inventory(target: DatabaseSlice, layout: int) -> None:
    collections, staged = target.collections(), target.staged
    staged.charge_effort(COLLECTION_EFFORT * len(collections))
    staged.put_meta(staged.keys.meta_key(inventory_name(layout)), encode_inventory(collections))


def _drop_collections(target: DatabaseSlice, names: Sequence[str]) -> None:
    target.staged.charge_effort(COLLECTION_EFFORT * len(names))
    with _without_change_logging(target):
        for name in names:
            collection = target.collection(name)
            assert collection is not None, name
            target.drop_collection(collection)


@contextmanager
def _without_change_logging(target: DatabaseSlice) -> Iterator[None]:
    """Suppress change logging. For feed readers, the documents have only moved and have not been deleted."""
    writer, target.writer = target.writer, None
    yield
    target.writer = writer


def _become_primary(target: DatabaseSlice) -> None:
    """Turn the single group of an unsharded database into its primary shard."""
    for name in sorted(target.collections()):
        collection = target.collection(name)
        assert collection is not None, name
        if stays_in_primary(collection, is_sharded=False):
            collection.set_options(unsharded_options(collection))
        else:
            target.drop_documents(collection)
            hide_moved_documents(target.staged.keys, collection)
    target.set_shard_role(ShardRole(None))


def unsharded_options(collection: Collection) -> bytes:
    """Return the options of a collection that stays in the primary shard."""
    if distribution_of(collection.options).is_whole:
        return collection.options
    return encode_collection_options(to_unsharded_options(orjson.loads(collection.options)))


def reject_frozen(target: DatabaseSlice, _: Command) -> Outcome:
    raise RetryableConflict(Outcome(LOCKED, time_ms=target.staged.time_ms))


def reject_prepare(target: DatabaseSlice, _: Command) -> Outcome:
    # A transaction must not wait here while it holds locks in other shards, because the switch waits for those locks.
    raise RetryableConflict(Outcome(BUSY, time_ms=target.staged.time_ms))


def reject_retired(target: DatabaseSlice, _: Command) -> Outcome:
    raise RetryableConflict(Outcome(MOVED, data=RESHARDED, time_ms=target.staged.time_ms))
