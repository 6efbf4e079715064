"""An in-memory stand-in for the new database, and a clock that moves only on request.

The target records its writes and fences in order. A real node cannot show that order, which decides what an
interruption or a delayed request leaves behind.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Collection, Sequence
from typing import Any, Self

import orjson

from raftdoc.tools.backup.manifest import StoredCollection
from raftdoc.tools.backup.new_database import NewDatabase
from raftdoc.tools.backup.records import Record
from raftdoc.tools.mongodb.documents import storage_key
from raftdoc.tools.mongodb.forms import is_view


class FakeClock:
    """Replaces the modules `time` and `asyncio` in the module under test."""

    timeout = staticmethod(asyncio.timeout)

    def __init__(self) -> None:
        self.now_s = 1000.0
        self.sleeps_s: list[float] = []

    def monotonic(self) -> float:
        return self.now_s

    def time_ns(self) -> int:
        return 1_800_000_000 * 10**9

    async def sleep(self, duration_s: float) -> None:
        self.sleeps_s.append(duration_s)
        self.now_s += max(0, duration_s)


class MemoryTarget:
    """Serves as both a `Target` and its `NewDatabase`. Queries ignore their filters."""

    name, stored_name = "shop", "shop.restoring"

    def __init__(self) -> None:
        self.new = self
        self.log: list[str] = []
        self.documents: dict[str, dict[bytes, Record]] = {}
        self.view_names: list[str] = []
        self.aligned: list[StoredCollection] = []
        """The argument of the last `sync_definitions`."""
        self.checkpoint: dict[str, Any] | None = None
        self.has_lifted = False
        self.differing: list[str] = []
        """What the next `sync_definitions` returns."""
        self.build_results: list[list[str] | None] = []
        """What the next calls of `index_failures` for any collections return."""
        self.is_expired = False
        self.expiry_times_ms: list[int] = []
        self.loses_writes = False

    def take_log(self) -> list[str]:
        log, self.log = self.log, []
        return log

    def ids(self, name: str) -> list[Any]:
        return [record.id for record in self.documents[name].values()]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    async def load_checkpoint(self, source: str) -> dict[str, Any] | None:
        return self.checkpoint

    async def create(self, index: int, note: dict[str, Any], collections: object, parts: int) -> None:
        self.documents, self.checkpoint = {}, note
        self.log.append(f"start at {index}")

    async def note(self, note: dict[str, Any]) -> None:
        self.checkpoint = note
        self.log.append(f"checkpoint {note['collection']}")

    async def wait_for_writes(self) -> None:
        self.log.append("settle")

    async def fence_late_writes(self) -> None:
        self.log.append("fence")

    reject_later_writes = NewDatabase.reject_later_writes

    async def publish(self) -> None:
        self.log.append("publish")

    async def create_collection(self, collection: StoredCollection) -> None:
        self.documents[collection.name] = {}
        self.log.append(f"create {collection.name}")

    async def drop(self, name: str) -> None:
        del self.documents[name]
        self.log.append(f"drop {name}")

    async def sync_definitions(self, collections: Collection[StoredCollection]) -> list[str]:
        self.log.append(" ".join(["align", *(each.name for each in collections)]))
        self.documents |= {each.name: {} for each in collections if is_view(each)}
        differing, self.differing, self.has_lifted, self.aligned = self.differing, [], False, [*collections]
        return differing

    async def take(self, records: Sequence[Record]) -> None:
        for record in () if self.loses_writes else records:
            self.log.append(f"{record.operation} {record.id}")
            if record.operation == "delete":
                self.documents[record.collection].pop(storage_key(record.id), None)
            else:
                self.documents[record.collection][storage_key(record.id)] = record

    add = take

    async def restore_insertion_order(self, name: str, records: Sequence[Record]) -> None:
        self.log += [f"place {record.id} at {record.order}" for record in records]

    async def fetch_document_counts(self) -> dict[str, int]:
        return {name: len(documents) for name, documents in self.documents.items()}

    async def list_views(self) -> list[str]:
        return self.view_names

    async def fetch_stored_documents(self, name: str, records: Sequence[Record]) -> dict[bytes, bytes]:
        keys = {storage_key(record.id) for record in records}
        return {key: record.line for key, record in self.documents[name].items() if key in keys}

    async def find_missing_or_different(self, name: str, records: Sequence[Record]) -> list[Record]:
        stored = await self.fetch_stored_documents(name, records)
        return [record for record in records if record.document not in stored.values()]

    async def id_pages(self, name: str, filter_: object) -> AsyncGenerator[list[Any], None]:
        for id in self.ids(name):
            assert name in self.documents, "a node rejects a query of a dropped collection"
            yield [id]

    async def nth_value(self, name: str, filter_: object, field: str, position: int) -> Any:
        values = [orjson.loads(record.line)[field] for record in self.documents[name].values()]
        return values[position] if position < len(values) else None

    async def has_unexpired(self, collection: StoredCollection, records: Sequence[Record], now_ms: int) -> bool:
        self.expiry_times_ms.append(now_ms)
        return not self.is_expired

    async def index_failures(self, collections: Collection[StoredCollection]) -> list[str] | None:
        if not collections:
            return []
        self.log.append(" ".join(["poll", *(each.name for each in collections)]))
        return self.build_results.pop(0) if self.build_results else []
