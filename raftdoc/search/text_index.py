"""The segments of text indexes, and `$text` over them. See `query.derived.text`.

MongoDB's score of a term in a document depends on no other document. So a posting stores it, and a search only adds.

A phrase matches any part of a string, so its first and last words may be parts of longer ones. A segment therefore has
the *forms* too: the words as they are written, folded, each with its term. A row can have a phrase only if, for each
word of the phrase, it has the term of a form that fits.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, Final, cast

import numpy as np
import orjson
from xxhash import xxh3_128_hexdigest

from raftdoc.document import JsonValue
from raftdoc.errors import NotIndexable
from raftdoc.query.derived.generation import LiveSegment
from raftdoc.query.filters.text import TextSearch
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.keys import ascending_field_key
from raftdoc.query.indexes.text import TextFields, prefix_paths
from raftdoc.search import stems
from raftdoc.search.arrays import ArrayFile, write_arrays
from raftdoc.search.postings import SEPARATOR, Postings, PostingsWriter, Scores, Terms, marked, summed, terms_arrays
from raftdoc.search.text_match import TextMatch, WordsOf, factor_of, term_score
from raftdoc.search.words import APOSTROPHE, Memo, Words, folded, spaced

FILE: Final = "postings"
NO_TERM: Final = -1
PHRASE_WORDS_MAX: Final = 8
FORMS_MAX: Final = 256
"""Further words of the phrases, and words that fit more forms, do not narrow the search."""
FORM_BYTES_PER_POSTING: Final = 8
"""To search this many bytes of the forms takes as long as to read a posting."""


class TextIndexes:
    """See `TextLibrary`."""

    format = f"1, tantivy {stems.VERSION}, Unicode {unicodedata.unidata_version}"

    def __init__(self) -> None:
        analysers = Memo[tuple[str, bool, bool], Words](
            lambda key: Words(key[0], keeps_case=key[1], keeps_diacritics=key[2])
        )
        self._words_of: WordsOf = analysers.__getitem__

    def create(self, index: IndexDefinition, folder: str) -> TextWriter:
        return TextWriter(index, Path(folder, FILE), self._words_of)

    def open(self, index: IndexDefinition, folder: str) -> TextSegment:
        return TextSegment(ArrayFile(Path(folder, FILE)))

    def query(self, index: IndexDefinition, search: TextSearch, prefix: Sequence[JsonValue] = ()) -> SegmentQuery:
        return SegmentQuery(index, search, prefix, self._words_of)


def _prefix_term(values: Sequence[Any]) -> str:
    """Return the term for the values of the fields before the text fields. No word has a space."""
    return " " + xxh3_128_hexdigest(b"".join(map(ascending_field_key, values)))


def _number_of_word(postings: PostingsWriter, words: Words, word: str) -> int:
    term = words.term_of(word)
    return postings.number_of(term) if term else NO_TERM


class TextWriter:
    """See `SegmentWriter`."""

    def __init__(self, index: IndexDefinition, path: Path, words_of: WordsOf) -> None:
        self._path = path
        self._fields = TextFields(index)
        self._prefix_length = len(prefix_paths(index))
        self._words_of = words_of
        self._postings = PostingsWriter()
        self._numbers: dict[Words, Memo[str, int]] = {}
        """For each language, the number of the term of each word."""
        self._row_count = 0

    @property
    def held_bytes(self) -> int:
        return self._postings.held_bytes

    def add(self, bodies: Sequence[bytes]) -> None:
        numbers: list[int] = []
        strings: list[tuple[int, int, int, float]] = []
        for row, document in enumerate(map(orjson.loads, bodies), self._row_count):
            try:
                if not self._fields.has(document):
                    continue
                values = self._fields.other_values(document)[: self._prefix_length] if self._prefix_length else []
                texts = [*self._fields.strings(document)]
            except NotIndexable:
                continue
            if values:
                numbers.append(self._postings.number_of(_prefix_term(values)))
                strings.append((1, row, 1, 1.0))
            for text, weight, language in texts:
                words, start = self._words_of((language, False, False)), len(numbers)
                for piece in words.pieces(text):
                    numbers += map(self._numbers_of(words).__getitem__, piece)
                length = len(numbers) - start
                strings.append((length, row, weight, factor_of(text, "".join(words.terms(text))) if length == 1 else 1))
        self._row_count += len(bodies)
        if numbers:
            self._add_scores(np.array(numbers), strings)

    def _numbers_of(self, words: Words) -> Memo[str, int]:
        if words not in self._numbers:
            self._numbers[words] = Memo(partial(_number_of_word, self._postings, words), is_bounded=False)
        return self._numbers[words]

    def _add_scores(self, numbers: Any, strings: list[tuple[int, int, int, float]]) -> None:
        """Add the postings of strings, each (number of words, row, weight, factor). `numbers` are their terms."""
        lengths, rows, weights, factors = map(np.array, zip(*strings, strict=True))
        has_term = numbers != NO_TERM
        string_of = np.repeat(np.arange(len(strings)), lengths)[has_term]
        term_counts = np.bincount(string_of, minlength=len(strings))
        pairs, counts = np.unique(numbers[has_term] << 32 | string_of, return_counts=True)
        at = pairs & 0xFFFFFFFF
        self._postings.add(pairs >> 32, rows[at], term_score(weights[at], counts, term_counts[at], factors[at]))

    def finish(self) -> None:
        arrays, final = self._postings.finish()
        forms = {(folded(word), number): None for known in self._numbers.values() for word, number in known.items()}
        # The last element is the one at NO_TERM.
        numbers = np.append(final.astype(np.int32), np.int32(NO_TERM))[[number for _, number in forms]]
        write_arrays(self._path, arrays | terms_arrays("forms", [form for form, _ in forms]) | {"form_terms": numbers})


class TextSegment:
    def __init__(self, file: ArrayFile) -> None:
        self.postings = Postings(file)
        self.forms = Terms(file, "forms")
        self._form_terms = file.array("form_terms")

    def fitting(self, piece: str) -> list[Scores] | None:
        """Return the postings of the forms that have a piece. None: any row may have one."""
        forms = [*islice(self.forms.containing(piece), FORMS_MAX + 1)]
        numbers = set(self._form_terms[forms].tolist())
        return None if len(forms) > FORMS_MAX or NO_TERM in numbers else [*map(self.postings.at, numbers)]


class SegmentQuery(TextMatch):
    """See `TextQuery`."""

    def __init__(
        self, index: IndexDefinition, search: TextSearch, prefix: Sequence[JsonValue], words_of: WordsOf
    ) -> None:
        super().__init__(index, search, words_of)
        self._required = [_prefix_term(prefix)] if prefix else []
        self._excluded = [] if self.is_sensitive else [*self.negated_terms]
        self._pieces = [*islice((piece for phrase in search.phrases for piece in _pieces(phrase)), PHRASE_WORDS_MAX)]

    def cost(self, segment: LiveSegment) -> int:
        searcher, terms = cast(TextSegment, segment.segment.searcher), self.terms + self._required + self._excluded
        of_phrases = len(self._pieces) * (searcher.forms.byte_count // FORM_BYTES_PER_POSTING + len(segment.live))
        return sum(map(len, searcher.postings.of(terms))) + of_phrases

    def candidates(self, segment: LiveSegment) -> Scores:
        searcher, row_count = cast(TextSegment, segment.segment.searcher), len(segment.live)
        postings = searcher.postings
        found = summed(postings.of(self.terms), row_count)
        if not len(found):
            return found
        is_kept = np.frombuffer(segment.live, np.bool_)[found.rows]
        if excluded := postings.of(self._excluded):
            is_kept &= ~marked(excluded, row_count)[found.rows]
        for needed in [*[postings.of([term]) for term in self._required], *map(searcher.fitting, self._pieces)]:
            if needed is not None:
                is_kept &= marked(needed, row_count)[found.rows]
        return found.where(is_kept)


def _pieces(phrase: str) -> Iterator[str]:
    """Yield the words of a phrase, with a separator on each side where the word of a document must end too."""
    text = folded(phrase)
    for word in re.finditer(r"\S+", spaced(text)):
        before, after = text[word.start() - 1 : word.start()], text[word.end() : word.end() + 1]
        yield "".join([SEPARATOR * (before not in APOSTROPHE), word[0], SEPARATOR * (after not in APOSTROPHE)])
