"""Parses the operand of `$text`.

    {"$search": 'coffee shop -cake "open late"', "$language": "en"}

A document matches if it contains at least one of the words, all quoted phrases, and no word or phrase prefixed with a
minus. There is no other syntax. Word boundaries depend on the language, so the search library tokenizes these pieces
further.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from raftdoc.document.path import is_object
from raftdoc.document.value import JsonValue
from raftdoc.errors.mongo_codes import BAD_VALUE, TYPE_MISMATCH
from raftdoc.query.metadata import SCORE, TEXT_SCORE
from raftdoc.query.values.languages import SEGMENTED_LANGUAGES, find_language
from raftdoc.query.values.literals import invalid_query_error, unknown_member_error, wrong_type_error, wrong_value_error
from raftdoc.query.values.type_names import type_name

SEARCH_LENGTH_MAX: Final = 16_384
PHRASES_MAX: Final = 100
"""Limited because each phrase is searched for in the full text of a document."""
TEXT_METADATA: Final = frozenset({TEXT_SCORE, SCORE})
NO_SUCH_KEY: Final = 4

_TEXT_FIELD_TYPES: Final = {"$search": str, "$language": str, "$caseSensitive": bool, "$diacriticSensitive": bool}
_FULL_WIDTH_SYNTAX: Final = str.maketrans("\u3000\uff0d\uff02", ' -"')
_TOKEN: Final = re.compile(r'(\s*)(["-]|[^\s"-]+)', re.ASCII)


class TextSearch(NamedTuple):
    words: str
    """The search words, including the words of the phrases."""
    negated_words: str
    phrases: tuple[str, ...]
    negated_phrases: tuple[str, ...]
    language: str | None
    """If None, use the language of the index."""
    is_case_sensitive: bool
    is_diacritic_sensitive: bool
    source: str
    """The search string as it was given."""

    def with_full_width_syntax(self) -> TextSearch:
        """Return the search with the full-width space, minus and quote of East Asian keyboards treated as syntax."""
        text = self.source if self.source.isascii() else self.source.translate(_FULL_WIDTH_SYNTAX)
        if text == self.source:
            return self
        words, negated_words, phrases, negated_phrases = _split_search_string(text, "/filter")
        return self._replace(words=words, negated_words=negated_words, phrases=phrases, negated_phrases=negated_phrases)


def parse_text_search(spec: JsonValue, pointer: str) -> TextSearch:
    """Parse the operand of `$text`. Raises InvalidQuery if it is invalid."""
    if not isinstance(spec, dict) or not is_object(spec):
        raise invalid_query_error(
            f'$text needs an object such as {{"$search": "cafe"}}, not {type_name(spec)}', pointer, BAD_VALUE
        )
    if "$search" not in spec:
        raise invalid_query_error("$text needs the member $search", pointer, NO_SUCH_KEY)
    for name, value in spec.items():
        if name not in _TEXT_FIELD_TYPES:
            raise unknown_member_error("$text", name, pointer, BAD_VALUE)
        if type(value) is not _TEXT_FIELD_TYPES[name]:
            wanted = "a string" if _TEXT_FIELD_TYPES[name] is str else "true or false"
            raise wrong_type_error(name, wanted, value, f"{pointer}/{name}", TYPE_MISMATCH)
    named = str(spec.get("$language", ""))
    if named and find_language(named, is_segmented=True) is None:
        raise wrong_value_error(
            "$language", f"one of {', '.join(SEGMENTED_LANGUAGES)}", named, f"{pointer}/$language", BAD_VALUE
        )
    return TextSearch(
        *_split_search_string(str(spec["$search"]), f"{pointer}/$search"),
        find_language(named, is_segmented=True),
        is_case_sensitive=spec.get("$caseSensitive") is True,
        is_diacritic_sensitive=spec.get("$diacriticSensitive") is True,
        source=str(spec["$search"]),
    )


def _split_search_string(text: str, pointer: str) -> tuple[str, str, tuple[str, ...], tuple[str, ...]]:
    """Return the words, the negated words, the phrases and the negated phrases."""
    if len(text) > SEARCH_LENGTH_MAX:
        raise invalid_query_error(
            f"$search can have at most {SEARCH_LENGTH_MAX} characters, not {len(text)}", pointer, BAD_VALUE
        )
    words: dict[bool, list[str]] = {False: [], True: []}
    phrases: dict[bool, list[str]] = {False: [], True: []}
    is_negated, phrase_start = False, None
    for match in _TOKEN.finditer(text.rstrip()):
        token, follows_space = match[2], bool(match[1]) or not match.start()
        # A minus negates up to the next space, or the whole phrase that follows it. Within a word, it is a hyphen.
        if phrase_start is None and follows_space:
            is_negated = token == "-"
        if token == '"' and phrase_start is None:
            phrase_start = match.end()
        elif token == '"':
            phrases[is_negated].append(text[phrase_start : match.start(2)])
            is_negated, phrase_start = False, None
        elif token != "-" and not (is_negated and phrase_start is not None):
            words[is_negated].append(token)
    if len(phrases[False]) + len(phrases[True]) > PHRASES_MAX:
        raise invalid_query_error(f"$search can have at most {PHRASES_MAX} phrases", pointer, BAD_VALUE)
    return " ".join(words[False]), " ".join(words[True]), tuple(phrases[False]), tuple(phrases[True])
