"""A scan within one collection's documents or indexes ends there, and skips no tombstones of its neighbours."""

from __future__ import annotations

from collections.abc import Callable
from itertools import product
from pathlib import Path
from random import Random

import pytest
from rocksdict import Options

from raftdoc.errors import StateCorrupt
from raftdoc.ids import GroupId, Incarnation
from raftdoc.storage import rocksdb
from raftdoc.storage.engine import Engine, EngineSnapshot, KeyChanges
from raftdoc.storage.keyspace import GroupKeys, prefix_stop
from raftdoc.storage.memory import MemoryEngine

from .engines import open_small_rocks
from .test_rocksdb import flip_bit, table_files

KEYS = GroupKeys(GroupId(1), Incarnation(1))
READS: dict[str, Callable[[EngineSnapshot, bytes, bytes], list[bytes]]] = {
    "scan": lambda snapshot, *bounds: [key for key, _ in snapshot.scan(*bounds)],
    "reverse scan": lambda snapshot, *bounds: [key for key, _ in snapshot.scan(*bounds, reverse=True)][::-1],
    "read": lambda snapshot, *bounds: [key for key, _ in snapshot.read_ranges(b"", [bounds], 999, False)[0]],
    "reverse read": lambda snapshot, *bounds: [key for key, _ in snapshot.read_ranges(b"", [bounds], 999, True)[0]][
        ::-1
    ],
    "keys": lambda snapshot, *bounds: snapshot.keys(*bounds, 999),
    "skip scan": lambda snapshot, *bounds: [key for key, _ in snapshot.skip_scan(*bounds, 999, lambda at: at + b"\0")],
    "batches": lambda snapshot, *bounds: [key for keys, _ in snapshot.batches(*bounds, 100) for key in keys],
}


@pytest.mark.parametrize("live_count", [0, 3, 300])
@pytest.mark.parametrize("kind", ["documents", "index"])
def test_reads_do_not_touch_the_tombstones_of_adjacent_collections(tmp_path: Path, kind: str, live_count: int) -> None:
    """A block in the middle of each neighbour's tombstones is damaged, so any read that skips them fails."""
    before, own, after = (KEYS.index_prefix(id, 1) if kind == "index" else KEYS.document_prefix(id) for id in (1, 2, 3))
    live = [own + b"%04d" % number for number in range(live_count)]
    engine, random = open_small_rocks(tmp_path), Random(1)
    engine._db.set_options({"disable_auto_compactions": "true"})
    deleted = [prefix + random.randbytes(100) for prefix in (before, after) for _ in range(2000)]
    engine.write({**dict.fromkeys(deleted), **dict.fromkeys(live, b"value")})
    engine.flush()
    (table,) = table_files(tmp_path)
    for quarter in (1, 3):
        flip_bit(table, table.stat().st_size * quarter // 4)

    with engine.snapshot() as snapshot:
        engine.write({own: b"later"})
        for name, read in READS.items():
            assert read(snapshot, own, prefix_stop(own)) == live, name
        with pytest.raises(StateCorrupt):
            READS["scan"](snapshot, own, prefix_stop(after))
    assert [key for key, _ in engine.scan(own, own + b"9", reverse=True)] == [*live[::-1], own]
    engine.close()


def test_long_read_of_keys_ends_at_its_count_and_reports_a_damaged_block(tmp_path: Path) -> None:
    prefix, engine, random = KEYS.index_prefix(1, 1), open_small_rocks(tmp_path), Random(1)
    keys = sorted([prefix + random.randbytes(100) for _ in range(2000)])
    engine.write(dict.fromkeys(keys, b""))
    engine.flush()
    (table,) = table_files(tmp_path)
    flip_bit(table, table.stat().st_size // 2)
    with engine.snapshot() as snapshot:
        assert snapshot.keys(prefix, prefix_stop(prefix), 300) == keys[:300]
        with pytest.raises(StateCorrupt):
            snapshot.keys(prefix, prefix_stop(prefix), len(keys))
    engine.close()


@pytest.mark.usual_cases(3)
@pytest.mark.parametrize("seed", range(30))
@pytest.mark.extended_cases(3)
def test_reads_within_and_across_collections_match_the_memory_engine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(rocksdb, "KEYS_BEFORE_READAHEAD", 3)
    monkeypatch.setattr(rocksdb, "KEYS_BEFORE_NATIVE_READ", 2)
    random, rocks, memory = Random(seed), open_small_rocks(tmp_path), MemoryEngine()
    prefixes = [KEYS.document_prefix(id) for id in (1, 2, 255, 256)]
    endings = [bytes(each) for length in range(3) for each in product(b"\x00a\xff", repeat=length)]
    keys = [prefixes[0][:-1], *(prefix + ending for prefix in prefixes for ending in endings)]
    bounds = sorted({*keys, *map(prefix_stop, keys)})
    for step in range(12):
        changes: KeyChanges = {key: random.choice((None, None, b"%d" % step)) for key in random.sample(keys, 15)}
        rocks.write(changes)
        memory.write(changes)
        random.choice((rocks.flush, rocks.is_full, lambda: rocks.compact([(b"", b"\xff")])))()
        with rocks.snapshot() as snapshot, memory.snapshot() as model:
            for _ in range(150):
                first = random.randrange(len(bounds))
                start, stop = bounds[first], random.choice(bounds[max(0, first - 1) : first + 25])
                name = random.choice([*READS])
                assert READS[name](snapshot, start, stop) == READS[name](model, start, stop), (name, start, stop)
                assert scan_both_ways(rocks, start, stop) == scan_both_ways(memory, start, stop), (start, stop)
    rocks.close()


def test_reads_find_the_keys_in_files_that_were_written_without_a_prefix_extractor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The bloom filters that releases up to 0.4.0 wrote have no prefixes, so a seek must not consult them."""
    prefixes = [KEYS.document_prefix(id) for id in range(1, 20)]
    with monkeypatch.context() as patch:
        patch.setattr(rocksdb, "_build_options", lambda *_: Options(raw_mode=True))
        engine = open_small_rocks(tmp_path)
    engine.write({prefix + b"old": b"value" for prefix in prefixes})
    engine.close()
    engine = open_small_rocks(tmp_path)
    engine.write({prefix + b"new": b"value" for prefix in prefixes})
    engine.flush()
    with engine.snapshot() as snapshot:
        for prefix, (name, read) in product(prefixes, READS.items()):
            assert read(snapshot, prefix, prefix_stop(prefix)) == [prefix + b"new", prefix + b"old"], name
    engine.close()


def scan_both_ways(engine: Engine, start: bytes, stop: bytes) -> list[list[tuple[bytes, bytes]]]:
    return [list(engine.scan(start, stop, reverse=reverse)) for reverse in (False, True)]
