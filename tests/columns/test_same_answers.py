"""The column engine returns the same results and errors as the row engine.

The documents have mixed types, and are modified between the reads.
"""

from __future__ import annotations

import pytest

from raftdoc.columns import extraction, numbering
from raftdoc.document import id_key
from raftdoc.statemachine import commands
from tests.columns.asking import eager_column_engine, put, read_outcome
from tests.columns.drawn import RandomWorkload
from tests.conformance.database import InProcessDatabase
from tests.conformance.parts import InProcessShardedDatabase
from tests.support.long import extended_case, long_case

READS = 40
SEEDS = [0, 3, *map(extended_case, range(4, 14)), *map(long_case, range(14, 400))]


def write(database, drawn):
    if drawn.random() < 0.7:
        put(database, drawn.document(), drawn.choice(["c", "c", "c", "other"]))
    else:
        id_ = drawn.randrange(20)
        database.shard_of(id_key(id_)).apply(commands.delete("c", id_))


@pytest.mark.parametrize("seed", SEEDS)
def test_column_engine_matches_the_row_engine_on_random_queries(seed, monkeypatch):
    if seed % 5 == 3:
        monkeypatch.setattr(numbering, "ROWS_PER_CALL", 7)
        monkeypatch.setattr(extraction, "IDS_PER_STEP", 1)
        monkeypatch.setattr(extraction, "BATCH_BYTES", 500)
    drawn, columns = RandomWorkload(seed), eager_column_engine()
    database = InProcessShardedDatabase(2) if seed % 4 == 3 else InProcessDatabase()
    for name, count in (("c", 30), ("other", 6)):
        database.create_collection(name)
        for _ in range(count):
            put(database, drawn.document(), name)
    if seed % 3 == 1:
        database.add_index("c", {"name": "n", "fields": {"n": 1}})
    stage_count = 0
    for _ in range(READS):
        drawn.draw_list(lambda: write(database, drawn), 0, 2)
        kind, body = drawn.request()
        answer, use = read_outcome(database, kind, body, columns)
        assert answer == read_outcome(database, kind, body, None)[0], (kind, body)
        stage_count += 0 if use is None else len(use.stages)
    assert stage_count > READS // 4


@pytest.mark.parametrize("field", ["before", "vector", "after", "missing"])
def test_columns_of_wide_documents_have_the_fields_on_both_sides_of_a_bulky_one(field):
    database = InProcessDatabase()
    database.create_collection("c")
    for n in range(9):
        put(database, {"_id": n, "before": n % 2, "vector": [n % 3] * (3000 if n % 4 else 2), "after": n % 3}, "c")
    body = {"pipeline": [{"$match": {field: {"$ne": 1}}}, {"$group": {"_id": "$before", "n": {"$sum": 1}}}]}
    answer, use = read_outcome(database, "aggregate", body, eager_column_engine())
    assert use is not None
    assert answer == read_outcome(database, "aggregate", body, None)[0]
