"""BSON values round-trip unchanged, and a value that cannot be stored is rejected with an error that names it."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any
from uuid import UUID

import bson
import pytest
from bson.codec_options import CodecOptions
from bson.datetime_ms import DatetimeMS
from bson.regex import Regex

from raftdoc.document import document_from_value, encode_json
from raftdoc.errors import RaftdocError
from raftdoc.gateway.codec.references import decode_documents
from raftdoc.gateway.codec.values import bson_to_json, decode_to_bson_values
from raftdoc.gateway.protocol.framing import LOSSLESS_CODEC_OPTIONS
from raftdoc.primitives.type_tags import TAGS

OID = bson.ObjectId("65f0c0ffee65f0c0ffee65f0")


@pytest.mark.parametrize(
    ("value", "stored"),
    [
        (1, b"1"),
        (bson.Int64(1 << 40), b"1099511627776"),
        (1.0, b"1.0"),
        (-0.0, b"-0.0"),
        ("ä", '"ä"'.encode()),
        (True, b"true"),
        (None, b"null"),
        (OID, b'{"$oid":"65f0c0ffee65f0c0ffee65f0"}'),
        (DatetimeMS(1_714_564_800_000), b'{"$date":"2024-05-01T12:00:00Z"}'),
        (DatetimeMS(1_714_564_800_012), b'{"$date":"2024-05-01T12:00:00.012Z"}'),
        (DatetimeMS(-(1 << 62)), b'{"$date":{"$numberLong":"-4611686018427387904"}}'),
        (b"hi", b'{"$binary":{"base64":"aGk=","subType":"00"}}'),
        (bson.Binary(UUID(int=1).bytes, 4), b'{"$binary":{"base64":"AAAAAAAAAAAAAAAAAAAAAQ==","subType":"04"}}'),
        (bson.Decimal128("1.50"), b'{"$numberDecimal":"1.50"}'),
        (bson.Decimal128("-0.00"), b'{"$numberDecimal":"-0.00"}'),
        (bson.Decimal128(f"-{'9' * 17}.{'9' * 17}"), b'{"$numberDecimal":"-99999999999999999.99999999999999999"}'),
        (bson.Decimal128("-Infinity"), b'{"$numberDecimal":"-Infinity"}'),
        (bson.Int64(5), b'{"$numberLong":"5"}'),
        (float("nan"), b'{"$numberDouble":"NaN"}'),
        (float("-inf"), b'{"$numberDouble":"-Infinity"}'),
        (bson.Decimal128("NaN"), b'{"$numberDecimal":"NaN"}'),
        (bson.Timestamp(1, 2), b'{"$timestamp":{"t":1,"i":2}}'),
        (Regex("(", "ilmsux"), b'{"$regularExpression":{"pattern":"(","options":"ilmsux"}}'),
        (bson.MinKey(), b'{"$minKey":1}'),
        (bson.MaxKey(), b'{"$maxKey":1}'),
        (bson.Code("f()"), b'{"$code":"f()"}'),
        ([1, [OID], {"a": {"b": OID}}], None),
        ({}, b"{}"),
    ],
)
def test_bson_value_survives_a_round_trip_through_json(value: Any, stored: bytes | None) -> None:
    sent = bson.encode({"_id": 1, "value": value})
    text = document_from_value(bson_to_json(bson.decode(sent, LOSSLESS_CODEC_OPTIONS))).normal
    assert bson.encode(decode_to_bson_values(text)) == sent
    if stored is not None:
        assert text == b'{"_id":1,"value":' + stored + b"}"


def test_http_date_is_converted_to_a_bson_date() -> None:
    value = decode_to_bson_values(b'{"at":{"$date":"2024-05-01T14:00:00+02:00"}}')
    assert bson.decode(bson.encode(value), CodecOptions(tz_aware=True)) == {"at": datetime(2024, 5, 1, 12, tzinfo=UTC)}


@pytest.mark.parametrize(
    ("value", "name"),
    [
        (bson.Code("f()", {"x": 1}), "scope"),
        ({"$oid": "65f0c0ffee65f0c0ffee65f0"}, r"\$oid"),
        ({"$date": 1, "b": 2}, r"\$date"),
    ],
)
def test_unsupported_bson_type_is_rejected_with_its_name(value: Any, name: str) -> None:
    with pytest.raises(RaftdocError, match=name) as refused:
        bson_to_json(bson.decode(bson.encode({"a": [0, {"b/c": value}]}), LOSSLESS_CODEC_OPTIONS))
    assert str(refused.value.pointer).startswith("/a/1/b~1c")


def test_dbref_is_stored_as_an_object_with_its_field_order() -> None:
    sent = {"a": [{"title": "t", "$id": bson.Int64(1), "$ref": "c"}]}
    (decoded,) = decode_documents(bson.encode(sent), LOSSLESS_CODEC_OPTIONS)
    assert encode_json(bson_to_json(decoded)) == b'{"a":[{"title":"t","$id":{"$numberLong":"1"},"$ref":"c"}]}'


def test_bson_regex_is_converted_to_extended_json() -> None:
    asked = bson_to_json({"name": Regex("^t", "im")})
    assert encode_json(asked) == b'{"name":{"$regularExpression":{"pattern":"^t","options":"im"}}}'


def test_regex_conversion_preserves_an_option_that_queries_reject() -> None:
    assert bson_to_json({"name": Regex("^t", "il")}) == {
        "name": {"$regularExpression": {"pattern": "^t", "options": "il"}}
    }


def test_extremely_deep_nesting_is_rejected() -> None:
    value: dict[str, Any] = {}
    for _ in range(900):
        value = {"a": value}
    with pytest.raises(RaftdocError, match="levels"):
        bson_to_json(value)


@pytest.mark.parametrize("tag", sorted(TAGS - {"$code"}))
@pytest.mark.parametrize("content", ["z", None, [1, 2]])
def test_type_tag_with_an_invalid_value_is_rejected(tag: str, content: Any) -> None:
    """No stored document has such a tag, but `$arrayToObject` can put one into a result."""
    with pytest.raises(RaftdocError, match="must be"):
        decode_to_bson_values(encode_json({"made": {tag: content}}))
