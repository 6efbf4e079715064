"""The end of a long table counts as much as its beginning."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftdoc.cli.files.bad_file import Unclear
from raftdoc.cli.files.columns import WORDS_OF_TEXT
from raftdoc.cli.files.tables import STRAYS_MAX
from tests.cli.files.reading_files import read, written

START = "_id,qty\n" + "".join(f"{number},\n" for number in range(40))


@pytest.mark.parametrize("count", [STRAYS_MAX - 1, STRAYS_MAX, STRAYS_MAX + 1])
def test_the_rows_behind_many_comments_are_looked_over(tmp_path: Path, count: int) -> None:
    path = written(tmp_path, "a.csv", START + "# note\n" * count + "0.1,7\n0.10,8\n")
    assert read(path, infer=True)[40:] == [{"_id": "0.1", "qty": 7}, {"_id": "0.10", "qty": 8}]


@pytest.mark.parametrize("count", [STRAYS_MAX - 1, STRAYS_MAX, STRAYS_MAX + 1])
def test_many_short_rows_behind_a_gap_are_no_notes_if_the_table_goes_on(tmp_path: Path, count: int) -> None:
    path = written(tmp_path, "a.csv", START + "\n" + "77\n" * count + "78,8\n")
    with pytest.raises(Unclear, match="line 43 has 1 cells"):
        read(path)


@pytest.mark.parametrize("count", [WORDS_OF_TEXT - 1, WORDS_OF_TEXT])
def test_exported_lists_and_dates_come_back_behind_many_words(tmp_path: Path, count: int) -> None:
    rows = '2,"[1,2]"\n3,"{""$date"":""2024-01-01T00:00:00Z""}"\n4,[sic]\n5,NULL\n6,\n'
    path = written(tmp_path, "a.csv", "n,state\n" + "1,open\n" * count + rows)
    states = [document["state"] for document in read(path, infer=True)[count - 1 :]]
    assert states == ["open", [1, 2], {"$date": "2024-01-01T00:00:00Z"}, "[sic]", None, None]
