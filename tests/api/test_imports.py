"""POST to a collection's `/import`: a file, parsed by a child process with the code of `raftdoc import`."""

from __future__ import annotations

import asyncio
import bz2
import gzip
import signal
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import orjson
import pytest
import pytest_asyncio

from raftdoc.api.routes import imports
from raftdoc.api.server import HttpServer
from raftdoc.api.settings import HttpSettings
from raftdoc.limits import IMPORTS_PER_OWNER_MAX, MIB, SPILL_FILE_PREFIX
from raftdoc.platform.child_processes import own_command
from raftdoc.telemetry.metrics import Registry
from tests.database.world import InProcessCluster
from tests.support.long import long_case
from tests.tools.transfer.files.test_spreadsheets import make_xlsx

from .conftest import SMALL, Api
from .wire import Wire, request_bytes

pytestmark = pytest.mark.processes
ORDERS = "/v1/dbs/shop/collections/orders"
IMPORT = f"{ORDERS}/import"
TABLE = "_id;day;amount;address.city;tags.0\n1;26/08/2026;15,67;Köln;a\n2;06/08/2026;1.200,50;Zürich;b\n"
IDS_AND_CELLS = [
    ("42", ["42"]),
    (42, ["cap", "42"]),
    (2**63 - 1, [str(2**63), str(2**63 - 1)]),
    (1e-7, ["1e-07"]),
    ({"$date": {"$numberLong": "0"}}, ["1970-02-30T00:00:00Z", "0000-01-01T00:00:00Z", "1970-01-01T00:00:00.000Z"]),
    ({"$oid": "a" * 24}, ["a" * 24]),
    ({"$oid": "a" * 24}, ['"{""$oid"":""' + "a" * 24 + '""}"']),
    ({"$binary": {"base64": "A" * 22 + "==", "subType": "04"}}, ["00000000-0000-0000-0000-000000000000"]),
    (
        {"$binary": {"base64": "A" * 22 + "==", "subType": "04"}},
        ['"{""$uuid"" : ""00000000-0000-0000-0000-000000000000""}"'],
    ),
    ("600", [str(number) for number in range(601)]),
]


async def read_orders(shop: Api) -> list[Any]:
    return list((await shop("GET", f"{ORDERS}/docs")).json()["documents"])


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "data", "options"),
    [
        ("a.csv", TABLE.encode(), {"infer": "true"}),
        ("a.csv.gz", gzip.compress(TABLE.encode("cp1252")), {"type": "day:date,amount:decimal", "encoding": "cp1252"}),
        ("a.csv", b'n,"price, net"\n7,1.10\n', {"id": "n", "type": "price, net:decimal"}),
        ("a.ndjson", b'{"index":{"_id":"bag"}}\n{"n":{"$numberInt":"1"}}\n', {}),
        ("a", b'[{"_id":null,\n\t"n":9007199254740993}]', {}),
        ("a.xlsx", make_xlsx(Orders=[["_id", "name"], ["a", "Ink"]]), {}),
    ],
    ids=range(6),
)
@pytest.mark.extended_cases(1)
async def test_route_and_command_give_the_same_documents(
    shop: Api, tmp_path: Path, name: str, data: bytes, options: dict[str, str]
) -> None:
    (tmp_path / name).write_bytes(data)
    flags = [f"--{option}={value}".removesuffix("=true") for option, value in options.items()]
    command = [*own_command(), "import", "shop", "orders", str(tmp_path / name), "--dry-run", *flags]
    printed = await asyncio.to_thread(subprocess.check_output, command)
    response = await shop("POST", f"{IMPORT}?{urlencode(options | {'name': name})}", data)
    assert response.status == 200, response.json()
    assert await read_orders(shop) == [orjson.loads(line) for line in printed.splitlines()]


async def test_dry_run_describes_the_columns_and_writes_nothing(shop: Api) -> None:
    summary = (await shop("POST", f"{IMPORT}?dry_run=true&infer=true&type=day:date", TABLE.encode())).json()
    assert [(column["name"], column["types"], column["example"]) for column in summary["columns"]] == [
        ("_id", ["number"], 1),
        ("day", ["date"], {"$date": "2026-08-26T00:00:00Z"}),
        ("amount", ["number"], 15.67),
        ("address.city", ["text"], "Köln"),
        ("tags.0", ["text"], "a"),
    ]
    assert (summary["documents"], await read_orders(shop)) == (2, [])


@pytest.mark.extended
async def test_retry_with_the_same_key_creates_nothing_twice(shop: Api) -> None:
    first, again = [await shop("POST", f"{IMPORT}?name=a.csv", b"n\n1\n1\n", Idempotency_Key="k") for _ in range(2)]
    assert (again.json(), again["Idempotency-Replayed"]) == (first.json(), "true")
    other = await shop("POST", f"{IMPORT}?name=a.csv", b"n\n1\n2\n", Idempotency_Key="k")
    assert other.json()["code"] == "key_reused"
    assert len(await read_orders(shop)) == 2


@pytest.mark.extended
async def test_repeated_id_fails_with_its_line_unless_the_import_replaces(shop: Api) -> None:
    table = b"_id,n\na,1\n\na,2\na,3\n"
    response = await shop("POST", IMPORT, table)
    (failure,) = response.json()["failures"]
    assert (response.status, failure["lines"], failure["error"]["code"]) == (207, [4, 5], "duplicate_key")
    assert (await shop("POST", f"{IMPORT}?upsert=true", table)).json()["replaced"] == 3
    assert await read_orders(shop) == [{"_id": "a", "n": "3"}]


BAD_FILES = {
    "cells": ("name=a.csv", b"a,b\n1,2\n1,2,3\n", 400, "line 3 has 3 cells"),
    "json": ("name=a.ndjson", b'{"a":1}\n{"a":}\n', 400, "line 2"),
    "type": ("type=a:number", b"a,b\n1,2\nx,2\n", 400, "line 3, column a"),
    "option": ("dates=ymd", b"a,b\n1,2\n", 400, "--dates"),
    "empty": ("name=a.csv", b"", 400, "no documents"),
    "path": (f"name={__file__}", b"", 400, "no documents"),
    "unknown": ("", b"word", 400, "the format of the file cannot"),
    "count": ("name=a.csv", b"a\n" + b"x\n" * 1001, 413, "at line 1002"),
    "rows": ("name=a.csv", b"a\n" + b"x\n" * 20_000, 413, "more than 10000 rows"),
    "dashes": ("type=--", b"a,b\n1,2\n", 400, "cannot be --"),
    "codec": ("name=a.csv&encoding=idna", b"a,b\n\xff,2\n", 400, "--encoding"),
    "document": ("name=a.csv", b"a\nx\n" + b"x" * 70_000, 413, "in line 3"),
    "as json": ("name=a.csv", b"a" * 2000 + b"\n" + b"x\n" * 999, 413, "as JSON"),
    "compressed": ("name=a.csv", bz2.compress(b"\n" * (SMALL.bulk_bytes_max + 1)), 413, "decompressed"),
    "truncated": ("name=a.csv", gzip.compress(b"a\n1\n")[:-4], 400, "damaged"),
}


@pytest.mark.extended
@pytest.mark.parametrize(
    "name", [long_case(name) if name in ("json", "type", "empty", "unknown") else name for name in BAD_FILES]
)
async def test_bad_file_is_rejected_with_its_cause_and_nothing_is_written(shop: Api, name: str) -> None:
    query, data, status, cause = BAD_FILES[name]
    response = await shop("POST", f"{IMPORT}?{query}", data)
    assert (response.status, await read_orders(shop)) == (status, [])
    assert cause in response.json()["detail"]


async def test_ambiguous_file_is_rejected_with_the_options_that_decide_it(shop: Api) -> None:
    problem = (await shop("POST", f"{IMPORT}?infer=true", b"day,n\n05/03/2024,1\n")).json()
    assert (problem["code"], problem["answers"]) == ("ambiguous_import", [["--dates", "dmy"], ["--dates", "mdy"]])


async def test_parser_above_its_memory_limit_is_stopped_and_leaves_no_file(
    shop: Api, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(imports, "IMPORT_MEMORY_BYTES_MAX", MIB)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    response = await shop("POST", IMPORT, TABLE.encode())
    assert (response.status, response.json()["limit"], list(tmp_path.iterdir())) == (413, MIB, [])


async def test_page_of_another_origin_cannot_import(shop: Api) -> None:
    response = await shop("POST", IMPORT, TABLE.encode(), Content_Type="text/plain", Origin="http://other.example")
    assert (response.status, await read_orders(shop)) == (403, [])


@pytest.mark.extended
@pytest.mark.parametrize(("id", "cells"), IDS_AND_CELLS, ids=range(len(IDS_AND_CELLS)))
@pytest.mark.extended_cases(3)
async def test_table_creates_no_duplicate_for_an_id_of_another_type(shop: Api, id: Any, cells: list[str]) -> None:
    await shop("POST", f"{ORDERS}/docs", {"_id": id})
    response = await shop("POST", f"{IMPORT}?name=a.csv&infer=true&upsert=true", "\n".join(["_id", *cells]).encode())
    if response.json().get("replaced") != 1:
        assert "with another type" in response.json()["detail"]
        assert len(await read_orders(shop)) == 1


async def test_table_replaces_an_id_that_exists_with_both_types(shop: Api) -> None:
    for id in (42, "42"):
        await shop("POST", f"{ORDERS}/docs", {"_id": id})
    assert (await shop("POST", f"{IMPORT}?name=a.csv&upsert=true", b"_id\n42\n")).json()["replaced"] == 1


@pytest.mark.extended
async def test_import_stops_at_the_size_quota(shop: Api) -> None:
    await shop("POST", f"{ORDERS}/docs", {"text": "x" * 2000})
    await shop("PATCH", "/v1/dbs/shop", {"quota": {"bytes": 1000}})
    response = await shop("POST", IMPORT, TABLE.encode())
    assert b"quota_exceeded" in response.body
    assert len(await read_orders(shop)) == 1


def replace_parser(monkeypatch: pytest.MonkeyPatch, program: str) -> None:
    monkeypatch.setattr(imports, "own_command", lambda: (sys.executable, "-c", program))


@pytest_asyncio.fixture
async def stalled(
    shop: Api, server: HttpServer, world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[list[Wire]]:
    """The connections of as many imports into `shop` as it may have. The first one's parser hangs."""
    replace_parser(monkeypatch, "import threading; threading.Event().wait()")
    wires = [await Wire.open(server.port) for _ in range(IMPORTS_PER_OWNER_MAX)]
    for count, wire in enumerate(wires, 1):
        await wire.send(request_bytes("POST", IMPORT, TABLE.encode()))
        await world.wait_until("the import has begun", lambda count=count: len(server.dispatcher.waiting) == count)
    yield wires
    for wire in wires:
        wire.abort()


async def test_imports_of_one_database_leave_capacity_for_another(shop: Api, stalled: list[Wire]) -> None:
    await shop("PUT", "/v1/dbs/other", {})
    other = await shop("POST", IMPORT.replace("shop", "other"), TABLE.encode(), Raftdoc_Timeout="200ms")
    assert other.code == "deadline_exceeded"
    assert (await shop("POST", IMPORT, TABLE.encode(), Raftdoc_Timeout="200ms")).code == "over_budget"


async def test_import_above_the_limit_is_rejected_before_its_upload(server: HttpServer, stalled: list[Wire]) -> None:
    wire = await Wire.open(server.port)
    await wire.send(request_bytes("POST", IMPORT, b"x", Expect="100-continue")[:-1])
    assert b" 503 " in await wire.read_until(b"\r\n")
    wire.abort()


async def test_waiting_import_ends_when_its_client_disconnects(
    server: HttpServer, world: InProcessCluster, stalled: list[Wire]
) -> None:
    stalled.pop().abort()
    await world.wait_until("the import has ended", lambda: len(server.dispatcher.waiting) == len(stalled))


async def test_hanging_parser_is_stopped_at_the_deadline_and_leaves_no_file(
    shop: Api, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    replace_parser(monkeypatch, "import threading; threading.Event().wait()")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    response = await shop("POST", IMPORT, TABLE.encode(), Raftdoc_Timeout="500ms")
    assert (response.code, list(tmp_path.iterdir())) == ("deadline_exceeded", [])


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no exit by a signal")
async def test_import_whose_parser_is_terminated_can_be_retried(shop: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    replace_parser(monkeypatch, f"import signal; signal.raise_signal({signal.SIGTERM.value})")
    assert (await shop("POST", IMPORT, TABLE.encode())).code == "unavailable"


async def test_parser_does_not_get_the_secrets_of_the_node(shop: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("RAFTDOC_CLUSTER_SECRET", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "secret")
    replace_parser(monkeypatch, "import json, os; print(json.dumps({'documents': 0, 'notes': [*os.environ]}))")
    names = (await shop("POST", f"{IMPORT}?dry_run=true", TABLE.encode())).json()["notes"]
    assert [name for name in names if "SECRET" in name] == []


async def test_copy_of_the_file_is_where_a_start_deletes_it(
    database: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, shop: Api
) -> None:
    replace_parser(monkeypatch, "import sys; print(sys.stdin.read())")
    server = HttpServer(database, HttpSettings(temporary_folder=tmp_path), Registry(), [].append)
    await server.start("127.0.0.1", 0)
    wire = await Wire.open(server.port)
    task = (await wire.call("POST", f"{IMPORT}?dry_run=true", TABLE.encode())).json()
    wire.abort()
    await server.close(drain_s=5)
    assert Path(task["file"]).relative_to(tmp_path).parts[0].startswith(SPILL_FILE_PREFIX)
