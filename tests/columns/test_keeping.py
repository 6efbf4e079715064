"""Cached columns give correct results for every snapshot and stay within their memory budget."""

from __future__ import annotations

import tracemalloc
from pathlib import Path

import orjson
import pyarrow as pa
import pytest

from raftdoc.columns import accumulators, extraction
from raftdoc.columns.engine import ColumnEngine
from raftdoc.columns.expressions import ColumnEvaluator
from raftdoc.document import id_key
from raftdoc.limits import MIB
from raftdoc.query.context import EvaluationContext, QueryBudget
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.reads.prepared import READ_KINDS
from raftdoc.query.search_indexes.columns import COLUMN_LAG_MIN
from raftdoc.statemachine import commands
from raftdoc.statemachine.documents import update_steps
from tests.columns.asking import eager_column_engine, put, run_read
from tests.conformance.database import InProcessDatabase

SUM = {"pipeline": [{"$group": {"_id": None, "n": {"$sum": "$n"}}}]}
POOLS = []
"""Keeps Arrow memory pools alive, because a pool must outlive its buffers."""


class CountingReader:
    """A reader that counts the documents which are read."""

    def __init__(self, reader):
        self._reader, self.read_count = reader, 0

    def __getattr__(self, name):
        return getattr(self._reader, name)

    def iter_versions(self, keys):
        for version in self._reader.iter_versions(keys):
            self.read_count += 1
            yield version

    def iter_batches(self, bytes_min):
        for keys, bodies in self._reader.iter_batches(bytes_min):
            self.read_count += len(keys)
            yield keys, bodies


def make_database(count, document=lambda number: {"n": 1}):
    database = InProcessDatabase()
    write_many(database, [{"_id": number, **document(number)} for number in range(count)])
    return database


def write_many(database, documents, collection="c"):
    for start in range(0, len(documents), 500):
        writes = [update_steps.insert_step(each["_id"], orjson.dumps(each)) for each in documents[start : start + 500]]
        assert database.apply(commands.transaction([], [(collection, write) for write in writes])).is_ok


def steps_of(reader, columns, body=SUM):
    parse, work = READ_KINDS["aggregate"]
    return work(parse(body).query)(reader, EvaluationContext(budget=QueryBudget(columns=columns)))


def read_total(reader, columns):
    """Return the sum, and how many documents were read for it."""
    counting = CountingReader(reader)
    (document,) = next(filter(None, steps_of(counting, columns))).documents
    return orjson.loads(document)["n"], counting.read_count


def current_reader(database, row_filter=None):
    return database.machine.open_reader().collection("c", row_filter)


def test_second_query_reads_only_documents_written_since_the_first():
    database, columns = make_database(10), eager_column_engine()
    assert read_total(current_reader(database), columns) == (10, 10)
    assert read_total(current_reader(database), columns) == (10, 0)
    put(database, {"_id": 3, "n": 5})
    put(database, {"_id": "longer than the other ids", "n": 100})
    database.apply(commands.delete("c", 0))
    assert read_total(current_reader(database), columns) == (113, 3)
    assert read_total(current_reader(database), columns) == (113, 0)


def test_query_on_older_snapshot_ignores_later_writes_and_keeps_the_cache_current():
    database, columns = make_database(10), eager_column_engine()
    earlier = current_reader(database)
    read_total(earlier, columns)
    put(database, {"_id": 10, "n": 7})
    database.apply(commands.delete("c", 0))
    assert read_total(current_reader(database), columns) == (16, 2)
    assert read_total(earlier, columns) == (10, 2)
    assert read_total(current_reader(database), columns) == (16, 0)


def test_write_before_change_tracking_starts_is_not_lost():
    database, columns = make_database(10), eager_column_engine()
    pinned = current_reader(database)
    put(database, {"_id": 3, "n": 5})
    assert read_total(pinned, columns) == (10, 10)
    assert read_total(current_reader(database), columns) == (14, 10)


def test_write_during_a_column_build_is_not_lost(monkeypatch):
    monkeypatch.setattr(extraction, "BATCH_BYTES", 1)
    database, columns = make_database(10), eager_column_engine()
    for number, _ in enumerate(steps_of(current_reader(database), columns)):
        put(database, {"_id": 0, "n": number})
    assert read_total(current_reader(database), columns) == (9 + number, 1)


def test_concurrent_query_waits_for_the_column_build_in_progress():
    database, columns = make_database(10), eager_column_engine()
    first, counting = steps_of(current_reader(database), columns), CountingReader(current_reader(database))
    second = steps_of(counting, columns)
    assert [next(first), next(second), next(second)] == [None] * 3
    assert next(filter(None, first)).documents == next(filter(None, second)).documents
    assert counting.read_count == 0


def test_query_aborted_during_a_column_build_lets_the_next_query_build():
    database, columns = make_database(10), eager_column_engine()
    first = steps_of(current_reader(database), columns)
    next(first)
    first.close()
    assert read_total(current_reader(database), columns) == (10, 10)


@pytest.mark.parametrize("has_columns", [True, False])
def test_only_a_transaction_sees_its_pending_writes(has_columns):
    database, columns = make_database(10), eager_column_engine()
    if has_columns:
        read_total(current_reader(database), columns)
    draft = database.machine.open_draft()
    writes = [update_steps.delete_step(id_key(0)), update_steps.insert_step(99, b'{"_id":99,"n":50}')]
    assert draft.apply_command(commands.transaction([], [("c", write) for write in writes])).is_ok
    assert read_total(draft.reader().collection("c"), columns)[0] == 59
    assert read_total(current_reader(database), columns)[0] == 10


def test_row_filter_applies_to_columns_cached_by_another_user():
    database, columns = make_database(10, lambda number: {"n": 1, "of": number % 2}), eager_column_engine()
    assert read_total(current_reader(database), columns)[0] == 10
    assert read_total(current_reader(database, parse_filter({"of": 1})), columns)[0] == 5


def test_lookup_applies_the_row_filter_of_the_joined_collection():
    class FilteredReader:
        def get_finder(self, name):
            return database.machine.open_reader().get_finder(name, parse_filter({"open": True}))

    database = make_database(4)
    write_many(database, [{"_id": number, "open": number < 3} for number in range(4)], "other")
    join = {"$lookup": {"from": "other", "localField": "_id", "foreignField": "_id", "as": "o"}}
    parse, work = READ_KINDS["aggregate"]
    context = EvaluationContext(reader=FilteredReader(), budget=QueryBudget(columns=eager_column_engine()))
    steps = work(parse({"pipeline": [join, {"$unwind": "$o"}, {"$count": "n"}]}).query)(
        current_reader(database), context
    )
    assert next(filter(None, steps)).documents == [b'{"n":3}']
    assert context.budget.column_use.stages == ("$lookup", "$count")


def test_lookup_returns_a_capped_collection_in_insertion_order():
    database = make_database(1)
    assert database.apply(commands.create_collection("other", {"cap_bytes": 4096})).is_ok
    for id_ in (2, 1):
        put(database, {"_id": id_, "n": 1}, "other")
    join = {"$lookup": {"from": "other", "localField": "n", "foreignField": "n", "as": "o"}}
    body = {"pipeline": [join, {"$group": {"_id": "$o._id"}}]}
    assert run_read(database, "aggregate", body, eager_column_engine())[0].documents == [b'{"_id":[2,1]}']


def test_queries_in_transactions_do_not_keep_stale_columns_cached():
    database, columns = make_database(10), eager_column_engine()
    read_total(current_reader(database), columns)
    for start in (0, COLUMN_LAG_MIN):
        write_many(database, [{"_id": 10 + start + number} for number in range(COLUMN_LAG_MIN * 3 // 4)])
        draft = database.machine.open_draft()
        assert draft.apply_command(commands.transaction([], [("c", update_steps.delete_step(id_key(0)))])).is_ok
        assert read_total(draft.reader().collection("c"), columns)[0] == 9
    assert not columns.byte_count


@pytest.mark.extended
@pytest.mark.parametrize(
    "stages",
    [
        [{"$match": {"$or": [{"others": 1}, {"list": 5}]}}],
        [{"$match": {"$expr": {"$lt": ["$text", "$other_text"]}}}],
        [{"$sort": {"text": 1}}, {"$limit": 1}],
    ],
)
def test_unwind_does_not_copy_a_large_value_into_every_row(stages):
    database, columns = make_database(5000, lambda number: {"text": str(number)}), eager_column_engine()
    large = {"text": "x" * 30_000, "other_text": "y", "others": [1] * 2000}
    put(database, {"_id": -1, "list": [0] * 5000, **large})
    unwind = {"$unwind": {"path": "$list", "preserveNullAndEmptyArrays": True}}
    body = {"pipeline": [unwind, *stages, {"$count": "n"}]}
    pool, usual = pa.proxy_memory_pool(pa.default_memory_pool()), pa.default_memory_pool()
    POOLS.append(pool)
    pa.set_memory_pool(pool)
    tracemalloc.start()
    try:
        answer = run_read(database, "aggregate", body, columns)[0]
        assert tracemalloc.get_traced_memory()[1] + pool.max_memory() < 32 * MIB
    finally:
        tracemalloc.stop()
        pa.set_memory_pool(usual)
    assert answer.documents == run_read(database, "aggregate", body, None)[0].documents


@pytest.mark.parametrize(
    "odd", [{"$oid": "0" * 24}, [{"$numberLong": "1"}], [[{"n": 1}]], {"$date": "2025-01-01T00:00:00Z"}]
)
def test_nested_path_keeps_its_types_when_a_later_batch_has_a_non_object_parent(odd, monkeypatch):
    monkeypatch.setattr(extraction, "BATCH_BYTES", 1)
    database = make_database(4, lambda number: {"o": odd if number == 2 else {"x": 1, "n": 1}})
    filter_ = {"$or": [{"o.n": 1}, {"o": {"$type": "object"}}]}
    answer, use = run_read(database, "count", {"filter": filter_}, eager_column_engine())
    assert (answer.members, use.stages) == ({"count": 3}, ("$match", "$count"))


def test_recreated_collection_does_not_reuse_the_old_columns():
    database, columns = make_database(10), eager_column_engine()
    read_total(current_reader(database), columns)
    database.drop_collection("c")
    put(database, {"_id": 0, "n": 3})
    assert read_total(current_reader(database), columns) == (3, 1)


def test_columns_are_dropped_after_many_writes_without_a_query():
    database, columns = make_database(10), eager_column_engine()
    read_total(current_reader(database), columns)
    write_many(database, [{"_id": 10 + number, "n": 1} for number in range(COLUMN_LAG_MIN)])
    assert columns.byte_count
    put(database, {"_id": 0, "n": 2})
    assert not columns.byte_count
    assert read_total(current_reader(database), columns) == (COLUMN_LAG_MIN + 11, COLUMN_LAG_MIN + 10)


def test_least_recently_used_column_is_evicted_first():
    database, columns = make_database(100, lambda number: dict.fromkeys("abc", 1)), eager_column_engine(bytes_max=3500)
    for name in "abac":
        run_read(database, "count", {"filter": {name: 1}}, columns)
        assert columns.byte_count <= 3500
    assert current_reader(database).columns_view().kept.held.keys() == {"a", "c"}


def test_columns_over_the_budget_are_not_rebuilt_by_the_next_query(monkeypatch):
    monkeypatch.setattr(extraction, "CHUNK_ROWS", 1)
    monkeypatch.setattr(extraction, "BATCH_BYTES", 500)
    database, columns = make_database(100, lambda number: {"n": f"{number:100}"}), eager_column_engine(bytes_max=5000)
    assert read_total(current_reader(database), columns)[1] < 10
    assert read_total(current_reader(database), columns) == (0, 0)
    assert columns.byte_count == 0
    assert "too large" in run_read(database, "aggregate", SUM, columns)[1].reason


def test_document_size_limit_counts_only_the_fields_that_the_query_needs(monkeypatch):
    monkeypatch.setattr(extraction, "NEEDED_FIELDS_BYTES_MAX", 100)
    database, columns = make_database(3, lambda number: {"n": 1, "text": "x" * 100 * number}), eager_column_engine()
    assert run_read(database, "aggregate", SUM, columns)[1].stages == ("$group",)
    answer, use = run_read(database, "count", {"filter": {"text": ""}}, columns)
    assert (answer.members, use.stages) == ({"count": 1}, ())


@pytest.mark.extended
def test_high_cardinality_string_column_stays_correct_under_writes():
    database, columns = make_database(9000, lambda number: {"t": f"t{number:05}"}), eager_column_engine()
    top = {"sort": {"t": -1}, "limit": 3}
    groups = {"pipeline": [{"$sortByCount": "$t"}, {"$limit": 2}]}
    for number in range(3):
        for kind, body in (("find", top), ("find", top | {"sort": {"t": 1}}), ("aggregate", groups)):
            assert (
                run_read(database, kind, body, columns)[0].documents
                == run_read(database, kind, body, None)[0].documents
            )
        assert (
            run_read(database, "count", {"filter": {"t": {"$regex": "00007$"}}}, columns)[0].members["count"]
            == number + 1
        )
        put(database, {"_id": 100 + number, "t": "t00007"})
        put(database, {"_id": -1 - number, "t": f"u{number}"})


@pytest.mark.parametrize(
    ("count", "text_bytes", "uses_columns"), [(600, 10, False), (600, 9000, True), (550, 8000, False)]
)
def test_wide_documents_get_columns_at_a_lower_count(count, text_bytes, uses_columns):
    database = make_database(count, lambda number: {"n": 1, "text": "x" * text_bytes})
    answer, use = run_read(database, "aggregate", SUM, ColumnEngine(1 << 24, documents_min=1200))
    assert (answer.documents, use is not None) == ([b'{"_id":null,"n":%d}' % count], uses_columns)


@pytest.mark.extended
class TestWhenColumnsAreUsed:
    @pytest.fixture
    def database(self):
        database = make_database(6000, lambda number: {"n": number, "k": number % 1000})
        database.add_index("c", {"name": "n", "fields": {"n": 1}})
        return database

    @pytest.fixture
    def columns(self):
        return ColumnEngine(1 << 24, documents_min=5000)

    def test_small_index_range_uses_the_index_and_not_columns(self, database, columns):
        answer, use = run_read(
            database, "aggregate", {"pipeline": [{"$match": {"n": {"$lt": 50}}}, *SUM["pipeline"]]}, columns
        )
        assert (use, answer.stats.index_name) == (None, "n")

    def test_repeated_query_on_a_large_index_range_builds_full_columns(self, database, columns):
        body = {"pipeline": [{"$match": {"n": {"$lt": 600}}}, {"$group": {"_id": None, "k": {"$max": "$k"}}}]}
        for stats in ((600, 600, "n"), (6000, 0, None)):
            answer, use = run_read(database, "aggregate", body, columns)
            assert (answer.documents, use.stages) == ([b'{"_id":null,"k":599}'], ("$match", "$group"))
            assert answer.stats == stats

    def test_index_range_too_large_for_columns_is_not_retried_by_the_next_query(self, database, monkeypatch):
        monkeypatch.setattr(extraction, "CHUNK_ROWS", 1)
        columns = ColumnEngine(1000, documents_min=5000)
        body = {"pipeline": [{"$match": {"n": {"$lt": 600}}}, {"$group": {"_id": None, "k": {"$max": "$k"}}}]}
        reasons = [run_read(database, "aggregate", body, columns)[1].reason for _ in range(2)]
        assert ["earlier query" in reason for reason in reasons] == [False, True]

    def test_indexed_query_backs_off_rebuilding_columns_that_keep_being_evicted(self, database):
        columns, builds = ColumnEngine(180_000, documents_min=5000), []
        for _ in range(8):
            run_read(database, "count", {"filter": {"k": 1, "other": None}}, columns)
            run_read(database, "count", {"filter": {"n": {"$lt": 1200}, "_id": {"$mod": [2, 1]}}}, columns)
            builds.append("_id" in current_reader(database).columns_view().kept.held)
        assert builds[0]
        assert 1 < sum(builds) <= 4

    def test_scan_that_reaches_its_limit_early_builds_no_columns(self, database, columns):
        assert run_read(database, "find", {"filter": {"k": {"$gt": 5}}, "limit": 1000}, columns)[1] is None

    def test_scan_with_few_matches_switches_to_columns(self, database, columns):
        answer, use = run_read(database, "find", {"filter": {"k": 7}}, columns)
        assert [orjson.loads(each)["_id"] for each in answer.documents] == [*range(7, 6000, 1000)]
        assert use.stages == ("$match",)

    def test_a_small_collection_gets_no_columns(self, columns):
        assert run_read(make_database(1000), "aggregate", SUM, columns)[1] is None


@pytest.mark.parametrize(
    "stages",
    [
        [{"$group": {"_id": {"$substr": [{"$toLower": "$t"}, 0, 1]}, "n": {"$sum": {"$multiply": ["$money", "$n"]}}}}],
        [{"$group": {"_id": {"$in": [1, "$l"]}, "n": {"$push": {"$first": "$l"}}, "m": {"$addToSet": "$t"}}}],
        [{"$group": {"_id": None, "n": {"$median": {"input": {"$toDouble": "$money"}, "method": "approximate"}}}}],
        [{"$sort": {"money": -1}}, {"$group": {"_id": "$t", "n": {"$first": "$$ROOT"}}}],
        [{"$facet": {"page": [{"$sort": {"n": -1}}, {"$limit": 2}], "all": [{"$count": "n"}]}}],
    ],
)
def test_common_aggregations_need_no_row_by_row_fallback(stages, monkeypatch):
    database = make_database(
        4, lambda n: {"n": n, "t": f"T{n % 2}", "l": [n, 1], "money": {"$numberDecimal": f"{n}.50"}}
    )
    monkeypatch.delattr(ColumnEvaluator, "_evaluate_in_row_engine")
    monkeypatch.delattr(accumulators, "_accumulate_in_row_engine")
    answer, use = run_read(database, "aggregate", {"pipeline": stages}, eager_column_engine())
    assert (len(use.stages), use.reason) == (len(stages), None)
    assert answer.documents == run_read(database, "aggregate", {"pipeline": stages}, None)[0].documents


@pytest.mark.parametrize(
    "twice", [["$n", "$n"], {"$ifNull": [{"x": "$n", "y": "$n"}, 0]}, {"$cond": [{"$eq": ["$_id", 0]}, "$n", "$n"]}]
)
def test_stages_that_each_double_a_column_stay_within_the_budget(twice):
    body = {"pipeline": [*[{"$set": {"n": twice}}] * 8, {"$count": "n"}]}
    answer, use = run_read(
        make_database(4, lambda number: {"n": [1] * 5}), "aggregate", body, eager_column_engine(bytes_max=20_000)
    )
    assert (answer.documents, use.reason) == ([b'{"n":4}'], "the values of an expression need too much memory")


@pytest.mark.extended
@pytest.mark.parametrize(
    "stage",
    [
        {"$set": {"n": ["$n"] * 64}},
        {"$set": {"n": {"$max": ["$n"] * 64}}},
        {"$set": {"n": {"$sum": ["$n"] * 64}}},
        {"$group": {"_id": "$_id", "n": {"$percentile": {"input": "$n", "p": [0.5] * 64, "method": "approximate"}}}},
    ],
)
def test_many_operands_for_each_row_stay_within_the_budget(stage):
    database, columns = make_database(5000), eager_column_engine(bytes_max=MIB)
    run_read(database, "aggregate", {"pipeline": [{"$group": {"_id": "$_id", "n": {"$sum": "$n"}}}]}, columns)
    tracemalloc.start()
    try:
        answer = run_read(database, "aggregate", {"pipeline": [stage, {"$sortByCount": {"$type": "$n"}}]}, columns)[0]
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert [orjson.loads(each)["count"] for each in answer.documents] == [5000]
    assert peak < 4 * MIB


def test_explain_lists_the_columnar_stages_and_the_reason_for_the_fallback():
    pipeline = [{"$match": {"n": 1}}, {"$unwind": "$n"}, {"$set": {"a.b": "$n"}}, {"$sortByCount": "$a"}]
    answer, _ = run_read(make_database(3), "explain", {"pipeline": pipeline}, eager_column_engine())
    described = orjson.dumps({"columns": answer.members["columns"]})
    guide = (Path(__file__).parents[2] / "docs/guide/reports.md").read_text()
    assert orjson.loads(described) == orjson.loads(guide.partition("```json")[2].partition("```")[0])
