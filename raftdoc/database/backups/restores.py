"""Support for restoring a database: a progress note in the catalog, and the preparation of its groups."""

from __future__ import annotations

from raftdoc.cluster.services import NodeServices
from raftdoc.database import rpcs
from raftdoc.database.catalog.databases import DatabaseCatalog
from raftdoc.database.writes.writes import CommandWriter
from raftdoc.errors import Conflict, RaftdocError
from raftdoc.ids import Index, make_revision
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.catalog.records import NO_ATTEMPT, RESTORING_OPTION, restore_attempt_of


class RestoreService:
    def __init__(self, services: NodeServices, catalog: DatabaseCatalog, writes: CommandWriter) -> None:
        self._catalog = catalog
        self._placements = services.placements
        self._dispatcher = services.dispatcher
        self._writes = writes

    async def record_progress(
        self, request: Request, database: str, note: dict[str, object], above: Index | None
    ) -> None:
        """Record the progress of a restore. Other clients cannot use the database until it is renamed.

        If `above` is given, also prepare the empty database to receive the restored documents: see
        `commands.begin_restore`. If the note names a different restore attempt than the request does, that attempt
        takes over the database: see `statemachine.fencing.fences`.

        Raises:
            Conflict: `above` is given and the database is not empty.
        """
        attempt = restore_attempt_of(note)
        takes_over = attempt not in (NO_ATTEMPT, request.attempt)
        if above is not None:
            await self._require_empty(request, database, attempt)
        noted = None
        try:
            noted = await self._catalog.record_restore_progress(request, database, note)
            if takes_over:
                # One log entry can hold the notes of two attempts, so the entry's index alone does not order them.
                position = make_revision(Index(noted.entry_index), noted.data)
                fence = commands.set_fence(attempt, noted.time_ms, position)
                await self._write_to_groups(request._replace(attempt=None), database, fence)
                request = request._replace(attempt=attempt)
            if above is not None:
                await self._write_to_groups(request, database, commands.begin_restore(above))
        except RaftdocError as error:
            is_noted = noted is not None or error.outcome == "applied"
            if is_noted and (takes_over or above is not None):
                error.outcome = "unknown"
                error.detail += "; the note is stored, but the database may not be prepared for the restore"
            raise

    async def _require_empty(self, request: Request, database: str, attempt: str) -> None:
        """Reject a database that has collections, before the restore note locks its users out."""
        if not await self._dispatcher.dispatch(
            rpcs.COLLECTIONS, self._dispatcher.internal_subrequest(request), database
        ):
            return
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns, is_doubted=True)
        # If another attempt owns the database, do not raise here: the catalog rejects the note with the more accurate
        # error.
        if request.attempt is None or restore_attempt_of(record.options.get(RESTORING_OPTION)) in (
            request.attempt,
            attempt,
        ):
            raise Conflict(f"{database} has collections: a restore can only begin in an empty database")

    async def _write_to_groups(self, request: Request, database: str, command: bytes) -> None:
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
        for group in (record.group, *record.parts):
            subrequest = request.for_shard(group) if record.parts else request
            await self._writes.write(subrequest, database, command)
