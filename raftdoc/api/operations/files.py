"""The operations on files, as data: a part of the table in `operations`."""

from __future__ import annotations

from typing import Final

from raftdoc.api.operations.operation import (
    ANY,
    DATABASE,
    FILE,
    READ,
    REPLAY,
    WRITE,
    Access,
    Body,
    Operation,
    ResponseSpec,
)
from raftdoc.database.files.layout import FILES

PATH: Final = DATABASE + "/files"
ONE: Final = f"{PATH}/{FILE}"

_TAG: Final = ("ETag", "Last-Modified")
_SHOWN: Final = (
    *_TAG,
    "Accept-Ranges",
    "Content-Disposition",
    "Content-Security-Policy",
    "Repr-Digest",
    "X-Content-Type-Options",
)

FILE_OPERATIONS: Final[tuple[Operation, ...]] = (
    Operation(
        id="list_files",
        method="GET",
        path=PATH,
        summary="List files by name.",
        access=Access.READ,
        needs=READ,
        collection=FILES,
        query=("prefix", "limit", "cursor"),
        answers=(ResponseSpec(200, "One page.", "Files"),),
        level=2,
    ),
    Operation(
        id="get_file",
        method="GET",
        path=ONE,
        summary="Get a file, or some of its bytes.",
        access=Access.READ,
        needs=READ,
        collection=FILES,
        preconditions=(b"if-match",),
        answers=(
            ResponseSpec(200, "The whole file.", "Bytes", (ANY,), _SHOWN),
            ResponseSpec(206, "The bytes that Range asks for.", "Bytes", (ANY,), (*_SHOWN, "Content-Range")),
            ResponseSpec(304, "The file still has the entity tag of If-None-Match.", headers=_TAG),
        ),
        level=2,
        errors=(409, 412, 416),
    ),
    Operation(
        id="put_file",
        method="PUT",
        path=ONE,
        summary="Store a file under a name, in the place of an earlier one.",
        access=Access.WRITE,
        needs=WRITE,
        collection=FILES,
        preconditions=(b"if-match", b"if-none-match"),
        body=Body.FILE,
        answers=(
            ResponseSpec(201, "It was created.", "File", headers=("Location", "ETag", *REPLAY)),
            ResponseSpec(200, "It was replaced.", "File", headers=("ETag", *REPLAY)),
        ),
        level=2,
        errors=(409, 412),
    ),
    Operation(
        id="delete_file",
        method="DELETE",
        path=ONE,
        summary="Delete a file.",
        access=Access.WRITE,
        needs=WRITE,
        collection=FILES,
        preconditions=(b"if-match",),
        answers=(ResponseSpec(204, "It was deleted.", headers=REPLAY),),
        level=2,
        errors=(409, 412),
    ),
)
