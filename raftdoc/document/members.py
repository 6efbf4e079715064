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
"""Fewer documents are decoded sooner one by one, unless the decoder for their fields has been built already."""
NAMES_MAX: Final = 32
"""The decoder compares each field with all names in turn, so with more names, skipping saves nothing."""
DECODERS_MAX: Final = 512
NAMES_CHARS_MAX: Final = 2048
"""The total length of the names in one decoder. Decoders are cached, and a query may have a name of megabytes."""


def decode_fields(documents: list[bytes], names: Set[str]) -> list[dict[str, Any]]:
    """Decode documents (canonical JSON). Each result has all fields in `names` that exist, and no other may be read."""
    if max(map(len, documents), default=0) > WIDE_DOCUMENT_BYTES:
        return [decode_named_fields(document, names) for document in documents]
    return choose_fields_decoder(names)(documents)


def choose_fields_decoder(names: Set[str] | None) -> FieldsDecoder:
    """Return `decode_fields` for documents that are not wide. If `names` is None, it decodes all fields."""
    if names is None or not can_build_decoder(names):
        return lambda documents: [*map(orjson.loads, documents)]
    decode_lines = build_fields_decoder(frozenset(names))
    return lambda documents: decode_lines(b"\n".join(documents))


def can_build_decoder(names: Set[str]) -> bool:
    """Return whether `build_fields_decoder` may be called with these names."""
    if len(names) > NAMES_MAX or sum(map(len, names)) > NAMES_CHARS_MAX:
        return False
    # Safety: for the keys of a TypedDict, msgspec 0.23 reads the UTF-8 that CPython has cached, even if there is none.
    # It then takes a non-ASCII name for the empty name, depending on whether that string has ever been encoded.
    return all(map(str.isascii, names))


@lru_cache(DECODERS_MAX)
def build_fields_decoder(names: frozenset[str]) -> Callable[[bytes], list[dict[str, Any]]]:
    """Return a function that decodes exactly these fields, in their stored order, of the documents on some lines."""
    fields = TypedDict("fields", dict.fromkeys(names, Any), total=False)  # type: ignore[misc]  # the names vary
    return msgspec.json.Decoder(fields).decode_lines  # type: ignore[return-value]
