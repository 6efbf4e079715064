"""RocksDB behavior beyond the conformance suite: crashes, corruption and rejected writes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from errno import EIO, ENOSPC
from itertools import islice
from pathlib import Path
from random import Random

import pytest

from raftdoc.errors import DiskFailed, DiskFull, StateCorrupt
from raftdoc.limits import KIB, MIB
from raftdoc.storage.engine import EngineBusy
from raftdoc.storage.rocksdb import BASE_LEVEL_BYTES, BLOCK_BYTES, RocksEngine, _ErrorTranslator, has_tables

from .engines import open_small_rocks

ALL = (b"", b"\xff" * 8)

WRITER = """
import sys
from pathlib import Path
from raftdoc.storage.engine import EngineBusy
from raftdoc.storage.rocksdb import RocksEngine

engine = RocksEngine(Path(sys.argv[1]), write_buffer_bytes=256 * 1024)
number = 0
while True:
    number += 1
    changes = {b"counter": b"%d" % number, b"a%09d" % number: b"x" * 200, b"z%09d" % number: b"y" * 200}
    try:
        engine.write(changes)
    except EngineBusy:
        engine.flush()
        engine.write(changes)
    if number % 1000 == 0:
        engine.flush()
        print(number, flush=True)
"""


def run_and_kill_writer(path: Path, flush_count: int) -> int:
    """Kill a writer process after `flush_count` flushes. Return the last number known to be flushed."""
    process = subprocess.Popen([sys.executable, "-c", WRITER, str(path)], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    flushed = 0
    for _ in range(flush_count):
        flushed = int(process.stdout.readline())
    os.kill(process.pid, signal.SIGKILL)
    process.wait()
    process.stdout.close()
    return flushed


def test_existing_database_reopens_with_block_cache_and_bloom_filters(tmp_path: Path) -> None:
    for epoch in range(2):
        engine = open_small_rocks(tmp_path)
        engine.write({b"key%d" % number: b"value" for number in range(epoch, 100, 2)})
        engine.flush()
        assert engine._db.property_int_value("rocksdb.block-cache-capacity") == 4 * MIB
        engine.close()
    log = (tmp_path / "LOG").read_text()
    assert '"filter_policy": "bloomfilter"' in log


def bytes_read() -> int:
    """Return the number of bytes that this thread has read through system calls."""
    return int(Path("/proc/thread-self/io").read_text().split()[1])


@pytest.mark.skipif(not Path("/proc/thread-self/io").exists(), reason="the system does not count what a thread reads")
def test_a_lookup_reads_a_few_blocks_although_the_indexes_of_the_files_do_not_fit_into_the_cache(
    tmp_path: Path,
) -> None:
    count = 200_000
    engine = RocksEngine(tmp_path, block_cache_bytes=128 * KIB)
    engine.write({b"key%07d" % number: b"value" for number in range(count)})
    engine.flush()
    engine._db.compact_range(None, None)
    engine.close()
    engine = RocksEngine(tmp_path, block_cache_bytes=128 * KIB)
    keys = [b"key%07d" % number for number in range(0, count, 1000)]
    before = bytes_read()
    assert {engine.get(key) for key in keys} == {b"value"}
    assert (bytes_read() - before) / len(keys) < 4 * BLOCK_BYTES
    engine.close()


def test_long_keys_with_a_common_prefix_do_not_outgrow_the_cache(tmp_path: Path) -> None:
    """An index has such entries if many documents, or the elements of an array, share a long string."""
    text = b"x" * 2040
    keys = [text + b"%07d" % number for number in range(2000)]
    engine = RocksEngine(tmp_path, block_cache_bytes=1 * MIB)
    engine.write(dict.fromkeys(keys, text))
    engine.flush()
    engine._db.compact_range(None, None)
    assert engine.statistics()["block_cache_bytes"] < 1 * MIB
    assert {engine.get(key) for key in keys} == {text}
    engine.close()


def test_long_keys_with_many_distinct_prefixes_do_not_outgrow_the_cache(tmp_path: Path) -> None:
    texts = [Random(seed).randbytes(2040) for seed in range(1000)]
    keys = [text + b"%07d" % number for text in texts for number in range(3)]
    engine = RocksEngine(tmp_path, block_cache_bytes=512 * KIB)
    for half in (keys[::2], keys[1::2]):
        engine.write(dict.fromkeys(half, b"value"))
        engine.flush()
    engine._db.compact_range(None, None)
    assert {engine.get(key) for key in keys[::100]} == {b"value"}
    assert engine._db.property_int_value("rocksdb.block-cache-pinned-usage") in range(512 * KIB)
    engine.close()


def test_small_state_is_compressed_once_it_is_compacted(tmp_path: Path) -> None:
    engine = open_small_rocks(tmp_path)
    for part in range(5):
        engine.write({b"key%07d" % (number * 5 + part): b"value" * 20 for number in range(2000)})
        engine.flush()
    engine._db.compact_range(None, None)
    assert engine.statistics()["sst_bytes"] < 10_000 * 100 / 4
    assert engine.get(b"key0000007") == b"value" * 20
    engine.close()


def test_many_adjacent_deletions_are_compacted_without_further_writes(tmp_path: Path) -> None:
    # Otherwise every scan of the range would step over them, five times a second if documents expire.
    _delete_until_compacted(tmp_path, 5000)


def test_a_few_deletions_give_their_space_back_without_further_writes(tmp_path: Path) -> None:
    # The deleted documents may be large, and the disk may be full.
    _delete_until_compacted(tmp_path, 200)


@pytest.mark.extended
def test_deletions_after_cold_data_and_writes_before_it_do_not_rewrite_it(tmp_path: Path) -> None:
    """Every batch of a group writes its counters, which sort before the documents. Its records sort after them."""
    engine, random = RocksEngine(tmp_path), Random(0)
    for number in range(BASE_LEVEL_BYTES // MIB + 12):
        engine.write({b"document%03d" % number: random.randbytes(MIB)})
    records = [b"record%05d" % number for number in range(2000)]
    engine.write(dict.fromkeys(records, b"outcome"))
    engine.compact([(b"a", b"z")])
    cold = {file["name"] for file in engine._db.live_files() if file["end_key"] < b"record"}
    engine.write({b"counters": b"1", **dict.fromkeys(records)})
    engine.flush()
    deadline_s = time.monotonic() + 30
    while any(file["num_deletions"] for file in engine._db.live_files()):
        assert time.monotonic() < deadline_s, engine.statistics()
        engine.flush()  # there is nothing to flush, but this gives the compaction time to run
    assert cold
    assert cold <= {file["name"] for file in engine._db.live_files()}
    engine.close()


def _delete_until_compacted(directory: Path, count: int) -> None:
    engine = RocksEngine(directory)
    keys = [b"%09d" % number for number in range(count)]
    engine.write(dict.fromkeys(keys, b"x"))
    engine.flush()
    engine.write(dict.fromkeys(keys))
    engine.flush()
    deadline_s = time.monotonic() + 30
    while engine.statistics()["sst_bytes"]:
        assert time.monotonic() < deadline_s, engine.statistics()
        engine.flush()  # there is nothing to flush, but this gives the compaction time to run
    engine.close()


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("flush_count", [1, 2, 5])
def test_a_killed_writer_leaves_a_prefix_with_at_least_what_it_flushed(tmp_path: Path, flush_count: int) -> None:
    flushed = run_and_kill_writer(tmp_path / "state", flush_count)
    engine = open_small_rocks(tmp_path / "state")
    number = int(engine.get(b"counter") or 0)
    assert number >= flushed
    for prefix in (b"a", b"z"):
        found = [int(key[1:]) for key, _ in engine.scan(prefix, prefix + b"\xff")]
        assert found == list(range(1, number + 1))
    engine.close()


def test_second_process_cannot_open_a_locked_database(tmp_path: Path) -> None:
    engine = open_small_rocks(tmp_path / "state")
    second = subprocess.run([sys.executable, "-c", WRITER, str(tmp_path / "state")], capture_output=True, check=False)
    assert b"lock" in second.stderr
    engine.close()


def create_filled_database(path: Path) -> None:
    engine = open_small_rocks(path)
    engine.write({b"key%06d" % number: os.urandom(100) for number in range(5000)})
    engine.flush()
    engine.close()


def table_files(path: Path) -> list[Path]:
    return sorted(path.glob("*.sst"))


def flip_bit(path: Path, offset: int) -> None:
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)


def test_a_flipped_bit_is_an_error_for_a_scan_in_either_direction_and_never_a_short_result(tmp_path: Path) -> None:
    create_filled_database(tmp_path / "state")
    (table,) = table_files(tmp_path / "state")
    flip_bit(table, table.stat().st_size // 2)
    engine = open_small_rocks(tmp_path / "state")
    for reverse in (False, True):
        with pytest.raises(StateCorrupt, match="damaged"):
            list(engine.scan(*ALL, reverse=reverse))
    with engine.snapshot() as snapshot, pytest.raises(StateCorrupt, match="damaged"):
        list(snapshot.batches(*ALL, 1000))
    engine.close()


@pytest.mark.parametrize("reverse", [False, True])
def test_transient_read_error_in_a_scan_is_a_disk_failure(tmp_path: Path, reverse: bool) -> None:
    create_filled_database(tmp_path)
    (table,) = table_files(tmp_path)
    engine = open_small_rocks(tmp_path)
    flip_bit(table, table.stat().st_size // 2)
    readable_count = 0
    with suppress(StateCorrupt):
        for _ in engine.scan(*ALL, reverse=reverse):
            readable_count += 1
    scan = engine.scan(*ALL, reverse=reverse)
    # When it returns the last readable item, the binding has already tried to read the next block.
    assert len(list(islice(scan, readable_count))) < 5000
    flip_bit(table, table.stat().st_size // 2)
    reported: list[BaseException] = []
    engine.set_fatal_handler(reported.append)
    with pytest.raises(DiskFailed, match="succeeded when it was repeated") as caught:
        next(scan)
    assert reported == [caught.value]
    assert len(list(engine.scan(*ALL, reverse=reverse))) == 5000
    engine.close()


def test_a_flipped_bit_is_an_error_for_a_get(tmp_path: Path) -> None:
    create_filled_database(tmp_path / "state")
    (table,) = table_files(tmp_path / "state")
    flip_bit(table, table.stat().st_size // 2)
    engine = open_small_rocks(tmp_path / "state")
    refused = 0
    for number in range(5000):
        try:
            assert len(engine.get(b"key%06d" % number) or b"") == 100
        except StateCorrupt:
            refused += 1
    assert 0 < refused < 200
    engine.close()


def test_damaged_table_footer_is_rejected_on_open_with_recovery_advice(tmp_path: Path) -> None:
    create_filled_database(tmp_path / "state")
    (table,) = table_files(tmp_path / "state")
    flip_bit(table, table.stat().st_size - 4)
    with pytest.raises(StateCorrupt, match="join again"):
        list(open_small_rocks(tmp_path / "state").scan(*ALL))


@pytest.mark.parametrize("kind", [5, 6, 7, 8, 11])
def test_manifest_that_would_hang_rocksdb_is_rejected(
    tmp_path: Path, kind: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_small_rocks(tmp_path).close()
    manifest = tmp_path / (tmp_path / "CURRENT").read_text().strip()
    data = bytearray(manifest.read_bytes())
    second = 7 + int.from_bytes(data[4:6], "little")
    data[second + 6] = kind
    manifest.write_bytes(data)
    monkeypatch.setattr("raftdoc.storage.rocksdb.Rdict", lambda *_, **__: pytest.fail("this call would never return"))
    with pytest.raises(StateCorrupt, match=f"{manifest.name}.*join again"):
        open_small_rocks(tmp_path)


def test_a_long_manifest_whose_last_write_was_cut_short_is_opened(tmp_path: Path) -> None:
    """The manifest has the first and the last key of each file, so this key spans several of its blocks."""
    key = b"\x05" * 40 * KIB
    engine = open_small_rocks(tmp_path)
    engine.write({key: b"kept"})
    engine.close()
    manifest = tmp_path / (tmp_path / "CURRENT").read_text().strip()
    data = manifest.read_bytes()
    manifest.write_bytes(data + data[:10])
    engine = open_small_rocks(tmp_path)
    assert engine.get(key) == b"kept"
    engine.close()


@pytest.mark.parametrize("lost", [["CURRENT"], ["CURRENT", "*.log"], ["CURRENT", "MANIFEST-*"]])
def test_tables_without_a_current_file_are_rejected_and_left_unchanged(tmp_path: Path, lost: list[str]) -> None:
    create_filled_database(tmp_path)
    for pattern in lost:
        next(tmp_path.glob(pattern)).unlink()
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    with pytest.raises(StateCorrupt, match="CURRENT is missing"):
        open_small_rocks(tmp_path)
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_stale_block_from_another_table_fails_the_checksum(tmp_path: Path) -> None:
    """A disk that has lost a write returns the previous contents of those sectors."""
    engine = open_small_rocks(tmp_path)
    for value in (b"old", b"new"):
        engine.write({b"key%06d" % number: value * 30 for number in range(500)})
        engine.flush()
    engine.close()
    old, new = table_files(tmp_path)
    with new.open("r+b") as file:
        file.write(old.read_bytes()[: 2 * BLOCK_BYTES])
    engine = open_small_rocks(tmp_path)
    with pytest.raises(StateCorrupt, match="checksum"):
        engine.get(b"key000000")
    engine.close()


def test_missing_table_file_is_reported_as_corruption(tmp_path: Path) -> None:
    create_filled_database(tmp_path / "state")
    (table,) = table_files(tmp_path / "state")
    table.unlink()
    with pytest.raises(StateCorrupt, match="join again"):
        open_small_rocks(tmp_path / "state")


def test_a_file_that_the_binding_cannot_open_is_a_failure_of_the_disk(tmp_path: Path) -> None:
    # Simulate a volume that is read-only or owned by another user, in a way that also fails for root.
    (tmp_path / "rocksdict-config.json").mkdir()
    with pytest.raises(DiskFailed, match=f"the state in {tmp_path}"):
        open_small_rocks(tmp_path)


def test_permission_error_on_the_current_file_is_a_disk_failure_not_corruption(tmp_path: Path) -> None:
    # RocksDB's message for a file owned by another user. It is hard-coded because root could open such a file.
    text = (
        "Invalid argument: Found options incompatible with filesystem: IO error: While open a file for random read: "
        "state/CURRENT: Permission denied"
    )
    assert isinstance(_ErrorTranslator(tmp_path).translate(text), DiskFailed)


def test_transient_open_error_on_the_current_file_is_a_disk_failure_not_corruption(tmp_path: Path) -> None:
    text = "Invalid argument: Direct I/O is not supported by the specified DB."
    assert isinstance(_ErrorTranslator(tmp_path).translate(text), DiskFailed)


def test_a_state_that_cannot_be_listed_is_a_failure_of_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError(EIO, os.strerror(EIO))

    monkeypatch.setattr(Path, "glob", fail)
    with pytest.raises(DiskFailed, match=os.strerror(EIO)):
        has_tables(tmp_path)


def test_stalled_engine_rejects_a_write_immediately_without_applying_it(tmp_path: Path) -> None:
    engine = RocksEngine(tmp_path / "state", write_buffer_bytes=64 * 1024)
    busy = None
    for number in range(20_000):
        try:
            engine.write({b"a%09d" % number: b"x" * 4000})
        except EngineBusy:
            busy = number
            break
    assert busy is not None
    assert not engine.is_full(), "it has only to wait"
    assert engine.get(b"a%09d" % busy) is None
    engine.flush()
    engine.write({b"a%09d" % busy: b"x"})
    assert engine.get(b"a%09d" % busy) == b"x"
    engine.close()


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A separate file system of 24 MiB."""
    path = tmp_path / "disk"
    path.mkdir()
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=24m", "tmpfs", str(path)], capture_output=True, check=False
    )
    if mounted.returncode != 0:
        pytest.skip(f"mounting a small disk needs privileges: {mounted.stderr.decode().strip()}")
    yield path
    subprocess.run(["umount", str(path)], check=True)


def test_full_disk_rejects_writes_and_flushes_but_keeps_data_readable(small_disk: Path) -> None:
    engine = open_small_rocks(small_disk / "state")
    engine.write({b"a": b"1"})
    engine.flush()
    fill_disk(small_disk / "filler")
    written = write_until_rejected(engine)
    with pytest.raises(DiskFull, match="No space"):
        engine.flush()
    assert engine.is_full()
    assert engine.get(b"a") == b"1"
    assert len(list(engine.scan(b"k", b"l"))) == written
    (small_disk / "filler").unlink()
    engine.close()


def fill_disk(path: Path) -> None:
    fd = os.open(path, os.O_WRONLY | os.O_CREAT)
    try:
        while os.write(fd, bytes(65536)):
            pass
    except OSError as error:
        assert error.errno == ENOSPC  # noqa: PT017  # the loop ends so, and in no other way
    finally:
        os.close(fd)


def write_until_rejected(engine: RocksEngine) -> int:
    for number in range(100_000):
        try:
            engine.write({b"k%06d" % number: os.urandom(1000)})
        except EngineBusy:
            return number
    pytest.fail("a full disk refused nothing")


def test_read_only_open_leaves_the_table_files_unchanged(tmp_path: Path) -> None:
    create_filled_database(tmp_path / "state")
    before = {path.name: path.read_bytes() for path in table_files(tmp_path / "state")}
    engine = RocksEngine(tmp_path / "state", read_only=True)
    assert len(list(engine.scan(*ALL))) == 5000
    assert len(list(engine.snapshot().scan(*ALL, reverse=True))) == 5000
    engine.close()
    assert {path.name: path.read_bytes() for path in table_files(tmp_path / "state")} == before


def test_read_only_open_works_on_a_read_only_volume(tmp_path: Path) -> None:
    create_filled_database(tmp_path)
    # Simulate a read-only volume, in a way that also fails for root.
    (tmp_path / "rocksdict-config.json").unlink()
    (tmp_path / "rocksdict-config.json").mkdir()
    before = sorted(tmp_path.iterdir())
    engine = RocksEngine(tmp_path, read_only=True)
    assert len(list(engine.scan(*ALL))) == 5000
    engine.close()
    assert sorted(tmp_path.iterdir()) == before


def test_interleaved_scans_and_gets_of_one_snapshot_do_not_disturb_each_other(tmp_path: Path) -> None:
    engine = open_small_rocks(tmp_path / "state")
    engine.write({b"k%03d" % number: b"%d" % number for number in range(100)})
    with engine.snapshot() as snapshot:
        engine.write({b"k%03d" % number: None for number in range(100)})
        forward, backward = snapshot.scan(b"k010", b"k090"), snapshot.scan(b"k010", b"k090", reverse=True)
        pairs = [(next(forward)[0], next(backward)[0], snapshot.get(b"k050")) for _ in range(80)]
    assert [pair[0] for pair in pairs] == [b"k%03d" % number for number in range(10, 90)]
    assert [pair[1] for pair in pairs] == [b"k%03d" % number for number in range(89, 9, -1)]
    assert {pair[2] for pair in pairs} == {b"50"}
    engine.close()


@pytest.mark.skipif(not Path("/proc/thread-self/io").exists(), reason="the system does not count what a thread reads")
def test_lookup_among_long_keys_does_not_reread_the_top_level_index(tmp_path: Path) -> None:
    texts = [Random(seed).randbytes(2040) for seed in range(1000)]
    keys = [text + b"%07d" % number for text in texts for number in range(3)]
    engine = RocksEngine(tmp_path, block_cache_bytes=2 * MIB)
    for half in (keys[::2], keys[1::2]):
        engine.write({key: key for key in half})
        engine.flush()
    engine._db.compact_range(None, None)
    before = bytes_read()
    assert [engine.get(key) for key in keys[::10]] == keys[::10]
    assert (bytes_read() - before) / len(keys[::10]) < 8 * BLOCK_BYTES
    engine.close()


def test_compaction_frees_the_space_of_overwritten_values(tmp_path: Path) -> None:
    engine, random = RocksEngine(tmp_path), Random(1)
    for _ in range(2):
        engine.flush()
        latest = {b"k%03d" % number: random.randbytes(KIB) for number in range(100)}
        engine.write(dict(latest))
    assert engine.compact([(b"k", b"l")]) > 90 * KIB
    assert dict(engine.scan(*ALL)) == latest
    engine.close()


def test_missing_windows_runtime_is_named_without_a_traceback(tmp_path: Path) -> None:
    (tmp_path / "rocksdict.py").write_text("raise ImportError('DLL load failed while importing rocksdict')")
    program = f"import sys; sys.path.insert(0, {str(tmp_path)!r}); from raftdoc.cli.main import main; sys.exit(main())"
    command = [sys.executable, "-c", program, "serve", "--node", "n1", "--cluster-id", "c", "--data", str(tmp_path)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode != 0
    assert "Visual C++ Redistributable" in result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.parametrize("reader", ["none", "snapshot", "scan"])
@pytest.mark.parametrize("is_flushed", [False, True])
def test_erase_leaves_no_trace_in_the_tables_and_waits_for_readers(
    tmp_path: Path, is_flushed: bool, reader: str
) -> None:
    secret = Random(1).randbytes(32)
    with closing(RocksEngine(tmp_path)) as engine:
        # One deletion among many keys triggers no compaction of RocksDB's own.
        kept = {b"c%d" % number: b"kept" for number in range(10)}
        engine.write({b"a": b"kept", b"b" + secret: secret, **kept})
        if is_flushed:
            engine.flush()
        readers = [] if reader == "none" else [engine.snapshot() if reader == "snapshot" else engine.scan(*ALL)]
        engine.write({b"b" + secret: None, **kept})
        steps = engine.erase([(b"b", b"c")])
        if reader == "snapshot" or (reader == "scan" and is_flushed):
            assert len(list(islice(steps, 10))) == 10
        readers.clear()
        list(steps)
        assert not [path for path in tmp_path.glob("*.sst") if secret in path.read_bytes()]
        assert dict(engine.scan(*ALL)) == {b"a": b"kept", **kept}


@pytest.mark.parametrize("step_bytes", [1, MIB])
def test_erase_removes_the_first_and_last_keys_of_tables_from_every_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step_bytes: int
) -> None:
    monkeypatch.setattr("raftdoc.storage.rocksdb.ERASE_STEP_BYTES", step_bytes)
    secret, kept = Random(1).randbytes(32), {bytes([letter]): b"kept" for letter in b"abcd"}
    with closing(RocksEngine(tmp_path)) as engine:
        for key, value in kept.items():
            engine.write({key: value, key + secret: b""})
            engine.compact([(key, key + b"\xff")])
        assert [path for path in tmp_path.glob("MANIFEST*") if secret in path.read_bytes()]
        engine.write({key + secret: None for key in kept})
        list(engine.erase([ALL]))
        assert [path.name for path in tmp_path.iterdir() if secret in path.read_bytes()] == []
        assert dict(engine.scan(*ALL)) == kept


def write_tables(engine: RocksEngine, prefixes: bytes) -> None:
    """Write one table without dead data for each prefix."""
    for prefix in prefixes:
        for _ in range(2):
            engine.write({b"%c%d" % (prefix, number): b"kept" for number in range(10)})
            engine.compact([(bytes([prefix]), bytes([prefix + 1]))])


def test_erase_rewrites_only_the_tables_that_can_hold_dead_data(tmp_path: Path) -> None:
    secret = Random(1).randbytes(32)
    with closing(RocksEngine(tmp_path)) as engine:
        write_tables(engine, b"abcd")
        untouched = sorted(tmp_path.glob("*.sst"))[1:3]
        engine.write({b"d1": secret})
        # The snapshot keeps the old value in the last level, where no tombstone or newer table points to it.
        with engine.snapshot():
            engine.write({b"d1": b"changed"})
            engine.compact([(b"d", b"e")])
        list(engine.erase([ALL]))
        assert not [path for path in tmp_path.glob("*.sst") if secret in path.read_bytes()]
        assert all(path.exists() for path in untouched)


def test_erase_does_not_copy_the_whole_state_while_a_scan_keeps_the_old_tables(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.storage.rocksdb.ERASE_STEP_BYTES", 1)
    with closing(RocksEngine(tmp_path)) as engine:
        write_tables(engine, b"abcdef")
        readers, steps = [engine.scan(*ALL)], engine.erase([ALL])
        engine.write({b"a1": None})
        assert list(islice(steps, 20)) == [None] * 20
        readers.clear()
        positions = list(filter(None, steps))
        assert len(positions) > 2
        assert positions == sorted(positions)


def test_block_cache_drops_the_blocks_of_deleted_tables(tmp_path: Path) -> None:
    engine, cached_bytes = RocksEngine(tmp_path), []
    for number in range(6):
        changes = {b"%05d" % key: b"%d" % number * 200 for key in range(2000)}
        engine.write(changes)
        engine.compact([ALL])
        assert engine.get_many(list(changes)) == list(changes.values())
        cached_bytes.append(engine.statistics()["block_cache_bytes"])
    engine.close()
    assert cached_bytes[-1] < 3 * cached_bytes[0]


ERASER_WITH_A_FILE_SIZE_LIMIT = """
import resource, sys
from pathlib import Path
from random import Random
from raftdoc.storage.rocksdb import RocksEngine

engine, random = RocksEngine(Path(sys.argv[1])), Random(1)
engine.write({b"%c%03d" % (letter, number): random.randbytes(1024) for letter in b"abc" for number in range(200)})
engine.flush()
engine.write({b"b000": None, **{b"c%03d" % number: b"kept" for number in range(10)}})
resource.setrlimit(resource.RLIMIT_FSIZE, (200_000, 200_000))
"""


@pytest.mark.parametrize("call", ["list(engine.erase([(b'b', b'c')]))", "engine.compact([(b'b', b'c')])"])
def test_compaction_that_cannot_write_its_table_raises(tmp_path: Path, call: str) -> None:
    command = [sys.executable, "-c", ERASER_WITH_A_FILE_SIZE_LIMIT + call, str(tmp_path)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert "DiskFailed" in result.stderr
    assert "File too large" in result.stderr


@pytest.mark.extended
def test_erase_raises_while_the_disk_has_space_only_for_a_flush_and_succeeds_later(small_disk: Path) -> None:
    random, secret, state = Random(1), Random(2).randbytes(32), small_disk / "state"
    kept = {b"%c%04d" % (letter, number): random.randbytes(KIB) for letter in b"ac" for number in range(3000)}
    with closing(RocksEngine(state, write_buffer_bytes=MIB)) as engine:
        engine.write({b"b": secret, **kept})
        engine.flush()
        engine.write({b"b": None, **dict(islice(kept.items(), 10))})
        engine.flush()
        fill_disk(small_disk / "filler")
        os.truncate(small_disk / "filler", (small_disk / "filler").stat().st_size - MIB)
        for _ in range(2):
            with pytest.raises(DiskFull):
                list(engine.erase([(b"b", b"c")]))
        (small_disk / "filler").unlink()
        list(engine.erase([(b"b", b"c")]))
        assert not [path for path in state.glob("*.sst") if secret in path.read_bytes()]
        assert dict(engine.scan(*ALL)) == kept
