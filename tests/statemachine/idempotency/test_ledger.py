"""The counters of idempotency records match the stored records, and each limit is exact.

Exactness matters: a replica that evicts a record one entry earlier than another would re-execute a retry that the other
replays.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from random import Random

import msgpack
import pytest

from raftdoc.document import id_key
from raftdoc.levels import CLUSTER_VERSION_MAX
from raftdoc.limits import IDEMPOTENCY_KEY_AHEAD_MS_MAX
from raftdoc.statemachine import commands
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.digest import recompute_digest
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import BulkMode, ChangeKind, ReturnDocument
from raftdoc.statemachine.idempotency.records import (
    DERIVED_KEY_SEPARATOR,
    INLINE_BYTES_MAX,
    SHARED_KEY_BYTES,
    IdempotencyLimits,
    shared_record_key,
)
from raftdoc.statemachine.idempotency.sessions import SESSION_PREFIX
from raftdoc.statemachine.outcome import Idempotency, MultiCommandRequest, Outcome
from raftdoc.storage.keyspace import KeyKind
from raftdoc.storage.memory import MemoryEngine
from tests.statemachine.histories import KEYS, MachineRunner, contents, document, uuid7

COUNT = update_steps.encode_change(ChangeKind.UPDATE, {"$set": {"n": 1}})
SMALL_BOUNDS = IdempotencyLimits(4, recent_bytes=420, kept_bytes=700, answer_bytes=3 * INLINE_BYTES_MAX)


def runner_with(bounds: IdempotencyLimits, level: int = CLUSTER_VERSION_MAX) -> MachineRunner:
    engine = MemoryEngine()
    return MachineRunner(DatabaseMachine(engine, KEYS, request_bounds=bounds), engine, level=level)


def put(key: str, retention_ms: int = 10_000) -> bytes:
    return commands.put("c", "a", document("a", 1), idempotency=Idempotency(key, bytes(16), retention_ms))


def put_large_command(byte_count: int) -> bytes:
    return commands.put("c", "large", b'{"_id":"large","n":1,"t":"'.ljust(byte_count - 2, b"x") + b'"}')


def return_large_command(key: Idempotency) -> bytes:
    return commands.modify(
        "c", update_steps.update_step(id_key("large")), [COUNT], answer=ReturnDocument.AFTER, idempotency=key
    )


def random_command(random: Random, time_ms: int, level: int) -> bytes:
    """Return a random command whose idempotency key is often already in use, by a retry or by another request."""
    own, timed = f"k{random.randrange(4)}", uuid7(time_ms // 200 * 200 + random.choice((-400, -200, 0, 0, 200)))
    name = random.choice((own, own, SESSION_PREFIX + own, timed, timed))
    name += random.choice(("", "", "", "", "", "|1", "|1", "|2", "|3", "|1|a")).replace("|", DERIVED_KEY_SEPARATOR)
    whole = (
        MultiCommandRequest(2, 2, False)
        if level > 1 and DERIVED_KEY_SEPARATOR not in name and random.random() < 0.3
        else None
    )
    key = Idempotency(name, bytes([random.random() < 0.1] * 16), random.choice((0, 100, 300, 1000)), whole)
    step = update_steps.update_step(id_key("a"))
    chunk = commands.write_many("c", [step], [COUNT], mode=BulkMode.UNORDERED, resume=b"here", idempotency=key)
    plain = commands.put("c", "a", document("a", time_ms), idempotency=key)
    return random.choice((plain, plain, chunk, chunk, return_large_command(key) if level > 1 else plain))


def replay_random_history(seed: int, last_level: int) -> Iterator[tuple[MachineRunner, list[Outcome]]]:
    """Apply a random history that starts at cluster version 1, and yield after each entry."""
    random, runner, time_ms = Random(seed), runner_with(SMALL_BOUNDS, level=1), 1000
    runner.run(put_large_command(INLINE_BYTES_MAX + 1))
    for number in range(300):
        runner.level = 1 if number < 40 else last_level
        time_ms += random.choice((0, 0, 0, 1, 49, 50, 100))
        payloads = [random_command(random, time_ms, runner.level) for _ in range(random.randrange(4))]
        yield runner, runner.run(*payloads, time_ms=time_ms)


def stored_values(runner: MachineRunner, kind: KeyKind) -> list[bytes]:
    return [value for _, value in runner.engine.scan(*KEYS.kind_range(kind))]


def byte_count(places: list[bytes]) -> int:
    return sum(int.from_bytes(place[8:]) for place in places)


@pytest.mark.parametrize("seed", range(2))
def test_counters_match_the_stored_records_and_all_records_eventually_expire(seed: int) -> None:
    kinds = KeyKind.DEDUP, KeyKind.DEDUP_EXPIRY, KeyKind.DEDUP_KEPT, KeyKind.DEDUP_SESSION, KeyKind.ANSWER
    for runner, _ in replay_random_history(seed, CLUSTER_VERSION_MAX):
        records, recent, kept, sessions, answers = (stored_values(runner, kind) for kind in kinds)
        progress = runner.machine.transactions.progress
        assert progress.request_count == len(records) == len(recent + kept + sessions)
        assert (progress.kept_count, progress.session_count) == (len(kept + sessions), len(sessions))
        assert (progress.request_bytes, progress.kept_bytes) == (byte_count(recent), byte_count(kept + sessions))
        assert (progress.answer_count, progress.answer_bytes) == (len(answers), sum(map(len, answers)))
    assert runner.machine.digest() == recompute_digest(runner.engine, KEYS)
    for _ in range(3):
        runner.run(time_ms=1_000_000)
    assert not any(stored_values(runner, kind) for kind in kinds)


@pytest.mark.parametrize(
    ("seed", "of_second_release"), [(2, "d7535b03883c7f0b"), (3, "bc34bd2d914ef8ea"), (4, "f56b35e980423290")]
)
def test_released_cluster_versions_replay_and_evict_exactly_like_release_0_2_0(
    seed: int, of_second_release: str
) -> None:
    """During an upgrade, both releases apply the same entries. The digests come from this test, run on 0.2.0."""
    digest = hashlib.sha256()
    for runner, outcomes in replay_random_history(seed, 2):
        digest.update(msgpack.packb([outcomes, runner.machine.digest()]))
    digest.update(msgpack.packb(contents(runner.engine)))
    assert digest.hexdigest()[:16] == of_second_release


def record_bytes(key: str) -> int:
    runner = MachineRunner()
    runner.run_one(put(key))
    ((record_key, value),) = runner.engine.scan(*KEYS.kind_range(KeyKind.DEDUP))
    return len(record_key) + len(value)


@pytest.mark.parametrize("spare_bytes", [-1, 0, 1])
def test_each_bound_in_bytes_is_exact(spare_bytes: int) -> None:
    runner = runner_with(IdempotencyLimits(recent_bytes=record_bytes(uuid7(1)) + spare_bytes))
    runner.run_one(put(uuid7(1)))
    assert runner.run_one(put(uuid7(1))).replayed == (spare_bytes >= 0)

    runner = runner_with(IdempotencyLimits(0, kept_bytes=record_bytes("a") + spare_bytes))
    runner.run_one(put("a"))
    assert runner.run_one(put("b")).is_ok == (spare_bytes > 0)

    runner, key = (
        runner_with(IdempotencyLimits(answer_bytes=INLINE_BYTES_MAX + 1 + spare_bytes)),
        Idempotency("a", bytes(16)),
    )
    runner.run(put_large_command(INLINE_BYTES_MAX + 1), return_large_command(key))
    assert runner.run_one(return_large_command(key)).data["is_forgotten"] == (spare_bytes < 0)

    runner = MachineRunner()
    runner.run(put_large_command(INLINE_BYTES_MAX + spare_bytes), return_large_command(key))
    assert len(stored_values(runner, KeyKind.ANSWER)) == (spare_bytes > 0)


@pytest.mark.parametrize("prefix", ["k", SESSION_PREFIX])
@pytest.mark.parametrize("is_kept", [False, True])
def test_idle_group_needs_a_cleanup_entry_for_a_single_expired_record(prefix: str, is_kept: bool) -> None:
    runner = runner_with(IdempotencyLimits(0) if is_kept else IdempotencyLimits())
    overdue_ms = 1000 + 10_000 + IDEMPOTENCY_KEY_AHEAD_MS_MAX
    assert not runner.machine.needs_sweep(overdue_ms)
    runner.run_one(put(f"{prefix}-last"))
    runner.run()
    assert [runner.machine.needs_sweep(overdue_ms - early_ms) for early_ms in (1, 0)] == [False, True]


def test_retained_records_do_not_count_against_the_limit_of_recent_records() -> None:
    runner = runner_with(IdempotencyLimits(2))
    runner.run(put("a"), put("b"), put(uuid7(1)), put(uuid7(2)))
    assert runner.run_one(put(uuid7(1))).replayed


def test_cluster_version_1_rejects_a_later_chunk_whose_key_is_below_the_horizon() -> None:
    for level, code in ((1, "key_expired"), (2, "ok")):
        runner, step = runner_with(IdempotencyLimits(1), level), update_steps.update_step(id_key("a"))
        first, second = (
            commands.write_many(
                "c", [step], [COUNT], mode=BulkMode.UNORDERED, resume=b"here", idempotency=Idempotency(key, bytes(16))
            )
            for key in (uuid7(1), f"{uuid7(1)}{DERIVED_KEY_SEPARATOR}1")
        )
        runner.run(put(uuid7(2)), first)
        assert runner.run_one(second).code == code


@pytest.mark.parametrize(("count", "is_refused"), [(1, False), (9, False), (9, True)])
def test_a_shared_record_counts_its_size_or_a_share_for_each_put_that_was_done(count: int, is_refused: bool) -> None:
    runner, keys = MachineRunner(), [uuid7(1000, number) for number in range(count)]
    if is_refused:
        runner.run_one(commands.close_database("shop"))
    puts = [(key, bytes(16), id_key(key), document(key, 1)) for key in keys]
    runner.run_one(commands.put_many("c", puts, Idempotency(shared_record_key(keys[0]), bytes(16))))
    ((key, value),) = runner.engine.scan(*KEYS.kind_range(KeyKind.DEDUP))
    share = 0 if is_refused else count * SHARED_KEY_BYTES
    assert byte_count(stored_values(runner, KeyKind.DEDUP_EXPIRY)) == max(len(key + value), share)
    assert (runner.machine.request_outcome(keys[0]) is None) == is_refused
