"""Finds the writes that an undo selects, and the later changes of their documents.

They are stored in an unnamed SQLite database, which moves to a temporary file when it grows.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import UTC, datetime
from itertools import takewhile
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
from raftdoc.tools.undo.reverting import SelectedChange, SelectedWrite

VersionReader: TypeAlias = Callable[[str, Any], Iterator[Version]]
"""Yields the versions of the document with this collection and id, newest first."""

UNDO_COLLECTION: Final = "_undo"
PROGRESS_ID: Final = "progress"
IGNORED_COLLECTIONS: Final = (RECORDS_COLLECTION, STEPS_COLLECTION)
"""With a reverted record, a runner of migrations would repeat steps whose writes are not undone yet."""
_AFTER_FEED: Final = 1 << 62
"""Changes that come from the history of a document, newest first, are numbered downwards from here."""
_SCHEMA: Final = """
    create table changes (number integer primary key, write, key, collection, paths, is_matched, versions, time_ms);
    create index changes_by_write on changes (write);
    create index changes_by_key on changes (key, number);
    -- The selected writes. `rank` is their place in the undo, and null until it is known.
    create table selected (write primary key, is_atomic, rank);
    create index selected_by_rank on selected (rank);
    -- The transactions of earlier undos, and the writes that these have reverted.
    create table undos (number integer primary key, write, reverted);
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

    def includes_time(self, time_ms: int) -> bool:
        return (self.since_ms or 0) <= time_ms and (self.until_ms is None or time_ms <= self.until_ms)

    def includes_author(self, change: Change[Any]) -> bool:
        return self.label in (None, change.label) and self.user in (None, change.user)


def document_key(collection: str, id: Any) -> bytes:
    """Return the same bytes for all spellings of an id, such as 1 and 1.0."""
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
        is_held: bool = False,
    ) -> None:
        """Read a feed of the database with previous documents, from before the selection to the present.

        Before `complete_ms`, the feed may lack changes. With `read_versions`, the feed must be in the order of time. It
        is then read only to the end of the selection, and the later changes come from the selected documents' history.
        If the selection `is_held`, changes without history are from before its first write.

        Raises:
            InvalidUse: the selection reaches across a drop, or into a time without history.
        """
        selection, gap_ms, removed, is_cut = self._selection, None, dict[str, int](), False
        for number, change in enumerate(changes):
            if read_versions and selection.until_ms is not None and (is_cut := change.time_ms > selection.until_ms):
                break
            is_in_range = selection.includes_time(change.write["time_ms"] if change.write else change.time_ms)
            if change.write is None and is_in_range and selection.since_ms is not None:
                gap_ms = max(change.time_ms, gap_ms or 0)
            is_candidate = change.write is not None and is_in_range and selection.includes_author(change)
            if change.operation in ("drop", "rename"):
                if is_candidate and selection.collection in (None, change.collection):
                    raise _build_removal_error(change.collection)
                removed[change.collection] = number
            elif change.collection not in (UNDO_COLLECTION, *IGNORED_COLLECTIONS):
                self._add_change(number, change, is_candidate=is_candidate)
            elif change.collection == UNDO_COLLECTION:
                self._add_undo(number, change)
        if gap_ms is not None and not is_held:
            raise InvalidUse(f"history was off at that time: the earliest time is {format_time(gap_ms + 1)}")
        self._finish_selection(complete_ms, read_versions if is_cut else None)
        for collection, number in removed.items():
            query = "select 1 from changes join selected using (write) where collection = ? and number < ?"
            if self._run(query, (collection, number)).fetchone():
                raise _build_removal_error(collection)
        self._record_touched("write not in (select write from selected union all select write from cancelled)")
        self._rank_writes()

    def _finish_selection(self, complete_ms: int, read_later: VersionReader | None) -> None:
        if read_later is not None:
            versions, until_ms = read_later(UNDO_COLLECTION, PROGRESS_ID), self._selection.until_ms or 0
            for count, version in enumerate(takewhile(lambda each: each.time_ms > until_ms, versions)):
                self._add_undo(_AFTER_FEED - count, version)
        self._cancel_undone_writes()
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
        # A later change of an atomic write may still select all of it.
        may_be_selected = is_matched or (is_candidate and write["atomic"])
        if may_be_selected or self._run("select 1 from changes where key = ?", (key,)).fetchone():
            paths = [[]] if old is None or new is None else [field["path"] for field in compare_fields(old, new)]
            versions = orjson.dumps([change.id, old, new]) if may_be_selected else None
            row = number, write["id"], key, change.collection, orjson.dumps(paths), is_matched, versions
            self._run("insert into changes values (?, ?, ?, ?, ?, ?, ?, ?)", (*row, write["time_ms"]))
        if is_matched:
            self._run("insert or ignore into selected values (?, ?, null)", (write["id"], write["atomic"]))

    def _add_undo(self, number: int, change: Change[Document] | Version) -> None:
        if change.write is not None and change.document is not None:
            row = number, change.write["id"], orjson.dumps(change.document.get("writes", []))
            self._run("insert into undos values (?, ?, ?)", row)

    def _add_later_changes(self, read_versions: VersionReader) -> None:
        """Record the paths that were changed after the end of the feed, by writes that are not cancelled."""
        documents = "select key, collection, versions from changes join selected using (write) group by key"
        for key, collection, versions in self._run(documents):
            (last,) = self._run("select write from changes where key = ? order by number desc", (key,)).fetchone()
            for version in read_versions(collection, orjson.loads(versions)[0]):
                if version.write["id"] == last:
                    break
                if not self._run("select 1 from cancelled where write = ?", (version.write["id"],)).fetchone():
                    is_whole = version.operation in ("insert", "delete")
                    paths = [[]] if is_whole else [field["path"] for field in version.difference]
                    self._run("replace into touched values (?, ?, ?)", (key, orjson.dumps(paths), _AFTER_FEED))
            else:
                raise InvalidUse(
                    f"the selection reaches across a drop or a rename of {collection}, or a time without history"
                )

    def _cancel_undone_writes(self) -> None:
        """Deselect the writes that are already undone, and the undos themselves unless a label selects them."""
        for write, reverted in self._run("select write, reverted from undos order by number desc"):
            if not self._run("select 1 from cancelled where write = ? and is_undone", (write,)).fetchone():
                self._run("insert or ignore into cancelled values (?, false)", (write,))
                self._tables.executemany("replace into cancelled values (?, true)", zip(orjson.loads(reverted)))
        # Without this rule, a selection by time would include its own first half when it is resumed.
        has_label = self._selection.label is not None
        self._run(
            "delete from selected where write in (select write from cancelled where is_undone or not ?)", (has_label,)
        )

    def _rank_writes(self) -> None:
        """Order the writes so that each comes after all later writes to its documents.

        The reverse of the feed is not enough: it orders the changes of a document, but not cross-shard transactions.
        Unrelated writes are ordered by their time, because a unique value can pass between documents of two shards.
        """
        # The next selected change of each document is enough: if that has a rank, so have all after it.
        find_later = """
            select later.write from changes own cross join selected later on later.write = (
                select write from changes following cross join selected using (write)
                where following.key = own.key and following.number > own.number order by following.number limit 1
            )
            where own.write = ? and later.write != own.write and later.rank is null limit 1
        """
        is_unranked, rank = "select 1 from selected where write = ? and rank is null", 0
        for (newest,) in self._run("select write from changes order by time_ms desc, number desc"):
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
        while found := self._run(find_next, (rank,)).fetchone():
            write, is_atomic, rank = found
            query = "select number, key, collection, is_matched, versions from changes where write = ? order by 1 desc"
            changes = []
            for number, key, collection, is_matched, versions in self._run(query, (write,)).fetchall():
                if versions is None:
                    raise InvalidUse(
                        "the time range divides a transaction, because its shards' clocks differ: widen it"
                    )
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
        """Leave a write in place. For the older ones, it then counts as a later write."""
        self._run("delete from selected where write = ?", (write,))
        self._record_touched("write = ?", write)

    def get_planned(self, key: bytes, stored: Document | None) -> Document | None:
        """Return a document as it will be after the steps that are planned so far."""
        found = self._run("select document from planned where key = ?", (key,)).fetchone()
        return stored if found is None else orjson.loads(found[0])

    def claim_value(self, value: bytes, key: bytes) -> list[Document]:
        """Record that a document is to get a unique value. Return the other planned documents that were to get it."""
        self._run("insert or ignore into claims values (?, ?)", (value, key))
        query = "select document from claims join planned using (key) where value = ? and key != ? and document != ?"
        return [orjson.loads(document) for (document,) in self._run(query, (value, key, b"null"))]

    def set_planned(self, key: bytes, document: Document | None) -> None:
        self._run("replace into planned values (?, ?)", (key, orjson.dumps(document)))


def _build_removal_error(collection: str) -> InvalidUse:
    return InvalidUse(f"the selection reaches across a drop or a rename of {collection}, which cannot be undone")
