"""Finds the document of a single-document write in one snapshot, and describes what that search has read. No I/O.

Without a sort or an insertion order, any match will do, and the write only has to check the document that it changes.
Otherwise, and for an upsert that inserts, apply validates the read set (`statemachine.documents.searches`).

A search that has read too much for that must be repeated if anything in the collection changes. The repetition examines
only the documents that were written in the meantime, so it is brief enough to run while other writes are held back.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from raftdoc.database.statements.plan import MatchedDocument, UpdatePlan
from raftdoc.document.pieces import decode_json
from raftdoc.query.context import EvaluationContext
from raftdoc.query.indexes.searches import KeyRange
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.execute import MatchedRow
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES
from raftdoc.query.plans.insertion_order import SEQUENCE_NUMBER_BYTES
from raftdoc.query.plans.intervals import prefix_successor
from raftdoc.query.plans.key_fields import clip_ranges, leading_field_keys
from raftdoc.query.plans.plan import Plan
from raftdoc.query.plans.position_token import INDEX_POSITION_KINDS, CursorPosition
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.find import FindQuery, choose_find_plans, ordered_rows
from raftdoc.query.search_indexes.columns import ColumnsView
from raftdoc.statemachine.capped.order import ORDER_INDEX_ID, SEQUENCE_NUMBER_MAX, range_before
from raftdoc.statemachine.documents.searches import VALIDATED_KEYS_MAX, SearchedRanges, SearchReadSet
from raftdoc.statemachine.staging import DIGEST_BYTES


class FirstMatch(NamedTuple):
    key: bytes | None
    """The id key, or None if no document matches."""
    found: MatchedDocument | None = None
    read_set: SearchReadSet | None = None
    """None if the write does not depend on other documents."""
    rank: bytes = b""
    """A key that orders the matches. It is set together with `read_set`."""
    snapshot: ColumnsView | None = None
    """The snapshot's position in the collection's writes, if a repeated search can catch up from there."""
    is_unique: bool = False
    """Whether all matches have the same key in a unique index."""


def find_first_match(
    plan: UpdatePlan, earlier: FirstMatch | None, reader: DocumentReader, context: EvaluationContext, *, is_share: bool
) -> Generator[FirstMatch | None, None, None]:
    """Yield None at pause points, then the first match. Unlike a paged find, this reads nothing after the match.

    `earlier` is the previous result of the same search. `is_share` means that other shards are searched too, so the
    read set may be needed whatever this one finds.
    """
    yield from plan.bind_to_query(reader, context)
    query = FindQuery(filter=plan.filter, sort=plan.sort, limit=1)
    plans, counters = choose_find_plans(query, reader, None, context), QueryCounters(budget=context.budget)
    chosen = plans.chosen
    is_ordered = plan.has_sort or chosen.insertions is not None
    is_checked = is_share or ((is_ordered or plan.spec.upsert) and plan.can_check_search)
    snapshot = _track_writes(reader) if is_checked and not chosen.has_unique_points else None
    first = None if earlier is None else (yield from _catch_up(plan, chosen, earlier, reader, context))
    row, is_caught_up = None, first is not None
    if first is None:
        first = FirstMatch(None)
        for row in ordered_rows(plans, query, reader, context, counters)[1]:
            if row is not None:
                first = FirstMatch(row.position.id_key)
                break
            yield None
    found = None if first.key is None else (yield from _read_match(plan, first.key, reader, context))
    if not is_checked or not (is_share or (plan.spec.upsert if first.key is None else is_ordered)):
        yield FirstMatch(first.key, found)
        return
    is_small = not is_caught_up and plans.search is None
    read_set = describe_read_set(reader, [chosen] if is_small else [], counters, None if row is None else row.position)
    if row is not None and (is_share or read_set.searched is None):
        first = first._replace(rank=_rank_of(plan, chosen, reader, row))
    is_unique = chosen.index is not None and chosen.has_unique_points and len(chosen.ranges) == 1
    snapshot = snapshot if read_set.searched is None else None
    yield FirstMatch(first.key, found, read_set, first.rank, snapshot, is_unique)


def _read_match(
    plan: UpdatePlan, key: bytes, reader: DocumentReader, context: EvaluationContext
) -> Generator[None, None, MatchedDocument]:
    ((_, revision, body),) = reader.iter_versions([key])
    assert body is not None, key
    if len(body) > LARGE_DOCUMENT_BYTES:
        yield from context.budget.leave_event_loop()
    # The search condition needs the sort keys, and it is built on the event loop.
    document = None if plan.sort is None else decode_json(body)
    return MatchedDocument(key, revision, body, plan.estimate_effort(body), document)


def describe_read_set(
    reader: DocumentReader, plans: Sequence[Plan], counters: QueryCounters, found: CursorPosition | None = None
) -> SearchReadSet:
    """Return the read set of a search that has run plans to their end, or one plan up to a position.

    No plans give no ranges.
    """
    id, digest, time_ms = reader.version
    order = reader.insertion_order if plans and plans[0].insertions == "forward" else None
    number = 0 if order is None or found is None else order.sequence_number_of(found.id_key)
    searched = None
    is_short = max(counters.keys_examined, counters.documents_examined) <= VALIDATED_KEYS_MAX
    if plans and is_short and not counters.is_on_columns and not (number and _is_wide(plans[0])):
        searched = _list_searched_ranges(plans, found)
    elif number and order is not None:
        # Only older documents matter, and the plan's ranges have the newer ones too.
        oldest = islice(order.scan(None, reverse=False), VALIDATED_KEYS_MAX)
        if any(each == number for each, _ in oldest):
            searched = [SearchedRanges(ORDER_INDEX_ID, (), [range_before(number)])]
    found_key = b"" if found is None else found.id_key
    return SearchReadSet(id, digest.to_bytes(DIGEST_BYTES), reader.document_count, time_ms, searched, found_key, number)


def _is_wide(plan: Plan) -> bool:
    return plan.is_full_scan or plan.estimated_keys > VALIDATED_KEYS_MAX // 2


def _list_searched_ranges(plans: Sequence[Plan], found: CursorPosition | None) -> list[SearchedRanges] | None:
    searched, plan = [], plans[0]
    for each in [branch for whole in plans for branch in whole.branches or (whole,)]:
        index = each.index
        if len(each.ranges) > VALIDATED_KEYS_MAX or each.branches:
            return None
        if index is not None and not (index.kind.keys_are_values or each.are_points):
            return None
        is_in_order = found is not None and each is plan and plan.sort != "memory" and plan.insertions is None
        ranges = list(_clip_at(plan, found) if found is not None and is_in_order else each.ranges)
        searched.append(
            SearchedRanges(None, (), ranges)
            if index is None
            else SearchedRanges(index.id, index.multikey_paths, ranges)
        )
    return searched


def _clip_at(plan: Plan, found: CursorPosition) -> Iterator[KeyRange]:
    """Yield the parts of a plan's ranges whose documents come before the one that it has found, in the plan's order."""
    order, index = plan.order, plan.index
    if index is None:
        yield from clip_ranges(plan.ranges, *((found.id_key, None) if plan.reverse else (b"", found.id_key)))
        return
    if order is None or found.kind not in INDEX_POSITION_KINDS or found.origin != index.id:
        yield from plan.ranges
        return
    sort_values = leading_field_keys(found.first, order.tied)[len(leading_field_keys(found.first, order.fixed)) :]
    for bounds in plan.ranges:
        # The entries that tie with the found one, in this range's run.
        ties = leading_field_keys(bounds[0], order.fixed) + sort_values
        ties_stop = prefix_successor(ties) if ties else None
        if not order.reverse:
            yield from clip_ranges([bounds], b"", ties)
        elif ties_stop is not None:
            yield from clip_ranges([bounds], ties_stop, None)
        if index.unique or order.tied < len(plan.fields):
            yield from clip_ranges([bounds], ties, ties_stop)
        else:
            # The id follows the last field, and breaks the ties.
            split = ties + found.id_key
            yield from clip_ranges([bounds], *((split, ties_stop) if order.is_id_descending else (ties, split)))


def _track_writes(reader: DocumentReader) -> ColumnsView:
    """Make apply record the ids that it writes from now on, as it does for columns. Return the snapshot's position."""
    view = reader.columns_view()
    # Cached columns are tracked already. Renewing that would retain their ids although no report reads them.
    if not view.kept.held:
        view.request_change_tracking(reader.document_count)
    return view


def _catch_up(
    plan: UpdatePlan, chosen: Plan, earlier: FirstMatch, reader: DocumentReader, context: EvaluationContext
) -> Generator[None, None, FirstMatch | None]:
    """Return the first match, given an earlier one and the writes since. Return None if that needs a full search."""
    view = reader.columns_view()
    if earlier.snapshot is None or earlier.snapshot.kept is not view.kept:
        return None
    if (id_keys := view.changed_ids(earlier.snapshot.mark)) is None:
        return None
    best = None if earlier.key is None or earlier.key in id_keys else (earlier.rank, earlier.key)
    for id_key in id_keys:
        body = reader.get(id_key)
        if body is not None and len(body) > LARGE_DOCUMENT_BYTES:
            context.budget.on_loop = False
        yield None
        plan.count_and_should_yield()
        if body is not None and plan.matches(document := decode_json(body)):
            if plan.sorts_by_metadata:
                return None
            row = MatchedRow(CursorPosition("p", 0, b"", id_key), body, document)
            candidate = _rank_of(plan, chosen, reader, row), id_key
            best = min(best or candidate, candidate)
    if earlier.key is not None and (best is None or best[0] > earlier.rank):
        # The earlier search stopped at its match, so an unchanged document after it may now be the first.
        return None
    return FirstMatch(None) if best is None else FirstMatch(best[1], rank=best[0])


def _rank_of(plan: UpdatePlan, chosen: Plan, reader: DocumentReader, row: MatchedRow) -> bytes:
    kind, _, sort_key, id_key = row.position
    if chosen.insertions is not None and reader.insertion_order is not None:
        number = reader.insertion_order.sequence_number_of(id_key)
        return (number if chosen.insertions == "forward" else SEQUENCE_NUMBER_MAX - number).to_bytes(
            SEQUENCE_NUMBER_BYTES
        )
    if plan.sort is not None and kind != "s":
        # Use the row's document, because the stored one lacks metadata such as the distance or the score.
        sort_key = plan.sort.key(row.decode_document())
    return id_key if plan.sort is None else sort_key + id_key
