"""The temporary files of queries on a real disk."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

import pytest

from raftdoc.errors import QueryOverBudget, Unavailable
from raftdoc.limits import SPILL_FILE_PREFIX
from raftdoc.storage.spill import DiskSpillStore


def test_blocks_spill_to_an_anonymous_file_when_memory_is_exhausted(tmp_path: Path) -> None:
    store = DiskSpillStore(tmp_path, bytes_max=1000, reserve_bytes=0, memory_bytes=800)
    blocks = [bytes([number]) * 60 for number in range(5)]
    with closing(store.create()) as file:
        assert [(file.append(block), file.is_on_disk) for block in blocks] == [(n, n > 0) for n in range(5)]
        assert [file.read(number) for number in range(5)] == blocks
        assert (store.disk_bytes, list(tmp_path.iterdir())) == (240, [])
    assert store.disk_bytes == 0


def test_all_files_share_the_quota(tmp_path: Path) -> None:
    store = DiskSpillStore(tmp_path, bytes_max=1000, reserve_bytes=0, memory_bytes=0)
    with closing(store.create()) as first, closing(store.create()) as second:
        first.append(bytes(600))
        assert store.is_low_on_space()
        with pytest.raises(QueryOverBudget, match="spill_bytes_max of 1000"):
            second.append(bytes(600))
        first.close()
        assert not store.is_low_on_space()
        second.append(bytes(600))


def test_full_disk_rejects_only_blocks_that_do_not_fit_in_memory(tmp_path: Path) -> None:
    store = DiskSpillStore(tmp_path, bytes_max=1000, reserve_bytes=1 << 62, memory_bytes=800)
    with closing(store.create()) as file:
        file.append(bytes(100))
        with pytest.raises(QueryOverBudget, match="disk_reserve_bytes"):
            file.append(bytes(100))
    assert store.disk_bytes == 0


def test_spill_file_does_not_use_a_reserved_file_descriptor(tmp_path: Path) -> None:
    store = DiskSpillStore(tmp_path, bytes_max=1000, reserve_bytes=0, memory_bytes=0, is_reserved=lambda _: True)
    with closing(store.create()) as file, pytest.raises(QueryOverBudget, match="open files"):
        file.append(b"x")
    assert store.disk_bytes == 0


def test_a_damaged_block_is_not_returned(tmp_path: Path) -> None:
    descriptors: list[int] = []
    store = DiskSpillStore(
        tmp_path, bytes_max=1000, reserve_bytes=0, memory_bytes=0, is_reserved=lambda fd: bool(descriptors.append(fd))
    )
    with closing(store.create()) as file:
        file.append(b"right")
        os.pwrite(descriptors[0], b"l", 0)
        with pytest.raises(Unavailable, match="damaged"):
            file.read(0)


def test_a_start_deletes_the_files_that_a_crash_has_left(tmp_path: Path) -> None:
    (tmp_path / f"{SPILL_FILE_PREFIX}abc").touch()
    (folder := tmp_path / f"{SPILL_FILE_PREFIX}import").mkdir()
    (folder / "the file").touch()
    (tmp_path / "other").touch()
    DiskSpillStore(tmp_path, bytes_max=0, reserve_bytes=0)
    assert [path.name for path in tmp_path.iterdir()] == ["other"]
