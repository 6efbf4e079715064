"""Computes the writes and the results of updates and deletes, from the documents that they have found. No I/O."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, Final

from raftdoc.database.interactive.write_set import BufferedWrite
from raftdoc.database.statements.batch import WRITTEN_REVISION, CandidateDocuments, can_match_in_memory, find_candidates
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import CURRENT_DATE, MatchedDocument, UpdatePlan, UpdateSpec
from raftdoc.database.statements.results import FilterUpdateResult
from raftdoc.database.statements.step import compute_statement
from raftdoc.document.tagged import timestamp_from_ms
from raftdoc.errors import InvalidRequest, TooLarge
from raftdoc.limits import KIB
from raftdoc.primitives.records import FrozenRecord
from raftdoc.query.context import EvaluationContext
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES
from raftdoc.query.plans.plan import Plan
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.answers import FindResult, ReadStats, ReadSteps, ReadWork, make_find_work
from raftdoc.query.reads.find import FindQuery
from raftdoc.query.updates.numbers import TIMESTAMP_TYPE_SPEC
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import STEPS_MAX, EncodedChange
from raftdoc.statemachine.transactions.transaction_limits import LARGE_LIMITS

REPEATED_UPDATE_BYTES_MAX: Final = 512
"""The largest filter and update that a multi-document update repeats in each buffered write.

Above this size, the new documents are buffered instead. Otherwise a list of a thousand ids would be sent and parsed a
thousand times.
"""
PRECOMPUTED_BYTES_MAX: Final = 1 * KIB
"""An update of one document up to this size buffers the new document, so no replica parses the update."""
PRECOMPUTED_WRITES_MAX: Final = 1000
"""Once a transaction has this many writes, it buffers the update itself even for a small document.

Buffering the updated documents instead would make the commit large.
"""


class BufferedStatement(FrozenRecord, frozen=True):
    result: FilterUpdateResult
    writes: list[BufferedWrite]


class FoundDocuments(list[bytes]):
    """The documents that any of some statements matches."""

    by_statement: Sequence[Sequence[bytes]] = ()
    """The matches of each statement, or empty if the search cannot tell them apart."""


def build_plans(specs: Sequence[UpdateSpec], now_ms: int, seed: int) -> list[UpdatePlan]:
    """Return the plan of the first statement, and the plans of the next ones if one search can serve them all.

    Raises:
        InvalidQuery: the first statement is not valid. A later one reports its error when it comes first.
    """
    plans = [_build_plan(specs[0], now_ms, seed)]
    if len(specs) > 1 and _can_share_search(plans[0]):
        with suppress(InvalidRequest):
            for number, spec in enumerate(specs[1:], 1):
                plan = _build_plan(spec, now_ms, seed + number)
                if not _can_share_search(plan):
                    break
                if not plan.reads_context:
                    plan.context = plans[0].context
                plans.append(plan)
    return plans


def _can_share_search(plan: UpdatePlan) -> bool:
    return plan.only_id_key is not None or (plan.is_filter_cheap and can_match_in_memory(plan))


def _build_plan(wanted: UpdateSpec, now_ms: int, seed: int) -> UpdatePlan:
    """Build the plan of a change, with `$currentDate` replaced by a `$set` of the current date.

    The commit may evaluate the change again, and would otherwise use a different date.
    """
    plan = UpdatePlan(wanted, now_ms, seed)
    if not isinstance(wanted.update, dict) or CURRENT_DATE not in wanted.update:
        return plan
    update: dict[str, Any] = dict(wanted.update)
    dates = {
        path: timestamp_from_ms(now_ms) if form == TIMESTAMP_TYPE_SPEC else plan.context.now
        for path, form in update.pop(CURRENT_DATE).items()
    }
    update["$set"] = update.get("$set", {}) | dates
    return UpdatePlan(wanted._replace(update=update), now_ms, seed)


def make_shared_search(plans: Sequence[UpdatePlan], query: FindQuery) -> ReadWork[FindResult]:
    """Return faster work for `query`, the disjunction of the statements' filters. Its matches are in any order."""

    def work(reader: DocumentReader, context: EvaluationContext) -> ReadSteps[FindResult]:
        counters, searches = QueryCounters(budget=context.budget), list[tuple[Plan, list[bytes]]]()
        if context.budget.plans is not None:
            context.budget.plans.forbid_trials()
        if reader.row_filter is not None:
            yield from context.budget.leave_event_loop()
            yield from make_find_work(query)(reader, context)
        elif (found := (yield from find_candidates(plans, reader, context, counters, searches))) is None:
            raise TooLarge("what a batch of statements reads", limit=query.bytes_max)
        else:
            bodies = {each.key: each.body for each in found}
            documents = FoundDocuments(bodies.values())
            if len(searches) == len(plans):
                documents.by_statement = [[*map(bodies.__getitem__, keys)] for _, keys in searches]
            yield FindResult(documents, None, ReadStats.from_counters(searches[0][0], counters))

    return work


def compute_statements(
    plans: Sequence[UpdatePlan], found: FoundDocuments, held_count: int
) -> ReadSteps[list[BufferedStatement]]:
    """Compute the effects of consecutive statements. Yield None at pause points, and finally the results.

    Each statement sees the effects of the earlier ones. `found` has the documents that any of the statements matches,
    and `held_count` is the number of writes that the transaction has already buffered.

    With several statements, the results stop before the first one that fails or matches more than one document. The
    caller must run that statement alone, because only its own query returns its matches in the right order.

    Raises:
        InvalidRequest: the only statement fails.
    """
    if len(plans) == 1:
        yield [(yield from _compute_statement(plans[0], found, held_count))]
        return
    # Each document is identified by its first version, because its id would have to be decoded.
    stored = [MatchedDocument(text, WRITTEN_REVISION, text) for text in found]
    documents, computed = CandidateDocuments(stored, None, found.by_statement), list[BufferedStatement]()
    with suppress(InvalidRequest):
        for position, plan in enumerate(plans):
            if len(targets := [*islice(documents.iter_matches(plan, position), 2)]) > 1:
                break
            computed.append((yield from _compute_statement(plan, [targets[0].body] if targets else [], held_count)))
            plan.count_and_should_yield()
            for write in computed[-1].writes:
                if len(write.after or b"") > LARGE_DOCUMENT_BYTES:
                    # The later statements would work on this document, which is too large for the event loop.
                    yield computed
                    return
                documents.write(targets[0].key if targets else write.key, write.after, write.fields)
            yield None
    yield computed


def _compute_statement(
    plan: UpdatePlan, found: list[bytes], held_count: int
) -> Generator[None, None, BufferedStatement]:
    """Apply one statement to the `found` documents, and return its result and the writes to buffer for the commit."""
    change, limits = _choose_change_to_buffer(plan, found, held_count), LARGE_LIMITS
    result, effects = yield from compute_statement(
        plan, found, limits.byte_count if change is None else limits.work_bytes
    )
    writes = []
    for effect in effects:
        id, key, before, after = effect.id, effect.key, effect.before, effect.after
        if before is None and after is not None:
            item = BulkItem.for_insert(id, after)
        elif change is None:
            item = BulkItem(id, plan.build_effect_step(effect), None, len(after or b""))
        else:
            item = BulkItem(id, update_steps.update_step(key), change, _change_byte_count(change))
        writes.append(BufferedWrite(item, key, before, after, plan.written_fields if before else None, effect.decoded))
        if not len(writes) % STEPS_MAX:
            yield None
    return BufferedStatement(result, writes)


def _choose_change_to_buffer(plan: UpdatePlan, found: Sequence[bytes], held_count: int) -> EncodedChange | None:
    """Return the change that the commit applies to each document, or None to buffer the new documents."""
    if (
        plan.spec.is_delete
        or not found
        or (len(found) == 1 and len(found[0]) <= PRECOMPUTED_BYTES_MAX and held_count < PRECOMPUTED_WRITES_MAX)
    ):
        return None
    change = next(iter(plan.encoded_changes()), None)
    if len(found) > 1 and change is not None and _change_byte_count(change) > REPEATED_UPDATE_BYTES_MAX:
        return None
    return change


def _change_byte_count(change: EncodedChange) -> int:
    return sum([len(text or b"") for text in change[1:]])
