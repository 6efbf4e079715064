"""CREATE_INDEXES builds all of its indexes or none, without its proposer. SET_INDEX changes options in place."""

from __future__ import annotations

from typing import Any

import pytest

from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.statemachine import commands
from raftdoc.statemachine.database_machine import DatabaseMachine
from tests.statemachine.histories import KEYS, MachineRunner
from tests.statemachine.index_histories import finish_builds
from tests.statemachine.indexes.test_indexes import create_index_command, is_state_consistent, put

PLAIN: dict[str, Any] = {"name": "n", "fields": {"n": 1}}
UNIQUE: dict[str, Any] = {"name": "u", "fields": {"u": 1}, "unique": True}
EXPIRING: dict[str, Any] = {"name": "t", "fields": {"t": 1}, "expire_after_s": 60}


def create(*specifications: dict[str, Any]) -> bytes:
    return commands.create_indexes("c", [*map(parse_index_definition, specifications)])


def reload_index_states(runner: MachineRunner) -> list[str]:
    # Reload the machine, because the states must survive a restart.
    runner.machine = DatabaseMachine(runner.engine, KEYS)
    return [each.state for each in runner.machine.indexes("c")]


def finish_first_build(runner: MachineRunner) -> None:
    build = runner.machine.index_work.index_builds()[0]
    runner.run_one(commands.build_index(*build.ref, build.built_to, None))


def test_no_index_of_a_command_is_ready_before_all_are() -> None:
    runner = MachineRunner()
    runner.run(put("x", {"u": 1}), create(EXPIRING, PLAIN))
    finish_first_build(runner)
    runner.run_one(put("y", {"t": 1, "n": 1}))
    assert reload_index_states(runner) == ["building", "building"]
    finish_first_build(runner)
    assert reload_index_states(runner) == ["ready", "ready"]
    assert is_state_consistent(runner)


@pytest.mark.parametrize("order", [1, -1])
def test_one_failed_index_fails_all_new_indexes_of_its_command_but_not_existing_ones(order: int) -> None:
    runner = MachineRunner()
    runner.run(create(PLAIN), put("x", {"u": 1}), put("y", {"u": 1}), create(PLAIN, *[EXPIRING, UNIQUE][::order]))
    finish_builds(runner.machine)
    assert reload_index_states(runner) == ["ready", "failed", "failed"]
    runner.run(commands.delete("c", "y"), create(EXPIRING, {**UNIQUE, "name": "other"}))
    finish_builds(runner.machine)
    assert reload_index_states(runner) == ["ready"] * 3
    assert is_state_consistent(runner)


def test_unindexable_write_fails_all_indexes_being_built_by_one_command() -> None:
    runner = MachineRunner()
    runner.run(put("x", {}), create({"fields": {"a": "hashed"}}, {"fields": {"b": "hashed"}}, PLAIN))
    finish_first_build(runner)
    finish_first_build(runner)
    assert runner.run_one(put("x", {"a": [1], "b": [1]})).is_ok
    assert reload_index_states(runner) == ["failed"] * 3
    assert is_state_consistent(runner)


def test_dropping_an_unfinished_index_fails_the_others_of_its_command() -> None:
    runner = MachineRunner()
    runner.run(put("x", {}), create(EXPIRING, PLAIN))
    finish_first_build(runner)
    runner.run_one(commands.drop_index("c", "n"))
    assert reload_index_states(runner) == ["failed"]


def test_conflicting_ttl_index_rejects_the_whole_command_at_apply() -> None:
    runner = MachineRunner()
    outcomes = runner.run(create(EXPIRING), create(PLAIN, {**EXPIRING, "name": "other", "expire_after_s": 1}))
    assert [each.code for each in outcomes] == ["ok", "conflict"]
    assert [each.name for each in runner.machine.indexes("c")] == ["t"]


def test_index_change_that_is_invalid_or_adds_a_conflicting_ttl_is_rejected() -> None:
    runner = MachineRunner()
    runner.run(create(EXPIRING, {"name": "i", "fields": {"t": 1}}, {"name": "w", "fields": {"$**": 1}}))
    changes = [("i", {"expire_after_s": 1}), ("i", {"hidden": 1}), ("w", {"expire_after_s": 1}), ("none", {})]
    codes = [runner.run_one(commands.set_index("c", *each)).code for each in changes]
    assert codes == ["conflict", "invalid_query", "unknown_option", "index_not_found"]


@pytest.mark.parametrize("is_one_entry", [False, True])
def test_prepare_unique_rejects_new_duplicates_and_keeps_old_ones(is_one_entry: bool) -> None:
    runner = MachineRunner()
    steps = [
        (create_index_command({"a": 1}), "ok"),
        (put("x", {"a": 1}), "ok"),
        (put("y", {"a": 1}), "ok"),
        (commands.set_index("c", "i", {"prepare_unique": True}), "ok"),
        (put("z", {"a": 1.0}), "duplicate_key"),
        (put("y", {"a": [1, 2]}), "ok"),
        (put("z", {"a": 2}), "duplicate_key"),
        (commands.delete("c", "y"), "ok"),
        (put("z", {"a": 2}), "ok"),
        (commands.set_index("c", "i", {"unique": True}), "conflict"),
    ]
    sent = [command for command, _ in steps]
    outcomes = runner.run(*sent) if is_one_entry else [*map(runner.run_one, sent)]
    assert [each.code for each in outcomes] == [code for _, code in steps]
    assert is_state_consistent(runner)


@pytest.mark.parametrize(("level", "code"), [(5, "conflict"), (6, "ok")])
def test_unique_index_satisfies_a_request_for_a_plain_one_from_cluster_version_6(level: int, code: str) -> None:
    runner, plain = MachineRunner(level=level), UNIQUE | {"unique": False}
    _, single, several = runner.run(
        create(UNIQUE), commands.create_index("c", parse_index_definition(plain)), create(plain)
    )
    assert (single.code, single.data, several.code) == (code, None, code)
    assert [each.unique for each in runner.machine.indexes("c")] == [True]
