"""Where a document cannot be as its file has it, the import goes on and says what it did."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from raftdoc.tools.transfer.files.bad_file import BadFile
from tests.tools.transfer.files.reading_files import noted, read, written


@pytest.mark.parametrize("word", ["NaN", "Infinity", "-Infinity"])
@pytest.mark.parametrize("form", ["%s", '{"$numberDouble": "%s"}'])
@pytest.mark.parametrize("file", ["%s\n%s\n", "[%s,\n%s]"], ids=["lines", "array"])
def test_a_double_that_is_not_finite_needs_no_substitute(tmp_path: Path, word: str, form: str, file: str) -> None:
    unchanged = {"text": word, "decimal": {"$numberDecimal": word}}
    path = written(tmp_path, "a.json", file % (json.dumps(unchanged), f'{{"p":[{form % word}]}}'))
    assert read(path) == [unchanged, {"p": [{"$numberDouble": word}]}]
    assert noted(path).substituted() == []


@pytest.mark.parametrize(
    ("exported", "stored"),
    [
        ({"$code": "f()", "$scope": {"n": {"$numberInt": "1"}}}, {"_$code": "f()", "_$scope": {"n": 1}}),
        ({"$dbPointer": {"$ref": "c", "$id": 1}}, {"_$dbPointer": {"_$ref": "c", "_$id": 1}}),
    ],
)
@pytest.mark.parametrize("field", ["v", "_id"])
def test_a_type_that_raftdoc_lacks_is_kept_as_an_object(
    tmp_path: Path, exported: object, stored: object, field: str
) -> None:
    path = written(tmp_path, "a.ndjson", json.dumps({field: exported}))
    assert read(path) == [{field: stored}]
    (told,) = noted(path).substituted()
    assert told.endswith("with _ in front ($ref as _$ref): in line 1")


@pytest.mark.parametrize(
    ("name", "text", "document"),
    [
        ("a.ndjson", '\n{"q":{"a":{"$exists":true}}}', {"q": {"a": {"_$exists": True}}}),
        (
            "a.json",
            '[\n{"$schema":"s","r":[{"$ref":"c","$id":1}]}]',
            {"_$schema": "s", "r": [{"_$ref": "c", "_$id": 1}]},
        ),
        ("a.ndjson", '\n{"$a":{"$numberDecimal":"1.0"}}', {"_$a": {"$numberDecimal": "1.0"}}),
        ("a.csv", "$ paid,b\nx,y\n", {"_$ paid": "x", "b": "y"}),
    ],
)
def test_a_name_with_a_dollar_gets_an_underscore(tmp_path: Path, name: str, text: str, document: object) -> None:
    path = written(tmp_path, name, text)
    assert read(path) == [document]
    (told,) = noted(path).substituted()
    assert told.endswith("with _ in front ($ref as _$ref): in line 2")


def test_a_new_name_replaces_no_member(tmp_path: Path) -> None:
    with pytest.raises(BadFile, match=r"line 1: .* is taken"):
        read(written(tmp_path, "a.ndjson", '{"$a":1,"_$a":2}'))
