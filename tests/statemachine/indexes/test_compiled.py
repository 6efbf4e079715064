"""The compiled function of an index computes the same entries as its key maker."""

from __future__ import annotations

import linecache
import traceback
from collections.abc import Sequence
from datetime import datetime
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.document import id_key
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.indexes.work import SHORT_KEY_BYTES, SMALL_ENTRIES_MAX
from raftdoc.statemachine.indexes.compiled import PATH_COMPONENTS_MAX, ComputedEntries, compute_entries
from raftdoc.statemachine.indexes.records import new_index
from tests.statemachine.histories import KEYS
from tests.support.long import scale_example_count

DATES = [
    {"$date": text}
    for text in (
        "2024-05-01T12:00:00Z",
        {"$numberLong": "1714564800000"},
        "2024-05-01T12:00Z",
        "2024-05-01T12:00:00.1Z",
        "2024-05-01T12:00:00.1239999Z",
        "2024-05-01T12:00:00+0100",
        "1969-12-31T23:59:59.999Z",
    )
]
NUMBERS = [1, 1.0, 1.5, 0, -0.0, -7, 1 << 53, (1 << 53) + 1, 1e16, {"$numberLong": "1"}, {"$numberDecimal": "1.50"}]
OTHERS = ["x", "", "é\u2028", "\0", "a\1", None, True, {"$oid": "65f0c0ffee65f0c0ffee65F0"}, {"$minKey": 1}]
_names = st.sampled_from("ab")
_trees = st.recursive(
    st.sampled_from([*DATES, *NUMBERS, *OTHERS]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(_names, inner),
    max_leaves=6,
)
_paths = st.sampled_from(["a", "b", "a.a", "a.b", "b.a", "a.b.a", "a.0"])


def check_entries(specification: dict[str, Any], documents: list[Any]) -> Sequence[int]:
    """Compare the compiled entries with the key maker's. Return the positions of the documents that were left out."""
    index = new_index(KEYS, 1, parse_index_definition({"name": "x", **specification}), 0)
    id_keys = [*map(id_key, range(len(documents)))]
    made, left = compute_entries(index, id_keys, documents, lambda _: None)
    expected = ComputedEntries()
    for at in [at for at in range(len(documents)) if at not in left]:
        exacts, multikey_paths = index.maker.build_entries(documents[at])
        expected.add(dict([index.encode_entry(key, id_keys[at], exact) for key, exact in exacts.items()]))
        expected.multikey_fields.update([number for number, is_multikey in enumerate(multikey_paths) if is_multikey])
    assert (made.count, made.multikey_fields) == (expected.count, expected.multikey_fields)
    if len(expected.single | expected.several) == expected.count:
        assert made == expected
    else:
        assert len(made.single | made.several) < made.count
    return left


@settings(max_examples=scale_example_count(300), deadline=None)
@given(
    st.dictionaries(_paths, st.sampled_from([1, -1]), min_size=1, max_size=3),
    st.fixed_dictionaries({"sparse": st.booleans(), "unique": st.booleans()}),
    st.lists(st.dictionaries(_names, _trees), min_size=1, max_size=3),
)
def test_compiled_entries_equal_the_entries_of_the_key_maker(fields, options, documents) -> None:
    check_entries({"fields": fields, **options}, documents)


@pytest.mark.parametrize("direction", [1, -1])
def test_every_type_of_value_gets_the_entry_of_the_key_maker(direction: int) -> None:
    extremes = [{"$date": f"{each.isoformat(timespec='milliseconds')}Z"} for each in (datetime.min, datetime.max)]
    documents = [{"a": value} for value in [*DATES, *extremes, *NUMBERS, *OTHERS]]
    assert not check_entries({"fields": {"a": direction}}, documents)


@pytest.mark.parametrize(
    "fields",
    [
        {"n": 1, "at": -1},
        {"tags": 1},
        {"at": 1, "lines.sku": -1},
        {"lines.sku": 1, "n": 1, "lines.at": -1},
        {"lines": 1, "lines.sku": 1},
        {"x": 1},
        {"'\"#\n{0}\\": 1},
    ],
)
def test_ordinary_documents_are_not_left_to_the_key_maker(fields) -> None:
    documents = [
        {"n": 1, "at": DATES[0], "tags": ["a", "b", "a"], "lines": [{"sku": 1.0}, {"sku": 1}, {}, [{"sku": 2}]]},
        {"n": 2.5, "at": DATES[1], "tags": [], "lines": []},
        {"tags": "a", "lines": {"sku": [1, 2]}} if len(fields) == 1 else {},
        {"'\"#\n{0}\\": 1},
    ]
    assert not check_entries({"fields": fields}, documents)


@pytest.mark.parametrize(
    "document",
    [
        {"a": "x" * SHORT_KEY_BYTES},
        {"a": ["y", "x" * (SHORT_KEY_BYTES // 2)], "b": "x" * (SHORT_KEY_BYTES // 2)},
        {"a": [*range(SMALL_ENTRIES_MAX + 1)]},
        {"a": [1], "b": [1]},
    ],
    ids=["long value", "long key", "many entries", "parallel arrays"],
)
def test_document_that_may_exceed_index_limits_is_left_to_the_key_maker(document) -> None:
    assert check_entries({"fields": {"a": 1, "b": 1}}, [{"a": 1}, document]) == [1]


def test_index_with_very_long_paths_is_not_compiled() -> None:
    fields = {".".join([name] * (PATH_COMPONENTS_MAX // 2)): 1 for name in "abc"}
    assert [*check_entries({"fields": fields}, [{}])] == [0]


def test_traceback_shows_the_generated_source_which_has_no_field_name() -> None:
    with pytest.raises(ValueError, match="hexadecimal") as caught:
        check_entries({"fields": {"secret": 1}}, [{"secret": {"$oid": "invalid"}}])
    frame = traceback.extract_tb(caught.tb)[-1]
    assert "parse_hex" in (frame.line or "")
    assert "secret" not in "".join(linecache.getlines(frame.filename))
