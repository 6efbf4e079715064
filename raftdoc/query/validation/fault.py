"""A schema violation, and the step budget for validation."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple, TypeAlias

from raftdoc.document.json_writer import encode_json
from raftdoc.document.tagged import tag_of
from raftdoc.document.value import JsonValue
from raftdoc.query.values.literals import child_pointer

VALUE_PREVIEW_LENGTH_MAX: Final = 40
DEPTH_MAX: Final = 200
"""The maximal depth of nested schemas: a document has 100 levels, and Python's stack is limited."""
STEPS_PER_REPORT: Final = 500


class SchemaViolation(NamedTuple):
    """One rule that a value breaks."""

    detail: str
    """`must be a string, not 12`: the message without the location."""
    rule: str
    """The keyword of the rule, as a JSON Pointer into the schema."""
    location: tuple[str, ...] = ()
    """The path to the offending value, relative to the value that was checked."""

    def with_parent(self, name: str) -> SchemaViolation:
        """Return the violation with `name` prepended to its location, for the parent object or array."""
        return self._replace(location=(name, *self.location))

    @property
    def pointer(self) -> str:
        """The location as a JSON Pointer."""
        pointer = ""
        for name in self.location:
            pointer = child_pointer(pointer, name)
        return pointer

    @property
    def message(self) -> str:
        """The full message, including the location."""
        return f"{self.pointer or 'the document'} {self.detail}"


class ValidationBudgetExceeded(Exception):
    """A document needs more steps than allowed, or the schemas are nested too deep."""


class ValidationMeter:
    """Counts the validation steps of one document, about two microseconds each. Checking a value against a schema is
    one step.
    """

    __slots__ = ("_depth", "_left", "_next_report", "_report")

    def __init__(self, steps_max: int, report: Callable[[int], None] | None = None) -> None:
        """`report` is called after about every STEPS_PER_REPORT steps. It may raise to abort the validation."""
        self._left = steps_max
        self._depth = 0
        self._report = report
        self._next_report = max(0, steps_max - STEPS_PER_REPORT)

    def spend(self, steps: int) -> None:
        """Count steps.

        Raises:
            ValidationBudgetExceeded: there are too many.
        """
        self._left -= steps
        if self._left < self._next_report:
            self._check_and_report(steps)

    def _check_and_report(self, steps: int) -> None:
        if self._left < 0 or self._depth > DEPTH_MAX:
            raise ValidationBudgetExceeded
        if self._report is not None:
            self._report(max(steps, STEPS_PER_REPORT))
        self._next_report = max(0, self._left - STEPS_PER_REPORT)

    def enter(self) -> None:
        """Enter a schema.

        Raises:
            ValidationBudgetExceeded: it is nested too deep.
        """
        self._depth += 1
        self._left -= 1
        if self._left < self._next_report or self._depth > DEPTH_MAX:
            self._check_and_report(1)

    def leave(self) -> None:
        self._depth -= 1


KeywordCheck: TypeAlias = Callable[[Any, ValidationMeter], SchemaViolation | None]
"""The check of one keyword for values of the type that it is about."""


def preview_value(value: JsonValue) -> str:
    """Return the short form of a value for a message.

    Unlike `errors.shown`, the output is part of the replicated state: apply stores violation messages with its result.
    """
    if isinstance(value, list):
        return "an array"
    if isinstance(value, dict) and tag_of(value) is None:
        return "an object"
    text = encode_json(value).decode()
    return text if len(text) <= VALUE_PREVIEW_LENGTH_MAX else f"{text[:VALUE_PREVIEW_LENGTH_MAX]}..."
