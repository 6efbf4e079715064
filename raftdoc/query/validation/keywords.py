"""Keywords about one value: its type, the value itself, its size.

Each function takes the value of the keyword and its location in the schema, and returns the check.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Any, Final, NoReturn

from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidRequest
from raftdoc.query.filters.allowance import value_count
from raftdoc.query.validation.fault import KeywordCheck, SchemaViolation, ValidationMeter, preview_value
from raftdoc.query.validation.formats import FORMATS
from raftdoc.query.validation.patterns import compile_schema_pattern
from raftdoc.query.values.literals import check_literal, exact_number, is_multiple, is_nan
from raftdoc.query.values.numbers import as_exact_integer, is_number
from raftdoc.query.values.order import unordered_key
from raftdoc.query.values.type_names import NUMBER_TYPES, TYPE_NAMES, type_name

CHARACTERS_PER_STEP: Final = 256
"""One step is charged for this much regex work: characters of the string times the pattern's cost per character."""
LIST_PREVIEW_LENGTH_MAX: Final = 200
"""The maximal number of characters for a list of values in a message."""

_FAST_PATH_TYPES: Final[dict[str, tuple[type, ...]]] = {
    "array": (list,),
    "boolean": (bool,),
    "integer": (int,),
    "null": (type(None),),
    "number": (int, float),
    "string": (str,),
}
"""The Python types that certainly belong to a JSON type. They decide most cases."""
_TYPES: Final = {
    "array": ("an array", frozenset({"array"})),
    "boolean": ("a boolean", frozenset({"bool"})),
    "integer": ("an integer", frozenset({"int", "long"})),
    "null": ("null", frozenset({"null"})),
    "number": ("a number", NUMBER_TYPES),
    "object": ("an object", frozenset({"object"})),
    "string": ("a string", frozenset({"string"})),
}


def reject_schema(detail: str, at: str) -> NoReturn:
    """Raise InvalidRequest for an error in a schema."""
    raise InvalidRequest(detail, pointer=at)


def require_nonempty_list(value: JsonValue, at: str, what: str) -> list[JsonValue]:
    """Check that a keyword has a non-empty array, and return it."""
    if not isinstance(value, list) or not value:
        reject_schema(f"{what} must be an array that has one element at least, not {preview_value(value)}", at)
    return value


def require_unique_names(value: JsonValue, at: str) -> list[str]:
    """Check that a keyword has an array of different names, which may be empty. Return it."""
    if not isinstance(value, list) or not all(isinstance(name, str) for name in value):
        reject_schema("an array of names is needed", at)
    names = [str(name) for name in value]
    if len(set(names)) != len(names):
        reject_schema("a name stands there twice", at)
    return names


def compile_type(value: JsonValue, at: str) -> KeywordCheck:
    names = require_nonempty_list(value, at, "type") if isinstance(value, list) else [value]
    for name in names:
        if not isinstance(name, str) or name not in _TYPES:
            reject_schema(f"there is no type {preview_value(name)}; there is: {', '.join(_TYPES)}", at)
    texts, accepted = zip(*[_TYPES[str(name)] for name in names], strict=True)
    plain = frozenset([kind for name in names for kind in _FAST_PATH_TYPES.get(str(name), ())])
    return _build_type_check(texts, frozenset[str]().union(*accepted), plain, at, takes_whole="integer" in names)


def compile_bson_type(value: JsonValue, at: str) -> KeywordCheck:
    names = [
        str(name) for name in (require_nonempty_list(value, at, "bsonType") if isinstance(value, list) else [value])
    ]
    for name in names:
        if name not in TYPE_NAMES:
            reject_schema(f"there is no bsonType {name[:60]!r}; there is: {', '.join(sorted(TYPE_NAMES))}", at)
    accepted = frozenset(names) | (NUMBER_TYPES if "number" in names else frozenset())
    if "long" in names:
        # Over HTTP and before cluster version 3, a small long is written as an int.
        accepted |= {"int"}
    return _build_type_check([f"of the type {name}" for name in names], accepted, frozenset(), at, takes_whole=False)


def _build_type_check(
    texts: Any, accepted: frozenset[str], plain: frozenset[type], at: str, *, takes_whole: bool
) -> KeywordCheck:
    """If `takes_whole` is set, any number without a fraction counts as an integer, whatever its type."""
    wanted = " or ".join(texts)

    def check(value: JsonValue, meter: ValidationMeter) -> SchemaViolation | None:
        if type(value) in plain:
            return None
        name = type_name(value)
        if name in accepted or (takes_whole and name in NUMBER_TYPES and is_multiple(exact_number(value), 1)):
            return None
        return SchemaViolation(f"must be {wanted}, not {preview_value(value)}", at)

    return check


# Values -------------------------------------------------------------------------------------------


def compile_enum(value: JsonValue, at: str) -> KeywordCheck:
    values = require_nonempty_list(value, at, "enum")
    check_literal(values, at)
    text = ", ".join(map(preview_value, values))
    wanted = (
        f"one of {text}" if len(text) <= LIST_PREVIEW_LENGTH_MAX else f"one of the {len(values)} values that enum lists"
    )
    return _build_allowed_values_check(values, wanted, at)


def compile_const(value: JsonValue, at: str) -> KeywordCheck:
    check_literal(value, at)
    return _build_allowed_values_check([value], preview_value(value), at)


def _build_allowed_values_check(values: list[JsonValue], wanted: str, at: str) -> KeywordCheck:
    identities = frozenset(map(unordered_key, values))

    def check(value: JsonValue, meter: ValidationMeter) -> SchemaViolation | None:
        if isinstance(value, list | dict):
            meter.spend(value_count(value))
        return (
            None
            if unordered_key(value) in identities
            else SchemaViolation(f"must be {wanted}, not {preview_value(value)}", at)
        )

    return check


# Numbers ------------------------------------------------------------------------------------------


def _require_number(value: JsonValue, at: str) -> Any:
    if not is_number(value):
        hint = "; it takes the place of the bound, as in every draft since 6" if isinstance(value, bool) else ""
        reject_schema(f"a number is needed, not {preview_value(value)}{hint}", at)
    check_literal(value, at)
    if is_nan(number := exact_number(value)):
        reject_schema("a number is needed, not NaN", at)
    return number


def make_bound_compiler(is_met: Callable[[Any, Any], bool], wanted: str) -> Callable[[JsonValue, str], KeywordCheck]:
    """Return the builder of the check for minimum, maximum or one of their exclusive forms."""

    def compile_bound(value: JsonValue, at: str) -> KeywordCheck:
        bound, text = _require_number(value, at), f"{wanted} {preview_value(value)}"

        def check(value: JsonValue, meter: ValidationMeter) -> SchemaViolation | None:
            if not is_nan(number := exact_number(value)) and is_met(number, bound):
                return None
            return SchemaViolation(f"must be {text}, not {preview_value(value)}", at)

        return check

    return compile_bound


def compile_multiple_of(value: JsonValue, at: str) -> KeywordCheck:
    divisor = _require_number(value, at)
    if not 0 < divisor < float("inf"):
        reject_schema(f"multipleOf must be above 0, not {preview_value(value)}", at)
    text = preview_value(value)

    def check(value: JsonValue, meter: ValidationMeter) -> SchemaViolation | None:
        if is_multiple(exact_number(value), divisor):
            return None
        return SchemaViolation(f"must be a multiple of {text}, not {preview_value(value)}", at)

    return check


# Sizes --------------------------------------------------------------------------------------------


def require_count(value: JsonValue, at: str) -> int:
    """Check that a keyword has a whole number that is not negative, and return it."""
    whole = as_exact_integer(value)
    if whole is None or whole < 0:
        reject_schema(f"a whole number of at least 0 is needed, not {preview_value(value)}", at)
    return whole


def make_size_compiler(unit: str, *, is_least: bool) -> Callable[[JsonValue, str], KeywordCheck]:
    """Return the builder of the check for minLength, maxItems and similar keywords."""

    def compile_size(value: JsonValue, at: str) -> KeywordCheck:
        bound = require_count(value, at)
        text = f"must have at {'least' if is_least else 'most'} {bound} {unit}{'' if bound == 1 else 's'}"
        is_met = operator.ge if is_least else operator.le

        def check(value: Any, meter: ValidationMeter) -> SchemaViolation | None:
            return None if is_met(len(value), bound) else SchemaViolation(f"{text}, not {len(value)}", at)

        return check

    return compile_size


def compile_unique_items(value: JsonValue, at: str) -> KeywordCheck | None:
    if not isinstance(value, bool):
        reject_schema(f"true or false is needed, not {preview_value(value)}", at)

    def check(value: list[JsonValue], meter: ValidationMeter) -> SchemaViolation | None:
        meter.spend(value_count(value))
        seen = set()
        for position, element in enumerate(value):
            seen.add(unordered_key(element))
            if len(seen) == position:
                return SchemaViolation(
                    f"must have no element twice, and {preview_value(element)} at {position} is one", at
                )
        return None

    return check if value else None


# Texts --------------------------------------------------------------------------------------------


def compile_pattern_keyword(value: JsonValue, at: str) -> KeywordCheck:
    if not isinstance(value, str):
        reject_schema(f"a pattern is a string, not {preview_value(value)}", at)
    pattern = compile_schema_pattern(value, at)
    text = f"must match {value}"

    def check(value: str, meter: ValidationMeter) -> SchemaViolation | None:
        meter.spend(len(value) * pattern.matching_cost // CHARACTERS_PER_STEP)
        return None if pattern.matches(value) else SchemaViolation(f"{text}, and {preview_value(value)} does not", at)

    return check


def compile_format(value: JsonValue, at: str) -> KeywordCheck:
    is_format = FORMATS.get(value) if isinstance(value, str) else None
    if is_format is None:
        reject_schema(
            f"the format {preview_value(value)} is not judged; use pattern, or one of {', '.join(FORMATS)}", at
        )
    wanted = f"must be {'an' if str(value)[0] in 'aeiou' and value not in ('uri', 'uuid') else 'a'} {value}"

    def check(value: str, meter: ValidationMeter) -> SchemaViolation | None:
        meter.spend(len(value) // CHARACTERS_PER_STEP)
        return None if is_format(value) else SchemaViolation(f"{wanted}, not {preview_value(value)}", at)

    return check
