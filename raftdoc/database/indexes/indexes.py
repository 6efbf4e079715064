"""Index operations: create, list, drop, and report the progress of a build.

All results come from the replicated state, so every node reports the same, and a build continues when the leader
changes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final

from raftdoc.auth.permissions import can_read_all, can_see
from raftdoc.cluster.descriptions import OperationInfo, OperationState
from raftdoc.database.descriptions import IndexStatus
from raftdoc.database.indexes.collations import IndexCollations
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.rpcs import COLLECTIONS, INDEXES
from raftdoc.database.writes.writes import CommandWriter
from raftdoc.errors import NotFound, suppress_missing
from raftdoc.ids import GroupId
from raftdoc.query.indexes.definition import ID_INDEX_NAME, IndexDefinition, IndexFields, IndexState
from raftdoc.query.search_indexes.view import SearchIndexProgress
from raftdoc.routing.directory import database_machine
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.outcomes import mark_errors_applied
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.indexes.records import IndexInfo
from raftdoc.statemachine.outcome import CollectionInfo, Outcome

REDACTED_FAILURE_MESSAGE: Final = (
    "a document does not fit into the index: those who may read the whole collection see which"
)


class IndexService:
    def __init__(
        self,
        dispatcher: RpcDispatcher,
        reads: DocumentReads,
        writes: CommandWriter,
        collations: IndexCollations,
    ) -> None:
        self._dispatcher = dispatcher
        self._reads = reads
        self._writes = writes
        self._collations = collations

    async def create(
        self, request: Request, database: str, collection: str, specification: Mapping[str, Any]
    ) -> tuple[Outcome, IndexStatus]:
        """Create an index. It is usable once its state is ready.

        If the same index already exists, or has since been made unique, the outcome's `created` is false.

        Raises:
            InvalidQuery, UnknownOption: the definition is not valid. Nothing was written.
            Conflict: a different index has this name, or the same index exists under another name.
            LimitReached: the collection already has the maximum number of indexes.
        """
        definition = await self._collations.resolve_definition(request, database, collection, specification)
        # Skip the check in a restore, which must bring back every index that was backed up.
        if request.attempt is None or definition.name == ID_INDEX_NAME:
            definition.validate_for_creation()
        command = commands.create_index(collection, definition, idempotency=request.idempotency)
        outcome = await self._writes.write(request, database, command, collection=collection)
        with mark_errors_applied():
            statuses = await self._dispatcher.read_after_write(INDEXES, request, database, collection)
            return outcome, find_created_index(statuses, definition)

    async def list(self, request: Request, database: str, collection: str) -> list[IndexStatus]:
        replica = await self._reads.read_barrier(request, database)
        machine = database_machine(replica)
        shown = machine.collection(collection)
        infos = [_redact_failure(request, database, collection, info) for info in machine.index_infos(collection)]
        derived = machine.index_work.search_index_infos(collection)
        return [_build_status(replica.group, shown, info, derived.get(info.definition.id)) for info in infos]

    async def drop(
        self, request: Request, database: str, collection: str, name: str, fields: IndexFields = ()
    ) -> Outcome:
        """Drop an index immediately. Its entries are removed in the background.

        If `fields` is given, the index is dropped only if it has these fields, because another index may have taken the
        name.
        """
        if fields:
            command = commands.drop_index_with_fields(collection, name, fields, idempotency=request.idempotency)
        else:
            command = commands.drop_index(collection, name, idempotency=request.idempotency)
        with add_index_name_to_errors(name):
            return await self._writes.write(request, database, command, collection=collection)

    async def drop_failed(
        self, request: Request, database: str, collection: str, name: str, last_request: str | None
    ) -> None:
        """Drop an index whose build has failed. `last_request` comes from the outcome of the index's creation.

        Safety: another client may have rebuilt the index by now, so the state machine decides whether to drop it.
        """
        command = commands.drop_failed_index(collection, name, last_request)
        with suppress(NotFound):
            await self._writes.write(request, database, command, collection=collection)

    async def get_operation(self, request: Request, database: str, id: str) -> OperationInfo:
        """Return the progress of a build. Its id has the group, the collection's id and the index's id.

        Raises:
            NotFound: the index of this operation does not exist, or has been dropped.
        """
        for collection in await self._dispatcher.dispatch(COLLECTIONS, request, database):
            if id.split("-")[2] == str(collection.id) and can_see(request, database, collection.name):
                with suppress_missing("collection"):
                    for status in await self._dispatcher.dispatch(INDEXES, request, database, collection.name):
                        if status.operation == id:
                            return _progress_of(id, database, collection, status.info)
        raise NotFound("operation", id)


@contextmanager
def add_index_name_to_errors(name: str) -> Iterator[None]:
    """Add the index's name to a NotFound error for an index, which the state machine raises without a name."""
    try:
        yield
    except NotFound as error:
        if error.what != "index":
            raise
        named = NotFound("index", name)
        named.replayed = error.replayed
        raise named from None


def find_index_by_name(statuses: Iterable[IndexStatus], name: str) -> IndexStatus:
    """Return the index with this name.

    Raises:
        NotFound: the collection has no index with this name.
    """
    for status in statuses:
        if status.info.definition.name == name:
            return status
    raise NotFound("index", name)


def find_created_index(statuses: Iterable[IndexStatus], definition: IndexDefinition) -> IndexStatus:
    """Return the index that a request has created.

    Raises:
        NotFound: the index is gone. A different index may have taken its name.
    """
    status = find_index_by_name(statuses, definition.name)
    if not status.info.definition.covers(definition):
        gone = NotFound("index", definition.name)
        gone.detail = f"the index {definition.name} was dropped or has failed, and another index has its name now"
        raise gone
    return status


def _redact_failure(request: Request, database: str, collection: str, info: IndexInfo) -> IndexInfo:
    """Hide an index's failure message, which quotes a document, unless the caller may read all documents."""
    is_shown = not info.failure or can_read_all(request, database, collection)
    return info if is_shown else info._replace(failure=REDACTED_FAILURE_MESSAGE)


def _build_status(
    group: GroupId, collection: CollectionInfo, info: IndexInfo, derived: SearchIndexProgress | None
) -> IndexStatus:
    operation = f"index-{group}-{collection.id}-{info.definition.id}"
    return IndexStatus(info, operation, collection.document_count, derived)


def _progress_of(id: str, database: str, collection: CollectionInfo, info: IndexInfo) -> OperationInfo:
    """Return the progress of a build as an operation with this id."""
    definition = info.definition
    is_built = definition.state == "ready"
    states: dict[IndexState, OperationState] = {"building": "running", "ready": "done", "failed": "failed"}
    return OperationInfo(
        id=id,
        kind="build_index",
        state=states[definition.state],
        detail=info.failure or f"index {definition.name} of {database}/{collection.name} is {definition.state}",
        done=info.documents_done,
        total=info.documents_done if is_built else max(collection.document_count, info.documents_done),
    )
