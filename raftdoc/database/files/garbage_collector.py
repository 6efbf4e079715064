"""Deletes the chunks that no longer belong to a file. Runs on the node that leads the database.

Each deletion note in `fs.upkeep` names a file id and the time after which its chunks may be deleted. The collector
renews a note before it deletes the chunks. That keeps other nodes from deleting them concurrently, and lets an upload
that is still running detect that it was abandoned.

A driver may reuse the id of a deleted file once it has deleted the chunks, and nothing shows that such an upload is in
progress. So the note for a deleted file names one of the old chunks, and is valid only while that chunk exists.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any, Final

import orjson

from raftdoc.access.buckets import bucket_of
from raftdoc.cluster.services import NodeServices
from raftdoc.database.files.layout import CHUNKS, FILES, UPKEEP
from raftdoc.database.files.versions import build_delete, build_deletion_note, find_chunk_ids
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.store import DocumentStore, find_first_page, get_document_or_none
from raftdoc.document import DocumentId, check_id
from raftdoc.document.tagged import date_ms_of
from raftdoc.errors import Conflict, InvalidRequest, PreconditionFailed, suppress_missing
from raftdoc.ids import GroupId
from raftdoc.limits import DOCUMENT_BYTES_MAX, NS_PER_MS
from raftdoc.node.replica import Replica
from raftdoc.primitives.type_tags import OBJECT_ID_TAG
from raftdoc.query.expressions.calendar import tagged_date
from raftdoc.routing.callers import CallerResolver
from raftdoc.routing.directory import database_machine
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.statemachine.catalog.machine import DatabaseRecord
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.shards.service import distribution_from_dict

log = logging.getLogger("raftdoc.database")

ROUND_INTERVAL_S: Final = 10
FILE_BUDGET_MS: Final = 60 * 1000
"""The time that one round may spend on one file. A large file takes several rounds."""
DATABASE_BUDGET_MS: Final = 60 * 1000
"""After this time, a round stops fetching notes of one database, because the other databases are waiting."""
NOTES_PER_BATCH: Final = 100
CHUNKS_PER_BATCH: Final = 256
FIRST_OBJECT_ID: Final = {OBJECT_ID_TAG: "0" * 24}


class ChunkGarbageCollector:
    def __init__(self, services: NodeServices, callers: CallerResolver, store: DocumentStore) -> None:
        self._node = services.node
        self._directory = services.directory
        self._callers = callers
        self._store = store
        self._background_tasks = services.background_tasks
        self._due_ms: dict[GroupId, int] = {}
        """When to check each database next. A database without notes is left out until its group applies an entry."""

    def on_applied(self, replica: Replica) -> None:
        """Schedule a database with files for the next round.

        On a new leader, the first entry of its term triggers this.
        """
        if replica.is_leader:
            self._due_ms[replica.group] = 0

    async def run(self) -> None:
        """Check the databases that this node leads when they are due; runs until cancelled."""
        while True:
            now_ms = self._store.wall_ms()
            for group in [group for group, due_ms in self._due_ms.items() if due_ms <= now_ms]:
                await self._process_database(group)
            await asyncio.sleep(ROUND_INTERVAL_S)

    async def _process_database(self, group: GroupId) -> None:
        """Process the due notes of a database, and schedule its next check. After a failure, the database stays due."""
        replica, record = self._node.replicas.get(group), self._directory.owning_database(group)
        is_other_shard = record is not None and record.group != group
        if replica is None or not replica.is_leader or not _has_upkeep_collection(replica) or is_other_shard:
            del self._due_ms[group]
            return
        if record is None or not self._directory.is_complete(record.name):
            return
        with self._background_tasks.suppress_failure("deleting chunks of files", group):
            applied_index = replica.machine.applied_index
            await self.collect_garbage(record.name)
            due_ms = await self._next_due_ms(record, database_machine(replica))
            if replica.machine.applied_index != applied_index:
                # The query may have missed a note that was written in the meantime.
                return
            if due_ms is None:
                del self._due_ms[group]
            else:
                self._due_ms[group] = due_ms

    async def _next_due_ms(self, record: DatabaseRecord, machine: DatabaseMachine) -> int | None:
        """Return when the earliest note of a database is due, or None if it has no notes."""
        if record.parts and not distribution_from_dict(machine.collection(UPKEEP).options).is_whole:
            # A user created `fs.upkeep` as a sharded collection. Writes to other shards do not trigger `on_applied`, so
            # check in every round.
            return 0
        earliest = {"filter": _deletion_notes_filter({"$type": "date"}), "sort": {"delete_after": 1}, "limit": 1}
        notes, _ = await find_first_page(
            self._store, self._build_internal_request(record), record.name, UPKEEP, earliest
        )
        if not notes:
            return None
        # Users can write arbitrary documents to this collection, for example one with an array of dates.
        due = notes[0]["delete_after"]
        return date_ms_of(due) if isinstance(due, dict) else 0

    async def collect_garbage(self, database: str) -> None:
        """Delete the chunks of all due notes, spending at most about DATABASE_BUDGET_MS.

        A database that is being restored is skipped. Its notes are old, but it has to match its backup until the
        restore is complete.

        Users can write to the same collections, and add schemas and indexes to them. If that causes a write to be
        rejected, the note is left for a later round.
        """
        until_ns = self._store.now_ns() + DATABASE_BUDGET_MS * NS_PER_MS
        while self._directory.is_complete(database) and (record := self._directory.database_record(database)):
            now: Any = tagged_date(self._store.wall_ms(), "")
            due = _deletion_notes_filter({"$lte": now})
            notes, _ = await find_first_page(
                self._store,
                self._build_internal_request(record),
                database,
                UPKEEP,
                {"filter": due, "limit": NOTES_PER_BATCH},
            )
            refusal = None
            for note in notes:
                try:
                    await self._process_deletion_note(record, note)
                except PreconditionFailed:
                    # An upload or another node has just renewed the note.
                    continue
                except (InvalidRequest, Conflict) as error:
                    refusal = error.code
            if refusal is not None:
                log.warning("chunks of a file cannot be deleted database=%s code=%s", database, refusal)
            if refusal is not None or len(notes) < NOTES_PER_BATCH or self._store.now_ns() >= until_ns:
                return

    async def _process_deletion_note(self, record: DatabaseRecord, note: dict[str, Any]) -> None:
        database, id, file = record.name, note["_id"], note["files_id"]
        stored = await get_document_or_none(self._store, self._build_internal_request(record), database, UPKEEP, id)
        if stored is None or orjson.loads(stored.body) != note:
            return
        chunk = check_id(note["chunk"]) if "chunk" in note else None
        renewed = build_deletion_note(id, file, self._store.wall_ms() + 2 * FILE_BUDGET_MS, chunk)
        mine = await self._store.put_document(
            self._build_internal_request(record),
            database,
            UPKEEP,
            id,
            renewed,
            if_match=stored.revision,
            if_none_match=False,
        )
        if await get_document_or_none(self._store, self._build_internal_request(record), database, FILES, file) is None:
            if chunk is None:
                await self._delete_chunks(self._build_internal_request(record), database, {"files_id": {"$eq": file}})
            else:
                await self._delete_old_chunks(record, file, chunk)
            await self._store.chunk_access.release(
                self._build_internal_request(record), database, bucket_of(FILES), file
            )
        await self._store.commit_transaction(
            self._build_internal_request(record),
            database,
            [],
            [build_delete(UPKEEP, id, revision=mine.revision)],
            bytes_max=DOCUMENT_BYTES_MAX,
            answer=None,
        )

    async def _delete_old_chunks(self, record: DatabaseRecord, file: DocumentId, last: DocumentId) -> None:
        """Delete the chunks of a file while the marker chunk `last` still exists, and delete `last` at the end."""
        request, database = self._build_internal_request(record), record.name
        while True:
            found = await find_chunk_ids(self._store, request.fork(), database, file, CHUNKS_PER_BATCH)
            # Safety: if the marker chunk still exists after the search, the search cannot have found chunks of a new
            # upload.
            if await get_document_or_none(self._store, request.fork(), database, CHUNKS, last) is None:
                return
            others = [id for id in found if id != last]
            gone = {"_id": {"$in": others or [last]}, "files_id": {"$eq": file}}
            await self._delete_chunks(request.fork(), database, gone)
            if not others:
                return

    async def _delete_chunks(self, request: Request, database: str, filter: Any) -> None:
        with suppress_missing("collection"):
            await self._store.change_documents(
                request, database, CHUNKS, UpdateSpec(filter=filter, is_delete=True, multi=True)
            )

    def _build_internal_request(self, record: DatabaseRecord) -> Request:
        """Return an internal request, which other nodes accept even if the cluster requires authentication.

        Safety: the request is bound to this database. A restored database may take over the name, and still need the
        chunks of a file that this database has deleted.
        """
        return Request(
            self._store.now_ns() + FILE_BUDGET_MS * NS_PER_MS,
            RequestReport(),
            caller=self._callers.node_caller(),
            bound_to=record,
        )


def _has_upkeep_collection(replica: Replica) -> bool:
    return isinstance(replica.machine, DatabaseMachine) and replica.machine.has_collection(UPKEEP)


def _deletion_notes_filter(delete_after: dict[str, Any]) -> dict[str, Any]:
    """Return a filter for the notes whose time meets a condition.

    It skips sentinel documents, whose numeric ids sort lower.
    """
    return {"_id": {"$gte": FIRST_OBJECT_ID}, "files_id": {"$exists": True}, "delete_after": delete_after}
