"""Reads the admin page's short form of filters, such as `state = paid and total >= 100`.

The grammar, and the rules for the type of an unquoted value, are those of `ui/static/core/filter.js`. In the shell, a
condition ends where the next argument begins, and a value may also be a constructor such as `ObjectId("...")`.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple, TypeAlias

from raftdoc.document.tagged import tag_of
from raftdoc.errors.suggestions import did_you_mean
from raftdoc.primitives.type_tags import BINARY_TAG, DATE_TAG, DECIMAL_TAG, DOUBLE_TAG, LONG_TAG, OBJECT_ID_TAG
from raftdoc.tools.shell.literals import BadLine, build_date, build_uuid, is_constructor_at, read_literal

TypeAt: TypeAlias = Callable[[str], str | None]
"""Returns the usual type of a field's values, as `usual_type` does."""
HasMatch: TypeAlias = Callable[[dict[str, Any]], bool]
"""Returns whether any document of the collection matches a filter."""

COMPARISONS: Final = {"=": "$eq", "!=": "$ne", ">": "$gt", ">=": "$gte", "<": "$lt", "<=": "$lte"}
OPERATORS: Final = (*COMPARISONS, "in", "contains", "begins", "exists", "missing")
NUMERIC_TYPES: Final = ("number", DECIMAL_TAG)

_TOKEN: Final = re.compile(r"""\s*(?:(?P<sign>!=|>=|<=|[=<>(),!{\[])|(?P<word>[^\s=<>!(),"']+)|(?P<literal>["']))""")
_NEXT_ARGUMENT: Final = re.compile(r"\s*(?:[{\[]|[0-9]*\s*\Z)")
"""What may follow a condition: a sort, an update, a limit, or nothing."""
_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d(?:T\d\d:\d\d(?::\d\d(?:\.\d+)?)?(?:Z|[+-]\d\d:\d\d)?)?", re.ASCII)
_NUMBER: Final = re.compile(r"-?(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][+-]?\d+)?", re.ASCII)
_LOOSE_NUMBER: Final = re.compile(r"(?:\+|(-))?(?=\.?\d)0*(\d*)(?:(\.\d+)|\.)?", re.ASCII)
"""Numbers that JSON does not have: +5, 007, .5 and 5."""
_OBJECT_ID: Final = re.compile(r"[0-9a-fA-F]{24}")
_UUID: Final = re.compile(r"[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")
_KEYWORDS: Final = {"true": True, "false": False, "null": None}
_REGEX_SIGNS: Final = re.compile(r"[\\^$.*+?()[\]{}|]")


class _Token(NamedTuple):
    kind: str
    """`sign`, `word`, or `literal` for a quoted string or a constructor."""
    value: Any
    stop: int


def read_condition(
    line: str, position: int, type_at: TypeAt, has_match: HasMatch = lambda _: False
) -> tuple[dict[str, Any], int]:
    """Return the filter for the condition that begins at `position`, and the position after it.

    Raises:
        BadLine: there is no valid condition, or the documents make it ambiguous.
    """
    reader = _Reader(line, position, type_at, has_match)
    try:
        filter = reader.read_alternatives()
    except RecursionError:
        raise BadLine("the condition is nested too deeply") from None
    if not _NEXT_ARGUMENT.match(line, reader.position):
        raise BadLine("the condition has a ) without a (")
    return filter, reader.position


def usual_type(documents: Iterable[Any], path: str) -> str | None:
    """Return the type of most values at a path: `string`, `number`, `other` or a tag. None if there are only nulls."""
    values = (value for document in documents for value in _values_at(document, path.split(".")))
    types = Counter(_type_of(value) for value in values if value is not None)
    return next((name for name, _ in types.most_common(1)), None)


def _values_at(value: Any, names: list[str]) -> Iterator[Any]:
    if isinstance(value, list):
        for index, element in enumerate(value):
            is_selected = names[:1] == [str(index)] and not (isinstance(element, dict) and names[0] in element)
            yield from _values_at(element, names[1:] if is_selected else names)
    elif not names:
        yield value
    elif isinstance(value, dict) and names[0] in value:
        yield from _values_at(value[names[0]], names[1:])


def _type_of(value: object) -> str:
    tag = tag_of(value) if isinstance(value, dict) else None
    if type(value) in (int, float) or tag in (LONG_TAG, DOUBLE_TAG):
        return "number"
    return "string" if isinstance(value, str) else tag or "other"


class _Reader:
    def __init__(self, line: str, position: int, type_at: TypeAt, has_match: HasMatch) -> None:
        self._line = line
        self._type_at = type_at
        self._has_match = has_match
        self.position = position

    def read_alternatives(self) -> dict[str, Any]:
        alternatives = [self._read_conjunction()]
        while self._take("or"):
            alternatives.append(self._read_conjunction())
        return alternatives[0] if len(alternatives) == 1 else {"$or": alternatives}

    def _read_conjunction(self) -> dict[str, Any]:
        terms = [self._read_term()]
        while not (_NEXT_ARGUMENT.match(self._line, self.position) or self._is_next(")") or self._is_next("or")):
            if not self._take("and"):
                self._take(",")
            terms.append(self._read_term())
        merged = {name: condition for term in terms for name, condition in term.items()}
        return merged if len(merged) == sum(map(len, terms)) else {"$and": terms}

    def _read_term(self) -> dict[str, Any]:
        if self._take("("):
            inner = self.read_alternatives()
            self._expect(")", "the condition has a ( without a )")
            return inner
        if self._take("not"):
            return {"$nor": [self._read_term()]}
        path = self._read_string("the name of a field")
        operator = next((operator for operator in OPERATORS if self._take(operator)), None)
        if operator is None:
            token = self._peek()
            advice = did_you_mean(str(token.value), OPERATORS) if token else ""
            raise BadLine(
                f"{path} must be followed by one of {' '.join(OPERATORS)}"
                + (advice or "; a string with spaces needs quotes")
            )
        return {path: self._read_operand(path, operator)}

    def _read_operand(self, path: str, operator: str) -> Any:
        if operator in ("exists", "missing"):
            return {"$exists": operator == "exists"}
        if operator == "in":
            return {"$in": self._read_list(path)}
        if operator in ("contains", "begins"):
            pattern = _REGEX_SIGNS.sub(r"\\\g<0>", self._read_string(f"a string for {path}"))
            return {"$regex": f"^{pattern}"} if operator == "begins" else {"$regex": pattern, "$options": "i"}
        value = self._read_value(path, operator)
        return value if operator == "=" else {COMPARISONS[operator]: value}

    def _read_list(self, path: str) -> list[Any]:
        self._expect("(", "the values after `in` need parentheses: (a, b)")
        values = []
        while not self._take(")"):
            values.append(self._read_value(path, "in"))
            if not self._is_next(")"):
                self._expect(",", f"a comma or ) must follow each value for {path}; a string with spaces needs quotes")
        return values

    def _read_value(self, path: str, operator: str) -> Any:
        token = self._read_token(f"a value for {path}")
        if token.kind == "literal":
            return token.value
        text, is_bound = token.value, operator[0] in "<>"
        patterns = (_NUMBER, _LOOSE_NUMBER, _DATE, _OBJECT_ID, _UUID)
        if not (is_bound or text.lower() in _KEYWORDS or any(pattern.fullmatch(text) for pattern in patterns)):
            # It is a string in any field, so don't spend a query on the type.
            return text
        kind = self._type_at(path)
        value = _convert_word(text, kind)
        if is_bound and (kind in NUMERIC_TYPES or kind == DATE_TAG):
            # A bound of another type would match nothing.
            holds, example = ("dates", "2026-05-01") if kind == DATE_TAG else ("numbers", "12.5")
            if _type_of(value) != kind:
                raise BadLine(f"{path} has {holds}, but {text} is not one: write {example}, or put a string in quotes")
        # Safety: `delete` with either condition would remove documents that the user meant to keep.
        if _type_of(value) == DATE_TAG and "T" not in text and operator not in ("<", ">="):
            rest_of_day = {"$gt": value, "$lte": build_date(f"{text}T23:59:59.999999")}
            if self._has_match({path: rest_of_day}):
                raise BadLine(f"{text} means 00:00, but {path} has times later on that day: use < or >=, or add a time")
        others = [] if is_bound or value is None else [each for each in _iter_readings(text) if each != value]
        if others and self._has_match({path: {"$in": others, "$ne": value}}):
            forms = ", ".join(dict.fromkeys(map(json.dumps, [value, *others])))
            raise BadLine(
                f"{path} also has {text} in another type: quote it to match only strings, or write JSON with $in or "
                f"$nin and [{forms}] to match every type"
            )
        return value

    def _read_string(self, what: str) -> str:
        value = self._read_token(what).value
        if not isinstance(value, str):
            raise BadLine(f"{what} is missing before column {self.position}")
        return value

    def _read_token(self, what: str) -> _Token:
        token = self._peek()
        if token is None or token.kind == "sign":
            raise BadLine(f"{what} is missing after column {self.position}")
        if token.kind == "word" and token.value.endswith(";"):
            # Safety: `state != paid;` would match the paid documents too.
            raise BadLine("a command ends without a semicolon; a string that ends with one needs quotes")
        self.position = token.stop
        return token

    def _peek(self) -> _Token | None:
        match = _TOKEN.match(self._line, self.position)
        if match is None or match.lastgroup is None:
            return None
        start = match.start(match.lastgroup)
        if match.lastgroup == "literal" or is_constructor_at(self._line, start):
            return _Token("literal", *read_literal(self._line, start))
        return _Token(match.lastgroup, match[match.lastgroup], match.end())

    def _is_next(self, text: str) -> bool:
        token = self._peek()
        return token is not None and token.kind != "literal" and token.value.lower() == text

    def _take(self, text: str) -> bool:
        """Consume the next token if it is this sign or word, and return whether it was."""
        if not self._is_next(text) or (token := self._peek()) is None:
            return False
        self.position = token.stop
        return True

    def _expect(self, sign: str, message: str) -> None:
        if not self._take(sign):
            raise BadLine(message)


def _iter_readings(text: str) -> Iterator[Any]:
    """Yield the values, other than null, that an unquoted word has in fields of each type."""
    for kind in ("string", *NUMERIC_TYPES, OBJECT_ID_TAG, BINARY_TAG):
        with suppress(BadLine):
            # The decimal of an integer equals the integer. An index would have to read all its matches.
            if (value := _convert_word(text, kind)) is not None and not (kind == DECIMAL_TAG and text.isdigit()):
                yield value


def _convert_word(text: str, kind: str | None) -> Any:
    """Return an unquoted value as the type that its field has, if it can have that type."""
    if kind == "string":
        return None if text == "null" else text
    if text.lower() in _KEYWORDS:
        return _KEYWORDS[text.lower()]
    if kind == OBJECT_ID_TAG and _OBJECT_ID.fullmatch(text):
        return {OBJECT_ID_TAG: text}
    if kind == BINARY_TAG:
        return build_uuid(text) if _UUID.fullmatch(text) else text
    if kind in NUMERIC_TYPES and (loose := _LOOSE_NUMBER.fullmatch(text)):
        text = f"{loose[1] or ''}{loose[2] or '0'}{loose[3] or ''}"
    if _NUMBER.fullmatch(text):
        return {DECIMAL_TAG: text} if kind == DECIMAL_TAG else read_literal(text, 0)[0]
    try:
        return build_date(text) if _DATE.fullmatch(text) else text
    except (ValueError, OverflowError):
        raise BadLine(f"{text} is not a valid date; a string that looks like one needs quotes") from None
