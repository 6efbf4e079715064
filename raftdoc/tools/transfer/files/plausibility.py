"""Measures how much a decoded text looks like the result of the wrong encoding.

Each encoding decodes the same bytes to different characters, and most produce implausible words: `Zürich` in
Windows-1252 reads as `ZЬrich` in KOI8-R, and as `Z黵ich` in GBK. The admin page applies most of these
rules in `core/plausibility.js`.
"""

from __future__ import annotations

import re
import unicodedata
from functools import cache
from typing import Final

FREQUENT_CODES: Final = {
    "gbk": ((0xA1A1, 0xA3FE), (0xB0A1, 0xD7FE)),
    "cp950": ((0xA140, 0xC67E),),
    "cp932": ((0x8140, 0x8396), (0x8740, 0x9872)),
    "euc_jp": ((0xA1A1, 0xA5FE), (0xB0A1, 0xCFFE)),
    "cp949": ((0xA1A1, 0xA3FE), (0xB0A1, 0xC8FE)),
}
"""For each East Asian encoding, the codes of its punctuation and of the characters that its standard calls frequent."""
_ALPHABETS: Final = (
    *("àâæçèéêëîïôùûüÿ", "àâæçèéêëîïôœùûüÿ", "äöüß", "áéíñóúü", "àáâãçéêíóôõúü", "àçèéìíïòóùúü", "áäèéëíïóöúü"),
    *("äåæéöøü", "áæðéíóöøúýþ", "äõöšüž", "ąčėęįšūųž", "āčēģīķļņšūž", "ąćęłńóśźż", "áčďéěíňóřšťúůýž"),
    *("áäčďéíĺľňóôŕšťúýž", "áéíóöőúüű", "ćčđšž", "âăîşţ", "âăîșț", "âçğıîöşûü", "àċèġħìòùż", "ĉĝĥĵŝŭ", "áâêëîïôûŵŷ"),
    *("абвгдежзиклмнопрстуфхцчш" + more for more in ("ёйщъыьэюя", "ґєіїйщьюя", "ёійўыьэюя", "ђјљњћџ", "ѓѕјљњќџ")),
)
"""The non-ASCII letters of the languages in Latin and Cyrillic script. Related languages share an entry."""
FOREIGN_SHARE_MAX: Final = 0.8
"""The maximum share of non-ASCII letters in Latin words that have accents. For example, `été` has two out of three."""
BORROWED_WEIGHT: Final = 0.15
"""GBK also has traditional Chinese and Japanese. Such text is tolerated, but ranks below its reading in EUC-JP."""
_KANA: Final = re.compile(r"[\u3041-\u30ff]")
_AMONG_LATIN: Final = re.compile(
    r"(?:(?<=[A-Za-z])|(?<![^\x00-\x7f])(?=.[A-Za-z]))([^\x00-\x7f])(?![^\x00-\x7f])(?=([a-z]?))"
)
"""Matches a single non-ASCII character next to an ASCII letter, and captures a lowercase letter after it."""
_PUNCTUATION: Final = "，。、：；（）！？"
_LETTERS: Final = re.compile(r"[^\W\d_]+")
_TOKEN: Final = re.compile(r"[A-Za-z\x80-\U0010ffff]+")
_FOREIGN_RUN: Final = re.compile(r"[^\x00-\x7f\s]{3,}")
_INSIDE: Final = re.compile(r"(?<=[^\W\d_])[^\x00-\x7f\w’·–—](?=[^\W\d_])|[²³¹ªº¼½¾™](?=[^\W\d_])")
"""Matches symbols that do not normally occur between letters."""
_MISREAD: Final = re.compile(
    r"[¤¦¨¯¸ˇ˘˙˛˝\u2500-\u259f]|(?<!\w)(?:[£¥][^\W\d]|[©®¶±×´](?=[^\W\dA-Z_])|[ŠŁ] ?\d|[ŠŤťœ](?![\w.])|’(?=[α-ω]))"
)
"""Matches what a neighbouring encoding makes of a letter or a common symbol: `¤` for `€`, `©ibenik`, `Š 2026`."""
_USUAL: Final = re.compile(
    r"(?<![^\W\d_])(?:[cdkm]?m[²³]\b|[Nn]\.?º(?![^\W\d_])|µ[A-Za-z]{1,3}\b|[àèéÀÈÉ]\b)|(?<=\d)[ºª]|[\xa0\xb4]"
)
"""Matches what is normal despite the rules: units, ordinals, words of one letter, a no-break space, and an accent that
stands for an apostrophe.
"""
_VOWEL_MARKS: Final = re.compile(
    r"(?<=[\u0e01-\u0e2e])[\u0e31\u0e34-\u0e3a\u0e47-\u0e4e]{1,2}|(?<=[\u0621-\u064a])[\u064b-\u0652]{1,2}"
)
"""Matches the combining marks of Thai and Arabic, which `re` does not count as letters."""


def implausible_share(text: str, encoding: str) -> float:
    """Return the share of a text's non-ASCII characters that are implausible where they stand, from 0 to 1."""
    count = _count_east_asian(text, encoding) if encoding in FREQUENT_CODES else _count_alphabetic(text)
    # Kana have the same codes in GBK, so only the kanji show whether a text is in EUC-JP.
    total = count_foreign(_KANA.sub("", text) if encoding == "euc_jp" else text)
    return min(count / max(total, 1), 1)


def _count_east_asian(text: str, encoding: str) -> float:
    """Count the rare characters, and those that look like an accented letter merged with the letter after it."""
    weights = _character_weights(encoding)
    if encoding == "gbk":
        # Other encodings hardly ever form the four-byte codes of GB18030, in which digits alternate with high bytes.
        weights = weights | {each: 0 for each in set(text) if len(each.encode("gb18030", "ignore")) == 4}
    count = sum(weights.get(character, 1) for character in filter(_is_foreign, text))
    for found in _AMONG_LATIN.finditer(text):
        code = found[1].encode(encoding, "ignore")
        if len(code) == 2 and found[1] not in _PUNCTUATION and (code[1:].isalpha() or found[2]):
            count += 1 - weights.get(found[1], 1)
    return count


@cache
def _character_weights(encoding: str) -> dict[str, float]:
    """Return the implausibility of each character for which it is below 1."""
    borrowed = _frequent_characters("cp950") | _frequent_characters("cp932") if encoding == "gbk" else ()
    return dict.fromkeys(borrowed, BORROWED_WEIGHT) | dict.fromkeys(_frequent_characters(encoding), 0)


def _frequent_characters(encoding: str) -> frozenset[str]:
    # The EUC encodings have vendor extensions between the rows of the standard, with a second byte below 0xA1.
    return frozenset(
        code.to_bytes(2).decode(encoding, "replace")
        for first, last in FREQUENT_CODES[encoding]
        for code in range(first, last + 1)
        if code & 0xFF >= first & 0xFF
    )


def _count_alphabetic(text: str) -> int:
    """Count the non-ASCII characters of implausible words."""
    tokens = [token for token in _TOKEN.findall(_USUAL.sub(" ", _VOWEL_MARKS.sub("", text))) if not token.isascii()]
    latin = "".join(
        word for word in _LETTERS.findall(" ".join(tokens)) if not word.isascii() and _script(word[0]) == "LATIN"
    )
    if count_foreign(latin) > FOREIGN_SHARE_MAX * len(latin):
        return count_foreign(text)
    return sum(count_foreign(token) for token in tokens if not _is_plausible(token)) + len(_MISREAD.findall(text))


def count_stray_letters(text: str, encoding: str) -> int:
    """Return how many distinct letters of a text are missing from the closest of the _ALPHABETS of an encoding."""
    letters = {each for each in set(text.lower()) if _is_foreign(each) and _script(each) in {"LATIN", "CYRILLIC"}}
    alphabets = [each for each in _ALPHABETS if each.encode(encoding, "ignore").decode(encoding) == each]
    return min((len(letters.difference(each)) for each in alphabets), default=len(letters))


def _is_plausible(token: str) -> bool:
    if any(unicodedata.category(character) in {"Cc", "Cf", "Co", "Cn"} for character in token):
        return False
    if _INSIDE.search(token) or any(len(re.findall(r"\W", run)) > 1 for run in _FOREIGN_RUN.findall(token)):
        return False
    return all(_is_word(word) for word in _LETTERS.findall(token) if not word.isascii())


def _is_word(word: str) -> bool:
    """Return whether a word's letters are all in one script, with capitals only in plausible positions."""
    if len(set(map(_script, word))) > 1:
        return False
    capitals = [letter for letter in word[1:] if letter.isupper()]
    is_odd = any(map(_is_foreign, capitals)) or (capitals and _is_foreign(word[0]))
    return not (is_odd and any(map(str.islower, word)))


def count_foreign(text: str) -> int:
    """Return the number of characters that are not ASCII."""
    return len(text) - len(text.encode("ascii", "ignore"))


def _is_foreign(letter: str) -> bool:
    return not letter.isascii()


@cache
def _script(letter: str) -> str:
    return unicodedata.name(letter, "?").split()[0]
