"""Format detection considers the end of a long table as well as its beginning."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftdoc.tools.transfer.files.bad_file import AmbiguousFile
from raftdoc.tools.transfer.files.columns import TEXT_COLUMN_WORDS_MIN
from raftdoc.tools.transfer.files.tables import MALFORMED_ROWS_MAX
from tests.tools.transfer.files.reading_files import read_documents, read_notes, write_file

START = "_id,qty\n" + "".join(f"{number},\n" for number in range(40))


@pytest.mark.parametrize("count", [MALFORMED_ROWS_MAX - 1, MALFORMED_ROWS_MAX, MALFORMED_ROWS_MAX + 1])
def test_rows_after_many_comments_are_included_in_type_inference(tmp_path: Path, count: int) -> None:
    path = write_file(tmp_path, "a.csv", START + "# note\n" * count + "0.1,7\n0.10,8\n")
    assert read_documents(path, infer=True)[40:] == [{"_id": "0.1", "qty": 7}, {"_id": "0.10", "qty": 8}]


@pytest.mark.parametrize("count", [MALFORMED_ROWS_MAX - 1, MALFORMED_ROWS_MAX, MALFORMED_ROWS_MAX + 1])
def test_short_rows_after_a_blank_line_are_not_footnotes_if_the_table_continues(tmp_path: Path, count: int) -> None:
    path = write_file(tmp_path, "a.csv", START + "\n" + "77\n" * count + "78,8\n")
    with pytest.raises(AmbiguousFile, match="line 43 has 1 cells"):
        read_documents(path)


@pytest.mark.parametrize("count", [TEXT_COLUMN_WORDS_MIN - 1, TEXT_COLUMN_WORDS_MIN])
def test_lists_and_dates_after_many_plain_strings_are_parsed_only_on_request(tmp_path: Path, count: int) -> None:
    rows = '2,"[1,2]"\n3,"{""$date"":""2024-01-01T00:00:00Z""}"\n4,[sic]\n5,NULL\n6,\n'
    path = write_file(tmp_path, "a.csv", "n,state\n" + "1,open\n" * count + rows)
    states = [document["state"] for document in read_documents(path, infer=True)[count - 1 :]]
    assert states == ["open", "[1,2]", '{"$date":"2024-01-01T00:00:00Z"}', "[sic]", None, None]
    (hint,) = read_notes(path, infer=True).hints
    assert hint.options == ("--type", "state:auto")
    assert f"'[1,2]' in state (line {count + 2})" in hint.text
    states = [document["state"] for document in read_documents(path, types={"state": "auto"})[count - 1 :]]
    assert states == ["open", [1, 2], {"$date": "2024-01-01T00:00:00Z"}, "[sic]", None, None]


@pytest.mark.parametrize("count", [3, 20, 200])
@pytest.mark.parametrize("separator", [",", ";", "\t"])
@pytest.mark.parametrize("name", ["a.csv", "a"])
def test_a_table_is_found_below_more_comments_than_it_has_rows(
    tmp_path: Path, name: str, separator: str, count: int
) -> None:
    comments = "# Measured at noon, in the shade\n" + "# note\n" * count + "\n# Ann, Bob, Cy\n"
    path = write_file(tmp_path, name, comments + "city,n\nBonn,1\nLyon,2\n".replace(",", separator))
    assert read_documents(path, infer=True) == [{"city": "Bonn", "n": 1}, {"city": "Lyon", "n": 2}]


def test_last_of_many_comments_may_be_the_header(tmp_path: Path) -> None:
    path = write_file(tmp_path, "a.tsv", "##note\n" * 50 + "#gene\tn\nx\t1\ny\t2\n")
    assert read_documents(path, infer=True) == [{"#gene": "x", "n": 1}, {"#gene": "y", "n": 2}]


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("#,name\n" + "#f00,red\n" * 50 + "none,clear\nall,white\n", 52),
        ("#,name\n" + "#f00,red\n" * 50 + "# note\nnone,clear\nall,white\n", 52),
        ("#,name\n" + "#f00,\n" * 50 + "none,clear\nall,white\n", 52),
        ("#tag\n" + "#cats\n" * 50 + "dogs\nmice\n", 52),
        ("#tag\n" + "#cats\n" * 2000, 2000),
    ],
    ids=["colours", "colours and a note", "empty cells", "one column", "nothing else"],
)
def test_rows_that_begin_like_comments_stay_rows(tmp_path: Path, text: str, count: int) -> None:
    assert len(read_documents(write_file(tmp_path, "a.csv", text))) == count


@pytest.mark.parametrize(
    ("top", "line", "count"),
    [
        ("#host,role\n# ---\n# Bonn\n", 1, 2),
        ("# host,role\n# ---\n# Bonn\n", 1, 2),
        ("# a\n# b\n# c\n#colour,name\n#f00,red\n# by name\n", 4, 3),
        ("# a\n# b\n#host,role,\n", 3, 2),
    ],
)
def test_possible_header_among_comments_is_not_skipped_silently(
    tmp_path: Path, top: str, line: int, count: int
) -> None:
    path = write_file(tmp_path, "a.csv", top + "ash,web\nelm,mail\n")
    with pytest.raises(AmbiguousFile) as caught:
        read_documents(path)
    assert [question.answers[0] for question in caught.value.questions] == [("--header", str(line))]
    assert len(read_documents(path, header=line)) == count


@pytest.mark.parametrize("separator", [",", ";"])
@pytest.mark.parametrize("count", [2, 50])
def test_column_of_hashtags_is_not_silently_skipped_as_comments(tmp_path: Path, separator: str, count: int) -> None:
    path = write_file(tmp_path, "a.csv", "#tag\n" + "#cats\n" * count + f"dogs{separator}mice\nash{separator}elm\n")
    with pytest.raises(AmbiguousFile) as caught:
        read_documents(path)
    assert [question.answers[0] for question in caught.value.questions] == [("--header", "1", "--delimiter", "tab")]
    assert len(read_documents(path, header=1, delimiter="\t")) == count + 2
    assert read_documents(path, header=count + 2) == [{"dogs": "ash", "mice": "elm"}]
