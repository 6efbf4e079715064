"""Stores the meta field of a time series in one field order, as MongoDB does.

Objects with the same fields in different orders are not equal, so one source of measurements would form two series.
"""

from __future__ import annotations

from raftdoc.document.json_writer import encode_json
from raftdoc.document.pieces import decode_json
from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidDocument
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.effort import UPDATE_BYTES_PER_US
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.refusal import CommandRejected


def sort_meta_fields(target: DatabaseSlice, collection: Collection | None, document: bytes) -> bytes:
    """Sort the subfields of a time series' meta field in a document (normalised JSON). A restore is not sorted.

    Raises:
        CommandRejected: sorting would change the shard key, by which the write was routed to this shard.
    """
    if collection is None or collection.rules is None or collection.rules.sorted_field is None or target.is_restoring:
        return document
    target.staged.charge_effort(len(document) // UPDATE_BYTES_PER_US)
    name, fields = collection.rules.sorted_field, decode_json(document)
    meta = _sort_fields(fields.get(name))
    if encode_json(meta) == encode_json(fields.get(name)):
        return document
    if name == collection.shard_key:
        detail = "the meta field is the shard key, so its fields must be written in the order of their names"
        raise CommandRejected(Outcome(InvalidDocument.code, data={"detail": detail}, time_ms=target.staged.time_ms))
    return encode_json(fields | {name: meta})


def _sort_fields(value: JsonValue) -> JsonValue:
    if isinstance(value, list):
        return [*map(_sort_fields, value)]
    # Don't sort a tagged scalar or a DBRef, because the order of its fields is fixed.
    if not isinstance(value, dict) or next(iter(value), "").startswith("$"):
        return value
    return {name: _sort_fields(value[name]) for name in sorted(value)}
