"""Serves the admin page and the JavaScript client, which ship with the package and are read on the first request.

The page contains no data. It requests everything that it shows with its user's privileges. Its Content-Security-Policy
prevents the browser from running other scripts and from contacting other hosts, whatever the data contains.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import cache
from hashlib import sha256
from pathlib import Path
from typing import Final, NamedTuple

import raftdoc
from raftdoc.api.operation import FILE_SEGMENT, GET, AccessKind, Audience, ResponseSpec
from raftdoc.api.protocol.exchange import Call, Response
from raftdoc.api.protocol.origin_checks import PUBLIC_CORS_HEADER
from raftdoc.api.protocol.preconditions import parse_tags
from raftdoc.api.protocol.request_fields import accepts_etag_coding
from raftdoc.api.routes.dependencies import RouteDependencies
from raftdoc.errors import NotFound

ASSETS_DIRECTORY: Final = Path(raftdoc.__file__).parent / "ui" / "static"
CLIENT_MODULE: Final = ASSETS_DIRECTORY.parent / "client" / "raftdoc.js"
"""Served next to the page's own files. Pages of any origin may import it."""
INDEX_FILE: Final = "index.html"
CONTENT_SECURITY_POLICY: Final = "; ".join(
    (
        "default-src 'none'",
        "script-src 'self'",
        "style-src 'self'",
        "img-src 'self' data: blob:",
        "font-src 'self'",
        "connect-src 'self'",
        "manifest-src 'self'",
        "base-uri 'none'",
        "form-action 'none'",
        "frame-ancestors 'none'",
    )
)
SECURITY_HEADERS: Final = (
    f"Content-Security-Policy: {CONTENT_SECURITY_POLICY}\r\nX-Content-Type-Options: nosniff\r\nReferrer-Policy: "
    "no-referrer\r\n"
)


ADMIN_PAGE_PATH: Final = "/ui/"
MEDIA_TYPES_BY_EXTENSION: Final = {
    ".html": "text/html",
    ".css": "text/css",
    ".ico": "image/x-icon",
    ".js": "text/javascript",
    ".json": "application/json",
    ".png": "image/png",
    ".svg": "image/svg+xml",
    ".txt": "text/plain",
    ".webmanifest": "application/manifest+json",
    ".woff2": "font/woff2",
}
"""The media types of the page's files, by file extension."""
_SECURITY_HEADER_NAMES: Final = ("Content-Security-Policy", "X-Content-Type-Options", "Referrer-Policy")


class StaticFile(NamedTuple):
    tag: bytes
    """The file's entity tag, without quotes."""
    cors_header: str
    response: Response


class AdminPageRoutes:
    def __init__(self, dependencies: RouteDependencies) -> None:
        self._files = cache(read_files)

    @GET(
        id="find_page",
        path=ADMIN_PAGE_PATH.removesuffix("/"),
        summary="Lead to the admin page.",
        access=AccessKind.LOCAL,
        needs=Audience.EVERYBODY,
        responses=(ResponseSpec(308, "The page is at `/ui/`.", headers=("Location",)),),
    )
    def redirect_to_page(self, call: Call) -> Response:
        return Response(308, f"Location: {ADMIN_PAGE_PATH}\r\n", b"")

    @GET(
        id="get_page",
        path=ADMIN_PAGE_PATH,
        summary="Show the admin page.",
        access=AccessKind.LOCAL,
        needs=Audience.EVERYBODY,
        responses=(
            ResponseSpec(200, "The page, in HTML.", "Text", ("text/html",), ("ETag", *_SECURITY_HEADER_NAMES)),
            ResponseSpec(304, "The page still has the entity tag of If-None-Match.", headers=("ETag",)),
        ),
    )
    @GET(
        id="get_page_file",
        path=ADMIN_PAGE_PATH + FILE_SEGMENT,
        summary="Get a file of the admin page, or the JavaScript client `raftdoc.js`. The name may have slashes.",
        access=AccessKind.LOCAL,
        needs=Audience.EVERYBODY,
        responses=(
            ResponseSpec(
                200, "The file.", "Text", tuple(MEDIA_TYPES_BY_EXTENSION.values()), ("ETag", *_SECURITY_HEADER_NAMES)
            ),
            ResponseSpec(304, "The file still has the entity tag of If-None-Match.", headers=("ETag",)),
        ),
        errors=(404,),
    )
    async def get(self, call: Call) -> Response:
        files = await asyncio.to_thread(self._files)
        name = call.parameters[0] if call.parameters else INDEX_FILE
        if name not in files:
            raise NotFound("path", call.path)
        file = files[name]
        known = call.fields.get(b"if-none-match")
        tags = () if known is None else parse_tags("If-None-Match", known) or ()
        for tag in tags:
            if tag.value.partition(b"-")[0] == file.tag and accepts_etag_coding(call.fields, tag.value):
                return Response(304, f'ETag: "{tag.value.decode()}"\r\n{file.cors_header}', b"")
        return file.response


def read_files() -> Mapping[str, StaticFile]:
    """Return all files, keyed by their paths under `ADMIN_PAGE_PATH`."""
    paths = [path for path in ASSETS_DIRECTORY.rglob("*") if path.is_file()]
    files = {path.relative_to(ASSETS_DIRECTORY).as_posix(): _read_file(path) for path in paths}
    return files | {CLIENT_MODULE.name: _read_file(CLIENT_MODULE, PUBLIC_CORS_HEADER)}


def _read_file(path: Path, cors_header: str = "") -> StaticFile:
    body = path.read_bytes()
    tag = sha256(body).hexdigest()[:16]
    fields = f'Content-Type: {_media_type(path)}\r\nETag: "{tag}"\r\n{SECURITY_HEADERS}{cors_header}'
    return StaticFile(tag.encode(), cors_header, Response(200, fields, body))


def _media_type(path: Path) -> str:
    media = MEDIA_TYPES_BY_EXTENSION[path.suffix]
    is_text = media.startswith("text/") or media == "application/json"
    return f"{media}; charset=utf-8" if is_text else media
