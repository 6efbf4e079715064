"""Sorts the subfields of a time series' meta field by name before a document is stored, as MongoDB does.

The meta field identifies a series, and objects with the same fields in different orders are not equal. Without sorting,
the measurements from one source could form two series.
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
    """Return a document (normalised JSON) with the subfields of its time series meta field sorted by name.

    Documents that are being restored from a backup are returned unchanged.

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
    # An object that starts with a `$` field is a DBRef or a scalar such as {"$date": ...}. Its field order is fixed.
    if not isinstance(value, dict) or next(iter(value), "").startswith("$"):
        return value
    return {name: _sort_fields(value[name]) for name in sorted(value)}
