"""Single-command writes.

A command is encoded once and sent to the group's leader, which responds once it is applied.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TypeAlias

from raftdoc.auth.permissions import add_write_guards, redact_outcome
from raftdoc.database.chunk_access import ChunkAccess, limits_writes
from raftdoc.database.writes.owners import OWNER_ERRORS, OwnerSearch
from raftdoc.database.writes.predecessors import PreSplitKeyLookup
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.document import DocumentId, format_id, id_key, with_id
from raftdoc.errors import Moved, NotFound, RaftdocError
from raftdoc.ids import REVISION_ORDINAL_BITS, GroupId, Index
from raftdoc.levels import Feature
from raftdoc.routing.directory import ClusterDirectory
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.outcomes import (
    check_items_outcome,
    check_outcome,
    mark_errors_applied,
    reject_replayed_registration,
)
from raftdoc.routing.placement import PlacementResolver
from raftdoc.routing.requests import Request
from raftdoc.routing.retries import ROUTING_ERRORS, RoutingRetries
from raftdoc.routing.router import Reroute, Router
from raftdoc.statemachine import commands
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.commands.bindings import Route
from raftdoc.statemachine.commands.inspection import list_steps, list_writes, unwrap_guard
from raftdoc.statemachine.commands.ops import Op, decode
from raftdoc.statemachine.outcome import Idempotency, Outcome
from raftdoc.statemachine.shards.bindings import IdUse, list_id_uses

ErrorBuilder: TypeAlias = Callable[[Outcome], RaftdocError]
"""Builds the error for a failed outcome."""
WriteErrorContext: TypeAlias = tuple[str, str, "DocumentId | None", Sequence[DocumentId], ErrorBuilder | None, bool]
"""The context for a write's errors: the database, the collection, the document if any, the documents of an atomic bulk,
an optional function that builds the error instead, and whether the caller sent the whole document.
"""


class CommandWriter:
    def __init__(
        self,
        directory: ClusterDirectory,
        router: Router,
        placements: PlacementResolver,
        retries: RoutingRetries,
        primary: PrimaryShard,
        predecessors: PreSplitKeyLookup,
        dispatcher: RpcDispatcher,
        wall_ms: Callable[[], int],
    ) -> None:
        self.chunk_access = ChunkAccess(directory, dispatcher, self.write, wall_ms)
        self._directory = directory
        self._router = router
        self._placements = placements
        self._retries = retries
        self._primary = primary
        self._predecessors = predecessors

    def window_factor(self, request: Request, database: str) -> int:
        """Return the `Router.write_window_factor` of the group that `write` sends a bulk's chunks to."""
        group = self._known_group(request, database)
        return 1 if group is None else self._router.write_window_factor(group)

    def new_idempotency_key(self, request: Request, database: str) -> Idempotency:
        """Generate a key for a bulk that has none, and whose `window_factor` is above 1."""
        group = self._known_group(request, database)
        assert group is not None, database
        return self._router.new_idempotency_key(group)

    def _known_group(self, request: Request, database: str) -> GroupId | None:
        if request.shard is not None:
            return request.shard
        record = self._directory.database_record(database)
        return None if record is None else record.group

    def put(
        self,
        request: Request,
        database: str,
        collection: str,
        id: DocumentId,
        document: bytes,
        *,
        if_match: int | None,
        if_none_match: bool,
    ) -> Awaitable[Outcome]:
        """Create or replace a document (normal form, `_id` first)."""
        command = commands.put(
            collection,
            id,
            document,
            if_match=if_match,
            if_none_match=if_none_match,
            idempotency=request.idempotency,
        )
        return self.write(request, database, command, collection=collection, document=id, is_sent_whole=True)

    def create(
        self,
        request: Request,
        database: str,
        collection: str,
        id: DocumentId,
        document: bytes,
        may_vary_id: bool = False,
    ) -> Awaitable[Outcome]:
        """Create a document. Raises DuplicateKey if the id exists.

        `may_vary_id` means that the id is a generated UUID that may be altered. The outcome's data is then the id used.
        """
        reports_id = may_vary_id and self._can_choose_id(request, database, collection)
        command = commands.create(collection, id, document, idempotency=request.idempotency, reports_id=reports_id)
        return self.write(request, database, command, collection=collection, document=id, is_sent_whole=True)

    def _can_choose_id(self, request: Request, database: str, collection: str) -> bool:
        if self._placements.shard_key(database, collection) is None or limits_writes(request, database, [collection]):
            return False
        return self._directory.cluster_version >= Feature.CHOSEN_IDS

    def delete(
        self, request: Request, database: str, collection: str, id: DocumentId, *, if_match: int | None
    ) -> Awaitable[Outcome]:
        command = commands.delete(collection, id, if_match=if_match, idempotency=request.idempotency)
        return self.write(request._replace(is_deletion=True), database, command, collection=collection, document=id)

    def write(
        self,
        request: Request,
        database: str,
        command: bytes,
        *,
        collection: str = "",
        document: DocumentId | None = None,
        items: Sequence[DocumentId] = (),
        refusal: ErrorBuilder | None = None,
        is_sent_whole: bool = False,
        after: commands.PreviousChunk | None = None,
    ) -> Awaitable[Outcome]:
        """Send one command to the database's group. The awaitable returns a successful outcome, or raises."""
        names = (database, collection, document, items, refusal, is_sent_whole)
        if request.caller is not None and commands.writes_documents(command):
            collections = (collection,) if collection else commands.bulk_size(command)[0]
            if limits_writes(request, database, collections):
                return self._write_in_bucket(request, command, names, after)
        if request.caller is not None or not request.validates or request.now_ms or request.write_times_ms:
            command = add_write_guards(request, database, command)
        return self._route(request, command, names, after)

    async def _write_in_bucket(
        self, request: Request, command: bytes, names: WriteErrorContext, after: commands.PreviousChunk | None
    ) -> Outcome:
        async with self.chunk_access.writing(request, names[0], list_writes(command)) as permitted:
            return await self._route(request, add_write_guards(permitted, names[0], command), names, after)

    def _route(
        self, request: Request, command: bytes, names: WriteErrorContext, after: commands.PreviousChunk | None
    ) -> Awaitable[Outcome]:
        database, collection, document, _, _, is_sent_whole = names
        if after is not None:
            command = commands.wrap_following(command, after)
        if request.shard is not None:
            if request.is_undivided and commands.is_schema_change(command):
                command = self._wrap_unsharded_only(request, command)
            return self._send(request, request.shard, command, names)
        # A whole document does not depend on any earlier read, so this class repeats its write after a routing error.
        # The first attempt is made outside the loop of `RoutingRetries`, which would cost each of these writes a task.
        can_restart = is_sent_whole and document is not None
        replica = self._directory.database_replica(database)
        if replica is not None:
            if commands.is_schema_change(command):
                command = self._wrap_unsharded_only(request, command)
            if not can_restart:
                return self._send(request, replica.group, command, names)
        elif document is not None and (
            (key := request.idempotency) is None
            or (request.has_fresh_key and not self._predecessors.may_predate_split(database, key))
        ):
            replica = self._placements.local_replica(request, database, collection, document)
        if replica is not None:
            known = self._directory.database_record(database)
            reroute = partial(self._reroute, request, command, names, known, can_restart)
            return self._send(request, replica.group, command, names, reroute)
        if can_restart:
            return self._retries.run(self._write_to_remote_group, request, database, command, names)
        return self._write_to_remote_group(request, database, command, names)

    async def _reroute(
        self,
        request: Request,
        command: bytes,
        names: WriteErrorContext,
        known: DatabaseRecord | None,
        can_restart: bool,
        error: RaftdocError,
    ) -> Outcome:
        """Complete a write after a local replica, which was chosen by the record `known`, has rejected it."""
        is_sharded = known is not None and bool(known.parts)
        if is_sharded and (isinstance(error, Moved) or (isinstance(error, NotFound) and error.what == "collection")):
            try:
                return await self._write_in_shards(request, command, names, error)
            except ROUTING_ERRORS as later:
                error = later
        if not can_restart or not await self._retries.recover(request, names[0], known, error):
            raise error
        return await self._retries.run(self._write_to_remote_group, request, names[0], command, names)

    async def _write_to_remote_group(
        self, request: Request, database: str, command: bytes, names: WriteErrorContext
    ) -> Outcome:
        """Send a command to a group that has no replica on this node."""
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
        request.check_bound_database(database, record.group)
        if record.parts:
            return await self._write_in_shards(request, command, names)
        if commands.is_schema_change(command):
            command = self._wrap_unsharded_only(request, command)
        return await self._send(request, record.group, command, names)

    def _wrap_unsharded_only(self, request: Request, command: bytes) -> bytes:
        """Wrap a collection change so that it is rejected if the database has been split, as the shards would miss it.

        Safety: this node may not know of the split yet. Only a database that is being restored cannot be split.
        """
        return commands.wrap_unsharded_only(command) if request.attempt is None else command

    async def _write_in_shards(
        self, request: Request, command: bytes, names: WriteErrorContext, moved: Moved | NotFound | None = None
    ) -> Outcome:
        """Send a command to the group that has its document, or to the primary shard if it changes collections.

        `moved` is the rejection from a group that this node wrongly assumed to be the right one.
        """
        database, collection, document, *_ = names
        if commands.is_schema_change(command):
            record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
            act = partial(self._send, request, record.group, command, names)
            closed = commands.collections_to_close(command)
            try:
                outcome = await (self._primary.drop_or_rename(request, record, closed, act) if closed else act())
            except NotFound as missing:
                if missing.what == "index":
                    # Safety: a shard may have missed an earlier drop of the index, and still be deleting expired
                    # documents by it.
                    await self._primary.finish_drop(record, request.deadline_ns)
                raise
            with mark_errors_applied():
                await self._primary.propagate_to_shards(record, request.deadline_ns)
            return outcome
        if document is None:
            # Reject an impossible write before its key is used.
            self._placements.cached_placement(database, collection)
        request, earlier = await self._predecessors.prepare_write(request, database)
        if earlier is not None:
            return await self._send(request, earlier.group, command, names)
        search = OwnerSearch(self._primary, request, database, collection, () if document is None else (document,))
        owner = await search.find(moved)
        while True:
            try:
                if isinstance(owner, str):
                    return await self._send_keyed(request, command, names, owner)
                return await self._send(request, owner, command, names)
            except OWNER_ERRORS as error:
                owner = await search.find(error)

    async def _send_keyed(self, request: Request, command: bytes, names: WriteErrorContext, shard_key: str) -> Outcome:
        """Send a command to the shard of its document, in a collection with a shard key."""
        database, collection, id, *_ = names
        assert id is not None, collection
        fields, locator = decode(unwrap_guard(command)), self._primary.locator
        key = id_key(id)
        use = list_id_uses(shard_key, list_steps(fields)).get(key, IdUse())
        if fields.op == Op.CREATE and fields.generated_id is not None and use.place is not None:
            # Safety: alter the id only in a collection with a shard key. There, the shard key sends every retry to the
            # same shard, whose idempotency record detects the duplicate. Without a shard key, a retry with a different
            # id could go to a different shard and be applied twice.
            id = locator.choose_id(database, use.place, id)
            document = with_id(fields.document, id)
            command = commands.create(collection, id, document, idempotency=request.idempotency, reports_id=True)
            command, names = add_write_guards(request, database, command), (database, collection, id, *names[3:])
            key = id_key(id)
        record = await locator.get_record(request, database)
        if (home := locator.find_creating_home(record, key, use)) is not None:
            # Fast path: the id and the shard key map to the same shard, so no separate BIND has to record the
            # document's location. That shard raises Moved if the id has ever been in another shard, because an earlier
            # attempt of this request may be recorded there.
            try:
                return await self._send_routed(request, command, names, home, Route(collection, shard_key, {key: None}))
            except Moved as moved:
                if moved.outcome == "unknown":
                    raise
        group, route = await locator.locate_write(request, record, collection, shard_key, key, use)
        return await self._send_routed(request, command, names, group, route)

    async def _send_routed(
        self, request: Request, command: bytes, names: WriteErrorContext, group: GroupId, route: Route
    ) -> Outcome:
        step = request.for_shard(group)._replace(routes=(route,))
        try:
            return await self._send(step, group, command, names)
        finally:
            request.report.merge(step.report)

    def _send(
        self,
        request: Request,
        group: GroupId,
        command: bytes,
        names: WriteErrorContext,
        reroute: Reroute | None = None,
    ) -> asyncio.Future[Outcome]:
        return self._router.start_write(
            group,
            command,
            request.deadline_ns,
            has_key=request.idempotency is not None,
            # Skip the name check for a shard that has already responded to this request. It had the name after the
            # request arrived, so its share is completed there.
            database=None if request.shard == group and group in dict(request.report.indexes) else names[0],
            accept=partial(self._accept_outcome, request, group, names),
            reroute=reroute,
            request=request,
        )

    def _accept_outcome(self, request: Request, group: GroupId, names: WriteErrorContext, outcome: Outcome) -> Outcome:
        """Return a successful outcome, and record in `request.report` a log index at which the write is applied.

        Raises:
            RaftdocError: the outcome is a failure.
        """
        request.report.group = group
        request.report.leader, applied_index = self._router.leader_and_applied_index(group)
        # Keep the maximum, so that the index covers all writes of the request, in whichever order they complete.
        before = dict(request.report.indexes).get(group, 0) if request.report.indexes else 0
        index = max(outcome.entry_index or outcome.revision >> REVISION_ORDINAL_BITS, applied_index, before)
        request.report.indexes = ((group, Index(index)),)
        database, collection, document, items, refusal, is_sent_whole = names
        if refusal is not None and not outcome.is_ok:
            raise refusal(outcome)
        if request.caller is not None:
            outcome = redact_outcome(request, database, collection, outcome, is_sent_whole=is_sent_whole)
        if outcome.is_ok:
            if outcome.replayed:
                reject_replayed_registration(outcome)
            self._router.record_violations(request, outcome)
            return outcome
        if not items:
            named = "" if document is None else format_id(document)
            return check_outcome(outcome, {"database": database, "collection": collection, "document": named})
        return check_items_outcome(outcome, {"database": database, "collection": collection}, items)
