"""Decodes only some top-level fields of many documents. Wraps msgspec.

msgspec skips the fields that a type does not declare, which costs a quarter as much as decoding them.
"""

from __future__ import annotations

from collections.abc import Callable, Set
from functools import lru_cache
from typing import Any, Final, TypeAlias, TypedDict

import msgspec
import orjson

from raftdoc.document.bulky_fields import WIDE_DOCUMENT_BYTES
from raftdoc.document.member_search import decode_named_fields

FieldsDecoder: TypeAlias = Callable[[list[bytes]], list[dict[str, Any]]]

DECODED_TOGETHER_MIN: Final = 4
"""With fewer documents, decoding each one in full is faster than building a decoder for their fields."""
NAMES_MAX: Final = 32
"""The most field names in one decoder. It compares each field with every name, so more names would save no time."""
DECODERS_MAX: Final = 512
NAMES_CHARS_MAX: Final = 2048
"""The maximum total length of one decoder's names. Decoders are cached, and a query's names can be megabytes long."""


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


def can_build_decoder(names: Set[str]) -> bool:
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
