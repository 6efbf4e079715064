"""Error messages are stored with outcomes, so at a given cluster version they must be identical in all releases."""

from __future__ import annotations

from typing import Any

import pytest

from raftdoc.document import id_key
from raftdoc.errors import InvalidQuery, PatchConflict, QueryOverBudget, RaftdocError
from raftdoc.levels import CLUSTER_VERSION_MAX, CLUSTER_VERSION_MIN
from raftdoc.statemachine import commands
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_changes import ParsedChange
from raftdoc.statemachine.documents.update_steps import ChangeKind

from .histories import MachineRunner

DOCUMENT = {"_id": 1, "text": "x", "list": [1, 2], "large": (1 << 63) - 1}
LEVELS = range(CLUSTER_VERSION_MIN, CLUSTER_VERSION_MAX + 1)


def error_for_change(kind: ChangeKind, body: Any, level: int) -> RaftdocError:
    """Return the error that a change of DOCUMENT raises."""
    change = ParsedChange(update_steps.encode_change(kind, body), bytes_max=1000, now_ms=0, level=level)
    with pytest.raises(RaftdocError) as caught:
        change.apply_to(dict(DOCUMENT), is_insert=False)
    return caught.value


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize(
    ("update", "text"),
    [
        ({"$inc": {"text": 1}}, "$inc needs a number, and another value stands there"),
        ({"$inc": {"large": 1}}, "the result is no number that can be stored"),
        ({"$bit": {"text": {"and": 1}}}, "$bit needs an integer, and another value stands there"),
        ({"$push": {"text": 1}}, "$push needs an array, and another value stands there"),
        ({"$set": {"_id": 2}}, "an update cannot change _id"),
    ],
)
def test_error_message_of_a_rejected_update_never_changes(update: dict[str, Any], text: str, level: int) -> None:
    assert error_for_change(ChangeKind.UPDATE, update, level).detail == text


@pytest.mark.parametrize(("level", "text"), [(1, ""), (2, ": it has 1001")])
def test_oversized_update_error_includes_the_length_from_cluster_version_2(level: int, text: str) -> None:
    rest = len('{"text":"","list":[1,2],"large":9223372036854775807}')
    error = error_for_change(ChangeKind.UPDATE, {"$set": {"text": "x" * (1001 - rest)}}, level)
    assert error.detail == "the document is over the limit of 1000 bytes" + text


def test_id_is_excluded_from_the_updated_document_size_from_cluster_version_2() -> None:
    rest = len('{"text":"","list":[1,2],"large":9223372036854775807}')
    update = {"$set": {"text": "x" * (1000 - rest)}}
    assert error_for_change(ChangeKind.UPDATE, update, 1).detail == "the document is over the limit of 1000 bytes"
    change = ParsedChange(update_steps.encode_change(ChangeKind.UPDATE, update), bytes_max=1000, now_ms=0, level=2)
    assert change.apply_to(dict(DOCUMENT), is_insert=False) is not None


@pytest.mark.parametrize("level", LEVELS)
def test_error_message_for_a_missing_patch_path_never_changes(level: int) -> None:
    error = error_for_change(ChangeKind.JSON_PATCH, [{"op": "remove", "path": "/none"}], level)
    assert error.detail == "the document has no place '/none'"


@pytest.mark.parametrize(
    ("level", "text"),
    [(1, "the value at '/text' is another"), (2, "the value at '/text' is not the expected one: the test failed")],
)
def test_failed_json_patch_test_has_its_own_message_from_cluster_version_2(level: int, text: str) -> None:
    error = error_for_change(ChangeKind.JSON_PATCH, [{"op": "test", "path": "/text", "value": 7}], level)
    assert isinstance(error, PatchConflict)
    assert error.detail == text


@pytest.mark.parametrize(("level", "text"), [(1, ""), (2, " for references to documents, which cannot be stored yet")])
def test_reserved_name_error_explains_its_purpose_from_cluster_version_2(level: int, text: str) -> None:
    error = error_for_change(ChangeKind.MERGE_PATCH, {"schema": {"$ref": "#/a"}}, level)
    assert error.detail == f"the field name '$ref' is reserved{text}"
    assert error.pointer == "/schema/$ref"


@pytest.mark.parametrize("level", [1, 2])
def test_too_deep_result_error_has_a_column_only_at_cluster_version_1(level: int) -> None:
    patch: dict[str, object] = {}
    for _ in range(100):
        patch = {"deep": patch}
    detail = error_for_change(ChangeKind.MERGE_PATCH, patch, level).detail
    assert detail.endswith("more than 100 levels")
    assert detail.startswith("line 1, column ") == (level == 1)


@pytest.mark.parametrize(("level", "shown"), [(1, "é名😀"), (2, r"é名\U0001f600")])
def test_stored_message_is_independent_of_pythons_unicode_tables_from_cluster_version_2(level: int, shown: str) -> None:
    """`repr` escapes the characters that its Unicode database lacks, and each Python version knows more of them."""
    runner = MachineRunner(level=level)
    runner.run_one(commands.put("c", "a", b'{"_id":"a"}'))
    change = update_steps.encode_change(ChangeKind.JSON_PATCH, [{"op": "remove", "path": "/é名😀"}])
    outcome = runner.run_one(commands.modify("c", update_steps.update_step(id_key("a")), [change]))
    assert outcome.data["detail"] == f"the document has no place '/{shown}'"


def test_stored_message_is_truncated_identically_with_or_without_escaped_characters() -> None:
    known, unknown = (PatchConflict(character * 300, pointer="") for character in ("\U0001fa77", r"\U0001fa77"))
    assert update_steps.deterministic_reason(known, 2) == update_steps.deterministic_reason(unknown, 2)


def parse_guard(guard: Any) -> ParsedChange:
    encoded = update_steps.encode_change(ChangeKind.UPDATE, {"$inc": {"n": 1}}, guard=guard)
    return ParsedChange(encoded, bytes_max=1000, now_ms=0, level=5)


def test_a_guard_is_charged_for_every_branch_as_in_earlier_releases() -> None:
    """A request skips the branches whose equalities fail. A replica that did so would accept what others reject."""
    guard = {"$or": [{"list.x": 1, "n": n} for n in range(1, 60)]}
    with pytest.raises(QueryOverBudget):
        parse_guard(guard).matches({"_id": 1, "list": [0] * 20_000, "n": 0})


def test_a_guard_has_the_size_limits_of_earlier_releases() -> None:
    with pytest.raises(InvalidQuery, match="more than 2048 members"):
        parse_guard({"list": [[[]] * 60] * 60})
