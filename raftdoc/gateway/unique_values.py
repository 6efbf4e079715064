"""The values of unique indexes that the writes of a transaction take or give up."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple

import orjson

from raftdoc.database.database import Database
from raftdoc.errors import NotFound, NotIndexable
from raftdoc.gateway.command import Command
from raftdoc.limits import NS_PER_S
from raftdoc.node.parser import Parser
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.keys import IndexKeyMaker
from raftdoc.query.indexes.work import DocumentWork

KNOWN_NS: Final = 5 * NS_PER_S
"""How long a node goes by the indexes that it has seen. Intents are only advice."""
VALUES_MAX: Final = 4096
"""Of one statement. Arrays can have far more, which are left to the commit."""
MOVED_MAX: Final = 8192
"""The values that a transaction follows in a collection. With more, each read does all held writes again."""


class Versions(NamedTuple):
    """A document around a write, as JSON."""

    key: bytes
    """Of its id."""
    before: bytes | None
    after: bytes | None

    @property
    def byte_count(self) -> int:
        return len(self.before or b"") + len(self.after or b"")


class MovedValues:
    """Finds the documents of a collection whose writes depend on each other: they take or give up the same value.

    A value that a document only keeps is in the stored index, whether or not its writes are done.
    """

    def __init__(self, indexes: Sequence[IndexDefinition]) -> None:
        self._makers = [IndexKeyMaker(index) for index in indexes]
        self._first: dict[int, bytes] = {}
        """By the hash of a value, the first document that has moved it. A collision only links one too many."""
        self.index_count = len(indexes)
        self.write_count = 0
        self.linked: set[bytes] | None = set()
        """The keys of these documents. None: any document may be among them."""

    def add(self, written: Sequence[Versions]) -> None:
        """Follow the next writes."""
        for key, before, after in written:
            if self.linked is None:
                break
            try:
                values = _keys(self._makers, before) ^ _keys(self._makers, after)
            except NotIndexable:
                # The trial of the write reports this error.
                values = None
            if values is None or len(self._first) + len(values) > MOVED_MAX:
                self.linked = None
            elif others := {self._first.setdefault(hash(value), key) for value in values} - {key}:
                self.linked |= {key, *others}
        self.write_count += len(written)


class TakenValues:
    """Each taken value gets a write intent, as a document does."""

    def __init__(self, database: Database, parser: Parser) -> None:
        self._database = database
        self._parser = parser
        self._known: dict[tuple[str, str], list[IndexDefinition]] = {}
        self._known_until_ns = 0

    async def taken(self, command: Command, collection: str, written: Sequence[Versions]) -> list[bytes]:
        """Return a key for each unique value that these documents get."""
        written = [each for each in written if each.after is not None]
        indexes = await self._indexes(command, collection) if written else []
        if not indexes:
            return []
        byte_count = sum([each.byte_count for each in written]) * len(indexes)
        keys = islice(_new_keys(indexes, written), VALUES_MAX)
        return await self._parser.run(lambda: [*keys], byte_count, command.request.deadline_ns)

    async def _indexes(self, command: Command, collection: str) -> list[IndexDefinition]:
        database, now_ns = self._database, self._database.now_ns()
        if now_ns > self._known_until_ns:
            self._known, self._known_until_ns = {}, now_ns + KNOWN_NS
        known, place = self._known, (command.database, collection)
        if place not in known:
            known[place] = await unique_indexes(database, command, collection)
        return known[place]


async def unique_indexes(database: Database, command: Command, collection: str) -> list[IndexDefinition]:
    """Return the unique indexes of a collection that are ready or being built."""
    request, indexes = command.step(), []
    # Only the home group has unique indexes, so a write does not depend on all parts for this.
    request.part = database.home_of(command.database)
    with suppress(NotFound):
        indexes = [each.info.definition for each in await database.list_indexes(request, command.database, collection)]
    return [index for index in indexes if index.unique and index.state != "failed"]


def _new_keys(indexes: Iterable[IndexDefinition], written: Iterable[Versions]) -> Iterator[bytes]:
    makers = [IndexKeyMaker(index) for index in indexes]
    # The trial of the write reports this error.
    with suppress(NotIndexable):
        for _, before, after in written:
            yield from sorted(_keys(makers, after) - _keys(makers, before))


def _keys(makers: Iterable[IndexKeyMaker], text: bytes | None) -> set[bytes]:
    if text is None:
        return set()
    document, work = orjson.loads(text), DocumentWork(len(text))
    # No id key begins with a zero.
    return {
        b"\0%b\0%b" % (maker.name.encode(), key) for maker in makers for key in maker.entries(document, work).entries
    }
