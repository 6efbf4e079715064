"""A rewritten and planned pipeline returns the same as naive evaluation, with and without shards."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import product
from typing import Any

import orjson
import pytest

from raftdoc.query import aggregate
from raftdoc.query.context import EvaluationContext
from raftdoc.query.reads.head import PipelineHeadRun
from raftdoc.query.reads.prepared import READ_KINDS
from raftdoc.query.stages import join_source, joins, rewrite
from tests.conformance.database import NOW, InProcessDatabase
from tests.conformance.parts import InProcessShardedDatabase
from tests.statemachine.drawn import NAMES, RandomQueryGenerator
from tests.support.long import scale_example_count

Body = dict[str, Any]


class RandomPipelines(RandomQueryGenerator):
    def name(self) -> str:
        return self.random.choice(NAMES)

    def one_to_one_stage(self) -> Body:
        name, other = self.random.choice("abcdj"), self.name()
        return self.random.choice(
            [
                {"$set": {name: "$" + other}},
                {"$unset": self.name()},
                {"$project": {"a": 1, "u": 1, "d.e": 1, "c": "$b"}},
                {"$replaceWith": {"a": "$b", "b": "$a", "u": "$u"}},
                self.lookup(name),
            ]
        )

    def lookup(self, name: str) -> Body:
        join: Body = {"from": "c", "as": name}
        ending = self.random.choice([[], [{"$limit": 2}], [{"$sort": {"u": -1}}, {"$skip": 1}, {"$limit": 2}]])
        inner = [*ending, {"$project": {"a": 1, "b": 1}}]
        if self.random.random() < 0.5:
            join |= {"localField": self.name(), "foreignField": self.random.choice([*NAMES, "_id", "u"])}
            return {"$lookup": join | self.random.choice([{}, {"pipeline": [{"$match": self.filter(0)}, *inner]}])}
        compared = {self.random.choice(["$eq", "$eq", "$gt", "$lte"]): ["$" + self.name(), "$$x"]}
        listed = {"$in": ["$" + self.name(), ["$$x", 2]]}
        expression = self.random.choice([compared, compared, listed, {"$and": [compared, self.comparison()]}])
        inner = [{"$match": {"$expr": expression}}, *inner]
        return {"$lookup": join | {"let": {"x": "$" + self.name()}, "pipeline": inner}}

    def unwind_stages(self) -> list[Body]:
        name = self.random.choice("abj")
        options = self.random.choice([{}, {"preserveNullAndEmptyArrays": True, "includeArrayIndex": "c"}])
        unwind = {"$unwind": {"path": "$" + name, **options}}
        return [unwind] if name != "j" else [{"$match": {"u": {"$lt": 30}}}, self.lookup(name), unwind]

    def final_stages(self, indexes: list[Body]) -> list[Body]:
        sort = self.sort(indexes) or {"a": 1}
        ends = {name: {f"${name}": "$u"} for name in self.random.sample(["first", "last"], self.random.randint(1, 2))}
        key = self.random.choice(["$" + next(iter(sort))] * 3 + [None, {"k": "$" + next(iter(sort))}, "$b"])
        return self.random.choice(
            [
                [],
                [],
                [{"$count": "n"}],
                [{"$group": {"_id": 1, "n": {"$sum": self.random.choice([1, 1, 1.0, True])}}}],
                [{"$sort": sort}, {"$group": {"_id": key, **ends}}],
                [{"$group": {"_id": key, **ends}}],
                [{"$group": {"_id": "$" + self.name()}}, {"$count": "n"}],
            ]
        )

    def pipeline(self, indexes: list[Body]) -> list[Body]:
        stages: list[Body] = []
        for _ in range(self.random.randrange(5)):
            kinds = [
                lambda: [{"$match": self.filter(1)}],
                lambda: [{"$match": {self.name(): self.condition(), "j.a": {"$ne": 1}}}],
                lambda: [{"$sort": self.sort(indexes) or {"_id": -1}}],
                lambda: [{self.random.choice(["$skip", "$limit"]): self.random.randint(1, 20)}],
                lambda: [self.one_to_one_stage()],
                lambda: [self.one_to_one_stage()],
                lambda: [{"$skip": self.random.randint(1, 12)}, {"$limit": self.random.randint(1, 12)}],
                self.unwind_stages,
            ]
            stages += self.random.choice(kinds)()
        return stages + self.final_stages(indexes)


class UnindexedReader:
    """A reader without a finder, which forces a join to scan the whole collection."""

    def __init__(self, documents: list[Body]) -> None:
        self._documents = documents

    def documents(self, _collection: str) -> Iterator[Body]:
        return iter(self._documents)

    def get_finder(self, _collection: str) -> None:
        return None


def run_unoptimized(pipeline: list[Body], documents: list[Body]) -> list[bytes]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(aggregate, "optimize_stages", rewrite.push_limits_into_sorts)
        patch.setattr(joins, "find_correlation", lambda *_: None)
        parsed = aggregate.parse_pipeline(pipeline, "")
    return [
        orjson.dumps(each)
        for each in parsed.run(documents, EvaluationContext(reader=UnindexedReader(documents)))
        if each is not None
    ]


def populate(database: InProcessDatabase, documents: list[Body], indexes: list[Body]) -> InProcessDatabase:
    for index in indexes:
        database.add_index("c", {**index, "unique": False})
    database.insert("c", documents)
    return database


def run_planned(database: InProcessDatabase, pipeline: list[Body]) -> Any:
    body = {"pipeline": pipeline}
    return database.read("aggregate", READ_KINDS["aggregate"][0](body).query, body, "c", EvaluationContext(now=NOW))


@pytest.mark.extended
def test_optimized_pipeline_returns_the_same_as_the_unoptimized_one(monkeypatch: pytest.MonkeyPatch) -> None:
    met: Counter[str] = Counter()
    plans = PipelineHeadRun._choose_plans

    def record_plan(run: PipelineHeadRun, **options: Any) -> Any:
        chosen = plans(run, **options)
        met.update(["ends"] * (run._ends is not None) + ["count"] * (not run.wanted.is_ordered) + [chosen.chosen.sort])
        return chosen

    monkeypatch.setattr(PipelineHeadRun, "_choose_plans", record_plan)
    monkeypatch.setattr("raftdoc.query.sharded.joined.COST_OF_REQUEST", 5)
    monkeypatch.setattr("raftdoc.query.sharded.pipelines.PAGE_SKIP_MIN", 5)
    for seed in range(scale_example_count(60)):
        drawn = RandomPipelines(seed)
        # Use small limits at random, so that joins need several batches and their hash tables overflow.
        monkeypatch.setattr(join_source, "FIRST_BATCH_SIZE", drawn.random.choice([2, 128]))
        monkeypatch.setattr(join_source, "TABLE_BYTES_MAX", drawn.random.choice([700, 1 << 20]))
        monkeypatch.setattr("raftdoc.query.sharded.joined.SMALL_COLLECTION_DOCUMENTS", drawn.random.choice([10, 1000]))
        documents = [{"_id": id, **each} for id, each in enumerate(drawn.documents(30))]
        indexes = drawn.indexes()[: drawn.random.randint(2, 5)]
        databases = [populate(each, documents, indexes) for each in (InProcessDatabase(), InProcessShardedDatabase(3))]
        for _ in range(10):
            pipeline = drawn.pipeline(indexes)
            expected = run_unoptimized(pipeline, documents)
            met["moved"] += rewrite.choose_stage_order(aggregate.parse_pipeline(pipeline, "").stages) != [
                *range(len(pipeline))
            ]
            for database in databases:
                assert run_planned(database, pipeline).documents == expected, (seed, type(database), pipeline)
    assert (+met).keys() >= {"ends", "count", "moved", "index", "memory"}


@pytest.mark.parametrize(
    "pipeline",
    [
        [{"$match": {"a": {"$ne": 0}}}, {"$match": {"$expr": {"$divide": [1, "$a"]}}}],
        [{"$sort": {"list": -1}}, {"$match": {"$expr": {"$divide": [1, "$a"]}}}, {"$limit": 2}],
        [{"$unwind": "$list"}, {"$match": {"$expr": {"$divide": [1, "$a"]}}}],
        [
            {"$sort": {"_id": -1}},
            {"$set": {"b": {"$divide": [1, "$a"]}}},
            {"$lookup": {"from": "c", "localField": "a", "foreignField": "a", "as": "j"}},
            {"$unwind": "$j"},
            {"$limit": 2},
        ],
    ],
)
def test_optimization_introduces_no_error_that_the_original_pipeline_avoids(pipeline: list[Body]) -> None:
    documents = [{"_id": n, "a": n, "list": [1] * n} for n in range(5)]
    database = populate(InProcessDatabase(), documents, [{"fields": {"a": 1}}])
    assert run_planned(database, pipeline).documents == run_unoptimized(pipeline, documents)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("database", [InProcessDatabase, lambda: InProcessShardedDatabase(2)])
@pytest.mark.parametrize("size", [1, 20])
def test_a_sample_reads_few_documents_and_draws_from_all_over_the_collection(
    monkeypatch: pytest.MonkeyPatch, database: Any, size: int
) -> None:
    monkeypatch.setattr("raftdoc.query.reads.sample.KEYS_PER_DRAW", 8)
    # The ids are very unevenly spaced, so sampling by id value would nearly always pick the last documents.
    database = populate(database(), [{"_id": 2 ** (n / 20), "n": n} for n in range(400)], [])
    body, drawn = {"pipeline": [{"$sample": {"size": size}}]}, Counter[int]()
    for seed in range(0, 4000, 10 * size):
        found = database.read(
            "aggregate", READ_KINDS["aggregate"][0](body).query, body, "c", EvaluationContext(seed=seed)
        )
        assert len(set(found.documents)) == size
        assert found.stats.documents_examined <= 2 * size
        drawn.update([orjson.loads(each)["n"] // 100 for each in found.documents])
    assert all(70 < drawn[quarter] < 130 for quarter in range(4)), drawn


def test_rewrite_fast_path_agrees_with_the_best_stage_order() -> None:
    specs = [
        {"$match": {"a": 1}},
        {"$sort": {"a": 1}},
        {"$skip": 1},
        {"$limit": 2},
        {"$unset": "b"},
        {"$set": {"c": 1}},
    ]
    for stages in product(aggregate.parse_pipeline(specs, "").stages, repeat=4):
        assert rewrite.optimize_stages(stages) == rewrite.reorder_stages(stages, rewrite.choose_stage_order(stages))


def test_index_serves_a_sort_after_a_field_is_set_to_itself() -> None:
    """Django's `order_by` sends this pipeline."""
    documents = [{"_id": n, "a": n % 50} for n in range(100)] + [{"_id": 100}]
    database = populate(InProcessDatabase(), documents, [{"fields": {"a": 1}}])
    found = run_planned(database, [{"$addFields": {"a": "$a", "b": "$a"}}, {"$sort": {"a": 1}}, {"$limit": 2}])
    assert found.documents == [b'{"_id":100}', b'{"_id":0,"a":0,"b":0}']
    assert found.stats.documents_examined == 2
