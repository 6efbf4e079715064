"""Decides which encodings a text may have, if it is not UTF-8 and has no byte order mark.

There are two kinds of evidence. `plausibility` rules out an encoding that yields impossible words, which works even for
a single word. The detector chardet scores how much each decoding resembles a language, which tells Chinese from Korean,
but needs a few words. The user is asked unless the evidence leaves only one decoding.

`tests/benchmarks/measure_encodings.py` measures the effect of the thresholds.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Sequence
from itertools import chain
from typing import Final, NamedTuple

from raftdoc.tools.transfer.files.plausibility import (
    FREQUENT_CODES,
    count_foreign,
    count_stray_letters,
    implausible_share,
)

COMMON: Final = {
    "cp1252": "Windows, Western Europe",
    "cp1250": "Windows, Central Europe",
    "cp1254": "Windows, Turkish",
    "cp1251": "Windows, Cyrillic",
    "cp1253": "Windows, Greek",
    "iso8859_15": "ISO, Western Europe",
    "iso8859_2": "ISO, Central Europe",
    "iso8859_7": "ISO, Greek",
    "gbk": "Chinese GBK",
    "cp932": "Japanese Shift-JIS",
    "cp949": "Korean EUC-KR",
    "cp950": "Chinese Big5",
    "euc_jp": "Japanese EUC-JP",
}
"""Ordered from most to least likely. ISO 8859-1, -8, -9 and -11 are subsets of Windows encodings."""
RARE: Final = {
    "cp1257": "Windows, Baltic",
    "cp850": "DOS",
    "mac_roman": "old Macintosh",
    "koi8_r": "Cyrillic, KOI8-R",
    "cp866": "DOS, Cyrillic",
    "cp874": "Windows, Thai",
    "cp1255": "Windows, Hebrew",
    "cp1256": "Windows, Arabic",
    "iso8859_3": "ISO, Southern Europe",
    "iso8859_4": "ISO, Northern Europe",
    "iso8859_5": "ISO, Cyrillic",
    "iso8859_6": "ISO, Arabic",
    "iso8859_10": "ISO, Nordic",
    "iso8859_13": "ISO, Baltic",
    "iso8859_14": "ISO, Celtic",
    "iso8859_16": "ISO, South-Eastern Europe",
    "koi8_u": "Ukrainian, KOI8-U",
    "cp437": "DOS, United States",
    "cp852": "DOS, Central Europe",
    "cp857": "DOS, Turkish",
    "cp775": "DOS, Baltic",
    "cp737": "DOS, Greek",
    "cp862": "DOS, Hebrew",
    "mac_latin2": "old Macintosh, Central Europe",
    "mac_cyrillic": "old Macintosh, Cyrillic",
}
"""Candidates only if they beat the common encodings, or spell a language as well. Otherwise every `á` would be
ambiguous.
"""
NAMES: Final = COMMON | RARE
_EASY_TO_FIT: Final = frozenset(
    {
        *("koi8_r", "koi8_u", "cp866", "iso8859_5", "mac_cyrillic"),
        *("cp737", "cp874", "cp1255", "cp862", "cp1256", "iso8859_6"),
    }
)
"""Rare encodings in which nearly any bytes form words, so that only the detector can vouch for them."""
EXTENSIONS: Final = {"gbk": "gb18030", "cp950": "big5hkscs", "euc_jp": "euc_jis_2004"}
"""For some encodings, the later standard that adds characters. It is used if a file has one of them."""

SCORE_MIN: Final = 0.05
"""Below this score, the detector has recognized no language. Wrong decodings of a word or two often score that much."""
SURE_SCORE: Final = 0.15
SURE_LEAD: Final = 3
"""A decoding with at least SURE_SCORE excludes those whose score is lower by this factor."""
RARE_LEAD: Final = 1.5
"""By this factor, the score of a rare or partly implausible decoding must beat the others to become a candidate."""
IMPLAUSIBLE_SHARE_MAX: Final = 0.2
"""Real files have some odd words: names with rare characters, product codes, formulas."""
ODD_LEAD_CHARACTERS: Final = 3
"""Fewer implausible characters than this can be one odd word, so they rule out no decoding."""
CHANCE_CHARACTERS_MAX: Final = 8
"""More East Asian characters than this are not plausible, or valid UTF-8, by chance."""
SAMPLE_BYTES: Final = 32 * 1024
FALLBACKS_MAX: Final = 5
"""How many decodings are shown if none is plausible."""
WORD_CHARACTERS_SHOWN: Final = 30

_WORD: Final = re.compile(r"[^\x00-\x7f]{2}")
_FOREIGN_LETTER: Final = re.compile(r"[^\W\x00-\xbf]")
_KANJI: Final = re.compile(r"[\u4e00-\u9fff]")
_CELL_END: Final = re.compile(rb'[\r\n\t,;"]+')
"""Matches bytes that are not part of a multibyte character in any of these encodings."""
_UTF8_AMONG_ALPHABETS: Final = re.compile(r"[\xa0-\u017f\u2000-\u20ff]|[^\x00-\x7f]{2}")
_UTF8_AMONG_EAST_ASIAN: Final = re.compile(
    r"[a-z][\xc0-\u017f]|[\xc0-\u017f][a-z]|[\u3000-\ud7a3]{2}|[\u0386-\u045f]{4}"
)


class Decoding(NamedTuple):
    """The result of decoding a sample with one encoding."""

    encoding: str
    """One of NAMES."""
    text: str
    implausible_share: float
    score: float
    """The detector's confidence, from 0 to 1."""

    @property
    def stray_letter_count(self) -> int:
        return count_stray_letters(self.text, self.encoding)


class Verdict(NamedTuple):
    """The encodings that a sample may have."""

    candidates: list[Decoding]
    """The most likely first, without duplicates of the same text."""
    is_sure: bool
    """Whether the first candidate can be used without asking the user."""


class Sample:
    """The first distinct cells of a text that are not ASCII. Repeated values and ASCII would only dilute the scores."""

    def __init__(self) -> None:
        self._cells: dict[bytes, None] = {}
        self._byte_count = 0

    @property
    def is_full(self) -> bool:
        return self._byte_count >= SAMPLE_BYTES

    def add(self, data: bytes) -> None:
        """Add the cells of a piece of text that ends at a character boundary."""
        for cell in () if self.is_full else _CELL_END.split(data):
            if not (cell.isascii() or cell in self._cells or self.is_full):
                self._cells[cell] = None
                self._byte_count += len(cell)

    def __bytes__(self) -> bytes:
        """Return the cells, one per line."""
        return b"".join([cell + b"\n" for cell in self._cells])


def judge_sample(sample: bytes) -> Verdict:
    """Return the likely decodings of the bytes of a `Sample`."""
    decodings = decode_in_all(sample) if sample else []
    tolerable = [each for each in decodings if each.implausible_share <= IMPLAUSIBLE_SHARE_MAX]
    found = _find_flawless(decodings)
    to_beat = max(SCORE_MIN, RARE_LEAD * max([each.score for each in found], default=0))
    # A lone symbol such as © can score well as a word of one letter.
    favored = [
        each
        for each in decodings
        if each.score > to_beat and (each.encoding not in _EASY_TO_FIT or _WORD.search(each.text))
    ]
    east_asian = [each for each in tolerable if each.encoding in FREQUENT_CODES]
    found += [each for each in decodings if each not in found and (each in favored or each in east_asian)]
    if not found:
        ranked = sorted(decodings, key=lambda each: (round(each.implausible_share, 1), -each.score))
        return Verdict(ranked[:FALLBACKS_MAX], is_sure=False)
    best = max(found, key=lambda each: each.score)
    closest = min(found, key=lambda each: (each.implausible_share, each.stray_letter_count))
    found += [each for each in decodings if each not in found and _spells_as_well(each, closest)]
    rivals = [each for each in found if each != best and not (best in tolerable and _excludes(best, each))]
    if not rivals and _is_proven(best):
        return Verdict([best], is_sure=True)
    usual = [each for each in tolerable if each.encoding in COMMON or each.encoding in _EASY_TO_FIT]
    found += [each for each in usual if each not in found and each.score * RARE_LEAD >= best.score > 0]
    if all(each.encoding in _EASY_TO_FIT for each in found):
        # An abbreviation with odd capitals can rule out the right encoding of a short text.
        common = [each for each in decodings if each.encoding in COMMON]
        found += sorted(common, key=lambda each: -each.score)[:2]
    # Low or close scores say little about alphabets, so then the more common encoding comes first.
    is_clear = best.score >= SURE_SCORE or best.encoding in FREQUENT_CODES
    found.sort(key=lambda each: (is_clear and each.score * RARE_LEAD < best.score, list(NAMES).index(each.encoding)))
    return Verdict(found, is_sure=False)


def _find_flawless(decodings: Sequence[Decoding]) -> list[Decoding]:
    """Return the decodings without an implausible word. Rare encodings count only if no common one qualifies."""
    flawless = [each for each in decodings if not each.implausible_share]
    # The byte for a no-break space in Windows is á in DOS.
    may_be_dos = any(re.search(r"[A-Za-z]\xa0[a-z]", each.text) for each in flawless)
    common = [each for each in flawless if each.encoding in COMMON or (may_be_dos and each.encoding == "cp850")]
    return common or [each for each in flawless if each.encoding not in _EASY_TO_FIT] or flawless


def _spells_as_well(other: Decoding, best: Decoding) -> bool:
    """Return whether a rare encoding yields words that are as plausible as the best ones, and as close to a language.

    The detector cannot tell such decodings apart if they differ in a few letters, or if the text is a list of names.
    """
    # Without this check for letters, every lone © would be ambiguous.
    if other.implausible_share > best.implausible_share or not _FOREIGN_LETTER.search(best.text):
        return False
    needs_detector = other.encoding in _EASY_TO_FIT or best.encoding in FREQUENT_CODES
    if needs_detector and not other.score * RARE_LEAD >= best.score >= SCORE_MIN:
        return False
    # A text with stray letters mixes languages, so a few more of them prove nothing.
    strays = best.stray_letter_count
    return other.stray_letter_count <= 2 * strays or other.score > max(best.score, 0 if strays else SCORE_MIN)


def _excludes(best: Decoding, other: Decoding) -> bool:
    """Return whether the detector prefers `best` so clearly that `other` is no candidate."""
    if best.score >= SURE_SCORE and not {best.encoding, other.encoding} & FREQUENT_CODES.keys():
        # A long text has a few odd words in its own encoding, but many more in a neighbouring one.
        margin = ODD_LEAD_CHARACTERS / count_foreign(best.text)
        if other.implausible_share >= 2 * best.implausible_share + margin:
            return True
    if other.score * SURE_LEAD >= best.score:
        return False
    if (best.encoding, other.encoding) == ("euc_jp", "gbk"):
        # Japanese in GBK has the same kana, which dominate the score, and many of its kanji are valid in EUC-JP.
        return best.score >= SURE_SCORE and len(set(_KANJI.findall(best.text))) > 2 * CHANCE_CHARACTERS_MAX
    if best.score >= SURE_SCORE:
        return True
    if other.implausible_share <= best.implausible_share:
        return False
    # Two kinds of weak evidence agree. But the detector knows only simplified Chinese in GBK, and underrates the rest.
    return best.encoding not in FREQUENT_CODES or (best.score >= SCORE_MIN and other.encoding != "gbk")


def _is_proven(only: Decoding) -> bool:
    """Return whether the only candidate is good enough. The file may have an encoding that is not in NAMES."""
    is_tolerable = only.implausible_share <= IMPLAUSIBLE_SHARE_MAX
    if not only.implausible_share and only.encoding not in _EASY_TO_FIT:
        return True
    if only.encoding not in FREQUENT_CODES:
        return is_tolerable and only.score >= SURE_SCORE
    # Japanese in half-width kana consists of rare characters, so the detector alone can vouch for it.
    return only.score >= SURE_SCORE or (is_tolerable and count_foreign(only.text) > CHANCE_CHARACTERS_MAX)


def decode_in_all(sample: bytes) -> list[Decoding]:
    """Return the distinct decodings of a sample. Each has the encoding in which its text is most plausible."""
    scores = _score_encodings(sample)
    by_text: dict[str, list[str]] = {}
    for encoding in NAMES:
        if (text := _decode(sample, encoding)) is not None:
            by_text.setdefault(text, []).append(encoding)
    found = []
    for text, encodings in by_text.items():
        score = max(scores.get(each, 0) for each in encodings)
        alike = [Decoding(each, text, implausible_share(text, each), score) for each in encodings]
        found.append(min(alike, key=lambda each: each.implausible_share))
    return found


def _decode(sample: bytes, encoding: str) -> str | None:
    for codec in (encoding, EXTENSIONS.get(encoding, encoding)):
        try:
            return sample.decode(codec)
        except UnicodeDecodeError:
            continue
    return None


def _score_encodings(sample: bytes) -> dict[str, float]:
    # Imported here, because most files are in UTF-8 and don't need it.
    import chardet

    names = {codecs.lookup(EXTENSIONS.get(encoding, encoding)).name: encoding for encoding in NAMES}
    results = chardet.detect_all(
        sample, ignore_threshold=True, include_encodings=list(names), compat_names=False, no_match_encoding=None
    )
    return {names[codecs.lookup(each["encoding"]).name]: each["confidence"] for each in results if each["encoding"]}


def example_words(texts: Sequence[str]) -> list[str]:
    """Return a part of a sample as it appears in each decoding. It has as many lines as it takes to tell them apart."""
    excerpts = [_excerpts(lines) for lines in zip(*(text.split("\n") for text in texts), strict=False)]
    shown = max(excerpts, key=lambda each: (len(set(each)), len(each[0])))
    for excerpt in excerpts:
        if len(set(zip(shown, excerpt, strict=True))) > len(set(shown)):
            shown = [*map(" ... ".join, zip(shown, excerpt, strict=True))]
    return shown


def describe_candidates(candidates: Sequence[Decoding]) -> str:
    """Return a preview of each candidate, for a message."""
    words = example_words([each.text for each in candidates])
    previews = ", ".join(f"{word!r} in {each.encoding}" for word, each in zip(words, candidates, strict=True))
    legend = [f"{name} is {NAMES[name]}" for name, *_ in candidates if name in FREQUENT_CODES and name.startswith("cp")]
    return f"{previews} ({', '.join(legend)})" if legend else previews


def _excerpts(lines: Sequence[str]) -> list[str]:
    """Return the decodings of a line, from the first word in which they differ, or else the first that is not ASCII."""
    differing = (at for at, letters in enumerate(zip(*lines, strict=False)) if len(set(letters)) > 1)
    foreign = (at for at, letter in enumerate(lines[0]) if not letter.isascii())
    at = next(chain(differing, foreign), 0)
    start = max(lines[0].rfind(" ", 0, at) + 1, at - WORD_CHARACTERS_SHOWN // 2)
    return [line[start : start + WORD_CHARACTERS_SHOWN] for line in lines]


def is_really_utf8(text: str, *, is_among_east_asian: bool) -> bool:
    """Return whether a line that is valid UTF-8, in a file of another encoding, is so by more than chance.

    Some short Chinese words are valid UTF-8, but they then read as an arbitrary mix of scripts.
    """
    pattern = _UTF8_AMONG_EAST_ASIAN if is_among_east_asian else _UTF8_AMONG_ALPHABETS
    return pattern.search(text) is not None
