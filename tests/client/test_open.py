"""`raftdoc.open` runs an embedded node for a folder, for as long as any program has it open."""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
import socket
import stat
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from multiprocessing.reduction import ForkingPickler
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event
from typing import Any

import pytest

import raftdoc
from raftdoc.client.errors import AccessDenied, CannotOpen, InvalidUse, Unreachable
from raftdoc.client.lease import Lease
from raftdoc.platform.child_processes import own_command
from raftdoc.platform.embedded_files import PROGRAMS_SOCKET
from raftdoc.platform.embedded_locks import is_locked_exclusively
from raftdoc.testing.cluster import reserve_port

with_node = [pytest.mark.processes, pytest.mark.extended]
PROGRAM = """
import raftdoc, signal, sys
signal.signal(signal.SIGINT, lambda *_: None)
orders = raftdoc.open(sys.argv[1]).create_database("shop")["orders"]
print(flush=True)
for line in sys.stdin:
    orders.put(line.strip(), {})
    print(flush=True)
"""
FORKING_PROGRAM = """
# If a thread first imports logging during a fork, Python runs only half of its fork hooks, and prints an error.
import logging
import os, raftdoc, sys, threading, time, warnings
warnings.filterwarnings("ignore", ".*fork", DeprecationWarning)
clients, (parent_exit, parent) = [], os.pipe()
opening = threading.Thread(target=lambda: clients.append(raftdoc.open(sys.argv[1])))
opening.start()
for _ in range(100):
    if opening.is_alive() and os.fork() == 0:
        os.close(parent)
        os.read(parent_exit, 1)
        os._exit(0)
    time.sleep(0.01)
opening.join()
clients[0].close()
raftdoc.open(sys.argv[1], open_timeout_s=30).close()
print("reopened")
"""
FROZEN_PROGRAM = """
print("run", file=open("runs", "a"), flush=True)
import raftdoc
with raftdoc.open("data") as client:
    client.create_database("shop")["orders"].put("1", {})
with raftdoc.open("data", read_only=True) as client:
    client.mongo_uri()
    print(client["shop"]["orders"].get("1"))
"""


class Program:
    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process
        self._wait()

    def put(self, id: str) -> None:
        print(id, file=self.process.stdin, flush=True)
        self._wait()

    def _wait(self) -> None:
        assert self.process.stdout is not None
        assert self.process.stdout.readline() == "\n"


@contextmanager
def start_program(folder: Path) -> Iterator[Program]:
    command, pipe = [sys.executable, "-c", PROGRAM, str(folder)], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, start_new_session=True) as process:
        yield Program(process)


def wait_until_unlocked(lock: Path) -> None:
    with lock.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)


def socket_folder_of(folder: Path) -> Path:
    return Path((folder / "open.lock").read_text().partition(" ")[2])


def node_pid_of(folder: Path) -> int:
    """Return the id of the process that holds the lock on a data directory."""
    inode = f":{(folder / 'lock').stat().st_ino} "
    (line,) = [line for line in Path("/proc/locks").read_text().splitlines() if inode in line]
    return int(line.split()[4])


def kill_node_of(folder: Path) -> None:
    os.kill(node_pid_of(folder), signal.SIGKILL)
    wait_until_unlocked(folder / "lock")


def contents_of(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def run_script(script: str, *arguments: object) -> str:
    """Run a Python script with all warnings enabled, check that it reports nothing, and return its output."""
    command = [sys.executable, "-W", "default", "-c", script, *map(str, arguments)]
    run = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (run.returncode, run.stderr) == (0, "")
    return run.stdout


def test_folder_with_unrelated_files_is_rejected_and_left_unchanged(tmp_path: Path) -> None:
    (tmp_path / "notes.txt").touch()
    with pytest.raises(CannotOpen, match="other files, such as notes"):
        raftdoc.open(tmp_path)
    with pytest.raises(CannotOpen, match="cannot be opened"):
        raftdoc.open(tmp_path / "notes.txt")
    assert os.listdir(tmp_path) == ["notes.txt"]


@pytest.mark.parametrize("folder", ["", "http://127.0.0.1:8101", 5])
def test_argument_that_is_not_a_path_is_rejected(folder: str) -> None:
    with pytest.raises(InvalidUse):
        raftdoc.open(folder)


@pytest.mark.parametrize("arguments", [{"user": "ann"}, {"token": ""}, {"colour": "red"}, {"read_only": "no"}])
def test_invalid_arguments_start_no_node(tmp_path: Path, arguments: dict[str, Any]) -> None:
    with pytest.raises(InvalidUse):
        raftdoc.open(tmp_path, **arguments)
    assert not os.listdir(tmp_path)


def test_read_only_open_creates_no_database(tmp_path: Path) -> None:
    for folder in (tmp_path, tmp_path / "missing"):
        with pytest.raises(CannotOpen, match="has no database"):
            raftdoc.open(folder, read_only=True)
    assert not os.listdir(tmp_path)


def test_frozen_program_without_freeze_support_does_not_start_itself(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    with pytest.raises(CannotOpen, match="freeze_support"):
        raftdoc.open(tmp_path)


def test_star_import_does_not_shadow_builtin_open() -> None:
    assert "open" not in raftdoc.__all__


class TestWithNode:
    pytestmark = with_node

    def test_node_survives_ctrl_c_but_exits_when_its_program_is_killed(self, tmp_path: Path) -> None:
        with start_program(tmp_path) as program:
            os.killpg(program.process.pid, signal.SIGINT)
            program.put("after ctrl-c")
            program.process.kill()
        wait_until_unlocked(tmp_path / "open.lock")
        assert not socket_folder_of(tmp_path).exists()
        with raftdoc.open(tmp_path) as client:
            assert client["shop"]["orders"].exists("after ctrl-c")

    def test_node_exits_cleanly_if_program_disconnects_without_reading(self, tmp_path: Path) -> None:
        with TemporaryDirectory() as sockets, ExitStack() as opened:
            ours, theirs = map(opened.enter_context, socket.socketpair())
            command = [*own_command("server.embedded"), str(tmp_path), sockets]
            with subprocess.Popen(command, stdin=theirs.fileno()) as node:
                theirs.close()
                ours.recv(1, socket.MSG_PEEK)
                ours.close()
        assert node.returncode == 0

    def test_node_accepts_second_lease_immediately_after_granting_the_first(self, tmp_path: Path) -> None:
        """With an existing folder, the node is ready within its first few event loop iterations."""
        for _ in range(3):
            with closing(Lease(tmp_path, 60, lambda: None)) as lease, socket.socket(socket.AF_UNIX) as second:
                assert second.connect_ex(str(lease.sockets / PROGRAMS_SOCKET)) == 0

    def test_second_program_shares_the_node_and_keeps_it_alive(self, tmp_path: Path) -> None:
        with ExitStack() as clients:
            with start_program(tmp_path) as program:
                client = clients.enter_context(raftdoc.open(tmp_path))
                program.put("first")
            assert client["shop"]["orders"].exists("first")
        with (tmp_path / "lock").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)

    @pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
    def test_node_opens_no_tcp_port_and_writes_survive_sigkill(self, tmp_path: Path) -> None:
        folder = tmp_path / ("a long name " * 12)
        with raftdoc.open(folder) as client:
            client.create_database("shop")["orders"].put("1", {})
            client.mongo_uri()
            assert {stat.S_IMODE(path.stat().st_mode) for path in (folder, socket_folder_of(folder))} == {0o700}
            node = node_pid_of(folder)
            files = {os.readlink(path) for path in Path(f"/proc/{node}/fd").iterdir()}
            ports = {f"socket:[{line.split()[9]}]" for line in Path("/proc/net/tcp").read_text().splitlines()}
            assert not files & ports
            os.kill(node, signal.SIGKILL)
            wait_until_unlocked(folder / "open.lock")
            with raftdoc.open(folder) as again:
                assert again["shop"]["orders"].exists("1")
                assert client["shop"]["orders"].exists("1")

    def test_node_exits_without_recreating_its_deleted_folder(self, tmp_path: Path) -> None:
        folder = tmp_path / "data"
        with raftdoc.open(folder) as old, (folder / "open.lock").open() as lock:
            old.create_database("old")["orders"].put("1", {})
            shutil.rmtree(folder)
            fcntl.flock(lock, fcntl.LOCK_EX)
            with pytest.raises(Unreachable, match="deleted or replaced"):
                old.databases()
            assert not folder.exists()
            with raftdoc.open(folder), pytest.raises(Unreachable, match="deleted or replaced"):
                old.databases()

    async def test_temporary_node_is_reachable_by_pymongo_and_removed_on_close(self) -> None:
        import pymongo

        async with raftdoc.open_async() as client:
            shop = await client.create_database("shop")
            with pymongo.MongoClient[dict[str, object]](await client.mongo_uri()) as driver:
                driver.shop.orders.insert_one({"_id": 1})
            assert await shop["orders"].get(1) == {"_id": 1}
            assert (await client.finish_upgrade())["raised"] is False
        assert not client.lease.sockets.exists()

    def test_embedded_folder_can_be_served_and_joined_by_another_node(self, tmp_path: Path) -> None:
        folder = tmp_path / "data"
        with raftdoc.open(folder) as client:
            client.create_database("shop")["orders"].put("1", {})
        with ExitStack() as nodes:
            first = serve(nodes, "--data", str(folder))
            with pytest.raises(CannotOpen, match="in use by another process"):
                raftdoc.open(folder)
            joining = ("--node", "n2", "--cluster-id", "local", "--data", str(tmp_path / "n2"), "--join", first)
            with raftdoc.Client([serve(nodes, *joining)], raftdoc.ClientOptions(discover=False)) as second:
                assert second["shop"]["orders"].exists("1")
                assert [member["id"] for member in second.members()] == ["n1", "n2"]
        with pytest.raises(CannotOpen, match="cluster of several nodes"):
            raftdoc.open(folder)

    def test_script_that_never_closes_its_client_exits_silently_after_its_node(self, tmp_path: Path) -> None:
        run_script("import raftdoc, sys; client = raftdoc.open(sys.argv[1]); client.create_database('a')", tmp_path)
        assert not is_locked_exclusively(tmp_path / "open.lock")

    def test_children_forked_during_open_do_not_keep_the_folder_locked(self, tmp_path: Path) -> None:
        assert run_script(FORKING_PROGRAM, tmp_path) == "reopened\n"

    def test_concurrent_opens_share_one_node(self, tmp_path: Path) -> None:
        with ExitStack() as stack, ThreadPoolExecutor() as threads:
            leases = threads.map(lambda _: stack.enter_context(closing(Lease(tmp_path, 60, lambda: None))), range(3))
            assert {lease.sockets for lease in leases} == {socket_folder_of(tmp_path)}


@pytest.mark.skipif(sys.platform != "linux", reason="finds the node in /proc")
class TestReconnection:
    pytestmark = with_node

    def test_writes_across_a_crash_of_the_node_are_applied_once(self, tmp_path: Path) -> None:
        with raftdoc.open(tmp_path, timeout_s=60) as one, raftdoc.open(tmp_path, timeout_s=60) as other:
            one.create_database("shop")["counters"].put("1", {"n": 0})

            def increment(number: int) -> None:
                if number == 50:
                    os.kill(node_pid_of(tmp_path), signal.SIGKILL)
                (one, other)[number % 2]["shop"]["counters"].update_one({"_id": "1"}, {"$inc": {"n": 1}})

            with ThreadPoolExecutor(8) as threads:
                list(threads.map(increment, range(100)))
            one.close()
            assert other["shop"]["counters"].get("1") == {"_id": "1", "n": 100}
        assert not is_locked_exclusively(tmp_path / "open.lock")

    def test_temporary_data_feeds_uris_and_pickled_clients_survive_a_crash(self) -> None:
        import pymongo

        with raftdoc.open(timeout_s=60) as client, pymongo.MongoClient[dict[str, object]](client.mongo_uri()) as driver:
            sockets = client._inner.lease.sockets
            orders, pickled = client.create_database("shop")["orders"], ForkingPickler.dumps(client)
            orders.put("1", {})
            with closing(iter(orders.watch(snapshot=True))) as feed:
                changes = (change.id for change in feed if change.id is not None)
                assert next(changes) == "1"
                kill_node_of(sockets / "data")
                orders.put("2", {})
                assert next(changes) == "2"
            assert driver.shop.orders.count_documents({}) == 2
            with ForkingPickler.loads(pickled) as copy:
                assert copy["shop"]["orders"].count_documents({}) == 2
            kill_node_of(sockets / "data")
        assert not sockets.exists()


class TestReadOnly:
    pytestmark = with_node

    @pytest.fixture
    def folder(self, tmp_path: Path) -> Path:
        with raftdoc.open(tmp_path, timeout_s=60) as client:
            client.create_database("shop")["orders"].put("1", {"total": 30})
            client.create_database("big", {"parts": 2})["orders"].insert_many([{"_id": id} for id in "abcd"])
        return tmp_path

    def test_reads_work_and_writes_are_rejected_and_no_file_changes(self, folder: Path) -> None:
        import pymongo

        def count_twice(txn: raftdoc.Transaction) -> int:
            return txn["orders"].count_documents({}) + len(txn["orders"].find().to_list())

        before = contents_of(folder)
        with raftdoc.open(folder, read_only=True, timeout_s=60) as client:
            shop, big = client["shop"], client["big"]
            assert shop["orders"].get("1") == {"_id": "1", "total": 30}
            assert next(iter(shop["orders"].watch(snapshot=True))).id == "1"
            assert big.with_options(consistency="snapshot")["orders"].count_documents({}) == 4
            for database, count in ((shop, 1), (big, 4)):
                assert database.transaction(count_twice) == 2 * count
            for write in (
                lambda: shop["orders"].put("2", {}),
                lambda: shop["orders"].aggregate([{"$out": "copy"}]),
                lambda: shop.transaction(lambda txn: txn["orders"].put("2", {})),
                lambda: client.drop_database("shop"),
            ):
                with pytest.raises(AccessDenied, match="read_only"):
                    write()
            with pymongo.MongoClient[dict[str, object]](client.mongo_uri()) as driver:
                for write in (
                    lambda: driver.shop.orders.insert_one({}),
                    lambda: driver.big.orders.delete_many({}),
                    lambda: driver.shop.orders.aggregate([{"$out": "copy"}]),
                    lambda: driver.shop.orders.create_index("total"),
                    driver.big.orders.drop,
                    lambda: driver.drop_database("shop"),
                ):
                    with pytest.raises(pymongo.errors.OperationFailure, match="read-only"):
                        write()
                assert [driver[name].orders.count_documents({}) for name in ("shop", "big")] == [1, 4]
        assert contents_of(folder) == before

    def test_reader_admits_a_writer_and_sees_its_writes(self, folder: Path) -> None:
        with raftdoc.open(folder, read_only=True, timeout_s=60) as reader:
            orders = reader["shop"]["orders"]
            assert not orders.exists("2")
            with raftdoc.open(folder) as writer:
                writer["shop"]["orders"].put("2", {})
                assert orders.exists("2")
                with pytest.raises(AccessDenied):
                    orders.delete("2")
                with pytest.raises(CannotOpen, match="open for writes"):
                    reader.mongo_uri()

    def test_folder_without_write_permission_is_opened_read_only(self, folder: Path) -> None:
        for path in (folder, *folder.rglob("*")):
            path.chmod(path.stat().st_mode & ~0o222)
        script = "import raftdoc, sys; client = raftdoc.open(sys.argv[1]); print(client['shop']['orders'].get('1'))"
        command = [sys.executable, "-c", script, str(folder)]
        if os.geteuid() == 0:
            if not shutil.which("setpriv"):
                pytest.skip("root ignores permissions, and setpriv is not installed")
            command = ["setpriv", "--bounding-set=-dac_override", *command]
        before = contents_of(folder)
        assert subprocess.check_output(command, text=True) == "{'_id': '1', 'total': 30}\n"
        assert contents_of(folder) == before


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.timeout(900)
def test_program_built_by_pyinstaller_opens_a_folder_and_runs_once(tmp_path: Path) -> None:
    pytest.importorskip("PyInstaller")
    (tmp_path / "shop.py").write_text(FROZEN_PROGRAM)
    # Leave out the large optional libraries, which would take minutes to bundle.
    omitted = ("duckdb", "numpy", "obstore", "pandas", "polars", "pyarrow", "pydantic", "pytest", "tantivy", "usearch")
    build = ["-m", "PyInstaller", "--onefile", f"--paths={Path(raftdoc.__file__).parents[1]}", "shop.py"]
    subprocess.run([sys.executable, *build, *(f"--exclude-module={n}" for n in omitted)], cwd=tmp_path, check=True)
    output = subprocess.check_output([tmp_path / "dist" / "shop"], cwd=tmp_path, text=True)
    assert output == "{'_id': '1'}\n"
    assert (tmp_path / "runs").read_text() == "run\n"


def serve(nodes: ExitStack, *flags: str) -> str:
    """Start a node, and return its URL when it is ready."""
    from raftdoc.client.control import NodeUnreachable, call

    with closing(reserve_port()) as one, closing(reserve_port()) as other:
        http, peer = (f"127.0.0.1:{held.getsockname()[1]}" for held in (one, other))
    node = nodes.enter_context(subprocess.Popen([*own_command(), "serve", *flags, "--http", http, "--peer", peer]))
    nodes.callback(node.kill)
    while node.poll() is None:
        with suppress(NodeUnreachable):
            if call("GET", f"http://{http}/readyz", timeout_s=2).status == 200:
                return f"http://{http}"
        Event().wait(0.05)
    raise AssertionError(f"the node has ended with {node.returncode}")


@pytest.mark.extended
def test_node_startup_does_not_import_optional_libraries() -> None:
    program = "import sys, raftdoc.server.embedded, raftdoc.server.server; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    late = {"aiohttp", "bson", "cryptography", "duckdb", "numpy", "pyarrow", "regex", "raftdoc.cli", "raftdoc.gateway"}
    late |= {"email", "tomllib"}
    assert late.isdisjoint(loaded), late.intersection(loaded)
