"""Writes, merges and opens the segments of text indexes.

MongoDB's score for a term in a document does not depend on any other document. So a posting stores the score, and a
search only adds scores up. Terms are identified by their hashes, so numpy can do a whole merge without the documents
and without the GIL.

A phrase matches any substring, so its first and last words may be parts of longer words. A segment therefore also
stores the *forms*: the folded but unstemmed words, each with its term. A row can contain a phrase only if, for each
word of the phrase, it has the term of a matching form.

In a segmented index, the grams of runs (see `unspaced`) are terms too. They have no forms.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import orjson
from xxhash import xxh3_128_hexdigest

from raftdoc.errors import NotIndexable
from raftdoc.primitives.batching import fill_batches
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.keys import ascending_field_key
from raftdoc.query.indexes.text import TextFieldExtractor, prefix_paths
from raftdoc.search.arrays import Array, ArrayFile, write_arrays
from raftdoc.search.lexicon import NO_TERM, WORDS_PER_CALL_MAX, Lexicon, SurfaceForms, hash_all_grams, hash_term
from raftdoc.search.postings import LOW_32_BITS_MASK, SEPARATOR, RowScores, TermDictionary
from raftdoc.search.text_match import AnalyserLookup, term_score, whole_string_bonus
from raftdoc.search.unspaced import find_runs, split_at_runs
from raftdoc.search.words import PIECE_LENGTH

THREE_BYTE_LEAD_MIN: Final = 0xE0
FORMS_MAX: Final = 256
"""A phrase word that matches more forms than this is not used to narrow the candidates."""
LEXICON_BATCH_BYTES: Final = 2 * WORDS_PER_CALL_MAX - 2 * PIECE_LENGTH
"""How much text goes to the lexicon per call, plus at most one more piece. Each word takes at least two bytes."""
POSTING_BYTES: Final = 40
TERM_BYTES: Final = 40
FORM_BYTES: Final = 100
FORM_COPIES: Final = 5
"""Estimates of the memory that `write_merged_segment` needs: per posting, per term, per form, and per byte of the
forms.
"""


def prefix_term(values: Sequence[Any]) -> str:
    """Return the term for the values of the index fields that precede the text fields.

    It begins with a space, so it cannot collide with a word.
    """
    return " " + xxh3_128_hexdigest(b"".join(map(ascending_field_key, values)))


class PostingsPart(NamedTuple):
    """The postings of a subset of rows, sorted by term and then by row."""

    terms: Array
    """The term hashes, in ascending order."""
    counts: Array
    """The number of postings of each term."""
    rows: Array
    values: Array


def _estimate_merge_bytes(posting_count: int, term_count: int, forms: Sequence[SurfaceForms]) -> int:
    of_forms = sum([FORM_BYTES * len(each.terms) + FORM_COPIES * len(each.text) for each in forms])
    return POSTING_BYTES * posting_count + TERM_BYTES * term_count + of_forms


def write_merged_segment(path: Path, parts: list[PostingsPart], forms: Sequence[SurfaceForms]) -> Iterator[None]:
    """Merge parts with disjoint rows into one segment file. Clears `parts` to free memory, and yields between steps."""
    terms, numbers = np.unique(_concatenate([each.terms for each in parts], np.uint64), return_inverse=True)
    yield
    pairs = np.repeat(numbers << 32, _concatenate([each.counts for each in parts], np.uint32))
    pairs |= _concatenate([each.rows for each in parts], np.uint32)
    values = _concatenate([each.values for each in parts], np.float64)
    parts.clear()
    # Each part is already sorted, so a stable sort only has to merge them.
    order = np.argsort(pairs, kind="stable")
    yield
    pairs = pairs[order]
    arrays = {"terms": terms, "starts": pairs.searchsorted(np.arange(len(terms) + 1) << 32)}
    pairs = pairs.astype(np.uint32)
    write_arrays(path, arrays | {"rows": pairs, "values": values[order]} | _encode_forms(forms, terms))


def _concatenate(arrays: list[Array], dtype: type) -> Array:
    return np.concatenate([np.empty(0, dtype), *arrays])


def _encode_forms(forms: Sequence[SurfaceForms], used_terms: Array) -> dict[str, Array]:
    """Return the arrays for the distinct forms, dropping those whose term no longer occurs in any row."""
    text = _concatenate([np.frombuffer(SEPARATOR.encode(), np.uint8), *[each.text for each in forms]], np.uint8)
    terms = _concatenate([each.terms for each in forms], np.uint64)
    hashes = _concatenate([each.hashes for each in forms], np.uint64)
    firsts = np.unique(hashes, return_index=True)[1]
    used = np.append(used_terms, np.uint64(NO_TERM))
    is_kept = np.zeros(len(terms), np.bool_)
    is_kept[firsts] = (used[used_terms.searchsorted(terms[firsts])] == terms[firsts]) | (terms[firsts] == NO_TERM)
    lengths = np.diff(np.flatnonzero(text == ord(SEPARATOR)), prepend=-1)
    text = text[np.repeat(np.append(True, is_kept), lengths)]
    of_text = {"forms": text, "forms.separators": np.flatnonzero(text == ord(SEPARATOR))}
    return of_text | {"form_terms": terms[is_kept], "form_hashes": hashes[is_kept]}


class _IndexedStrings:
    """The indexed strings of a batch of documents."""

    def __init__(self) -> None:
        self.facts: list[tuple[int, int, float]] = []
        """The row, weight and score factor of each string. A string's number is its index in this list."""
        self.pieces: dict[str, list[tuple[bytes, int]]] = defaultdict(list)
        """For each language: texts for the lexicon, each with the number of its string."""
        self.runs: list[tuple[str, int]] = []
        """The runs of a piece, joined with spaces, and the number of its string."""
        self.prefixes: list[tuple[int, int]] = []
        """The hash of each `prefix_term`, and the string number that was assigned to it."""


class TextWriter:
    """See `SegmentWriter`."""

    def __init__(
        self, index: IndexDefinition, path: Path, words_of: AnalyserLookup, lexicon: Lexicon, number: int
    ) -> None:
        """`number` identifies the writer to the lexicon."""
        self._path = path
        self._fields = TextFieldExtractor(index)
        self._is_segmented = index.segmented
        self._prefix_length = len(prefix_paths(index))
        self._words_of = words_of
        self._lexicon, self._number = lexicon, number
        self._parts: list[PostingsPart] = []
        self._forms: list[SurfaceForms] = []
        self._row_count = 0
        self.peak_memory_bytes = 0

    def add(self, bodies: Sequence[bytes]) -> None:
        strings, form_count = _IndexedStrings(), len(self._forms)
        for row, document in enumerate(map(orjson.loads, bodies), self._row_count):
            self._collect_strings(row, document, strings)
        self._row_count += len(bodies)
        if strings.facts:
            self._parts.append(part := _build_postings_part(*self._analyse_strings(strings), strings.facts))
            self.peak_memory_bytes += _estimate_merge_bytes(len(part.rows), len(part.terms), self._forms[form_count:])

    def _collect_strings(self, row: int, document: dict[str, Any], strings: _IndexedStrings) -> None:
        try:
            if not self._fields.matches_partial_filter(document):
                return
            values = self._fields.non_text_values(document)[: self._prefix_length] if self._prefix_length else []
            texts = [*self._fields.iter_strings(document)]
        except NotIndexable:
            return
        facts = strings.facts
        if values:
            strings.prefixes.append((hash_term(prefix_term(values)), len(facts)))
            facts.append((row, 1, 1.0))
        for text, weight, language in texts:
            words = self._words_of((language, False, False))
            pieces = words.split_into_chunks(text)
            for piece in pieces:
                spaced = piece
                if self._is_segmented and not piece.isascii() and len(parts := split_at_runs(piece)) > 1:
                    spaced = " ".join(parts[::2])
                    strings.runs.append((" ".join(parts[1::2]), len(facts)))
                strings.pieces[language].append((spaced.encode(), len(facts)))
            facts.append((row, weight, 1.0 if " " in pieces[0] else whole_string_bonus(text, words.term_of(pieces[0]))))

    def _analyse_strings(self, strings: _IndexedStrings) -> tuple[Array, Array]:
        """Return the hash of every gram and word, except stop words, and the number of the string that contains it."""
        terms: list[Array] = [np.array([term for term, _ in strings.prefixes], np.uint64)]
        numbers: list[Array] = [np.array([number for _, number in strings.prefixes], np.uint32)]
        for language, pieces in strings.pieces.items():
            for some in fill_batches(pieces, lambda piece: len(piece[0]) + 1, LEXICON_BATCH_BYTES):
                texts, owners = zip(*some, strict=True)
                found = self._lexicon.analyse(self._words_of((language, False, False)), texts, self._number)
                has_term = found.terms != NO_TERM
                terms.append(found.terms[has_term])
                numbers.append(np.repeat(np.array(owners, np.uint32), found.word_counts)[has_term])
                self._forms.append(found.forms)
        if strings.runs:
            grams, positions = hash_all_grams([runs for runs, _ in strings.runs])
            terms.append(grams)
            numbers.append(np.array([number for _, number in strings.runs], np.uint32)[positions])
        return np.concatenate(terms), np.concatenate(numbers)

    def finish(self) -> None:
        for _ in write_merged_segment(self._path, self._parts, self._forms):
            pass


def _build_postings_part(terms: Array, strings: Array, facts: list[tuple[int, int, float]]) -> PostingsPart:
    """Build scored postings from each word's term hash and string number."""
    rows, weights, factors = map(np.array, zip(*facts, strict=True))
    distinct, numbers = np.unique(terms, return_inverse=True)
    pairs, counts = np.unique(numbers << 32 | strings, return_counts=True)
    at = pairs & LOW_32_BITS_MASK
    scores = term_score(weights[at], counts, np.bincount(strings, minlength=len(facts))[at], factors[at])
    # Sum the scores of one term across the strings of a row, in string order.
    pairs += rows[at] - at
    is_first = np.diff(pairs, prepend=-1) > 0
    pairs, values = pairs[is_first], np.bincount(np.cumsum(is_first) - 1, scores)
    return PostingsPart(distinct, np.bincount(pairs >> 32).astype(np.uint32), pairs.astype(np.uint32), values)


def _has_runs(text: Array) -> bool:
    # Every letter of a run takes at least three bytes in UTF-8, so most segments need not be decoded.
    pieces = (text[at : at + PIECE_LENGTH] for at in range(0, len(text), PIECE_LENGTH))
    return any(
        each.max() >= THREE_BYTE_LEAD_MIN and find_runs(each.tobytes().decode(errors="ignore")) for each in pieces
    )


class TextSegment:
    def __init__(self, file: ArrayFile) -> None:
        self._terms, self._starts = file.array("terms"), file.array("starts")
        self._sorted_terms, self._bounds = self._terms.data, self._starts.data
        """Memory views of the same arrays, which are faster for reading single elements."""
        self._rows, self._values = file.array("rows"), file.array("values")
        self._texts = TermDictionary(file, "forms")
        self.forms = SurfaceForms(file.array("forms")[1:], file.array("form_terms"), file.array("form_hashes"))
        self.has_unsegmented_runs = _has_runs(self.forms.text)
        """See `TextSearcher`. The runs of a segmented index have no forms."""

    def postings(self, hashes: Iterable[int]) -> list[RowScores]:
        """Return the postings of each of these term hashes that occurs in the segment."""
        found, terms = [], self._sorted_terms
        for term in hashes:
            number = bisect_left(terms, term)
            if number < len(terms) and terms[number] == term:
                start, stop = self._bounds[number], self._bounds[number + 1]
                found.append(RowScores(self._rows[start:stop], self._values[start:stop]))
        return found

    def postings_containing(self, piece: str) -> list[RowScores] | None:
        """Return the postings for the forms that contain `piece`, or None if that cannot narrow down the rows."""
        forms = [*islice(self._texts.find_containing(piece), FORMS_MAX + 1)]
        terms = set(self.forms.terms[forms].tolist())
        return None if len(forms) > FORMS_MAX or NO_TERM in terms else self.postings(terms)

    @property
    def merge_memory_bytes(self) -> int:
        """The memory that `write_merged_segment` needs for this segment."""
        return _estimate_merge_bytes(len(self._rows), len(self._terms), [self.forms])

    def as_part(self, new_rows: Array) -> PostingsPart:
        """Return the segment's postings with rows renumbered by `new_rows`. A new number of -1 drops the row."""
        rows, counts = new_rows[self._rows], np.diff(self._starts).astype(np.uint32)
        if (is_live := rows >= 0).all():
            return PostingsPart(self._terms, counts, rows.view(np.uint32), self._values)
        counts = np.add.reduceat(is_live, self._starts[:-1], dtype=np.uint32)
        return PostingsPart(
            self._terms[counts > 0], counts[counts > 0], rows[is_live].view(np.uint32), self._values[is_live]
        )
