"""Drives the splits of all databases, on the node that leads the catalog. The package docstring lists the steps.

The coordinator keeps no durable state, and its successor finds the remaining work in the catalog. A deposed coordinator
may keep running for a while, but the catalog and the groups reject its outdated ticket, which acts as a fencing token.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any, Final

from raftdoc.cluster.services import NodeServices
from raftdoc.database.resharding.backpressure import SplitBackpressure
from raftdoc.database.resharding.copying import STEP_TIMEOUT_MS, SplitCopier, UnexpectedSplitState
from raftdoc.database.resharding.obstacles import SplitCannotSucceed, SplitMetrics, SplitObstacle, StallDetector
from raftdoc.database.resharding.splits import SplitService
from raftdoc.errors import TRANSIENT_ERRORS, Conflict, RaftdocError, TooLarge
from raftdoc.ids import CATALOG_GROUP, GroupId
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.primitives.backoff import exponential_backoff
from raftdoc.routing.outcomes import check_outcome
from raftdoc.statemachine import commands
from raftdoc.statemachine.catalog.layouts import STALLED_PREFIX
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.resharding.state import RetiredGroupState

log = logging.getLogger("raftdoc.database")

FREEZE_MS: Final = 1000
"""How long writes may wait for the rest of the copy and its verification. Then they resume,
and the switch is retried.
"""
FREEZE_MS_MAX: Final = 4000
"""FREEZE_MS doubles after each attempt that times out, up to this value, because the nodes may be overloaded."""
BACKOFF_S: Final = 0.1
"""The backoff after a failure. It doubles after each failed switch, so that writes make progress."""
BACKOFF_S_MAX: Final = 10.0
LOCKS_POLL_S: Final = 0.005
STALL_FAILURES_MIN: Final = 2
"""A split counts as stalled after this many failed switches or futile holds. A single one can
be caused by an election.
"""
FAILED_SWITCHES_MAX: Final = 6
FUTILE_HOLDS_MAX: Final = 5
"""A split cancels itself after this many failed switches or consecutive futile holds, each of which has delayed all
writes.
"""
GROUP_UNAVAILABLE_MESSAGE: Final = "a group does not accept or answer the copy"
AUTO_SPLIT_CHECK_INTERVAL_NS: Final = 10 * NS_PER_S


class SplitCoordinator:
    def __init__(self, services: NodeServices, splits: SplitService) -> None:
        self._node = services.node
        self._now_ns = services.node.clock.now_ns
        self._directory = services.directory
        self._router = services.router
        self._dispatcher = services.dispatcher
        self._splits = splits
        self._begin = services.start_task
        self._attempt = services.background_tasks.suppress_failure
        self.metrics = SplitMetrics(services.registry)
        self._busy: set[GroupId] = set()
        self._no_split_index: int | None = None
        """The last applied index at which the catalog had no running split."""
        self._chores_ns = 0
        """When this node next checks for databases that need more shards."""

    def poll(self) -> None:
        """Start the pending split work that the catalog describes, if this node leads the catalog."""
        if not self._directory.resharded or not self._is_catalog_leader():
            return
        has_chores = self._now_ns() >= self._chores_ns
        if has_chores:
            self._chores_ns = self._now_ns() + AUTO_SPLIT_CHECK_INTERVAL_NS
        applied_index = self._directory.catalog.applied_index
        if not has_chores and applied_index == self._no_split_index:
            return
        records = [
            record for name in sorted(self._directory.resharded) if (record := self._directory.database_record(name))
        ]
        self._no_split_index = None if any(record.resharding.split for record in records) else applied_index
        for record in records:
            if record.group not in self._busy and (
                has_chores or record.resharding.split or record.resharding.queued_count
            ):
                self._busy.add(record.group)
                work = self._start_due_split if record.resharding.split is None else self._drive_split
                self._begin(self._run_task(work, record))

    async def _run_task(
        self, work: Callable[[DatabaseRecord], Coroutine[Any, Any, None]], record: DatabaseRecord
    ) -> None:
        with self._attempt("splitting the database", record.group):
            await work(record)
        self._busy.discard(record.group)
        if record.resharding.split:
            # Check for a queued split in the next poll.
            self._no_split_index = None

    def _is_catalog_leader(self) -> bool:
        return self._directory.is_current and self._node.replicas[CATALOG_GROUP].is_leader

    def _get_record_if_splitting(self, group: GroupId) -> DatabaseRecord | None:
        """Return the record of a database if this node has to drive its split, or else None."""
        record = self._directory.owning_database(group) if self._is_catalog_leader() else None
        return record if record is not None and record.state == "open" and record.resharding.split else None

    # A split ----------------------------------------------------------------------------------------

    async def _drive_split(self, first: DatabaseRecord) -> None:
        stalls = StallDetector(self.metrics, self._now_ns)
        failed_switches: list[str] = []
        try:
            while (record := self._get_record_if_splitting(first.group)) is not None and _is_same_split(record, first):
                backpressure = SplitBackpressure(record, self._dispatcher, self._now_ns, self.metrics.held_seconds)
                copy = SplitCopier(record, self._router, self._dispatcher, self._now_ns, backpressure)
                try:
                    await self._advance_state(copy, stalls, failed_switches)
                except (SplitCannotSucceed, TooLarge) as error:
                    # The log omits the message of an exception unless it is known to have no values of users.
                    reason = str(error) if isinstance(error, SplitCannotSucceed) else error
                    log.error("a split is given up database=%s reason=%s", record.name, reason)
                    await self._request_cancellation(copy, str(error))
                except TRANSIENT_ERRORS as error:
                    log.debug("a step of a split is tried again database=%s reason=%s", record.name, error)
                    await copy.backpressure.release_writes()
                    await self._report_error(record, stalls, error)
                    await asyncio.sleep(BACKOFF_S)
                await copy.backpressure.release_writes()
        finally:
            stalls.observe(None)

    async def _advance_state(self, copy: SplitCopier, stalls: StallDetector, failed_switches: list[str]) -> None:
        """Advance a split to its next state. The obstacle of each failed switch is appended to `failed_switches`."""
        record = copy.record
        assert record.resharding.split is not None
        state = record.resharding.split.state
        if state == "copying":
            if await self._copy_until_ready(copy, stalls, failed_switches):
                await self._try_switch(copy, failed_switches)
        elif state == "frozen":
            # It is unknown what the last attempt has verified, so go back to copying.
            await self._set_split_state(record, record.resharding.ticket, "copying")
        else:
            await (self._commit_switch if state == "switching" else self._finish_cancellation)(copy)

    async def _copy_until_ready(self, copy: SplitCopier, stalls: StallDetector, failed_switches: Sequence[str]) -> bool:
        """Copy until the switch can be attempted. Return False if the split has changed in the meantime.

        Raises:
            SplitCannotSucceed: the split keeps delaying writes without getting closer to completion.
        """

        def should_continue() -> bool:
            return self._is_in_state("copying", copy.record.group, copy.ticket)

        await copy.broadcast(copy.old, commands.thaw(copy.ticket))
        if len(failed_switches) >= FAILED_SWITCHES_MAX:
            raise SplitCannotSucceed(STALLED_PREFIX + _build_switch_obstacle(failed_switches).text)
        if failed_switches:
            await asyncio.sleep(exponential_backoff(BACKOFF_S, len(failed_switches), bound=BACKOFF_S_MAX))
        await copy.begin()
        await copy.refresh()
        complete_count = 0
        while should_continue():
            if complete_count and failed_switches:
                # After a failed switch, hold writes now, so that nothing is left to copy during the freeze.
                await copy.backpressure.hold_writes()
            is_complete = await copy.catch_up(should_continue)
            await copy.refresh()
            obstacle = copy.find_obstacle()
            complete_count = 0 if obstacle else complete_count + is_complete
            # The first complete round is followed by a survey of everything that the scan has copied. The backlog that
            # builds up meanwhile needs another round.
            if is_complete and complete_count >= 2:
                return should_continue()
            stalls.observe(
                self._find_write_rate_obstacle(copy) or obstacle or _repeated_switch_obstacle(failed_switches)
            )
            await self._set_status_note(copy.record, stalls.status_note)
            if is_complete and obstacle:
                await copy.backpressure.release_writes()
                await asyncio.sleep(5 * BACKOFF_S)
        return False

    def _find_write_rate_obstacle(self, copy: SplitCopier) -> SplitObstacle | None:
        """Return an obstacle if clients write faster than the copy can follow.

        Raises SplitCannotSucceed after too many futile holds.
        """
        obstacle = SplitObstacle(
            "writes", "clients write faster than the changes can be copied, even with backpressure"
        )
        if copy.backpressure.futile_count >= FUTILE_HOLDS_MAX:
            raise SplitCannotSucceed(STALLED_PREFIX + obstacle.text)
        return obstacle if copy.backpressure.futile_count >= STALL_FAILURES_MIN else None

    async def _report_error(self, record: DatabaseRecord, stalls: StallDetector, error: RaftdocError) -> None:
        was_reported = record.resharding.note.startswith(STALLED_PREFIX + GROUP_UNAVAILABLE_MESSAGE)
        stalls.observe(SplitObstacle("unavailable", f"{GROUP_UNAVAILABLE_MESSAGE}: {error.detail}"))
        # The error can differ in each attempt, so the note keeps the first one after the split has stalled.
        if stalls.is_stalled and not was_reported:
            with suppress(*TRANSIENT_ERRORS):
                await self._set_status_note(record, stalls.status_note)

    async def _set_status_note(self, record: DatabaseRecord, note: str) -> None:
        current = self._get_record_if_splitting(record.group)
        is_copying = self._is_in_state("copying", record.group, record.resharding.ticket)
        if current is not None and is_copying and current.resharding.note != note:
            await self._set_split_state(record, record.resharding.ticket, "copying", note)

    def _is_in_state(self, state: str, group: GroupId, ticket: int) -> bool:
        record = self._get_record_if_splitting(group)
        split = None if record is None or record.resharding.ticket != ticket else record.resharding.split
        return split is not None and split.state == state

    async def _try_switch(self, copy: SplitCopier, failed_switches: list[str]) -> None:
        """Freeze the old groups, complete the copy, and commit the switch. If that fails, record why."""
        record, freeze_ms = copy.record, exponential_backoff(FREEZE_MS, len(failed_switches), bound=FREEZE_MS_MAX)
        copy.ticket = (await self._set_split_state(record, copy.ticket, "frozen")).data
        copy.until_ns = self._now_ns() + int(freeze_ms) * NS_PER_MS
        try:
            obstacle = await self._verify(copy)
        except TRANSIENT_ERRORS as error:
            obstacle = error.detail
        if obstacle:
            failed_switches.append(obstacle)
            await self._set_split_state(record, copy.ticket, "copying", f"the switch is tried again: {obstacle}")
        else:
            await self._set_split_state(record, copy.ticket, "switching")

    async def _verify(self, copy: SplitCopier) -> str:
        """Make the new shards equal to the old groups, and verify that. Return the obstacle to the switch, or "".

        Raises:
            SplitCannotSucceed: the new shards differ from the old groups.
        """
        await copy.broadcast(copy.old, commands.freeze(copy.ticket))
        # Safety: wait for prepared transactions, which may still commit. No new ones can be prepared.
        old = await copy.survey_old_groups()
        while any(each.has_locks for each in old):
            if copy.until_ns is not None and self._now_ns() >= copy.until_ns:
                return "it waits for transactions to end"
            await asyncio.sleep(LOCKS_POLL_S)
            old = await copy.survey_old_groups()
        if any(each.participation.ticket != copy.ticket for each in old):
            raise UnexpectedSplitState("another coordinator has taken over")
        await copy.sync_schema()
        await copy.drain()
        await copy.survey_new_shards()
        if not self._is_in_state("frozen", copy.record.group, copy.ticket):
            # The old groups may have been thawed, so a difference would prove nothing.
            raise UnexpectedSplitState("the split was cancelled, or another coordinator has taken over")
        if (obstacle := copy.find_obstacle()) is not None:
            return obstacle.text
        if (name := copy.comparison.find_differing_collection()) is not None:
            raise SplitCannotSucceed(f"the copy of {name} differs from the original: begin the split again")
        return ""

    async def _commit_switch(self, copy: SplitCopier) -> None:
        record, ticket = copy.record, copy.record.resharding.ticket
        retired = [
            outcome.data for outcome in await copy.broadcast(copy.old, commands.retire(ticket, record.layout + 1))
        ]
        old, (_, epoch, leases) = [RetiredGroupState(*each) for each, _, _ in retired], retired[0]
        opened = await copy.broadcast(copy.new, commands.open_shard(old, epoch, leases))
        command = commands.end_split(
            record.group,
            ticket,
            [each.end for each in old],
            [outcome.data for outcome in opened],
            ended_ms=max([each.time_ms for each in old]),
            keep_ms=max([each.retention_ms for each in old]),
        )
        await self._write_command(record, CATALOG_GROUP, command)
        log.info("a database has new shards database=%s parts=%d", record.name, len(copy.new))

    async def _request_cancellation(self, copy: SplitCopier, reason: str) -> None:
        now = self._get_record_if_splitting(copy.record.group)
        if now is not None and now.resharding.split is not None and now.resharding.split.parts == copy.new:
            await self._set_split_state(now, now.resharding.ticket, "cancelled", reason)
            self.metrics.abandoned.value += 1

    async def _finish_cancellation(self, copy: SplitCopier) -> None:
        record, ticket = copy.record, copy.record.resharding.ticket
        await copy.broadcast(copy.old, commands.thaw(ticket, is_cancelled=True))
        await self._write_command(record, CATALOG_GROUP, commands.end_split(record.group, ticket))

    async def _set_split_state(self, record: DatabaseRecord, ticket: int, state: str, note: str = "") -> Outcome:
        return await self._write_command(
            record, CATALOG_GROUP, commands.advance_split(record.group, ticket, state, note)
        )

    async def _write_command(self, record: DatabaseRecord, group: GroupId, command: bytes) -> Outcome:
        outcome = await self._router.write(group, command, self._deadline_ns(), has_key=True)
        if outcome.code == Conflict.code:
            raise UnexpectedSplitState(outcome.data["detail"])
        return check_outcome(outcome, {"database": record.name})

    def _deadline_ns(self) -> int:
        return self._now_ns() + STEP_TIMEOUT_MS * NS_PER_MS

    # Between splits ---------------------------------------------------------------------------------

    async def _start_due_split(self, record: DatabaseRecord) -> None:
        if record.resharding.queued_count:
            await self._splits.start_queued_split(record, self._deadline_ns())
        elif record.resharding.is_auto:
            await self._splits.split_if_needed(record, self._deadline_ns())


def _is_same_split(record: DatabaseRecord, other: DatabaseRecord) -> bool:
    splits = record.resharding.split, other.resharding.split
    return splits[0] is not None and splits[1] is not None and splits[0].parts == splits[1].parts


def _build_switch_obstacle(failed_switches: Sequence[str]) -> SplitObstacle:
    return SplitObstacle("switch", f"the switch has failed {len(failed_switches)} times: {failed_switches[-1]}")


def _repeated_switch_obstacle(failed_switches: Sequence[str]) -> SplitObstacle | None:
    return _build_switch_obstacle(failed_switches) if len(failed_switches) >= STALL_FAILURES_MIN else None
