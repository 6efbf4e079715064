"""Parses and caches the options of a find command.

Applications repeat the same options with different filters. So the options are parsed once into a `PreparedFind`, and
each request adds only its filter.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any, Final

import bson

from raftdoc.document import JsonValue
from raftdoc.errors import RaftdocError
from raftdoc.gateway.codec.references import decode_documents
from raftdoc.gateway.codec.values import bson_to_json
from raftdoc.gateway.options.field_types import parse_count_field
from raftdoc.gateway.protocol.framing import LOSSLESS_CODEC_OPTIONS, Body
from raftdoc.gateway.reads.cursors import BATCH_BYTES, FIRST_BATCH_DOCUMENTS
from raftdoc.gateway.request.command import parse_flag, parse_integer, validate_namespace
from raftdoc.limits import LIST_LIMIT_MAX
from raftdoc.primitives.records import FrozenRecord
from raftdoc.query.reads import answers, requests
from raftdoc.query.reads.find import FindQuery, FindResult
from raftdoc.query.reads.frames import is_small_frame
from raftdoc.query.reads.paging import NO_LIMIT, Paging
from raftdoc.query.reads.prepared import PreparedRead

PREPARED_OPTIONS: Final = ("$db", "find", "sort", "projection", "skip", "limit", "batchSize", "singleBatch")
UNPREPARED_OPTIONS: Final = frozenset({"hint", "collation", "min", "max", "tailable", "awaitData", "let"})
"""The options that depend on the collection, the cluster version or the time. Only the general path handles them."""
PREPARED_FINDS_MAX: Final = 512


class FindSize(FrozenRecord, frozen=True):
    limit: int
    """The maximum number of documents in all batches together, or 0 for no limit."""
    batch: int | None
    """The requested size of a batch."""
    first: int
    """The maximum number of documents in the first page."""
    is_single: bool

    @property
    def total(self) -> int:
        """The maximum number of documents that the find returns, or 0 for no limit."""
        return self.first if self.is_single else self.limit


class PreparedFind(FrozenRecord, frozen=True):
    """Everything about a find that does not depend on its filter."""

    collection: str
    namespace: str
    size: FindSize
    read: PreparedRead[FindResult]
    """The prepared read for the first page. It has no filter: each request adds its own with `with_filter`."""
    has_only_filter: bool
    """Whether the find has no sort, projection or skip."""


def prepare_find(body: Body) -> PreparedFind | None:
    """Return the parsed options of a find command, from the cache if possible.

    Return None if the options are invalid or cannot be prepared. The general path then runs the find or reports the
    error.
    """
    if not UNPREPARED_OPTIONS.isdisjoint(body):
        return None
    # The cache key is BSON, because Python treats 1, 1.0 and True as equal, and compares dicts without regard to the
    # order of their fields, which matters in a sort.
    return _prepare_options(bson.encode({"": [*map(body.get, PREPARED_OPTIONS)]}))


@lru_cache(PREPARED_FINDS_MAX)
def _prepare_options(encoded: bytes) -> PreparedFind | None:
    options = dict(zip(PREPARED_OPTIONS, decode_documents(encoded, LOSSLESS_CODEC_OPTIONS)[0][""], strict=True))
    database, collection = options["$db"], options["find"]
    try:
        size = parse_find_size(options)
        body = build_find_body(options, None, bson_to_json(options["sort"]), bson_to_json(options["projection"]))
        if type(collection) is not str or size.batch == 0 or not is_small_frame(body):
            return None
        validate_namespace(database, collection)
        is_last_page = size.is_single or size.limit == size.first
        request = requests.parse_find(body, size.first, BATCH_BYTES, is_last_page=is_last_page)
    except RaftdocError:
        return None
    paging = find_paging(request.query, size.limit or NO_LIMIT, is_single=size.is_single)
    read = PreparedRead.from_request(request, answers.make_find_work, paging)
    return PreparedFind(collection, f"{database}.{collection}", size, read, not body)


def find_paging(query: FindQuery, rows_left: int, *, is_single: bool) -> Paging | None:
    """Return a `Paging` if the find is sorted and more pages may follow, so that one sort can serve them all."""
    is_last = is_single or query.is_last_page or rows_left == 1
    return None if query.sort is None or is_last else Paging(query.limit, BATCH_BYTES, rows_left)


def build_find_body(options: Body, filter_: JsonValue, sort: JsonValue, projection: JsonValue) -> dict[str, Any]:
    """Return the body of the read request for a find command."""
    body: dict[str, Any] = {} if filter_ is None else {"filter": filter_}
    if sort:
        body["sort"] = sort
    if projection:
        body["projection"] = projection
    if skip := parse_integer(options, "skip", 0):
        body["skip"] = skip
    return body


def parse_find_size(options: Body) -> FindSize:
    limit, is_single = parse_integer(options, "limit", 0), parse_flag(options, "singleBatch")
    size = parse_count_field(options, "batchSize")
    if is_single and size is None:
        size = limit or None
    return FindSize(limit, size, min(size or FIRST_BATCH_DOCUMENTS, limit or LIST_LIMIT_MAX, LIST_LIMIT_MAX), is_single)
