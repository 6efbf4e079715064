"""Decides whether a read concerns only one shard. That shard then runs all of it, as an unsharded database would.

The filter decides this before the read runs, or else the caller's row filter if it names a value of the shard key.

A join is only known to stay in the shard afterwards: the shard joins its own documents, records what the joins have
looked up, and discards the result if another shard could have a match. These are the filters that a transaction's
commit checks, so that check stays in the shard too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from typing import Any, TypeVar

from raftdoc.auth.permissions import row_filter_of
from raftdoc.document import JsonValue
from raftdoc.document.shard_hash import shard_of_place
from raftdoc.errors import InvalidQuery, OnePartOnly
from raftdoc.ids import GroupId
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.filters.portable import TRIED_CONDITIONS_MAX
from raftdoc.query.joined_reads import JoinedReads
from raftdoc.query.plans.inline_cost import can_run_inline, has_too_many_parts
from raftdoc.query.reads.answers import ReadSteps
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import AggregateQuery, DistinctQuery, GetManyQuery
from raftdoc.query.reads.search_inputs import needs_search_inputs
from raftdoc.query.reads.selection import Selection
from raftdoc.query.sharded.lists import split_get_many
from raftdoc.query.sharded.targets import find_fixed_place, find_near_prefix, target_shards
from raftdoc.query.spec_size import SHORT_QUERY_LIMITS
from raftdoc.read_sets.collations import is_collated
from raftdoc.read_sets.dependencies import own_collection_filter
from raftdoc.routing.placement import to_query_shards
from raftdoc.routing.requests import Request
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.reader import DatabaseReader
from raftdoc.statemachine.shards.service import DEFAULT_DISTRIBUTION, Distribution

T = TypeVar("T")


def find_sole_shard(record: DatabaseRecord, distribution: Distribution, read: PreparedRead[Any]) -> GroupId | None:
    """Return the only group of a sharded database that can have the documents of a read, apart from its joins."""
    if read.value.kind == "explain":
        # An explanation has the same form for any number of shards, and the merge builds it.
        return None
    if distribution.is_whole:
        return record.group
    selection, shard_key = _get_selection(read), distribution.shard_key
    if selection is not None and shard_key and (place := find_fixed_place(selection.filter, shard_key)) is not None:
        return record.parts[shard_of_place(place, len(record.parts))]
    shards = to_query_shards(record.parts, distribution)
    if selection is not None:
        first, *others = target_shards(selection.filter, shards)
    elif isinstance(read.query, GetManyQuery):
        first, *others = split_get_many(read.query, shards).first
    else:
        return None
    return None if others else record.parts[first]


def _get_selection(read: PreparedRead[Any]) -> Selection | None:
    query = read.query
    if isinstance(query, DistinctQuery) or (
        isinstance(query, AggregateQuery) and not needs_search_inputs(query.pipeline)
    ):
        query = query.selection
    return query if isinstance(query, Selection) else None


def may_route_by_rights(read: PreparedRead[Any]) -> bool:
    """Return whether `find_permitted_shard` may choose the shard of a read."""
    # Safety: pending writes may be the trial run of a write, whose attempts must agree although rights can change.
    return read.value.kind != "explain" and read.value.pending is None and _get_selection(read) is not None


def find_permitted_shard(
    request: Request, record: DatabaseRecord, collection: str, distribution: Distribution
) -> GroupId | None:
    """Return the only shard with documents that the caller's row filter permits, if it names a shard key's value."""
    if distribution.shard_key is None or (row_filter := row_filter_of(request, record.name, collection)) is None:
        return None
    first, *others = target_shards(row_filter, to_query_shards(record.parts, distribution))
    return None if others else record.parts[first]


def needs_other_indexes(request: Request, distribution: Distribution, read: PreparedRead[Any]) -> bool:
    """Return whether a read that was sent to one shard must record an index for the others.

    A transaction's check may go to all shards: it cannot have the regex for a prefix of ids, and it covers the
    documents of pending updates, which a client cannot assign to shards. A filter that is too large for the check
    may also lose its shard key.
    """
    if request.needs_token and read.value.pending is not None:
        return True
    if distribution.shard_key is not None:
        return not read.can_run_inline and has_too_many_parts(
            own_collection_filter(read.value.body), TRIED_CONDITIONS_MAX
        )
    selection = getattr(read.query, "selection", read.query)
    if distribution.near is None or not request.needs_token or not isinstance(selection, Selection):
        return False
    return find_near_prefix(selection.filter, distribution.near) is not None


def find_claimable_filter(request: Request, read: PreparedRead[Any]) -> JsonValue:
    """Return the filter of a read if the claim of a unique value in it may choose the shard, or else None.

    A claim describes only the present, and says nothing about the state of the shards that are not read.
    """
    kind, body, _, pending = read.value
    if request.consistency != "linearizable" or request.at or request.is_validated or pending is not None:
        return None
    if kind not in ("find", "count", "distinct", "aggregate") or is_collated(body):
        return None
    filter = own_collection_filter(body)
    return filter if can_run_inline(filter) else None


def may_join_in_shard(own: Distribution, joined: Iterable[Distribution], read: PreparedRead[Any]) -> bool:
    """Return whether it is worth trying the joins of a read in its sole shard."""
    if own.is_whole:
        return all(each.is_whole for each in joined)
    # Safety: under a collation, the values that a join looks up also match others, which belong to other shards.
    if is_collated(read.value.body):
        return False
    # Without `near`, the ids of two collections are rarely related.
    return all(not each.is_whole and (each != DEFAULT_DISTRIBUTION or own.near) for each in joined)


def confine_joins(
    start: Callable[[], ReadSteps[T]], request: Request, reader: DatabaseReader, record: DatabaseRecord
) -> ReadSteps[T]:
    """Run a query whose joins see only the documents of the request's shard, which `reader` reads.

    Raises:
        OnePartOnly: another shard could have documents that a join has looked up.
    """
    budget = request.report.work
    assert budget is not None, request.shard
    joined = budget.joined_reads = budget.joined_reads or JoinedReads()
    reader.joins_own_part = True

    def check() -> None:
        for collection, filter in joined.filters():
            if not _is_in_own_shard(request, record, collection, reader.distribution_of(collection), filter):
                raise OnePartOnly(f"a join needs documents of {collection} from other shards")

    try:
        with closing(start()) as steps:
            for step in steps:
                if step is not None:
                    check()
                yield step
    except InvalidQuery:
        # The error may be due to the documents that this shard lacks.
        check()
        raise


def _is_in_own_shard(
    request: Request, record: DatabaseRecord, collection: str, distribution: Distribution | None, filter: dict[str, Any]
) -> bool:
    """Return whether it is known that only the request's shard can have the visible matches of a filter."""
    if not record.parts or distribution is None or distribution.is_whole:
        return False
    with suppress(InvalidQuery):
        parsed = parse_filter(filter, limits=SHORT_QUERY_LIMITS)
        numbers = target_shards(parsed, to_query_shards(record.parts, distribution))
        if [record.parts[each] for each in numbers] == [request.shard]:
            return True
    return find_permitted_shard(request, record, collection, distribution) == request.shard
