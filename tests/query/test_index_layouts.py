"""Entries that are built from the JSON of documents with a common layout equal those of the key maker."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.document import encode_json, id_key
from raftdoc.query.indexes import layouts
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.indexes.work import SHORT_KEY_BYTES
from raftdoc.statemachine import commands
from tests.statemachine.histories import MachineRunner, contents
from tests.support.long import scale_example_count

DATE, OBJECT_ID = {"$date": "2024-02-29T23:59:59.999Z"}, {"$oid": "65f0c0ffee65f0c0ffee65f0"}
CAPTURED: list[list[Any]] = [
    ["s", "", "é\u2028%b", '","a":"x', "a\\", "\n", "\0", "}", "x" * SHORT_KEY_BYTES],
    [1, 0, -7, 1 << 62, True, None, 1.0, 1.5, 1e16],
    [DATE, {"$date": "0001-01-01T00:00:00Z"}, {"$date": "2024-01-01T00:00:00+01:00"}, {"$date": {"$numberLong": "1"}}],
    [OBJECT_ID, {"$oid": "F" * 24}],
]
"""Lists of similar values. The first of each can be captured."""
OTHERS: list[Any] = [[], [1, "],"], [[1]], [{"a": 1}], {}, {"a": 1}, {"x": 1, "b": "t"}, {"$numberLong": "1"}]
PATHS = ["a", "b", "c.a", "c.b", "c", "_id"]


@st.composite
def similar_documents(draw: Any) -> list[dict[str, Any]]:
    """Draw documents that each differ from the first in one value, or in the order of their fields."""
    first = {name: draw(st.sampled_from(CAPTURED)) for name in ("x", "a", "c.b", "c.a", "b")}
    documents = []
    for number in range(draw(st.integers(2, 6))):
        flat, name = {name: values[0] for name, values in first.items()}, draw(st.sampled_from([*first]))
        if number:
            flat[name] = draw(st.sampled_from(first[name]) | st.sampled_from(OTHERS))
        fields = [("x", flat["x"]), ("a", flat["a"]), ("c", {"b": flat["c.b"], "a": flat["c.a"]}), ("b", flat["b"])]
        documents.append({"_id": number, **dict(draw(st.sampled_from([fields] * 4 + [fields[::-1], fields[:2]])))})
    return documents


@settings(max_examples=scale_example_count(400), deadline=None)
@given(
    st.dictionaries(st.sampled_from(PATHS), st.sampled_from([1, -1]), min_size=1, max_size=2),
    st.sampled_from([{}, {"sparse": True}, {"unique": True}]),
    similar_documents(),
)
def test_build_from_a_layout_stores_the_bytes_of_the_general_path(fields, options, documents) -> None:
    definition = parse_index_definition(
        {"name": "i", "fields": {**fields, **({"b": 1} if "_id" in fields else {})}, **options}
    )
    items = [(document["_id"], encode_json(document)) for document in documents]

    def build_index(name: str, value: object) -> object:
        runner = MachineRunner()
        runner.run(commands.create_many("c", items, atomic=False), commands.create_index("c", definition))
        (build,) = runner.machine.index_work.index_builds()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(name, value)
            runner.run(commands.build_index(*build.ref, build.built_to, id_key(len(items))))
        return contents(runner.engine)

    general = build_index("raftdoc.statemachine.indexes.handlers.try_build_batch", lambda *_: False)
    assert build_index("raftdoc.query.indexes.layouts.LAYOUT_DOCUMENTS_MIN", 1) == general


@pytest.mark.parametrize("value", [values[0] for values in CAPTURED], ids=str)
def test_only_documents_with_another_layout_are_left_to_the_caller(value: Any) -> None:
    definition = parse_index_definition({"fields": {"b": -1, "c.a": 1}})
    common = {"_id": OBJECT_ID, "tags": ["x", 1], "c": {"a": value, "z": 1.5}, "b": value, "last": [{}]}
    documents = [*map(encode_json, [common, {"_id": 1, "in": common}, *[common] * layouts.LAYOUT_DOCUMENTS_MIN])]
    found = layouts.try_build_from_layout(definition, definition.create_key_maker(), documents)
    assert found is not None
    assert found[1] == [1]
