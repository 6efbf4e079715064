"""Collations: case-insensitive equality of strings.

    {"find": "users", "filter": {"email": "Ada@x.org"}, "collation": {"locale": "en", "strength": 2}}

Each string in a filter becomes a case-insensitive pattern. What would need an
order of texts, or is compared elsewhere than in a filter, is refused.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final, NoReturn

from raftdoc.document import JsonValue
from raftdoc.document.tagged import tag_of
from raftdoc.errors.mongo_codes import INVALID_OPTIONS
from raftdoc.gateway.protocol.failures import CommandRefused
from raftdoc.query.filters.operators import is_about_element
from raftdoc.query.values.order import identity_key
from raftdoc.query.values.regex import PATTERN

SIMPLE: Final = "simple"
DEFAULTS: Final[Mapping[str, Any]] = {
    "caseLevel": False,
    "caseFirst": "off",
    "numericOrdering": False,
    "alternate": "non-ignorable",
    "maxVariable": "punct",
    "normalization": False,
    "backwards": False,
}
"""Other options of a collation, and the only values that they can have."""
WITHOUT_CASE: Final = 2
"""The strength at which letter case does not matter, but accents do."""
EXACT: Final = 3

_SPECIAL: Final = re.compile(r"[\\^$.|?*+()\[\]{}]")
_LOGIC: Final = frozenset({"$and", "$or", "$nor"})
_LISTS: Final = frozenset({"$in", "$nin", "$all"})
_ORDER: Final = frozenset({"$gt", "$gte", "$lt", "$lte"})
_STAGES: Final = frozenset({"$match", "$limit", "$skip", "$count"})
"""The pipeline stages that compare strings only in filters, or not at all."""
_COMPARING: Final = frozenset({"$pull", "$pullAll", "$addToSet"})


class Collation:
    """How a command compares texts."""

    def __init__(self, spec: object) -> None:
        """Raises CommandRefused if there is no such collation."""
        given = {"locale": SIMPLE} if spec is None else spec
        if not isinstance(given, dict) or not isinstance(given.get("locale"), str):
            _refuse('a collation must be an object with a locale, such as {"locale": "en", "strength": 2}')
        self.is_simple = given["locale"] == SIMPLE
        strength = given.get("strength", EXACT)
        self._ignores_case = not self.is_simple and strength == WITHOUT_CASE
        if self.is_simple:
            return
        if strength not in (WITHOUT_CASE, EXACT):
            _refuse(f"a collation can have the strength 2, without letter case, or 3, not {strength}")
        for name, value in given.items():
            if name not in ("locale", "strength") and DEFAULTS.get(name) != value:
                _refuse(f"a collation can have a locale and a strength, but not {name}")

    # Filters --------------------------------------------------------------------------------------

    def filter(self, filter: JsonValue) -> JsonValue:
        """Return a filter that also matches the strings that are equal under the collation.

        Raises:
            CommandRefused: it needs more than equality.
        """
        if self.is_simple or not isinstance(filter, dict):
            return filter
        return {name: self._member(name, condition) for name, condition in filter.items()}

    def _member(self, name: str, condition: JsonValue) -> JsonValue:
        if name in _LOGIC and isinstance(condition, list):
            return [self.filter(each) for each in condition]
        if name == "$expr":
            _refuse("with a collation, a filter cannot have $expr")
        return condition if name.startswith("$") else self._condition(condition)

    def _condition(self, condition: JsonValue) -> JsonValue:
        if not isinstance(condition, dict) or not condition or not next(iter(condition)).startswith("$"):
            return self._equal(condition)
        if tag_of(condition) is not None:
            return condition
        made: dict[str, JsonValue] = {}
        for name, operand in condition.items():
            shown, value = self._operator(name, operand)
            if shown in made:
                _refuse(f"with a collation, a field cannot have both {name} and {shown}")
            made[shown] = value
        return made

    def _operator(self, name: str, operand: JsonValue) -> tuple[str, JsonValue]:
        if name in ("$eq", "$ne") and self._ignores_case:
            return "$in" if name == "$eq" else "$nin", [self._equal(operand)]
        if name in _LISTS and isinstance(operand, list):
            return name, [self._listed(each) for each in operand]
        if name == "$not":
            return name, self._condition(operand)
        if name == "$elemMatch" and isinstance(operand, dict):
            return name, self._condition(operand) if is_about_element(operand) else self.filter(operand)
        if name in _ORDER and _has_text(operand):
            _refuse(f"with a collation, texts are only compared for equality, not by {name}")
        return name, operand

    def _listed(self, member: JsonValue) -> JsonValue:
        """Return a member of a list. In `$all`, it may be a condition instead of a value."""
        return self._condition(member) if isinstance(member, dict) and "$elemMatch" in member else self._equal(member)

    def _equal(self, value: JsonValue) -> JsonValue:
        if isinstance(value, str):
            if not self._ignores_case:
                return value
            pattern = "^" + _SPECIAL.sub(r"\\\g<0>", value) + r"\z"
            return {PATTERN: {"pattern": pattern, "options": "i"}}
        if self._ignores_case and _has_text(value):
            _refuse("with a collation, objects and arrays with texts cannot be compared")
        return value

    # What goes with a filter ----------------------------------------------------------------------

    def sort(self, sort: JsonValue, filter: JsonValue) -> JsonValue:
        """Return a sort without the fields that are equal in all documents that the filter finds.

        Raises:
            CommandRefused: it has others than those and `_id`.
        """
        if self.is_simple or not isinstance(sort, dict):
            return sort
        fixed = (
            {name for name, value in filter.items() if isinstance(value, str)} if isinstance(filter, dict) else set()
        )
        for name in sort.keys() - fixed - {"_id", "$natural"}:
            _refuse(f"with a collation, documents can only be sorted by _id, not by {name}")
        return {name: direction for name, direction in sort.items() if name not in fixed}

    def check_projection(self, projection: JsonValue) -> None:
        """Refuse a projection that chooses elements of arrays."""
        if not self.is_simple and isinstance(projection, dict) and any(map(_has_text, projection.values())):
            _refuse("with a collation, a projection cannot compare texts itself")

    def check_update(self, update: JsonValue, array_filters: JsonValue, *, upsert: bool) -> None:
        """Refuse an update that compares texts by itself, or that makes a document of a text that is not exact."""
        if self.is_simple:
            return
        if isinstance(update, list) or array_filters or (isinstance(update, dict) and _compares(update)):
            _refuse("with a collation, an update cannot compare texts itself")
        if upsert and self._ignores_case:
            _refuse("with a collation without letter case, an update cannot be an upsert")

    def pipeline(self, pipeline: list[Any], counts: Mapping[str, Any]) -> list[Any]:
        """Return a pipeline for the collation; `counts` is the one $group that it can have.

        Raises:
            CommandRefused: it has a stage that compares texts itself.
        """
        if self.is_simple:
            return pipeline
        for stage in pipeline:
            if not stage.keys() <= {*_STAGES, "$changeStream"} and stage != {"$group": counts}:
                _refuse(f"with a collation, a pipeline can only have {', '.join(sorted(_STAGES))}")
        return [{name: self.filter(spec) if name == "$match" else spec for name, spec in s.items()} for s in pipeline]

    def different(self, values: list[Any]) -> list[Any]:
        """Return values without those that are equal to an earlier one."""
        if not self._ignores_case:
            return values
        first: dict[object, Any] = {}
        for position, value in enumerate(values):
            first.setdefault(identity_key(_folded(value)) if _has_text(value) else position, value)
        return [*first.values()]


AS_STORED: Final = Collation(None)
"""Compare by code point, like everything else."""


def _compares(update: dict[str, JsonValue]) -> bool:
    """Return whether the operators of an update may compare texts."""
    pushes = update.get("$push")
    sorts = isinstance(pushes, dict) and any(isinstance(each, dict) and "$sort" in each for each in pushes.values())
    return sorts or bool(update.keys() & _COMPARING) or _has_text([update.get("$min"), update.get("$max")])


def _folded(value: JsonValue) -> JsonValue:
    """Return a value with all its texts in one letter case. The names of members keep theirs."""
    if isinstance(value, list):
        return [_folded(each) for each in value]
    if isinstance(value, dict) and tag_of(value) is None:
        return {name: _folded(each) for name, each in value.items()}
    return _without_case(value) if isinstance(value, str) else value


def _without_case(text: str) -> str:
    """Return a text in one letter case. As in a filter, a letter never becomes two: ß is not ss."""
    folded = text.casefold()
    if len(folded) == len(text):
        return folded
    return "".join([letter.casefold() if len(letter.casefold()) == 1 else letter.lower() for letter in text])


def _has_text(value: JsonValue) -> bool:
    if isinstance(value, dict):
        return tag_of(value) is None and any(map(_has_text, value.values()))
    return isinstance(value, str) or (isinstance(value, list) and any(map(_has_text, value)))


def _refuse(detail: str) -> NoReturn:
    raise CommandRefused(detail, INVALID_OPTIONS)
