"""PATCH of one document, in three media types.

The patch is evaluated by the state machine, so concurrent patches never overwrite each other.
"""

from __future__ import annotations

from collections.abc import Awaitable
from functools import partial
from typing import Final

from raftdoc.api.operation import (
    DOCUMENT_PATH,
    JSON_PATCH,
    MERGE_PATCH,
    PATCH,
    PATCH_MEDIA,
    WRITE,
    BodyKind,
    ResponseSpec,
)
from raftdoc.api.protocol.exchange import Call, HandlerResult, Response
from raftdoc.api.protocol.names import validate_namespace
from raftdoc.api.protocol.preconditions import revision_to_match
from raftdoc.api.protocol.request_fields import media_type
from raftdoc.api.protocol.responses import format_replay_headers
from raftdoc.api.routes.dependencies import Resource
from raftdoc.api.routes.documents import build_write_response, parse_path_document_id, reject_update_operators
from raftdoc.api.routes.openapi_schemas import UPDATE_VALUE, Schema
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.document import DocumentId, JsonValue, id_to_json_value, parse_json
from raftdoc.document.patch import parse_json_patch
from raftdoc.errors import InvalidPatch, RaftdocError, format_for_message
from raftdoc.limits import BODY_DEPTH_MAX
from raftdoc.query.updates.update import parse_update
from raftdoc.routing.fast_path import map_result
from raftdoc.routing.requests import Request
from raftdoc.statemachine.documents.update_steps import ChangeKind
from raftdoc.statemachine.outcome import Outcome

UPDATE_POINTER: Final = "/update"
"""The JSON Pointer of an update in a command. In a PATCH, the update is the whole body."""


SCHEMAS: Final[dict[str, Schema]] = {
    "MergePatch": {"type": "object", "description": "RFC 7396: null removes a member, any other value sets it."},
    "JsonPatch": {
        "type": "array",
        "description": "RFC 6902.",
        "items": {
            "type": "object",
            "properties": {
                "op": {"enum": ["add", "remove", "replace", "move", "copy", "test"]},
                "path": {"type": "string"},
                "from": {"type": "string"},
                "value": {},
            },
            "required": ["op", "path"],
        },
    },
    "Update": UPDATE_VALUE,
}


class PatchRoutes(Resource):
    @PATCH(
        path=DOCUMENT_PATH,
        summary="Change a document: by a merge patch, a JSON patch, or update operators.",
        needs=WRITE,
        query=("id_type",),
        preconditions=(b"if-match",),
        body=BodyKind.PATCH,
        responses=(
            ResponseSpec(200, "The document was changed, or had the new state already.", "Written", headers=("ETag",)),
        ),
        errors=(412,),
    )
    def patch_document(self, call: Call) -> HandlerResult:
        media = media_type(call.fields, PATCH_MEDIA)
        id_, if_match = parse_path_document_id(call), revision_to_match(call.fields)
        return self._parser.parse_then(call, partial(_parse_patch, media=media), partial(self._patch, id_, if_match))

    def _patch(
        self, id_: DocumentId, if_match: int | None, call: Call, patch: tuple[ChangeKind | None, JsonValue]
    ) -> HandlerResult:
        kind, body = patch
        database, collection = validate_namespace(call.parameters)
        if kind is None:
            outcome = self._run_guarded_update(call.request, database, collection, id_, body, if_match)
        else:
            outcome = self._database.patch_document(
                call.request,
                database,
                collection,
                id_,
                kind=kind,
                body=body,
                if_match=if_match,
                bytes_max=self._bytes_max,
            )
        return map_result(_rebase_error_pointers(outcome), self._build_patch_response, call)

    async def _run_guarded_update(
        self, request: Request, database: str, collection: str, id: DocumentId, body: JsonValue, if_match: int | None
    ) -> Outcome:
        """Run an update that the state machine cannot evaluate: compute it here, guarded by the revision."""
        filter = {"_id": id_to_json_value(id)}
        spec = UpdateSpec(filter=filter, update=body, named=id, if_match=if_match, bytes_max=self._bytes_max)
        changed = await self._database.change_documents(request, database, collection, spec)
        return Outcome("ok", changed.revision, replayed=changed.replayed, time_ms=changed.time_ms)

    def _build_patch_response(self, call: Call, outcome: Outcome) -> Response:
        return build_write_response(
            200,
            parse_path_document_id(call),
            outcome.revision,
            format_replay_headers(call, outcome),
        )


def _parse_patch(text: bytes, *, media: str) -> tuple[ChangeKind | None, JsonValue]:
    """Parse a patch. Return its kind and its body. The kind is None if the state machine cannot evaluate it."""
    body = parse_json(text, depth_max=BODY_DEPTH_MAX)
    if media == MERGE_PATCH:
        if not isinstance(body, dict):
            raise InvalidPatch(f"a merge patch must be a JSON object, not {format_for_message(body)}", pointer="")
        reject_update_operators(body)
        return ChangeKind.MERGE_PATCH, body
    if media == JSON_PATCH:
        parse_json_patch(body)
        return ChangeKind.JSON_PATCH, body
    return ChangeKind.UPDATE if parse_update(body).is_portable else None, body


async def _rebase_error_pointers(outcome: Awaitable[Outcome]) -> Outcome:
    """Await an outcome, making the pointer in any error relative to the request body."""
    try:
        return await outcome
    except RaftdocError as error:
        if error.pointer is not None:
            error.pointer = error.pointer.removeprefix(UPDATE_POINTER)
        raise
