"""The state after some more writes. They are done as apply does them, but are not written anywhere.

    draft = machine.draft()
    outcome = draft.do(command)       # of a TRANSACTION without checks
    with_them = draft.reader()        # if that was ok; the caller closes the reader, or else the draft

So every plan and every index reads exactly what it would read after the commit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

import msgpack

from raftdoc.errors import InvalidRequest
from raftdoc.ids import Index
from raftdoc.query.indexes.keys import IndexKeyMaker
from raftdoc.statemachine.changes_since import changed, query_of
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.database_slice import EMPTY_OPTIONS, DatabaseSlice
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.reader import DatabaseReader
from raftdoc.statemachine.refusal import Refused, Undecided
from raftdoc.storage.engine import Engine, EngineReads, EngineSnapshot
from raftdoc.storage.overlay import OverlaidSnapshot

FIRST_NEW_ID: Final = 1 << 31
"""Of collections that only a draft has: home gives out ids from 1 on."""


class DraftSlice(DatabaseSlice):
    """The slice of a draft. It may be in another thread than apply, so its partial indexes have filters of their own: a
    filter counts its tests in itself, and the counts decide which documents an index takes."""

    __slots__ = ()

    def collection(self, name: str) -> Collection | None:
        is_known = name in self.touched
        collection = super().collection(name)
        if collection is not None and not is_known:
            for index in collection.indexes:
                if index.definition.partial is not None:
                    index.maker = IndexKeyMaker(index.definition)
        return collection


class Draft:
    """One snapshot of a database. Its owner may use it in any thread, but only in one at a time."""

    def __init__(self, engine: Engine, snapshot: EngineSnapshot, begin: Callable[[EngineReads], DatabaseSlice]) -> None:
        """`begin` returns a slice that reads from the snapshot."""
        self._engine = engine
        self._snapshot = snapshot
        self._target = begin(OverlaidSnapshot(snapshot, {}))
        # Later than everything that is stored.
        staged = self._target.staged
        staged.index = Index(staged.index + 1)

    def create_collections(self, names: Iterable[str]) -> None:
        """Have collections of these names. A part of a database cannot create them itself, as home has to know them."""
        target = self._target
        missing = [name for name in names if target.collection(name) is None]
        for id_, name in enumerate(missing, FIRST_NEW_ID):
            target.add_collection(name, id_, target.staged.time_ms, EMPTY_OPTIONS)

    def do(self, command: bytes) -> Outcome:
        """Return the outcome that a command would have."""
        fields = msgpack.unpackb(command, use_list=False)
        progress = self._target.staged.progress
        progress.feature_level = max(progress.feature_level, fields[1])
        try:
            return self._target.handlers[fields[0]](self._target, fields)
        except (Refused, Undecided) as refusal:
            return refusal.outcome

    def has_changed(self, reads: Iterable[Sequence[Any]]) -> bool:
        """Return whether the change log outdates a read, which is a collection, a condition and an entry."""
        try:
            queries = [query_of(number, *read) for number, read in enumerate(reads)]
        except InvalidRequest:
            # The commit names the filter that it cannot check.
            return False
        return bool(changed(self._target.staged, queries))

    def reader(self) -> DatabaseReader:
        """Return the state after the writes."""
        snapshot = OverlaidSnapshot(self._snapshot, self._target.staged.changes)
        return DatabaseReader(self._engine, self._target.collections(), snapshot, service=self._target.service)

    def close(self) -> None:
        self._snapshot.close()
