"""Which files are due, given the records of a database. A file is written here as `name:content`."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftdoc import MigrationFailed
from raftdoc.client.migrations.files import MigrationFile, compare, match_records, select_due


def build_files(text):
    pairs = [each.split(":") for each in text.split()]
    return [MigrationFile(int(name.split("_")[0]), Path(f"{name}.py"), source) for name, source in pairs]


def build_records(text):
    return {file.name: {"checksum": file.checksum, "finished_ms": 1} for file in build_files(text)}


def list_due(ran, folder):
    return " ".join(file.name for file in select_due(Path(), build_files(folder), build_records(ran)))


def test_file_that_has_run_is_not_due_under_another_name():
    for ran, folder, due in [
        ("1_a:x", "2_a:x 3_b:y", "3_b"),
        ("1_a:x", "1_b:x", ""),
        ("5_a:x", "2_a:x 3_b:y", "3_b"),
        ("1_a:x 2_b:y", "1_b:y 2_a:x", ""),
        ("1_auto:x 2_auto:y", "2_auto:x 3_auto:y 4_auto:z", "4_auto"),
        ("1_a:x", "1_a:x 2_b:x", "2_b"),
        ("1_a:x", "2_a:x 3_b:x", "3_b"),
        ("1_a:x 2_a:x", "1_a:x 2_a:x 3_b:y", "3_b"),
        ("1_a:x 2_b:y", "3_c:z", "3_c"),
    ]:
        assert list_due(ran, folder) == due, (ran, folder)


def test_file_that_may_have_run_stops_the_runner():
    for ran, folder, message in [
        ("1_a:x", "2_a:edited", "2_a.py was changed after it had run as 1_a"),
        ("1_a:x", "1_b:edited", "use --mark 1_b=done"),
        ("1_a:x", "1_a:x 2_a:x", "2_a.py is a copy of 1_a.py"),
        ("1_a:x", "1_a:y 2_b:x", "1_a.py has the name under which another file has run"),
        ("1_a:x", "2_b:y 3_a:x", "2_b.py is not recorded as done, but 3_a has already run"),
        ("1_a:x", "1_b:x 2_a:x", "1_b.py is not recorded as done, but 2_a has already run"),
    ]:
        with pytest.raises(MigrationFailed, match=message):
            list_due(ran, folder)


def test_renumbered_file_is_listed_once():
    statuses = compare(build_files("2_a:x"), build_records("1_a:x"))
    assert [(each.name, each.state) for each in statuses] == [("2_a", "done")]


def test_unfinished_record_without_a_checksum_is_matched_with_its_renumbered_file():
    """Release 0.6.0 stored the checksum only at the end."""
    assert match_records(build_files("1_b:y 2_a:x"), {"1_a": {}}) == {"2_a": "1_a"}
