"""The copy phase of one split, as run by one coordinator.

The groups hold all durable state. `SplitCopier` caches their cursors and surveys, and is discarded after any error. It
works in *rounds*: one step from each old group, concurrently.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from raftdoc.database.resharding.backpressure import SplitBackpressure
from raftdoc.database.resharding.obstacles import SplitCannotSucceed, SplitObstacle
from raftdoc.database.resharding.rpcs import EXPORT, SURVEY
from raftdoc.document.shard_hash import shard_hash_ranges
from raftdoc.errors import InvalidDocument, Unavailable
from raftdoc.ids import GroupId, Index
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.outcomes import check_outcome
from raftdoc.routing.pacing import iter_cooperatively
from raftdoc.routing.router import Router
from raftdoc.statemachine import commands
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.changes.retention import entry_end_position
from raftdoc.statemachine.commands import ChangesAction
from raftdoc.statemachine.commands.resharding import place_keys
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.resharding.comparison import SplitComparison
from raftdoc.statemachine.resharding.export import CopyStep
from raftdoc.statemachine.resharding.filling import SCHEMA_MISMATCH
from raftdoc.statemachine.resharding.schema import SchemaUpdate, SplitSchemaTracker
from raftdoc.statemachine.resharding.state import ALL_SCANNED, OUTDATED, CopyCursor, SplitStage
from raftdoc.statemachine.resharding.survey import INCOMPLETE, GroupSurvey

STEP_TIMEOUT_MS: Final = 20_000
"""The timeout of one command or RPC. A step may contain a document of the maximum size."""
CATCH_UP_MS: Final = 5000
"""How long `catch_up` copies before it returns, so that the coordinator can refresh the schema and the status."""
BACKPRESSURE_DELAY_MS: Final = 2000
"""Backpressure starts if the copy has not gained on the writers for this long, and nothing else delays the switch."""
IDLE_BACKPRESSURE_DELAY_MS: Final = 10_000
"""Replaces BACKPRESSURE_DELAY_MS while the switch has to wait anyway. A burst of writes may end in the meantime."""
SCAN_PAUSE_FACTOR: Final = 1.0
"""While the database is being written, the scan pauses after each round for this multiple of the round's duration."""
SCAN_PAUSE_S_MAX: Final = 0.5


class UnexpectedSplitState(Unavailable):
    """A group is not in the state that the coordinator expects. Another coordinator may be active."""


class SplitCopier:
    def __init__(
        self,
        record: DatabaseRecord,
        router: Router,
        dispatcher: RpcDispatcher,
        now_ns: Callable[[], int],
        backpressure: SplitBackpressure,
    ) -> None:
        assert record.resharding.split is not None, record.name
        self.record = record
        self.sources = record.parts or (record.group,)
        self.old = record.group, *record.parts
        self.new = record.resharding.split.parts
        self.ticket = record.resharding.ticket
        self.until_ns: int | None = None
        """The deadline for the freeze of writes, or None if writes are not frozen."""
        self.backpressure = backpressure
        self.comparison = SplitComparison(self.sources)
        self._router = router
        self._dispatcher = dispatcher
        self._now_ns = now_ns
        self._cursors: list[CopyCursor] = []
        self._log_bytes: dict[int, int] = {}
        """The size of each source's change log at its last step."""
        self._surveys: dict[GroupId, GroupSurvey] = {}
        """The last survey of each group, without its holdings and collections."""
        self._schema = SplitSchemaTracker()
        self._placing: Sequence[int] = ()
        """The ids of the collections that this split places by their new shard keys."""
        self._reshaped: dict[GroupId, Index] = {}
        """The log index of the last RESHAPE in each new shard."""

    async def begin(self) -> None:
        """Make the old groups log their changes, and the new shards accept copies."""
        # Safety: if a new shard is already being filled, the copy has begun, and it is too late for this split to start
        # distributing collections by their shard keys. A split that began before an offline upgrade to cluster version
        # 6 may already have copied their documents by the hash of the id.
        is_late = (await self._survey_group(self.new[0])).participation.stage == SplitStage.FILLING
        outcome = await self._write_command(self.record.group, place_keys(self.new[0], is_late=is_late))
        self._placing = outcome.data
        logging = await self.broadcast(self.sources, commands.set_changes(ChangesAction.BORROW))
        positions = [entry_end_position(outcome.entry_index) for outcome in logging]
        await fan_out(
            map(
                self._write_command,
                self.new,
                [commands.begin_filling(span, positions) for span in shard_hash_ranges(len(self.new))],
            )
        )

    async def broadcast(self, groups: Iterable[GroupId], command: bytes) -> list[Outcome]:
        """Send a command to several groups, and return the outcomes. Raises if any group rejects it."""
        return await fan_out(self._write_command(group, command) for group in groups)

    # Collections ------------------------------------------------------------------------------------

    async def refresh(self) -> None:
        """Survey all groups, and send the new shards the collections that have changed."""
        await self.survey_old_groups()
        await self.sync_schema()
        await self.survey_new_shards()

    async def survey_old_groups(self) -> list[GroupSurvey]:
        return await fan_out(map(self._survey_group, self.old))

    async def survey_new_shards(self) -> None:
        """Survey the new shards. The copy continues from the cursor of the shard that is furthest behind."""
        surveys = await fan_out(map(self._survey_group, self.new))
        if any(each.participation.stage != SplitStage.FILLING for each in surveys):
            raise UnexpectedSplitState("a new shard takes no copies")
        by_source = zip(*[each.participation.cursors for each in surveys], strict=True)
        self._cursors = [_min_cursor(cursors) for cursors in by_source]

    async def sync_schema(self) -> None:
        """Send the new shards the collections and indexes from the last surveys."""
        failed_ids = [holding.id for holding, _, state in self.comparison.pending_indexes() if state == "failed"]
        self._schema.record_failures(self.comparison.failed_indexes(), failed_ids)
        # Safety: at the switch, always send a command, because its ticket makes the shards reject all delayed ones.
        if not self._schema.has_changes and self.until_ns is None:
            return
        primary = self._surveys[self.record.group]
        as_of, next_id = primary.applied_index, primary.next_collection_id
        *updates, last = self._schema.take_pending_updates()
        for update in updates:
            # Safety: send `next_id` only with the last update. A shard ignores the documents of a missing collection
            # whose id is below it.
            await self._send_schema_update(as_of, 0, update)
        await self._send_schema_update(as_of, next_id, last)

    def find_obstacle(self) -> SplitObstacle | None:
        """Return what the switch has to wait for, according to the last surveys."""
        if not all(self._surveys[group].is_settled for group in self.old):
            return SplitObstacle("schema", "it waits for a change of a collection to reach all shards")
        for holding, name, state in self.comparison.pending_indexes():
            if state != INCOMPLETE:
                return SplitObstacle("index", f"it waits for the build of the index {name} of {holding.name}")
            # Duplicates can appear temporarily while clients write. Once the copy is exact, none may remain.
            if self.until_ns is not None:
                return SplitObstacle("index", f"the unique index {name} of {holding.name} has duplicates")
        return None

    async def _send_schema_update(self, as_of: Index, next_id: int, update: SchemaUpdate) -> None:
        sent = [
            commands.update_shard_schema(self.ticket, as_of, self._reshaped.get(group), next_id, *update)
            for group in self.new
        ]
        outcomes = await fan_out(map(self._write_command, self.new, sent))
        self._reshaped = {group: outcome.data for group, outcome in zip(self.new, outcomes, strict=True)}

    async def _survey_group(self, group: GroupId) -> GroupSurvey:
        request, is_primary = self._dispatcher.internal_request(self._deadline_ns()), group == self.record.group
        last = self._surveys.get(group)
        since = 0 if last is None else last.applied_index
        survey = await self._dispatcher.dispatch_to_group(group, SURVEY, request, self.record.name, is_primary, since)
        if is_primary:
            self._schema.apply_survey(survey)
        if not is_primary or group in self.sources:
            holdings = {holding.name: holding for holding in survey.holdings}
            names = self.comparison.collection_names(group) if survey.scope is None else survey.scope
            async for name in iter_cooperatively(dict.fromkeys([*names, *holdings])):
                self.comparison.update(group, name, holdings.get(name))
        self._surveys[group] = survey._replace(holdings=(), collections=())
        return self._surveys[group]

    # Documents --------------------------------------------------------------------------------------

    async def catch_up(self, is_wanted: Callable[[], bool]) -> bool:
        """Copy for up to CATCH_UP_MS.

        Return whether a round left nothing to copy, in which case writes may still be held.
        """
        stop_ns, can_switch = self._now_ns() + CATCH_UP_MS * NS_PER_MS, self.find_obstacle() is None
        futile_count = self.backpressure.futile_count
        while is_wanted() and (begun_ns := self._now_ns()) < stop_ns:
            steps = await self._copy_round()
            if steps is None or not all(step.is_at_log_end for step in steps):
                is_urgent = can_switch and all(cursor.watermark == ALL_SCANNED for cursor in self._cursors)
                await self.backpressure.adjust(BACKPRESSURE_DELAY_MS if is_urgent else IDLE_BACKPRESSURE_DELAY_MS)
                if self.backpressure.futile_count > futile_count:
                    # The coordinator reports this, and decides whether to continue.
                    break
                continue
            self.backpressure.on_caught_up()
            if all(step.is_complete for step in steps):
                return True
            await self.backpressure.release_writes()
            if any(step.change_count for step in steps):
                await asyncio.sleep(min(SCAN_PAUSE_S_MAX, SCAN_PAUSE_FACTOR * (self._now_ns() - begun_ns) / NS_PER_S))
        return False

    async def drain(self) -> None:
        """Copy everything that remains. The old groups must be frozen."""
        while (steps := await self._copy_round()) is None or not all(step.is_complete for step in steps):
            pass

    async def _copy_round(self) -> list[CopyStep] | None:
        """Copy one step from each source. If a shard rejects a step, reread the cursors and return None."""
        steps = await fan_out(map(self._export_step, range(len(self.sources))))
        rejections = await self._import_steps(steps)
        if SCHEMA_MISMATCH in rejections:
            await self.survey_old_groups()
            await self.sync_schema()
            rejections = await self._import_steps(steps)
        read_bytes = 0 if rejections else sum([step.read_bytes for step in steps])
        self.backpressure.record_progress(read_bytes=read_bytes, written_bytes=self._measure_log_growth(steps))
        if rejections:
            await self.survey_new_shards()
            return None
        self._cursors = [step.until for step in steps]
        return steps

    async def _export_step(self, source: int) -> CopyStep:
        record, request = self.record, self._dispatcher.internal_request(self._deadline_ns())
        # A round takes at least one write, so across regions it has to carry more to reach the same rate.
        window_factor = max(map(self._router.write_window_factor, self.new))
        arguments = record.layout, self._cursors[source], len(self.new), True, window_factor, *self._placing
        try:
            step = await self._dispatcher.dispatch_to_group(
                self.sources[source], EXPORT, request, record.name, *arguments
            )
        except InvalidDocument as error:
            raise SplitCannotSucceed(error.detail) from None
        if step is None:
            raise SplitCannotSucceed("the change log was switched off, and the copy has missed changes")
        return step

    async def _import_steps(self, steps: Sequence[CopyStep]) -> set[str]:
        """Send each new shard its shares of the steps. Return the codes of any rejections."""
        outcomes = await fan_out(
            self._propose(group, commands.store_copied_documents(source, since, step.until, share))
            for source, (since, step) in enumerate(zip(self._cursors, steps, strict=True))
            if step.until != since
            for group, share in zip(self.new, step.shares, strict=True)
        )
        return {outcome.code for outcome in outcomes if not outcome.is_ok}

    def _measure_log_growth(self, steps: Sequence[CopyStep]) -> int:
        """Return by how many bytes the change logs have grown since the last round. A trimmed log counts as 0."""
        before, self._log_bytes = self._log_bytes, {source: step.log_bytes for source, step in enumerate(steps)}
        return sum([max(0, size - before.get(source, size)) for source, size in self._log_bytes.items()])

    async def _write_command(self, group: GroupId, command: bytes) -> Outcome:
        outcome = await self._propose(group, command)
        if not outcome.is_ok:
            raise UnexpectedSplitState(f"group {group} finds a command of the split {outcome.code}")
        return outcome

    async def _propose(self, group: GroupId, command: bytes) -> Outcome:
        """Return the outcome of a command, which is ok, OUTDATED or UNSHAPED. Raise any other as an error."""
        outcome = await self._router.write(group, command, self._deadline_ns(), has_key=True)
        return (
            outcome
            if outcome.code in (OUTDATED, SCHEMA_MISMATCH)
            else check_outcome(outcome, {"database": self.record.name})
        )

    def _deadline_ns(self) -> int:
        return self.until_ns or self._now_ns() + STEP_TIMEOUT_MS * NS_PER_MS


def _min_cursor(cursors: Sequence[CopyCursor]) -> CopyCursor:
    return CopyCursor(min([each.position for each in cursors]), min([each.watermark for each in cursors]))
