"""Decodes BSON that has a DBRef, which is an ordinary object here.

The library would make a class of its own of each object with `$ref` and `$id`, and change the order of its members. It
leaves raw documents alone.
"""

from __future__ import annotations

from typing import Any, Final

import bson
from bson.codec_options import CodecOptions
from bson.raw_bson import RawBSONDocument

_REFERENCE: Final = b"$ref\0"


def decode_documents(content: bytes, options: CodecOptions[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return consecutive documents, with a dict for every object. Raises as `bson.decode_all`, or RecursionError."""
    if _REFERENCE not in content:
        return bson.decode_all(content, options)
    return [*map(_plain, bson.decode_all(content, options.with_options(document_class=RawBSONDocument)))]


def _plain(value: Any) -> Any:
    if type(value) is RawBSONDocument:
        return {name: _plain(member) for name, member in value.items()}
    return [*map(_plain, value)] if type(value) is list else value
