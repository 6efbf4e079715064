"""Executes several single-document statements with filters as one command. No I/O: `UpdateService` sends the command.

A bulk of upserts by key would otherwise need one snapshot and one commit per statement, in sequence. Instead, one pass
finds the documents of all statements. The statements are then computed in order, and each sees the writes of the
earlier ones. The state machine stores the results up to the first document that has changed since the query
(`BulkMode.PREFIX`). A statement that is rejected, here or by the state machine, ends the batch. The caller then
executes it alone, and gets its error.

Safety: the command uses the first statement's idempotency key, and its outcome records how many statements were
executed. So every attempt continues at the same statement, whether it sent the first one alone or in a batch.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Generator, Hashable, Iterable, Iterator, Sequence, Set
from contextlib import suppress
from itertools import count
from typing import Final, NamedTuple

from raftdoc.database.statements.first_match import describe_read_set
from raftdoc.database.statements.plan import MatchedDocument, UpdatePlan
from raftdoc.database.statements.progress import ResumeState
from raftdoc.document import encode_json
from raftdoc.document.path import Path
from raftdoc.errors import AccessDenied, InvalidRequest
from raftdoc.limits import KIB, MIB, SCAN_SLICE_BYTES
from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.allowance import MatchBudget
from raftdoc.query.filters.ast import Or, required_equalities
from raftdoc.query.filters.filter import Filter
from raftdoc.query.filters.matcher import equality_keys_at
from raftdoc.query.plans.conjuncts import build_disjunction
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES
from raftdoc.query.plans.insertion_order import follows_insertion_order
from raftdoc.query.plans.plan import Plan
from raftdoc.query.plans.requirements import PlanRequirements
from raftdoc.query.reader import DocumentReader, InsertionOrder
from raftdoc.query.reads.selection import Selection, select_id_keys
from raftdoc.statemachine.documents.searches import SearchReadSet
from raftdoc.statemachine.documents.update_steps import WriteStep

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
SEPARATE_KEYS_MAX: Final = 32
"""A statement that reads more keys probably reads the same as the following ones, so they share one search."""
WRITTEN_REVISION: Final = 0
"""Stands for the revision of a document that an earlier statement has written."""
LOOKUP_PATHS_MAX: Final = 8
"""The maximum number of paths for which in-memory lookup tables are built."""


class StatementEffect(NamedTuple):
    """The effect of one statement."""

    step: WriteStep | None = None
    """None if no document matches."""
    upserted: bytes = b""
    """The JSON of the id of the document that the step creates, if any."""
    byte_count: int = 0
    """The size of the new document."""


class EvaluatedBatch(NamedTuple):
    effects: list[StatementEffect]
    read_set: SearchReadSet | None = None
    """What the query has read, if a statement depends on documents that it does not change: see `first_match`."""


class CandidateDocuments:
    """The documents that match any statement of a batch, updated with the changes of the statements so far."""

    def __init__(
        self, stored: Iterable[MatchedDocument], order: InsertionOrder | None, by_statement: Sequence[Sequence[bytes]]
    ) -> None:
        """`by_statement` lists, for each statement, the id keys of the documents that it matches.

        It is empty if the search could not tell which statement matched which document.
        """
        self._current = {each.key: each for each in stored}
        self._by_statement = by_statement
        self._changed: Set[str] | None = set()
        """The top-level fields that the statements have changed, or None if they may have changed any."""
        self._tables: dict[Path, defaultdict[Hashable, set[bytes]]] = {}
        """For each path, the id keys by the values that their documents have, or have had, at that path."""
        self._order = order
        self._numbers = {} if order is None else {key: order.sequence_number_of(key) for key in self._current}
        """The sequence number of each document in the insertion order."""
        self._next_number = count(max(self._numbers.values(), default=0) + 1)

    def iter_matches(self, plan: UpdatePlan, position: int) -> Iterator[MatchedDocument]:
        """Yield the documents that a statement matches now, in the order in which its own search would find them."""
        is_known = bool(self._by_statement) and (plan.only_id_key is not None or plan.has_same_matches(self._changed))
        # If the statement selects by id, add that id to its matches: an earlier statement may have upserted it.
        keys = {*self._by_statement[position], plan.only_id_key or b""} if is_known else self._look_up(plan)
        keys = self._current.keys() & keys
        is_oldest_first = len(keys) > 1 and follows_insertion_order(PlanRequirements(plan.filter), self._order)
        for key in sorted(keys, key=self._numbers.__getitem__ if is_oldest_first else None):
            plan.count_and_should_yield()
            if is_known or plan.matches(self._current[key].document):
                yield self._current[key]

    def _look_up(self, plan: UpdatePlan) -> Collection[bytes]:
        """Return the keys of the documents that have, or have had, the values that a filter requires."""
        candidates: Collection[bytes] = self._current
        for path, values in required_equalities(plan.filter.root).items():
            if (table := self._get_lookup_table(path)) is not None:
                having = set[bytes]().union(*[table.get(value, ()) for value in values])
                candidates = having if candidates is self._current else having.intersection(candidates)
                if len(candidates) <= 1:
                    break
        return candidates

    def write(self, key: bytes, after: bytes | None, fields: Set[str] | None) -> None:
        """Store a document's new JSON, or delete it if None. `fields` are the changed fields, or None if unknown."""
        self._changed = None if self._changed is None or fields is None else self._changed | fields
        if after is None:
            del self._current[key]
        else:
            if key not in self._current:
                self._numbers[key] = next(self._next_number)
            self._current[key] = MatchedDocument(key, WRITTEN_REVISION, after)
            for path in self._tables:
                self._add_to_lookup_table(path, key)

    def _get_lookup_table(self, path: Path) -> dict[Hashable, set[bytes]] | None:
        if path not in self._tables and len(self._tables) < LOOKUP_PATHS_MAX:
            self._tables[path] = defaultdict(set)
            for key in self._current:
                self._add_to_lookup_table(path, key)
        return self._tables.get(path)

    def _add_to_lookup_table(self, path: Path, key: bytes) -> None:
        document = self._current[key].document
        for value in equality_keys_at(document, path, MatchBudget(document)):
            self._tables[path][value].add(key)


def evaluate_batch(
    offered: Iterable[UpdatePlan], reader: DocumentReader, context: EvaluationContext, *, is_long: bool
) -> Generator[EvaluatedBatch | None, None, None]:
    """Yield None at pause points, then the effects of the first statements, as many as fit in one command.

    `offered` parses the statements. `is_long` means that one of them is too long to parse on the event loop.
    """
    if is_long:
        yield from context.budget.leave_event_loop()
    plans: list[UpdatePlan] = []
    with suppress(InvalidRequest, AccessDenied):
        for plan in offered:
            if not can_match_in_memory(plan):
                break
            yield from plan.bind_to_query(reader, context)
            if not plan.is_filter_cheap or not plan.is_change_cheap:
                context.budget.on_loop = False
            plans.append(plan)
            yield None
    decided: list[StatementEffect] = []
    counters, searches = QueryCounters(budget=context.budget), list[tuple[Plan, list[bytes]]]()
    with suppress(InvalidRequest):
        stored = (yield from find_candidates(plans, reader, context, counters, searches)) if len(plans) > 1 else None
        by_statement = [keys for _, keys in searches] if len(searches) == len(plans) else ()
        for one in () if stored is None else evaluate_statements(plans, stored, reader.insertion_order, by_statement):
            decided.append(one)
            if one.byte_count > LARGE_DOCUMENT_BYTES:
                context.budget.on_loop = False
            yield None
    is_checked = bool(decided) and (reader.insertion_order is not None or any(each.upserted for each in decided))
    read_set = describe_read_set(reader, [plan for plan, _ in searches], counters) if is_checked else None
    yield EvaluatedBatch(decided, read_set)


def can_match_in_memory(plan: UpdatePlan) -> bool:
    """Return whether testing the candidates again gives a statement's first match."""
    filter = plan.filter
    is_repeatable = not filter.uses_expressions or filter.fields is not None  # It has no `$rand`.
    is_search = filter.text is not None or filter.spatial is not None
    return is_repeatable and not is_search and plan.sort is None and plan.spec.collation is None


def evaluate_statements(
    plans: Sequence[UpdatePlan],
    stored: Iterable[MatchedDocument],
    order: InsertionOrder | None = None,
    by_statement: Sequence[Sequence[bytes]] = (),
) -> Iterator[StatementEffect]:
    """Yield the effects of the first statements. `stored` has all documents that they match.

    Raises:
        InvalidRequest: the next statement is rejected.
    """
    documents, byte_count, id_bytes = CandidateDocuments(stored, order, by_statement), 0, 0
    for position, plan in enumerate(plans):
        one = _evaluate_statement(plan, next(documents.iter_matches(plan, position), None), documents)
        # Safety: the state machine cannot verify that nothing matches. That is known only for the time before the
        # batch's earlier writes.
        if one.step is None and byte_count and plans[0].spec.is_ordered:
            return
        yield one
        byte_count, id_bytes = byte_count + one.byte_count, id_bytes + len(one.upserted)
        if byte_count >= WRITTEN_BYTES_MAX or id_bytes >= ID_BYTES_MAX:
            return


def find_candidates(
    plans: Sequence[UpdatePlan],
    reader: DocumentReader,
    context: EvaluationContext,
    counters: QueryCounters,
    searches: list[tuple[Plan, list[bytes]]],
) -> Generator[None, None, list[MatchedDocument] | None]:
    """Return all documents that any statement matches, or None if there are too many. Yield at pause points.

    Each query plan that runs is appended to `searches`, with the id keys of its matches. If there are as many as
    statements, each belongs to one.
    """
    keys: set[bytes] = set()
    filters = [plan.filter for plan in plans]
    # Try to merge the filters into one `$in`. Test the first and the last filter first: if these two cannot be merged,
    # we avoid building the syntax trees of all the others.
    may_merge = not isinstance(build_disjunction([filters[0].root, filters[-1].root]), Or)
    if may_merge and not isinstance(union := build_disjunction([each.root for each in filters]), Or):
        filters = [Filter(union)]
    while filters:
        # One filter has a prepared plan, whereas planning a disjunction takes longer than running a narrow search.
        search, chunks = select_id_keys(Selection(filter=filters[0]), reader, context, counters)
        if len(filters) > 1 and (search.is_full_scan or search.estimated_keys > SEPARATE_KEYS_MAX):
            yield from context.budget.leave_event_loop()
            filters = [Filter(build_disjunction([each.root for each in filters]))]
            continue
        del filters[0]
        matches: list[bytes] = []
        searches.append((search, matches))
        if search.index_name is not None and search is not counters.plan:
            context.budget.joined_by.add((reader.epoch, search.index_name))
        for chunk in chunks:
            if not chunk:
                yield None
            keys.update(chunk)
            matches += chunk
            if len(keys) > FOUND_MAX or counters.documents_examined > EXAMINED_MAX:
                return None
        yield None
    found, byte_count = [], 0
    for key, revision, body in reader.iter_versions(sorted(keys)):
        assert body is not None, key
        found.append(MatchedDocument(key, revision, body))
        if (byte_count := byte_count + len(body)) > FOUND_BYTES_MAX:
            return None
        if len(body) > LARGE_DOCUMENT_BYTES or byte_count > SCAN_SLICE_BYTES:
            yield from context.budget.leave_event_loop()
    return found


def _evaluate_statement(
    plan: UpdatePlan, found: MatchedDocument | None, documents: CandidateDocuments
) -> StatementEffect:
    if found is None and not plan.spec.upsert:
        return StatementEffect()
    effect = plan.compute_effect(None if found is None else found.body)
    documents.write(effect.key, effect.after, plan.written_fields if found else None)
    # If an earlier step of this batch writes the same document, this step needs no revision check. The earlier step has
    # one, and if that check fails, the state machine runs none of the later steps.
    step = plan.build_effect_step(
        effect, None if found is None or found.revision == WRITTEN_REVISION else found.revision
    )
    return StatementEffect(step, encode_json(effect.id) if found is None else b"", len(effect.after or b"null"))


def build_batch_resume_state(decided: Sequence[StatementEffect]) -> ResumeState:
    """Return the resume state that the command records in addition to the results of its steps."""
    return ResumeState(is_last=True, statements=tuple([None if one.step is None else one.upserted for one in decided]))
