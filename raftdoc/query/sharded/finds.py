"""Pages of the documents that match a filter.

Each shard returns roughly its expected portion of the rows (see `portions`). If it must be queried again, the new
response replaces the first, so all of a shard's rows in a page come from one snapshot.

**Skipped documents** are not sent. A shard skips slightly less than its expected portion of them, and reports their
number and the merge key of the last one. If that key lies beyond the start of the page, the shard is queried again
without skipping.

**A shard that has to sort** does so only once: if the caller reads further pages, the shard sends the rows for all of
them. The same number of rows is then requested from the other shards, and the merge retains everything after the first
page.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from raftdoc.query.context import EvaluationContext
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.execute import MatchedRow as Found
from raftdoc.query.plans.execute import RowSkipper
from raftdoc.query.plans.position_token import CursorPosition, decode_position
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.answers import FindResult, ReadStats, ReadSteps
from raftdoc.query.reads.find import (
    FindQuery,
    choose_find_plans,
    may_have_more_rows,
    ordered_rows,
    project_row,
    require_insertion_order,
)
from raftdoc.query.reads.long_finds import build_sorted_first_page
from raftdoc.query.reads.paging import NO_LIMIT, Pager, Paging
from raftdoc.query.reads.selection import apply_row_filter
from raftdoc.query.sharded.portions import (
    estimate_max_bytes_per_shard,
    estimate_max_per_shard,
    estimate_min_per_shard,
    rows_with_gap_marker,
)
from raftdoc.query.sharded.rows import ShardRowPacker, merge_shard_rows
from raftdoc.query.sharded.share import (
    CollectionShards,
    RequeryShards,
    ShardedQuery,
    ShardParams,
    ShardResponse,
    ShardResponses,
    ShardWork,
    check_examined_limit,
    sum_stats,
)
from raftdoc.query.sharded.targets import target_shards


def build_sharded_find(
    query: FindQuery, shards: CollectionShards, paging: Paging | None = None
) -> ShardedQuery[FindResult]:
    """Return the sharded query for one page of a find."""
    return build_sharded_page(query, target_shards(query.filter, shards), paging)


def build_sharded_page(query: FindQuery, targets: list[int], paging: Paging | None = None) -> ShardedQuery[FindResult]:
    """Return the sharded query for one page, sent to `targets`, which must hold all matching documents."""
    passed = estimate_min_per_shard(query.effective_skip, len(targets))
    limit = estimate_max_per_shard(query.effective_skip + query.limit, len(targets)) - passed
    terms = _build_shard_params(
        query, passed, limit, estimate_max_per_shard(query.effective_skip, len(targets)), len(targets)
    )
    if paging is not None and (paging.row_count > query.limit or query.after is not None):
        terms = *terms, paging.row_count + query.effective_skip
    report = {"parts_send": "documents", "order": "ids" if query.sort is None else "sort"}
    return ShardedQuery(dict.fromkeys(targets, terms), partial(_merge_shard_results, query, paging), report=report)


def _build_shard_params(query: FindQuery, passed: int, limit: int, skipped: int, shard_count: int = 1) -> ShardParams:
    """Return the parameters for one shard. Up to `skipped` of its documents may be skipped; these do not count towards
    the page size. `shard_count` shards share the bytes of the page.
    """
    after = None if query.after is None else query.after.encode()
    return after, passed, limit, query.bytes_max, skipped - passed, shard_count


class ShardFindReport(NamedTuple):
    """What a shard reports besides its rows."""

    row_count: int
    examined: int
    """The number of documents examined up to the last row."""
    passed: int
    """The number of documents that the shard skipped before its first row."""
    last_passed: bytes
    """The merge key of the last skipped document."""
    epoch: int
    """See `DocumentReader.epoch`."""
    is_long: bool = False
    """Whether the shard has returned its rows for all pages of the query, not only for the next page."""


def make_shard_find_work(
    query: FindQuery,
    after: bytes | None,
    passed: int,
    limit: int,
    bytes_max: int,
    uncounted: int,
    shard_count: int,
    long_count: int = 0,
    is_long: bool = False,
) -> ShardWork:
    """Return the work of one shard: skip `passed` documents after a position, then send `limit` rows, or fewer if they
    exceed its share of `bytes_max`. The first `uncounted` rows do not count towards that size.

    If the shard has to sort, or if the merge sets `is_long`, it covers `long_count` documents instead. A `long_count`
    of 0 disables this.

    A row is its merge key (the sort key and the id key), the length of the sort key, and the document.
    """
    position = None if after is None else decode_position(after)
    query = query._replace(after=position, skip=passed, limit=limit, bytes_max=bytes_max // shard_count)

    def work(reader: DocumentReader, context: EvaluationContext) -> ReadSteps[ShardResponse]:
        counters = QueryCounters(documents_max=query.documents_max, budget=context.budget)
        if query.is_tailing:
            # Reject a tailable read of an uncapped collection. A capped one is in a single group, so its tail is never
            # read this way.
            require_insertion_order(reader)
        selected = apply_row_filter(query, reader)
        skip, chosen = RowSkipper(passed), choose_find_plans(selected, reader, None, context)
        sends_all = is_long or (long_count > 0 and chosen.chosen.sort == "memory")
        if sends_all:
            selected = selected._replace(limit=long_count - passed)
        run, rows = ordered_rows(chosen, selected, reader, context, counters, skip)
        gathered = context.gathered if context.gathered.is_streamed else None
        packer = ShardRowPacker("/skip" if uncounted else "/limit", gathered, context.budget)
        row_count = byte_count = largest = share_bytes = 0
        is_full = False
        for row in rows:
            if row is None:
                yield None
                continue
            sort_key, id_key = _merge_key(row, query)
            document = project_row(row, query, context)
            packer.add((sort_key + id_key, len(sort_key), document))
            row_count += 1
            byte_count += len(document) if row_count > uncounted else 0
            if len(document) > largest:
                largest = len(document)
                share_bytes = estimate_max_bytes_per_shard(bytes_max, largest, shard_count)
            if query.projection is not None and context.budget.start_next_document():
                yield None
            is_full = row_count >= selected.limit or (byte_count >= share_bytes and not sends_all)
            if is_full:
                break
        passed_to = b"" if skip.last_id_key is None else _merge_key_of_skipped(skip, query, reader)
        sent = ShardFindReport(
            row_count, counters.documents_examined, passed - skip.left, passed_to, reader.epoch, sends_all
        )
        # Documents that are examined from here on do not count for the query.
        counters.documents_max = None
        is_end = not is_full or not may_have_more_rows(rows)
        yield ShardResponse(
            packer.chunks(),
            ReadStats.from_counters(run.plan, counters),
            is_end,
            sent,
            more=packer.spilled_rows(),
        )

    return work


def _merge_key(row: Found, query: FindQuery) -> tuple[bytes, bytes]:
    """Return the sort key and the id key of a row, whichever plan found it."""
    position = row.position
    if position.kind == "s":
        return position.first, position.id_key
    return b"" if query.sort is None else query.sort.key(row.decode_document()), position.id_key


def _merge_key_of_skipped(skip: RowSkipper, query: FindQuery, reader: DocumentReader) -> bytes:
    """Return the merge key of the last skipped document, fetching it if necessary."""
    row, id_key = skip.last_row, skip.last_id_key
    assert id_key is not None, skip
    if row is None or row.position.id_key != id_key:
        row = Found(CursorPosition("p", 0, b"", id_key), reader.get(id_key), None)
    return b"".join(_merge_key(row, query))


def _merge_shard_results(
    query: FindQuery, paging: Paging | None, answers: ShardResponses, context: EvaluationContext
) -> ReadSteps[FindResult | RequeryShards]:
    sent = {shard: ShardFindReport(*answer.rest) for shard, answer in answers.items()}
    pager = Pager(Paging(query.limit, query.bytes_max), context.budget)
    is_long = any(each.is_long for each in sent.values())
    if is_long:
        assert paging is not None
        query = query._replace(limit=paging.row_count, bytes_max=NO_LIMIT)
    to_skip = query.effective_skip - sum(each.passed for each in sent.values())
    lacking = {
        shard: each.passed for shard, each in sent.items() if is_long and not each.is_long and not answers[shard].is_end
    }
    """The shards that must be queried again, each with the number of documents it may skip."""
    count = byte_count = used = 0
    rows = merge_shard_rows(rows_with_gap_marker(shard, answer) for shard, answer in answers.items())
    for row in rows:
        if is_long and lacking:
            break
        if row is None:
            yield None
            continue
        merge_key, document = row[0], row[-1]
        if type(document) is int:
            # Keep merging without this shard, to find other shards that may also have sent too few rows.
            lacking[document] = sent[document].passed
            continue
        used += 1
        if to_skip:
            to_skip -= 1
            continue
        if not count:
            lacking |= {shard: 0 for shard, each in sent.items() if each.last_passed > merge_key}
        count += 1
        byte_count += len(document)
        if pager.add(document, merge_key[: row[1]], merge_key[row[1] :]):
            yield None
        if count >= query.limit or byte_count >= query.bytes_max:
            break
    if lacking:
        yield RequeryShards(
            {shard: _build_full_page_params(query, passed, is_long=is_long) for shard, passed in lacking.items()}
        )
        return
    unused = sum(each.row_count for each in sent.values()) - used
    check_examined_limit(sum(each.examined for each in sent.values()) - unused, query.documents_max)
    is_end = all(row is None for row in rows)
    epoch, stats = next(iter(sent.values())).epoch, sum_stats(answers.values())
    if query.sort is not None:
        yield build_sorted_first_page(pager, epoch, stats, is_end=is_end)
    else:
        yield FindResult(pager.documents, None if is_end else CursorPosition("p", epoch, *pager.last_keys), stats)


def _build_full_page_params(query: FindQuery, passed: int, *, is_long: bool) -> ShardParams:
    """Return the parameters for a shard that may hold all of the wanted documents."""
    wanted = query.effective_skip + query.limit
    terms = _build_shard_params(query, passed, wanted - passed, query.effective_skip)
    return (*terms, wanted, True) if is_long else terms
