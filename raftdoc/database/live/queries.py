"""Parses the queries of a stream. No I/O."""

from __future__ import annotations

from typing import Any, Final, NamedTuple, TypeAlias

from raftdoc.access.lookups import Lookup
from raftdoc.database.lookups import build_lookup_body
from raftdoc.document import encode_json
from raftdoc.document.names import parse_collection_name
from raftdoc.errors import InvalidRequest, RaftdocError, TooLarge, check_known_fields, invalid_field_error
from raftdoc.limits import LIVE_DOCUMENTS_MAX, LIVE_QUERIES_MAX, LIVE_RESULT_BYTES_MAX
from raftdoc.query.pipeline_specs import split_write_stage
from raftdoc.query.reads.answers import FindResult, make_aggregate_work, make_find_work
from raftdoc.query.reads.paging import Paging
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import ReadRequest, parse_aggregate, parse_find

_OPTION_FIELDS: Final = ("collation", "hint", "require_index")
FIND_FIELDS: Final = ("collection", "filter", "sort", "projection", "skip", "limit", *_OPTION_FIELDS)
PIPELINE_FIELDS: Final = ("collection", "pipeline", *_OPTION_FIELDS)
RESULT_PAGING: Final = Paging(LIVE_DOCUMENTS_MAX + 1, LIVE_RESULT_BYTES_MAX + 1)
"""One document and one byte more than the limits allow, to detect a result that exceeds them."""


class LiveQuery(NamedTuple):
    collection: str
    read: ReadRequest[Any]
    work: PreparedRead[FindResult]
    json: bytes
    """The query as it was sent. Equal queries have equal JSON."""
    is_lookup: bool = False
    """True for the hidden query of a lookup in the caller's grants. It runs with the node's rights."""


NamedQueries: TypeAlias = dict[str, LiveQuery | RaftdocError]
"""The queries of a stream by name. An invalid query is replaced by its error, because the others go on."""


def parse_live_request(body: dict[str, Any]) -> NamedQueries:
    """Parse the body that opens a stream.

    Raises:
        InvalidRequest: the body has no queries, or too many.
    """
    check_known_fields(body, ("queries", "tags"))
    specs = body.get("queries")
    if not isinstance(specs, dict) or not specs:
        raise invalid_field_error("queries", "an object with one query for each name", specs)
    if len(specs) > LIVE_QUERIES_MAX:
        raise TooLarge("a stream", limit=LIVE_QUERIES_MAX, unit="queries", came=len(specs))
    queries: NamedQueries = {}
    for name, spec in specs.items():
        try:
            queries[name] = _parse_query(spec)
        except InvalidRequest as error:
            queries[name] = error.copy()
    return queries


def parse_known_tags(body: dict[str, Any]) -> dict[str, str]:
    """Return the tags of the results that the client has from an earlier stream, by the names of their queries."""
    tags = body.get("tags", {})
    if not isinstance(tags, dict) or not all(isinstance(tag, str) for tag in tags.values()):
        raise invalid_field_error("tags", "an object with a string for each name", tags)
    return {name: tags[name] for name in body["queries"] if name in tags}


def build_stand_in_query(collection: str, body: dict[str, Any]) -> LiveQuery:
    """Return a query that runs a pipeline on another collection: see `database.empty_input`."""
    return _parse_query({"collection": collection, **body})


def build_lookup_query(lookup: Lookup) -> LiveQuery:
    return _parse_query({"collection": lookup.source, **build_lookup_body(lookup)})._replace(is_lookup=True)


def _parse_query(spec: object) -> LiveQuery:
    if not isinstance(spec, dict):
        raise InvalidRequest("a live query must be an object with a collection")
    check_known_fields(spec, PIPELINE_FIELDS if "pipeline" in spec else FIND_FIELDS)
    body = dict(spec)
    collection = body.pop("collection", None)
    if not isinstance(collection, str):
        raise invalid_field_error("collection", "the name of a collection", collection)
    parse_collection_name(collection)
    if "pipeline" not in body:
        find = parse_find(body, RESULT_PAGING.limit, RESULT_PAGING.bytes_max, is_last_page=True)
        return LiveQuery(collection, find, PreparedRead.from_request(find, make_find_work), encode_json(spec))
    if split_write_stage(body["pipeline"])[1] is not None:
        raise InvalidRequest("a live query cannot write: leave out $out and $merge", pointer="/pipeline")
    pipeline = parse_aggregate(body)
    work = PreparedRead.from_request(pipeline, make_aggregate_work).with_paging(RESULT_PAGING)
    return LiveQuery(collection, pipeline, work, encode_json(spec))
