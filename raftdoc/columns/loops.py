"""`$map` and `$filter` over columns: the body runs over one row for each element, and reads the element as a field."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

BODIES: Final[Mapping[str, str]] = {"$map": "in", "$filter": "cond"}
"""The member of each loop that sees the element."""
_BINDING: Final = frozenset({"$let", "$reduce", *BODIES})


def variable_of(loop: Mapping[str, Any]) -> str:
    return f"$${loop.get('as', 'this')}"


def parts_of(spec: Any) -> Iterator[Any]:
    """Yield an expression and all within it, except literals."""
    left = [spec]
    while left:
        yield (part := left.pop())
        if isinstance(part, dict):
            left += [member for name, member in part.items() if name != "$literal"]
        elif isinstance(part, list):
            left += part


def is_use_of(part: Any, variable: str) -> bool:
    return isinstance(part, str) and part.partition(".")[0] == variable


def is_simple(name: str, loop: Mapping[str, Any]) -> bool:
    """Return whether a loop has only one variable in its body, and runs to the end of its array."""
    parts = list(parts_of(loop[BODIES[name]]))
    binds = any(isinstance(part, dict) and not _BINDING.isdisjoint(part) for part in parts)
    has_index = any(is_use_of(part, "$$IDX") for part in parts)
    return loop.keys() <= {"input", "as", BODIES[name]} and loop.get("as") != "CURRENT" and not binds and not has_index


def with_field(spec: Any, variable: str, field: str) -> Any:
    """Return an expression that reads a field instead of a variable."""
    if isinstance(spec, list):
        return [with_field(each, variable, field) for each in spec]
    if isinstance(spec, dict):
        return {name: each if name == "$literal" else with_field(each, variable, field) for name, each in spec.items()}
    return f"${field}{spec.removeprefix(variable)}" if is_use_of(spec, variable) else spec
