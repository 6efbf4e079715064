"""The handler for SET_CHANGES, which registers a reader of the change log or keeps the log enabled."""

from __future__ import annotations

from typing import Final

from raftdoc.levels import Feature
from raftdoc.limits import CHANGES_HOLD_MS, CHANGES_KEEP_MS, CHANGES_UNREAD_MS_MAX, VALIDATION_KEEP_MS
from raftdoc.statemachine.changes.former_names import FORMER_NAMES_META_NAME, FormerName, add_former_name
from raftdoc.statemachine.changes.hold import Hold
from raftdoc.statemachine.changes.retention import DISCARDED_META_NAME, ChangeLog, entry_end_position
from raftdoc.statemachine.commands import ChangesAction
from raftdoc.statemachine.commands.ops import Command
from raftdoc.statemachine.database_slice import FIRST_COLLECTION_ID, DatabaseSlice
from raftdoc.statemachine.operation_time import operation_time
from raftdoc.statemachine.outcome import OK, Outcome

READER_RENEWAL_MS: Final = CHANGES_UNREAD_MS_MAX // 7
VALIDATION_RENEWAL_MS: Final = VALIDATION_KEEP_MS // 15
"""How often validation renews its registration: as a reader below cluster version 5, and from that version on."""


def register_validation(target: DatabaseSlice, uncovered: int | None) -> None:
    """Make sure that the change log records old documents for transactions, from the next entry on.

    `uncovered` is the position of the transaction's oldest read that the log does not reach back to, if there is one.
    """
    log, staged = target.log, target.staged
    if staged.progress.feature_level < Feature.VALIDATION_LOGS:
        if log is None or log.first_old is None or staged.time_ms - log.read_ms >= READER_RENEWAL_MS:
            configure_log(target, ChangesAction.FOLLOW, True, 0)
    elif uncovered is not None and uncovered < int(staged.get(staged.keys.meta_key(DISCARDED_META_NAME)) or 0):
        # The transaction has outlasted VALIDATION_KEEP_MS, and so would each of its reruns.
        configure_log(target, ChangesAction.FOLLOW, True, 0)
    elif log is None or log.first_old is None:
        begin = entry_end_position(staged.index)
        log = log or ChangeLog(begin, None, staged.time_ms, 0, VALIDATION_KEEP_MS, first_time=staged.operation_time)
        target.set_change_log(log._replace(first_old=begin, validated_ms=staged.time_ms))
    elif log.validated_ms and staged.time_ms - log.validated_ms >= VALIDATION_RENEWAL_MS:
        target.set_change_log(log._replace(validated_ms=staged.time_ms))


def reject_inner_author(target: DatabaseSlice, command: Command) -> Outcome:
    """Reject an AUTHORED wrapper that is nested in another command. It is valid only as the outermost command."""
    return Outcome("conflict", data={"detail": "a command has one author"}, time_ms=target.staged.time_ms)


def set_changes(target: DatabaseSlice, command: Command) -> Outcome:
    if command.action == ChangesAction.HOLD:
        time_ms = target.staged.time_ms
        extend_hold(target, time_ms, time_ms + CHANGES_HOLD_MS)
        return Outcome(OK, time_ms=time_ms)
    if command.action == ChangesAction.END_NAME:
        staged, key = target.staged, target.staged.keys.meta_key(FORMER_NAMES_META_NAME)
        ended = FormerName(command.database, entry_end_position(staged.index), staged.time_ms, command.renamed_ms)
        staged.put_meta(key, add_former_name(staged.get(key), ended))
        return Outcome(OK, time_ms=staged.time_ms)
    with_history = command.with_history
    if with_history is None and target.log is not None and target.log.keeps_history:
        if command.action == ChangesAction.KEEP and command.with_old is False:
            detail = "history needs the old documents: set history to false as well"
            return Outcome("conflict", data={"detail": detail}, time_ms=target.staged.time_ms)
        with_history = True
    is_alone = target.staged.is_alone or command.action == ChangesAction.FOLLOW_NEW
    with_history = with_history and command.action == ChangesAction.KEEP
    return configure_log(target, command.action, command.with_old, command.keep_ms, with_history, is_alone=is_alone)


def extend_hold(target: DatabaseSlice, since_ms: int, until_ms: int) -> None:
    """Retain the changes of migrations until `until_ms`, starting with the next log entry, so they can be undone."""
    hold, position = target.hold or Hold(since_ms, ()), entry_end_position(target.staged.index)
    target.set_hold(hold.extend(position, until_ms, target.staged.progress.held_bytes, target.document_bytes()))


def configure_log(
    target: DatabaseSlice,
    action: int,
    with_old: bool | None,
    keep_ms: int | None,
    with_history: bool | None = False,
    *,
    is_alone: bool = False,
) -> Outcome:
    """Enable, configure or disable the change log, for a SET_CHANGES command or as a step of another command.

    The action KEEP turns history off unless `with_history` is true. `is_alone` means that the Raft entry has no other
    command.
    """
    with_old = with_history or with_old
    staged, before = target.staged, target.log
    if action == ChangesAction.STOP:
        if before is not None or target.hold is not None:
            target.set_hold(None)
            target.set_change_log(None)
        return Outcome(OK, time_ms=staged.time_ms)
    # An entry is logged completely or not at all, so logging begins with the next one.
    begin = entry_end_position(staged.index)
    log = before or ChangeLog(begin, None, begun_ms=staged.time_ms, read_ms=staged.time_ms)
    if before is None and staged.progress.feature_level >= Feature.OPERATION_TIMES:
        log = log._replace(first_time=_last_time_before(target) if is_alone else staged.operation_time)
    if log.is_for_validation:
        log = log._replace(keep_ms=CHANGES_KEEP_MS)
    first_old = log.first_old
    if with_old and first_old is None:
        first_old = begin
    if action == ChangesAction.KEEP:
        log = log._replace(keep_ms=keep_ms or log.keep_ms, is_kept=True)
        first_history = (log.first_history or begin) if with_history else 0
        log = log._replace(first_history=first_history, has_versions=log.has_versions or bool(with_history))
        if with_old is False:
            first_old, log = None, log._replace(validated_ms=staged.time_ms)
    else:
        log = log._replace(read_ms=staged.time_ms)
    is_borrowed = action == ChangesAction.BORROW and (before is None or not before.has_readers)
    validated_ms = 0 if with_old or first_old is None else log.validated_ms
    log = log._replace(first_old=first_old, is_borrowed=is_borrowed, validated_ms=validated_ms)
    target.set_change_log(log)
    data = {"first": log.first, "first_old": log.first_old}
    return Outcome(OK, created=before is None, data=data, time_ms=staged.time_ms)


def _last_time_before(target: DatabaseSlice) -> int:
    """Return an upper bound on the operation times of all changes before the current entry."""
    staged = target.staged
    if target.next_collection_id == FIRST_COLLECTION_ID and not target.collections():
        # No collection has ever existed, so there are no earlier changes. Return 1, because 0 means unknown.
        return 1
    return operation_time(staged.keys.group, staged.index - 1, staged.time_before_ms)
