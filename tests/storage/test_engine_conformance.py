"""The conformance suite that every `Engine` implementation must pass."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.storage.engine import Engine, KeyChanges, read_ranges_by_scans
from raftdoc.storage.keyspace import COLLECTION_PREFIX_BYTES
from raftdoc.storage.memory import MemoryEngine
from tests.support.long import scale_example_count

from .engines import EngineLocation, MemoryLocation, RocksLocation, open_small_rocks

ALL = (b"", b"\xff" * 8)


@pytest.fixture(params=[MemoryLocation, RocksLocation])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> EngineLocation:
    made: EngineLocation = request.param(tmp_path / "state")
    return made


@pytest.fixture
def engine(place: EngineLocation) -> Iterator[Engine]:
    opened = place.open()
    yield opened
    opened.close()


def make_numbered_changes(count: int, value: bytes = b"value") -> KeyChanges:
    return {b"key%06d" % number: value for number in range(count)}


def scan_keys(engine: Engine, start: bytes = b"", stop: bytes = b"\xff" * 8, *, reverse: bool = False) -> list[bytes]:
    return [key for key, _ in engine.scan(start, stop, reverse=reverse)]


def test_get_returns_what_was_written_and_none_otherwise(engine: Engine) -> None:
    engine.write({b"a": b"1", b"b": b""})
    assert (engine.get(b"a"), engine.get(b"b"), engine.get(b"c")) == (b"1", b"", None)


def test_get_many_returns_the_values_in_the_order_of_the_keys(engine: Engine) -> None:
    engine.write({b"a": b"1", b"b": b""})
    assert engine.get_many([b"b", b"c", b"a", b"b"]) == [b"", None, b"1", b""]
    assert engine.get_many([]) == []


def test_write_replaces_and_deletes(engine: Engine) -> None:
    engine.write({b"a": b"1", b"b": b"1"})
    engine.write({b"a": b"2", b"b": None, b"never": None})
    assert (engine.get(b"a"), engine.get(b"b")) == (b"2", None)
    assert scan_keys(engine) == [b"a"]


def test_write_takes_a_copy_of_the_changes(engine: Engine) -> None:
    changes: KeyChanges = {b"a": b"1"}
    engine.write(changes)
    changes[b"a"] = b"2"
    changes[b"b"] = b"2"
    assert scan_keys(engine) == [b"a"]
    assert engine.get(b"a") == b"1"


def test_changes_that_another_thread_has_sealed_can_be_written_more_than_once(engine: Engine) -> None:
    engine.write({b"a": b"1"})
    with ThreadPoolExecutor(1) as pool:
        sealed = pool.submit(engine.seal, {b"a": None, b"b": b"2"}).result()
    assert engine.get(b"b") is None
    for _ in range(2):
        engine.write(sealed)
        assert engine.get_many([b"a", b"b"]) == [None, b"2"]
        engine.write({b"a": b"1", b"b": None})


def test_empty_write_is_a_no_op(engine: Engine) -> None:
    engine.write({})
    assert scan_keys(engine) == []


def test_scan_is_half_open_and_ordered_as_memcmp(engine: Engine) -> None:
    written = [b"", b"\0", b"\0\0", b"a", b"a\0", b"a\xff", b"b", b"\x80", b"\xff"]
    engine.write(dict.fromkeys(reversed(written), b"v"))
    assert scan_keys(engine) == sorted(written)
    assert scan_keys(engine, b"a", b"b") == [b"a", b"a\0", b"a\xff"]
    assert scan_keys(engine, b"a\0", b"a\xff") == [b"a\0"]
    assert scan_keys(engine, b"b", b"a") == []
    assert scan_keys(engine, b"a", b"a") == []


def test_reverse_scan_is_the_scan_reversed(engine: Engine) -> None:
    engine.write(make_numbered_changes(2000))
    engine.flush()
    engine.write({b"key000500": None, b"key000700x": b"new"})
    for start, stop in [
        ALL,
        (b"key000100", b"key000900"),
        (b"key0001", b"key0001"),
        (b"z", b"zz"),
        (b"", b"key000001"),
    ]:
        assert scan_keys(engine, start, stop, reverse=True) == list(reversed(scan_keys(engine, start, stop)))


def test_reverse_scan_excludes_stop_and_includes_start(engine: Engine) -> None:
    engine.write({b"a": b"1", b"b": b"2", b"c": b"3"})
    assert list(engine.scan(b"a", b"c", reverse=True)) == [(b"b", b"2"), (b"a", b"1")]


def test_scan_is_isolated_from_concurrent_writes(engine: Engine) -> None:
    engine.write(make_numbered_changes(500, b"old"))
    for reverse in (False, True):
        scan = engine.scan(*ALL, reverse=reverse)
        before = list(islice(scan, 100))
        engine.write(make_numbered_changes(500, b"new") | {b"key000300": None, b"key000300a": b"new"})
        rest = list(scan)
        assert [value for _, value in before + rest] == [b"old"] * 500
        engine.write(make_numbered_changes(500, b"old") | {b"key000300a": None})


def test_scan_takes_its_snapshot_at_the_call_not_at_the_first_iteration(engine: Engine) -> None:
    engine.write({b"a": b"old"})
    scan = engine.scan(*ALL)
    engine.write({b"a": b"new", b"b": b"new"})
    assert list(scan) == [(b"a", b"old")]


def test_snapshot_is_isolated_from_later_writes(engine: Engine) -> None:
    engine.write({b"a": b"1", b"b": b"1"})
    with engine.snapshot() as snapshot:
        engine.write({b"a": b"2", b"b": None, b"c": b"2"})
        engine.flush()
        assert (snapshot.get(b"a"), snapshot.get(b"b"), snapshot.get(b"c")) == (b"1", b"1", None)
        assert list(snapshot.scan(*ALL)) == [(b"a", b"1"), (b"b", b"1")]
        assert list(snapshot.scan(*ALL, reverse=True)) == [(b"b", b"1"), (b"a", b"1")]
    assert list(engine.scan(*ALL)) == [(b"a", b"2"), (b"c", b"2")]


@pytest.mark.parametrize("count", [1, 3, 9])
def test_snapshot_lists_the_first_keys_of_a_range_during_an_open_scan(engine: Engine, count: int) -> None:
    engine.write(dict.fromkeys([b"b", b"c", b"d", b"f"], b"1"))
    with engine.snapshot() as snapshot:
        engine.write({b"c": None, b"e": b"2"})
        scan = snapshot.scan(*ALL)
        assert next(scan)[0] == b"b"
        for start, stop in [ALL, (b"c", b"f"), (b"e", b"e"), (b"f", b"b"), (b"g", b"z")]:
            expected = [key for key in (b"b", b"c", b"d", b"f") if start <= key < stop]
            assert snapshot.keys(start, stop, count) == expected[:count]
            batches = [expected[first : first + count + 1] for first in range(0, len(expected), count + 1)]
            assert list(snapshot.batches(start, stop, count + 1)) == [(keys, [b"1"] * len(keys)) for keys in batches]
        assert [key for key, _ in scan] == [b"c", b"d", b"f"]


def test_batches_do_not_show_what_is_written_during_the_pass(engine: Engine) -> None:
    engine.write({b"b": b"1", b"c": b"1", b"d": b"1", b"f": b"1"})
    with engine.snapshot() as snapshot:
        batches = snapshot.batches(b"b", b"f", 1)
        assert next(batches) == ([b"b"], [b"1"])
        engine.write({b"c": None, b"d": b"2", b"e": b"2"})
        assert list(batches) == [([b"c"], [b"1"]), ([b"d"], [b"1"])]


def test_several_snapshots_each_keep_their_own_version(engine: Engine) -> None:
    snapshots = []
    for number in range(5):
        engine.write({b"a": b"%d" % number})
        snapshots.append(engine.snapshot())
    assert [snapshot.get(b"a") for snapshot in snapshots] == [b"0", b"1", b"2", b"3", b"4"]
    for snapshot in snapshots:
        snapshot.close()


def test_delete_range_deletes_the_range_and_nothing_else(engine: Engine) -> None:
    engine.write(make_numbered_changes(3500))
    engine.delete_range(b"key000010", b"key003000")
    assert scan_keys(engine) == [b"key%06d" % number for number in [*range(10), *range(3000, 3500)]]
    engine.delete_range(b"x", b"y")
    assert len(scan_keys(engine)) == 510


def test_flushed_data_survives_reopening(place: EngineLocation) -> None:
    engine = place.open()
    engine.write(make_numbered_changes(1000))
    engine.write({b"key000007": None})
    engine.flush()
    engine.close()
    engine = place.open()
    assert len(scan_keys(engine)) == 999
    assert engine.get(b"key000008") == b"value"
    engine.close()


def test_approximate_count_is_exact_for_small_ranges(engine: Engine) -> None:
    assert engine.approximate_count(*ALL) == 0
    engine.write(make_numbered_changes(5000))
    assert engine.approximate_count(b"key000100", b"key000355") == 255
    assert engine.approximate_count(b"z", b"zz") == engine.approximate_count(b"b", b"a") == 0


@pytest.mark.parametrize("is_flushed", [True, False])
def test_approximate_count_is_within_a_factor_of_two_for_large_ranges(engine: Engine, is_flushed: bool) -> None:
    engine.write(make_numbered_changes(5000))
    if is_flushed:
        engine.flush()
    assert 2500 <= engine.approximate_count(*ALL) <= 10_000
    assert 500 <= engine.approximate_count(b"key002000", b"key003000") <= 2000


def test_written_keys_are_counted_until_they_are_flushed(engine: Engine) -> None:
    engine.write({b"a": b"1", b"b": b"1"})
    engine.write({b"a": b"2", b"b": None})
    assert (engine.unflushed_key_count(), engine.unflushed_deletion_count()) == (4, 1)
    engine.flush()
    assert (engine.unflushed_key_count(), engine.unflushed_deletion_count()) == (0, 0)


def test_statistics_are_gauges(engine: Engine) -> None:
    engine.write(make_numbered_changes(10))
    statistics = engine.statistics()
    assert statistics
    assert all(isinstance(value, int) and value >= 0 for value in statistics.values())


small_keys = st.binary(max_size=3)
batches = st.lists(st.dictionaries(small_keys, st.none() | st.binary(max_size=4), max_size=6), max_size=8)


@settings(max_examples=scale_example_count(180), deadline=None)
@given(batches=batches, start=small_keys, stop=small_keys)
def test_both_engines_match_a_dict_model(
    tmp_path_factory: pytest.TempPathFactory, batches: list[KeyChanges], start: bytes, stop: bytes
) -> None:
    rocks = open_small_rocks(tmp_path_factory.mktemp("state"))
    engines: list[Engine] = [MemoryEngine(), rocks]
    model: dict[bytes, bytes] = {}
    for batch in batches:
        for key, value in batch.items():
            model.pop(key, None)
            if value is not None:
                model[key] = value
        for engine in engines:
            engine.write(batch)
    expected = [(key, model[key]) for key in sorted(model) if start <= key < stop]
    for engine in engines:
        assert list(engine.scan(start, stop)) == expected
        assert list(engine.scan(start, stop, reverse=True)) == expected[::-1]
        assert [engine.get(key) for key in model] == list(model.values())
    rocks.close()


def test_data_that_survived_one_crash_survives_the_next() -> None:
    engine, random = MemoryEngine(), Random(1)
    for number in range(100):
        engine.write({bytes([number]): b""})
    engine.crash(random)
    survived = list(engine.scan(*ALL))
    assert 0 < len(survived) < 100
    engine.crash(random)
    assert list(engine.scan(*ALL)) == survived


@pytest.mark.parametrize("prefix", [b"", b"p" * COLLECTION_PREFIX_BYTES, b"p" * (COLLECTION_PREFIX_BYTES + 3)])
def test_reading_several_ranges_equals_scanning_each(engine: Engine, prefix: bytes) -> None:
    random = Random(1)
    bounds = [b"%02d" % number for number in range(60)]
    engine.write({prefix + key: key for key in random.sample(bounds, 25)} | {b"o": b"", b"q": b""})
    with engine.snapshot() as snapshot:
        for _ in range(300):
            edges: list[Any] = sorted(random.choices(bounds, k=2 * random.randint(1, 5)))
            edges[-1] = None if prefix and random.random() < 0.3 else edges[-1]
            count, reverse = random.randint(1, 12), random.random() < 0.5
            ranges = [*zip(edges[::2], edges[1::2], strict=True)][:: -1 if reverse else 1]
            expected = read_ranges_by_scans(snapshot, prefix, ranges, count, reverse)
            assert snapshot.read_ranges(prefix, ranges, count, reverse) == expected, (ranges, count, reverse)


@pytest.mark.parametrize("is_flushed", [False, True])
def test_a_read_that_continues_at_the_last_key_in_either_direction_equals_a_scan(
    engine: Engine, is_flushed: bool
) -> None:
    random, prefix = Random(2), b"p" * COLLECTION_PREFIX_BYTES
    keys = [b"%02d" % number + suffix for number in range(20) for suffix in (b"", b"\0")]
    engine.write({prefix + key: key for key in keys} | {b"o": b"", b"q": b""})
    if is_flushed:
        engine.flush()
    engine.write({prefix + key: None for key in random.sample(keys, 12)})
    with engine.snapshot() as snapshot, engine.snapshot() as other:
        last = keys[20]
        for _ in range(500):
            count, reverse = random.randint(1, 9), random.random() < 0.5
            ranges = [(b"", last) if reverse else (last + b"\0", None)]
            found, finished_count = snapshot.read_ranges(prefix, ranges, count, reverse)
            assert (found, finished_count) == read_ranges_by_scans(other, prefix, ranges, count, reverse)
            last = found[-1][0].removeprefix(prefix) if found else random.choice(keys)


def test_a_deferred_snapshot_ignores_the_writes_after_it_is_pinned(engine: Engine) -> None:
    keys = [b"p" * COLLECTION_PREFIX_BYTES + b"%03d" % number for number in range(300)]
    engine.write(dict.fromkeys(keys, b"old"))
    with engine.snapshot(is_deferred=True) as snapshot:
        assert (snapshot.get(keys[0]), snapshot.get(b"missing")) == (b"old", None)
        assert snapshot.keys(keys[0], keys[2], 5) == keys[:2]
        snapshot.pin()
        engine.write(dict.fromkeys(keys, b"new"))
        # The short, the long and the unconfined iterator each read a part.
        for start, stop in (keys[0], keys[-1] + b"\0"), (b"", b"z"):
            assert [*snapshot.scan(start, stop)] == [(key, b"old") for key in keys]
        assert snapshot.get_many(keys[:2]) == [b"old", b"old"]
