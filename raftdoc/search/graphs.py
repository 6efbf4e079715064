"""The graph of near neighbours (HNSW) of a large segment: the door to usearch. It only proposes candidates."""

from __future__ import annotations

import errno
import resource
import threading
from pathlib import Path
from typing import Final

import numpy as np
import usearch
from usearch.index import Index

from raftdoc.query.indexes.vector import VectorField
from raftdoc.search.arrays import Array

VERSION: Final[str] = usearch.__version__
EDGES: Final = 16
BUILD_CANDIDATES: Final = 100
CANDIDATES_MIN: Final = 20
LINK_BYTES: Final = 180
"""The size of a row without its vector."""
BYTES_FROM_DIMENSIONS: Final = 64
"""From here on, one byte for each element keeps cosines well enough. That halves the time of a build."""
_METRICS: Final = {"cosine": "cos", "euclidean": "l2sq", "dotProduct": "ip"}


class Graph:
    """Its methods raise OSError if its file cannot be written or read."""

    def __init__(self, field: VectorField, path: Path | None = None) -> None:
        """Begin an empty graph, or map the one in a file."""
        self._has_bytes = field.similarity == "cosine" and field.dimensions >= BYTES_FROM_DIMENSIONS
        self.row_bytes = 2 * (field.dimensions * (1 if self._has_bytes else 4) + LINK_BYTES)
        """The memory for a row at the end of a build, when the graph is copied to be saved."""
        self._index = Index(
            ndim=field.dimensions,
            metric=_METRICS[field.similarity],
            dtype="i8" if self._has_bytes else "f32",
            connectivity=EDGES,
            expansion_add=BUILD_CANDIDATES,
            expansion_search=CANDIDATES_MIN,
            enable_key_lookups=False,
        )
        # The library has one workspace for each thread that it expects, and it does not know ours.
        self._lock = threading.Lock()
        self._is_in_memory = False
        """Whether the last search has read nothing from the disk."""
        if path is not None:
            try:
                self._index.view(str(path))
            except RuntimeError as error:
                raise OSError(errno.EIO, str(error)) from None

    def add(self, rows: Array, vectors: Array) -> None:
        if len(rows):
            self._index.add(rows.astype(np.uint64), self._stored(vectors), threads=1)

    def save(self, path: Path) -> None:
        # The library would not notice a write that fails when it closes the file.
        data = self._index.save()
        assert data is not None, path
        path.write_bytes(data)

    def candidates(self, vector: Array, count: int) -> list[int]:
        """Return about the nearest rows, from the nearest on."""
        with self._lock:
            return self._search(vector, count)

    def candidates_at_once(self, vector: Array, count: int) -> list[int] | None:
        """Return the `candidates` without blocking.

        None: it would have to wait for another thread, or probably for the disk.
        """
        if not self._is_in_memory or not self._lock.acquire(blocking=False):
            return None
        try:
            return self._search(vector, count)
        finally:
            self._lock.release()

    def _search(self, vector: Array, count: int) -> list[int]:
        reads_before = resource.getrusage(resource.RUSAGE_SELF).ru_majflt
        found = self._index.search(self._stored_query(vector), count, threads=1)
        self._is_in_memory = resource.getrusage(resource.RUSAGE_SELF).ru_majflt == reads_before
        rows: list[int] = found.keys.tolist()
        return rows

    def _stored(self, vectors: Array) -> Array:
        if not self._has_bytes:
            return np.ascontiguousarray(vectors)
        # A cosine does not depend on lengths, so each vector can use the whole range of a byte.
        stored: Array = np.rint(vectors * (127 / np.abs(vectors).max(axis=1, keepdims=True))).astype(np.int8)
        return stored

    def _stored_query(self, vector: Array) -> Array:
        """Return the same for one vector, in fewer steps."""
        if not self._has_bytes:
            return vector
        stored: Array = np.rint(vector * (127 / abs(vector[np.abs(vector).argmax()]))).astype(np.int8)
        return stored
