"""Compare the reports of `shop_suite` on raftdoc and on DuckDB, which has the same data in its own tables.

    python -m tests.benchmarks.compare_duckdb

A single raftdoc node is queried through pymongo, and one of its documents is updated before each run. DuckDB runs in
this process, in memory, with one thread and a separate table for order lines. The times are medians, excluding a
warm-up run. The times of raftdoc include the driver and the round trip, whose cost the first line of output shows.
"""

from __future__ import annotations

import argparse
import json
import statistics
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import duckdb
import pyarrow as pa
import pymongo

from . import shop_suite
from .compare_mongodb import TOUCHED, is_same
from .machine import ComparisonFailed, Machine, argument_parser, describe_spread, run, summarize
from .systems import SingleNodeRaftdoc

RUNS: Final = 15
JUNE: Final = """"at" >= '2025-06-01' AND "at" < '2025-07-01'"""
STATEMENTS: Final = {
    "count without an index": "SELECT count(*) FROM orders WHERE address.country = 'SE' AND total > 500",
    "pattern in a text": "SELECT count(*) FROM orders WHERE regexp_matches(note, 'gift urgent.*lamp')",
    "ten largest": "SELECT * FROM orders ORDER BY total DESC, _id LIMIT 10",
    "sum by country": "SELECT address.country, sum(total), avg(total) FROM orders GROUP BY 1 ORDER BY 1",
    "sum by month and state": 'SELECT month("at"), state, sum(total) FROM orders GROUP BY 1, 2 ORDER BY 1, 2',
    "one month by day": f"""
        SELECT strftime("at", '%Y-%m-%d'), count(*), sum(total) FROM orders WHERE {JUNE} GROUP BY 1 ORDER BY 1""",
    "best customers": "SELECT customer, count(*) FROM orders GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 10",
    "best products": "SELECT sku, sum(n) FROM lines GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 10",
    "a month joined to customers": f"""
        SELECT level, sum(total) FROM orders JOIN customers ON customer = customers._id
        WHERE {JUNE} GROUP BY 1 ORDER BY 1""",
}


def flatten_scalars(value: Any) -> list[Any]:
    """Return all scalar values of a query result, in order."""
    if isinstance(value, dict):
        return flatten_scalars([member for name, member in value.items() if name != TOUCHED])
    return [each for part in value for each in flatten_scalars(part)] if isinstance(value, list | tuple) else [value]


def time_query(ask: Callable[[], Any], prepare: Callable[[], object] = lambda: None) -> tuple[float, Any]:
    """Return the median time of the query in milliseconds, and its result."""
    times_ms, answer = [], None
    for _ in range(1 + RUNS):
        prepare()
        began_s = time.perf_counter()
        answer = ask()
        times_ms.append((time.perf_counter() - began_s) * 1000)
    return statistics.median(times_ms[1:]), answer


def compare(machine: Machine, arguments: argparse.Namespace) -> None:
    data = shop_suite.collections(arguments.documents)
    ours = machine.enter_context(pymongo.MongoClient(SingleNodeRaftdoc(machine).mongo_uri)).shop
    theirs = machine.enter_context(duckdb.connect(config={"threads": 1}))
    for name, documents in data.items():
        ours[name].insert_many(documents)
        theirs.from_arrow(pa.Table.from_pylist(documents)).create(name)
    theirs.execute("CREATE TABLE lines AS SELECT unnest(lines, recursive := true) FROM orders")
    for name, fields in shop_suite.INDEXES:
        ours[name].create_index(fields)
    print(f"{'a document by its id':30} raftdoc {time_query(lambda: ours.orders.find_one({'_id': 0}))[0]:7.2f} ms")
    rows = {}
    for name, statement in STATEMENTS.items():
        ours_ms, answer = time_query(
            partial(shop_suite.ROWS[f"report: {name}"], ours),
            lambda: ours.orders.update_one({"_id": 0}, {"$inc": {TOUCHED: 1}}),
        )
        theirs_ms, expected = time_query(lambda statement=statement: theirs.execute(statement).fetchall())
        if not is_same(flatten_scalars(answer), flatten_scalars(expected)):
            raise ComparisonFailed(f"the answers to '{name}' differ: {answer} and {expected}")
        rows[name] = {"raftdoc": ours_ms, "duckdb": theirs_ms, "factor": ours_ms / theirs_ms}
        print(f"{name:30} raftdoc {ours_ms:7.2f} ms  duckdb {theirs_ms:7.2f} ms  {ours_ms / theirs_ms:5.2f} times")
    factors = [row["factor"] for row in rows.values()]
    print(f"raftdoc's time relative to DuckDB's: {describe_spread(summarize(factors))}")
    if arguments.json:
        arguments.json.write_text(json.dumps(rows, indent=1))


if __name__ == "__main__":
    run(compare, argument_parser(__doc__))
