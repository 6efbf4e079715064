"""Filters and updates enter the log only if every replica has the stack to apply them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import orjson
import pytest

from raftdoc.errors import InvalidQuery
from raftdoc.limits import BODY_DEPTH_MAX, DOCUMENT_BYTES_MAX, FILTER_DEPTH_MAX
from raftdoc.statemachine import checks
from raftdoc.statemachine.update_changes import Change
from raftdoc.statemachine.update_steps import ChangeKind, change

INCREMENT: Any = {"$inc": {"n": 1}}


def _condition(levels: int) -> Any:
    """Return the condition that takes the most stack for its levels."""
    if levels <= BODY_DEPTH_MAX - 1 - FILTER_DEPTH_MAX:
        return {"$eq": orjson.loads("[" * (levels - 1) + "]" * (levels - 1))}
    return {"$elemMatch": _condition(levels - 1), "$ne": 5}


@pytest.mark.parametrize(
    "encode",
    [
        lambda filter: change(ChangeKind.UPDATE, INCREMENT, guard=filter),
        lambda filter: change(ChangeKind.UPDATE, {"$pull": filter}),
        lambda filter: change(ChangeKind.UPDATE, {"$set": {"a.$[a]": 1}}, array_filters=[filter]),
        lambda filter: checks.matches(b"key", filter),
        lambda filter: checks.unchanged(filter, ()),
    ],
    ids=["guard", "update", "array filters", "check of a document", "check of a query"],
)
def test_what_has_too_many_levels_does_not_enter_the_log(encode: Callable[[Any], object]) -> None:
    with pytest.raises(InvalidQuery, match=f"at most {BODY_DEPTH_MAX} levels"):
        encode({"a": _condition(BODY_DEPTH_MAX)})


def test_the_deepest_filter_that_enters_the_log_can_be_applied() -> None:
    encoded = change(ChangeKind.UPDATE, INCREMENT, guard={"a": _condition(BODY_DEPTH_MAX - 1)})
    document = {"_id": 1, "a": orjson.loads("[" * 99 + "]" * 99)}
    assert not Change(encoded, bytes_max=DOCUMENT_BYTES_MAX, now_ms=0).matches(document)
