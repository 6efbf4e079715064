"""Finds the shard key value that confines an update to one shard, and the fields that the update may change. No I/O.

The value depends only on the request as its caller sent it, so all attempts go to one shard. Conditions from the
caller's grants are ignored, because the grants can change between two attempts.
"""

from __future__ import annotations

from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.writes.locator import guess_inserted_fields, may_change_field
from raftdoc.document import encode_json
from raftdoc.document.shard_hash import place_of
from raftdoc.document.shard_keys import encode_shard_value, find_shard_value
from raftdoc.document.value import JsonValue
from raftdoc.query.filters.fields import fields_of_filter
from raftdoc.query.filters.named import extract_listed_ids
from raftdoc.query.filters.normal import normalize_filter
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.values.collation import contains_string
from raftdoc.statemachine.documents.update_steps import ChangeKind
from raftdoc.statemachine.shards.bindings import IdUse


def is_keyed_change(spec: UpdateSpec, shard_key: str | None) -> bool:
    """Return whether a change's filter fixes the shard key, so that the change goes to a single shard."""
    return shard_key is not None and find_filter_place(spec, shard_key) is not None


def find_filter_place(spec: UpdateSpec, shard_key: str) -> int | None:
    """Return the place of the only value that a filter allows, which may be a UUID in both forms, or else None."""
    filter = normalize_filter(spec.filter if spec.own_filter is None else spec.own_filter)
    values = extract_listed_ids(filter, shard_key, 2) or []
    if spec.is_collated and any(map(contains_string, values)):
        return None
    places = set(map(_place_of_value, values))
    return places.pop() if len(places) == 1 else None


def find_id_use(spec: UpdateSpec, shard_key: str) -> IdUse:
    """For an update that selects only by id, predict the shard of the document that it would insert as an upsert.

    If the result names no shard, an upsert starts in the shard that the id hashes to.
    """
    if not spec.upsert or not isinstance(spec.update, dict):
        return IdUse()
    is_replacement = not any(name.startswith("$") for name in spec.update)
    value = find_shard_value(spec.update if is_replacement else guess_inserted_fields({}, spec.update), shard_key)
    return IdUse(_place_of_value(value) if is_replacement or value is not None else None)


def may_change_path(spec: UpdateSpec, path: str) -> bool:
    return not spec.is_delete and may_change_field((ChangeKind.UPDATE, encode_json(spec.update), None, None), path)


def may_change_unique_value(spec: UpdateSpec, index: IndexDefinition) -> bool:
    """Return whether an update may change the keys of a document in an index that rejects duplicates."""
    if not index.rejects_duplicates:
        return False
    tested = frozenset() if index.partial_root is None else fields_of_filter(index.partial_root)
    return tested is None or any(may_change_path(spec, path) for path in (*dict(index.fields), *tested))


def _place_of_value(value: JsonValue) -> int | None:
    encoded = encode_shard_value(value)
    return None if encoded is None else place_of(encoded)
