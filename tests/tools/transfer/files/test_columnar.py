"""Parquet export uses column types common to all documents, and an import restores the documents."""

from __future__ import annotations

import datetime
import decimal
import gzip
import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftdoc.tools.transfer.files import columnar
from raftdoc.tools.transfer.files.bad_file import BadFile
from raftdoc.tools.transfer.files.outputs import open_output, write_documents
from tests.tools.transfer.files.reading_files import read_documents, read_notes, write_file
from tests.tools.transfer.files.test_outputs import DOCUMENTS as DOCUMENTS_OF_ALL_KINDS

pytest.importorskip("pyarrow", reason="the extra `parquet` is not installed")

DOCUMENTS: list[dict[str, Any]] = [
    {
        "_id": "a",
        "price": {"$numberDecimal": "19.90"},
        "at": {"$date": "2024-03-05T10:30:00.125Z"},
        "place": {"city": "Zürich", "zip": 8001},
        "tags": ["x", "y"],
        "lines": [{"sku": "ink", "qty": 2}],
        "is_paid": True,
        "weight": 1,
        "hash": {"$binary": {"base64": "aGk=", "subType": "00"}},
        "mixed": 5,
    },
    {"_id": "b", "price": {"$numberDecimal": "1234.5"}, "place": {"city": "Bonn"}, "weight": 0.5, "mixed": "five"},
    {"_id": "c", "at": {"$date": {"$numberLong": "0"}}, "tags": [], "lines": [{"sku": "pen"}], "mixed": [5]},
]


def write_parquet_file(path: Path, documents: list[dict[str, Any]]) -> Path:
    with open_output(str(path)) as file:
        assert write_documents(file, "parquet", documents, None) == len(documents)
    return path


def test_duckdb_can_query_an_exported_file(tmp_path: Path) -> None:
    duckdb = pytest.importorskip("duckdb")
    path = write_parquet_file(tmp_path / "orders.parquet", DOCUMENTS)
    found = duckdb.sql(
        f"SELECT _id, price, place.city, lines[1].sku, weight, mixed FROM '{path}' ORDER BY _id"
    ).fetchall()
    assert found == [
        ("a", decimal.Decimal("19.90"), "Zürich", "ink", 1.0, "5"),
        ("b", decimal.Decimal("1234.50"), "Bonn", None, 0.5, '"five"'),
        ("c", None, None, "pen", None, "[5]"),
    ]
    assert duckdb.sql(f"SELECT sum(price) FROM '{path}'").fetchall() == [(decimal.Decimal("1254.40"),)]


@pytest.mark.parametrize(("start", "end", "count"), [('{"a":', "}", 98), ("[", "]", 49)])
def test_a_column_that_is_too_deep_for_readers_is_text(tmp_path: Path, start: str, end: str, count: int) -> None:
    deepest = start * count + "1" + end * count
    deeper = start + deepest + end
    document = {"_id": 1, "deepest": json.loads(deepest), "deeper": json.loads(deeper)}
    import pyarrow.parquet

    assert read_documents(write_parquet_file(tmp_path / "deep.parquet", [document])) == [document]
    assert pyarrow.parquet.read_table(tmp_path / "deep.parquet").to_pylist() == [document | {"deeper": deeper}]


@given(documents=DOCUMENTS_OF_ALL_KINDS)
def test_documents_keep_exactly_their_fields(
    tmp_path_factory: pytest.TempPathFactory, documents: list[dict[str, Any]]
) -> None:
    documents = [{"_id": str(number)} | document for number, document in enumerate(documents)]
    path = write_parquet_file(tmp_path_factory.mktemp("files") / "a.parquet", documents)
    assert [each.keys() for each in read_documents(path)] == [each.keys() for each in documents]


def test_documents_round_trip_through_parquet(tmp_path: Path) -> None:
    documents = [{name: value for name, value in each.items() if name != "mixed"} for each in DOCUMENTS]
    first, second, third = read_documents(write_parquet_file(tmp_path / "a.parquet", documents), ignore_blanks=True)
    assert first == documents[0] | {"weight": 1.0}
    assert second == documents[1] | {"price": {"$numberDecimal": "1234.50"}}
    assert third == documents[2] | {"at": {"$date": "1970-01-01T00:00:00.000Z"}}


def test_numbers_keep_their_digits(tmp_path: Path) -> None:
    documents: list[dict[str, Any]] = [{"n": 2**63 - 1, "m": 2**60}, {"n": -(2**63), "m": 0.5}]
    assert read_documents(write_parquet_file(tmp_path / "a.parquet", documents)) == documents


def test_types_that_parquet_lacks_round_trip_at_any_depth(tmp_path: Path) -> None:
    uuid = {"$binary": {"base64": "AAECAwQFBgcICQoLDA0ODw==", "subType": "04"}}
    wide, date = {"$numberDecimal": "1E+60"}, {"$date": "2024-03-05T10:00:00.000Z"}
    flat = [
        {"id": {"$oid": "65e6f0a0" * 3}, "key": uuid, "zip": zip_code, "wide": wide, "empty": {}, "at": date}
        for zip_code in (10115, "10115", {"a": None}, [None], date)
    ]
    documents = [each | {"inner": each, "list": [each, None], "lists": [[each["id"]]]} for each in flat]
    assert read_documents(write_parquet_file(tmp_path / "a.parquet", documents)) == documents


def test_foreign_uuid_column_becomes_strings(tmp_path: Path) -> None:
    import pyarrow.parquet

    keys = pyarrow.array([bytes(range(16))], pyarrow.uuid())
    pyarrow.parquet.write_table(pyarrow.table({"key": keys}), tmp_path / "a.parquet")
    assert read_documents(tmp_path / "a.parquet") == [{"key": "00010203-0405-0607-0809-0a0b0c0d0e0f"}]


def _draw_objects(**fields: st.SearchStrategy[Any]) -> st.SearchStrategy[dict[str, Any]]:
    return st.fixed_dictionaries({}, optional={name: st.none() | each for name, each in fields.items()})


_INNER = _draw_objects(n=st.just(1), mixed=st.sampled_from([1, "a", {"n": None}]))


@given(documents=st.lists(_draw_objects(n=st.just(1), inner=_INNER, list=st.lists(st.none() | _INNER)), max_size=6))
def test_null_and_missing_fields_stay_distinct_at_any_depth(
    tmp_path_factory: pytest.TempPathFactory, documents: list[dict[str, Any]]
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(columnar, "ROW_GROUP_BYTES_MAX", 50)
        path = write_parquet_file(tmp_path_factory.mktemp("files") / "a.parquet", documents)
    assert read_documents(path) == documents


def test_nulls_of_a_file_that_pyarrow_has_reordered_are_not_taken_for_missing_fields(tmp_path: Path) -> None:
    import pyarrow.parquet

    path = write_parquet_file(tmp_path / "a.parquet", [{"_id": 1, "a": None}, {"_id": 2}])
    pyarrow.parquet.write_table(pyarrow.parquet.read_table(path).take([1, 0]), path)
    assert read_documents(path) == [{"_id": 2, "a": None}, {"_id": 1, "a": None}]


def test_a_collection_without_documents_is_a_table_without_rows(tmp_path: Path) -> None:
    assert read_documents(write_parquet_file(tmp_path / "a.parquet", [])) == []


def test_foreign_date_and_decimal_columns_become_document_types(tmp_path: Path) -> None:
    import pyarrow
    import pyarrow.parquet

    day = datetime.date(2024, 3, 5)
    table = pyarrow.table(
        {"day": [day], "at": [datetime.datetime(2024, 3, 5, 10, 30)], "price": [decimal.Decimal("1.50")]}
    )
    pyarrow.parquet.write_table(table, tmp_path / "a.parquet")
    assert read_documents(tmp_path / "a.parquet") == [
        {
            "day": {"$date": "2024-03-05T00:00:00.000Z"},
            "at": {"$date": "2024-03-05T10:30:00.000Z"},
            "price": {"$numberDecimal": "1.50"},
        }
    ]


def test_times_of_96_bits_and_in_nanoseconds_are_read(tmp_path: Path) -> None:
    import pyarrow
    import pyarrow.parquet

    old = pyarrow.table({"at": [datetime.datetime(9999, 12, 31)]})
    exact = pyarrow.table({"at": pyarrow.array([[1_733_443_200_123_456_789]], pyarrow.list_(pyarrow.timestamp("ns")))})
    pyarrow.parquet.write_table(old, tmp_path / "old.parquet", use_deprecated_int96_timestamps=True)
    pyarrow.parquet.write_table(exact, tmp_path / "exact.parquet")
    assert read_documents(tmp_path / "old.parquet") == [{"at": {"$date": "9999-12-31T00:00:00.000Z"}}]
    assert read_documents(tmp_path / "exact.parquet") == [{"at": [{"$date": "2024-12-06T00:00:00.123456789Z"}]}]


@pytest.mark.parametrize(
    ("unit", "number", "text"),
    [
        ("ms", -1, "1969-12-31T23:59:59.999Z"),
        ("us", 1_500, "1970-01-01T00:00:00.001500Z"),
        ("ns", 1_000_000, "1970-01-01T00:00:00.001Z"),
        ("ns", 1_000_001, "1970-01-01T00:00:00.001000001Z"),
        ("ns", -1, "1969-12-31T23:59:59.999999999Z"),
    ],
)
def test_timestamp_keeps_its_precision_in_any_nested_type(tmp_path: Path, unit: str, number: int, text: str) -> None:
    import pyarrow
    import pyarrow.parquet

    time, date = pyarrow.timestamp(unit, "+02:00"), {"$date": text}
    columns = {
        "alone": (time, number, date),
        "struct": (pyarrow.struct({"at": time, "n": pyarrow.int64()}), {"at": number, "n": 1}, {"at": date, "n": 1}),
        "large": (pyarrow.large_list(time), [number, None], [date, None]),
        "fixed": (pyarrow.list_(time, 1), [number], [date]),
        "map": (pyarrow.map_(pyarrow.string(), time), [("a", number)], [["a", date]]),
    }
    table = pyarrow.table({name: pyarrow.array([value, value], kind) for name, (kind, value, _) in columns.items()})
    pyarrow.parquet.write_table(table, tmp_path / "a.parquet")
    assert read_documents(tmp_path / "a.parquet") == [{name: wanted for name, (_, _, wanted) in columns.items()}] * 2


@pytest.mark.parametrize(
    ("names", "value", "says"),
    [("aa", 1.5, "several columns with the name 'a'"), ("ab", decimal.Decimal("1" * 35), "line 1: .*34 digits")],
)
def test_unrepresentable_value_is_rejected_with_its_location(
    tmp_path: Path, names: str, value: object, says: str
) -> None:
    import pyarrow
    import pyarrow.parquet

    table = pyarrow.Table.from_arrays([pyarrow.array([value]), pyarrow.array([1])], names=list(names))
    pyarrow.parquet.write_table(table, tmp_path / "a.parquet")
    with pytest.raises(BadFile, match=says):
        read_documents(tmp_path / "a.parquet")


def test_nan_and_infinity_are_kept(tmp_path: Path) -> None:
    import pyarrow
    import pyarrow.parquet

    numbers = [1.5, float("nan"), float("inf"), float("-inf")]
    columns = {"a": pyarrow.array(numbers, pyarrow.float32()), "b": [{"c": [number]} for number in numbers]}
    pyarrow.parquet.write_table(pyarrow.table(columns), path := tmp_path / "a.parquet")
    stored = [1.5, *({"$numberDouble": word} for word in ("NaN", "Infinity", "-Infinity"))]
    assert read_documents(path) == [{"a": value, "b": {"c": [value]}} for value in stored]
    assert read_notes(path).describe_substitutions() == []


def test_damaged_parquet_file_is_reported(tmp_path: Path) -> None:
    data = write_parquet_file(tmp_path / "a.parquet", DOCUMENTS).read_bytes()
    with pytest.raises(BadFile, match="cannot be read"):
        read_documents(write_file(tmp_path, "b.parquet", data[:-50]))
    with pytest.raises(BadFile, match="cannot be read"):
        read_documents(write_file(tmp_path, "c.parquet", data[:20] + bytes(100) + data[120:]))


def test_a_folder_of_files_is_one_table(tmp_path: Path) -> None:
    folder = tmp_path / "orders"
    folder.mkdir()
    for number, each in enumerate(DOCUMENTS):
        write_parquet_file(folder / f"part-{number}.parquet", [{"_id": each["_id"]}])
    write_file(folder, "_SUCCESS", "")
    write_file(folder, ".part-0.parquet.crc", "crc")
    assert read_documents(folder) == [{"_id": "a"}, {"_id": "b"}, {"_id": "c"}]
    write_file(folder, "part-3.parquet", b"PAR1")
    with pytest.raises(BadFile, match=r"^part-3\.parquet: the Parquet file cannot be read"):
        read_documents(folder)
    (folder / "year=2024").mkdir()
    with pytest.raises(BadFile, match=r"has folders in it: import each for itself, such as .*year=2024.* lack year"):
        read_documents(folder)


def test_empty_folder_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(BadFile, match="has no files"):
        read_documents(tmp_path)


def test_a_date_that_only_the_database_can_read_is_written(tmp_path: Path) -> None:
    path = write_parquet_file(tmp_path / "a.parquet", [{"at": {"$date": "2024-03-05T10:00+01:"}}])
    assert read_documents(path) == [{"at": {"$date": "2024-03-05T09:00:00.000Z"}}]


@pytest.mark.parametrize("ms", [253_402_300_800_000, -62_135_596_800_001, 2**63 - 1, -(2**63)])
def test_date_outside_the_years_1_to_9999_round_trips(tmp_path: Path, ms: int) -> None:
    far, last = {"$date": {"$numberLong": str(ms)}}, {"$date": "9999-12-31T23:59:59.999Z"}
    documents = [{"at": far, "inner": {"all": [last, far, None]}}]
    assert read_documents(write_parquet_file(tmp_path / "a.parquet", documents)) == documents


PEAK_OF_FIRST_ROWS = """
import os, sys, tracemalloc
from raftdoc.tools.transfer.files import columnar
from raftdoc.tools.transfer.files.notes import Notes

def read_first():
    with open(sys.argv[1], "rb") as source:
        next(columnar.read_parquet(source, Notes(), ignore_blanks=False))

read_first()  # This loads the libraries.
tracemalloc.start()
read_first()
print(tracemalloc.get_traced_memory()[1], flush=True)
os._exit(0)
"""


@pytest.mark.extended
def test_large_documents_are_not_all_in_memory_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import pyarrow.parquet

    monkeypatch.setattr(columnar, "ROW_GROUP_BYTES_MAX", 250_000, raising=False)
    path = tmp_path / "a.parquet"
    documents = [{"_id": number, "text": "x" * 100_000} for number in range(200)]
    with path.open("wb") as file:
        columnar.write_parquet(file, documents)
    assert pyarrow.parquet.ParquetFile(path).num_row_groups == 67
    assert read_documents(path) == documents
    # Measure in another process: stopping tracemalloc can crash Python while pyarrow's threads are running.
    command = [sys.executable, "-c", PEAK_OF_FIRST_ROWS, path]
    assert int(subprocess.run(command, capture_output=True, check=True).stdout) < 10_000_000


def test_delta_table_is_rejected_because_it_keeps_its_old_files(tmp_path: Path) -> None:
    write_parquet_file(tmp_path / "part-0.parquet", [{"n": 1}, {"n": 2}])
    write_parquet_file(tmp_path / "part-1.parquet", [{"n": 2}])
    (tmp_path / "_delta_log").mkdir()
    write_file(tmp_path / "_delta_log", "00000000000000000001.json", '{"remove": {"path": "part-0.parquet"}}')
    with pytest.raises(BadFile, match="is a Delta table"):
        read_documents(tmp_path)


@pytest.mark.parametrize("folder", [".", "data", "data/year=2024"])
@pytest.mark.parametrize("mark", ["_delta_log/0.json", "metadata/snap-7-0-a.avro", ".hoodie/hoodie.properties"])
def test_no_folder_of_a_table_with_versions_is_imported(tmp_path: Path, mark: str, folder: str) -> None:
    partition = tmp_path / "data/year=2024"
    partition.mkdir(parents=True)
    write_parquet_file(partition / "part-0.parquet", [{"n": 1}])
    assert read_documents(partition) == [{"n": 1}]
    (tmp_path / mark).parent.mkdir()
    (tmp_path / mark).touch()
    with pytest.raises(BadFile, match="deleted and replaced rows"):
        read_documents(tmp_path / folder)


def test_list_keeps_elements_and_fields_of_null_type(tmp_path: Path) -> None:
    import pyarrow
    import pyarrow.parquet

    line = pyarrow.struct({"note": pyarrow.null(), "at": pyarrow.timestamp("ms")})
    columns = {
        "gaps": [[None] * 3],
        "view": pyarrow.array([[None] * 3], pyarrow.list_view(pyarrow.null())),
        "lines": pyarrow.array([[{"at": 0}] * 3], pyarrow.list_(line)),
    }
    pyarrow.parquet.write_table(pyarrow.table(columns), tmp_path / "a.parquet")
    lines = [{"note": None, "at": {"$date": "1970-01-01T00:00:00.000Z"}}] * 3
    assert read_documents(tmp_path / "a.parquet") == [{"gaps": [None] * 3, "view": [None] * 3, "lines": lines}]


def test_a_time_at_or_beyond_the_end_of_its_range_keeps_its_meaning(tmp_path: Path) -> None:
    import pyarrow
    import pyarrow.parquet

    hour_us = 3_600_000_000
    columns = {
        "clock": (pyarrow.time64("ns"), hour_us * 1000 + 1001, "01:00:00.000001"),
        "midnight": (pyarrow.time64("us"), 24 * hour_us, "1 day, 0:00:00"),
        "long": (pyarrow.time64("us"), 49 * hour_us, "2 days, 1:00:00"),
        "negative": (pyarrow.time64("us"), -hour_us, "-1 day, 23:00:00"),
        "no_duration": (pyarrow.time64("us"), -(2**63), None),
        "no_date": (pyarrow.timestamp("ns"), -(2**63), None),
        "last": (pyarrow.timestamp("us", "+01:00"), 253_402_300_799_000_000, {"$date": "9999-12-31T23:59:59.000Z"}),
    }
    table = pyarrow.table({name: pyarrow.array([value]).view(kind) for name, (kind, value, _) in columns.items()})
    pyarrow.parquet.write_table(table, tmp_path / "a.parquet")
    assert read_documents(tmp_path / "a.parquet") == [{name: wanted for name, (_, _, wanted) in columns.items()}]


@pytest.mark.parametrize(("unit", "hour"), [("s", 3600), ("ms", 3_600_000)])
def test_time_of_24_hours_does_not_wrap_to_midnight_in_a_coarse_unit(tmp_path: Path, unit: str, hour: int) -> None:
    import pyarrow
    import pyarrow.parquet

    times = pyarrow.array([hour, 24 * hour], pyarrow.int32()).view(pyarrow.time32(unit))
    pyarrow.parquet.write_table(pyarrow.table({"at": times}), tmp_path / "a.parquet")
    assert read_documents(tmp_path / "a.parquet") == [{"at": "01:00:00"}, {"at": "1 day, 0:00:00"}]


def test_a_time_in_an_extension_type_keeps_its_day(tmp_path: Path) -> None:
    import pyarrow
    import pyarrow.parquet

    times = pyarrow.array([86_400_000_000]).view(pyarrow.time64("us"))
    tensors = pyarrow.fixed_shape_tensor(times.type, [1]).wrap_array(pyarrow.FixedSizeListArray.from_arrays(times, 1))
    columns = {"at": tensors, "within": pyarrow.StructArray.from_arrays([tensors], ["at"])}
    pyarrow.parquet.write_table(pyarrow.table(columns), tmp_path / "a.parquet")
    assert read_documents(tmp_path / "a.parquet") == [{"at": ["1 day, 0:00:00"], "within": {"at": ["1 day, 0:00:00"]}}]


@pytest.mark.parametrize("view", ["ListViewArray", "LargeListViewArray"])
def test_a_view_of_lists_is_read_unless_it_has_times(tmp_path: Path, view: str) -> None:
    import pyarrow
    import pyarrow.parquet

    def read_view(values: pyarrow.Array) -> list[Any]:
        column = getattr(pyarrow, view).from_arrays([0], [1], values)
        pyarrow.parquet.write_table(pyarrow.table({"at": column}), tmp_path / "a.parquet")
        return read_documents(tmp_path / "a.parquet")

    numbers = pyarrow.array([86_400_000_000])
    assert read_view(numbers) == [{"at": [86_400_000_000]}]
    with pytest.raises(BadFile, match="write it as a plain list"):
        read_view(numbers.view(pyarrow.time64("us")))


def write_with_pandas_index(path: Path, index: object) -> Path:
    """Write two rows, with pandas metadata that describes the given index."""
    import pyarrow
    import pyarrow.parquet

    table = pyarrow.table({"v": ["a", "b"]}, metadata={"pandas": json.dumps({"index_columns": [index]})})
    pyarrow.parquet.write_table(table, path, row_group_size=1)
    return path


RANGE = {"kind": "range", "name": "id", "start": 10, "stop": 20, "step": 5}


def test_named_pandas_range_index_becomes_a_column(tmp_path: Path) -> None:
    path = write_with_pandas_index(tmp_path / "a.parquet", RANGE)
    assert read_documents(path) == [{"id": 10, "v": "a"}, {"id": 15, "v": "b"}]
    assert read_notes(path).guesses == []


@pytest.mark.parametrize("index", ["v", RANGE | {"name": None}, RANGE | {"name": "v"}, RANGE | {"step": 0}, {}])
def test_other_pandas_indexes_add_no_column(tmp_path: Path, index: object) -> None:
    assert read_documents(write_with_pandas_index(tmp_path / "a.parquet", index)) == [{"v": "a"}, {"v": "b"}]


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_range_index_longer_than_the_file_is_omitted_with_a_note(
    tmp_path: Path, pack: Callable[[bytes], bytes]
) -> None:
    path = write_with_pandas_index(tmp_path / "a.parquet", RANGE | {"stop": 100})
    path.write_bytes(pack(path.read_bytes()))
    assert read_documents(path) == [{"v": "a"}, {"v": "b"}]
    (told,) = read_notes(path).guesses
    assert told.startswith("left out the index 'id' of pandas")


def test_a_date_that_cannot_be_read_names_the_last_good_row(tmp_path: Path) -> None:
    import pyarrow
    import pyarrow.parquet

    table = pyarrow.table({"at": pyarrow.array([0, 0, 2**63 - 1], pyarrow.timestamp("us"))})
    pyarrow.parquet.write_table(table, tmp_path / "a.parquet")
    with pytest.raises(BadFile, match="after row 2:"):
        read_documents(tmp_path / "a.parquet")


@pytest.mark.parametrize(("unit", "per_second"), [("s", 1), ("ms", 10**3), ("us", 10**6), ("ns", 10**9)])
def test_durations_are_read_as_milliseconds(tmp_path: Path, unit: str, per_second: int) -> None:
    import pyarrow
    import pyarrow.parquet

    hours = [-1, 9, 10, 30]
    took = pyarrow.array([each * 3600 * per_second for each in hours], pyarrow.duration(unit))
    pyarrow.parquet.write_table(pyarrow.table({"took": took}), tmp_path / "a.parquet")
    assert read_documents(tmp_path / "a.parquet") == [{"took": each * 3_600_000} for each in hours]
    assert read_notes(tmp_path / "a.parquet").guesses == ["read the durations in took as milliseconds"]


def test_empty_object_is_a_struct_unless_all_objects_are_empty(tmp_path: Path) -> None:
    documents = [{"o": {}, "all": {}, "in": [{"e": {}}]}, {"o": {"y": 2}, "all": {}, "in": []}]
    with (tmp_path / "a.parquet").open("wb") as file:
        columnar.write_parquet(file, documents)
    import pyarrow.parquet

    assert read_documents(tmp_path / "a.parquet") == documents
    assert pyarrow.parquet.read_table(tmp_path / "a.parquet").to_pylist() == [
        {"o": {"y": None}, "all": "{}", "in": [{"e": "{}"}]},
        {"o": {"y": 2}, "all": "{}", "in": []},
    ]
