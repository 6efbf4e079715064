"""A RocksDB seek skips every tombstone up to the next live key. A snapshot caches these gaps."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest

from raftdoc.storage import rocksdb
from raftdoc.storage.rocksdb import RocksEngine, RocksSnapshot

KEYS = [b"%04d" % number for number in range(600)]
READS: dict[str, Callable[[RocksSnapshot, bytes], object]] = {
    "get": lambda snapshot, key: snapshot.get(key),
    "scan": lambda snapshot, key: list(snapshot.scan(key, key + b"z")),
    "reverse": lambda snapshot, key: list(snapshot.scan(key, key + b"z", reverse=True)),
}
ORDERS = {"rising": KEYS, "falling": KEYS[::-1], "mixed": Random(1).sample(KEYS, len(KEYS))}


class CountingIterator:
    """An iterator that counts its steps and its seeks to missing keys. Each of these may cross a whole gap."""

    def __init__(self, iterator: Any, kept: list[bytes]) -> None:
        self._iterator = iterator
        self._kept = kept
        self.walk_count = 0

    def __getattr__(self, name: str) -> Any:
        def call(*keys: bytes) -> Any:
            self.walk_count += name in {"next", "prev"} or any(key not in self._kept for key in keys)
            return getattr(self._iterator, name)(*keys)

        return call


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[RocksEngine]:
    engine = RocksEngine(tmp_path)
    engine.write({key: key for key in KEYS})
    yield engine
    engine.close()


@pytest.mark.usual_cases(9)
@pytest.mark.parametrize("kept", [[], [b"0200", b"0400"]], ids=["one gap", "three gaps"])
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("read", READS)
def test_repeated_reads_scan_a_tombstone_gap_only_a_few_times(
    engine: RocksEngine, read: str, order: str, kept: list[bytes]
) -> None:
    engine.write({key: None for key in KEYS if key not in kept})
    iterator: Any = CountingIterator(engine._db.iter(engine._snapshot_options[-1]), kept)
    with engine.snapshot() as snapshot:
        snapshot._iterators = [iterator] * 3
        assert sorted(key for key in ORDERS[order] if READS[read](snapshot, key)) == kept
    assert iterator.walk_count <= 10 * (len(kept) + 1)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("gaps_max", [3, 1000])
@pytest.mark.parametrize("kept_count", [0, 1, 5, 50, 500])
def test_cached_gaps_do_not_change_read_results(
    engine: RocksEngine, monkeypatch: pytest.MonkeyPatch, kept_count: int, gaps_max: int
) -> None:
    monkeypatch.setattr(rocksdb, "CACHED_GAPS_MAX", gaps_max)
    random = Random(kept_count)
    kept = sorted(random.sample(KEYS, kept_count))
    engine.write({key: None for key in KEYS if key not in kept})
    places = [b"", b"z", *KEYS]
    with engine.snapshot() as snapshot:
        engine.write(dict.fromkeys(KEYS, b"later"))
        scans = []
        for _ in range(2000):
            start, stop = sorted(random.sample(places, 2))
            reverse = random.random() < 0.5
            expected = sorted([(key, key) for key in kept if start <= key < stop], reverse=reverse)
            scans.append((snapshot.scan(start, stop, reverse=reverse), iter(expected)))
            for scan, wanted in random.choices(scans[-3:], k=4):
                assert next(scan, None) == next(wanted, None)
            assert snapshot.get(start) == (start if start in kept else None)
