"""Serves the reads of a split's coordinator from this node's replica of a group."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from typing import Any, Final

from raftdoc.cluster.services import NodeServices
from raftdoc.errors import Resharded
from raftdoc.ids import Index
from raftdoc.platform.threads import wait_despite_cancellation
from raftdoc.routing.directory import database_machine
from raftdoc.routing.requests import Request
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.idempotency.archive import ArchivePage
from raftdoc.statemachine.resharding.export import CopyStep
from raftdoc.statemachine.resharding.state import CopyCursor
from raftdoc.statemachine.resharding.survey import GroupSurvey

INLINE_COLLECTIONS_MAX: Final = 128
"""A survey of more collections takes milliseconds, and is computed off the event loop."""


class SplitGroupReporter:
    def __init__(self, services: NodeServices) -> None:
        self._node = services.node
        self._router = services.router

    async def survey(self, request: Request, database: str, has_shapes: bool, since: Index) -> GroupSurvey:
        """Return a survey of the collections that were modified after the index `since`, or else of all."""
        source = (await self._get_current_machine(request)).splits.survey_source(since)
        if len(source.collections) <= INLINE_COLLECTIONS_MAX:
            return source.compute_survey(has_shapes)
        return await wait_despite_cancellation(self._node.executors.run_query(source.compute_survey, has_shapes))

    async def count_moving_documents(self, request: Request, database: str) -> int:
        """Return the number of documents that a split moves out of, or has moved into, a group."""
        return (await self._get_current_machine(request)).splits.survey_source().document_count()

    async def get_inventory(self, request: Request, database: str, layout: int) -> bytes:
        return (await self._get_current_machine(request)).splits.inventory(layout)

    async def get_stored_bytes(self, request: Request, database: str) -> int:
        return (await self._get_current_machine(request)).stored_bytes

    async def read_records_page(self, request: Request, database: str, cursor: bytes) -> ArchivePage:
        return (await self._get_current_machine(request)).splits.read_idempotency_page(cursor)

    async def export_step(
        self,
        request: Request,
        database: str,
        layout: int,
        since: Sequence[Any],
        shard_count: int,
        _is_scoped: bool,
        scan_factor: int,
        *placing: int,
    ) -> CopyStep | None:
        """Return the next data for a split to copy from this group, starting at the cursor `since`.

        Return None if the change log no longer reaches back to the cursor.

        `_is_scoped` is always true, and exists only because nodes of release 0.6.0 send and expect this argument.

        Raises:
            Resharded: a split has already replaced the set of shards that `layout` numbers.
        """
        machine, cursor = await self._get_current_machine(request), CopyCursor(*since)
        if machine.split_participation.layout > layout:
            raise Resharded
        export = machine.splits.open_export(cursor.position)
        if export is None:
            return None
        with closing(export):
            return await wait_despite_cancellation(
                self._node.executors.run_query(export.read_step, cursor, shard_count, scan_factor, placing)
            )

    async def _get_current_machine(self, request: Request) -> DatabaseMachine:
        assert request.shard is not None, request
        return database_machine(await self._router.read_barrier(request.shard, request.deadline_ns))
