"""The option `timeseries`. Measurements are stored one by one, so the span of buckets matters only in dumps."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from raftdoc.errors.mongo_codes import BAD_VALUE, INVALID_OPTIONS
from raftdoc.gateway.codec.buckets import BucketLayout
from raftdoc.gateway.options.field_types import (
    NUMBER,
    STRING,
    check_allowed_value,
    check_known_fields,
    check_required_fields,
    check_types,
    coerce_to_int64,
)
from raftdoc.gateway.protocol.failures import CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.query.collections.options import BUCKET_S_MAX, GRANULARITIES

BUCKETS_PREFIX: Final = "system.buckets."
"""MongoDB stores a time series in the collection whose name has this prefix."""
SPAN_OPTION: Final = "bucketMaxSpanSeconds"
ROUNDING_OPTION: Final = "bucketRoundingSeconds"
_BUCKET_OPTIONS: Final = {"granularity": STRING, SPAN_OPTION: NUMBER, ROUNDING_OPTION: NUMBER}
_ROUNDING_S_BY_GRANULARITY: Final = {"seconds": 60, "minutes": 3600, "hours": 86_400}
_FIELD_OPTION_NAMES: Final = {"timeField": "time_field", "metaField": "meta_field"}


def parse_time_series(given: Body) -> dict[str, Any]:
    """Translate the option `timeseries` of a `create` to raftdoc's `time_series`.

    Raises:
        CommandRefused: the option is not valid.
    """
    check_known_fields("timeseries", given, (*_FIELD_OPTION_NAMES, *_BUCKET_OPTIONS))
    check_types(given, _BUCKET_OPTIONS | dict.fromkeys(_FIELD_OPTION_NAMES, STRING))
    check_required_fields("timeseries", given, "timeField")
    fields = {own: given[name] for name, own in _FIELD_OPTION_NAMES.items() if given.get(name)}
    if any("\0" in field for field in fields.values()):
        raise CommandRefused("the name of a field cannot have a null character", BAD_VALUE)
    return fields | (_parse_bucket_options(given) or {"granularity": "seconds"})


def modify_time_series(given: Body, known: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return `time_series` with a `collMod`'s changes applied. Raises the errors of `parse_time_series`."""
    check_known_fields("timeseries", given, _BUCKET_OPTIONS)
    check_types(given, _BUCKET_OPTIONS)
    buckets = _parse_bucket_options(given)
    if known is None:
        raise CommandRefused("timeseries can only be changed if the collection is a time series", INVALID_OPTIONS)
    if buckets and bucket_span_s(buckets) < bucket_span_s(known):
        raise CommandRefused("the buckets of a time series cannot become shorter", INVALID_OPTIONS)
    return (
        {own: known[own] for own in _FIELD_OPTION_NAMES.values() if own in known} | buckets if buckets else dict(known)
    )


def describe_time_series(known: Mapping[str, Any]) -> Body:
    """Return the option as `listCollections` shows it."""
    fields = {name: known[own] for name, own in _FIELD_OPTION_NAMES.items() if own in known}
    buckets = (
        {ROUNDING_OPTION: known["bucket_s"]}
        if "bucket_s" in known
        else {"granularity": known.get("granularity", "seconds")}
    )
    return {**fields, **buckets, SPAN_OPTION: bucket_span_s(known)}


def bucket_span_s(option: Mapping[str, Any]) -> int:
    """Return the longest time that one of MongoDB's buckets covers, given the option `time_series`."""
    return int(option.get("bucket_s") or GRANULARITIES[option.get("granularity", "seconds")])


def bucket_layout(options: Mapping[str, Any]) -> BucketLayout:
    """Return how MongoDB would group the measurements of a time series, given the options of the collection."""
    series = options["time_series"]
    rounding_s = series.get("bucket_s") or _ROUNDING_S_BY_GRANULARITY[series.get("granularity", "seconds")]
    span_s = bucket_span_s(series)
    return BucketLayout(series["time_field"], series.get("meta_field"), span_s, rounding_s, "collation" in options)


def _parse_bucket_options(given: Body) -> dict[str, Any]:
    check_allowed_value(given, "granularity", GRANULARITIES)
    granularity = given.get("granularity")
    span, rounding = (
        None if given.get(name) is None else coerce_to_int64(given[name]) for name in (SPAN_OPTION, ROUNDING_OPTION)
    )
    if not all(each is None or 1 <= each <= BUCKET_S_MAX for each in (span, rounding)):
        raise CommandRefused(f"{SPAN_OPTION} and {ROUNDING_OPTION} must be from 1 to {BUCKET_S_MAX}", BAD_VALUE)
    if granularity is not None and rounding is None and span in (None, GRANULARITIES[granularity]):
        return {"granularity": granularity}
    if granularity is not None or span != rounding:
        raise CommandRefused(
            f"give a granularity, or else the same number for {SPAN_OPTION} and {ROUNDING_OPTION}", INVALID_OPTIONS
        )
    return {} if span is None else {"bucket_s": span}
