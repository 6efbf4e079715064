"""Decodes only the beginning and the end of each document, if those parts have the fields that the caller needs.

The documents of a collection usually have their fields in the same order, so the first document determines where to cut
all of them. That guess is then verified for each document. In canonical JSON, `,"name":` always begins a field, at some
depth. Adding one brace to the text on either side gives a valid object only if it is a top-level field.
"""

from __future__ import annotations

import re
from collections.abc import Set
from itertools import pairwise, repeat
from operator import contains, ior
from typing import Any, Final

import orjson

from raftdoc.document.bulky_fields import WIDE_DOCUMENT_BYTES, decode_around_bulky_fields
from raftdoc.document.json_writer import encode_json
from raftdoc.document.member_search import decode_named_fields
from raftdoc.document.pieces import CHUNK_BYTES, SINGLE_DECODE_BYTES_MAX

PARTIAL_DECODE_FRACTION_MAX: Final = 0.6
"""The largest fraction of a document to decode partially. If the needed part is larger, cutting saves no time."""
MERGE_COST_BYTES: Final = 200
"""Decoding both ends of a document and merging them takes as long as decoding this many more bytes."""
DECODED_TOGETHER_MIN: Final = 6
"""Fewer documents are decoded sooner one by one, because `decode_fields` first has to find where it can cut them."""
SAMPLE_DOCUMENTS: Final = 4
"""How many documents are checked to decide whether searching all of them for the names is likely to save time."""
_OBJECT_ID_START: Final = b'{"_id":{"$oid":"'
_OBJECT_ID_FIELD_BYTES: Final = len(_OBJECT_ID_START) + 24 + len(b'"},')
"""The offset of the second field, if the id is an ObjectId. Skipping the id saves a fifth of a short prefix's time."""
_PLAIN_NAME_PATTERN = re.compile(r"\w+", re.ASCII)
"""Such a name needs no escaping in JSON, and its first character cannot follow the end of a string."""


def decode_fields(documents: list[bytes], names: Set[str]) -> list[dict[str, Any]]:
    """Decode documents (canonical JSON). Each result has all fields in `names` that exist, and no other may be read.

    The result for a document that has none of the fields may be empty.
    """
    markers = [encode_json(name) + b":" for name in names]
    sample = documents[:SAMPLE_DOCUMENTS]
    if len(_find_documents_with_any(sample, markers)) == len(sample):
        return _decode_documents(documents, names)
    positions = _find_documents_with_any(documents, markers)
    decoded: list[dict[str, Any]] = [{}] * len(documents)
    for at, fields in zip(positions, _decode_documents([documents[at] for at in positions], names), strict=True):
        decoded[at] = fields
    return decoded


def _find_documents_with_any(documents: list[bytes], markers: list[bytes]) -> list[int]:
    """Return the positions of the documents that contain one of the markers."""
    return sorted({at for marker in markers for at, document in enumerate(documents) if marker in document})


def _decode_documents(documents: list[bytes], names: Set[str]) -> list[dict[str, Any]]:
    try:
        is_short = 0 < sum(map(len, documents)) <= SINGLE_DECODE_BYTES_MAX
        ends = _decode_around_gap(documents, names) if is_short else None
    except orjson.JSONDecodeError:
        # A nested object has a field with the name at which the documents were cut.
        ends = None
    if ends is None:
        if max(map(len, documents), default=0) <= WIDE_DOCUMENT_BYTES:
            return [*map(orjson.loads, documents)]
        return [decode_named_fields(document, names) for document in documents]
    if all(all(map(contains, ends, repeat(name))) for name in names):
        return ends
    return [
        end if end.keys() >= names else decode_named_fields(document, names)
        for end, document in zip(ends, documents, strict=True)
    ]


def _decode_around_gap(documents: list[bytes], names: Set[str]) -> list[dict[str, Any]] | None:
    """Decode each document without the longest run of fields that, judging by the first one, has none of `names`.

    Return None if that run is too short to save time.
    """
    first = documents[0]
    order = [*(decode_around_bulky_fields(first) or orjson.loads(first))]
    positions = [position for position, name in enumerate(order) if name in names]
    if not positions or len(positions) < len(names):
        return None
    saved_bytes_max, cuts = (1 - PARTIAL_DECODE_FRACTION_MAX) * len(first), None
    for before, after in pairwise([-1, *positions, len(order)]):
        if after - before > 1:
            stop = b"" if before < 0 else _field_start_bytes(order[before + 1])
            start = b"" if after == len(order) else _field_start_bytes(order[after])
            if stop is not None and start is not None:
                saved_bytes = first.rfind(start) - first.find(stop) - (MERGE_COST_BYTES if stop and start else 0)
                if saved_bytes >= saved_bytes_max:
                    saved_bytes_max, cuts = saved_bytes, (stop, start)
    return None if cuts is None else _decode_ends(documents, names, *cuts)


def _decode_ends(documents: list[bytes], names: Set[str], stop: bytes, start: bytes) -> list[dict[str, Any]]:
    """Decode the fields before `stop` and those from `start` on. Either may be empty, to omit that end."""
    # A document that lacks the field at which the others are cut is decoded whole.
    tails = _decode_objects([each[max(0, each.rfind(start)) + 1 : -1] for each in documents]) if start else []
    if not stop:
        return tails
    skips_ids = "_id" not in names and all(map(bytes.startswith, documents, repeat(_OBJECT_ID_START)))
    offset = _OBJECT_ID_FIELD_BYTES if skips_ids else 1
    heads = _decode_objects([each[offset : each.find(stop)] for each in documents])
    return [*map(ior, heads, tails)] if start else heads


def _decode_objects(contents: list[bytes]) -> list[dict[str, Any]]:
    """Decode objects that are given without their outer braces, about CHUNK_BYTES in each call.

    A cut inside a nested value leaves a prefix with brackets that stay open, and a suffix with brackets that were never
    opened. So among only prefixes, or only suffixes, no object can make up for the damage of another.
    """
    count = max(1, len(contents) * CHUNK_BYTES // max(1, sum(map(len, contents))))
    decoded: list[dict[str, Any]] = []
    for start in range(0, len(contents), count):
        decoded += orjson.loads(b"[{%b}]" % b"},{".join(contents[start : start + count]))
    return decoded


def _field_start_bytes(name: str) -> bytes | None:
    """Return the bytes that begin a non-first field with this name, or None if other text could look the same."""
    return b',"%b":' % name.encode() if _PLAIN_NAME_PATTERN.fullmatch(name) else None
