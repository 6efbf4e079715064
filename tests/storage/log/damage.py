"""Helpers to copy an in-memory disk and corrupt its files: bit flips, lost writes and truncation."""

from __future__ import annotations

from raftdoc.storage.log.memory_files import MemoryFiles


def copy_disk(files: MemoryFiles) -> MemoryFiles:
    """Return a disk with the same content, all of it durable."""
    other = MemoryFiles(capacity_bytes=files.capacity_bytes, auto_settle=files.auto_settle)
    for name in files.list_names():
        _create_file(other, name, files.open(name).read(0, files.open(name).size()))
    return other


def flip_bit(files: MemoryFiles, name: str, offset: int, bit: int = 0) -> None:
    """Flip one bit of a file."""
    file = files.open(name, writable=True)
    file.write([bytes([file.read(offset, 1)[0] ^ 1 << bit])], offset)


def zero_range(files: MemoryFiles, name: str, start: int, stop: int | None = None) -> None:
    """Zero the bytes from `start` to `stop` (by default the end), as if those writes had been lost."""
    file = files.open(name, writable=True)
    file.write([bytes((file.size() if stop is None else stop) - start)], start)


def truncate(files: MemoryFiles, name: str, size: int) -> None:
    """Truncate a file to `size` bytes."""
    data = files.open(name).read(0, size)
    files.delete(name)
    _create_file(files, name, data)


def _create_file(files: MemoryFiles, name: str, data: bytes) -> None:
    files.create(name, len(data), zeroed=True)
    files.open(name, writable=True).write([data], 0)
    files.make_durable()


def read_files(files: MemoryFiles) -> list[bytes]:
    """Return the content of every file, including the spares."""
    contents = []
    for name in files.list_names():
        file = files.open(name)
        contents.append(bytes(file.read(0, file.size())))
        file.close()
    return contents
