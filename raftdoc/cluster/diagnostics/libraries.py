"""The libraries for derived indexes that the nodes have."""

from __future__ import annotations

from typing import Final

from raftdoc.cluster.diagnostics.nodes import Nodes
from raftdoc.errors import LibraryMissing
from raftdoc.routing.requests import Request

LIBRARIES: Final = "libraries"


async def check_library(nodes: Nodes, request: Request, library: str) -> None:
    """Check that all nodes have a library: any of them may get a replica. One that does not answer reports it later.

    Raises:
        LibraryMissing: one of them lacks it.
    """
    answers = (await nodes.ask(request, LIBRARIES)).answers
    if lacking := [node for node, installed in answers.items() if library not in installed]:
        raise LibraryMissing(lacking)
