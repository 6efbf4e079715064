"""Collations: the order and the equality of strings in a language.

    collation = parse_collation({"locale": "en", "strength": 2}, "/collation")
    collation.fold_strings(["Ada", 1]) == collation.fold_strings(["ADA", 1])

To *fold* a value is to replace each of its strings with its collation key, which is also a string. Folded values
compare by code point exactly as the originals compare under the collation. So all code that compares, hashes or indexes
values works on them unchanged. Field names are never folded. Where a collation is optional, None means `simple`: order
by code point.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, TypeAlias, TypeVar

from raftdoc.document.path import Path, is_array_index, is_object
from raftdoc.document.tagged import tag_of
from raftdoc.document.value import JsonValue
from raftdoc.errors import escape_pointer_token, format_for_message
from raftdoc.errors.mongo_codes import BAD_VALUE, TYPE_MISMATCH
from raftdoc.locales.collators import CollationRules, find_locale_rules, make_sort_key_function
from raftdoc.query.values.extent import check_value_size
from raftdoc.query.values.literals import invalid_query_error, wrong_type_error, wrong_value_error
from raftdoc.query.values.numbers import as_float, is_number

T = TypeVar("T")
PathTree: TypeAlias = "dict[str, PathTree] | None"
"""A tree of the field names that a set of paths leads through. None means the whole value."""

SIMPLE_LOCALE: Final = "simple"
SPEC_FIELDS: Final[Mapping[str, str]] = {
    "locale": "locale",
    "caseLevel": "case_level",
    "caseFirst": "case_first",
    "strength": "strength",
    "numericOrdering": "numeric_ordering",
    "alternate": "alternate",
    "maxVariable": "max_variable",
    "normalization": "normalization",
    "backwards": "backwards",
}
"""The fields of a collation specification, in MongoDB's format, mapped to their names in `CollationRules`."""
OPTION_CHOICES: Final[Mapping[str, tuple[str, ...]]] = {
    "caseFirst": ("off", "upper", "lower"),
    "alternate": ("non-ignorable", "shifted"),
    "maxVariable": ("punct", "space"),
}
STRENGTH_MAX: Final = 5
MISSING_FIELD_CODE: Final = 40414
UNKNOWN_FIELD_CODE: Final = 40415
"""The two constants above are MongoDB's error codes."""


@dataclass(frozen=True)
class Collation:
    rules: CollationRules

    @cached_property
    def key(self) -> Callable[[str], str]:
        """The function that folds a string."""
        return make_sort_key_function(self.rules)

    def fold_strings(self, value: Any) -> Any:
        """Return the value with each string replaced by its collation key. MISSING is returned unchanged."""
        return map_strings(value, None, self.key)

    def specification(self) -> dict[str, Any]:
        """Return the collation with all its members, so that it does not depend on the defaults of its locale."""
        return {name: getattr(self.rules, own) for name, own in SPEC_FIELDS.items()}


def specification_of(collation: Collation | None) -> dict[str, Any]:
    """Return the specification of a collation, or of the simple one."""
    return {"locale": SIMPLE_LOCALE} if collation is None else collation.specification()


def is_simple(spec: Any) -> bool:
    """Return whether a specification, which need not be valid, is None or names the simple collation."""
    return spec is None or (isinstance(spec, dict) and spec.get("locale") == SIMPLE_LOCALE)


def with_collation(collation: Collation | None, key_of: Callable[[Any], T]) -> Callable[[Any], T]:
    """Wrap a key function so that it applies a collation. The wrapper raises if a value is too large or too deep."""
    if collation is None:
        return key_of

    def collated_key(value: Any) -> T:
        check_value_size(value)
        return key_of(collation.fold_strings(value))

    return collated_key


def contains_string(value: Any) -> bool:
    """Return whether a collation matters for the comparisons with a value."""
    if type(value) is dict:
        return tag_of(value) is None and any(map(contains_string, value.values()))
    return type(value) is str or (type(value) in (list, tuple) and any(map(contains_string, value)))


def build_path_tree(paths: Iterable[Path]) -> PathTree:
    """Return the tree of the document parts that the given paths can reach."""
    below: dict[str, list[Path]] = {}
    for path in paths:
        # A number may be a position in an array, and a name with `$` may stand for many members.
        if not path or is_array_index(path[0]) or path[0].startswith("$"):
            return None
        below.setdefault(path[0], []).append(path[1:])
    return {name: build_path_tree(rests) for name, rests in below.items()}


def map_strings(value: Any, reach: PathTree, change: Callable[[str], str]) -> Any:
    """Return the parts of a value that are in `reach`, with `change` applied to each string at or below the end of a
    path.
    """
    kind = type(value)
    if kind is str:
        return change(value) if reach is None else value
    if kind is list:
        return [map_strings(element, reach, change) for element in value]
    if kind is not dict or tag_of(value) is not None:
        return value
    if reach is None:
        return {name: map_strings(member, None, change) for name, member in value.items()}
    return {name: map_strings(value[name], below, change) for name, below in reach.items() if name in value}


def parse_collation(spec: JsonValue, pointer: str, *, is_stored: bool = False) -> Collation | None:
    """Parse a collation. Return None for the simple collation.

    If `is_stored` is set, the ICU tables are not used: a stored specification is complete, and every replica must
    accept it.

    Raises:
        InvalidQuery: it is not a valid collation.
    """
    if not isinstance(spec, dict) or not is_object(spec):
        raise wrong_type_error(
            "a collation", 'an object such as {"locale": "en", "strength": 2}', spec, pointer, TYPE_MISMATCH
        )
    given: dict[str, Any] = {}
    for name, value in spec.items():
        at = f"{pointer}/{escape_pointer_token(name)}"
        if name not in SPEC_FIELDS:
            raise invalid_query_error(f"a collation has no member {format_for_message(name)}", at, UNKNOWN_FIELD_CODE)
        if value is not None or name == "backwards":
            given[SPEC_FIELDS[name]] = _parse_option(name, value, at)
    if "locale" not in given:
        raise invalid_query_error('a collation needs a locale, such as "en" or "simple"', pointer, MISSING_FIELD_CODE)
    locale = given["locale"]
    if locale == SIMPLE_LOCALE:
        return None
    usual = CollationRules(locale) if is_stored else find_locale_rules(locale)
    if usual is None:
        detail = f'there is no locale {format_for_message(locale)}: name a language, such as "en", "de" or "fr_CA"'
        raise invalid_query_error(detail, f"{pointer}/locale", BAD_VALUE)
    return Collation(_validate_rules(usual._replace(**given), pointer))


def _parse_option(name: str, value: Any, pointer: str) -> Any:
    if name == "strength":
        if not is_number(value):
            raise wrong_type_error("strength", "a number", value, pointer, TYPE_MISMATCH)
        # MongoDB ignores the fraction.
        if not 1 <= as_float(value) < STRENGTH_MAX + 1:
            raise wrong_value_error("strength", f"from 1 to {STRENGTH_MAX}", value, pointer, BAD_VALUE)
        return int(as_float(value))
    is_word = name == "locale" or name in OPTION_CHOICES
    if not isinstance(value, str if is_word else bool):
        wanted = "a string" if is_word else "true or false"
        raise wrong_type_error(name, wanted, value, pointer, TYPE_MISMATCH)
    if name in OPTION_CHOICES and value not in OPTION_CHOICES[name]:
        raise wrong_value_error(name, f"one of {', '.join(OPTION_CHOICES[name])}", value, pointer, BAD_VALUE)
    return value


def _validate_rules(rules: CollationRules, pointer: str) -> CollationRules:
    if rules.backwards and rules.strength == 1:
        detail = "backwards orders accents, which the strength 1 ignores: set it to false, or raise the strength"
        raise invalid_query_error(detail, f"{pointer}/backwards", BAD_VALUE)
    if rules.case_first != "off" and not rules.case_level and rules.strength < 3:
        detail = 'caseFirst needs caseLevel, or a strength above 2: set one of them, or set it to "off"'
        raise invalid_query_error(detail, f"{pointer}/caseFirst", BAD_VALUE)
    return rules
