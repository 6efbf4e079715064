"""Collection schemas: each keyword, agreement with the reference implementation, and invalid schemas."""

from __future__ import annotations

from typing import Any

import orjson
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from jsonschema import Draft202012Validator

from raftdoc.errors import InvalidRequest, RaftdocError, UnknownOption
from raftdoc.limits import RULE_STEPS_MAX
from raftdoc.query.collections.options import build_initial_options, check_options, merge_options
from raftdoc.query.validation.formats import FORMATS
from raftdoc.query.validation.patterns import compile_schema_pattern
from raftdoc.query.validation.rules import CollectionRules
from tests.support.long import scale_example_count


def violation_message(schema: Any, document: dict[str, Any]) -> str | None:
    """Return the message for the document's schema violation, or None if the document is valid."""
    check_options({"schema": schema})
    fault = CollectionRules(orjson.dumps(merge_options({}, {"schema": schema}))).find_violation(
        orjson.dumps({"_id": 1, **document})
    )
    return None if fault is None else fault.message


ADDRESS = {"properties": {"address": {"properties": {"zip": {"type": "string", "pattern": "^[0-9]{5}$"}}}}}
TREE = {
    "$ref": "#/$defs/node",
    "$defs": {"node": {"properties": {"left": {"$ref": "#/$defs/node"}, "n": {"type": "integer"}}}},
}


@pytest.mark.parametrize(
    ("schema", "document", "text"),
    [
        (ADDRESS, {"address": {"zip": "12345"}}, None),
        (ADDRESS, {"address": {"zip": 12}}, "/address/zip must be a string, not 12"),
        (ADDRESS, {"address": {"zip": "12"}}, '/address/zip must match ^[0-9]{5}$, and "12" does not'),
        ({"required": ["a~/b"]}, {}, "/a~0~1b is missing"),
        ({"additionalProperties": False, "properties": {"a": {}}}, {"a": 1}, None),
        ({"additionalProperties": False, "properties": {"a": {}}}, {"b": 1}, "/b must not be there"),
        ({"maxProperties": 1}, {"a": 1, "b": 2}, "the document must have at most 1 member, not 2"),
        ({"properties": {"_id": {"type": "string"}}}, {}, "/_id must be a string, not 1"),
        ({"properties": {"n": {"exclusiveMinimum": 0}}}, {"n": 0}, "/n must be above 0, not 0"),
        ({"properties": {"n": {"multipleOf": 0.01}}}, {"n": 19.99}, None),
        ({"properties": {"n": {"multipleOf": 0.01}}}, {"n": 1.005}, "/n must be a multiple of 0.01, not 1.005"),
        ({"properties": {"n": {"type": "number", "minimum": 2}}}, {"n": {"$numberDecimal": "2.5"}}, None),
        ({"properties": {"n": {"type": "object"}}}, {"n": {"$oid": "0" * 24}}, "/n must be an object, not "),
        ({"properties": {"at": {"bsonType": "date"}}}, {"at": {"$date": "2024-05-01T12:00:00Z"}}, None),
        ({"properties": {"at": {"bsonType": "date"}}}, {"at": 5}, "/at must be of the type date, not 5"),
        ({"properties": {"n": {"bsonType": "long"}}}, {"n": 5}, None),
        ({"properties": {"n": {"bsonType": "long"}}}, {"n": 5.0}, "/n must be of the type long, not 5.0"),
        ({"properties": {"n": {"bsonType": "int"}}}, {"n": 1 << 31}, "/n must be of the type int, not 2147483648"),
        ({"properties": {"at": {"format": "date-time"}}}, {"at": "today"}, '/at must be a date-time, not "today"'),
        ({"properties": {"s": {"enum": ["a", None]}}}, {"s": "b"}, '/s must be one of "a", null, not "b"'),
        ({"properties": {"s": {"const": {"a": 1, "b": 2}}}}, {"s": {"b": 2.0, "a": 1}}, None),
        ({"properties": {"t": {"uniqueItems": True}}}, {"t": [1, "1", 1.0]}, "/t must have no element twice, and 1.0"),
        ({"properties": {"t": {"items": {"type": "string"}}}}, {"t": ["a", 2]}, "/t/1 must be a string, not 2"),
        ({"properties": {"t": {"contains": {"const": 1}}}}, {"t": [2]}, "/t must have at least 1 of the elements that"),
        ({"propertyNames": {"maxLength": 2}}, {"abc": 1}, "/abc has a name that must have at most 2 characters, not 3"),
        ({"dependentRequired": {"a": ["b"]}}, {"a": 1}, "/b is missing"),
        ({"properties": {"v": {"type": ["string", "null"]}}}, {"v": []}, "/v must be a string or null, not an array"),
        (
            {"properties": {"v": {"anyOf": [{"type": "string"}, {"type": "null"}]}}},
            {"v": 1},
            "/v must be a string, not 1, or must be null, not 1",
        ),
        ({"properties": {"v": {"oneOf": [{"minimum": 1}, {"minimum": 2}]}}}, {"v": 3}, "/v must meet one of the 2"),
        ({"if": {"required": ["a"]}, "then": {"required": ["b"]}}, {"a": 1}, "/b is missing"),
        ({"not": {"required": ["a"]}}, {"a": 1}, "the document must not meet the schema of not"),
        (TREE, {"left": {"left": {"n": 1.5}}}, "/left/left/n must be an integer, not 1.5"),
        (False, {}, "the document must not be there"),
    ],
)
def test_violation_message_names_the_pointer_the_rule_and_the_value(
    schema: Any, document: Any, text: str | None
) -> None:
    found = violation_message(schema, document)
    assert (found is None) if text is None else (found is not None and found.startswith(text)), found


@pytest.mark.parametrize(
    ("schema", "pointer", "detail"),
    [
        ({"patern": "a"}, "/schema/patern", "use 'pattern'"),
        ({"properties": {"a": {"minLenght": 1}}}, "/schema/properties/a/minLenght", "use 'minLength'"),
        ({"allOf": [{"unevaluatedProperties": False}]}, "/schema/allOf/0/unevaluatedProperties", "is not judged"),
        ({"format": "iri"}, "/schema/format", "use pattern, or one of date, date-time"),
        ({"type": "int"}, "/schema/type", "there is: array, boolean, integer"),
        ({"exclusiveMinimum": True}, "/schema/exclusiveMinimum", "a number is needed"),
        ({"pattern": "(?=a)"}, "/schema/pattern", "looks around"),
        ({"pattern": r"\p{L}"}, "/schema/pattern", "depends on the version of Unicode"),
        ({"$ref": "#/$defs/none"}, "/schema/$ref", "there is nothing at #/$defs/none"),
        # Only ASCII digits form an index, because the set of other digits depends on the Python version.
        ({"allOf": [{}], "$ref": "#/allOf/٠"}, "/schema/$ref", "there is nothing at #/allOf/٠"),
        ({"allOf": [{}], "$ref": "#/allOf/" + "9" * 5000}, "/schema/$ref", "there is nothing at #/allOf/9"),
        ({"$ref": "https://example.org/a"}, "/schema/$ref", "leads into the same schema"),
        ({"$ref": "#"}, "/schema", "leads back to itself"),
        ({"$defs": {"a": {"anyOf": [{"$ref": "#/$defs/a"}]}}}, "/schema/$defs/a", "leads back to itself"),
        ({"$schema": "http://json-schema.org/draft-04/schema#"}, "/schema/$schema", "is no draft that is judged"),
        ({"minContains": 1}, "/schema", "need contains"),
        ({"allOf": [{"pattern": "a"}] * 101}, "/schema/allOf/100", "at most 100 patterns"),
        ([], "/schema", "a schema is an object, true or false, not an array"),
    ],
)
def test_invalid_or_unsupported_schema_is_rejected_with_its_pointer_and_a_hint(
    schema: Any, pointer: str, detail: str
) -> None:
    with pytest.raises(InvalidRequest) as caught:
        check_options({"schema": schema})
    assert caught.value.pointer == pointer
    assert detail in caught.value.detail


def test_ref_with_sibling_keywords_is_rejected_only_in_old_drafts() -> None:
    schema = {"properties": {"a": {"$ref": "#/definitions/a", "minimum": 1}}, "definitions": {"a": {}}}
    check_options({"schema": schema})
    with pytest.raises(InvalidRequest, match="put it into allOf"):
        check_options({"schema": {"$schema": "http://json-schema.org/draft-07/schema#", **schema}})


def test_unknown_or_inconsistent_collection_options_are_rejected() -> None:
    with pytest.raises(UnknownOption, match="use 'schema'"):
        check_options({"shema": {}})
    with pytest.raises(InvalidRequest, match='refuse or warn, not "ignore"'):
        check_options({"on_violation": "ignore"})
    with pytest.raises(InvalidRequest, match="can only be used with a schema"):
        merge_options({}, {"on_violation": "warn"})
    assert merge_options({"schema": {}, "on_violation": "warn"}, {"schema": None}) == {}


def test_excessive_validation_work_is_reported_as_a_violation_not_a_crash() -> None:
    many = {"$defs": {"0": {}} | {str(n): {"allOf": [{"$ref": f"#/$defs/{n - 1}"}] * 2} for n in range(1, 25)}}
    assert f"takes more than {RULE_STEPS_MAX} steps" in str(violation_message({**many, "$ref": "#/$defs/24"}, {}))
    chain = {"$defs": {"0": {}} | {str(n): {"$ref": f"#/$defs/{n - 1}"} for n in range(1, 400)}}
    assert "schemas too deep in each other" in str(violation_message({**chain, "$ref": "#/$defs/399"}, {}))
    deep: Any = 1.5
    for _ in range(98):
        deep = {"left": deep}
    assert violation_message(TREE, {"left": deep}) is None


# Against the reference implementation -------------------------------------------------------------

_scalars = st.none() | st.booleans() | st.integers(-3, 5) | st.sampled_from([0.5, 1.0, 2.5, "", "a", "ab", "abc", "b1"])
_names = st.sampled_from(["a", "b", "ab"])
values = st.recursive(
    _scalars, lambda inner: st.lists(inner, max_size=4) | st.dictionaries(_names, inner, max_size=3), max_leaves=8
)
_counts = st.integers(0, 3)
_simple = st.fixed_dictionaries(
    {},
    optional={
        "type": st.sampled_from(
            ["string", "number", "integer", "object", "array", "null", "boolean", ["null", "array"]]
        ),
        "enum": st.lists(values, min_size=1, max_size=3),
        "const": values,
        "minimum": st.integers(-2, 3),
        "maximum": st.integers(-2, 3),
        "exclusiveMinimum": st.integers(-2, 3),
        "exclusiveMaximum": st.integers(-2, 3),
        "multipleOf": st.integers(1, 3),
        "minLength": _counts,
        "maxLength": _counts,
        "pattern": st.sampled_from(["^a", "b$", "[0-9]", "^(a|ab)$", "."]),
        "minItems": _counts,
        "maxItems": _counts,
        "uniqueItems": st.booleans(),
        "minProperties": _counts,
        "maxProperties": _counts,
        "required": st.lists(_names, unique=True, max_size=2),
        "dependentRequired": st.dictionaries(_names, st.lists(_names, unique=True, max_size=2), max_size=2),
    },
)


def _with_schemas(inner: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    several = st.lists(inner, min_size=1, max_size=3)
    contains = st.fixed_dictionaries({"contains": inner}, optional={"minContains": _counts, "maxContains": _counts})
    condition = st.fixed_dictionaries({"if": inner}, optional={"then": inner, "else": inner})
    others = st.fixed_dictionaries(
        {},
        optional={
            "properties": st.dictionaries(_names, inner, max_size=2),
            "patternProperties": st.dictionaries(st.sampled_from(["^a", "b"]), inner, max_size=2),
            "additionalProperties": inner,
            "propertyNames": inner,
            "prefixItems": several,
            "items": inner,
            "allOf": several,
            "anyOf": several,
            "oneOf": several,
            "not": inner,
            "dependentSchemas": st.dictionaries(_names, inner, max_size=2),
        },
    )
    return st.builds(lambda *parts: {name: part[name] for part in parts for name in part}, _simple, others) | st.builds(
        lambda *parts: {name: part[name] for part in parts for name in part}, contains, condition, others
    )


schemas = st.recursive(_simple | st.booleans(), _with_schemas, max_leaves=6)


@pytest.mark.extended
@settings(max_examples=scale_example_count(400), deadline=None)
@given(schemas, st.dictionaries(_names, values, max_size=3))
def test_validation_agrees_with_the_reference_implementation(schema: Any, document: dict[str, Any]) -> None:
    assert (violation_message(schema, document) is None) == Draft202012Validator(schema).is_valid(document)


# Patterns and formats -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("pattern", "matching", "others"),
    [
        ("^[0-9]{5}$", ["12345"], ["1234", "12345\n", "a12345"]),
        (r"^\d+(\.\d{2})?$", ["1", "1.25"], ["1.2", "\u0661"]),
        (r"^[\w.+-]+@[\w-]+\.[\w.]+$", ["a.b+c@x-y.com"], ["a@b"]),
        (".", ["a"], ["\n", "\u2028", ""]),
        (r"^\S+$", ["ab\u200b"], ["a\u00a0b", "a b"]),
        (r"\bfoo\b", ["a foo b"], ["afoo"]),
        (r"^[\]\-a]+$", ["]-a"], ["b"]),
        (r"\u0041\x42\u{43}", ["ABC"], ["abc"]),
        ("^(?<year>[0-9]{4})-(?:x|y)$", ["2020-x"], ["2020-z"]),
        ("é|[ß-ü]", ["é", "ä"], ["e"]),
        ("^([a-z]|[xX])$", ["x", "X"], ["Y"]),
        (r"^(\d|[kK]|[Ss])$", ["1", "k", "K", "s", "S"], ["\u212a", "\u017f"]),
        (r"^[kK]{2}[^sS]$", ["kK\u017f"], ["kKs", "Ka"]),
    ],
)
def test_schema_patterns_follow_ecma_262_semantics(pattern: str, matching: list[str], others: list[str]) -> None:
    compiled = compile_schema_pattern(pattern, "")
    assert [text for text in matching + others if compiled.matches(text)] == matching


@pytest.mark.parametrize("digit", ["\N{ARABIC-INDIC DIGIT THREE}", "\U00011f53"])
def test_pattern_syntax_treats_only_ascii_digits_as_digits(digit: str) -> None:
    """Every replica compiles the pattern, and newer Pythons know more digits. The second one is new in 3.12."""
    with pytest.raises(RaftdocError, match="begins no repeat"):
        compile_schema_pattern(f"a{{{digit}}}", "")
    assert compile_schema_pattern(rf"^\0{digit}\t{digit}$", "").matches(f"\0{digit}\t{digit}")


def test_digit_may_follow_any_control_escape_except_backslash_zero() -> None:
    assert compile_schema_pattern(r"^\t1[\r\n0-9]$", "").matches("\t15")
    with pytest.raises(RaftdocError, match="there is no"):
        compile_schema_pattern(r"\01", "")


@given(st.text(alphabet=r"ab(){}[]\^$.*+?|-,0129:=!<dwsbupx", max_size=12))
def test_any_pattern_either_compiles_or_raises_a_raftdoc_error(pattern: str) -> None:
    try:
        compile_schema_pattern(pattern, "").matches("ab")
    except RaftdocError:
        return


@pytest.mark.parametrize(
    ("name", "good", "bad"),
    [
        ("date", ["2024-02-29"], ["2023-02-29", "2024-2-29", "2024-02-29T"]),
        ("time", ["10:00:00Z", "23:59:60Z", "01:59:60.5+02:00"], ["10:00Z", "10:00:60Z", "10:00:00", "24:00:00Z"]),
        ("date-time", ["2024-05-01T12:00:00.25+02:00", "2024-05-01t12:00:00z"], ["2024-05-01 12:00:00Z", "today"]),
        ("uuid", ["018bcfe5-6800-7abc-8def-0123456789AB"], ["018bcfe568007abc8def0123456789ab"]),
        ("ipv4", ["127.0.0.1"], ["127.0.0.256", "127.0.1", "01.2.3.4", "1.2.3.4."]),
        (
            "ipv6",
            ["::", "::1", "2001:db8::1", "1:2:3:4:5:6:7:8", "::ffff:1.2.3.4"],
            ["1:2", ":::", "1::2::3", "1.2.3.4"],
        ),
        ("email", ["a.b+c@example.org"], ["a@", "a b@example.org", "a@-x"]),
        ("hostname", ["example.org", "a"], ["-a", "a..b", "a_b", "a" * 64]),
        ("uri", ["https://example.org/a?b=%20", "urn:x:y"], ["example.org", "http://a b", "http://%zz"]),
    ],
)
def test_each_format_accepts_valid_strings_and_rejects_invalid_ones(name: str, good: list[str], bad: list[str]) -> None:
    assert [text for text in good + bad if FORMATS[name](text)] == good


def test_distribution_options_are_validated_and_fixed_at_creation() -> None:
    assert build_initial_options({"near": "/", "whole": False}) == {"near": "/"}
    assert build_initial_options({"near": None, "whole": True}) == {"whole": True}
    for options, pointer in (({"near": "ab"}, "/near"), ({"near": "0"}, "/near"), ({"whole": 1}, "/whole")):
        with pytest.raises(InvalidRequest) as caught:
            check_options(options)
        assert caught.value.pointer == pointer
    with pytest.raises(InvalidRequest, match="no meaning in a whole collection"):
        check_options({"near": "/", "whole": True})
    assert merge_options({"near": "/"}, {"near": "/", "schema": {}}) == {
        "near": "/",
        "schema": {},
        "on_violation": "refuse",
    }
    assert merge_options({"near": "/", "schema": {}, "on_violation": "warn"}, {"schema": None}) == {"near": "/"}
    for changes in ({"near": None}, {"whole": True}):
        with pytest.raises(InvalidRequest, match="only be set when the collection is created"):
            merge_options({"near": "/"}, changes)
