"""Apply accepts the write of a search only if the search would still have the same result, by a plain model."""

from __future__ import annotations

from contextlib import closing
from random import Random
from typing import Any

import orjson
import pytest

from raftdoc.database.statements import first_match
from raftdoc.database.statements.first_match import FirstMatch, find_first_match
from raftdoc.database.statements.plan import UpdatePlan, UpdateSpec
from raftdoc.document import id_key
from raftdoc.query.context import EvaluationContext
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.statemachine import commands
from raftdoc.statemachine.documents.searches import VALIDATED_KEYS_MAX, SearchCheck
from raftdoc.statemachine.documents.update_steps import DocumentSelection, replace_step
from tests.statemachine.histories import MachineRunner
from tests.statemachine.index_histories import finish_builds
from tests.support.long import long_case

INDEXES = [None, {"a": 1}, {"a": -1}, {"b": 1}, {"a": 1, "b": 1}, {"a": 1, "b": -1}, {"a": 1, "b": 1, "c": 1}]
INDEXES += [{"a": 1, "_id": -1}, {"a": "hashed"}, {"$**": 1}]
FILTERS = [{}, {"a": 1}, {"a": {"$in": [0, 2]}}, {"a": {"$gt": 0, "$lt": 2}}, {"a": 1, "b": 2}, {"a": 1, "c": "x"}]
FILTERS += [{"$or": [{"a": 0}, {"b": 2}]}, {"a": 2, "c": {"$regex": "^x"}}, {"$expr": {"$gt": ["$a", "$b"]}}]
FILTERS += [{"a": None}, {"a": 1, "b": {"$gte": 1}}]
SORTS = [None, {"a": 1}, {"b": 1}, {"b": -1}, {"_id": 1}, {"_id": -1}, {"b": 1, "_id": -1}, {"b": -1, "_id": -1}]
SORTS += [{"a": -1, "b": -1}, {"$natural": -1}]


class Collection:
    """A collection in a state machine, and the same documents in a dictionary, oldest first."""

    def __init__(self, index=None, options=None):
        self.runner, self.documents, self.time_ms = MachineRunner(), {}, 1000
        self.is_ordered, self.accepts_arrays = bool(options), index != {"a": "hashed"}
        self.apply(commands.create_collection("c", options))
        if index is not None:
            self.apply(commands.create_index("c", parse_index_definition({"fields": index})))
            finish_builds(self.runner.machine)

    def apply(self, *payloads, pause_ms=1):
        self.time_ms += pause_ms
        return self.runner.run(*payloads, time_ms=self.time_ms)

    def put(self, id, **fields):
        self.documents[id] = {"_id": id, **fields}
        return commands.put("c", id, orjson.dumps(self.documents[id]))

    def draw_write(self, random, *, has_arrays=False):
        id = random.randrange(14)
        if id in self.documents and random.random() < 0.25:
            del self.documents[id]
            return commands.delete("c", id)
        fields = {"a": random.choice([0, 1, 1, 2, None]), "b": random.randrange(3), "c": random.choice("xX")}
        if has_arrays and self.accepts_arrays and random.random() < 0.2:
            fields[random.choice("ab")] = [0, 2]
        return self.put(id, **fields)

    def search(self, plan, earlier=None) -> FirstMatch:
        with closing(self.runner.machine.open_reader()) as reader:
            steps = find_first_match(plan, earlier, reader.collection("c"), EvaluationContext(), is_share=False)
            return next(filter(None, steps))

    def build_write(self, plan, first):
        """Return the command of a search, which changes nothing if it has found a document."""
        if (found := first.found) is None:
            step = replace_step(id_key("new"), b'{"_id":"new"}', expected=0, upsert=True)
        else:
            step = replace_step(found.key, found.body, expected=found.revision)
        check = first.read_set and SearchCheck(plan.build_search_condition(found), first.read_set)
        return commands.modify("c", step, aim=DocumentSelection.FOUND, search=check)

    def list_correct_results(self, plan):
        """Return the id keys that the search may find now."""
        matches = [document for document in self.documents.values() if plan.filter.matches(document)]
        if plan.sort is not None and not (plan.sort.is_natural and self.is_ordered):
            matches = sorted(matches, key=lambda document: (plan.sort.key(document), document["_id"]))[:1]
        elif self.is_ordered:
            matches = matches[:1] if plan.sort is None else matches[-1:]
        return [id_key(document["_id"]) for document in matches] or [None]


def build_plan(filter: Any, sort: Any = None, **options: Any) -> UpdatePlan:
    return UpdatePlan(UpdateSpec(filter=filter, sort=sort, update={"$set": {"z": 1}}, upsert=True, **options), 1000)


def draw_case(random: Random) -> tuple[Collection, UpdatePlan]:
    collection = Collection(random.choice(INDEXES), random.choice([None, None, {"insertion_order": True}]))
    collection.apply(*[collection.draw_write(random) for _ in range(random.randrange(1, 20))])
    collation = {"locale": "en", "strength": 2} if random.random() < 0.1 else None
    return collection, build_plan(random.choice(FILTERS), random.choice(SORTS), collation=collation)


@pytest.mark.parametrize("seed", [0, *map(long_case, (1, 2, 3))])
def test_a_write_is_applied_only_if_its_search_would_have_the_same_result(seed: int) -> None:
    random, accepted_count, outdated_count = Random(seed), 0, 0
    for _ in range(600):
        collection, plan = draw_case(random)
        first = collection.search(plan)
        assert first.key in collection.list_correct_results(plan)
        write = collection.build_write(plan, first)
        rivals = [collection.draw_write(random, has_arrays=True) for _ in range(random.randrange(1, 4))]
        # The rivals are stored already or still pending in the slice, and may have the log time of the search.
        stored_count, pause_ms = random.randrange(len(rivals) + 1), random.randrange(2)
        collection.apply(*rivals[:stored_count], pause_ms=pause_ms)
        outcome = collection.apply(*rivals[stored_count:], write, pause_ms=pause_ms)[-1]
        is_current = first.key in collection.list_correct_results(plan)
        assert is_current or not outcome.is_ok, (plan.spec, collection.documents)
        accepted_count, outdated_count = accepted_count + outcome.is_ok, outdated_count + (not is_current)
    assert min(accepted_count, 3 * outdated_count) > 200


def test_a_repeated_search_that_catches_up_finds_the_same_as_a_full_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(first_match, "VALIDATED_KEYS_MAX", 0)
    random, full_searches, search_fully = Random(0), [], first_match.ordered_rows
    monkeypatch.setattr(first_match, "ordered_rows", lambda *args: full_searches.append(1) or search_fully(*args))
    for _ in range(200):
        collection, plan = draw_case(random)
        first = None
        for _ in range(4):
            first = collection.search(plan, first)
            assert first.key in collection.list_correct_results(plan), (plan.spec, collection.documents)
            collection.apply(*[collection.draw_write(random, has_arrays=True) for _ in range(2)])
    assert len(full_searches) < 500


@pytest.mark.parametrize(
    ("index", "sort"),
    [
        ({"a": 1, "b": 1}, {"b": 1}),
        ({"a": 1, "b": -1}, {"b": 1}),
        ({"a": 1}, {"_id": 1}),
        (None, {"_id": 1}),
        ({"a": 1}, None),
    ],
)
def test_writes_behind_the_front_of_a_long_queue_do_not_invalidate_a_claim(index: Any, sort: Any) -> None:
    collection, length = Collection(index), VALIDATED_KEYS_MAX + 10
    collection.apply(*[collection.put(id, a=1, b=0) for id in range(length)])
    plan = build_plan({"a": 1}, sort)
    write = collection.build_write(plan, collection.search(plan))
    assert collection.apply(collection.put(length, a=1, b=0), collection.put(5, a=1, b=1), write)[-1].is_ok


@pytest.mark.parametrize("index", [None, {"a": 1}])
def test_only_an_older_match_invalidates_a_claim_from_a_long_queue_in_insertion_order(index: Any) -> None:
    collection, plan = Collection(index, {"insertion_order": True}), build_plan({"a": 1})
    collection.apply(*[collection.put(-id, a=int(id > 2)) for id in range(2 * VALIDATED_KEYS_MAX)])
    write = collection.build_write(plan, collection.search(plan))
    assert collection.apply(collection.put(1, a=1), collection.put(-1, a=2), collection.put(-9, a=1), write)[-1].is_ok
    assert not collection.apply(collection.put(-2, a=1), write)[-1].is_ok


def test_a_search_beyond_the_budget_passes_only_if_the_collection_is_unchanged() -> None:
    collection, plan = Collection(), build_plan({"a": 2})
    collection.apply(*[collection.put(id, a=1) for id in range(VALIDATED_KEYS_MAX + 1)])
    write = collection.build_write(plan, collection.search(plan))
    assert not collection.apply(collection.put(0, a=0), write)[-1].is_ok
    write = collection.build_write(plan, collection.search(plan))
    assert collection.apply(commands.put("other", 1, b'{"_id":1}'), write)[-1].is_ok


def test_a_search_by_an_index_that_was_dropped_since_is_invalid() -> None:
    collection, plan = Collection({"a": 1}), build_plan({"a": 2})
    collection.apply(*[collection.put(id, a=1) for id in range(50)])
    write = collection.build_write(plan, collection.search(plan))
    assert not collection.apply(commands.drop_index("c", "a_1"), collection.put(0, a=2), write)[-1].is_ok
