"""A node loads the column libraries for its first large collection, or reports that they are missing."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from raftdoc.columns.installed import column_engine_factory
from raftdoc.database.reads import columns as module
from raftdoc.database.reads.columns import ColumnarLibraryLoader
from tests.columns.asking import put
from tests.conformance.database import InProcessDatabase


def loader_of(database, load, *, column_bytes_max=1000, memory_bytes_max=0):
    executors = SimpleNamespace(
        run_search_index_build=lambda *call: asyncio.get_running_loop().run_in_executor(None, *call)
    )
    node = SimpleNamespace(replicas={7: SimpleNamespace(machine=database.machine)}, executors=executors)
    settings = SimpleNamespace(
        column_bytes_max=column_bytes_max, column_documents_min=2, memory_bytes_max=memory_bytes_max
    )
    return ColumnarLibraryLoader(node, load, settings)


def test_missing_library_is_reported_only_if_columns_would_be_used():
    database = InProcessDatabase()
    lacking, unwanted = loader_of(database, None), loader_of(database, None, column_bytes_max=0)
    put(database, {"_id": 1})
    assert not lacking.is_library_missing()
    put(database, {"_id": 2})
    assert lacking.is_library_missing()
    assert not unwanted.is_library_missing()
    assert not loader_of(database, column_engine_factory()).is_library_missing()


def test_library_is_needed_for_as_long_as_a_collection_has_a_wide_document():
    database = InProcessDatabase()
    loader = loader_of(database, None)
    put(database, {"_id": 1, "text": "x" * 10_000})
    assert loader.is_library_missing()
    put(database, {"_id": 1})
    assert not loader.is_library_missing()


@pytest.mark.parametrize(("memory_bytes_max", "bytes_max"), [(0, 1000), (400, 100)])
async def test_the_library_is_loaded_for_the_first_large_collection(monkeypatch, memory_bytes_max, bytes_max):
    monkeypatch.setattr(module, "POLL_INTERVAL_S", 0)
    database, loop, loaded = InProcessDatabase(), asyncio.get_running_loop(), asyncio.Queue()
    loader = loader_of(
        database,
        lambda *bounds: loop.call_soon_threadsafe(loaded.put_nowait, bounds),
        memory_bytes_max=memory_bytes_max,
    )
    running = asyncio.create_task(loader.run())
    await asyncio.sleep(0)
    assert loaded.empty()
    put(database, {"_id": 1})
    put(database, {"_id": 2})
    assert await loaded.get() == (bytes_max, 2)
    running.cancel()
    await asyncio.wait([running])
