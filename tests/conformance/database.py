"""An in-process database: a `DatabaseMachine` on the in-memory engine, driven by log entries."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, TypeVar

import orjson

from raftdoc.document import id_key, parse_document, with_id
from raftdoc.errors import DuplicateKey, NotFound
from raftdoc.ids import GroupId, Incarnation, Index, Term
from raftdoc.query.context import EvaluationContext
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.reads.prepared import READ_KINDS
from raftdoc.raft.messages import Entry, EntryKind
from raftdoc.statemachine import commands
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.outcome import Outcome, StoredDocument
from raftdoc.storage.keyspace import GroupKeys
from raftdoc.storage.memory import MemoryEngine

Result = TypeVar("Result")

NOW_MS = 1_750_000_000_000
NOW = {"$date": "2025-06-15T15:06:40Z"}
"""The fixed current time of every step, as milliseconds and as an extended JSON date."""


class InProcessDatabase:
    """An unsharded database. See `parts` for the sharded variant."""

    def __init__(self) -> None:
        self.engine = MemoryEngine()
        self.machine = DatabaseMachine(self.engine, GroupKeys(GroupId(7), Incarnation(1)))
        self._next_id = 0

    def apply(self, command: bytes) -> Outcome:
        """Apply one command in its own log entry."""
        index = Index(self.machine.applied_index + 1)
        entry = Entry(index, Term(1), EntryKind.COMMANDS, NOW_MS, commands.encode_batch([command]))
        ((outcome,),) = self.machine.apply([entry])
        return outcome

    def shard_of(self, key: bytes) -> InProcessDatabase:
        """Return the shard that holds the document with this id key."""
        return self

    def read(self, kind: str, query: Any, body: dict[str, Any], collection: str, context: EvaluationContext) -> Any:
        """Run a read request and return its result. `kind` is a key of `asked.KINDS`."""
        reader = self.machine.open_reader()
        try:
            work = READ_KINDS[kind][1](query)
            return run_to_completion(work(reader.collection(collection), context._replace(reader=reader)))
        finally:
            reader.close()

    def create_collection(self, name: str) -> None:
        self.apply(commands.create_collection(name))

    def drop_collection(self, name: str) -> None:
        self.apply(commands.drop_collection(name))

    def add_index(self, collection: str, specification: dict[str, Any]) -> None:
        """Create an index and build it."""
        self.apply(commands.create_index(collection, parse_index_definition(specification)))
        for machine in self.machines():
            for build in machine.index_work.index_builds():
                index = Index(machine.applied_index + 1)
                command = commands.build_index(*build.ref, build.built_to, None)
                machine.apply([Entry(index, Term(1), EntryKind.COMMANDS, NOW_MS, commands.encode_batch([command]))])

    def machines(self) -> list[DatabaseMachine]:
        return [self.machine]

    def insert(self, collection: str, documents: list[dict[str, Any]]) -> None:
        """Insert documents. A document without an id gets the next object id.

        Raises:
            InvalidDocument: a value is not a valid document.
            DuplicateKey: an id already exists.
        """
        self.create_collection(collection)
        for document in documents:
            parsed = parse_document(orjson.dumps(document))
            id_ = self.new_id() if parsed.id is None else parsed.id
            outcome = self.shard_of(id_key(id_)).apply(commands.create(collection, id_, with_id(parsed.normal, id_)))
            if outcome.code != "ok":
                raise DuplicateKey(f"{outcome.code}: {id_!r}")

    def new_id(self) -> dict[str, Any]:
        self._next_id += 1
        return {"$oid": f"{self._next_id:024x}"}

    def stored_documents(self, collection: str) -> list[StoredDocument]:
        """Return the documents in the order of their ids."""
        return list(self.machine.list_documents(collection, limit=1 << 30, bytes_max=1 << 40)[0])

    def documents(self, collection: str) -> Iterator[dict[str, Any]]:
        """Iterate over the documents in id order. A missing collection yields nothing."""
        try:
            listed = self.stored_documents(collection)
        except NotFound:
            return
        for stored in listed:
            yield orjson.loads(stored.body)


def run_to_completion(steps: Iterator[Result | None]) -> Result:
    """Run a query generator to its end, and return its last value."""
    *_, answer = steps
    assert answer is not None
    return answer
