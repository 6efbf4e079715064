"""A file in a legacy encoding is read correctly, or the user is shown the right decoding among the candidates."""

from __future__ import annotations

import io
import json
import re
import sys
from pathlib import Path
from random import Random

import icu
import pytest

from raftdoc.tools.transfer.files.bad_file import AmbiguousFile, BadFile
from raftdoc.tools.transfer.files.notes import Notes
from raftdoc.tools.transfer.files.reading import ReadOptions, open_documents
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


def write_table(folder: Path, cells: list[str], encoding: str) -> Path:
    return write_file(folder, "a.csv", table_of(cells).encode(encoding))


def read_names(path: Path, encoding: str | None = None) -> list[str]:
    return [document["name"] for document in read_documents(path, encoding=encoding)]


def warnings_with(name: Path | str, encoding: str) -> list[str]:
    notes = Notes()
    with open_documents(str(name), ReadOptions(encoding=encoding), notes) as source:
        list(source.records)
    return [guess for guess in notes.guesses if "--encoding" in guess]


@pytest.mark.parametrize(
    ("words", "encoding"),
    [
        *EAST_ASIAN[:-1],
        *ALPHABETIC,
        (JAPANESE, "iso2022_jp"),
        (ALPHABETIC[2][0], "koi8_r"),
        (ALPHABETIC[2][0], "cp866"),
    ],
    ids=lambda value: ascii(value[:9]),
)
def test_encoding_of_a_table_is_detected(tmp_path: Path, words: str, encoding: str) -> None:
    path = write_table(tmp_path, words.split(), encoding)
    assert read_names(path) == words.split()
    assert warnings_with(path, encoding) == []


@pytest.mark.parametrize(("words", "encoding"), EAST_ASIAN, ids=[encoding for _, encoding in EAST_ASIAN])
@pytest.mark.parametrize("row_count", [1, 3])
def test_small_table_is_read_correctly_or_previewed_correctly(
    tmp_path: Path, words: str, encoding: str, row_count: int
) -> None:
    for start in range(0, len(words.split()), row_count):
        cells = words.split()[start : start + row_count]
        path = write_table(tmp_path, cells, encoding)
        try:
            told = "" if read_names(path) == cells else " ".join(read_notes(path).guesses) or "no warning"
        except AmbiguousFile as error:
            told = str(error)
        assert not told or any(f"{cell!r} in " in told for cell in cells), (cells, told)


@pytest.mark.parametrize(
    ("words", "encoding", "rare"),
    [(SIMPLIFIED, "gb18030", "𠮷田€"), (SIMPLIFIED, "gbk", "茅台"), (TRADITIONAL, "big5hkscs", "深水埗")],
    ids=["four bytes", "valid UTF-8", "Hong Kong"],
)
def test_rare_line_after_the_sample_is_read(tmp_path: Path, words: str, encoding: str, rare: str) -> None:
    cells = [f"{word}{number}" for number in range(250) for word in words.split()] + [rare]
    assert read_names(write_table(tmp_path, cells, encoding)) == cells


@pytest.mark.parametrize(
    ("cell", "encoding"), [("안녕 Köln Größe 😀", "gb18030"), ("Ёлка СПб", "cp1251"), ("Ні", "cp1251")], ids=ascii
)
def test_unusual_short_text_is_previewed_correctly(tmp_path: Path, cell: str, encoding: str) -> None:
    try:
        told = " ".join(read_notes(write_table(tmp_path, [cell], encoding)).guesses)
    except AmbiguousFile as error:
        told = str(error)
    assert repr(cell) in told


def assert_read_or_offered(folder: Path, cells: list[str], encoding: str) -> None:
    path = write_table(folder, cells, encoding)
    try:
        readings = [read_names(path)]
    except AmbiguousFile as error:
        (question,) = error.questions
    else:
        question = None
    if question is not None:
        readings = [read_names(path, answer[1]) for answer in question.answers]
        previews = re.findall(r"(?:may be|,) (.+?) in \w+(?=,|$| \()", question.text)
        assert len(set(previews)) == len(readings), question
    assert cells in readings, (encoding, readings)


@pytest.mark.parametrize(
    ("language", "encodings"), [(each, names) for group, names in USUAL_ENCODINGS.items() for each in group.split()]
)
def test_table_of_20_rows_is_never_silently_misread(tmp_path: Path, language: str, encodings: str) -> None:
    locale, chance = icu.Locale(language), Random(language)
    names = {icu.Locale("", code).getDisplayCountry(locale) for code in icu.Locale.getISOCountries()}
    names |= {icu.Locale(code).getDisplayLanguage(locale) for code in icu.Locale.getISOLanguages()}
    for encoding in encodings.split():
        # The older encodings have the Romanian letters only with a cedilla.
        cedillas = {} if encoding == "iso8859_16" else str.maketrans("șțȘȚ", "şţŞŢ")
        spelled = {name.translate(cedillas) for name in names if "," not in name}
        cells = sorted(each for each in spelled if each.encode(encoding, "ignore").decode(encoding) == each)
        foreign = [each for each in cells if not each.isascii()]
        assert_read_or_offered(tmp_path, chance.choices(foreign, k=20), encoding)


@pytest.mark.parametrize(
    ("words", "encoding"),
    [
        ("Košice Přerov Třebíč", "iso8859_2"),
        ("Łódź Elbląg Oświęcim", "iso8859_2"),
        ("Šibenik Köln", "iso8859_2"),
        ("café 5€ cœur", "iso8859_15"),
        ("Θεσσαλονίκη Άρτα", "iso8859_7"),
        ("Brașov Constanța", "iso8859_16"),
    ],
    ids=ascii,
)
def test_iso_encoding_is_not_taken_for_its_windows_neighbour(tmp_path: Path, words: str, encoding: str) -> None:
    assert_read_or_offered(tmp_path, words.split(), encoding)


def test_one_odd_word_does_not_make_a_long_table_ambiguous(tmp_path: Path) -> None:
    names = {icu.Locale("", code).getDisplayCountry(icu.Locale("ru")) for code in icu.Locale.getISOCountries()}
    cells = [*sorted(name.lower().capitalize() for name in names if name.isalpha()), "ФАЙЛов"]
    assert read_names(write_table(tmp_path, cells, "cp1251")) == cells


@pytest.mark.parametrize("cell", ["© 2026 Acme", "Acme®"])
def test_common_symbol_is_not_taken_for_an_iso_letter(tmp_path: Path, cell: str) -> None:
    assert read_names(write_table(tmp_path, [cell], "cp1252")) == [cell]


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
    with pytest.raises(BadFile, match=r"line 18 seems to be in UTF-8, but line 2 is not.* in gbk"):
        read_documents(path)


def test_damaged_chinese_utf_8_is_not_read_as_gbk(tmp_path: Path) -> None:
    path = write_file(tmp_path, "a.csv", table_of(SIMPLIFIED.split()).encode() + "99,北京".encode()[:-2] + b"\n")
    with pytest.raises(BadFile, match=r"line 18 is not UTF-8.*with --encoding$"):
        read_documents(path)


@pytest.mark.parametrize("cell", ["Café", "20 °C", "Да", "ș", "5 μm", "Ω", "北京", "שלום"])
def test_short_utf_8_gets_no_warning(tmp_path: Path, cell: str) -> None:
    assert read_notes(write_table(tmp_path, [cell], "utf-8")).guesses == []


@pytest.mark.parametrize(
    ("words", "encoding", "given", "better"),
    [
        (SIMPLIFIED, "gbk", "cp1252", "gbk"),
        (SIMPLIFIED, "gbk", "latin-1", "gbk"),
        (TRADITIONAL, "big5", "gb18030", "cp950"),
        (JAPANESE, "euc_jp", "gbk", "euc_jp"),
        (ALPHABETIC[2][0], "cp1251", "cp1252", "cp1251"),
        ("Zürich", "utf-8", "cp1252", "utf-8"),
        ("北京 上海", "utf-8", "gbk", "utf-8"),
    ],
    ids=lambda value: ascii(value[:9]),
)
def test_encoding_that_yields_nonsense_gets_a_warning(
    tmp_path: Path, words: str, encoding: str, given: str, better: str
) -> None:
    (warning,) = warnings_with(write_table(tmp_path, words.split(), encoding), given)
    assert warning.startswith(f"--encoding {given} is probably wrong")
    assert f" in {better}" in warning


def test_piped_json_names_the_candidates_and_warns_about_a_wrong_encoding(monkeypatch: pytest.MonkeyPatch) -> None:
    lines = ("{}".ljust(300) + "\n") * 1000 + "".join(
        json.dumps({"a": each}, ensure_ascii=False) + "\n" for each in SIMPLIFIED.split()
    )

    def pipe_with(encoding: str) -> list[str]:
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BufferedReader(io.BytesIO(lines.encode("gbk")))))
        return warnings_with("-", encoding)

    with pytest.raises(BadFile, match=r"line 1001 is not UTF-8.* in gbk"):
        pipe_with("utf-8")
    assert " in gbk" in pipe_with("latin-1")[0]
    assert pipe_with("gbk") == []
