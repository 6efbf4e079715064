"""Two-phase commit across groups, on the state machines: PREPARE, DECIDE, FINISH, RESOLVE, and lock conflicts."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import product
from typing import Any, ClassVar

import msgpack
import orjson
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftdoc.database.changes.versions import describe_write
from raftdoc.document import id_key, with_id
from raftdoc.document.shard_hash import shard_hash_ranges
from raftdoc.ids import REVISION_ORDINAL_BITS, GroupId, Incarnation, Index
from raftdoc.levels import Feature
from raftdoc.limits import ENTRY_BYTES_MAX, ENTRY_COMMANDS_MAX
from raftdoc.node.proposals import Proposal, split_into_batches
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.statemachine import commands
from raftdoc.statemachine.changes.log import LoggedChange, decode_transaction_tag, tag_for_member
from raftdoc.statemachine.changes.retention import load_log
from raftdoc.statemachine.changes.times import ChangeTimeline, find_logged_ms
from raftdoc.statemachine.commands import ChangesAction, ParticipantShare
from raftdoc.statemachine.commands.authors import Author, wrap_with_author
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.digest import recompute_digest
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import ATOMIC_STEPS_MAX, ChangeKind, WriteStep, decode_results
from raftdoc.statemachine.indexes.reads import IndexRef
from raftdoc.statemachine.operation_time import first_operation_time_at, operation_time, operation_time_to_ms
from raftdoc.statemachine.outcome import Idempotency, Outcome
from raftdoc.statemachine.transactions import checks
from raftdoc.statemachine.transactions.checks import Check
from raftdoc.statemachine.transactions.group_commits import GroupMember
from raftdoc.statemachine.transactions.locks import EVICTION_INTERVAL_ENTRIES
from raftdoc.storage.keyspace import GroupKeys, KeyKind
from raftdoc.storage.memory import MemoryEngine
from tests.statemachine.histories import KEYS, MachineRunner, contents
from tests.statemachine.transactions.group_commits import decide_group
from tests.support.long import scale_example_count

DEADLINE_MS = 31_000
T, U, V = (commands.build_transaction_id(DEADLINE_MS, bytes((number,)) * 8) for number in (1, 2, 3))
INK = id_key("ink")
TAKE = update_steps.encode_change(ChangeKind.UPDATE, {"$inc": {"qty": -3}})
TAKEN: tuple[str, WriteStep] = ("stock", update_steps.update_step(INK))
INDEX = parse_index_definition({"name": "by_qty", "fields": {"qty": 1}})


@pytest.fixture
def runner() -> MachineRunner:
    """A shard of the database."""
    made = MachineRunner()
    made.run_one(commands.put("stock", "ink", b'{"_id":"ink","qty":5}'))
    made.run_one(commands.set_changes(ChangesAction.KEEP, old=True))
    return made


@pytest.fixture
def primary() -> MachineRunner:
    return MachineRunner()


def make_idempotency_key(name: str = "k") -> Idempotency:
    return Idempotency(name, b"f" * 16, 600_000)


def make_share(
    checked: Sequence[tuple[str, Check]] = (), writes: Sequence[tuple[str, WriteStep]] = (TAKEN,)
) -> ParticipantShare:
    return ParticipantShare(checked, writes, [TAKE], (range(len(checked)), range(len(writes))))


def prepare_command(
    id: bytes = T, *checked: tuple[str, Check], writes: Sequence[tuple[str, WriteStep]] = (TAKEN,)
) -> bytes:
    return commands.prepare(id, make_share(checked, writes))


def decide_command(id: bytes = T, *, name: str = "k", results: Sequence[Any] = (("", 2, 9),)) -> bytes:
    return commands.decide(
        id, ParticipantShare(), groups=[GroupId(7)], results=results, idempotency=make_idempotency_key(name)
    )


def insert_step(id: str, **members: object) -> tuple[str, WriteStep]:
    return "stock", update_steps.insert_step(id, with_id(orjson.dumps(members), id))


def finish_index_build(runner: MachineRunner) -> IndexRef:
    """Complete the build of the only new index."""
    ((ref, built_to, *_),) = runner.machine.index_work.index_builds()
    runner.run_one(commands.build_index(ref.collection, ref.collection_id, ref.index_id, built_to, None))
    return ref


def read_quantity(runner: MachineRunner, id: str = "ink") -> Any:
    found = runner.machine.get("stock", id_key(id))
    return None if found is None else orjson.loads(found.body)["qty"]


def is_state_consistent(runner: MachineRunner) -> bool:
    """Return whether the in-memory locks and digest match the stored state, both now and after a restart."""
    again = DatabaseMachine(runner.engine, KEYS)
    assert again.transactions.locked == runner.machine.transactions.locked
    return runner.machine.digest() == recompute_digest(runner.engine, KEYS) == again.digest()


# What a participant does ----------------------------------------------------------------------------


def test_prepared_write_is_invisible_until_finished_and_keeps_its_vote_revision(runner) -> None:
    vote = runner.run_one(prepare_command())
    (result,) = decode_results(vote.data["results"])
    assert (vote.code, result.revision, read_quantity(runner)) == ("ok", 3 << 20, 5)
    assert is_state_consistent(runner)
    assert runner.run_one(commands.finish(T, is_committed=True)).is_ok
    found = runner.machine.get("stock", INK)
    assert found is not None
    assert (found.revision, read_quantity(runner)) == (result.revision, 2)
    assert is_state_consistent(runner)


def test_a_prepared_delete_removes_its_document_at_the_commit(runner) -> None:
    assert runner.run_one(prepare_command(writes=[("stock", update_steps.delete_step(INK))])).is_ok
    assert read_quantity(runner) == 5
    runner.run_one(commands.finish(T, is_committed=True))
    assert (read_quantity(runner), runner.machine.collection("stock").document_count) == (None, 0)
    assert is_state_consistent(runner)


def test_an_aborted_transaction_leaves_nothing_but_a_tombstone(runner) -> None:
    before = contents(runner.engine)
    runner.run_one(
        prepare_command(T, ("stock", checks.unchanged_check({"qty": 7}, [(GroupId(7), runner.machine.applied_index)])))
    )
    runner.run_one(commands.finish(T, is_committed=False))
    changed = {key for key, _ in set(contents(runner.engine)) ^ set(before)}
    kinds = {key[8] for key in changed}
    assert kinds in ({KeyKind.META, KeyKind.DIGEST, KeyKind.ENDED}, {KeyKind.META, KeyKind.ENDED})
    assert read_quantity(runner) == 5
    assert is_state_consistent(runner)


def test_a_missing_document_that_is_skipped_stays_missing_until_the_transaction_ends(runner) -> None:
    missing = ("stock", update_steps.update_step(id_key("pen")))
    skipping = make_share(writes=[missing, TAKEN, missing])._replace(skips_missing=True)
    vote = runner.run_one(commands.prepare(T, skipping))
    codes = [result.code for result in decode_results(vote.data["results"])]
    assert codes == ["document_not_found", "ok", "document_not_found"]
    assert runner.run_one(commands.put("stock", "pen", b'{"_id":"pen","qty":1}')).code == "locked"
    runner.run_one(commands.finish(T, is_committed=True))
    assert (read_quantity(runner), read_quantity(runner, "pen")) == (2, None)
    assert is_state_consistent(runner)


def test_a_repeated_prepare_has_the_same_vote_and_locks_once(runner) -> None:
    first, second = runner.run_one(prepare_command()), runner.run_one(prepare_command())
    assert second.data == first.data
    runner.run_one(commands.finish(T, is_committed=True))
    assert read_quantity(runner) == 2


def test_prepare_after_finish_is_rejected(runner) -> None:
    """Otherwise its locks would wait for a decision that the primary shard may already have discarded."""
    for is_committed in (True, False):
        id = T if is_committed else U
        runner.run_one(prepare_command(id))
        runner.run_one(commands.finish(id, is_committed=is_committed))
        assert runner.run_one(prepare_command(id)).code == "aborted"
    assert runner.run_one(prepare_command(V), time_ms=DEADLINE_MS + 1).code == "aborted"
    assert read_quantity(runner) == 2


def test_a_repeated_finish_does_not_undo_later_writes(runner) -> None:
    runner.run_one(prepare_command())
    runner.run_one(commands.finish(T, is_committed=True))
    runner.run_one(commands.put("stock", "ink", b'{"_id":"ink","qty":80}'))
    runner.run_one(commands.finish(T, is_committed=True))
    assert read_quantity(runner) == 80


def test_transaction_tombstones_are_purged_only_after_their_deadline(runner) -> None:
    runner.run_one(prepare_command())
    runner.run_one(commands.finish(T, is_committed=True))
    for time_ms, is_there in ((DEADLINE_MS, True), (DEADLINE_MS + 1, False)):
        # Tombstones are cleaned up only once in every `EVICTION_INTERVAL_ENTRIES` entries.
        for _ in range(EVICTION_INTERVAL_ENTRIES):
            runner.run_one(commands.put("stock", "pen", b'{"_id":"pen"}'), time_ms=time_ms)
        assert (runner.engine.get(KEYS.transaction_key(KeyKind.ENDED, T)) is not None) is is_there
        assert is_state_consistent(runner)


def test_failed_prepare_reports_the_position_in_the_whole_request(runner) -> None:
    numbers = ([4], [9])
    failed = commands.prepare(T, ParticipantShare([("stock", checks.revision_check(INK, 7))], [TAKEN], [TAKE], numbers))
    assert (runner.run_one(failed).code, runner.run_one(failed).data) == ("transaction_conflict", {"failed": (4,)})
    taken = commands.prepare(
        T, ParticipantShare([("stock", checks.filter_check(INK, {}))], [insert_step("ink")], numbers=numbers)
    )
    assert (runner.run_one(taken).code, runner.run_one(taken).data["position"]) == ("duplicate_key", 9)
    assert runner.machine.apply([]) == []
    assert runner.run_one(commands.put("stock", "ink", b'{"_id":"ink"}')).is_ok


def test_a_prepare_that_comes_after_the_abort_locks_nothing(runner) -> None:
    runner.run_one(commands.finish(T, is_committed=False))
    runner.run_one(commands.finish(T, is_committed=False))
    assert runner.run_one(prepare_command()).code == "aborted"
    assert is_state_consistent(runner)


# Commands that conflict with a lock -------------------------------------------------------------------

LOCKED_OUT = {
    "put": commands.put("stock", "ink", b'{"_id":"ink","qty":1}', idempotency=make_idempotency_key()),
    "put_if": commands.put("stock", "ink", b'{"_id":"ink"}', if_match=1 << 20, idempotency=make_idempotency_key()),
    "create": commands.create("stock", "ink", b'{"_id":"ink"}', idempotency=make_idempotency_key()),
    "create_many": commands.create_many(
        "stock",
        [("new", b'{"_id":"new"}'), ("ink", b'{"_id":"ink"}')],
        atomic=False,
        idempotency=make_idempotency_key(),
    ),
    "delete": commands.delete("stock", "ink", idempotency=make_idempotency_key()),
    "modify": commands.modify("stock", TAKEN[1], [TAKE], idempotency=make_idempotency_key()),
    "write_many": commands.write_many(
        "stock",
        [insert_step("new")[1], TAKEN[1]],
        [TAKE],
        mode=update_steps.BulkMode.UNORDERED,
        idempotency=make_idempotency_key(),
    ),
    "transaction": commands.transaction([], [insert_step("new"), TAKEN], [TAKE], idempotency=make_idempotency_key()),
    "check": commands.transaction(
        [("stock", checks.revision_check(INK, 1 << 20))], [insert_step("new")], idempotency=make_idempotency_key()
    ),
    "prepare": prepare_command(U, writes=[insert_step("new"), TAKEN]),
    "prepared check": prepare_command(U, ("stock", checks.filter_check(INK, {"qty": 5})), writes=[insert_step("new")]),
    "guarded": commands.wrap_with_guards(
        commands.delete("stock", "ink", idempotency=make_idempotency_key()), lambda name: b'{"qty":{"$gt":0}}'
    ),
    "drop_collection": commands.drop_collection("stock", idempotency=make_idempotency_key()),
    "rename_collection": commands.rename_collection("stock", "goods", idempotency=make_idempotency_key()),
}


@pytest.mark.parametrize("command", LOCKED_OUT.values(), ids=list(LOCKED_OUT))
def test_command_blocked_by_a_lock_has_no_effect_and_stores_no_outcome(runner, command) -> None:
    runner.run_one(prepare_command())
    before = [pair for pair in contents(runner.engine) if pair[0][8] not in (KeyKind.META, KeyKind.DIGEST)]
    outcome = runner.run_one(command)
    assert (outcome.code, outcome.data) == ("locked", {"transaction": T})
    assert [pair for pair in contents(runner.engine) if pair[0][8] not in (KeyKind.META, KeyKind.DIGEST)] == before
    assert runner.machine.request_outcome("k") is None
    runner.run_one(commands.finish(T, is_committed=False))
    assert runner.run_one(command).code != "locked"
    assert is_state_consistent(runner)


def test_unlocked_documents_stay_writable_during_a_prepared_transaction(runner) -> None:
    runner.run_one(prepare_command())
    assert runner.run_one(commands.put("stock", "pen", b'{"_id":"pen","qty":1}')).is_ok
    assert runner.run_one(prepare_command(U, writes=[insert_step("cup", qty=1)])).is_ok


def test_checked_document_allows_other_checks_but_blocks_writes(runner) -> None:
    check = ("stock", checks.filter_check(INK, {"qty": 5}))
    for id in (T, U):
        assert runner.run_one(prepare_command(id, check, writes=[])).is_ok
    write = commands.put("stock", "ink", b'{"_id":"ink"}')
    for id in (T, U):
        assert runner.run_one(write).code == "locked"
        runner.run_one(commands.finish(id, is_committed=True))
    assert runner.run_one(write).is_ok
    assert is_state_consistent(runner)


@pytest.mark.parametrize("id", ["ink", "pen"], ids=["present", "absent"])
@pytest.mark.parametrize("is_prepared", [False, True], ids=["a write", "a transaction"])
def test_checked_revision_or_absence_is_locked_until_the_transaction_ends(runner, id: str, is_prepared: bool) -> None:
    found = runner.machine.get("stock", id_key(id))
    check = "stock", checks.revision_check(id_key(id), 0 if found is None else found.revision)
    assert runner.run_one(prepare_command(T, check, writes=[])).is_ok
    write = commands.put("stock", id, with_id(b'{"qty":1}', id))
    if is_prepared:
        write = prepare_command(U, writes=[insert_step(id, qty=1) if found is None else TAKEN])
    assert runner.run_one(write).code == "locked"
    runner.run_one(commands.finish(T, is_committed=True))
    assert runner.run_one(write).is_ok


def make_unchanged_check(runner: MachineRunner, filter: Any) -> tuple[str, Check]:
    return "stock", checks.unchanged_check(filter, [(GroupId(7), runner.machine.applied_index)])


@pytest.mark.parametrize(
    ("command", "is_met"),
    [
        (commands.put("stock", "cup", b'{"_id":"cup","qty":1}'), True),
        (commands.put("stock", "cup", b'{"_id":"cup","qty":9}'), False),
        (commands.put("stock", "pen", b'{"_id":"pen","qty":9}'), True),
        (commands.delete("stock", "pen"), True),
        (commands.delete("stock", "ink"), False),
        (
            commands.create_many("stock", [("a", b'{"_id":"a","qty":8}'), ("b", b'{"_id":"b","qty":1}')], atomic=False),
            True,
        ),
        (commands.put("other", "cup", b'{"_id":"cup","qty":1}'), False),
    ],
)
def test_condition_blocks_writes_whose_old_or_new_document_matches(runner, command, is_met) -> None:
    runner.run_one(commands.put("stock", "pen", b'{"_id":"pen","qty":2}'))
    assert runner.run_one(prepare_command(T, make_unchanged_check(runner, {"qty": {"$lt": 3}}), writes=[])).is_ok
    before = runner.machine.collections()
    assert (runner.run_one(command).code == "locked") is is_met
    if is_met:
        assert runner.machine.collections() == before
    runner.run_one(commands.finish(T, is_committed=True))
    assert runner.run_one(command).code != "locked"
    assert is_state_consistent(runner)


@pytest.mark.parametrize("is_prepared", [True, False])
def test_condition_is_validated_against_already_prepared_writes(runner, is_prepared) -> None:
    """Write skew: each of two transactions checks for what the other inserts. Only one of them may commit."""
    check = make_unchanged_check(runner, {"qty": 1})
    assert runner.run_one(prepare_command(T, check, writes=[insert_step("a", qty=2)])).is_ok
    other = make_unchanged_check(runner, {"qty": 2})
    second = prepare_command(U, other, writes=[insert_step("b", qty=3)])
    if not is_prepared:
        second = commands.transaction([other], [insert_step("b", qty=3)])
    assert runner.run_one(second).code == "locked"
    # A prepared write does not conflict with a condition that it does not match.
    assert runner.run_one(
        prepare_command(V, make_unchanged_check(runner, {"qty": 8}), writes=[insert_step("c", qty=3)])
    ).is_ok


def test_many_conditions_lock_only_the_documents_they_match(runner, monkeypatch) -> None:
    """If each document were matched against every condition, the limit would be exceeded and lock everything."""
    monkeypatch.setattr("raftdoc.statemachine.transactions.locks.CONDITION_TESTS_MAX", 2)
    low, high = (
        [make_unchanged_check(runner, {"qty": qty, "of": None}) for qty in range(start, start + 20)]
        for start in (10, 30)
    )
    assert runner.run_one(prepare_command(T, *low, writes=[insert_step("a", qty=50)])).is_ok
    assert (
        runner.run_one(prepare_command(U, *high, make_unchanged_check(runner, {"qty": 50}), writes=[])).code == "locked"
    )
    assert runner.run_one(prepare_command(U, *high, writes=[insert_step("b", qty=[1, 12])])).code == "locked"
    assert runner.run_one(prepare_command(U, *high, writes=[insert_step("b", qty=12, of="bob")])).is_ok
    assert (
        runner.run_one(commands.transaction([], [insert_step(id, qty=12, of="bob") for id in "cde"])).code == "locked"
    )


def test_rejected_transaction_does_not_change_the_change_log_settings(runner) -> None:
    """Otherwise replicas with the settings in memory would diverge from replicas that reload them after a restart."""
    assert runner.run_one(prepare_command(T, make_unchanged_check(runner, {"qty": {"$lt": 3}}), writes=[])).is_ok
    runner.run_one(commands.set_changes(ChangesAction.KEEP, old=False))
    transaction = commands.transaction([make_unchanged_check(runner, None)], [insert_step("cup", qty=1)])
    assert runner.run_one(transaction).code == "locked"
    assert runner.machine.change_log == load_log(runner.engine, KEYS)
    assert is_state_consistent(runner)


def test_expiry_skips_locked_documents(runner) -> None:
    old = b'{"_id":"%s","at":{"$date":{"$numberLong":"1"}}}'
    for id in ("a", "b", "c"):
        runner.run_one(commands.put("stock", id, old % id.encode()))
    runner.run_one(
        commands.create_index("stock", parse_index_definition({"name": "t", "fields": {"at": 1}, "expire_after_s": 0}))
    )
    ref = finish_index_build(runner)
    runner.run_one(prepare_command(T, ("stock", checks.filter_check(id_key("b"), {})), writes=[]))
    expire = commands.expire("stock", ref.collection_id, ref.index_id, 10)
    assert runner.run_one(expire).data == 2
    assert runner.machine.get("stock", id_key("b")) is not None
    runner.run_one(commands.finish(T, is_committed=True))
    assert runner.run_one(expire).data == 1


def test_new_schema_waits_for_a_prepared_document_that_violates_it(runner) -> None:
    runner.run_one(prepare_command(writes=[insert_step("pen", qty="many")]))
    strict, loose = ({"schema": {"properties": {"qty": {"type": kind}}}} for kind in ("number", ["number", "string"]))
    assert runner.run_one(commands.set_collection("stock", strict)).code == "locked"
    assert runner.run_one(commands.set_collection("stock", loose)).is_ok
    runner.run_one(commands.finish(T, is_committed=True))
    assert runner.run_one(commands.set_collection("stock", strict)).is_ok
    assert is_state_consistent(runner)


def test_index_created_after_prepare_includes_the_committed_document(runner) -> None:
    runner.run_one(prepare_command())
    runner.run_one(commands.create_index("stock", INDEX))
    finish_index_build(runner)
    runner.run_one(commands.finish(T, is_committed=True))
    (info,) = runner.machine.index_infos("stock")
    assert (info.definition.state, info.entry_count) == ("ready", 1)
    assert is_state_consistent(runner)


def test_index_created_after_prepare_fails_on_an_unindexable_document_but_the_write_commits(runner) -> None:
    runner.run_one(
        prepare_command(writes=[("stock", update_steps.insert_step("pen", b'{"_id":"pen","a":[1],"b":[1]}'))])
    )
    runner.run_one(commands.create_index("stock", parse_index_definition({"name": "ab", "fields": {"a": 1, "b": 1}})))
    finish_index_build(runner)
    assert runner.run_one(commands.finish(T, is_committed=True)).is_ok
    assert runner.machine.get("stock", id_key("pen")) is not None
    finish_index_build(runner)
    (info,) = runner.machine.index_infos("stock")
    assert (info.definition.state, "pen" in info.failure) == ("failed", True)
    assert is_state_consistent(runner)


def index_states(runner: MachineRunner) -> list[str]:
    return [info.definition.state for info in runner.machine.index_infos("stock")]


@pytest.mark.parametrize(("is_committed", "state"), [(True, "failed"), (False, "ready")])
@pytest.mark.parametrize("vote", ["before the index", "during the build", "in an empty collection"])
def test_an_index_is_not_ready_while_a_prepared_document_can_make_it_fail(
    runner, vote: str, is_committed: bool, state: str
) -> None:
    if vote == "in an empty collection":
        runner.run_one(commands.delete("stock", "ink"))
    index = parse_index_definition({"fields": {"a": 1, "b": 1}})
    both = [prepare_command(writes=[insert_step("pen", a=[1], b=[1])]), commands.create_index("stock", index)]
    runner.run(*(reversed(both) if vote == "during the build" else both))
    finish_index_build(runner)
    assert index_states(runner) == ["building"]
    runner.run_one(commands.finish(T, is_committed=is_committed))
    finish_index_build(runner)
    assert index_states(runner) == [state]
    assert is_state_consistent(runner)


def test_prepared_document_gets_the_index_build_work_budget_for_each_index(runner, monkeypatch) -> None:
    monkeypatch.setattr("raftdoc.query.indexes.work.INDEX_WORK_MAX", 0)
    runner.run_one(prepare_command(writes=[insert_step("pen", tags=[1] * 100)]))
    for name in "abcd":
        runner.run_one(commands.create_index("stock", parse_index_definition({"fields": {"tags": 1, name: 1}})))
        finish_index_build(runner)
    runner.run_one(commands.finish(T, is_committed=True))
    assert index_states(runner) == ["ready"] * 4
    assert is_state_consistent(runner)


def test_only_the_primary_shard_writes_collections_with_unique_indexes(runner) -> None:
    runner.run_one(
        commands.create_index("stock", parse_index_definition({"name": "u", "fields": {"qty": 1}, "unique": True}))
    )
    outcome = runner.run_one(prepare_command())
    assert (outcome.code, "unique" in outcome.data["detail"]) == ("conflict", True)


def test_prepare_rejects_a_write_to_a_capped_collection(runner) -> None:
    """The collection would evict documents regardless of their locks."""
    runner.run_one(commands.copy_capped("stock", "recent", 4096))
    assert runner.run_one(prepare_command(writes=[("recent", TAKEN[1])])).code == "conflict"
    assert not runner.machine.has_locks


@pytest.mark.parametrize(("session", "field_count"), [(b"", 6), (b"s" * 24, 7)])
def test_prepared_record_omits_the_unused_fields_that_older_releases_lack(
    runner, session: bytes, field_count: int
) -> None:
    """During an upgrade, the replicas of both releases must store the same bytes."""
    runner.run_one(commands.prepare(T, make_share()._replace(session=session)))
    assert len(msgpack.unpackb(runner.engine.get(KEYS.transaction_key(KeyKind.PREPARED, T)))) == field_count


def test_prepare_does_not_create_a_missing_collection_and_returns_moved(runner) -> None:
    outcome = runner.run_one(prepare_command(writes=[("new", update_steps.insert_step("a", b'{"_id":"a"}'))]))
    assert (outcome.code, outcome.data) == ("moved", None)
    assert [info.name for info in runner.machine.collections()] == ["stock"]


def test_prepared_write_enters_the_change_log_at_commit_with_its_revision(runner) -> None:
    (result,) = decode_results(runner.run_one(prepare_command()).data["results"])
    runner.run_one(prepare_command(U, writes=[insert_step("pen", qty=1)]))
    runner.run_one(commands.put("stock", "cup", b'{"_id":"cup"}'))
    finished = runner.machine.applied_index + 1
    runner.run(commands.finish(T, is_committed=True), commands.finish(U, is_committed=False))
    with runner.machine.changes.change_view() as view:
        cup, ink = view.read(view.first_position, 1 << 20)
    assert (cup.id_key, ink.id_key, ink.operation) == (id_key("cup"), INK, "update")
    assert (ink.revision, ink.position >> 20) == (result.revision, finished)
    assert (ink.old, ink.document) == (b'{"_id":"ink","qty":5}', b'{"_id":"ink","qty":2}')


PUT: tuple[str, WriteStep] = ("stock", update_steps.replace_step(INK, b'{"_id":"ink","qty":9}'))
PUT_BY_CHANGE: tuple[str, WriteStep] = ("stock", update_steps.update_step(INK, change=1))
PUT_IN_VAIN: tuple[str, WriteStep] = ("stock", update_steps.replace_step(INK, b'{"_id":"ink","qty":2}'))
DELETED: tuple[str, WriteStep] = ("stock", update_steps.delete_step(INK))
UPSERTED: tuple[str, WriteStep] = ("stock", update_steps.update_step(INK, base=b'{"_id":"ink"}'))
SENT: list[tuple[str, WriteStep]] = [
    insert_step("note", a=[1], b=[1]),
    ("stock", update_steps.delete_step(id_key("note"))),
]
"""An insert followed by a delete of the same document, as in the outbox pattern."""


def read_logged_changes(runner: MachineRunner) -> list[LoggedChange]:
    with runner.machine.changes.change_view() as view:
        return [change for change in view.read(view.first_position, 1 << 20) if change.id_key]


@pytest.mark.parametrize(
    ("writes", "operations"),
    [
        ([TAKEN, TAKEN], ["update", "update"]),
        ([TAKEN, PUT_IN_VAIN], ["update"]),
        ([PUT_BY_CHANGE], ["replace"]),
        ([PUT, TAKEN], ["replace", "update"]),
        ([TAKEN, PUT], ["update", "replace"]),
        ([DELETED, UPSERTED], ["delete", "insert"]),
        (SENT, ["insert", "delete"]),
    ],
)
def test_each_prepared_write_to_one_document_is_logged_as_a_change(
    runner, writes: Sequence[tuple[str, WriteStep]], operations: list[str]
) -> None:
    changes = [TAKE, update_steps.encode_change(ChangeKind.UPDATE, {"qty": 9})]
    assert runner.run_one(commands.prepare(T, make_share(writes=writes)._replace(changes=changes))).is_ok
    runner.run_one(commands.finish(T, is_committed=True))
    assert [change.operation for change in read_logged_changes(runner)] == operations


@pytest.mark.parametrize("session", [b"", b"s" * 24])
def test_committed_change_has_the_session_of_its_prepare(runner, session: bytes) -> None:
    runner.run_one(commands.prepare(T, make_share()._replace(session=session)))
    runner.run(commands.finish(T, is_committed=True), commands.put("stock", "cup", b'{"_id":"cup"}'))
    assert [change.session for change in read_logged_changes(runner)] == [session, b""]


@pytest.mark.parametrize(("commit_ms", "is_used"), [(1999, False), (2000, True), (3000, True), (3001, False)])
def test_change_has_the_commit_time_only_if_that_is_between_prepare_and_finish(
    runner, commit_ms: int, is_used: bool
) -> None:
    time = first_operation_time_at(commit_ms)
    runner.run_one(prepare_command(), time_ms=2000)
    runner.run_one(commands.finish(T, is_committed=time), time_ms=3000)
    (change,) = read_logged_changes(runner)
    assert decode_transaction_tag(change.over_groups) == (T, time if is_used else 0)


@pytest.mark.parametrize("commit_ms", [1999, 2000, 9001])
def test_with_history_a_change_has_the_commit_time_and_the_log_knows_its_delay(runner, commit_ms: int) -> None:
    runner.run_one(commands.set_changes(commands.ChangesAction.KEEP, history=True))
    runner.run_one(wrap_with_author(prepare_command(), "", ""), time_ms=2000)
    runner.run_one(commands.finish(T, is_committed=first_operation_time_at(commit_ms)), time_ms=9000)
    (change,) = read_logged_changes(runner)
    write = describe_write(0, change.position, change.time_ms, Author(), None, change.over_groups)
    assert write["time_ms"] == commit_ms
    assert change.time_ms == runner.machine.log_time_ms == max(commit_ms, 9000)
    assert find_logged_ms(runner.machine.change_log, commit_ms) >= change.time_ms


@pytest.mark.parametrize("is_log_on", [False, True])
def test_history_starts_after_every_commit_that_was_finished_without_it(runner, is_log_on: bool) -> None:
    """Another shard may finish the same transactions with history, and then counts them at their commit times."""
    if not is_log_on:
        runner.run_one(commands.set_changes(ChangesAction.STOP))
    for id, commit_ms in ((T, 2020), (U, 2010)):
        runner.run(
            prepare_command(id), commands.finish(id, is_committed=first_operation_time_at(commit_ms)), time_ms=2000
        )
    runner.run_one(commands.set_changes(ChangesAction.KEEP, history=True), time_ms=2005)
    assert operation_time_to_ms(runner.machine.changes.find_history_start()) == 2020
    assert is_state_consistent(runner)


def test_commit_from_a_faster_clock_stores_nothing_new_below_the_cluster_version_of_history() -> None:
    on_time, ahead = MachineRunner(level=Feature.HISTORY - 1), MachineRunner(level=Feature.HISTORY - 1)
    for runner, commit_ms in ((on_time, 1000), (ahead, 2000)):
        runner.run_one(commands.put("stock", "ink", b'{"_id":"ink","qty":5}'))
        runner.run(prepare_command(), commands.finish(T, is_committed=first_operation_time_at(commit_ms)))
    assert ahead.machine.digest() == on_time.machine.digest()


def test_feed_from_the_time_of_a_write_includes_it_if_the_log_time_rose_within_its_entry(runner) -> None:
    runner.run_one(commands.set_changes(ChangesAction.KEEP, history=True))
    runner.run_one(wrap_with_author(prepare_command(), "", ""), time_ms=2000)
    put = wrap_with_author(commands.put("stock", "pen", b'{"_id":"pen"}'), "", "")
    *_, written = runner.run(put, commands.finish(T, is_committed=first_operation_time_at(3020)), put, time_ms=3000)
    index = runner.machine.applied_index
    time = operation_time(KEYS.group, index, written.time_ms)
    with runner.machine.changes.change_view() as view:
        timeline = ChangeTimeline(view, KEYS.group, time)
        assert [timeline.feed_start_index(each, 20) for each in (time, time + 1)] == [index - 1, index]


def test_changes_of_a_group_commit_keep_their_members_after_a_write_that_changes_nothing(runner) -> None:
    writes = [TAKEN, PUT_IN_VAIN, insert_step("pen", qty=1), TAKEN]
    share = make_share(writes=writes)._replace(numbers=([], range(4), [0, 1, 2, 2]))
    assert runner.run_one(commands.prepare(T, share)).is_ok
    runner.run_one(commands.finish(T, is_committed=True))
    tags = [change.over_groups for change in read_logged_changes(runner)]
    assert tags == [tag_for_member(T, member) for member in (0, 2, 2)]


@settings(max_examples=scale_example_count(90))
@given(
    st.lists(st.tuples(st.sampled_from(["stock", "other"]), st.sampled_from("ab"), st.integers(0, 3)), max_size=10),
    st.booleans(),
)
@example([("stock", "b", 1), ("stock", "a", 2), ("stock", "b", 2), ("stock", "b", 0), ("stock", "a", 0)], True)
def test_two_phase_and_one_phase_commits_yield_the_same_changes_and_documents(drawn, old) -> None:
    there, writes = {("stock", "a"), ("other", "a")}, []
    for name, id, kind in drawn:
        body = with_id(b'{"qty":%d}' % kind, id)
        if kind == 0 and (name, id) in there:
            writes.append((name, update_steps.delete_step(id_key(id))))
            there.remove((name, id))
        else:
            step = update_steps.replace_step(id_key(id), body, upsert=True)
            writes.append((name, update_steps.update_step(id_key(id), base=body) if kind == 2 else step))
            there.add((name, id))
    whole, sharded = MachineRunner(), MachineRunner()
    for runner in (whole, sharded):
        runner.run(*[commands.put(name, "a", b'{"_id":"a","qty":1}') for name in ("stock", "other")])
        runner.run_one(commands.create_index("stock", INDEX))
        finish_index_build(runner)
        runner.run_one(commands.set_changes(ChangesAction.KEEP, old=old))
    checked = ("stock", checks.filter_check(id_key("a"), {}))
    done = whole.run_one(commands.transaction([checked], writes, [TAKE]))
    assert sharded.run_one(prepare_command(T, checked, writes=writes)).data["results"] == done.data["results"]
    assert read_logged_changes(sharded) == []
    assert is_state_consistent(sharded)
    restarted = MachineRunner(engine=sharded.engine)
    restarted.run_one(commands.finish(T, is_committed=True))
    assert [change._replace(position=0) for change in read_logged_changes(restarted)] == [
        change._replace(position=0, over_groups=T) for change in read_logged_changes(whole)
    ]
    for kind in (KeyKind.DOCUMENT, KeyKind.INDEX, KeyKind.DIGEST, KeyKind.PREPARED, KeyKind.LOCK):
        assert list(sharded.engine.scan(*KEYS.kind_range(kind))) == list(whole.engine.scan(*KEYS.kind_range(kind)))
    assert is_state_consistent(restarted)


@pytest.mark.parametrize(("is_committed", "operations"), [(True, ["insert", "delete"]), (False, [])])
def test_feed_started_after_prepare_receives_all_committed_writes(runner, is_committed, operations) -> None:
    runner.run_one(commands.set_changes(ChangesAction.STOP))
    runner.run_one(prepare_command(writes=SENT))
    runner.run_one(commands.set_changes(ChangesAction.FOLLOW))
    runner.run_one(commands.finish(T, is_committed=is_committed))
    assert [change.operation for change in read_logged_changes(runner)] == operations
    assert is_state_consistent(runner)


def test_index_created_after_prepare_ignores_intermediate_document_versions(runner) -> None:
    runner.run_one(prepare_command(writes=SENT))
    runner.run_one(commands.create_index("stock", parse_index_definition({"name": "ab", "fields": {"a": 1, "b": 1}})))
    finish_index_build(runner)
    runner.run_one(commands.finish(T, is_committed=True))
    assert [info.definition.state for info in runner.machine.index_infos("stock")] == ["ready"]
    assert is_state_consistent(runner)


def batch_commit_commands(machine: DatabaseMachine, ids: Sequence[bytes]) -> list[list[bytes]]:
    """Return the commit commands of these transactions, batched into entries as a leader with this state would."""
    nobody: Any = None
    proposals = [Proposal(commands.finish(id, is_committed=True), nobody, 0) for id in ids]
    return [[proposal.command for proposal in entry] for entry in split_into_batches(proposals, machine.command_weight)]


@pytest.mark.parametrize("has_applied", [True, False])
def test_commits_batched_in_one_entry_do_not_overflow_change_log_positions(monkeypatch, has_applied: bool) -> None:
    """The limits are scaled down to one write per transaction. A new leader may not have applied the prepares yet."""
    bits = REVISION_ORDINAL_BITS - (ATOMIC_STEPS_MAX - 1).bit_length()
    monkeypatch.setattr("raftdoc.statemachine.changes.log.REVISION_ORDINAL_BITS", bits)
    runner = MachineRunner()
    runner.run(commands.put("stock", "ink", b'{"_id":"ink"}'), commands.set_changes(ChangesAction.KEEP))
    ids = [commands.build_transaction_id(DEADLINE_MS, number.to_bytes(7)) for number in range(ENTRY_COMMANDS_MAX)]
    runner.run(*[prepare_command(id, writes=[insert_step(id.hex())]) for id in ids])
    for entry in batch_commit_commands((runner if has_applied else MachineRunner()).machine, ids):
        runner.run(*entry)
    assert runner.machine.collection("stock").document_count == 1 + len(ids)


@pytest.mark.parametrize(
    "writes", [[TAKEN] * 8, [("stock", update_steps.delete_step(INK))]], ids=["updates", "deletion"]
)
def test_finish_weight_counts_the_bytes_written_to_the_change_log(
    runner, writes: Sequence[tuple[str, WriteStep]]
) -> None:
    """A feed receives an entry's changes as a whole, and the engine writes them in one batch."""
    runner.run_one(
        commands.put("stock", "ink", b'{"_id":"ink","qty":5,"a":"%b"}' % (b"a" * (ENTRY_BYTES_MAX // len(writes))))
    )
    runner.run_one(prepare_command(writes=writes))
    for machine in (runner.machine, DatabaseMachine(runner.engine, KEYS)):
        assert list(map(len, batch_commit_commands(machine, [T, U, V]))) == [1, 2]


def test_shard_treats_a_commit_as_large_if_its_prepare_is_not_applied_yet() -> None:
    """A new leader is in this situation. The primary shard still batches many FINISH commands into one entry."""
    for span, counts in ((shard_hash_ranges(1)[0], [1, 1, 1]), (None, [3])):
        runner = MachineRunner()
        runner.run_one(commands.assign_shard_role(span))
        assert list(map(len, batch_commit_commands(runner.machine, [T, U, V]))) == counts


def test_digest_covers_locks_and_detects_their_loss(runner) -> None:
    runner.run_one(prepare_command(T, make_unchanged_check(runner, {"qty": 1})))
    for kind in (KeyKind.PREPARED, KeyKind.LOCK, KeyKind.CONDITION):
        ((stored, value),) = runner.engine.scan(*KEYS.kind_range(kind))
        runner.engine.write({stored: None})
        assert recompute_digest(runner.engine, KEYS)["$meta"] != runner.machine.digest()["$meta"]
        runner.engine.write({stored: value})
    assert is_state_consistent(runner)


def test_open_transactions_are_found_without_scanning_tombstones() -> None:
    class ScanRecordingEngine(MemoryEngine):
        kinds: ClassVar[set[int]] = set()

        def scan(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
            self.kinds.add(start[8])
            return super().scan(start, stop, reverse=reverse)

    runner = MachineRunner(engine=ScanRecordingEngine())
    runner.run_one(commands.put("stock", "ink", b'{"_id":"ink","qty":5}'))
    runner.run_one(commands.set_changes(ChangesAction.KEEP, old=True))
    ScanRecordingEngine.kinds.clear()
    checked = make_unchanged_check(runner, {"qty": 5})
    runner.run_one(prepare_command(T, checked, writes=()))
    assert runner.run_one(prepare_command(U, checked, writes=[insert_step("pen", qty=1)])).is_ok
    assert runner.run_one(prepare_command(V, checked)).code == "locked"
    assert runner.machine.transactions.list_prepared() == [T, U]
    assert not ScanRecordingEngine.kinds & {KeyKind.PREPARED, KeyKind.LOCK, KeyKind.CONDITION}


def test_a_database_without_open_transactions_has_no_trace_of_them() -> None:
    """Without open transactions, a database uses the ordinary handlers and stores its
    counters in the ordinary format.
    """
    keys = GroupKeys(GroupId(7), Incarnation(1))
    plain, after = MachineRunner(), MachineRunner(DatabaseMachine(engine := MemoryEngine(), keys), engine)
    for runner in (plain, after):
        runner.run_one(commands.put("stock", "ink", b'{"_id":"ink","qty":5}'))
    after.run_one(prepare_command())
    after.run_one(commands.finish(T, is_committed=False))
    plain.run()
    plain.run()
    for runner in (plain, after) * EVICTION_INTERVAL_ENTRIES:
        runner.run_one(commands.put("stock", "ink", b'{"_id":"ink","qty":6}'), time_ms=DEADLINE_MS + 1)
    assert contents(after.engine) == contents(plain.engine)


def test_collection_condition_is_validated_by_the_shard_that_stores_the_documents() -> None:
    """A node may not know yet whether a collection is stored in the primary shard or spread over the shards."""
    condition = commands.prepare(
        T, make_share([("small", checks.unchanged_check({"qty": 1}, [(GroupId(7), Index(9))]))], [])
    )
    described = 5, 1_000, b'{"whole":true}', (), False
    for span, is_there in ((shard_hash_ranges(2)[0], False), (None, True)):
        runner = MachineRunner()
        runner.run_one(commands.assign_shard_role(span))
        if span is None:
            assert runner.run_one(condition).code == "moved"
            runner.run_one(commands.create_collection("small", {"whole": True}))
            runner.run_one(commands.settle_collections(runner.machine.applied_index, ["small"]))
        else:
            runner.run_one(commands.align_collections(Index(1), [("small", described)]))
        assert (runner.run_one(condition).code != "moved") is is_there


def test_open_transactions_do_not_prevent_a_shard_from_closing_a_collection() -> None:
    """Transactions with locks may finish. New ones fail without waiting, because they may
    hold locks in other shards.
    """
    runner = MachineRunner()
    runner.run_one(commands.assign_shard_role(shard_hash_ranges(1)[0]))
    opened, closed = ([("stock", (5, 1_000, b"{}", (), is_closed))] for is_closed in (False, True))
    runner.run_one(commands.align_collections(Index(1), opened))
    assert runner.run_one(prepare_command(T, writes=[insert_step("ink")])).is_ok
    assert runner.run_one(commands.align_collections(Index(2), closed)).code == "locked"
    assert runner.run_one(prepare_command(U, writes=[insert_step("pen")])).code == "busy"
    assert is_state_consistent(runner)
    runner.run_one(commands.finish(T, is_committed=True))
    assert runner.run_one(commands.align_collections(Index(2), closed)).is_ok
    assert runner.machine.get("stock", INK) is not None
    runner.run_one(commands.align_collections(Index(3), opened))
    assert runner.run_one(prepare_command(V, writes=[insert_step("pen")])).is_ok


@pytest.mark.parametrize(("level", "renamed_count"), [(2, 0), (3, 1)])
def test_align_waits_only_if_it_affects_an_open_transaction(level: int, renamed_count: int) -> None:
    """From cluster version 3, a known collection id with a new name is a rename, which keeps the documents."""
    runner = MachineRunner(level=level)
    runner.run_one(commands.assign_shard_role(shard_hash_ranges(1)[0]))
    described = 5, 1_000, b"{}", (), False
    runner.run_one(commands.align_collections(Index(1), [("stock", described)]))
    vote = runner.run_one(prepare_command(writes=[insert_step("ink", qty=5)]))
    assert (vote.code, vote.data["collections"]) == ("ok", {"stock": 5})
    again = commands.align_collections(Index(2), [("other", described), ("stock", (6, *described[1:]))])
    assert runner.run_one(again).code == "locked"
    assert runner.run_one(commands.align_collections(Index(2), [("stock", (*described[:4], True))])).code == "locked"
    assert is_state_consistent(runner)
    assert runner.run_one(commands.align_collections(Index(2), [("other", (7, *described[1:]))])).is_ok
    runner.run_one(commands.finish(T, is_committed=True))
    assert runner.run_one(again).is_ok
    assert [(info.name, info.id, info.document_count) for info in runner.machine.collections()] == [
        ("other", 5, renamed_count),
        ("stock", 6, 0),
    ]
    assert is_state_consistent(runner)


# What the primary shard does -----------------------------------------------------------------------------


def test_decide_writes_commits_and_stores_the_response_in_one_entry(primary) -> None:
    own = ParticipantShare([], [insert_step("pen", qty=1)], numbers=([], [1]))
    results = [("", 2, 9), None]
    command = commands.decide(
        T, own, groups=[GroupId(7)], results=results, answer=b'"x"', idempotency=make_idempotency_key()
    )
    outcome = primary.run_one(command)
    assert [result.revision for result in decode_results(outcome.data["results"])] == [9, 1 << 20]
    assert (outcome.data["answer"], outcome.data["transaction"]) == (b'"x"', T)
    assert primary.run_one(command) == outcome._replace(replayed=True)
    assert primary.run_one(commands.resolve(T)).data == outcome.data["time"]
    assert operation_time_to_ms(outcome.data["time"]) == outcome.time_ms
    assert read_quantity(primary, "pen") == 1


def test_failed_decide_is_stored_under_the_idempotency_key_and_no_retry_commits(primary) -> None:
    own = ParticipantShare([("stock", checks.filter_check(INK, {}))], numbers=([3], []))
    refused = primary.run_one(commands.decide(T, own, groups=[GroupId(7)], idempotency=make_idempotency_key()))
    assert (refused.code, refused.data) == ("transaction_conflict", {"failed": (3,)})
    assert primary.run_one(decide_command(U)) == refused._replace(replayed=True)
    assert primary.run_one(commands.resolve(T)).data is False


def test_decide_with_an_error_replays_an_earlier_commit_with_the_same_idempotency_key(primary) -> None:
    """An earlier attempt may have committed, and its own writes may be the reason why this attempt failed."""
    committed = primary.run_one(decide_command(T))
    refusal = commands.decide(
        U, ParticipantShare(), refusal=("transaction_conflict", {"failed": (0,)}), idempotency=make_idempotency_key()
    )
    assert primary.run_one(refusal) == committed._replace(replayed=True)
    first = commands.decide(
        U,
        ParticipantShare(),
        refusal=("transaction_conflict", {"failed": (0,)}),
        idempotency=make_idempotency_key("new"),
    )
    assert (primary.run_one(first).code, primary.run_one(first).data) == ("transaction_conflict", {"failed": (0,)})
    assert primary.run_one(decide_command(V, name="new")).code == "transaction_conflict"


def test_decide_with_an_error_returns_the_same_error_as_a_single_group_and_writes_nothing() -> None:
    """Each write inserts a new document or a duplicate. The one at `remote` is a duplicate in another shard."""
    for duplicates, remote, quantity in product(product((False, True), repeat=3), range(3), (5, 6)):
        writes = [insert_step("ink" if duplicates[at] or at == remote else str(at), qty=1) for at in range(3)]
        checked = [("stock", checks.filter_check(INK, {"qty": quantity}))]
        whole, primary = MachineRunner(), MachineRunner()
        for runner in (whole, primary):
            runner.run_one(commands.put("stock", "ink", b'{"_id":"ink","qty":5}'))
        local, before = [at for at in range(3) if at != remote], primary.machine.collections()
        own = ParticipantShare(checked, [writes[at] for at in local], numbers=([0], local))
        refusal = "duplicate_key", {"position": remote}
        outcome = primary.run_one(commands.decide(T, own, refusal=refusal, idempotency=make_idempotency_key()))
        expected = whole.run_one(commands.transaction(checked, writes))
        assert (outcome.code, outcome.data.get("position")) == (expected.code, expected.data.get("position"))
        assert primary.machine.collections() == before


@pytest.mark.parametrize(
    ("refusal", "is_aborted", "code", "is_recorded"),
    [
        (("duplicate_key", {"position": 0}), False, "duplicate_key", True),
        (("duplicate_key", {"position": 0}), True, "aborted", False),
        (("transaction_conflict", {"failed": (0,)}), True, "transaction_conflict", True),
        (("collection_not_found", None), True, "collection_not_found", True),
        (("quota_exceeded", {"detail": "no space"}), False, "quota_exceeded", False),
    ],
)
def test_decide_records_an_error_unless_it_is_a_quota_or_a_write_of_an_aborted_transaction(
    primary, refusal: tuple[str, Any], is_aborted: bool, code: str, is_recorded: bool
) -> None:
    if is_aborted:
        primary.run_one(commands.resolve(T))
    decide = commands.decide(T, ParticipantShare(), refusal=refusal, idempotency=make_idempotency_key())
    assert primary.run_one(decide).code == code
    assert (primary.machine.request_outcome("k") is not None) == is_recorded


def test_repeated_decide_is_not_applied_again_after_its_key_has_expired(runner) -> None:
    decide = commands.decide(
        T, make_share(), groups=[GroupId(7)], results=[None], idempotency=Idempotency("k", bytes(16), 100)
    )
    assert [runner.run_one(decide, time_ms).code for time_ms in (1000, 2000)] == ["ok", "aborted"]
    assert read_quantity(runner) == 2
    assert runner.machine.transactions.decision(T)


@pytest.mark.parametrize("level", [2, 3])
def test_decision_has_a_commit_time_from_cluster_version_3(level: int) -> None:
    primary = MachineRunner(level=level)
    outcome, verdict = primary.run_one(decide_command()), primary.run_one(commands.resolve(T)).data
    assert ("time" in outcome.data, verdict is True) == (level == 3, level == 2)


def decide_group_command(steps: Sequence[tuple[str, WriteStep]], names: Sequence[str] = "ab") -> bytes:
    """Return a group commit in which each member has one write, in the primary shard."""
    members = [GroupMember(make_idempotency_key(name), number, 1, None) for number, name in enumerate(names)]
    share = ParticipantShare(writes=steps, numbers=([], [*range(len(steps))], [*range(len(steps))]))
    results = [None] * len(steps)
    return decide_group(T, share, [GroupId(7)], results, members, 1 << 20, make_idempotency_key("group"))


def test_group_commit_records_for_each_member_its_own_results_and_revision(primary) -> None:
    """Each member has two writes. Only those in the primary shard that change a document count for its revision."""
    primary.run_one(commands.put("stock", "ink", b'{"_id":"ink","qty":2}'))
    members = [GroupMember(make_idempotency_key(name), 2 * number, 2, None) for number, name in enumerate("abc")]
    writes = [insert_step("pen"), insert_step("cup"), PUT_IN_VAIN, insert_step("mug")]
    share = ParticipantShare(writes=writes, numbers=([], [0, 1, 2, 5], [0, 0, 1, 2]))
    results = [None, None, None, ("", 2, 1 << 40), ("", 2, 1 << 41), None]
    outcome = primary.run_one(
        decide_group(T, share, [GroupId(7)], results, members, 1 << 20, make_idempotency_key("group"))
    )
    recorded = [primary.machine.request_outcome(name).outcome for name in "abc"]
    revisions = [primary.machine.get("stock", id_key(id)).revision for id in ("cup", "mug")]
    assert [each.revision for each in recorded] == [revisions[0], 0, revisions[1]]
    assert [result for each in recorded for result in decode_results(each.data["results"])] == decode_results(
        outcome.data["results"]
    )
    assert primary.machine.transactions.list_committed() == [(T, (7,))]


@pytest.mark.parametrize(
    ("names", "ids", "code", "members"),
    [
        ("aka", "xyz", "ungrouped", (1, 2)),
        ("abc", "xyx", "duplicate_key", None),
    ],
    ids=["used keys", "failed write"],
)
def test_rejected_group_commit_writes_nothing_and_leaves_the_keys_of_its_members_unused(
    primary, names: str, ids: str, code: str, members: tuple[int, ...] | None
) -> None:
    primary.run(commands.create_collection("stock"), decide_command(U, name="k"))
    outcome = primary.run_one(decide_group_command([insert_step(id, qty=1) for id in ids], names))
    assert (outcome.code, outcome.data.get("members")) == (code, members)
    assert (read_quantity(primary, "x"), primary.machine.request_outcome("a")) == (None, None)
    assert primary.machine.transactions.decision(T) is None


def test_group_commit_with_a_schema_warning_is_rolled_back_so_that_each_member_can_commit_alone(primary) -> None:
    primary.run_one(commands.create_collection("stock"))
    primary.run_one(commands.set_collection("stock", {"schema": {"required": ["qty"]}, "on_violation": "warn"}))
    outcome = primary.run_one(decide_group_command([insert_step("pen", qty=1), insert_step("cup")]))
    assert (outcome.code, outcome.violations) == ("ungrouped", None)
    assert (primary.machine.collection("stock").document_count, primary.machine.transactions.decision(T)) == (0, None)
    assert [primary.machine.request_outcome(name) for name in "ab"] == [None, None]
    assert is_state_consistent(primary)


def test_resolve_permanently_aborts_an_undecided_transaction(primary) -> None:
    assert primary.run_one(commands.resolve(T)).data is False
    assert primary.run_one(decide_command(T)).code == "aborted"
    assert primary.run_one(commands.resolve(T)).data is False
    # The idempotency key is still unused, so the next attempt can commit.
    assert primary.run_one(decide_command(U)).is_ok


def test_transaction_past_its_deadline_cannot_commit(primary) -> None:
    assert primary.run_one(decide_command(T), time_ms=DEADLINE_MS + 1).code == "aborted"
    assert primary.machine.request_outcome("k") is None


def test_primary_shard_purges_a_commit_only_after_all_finishes_and_the_deadline(primary) -> None:
    primary.run_one(decide_command(T))
    primary.run_one(decide_command(U, name="other"))
    primary.run_one(commands.finish(U, is_committed=True))
    assert primary.run_one(commands.resolve(U)).data is True
    late = DEADLINE_MS + 1
    for _ in range(EVICTION_INTERVAL_ENTRIES):
        primary.run_one(commands.sweep(1), time_ms=late)
    assert (
        bool(primary.run_one(commands.resolve(T), time_ms=late).data),
        primary.run_one(commands.resolve(U), time_ms=late).data,
    ) == (
        True,
        False,
    )
    primary.run_one(commands.finish(T, is_committed=True), time_ms=late)
    for _ in range(EVICTION_INTERVAL_ENTRIES):
        primary.run_one(commands.sweep(1), time_ms=late)
    assert not list(primary.engine.scan(KEYS.prefix(KeyKind.PREPARED), KEYS.prefix(KeyKind.DEDUP)))
    assert is_state_consistent(primary)


def test_two_phase_commands_on_a_closed_database_return_database_not_found(runner) -> None:
    runner.run_one(prepare_command())
    runner.run_one(commands.close_database("shop"))
    outcomes: list[Outcome] = runner.run(prepare_command(U), commands.finish(T, is_committed=True), commands.resolve(T))
    assert {outcome.code for outcome in outcomes} == {"database_not_found"}
