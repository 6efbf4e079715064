"""`$regexMatch`, `$regexFind` and `$regexFindAll`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache, partial
from itertools import islice
from typing import Any, Final

from raftdoc.query.context import Context
from raftdoc.query.expressions.operands import compile_members, is_nullish
from raftdoc.query.expressions.scope import CONTEXT_SLOT, Builder, Code, Frame, Scope, Value, fold
from raftdoc.query.spec_size import PROGRAM_MAX
from raftdoc.query.values.literals import fault
from raftdoc.query.values.pattern_size import pattern_size
from raftdoc.query.values.regex import PATTERN_BYTES_MAX, Pattern, compile_query_pattern, is_pattern, pattern_of
from raftdoc.query.values.type_names import type_name

_NAMES: Final = {"input": 31022, "regex": 31023, "options": None}

MATCHES_MAX: Final = 100_000
"""The maximal number of matches of one `$regexFindAll`."""
TOO_MANY_MATCHES: Final = 51151
COMPILING_STEPS: Final = 200
"""The loop steps that a pattern costs if it is not constant."""

FREE_PROGRAM: Final = 256
"""The number of instructions of a pattern that are compiled without further cost."""
SHORT_PATTERN: Final = 12
"""The number of characters that cannot need more instructions, unless they include a class of Unicode."""
WORK_PER_STEP: Final = 320
"""The number of positions in a pattern times characters of a text that cost as much as one loop step, at worst."""
FREE_WORK: Final = 8 * WORK_PER_STEP
FREE_SEARCHES: Final = 64 * WORK_PER_STEP
"""The same for all searches of one `$regexFindAll`."""
ON_LOOP_FACTOR: Final = 10
"""Backtracking on the event loop costs this many times more, so the budget ends before the longest attempt."""

Search = Callable[[str, Pattern, Context, str], Value]


def _builder(search: Search, nothing: Callable[[], Value], *, finds_spans: bool = True) -> Builder:
    def build(spec: Value, scope: Scope, pointer: str) -> Code:
        if isinstance(spec, dict) and is_pattern(spec.get("regex")):
            spec = _with_texts(spec, pointer)
        codes = compile_members(spec, scope, pointer, names=_NAMES, not_object=51103, unknown=31024)
        run_input, regex, options = codes["input"].run, codes["regex"], codes.get("options")
        is_fixed = regex.is_constant and (options is None or options.is_constant)
        fixed = _pattern(regex.constant, options and options.constant, pointer) if is_fixed else None

        def run(frame: Frame) -> Value:
            pattern = fixed
            if not is_fixed:
                source = regex.run(frame)
                if scope.size.charges:
                    frame[CONTEXT_SLOT].charge(COMPILING_STEPS, pointer)
                if isinstance(source, str) and len(source) <= PATTERN_BYTES_MAX and (steps := _compiling(source)):
                    frame[CONTEXT_SLOT].charge(steps, pointer)
                pattern = _pattern(source, options and options.run(frame), pointer)
            text = run_input(frame)
            if not isinstance(text, str) and not is_nullish(text):
                raise fault(f"input must be a string, not {type_name(text)}", f"{pointer}/input", 51104)
            if pattern is None or not isinstance(text, str):
                return nothing()
            work = len(text) * (pattern.finding_cost if finds_spans else pattern.matching_cost)
            if work > FREE_WORK:
                frame[CONTEXT_SLOT].charge(work // WORK_PER_STEP, pointer)
            return search(text, pattern, frame[CONTEXT_SLOT], pointer)

        if fixed is not None and fixed.backtracker is not None:
            # Constants are folded while the request is parsed, which may be on the event loop.
            return Code(run)
        return fold(run, list(codes.values()), scope)

    return build


def _with_texts(spec: dict[str, Value], pointer: str) -> dict[str, Value]:
    """Return the members with the pattern and the options of a regular expression as two texts."""
    source, options = pattern_of(spec["regex"], f"{pointer}/regex")
    if options and "options" in spec:
        raise fault("options are both in regex and beside it", f"{pointer}/options", 51107)
    return {"options": {"$literal": options}, **spec, "regex": {"$literal": source}}


@lru_cache(maxsize=64)
def _compiling(source: str) -> int:
    """Return the cost of a pattern that is not constant, besides COMPILING_STEPS: one step per instruction."""
    if len(source) <= SHORT_PATTERN and "\\p" not in source.lower() and "{" not in source and "(*" not in source:
        return 0
    size = min(pattern_size(source), PROGRAM_MAX)
    return size if size > FREE_PROGRAM else 0


def _pattern(source: Value, options: Value, pointer: str) -> Pattern | None:
    if not isinstance(options, str) and not is_nullish(options):
        raise fault(f"options must be a string, not {type_name(options)}", f"{pointer}/options", 51106)
    if not isinstance(source, str) and not is_nullish(source):
        raise fault(f"regex must be a string, not {type_name(source)}", f"{pointer}/regex", 51105)
    if is_nullish(source):
        return None
    letters = options or "" if isinstance(options, str) else ""
    if "\0" in source:
        raise fault("regex cannot contain a NUL character", f"{pointer}/regex", 51109)
    if "\0" in letters:
        raise fault("options cannot contain a NUL character", f"{pointer}/options", 51110)
    return compile_query_pattern(source, letters, f"{pointer}/regex", mongo_code=51111)


def _spend(context: Context, pointer: str, steps: int) -> None:
    context.charge(steps * ON_LOOP_FACTOR if context.budget.on_loop else steps, pointer)


def _match(text: str, pattern: Pattern, context: Context, pointer: str) -> bool:
    if pattern.backtracker is not None:
        return pattern.backtracker.matches(text, partial(_spend, context, pointer))
    return pattern.matches(text)


def _find(text: str, pattern: Pattern, context: Context, pointer: str) -> Value:
    return next(_found(text, pattern, context, pointer), None)


def _find_all(text: str, pattern: Pattern, context: Context, pointer: str) -> Value:
    found = islice(_found(text, pattern, context, pointer), MATCHES_MAX + 1)
    is_short = len(text) * len(text) * pattern.finding_cost <= FREE_SEARCHES
    matches = list(found if is_short else _charged(found, text, pattern, context, pointer))
    if len(matches) > MATCHES_MAX:
        raise fault(f"$regexFindAll can find at most {MATCHES_MAX} matches", pointer, TOO_MANY_MATCHES)
    return matches


def _charged(
    found: Iterator[dict[str, Any]], text: str, pattern: Pattern, context: Context, pointer: str
) -> Iterator[dict[str, Any]]:
    """Yield matches. Each one costs as much as the search for the next one may read."""
    finding_cost = pattern.finding_cost
    for match in found:
        yield match
        context.charge(pattern.reach(len(text) - match["idx"]) * finding_cost // WORK_PER_STEP, pointer)


def _found(text: str, pattern: Pattern, context: Context, pointer: str) -> Iterator[dict[str, Any]]:
    if pattern.backtracker is None:
        matches = pattern.find_all(text)
    else:
        matches = pattern.backtracker.find_all(text, partial(_spend, context, pointer))
    for (start, stop), captures in matches:
        yield {"match": text[start:stop], "idx": start, "captures": list(captures)}


OPERATORS: Final[Mapping[str, Builder]] = {
    "$regexMatch": _builder(_match, lambda: False, finds_spans=False),
    "$regexFind": _builder(_find, lambda: None),
    "$regexFindAll": _builder(_find_all, list),
}
