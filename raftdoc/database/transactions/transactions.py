"""Commits transactions. Each is a single request, and a single log entry in an unsharded database. Stateless."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

import orjson

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import (
    can_read_all,
    can_see,
    follows_files,
    grant_filter_of,
    includes_grant_filter,
    may_read_own_writes,
    may_reveal,
    redact_outcome,
    restrict_to_readable,
)
from raftdoc.cluster.services import NodeServices
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.database.statements.commits import ON_LOOP_STEPS_MAX, KeyScope, TransactionCheck, TransactionWrite
from raftdoc.database.statements.items import BulkResult, encode_items, restrict_items_to_rights
from raftdoc.database.transactions.cross_shard import CrossShardTransactions
from raftdoc.database.writes.predecessors import PreSplitKeyLookup
from raftdoc.database.writes.writes import CommandWriter, ErrorBuilder
from raftdoc.document import encode_json, format_id, id_to_json_value, with_id
from raftdoc.document.value import NULL_ID
from raftdoc.errors import InvalidRequest, NotFound, RaftdocError, TransactionConflict
from raftdoc.ids import CATALOG_GROUP, GroupId
from raftdoc.limits import FILTERED_FILES_MAX
from raftdoc.query.filters.named import extract_listed_ids
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.outcomes import error_for_item, error_from_code
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.commands.reclaiming import has_only_deletes
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import (
    ChangeKind,
    StepKind,
    StepResult,
    creates_document,
    decode_results,
)
from raftdoc.statemachine.outcome import Idempotency, Outcome
from raftdoc.statemachine.transactions import transaction_limits
from raftdoc.statemachine.transactions.checks import CheckKind
from raftdoc.statemachine.transactions.handlers import CONFLICT

CONCURRENT_READS_MAX: Final = 64
"""The number of possibly hidden documents that are read concurrently. Each can be large, and come from another node."""


class TransactionCommitter:
    def __init__(
        self,
        services: NodeServices,
        reads: DocumentReads,
        queries: QueryRunner,
        writes: CommandWriter,
        over_groups: CrossShardTransactions,
        predecessors: PreSplitKeyLookup,
    ) -> None:
        self._own_step = services.dispatcher.internal_subrequest
        self._reads = reads
        self._queries = queries
        self._writes = writes
        self._node = services.node
        self._placements = services.placements
        self._over_groups = over_groups
        self._predecessors = predecessors

    async def commit(
        self,
        request: Request,
        database: str,
        checks: Sequence[TransactionCheck],
        writes: Sequence[TransactionWrite],
        *,
        bytes_max: int,
        answer: bytes | None = None,
        session: bytes = b"",
        key_scope: KeyScope = "primary",
    ) -> BulkResult[StepResult]:
        """Apply all writes if all checks hold, and return a result for each. `bytes_max` limits the size of a document.

        `answer` is JSON that is stored with the idempotency key, and returned with the request's status. `session`
        identifies the driver's transaction in the change log.

        Raises:
            TransactionConflict: a check does not hold. Nothing was applied.
            AccessDenied: the caller may not read a checked document, or may not write a written one.
            RaftdocError: a write was rejected. Nothing was applied.
        """
        transaction_limits.LARGE_LIMITS.check_counts(len(checks), len(writes))
        is_brief = len(checks) + len(writes) <= ON_LOOP_STEPS_MAX
        beside = partial(self._queries.run_in_thread_if_large, 0, is_brief=is_brief)
        checks, writes = await beside(self._validate_and_restrict, request, database, checks, writes)
        refusal = partial(_build_rejection_error, request, database, checks, writes)
        caller = request.caller if request.lease is None else None
        if caller is not None and any(caller.rights.may_hide(database, check.collection) for check in checks):
            # This parses the updates, so their size matters too.
            byte_count = sum([write.item.byte_count for write in writes])
            writes = await self._queries.run_in_thread_if_large(
                byte_count, _protect_hidden_documents, request, database, checks, writes, is_brief=is_brief
            )
            checks = await self._adapt_checks_to_row_filter(request, database, checks)

        is_deletion = has_only_deletes((write.collection, write.item.step) for write in writes)
        request = request._replace(is_deletion=is_deletion, is_check_only=not writes)
        request, earlier = await self._predecessors.prepare_write(request, database)
        # A fence from before a split may not have reached all groups.
        if earlier is not None and key_scope != "all_groups":
            outcome = await self._replay_earlier_outcome(request, database, earlier.group, refusal)
        elif await self._placements.has_shards(database, request.deadline_ns):
            outcome = await self._over_groups.commit(
                request,
                database,
                checks,
                writes,
                bytes_max=bytes_max,
                answer=answer,
                session=session,
                key_scope=key_scope,
            )
            if not outcome.is_ok:
                raise refusal(outcome)
        else:
            key = request.idempotency
            encode = partial(encode_transaction, bytes_max=bytes_max, answer=answer, session=session, idempotency=key)
            outcome = await self._writes.write(request, database, await beside(encode, checks, writes), refusal=refusal)
        return BulkResult(await beside(decode_results, outcome.data["results"]), outcome.replayed, outcome.time_ms)

    async def restrict_checks(
        self, request: Request, database: str, checks: Sequence[TransactionCheck]
    ) -> Sequence[TransactionCheck]:
        """Return checks as `commit` would send them: restricted to the documents that the caller can see."""
        is_brief = len(checks) <= ON_LOOP_STEPS_MAX
        checks, _ = await self._queries.run_in_thread_if_large(
            0, self._validate_and_restrict, request, database, checks, [], is_brief=is_brief
        )
        has_filters = request.caller is not None and request.caller.rights.has_filters
        return await self._adapt_checks_to_row_filter(request, database, checks) if has_filters else checks

    async def _replay_earlier_outcome(
        self, request: Request, database: str, group: GroupId, refusal: ErrorBuilder
    ) -> Outcome:
        """Return the outcome that a group recorded for an earlier attempt, before a split."""
        assert request.idempotency is not None
        command = commands.look_up_outcome(request.idempotency)
        with request.merging(request.for_shard(group)) as step:
            return await self._writes.write(step, database, command, refusal=refusal)

    def _validate_and_restrict(
        self,
        request: Request,
        database: str,
        checks: Sequence[TransactionCheck],
        writes: Sequence[TransactionWrite],
    ) -> tuple[Sequence[TransactionCheck], Sequence[TransactionWrite]]:
        """Validate checks and writes, and return them restricted to the caller's rights. May run in a thread."""
        if request.caller is not None:
            # The check of an `$out` is the node's own, and has to cover the documents that the caller cannot see.
            if request.lease is None:
                checks = [self._restrict_check(request, database, check) for check in checks]
            writes = [_restrict_write_to_rights(request, database, write) for write in writes]
        transaction_limits.LARGE_LIMITS.check_bytes(sum([write.item.byte_count for write in writes]))
        self._reject_impossible_checks(request, database, checks)
        return checks, writes

    def _restrict_check(self, request: Request, database: str, check: TransactionCheck) -> TransactionCheck:
        """Like `restrict_check_to_rights`, for a query that may have run before a right was revoked.

        Safety: such a query may have seen documents that the row filter hides now. Its own filter would probe those, so
        check the whole collection.
        """
        restricted, (kind, _, since, *_) = restrict_check_to_rights(request, database, check), check.check
        read_index = dict(since).get(CATALOG_GROUP) if kind == CheckKind.SINCE else None
        if read_index is None or read_index >= self._node.access_index:
            return restricted
        if request.caller is None or not request.caller.rights.has_filters:
            return restricted
        return (
            restricted
            if can_read_all(request, database, check.collection)
            else check._replace(check=(kind, None, since))
        )

    async def record_rejection(self, request: Request, database: str, error: RaftdocError) -> None:
        """Record an error under the request's key and raise it.

        Return normally if another attempt has decided first.
        """
        outcome = await self._over_groups.record_rejection(request, database, error)
        if not outcome.replayed:
            raise error_from_code(outcome.code, {"database": database}, outcome.data)

    async def _adapt_checks_to_row_filter(
        self, request: Request, database: str, checks: Sequence[TransactionCheck]
    ) -> list[TransactionCheck]:
        """Apply `_adapt_check_to_row_filter` to all checks of a caller that has a grant with a row filter."""
        seen: list[TransactionCheck] = []
        for start in range(0, len(checks), CONCURRENT_READS_MAX):
            some = checks[start : start + CONCURRENT_READS_MAX]
            seen += await fan_out(self._adapt_check_to_row_filter(request, database, check) for check in some)
        return seen

    async def _adapt_check_to_row_filter(
        self, request: Request, database: str, check: TransactionCheck
    ) -> TransactionCheck:
        """Rewrite an absence check so that it also holds for a hidden document while that is unchanged.

        Also restrict a condition on a chunk, which `restrict_check_to_rights` cannot do without a lookup.
        """
        kind, key, revision, *_ = check.check
        if kind == CheckKind.SINCE or (kind == CheckKind.REVISION and revision):
            return check
        assert check.id is not None, check.collection
        if kind == CheckKind.FILTER:
            if not follows_files(request, Verb.READ, database, check.collection):
                return check
            named = {"_id": id_to_json_value(check.id)}
            return _add_row_filter(
                await self._reads.chunk_access.for_filter(request, database, check.collection, named), database, check
            )
        row_filter = await self._reads.find_row_filter(request, database, check.collection, check.id)
        if row_filter is None:
            return check
        own = self._own_step(request)
        try:
            found = await self._reads.get_later(own, database, check.collection, check.id)
        except NotFound:
            return check
        if found is None or await self._reads.matches_row_filter(row_filter, found):
            return check
        return check._replace(check=(kind, key, found.revision))

    def _reject_impossible_checks(self, request: Request, database: str, checks: Sequence[TransactionCheck]) -> None:
        """Reject checks that can never hold, however often the transaction is retried.

        Raises:
            InvalidRequest: a `since` token belongs to another database.
        """
        for position, (_, _, (kind, _, argument, *_)) in enumerate(checks):
            if kind != CheckKind.SINCE:
                continue
            owners = {self._placements.database_name_of(group) for group, _ in argument if group != CATALOG_GROUP}
            # The token of a read of a missing database has no such group. The state machine fails its check.
            if owners and not owners & {None, database}:
                other = min((name for name in owners if name and can_see(request, name)), default="another one")
                detail = f"since must come from an answer of database {database}, not of {other}"
                raise InvalidRequest(detail, pointer=f"/checks/{position}/since")


def restrict_check_to_rights(request: Request, database: str, check: TransactionCheck) -> TransactionCheck:
    """Return a check restricted to the documents that the request's caller can see."""
    if not follows_files(request, Verb.READ, database, check.collection):
        return _add_row_filter(request, database, check)
    kind, condition, since, *_ = check.check
    if kind != CheckKind.SINCE:
        return check
    if condition is None:
        return check._replace(check=(kind, None, since))
    # The files that the caller could see at the time of the read are unknown, so check the chunks of all files. Keep
    # only the conditions on ids, because a conflict must not reveal the contents of a hidden chunk.
    listed = {
        name: extract_listed_ids(orjson.loads(condition), name, FILTERED_FILES_MAX) for name in ("_id", "files_id")
    }
    kept = {name: {"$in": ids} for name, ids in listed.items() if ids is not None}
    return check._replace(check=(kind, encode_json(kept), since))


def _add_row_filter(request: Request, database: str, check: TransactionCheck) -> TransactionCheck:
    row_filter = grant_filter_of(request, Verb.READ, database, check.collection)
    kind, *rest = check.check
    if row_filter is None or kind == CheckKind.REVISION:
        return check
    position = 1 if kind == CheckKind.FILTER else 0
    condition = rest[position]
    if includes_grant_filter(condition, row_filter):
        return check
    rest[position] = encode_json(row_filter if condition is None else {"$and": [row_filter, orjson.loads(condition)]})
    return check._replace(check=(kind, *rest))


def _restrict_write_to_rights(request: Request, database: str, write: TransactionWrite) -> TransactionWrite:
    """Return a write restricted to the rights of the request's caller."""
    grant_filter_of(request, Verb.WRITE, database, write.collection)
    (item,) = restrict_items_to_rights(request, database, write.collection, [write.item])
    return write._replace(item=item)


def _protect_hidden_documents(
    request: Request, database: str, checks: Sequence[TransactionCheck], writes: Sequence[TransactionWrite]
) -> list[TransactionWrite]:
    """Rewrite the writes so that none upserts or reveals a hidden document that a check has treated as missing.

    Safety: a read may have seen a document that a pending update revealed. Its check cannot cover that document,
    because a conflict must not depend on hidden ones.
    """
    queried = {name for name, _, (kind, *_) in checks if kind == CheckKind.SINCE}
    absent = {
        (name, key) for name, _, (kind, key, revision, *_) in checks if kind == CheckKind.REVISION and not revision
    }
    revealed = {
        (name, item.step[1])
        for name, item in writes
        if (name in queried or (name, item.step[1]) in absent)
        and may_reveal(request, database, name, item.step, item.change)
    }
    written = set[tuple[str, bytes]]()
    spared = []
    for write in writes:
        step = write.item.step
        document = write.collection, step[1]
        # Only the first write of a document matters. A later one sees what the transaction itself stored, which may be
        # hidden too.
        may_be_misled = document not in written and (document in absent or write.collection in queried)
        is_unsafe = creates_document(step) or (step[0] == StepKind.UPDATE and document in revealed)
        spared.append(_restrict_to_visible(request, database, write) if may_be_misled and is_unsafe else write)
        written.add(document)
    return spared


def _restrict_to_visible(request: Request, database: str, write: TransactionWrite) -> TransactionWrite:
    """Rewrite a write so that it fails on a hidden document: an upsert as a duplicate, and an update as not found.

    Safety: the state machine decides this. This node could not tell another user's document from one written by an
    earlier attempt.
    """
    collection, (id, step, change, _) = write
    if step[0] == StepKind.INSERT or may_read_own_writes(request, database, collection):
        return write
    if change is None:
        # A REPLACE step cannot have a guard, so use an update that consists of the whole document.
        _, key, expected, document, _ = step
        step = update_steps.update_step(key, expected=expected, base=with_id(b"{}", id))
        change = int(ChangeKind.UPDATE), document, None, None
    elif update_steps.has_conditions(change):
        # `_restrict_write_to_rights` has already added the row filter.
        return write
    change = restrict_to_readable(request, database, collection, change)
    return write._replace(item=write.item._replace(step=step, change=change))


def encode_transaction(
    checks: Sequence[TransactionCheck],
    writes: Sequence[TransactionWrite],
    *,
    bytes_max: int,
    answer: bytes | None = None,
    session: bytes = b"",
    idempotency: Idempotency | None = None,
) -> bytes:
    """Return the command that applies the writes if the checks hold.

    Raises:
        TooLarge: the checks and writes exceed the limits of a transaction.
    """
    steps, changes = encode_items([write.item for write in writes])
    named = [(write.collection, step) for write, step in zip(writes, steps, strict=True)]
    named_checks = [(check.collection, check.check) for check in checks]
    return commands.transaction(
        named_checks, named, changes, bytes_max=bytes_max, answer=answer, session=session, idempotency=idempotency
    )


def _build_rejection_error(
    request: Request,
    database: str,
    checks: Sequence[TransactionCheck],
    writes: Sequence[TransactionWrite],
    outcome: Outcome,
) -> RaftdocError:
    """Return the error for a rejected transaction, with pointers into the request."""
    data = outcome.data if isinstance(outcome.data, dict) else {}
    error: RaftdocError
    if outcome.code == CONFLICT:
        failed = tuple([(position, _describe_failed_check(checks[position])) for position in data["failed"]])
        first = f"check {failed[0][0] + 1}: {failed[0][1]}"
        more = f", and {len(failed) - 1} more checks do not hold" if len(failed) > 1 else ""
        error = TransactionConflict(f"{first}{more}; nothing was done", failed=failed)
    elif data.get("position", len(writes)) < len(writes):
        # The position can be out of range: under a step key of `outputs`, another attempt may have had more writes.
        position = data["position"]
        collection, item = writes[position]
        names = {"database": database, "collection": collection, "document": format_id(item.id)}
        error = error_for_item(redact_outcome(request, database, collection, outcome), "write", position, names)
        error.pointer = f"/writes/{position}/{StepKind(item.step[0]).name.lower()}{error.pointer or ''}"
    else:
        error = error_from_code(outcome.code, {"database": database}, outcome.data)
    error.replayed = outcome.replayed
    return error


def _describe_failed_check(check: TransactionCheck) -> str:
    name = f"document {'null' if check.id is NULL_ID else check.id} of {check.collection}"
    kind, _, argument, *_ = check.check
    if kind == CheckKind.SINCE:
        return f"documents of {check.collection} that match may have changed since they were read"
    if kind == CheckKind.FILTER:
        return f"{name} does not exist, or does not match the filter"
    return f"{name} has changed since it was read" if argument else f"{name} exists"
