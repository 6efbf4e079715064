"""If a table is ambiguous, the import asks the user or reports the interpretation that it chose."""

from __future__ import annotations

from itertools import product
from pathlib import Path

import pytest

from raftdoc.tools.transfer.files.bad_file import BadFile
from tests.tools.transfer.files.reading_files import read_documents, read_notes, write_file


@pytest.mark.parametrize(
    ("head", "mark"), [("last~first|n", ";"), *product(["People\nname|n", "# a\n# b~ c\nname|n"], ",;")]
)
def test_import_asks_if_a_pipe_splits_the_header_and_another_delimiter_the_rows(
    tmp_path: Path, head: str, mark: str
) -> None:
    path = write_file(tmp_path, "a.csv", f"{head}\nDoe~J|1\nRoe~K|2\nPoe~L|3\n".replace("~", mark))
    with pytest.raises(BadFile, match=r"a bar.* may separate"):
        read_documents(path)
    assert [each["n"] for each in read_documents(path, delimiter="|")] == ["1", "2", "3"]


def test_import_asks_if_commas_and_pipes_both_fit(tmp_path: Path) -> None:
    path = write_file(tmp_path, "a.csv", "id,min|max\n" + "1,2|3\n" * 3)
    with pytest.raises(BadFile, match="a comma or a bar may separate"):
        read_documents(path)
    assert read_documents(path, delimiter=",") == [{"id": "1", "min|max": "2|3"}] * 3
    assert read_documents(path, delimiter="|") == [{"id,min": "1,2", "max": "3"}] * 3


@pytest.mark.parametrize(("own", "count"), [('"_id":"x",', 1), ('"_id":"7",', 0), ('"_id":7,', 0), ("", 0)])
def test_import_warns_once_if_the_id_option_replaces_an_existing_id(tmp_path: Path, own: str, count: int) -> None:
    path = write_file(tmp_path, "a.ndjson", f'{{{own}"n":7}}\n' * 2)
    assert ["--id n" in guess for guess in read_notes(path, id="n").guesses] == [True] * count


@pytest.mark.parametrize("above", ["", "Films\n"])
def test_pipe_that_is_not_in_the_header_is_part_of_the_cell(tmp_path: Path, above: str) -> None:
    assert (
        read_documents(write_file(tmp_path, "a.csv", f"{above}id,tags\n" + "1,a|b\n" * 3))
        == [{"id": "1", "tags": "a|b"}] * 3
    )


@pytest.mark.parametrize("start", ['#, a, b\n1, x, "1,5"', "#, a, b\n1, x,", "# by Ann, today\nn, a, b,\n1, x, y,"])
def test_a_separator_in_quotes_or_before_an_empty_cell_needs_no_blank(tmp_path: Path, start: str) -> None:
    assert [each["a"] for each in read_documents(write_file(tmp_path, "a.csv", f"{start}\n2, z, 3\n"))] == ["x", "z"]


def test_comment_is_not_the_header_if_all_lines_end_with_a_separator(tmp_path: Path) -> None:
    assert read_documents(write_file(tmp_path, "a.csv", "# c\na;\nx;\ny;\n")) == [{"a": "x"}, {"a": "y"}]


@pytest.mark.parametrize("text", ["# by Ann, today\na,b\nx,y\n", "// c\na\nx\n", "```{csv}\na\nx\n```\n"])
def test_import_warns_if_the_header_may_be_a_comment(tmp_path: Path, text: str) -> None:
    path = write_file(tmp_path, "a.csv", text)
    (guess,) = read_notes(path).guesses
    assert "--header" in guess
    assert read_documents(path, header=2)[0]["a"] == "x"


@pytest.mark.parametrize("encoding", ["utf-16-be", "utf-16-le", "utf-32-le"])
def test_header_with_nul_bytes_is_rejected_with_an_encoding_hint(tmp_path: Path, encoding: str) -> None:
    path = write_file(tmp_path, "a.csv", "Имя,b\nx,y".encode(encoding))
    with pytest.raises(BadFile, match="--encoding"):
        read_documents(path, encoding="utf-8")
    assert read_documents(path) == [{"Имя": "x", "b": "y"}]


def test_pipe_only_in_a_comment_like_header_is_not_a_separator(tmp_path: Path) -> None:
    assert read_documents(write_file(tmp_path, "a.csv", '"#","P>|z|"\n"1","0.5"\n')) == [{"#": "1", "P>|z|": "0.5"}]


def test_comma_among_integers_is_ambiguous_in_a_comma_separated_file(tmp_path: Path) -> None:
    path = write_file(tmp_path, "a.csv", 'country,digits\nA,2\nB,0\nC,"2,2"\n')
    with pytest.raises(BadFile, match=r"line 4, column digits: 2,2 may be a list .*: --type digits:text"):
        read_documents(path, infer=True)
    assert read_documents(path, infer=True, types={"digits": "text"})[-1]["digits"] == "2,2"
    assert read_documents(path, infer=True, decimal=",")[-1]["digits"] == 2.2
    for text in ("a;digits\nA;2\nC;2,2\n", 'a,digits\n"1,5",2\n"0,5","2,2"\n'):
        assert read_documents(write_file(tmp_path, "b.csv", text), infer=True)[-1]["digits"] == 2.2


CENSUS = "Country,Code,2024,2025\nPeru,PE,500,600\nChad,TD,501,601\nMali,ML,502,602\n"


@pytest.mark.parametrize(
    "details",
    [
        '"Source","Census",\n\n"Updated","2026-01-25",\n\n',
        "Source,Census,,\n,,,\n",
        "Population\nUnit,1000,persons\nRows,3\n\n",
    ],
)
def test_details_and_an_empty_line_above_the_header_are_skipped_and_reported(tmp_path: Path, details: str) -> None:
    path = write_file(tmp_path, "a.csv", details + CENSUS.replace("\n", ",\n"))
    assert [each["2025"] for each in read_documents(path)] == ["600", "601", "602"]
    assert "left out above" in read_notes(path).guesses[0]


@pytest.mark.parametrize(
    ("details", "table"),
    [
        ("Source,Census\nUpdated,2026-01-25\n", CENSUS),
        ("Source,Census,,\nOffice,Lima,,\nTopic,People,,\nArea,All,,\nUnit,1000,,\n", CENSUS + CENSUS[23:]),
        ("Source,Census\n\n", "Country,People\nPeru,500\nChad,501\nMali,502\n"),
        ("Source,Census,\n\n", "Country,Code,City\nPeru,PE,Lima\nChad,TD,Moundou\nMali,ML,Gao\n"),
    ],
)
def test_import_asks_if_the_rows_above_the_header_may_be_details(tmp_path: Path, details: str, table: str) -> None:
    path, line = write_file(tmp_path, "a.csv", details + table), details.count("\n") + 1
    with pytest.raises(BadFile, match=f"--header {line}"):
        read_documents(path)
    assert read_documents(path, header=line)[0]["Country"] == "Peru"


@pytest.mark.parametrize("mark", ["***", "..", "...", "…", ".", ":", "---", "n.a."])
def test_mark_for_a_missing_number_is_null_only_among_numbers(tmp_path: Path, mark: str) -> None:
    path = write_file(tmp_path, "a.csv", f"n,word,marks\n.5,a,{mark}\n{mark},{mark},{mark}\n")
    assert read_documents(path, infer=True) == [
        {"n": 0.5, "word": "a", "marks": mark},
        {"n": None, "word": mark, "marks": mark},
    ]
    assert f"{mark!r} as null" in read_notes(path, infer=True).guesses[0]


def test_missing_option_empties_cells_below_the_header(tmp_path: Path) -> None:
    path = write_file(tmp_path, "a.csv", "x,y\n1,-999\n x ,2\n")
    assert read_documents(path, infer=True, missing=["x", "-999"]) == [{"x": 1, "y": None}, {"x": None, "y": 2}]
