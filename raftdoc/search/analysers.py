"""The analysers of search indexes: `words.TextAnalyser` for languages, and three that apply no language's rules."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Final, Protocol

from raftdoc.query.indexes.ranked import ARABIC_ANALYZER, KEYWORD_ANALYZER, SIMPLE_ANALYZER, WHITESPACE_ANALYZER
from raftdoc.query.values.languages import LANGUAGES, NO_LANGUAGE
from raftdoc.search.normalized import NormalizedAnalyser
from raftdoc.search.unspaced import fold_variants
from raftdoc.search.words import TextAnalyser, fold_text

LITERAL_TERM_LENGTH_MAX: Final = 8191
"""A longer keyword is not indexed. At four bytes per character, this is Lucene's limit for a term."""


class Analyser(Protocol):
    @property
    def is_segmented(self) -> bool:
        """Whether the words of a text can be runs (see `unspaced`). A run has no term: its grams are indexed."""

    @property
    def term_of(self) -> Callable[[str], str]:
        """Returns the term of a word, or an empty string if it has no term."""

    def iter_word_batches(self, text: str) -> Iterator[list[str]]:
        """Yield the words of a text, in batches. Each is a substring of `normalise(text)`."""

    def terms(self, text: str) -> list[str]:
        """Return the terms of a text, in their order."""

    def normalise(self, text: str) -> str:
        """Return the form of a text that is split into words."""


class LiteralAnalyser:
    """An analyser without stems, stop words and grams. See `Analyser`."""

    is_segmented = False

    def __init__(self, split: Callable[[str], list[str]], fold: Callable[[str], str]) -> None:
        self._split = split
        self._fold = fold

    def term_of(self, word: str) -> str:
        if len(word) > LITERAL_TERM_LENGTH_MAX:
            return ""
        # A stored term cannot contain a line feed. This escape keeps prefixes intact.
        return self._fold(word).replace("\0", "\0\0").replace("\n", "\0n")

    def iter_word_batches(self, text: str) -> Iterator[list[str]]:
        yield self._split(text)

    def terms(self, text: str) -> list[str]:
        return [*filter(None, map(self.term_of, self._split(text)))]

    def normalise(self, text: str) -> str:
        return text


def _fold_for_autocomplete(word: str) -> str:
    return fold_text(fold_variants(word), is_segmented=True)


_LITERAL_RULES: Final[dict[str, tuple[Callable[[str], list[str]], Callable[[str], str]]]] = {
    KEYWORD_ANALYZER: (lambda text: [text] if text else [], str),
    WHITESPACE_ANALYZER: (str.split, str),
    SIMPLE_ANALYZER: (re.compile(r"[^\W\d_]+").findall, lambda word: fold_text(word, keeps_diacritics=True)),
}
"""For each literal analyser: how it splits a text, and how it folds a word."""


class Analysers:
    """The analysers of all search indexes with the same `analysis`. Each is created on first use."""

    def __init__(self, *, is_segmented: bool, is_normalized: bool) -> None:
        self._is_segmented = is_segmented
        self._is_normalized = is_normalized
        self._by_name: dict[str, tuple[Analyser, Analyser]] = {}

    def get(self, name: str) -> tuple[Analyser, Analyser]:
        """Return the analyser with this name, and its counterpart for autocomplete, which folds but does not stem."""
        if name not in LANGUAGES and name not in _LITERAL_RULES and name != ARABIC_ANALYZER:
            # The languages without spaces need no rules of their own, because every language's analyser segments.
            name = NO_LANGUAGE
        return self._by_name.get(name) or self._by_name.setdefault(name, self._create(name))

    def _create(self, name: str) -> tuple[Analyser, Analyser]:
        if name in _LITERAL_RULES:
            split, fold = _LITERAL_RULES[name]
            return LiteralAnalyser(split, fold), LiteralAnalyser(split, _fold_for_autocomplete)
        plain = None if name == NO_LANGUAGE else self.get(NO_LANGUAGE)[0]
        if self._is_normalized:
            unstemmed = plain.all_terms_of if isinstance(plain, NormalizedAnalyser) else None
            analyser: Analyser = NormalizedAnalyser(name, unstemmed)
        else:
            analyser = TextAnalyser(name, is_ranked=True, is_segmented=self._is_segmented)
        return analyser, plain or analyser
