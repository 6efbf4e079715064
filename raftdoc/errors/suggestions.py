"""What a caller probably meant by a member that does not exist."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from raftdoc.errors.pointers import escaped
from raftdoc.errors.requests import UnknownOption

SHOWN_MAX: Final = 100
ALIKE: Final = 0.75

_OTHER_WORDS: Final = {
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
"""The names that other databases use for the same members."""
_OPTIONS: Final = frozenset({
    "allowdiskuse", "batchsize", "bypassdocumentvalidation", "collation", "comment", "hint", "let", "limit", "multi",
    "projection", "readconcern", "readpreference", "session", "skip", "sort", "upsert", "writeconcern",
})  # fmt: skip
"""Options of other requests, or of MongoDB's drivers. A filter with one of these would silently match nothing."""


def unknown_member(name: str, known: Collection[str]) -> UnknownOption:
    """Return the error for a member of a body that nothing reads; it says which one was probably meant."""
    return UnknownOption(
        f"there is no member {name[:SHOWN_MAX]!r} here; {_advice(name, known)}", pointer=f"/{escaped(name)}"
    )


def _advice(name: str, known: Collection[str]) -> str:
    meant = _meant(_plain(name), known)
    if meant is not None:
        return f"use {meant!r}"
    if "filter" in known and _plain(name) not in _OPTIONS:
        return f'put the conditions into \'filter\': {{"filter": {{"{name[:SHOWN_MAX]}": ...}}}}'
    return f"there is: {', '.join(sorted(known)) or 'none'}"


def _meant(plain: str, known: Collection[str]) -> str | None:
    other = _OTHER_WORDS.get(plain)
    if other in known:
        return other
    # Only a refusal needs it.
    from difflib import get_close_matches

    names = {_plain(each): each for each in sorted(known)}
    close = get_close_matches(plain[:SHOWN_MAX], names, n=1, cutoff=ALIKE)
    return names[close[0]] if close else None


def _plain(name: str) -> str:
    """Return a name without what differs between styles: `maxTimeMS` and `max_time_ms` are alike."""
    return name.replace("_", "").lower()
