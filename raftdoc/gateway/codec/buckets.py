"""Converts between time series measurements and MongoDB's buckets, as found in dumps. Does no I/O.

A bucket holds measurements with the same metadata, column by column:

    {_id: ObjectId, control: {version: 1, min: {...}, max: {...}}, meta: ..., data: {FIELD: {"0": ..., "1": ...}}}

MongoDB skips a bucket if a query lies outside `min` and `max`, so wrong bounds would hide measurements. Hence
`pack_buckets` combines measurements only if their bounds are certain to be correct: they have the same fields and
types, and differ only in values that Python and BSON order the same way.

Since 5.2, MongoDB compresses the columns of its own buckets (versions 2 and 3). That encoding has no published
specification and no checksum, so a decoder could return wrong values unnoticed. `unpack_bucket` rejects such buckets.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from hashlib import blake2b
from math import isnan
from typing import Any, Final, NamedTuple

import bson
from bson.datetime_ms import DatetimeMS
from bson.int64 import Int64
from bson.objectid import ObjectId

from raftdoc.document.pieces import SINGLE_DECODE_BYTES_MAX
from raftdoc.errors import InvalidDocument
from raftdoc.gateway.codec.pieces import ChunkedBsonDecoder, encode_in_pieces
from raftdoc.gateway.codec.references import decode_documents
from raftdoc.limits import KIB, MONGO_DOCUMENT_BYTES_MAX
from raftdoc.primitives.batching import fit_batches

Document = dict[str, Any]

UNCOMPRESSED_BUCKET_VERSION: Final = 1
BUCKET_MEASUREMENTS_MAX: Final = 1000
BUCKET_BYTES_MAX: Final = 125 * KIB
"""MongoDB closes its own buckets at these two limits."""
OBJECT_ID_TIME_MODULUS_S: Final = 1 << 32
"""The ObjectId of a bucket begins with its start time, modulo this number of seconds."""
_COMPARABLE_TYPES: Final = frozenset({bool, int, Int64, float, DatetimeMS, ObjectId})
_DATES_AS_MS: Final[bson.CodecOptions[Document]] = bson.CodecOptions(
    datetime_conversion=bson.DatetimeConversion.DATETIME_MS
)


class BucketLayout(NamedTuple):
    """The options of a time series that determine its buckets."""

    time_field: str
    meta_field: str | None
    span_s: int
    rounding_s: int
    """The start time of a bucket is a multiple of this many seconds. The value divides `span_s`."""
    has_collation: bool


def pack_buckets(layout: BucketLayout, measurements: bytes) -> list[bytes]:
    """Return buckets for a sequence of BSON documents.

    Raises:
        InvalidDocument: MongoDB cannot store one of the measurements.
    """
    groups: dict[object, list[Document]] = defaultdict(list)
    if len(measurements) > SINGLE_DECODE_BYTES_MAX:
        decoded = ChunkedBsonDecoder(measurements, _DATES_AS_MS).decode_all()
    else:
        decoded = decode_documents(measurements, _DATES_AS_MS)
    for measurement in decoded:
        time = measurement.get(layout.time_field)
        if not isinstance(time, DatetimeMS):
            raise InvalidDocument(f"a measurement has no date in {layout.time_field}, so no bucket can hold it")
        meta = encode_in_pieces({name: value for name, value in measurement.items() if name == layout.meta_field})
        groups[int(time) // 1000 // layout.span_s, meta, _grouping_key(measurement, layout)].append(measurement)
    return [_encode_bucket(layout, run) for group in groups.values() for run in _split_by_bucket_limits(group)]


def _grouping_key(value: Any, layout: BucketLayout) -> object:
    """Return a key that is equal for two values only if `_compute_min_or_max` can safely compare them."""
    kind = type(value)
    if kind is dict:
        return tuple([(name, _grouping_key(each, layout)) for name, each in value.items()])
    # Python orders strings by code point, which matches BSON's order by UTF-8 bytes.
    is_ordered = (kind in _COMPARABLE_TYPES and not (kind is float and isnan(value))) or (
        kind is str and not layout.has_collation
    )
    return kind if is_ordered else encode_in_pieces({"": value})


def _split_by_bucket_limits(group: Iterable[Document]) -> Iterator[list[Document]]:
    return fit_batches(group, lambda each: len(encode_in_pieces(each)), BUCKET_BYTES_MAX, BUCKET_MEASUREMENTS_MAX)


def _compute_min_or_max(choose: Callable[[list[Any]], Any], values: list[Any]) -> Any:
    """Return the minimum or maximum of values with the same grouping key, field by field for objects."""
    first = values[0]
    if type(first) is dict:
        return {name: _compute_min_or_max(choose, [value[name] for value in values]) for name in first}
    return choose(values) if type(first) in _COMPARABLE_TYPES or type(first) is str else first


def _encode_bucket(layout: BucketLayout, run: list[Document]) -> bytes:
    columns = {name: [each[name] for each in run] for name in run[0] if name != layout.meta_field}
    lowest, highest = (
        {name: _compute_min_or_max(choose, column) for name, column in columns.items()} for choose in (min, max)
    )
    start_s = int(lowest[layout.time_field]) // 1000 // layout.rounding_s * layout.rounding_s
    lowest[layout.time_field] = DatetimeMS(start_s * 1000)
    # The ids of measurements are unique, so the hash of the first one makes the id of the bucket unique too.
    digest = blake2b(encode_in_pieces({"": run[0]["_id"]}), digest_size=8).digest()
    bucket = encode_in_pieces(
        {
            "_id": ObjectId((start_s % OBJECT_ID_TIME_MODULUS_S).to_bytes(4, "big") + digest),
            "control": {"version": UNCOMPRESSED_BUCKET_VERSION, "min": lowest, "max": highest},
            **({"meta": run[0][layout.meta_field]} if layout.meta_field in run[0] else {}),
            "data": {name: {str(row): value for row, value in enumerate(column)} for name, column in columns.items()},
        }
    )
    if len(bucket) > MONGO_DOCUMENT_BYTES_MAX:
        raise InvalidDocument("a measurement is too large for a bucket, which has it three times")
    return bucket


def unpack_bucket(layout: BucketLayout, bucket: object) -> list[Document]:
    """Return the measurements in a bucket.

    Raises:
        InvalidDocument: the bucket is compressed or malformed.
    """
    if not isinstance(bucket, Mapping) or not isinstance(control := bucket.get("control"), Mapping):
        raise InvalidDocument("a bucket of a time series must have the object control")
    if control.get("version") != UNCOMPRESSED_BUCKET_VERSION:
        raise InvalidDocument("the dump has this time series in MongoDB's own compression")
    data = bucket.get("data")
    if not isinstance(data, Mapping) or not all(isinstance(column, Mapping) for column in data.values()):
        raise InvalidDocument("the data of a bucket must be an object of objects")
    measurements: dict[str, Document] = {row: {} for row in data.get(layout.time_field, ())}
    if "meta" in bucket and (layout.meta_field is None or layout.meta_field in data):
        raise InvalidDocument("the meta of a bucket does not match the metaField of its time series")
    for name, column in data.items():
        if not column.keys() <= measurements.keys():
            raise InvalidDocument(f"a bucket has a value of {name} for a measurement without a time")
        for row, value in column.items():
            measurements[row][name] = value
    meta = {layout.meta_field: bucket["meta"]} if layout.meta_field is not None and "meta" in bucket else {}
    return [measurement | meta for measurement in measurements.values()]
