"""Schema validation at apply time: it covers every kind of write, and is the same on all replicas."""

from __future__ import annotations

from typing import Any

import orjson
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.document import id_key, with_id
from raftdoc.errors import InvalidCursor
from raftdoc.levels import CLUSTER_VERSION_MAX, Feature
from raftdoc.limits import APPLY_EFFORT_US_MAX
from raftdoc.locales.collators import collation_tables_version
from raftdoc.query.collections.options import build_initial_options, merge_options
from raftdoc.query.context import EvaluationContext
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.plans.position_token import CursorPosition
from raftdoc.query.reads.answers import FindResult, make_violations_work
from raftdoc.query.reads.requests import ViolationsQuery
from raftdoc.statemachine import commands
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.digest import recompute_digest
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import BulkMode, ChangeKind, decode_results
from raftdoc.statemachine.effort import EffortExceeded
from raftdoc.statemachine.outcome import Idempotency, Outcome
from raftdoc.storage.memory import MemoryEngine
from tests.statemachine.histories import KEYS, MachineRunner, contents, entry
from tests.support.long import scale_example_count

QTY = {"properties": {"qty": {"type": "integer", "minimum": 0}}}
TOLD = "/qty must be at least 0, not -1"
REASON = {"detail": TOLD, "pointer": "/qty", "rule": "/properties/qty/minimum"}


def body(id: str, **members: Any) -> bytes:
    return with_id(orjson.dumps(members), id)


def runner_with_schema(on_violation: str = "refuse", schema: Any = QTY) -> MachineRunner:
    """Return a runner whose collection has a schema and the document `a`."""
    runner = MachineRunner()
    options = {"schema": schema, "on_violation": on_violation}
    assert runner.run_one(commands.create_collection("c", merge_options({}, options))).created
    assert runner.run_one(commands.put("c", "a", body("a", qty=1))).is_ok
    return runner


def change(kind: ChangeKind, what: Any) -> Any:
    return [update_steps.encode_change(kind, what)]


UPDATE = change(ChangeKind.UPDATE, {"$inc": {"qty": -2}})
UPSERT = change(ChangeKind.UPDATE, {"$set": {"qty": -1}})
ONE_BY_ONE = {
    "put": commands.put("c", "a", body("a", qty=-1)),
    "put if": commands.put("c", "b", body("b", qty=-1), if_none_match=True),
    "create": commands.create("c", "b", body("b", qty=-1)),
    "create all": commands.create_many("c", [("b", body("b")), ("d", body("d", qty=-1))], atomic=True),
    "update": commands.modify("c", update_steps.update_step(id_key("a")), UPDATE),
    "upsert": commands.modify("c", update_steps.update_step(id_key("b"), base=body("b")), UPSERT),
    "merge patch": commands.modify(
        "c", update_steps.update_step(id_key("a")), change(ChangeKind.MERGE_PATCH, {"qty": -1})
    ),
    "JSON patch": commands.modify(
        "c",
        update_steps.update_step(id_key("a")),
        change(ChangeKind.JSON_PATCH, [{"op": "replace", "path": "/qty", "value": -1}]),
    ),
    "replace": commands.modify("c", update_steps.replace_step(id_key("a"), body("a", qty=-1))),
    "transaction": commands.transaction(
        [],
        [
            ("other", update_steps.insert_step("b", body("b", qty=-1))),
            ("c", update_steps.insert_step("b", body("b", qty=-1))),
        ],
    ),
    "all or none": commands.write_many(
        "c",
        [update_steps.insert_step("b", body("b")), update_steps.update_step(id_key("a"))],
        UPDATE,
        mode=BulkMode.ATOMIC,
    ),
}
MANY = {
    "create many": commands.create_many("c", [("b", body("b")), ("d", body("d", qty=-1))], atomic=False),
    "bulk": commands.write_many(
        "c",
        [update_steps.insert_step("b", body("b")), update_steps.update_step(id_key("a"))],
        UPDATE,
        mode=BulkMode.UNORDERED,
    ),
}


def violation_details(outcome: Outcome) -> Any:
    return {name: value for name, value in outcome.data.items() if name != "position"}


@pytest.mark.parametrize("way", ONE_BY_ONE)
def test_write_that_violates_the_schema_is_rejected_and_changes_nothing(way: str) -> None:
    runner = runner_with_schema()
    before = runner.machine.collection("c")
    outcome = runner.run_one(ONE_BY_ONE[way])
    assert (outcome.code, violation_details(outcome)) == ("schema_violation", REASON)
    assert runner.machine.collection("c") == before


def test_bulk_writes_only_the_documents_that_match_the_schema() -> None:
    created = runner_with_schema().run_one(MANY["create many"])
    assert [result[0] for result in created.data] == ["ok", "schema_violation"]
    assert created.data[1][2] == TOLD
    results = decode_results(runner_with_schema().run_one(MANY["bulk"]).data["results"])
    assert [(result.code, result.reason) for result in results] == [("ok", None), ("schema_violation", REASON)]


@pytest.mark.parametrize("way", [*ONE_BY_ONE, *MANY])
def test_warn_mode_writes_everything_and_reports_the_violations(way: str) -> None:
    runner = runner_with_schema("warn")
    outcome = runner.run_one((ONE_BY_ONE | MANY)[way])
    assert (outcome.code, outcome.violations) == ("ok", (1, TOLD))
    assert runner.run_one(commands.put("c", "e", body("e"))).violations is None


def test_document_rejected_by_an_index_is_not_reported_as_a_schema_violation() -> None:
    runner = runner_with_schema("warn")
    unique = parse_index_definition({"fields": {"qty": 1}, "unique": True})
    runner.run_one(commands.create_index("c", unique))
    runner.run_one(commands.build_index("c", 1, 1, b"", None))
    items = [(id, body(id, qty=-1)) for id in "bc"]
    outcome = runner.run_one(commands.create_many("c", items, atomic=False))
    assert [result[0] for result in outcome.data] == ["ok", "duplicate_key"]
    assert outcome.violations == (1, TOLD)


def test_schema_rejection_is_replayed_for_its_idempotency_key() -> None:
    runner, key = runner_with_schema(), Idempotency("k", bytes(16))
    command = commands.put("c", "a", body("a", qty=-1), idempotency=key)
    first = runner.run_one(command)
    assert runner.run_one(commands.set_collection("c", {"schema": None})).is_ok
    assert runner.run_one(command) == first._replace(replayed=True)


def test_existing_invalid_document_can_be_deleted_or_fixed() -> None:
    runner = MachineRunner()
    runner.run(*[commands.put("c", id, body(id, qty=-1, n=1)) for id in ("a", "b")])
    assert runner.run_one(commands.set_collection("c", {"schema": QTY})).is_ok
    assert (
        runner.run_one(commands.modify("c", update_steps.update_step(id_key("a")), UPDATE)).code == "schema_violation"
    )
    assert runner.run_one(commands.put("c", "a", body("a", qty=0))).is_ok
    assert runner.run_one(commands.delete("c", "b")).is_ok


def test_options_change_one_by_one_and_survive_a_restart() -> None:
    runner = runner_with_schema()
    assert runner.run_one(commands.set_collection("c", {"on_violation": "warn"})).is_ok
    assert runner.machine.collection("c").options == {"schema": QTY, "on_violation": "warn"}
    again = MachineRunner(DatabaseMachine(runner.engine, KEYS), runner.engine)
    assert again.run_one(commands.put("c", "a", body("a", qty=-1))).violations == (1, TOLD)
    assert again.run_one(commands.set_collection("c", {"schema": None})).is_ok
    assert again.machine.collection("c").options == {}
    assert again.run_one(commands.put("c", "a", body("a", qty=-1))).violations is None
    refused = again.run_one(commands.set_collection("c", {"on_violation": "warn"}))
    assert (refused.code, refused.data["pointer"]) == ("invalid_request", "/on_violation")
    assert again.run_one(commands.set_collection("none", {"schema": QTY})).code == "collection_not_found"
    assert again.machine.digest() == recompute_digest(again.engine, KEYS)


def test_slow_validation_is_moved_off_the_event_loop() -> None:
    engine = MemoryEngine()
    machine = DatabaseMachine(engine, KEYS, effort_max=APPLY_EFFORT_US_MAX)
    numbers = {"properties": {"a": {"items": {"allOf": [{"minimum": 0}] * 20}}}}
    machine.apply([entry(1, [commands.create_collection("c", merge_options({}, {"schema": numbers}))])])
    write = entry(2, [commands.put("c", "a", body("a", a=list(range(2000))))])
    with pytest.raises(EffortExceeded):
        machine.apply([write])
    machine.compute_next_entry(write)
    assert machine.apply([write])[0][0].is_ok


def test_ordinary_documents_are_validated_on_the_loop() -> None:
    machine = DatabaseMachine(MemoryEngine(), KEYS, effort_max=APPLY_EFFORT_US_MAX)
    machine.apply([entry(1, [commands.create_collection("c", merge_options({}, {"schema": QTY}))])])
    puts = [commands.put("c", str(number), body(str(number), qty=number)) for number in range(100)]
    assert all(outcome.is_ok for outcome in machine.apply([entry(2, puts)])[0])


def test_replicas_validate_identically_however_they_batch_entries() -> None:
    options = merge_options({}, {"schema": QTY, "on_violation": "warn"})
    ways = [*ONE_BY_ONE.values(), *MANY.values()]
    refusing = commands.set_collection("c", {"on_violation": "refuse"})
    batches = [[commands.create_collection("c", options)], ways, [refusing, *ways], ways[::-1], [refusing]]
    entries = [entry(index, batch) for index, batch in enumerate(batches, 1)]
    engines = MemoryEngine(), MemoryEngine()
    together, beside = (DatabaseMachine(engine, KEYS) for engine in engines)
    outcomes = together.apply(entries)
    for each, expected in zip(entries, outcomes, strict=True):
        beside.compute_next_entry(each)
        assert beside.apply([each]) == [expected]
    assert together.digest() == beside.digest()
    assert contents(engines[0]) == contents(engines[1])


documents = st.lists(
    st.fixed_dictionaries(
        {}, optional={"qty": st.integers(-2, 2) | st.sampled_from(["x", 0.5]), "n": st.integers(0, 9)}
    ),
    min_size=1,
    max_size=12,
)


def fetch_violations_page(machine: DatabaseMachine, limit: int, after: CursorPosition | None) -> FindResult:
    """Return one page of the documents that violate the schema, starting after a position."""
    reader = machine.open_reader()
    steps = make_violations_work(ViolationsQuery(limit, after))(reader.collection("c"), EvaluationContext())
    page = next(step for step in steps if isinstance(step, FindResult))
    reader.close()
    return page


def list_violating_ids(machine: DatabaseMachine, limit: int) -> list[str]:
    """Return the ids from all pages of violations."""
    found, after = list[str](), None
    while True:
        page = fetch_violations_page(machine, limit, after)
        found += [orjson.loads(told)["_id"] for told in page.documents]
        if page.after is None:
            return found
        after = page.after


@settings(max_examples=scale_example_count(180), deadline=None)
@given(documents, st.integers(1, 4))
def test_listed_violations_are_exactly_the_documents_a_write_would_reject(
    contents: list[dict[str, Any]], limit: int
) -> None:
    runner = MachineRunner()
    bodies = {f"{number:02}": body(f"{number:02}", **members) for number, members in enumerate(contents)}
    runner.run(*[commands.put("c", id, text) for id, text in bodies.items()])
    runner.run_one(commands.set_collection("c", {"schema": QTY}))
    listed = list_violating_ids(runner.machine, limit)
    refused = [id for id, text in bodies.items() if not runner.run_one(commands.put("c", id, text)).is_ok]
    assert listed == refused


def test_violations_cursor_does_not_continue_in_a_recreated_collection() -> None:
    runner, after = MachineRunner(), None
    for _ in range(2):
        runner.run_one(commands.create_collection("c", merge_options({}, {"schema": QTY, "on_violation": "warn"})))
        runner.run(*[commands.put("c", id, body(id, qty=-1)) for id in "abc"])
        if after is None:
            after = fetch_violations_page(runner.machine, 1, None).after
            assert after is not None
            assert len(fetch_violations_page(runner.machine, 1, after).documents) == 1
            runner.run_one(commands.drop_collection("c"))
    with pytest.raises(InvalidCursor):
        fetch_violations_page(runner.machine, 1, after)


def runner_with_collation(validator: Any, level: int = CLUSTER_VERSION_MAX) -> MachineRunner:
    runner = MachineRunner(level=level)
    options = build_initial_options({"collation": {"locale": "en", "strength": 2}, "validator": validator})
    assert runner.run_one(commands.create_collection("c", options, tables=collation_tables_version())).created
    return runner


@pytest.mark.parametrize(
    ("validator", "is_accepted_by_version"),
    [
        ({"name": {"$nin": ["admin"]}}, [True, False]),
        ({"$or": [{"name": "admin"}]}, [False, True]),
        ({"$expr": {"$eq": ["$name", "admin"]}}, [False, True]),
        ({"name": {"$regex": "^admin"}}, [False, False]),
        ({"$jsonSchema": {"properties": {"name": {"enum": ["admin"]}}}}, [False, False]),
    ],
)
def test_validator_compares_under_the_default_collation_from_its_version_on(
    validator: Any, is_accepted_by_version: list[bool]
) -> None:
    levels, put = (
        (Feature.COLLATED_VALIDATORS - 1, CLUSTER_VERSION_MAX),
        commands.put("c", "a", body("a", name="Admin")),
    )
    assert [runner_with_collation(validator, level).run_one(put).is_ok for level in levels] == is_accepted_by_version


@pytest.mark.parametrize(
    ("validator", "code"), [({"name": "ada"}, "invalid_document"), ({"$or": [{"name": {"$type": "string"}}]}, "ok")]
)
def test_validator_that_needs_a_suspended_collation_rejects_updates(validator: Any, code: str) -> None:
    runner = runner_with_collation(validator)
    put = commands.put("c", "a", body("a", name="Ada"))
    assert runner.run_one(put).is_ok
    assert runner.run_one(commands.rebuild_index("c", "_id_", None)).is_ok
    assert runner.run_one(put).code == code
    assert runner.run_one(commands.rebuild_index("c", "_id_", collation_tables_version())).is_ok
    assert runner.run_one(put).is_ok
