"""Reads and changes the settings of a database's change log.

In a sharded database, each group has its own change log. A settings change is written to the primary shard, which
stores its idempotency key, and is then propagated to the other shards. These include the retired shards, which
resharding has replaced but which still hold old changes.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftdoc.cluster.services import NodeServices
from raftdoc.database.descriptions import DESCRIPTION_WAIT_NS
from raftdoc.database.rpcs import CHANGE_LOG_INFO
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.database.writes.writes import CommandWriter
from raftdoc.errors import TRANSIENT_ERRORS, RaftdocError
from raftdoc.ids import GroupId
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.outcomes import check_outcome
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.commands import ChangesAction
from raftdoc.statemachine.commands.databases import end_name
from raftdoc.statemachine.outcome import ChangesInfo, Outcome


def _list_retired_shards(record: DatabaseRecord) -> list[GroupId]:
    """Return the old shards that resharding has replaced, and that still have changes."""
    layouts = [each for each in record.resharding.layouts if each.keep_ms and not each.is_forgotten]
    return [shard for layout in layouts for shard in layout.parts]


class ChangeLogSettings:
    def __init__(self, services: NodeServices, writes: CommandWriter, primary: PrimaryShard) -> None:
        self._placements = services.placements
        self._dispatcher = services.dispatcher
        self._router = services.router
        self._now_ns = services.node.clock.now_ns
        self._writes = writes
        self._primary = primary

    async def get_info(self, request: Request, database: str) -> ChangesInfo | None:
        """Return the current settings, or None if the database's group is not responding."""
        # Use a copy of the request, so that the response reports the catalog's index and not this group's.
        subrequest = request.fork()._replace(deadline_ns=min(request.deadline_ns, self._now_ns() + DESCRIPTION_WAIT_NS))
        try:
            info = await self._dispatcher.dispatch(CHANGE_LOG_INFO, subrequest, database)
        except TRANSIENT_ERRORS:
            return None
        request.report.merge_staleness(subrequest.report)
        return info

    async def enable(
        self, request: Request, database: str, *, old: bool | None, keep_ms: int | None, history: bool | None = None
    ) -> Outcome:
        """Keep the change log enabled, with these settings. A setting of None is left unchanged."""
        return await self._write_settings(
            request, database, ChangesAction.KEEP, old=old, keep_ms=keep_ms, history=history
        )

    async def hold(self, request: Request, database: str) -> Outcome:
        """Make every group retain the changes of migrations for `migrate --undo`, or extend that retention.

        Repeating this is harmless, so it needs no idempotency key.
        """
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
        command = commands.set_changes(ChangesAction.HOLD)
        return (await self._write_to_groups(request, database, (record.group, *record.parts), command))[0]

    async def end_name(self, request: Request, record: DatabaseRecord, name: str, renamed_ms: int) -> None:
        """For a database rename, record in each group that the changes so far were made under the old `name`.

        See `former_names`.
        """
        info = await self.get_info(request.subrequest(), record.name)
        if info is None or info.is_on or info.hold:
            groups = record.group, *record.parts, *_list_retired_shards(record)
            await self._write_to_groups(request, record.name, groups, end_name(name, renamed_ms))

    async def _write_to_groups(
        self, request: Request, database: str, groups: Sequence[GroupId], command: bytes
    ) -> list[Outcome]:
        outcomes = await fan_out(
            self._router.write(each, command, request.deadline_ns, has_key=True) for each in groups
        )
        return [check_outcome(outcome, {"database": database}) for outcome in outcomes]

    async def disable(self, request: Request, database: str) -> Outcome:
        """Disable the change log and delete it. The next reader enables it again."""
        return await self._write_settings(request, database, ChangesAction.STOP)

    async def _write_settings(
        self,
        request: Request,
        database: str,
        action: ChangesAction,
        *,
        old: bool | None = None,
        keep_ms: int | None = None,
        history: bool | None = None,
    ) -> Outcome:
        command = commands.set_changes(
            action, old=old, keep_ms=keep_ms, history=history, idempotency=request.idempotency
        )
        if not await self._placements.has_shards(database, request.deadline_ns):
            return await self._writes.write(request, database, command)
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
        on_primary = request.for_shard(record.group)
        outcome = await self._writes.write(on_primary, database, command)
        request.report.merge(on_primary.report)
        try:
            await self._primary.propagate_to_shards(record, request.deadline_ns)
            if outcome.is_ok:
                await self._propagate_to_retired_shards(request, record)
        except RaftdocError as error:
            # Do not report `applied`: the caller would rely on changes that some shard is not retaining yet.
            error.outcome = "unknown"
            error.detail += "; some shards may not do so yet: send the same request again"
            raise
        return outcome

    async def _propagate_to_retired_shards(self, request: Request, record: DatabaseRecord) -> None:
        """Apply the change log's retention to the old shards that resharding has replaced.

        They would otherwise keep deleted documents in their logs after a user has shortened the retention.
        """
        if not (shards := _list_retired_shards(record)):
            return
        # Safety: propagate the primary shard's current settings, not those in the request. The request may be a late
        # retry, whose settings have been replaced since.
        own = self._dispatcher.internal_subrequest(request)
        info = await self._dispatcher.dispatch_to_group(record.group, CHANGE_LOG_INFO, own, record.name)
        action = ChangesAction.KEEP if info.always else ChangesAction.STOP
        command = commands.set_changes(action, keep_ms=info.keep_ms)
        await fan_out(self._router.write(shard, command, request.deadline_ns, has_key=True) for shard in shards)
