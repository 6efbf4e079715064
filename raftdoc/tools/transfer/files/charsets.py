"""Finds the encoding of a text file with one call of chardet, and asks the user if chardet is not confident.

The thresholds assume the scores of chardet 7. `tests/benchmarks/measure_encodings.py` measures their effect.
"""

from __future__ import annotations

import io
import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from raftdoc.tools.transfer.files.bad_file import AmbiguousFile, BadFile, Question
from raftdoc.tools.transfer.files.notes import Notes
from raftdoc.tools.transfer.files.sources import CHUNK_BYTES, decode_to_utf8, open_input

WINDOWS_CONFIDENCE_MIN: Final = {
    "cp1252": 0.008,
    **dict.fromkeys(("cp1250", "cp1254", "cp1257"), 0.04),
    **dict.fromkeys(("cp1251", "cp1253", "cp1255", "cp1256", "cp874", "gb18030", "cp932", "cp949"), 0.1),
    # Japanese in GBK scores nearly this much as Big5.
    "cp950": 0.14,
}
"""The confidence that each of Excel's code pages needs. Accented Latin words score far lower than other scripts."""
WINDOWS_LEAD: Final = 1.5
"""The factor by which the best reading must beat another code page's. Neighbours differ in only a few letters."""
WESTERN_LEAD: Final = 1.3
"""The same for cp1252, which is by far the most common. Italian and Dutch have few accents, so they lead by little."""
ROMANIAN_LEAD: Final = 1.01
"""The same for cp1250 over ISO 8859-16. They spell Romanian with different letters, but get almost the same score."""
SAMPLE_BYTES: Final = 32 * 1024
READINGS_SHOWN_MAX: Final = 4
CELL_CHARACTERS_SHOWN: Final = 40

_ASCII: Final = bytes(range(0x80))
_WORD_BYTES: Final = bytes(range(0x40, 0x100)) + b"0123456789"
"""Bytes that may be part of a multibyte character. GB18030 uses digits."""
_NON_ASCII_CELL: Final = re.compile(rb'(?<![^\r\n\t,;"])[^\r\n\t,;"\x80-\xff]*+[\x80-\xff][^\r\n\t,;"]*+')
_UTF8_WORD: Final = re.compile(
    rb"[A-Za-z][\xc3-\xc5][\x80-\xbf](?![\x80-\xff])|(?:[\xce-\xd1][\x80-\xbf]){5}|(?:[\xe3-\xed][\x80-\xbf]{2}){4}"
)
"""Matches a word in UTF-8. chardet assumes one encoding, so it would garble part of a file that was joined from two."""


class _Reading(NamedTuple):
    """The text of a sample in one encoding."""

    encoding: str
    confidence: float
    text: str


def detect_encoding(name: str, notes: Notes) -> str | None:
    """Return the encoding of a text file and report it in `notes`, or return None for UTF-8. Reads the whole file.

    Raises:
        BadFile: the file is not UTF-8, and the user must name its encoding.
    """
    with open_input(name) as source:
        sample = _read_sample(source.file)
    readings = _rank_readings(sample) if sample else []
    if not sample or (readings and readings[0].encoding in {"ascii", "utf-8", "utf-8-sig"}):
        return None
    if readings and _is_confident(*readings) and (b"\0" in sample or not _UTF8_WORD.search(sample)):
        notes.add_guess(f"not UTF-8, so read as {readings[0].encoding}: {_preview_cells(readings[:1])[0]!r}")
        return readings[0].encoding
    _require_utf8(name, readings[:READINGS_SHOWN_MAX])
    return None


def _read_sample(file: io.BufferedReader) -> bytes:
    """Return the first distinct cells that are not ASCII, and each later cell that has a new byte value.

    ASCII cells would dilute the scores. A single late letter can be all that tells two code pages apart.
    """
    head = file.read(CHUNK_BYTES)
    if b"\0" in head or b"\x1b$" in head:
        # UTF-16 and ISO-2022 use the bytes of the separators within characters, so they cannot be split into cells.
        return head
    cells: dict[bytes, None] = {}
    seen, byte_count = _ASCII, 0
    for chunk in _read_chunks(head, file):
        if not chunk.translate(None, _ASCII if byte_count < SAMPLE_BYTES else seen):
            continue
        for cell in _NON_ASCII_CELL.findall(chunk):
            if (new := cell.translate(None, seen)) or byte_count < SAMPLE_BYTES:
                cells[cell] = None
                seen += bytes(set(new))
                byte_count += len(cell)
    return b"".join(cell + b"\n" for cell in cells)


def _read_chunks(head: bytes, file: io.BufferedReader) -> Iterator[bytes]:
    """Yield `head` and the rest of the file, in chunks that never end in the middle of a character."""
    data, rest = head, bytearray()
    while data:
        if whole := data.rstrip(_WORD_BYTES):
            yield bytes(rest) + whole
            rest.clear()
        rest += data[len(whole) :]
        data = file.read(CHUNK_BYTES)
    yield bytes(rest)


def _rank_readings(sample: bytes) -> list[_Reading]:
    """Return the distinct readings of a sample, the most likely first."""
    # Imported here, because ASCII files don't need it.
    import chardet

    # Excel writes Microsoft's variants of Shift-JIS and Big5, which map a few characters differently.
    results = chardet.detect_all(
        sample,
        ignore_threshold=True,
        prefer_superset=True,
        compat_names=False,
        exclude_encodings=["shift_jis_2004"],
        no_match_encoding=None,
    )
    by_text: dict[str, _Reading] = {}
    for result in results:
        if encoding := "cp950" if result["encoding"] == "big5hkscs" else result["encoding"]:
            text = sample.decode(encoding, "replace")
            first = by_text.setdefault(text, _Reading(encoding, result["confidence"], text))
            # Of several encodings that give the same text, prefer Excel's, and among those the most common.
            is_rare = first.encoding not in WINDOWS_CONFIDENCE_MIN
            if encoding == "cp1252" or (is_rare and encoding in WINDOWS_CONFIDENCE_MIN):
                by_text[text] = first._replace(encoding=encoding)
    return list(by_text.values())


def _is_confident(best: _Reading, *others: _Reading) -> bool:
    if best.encoding not in WINDOWS_CONFIDENCE_MIN:
        # Their structure proves these. The other encodings are rare, and can score high by mistake.
        return best.encoding.startswith(("utf-16", "utf-32", "iso2022"))
    leads = dict.fromkeys(WINDOWS_CONFIDENCE_MIN, WESTERN_LEAD if best.encoding == "cp1252" else WINDOWS_LEAD)
    if best.encoding == "cp1250":
        leads["iso8859-16"] = ROMANIAN_LEAD
    return best.confidence >= WINDOWS_CONFIDENCE_MIN[best.encoding] and all(
        best.confidence > other.confidence * leads.get(other.encoding, 1) for other in others
    )


def _require_utf8(name: str, readings: list[_Reading]) -> None:
    """Raise an error that names the first line that is not UTF-8, and offers the readings."""
    try:
        with open_input(name) as source:
            text = decode_to_utf8(source.file, None)
            while text.read(CHUNK_BYTES):
                pass
    except BadFile as error:
        if not readings:
            raise
        cells = _preview_cells(readings)
        ways = ", ".join(f"{cell!r} in {each.encoding}" for cell, each in zip(cells, readings, strict=True))
        answers = [("--encoding", each.encoding) for each in readings]
        raise AmbiguousFile([], [Question(f"{error}. A cell may be {ways}", answers)]) from None


def _preview_cells(readings: list[_Reading]) -> list[str]:
    """Return the cell of the sample in which the most readings differ, as each of them spells it."""
    rows = zip(*(each.text.split("\n") for each in readings), strict=False)
    return max(([cell[:CELL_CHARACTERS_SHOWN] for cell in row] for row in rows), key=lambda row: len(set(row)))
