"""Operators on an array: `$push $addToSet $pop $pull $pullAll`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import is_
from typing import Any, Final

from raftdoc.document.field_names import is_operator_name
from raftdoc.document.order import sort_key
from raftdoc.document.path import MISSING, ValueOrMissing, get_path, is_object
from raftdoc.document.tagged import tag_of
from raftdoc.document.value import JsonValue
from raftdoc.errors import UpdateRefused, format_for_message
from raftdoc.errors.mongo_codes import BAD_VALUE, FAILED_TO_PARSE, TYPE_MISMATCH
from raftdoc.levels import Feature
from raftdoc.query.expressions.scope import SpecParseState
from raftdoc.query.filters.allowance import value_count
from raftdoc.query.filters.filter import Filter, parse_filter
from raftdoc.query.sort import SORT_FIELDS_MAX
from raftdoc.query.spec_size import SizeLimits
from raftdoc.query.updates.context import UpdateAction, UpdateContext
from raftdoc.query.updates.numbers import is_identical
from raftdoc.query.values.collation import Collation, with_collation
from raftdoc.query.values.literals import invalid_query_error
from raftdoc.query.values.numbers import as_exact_integer
from raftdoc.query.values.order import bulk_sort_key, flood_resistant_key
from raftdoc.query.values.regex import is_pattern
from raftdoc.query.values.type_names import type_name

_PUSH_MODIFIERS: Final = frozenset({"$each", "$position", "$slice", "$sort"})


ValueCheck = Callable[[JsonValue, str], None]
RemovalPredicate = Callable[[JsonValue, UpdateContext], bool]
ArraySorter = Callable[[list[JsonValue], UpdateContext], list[JsonValue]]


def _require_array(operator: str, value: ValueOrMissing, pointer: str, mongo_code: int = BAD_VALUE) -> list[JsonValue]:
    """Return the array that an operator changes.

    Raises:
        UpdateRefused: the value is not an array.
    """
    if isinstance(value, list):
        return value
    detail = f"{operator} needs an array, and another value stands there"
    raise UpdateRefused(detail, pointer=pointer, mongo_code=mongo_code)


def _as_integer(value: JsonValue) -> int | None:
    """Return a whole number of any numeric type as an int, or None for any other value."""
    if isinstance(value, dict):
        return as_exact_integer(value)
    if isinstance(value, bool) or not isinstance(value, int | float) or value != int(value):
        return None
    return int(value)


def has_decimal_option(operator: str, argument: JsonValue) -> bool:
    """Return whether a count or a direction is given as a decimal. Older releases reject that at apply time."""
    if type(argument) is not dict:
        return False
    options: list[JsonValue] = [argument] if operator == "$pop" else []
    if operator == "$push" and "$each" in argument:
        sort = argument.get("$sort")
        options = [*argument.values(), *(sort.values() if isinstance(sort, dict) else ())]
    return any(type_name(option) == "decimal" for option in options)


# $push --------------------------------------------------------------------------------------------


def parse_push(argument: JsonValue, pointer: str, check: ValueCheck, collation: Collation | None) -> UpdateAction:
    """Return the change for `$push`. `check` rejects values that cannot be stored.

    Raises:
        InvalidQuery: a clause does not exist, or has a wrong argument.
    """
    if not isinstance(argument, dict) or "$each" not in argument:
        check(argument, pointer)
        return _build_push_action([argument], None, [], pointer)
    for name in argument:
        if name not in _PUSH_MODIFIERS:
            raise invalid_query_error(f"there is no clause {format_for_message(name)} for $push", f"{pointer}/{name}")
    each = argument["$each"]
    if not isinstance(each, list):
        raise invalid_query_error(f"$each needs an array, not {type_name(each)}", f"{pointer}/$each")
    check(each, f"{pointer}/$each")
    position = _parse_integer_modifier(argument, "$position", pointer)
    rearrange: list[ArraySorter] = []
    if "$sort" in argument:
        rearrange.append(_parse_sort(argument["$sort"], f"{pointer}/$sort", with_collation(collation, bulk_sort_key)))
    length = _parse_integer_modifier(argument, "$slice", pointer)
    if length is not None:
        rearrange.append(lambda array, _application: array[:length] if length >= 0 else array[length:])
    return _build_push_action(each, position, rearrange, pointer)


def _parse_integer_modifier(argument: dict[str, JsonValue], name: str, pointer: str) -> int | None:
    if name not in argument:
        return None
    number = _as_integer(argument[name])
    if number is None:
        raise invalid_query_error(
            f"{name} needs an integer, not {format_for_message(argument[name])}", f"{pointer}/{name}"
        )
    return number


def _build_push_action(
    each: list[JsonValue], position: int | None, rearrange: Sequence[ArraySorter], pointer: str
) -> UpdateAction:
    def apply_push(value: ValueOrMissing, application: UpdateContext) -> ValueOrMissing:
        old: list[JsonValue] = [] if value is MISSING else _require_array("$push", value, pointer)
        new = list(old)
        at = len(new) if position is None else position
        new[at:at] = each
        for step in rearrange:
            new = step(new, application)
        same = _is_same if application.level >= Feature.NO_OP_UPDATES else is_
        is_same = value is not MISSING and len(new) == len(old) and all(map(same, new, old))
        return value if is_same else new

    return apply_push


def _is_same(left: JsonValue, right: JsonValue) -> bool:
    return left is right or is_identical(left, right)


def _parse_sort(argument: JsonValue, pointer: str, key_of: Callable[[JsonValue], Any]) -> ArraySorter:
    """Return the function for `$sort`: by whole elements (1, -1), or by paths in them."""
    if not isinstance(argument, dict) or tag_of(argument) is not None:
        direction = _parse_sort_direction(argument, pointer)
        return lambda array, _application: sorted(array, key=key_of, reverse=direction < 0)
    if not argument:
        raise invalid_query_error("$sort needs at least one path", pointer)
    if len(argument) > SORT_FIELDS_MAX:
        raise invalid_query_error(f"$sort can have at most {SORT_FIELDS_MAX} paths, not {len(argument)}", pointer)
    steps: list[tuple[tuple[str, ...], bool]] = []
    for text, value in argument.items():
        path = tuple(text.split("."))
        if "" in path or is_operator_name(text):
            raise invalid_query_error(f"{format_for_message(text)} is not a path to sort by", f"{pointer}/{text}")
        steps.append((path, _parse_sort_direction(value, f"{pointer}/{text}") < 0))
    steps.reverse()

    def sort_array(array: list[JsonValue], application: UpdateContext) -> list[JsonValue]:
        new = list(array)
        for path, is_descending in steps:
            found = [_value_at(element, path) for element in new]
            application.charge(sum(map(value_count, found)), pointer)
            new = _sort_by_keys(new, [*map(key_of, found)], is_descending=is_descending)
        return new

    return sort_array


def _parse_sort_direction(value: JsonValue, pointer: str) -> int:
    number = _as_integer(value)
    if number not in (1, -1):
        raise invalid_query_error(
            f'$sort needs 1 or -1, or an object such as {{"score": -1}}, not {format_for_message(value)}', pointer
        )
    return number


def _sort_by_keys(array: list[JsonValue], keys: list[Any], *, is_descending: bool) -> list[JsonValue]:
    """Return an array in the order that these keys of its elements give."""
    # The sort is stable, even in reverse, so ties keep the order from the less significant paths.
    return [array[offset] for offset in sorted(range(len(array)), key=keys.__getitem__, reverse=is_descending)]


def _value_at(element: JsonValue, path: tuple[str, ...]) -> JsonValue:
    found = get_path(element, path) if is_object(element) else MISSING
    return None if found is MISSING else found


# $addToSet ----------------------------------------------------------------------------------------


def parse_add_to_set(argument: JsonValue, pointer: str, check: ValueCheck, collation: Collation | None) -> UpdateAction:
    """Return the change for `$addToSet`.

    Raises:
        InvalidQuery: `$each` has no array, or there is another member next to it.
    """
    each: list[JsonValue] = [argument]
    if isinstance(argument, dict) and next(iter(argument), None) == "$each":
        given = argument["$each"]
        if not isinstance(given, list):
            raise invalid_query_error(
                f"$each needs an array, not {type_name(given)}", f"{pointer}/$each", TYPE_MISMATCH
            )
        if len(argument) > 1:
            raise invalid_query_error("$addToSet has no clause except $each", pointer)
        each = given
    check(each, pointer)
    key_of = with_collation(collation, flood_resistant_key)

    def apply_add_to_set(value: ValueOrMissing, application: UpdateContext) -> ValueOrMissing:
        old: list[JsonValue] = [] if value is MISSING else _require_array("$addToSet", value, pointer)
        known = {key_of(element) for element in old}
        new = list(old)
        for element in each:
            key = key_of(element)
            if key not in known:
                known.add(key)
                new.append(element)
        return value if value is not MISSING and len(new) == len(old) else new

    return apply_add_to_set


# $pop, $pull, $pullAll ----------------------------------------------------------------------------


def parse_pop(argument: JsonValue, pointer: str) -> UpdateAction:
    """Return the change for `$pop`: 1 removes the last element, and -1 the first.

    Raises:
        InvalidQuery: the argument is another value.
    """
    if _as_integer(argument) not in (1, -1):
        raise invalid_query_error(f"$pop needs 1 or -1, not {format_for_message(argument)}", pointer, FAILED_TO_PARSE)
    takes_last = _as_integer(argument) == 1

    def apply_pop(value: ValueOrMissing, application: UpdateContext) -> ValueOrMissing:
        if value is MISSING:
            return value
        array = _require_array("$pop", value, pointer, TYPE_MISMATCH)
        if not array:
            return value
        return array[:-1] if takes_last else array[1:]

    return apply_pop


def parse_pull_all(argument: JsonValue, pointer: str, collation: Collation | None) -> UpdateAction:
    """Return the change for `$pullAll`.

    Raises:
        InvalidQuery: the argument is not an array.
    """
    if not isinstance(argument, list):
        raise invalid_query_error(f"$pullAll needs an array, not {type_name(argument)}", pointer)
    key_of = with_collation(collation, flood_resistant_key)
    unwanted = {key_of(element) for element in argument}
    return _build_pull_action("$pullAll", pointer, lambda element, _: key_of(element) in unwanted)


def parse_pull(
    argument: JsonValue, pointer: str, limits: SizeLimits, collation: Collation | None
) -> tuple[UpdateAction, Filter | None]:
    """Return the change for `$pull`, and its filter: for conditions on a value, or on the members of an object.

    Raises:
        InvalidQuery: the condition is not a filter.
    """
    if not isinstance(argument, dict) or not (is_object(argument) or is_pattern(argument)):
        key_of = with_collation(collation, sort_key)
        key = key_of(argument)
        return _build_pull_action("$pull", pointer, lambda element, _: key_of(element) == key), None
    if is_operator_name(next(iter(argument), "")) and not _is_logical_operator(argument):
        condition = parse_filter({"element": argument}, pointer, reading=SpecParseState(collation), limits=limits)
        return _build_pull_action("$pull", pointer, _build_value_predicate(condition, pointer), condition), condition
    condition = parse_filter(argument, pointer, reading=SpecParseState(collation), limits=limits)

    def should_remove(element: JsonValue, application: UpdateContext) -> bool:
        return isinstance(element, dict) and is_object(element) and application.matches(element, condition, pointer)

    return _build_pull_action("$pull", pointer, should_remove, condition), condition


def _build_value_predicate(condition: Filter, pointer: str) -> RemovalPredicate:
    return lambda element, application: application.matches({"element": element}, condition, pointer)


def _is_logical_operator(argument: dict[str, JsonValue]) -> bool:
    return next(iter(argument)) in ("$and", "$or", "$nor", "$expr")


def _build_pull_action(
    operator: str, pointer: str, is_unwanted: RemovalPredicate, condition: Filter | None = None
) -> UpdateAction:
    tests = 1 if condition is None else condition.condition_count

    def apply_pull(value: ValueOrMissing, application: UpdateContext) -> ValueOrMissing:
        if value is MISSING:
            return value
        array = _require_array(operator, value, pointer)
        application.charge(tests * len(array), pointer)
        left = [element for element in array if not is_unwanted(element, application)]
        return value if len(left) == len(array) else left

    return apply_pull
