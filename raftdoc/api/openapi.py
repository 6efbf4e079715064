"""The OpenAPI 3.1 description, generated from the same table of operations that the server uses."""

from __future__ import annotations

import re
from http import HTTPStatus
from typing import Any, Final

import raftdoc
from raftdoc import limits
from raftdoc.api.operation import (
    ANY_MEDIA,
    ARROW,
    EVENT_STREAM,
    JSON,
    NDJSON,
    PATCH_MEDIA,
    REPLAY_HEADERS,
    AccessKind,
    Audience,
    BodyKind,
    Operation,
    ResponseSpec,
)
from raftdoc.api.protocol.errors import RETRYABLE_STATUSES, STATUS_BY_ERROR, list_error_codes
from raftdoc.api.protocol.request_fields import ATTEMPT_ID_PATTERN, FENCED_OPERATIONS
from raftdoc.api.routes.openapi_schemas import (
    COUNT_SCHEMA,
    NODE,
    NODE_OR_NULL,
    STRING_SCHEMA,
    Schema,
    array_of,
    make_schema_explicit,
    object_of,
    optional_object_of,
    ref,
)
from raftdoc.api.routes.table import OPERATIONS, QUERY_PARAMETERS, ROUTE_SCHEMAS

PROBLEM_MEDIA_TYPE: Final = "application/problem+json"
NAME_PATTERN: Final = rf"^[A-Za-z0-9_][A-Za-z0-9_.-]{{0,{limits.NAME_LENGTH_MAX - 1}}}$"
DURATION_SCHEMA: Final[Schema] = {"type": "string", "pattern": "^[0-9]{1,9}(ms|s)$"}

_COMMON_ERROR_STATUSES: Final = frozenset({400, 405, 406, 409, 414, 417, 431, 500, 501, 503, 505})
ERROR_STATUSES_BY_ACCESS: Final = {
    AccessKind.LOCAL: _COMMON_ERROR_STATUSES,
    AccessKind.READ: _COMMON_ERROR_STATUSES | {404, 504},
    AccessKind.WRITE: _COMMON_ERROR_STATUSES | {404, 422, 504, 507},
    AccessKind.MEMBERSHIP: _COMMON_ERROR_STATUSES | {404, 504, 507},
}
"""The error statuses that any operation can return, by kind of access."""
ACCESS_ERRORS: Final = frozenset({401, 403, 404, 429})
"""The additional error statuses of an operation that requires a login in a cluster with users."""
BODY_ERRORS: Final = frozenset({413, 415, 504})
"""The additional error statuses of an operation that reads a body."""


REQUEST_HEADERS: Final[dict[str, tuple[str, Schema]]] = {
    "Raftdoc-Timeout": ("The time limit for the request on all nodes together: `500ms`, `2s`.", DURATION_SCHEMA),
    "Raftdoc-Label": ("A percent-encoded text that history shows with the request's writes.", {"type": "string"}),
    "Raftdoc-Hold": ("Retain the request's changes for the undo of a migration. Needs `schema`.", {"const": "true"}),
    "Raftdoc-Consistency": (
        "The consistency of a read. A write is always linearizable. `snapshot`: the same as `linearizable`, and in a "
        "sharded database the whole response is from one consistent snapshot.",
        {"enum": ["linearizable", "snapshot", "stale"], "default": "linearizable"},
    ),
    "Raftdoc-Max-Staleness": (
        "With `stale`: the maximum age of the state. If it is older, the response is 503.",
        DURATION_SCHEMA,
    ),
    "Raftdoc-Min-Index": (
        "A `Raftdoc-Index` of an earlier response. The read includes at least that state.",
        {"type": "string", "pattern": "^[0-9]+:[0-9]+(,[0-9]+:[0-9]+)*$"},
    ),
    "Prefer": (
        'With `types=exact`, a 64-bit integer that fits 32 bits is answered as `{"$numberLong": "5"}`.',
        {"type": "string"},
    ),
    "Idempotency-Key": (
        "The caller's key for this write. A write with the same key is never done twice.",
        {"type": "string", "minLength": 1, "maxLength": limits.IDEMPOTENCY_KEY_BYTES_MAX},
    ),
    "Idempotency-Scope": (
        "`request`: the client made the key for this request alone. In a sharded database, this saves a commit.",
        {"const": "request"},
    ),
    "Raftdoc-Restore": (
        "The sender restores this database, and may use it before it is complete. Instead of `yes`, the writes of "
        "a restore name the `attempt` that the note of the database must have.",
        {"type": "string", "pattern": f"^(yes|{ATTEMPT_ID_PATTERN.pattern})$"},
    ),
    "Raftdoc-Collection": ("The write is only done if the collection exists.", {"const": "existing"}),
    "If-Match": ("The write is only done if the document has this entity tag.", {"type": "string"}),
    "If-None-Match": (
        "On a read: the response is 304 if the document still has this tag. On a PUT, `*` means: only create.",
        {"type": "string"},
    ),
    "Range": ("Which bytes: `bytes=0-499`, `bytes=500-`, `bytes=-500`.", {"type": "string"}),
    "If-Range": (
        "The entity tag for which Range is meant. Another version is answered as a whole.",
        {"type": "string"},
    ),
    "Content-Digest": ("The SHA-256 of the body, which is checked: `sha-256=:<base64>:`.", {"type": "string"}),
    "Repr-Digest": ("The same as Content-Digest.", {"type": "string"}),
    "Last-Event-ID": ("The last token of a feed, to continue after it. Browsers send it.", {"type": "string"}),
    "Raftdoc-Page": ("The admin page sends this. Its cookie counts only with it.", {"const": "1"}),
    "X-Request-Id": ("The caller's name for this request in responses and logs.", {"type": "string"}),
}

RESPONSE_HEADERS: Final[dict[str, tuple[str, Schema]]] = {
    "Raftdoc-Node": ("The node that answered.", {"type": "string"}),
    "Cache-Control": ("`no-cache`, except for the download of a signed URL.", {"type": "string"}),
    "X-Request-Id": ("The name of this request in the log: that of the caller, or a new one.", {"type": "string"}),
    "Raftdoc-Index": (
        "The state that this response includes: a token for Raftdoc-Min-Index, on any node.",
        {"type": "string", "pattern": "^[0-9]+:[0-9]+(,[0-9]+:[0-9]+)*$"},
    ),
    "Raftdoc-Leader": ("The leader of the group that answered.", {"type": "string"}),
    "Raftdoc-Rights": ("The claims and memberships that a query has read with, for its commit.", {"type": "string"}),
    "Raftdoc-Shard-Key": ("The shard key of the collection, if another node leads the shard.", {"type": "string"}),
    "Raftdoc-Snapshot": ("With `Prefer: snapshot`: a snapshot in which the result holds.", {"type": "string"}),
    "Raftdoc-Staleness": ("The maximum age of the state of a stale read.", {"type": "string"}),
    "Raftdoc-Violation": (
        "Documents were written although they break the schema of their collection: the violation of the first one.",
        {"type": "string"},
    ),
    "ETag": ("The revision of the document, a strong and opaque tag.", {"type": "string"}),
    "Set-Cookie": ("The session of the admin page.", {"type": "string"}),
    "Content-Security-Policy": (
        "What a page may load and do: the admin page what this node serves, a file nothing.",
        {"type": "string"},
    ),
    "X-Content-Type-Options": ("The browser must not guess media types.", {"const": "nosniff"}),
    "Referrer-Policy": ("The browser tells no other site of the admin page.", {"const": "no-referrer"}),
    "Last-Modified": ("The time of the write, by the leader's clock.", {"type": "string"}),
    "Accept-Ranges": ("Range requests are supported.", {"const": "bytes"}),
    "Content-Range": ("Which bytes these are, and how many there are.", {"type": "string"}),
    "Content-Disposition": ("Whether a browser shows the file or saves it, and its name.", {"type": "string"}),
    "Repr-Digest": ("The SHA-256 of the whole file.", {"type": "string"}),
    "X-Accel-Buffering": ("A proxy must hand on each change at once.", {"const": "no"}),
    "Location": ("The path of the created resource.", {"type": "string"}),
    "Idempotency-Replayed": ("This is the response of an earlier request with the same key.", {"enum": ["true"]}),
    "Idempotency-Expires": ("The time at which the key may be forgotten.", {"type": "string"}),
    "Accept-Patch": ("With 415: the media types of a PATCH.", {"type": "string"}),
    "WWW-Authenticate": ("The supported ways to log in.", {"type": "string"}),
    "Allow": ("The methods of the resource.", {"type": "string"}),
    "Retry-After": ("Seconds after which the same request may succeed.", {"type": "integer", "minimum": 1}),
}

_COMMON_RESPONSE_HEADERS: Final = ("Raftdoc-Node", "X-Request-Id", "Cache-Control")
_STATE_HEADERS: Final = ("Raftdoc-Index", "Raftdoc-Leader", "Raftdoc-Rights", "Raftdoc-Shard-Key", "Raftdoc-Snapshot")
_REQUEST_HEADERS_BY_ACCESS: Final = {
    AccessKind.READ: ("Raftdoc-Consistency", "Raftdoc-Max-Staleness", "Raftdoc-Min-Index", "Prefer"),
    AccessKind.WRITE: ("Raftdoc-Consistency", "Idempotency-Key", "Idempotency-Scope", "Prefer"),
}
_ERROR_HEADERS: Final = {
    405: ("Allow",),
    415: ("Accept-Patch",),
    416: ("Content-Range",),
    401: ("WWW-Authenticate",),
    **dict.fromkeys(RETRYABLE_STATUSES, ("Retry-After",)),
    **dict.fromkeys((404, 409, 410, 412, 422), ("Idempotency-Replayed",)),
}


def _problem_field_schemas() -> Schema:
    return {
        "type": STRING_SCHEMA | {"pattern": "^urn:raftdoc:problem:[a-z-]+$"},
        "title": STRING_SCHEMA,
        "status": {"enum": sorted(set(STATUS_BY_ERROR.values()))},
        "detail": STRING_SCHEMA,
        "code": {"enum": list_error_codes()},
        "retryable": {"type": "boolean", "description": "Whether the same request may succeed later."},
        "outcome": {
            "enum": ["applied", "not_applied", "unknown"],
            "description": "What happened to the write. This is always correct; unknown means that it cannot be known.",
        },
        "errors": array_of(
            object_of(
                {
                    "pointer": STRING_SCHEMA | {"description": "A JSON Pointer to the error."},
                    "line": {"type": "integer", "minimum": 1, "description": "The line of an NDJSON body."},
                    "code": {"enum": list_error_codes()},
                    "detail": STRING_SCHEMA,
                },
                optional=("pointer", "line", "code"),
            )
        ),
        "limit": COUNT_SCHEMA | {"description": "The limit that the request exceeds."},
        "turn": STRING_SCHEMA | {"description": "For `Prefer: turn=...` in the next commit of the transaction."},
        "leader": NODE_OR_NULL,
        "first": COUNT_SCHEMA | {"description": "The oldest change that is kept."},
        "retry_after_ms": COUNT_SCHEMA | {"description": "How long until the rate quota admits a request."},
        "answers": array_of(array_of(STRING_SCHEMA)) | {"description": "The options that could decide an import."},
        "mongo_code": COUNT_SCHEMA | {"description": "The dialect's number for an error in a query."},
        "index": {
            "type": ["string", "null"],
            "description": "The index that refused the document; null: the id is taken.",
        },
        "key": STRING_SCHEMA | {"description": "The indexed values by path, as JSON."},
        "rule": STRING_SCHEMA | {"description": "The keyword of the schema that the document breaks: a JSON Pointer."},
        "node": NODE | {"description": "The node that answered."},
        "request_id": STRING_SCHEMA,
    }


_REQUIRED_PROBLEM_FIELDS: Final = ("type", "title", "status", "code", "retryable", "outcome")

SCHEMAS: Final[dict[str, Schema]] = ROUTE_SCHEMAS | {
    "Problem": optional_object_of(
        _problem_field_schemas(),
        required=(*_REQUIRED_PROBLEM_FIELDS, "detail", "node", "request_id"),
        description="RFC 9457 problem details.",
    ),
    "ResultProblem": optional_object_of(
        {name: schema for name, schema in _problem_field_schemas().items() if name not in ("node", "request_id")},
        required=_REQUIRED_PROBLEM_FIELDS,
    ),
}


def describe_api() -> dict[str, Any]:
    """Return the whole description."""
    paths: dict[str, dict[str, Any]] = {}
    for operation in OPERATIONS:
        path = paths.setdefault(operation.path, {"parameters": _describe_path_parameters(operation.path)})
        path[operation.method.lower()] = _describe_operation(operation)
        if operation.method == "GET":
            path["head"] = _describe_head_operation(operation)
    return {
        "openapi": "3.1.0",
        "jsonSchemaDialect": "https://json-schema.org/draft/2020-12/schema",
        "info": {
            "title": "raftdoc",
            "version": raftdoc.__version__,
            "summary": "JSON documents; every write goes through Raft.",
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "paths": paths,
        "security": [{}, {"basic": []}, {"bearer": []}],
        "components": {
            "schemas": {name: make_schema_explicit(schema) for name, schema in SCHEMAS.items()},
            "headers": {name: _describe_response_header(name) for name in RESPONSE_HEADERS},
            # Define the error responses once. Repeating them in every operation would triple the size of the
            # description.
            "responses": {
                str(status): _describe_error_response(status)
                for status in sorted(set().union(*[_error_statuses(o) for o in OPERATIONS]))
            },
            "securitySchemes": {
                "basic": {"type": "http", "scheme": "basic", "description": "A user name and password."},
                "bearer": {"type": "http", "scheme": "bearer", "description": "A token, or a session."},
            },
        },
    }


def _describe_operation(operation: Operation) -> dict[str, Any]:
    described: dict[str, Any] = {"operationId": operation.id, "summary": operation.summary}
    names = (*operation.query, "pretty")
    parameters = [_describe_query_parameter(name) for name in names] + [
        _describe_request_header(name) for name in _request_header_names(operation)
    ]
    described["parameters"] = parameters
    if operation.body is not BodyKind.NONE:
        described["requestBody"] = _describe_request_body(operation)
    responses = {str(response.status): _describe_response(response, operation) for response in operation.responses}
    for status in sorted(_error_statuses(operation)):
        responses[str(status)] = {"$ref": f"#/components/responses/{status}"}
    described["responses"] = responses
    if operation.needs is Audience.EVERYBODY:
        described["security"] = []
    return described


def _error_statuses(operation: Operation) -> frozenset[int]:
    errors = ERROR_STATUSES_BY_ACCESS[operation.access] | frozenset(operation.errors)
    if operation.needs is not Audience.EVERYBODY:
        errors |= ACCESS_ERRORS
    return errors if operation.body is BodyKind.NONE else errors | BODY_ERRORS


def _describe_head_operation(operation: Operation) -> dict[str, Any]:
    """Describe the HEAD variant of a GET operation, which has no response bodies."""
    described = _describe_operation(operation)
    described["operationId"] = operation.id + "_head"
    described["summary"] = f"The headers of: {operation.summary}"
    for response in described["responses"].values():
        response.pop("content", None)
    return described


def _request_header_names(operation: Operation) -> list[str]:
    names = ["Raftdoc-Timeout", *_REQUEST_HEADERS_BY_ACCESS.get(operation.access, ()), "Raftdoc-Page", "X-Request-Id"]
    if operation.has_database and operation.method != "GET":
        names += ["Raftdoc-Label", "Raftdoc-Hold"]
    if EVENT_STREAM in operation.media_types:
        names.append("Last-Event-ID")
    if operation.id == "put_file":
        names += ["Content-Digest", "Repr-Digest"]
    if 206 in [response.status for response in operation.responses]:
        names += ["Range", "If-Range"]
    if operation.has_database or operation.id in FENCED_OPERATIONS:
        names.append("Raftdoc-Restore")
    conditions = ("If-Match", "If-None-Match", "Raftdoc-Collection")
    return names + [name for name in conditions if _accepts_conditional_header(operation, name)]


def _accepts_conditional_header(operation: Operation, name: str) -> bool:
    is_tagged = name == "If-None-Match" and any(response.status == 304 for response in operation.responses)
    return is_tagged or name.lower().encode() in operation.preconditions


def _describe_path_parameters(path: str) -> list[dict[str, Any]]:
    schemas: dict[str, Schema] = {
        "db": {"type": "string", "minLength": 1, "maxLength": limits.NAME_LENGTH_MAX},
        "collection": {"type": "string", "minLength": 1, "maxLength": limits.COLLECTION_NAME_BYTES_MAX},
        "node": {"type": "string", "pattern": NAME_PATTERN},
        "role": {"type": "string", "pattern": NAME_PATTERN},
        "token": {"type": "string", "pattern": NAME_PATTERN},
        "file": {"type": "string", "minLength": 1, "description": "The name of the file, with its slashes."},
        "key": {"type": "string", "minLength": 1, "maxLength": limits.IDEMPOTENCY_KEY_BYTES_MAX},
    }
    any_text = {"type": "string", "minLength": 1}
    names = re.findall(r"{(\w+)}", path)
    return [{"name": name, "in": "path", "required": True, "schema": schemas.get(name, any_text)} for name in names]


def _describe_query_parameter(name: str) -> dict[str, Any]:
    description, schema = QUERY_PARAMETERS[name]
    return {"name": name, "in": "query", "description": description, "schema": make_schema_explicit(schema)}


def _describe_request_header(name: str) -> dict[str, Any]:
    description, schema = REQUEST_HEADERS[name]
    return {"name": name, "in": "header", "description": description, "schema": make_schema_explicit(schema)}


def _describe_response_header(name: str) -> dict[str, Any]:
    description, schema = RESPONSE_HEADERS[name]
    return {"description": description, "schema": make_schema_explicit(schema)}


def _describe_request_body(operation: Operation) -> dict[str, Any]:
    if operation.body is BodyKind.PATCH:
        schemas = dict(zip(PATCH_MEDIA, ("MergePatch", "JsonPatch", "Update"), strict=True))
        return {"required": True, "content": {media: {"schema": ref(name)} for media, name in schemas.items()}}
    if operation.body is BodyKind.FILE:
        # A file can be empty. Code generators cannot send `*/*`, so only the description allows other media types.
        binary = {"application/octet-stream": {"schema": ref("Bytes")}}
        return {"required": False, "description": "The bytes of the file, in any media type.", "content": binary}
    if operation.body is BodyKind.LINES:
        assert operation.request is not None, operation.id
        return {"required": True, "content": {NDJSON: _describe_line_body(operation.request)}}
    if operation.body in (BodyKind.OBJECT, BodyKind.READ, BodyKind.OPTIONS, BodyKind.ACCOUNT, BodyKind.WRITES):
        schema = ref(operation.request or "Options")
        is_required = operation.request is not None and operation.is_body_required
        return {"required": is_required, "content": {JSON: {"schema": schema}}}
    content: dict[str, Any] = {JSON: {"schema": ref("Document")}}
    if operation.body is BodyKind.DOCUMENTS:
        content[NDJSON] = _describe_line_body("Document")
    return {"required": True, "content": content}


def _describe_response(response: ResponseSpec, operation: Operation) -> dict[str, Any]:
    names = (*_COMMON_RESPONSE_HEADERS, *response.headers)
    if response.is_replayable and b"idempotency-key" in operation.accepted_headers:
        names += REPLAY_HEADERS
    if operation.access is not AccessKind.LOCAL:
        names += _STATE_HEADERS
    if operation.access is AccessKind.READ:
        names += ("Raftdoc-Staleness",)
    if operation.access is AccessKind.WRITE:
        names += ("Raftdoc-Violation",)
    described: dict[str, Any] = {"description": response.text, "headers": _header_refs(names)}
    if response.schema is not None and ANY_MEDIA in response.media:
        # Code generators need at least one concrete media type.
        described["content"] = {media: {"schema": ref("Bytes")} for media in ("application/octet-stream", ANY_MEDIA)}
    elif response.schema is not None:
        described["content"] = {
            media: _describe_line_body(response.line or response.schema, media)
            if media in (NDJSON, EVENT_STREAM)
            else {"schema": ref("Bytes" if media == ARROW else response.schema)}
            for media in response.media
        }
    return described


def _describe_line_body(name: str, media: str = NDJSON) -> dict[str, Any]:
    """Describe a line-delimited body. `x-line` is the schema of one line, or of a server-sent event's data.

    This is an extension, because OpenAPI 3.1 has no keyword for it.
    """
    # Generated clients can send and receive an unknown media type only if it is declared as binary.
    schema = {"type": "string", "format": "binary"} if media == NDJSON else {"type": "string"}
    return {"schema": schema, "x-line": ref(name)}


def _describe_error_response(status: int) -> dict[str, Any]:
    names = (*_COMMON_RESPONSE_HEADERS, *_STATE_HEADERS, *_ERROR_HEADERS.get(status, ()))
    return {
        "description": HTTPStatus(status).phrase + ".",
        "headers": _header_refs(names),
        "content": {PROBLEM_MEDIA_TYPE: {"schema": ref("Problem")}},
    }


def _header_refs(names: tuple[str, ...]) -> dict[str, Any]:
    return {name: {"$ref": f"#/components/headers/{name}"} for name in names}
