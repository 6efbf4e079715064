"""`$regexMatch`, `$regexFind` and `$regexFindAll`, and regex matching for other operators."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache, partial
from itertools import islice
from typing import Any, Final

from raftdoc.document.tagged import regex_of
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.operands import compile_named_arguments, is_nullish
from raftdoc.query.expressions.scope import (
    CONTEXT_SLOT,
    CompiledExpression,
    ExpressionScope,
    Frame,
    OperatorBuilder,
    Value,
    fold_constants,
)
from raftdoc.query.spec_size import REGEX_INSTRUCTIONS_MAX
from raftdoc.query.values.literals import invalid_query_error, wrong_type_error
from raftdoc.query.values.pattern_size import pattern_size
from raftdoc.query.values.regex import PATTERN_BYTES_MAX, Pattern, compile_query_pattern, is_pattern, split_regex_value

_REGEX_ARGUMENTS: Final = {"input": 31022, "regex": 31023, "options": None}

MATCHES_MAX: Final = 100_000
"""The maximum number of matches that one operator may return."""
TOO_MANY_MATCHES: Final = 51151
REGEX_COMPILE_STEPS: Final = 200
"""The loop steps charged for compiling a pattern that is not constant."""

UNCHARGED_INSTRUCTIONS_MAX: Final = 256
"""A pattern of up to this many instructions costs no more than REGEX_COMPILE_STEPS."""
SHORT_PATTERN_LENGTH_MAX: Final = 12
"""A pattern of up to this many characters stays within UNCHARGED_INSTRUCTIONS_MAX, unless it has a Unicode class, a
counted repeat or a `(*` verb.
"""
WORK_PER_STEP: Final = 320
"""The amount of search work (pattern positions times text characters) that equals one loop step in the worst case."""
UNCHARGED_WORK_MAX: Final = 8 * WORK_PER_STEP
UNCHARGED_FIND_ALL_WORK_MAX: Final = 64 * WORK_PER_STEP
"""The search work that is not charged, in total for all searches of one `$regexFindAll`."""
EVENT_LOOP_CHARGE_FACTOR: Final = 10
"""Backtracking on the event loop is charged at this multiple, so the budget runs out before the longest possible
attempt ends.
"""

RegexMatchResult = dict[str, Any]
RegexSearchFunction = Callable[[str, Pattern, EvaluationContext, str], Value]


def _regex_operator(
    search: RegexSearchFunction, nothing: Callable[[], Value], *, finds_spans: bool = True
) -> OperatorBuilder:
    def build(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
        codes = compile_named_arguments(spec, scope, pointer, names=_REGEX_ARGUMENTS, not_object=51103, unknown=31024)
        run_input, regex, options = codes["input"].run, codes["regex"], codes.get("options")
        is_fixed = regex.is_constant and (options is None or options.is_constant)
        fixed = _compile_regex_operand(regex.constant, options and options.constant, pointer) if is_fixed else None

        def run(frame: Frame) -> Value:
            pattern = fixed
            if not is_fixed:
                source = regex.run(frame)
                _charge_compiling(source, scope, frame[CONTEXT_SLOT], pointer)
                pattern = _compile_regex_operand(source, options and options.run(frame), pointer)
            text = run_input(frame)
            if not isinstance(text, str) and not is_nullish(text):
                raise wrong_type_error("input", "a string", text, f"{pointer}/input", 51104)
            if pattern is None or not isinstance(text, str):
                return nothing()
            _charge_search(
                len(text) * (pattern.finding_cost if finds_spans else pattern.matching_cost),
                frame[CONTEXT_SLOT],
                pointer,
            )
            return search(text, pattern, frame[CONTEXT_SLOT], pointer)

        if fixed is not None and fixed.backtracker is not None:
            # Don't fold a backtracking pattern: folding happens at parse time, possibly on the event loop.
            return CompiledExpression(run)
        return fold_constants(run, list(codes.values()), scope)

    return build


def make_match_finder(
    regex: CompiledExpression, scope: ExpressionScope, pointer: str
) -> Callable[[str, Value, EvaluationContext, int], list[RegexMatchResult]]:
    """Return a function that finds the first match (count 1) or all matches (count -1) of a regex operand.

    Do not fold an operator with a constant pattern: its search may be too long for the event loop.
    """
    fixed = _compile_regex_operand(regex.constant, None, pointer) if is_pattern(regex.constant) else None

    def find(text: str, value: Value, context: EvaluationContext, count: int) -> list[RegexMatchResult]:
        if fixed is None:
            _charge_compiling(value, scope, context, pointer)
        pattern = fixed or _compile_regex_operand(value, None, pointer)
        assert pattern is not None, value
        _charge_search(len(text) * pattern.finding_cost, context, pointer)
        if count > 0:
            return [*islice(_iter_matches(text, pattern, context, pointer), count)]
        return _regex_find_all(text, pattern, context, pointer, searches_end=True)

    return find


def _charge_search(work: int, context: EvaluationContext, pointer: str) -> None:
    if work > UNCHARGED_WORK_MAX:
        context.charge(work // WORK_PER_STEP, pointer)


def _charge_compiling(regex: Value, scope: ExpressionScope, context: EvaluationContext, pointer: str) -> None:
    source = regex_of(regex)[0] if is_pattern(regex) else regex
    if scope.size.charges:
        context.charge(REGEX_COMPILE_STEPS, pointer)
    if isinstance(source, str) and len(source) <= PATTERN_BYTES_MAX and (steps := _estimate_compile_steps(source)):
        context.charge(steps, pointer)


@lru_cache(maxsize=64)
def _estimate_compile_steps(source: str) -> int:
    """Return the cost of a pattern that is not constant, besides REGEX_COMPILE_STEPS: one step per instruction."""
    if (
        len(source) <= SHORT_PATTERN_LENGTH_MAX
        and "\\p" not in source.lower()
        and "{" not in source
        and "(*" not in source
    ):
        return 0
    size = min(pattern_size(source), REGEX_INSTRUCTIONS_MAX)
    return size if size > UNCHARGED_INSTRUCTIONS_MAX else 0


def _compile_regex_operand(source: Value, options: Value, pointer: str) -> Pattern | None:
    if not (isinstance(source, str) or is_nullish(source) or is_pattern(source)):
        raise wrong_type_error("regex", "a string or a regular expression", source, f"{pointer}/regex", 51105)
    if not isinstance(options, str) and not is_nullish(options):
        raise wrong_type_error("options", "a string", options, f"{pointer}/options", 51106)
    if is_pattern(source):
        source, own_options = split_regex_value(source, f"{pointer}/regex")
        if own_options and not is_nullish(options):
            raise invalid_query_error("options are both in regex and beside it", f"{pointer}/options", 51107)
        options = own_options or options
    if is_nullish(source):
        return None
    letters = options or "" if isinstance(options, str) else ""
    if "\0" in source:
        raise invalid_query_error("regex cannot contain a NUL character", f"{pointer}/regex", 51109)
    if "\0" in letters:
        raise invalid_query_error("options cannot contain a NUL character", f"{pointer}/options", 51110)
    return compile_query_pattern(source, letters, f"{pointer}/regex", mongo_code=51111)


def _charge_backtracking(context: EvaluationContext, pointer: str, steps: int) -> None:
    context.charge(steps * EVENT_LOOP_CHARGE_FACTOR if context.budget.on_loop else steps, pointer)


def _regex_match(text: str, pattern: Pattern, context: EvaluationContext, pointer: str) -> bool:
    if pattern.backtracker is not None:
        return pattern.backtracker.matches(text, partial(_charge_backtracking, context, pointer))
    return pattern.matches(text)


def _regex_find(text: str, pattern: Pattern, context: EvaluationContext, pointer: str) -> Value:
    return next(_iter_matches(text, pattern, context, pointer), None)


def _regex_find_all(
    text: str, pattern: Pattern, context: EvaluationContext, pointer: str, *, searches_end: bool = False
) -> list[RegexMatchResult]:
    found = islice(_iter_matches(text, pattern, context, pointer, searches_end=searches_end), MATCHES_MAX + 1)
    is_short = len(text) * len(text) * pattern.finding_cost <= UNCHARGED_FIND_ALL_WORK_MAX
    matches = list(found if is_short else _charge_per_match(found, text, pattern, context, pointer))
    if len(matches) > MATCHES_MAX:
        raise invalid_query_error(f"an operator can find at most {MATCHES_MAX} matches", pointer, TOO_MANY_MATCHES)
    return matches


def _charge_per_match(
    found: Iterator[RegexMatchResult], text: str, pattern: Pattern, context: EvaluationContext, pointer: str
) -> Iterator[RegexMatchResult]:
    """Yield the matches, charging after each one for the text that the next search may read."""
    finding_cost = pattern.finding_cost
    for match in found:
        yield match
        context.charge(pattern.estimate_scan_length(len(text) - match["idx"]) * finding_cost // WORK_PER_STEP, pointer)


def _iter_matches(
    text: str, pattern: Pattern, context: EvaluationContext, pointer: str, *, searches_end: bool = False
) -> Iterator[RegexMatchResult]:
    if pattern.backtracker is None:
        matches = pattern.find_all(text, searches_end=searches_end)
    else:
        matches = pattern.backtracker.find_all(
            text, partial(_charge_backtracking, context, pointer), searches_end=searches_end
        )
    for (start, stop), captures in matches:
        yield {"match": text[start:stop], "idx": start, "captures": list(captures)}


OPERATORS: Final[Mapping[str, OperatorBuilder]] = {
    "$regexMatch": _regex_operator(_regex_match, lambda: False, finds_spans=False),
    "$regexFind": _regex_operator(_regex_find, lambda: None),
    "$regexFindAll": _regex_operator(_regex_find_all, list),
}
