"""Index keys follow the total order of values, are bounded, and cover every value a filter can match."""

from __future__ import annotations

import orjson
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from raftdoc.document import compare, encode_key
from raftdoc.document.key import BYTE_INVERSION_TABLE
from raftdoc.document.path import MISSING, values_at
from raftdoc.errors import NotIndexable
from raftdoc.limits import INDEX_BYTES_PER_DOCUMENT_MAX
from raftdoc.query.indexes.entries import KeyMaker
from raftdoc.query.indexes.keys import ascending_field_key, decode_values
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.indexes.work import SHORT_KEY_BYTES, SMALL_ENTRIES_MAX, IndexingBudget
from tests.document.values import json_values, scalars


def field_key(value: object, *, descending: bool) -> bytes:
    return ascending_field_key(value).translate(BYTE_INVERSION_TABLE if descending else None)


def key_maker(fields: dict[str, int], **options: object) -> KeyMaker:
    return parse_index_definition({"name": "x", "fields": fields, **options}).create_key_maker()


def entry_values(fields: dict[str, int], document: dict[str, object], **options: object) -> list[list[object]]:
    """Return the decoded values of a document's index entries."""
    entries = key_maker(fields, **options).build_entries(document).entries
    return [decode_values(key, exact) for key, exact in entries.items()]


@pytest.mark.parametrize(
    ("fields", "document", "expected"),
    [
        ({"a": 1}, {"a": 3}, [[3]]),
        ({"a": -1}, {"a": "x"}, [["x"]]),
        ({"a": 1}, {"a": None}, [[None]]),
        ({"a": 1}, {}, [[MISSING]]),
        ({"a": 1}, {"a": {"b": 1}}, [[{"b": 1}]]),
        ({"a.b": 1}, {"a": {"b": 1}}, [[1]]),
        ({"a.b": 1}, {"a": 7}, [[MISSING]]),
        ({"a.b": 1}, {"a": {"$date": "2024-05-01T12:00:00Z"}}, [[MISSING]]),
        ({"a": 1}, {"a": [3, 1, 3]}, [[3], [1]]),
        ({"a": 1}, {"a": []}, [[[]]]),
        ({"a": -1}, {"a": []}, [[[]]]),
        ({"a": 1}, {"a": [[1, 2], 3]}, [[[1, 2]], [3]]),
        ({"a": 1}, {"a": [[]]}, [[[]]]),
        ({"a.b": 1}, {"a": []}, [[MISSING]]),
        ({"a.b": 1}, {"a": [{"b": 1}, {"b": [2, 3]}, {}, 4]}, [[1], [2], [3], [MISSING]]),
        ({"a.b": 1}, {"a": [[{"b": 1}]]}, [[MISSING]]),
        ({"a.0": 1}, {"a": [7, 8]}, [[7]]),
        ({"a.2": 1}, {"a": [7, 8]}, [[MISSING]]),
        ({"a.0": 1}, {"a": {"0": 5}}, [[5]]),
        ({"a.0": 1}, {"a": [{"0": 5}, 6]}, [[5], [MISSING], [{"0": 5}]]),
        ({"a.0": 1}, {"a": [{}, 6]}, [[MISSING], [{}]]),
        ({"a.0": 1}, {"a": [{"$date": "2024-05-01T12:00:00Z"}]}, [[{"$date": "2024-05-01T12:00:00Z"}]]),
        ({"a.0.b": 1}, {"a": [[{"b": 1}, {"b": 2}]]}, [[1], [2]]),
        ({"a": 1, "b": -1}, {"a": 1, "b": 2}, [[1, 2]]),
        ({"a": 1, "b": 1}, {"a": [1, 2], "b": "x"}, [[1, "x"], [2, "x"]]),
        ({"a.b": 1, "a.c": 1}, {"a": [{"b": 1, "c": 2}, {"b": 3}]}, [[1, 2], [3, MISSING]]),
        ({"a.b": 1, "c": 1, "a": 1}, {"a": [{"b": 1}], "c": 9}, [[1, 9, {"b": 1}]]),
        ({"a.b": 1, "a.c": 1}, {"a": [{"b": [1, 2], "c": 5}]}, [[1, 5], [2, 5]]),
    ],
)
def test_document_produces_the_expected_index_entries(fields, document, expected) -> None:
    assert entry_values(fields, document) == expected


@pytest.mark.parametrize(
    ("fields", "document", "expected"),
    [
        ({"a": 1, "b": 1}, {"a": 1, "b": 2}, (False, False)),
        ({"a": 1, "b": 1}, {"a": [1], "b": 2}, (True, False)),
        ({"a": 1, "b": 1}, {"a": [], "b": 2}, (True, False)),
        ({"a.b": 1, "a.c": 1}, {"a": [{"b": 1}]}, (True, True)),
        ({"a.0": 1, "b": 1}, {"a": [1]}, (True, False)),
        ({"a.0": 1}, {"a": []}, (True,)),
    ],
)
def test_array_on_a_field_path_marks_that_path_as_multikey(fields, document, expected) -> None:
    assert key_maker(fields).build_entries(document).multikey_paths == expected


@pytest.mark.parametrize(
    ("document", "count"),
    [({"a": 1}, 1), ({"b": 1}, 1), ({"c": 1}, 0), ({"a": None}, 1), ({"a": []}, 1), ({"a": [{}, 1]}, 2)],
)
def test_sparse_index_leaves_out_documents_without_any_of_the_fields(document, count) -> None:
    assert len(entry_values({"a": 1, "b": 1}, document, sparse=True)) == count


def test_elements_without_the_field_are_not_in_a_sparse_index() -> None:
    assert entry_values({"a.b": 1}, {"a": [{"b": 1}, {}, 2]}, sparse=True) == [[1]]


def test_partial_index_has_the_documents_that_its_filter_matches() -> None:
    partial = {"state": "open", "n": {"$gte": 5}}
    assert entry_values({"a": 1}, {"a": 1, "state": "open", "n": 5}, partial=partial) == [[1]]
    assert entry_values({"a": 1}, {"a": 1, "state": "open", "n": 4}, partial=partial) == []


@pytest.mark.parametrize(
    ("fields", "document", "mongo_code"),
    [
        ({"a": 1}, {"a": "x" * SHORT_KEY_BYTES}, 17280),
        ({"a": 1}, {"a": [1, "x" * SHORT_KEY_BYTES]}, 17280),
        ({"a": 1, "b": 1}, {"a": [1], "b": [2]}, 171),
        ({"a": 1, "b": 1}, {"a": [1], "b": []}, 171),
        ({"a.b": 1, "a.c": 1}, {"a": [{"b": [1], "c": [2]}]}, 171),
        ({"a": 1}, {"a": list(range(SMALL_ENTRIES_MAX + 1))}, 67),
        ({"a.b": 1}, {"a": [{"b": [1] * 100}] * 100}, 67),
    ],
)
def test_document_over_the_index_limits_of_cluster_version_2_is_rejected(fields, document, mongo_code) -> None:
    with pytest.raises(NotIndexable) as caught:
        key_maker(fields).build_entries(document, IndexingBudget(None, 2))
    assert (caught.value.index, caught.value.mongo_code) == ("x", mongo_code)


def test_document_with_exactly_the_maximum_number_of_entries_is_accepted() -> None:
    assert len(entry_values({"a": 1}, {"a": list(range(SMALL_ENTRIES_MAX))})) == SMALL_ENTRIES_MAX


@given(json_values, json_values, st.booleans())
def test_order_of_value_keys_is_the_total_order(left, right, descending) -> None:
    keys = [field_key(value, descending=descending) for value in (left, right)]
    order = (keys[0] > keys[1]) - (keys[0] < keys[1])
    assert order == compare(left, right) * (-1 if descending else 1)


@given(json_values, st.booleans())
def test_missing_sorts_as_null_and_an_empty_array_sorts_first(value, descending) -> None:
    down = {"descending": descending}
    assert field_key(MISSING, **down) == field_key(None, **down)
    ((empty, _),) = key_maker({"a": -1 if descending else 1}).build_entries({"a": []}).entries.items()
    key = field_key(value, **down)
    assert empty > key if descending else empty < key


pairs = st.tuples(scalars, scalars)


@given(pairs, pairs, st.tuples(st.sampled_from([1, -1]), st.sampled_from([1, -1])))
def test_compound_keys_order_by_each_field_in_its_direction(left, right, directions) -> None:
    def key(values):
        entries = key_maker({"a": directions[0], "b": directions[1]}).build_entries(
            dict(zip("ab", values, strict=True))
        )
        return next(iter(entries.entries))

    orders = (compare(one, other) * way for one, other, way in zip(left, right, directions, strict=True))
    expected = next((order for order in orders if order), 0)
    assert (key(left) > key(right)) - (key(left) < key(right)) == expected


_names = st.sampled_from(["a", "b", "0", "1"])
_trees = st.recursive(
    scalars, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(_names, inner, max_size=3), max_leaves=10
)
documents = st.dictionaries(_names, _trees, max_size=4)
paths = st.lists(_names, min_size=1, max_size=3).map(".".join)


@given(documents, paths, st.sampled_from([1, -1]))
def test_every_value_that_a_filter_can_match_has_an_index_entry(document, path, direction) -> None:
    """The exception is a whole array, for which the elements have entries instead."""
    entries = key_maker({path: direction}).build_entries(document).entries
    for value in values_at(document, tuple(path.split("."))):
        if not isinstance(value, list):
            assert field_key(value, descending=direction < 0) in entries, value
        elif value:
            assert any(encode_key(one, descending=direction < 0) in entries for one in (value, *value)), value
    assert entries


@given(documents, paths, paths)
def test_entries_decode_to_the_exact_stored_values(document, path, other) -> None:
    fields = {path: 1, other: -1} if path != other else {path: 1}
    assume(not _has_parallel_arrays(fields, document))
    entries = key_maker(fields).build_entries(document).entries
    reached = [_with_elements(values_at(document, tuple(name.split(".")))) for name in fields]
    for key, exact in entries.items():
        for value, known in zip(decode_values(key, exact), reached, strict=True):
            assert value is MISSING or value == [] or _text(value) in known


@given(documents)
def test_entry_of_a_top_level_non_array_field_decodes_to_its_value(document) -> None:
    value = document.get("a", MISSING)
    if isinstance(value, list):
        return
    ((decoded,),) = entry_values({"a": 1}, document)
    assert decoded is value if value is MISSING else _text(decoded) == _text(value)


def _with_elements(found: list[object]) -> list[bytes]:
    """Return the values as JSON, plus the elements of any arrays: a numeric path may lead to an array."""
    elements = [element for value in found if isinstance(value, list) for element in value]
    return [_text(value) for value in (*found, *elements) if value is not MISSING]


def _has_parallel_arrays(fields: dict[str, int], document: dict[str, object]) -> bool:
    try:
        key_maker(fields).build_entries(document)
    except NotIndexable as error:
        return error.mongo_code == 171
    return False


def _text(value: object) -> bytes:
    return orjson.dumps(value)


def entries_or_errors(index: KeyMaker, documents: list[dict[str, object]], byte_count: int) -> list[object]:
    """Index documents under one shared work budget. Return each one's entries or its error message."""
    work, results = IndexingBudget(byte_count), []
    for document in documents:
        try:
            results.append(index.build_entries(document, work))
        except NotIndexable as refusal:
            results.append(refusal.detail)
    return results


members = st.dictionaries(st.sampled_from("bcd"), st.one_of(scalars, st.lists(scalars, max_size=2)), max_size=3)


@given(
    st.lists(st.one_of(members, members, scalars), max_size=6),
    st.sampled_from([0, 1, 700, 1000, 4000]),
    st.sampled_from([{"a.b": 1}, {"a.b": 1, "a.c": -1}, {"a.b": 1, "a.c": 1, "a.d": 1}]),
    st.booleans(),
)
def test_fast_path_for_subfields_of_one_array_matches_the_general_path(elements, more, fields, sparse) -> None:
    quick, slow = key_maker(fields, sparse=sparse), key_maker(fields, sparse=sparse)
    slow._parent = None
    document = {"_id": 1, "a": elements + [{"b": k % 900} for k in range(more)]}
    assert entries_or_errors(quick, [document], 100) == entries_or_errors(slow, [document], 100)


@pytest.mark.extended
def test_fast_path_for_subfields_of_one_array_is_charged_like_the_general_path() -> None:
    fields = {f"a.f{k}": 1 for k in range(32)}
    quick, slow = key_maker(fields), key_maker(fields)
    slow._parent = None
    documents = [{"a": [{"f1": k % 10} for k in range(count)]} for count in (1000, 1998, 1999, 2000, 3000, 3999, 4000)]
    expected = entries_or_errors(slow, documents, 100)
    assert entries_or_errors(quick, documents, 100) == expected
    assert any(isinstance(result, str) and "steps" in result for result in expected)


def test_short_keys_of_one_field_in_an_array_of_objects_do_not_count_towards_the_byte_limit() -> None:
    """Release 0.5.0 accepts such a document at apply, so its replicas would diverge from one that rejects it."""
    work = IndexingBudget(100, 5)
    work.charge_key_bytes(INDEX_BYTES_PER_DOCUMENT_MAX, "another index")
    assert len(key_maker({"a.b": 1}).build_entries({"a": [{"b": "x"}, {"b": "y"}]}, work).entries) == 2
