"""Executes several single-document statements with filters as one command. No I/O: `UpdateService` sends the command.

A bulk of upserts by key would otherwise need one search and one commit per statement, in sequence. Instead, one query
finds the documents for all statements. The statements are then computed in order, and each sees the writes of the
earlier ones. The state machine stores the results up to the first document that has changed since the query
(`BulkMode.PREFIX`). A statement that is rejected, here or by the state machine, ends the batch. The caller then
executes it alone, and gets its error.

Safety: the command uses the first statement's idempotency key, and its outcome records how many statements were
executed. So every attempt continues at the same statement, whether it sent the first one alone or in a batch.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Generator, Hashable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import count
from typing import Final, NamedTuple

import orjson

from raftdoc.database.updates.first_match import describe_read_set
from raftdoc.database.updates.plan import MatchedDocument, UpdatePlan
from raftdoc.database.updates.progress import ResumeState
from raftdoc.document import JsonValue, encode_json
from raftdoc.document.path import Path
from raftdoc.errors import AccessDenied, InvalidRequest
from raftdoc.limits import KIB, MIB
from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.allowance import MatchBudget
from raftdoc.query.filters.ast import required_equalities
from raftdoc.query.filters.filter import Filter
from raftdoc.query.filters.matcher import equality_keys_at
from raftdoc.query.plans.conjuncts import build_disjunction
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.insertion_order import follows_insertion_order
from raftdoc.query.plans.requirements import PlanRequirements
from raftdoc.query.reader import DocumentReader, InsertionOrder
from raftdoc.query.reads.selection import Selection, select_unordered_rows
from raftdoc.statemachine.documents.searches import SearchReadSet
from raftdoc.statemachine.documents.update_steps import WriteStep
from raftdoc.statemachine.outcome import StoredDocument

EXAMINED_MAX: Final = 16_384
"""The maximum number of documents that the query examines. Beyond that, a single statement may well find its first
match sooner.
"""
FOUND_MAX: Final = 1024
FOUND_BYTES_MAX: Final = 1 * MIB
"""The maximum total size of the documents that the query finds."""
WRITTEN_BYTES_MAX: Final = 256 * KIB
ID_BYTES_MAX: Final = 16 * KIB
"""The maximum total size of the ids that upserts create, because they are recorded under the idempotency key."""
LOOKUP_PATHS_MAX: Final = 8
"""The maximum number of paths for which in-memory lookup tables are built."""


class StatementEffect(NamedTuple):
    """The effect of one statement."""

    step: WriteStep | None = None
    """None if no document matches."""
    queried: bytes | None = None
    """The stored document that the step changes. None if the step creates a document, or an earlier step has written
    it.
    """
    upserted: bytes = b""
    """The JSON of the id of the document that the step creates, if any."""
    byte_count: int = 0
    """The size of the new document."""


class EvaluatedBatch(NamedTuple):
    effects: list[StatementEffect]
    read_set: SearchReadSet | None = None
    """What the query has read, if a statement depends on documents that it does not change: see `first_match`."""


class _CandidateDocuments:
    """The candidate documents of the statements, including the changes of the statements so far."""

    def __init__(self, stored: dict[bytes, bytes], order: InsertionOrder | None) -> None:
        self.stored = stored
        """The JSON of the documents that no statement has written yet, by id key."""
        self._current: dict[bytes, dict[str, JsonValue]] = {key: orjson.loads(body) for key, body in stored.items()}
        self._tables: dict[Path, defaultdict[Hashable, set[bytes]]] = {}
        """For each path, the id keys by the values that their documents have, or have had, at that path."""
        self._order = order
        self._numbers = {} if order is None else {key: order.sequence_number_of(key) for key in stored}
        """The sequence number of each document in the insertion order."""
        self._next_number = count(max(self._numbers.values(), default=0) + 1)

    def find_first(self, filter: Filter) -> MatchedDocument | None:
        """Return the matching document that the statement would find if it ran alone."""
        candidates: Iterable[bytes] = self._current
        for path, values in required_equalities(filter.root).items():
            if (table := self._get_lookup_table(path)) is not None:
                having = set[bytes]().union(*[table.get(value, ()) for value in values])
                candidates = having if candidates is self._current else having.intersection(candidates)
        is_oldest_first = follows_insertion_order(PlanRequirements(filter), self._order)
        for key in sorted(candidates, key=self._numbers.__getitem__ if is_oldest_first else None):
            if key in self._current and filter.matches(self._current[key]):
                return MatchedDocument(key, 0, encode_json(self._current[key]), 0, self._current[key])
        return None

    def write(self, key: bytes, after: bytes) -> None:
        """Store the new JSON of a document. JSON null deletes it."""
        self.stored.pop(key, None)
        if (document := orjson.loads(after)) is None:
            del self._current[key]
        else:
            if key not in self._current:
                self._numbers[key] = next(self._next_number)
            self._current[key] = document
            for path in self._tables:
                self._add_to_lookup_table(path, key)

    def _get_lookup_table(self, path: Path) -> dict[Hashable, set[bytes]] | None:
        if path not in self._tables and len(self._tables) < LOOKUP_PATHS_MAX:
            self._tables[path] = defaultdict(set)
            for key in self._current:
                self._add_to_lookup_table(path, key)
        return self._tables.get(path)

    def _add_to_lookup_table(self, path: Path, key: bytes) -> None:
        document = self._current[key]
        for value in equality_keys_at(document, path, MatchBudget(document)):
            self._tables[path][value].add(key)


def evaluate_batch(
    offered: Iterable[UpdatePlan], reader: DocumentReader, context: EvaluationContext
) -> Generator[EvaluatedBatch | None, None, None]:
    """Yield None at pause points, then the effects of the first statements, as many as fit in one command."""
    # Move to a thread: parsing each statement and changing its document is too slow for the event loop.
    context.budget.on_loop = False
    yield None
    plans: list[UpdatePlan] = []
    with suppress(InvalidRequest, AccessDenied):
        for plan in offered:
            if plan.sort is not None or plan.filter.uses_expressions or plan.spec.collation is not None:
                break
            if plan.filter.text is not None or plan.filter.spatial is not None:
                break
            plans.append(plan)
            yield None
    decided: list[StatementEffect] = []
    counters = QueryCounters(budget=context.budget)
    with suppress(InvalidRequest):
        stored = (yield from _find_candidates(plans, reader, context, counters)) if len(plans) > 1 else None
        if stored is not None:
            for one in evaluate_statements(plans, stored, reader.insertion_order):
                decided.append(one)
                yield None
    is_checked = bool(decided) and (reader.insertion_order is not None or any(each.upserted for each in decided))
    yield EvaluatedBatch(decided, describe_read_set(reader, counters.plan, counters) if is_checked else None)


def evaluate_statements(
    plans: Sequence[UpdatePlan], stored: dict[bytes, bytes], order: InsertionOrder | None = None
) -> Iterator[StatementEffect]:
    """Yield the effects of the first statements. `stored` has the JSON of all documents that they match, by id key.

    Raises:
        InvalidRequest: the next statement is rejected.
    """
    documents, byte_count, id_bytes = _CandidateDocuments(stored, order), 0, 0
    for plan in plans:
        one = _evaluate_statement(plan, documents)
        # Safety: the state machine cannot verify that nothing matches. That is known only for the time before the
        # batch's earlier writes.
        if one.step is None and byte_count and plans[0].spec.is_ordered:
            return
        yield one
        byte_count, id_bytes = byte_count + one.byte_count, id_bytes + len(one.upserted)
        if byte_count >= WRITTEN_BYTES_MAX or id_bytes >= ID_BYTES_MAX:
            return


def _find_candidates(
    plans: Sequence[UpdatePlan], reader: DocumentReader, context: EvaluationContext, counters: QueryCounters
) -> Generator[None, None, dict[bytes, bytes] | None]:
    """Return the JSON of all documents that any plan matches, by id key, or None if there are too many.

    Yields pauses.
    """
    filter = Filter(build_disjunction([plan.filter.root for plan in plans]))
    found, byte_count = {}, 0
    counters.plan, rows = select_unordered_rows(Selection(filter=filter), reader, context, counters)
    for row in rows:
        if row is None:
            yield None
        elif (body := row.body or reader.get(row.position.id_key)) is not None:
            found[row.position.id_key] = body
            byte_count += len(body)
        if len(found) > FOUND_MAX or byte_count > FOUND_BYTES_MAX or counters.documents_examined > EXAMINED_MAX:
            return None
    return found


def _evaluate_statement(plan: UpdatePlan, documents: _CandidateDocuments) -> StatementEffect:
    found = documents.find_first(plan.filter)
    if found is None and not plan.spec.upsert:
        return StatementEffect()
    step, id, after = plan.compute_replacement(found)
    queried = documents.stored.get(step[1])
    documents.write(step[1], after)
    if found is None:
        return StatementEffect(step, None, encode_json(id), len(after))
    # The state machine stops at the first rejected step, so a document that an earlier step has written needs no
    # revision.
    return StatementEffect(_with_expected_revision(step, None), queried, b"", len(after))


def add_expected_revisions(
    decided: Sequence[StatementEffect], get: Callable[[bytes], StoredDocument | None]
) -> list[StatementEffect]:
    """Add expected revisions to the steps, and drop the statements from the first one whose document has changed."""
    kept = []
    for one in decided:
        if one.step is None or one.queried is None:
            kept.append(one)
        elif (stored := get(one.step[1])) is not None and stored.body == one.queried:
            kept.append(one._replace(step=_with_expected_revision(one.step, stored.revision)))
        else:
            break
    return kept


def build_batch_resume_state(decided: Sequence[StatementEffect]) -> ResumeState:
    """Return the resume state that the command records in addition to the results of its steps."""
    return ResumeState(is_last=True, statements=tuple([None if one.step is None else one.upserted for one in decided]))


def _with_expected_revision(step: WriteStep, revision: int | None) -> WriteStep:
    return *step[:2], revision, *step[3:]
