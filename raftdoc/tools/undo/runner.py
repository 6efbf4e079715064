"""Plans an undo without writing, and then applies it in transactions."""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from http import HTTPStatus
from typing import Any, Final, Literal, TypeAlias
from uuid import uuid4

import orjson

from raftdoc.client.blocking import Database, Transaction
from raftdoc.client.blocking_handles import Watch
from raftdoc.client.call import build_path
from raftdoc.client.database import AsyncDatabase
from raftdoc.client.errors import DuplicateKey, InvalidUse, Refused, UndoConflicts, missing_is_answer
from raftdoc.client.history import Version
from raftdoc.client.operations import DeleteOne
from raftdoc.client.options import CallOptions
from raftdoc.client.values import Document
from raftdoc.client.watch import AsyncWatch
from raftdoc.limits import LIST_LIMIT_MAX, MIB
from raftdoc.primitives.durations import try_parse_duration
from raftdoc.tools.undo.obstacles import Obstacles
from raftdoc.tools.undo.reverting import Inverse, SelectedWrite, UndoConflict, invert
from raftdoc.tools.undo.selection import (
    LABEL_PREFIX,
    PROGRESS_ID,
    UNDO_COLLECTION,
    SelectedWrites,
    Selection,
    document_key,
    format_time,
)

Winner: TypeAlias = Literal["later", "undo"]
Progress: TypeAlias = Callable[[int, int], None]
"""A progress callback. It receives the number of finished writes, and the total number."""
_Page: TypeAlias = tuple[list[Version], str | None]

BATCH_CHANGES: Final = 100
"""The undo commits after this many changes or BATCH_BYTES, so that a transaction blocks other writers only briefly."""
BATCH_BYTES: Final = MIB
FEED_BATCH_S: Final = 0.01
"""How long the event loop's thread reads the change feed before it hands a batch to the undo's thread.

Each batch costs one thread switch. Limiting a batch by time also bounds its size in bytes.
"""
LISTED_CONFLICTS_MAX: Final = 1000
TIMEOUT_S: Final = 60.0
FIRST_PAGE_VERSIONS: Final = 4
"""The number of versions in the first request for a document's history. Each further request doubles it.

It is small because most documents have few later changes.
"""
UNFIT_STATUSES: Final = (HTTPStatus.REQUEST_ENTITY_TOO_LARGE, HTTPStatus.UNPROCESSABLE_ENTITY)


@dataclass(slots=True)
class UndoReport:
    """What an undo will do, or has done."""

    label: str
    """The label of the undo's own writes. Select this label to undo the undo."""
    counts: Counter[tuple[str, str]] = field(default_factory=Counter)
    """The number of reverted changes, keyed by collection and operation (`insert`, `update` or `delete`)."""
    conflict_count: int = 0
    conflicts: list[UndoConflict] = field(default_factory=list)
    """The first 1,000 conflicts."""
    kept_count: int = 0
    """The number of changes that are not reverted because they belong to an atomic write that has a conflict."""

    def add(self, inverse: Inverse) -> None:
        for change, _, _ in inverse.steps:
            operation = "insert" if change.old is None else "delete" if change.new is None else "update"
            self.counts[change.collection, operation] += 1
        self.conflict_count += len(inverse.conflicts)
        self.kept_count += inverse.kept_count
        self.conflicts += inverse.conflicts[: LISTED_CONFLICTS_MAX - len(self.conflicts)]


def undo(
    database: Database,
    *,
    label: str | None = None,
    user: str | None = None,
    since: datetime | None = None,
    until: datetime | None = None,
    collection: str | None = None,
    filter: Mapping[str, Any] | None = None,
    wins: Winner | None = None,
    dry_run: bool = False,
) -> UndoReport:
    """Revert the changes that meet all given conditions. After a failure, call again to resume the undo.

    `filter` selects a change if the document matches before or after it. `wins` decides the conflicts: `later` keeps
    what was written later, and `undo` overwrites it.

    Raises:
        InvalidUse: none of `label`, `user` and `since` is given, the history does not cover the time range, or the
            changes span the drop of a collection. Nothing was written then. Also raised if another undo interferes.
        UndoConflicts: there are conflicts, and `wins` is None.
    """
    since_ms, until_ms = (None if each is None else round(each.timestamp() * 1000) for each in (since, until))
    with closing(Undo(database, Selection(label, user, since_ms, until_ms, collection, filter), wins)) as work:
        report = work.plan()
        return report if dry_run else work.apply()


class Undo:
    def __init__(self, database: Database, selection: Selection, wins: Winner | None) -> None:
        if selection.label is None and selection.user is None and selection.since_ms is None:
            raise InvalidUse("an undo needs a selection: a label, a user or the time since which to undo")
        if (selection.since_ms or 0) > selection.last_ms:
            raise InvalidUse("since must not be later than until")
        if wins not in (None, "later", "undo"):
            raise InvalidUse(f"wins must be later or undo, not {wins!r:.60}")
        # Derive the label from the selection, so that a resumed undo gets the same label.
        self.label = f"{LABEL_PREFIX}{hashlib.sha256(repr(selection).encode()).hexdigest()[:8]}"
        self._database = database.with_options(
            label=self.label,
            timeout_s=TIMEOUT_S,
            exact=True,
            typed=False,
            missing_is_empty=True,
            consistency="linearizable",
            max_staleness_ms=None,
            idempotency_key=None,
        )
        self._selection, self._wins = selection, wins
        self._writes = SelectedWrites(selection)
        self._planned = UndoReport(self.label)
        self._report = UndoReport(self.label)
        """The report that `apply` returns.

        If planning excludes a write from the undo, the write's conflicts are added here before `apply` runs.
        """
        self._progress: Document | None = None

    def close(self) -> None:
        self._writes.close()

    def plan(self, show: Progress = lambda *_: None) -> UndoReport:
        """Return what `apply` would do now. Raise InvalidUse if the history does not cover the selection."""
        database, selection = self._database, self._selection
        if not (settings := database.info().get("changes") or {}).get("history"):
            raise InvalidUse(f"the database {database.name} keeps no history")
        # `complete_ms` is the time from which the feed is certain to have every change. Without a start time, the feed
        # begins at each shard's oldest change. Shards trim their logs independently, so a transaction before
        # `complete_ms` may be partly missing. With a start time, `complete_ms` is 0, because the feed itself fails if
        # any change is gone.
        complete_ms, start = round(time.time() * 1000) - (try_parse_duration(settings["keep"]) or 0), "start"
        if selection.since_ms is not None:
            complete_ms, start = 0, format_time(selection.since_ms)
        if selection.last_ms < complete_ms:
            raise InvalidUse(f"until is before the history: the earliest time is {format_time(complete_ms)}")
        # Safety: read the progress document, which every undo transaction writes, before reading the feed. `_revert`
        # checks that the document is unchanged, and so detects another undo that committed too late to appear in the
        # feed.
        self._progress = database[UNDO_COLLECTION].get(PROGRESS_ID)
        end = database.snapshot() if selection.until_ms is None else format_time(selection.until_ms)
        user = database._portal.run(_read_user(database._inner))
        obstacles = Obstacles(database, self._writes)
        try:
            self._writes.load(
                database.watch(resume_after=start, previous=True, until=end)._read_ahead(FEED_BATCH_S),
                complete_ms=complete_ms,
                read_versions=partial(_read_versions, database),
                is_trusted=lambda author: author == user,
                list_unique_values=obstacles.list_unique_values,
            )
        except Refused as error:
            if error.code != "compacted":
                raise
            raise InvalidUse(f"the selection begins before the history: {error.detail}") from error
        return self._plan_writes(obstacles, show)

    def plan_held(self, dropped_indexes: Container[tuple[str, str]], show: Progress) -> UndoReport:
        """Plan the undo of a migration, from the changes that the log retains for `migrate --undo`.

        The plan ignores the indexes in `dropped_indexes`, which the caller must drop before `apply`. The log does not
        retain other clients' writes. So such a write causes a conflict only if a current value differs from the value
        that the migration wrote.
        """
        database, inner = self._database, self._database._inner
        self._progress = database[UNDO_COLLECTION].get(PROGRESS_ID)
        watch = partial(AsyncWatch[Document], inner._caller, inner.name, build_path("dbs", inner.name), inner._options)
        end = database.snapshot()
        held = partial(watch, filter=None, snapshot=False, resume_after="start", previous=True, until=end, held=True)
        obstacles = Obstacles(database, self._writes, dropped_indexes)
        # Each earlier undo has stored a list of the writes that it reverted. `plan` trusts only the current user's
        # lists. Here every list is trusted, because this feed has only the changes retained for `migrate --undo`, and
        # only users who may run migrations can write such changes.
        changes = Watch(database._portal, held)._read_ahead(FEED_BATCH_S)
        self._writes.load(changes, list_unique_values=obstacles.list_unique_values)
        return self._plan_writes(obstacles, show)

    def _plan_writes(self, obstacles: Obstacles, show: Progress) -> UndoReport:
        database, writes, done, total = self._database, self._writes, 0, self._writes.count()
        for batch in _split_into_batches(writes):
            stored = _read_documents(database, batch)
            for write in batch:
                present = {each.key: writes.get_planned(each.key, stored[each.key]) for each in write.changes}
                inverse = invert(write, present, overwrites=self._wins == "undo")
                if blocked := self._plan_steps(obstacles, inverse):
                    inverse = write.keep([*inverse.conflicts, blocked])
                self._planned.add(inverse)
                if inverse.conflicts and not inverse.steps:
                    writes.deselect(write.id)
                    self._report.add(inverse)
            show(done := done + len(batch), total)
        return self._planned

    def _plan_steps(self, obstacles: Obstacles, inverse: Inverse) -> UndoConflict | None:
        """Add the steps that revert one write to the plan. If any step is impossible, return a conflict instead."""
        writes = self._writes
        for count, (change, before, after) in enumerate(inverse.steps):
            if reason := obstacles.find(change.collection, before, after):
                for earlier, document, _ in reversed(inverse.steps[:count]):
                    writes.set_planned(earlier.key, document)
                return UndoConflict(change.collection, change.id, reason)
            writes.set_planned(change.key, after)
        return None

    def apply(self, show: Progress = lambda *_: None) -> UndoReport:
        """Revert the planned writes.

        If `wins` is None, raise UndoConflicts on any conflict, including one that has arisen since planning.
        """
        self.check_decided(self._planned)
        done, total = 0, self._writes.count()
        for batch in _split_into_batches(self._writes):
            self._commit(batch)
            show(done := done + len(batch), total)
        return self._report

    def check_decided(self, found: UndoReport) -> None:
        """Raise UndoConflicts if a report has conflicts and the caller has not chosen which side wins."""
        if found.conflict_count and self._wins is None:
            detail = f"the undo has {found.conflict_count} conflicts: choose which side wins"
            raise UndoConflicts(
                detail, conflicts=found.conflicts, outcome="unknown" if self._report.counts else "not_applied"
            )

    def _commit(self, batch: Sequence[SelectedWrite]) -> None:
        progress = {"_id": PROGRESS_ID, "nonce": uuid4().hex}
        inverses: list[Inverse] = []

        def revert(transaction: Transaction) -> None:
            inverses[:] = self._revert(transaction, batch, progress)

        try:
            self._database.transaction(revert)
            self._progress = progress
        except Refused as error:
            is_unfit = isinstance(error, DuplicateKey) or error.status in UNFIT_STATUSES
            if not is_unfit or error.outcome != "not_applied":
                raise
            if len(batch) > 1:
                # Bisect the batch to find the write that a schema, an index or a limit rejects.
                self._commit(batch[: len(batch) // 2])
                self._commit(batch[len(batch) // 2 :])
                return
            first = batch[0].changes[0]
            inverses = [batch[0].keep([UndoConflict(first.collection, first.id, error.detail)])]
            self.check_decided(UndoReport(self.label, Counter(), 1, inverses[0].conflicts))
        for inverse in inverses:
            self._report.add(inverse)

    def _revert(self, transaction: Transaction, batch: Sequence[SelectedWrite], progress: Document) -> list[Inverse]:
        """Buffer the inverse of each write in the transaction, and list the writes' ids in the `progress` document."""
        if transaction[UNDO_COLLECTION].get(PROGRESS_ID) != self._progress:
            raise InvalidUse("another undo has written to this database meanwhile: run this one again")
        # Write a placeholder now, before reading the documents. Until its first write, a transaction keeps all its
        # reads in one snapshot, and may have to refresh that snapshot. In a sharded database, a refresh costs a
        # two-phase commit, and can pause all writers of the database.
        transaction[UNDO_COLLECTION].put({"_id": PROGRESS_ID})
        present, inverses = _read_documents(transaction, batch), []
        progress["writes"] = []
        for write in batch:
            inverses.append(inverse := invert(write, present, overwrites=self._wins == "undo"))
            self.check_decided(UndoReport(self.label, Counter(), len(inverse.conflicts), inverse.conflicts))
            if inverse.steps or not inverse.conflicts:
                progress["writes"].append(write.id)
            # Write every intermediate version of a document, not just the final one. The data then passes only through
            # states that existed before, so a unique index finds no false duplicate.
            for change, _, after in inverse.steps:
                present[change.key] = after
                if after is None:
                    transaction[change.collection].bulk_write([DeleteOne({"_id": change.id})])
                else:
                    transaction[change.collection].put(after)
        transaction[UNDO_COLLECTION].put(progress)
        return inverses


def _split_into_batches(writes: Iterable[SelectedWrite]) -> Iterator[list[SelectedWrite]]:
    batch, change_count, byte_count = list[SelectedWrite](), 0, 0
    for write in writes:
        batch.append(write)
        change_count += len(write.changes)
        byte_count += sum(len(orjson.dumps([change.old, change.new])) for change in write.changes)
        if change_count >= BATCH_CHANGES or byte_count >= BATCH_BYTES:
            yield batch
            batch, change_count, byte_count = [], 0, 0
    if batch:
        yield batch


async def _read_user(database: AsyncDatabase) -> str | None:
    user: str | None = (await database._caller.call("GET", "/v1/me", CallOptions())).json_object()["user"]
    return user


def _read_versions(database: Database, documents: Sequence[tuple[str, Any]]) -> list[Iterator[Version]]:
    """Return each document's versions. The first pages are read concurrently, and later pages on demand."""

    async def read_page(collection: str, id: Any, limit: int, cursor: str | None) -> _Page:
        with missing_is_answer("collection_not_found"):
            return await database._inner[collection]._read_history_page(id, limit, cursor)
        return [], None

    async def read_first_pages() -> list[_Page]:
        return await asyncio.gather(*[read_page(*each, FIRST_PAGE_VERSIONS, None) for each in documents])

    def continue_from(document: tuple[str, Any], page: _Page) -> Iterator[Version]:
        (versions, cursor), limit = page, FIRST_PAGE_VERSIONS
        yield from versions
        while cursor is not None:
            limit = min(2 * limit, LIST_LIMIT_MAX)
            versions, cursor = database._portal.run(read_page(*document, limit, cursor))
            yield from versions

    return [*map(continue_from, documents, database._portal.run(read_first_pages()))]


def _read_documents(source: Database | Transaction, batch: Sequence[SelectedWrite]) -> dict[bytes, Document | None]:
    """Return the current document for each change, by document key."""
    changes = [change for write in batch for change in write.changes]
    documents: dict[bytes, Document | None] = dict.fromkeys([change.key for change in changes])
    for name in dict.fromkeys(change.collection for change in changes):
        ids = [*{change.key: change.id for change in changes if change.collection == name}.values()]
        for start in range(0, len(ids), BATCH_CHANGES):
            found = source[name].get_many(ids[start : start + BATCH_CHANGES])
            documents |= {document_key(name, document["_id"]): document for document in found}
    return documents
