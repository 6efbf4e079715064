"""Writes one backup: its files as they fill, and its manifest last."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from typing import Any, Final

import zstandard

from raftdoc.tools.backup.manifest import MANIFEST_FILE, Manifest, StoredFile
from raftdoc.tools.backup.target import Target

FILE_BYTES_MAX: Final = 16 << 20
"""The size at which a new file is started, before compression. A restore has a few whole files in memory."""
COMPRESSION_LEVEL: Final = 3


def time_prefix(time_ms: int) -> str:
    """Format a time as the prefix of a backup's name. The prefixes sort chronologically."""
    moment = datetime.fromtimestamp(time_ms // 1000, UTC)
    return f"{moment:%Y%m%dT%H%M%S}{time_ms % 1000:03}Z"


def time_in(name: str) -> int:
    """Parse the time at the start of a name. This is the inverse of `time_prefix`."""
    second = datetime.strptime(name[:15], "%Y%m%dT%H%M%S").replace(tzinfo=UTC)
    return int(second.timestamp()) * 1000 + int(name[15:18])


class BackupWriter:
    def __init__(self, target: Target, database: str, begun_ms: int, *, base: str | None = None) -> None:
        """`base` is the name of the full backup that this one builds on, or None for a full backup."""
        self._target = target
        self._database = database
        self._base = base
        # The random part keeps the folder unique, even if another writer starts in the same millisecond.
        self.name = f"{time_prefix(begun_ms)}-{secrets.token_hex(3)}-{'base' if base is None else 'more'}"
        self._lines: list[bytes] = []
        self._byte_count = 0
        self.files: list[StoredFile] = []
        self.record_count = 0

    def add(self, line: bytes) -> None:
        """Add a record. Call `write` as soon as `is_due`."""
        self._lines.append(line)
        self._byte_count += len(line) + 1
        self.record_count += 1

    @property
    def is_due(self) -> bool:
        return self._byte_count >= FILE_BYTES_MAX

    def finish(self, **members: Any) -> Manifest:
        """Write the manifest with these fields, which commits the backup. On failure, abort the backup.

        Raises:
            OSError: a file cannot be written.
        """
        with self.abort_on_error():
            self.write()
            files = tuple(self.files)
            manifest = Manifest(name=self.name, database=self._database, base=self._base, files=files, **members)
            self._target.write(f"{self._database}/{self.name}/{MANIFEST_FILE}", manifest.encode())
        return manifest

    @contextmanager
    def abort_on_error(self) -> Iterator[None]:
        """Abort the backup if the block fails or is interrupted."""
        try:
            yield
        except BaseException:
            self._give_up()
            raise

    def _give_up(self) -> None:
        """Delete the files written so far, on a best-effort basis. Leftovers are ignored, and `prune` deletes them."""
        with suppress(OSError):
            # The manifest may exist if only the response was lost. Delete it first, because without its files it would
            # be a damaged backup.
            self._target.delete(f"{self._database}/{self.name}/{MANIFEST_FILE}")
            for file in self.files:
                self._target.delete(f"{self._database}/{self.name}/{file.name}")

    def write(self) -> None:
        """Write the buffered records to a new file.

        Raises:
            OSError: it cannot be written.
        """
        if not self._lines:
            return
        data = zstandard.ZstdCompressor(level=COMPRESSION_LEVEL).compress(b"\n".join(self._lines) + b"\n")
        name = f"{len(self.files) + 1:06}.ndjson.zst"
        self._target.write(f"{self._database}/{self.name}/{name}", data)
        self.files.append(StoredFile(name, len(data), hashlib.sha256(data).hexdigest()))
        self._lines, self._byte_count = [], 0
