"""Splits a text into words and converts them to terms, like MongoDB's version 3 text indexes.

Punctuation, symbols and white space separate words. A word's *term* is its lowercased stem, without diacritics. A stop
word has no term.

A *segmented* analyser departs from MongoDB in two ways. It folds more: the variants in `unspaced.fold_variants`, and
letters such as ł and ø. And it separates the runs of scripts without spaces from the words around them. A run has no
term, because indexes store its grams instead.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Iterator
from typing import Final

from raftdoc.locales.scripts import to_ascii_letters
from raftdoc.query.values.languages import ENGLISH, NO_LANGUAGE
from raftdoc.search.memo import MemoizingDict
from raftdoc.search.stems import Stemmer
from raftdoc.search.stop_words import stop_word_corrections
from raftdoc.search.unspaced import fold_variants, is_run, needs_segmentation, split_at_runs

PIECE_LENGTH: Final = 65_536
"""A longer text is processed in pieces, so that other threads can run in between."""
APOSTROPHE: Final = "'"
"""An apostrophe is part of a word only in English."""
_DELIMITER_SYMBOL_RANGES: Final = (
    (0x21, 0x7E), (0xA1, 0xA7), (0xA9, 0xA9), (0xAB, 0xAC), (0xAE, 0xAE), (0xB0, 0xB1), (0xD7, 0xD7), (0xF7, 0xF7),
    (0x2190, 0x245F), (0x2500, 0x2775), (0x2794, 0x2BFF),
)  # fmt: skip
"""The symbols in these ranges separate words. Source: Unicode Standard Annex 31, Pattern_Syntax."""
_TURKISH_CAPITALS: Final = str.maketrans("Iİ", "ıi")


def is_delimiter(letter: str) -> bool:
    kind = unicodedata.category(letter)
    if kind[0] == "S":
        return any(first <= ord(letter) <= last for first, last in _DELIMITER_SYMBOL_RANGES)
    return letter.isspace() or letter == "\0" or (kind[0] == "P" and kind != "Pc" and letter != "·")


def _lowercase_char(code: int) -> str:
    letter = chr(code)
    return letter.casefold() if len(letter.casefold()) == 1 else letter.lower()[0]


def _strip_diacritics(code: int) -> str:
    letter = chr(code)
    parts = [part for part in unicodedata.normalize("NFD", letter) if not unicodedata.combining(part)]
    # Safety: phrase search relies on word boundaries being the same with and without diacritics.
    return letter if any(map(is_delimiter, [letter, *parts])) else unicodedata.normalize("NFC", "".join(parts))


def _reduce_to_base_letters(code: int) -> str:
    # The marks of scripts without spaces are not accents: without them, バス (bus) would be ハス (lotus).
    return chr(code) if is_run(chr(code)) else "".join(map(to_ascii_letters, _strip_diacritics(code)))


_LOWERCASE_TABLE: Final = MemoizingDict(_lowercase_char)
_NO_DIACRITICS_TABLE: Final = MemoizingDict(_strip_diacritics)
_BASE_LETTERS_TABLE: Final = MemoizingDict(_reduce_to_base_letters)
_DELIMITER_TABLE: Final = MemoizingDict[int, str](lambda code: " " if is_delimiter(chr(code)) else chr(code))
_ENGLISH_DELIMITER_TABLE: Final = MemoizingDict[int, str](
    lambda code: APOSTROPHE if chr(code) == APOSTROPHE else _DELIMITER_TABLE[code]
)
_ASCII: Final = bytes(range(128))
REPLACED_DELIMITERS_MAX: Final = 16
"""A text with more distinct non-ASCII delimiters than this is translated character by character."""


def fold_text(
    text: str, *, keeps_case: bool = False, keeps_diacritics: bool = False, is_segmented: bool = False
) -> str:
    """Lowercase a text and remove its diacritics. Each character is mapped independently of its neighbours."""
    if text.isascii():
        return text if keeps_case else text.lower()
    if not keeps_case:
        # Fast path: the table differs from `casefold` only for the letters that fold to several.
        text = folded if len(folded := text.casefold()) == len(text) else text.translate(_LOWERCASE_TABLE)
    return text if keeps_diacritics else text.translate(_BASE_LETTERS_TABLE if is_segmented else _NO_DIACRITICS_TABLE)


def delimiters_to_spaces(text: str) -> str:
    """Replace every character that separates words in any language with a space."""
    return text.translate(_DELIMITER_TABLE)


class TextAnalyser:
    """The text analyser for one language. Thread-safe."""

    def __init__(
        self,
        language: str,
        *,
        keeps_case: bool = False,
        keeps_diacritics: bool = False,
        is_ranked: bool = False,
        is_segmented: bool = False,
    ) -> None:
        """`is_ranked` selects the rules for `$search`, which skip the MongoDB stop word corrections of text indexes."""
        self.is_segmented = is_segmented
        self._corrections = {} if is_ranked else stop_word_corrections(language)
        self._language = language
        self._keeps_case = keeps_case
        self._keeps_diacritics = keeps_diacritics
        self._stemmer = Stemmer(language)
        self._spaced = _ENGLISH_DELIMITER_TABLE if language == ENGLISH else _DELIMITER_TABLE
        self._spaced_bytes = bytes.maketrans(_ASCII, _ASCII.decode().translate(self._spaced).encode())
        self.term_of = MemoizingDict(self.analyse_word).__getitem__
        """Returns the term of a word, or an empty string for a stop word or a run."""

    def normalise(self, text: str) -> str:
        """Return the form of a text that is split into words."""
        return fold_variants(text) if self.is_segmented else text

    def iter_word_batches(self, text: str) -> Iterator[list[str]]:
        """Yield the words of a text, as one list per piece."""
        return map(str.split, self.split_into_chunks(text))

    def split_into_chunks(self, text: str) -> list[str]:
        """Replace a text's delimiters with spaces, and split it at word boundaries into one or more pieces."""
        if self.is_segmented and not text.isascii() and needs_segmentation(text):
            parts = split_at_runs(text := fold_variants(text))
            if len(text) <= PIECE_LENGTH:
                # Fast path: a run has no delimiters, so its many distinct characters need not be looked up.
                parts[::2] = [part.translate(self._spaced) for part in parts[::2]]
                return [" ".join(parts)]
            text = " ".join(parts)
        if len(text) <= PIECE_LENGTH:
            return [self._replace_delimiters(text)]
        text = "".join(
            [self._replace_delimiters(text[at : at + PIECE_LENGTH]) for at in range(0, len(text), PIECE_LENGTH)]
        )
        pieces, start = [], 0
        while start < len(text):
            stop = text.find(" ", start + PIECE_LENGTH) + 1 or len(text)
            pieces.append(text[start:stop])
            start = stop
        return pieces

    def _replace_delimiters(self, text: str) -> str:
        """A much faster equivalent of `text.translate(self._spaced)`."""
        encoded = text.encode(errors="surrogatepass")
        result = encoded.translate(self._spaced_bytes).decode(errors="surrogatepass")
        if len(encoded) > len(text):
            others = set(encoded.translate(None, _ASCII).decode(errors="surrogatepass"))
            delimiters = [letter for letter in others if _DELIMITER_TABLE[ord(letter)] == " "]
            if len(delimiters) > REPLACED_DELIMITERS_MAX:
                return text.translate(self._spaced)
            for letter in delimiters:
                result = result.replace(letter, " ")
        return result

    def terms(self, text: str) -> list[str]:
        """Return the terms of a text, in their order."""
        terms: list[str] = []
        for words in self.iter_word_batches(text):
            terms += filter(None, map(self.term_of, words))
        return terms

    def analyse_word(self, word: str) -> str:
        """Return the term of a word, like `term_of` but without caching."""
        if self.is_segmented and is_run(word):
            return ""
        lower = fold_text(
            word.translate(_TURKISH_CAPITALS) if self._language == "turkish" else word, keeps_diacritics=True
        )
        stem = word if self._keeps_case else lower
        if self._language != NO_LANGUAGE:
            if self._corrections.get(lower, self._stemmer.is_stop_word(lower)):
                return ""
            stem = self._stemmer.stem(stem)
        return fold_text(stem, keeps_case=True, keeps_diacritics=self._keeps_diacritics, is_segmented=self.is_segmented)
