"""The outcome of a bulk in a form that is small enough to be remembered. 14 bytes per item would be too many.

The created documents have consecutive revisions. So the first revision, the number of items and the positions of failed
items are enough. Only in a capped collection there are gaps: the deletions that make room. The index that refused a
document is stored, but not its key.
"""

from __future__ import annotations

from enum import IntEnum
from itertools import pairwise
from typing import Any, TypeAlias

from raftdoc.statemachine.outcome import OK

ItemResult: TypeAlias = tuple[str, int] | tuple[str, int, str]
"""The code, the revision of the created document or 0, and the index that refused it or the rule that it breaks."""


class Shape(IntEnum):
    PLAIN = 0
    MANY = 1
    """All failed items have the same code, and no index refused them."""
    MIXED = 2
    GAPS = 3
    """The fields of MIXED, and the steps from each revision to the next."""


def compact_data(data: Any) -> tuple[Any, ...]:
    """Return the data of an outcome in its stored form: a shape and its fields. A tuple must be one of ItemResult."""
    if not isinstance(data, tuple):
        return int(Shape.PLAIN), data
    failures: dict[tuple[str, ...], list[int]] = {}
    for position, (code, _, *index) in enumerate(data):
        if code != OK:
            failures.setdefault((code, *index), []).append(position)
    revisions = [result[1] for result in data if result[0] == OK]
    first = revisions[0] if revisions else 0
    if revisions != list(range(first, first + len(revisions))):
        steps = [later - earlier for earlier, later in pairwise(revisions)]
        return int(Shape.GAPS), len(data), first, tuple(failures.items()), steps
    if len(failures) > 1 or any(len(failure) > 1 for failure in failures):
        return int(Shape.MIXED), len(data), first, tuple(failures.items())
    (((failure,), failed),) = failures.items() or [(("",), [])]
    return int(Shape.MANY), len(data), first, failure, failed


def expand_data(shape: int, *stored: Any) -> Any:
    """Return the data that compact_data was given."""
    if shape == Shape.PLAIN:
        return stored[0]
    count, revision, *rest = stored
    failures = (((rest[0],), rest[1]),) if shape == Shape.MANY else rest[0]
    steps = iter(rest[1] if shape == Shape.GAPS else ())
    failed = {position: (code, 0, *index) for (code, *index), positions in failures for position in positions}
    results: list[ItemResult] = []
    for position in range(count):
        result = failed.get(position)
        if result is None:
            result = (OK, revision)
            revision += next(steps, 1)
        results.append(result)
    return tuple(results)
