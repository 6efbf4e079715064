"""Splits a text into words and converts them to terms, like MongoDB's version 3 text indexes.

Punctuation, symbols and white space separate words. A word's *term* is its lowercased stem, without diacritics. A stop
word has no term.

A *segmented* analyser departs from MongoDB in two ways. It folds more: the variants in `unspaced.fold_variants`, and
letters such as ł and ø. And it separates the runs of scripts without spaces from the words around them. A run has no
term, because indexes store its grams instead.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Iterator, Mapping
from typing import Final

from raftdoc.locales.scripts import to_ascii_letters
from raftdoc.query.values.languages import ENGLISH, NO_LANGUAGE
from raftdoc.search.memo import MemoizingDict
from raftdoc.search.stems import Stemmer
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
_EXTRA_STOP_WORDS: Final = {
    "french": """a alors as aucun aura auras aussi autre avant avions avoir bon car ceux chaque ci comme comment dedans
        dehors depuis deux devoir devrait devrez devriez devrions devrons devront dois doit donc dos droite dès début dù
        elles encore est faire fais faisez fait faites fois font force fût haut hors juste là maintenant moins mot ni
        nom nommé nommée nommés nouveau nouveaux où parce parole personne personnes peu peut plupart pourquoi quand
        seulement si sien sommes son sous sujet tandis tellement tels tous tout trop très valeur voient vois voit vont
        vu ça état été étés être""",
    "german": "dass",
    "italian": """adesso allora altre altri altro ancora avere dentro ecco fare fino fra giù me no però pochi poco qua
        quasi qui quindi senza sopra sotto stare stesso te vai""",
    "romanian": """a abia acea aceasta aceea aceeasi aceia acel acela acelasi acelea acest acesta aceste acestea acestei
        acestia acestui acolo acum adica ai aia aici aiurea al ala alaturi ale alt alta altceva alte altfel alti altii
        altul am anume apoi ar are as asa asemenea asta astazi astfel asupra atare atat atata atatea atatia ati atit
        atita atitea atitia atunci au avea avem avut azi b ba bine c ca cam cand capat care careia carora caruia cat
        catre ce cea ceea cei ceilalti cel cele celor ceva chiar ci cind cine cineva cit cita cite citeva citi citiva
        conform cu cui cum cumva d da daca dar dat de deasupra deci decit degraba deja desi despre din dintr dintre doar
        dupa e ea ei el ele era este eu exact f face fara fata fel fi fie foarte fost g geaba h i ia iar ii il imi in
        inainte inapoi inca incit insa intr intre isi iti j k l la le li lor lui m ma mai mare mi mod mult multa multe
        multi n ne ni nici niciodata nimeni nimic niste noi nostri nou noua nu numai o or ori orice oricum p pai parca
        pe pentru peste pina plus prea prin putini r s sa sai sale sau se si sint sintem spre sub sunt suntem sus t te
        ti toata toate tocmai tot toti totul totusi tu tuturor u ul ului un una unde unei unele uneori unii unor unui
        unul v va voi vom vor vreo vreun x z""",
    "swedish": "sitta",
    "turkish": """acaba ama bana belki ben benden beni benim bin bir biri birkaç birkez biz bizden bizi bizim bu buna
        bunda bundan bunu bunun da daha dahi de defa diye doksan dokuz dört elli en gibi hem hep hepsi her hiç iki ile
        ise için katrilyon kez ki kim kimden kime kimi milyar milyon mu mü ne neden nerde nerede nereye niye niçin on
        ona ondan onlar onlardan onlari onu otuz sanki sekiz seksen sen senden seni senin siz sizden sizi sizin trilyon
        tüm ve veya ya yani yedi yirmi yüz çok çünkü üç""",
}
_EXCLUDED_STOP_WORDS: Final = {
    "french": "c celà s étée étées",
    "german": "anderr",
    "hungarian": "első elő először előtt ő ők őket",
    "russian": """впрочем еще зачем конечно лучше ничего опять перед по под после потом потому почти при про сейчас
        теперь чего человек чем через что чтоб чтобы чуть""",
    "swedish": "sitt",
}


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


def stop_word_corrections(language: str) -> Mapping[str, bool]:
    """Return the words that tantivy classifies differently, each mapped to whether MongoDB treats it as a stop word."""
    more, fewer = _EXTRA_STOP_WORDS.get(language, "").split(), _EXCLUDED_STOP_WORDS.get(language, "").split()
    return dict.fromkeys(more, True) | dict.fromkeys(fewer, False)
