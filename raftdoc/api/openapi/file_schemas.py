"""The schemas of files: a part of `schemas`."""

from __future__ import annotations

from typing import Any, Final

from raftdoc.api.openapi.shapes import COUNT, TEXT, Schema, array_of, object_of, ref

_MEMBERS: Final[dict[str, Any]] = {
    "name": TEXT | {"description": "What the path says after `/files/`, decoded."},
    "bytes": COUNT | {"description": "The length of the file."},
    "content_type": TEXT,
    "etag": TEXT | {"description": "The entity tag of this version, with its quotes."},
    "sha256": {"type": ["string", "null"], "description": "In hexadecimal digits; null: a MongoDB driver wrote it."},
    "uploaded_ms": COUNT | {"description": "Milliseconds since 1970, UTC."},
}

FILE_SCHEMAS: Final[dict[str, Schema]] = {
    "Bytes": {"type": "string", "format": "binary", "description": "Any bytes."},
    "File": object_of(_MEMBERS),
    "Files": object_of(
        {
            "files": array_of(ref("File")),
            "cursor": {"type": ["string", "null"], "description": "Continues the list; null: it is complete."},
        }
    ),
}
