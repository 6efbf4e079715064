"""The GridFS layout: how a file is stored in documents.

    fs.files    {_id, length, chunkSize, uploadDate, filename, metadata: {contentType, sha256, folder}}  each version
    fs.chunks   {_id, files_id, n, data}                                                                 the contents

For files that raftdoc writes, the chunk ids are derived from the file id and `n`, so chunks can be read without a
query. Drivers generate arbitrary chunk ids, so their chunks are looked up by `files_id` and `n`. Their files may also
lack a name, a media type and a checksum.

A third collection is specific to raftdoc:

    fs.upkeep   {_id: sentinel, last}                      see `versions`
                {_id, files_id, delete_after, chunk}       chunks to delete, see `garbage_collector`
"""

from __future__ import annotations

import binascii
import re
from mimetypes import MimeTypes
from typing import Any, Final, NamedTuple, TypeGuard

import orjson
from xxhash import xxh3_64_hexdigest, xxh3_128_hexdigest

from raftdoc.access.buckets import folder_of
from raftdoc.document import DocumentId, encode_json, id_key
from raftdoc.document.names import FILE_COLLECTIONS
from raftdoc.document.tagged import binary_of, date_ms_of
from raftdoc.document.value import id_from_stored_value
from raftdoc.errors import InvalidDocument, InvalidName, format_for_message
from raftdoc.limits import FILE_NAME_BYTES_MAX, INTEGER_MAX, KIB
from raftdoc.primitives.type_tags import BINARY_TAG, DATE_TAG, OBJECT_ID_TAG
from raftdoc.query.expressions.calendar import tagged_date
from raftdoc.query.values.numbers import as_exact_integer

FILES, CHUNKS, UPKEEP = FILE_COLLECTIONS
CHUNK_BYTES: Final = 255 * KIB
"""The drivers' default. Together with its other fields, a chunk stays below 256 KiB in MongoDB."""
DEFAULT_MEDIA_TYPE: Final = "application/octet-stream"
"""The media type of a file whose type is unknown."""

GRIDFS_INDEXES: Final = {FILES: {"filename": 1, "uploadDate": 1}, CHUNKS: {"files_id": 1, "n": 1}}
"""The indexes that drivers create. The index on the chunks is unique unless the chunks are sharded."""

MEDIA_TYPE_CHARS_MAX: Final = 255

_MIME_TYPES: Final = MimeTypes(filenames=())
"""Python's built-in table only, so that the result does not depend on the machine's mime.types files."""
for _ending, _type in (
    (".avif", "image/avif"),
    (".js", "text/javascript"),
    (".md", "text/markdown"),
    (".webp", "image/webp"),
    (".woff2", "font/woff2"),
):
    # Older versions of Python do not know these types.
    _MIME_TYPES.add_type(_type, _ending)
_CHUNK_DATA_PREFIX: Final = b',"data":{"$binary":{"base64":"'
_CHUNK_DATA_SUFFIX: Final = b'","subType":"00"}}}'
_OBJECT_ID_TIME_DIGITS: Final = 8
_SHA256_PATTERN: Final = re.compile("[0-9a-fA-F]{64}")


class StoredFile(NamedTuple):
    """One version of a file."""

    id: DocumentId
    name: str
    length: int
    chunk_bytes: int
    uploaded_ms: int
    media_type: str
    sha256: str
    """The checksum in hexadecimal, or empty if a driver wrote the file without one."""

    @property
    def etag(self) -> str:
        """The entity tag, without quotes. It differs between versions even if a driver gives them the same id."""
        # Include the media type, because a driver can change it in place, and after a 304 a browser would keep the old
        # one.
        described = f"{self.uploaded_ms} {self.length} {self.media_type}\n"
        return xxh3_128_hexdigest(described.encode() + id_key(self.id))

    @property
    def has_derived_chunk_ids(self) -> bool:
        """Whether raftdoc wrote the file, so that its chunk ids are those of `chunk_id`."""
        return bool(self.sha256) and is_object_id(self.id)

    @property
    def chunk_count(self) -> int:
        return -(-self.length // self.chunk_bytes)

    def chunk_length(self, n: int) -> int:
        return min(self.chunk_bytes, self.length - n * self.chunk_bytes)

    def to_document(self) -> bytes:
        """Return the document of `fs.files`, in normal form."""
        folder = folder_of(self.name)
        return encode_json(
            {
                "_id": self.id,
                "length": self.length,
                "chunkSize": self.chunk_bytes,
                "uploadDate": tagged_date(self.uploaded_ms, ""),
                "filename": self.name,
                "metadata": {"contentType": self.media_type, "sha256": self.sha256}
                | ({} if folder is None else {"folder": folder}),
            }
        )


def parse_file_document(document: dict[str, Any]) -> StoredFile:
    """Return the file that a document of `fs.files` describes.

    Raises:
        InvalidDocument: the document does not describe a file.
    """
    length, chunk_bytes = (_read_integer_field(document, name) for name in ("length", "chunkSize"))
    name, uploaded = document.get("filename"), document.get("uploadDate", {})
    has_date = isinstance(uploaded, dict) and DATE_TAG in uploaded
    if not isinstance(name, str) or chunk_bytes < 1 or not 0 <= length <= INTEGER_MAX or not has_date:
        raise InvalidDocument(f"document {format_for_message(document.get('_id'))} of {FILES} does not describe a file")
    metadata = document.get("metadata")
    known = metadata if isinstance(metadata, dict) else {}
    # Older drivers store the media type at the top level, not in `metadata`.
    media_type = known.get("contentType", document.get("contentType"))
    return StoredFile(
        id_from_stored_value(document["_id"]),
        name,
        length,
        chunk_bytes,
        date_ms_of(uploaded),
        media_type if is_media_type(media_type) else guess_media_type(name),
        _normalize_sha256(known.get("sha256")),
    )


def _normalize_sha256(value: object) -> str:
    """Return the checksum in lowercase hexadecimal, or "" if a driver stored something else there."""
    return value.lower() if isinstance(value, str) and _SHA256_PATTERN.fullmatch(value) else ""


def _read_integer_field(document: dict[str, Any], name: str) -> int:
    """Return a field's value as an integer, whatever its numeric type, or -1 if it is not a whole number."""
    number = as_exact_integer(document.get(name))
    return -1 if number is None else number


def guess_media_type(name: str) -> str:
    """Return the media type for the extension of a file name."""
    # Safety: prefix "./" because Python parses the name as a URL. For a `data:` URL it would return arbitrary text,
    # which would end up in a header.
    guess, coding = _MIME_TYPES.guess_type(f"./{name}", strict=False)
    return guess if guess is not None and coding is None else DEFAULT_MEDIA_TYPE


def is_media_type(value: object) -> TypeGuard[str]:
    """Return whether a value is a string that can be sent as a Content-Type header."""
    return (
        isinstance(value, str)
        and value.isascii()
        and value.isprintable()
        and len(value) <= MEDIA_TYPE_CHARS_MAX
        and "/" in value[1:-1]
    )


def check_name(name: str) -> str:
    """Validate the name of a new file, and return it.

    Raises:
        InvalidName: a client could not request the name, or would save the file outside the intended directory.
    """
    if len(name.encode()) > FILE_NAME_BYTES_MAX:
        raise InvalidName(f"the name of a file can have {FILE_NAME_BYTES_MAX} bytes, not {len(name.encode())}")
    if "\0" in name:
        raise InvalidName(f"the name of a file cannot have the character U+0000, as {format_for_message(name)} has")
    if any(segment in ("", ".", "..") for segment in name.split("/")):
        raise InvalidName(
            f"the name of a file cannot have a part that is empty, `.` or `..`, as {format_for_message(name)} has"
        )
    return name


# Chunks -------------------------------------------------------------------------------------------


def is_object_id(id: DocumentId) -> TypeGuard[dict[str, Any]]:
    """Return whether an id is an ObjectId, as raftdoc generates for files. Applications may use any other type."""
    return isinstance(id, dict) and OBJECT_ID_TAG in id


def chunk_id(file: DocumentId, n: int) -> DocumentId:
    """Derive a chunk's id from its file's ObjectId.

    The ids share a prefix, so a file's chunks are stored close together.
    """
    assert is_object_id(file), file
    text = str(file[OBJECT_ID_TAG])
    return {OBJECT_ID_TAG: text[:_OBJECT_ID_TIME_DIGITS] + xxh3_64_hexdigest(f"{text}/{n}".encode())}


def encode_chunk_document(file: DocumentId, n: int, data: bytes) -> bytes:
    """Return a document of `fs.chunks`, in normal form."""
    return b"%b%b%b%b" % (
        _encode_chunk_header(file, n),
        _CHUNK_DATA_PREFIX,
        binascii.b2a_base64(data, newline=False),
        _CHUNK_DATA_SUFFIX,
    )


def _encode_chunk_header(file: DocumentId, n: int) -> bytes:
    return b'{"_id":%b,"files_id":%b,"n":%d' % (encode_json(chunk_id(file, n)), encode_json(file), n)


def read_chunk(file: StoredFile, n: int, document: bytes | None) -> bytes:
    """Like `extract_chunk_data`, but raise InvalidDocument if the chunk is missing or has the wrong length."""
    data = None if document is None else extract_chunk_data(file.id, n, document)
    if data is None or len(data) != file.chunk_length(n):
        raise InvalidDocument(f"chunk {n} of the file {format_for_message(file.name)} is missing or damaged")
    return data


def extract_chunk_data(file: DocumentId, n: int, document: bytes) -> bytes | None:
    """Return the data in an `fs.chunks` document, or None if the document is not chunk `n` of this file."""
    if is_object_id(file):
        head = _encode_chunk_header(file, n) + _CHUNK_DATA_PREFIX
        # Fast path without JSON parsing. An earlier quote than expected means that a driver has added a field.
        if document.startswith(head) and document[document.find(b'"', len(head)) :] == _CHUNK_DATA_SUFFIX:
            return binascii.a2b_base64(document[len(head) : -len(_CHUNK_DATA_SUFFIX)])
    members = orjson.loads(document)
    if _read_integer_field(members, "n") != n or id_key(members.get("files_id")) != id_key(file):
        return None
    data = members.get("data")
    return binary_of(data)[1] if isinstance(data, dict) and BINARY_TAG in data else None
