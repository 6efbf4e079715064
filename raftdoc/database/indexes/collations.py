"""Checks that all nodes can build a new index: they have its library, and the same tables for its collation."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from raftdoc.cluster.diagnostics.libraries import check_library
from raftdoc.cluster.diagnostics.nodes import Nodes
from raftdoc.cluster.diagnostics.tables import common_tables
from raftdoc.database.rpcs import INDEXES
from raftdoc.errors import CollationTablesDiffer, NotFound, UpgradeUnfinished
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.values.collation import COLLATIONS_SINCE
from raftdoc.routing.directory import Directory
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.requests import Request


class IndexCollations:
    def __init__(self, directory: Directory, dispatcher: RpcDispatcher, nodes: Nodes) -> None:
        self._directory = directory
        self._dispatcher = dispatcher
        self._nodes = nodes

    async def definition_of(
        self, request: Request, database: str, collection: str, specification: Mapping[str, Any], pointer: str = ""
    ) -> IndexDefinition:
        """Return the definition of a new index. Raises as `parse_index_definition` does.

        Raises:
            CollationTablesDiffer: it has a collation, and the nodes would make different keys.
            LibraryMissing: it is derived, and a node lacks its library.
        """
        # A restore and a copy send the tables of the original. The entries are made anew, with those of this cluster.
        asked = {name: value for name, value in specification.items() if name != "tables"}
        definition = parse_index_definition(asked, pointer)
        if (library := definition.kind.library) is not None:
            if self._directory.level < definition.level:
                raise UpgradeUnfinished(definition.level, self._directory.level)
            await check_library(self._nodes, request, library)
        if definition.collation is None:
            return definition._replace(is_simple_by_choice=False)
        if self._directory.level < COLLATIONS_SINCE:
            raise UpgradeUnfinished(COLLATIONS_SINCE, self._directory.level)
        try:
            definition = definition._replace(tables=await common_tables(self._nodes, request))
        except CollationTablesDiffer:
            # Programs ask for their indexes whenever they start, also during an upgrade.
            if not await self._is_suspended(request, database, collection, definition):
                raise
        # With its tables, the definition must still fit the limit that apply checks.
        return parse_index_definition(definition.specification(), pointer)

    async def _is_suspended(self, request: Request, database: str, collection: str, wanted: IndexDefinition) -> bool:
        with suppress(NotFound):
            statuses = await self._dispatcher.do(INDEXES, request.step(), database, collection)
            known = [status.info.definition for status in statuses]
            return any(each.is_suspended and each.is_same_index(wanted) for each in known)
        return False
