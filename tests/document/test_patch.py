"""JSON Patch (cases from json-patch-tests), JSON Merge Patch (examples from RFC 7396) and their limits."""

from __future__ import annotations

import copy
import json
from typing import Any

import pytest

from raftdoc.document.patch import apply_json_patch, apply_merge_patch, json_equal, parse_json_patch
from raftdoc.errors import InvalidPatch, PatchConflict, TooLarge
from raftdoc.limits import MIB, PATCH_OPERATIONS_MAX
from tests.support import external_data

CASES = external_data.find("json-patch")
DISABLED_COUNT_MAX = 6


def load_cases() -> list[Any]:
    if CASES is None:
        return [pytest.param({}, marks=pytest.mark.skip(reason=external_data.skip_reason("json-patch")))]
    found = [case for name in ("spec_tests.json", "tests.json") for case in json.loads((CASES / name).read_text())]
    kept = [case for case in found if not case.get("disabled")]
    assert len(found) - len(kept) <= DISABLED_COUNT_MAX
    return [pytest.param(case, id=f"{at}-{case.get('comment', '')[:40]}") for at, case in enumerate(kept)]


def apply_patch(document: Any, patch: Any, *, bytes_max: int = MIB) -> Any:
    return apply_json_patch(document, parse_json_patch(patch), bytes_max=bytes_max)


@pytest.mark.parametrize("case", load_cases())
def test_json_patch_passes_the_conformance_suite(case: dict[str, Any]) -> None:
    document, patch = copy.deepcopy(case["doc"]), copy.deepcopy(case["patch"])
    if "error" in case:
        with pytest.raises((InvalidPatch, PatchConflict)):
            apply_patch(document, patch)
    else:
        result = apply_patch(document, patch)
        if "expected" in case:
            assert result == case["expected"]
    assert (document, patch) == (case["doc"], case["patch"]), "the arguments were changed"


MERGES = [
    ({"a": "b"}, {"a": "c"}, {"a": "c"}),
    ({"a": "b"}, {"b": "c"}, {"a": "b", "b": "c"}),
    ({"a": "b"}, {"a": None}, {}),
    ({"a": "b", "b": "c"}, {"a": None}, {"b": "c"}),
    ({"a": ["b"]}, {"a": "c"}, {"a": "c"}),
    ({"a": "c"}, {"a": ["b"]}, {"a": ["b"]}),
    ({"a": {"b": "c"}}, {"a": {"b": "d", "c": None}}, {"a": {"b": "d"}}),
    ({"a": [{"b": "c"}]}, {"a": [1]}, {"a": [1]}),
    (["a", "b"], ["c", "d"], ["c", "d"]),
    ({"a": "b"}, ["c"], ["c"]),
    ({"a": "foo"}, None, None),
    ({"a": "foo"}, "bar", "bar"),
    ({"e": None}, {"a": 1}, {"e": None, "a": 1}),
    ([1, 2], {"a": "b", "c": None}, {"a": "b"}),
    ({}, {"a": {"bb": {"ccc": None}}}, {"a": {"bb": {}}}),
]
"""Source: RFC 7396, appendix A."""


@pytest.mark.parametrize(("target", "patch", "result"), MERGES)
def test_merge_patch_matches_the_rfc_7396_examples(target: Any, patch: Any, result: Any) -> None:
    before = copy.deepcopy((target, patch))
    assert apply_merge_patch(target, patch) == result
    assert (target, patch) == before


DATE = {"$date": "2024-02-29T00:00:00Z"}


@pytest.mark.parametrize(
    ("old", "new"),
    [(DATE, {"by": "ada"}), ({"by": "ada"}, DATE), (DATE, {"$numberDecimal": "1"}), (DATE, {"by": DATE})],
)
def test_merge_patch_replaces_tagged_scalars_instead_of_merging_them(old: Any, new: Any) -> None:
    assert apply_merge_patch({"a": old}, {"a": new}) == {"a": new}
    assert apply_merge_patch({"a": old}, {"a": new}, level=1) == {"a": old | new}


@pytest.mark.parametrize(
    ("patch", "pointer"),
    [
        ({}, ""),
        ([1], "/0"),
        ([{"op": "test", "path": "", "value": 1}, {"op": "spam", "path": ""}], "/1/op"),
        ([{"op": "add", "path": "a", "value": 1}], "/0/path"),
        ([{"op": "add", "path": "/~2", "value": 1}], "/0/path"),
        ([{"op": "copy", "path": "/a", "from": "b"}], "/0/from"),
        ([{"op": "add", "path": "/a"}], "/0"),
        ([{"op": "move", "from": "/a", "path": "/a/b"}], "/0/path"),
    ],
)
def test_invalid_patch_is_rejected_with_its_pointer(patch: Any, pointer: str) -> None:
    with pytest.raises(InvalidPatch) as refused:
        parse_json_patch(patch)
    assert refused.value.pointer == pointer


@pytest.mark.parametrize(
    ("operation", "pointer"),
    [
        ({"op": "test", "path": "/a", "value": True}, "/0"),
        ({"op": "remove", "path": "/b"}, "/0/path"),
        ({"op": "remove", "path": ""}, "/0/path"),
        ({"op": "move", "from": "/b", "path": "/c"}, "/0/from"),
        ({"op": "add", "path": "/a/b", "value": 1}, "/0/path"),
    ],
)
def test_patch_conflict_points_to_the_failing_operation(operation: Any, pointer: str) -> None:
    with pytest.raises(PatchConflict) as conflict:
        apply_patch({"a": 1}, [operation])
    assert conflict.value.pointer == pointer


def test_one_is_equal_to_one_point_zero_and_not_to_true() -> None:
    assert json_equal([1, {"a": 2.0}], [1.0, {"a": 2}])
    assert not json_equal(1, True)
    assert not json_equal({"a": 0}, {"a": False})


@pytest.mark.parametrize(
    ("left", "right"),
    [
        ({"$date": "2024-05-01T12:00:00Z"}, {"$date": "2024-05-01T14:00:00.000+02:00"}),
        ({"$numberDecimal": "1.50"}, 1.5),
        ([{"a": {"$oid": "65F0C0FFEE65F0C0FFEE65F0"}}], [{"a": {"$oid": "65f0c0ffee65f0c0ffee65f0"}}]),
    ],
)
def test_json_patch_test_op_compares_tagged_values_by_value_since_version_2(left: Any, right: Any) -> None:
    operations = parse_json_patch([{"op": "test", "path": "/v", "value": right}])
    assert apply_json_patch({"v": left}, operations, bytes_max=MIB) == {"v": left}
    with pytest.raises(PatchConflict):
        apply_json_patch({"v": left}, operations, bytes_max=MIB, level=1)
    assert not json_equal(left, {"$date": 5})


def test_copied_value_is_independent_of_its_source() -> None:
    patch = [{"op": "add", "path": "/a", "value": {}}, {"op": "copy", "from": "/a", "path": "/b"}]
    assert apply_patch({}, [*patch, {"op": "add", "path": "/a/x", "value": 1}]) == {"a": {"x": 1}, "b": {}}


def test_exponentially_growing_copies_are_stopped_at_the_size_limit() -> None:
    doubling = [{"op": "copy", "from": "", "path": f"/{step}"} for step in range(60)]
    with pytest.raises(TooLarge) as refused:
        apply_patch({"a": 1}, doubling)
    assert refused.value.limit == MIB


def test_number_of_operations_is_bounded() -> None:
    with pytest.raises(TooLarge) as refused:
        parse_json_patch([{"op": "test", "path": "", "value": 1}] * (PATCH_OPERATIONS_MAX + 1))
    assert refused.value.limit == PATCH_OPERATIONS_MAX
