"""Reads at a past time: a group's present state, overlaid with the old versions of the documents changed since.

`DatabaseHistory.resolve_time` prepares the request. Queries are then routed as usual, to the present shards. If the
database was resharded after that time, the present shards lack the earlier changes. So each shard also fetches old
documents from the former shards, and keeps those that would belong to it now.
"""

from __future__ import annotations

from collections.abc import Awaitable, Generator, Iterator, Sequence
from contextlib import ExitStack, closing
from typing import Any, Final, Protocol, TypeVar

from raftdoc.cluster.services import NodeServices
from raftdoc.document.shard_hash import HashRange
from raftdoc.errors import Compacted, Resharded
from raftdoc.ids import GroupId
from raftdoc.limits import NS_PER_US
from raftdoc.node.replica import Replica
from raftdoc.query.context import QueryBudget
from raftdoc.routing.cancellation import Cancellation
from raftdoc.routing.directory import database_machine
from raftdoc.routing.requests import Request
from raftdoc.routing.rpc.encoding import RpcKind, passthrough
from raftdoc.statemachine.catalog.layouts import PastLayout
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.changes.log import ChangeView
from raftdoc.statemachine.changes.past import OldDocumentCollector, OldPage, PastChanges, WantedCollection
from raftdoc.statemachine.changes.rewind import OldDocument, OldDocuments, WantedDocuments
from raftdoc.statemachine.draft import Draft
from raftdoc.statemachine.operation_time import last_operation_time_at
from raftdoc.statemachine.shards.service import Distribution

T = TypeVar("T")

OLD_DOCUMENTS: Final[RpcKind[OldPage]] = RpcKind("old_documents", passthrough, passthrough)
"""Returns a page of a collection's documents as they were at a past time: see `PastReads.read_page_here`."""

NO_COLLECTION: Final = WantedCollection(0, ())
"""A placeholder for a collection that has no documents in a group.

No documents are read for it, but the group's history is still searched for a drop or rename of the collection.
"""
EXPIRED_DETAIL: Final = "the history no longer reaches back to that time"


class StepRunner(Protocol):
    """Runs a long computation in time slices: see `QueryRunner.run_steps`."""

    def __call__(
        self, steps: Iterator[T | None], budget: QueryBudget, deadline_ns: int, cancellation: Cancellation | None
    ) -> Awaitable[T]: ...


class PastReads:
    def __init__(self, services: NodeServices, run_steps: StepRunner) -> None:
        self._replicas = services.node.replicas
        self._directory = services.directory
        self._router = services.router
        self._dispatcher = services.dispatcher
        self._run_steps = run_steps

    async def open_draft(
        self, request: Request, replica: Replica, time: int, wanted: WantedDocuments
    ) -> tuple[Draft, OldDocuments]:
        """Return a private, writable view of a replica, and the document versions needed to rewind it to `time`.

        The replica must have passed a read barrier.

        Raises:
            Compacted: the state at `time` cannot be reconstructed.
        """
        machine, found = database_machine(replica), OldDocumentCollector()
        role, collections, spread = machine.shard_role, dict.fromkeys(wanted, NO_COLLECTION), {}
        for name, id_keys in wanted.items():
            distribution, collection_id = machine.distribution(name), machine.collection_id(name)
            if collection_id is not None and (role is None or distribution.is_whole == (role.span is None)):
                collections[name] = WantedCollection(collection_id, None if id_keys is None else [*id_keys])
            spread[name] = distribution
        with ExitStack() as on_failure:
            # Safety: open the draft and the view without an `await` in between, so that both see the same state.
            draft = on_failure.enter_context(closing(machine.open_draft()))
            with _open_history(replica, time) as view:
                if role is not None and role.span is not None:
                    for name, collection in collections.items():
                        await self._add_earlier_layouts(
                            request, replica.group, time, name, collection, (spread[name], role.span), found
                        )
                steps = PastChanges(view, replica.group, time).find_old_documents(collections, found)
                old = await self._run_in_thread(request, steps)
            on_failure.pop_all()
        return draft, old

    async def _add_earlier_layouts(
        self,
        request: Request,
        shard: GroupId,
        time: int,
        name: str,
        wanted: WantedCollection,
        placement: tuple[Distribution, HashRange],
        found: OldDocumentCollector,
    ) -> None:
        """Add to `found` the old versions of documents that changed after `time`, but before `shard` took them over.

        Those changes are in the history of the shards that the database had before it was resharded.
        """
        record = self._directory.owning_database(shard)
        if record is None or shard not in record.parts:
            raise Resharded
        if not (layouts := list_layouts_after(record, time)):
            return
        if any(layout.is_forgotten for layout in layouts):
            raise Compacted(0, 0, EXPIRED_DETAIL)
        own, (distribution, span) = self._dispatcher.internal_request(request.deadline_ns), placement
        # Query the database's primary shard as well as the former shards. The primary stored all documents before the
        # first split. Its history also has the collection renames that were still in progress during a split.
        primary = (record.group,), NO_COLLECTION if layouts[0].parts else wanted
        for groups, asked in [primary, *[(layout.parts, wanted) for layout in layouts]]:
            # A layout is one former set of shards. Take each document's version from the earliest layout that changed
            # it. If one shard of that layout had the document and the others did not, use the version that exists.
            added: set[bytes] = set()
            for group in groups:
                after_id: bytes | None = b""
                while after_id is not None:
                    arguments = time, name, asked, after_id, distribution, (span.lo, span.hi - 1)
                    page, after_id = await self._dispatcher.dispatch_to_group(
                        group, OLD_DOCUMENTS, own, record.name, *arguments
                    )
                    for id_key, body in page:
                        if (name, id_key) not in found.documents or (body and id_key in added):
                            found.add(name, id_key, OldDocument(body, 0))
                            added.add(id_key)

    async def read_page_here(
        self,
        request: Request,
        database: str,
        time: int,
        name: str,
        wanted: Sequence[Any],
        after_id: bytes,
        distribution: Sequence[Any],
        hashes: Sequence[int],
    ) -> OldPage:
        """Return a page of the documents that changed in this group after `time`, as they were at `time`.

        The caller is a shard that was created by a later split. `hashes` has the first and the last hash that it owns.
        """
        assert request.shard is not None, database
        replica = await self._router.read_barrier(request.shard, request.deadline_ns)
        placement = Distribution(*distribution), HashRange(hashes[0], hashes[1] + 1)
        with _open_history(replica, time) as view:
            steps = PastChanges(view, replica.group, time).read_page(
                name, WantedCollection(*wanted), after_id, *placement
            )
            return await self._run_in_thread(request, steps)

    async def _run_in_thread(self, request: Request, steps: Generator[T | None]) -> T:
        budget = QueryBudget(on_loop=False)
        try:
            return await self._run_steps(steps, budget, request.deadline_ns, request.cancellation)
        finally:
            steps.close()
            if request.shard is not None and (replica := self._replicas.get(request.shard)) is not None:
                replica.served_us += budget.spent_ns // NS_PER_US


def list_layouts_after(record: DatabaseRecord, time: int) -> list[PastLayout]:
    """Return the database's former sets of shards that were still in use after `time`, oldest first."""
    return [layout for layout in record.resharding.layouts if last_operation_time_at(layout.ended_ms) > time]


def _open_history(replica: Replica, time: int) -> ChangeView:
    changes = database_machine(replica).changes
    changes.check_time_ordered(time)
    start = changes.find_history_start()
    if start is None or time < start or (view := changes.change_view()) is None:
        raise Compacted(0, 0, EXPIRED_DETAIL)
    return view
