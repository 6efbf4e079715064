"""Builds ordered-index entries directly from the JSON of documents that have the same layout, without decoding them.

A *layout* is the names and the nesting of a document's fields, up to the last indexed one. Most documents of a
collection share one. The first document of a batch is turned into a regular expression that matches its layout, and
captures the indexed values. One search over the whole batch then replaces the parser, and the captured text is also the
exact form of each value. That halves the time of `columns`, and the entries are identical.

The expression matches each byte from the start of the document, so it cannot mistake a nested field or the contents of
a string for an indexed field. The caller handles the documents that do not match.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from itertools import compress
from operator import not_
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.document.bulky_fields import WIDE_DOCUMENT_BYTES
from raftdoc.document.json_writer import encode_json
from raftdoc.document.key import ascending_keys, try_encode_object_id_keys, try_encode_utc_time_keys
from raftdoc.document.path import Path
from raftdoc.document.tagged import UTC_TIME_PATTERN
from raftdoc.primitives.type_tags import DATE_TAG, OBJECT_ID_TAG
from raftdoc.query.indexes.columns import IndexEntryBatch, join_key_columns
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.entries import KeyMaker
from raftdoc.query.indexes.ordered import OrderedKeyMaker

LAYOUT_DOCUMENTS_MIN: Final = 256
"""A smaller batch saves less time than it takes to compile an expression."""
PATTERN_BYTES_MAX: Final = 2048
"""An expression of this length skips about 25 values, and takes a few milliseconds to compile."""
SAMPLE_DOCUMENTS: Final = 8
"""If fewer than half of this many documents have the layout, the batch is not searched."""

_STRING: Final = rb'"[^"]*+(?<!\\)"'
"""Matches a string, unless it has an escaped quotation mark or ends with a backslash."""
_SKIPPED_VALUE: Final = rb'(?:%b|[^,}"{\[]++|\[[^]\[{"]*+(?:%b[^]\[{"]*+)*\])' % (_STRING, _STRING)
"""Matches a scalar without a tag, or an array of such scalars.

Only single bytes are repeated possessively, because early releases of Python 3.11 mishandle possessive groups.
"""


class _CapturedType(NamedTuple):
    """A type of value that an expression can capture."""

    pattern: bytes
    """Matches the JSON of a value, and has one group."""
    json_format: bytes
    """Formats the group's text as the JSON of the value."""
    encode_keys: Callable[[list[Any]], list[bytes] | None]
    needs_exact: bool


def _encode_literal_keys(texts: list[str]) -> list[bytes]:
    return ascending_keys(orjson.loads(f"[{','.join(texts)}]"))


_LITERAL: Final = _CapturedType(rb"(-?[0-9]++|true|false|null)(?=[,}])", b"%b", _encode_literal_keys, needs_exact=False)
_PLAIN_STRING: Final = _CapturedType(rb'"([^"\\]*+)"', b'"%b"', ascending_keys, needs_exact=False)
_TAGGED_TYPES: Final = {
    OBJECT_ID_TAG: _CapturedType(
        rb'\{"\$oid":"([^"]{24})"\}', b'{"$oid":"%b"}', try_encode_object_id_keys, needs_exact=True
    ),
    DATE_TAG: _CapturedType(
        rb'\{"\$date":"(%b)"\}' % UTC_TIME_PATTERN.pattern.encode(),
        b'{"$date":"%b"}',
        try_encode_utc_time_keys,
        needs_exact=True,
    ),
}


class _Layout(NamedTuple):
    pattern: re.Pattern[bytes]
    """Matches any document and its line break. The last group is empty only if the document has the layout."""
    captures: dict[Path, _CapturedType]
    """The indexed paths, in the order of their groups."""


def try_build_from_layout(
    definition: IndexDefinition, maker: KeyMaker, documents: list[bytes]
) -> tuple[IndexEntryBatch, list[int]] | None:
    """Return the entries of the documents (canonical JSON) with the first one's layout, and the others' positions.

    Return None if the fast path does not apply, or if a key is too long.
    """
    if len(documents) < LAYOUT_DOCUMENTS_MIN or not isinstance(maker, OrderedKeyMaker) or maker.source_fields is None:
        return None
    layout = _compile_layout(documents[0], maker.paths)
    if layout is None:
        return None
    sample = _match_documents(layout, documents[:SAMPLE_DOCUMENTS])
    if 2 * sum([not row[-1] for row in sample]) < len(sample):
        return None
    *columns, is_other = zip(*_match_documents(layout, documents), strict=True)
    owners: Sequence[int] = range(len(documents))
    if others := [*compress(owners, is_other)]:
        has_layout = [*map(not_, is_other)]
        owners, columns = [*compress(owners, has_layout)], [tuple(compress(each, has_layout)) for each in columns]
    by_path = dict(zip(layout.captures, columns, strict=True))
    types, columns = [layout.captures[path] for path in maker.paths], [by_path[path] for path in maker.paths]
    parts = [
        each.encode_keys(b"\n".join(texts).decode().split("\n")) for each, texts in zip(types, columns, strict=True)
    ]
    if not all(parts) or (value_keys := join_key_columns(definition, [*filter(None, parts)])) is None:
        return None
    return IndexEntryBatch(owners, value_keys, _format_exact_values(types, columns), (False,) * len(types)), others


def _match_documents(layout: _Layout, documents: list[bytes]) -> list[tuple[bytes, ...]]:
    # Canonical JSON never contains a line break.
    rows = layout.pattern.findall(b"\n".join([*documents, b""]))
    assert len(rows) == len(documents), (len(rows), len(documents))
    return rows


def _format_exact_values(types: list[_CapturedType], columns: list[tuple[bytes, ...]]) -> list[bytes]:
    """Return the `encode_exact_values` of each row."""
    if not any(each.needs_exact for each in types):
        return [b""] * len(columns[0])
    row_format = b"[[%b]]" % b"],[".join([each.json_format for each in types])
    return [*map(row_format.__mod__, zip(*columns, strict=True))]


def _compile_layout(document: bytes, paths: Sequence[Path]) -> _Layout | None:
    """Return a document's layout, or None unless it has a value at each path, and no array on the way."""
    fields = orjson.loads(document) if len(document) <= WIDE_DOCUMENT_BYTES else {}
    captures: dict[Path, _CapturedType] = {}
    parts = []
    for name, value in fields.items():
        parts.append(_build_field_pattern((name,), value, paths, captures))
        if len(captures) == len(paths):
            pattern = rb"(?:\{%b|(.))[^\n]*+\n" % b",".join(parts)
            return _Layout(re.compile(pattern), captures) if len(pattern) <= PATTERN_BYTES_MAX else None
    return None


def _build_field_pattern(path: Path, value: Any, paths: Sequence[Path], captures: dict[Path, _CapturedType]) -> bytes:
    """Return the pattern for the name and the value of a field. Add the paths that it captures to `captures`."""
    if path in paths and (captured := _find_captured_type(value)) is not None:
        captures[path], pattern = captured, captured.pattern
    elif type(value) is dict:
        parts = [_build_field_pattern((*path, name), member, paths, captures) for name, member in value.items()]
        pattern = rb"\{%b\}" % b",".join(parts)
    else:
        pattern = _SKIPPED_VALUE
    return b"%b:%b" % (re.escape(encode_json(path[-1])), pattern)


def _find_captured_type(value: Any) -> _CapturedType | None:
    if type(value) is dict:
        return _TAGGED_TYPES.get(next(iter(value), ""))
    return _PLAIN_STRING if type(value) is str else _LITERAL if value is None or isinstance(value, int) else None
