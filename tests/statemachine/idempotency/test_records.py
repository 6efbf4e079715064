"""Idempotency records: a retry replays the first outcome, and an evicted UUIDv7 key is never executed again."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftdoc.access.issuers import Issuer
from raftdoc.access.passwords import PasswordKeys
from raftdoc.access.quotas import NO_QUOTA
from raftdoc.document import JsonValue, check_id, encode_json, id_key
from raftdoc.ids import ClusterId, GroupId, Index, NodeId, StoreId
from raftdoc.levels import CLUSTER_VERSION_MAX, Feature
from raftdoc.limits import (
    IDEMPOTENCY_ANSWER_BYTES_MAX,
    IDEMPOTENCY_KEY_AGE_MS_MIN,
    IDEMPOTENCY_KEY_AHEAD_MS_MAX,
    IDEMPOTENCY_RETENTION_MS,
)
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.statemachine import commands
from raftdoc.statemachine.commands.catalog import QuotaSubject
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.digest import recompute_digest
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.results import compact_data, expand_data
from raftdoc.statemachine.documents.update_steps import ReturnDocument
from raftdoc.statemachine.idempotency.records import (
    DERIVED_KEY_SEPARATOR,
    EVICTIONS_PER_ENTRY_MAX,
    INLINE_BYTES_MAX,
    IdempotencyLimits,
    uuid7_time_ms,
)
from raftdoc.statemachine.idempotency.sessions import SESSION_PREFIX
from raftdoc.statemachine.outcome import Idempotency, MultiCommandRequest, Outcome
from raftdoc.storage.keyspace import KeyKind
from raftdoc.storage.memory import MemoryEngine
from tests.statemachine.catalog.test_machine import CatalogRunner, _create_database_command
from tests.statemachine.histories import KEYS, MANY, MachineRunner, contents, document, entry, uuid7
from tests.support.long import scale_example_count

HOUR_MS = 3600 * 1000
NOW_MS = 1_700_000_000_000


def _put(key: str, number: int = 1, *, id_: str = "a", fingerprint: bytes = b"f" * 16, retention_ms: int = HOUR_MS):
    return commands.put("c", id_, document(id_, number), idempotency=Idempotency(key, fingerprint, retention_ms))


def _runner(requests_max: int = 1000, level: int = CLUSTER_VERSION_MAX, **bounds: int) -> MachineRunner:
    engine = MemoryEngine()
    request_bounds = IdempotencyLimits(requests_max, **bounds)
    return MachineRunner(DatabaseMachine(engine, KEYS, request_bounds=request_bounds), engine, level=level)


def _restart_runner(runner: MachineRunner, bounds: IdempotencyLimits) -> MachineRunner:
    machine = DatabaseMachine(runner.engine, KEYS, request_bounds=bounds)
    return MachineRunner(machine, runner.engine, level=runner.level)


def _record_count(runner: MachineRunner) -> tuple[int, int]:
    records = sum(1 for _ in runner.engine.scan(*KEYS.kind_range(KeyKind.DEDUP)))
    orders = (KeyKind.DEDUP_EXPIRY, KeyKind.DEDUP_KEPT, KeyKind.DEDUP_SESSION)
    return records, sum(1 for kind in orders for _ in runner.engine.scan(*KEYS.kind_range(kind)))


STEP = update_steps.update_step(id_key("a"))
CHANGE = update_steps.encode_change(update_steps.ChangeKind.UPDATE, {"$inc": {"n": 1}})
INDEX = parse_index_definition({"fields": {"n": 1}})
KEYED = {
    commands.put: ("c", "b", document("b", 1)),
    commands.create: ("c", "b", document("b", 1)),
    commands.create_many: ("c", [("b", document("b", 1)), ("a", document("a", 1))]),
    commands.put_many: ("c", [(uuid7(1_000), b"f" * 16, id_key("b"), document("b", 1))]),
    commands.delete: ("c", "a"),
    commands.modify: ("c", STEP, [CHANGE]),
    commands.write_many: ("c", [STEP], [CHANGE]),
    commands.transaction: ([], [("c", STEP)], [CHANGE]),
    commands.create_collection: ("d",),
    commands.set_collection: ("c", {"note": "kept"}),
    commands.drop_collection: ("c",),
    commands.rename_collection: ("c", "d"),
    commands.create_staging: ("d", "c"),
    commands.switch_collection: ("c", "d", 1, 0, None, b"{}"),
    commands.copy_capped: ("c", "d", 4096),
    commands.create_index: ("c", INDEX),
    commands.create_indexes: ("c", [INDEX]),
    commands.set_index: ("c", "n_1", {"hidden": True}),
    commands.rebuild_index: ("c", "n_1", None),
    commands.drop_index: ("c", "n_1"),
    commands.drop_index_with_fields: ("c", "n_1", INDEX.fields),
    commands.set_changes: (commands.ChangesAction.KEEP,),
    commands.begin_restore: (Index(7),),
    commands.close_database: ("shop",),
    commands.store_request_value: ("a choice",),
    commands.record_rejection: ("collection_not_found",),
}
"""Every database command that takes an idempotency key, with valid arguments."""
MORE = {commands.create_many: {"atomic": False}, commands.write_many: {"mode": update_steps.BulkMode.ORDERED}}
USER = {"keys": PasswordKeys(b"s" * 16, 4096, b"k" * 32, b"v" * 32), "grants": None, "must_exist": False}
KEYED_BY_A_NODE = [
    (partial(commands.set_user, "bob", roles=["root"], **USER), "ok"),
    (partial(commands.set_user, "bob", roles=["none"], **USER), "role_not_found"),
    (partial(commands.change_roles, "ada", granted=["read"], revoked=[]), "ok"),
    (partial(commands.set_role, "clerk", b"[]"), "ok"),
    (partial(commands.add_token, "web", "ada", b"h" * 32, roles=None, expires_ms=None), "ok"),
    (partial(commands.add_token, "web", "none", b"h" * 32, roles=None, expires_ms=None), "user_not_found"),
    (partial(commands.set_issuer, "web", Issuer("u", ("a",), ("read",), NO_QUOTA, NO_QUOTA)), "ok"),
    (partial(commands.set_ban, "none", "eve", is_banned=True), "issuer_not_found"),
    (partial(commands.set_issuer_keys, "none", [], expected=1), "precondition_failed"),
    (partial(commands.drop_access, commands.AccessKind.USER, "ada"), "last_administrator"),
    (
        partial(commands.add_node, ClusterId("x"), NodeId("n9"), StoreId("s"), http="", peer="", host=""),
        "other_cluster",
    ),
    (partial(commands.set_node_state, NodeId("n9"), "draining"), "node_not_found"),
    (partial(commands.begin_rebalancing, 3), "ok"),
    (partial(commands.set_backup, "shop", "s3://a"), "ok"),
    (partial(commands.set_backup, "none", "s3://a"), "database_not_found"),
    (partial(commands.change_policy, GroupId(1), {"replicas": 1}), "ok"),
    (partial(commands.change_policy, GroupId(9), {"replicas": 1}), "database_not_found"),
    (partial(commands.change_quota, "shop", {"bytes": 1 << 30}, QuotaSubject.EXISTING, may_raise=True), "ok"),
    (
        partial(commands.change_quota, "none", {"bytes": 1 << 30}, QuotaSubject.EXISTING, may_raise=True),
        "database_not_found",
    ),
]
"""Catalog commands to which the node adds an idempotency key, each with its expected outcome code."""


def test_every_command_that_takes_a_key_is_in_the_table() -> None:
    of_the_catalog = {commands.create_database, commands.rename_database, commands.drop_database}
    of_the_catalog |= {encode.func for encode, _ in KEYED_BY_A_NODE}
    of_the_catalog |= {commands.begin_split, commands.set_auto_split}
    of_primary = {commands.register_idempotency_key, commands.decide, commands.look_up_outcome}
    takes_key = {
        function
        for name, function in inspect.getmembers(commands, inspect.isfunction)
        if not name.startswith("_") and "idempotency" in inspect.signature(function).parameters
    }
    assert takes_key == KEYED.keys() | of_the_catalog | of_primary


@pytest.mark.parametrize("encode", KEYED, ids=lambda function: function.__name__)
def test_every_keyed_command_outcome_can_be_recorded_and_replayed(encode: Callable[..., bytes]) -> None:
    runner = _runner()
    runner.run_one(commands.put("c", "a", document("a", 1)))
    command = encode(*KEYED[encode], **MORE.get(encode, {}), idempotency=Idempotency("k", b"f" * 16, HOUR_MS))
    first = runner.run_one(command)
    assert runner.run_one(command) == first._replace(replayed=True)


@pytest.mark.parametrize(("encode", "code"), KEYED_BY_A_NODE)
def test_access_and_schedule_outcomes_can_be_recorded_and_replayed(encode: Callable[..., bytes], code: str) -> None:
    catalog = CatalogRunner()
    catalog.run(_create_database_command("shop"), commands.set_user("ada", roles=["root"], **USER))
    command = encode(idempotency=Idempotency("k", b"f" * 16, HOUR_MS))
    first = catalog.run_one(command)
    assert (first.code, catalog.run_one(command)) == (code, first._replace(replayed=True))


def test_same_key_replays_the_outcome_without_reapplying() -> None:
    runner = _runner()
    first = runner.run_one(_put("k"), time_ms=1_000)
    assert (first.code, first.created, first.replayed) == ("ok", True, False)
    runner.run_one(commands.put("c", "a", document("a", 7)), time_ms=2_000)
    again = runner.run_one(_put("k"), time_ms=3_000)
    assert again == first._replace(replayed=True)
    stored = runner.machine.get("c", id_key("a"))
    assert stored is not None
    assert stored.body == document("a", 7)


def test_same_key_twice_in_one_entry_is_done_once() -> None:
    runner = _runner()
    first, second = runner.run(_put("k"), _put("k"))
    assert second == first._replace(replayed=True)
    assert first.revision == 1 << 20


def test_recorded_outcome_survives_a_restart() -> None:
    runner = _runner()
    first = runner.run_one(_put("k"))
    runner = MachineRunner(DatabaseMachine(runner.engine, KEYS), runner.engine)
    assert runner.run_one(_put("k")) == first._replace(replayed=True)


def test_different_request_with_a_used_key_is_rejected_and_the_record_is_kept() -> None:
    runner = _runner()
    first = runner.run_one(_put("k"))
    other = runner.run_one(_put("k", 2, fingerprint=b"g" * 16))
    assert (other.code, other.replayed) == ("key_reused", False)
    assert runner.run_one(_put("k")) == first._replace(replayed=True)


@pytest.mark.parametrize(
    ("command", "code"),
    [
        (lambda key: commands.delete("c", "x", idempotency=key), "document_not_found"),
        (lambda key: commands.delete("none", "x", idempotency=key), "collection_not_found"),
        (lambda key: commands.create("c", "a", document("a", 2), idempotency=key), "duplicate_key"),
        (lambda key: commands.put("c", "a", document("a", 2), if_match=1, idempotency=key), "precondition_failed"),
        (lambda key: commands.create_collection("c", {"x": 1}, idempotency=key), "conflict"),
        (lambda key: commands.drop_collection("none", idempotency=key), "collection_not_found"),
    ],
)
def test_every_outcome_decided_at_apply_is_remembered(command, code) -> None:
    runner = _runner()
    runner.run_one(commands.put("c", "a", document("a", 1)))
    encoded = command(Idempotency("k", b"f" * 16))
    first = runner.run_one(encoded)
    assert first.code == code
    runner.run(commands.put("c", "x", document("x", 1)), commands.put("none", "x", document("x", 1)))
    assert runner.run_one(encoded) == first._replace(replayed=True)


def test_many_results_are_replayed_in_full() -> None:
    runner = _runner()
    runner.run_one(commands.put("c", "m0001", document("m0001", 1)))
    encoded = commands.create_many("c", MANY, atomic=False, idempotency=Idempotency("k", b"f" * 16))
    first = runner.run_one(encoded)
    assert first.data[:3] == (("ok", 2 << 20), ("duplicate_key", 0), ("ok", 2 << 20 | 1))
    assert runner.run_one(encoded) == first._replace(replayed=True)
    record = runner.machine.request_outcome("k")
    assert record is not None
    assert record.outcome == first


def test_recorded_outcome_of_the_largest_command_fits_its_size_limit() -> None:
    items = [(f"{number:x}", b"{}") for number in range(commands.CREATE_MANY_ITEMS_MAX)]
    runner = _runner()
    runner.run_one(commands.create_many("c", items[1:], atomic=False))
    encoded = commands.create_many("c", items, atomic=False, idempotency=Idempotency("k", b"f" * 16))
    first = runner.run_one(encoded)
    assert len(first.data) == commands.CREATE_MANY_ITEMS_MAX
    stored = runner.engine.get(KEYS.idempotency_key("k"))
    assert stored is not None
    assert len(stored) <= IDEMPOTENCY_ANSWER_BYTES_MAX
    assert runner.run_one(encoded) == first._replace(replayed=True)


PADDED: JsonValue = {"$binary": {"base64": "AAAA" + "=" * 3 * IDEMPOTENCY_ANSWER_BYTES_MAX, "subType": "00"}}
"""A value with a short index key but very long JSON."""


def test_duplicate_key_error_with_a_long_value_is_recorded_and_replayed() -> None:
    runner = _runner()
    runner.run_one(commands.create_index("c", parse_index_definition({"fields": {"a": 1}, "unique": True})))
    runner.run_one(commands.put("c", 1, encode_json({"_id": 1, "a": PADDED})))
    encoded = commands.put("c", 2, encode_json({"_id": 2, "a": PADDED}), idempotency=Idempotency("k", b"f" * 16))
    first = runner.run_one(encoded)
    assert first.code == "duplicate_key"
    assert runner.run_one(encoded) == first._replace(replayed=True)


def test_upsert_returning_a_long_id_is_recorded_and_replayed() -> None:
    runner = _runner()
    step = update_steps.replace_step(id_key(check_id(PADDED)), encode_json({"_id": PADDED}), upsert=True)
    encoded = commands.modify("c", step, idempotency=Idempotency("k", b"f" * 16))
    first = runner.run_one(encoded)
    assert first.created
    assert runner.run_one(encoded) == first._replace(replayed=True)


@given(st.lists(st.booleans(), max_size=20), st.integers(1, 1 << 60))
def test_bulk_results_survive_a_round_trip_through_the_compact_form(created, first_revision) -> None:
    results, revision = [], first_revision
    for is_created in created:
        results.append(("ok", revision) if is_created else ("duplicate_key", 0))
        revision += is_created
    assert expand_data(*compact_data(tuple(results))) == tuple(results)


@pytest.mark.parametrize("data", [None, 7, "x", [1, 2], {"a": 1}])
def test_plain_data_survives_a_round_trip_through_the_compact_form(data) -> None:
    assert expand_data(*compact_data(data)) == data


def test_record_stores_its_expiry_time() -> None:
    runner = _runner()
    outcome = runner.run_one(_put("k", retention_ms=5_000), time_ms=1_000)
    record = runner.machine.request_outcome("k")
    assert record is not None
    assert (record.key, record.fingerprint, record.expires_ms) == ("k", b"f" * 16, 6_000)
    assert record.outcome == outcome
    assert runner.machine.request_outcome("other") is None
    assert Idempotency("k", b"").retention_ms == IDEMPOTENCY_RETENTION_MS


def test_plain_key_is_done_again_after_retention_and_not_before() -> None:
    runner = _runner()
    runner.run_one(_put("k", retention_ms=5_000), time_ms=1_000)
    assert runner.run_one(_put("k"), time_ms=5_999).replayed
    again = runner.run_one(_put("k"), time_ms=6_000)
    assert (again.code, again.replayed, again.created) == ("ok", False, False)


def test_records_expire_by_log_time_only_when_an_entry_is_applied() -> None:
    runner = _runner()
    runner.run_one(_put("k", retention_ms=5_000), time_ms=1_000)
    assert runner.machine.request_outcome("k") is not None
    runner.run(time_ms=6_000)
    assert runner.machine.request_outcome("k") is None
    assert _record_count(runner) == (0, 0)


def test_known_uuid7_is_replayed_whatever_the_horizon() -> None:
    runner = _runner(requests_max=1)
    late, early = uuid7(NOW_MS + 50), uuid7(NOW_MS - HOUR_MS)
    runner.run(_put(late), _put(early), time_ms=NOW_MS)
    runner.run(time_ms=NOW_MS + 50)
    assert runner.machine.request_outcome(late) is None
    assert runner.run_one(_put(early), time_ms=NOW_MS + 50).replayed


def test_unknown_uuid7_at_or_below_the_horizon_is_expired_and_one_above_is_done() -> None:
    runner = _runner()
    runner.run_one(_put(uuid7(NOW_MS - 10), retention_ms=1_000), time_ms=NOW_MS)
    for time_ms in (NOW_MS - 10, NOW_MS - 5_000):
        refused = runner.run_one(_put(uuid7(time_ms, 1)), time_ms=NOW_MS + 1_000)
        assert (refused.code, refused.replayed) == ("key_expired", False)
    assert runner.run_one(_put(uuid7(NOW_MS - 9)), time_ms=NOW_MS + 1_000).code == "ok"


def test_evicted_uuid7_key_is_never_executed_again() -> None:
    runner = _runner()
    key = uuid7(NOW_MS)
    runner.run_one(_put(key, retention_ms=1_000), time_ms=NOW_MS)
    refused = runner.run_one(_put(key, retention_ms=1_000), time_ms=NOW_MS + 1_000)
    assert refused.code == "key_expired"
    runner = MachineRunner(DatabaseMachine(runner.engine, KEYS), runner.engine)
    assert runner.run_one(_put(key), time_ms=NOW_MS + 2_000).code == "key_expired"


def test_update_by_filter_continues_after_its_first_records_are_evicted() -> None:
    """All its chunks have keys with the same timestamp, but may arrive minutes after the first."""
    runner, key = _runner(requests_max=2), uuid7(NOW_MS)

    def send_chunk(number: int) -> str:
        derived = f"{key}{DERIVED_KEY_SEPARATOR}{number}" if number else key
        idempotency = Idempotency(derived, b"f" * 16, HOUR_MS)
        mode = update_steps.BulkMode.UNORDERED
        command = commands.write_many("c", [STEP], [CHANGE], mode=mode, resume=b"here", idempotency=idempotency)
        return runner.run_one(command, time_ms=NOW_MS).code

    runner.run_one(commands.put("c", "a", document("a", 1)), time_ms=NOW_MS)
    assert [send_chunk(number) for number in range(5)] == ["ok"] * 5
    assert send_chunk(0) == "key_expired"
    for later_ms in range(1, 4):
        assert runner.run_one(_put(uuid7(NOW_MS + later_ms), id_="b"), time_ms=NOW_MS + later_ms).is_ok
    assert [send_chunk(number) for number in (4, 5, 6)] == ["key_expired"] * 3


def test_old_uuid7_key_is_accepted_while_nothing_was_evicted() -> None:
    runner = _runner()
    assert runner.run_one(_put(uuid7(NOW_MS - 30 * 24 * HOUR_MS)), time_ms=NOW_MS).code == "ok"


def test_uuid7_more_than_five_minutes_ahead_is_rejected_and_not_recorded() -> None:
    runner = _runner()
    ahead = uuid7(NOW_MS + IDEMPOTENCY_KEY_AHEAD_MS_MAX + 1)
    assert runner.run_one(_put(ahead), time_ms=NOW_MS).code == "key_ahead"
    assert runner.run_one(_put(ahead), time_ms=NOW_MS + 1).code == "ok"


@pytest.mark.parametrize(
    ("key", "time_ms"),
    [
        ("018bcfe5-6800-7abc-8def-000000000000", 1_700_000_000_000),
        ("018BCFE5-6800-7ABC-BDEF-000000000000", 1_700_000_000_000),
        ("018bcfe5-6800-7abc-8def-000000000000\x1f12", 1_700_000_000_000),
        ("018bcfe5-6800-7abc-8def-000000000000#12", None),
        ("018bcfe5-6800-4abc-8def-000000000000", None),
        ("018bcfe5-6800-7abc-cdef-000000000000", None),
        ("018bcfe568007abc8def000000000000", None),
        ("018bcfe5-6800-7abc-8def-000000000000\n", None),
        ("order-7", None),
    ],
)
def test_only_a_uuid7_carries_its_time(key, time_ms) -> None:
    assert uuid7_time_ms(key) == time_ms


@pytest.mark.parametrize(
    ("level", "make_key"), [(1, "k{}".format), (CLUSTER_VERSION_MAX, lambda number: uuid7(1, number))]
)
def test_record_count_is_bounded_and_the_oldest_are_evicted_first(level, make_key) -> None:
    runner = _runner(requests_max=3, level=level)
    keys = [make_key(number) for number in range(10)]
    runner.run(*map(_put, keys))
    runner.run()
    assert _record_count(runner) == (3, 3)
    assert [key for key in keys if runner.machine.request_outcome(key)] == keys[-3:]


@pytest.mark.parametrize("level", range(Feature.RETAINED_KEYS, CLUSTER_VERSION_MAX + 1))
def test_custom_key_is_retained_until_expiry_however_many_keys_follow(level: int) -> None:
    runner = _runner(requests_max=3, level=level)
    first = runner.run_one(_put("order-17"))
    for number in range(200):
        runner.run_one(_put(f"k{number}" if number % 2 else uuid7(1, number)))
        assert _record_count(runner)[0] <= 2 + 3 + number // 2 + 1
    assert runner.run_one(_put("order-17"), time_ms=HOUR_MS) == first._replace(replayed=True)
    assert not runner.run_one(_put("order-17"), time_ms=HOUR_MS + 1_000).replayed
    assert runner.machine.digest() == recompute_digest(runner.engine, KEYS)


def test_new_custom_key_is_rejected_at_capacity_and_accepted_after_others_expire() -> None:
    runner = _runner(requests_max=2, kept_bytes=500)
    outcomes = [runner.run_one(_put(f"k{number}")) for number in range(20)]
    done = [outcome for outcome in outcomes if outcome.is_ok]
    assert [outcome.code for outcome in outcomes] == ["ok"] * len(done) + ["keys_full"] * (20 - len(done))
    assert 3 < len(done) < 15
    assert [runner.run_one(_put(f"k{number}")) for number in range(len(done))] == [
        each._replace(replayed=True) for each in done
    ]
    assert runner.run_one(_put(uuid7(1_000))).code == "ok"
    assert runner.run_one(_put("k0\x1f1")).code == "ok", "what has begun goes on"
    assert runner.run_one(_put(f"k{len(done)}"), time_ms=HOUR_MS + 1_000).code == "ok"


def _put_as(owner: str, key: str) -> bytes:
    return commands.put("c", "a", document("a", 1), idempotency=Idempotency(key, b"f" * 16, HOUR_MS, owner=owner))


@pytest.mark.parametrize("prefix", ["", SESSION_PREFIX])
def test_users_who_fill_the_key_capacity_leave_some_for_the_next_user(prefix: str) -> None:
    bounds, counts = IdempotencyLimits(2, kept_bytes=10_000), []
    runner = _restart_runner(_runner(), bounds)
    for user in ("bob", "eve", "ada", ""):
        codes = [runner.run_one(_put_as(user, f"{prefix}{user}{number}")).code for number in range(200)]
        counts.append(codes.index("keys_full"))
        runner = _restart_runner(runner, bounds)
    assert counts[0] > 4 * counts[1] > 4 * counts[2] > counts[3] == 0
    assert runner.run_one(_put_as("bob", f"{prefix}bob0")).replayed
    assert runner.machine.digest() == recompute_digest(runner.engine, KEYS)
    runner.run(time_ms=2 * HOUR_MS)
    assert not list(runner.engine.scan(*KEYS.kind_range(KeyKind.DEDUP_OWNER)))


def test_a_burst_that_overshoots_the_key_capacity_does_not_reject_other_users() -> None:
    runner = _runner(requests_max=100, kept_bytes=1_000)
    for key in [f"k{number}" for number in range(100)] + [uuid7(1, number) for number in range(101)]:
        assert runner.run_one(_put_as("bob", key)).is_ok
    assert [runner.run_one(_put_as(user, "new")).code for user in ("bob", "ada")] == ["keys_full", "ok"]


def test_a_flood_of_postdated_keys_does_not_expire_the_new_keys_of_other_users() -> None:
    runner = _runner(requests_max=2)
    for now_ms in range(NOW_MS, NOW_MS + 600_000, 10_000):
        for number in range(5):
            runner.run_one(_put_as("bob", uuid7(now_ms + 100_000, number)), time_ms=now_ms)
        assert runner.run_one(_put_as("ada", uuid7(now_ms - 5, 9)), time_ms=now_ms).code == "ok"
    assert _record_count(runner)[0] <= 6 * 17


@pytest.mark.parametrize(("retention_ms", "kept_ms"), [(HOUR_MS, IDEMPOTENCY_KEY_AGE_MS_MIN), (100, 100)])
def test_uuid7_of_a_user_is_evicted_at_the_minimum_age_or_at_its_expiry(retention_ms: int, kept_ms: int) -> None:
    runner, key = _runner(requests_max=0), Idempotency(uuid7(NOW_MS), b"f" * 16, retention_ms, owner="bob")
    write = commands.put("c", "a", document("a", 1), idempotency=key)
    codes = [runner.run_one(write, time_ms=NOW_MS + age_ms).code for age_ms in (0, kept_ms - 1, kept_ms)]
    assert codes == ["ok", "ok", "key_expired"]


def test_long_lived_key_does_not_block_eviction_of_expired_session_keys() -> None:
    bounds = IdempotencyLimits(2, kept_bytes=1_500)
    runner = _restart_runner(_runner(), bounds)
    runner.run_one(_put("upload"))
    for second in range(1, 60):
        assert (
            runner.run_one(_put(f"{SESSION_PREFIX}{second}", retention_ms=9_000), time_ms=second * 1_000).code == "ok"
        )
        assert runner.run_one(_put(f"{SESSION_PREFIX}{max(1, second - 8)}"), time_ms=second * 1_000).replayed
        runner = runner if second % 7 else _restart_runner(runner, bounds)
    assert _record_count(runner) == (10, 10)
    assert runner.run_one(_put("upload"), time_ms=60_000).replayed
    assert runner.machine.digest() == recompute_digest(runner.engine, KEYS)
    runner.run(time_ms=HOUR_MS + 1_000)
    assert _record_count(runner) == (0, 0)


def test_records_are_evicted_to_stay_within_the_byte_budget() -> None:
    runner = _runner(recent_bytes=4_000)
    for number in range(100):
        runner.run_one(_put(uuid7(1, number)))
    runner.run()
    assert 10 < _record_count(runner)[0] < 60


def _find_and_delete_large(runner: MachineRunner, number: int, time_ms: int = 1_000) -> Outcome:
    """Delete and return a document that is too large to store inline in a record."""
    step = update_steps.delete_step(id_key(f"{number}"))
    key = Idempotency(f"large-{number}", b"f" * 16, HOUR_MS)
    return runner.run_one(commands.modify("c", step, answer=ReturnDocument.BEFORE, idempotency=key), time_ms=time_ms)


def test_large_returned_documents_are_replayed_until_their_budget_is_exceeded() -> None:
    bounds = IdempotencyLimits(answer_bytes=5 * INLINE_BYTES_MAX)
    engine = MemoryEngine()
    runner = MachineRunner(DatabaseMachine(engine, KEYS, request_bounds=bounds), engine)
    for number in range(8):
        runner.run_one(commands.put("c", f"{number}", b'{"_id":"%d","t":"%b"}' % (number, b"x" * INLINE_BYTES_MAX)))
    first = [_find_and_delete_large(runner, number) for number in range(8)]
    runner = _restart_runner(runner, bounds)
    runner.run()
    again = [_find_and_delete_large(runner, number) for number in range(8)]
    assert all(outcome.replayed and outcome.is_ok for outcome in again)
    assert [outcome.data["is_forgotten"] for outcome in again] == [True] * 4 + [False] * 4
    assert [outcome.data["document"] for outcome in again[4:]] == [outcome.data["document"] for outcome in first[4:]]
    assert runner.machine.digest() == recompute_digest(runner.engine, KEYS)
    runner.run(time_ms=HOUR_MS + 1_000)
    assert not list(engine.scan(*KEYS.kind_range(KeyKind.ANSWER)))
    assert not list(engine.scan(*KEYS.kind_range(KeyKind.ANSWER_EXPIRY)))


def test_custom_keys_from_cluster_version_1_are_retained_until_expiry_after_upgrade() -> None:
    runner = _runner(requests_max=3, level=1)
    runner.run(*(_put(f"k{number}") for number in range(6)))
    runner.run()
    assert [key for key in ("k2", "k3") if runner.machine.request_outcome(key)] == ["k3"]
    runner.level = CLUSTER_VERSION_MAX
    for number in range(6, 12):
        runner.run_one(_put(f"k{number}"))
    runner.run()
    assert all(runner.run_one(_put(f"k{number}"), time_ms=2_000).replayed for number in range(3, 12))
    assert runner.machine.digest() == recompute_digest(runner.engine, KEYS)
    runner.run(time_ms=HOUR_MS + 1_000)
    assert _record_count(runner) == (0, 0)


def test_reused_expired_custom_key_ignores_leftover_records_of_its_earlier_request() -> None:
    """A daily job sends its bulk with the same key. Yesterday's second chunk must not count as today's."""
    runner = _runner(requests_max=1)

    def send(number: int, time_ms: int, fingerprint: bytes = b"f" * 16) -> bool:
        first = Idempotency("daily", fingerprint, HOUR_MS, MultiCommandRequest(2, 2, False))
        key = first if number == 0 else Idempotency("daily\x1f1", fingerprint, HOUR_MS)
        items = [(f"{number}", document(f"{number}", 1))]
        outcome = runner.run_one(commands.create_many("c", items, atomic=False, idempotency=key), time_ms=time_ms)
        assert outcome.is_ok
        assert runner.machine.digest() == recompute_digest(runner.engine, KEYS)
        records, places = _record_count(runner)
        assert records == places
        return outcome.replayed

    assert [send(0, 1_000), send(1, 9_000), send(1, 9_500)] == [False, False, True]
    day = HOUR_MS + 2_000
    assert send(0, day, b"g" * 16) is False
    assert runner.machine.request_outcome("daily\x1f1") is None
    assert [send(1, day + 1, b"g" * 16), send(1, day + 2, b"g" * 16)] == [False, True]
    assert send(1, day + 20_000, b"g" * 16), "it stays its own time, not that of what it replaced"
    runner.run(time_ms=day + HOUR_MS + 1)
    assert _record_count(runner) == (0, 0)


@pytest.mark.parametrize("retention_ms", [1, HOUR_MS], ids=["expired", "over the cap"])
def test_key_ahead_of_log_time_does_not_shut_out_the_keys_of_others(retention_ms) -> None:
    """The record of a client with a fast clock is not evicted until log time reaches the key's timestamp."""
    runner = _runner(requests_max=3)
    ahead_ms = NOW_MS + 4 * 60 * 1000
    assert runner.run_one(_put(uuid7(ahead_ms), retention_ms=retention_ms), time_ms=NOW_MS).code == "ok"
    for number in range(10):
        assert runner.run_one(_put(uuid7(NOW_MS + number, number)), time_ms=NOW_MS + number).code == "ok"
    assert runner.run_one(_put(uuid7(ahead_ms), retention_ms=retention_ms), time_ms=NOW_MS + 10).replayed
    runner.run(time_ms=ahead_ms)
    assert _record_count(runner) == (3, 3)
    assert runner.run_one(_put(uuid7(ahead_ms), retention_ms=retention_ms), time_ms=ahead_ms).code == "key_expired"


def test_records_of_the_same_millisecond_are_evicted_in_log_order() -> None:
    runner = _runner(requests_max=2, level=1)
    runner.run(*(_put(key) for key in ("z", "a", "m", "b")))
    runner.run()
    kept = [key for key in "zamb" if runner.machine.request_outcome(key)]
    assert kept == ["m", "b"]


def test_eviction_is_bounded_per_entry_and_expired_records_replay_at_cluster_version_1() -> None:
    runner = _runner(requests_max=10_000, level=1)
    total = EVICTIONS_PER_ENTRY_MAX + 10
    runner.run(*(_put(f"k{number}", retention_ms=1) for number in range(total)))
    last = f"k{total - 1}"
    assert runner.run_one(_put(last), time_ms=HOUR_MS).replayed
    assert _record_count(runner) == (10, 10)
    assert not runner.run_one(_put(last), time_ms=HOUR_MS).replayed
    assert _record_count(runner) == (1, 1)


@pytest.mark.parametrize("is_uuid", [False, True])
def test_eviction_is_bounded_per_entry_and_only_expired_uuid7_records_still_replay(is_uuid: bool) -> None:
    runner, last = _runner(requests_max=10_000), uuid7(500) if is_uuid else "last"
    runner.run(*(_put(key, retention_ms=1) for key in [*map(str, range(EVICTIONS_PER_ENTRY_MAX + 9)), last]))
    assert runner.run_one(_put(last), time_ms=HOUR_MS).replayed is is_uuid
    assert _record_count(runner) == (10, 10)


@pytest.mark.parametrize("requests_max", [0, 1000])
def test_custom_key_expiring_before_an_older_record_is_reusable_with_a_new_retention(requests_max: int) -> None:
    runner = _runner(requests_max)
    runner.run_one(commands.put("c", "a", b'{"_id":"a","t":"%b"}' % (b"x" * INLINE_BYTES_MAX)))
    runner.run(_put("older", id_="b"), _put("k", id_="b", retention_ms=1))
    again = commands.modify(
        "c", STEP, [CHANGE], answer=ReturnDocument.AFTER, idempotency=Idempotency("k", bytes(16), HOUR_MS)
    )
    first = runner.run_one(again, time_ms=9_000)
    assert (first.code, first.replayed) == ("ok", False)
    assert len(list(runner.engine.scan(*KEYS.kind_range(KeyKind.ANSWER)))) == 1
    replay = runner.run_one(again, time_ms=HOUR_MS + 8_999)
    assert (replay.replayed, replay.data["document"]) == (True, first.data["document"])
    assert _record_count(runner) == (1, 1)
    assert runner.machine.digest() == recompute_digest(runner.engine, KEYS)
    runner.run(time_ms=HOUR_MS + 9_000)
    assert _record_count(runner) == (0, 0)


def test_later_chunk_with_a_shorter_retention_is_replayed_as_long_as_the_first_chunk() -> None:
    runner, later = _runner(), _put(f"k{DERIVED_KEY_SEPARATOR}1", retention_ms=1)
    runner.run(_put("k"), later)
    assert runner.run_one(later, time_ms=HOUR_MS).replayed


@pytest.mark.parametrize("requests_max", [1, 10_000])
@pytest.mark.parametrize("prefix", ["k", SESSION_PREFIX])
def test_idle_group_requests_cleanup_entries_until_all_expired_records_are_evicted(
    requests_max: int, prefix: str
) -> None:
    runner, total = _runner(requests_max), 2 * EVICTIONS_PER_ENTRY_MAX + 10
    runner.run(*(_put(f"{prefix}{number}") for number in range(total)))
    for _ in range(3):
        runner.run_one(commands.sweep(1))
    assert not runner.machine.needs_sweep(HOUR_MS)
    for _ in range(3):
        assert runner.machine.needs_sweep(2 * HOUR_MS)
        runner.run_one(commands.sweep(1), time_ms=2 * HOUR_MS)
    assert not runner.machine.needs_sweep(2 * HOUR_MS)
    assert not runner.run_one(_put(f"{prefix}{total - 1}"), time_ms=2 * HOUR_MS).replayed


@pytest.mark.parametrize("prefix", ["k", SESSION_PREFIX])
def test_eviction_by_the_record_limit_is_independent_of_apply_batching(prefix: str) -> None:
    entries = [
        entry(index, [_put(f"{prefix}{index}-{n}", id_=f"{n}") for n in range(3)], 1_000) for index in range(1, 20)
    ]
    engines = [MemoryEngine(), MemoryEngine()]
    DatabaseMachine(engines[0], KEYS, request_bounds=IdempotencyLimits(4)).apply(entries)
    machine = DatabaseMachine(engines[1], KEYS, request_bounds=IdempotencyLimits(4))
    for one in entries:
        machine.apply([one])
    assert contents(engines[0]) == contents(engines[1])


def test_closed_database_still_replays_recorded_outcomes() -> None:
    runner = _runner()
    first = runner.run_one(_put("k"))
    runner.run_one(commands.close_database("shop"))
    assert runner.run_one(_put("k")) == first._replace(replayed=True)
    assert runner.run_one(_put("k2")).code == "database_not_found"


class KeyedWrite(NamedTuple):
    """One keyed write: the key's number and kind, the delay since the previous write, and the retention."""

    number: int
    is_uuid: bool
    pause_ms: int
    retention_ms: int
    is_restart: bool = False


attempts = st.builds(
    KeyedWrite,
    st.integers(0, 30),
    st.booleans(),
    st.sampled_from([0, 10, 100, 300]),
    st.sampled_from([0, 200, 4_000, 4_000]),
    st.sampled_from([False] * 9 + [True]),
)
A_PLAIN_KEY_FORGOTTEN_AFTER_A_UUID7 = [
    KeyedWrite(0, is_uuid=True, pause_ms=0, retention_ms=0),
    KeyedWrite(0, is_uuid=False, pause_ms=0, retention_ms=0),
    KeyedWrite(0, is_uuid=True, pause_ms=0, retention_ms=0),
]
"""The second key has no timestamp to advance the horizon to. The third write is a retry of the first."""


@settings(max_examples=scale_example_count(300))
@example(A_PLAIN_KEY_FORGOTTEN_AFTER_A_UUID7, 0)
@given(st.lists(attempts, min_size=10, max_size=60), st.sampled_from([0, 0, 10, 20]))
def test_no_key_is_executed_twice_within_its_retention(attempts: list[KeyedWrite], level_1_count: int) -> None:
    """Compare with a model that never evicts, across evictions, restarts and the upgrade from cluster version 1.

    A UUIDv7 key executes at most once, ever. A custom key executes at most once within its retention, unless cluster
    version 1 evicted it. A replay always returns the first outcome.
    """
    bounds = IdempotencyLimits(2, recent_bytes=1_000, kept_bytes=100)
    engine = MemoryEngine()
    runner = MachineRunner(DatabaseMachine(engine, KEYS, request_bounds=bounds), engine, level=1)
    done: dict[str, tuple[Outcome, int]] = {}
    now = NOW_MS
    for position, attempt in enumerate(attempts):
        if position == level_1_count:
            runner.level = CLUSTER_VERSION_MAX
            # The first command at a new version raises the version. Evictions earlier in its entry follow the old
            # version.
            runner.run_one(commands.put("c", "a", document("a", 0)), time_ms=now)
            done = {key: known for key, known in done.items() if runner.machine.request_outcome(key) or len(key) > 3}
        if attempt.is_restart:
            runner = _restart_runner(runner, bounds)
        now += attempt.pause_ms
        key = uuid7(NOW_MS + 100 * attempt.number) if attempt.is_uuid else f"k{attempt.number}"
        outcome = runner.run_one(_put(key, retention_ms=attempt.retention_ms), time_ms=now)
        first, expires_ms = done.get(key, (None, 0))
        if outcome.replayed:
            assert first is not None
            assert outcome == first._replace(replayed=True)
        elif outcome.code == "ok":
            assert first is None or (not attempt.is_uuid and (now >= expires_ms or runner.level == 1)), key
            done[key] = outcome, now + attempt.retention_ms
        else:
            assert outcome.code == ("key_expired" if attempt.is_uuid else "keys_full")
    assert runner.machine.digest() == recompute_digest(runner.engine, KEYS)


def test_chunk_with_a_uuid7_key_is_recorded_even_if_it_arrives_before_the_first_chunk() -> None:
    """Release 0.1.0 sends all chunks of a bulk concurrently, so the first may be retried only after the upgrade."""
    runner, key = _runner(requests_max=10), "00000000-03e8-7abc-8def-0123456789ab"

    def send(idempotency: Idempotency, time_ms: int) -> Outcome:
        items = [(f"{time_ms}", document(f"{time_ms}", 1))]
        return runner.run_one(commands.create_many("c", items, atomic=False, idempotency=idempotency), time_ms=time_ms)

    second = Idempotency(f"{key}\x1f1", b"f" * 16, HOUR_MS)
    assert send(second, 1_000).is_ok
    assert send(Idempotency(key, b"f" * 16, HOUR_MS, MultiCommandRequest(2, 2, False)), 2_000).is_ok
    assert send(second, 3_000).replayed
