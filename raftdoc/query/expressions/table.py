"""The table of all operators."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from raftdoc.errors.mongo_codes import FAILED_TO_PARSE
from raftdoc.query.expressions import (
    arithmetic,
    arrays,
    convert,
    date_arithmetic,
    dates,
    generators,
    hashes,
    iteration,
    logic,
    numeric,
    objects,
    powers,
    regexes,
    sets,
    statistics,
    strings,
    vectors,
)
from raftdoc.query.expressions.scope import Builder, Code, Scope, Value
from raftdoc.query.values.literals import fault


def _refused(reason: str) -> Builder:
    def build(spec: Value, scope: Scope, pointer: str) -> Code:
        raise fault(reason, pointer, FAILED_TO_PARSE)

    return build


OPERATORS: Final[Mapping[str, Builder]] = {
    **arithmetic.OPERATORS,
    **arrays.OPERATORS,
    **convert.OPERATORS,
    **date_arithmetic.OPERATORS,
    **dates.OPERATORS,
    **generators.OPERATORS,
    **hashes.OPERATORS,
    **iteration.OPERATORS,
    **logic.OPERATORS,
    **numeric.OPERATORS,
    **objects.OPERATORS,
    **powers.OPERATORS,
    **regexes.OPERATORS,
    **sets.OPERATORS,
    **statistics.OPERATORS,
    **strings.OPERATORS,
    **vectors.OPERATORS,
    "$function": _refused("raftdoc never runs code of its users on the server"),
    "$accumulator": _refused("raftdoc never runs code of its users on the server"),
}
