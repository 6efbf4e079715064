"""Handlers for the catalog commands that drive a split. See `database.resharding`.

    BEGIN_SPLIT -> copying <-> frozen -> switching -> END_SPLIT: the new shards serve
                      `----------+-----> cancelled -> END_SPLIT: they are removed

Each transition to `frozen` gives the split a new ticket. The ticket is a fencing token: commands from a deposed
coordinator carry an old ticket and have no effect.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftdoc.limits import GROUPS_MAX
from raftdoc.statemachine.catalog.handlers import describe_overloaded_node, exclude_removed_nodes, group_count
from raftdoc.statemachine.catalog.layouts import PastLayout, RunningSplit
from raftdoc.statemachine.catalog.records import RESTORING_OPTION, DatabaseRecord, ShardRecord
from raftdoc.statemachine.catalog.slice import CatalogSlice
from raftdoc.statemachine.commands import encode_options
from raftdoc.statemachine.commands.ops import Command
from raftdoc.statemachine.dispatch import Handler
from raftdoc.statemachine.outcome import OK, Outcome
from raftdoc.statemachine.refusal import RetryableConflict

SPLIT_TRANSITIONS: Final = frozenset(
    {
        ("copying", "frozen"),
        ("frozen", "copying"),
        ("frozen", "switching"),
        ("copying", "cancelled"),
        ("frozen", "cancelled"),
    }
)


def _with_open_database(handler: Callable[[CatalogSlice, DatabaseRecord, Command], Outcome]) -> Handler[CatalogSlice]:
    """Wrap a handler so that it receives the open database whose primary shard is `command.group`."""

    def handle(target: CatalogSlice, command: Command) -> Outcome:
        known = target.group(command.group)
        if not isinstance(known, DatabaseRecord) or known.state != "open":
            return Outcome("database_not_found", time_ms=target.staged.time_ms)
        return handler(target, known, command)._replace(time_ms=target.staged.time_ms)

    return handle


def _build_conflict(detail: str) -> Outcome:
    return Outcome("conflict", data={"detail": detail})


@_with_open_database
def begin_split(target: CatalogSlice, known: DatabaseRecord, command: Command) -> Outcome:
    placements = command.placements
    history, running = known.resharding, known.resharding.split
    if RESTORING_OPTION in known.options:
        return _build_conflict(f"{known.name} is being restored: wait for the end, or restore it with --parts")
    if running is not None:
        if running.state != "cancelled" and len(running.parts) == len(placements):
            return Outcome(OK)
        return _build_conflict(
            f"{known.name} is being split into {len(running.parts)} shards: wait, or cancel that first"
        )
    if command.layout != known.layout:
        return _build_conflict(f"{known.name} has just been split: check its shards, and ask again if you need more")
    # Safety: a split for an outdated policy could copy the whole database to an excluded region.
    if command.policy is not None and command.policy != target.policy_of(known):
        detail = f"the placement of {known.name} has just changed: try again"
        raise RetryableConflict(Outcome("unavailable", data={"detail": detail}, time_ms=target.staged.time_ms))
    if group_count(target) + len(placements) > GROUPS_MAX:
        return Outcome("limit_reached")
    if crowd := describe_overloaded_node(target, [nodes for nodes, _ in placements], command.node_groups_max):
        return Outcome("limit_reached", data={"detail": crowd})
    parts = tuple([target.allocate_group_id() for _ in placements])
    for shard, (nodes, leader) in zip(parts, placements, strict=True):
        target.set_group(
            ShardRecord(shard, known.group, *exclude_removed_nodes(target, nodes, leader), known.replica_count)
        )
    split = RunningSplit(parts, "copying", target.staged.time_ms, command.reason)
    history = history._replace(
        split=split,
        ticket=history.ticket + 1,
        is_auto=history.is_auto and bool(command.reason),
        note="",
        queued_count=0,
    )
    target.set_database(known._replace(resharding=history))
    return Outcome(OK, created=True)


@_with_open_database
def advance_split(target: CatalogSlice, known: DatabaseRecord, command: Command) -> Outcome:
    ticket, state = command.ticket, command.state
    history, split = known.resharding, known.resharding.split
    # A user's cancellation has no ticket, and applies to whichever attempt is in progress.
    is_meant = ticket == history.ticket or (state == "cancelled" and not ticket)
    if split is None or not is_meant:
        return _build_conflict(f"{known.name} is not being split")
    if split.state != state and (split.state, state) not in SPLIT_TRANSITIONS:
        return _build_conflict(f"the split of {known.name} cannot be {state} any more: it is {split.state}")
    ticket = history.ticket + (state == "frozen")
    history = history._replace(split=split._replace(state=state), ticket=ticket, note=command.note)
    if not command.ticket:
        history = history._replace(queued_count=0)
    target.set_database(known._replace(resharding=history))
    return Outcome(OK, data=ticket)


@_with_open_database
def end_split(target: CatalogSlice, known: DatabaseRecord, command: Command) -> Outcome:
    ends = command.ends
    history, split, time_ms = known.resharding, known.resharding.split, target.staged.time_ms
    if split is None or command.ticket != history.ticket or split.state != ("switching" if ends else "cancelled"):
        return _build_conflict(f"the split of {known.name} is not at its end")
    history = history._replace(split=None, ended_ms=time_ms, has_failed=not ends)
    if ends:
        retired = PastLayout(known.parts, ends, command.starts, command.retired_ms, command.keep_ms)
        history = history._replace(layouts=(*history.layouts, retired), note=split.reason)
        options = encode_options(known.options | {"parts": len(split.parts)})
        known = known._replace(parts=split.parts, options_json=options)
    else:
        for shard in split.parts:
            target.remove_shard(shard)
    target.set_database(known._replace(resharding=history))
    return Outcome(OK)


@_with_open_database
def set_auto_split(target: CatalogSlice, known: DatabaseRecord, command: Command) -> Outcome:
    target.set_database(known._replace(resharding=known.resharding._replace(is_auto=command.is_auto)))
    return Outcome(OK)


@_with_open_database
def queue_split(target: CatalogSlice, known: DatabaseRecord, command: Command) -> Outcome:
    # Safety: a late withdrawal must not remove a request that was queued behind a later split.
    if command.shard_count or command.ticket == known.resharding.ticket:
        target.set_database(known._replace(resharding=known.resharding._replace(queued_count=command.shard_count)))
    return Outcome(OK)


@_with_open_database
def archive_layout(target: CatalogSlice, known: DatabaseRecord, command: Command) -> Outcome:
    number, layouts = command.layout, list(known.resharding.layouts)
    if not layouts[number].is_archived:
        layouts[number] = layouts[number]._replace(archive_expires_ms=command.expires_ms)
        target.set_database(known._replace(resharding=known.resharding._replace(layouts=tuple(layouts))))
    return Outcome(OK)


@_with_open_database
def forget_layout(target: CatalogSlice, known: DatabaseRecord, command: Command) -> Outcome:
    number, layouts = command.layout, list(known.resharding.layouts)
    if not layouts[number].is_forgotten:
        for shard in layouts[number].parts:
            target.remove_shard(shard)
        layouts[number] = layouts[number]._replace(is_forgotten=True)
        target.set_database(known._replace(resharding=known.resharding._replace(layouts=tuple(layouts))))
    return Outcome(OK)
