"""The size of a filter, an update, a projection or a pipeline. The time for parsing it is proportional to this.

The size is checked before parsing, so that an oversized request is rejected quickly. A *part* is a field of an object,
or an array element that is an object, an array or a field path. A *value* is any array element, or anything below
`$literal`. A regex counts as several parts, by the size of its compiled program, and an update path counts as one part
per component. Values that an update only stores are not counted, because the document size limits them. A tagged scalar
is an object, but programs list ObjectIds just like numbers, so in `$in` and `$nin` it counts only as a value.

    LONG_QUERY_LIMITS       a request, which is parsed in a thread
    SHORT_QUERY_LIMITS      anything parsed at apply time or on the event loop, which blocks all other work
    PORTABLE_QUERY_LIMITS   what apply parses for each write, in every release including the first
"""

from __future__ import annotations

from typing import Final, NamedTuple

from raftdoc.document.tagged import are_all_tagged, tag_of
from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidQuery
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.limits import (
    FILTER_VALUES_MAX,
    QUERY_PARTS_MAX,
    QUERY_VALUES_MAX,
    SHORT_QUERY_PARTS_MAX,
    SHORT_QUERY_VALUES_MAX,
)
from raftdoc.query.values.pattern_size import pattern_size
from raftdoc.query.values.regex import PATTERN_BYTES_MAX, PATTERN_TAG

PATTERN_PARTS: Final = 4
"""The additional parts for a pattern, which must be translated and compiled."""
INSTRUCTIONS_PER_PART: Final = 128
"""A regex counts as one more part for every this many instructions of its program."""
REGEX_INSTRUCTIONS_MAX: Final = 120_000
"""The regex compiler rejects longer programs, and reports their pointer."""
TOTAL_INSTRUCTIONS_MAX: Final = SHORT_QUERY_PARTS_MAX * INSTRUCTIONS_PER_PART
"""The maximum total instructions of all regexes in a specification. Each regex has its own automata, which grow as it
runs.
"""
REGEX_INSTRUCTIONS_MIN: Final = 256
"""Each regex counts as at least this many instructions towards TOTAL_INSTRUCTIONS_MAX."""
PATTERN_OPERATORS: Final = frozenset({"$regexMatch", "$regexFind", "$regexFindAll"})
"""Operators whose `regex` field is a pattern. It is compiled twice: to test for a match, and to find its position."""
_CONTAINER_TYPES: Final = (dict, list)
_UNCOUNTED_TYPES: Final = frozenset({int, float, bool, type(None)})


class SizeLimits(NamedTuple):
    part_count: int
    value_count: int
    listed_count: int
    """The maximum number of values in one `$in` or `$nin`. The parser rejects a longer list,
    and reports its pointer.
    """
    tagged_count: int
    """How many tagged scalars in such lists may count as values only, rather than as parts."""
    instruction_count: int = 1 << 62
    """The limit on the total instructions of all regexes, for when `part_count` does not limit them enough."""


LONG_QUERY_LIMITS: Final = SizeLimits(
    QUERY_PARTS_MAX, QUERY_VALUES_MAX, QUERY_VALUES_MAX, QUERY_VALUES_MAX, TOTAL_INSTRUCTIONS_MAX
)
# Safety: apply rejects commands by these two limits, so they must not change for existing cluster versions.
SHORT_QUERY_LIMITS: Final = SizeLimits(
    SHORT_QUERY_PARTS_MAX, SHORT_QUERY_VALUES_MAX, FILTER_VALUES_MAX, FILTER_VALUES_MAX
)
PORTABLE_QUERY_LIMITS: Final = SHORT_QUERY_LIMITS._replace(tagged_count=0)


class SpecSizeBudget:
    """The remaining size budget of one specification, which is located at `pointer` in the request."""

    __slots__ = (
        "_instructions_left",
        "_left",
        "_limits",
        "_literals",
        "_parts_left",
        "_pointer",
        "_tagged_left",
        "_values_left",
        "has_long_list",
    )

    def __init__(self, pointer: str, limits: SizeLimits) -> None:
        self._pointer = pointer
        self._limits = limits
        self._parts_left, self._values_left, _, self._tagged_left, self._instructions_left = limits
        self.has_long_list = False
        """Whether an `$in` or `$nin` list is so long that the parser will reject it."""
        self._left: list[JsonValue] = []
        self._literals: list[JsonValue] = []

    def charge(self, spec: JsonValue) -> None:
        """Count a specification with everything below it.

        Raises:
            InvalidQuery: it is too large.
        """
        left = self._left
        left.append(spec)
        while left:
            node = left.pop()
            if isinstance(node, dict):
                self.charge_parts(len(node))
                for name, member in node.items():
                    if name == "$regex":
                        self._charge_pattern(member)
                    elif name == PATTERN_TAG and isinstance(member, dict):
                        self._charge_pattern(member.get("pattern"), programs=2)
                    elif name in PATTERN_OPERATORS and isinstance(member, dict):
                        self._charge_pattern(member.get("regex"), programs=2)
                    elif name == "$jsonSchema":
                        self._charge_schema(member)
                    if name in ("$in", "$nin") and isinstance(member, list):
                        self._charge_list(member)
                    elif isinstance(member, _CONTAINER_TYPES):
                        (self._literals if name == "$literal" else left).append(member)
            elif isinstance(node, list):
                self._charge_values(len(node))
                if _UNCOUNTED_TYPES.issuperset(map(type, node)):
                    continue
                nested = [each for each in node if isinstance(each, _CONTAINER_TYPES)]
                self.charge_parts(len(nested) + sum(1 for each in node if isinstance(each, str) and each[:1] == "$"))
                left += nested
        self._charge_literals()

    def _charge_list(self, elements: list[JsonValue]) -> None:
        """Count a list's tagged scalars as values, up to `tagged_count`, and leave its other elements for `charge`."""
        self.has_long_list |= len(elements) > self._limits.listed_count
        if self._tagged_left and len(elements) <= self._values_left and dict in map(type, elements):
            others: list[JsonValue] = []
            are_tagged = len(elements) <= self._tagged_left and are_all_tagged(elements)
            self._tagged_left -= are_tagged and len(elements)
            for each in () if are_tagged else elements:
                if self._tagged_left and isinstance(each, dict) and tag_of(each):
                    self._tagged_left -= 1
                else:
                    others.append(each)
            self._charge_values(len(elements) - len(others))
            elements = others
        self._left.append(elements)

    def _charge_pattern(self, source: JsonValue, *, programs: int = 1) -> None:
        # The regex compiler rejects a longer pattern without doing any work.
        if isinstance(source, str) and len(source) <= PATTERN_BYTES_MAX:
            size = min(pattern_size(source), REGEX_INSTRUCTIONS_MAX)
            self.charge_parts(PATTERN_PARTS + programs * size // INSTRUCTIONS_PER_PART)
            self._instructions_left -= max(REGEX_INSTRUCTIONS_MIN, programs * size)
            if self._instructions_left < 0:
                detail = (
                    f"its patterns have more than {self._limits.instruction_count} instructions together, "
                    f"and each counts for at least {REGEX_INSTRUCTIONS_MIN}"
                )
                raise InvalidQuery(detail, pointer=self._pointer, mongo_code=BAD_VALUE)

    def _charge_schema(self, schema: JsonValue) -> None:
        """Count the patterns of a schema."""
        schemas = [schema]
        while schemas:
            node = schemas.pop()
            if isinstance(node, dict):
                self._charge_pattern(node.get("pattern"))
                named = node.get("patternProperties")
                for source in named if isinstance(named, dict) else ():
                    self._charge_pattern(source)
                schemas += node.values()
            elif isinstance(node, list):
                schemas += node

    def charge_parts(self, count: int) -> None:
        """Charge for `count` parts. Raise InvalidQuery if the limit is exceeded."""
        self._parts_left -= count
        if self._parts_left < 0:
            detail = f"there are more than {self._limits.part_count} members and nested elements in it"
            raise InvalidQuery(detail, pointer=self._pointer, mongo_code=BAD_VALUE)

    def _charge_values(self, count: int) -> None:
        self._values_left -= count
        if self._values_left < 0:
            detail = f"there are more than {self._limits.value_count} values in its arrays"
            raise InvalidQuery(detail, pointer=self._pointer, mongo_code=BAD_VALUE)

    def _charge_literals(self) -> None:
        literals = self._literals
        while literals:
            node = literals.pop()
            if isinstance(node, dict | list):
                self._charge_values(len(node))
                literals += node.values() if isinstance(node, dict) else node


def check_spec_size(spec: JsonValue, pointer: str, limits: SizeLimits = LONG_QUERY_LIMITS) -> None:
    """Check that a specification is within the limits.

    Raises:
        InvalidQuery: it is too large.
    """
    SpecSizeBudget(pointer, limits).charge(spec)


def is_within_size_limits(spec: JsonValue, limits: SizeLimits) -> bool:
    """Return whether a specification is small enough for both `check_spec_size` and the parser."""
    size = SpecSizeBudget("", limits)
    try:
        size.charge(spec)
    except InvalidQuery:
        return False
    return not size.has_long_list
