"""Looks up the outcome of a write by its idempotency key, for a caller that has lost the response."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

import orjson

from raftdoc.api.operation import DATABASE_PATH, GET, Audience, ResponseSpec
from raftdoc.api.protocol.errors import list_error_codes, status_of_code
from raftdoc.api.protocol.exchange import Call, Response
from raftdoc.api.protocol.names import validate_database_name
from raftdoc.api.protocol.preconditions import format_etag
from raftdoc.api.protocol.request_fields import check_idempotency_key
from raftdoc.api.protocol.responses import json_response
from raftdoc.api.routes.dependencies import Resource
from raftdoc.api.routes.openapi_schemas import STRING_SCHEMA, TIME_MS, Schema, object_of
from raftdoc.database.descriptions import RequestStatus
from raftdoc.database.files.layout import parse_file_document
from raftdoc.database.outputs.progress import find_unfinished_status
from raftdoc.database.request_status import INTERNAL_RESULT_PREFIX
from raftdoc.errors import InvalidRequest, NotFound

SCHEMAS: Final[dict[str, Schema]] = {
    "RequestRecord": object_of(
        {
            "key": STRING_SCHEMA,
            "outcome": {
                "enum": ["applied", "not_applied", "unknown"],
                "description": "`unknown`: the write is unfinished.",
            },
            "code": {"enum": ["ok", *list_error_codes()]},
            "status": {"type": "integer", "description": "The response to the write."},
            "etag": {"type": ["string", "null"]},
            "entry": {
                "type": ["integer", "null"],
                "description": "The index of a write that has an `etag` in the log of its group, if it is known.",
            },
            "time_ms": TIME_MS,
            "expires_ms": TIME_MS | {"description": "The time from which the key may be forgotten."},
            "state": {
                "enum": ["done", "unfinished"],
                "description": "`unfinished`: a part was done. Sent again with its key, the write continues.",
            },
            "done": {
                "type": ["integer", "null"],
                "description": "The number of changed documents, for a write that may change many.",
            },
            "total": {
                "type": ["integer", "null"],
                "description": "The approximate number of documents that it affects.",
            },
            "answer": {"description": "Of a transaction that was done: what the client has left with its key."},
        }
    ),
}


class RequestStatusRoutes(Resource):
    @GET(
        path=DATABASE_PATH + "/requests/{key}",
        summary="Show the result of the write with this idempotency key.",
        needs=Audience.SIGHTED,
        responses=(ResponseSpec(200, "The stored result.", "RequestRecord"),),
    )
    async def get_request(self, call: Call) -> Response:
        return await self._look_up_request(call, validate_database_name(call.parameters[0]))

    @GET(
        path="/v1/requests/{key}",
        summary="Show the result of the change of a database, of access or of the cluster with this idempotency key.",
        needs=Audience.USERS,
        responses=(ResponseSpec(200, "The stored result.", "RequestRecord"),),
    )
    async def get_catalog_request(self, call: Call) -> Response:
        return await self._look_up_request(call, None)

    async def _look_up_request(self, call: Call, database: str | None) -> Response:
        key = _parse_key(call.parameters[-1])
        look_up = partial(self._database.get_request_status, call.request, database)
        try:
            request_status = await look_up(key)
        except NotFound as error:
            begun = await find_unfinished_status(look_up, key) if database and error.what == "request" else None
            if begun is None:
                raise
            request_status = begun
        request_status.check_not_discarded()
        return json_response(_describe_request_status(request_status._replace(key=key)))


def _parse_key(text: str) -> str:
    if not text.isascii():
        raise InvalidRequest("an idempotency key must be ASCII")
    return check_idempotency_key(text.encode())


def _describe_request_status(request_status: RequestStatus) -> dict[str, Any]:
    outcome = request_status.outcome
    is_ok = outcome.is_ok
    answer = outcome.data.get("answer") if isinstance(outcome.data, dict) else None
    members: dict[str, Any] = {
        "key": request_status.key,
        "outcome": "applied" if is_ok else "not_applied" if request_status.is_finished else "unknown",
        "code": outcome.code,
        "status": _original_http_status(request_status),
        "etag": format_etag(outcome.revision).decode() if is_ok and outcome.revision else None,
        "entry": request_status.entry if is_ok else None,
        "time_ms": outcome.time_ms,
        "expires_ms": request_status.expires_ms,
        "state": "done" if request_status.is_finished else "unfinished",
        "done": request_status.done,
        "total": request_status.total,
        "answer": None if answer is None else orjson.loads(answer),
    }
    if answer is None or not answer.startswith(INTERNAL_RESULT_PREFIX):
        return members
    kept = members["answer"]
    return (
        members | {"done": None, "total": None, "answer": None} | (_describe_file_write(kept) if "file" in kept else {})
    )


def _describe_file_write(kept: dict[str, Any]) -> dict[str, Any]:
    """Return the status and entity tag of a file write, from the answer that its transaction stored."""
    if kept["file"] is None:
        return {"status": 204, "etag": None, "entry": None}
    return {"status": 201 if kept["is_new"] else 200, "etag": f'"{parse_file_document(kept["file"]).etag}"'}


def _original_http_status(request_status: RequestStatus) -> int:
    """Return the HTTP status that the write's response had, or would have had."""
    outcome = request_status.outcome
    if request_status.is_finished and request_status.refused:
        return 207
    if not outcome.is_ok:
        return status_of_code(outcome.code)
    if isinstance(outcome.data, dict | tuple):
        # Only an update, or a write of many documents, has such data.
        return 200
    if outcome.created:
        return 201
    return 200 if outcome.revision else 204
