"""Computes the status of a whole request from the records of its commands. Works on any node, even after a failover.

A single-command request has one record, under its idempotency key K. In a multi-command request, the first command uses
K, and the others use keys derived from it (`chunk_key`). There are two kinds of multi-command request:

    a change by filter    its commands run in sequence, and each records the total progress, so the newest one counts
    a bulk                the first command records the number of commands; the others are applied in any order, or not
                          at all

A change to a file is a single command. If it loses a race with another change, it is recorded as rejected, and the next
attempt uses a key derived from K (`attempt_key`). The last attempt counts.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import can_read_all
from raftdoc.cluster.descriptions import OperationInfo
from raftdoc.cluster.services import NodeServices
from raftdoc.database.descriptions import UNFINISHED_OUTCOME_CODE, RequestStatus, RetiredShardStatuses
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.statements.progress import find_keys_to_reread, find_newest_chunk_record, resume_state_of
from raftdoc.database.writes.bulk import chunk_key, follow_up_key
from raftdoc.errors import NotFound
from raftdoc.ids import GroupId
from raftdoc.node.replica import Replica
from raftdoc.routing.directory import database_machine
from raftdoc.routing.fingerprints import is_from_caller
from raftdoc.routing.outcomes import error_from_code
from raftdoc.routing.requests import Request
from raftdoc.statemachine.catalog.machine import CatalogMachine
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.documents.update_steps import NOT_FOUND_CODE, StepResult, decode_results
from raftdoc.statemachine.idempotency.archive import ArchivedShard
from raftdoc.statemachine.idempotency.records import (
    DERIVED_KEY_SEPARATOR,
    RecordSource,
    has_request_expired,
    is_below_horizon,
    is_chunk,
    is_discarded,
    uuid7_time_ms,
)
from raftdoc.statemachine.outcome import OK, Idempotency, IdempotencyRecord, MultiCommandRequest, Outcome
from raftdoc.statemachine.shards.service import is_key_registration

_OPERATION_ID_PATTERN: Final = re.compile(r"update-(\d{1,10})-([\x20-\x7e]{1,160})")
INTERNAL_RESULT_PREFIX: Final = b" "
"""The prefix that marks the stored `answer` of an internal transaction, which implements another kind of request. The
answers of clients' transactions are stored without white space.
"""
RECORDS_PER_YIELD: Final = 32
"""The number of records to read before yielding to the event loop."""


class _BulkSummary(NamedTuple):
    """A summary of the results of a bulk."""

    done: int
    refused: int
    first_refusal: str
    codes: frozenset[str]


class RequestStatusLookup:
    def __init__(self, services: NodeServices, reads: DocumentReads) -> None:
        self._directory = services.directory
        self._reads = reads
        self._router = services.router
        self._time_ms = services.node.time_lower_bound_ms

    async def get(self, request: Request, database: str | None, key: str, next_layout: int = 0) -> RequestStatus:
        """Return the status of the write with this idempotency key. If `database` is None, look in the catalog.

        With `next_layout`, report only what the group did before that layout began.

        The status is visible only to the caller that sent the write, and to callers that may read everything.

        Raises:
            NotFound: the key has no record, or it is a caller-chosen key that has expired and can be reused.
            KeyExpired: the key may have had a record, which has been evicted.
        """
        machine: CatalogMachine | DatabaseMachine
        if database is None:
            await self._router.catalog_barrier(request)
            machine = self._directory.catalog
        else:
            replica = await (
                self._get_caught_up_replica(request, database, next_layout)
                if next_layout
                else self._reads.read_barrier(request, database)
            )
            machine = database_machine(replica)
        record = _record_if_visible(request, database, machine.request_outcome(key))
        if record is None and is_below_horizon(key, machine.request_horizon_ms):
            raise error_from_code("key_expired", {})
        # An idle group evicts an expired record only with its next entry, which may be another request with the same
        # key.
        if record is None or has_request_expired(record, self._time_ms()):
            raise NotFound("request", key)
        if not isinstance(machine, DatabaseMachine):
            return status_of_single_command(_find_last_attempt(machine, record))
        status = await _status_of(machine, record)
        self._reads.check_still_hosted(replica)
        return status

    async def get_archived(
        self, request: Request, database: str, key: str, layout: int, shards: Sequence[GroupId]
    ) -> RetiredShardStatuses:
        """Return the statuses that the shards of a layout had for an idempotency key, from the primary shard's archive.

        A complete archive is immutable, so a replica that has it needs no leader.
        """
        replica = await self._reads.find_replica(request, database)
        archive = database_machine(replica).splits.open_archive(layout)
        if any(archive.header.cursor(shard) is not None for shard in shards):
            replica = await self._router.read_barrier(replica.group, request.deadline_ns)
            archive = database_machine(replica).splits.open_archive(layout)
        statuses = {}
        for shard in archive.find_shards_with_key(key):
            records = archive.shard(shard)
            record = _record_if_visible(request, database, records.request_outcome(key))
            if record is not None and not has_request_expired(record, self._time_ms()):
                statuses[shard] = await _status_of(records, record)
        self._reads.check_still_hosted(replica)
        if archive.header.is_dropped or (
            statuses and database_machine(replica).splits.open_archive(layout).header.is_dropped
        ):
            return RetiredShardStatuses({}, may_be_forgotten=uuid7_time_ms(key) is not None)
        horizons_ms = [archive.header.shard_info(shard).horizon_ms for shard in shards if shard not in statuses]
        return RetiredShardStatuses(statuses, is_below_horizon(key, max(horizons_ms, default=0)))

    async def _get_caught_up_replica(self, request: Request, database: str, next_layout: int) -> Replica:
        """Return a replica that has applied all entries from before a layout. Once it has them, it needs no leader."""
        replica = await self._reads.find_replica(request, database)
        if database_machine(replica).split_participation.layout < next_layout:
            replica = await self._router.read_barrier(replica.group, request.deadline_ns)
        request.report.indexes = ((replica.group, replica.machine.applied_index),)
        return replica

    async def get_operation(self, request: Request, database: str, id: str) -> OperationInfo:
        """Return the progress of a change by filter.

        Raises:
            NotFound: no change has this key, or the key has expired.
        """
        match = _OPERATION_ID_PATTERN.fullmatch(id)
        if match is None or self._directory.database_name_of(GroupId(int(match[1]))) != database:
            raise NotFound("operation", id)
        machine = database_machine(await self._reads.read_barrier(request, database))
        record = _record_if_visible(request, database, machine.request_outcome(match[2]))
        if record is None or not is_chunk(record.outcome):
            raise NotFound("operation", id)
        return progress_of_change(id, status_of_chunks(record, find_newest_chunk_record(machine, match[2]) or record))


async def _status_of(machine: DatabaseMachine | ArchivedShard, record: IdempotencyRecord) -> RequestStatus:
    """Return the status of a request in one group, given the record of its first command."""
    if is_key_registration(record.outcome.data):
        # This is only a registration of the key. The details are in the groups that execute the write.
        total, groups = (None, None) if record.whole is None else (record.whole.documents, record.whole.commands)
        return RequestStatus(record.key, record.outcome, record.expires_ms, total=total, groups=groups)
    if is_chunk(record.outcome):
        status = status_of_chunks(record, find_newest_chunk_record(machine, record.key) or record)
    elif (record.whole is not None and record.whole.commands > 1) or _has_deferred_writes(record):
        status = status_of_bulk(record, await _find_later_chunk_records(machine, record))
    else:
        status = status_of_single_command(_find_last_attempt(machine, record))
    status, revision = status._replace(fingerprint=record.fingerprint), status.outcome.revision
    return (
        status._replace(entry=machine.log_index_of_revision(revision)) if revision else _add_document_revision(status)
    )


def _record_if_visible(
    request: Request, database: str | None, record: IdempotencyRecord | None
) -> IdempotencyRecord | None:
    """Return the record if the request's caller may see it, or else None."""
    caller = request.caller
    if record is None or caller is None or is_from_caller(record.fingerprint, caller):
        return record
    knows_all = caller.rights.is_allowed(Verb.MONITOR) if database is None else can_read_all(request, database, "")
    return record if knows_all else None


def _add_document_revision(request_status: RequestStatus) -> RequestStatus:
    """If the primary shard decided a change on behalf of another shard, add the document's revision to the status."""
    data = request_status.outcome.data
    if (
        not isinstance(data, dict)
        or not data.get("answer", b"").startswith(INTERNAL_RESULT_PREFIX)
        or not data["results"]
    ):
        return request_status
    return request_status._replace(
        outcome=request_status.outcome._replace(revision=decode_results(data["results"])[-1].revision)
    )


def attempt_key(key: str, number: int) -> str:
    """Derive the key of attempt `number` from the request's key. Attempt 0 uses the key itself."""
    return f"{key}{DERIVED_KEY_SEPARATOR}{number}" if number else key


def _find_last_attempt(machine: RecordSource, record: IdempotencyRecord) -> IdempotencyRecord:
    """Return the record of a request's last attempt, given the record of its first."""
    last, number = record, 1
    while not last.outcome.is_ok:
        later = machine.request_outcome(attempt_key(record.key, number))
        # An older record is left over from an earlier use of the key.
        if later is None or later.outcome.time_ms < last.outcome.time_ms:
            break
        last, number = later, number + 1
    return last


async def _find_later_chunk_records(machine: RecordSource, record: IdempotencyRecord) -> list[IdempotencyRecord]:
    """Return the records of all commands of a bulk except the first."""
    name = Idempotency(record.key, record.fingerprint)
    found = _find_follow_up_records(machine, name, 0, record)
    for number in range(1, 1 if record.whole is None else record.whole.commands):
        derived = chunk_key(name, number)
        assert derived is not None
        other = machine.request_outcome(derived.key)
        if other is not None:
            found += [other, *_find_follow_up_records(machine, name, number, other)]
        if number % RECORDS_PER_YIELD == 0:
            await asyncio.sleep(0)
    return found


def _find_follow_up_records(
    machine: RecordSource, name: Idempotency, position: int, record: IdempotencyRecord
) -> list[IdempotencyRecord]:
    """Return the records of the follow-up commands that executed the writes that a chunk's first command deferred."""
    found: list[IdempotencyRecord] = []
    last: IdempotencyRecord | None = record
    while last is not None and _has_deferred_writes(last):
        derived = follow_up_key(name, position, len(found) + 1)
        assert derived is not None
        last = machine.request_outcome(derived.key)
        found += [] if last is None else [last]
    return found


def _has_deferred_writes(record: IdempotencyRecord) -> bool:
    return any(result.is_deferred for result in _decode_step_results(record.outcome.data))


def progress_of_change(id: str, request_status: RequestStatus) -> OperationInfo:
    """Return the progress of a change by filter."""
    return OperationInfo(
        id=id,
        kind="update",
        state="done" if request_status.is_finished else "running",
        detail=(
            f"{request_status.done or 0} documents changed so far. If the operation has stopped, send the same request "
            "with the same key: it continues from here"
        ),
        done=request_status.done or 0,
        total=request_status.total or 0,
    )


def combine_split_statuses(first: RequestStatus, rest: RequestStatus) -> RequestStatus:
    """Combine the statuses of the two parts of a request that a shard split interrupted."""
    done, refused = (first.done or 0) + (rest.done or 0), first.refused + rest.refused
    outcome = rest.outcome._replace(code=OK) if rest.is_finished and done else rest.outcome
    total = done + refused if rest.is_finished else max(first.total or 0, done + refused)
    return first._replace(outcome=outcome, done=done, refused=refused, total=total, entry=None)


def status_of_single_command(record: IdempotencyRecord) -> RequestStatus:
    """Return the status of a single-command request."""
    data = record.outcome.data
    if not isinstance(data, tuple) and not (isinstance(data, dict) and "results" in data):
        return RequestStatus(record.key, record.outcome, record.expires_ms)
    tally = _summarize_results([record])
    return _build_multi_command_status(record, record.outcome, tally, tally.done + tally.refused)


def status_of_bulk(record: IdempotencyRecord, others: list[IdempotencyRecord]) -> RequestStatus:
    """Return the status of a multi-command bulk. `record` belongs to its first command."""
    if discarded := [other for other in others if is_discarded(other.outcome)]:
        return RequestStatus(record.key, discarded[0].outcome, record.expires_ms)
    records = [record, *others]
    tally = _summarize_results(records)
    whole = record.whole or MultiCommandRequest(1, tally.done + tally.refused, is_ordered=False)
    outcome = record.outcome._replace(time_ms=max(each.outcome.time_ms for each in records))
    passed = {OK, NOT_FOUND_CODE} if whole.goes_past_missing else {OK}
    has_stopped = whole.is_ordered and not tally.codes <= passed
    if len(records) < whole.commands + sum(map(_has_deferred_writes, records)) and not has_stopped:
        outcome = outcome._replace(code=UNFINISHED_OUTCOME_CODE)
    return _build_multi_command_status(record, outcome, tally, whole.documents)


def status_of_chunks(record: IdempotencyRecord, last: IdempotencyRecord) -> RequestStatus:
    """Return the status of a change by filter, given the records of its first and newest commands."""
    if not last.outcome.is_ok:
        return RequestStatus(record.key, last.outcome, record.expires_ms)
    resume, results = resume_state_of(last.outcome), decode_results(last.outcome.data["results"])
    left = find_keys_to_reread(resume, results) if resume.keys else []
    modified = resume.modified + sum(bool(result.flags) for result in results)
    refusals = [] if left else [result.code for result in results if result.code != OK]
    refused = (resume.refused or 0) + len(refusals)
    is_making = resume.upserts and not resume.matched and not results
    outcome = last.outcome
    if not resume.is_last or left or is_making:
        total = max(modified, resume.total)
        return RequestStatus(
            record.key, outcome._replace(code=UNFINISHED_OUTCOME_CODE), record.expires_ms, refused, modified, total
        )
    if refused and not modified:
        code = resume.refusal[1] if resume.refusal else refusals[0]
        return RequestStatus(record.key, outcome._replace(code=code), record.expires_ms, 0, 0, refused)
    return RequestStatus(record.key, outcome, record.expires_ms, refused, modified, modified + refused)


def combine_shard_statuses(registration: RequestStatus, statuses: Sequence[RequestStatus]) -> RequestStatus:
    """Return the status of a request that several groups execute. `registration` is its status in the primary shard."""
    assert registration.groups is not None, registration
    done, refused = (
        sum(counts)
        for counts in zip(
            *((request_status.done or 0, request_status.refused) for request_status in statuses), strict=True
        )
    )
    # For a change by filter, only the groups know how many documents there are.
    total = max(registration.total or 0, sum(request_status.total or 0 for request_status in statuses))
    first = next((request_status for request_status in statuses if not request_status.outcome.is_ok), statuses[0])
    outcome = first.outcome._replace(time_ms=max(request_status.outcome.time_ms for request_status in statuses))
    # If an update was rejected for all documents of a shard, that shard reports one rejection of its whole share.
    refused_at_once = sum(each.total or 0 for each in statuses if not each.outcome.is_ok and not each.refused)
    are_all = len(statuses) >= registration.groups and done + refused + refused_at_once >= (registration.total or 0)
    if not are_all or not all(request_status.is_finished for request_status in statuses):
        outcome = outcome._replace(code=UNFINISHED_OUTCOME_CODE)
    elif done:
        outcome = outcome._replace(code=OK)
        refused += refused_at_once
    return RequestStatus(
        first.key, outcome, min(request_status.expires_ms for request_status in statuses), refused, done, total
    )


def _build_multi_command_status(
    record: IdempotencyRecord, outcome: Outcome, tally: _BulkSummary, total: int
) -> RequestStatus:
    if outcome.is_ok and tally.refused and not tally.done:
        outcome = outcome._replace(code=tally.first_refusal)
    return RequestStatus(record.key, outcome, record.expires_ms, tally.refused, tally.done, total)


def _summarize_results(records: Iterable[IdempotencyRecord]) -> _BulkSummary:
    codes = [
        result.code
        for record in records
        for result in _decode_step_results(record.outcome.data)
        if not result.is_deferred
    ]
    refusals = [code for code in codes if code != OK]
    return _BulkSummary(len(codes) - len(refusals), len(refusals), refusals[0] if refusals else "", frozenset(codes))


def _decode_step_results(data: Any) -> list[StepResult]:
    """Return the result of each document in an outcome."""
    if isinstance(data, tuple):
        return [StepResult(result[0]) for result in data]
    return decode_results(data.get("results", ())) if isinstance(data, dict) else []
