"""Index entries built column by column equal the entries built document by document."""

from __future__ import annotations

from itertools import groupby
from operator import itemgetter
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.query.indexes.columns import IndexEntryBatch, build_entry_batch, extract_columns
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.indexes.ordered import OrderedKeyMaker
from raftdoc.query.indexes.work import SHORT_KEY_BYTES, SMALL_ENTRIES_MAX
from tests.support.long import scale_example_count

DATES = [{"$date": "2024-05-01T12:00:00Z"}, {"$date": {"$numberLong": "1714564800000"}}]
_scalars = st.sampled_from([1, 1.0, 1.5, -0.0, "x", None, True, *DATES])
_names = st.sampled_from("ab")
_trees = st.recursive(
    _scalars, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(_names, inner), max_leaves=6
)
_paths = st.sampled_from(["a", "b", "a.a", "a.b", "b.a", "a.b.a", "a.0"])


def build_from_columns(
    specification: dict[str, Any], documents: list[Any]
) -> tuple[OrderedKeyMaker, IndexEntryBatch | None]:
    definition = parse_index_definition({"name": "x", **specification})
    maker = OrderedKeyMaker(definition)
    columns = extract_columns(maker, documents)
    return maker, None if columns is None else build_entry_batch(definition, columns)


def check_same_entries(maker: OrderedKeyMaker, documents: list[Any], made: IndexEntryBatch) -> None:
    alone = [maker.build_entries(document) for document in documents]
    expected = [(owner, *entry) for owner, each in enumerate(alone) for entry in each.entries.items()]
    assert sorted(zip(made.owners, made.value_keys, made.exacts, strict=True), key=itemgetter(0)) == expected
    assert len([*groupby(made.owners)]) == len({*made.owners})
    assert made.multikey_paths == tuple(map(any, zip(*[each.multikey_paths for each in alone], strict=True)))


@settings(max_examples=scale_example_count(300), deadline=None)
@given(
    st.dictionaries(_paths, st.sampled_from([1, -1]), min_size=1, max_size=3),
    st.booleans(),
    st.lists(st.dictionaries(_names, _trees), min_size=1, max_size=3),
)
def test_columnar_entries_equal_per_document_entries(fields, sparse, documents) -> None:
    maker, made = build_from_columns({"fields": fields, "sparse": sparse}, documents)
    if made is not None:
        check_same_entries(maker, documents, made)


@pytest.mark.parametrize(
    "fields",
    [
        {"at": -1},
        {"n": 1, "at": -1},
        {"tags": 1},
        {"at": 1, "lines.sku": -1},
        {"lines.sku": 1, "n": 1, "lines.at": -1},
        {"lines": 1, "lines.sku": 1},
        {"x": 1},
    ],
)
def test_ordinary_documents_use_the_columnar_path(fields) -> None:
    documents = [
        {"n": 1, "at": DATES[0], "tags": ["a", "b", "a"], "lines": [{"sku": 1.0}, {"sku": 1}, {}]},
        {"n": 2.5, "at": DATES[1], "tags": [], "lines": []},
    ]
    maker, made = build_from_columns({"fields": fields}, documents)
    assert made is not None
    check_same_entries(maker, documents, made)


@pytest.mark.parametrize(
    "document",
    [
        {"a": "x" * SHORT_KEY_BYTES},
        {"a": "x" * (SHORT_KEY_BYTES // 2), "b": "x" * (SHORT_KEY_BYTES // 2)},
        {"a": [*range(SMALL_ENTRIES_MAX + 1)]},
        {"a": [1], "b": [1]},
    ],
    ids=["long value", "long key", "many entries", "parallel arrays"],
)
def test_document_that_may_exceed_index_limits_falls_back_to_the_key_maker(document) -> None:
    assert build_from_columns({"fields": {"a": 1, "b": 1}}, [{"a": 1}, document])[1] is None
