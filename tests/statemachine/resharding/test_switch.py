"""The switch phase of a split: FREEZE, THAW, RETIRE and OPEN_SHARD, including duplicated and delayed commands."""

from __future__ import annotations

from contextlib import closing
from itertools import product

import pytest

from raftdoc.access.staging import UNRESTRICTED_SCOPE, StagingName
from raftdoc.document import id_key
from raftdoc.document.shard_hash import shard_hash_ranges
from raftdoc.ids import REVISION_ORDINAL_BITS, Index
from raftdoc.statemachine import commands
from raftdoc.statemachine.changes.retention import load_log
from raftdoc.statemachine.commands import ChangesAction, ParticipantShare
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.refusal import LOCKED
from raftdoc.statemachine.resharding import retiring
from raftdoc.statemachine.resharding.inventory import decode_inventory
from raftdoc.statemachine.resharding.retiring import COLLECTION_EFFORT
from raftdoc.statemachine.resharding.state import NOT_IN_SPLIT, OUTDATED, CopyCursor, RetiredGroupState, SplitStage
from raftdoc.statemachine.shards.service import MOVED, ShardRole
from tests.statemachine.histories import KEYS, MANY, MachineRunner
from tests.statemachine.resharding.groups import SplitGroups, create_index, effort, put, survey

RETIREMENT = RetiredGroupState(Index(5), 5, 900, None)


def old_shard(level: int = 4) -> MachineRunner:
    """Return a serving shard with two collections and one document."""
    primary, shard = MachineRunner(), MachineRunner(level=level)
    near = commands.create_collection("lines", {"near": "order"})
    primary.run(commands.assign_shard_role(None), commands.create_collection("orders", {}))
    shard.run(commands.assign_shard_role(shard_hash_ranges(1)[0]))
    primary.run_one(near)
    shard.run_one(
        commands.align_collections(primary.machine.applied_index, primary.machine.alignment.unsettled_collections())
    )
    assert shard.run_one(put("a")).is_ok
    return shard


def inventory_counts(group: MachineRunner, layout: int = 0) -> dict[str, int]:
    infos = [each.info for each in decode_inventory(group.machine.splits.inventory(layout))]
    return {info.name: info.document_count for info in infos}


def test_a_group_is_frozen_exactly_if_its_highest_ticket_was_never_thawed() -> None:
    for sequence in product(product([commands.freeze, commands.thaw], [1, 2]), repeat=3):
        group = MachineRunner()
        for number, (command, ticket) in enumerate(sequence, 1):
            outcome, highest = group.run_one(command(ticket)), max(ticket for _, ticket in sequence[:number])
            is_frozen = (commands.thaw, highest) not in sequence[:number]
            assert outcome.is_ok == (command is commands.thaw or (is_frozen and ticket == highest))
            assert group.run_one(put("a")).code == (LOCKED if is_frozen else "ok")


def test_only_the_end_of_a_split_switches_off_a_change_log_that_it_has_borrowed() -> None:
    endings = commands.thaw(1), commands.thaw(1, is_cancelled=True), commands.retire(1, 1)
    for action, ending in product([ChangesAction.BORROW, ChangesAction.KEEP], endings):
        group = MachineRunner()
        group.run_one(commands.set_changes(action))
        assert group.run_one(ending).is_ok
        assert (load_log(group.engine, KEYS) is None) == (action == ChangesAction.BORROW and ending != endings[0])


@pytest.mark.parametrize("has_old", [False, True])
def test_a_retirement_records_where_the_group_ends_and_is_never_replaced(has_old: bool) -> None:
    group = MachineRunner()
    group.run(commands.begin_epoch(70), commands.set_changes(ChangesAction.KEEP, old=has_old, keep_ms=90_000))
    revision = group.run_one(put("a")).revision >> REVISION_ORDINAL_BITS
    group.run_one(commands.freeze(3))
    first = group.run_one(commands.retire(2, 1), time_ms=2000)
    assert first.data == ((4, revision + 2, 2000, (True, has_old, 90_000)), 70, ())
    assert group.run_one(commands.retire(9, 1), time_ms=3000).data == first.data
    assert group.machine.split_participation[:5] == (SplitStage.SERVING, 3, 1, first.data[0], True)
    assert [group.run_one(commands.retire(4, layout), time_ms=3000).code for layout in (2, 1)] == ["ok", OUTDATED]
    assert (group.machine.split_participation.ticket, group.machine.split_participation.was_undivided) == (4, True)
    assert (inventory_counts(group), inventory_counts(group, 1)) == ({"orders": 1}, {"orders": 0})


def test_a_primary_shard_keeps_only_the_documents_that_do_not_move_and_logs_no_change() -> None:
    group = MachineRunner()
    group.run(commands.create_collection("settings", {"whole": True}), put("a", "settings"), create_index(), put("a"))
    group.run_one(commands.set_changes(ChangesAction.KEEP))
    assert effort(group, commands.retire(1, 1)) >= 4 * COLLECTION_EFFORT
    assert {each.name: each.document_count for each in group.machine.collections()} == {"orders": 0, "settings": 1}
    assert group.machine.get("settings", id_key("a")) is not None
    assert group.machine.shard_role == ShardRole(None)
    group.run_one(commands.freeze(2))
    assert (
        group.machine.splits.open_export(load_log(group.engine, KEYS).first)
        .read_step(SplitGroups().cursor, 1)
        .log_bytes
        == 0
    )


def test_a_group_that_always_was_a_primary_shard_is_not_marked_as_undivided() -> None:
    primary = MachineRunner()
    primary.run(commands.assign_shard_role(None), commands.create_collection("orders", {}))
    assert not survey(primary).is_settled
    primary.run_one(commands.retire(1, 1))
    assert (primary.machine.split_participation.was_undivided, inventory_counts(primary)) == (False, {"orders": 0})


@pytest.mark.parametrize("level", [3, 4])
def test_a_retired_shard_stays_retired_and_keeps_its_inventory(level: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retiring, "SWEPT_COLLECTIONS_MAX", 1)
    shard = old_shard(level)
    shard.run_one(commands.sweep(1))
    nears = {("lines", shard.machine.collection("lines").id): {"near": "order"}}
    assert shard.machine.splits.list_placement_options() == nears
    # From cluster version 4, the collections are removed by later sweeps instead of by RETIRE.
    efforts, left = [], []
    for command in (commands.retire(1, 2), commands.sweep(99), commands.sweep(99)):
        efforts.append(effort(shard, command) // COLLECTION_EFFORT)
        left.append(len(shard.machine.digest().keys() & {"lines", "orders"}))
        assert (inventory_counts(shard, 1), shard.machine.splits.list_placement_options()) == (
            {"lines": 0, "orders": 1},
            nears,
        )
    assert (efforts, left) == (([0, 3, 1], [2, 1, 0]) if level == 4 else ([4, 0, 0], [0, 0, 0]))
    assert [shard.run_one(each).code for each in (commands.freeze(5), commands.thaw(5), put("b"))] == [
        OUTDATED,
        "ok",
        MOVED,
    ]


def test_a_new_shard_opens_once_above_the_revisions_and_times_of_all_old_groups() -> None:
    groups = SplitGroups(put("a")).drain()
    shard, late = groups.shard, groups.copy_command(groups.export())
    old = [RETIREMENT._replace(time_ms=4000), RETIREMENT._replace(end=Index(8), revisions=10**9)]
    opened = shard.run_one(commands.open_shard(old, 3, []))
    assert (opened.data, opened.time_ms, shard.machine.log_time_ms) == (shard.machine.applied_index, 4001, 4001)
    assert shard.run_one(commands.open_shard(old, 4, [])).data == opened.data
    assert (shard.machine.shard_role.aligned, shard.machine.shard_role.epoch) == (5, 3)
    assert (shard.machine.split_participation, load_log(shard.engine, KEYS)) == (
        NOT_IN_SPLIT._replace(opened=opened.data),
        None,
    )
    assert shard.run_one(late).code == OUTDATED
    for id in "bc":
        assert shard.run_one(put(id)).revision >> REVISION_ORDINAL_BITS > 10**9
        shard.machine = DatabaseMachine(shard.engine, KEYS)


@pytest.mark.parametrize(("is_kept", "has_old"), [*product([False, True], repeat=2)])
def test_a_new_shard_logs_everything_that_one_of_the_old_groups_has_logged(is_kept: bool, has_old: bool) -> None:
    shard, logs = SplitGroups().shard, [None, (False, False, 70_000), (is_kept, has_old, 90_000)]
    shard.run_one(commands.open_shard([RETIREMENT._replace(log=log) for log in logs], 0, []))
    log = load_log(shard.engine, KEYS)
    assert (log.is_kept, log.first_old is not None, log.keep_ms == 90_000) == (is_kept, has_old, is_kept)


def test_a_late_thaw_does_not_revive_a_retired_shard() -> None:
    shard = old_shard()
    shard.run(commands.retire(1, 1), commands.thaw(5))
    assert shard.machine.split_participation.stage == SplitStage.RETIRED


def test_a_retired_shard_without_collections_has_an_empty_inventory() -> None:
    shard = MachineRunner()
    shard.run(commands.assign_shard_role(shard_hash_ranges(1)[0]), commands.retire(1, 1))
    assert inventory_counts(shard) == {}


def test_gridfs_file_metadata_stays_in_the_primary_shard() -> None:
    groups = SplitGroups(put("a", "fs.files"), put("a", "fs.chunks"), commands.set_changes(ChangesAction.KEEP)).drain()
    assert {each.name: each.document_count for each in groups.shard.machine.collections()} == {
        "fs.files": 0,
        "fs.chunks": 1,
    }
    # The change log continues within the entry that retires the group.
    assert all(outcome.is_ok for outcome in groups.old.run(commands.retire(1, 1), put("b", "fs.files")))
    machine = groups.old.machine
    assert (machine.collection("fs.files").options, groups.export().log_bytes > 0) == ({"whole": True}, True)
    assert groups.shard.machine.collection("fs.files").options == {"whole": True}
    assert machine.splits.survey_source().document_count() == 0


def test_gridfs_file_metadata_moves_if_it_is_already_sharded() -> None:
    primary, shard = MachineRunner(), MachineRunner()
    primary.run(commands.assign_shard_role(None), commands.create_collection("fs.files", {}))
    align = commands.align_collections(primary.machine.applied_index, primary.machine.alignment.unsettled_collections())
    shard.run(
        commands.assign_shard_role(shard_hash_ranges(1)[0]),
        align,
        put("a", "fs.files"),
        commands.set_changes(ChangesAction.KEEP),
    )
    ((_, described),) = survey(primary).collections
    assert (described[2], survey(shard).document_count) == (b"{}", 1)
    cursor = CopyCursor(load_log(shard.engine, KEYS).first)
    with closing(shard.machine.splits.open_export(cursor.position)) as export:
        assert id_key("a") in export.read_step(cursor, 1).shares[0]


def test_the_documents_that_a_primary_shard_has_handed_over_are_hidden_until_they_are_swept() -> None:
    group = SplitGroups(create_index(), commands.create_many("orders", MANY, atomic=False)).old
    retirement = group.run_one(commands.retire(1, 1)).data[0]
    for machine in (group.machine, DatabaseMachine(group.engine, KEYS)):
        assert (machine.needs_sweep(0), machine.split_participation.retirement.end) == (True, retirement[0])
        with closing(machine.open_reader()) as reader:
            assert [*reader.iter_after("orders", b"")] == []
            assert reader.local_collection("orders").read_keys(machine.indexes("orders")[0], b"", None, 1) == []


def test_a_new_shard_takes_over_leases_and_passes_its_revisions_on_to_the_next_layout() -> None:
    groups = SplitGroups(put("a"), commands.raise_lease_epoch("orders", 7)).drain()
    *_, leases = groups.old.run_one(commands.retire(1, 1)).data
    groups.shard.run_one(commands.open_shard([RETIREMENT._replace(revisions=10**9)], 0, leases))
    assert groups.shard.run_one(commands.raise_lease_epoch("orders", 1)).data["epoch"] == 7
    revision = groups.shard.run_one(put("b")).revision >> REVISION_ORDINAL_BITS
    assert RetiredGroupState(*groups.shard.run_one(commands.retire(2, 2)).data[0]).revisions == revision + 1


def test_a_primary_shard_is_not_settled_while_a_collection_is_about_to_be_dropped() -> None:
    primary, states = MachineRunner(), []
    primary.run_one(commands.assign_shard_role(None))
    for command in (commands.create_collection("orders", {}), commands.drop_collection("orders")):
        primary.run_one(command)
        primary.run_one(commands.settle_collections(primary.machine.applied_index, ["orders"]))
        states.append(survey(primary).is_settled)
    assert states == [True, False]


def test_a_group_is_not_settled_until_the_documents_that_an_out_replaced_are_logged() -> None:
    staging = StagingName("orders", 0, UNRESTRICTED_SCOPE, epoch=1).format_name(1)
    groups = SplitGroups(put("a"), put("a", "notes"), put("b", staging))
    groups.write(commands.drop_collection("notes"))
    assert survey(groups.old).is_settled, "the sweep of an ordinary drop logs nothing"
    groups.write(commands.rename_collection(staging, "orders", drop_target=True))
    assert not survey(groups.old).is_settled
    groups.write(commands.sweep(100))
    assert survey(groups.old).is_settled


def test_a_survey_reports_locks_exactly_while_a_transaction_is_prepared() -> None:
    shard, id = old_shard(), commands.build_transaction_id(60_000, bytes(7))
    share = ParticipantShare(writes=[("orders", update_steps.delete_step(id_key("a")))], numbers=((), (0,)))
    assert shard.run_one(commands.prepare(id, share)).is_ok
    assert survey(shard).has_locks
    shard.run_one(commands.finish(id, is_committed=False))
    assert not survey(shard).has_locks
