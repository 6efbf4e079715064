"""A file in a legacy encoding is read correctly, or the import asks for --encoding."""

from __future__ import annotations

import io
import json
import sys
from pathlib import Path
from random import Random

import icu
import pytest

from raftdoc.tools.transfer.files.bad_file import AmbiguousFile, BadFile
from raftdoc.tools.transfer.files.notes import Notes
from raftdoc.tools.transfer.files.reading import ReadOptions, open_documents
from raftdoc.tools.transfer.files.sources import CHUNK_BYTES
from tests.tools.transfer.files.reading_files import read_documents, read_notes, write_file
from tests.tools.transfer.files.sample_tables import (
    ALPHABETIC,
    EAST_ASIAN,
    JAPANESE,
    SIMPLIFIED,
    TRADITIONAL,
    table_of,
)

USUAL_ENCODINGS = {
    "fr de es pt it ca nl sv da nb fi": "cp1252 iso8859_1 iso8859_15 cp850 cp437 mac_roman",
    "is": "cp1252 iso8859_10",
    "pl cs sk hu hr sl": "cp1250 iso8859_2 cp852 mac_latin2",
    "ro": "cp1250 iso8859_2 iso8859_16",
    "lt lv et": "cp1257 iso8859_4 iso8859_13 cp775",
    "tr": "cp1254 iso8859_9 iso8859_3 cp857",
    "mt eo": "iso8859_3",
    "cy": "iso8859_14",
    "ru bg": "cp1251 iso8859_5 koi8_r cp866 mac_cyrillic",
    "uk": "cp1251 iso8859_5 koi8_u",
    "sr mk be": "cp1251 iso8859_5",
    "el": "cp1253 iso8859_7 cp737",
    "he": "cp1255 iso8859_8 cp862",
    "ar": "cp1256 iso8859_6",
    "th": "cp874 iso8859_11",
    "zh": "gbk",
    "zh_Hant": "cp950",
    "ja": "cp932 euc_jp",
    "ko": "cp949",
}
"""For each language, Excel's encoding comes first, if it has one."""
NEED_THE_OPTION = {"ca", "ro", "mt", "eo", "cy"}
"""The languages for which 20 names leave the detector in doubt, or that have no code page in Windows."""
SYMBOLS = ("80 m²", "3 cm³", "Nº 5", "1ºA", "2ª", "5 µg", "Jean\xa0Paul", "O\xb4Brien")


def write_table(folder: Path, cells: list[str], encoding: str) -> Path:
    return write_file(folder, "a.csv", table_of(cells).encode(encoding))


def read_names(path: Path, encoding: str | None = None) -> list[str]:
    return [document["name"] for document in read_documents(path, encoding=encoding)]


def is_read_without_asking(folder: Path, cells: list[str], encoding: str) -> bool:
    """Assert that a table is read correctly, if necessary with --encoding. Return False if that was necessary."""
    path = write_table(folder, cells, encoding)
    error = ""
    try:
        names = read_names(path)
    except BadFile as raised:
        error, names = str(raised), read_names(path, encoding)
    assert names == cells, encoding
    assert not error or "--encoding" in error
    return not error


@pytest.mark.parametrize(
    ("words", "encoding"),
    [
        *[each for each in EAST_ASIAN[:-1] if each[1] != "euc_jp"],
        *ALPHABETIC,
        (JAPANESE, "iso2022_jp"),
        (JAPANESE, "utf-16"),
    ],
    ids=lambda value: ascii(value[:9]),
)
def test_encoding_of_a_table_is_detected_and_reported(tmp_path: Path, words: str, encoding: str) -> None:
    path = write_table(tmp_path, words.split(), encoding)
    assert read_names(path) == words.split()
    (guess,) = read_notes(path).guesses
    assert guess.startswith("not UTF-8, so read as ")


@pytest.mark.parametrize(
    ("words", "encoding", "rare"),
    [(JAPANESE, "cp932", "C:\\a～①"), (TRADITIONAL, "cp950", "約翰‧史密斯")],
    ids=["Shift-JIS", "Big5"],
)
def test_microsoft_variant_of_an_encoding_is_used(tmp_path: Path, words: str, encoding: str, rare: str) -> None:
    cells = [f"{word}{number}" for number in range(250) for word in words.split()] + [rare]
    assert is_read_without_asking(tmp_path, cells, encoding)


@pytest.mark.parametrize(("words", "encoding"), EAST_ASIAN, ids=[encoding for _, encoding in EAST_ASIAN])
@pytest.mark.parametrize("row_count", [1, 3, 16])
def test_small_table_is_never_misread(tmp_path: Path, words: str, encoding: str, row_count: int) -> None:
    for start in range(0, len(words.split()), row_count):
        cells = words.split()[start : start + row_count]
        # This word alone is also valid UTF-8, and is read as that.
        if (cells, encoding) != (["茅台"], "gbk"):
            is_read_without_asking(tmp_path, cells, encoding)


@pytest.mark.parametrize(
    ("words", "encoding", "rare"),
    [(SIMPLIFIED, "gb18030", "𠮷田€"), (SIMPLIFIED, "gbk", "茅台")],
    ids=["four bytes", "valid UTF-8"],
)
def test_rare_line_after_the_sample_is_read(tmp_path: Path, words: str, encoding: str, rare: str) -> None:
    cells = [f"{word}{number}" for number in range(250) for word in words.split()] + [rare]
    assert read_names(write_table(tmp_path, cells, encoding)) == cells


@pytest.mark.parametrize(
    ("words", "encoding", "rare"),
    [("Müller Köln", "cp1252", "Søren"), ("Müller Köln", "cp1250", "Dvořák"), (TRADITIONAL, "big5hkscs", "深水埗")],
    ids=["cp1252", "cp1250", "Hong Kong"],
)
def test_late_letter_that_decides_the_encoding_is_not_misread(
    tmp_path: Path, words: str, encoding: str, rare: str
) -> None:
    cells = [f"{word}{number}" for number in range(CHUNK_BYTES // len(words) // 2) for word in words.split()]
    is_read_without_asking(tmp_path, [*cells, rare], encoding)


@pytest.mark.parametrize(
    ("words", "encoding"),
    [
        ("안녕 Köln Größe 😀", "gb18030"),
        ("Ёлка СПб", "cp1251"),
        (ALPHABETIC[2][0], "koi8_r"),
        (ALPHABETIC[2][0], "cp866"),
        ("Košice Přerov Třebíč", "iso8859_2"),
        ("Łódź Elbląg Oświęcim", "iso8859_2"),
        ("Šibenik Köln", "iso8859_2"),
        ("café 5€ cœur", "iso8859_15"),
        ("Θεσσαλονίκη Άρτα", "iso8859_7"),
        ("Brașov Constanța", "iso8859_16"),
        *[(word, "cp1252") for word in ("© 2020", "© 2026 Acme", "Acme®", "Crèvecœur")],
        *[(f"{word} Köln", "cp1252") for word in SYMBOLS],
        *[("Łódź", "cp1250"), ("Győr", "cp1250"), ("Zürich", "cp850"), ("Málaga", "cp850"), ("Москва", "cp1251")],
        *[("否翻阿讣", "gbk"), ("東京", "cp932"), ("서울", "cp949")],
    ],
    ids=lambda value: ascii(value[:12]),
)
def test_short_text_is_never_misread(tmp_path: Path, words: str, encoding: str) -> None:
    is_read_without_asking(tmp_path, words.split(" "), encoding)
    is_read_without_asking(tmp_path, [words], encoding)


def test_question_names_the_line_and_previews_the_readings(tmp_path: Path) -> None:
    with pytest.raises(AmbiguousFile, match=r"line 3 is not UTF-8.* 'Москва' in koi8-r.*: --encoding koi8-r or"):
        read_documents(write_table(tmp_path, ["Bonn", "Москва", "Новгород"], "koi8_r"))


@pytest.mark.parametrize(
    ("language", "encodings"), [(each, names) for group, names in USUAL_ENCODINGS.items() for each in group.split()]
)
def test_table_of_20_rows_is_never_misread_and_excel_needs_no_option(
    tmp_path: Path, language: str, encodings: str
) -> None:
    locale, chance = icu.Locale(language), Random(language)
    names = {icu.Locale("", code).getDisplayCountry(locale) for code in icu.Locale.getISOCountries()}
    names |= {icu.Locale(code).getDisplayLanguage(locale) for code in icu.Locale.getISOLanguages()}
    for encoding in encodings.split():
        # The older encodings have the Romanian letters only with a cedilla.
        cedillas = {} if encoding == "iso8859_16" else str.maketrans("șțȘȚ", "şţŞŢ")
        spelled = {name.translate(cedillas) for name in names if "," not in name}
        cells = sorted(each for each in spelled if each.encode(encoding, "ignore").decode(encoding) == each)
        foreign = [each for each in cells if not each.isascii()]
        is_read = is_read_without_asking(tmp_path, chance.choices(foreign, k=20), encoding)
        assert is_read or not encodings.startswith(encoding) or language in NEED_THE_OPTION, encoding


def test_one_odd_word_does_not_make_a_long_table_ambiguous(tmp_path: Path) -> None:
    names = {icu.Locale("", code).getDisplayCountry(icu.Locale("ru")) for code in icu.Locale.getISOCountries()}
    cells = [*sorted(name.lower().capitalize() for name in names if name.isalpha()), "ФАЙЛов"]
    assert read_names(write_table(tmp_path, cells, "cp1251")) == cells


def test_half_width_kana_are_read(tmp_path: Path) -> None:
    cells = [*JAPANESE.split(), "ﾔﾏﾀﾞ ﾀﾛｳ", "ｻﾄｳ ﾊﾅｺ", "ｶ)ｽｽﾞｷｼﾖｳｼﾞ", "ﾄｳｷﾖｳﾄ ｼﾝｼﾞﾕｸｸ"]
    assert read_names(write_table(tmp_path, cells, "cp932")) == cells


@pytest.mark.parametrize("order", ["le", "be"])
def test_utf_16_that_begins_with_chinese_is_read_without_a_byte_order_mark(tmp_path: Path, order: str) -> None:
    path = write_file(tmp_path, "a.csv", "职位,城市\n会计,深圳\n".encode(f"utf-16-{order}"))
    assert read_documents(path) == [{"职位": "会计", "城市": "深圳"}]


@pytest.mark.parametrize("line", ["广州市", "Café"])
def test_utf_8_line_in_a_gbk_file_is_reported(tmp_path: Path, line: str) -> None:
    path = write_file(tmp_path, "a.csv", table_of(SIMPLIFIED.split()).encode("gbk") + f"99,{line}\n".encode())
    with pytest.raises(BadFile, match=r"line 2 is not UTF-8.*--encoding"):
        read_documents(path)


def test_damaged_chinese_utf_8_is_not_read_as_gbk(tmp_path: Path) -> None:
    path = write_file(tmp_path, "a.csv", table_of(SIMPLIFIED.split()).encode() + "99,北京".encode()[:-2] + b"\n")
    with pytest.raises(BadFile, match=r"line 18 is not UTF-8.*with --encoding"):
        read_documents(path)


@pytest.mark.parametrize("cell", ["Café", "20 °C", "Да", "ș", "5 μm", "Ω", "北京", "שלום", "\x1b[1mé", "é\0", "%PDF-é"])
def test_short_utf_8_gets_no_warning(tmp_path: Path, cell: str) -> None:
    assert read_notes(write_table(tmp_path, [cell], "utf-8")).guesses == []


@pytest.mark.parametrize(("words", "encoding"), [ALPHABETIC[0], ALPHABETIC[2]], ids=["Latin", "Cyrillic"])
def test_file_joined_from_two_encodings_is_rejected_before_the_first_document(
    tmp_path: Path, words: str, encoding: str
) -> None:
    lines = [json.dumps({"a": word}, ensure_ascii=False) + "\n" for word in words.split()]
    path = write_file(tmp_path, "a.ndjson", lines[0].encode() + "".join(lines).encode(encoding))
    with pytest.raises(BadFile, match="line 2 is not UTF-8"), open_documents(str(path), ReadOptions(), Notes()):
        pass


def test_piped_json_needs_the_option(monkeypatch: pytest.MonkeyPatch) -> None:
    lines = ("{}".ljust(300) + "\n") * 1000 + '{"a":"北京"}\n'

    def read_last(encoding: str | None) -> bytes:
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BufferedReader(io.BytesIO(lines.encode("gbk")))))
        with open_documents("-", ReadOptions(encoding=encoding), Notes()) as source:
            return list(source.records)[-1].text

    with pytest.raises(BadFile, match=r"line 1001 is not UTF-8.*--encoding"):
        read_last(None)
    assert read_last("gbk") == '{"a":"北京"}'.encode()
