"""DatabaseMachine, tested against a reference model and rule by rule."""

from __future__ import annotations

import pytest
from hypothesis import given, settings

from raftdoc.document import id_key, with_id
from raftdoc.errors import FormatTooNew, NotFound, StateCorrupt
from raftdoc.ids import Index, Term
from raftdoc.levels import CLUSTER_VERSION_MAX
from raftdoc.limits import APPLY_EFFORT_US_MAX, COLLECTIONS_MAX
from raftdoc.raft.messages import Entry, EntryKind
from raftdoc.statemachine import commands
from raftdoc.statemachine.collection import DOCUMENT_FORMAT, DOCUMENT_HEADER, decode_stored_document
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.digest import recompute_digest
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import BulkMode
from raftdoc.statemachine.effort import EffortExceeded
from raftdoc.statemachine.outcome import StoredDocument
from raftdoc.storage.keyspace import KeyKind
from raftdoc.storage.memory import MemoryEngine
from tests.statemachine.old_entries import stamp
from tests.support.long import scale_example_count

from .histories import KEYS, MANY, MachineRunner, build_history, contents, document, entry, histories, noop


def _without_make(history):
    return [([step for step in steps if step.kind != "make"], pause) for steps, pause in history]


@settings(max_examples=scale_example_count(300))
@given(histories)
def test_commands_match_the_reference_model(history) -> None:
    # Log time does not advance, so no idempotency key expires.
    entries, expected, model = build_history([(steps, 0) for steps, _ in _without_make(history)])
    engine = MemoryEngine()
    machine = DatabaseMachine(engine, KEYS)
    outcomes = machine.apply(entries)
    assert [[outcome[:2] for outcome in batch] for batch in outcomes] == expected
    assert {info.name for info in machine.collections()} == set(model.collections)
    for name, documents in model.collections.items():
        info = machine.collection(name)
        assert info.document_count == len(documents)
        assert info.document_bytes == sum(len(body) for _, body in documents.values())
        listed, following = machine.list_documents(name, limit=10_000, bytes_max=1 << 30)
        assert following is None
        assert [(found.revision, found.body) for found in listed] == [documents[key] for key in sorted(documents)]
        for key, (revision, body) in documents.items():
            assert machine.get(name, key) == StoredDocument(revision, 1_000, body)
    assert machine.digest() == recompute_digest(engine, KEYS)


def test_revision_is_index_and_ordinal_of_the_change() -> None:
    runner = MachineRunner()
    outcomes = runner.run(*(commands.put("c", str(number), document(str(number), 1)) for number in range(3)))
    assert [outcome.revision for outcome in outcomes] == [1 << 20, 1 << 20 | 1, 1 << 20 | 2]
    assert all(outcome.created for outcome in outcomes)
    again = runner.run_one(commands.put("c", "1", document("1", 2)))
    assert (again.revision, again.created) == (2 << 20, False)


@pytest.mark.parametrize(("level", "is_timed"), [(1, False), (2, True)])
def test_revisions_start_from_the_time_of_the_first_command(level: int, is_timed: bool) -> None:
    """This puts them above the revisions of any earlier database of the same name. Release 0.1.0 does not do this."""
    begun_ms, second_ms = 1_800_000_000_000, 1000
    first, second = MachineRunner(level=level), MachineRunner(level=level)
    for runner, time_ms in (first, begun_ms), (second, begun_ms + second_ms):
        runner.run_one(commands.put("c", "1", document("1", 1)), time_ms=time_ms)
    revisions = [
        runner.run_one(commands.put("c", "1", document("1", 2)), time_ms=begun_ms + 3 * second_ms).revision >> 20
        for runner in (first, second)
    ]
    if is_timed:
        assert revisions[1] - revisions[0] == 4 * second_ms
        again = MachineRunner(DatabaseMachine(first.engine, KEYS))
        assert again.run_one(commands.put("c", "1", document("1", 3))).revision >> 20 == revisions[0] + 1
    else:
        assert revisions == [2, 2]


@pytest.mark.parametrize("step_ms", [1000, -1000])
def test_restores_of_restored_databases_do_not_use_up_the_revisions(step_ms: int) -> None:
    """Each restore's revisions are above those of the previous one, even if the clock goes backward."""
    written = [0]
    for number in range(100):
        runner, time_ms = MachineRunner(), 1_900_000_000_000 + number * step_ms
        runner.run_one(commands.begin_restore(Index((written[-1] >> 20) + 1)), time_ms=time_ms)
        written.append(runner.run_one(commands.put("c", "1", document("1", 1)), time_ms=time_ms).revision)
    assert sorted(set(written)) == written
    assert written[-1] - written[1] < 101 * 4 * 1000 << 20


def test_revision_maps_to_its_entry_even_after_the_log_tail_was_lost() -> None:
    """Otherwise a reader would wait forever for an index that the log has not reached."""
    runner = MachineRunner()
    put, lose = commands.put("c", "1", document("1", 1)), commands.begin_epoch(1000)
    first, _, second, _, third = [runner.run_one(command).revision for command in (put, lose, put, lose, put)]
    assert [runner.machine.log_index_of_revision(revision) for revision in (first, second, third)] == [1, None, 5]


def test_a_clock_that_is_wrong_does_not_use_up_the_revisions() -> None:
    runner = MachineRunner()
    written = runner.run_one(commands.put("c", "1", document("1", 1)), time_ms=(1 << 60))
    assert written.revision < 1 << 63


def test_a_bulk_does_what_its_documents_do_one_by_one() -> None:
    """A bulk insert into a collection without indexes takes a fast path, which must not change the result."""
    items = [(id, document(id, number)) for number, id in enumerate(["a", 1, "stored", "b", "a", "put", 1.0, "c"])]
    engines = []
    for bulk in ([commands.create_many("c", items, atomic=False)], [commands.create("c", *item) for item in items]):
        runner = MachineRunner()
        runner.run(commands.put("c", "stored", document("stored", 0)), commands.put("c", "gone", document("gone", 0)))
        deleted = commands.delete("c", "gone")
        _, _, *outcomes, last = runner.run(
            deleted, commands.put("c", "put", document("put", 0)), *bulk, commands.put("c", "z", document("z", 0))
        )
        results = outcomes[0].data if len(bulk) == 1 else [each[:2] for each in outcomes]
        engines.append((contents(runner.engine), list(results), last.revision, runner.machine.digest()))
        assert runner.machine.digest() == recompute_digest(runner.engine, KEYS)
    assert engines[0] == engines[1]
    assert [code for code, _ in engines[0][1]].count("ok") == 4


def test_revision_ordinal_restarts_with_each_entry_however_entries_are_batched() -> None:
    puts = [entry(index, [commands.put("c", str(index), document(str(index), 1))]) for index in (1, 2)]
    outcomes = MachineRunner().machine.apply(puts)
    assert [outcome.revision for (outcome,) in outcomes] == [1 << 20, 2 << 20]


def test_delete_consumes_a_revision_ordinal() -> None:
    runner = MachineRunner()
    outcomes = runner.run(
        commands.put("c", "a", document("a", 1)), commands.delete("c", "a"), commands.put("c", "a", document("a", 2))
    )
    assert [outcome.revision for outcome in outcomes] == [1 << 20, 0, 1 << 20 | 2]


def test_if_match_replaces_only_that_revision() -> None:
    runner = MachineRunner()
    revision = runner.run_one(commands.put("c", "a", document("a", 1))).revision
    assert runner.run_one(commands.put("c", "a", document("a", 2), if_match=revision + 1)).code == "precondition_failed"
    assert runner.run_one(commands.put("c", "b", document("b", 2), if_match=revision)).code == "precondition_failed"
    replaced = runner.run_one(commands.put("c", "a", document("a", 2), if_match=revision))
    assert (replaced.code, replaced.created) == ("ok", False)


def test_if_match_sees_what_came_before_it_in_the_same_entry() -> None:
    runner = MachineRunner()
    revision = runner.run_one(commands.put("c", "a", document("a", 1))).revision
    outcomes = runner.run(*[commands.put("c", "a", document("a", n), if_match=revision) for n in (2, 3)])
    assert [outcome.code for outcome in outcomes] == ["ok", "precondition_failed"]


def test_if_none_match_creates_only() -> None:
    runner = MachineRunner()
    assert runner.run_one(commands.put("c", "a", document("a", 1), if_none_match=True)).created
    assert runner.run_one(commands.put("c", "a", document("a", 2), if_none_match=True)).code == "precondition_failed"


def test_both_preconditions_together_never_hold() -> None:
    runner = MachineRunner()
    revision = runner.run_one(commands.put("c", "a", document("a", 1))).revision
    for id_ in ("a", "b"):
        both = commands.put("c", id_, document(id_, 2), if_match=revision, if_none_match=True)
        assert runner.run_one(both).code == "precondition_failed"


def test_failed_precondition_creates_no_collection() -> None:
    runner = MachineRunner()
    runner.run_one(commands.put("c", "a", document("a", 1), if_match=5))
    assert runner.machine.collections() == []


def test_reads_and_deletes_tell_missing_collection_from_missing_document() -> None:
    runner = MachineRunner()
    assert runner.run_one(commands.delete("c", "a")).code == "collection_not_found"
    with pytest.raises(NotFound) as caught:
        runner.machine.get("c", id_key("a"))
    assert caught.value.code == "collection_not_found"
    runner.run_one(commands.create_collection("c"))
    assert runner.run_one(commands.delete("c", "a")).code == "document_not_found"
    assert runner.machine.get("c", id_key("a")) is None


def test_create_many_reports_a_result_for_each_item() -> None:
    runner = MachineRunner()
    runner.run_one(commands.put("c", "b", document("b", 1)))
    items = [(id_, document(id_, 2)) for id_ in ("a", "b", "c", "c")]
    outcome = runner.run_one(commands.create_many("c", items, atomic=False))
    base = 2 << 20
    assert outcome.code == "ok"
    assert outcome.data == (("ok", base), ("duplicate_key", 0), ("ok", base + 1), ("duplicate_key", 0))


def test_atomic_create_many_is_all_or_nothing() -> None:
    runner = MachineRunner()
    runner.run_one(commands.put("c", "b", document("b", 1)))
    before = runner.machine.collection("c")
    items = [(id_, document(id_, 2)) for id_ in ("a", "b", "x")]
    outcome = runner.run_one(commands.create_many("c", items, atomic=True))
    assert (outcome.code, outcome.data) == ("duplicate_key", 1)
    assert runner.machine.collection("c") == before
    twice = runner.run_one(commands.create_many("c", [items[0], items[0]], atomic=True))
    assert (twice.code, twice.data) == ("duplicate_key", 1)
    done = runner.run_one(commands.create_many("c", [items[0], items[2]], atomic=True))
    assert done.data == (("ok", 4 << 20), ("ok", 4 << 20 | 1))


def test_atomic_create_many_is_all_or_nothing_for_a_user_who_may_write_some_documents() -> None:
    runner = MachineRunner()
    runner.run_one(commands.put("c", "x", document("x", 1)))
    before = runner.machine.collection("c")
    items = [("a", document("a", 1)), ("b", document("b", 2))]
    command = commands.wrap_with_guards(commands.create_many("c", items, atomic=True), lambda _: b'{"n":1}')
    outcome = runner.run_one(command)
    assert (outcome.code, outcome.data["position"]) == ("access_denied", 1)
    assert runner.machine.collection("c") == before


@pytest.mark.parametrize(
    "command",
    [
        commands.put("c", "a", document("a", 2)),
        commands.create_many("c", [("a", document("a", 1)), ("b", document("b", 2))], atomic=True),
    ],
    ids=["one", "several"],
)
def test_a_write_that_a_user_may_not_do_creates_no_collection(command: bytes) -> None:
    runner = MachineRunner()
    assert runner.run_one(commands.wrap_with_guards(command, lambda _: b'{"n":1}')).code == "access_denied"
    assert runner.machine.collections() == []


@pytest.mark.parametrize(
    "command",
    [
        commands.create_many("c", [("a", document("a", 2)), ("b", document("b", 2))], atomic=False),
        commands.write_many("c", [update_steps.insert_step("a", document("a", 2))], mode=BulkMode.UNORDERED),
    ],
    ids=["created", "written"],
)
def test_documents_that_a_user_may_not_write_create_no_collection_one_by_one(command: bytes) -> None:
    runner = MachineRunner()
    assert runner.run_one(commands.wrap_with_guards(command, lambda _: b'{"n":1}')).is_ok
    assert runner.machine.collections() == []
    assert runner.run_one(commands.wrap_with_guards(command, lambda _: b'{"n":2}')).is_ok
    assert runner.machine.collection("c").document_count > 0


WIDE = b'{"tags":[%b0]}' % (b"0," * 250_000)
MANY_TESTS = b'{"tags":{"$elemMatch":{"$gte":0,"$gt":-1,"$lt":9,"$lte":9,"$ne":5}}}'


@pytest.mark.parametrize(
    ("command", "code"),
    [
        (commands.put("c", "a", document("a", 1)), "access_denied"),
        (commands.put("c", "b", with_id(WIDE, "b")), "access_denied"),
        (commands.create("c", "b", with_id(WIDE, "b")), "access_denied"),
        (commands.create_many("c", [("b", with_id(WIDE, "b"))], atomic=True), "access_denied"),
        (commands.delete("c", "a"), "document_not_found"),
    ],
    ids=["replaced", "put", "created", "one of many", "deleted"],
)
def test_write_is_denied_if_its_grant_filter_needs_too_many_comparisons(command: bytes, code: str) -> None:
    runner = MachineRunner()
    runner.run_one(commands.put("c", "a", with_id(WIDE, "a")))
    assert runner.run_one(commands.wrap_with_guards(command, lambda _: MANY_TESTS)).code == code


def test_a_long_array_is_not_compared_with_the_filter_of_a_user_on_the_loop() -> None:
    runner = MachineRunner(DatabaseMachine(MemoryEngine(), KEYS, effort_max=APPLY_EFFORT_US_MAX))
    command = commands.wrap_with_guards(commands.put("c", "a", with_id(WIDE, "a")), lambda _: b'{"tags":{"$all":[0]}}')
    with pytest.raises(EffortExceeded):
        runner.run_one(command)
    runner.machine.compute_next_entry(long := entry(1, [command]))
    assert runner.machine.apply([long])[0][0].is_ok


def test_write_is_denied_if_the_combined_grant_filters_are_too_large() -> None:
    """Each filter alone was small enough to be granted."""
    runner = MachineRunner()
    parts = [b'{"n":{"$in":[%b]}}' % b",".join([b"%d" % (first + n) for n in range(3000)]) for first in (0, 1, 2)]
    command = commands.wrap_with_guards(
        commands.put("c", "a", document("a", 1)), lambda _: b'{"$or":[%b]}' % b",".join(parts)
    )
    outcome = runner.run_one(command)
    assert outcome.code == "access_denied"
    assert outcome.data["detail"].startswith("the filters of the user's grants are too large together: there are more")
    assert runner.machine.collections() == []


def test_creating_nothing_creates_no_collection() -> None:
    runner = MachineRunner()
    assert runner.run_one(commands.create_many("c", [], atomic=False)).data == ()
    assert runner.machine.collections() == []


def test_listing_is_limited_by_count_and_bytes_and_resumes_after_the_last_id() -> None:
    runner = MachineRunner()
    runner.run_one(commands.create_many("c", MANY[:10], atomic=False))
    machine = runner.machine
    first, after = machine.list_documents("c", limit=4, bytes_max=1 << 20)
    second, end = machine.list_documents("c", after=after, limit=6, bytes_max=1 << 20)
    assert [found.body for found in first + second] == [body for _, body in MANY[:10]]
    assert (after, end) == (id_key("m0003"), None)
    small, after = machine.list_documents("c", limit=10, bytes_max=1)
    assert (len(small), after) == (1, id_key("m0000"))


def test_listing_resumes_after_a_deleted_id() -> None:
    runner = MachineRunner()
    runner.run_one(commands.create_many("c", MANY[:3], atomic=False))
    runner.run_one(commands.delete("c", "m0001"))
    found, _ = runner.machine.list_documents("c", after=id_key("m0001"), limit=5, bytes_max=1 << 20)
    assert [stored.body for stored in found] == [MANY[2][1]]


def test_collection_is_created_by_its_first_write() -> None:
    runner = MachineRunner()
    runner.run_one(commands.put("c", "a", document("a", 1)), time_ms=5_000)
    info = runner.machine.collection("c")
    assert (info.id, info.created_ms, info.document_count, info.options) == (1, 5_000, 1, {})


def test_creating_a_collection_again_needs_the_same_options() -> None:
    runner = MachineRunner()
    outcomes = runner.run(
        commands.create_collection("c", {"a": 1, "b": 2}),
        commands.create_collection("c", {"b": 2, "a": 1}),
        commands.create_collection("c", {"a": True, "b": 2}),
        commands.create_collection("c"),
    )
    assert [(outcome.code, outcome.created) for outcome in outcomes] == [
        ("ok", True),
        ("ok", False),
        ("conflict", False),
        ("conflict", False),
    ]
    assert runner.machine.collection("c").options == {"a": 1, "b": 2}


def _stored_documents(runner):
    return sum(1 for _ in runner.engine.scan(*KEYS.kind_range(KeyKind.DOCUMENT)))


def test_dropped_collection_is_gone_at_once_and_its_documents_soon() -> None:
    runner = MachineRunner()
    runner.run(commands.create_many("c", MANY, atomic=True), commands.create_many("d", MANY, atomic=True))
    assert runner.run_one(commands.drop_collection("c")).code == "ok"
    assert [info.name for info in runner.machine.collections()] == ["d"]
    assert _stored_documents(runner) == 600
    assert runner.machine.needs_sweep(0)
    # The entry first sweeps 256 documents implicitly, and then the command sweeps ten.
    assert runner.run_one(commands.sweep(10)).data is True
    assert _stored_documents(runner) == 600 - 266
    assert runner.run_one(commands.sweep(1000)).data is False
    assert _stored_documents(runner) == 300
    assert not runner.machine.needs_sweep(0)
    assert runner.machine.digest() == recompute_digest(runner.engine, KEYS)


def test_any_write_continues_the_sweep_of_dropped_documents() -> None:
    runner = MachineRunner()
    runner.run(commands.create_many("c", MANY, atomic=True), commands.drop_collection("c"))
    while runner.machine.needs_sweep(0):
        runner.run_one(commands.put("d", "a", document("a", 1)))
    assert _stored_documents(runner) == 1


def test_collection_created_anew_shows_nothing_of_the_dropped_one() -> None:
    runner = MachineRunner()
    runner.run(
        commands.put("c", "a", document("a", 1)),
        commands.drop_collection("c"),
        commands.put("c", "b", document("b", 1)),
    )
    info = runner.machine.collection("c")
    assert (info.id, info.document_count) == (2, 1)
    assert runner.machine.get("c", id_key("a")) is None


def test_collection_ids_are_never_reused_not_even_after_a_restart() -> None:
    runner = MachineRunner()
    runner.run(commands.create_collection("c"), commands.drop_collection("c"))
    runner = MachineRunner(DatabaseMachine(runner.engine, KEYS), runner.engine)
    assert runner.run_one(commands.create_collection("c")).data == 2


def test_number_of_collections_is_bounded() -> None:
    runner = MachineRunner()
    runner.run(*(commands.create_collection(f"c{number}") for number in range(COLLECTIONS_MAX)))
    for command in (
        commands.create_collection("x"),
        commands.put("x", "a", document("a", 1)),
        commands.put("x", "a", document("a", 1), if_none_match=True),
        commands.create("x", "a", document("a", 1)),
        commands.create_many("x", MANY[:2], atomic=False),
    ):
        assert runner.run_one(command).code == "limit_reached"
    outcomes = runner.run(commands.drop_collection("c0"), commands.create_collection("x"))
    assert [outcome.code for outcome in outcomes] == ["ok", "ok"]


def test_closed_database_reports_database_not_found() -> None:
    runner = MachineRunner()
    runner.run_one(commands.put("c", "a", document("a", 1)))
    outcomes = runner.run(
        commands.close_database("shop"), commands.put("c", "a", document("a", 2)), commands.close_database("shop")
    )
    assert [outcome.code for outcome in outcomes] == ["ok", "database_not_found", "ok"]
    for machine in (runner.machine, DatabaseMachine(runner.engine, KEYS)):
        assert machine.is_closed
        with pytest.raises(NotFound) as caught:
            machine.get("c", id_key("a"))
        assert (caught.value.code, caught.value.name) == ("database_not_found", "shop")
    assert runner.run_one(commands.drop_collection("c")).code == "database_not_found"


def test_log_time_never_goes_back() -> None:
    runner = MachineRunner()
    runner.run_one(commands.put("c", "a", document("a", 1)), time_ms=9_000)
    outcome = runner.run_one(commands.put("c", "a", document("a", 2)), time_ms=8_000)
    assert outcome.time_ms == 9_000
    assert runner.machine.log_time_ms == 9_000


def test_entries_without_commands_only_move_the_index() -> None:
    runner = MachineRunner()
    configuration = Entry(Index(2), Term(1), EntryKind.CONFIGURATION, 2_000, b"not looked at")
    assert runner.machine.apply([noop(1), configuration]) == [[], []]
    assert runner.machine.applied_index == 2
    assert runner.machine.apply([]) == []


def test_unknown_command_stops_the_machine_and_changes_nothing() -> None:
    runner = MachineRunner()
    runner.run_one(commands.put("c", "a", document("a", 1)))
    before = runner.machine.digest()
    unknown = b"\x94\x7f\x01\xc0\xc0"
    with pytest.raises(FormatTooNew, match="command 127"):
        runner.run(commands.put("c", "b", document("b", 1)), unknown)
    newer = stamp(commands.put("c", "b", document("b", 1)), CLUSTER_VERSION_MAX + 1)
    with pytest.raises(
        FormatTooNew,
        match=f"level {CLUSTER_VERSION_MAX + 1}, and this version knows levels up to {CLUSTER_VERSION_MAX}",
    ):
        runner.run(newer)
    assert runner.machine.digest() == before


@pytest.mark.parametrize(
    "payload", [b"", b"\x01", b"\x91\x01", b"\x91\x91\x01", b"\xc1", b"\x92\xc0", b"\x91\x94\x01\x01\xc0\xc0"]
)
def test_entry_that_holds_no_commands_stops_the_machine(payload) -> None:
    machine = MachineRunner().machine
    with pytest.raises(StateCorrupt, match="entry 1"):
        machine.apply([Entry(Index(1), Term(1), EntryKind.COMMANDS, 1_000, payload)])


def test_entry_of_an_unknown_kind_stops_the_machine() -> None:
    with pytest.raises(FormatTooNew, match="kind 9"):
        MachineRunner().machine.apply([Entry(Index(1), Term(1), 9, 1_000, b"")])


def test_unreadable_document_stops_the_reader() -> None:
    runner = MachineRunner()
    runner.run_one(commands.put("c", "a", document("a", 1)))
    for damaged in (b"short", bytes(16) + b"\x00{}"):
        runner.engine.write({KEYS.document_key(1, id_key("a")): damaged})
        with pytest.raises(StateCorrupt):
            runner.machine.get("c", id_key("a"))


def test_gap_in_the_entries_is_a_bug() -> None:
    with pytest.raises(AssertionError):
        MachineRunner().machine.apply([entry(2, [])])


def test_document_of_a_newer_format_is_distinguished_from_a_corrupt_one() -> None:
    with pytest.raises(FormatTooNew, match="a document has format 2"):
        decode_stored_document(DOCUMENT_HEADER.pack(1, 2, DOCUMENT_FORMAT + 1) + b"{}")


def test_a_patch_that_doubles_a_small_document_again_and_again_is_not_applied_on_the_loop() -> None:
    def patch(count: int) -> bytes:
        copies = [{"op": "copy", "from": "", "path": f"/{number}"} for number in range(count)]
        change = update_steps.encode_change(update_steps.ChangeKind.JSON_PATCH, copies)
        return commands.modify("c", update_steps.update_step(id_key("1")), [change])

    runner = MachineRunner(DatabaseMachine(MemoryEngine(), KEYS, effort_max=APPLY_EFFORT_US_MAX))
    runner.run_one(commands.put("c", "1", document("1", 1)))
    assert runner.run_one(patch(3)).is_ok
    with pytest.raises(EffortExceeded):
        runner.run_one(patch(20))
