"""The modules that a node can start without: pipelines, expressions, searches and schemas.

They are a tenth of a node's imports, and the program that calls `raftdoc.open` waits for these. So the functions that
need them import them. Every node still loads them all, because an import may fail later: when the package was upgraded
meanwhile, or no descriptor is free.
"""

from __future__ import annotations

import asyncio
from importlib import import_module
from typing import Final

LATE_MODULES: Final = (
    "raftdoc.query.expressions.table",
    "raftdoc.query.aggregate",
    "raftdoc.query.reads.by_index",
    "raftdoc.query.sharded.split",
    "raftdoc.query.reads.geo_plans",
    "raftdoc.query.reads.ranked_search",
    "raftdoc.query.reads.vector_search",
    "raftdoc.query.reads.vector_shapes",
    "raftdoc.query.reads.vector_pipelines",
    "raftdoc.query.validation.schema",
    "raftdoc.query.values.backtracking",
    "raftdoc.database.read_set",
)
"""Together with what they import. The earlier ones are below the later ones, which keeps each import short."""
PAUSE_S: Final = 0.1


def import_now() -> None:
    """Import them all, as a node does before it starts: in a cluster, no request should hold up the event loop."""
    for name in LATE_MODULES:
        import_module(name)


async def import_between_requests() -> None:
    """Import them one by one, as the node of a folder does when it is ready. Its first requests come first."""
    for name in LATE_MODULES:
        await asyncio.sleep(PAUSE_S)
        import_module(name)
