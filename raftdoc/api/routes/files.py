"""File uploads and downloads. Both are streamed, and a download can be partial.

A stored file must never run as a page on this node's origin, where it would have the privileges of the user who views
it. So the response headers tell browsers not to sniff the media type, to display only types that cannot contain
scripts, and to sandbox everything else.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from hashlib import sha256
from typing import Any, Final, Protocol
from urllib.parse import quote

from raftdoc.access.grants import Verb
from raftdoc.api.operation import (
    ANY_MEDIA,
    DATABASE_PATH,
    DELETE,
    FILE_SEGMENT,
    GET,
    POST,
    PUT,
    READ,
    TAG_HEADERS,
    WRITE,
    AccessKind,
    BodyKind,
    ResponseSpec,
)
from raftdoc.api.protocol.bodies import get_required, parse_body_fields, read_body_chunks
from raftdoc.api.protocol.exchange import Call, Reply, Response, StreamedResponse
from raftdoc.api.protocol.file_headers import (
    Digests,
    format_digest_header,
    is_if_range_satisfied,
    parse_digests,
    parse_range,
    reject_trailing_digests,
)
from raftdoc.api.protocol.idempotency import begin_fingerprint, set_idempotency
from raftdoc.api.protocol.names import validate_database_name
from raftdoc.api.protocol.preconditions import parse_tags
from raftdoc.api.protocol.request_fields import idempotency_key, is_key_fresh
from raftdoc.api.protocol.responses import OWN_CACHE_CONTROL, format_replay_headers, http_date, json_response
from raftdoc.api.protocol.signed_urls import (
    SIGNATURE_PARAMETER,
    FileAction,
    UrlTerms,
    choose_expiry,
    identify_signer,
    sign_url,
)
from raftdoc.api.routes.dependencies import Resource
from raftdoc.api.routes.openapi_schemas import (
    COUNT_SCHEMA,
    STRING_SCHEMA,
    TIME_MS,
    Parameter,
    Schema,
    array_of,
    object_of,
    ref,
)
from raftdoc.api.routes.query_parameters import read_number
from raftdoc.database.files.layout import FILES, StoredFile, check_name, guess_media_type, is_media_type
from raftdoc.database.files.rights import check_rights
from raftdoc.database.files.upload import IdempotencyFactory
from raftdoc.database.files.versions import FilePrecondition
from raftdoc.errors import (
    DeadlineExceeded,
    InvalidRequest,
    NotFound,
    PreconditionFailed,
    UnsupportedMediaType,
    WrongChecksum,
    format_for_message,
    invalid_field_error,
)
from raftdoc.http.fields import HeaderFields
from raftdoc.limits import (
    FILE_BYTES_MAX,
    LIST_LIMIT_DEFAULT,
    LIST_LIMIT_MAX,
    SIGNED_URL_MS_DEFAULT,
    SIGNED_URL_MS_MAX,
    SIGNED_URLS_MAX,
)
from raftdoc.primitives.durations import UNITS_MS, format_duration, parse_duration
from raftdoc.routing.cancellation import Cancellation
from raftdoc.statemachine.outcome import Idempotency

FILE_HEADERS: Final = frozenset({b"range", b"if-range", b"content-digest", b"repr-digest"})
"""The headers that apply only to files. Other routes ignore them."""
INLINE_MEDIA_TYPES: Final = ("image/", "audio/", "video/", "text/plain", "application/pdf")
"""The types that a browser may display instead of saving. SVG is excluded, because it can have scripts."""
SVG_MEDIA_TYPE: Final = "image/svg"
UNSPECIFIED_MEDIA_TYPES: Final = frozenset({b"", b"application/x-www-form-urlencoded"})
"""The Content-Type values that carry no information. `curl --data-binary` sends the second for every file."""
MULTIPART_FORM: Final = b"multipart/form-data"
CURSOR_PREFIX: Final = b"/"
"""The prefix of the name in a cursor. A cursor cannot be empty, but a file name set by a driver can."""


FILES_PATH: Final = DATABASE_PATH + "/files"
FILE_PATH: Final = f"{FILES_PATH}/{FILE_SEGMENT}"
_DOWNLOAD_HEADERS: Final = (
    *TAG_HEADERS,
    "Accept-Ranges",
    "Content-Disposition",
    "Content-Security-Policy",
    "Repr-Digest",
    "X-Content-Type-Options",
)
_FILE_FIELD_SCHEMAS: Final[dict[str, Any]] = {
    "name": STRING_SCHEMA | {"description": "What the path says after `/files/`, decoded."},
    "bytes": COUNT_SCHEMA | {"description": "The length of the file."},
    "content_type": STRING_SCHEMA,
    "etag": STRING_SCHEMA | {"description": "The entity tag of this version, with its quotes."},
    "sha256": {"type": ["string", "null"], "description": "In hexadecimal digits; null: a MongoDB driver wrote it."},
    "uploaded_ms": COUNT_SCHEMA | {"description": "Milliseconds since 1970, UTC."},
}
_SIGNING_FIELD_SCHEMAS: Final[dict[str, Any]] = {
    "name": STRING_SCHEMA | {"description": "The name of the file, which need not exist yet."},
    "names": array_of(STRING_SCHEMA) | {"description": "Instead of `name`: several files, with the same terms."},
    "method": {"enum": ["GET", "PUT"], "default": "GET", "description": "GET downloads the file, and PUT uploads it."},
    "expires_in": STRING_SCHEMA | {"description": "How long the URL is valid: `30s`, `15m` (the default), up to `7d`."},
    "bytes_max": COUNT_SCHEMA | {"description": "With PUT: the size limit of the file."},
    "content_type": STRING_SCHEMA | {"description": "With PUT: the media type that the file must have."},
}

PARAMETERS: Final[dict[str, Parameter]] = {
    "prefix": ("How the names of the files begin.", STRING_SCHEMA),
    SIGNATURE_PARAMETER: ("The signature of a signed URL. It replaces the request's credentials.", STRING_SCHEMA),
}

SCHEMAS: Final[dict[str, Schema]] = {
    "File": object_of(_FILE_FIELD_SCHEMAS),
    "Files": object_of(
        {
            "files": array_of(ref("File")),
            "cursor": {"type": ["string", "null"], "description": "Continues the list; null: it is complete."},
        }
    ),
    "SignUrl": object_of(_SIGNING_FIELD_SCHEMAS, optional=_SIGNING_FIELD_SCHEMAS),
    "SignedUrl": object_of(
        {
            "path": STRING_SCHEMA | {"description": "The path and query. Append it to the URL of any node."},
            "paths": array_of(STRING_SCHEMA) | {"description": "With `names`: the `path` of each."},
            "expires_ms": TIME_MS | {"description": "When the URL expires."},
        },
        optional=("path", "paths"),
    ),
}


class Checksum(Protocol):
    """A hash object of `hashlib`."""

    def update(self, data: bytes, /) -> None: ...

    def digest(self) -> bytes: ...


class FileRoutes(Resource):
    @GET(
        path=FILES_PATH,
        summary="List files by name.",
        needs=READ,
        collection=FILES,
        query=("prefix", "limit", "cursor"),
        responses=(ResponseSpec(200, "One page.", "Files"),),
    )
    async def list_files(self, call: Call) -> Reply:
        database = validate_database_name(call.parameters[0])
        prefix = call.query.get("prefix", "")
        limit = read_number("limit", call.query.get("limit", str(LIST_LIMIT_DEFAULT)), 1, LIST_LIMIT_MAX)
        scope, cursor = (database, "files", prefix), call.query.get("cursor")
        after = (
            None
            if cursor is None
            else self._database.cursor_key().decode_cursor(scope, cursor).removeprefix(CURSOR_PREFIX).decode()
        )
        found = await self._database.files.list(call.request, database, prefix=prefix, limit=limit, after=after)
        onward = None
        if found.after is not None:
            onward = self._database.cursor_key().encode_cursor(scope, CURSOR_PREFIX + found.after.encode())
        return json_response({"files": [_describe_file(file) for file in found.files], "cursor": onward})

    @GET(
        path=FILE_PATH,
        summary="Get a file, or some of its bytes.",
        needs=READ,
        collection=FILES,
        query=(SIGNATURE_PARAMETER,),
        preconditions=(b"if-match",),
        responses=(
            ResponseSpec(200, "The whole file.", "Bytes", (ANY_MEDIA,), _DOWNLOAD_HEADERS),
            ResponseSpec(
                206, "The bytes that Range asks for.", "Bytes", (ANY_MEDIA,), (*_DOWNLOAD_HEADERS, "Content-Range")
            ),
            ResponseSpec(304, "The file still has the entity tag of If-None-Match.", headers=TAG_HEADERS),
        ),
        errors=(412, 416),
    )
    async def get_file(self, call: Call) -> Reply:
        database, name = validate_database_name(call.parameters[0]), call.parameters[1]
        file = await self._database.files.get(call.request, database, name)
        tag = _format_etag(file)
        fields = f"ETag: {tag}\r\n{_format_last_modified(file)}"
        if (terms := call.url_terms) is not None and terms.expected == tag:
            left_s = max(0, terms.expires_ms - self._database.wall_ms()) // 1000
            fields = f"{OWN_CACHE_CONTROL} private, max-age={left_s}\r\n{fields}"
        condition = build_precondition_check(call.fields, is_write=False)
        if condition is not None:
            condition(file)
        if _is_not_modified(call.fields, file):
            return Response(304, fields, b"")
        own = _read_file_headers(call)
        has_range = call.message.method == "GET" and is_if_range_satisfied(own.get(b"if-range"), tag)
        wanted = parse_range(own.get(b"range"), file.length) if has_range else None
        if wanted is None:
            status, start, stop = 200, 0, file.length
        else:
            status, (start, stop) = 206, wanted
            fields += f"Content-Range: bytes {start}-{stop - 1}/{file.length}\r\n"
        pieces = self._database.files.read(call.request, database, file, start, stop)
        if call.message.method == "GET":
            # Read the first chunk now, so that a missing chunk still results in an error status.
            pieces = _prepend_chunk(await anext(pieces, b""), pieces)
        return StreamedResponse(status, fields + _format_display_headers(file), pieces, stop - start)

    @PUT(
        path=FILE_PATH,
        summary="Store a file under a name, replacing an earlier one.",
        needs=WRITE,
        collection=FILES,
        query=(SIGNATURE_PARAMETER,),
        preconditions=(b"if-match", b"if-none-match"),
        body=BodyKind.FILE,
        responses=(
            ResponseSpec(201, "It was created.", "File", headers=("Location", "ETag")),
            ResponseSpec(200, "It was replaced.", "File", headers=("ETag",)),
        ),
        errors=(412,),
    )
    async def put_file(self, call: Call) -> Reply:
        database, name = validate_database_name(call.parameters[0]), call.parameters[1]
        call.request = call.request._replace(cancellation=Cancellation())
        reject_trailing_digests(call.message.header.fields)
        wanted = parse_digests(_read_file_headers(call))
        packed = sha256() if wanted and b"content-encoding" in call.fields else None
        terms = call.url_terms
        bytes_max, signed_type = (FILE_BYTES_MAX, "") if terms is None else (terms.bytes_max, terms.expected)
        written = await self._database.files.write(
            call.request,
            database,
            name,
            self._read_upload_chunks(call, bytes_max, packed),
            media_type=_media_type(call.fields, name, signed_type),
            condition=build_precondition_check(call.fields, is_write=True),
            check=partial(_verify_digests, wanted, packed),
            identify=self._idempotency_factory(call),
            check_awaited=partial(self._check_not_abandoned, call, call.request.deadline_ns),
            owner=call,
        )
        assert written.file is not None, name
        fields = f"ETag: {_format_etag(written.file)}\r\n{format_replay_headers(call, written)}"
        if written.is_new:
            fields += f"Location: {call.path}\r\n"
        return json_response(_describe_file(written.file), 201 if written.is_new else 200, fields)

    @DELETE(
        path=FILE_PATH,
        summary="Delete a file.",
        needs=WRITE,
        collection=FILES,
        preconditions=(b"if-match",),
        responses=(ResponseSpec(204, "It was deleted."),),
        errors=(412,),
    )
    async def delete_file(self, call: Call) -> Reply:
        database, name = validate_database_name(call.parameters[0]), call.parameters[1]
        condition = build_precondition_check(call.fields, is_write=True)
        key = call.request.idempotency
        written = await self._database.files.delete(call.request, database, name, condition=condition, key=key)
        return Response(204, format_replay_headers(call, written), b"")

    @POST(
        path=DATABASE_PATH + "/signed-urls",
        summary="Get a URL that downloads or uploads one file without credentials, for a limited time.",
        access=AccessKind.READ,
        needs=READ,
        collection=FILES,
        body=BodyKind.OPTIONS,
        request="SignUrl",
        responses=(ResponseSpec(200, "The URL.", "SignedUrl"),),
    )
    async def sign_url(self, call: Call) -> Reply:
        body = parse_body_fields(call)
        database, (method, names) = validate_database_name(call.parameters[0]), _parse_files_to_sign(body)
        expires_in = body.get("expires_in", format_duration(SIGNED_URL_MS_DEFAULT))
        valid_ms = parse_duration(expires_in, "/expires_in", least_ms=UNITS_MS["s"], most_ms=SIGNED_URL_MS_MAX)
        bytes_max, content_type = _parse_upload_bounds(method, body)
        # The rights and the database are checked at each use. These checks only prevent a useless URL.
        check_rights(call.request, Verb.WRITE if method == "PUT" else Verb.READ, database)
        await self._database.list_collections(call.request, database, FILES)
        stable_ms = 0 if method == "PUT" else valid_ms // 10 if "expires_in" in body else valid_ms
        now_ms, caller = self._database.wall_ms(), call.request.caller
        expires_ms = choose_expiry(now_ms, valid_ms, stable_ms, SIGNED_URL_MS_MAX)
        signer, access_number = (None, 0) if caller is None else (identify_signer(caller), caller.number)
        if (
            caller is not None
            and signer is not None
            and signer.expires_ms is not None
            and signer.expires_ms < expires_ms
        ):
            expires_ms = max(signer.expires_ms, choose_expiry(now_ms, valid_ms, stable_ms, caller.signed_url_ms_max))
            signer = signer._replace(expires_ms=expires_ms)
        paths = []
        for name in names:
            expected = content_type if method == "PUT" else await self._find_etag(call, database, name)
            terms = UrlTerms(signer, access_number, expires_ms, bytes_max, expected)
            paths.append(sign_url(self._database.cursor_key(), FileAction(method, database, name), terms))
        return json_response(({"paths": paths} if "names" in body else {"path": paths[0]}) | {"expires_ms": expires_ms})

    async def _find_etag(self, call: Call, database: str, name: str) -> str:
        with suppress(NotFound):
            return _format_etag(await self._database.files.get(call.request, database, name))
        return ""

    async def _read_upload_chunks(self, call: Call, bytes_max: int, packed: Checksum | None) -> AsyncIterator[bytes]:
        """Yield the body of an upload. The timeout applies to each piece, because a large file may take any time.

        If `packed` is given, it is updated with a compressed body as it was sent.
        """
        now_ns = self._database.now_ns
        patience_ns = call.request.deadline_ns - call.started_ns
        pieces = read_body_chunks(call, bytes_max, now_ns, note_packed=None if packed is None else packed.update)
        while True:
            call.request = call.request._replace(deadline_ns=now_ns() + patience_ns)
            piece = await anext(pieces, None)
            call.request = call.request._replace(deadline_ns=now_ns() + patience_ns)
            call.request.check_not_cancelled()
            if piece is None:
                return
            yield piece

    def _check_not_abandoned(self, call: Call, first_deadline_ns: int) -> None:
        """Raise DeadlineExceeded if the client may have abandoned an upload.

        Safety: pieces that are still in buffers keep extending the deadline, and a late upload would overwrite the
        client's next one.
        """
        if self._database.now_ns() >= first_deadline_ns and call.channel.has_client_closed():
            raise DeadlineExceeded("the upload took longer than its timeout, and the client has closed the connection")

    def _idempotency_factory(self, call: Call) -> IdempotencyFactory | None:
        key = idempotency_key(call.fields)
        if key is None:
            return None
        # `is_key_fresh` raises if the Idempotency-Scope header is invalid. Call it now, before the body is read.
        is_key_fresh(call.fields)

        def build_idempotency(sha256: bytes) -> Idempotency:
            fingerprint = begin_fingerprint(call)
            fingerprint.update(sha256)
            return set_idempotency(call, key, fingerprint, self._settings.idempotency_retention_ms)

        return build_idempotency


async def _prepend_chunk(first: bytes, rest: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    yield first
    async for piece in rest:
        yield piece


def _parse_files_to_sign(body: dict[str, object]) -> tuple[str, list[str]]:
    """Return the method and the names."""
    names: Any = body["names"] if "names" in body else [get_required(body, "name")]
    if "names" in body and ("name" in body or not isinstance(names, list) or len(names) > SIGNED_URLS_MAX):
        raise invalid_field_error("names", f"a list of up to {SIGNED_URLS_MAX} names, without name", names)
    for name in names:
        if not isinstance(name, str):
            raise invalid_field_error("names" if "names" in body else "name", "a string", name)
    if (method := body.get("method", "GET")) not in ("GET", "PUT"):
        raise invalid_field_error("method", "GET or PUT", method)
    return str(method), [*map(check_name, names)]


def _parse_upload_bounds(method: str, body: dict[str, object]) -> tuple[int, str]:
    """Return the size limit and the media type of a signed upload. An empty type allows any."""
    if method != "PUT" and ("bytes_max" in body or "content_type" in body):
        raise InvalidRequest("bytes_max and content_type apply only to an upload: set method to PUT")
    bytes_max = body.get("bytes_max", FILE_BYTES_MAX)
    if type(bytes_max) is not int or not 0 <= bytes_max <= FILE_BYTES_MAX:
        raise invalid_field_error("bytes_max", f"an integer from 0 to {FILE_BYTES_MAX}", bytes_max)
    if "content_type" not in body:
        return bytes_max, ""
    content_type = body["content_type"]
    if not is_media_type(content_type) or "*" in content_type:
        raise invalid_field_error("content_type", "one media type, such as image/png", content_type)
    return bytes_max, content_type


def _read_file_headers(call: Call) -> HeaderFields:
    """Return the file-specific headers, which are not parsed for every request.

    Raises:
        InvalidRequest: a header is repeated.
    """
    header = call.message.header
    for name in header.repeated & FILE_HEADERS:
        raise InvalidRequest(f"the header {name.decode().title()} can be sent only once")
    return {name: header.fields[name] for name in FILE_HEADERS & header.fields.keys()}


def build_precondition_check(fields: HeaderFields, *, is_write: bool) -> FilePrecondition | None:
    """Return a function that checks a request's preconditions against the existing file, or None.

    Raises:
        InvalidRequest: If-None-Match of a write is not *, or a tag is not valid.
    """
    wanted, unwanted = fields.get(b"if-match"), fields.get(b"if-none-match") if is_write else None
    if unwanted not in (None, b"*"):
        raise InvalidRequest("If-None-Match of a write must be *")
    if wanted is None:
        return None if unwanted is None else _check_not_exists
    tags = parse_tags("If-Match", wanted)
    if unwanted is not None:
        raise InvalidRequest("If-Match cannot be combined with If-None-Match: *")

    def check_exists_and_matches(file: StoredFile | None) -> None:
        if file is None:
            raise PreconditionFailed("there is no such file")
        if tags is not None and all(tag.is_weak or tag.value != file.etag.encode() for tag in tags):
            raise PreconditionFailed(f"the entity tag is {_format_etag(file)}")

    return check_exists_and_matches


def _check_not_exists(file: StoredFile | None) -> None:
    if file is not None:
        raise PreconditionFailed(f"the file exists, with the entity tag {_format_etag(file)}")


def _is_not_modified(fields: HeaderFields, file: StoredFile) -> bool:
    """Return whether If-None-Match shows that the client already has this version."""
    known = fields.get(b"if-none-match")
    tags = None if known is None else parse_tags("If-None-Match", known)
    return known is not None and (tags is None or any(tag.value == file.etag.encode() for tag in tags))


def _verify_digests(wanted: Digests | None, packed: Checksum | None, sha256: bytes) -> None:
    """Verify the received bytes against the client's digests. `sha256` is the digest of the file.

    Content-Digest covers the body as sent, which may be compressed. Repr-Digest may cover either that body or the file
    itself, because a download returns the file's digest in that header.

    Raises:
        WrongChecksum: a digest does not match.
    """
    if wanted is None:
        return
    sent = sha256 if packed is None else packed.digest()
    if wanted.content not in (None, sent) or wanted.representation not in (None, sent, sha256):
        raise WrongChecksum(f"the SHA-256 of what arrived is {sent.hex()}, not the one in the header")


def _media_type(fields: HeaderFields, name: str, signed_type: str) -> str:
    """Return the type that a file is stored with. `signed_type` is the one that a signed URL requires, or empty.

    Raises:
        InvalidRequest: Content-Type is not a media type.
        UnsupportedMediaType: the body is a multipart form, whose boundaries would be stored with the file, or does
            not have the signed type.
    """
    sent = fields.get(b"content-type", b"")
    if sent.lower().startswith(MULTIPART_FORM):
        raise UnsupportedMediaType("the body must be the file itself, not a form that has it: use curl -T, not -F")
    if sent in UNSPECIFIED_MEDIA_TYPES:
        return signed_type or guess_media_type(name)
    text = sent.decode("latin-1")
    if not is_media_type(text):
        raise InvalidRequest(f"Content-Type must be a media type, not {format_for_message(text)}")
    if signed_type and _strip_media_parameters(text) != _strip_media_parameters(signed_type):
        raise UnsupportedMediaType(f"the URL is signed for {signed_type}, not for {format_for_message(text)}")
    return signed_type or text


def _strip_media_parameters(media_type: str) -> str:
    return media_type.partition(";")[0].strip().lower()


def _format_etag(file: StoredFile) -> str:
    return f'"{file.etag}"'


def _format_last_modified(file: StoredFile) -> str:
    """Return the `Last-Modified` header line, or "" if a driver has stored a year that is out of range."""
    try:
        return f"Last-Modified: {http_date(file.uploaded_ms // 1000)}\r\n"
    except ValueError:
        return ""


def _format_display_headers(file: StoredFile) -> str:
    """Return the header lines that tell a browser whether to display or save a file."""
    kind = file.media_type.lower()
    # Safety: given several types, a browser uses the last one. It may also run scripts in any XML.
    may_be_page = kind.startswith(SVG_MEDIA_TYPE) or kind.count("/") > 1 or "+xml" in kind
    is_shown = kind.startswith(INLINE_MEDIA_TYPES) and not may_be_page
    last = quote(file.name.rpartition("/")[2], safe="")
    fields = f"Content-Type: {file.media_type}\r\nAccept-Ranges: bytes\r\nX-Content-Type-Options: nosniff\r\n"
    fields += f"Content-Disposition: {'inline' if is_shown else 'attachment'}; filename*=UTF-8''{last}\r\n"
    if not is_shown:
        fields += "Content-Security-Policy: default-src 'none'; sandbox\r\n"
    return fields + (f"Repr-Digest: {format_digest_header(file.sha256)}\r\n" if file.sha256 else "")


def _describe_file(file: StoredFile) -> dict[str, Any]:
    return {
        "name": file.name,
        "bytes": file.length,
        "content_type": file.media_type,
        "etag": _format_etag(file),
        "sha256": file.sha256 or None,
        "uploaded_ms": file.uploaded_ms,
    }
