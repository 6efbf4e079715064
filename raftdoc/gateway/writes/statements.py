"""Runs the statements of an update or delete command, one by one or in bulk.

A command may have thousands of statements. A statement with an id in its filter needs no search, so the state machine
can evaluate it directly. Such statements go through the log together, as one bulk write. The other single-document
statements are passed in batches to `database.statements.batch`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import groupby
from typing import Any, Final, TypeAlias, TypeVar

from raftdoc.database.database import Database
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import UpdatePlan, UpdateSpec
from raftdoc.database.statements.results import FilterUpdateResult
from raftdoc.document import JsonValue, encode_json, format_id
from raftdoc.errors import (
    TRANSIENT_ERRORS,
    AccessDenied,
    DeadlineExceeded,
    DuplicateKey,
    LoginRequired,
    NotFound,
    RaftdocError,
)
from raftdoc.errors.mongo_codes import BAD_VALUE, TYPE_MISMATCH
from raftdoc.gateway.codec.values import bson_to_json
from raftdoc.gateway.options.index_bounds import add_condition, build_geo_condition, build_membership_condition
from raftdoc.gateway.options.variables import has_expr_operator
from raftdoc.gateway.protocol.failures import CommandRefused, build_write_error, is_command_level_error
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import MongoCommand, format_bson_for_message
from raftdoc.gateway.request.databases import write_creating_collection, write_creating_database
from raftdoc.gateway.request.hints import HintResolver, UnusableHint, index_sort_order
from raftdoc.gateway.request.retries import (
    build_keyed_request,
    build_keyed_request_async,
    should_fail_command,
)
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.gateway.transactions.open_transactions import TransactionRegistry, begin_write
from raftdoc.limits import NS_PER_MS, QUERY_PARSED_AT_ONCE_BYTES_MAX
from raftdoc.node.parser import InputParser
from raftdoc.node.tenants import yield_to_others
from raftdoc.node.wait_table import HELD_DETAIL, is_held_error
from raftdoc.primitives.records import FrozenRecord
from raftdoc.query.filters.named import extract_filter_id
from raftdoc.routing.outcomes import error_from_code
from raftdoc.routing.pacing import iter_cooperatively
from raftdoc.routing.requests import Request
from raftdoc.statemachine.documents.update_steps import NOT_FOUND_CODE, STEPS_MAX, BulkMode, StepResult

T = TypeVar("T")

StatementResult: TypeAlias = "FilterUpdateResult | RaftdocError"

STATEMENTS_PER_YIELD: Final = 16
"""A command yields to the event loop after this many statements, because a rejected one may never suspend."""


def get_statement_error(result: StatementResult) -> RaftdocError | None:
    """Return a statement's error, or None. A multi-document update with an error may be partly applied."""
    if isinstance(result, RaftdocError):
        return result
    return result.errors[0].error if result.refused else None


def build_write_error_entry(result: StatementResult, position: int, namespace: str) -> Body | None:
    """Return the entry of `writeErrors` for a failed statement, or None."""
    error = get_statement_error(result)
    if error is None:
        return None
    entry = build_write_error(error, position, namespace)
    if isinstance(result, FilterUpdateResult):
        # Add the counts to the message, because for `update_many` drivers show only the error.
        entry["errmsg"] += f"; {result.refused} documents did not take the update, {result.modified} were changed"
    return entry


class WriteStatement(FrozenRecord, frozen=True):
    position: int
    asked: Body
    """The statement as JSON, which is the same in a retry."""
    wanted: UpdateSpec
    item: BulkItem | None
    """The bulk item that lets the state machine run the whole statement.

    None if the statement needs a search, or runs on its own.
    """


class MissingDatabaseResult(FilterUpdateResult):
    """The result of a statement whose database is missing."""


StatementParser: TypeAlias = Callable[[Body, int], UpdateSpec]
"""Parses a statement, given its JSON and its position in the command."""


class StatementRunner:
    def __init__(
        self, database: Database, settings: GatewaySettings, parser: InputParser, transactions: TransactionRegistry
    ) -> None:
        self._database = database
        self._settings = settings
        self._parser = parser
        self._transactions = transactions
        self._begin_write = partial(begin_write, database, settings, parser)
        self._hints = HintResolver(database)

    async def run(
        self,
        command: MongoCommand,
        collection: str,
        given: Sequence[Any],
        want: StatementParser,
        *,
        is_ordered: bool,
        first: int = 0,
    ) -> list[StatementResult]:
        """Run statements, and return the result of each one.

        The list is shorter if an ordered command stopped at an error.

        `first` is the position of the first statement in the command.

        Raises:
            RaftdocError: the error is not specific to a statement, and the command may be retried.
        """
        # A lone statement is planned where it is executed. But if the database does not exist, nothing would validate
        # it there, so plan it here.
        is_planned_later = command.is_in_transaction or (
            len(given) == 1 and self._database.primary_shard_of(command.database) is not None
        )
        now_ms = None if is_planned_later else self._database.wall_ms()
        if now_ms is not None and await self._database.collations.get_default(
            command.request, command.database, collection
        ):
            # The collection has a default collation, but the state machine compares by code point. So each statement
            # needs a search.
            now_ms = None
        read = partial(_parse_statements, given, want, first, now_ms)
        at_once = QUERY_PARSED_AT_ONCE_BYTES_MAX
        found = await self._parser.run(read, command.size, command.request.deadline_ns, at_once_bytes=at_once)
        command.makes_database |= _has_upsert(found)
        if len(found) == 1:
            return (await self._run_one(command, collection, found[0], (), is_ordered=is_ordered))[:1]
        results: list[StatementResult] = []
        for is_together, group in groupby(found, _has_bulk_item):
            some = [*group]
            if is_together and len(some) > 1:
                together = [each for each in some if isinstance(each, WriteStatement)]
                try:
                    results += await self._run_in_bulk(command, collection, together, is_ordered=is_ordered)
                except RaftdocError as error:
                    results += repeat_error_for_each_write(command, error, len(together), has_others=bool(results))
            else:
                results += await self._run_sequentially(command, collection, some, is_ordered=is_ordered)
            if is_ordered and results and get_statement_error(results[-1]) is not None:
                break
        return results

    async def _run_in_bulk(
        self, command: MongoCommand, collection: str, statements: list[WriteStatement], *, is_ordered: bool
    ) -> list[StatementResult]:
        request = build_keyed_request(command, [each.asked for each in statements], statements[0].position)
        items = [each.item for each in statements if each.item is not None]
        write = partial(
            self._database.write_bulk,
            request,
            command.database,
            collection,
            items,
            mode=BulkMode.ORDERED_PAST_MISSING if is_ordered else BulkMode.UNORDERED,
            bytes_max=self._settings.document_bytes_max,
        )
        try:
            bulk = await self._write_creating(command, collection, write, is_upsert=_has_upsert(statements))
        except NotFound as error:
            if error.what not in ("database", "collection") or _has_upsert(statements):
                raise
            return [FilterUpdateResult() for _ in statements]
        results = [
            _to_statement_result(collection, *both)
            async for both in iter_cooperatively(zip(statements, bulk.results, strict=False))
        ]
        for result in results:
            if isinstance(result, RaftdocError) and should_fail_command(command, result, len(results)):
                raise result
        return results

    async def _run_sequentially(
        self,
        command: MongoCommand,
        collection: str,
        statements: Sequence[WriteStatement | RaftdocError],
        *,
        is_ordered: bool,
    ) -> list[StatementResult]:
        results: list[StatementResult] = []
        may_batch = len(statements) > 1
        offer_max, alone_count, next_offer = STEPS_MAX - 1, 1, 0
        while len(results) < len(statements) and not (
            is_ordered and results and get_statement_error(results[-1]) is not None
        ):
            start = len(results)
            offered = (
                _take_batchable_prefix(statements[start : start + 1 + offer_max])[1:]
                if may_batch and start >= next_offer
                else ()
            )
            done = await self._run_one(command, collection, statements[start], offered, is_ordered=is_ordered)
            results += done
            if _is_undecided(command, done[0]) and not (is_ordered and get_statement_error(done[0]) is not None):
                # Safety: another attempt may apply the following statements as a batch under this statement's key. So
                # they share its result.
                results += done[:1] * (len(_take_batchable_prefix(statements[start:])) - len(done))
            if offered:
                # Offering statements that are not accepted is wasted work, so adapt the size and frequency of offers to
                # how many were accepted.
                offer_max = min(STEPS_MAX - 1, 2 * len(done))
                alone_count = 1 if len(done) > 1 else min(STEPS_MAX, 2 * alone_count)
                next_offer = start + alone_count
        return results[: len(statements)]

    async def _run_one(
        self,
        command: MongoCommand,
        collection: str,
        statement: WriteStatement | RaftdocError,
        offered: tuple[UpdateSpec, ...],
        *,
        is_ordered: bool,
    ) -> list[StatementResult]:
        """Run a statement. Return its result, and those of the `offered` statements that ran with it."""
        if isinstance(statement, RaftdocError):
            return [statement]
        if statement.position and not statement.position % STATEMENTS_PER_YIELD:
            await yield_to_others()
        command.request.check_not_cancelled()
        wanted = statement.wanted._replace(following=offered, is_ordered=is_ordered) if offered else statement.wanted
        try:
            request = await build_keyed_request_async(self._parser, command, statement.asked, statement.position)
            changed = await self.run_update_or_delete(command, collection, wanted, request, statement.asked.get("hint"))
        except RaftdocError as error:
            if (is_command_level_error(error) and statement.position == 0) or should_fail_command(command, error, 1):
                raise
            if offered and error.outcome == "unknown":
                # Safety: the offered statements may have been applied too.
                return repeat_error_for_each_write(command, error, 1 + len(offered), has_others=True)
            return [error]
        return [changed, *changed.following]

    async def _apply_index_hint(
        self, command: MongoCommand, collection: str, wanted: UpdateSpec, hint: object
    ) -> UpdateSpec:
        """Adjust a write so that it takes its first match in the order of the hinted index.

        The planner still chooses which index to use.

        The write skips the documents that a sparse, partial or geospatial index lacks.

        Raises:
            UnusableHint: the hint names no index, or an index that only a search can read.
        """
        index = await self._hints.resolve_index(command, collection, hint)
        if index is not None and index.is_locally_built:
            if (shaped := build_geo_condition(index)) is None:
                raise UnusableHint(f"only a search can read the index {index.name}: leave out the hint", BAD_VALUE)
            wanted = _exclude_from_filter(wanted, shaped)
        if index is not None and (index.sparse or index.partial is not None):
            is_collated = await self._hints.check_collation(command, collection, index, wanted.collation)
            check = partial(build_membership_condition, index, None if is_collated else wanted.filter)
            at_once = QUERY_PARSED_AT_ONCE_BYTES_MAX
            condition = await self._parser.run(check, command.size, command.request.deadline_ns, at_once_bytes=at_once)
            if condition is not None:
                wanted = _exclude_from_filter(wanted, condition)
        return wanted if wanted.multi or wanted.sort else wanted._replace(sort=index_sort_order(index))

    async def run_update_or_delete(
        self, command: MongoCommand, collection: str, wanted: UpdateSpec, request: Request, hint: object
    ) -> FilterUpdateResult:
        """Run one update or delete. In a transaction, buffer it instead."""
        try:
            if hint:
                wanted = await self._apply_index_hint(command, collection, wanted, hint)
        except UnusableHint as error:
            if request.idempotency is None or wanted.multi or command.is_in_transaction:
                raise
            # Safety: another attempt may see different indexes and succeed. So record the error under the idempotency
            # key, which decides between the attempts.
            wanted = wanted._replace(refusal=error.detail)
        try:
            changed = await self._run_or_buffer_write(command, collection, wanted, request)
        except DuplicateKey as error:
            _add_duplicate_id_to_error(error, wanted)
            raise
        _add_duplicate_id_to_error(get_statement_error(changed), wanted)
        return changed

    def _write_creating(
        self, command: MongoCommand, collection: str, write: Callable[[], Awaitable[T]], *, is_upsert: bool
    ) -> Awaitable[T]:
        """Run a write, creating its database and its collection if the command may insert documents."""
        if is_upsert:
            return write_creating_collection(self._database, command, collection, write)
        return write_creating_database(self._database, command, write) if command.makes_database else write()

    async def _run_or_buffer_write(
        self, command: MongoCommand, collection: str, wanted: UpdateSpec, request: Request
    ) -> FilterUpdateResult:
        transaction = self._transactions.get_for_running_command(command)
        if transaction is not None:
            return await self._begin_write(transaction, command, collection).buffer_change(wanted)
        is_upsert, end_ns = wanted.upsert or any(each.upsert for each in wanted.following), request.deadline_ns
        is_unknown = False
        while True:
            if not wanted.multi:
                # The timeout starts now, because thousands of statements may have run before this one.
                deadline_ns = min(end_ns, self._database.now_ns() + self._settings.request_timeout_ms * NS_PER_MS)
                request = request._replace(deadline_max_ns=end_ns, deadline_ns=deadline_ns, allowed_ns=0)
                request = request.extended_for_size(command.size)
            change = partial(self._database.change_documents, request, command.database, collection, wanted)
            try:
                return await self._write_creating(command, collection, change, is_upsert=is_upsert)
            except TRANSIENT_ERRORS as error:
                # As in MongoDB, keep retrying a statement that an open transaction blocks, until the command's
                # deadline. If the blocked statement is an update with several steps, its error reports an unknown
                # outcome instead of "not applied". Retry such an update only if it has an idempotency key, which keeps
                # it from being applied twice.
                is_held = is_held_error(error) or (request.idempotency is not None and HELD_DETAIL in error.detail)
                is_waiting = is_held and isinstance(error, DeadlineExceeded) and request.deadline_ns < end_ns
                is_unknown |= error.outcome == "unknown"
                if not is_waiting or error.changed_before:
                    error.outcome = "unknown" if is_unknown else error.outcome
                    raise
            except NotFound as error:
                if error.what not in ("database", "collection") or wanted.upsert or error.changed_before:
                    raise
                return MissingDatabaseResult() if error.what == "database" else FilterUpdateResult()


def _parse_statements(
    given: Sequence[Any], want: StatementParser, first: int, now_ms: int | None
) -> list[WriteStatement | RaftdocError]:
    """Parse statements, returning the error in place of each invalid one.

    If `now_ms` is None, no statement gets a bulk item.
    """
    return [_parse_statement(each, want, position, now_ms) for position, each in enumerate(given, first)]


def _parse_statement(
    given: Any, want: StatementParser, position: int, now_ms: int | None
) -> WriteStatement | RaftdocError:
    try:
        if not isinstance(given, dict):
            raise CommandRefused(f"a statement must be an object, not {format_bson_for_message(given)}", TYPE_MISMATCH)
        asked = bson_to_json(given)
        wanted = want(asked, position)
        return WriteStatement(position, asked, wanted, None if now_ms is None else _to_bulk_item(wanted, asked, now_ms))
    except RaftdocError as error:
        return error


def _to_bulk_item(wanted: UpdateSpec, asked: Body, now_ms: int) -> BulkItem | None:
    """Return the bulk item that lets the state machine run a statement, or None if it needs a search."""
    id = extract_filter_id(wanted.filter)
    # Safety: a bulk has one idempotency key, so every release must group the statements alike. That is why this reads
    # the filter as it is written.
    if wanted.multi or id is None or asked.get("hint") or wanted.sort or has_expr_operator(wanted.filter):
        return None
    plan = UpdatePlan(wanted, now_ms)
    step = plan.build_by_id_step()
    if step is None:
        return None
    (change,) = plan.encoded_changes()
    return BulkItem(id, step, change, plan.estimated_growth_bytes)


def _take_batchable_prefix(statements: Sequence[WriteStatement | RaftdocError]) -> tuple[UpdateSpec, ...]:
    """Return the longest prefix of `statements` that one database command can run as a batch."""
    batch = []
    for each in statements:
        if isinstance(each, RaftdocError) or each.wanted.multi or each.wanted.sort or each.asked.get("hint"):
            break
        batch.append(each.wanted)
    return tuple(batch)


def _is_undecided(command: MongoCommand, result: StatementResult) -> bool:
    """Return whether a statement ended without an outcome stored under its key, so a retry may apply it."""
    if isinstance(result, MissingDatabaseResult):
        # A following upsert must not share this result, which says that nothing matched.
        is_unrecorded = not command.makes_database
    elif isinstance(result, AccessDenied):
        # If a grant's filter denies a document, the state machine rejects it, and stores that outcome.
        is_unrecorded = command.request.caller is None or not command.request.caller.rights.has_filters
    else:
        is_unrecorded = isinstance(result, LoginRequired)
    return is_unrecorded and command.idempotency_key is not None and not command.is_in_transaction


def _has_bulk_item(statement: WriteStatement | RaftdocError) -> bool:
    return isinstance(statement, WriteStatement) and statement.item is not None


def _has_upsert(statements: Sequence[WriteStatement | RaftdocError]) -> bool:
    return any(isinstance(each, WriteStatement) and each.wanted.upsert for each in statements)


def _to_statement_result(collection: str, statement: WriteStatement, result: StepResult) -> StatementResult:
    """Convert the result of a bulk step to the result of its statement."""
    assert statement.item is not None
    if result.code == NOT_FOUND_CODE:
        return FilterUpdateResult()
    if result.code != "ok":
        error = error_from_code(
            result.code, {"collection": collection, "document": format_id(statement.item.id)}, result.reason
        )
        _add_duplicate_id_to_error(error, statement.wanted)
        return error
    changed = FilterUpdateResult()
    changed.count_step(result, statement.item.id)
    return changed


def _add_duplicate_id_to_error(error: RaftdocError | None, wanted: UpdateSpec) -> None:
    """Add the duplicate id to an upsert's error, if the filter or the update names the id directly."""
    if wanted.upsert and isinstance(error, DuplicateKey) and error.index is None and error.key is None:
        update = wanted.update if isinstance(wanted.update, dict) else {}
        for fields in (wanted.filter, update, update.get("$setOnInsert"), update.get("$set")):
            if (id := extract_filter_id(fields)) is not None:
                error.key = encode_json({"_id": id}).decode()
                return


def repeat_error_for_each_write(
    command: MongoCommand, error: RaftdocError, count: int, *, has_others: bool
) -> list[StatementResult]:
    """Report an error as the result of each of `count` writes, because other writes were already applied.

    Raises:
        RaftdocError: `error` itself, if the command has no earlier results or `should_fail_command` is true.
    """
    if not has_others or should_fail_command(command, error, count):
        raise error
    return [error] * (1 if command.is_ordered else count)


def _exclude_from_filter(wanted: UpdateSpec, condition: JsonValue) -> UpdateSpec:
    # The condition is negated twice, so that an upsert copies none of its fields.
    return wanted._replace(filter=add_condition(wanted.filter, {"$nor": [condition]}, "$nor"), is_short=False)
