"""Replaces the target of a large `$out` with a staging collection. See `statemachine.replacement`.

1. Create the staging collection with the target's options and indexes, so that it rejects what the target would.
2. Fill it: first with the documents that the caller may not write, which have to stay, and then with the result.
3. Rename it over the target. This one command is the commit, and records completion under the next step key.

After a crash before the commit, the janitor drops the staging collection once the lease has ended. After a crash past
the commit, it aligns the shards, and logs the replaced documents for feeds (`statemachine.changes.replacements`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, TypeVar

from raftdoc.access.buckets import FILES_SUFFIX
from raftdoc.database.chunk_access import limits_writes
from raftdoc.database.outputs.progress import OutputProgress
from raftdoc.database.outputs.results import OutputDocuments
from raftdoc.database.outputs.spec import OutputStage
from raftdoc.database.outputs.staging import StagingCollection
from raftdoc.database.outputs.target import OutTarget
from raftdoc.database.shards.capping import build_insert_item
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.store import DocumentStore
from raftdoc.errors import TRANSIENT_ERRORS, AccessDenied, NotFound, RaftdocError, TransactionConflict
from raftdoc.ids import GroupId, Index
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.outcomes import check_outcome, error_from_code, mark_errors_applied, mark_errors_not_applied
from raftdoc.routing.pacing import iter_cooperatively
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.outcome import Outcome

T = TypeVar("T")

LOGGED_PER_STEP: Final = 1000
"""How many replaced documents one command logs for feeds. Larger steps would delay other writes."""


class Watch(NamedTuple):
    """The state of the target in one group."""

    entry: Index
    number: int
    """See `Collection.watch`."""


class CollectionSwitch:
    def __init__(self, store: DocumentStore, progress: OutputProgress, output: OutputStage, bytes_max: int) -> None:
        self._store = store
        self._components = store.components
        self._progress = progress
        self._database, self._name = output.database, output.collection
        self._target = OutTarget(store, progress, output)
        self._staging = StagingCollection(store, progress, output, bytes_max)

    async def watch_target(self) -> dict[GroupId, Watch]:
        """Start to watch the target for changes, and return its state in each group, the primary shard first."""
        with mark_errors_not_applied():
            return await self._run_on_record(self._watch, self._progress.build_internal_request())

    async def run(self, made: OutputDocuments, watches: Mapping[GroupId, Watch] | None) -> None:
        """Replace the documents of the target, provided that it still has the `watches`, if those are given.

        Raises:
            TransactionConflict: the target's documents, options or indexes have changed. It was not replaced.
            AccessDenied: the target holds files, and the caller may not access all of their chunks.
        """
        # Safety: writes to a staging collection record no owners of file ids, so a new file could take over another
        # user's chunks.
        if self._name.endswith(FILES_SUFFIX) and limits_writes(self._progress.request, self._database, [self._name]):
            raise AccessDenied(f"with your rights to {self._name}, an $out has to fit one transaction: use $merge")
        name = self._staging.build_name()
        try:
            with mark_errors_not_applied():
                id, is_whole = await self._progress.lease.renew_during(self._fill(name, made))
            switch = partial(self._switch, name, id, is_whole, watches)
            await self._progress.commit_switch(lambda step, answer: self._run_on_record(partial(switch, answer), step))
        except RaftdocError:
            # This is safe even if the outcome is unknown: the switch has renamed the collection, or now never will.
            await self._staging.drop(name)
            raise
        # The collection still exists if another attempt has committed first.
        await self._staging.drop(name)

    async def finish(self) -> None:
        """Wait until a switch, which may be another attempt's, has reached all shards and feeds."""
        with mark_errors_applied():
            await self._run_on_record(self._finish, self._progress.build_internal_request())

    async def _run_on_record(self, act: Callable[[DatabaseRecord, Request], Awaitable[T]], request: Request) -> T:
        """Run an operation on the database's current groups, and again if a split replaces them."""

        async def run(request: Request, database: str) -> T:
            return await act(await placements.fetch_record(database, deadline_ns=request.deadline_ns), request)

        placements = self._components.placements
        return await self._components.retries.run(run, request, self._database)

    async def _fill(self, name: str, made: OutputDocuments) -> tuple[int, bool]:
        """Create and fill the staging collection. Return its id, and whether it is stored in the primary shard."""
        request = await self._with_key(self._progress.build_internal_request())
        command = commands.create_staging(name, self._name, idempotency=request.idempotency)
        outcome, info = await self._components.collection_writes.write(request, self._database, name, command)
        if (writable := self._target.writable) is not None:
            async for page in self._target.iter_pages({"filter": {"$nor": [writable]}}):
                # These documents may be older than the schema.
                own = self._progress.build_internal_request()._replace(validates=False)
                await self._write(own, name, [build_insert_item(text) async for text in iter_cooperatively(page)])
        async for batch in made.iter_batches():
            items = [each.build_put() async for each in iter_cooperatively(batch)]
            await self._write(self._progress.build_step_request(), name, items)
        return outcome.data, bool(info.options.get("whole"))

    async def _write(self, request: Request, name: str, items: list[BulkItem]) -> None:
        # A late write must not recreate the staging collection, because the janitor would not recognize it.
        request = (await self._with_key(request))._replace(required_collection=name)
        try:
            await self._staging.write(request, name, items)
        except NotFound as error:
            if error.what != "collection":
                raise
            raise TransactionConflict(f"{name} was dropped") from error
        self._progress.request.report.merge(request.report)

    async def _with_key(self, request: Request) -> Request:
        """Give a request a generated idempotency key unless it has one, so that it is retried after a failover."""
        if request.idempotency is not None:
            return request
        record = await self._components.placements.fetch_record(self._database, deadline_ns=request.deadline_ns)
        key = self._components.router.new_idempotency_key(record.group)
        return request.fork()._replace(idempotency=key, is_key_fresh=True)

    async def _watch(self, record: DatabaseRecord, request: Request) -> dict[GroupId, Watch]:
        send = partial(self._send, request, commands.watch_collection(self._name))
        # Safety: the primary shard goes first. If it keeps its watch until the switch, and allows the switch, then the
        # shards were already closed when they reported theirs.
        outcomes = [await send(record.group), *await fan_out(map(send, record.parts))]
        return {group: Watch(*each.data) for group, each in zip((record.group, *record.parts), outcomes, strict=True)}

    async def _switch(
        self,
        name: str,
        id: int,
        is_whole: bool,
        watches: Mapping[GroupId, Watch] | None,
        answer: bytes,
        record: DatabaseRecord,
        step: Request,
    ) -> bool:
        """Commit the switch. Return whether another attempt had already used the step's key."""
        request = (await self._with_key(step)).for_shard(record.group)._replace(is_undivided=not record.parts)
        holders = (record.group,) if is_whole or not record.parts else record.parts

        async def send() -> Outcome:
            watch, is_changed = None, False
            if watches is not None:
                with mark_errors_not_applied():
                    now = await self._watch(record, step)
                watch = now[record.group].number
                is_changed = now.keys() != watches.keys() or any(now[at].number != watches[at].number for at in holders)
            # Safety: if the target has changed, have the command rejected under its key by an id that no collection
            # has. The change may be this very switch, committed by a duplicate of an earlier command.
            fields = 0 if is_changed else id, self._progress.lease.epoch, watch, answer
            command = commands.switch_collection(name, self._name, *fields, idempotency=request.idempotency)
            return await self._components.writes.write(request, self._database, command, refusal=self._build_error)

        outcome = await self._components.primary.drop_or_rename(request, record, [name, self._name], send)
        step.report.merge(request.report)
        return outcome.replayed and step.idempotency is not None

    def _build_error(self, outcome: Outcome) -> RaftdocError:
        error = error_from_code(outcome.code, {"database": self._database, "collection": self._name}, outcome.data)
        error.replayed = outcome.replayed and self._progress.has_idempotency_key
        return error

    async def _finish(self, record: DatabaseRecord, request: Request) -> None:
        await self._components.primary.propagate_to_shards(record, request.deadline_ns)
        await fan_out(self._log_replaced_documents(request, group) for group in (record.group, *record.parts))

    async def _log_replaced_documents(self, request: Request, group: GroupId) -> None:
        """Log the replaced documents in a group, so that a feed up to the response's index has all of them."""
        # The target is complete, so leave time for the response. The janitor logs the rest.
        request = request.fork()._replace(deadline_ns=(self._store.now_ns() + request.deadline_ns) // 2)
        with suppress(*TRANSIENT_ERRORS):
            while (outcome := await self._send(request, commands.sweep(LOGGED_PER_STEP), group)).created:
                pass
            self._progress.request.report.merge_outcome_index(group, outcome)

    async def _send(self, request: Request, command: bytes, group: GroupId) -> Outcome:
        """Send a command that can safely be repeated."""
        outcome = await self._components.router.write(
            group, command, request.deadline_ns, has_key=True, request=request
        )
        return check_outcome(outcome, {"database": self._database})
