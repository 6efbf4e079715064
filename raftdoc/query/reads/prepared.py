"""A read request as a serializable value, so that any node that has the documents can run it.

    read = PreparedRead.from_request(request, find_work)  where the request was parsed; calling it runs its work
    again = prepare_read(read.value)                      on another node: the same work, rebuilt from the value

The body has already been validated, so parsing it again raises no new error.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import Any, Final, Generic, NamedTuple

from raftdoc.document import JsonValue
from raftdoc.primitives.records import Record
from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.filter import Filter
from raftdoc.query.filters.shapes import ShapedFilter
from raftdoc.query.plans.execute import new_tuple
from raftdoc.query.plans.inline_cost import can_run_inline
from raftdoc.query.plans.position_token import decode_position
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads import answers, requests
from raftdoc.query.reads.answers import ReadSteps, ReadWork, ResultT
from raftdoc.query.reads.find import FindQuery, execute_find
from raftdoc.query.reads.long_finds import make_long_find_work
from raftdoc.query.reads.paging import Paging
from raftdoc.query.reads.requests import AggregateQuery, Query, ReadRequest, ViolationsQuery
from raftdoc.query.reads.selection import Selection

COLLATED_READ_KINDS: Final = frozenset({"find", "count", "distinct", "aggregate", "explain"})
"""The kinds of reads that compare strings under a collation."""
_PAGED_WORK: Final[Mapping[str, Callable[[Any, Paging], ReadWork[Any]]]] = MappingProxyType(
    {"find": make_long_find_work, "aggregate": answers.make_aggregate_work}
)


def needs_default_collation(kind: str, body: Mapping[str, Any]) -> bool:
    """Return whether the default collation of its collection applies to a read."""
    return kind in COLLATED_READ_KINDS and body.get("collation") is None


class PageOverride(NamedTuple):
    """The wanted page of a query, if it differs from that in the body."""

    after: bytes | None
    """The position after which it begins, encoded."""
    limit: int
    bytes_max: int


class ReadSpec(NamedTuple):
    kind: str
    """One of `READ_KINDS`."""
    body: dict[str, Any]
    """The body of the request, as JSON values."""
    page: PageOverride | None
    pending: bytes | None = None
    """See `ReadRequest`."""


class PreparedRead(Record, Generic[ResultT]):
    """The work of a read request, together with its description."""

    work: ReadWork[ResultT]
    value: ReadSpec
    query: Any
    """The parsed query of the request."""
    paging: Paging | None = None
    may_read_time: bool = True
    """False if the read is known to have no expression, and so no `$$NOW`."""

    @classmethod
    def from_request(
        cls, request: ReadRequest[Query], work: Callable[[Query], ReadWork[ResultT]], paging: Paging | None = None
    ) -> PreparedRead[ResultT]:
        """Create a `PreparedRead` that has both the function that runs a request, and the request as plain values.

        `request.query` may be for a later page than `request.body` describes. With `paging`, the result of a find or a
        pipeline is retained, and read in pages.
        """
        page, query, may_read_time = None, request.query, True
        if request.kind == "find":
            assert isinstance(query, FindQuery), query
            after = None if query.after is None else query.after.encode()
            page = new_tuple(PageOverride, (after, query.limit, query.bytes_max))
            may_read_time = query.filter.uses_expressions or (
                query.projection is not None and query.projection.may_raise
            )
        elif isinstance(query, ViolationsQuery):
            page = PageOverride(None if query.after is None else query.after.encode(), query.limit, 0)
        value = new_tuple(ReadSpec, (request.kind, request.body, page, request.pending))
        start = work(query) if paging is None else _PAGED_WORK[request.kind](query, paging)
        return cls(start, value, query, paging, may_read_time)

    def with_filter(self, spec: JsonValue, filter: Filter) -> PreparedRead[Any]:
        """Return a copy of this find with a filter added. The find must have no filter and no collation.

        `spec` is the filter's JSON, and `filter` is its parsed form.
        """
        query, paging, (kind, body, page, pending) = self.query, self.paging, self.value
        body = {"filter": spec, **body}
        if type(filter) is ShapedFilter or requests.is_independent_of_frame(filter):
            query = query._replace(filter=filter, is_known_brief=query.is_known_brief and filter.is_brief)
            work = partial(execute_find, query) if paging is None else make_long_find_work(query, paging)
            return PreparedRead(
                work, new_tuple(ReadSpec, (kind, body, page, pending)), query, paging, self.may_read_time
            )
        whole = requests.parse_find(body, query.limit, query.bytes_max, is_last_page=query.is_last_page, filter=filter)
        return PreparedRead.from_request(whole, answers.make_find_work, paging)

    @property
    def can_run_inline(self) -> bool:
        """Whether it may begin on the event loop: see `plans.inline_cost`."""
        query = self.query.selection if type(self.query) is AggregateQuery else self.query
        return (isinstance(query, Selection) and query.is_known_brief) or can_run_inline(self.value.body)

    def with_paging(self, paging: Paging) -> PreparedRead[Any]:
        """Return the find or pipeline with a retained, paged result."""
        return PreparedRead(_PAGED_WORK[self.value.kind](self.query, paging), self.value, self.query, paging)

    def with_body(self, body: dict[str, Any]) -> PreparedRead[ResultT]:
        """Return the same page of the request with another body. Raises if that is not valid."""
        again = prepare_read(self.value._replace(body=body))
        return again if self.paging is None else again.with_paging(self.paging)

    def __call__(self, reader: DocumentReader, context: EvaluationContext) -> ReadSteps[ResultT]:
        return self.work(reader, context)


def prepare_read(value: Sequence[Any]) -> PreparedRead[Any]:
    """Rebuild the work from a ReadSpec, or from the list that msgpack decodes it to.

    Raises:
        RaftdocError: this version rejects the body. A newer version may accept more.
    """
    kind, body, page, pending = value
    parse, make = READ_KINDS[kind]
    query = parse(body).query
    if page is not None:
        page = PageOverride(*page)
        position = None if page.after is None else decode_position(page.after)
        if isinstance(query, ViolationsQuery):
            query, pending = ViolationsQuery(page.limit, position), None
        else:
            query = query._replace(after=position, limit=page.limit, bytes_max=page.bytes_max)
    return PreparedRead(make(query), ReadSpec(kind, body, page, pending), query)


ReadRequestParser = Callable[[dict[str, Any]], ReadRequest[Any]]

READ_KINDS: Final[Mapping[str, tuple[ReadRequestParser, Callable[[Any], ReadWork[Any]]]]] = MappingProxyType(
    {
        "find": (requests.parse_find, answers.make_find_work),
        "count": (requests.parse_count, answers.make_count_work),
        "violations": (requests.parse_violations, answers.make_violations_work),
        "distinct": (requests.parse_distinct, answers.make_distinct_work),
        "aggregate": (requests.parse_aggregate, answers.make_aggregate_work),
        "explain": (requests.parse_explain, answers.make_explain_work),
        "get_many": (requests.parse_get_many, answers.make_get_many_work),
    }
)
"""The functions that parse the body of a request, and make its work."""
