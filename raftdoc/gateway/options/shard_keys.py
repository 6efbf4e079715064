"""Translates MongoDB's shard keys, for `shardCollection` and for the copy of a sharded cluster."""

from __future__ import annotations

from raftdoc.document.names import FILE_COLLECTIONS
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.gateway.options.field_types import to_number, wrong_value_error
from raftdoc.limits import SHARDS_MAX
from raftdoc.query.indexes.hashed import HASHED_KEYWORD


def translate_shard_key(collection: str, pattern: object) -> str | None:
    """Return the field whose hash places a collection's documents, or None if they are placed by id.

    Raises:
        CommandRefused: the pattern is not a shard key.
    """
    kinds = [*pattern.values()] if isinstance(pattern, dict) else []
    is_valid = all(each == HASHED_KEYWORD or to_number(each) == 1 for each in kinds) and kinds.count(HASHED_KEYWORD) < 2
    if not isinstance(pattern, dict) or not kinds or not is_valid:
        raise wrong_value_error("key", 'an object of fields with the value 1, or one with "hashed"', pattern, BAD_VALUE)
    field: str = next(iter(pattern))
    # The chunks of one large file must not all be in one shard.
    is_bucket = collection in FILE_COLLECTIONS or (collection.endswith(".chunks") and field == "files_id")
    return None if field == "_id" or is_bucket else field


def default_shard_count(process_count: int) -> int:
    """Return the number of shards if the user gave none. With two for each process, new nodes can take some over."""
    return min(SHARDS_MAX, 2 * process_count)
