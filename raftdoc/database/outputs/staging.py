"""The staging collections of a large `$out`: their names and their writes."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

from raftdoc.access.staging import StagingName
from raftdoc.auth.permissions import replaceable_filter_of, write_filter_digest
from raftdoc.database.outputs.progress import OutputProgress
from raftdoc.database.outputs.spec import OutputStage
from raftdoc.database.store import DocumentStore
from raftdoc.database.writes.bulk_writes import BulkItem
from raftdoc.document import format_id
from raftdoc.errors import InvalidName, RaftdocError, suppress_missing
from raftdoc.limits import COLLECTION_NAME_BYTES_MAX, NS_PER_S
from raftdoc.routing.outcomes import error_from_code
from raftdoc.routing.requests import Request
from raftdoc.statemachine.documents.update_steps import BulkMode

log = logging.getLogger("raftdoc.database")

DROP_TIMEOUT_NS_MIN: Final = NS_PER_S
"""The minimum time allowed for dropping a staging collection, even after the request's deadline."""


class StagingCollection:
    """The staging collection of one attempt."""

    def __init__(self, store: DocumentStore, progress: OutputProgress, output: OutputStage, bytes_max: int) -> None:
        self._store = store
        self._progress = progress
        self._output = output
        self._bytes_max = bytes_max

    def build_name(self) -> str:
        """Return a name for a new staging collection. Raises InvalidName if it would be too long."""
        staged = StagingName(self._output.collection, 0, self._write_grant_scope(), self._progress.lease.epoch)
        # Safety: each try of a switch needs its own name, because the drop of the previous collection may have failed.
        name = staged.format_name(self._store.components.random.getrandbits(32))
        if len(name.encode()) > COLLECTION_NAME_BYTES_MAX:
            raise InvalidName(
                f"a large $out writes its result to a staging collection first, and the name {name} is too long for "
                "that. Write to a collection with a shorter name, and rename it"
            )
        return name

    def _write_grant_scope(self) -> str:
        return write_filter_digest(
            replaceable_filter_of(self._progress.build_step_request(), self._output.database, self._output.collection)
        )

    async def write(self, request: Request, name: str, items: Sequence[BulkItem]) -> None:
        """Write documents to a staging collection, and raise if one of them is rejected."""
        await self._progress.renew_lease_if_due()
        bulk = await self._store.write_bulk(
            request, self._output.database, name, items, mode=BulkMode.UNORDERED, bytes_max=self._bytes_max
        )
        for item, result in zip(items, bulk.results, strict=True):
            if result.code != "ok":
                names = {"collection": self._output.collection, "document": format_id(item.id)}
                raise error_from_code(result.code, names, result.reason)

    async def drop(self, name: str) -> None:
        """Drop a staging collection if it exists."""
        # Use an internal request: `$out` does not require the right to drop collections, and a cancellation must not
        # prevent the drop.
        request = self._store.build_internal_request(self._progress.build_step_request())
        request.deadline_ns = max(request.deadline_ns, self._store.now_ns() + DROP_TIMEOUT_NS_MIN)
        try:
            with suppress_missing("collection"):
                await self._store.drop_collection(request, self._output.database, name)
        except RaftdocError as error:
            # Only log this error. The response has to report the state of the target, which this failure does not
            # affect.
            log.warning(
                "$out could not drop a staging collection that it no longer needs database=%s collection=%s reason=%s",
                self._output.database,
                name,
                error.code,
            )
