"""The writes that the wait table and the checks of shard keys find in a command."""

from __future__ import annotations

import pytest

from raftdoc.statemachine.commands.documents import put
from raftdoc.statemachine.commands.inspection import list_writes


@pytest.mark.parametrize("condition", [{"if_match": 7}, {"if_none_match": True}])
def test_conditional_put_has_the_same_write_as_a_plain_one(condition):
    document = b'{"_id":"a"}'
    assert list_writes(put("items", "a", document, **condition)) == list_writes(put("items", "a", document))
