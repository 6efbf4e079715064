"""POST /v1/sequence: writes that are applied in order, in one round trip.

Each write goes through the dispatcher as a request of its own, so its rights, quotas, audit record and fingerprint are
the same as if it had been sent alone. A client may therefore retry it alone, or in another sequence.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from typing import Any, Final, NamedTuple

from raftdoc.api.operation import POST, Audience, BodyKind, ResponseSpec
from raftdoc.api.protocol.bodies import parse_request_fields
from raftdoc.api.protocol.exchange import Call, Response
from raftdoc.api.protocol.responses import json_response
from raftdoc.api.routes.dependencies import Resource, RouteDependencies
from raftdoc.api.routes.openapi_schemas import STRING_SCHEMA, Schema, array_of, object_of
from raftdoc.errors import InvalidRequest, OutcomeUnknown, TooLarge, check_known_fields, invalid_field_error
from raftdoc.http.bodies import BodyBuffer
from raftdoc.http.fields import parse_header
from raftdoc.http.requests import RequestHead
from raftdoc.limits import MIB, NS_PER_S

WRITES_MAX: Final = 100
START_NS_MAX: Final = NS_PER_S
"""No write starts later than this, so a sequence takes little longer than the timeout of one write."""
RESPONSE_BYTES_MAX: Final = MIB
"""No write starts once the responses are this large. A find-and-modify returns a whole document."""
OWN_HEADERS: Final = ("Content-Type", "Idempotency-Key", "Idempotency-Scope", "If-Match", "If-None-Match")
"""The headers that each write has for itself. It inherits the others, such as the credential, from the sequence."""
_NOT_INHERITED: Final = frozenset(
    {name.lower().encode() for name in OWN_HEADERS}
    | {b"accept", b"accept-encoding", b"content-encoding", b"content-length", b"expect", b"transfer-encoding"}
)
_METHODS: Final = ("POST", "PUT", "PATCH", "DELETE")
_PRINTABLE_PATTERN: Final = re.compile(r"[ -~]*")
_PATH_PATTERN: Final = re.compile(
    r"(?=[!-~]+\Z)/v1/dbs/[^/?]+/(txn|collections/[^/?]+/(docs(/[^/?]+)?|update|delete|find-and-modify|bulk))(\?.*)?"
)

_HEADERS: Final[Schema] = {"type": "object", "additionalProperties": STRING_SCHEMA}
_WRITE_FIELDS: Final = {"method": STRING_SCHEMA, "path": STRING_SCHEMA, "headers": _HEADERS, "body": STRING_SCHEMA}
SCHEMAS: Final[dict[str, Schema]] = {
    "Sequence": object_of({"writes": array_of(object_of(_WRITE_FIELDS, optional=("headers", "body")))}),
    "SequenceResponses": object_of(
        {"responses": array_of(object_of({"status": {"type": "integer"}, "headers": _HEADERS, "body": STRING_SCHEMA}))}
    ),
}


class _Write(NamedTuple):
    method: str
    path: str
    header_lines: bytes
    body: bytes


class _Collector:
    """The `Responder` of one write, which keeps its response."""

    def __init__(self) -> None:
        self.response: asyncio.Future[Response | None] = asyncio.get_running_loop().create_future()
        """None if the write has ended without a complete response."""

    def respond(self, call: Call, status: int, fields: str, body: bytes) -> None:
        self._finish(Response(status, fields, body))

    async def stream(
        self, call: Call, status: int, fields: str, pieces: AsyncIterator[bytes], length: int | None
    ) -> None:
        self._finish(Response(status, fields, b"".join([piece async for piece in pieces])))

    def abort(self) -> None:
        self._finish(None)

    def _finish(self, response: Response | None) -> None:
        # A stopping server cancels the sequence before its write.
        if not self.response.cancelled():
            self.response.set_result(response)


class SequenceRoutes(Resource):
    def __init__(self, dependencies: RouteDependencies) -> None:
        super().__init__(dependencies)
        self._serve = dependencies.serve

    @POST(
        id="write_sequence",
        path="/v1/sequence",
        summary="Apply several writes in order, up to the first that fails.",
        needs=Audience.USERS,
        body=BodyKind.OBJECT,
        request="Sequence",
        responses=(
            ResponseSpec(200, "The responses of the writes that were run.", "SequenceResponses", is_replayable=False),
        ),
    )
    async def post(self, call: Call) -> Response:
        if b"idempotency-key" in call.fields:
            raise InvalidRequest("a sequence has no key for all its writes: put one into the headers of each")
        writes = await self._parser.parse(_parse_body, call.body, call.request.deadline_ns)
        fields = call.message.header.fields
        inherited = b"".join([b"%b: %b\r\n" % field for field in fields.items() if field[0] not in _NOT_INHERITED])
        # Parse all headers first: after a write has been applied, the sequence must not be rejected.
        headers = [parse_header(inherited + write.header_lines) for write in writes]
        responses, byte_count = [], 0
        for write, header in zip(writes, headers, strict=True):
            head, collector = RequestHead(write.method, write.path, "1.1", header, False), _Collector()
            self._serve(head, BodyBuffer(None, 0, write.body), call.channel, collector)
            if (response := await collector.response) is None:
                raise OutcomeUnknown("a write of the sequence has ended without a response")
            responses.append(_describe_response(response))
            byte_count += len(response.body)
            # Safety: not every rejection is stored under its key. If later writes were applied and the response lost,
            # a retry could apply the rejected write after them.
            is_applied = response.status in (200, 201, 204)
            is_over_limits = byte_count > RESPONSE_BYTES_MAX or self._now_ns() - call.started_ns > START_NS_MAX
            if not is_applied or is_over_limits or call.channel.has_client_closed():
                break
        return json_response({"responses": responses})


def _parse_body(body: bytes) -> list[_Write]:
    specs = parse_request_fields(body, ("writes",)).get("writes")
    if not isinstance(specs, list) or not all(isinstance(spec, dict) for spec in specs):
        raise invalid_field_error("writes", "an array of objects", specs)
    if len(specs) > WRITES_MAX:
        raise TooLarge("a sequence", limit=WRITES_MAX, unit="writes", came=len(specs))
    return [_parse_write(spec, f"writes/{position}") for position, spec in enumerate(specs)]


def _parse_write(spec: dict[str, Any], place: str) -> _Write:
    check_known_fields(spec, _WRITE_FIELDS)
    method, path, headers, body = spec.get("method"), spec.get("path"), spec.get("headers", {}), spec.get("body", "")
    if method not in _METHODS:
        raise invalid_field_error(f"{place}/method", f"one of {', '.join(_METHODS)}", method)
    if not isinstance(path, str) or _PATH_PATTERN.fullmatch(path) is None:
        raise invalid_field_error(f"{place}/path", "the path of a write of documents, or of a transaction", path)
    if not isinstance(headers, dict) or not all(
        isinstance(value, str) and _PRINTABLE_PATTERN.fullmatch(value) for value in headers.values()
    ):
        raise invalid_field_error(f"{place}/headers", "an object of strings in printable ASCII", headers)
    check_known_fields(headers, OWN_HEADERS)
    if not isinstance(body, str):
        raise invalid_field_error(f"{place}/body", "a string", body)
    content = body.encode()
    lines = [f"{name}: {value}\r\n" for name, value in {**headers, "Content-Length": len(content)}.items()]
    return _Write(method, path, "".join(lines).encode(), content)


def _describe_response(response: Response) -> dict[str, Any]:
    headers = dict([line.split(": ", 1) for line in response.fields.split("\r\n") if line])
    return {"status": response.status, "headers": headers, "body": response.body.decode()}
