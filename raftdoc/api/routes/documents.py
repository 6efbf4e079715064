"""GET, PUT and DELETE of a single document. This is the server's hot path."""

from __future__ import annotations

from collections.abc import Awaitable, Mapping
from functools import partial
from typing import Final

import orjson

from raftdoc.api.operation import DELETE, DOCUMENT_PATH, GET, PUT, READ, TAG_HEADERS, WRITE, BodyKind, ResponseSpec
from raftdoc.api.protocol.exchange import JSON_HEADER, Call, HandlerResult, Response
from raftdoc.api.protocol.names import validate_collection_name, validate_database_name, validate_namespace
from raftdoc.api.protocol.preconditions import evaluate_read_preconditions, is_create_only, revision_to_match
from raftdoc.api.protocol.representations import VARY_ACCEPT_ENCODING
from raftdoc.api.protocol.responses import format_location_header, format_replay_headers, http_date
from raftdoc.api.protocol.targets import is_json_segment
from raftdoc.api.routes.dependencies import Resource
from raftdoc.api.routes.openapi_schemas import ENTITY_TAG_SCHEMA, Parameter, Schema, object_of, ref
from raftdoc.api.routes.read_snapshots import PREFERS_SNAPSHOT, read_and_compare
from raftdoc.api.routes.transactions import read_at
from raftdoc.database.statements.commits import TransactionCheck
from raftdoc.document import DocumentId, id_key, parse_document, parse_id, with_id
from raftdoc.document.number_forms import has_longs
from raftdoc.document.value import id_to_json_value
from raftdoc.errors import InvalidId, InvalidName, NotFound, UnknownOption
from raftdoc.limits import PACKED_BYTES_MIN
from raftdoc.query.reads.answers import make_get_many_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_get_many
from raftdoc.query.updates.shapes import OPERATORS
from raftdoc.routing.fast_path import map_result, maybe_await
from raftdoc.routing.requests import Request
from raftdoc.statemachine.outcome import Outcome, StoredDocument
from raftdoc.statemachine.transactions.checks import revision_check

ID_CHARS_SHOWN: Final = 60
"""How much of an id's JSON an error message shows."""

CONDITIONAL_HEADERS: Final = frozenset({b"if-match", b"if-none-match"})


PARAMETERS: Final[dict[str, Parameter]] = {
    "id_type": (
        "The form of the id in the path: the string itself, or the JSON text of any id.",
        {"enum": ["string", "json"], "default": "string"},
    ),
}

SCHEMAS: Final[dict[str, Schema]] = {
    "Written": object_of({"_id": ref("Id"), "etag": ENTITY_TAG_SCHEMA}),
}


def parse_path_document_id(call: Call) -> DocumentId:
    """Parse the document id in the last path segment, according to the `id_type` parameter.

    Raises:
        InvalidRequest: `id_type` is invalid, or the segment is not a valid id.
    """
    text = call.parameters[-1]
    if not call.query:
        return parse_id(text)
    return parse_id(text, is_json=is_json_segment(call.query, "id_type"))


def reject_update_operators(body: Mapping[str, object]) -> None:
    """Reject an update that was sent as a document or a merge patch, which would be stored instead of applied.

    Raises:
        InvalidName: the body begins with an update operator.
    """
    if (first := next(iter(body), "")) in OPERATORS:
        detail = f"{first} is an update operator: send it by PATCH, with the media type of updates"
        raise InvalidName(detail, pointer=f"/{first}")


class DocumentRoutes(Resource):
    @GET(
        path=DOCUMENT_PATH,
        summary="Get a document.",
        needs=READ,
        query=("id_type", "at"),
        preconditions=(b"if-match",),
        responses=(
            ResponseSpec(200, "The document, `_id` first.", "Document", headers=TAG_HEADERS),
            ResponseSpec(304, "The document still has the entity tag of If-None-Match.", headers=TAG_HEADERS),
        ),
        errors=(412,),
    )
    def get_document(self, call: Call) -> HandlerResult:
        database, collection, _ = call.parameters
        headers = call.message.header.fields
        if "at" in call.query:
            return self._get_earlier_version(call)
        if b"prefer" in headers and (preference := PREFERS_SNAPSHOT.search(headers[b"prefer"])):
            return self._get_in_transaction(call, preference[1])
        found = self._database.get_document(
            call.request,
            validate_database_name(database),
            validate_collection_name(collection),
            parse_path_document_id(call),
        )
        return map_result(found, self._build_get_response, call)

    async def _get_earlier_version(self, call: Call) -> Response:
        (database, collection), id = validate_namespace(call.parameters[:2]), parse_path_document_id(call)
        if not CONDITIONAL_HEADERS.isdisjoint(call.fields):
            raise UnknownOption("If-Match and If-None-Match cannot be used with at: an earlier version has no ETag")
        at = read_at(call.query["at"])
        state = await self._database.history.resolve_time(call.request, database, at) if isinstance(at, int) else at
        work = PreparedRead.from_request(parse_get_many({"ids": [id_to_json_value(id)]}), make_get_many_work)
        request = call.request._replace(at=state)
        page = await self._database.run_query(request, database, collection, work, max_time_ms=None)
        return Response(200, JSON_HEADER, page.documents[0]) if page.documents else self._build_get_response(call, None)

    async def _get_in_transaction(self, call: Call, snapshot: bytes | None) -> Response:
        (database, collection), id = validate_namespace(call.parameters[:2]), parse_path_document_id(call)

        def checks_of(found: StoredDocument | None) -> list[TransactionCheck]:
            return [TransactionCheck(collection, id, revision_check(id_key(id), found.revision if found else 0))]

        def read(request: Request) -> Awaitable[StoredDocument | None]:
            return maybe_await(self._database.get_document(request, database, collection, id))

        found = await read_and_compare(self._database, call, snapshot, read, checks_of, can_read_snapshot=False)
        return self._build_get_response(call, found)

    def _build_get_response(self, call: Call, document: StoredDocument | None) -> Response:
        if document is None:
            segment = call.parameters[-1]
            missing = NotFound("document", segment)
            if not call.query and (segment.isdecimal() or segment.startswith("{")):
                kind = "number" if segment.isdecimal() else "object"
                missing.detail += f"; if its _id is the {kind} {segment}, add ?id_type=json"
            raise missing
        revision, time_ms, body = document
        fields, modified = call.fields, f"Last-Modified: {http_date(time_ms // 1000)}\r\n"
        if (
            not CONDITIONAL_HEADERS.isdisjoint(fields)
            and (tag := evaluate_read_preconditions(fields, revision)) is not None
        ):
            vary = VARY_ACCEPT_ENCODING if len(body) > PACKED_BYTES_MIN else ""
            return Response(304, f"ETag: {tag.decode()}\r\n{modified}{vary}", b"")
        return Response(200, f'{JSON_HEADER}ETag: "{revision:x}"\r\n{modified}', body)

    @PUT(
        path=DOCUMENT_PATH,
        summary="Create or replace a document.",
        needs=WRITE,
        query=("id_type",),
        preconditions=(b"if-match", b"if-none-match", b"raftdoc-collection"),
        body=BodyKind.DOCUMENT,
        responses=(
            ResponseSpec(201, "It was created.", "Written", headers=("Location", "ETag")),
            ResponseSpec(200, "It was replaced.", "Written", headers=("ETag",)),
        ),
        errors=(412,),
    )
    def put_document(self, call: Call) -> HandlerResult:
        name = parse_path_document_id(call)
        return self._parser.parse_then(call, partial(self._parse_document, name), partial(self._put, name))

    def _parse_document(self, name: DocumentId, body: bytes) -> bytes:
        """Parse a body into the document to store, with the id from the path."""
        parsed = parse_document(body, bytes_max=self._bytes_max)
        if parsed.normal.startswith(b'{"$'):
            reject_update_operators(orjson.loads(parsed.normal))
        if parsed.id is not None and id_key(parsed.id) != id_key(name):
            in_body, in_path = (orjson.dumps(id).decode()[:ID_CHARS_SHOWN] for id in (parsed.id, name))
            raise InvalidId(f"_id in the body is {in_body}, but the path says {in_path}", pointer="/_id")
        # Prefer the body's id: a path that was built from a plain response does not show that the id is a long.
        if isinstance(parsed.id, dict) and has_longs(orjson.dumps(parsed.id)):
            name = parsed.id
        return with_id(parsed.normal, name)

    def _put(self, name: DocumentId, call: Call, document: bytes) -> HandlerResult:
        database, collection, _ = call.parameters
        fields = call.fields
        outcome = self._database.put_document(
            call.request,
            validate_database_name(database),
            validate_collection_name(collection),
            name,
            document,
            if_match=revision_to_match(fields),
            if_none_match=is_create_only(fields),
        )
        return map_result(outcome, self._build_put_response, name, call)

    def _build_put_response(self, name: DocumentId, call: Call, outcome: Outcome) -> Response:
        fields = format_replay_headers(call, outcome)
        status = 200
        if outcome.created:
            status = 201
            fields += f"Location: {call.message.target}\r\n"
        return build_write_response(status, name, outcome.revision, fields)

    @DELETE(
        path=DOCUMENT_PATH,
        summary="Delete a document.",
        needs=WRITE,
        query=("id_type",),
        preconditions=(b"if-match",),
        responses=(ResponseSpec(204, "It was deleted."),),
        errors=(412,),
    )
    def delete_document(self, call: Call) -> HandlerResult:
        database, collection, _ = call.parameters
        outcome = self._database.delete_document(
            call.request,
            validate_database_name(database),
            validate_collection_name(collection),
            parse_path_document_id(call),
            if_match=revision_to_match(call.fields),
        )
        return map_result(outcome, self._build_delete_response, call)

    def _build_delete_response(self, call: Call, outcome: Outcome) -> Response:
        return Response(204, format_replay_headers(call, outcome), b"")


def build_write_response(status: int, id: DocumentId, revision: int, fields: str) -> Response:
    """Return the response to a single-document write: its id, and its entity tag in the form for If-Match."""
    body = b'{"_id":%b,"etag":"\\"%x\\""}' % (orjson.dumps(id), revision)
    return Response(status, f'{JSON_HEADER}ETag: "{revision:x}"\r\n{fields}', body)


def build_created_response(call: Call, id: DocumentId, revision: int, fields: str) -> Response:
    """Return the response to a POST that created one document."""
    return build_write_response(201, id, revision, fields + format_location_header(call.path, id))
