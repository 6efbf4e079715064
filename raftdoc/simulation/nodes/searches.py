"""Clients that write to a collection with a search index, and compare the index with a snapshot's documents."""

from __future__ import annotations

from collections.abc import Generator
from functools import partial
from typing import Final, cast

from raftdoc.database.statements.items import BulkItem
from raftdoc.document import id_key
from raftdoc.limits import MIB
from raftdoc.query.context import EvaluationContext
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.answers import FindResult, make_find_work
from raftdoc.query.reads.find import FindQuery
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_find
from raftdoc.query.search_indexes.view import SnapshotPartition
from raftdoc.simulation.nodes.clients import DATABASE, Client, WrongResponse
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import BulkMode

NOTES_COLLECTION: Final = "notes"
TEXT_INDEX: Final[dict[str, object]] = {"fields": {"t": "text"}}
"""A simulated node implements this index with `FakeSearchLibrary`."""
ID_COUNT: Final = 600
HOT_ID_COUNT: Final = 12
BULK_ID_COUNT: Final = 300
"""More documents than one build step takes, so that jobs overlap."""
YIELD_COUNT_CHOICES: Final = (0, 0, 2, 20)
"""The possible numbers of times that a read yields between taking its snapshot and reading the index."""


class SearchClient(Client):
    _has_index = False

    async def _run_operation(self) -> None:
        random, chance = self._random, self._random.random()
        if not self._has_index:
            answer = await self._send(
                lambda on, request: on.create_index(request, DATABASE, NOTES_COLLECTION, TEXT_INDEX)
            )
            self._has_index = answer.is_ok
        elif chance < 0.02:
            first = random.randrange(ID_COUNT - BULK_ID_COUNT)
            await self._write_ids(range(first, first + BULK_ID_COUNT))
        elif chance < 0.5:
            await self._write_ids(range(random.randrange(HOT_ID_COUNT), ID_COUNT, ID_COUNT // 2))
        else:
            read = PreparedRead.from_request(
                parse_find({"limit": 1}),
                partial(partial, self._check_index_and_find, random.choice(YIELD_COUNT_CHOICES)),
            )
            await self._send(
                lambda on, request: on.run_query(request, DATABASE, NOTES_COLLECTION, read, max_time_ms=None)
            )

    async def _write_ids(self, ids: range) -> None:
        """Give each document a new unique text, or randomly delete it."""
        version, items = self._new_unique_number(), []
        for id in ids:
            body, key = b'{"_id":%d,"t":"%d"}' % (id, version), id_key(id)
            is_deleted = self._random.random() < 0.2
            step = update_steps.delete_step(key) if is_deleted else update_steps.replace_step(key, body, upsert=True)
            items.append(BulkItem(id, step, None, len(body)))
        idempotency = self._new_idempotency_key(f"notes {version}")
        await self._send(
            lambda on, request: on.write_bulk(
                request, DATABASE, NOTES_COLLECTION, items, mode=BulkMode.UNORDERED, bytes_max=MIB
            ),
            idempotency,
        )

    def _check_index_and_find(
        self, wait_count: int, query: FindQuery, reader: DocumentReader, context: EvaluationContext
    ) -> Generator[FindResult | None, None, None]:
        """Compare the index with the snapshot, then run the find. A node without a replica forwards only the find."""
        for _ in range(wait_count):
            context.budget.is_waiting = True
            yield None
        for index in reader.indexes:
            split = yield from reader.search_index_view(index).partition_snapshot(context.budget)
            check_segments_and_delta(split, reader)
            self._world.increment_counter("segments_compared" if split.segments else "delta_compared")
        yield from make_find_work(query)(reader, context)


def check_segments_and_delta(split: SnapshotPartition, reader: DocumentReader) -> None:
    """Raise WrongResponse unless the segments and the delta hold each snapshot document once, in that version."""
    seen = [(key, body) for key in split.delta if (body := reader.get(key)) is not None]
    for segment, live in split.segments:
        rows = zip(segment.rows.id_keys(), cast(list[bytes], segment.searcher), live, strict=True)
        seen += [(key, body) for key, body, is_live in rows if is_live]
    stored = [*reader.scan(b"", None)]
    if sorted(seen) != stored:
        wrong = [body for _, body in sorted({*seen} ^ {*stored})[:3]]
        raise WrongResponse(f"I5: a derived index has {len(seen)} of {len(stored)} documents, and differs in {wrong}")
