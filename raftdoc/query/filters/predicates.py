"""Tests of one value: each operator as a closure that is made once per filter, for the values at its path.

Comparisons stay within one type class. Null equals null and missing. NaN equals NaN, and is neither
less nor greater than a number. MinKey and MaxKey compare with all values, also with a missing one.

The tests run for every document, so number and string tests start with a cheap type check. Tests that compare
potentially large values charge the allowance.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable
from decimal import Decimal
from typing import Any, Final, TypeAlias

from raftdoc.document.order import rank_of, sort_key
from raftdoc.document.path import MISSING, ValueOrMissing
from raftdoc.document.tagged import binary_of, regex_of, tag_of, tagged_number_of
from raftdoc.document.types import (
    FORMS_BY_TAG,
    NAN_SORT_KEY,
    NUMBER_TAGS,
    RANK_ARRAY,
    RANK_BINARY,
    RANK_MAX_KEY,
    RANK_MIN_KEY,
    RANK_NULL,
    RANK_NUMBER,
    TYPES_BY_TAG,
)
from raftdoc.primitives.type_tags import BINARY_TAG, REGEX_TAG
from raftdoc.query.filters.allowance import (
    COMPARED_BYTES_PER_TEST,
    KEY_BYTES_PER_TEST,
    TAGGED_VALUE_COST,
    MatchBudget,
    json_size,
)
from raftdoc.query.filters.ast import (
    LARGE_VALUE_RANKS,
    BitTest,
    CollatedComparison,
    Compare,
    CompareOp,
    In,
    Mod,
    Regex,
    TypeIs,
)
from raftdoc.query.values.numbers import as_exact_integer, is_number, truncate_to_long
from raftdoc.query.values.order import flood_resistant_key
from raftdoc.query.values.type_names import NUMBER_TYPES, type_name

ValueTest: TypeAlias = Callable[[ValueOrMissing], bool]

COMPARATORS: Final[dict[CompareOp, Callable[[Any, Any], bool]]] = {
    "$eq": operator.eq,
    "$gt": operator.gt,
    "$gte": operator.ge,
    "$lt": operator.lt,
    "$lte": operator.le,
}


def make_compare_test(node: Compare, allowance: MatchBudget) -> ValueTest:
    """Return the test for `$eq $gt $gte $lt $lte` with one value."""
    value, compare = node.value, COMPARATORS[node.op]
    if value is None:
        is_wanted = node.op in ("$eq", "$gte", "$lte")
        return lambda reached: is_wanted and (reached is None or reached is MISSING)
    if isinstance(value, bool):
        return lambda reached: type(reached) is bool and compare(reached, value)
    if isinstance(value, str):
        return _make_string_test(node.op, value)
    if isinstance(value, int | float):
        return _make_number_test(node.op, value, allowance)
    wanted = sort_key(value)
    if wanted == NAN_SORT_KEY:
        is_wanted = node.op in ("$eq", "$gte", "$lte")
        return lambda reached: is_wanted and _is_nan(reached)
    if wanted[0] == RANK_NUMBER:
        return _make_number_test(node.op, wanted[1], allowance)
    if wanted[0] in (RANK_MIN_KEY, RANK_MAX_KEY):
        return lambda reached: compare(RANK_NULL if reached is MISSING else rank_of(reached), wanted[0])
    if wanted[0] in LARGE_VALUE_RANKS:
        return _make_large_value_test(wanted, node.op, allowance)
    return _make_tagged_value_test(wanted, compare, allowance)


def _is_nan(value: ValueOrMissing) -> bool:
    return type(value) is dict and tag_of(value) in NUMBER_TAGS and sort_key(value) == NAN_SORT_KEY


def _make_string_test(op: CompareOp, value: str) -> ValueTest:
    if op == "$eq":
        return lambda reached: reached == value
    compare = COMPARATORS[op]
    return lambda reached: type(reached) is str and compare(reached, value)


def _make_number_test(op: CompareOp, value: float | Decimal, allowance: MatchBudget) -> ValueTest:
    compare = COMPARATORS[op]

    def test(reached: ValueOrMissing) -> bool:
        kind = type(reached)
        if kind is int or kind is float:
            return compare(reached, value)
        if isinstance(reached, dict) and tag_of(reached) in NUMBER_TAGS:
            allowance.left -= TAGGED_VALUE_COST
            number = tagged_number_of(reached)
            return not (type(number) is float and math.isnan(number)) and compare(number, value)
        return False

    return test


def _make_tagged_value_test(
    wanted: tuple[Any, ...], compare: Callable[[Any, Any], bool], allowance: MatchBudget
) -> ValueTest:
    """Return the test for a small value of a type that always has a tag, such as a date."""
    ((tag, key_of),) = [
        (tag, form.sort_key) for tag, form in FORMS_BY_TAG.items() if TYPES_BY_TAG[tag].rank == wanted[0]
    ]

    def test(reached: ValueOrMissing) -> bool:
        if type(reached) is not dict or tag not in reached or len(reached) != 1:
            return False
        allowance.left -= TAGGED_VALUE_COST
        return compare(key_of(reached), wanted)

    return test


def _make_large_value_test(wanted: tuple[Any, ...], op: CompareOp, allowance: MatchBudget) -> ValueTest:
    """Return the test for an array, an object or a binary."""
    rank, compare, key = wanted[0], COMPARATORS[op], allowance.cached_sort_key
    # If arrays or objects are equal, their lengths are equal as well.
    length = len(wanted[1]) if op == "$eq" and rank != RANK_BINARY else None
    tag = BINARY_TAG if rank == RANK_BINARY else None

    def test(reached: ValueOrMissing) -> bool:
        if type(reached) is list:
            if rank != RANK_ARRAY:
                return False
        elif type(reached) is not dict or rank == RANK_ARRAY or tag_of(reached) != tag:
            return False
        return (length is None or len(reached) == length) and compare(key(reached), wanted)

    return test


def make_in_test(node: In, allowance: MatchBudget) -> ValueTest:
    """Return the test of membership: a hash look-up, whatever the number of values."""
    small, large, ranks = node.value_sets
    has_null = RANK_NULL in ranks
    key = allowance.cached_sort_key

    def test(reached: ValueOrMissing) -> bool:
        kind = type(reached)
        if kind is str or kind is int or kind is float:
            return reached in small
        if reached is MISSING:
            return has_null
        rank = rank_of(reached)
        return rank in ranks and (
            key(reached) in large if rank in LARGE_VALUE_RANKS else flood_resistant_key(reached) in small
        )

    return test


def make_collated_test(node: CollatedComparison, allowance: MatchBudget) -> ValueTest:
    """Return the test of a comparison with strings under a collation."""
    folded, collation, key = node.folded, node.collation, node.collation.key
    test = make_compare_test(folded, allowance) if isinstance(folded, Compare) else make_in_test(folded, allowance)
    kinds = {type(folded.value)} if isinstance(folded, Compare) else set(map(type, folded.values))
    holding = kinds & {list, dict}

    def matches_with_collation(reached: ValueOrMissing) -> bool:
        if type(reached) is str:
            allowance.spend(len(reached) // KEY_BYTES_PER_TEST)
            return test(key(reached))
        if reached is not MISSING and type(reached) in holding:
            allowance.spend(json_size(reached) // KEY_BYTES_PER_TEST)
            return test(collation.fold_strings(reached))
        return test(reached)

    return matches_with_collation


def is_present(reached: ValueOrMissing) -> bool:
    return reached is not MISSING


def make_type_test(node: TypeIs) -> ValueTest:
    aliases = node.aliases | NUMBER_TYPES if "number" in node.aliases else node.aliases
    return lambda reached: type_name(reached) in aliases


def make_regex_test(node: Regex, allowance: MatchBudget) -> ValueTest:
    """Return a test that passes for a string that matches the pattern, or for an identical stored regex."""
    own = node.pattern.source, "".join(sorted(set(node.pattern.options)))

    def is_same_regex(reached: ValueOrMissing) -> bool:
        return type(reached) is dict and tag_of(reached) == REGEX_TAG and regex_of(reached) == own

    if (backtracker := node.pattern.backtracker) is not None:
        return lambda reached: (
            backtracker.matches(reached, allowance.spend) if type(reached) is str else is_same_regex(reached)
        )
    matches, per_character = node.pattern.matches, node.pattern.position_count

    def test(reached: ValueOrMissing) -> bool:
        if type(reached) is not str:
            return is_same_regex(reached)
        work = len(reached) * per_character
        if work > COMPARED_BYTES_PER_TEST:
            allowance.spend(work // COMPARED_BYTES_PER_TEST)
        return matches(reached)

    return test


def make_mod_test(node: Mod, allowance: MatchBudget) -> ValueTest:
    divisor, remainder = node.divisor, node.remainder

    def test(reached: ValueOrMissing) -> bool:
        if type(reached) is dict:
            allowance.left -= TAGGED_VALUE_COST
        whole = reached if type(reached) is int else truncate_to_long(reached) if is_number(reached) else None
        if whole is None:
            return False
        rest = abs(whole) % abs(divisor)
        return (rest if whole >= 0 else -rest) == remainder

    return test


def make_bits_test(node: BitTest, allowance: MatchBudget) -> ValueTest:
    mask = node.mask
    wanted: dict[str, Callable[[int], bool]] = {
        "$bitsAllSet": lambda bits: bits & mask == mask,
        "$bitsAllClear": lambda bits: bits & mask == 0,
        "$bitsAnySet": lambda bits: bits & mask != 0,
        "$bitsAnyClear": lambda bits: bits & mask != mask,
    }
    holds = wanted[node.op]
    far_positions = () if allowance.is_at_apply else node.far_positions

    def test(reached: ValueOrMissing) -> bool:
        if far_positions and isinstance(reached, dict) and tag_of(reached) == BINARY_TAG:
            data = binary_of(reached)[1]
            allowance.spend(len(far_positions) + len(data) // COMPARED_BYTES_PER_TEST)
            are_set = [at < 8 * len(data) and bool(data[at // 8] >> at % 8 & 1) for at in far_positions]
            return (all if "All" in node.op else any)(is_set == node.op.endswith("Set") for is_set in are_set)
        bits = _to_bit_pattern(reached, allowance)
        return bits is not None and holds(bits)

    return test


def _to_bit_pattern(value: ValueOrMissing, allowance: MatchBudget) -> int | None:
    if isinstance(value, dict):
        if tag_of(value) == BINARY_TAG:
            return allowance.cached_binary_as_int(value)
        allowance.left -= TAGGED_VALUE_COST
    return as_exact_integer(value)
