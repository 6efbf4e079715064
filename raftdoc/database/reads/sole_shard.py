"""Decides whether a read concerns only one shard. That shard then runs all of it, as an unsharded database would.

The filter decides this before the read runs. A join is only known to stay in the shard afterwards: the shard joins its
own documents, records what the joins have looked up, and discards the result if another shard could have a match. These
are the filters that a transaction's commit checks, so that check stays in the shard too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from typing import Any, TypeVar

from raftdoc.document import JsonValue
from raftdoc.errors import InvalidQuery, OnePartOnly
from raftdoc.ids import GroupId
from raftdoc.query.context import QueryBudget
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.joined_reads import JoinedReads
from raftdoc.query.plans.inline_cost import can_run_inline
from raftdoc.query.reads.answers import ReadSteps
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import AggregateQuery, DistinctQuery, GetManyQuery
from raftdoc.query.reads.search_inputs import needs_search_inputs
from raftdoc.query.reads.selection import Selection
from raftdoc.query.sharded.lists import split_get_many
from raftdoc.query.sharded.targets import find_near_prefix, target_shards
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
    query, shards = read.query, to_query_shards(record.parts, distribution)
    if isinstance(query, DistinctQuery) or (
        isinstance(query, AggregateQuery) and not needs_search_inputs(query.pipeline)
    ):
        query = query.selection
    if isinstance(query, Selection):
        first, *others = target_shards(query.filter, shards)
    elif isinstance(query, GetManyQuery):
        first, *others = split_get_many(query, shards).first
    else:
        return None
    return None if others else record.parts[first]


def needs_other_indexes(request: Request, distribution: Distribution, read: PreparedRead[Any]) -> bool:
    """Return whether a read that a prefix of its ids has sent to one shard must record an index for the others.

    A transaction's check cannot have a regex, so it may go to all shards.
    """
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
    start: Callable[[], ReadSteps[T]],
    budget: QueryBudget,
    reader: DatabaseReader,
    shards: Sequence[GroupId],
    own: GroupId,
) -> ReadSteps[T]:
    """Run a query whose joins see only the documents of the shard `own`, which `reader` reads.

    Raises:
        OnePartOnly: another shard could have documents that a join has looked up.
    """
    joined = budget.joined_reads = budget.joined_reads or JoinedReads()
    reader.joins_own_part = True

    def check() -> None:
        for collection, filter in joined.filters():
            if _list_shards(shards, reader.distribution_of(collection), filter) != [own]:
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


def _list_shards(shards: Sequence[GroupId], distribution: Distribution | None, filter: dict[str, Any]) -> list[GroupId]:
    """Return the shards that can have the matches of a filter, or [] if that is unknown."""
    if shards and distribution is not None and not distribution.is_whole:
        with suppress(InvalidQuery):
            parsed = parse_filter(filter, limits=SHORT_QUERY_LIMITS)
            return [shards[each] for each in target_shards(parsed, to_query_shards(shards, distribution))]
    return []
