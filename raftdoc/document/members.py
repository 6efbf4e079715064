"""Decodes or copies only some fields of many documents. Wraps msgspec.

msgspec skips the fields that a type does not declare, which costs a quarter as much as decoding them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Set
from functools import lru_cache
from typing import Any, Final, TypeAlias, TypedDict

import msgspec
import orjson

from raftdoc.document.bulky_fields import WIDE_DOCUMENT_BYTES
from raftdoc.document.member_search import decode_named_fields
from raftdoc.document.path import Path
from raftdoc.primitives.type_tags import TAGS

FieldsDecoder: TypeAlias = Callable[[list[bytes]], list[dict[str, Any]]]

DECODED_TOGETHER_MIN: Final = 4
"""With fewer documents, decoding each one in full is faster than building a decoder for their fields."""
NAMES_MAX: Final = 32
"""The limit on field names per decoder. A decoder compares each field with every name, so more would save no time."""
DECODERS_MAX: Final = 512
NAMES_CHARS_MAX: Final = 2048
"""The maximum total length of one decoder's names. Decoders are cached, and a query's names can be megabytes long."""

_decode_undecoded_values: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode_lines
_encode: Final = msgspec.json.Encoder().encode


def decode_fields(documents: list[bytes], names: Set[str]) -> list[dict[str, Any]]:
    """Decode at least the fields `names` of documents in canonical JSON. Callers must not rely on other fields."""
    if max(map(len, documents), default=0) > WIDE_DOCUMENT_BYTES:
        return [decode_named_fields(document, names) for document in documents]
    return choose_fields_decoder(names)(documents)


def choose_fields_decoder(names: Set[str] | None) -> FieldsDecoder:
    """Return a function that decodes at least the fields `names` of a list of documents. None means all fields.

    Use it only for documents of up to WIDE_DOCUMENT_BYTES. `decode_fields` handles longer ones.
    """
    if names is None or not can_build_decoder(names):
        return lambda documents: [*map(orjson.loads, documents)]
    decode_lines = build_fields_decoder(frozenset(names))
    return lambda documents: decode_lines(b"\n".join(documents))


def can_build_decoder(names: Collection[str]) -> bool:
    """Return whether msgspec can decode just these fields: the names must be few, short and ASCII."""
    if len(names) > NAMES_MAX or sum(map(len, names)) > NAMES_CHARS_MAX:
        return False
    # Safety: allow only ASCII names. msgspec 0.23 reads a TypedDict key from CPython's cached UTF-8 form, even if that
    # cache is empty. So it treats a non-ASCII name as "", unless that string happens to have been encoded before.
    return all(map(str.isascii, names))


@lru_cache(DECODERS_MAX)
def build_fields_decoder(names: frozenset[str]) -> Callable[[bytes], list[dict[str, Any]]]:
    """Return a function that decodes only these fields, in their stored order, from newline-separated documents."""
    fields = TypedDict("fields", dict.fromkeys(names, Any), total=False)  # type: ignore[misc]  # the names vary
    return msgspec.json.Decoder(fields).decode_lines  # type: ignore[return-value]


def copy_without_fields(documents: list[bytes], names: Collection[str]) -> list[bytes]:
    """Return documents in canonical JSON without these top-level fields. No value is decoded."""
    split = _decode_undecoded_values(b"\n".join(documents))
    for fields in split:
        for name in names if len(names) < len(fields) else [name for name in fields if name in names]:
            fields.pop(name, None)
    return [*map(_encode, split)]


def try_copy_paths(documents: list[bytes], paths: tuple[Path, ...]) -> list[bytes] | None:
    """Return documents in canonical JSON with only the values at these paths. No value is decoded.

    No path may be a prefix of another, and `can_build_decoder` must accept their names. Return None if a path leads
    through a value that is neither an object nor an array of objects.
    """
    try:
        return [*map(_encode, _build_paths_decoder(paths)(b"\n".join(documents)))]
    except msgspec.ValidationError:
        return None


class _NoValue:
    """A type that no JSON value has, so that msgspec rejects every object with a field of this type."""


@lru_cache(DECODERS_MAX)
def _build_paths_decoder(paths: tuple[Path, ...]) -> Callable[[bytes], list[Any]]:
    return msgspec.json.Decoder(_build_object_type(paths, {})).decode_lines


def _build_object_type(paths: Collection[Path], other_fields: dict[str, Any]) -> Any:
    fields: dict[str, Any] = {path[0]: msgspec.Raw for path in paths}
    for name in {path[0] for path in paths if len(path) > 1}:
        # A tagged scalar such as {"$date": ...} looks like an object, but has no fields to select. Declaring each tag
        # as a `_NoValue` field makes decoding fail if a path leads through such a scalar.
        inner = _build_object_type([path[1:] for path in paths if path[0] == name], dict.fromkeys(TAGS, _NoValue))
        fields[name] = inner | list[inner]  # type: ignore[valid-type]  # the type is built at run time
    return TypedDict("fields", fields | other_fields, total=False)  # type: ignore[operator]  # the names vary
