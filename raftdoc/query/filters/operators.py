"""The operators of one field: turns `{field: {"$op": argument}}` into nodes."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final, NoReturn, cast

from raftdoc.document.field_names import DBREF_FIELDS, is_dbref
from raftdoc.document.path import Path
from raftdoc.document.tagged import binary_of, tag_of, try_parse_object_ids
from raftdoc.document.types import check_tagged
from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidDocument, InvalidQuery, format_for_message
from raftdoc.errors.mongo_codes import BAD_VALUE, FAILED_TO_PARSE, TYPE_MISMATCH
from raftdoc.limits import FILTER_DEPTH_MAX, FILTER_VALUES_MAX, INTEGER_MAX
from raftdoc.primitives.type_tags import BINARY_TAG
from raftdoc.query.filters.ast import (
    All,
    Always,
    And,
    ArraySize,
    BitsOp,
    BitTest,
    Compare,
    CompareOp,
    ElemMatch,
    Exists,
    FilterNode,
    In,
    Mod,
    Not,
    Or,
    Regex,
    TypeIs,
)
from raftdoc.query.filters.spatial import NEAR_OPERATORS, REGION_OPERATORS, parse_region_operator
from raftdoc.query.values.literals import check_literal, child_pointer, to_python_number
from raftdoc.query.values.numbers import as_exact_integer, is_number
from raftdoc.query.values.order import is_truthy
from raftdoc.query.values.regex import PATTERN_TAG, compile_query_pattern, is_pattern, split_regex_value
from raftdoc.query.values.type_names import INT32_MAX, TYPE_NAMES, TYPE_NUMBERS, type_name

REGEX_SYNTAX_HINT: Final = 'a pattern among values is written {"$regularExpression": {"pattern": "^a", "options": ""}}'

SIGN_BIT_POSITION: Final = 63
"""The sign bit of a 64-bit number. It also represents all higher positions."""

OperatorParser = Callable[[Path, JsonValue, str], FilterNode]


def is_operator_object(value: JsonValue) -> bool:
    """Return whether an object holds operators: its first field starts with `$` and is not a type tag other than the
    regex tag.
    """
    if not isinstance(value, dict) or not value or not next(iter(value)).startswith("$"):
        return False
    return tag_of(value) in (None, PATTERN_TAG) and not is_dbref(value)


def is_value_elem_match(spec: dict[str, JsonValue]) -> bool:
    """Return whether an `$elemMatch` applies operators to the element itself, rather than a filter to its fields."""
    first = next(iter(spec), "")
    if first in DBREF_FIELDS:
        return False
    return is_operator_object(spec) and first not in (
        "$and",
        "$or",
        "$nor",
        "$expr",
        "$jsonSchema",
        "$comment",
        "$where",
    )


def raise_invalid_query(detail: str, pointer: str, mongo_code: int = BAD_VALUE) -> NoReturn:
    raise InvalidQuery(detail, pointer=pointer, mongo_code=mongo_code)


def _make_comparison_parser(op: CompareOp) -> OperatorParser:
    def parse_comparison(path: Path, value: JsonValue, pointer: str) -> FilterNode:
        check_literal(value, pointer)
        return Compare(path, op, value)

    return parse_comparison


def _parse_ne(path: Path, value: JsonValue, pointer: str) -> FilterNode:
    return Not(_make_comparison_parser("$eq")(path, value, pointer))


def _parse_in(path: Path, value: JsonValue, pointer: str) -> FilterNode:
    if not isinstance(value, list):
        raise_invalid_query(f"$in and $nin need an array, not {type_name(value)}", pointer)
    if _are_scalars(value):
        return In(path, tuple(value))
    patterns: dict[int, FilterNode] = {}
    for offset, member in enumerate(value):
        if isinstance(member, dict):
            at = child_pointer(pointer, str(offset))
            if is_pattern(member):
                patterns[offset] = _parse_regex_literal(path, member, at)
            elif is_operator_object(member):
                raise_invalid_query(f"an array of $in or $nin cannot contain operators; {REGEX_SYNTAX_HINT}", at)
    if not patterns:
        check_literal(value, pointer)
        return In(path, tuple(value))
    values = [member for offset, member in enumerate(value) if offset not in patterns]
    check_literal(values, pointer)
    return Or((In(path, tuple(values)), *patterns.values()) if values else tuple(patterns.values()))


def _are_scalars(values: list[JsonValue]) -> bool:
    """Return whether all values are valid scalars, as in most long lists. This fast path builds no error pointers."""
    kinds = set(map(type, values))
    if list in kinds:
        return False
    if kinds == {dict} and try_parse_object_ids(values) is not None:
        return True
    try:
        for value in values if dict in kinds else ():
            if isinstance(value, dict):
                if tag_of(value) in (None, PATTERN_TAG):
                    return False
                check_tagged(value)
    except InvalidDocument:
        return False
    return True


def _check_list_length(values: list[JsonValue], count_max: int, pointer: str) -> None:
    if len(values) > count_max:
        raise_invalid_query(f"a list in a filter can have at most {count_max} values, not {len(values)}", pointer)


def _parse_nin(path: Path, value: JsonValue, pointer: str) -> FilterNode:
    return Not(_parse_in(path, value, pointer))


def _parse_exists(path: Path, value: JsonValue, pointer: str) -> FilterNode:
    check_literal(value, pointer)
    return Exists(path) if is_truthy(value) else Not(Exists(path))


def _parse_type(path: Path, value: JsonValue, pointer: str) -> FilterNode:
    wanted = value if isinstance(value, list) else [value]
    if not wanted:
        raise_invalid_query("$type needs at least one type", pointer, FAILED_TO_PARSE)
    return TypeIs(path, frozenset(_parse_type_alias(name, pointer) for name in wanted))


def _parse_type_alias(value: JsonValue, pointer: str) -> str:
    if isinstance(value, str):
        if value not in TYPE_NAMES:
            raise_invalid_query(f"{format_for_message(value)} is not the name of a type", pointer)
        return value
    if not is_number(value):
        raise_invalid_query(f"a type must be a name or a number, not {type_name(value)}", pointer, TYPE_MISMATCH)
    number = as_exact_integer(value)
    if number is None or number not in TYPE_NUMBERS:
        raise_invalid_query(f"{to_python_number(value)} is not the number of a type", pointer)
    return TYPE_NUMBERS[number]


def _parse_size(path: Path, value: JsonValue, pointer: str) -> FilterNode:
    size = as_exact_integer(value)
    if size is None or not 0 <= size <= INT32_MAX:
        raise_invalid_query(f"$size needs an integer from 0 to {INT32_MAX}, not {format_for_message(value)}", pointer)
    return ArraySize(path, size)


def _parse_mod(path: Path, value: JsonValue, pointer: str) -> FilterNode:
    if not isinstance(value, list) or len(value) != 2:
        raise_invalid_query("$mod needs an array of two numbers: the divisor and the remainder", pointer)
    check_literal(value, pointer)
    divisor, remainder = (
        _parse_mod_operand(part, child_pointer(pointer, str(offset))) for offset, part in enumerate(value)
    )
    if divisor == 0:
        raise_invalid_query("the divisor of $mod cannot be 0", child_pointer(pointer, "0"))
    return Mod(path, divisor, remainder)


def _parse_mod_operand(value: JsonValue, pointer: str) -> int:
    if not is_number(value) or not math.isfinite(to_python_number(value)):
        raise_invalid_query(f"$mod needs finite numbers, not {format_for_message(value)}", pointer)
    whole = int(to_python_number(value))
    if abs(whole) > INTEGER_MAX:
        raise_invalid_query("$mod needs numbers that fit in 64 bits", pointer)
    return whole


def _make_bits_parser(op: BitsOp) -> OperatorParser:
    def parse_bits(path: Path, value: JsonValue, pointer: str) -> FilterNode:
        if isinstance(value, list):
            positions = _parse_bit_positions(value, pointer)
            mask = sum({1 << min(position, SIGN_BIT_POSITION) for position in positions})
            return BitTest(path, op, mask, tuple(positions) if max(positions, default=0) > SIGN_BIT_POSITION else ())
        if isinstance(value, dict) and tag_of(value) == BINARY_TAG:
            check_literal(value, pointer)
            mask = int.from_bytes(binary_of(value)[1], "little")
        elif is_number(value):
            number = as_exact_integer(value)
            if number is None or number < 0:
                raise_invalid_query(
                    f"{op} needs a mask that is a whole number of at least 0, not {format_for_message(value)}",
                    pointer,
                    FAILED_TO_PARSE,
                )
            mask = number
        else:
            raise_invalid_query(
                f"{op} needs an array of positions, a number or binary data, not {type_name(value)}", pointer
            )
        return BitTest(path, op, mask)

    return parse_bits


def _parse_bit_positions(positions: list[JsonValue], pointer: str) -> list[int]:
    found = []
    for offset, value in enumerate(positions):
        position = as_exact_integer(value)
        if position is None or position < 0 or position > INT32_MAX:
            raise_invalid_query(
                f"the position of a bit must be an integer of at least 0, not {format_for_message(value)}",
                child_pointer(pointer, str(offset)),
            )
        found.append(position)
    return found


def _parse_regex_literal(path: Path, value: dict[str, JsonValue], pointer: str) -> FilterNode:
    source, options = split_regex_value(value, pointer)
    return parse_regex(path, {"$regex": source, "$options": options}, pointer)


def parse_regex(path: Path, spec: dict[str, JsonValue], pointer: str) -> Regex:
    """Parse the `$regex` and the `$options` in an object of operators."""
    source, own, options = spec["$regex"], "", spec.get("$options", "")
    if is_pattern(source):
        source, own = split_regex_value(source, child_pointer(pointer, "$regex"))
    if not isinstance(source, str):
        raise_invalid_query(f"$regex needs a string, not {type_name(source)}", child_pointer(pointer, "$regex"))
    if not isinstance(options, str):
        raise_invalid_query(f"$options needs a string, not {type_name(options)}", child_pointer(pointer, "$options"))
    return Regex(
        path, compile_query_pattern(source, own + options, child_pointer(pointer, "$regex"), finds_spans=False)
    )


_INEQUALITIES: Final = frozenset({"$ne", "$gt", "$gte", "$lt", "$lte"})
"""These operators reject an operator object or a regex as their value. `$eq` accepts both, because programs wrap
untrusted input in it.
"""

_UNSUPPORTED_TAG_HINTS: Final = {
    "$numberInt": "a plain number",
    "$uuid": '{"$binary": {"base64": ..., "subType": "04"}}',
}
"""Extended JSON tags that MongoDB's tools emit but documents never contain, each with the form to use instead."""


def _incomparable_reason(name: str, value: JsonValue) -> str | None:
    """Return the reason to reject a comparison with this value, or None. Taken as a plain object, such a value would
    match all documents or none.
    """
    if (tag := _find_unsupported_tag(value)) is not None:
        return f"{name} cannot compare with {tag}, which no document has: write {_UNSUPPORTED_TAG_HINTS[tag]}"
    if name not in _INEQUALITIES or not isinstance(value, dict):
        return None
    if is_pattern(value) or "$regex" in value:
        return f'{name} cannot have a regular expression: use {{"$regex": ...}}, or {{"$not": {{"$regex": ...}}}}'
    # An expression has a single operator. An object with several unknown `$` names, such as a DBRef, is meant as a
    # value.
    if is_operator_object(value) and (len(value) == 1 or not OPERATOR_PARSERS.keys().isdisjoint(value)):
        return (
            f"{name} needs a value, not the operator {format_for_message(next(iter(value)))}: "
            "use $not to negate an operator, and $expr to compute a value"
        )
    return None


def _find_unsupported_tag(value: JsonValue) -> str | None:
    """Return the first name of `_UNSUPPORTED_TAG_HINTS` at any depth."""
    if isinstance(value, list):
        has_containers = not {list, dict}.isdisjoint(map(type, value))
        members = value if has_containers and try_parse_object_ids(value) is None else []
    elif isinstance(value, dict) and tag_of(value) is None:
        if (first := next(iter(value), "")) in _UNSUPPORTED_TAG_HINTS:
            return first
        members = [*value.values()]
    else:
        return None
    for member in members:
        if isinstance(member, (list, dict)) and (tag := _find_unsupported_tag(member)) is not None:
            return tag
    return None


OPERATOR_PARSERS: Final[dict[str, OperatorParser]] = {
    "$eq": _make_comparison_parser("$eq"),
    "$gt": _make_comparison_parser("$gt"),
    "$gte": _make_comparison_parser("$gte"),
    "$lt": _make_comparison_parser("$lt"),
    "$lte": _make_comparison_parser("$lte"),
    "$ne": _parse_ne,
    "$in": _parse_in,
    "$nin": _parse_nin,
    "$exists": _parse_exists,
    "$type": _parse_type,
    "$size": _parse_size,
    "$mod": _parse_mod,
    "$bitsAllSet": _make_bits_parser("$bitsAllSet"),
    "$bitsAllClear": _make_bits_parser("$bitsAllClear"),
    "$bitsAnySet": _make_bits_parser("$bitsAnySet"),
    "$bitsAnyClear": _make_bits_parser("$bitsAnyClear"),
}

NestedFilterParser = Callable[[dict[str, JsonValue], str, int], FilterNode]
"""Parses the filter inside `$elemMatch`: (object, pointer, depth)."""


class FieldConditionParser:
    """Parses the operators of a field. `parse_object` is the parser of whole filters, for `$elemMatch`."""

    def __init__(self, parse_object: NestedFilterParser, listed_max: int) -> None:
        self._listed_max = listed_max
        self._parse_object = parse_object
        self.fault: InvalidQuery | None = None
        """A deferred error for syntax that is rejected in requests but may occur in older
        logs: see `Filter.validate_for_request`.
        """

    def parse_operators(self, path: Path, spec: dict[str, JsonValue], pointer: str, depth: int) -> FilterNode:
        """Return the conjunction of all operators of spec.

        Raises:
            InvalidQuery: an operator is unknown, or its argument is not valid.
        """
        if depth > FILTER_DEPTH_MAX:
            raise_invalid_query(f"a filter can have at most {FILTER_DEPTH_MAX} levels", pointer)
        children = [
            self._parse_operator(path, name, spec, child_pointer(pointer, name), depth)
            for name in spec
            if name not in ("$options", "$comment")
        ]
        if "$options" in spec and "$regex" not in spec:
            raise_invalid_query("$options can only be used with $regex", child_pointer(pointer, "$options"))
        return children[0] if len(children) == 1 else And(tuple(children))

    def parse_implicit_equality(self, path: Path, value: JsonValue, pointer: str) -> FilterNode:
        """Return the implicit equality condition for a value without an operator."""
        check_literal(value, pointer)
        self._defer_incomparable_error("a filter", value, pointer)
        return Compare(path, "$eq", value)

    def _defer_incomparable_error(self, name: str, value: JsonValue, pointer: str) -> None:
        if isinstance(value, list | dict) and (detail := _incomparable_reason(name, value)) is not None:
            self.fault = InvalidQuery(detail, pointer=pointer, mongo_code=BAD_VALUE)

    def _parse_operator(
        self, path: Path, name: str, spec: dict[str, JsonValue], pointer: str, depth: int
    ) -> FilterNode:
        value = spec[name]
        if (reader := OPERATOR_PARSERS.get(name)) is not None:
            if name in ("$in", "$nin") and isinstance(value, list):
                _check_list_length(value, self._listed_max, pointer)
            self._defer_incomparable_error(name, value, pointer)
            return reader(path, value, pointer)
        if name == "$regex":
            return parse_regex(path, spec, pointer.removesuffix("/$regex"))
        if name == PATTERN_TAG:
            return _parse_regex_literal(path, {name: value}, pointer.removesuffix(f"/{PATTERN_TAG}"))
        if name == "$not":
            return self._parse_not(path, value, pointer, depth)
        if name == "$elemMatch":
            return self._parse_elem_match(path, value, pointer, depth)
        if name == "$all":
            return self._parse_all(path, value, pointer, depth)
        if name in REGION_OPERATORS:
            return parse_region_operator(path, name, spec, pointer)
        if name in NEAR_OPERATORS:
            raise_invalid_query(f"{name} must be the first operator of a field, and cannot be inside another", pointer)
        raise_invalid_query(f"there is no operator {format_for_message(name)} for a field", pointer)

    def _parse_not(self, path: Path, value: JsonValue, pointer: str, depth: int) -> FilterNode:
        if not is_operator_object(value):
            raise_invalid_query('$not needs an object of operators, such as {"$gt": 5}', pointer)
        return Not(self.parse_operators(path, cast("dict[str, JsonValue]", value), pointer, depth + 1))

    def _parse_elem_match(self, path: Path, value: JsonValue, pointer: str, depth: int) -> FilterNode:
        if not isinstance(value, dict) or tag_of(value) not in (None, PATTERN_TAG):
            raise_invalid_query(f"$elemMatch needs an object, not {type_name(value)}", pointer)
        if is_value_elem_match(value):
            return ElemMatch(path, self.parse_operators((), value, pointer, depth + 1), is_value=True)
        return ElemMatch(path, self._parse_object(value, pointer, depth + 1), is_value=False)

    def _parse_all(self, path: Path, value: JsonValue, pointer: str, depth: int) -> FilterNode:
        if not isinstance(value, list):
            raise_invalid_query(f"$all needs an array, not {type_name(value)}", pointer)
        if not value:
            return Always(False)
        _check_list_length(value, FILTER_VALUES_MAX, pointer)
        is_elements = isinstance(value[0], dict) and next(iter(value[0]), "") == "$elemMatch"
        children = [
            self._parse_all_item(path, member, child_pointer(pointer, str(offset)), depth, is_elements=is_elements)
            for offset, member in enumerate(value)
        ]
        return All(path, tuple(children))

    def _parse_all_item(
        self, path: Path, member: JsonValue, pointer: str, depth: int, *, is_elements: bool
    ) -> FilterNode:
        if is_elements:
            if not isinstance(member, dict) or list(member) != ["$elemMatch"]:
                raise_invalid_query("$all needs either values or $elemMatch, not both", pointer)
            return self._parse_elem_match(path, member["$elemMatch"], child_pointer(pointer, "$elemMatch"), depth)
        if is_pattern(member):
            return _parse_regex_literal(path, member, pointer)
        if is_operator_object(member):
            raise_invalid_query(
                f"an array of $all cannot contain operators other than $elemMatch; {REGEX_SYNTAX_HINT}", pointer
            )
        return self.parse_implicit_equality(path, member, pointer)
