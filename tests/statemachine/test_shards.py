"""Groups of a database with parts: each refuses what it does not serve, and parts are made like home."""

from __future__ import annotations

import pytest

from raftdoc.document import id_key
from raftdoc.document.shard_hash import hash_of, shard_of, spans
from raftdoc.errors import Moved, NotFound, OnePartOnly
from raftdoc.ids import Index
from raftdoc.limits import KIB
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.statemachine import commands
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import Mode
from raftdoc.statemachine.outcome import Idempotency, Outcome
from raftdoc.statemachine.refusal import LOCKED
from raftdoc.statemachine.shards.service import ALIGNED_MAX, MOVED, PLAIN, Distribution
from raftdoc.statemachine.transactions import checks

from .histories import KEYS, Runner

SHARD_COUNT = 3
IDS = [f"ada/{number}" for number in range(20)]
KEY = Idempotency("order 17", b"0" * 16)


def _home() -> Runner:
    runner = Runner()
    assert runner.one(commands.serve(None)).is_ok
    return runner


def _parts() -> list[Runner]:
    runners = [Runner() for _ in range(SHARD_COUNT)]
    for runner, span in zip(runners, spans(SHARD_COUNT), strict=True):
        assert runner.one(commands.serve(span)).is_ok
    return runners


def _align(home: Runner, part: Runner) -> Outcome:
    machine = home.machine
    return part.one(commands.align(machine.applied_index, machine.unsettled(), machine.revisions_above))


def _put(id: str, **options: object) -> bytes:
    return commands.put("orders", id, b'{"_id":"%b"}' % id.encode(), **options)


def _refused(outcome: Outcome) -> Distribution | None:
    assert outcome.code == MOVED
    return None if outcome.data is None else Distribution(*outcome.data)


def test_a_part_takes_only_documents_of_its_places() -> None:
    home, parts = _home(), _parts()
    home.one(commands.create_collection("orders"))
    for part in parts:
        assert _align(home, part).is_ok
    for id in IDS:
        own = shard_of(hash_of(id_key(id)), SHARD_COUNT)
        for number, part in enumerate(parts):
            outcome = part.one(_put(id))
            assert outcome.is_ok if number == own else _refused(outcome) == PLAIN
            if number != own:
                assert part.one(commands.delete("orders", id)).code == MOVED
                with pytest.raises(Moved):
                    part.machine.get("orders", id_key(id))
    assert sum(part.machine.collection("orders").document_count for part in parts) == len(IDS)


@pytest.mark.parametrize("mode", [Mode.UNORDERED, Mode.ATOMIC])
def test_commands_of_many_documents_are_refused_if_one_is_elsewhere(mode) -> None:
    home, part = _home(), _parts()[0]
    home.one(commands.create_collection("orders"))
    _align(home, part)
    items = [(id, b'{"_id":"%b"}' % id.encode()) for id in IDS]
    assert part.one(commands.create_many("orders", items, atomic=mode == Mode.ATOMIC)).code == MOVED
    steps = [update_steps.delete(id_key(id)) for id in IDS]
    assert part.one(commands.write_many("orders", steps, mode=mode)).code == MOVED
    assert part.one(commands.transaction([], [("orders", step) for step in steps])).code == MOVED
    assert part.machine.collection("orders").document_count == 0


def test_a_refusal_by_place_decides_nothing_and_is_not_remembered() -> None:
    home, parts = _home(), _parts()
    home.one(commands.create_collection("orders"))
    own = shard_of(hash_of(id_key("ada")), SHARD_COUNT)
    for part in parts:
        _align(home, part)
        assert part.one(_put("ada", idempotency=KEY)).is_ok == (part is parts[own])
        assert (part.machine.request_outcome(KEY.key) is None) == (part is not parts[own])


def test_documents_of_one_near_part_lie_together() -> None:
    home, parts = _home(), _parts()
    home.one(commands.create_collection("orders", {"near": "/"}))
    _settle(home, *parts)
    for part in parts:
        outcomes = [part.one(_put(id)) for id in IDS]
        assert len({outcome.code for outcome in outcomes}) == 1
        if not outcomes[0].is_ok:
            assert _refused(outcomes[0]) == Distribution(near="/")
    assert sorted(part.machine.collection("orders").document_count for part in parts) == [0, 0, len(IDS)]


def test_a_whole_collection_is_at_home() -> None:
    home, parts = _home(), _parts()
    home.one(commands.create_collection("orders", {"whole": True}))
    _settle(home, *parts)
    assert home.one(_put("ada")).is_ok
    assert home.machine.get("orders", id_key("ada")) is not None
    for part in parts:
        assert _refused(part.one(_put("ada"))) == Distribution(is_whole=True)
        with pytest.raises(Moved) as moved:
            part.machine.get("orders", id_key("ada"))
        assert moved.value.is_whole


def test_home_has_no_documents_of_other_collections() -> None:
    home = _home()
    assert _refused(home.one(_put("ada"))) == PLAIN
    home.one(commands.create_collection("orders"))
    assert _refused(home.one(_put("ada"))) == PLAIN
    with pytest.raises(Moved):
        home.machine.get("orders", id_key("ada"))


def test_a_first_write_waits_for_home_to_create_the_collection() -> None:
    part = _parts()[shard_of(hash_of(id_key("ada")), SHARD_COUNT)]
    assert _refused(part.one(_put("ada", idempotency=KEY))) is None
    assert part.machine.request_outcome(KEY.key) is None
    assert part.one(commands.delete("orders", "ada")).code == "collection_not_found"
    with pytest.raises(NotFound):
        part.machine.get("orders", id_key("ada"))
    for command in (commands.create_collection("orders"), commands.drop_collection("orders")):
        assert part.one(command).code == MOVED


def _settle(home: Runner, *parts: Runner) -> None:
    """Make parts like home, as nodes do it."""
    while unsettled := home.machine.unsettled():
        assert all(_align(home, part).is_ok for part in parts)
        home.one(commands.settle(home.machine.applied_index, [name for name, _ in unsettled]))


def _drop(home: Runner, name: str, *parts: Runner) -> None:
    """Drop a collection in home, as nodes do it."""
    while home.one(commands.drop_collection(name)).code == MOVED:
        _settle(home, *parts)


@pytest.mark.parametrize("options", [{"near": "/"}, {"whole": True}], ids=["near", "whole"])
def test_a_collection_that_is_spread_in_another_way_takes_no_document_until_every_part_has_it(options) -> None:
    """A part that lacks it takes it for an ordinary one. It tells reads and checks that a document is absent."""
    home, parts = _home(), _parts()
    near = shard_of(hash_of(id_key("ada")), SHARD_COUNT)
    id = next(id for id in IDS if shard_of(hash_of(id_key(id)), SHARD_COUNT) != near)
    owner = parts[near] if "near" in options else home
    home.one(commands.create_collection("orders", options))
    # Another change of the collection does not open it.
    for change in (commands.sweep(1), commands.set_collection("orders", {})):
        home.one(change)
        assert _align(home, parts[near]).is_ok
        assert owner.one(_put(id)).code == LOCKED
    loaded = DatabaseMachine(home.engine, KEYS)
    assert (loaded.service, loaded.closing()) == (home.machine.service, [])
    _settle(home, *parts)
    assert owner.one(_put(id)).is_ok


def test_a_late_alignment_does_not_bring_back_a_dropped_collection() -> None:
    home, part = _home(), _parts()[0]
    home.one(commands.create_collection("orders"))
    late = commands.align(home.machine.applied_index, home.machine.unsettled())
    assert part.one(late).is_ok
    _drop(home, "orders", part)
    assert _align(home, part).is_ok
    assert part.one(late).code == "outdated"
    assert part.machine.collections() == []


def test_what_home_created_in_the_lost_end_of_its_log_is_in_no_part_and_mixes_with_nothing() -> None:
    part = _parts()[shard_of(hash_of(id_key("ada")), SHARD_COUNT)]
    lost, left = _home(), _home()
    for home in (lost, left):
        home.one(commands.create_collection("kept"))
        _settle(home, part)
    lost.one(commands.create_collection("orders"))
    for _ in range(20):
        lost.one(commands.sweep(1))
    _settle(lost, part)
    part.run(_put("ada"), commands.put("kept", "ada", b'{"_id":"ada"}'))
    # Home goes on from an index that is far behind the one as of which the part was made like it.
    left.one(commands.begin_epoch(1000))
    left.one(commands.create_collection("carts"))
    assert left.machine.collection("carts").id != part.machine.collection("orders").id
    _settle(left, part)
    assert [info.name for info in part.machine.collections()] == ["carts", "kept"]
    assert part.machine.get("carts", id_key("ada")) is None
    assert part.machine.get("kept", id_key("ada")) is not None
    assert not part.machine.unsettled()


def test_parts_drop_what_home_has_lost_however_many_collections_it_has() -> None:
    part = _parts()[shard_of(hash_of(id_key("ada")), SHARD_COUNT)]
    lost, left = _home(), _home()
    for home in (lost, left):
        home.run(*(commands.create_collection(f"kept{number:03}") for number in range(ALIGNED_MAX)))
        _settle(home, part)
    lost.one(commands.create_collection("orders"))
    _settle(lost, part)
    left.one(commands.begin_epoch(1000))
    _settle(left, part)
    # Else the part would take documents, and lose them when home creates the collection.
    assert _refused(part.one(_put("ada"))) is None
    assert len(part.machine.collections()) == ALIGNED_MAX


def test_a_collection_that_home_has_again_loses_no_new_document_with_the_old_ones() -> None:
    """Home has lost that it was dropped. A part has done that, and still removes the documents."""
    part, lost, left = Runner(), _home(), _home()
    part.one(commands.serve(spans(1)[0]))
    for home in (lost, left):
        home.one(commands.create_collection("orders"))
        _settle(home, part)
    part.one(commands.create_many("orders", [(n, b'{"_id":%d}' % n) for n in range(800)], atomic=False))
    _drop(lost, "orders", part)
    _settle(lost, part)
    left.one(commands.begin_epoch(1000))
    # Nodes try it again.
    assert [_align(left, part).code for _ in range(4)] == [LOCKED, LOCKED, LOCKED, "ok"]
    part.run(_put("ada"), commands.sweep(1000))
    assert part.machine.get("orders", id_key("ada")) is not None


def test_a_part_that_has_lost_the_end_of_its_log_gets_the_collections_of_home_again() -> None:
    home, part = _home(), _parts()[shard_of(hash_of(id_key("ada")), SHARD_COUNT)]
    home.run(commands.create_collection("old"), commands.create_collection("orders"))
    _settle(home, part)
    part.one(_put("ada"))
    # What the part has lost of that.
    for name in ("old", "orders"):
        _drop(home, name)
    _settle(home)
    home.run(commands.create_collection("orders"), commands.create_collection("new"))
    _settle(home)
    part.one(commands.begin_epoch(1000))
    assert part.machine.unsettled(), "its leader has to see to it"
    home.one(commands.begin_epoch(0))
    _settle(home, part)
    assert [info.name for info in part.machine.collections()] == ["new", "orders"]
    assert part.machine.get("orders", id_key("ada")) is None
    assert not part.machine.unsettled()
    loaded = DatabaseMachine(part.engine, KEYS)
    assert (loaded.service, loaded.digest()) == (part.machine.service, part.machine.digest())


def test_a_home_that_has_lost_everything_leaves_the_parts_what_they_have() -> None:
    lost, part = _home(), _parts()[0]
    lost.one(commands.create_collection("orders"))
    _settle(lost, part)
    home = Runner()
    home.run(commands.serve(None), commands.begin_epoch(1000))
    home.one(commands.create_collection("carts"))
    _settle(home, part)
    assert [info.name for info in part.machine.collections()] == ["carts", "orders"]


def test_a_collection_made_again_has_nothing_of_the_earlier_one() -> None:
    home, part = _home(), _parts()[shard_of(hash_of(id_key("ada")), SHARD_COUNT)]
    home.one(commands.create_collection("orders"))
    _align(home, part)
    assert part.one(_put("ada")).is_ok
    _drop(home, "orders", part)
    index = parse_index_definition({"fields": {"day": 1}})
    for command in (commands.create_collection("orders"), commands.create_index("orders", index)):
        assert home.one(command).code == LOCKED, "the part still has the documents"
    _settle(home, part)
    home.one(commands.create_collection("orders"))
    _align(home, part)
    assert part.machine.get("orders", id_key("ada")) is None
    assert part.machine.collection("orders").id == home.machine.collection("orders").id


def test_a_collection_is_dropped_when_no_part_takes_its_documents_any_more() -> None:
    """Else a part that cannot follow for a while would take some, and drop them with the others when it can."""
    home, part = _home(), _parts()[shard_of(hash_of(id_key("ada")), SHARD_COUNT)]
    home.one(commands.create_collection("orders"))
    _settle(home, part)
    part.one(_put("ada"))
    drop, change = commands.drop_collection("orders", idempotency=KEY), commands.set_collection("orders", {})
    for _ in range(2):
        assert home.one(drop).code == MOVED
        assert (home.machine.closing(), home.machine.request_outcome(KEY.key)) == (["orders"], None)
    _settle(home, part)
    loaded = DatabaseMachine(part.engine, KEYS)
    assert (loaded.service, loaded.digest()) == (part.machine.service, part.machine.digest())
    check = commands.transaction([("orders", checks.revision(id_key("ada"), 0))], [])
    for command in (_put("ada"), commands.delete("orders", "ada"), check):
        assert part.one(command).code == LOCKED
    assert part.machine.get("orders", id_key("ada")) is not None
    # Whoever cannot go on opens it again, and so does every other change of it.
    home.one(change)
    assert (home.machine.closing(), home.one(drop).code) == ([], MOVED)
    home.one(change)
    _settle(home, part)
    assert part.one(_put("ada")).is_ok
    _drop(home, "orders", part)
    assert part.one(_put("ada")).code == LOCKED
    _settle(home, part)
    assert _refused(part.one(_put("ada"))) is None


def test_parts_get_the_indexes_and_options_of_home() -> None:
    home, part = _home(), _parts()[shard_of(hash_of(id_key("ada")), SHARD_COUNT)]
    by_customer, by_day = (parse_index_definition({"fields": {field: 1}}) for field in ("customer", "day"))
    home.one(commands.create_index("orders", by_customer))
    _align(home, part)
    part.one(_put("ada"))
    home.run(
        commands.drop_index("orders", by_customer.name),
        commands.create_index("orders", by_day),
        commands.set_collection("orders", {"schema": {"type": "object"}}),
    )
    _align(home, part)
    (index,) = part.machine.indexes("orders")
    assert (index.name, index.state) == (by_day.name, "building")
    assert part.machine.collection("orders").options == home.machine.collection("orders").options


def test_a_unique_index_needs_a_whole_collection() -> None:
    home = _home()
    unique = parse_index_definition({"fields": {"email": 1}, "unique": True})
    refused = home.one(commands.create_index("users", unique))
    assert refused.code == OnePartOnly.code
    assert '{"whole": true}' in refused.data["detail"]
    assert home.machine.collections() == []
    home.one(commands.create_collection("users", {"whole": True}))
    assert home.one(commands.create_index("users", unique)).is_ok


def test_home_remembers_what_is_not_alike_everywhere_until_it_is_settled() -> None:
    home = _home()
    home.one(commands.create_collection("orders"))
    as_of = home.machine.applied_index
    home.one(commands.create_collection("carts"))
    home.one(commands.settle(as_of, ["orders", "carts"]))
    assert [name for name, _ in home.machine.unsettled()] == ["carts"]
    loaded = DatabaseMachine(home.engine, KEYS)
    assert loaded.unsettled() == home.machine.unsettled()
    assert loaded.digest() == home.machine.digest()


def test_a_group_serves_one_thing_for_ever() -> None:
    part, other = _parts()[:2]
    spans_ = spans(SHARD_COUNT)
    assert part.one(commands.serve(spans_[0])).is_ok
    assert part.one(commands.serve(spans_[1])).code == "conflict"
    assert part.one(commands.serve(None)).code == "conflict"
    assert DatabaseMachine(other.engine, KEYS).service == other.machine.service
    used = Runner()
    used.one(_put("ada"))
    assert used.one(commands.serve(None)).code == "conflict"
    assert used.one(commands.align(Index(1), [])).code == MOVED


def test_what_is_made_alike_at_once_is_bounded() -> None:
    home = _home()
    schema = {"schema": {"description": "x" * 100 * KIB}, "on_violation": "warn"}
    home.run(*(commands.create_collection(f"large{number}", schema) for number in range(4)))
    assert [name for name, _ in home.machine.unsettled()] == ["large0", "large1"]
    home.run(*(commands.create_collection(f"a{number:03}") for number in range(300)))
    assert len(home.machine.unsettled()) == 256


def test_a_failed_index_is_built_again_only_when_it_is_created_again() -> None:
    home, part = _home(), _parts()[shard_of(hash_of(id_key("ada")), SHARD_COUNT)]
    expiring = parse_index_definition({"fields": {"t": 1}, "expire_after_s": 0})
    home.one(commands.create_collection("orders"))
    _settle(home, part)
    part.one(commands.put("orders", "ada", b'{"_id":"ada","t":"%b"}' % (b"x" * 3 * KIB)))
    home.one(commands.create_index("orders", expiring))
    _settle(home, part)
    part.one(commands.build_index(*part.machine.index_builds()[0].ref, b"", None))

    def state_after(*changes: bytes) -> str:
        home.run(*changes)
        assert DatabaseMachine(home.engine, KEYS).service == home.machine.service
        _settle(home, part)
        return next(index.state for index in part.machine.indexes("orders") if index.name == expiring.name)

    others = (
        commands.create_index("orders", parse_index_definition({"fields": {"n": 1}})),
        commands.drop_index("orders", "n_1"),
        commands.create_index("orders", expiring._replace(expire_after_s=1)),
        commands.drop_collection("orders"),
        commands.set_collection("orders", {}),
        commands.begin_epoch(0),
    )
    assert [state_after(change) for change in others] == ["failed"] * len(others)
    assert state_after(commands.create_index("orders", expiring), others[0]) == "building"


def test_home_drops_a_failed_index_only_for_the_last_request_for_it() -> None:
    home = _home()
    create = commands.create_index("orders", parse_index_definition({"fields": {"n": 1}}))
    first, last = home.one(create).data, home.one(create).data
    home.machine = DatabaseMachine(home.engine, KEYS)
    codes = [home.one(commands.drop_failed_index("orders", "n_1", each)).code for each in (None, first, last)]
    assert codes == ["index_not_found", "index_not_found", "ok"]


def test_a_repeated_alignment_leaves_the_log_that_a_reader_has_switched_on_since() -> None:
    home, (part, *_) = _home(), _parts()
    follow = commands.set_changes(commands.ChangesAction.FOLLOW)
    part.one(follow)
    home.one(commands.set_changes(commands.ChangesAction.STOP))
    assert _align(home, part).is_ok
    assert part.machine.change_log is None
    part.one(follow)
    home.run(follow, commands.create_collection("orders"))
    _settle(home, part)
    assert part.machine.change_log is not None
    assert [info.name for info in part.machine.collections()] == ["orders"]


def test_a_part_that_has_lost_the_settings_of_its_log_gets_them_again() -> None:
    home, (part, *_) = _home(), _parts()
    home.one(commands.set_changes(commands.ChangesAction.KEEP, old=True))
    _settle(home)
    home.one(commands.begin_epoch(0))
    _settle(home, part)
    assert (part.machine.changes_info().always, part.machine.changes_info().old) == (True, True)
