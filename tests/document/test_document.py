"""Document parsing: which input is accepted, its normalized form, and the rules for ids and names."""

from __future__ import annotations

import json
import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.document import (
    check_id,
    compare,
    document_from_value,
    encode_json,
    encode_key,
    id_key,
    parse_document,
    parse_id,
    parse_json,
    parse_name,
    with_id,
)
from raftdoc.document.strict_json import ERROR_SEARCH_CHARS_MAX, is_too_deep, parse_strictly
from raftdoc.document.tagged import date_ms_of
from raftdoc.document.value import NULL_ID
from raftdoc.errors import InvalidDocument, InvalidId, InvalidName, InvalidRequest, MalformedJson, TooLarge
from raftdoc.limits import DOCUMENT_DEPTH_MAX, DOCUMENT_ID_BYTES_MAX, MIB
from tests.support.long import scale_example_count

from .values import id_scalars, json_values, names, plain_values

documents = st.dictionaries(names, plain_values, max_size=5).filter(lambda fields: "_id" not in fields)
id_objects = st.dictionaries(names, json_values, max_size=4).filter(
    lambda value: len(encode_key(value)) <= DOCUMENT_ID_BYTES_MAX
)
valid_ids = (id_scalars | id_objects).filter(lambda value: value not in ("", ".", ".."))


def _is_identical(left, right):
    """Return whether two values are equal in value and type. Python's == treats 1, 1.0 and True as equal."""
    return encode_json(left) == encode_json(right)


def _has_reserved_name(value):
    if isinstance(value, dict):
        return any(name.startswith("$") or _has_reserved_name(member) for name, member in value.items())
    return isinstance(value, list) and any(_has_reserved_name(element) for element in value)


@given(documents, st.sampled_from([None, 2]), st.booleans())
def test_parsed_value_does_not_depend_on_indentation_or_escaping(fields, indent, ascii_only) -> None:
    if _has_reserved_name(fields):
        return
    body = json.dumps(fields, indent=indent, ensure_ascii=ascii_only).encode()
    normal = parse_document(body).normal
    assert normal == encode_json(fields)
    assert _is_identical(parse_json(body), fields)


@given(documents)
def test_normalized_document_is_unchanged_by_parsing(fields) -> None:
    if _has_reserved_name(fields):
        return
    normal = encode_json(fields)
    assert parse_document(normal) == (normal, None)


@given(documents, valid_ids)
def test_with_id_puts_the_id_first_and_replaces_an_existing_one(fields, id_) -> None:
    normal = encode_json(fields)
    expected = encode_json({"_id": id_, **fields})
    assert with_id(normal, id_) == expected
    assert with_id(expected, id_) == expected
    assert with_id(encode_json({**fields, "_id": "other"}), id_) == expected
    assert with_id(encode_json({"_id": 17.5, **fields}), id_) == expected


@given(documents, valid_ids)
def test_id_is_extracted_from_the_document_body(fields, id_) -> None:
    if _has_reserved_name(fields):
        return
    parsed = parse_document(encode_json({**fields, "_id": id_}))
    assert compare(parsed.id, id_) == 0
    assert type(parsed.id) is type(id_)


def test_nested_id_field_is_not_the_document_id() -> None:
    body = b'{"a":{"_id":1}}'
    assert parse_document(body).id is None
    assert with_id(body, "x") == b'{"_id":"x","a":{"_id":1}}'


def test_integers_and_doubles_keep_their_type() -> None:
    body = b'{"a":1,"b":1.0,"c":-0.0,"d":1e+16}'
    assert parse_document(body).normal == body


@pytest.mark.parametrize("limit", [-(1 << 63), (1 << 63) - 1])
def test_int64_minimum_and_maximum_are_accepted(limit) -> None:
    body = b'{"a":%d}' % limit
    assert parse_document(body).normal == body


@pytest.mark.parametrize(
    ("body", "place"),
    [
        (b'\xef\xbb\xbf{"a":1}', "line 1, column 1: a byte order mark"),
        (b'{"a": 1, "a": 2}', 'line 1, column 10: the name "a" stands twice'),
        (b'{"a":1,"\\u0061":2}', r'line 1, column 8: the name "\\u0061" stands twice'),
        (b'{"x": {"a": 1}, "y": [{"b": 1,\n "b": 2}]}', 'line 2, column 2: the name "b" stands twice'),
        (b'{"a":9223372036854775808}', "line 1, column 6: the integer 9223372036854775808 is outside"),
        (b'{"a":-9223372036854775809}', "line 1, column 6: the integer -9223372036854775809 is outside"),
        (b'{"a":18446744073709551615}', "line 1, column 6: the integer 18446744073709551615"),
        (b'{"a":18446744073709551616}', "line 1, column 6: the integer 18446744073709551616"),
        (b'{"a":%s}' % (b"1" * 5000), "line 1, column 6: the integer 111111"),
        (b'{"a":1e400}', "line 1, column 6: the number 1e400 is outside"),
        (b'{"a":-1e400}', "line 1, column 6: the number -1e400 is outside"),
        (b'{"a":NaN}', "line 1, column 6: NaN is no JSON number"),
        (b'{"a": -Infinity}', "line 1, column 7: -Infinity is no JSON number"),
        (b'{"a":"\\ud800"}', "line 1, column 6: a lone surrogate"),
        (b'{"a":"\\\\\\uDC00"}', "line 1, column 6: a lone surrogate"),
        (b'{"\\ud83d":1}', "line 1, column 2: a lone surrogate"),
        ('{\n "ä":"'.encode() + b'\xff"}', "line 2, column 7: not UTF-8: ff"),
        (b'{"a":"\xed\xa0\x80"}', "line 1, column 7: not UTF-8"),
        (b'\xef\xbb\xbf{"a":1}', "line 1, column 1"),
        (b"", "line 1, column 1"),
        (b"{", "line 1, column 2"),
        (b'{"a":1} x', "line 1, column 9: Extra data"),
        (b'{"a":1,}', "line 1, column 7" if sys.version_info >= (3, 13) else "line 1, column 8"),
        (b'{"a":"\n"}', "line 1, column 7: Invalid control character"),
        (b"{'a':1}", "line 1, column 2"),
        (b'{"a":01}', "line 1, column 7"),
    ],
)
def test_malformed_json_error_reports_line_and_column(body, place) -> None:
    with pytest.raises(MalformedJson, match=place):
        parse_document(body)
    with pytest.raises(MalformedJson, match=place):
        parse_json(body)


raw_numbers = st.sampled_from(
    [
        *("1", "-0", "1.0", "0.10", "1e5", "1e16", "1e400", "9223372036854775807", "9223372036854775808"),
        *("18446744073709551615", "18446744073709551616", "1.8446744073709552e19", "1.8446744073709552e+19"),
    ]
)
raw_names = st.sampled_from(['"a"', '"b"', '"\\u0061"', '"\\ud800"', '"\\ud83d\\ude00"', '"é"'])
raw_values = st.recursive(
    raw_numbers | raw_names,
    lambda inner: st.one_of(
        st.lists(inner, max_size=3).map(lambda parts: f"[{','.join(parts)}]"),
        st.lists(st.tuples(raw_names, inner), max_size=3).map(
            lambda pairs: "{" + ",".join(f"{name}:{value}" for name, value in pairs) + "}"
        ),
    ),
    max_leaves=8,
)


@pytest.mark.parametrize(
    ("fault", "problem"),
    [
        (b'"k":{"b":1,"b":2}', 'the name "b" stands twice in one object'),
        (b'"k":18446744073709551616', "the integer 18446744073709551616 is outside the range of 64 bits"),
        (b'"k":-1e999', "the number -1e999 is outside the range of a double"),
        (b'"k":NaN', "NaN is no JSON number"),
        (b'"k":"\\ud800"', "a lone surrogate in a string"),
    ],
)
def test_error_late_in_a_large_body_is_reported_without_a_position(fault, problem) -> None:
    body = b'{"a":[' + b'"NaN",' * 50_000 + b"1]," + fault + b"}"
    with pytest.raises(MalformedJson) as caught:
        parse_json(body)
    assert caught.value.detail == problem


def test_excessive_nesting_late_in_a_large_body_is_rejected() -> None:
    body = b'{"a":[' + b'"x",' * 50_000 + _nested_json(100) + b"]}"
    with pytest.raises(InvalidDocument, match=r"^more than 100 levels"):
        parse_document(body)


def _result_or_error(parse):
    """Return the result of `parse`, or the message of the error that it raises."""
    try:
        return parse()
    except MalformedJson as refusal:
        return refusal.detail


@settings(max_examples=scale_example_count(500))
@given(raw_values, st.sampled_from(["", " "]))
def test_fast_path_accepts_what_the_strict_parser_accepts(value, space) -> None:
    body = f'{{"x":{space}{value}}}'.encode()
    assert _result_or_error(lambda: parse_document(body).normal) == _result_or_error(
        lambda: encode_json(parse_strictly(body))
    )


@pytest.mark.parametrize("value", ['{"a b": 1, "a b": 1}', "[1, 18446744073709551616]", "[1, 9223372036854775808]"])
def test_white_space_does_not_hide_what_orjson_silently_accepts(value: str) -> None:
    with pytest.raises(MalformedJson):
        parse_document(f'{{"x": {value}}}'.encode())


def test_escaped_surrogate_pair_is_accepted() -> None:
    assert parse_document(b'{"a":"\\ud83d\\ude00 \\\\ud800"}').normal == '{"a":"😀 \\\\ud800"}'.encode()


def test_long_digit_runs_in_strings_and_field_names_are_accepted() -> None:
    body = b'{"12345678901234567890123":"99999999999999999999"}'
    assert parse_document(body).normal == body


@pytest.mark.parametrize("body", [b"[]", b'"a"', b"1", b"null", b" [1]"])
def test_non_object_root_is_rejected(body) -> None:
    with pytest.raises(InvalidDocument, match="a document is a JSON object"):
        parse_document(body)


def _nested_json(levels, opening=b'{"a":', closing=b"}", core=b"{}"):
    return opening * (levels - 1) + core + closing * (levels - 1)


def test_nesting_is_limited_to_100_levels() -> None:
    assert parse_document(_nested_json(100)).normal == _nested_json(100)
    with pytest.raises(InvalidDocument, match="100 levels"):
        parse_document(_nested_json(101))
    mixed = b'{"a":' + _nested_json(100, b"[", b"]", b"[]") + b"}"
    with pytest.raises(InvalidDocument, match="100 levels"):
        parse_document(mixed)
    with pytest.raises(MalformedJson, match=r"line 1, column 101: more than 100 levels"):
        parse_json(b"[" * 101 + b"]" * 101)


def test_very_deep_nesting_is_rejected_with_its_position() -> None:
    for levels in (300, 900, 2_000, 100_000):
        with pytest.raises((InvalidDocument, MalformedJson), match="line 1, column 501: more than 100 levels"):
            parse_document(_nested_json(levels))
        with pytest.raises(MalformedJson, match="line 1, column 501: more than 100 levels"):
            parse_json(_nested_json(levels))


def test_sibling_arrays_do_not_count_towards_the_depth_limit() -> None:
    body = b'{"a":[' + b",".join([b"[]"] * 500) + b'],"b":"[[["}'
    assert parse_document(body).normal == body


@pytest.mark.extended
def test_size_limit_applies_to_the_normalized_document_without_its_id() -> None:
    text = "\u0436" * ((MIB - len('{"a":""}')) // 2)
    for id in ({}, {"_id": "i" * 512}, {"_id": {"a": 1, "b": "\u0436"}}):
        for spaces in (None, 2):
            assert parse_document(json.dumps({**id, "a": text}, indent=spaces).encode(), bytes_max=MIB).id == id.get(
                "_id"
            )
            with pytest.raises(TooLarge, match=f"{MIB} bytes: it has {1 + MIB}$"):
                parse_document(json.dumps({**id, "a": text + "x"}, indent=spaces).encode(), bytes_max=MIB)
    with pytest.raises(TooLarge, match="the limit of 30 bytes: it has 64"):
        parse_document(b'{"a":[1e15,1e15,1e15]}', bytes_max=30)


@pytest.mark.parametrize("text", [b"[1] ," * (MIB // 3), b" " * 4 * MIB])
def test_oversized_body_is_rejected_before_parsing(text: bytes) -> None:
    with pytest.raises(TooLarge, match=f"{MIB} bytes: it has {len(text)}$"):
        parse_document(text, bytes_max=MIB)


@pytest.mark.parametrize(
    ("body", "pointer"),
    [
        (b'{"$uuid":1}', "/$uuid"),
        (b'{"a":[1,{"$symbol":{}}]}', "/a/1/$symbol"),
        (b'{"a/b":{"~":{"$uuid":1}}}', "/a~1b/~0/$uuid"),
        (b'{"a":{"$date":"2024-01-01T00:00:00Z","b":1}}', "/a/$date"),
        (b'{"\\u0024uuid":1}', "/$uuid"),
        (b'{"$date":"2024-01-01T00:00:00Z"}', "/$date"),
    ],
)
def test_type_tags_are_reserved_field_names(body, pointer) -> None:
    with pytest.raises(InvalidName) as caught:
        parse_document(body)
    assert caught.value.pointer == pointer


def test_tagged_scalars_are_kept_as_written() -> None:
    body = b'{"a":{"$date":"2024-05-01T12:00:00+02:00"},"b":[{"$numberDecimal":"1.50"}],"c":"$"}'
    assert parse_document(body).normal == body


def test_tagged_scalar_with_invalid_content_is_rejected_with_its_pointer() -> None:
    with pytest.raises(InvalidDocument, match=r"\$date") as caught:
        parse_document(b'{"a":[{"$date":"yesterday"}]}')
    assert caught.value.pointer == "/a/0"


@pytest.mark.parametrize(
    "id_",
    [
        *([], [1], "é" * 1025, {"$date": "x"}, {"$oid": 1}),
        *({"$a": 1}, {"a": [{"$ref": "c"}]}, {"a": {"$oid": 1}}, {"a": "é" * 1025}, {"a": "x" * 100_000}),
    ],
)
def test_invalid_id_is_rejected(id_) -> None:
    with pytest.raises(InvalidId):
        check_id(id_)
    with pytest.raises((InvalidId, InvalidDocument, InvalidName)):
        parse_document(encode_json({"_id": id_}))


@pytest.mark.parametrize(
    "id_",
    [
        *(
            "a",
            "é" * 1024,
            "",
            "..",
            {"$ref": "c", "$id": 1},
            "a/b",
            "\0",
            0,
            -1.5,
            True,
            {"$oid": "65f0c0ffee65f0c0ffee65f0"},
        ),
        *({}, {"city": "Ulm", "street": "A"}, {"": None, "a": [[], {"b": 1.0}]}),
    ],
)
def test_scalars_and_objects_can_be_an_id(id_) -> None:
    assert check_id(id_) is id_


def test_binary_id_has_the_same_size_limit_as_a_string_id() -> None:
    with pytest.raises(InvalidId, match="2048"):
        check_id({"$binary": {"base64": "AAAA" * 800, "subType": "00"}})


def test_numerically_equal_ids_have_the_same_key() -> None:
    assert id_key(1) == id_key(1.0)
    assert id_key(1) != id_key(True)
    assert id_key(1) != id_key("1")


def test_id_is_parsed_as_a_string_unless_it_is_marked_as_json() -> None:
    assert parse_id("42") == "42"
    assert parse_id("42", is_json=True) == 42
    assert parse_id('{"$oid":"65f0c0ffee65f0c0ffee65f0"}', is_json=True) == {"$oid": "65f0c0ffee65f0c0ffee65f0"}
    assert parse_id("null", is_json=True) is NULL_ID
    with pytest.raises(InvalidId):
        parse_id("[]", is_json=True)
    with pytest.raises(MalformedJson):
        parse_id("nul", is_json=True)
    with pytest.raises(MalformedJson):
        parse_id('"\ud800"', is_json=True)
    with pytest.raises(InvalidId):
        parse_id("\ud800")


@pytest.mark.parametrize("name", ["a", "_x", "9", "A-b.c_d", "x" * 120])
def test_valid_name_is_accepted(name) -> None:
    assert parse_name(name) == name


@pytest.mark.parametrize("name", ["", "-a", ".a", "$a", "a b", "a/b", "ä", "x" * 121, "a\n"])
def test_invalid_name_is_rejected(name) -> None:
    with pytest.raises(InvalidName):
        parse_name(name)


@pytest.mark.parametrize(
    ("body", "pointer"),
    [
        (b'{"$uuid":1}', "/$uuid"),
        (b'{"a":1,"$end":1}', "/$end"),
        (b'{"a":[0,{"b/c~":[[{"$uuid":1}]]}]}', "/a/1/b~1c~0/0/0/$uuid"),
        (b'{"a":[0,{"b":0,"$date":1}]}', "/a/1/$date"),
        (b'{"a":[0,{"$date":"never"}]}', "/a/1"),
    ],
)
def test_invalid_field_name_or_tag_is_reported_with_its_pointer(body: bytes, pointer: str) -> None:
    with pytest.raises((InvalidName, InvalidDocument)) as caught:
        parse_document(body)
    assert caught.value.pointer == pointer


def test_dollar_sign_is_accepted_unless_it_starts_a_field_name() -> None:
    for value in ({"a": "$b"}, {"a": ["$b", "$c"]}, {"a": ',"$b":{"$c'}, {'"$': 1}, {"a$": {"b": '{"$'}}):
        assert parse_document(encode_json(value)).normal == encode_json(value)


def test_long_field_name_over_many_values_is_parsed_in_linear_time() -> None:
    """Each value and byte is visited once. Building a JSON pointer for every value would take gigabytes."""
    name = "k" * 400_000
    body = encode_json({"s": {"$date": "2020-01-01T00:00:00Z"}, name: [1] * 100_000})
    assert parse_document(body).normal == body


def _depth(value: object) -> int:
    below = value.values() if isinstance(value, dict) else value if isinstance(value, list) else None
    return 0 if below is None else 1 + max(map(_depth, below), default=0)


bracketed = st.text('[]{}"\\a', max_size=4)


@given(
    st.recursive(bracketed, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(bracketed, inner, max_size=3)),
    st.sampled_from([0, 90, 95, 98, 100, 110]),
    st.booleans(),
)
def test_depth_check_ignores_brackets_inside_strings(value, more, is_object) -> None:
    for _ in range(more):
        value = {"]": value, "[": 0} if is_object else ["]", value, "["]
    assert is_too_deep(value, encode_json(value)) == (_depth(value) > DOCUMENT_DEPTH_MAX)


@given(json_values.filter(lambda value: isinstance(value, dict)), st.sampled_from([0, 5, 99, 100, 240]))
def test_document_of_validates_a_value_the_same_way_as_parse_document(fields, more) -> None:
    for _ in range(more):
        fields = {"a": fields}
    body = encode_json(fields)
    expected = _outcome(lambda: parse_document(body))
    if _depth(fields) > DOCUMENT_DEPTH_MAX:
        # Only errors for parsed JSON text include a line and a column.
        kind, detail, pointer = expected
        expected = kind, detail.rpartition(": ")[2], pointer
    assert _outcome(lambda: document_from_value(fields)) == expected


def _outcome(parse):
    try:
        return parse()
    except InvalidRequest as refusal:
        return type(refusal), refusal.detail, refusal.pointer


@pytest.mark.parametrize("number", [1 << 63, (1 << 64) - 1])
def test_document_with_an_integer_outside_int64_is_rejected(number) -> None:
    with pytest.raises(MalformedJson):
        document_from_value({"_id": 1, "n": number})


def test_newer_type_tags_are_rejected_as_reserved_at_cluster_version_2() -> None:
    with pytest.raises(InvalidName, match=r"'\$numberDouble' is reserved for NaN and infinite doubles") as caught:
        parse_document(b'{"a":{"$numberDouble":"NaN"}}', level=2)
    assert caught.value.pointer == "/a/$numberDouble"


@pytest.mark.parametrize("word", ["9" * 20 + "-1", "550e8400-e29b-41d4-a716-446655440000", "-Infinity1", "NaN1"])
def test_invalid_number_with_trailing_characters_is_reported_at_its_start(word: str) -> None:
    with pytest.raises(MalformedJson, match="line 1, column 2"):
        parse_json(f"[{word}]]".encode())


@pytest.mark.parametrize("shift", range(30))
def test_error_is_reported_when_the_position_search_limit_falls_inside_a_number(shift: int) -> None:
    text = "[" + " " * (ERROR_SEARCH_CHARS_MAX - shift) + "-" + "9" * 20 + ".5e-3, NaN]"
    with pytest.raises(MalformedJson, match="NaN is no JSON number"):
        parse_json(text.encode())


def test_error_for_a_too_long_name_marks_the_name_as_truncated() -> None:
    with pytest.raises(InvalidName, match=r"'\.\.\. has 121 characters, and a name can have at most 120"):
        parse_name("a" * 121)


@given(
    st.tuples(
        st.sampled_from([0, 1, 1900, 2023, 2024]),
        *[st.integers(0, 2) | st.integers(last - 5, last) for last in (13, 32, 25, 61, 61)],
    ),
    st.sampled_from(["Z", ".123Z", ".1Z", "", "Z "]),
)
def test_date_in_a_document_is_accepted_exactly_if_it_can_be_parsed(fields, end) -> None:
    date = {"$date": "{:04}-{:02}-{:02}T{:02}:{:02}:{:02}".format(*fields) + end}
    text = json.dumps({"a": [date]}).encode()
    try:
        date_ms_of(date)
    except InvalidDocument:
        with pytest.raises(InvalidDocument):
            parse_document(text)
    else:
        parse_document(text)


@pytest.mark.parametrize("tag", ['"$date":"2024-05-01T12:00:00Z"', '"$oid":"65f0c0ffee65f0c0ffee65f0"'])
@pytest.mark.parametrize("form", ["{%s}", '{"a":{%s,"b":1}}', '{"a":{"b":1,%s}}', '{"a":[{%s},{"$uuid":1}]}'])
def test_type_tag_is_rejected_unless_it_is_the_only_field_of_a_nested_object(tag: str, form: str) -> None:
    with pytest.raises(InvalidName):
        parse_document((form % tag).encode())
