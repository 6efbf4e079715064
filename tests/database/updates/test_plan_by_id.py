"""An update whose filter has only the id skips the parsing of that filter, and must plan the same command."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftdoc.database.statements import plan
from raftdoc.database.statements.plan import UpdatePlan, UpdateSpec
from raftdoc.errors import RaftdocError

SCALARS = (
    st.none() | st.booleans() | st.integers(-(2**63), 2**63 - 1) | st.floats(allow_nan=False, allow_infinity=False)
)
TAGGED = st.sampled_from(
    [{"$oid": "0" * 24}, {"$numberLong": "7"}, {"$numberDecimal": "7.0"}, {"$date": "2020-01-01T00:00:00Z"}, {"$gt": 1}]
)
VALUES = st.recursive(
    SCALARS | st.text(max_size=3) | TAGGED,
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from(["a", "b", "$eq"]), inner, max_size=2),
    max_leaves=3,
)
UPDATES = st.sampled_from([None, {"$inc": {"n": 1}}, {"$set": {"a.$": 1}}, {"a": 1}, [{"$set": {"a": 1}}]])


def build_command(spec):
    try:
        made = UpdatePlan(spec, 0)
        return made.build_by_id_step(), made.encoded_changes()
    except RaftdocError as error:
        return error.detail


@given(VALUES, UPDATES, st.booleans())
def test_unparsed_id_filter_gives_the_command_of_the_parsed_one(id, update, upsert):
    spec = UpdateSpec(filter={"_id": id}, update=update, is_delete=update is None, upsert=upsert)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(plan, "_extract_only_id_key", lambda _: None)
        expected = build_command(spec)
    assert build_command(spec) == expected
