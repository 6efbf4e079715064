"""Converting cursors to tables, and splitting them into ranges for parallel tasks."""

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from operator import methodcaller
from typing import Any

import pytest

from raftdoc import AsyncClient, Client, Database
from raftdoc.client.cursor import id_ranges
from raftdoc.client.errors import InvalidUse
from raftdoc.query.filters.filter import parse_filter
from raftdoc.testing import LocalCluster

pytestmark = [pytest.mark.processes, pytest.mark.one_node, pytest.mark.extended]


def test_later_page_widens_column_types_of_earlier_pages(raftdoc_database: Database) -> None:
    orders = raftdoc_database["orders"].with_options(typed=True, exact=True)
    orders.insert_many([*({"_id": n, "qty": n} for n in range(1000)), {"_id": 2**62 + 1, "qty": 0.5, "late": True}])
    table = orders.find().to_arrow()
    assert [str(field.type) for field in table.schema] == ["int64", "double", "bool"]
    assert table.to_pylist()[-2:] == [
        {"_id": 999, "qty": 999.0, "late": None},
        {"_id": 2**62 + 1, "qty": 0.5, "late": True},
    ]
    narrow = orders.find().limit(1).to_arrow().schema
    with pytest.raises(InvalidUse, match="all values of 'qty'"):
        orders.find().to_arrow(narrow)
    assert orders.find().limit(1).to_arrow(table.schema).schema == table.schema


def test_duckdb_can_query_a_cursor_repeatedly(raftdoc_database: Database) -> None:
    import duckdb

    raftdoc_database["orders"].insert_many([{"qty": 1}, {"qty": 2}])
    with duckdb.connect() as sql:
        sql.register("found", raftdoc_database["orders"].find())
        sql.register("summed", raftdoc_database["orders"].aggregate_cursor([{"$count": "n"}]))
        for _ in range(2):
            assert sql.sql("select sum(qty), max(n) from found, summed").fetchall() == [(3, 2)]


def test_to_arrow_in_transaction_includes_its_own_writes(raftdoc_database: Database) -> None:
    def write_and_read(txn: Any) -> Any:
        txn["orders"].put("b", {"qty": 2})
        return txn["orders"].find().to_arrow()

    raftdoc_database["orders"].put("a", {"qty": 1})
    assert raftdoc_database.transaction(write_and_read).to_pydict() == {"_id": ["a", "b"], "qty": [1, 2]}


async def test_async_cursor_converts_to_arrow(raftdoc_cluster: LocalCluster, raftdoc_database: Database) -> None:
    async with AsyncClient(raftdoc_cluster.urls) as client:
        orders = client[raftdoc_database.name]["orders"]
        await orders.put("a", {"qty": 1})
        assert (await orders.aggregate_cursor([]).to_arrow()).to_pylist() == [{"_id": "a", "qty": 1}]
        assert (await orders.find({"qty": 2}).to_arrow()).num_rows == 0


@pytest.mark.parametrize("library", ["pyarrow", "pandas", "polars"])
def test_all_missing_libraries_are_reported_before_any_request(library: str) -> None:
    read = f"raftdoc.Client(['http://127.0.0.1:1'])['a']['b'].find().to_{library.removeprefix('py')}()"
    program = f"import sys, raftdoc; sys.modules[{library!r}] = sys.modules['pyarrow'] = None; {read}"
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    command = ended.stderr.splitlines()[-1].partition("Run: ")[2]
    assert "pip install" in command
    assert library in command
    assert "pyarrow" in command


@pytest.mark.parametrize("odd", [[], ["text", None, {"a": 1}], [float("nan")]], ids=["one_type", "mixed", "nan"])
def test_split_puts_each_document_in_exactly_one_range(raftdoc_database: Database, odd: list[Any]) -> None:
    orders = raftdoc_database["orders"]
    orders.insert_many([{"_id": id, "is_wanted": id != 7} for id in [*range(40), *odd]])
    found = [cursor.to_list() for cursor in orders.find({"is_wanted": True}).split(4)]
    assert all(9 <= len(documents) <= 13 for documents in found)
    assert sorted(repr(each) for documents in found for each in documents) == sorted(
        map(repr, orders.find({"is_wanted": True}))
    )
    with pytest.raises(InvalidUse, match="without a sort"):
        orders.find().limit(3).split(2)


def test_array_id_of_a_view_matches_exactly_one_range() -> None:
    ranges = [parse_filter(each) for each in id_ranges([*range(40)], [0, 39], 4)]
    for id in (0, 10, 39, [5, 35], [15, 25], [5, "text"]):
        assert sum(each.matches({"_id": id}) for each in ranges) == 1, id


def test_split_cursor_examines_only_its_own_documents(raftdoc_database: Database) -> None:
    raftdoc_database["orders"].insert_many([{"_id": id} for id in range(40)])
    for cursor in raftdoc_database["orders"].find().split(4):
        assert cursor.explain()["stats"]["docs_examined"] == 10


def test_split_cursors_of_sharded_database_can_be_read_in_other_processes(raftdoc_cluster: LocalCluster) -> None:
    with Client(raftdoc_cluster.urls) as client, ProcessPoolExecutor(1, get_context("spawn")) as pool:
        orders = client.create_database("ranges", {"parts": 2})["orders"]
        orders.insert_many([{"n": n} for n in range(30)])
        tables = list(pool.map(methodcaller("to_arrow"), orders.find().split(3)))
        client.drop_database("ranges")
    assert [table["n"].to_pylist() for table in tables] == [[*range(start, start + 10)] for start in (0, 10, 20)]
