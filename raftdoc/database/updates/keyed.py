"""Decides which value of a shard key an update by filter is confined to. No I/O.

The result depends only on the request as its caller sent it, so all attempts go to one shard. A row filter does not
count, because the caller's grants can change between two attempts.
"""

from __future__ import annotations

from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.document.shard_hash import place_of
from raftdoc.document.shard_keys import encode_shard_value
from raftdoc.document.value import JsonValue
from raftdoc.query.filters.named import extract_listed_ids
from raftdoc.query.filters.normal import normalize_filter
from raftdoc.query.values.collation import contains_string
from raftdoc.statemachine.shards.bindings import IdUse


def is_keyed_change(spec: UpdateSpec, shard_key: str | None) -> bool:
    """Return whether a change goes to the shard of one value of a shard key, or is an upsert, which has to."""
    return shard_key is not None and (spec.upsert or find_filter_place(spec, shard_key) is not None)


def find_filter_place(spec: UpdateSpec, shard_key: str) -> int | None:
    """Return the place of the only value that a filter allows, which may be a UUID in both forms, or else None."""
    filter = normalize_filter(spec.filter if spec.own_filter is None else spec.own_filter)
    values = extract_listed_ids(filter, shard_key, 2) or []
    if spec.is_collated and any(map(contains_string, values)):
        return None
    places = set(map(_place_of_value, values))
    return places.pop() if len(places) == 1 else None


def find_id_use(spec: UpdateSpec, shard_key: str) -> IdUse | None:
    """Return what an update by id alone may create. Return None for an upsert whose value is not known in advance."""
    if not spec.upsert:
        return IdUse()
    if not isinstance(spec.update, dict) or any(name.startswith("$") for name in spec.update):
        return None
    return IdUse(_place_of_value(spec.update.get(shard_key)))


def _place_of_value(value: JsonValue) -> int | None:
    encoded = encode_shard_value(value)
    return None if encoded is None else place_of(encoded)
