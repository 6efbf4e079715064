"""Finds the writes that an undo selects, and the later changes of their documents.

They are stored in an unnamed SQLite database, which moves to a temporary file when it grows.
"""

from __future__ import annotations

import math
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from itertools import groupby, islice, takewhile
from typing import Any, Final, NamedTuple, TypeAlias

import orjson

from raftdoc.client.errors import InvalidUse
from raftdoc.client.history import Version
from raftdoc.client.migrations.lease import RECORDS_COLLECTION, STEPS_COLLECTION
from raftdoc.client.values import Document
from raftdoc.client.watch import Change
from raftdoc.document import id_key, parse_id
from raftdoc.document.differences import compare_fields
from raftdoc.query.filters.filter import parse_filter
from raftdoc.tools.undo.reverting import SelectedChange, SelectedWrite, order_by_unique_values

VersionReader: TypeAlias = Callable[[Sequence[tuple[str, Any]]], Sequence[Iterator[Version]]]
"""Takes (collection, id) pairs, and returns the versions of each of those documents, newest first."""
UniqueValueLister: TypeAlias = Callable[[str, Document | None], set[bytes]]
"""Takes a collection and a document, and returns the document's keys in the unique indexes."""
CONCURRENT_HISTORIES: Final = 32
"""How many documents' histories are read concurrently. Reading them in turn would cost a round trip each."""

UNDO_COLLECTION: Final = "_undo"
PROGRESS_ID: Final = "progress"
LABEL_PREFIX: Final = "undo "
IGNORED_COLLECTIONS: Final = (RECORDS_COLLECTION, STEPS_COLLECTION)
"""The collections that record the progress of migrations. An undo never reverts them, because the migration runner
would then repeat steps whose writes are still in place.
"""
_AFTER_FEED: Final = 1 << 62
"""A number that is above the numbers of all changes from the feed, which are numbered in feed order.

Changes after the end of the feed are read from a document's history instead, newest first. They are numbered downwards
from this value.
"""
_SCHEMA: Final = """
    create table changes (number integer primary key, write, key, collection, paths, is_matched, versions, time_ms);
    create index changes_by_write on changes (write);
    create index changes_by_key on changes (key, number);
    -- The changes that `_order_simultaneous_changes` has moved, each with the number whose place it takes.
    create table reordered (number integer primary key, place);
    create view ordered as
        select *, coalesce (place, number) as position from changes left join reordered using (number);
    -- The selected writes. `rank` is their place in the undo, and null until it is known.
    create table selected (write primary key, is_atomic, rank);
    create index selected_by_rank on selected (rank);
    -- The transactions of earlier undos, and the writes that these have reverted.
    create table undos (number integer primary key, write, user, reverted);
    create index undos_by_write on undos (write);
    -- The transactions in which a migration has run a part of an `update_many` or a `delete_many`.
    create table chunks (write primary key);
    -- The writes that cancel each other out.
    create table cancelled (write primary key, is_undone);
    -- The last change of these paths that stays.
    create table touched (key, paths, number, primary key (key, paths));
    create table planned (key primary key, document);
    -- The documents that the plan has given a value of a unique index. Later steps may have taken it away.
    create table claims (value, key, primary key (value, key));
"""


class Selection(NamedTuple):
    """A change is selected if it meets all conditions that are not None."""

    label: str | None = None
    user: str | None = None
    since_ms: int | None = None
    until_ms: int | None = None
    collection: str | None = None
    filter: Mapping[str, Any] | None = None

    @property
    def last_ms(self) -> float:
        return math.inf if self.until_ms is None else self.until_ms

    def includes_time(self, time_ms: int) -> bool:
        return (self.since_ms or 0) <= time_ms <= self.last_ms

    def includes_author(self, change: Change[Any]) -> bool:
        return self.label in (None, change.label) and self.user in (None, change.user)


def document_key(collection: str, id: Any) -> bytes:
    """Return a key that identifies a document in the database. Equal ids, such as 1 and 1.0, get the same key."""
    return collection.encode() + b"\0" + id_key(parse_id(orjson.dumps(id).decode(), is_json=True))


def format_time(time_ms: int) -> str:
    return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


class SelectedWrites:
    def __init__(self, selection: Selection) -> None:
        self._selection = selection
        self._filter = None if selection.filter is None else parse_filter(dict(selection.filter), "/filter")
        self._tables = sqlite3.connect("")
        self._tables.executescript(_SCHEMA)
        self._run = self._tables.execute

    def close(self) -> None:
        self._tables.close()

    def load(
        self,
        changes: Iterable[Change[Document]],
        *,
        complete_ms: int = 0,
        read_versions: VersionReader | None = None,
        is_trusted: Callable[[str | None], bool] = lambda _: True,
        list_unique_values: UniqueValueLister = lambda *_: set(),
    ) -> None:
        """Read a change feed, and store the selected writes in the order in which to undo them.

        The feed must include the previous version of each document, and all changes of each write in the selected time
        range. It may lack changes from before `complete_ms`. If the selection has an end time, `read_versions` supplies
        the changes after that time. Otherwise the feed must reach the present.

        Each earlier undo has stored a list of the writes that it reverted. `is_trusted` takes the name of the user who
        ran such an undo, and returns whether to believe the list.

        Raises:
            InvalidUse: a selected collection was dropped or renamed, or the selection includes a time without history.
        """
        selection, gap_ms, removed = self._selection, None, dict[str, int]()
        for number, change in enumerate(changes):
            commit_ms = change.write["time_ms"] if change.write else change.time_ms
            is_in_range = selection.includes_time(commit_ms)
            if change.write is None and is_in_range and selection.since_ms is not None:
                gap_ms = max(change.time_ms, gap_ms or 0)
            is_candidate = change.write is not None and is_in_range and selection.includes_author(change)
            if change.operation in ("drop", "rename"):
                if is_candidate and selection.collection in (None, change.collection):
                    raise _build_removal_error(change.collection)
                removed[change.collection] = number
            elif change.collection not in (UNDO_COLLECTION, *IGNORED_COLLECTIONS):
                self._add_change(number, change, is_candidate=is_candidate)
            elif change.collection == UNDO_COLLECTION and commit_ms <= selection.last_ms:
                self._add_undo(number, change)
            elif change.collection == STEPS_COLLECTION and change.write and _is_chunk_record(change.document):
                self._run("insert or ignore into chunks values (?)", (change.write["id"],))
        if gap_ms is not None:
            raise InvalidUse(f"history was off at that time: the earliest time is {format_time(gap_ms + 1)}")
        self._divide_chunks()
        read_later = None if selection.until_ms is None else read_versions
        if read_later is not None:
            (versions,) = read_later([(UNDO_COLLECTION, PROGRESS_ID)])
            for count, version in enumerate(takewhile(lambda each: each.time_ms > selection.last_ms, versions)):
                self._add_undo(_AFTER_FEED - count, version)
        self._cancel_undone_writes(is_trusted)
        self._finish_selection(complete_ms, read_later)
        for collection, number in removed.items():
            query = "select 1 from changes join selected using (write) where collection = ? and number < ?"
            if self._run(query, (collection, number)).fetchone():
                raise _build_removal_error(collection)
        self._record_touched("write not in (select write from selected union all select write from cancelled)")
        self._order_simultaneous_changes(list_unique_values)
        self._rank_writes()

    def _finish_selection(self, complete_ms: int, read_later: VersionReader | None) -> None:
        if self._run("select 1 from changes join selected using (write) where time_ms < ?", (complete_ms,)).fetchone():
            raise InvalidUse(f"some selected changes are expiring: the earliest time is {format_time(complete_ms)}")
        if read_later is not None:
            self._add_later_changes(read_later)

    def _add_change(self, number: int, change: Change[Document], *, is_candidate: bool) -> None:
        key, old, new = document_key(change.collection, change.id), change.previous, change.document
        write = change.write or {"id": "", "time_ms": change.time_ms, "atomic": False}
        is_matched = (
            is_candidate
            and self._selection.collection in (None, change.collection)
            and (self._filter is None or any(each is not None and self._filter.matches(each) for each in (old, new)))
        )
        # Also store a change that does not match, if it is part of an atomic write. A later change of the same write
        # may match, and then the whole write is selected.
        may_be_selected = is_matched or (is_candidate and write["atomic"])
        if may_be_selected or self._run("select 1 from changes where key = ?", (key,)).fetchone():
            paths = [[]] if old is None or new is None else [field["path"] for field in compare_fields(old, new)]
            versions = orjson.dumps([change.id, old, new]) if may_be_selected else None
            row = number, write["id"], key, change.collection, orjson.dumps(paths), is_matched, versions
            self._run("insert into changes values (?, ?, ?, ?, ?, ?, ?, ?)", (*row, write["time_ms"]))
        if is_matched:
            self._run("insert or ignore into selected values (?, ?, null)", (write["id"], write["atomic"]))

    def _divide_chunks(self) -> None:
        """Split each chunk into one write per document, so that one conflict does not block the other documents.

        A chunk is one batch of a migration's `update_many` or `delete_many`. It is a transaction only in order to
        record the migration's progress, so it need not be undone atomically.
        """
        id, is_chunk = "write || '/' || hex(key)", "write in (select write from chunks)"
        self._run(f"delete from selected where {is_chunk}")
        self._run(f"replace into selected select {id}, false, null from changes where {is_chunk} and is_matched")
        self._run(f"update changes set write = {id} where {is_chunk}")

    def _add_undo(self, number: int, change: Change[Document] | Version) -> None:
        document = change.document or {}
        is_undo = (change.label or "").startswith(LABEL_PREFIX) and document.get("_id") == PROGRESS_ID
        if change.write is not None and is_undo and isinstance(listed := document.get("writes"), list):
            row = number, change.write["id"], change.user, orjson.dumps([*map(str, listed)])
            self._run("insert into undos values (?, ?, ?, ?)", row)

    def _add_later_changes(self, read_versions: VersionReader) -> None:
        query = "select key, collection, versions from changes join selected using (write) group by key"
        documents = ((key, collection, orjson.loads(versions)[0]) for key, collection, versions in self._run(query))
        while some := [*islice(documents, CONCURRENT_HISTORIES)]:
            for (key, collection, _), versions in zip(some, read_versions([each[1:] for each in some]), strict=True):
                self._add_later_versions(key, collection, versions)

    def _add_later_versions(self, key: bytes, collection: str, versions: Iterator[Version]) -> None:
        """Record the field paths that were changed after the selected time, except by writes that were undone since."""
        # Read the document's history from the newest version back to `last`, its last change in the selected time
        # range. The history is needed because the feed has only some of the changes after that range.
        find_last = "select write from changes where key = ? and time_ms <= ? order by number desc"
        (last,) = self._run(find_last, (key, self._selection.last_ms)).fetchone()
        for version in versions:
            # Look for the write under both of its possible ids: `_divide_chunks` appends the document key to the id if
            # the write was one batch of a migration's `update_many` or `delete_many`.
            if last in (ids := (version.write["id"], f"{version.write['id']}/{key.hex().upper()}")):
                return
            if not self._run("select 1 from cancelled where write in (?, ?)", ids).fetchone():
                is_whole = version.operation in ("insert", "delete")
                paths = [[]] if is_whole else [field["path"] for field in version.difference]
                self._run("replace into touched values (?, ?, ?)", (key, orjson.dumps(paths), _AFTER_FEED))
        raise InvalidUse(f"the selection reaches across a drop or a rename of {collection}, or a time without history")

    def _cancel_undone_writes(self, is_trusted: Callable[[str | None], bool]) -> None:
        """Deselect the writes that earlier undos have already reverted.

        Also deselect the writes that those undos made, unless the selection is by label.
        """
        number, find_next = _AFTER_FEED + 1, "select * from undos where number < ? order by number desc limit 1"
        while found := self._run(find_next, (number,)).fetchone():
            number, write, user, listed = found
            reverted = zip(orjson.loads(listed))
            if not is_trusted(user):
                # The user who ran this undo is not trusted, so its list of reverted writes may be false. Don't deselect
                # any write because of the list. But the list may also be true: if it names an earlier undo, that
                # earlier undo may really have been reverted, so discard the earlier undo's list too. At worst, this
                # causes extra conflicts to be reported.
                self._tables.executemany("delete from undos where write = ?", reverted)
            elif not self._run("select 1 from cancelled where write = ? and is_undone", (write,)).fetchone():
                self._run("insert or ignore into cancelled values (?, false)", (write,))
                self._tables.executemany("replace into cancelled values (?, true)", reverted)
        # Don't revert the writes of earlier undos, unless the user selects by label. Otherwise an undo of a time range
        # would revert its own writes when it is resumed.
        has_label = self._selection.label is not None
        self._run(
            "delete from selected where write in (select write from cancelled where is_undone or not ?)", (has_label,)
        )

    def _order_simultaneous_changes(self, list_values: UniqueValueLister) -> None:
        """Order the changes that share a commit time, so that each unique value is released before it is taken.

        The feed has no defined order for the changes that one transaction makes in different shards. If the undo
        reverted them in the wrong order, a unique index would report a false duplicate.
        """
        query = """
            select time_ms, collection, number, key, versions from changes join selected using (write)
            where versions is not null order by 1, 2, 3
        """
        for (_, collection), rows in groupby(self._run(query), lambda row: row[:2]):
            numbers, changes = [], []
            for _, _, number, key, versions in rows:
                _, old, new = orjson.loads(versions)
                numbers.append(number)
                changes.append((key, list_values(collection, old), list_values(collection, new)))
            moves = zip([numbers[index] for index in order_by_unique_values(changes)], numbers, strict=True)
            self._tables.executemany("insert into reordered values (?, ?)", [(a, b) for a, b in moves if a != b])

    def _rank_writes(self) -> None:
        """Order the writes for the undo: a write is reverted only after all later writes to the same documents.

        Reversing the feed is not enough, because the feed does not order cross-shard transactions. Writes to different
        documents are also ordered newest first, because a newer write may have taken a unique value that an older write
        released.
        """
        # A write's rank is its position in the undo order, in which newer writes come first. This query finds a newer
        # write to the same documents that has no rank yet. It checks only each document's next selected change: if that
        # change has a rank, all still newer changes of the document were ranked before it.
        find_later = """
            select later.write from changes own cross join selected later on later.write = (
                select write from changes following cross join selected using (write)
                where following.key = own.key and following.number > own.number order by following.number limit 1
            )
            where own.write = ? and later.write != own.write and later.rank is null limit 1
        """
        is_unranked, rank = "select 1 from selected where write = ? and rank is null", 0
        for (newest,) in self._run("select write from ordered order by time_ms desc, position desc"):
            waiting = [newest] if self._run(is_unranked, (newest,)).fetchone() else []
            while waiting:
                if later := self._run(find_later, waiting[-1:]).fetchone():
                    assert later[0] not in waiting, "the writes to the documents have no serial order"
                    waiting += later
                else:
                    self._run("update selected set rank = ? where write = ?", (rank := rank + 1, waiting.pop()))

    def count(self) -> int:
        return int(self._run("select count(*) from selected").fetchone()[0])

    def __iter__(self) -> Iterator[SelectedWrite]:
        """Yield the selected writes in the order in which they have to be undone."""
        rank, find_next = 0, "select write, is_atomic, rank from selected where rank > ? order by rank limit 1"
        query = (
            "select number, key, collection, is_matched, versions from ordered where write = ? order by position desc"
        )
        while found := self._run(find_next, (rank,)).fetchone():
            write, is_atomic, rank = found
            changes = []
            for number, key, collection, is_matched, versions in self._run(query, (write,)).fetchall():
                if versions is None:
                    raise InvalidUse("the history has only a part of a selected transaction")
                id, old, new = orjson.loads(versions)
                changes.append(
                    SelectedChange(key, collection, id, old, new, self._list_touched(key, number), is_matched)
                )
            yield SelectedWrite(write, is_atomic, changes)

    def _record_touched(self, condition: str, *parameters: str) -> None:
        statement = f"""
            insert into touched select key, paths, number from changes where {condition}
            on conflict (key, paths) do update set number = max(number, excluded.number)
        """
        self._run(statement, parameters)

    def _list_touched(self, key: bytes, number: int) -> list[list[str]]:
        found = self._run("select paths from touched where key = ? and number > ?", (key, number))
        return [path for (paths,) in found for path in orjson.loads(paths)]

    def deselect(self, write: str) -> None:
        """Exclude a write from the undo. Its changes can then conflict with the older selected writes."""
        self._run("delete from selected where write = ?", (write,))
        self._record_touched("write = ?", write)

    def get_planned(self, key: bytes, stored: Document | None) -> Document | None:
        """Return a document as it will be after the steps that are planned so far."""
        found = self._run("select document from planned where key = ?", (key,)).fetchone()
        return stored if found is None else orjson.loads(found[0])

    def claim_value(self, value: bytes, key: bytes) -> list[Document]:
        """Record that the undo will give the document `key` a unique index value.

        Return the other documents that were given this value earlier in the plan, in their latest planned state.
        """
        self._run("insert or ignore into claims values (?, ?)", (value, key))
        query = "select document from claims join planned using (key) where value = ? and key != ? and document != ?"
        return [orjson.loads(document) for (document,) in self._run(query, (value, key, b"null"))]

    def set_planned(self, key: bytes, document: Document | None) -> None:
        self._run("replace into planned values (?, ?)", (key, orjson.dumps(document)))


def _is_chunk_record(step: Document | None) -> bool:
    """Return whether a migration's journal record was written together with one batch of a bulk update or delete.

    The state `begun` identifies such a record: no other kind of migration step commits document writes in the same
    transaction as a record in that state.
    """
    return step is not None and step.get("state") == "begun"


def _build_removal_error(collection: str) -> InvalidUse:
    return InvalidUse(f"the selection reaches across a drop or a rename of {collection}, which cannot be undone")
