"""The staging collections of `$out`: their names, their writes, and the saved results that old releases left behind.

Up to release 0.4.0, a large `$out` was written in steps. If it read its own target, it saved its result first, and a
crash could leave that collection as the only complete result. The node never finishes from a saved result
automatically, which could undo hours of later writes, and never discards one before a user has finished from it.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

from raftdoc.access.staging import UNRESTRICTED_SCOPE, StagingName, parse_staging_name
from raftdoc.auth.permissions import replaceable_filter_of, write_filter_digest
from raftdoc.database.outputs.progress import OutputProgress
from raftdoc.database.outputs.spec import OutputStage
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.store import DocumentStore
from raftdoc.document import format_id
from raftdoc.errors import InvalidName, RaftdocError, UnfinishedOutput, suppress_missing
from raftdoc.limits import COLLECTION_NAME_BYTES_MAX, NS_PER_S
from raftdoc.query.reads import answers, requests
from raftdoc.query.reads.prepared import PreparedRead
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

    async def check_source(self, document_count: int) -> None:
        """Check that the pipeline has not read the partial result of an earlier `$out`. The caller must hold the lease.

        Raises:
            UnfinishedOutput: the pipeline may have read a partial result.
        """
        if self._output.finishes is not None:
            self._check_document_count(self._output.finishes, document_count)
            return
        target, scope = self._output.collection, self._write_grant_scope()
        request = self._progress.build_internal_request()
        for info in await self._store.list_collections(request, self._output.database):
            staged = parse_staging_name(info.name)
            if staged is None or staged.epoch or staged.target != target:
                continue
            # Only overlapping scopes count, so that one tenant does not block the others.
            overlaps = staged.scope == scope or UNRESTRICTED_SCOPE in (staged.scope, scope)
            if not overlaps or await self._count_documents(info.name) != staged.document_count:
                continue
            raise UnfinishedOutput(
                f"an earlier $out may have left {target} with old and new documents. Its result is saved in "
                f"{info.name}: $out from there into {target}, or drop it to keep {target} as it is"
            )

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

    def _check_document_count(self, name: str, document_count: int) -> None:
        staged = parse_staging_name(name)
        assert staged is not None
        if document_count != staged.document_count:
            raise UnfinishedOutput(
                f"you can read {document_count} of the {staged.document_count} documents of {name}: its $out has not "
                "saved them all, or is finished already, or your rights hide some"
            )
        if staged.scope != self._write_grant_scope():
            raise UnfinishedOutput(
                f"{name} replaces other documents of {staged.target} than those that you may write: finish it as the "
                "user who sent the $out"
            )

    def _write_grant_scope(self) -> str:
        return write_filter_digest(
            replaceable_filter_of(self._progress.build_step_request(), self._output.database, self._output.collection)
        )

    async def _count_documents(self, name: str) -> int:
        request = self._progress.build_internal_request()
        work = PreparedRead.from_request(
            requests.parse_count(self._store.collations.with_binary_collation({})),
            answers.make_count_work,
        )
        with suppress_missing("collection"):
            answer = await self._store.run_query(request, self._output.database, name, work, max_time_ms=None)
            return int(answer.members["count"])
        return 0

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

    async def drop(self, name: str | None) -> None:
        """Drop a staging collection if it exists."""
        if name is None:
            return
        # Use an internal request: `$out` does not require the right to drop collections, and a cancellation must not
        # prevent the drop.
        request = self._store.build_internal_request(self._progress.build_step_request())
        request = request._replace(deadline_ns=max(request.deadline_ns, self._store.now_ns() + DROP_TIMEOUT_NS_MIN))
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
