"""Finds the passages of a string that contain what a `$search` has searched for."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from raftdoc.query.indexes.ranked import EDGE_GRAM, N_GRAM, RIGHT_EDGE_GRAM
from raftdoc.search.analysers import Analyser
from raftdoc.search.normalized import NormalizedAnalyser, split_compound
from raftdoc.search.unspaced import is_run, map_folded_offsets
from raftdoc.search.words import APOSTROPHE

_SENTENCE_BOUNDARY: Final = re.compile(r"(?<=[.!?])\s+")
_SEGMENTED_SENTENCE_BOUNDARY: Final = re.compile(r"(?<=[.!?])\s+|(?<=[\u3002\uff01\uff1f\u17d4])\s*")
"""Also matches after the full stops and marks of Chinese, Japanese and Khmer, which need no space."""


@dataclass(slots=True)
class SoughtWords:
    """What a query has searched for at one path."""

    terms: set[str] = field(default_factory=set)
    prefixes: set[str] = field(default_factory=set)
    suffixes: set[str] = field(default_factory=set)
    infixes: set[str] = field(default_factory=set)
    substrings: set[str] = field(default_factory=set)
    """The words in scripts without spaces, which match anywhere in a run."""

    def add(self, term: str, tokenization: str | None = None) -> None:
        """Add a whole term, or a part of a word that `autocomplete` has searched for."""
        parts = {EDGE_GRAM: self.prefixes, RIGHT_EDGE_GRAM: self.suffixes, N_GRAM: self.infixes}
        (self.terms if tokenization is None else parts[tokenization]).add(term)


class Highlighter:
    """Highlights the strings at one path."""

    def __init__(self, path: str, sought: SoughtWords, words: Analyser, unstemmed: Analyser) -> None:
        self._path = path
        self._sought = sought
        self._prefixes, self._suffixes = tuple(sought.prefixes), tuple(sought.suffixes)
        self._words = words
        self._unstemmed = unstemmed

    def find_passages(self, text: str, *, is_one_passage: bool) -> list[dict[str, Any]]:
        """Return the sentences with a hit, each split into hit and text pieces, and scored by its number of hits."""
        boundary = _SEGMENTED_SENTENCE_BOUNDARY if self._words.is_segmented else _SENTENCE_BOUNDARY
        sentences = [text] if is_one_passage else boundary.split(text)
        return [self._format_passage(each, hits) for each in sentences if (hits := self._find_hits(each))]

    def _format_passage(self, text: str, hits: list[tuple[int, int]]) -> dict[str, Any]:
        pieces, shown_to = list[tuple[str, str]](), 0
        for start, stop in hits:
            pieces += [(text[shown_to:start], "text"), (text[start:stop], "hit")]
            shown_to = stop
        texts = [{"value": value, "type": kind} for value, kind in [*pieces, (text[shown_to:], "text")] if value]
        return {"score": float(len(hits)), "path": self._path, "texts": texts}

    def _find_hits(self, text: str) -> list[tuple[int, int]]:
        """Return the start and stop of each hit, in order. Hits that overlap or touch are merged."""
        normalised = self._words.normalise(text)
        spans = sorted(self._iter_spans(normalised))
        if spans and normalised != text:
            offsets = map_folded_offsets(text)
            # One character can fold to several, and a hit can end among them.
            spans = [(offsets[start], max(offsets[stop], offsets[stop - 1] + 1)) for start, stop in spans]
        hits: list[tuple[int, int]] = []
        for start, stop in spans:
            if hits and start <= hits[-1][1]:
                hits[-1] = hits[-1][0], max(stop, hits[-1][1])
            else:
                hits.append((start, stop))
        return hits

    def _iter_spans(self, text: str) -> Iterator[tuple[int, int]]:
        words, stop = self._words, 0
        for substring in self._sought.substrings:
            start = -1
            while (start := text.find(substring, start + 1)) >= 0:
                yield start, start + len(substring)
        for word in (word for batch in words.iter_word_batches(text) for word in batch):
            if not (words.is_segmented and is_run(word)):
                start = text.index(word, stop)
                stop = start + len(word)
                if any(term in self._sought.terms for term in _terms_of(words, word)) or self._has_sought_part(word):
                    yield start, stop

    def _has_sought_part(self, word: str) -> bool:
        if not (self._prefixes or self._suffixes or self._sought.infixes):
            return False
        terms = _terms_of(self._unstemmed, word)
        is_at_edge = any(term.startswith(self._prefixes) or term.endswith(self._suffixes) for term in terms)
        return is_at_edge or any(infix in term for infix in self._sought.infixes for term in terms)


def _terms_of(analyser: Analyser, word: str) -> list[str]:
    """Return all terms by which the index finds a word."""
    if not isinstance(analyser, NormalizedAnalyser):
        return [analyser.term_of(word)]
    terms = [*map(analyser.term_of, (word, *split_compound(word))), *analyser.all_terms_of(word)[1]]
    # A contraction has no term, and is found by its unstemmed parts.
    return [*terms, word.partition(APOSTROPHE)[0].lower()] if APOSTROPHE in word else terms
