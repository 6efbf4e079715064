"""`raftdoc import` and `raftdoc export` against real nodes."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import redirect_stderr, redirect_stdout
from io import StringIO
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from raftdoc.cli.main import main
from raftdoc.client.blocking import Client, Collection
from raftdoc.client.options import CallOptions, ClientOptions
from raftdoc.limits import DOCUMENT_BYTES_MAX
from raftdoc.testing import LocalCluster
from raftdoc.tools.progress import Progress
from raftdoc.tools.transfer.export_folder import Selection, export_folder
from tests.cli.dev_process import READY_TIMEOUT_S, wait_until
from tests.support.forked import run_forked

pytestmark = [pytest.mark.processes, pytest.mark.one_node]
DATABASE = "files"


@pytest.fixture
def client(raftdoc_cluster: LocalCluster) -> Iterator[Client]:
    with Client(raftdoc_cluster.urls) as client:
        client.create_database(DATABASE)
        yield client
        # Otherwise every copy and export of the database would include the documents of all earlier tests.
        client.drop_database(DATABASE)


def run_raftdoc(cluster: LocalCluster, command: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    # An export to a folder starts worker processes, which a forked command cannot do.
    if command != "export" or not any(argument.endswith("/") for argument in arguments):
        return run_forked(command, "--url", cluster.urls[0], *arguments)
    line = [sys.executable, "-m", "raftdoc", command, "--url", cluster.urls[0], *arguments]
    return subprocess.run(line, capture_output=True, text=True, timeout=READY_TIMEOUT_S, check=False)


def run_import(cluster: LocalCluster, collection: str, path: Path, *options: str) -> tuple[int, str]:
    """Run an import in this process, because starting a subprocess takes longer than most imports."""
    with redirect_stdout(StringIO()) as output, redirect_stderr(StringIO()) as errors:
        code = main(["import", "--url", cluster.urls[0], DATABASE, collection, str(path), *options])
    return code, output.getvalue().strip() or errors.getvalue()


def count(client: Client, collection: str) -> int:
    infos = client.database(DATABASE).collections()
    return next((info.document_count for info in infos if info.name == collection), 0)


def write_ndjson(path: Path, count: int, *, bad: int | None = None) -> Path:
    """Write `count` documents as NDJSON. The line with index `bad` is malformed.

    CSV would not do: a table is validated up front, so nothing is created if one line is bad.
    """
    path.write_text("".join(f'{{"a":"{n}","b":"x"{"}" * (n != bad)}\n' for n in range(count)))
    return path


def test_repeating_a_finished_import_imports_everything_again(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    path = write_ndjson(tmp_path / "a.ndjson", 2500)
    for number in (1, 2):
        assert run_import(raftdoc_cluster, "again", path) == (0, "2500 created")
        assert count(client, "again") == 2500 * number
    client.database(DATABASE).drop_collection("again")
    assert run_import(raftdoc_cluster, "again", path) == (0, "2500 created")
    assert [info.name for info in client.database(DATABASE).collections() if "again" in info.name] == ["again"]


def test_import_into_sharded_database_succeeds(raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path) -> None:
    spread = client.create_database("spread-files", {"parts": 2})
    path = write_ndjson(tmp_path / "a.ndjson", 20)
    assert main(["import", "--url", raftdoc_cluster.urls[0], spread.name, "rows", str(path)]) == 0
    assert [(info.name, info.document_count) for info in spread.collections()] == [("rows", 20)]
    client.drop_database(spread.name)


@pytest.mark.parametrize("placement", [{"whole": True}, {"near": "/"}], ids=["whole", "near"])
def test_import_drop_preserves_collection_placement(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path, placement: dict[str, object]
) -> None:
    rows = client.database(DATABASE).create_collection("placed", placement)
    rows.put("old", {})
    path = write_ndjson(tmp_path / "a.ndjson", 2)
    assert main(["import", "--url", raftdoc_cluster.urls[0], DATABASE, rows.name, str(path), "--drop"]) == 0
    (info,) = [info for info in client.database(DATABASE).collections() if info.name == rows.name]
    rows.drop()
    assert (info.options, info.document_count) == (placement, 2)


@pytest.mark.parametrize("flags", [[], ["--upsert"]])
@pytest.mark.parametrize(("rows", "told"), [("ink,\npen,4\n", "1 document was"), ("ink,\npen,\n", "2 documents were")])
def test_import_reports_violations_of_warn_only_schema(
    raftdoc_cluster: LocalCluster,
    client: Client,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    flags: list[str],
    rows: str,
    told: str,
) -> None:
    options = {"schema": {"properties": {"price": {"type": "number"}}}, "on_violation": "warn"}
    warned = client.database(DATABASE).create_collection("warned", options)
    path = tmp_path / "a.csv"
    path.write_text(f"name,price\n{rows}")
    command = ["import", "--url", raftdoc_cluster.urls[0], DATABASE, warned.name, str(path), "--type", "price:number"]
    assert main([*command, *flags]) == 0
    warned.drop()
    said = capsys.readouterr()
    assert said.out == "2 created\n"
    assert f"{told} written against the schema, for example: " in said.err
    assert "break rules" not in said.err


@pytest.mark.extended
def test_import_resumes_after_bad_line_is_fixed(raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path) -> None:
    code, said = run_import(raftdoc_cluster, "mended", write_ndjson(tmp_path / "a.ndjson", 6000, bad=5500))
    assert code == 2
    assert "line 5501 is not JSON" in said
    assert "5000 created, from the lines before it" in said
    assert count(client, "mended") == 5000
    done = run_import(raftdoc_cluster, "mended", write_ndjson(tmp_path / "a.ndjson", 6000))
    assert done == (0, "1000 created, 5000 were created earlier by the same import")
    assert count(client, "mended") == 6000


@pytest.mark.extended
def test_oversized_document_is_reported_by_line_and_others_are_created(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    path = write_ndjson(tmp_path / "a.ndjson", 3000)
    path.write_text(path.read_text().replace('"1500","b":"', '"1500","b":"' + "x" * DOCUMENT_BYTES_MAX))
    code, said = run_import(raftdoc_cluster, "large", path)
    assert (code, said) == (1, "2999 created, 1 refused")
    assert count(client, "large") == 2999
    said = run_raftdoc(raftdoc_cluster, "import", DATABASE, "large", str(path)).stderr
    assert "line 1501: the document is over the limit of 16777216 bytes" in said


@pytest.mark.extended
def test_rejected_documents_on_the_same_line_are_reported_by_id(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    collection = client.database(DATABASE).collection("one_line")
    collection.put("first", {"n": 1})
    collection.create_index({"n": 1}, unique=True)
    path = tmp_path / "a.json"
    path.write_text(json.dumps([{"_id": "large", "b": "x" * DOCUMENT_BYTES_MAX}, {"_id": "second", "n": 1}]))
    said = run_raftdoc(raftdoc_cluster, "import", DATABASE, "one_line", str(path)).stderr
    assert '(_id "large")' in said
    assert 'unique index n_1 (_id "second")' in said


def test_import_reports_each_rejected_document_once(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    taken = range(1, 1100, 50)
    client.database(DATABASE).collection("taken").insert_many([{"_id": id} for id in taken])
    path = tmp_path / "a.ndjson"
    path.write_text("\n".join(json.dumps({"_id": id}) for id in range(1, 1100)))
    assert main(["import", "--url", raftdoc_cluster.urls[0], DATABASE, "taken", str(path)]) == 1
    *refusals, _advice = capsys.readouterr().err.splitlines()
    assert [line.split(": ")[1] for line in refusals] == [f"line {id}" for id in taken]


@pytest.mark.extended
def test_killed_import_resumes_without_duplicates(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    path = write_ndjson(tmp_path / "a.ndjson", 40_000)
    line = [sys.executable, "-m", "raftdoc", "import", "--url", raftdoc_cluster.urls[0], DATABASE, "killed", str(path)]
    created = 40_000
    while created == 40_000:
        # Retry if the import finished before this process could kill it.
        client.database(DATABASE).drop_collection("killed")
        with subprocess.Popen(line, stdout=subprocess.DEVNULL) as process:
            wait_until(lambda: process.poll() is not None or count(client, "killed") > 1000, "the first documents")
            process.kill()
        created = count(client, "killed")
    code, said = run_import(raftdoc_cluster, "killed", path)
    assert code == 0, said
    docs: Collection[dict[str, object]] = client.database(DATABASE).collection("killed")
    # The documents must also be in file order.
    assert [document["a"] for document in docs.find(projection=["a"])] == [str(number) for number in range(40_000)]


@pytest.mark.extended
def test_resumed_import_detects_changed_file_and_deleted_documents(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    path = write_ndjson(tmp_path / "a.ndjson", 3000, bad=2500)
    run_import(raftdoc_cluster, "mixed", path)
    path.write_text(write_ndjson(path, 3000).read_text().replace('"1500","b":"x"', '"1500","b":"y"'))
    code, said = run_import(raftdoc_cluster, "mixed", path)
    assert code == 2
    assert "the 1000 documents from line 1001 on differ from those that were created" in said
    path.write_text(path.read_text().replace('"5","b":"x"', '"5","b":"y"'))
    code, said = run_import(raftdoc_cluster, "mixed", path)
    assert (code, "its first documents were different" in said) == (2, True)
    assert count(client, "mixed") == 2000
    assert run_import(raftdoc_cluster, "mixed", path, "--keep")[1].startswith("1000 created, 2000 were created earlier")
    assert count(client, "mixed") == 3000

    docs: Collection[dict[str, object]] = client.database(DATABASE).collection("mixed")
    docs.delete_many({})
    run_import(raftdoc_cluster, "mixed", write_ndjson(path, 3000, bad=2500), "--restart")
    docs.delete_many({})
    assert run_import(raftdoc_cluster, "mixed", write_ndjson(path, 3000)) == (0, "3000 created")
    client.database(DATABASE).drop_collection("mixed")
    run_import(raftdoc_cluster, "mixed", write_ndjson(path, 3000, bad=2500))
    docs.delete_one({"a": "7"})
    done = run_raftdoc(raftdoc_cluster, "import", DATABASE, "mixed", str(write_ndjson(path, 3000)))
    assert (done.returncode, "mixed has 2999 documents, but the import had created 3000" in done.stderr) == (1, True)


@pytest.mark.extended
def test_resumed_import_detects_inserted_lines_without_idempotency_keys(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    """Otherwise the inserted line would count as already imported, and the last imported one would be duplicated."""
    path, copy = tmp_path / "a.ndjson", f"{DATABASE}-copy"
    run_import(raftdoc_cluster, "inserted", write_ndjson(path, 4000, bad=3500))
    # A copy of the database has the documents but none of the idempotency keys.
    assert run_raftdoc(raftdoc_cluster, "copy", DATABASE, copy).returncode == 0
    whole = write_ndjson(path, 4000).read_text()
    path.write_text(whole.replace('{"a":"1500"', '{"a":"new"}\n{"a":"1500"'))
    done = run_raftdoc(raftdoc_cluster, "import", copy, "inserted", str(path))
    assert (done.returncode, "1000 documents from line 1001 on differ" in done.stderr) == (2, True), done.stderr
    done = run_raftdoc(raftdoc_cluster, "import", copy, "inserted", str(path), "--keep")
    assert (done.returncode, "some documents are missing or there twice" in done.stderr) == (0, True), done.stderr
    client.drop_database(copy)
    assert run_raftdoc(raftdoc_cluster, "copy", DATABASE, copy).returncode == 0
    path.write_text(whole)
    done = run_raftdoc(raftdoc_cluster, "import", copy, "inserted", str(path))
    assert (done.stdout, done.returncode) == ("1000 created, 3000 were created earlier by the same import\n", 0)
    client.drop_database(copy)


def test_resume_with_keep_creates_documents_inserted_among_imported_ones(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    path = tmp_path / "a.ndjson"
    documents = [f'{{"_id":{number}}}\n' for number in range(1500)]
    path.write_text("".join(documents) + "{")
    assert "1000 created" in run_import(raftdoc_cluster, "kept", path)[1]
    path.write_text("".join([*documents[:700], '{"_id":"new"}\n', *documents[700:]]))
    assert run_import(raftdoc_cluster, "kept", path)[0] == 2
    assert run_import(raftdoc_cluster, "kept", path, "--keep") == (
        0,
        "501 created, 1000 were created earlier by the same import",
    )
    assert count(client, "kept") == 1501


def test_csv_with_a_bad_line_imports_nothing(raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("a,b\n" + "1,2\n" * 5000 + "1,2,3\n")
    code, said = run_import(raftdoc_cluster, "bad", path)
    assert (code, "line 5002 has 3 cells" in said, "nothing was created" in said) == (2, True, True)
    assert count(client, "bad") == 0


@pytest.mark.extended
def test_import_names_the_options_for_all_its_questions_and_hints(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    path = tmp_path / "orders of may.csv"
    path.write_bytes("on;price;who;weight\n05/03/2024;1.234;Zürich;12 kg\n".encode("cp1252"))
    refused = run_raftdoc(raftdoc_cluster, "import", DATABASE, "asked", str(path), "--infer")
    assert refused.returncode == 2
    assert "--decimal , or --decimal .\n" in refused.stderr
    assert "2024-03-05 or 2024-05-03: --dates dmy or --dates mdy\n" in refused.stderr
    command = "import", DATABASE, "asked", str(path), "--infer", "--decimal", ",", "--dates", "dmy"
    assert "--type weight:number" in run_raftdoc(raftdoc_cluster, *command, "--dry-run").stderr
    assert run_raftdoc(raftdoc_cluster, *command, "--type", "weight:number").stdout == "1 created\n"
    docs: Collection[dict[str, object]] = client.database(DATABASE).collection("asked")
    (found,) = docs.find().to_list()
    assert found == {
        "_id": found["_id"],
        "on": "2024-03-05",
        "price": 1234,
        "who": "Zürich",
        "weight": 12,
    }


@pytest.mark.extended
def test_dry_run_prints_documents_and_creates_nothing(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    (tmp_path / "a.csv").write_text("a,b\n1,x\n")
    done = run_raftdoc(raftdoc_cluster, "import", DATABASE, "dry", str(tmp_path / "a.csv"), "--infer", "--dry-run")
    assert (done.returncode, done.stdout, count(client, "dry")) == (0, '{"a":1,"b":"x"}\n', 0)


@pytest.mark.extended
def test_empty_rows_are_reported_in_dry_run_and_if_all_rows_are_empty(
    raftdoc_cluster: LocalCluster, tmp_path: Path
) -> None:
    path = tmp_path / "a.csv"
    path.write_text("a,b\n,\n,\n")
    done = run_raftdoc(raftdoc_cluster, "import", DATABASE, "nulls", str(path), "--dry-run")
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "raftdoc: 2 empty rows left out\n")
    told = "nothing was created: the file has no documents, 2 empty rows left out"
    assert run_import(raftdoc_cluster, "nulls", path) == (0, told)


@pytest.mark.extended
def test_duplicate_id_is_reported_and_other_documents_are_created(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    path = tmp_path / "a.csv"
    path.write_text("_id,n\na,1\nb,2\na,3\n")
    done = run_raftdoc(raftdoc_cluster, "import", DATABASE, "partly", str(path), "--infer")
    assert (done.returncode, done.stdout) == (1, "2 created, 1 refused\n")
    assert 'line 4: a document with the _id "a" already exists; --upsert replaces it' in done.stderr
    assert run_import(raftdoc_cluster, "partly", path, "--infer", "--upsert") == (0, "3 replaced")
    docs: Collection[dict[str, object]] = client.database(DATABASE).collection("partly")
    assert docs.get("a") == {"_id": "a", "n": 3}
    path.write_text('{"_id":"c"}\n{"text":"without an id"}\n')
    assert run_import(raftdoc_cluster, "partly", path, "--format", "ndjson", "--upsert") == (0, "2 created")


OBJECT_ID = {"$oid": "0123456789abcdef01234567"}


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(
    ("id", "name", "flags", "right"),
    [
        ("7", "a.csv", ["--infer"], ["--infer", "--type", "_id:text"]),
        (7, "a.csv", [], ["--type", "_id:number"]),
        (OBJECT_ID, "a.csv", [], ["--infer"]),
        (OBJECT_ID, "a.csv", ["--type", "_id:text"], ["--type", "_id:json"]),
        ({"$date": "2024-03-05T00:00:00Z"}, "a.csv", [], ["--infer"]),
        (7, "a.csv", ["--type", "_id:text"], ["--infer"]),
    ],
)
def test_reimporting_exported_table_with_changed_id_type_creates_no_duplicates(
    raftdoc_cluster: LocalCluster,
    client: Client,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    id: object,
    name: str,
    flags: list[str],
    right: list[str],
) -> None:
    docs: Collection[dict[str, object]] = client.database(DATABASE).collection("back")
    docs.insert_one({"_id": id, "name": "ink"})
    place = ["--url", raftdoc_cluster.urls[0], DATABASE, docs.name, str(tmp_path / name)]
    assert main(["export", *place]) == 0
    assert main(["import", *place, "--upsert", *flags]) == 2
    assert "which the file has with another type" in capsys.readouterr().err
    assert main(["import", *place, "--upsert", *right]) == 0
    assert docs.count_documents() == 1
    assert main(["import", *place, "--upsert", "--id", "_id"]) == 0
    docs.drop()


def test_id_type_mismatch_stops_import_and_suggested_type_flag_fixes_it(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    docs: Collection[dict[str, object]] = client.database(DATABASE).collection("some")
    docs.insert_many([{"_id": "a0"}, {"_id": "12"}])
    path = tmp_path / "a.csv"
    # The repeated id starts the second batch.
    path.write_text("_id\na0\na0\n12\n")
    line = ["import", "--url", raftdoc_cluster.urls[0], DATABASE, docs.name, str(path), "--upsert", "--infer"]
    assert main([*line, "--type", "_id:auto"]) == 2
    assert "nothing from line 3 on was created" in (told := capsys.readouterr().err)
    assert "or use --type _id:text" in told
    assert main([*line, "--type", "_id:text"]) == 0
    assert docs.count_documents() == 2
    docs.drop()


@pytest.mark.extended
def test_unique_index_violations_are_reported_by_line(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    client.database(DATABASE).collection("unique").create_index({"mail": 1}, unique=True)
    path = tmp_path / "a.csv"
    path.write_text("mail\na@example.org\nb@example.org\na@example.org\n")
    done = run_raftdoc(raftdoc_cluster, "import", DATABASE, "unique", str(path))
    assert (done.returncode, done.stdout) == (1, "2 created, 1 refused\n")
    assert "line 4: another document has the same key in the unique index mail_1" in done.stderr


@pytest.mark.extended
def test_export_and_import_round_trip(raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path) -> None:
    docs: Collection[dict[str, object]] = client.database(DATABASE).collection("exported")
    docs.insert_many(
        [{"_id": n, "qty": n % 3, "at": {"city": f"c{n}"}, "text": "x" * (n == 7) * 200_000} for n in range(1500)]
    )
    path = tmp_path / "c.json.zst"
    done = run_raftdoc(raftdoc_cluster, "export", DATABASE, "exported", str(path), "--filter", '{"qty": 1}')
    assert (done.returncode, done.stdout) == (0, f"500 documents written to {path}\n")
    assert run_import(raftdoc_cluster, "copied", path) == (0, "500 created")
    path = tmp_path / "c.csv"
    run_raftdoc(raftdoc_cluster, "export", DATABASE, "exported", str(path), "--fields", "_id, at.city, qty, text")
    assert path.read_text().splitlines()[:2] == ["_id,at.city,qty,text", '0,c0,0,""']
    assert run_import(raftdoc_cluster, "copied", path, "--drop", "--infer", "--type", "text:text") == (
        0,
        "1500 created",
    )
    copies: Collection[dict[str, object]] = client.database(DATABASE).collection("copied")
    assert copies.find().sort("_id").to_list() == docs.find().sort("_id").to_list()


@pytest.mark.extended
def test_export_to_closed_pipe_exits_with_141(raftdoc_cluster: LocalCluster, client: Client) -> None:
    client[DATABASE]["left"].insert_one({"_id": 1})
    line = [sys.executable, "-m", "raftdoc", "export", "--url", raftdoc_cluster.urls[0]]
    line += [DATABASE, "left", "-", "--format", "ndjson"]
    reader, writer = os.pipe()
    os.close(reader)
    try:
        done = subprocess.run(line, stdout=writer, stderr=subprocess.PIPE, check=False)
    finally:
        os.close(writer)
    assert (done.returncode, done.stderr) == (141, b"")


@pytest.mark.extended
def test_csv_export_includes_all_fields_by_default(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    docs: Collection[dict[str, object]] = client.database(DATABASE).collection("fields")
    docs.insert_many([{"_id": 1, "at": {"city": "Ulm"}}, {"_id": 2, "qty": 3}])
    done = run_raftdoc(raftdoc_cluster, "export", DATABASE, "fields", str(tmp_path / "a.csv"))
    assert (done.returncode, "--fields _id,at.city,qty" in done.stderr) == (0, True)
    assert (tmp_path / "a.csv").read_text().splitlines() == ["_id,at.city,qty", "1,Ulm,", "2,,3"]


@pytest.mark.extended
def test_csv_export_names_the_options_that_restore_mixed_columns(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    firms, tags = ["Acme", "Bolt", "Cord", 360], ["a", ["a", "b"], {"c": True}, 1.5]
    documents = [{"_id": n, "firm": firms[n], "of": {"tags": tags[n]}} for n in range(4)]
    client[DATABASE]["mixed"].insert_many(documents)
    path = tmp_path / "a.csv"
    done = run_raftdoc(raftdoc_cluster, "export", DATABASE, "mixed", str(path))
    options = done.stderr.partition("import with ")[2].split()
    assert options == ["--infer", "--type", "firm:auto,of.tags:auto"]
    assert run_import(raftdoc_cluster, "restored", path, *options) == (0, "4 created")
    assert client[DATABASE]["restored"].find().to_list() == documents


@pytest.mark.extended
def test_compound_id_round_trips_through_export_and_import(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    documents = [{"_id": {"city": "Ulm", "street": street}, "name": "x"} for street in "AB"]
    docs: Collection[dict[str, object]] = client.database(DATABASE).collection("addresses")
    docs.insert_many(documents)
    for ending in ("csv", "ndjson", "parquet"):
        path = tmp_path / f"a.{ending}"
        done = run_raftdoc(raftdoc_cluster, "export", DATABASE, "addresses", str(path))
        assert done.returncode == 0, done.stderr
        assert run_import(raftdoc_cluster, ending, path, "--upsert") == (0, "2 created")
        copies: Collection[dict[str, object]] = client.database(DATABASE).collection(ending)
        assert copies.find().to_list() == documents


@pytest.mark.extended
def test_parquet_folder_export_supports_view_without_ids(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    parquet, database = pytest.importorskip("pyarrow.parquet"), client.database(DATABASE)
    database["viewed"].insert_many([{"n": 1}, {"n": 2}])
    database.create_collection("view", {"view_on": "viewed", "pipeline": [{"$unset": "_id"}]})
    assert main(["export", "--url", raftdoc_cluster.urls[0], DATABASE, "view", f"{tmp_path}/view/"]) == 0
    assert sorted(parquet.read_table(tmp_path / "view").to_pydict().get("n", [])) == [1, 2]


@pytest.mark.extended
def test_parquet_folder_has_each_document_once_and_consistent_column_types(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    duckdb = pytest.importorskip("duckdb")
    docs: Collection[dict[str, object]] = client.database(DATABASE).collection("ranges")
    ids: list[object] = [*range(250), *(f"s{number}" for number in range(250)), True, False, 0.5]
    ids += [{"$oid": "0123456789abcdef01234567"}, {"$date": "2024-03-05T00:00:00Z"}, {"$numberDecimal": "0.25"}]
    ids += [{"$binary": {"base64": "aGk=", "subType": "00"}}, {"city": "Ulm", "street": "A"}]
    # Only some id ranges have a fractional `n`, or a string in `city`.
    docs.insert_many(
        [{"_id": id, "n": n if n < 500 else 0.5, "city": "Ulm" if n == 7 else None} for n, id in enumerate(ids)]
    )
    selection = Selection(
        urls=tuple(raftdoc_cluster.urls),
        options=ClientOptions(),
        call_options=CallOptions(),
        database=DATABASE,
        collection="ranges",
        filter={},
    )
    with Progress("documents") as progress:
        assert export_folder(selection, tmp_path, progress, range_documents=100) == len(ids)
    names = sorted(path.name for path in tmp_path.iterdir())
    assert names == [f"part-{number:05}.parquet" for number in range(11)]
    found = duckdb.sql(
        f"SELECT count(*), count(DISTINCT _id), sum(n), max(city) FROM '{tmp_path}/*.parquet'"
    ).fetchall()
    assert found == [(len(ids), len(ids), 500 * 499 / 2 + 0.5 * (len(ids) - 500), "Ulm")]


@pytest.mark.extended
def test_folder_export_warns_of_fields_that_no_document_has(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    client[DATABASE]["misspelt"].insert_many([{"_id": 1, "a": 1}, {"_id": "1", "b": 1}])
    done = run_raftdoc(raftdoc_cluster, "export", DATABASE, "misspelt", f"{tmp_path}/a/", "--fields", "a,b,c")
    assert (done.returncode, done.stderr) == (0, "raftdoc: no document has a value in c\n")


@pytest.mark.extended
def test_folder_export_and_import_round_trip(raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path) -> None:
    docs: Collection[dict[str, object]] = client.database(DATABASE).collection("folder")
    docs.insert_many([{"_id": n, "qty": n % 3, "at": {"city": f"c{n}"}} for n in range(30)])
    done = run_raftdoc(raftdoc_cluster, "export", DATABASE, "folder", f"{tmp_path}/a/", "--filter", '{"qty": 1}')
    assert (done.returncode, done.stdout) == (0, f"10 documents written to {tmp_path}/a/\n")
    assert run_import(raftdoc_cluster, "folder2", tmp_path / "a") == (0, "10 created")
    copies: Collection[dict[str, object]] = client.database(DATABASE).collection("folder2")
    assert copies.find().to_list() == docs.find({"qty": 1}).to_list()
    done = run_raftdoc(raftdoc_cluster, "export", DATABASE, "folder", f"{tmp_path}/a/")
    assert (done.returncode, "is there already" in done.stderr) == (2, True)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("command", "arguments", "said"),
    [
        ("import", ("nothing.ndjson",), "No such file"),
        ("import", ("a.csv", "--type", "a:colour"), "must be NAME:TYPE"),
        ("import", ("a.csv", "--delimiter", "::"), "a delimiter must be one character"),
        ("import", ("a.csv", "--encoding", "martian"), "there is no encoding 'martian'"),
        ("export", ("file",), "use --format"),
        ("export", ("out.xlsx",), "cannot be written as excel"),
        ("export", ("x" * 300 + ".json",), "File name too long"),
        ("export", ("out/", "--format", "json"), "a folder, which takes Parquet only"),
        ("export", ("out.csv", "--fields", "a,,b"), "names with commas between them"),
        ("export", ("out.json", "--plain"), "--plain is for tables of text (CSV, TSV), not for json"),
        ("export", ("out.json", "--filter", "{a}"), "--filter: it is not valid JSON"),
        ("export", ("out.json", "--filter", "[]"), "--filter: it must be a JSON object"),
    ],
)
def test_invalid_arguments_are_reported_with_exit_code_2(
    raftdoc_cluster: LocalCluster, command: str, arguments: tuple[str, ...], said: str
) -> None:
    done = run_raftdoc(raftdoc_cluster, command, "d", "c", *arguments)
    assert done.returncode == 2
    assert said in done.stderr


@pytest.mark.extended
def test_empty_file_and_undetectable_format_are_reported(raftdoc_cluster: LocalCluster, tmp_path: Path) -> None:
    path = tmp_path / "a.json"
    path.write_text(json.dumps([]))
    assert run_import(raftdoc_cluster, "none", path) == (0, "nothing was created: the file has no documents")
    done = run_raftdoc(raftdoc_cluster, "import", DATABASE, "none", str(path), "--drop")
    assert (done.returncode, "none was not dropped" in done.stderr) == (1, True)
    (tmp_path / "words").write_text("some words")
    assert "use --format" in run_import(raftdoc_cluster, "none", tmp_path / "words")[1]


@pytest.mark.extended
def test_folder_export_fails_if_database_is_swapped_midway(
    raftdoc_cluster: LocalCluster,
    client: Client,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    pytest.importorskip("pyarrow")
    url = raftdoc_cluster.urls[0]
    for name in ("live", "next"):
        client.create_database(name)["rows"].insert_many([{"_id": 1, "of": name}, {"_id": "a", "of": name}])

    def ranges_with_swap(*_: object) -> Iterator[dict[str, str]]:
        yield {"$type": "number"}
        first = tmp_path / "a.part" / "0.stored"
        wait_until(lambda: first.exists() and first.stat().st_size > 0, "the first range is read")
        for old, new in (("live", "old"), ("next", "live")):
            body = json.dumps({"to": new}).encode()
            urlopen(Request(f"{url}/v1/dbs/{old}/rename", body, {"Content-Type": "application/json"})).close()
        yield {"$type": "string"}

    monkeypatch.setattr("raftdoc.tools.transfer.export_folder._ranges", ranges_with_swap)
    code = main(["export", "--url", url, "live", "rows", f"{tmp_path}/a/"])
    for name in ("live", "old"):
        client.drop_database(name)
    assert (code, list(tmp_path.iterdir())) == (1, [])
    assert "was replaced during the export" in capsys.readouterr().err


@pytest.mark.extended
def test_filter_with_duplicate_key_is_rejected(raftdoc_cluster: LocalCluster) -> None:
    filter = '{"age": {"$gt": 18}, "age": {"$lt": 65}}'
    done = run_raftdoc(raftdoc_cluster, "export", "d", "c", "-", "--format", "json", "--filter", filter)
    assert done.returncode == 2
    assert 'the name "age" stands twice' in done.stderr


def test_import_drop_keeps_collection_if_a_late_line_is_malformed(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    old = client.database(DATABASE)["spared"]
    old.insert_one({"_id": "old"})
    code, said = run_import(raftdoc_cluster, old.name, write_ndjson(tmp_path / "a.ndjson", 3000, bad=2500), "--drop")
    assert (code, "line 2501" in said, "nothing was created" in said) == (2, True, True)
    assert old.find({}).to_list() == [{"_id": "old"}]


@pytest.mark.extended
def test_export_piped_into_import_drop_of_same_collection_loses_nothing(
    raftdoc_cluster: LocalCluster, client: Client
) -> None:
    client.database(DATABASE)["piped"].insert_many([{"_id": n, "text": "x" * 200} for n in range(10_000)])
    program = [sys.executable, "-m", "raftdoc"]
    names = ["--url", raftdoc_cluster.urls[0], DATABASE, "piped", "-"]
    with subprocess.Popen([*program, "export", *names, "--format", "ndjson"], stdout=subprocess.PIPE) as export:
        subprocess.run([*program, "import", *names, "--drop"], stdin=export.stdout, timeout=READY_TIMEOUT_S, check=True)
    assert (export.returncode, count(client, "piped")) == (0, 10_000)


@pytest.mark.extended
@pytest.mark.parametrize("options", [["--drop"], ["--drop", "--upsert"]])
def test_import_drop_keeps_collection_if_a_document_is_too_large(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path, options: list[str]
) -> None:
    """The `_id` does not count toward the size limit, so the longest line fits while a shorter one does not."""
    path, text = tmp_path / "a.ndjson", "x" * (DOCUMENT_BYTES_MAX - len('{"a":""}'))
    fitting = f'{{"_id":"a long id","a":"{text}"}}\n{{"a":"{text}"}}\n'
    path.write_text(fitting)
    assert run_import(raftdoc_cluster, "limited", path, *options) == (0, "2 created")
    docs = client.database(DATABASE)["limited"]
    docs.insert_one({"_id": "old"})
    path.write_text(f'{fitting}{{"_id":1,"a":"{text}x"}}\n{{}}\n')
    code, said = run_import(raftdoc_cluster, docs.name, path, *options)
    assert docs.get("old") == {"_id": "old"}
    assert (code, "line 3: " in said, "limited was not dropped" in said) == (2, True, True)


@pytest.mark.parametrize(
    ("name", "text", "options"),
    [
        ("a.ndjson", '{}\n{"_id":1}\n{"_id":1.0}\n', []),
        ("a.ndjson", '{"_id":1}\n{"_id":1}\n{"_id":1}\n', ["--skip", "1"]),
        ("a.csv", "n,a\n1,x\n1,y\n", ["--id", "n"]),
    ],
)
def test_import_drop_keeps_collection_if_file_has_duplicate_id(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path, name: str, text: str, options: list[str]
) -> None:
    docs = client.database(DATABASE)["repeated"]
    docs.put("old", {})
    (tmp_path / name).write_text(text)
    code, said = run_import(raftdoc_cluster, docs.name, tmp_path / name, "--drop", *options)
    assert docs.find({}).to_list() == [{"_id": "old"}]
    assert (code, "line 3 has the same _id as line 2" in said) == (2, True)


@pytest.mark.parametrize("options", [["--upsert"], ["--skip", "1"]])
def test_import_drop_allows_duplicate_ids_that_are_upserted_or_skipped(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path, options: list[str]
) -> None:
    path = tmp_path / "a.ndjson"
    path.write_text('{"_id":1}\n{"_id":1}\n{"_id":"1"}\n{"_id":true}\n{}\n{}\n')
    code, _ = run_import(raftdoc_cluster, "taken", path, "--drop", *options)
    assert (code, count(client, "taken")) == (0, 5)


@pytest.mark.parametrize("names", [("unborn", "x$y"), ("x y", "rows")])
def test_import_with_invalid_name_creates_no_database_and_suggests_no_retry(
    raftdoc_cluster: LocalCluster,
    client: Client,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    names: tuple[str, str],
) -> None:
    assert main(["import", "--url", raftdoc_cluster.urls[0], *names, str(write_ndjson(tmp_path / "a.ndjson", 1))]) == 1
    assert not client.drop_database("unborn")
    fault, outcome = capsys.readouterr().err.splitlines()
    assert "invalid_name: the name of a" in fault
    assert outcome == "raftdoc: nothing was created"


@pytest.mark.parametrize(("silence_s", "told"), [(0, 1), (3600, 0)])
def test_import_reports_stalled_writes_once(
    raftdoc_cluster: LocalCluster,
    client: Client,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    *,
    silence_s: float,
    told: int,
) -> None:
    monkeypatch.setattr("raftdoc.tools.reporting_client.SILENCE_S_MAX", silence_s)
    assert (
        main(["import", "--url", raftdoc_cluster.urls[0], DATABASE, "late", str(write_ndjson(tmp_path / "a.json", 2))])
        == 0
    )
    assert capsys.readouterr().err.count("still waiting") == told
    assert count(client, "late") == 2


@pytest.mark.extended
@pytest.mark.parametrize("target", ["out.ndjson", "out.parquet", "out/"])
def test_export_of_field_with_numeric_name_excludes_other_fields(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path, target: str
) -> None:
    name = f"years-{len(target)}"
    sales = {"2023": {"net": 1}, "2024": {"net": 2, "tax": 3}}
    client[DATABASE][name].insert_one({"_id": 1, "sales": sales, "shops": [{"sales": sales}], "at": [4, 5], "x": 6})
    path, fields = f"{tmp_path}/{target}", "sales.2024.net,shops.sales.2023,at.1"
    assert run_raftdoc(raftdoc_cluster, "export", DATABASE, name, path, "--fields", fields).returncode == 0
    assert run_raftdoc(raftdoc_cluster, "import", DATABASE, f"{name}-back", path).returncode == 0
    assert list(client[DATABASE][f"{name}-back"].find()) == [
        {"_id": 1, "sales": {"2024": {"net": 2}}, "shops": [{"sales": {"2023": {"net": 1}}}], "at": [4, 5]}
    ]


@pytest.mark.parametrize("parts", [1, 2])
def test_export_since_has_the_last_state_of_each_changed_document(
    raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path, capsys: pytest.CaptureFixture[str], parts: int
) -> None:
    name, path = f"since{parts}", tmp_path / "changes.ndjson"
    orders = client.create_database(name, {"parts": parts})["orders"]

    def export(since: str, *options: str) -> int:
        return main(
            ["export", "--url", raftdoc_cluster.urls[0], name, "orders", str(path), f"--since={since}", *options]
        )

    def catch_up(since: str) -> tuple[str, list[tuple[str, int | None]]]:
        assert export(since, "--filter", '{"n": {"$lt": 9}}') == 0
        rows = map(json.loads, path.read_text().splitlines())
        return capsys.readouterr().out.strip(), sorted(
            (row["_id"], row["document"] and row["document"]["n"]) for row in rows
        )

    assert export("empty") == 1
    orders.insert_many([{"_id": id, "n": 0} for id in "abcd"])
    token, rows = catch_up("empty")
    assert rows == [(id, 0) for id in "abcd"]
    for id, n in (("a", 1), ("a", 2), ("b", 9), ("c", 1), ("e", 3)):
        orders.put(id, {"n": n})
    orders.delete("c")
    token, rows = catch_up(token)
    assert rows == [("a", 2), ("b", None), ("c", None), ("e", 3)]
    token, rows = catch_up(token)
    assert rows == []
    assert (export(token, "--format", "csv"), export("made-up")) == (2, 1)
    client[name].drop_collection("orders")
    assert export(token) == 1
    assert "--since=empty" in capsys.readouterr().err.splitlines()[-1]
    client.drop_database(name)
