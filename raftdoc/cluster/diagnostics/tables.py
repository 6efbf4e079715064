"""The versions of the tables for collations that the nodes have."""

from __future__ import annotations

from typing import Final

from raftdoc.cluster.diagnostics.nodes import Nodes
from raftdoc.collators import tables_version
from raftdoc.errors import CollationTablesDiffer
from raftdoc.routing.requests import Request

TABLES: Final = "tables"


def tables_here(_request: Request) -> str:
    return tables_version()


async def common_tables(nodes: Nodes, request: Request) -> str:
    """Return the version that all nodes have. One that does not answer stops later, if it has another one.

    Raises:
        CollationTablesDiffer: a node has other tables than this one.
    """
    own, answers = tables_version(), (await nodes.ask(request, TABLES)).answers
    if any(version != own for version in answers.values()):
        raise CollationTablesDiffer(", ".join([f"{node} has ICU {version}" for node, version in answers.items()]))
    return own
