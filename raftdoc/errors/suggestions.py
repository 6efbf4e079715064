"""Suggests what a caller probably meant by an unknown name, such as a field in a request body or a command."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from raftdoc.errors.requests import InvalidRequest, UnknownOption
from raftdoc.errors.shown import escape_pointer_token, format_for_message

MESSAGE_NAME_CHARS_MAX: Final = 100
SIMILARITY_MIN: Final = 0.75
TYPO_SIMILARITY_MIN: Final = 0.65
"""Lower, because it is for short words that people type: one swap in `get` leaves a similarity of 0.67."""

_FIELD_SYNONYMS: Final = {
    "condition": "filter",
    "match": "filter",
    "q": "filter",
    "query": "filter",
    "selector": "filter",
    "where": "filter",
    "fields": "projection",
    "select": "projection",
    "order": "sort",
    "orderby": "sort",
    "bookmark": "cursor",
    "useindex": "hint",
    "new": "return",
    "returndocument": "return",
    "u": "update",
}
"""The names that other databases use for the same fields."""
_KNOWN_OPTION_NAMES: Final = frozenset({
    "allowdiskuse", "batchsize", "bypassdocumentvalidation", "collation", "comment", "hint", "let", "limit", "multi",
    "projection", "readconcern", "readpreference", "session", "skip", "sort", "upsert", "writeconcern",
})  # fmt: skip
"""Options of other requests, or of MongoDB's drivers. A filter with one of these would silently match nothing."""


def did_you_mean(typed: str, names: Iterable[str]) -> str:
    """Return "; did you mean NAME?" for the most similar name, to append to a message, or "" if none is similar."""
    # Imported lazily, because only error paths need it.
    from difflib import get_close_matches

    # The dashes that all flags share must not count as similarity.
    by_spelling = {name.lstrip("-").lower(): name for name in sorted(names)}
    spelling = typed[:MESSAGE_NAME_CHARS_MAX].lstrip("-").lower()
    close = get_close_matches(spelling, by_spelling, n=1, cutoff=TYPO_SIMILARITY_MIN)
    close = close or [name for name in by_spelling if len(spelling) > 2 and spelling in name]
    return f"; did you mean {by_spelling[close[0]]}?" if close else ""


def unknown_field_error(name: str, known: Collection[str]) -> UnknownOption:
    """Return the error for an unknown field in a request body, with a suggestion of what was meant."""
    return UnknownOption(
        f"there is no member {name[:MESSAGE_NAME_CHARS_MAX]!r} here; {_build_suggestion(name, known)}",
        pointer=f"/{escape_pointer_token(name)}",
    )


def _build_suggestion(name: str, known: Collection[str]) -> str:
    meant = _guess_intended_field(_normalize_name(name), known)
    if meant is not None:
        return f"use {meant!r}"
    if "filter" in known and _normalize_name(name) not in _KNOWN_OPTION_NAMES:
        return f'put the conditions into \'filter\': {{"filter": {{"{name[:MESSAGE_NAME_CHARS_MAX]}": ...}}}}'
    return f"there is: {', '.join(sorted(known)) or 'none'}"


def _guess_intended_field(plain: str, known: Collection[str]) -> str | None:
    other = _FIELD_SYNONYMS.get(plain)
    if other in known:
        return other
    # Imported lazily, because only this error path needs it.
    from difflib import get_close_matches

    names = {_normalize_name(each): each for each in sorted(known)}
    close = get_close_matches(plain[:MESSAGE_NAME_CHARS_MAX], names, n=1, cutoff=SIMILARITY_MIN)
    return names[close[0]] if close else None


def _normalize_name(name: str) -> str:
    """Remove differences of naming style, so that `maxTimeMS` and `max_time_ms` compare equal."""
    return name.replace("_", "").lower()


def check_known_fields(body: Iterable[str], known: Collection[str]) -> None:
    """Raise UnknownOption for the first field of a request body that is not in `known`."""
    for name in body:
        if name not in known:
            raise unknown_field_error(name, known)


def invalid_field_error(name: str, expected: str, value: object) -> InvalidRequest:
    """Return the error for a field of a request body whose value is not what is `expected`, such as "a string"."""
    return InvalidRequest(f"{name} must be {expected}, not {format_for_message(value)}", pointer=f"/{name}")
