"""Ids that differ in a table also differ in its documents."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cli.files.reading_files import read, written


@pytest.mark.parametrize(
    ("cells", "decimal", "ids"),
    [
        (["1,1", "1,10"], None, ["1,1", "1,10"]),
        (["1,1", "1,100"], ",", ["1,1", "1,100"]),
        (["1.1", "1.100"], None, ["1.1", "1.100"]),
        (["999", "1.000"], ",", [999, 1000]),
        (["999", "1,000"], ".", [999, 1000]),
    ],
)
def test_a_last_zero_keeps_ids_as_text_only_behind_a_decimal_mark(
    tmp_path: Path, cells: list[str], decimal: str | None, ids: list[object]
) -> None:
    path = written(tmp_path, "a.csv", "_id;name\n" + "".join(f"{cell};ink\n" for cell in cells))
    assert [each["_id"] for each in read(path, infer=True, decimal=decimal)] == ids
