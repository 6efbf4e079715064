"""Keys are probed and prefetched only while reads that miss the cache are slow."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from itertools import chain, cycle, repeat
from pathlib import Path

import pytest

from raftdoc.limits import NS_PER_MS, NS_PER_S, NS_PER_US
from raftdoc.storage.misses import BLOCKED_SHARE_DIVISOR, IDLE_RESET_NS, MissDetector
from raftdoc.storage.rocksdb import RocksEngine

PAGE_CACHE_NS, DISK_NS = 20 * NS_PER_US, 5 * NS_PER_MS
KEYS = [b"%d" % number for number in range(20)]


class Disk:
    """A disk on which no key stays cached, and whose reads take the given times."""

    def __init__(self, read_times_ns: Iterator[int]) -> None:
        self.now_ns = self.blocked_ns = self.probe_count = 0
        self.is_cached = False
        self.read_times_ns = read_times_ns
        self.detector = MissDetector(self._needs_disk, self._read, lambda: self.now_ns)

    def _needs_disk(self, _key: bytes) -> bool:
        self.probe_count += 1
        return not self.is_cached

    def _read(self, _key: bytes) -> None:
        took_ns = next(self.read_times_ns)
        self.now_ns, self.blocked_ns = self.now_ns + took_ns, self.blocked_ns + took_ns

    def serve(self, duration_ns: int) -> float:
        """Look for uncached keys once a millisecond, and return the share of the calls that found any."""
        until_ns, found = self.now_ns + duration_ns, []
        while self.now_ns < until_ns:
            found.append(bool(self.detector.find_uncached(KEYS)))
            self.now_ns += NS_PER_MS
        return sum(found) / len(found)


def test_the_first_read_from_a_slow_disk_is_already_prefetched() -> None:
    assert len(Disk(repeat(DISK_NS)).detector.find_uncached(KEYS)) == len(KEYS)


def test_sampling_a_slow_disk_blocks_for_a_small_share_of_the_time() -> None:
    disk = Disk(repeat(DISK_NS))
    assert disk.serve(10 * NS_PER_S) == 1
    assert 0 < disk.blocked_ns < 1.1 * disk.now_ns / BLOCKED_SHARE_DIVISOR


def test_misses_that_the_page_cache_serves_are_rarely_probed_and_never_prefetched() -> None:
    disk = Disk(repeat(PAGE_CACHE_NS))
    assert disk.serve(NS_PER_S) == 0
    assert disk.probe_count <= 100


def test_an_occasional_preemption_does_not_make_the_disk_slow() -> None:
    assert Disk(cycle([DISK_NS, *[PAGE_CACHE_NS] * 20])).serve(10 * NS_PER_S) == 0


def test_a_disk_stays_slow_if_the_page_cache_serves_two_thirds_of_the_misses() -> None:
    assert Disk(cycle([DISK_NS, PAGE_CACHE_NS, PAGE_CACHE_NS])).serve(10 * NS_PER_S) > 0.99


def test_prefetching_stops_when_the_page_cache_has_filled() -> None:
    disk = Disk(chain(repeat(DISK_NS, 10), repeat(PAGE_CACHE_NS)))
    assert disk.serve(4 * NS_PER_S) > 0.5
    assert disk.serve(NS_PER_S) == 0


def test_probing_stops_when_nothing_misses_any_more() -> None:
    disk = Disk(repeat(DISK_NS))
    disk.serve(NS_PER_S)
    disk.is_cached = True
    disk.serve(IDLE_RESET_NS + NS_PER_S)
    assert not disk.detector.is_disk_slow


@pytest.mark.parametrize("is_flushed", [False, True])
def test_rocksdb_needs_the_disk_only_for_a_stored_key_that_has_not_been_read(tmp_path: Path, is_flushed: bool) -> None:
    engine = RocksEngine(tmp_path)
    try:
        engine.write({b"%06d" % number: b"x" * 500 for number in range(0, 2000, 2)})
        if is_flushed:
            engine.flush()
        assert [engine._needs_disk(key) for key in (b"001000", b"999999")] == [is_flushed, False]
        engine.get_many([b"001000"])
        assert [engine._needs_disk(key) for key in (b"001000", b"000002")] == [False, is_flushed]
    finally:
        engine.close()


def test_rocksdb_needs_the_disk_for_a_key_whose_index_block_is_not_cached(tmp_path: Path) -> None:
    keys = [b"%06d" % number for number in range(20_000)]
    with closing(RocksEngine(tmp_path)) as engine:
        engine.write(dict.fromkeys(keys, b"x" * 100))
        engine.flush()
        engine._db.compact_range(None, None)
    with closing(RocksEngine(tmp_path)) as engine:
        for key in keys[::997]:
            assert engine._needs_disk(key), key
            engine.get(key)
            assert not engine._needs_disk(key), key


def test_rocksdb_closes_while_a_thread_reads_many_keys_from_a_snapshot(tmp_path: Path) -> None:
    engine, keys = RocksEngine(tmp_path), [b"k%06d" % number for number in range(20_000)]
    engine.write(dict.fromkeys(keys, b"v"))
    engine.flush()
    with engine.snapshot() as snapshot, ThreadPoolExecutor(1) as pool:
        read = pool.submit(snapshot.get_many, keys)
        while not (engine._borrow.locked() or read.done()):
            wait([read], timeout=0)
        engine.close()
        assert read.result() == [b"v"] * len(keys)
