"""The value of a document's shard key. It is anything that can be an id, and a missing field counts as null."""

from __future__ import annotations

from raftdoc.document.document import check_id, id_key
from raftdoc.document.member_search import decode_named_fields
from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidId


def encode_shard_value(value: JsonValue) -> bytes | None:
    """Return the bytes by which values of a shard key are compared and hashed, or None if the value is invalid."""
    try:
        return id_key(check_id(value))
    except InvalidId:
        return None


def find_shard_value(document: JsonValue, path: str) -> JsonValue:
    """Return the value at a dotted path. If the path reaches an array on the way, return that array."""
    value = document
    for name in path.split("."):
        if isinstance(value, list):
            break
        value = value.get(name) if isinstance(value, dict) else None
    return value


def read_shard_value(document: bytes, path: str) -> bytes | None:
    """Like `encode_shard_value`, for a field of a document in canonical JSON."""
    return encode_shard_value(find_shard_value(decode_named_fields(document, {path.partition(".")[0]}), path))
