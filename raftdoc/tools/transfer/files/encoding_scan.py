"""Scans a text file to detect its encoding, or to check the encoding that the user gave."""

from __future__ import annotations

import codecs
import io
import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from raftdoc.tools.transfer.files.bad_file import BadFile
from raftdoc.tools.transfer.files.encodings import (
    CHANCE_CHARACTERS_MAX,
    COMMON,
    EXTENSIONS,
    IMPLAUSIBLE_SHARE_MAX,
    NAMES,
    Sample,
    decode_in_all,
    describe_candidates,
    example_words,
    is_really_utf8,
    judge_sample,
)
from raftdoc.tools.transfer.files.notes import Notes
from raftdoc.tools.transfer.files.plausibility import FREQUENT_CODES, count_foreign, implausible_share
from raftdoc.tools.transfer.files.sources import BYTE_ORDER_MARKS, CHUNK_BYTES, WORD_BYTES, open_input, sample_chunk

_ISO_2022_JP: Final = re.compile(rb"\x1b\$[@B](?:[!-~]{2})+\x1b\([BJ]")
"""Matches a Japanese word in ISO-2022-JP. All its bytes are ASCII, so it is valid UTF-8 too."""
_UNUSUAL_LETTER: Final = re.compile(r"[\u0180-\u019f\u01b1-\u0217\u021c-\u0385\u0460-\u048f\u0500-\u05cf\u0700-\u07ff]")
"""Matches the two-byte characters of UTF-8 that few texts have, but that other encodings yield by chance."""
_EAST_ASIAN_FAMILIES: Final = {
    **dict.fromkeys(("gb2312", "gb18030"), "gbk"),
    **dict.fromkeys(("big5", "big5hkscs"), "cp950"),
    **dict.fromkeys(("shift_jis", "shift_jis_2004", "shift_jisx0213"), "cp932"),
    **dict.fromkeys(("euc_jis_2004", "euc_jisx0213"), "euc_jp"),
    "euc_kr": "cp949",
}
"""Python's other codecs for East Asian encodings, each with the entry of NAMES that has the same frequent codes."""


class _Survey(NamedTuple):
    """The lines of a file that are not ASCII."""

    sample: bytes
    """A sample of the lines that are not valid UTF-8."""
    first_line: int
    is_mostly_utf8: bool
    utf8_lines: dict[bool, int]
    """The first line that seems to be in UTF-8, if the other lines are East Asian (True) or alphabetic (False)."""


def detect_encoding(name: str, notes: Notes) -> str | None:
    """Detect the encoding of a text file, which may require reading all of it.

    Return None if the file is UTF-8 or has a byte order mark.

    Raises:
        BadFile: some lines are in UTF-8, and most are not.
    """
    head = _read_head(name)
    if _has_byte_order_mark(head):
        return None
    is_utf8 = _is_valid(name, "utf-8")
    if encoding := _detect_utf16(head, is_utf8=is_utf8):
        notes.add_guess(f"the text was read as {encoding}, as every other byte is zero")
        return encoding
    if not is_utf8:
        return _guess_legacy_encoding(name, notes)
    if _ISO_2022_JP.search(head) and _is_valid(name, "iso2022_jp_ext"):
        notes.add_guess("the text was read as iso2022_jp_ext (Japanese ISO-2022-JP), as it has its escape sequences")
        return "iso2022_jp_ext"
    if len(head) < CHUNK_BYTES:
        _warn_about_chance_utf8(head, notes)
    return None


def _read_head(name: str) -> bytes:
    with open_input(name) as source:
        return source.file.read(CHUNK_BYTES)


def _has_byte_order_mark(head: bytes) -> bool:
    return any(head.startswith(mark) for mark, _ in BYTE_ORDER_MARKS)


def _is_valid(name: str, encoding: str) -> bool:
    decode = codecs.getincrementaldecoder(encoding)().decode
    with open_input(name) as source:
        try:
            while data := source.file.read(CHUNK_BYTES):
                decode(data)
            decode(b"", final=True)
        except UnicodeDecodeError:
            return False
    return True


def _detect_utf16(head: bytes, *, is_utf8: bool) -> str | None:
    """Return the byte order of UTF-16, from the zero bytes of the line ends or else of the first two characters."""
    if 0 not in (head[:4] if is_utf8 else head):
        return None
    units = re.findall(rb"..", head, re.DOTALL)
    little, big = units.count(b"\n\0"), units.count(b"\0\n")
    # Some other characters contain the byte of a line feed too.
    if max(little, big) > head.count(b"\n") / 4:
        return "utf-16-le" if little > big else "utf-16-be"
    if 0 in head[:4]:
        return "utf-16-be" if head[0] == 0 else "utf-16-le"
    return None


def _warn_about_chance_utf8(data: bytes, notes: Notes) -> None:
    """Warn if the few non-ASCII characters of a small file are nonsense in UTF-8, but words in another encoding."""
    sample = sample_chunk(data + b"\n")
    text = sample.decode()
    if count_foreign(text) > CHANCE_CHARACTERS_MAX or max(text, default="") > "\u07ff":
        return
    if not _UNUSUAL_LETTER.search(text) and not _mixes_scripts(text):
        return
    others = [each for each in decode_in_all(sample) if each.encoding in COMMON and not each.implausible_share]
    if others:
        word = example_words([text, *(each.text for each in others)])[0]
        notes.add_guess(f"read as UTF-8, but {word!r} may be {describe_candidates(others)}: if so, use --encoding")


def _mixes_scripts(text: str) -> bool:
    return any(
        implausible_share(run, "utf-8") for run in re.findall(r"[^\x00-\xbf]*[\u0370-\u07ff][^\x00-\x7f]+", text)
    )


def _guess_legacy_encoding(name: str, notes: Notes) -> str | None:
    """Guess the encoding of a file that is not valid UTF-8, and record a question if several fit.

    Return None for damaged UTF-8. Reading the file then reports the position of the error.
    """
    survey = _survey_lines(name)
    candidates, is_sure = judge_sample(survey.sample)
    if not candidates or survey.is_mostly_utf8:
        return None
    encodings = [
        EXTENSIONS[each] if each in EXTENSIONS and not _is_valid(name, each) else each for each, *_ in candidates
    ]
    previews = describe_candidates(candidates)
    if line := survey.utf8_lines.get(candidates[0].encoding in FREQUENT_CODES):
        raise BadFile(
            f"line {line} seems to be in UTF-8, but line {survey.first_line} is not; a word may be {previews}. "
            f"Save all lines in one encoding, or name it if they have only one: --encoding {' or '.join(encodings)}"
        )
    if is_sure:
        (word,) = example_words([candidates[0].text])
        notes.add_guess(f"not UTF-8, so read as {encodings[0]} ({NAMES[candidates[0].encoding]}): {word!r}")
    else:
        text = f"line {survey.first_line} is not UTF-8; a word may be {previews}"
        notes.add_question(text, *[("--encoding", each) for each in encodings])
    return encodings[0]


def _survey_lines(name: str) -> _Survey:
    sample, utf8_lines = Sample(), dict[bool, int]()
    first_line = utf8_lead = 0
    with open_input(name) as source:
        for number, piece in _read_line_chunks(source.file):
            if piece.isascii():
                continue
            try:
                text = piece.decode()
            except UnicodeDecodeError:
                sample.add(piece)
                first_line = first_line or number
                utf8_lead -= 1
                continue
            for is_east_asian in (False, True):
                if is_really_utf8(text, is_among_east_asian=is_east_asian):
                    utf8_lines.setdefault(is_east_asian, number)
            utf8_lead += is_really_utf8(text, is_among_east_asian=True)
    return _Survey(bytes(sample), first_line, utf8_lead >= 0, utf8_lines)


def _read_line_chunks(file: io.BufferedReader) -> Iterator[tuple[int, bytes]]:
    """Yield lines with their numbers. Long lines are split into chunks, never in the middle of a character."""
    number, rest = 1, bytearray()
    while data := file.readline(CHUNK_BYTES):
        # A short read is a complete line or the end of the file, so no bytes need to be held back.
        whole = data if len(data) < CHUNK_BYTES else data.rstrip(WORD_BYTES)
        if whole:
            yield number, bytes(rest) + whole
            rest.clear()
        rest += data[len(whole) :]
        number += data.endswith(b"\n")
    yield number, bytes(rest)


def check_encoding(name: str, encoding: str, notes: Notes) -> None:
    """Warn if the encoding that the user gave for a file yields nonsense."""
    head = _read_head(name)
    if _has_byte_order_mark(head):
        return
    if _is_wide(encoding):
        check_chunk(encoding, notes, head)
        return
    sample = Sample()
    with open_input(name) as source:
        for _, piece in _read_line_chunks(source.file):
            if not piece.isascii():
                sample.add(piece)
            if sample.is_full:
                break
    _check_sample(bytes(sample), encoding, notes)


def check_chunk(encoding: str, notes: Notes, data: bytes) -> None:
    """Like `check_encoding`, for one chunk of a stream."""
    if not _is_wide(encoding):
        _check_sample(sample_chunk(data), encoding, notes)
    elif 0 not in data:
        notes.add_guess(f"--encoding {encoding} is probably wrong: the text has no zero bytes")


def _is_wide(encoding: str) -> bool:
    return codecs.lookup(encoding).name.startswith(("utf-16", "utf-32"))


def _check_sample(sample: bytes, encoding: str, notes: Notes) -> None:
    codec = codecs.lookup(encoding).name
    if not sample or codec.startswith("utf-8") or b"a,\n".decode(codec, "replace") != "a,\n":
        return
    try:
        text = sample.decode(codec)
    except UnicodeDecodeError:
        # Reading the file reports this, with its line.
        return
    if better := _find_better_decodings(sample, text, _EAST_ASIAN_FAMILIES.get(codec, codec)):
        word, *words = example_words([text, *better.values()])
        ways = ", ".join(f"{each!r} in {name}" for each, name in zip(words, better, strict=True))
        notes.add_guess(f"--encoding {encoding} is probably wrong: it yields {word!r}, which is {ways}")
    elif implausible_share(text, _EAST_ASIAN_FAMILIES.get(codec, codec)) > 3 * IMPLAUSIBLE_SHARE_MAX:
        notes.add_guess(f"--encoding {encoding} may be wrong: it yields {example_words([text])[0]!r}")


def _find_better_decodings(sample: bytes, text: str, family: str) -> dict[str, str]:
    """Return the decodings of a sample, by encoding, that are clearly more likely than `text`."""
    as_utf8 = sample.decode(errors="replace")
    if "\ufffd" not in as_utf8 and is_really_utf8(as_utf8, is_among_east_asian=family in FREQUENT_CODES):
        return {"utf-8": as_utf8}
    candidates, is_sure = judge_sample(sample)
    if any(each.text == text or each.encoding == family for each in candidates):
        return {}
    share = implausible_share(text, family)
    # The detector says nothing about an encoding that is not in NAMES.
    is_outvoted = is_sure and (family in NAMES or candidates[0].encoding in FREQUENT_CODES)
    return {each.encoding: each.text for each in candidates if is_outvoted or each.implausible_share < share}
