"""The writes of a driver's session share a record, which replays the latest one and never repeats an earlier one."""

from __future__ import annotations

from random import Random

import pytest

from raftdoc.document import id_key
from raftdoc.ids import GroupId
from raftdoc.levels import CLUSTER_VERSION_MAX, Feature
from raftdoc.statemachine import commands
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.digest import recompute_digest
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import ChangeKind, ReturnDocument
from raftdoc.statemachine.idempotency.records import (
    DERIVED_KEY_SEPARATOR,
    INLINE_BYTES_MAX,
    IdempotencyLimits,
    is_discarded,
)
from raftdoc.statemachine.idempotency.sessions import NUMBERS_PER_RECORD, RESULTS_MAX, SESSION_RETENTION_MS_MAX
from raftdoc.statemachine.outcome import Idempotency, Outcome
from raftdoc.storage.keyspace import KeyKind
from raftdoc.storage.memory import MemoryEngine
from tests.statemachine.histories import KEYS, MachineRunner
from tests.statemachine.idempotency.test_archive import archive_shard_records
from tests.statemachine.resharding.test_switch import old_shard
from tests.support.long import scale_example_count

INCREMENT = update_steps.encode_change(ChangeKind.UPDATE, {"$inc": {"n": 1}})
PADDINGS = {"small": 0, "medium": 5000, "large": INLINE_BYTES_MAX}
SUFFIXES = "", "", ":1", f"{DERIVED_KEY_SEPARATOR}1"
RECORD_KINDS = [kind for kind in KeyKind if kind >= KeyKind.DEDUP]


def session_key(number: int, suffix: str = "", session: int = 1) -> str:
    return f"m:{session:032x}:{number}{suffix}"


def increment(key: str, id_: str = "small", retention_ms: int = SESSION_RETENTION_MS_MAX, owner: str = "") -> bytes:
    idempotency = Idempotency(key, id_.encode().ljust(16), retention_ms, owner=owner)
    step = update_steps.update_step(id_key(id_))
    return commands.modify("c", step, [INCREMENT], answer=ReturnDocument.AFTER, idempotency=idempotency)


def create_runner(bounds: IdempotencyLimits, level: int = CLUSTER_VERSION_MAX) -> MachineRunner:
    engine = MemoryEngine()
    runner = MachineRunner(DatabaseMachine(engine, KEYS, request_bounds=bounds), engine, level=level)
    for id_, length in PADDINGS.items():
        runner.run_one(commands.put("c", id_, b'{"_id":"%b","n":0,"t":"%b"}' % (id_.encode(), b"x" * length)))
    return runner


@pytest.fixture
def runner() -> MachineRunner:
    return create_runner(IdempotencyLimits())


def stored_bytes(runner: MachineRunner) -> int:
    return sum(len(key + value) for kind in RECORD_KINDS for key, value in runner.engine.scan(*KEYS.kind_range(kind)))


def is_applied(outcome: Outcome) -> bool:
    return outcome.is_ok and not outcome.replayed


@pytest.mark.parametrize("seed", range(scale_example_count(4)))
def test_each_key_is_applied_once_and_the_highest_number_keeps_its_result(seed: int) -> None:
    """The history has delayed and repeated commands, restarts, evictions, and an upgrade from cluster version 4."""
    random, time_ms = Random(seed), 1000
    bounds = IdempotencyLimits(random.choice((0, 3, 1000)))
    runner = create_runner(bounds, level=Feature.SESSION_RECORDS - 1)
    results: dict[tuple[int, int, str], tuple[Outcome, int]] = {}
    """The model: the first outcome of each key, and when that expires."""
    for step in range(300):
        if step == 30:
            runner.level = CLUSTER_VERSION_MAX
        if random.random() < 0.05:
            runner.machine = DatabaseMachine(runner.engine, KEYS, request_bounds=bounds)
        time_ms += random.randrange(SESSION_RETENTION_MS_MAX // 40)
        newest = NUMBERS_PER_RECORD - 30 + step // 5
        drawn = [
            (random.randrange(2), newest - random.choice((0, 0, 1, 2, 3, 9)), random.choice(SUFFIXES))
            for _ in range(random.randrange(1, 4))
        ]
        # A key that has expired may be applied again, so a caller must not send it.
        drawn = [each for each in drawn if each not in results or results[each][1] > time_ms]
        payloads = [
            increment(session_key(number, suffix, session), [*PADDINGS][number % 3], owner=f"user{session}")
            for session, number, suffix in drawn
        ]
        for (session, number, suffix), outcome in zip(drawn, runner.run(*payloads, time_ms=time_ms), strict=True):
            has_moved_on = any(other > number for each, other, _ in results if each == session)
            if (session, number, suffix) not in results:
                assert is_applied(outcome)
                results[session, number, suffix] = outcome, time_ms + SESSION_RETENTION_MS_MAX
            elif is_discarded(outcome):
                assert has_moved_on
            else:
                first, _ = results[session, number, suffix]
                assert outcome.replayed
                assert outcome.revision == first.revision
                if outcome.data["document"] != first.data["document"]:
                    assert (outcome.data["is_forgotten"], has_moved_on) == (True, True)
    assert runner.machine.digest() == recompute_digest(runner.engine, KEYS)
    for _ in range(30):
        runner.run(time_ms=time_ms + SESSION_RETENTION_MS_MAX)
    progress = runner.machine.transactions.progress
    assert stored_bytes(runner) == progress.request_bytes == progress.kept_bytes == progress.answer_bytes == 0


@pytest.mark.parametrize(("id_", "bytes_per_write_max"), [("small", 5), ("medium", 5), ("large", 80)])
def test_earlier_results_of_a_session_take_no_space(runner: MachineRunner, id_: str, bytes_per_write_max: int) -> None:
    runner.run(*[increment(session_key(number), id_) for number in range(RESULTS_MAX)])
    before = stored_bytes(runner)
    for number in range(RESULTS_MAX, RESULTS_MAX + 50):
        runner.run_one(increment(session_key(number), id_))
    assert stored_bytes(runner) - before <= 50 * bytes_per_write_max


@pytest.mark.parametrize(("id_", "replayed_count"), [("small", RESULTS_MAX), ("medium", 1)])
def test_earlier_results_of_a_session_are_retained_only_if_they_are_small(
    runner: MachineRunner, id_: str, replayed_count: int
) -> None:
    writes = [increment(session_key(number), id_) for number in range(RESULTS_MAX + 1)]
    first, retried = runner.run(*writes), runner.run(*writes)
    assert all(map(is_discarded, retried[:-replayed_count]))
    assert retried[-replayed_count:] == [outcome._replace(replayed=True) for outcome in first[-replayed_count:]]


def test_result_that_replaces_a_smaller_one_counts_towards_the_limit() -> None:
    runner = create_runner(IdempotencyLimits(kept_bytes=4000))
    runner.run(increment(session_key(1)), increment(session_key(2), "medium"))
    assert runner.run_one(increment(session_key(1, session=2))).code == "keys_full"


def test_unused_lower_number_is_applied_once_and_both_results_are_replayed(runner: MachineRunner) -> None:
    writes = [increment(session_key(number)) for number in (2**40, 9, 5)]
    first = runner.run(*writes)
    assert all(map(is_applied, first))
    assert runner.run(*writes) == [outcome._replace(replayed=True) for outcome in first]


def test_records_of_cluster_version_4_are_replayed_after_the_session_has_moved_on() -> None:
    runner = create_runner(IdempotencyLimits(), level=Feature.SESSION_RECORDS - 1)
    writes = [increment(session_key(number)) for number in (1, 2, 9)]
    first = runner.run(*writes)
    runner.level = CLUSTER_VERSION_MAX
    runner.run(increment(session_key(3)), increment(session_key(4)))
    assert runner.run(*writes) == [outcome._replace(replayed=True) for outcome in first]


def test_custom_key_that_only_looks_like_a_drivers_keeps_its_result(runner: MachineRunner) -> None:
    writes = [increment(session_key(number), retention_ms=SESSION_RETENTION_MS_MAX + 1) for number in (1, 2)]
    first = runner.run(*writes)
    assert runner.run(*writes) == [outcome._replace(replayed=True) for outcome in first]


def test_archive_has_the_session_records_of_a_retired_shard() -> None:
    primary, shard = MachineRunner(), GroupId(2)
    primary.run_one(commands.assign_shard_role(None))
    retired = old_shard()
    retired.level = CLUSTER_VERSION_MAX
    keys = [Idempotency(session_key(number), bytes(16), 9000) for number in (1, *range(3, 3 + RESULTS_MAX))]
    retired.run(*[commands.put("orders", "a", b'{"_id":"a"}', idempotency=key) for key in keys], commands.retire(1, 1))
    assert archive_shard_records(primary, shard, retired) == [1]
    archive = primary.machine.splits.open_archive(0)
    assert archive.find_shards_with_key(session_key(1)) == [shard]
    earlier, unused, latest = (archive.shard(shard).request_outcome(session_key(number)) for number in (1, 2, 3))
    assert (is_discarded(earlier.outcome), unused, latest.outcome.is_ok) == (True, None, True)


@pytest.mark.parametrize(("age_ms", "is_forgotten"), [(999, False), (1000, True)])
def test_next_write_does_not_revive_the_numbers_of_an_expired_session_record(
    runner: MachineRunner, age_ms: int, is_forgotten: bool
) -> None:
    # Records are evicted in order, so the record of a longer-lived key keeps the expired one in the state.
    runner.run_one(increment(session_key(1, session=2)), time_ms=1000)
    # This result is too large to be retained after the next write, so only the bitmap remembers its number.
    first = increment(session_key(1), "medium", retention_ms=1000)
    runner.run_one(first, time_ms=1000)
    assert is_applied(runner.run_one(increment(session_key(2)), time_ms=1000 + age_ms))
    assert is_applied(runner.run_one(first, time_ms=1000 + age_ms)) == is_forgotten
