"""The analyser of *normalized* search indexes, which also finds a word by the other ways in which people type it.

A word has one term, as in `words`, and can have *variants*: the stem of its spelling without accents, its form without
the Arabic article, and the parts around an English apostrophe. Documents and queries both get them. One stem would not
do, because the stemmers need the accents: `fermée` has the stem of `fermer`, but `fermee` does not.

A *compound* is a word with underscores or symbols, such as `tax_return` or `Acme™`. Its parts take its place in
phrases, and it stays a term itself.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable
from itertools import chain
from typing import Final

from raftdoc.query.values.languages import NO_LANGUAGE
from raftdoc.search.memo import MemoizingDict
from raftdoc.search.unspaced import is_run
from raftdoc.search.words import APOSTROPHE, TextAnalyser

STOP_WORD_MARK: Final = "\1"
"""Ends the variant of a word that is a stop word without its accents, such as Spanish `té`, so that it is no stem."""
ELIDED_LENGTH_MAX: Final = 2
"""A part up to this length next to an apostrophe is not a word: `baker's`, `l'amour`, `Ann'll`."""
KOREAN_WORD_LENGTH_MAX: Final = 4
"""The longest run that is checked for a noun of one syllable with particles."""

_ARABIC_LETTERS: Final = str.maketrans("\u0629\u0649\u06cc\u06a9\u0671", "\u0647\u064a\u064a\u0643\u0627")
"""Maps teh marbuta, alef maksura, the Persian yeh and kaf, and alef wasla to the letters that are typed for them."""
_ARABIC_ARTICLE: Final = re.compile("^(?:[\u0648\u0628\u0643\u0641]?\u0627\u0644|\u0644\u0644)(?=..)")
_IGNORED: Final = re.compile("[\xad\u0640]")
"""The soft hyphen and the tatweel, which only affect the layout of a word."""
_KOREAN_PARTICLES: Final = re.compile(
    "([가-힣]+?)(?:(?P<after_consonant>[이은을과]|이나|이랑|으로[서써]?)|(?P<after_vowel>[가는를와랑]|로[서써]?)"
    "|에서|에게서?|한테서?|께서|부터|까지|보다|처럼|마다|조차|밖에|하고|[의에도만께])[는도만의]?"
)
_PART_SEPARATORS: Final = MemoizingDict[int, str](
    lambda code: " " if unicodedata.category(chr(code)).startswith(("S", "Pc")) else chr(code)
)


def find_korean_noun(word: str) -> str | None:
    """Return a word without its particles, or None if it has none.

    Some particles have one form after a consonant and another after a vowel. So 사과 (apple) cannot be 사 with 과.
    """
    if (found := _KOREAN_PARTICLES.fullmatch(word)) is None:
        return None
    # Source: Unicode 3.12. The syllables cycle through 28 finals: 0 is none, and 8 is ㄹ, which also takes 로.
    final, after_vowel = (ord(found[1][-1]) - ord("가")) % 28, found["after_vowel"]
    is_wrong_form = final and not (final == 8 and after_vowel[0] == "로") if after_vowel else found[2] and not final
    return None if is_wrong_form else found[1]


def _unify_apostrophes(text: str) -> str:
    return text if text.isascii() else text.replace("\u2019", APOSTROPHE).replace("\u02bc", APOSTROPHE)


def _split_compound(word: str) -> tuple[str, ...]:
    parts = tuple(word.translate(_PART_SEPARATORS).split()) if not word.isalnum() else ()
    return () if parts == (word,) else parts


class NormalizedAnalyser(TextAnalyser):
    """See `Analyser`. Thread-safe."""

    def __init__(self, language: str, fold: Callable[[str], str] | None = None) -> None:
        """`fold` is the `term_of` of the analyser without a language, unless this is that one."""
        super().__init__(language, is_ranked=True, is_segmented=True)
        self._fold = fold or self.term_of
        self.parts_of = MemoizingDict(_split_compound).__getitem__
        """Returns the parts of a compound, and nothing for another word."""
        self.extra_terms_of = MemoizingDict(self._find_extra_terms).__getitem__
        """Returns the terms that a document gets for a word, besides those in its token sequence."""

    def normalise(self, text: str) -> str:
        return super().normalise(_unify_apostrophes(text))

    def split_into_chunks(self, text: str) -> list[str]:
        return super().split_into_chunks(_unify_apostrophes(text))

    def analyse_word(self, word: str) -> str:
        if word.isascii():
            return super().analyse_word(word)
        term = "" if is_run(word) else super().analyse_word(_IGNORED.sub("", unicodedata.normalize("NFKC", word)))
        return term if term.isascii() else term.translate(_ARABIC_LETTERS)

    def find_variants(self, word: str) -> set[str]:
        """Return the variants of a word that is not a run."""
        term, variants = self.term_of(word), set[str]()
        if term and APOSTROPHE in word:
            variants.update(self.term_of(part) for part in word.split(APOSTROPHE) if len(part) > ELIDED_LENGTH_MAX)
        if not word.isascii():
            folded = self._fold(word)
            for spelling in {folded, _ARABIC_ARTICLE.sub("", folded)}:
                stem = spelling if self._language == NO_LANGUAGE else self.term_of(spelling)
                variants.add(stem or (term and spelling + STOP_WORD_MARK))
        return variants - {term, ""}

    def _find_extra_terms(self, word: str) -> tuple[str, ...]:
        if is_run(word):
            # As a substring, a noun of one syllable would match too many other words, so it gets a term.
            noun = find_korean_noun(word) or word
            return (noun,) if len(noun) == 1 and "가" <= noun <= "힣" else ()
        terms = self.find_variants(word)
        if len(word) > 1 and not word.isalnum():
            terms.update(self.term_of(each) for each in word if unicodedata.category(each)[0] == "S")
            if parts := self.parts_of(word):
                terms.update([self.term_of(word)], *map(self.find_variants, parts))
        return tuple(sorted(terms - {""}))

    def expand(self, words: list[str], *, has_runs: bool) -> tuple[list[str], list[str]]:
        """Return the words with each compound replaced by its parts, and the extra terms of all words."""
        # Long runs hardly ever repeat, so keep them out of the cache.
        checked = (each for each in words if len(each) <= KOREAN_WORD_LENGTH_MAX or not is_run(each))
        special = [*filter(self.extra_terms_of, checked if has_runs else words)]
        if any(map(self.parts_of, special)):
            words = [part for word in words for part in self.parts_of(word) or (word,)]
        return words, [*chain.from_iterable(map(self.extra_terms_of, special))]

    def group_query_words(self, text: str) -> dict[str, set[str]]:
        """Return the words of a query by their terms. If all are stop words, they may lack accents."""
        words, groups = [word for batch in self.iter_word_batches(text) for word in batch], dict[str, set[str]]()
        for word in filter(self.term_of, words):
            groups.setdefault(self.term_of(word), set()).add(word)
        if groups or any(map(is_run, words)):
            return groups
        return {self._fold(word) + STOP_WORD_MARK: set() for word in words}
