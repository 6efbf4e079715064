"""The copy phase of a split, on the state machines: what a step exports, and what a new shard accepts."""

from __future__ import annotations

from random import Random

import msgpack
import pytest

from raftdoc.database.resharding.rpcs import EXPORT
from raftdoc.document import id_key
from raftdoc.document.shard_hash import hash_of, shard_hash_ranges, shard_of
from raftdoc.ids import Index
from raftdoc.statemachine import commands
from raftdoc.statemachine.claims.table import NO_TICKET
from raftdoc.statemachine.collection import DOCUMENT_HEADER
from raftdoc.statemachine.commands import ChangesAction
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.effort import DOCUMENT_EFFORT
from raftdoc.statemachine.resharding import export
from raftdoc.statemachine.resharding.comparison import SplitComparison
from raftdoc.statemachine.resharding.export import DOCUMENT_OVERHEAD_BYTES, CopyStep
from raftdoc.statemachine.resharding.filling import SCHEMA_MISMATCH
from raftdoc.statemachine.resharding.shaping import DEFINITION_EFFORT
from raftdoc.statemachine.resharding.state import ALL_SCANNED, NOT_IN_SPLIT, OUTDATED, CopyCursor
from raftdoc.statemachine.resharding.survey import INCOMPLETE
from tests.statemachine.histories import KEYS, MachineRunner
from tests.statemachine.resharding.groups import SplitGroups, build_indexes, create_index, effort, put, survey

BODY_BYTES = len(b'{"_id":"a"}')
SIZE = DOCUMENT_OVERHEAD_BYTES + len(id_key("a")) + DOCUMENT_HEADER.size + BODY_BYTES
"""The bytes that a document with only a one-letter id counts against the budget of a step."""
IDS = {id_key(id): id for id in "abcdefgh"}
both_forms = pytest.mark.parametrize("is_scoped", [True, False])


def ids_in(step: CopyStep) -> str:
    return "".join(IDS[key] for _, items in msgpack.unpackb(step.shares[0])[0] for key in items[::2])


def index_states(group: MachineRunner) -> list[str]:
    """Return the states of the indexes that a survey reports, which are those that are not simply ready."""
    return [state for holding in survey(group).holdings for _, state, _ in holding.indexes]


def claim_owners(shard: MachineRunner) -> list[str]:
    view = shard.machine.claims
    entries = [
        entry
        for table in view.tables()
        for claim in view.list_claims_after(table.ref, b"", 99).values()
        for entry in claim
    ]
    assert {entry.ticket for entry in entries} <= {NO_TICKET}
    return sorted(IDS[entry.owner] for entry in entries)


@both_forms
@pytest.mark.parametrize("seed", range(2))
def test_the_new_shards_equal_the_old_group_whatever_is_written_between_the_steps(
    seed: int, is_scoped: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(export, "STEP_BYTES", 1)
    monkeypatch.setattr(export, "STEP_CHANGES_MAX", 3)
    random, names = Random(seed), ["orders", "users", "notes"]
    history = [put(id, name, n=number) for name in names for number, id in enumerate("abcde")]
    groups = SplitGroups(create_index(unique=True), *history, shard_count=2, is_scoped=is_scoped)
    for _ in range(50):
        for _ in range(random.randrange(5)):
            (name, other), id = random.sample(names, 2), random.choice("abcdefgh")
            writes = [put(id, name, n=random.randrange(9)), commands.delete(name, id), create_index(name)]
            writes += [commands.rename_collection(name, other, drop_target=True)]
            groups.old.run_one(random.choices(writes, [20, 8, 1, 1])[0])
        groups.sync_schema()
        groups.step()
    groups.drain()
    comparison = SplitComparison([0])
    for number, group in enumerate([groups.old, *groups.new]):
        for holding in survey(group).holdings:
            comparison.update(number, holding.name, holding)
    assert comparison.find_differing_collection() is None
    assert [index_states(shard) for shard in groups.new] == [[], []]


# What a step exports --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("limit", "value", "expected"),
    [
        ("STEP_BYTES", 2 * SIZE, ["ab", "cd", "e"]),
        ("STEP_BYTES", 2 * SIZE + 1, ["abc", "de"]),
        ("SHARE_BYTES_MAX", 2 * SIZE, ["ab", "cd", "e"]),
        ("SHARE_BYTES_MAX", 1, [*"abcde"]),
    ],
)
def test_a_scan_ends_at_its_budget(
    limit: str, value: int, expected: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(export, limit, value)
    groups = SplitGroups(*map(put, "abcde"))
    groups.sync_schema()
    steps = [groups.step() for _ in expected]
    assert [*map(ids_in, steps)] == expected
    assert [step for step in steps if step.is_complete] == steps[-1:]


@pytest.mark.parametrize("limit", ["STEP_CHANGES_MAX", "CHANGED_BYTES_MAX", "SHARE_BYTES_MAX", "STEP_LOG_BYTES_MAX"])
def test_a_step_follows_the_log_up_to_each_budget(limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    groups = SplitGroups(put("h")).drain()
    groups.write(*map(put, "abcde"))
    whole = groups.export()
    assert (whole.change_count, whole.read_bytes) == (5, whole.log_bytes)
    monkeypatch.setattr(
        export, limit, 2 * {"STEP_CHANGES_MAX": 1, "STEP_LOG_BYTES_MAX": whole.read_bytes // 5}.get(limit, SIZE)
    )
    steps = [groups.step() for _ in range(3)]
    results = [(ids_in(step), step.change_count, step.is_complete) for step in steps]
    assert results == [("ab", 2, False), ("cd", 2, False), ("e", 1, True)]


@pytest.mark.parametrize("is_scanned", [True, False])
def test_the_claims_of_array_elements_count_towards_the_size_of_a_step(
    is_scanned: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(export, "SHARE_BYTES_MAX", 8000)
    puts = [put(id * 40, n=[*range(50 * number, 50 * number + 50)]) for number, id in enumerate("abcdefgh")]
    groups = SplitGroups(create_index(unique=True), *(puts if is_scanned else ()))
    groups.sync_schema()
    if not is_scanned:
        groups.drain().write(*puts)
    steps = [groups.step()]
    while not steps[-1].is_complete:
        steps.append(groups.step())
    assert max(len(step.shares[0]) for step in steps) <= export.SHARE_BYTES_MAX
    assert groups.shard.machine.collection("orders").document_count == len(puts)


def test_scan_catches_up_with_writers_that_append_documents_with_many_claims(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(export, "STEP_BYTES", 1000)
    puts = [put(f"{number:03}", n=[*range(50 * number, 50 * number + 50)]) for number in range(20)]
    groups = SplitGroups(create_index(unique=True), *puts[:4])
    groups.sync_schema()
    for start in range(4, 20, 4):
        groups.write(*puts[start : start + 4])
        step = groups.step()
    assert groups.shard.machine.collection("orders").document_count == len(puts)
    assert step.is_at_log_end


def test_a_document_is_exported_only_at_its_last_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(export, "STEP_CHANGES_MAX", 3)
    groups = SplitGroups(put("h")).drain()
    groups.write(put("a", n=1), put("a", n=2), put("b"), put("a", n=3), put("a", n=4))
    assert [ids_in(groups.step()), ids_in(groups.step())] == ["b", "a"]


def test_changes_above_the_watermark_are_left_to_the_scan_except_deletes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(export, "STEP_BYTES", 1)
    groups = SplitGroups(*map(put, "abcdef"))
    groups.sync_schema()
    assert ids_in(groups.step()) == "a"
    groups.write(put("a", n=1), put("e", n=1), commands.delete("orders", "f"))
    assert ids_in(groups.step()) == "afb"
    # Each insert adds its size to the scan's budget, and subtracts it from the change log's budget.
    inserted_bytes = SIZE - DOCUMENT_HEADER.size
    groups.write(put("g"), put("h"), put("f"))
    monkeypatch.setattr(export, "CHANGED_BYTES_MAX", 2 * inserted_bytes)
    monkeypatch.setattr(export, "STEP_BYTES", 2 * (SIZE - inserted_bytes) + 1)
    step = groups.step()
    assert (ids_in(step), step.change_count) == ("cde", 2)


def test_collections_that_stay_in_the_primary_shard_are_neither_exported_nor_counted() -> None:
    whole = commands.create_collection("settings", {"whole": True})
    groups = SplitGroups(whole, put("a", "settings"), put("b"))
    assert ids_in(groups.export()) == "b"
    groups.drain()
    groups.write(put("c", "settings"), put("d"))
    assert ids_in(groups.step()) == "d"
    for group in (groups.old, groups.shard):
        assert group.machine.splits.survey_source().document_count() == survey(group).document_count == 2
    assert [name for name, _ in survey(groups.old).collections] == ["orders", "settings"]
    assert (
        survey(groups.shard).collections
        == groups.old.machine.splits.survey_source().compute_survey(False).collections
        == ()
    )


def test_nothing_is_exported_once_the_log_lacks_a_change() -> None:
    groups = SplitGroups(put("a"))
    assert groups.old.machine.splits.open_export(groups.cursor.position - 1) is None
    groups.write(commands.set_changes(ChangesAction.STOP))
    assert groups.old.machine.splits.open_export(groups.cursor.position) is None


def test_a_later_survey_covers_only_the_collections_that_were_modified() -> None:
    groups = SplitGroups(put("a"), put("a", "users"), put("a", "notes"))
    reads, since = groups.old.machine.splits, groups.old.machine.applied_index
    assert [reads.survey_source(each).header.scope for each in (None, since, None)] == [None] * 3
    groups.write(put("b"), commands.drop_collection("users"))
    later = reads.survey_source(since).compute_survey(has_shapes=True)
    assert reads.survey_source(since).header.scope == later.scope
    assert (sorted(later.scope), [each.name for each in later.holdings]) == (["orders", "users"], ["orders"])
    for each in (later, survey(groups.old)):
        fields = msgpack.unpackb(msgpack.packb(each.encode()), use_list=False)
        assert type(each).decode(fields) == each


# What a new shard accepts ---------------------------------------------------------------------------


def test_only_an_empty_group_that_serves_nothing_becomes_a_new_shard() -> None:
    for earlier in (put("a"), commands.assign_shard_role(shard_hash_ranges(1)[0])):
        group = MachineRunner()
        group.run(earlier, commands.begin_filling(shard_hash_ranges(2)[0], [0]))
        assert group.machine.split_participation == NOT_IN_SPLIT
    groups = SplitGroups(put("a"), shard_count=2)
    groups.shard.run_one(commands.begin_filling(shard_hash_ranges(1)[0], [0]))
    assert [shard.machine.shard_role.span for shard in groups.new] == [*shard_hash_ranges(2)]


def test_a_step_is_rejected_if_it_leaves_a_gap_or_was_read_before_the_last_one() -> None:
    shard, share = MachineRunner(), msgpack.packb(([], [], []))
    shard.run_one(commands.begin_filling(shard_hash_ranges(1)[0], [1, 5, 9]))
    reached = CopyCursor(7, b"m", Index(4))
    for since, until, code in [
        (CopyCursor(5), reached, "ok"),
        (CopyCursor(8, b"m"), CopyCursor(9, b"z", Index(4)), OUTDATED),
        (CopyCursor(7, b"n"), CopyCursor(9, b"z", Index(4)), OUTDATED),
        (reached, CopyCursor(9, b"z", Index(3)), OUTDATED),
        (reached, reached, "ok"),
    ]:
        assert shard.run_one(commands.store_copied_documents(1, since, until, share)).code == code
        assert shard.machine.split_participation.cursors == (CopyCursor(1), reached, CopyCursor(9))


@both_forms
def test_a_step_is_rejected_until_the_shard_has_its_collections_and_unique_indexes(is_scoped: bool) -> None:
    groups = SplitGroups(create_index(unique=True), is_scoped=is_scoped).drain()
    for change in ([put("a", "users")], [commands.drop_index("orders", "by_n"), put("a")]):
        groups.write(*change)
        assert groups.shard.run_one(groups.copy_command(groups.export())).code == SCHEMA_MISMATCH
        groups.drain()


@both_forms
def test_a_late_step_stores_documents_by_collection_id_and_skips_dropped_collections(is_scoped: bool) -> None:
    groups = SplitGroups(create_index("notes", unique=True), put("a", "notes"), put("b"), put("c", "users"))
    groups.is_scoped = is_scoped
    groups.sync_schema()
    late = groups.copy_command(groups.export())
    groups.write(commands.drop_collection("notes"))
    for name, to in (("orders", "notes"), ("users", "orders"), ("notes", "users")):
        groups.write(commands.rename_collection(name, to))
    groups.sync_schema()
    assert groups.shard.run_one(late).is_ok
    assert set(survey(groups.shard).holdings) == set(survey(groups.old).holdings)


@both_forms
def test_two_collections_can_exchange_their_names_in_one_update(is_scoped: bool) -> None:
    groups = SplitGroups(put("a"), put("b", "users"), is_scoped=is_scoped).drain()
    for name, to in (("orders", "notes"), ("users", "orders"), ("notes", "users")):
        groups.write(commands.rename_collection(name, to))
    groups.sync_schema()
    groups.shard.machine = DatabaseMachine(groups.shard.engine, KEYS)
    assert set(survey(groups.shard).holdings) == set(survey(groups.old).holdings)
    assert groups.shard.machine.split_participation.cursors == (groups.cursor,)


def test_a_failed_unique_index_does_not_hold_up_the_copy() -> None:
    groups = SplitGroups(create_index(unique=True)).drain()
    groups.sync_schema([(1, "by_n", "duplicates")])
    groups.write(commands.drop_index("orders", "by_n"), put("a"))
    assert ids_in(groups.step()) == "a"


@both_forms
def test_a_schema_of_an_earlier_ticket_or_state_is_rejected(is_scoped: bool) -> None:
    groups = SplitGroups(put("a"), is_scoped=is_scoped)
    earlier = groups.schema_command(ticket=2)
    groups.write(put("a", "users"))
    sent = groups.schema_command(ticket=2), earlier, groups.schema_command(ticket=1), groups.schema_command(ticket=2)
    assert [groups.shard.run_one(each).code for each in sent] == ["ok", OUTDATED, OUTDATED, "ok"]
    groups.is_scoped = False
    assert groups.shard.run_one(groups.schema_command(ticket=2)).is_ok
    assert groups.old.run_one(sent[0]).code == OUTDATED


def test_a_partial_schema_replaces_only_its_range_and_must_follow_its_predecessor() -> None:
    groups = SplitGroups(put("a"), put("a", "users"), put("a", "notes")).drain()
    shard, described = groups.shard, dict(survey(groups.old).collections)

    def reshape(previous: int | None, bounds: list[int], *collections: tuple) -> str:
        return shard.run_one(commands.update_shard_schema(1, Index(99), previous, 0, bounds, collections, [])).code

    assert reshape(None, []) == "ok"
    assert reshape(shard.machine.applied_index, [2, 3]) == "ok"
    assert [each.name for each in shard.machine.collections()] == ["notes", "orders"]
    # The collection that currently has the name is outside the range, so it is kept for a later command.
    assert reshape(shard.machine.applied_index, [1, 2], ("notes", described["orders"])) == "ok"
    assert {(each.id, each.name) for each in survey(shard).holdings} == {(1, "notes"), (3, "\0" + "3")}
    assert reshape(shard.machine.applied_index - 1, [0]) == OUTDATED
    assert shard.machine.split_participation.next_collection_id == 4


@both_forms
def test_a_new_unique_index_rewinds_the_scan_so_that_all_documents_get_claims(is_scoped: bool) -> None:
    history = [put(id, name, n=number) for name in ("users", "orders", "notes") for number, id in enumerate("abcd")]
    groups = SplitGroups(*history, shard_count=2, is_scoped=is_scoped).drain()
    groups.write(create_index("users"))
    groups.sync_schema()
    assert groups.cursor.watermark == ALL_SCANNED
    groups.write(create_index(unique=True), create_index("notes", unique=True))
    groups.sync_schema()
    assert groups.cursor.watermark == ((2).to_bytes(4, "big") if is_scoped else b"")
    groups.drain().sync_schema()
    assert groups.cursor.watermark == ALL_SCANNED
    assert sorted(owner for shard in groups.new for owner in claim_owners(shard)) == sorted("abcd" * 2)
    for number, shard in enumerate(groups.new):
        keys = [
            key
            for table in shard.machine.claims.tables()
            for key in shard.machine.claims.list_claims_after(table.ref, b"", 9)
        ]
        assert {shard_of(hash_of(key), 2) for key in keys} == {number}


@pytest.mark.parametrize("ending", [put("a", n=2), put("b", n=2), commands.delete("orders", "b")])
def test_a_transient_duplicate_is_left_out_of_its_index_until_it_is_resolved(
    ending: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(export, "STEP_CHANGES_MAX", 2)
    groups = SplitGroups(create_index(unique=True), put("a", n=1)).drain()
    groups.write(put("a", n=3), put("b", n=1), put("a", n=4))
    groups.step()
    assert index_states(groups.shard) == [INCOMPLETE]
    groups.write(ending)
    groups.drain()
    assert index_states(groups.shard) == []
    (index,) = groups.shard.machine.index_infos("orders")
    assert index.entry_count == survey(groups.old).document_count


def test_a_step_that_frees_no_key_does_not_retry_the_skipped_duplicates(monkeypatch: pytest.MonkeyPatch) -> None:
    efforts = []
    for count in (1, 5):
        groups = SplitGroups(create_index(unique=True), *[put(f"a{n}", n=n) for n in range(count)]).drain()
        # The second change of each `a` is in a later step, so the shard keeps its stale version.
        groups.write(*[commands.delete("orders", f"a{n}") for n in range(count)])
        groups.write(*[put(f"b{n}", n=n) for n in range(count)], put("c", n=9))
        groups.write(*[put(f"a{n}", n=10 + n) for n in range(count)])
        monkeypatch.setattr(export, "STEP_CHANGES_MAX", 2 * count)
        groups.step()
        assert index_states(groups.shard) == [INCOMPLETE]
        monkeypatch.setattr(export, "STEP_CHANGES_MAX", 1)
        efforts.append(effort(groups.shard, groups.copy_command(groups.export())))
    assert efforts[0] == efforts[1]


def test_an_index_that_rejects_only_new_duplicates_accepts_copied_ones_and_keeps_its_option() -> None:
    groups = SplitGroups(put("a", n=1), put("b", n=1), create_index(prepare_unique=True)).drain()
    (index,) = groups.shard.machine.index_infos("orders")
    assert (index.entry_count, index.definition.prepare_unique, index_states(groups.shard)) == (2, True, [])
    assert claim_owners(groups.shard) == ["a", "b"]


def test_an_index_is_failed_in_a_new_shard_exactly_while_it_is_failed_in_an_old_group() -> None:
    groups = SplitGroups(create_index(), put("a", n=1)).drain()
    for failures, expected in [([(1, "by_n", "first")], "first"), ([(1, "by_n", "second")], "first"), ([], None)]:
        groups.sync_schema(failures)
        assert survey(groups.shard).holdings[0].indexes == ((("by_n", "failed", expected),) if expected else ())
    assert groups.shard.machine.index_infos("orders")[0].entry_count == 1


def test_the_commands_of_the_copy_declare_their_effort() -> None:
    groups = SplitGroups(create_index(), *map(put, "abcdefgh"), put("a", "users"))
    assert [effort(groups.shard, groups.schema_command()) // DEFINITION_EFFORT for _ in range(2)] == [3, 5]
    step = groups.copy_command(groups.export())
    groups.shard.run_one(step)
    assert effort(groups.shard, step) >= 9 * DOCUMENT_EFFORT


@pytest.mark.parametrize("is_swept", [False, True])
def test_a_collection_that_becomes_whole_loses_its_copies_and_takes_no_late_ones(is_swept: bool) -> None:
    groups = SplitGroups(create_index(), put("a", n=1)).drain()
    groups.write(put("b", n=2))
    shard, late = groups.shard, groups.copy_command(groups.export())
    ((name, (id, created_ms, options, *rest)),) = survey(groups.old).collections

    def reshape(options: bytes) -> bytes:
        return commands.update_shard_schema(1, Index(99), None, 2, [0], [(name, (id, created_ms, options, *rest))], [])

    assert shard.run(reshape(b'{"whole":true}'), commands.sweep(99) if is_swept else reshape(options), late)[2].is_ok
    assert shard.machine.document_bytes == 0
    assert not any(index.entry_count for index in shard.machine.index_infos(name))


@both_forms
def test_copy_step_format_depends_on_the_cluster_version(is_scoped: bool) -> None:
    history = create_index("users", unique=True), create_index(unique=True), create_index(name="by_m", fields={"m": 1})
    groups = SplitGroups(*history, is_scoped=is_scoped).drain()
    groups.write(put("a", n=1))
    step = groups.export()
    _, claims, *lists = msgpack.unpackb(step.shares[0])
    assert lists == ([[[2, 1]], [[2, "orders"]]] if is_scoped else [[[1, 1], [2, 1]]])
    assert ([table for table, _ in claims], step.log_bytes > 0) == ([[2, 1]], is_scoped)
    sent = msgpack.unpackb(msgpack.packb(EXPORT.encode(step)), use_list=False)
    assert EXPORT.decode(sent) == step
    assert EXPORT.decode(EXPORT.encode(None)) is None


def test_a_change_belongs_to_its_collection_even_if_another_one_has_taken_the_name() -> None:
    groups = SplitGroups(put("h"), put("h", "users")).drain()
    groups.write(put("a"), commands.rename_collection("orders", "notes"), commands.rename_collection("users", "orders"))
    late = groups.copy_command(groups.export())
    groups.write(commands.rename_collection("notes", "users"), commands.rename_collection("orders", "notes"))
    groups.write(create_index("orders", unique=True))
    groups.sync_schema()
    groups.cursor = groups.cursor._replace(watermark=ALL_SCANNED)
    groups.shard.run_one(
        commands.store_copied_documents(0, CopyCursor(0), groups.cursor, msgpack.packb(([], [], [], [])))
    )
    # The new unique index is on a collection that is not in the step.
    assert groups.shard.run_one(late).is_ok
    assert set(survey(groups.shard).holdings) == set(survey(groups.old).holdings)


def test_a_step_that_is_applied_again_still_stores_its_new_documents() -> None:
    groups = SplitGroups(put("a")).drain()
    groups.write(put("b"))
    groups.cursor = groups.cursor._replace(watermark=b"")
    assert ids_in(groups.step()) == "ab"
    assert survey(groups.shard).holdings == survey(groups.old).holdings


def test_a_document_that_the_log_names_twice_counts_once(monkeypatch: pytest.MonkeyPatch) -> None:
    groups = SplitGroups(put("a"), put("b")).drain()
    groups.write(put("a", n=1), commands.delete("orders", "a"), commands.delete("orders", "b"))
    monkeypatch.setattr(export, "SHARE_BYTES_MAX", 2 * (DOCUMENT_OVERHEAD_BYTES + len(id_key("a"))))
    step = groups.step()
    assert (ids_in(step), step.is_complete) == ("ab", True)


def test_changes_of_one_entry_are_divided_between_steps_without_a_repetition(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(export, "STEP_CHANGES_MAX", 2)
    groups = SplitGroups(put("h")).drain()
    groups.old.run(*map(put, "abcde"))
    assert [ids_in(groups.step()) for _ in range(3)] == ["ab", "cd", "e"]


def test_a_claim_lists_a_duplicate_of_a_later_step_beside_the_first_document(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(export, "STEP_BYTES", 1)
    groups = SplitGroups(put("a", n=1), put("b", n=1), create_index(prepare_unique=True)).drain()
    assert claim_owners(groups.shard) == ["a", "b"]


def test_a_shard_that_gets_no_document_of_a_step_still_needs_its_collections() -> None:
    groups = SplitGroups(put("a"), shard_count=2).drain()
    groups.write(put("a", "users"))
    step = groups.export()
    assert [shard.run_one(groups.copy_command(step, number)).code for number, shard in enumerate(groups.new)] == [
        SCHEMA_MISMATCH
    ] * 2


@pytest.mark.parametrize(
    ("options", "value", "is_built", "claim_count"),
    [
        ({"unique": True}, [1, 2], True, 2),
        ({"unique": True}, 1, True, 0),
        ({"unique": True}, 1, False, 1),
        ({}, [1, 2], True, 0),
    ],
)
def test_a_document_counts_with_the_claims_that_its_arrays_may_need(
    options: dict[str, bool], value: object, is_built: bool, claim_count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    groups = SplitGroups(put("a", n=value), put("b", n=9), put("c", n=8))
    groups.old.run_one(create_index(**options))
    if is_built:
        build_indexes(groups.old)
    stored = groups.old.machine.get("orders", id_key("a"))
    size = SIZE - BODY_BYTES + len(stored.body) + claim_count * (export.CLAIM_BYTES + len(id_key("a")))
    for extra, expected in ((0, "a"), (1, "ab")):
        monkeypatch.setattr(export, "STEP_BYTES", size + extra)
        assert ids_in(groups.export()) == expected
