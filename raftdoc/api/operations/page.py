"""The operations that serve the admin page, as data: a part of the table in `operations`."""

from __future__ import annotations

from typing import Final

from raftdoc.api.operations.operation import FILE, Access, Audience, Operation, ResponseSpec

PAGE: Final = "/ui/"
PAGE_MEDIA: Final = {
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
"""The media types of its files, by their endings."""
_PROTECTION: Final = ("Content-Security-Policy", "X-Content-Type-Options", "Referrer-Policy")

PAGE_OPERATIONS: Final[tuple[Operation, ...]] = (
    Operation(
        id="find_page",
        method="GET",
        path=PAGE.removesuffix("/"),
        summary="Lead to the admin page.",
        access=Access.LOCAL,
        needs=Audience.EVERYBODY,
        answers=(ResponseSpec(308, "The page is at `/ui/`.", headers=("Location",)),),
    ),
    Operation(
        id="get_page",
        method="GET",
        path=PAGE,
        summary="Show the admin page.",
        access=Access.LOCAL,
        needs=Audience.EVERYBODY,
        answers=(
            ResponseSpec(200, "The page, in HTML.", "Text", ("text/html",), ("ETag", *_PROTECTION)),
            ResponseSpec(304, "The page still has the entity tag of If-None-Match.", headers=("ETag",)),
        ),
    ),
    Operation(
        id="get_page_file",
        method="GET",
        path=PAGE + FILE,
        summary="Get a file of the admin page. Its name may have slashes.",
        access=Access.LOCAL,
        needs=Audience.EVERYBODY,
        answers=(
            ResponseSpec(200, "The file.", "Text", tuple(PAGE_MEDIA.values()), ("ETag", *_PROTECTION)),
            ResponseSpec(304, "The file still has the entity tag of If-None-Match.", headers=("ETag",)),
        ),
        errors=(404,),
    ),
)
