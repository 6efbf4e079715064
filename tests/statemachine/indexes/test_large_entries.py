"""Long index keys and long arrays: ordering and uniqueness hold, and the fast paths store the same entries."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.document import pieces
from raftdoc.limits import INDEX_ENTRIES_PER_DOCUMENT_MAX, MIB
from raftdoc.query.indexes import ordered
from raftdoc.query.indexes.keys import ascending_field_key
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.statemachine import commands
from raftdoc.statemachine.indexes.growth import FAST_PATH_ELEMENTS_MIN
from tests.statemachine.histories import MachineRunner
from tests.statemachine.index_histories import finish_builds
from tests.statemachine.indexes.test_indexes import create_index_command, is_state_consistent, put
from tests.statemachine.indexes.test_plans import check_every_plan, make_collection_reader
from tests.support.long import scale_example_count


def create_named_index(name: str, fields: dict[str, int], **options: object) -> bytes:
    return commands.create_index("c", parse_index_definition({"name": name, "fields": fields, **options}))


@pytest.mark.parametrize("length", [2100, 65_533, 65_534, 140_000])
def test_long_keys_give_the_order_and_the_ranges_of_their_whole_values(length: int) -> None:
    """The lengths straddle the limit of the stored key length, which has 16 bits."""
    texts = ["x" * (length - 1) + end for end in ("b", "a", "", "ab", "c")]
    indexes = [{"fields": {"a": 1}}, {"fields": {"a": -1, "n": 1}, "unique": True}]
    reader = make_collection_reader([{"a": text, "n": 1.0} for text in texts], indexes)
    for filter in ({"a": texts[1]}, {"a": {"$gt": texts[1]}}):
        check_every_plan(reader, filter, {"a": 1}, 2)


def test_unique_index_distinguishes_long_keys_by_suffix_and_omits_them_from_its_error() -> None:
    runner, text = MachineRunner(), "x" * 70_000
    runner.run(create_index_command({"a": 1}, unique=True))
    outcomes = runner.run(put("1", {"a": text + "1"}), put("2", {"a": text + "2"}), put("3", {"a": text + "1"}))
    assert [each.code for each in outcomes] == ["ok", "ok", "duplicate_key"]
    assert len(repr(outcomes[2])) < 500


def test_a_sweep_takes_few_long_keys_at_a_time_and_leaves_none() -> None:
    runner = MachineRunner()
    runner.run(create_index_command({"a": 1}), *[put(str(n), {"a": f"{n}" * (MIB // 2)}) for n in range(7)])
    runner.run_one(commands.drop_index("c", "i"))
    # Each entry sweeps twice: once implicitly, and once for its SWEEP command.
    assert [runner.run_one(commands.sweep(100)).data for _ in range(2)] == [True, False]
    assert is_state_consistent(runner)


@pytest.mark.parametrize("value", ["x" * 2100, [*range(1001)]], ids=["key", "array"])
def test_long_keys_and_long_arrays_need_cluster_version_3(value: Any) -> None:
    for level, code in ((2, "not_indexable"), (3, "ok")):
        assert MachineRunner(level=level).run(create_index_command({"a": 1}), put("x", {"a": value}))[1].code == code


@pytest.mark.extended
def test_the_limits_of_a_document_hold_for_all_its_indexes_together() -> None:
    runner, half = MachineRunner(), [0] * (INDEX_ENTRIES_PER_DOCUMENT_MAX // 2 + 1)
    runner.run(
        create_named_index("up", {"a": 1}),
        put("x", {"a": half}),
        create_named_index("down", {"a": -1}),
        create_named_index("wide", {"t": 1, "b": 1}),
    )
    finish_builds(runner.machine)
    assert [each.state for each in runner.machine.indexes("c")] == ["ready", "failed", "ready"]
    refusal = runner.run_one(put("y", {"t": "x" * MIB, "b": [0] * 200}))
    assert "bytes of keys" in refusal.data["detail"]


def test_a_large_document_is_indexed_without_decoding_it(monkeypatch: pytest.MonkeyPatch) -> None:
    runner, rest = MachineRunner(), {"in": [{"a": 0}], "s": "x" * MIB}
    with monkeypatch.context() as patch:
        patch.delattr(pieces, "decode_in_chunks")
        runner.run(
            create_named_index("up", {"a": 1}, unique=True),
            put("x", {"a": 1, **rest}),
            create_named_index("late", {"b.c": 1, "a": -1}),
        )
        finish_builds(runner.machine)
        writes = [
            put("y", {**rest, "a": 1}),
            put("x", {**rest, "a": [2, 3]}),
            put("y", {**rest, "a": 1, "b": {"c": 1}}),
        ]
        assert [each.code for each in runner.run(*writes)] == ["duplicate_key", "ok", "ok"]
    assert is_state_consistent(runner)


def test_a_push_makes_keys_only_for_the_new_elements(monkeypatch: pytest.MonkeyPatch) -> None:
    runner, messages = MachineRunner(), [{"by": n} for n in range(2000)]
    runner.run(
        create_named_index("i", {"a.by": 1}),
        create_named_index("j", {"t": 1, "a.by": -1}),
        put("x", {"t": 1, "a": messages}),
    )
    keys: list[Any] = []
    for name in ("ascending_key", "ascending_field_key"):
        monkeypatch.setattr(ordered, name, lambda value: keys.append(value) or ascending_field_key(value))
    grown = {"t": 1, "a": [*messages, {"by": -1}]}
    assert all(each.is_ok for each in runner.run(put("x", grown), put("x", {**grown, "title": "new"})))
    assert -1 in keys
    assert len(keys) < 20
    assert is_state_consistent(runner)


members = st.sampled_from([1, 1.0, 2, 500, 500.0, "x", None, [3], []])
elements = st.lists(members | st.fixed_dictionaries({}, optional={"b": members}), max_size=3)


@pytest.mark.parametrize("row_filter", [None, b'{"t":{"$gte":1}}'], ids=["all_rows", "row_filter"])
@settings(max_examples=scale_example_count(10), deadline=None)
@given(st.lists(st.tuples(elements, elements, st.integers(0, 1), st.sampled_from([1, 1, 1.0, 2])), max_size=4))
def test_the_entries_of_a_changing_long_array_are_those_of_its_document(row_filter: Any, changes: Any) -> None:
    runner, array = (
        MachineRunner(),
        [*range(FAST_PATH_ELEMENTS_MIN), *[{"b": n} for n in range(FAST_PATH_ELEMENTS_MIN)]],
    )
    runner.run(
        create_named_index("a", {"o.a": 1}),
        create_named_index("b", {"t": -1, "o.a.b": 1}),
        create_named_index("u", {"o.a": -1}, unique=True),
    )
    runner.run(put("x", {"o": {"a": array}, "t": 1}), put("other", {"o": {"a": "x"}}))
    for front, end, dropped, t in changes:
        for changed in (array[dropped:] + end, front + array):
            code = runner.run_one(
                commands.wrap_with_guards(put("x", {"o": {"a": changed}, "t": t}), lambda _: row_filter)
            ).code
            assert code == ("duplicate_key" if "x" in changed else "ok")
            array = changed if code == "ok" else array
    assert is_state_consistent(runner)
