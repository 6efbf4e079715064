"""Test the JSON parser against JSONTestSuite, an independent conformance suite."""

from __future__ import annotations

import base64
import gzip
import json
from typing import Any

import pytest

from raftdoc.document import parse_document, parse_json
from raftdoc.errors import InvalidDocument, MalformedJson
from tests.support import external_data

DATA_SET = "json_parsing.jsonl.gz"

# The only valid JSON that raftdoc rejects: an object with duplicate names is ambiguous.
DUPLICATE_NAMES = {"y_object_duplicated_key", "y_object_duplicated_key_and_value"}

# The implementation-defined cases that raftdoc accepts. It rejects the others: lone surrogates, integers and floats out
# of range, invalid UTF-8, a byte order mark, and 500 levels of arrays.
ACCEPTED_AT_WILL = {"i_number_double_huge_neg_exp", "i_number_real_underflow"}


def _load() -> list[dict[str, Any]]:
    if (path := external_data.find(DATA_SET)) is None:
        return []
    with gzip.open(path, "rt", encoding="utf-8") as lines:
        return [json.loads(line) for line in lines]


CASES = _load()
pytestmark = pytest.mark.skipif(not CASES, reason=external_data.skip_reason(DATA_SET))


def _text(case: dict[str, Any]) -> bytes:
    repeat = case.get("repeat")
    return base64.b64decode(repeat["base64"]) * repeat["times"] if repeat else base64.b64decode(case["base64"])


def _cases(expect: str) -> list[Any]:
    return [pytest.param(_text(case), id=case["name"]) for case in CASES if case["expect"] == expect]


def _accepts(text: bytes) -> bool:
    try:
        parse_json(text)
    except MalformedJson:
        return False
    return True


def test_all_valid_json_is_accepted_except_duplicate_names() -> None:
    refused = {case["name"] for case in CASES if case["expect"] == "accept" and not _accepts(_text(case))}
    assert refused == DUPLICATE_NAMES


def test_implementation_defined_cases_are_rejected_except_underflowing_numbers() -> None:
    accepted = {case["name"] for case in CASES if case["expect"] == "either" and _accepts(_text(case))}
    assert accepted == ACCEPTED_AT_WILL


@pytest.mark.extended
@pytest.mark.parametrize("text", _cases("reject"))
def test_invalid_json_is_rejected_with_its_position(text) -> None:
    with pytest.raises(MalformedJson, match=r"^line \d+, column \d+: "):
        parse_json(text)
    with pytest.raises(MalformedJson, match=r"^line \d+, column \d+: "):
        parse_document(text)


@pytest.mark.parametrize("text", _cases("accept"))
def test_valid_json_is_a_document_only_if_it_is_an_object_and_keeps_its_value(text) -> None:
    if not _accepts(text):
        return
    value = parse_json(text)
    if not isinstance(value, dict):
        with pytest.raises(InvalidDocument):
            parse_document(text)
        return
    normal = parse_document(text).normal
    assert json.loads(normal) == json.loads(text) == value
    assert parse_document(normal).normal == normal
